"""Calls to a disk that hangs."""

import threading
import weakref
from contextlib import closing
from pathlib import Path

import pytest

from collective.core.buffers import fresh_buffer
from collective.core.disk_threads import DiskThreads, unless_hung


def test_a_cancelled_call_frees_its_buffer_while_the_disk_hangs() -> None:
    answers, buffer = threading.Event(), fresh_buffer(4096)
    with closing(DiskThreads(1)) as threads:
        threads.submit(answers.wait)
        assert threads.submit(buffer.read).cancel()
        kept = weakref.ref(buffer)
        del buffer
        assert kept() is None
        answers.set()
        assert threads.submit(lambda: "read").result(30) == "read"


def test_short_calls_share_a_thread_until_it_hangs(tmp_path: Path) -> None:
    answers, good, bad = threading.Event(), tmp_path / "good", tmp_path / "bad"
    first = unless_hung(good, threading.current_thread)
    assert unless_hung(bad, threading.current_thread) is first
    with pytest.raises(TimeoutError):
        unless_hung(bad, answers.wait, 0.01)
    assert unless_hung(good, threading.current_thread) is not first
    answers.set()
    first.join(30)
    assert not first.is_alive()
