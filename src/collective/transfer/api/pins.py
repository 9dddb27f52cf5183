"""Answers `pin` and `unpin`."""

import asyncio
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from collective.catalog import Catalog, Node
from collective.catalog.retention import pins
from collective.catalog.retention.popular import popular_files
from collective.catalog.retention.surplus_copies import Version
from collective.catalog.state.validation import MAX_COUNT
from collective.core.errors import NotFound, Refused
from collective.core.sizes import format_size
from collective.net.methods import Caller
from collective.transfer.api.control import owner_named
from collective.transfer.replicas.kept_copies import KeptCopies
from collective.wire import control_pb2


@dataclass(frozen=True)
class PinService:
    """Stores pins; `kept` fetches the pinned files. `on_unpinned` gets the versions of pins that have ended."""

    catalog: Catalog
    kept: KeptCopies
    on_unpinned: Callable[[set[Version]], None] = lambda versions: None
    free_bytes: Callable[[], float] = lambda: math.inf

    async def pin(self, caller: Caller, request: control_pb2.PinRequest) -> control_pb2.PinReply:
        """Pin a path, or with `undo` no longer; without one only list them. Raises: NotFound, Refused."""
        if request.path:
            owner = owner_named(self.catalog.reader, request.owner)
            if not request.undo:
                await self.catalog.change(pins.pin, await asyncio.to_thread(self._node, request.path, owner))
            else:
                await self._unpin(request.path, owner)
            self.kept.pins_changed.set()
        is_new = request.path and not request.undo  # later, the missing bytes include those of half-fetched files
        return await asyncio.to_thread(self._list, self.free_bytes() if is_new else math.inf)

    async def _unpin(self, path: bytes, owner: str | None) -> None:
        before = await asyncio.to_thread(pins.pinned, self.catalog.writer)
        if not await self.catalog.change(pins.unpin, await asyncio.to_thread(self._pinned, path, owner)):
            raise NotFound("this path itself is not pinned", "`collective pin` lists those that are")
        self.on_unpinned(await asyncio.to_thread(self._unpinned_versions, before))

    def _unpinned_versions(self, before: Iterable[pins.Pinned]) -> set[Version]:
        """Of the pins that have ended since."""
        writer = self.catalog.writer
        staying = {(one.store.feed_id, one.number) for one in pins.pinned(writer)}
        return {
            (one.store.feed_id, version_id)
            for one in before
            if (one.store.feed_id, one.number) not in staying
            for version_id, _ in pins.pinned_versions(writer, one)
        }

    def _node(self, path: bytes, owner: str | None) -> Node:
        try:
            node = self.catalog.reader.tree.resolve(path, owner)
        except NotFound as error:
            hint = "look with `collective ls`; what is still to come is pinned by its folder"
            raise NotFound(error.message, hint) from error
        if node.store_id is None or not node.readable:
            raise Refused("only files and folders in a DataStore that this home may read can be pinned")
        return node

    def _pinned(self, path: bytes, owner: str | None) -> Node | pins.Pinned:
        """A pin outlasts the right to read; then only the list of pins has its path."""
        try:
            return self._node(path, owner)
        except NotFound, Refused:
            for one in pins.pinned(self.catalog.writer):
                if one.path == path.rstrip(b"/") and owner in (None, one.store.owner):
                    return one
            raise

    def _list(self, free_bytes: float) -> control_pb2.PinReply:
        reply, now = control_pb2.PinReply(), self.catalog.clock.wall()
        for one in pins.pinned(self.catalog.writer):
            # `readable` is false also while a new key is on its way
            may_read = one.store.readable or self.catalog.reader.may_read_here(one.store.feed_id, now)
            reason = "" if may_read else "this home has no right to read it; `collective unpin` ends the pin"
            row = reply.pins.add(path=one.path, owner=one.store.owner, reason=reason)
            row.files, row.size_bytes = pins.small_files(self.catalog.writer, one)
            for _, size_bytes in pins.pinned_versions(self.catalog.writer, one):
                row.files += 1
                row.size_bytes = min(row.size_bytes + size_bytes, MAX_COUNT)  # an owner can claim any size
            for version_id, size_bytes in pins.missing_versions(self.catalog.writer, one):
                row.missing_files += 1
                row.missing_bytes = min(row.missing_bytes + size_bytes, MAX_COUNT)
                row.reason = row.reason or self.kept.reasons.get(version_id, "")
            excess_bytes = 0 if row.reason else row.missing_bytes - free_bytes
            if excess_bytes > 0 and excess_bytes > pins.missing_hole_bytes(self.catalog.writer, one):
                row.reason = f"this home has only {format_size(int(free_bytes))} free, and the pin will fill it"
        by_store: dict[bytes, control_pb2.PinnedPath] = {}
        for file in popular_files(self.catalog.writer):
            if file.is_here and not file.is_placed:
                store = file.store
                if store.feed_id not in by_store:
                    by_store[store.feed_id] = reply.pins.add(path=store.path, owner=store.owner, is_popular=True)
                by_store[store.feed_id].files += 1
                by_store[store.feed_id].size_bytes += file.size_bytes
        return reply
