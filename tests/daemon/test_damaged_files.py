"""Small files that a failing disk has zeroed, or cannot read."""

import errno
import os
import shlex
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.unreadable import unreadable

from collective.catalog import FolderHeadKeeper
from collective.chunks.heads import FeedHeads
from collective.cli.main import main
from collective.core.errors import Misconfigured
from collective.daemon.home import Home
from collective.daemon.home_folder import LAST_FILE
from collective.daemon.mount.mounting import mount_in_background
from collective.daemon.node import NodeSettings, _open_disk
from collective.mount import MountSettings
from collective.wire import feed_pb2

BOB = "bob.media.collective"
FEED = bytes(32)


def give_bad_sector(path: Path) -> None:
    """It can be opened, replaced and deleted; read(2) fails with EIO, which names no file."""
    path.unlink(missing_ok=True)
    path.symlink_to("/proc/self/mem")


def test_a_failed_read_names_its_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("collective.cli.main._discard_output", lambda: None)
    give_bad_sector(tmp_path / "client")
    with pytest.raises(SystemExit) as ended:
        main(["--home", str(tmp_path), "ls"])
    said = capsys.readouterr().err
    assert ended.value.code == 1
    assert f"Input/output error: {tmp_path}/client" in said
    assert "dmesg" in said


def test_a_node_names_the_head_that_it_cannot_read(tmp_path: Path) -> None:
    give_bad_sector(tmp_path / FEED.hex())
    with pytest.raises(Misconfigured, match=FEED.hex()):
        FeedHeads(tmp_path, lambda: None).all()


def test_unreadable_gossip_state_counts_as_missing(tmp_path: Path) -> None:
    give_bad_sector(tmp_path / "gossip.state")
    assert Home(tmp_path).saved_gossip() == b""


def test_unreadable_peers_count_as_missing_and_a_mount_keeps_those_it_knows(tmp_path: Path) -> None:
    saved_since = Home(tmp_path).peers_saved_since()
    give_bad_sector(tmp_path / "peers.json")
    assert Home(tmp_path).saved_peers() == {}
    assert saved_since() is None


def test_an_unreadable_head_is_taken_from_the_storage_disk(tmp_path: Path) -> None:
    keeper, head = FolderHeadKeeper([tmp_path / "home", tmp_path / "disk"]), feed_pb2.Position(seq=3)
    keeper.keep(FEED, head)
    give_bad_sector(tmp_path / "home" / FEED.hex())
    assert keeper.newest(FEED) == head
    (tmp_path / "disk" / FEED.hex()).write_bytes(bytes(56))
    with pytest.raises(Misconfigured, match=f"home/{FEED.hex()} cannot be read"):
        keeper.newest(FEED)


def test_an_unreadable_list_of_contacts_does_not_come_back(tmp_path: Path) -> None:
    """It would lack the contacts that were made meanwhile."""
    keeper = FolderHeadKeeper([tmp_path])
    keeper.keep_contacts([BOB])
    with unreadable(tmp_path / "contacts"):
        assert keeper.contacts() is None
    assert keeper.contacts() is None


def test_an_unreadable_list_of_contacts_that_cannot_be_deleted_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    give_bad_sector(tmp_path / "contacts")
    monkeypatch.setattr(Path, "unlink", Mock(side_effect=OSError(errno.EROFS, "Read-only file system")))
    with pytest.raises(Misconfigured, match="/contacts cannot be read"):
        FolderHeadKeeper([tmp_path]).contacts()


def test_a_damaged_list_of_contacts_is_taken_from_the_storage_disk(tmp_path: Path) -> None:
    keeper = FolderHeadKeeper([tmp_path / "home", tmp_path / "disk"])
    keeper.keep_contacts([BOB])
    (tmp_path / "home/contacts").write_bytes(bytes(21))
    assert keeper.contacts() == {BOB}


@pytest.mark.parametrize("name", ["node-01.disk", "disk/collective-disk"])
async def test_a_zeroed_marker_is_called_damaged_and_its_remedy_works(tmp_path: Path, name: str) -> None:
    home, settings = Home(tmp_path), NodeSettings("node-01", "", "", str(tmp_path / "disk"), storage_bytes=1)
    await (await _open_disk(home, settings, b"key")).close()
    (tmp_path / name).write_bytes(bytes(33))
    with pytest.raises(Misconfigured, match=f"{name} is damaged") as refused:
        await _open_disk(home, settings, b"key")
    for path in shlex.split(refused.value.hint.partition(": rm ")[2]):
        os.unlink(path)
    for _ in range(2):
        await (await _open_disk(home, settings, b"key")).close()


def test_a_read_only_home_is_mounted_for_reading_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home, real_open = Home(tmp_path), os.open
    home.identity.mkdir()
    (home.identity / LAST_FILE).touch()

    def open_read_only(path: Path, flags: int, mode: int = 0o777) -> int:
        if Path(path).parent == tmp_path and flags & os.O_WRONLY:
            raise OSError(errno.EROFS, "Read-only file system", str(path))
        return real_open(path, flags, mode)

    monkeypatch.setattr(os, "open", open_read_only)
    monkeypatch.setattr(subprocess, "Popen", lambda _, pass_fds, **__: os.write(pass_fds[0], b"ready\n"))
    with pytest.raises(Misconfigured, match=r"again for writing$"):  # SQLite could not create its index
        mount_in_background(home, MountSettings(tmp_path / "library"), [])
    (tmp_path / "catalog.db-shm").write_bytes(b"")
    with pytest.raises(Misconfigured, match="until then add --read-only"):
        mount_in_background(home, MountSettings(tmp_path / "library"), [])
    mount_in_background(home, MountSettings(tmp_path / "library", read_only=True), ["--read-only"])


@pytest.mark.parametrize("text", ["null", "5", '{"grpc": 5}', "{"])
def test_a_broken_note_of_where_the_coordinator_listens_is_written_anew(tmp_path: Path, text: str) -> None:
    home, endpoint = Home(tmp_path), feed_pb2.Endpoint(grpc="127.0.0.1:8001")
    home.listening_file.write_text(text)
    assert home.listening() == []
    home.note_listening(endpoint)
    assert home.listening() == [endpoint]
