"""Files that are replaced whole."""

import errno
import os
from pathlib import Path

import pytest

from collective.chunks.heads import FeedHeads
from collective.core.whole_files import replace_file, replacing_file, sync_folder


def test_a_block_that_fails_leaves_the_file_of_before_and_no_other(tmp_path: Path) -> None:
    replace_file(tmp_path / "note", b"before")
    with pytest.raises(ZeroDivisionError), replacing_file(tmp_path / "note") as file:
        file.write(bytes(1 // 0))
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"note": b"before"}


def test_a_node_and_its_coordinator_may_replace_a_head_at_once(tmp_path: Path) -> None:
    feed_id, heads = bytes(32), FeedHeads(tmp_path)
    with replacing_file(tmp_path / feed_id.hex()) as file:
        heads.keep(feed_id, b"the node's")
        file.write(b"the coordinator's")
    assert heads.all() == {feed_id: b"the coordinator's"}


def test_a_file_system_that_syncs_no_folders_is_no_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    numbers = iter((errno.EINVAL, errno.EIO))

    def refuse(descriptor: int) -> None:
        raise OSError(next(numbers), "refused")

    monkeypatch.setattr(os, "fsync", refuse)
    sync_folder(tmp_path)
    with pytest.raises(OSError, match="refused"):
        sync_folder(tmp_path)
