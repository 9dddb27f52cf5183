"""Commands about removed files and about the library at earlier times. Rows of `Control`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass

from collective.catalog import Catalog, DataStore
from collective.catalog.permissions import path_covers
from collective.catalog.queries.past_tree import PastTree
from collective.catalog.requests.removed import list_removed
from collective.core.errors import NotFound
from collective.net.methods import Caller
from collective.transfer.api.control import owner_named
from collective.transfer.api.listing import list_tree
from collective.transfer.deletion.space_service import SpaceService
from collective.wire import control_pb2


@dataclass(frozen=True)
class TrashService:
    """Answers ListRemoved, ListFilesAt and EmptyTrash."""

    catalog: Catalog
    space: SpaceService

    async def list_removed(
        self, caller: Caller, request: control_pb2.ListRemovedRequest
    ) -> control_pb2.ListRemovedReply:
        owner = owner_named(self.catalog.reader, request.owner) or ""
        items = await asyncio.to_thread(list_removed, self.catalog.writer, request.path, owner)
        return control_pb2.ListRemovedReply(items=items)

    async def list_files_at(
        self, caller: Caller, request: control_pb2.ListFilesAtRequest
    ) -> AsyncIterator[control_pb2.ListFilesReply]:
        past = PastTree(self.catalog.reader, request.at_milliseconds * 1_000_000)
        owner = owner_named(self.catalog.reader, request.owner)
        replies = list_tree(self.catalog.reader, past, request.path, owner, recursive=request.recursive)
        while (reply := await asyncio.to_thread(next, replies, None)) is not None:
            yield reply

    async def empty(self, caller: Caller, request: control_pb2.EmptyTrashRequest) -> control_pb2.EmptyTrashReply:
        """Append-only DataStores keep what they have. Raises: NotFound, Refused (named itself, or another member's)."""
        reply = control_pb2.EmptyTrashReply()
        for store, folder in self._named(request.path):
            released = await self.space.release_now(
                store.feed_id, folder, removed_only=not request.with_versions, dry_run=request.dry_run
            )
            reply.contents += released.contents
            reply.size_bytes += released.size_bytes
            reply.waits_for.extend(why for why in released.waits_for if why not in reply.waits_for)
        return reply

    def _named(self, path: bytes) -> list[tuple[DataStore, bytes]]:
        """Own DataStores at and below a path, deleted ones too; or the one that it lies in, with the rest of the path.

        Append-only ones are passed over, unless there is no other: then it is said why they cannot be emptied.
        """
        whole = [store for store in self.catalog.reader.own_datastores() if path_covers(path, store.path)]
        if not whole and path == b"/":
            raise NotFound("no DataStore is yours", "each owner empties the trash of his own")
        if not whole:
            return [self.catalog.reader.tree.datastore_at(path)]
        return [(store, b"") for store in whole if not store.limits.append_only] or [(whole[0], b"")]
