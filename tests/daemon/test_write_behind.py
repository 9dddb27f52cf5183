"""Writes that wait in memory while their disk stalls."""

import threading
from functools import partial
from unittest.mock import Mock

import pytest

from collective.daemon import write_behind
from collective.daemon.write_behind import LOG_WRITES, WriteBehind


def test_writes_queue_in_order_behind_a_stalled_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_behind, "WAIT_SECONDS", 0.01)
    writes, disk, written = WriteBehind(), threading.Event(), list[int]()
    writes.write(partial(disk.wait, 5))
    for number in range(1000):
        writes.write(partial(written.append, number))
    assert not written
    assert writes.delay_seconds() > 0
    disk.set()
    writes.flush()
    assert (written, writes.delay_seconds()) == (list(range(1000)), 0)


def test_at_a_full_queue_the_caller_waits_for_the_result(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_behind, "WAIT_SECONDS", 0)
    monkeypatch.setattr(write_behind, "MAX_QUEUED", 0)
    with pytest.raises(PermissionError):
        WriteBehind().write(Mock(side_effect=PermissionError))


def test_at_the_thread_limit_the_caller_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError))
    WriteBehind().write(work := Mock())
    work.assert_called_once()


def test_a_save_that_fails_late_is_repeated_unless_a_newer_one_follows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_behind, "WAIT_SECONDS", 0)
    writes, disk = WriteBehind(), threading.Event()
    writes.write(partial(disk.wait, 5))
    writes.save("peers", peers := Mock(side_effect=[OSError, None]))
    writes.save("leases", outdated := Mock(side_effect=OSError))
    writes.save("leases", newer := Mock())
    disk.set()
    for _ in range(3):
        writes.retry()
        writes.flush()
    assert (peers.call_count, outdated.call_count, newer.call_count) == (2, 1, 1)


def test_a_full_log_queue_holds_up_no_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    """A forced stop logs a line first."""
    monkeypatch.setattr(write_behind, "MAX_QUEUED", 0)
    LOG_WRITES.write(line := Mock())
    line.assert_not_called()
