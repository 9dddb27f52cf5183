"""The contents being read: one object per version, shared by all opens of it, kept for a while after the last close.

Players open and close a file for each read; what a content learned about its readers (`readahead`) and the source of
its bytes must outlive that. Idle contents go least recently used first.

A content is divided into blocks, the units of the cache: one run each, never across the edge of a chunk. A whole chunk
of 8 MiB in a slot would let sixteen films fill 128 MiB. Blocks begin where runs begin, so that demand and read-ahead
fill the same ones.
"""

import asyncio
from collections.abc import Hashable
from dataclasses import dataclass, field

from collective.catalog.models import VersionReference
from collective.core.bounded_map import BoundedMap
from collective.core.errors import CollectiveError
from collective.core.layout import SEGMENT_BYTES
from collective.core.processes import program_name
from collective.core.sizes import MIB
from collective.mount.library_interface import Source
from collective.mount.read.cache import BlockKey, segment_mask
from collective.mount.read.queues import COPY_PROGRAMS, FetchQueue
from collective.mount.read.read_ahead import RUN_BYTES, ReadAhead, Stream
from collective.mount.read.shares import ACTIVE_SECONDS
from collective.mount.settings import MountSettings

PLAYED_BYTES = 16 * MIB  # a smaller file is no film


def content_key(reference: VersionReference) -> tuple[bytes, bytes]:
    """Contents with the same key have the same bytes."""
    return (reference.store_id, reference.version_id)


@dataclass(eq=False, slots=True)
class Content:
    """`users` are open handles and prefetches. `opening` is the task that opens `source`, while it runs.
    `last_quarter` is the offset at which a player triggers the prefetch of the next film, once. `thread` opened the
    handle that was read last; 0: unknown. Copying programs queue in `copy_fetches`, so players do not wait for them."""

    reference: VersionReference
    readahead: ReadAhead
    last_quarter: int
    users: int = 0
    thread: int = 0
    fetches: FetchQueue = field(default_factory=FetchQueue)
    copy_fetches: FetchQueue = field(default_factory=FetchQueue)
    source: Source | None = None
    opening: asyncio.Task[CollectiveError | None] | None = None
    block_bytes: int = RUN_BYTES
    away_since: float = 0.0  # when the holders became unreachable, in monotonic seconds
    failed_at: float = float("-inf")  # when a read last found them unreachable
    key: Hashable = field(init=False)
    size_bytes: int = field(init=False)
    _program: tuple[int, str] = (0, "")  # the thread whose name was looked up, and that name

    def __post_init__(self) -> None:
        self.key, self.size_bytes = content_key(self.reference), self.reference.size_bytes

    def use(self, source: Source) -> None:
        """Read the content from this source."""
        self.source = source
        self.readahead.begin_with(source.first_ahead_bytes)
        if source.layout.chunk_size_bytes % RUN_BYTES:
            self.block_bytes = source.layout.chunk_size_bytes

    def block_size(self, index: int) -> int:
        """Bytes of one block; the last may be short."""
        return min(self.block_bytes, self.size_bytes - index * self.block_bytes)

    def segments(self, index: int, start: int, end: int) -> int:
        """The mask of those segments of block `index` that have a part of the bytes `start` to `end`."""
        base = index * self.block_bytes
        first = max(0, start - base) // SEGMENT_BYTES
        return segment_mask(first, -(-min(end - base, self.block_size(index)) // SEGMENT_BYTES) - first)

    def blocks_ahead(self) -> set[BlockKey]:
        """The blocks that read-ahead has scheduled for a reader. It does not fetch them a second time."""
        return {
            (self.key, index)
            for stream in self.readahead.streams
            if stream.window
            for index in range(stream.frontier // self.block_bytes, -(-stream.scheduled // self.block_bytes))
        }

    def note_reader(self, stream: Stream) -> None:
        """Classify the stream as a copy or a player, by the name of the program that `thread` belongs to."""
        if self._program[0] != self.thread:
            self._program = self.thread, program_name(self.thread)
        if self._program[1] not in COPY_PROGRAMS:
            stream.played_at = stream.seen
        stream.is_copy = stream.seen - stream.played_at >= ACTIVE_SECONDS


class ContentTable:
    """All contents in use, and up to `settings.idle_contents` others."""

    def __init__(self, settings: MountSettings) -> None:
        self._settings = settings
        self.in_use: dict[Hashable, Content] = {}
        self.idle = BoundedMap[Hashable, Content](settings.idle_contents)

    def find(self, key: Hashable) -> Content | None:
        return self.in_use.get(key) or self.idle.get(key)

    def acquire(self, reference: VersionReference) -> Content:
        """The content of `reference` with one user more."""
        key = content_key(reference)
        content = self.in_use.get(key) or self.idle.pop(key, None)
        if content is None:
            # Half the memory at most is bytes that were not asked for yet, whatever the setting says.
            maximum_bytes = min(self._settings.read_ahead_bytes, self._settings.cache_size_bytes // 2)
            readahead = ReadAhead(reference.size_bytes, maximum_bytes=maximum_bytes)
            content = Content(reference, readahead, reference.size_bytes * 3 // 4)
        self.in_use[key] = content
        content.users += 1
        return content

    def release(self, content: Content) -> None:
        """One user less."""
        content.users -= 1
        if not content.users:
            self.idle[content.key] = self.in_use.pop(content.key)
