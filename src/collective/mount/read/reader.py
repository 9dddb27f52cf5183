"""Answers read requests from the cache, and fetches what is missing.

Theory: `read` looks into the cache and, when all is there, answers without giving up the processor. Else it starts
fetches for the parts that are not being fetched yet, waits for exactly the fetches that cover its segments (never for
its whole chunk), and starts read-ahead. When no home that has the bytes can be reached it waits (`retry`). A view
returned by `read` is valid until the caller's next `await`; a slot is pinned for as long as a read waits on it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from types import TracebackType

from collective.catalog.models import Node, VersionReference
from collective.core.buffers import fresh_buffer
from collective.core.errors import CollectiveError, Refused, Unreachable
from collective.core.layout import SEGMENT_BYTES
from collective.core.observe import Observer
from collective.core.sizes import MIB
from collective.mount.library_interface import ReadStatistics, Source, Sources
from collective.mount.read.blocks import Blocks
from collective.mount.read.cache import Slot, SlotCache, segment_mask
from collective.mount.read.contents import PLAYED_BYTES, Content, ContentTable, content_key
from collective.mount.read.fetches import Fetches, step_of, unexpected
from collective.mount.read.read_ahead import RUN_BYTES, Stream
from collective.mount.read.retry import Patience
from collective.mount.read.shares import ACTIVE_SECONDS, Shares
from collective.mount.read.short_reads import MOST_SHORT_BYTES, ShortReadCache
from collective.mount.settings import MountSettings

RIGHT_SECONDS = 1.0  # many files are opened in that time
RIGHT_OF_OPEN_SECONDS = 60.0
EDGE_BYTES = 4 * MIB  # no chunk but the last is shorter


class ContentReader:
    """Reads contents through the cache. An async context manager: leaving it breaks off all fetches."""

    def __init__(self, sources: Sources, settings: MountSettings, observer: Observer) -> None:
        self.sources = sources
        self.statistics = ReadStatistics()
        self._allowed: dict[bytes, float] = {}  # store -> when the right was seen last
        self._settings = settings
        self._observer = observer
        self._cache = SlotCache(settings.cache_size_bytes)
        self._contents = ContentTable(settings)
        self._shares = Shares(settings.cache_size_bytes, settings.read_ahead_bytes)
        self._patience = Patience(settings.away_seconds, observer)
        self._group = asyncio.TaskGroup()
        self._tasks: set[asyncio.Task[None]] = set()
        self._short = ShortReadCache(settings.cache_size_bytes)
        self._beginning_bytes = MOST_SHORT_BYTES  # so much of a file is fetched before it is read
        self._played_at = float("-inf")  # when a large file was last read in order
        self._opening: dict[Content, asyncio.Future[CollectiveError | None]] = {}
        self._fetches = Fetches(self._cache, settings, observer, self._start)

    async def __aenter__(self) -> ContentReader:
        await self._group.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.shut()
        await self._group.__aexit__(kind, error, trace)

    @property
    def is_fetching(self) -> bool:
        """Whether bytes are on their way."""
        return self._fetches.count > 0

    @property
    def is_playing(self) -> bool:
        """Whether a program reads a large file in order."""
        return asyncio.get_running_loop().time() - self._played_at < ACTIVE_SECONDS

    def allow_waiting(self, requests: int) -> None:
        """The kernel has up to so many requests of its read-ahead under way in the mount: two thirds of them may wait
        for homes that are away, and the others are left for files that can be read."""
        self._patience.most_waiting = requests * 2 // 3

    async def shut(self) -> None:
        """Break off all fetches (their readers get EIO). May be repeated."""
        self._fetches.shut()
        self._patience.shut()
        await asyncio.sleep(0)  # a task cancelled before its first step would settle nothing
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def open(self, reference: VersionReference) -> Content:
        """One more reader of this content; no call is made yet."""
        self.sources.note_opened(reference.store_id, reference.version_id)
        return self._contents.acquire(reference)

    def check_right(self, reference: VersionReference, valid_seconds: float = RIGHT_SECONDS) -> None:
        """Raises: Refused when this home may not read the DataStore any more, whatever is cached of it. What was seen
        `valid_seconds` ago counts."""
        now = asyncio.get_running_loop().time()
        if now - self._allowed.get(reference.store_id, float("-inf")) > valid_seconds:
            if not self.sources.may_read(reference):
                raise Refused("this home may not read that DataStore any more", "its owner can grant READ again")
            self._allowed[reference.store_id] = now

    def prepare(self, content: Content) -> None:
        """Ask where the content's bytes are, and for the first of them, since it will be read in a moment."""
        if content.source is not None or content in self._opening or self._fetches.is_shut:
            return
        if self._short.find(content, 0, content.size_bytes):  # prefetched whole, and its source forgotten since
            return
        if self._opened_at_once(content):
            self._begin_beginning(content)
        else:
            self._begin_opening(content)

    def fetch_beginning(self, reference: VersionReference) -> None:
        """Fetch the first bytes, since the content will probably be opened soon. Its readers get the errors."""
        content = self._contents.acquire(reference)
        if content.source is not None or self._fetches.is_shut:
            self.close(content)
        elif content in self._opening or not self._opened_at_once(content):
            self._start(self._prefetch(content, self._read_beginning))
        else:
            self._begin_beginning(content)
            self.close(content)

    def open_prefetched(self, reference: VersionReference) -> bool:
        """Verify and decrypt what `Sources.prefetch` brought of a content. False: nothing has arrived."""
        if self._fetches.is_shut:
            return False
        content = self._contents.acquire(reference)
        try:
            return content.source is not None or content in self._opening or self._opened_at_once(content)
        finally:
            self.close(content)

    async def _prefetch(self, content: Content, fetch: Callable[[Content, Source], Awaitable[None]]) -> None:
        """Open an acquired content, fetch from it, and close it."""
        try:
            source, _ = await self._source(content)
            await fetch(content, source)
        except CollectiveError:  # who opens it gets the error
            pass
        except Exception as failure:  # no request waits for a prefetch: no reason to end the mount
            unexpected(self._observer, "fetching a beginning", failure)
        finally:
            self.close(content)

    async def _read_beginning(self, content: Content, source: Source) -> None:
        if (arriving := self._begin_beginning(content)) is not None:
            await arriving

    def was_read_whole(self, node: Node) -> bool:
        """Whether a program read this file in order lately. The kernel's requests overtake each other, so most of it
        will do."""
        content = self._contents.find((node.store_id, node.version_id))
        return content is not None and content.readahead.proven_bytes >= content.size_bytes * 3 // 4

    def yields_to_film(self, node: Node) -> bool:
        """Whether this file was copied lately from a home from which a film plays."""
        content = self._contents.find((node.store_id, node.version_id))
        if content is None or content.source is None or self._fetches.beside_film(content.source) is None:
            return False
        return any(stream.is_copy for stream in content.readahead.streams)

    def read_ahead(self, reference: VersionReference, size_bytes: int) -> None:
        """Fetch so many of the first bytes, since a program will probably read them; not while a film plays, which
        needs the line more. May be repeated."""

        async def fetch(content: Content, source: Source) -> None:
            await self._short.beginning_fetched(content)
            content.readahead.expect(len(self._short.beginning(content)), size_bytes, asyncio.get_running_loop().time())
            self._fetches.fetch_ahead(content)

        if self.is_playing:
            return
        size_bytes = min(size_bytes, reference.size_bytes)
        if size_bytes > MOST_SHORT_BYTES and not self._fetches.is_shut:
            content = self._contents.find(content_key(reference))
            if content is None or all(stream.first_end < size_bytes for stream in content.readahead.streams):
                self._start(self._prefetch(self._contents.acquire(reference), fetch))

    def is_nearly_played(self, content: Content) -> bool:
        """Whether somebody reads the last quarter in order; said once."""
        if content.readahead.proven_bytes < min(PLAYED_BYTES, content.size_bytes // 4):
            return False
        content.last_quarter = content.size_bytes
        return True

    def fetch_edge(self, reference: VersionReference) -> None:
        """A player will begin to read this content in some minutes: have the disk cache hold its beginning. Memory does
        not keep so much for so long."""
        if self._settings.cache_folder is None:
            self.fetch_beginning(reference)
        elif not self._fetches.is_shut:
            self._start(self._prefetch(self._contents.acquire(reference), _read_edge))

    def _begin_beginning(self, content: Content) -> asyncio.Future[bool] | None:
        """Fetch the first bytes of a content that is open, unless they are here."""
        if content.source is None:
            return None
        return self._short.fetch_beginning(content, content.source, min(content.size_bytes, self._beginning_bytes))

    def close(self, content: Content) -> None:
        """One reader less; what is known of the content stays for a while."""
        if read_bytes := content.readahead.proven_bytes:  # programs that look through a folder do the same with each
            self._beginning_bytes = MOST_SHORT_BYTES if read_bytes > SEGMENT_BYTES else SEGMENT_BYTES
        self._contents.release(content)

    async def read(self, content: Content, offset: int, length: int, *, direct: bool = False) -> bytes | memoryview:
        """The bytes `offset` … of the content, fewer than `length` only at its end. `direct`: for O_DIRECT.

        The view is good until the caller's next `await`. Raises: CollectiveError.
        """
        length = min(length, content.size_bytes - offset)
        if length <= 0:
            return b""
        self.check_right(content.reference, RIGHT_OF_OPEN_SECONDS)
        now = asyncio.get_running_loop().time()
        stream = content.readahead.observe(offset, length, now)
        content.note_reader(stream)
        if stream.window:
            stream.window = min(stream.window, self._shares.window(stream, now))
            if content.size_bytes >= PLAYED_BYTES and stream.proven >= MIB:  # scanners read less
                self._played_at = now
        self.statistics.reads += 1
        self.statistics.read_bytes += length
        ready = self._ready(content, offset, offset + length) or self._short.find(content, offset, offset + length)
        if ready is not None:
            self._fetches.fetch_ahead(content)
            return ready
        self.statistics.waited += 1
        if not stream.window and content.source is not None:
            found = await self._short.read(content, content.source, offset, offset + length)
            if found is not None:
                return found
        return await self._patience.read(
            content.outage,
            stream,
            lambda: self._assemble(content, stream, offset, offset + length),
            content.reference.version_id.hex(),
            direct=direct,
        )

    # ------------------------------------------------------------------ a read

    def _ready(self, content: Content, start: int, end: int) -> memoryview | None:
        """The bytes, if all of them are in the cache."""
        if content.blocks is None:
            return None
        size = content.blocks.size_bytes
        index = start // size
        if (end - 1) // size != index:  # across an edge of blocks: the only reads that are copied
            edge = (index + 1) * size
            front = self._ready(content, start, edge)
            rest = None if front is None else self._ready(content, edge, end)
            return None if front is None or rest is None else memoryview(b"".join((front, rest)))
        slot = self._cache.find((content.key, index))
        first = (start - index * size) // SEGMENT_BYTES
        last = (end - 1 - index * size) // SEGMENT_BYTES
        if slot is None or not slot.holds(segment_mask(first, last - first + 1)):
            return None
        return self._touch(content, size, slot, index, start - index * size, end - index * size)

    async def _assemble(self, content: Content, stream: Stream, start: int, end: int) -> bytes | memoryview:
        """One attempt. A home that hangs may take all of it, one way after the other, and is waited for like one that
        is off."""
        try:
            async with asyncio.timeout(self._settings.deadline_seconds):
                return await self._assembled(content, stream, start, end)
        except TimeoutError:
            raise Unreachable("no home sent the bytes in time", "`collective status` says which are away") from None

    async def _assembled(self, content: Content, stream: Stream, start: int, end: int) -> bytes | memoryview:
        is_first = content.source is None
        source, blocks = await self._source(content)
        if is_first and not stream.window:
            found = self._short.find(content, start, end) or await self._short.read(content, source, start, end)
            if found is not None:
                return found
        size = blocks.size_bytes
        if (end - 1) // size == start // size:
            return await self._part(content, source, blocks, stream, start, end)
        whole = bytearray(end - start)

        async def read(index: int) -> None:
            begin, stop = max(start, index * size), min(end, (index + 1) * size)
            whole[begin - start : stop - start] = await self._part(content, source, blocks, stream, begin, stop)

        await asyncio.gather(*map(read, range(start // size, (end - 1) // size + 1)))
        return memoryview(whole)

    async def _part(
        self, content: Content, source: Source, blocks: Blocks, stream: Stream, start: int, end: int
    ) -> memoryview:
        """The bytes `start` to `end`, which lie in one block."""
        size = blocks.size_bytes
        index = start // size
        base = index * size
        first = (start - base) // SEGMENT_BYTES
        needed = segment_mask(first, (end - 1 - base) // SEGMENT_BYTES - first + 1)
        slot = await self._fetches.make_room(content, blocks, index)
        slot.pins += 1
        try:
            if not index and slot.absent(segment_mask(0, 1)):
                await self._short.beginning_fetched(content)
                slot.take(self._short.beginning(content))
            while not slot.holds(needed):
                if slot.absent(needed):
                    span = content.readahead.demand(stream, start, end, step_of(source))
                    in_order = stream.proven >= RUN_BYTES
                    self._fetches.launch(content, source, blocks, slot, index, span, ahead=False, in_turn=in_order)
                self._fetches.fetch_ahead(content)
                await self._fetches.wait_for(slot, needed)
            self._fetches.fetch_ahead(content)
            return self._touch(content, size, slot, index, start - base, end - base)
        finally:
            self._fetches.unpin(slot)

    def _touch(self, content: Content, size: int, slot: Slot, index: int, start: int, end: int) -> memoryview:
        """The reader's view of a slot. A reader that has finished a block, or enters the next one, no longer needs it;
        until then the slot is kept for a reader that reads in order."""
        readahead = content.readahead
        slot.passed = end == slot.size_bytes and readahead.passed(index * size, index * size + end)
        slot.unread_since = None if slot.passed else readahead.expected(index * size + end)
        before = self._cache.peek((content.key, index - 1)) if index and not start else None
        if before is not None:
            before.passed = readahead.passed((index - 1) * size, index * size)
        return slot.view[start:end]

    async def _source(self, content: Content) -> tuple[Source, Blocks]:
        while content.source is None or content.blocks is None:
            self._fetches.check_open()
            opening = self._opening.get(content) or self._begin_opening(content)
            await asyncio.wait([opening])
            error = opening.result()
            if error is not None:
                raise error.bare()
        return content.source, content.blocks

    def _begin_opening(self, content: Content) -> asyncio.Future[CollectiveError | None]:
        opening = self._opening[content] = asyncio.get_running_loop().create_future()
        self._start(self._open(content, opening))
        return opening

    def _opened_at_once(self, content: Content) -> bool:
        """Open the content without waiting, if that is possible."""
        with suppress(CollectiveError):  # who reads it opens it again, and gets the error
            source = self.sources.open_at_once(content.reference)
            if source is not None:
                self._take_source(content, source)
        return content.source is not None

    def _take_source(self, content: Content, source: Source) -> None:
        content.source, content.blocks = source, Blocks.of(source.layout)
        content.readahead.begin_with(source.first_ahead_bytes)
        self._short.take_at_hand(content, source)

    async def _open(self, content: Content, opening: asyncio.Future[CollectiveError | None]) -> None:
        error: CollectiveError | None = Unreachable("the mount is being unmounted")
        try:
            async with asyncio.timeout(self._settings.deadline_seconds):
                self._take_source(content, await self.sources.open(content.reference))
            error = None
        except CollectiveError as failure:
            error = failure.bare()
        except TimeoutError:
            error = Unreachable("no home reported a copy of the content before the deadline")
        except Exception as failure:
            error = unexpected(self._observer, "opening a source", failure)
        finally:
            del self._opening[content]
            opening.set_result(error)

    # ------------------------------------------------------------------ tasks

    def _start(self, work: Coroutine[object, object, None]) -> None:
        task = self._group.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


async def _read_edge(content: Content, source: Source) -> None:
    """Read the first bytes and drop them: the disk cache keeps what passes it."""
    step = step_of(source)
    out = memoryview(fresh_buffer(step))
    for start in range(0, min(EDGE_BYTES, content.size_bytes), step):
        size = min(step, content.size_bytes - start)
        await source.fill(0, start // SEGMENT_BYTES, -(-size // SEGMENT_BYTES), out[:size])
