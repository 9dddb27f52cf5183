"""Throttles the retries of uploads, so that an outage costs the same however many files wait.

Uploads that failed for the same cause wait in one queue, and one of them is retried after each pause. When a retry
does not meet that cause again, several more follow, so the queue drains quickly once the outage is over.
"""

import asyncio
import re
from collections import OrderedDict

from collective.core.backoff import Backoff
from collective.core.errors import CollectiveError, Full

FOLLOWERS = 4  # 10,000 uploads are under way after seven rounds

Cause = tuple[bytes, str, int]


def cause_of(store_id: bytes, error: CollectiveError, size_bytes: int) -> Cause:
    """The DataStore, and the message without its figures, which differ from file to file. For Full, also the size to a
    factor of two: a file that does not fit says nothing about smaller ones."""
    return store_id, re.sub(r"[\d.]+", "", error.message), size_bytes.bit_length() if isinstance(error, Full) else 0


class RetryQueues:
    """The retry queues of one mount. The pauses of each grow from `first_seconds` to `last_seconds`."""

    def __init__(self, first_seconds: float, last_seconds: float) -> None:
        self._pause_seconds = first_seconds, last_seconds
        self._queues: dict[Cause, OrderedDict[asyncio.Event, None]] = {}

    def __contains__(self, cause: Cause) -> bool:
        return cause in self._queues

    async def wait(self, cause: Cause, turn: asyncio.Event, least_seconds: float) -> None:
        """Return when the upload may be retried. Setting `turn` lets it skip the queue."""
        if cause not in self._queues:
            self._queues[cause] = OrderedDict()
            self._pause(cause, Backoff(*self._pause_seconds))
        queue = self._queues[cause]
        queue[turn] = None
        try:
            await asyncio.sleep(least_seconds)
            await turn.wait()
        finally:
            queue.pop(turn, None)

    def release(self, cause: Cause, count: int = FOLLOWERS) -> None:
        """Let the uploads that have waited longest retry."""
        if queue := self._queues.get(cause):
            for _ in range(min(count, len(queue))):
                turn = queue.popitem(last=False)[0]
                turn.set()

    def _pause(self, cause: Cause, pauses: Backoff) -> None:
        asyncio.get_running_loop().call_later(pauses.next(), self._probe, cause, pauses)

    def _probe(self, cause: Cause, pauses: Backoff) -> None:
        if self._queues[cause]:
            self.release(cause, 1)
            self._pause(cause, pauses)
        else:
            del self._queues[cause]
