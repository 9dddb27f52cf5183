"""The calls of a coordinator to its own storage nodes, over one data connection to each."""

import asyncio
import contextlib
import math
import os
from collections.abc import AsyncIterator, Mapping, Sequence

from google.protobuf.message import Message

from collective.chunks.index import CHUNK_ROW
from collective.core.errors import Misconfigured, Unreachable
from collective.core.layout import ENCRYPTED_SEGMENT_BYTES
from collective.net.calls import CHUNKS, DELETE, HAS, PRESENT, PUSH, READ, DataMethod
from collective.net.data.connection import DataConnection
from collective.transfer.content.small_chunks import write_bundle
from collective.transfer.nodes.record import NodeRecord
from collective.transfer.peers.dialing import Dial, dial_node
from collective.transfer.time_slices import by_count
from collective.wire import lane_pb2

CALL_TIMEOUT_SECONDS = 10.0
PROBE_BYTES = 16
HAS_PER_CALL = 512
PUSH_TIMEOUT_SECONDS = 900.0  # a chunk of 8 MiB at a tenth of the least --bwlimit
CHUNKS_PER_CALL = 8192
DISK_TIMEOUT_SECONDS = 120.0  # a slow disk takes a while to read, write or delete many large files


class NodeCalls:
    """Dials a node at the first call. Every call raises Unreachable when the node does not answer."""

    def __init__(self, dial: Dial) -> None:
        self._dial = dial
        self._in_use: list[DataConnection] = []  # once for each call under way

    async def present_on(
        self, node: NodeRecord, store_id: bytes, chunks: Sequence[tuple[bytes, int]], *, check: bool = False
    ) -> set[bytes]:
        """Which of these chunks (id, encrypted size) one node has; with `check` it does not trust its index. Raises:
        Unreachable; with `check` also the errors of its disk."""
        found: set[bytes] = set()
        for some in by_count(chunks, HAS_PER_CALL):
            ids, sizes = zip(*some, strict=True)
            request = lane_pb2.HasRequest(store_id=store_id, chunk_ids=ids, sealed_sizes=sizes, check=check)
            reply = await self.call(node, HAS, request, DISK_TIMEOUT_SECONDS if check else CALL_TIMEOUT_SECONDS)
            found.update(id_ for id_, there in zip(ids, reply.present, strict=True) if there)
            node.is_empty &= not found
        return found

    async def share_folder(self, one: NodeRecord, other: NodeRecord) -> bool:
        """Whether either node sees a file that the other creates. Both ways: a pool sees what its disks get, but may
        put a file of its own on any of them. Raises: Unreachable, Misconfigured (it cannot be known)."""
        first, second = os.urandom(PROBE_BYTES), os.urandom(PROBE_BYTES)
        for node, leave, find in (one, first, b""), (other, second, first), (one, b"", second):
            request = lane_pb2.HasRequest(leave_probe=leave, find_probe=find)
            reply = await self.call(node, HAS, request, DISK_TIMEOUT_SECONDS)
            if reply.found_probe:
                return True
            if leave and not reply.left_probe:
                raise Misconfigured(
                    f"{node.address.local_part} cannot show that it uses a folder of its own, so nothing is deleted",
                    "update it if it runs an earlier release; else make room for one empty file on its disk",
                )
        return False

    async def push(self, node: NodeRecord, request: lane_pb2.PushRequest) -> lane_pb2.PushReply:
        """Have a node send chunks to another node. Its connection stays: `Unreachable` is mostly about the other."""
        async with self._connected(node) as connection:
            return await PUSH.ask(connection, request, PUSH_TIMEOUT_SECONDS)

    async def chunks_after(self, node: NodeRecord, after: bytes) -> list[tuple[bytes, int]]:
        """The next chunks on a node past an id: (id, encrypted size), in order; [] at the end.

        Raises: Unreachable, Refused (it is of a version that cannot tell).
        """
        request = lane_pb2.ChunksRequest(after=after, limit=CHUNKS_PER_CALL).SerializeToString()
        async with self._connected(node) as connection:
            reply = await connection.call(CHUNKS.number, request, timeout_seconds=CALL_TIMEOUT_SECONDS)
        return list(CHUNK_ROW.iter_unpack(reply.body))

    async def delete_chunks(self, node: NodeRecord, chunk_ids: Sequence[bytes]) -> int:
        """Remove chunks for good; the encrypted bytes they had there. Raises: Unreachable, Refused, Misconfigured."""
        request = lane_pb2.DeleteRequest(chunk_ids=chunk_ids)
        return (await self.call(node, DELETE, request, DISK_TIMEOUT_SECONDS)).freed_bytes

    async def read_chunk(self, node: NodeRecord, chunk_id: bytes, size_bytes: int) -> memoryview:
        """An encrypted chunk, which the node verifies first. Raises: NotFound, Corrupt, Unreachable."""
        count, into = -(-size_bytes // ENCRYPTED_SEGMENT_BYTES), memoryview(bytearray(size_bytes))
        request = lane_pb2.ReadRequest(chunk_id=chunk_id, segment_count=count, check=True)
        async with self._connected(node) as connection:
            await READ.ask_into(connection, request, DISK_TIMEOUT_SECONDS, into)
        return into

    async def store_chunks(self, node: NodeRecord, signed_ticket: bytes, encrypted: Mapping[bytes, memoryview]) -> None:
        """Put chunks on a node, by id; they are durable when this returns. Raises: Corrupt (not the id's), Full."""
        async with self._connected(node) as connection:
            ticket = lane_pb2.PresentRequest(signed_ticket=signed_ticket)
            shown = await PRESENT.ask(connection, ticket, CALL_TIMEOUT_SECONDS)
            await write_bundle(connection, shown.handle, encrypted, DISK_TIMEOUT_SECONDS)
            node.is_empty = False

    async def call[Request: Message, Reply: Message](
        self,
        node: NodeRecord,
        method: DataMethod[Request, Reply],
        request: Request,
        timeout_seconds: float = CALL_TIMEOUT_SECONDS,
    ) -> Reply:
        """One call on the node's data connection. After `Unreachable` the node counts as away, and is dialled anew."""
        began, connection = asyncio.get_running_loop().time(), None
        try:
            async with self._connected(node) as connection:
                reply = await method.ask(connection, request, timeout_seconds)
        except Unreachable:
            node.silent_since = min(node.silent_since, began)
            if node.connection is connection:
                self.disconnect(node)
            raise
        node.silent_since = math.inf
        return reply

    def disconnect(self, node: NodeRecord) -> None:
        """Make the next call dial again. Calls that are under way finish on the old connection."""
        connection, node.connection = node.connection, None
        self._close_if_unused(node, connection)

    @contextlib.asynccontextmanager
    async def _connected(self, node: NodeRecord) -> AsyncIterator[DataConnection]:
        """The node's connection, which stays open for the block also when it is replaced meanwhile."""
        async with node.dial_lock:
            if node.connection is None or node.connection.is_closed:
                node.connection = await dial_node(self._dial, node.address, node.places)
            connection = node.connection
        self._in_use.append(connection)
        try:
            yield connection
        finally:
            self._in_use.remove(connection)
            self._close_if_unused(node, connection)

    def _close_if_unused(self, node: NodeRecord, connection: DataConnection | None) -> None:
        """The node would keep it for a quarter of an hour, and count it against this member's limit."""
        if connection is not None and connection is not node.connection and connection not in self._in_use:
            connection.abort(Unreachable(f"{node.address} is dialled anew"))
