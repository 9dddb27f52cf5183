"""Fetches the copies that this home keeps for its own use.

Pinned: all that is below a pin, now or later. Popular: what its mounts read on two days, while a fifth of the nodes'
capacity is free; deletion removes these copies first when space is needed.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import partial

from collective.catalog import Catalog, DataStore
from collective.catalog.recovery.missing_pages import missing_pages
from collective.catalog.retention import popular
from collective.catalog.retention.pins import Pinned, missing_versions, pinned, search_state
from collective.catalog.retention.surplus_copies import Version
from collective.core.backoff import Backoff
from collective.core.errors import CollectiveError, Unreachable
from collective.core.rare_events import RareEvents
from collective.core.sizes import MIB, by_size
from collective.core.tasks import end_all
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.free_space import space_on_nodes
from collective.transfer.replicas.chunk_repair import ChunkRepair, fetch_and_hold
from collective.transfer.time_slices import by_count

PAUSE_SECONDS = 60.0  # after a content could not be had …
RETRIES_PER_SECOND = 100  # … or longer, where so many failed that they would be tried more often than this
BATCH_FILES, BATCH_BYTES = 1024, 32 * MIB  # share an entry, which every home keeps
PAGES_PER_CALL = 2  # all of a file of up to 4 GiB, and 35 KB at most: a thin line carries them in time
PINS_SECONDS = 2.0  # between two looks at the pins during a download
SEARCH_SECONDS = 60.0  # at least, between two searches for new files during a download
SEARCH_PAUSE_FACTOR = 20  # a search reads all that is pinned: the next waits so many times as long, unless pins change


@dataclass
class KeptCopies:
    """`fetch_pages` gets lists of chunks that are not here (`PageRecovery.fetch`)."""

    catalog: Catalog
    repair: ChunkRepair
    fetch_pages: Callable[[bytes, bytes, list[bytes], set[str]], Awaitable[bool | None]]
    reasons: dict[bytes, str] = field(default_factory=dict)  # version -> why it is not here yet
    pins_changed: asyncio.Event = field(default_factory=asyncio.Event)  # a `tick` is due
    _not_before: dict[bytes, float] = field(default_factory=dict)
    _whole: object = None  # the change counter and the pins when nothing was last missing
    _whole_pins: dict[tuple[bytes, int], object] = field(default_factory=dict)  # each one's `search_state` then
    _search_pause: Backoff = field(default_factory=Backoff)

    def __post_init__(self) -> None:
        self._failures = RareEvents(self.catalog.observer, self.catalog.clock)

    async def tick(self, now: float) -> None:
        """Fetch what lacks, until the pins change; the chunks that have arrived stay. `now` in monotonic seconds."""
        if self.catalog.writer.own_feed_is_unverified():
            return  # nothing can be stated now
        counter, pins = self.catalog.reader.change_counter(), await self._readable_pins()
        inodes = _inodes(pins)
        state = counter, inodes
        if state == self._whole or not self._search_pause.is_over(now, inodes):
            return
        began = self.catalog.clock.monotonic()
        self._whole_pins = {inode: self._whole_pins.get(inode) for inode in inodes}
        lacking = [await asyncio.to_thread(self._search, one) for one in pins]
        self._search_pause.begin(now, SEARCH_PAUSE_FACTOR * (self.catalog.clock.monotonic() - began))
        if not any(lacking):
            self._whole = state
            self.reasons.clear()
            self._not_before.clear()
            return
        download = asyncio.create_task(self._download(zip(pins, lacking, strict=True), now))
        try:
            while not download.done():
                if _inodes(await self._readable_pins()) != inodes:
                    return
                await asyncio.wait([download], timeout=PINS_SECONDS)
            download.result()
        finally:
            await end_all([download])

    async def _readable_pins(self) -> list[Pinned]:
        return [one for one in await asyncio.to_thread(pinned, self.catalog.writer) if one.store.readable]

    async def _download(self, lacking: Iterable[tuple[Pinned, Sequence[tuple[bytes, int]]]], now: float) -> None:
        """First the pin that lacks the fewest bytes: tonight's film does not wait for a library. Returns early when
        the next search is due. Failures put that off, or retries at an absent home would take all the time."""
        clock = self.catalog.clock.monotonic
        ends_at = clock() + max(SEARCH_SECONDS, self._search_pause.until - now)
        for one, versions in sorted(lacking, key=lambda pair: sum(size for _, size in pair[1])):
            due = (version for version in versions if now >= self._not_before.get(version[0], 0.0))
            for part in by_size(due, lambda version: version[1], BATCH_BYTES, BATCH_FILES):
                if (began := clock()) >= ends_at:
                    self.pins_changed.set()
                    return
                await self.fetch(one.store.feed_id, part)
                if any(version_id in self.reasons for version_id, _ in part):
                    ends_at += SEARCH_PAUSE_FACTOR * (clock() - began)

    def _search(self, one: Pinned) -> Sequence[tuple[bytes, int]]:
        """The versions that a pin lacks. Changes in other DataStores or homes cause no new search of a complete pin."""
        inode, state = (one.store.feed_id, one.number), search_state(self.catalog.writer, one)
        lacking = [] if state == self._whole_pins[inode] else missing_versions(self.catalog.writer, one)
        self._whole_pins[inode] = None if lacking else state
        return lacking

    async def fetch(self, store_id: bytes, versions: Iterable[tuple[bytes, int]]) -> None:
        """Fetch versions (id, size) and acknowledge them in one entry. Failures are recorded in `reasons`."""
        absent: set[str] = set()

        async def fetch(version: Version, needing: AsyncExitStack) -> int:
            for names in by_count(missing_pages(self.catalog.reader, *version), PAGES_PER_CALL):
                if not await self.fetch_pages(*version, names, absent):
                    absent.difference_update(self.repair.present)  # one late answer fails no other file
                    raise Unreachable("no home that has the file sent the list of its chunks")
            return await self.repair.fetch(version, needing)

        wanted = (((store_id, version_id), size_bytes) for version_id, size_bytes in versions)
        for _, version_id in await fetch_and_hold(self.catalog, wanted, fetch, self._failed):
            self.reasons.pop(version_id, None)

    def _failed(self, version: Version, error: CollectiveError) -> None:
        _, version_id = version
        if self.reasons.get(version_id) != error.message:
            self._failures.warning("pin.failed", version=version_id.hex(), reason=error.message)
        self.reasons[version_id] = error.message
        pause = max(PAUSE_SECONDS, len(self.reasons) / RETRIES_PER_SECOND)
        self._not_before[version_id] = self.catalog.clock.monotonic() + pause


def _inodes(pins: Iterable[Pinned]) -> list[tuple[bytes, int]]:
    return [(one.store.feed_id, one.number) for one in pins]


@dataclass
class PopularCopies:
    """`is_wanted`: whether this home's configuration asks for popular copies of a DataStore's files."""

    catalog: Catalog
    nodes: NodeDirectory
    kept: KeptCopies
    is_wanted: Callable[[DataStore], bool]
    _read: dict[bytes, float] = field(default_factory=dict)  # version -> when (seconds since 1970), since the last look

    def note_read(self, version_ids: Iterable[bytes]) -> None:
        """Programs read these contents through a mount."""
        now = self.catalog.clock.wall()
        for version_id in version_ids:
            if len(self._read) < popular.MOST_FILES:
                self._read.setdefault(version_id, now)

    async def tick(self) -> None:
        """Remember what was read, and fetch what is popular and not here. Raises: what the catalogue does."""
        writer = self.catalog.writer
        known = self.catalog.reader.datastores()
        stores = {store.store_number for store in known if store.readable and self.is_wanted(store)}
        await self.catalog.write(partial(popular.forget_other_stores, writer, stores))
        read, self._read = self._read, {}
        if not stores:
            return
        if read:
            await self.catalog.write(partial(popular.note_read, writer, read, stores))
        if self.catalog.writer.own_feed_is_unverified():
            return  # nothing can be stated now
        for file in await asyncio.to_thread(popular.popular_files, writer):
            is_missing = not (file.is_here or file.is_placed)
            if is_missing and popular.has_space(file.size_bytes, *space_on_nodes(self.nodes.all())):
                await self.kept.fetch(file.store.feed_id, [(file.version_id, file.size_bytes)])
                await self.nodes.refresh()
