"""Answers `pin` and `unpin`."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from collective.catalog import Catalog
from collective.catalog.retention import pins
from collective.catalog.retention.popular import popular_files
from collective.core.errors import NotFound, Refused
from collective.net.methods import Caller
from collective.transfer.api.control import owner_named
from collective.transfer.replicas.kept_copies import KeptCopies
from collective.wire import control_pb2


@dataclass(frozen=True)
class PinService:
    """`kept` has what is pinned fetched."""

    catalog: Catalog
    kept: KeptCopies

    async def pin(self, caller: Caller, request: control_pb2.PinRequest) -> control_pb2.PinReply:
        """Pin a path, or with `undo` no longer; without one only list them. Raises: NotFound, Refused."""
        if request.path:
            owner = owner_named(self.catalog.reader, request.owner)
            try:
                node = await asyncio.to_thread(self.catalog.reader.tree.resolve, request.path, owner)
            except NotFound as error:
                raise NotFound(
                    error.message, "look with `collective ls`; what is still to come is pinned by its folder"
                ) from error
            if node.store_id is None or not node.readable:
                raise Refused("only files and folders in a DataStore that this home may read can be pinned")
            change = pins.unpin if request.undo else pins.pin
            if await self.catalog.change(change, node) is False:
                raise NotFound("this path itself is not pinned", "`collective pin` lists those that are")
            self.kept.pins_changed.set()
        return await asyncio.to_thread(self._list)

    def _list(self) -> control_pb2.PinReply:
        reply = control_pb2.PinReply()
        for one in pins.pinned(self.catalog.writer):
            row = reply.pins.add(path=one.path, owner=one.store.owner)
            for _, size_bytes in pins.pinned_versions(self.catalog.writer, one):
                row.files += 1
                row.size_bytes += size_bytes
            for version_id, size_bytes in pins.missing_versions(self.catalog.writer, one):
                row.missing_files += 1
                row.missing_bytes += size_bytes
                row.reason = row.reason or self.kept.reasons.get(version_id, "")
        by_store: dict[bytes, control_pb2.PinnedPath] = {}
        for file in popular_files(self.catalog.writer):
            if file.is_here and not file.is_placed:
                store = file.store
                if store.feed_id not in by_store:
                    by_store[store.feed_id] = reply.pins.add(path=store.path, owner=store.owner, is_popular=True)
                by_store[store.feed_id].files += 1
                by_store[store.feed_id].size_bytes += file.size_bytes
        return reply
