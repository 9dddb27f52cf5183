"""A read whose holders are all away waits for them: a node that restarts costs a pause, not an error.

Theory: an attempt that reached no home is repeated, after a tenth of a second, then twice as long, up to a second,
until it succeeds or the deadline passes. The deadline counts from when the content's homes went away, so that reads
fail at once when they have been gone for long, also reads of files that were never read before. Not all reads wait:
the kernel allows a number of requests of its read-ahead in a mount (kernel/mount_point), and these must not block reads
of other files. The others get the error at once; where that was read-ahead, the kernel asks again when a program comes
to the place.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TypeVar

from collective.core.backoff import Backoff
from collective.core.errors import Unreachable
from collective.core.observe import Observer
from collective.mount.read.read_ahead import Stream

T = TypeVar("T")
FIRST_PAUSE_SECONDS = 0.1
LAST_PAUSE_SECONDS = 1.0
MOST_WAITING = 8  # of the twelve requests of read-ahead that the kernel has under way by default
MOST_WAITING_FOR_ONE = 2  # what a program reads, and what the kernel reads ahead of it


@dataclass(slots=True)
class Outage:
    """Since when one content cannot be had, and when that was last seen (monotonic seconds)."""

    since: float = 0.0
    seen: float = float("-inf")

    def failed(self, error: Unreachable, now: float, forgotten_seconds: float) -> None:
        """It cannot be had now; what was seen longer ago than `forgotten_seconds` was another outage."""
        if self.seen < now - forgotten_seconds:
            self.since = now
        self.since = min(self.since, now - error.away_seconds)
        self.seen = now

    def ended(self) -> None:
        self.seen = float("-inf")


class Patience:
    """All waiting reads of a mount. `seconds`: how long homes may be away until reads fail."""

    def __init__(self, seconds: float, observer: Observer) -> None:
        self._seconds = seconds
        self._observer = observer
        self.most_waiting = MOST_WAITING
        self._waiting = 0
        self._shut = asyncio.Event()

    def shut(self) -> None:
        """No home comes back any more: those that wait get the error now."""
        self._shut.set()

    async def read(
        self, outage: Outage, stream: Stream, attempt: Callable[[], Awaitable[T]], what: str, *, direct: bool
    ) -> T:
        """What `attempt` returns. `direct`: a read past the page cache, which is never read-ahead. Raises: Unreachable
        when the time is over, and what else `attempt` raises."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        try:
            result = await attempt()
        except Unreachable as error:
            outage.failed(error, loop.time(), self._seconds)
            outage.since = min(outage.since, began)
            until = outage.since + self._seconds
            with self._counted(stream, direct=direct) as may_wait:
                result = await self._again(outage, attempt, what, until if may_wait else began, error)
        outage.ended()
        return result

    async def _again(
        self, outage: Outage, attempt: Callable[[], Awaitable[T]], what: str, until: float, error: Unreachable
    ) -> T:
        loop = asyncio.get_running_loop()
        pause = Backoff(FIRST_PAUSE_SECONDS, LAST_PAUSE_SECONDS)
        while (left := until - loop.time()) > 0 and not self._shut.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(min(pause.next(), left)):
                    await self._shut.wait()
            try:
                return await attempt()
            except Unreachable as failure:
                error = failure.bare()
                outage.failed(failure, loop.time(), self._seconds)
        since = round(loop.time() - outage.since, 1)
        self._observer.error("mount.read_failed", content=what, away_seconds=since, reason=error.message)
        raise error

    @contextmanager
    def _counted(self, stream: Stream, *, direct: bool) -> Iterator[bool]:
        """Whether one more may wait."""
        self._waiting += 1
        stream.waiting += 1
        try:
            yield self._waiting <= self.most_waiting and (direct or stream.waiting <= MOST_WAITING_FOR_ONE)
        finally:
            self._waiting -= 1
            stream.waiting -= 1
