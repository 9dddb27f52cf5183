"""A full disk takes no line of a log and no figure of a mount; the processes of the home go on."""

import asyncio
import errno
import fcntl
import os
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest
from support.clocks import ManualClock
from support.unreadable import unreadable

from collective.core.observe import SILENT
from collective.daemon.event_loop_monitor import LoopWatch
from collective.daemon.file_watch import FileWatch
from collective.daemon.home import Home
from collective.daemon.mount import process
from collective.daemon.runtime import LogObserver
from collective.health.event_loop_lag import LagStatistics
from collective.health.home_findings import home_disk_findings, journal_findings
from collective.mount import MountSettings
from collective.mount.journal.directory import unreadable_journals
from collective.mount.library_interface import ReadStatistics
from collective.wire import feed_pb2


def test_what_cannot_be_logged_ends_no_process() -> None:
    went_on = False
    with suppress(OSError), open("/dev/full", "w") as full:  # closing it fails
        LogObserver(full).info("node.registered")
        went_on = True
    assert went_on


def test_a_stdout_that_takes_nothing_neither_blocks_nor_fails_a_process() -> None:
    """A pipe that nobody reads, and a file on a full disk."""
    program = [sys.executable, "-E", "-c", f"import sys; sys.path[:0] = {sys.path}\n"]  # -E: buffered, as for users
    program[-1] += "from collective.daemon.runtime import ready; ready('ready')"
    reading, writing = os.pipe()
    with open(reading, "rb"), open(writing, "wb") as pipe, open("/dev/full", "wb") as full:
        os.write(writing, bytes(fcntl.fcntl(writing, fcntl.F_GETPIPE_SZ)))
        for stdout in (full, pipe):
            subprocess.run(program, stdout=stdout, timeout=20, check=True)


def test_new_recovery_words_do_not_fail_for_their_date(tmp_path: Path) -> None:
    """It is noted after they have replaced the old ones."""
    (tmp_path / ".words-checked.new").mkdir()  # nothing can be written there
    Home(tmp_path).note_words_checked(1.0)
    assert Home(tmp_path).words_checked() is None


def test_a_home_starts_again_where_it_was(tmp_path: Path) -> None:
    home, here = Home(tmp_path), feed_pb2.Endpoint(type="lan", grpc="127.0.0.1:8001")
    home.note_listening(here)
    for name in (".listening.json.new", ".gossip.state.new"):  # nothing can be written there
        (tmp_path / name).mkdir()
    home.note_listening(here)
    assert home.listening() == [here]
    home.save_gossip(b"state")
    assert home.saved_gossip() == b""


async def test_a_mount_goes_on_when_its_figures_cannot_be_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process, "STATISTICS_SECONDS", 0.0)
    record = tmp_path / "1.json"
    record.write_text("{}")
    record.with_name(".1.json.new").mkdir()  # so that nothing can be written there
    again, asked = asyncio.Event(), Counter[str]()

    def bytes_by_member() -> Counter[str]:
        asked["times"] += 1
        if asked["times"] > 1:
            again.set()
        return asked

    side = SimpleNamespace(fetcher=SimpleNamespace(bytes_by_member=bytes_by_member, cache=None), data_paths=dict)
    clock = ManualClock()
    reader = cast(Any, SimpleNamespace(statistics=ReadStatistics()))
    watches = LoopWatch(clock, SILENT), FileWatch()
    parts = process._Parts(Home(tmp_path), MountSettings(tmp_path), cast(Any, side), reader, *watches, clock, SILENT)
    keeping = asyncio.create_task(process._write_statistics(parts, record))
    waiting = asyncio.create_task(again.wait())
    await asyncio.wait({keeping, waiting}, return_when=asyncio.FIRST_COMPLETED)
    assert not keeping.done()
    keeping.cancel()


async def test_an_idle_mount_writes_its_figures_for_long_delays_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    record, clock, written = tmp_path / "1.json", ManualClock(), list[float]()
    record.write_text("{}")
    delays, holds = iter([0.001, 0.002, 0.003, 0.7, 0.001, 0.002]), LagStatistics()

    async def minutes_later(seconds: float, idle: bool) -> None:
        clock.advance(300)
        if (delay := next(delays, None)) is None:
            raise asyncio.CancelledError
        holds.note(clock.monotonic(), delay)

    parts = SimpleNamespace(
        settings=MountSettings(tmp_path),
        side=SimpleNamespace(fetcher=SimpleNamespace(bytes_by_member=dict, cache=None), data_paths=dict),
        reader=SimpleNamespace(statistics=ReadStatistics()),
        writer=None,
        media=None,
        merged=None,
        database_watch=FileWatch(),
        watch=SimpleNamespace(report=lambda: holds.report(clock.monotonic())),
        pauses=SimpleNamespace(next=minutes_later),
    )
    monkeypatch.setattr(process, "_write_record", lambda _, figures: written.append(figures["loop"]["recent_ms"]))
    with pytest.raises(asyncio.CancelledError):
        await process._write_statistics(cast(Any, parts), record)
    assert written == [1.0, 700.0, 1.0]


@pytest.mark.parametrize(("free_bytes", "severities"), [(10**9, []), (10**7, ["warning"]), (0, ["error"])])
def test_the_status_names_a_full_disk_below_the_database(
    free_bytes: int, severities: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda path: (10**12, 10**12 - free_bytes, free_bytes))
    assert [finding.severity for finding in home_disk_findings(tmp_path)] == severities


@pytest.mark.parametrize(
    ("number", "kinds"), [(errno.EROFS, ["home-disk-failed"]), (errno.EIO, ["home-disk-failed"]), (errno.EMFILE, [])]
)
def test_the_status_names_a_failed_disk_below_the_database(
    number: int, kinds: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", Mock(side_effect=OSError(number, "")))
        assert [finding.kind for finding in home_disk_findings(tmp_path)] == kinds


@pytest.mark.parametrize("name", ["mounts", "mounts/journal-1"])
def test_the_status_names_journals_of_another_user(name: str, tmp_path: Path) -> None:
    mounts = tmp_path / "mounts"
    (mounts / "journal-1").mkdir(parents=True)
    assert not list(journal_findings(mounts, unreadable_journals(mounts)))
    with unreadable(tmp_path / name, errno.EACCES):
        (finding,) = journal_findings(mounts, unreadable_journals(mounts))
    assert "chown" in finding.mend
