"""Adopts DataStores of removed members: when the owner of this home says so, and all that a stolen home left to it."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from collective.catalog import Catalog, DataStore
from collective.catalog.adopted_datastores import adopt_datastore, adoptable_from
from collective.catalog.key_backups import predecessors
from collective.core.errors import CollectiveError
from collective.net.methods import Caller
from collective.transfer.api.control import ControlService
from collective.transfer.time_slices import in_slices
from collective.wire import control_pb2


@dataclass
class AdoptionService:
    """`control` finds and shows DataStores."""

    catalog: Catalog
    control: ControlService
    _gate: asyncio.Lock = field(default_factory=asyncio.Lock)
    _refused: dict[bytes, str] = field(default_factory=dict)  # DataStore -> why it could not be adopted yet

    async def adopt(self, caller: Caller, request: control_pb2.AdoptDataStoreRequest) -> control_pb2.DataStoreReply:
        """Make a removed member's DataStore one of this home's. Raises: NotFound, Refused, Conflict, Misconfigured."""
        old = self.control.datastore_named(request.path, request.owner)
        before = self.control.standing_grants()
        new = await self._adopt(old, request.new_path or old.path)
        info = await asyncio.to_thread(self.control.info, new)
        return control_pb2.DataStoreReply(datastore=info, created=True, notes=self.control.grant_notes(before, new))

    async def tick(self) -> None:
        """Adopt what those members left whom this one succeeds, once they are removed."""
        removed = self.catalog.reader.removed_members()
        for owner in predecessors(self.catalog.reader):
            for old in adoptable_from(self.catalog.writer, owner) if owner in removed else ():
                try:
                    await self._adopt(old, old.path)
                except CollectiveError as error:  # what has not arrived whole holds up no other
                    if self._refused.get(old.feed_id) != error.message:
                        path = old.path.decode(errors="replace")
                        self.catalog.observer.warning("adoption.refused", path=path, reason=error.message)
                    self._refused[old.feed_id] = error.message

    async def _adopt(self, old: DataStore, path: bytes) -> DataStore:
        async with self._gate:
            before = self.catalog.reader.change_counter()
            try:
                await in_slices(
                    self.catalog.write, adopt_datastore(self.catalog.writer, old, path, self.catalog.clock.wall())
                )
            finally:
                if self.catalog.reader.change_counter() != before:  # else a refusal would have itself tried again
                    self.catalog.notifier.notify()
        new = next(
            store
            for store in self.catalog.reader.datastores()
            if store.adopts == old.feed_id and store.owner == self.catalog.own_domain
        )
        self.catalog.observer.info("datastore.adopted", path=new.path.decode(errors="replace"), owner=old.owner)
        return new
