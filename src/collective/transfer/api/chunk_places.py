"""Tells this home's owner where the chunks of a file lie: on which own nodes, and at which other members.

Of its own nodes the home knows each chunk, since it asks them; of other members what they state: that a copy is whole.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Set
from dataclasses import dataclass

from collective.catalog import Catalog, Inline, VersionReference
from collective.core.errors import Refused, Unreachable
from collective.core.layout import decode_page, encrypted_size
from collective.net.methods import Caller
from collective.transfer.api.control import owner_named
from collective.transfer.nodes.directory import NodeDirectory
from collective.wire import control_pb2, feed_pb2


@dataclass(frozen=True)
class ChunkPlaces:
    """Answers ShowChunks. `fetch_pages` gets lists of chunks that are not here (`PageRecovery.fetch`); `present` are
    members that answer."""

    catalog: Catalog
    nodes: NodeDirectory
    fetch_pages: Callable[[bytes, bytes, list[bytes]], Awaitable[bool | None]]
    present: Set[str]

    async def show(
        self, caller: Caller, request: control_pb2.ShowChunksRequest
    ) -> AsyncIterator[control_pb2.ShowChunksReply]:
        """Raises: NotFound, Refused (a folder), Unreachable (no list of chunks)."""
        owner = owner_named(self.catalog.reader, request.owner)
        node = await asyncio.to_thread(self.catalog.reader.tree.resolve, request.path, owner)
        if node.is_directory or node.store_id is None:
            raise Refused("a folder has no chunks", "name a file in it")
        store = self.catalog.reader.store(node.store_id)
        reply = control_pb2.ShowChunksReply(
            strategy=feed_pb2.Strategy.Name(feed_pb2.Strategy.ValueType(store.strategy)).lower(),
            replicas=store.replicas,
            size_bytes=node.size_bytes,
        )
        content = self.catalog.reader.tree.content(node)
        if isinstance(content, Inline):
            yield reply
            return
        layout = self.catalog.reader.layout(content.store_id, content.version_id)
        reply.chunk_size_bytes = layout.chunk_size_bytes
        reply.members.extend(self._members(content, layout))
        reply.nodes.extend([*self.nodes.descriptions(), *self.nodes.still_awaited()])
        reply.silent_nodes.extend(node.address for node in self.nodes.still_awaited())
        for name in layout.pages:
            await self._add_page(reply, content, await self._page(content, name))
            yield reply
            reply = control_pb2.ShowChunksReply()

    def _members(self, version: VersionReference, layout: feed_pb2.Layout) -> list[control_pb2.CopyAtMember]:
        key = version.store_id, version.version_id
        whole, placed = self.catalog.reader.holders(*key), self.catalog.reader.placed_members(*key)
        own, adopted = self.catalog.own_domain, self.catalog.reader.store(version.store_id).adopts
        is_adopted = self.catalog.reader.has_version(adopted, version.version_id)  # then its first member only held it
        return [
            control_pb2.CopyAtMember(
                member=domain,
                whole=domain in whole,
                placed=domain in placed,
                wrote=domain in layout.members[:1] and not is_adopted,
                answers=domain == own or domain in self.present,
            )
            for domain in dict.fromkeys([*placed, *whole])
        ]

    async def _page(self, version: VersionReference, name: bytes) -> bytes:
        """Raises: Unreachable."""
        if self.catalog.reader.page(name) is None:
            await self.fetch_pages(version.store_id, version.version_id, [name])
        page = self.catalog.reader.page(name)
        if page is None:
            raise Unreachable("no home that has the file sent the list of its chunks", "try again when one answers")
        return page

    async def _add_page(self, reply: control_pb2.ShowChunksReply, version: VersionReference, page: bytes) -> None:
        chunks = decode_page(page)
        stored = [(chunk.id, encrypted_size(chunk.size_bytes)) for chunk in chunks if chunk.id is not None]
        on_nodes: list[Set[bytes]] = []
        for node in self.nodes.all():
            try:
                on_nodes.append(await self.nodes.client.present_on(node, version.store_id, stored))
            except Unreachable:
                on_nodes.append(frozenset())
                reply.silent_nodes.append(str(node.address))
        for chunk in chunks:
            reply.chunks.add(
                chunk_id=chunk.id or b"",
                size_bytes=chunk.size_bytes,
                nodes=[number for number, there in enumerate(on_nodes) if chunk.id in there],
            )
