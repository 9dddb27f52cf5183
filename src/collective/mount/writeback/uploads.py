"""Assembles a frozen content from the journal and its base, uploads it to a node, and makes its operation.

Small ones are read from the journal in batches, so that they reach the node together and share its calls and syncs.
Uploads are throttled while programs write: both need the same cores, and what was written is in the journal already.

programs write much                            8 MiB of a large content are read for its upload each quarter second
none did for 50 ms, or half the journal is full  without a limit
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable

from collective.catalog import Inline, VersionReference
from collective.catalog.commit.preconditions import expectation_of
from collective.catalog.tree.namespace import NUMBER_MASK
from collective.core.backoff import Backoff
from collective.core.batching import Batcher
from collective.core.clock import Clock
from collective.core.errors import Corrupt, NotFound, Unreachable
from collective.core.layout import INLINE_LIMIT_BYTES, SEGMENT_BYTES, Run, runs_of
from collective.core.sizes import KIB, MIB
from collective.mount.coordinator_interface import Author, Committer, PlainContent
from collective.mount.journal.journal import Journal
from collective.mount.library_interface import OpenSource, Source
from collective.mount.writeback.dirty_files import DirtyFile, FrozenContent
from collective.mount.writeback.extents import BASE, ZEROS, Piece
from collective.wire import feed_pb2, submit_pb2

HUNG_SECONDS = 60.0  # without progress; an upload to a silent node takes minutes to fail
SMALL_BYTES = 256 * KIB
UPLOADS_AT_ONCE = {SMALL_BYTES: 64, MIB: 8, math.inf: 2}
"""By the largest size. Each has its plain and its encrypted bytes in memory, a large one 64 MiB of them."""
GATHER_SECONDS, LONGEST_GATHER_SECONDS = 0.05, 0.2  # between two batches of small contents; each costs two syncs
PACED_BYTES = MIB  # smaller contents are many, and each is little work
SEGMENTS_AT_ONCE = 128  # a whole chunk
QUIET_SECONDS = 0.05
BUSY_BYTES_PER_SECOND = 32 * MIB
MUCH_BYTES = 64 * KIB  # in one write; smaller ones leave the processor to others anyway
Parts = list[tuple[int, int, memoryview]]
ReadParts = Callable[[Parts], Awaitable[None]]
"""As `Journal.read_many`."""


class UploadPacer:
    """Throttles one mount's uploads. `hurried`: whether the journal needs space. `now` is the clock of `sleep`."""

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

    async def throttle(self, size_bytes: int) -> None:
        """Wait before so much is read for an upload, while programs write much."""
        latest = self._now() + size_bytes / BUSY_BYTES_PER_SECOND
        while not self._hurried() and (left := min(latest, self._quiet_from) - self._now()) > 0:
            await self._sleep(left)


def read_journal(journal: Journal, file: DirtyFile | FrozenContent) -> bytes:
    """All bytes of a small file without a base. Raises: NotFound, Corrupt, Unreachable."""
    parts = []
    for piece in file.plan(0, file.size_bytes):
        size = piece.end - piece.start
        assert piece.seq != BASE
        parts.append(bytes(size) if piece.seq == ZEROS else journal.read(piece.seq, piece.skip, size))
    return b"".join(parts)


def _base_ranges(pieces: list[Piece]) -> list[tuple[int, int]]:
    """The ranges to read of the base, so that each segment is fetched once. A segment that is overwritten whole is left
    out: it may be damaged."""
    ranges: list[tuple[int, int]] = []
    for piece in pieces:
        if piece.seq == BASE:
            is_near = ranges and piece.start - ranges[-1][1] < SEGMENT_BYTES
            ranges.append((ranges.pop()[0] if is_near else piece.start, piece.end))
    return ranges


class DamagedBase(Corrupt):
    """A content needs bytes of its base, and every holder has lost them."""


class FrozenBytes:
    """Reads the bytes of one frozen content, throttled by `pace`. `read` may be called concurrently."""

    def __init__(
        self, frozen: FrozenContent | DirtyFile, read_parts: ReadParts, open_source: OpenSource, pace: UploadPacer
    ) -> None:
        self._frozen = frozen
        self._pace = pace
        self._read_parts = read_parts
        self._open_source = open_source
        self._source: Source | None = None
        self._opening = asyncio.Lock()

    async def read(self, offset: int, into: memoryview) -> None:
        """Fill the view. Raises: CollectiveError."""
        if len(into) >= PACED_BYTES:
            await self._pace.throttle(len(into))
        pieces = self._frozen.plan(offset, len(into))
        for start, end in _base_ranges(pieces):  # first: the other pieces are laid over them
            await self._read_base(start, into[start - offset : end - offset])
        journalled: Parts = []
        for piece in pieces:
            view = into[piece.start - offset : piece.end - offset]
            if piece.seq == ZEROS:
                view[:] = bytes(len(view))
            elif piece.seq != BASE:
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


class Uploads:
    """The uploads of one mount. Close it after the last one has ended."""

    def __init__(
        self,
        journal: Journal,
        committer: Committer,
        open_source: OpenSource,
        pace: UploadPacer,
        author: Author,
        clock: Clock,
    ) -> None:
        self._clock = clock
        self._journal = journal
        self._committer = committer
        self._open_source = open_source
        self._pace = pace
        self._author = author
        self._gates = {most_bytes: asyncio.Semaphore(count) for most_bytes, count in UPLOADS_AT_ONCE.items()}
        self._small_reads = Batcher[Parts, None](self._read_together, Backoff(GATHER_SECONDS, LONGEST_GATHER_SECONDS))
        self.hurry = self._small_reads.hurry
        self.close = self._small_reads.close
        self._progress: dict[FrozenBytes, tuple[int, float]] = {}  # ino, and when its upload began or last read

    def hung(self) -> dict[int, Unreachable]:
        """By ino, the uploads that have not read a chunk for long; none while a slow line carries bytes to a node."""
        if self._committer.upload_unconfirmed_seconds() < HUNG_SECONDS:
            return {}
        error = Unreachable("the upload is slow or stalled", "look at the nodes in `collective status`")
        return {ino: error for ino, at in self._progress.values() if self._clock.monotonic() - at >= HUNG_SECONDS}

    async def operation_for(
        self, frozen: FrozenContent, *, is_stored: bool, on_read: Callable[[], None]
    ) -> submit_pb2.StagedOperation:
        """Return when a node has the content; `is_stored`: it is the same as its base. Raises: CollectiveError."""
        if is_stored:
            return self._change(frozen, frozen.base.to_content())
        read = self._small_reads.submit if frozen.size_bytes <= SMALL_BYTES else self._journal.read_many
        async with next(gate for most_bytes, gate in self._gates.items() if frozen.size_bytes <= most_bytes):
            if self._gates[SMALL_BYTES].locked():
                self.hurry()  # the batch cannot grow
            plain = FrozenBytes(frozen, read, self._open_source, self._pace)
            if frozen.size_bytes <= INLINE_LIMIT_BYTES:
                data = bytearray(frozen.size_bytes)
                await plain.read(0, memoryview(data))
                return self._change(frozen, feed_pb2.Content(size_bytes=len(data), inline=bytes(data)))

            async def read_plain(offset: int, into: memoryview) -> None:
                await plain.read(offset, into)
                on_read()
                if plain in self._progress:  # a read may outlast a failed upload
                    self._progress[plain] = frozen.ino, self._clock.monotonic()

            self._progress[plain] = frozen.ino, self._clock.monotonic()
            try:
                encrypted = await self._committer.upload(
                    PlainContent(
                        frozen.store_id,
                        frozen.size_bytes,
                        read_plain,
                        frozen.changed(),
                        frozen.previous,
                        frozen.zeros(),
                    )
                )
            finally:
                del self._progress[plain]
        change = self._change(frozen, encrypted.content)
        change.layout.CopyFrom(encrypted.layout)
        change.pages.extend(encrypted.pages)
        change.key_pages.extend(encrypted.key_pages)
        return change

    async def _read_together(self, contents: list[Parts]) -> None:
        await self._journal.read_many([part for parts in contents for part in parts])

    def _change(self, frozen: FrozenContent, content: feed_pb2.Content) -> submit_pb2.StagedOperation:
        operation = self._author.operation(frozen.time_ns)
        change = operation.set_content
        change.inode = frozen.ino & NUMBER_MASK
        change.content.CopyFrom(content)
        change.mtime_nanoseconds = frozen.mtime_ns
        operation.expectations.append(expectation_of(change.inode, frozen.base.to_content()))
        return submit_pb2.StagedOperation(operation=operation)
