"""Relays encrypted ranges from this home's nodes to readers who cannot dial the nodes themselves.

    reader --PRESENT, PRESENT_PAGE, READ--> coordinator --READ without a handle--> own node
    reader --ReadSegments (gRPC stream)---> coordinator --READ without a handle--> own node

Once the node of a version is known, its disk is read directly if it is on this machine.

The caller's certificate and ticket are judged here as the node would (*ticket_sessions*); the node answers its own
coordinator. The relayed bytes are encrypted, are checked by the reader against the chunk's id, and are not kept.
A member's callers together have `RANGES_PER_MEMBER` ranges under way at each node, so a silent node holds up only its
own. Memory: each data connection has what its window admits, and a member that many streams with one part of 1 MiB.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Buffer, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from collective.chunks import DiskReader, read_buffer_bytes
from collective.chunks.encryption import run_bytes
from collective.core.bounded_map import BoundedMap
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, NotFound, Unreachable
from collective.core.layout import ENCRYPTED_SEGMENT_BYTES, ChunkReference, encrypted_size
from collective.net.calls import OPEN_READ, PRESENT, PRESENT_PAGE, READ
from collective.net.data.responses import DataCaller, DataHandler
from collective.net.methods import Caller
from collective.net.racing import first_to_succeed
from collective.transfer.content.holder import HASHES_BYTES
from collective.transfer.content.own_disk import OwnDisk
from collective.transfer.content.routes import BUSY_DISK_SECONDS
from collective.transfer.nodes.chunk_locator import ChunkLocator
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.record import NodeRecord
from collective.transfer.nodes.ticket_sessions import (
    HANDLES_PER_CONNECTION,
    NodePolicy,
    TicketSessions,
    chunks_listed,
    no_such_chunk,
)
from collective.transfer.peers.connection_pool import ConnectionPool
from collective.wire import control_pb2, lane_pb2

RANGES_PER_MEMBER = 8
PART_SEGMENTS = 15  # whole segments in one message of the stream: just under 1 MiB


class ChunkPrefix(NamedTuple):
    """So many first segments of a chunk, and the node that has it."""

    node: NodeRecord
    chunk: ChunkReference
    segments: int


@dataclass
class RelayService:
    """Passes ranges on. `policy` holds this coordinator's own key and epoch; `connections` lead to its own nodes."""

    nodes: NodeDirectory
    connections: ConnectionPool
    policy: NodePolicy
    clock: Clock
    awaits_node: Callable[[], bool] = lambda: False
    """Whether a node of this home has not registered since the start: it may have what the others do not."""
    disks: DiskReader | None = None
    """Of the nodes on this machine: what lies there is read without a call to the node."""
    relayed_bytes: int = 0
    _slots: dict[str | tuple[str, str], asyncio.Semaphore] = field(  # by member, or by member and node
        default_factory=lambda: defaultdict(lambda: asyncio.Semaphore(RANGES_PER_MEMBER))
    )
    _turn: int = 0

    def __post_init__(self) -> None:
        self.shown = TicketSessions(self.policy, self.clock)
        self.locator = ChunkLocator(self.nodes)
        self._own_disk = OwnDisk(self.disks, self.clock) if self.disks is not None else None

    async def read(self, caller: DataCaller, head: bytes, body: memoryview) -> tuple[bytes, Sequence[Buffer]]:
        """LANE_READ, as a node answers it."""
        request = lane_pb2.ReadRequest.FromString(head)
        size = self.shown.chunk_size(caller, request.handle, request.chunk_id)
        # before the gate: a connection that takes nothing holds up itself alone
        buffer = await caller.memory(read_buffer_bytes(_answer_bytes(request, size)))
        node_of: dict[int, NodeRecord] = caller.state.setdefault("nodes", BoundedMap(HANDLES_PER_CONNECTION))
        handle, nodes, member = request.handle, self.nodes.all(), caller.peer.member_domain
        node = nodes[0] if len(nodes) == 1 else node_of.get(handle)
        if node is None or not (found := await self._from_disk(member, node, request, size, buffer)):
            node_of[handle], found = await self._from_nodes(member, request, size, buffer, node)
        self.nodes.uplink.note_reader(caller, self.policy.member_domain)
        return lane_pb2.ReadReply(hash_bytes=len(found[0]), sealed_size_bytes=size).SerializeToString(), found

    async def _from_disk(
        self, member: str, node: NodeRecord, request: lane_pb2.ReadRequest, size: int, buffer: memoryview
    ) -> tuple[bytes, memoryview] | None:
        """The hash list and the segments from the disk of a running node. None: the nodes have to be asked."""
        if self._own_disk is None or request.check or request.salvage or node.status is None:
            return None
        run = request.chunk_id, size, request.first_segment, request.segment_count
        async with self._slots[member, node.address.local_part]:
            found = await self._own_disk.read_of(node.address.local_part, run, buffer, hashes=request.with_hashes)
        if found:
            self.relayed_bytes += len(found[1])
            node.directly_served_bytes += len(found[1])
        return found

    async def read_segments(
        self, caller: Caller, request: control_pb2.ReadSegmentsRequest
    ) -> AsyncIterator[control_pb2.ReadSegmentsReply]:
        """The same over gRPC, in parts, so that no call holds more than one."""
        member = caller.peer.member_domain
        self.policy.verify_read(request.signed_ticket, member, self.clock.wall(), request.layout)
        size = chunks_listed(request.layout.pages, request.page_index, request.page).get(request.chunk_id)
        if size is None:
            raise no_such_chunk()
        count = -(-run_bytes(size, request.first_segment, request.segment_count) // ENCRYPTED_SEGMENT_BYTES)
        async with self._slots[member]:
            for start in range(0, count, PART_SEGMENTS):
                part = lane_pb2.ReadRequest(
                    chunk_id=request.chunk_id,
                    first_segment=request.first_segment + start,
                    segment_count=min(PART_SEGMENTS, count - start),
                    with_hashes=request.with_hashes and not start,
                    check=request.check and not start,
                    salvage=request.salvage,
                )
                hashes, encrypted = await self._copy_from_nodes(member, part, size)
                yield control_pb2.ReadSegmentsReply(hashes=hashes, sealed=encrypted)

    async def read_beginnings(self, member: str, wanted: Sequence[ChunkPrefix]) -> list[tuple[bytes, bytes]]:
        """The hash lists and encrypted segments, for a member that may read them; empty for what cannot be had."""
        asked = [(one.chunk.id or b"", encrypted_size(one.chunk.size_bytes), one.segments) for one in wanted]
        async with self._slots[member]:
            found: list[tuple[bytes, bytes] | None] = [None] * len(wanted)
            if self._own_disk is not None:
                found = await self._own_disk.read_beginnings([one.node.address.local_part for one in wanted], asked)
            others = [(wanted[at].node, *asked[at]) for at, at_hand in enumerate(found) if at_hand is None]
            from_nodes = iter(await asyncio.gather(*(self._beginning_from(member, *one) for one in others)))
            return [at_hand or next(from_nodes) for at_hand in found]

    async def _beginning_from(
        self, member: str, node: NodeRecord, id_: bytes, size: int, segments: int
    ) -> tuple[bytes, bytes]:
        request = lane_pb2.ReadRequest(chunk_id=id_, segment_count=segments, with_hashes=True)
        try:
            return await self._copy_from_nodes(member, request, size, node)
        except CollectiveError:
            return b"", b""

    async def _copy_from_nodes(
        self, member: str, request: lane_pb2.ReadRequest, size: int, first: NodeRecord | None = None
    ) -> tuple[bytes, bytes]:
        """The hash list, if it is asked for, and the encrypted segments. Raises as `_from_nodes`."""
        buffer = memoryview(bytearray(_answer_bytes(request, size)))
        _, (hashes, encrypted) = await self._from_nodes(member, request, size, buffer, first)
        return hashes, bytes(encrypted)

    async def _from_nodes(
        self, member: str, request: lane_pb2.ReadRequest, size: int, buffer: memoryview, first: NodeRecord | None
    ) -> tuple[NodeRecord, tuple[bytes, memoryview]]:
        """Ask own nodes in turn, silent ones last, and the next one early when an answer is late, until one has it:
        that node, the hash list, and the segments in the buffer. Two nodes that have the chunk write the same bytes
        there. Raises: NotFound (none has), Unreachable (one does not answer)."""
        request.handle = 0  # nodes answer their own coordinator without a ticket
        length = run_bytes(size, request.first_segment, request.segment_count)
        reasons: list[CollectiveError] = [no_such_chunk()]

        async def ask(node: NodeRecord) -> tuple[NodeRecord, tuple[bytes, memoryview]]:
            try:
                async with self._slots[member, node.address.local_part]:
                    self._turn += 1
                    connection = await self.connections.get(node.location(), self._turn)
                    answer, got = await READ.ask_into(connection, request, BUSY_DISK_SECONDS, buffer)
            except CollectiveError as error:  # another node may have it, and whole
                if not isinstance(error, NotFound):
                    reasons[0] = error.bare()
                raise
            if answer.sealed_size_bytes != size or got - answer.hash_bytes != length:
                raise no_such_chunk()  # another chunk under the same id cannot be
            self.relayed_bytes += length
            return node, (bytes(buffer[: answer.hash_bytes]), buffer[answer.hash_bytes : got])

        if nodes := sorted(self.nodes.likeliest_first(), key=lambda one: (one.status is None, one is not first)):
            try:
                return await first_to_succeed([partial(ask, node) for node in nodes], lambda _: None)
            except CollectiveError as error:
                error.__traceback__ = None  # a reference cycle, which would keep the buffer
        if isinstance(reasons[0], NotFound) and self.awaits_node():
            raise Unreachable("a storage node of this home has not started yet")
        raise reasons.pop()  # a variable that refers to it would keep this frame, and so the buffer


def _answer_bytes(request: lane_pb2.ReadRequest, size: int) -> int:
    """The most that the answer's body can hold: hashes, when they are asked for, and encrypted segments. Raises:
    NotFound."""
    return run_bytes(size, request.first_segment, request.segment_count) + (HASHES_BYTES if request.with_hashes else 0)


def relay_handlers(service: RelayService) -> Mapping[int, DataHandler]:
    """The calls on a data connection that a coordinator answers as its nodes do."""
    return {
        PRESENT.number: service.shown.present,
        PRESENT_PAGE.number: service.shown.present_page,
        READ.number: service.read,
        OPEN_READ.number: partial(service.shown.open_read, service.read),
    }
