"""Wakes gossip, background work, waiting commands and mounts when the catalogue has changed.

A stream of changes (a mount that makes thousands of files) notifies dozens of times a second. So each notification
reads the change counter once for all waiters, and `rounds`, the loop of all background work, rests after each round:
the first change is handled at once, and those that arrive during the rest are handled together.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress

from collective.core.full_seconds import up_to
from collective.core.tasks import is_set_within

LONGEST_IDLE_SECONDS = 4.0  # the longest delay of work that no change triggers: a retry, a returning member
HURRIED_SECONDS = 0.01
SHARED_SECONDS = 0.02  # an idle home's timers expire together; the woken tasks share one read of the counter


class ChangeNotifier:
    """Wakes those who wait for the catalogue's change counter to pass a number.

    `counter` reads that counter. Call `notify` on the event loop after each change. A waiter never misses a change: it
    compares the counter before it sleeps.
    """

    def __init__(self, counter: Callable[[], int]) -> None:
        self._counter = counter
        self._notified = asyncio.Event()
        self._notifications = 0
        self._last_read = (-1, 0)  # the last notification after which the counter was read, and what it was
        self._shared_until = -math.inf

    def notify(self) -> None:
        """Wake all waiters."""
        self._notifications += 1
        self._notified.set()
        self._notified = asyncio.Event()

    async def wait_past(self, after: int, timeout_seconds: float) -> int:
        """The counter, as soon as it is above `after`, or as it is when the time is over."""
        await self.wait_until(lambda: self._current_counter() > after, timeout_seconds)
        return self._current_counter()

    async def wait_until(self, condition: Callable[[], bool], timeout_seconds: float) -> None:
        """Return when the condition holds, or the time is over. It is checked now and after each change."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_seconds):
                while not condition():
                    await self._notified.wait()

    def _current_counter(self) -> int:
        """The counter, read once for all waiters that one notification or timer woke. A change that this value misses
        causes another notification."""
        now = asyncio.get_running_loop().time()
        if self._last_read[0] != self._notifications or now >= self._shared_until:
            self._last_read = (self._notifications, self._counter())
            self._shared_until = now + SHARED_SECONDS
        return self._last_read[1]

    async def rounds(
        self,
        look: Callable[[], Awaitable[None]],
        *,
        idle_seconds: float,
        rest_seconds: float,
        hurry: asyncio.Event | None = None,
    ) -> None:
        """Call `look` in a loop: again as soon as the catalogue has changed since the last call began, else after
        `idle_seconds`.

        While nothing changes that delay doubles, up to `LONGEST_IDLE_SECONDS`. Calls are at least `rest_seconds` apart,
        or `HURRIED_SECONDS` while `hurry` is set. Ends by cancellation, or with what `look` raises.
        """
        idle, loop = idle_seconds, asyncio.get_running_loop()
        while True:
            before = self._current_counter()
            await look()
            rested_at = loop.time() + rest_seconds
            moved = await self.wait_past(before, up_to(max(idle, rest_seconds))) > before
            if hurry is not None and await is_set_within(hurry, rested_at - loop.time()):
                rested_at += HURRIED_SECONDS - rest_seconds
            if (rest := rested_at - loop.time()) > 0:
                await asyncio.sleep(rest)
            idle = idle_seconds if moved else max(idle_seconds, min(idle * 2, LONGEST_IDLE_SECONDS))
