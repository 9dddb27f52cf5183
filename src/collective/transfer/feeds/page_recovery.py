"""Fetches lists of chunks that a lost database had: the chunks are still on the disks, their lists at other holders.
It asks for those that `page_backup` did not restore.

This happens after a new epoch, an adoption or the return of versions, and again after a round that could not reach all
members. If no member has the list of a version, this home declares that version lost.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from typing import NamedTuple

from collective.catalog import Catalog, holdings
from collective.catalog.holdings import versions_needing_pages
from collective.catalog.recovery import missing_pages
from collective.catalog.retention.surplus_copies import Version
from collective.chunks import page_name
from collective.core.batching import Batcher
from collective.core.errors import INTERNAL_ERROR, CollectiveError, Corrupt, NotFound
from collective.core.layout import VersionLayout
from collective.core.sizes import KIB, by_size
from collective.transfer.content.fetch_window import fetch_each
from collective.transfer.content.ticket_client import RpcTicketProvider
from collective.transfer.time_slices import by_count

PAGES_PER_CALL = 32
VERSIONS_PER_BATCH, BATCH_BYTES = 32, 32 * KIB  # holders refuse more versions; half a second at 0.5 Mbit/s
TICKET_BYTES = 800  # with the manifest: what a batch brings for each version beside its pages
SLOW_SECONDS, UNBATCHED_SECONDS = 2.0, 600.0  # after so slow a batch: on a thin line its tickets make other calls late
VERSIONS_PER_SLICE = 64  # some 10 ms
VERSIONS_PER_PORTION = 1024  # the window of calls begins anew for each
LISTED_CHUNK_BYTES = 70  # id, size and key
PAUSE_SECONDS = 30.0  # between two rounds …
RETRIES_PER_SECOND = 250  # … or longer, which limits the processor time for the versions of an absent holder


class _Wanted(NamedTuple):
    store_id: bytes
    version_id: bytes
    names: list[bytes]  # of its missing pages


_Batch = tuple[str, bytes, list[_Wanted]]  # of one holder and DataStore


@dataclass
class _Search:
    """What one round has found so far."""

    may_give_up: bool
    fetched: int = 0
    missing: int = 0
    lost: list[Version] = field(default_factory=list)
    absent: set[str] = field(default_factory=set)


@dataclass
class PageRecovery:
    """Fetches the missing pages of versions that this home holds, repairs or forwards."""

    catalog: Catalog
    provider: RpcTicketProvider
    _not_before: float = 0.0
    _received_bytes: int = 0
    _unbatched_until: dict[str, float] = field(default_factory=dict)  # by holder, in monotonic seconds

    def __post_init__(self) -> None:
        self._commits = Batcher[dict[bytes, bytes], None](
            lambda found: self.catalog.change(
                holdings.put_pages, {name: page for pages in found for name, page in pages.items()}
            )
        )

    async def tick(self, now: float, *, may_give_up: bool = True) -> None:
        """One look through all versions, when one is due; `now` in monotonic seconds. `may_give_up` is False while the
        backup of the pages has not been read: no version is stated as lost then."""
        if now < self._not_before or not (requests := missing_pages.pages_wanted(self.catalog.reader)):
            return
        self._not_before = now + PAUSE_SECONDS
        search = _Search(may_give_up)
        async for versions in self._incomplete_versions():
            left = await self._fetch_in_batches(search, versions)
            await fetch_each(left, partial(self._complete, search), lambda: self._received_bytes, self.catalog.clock)
        self._not_before = now + max(PAUSE_SECONDS, search.missing / RETRIES_PER_SECOND)
        if search.lost:  # their chunks may be here, but cannot be identified
            await self.catalog.change(holdings.lose, search.lost)
        if not search.missing:
            await self.catalog.change(missing_pages.end_search, requests)
        elif search.fetched:  # the repair of these must not wait for an absent holder of others
            await self.catalog.change(missing_pages.want_pages)
        self.catalog.observer.info(
            "waking.pages", fetched=search.fetched, missing=search.missing, lost=len(search.lost)
        )

    async def _incomplete_versions(self) -> AsyncIterator[list[tuple[_Wanted, int]]]:
        """In portions; each with the size of its pages, roughly."""
        reader, after = self.catalog.reader, (b"", b"")
        found: list[tuple[_Wanted, int]] = []
        while versions := versions_needing_pages(self.catalog.writer, after, VERSIONS_PER_SLICE):
            after = versions[-1]
            for version in versions:
                if names := missing_pages.missing_pages(reader, *version):
                    layout = reader.layout(*version)
                    chunks = VersionLayout(layout.size_bytes, layout.chunk_size_bytes).chunk_count
                    found.append((_Wanted(*version, names), chunks * LISTED_CHUNK_BYTES))
            if len(found) >= VERSIONS_PER_PORTION:
                yield found
                found = []
            elif len(versions) == VERSIONS_PER_SLICE:
                await asyncio.sleep(0)
        yield found

    async def _fetch_in_batches(
        self, search: _Search, versions: list[tuple[_Wanted, int]]
    ) -> list[tuple[_Wanted, int]]:
        """Returns the versions that still lack pages. Only `fetch` concludes that a holder is absent or a page lost."""
        arrived, failed = set[bytes](), set[str]()
        now = self.catalog.clock.monotonic

        async def fetch(batch: _Batch) -> None:
            holder, store_id, wanted = batch
            sent: list[bytes] = []
            began = now()
            if holder not in failed and began >= self._unbatched_until.get(holder, began):
                with suppress(CollectiveError):
                    sent = await self.provider.first_pages(holder, store_id, [one.version_id for one in wanted])
                if now() - began > SLOW_SECONDS:
                    self._unbatched_until[holder] = now() + UNBATCHED_SECONDS
            by_name = {page_name(page): page for page in sent}
            if pages := {name: by_name[name] for one in wanted for name in one.names if name in by_name}:
                self._received_bytes += sum(map(len, sent)) + len(wanted) * TICKET_BYTES
                await self._commits.submit(pages)
                arrived.update(pages)
            else:
                failed.add(holder)

        batches = self._batches(versions, search.absent)
        await fetch_each(batches, fetch, lambda: self._received_bytes, self.catalog.clock)
        left = [(wanted, size) for wanted, size in versions if not arrived.issuperset(wanted.names)]
        search.fetched += len(versions) - len(left)
        return left

    def _batches(self, versions: list[tuple[_Wanted, int]], absent: set[str]) -> Iterator[tuple[_Batch, int]]:
        """For the first holder of each version that may answer; with the size of the answer, roughly."""
        queues = defaultdict[tuple[str, bytes], list[tuple[_Wanted, int]]](list)
        skipped = {self.catalog.own_domain, *absent}
        for store_id, (*of_store,) in groupby(versions, lambda one: one[0].store_id):
            held = self.catalog.reader.placed_holders(store_id, [wanted.version_id for wanted, _ in of_store])
            for wanted, size_bytes in of_store:
                if holders := [one for one in held.get(wanted.version_id, ()) if one not in skipped]:
                    queues[holders[0], store_id].append((wanted, size_bytes + TICKET_BYTES))
        for (holder, store_id), queue in queues.items():
            for part in by_size(queue, lambda one: one[1], BATCH_BYTES, VERSIONS_PER_BATCH):
                if len(part) > 1:
                    yield (holder, store_id, [wanted for wanted, _ in part]), sum(size for _, size in part)

    async def _complete(self, search: _Search, wanted: _Wanted) -> None:
        version = wanted.store_id, wanted.version_id
        found = [await self.fetch(*version, some, search.absent) for some in by_count(wanted.names, PAGES_PER_CALL)]
        search.fetched += found.count(True)
        if False in found and search.may_give_up:
            search.lost.append(version)
        elif not all(found):
            search.missing += 1

    async def fetch(
        self, store_id: bytes, version_id: bytes, names: list[bytes], absent: set[str] | None = None
    ) -> bool | None:
        """Get pages of a version from the first member that has them all. False: no member has them; None: one that may
        have them was not reached. The members in `absent` are not asked; those that do not answer are added."""
        absent = set() if absent is None else absent
        reached = True
        reader, version = self.catalog.reader, (store_id, version_id)
        removed = reader.removed_members()
        stated = [*reader.holders(*version), *reader.partial_holders(*version)]
        for other in dict.fromkeys([*stated, reader.store(store_id).owner, *reader.placed_members(*version)]):
            if other == self.catalog.own_domain or other in removed:
                continue
            if other in absent:
                reached = False
                continue
            try:
                pages = await self.provider.fetch_pages(other, store_id, version_id, names)
            except CollectiveError as error:
                if other not in absent:
                    self.catalog.observer.warning("waking.pages_failed", holder=other, reason=error.message)
                if not isinstance(error, NotFound | Corrupt):  # only these say that it lacks them
                    reached = False
                    if error.message != INTERNAL_ERROR:  # which may concern this version alone
                        absent.add(other)
                continue
            if [page_name(page) for page in pages] == names:
                self._received_bytes += sum(map(len, pages))
                await self._commits.submit(dict(zip(names, pages, strict=True)))
                return True
        store = reader.store(store_id)
        old = reader.find_store(store.adopts)
        if reached and old and reader.could_adopt(store.owner, old):  # the holders may not know of the adoption yet
            return await self.fetch(old.feed_id, version_id, names, absent)
        return False if reached else None
