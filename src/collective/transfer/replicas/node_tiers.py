"""Keeps space free on fast storage nodes by moving the least recently opened files to other nodes.

New files of media DataStores go to fast nodes first (chunks/placement). Chunks move as when a node is emptied
(node_drain).
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field

from collective.catalog import Catalog
from collective.catalog.retention.overflow import longest_unopened
from collective.chunks import is_fast
from collective.chunks.index import ChunkIndex
from collective.transfer.nodes.chunk_lists import known_chunks, list_chunks
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.record import NodeRecord
from collective.transfer.replicas.node_drain import CHUNKS_AT_ONCE, NodeDrain, UnreadableChunks
from collective.transfer.time_slices import by_count

FREE_PART, WANTED_PART = 10, 5  # with less than one part in ten of a fast node free, a fifth is made free
REST_ROUNDS = 60  # after a search that found too little, or chunks that stay: each reads all lists of chunks


@dataclass
class NodeTiers:
    """`drain` moves the chunks."""

    catalog: Catalog
    nodes: NodeDirectory
    drain: NodeDrain
    _leaving: dict[str, dict[bytes, int]] = field(default_factory=dict)  # node -> its chunks that others are to have
    _rests: dict[str, int] = field(default_factory=dict)  # node -> rounds until its files are searched again
    _exhausted: dict[str, bool] = field(default_factory=dict)  # node -> whether its last search found too little

    async def tick(self) -> None:
        """A round: copies are made in one, and the chunks deleted in the next. Raises: Full, Unreachable."""
        usable = [
            node for node in self.nodes.all() if node.writable_status and str(node.address) not in self.nodes.draining
        ]
        slow = [node for node in usable if not is_fast(node.labels)]
        for node in usable if slow else ():
            if node in slow or node.status is None:
                continue
            name = str(node.address)
            leaving, rest = self._leaving.setdefault(name, {}), self._rests.pop(name, 0)
            if rest and (leaving or self._exhausted[name]):
                self._rests[name] = rest - 1
            elif node.status.free_bytes * FREE_PART < node.status.capacity_bytes:
                there = await list_chunks(self.nodes, [node])
                wanted_bytes = node.status.capacity_bytes // WANTED_PART - node.status.free_bytes
                leaving.update(await asyncio.to_thread(self._longest_unopened, there, wanted_bytes))
                self._rests[name], self._exhausted[name] = REST_ROUNDS, sum(leaving.values()) < wanted_bytes
            await self._move(node, slow, leaving)

    async def _move(self, node: NodeRecord, slow: Sequence[NodeRecord], leaving: dict[bytes, int]) -> None:
        target = max(slow, key=lambda one: one.status.free_bytes if one.status else 0)
        for chunks in by_count(list(leaving.items()), CHUNKS_AT_ONCE):
            try:
                for id_ in await self.drain.move(node, chunks, slow, target):
                    del leaving[id_]
            except UnreadableChunks:
                leaving |= {id_: leaving.pop(id_) for id_, _ in chunks}  # last in the next round
                raise

    def _longest_unopened(self, there: ChunkIndex, wanted_bytes: int) -> dict[bytes, int]:
        """`wanted_bytes` of the chunks in `there`, from the least recently opened versions, own or hosted."""
        versions = sorted(
            (opened, version_id, store.feed_id)
            for store in self.catalog.reader.datastores()
            for opened, version_id, _ in longest_unopened(self.catalog.writer, store, limit=None)
        )
        found: dict[bytes, int] = {}
        for _, version_id, store_id in versions:
            if wanted_bytes <= 0:
                break
            for id_, size_bytes in known_chunks(self.catalog.reader, (store_id, version_id)):
                if id_ not in found and there.size_of(id_) is not None:
                    found[id_] = size_bytes
                    wanted_bytes -= size_bytes
        return found
