"""Reads chunks directly from this machine's disks: TLS to the node would take half of the processor time.

the version's node is                   a run is read from
known, and on this machine              its disk; where that fails from the node, which sets broken chunks aside
unknown, or on another machine          the nodes: their indexes find a chunk without waking every disk
silent, or its coordinator is           any disk here, and for a moment the node is not asked again
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from collective.chunks.disk_reader import DiskReader, find_chunk, read_beginnings, read_run
from collective.core.clock import Clock
from collective.core.disk_threads import SPIN_UP_SECONDS, DiskThreads
from collective.core.errors import CollectiveError, NotFound, Unreachable
from collective.transfer.content.holder import HEDGE_MOST_SECONDS, Holder

NOT_ASKED_SECONDS = 1.0  # at least: to ask a node that is stopped takes longer than to read its disk
ASKING_SHARE = 20  # one part in so many of a film's time: a suspended coordinator or node takes seconds to fail
FOLDER_SECONDS = 5.0  # a node may start again with another folder, or with limits
READERS = 4  # threads of each disk: one that hangs holds up neither other disks nor decryption

Run = tuple[bytes, int, int, int]  # the chunk's id and encrypted size, the first segment, how many


class OwnDisk:
    """One for each process."""

    def __init__(self, disks: DiskReader, clock: Clock) -> None:
        self._disks = disks
        self._clock = clock
        self._ask_again = float("-inf")
        self._folders: dict[str, tuple[float, Path | None]] = {}  # by node: valid until, and its folder
        self._reads = Counter[str]()  # that succeeded, by node
        self._readers = defaultdict[Path, DiskThreads](lambda: DiskThreads(READERS))

    async def read(
        self,
        node: str,
        ask_node: Callable[[], Awaitable[tuple[bytes, memoryview]]],
        run: Run,
        memory: memoryview,
        *,
        hashes: bool,
    ) -> tuple[bytes, memoryview]:
        """As `read_run`. `node`: the name of the one that has the version, "" if unknown. The caller checks that this
        home may read the DataStore, and gives `memory` up when it is cancelled. Raises: what `ask_node` raises."""
        if node and (found := await self.read_of(node, run, memory, hashes=hashes)):
            return found
        read = partial(self._read, run, memory, hashes=hashes)
        asked = self._clock.monotonic()
        if asked < self._ask_again:
            try:
                return await read(await self._search(run))
            except NotFound:  # another machine of this home has it
                return await ask_node()
        try:
            return await ask_node()
        except Unreachable as error:
            try:
                found = await read(await self._search(run))
            except CollectiveError:
                raise error from None
            now = self._clock.monotonic()
            self._ask_again = now + max(NOT_ASKED_SECONDS, ASKING_SHARE * (now - asked))
            return found

    def is_here(self, node: str) -> bool:
        """Whether that node's disk may be read directly."""
        return self._folder_of(node) is not None

    async def read_of(
        self, node: str, run: Run, memory: memoryview, *, hashes: bool
    ) -> tuple[bytes, memoryview] | None:
        """As `read`, from that node's disk alone. None: the node has to be asked."""
        if (folder := self._folder_of(node)) is not None:
            with suppress(CollectiveError):
                found = await self._read(run, memory, folder, hashes=hashes)
                self._reads[node] += 1
                return found
        return None

    async def read_short(
        self, holder: Holder, run: Run, memory: memoryview, *, hashes: bool
    ) -> tuple[bytes, memoryview] | None:
        """As `read_of`. A disk that answers other reads is only busy, and gets HEDGE_MOST_SECONDS.

        Raises: TimeoutError; `memory` then stays with the disk's thread.
        """
        loop, node = asyncio.get_running_loop(), holder.node_name
        before = self._reads[node]

        def expire_unless_busy() -> None:
            is_busy = self._reads[node] > before
            timeout.reschedule(began + HEDGE_MOST_SECONDS if is_busy else began)

        began, timer = loop.time(), loop.call_later(holder.patience_seconds, expire_unless_busy)
        try:
            async with asyncio.timeout(None) as timeout:
                return await self.read_of(node, run, memory, hashes=hashes)
        finally:
            timer.cancel()

    async def read_beginnings(
        self, nodes: Sequence[str], wanted: Sequence[tuple[bytes, int, int]]
    ) -> list[tuple[bytes, bytes] | None]:
        """As `read_beginnings`, each from the disk of its node, and all disks at once."""
        reads = {}
        for node in set(nodes):
            if (folder := self._folder_of(node)) is not None:
                there = [one for name, one in zip(nodes, wanted, strict=True) if name == node]
                reads[node] = self._readers[folder].submit(partial(read_beginnings, folder, there))
        try:
            found = {node: await asyncio.wrap_future(read) for node, read in reads.items()}
        finally:
            for read in reads.values():
                read.cancel()
        return [found[node].pop(0) if node in found else None for node in nodes]

    async def _search(self, run: Run) -> Path:
        """The folder with the chunk. All disks are asked at once, since one may hang. Raises: NotFound."""
        searches = [
            asyncio.wrap_future(self._readers[folder].submit(partial(find_chunk, folder, *run[:2])))
            for folder in self._disks.folders()
        ]
        try:
            for search in asyncio.as_completed(searches, timeout=SPIN_UP_SECONDS):
                with suppress(NotFound, TimeoutError):
                    return await search
        finally:
            for unneeded in searches:
                unneeded.cancel()
        raise NotFound("no disk of this machine has that chunk")

    async def _read(self, run: Run, memory: memoryview, folder: Path, *, hashes: bool) -> tuple[bytes, memoryview]:
        reading = partial(read_run, folder, *run, memory, hashes=hashes)
        return await asyncio.wrap_future(self._readers[folder].submit(reading))

    def _folder_of(self, node: str) -> Path | None:
        now, known = self._clock.monotonic(), self._folders.get(node)
        if known is None or known[0] <= now:
            known = self._folders[node] = now + FOLDER_SECONDS, self._disks.folder_of(node)
        return known[1]

    def close(self) -> None:
        for readers in self._readers.values():
            readers.close()
