"""A read whose holders are all away waits for them: a node that restarts costs a pause, not an error.

Theory: an attempt that reached no home is repeated, after a tenth of a second, then twice as long, up to a second,
until it succeeds or the deadline passes. The deadline counts from when the content's homes went away, so that reads
fail at once when they have been gone for long, also reads of files that were never read before. Not all reads wait:
the kernel allows a number of requests of its read-ahead (kernel/background_limit), and these must not block reads
of other files. The others get the error at once; where that was read-ahead, the kernel asks again when a program comes
to the place.
"""

import asyncio
from collections.abc import Awaitable, Callable

from collective.core.backoff import Backoff
from collective.core.errors import Unreachable
from collective.core.observe import Observer
from collective.core.tasks import is_set_within
from collective.mount.read.contents import Content
from collective.mount.read.read_ahead import Stream

FIRST_PAUSE_SECONDS = 0.1
LAST_PAUSE_SECONDS = 1.0
MOST_WAITING = 8  # of the twelve requests of read-ahead that the kernel has under way by default
MOST_RETRIED = 85  # however many the kernel allows: each is repeated up to once a second
MOST_WAITING_FOR_ONE = 2  # what a program reads, and what the kernel reads ahead of it


class Retries:
    """All waiting reads of a mount. `seconds`: how long homes may be away until reads fail; `shut` ends the wait."""

    def __init__(self, seconds: float, observer: Observer, shut: asyncio.Event) -> None:
        self._seconds = seconds
        self._observer = observer
        self.most_waiting = MOST_WAITING
        self._now = asyncio.get_running_loop().time
        self._waiting = 0
        self._shut = shut

    async def read[T](
        self,
        content: Content,
        stream: Stream,
        attempt: Callable[[], Awaitable[T]],
        is_needed: Callable[[], bool],
        *,
        direct: bool,
    ) -> T:
        """What `attempt` returns. `direct`: a read past the page cache, which is never read-ahead. Raises: Unreachable
        when the time is over or `is_needed` turns false, and what else `attempt` raises."""
        began = self._now()
        try:
            result = await attempt()
        except Unreachable as error:
            self._note_failure(content, error)
            content.away_since = min(content.away_since, began)
            may_wait = self._waiting < self.most_waiting and (direct or stream.waiting < MOST_WAITING_FOR_ONE)
            until = content.away_since + self._seconds if may_wait else began
            self._waiting += 1
            stream.waiting += 1
            try:
                result = await self._again(content, attempt, is_needed, until, error)
            finally:
                self._waiting -= 1
                stream.waiting -= 1
        content.failed_at = float("-inf")
        return result

    async def _again[T](
        self,
        content: Content,
        attempt: Callable[[], Awaitable[T]],
        is_needed: Callable[[], bool],
        until: float,
        error: Unreachable,
    ) -> T:
        pause = Backoff(FIRST_PAUSE_SECONDS, LAST_PAUSE_SECONDS)
        while (left := until - self._now()) > 0 and not self._shut.is_set():
            if not is_needed():
                raise error
            await is_set_within(self._shut, min(pause.next(), left))
            try:
                return await attempt()
            except Unreachable as failure:
                error = failure.bare()
                self._note_failure(content, failure)
        version, away_seconds = content.reference.version_id.hex(), round(self._now() - content.away_since, 1)
        self._observer.error("mount.read_failed", content=version, away_seconds=away_seconds, reason=error.message)
        raise error

    def _note_failure(self, content: Content, error: Unreachable) -> None:
        now = self._now()
        if content.failed_at < now - self._seconds:  # that was another outage
            content.away_since = now
        content.away_since = min(content.away_since, now - error.away_seconds)
        content.failed_at = now
