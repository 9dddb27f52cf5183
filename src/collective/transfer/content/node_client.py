"""Uploads to one's own nodes with an upload ticket: asks which chunks they have, and sends the others.

A broken connection is dialled again, with growing pauses, for a while; the ticket is shown anew on each.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from collective.core.address import parse_address
from collective.core.backoff import Backoff
from collective.core.batching import Batcher
from collective.core.errors import CollectiveError, Full, Unreachable
from collective.core.layout import AES_GCM, CHACHA20_POLY1305
from collective.core.tasks import run_all
from collective.net.calls import PRESENT
from collective.net.data.connection import DataConnection
from collective.transfer.content.shared_memory import SharedSender
from collective.transfer.content.small_chunks import SMALL_BYTES, Chunk, ask_present, bundles, sizes_of, write_bundle
from collective.transfer.peers.dialing import Dial, dial_first
from collective.transfer.time_slices import by_count
from collective.wire import control_pb2, lane_pb2

WRITE_TIMEOUT_SECONDS = 120.0  # 8 MiB at half a megabit per second; keep-alives extend it
DIAL_TRIES = 8
SILENT_SECONDS = 30.0  # a node that was not reached in all tries has one at a time for so long
IDS_PER_QUESTION = 512
WRITES_AT_ONCE = 2  # of one caller: one is on the line while the disk syncs the other
_Answer = TypeVar("_Answer")


@dataclass(frozen=True)
class UploadPlan:
    """What the coordinator gave: where to, with which ticket, under which secrets (32 bytes each)."""

    store_id: bytes
    store_secret: bytes
    store_key: bytes
    chunk_size_bytes: int
    signed_ticket: bytes
    nodes: Sequence[control_pb2.NodeLocation]
    chunk_format: int = AES_GCM  # of new chunks

    @classmethod
    def of(cls, reply: control_pb2.BeginUploadReply) -> UploadPlan:
        """The plan in a coordinator's answer to BeginUpload."""
        return cls(
            reply.store_id,
            reply.store_secret,
            reply.store_key,
            reply.chunk_size_bytes,
            reply.signed_ticket,
            list(reply.nodes),
            CHACHA20_POLY1305 if reply.chunk_format == CHACHA20_POLY1305 else AES_GCM,
        )


class NodeClient:
    """The way to this home's nodes for one plan: what any of them has is not sent again, the rest goes to the first
    with room. May serve several uploads at once. Close it when the last is over."""

    def __init__(self, plan: UploadPlan, dial: Dial, *, is_own: bool = True) -> None:
        """Not `is_own`: the nodes are another member's."""
        self._nodes = [_Node(node, plan.signed_ticket, dial, SharedSender(works=is_own)) for node in plan.nodes]
        self._small = Batcher[tuple[bytes, memoryview], set[bytes]](lambda chunks: self.send_many(dict(chunks)))

    async def present(self, chunks: Sequence[Chunk], *, check: bool = False) -> set[bytes]:
        """Which chunks are there; with `check` the nodes check them first. What only a silent node has counts as
        missing, unless all are silent. Raises: Unreachable and others."""
        found: set[bytes] = set()
        failure: CollectiveError | None = None
        answered = not chunks
        for node in self._nodes:
            try:
                found |= await node.present([chunk for chunk in chunks if chunk[0] not in found], check=check)
                answered = True
            except Unreachable as error:
                failure = failure or error.bare()
        if not answered:
            raise failure or _no_node()
        return found

    async def send(self, id_: bytes, encrypted: memoryview) -> bool:
        """Send a chunk unless a node has it; whether it was sent. Returns when it is durable. Small chunks of
        concurrent callers go together. Raises: Full (no node has room), Unreachable and others."""
        if len(encrypted) <= SMALL_BYTES:
            return id_ in await self._small.submit((id_, encrypted))
        return bool(await self.send_many({id_: encrypted}))

    async def send_many(self, chunks: Mapping[bytes, memoryview]) -> set[bytes]:
        """As `send`, for encrypted bytes by id; the ids of what was sent."""
        # checked, since these may be the last good bytes: the file that they are from is often removed next
        there = await self.present(sizes_of(chunks), check=True)
        missing = [chunk for chunk in sizes_of(chunks) if chunk[0] not in there]
        gate = asyncio.Semaphore(WRITES_AT_ONCE)

        async def write(part: Sequence[Chunk]) -> set[bytes]:
            async with gate:
                return await self._write({id_: chunks[id_] for id_, _ in part})

        return {id_ for sent in await run_all(map(write, bundles(missing))) for id_ in sent}

    async def _write(self, chunks: Mapping[bytes, memoryview]) -> set[bytes]:
        """Send what goes together to the first node with room, and what that has none for to the next; the ids of what
        was sent."""
        left, sent = dict(chunks), set[bytes]()
        reasons: list[CollectiveError] = [_no_node()]
        for node in self._nodes:
            try:
                return sent | (left.keys() - await node.write(left))
            except (Full, Unreachable) as error:
                if isinstance(error, Full) or not isinstance(reasons[0], Full):
                    reasons = [error.bare()]
                is_full = isinstance(error, Full)
            if is_full and len(left) > 1:
                with contextlib.suppress(Unreachable):
                    kept = await node.present(sizes_of(left))
                    left, sent = {id_: left[id_] for id_ in left if id_ not in kept}, sent | kept
        raise reasons.pop()  # a variable that refers to it would keep this frame, and so the chunks

    async def aclose(self) -> None:
        await self._small.close()
        for node in self._nodes:
            await node.close()


def _no_node() -> Unreachable:
    return Unreachable("no storage node was named")


class _Node:
    """One node of a plan, dialled when needed, and again when the connection breaks."""

    def __init__(self, node: control_pb2.NodeLocation, signed_ticket: bytes, dial: Dial, shared: SharedSender) -> None:
        self._shared = shared
        self._node = node
        self._signed_ticket = signed_ticket
        self._dial = dial
        self._connection: DataConnection | None = None
        self._handle = 0
        self._gate = asyncio.Lock()
        self._silent_until = 0.0

    async def present(self, chunks: Sequence[Chunk], *, check: bool = False) -> set[bytes]:
        """As `ask_present`."""
        found: set[bytes] = set()
        for part in by_count(chunks, IDS_PER_QUESTION):
            found |= await self._call(
                partial(ask_present, chunks=part, timeout_seconds=WRITE_TIMEOUT_SECONDS, check=check)
            )
        return found

    async def write(self, chunks: Mapping[bytes, memoryview]) -> set[bytes]:
        """Have the node keep what goes together, encrypted bytes by id; which it had. Raises: Full (it may have kept
        some), Unreachable and others."""
        return await self._call(partial(self._write, chunks))

    async def _write(self, chunks: Mapping[bytes, memoryview], connection: DataConnection, handle: int) -> set[bytes]:
        if len(chunks) == 1:
            ((id_, encrypted),) = chunks.items()
            was_there = await self._shared.write(connection, handle, id_, encrypted, WRITE_TIMEOUT_SECONDS)
            if was_there is not None:
                return {id_} if was_there else set()
        return await write_bundle(connection, handle, chunks, WRITE_TIMEOUT_SECONDS)

    async def _call(self, ask: Callable[[DataConnection, int], Awaitable[_Answer]]) -> _Answer:
        """A call with the handle of this connection. A node that stays away is asked once in a while only."""
        now = asyncio.get_running_loop().time
        tries = DIAL_TRIES if now() >= self._silent_until else 1
        pause = Backoff(0.2, 3.0)
        for attempt in range(tries):
            try:
                answer = await ask(*await self._open())
            except Unreachable:
                if attempt == tries - 1:
                    self._silent_until = now() + SILENT_SECONDS
                    raise
                await asyncio.sleep(pause.next())
            else:
                self._silent_until = 0.0
                return answer
        raise AssertionError("the loop ends by return or raise")

    async def _open(self) -> tuple[DataConnection, int]:
        async with self._gate:
            if self._connection is None or self._connection.is_closed:
                connection = await dial_first(self._dial, parse_address(self._node.address), self._node.lane_addresses)
                shown = lane_pb2.PresentRequest(signed_ticket=self._signed_ticket)
                try:
                    self._handle = (await PRESENT.ask(connection, shown, 10)).handle
                    self._connection = connection
                finally:
                    # late, or cancelled: other uploads would use it without a handle
                    if self._connection is not connection:
                        connection.abort(Unreachable("the node was not shown the ticket"))
            return self._connection, self._handle

    async def close(self) -> None:
        self._shared.close()
        if self._connection is not None:
            await self._connection.close()
