"""Files of the library on this machine's disk: what of them is kept."""

import asyncio
import errno
import fcntl
import os
import stat
from contextlib import suppress
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from support.catalogs import TestFederation, put

from collective.catalog import datastores
from collective.core.errors import Conflict, Misconfigured, Unreachable
from collective.daemon.commands.fetch_file import fetch_file, replacing, writing_to


@pytest.mark.parametrize(
    ("name", "number", "cause"),
    [
        ("Alien: Covenant", errno.ENOENT, "does not allow this name"),
        ("R.E.M.", errno.EINVAL, "does not allow this name"),
        ("absent/Alien: Covenant", errno.ENOENT, "No such file"),
        ("film", errno.EFBIG, "may not be so large"),
    ],
)
def test_the_refusal_of_a_usb_disk_is_explained(tmp_path: Path, name: str, number: int, cause: str) -> None:
    with pytest.raises(Misconfigured, match=cause), writing_to(tmp_path / name):
        raise OSError(number, os.strerror(number))


async def test_a_file_of_another_member_runs_with_nobodys_rights(tmp_path: Path) -> None:
    """It becomes its fetcher's: setuid and setgid of its maker's would give his rights to whoever runs it."""
    federation = TestFederation(tmp_path)
    alice = federation.add("alice")
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    put(alice, b"/media/tool", b"#!/bin/sh", mode=0o6755)
    node = alice.reader.tree.resolve(b"/media/tool")
    assert stat.S_IMODE(node.mode) == 0o6755
    await fetch_file(
        Mock(),
        alice.reader.tree,
        node,
        tmp_path / "tool",
        {},
        lambda done: None,
    )
    assert stat.S_IMODE((tmp_path / "tool").stat().st_mode) == 0o755
    federation.close()


async def test_an_interrupted_read_only_file_can_be_continued(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its owner can still write to the partial file after Ctrl-C during the sync, which is long for a film."""
    node = Mock(mode=stat.S_IFREG | 0o444, size_bytes=0, mtime_ns=0)
    tree = Mock(**{"content.return_value.version_id": bytes(32)})
    fetcher = AsyncMock(**{"open.return_value.layout": Mock(chunk_size_bytes=1, size_bytes=0)})
    monkeypatch.setattr("collective.daemon.commands.fetch_file.write_version", AsyncMock())
    fetching = asyncio.create_task(fetch_file(fetcher, tree, node, tmp_path / "film", {}, lambda done: None))

    async def interrupt() -> None:
        fetching.cancel()

    loop = asyncio.get_running_loop()
    monkeypatch.setattr(os, "fsync", lambda descriptor: asyncio.run_coroutine_threadsafe(interrupt(), loop).result())
    with pytest.raises(asyncio.CancelledError):
        await fetching
    monkeypatch.undo()
    (partial,) = tmp_path.iterdir()
    assert partial.stat().st_mode & stat.S_IWUSR


async def test_a_second_get_leaves_the_partial_file_of_the_first_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would cut off the chunk that was begun, and the first would go on behind a hole."""
    node = Mock(mode=stat.S_IFREG | 0o644, size_bytes=6, mtime_ns=0)
    tree = Mock(**{"content.return_value.version_id": bytes(32)})
    fetcher = AsyncMock(**{"open.return_value.layout": Mock(chunk_size_bytes=4, size_bytes=6)})

    async def write(source: object, descriptor: int, *more: object, sparse: bool) -> None:
        os.write(descriptor, b"abc")
        monkeypatch.setattr(
            "collective.daemon.commands.fetch_file.write_version", AsyncMock(side_effect=Unreachable(""))
        )
        with suppress(Conflict, Unreachable):
            await fetch_file(fetcher, tree, node, tmp_path / "film", {}, lambda done: None)
        os.write(descriptor, b"def")

    monkeypatch.setattr("collective.daemon.commands.fetch_file.write_version", write)
    await fetch_file(fetcher, tree, node, tmp_path / "film", {}, lambda done: None)
    assert (tmp_path / "film").read_bytes() == b"abcdef"


async def test_a_second_get_does_not_cut_the_file_that_the_first_has_completed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first gives the partial file its name after the second has opened it."""
    tree = Mock(**{"content.return_value.version_id": bytes(32)})
    fetcher = AsyncMock(**{"open.return_value.layout": Mock(chunk_size_bytes=8, size_bytes=6)})
    partial, film = tmp_path / ".film.part-000000000000", tmp_path / "film"
    partial.write_bytes(b"abcdef")
    monkeypatch.setattr(fcntl, "flock", lambda descriptor, how: partial.replace(film))
    monkeypatch.setattr("collective.daemon.commands.fetch_file.write_version", AsyncMock(side_effect=Unreachable("")))
    with suppress(Conflict, Unreachable):
        await fetch_file(fetcher, tree, Mock(), film, {}, lambda done: None)
    assert film.read_bytes() == b"abcdef"


def test_two_gets_of_a_small_file_name_each_other(tmp_path: Path) -> None:
    with pytest.raises(Conflict, match="another get"), replacing(tmp_path / "a"), replacing(tmp_path / "a") as second:
        second.touch()
