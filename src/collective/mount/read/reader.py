"""Answers read requests from the cache, and fetches what is missing.

Theory: `read` looks into the cache and, when all is there, answers without giving up the processor. Else it starts
fetches for the parts that are not being fetched yet, waits for exactly the fetches that cover its segments (never for
its whole chunk), and starts read-ahead. When no home that has the bytes can be reached it waits (`retry`). A view
returned by `read` is valid until the caller's next `await`; a slot is pinned for as long as a read waits on it.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from collective.catalog.models import Node, VersionReference
from collective.core.buffers import fresh_buffer
from collective.core.errors import CollectiveError, Refused, Unreachable
from collective.core.idle_timer import IdleTimer
from collective.core.layout import SEGMENT_BYTES
from collective.core.observe import Observer
from collective.core.sizes import MIB
from collective.core.tasks import Tasks
from collective.mount.library_interface import ReadStatistics, Source, Sources
from collective.mount.read.cache import Slot, SlotCache, segment_mask
from collective.mount.read.contents import PLAYED_BYTES, Content, ContentTable, content_key
from collective.mount.read.fetches import Fetches, step_of, unexpected
from collective.mount.read.read_ahead import RUN_BYTES, Span, Stream
from collective.mount.read.retry import MOST_RETRIED, Retries
from collective.mount.read.shares import ACTIVE_SECONDS, Shares
from collective.mount.read.short_reads import MOST_SHORT_BYTES, ShortReadCache
from collective.mount.settings import MountSettings

RIGHT_SECONDS = 1.0  # many files are opened in that time
RIGHT_OF_OPEN_SECONDS = 60.0
IDLE_SECONDS = 300.0  # without a read: then the cache shrinks
BLOCKS_KEPT_BEHIND = 4  # for requests that arrive out of order
EDGE_BYTES = 4 * MIB  # no chunk but the last is shorter


class ContentReader:
    """Reads contents through the cache. An async context manager: leaving it cancels all fetches."""

    def __init__(self, sources: Sources, settings: MountSettings, observer: Observer) -> None:
        self.sources = sources
        self.statistics = ReadStatistics()
        self._allowed: dict[bytes, float] = {}  # store -> when the right was seen last
        self._now = asyncio.get_running_loop().time
        self._settings = settings
        self._observer = observer
        self._cache = SlotCache(settings.cache_size_bytes)
        self._contents = ContentTable(settings)
        self._shares = Shares(settings.cache_size_bytes, settings.read_ahead_bytes)
        self._tasks = Tasks()
        self._short = ShortReadCache(settings.cache_size_bytes)
        self._beginning_bytes = MOST_SHORT_BYTES  # how much of each file is prefetched
        self._played_at = float("-inf")  # when a large file was last read in order
        self._fetches = Fetches(self._cache, settings, observer, self._tasks)
        self._retries = Retries(settings.away_seconds, observer, self._fetches.shut)
        self._idle = IdleTimer(IDLE_SECONDS, self._shrink)

    async def __aenter__(self) -> ContentReader:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.shut()

    @property
    def is_fetching(self) -> bool:
        """Whether any fetch is in flight."""
        return self._fetches.count > 0

    @property
    def is_playing(self) -> bool:
        """Whether a program reads a large file in order."""
        return self._now() - self._played_at < ACTIVE_SECONDS

    def allow_waiting(self, requests: int) -> None:
        """`requests` is the kernel's limit on background requests. Two thirds of them may wait for unreachable homes;
        the rest stay free for files that can be read."""
        self._retries.most_waiting = min(requests * 2 // 3, MOST_RETRIED)

    async def shut(self) -> None:
        """Cancel all fetches; their readers get EIO. Idempotent."""
        self._fetches.shut.set()
        await asyncio.sleep(0)  # a task cancelled before its first step would settle nothing
        await self._tasks.cancel()

    def open(self, reference: VersionReference) -> Content:
        """Register a reader of this content. No holder is called yet."""
        self.sources.note_opened(reference.store_id, reference.version_id)
        return self._contents.acquire(reference)

    def check_right(self, reference: VersionReference, valid_seconds: float = RIGHT_SECONDS) -> None:
        """Raises: Refused when this home has lost READ on the DataStore, even for cached bytes. A successful check
        stays valid for `valid_seconds`."""
        now = self._now()
        if now - self._allowed.get(reference.store_id, float("-inf")) > valid_seconds:
            if not self.sources.may_read(reference):
                raise Refused("this home may not read that DataStore any more", "its owner can grant READ again")
            self._allowed[reference.store_id] = now

    def prepare(self, content: Content) -> None:
        """Start fetching the ticket and the first bytes of a content that a program has just opened."""
        if content.source is not None or self._fetches.shut.is_set():
            return
        if self._short.find(content, 0, content.size_bytes):  # prefetched whole, and its source forgotten since
            return
        if (source := self._open_at_once(content)) is not None:
            self._begin_beginning(content, source)
        elif content.opening is None:
            content.opening = self._tasks.start(self._open(content))

    def fetch_beginning(self, reference: VersionReference) -> None:
        """Prefetch the first bytes of a content that a program will probably open. Errors are left to the read."""
        content = self._contents.find(content_key(reference))
        if content is None or content.source is None:
            self._prefetch(reference, self._read_beginning)

    def open_prefetched(self, reference: VersionReference) -> bool:
        """Verify and decrypt what `Sources.prefetch` brought of a content. False: nothing has arrived."""
        if self._fetches.shut.is_set():
            return False
        content = self._contents.acquire(reference)
        try:
            return bool(content.opening or self._open_at_once(content))
        finally:
            self._contents.release(content)

    def _prefetch(self, reference: VersionReference, fetch: Callable[[Content, Source], Awaitable[None]]) -> None:
        """Open a content and fetch from it, in the background."""

        async def run(content: Content) -> None:
            try:
                await fetch(content, self._open_at_once(content) or await self._source(content))
            except CollectiveError:  # a later read repeats the fetch and reports the error
                pass
            except Exception as failure:  # no request waits for a prefetch: no reason to end the mount
                unexpected(self._observer, "fetching a beginning", failure)
            finally:
                self._contents.release(content)

        if not self._fetches.shut.is_set():
            self._tasks.start(run(self._contents.acquire(reference)))

    async def _read_beginning(self, content: Content, source: Source) -> None:
        if (arriving := self._begin_beginning(content, source)) is not None:
            await arriving

    def was_read_whole(self, node: Node) -> bool:
        """Whether a program recently read this file sequentially. Three quarters suffice, since the kernel's requests
        arrive out of order."""
        content = self._contents.find((node.store_id, node.version_id))
        return content is not None and content.readahead.proven_bytes >= content.size_bytes * 3 // 4

    def yields_to_film(self, node: Node) -> bool:
        """Whether this file was copied lately from a home from which a film plays."""
        content = self._contents.find((node.store_id, node.version_id))
        if content is None or content.source is None or self._fetches.beside_film(content.source) is None:
            return False
        return any(stream.is_copy for stream in content.readahead.streams)

    def read_ahead(self, reference: VersionReference, size_bytes: int) -> None:
        """Prefetch the first `size_bytes` of a content, unless a film is playing and needs the line. Idempotent."""

        async def fetch(content: Content, source: Source) -> None:
            await self._short.beginning_fetched(content)
            content.readahead.expect(len(self._short.beginning(content)), size_bytes, self._now())
            self._fetches.fetch_ahead(content)

        size_bytes = min(size_bytes, reference.size_bytes)
        if size_bytes > MOST_SHORT_BYTES and not self.is_playing:
            content = self._contents.find(content_key(reference))
            if content is None or all(stream.first_end < size_bytes for stream in content.readahead.streams):
                self._prefetch(reference, fetch)

    def is_nearly_played(self, content: Content) -> bool:
        """Whether a program reads the last quarter sequentially; true only once."""
        if content.readahead.proven_bytes < min(PLAYED_BYTES, content.size_bytes // 4):
            return False
        content.last_quarter = content.size_bytes
        return True

    def fetch_edge(self, reference: VersionReference) -> None:
        """Prefetch the start of the film that a player will open in some minutes. It goes to the disk cache, if there
        is one: the memory cache would evict it before then."""
        if self._settings.cache_folder is None:
            self.fetch_beginning(reference)
        else:
            self._prefetch(reference, _read_edge)

    def _begin_beginning(self, content: Content, source: Source) -> asyncio.Future[bool] | None:
        """Fetch the first bytes, unless they are here."""
        return self._short.fetch_beginning(content, source, min(content.size_bytes, self._beginning_bytes))

    def close(self, content: Content) -> None:
        """Unregister a reader. The content's state is kept for a while; its read-ahead only if a player read it."""
        if read_bytes := content.readahead.proven_bytes:  # programs that look through a folder do the same with each
            self._beginning_bytes = MOST_SHORT_BYTES if read_bytes > SEGMENT_BYTES else SEGMENT_BYTES
        self._contents.release(content)
        self._idle.touch()
        if not content.users and read_bytes < PLAYED_BYTES:  # else a scan reserves every slot, and films get none
            size = content.block_bytes
            for stream in content.readahead.streams:
                stream.is_left = True
                for index in range((stream.frontier - stream.proven) // size, stream.scheduled // size + 1):
                    if (slot := self._cache.peek((content.key, index))) is not None:
                        slot.unread_since = None

    async def read(
        self,
        content: Content,
        offset: int,
        length: int,
        is_needed: Callable[[], bool] = lambda: True,
        *,
        direct: bool = False,
    ) -> bytes | memoryview:
        """Read `length` bytes at `offset`; fewer only at the end of the content. `direct`: the file has O_DIRECT. The
        read waits for unreachable holders while `is_needed` returns true.

        The view is good until the caller's next `await`. Raises: CollectiveError.
        """
        length = min(length, content.size_bytes - offset)
        if length <= 0:
            return b""
        self.check_right(content.reference, RIGHT_OF_OPEN_SECONDS)
        now = self._now()
        stream = content.readahead.observe(offset, length, now)
        if content.source is None or content.source.distant_home is not None:  # a near home has no line to share
            content.note_reader(stream)
        if stream.window:
            if stream.frontier == content.size_bytes:
                self._shares.leave(stream)
            elif stream.proven >= RUN_BYTES:
                stream.window = min(stream.window, self._shares.window(stream, now))
            if content.size_bytes >= PLAYED_BYTES and stream.proven >= MIB:  # scanners read less
                self._played_at = now
        self._idle.touch()
        self.statistics.reads += 1
        self.statistics.read_bytes += length
        end = offset + length
        if found := self._ready(content, offset, end) or self._short.find(content, offset, end):
            self._fetches.fetch_ahead(content)
            return found
        self.statistics.waited += 1
        if (source := content.source) is None:
            source = await self._retries.read(content, stream, partial(self._source, content), is_needed, direct=direct)
            found = self._short.find(content, offset, end)  # it may have come with the ticket
        if not stream.window and (found := found or await self._short.read(content, source, offset, end)):
            return found
        assemble = partial(self._assemble, content, source, stream, offset, end)
        return await self._retries.read(content, stream, assemble, is_needed, direct=direct)

    def _shrink(self) -> None:
        """Free the cache's memory. A paused player keeps its read-ahead."""
        self._cache.shrink({key for content in self._contents.in_use.values() for key in content.blocks_ahead()})
        self._short.clear()
        for content in self._contents.idle.values():
            content.readahead.reschedule()

    # ------------------------------------------------------------------ a read

    def _ready(self, content: Content, start: int, end: int) -> memoryview | None:
        """The bytes, if all of them are in the cache."""
        if content.source is None:
            return None
        index = start // content.block_bytes
        if end > (edge := (index + 1) * content.block_bytes):  # the only reads that are copied
            front = self._ready(content, start, edge)
            rest = None if front is None else self._ready(content, edge, end)
            return None if front is None or rest is None else memoryview(b"".join((front, rest)))
        slot = self._cache.find((content.key, index))
        if slot is None or not slot.holds(content.segments(index, start, end)):
            return None
        return self._touch(content, slot, start, end)

    async def _assemble(self, content: Content, source: Source, stream: Stream, start: int, end: int) -> memoryview:
        """One attempt at a read. A hung home can use up the deadline, route after route; the timeout becomes
        Unreachable, so that the caller retries as for a home that is switched off."""
        size = content.block_bytes
        indexes = range(start // size, (end - 1) // size + 1)

        async def copy(index: int) -> bytes:
            return bytes(
                await self._part(content, source, stream, max(start, index * size), min(end, (index + 1) * size))
            )

        try:
            async with self._fetches.deadline(source):
                if len(indexes) == 1:
                    return await self._part(content, source, stream, start, end)
                return memoryview(b"".join(await asyncio.gather(*map(copy, indexes))))
        except TimeoutError:
            raise Unreachable("no home sent the bytes in time", "`collective status` says which are away") from None

    async def _part(self, content: Content, source: Source, stream: Stream, start: int, end: int) -> memoryview:
        """The bytes `start` to `end`, which lie in one block."""
        index = start // content.block_bytes
        needed, near_damage = content.segments(index, start, end), False
        slot = await self._fetches.pin(content, index)
        try:
            if not index and slot.absent(segment_mask(0, 1)):
                await self._short.beginning_fetched(content)
                slot.take(self._short.beginning(content))
            while not slot.holds(needed):
                if slot.absent(needed):
                    span = content.readahead.demand(stream, start, end, step_of(source))
                    if near_damage:  # a lost segment must not fail its neighbours
                        span = Span(start, end, span.is_copy)
                    in_order = stream.proven >= RUN_BYTES
                    self._fetches.launch(content, source, slot, span, ahead=False, in_turn=in_order)
                self._fetches.fetch_ahead(content)
                near_damage |= await self._fetches.wait_for(slot, needed)
            self._fetches.fetch_ahead(content)
            return self._touch(content, slot, start, end)
        finally:
            self._fetches.unpin(slot)

    def _touch(self, content: Content, slot: Slot, start: int, end: int) -> memoryview:
        """Return the bytes from a slot, and update its eviction priority: the cache keeps a block for a sequential
        reader until that reader has finished it or entered the next one."""
        readahead, index = content.readahead, start // content.block_bytes
        base = index * content.block_bytes
        slot.passed = end == base + slot.size_bytes and readahead.passed(base, end)
        slot.unread_since = None if slot.passed else readahead.expected(end)
        if start == base and (before := self._cache.peek((content.key, index - 1))) is not None:
            before.passed = readahead.passed(base - content.block_bytes, base)
            # Drop-behind: it would fill the cache with what the kernel has cached too.
            if content.size_bytes > self._settings.cache_size_bytes and not readahead.has_reader_before(base):
                behind = content.key, index - BLOCKS_KEPT_BEHIND - 1
                if behind not in content.blocks_ahead():
                    self._cache.drop_passed(behind)
        return slot.view[start - base : end - base]

    # ------------------------------------------------------------------ sources

    async def _source(self, content: Content) -> Source:
        """The content's source. Concurrent callers share one attempt to open it. Raises: CollectiveError."""
        while content.source is None:
            self._fetches.check_open()
            opening = content.opening = content.opening or self._tasks.start(self._open(content))
            await asyncio.wait([opening])
            if not opening.cancelled() and (error := opening.result()) is not None:
                raise error.bare()
        return content.source

    def _open_at_once(self, content: Content) -> Source | None:
        """The content's source, if it is open or its ticket was prefetched."""
        if content.source is None and content.opening is None:
            with suppress(CollectiveError):  # a later read opens the source again and reports the error
                if (source := self.sources.open_at_once(content.reference)) is not None:
                    self._take_source(content, source)
        return content.source

    async def _open(self, content: Content) -> CollectiveError | None:
        try:
            async with asyncio.timeout(self._settings.deadline_seconds):
                self._take_source(content, await self.sources.open(content.reference))
        except CollectiveError as failure:
            return failure.bare()
        except TimeoutError:
            return Unreachable("no home reported a copy of the content before the deadline")
        except Exception as failure:
            return unexpected(self._observer, "opening a source", failure)
        finally:
            content.opening = None
        return None

    def _take_source(self, content: Content, source: Source) -> None:
        """Attach the source, and decrypt the first bytes if they came with the ticket."""
        content.use(source)
        if size_bytes := source.attached_bytes:
            self._short.fetch_beginning(content, source, min(size_bytes, MOST_SHORT_BYTES))


async def _read_edge(content: Content, source: Source) -> None:
    """Read the first bytes and discard them; the source writes them to the disk cache."""
    step = step_of(source)
    out = memoryview(fresh_buffer(step))
    for start in range(0, min(EDGE_BYTES, content.size_bytes), step):
        size = min(step, content.size_bytes - start)
        await source.fill(0, start // SEGMENT_BYTES, -(-size // SEGMENT_BYTES), out[:size])
