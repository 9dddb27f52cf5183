"""What `df` shows of a read-only mount: the readable DataStores' bytes, and nothing free."""

import asyncio
import math
import time

from collective.catalog import Reader
from collective.core.clock import Clock
from collective.mount.changes.store_rules import COUNT_SHARE
from collective.mount.library_interface import Space


class ReadOnlySpace:
    """Caches the total, so that counting takes at most `COUNT_SHARE` of a core: Samba and media servers ask all the
    time, and 200,000 files take 90 ms."""

    def __init__(self, reader: Reader, clock: Clock) -> None:
        self._reader = reader
        self._clock = clock
        self._counting = asyncio.Lock()
        self._used_bytes = 0
        self._valid_until = -math.inf  # monotonic seconds

    async def get(self) -> Space:
        async with self._counting:
            if (now := self._clock.monotonic()) >= self._valid_until:
                self._used_bytes, seconds = await asyncio.to_thread(self._count)
                self._valid_until = now + seconds / COUNT_SHARE
        return Space(total_bytes=self._used_bytes, free_bytes=0)

    def _count(self) -> tuple[int, float]:
        """The bytes, and the processor time that they took."""
        began, reader = time.thread_time(), self._reader
        used_bytes = sum(reader.usage(store.feed_id)[1] for store in reader.datastores() if store.readable)
        return used_bytes, time.thread_time() - began
