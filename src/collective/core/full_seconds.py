"""Timers of background work that end at the same moments, in all processes of a machine.

An idle processor wakes up once for all of them, instead of once for each. The moments are full seconds of the event
loop's clock; those of longer pauses are multiples of two or four seconds, so that most seconds pass without any.
"""

import asyncio
import math

from collective.core.tasks import is_set_within

STEPS_SECONDS = (4.0, 2.0, 1.0)
IDLE_SECONDS = 4.0  # the pause of polling work while it is idle
LATE_SECONDS = 0.001  # uvloop counts in milliseconds: a timer that ended just before its moment would end twice


async def sleep_about(seconds: float) -> None:
    """Sleep until the last of these moments within the next `seconds`, which are one or more."""
    await asyncio.sleep(up_to(seconds))


def up_to(seconds: float) -> float:
    """How many seconds `sleep_about` sleeps, up to a step less than `seconds`. Less than one second stays as it is."""
    if seconds < 1.0:
        return seconds
    now = asyncio.get_running_loop().time() - LATE_SECONDS
    step = next(step for step in STEPS_SECONDS if step <= seconds)
    return math.floor((now + seconds) / step) * step - now


class IdleBackoff:
    """The pauses of work that is done every second while there is something to do, and rarely otherwise.

    Several loops may share one. Call `end` when there is something to do again.
    """

    def __init__(self) -> None:
        self._ended = asyncio.Event()

    def end(self) -> None:
        """Cut the idle pauses short: they end at the next full second."""
        self._ended.set()

    async def next(self, seconds: float, *, idle: bool) -> None:
        """Sleep as `sleep_about(seconds)`; when `idle`, for up to `IDLE_SECONDS`. There must be no `await` between the
        caller's idle check and this call, or an `end` could be missed."""
        if idle:
            self._ended.clear()
            if not await is_set_within(self._ended, up_to(IDLE_SECONDS)):
                return
        await sleep_about(seconds)
