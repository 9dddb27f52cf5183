"""The logs of a home: kept beside stderr, cut by size, read in one stream."""

import asyncio
import io
import json
import os
import pty
import subprocess
import threading
import time
import weakref
from pathlib import Path
from unittest.mock import Mock, call

import pytest
from click.testing import CliRunner
from support.clocks import ManualClock

from collective.cli.logs import TIME_FORMAT, logs
from collective.cli.main import collective
from collective.core.errors import Misconfigured
from collective.daemon import log_files
from collective.daemon.child_processes import start_process
from collective.daemon.log_files import LogFile, LogTail, last_error
from collective.daemon.mount.journal_upload import open_log
from collective.daemon.runtime import LogObserver


def shown(home: Path, *options: str) -> list[str]:
    result = CliRunner().invoke(logs, list(options), obj=home, catch_exceptions=False)
    assert result.exit_code == 0
    return result.output.splitlines()


def test_a_process_is_logged_once_wherever_its_stderr_goes(tmp_path: Path) -> None:
    """Into the journal and the home's log; when stderr is that log already, not a second time."""
    log = tmp_path / "node.log"
    with (tmp_path / "journal").open("a") as journal:
        LogObserver(journal, kept=log).info("node.started", pid=1)
    with log.open("a") as same:
        LogObserver(same, kept=log).info("node.ended", pid=1)
    assert [json.loads(line)["event"] for line in log.read_text().splitlines()] == ["node.started", "node.ended"]


@pytest.mark.parametrize("command", ["rm node.log", "mv node.log old", "mv node.log old; touch node.log"])
def test_a_log_that_was_removed_or_rotated_is_begun_again(tmp_path: Path, command: str) -> None:
    observer = LogObserver(io.StringIO(), kept=tmp_path / "node.log")
    subprocess.run(["sh", "-c", command], cwd=tmp_path, check=True)
    observer.info("node.started")
    (line,) = shown(tmp_path, "--process", "node", "--process", "node")
    assert "node.started" in line


def test_the_first_event_after_a_rotation_is_in_the_new_log(tmp_path: Path) -> None:
    """logrotate compresses and deletes the old one, which is the stderr of a mount in the background."""
    with (tmp_path / "mount.log").open("a") as stderr:
        observer = LogObserver(stderr, kept=tmp_path / "mount.log")
        (tmp_path / "mount.log").unlink()
        observer.info("mount.ready")
    assert "mount.ready" in (tmp_path / "mount.log").read_text()


def test_the_old_log_is_filled_up_when_no_new_one_opens(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_files, "MOST_BYTES", 2000)
    observer = LogObserver(io.StringIO(), kept=tmp_path / "node.log")
    old = (tmp_path / "node.log").rename(tmp_path / "old")
    (tmp_path / "node.log").symlink_to("missing/node.log")
    for _ in range(100):
        observer.info("node.started")
    assert 2000 < old.stat().st_size < 2100


def test_since_says_when_it_leaves_events_out(tmp_path: Path) -> None:
    observer = LogObserver(io.StringIO(), kept=tmp_path / "node.log")
    for _ in range(3):
        observer.info("node.started")
    assert "-n 3 shows all" in shown(tmp_path, "--since", "yesterday", "-n", "2")[-1]
    assert len(shown(tmp_path, "--since", "yesterday", "-n", "3")) == 3


def test_a_terminal_gets_what_people_need(tmp_path: Path) -> None:
    """Warnings, in words that steer nothing; the home's log has the rest too."""
    seen, terminal = pty.openpty()
    with open(terminal, "w") as stderr:
        observer = LogObserver(stderr, kept=tmp_path / "coordinator.log")
        observer.info("gossip.member", member="bob")
        observer.warning("gossip.refused", member="\x1b[2Jbob")
        assert os.read(seen, 1000) == b"warning: gossip.refused  member=\\x1b[2Jbob\r\n"
    os.close(seen)
    assert len((tmp_path / "coordinator.log").read_text().splitlines()) == 2


def test_logs_are_cut_by_size_and_read_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two files are left, and who follows misses nothing at the cut."""
    monkeypatch.setattr(log_files, "MOST_BYTES", 2000)
    with (tmp_path / "journal").open("a") as journal:
        observer = LogObserver(journal, kept=tmp_path / "coordinator.log")
        tail = LogTail(tmp_path / "coordinator.log", "coordinator")
        followed = []
        for number in range(100):
            observer.info("nodes.silent", number=number)
            if number % 7 == 0 or number == 99:
                followed += [logged.fields["number"] for logged in tail.new()]
    assert followed == list(range(100))
    assert sum(path.stat().st_size for path in tmp_path.glob("coordinator.log*")) < 2 * 2100
    assert len(list(tmp_path.glob("coordinator.log*"))) == 2


def test_threads_that_log_at_the_cut_touch_no_other_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A log's number that is closed twice, or written to after it was closed, may be a database's by then."""
    monkeypatch.setattr(log_files, "MOST_BYTES", 300)
    log = LogFile(tmp_path / "coordinator.log", io.StringIO())
    ended = threading.Event()

    def write() -> None:
        while not ended.is_set():
            log.write("x" * 99)

    threads = [threading.Thread(target=write) for _ in range(3)]
    for thread in threads:
        thread.start()
    try:
        for _ in range(1500):
            descriptor = os.open(tmp_path / "database", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC)
            assert os.fstat(descriptor).st_size == 0
            os.close(descriptor)
    finally:
        ended.set()
        for thread in threads:
            thread.join()


def test_levels_processes_and_times_choose(tmp_path: Path) -> None:
    """And what others named cannot steer the terminal."""
    old = {"time": "2020-01-01T00:00:00Z", "event": "gossip.member", "member": "\x1b[2Jbob"}
    new = {"time": time.strftime(TIME_FORMAT, time.gmtime()), "event": "repair.failed", "reason": "a\nb"}
    (tmp_path / "coordinator.log").write_text(f"{json.dumps(old)}\nready: here\n{json.dumps(new)}\n")
    (tmp_path / "node.log").write_text("Traceback (most recent call last):\n")
    assert len(shown(tmp_path)) == 4
    (line,) = shown(tmp_path, "--process", "coordinator", "--level", "warning")
    assert "repair.failed" in line
    assert "a\\nb" in line
    assert len(shown(tmp_path, "--since", "1h")) == 1
    assert not any("\x1b" in line for line in shown(tmp_path))
    assert json.loads(shown(tmp_path, "--json", "--lines", "1")[0])["level"] == "error"


def test_an_event_states_its_severity(tmp_path: Path) -> None:
    """Whatever its name ends with."""
    observer = LogObserver(io.StringIO(), kept=tmp_path / "mount.log")
    observer.error("replay.left")
    observer.warning("replay.waits")
    observer.info("copies.held")
    assert len(shown(tmp_path, "--level", "warning")) == 2
    assert len(shown(tmp_path, "--level", "error")) == 1


def test_why_a_process_ended(tmp_path: Path) -> None:
    """What it printed last, not what an earlier one did; a remedy only where it gave one."""
    log = tmp_path / "node.log"
    assert last_error(log, 0) == ("", "")
    log.write_text("collective: no room\n  make some\n")
    since = log.stat().st_size
    assert last_error(log, 0) == ("no room", "make some")
    assert last_error(log, since) == ("", "")
    with log.open("a") as file:
        file.write('{"event": "node.started"}\ncollective: no disk\n{"event": "debug.gone"}\n')
    assert last_error(log, since) == ("no disk", "")


def test_a_log_that_was_emptied_in_place_is_followed_on(tmp_path: Path) -> None:
    """Also past a line that is JSON and no event."""
    log = tmp_path / "node.log"
    tail = LogTail(log, "node")
    for text in ("a long first line", "137"):
        log.write_text(f"{text}\n")
        assert [logged.text for logged in tail.new()] == [text]


def test_a_log_that_is_stderr_is_cut_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As that of the coordinator's node, and of a mount in the background. Their last error is still found."""
    monkeypatch.setattr(log_files, "MOST_BYTES", 2000)
    monkeypatch.setattr(log_files, "LAST_BYTES", 100)
    log = tmp_path / "node.log"
    log.write_text("\n" * 1999)
    with log.open("a") as stderr:
        observer, tail, followed = LogObserver(stderr, kept=log), LogTail(log, "node"), []
        assert not list(tail.new())
        for number in range(100):
            observer.info("nodes.silent", number=number)
            followed += [logged.fields["number"] for logged in tail.new()]
        print("collective: no disk", file=stderr)
    assert followed == list(range(100))
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 2 * 2100
    assert last_error(log, 1999) == ("no disk", "")


@pytest.mark.parametrize(
    ("event", "severity", "times"),
    [
        ("mount.read_failed", "error", [None, 60, 60, 60]),
        ("replay.not_as_asked", "warning", [None, 60, 120]),
        ("replay.waits", "warning", [None, 60, 120]),
    ],
)
def test_a_mount_logs_what_many_files_meet_now_and_then(tmp_path: Path, event: str, severity, times) -> None:
    clock = ManualClock()
    log = open_log(tmp_path, clock)
    for number in range(181):
        log.event(event, severity, content=number, reason="an outage")
        clock.advance(1)
    lines = (tmp_path / "mount.log").read_text().splitlines()
    assert [json.loads(line).get("times") for line in lines] == times


@pytest.mark.parametrize("words", [["coordinator"], ["node"], ["mount", "--foreground", "."]])
def test_the_error_that_ends_a_process_is_in_its_log(
    tmp_path: Path, words: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Under a service manager stderr goes to the journal, which `collective logs` does not read."""
    monkeypatch.setattr("collective.cli.mounts.run", asyncio.run)  # it changes settings of the whole process
    (tmp_path / "identity").mkdir()
    error = CliRunner().invoke(collective, ["--home", str(tmp_path), *words]).exception
    assert isinstance(error, Misconfigured)
    (line,) = shown(tmp_path, "--level", "error", "--since", "1h", "--process", words[0])
    assert line.endswith(f"process.failed  reason={error.message}  hint={error.hint}")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_logs_that_root_makes_belong_to_the_owner_of_the_home(tmp_path: Path) -> None:
    """After a slip with sudo the coordinator could else neither log nor start its node."""
    (tmp_path / "identity").mkdir()
    os.chown(tmp_path, 7, 8)
    assert isinstance(CliRunner().invoke(collective, ["--home", str(tmp_path), "node"]).exception, Misconfigured)
    LogFile(tmp_path / "coordinator.log", io.StringIO())

    async def run_child() -> None:
        await (await start_process(["--version"], tmp_path / "mount.log")).wait()

    asyncio.run(run_child())
    assert [(log.stat().st_uid, log.stat().st_gid) for log in tmp_path.glob("*.log")] == [(7, 8)] * 3


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_a_file_that_a_log_links_to_keeps_its_owner(tmp_path: Path) -> None:
    os.chown(tmp_path, 7, 8)
    (tmp_path / "node.log").symlink_to("elsewhere")
    LogFile(tmp_path / "node.log", io.StringIO())
    assert (tmp_path / "elsewhere").stat().st_uid == 0


def test_lines_of_a_clock_that_was_ahead_are_not_the_newest(tmp_path: Path) -> None:
    with (tmp_path / "coordinator.log").open("a") as log:
        log.write(json.dumps({"time": "2999-01-01T00:00:00Z", "level": "info", "event": "ahead"}) + "\n")
        log.flush()
        LogObserver(log).info("present")
    assert "present" in shown(tmp_path, "-n", "1")[0]
    assert len(shown(tmp_path)) == 2
    assert len(shown(tmp_path, "--since", "1m")) == 1


def test_a_torn_line_does_not_swallow_the_next_event(tmp_path: Path) -> None:
    """A full disk took half a line. What a process writes to its stderr follows that without a break."""
    path, event = tmp_path / "mount.log", json.dumps({"time": "2027-01-04T15:12:56Z", "event": "whole"})
    path.write_text(f"{event[:30]}{event}\n{event[:30]}")
    LogFile(path, io.StringIO()).write(event)
    assert path.read_text().splitlines()[-1] == event
    assert [line.event for line in log_files.LogTail(path, "mount").new()] == ["", "whole", "", "whole"]


def test_lines_before_since_are_not_parsed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also after the clock was set back. What is no event has the time of the skipped line before it."""
    recent = time.strftime(TIME_FORMAT, time.gmtime())
    new, old = (json.dumps({"time": at, "event": "node.started"}) for at in (recent, "2020-01-01T00:00:00Z"))
    (tmp_path / "node.log").write_text("\n".join([old, new, old, "said long ago", new, ""]))
    monkeypatch.setattr(json, "loads", parsed := Mock(wraps=json.loads))
    assert len(shown(tmp_path, "--since", "1d")) == 2
    assert call(old) not in parsed.mock_calls


def test_only_the_newest_events_stay_in_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for process, second in (("coordinator", 1), ("node", 0)):
        events = ({"time": f"2020-01-01T00:00:0{second}Z", "event": f"{process}.{number}"} for number in range(500))
        (tmp_path / f"{process}.log").write_text("".join(f"{json.dumps(event)}\n" for event in events))
    alive, counts, parse = weakref.WeakValueDictionary(), [], LogTail._parse

    def counted(tail: LogTail, line: bytes):
        alive[line] = logged = parse(tail, line)
        counts.append(len(alive))
        return logged

    monkeypatch.setattr(LogTail, "_parse", counted)
    *events, note = shown(tmp_path, "-n", "2", "--since", "2019-01-01")
    assert [line.split()[-1] for line in events] == ["coordinator.498", "coordinator.499"]
    assert "the last 2 of 1000 events" in note
    assert max(counts) < 20
