"""Keeps space free on fast storage nodes by moving the least recently opened files to other nodes.

New files of media DataStores go to fast nodes first (chunks/placement). Chunks move as when a node is emptied
(node_drain).
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import chain

from collective.catalog import Catalog
from collective.catalog.retention.overflow import longest_unopened
from collective.chunks import is_fast
from collective.chunks.index import ChunkIndex
from collective.core.errors import CollectiveError
from collective.transfer.nodes.chunk_lists import known_chunks, list_chunks
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.record import NodeRecord
from collective.transfer.replicas.node_drain import CHUNKS_AT_ONCE, NodeDrain, UnreadableChunks
from collective.transfer.time_slices import by_count

FREE_PART, WANTED_PART = 10, 5  # with less than one part in ten of a fast node free, a fifth is made free
REST_ROUNDS = 60  # between two searches while chunks of the last one stay: each reads all lists of chunks


def _is_nearly_full(node: NodeRecord) -> bool:
    """One that is silent may be."""
    return node.status is None or node.status.free_bytes * FREE_PART < node.status.capacity_bytes


@dataclass
class NodeTiers:
    """`drain` moves the chunks. `obstacles`: by fast node, what stopped its last round."""

    catalog: Catalog
    nodes: NodeDirectory
    drain: NodeDrain
    obstacles: dict[str, CollectiveError] = field(default_factory=dict)
    _leaving: dict[str, dict[bytes, int]] = field(default_factory=dict)  # node -> its chunks that others are to have
    _rests: dict[str, int] = field(default_factory=dict)  # node -> rounds until its files are searched again

    async def tick(self) -> None:
        """A round: copies are made in one, and the chunks deleted in the next. Raises: the first of `obstacles`."""
        usable = [
            node for node in self.nodes.all() if node.writable_status and str(node.address) not in self.nodes.draining
        ]
        slow = [node for node in usable if not is_fast(node.labels)]
        obstacles: dict[str, CollectiveError] = {}
        for node in usable if slow else ():
            if node not in slow:
                try:
                    await self._move(node, slow, await self._choose(node))
                except CollectiveError as error:
                    if _is_nearly_full(node):
                        obstacles[str(node.address)] = error.bare()
                    else:  # it has got room otherwise
                        self._leaving.pop(str(node.address), None)
        self.obstacles = obstacles
        for obstacle in obstacles.values():
            raise obstacle.bare()

    async def _choose(self, node: NodeRecord) -> dict[bytes, int]:
        """The chunks that are to leave a fast node, with their sizes."""
        name, status = str(node.address), node.status
        leaving, rest = self._leaving.setdefault(name, {}), self._rests.pop(name, 0)
        if rest and leaving:
            self._rests[name] = rest - 1
        elif status is not None and _is_nearly_full(node):
            there = await list_chunks(self.nodes, [node])
            wanted_bytes = status.capacity_bytes // WANTED_PART - status.free_bytes
            leaving.update(await asyncio.to_thread(self._longest_unopened, there, wanted_bytes))
            self._rests[name] = REST_ROUNDS
        return leaving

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
        """`wanted_bytes` of the chunks in `there`, from the least recently opened versions, own or hosted.
        Where those are too few, the others follow in any order: those of small files, mostly."""
        if not there:  # other programs have filled its disk
            return {}
        versions = sorted(
            (opened, version_id, store.feed_id)
            for store in self.catalog.reader.datastores()
            for opened, version_id, _ in longest_unopened(self.catalog.writer, store, limit=None)
        )
        files = (known_chunks(self.catalog.reader, (store_id, version_id)) for _, version_id, store_id in versions)
        found: dict[bytes, int] = {}
        for chunks in chain(files, ([chunk] for chunk in there)):
            if wanted_bytes <= 0:
                break
            for id_, size_bytes in chunks:
                if id_ not in found and there.size_of(id_) is not None:
                    found[id_] = size_bytes
                    wanted_bytes -= size_bytes
        return found
