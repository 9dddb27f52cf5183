"""Calls to a disk that hangs."""

import threading
import weakref
from contextlib import closing

from collective.core.buffers import fresh_buffer
from collective.core.disk_threads import DiskThreads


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
