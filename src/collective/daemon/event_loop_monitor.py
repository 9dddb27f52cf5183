"""Measures from inside the event loop how late it runs: it is late when something held it up (health/event_loop_lag).

An idle process is checked rarely, so that its processor can sleep: then only a delay longer than the pause between two
checks is sure to be seen.

The time that the loop's thread waited for a processor is subtracted, as the kernel reports it, so that a busy machine
is not mistaken for a busy loop. Source: Documentation/scheduler/sched-stats.rst, /proc/<pid>/schedstat.

Each check also looks at the process's memory (`garbage`), so that this needs no timer of its own.
"""

import asyncio
import os
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

from collective.core.clock import Clock
from collective.core.full_seconds import up_to
from collective.core.observe import Observer
from collective.daemon.garbage import GrowthWatch
from collective.health.event_loop_lag import LagStatistics
from collective.wire import lane_pb2

TICK_SECONDS = 0.025  # a stall is underestimated by up to this; 40 checks a second cost 0.4 % of a processor
IDLE_TICK_SECONDS = 4.0
IDLE_SHARE = 0.05  # of a processor: a process that used less over the last `IDLE_AFTER_SECONDS` is idle
IDLE_AFTER_SECONDS = 3.0
LOGGED_SECONDS = 0.5  # shorter stalls are logged at level debug


class LoopWatch:
    """Measures the lag of one process's event loop. `run` it on that loop."""

    def __init__(self, clock: Clock, observer: Observer) -> None:
        self._clock = clock
        self._observer = observer
        self._holds = LagStatistics()

    def report(self) -> lane_pb2.LoopHolds:
        """What was seen so far."""
        return self._holds.report(self._clock.monotonic())

    async def run(self) -> None:
        """Measure until cancelled."""
        with _queue_time() as queued_seconds, closing(GrowthWatch()) as growth:
            queued, busy = queued_seconds(), time.process_time()
            tick, since, busy_since = TICK_SECONDS, self._clock.monotonic(), busy
            while True:
                wait = up_to(tick)
                due = self._clock.monotonic() + wait
                await asyncio.sleep(wait)
                growth.look()
                now, queued_before, busy_before = self._clock.monotonic(), queued, busy
                queued, busy = queued_seconds(), time.process_time()
                held = now - due - (queued - queued_before)
                if tick == IDLE_TICK_SECONDS or now - since > IDLE_AFTER_SECONDS:
                    # averaged over several ticks: a short task each second fills one tick, yet the process is idle
                    is_idle = busy - busy_since < (now - since) * IDLE_SHARE
                    tick, since, busy_since = IDLE_TICK_SECONDS if is_idle else TICK_SECONDS, now, busy
                    if is_idle:
                        growth.rest()
                if self._holds.note(now, held):
                    # little CPU time in a long stall: the loop waited for a disk, or another thread for a processor
                    worked = round((busy - busy_before) * 1000)
                    log = self._observer.warning if held > LOGGED_SECONDS else self._observer.debug
                    log("loop.held", milliseconds=round(held * 1000), worked_milliseconds=worked)


@contextmanager
def _queue_time() -> Iterator[Callable[[], float]]:
    """Reads how many seconds this thread has waited for a processor: the second of the file's three numbers. Always 0
    where the kernel does not count it."""
    path = "/proc/thread-self/schedstat"
    if not os.path.exists(path):
        yield lambda: 0
        return
    with open(path, "rb", buffering=0) as file:
        yield lambda: int(os.pread(file.fileno(), 96, 0).split()[1]) / 1e9
