"""Random reads: one or two segments, without read-ahead.

They bypass the slot cache, where each would occupy a whole run, and use small blocks of their own. The latest blocks
are kept, since programs that probe a file read the same place again.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Hashable
from dataclasses import dataclass

from collective.core.buffers import fresh_buffer
from collective.core.layout import SEGMENT_BYTES
from collective.core.sizes import MIB
from collective.mount.library_interface import Source
from collective.mount.read.contents import Content

MOST_SHORT_BYTES = 2 * SEGMENT_BYTES  # 64 KiB at any place lie in two
FRESH_BYTES = 2 * MIB
LEAST_KEPT_BYTES = 4 * MIB
KEPT_SHARE = 8  # of the cache, beside it: what is fetched ahead in a dozen folders that are copied at once


@dataclass(eq=False, slots=True)
class _Block:
    """Plain bytes of a content from `start` to `end`."""

    buffer: memoryview
    start: int
    end: int


class ShortReadCache:
    """The short reads of a mount with a cache of this size. Views are good until the caller's next `await`."""

    def __init__(self, cache_size_bytes: int) -> None:
        self._most_kept = max(LEAST_KEPT_BYTES, cache_size_bytes // KEPT_SHARE) // MOST_SHORT_BYTES
        self._kept: OrderedDict[tuple[Hashable, int], _Block] = OrderedDict()  # by the first segment of each
        self._fetching: dict[Hashable, asyncio.Future[bool]] = {}  # first bytes, by content
        # Buffers are reused, never dropped: 16 share one mapping, which stays in memory while any of them is kept.
        self._unused: list[memoryview] = []

    def find(self, content: Content, start: int, end: int) -> memoryview | None:
        """The bytes, if they were read a moment ago."""
        segment = start // SEGMENT_BYTES
        for first in (segment, segment - 1):
            block = self._kept.get((content.key, first))
            if block is not None and end <= block.end:
                return block.buffer[start - block.start : end - block.start]
        return None

    def beginning(self, content: Content) -> memoryview:
        """The first segments, if they were read a moment ago; else nothing."""
        block = self._kept.get((content.key, 0))
        return memoryview(b"") if block is None else block.buffer[: block.end]

    def fetch_beginning(self, content: Content, source: Source, size_bytes: int) -> asyncio.Future[bool] | None:
        """Prefetch the first bytes. None: they are cached or in flight, or need the ordinary read path."""
        if (content.key, 0) in self._kept or content.key in self._fetching:
            return None
        if (begun := self._begin(content, source, 0, size_bytes)) is None:
            return None
        block, arriving = begun
        if arriving.done():
            self._keep(content, block, arriving)
            return arriving

        def ended(done: asyncio.Future[bool]) -> None:
            del self._fetching[content.key]
            self._keep(content, block, done)

        self._fetching[content.key] = arriving
        arriving.add_done_callback(ended)
        return arriving

    async def beginning_fetched(self, content: Content) -> None:
        """Wait until the first bytes are here, if they are on their way."""
        if (arriving := self._fetching.get(content.key)) is not None:
            await asyncio.wait([arriving])

    async def read(self, content: Content, source: Source, start: int, end: int) -> memoryview | None:
        """The bytes, by a short read. None: the caller must use the ordinary read path."""
        if start < SEGMENT_BYTES:
            await self.beginning_fetched(content)
            if (content.key, 0) in self._kept:
                return self.find(content, start, end)  # the ordinary way adds what is missing
        if (begun := self._begin(content, source, start, end)) is None:
            return None
        block, arriving = begun
        try:
            await arriving
        finally:
            is_here = self._keep(content, block, arriving)
        return block.buffer[start - block.start : end - block.start] if is_here else None

    def clear(self) -> None:
        """Free the memory of all blocks."""
        self._kept.clear()
        self._unused.clear()

    def _begin(
        self, content: Content, source: Source, start: int, end: int
    ) -> tuple[_Block, asyncio.Future[bool]] | None:
        """Begin to read the segments in which these bytes lie, if they are few and of one chunk."""
        base = start // SEGMENT_BYTES * SEGMENT_BYTES
        stop = min(-(-end // SEGMENT_BYTES) * SEGMENT_BYTES, content.size_bytes)
        index, inside = divmod(base, source.layout.chunk_size_bytes)
        if stop - base > MOST_SHORT_BYTES or inside + stop - base > source.layout.chunk_size_bytes:
            return None
        buffer = self._take_buffer()
        arriving = source.read_short(index, inside // SEGMENT_BYTES, buffer[: stop - base])
        if arriving is None:
            self._unused.append(buffer)
            return None
        return _Block(buffer, base, stop), arriving

    def _keep(self, content: Content, block: _Block, arriving: asyncio.Future[bool]) -> bool:
        """Cache the block if its read succeeded, else free its buffer. Returns whether it succeeded."""
        if arriving.cancelled() or not arriving.result():
            self._unused.append(block.buffer)
            return False
        key = content.key, block.start // SEGMENT_BYTES
        if (before := self._kept.pop(key, None)) is not None:
            self._unused.append(before.buffer)
        self._kept[key] = block
        if len(self._kept) > self._most_kept:  # many arrived at once
            self._unused.append(self._kept.popitem(last=False)[1].buffer)
        return True

    def _take_buffer(self) -> memoryview:
        if self._unused:
            return self._unused.pop()
        if len(self._kept) >= self._most_kept:
            return self._kept.popitem(last=False)[1].buffer
        # many at once: in large pages they take a tenth of the time
        memory = memoryview(fresh_buffer(FRESH_BYTES))
        self._unused = [memory[at : at + MOST_SHORT_BYTES] for at in range(0, FRESH_BYTES, MOST_SHORT_BYTES)]
        return self._unused.pop()
