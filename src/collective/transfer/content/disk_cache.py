"""The disk cache as readers use it: asked before any holder, written behind them.

A disk that does not answer within 0.3 s is overtaken: the holders are asked, and the cache is left alone for a while.
What is to be written waits in a queue of 32 MiB, and is dropped where that is full, so no reader waits for a write.
"""

import asyncio
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from collective.chunks.cache_space import CacheSpace
from collective.chunks.read_cache import CachedRun, ReadCache, open_found, write_tag
from collective.core.buffers import BufferPool
from collective.core.clock import Clock
from collective.core.disk_errors import disk_error
from collective.core.errors import CollectiveError
from collective.core.layout import SEGMENT_BYTES, ChunkReference, stretches
from collective.core.observe import Observer
from collective.core.sizes import MIB
from collective.core.tasks import finish

PATIENCE_SECONDS = 0.3
PATIENCE_STEPS = 6  # a stall of this process uses up one step, however long it is
BACK_OFF_FACTOR = 5  # the cache is left alone for so many times as long as a read was overdue …
BACK_OFF_SECONDS = 10.0  # … and at most so long
QUEUE_BYTES = 32 * MIB
READERS = 4
SPACE_CHECK_SECONDS = 60.0  # between two checks whether other programs have filled the disk
MOST_NAMES = 100_000  # of versions that are here: 10 MB


class DiskCache:
    """One for each process. Its calls do not block, and never raise because of the disk."""

    def __init__(self, files: ReadCache, space: CacheSpace, clock: Clock, observer: Observer) -> None:
        self._files = files
        self._space = space
        self._clock = clock
        self._observer = observer
        self._memory = BufferPool(4 * MIB)
        self._readers = ThreadPoolExecutor(READERS, "cache-read")
        self._writer = ThreadPoolExecutor(1, "cache-write")
        self._queued_bytes = 0
        self._not_before = float("-inf")
        self._names: set[bytes] = set()
        self._is_failing = False
        self._is_closed = False
        self.read_bytes = 0
        """Plain bytes that readers got from here."""
        self.read_errors = files.read_errors
        self.failure: CollectiveError | None = None
        """Why something could not be written, if that happened."""

    async def open(self) -> None:
        """Find out which versions are here."""
        self._names = await asyncio.get_running_loop().run_in_executor(self._writer, self._files.page_names, MOST_NAMES)

    def close(self) -> None:
        """What is in the queue is dropped, and nothing is read or taken any more."""
        self._is_closed = True
        self._readers.shutdown(wait=False, cancel_futures=True)
        self._writer.shutdown(wait=False, cancel_futures=True)

    async def watch_free_space(self) -> None:
        """Evict when other programs fill the disk, and replace a tag that they have deleted. Ends by cancellation."""
        while True:
            await asyncio.sleep(SPACE_CHECK_SECONDS)
            await asyncio.get_running_loop().run_in_executor(self._writer, self._space.look_for_others)
            with suppress(OSError):
                await asyncio.get_running_loop().run_in_executor(self._writer, write_tag, self._files.folder)

    # ------------------------------------------------------------ reading

    async def fill(self, run: CachedRun, key: bytes, out: memoryview, *, is_last: bool = False) -> int:
        """Write the plain bytes of those segments into `out` that are here. Their bit mask. `is_last`: no holder can be
        asked, so a slow disk is waited for."""
        if self._is_closed or (self._clock.monotonic() < self._not_before and not is_last):
            return 0
        buffer = self._memory.take(run.encrypted_bytes)
        claim = threading.Lock()  # the thread takes it to write to `out`, the caller to forbid that

        def read() -> int:
            encrypted = memoryview(buffer)[: run.encrypted_bytes]
            hashes = self._files.load(run, encrypted)
            if not hashes or not claim.acquire(blocking=False):
                return 0
            return open_found(run, key, hashes, encrypted, out)

        reading = asyncio.get_running_loop().run_in_executor(self._readers, read)
        reading.add_done_callback(lambda _: self._memory.give_back(buffer))
        try:
            if not await _ends_in_time(reading, is_last=is_last):
                if claim.acquire(blocking=False):
                    self._back_off(reading)
                    return 0
                await asyncio.wait([reading])
            found = reading.result()
        except asyncio.CancelledError:
            if not claim.acquire(blocking=False):  # the thread writes to `out`, which is the caller's again after this
                with suppress(Exception):
                    await finish(reading)
            raise
        self.read_bytes += sum(
            len(out[at * SEGMENT_BYTES :][: count * SEGMENT_BYTES]) for at, count in stretches(found)
        )
        return found

    def has(self, page: bytes) -> bool:
        """Whether something of the version that has this encrypted page was cached, as far as this process knows."""
        return page in self._names

    async def has_all(self, chunks: Iterable[ChunkReference]) -> bool:
        """Whether these chunks are here whole. A slow disk is waited for."""
        found = (self._files.is_whole(chunk.id, chunk.size_bytes) for chunk in chunks if chunk.id is not None)
        return await asyncio.get_running_loop().run_in_executor(self._readers, all, found)

    async def pages(self, name: bytes, *, is_last: bool = False) -> tuple[bytes, bytes] | None:
        """The public page and the encrypted one of that name, not verified. Another process may have cached them.
        `is_last`: as in `fill`."""
        if self._is_closed or (self._clock.monotonic() < self._not_before and not is_last):
            return None
        reading = asyncio.get_running_loop().run_in_executor(self._readers, self._files.load_pages, name)
        if not await _ends_in_time(reading, is_last=is_last):
            self._back_off(reading)
            return None
        if (found := reading.result()) is None:
            self._names.discard(name)
        elif len(self._names) < MOST_NAMES:
            self._names.add(name)
        return found

    def _back_off(self, overdue: asyncio.Future[Any]) -> None:
        began = self._clock.monotonic()

        def shorten(_: object) -> None:
            self._not_before = began + min(BACK_OFF_FACTOR * (self._clock.monotonic() - began), BACK_OFF_SECONDS)

        self._not_before = began + BACK_OFF_SECONDS
        overdue.add_done_callback(shorten)
        self._observer.warning("cache.slow", folder=str(self._files.folder))

    def forget_pages(self, name: bytes) -> None:
        """Have the next `keep_pages` write these pages again."""
        self._names.discard(name)

    # ------------------------------------------------------------ writing

    @property
    def lacks_space(self) -> bool:
        """Whether the last check found no free space for the cache."""
        return self._space.is_closed

    @property
    def mount_point(self) -> Path:
        """Of the disk that the cache was opened on."""
        return self._space.mount_point

    @property
    def trouble(self) -> str:
        """Why the last write failed; empty if it did not."""
        return self.failure.message if self._is_failing and self.failure else ""

    async def has_written(self, left_bytes: int = QUEUE_BYTES // 4) -> None:
        """Return when at most so much waits to be written. By default the queue then takes all that `warm` has under
        way."""
        if self._queued_bytes > left_bytes or not left_bytes:
            # `wait` lets the callbacks of the writes run first, also if the thread is done at once
            await asyncio.wait([asyncio.get_running_loop().run_in_executor(self._writer, lambda: None)])

    async def trim(self) -> None:
        """Finish the writes, and evict now what the next writer would."""
        await self.has_written(0)
        await asyncio.get_running_loop().run_in_executor(self._writer, self._space.look)

    def keep(
        self,
        run: CachedRun,
        hashes: bytes,
        encrypted: memoryview,
        written: Callable[[], None],
        pages: tuple[bytes, bytes, bytes] | None = None,
    ) -> None:
        """Write verified segments some time. `written` is called once `encrypted` is not needed any more. `pages`: as
        for `keep_pages`, written again if they were deleted since."""

        def write() -> int:
            size_bytes = self._files.write(run, hashes, encrypted)
            if pages and not self._files.has_pages(pages[0]):
                size_bytes += self._files.write_pages(*pages)
            return size_bytes

        if self._is_closed or self._queued_bytes + len(encrypted) > QUEUE_BYTES:
            written()
            return
        self._write(len(encrypted), write, lambda _: written())

    def keep_pages(self, name: bytes, public: bytes, encrypted: bytes) -> None:
        """Write a version's pages, without which its chunks are of no use while the holders are away."""
        if self._is_closed or name in self._names or self._queued_bytes > QUEUE_BYTES:
            return
        if len(self._names) < MOST_NAMES:
            self._names.add(name)

        def on_end(is_written: bool) -> None:
            if not is_written:
                self.forget_pages(name)

        self._write(len(public) + len(encrypted), partial(self._files.write_pages, name, public, encrypted), on_end)

    def _write(self, size_bytes: int, write: Callable[[], int], on_end: Callable[[bool], None]) -> None:
        def write_in_limits() -> bool:
            if has_space := self._space.take(size_bytes):
                self._space.take(max(0, write() - size_bytes))
            return has_space

        self._queued_bytes += size_bytes
        writing = asyncio.get_running_loop().run_in_executor(self._writer, write_in_limits)

        def ended(done: asyncio.Future[bool]) -> None:
            self._queued_bytes -= size_bytes
            error = None if done.cancelled() else done.exception()
            on_end(not done.cancelled() and error is None and done.result())
            if isinstance(error, OSError):
                self.failure = disk_error(error, f"not all could be written into the cache in {self._files.folder}")
            if error is not None and not self._is_failing:
                self._observer.warning("cache.not_written", folder=str(self._files.folder), reason=str(error))
            self._is_failing = error is not None

        writing.add_done_callback(ended)


async def _ends_in_time(reading: asyncio.Future[Any], *, is_last: bool) -> bool:
    for _ in range(PATIENCE_STEPS):
        await asyncio.wait([reading], timeout=None if is_last else PATIENCE_SECONDS / PATIENCE_STEPS)
        if reading.done():
            return True
    return False
