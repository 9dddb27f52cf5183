"""Looks after this home's copies of removed members' DataStores, which no owner offers again or releases.

    declared lost, yet on the nodes (a lost database)          acknowledged again
    a snapshot that fewer than two hosts hold                  fetched, as far as this home may read it
    adopted, and the adopter lacks nothing                     released in the old DataStore

Files are not fetched: that is for an adopter to decide.
"""

import asyncio
from dataclasses import dataclass, field

from collective.catalog import Catalog, DataStore, holdings
from collective.catalog.adopted_datastores import adoptions_of, release_replaced
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.queries.copy_totals import copy_totals
from collective.catalog.retention.conditions import rollback_waits_for
from collective.catalog.snapshots.kept import Snapshot, kept_snapshots
from collective.catalog.state.stores import SNAPSHOT_COPIES
from collective.core.backoff import Backoff
from collective.core.errors import CollectiveError
from collective.transfer.nodes.chunk_lists import Chunks, chunks_of_pages, distinct
from collective.transfer.replicas.kept_copies import KeptCopies
from collective.transfer.time_slices import by_count, in_slices

CHECKED_AT_ONCE = 256  # versions; they share an entry
FIRST_PAUSE_SECONDS, LAST_PAUSE_SECONDS = 60.0, 86_400.0  # while nothing changes: a round reads all that is missing


@dataclass
class OrphanedCopies:
    """Nothing here deletes anything."""

    catalog: Catalog
    kept: KeptCopies
    _pause: Backoff = field(default_factory=lambda: Backoff(FIRST_PAUSE_SECONDS, LAST_PAUSE_SECONDS))
    _released: set[bytes] = field(default_factory=set)  # adopters' DataStores

    async def tick(self, now: float) -> None:
        """One round, `now` in monotonic seconds. An error in one DataStore is logged, and delays no other."""
        reader, repair = self.catalog.reader, self.kept.repair
        stores = [store for store in reader.datastores() if store.is_orphaned]
        if not stores or self.catalog.writer.own_feed_is_unverified() or not repair.nodes.all():
            return
        await self._release_adopted(stores)
        copies = [copy_totals(reader, "domain", store_id=store.feed_id) for store in stores]
        if repair.losses.has_compared() and self._pause.is_over(now, (copies, frozenset(repair.present))):
            self._pause.begin(now)
            for store in stores:
                try:
                    await self._state_again(store.feed_id)
                    await self.kept.fetch(store.feed_id, self._rare_snapshot_parts(store))
                except CollectiveError as error:
                    self.catalog.observer.warning("background.failed", what="orphaned copies", reason=error.message)

    async def _release_adopted(self, stores: list[DataStore]) -> None:
        """Release the copies that a complete adoption replaces: they would count twice until the daily deletion."""
        reader, writer = self.catalog.reader, self.catalog.writer
        adoptions = [one for store in stores for one in adoptions_of(writer, store) if one.adopted_whole]
        copies = {one.feed_id: copy_totals(reader, "domain", store_id=one.feed_id).get(one.owner) for one in adoptions}
        complete = {store_id for store_id, at_adopter in copies.items() if at_adopter and not at_adopter.missing}
        if complete - self._released and not rollback_waits_for(writer):
            await in_slices(self.catalog.write, release_replaced(writer))
            self._released |= complete

    async def _state_again(self, store_id: bytes) -> None:
        query = "SELECT version_id FROM missing_copies WHERE domain = ? AND feed_id = ?"
        missing = await asyncio.to_thread(self.catalog.database.column, query, self.catalog.own_domain, store_id)
        for part in by_count(missing, CHECKED_AT_ONCE):
            listed = await asyncio.to_thread(self._chunks, store_id, part)
            wanted = distinct(chunk for chunks in listed.values() for chunk in chunks)
            async with self.kept.repair.guard.needing([id_ for id_, _ in wanted]):
                there = await self.kept.repair.nodes.holding(store_id, wanted)
                if whole := [one for one, chunks in listed.items() if all(id_ in there for id_, _ in chunks)]:
                    await self.catalog.change(_hold_unless_purged, store_id, whole)

    def _chunks(self, store_id: bytes, version_ids: list[bytes]) -> dict[bytes, Chunks]:
        """Of those versions whose pages are all here."""
        reader, found = self.catalog.reader, {}
        for version_id, (layout, _) in reader.committed_layouts(store_id, version_ids).items():
            pages = list(reader.pages_of(layout))
            if len(pages) == len(layout.pages) and all(map(reader.page, layout.key_pages)):
                found[version_id] = chunks_of_pages(pages)
        return found

    def _rare_snapshot_parts(self, store: DataStore) -> list[tuple[bytes, int]]:
        """(version, plain bytes) of the snapshot that this home offers."""
        reader, own, store_id = self.catalog.reader, self.catalog.own_domain, store.feed_id
        feed = reader.feed(store_id)
        if feed is None or not (snapshots := kept_snapshots(reader, store_id, feed.dropped_seq)):
            return []
        may_read = reader.may_read_here(store_id, self.catalog.clock.wall())
        return [
            (version, reader.layout(store_id, version).size_bytes)
            for version, holders in max(snapshots, key=Snapshot.rank).holders.items()
            if own not in holders
            and len(holders) < SNAPSHOT_COPIES
            and (may_read or reader.is_public_snapshot_for(own, store_id, version))
        ]


def _hold_unless_purged(writer: FeedWriter, store_id: bytes, versions: list[bytes]) -> None:
    holdings.hold(writer, store_id, [one for one in versions if holdings.is_missing_here(writer, (store_id, one))])
