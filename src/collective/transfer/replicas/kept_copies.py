"""Brings what was pinned to this home's nodes, and what comes to be below a pin."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from collective.catalog import Catalog
from collective.catalog.recovery.missing_pages import missing_pages
from collective.catalog.retention.pins import missing_versions, pinned
from collective.core.errors import CollectiveError, Unreachable
from collective.transfer.replicas.chunk_repair import ChunkRepair

PAUSE_SECONDS = 60.0  # after a content could not be had


@dataclass
class KeptCopies:
    """`fetch_pages` gets lists of chunks that are not here (`PageRecovery.fetch`)."""

    catalog: Catalog
    repair: ChunkRepair
    fetch_pages: Callable[[bytes, bytes, list[bytes]], Awaitable[bool | None]]
    reasons: dict[bytes, str] = field(default_factory=dict)  # version -> why it is not here yet
    _not_before: dict[bytes, float] = field(default_factory=dict)
    _whole: object = None  # the library's state and the pins at which nothing lacked

    async def tick(self, now: float) -> None:
        """Fetch what lacks, one content after the other; `now` in monotonic seconds."""
        if self.catalog.writer.own_feed_is_unverified():
            return  # nothing can be stated now
        counter, pins = self.catalog.reader.change_counter(), await asyncio.to_thread(pinned, self.catalog.writer)
        state = counter, [(one.store.feed_id, one.number) for one in pins]
        if state == self._whole:
            return
        lacking = 0
        for one in pins:
            versions = await asyncio.to_thread(missing_versions, self.catalog.writer, one)
            lacking += len(versions)
            for version_id, _ in versions:
                if now >= self._not_before.get(version_id, 0.0):
                    await self.fetch(one.store.feed_id, version_id)
        if not lacking:
            self._whole = state
            self.reasons.clear()
            self._not_before.clear()

    async def fetch(self, store_id: bytes, version_id: bytes) -> None:
        """Bring a content here, or keep the reason why that does not work now."""
        try:
            await self._fetch(store_id, version_id)
        except CollectiveError as error:
            if self.reasons.get(version_id) != error.message:
                self.catalog.observer.warning("pin.failed", version=version_id.hex(), reason=error.message)
            self.reasons[version_id] = error.message
            self._not_before[version_id] = self.catalog.clock.monotonic() + PAUSE_SECONDS
        else:
            self.reasons.pop(version_id, None)

    async def _fetch(self, store_id: bytes, version_id: bytes) -> None:
        for name in missing_pages(self.catalog.reader, store_id, version_id):
            if not await self.fetch_pages(store_id, version_id, [name]):
                raise Unreachable("no home that has the file sent the list of its chunks")
        await self.repair.make_whole((store_id, version_id))
