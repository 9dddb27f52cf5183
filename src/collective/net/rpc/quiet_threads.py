"""Lets gRPC's own threads wake an idle processor less often.

A process with a channel or a server has five. They are woken when there is work, and yet look for it again and again:
seven times a second together, and a dozen times after each piece of work. The kernel may delay timeouts to handle
several at once, by a thread's timer slack at most. A thread inherits its slack from the thread that starts it.

Answers are not delayed, except one in thousands on a busy machine, when a thread sleeps while it waits for a lock.
gRPC's own deadlines and pauses may end later by the slack. Source: prctl(2), PR_SET_TIMERSLACK; gRPC's
work_stealing_thread_pool.cc.
"""

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

import grpc

from collective.core.disk_threads import started_pool

SLACK_SECONDS = 0.01  # of a process that soon closes its channels: the measurement below may come so much later
SERVER_SLACK_SECONDS = 1.0  # of one that has a server as long as it runs: three times a second instead of seven
SERVERS_STOPPED = 4  # with a single server, 1 of 16 processes had not measured its clock
_SET_TIMER_SLACK, _GET_TIMER_SLACK = 29, 30


@cache
def check_threads() -> None:
    """Call it before gRPC starts its threads: where it cannot, it crashes the process. Raises: RuntimeError.

    It starts a worker for each core, 4 to 16, and three more. Source: gRPC's posix_engine.cc.
    """
    started_pool(min(max(os.sysconf("SC_NPROCESSORS_CONF"), 4), 16) + 3, "check").shutdown()


@contextmanager
def quiet_threads(slack_seconds: float = SLACK_SECONDS) -> Iterator[None]:
    """Threads that are started inside, and by those, bundle their timeouts; the calling thread only while inside."""
    check_threads()
    prctl = getattr(ctypes.CDLL(None), "prctl", None)
    if prctl is None:
        yield
        return
    before = prctl(_GET_TIMER_SLACK, 0, 0, 0, 0)
    prctl(_SET_TIMER_SLACK, ctypes.c_ulong(int(slack_seconds * 1e9)), 0, 0, 0)
    try:
        yield
    finally:
        prctl(_SET_TIMER_SLACK, ctypes.c_ulong(max(before, 1)), 0, 0, 0)


_settled = False


async def settle_clock() -> None:
    """Call it before a server is started with much slack; it takes 10 ms, once in a process.

    When a thread first has to wait for another, gRPC's library measures the processor's clock, by sleeps of some
    milliseconds, and all others wait for that. With a slack of a second a call took two seconds then. So threads are
    made to wait for each other now, as nearly every server does when it stops.
    Source: abseil's sysinfo.cc, NominalCPUFrequency.
    """
    global _settled
    if not _settled:
        check_threads()
        _settled = True
        for _ in range(SERVERS_STOPPED):
            server = grpc.aio.server()
            await server.start()
            await server.stop(0)
