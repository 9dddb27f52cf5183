"""Reads the plain bytes of a changed file, put together from the journal and the content below.

Uploads are throttled while programs write: both need the same cores, and what was written is in the journal already.

programs write much                            8 MiB of a large content are read for its upload each quarter second
none did for 50 ms, or half the journal is full  without a limit
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from collective.catalog import Inline, VersionReference
from collective.core.errors import Corrupt, NotFound
from collective.core.layout import Run, runs_of
from collective.core.sizes import KIB, MIB
from collective.mount.journal.journal import Journal
from collective.mount.library_interface import OpenSource, Source
from collective.mount.writeback.dirty_files import DirtyFile, Frozen
from collective.mount.writeback.extents import BASE, ZEROS

QUIET_SECONDS = 0.05
BUSY_BYTES_PER_SECOND = 32 * MIB
MUCH_BYTES = 64 * KIB  # in one write; smaller ones leave the processor to others anyway
Parts = list[tuple[int, int, memoryview]]
ReadParts = Callable[[Parts], Awaitable[None]]
"""As `Journal.read_many`."""


class Pace:
    """One mount's. `hurried` says that the journal needs its room; `now` is the clock that `sleep` goes by."""

    def __init__(
        self,
        hurried: Callable[[], bool],
        now: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._hurried = hurried
        self._now = now
        self._sleep = sleep
        self._quiet_from = 0.0

    def wrote(self, size_bytes: int) -> None:
        """A program wrote so much at once."""
        if size_bytes >= MUCH_BYTES:
            self._quiet_from = self._now() + QUIET_SECONDS

    async def give_way(self, size_bytes: int) -> None:
        """Before so much is read for an upload."""
        latest = self._now() + size_bytes / BUSY_BYTES_PER_SECOND
        while not self._hurried() and (left := min(latest, self._quiet_from) - self._now()) > 0:
            await self._sleep(left)


PACED_BYTES = MIB  # smaller contents are many, and each is little work
SEGMENTS_AT_ONCE = 128  # a whole chunk


def read_journal(journal: Journal, file: DirtyFile | Frozen) -> bytes:
    """All bytes of a small file without a base. Raises: NotFound, Corrupt, Unreachable."""
    parts = []
    for piece in file.plan(0, file.size_bytes):
        size = piece.end - piece.start
        assert piece.seq != BASE
        parts.append(bytes(size) if piece.seq == ZEROS else journal.read(piece.seq, piece.skip, size))
    return b"".join(parts)


class DamagedBase(Corrupt):
    """A content needs bytes of the one below it, and every holder has lost them."""


class FrozenBytes:
    """The bytes of one frozen content, read at the pace that leaves programs their share. `read` may be called several
    times at once. Close it when done."""

    def __init__(self, frozen: Frozen, read_parts: ReadParts, open_source: OpenSource, pace: Pace) -> None:
        self._frozen = frozen
        self._pace = pace
        self._read_parts = read_parts
        self._open_source = open_source
        self._source: Source | None = None
        self._opening = asyncio.Lock()

    async def read(self, offset: int, into: memoryview) -> None:
        """Fill the view. Raises: CollectiveError."""
        if len(into) >= PACED_BYTES:
            await self._pace.give_way(len(into))
        journalled: Parts = []
        for piece in self._frozen.plan(offset, len(into)):
            view = into[piece.start - offset : piece.end - offset]
            if piece.seq == ZEROS:
                view[:] = bytes(len(view))
            elif piece.seq == BASE:
                await self._read_base(piece.start, view)
            else:
                journalled.append((piece.seq, piece.skip, view))
        if journalled:
            await self._read_parts(journalled)

    async def _read_base(self, offset: int, view: memoryview) -> None:
        base = self._frozen.base
        if isinstance(base, Inline):
            view[:] = base.data[offset : offset + len(view)]
            return
        source = await self._opened(base)
        for run in runs_of(source.layout, offset, len(view), SEGMENTS_AT_ONCE):
            start, end = max(run.offset, offset), min(run.offset + run.size_bytes, offset + len(view))
            if start == run.offset and end == run.offset + run.size_bytes:
                await self._fill(source, run, view[start - offset : end - offset])
                continue
            whole = bytearray(run.size_bytes)  # the segments that only a part is wanted of
            await self._fill(source, run, memoryview(whole))
            view[start - offset : end - offset] = memoryview(whole)[start - run.offset : end - run.offset]

    async def _fill(self, source: Source, run: Run, into: memoryview) -> None:
        try:
            await source.fill(run.chunk_index, run.first_segment, run.segment_count, into)
        except Corrupt as error:
            raise DamagedBase(
                f"the changed file is damaged: {error.message}",
                "the change waits for a repair",
            ) from error

    async def _opened(self, base: VersionReference) -> Source:
        async with self._opening:
            if self._source is None:
                self._source = await self._open_source(base)
            if self._source.layout.size_bytes != base.size_bytes:
                raise NotFound("the content below has another size than it had")
            return self._source

    async def close(self) -> None:
        if self._source is not None:
            await self._source.close()
