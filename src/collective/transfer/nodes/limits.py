"""Limits of a node's use of its machine: chunks written and read at once, and chunks that stay in the page cache."""

import asyncio
from collections import OrderedDict
from contextlib import AbstractAsyncContextManager, nullcontext

LEAST_CACHED_BYTES = 65536  # a small chunk counts as this much, so that the list of cached ones stays short


class NodeLimits:
    """Limits as the node's owner set them; None: none. Further requests wait, in order.

    `writing` and `reading` are held during the disk I/O of one chunk or one batch of small ones, not during the network
    transfer.
    """

    def __init__(
        self, parallel_uploads: int | None = None, parallel_downloads: int | None = None, cache_bytes: int | None = None
    ) -> None:
        self.writing = _semaphore(parallel_uploads)
        self.reading = _semaphore(parallel_downloads)
        self.limit_reads = parallel_downloads is not None or cache_bytes is not None
        """Whether reads must be reported to this object."""
        self._cache_bytes = cache_bytes
        self._cached: OrderedDict[bytes, int] = OrderedDict()  # chunk id -> its size, the one used last at the end
        self._total_bytes = 0

    def note_use(self, chunk_id: bytes, size_bytes: int) -> list[bytes]:
        """A chunk may lie in the page cache from now on. Returns those that have to leave it, the oldest first."""
        if self._cache_bytes is None:
            return []
        size_bytes = max(size_bytes, LEAST_CACHED_BYTES)
        self._total_bytes += size_bytes - self._cached.pop(chunk_id, 0)
        self._cached[chunk_id] = size_bytes
        leaving = []
        while self._total_bytes > self._cache_bytes:
            oldest, size = self._cached.popitem(last=False)
            self._total_bytes -= size
            leaving.append(oldest)
        return leaving


def _semaphore(limit: int | None) -> AbstractAsyncContextManager[None]:
    return nullcontext() if limit is None else asyncio.Semaphore(limit)
