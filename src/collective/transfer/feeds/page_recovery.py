"""Fetches lists of chunks that a lost database had: the chunks are still on the disks, their lists at other holders.
It asks for those that `page_backup` did not restore.

This happens after a new epoch, an adoption or the return of versions, and again after a round that could not reach all
members. If no member has the list of a version, this home states that version as lost.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from collective.catalog import Catalog, holdings
from collective.catalog.holdings import versions_needing_pages
from collective.catalog.recovery import missing_pages
from collective.chunks import page_name
from collective.core.errors import CollectiveError, Unreachable
from collective.transfer.content.ticket_client import RpcTicketProvider
from collective.transfer.time_slices import by_count

PAGES_PER_CALL = 32
VERSIONS_PER_SLICE = 64  # some 10 ms
PAUSE_SECONDS = 30.0  # between two rounds …
RETRIES_PER_SECOND = 500  # … or longer, so that versions of an absent holder take a tenth of a core at most


@dataclass
class PageRecovery:
    """Fetches the missing pages of versions that this home holds, repairs or forwards."""

    catalog: Catalog
    provider: RpcTicketProvider
    _not_before: float = 0.0

    async def tick(self, now: float, *, may_give_up: bool = True) -> None:
        """One look through all versions, when one is due; `now` in monotonic seconds. `may_give_up` is False while the
        backup of the pages has not been read: no version is stated as lost then."""
        if now < self._not_before or not (requests := missing_pages.pages_wanted(self.catalog.reader)):
            return
        self._not_before = now + PAUSE_SECONDS
        missing = fetched = 0
        lost: list[tuple[bytes, bytes]] = []
        after = (b"", b"")
        absent: set[str] = set()
        while versions := versions_needing_pages(self.catalog.writer, after, VERSIONS_PER_SLICE):
            after = versions[-1]
            for version in versions:
                names = missing_pages.missing_pages(self.catalog.reader, *version)
                found = [await self.fetch(*version, some, absent) for some in by_count(names, PAGES_PER_CALL)]
                fetched += sum(answer is True for answer in found)
                if False in found and may_give_up:
                    lost.append(version)
                elif not all(found):
                    missing += 1
            if len(versions) == VERSIONS_PER_SLICE:
                await asyncio.sleep(0)  # nothing above waits when the pages are here, or their holders absent
        self._not_before = now + max(PAUSE_SECONDS, missing / RETRIES_PER_SECOND)
        if lost:  # its bytes may lie here, and it is not known which they are
            await self.catalog.change(holdings.lose, lost)
        if not missing:
            await self.catalog.change(missing_pages.end_search, requests)
        self.catalog.observer.info("waking.pages", fetched=fetched, missing=missing, lost=len(lost))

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
                self.catalog.observer.warning("waking.pages_failed", holder=other, reason=error.message)
                if isinstance(error, Unreachable):
                    reached = False
                    absent.add(other)
                continue
            if [page_name(page) for page in pages] == names:
                await self.catalog.change(holdings.put_pages, dict(zip(names, pages, strict=True)))
                return True
        store = reader.store(store_id)
        old = reader.find_store(store.adopts)
        if reached and old and reader.could_adopt(store.owner, old):  # the holders may not know of the adoption yet
            return await self.fetch(old.feed_id, version_id, names, absent)
        return False if reached else None
