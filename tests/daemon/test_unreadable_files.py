"""A file or folder that cannot be read is not taken for missing or empty."""

import errno
from contextlib import closing
from pathlib import Path

import pytest
from support.unreadable import unreadable

from collective.catalog.entries.head_files import FolderHeadKeeper
from collective.chunks.disk import Disk
from collective.core.errors import Misconfigured
from collective.daemon.audit_log import read_audit
from collective.daemon.home import Home
from collective.daemon.home_folder import ADDITIONS
from collective.daemon.node import refuse_other_backend
from collective.daemon.own_disks import OWNER, note_owner, refuse_other_owner
from collective.identity.ca_files import init_root

FAILS = "Input/output error"


def create(path: Path) -> Path:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.write_text("before")
    return path


def test_a_root_key_is_not_overwritten(tmp_path: Path) -> None:
    with unreadable(key := create(tmp_path / "root-ca.key")), pytest.raises(OSError, match=FAILS):
        init_root(tmp_path, "media.collective", 1.8e9)
    assert key.read_text() == "before"


@pytest.mark.parametrize("name", ["identity/coord.crt", "node.json"])
def test_a_home_does_not_count_as_unused(tmp_path: Path, name: str) -> None:
    with unreadable(create(tmp_path / name)), pytest.raises(OSError, match=FAILS):
        Home(tmp_path).check_unused()


@pytest.mark.parametrize("name", ["identity", "identity/member-ca.key"])
def test_a_home_is_not_made_without_the_key_of_its_request(tmp_path: Path, name: str) -> None:
    create(tmp_path / "identity/member-ca.key")
    failing = unreadable(tmp_path / name, has_status=name == "identity")
    with failing, pytest.raises(Misconfigured, match="disk fails"), Home(tmp_path).being_made():
        pass


def test_a_home_is_not_made_over_the_files_of_an_interrupted_attempt(tmp_path: Path) -> None:
    home = Home(tmp_path)
    create(home.unfinished / "identity/coord.crt")
    with (
        unreadable(additions := create(home.unfinished / ADDITIONS)),
        pytest.raises(OSError, match=FAILS),
        home.being_made(),
    ):
        pass
    assert additions.exists(), "the next attempt needs it"


@pytest.mark.parametrize("name", ["place", "recovered"])
def test_the_check_for_a_restored_home_is_not_skipped(tmp_path: Path, name: str) -> None:
    with unreadable(create(tmp_path / name)), pytest.raises(Misconfigured, match=f"{name} cannot be read"):
        FolderHeadKeeper([tmp_path]).recovered()


def test_kept_heads_are_not_overlooked(tmp_path: Path) -> None:
    with unreadable(tmp_path), pytest.raises(OSError, match=FAILS):
        FolderHeadKeeper([tmp_path]).feeds()


def test_outdated_contacts_do_not_count_as_deleted(tmp_path: Path) -> None:
    with unreadable(create(tmp_path / "contacts")), pytest.raises(OSError, match=FAILS):
        FolderHeadKeeper([tmp_path]).forget_contacts()


def test_the_disk_of_another_home_is_not_taken(tmp_path: Path) -> None:
    with unreadable(note := create(tmp_path / OWNER), errno.EACCES, has_status=True):
        note_owner(tmp_path, b"ours")
        with pytest.raises(Misconfigured, match="cannot be read"):
            refuse_other_owner(tmp_path, b"ours")
    assert note.read_text() == "before"


def test_a_node_does_not_forget_its_disk(tmp_path: Path) -> None:
    with unreadable(create(tmp_path / "node-01.disk")), pytest.raises(OSError, match=FAILS):
        refuse_other_backend(Home(tmp_path), "node-01", "s3://bucket/prefix")


def test_a_folder_of_chunks_is_not_empty(tmp_path: Path) -> None:
    with (
        closing(Disk.open(tmp_path, None)) as disk,
        unreadable(tmp_path / "chunks/00"),
        pytest.raises(OSError, match=FAILS),
    ):
        list(disk.load(0))


@pytest.mark.parametrize("name", ["", "audit.jsonl"])
def test_an_audit_log_is_not_read_in_part(tmp_path: Path, name: str) -> None:
    with unreadable(tmp_path / name), pytest.raises(OSError, match=FAILS):
        list(read_audit(tmp_path))


@pytest.mark.parametrize("content", [b"", bytes(8), b"\xff" * 8])
def test_a_corrupt_list_of_additions_does_not_block_the_next_attempt(tmp_path: Path, content: bytes) -> None:
    home = Home(tmp_path)
    create(home.unfinished / "identity/coord.crt")
    (home.unfinished / ADDITIONS).write_bytes(content)
    with home.being_made() as unfinished:
        create(unfinished.identity / "coord.crt")
    assert home.is_made


@pytest.mark.parametrize("name", ["config.json", "config-file", "draining"])
def test_trusted_domains_and_drains_are_not_forgotten(tmp_path: Path, name: str) -> None:
    read = Home.draining if name == "draining" else Home.trusted_domains
    with unreadable(create(tmp_path / name)), pytest.raises(Misconfigured, match=f"{name} cannot be read"):
        read(Home(tmp_path))
