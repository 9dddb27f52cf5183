"""What waits in the journals of mounts is known whether a mount runs, was unmounted or was killed."""

import errno
import fcntl
import os
from dataclasses import replace
from pathlib import Path

from collective.cli.status import _mount_line
from collective.core.observe import SILENT
from collective.daemon.home import Home
from collective.daemon.mount.process import _write_record
from collective.daemon.unsent_changes import ChangeDescription, UnsentRecord, read_unsent
from collective.mount.journal.directory import JournalFolder
from collective.mount.journal.journal import Journal
from collective.mount.journal.space import JournalSettings
from collective.wire import feed_pb2

STORE = bytes(32)
FILM = ChangeDescription("write", "/media/film", "alice.media.collective", 5, "the storage is full", "add a node")


async def open_journal(home: Path) -> tuple[JournalFolder, Journal]:
    folder = JournalFolder(home, JournalSettings(reserve_bytes=0, reserve_share=0), b"boot", SILENT)
    return folder, await folder.open(Path("/mnt"))


async def test_what_a_mount_holds_is_told_while_it_runs_and_after(tmp_path: Path) -> None:
    folder, journal = await open_journal(tmp_path)
    record = UnsentRecord(folder.path, "/mnt/library")
    assert read_unsent(tmp_path) == []
    journal.append_operation(STORE, feed_pb2.TreeOperation())
    record.note(1, 5, [FILM], 7_000)
    record.write()
    record.note(1, 5, [FILM], 9_000)
    record.write()
    (told,) = read_unsent(tmp_path)
    assert (told.directory, told.mounted, told.changes, told.since_milliseconds) == ("/mnt/library", True, 1, 7_000)
    assert (told.reason, told.hint, told.listed) == ("the storage is full", "add a node", [FILM])
    await journal.close()
    record.close()
    assert [one.mounted for one in read_unsent(tmp_path)] == [False]  # while a recovery process has the journal too
    folder.release()
    (told,) = read_unsent(tmp_path)
    assert (told.mounted, told.listed) == (False, [FILM])


async def test_what_passes_through_a_mount_is_not_held_up(tmp_path: Path) -> None:
    """And when all of it arrived, an unmounted journal tells nothing."""
    folder, journal = await open_journal(tmp_path)
    record = UnsentRecord(folder.path, "/mnt/library")
    seq = journal.append_operation(STORE, feed_pb2.TreeOperation())
    record.note(1, 5, [replace(FILM, reason="", hint="")], 7_000)
    record.write()
    assert [told.reason for told in read_unsent(tmp_path)] == [""]
    journal.settle([seq])
    await journal.close()
    record.write()
    folder.release()
    assert read_unsent(tmp_path) == []


async def test_a_killed_mount_may_have_left_more_than_it_said(tmp_path: Path) -> None:
    """Its journal went on after its last word: that something is left is told all the same."""
    folder, journal = await open_journal(tmp_path)
    record = UnsentRecord(folder.path, "/mnt/library")
    record.note(0, 0, [], 7_000)
    record.write()
    os.utime(folder.path / "unsent.json", ns=(1, 1))
    journal.append_operation(STORE, feed_pb2.TreeOperation())
    folder.release()  # as the kernel does for a process that is killed
    (told,) = read_unsent(tmp_path)
    assert (told.directory, told.mounted, told.changes) == ("/mnt/library", False, 0)
    assert told.reason == "the mount ended before they were sent"
    await journal.close()


async def test_the_journal_records_that_an_older_mount_counts_are_not_taken_for_changes(tmp_path: Path) -> None:
    folder, journal = await open_journal(tmp_path)
    journal.append_operation(STORE, feed_pb2.TreeOperation())
    record = UnsentRecord(folder.path, "/mnt/library")
    record.note(899, 5, [FILM] * 100, 7_000)
    record.write()
    assert [one.changes for one in read_unsent(tmp_path)] == [100]
    await journal.close()
    folder.release()


def test_a_request_to_discard_ends_with_its_command(tmp_path: Path) -> None:
    record, request = UnsentRecord(tmp_path, "/mnt/library"), tmp_path / "discard-7"
    record.note(1, 5, [replace(FILM, number=7)], 0)
    with request.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        assert record.discard_requests() == {7: request}
    assert not record.discard_requests()


async def test_a_mount_that_cannot_write_its_list_is_not_taken_for_idle(tmp_path, monkeypatch) -> None:
    folder, journal = await open_journal(tmp_path)
    UnsentRecord(folder.path, "/mnt/library").write()
    monkeypatch.setattr("collective.core.disk_errors.FULL_BYTES", 1 << 62)
    assert read_unsent(tmp_path) == []
    journal.append_operation(STORE, feed_pb2.TreeOperation())
    os.utime(folder.path / "unsent.json", ns=(1, 1))
    (unsent,) = read_unsent(tmp_path)
    assert unsent.directory == "/mnt/library"
    assert unsent.reason == "the disk is full: the mount's journal cannot be written"
    await journal.close()
    folder.release()


async def test_records_on_a_read_only_disk_give_no_all_clear(tmp_path, monkeypatch) -> None:
    """The last that the mount could write: nothing is pending, then one change is on its way."""
    home, real_open = Home(tmp_path), Path.open
    folder, journal = await open_journal(home.mounts)
    _write_record(home.mounts / "1.json", {"directory": "/mnt/library", "pending": 0})
    record = UnsentRecord(folder.path, "/mnt/library")
    record.note(1, 5, [replace(FILM, reason="")], 0)
    record.write()

    def open_read_only(path: Path, mode: str = "r", *more, **named):
        if "+" in mode:
            raise OSError(errno.EROFS, "Read-only file system", str(path))
        return real_open(path, mode, *more, **named)

    monkeypatch.setattr(Path, "open", open_read_only)
    assert "read-only" in read_unsent(home.mounts)[0].reason
    assert "may have unsent changes: the file system is read-only" in _mount_line(home.read_mounts()[0])
    await journal.close()
    folder.release()
