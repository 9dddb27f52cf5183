"""Withdraws a storage node for good: says which contents only it has, and has them fetched from other homes."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence, Set
from dataclasses import dataclass
from functools import cache

from collective.catalog import Catalog
from collective.catalog.commit.outbox import queued_versions
from collective.catalog.commit.queued_files import QueuedFiles
from collective.catalog.holdings import all_lost_here, snapshot_versions, versions_stated_here
from collective.catalog.retention.running_time import absent_seconds, note_absent_nodes
from collective.catalog.retention.surplus_copies import Version
from collective.chunks.index import ChunkIndex
from collective.core.errors import CollectiveError, Refused, Unreachable
from collective.net.calls import NODE_STATUS
from collective.transfer.nodes.absent_nodes import absent_nodes, nodes_on_record
from collective.transfer.nodes.chunk_lists import Chunks, list_chunks, unlisted_chunks
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.replicas.loss_detection import COMPARED_AT_ONCE, LossDetector
from collective.transfer.replicas.node_drain import NodeDrain
from collective.transfer.time_slices import by_count
from collective.wire import control_pb2, lane_pb2

NAMED_AT_MOST = 5
KEEP_DISK = "some files count as lost (`collective status`). If a disk of this node's pool is missing, keep that disk"


@dataclass(frozen=True)
class NodeWithdrawal:
    """For nodes of this home, named by their addresses."""

    catalog: Catalog
    nodes: NodeDirectory
    losses: LossDetector
    drain: NodeDrain
    unconfirmed: Callable[[], Awaitable[Set[str]]]  # members whose copies cannot be relied on now

    def is_node(self, address: str) -> bool:
        """Whether a machine is, or was, a storage node of this home."""
        registered = {str(node.address) for node in self.nodes.all()}
        return address in registered | self.nodes.given_up | nodes_on_record(self.catalog.reader)

    def is_embedded(self, address: str) -> bool:
        """Whether the coordinator runs this node itself."""
        return address == self.nodes.embedded.address

    async def consequences(self, address: str) -> control_pb2.RevokeMachineReply:
        """What this home would lose with the node. It need not answer; the others must, or the result is unknown."""
        reply = control_pb2.RevokeMachineReply()
        try:
            others = await self._chunks_elsewhere(address)
        except CollectiveError as error:
            reply.unknown_reason = error.message
            return reply
        portions, unconfirmed = self._lacking(others, self._set_aside(address)), await self.unconfirmed()
        snapshots = snapshot_versions(self.catalog.writer)  # no files: the owner replaces a lost one
        queued = cache(lambda store_id: QueuedFiles(self.catalog.reader, self.catalog.reader.store(store_id)))
        while (lacking := await asyncio.to_thread(next, portions, None)) is not None:
            for store_id, version_id in lacking:
                if holders := set(self.catalog.reader.holders(store_id, version_id)) - {self.catalog.own_domain}:
                    reply.contents_elsewhere += version_id not in snapshots
                    if holders <= unconfirmed:
                        reply.unknown_reason = f"{min(holders)} cannot confirm its copies now"
                    continue
                reply.contents_lost += version_id not in snapshots
                if len(reply.lost_paths) == NAMED_AT_MOST:
                    continue
                path = self.catalog.reader.tree.committed().path_of_version(store_id, version_id)
                if self.catalog.reader.is_only_queued(store_id, version_id):
                    path = (await asyncio.to_thread(queued, store_id)).path_of_version(version_id) or path
                if path not in (self.catalog.reader.store(store_id).path, *reply.lost_paths):
                    reply.lost_paths.append(path)
        if not reply.contents_lost and await asyncio.to_thread(self._has_lost_files):
            reply.notes.append(KEEP_DISK)
        return reply

    async def withdraw_empty(self, address: str) -> None:
        """Stop using a node that has no chunk, until it registers again. Raises: Refused, Unreachable."""
        name = address.partition("@")[0]
        node = next((node for node in self.nodes.all() if str(node.address) == address), None)
        if node is None:
            raise Unreachable(f"{name} does not answer")
        if (await self.nodes.client.call(node, NODE_STATUS, lane_pb2.NodeStatusRequest())).chunk_count:
            raise Refused(f"{name} is not empty", f"to move its data: collective node drain {name}")
        await self.nodes.withdraw(address)

    async def withdraw(self, address: str) -> None:
        """Stop using the node. What only it had is stated as lost, and fetched from other homes."""
        await self.nodes.withdraw(address)
        self.drain.forget(address)
        self.losses.compare_soon()
        if address in (absent := absent_seconds(self.catalog.writer)):  # else the next start takes it for given up
            await self.catalog.change(note_absent_nodes, absent.keys() - {address})

    async def _chunks_elsewhere(self, address: str) -> ChunkIndex:
        """All that is on the other nodes. Raises: Unreachable (one of them is away), Refused."""
        await self.nodes.refresh()
        others = [node for node in self.nodes.all() if str(node.address) != address]
        if away := [name for name in absent_nodes(self.catalog.reader, others) if name != address]:
            raise Unreachable(f"{', '.join(away)} does not answer")
        return await list_chunks(self.nodes, others)

    def _has_lost_files(self) -> bool:
        """Whether no other home has one of the lost versions. A node does not know what was missing at its start."""
        own, lost = {self.catalog.own_domain}, all_lost_here(self.catalog.writer)
        return any(set(self.catalog.reader.holders(*version)) <= own for version in lost)

    def _set_aside(self, address: str) -> frozenset[bytes] | None:
        """The ids of the chunks that a node cannot give; None when it does not answer, or its disk has errors: of a
        folder that cannot be listed it knows no id."""
        node = next((node for node in self.nodes.all() if str(node.address) == address), None)
        return node.missing if node and node.status and not node.status.disk_errors else None

    def _lacking(self, there: ChunkIndex, set_aside: frozenset[bytes] | None) -> Iterator[list[Version]]:
        """In batches: the queued or acknowledged versions that may have chunks outside `there`. Then the versions that
        count as lost because of a chunk that the node has `set_aside`: a repair of its disk may bring them back."""
        for versions in self._relied_on():
            absent, without_list = self._unlisted(versions, there)
            yield [version for version in versions if absent[version] or version in without_list]
        for lost in by_count(sorted(all_lost_here(self.catalog.writer)), COMPARED_AT_ONCE):
            absent, _ = self._unlisted(lost, there)
            yield [version for version in lost if set_aside is None or not set_aside.isdisjoint(dict(absent[version]))]

    def _relied_on(self) -> Iterator[Sequence[Version]]:
        yield from by_count([*queued_versions(self.catalog.writer)], COMPARED_AT_ONCE)
        after = (b"", b"")
        while versions := versions_stated_here(self.catalog.writer, after, COMPARED_AT_ONCE):
            after = versions[-1]
            yield versions

    def _unlisted(self, versions: Sequence[Version], there: ChunkIndex) -> tuple[dict[Version, Chunks], set[Version]]:
        return unlisted_chunks(self.catalog.reader, {one: self.catalog.reader.layout(*one) for one in versions}, there)
