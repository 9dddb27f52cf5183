"""Fetches segments into the cache's slots, each of them once, however many readers wait for it.

Theory: a fetch is one `Source.fill` of up to a run, straight into the slot. A slot's segments belong to the fetch that
fills them until it ends, then to the cache. Read-ahead is fetched while fewer than `parallel_fetches` run; each fetch
that ends makes place for the next, other contents first, so after its reader stops no more than its window is fetched.
On a thin line a sequential reader's own fetches queue too, since a router drops what overflows its buffer.
A slow fetch counts only against readers of its own home, so a silent home takes no read-ahead from the others.

    a fetch ends in       segments become    waiting readers get
    bytes                 valid              them
    an error, demanded    absent             the error
    an error, ahead       absent             nothing: a reader who needs them demands them anew
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial

from collective.core.errors import CollectiveError, Corrupt, Unreachable
from collective.core.layout import SEGMENT_BYTES, stretches
from collective.core.observe import Observer
from collective.core.tasks import Tasks, is_set_within
from collective.mount.library_interface import Source
from collective.mount.read.cache import Slot, SlotCache, segment_mask
from collective.mount.read.contents import PLAYED_BYTES, Content
from collective.mount.read.queues import Done, FetchQueue, RemoteQueue
from collective.mount.read.read_ahead import RUN_BYTES, Span
from collective.mount.read.shares import ACTIVE_SECONDS
from collective.mount.settings import MountSettings

BESIDE_DEMANDED = 2  # fetches ahead of readers that begin while others are waited for
SLOW_SECONDS = 1.0  # after that, a fetch counts neither against the cache's size nor against other homes
LEAST_STEP_BYTES = 2 * SEGMENT_BYTES
RUNS_UNDER_WAY, STEPS_UNDER_WAY = 4, 8  # so that a thin line is busy, and the first bytes are soon there

_Slow = tuple[int, int, int]  # of slow fetches: how many are ahead and demanded, and their bytes


@dataclass(eq=False, slots=True)
class _Fetch:
    """One fill under way; `done` gets None, or the error. It counts in `queues`, and begins after `turn`."""

    source: Source
    mask: int
    ahead: bool
    done: Done
    queues: list[FetchQueue]
    turn: Callable[[], Awaitable[None]] | None


class Fetches:
    """All fetches of one mount. Its owner ends the `tasks`; once `shut` is set, none begins."""

    def __init__(self, cache: SlotCache, settings: MountSettings, observer: Observer, tasks: Tasks) -> None:
        self._cache = cache
        self._settings = settings
        self._observer = observer
        self._tasks = tasks
        self._unpinned = asyncio.Event()
        self._ahead_count = 0
        self._all = FetchQueue()
        self._lines: defaultdict[str, RemoteQueue] = defaultdict(RemoteQueue)
        self._now = asyncio.get_running_loop().time
        self._running: dict[_Fetch, tuple[float, Slot]] = {}  # since when, and into which slot
        self._deferred: dict[Content, None] = {}  # their read-ahead waits for a fetch to end
        self.shut = asyncio.Event()

    @property
    def count(self) -> int:
        return len(self._running)

    def check_open(self) -> None:
        """Raises: Unreachable once shut."""
        if self.shut.is_set():
            raise Unreachable("the mount is being unmounted")

    def fetch_ahead(self, content: Content, counted: dict[str | None, _Slow] | None = None) -> None:
        """Begin the fetches that the content's read-ahead asks for, as far as their number and the cache allow.
        Calls in a row share `counted`, the slow fetches elsewhere by home."""
        if (source := content.source) is None or not content.readahead.wants_more or self.shut.is_set():
            self._deferred.pop(content, None)
            return
        counted = {} if counted is None else counted
        if (home := source.home) not in counted:
            counted[home] = self._slow_at_other_homes(home)
        kinds = {stream.is_copy for stream in content.readahead.streams}
        begun = [self._begin_ahead(content, source, counted[home], is_copy=is_copy) for is_copy in sorted(kinds)]
        if all(begun):
            self._deferred.pop(content, None)
        else:
            self._deferred[content] = None

    def _begin_ahead(self, content: Content, source: Source, slow: _Slow, *, is_copy: bool) -> bool:
        """Start read-ahead for the content's streams with this `is_copy`. Returns whether all of it has started."""
        now = self._now()
        step = step_of(source)
        queue, most_bytes = self._window(content, source, is_copy=is_copy)
        slow_ahead, slow_demanded, slow_bytes = slow
        # while a program waits for bytes, the wire and the processors are for those; a thin line has its own limit
        is_waited_for = len(self._running) - slow_demanded > self._ahead_count and step == RUN_BYTES
        # copies leave one fetch to a film, which then gets each that ends until it has enough
        allowed = self._settings.parallel_fetches - (is_copy and self.beside_film(source) is not None)
        while self._ahead_count - slow_ahead < (min(allowed, BESIDE_DEMANDED) if is_waited_for else allowed):
            # a file that no program reads yet gets what all others leave of the line
            queued_bytes = queue.size_bytes if content.readahead.proven_bytes else self._all.size_bytes - slow_bytes
            if queued_bytes + step > most_bytes:
                break
            span = content.readahead.take(now, step, is_copy=is_copy)
            if span is None:
                return True
            index = span.start // content.block_bytes
            slot = self._obtain(content, index, ahead=True)
            if slot is None:
                content.readahead.give_back(span)
                break
            if not slot.valid and not slot.pending and not slot.pins:
                slot.unread_since = now
            self.launch(content, source, slot, span, ahead=True)
        return False

    def _slow_at_other_homes(self, home: str | None) -> _Slow:
        now = self._now()
        ahead = demanded = size_bytes = 0
        for fetch, (began, _) in self._running.items():  # oldest first
            if now - began < SLOW_SECONDS:
                break
            if fetch.source.home != home:
                ahead += fetch.ahead
                demanded += not fetch.ahead
                size_bytes += fetch.mask.bit_count() * SEGMENT_BYTES
        return ahead, demanded, size_bytes

    def launch(
        self, content: Content, source: Source, slot: Slot, span: Span, *, ahead: bool, in_turn: bool = False
    ) -> None:
        """Start fetches for those segments of `span` in the slot's block that are neither there nor on their way.
        `in_turn`: each waits for spare bandwidth, as those of copies always do beside a film. Others start at once,
        since the disk cache may have them."""
        self.check_open()
        queues = self._queues(content, source, is_copy=span.is_copy)
        queue, most_bytes = self._window(content, source, is_copy=span.is_copy)
        in_turn |= span.is_copy and self.beside_film(source) is not None
        _, index = slot.key
        chunk, inside = divmod(index * content.block_bytes, source.layout.chunk_size_bytes)
        absent = slot.absent(content.segments(index, span.start, span.end))
        for first, count in stretches(absent, step_of(source) // SEGMENT_BYTES):
            done: Done = asyncio.get_running_loop().create_future()
            after = queue.must_end(most_bytes - count * SEGMENT_BYTES) if in_turn else None
            turn = None if after is None else partial(queue.wait_for, after)
            fetch = _Fetch(source, segment_mask(first, count), ahead, done, queues, turn)
            slot.pending |= fetch.mask
            slot.pins += 1
            for counting in queues:
                counting.add(done, count * SEGMENT_BYTES)
            self._ahead_count += ahead
            self._running[fetch] = self._now(), slot
            fill = partial(source.fill, chunk, inside // SEGMENT_BYTES + first, count, slot.segments(first, count))
            self._tasks.start(self._fill_slot(content, slot, fetch, fill))

    def _queues(self, content: Content, source: Source, *, is_copy: bool) -> list[FetchQueue]:
        """The queues in which a fetch counts that begins now."""
        queues = [self._all, content.copy_fetches if is_copy else content.fetches]
        if (home := source.distant_home) is not None:
            line = self._lines[home]
            if is_copy:
                queues.append(line.copies)
            elif content.size_bytes >= PLAYED_BYTES and content.readahead.proven_bytes:
                queues.append(line.films)
                line.played_at = self._now()
        return queues

    def _window(self, content: Content, source: Source, *, is_copy: bool) -> tuple[FetchQueue, int]:
        """The queue that limits the content's fetches, and how many bytes of it may be in flight."""
        if is_copy and (line := self.beside_film(source)) is not None:
            window_bytes = min(source.ahead_bytes, self._settings.parallel_fetches * step_of(source))
            return line.copies, window_bytes - line.films.size_bytes
        return content.copy_fetches if is_copy else content.fetches, source.ahead_bytes

    def beside_film(self, source: Source) -> RemoteQueue | None:
        """The line to the source's home, if that is distant and a film plays from there."""
        line = self._lines.get(source.distant_home or "")
        return line if line and self._now() - line.played_at < ACTIVE_SECONDS else None

    @asynccontextmanager
    async def deadline(self, source: Source) -> AsyncIterator[None]:
        """Limits a wait for bytes. At a distant home it begins anew whenever another wait there succeeds: four reads
        of 1 MiB take 35 s at 1 Mbit/s, and what is given up is sent all the same. Raises: TimeoutError."""
        home, seconds = source.distant_home, self._settings.deadline_seconds
        waiting = set() if home is None else self._lines[home].deadlines
        async with asyncio.timeout(seconds) as own:
            waiting.add(own)
            try:
                yield
            finally:
                waiting.remove(own)
        for other in waiting:
            if not other.expired():
                other.reschedule(self._now() + seconds)

    async def wait_for(self, slot: Slot, needed: int) -> bool:
        """Wait for the fetches that bring `needed`. Returns whether one met damage that may lie outside `needed`.
        Raises any other error of a demanded one."""
        fetches = [fetch for fetch, (_, filled) in self._running.items() if filled is slot and fetch.mask & needed]
        await asyncio.wait([fetch.done for fetch in fetches])
        is_damaged = False
        for fetch in fetches:
            error = fetch.done.result()
            if isinstance(error, Corrupt) and fetch.mask & ~needed:
                is_damaged = True
            elif error is not None and not fetch.ahead:
                raise error.bare()
        return is_damaged

    async def pin(self, content: Content, index: int) -> Slot:
        """The slot of a block, once the cache has space for it; it stays until `unpin`."""
        while (slot := self._obtain(content, index, ahead=False)) is None:
            self._unpinned.clear()
            await is_set_within(self._unpinned, SLOW_SECONDS)
        slot.pins += 1
        return slot

    def _obtain(self, content: Content, index: int, *, ahead: bool) -> Slot | None:
        """The slots of slow fetches come on top of the cache's size, or one silent home would hold up every reader."""
        now = self._now()
        slow = {slot for began, slot in self._running.values() if now - began >= SLOW_SECONDS}
        self._cache.capacity_bytes = self._settings.cache_size_bytes + sum(len(slot.buffer) for slot in slow)
        return self._cache.obtain((content.key, index), content.block_size(index), now, ahead=ahead)

    def unpin(self, slot: Slot) -> None:
        slot.pins -= 1
        if not slot.pins:
            self._unpinned.set()

    async def _fill_slot(
        self, content: Content, slot: Slot, fetch: _Fetch, fill: Callable[[], Awaitable[None]]
    ) -> None:
        error: CollectiveError | None = Unreachable("the mount is being unmounted")
        try:
            async with self.deadline(fetch.source):
                if fetch.turn is not None:
                    with suppress(TimeoutError):  # a long queue is no reason to fail
                        async with asyncio.timeout(self._settings.deadline_seconds / 2):
                            await fetch.turn()
                await fill()
            error = None
            slot.valid |= fetch.mask
        except CollectiveError as failure:
            error = failure.bare()
        except TimeoutError:
            error = Unreachable("the bytes did not arrive before the deadline")
        except Exception as failure:
            error = unexpected(self._observer, "filling a slot", failure)
        finally:
            if error is not None:
                self._observer.warning("mount.fetch_failed", ahead=fetch.ahead, reason=error.message)
            slot.pending &= ~fetch.mask
            for queue in fetch.queues:
                queue.remove(fetch.done)
            self._ahead_count -= fetch.ahead
            del self._running[fetch]
            fetch.done.set_result(error)
            self.unpin(slot)
            self._resume_read_ahead(content, failed=error is not None)

    def _resume_read_ahead(self, just_fetched: Content, *, failed: bool) -> None:
        """A fetch has ended: resume deferred read-ahead, of other contents first, so that no reader starves."""
        if failed:
            self._deferred.pop(just_fetched, None)  # until its reader asks again
        counted: dict[str | None, _Slow] = {}  # to count for each of 400 waiting readers would take half a minute
        for content in list(self._deferred):
            if content is not just_fetched:
                self.fetch_ahead(content, counted)
        if just_fetched in self._deferred:
            self.fetch_ahead(just_fetched, counted)


def step_of(source: Source) -> int:
    """The size of one fetch for a sequential reader: a run, or a part of one on a thin line."""
    if (ahead_bytes := source.ahead_bytes) >= RUNS_UNDER_WAY * RUN_BYTES:
        return RUN_BYTES
    return max(LEAST_STEP_BYTES, 1 << (ahead_bytes // STEPS_UNDER_WAY).bit_length() - 1)


def unexpected(observer: Observer, doing: str, failure: Exception) -> CollectiveError:
    """Log an unexpected exception, and convert it to an error that is not retried."""
    observer.error("mount.unexpected", doing=doing, kind=type(failure).__name__, reason=str(failure))
    return Corrupt(f"{doing} failed: {failure}")
