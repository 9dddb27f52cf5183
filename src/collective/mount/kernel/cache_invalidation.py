"""Makes the kernel drop what it has cached and what a change has made stale."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from itertools import chain, islice
from operator import length_hint

from collective.core.observe import Observer
from collective.core.tasks import Tasks, finish
from collective.mount.files.kernel_cache import Invalidation, KernelCache
from collective.mount.kernel.background_limit import REQUESTS
from collective.mount.library_interface import Names

CHANGE_POLL_SECONDS = 0.5
REST_SECONDS = 0.05  # between two comparisons at least …
REST_SHARE = 3.0  # … and this multiple of the last one's duration: a writing mount moves the change counter constantly
REST_PER_OPEN_FILE_SECONDS = 0.001  # 25 times what its comparison takes
COMPARISONS_PER_TURN = 8  # between two turns of the event loop: about 0.3 ms, which a program's request waits at most
COMPARISONS_PER_BATCH = 256  # between two calls of a thread for what was found
BATCH_SECONDS = 1.0  # one that takes longer waits for a silent home, or for a lock of the program that waits for it

THREADS = ThreadPoolExecutor(2 * REQUESTS, "kernel-notes")
"""An invalidation blocks while a request holds the folder or the page. That request may need a thread too, so
invalidations have their own pool. It grows on demand: each request that waits for a silent home can block a thread."""


@dataclass
class Invalidator:
    """`note` sends one invalidation; it is called in a thread because it may block.

    No failure here ends the mount: the kernel's cache entries expire anyway. A blocked invalidation delays others by
    BATCH_SECONDS. Those of a cancelled call are still sent, and `stop` waits for them.
    """

    kernel_cache: KernelCache
    note: Callable[[Invalidation], None]
    observer: Observer
    on_change: Callable[[], None] = lambda: None  # called before anything is compared
    late_names: Tasks = field(default_factory=Tasks)  # what `catch_up` has left to do
    _changed: asyncio.Event = field(default_factory=asyncio.Event)
    _batches: dict[asyncio.Future[None], list[Invalidation]] = field(default_factory=dict)
    _sending: Tasks = field(default_factory=Tasks)

    async def stop(self) -> None:
        """No invalidation is in flight when this returns."""
        await self.late_names.cancel()
        await self._sending.cancel()

    async def follow_changes(self, names: Names, changes: AsyncIterator[object] | None) -> None:
        """Runs until cancelled. `changes` yields whenever the counter may have grown; without it, and once it ended or
        failed, the counter is asked twice a second."""
        seen = names.change_counter()
        clock = asyncio.get_running_loop().time
        while True:
            try:
                async for _ in changes or _regularly():
                    counter = names.change_counter()
                    if counter != seen:
                        seen = counter
                        self.on_change()
                        self._changed.set()
                        owed: float | None = 0.0
                        while owed is not None:  # twice at most, unless more was cached meanwhile
                            began = clock()
                            await self._invalidate_stale(self.kernel_cache.stale(began), BATCH_SECONDS)
                            owed = self.kernel_cache.owed_in(clock())
                            await asyncio.sleep(max(REST_SECONDS, REST_SHARE * (clock() - began), owed or 0.0))
            except Exception as failure:
                self.observer.error("mount.changes_lost", kind=type(failure).__name__, reason=str(failure))
            changes = None

    async def follow_open_files(self, stale_pages: Callable[[], Iterable[Invalidation | None]]) -> None:
        """Runs beside `follow_changes`, for the pages of open files. A torrent client has thousands, so this has its
        own pace."""
        while await self._changed.wait():
            self._changed.clear()
            try:
                compared = await self._invalidate_stale(stale_pages(), BATCH_SECONDS)
                await asyncio.sleep(compared * REST_PER_OPEN_FILE_SECONDS)
            except Exception as failure:
                self.observer.error("mount.changes_lost", kind=type(failure).__name__, reason=str(failure))

    async def revalidate(self, names: Iterable[bytes]) -> None:
        """Have the kernel forget stale entries with these names now."""
        await self._invalidate_stale(self.kernel_cache.stale_named(set(names)))

    async def catch_up(self, stale_pages: Iterable[Invalidation | None]) -> None:
        """Have the kernel forget all stale attributes and pages now, during a request that holds a folder.

        Dropping a name needs its folder, so names are left to `late_names`. Their folders' attributes are dropped
        instead: the kernel asks for those before it looks up a name there, and that request can wait.
        Source: fuse_reverse_inval_entry and fuse_permission in the kernel's fs/fuse/dir.c.
        """
        names: list[Invalidation] = []

        def inodes() -> Iterator[Invalidation | None]:
            for stale in chain(self.kernel_cache.stale(asyncio.get_running_loop().time(), all_nodes=True), stale_pages):
                if stale is not None and stale.name is not None:
                    names.append(stale)
                yield stale if stale is None or stale.name is None else None
            yield from {Invalidation(name.ino, attributes_only=True) for name in names}
            # what another comparison has found is not found again, and may be queued behind a name
            yield from {one for batch in self._batches.values() for one in batch if one.name is None}

        self.on_change()
        await self._invalidate_stale(inodes(), BATCH_SECONDS)
        if names:
            self.late_names.start(self.invalidate(*names))

    def under_way(self, ino: int) -> list[asyncio.Future[None]]:
        """The batches that are about to invalidate this inode's attributes. Each is done after BATCH_SECONDS at
        the latest."""
        return [
            sent for sent, batch in self._batches.items() if any(one.ino == ino and one.name is None for one in batch)
        ]

    async def _invalidate_stale(self, found: Iterable[Invalidation | None], seconds: float | None = None) -> int:
        """Returns how many were compared. `seconds`: as for `_batch`."""
        rest, compared = iter(found), 0
        while True:
            end = compared + COMPARISONS_PER_BATCH
            async with self._batch(seconds) as batch:
                for stale in islice(rest, COMPARISONS_PER_BATCH):
                    compared += 1
                    if stale is not None:
                        batch.append(stale)
                    if compared % COMPARISONS_PER_TURN == 0:
                        await asyncio.sleep(0)
            if compared < end:
                return compared

    async def invalidate(self, *stale: Invalidation) -> None:
        """Have the kernel forget these; it has when this returns."""
        async with self._batch() as batch:
            batch.extend(stale)

    @asynccontextmanager
    async def _batch(self, seconds: float | None = None) -> AsyncIterator[list[Invalidation]]:
        """What is added inside is sent at the end; after `seconds` that goes on in the background."""
        sent: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        batch = self._batches[sent] = []
        timeout = sent.get_loop().call_later(BATCH_SECONDS, self._end_waiting, sent)
        try:
            yield batch
            done, _ = await asyncio.wait({self._sending.start(self._send(batch))}, timeout=seconds)
            for sending in done:
                sending.result()
        finally:
            timeout.cancel()
            self._end_waiting(sent)

    def _end_waiting(self, sent: asyncio.Future[None]) -> None:
        if self._batches.pop(sent, None) is not None:
            sent.set_result(None)

    async def _send(self, batch: list[Invalidation]) -> None:
        def send() -> None:
            for stale in unsent:
                self.note(stale)

        loop = asyncio.get_running_loop()
        began, unsent = loop.time(), iter(batch)
        threads: list[asyncio.Future[None]] = []
        try:
            while length_hint(unsent) and len(threads) < len(batch):  # a further thread passes a blocked one
                threads.append(loop.run_in_executor(THREADS, send))
                await asyncio.wait(threads[-1:], timeout=BATCH_SECONDS)
        finally:
            await finish(asyncio.gather(*threads))
        self.kernel_cache.note_invalidated(batch, began)


async def _regularly() -> AsyncIterator[None]:
    while True:
        await asyncio.sleep(CHANGE_POLL_SECONDS)
        yield None
