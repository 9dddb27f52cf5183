"""Uploads to one's own nodes with an upload ticket: asks which chunks they have, and sends the others.

Of several nodes, one that fails or is late is skipped for a while. Only when the others cannot do the work is it
dialled again and again, with growing pauses, as a single node is. The ticket is shown anew on each connection.
"""

import asyncio
import contextlib
import copy
import itertools
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from collective.core.address import parse_address
from collective.core.backoff import Backoff
from collective.core.batching import Batcher
from collective.core.errors import CollectiveError, Full, Misconfigured, Unreachable
from collective.core.layout import AES_GCM, CHACHA20_POLY1305
from collective.core.tasks import run_all
from collective.net.calls import PRESENT
from collective.net.data.connection import DataConnection
from collective.transfer.content.shared_memory import SharedSender
from collective.transfer.content.small_chunks import SMALL_BYTES, Chunk, ask_present, bundles, sizes_of, write_bundle
from collective.transfer.peers.dialing import Dial, dial_node
from collective.transfer.time_slices import by_count
from collective.wire import control_pb2, lane_pb2

WRITE_TIMEOUT_SECONDS = 120.0  # 8 MiB at half a megabit per second; keep-alives extend it
DIAL_TRIES = 8
RESTART_SECONDS = 20.0  # a command tries at least for so long; mounts begin again by themselves
SILENT_SECONDS = 30.0  # a node that was not reached in all tries has one at a time for so long
SKIP_SECONDS = 30.0  # after a node failed or was late
INDEX_SECONDS = 2.0  # for one of several nodes to answer from memory …
DISK_SECONDS = 30.0  # … and from its disk: twice what that takes to spin up
IDS_PER_QUESTION = 512
WRITES_AT_ONCE = 2  # of one caller: one is on the line while the disk syncs the other
NODE_FAILURES = (Unreachable, Misconfigured)  # the second is an error of its disk
Locate = Callable[[], Awaitable[Sequence[control_pb2.NodeLocation]]]
"""Where the nodes are now. Raises: CollectiveError."""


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
    """Uploads chunks to the nodes of one plan. It skips chunks that any node has, and sends the rest to the first node
    with free space. May serve several uploads at once. Close it after the last."""

    def __init__(self, plan: UploadPlan, dial: Dial, *, is_own: bool = True, locate: Locate | None = None) -> None:
        """Not `is_own`: the nodes are another member's. `locate`: for commands, to follow a node that has moved."""
        self._nodes = [_Node(node, plan.signed_ticket, dial, SharedSender(works=is_own), locate) for node in plan.nodes]
        self.write_order = self._nodes
        self.used_at: dict[_Node, float] = {}  # when each node last took a chunk, or had one
        self._batches_used_at = self.used_at  # shared with the clients for contents, as the batches are
        self._small = Batcher[tuple[bytes, memoryview], set[bytes]](lambda chunks: self.send_many(dict(chunks)))

    def for_content(self) -> NodeClient:
        """A client for one content, which writes to the node that has most of it: a content that is spread is lost with
        any of its disks. It uses this client's connections, and is not closed itself."""
        if len(self._nodes) == 1:
            return self
        client = copy.copy(self)
        client.write_order, client.used_at = self._nodes.copy(), {}
        return client

    @property
    def unconfirmed_seconds(self) -> float:
        """The least of its connections."""
        return min((node.connection.unconfirmed_seconds for node in self._nodes if node.connection), default=math.inf)

    @property
    def has_lost_a_node(self) -> bool:
        """Whether a node failed after it last took or had a chunk."""
        return any(node.skipped_until >= at + SKIP_SECONDS for node, at in self.used_at.items())

    async def present(self, chunks: Sequence[Chunk], *, check: bool = False) -> set[bytes]:
        """Which chunks are there. What only a silent node has counts as missing, unless all are silent.

        With `check` the nodes check them first, and skipped nodes are not waited for: the caller has the bytes at hand.
        Raises: Unreachable and others.
        """
        held: dict[_Node, set[bytes]] = {}
        began = asyncio.get_running_loop().time()

        async def ask(node: _Node) -> None:
            with contextlib.suppress(Unreachable):
                held[node] = await node.present_promptly(chunks, check=check)

        await run_all(map(ask, self._prompt_nodes()))
        failure: CollectiveError | None = None
        for node in [node for node in self.write_order if node not in held]:
            if held and (check or set().union(*held.values()) >= dict(chunks).keys()):
                break
            try:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(node.skipped_until if held else None):
                        held[node] = await node.present(chunks, check=check)
            except NODE_FAILURES as error:
                failure = failure or error.bare()
        if chunks and not held:
            raise failure or _no_node()
        self.used_at |= {node: began for node in held if held[node]}
        if self.write_order is not self._nodes:
            self.write_order.sort(key=lambda node: (node not in held, -len(held.get(node, ()))))
        return set().union(*held.values())

    def _prompt_nodes(self) -> list[_Node]:
        """The nodes that get one short try, since another can take their place."""
        now = asyncio.get_running_loop().time()
        return [node for node in self.write_order if now >= node.skipped_until] if len(self.write_order) > 1 else []

    async def send(self, id_: bytes, encrypted: memoryview) -> bool:
        """Send a chunk unless a node has it; whether it was sent. Returns when it is durable. Small chunks of
        concurrent callers go together. Raises: Full (at every node), Unreachable and others."""
        if len(encrypted) <= SMALL_BYTES and self.write_order[:1] == self._nodes[:1]:
            began = asyncio.get_running_loop().time()
            sent = await self._small.submit((id_, encrypted))
            self.used_at |= {node: at for node, at in self._batches_used_at.items() if at >= began}
            return id_ in sent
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
        """Send one bundle to the first node, and what does not fit there to the next. Returns the ids sent."""
        left, sent = dict(chunks), set[bytes]()
        reasons: list[CollectiveError] = [_no_node()]
        prompt = self._prompt_nodes()
        turns = [(node, True) for node in prompt] + [(node, False) for node in self.write_order if node not in prompt]
        while turns:
            node, is_prompt = turns.pop(0)
            try:
                began = asyncio.get_running_loop().time()
                there = await node.write(left, is_prompt=is_prompt)
                self.used_at[node] = began
                return sent | (left.keys() - there)
            except (Full, Unreachable, Misconfigured) as error:
                if isinstance(error, Full) or not isinstance(reasons[0], Full):
                    reasons = [error.bare()]
                is_full = isinstance(error, Full)
            for order in (self.write_order, self._nodes):  # else each further chunk would be sent there first
                order.remove(node)
                order.append(node)
            if is_prompt and not is_full:
                turns.append((node, False))
            if is_full and len(left) > 1:
                with contextlib.suppress(Unreachable):
                    kept = await node.present(sizes_of(left))
                    left, sent = {id_: left[id_] for id_ in left if id_ not in kept}, sent | kept
        raise reasons.pop()  # a variable that refers to it would keep this frame, and so the chunks

    async def aclose(self) -> None:
        await self._small.close()
        await run_all(node.close() for node in self._nodes)


def _no_node() -> Unreachable:
    return Unreachable("no storage node was named")


class _Node:
    """One node of a plan, dialled when needed, and again when the connection breaks."""

    def __init__(
        self,
        node: control_pb2.NodeLocation,
        signed_ticket: bytes,
        dial: Dial,
        shared: SharedSender,
        locate: Locate | None,
    ) -> None:
        self._shared = shared
        self._locate = locate
        self._node = node
        self._signed_ticket = signed_ticket
        self._dial = dial
        self.connection: DataConnection | None = None
        self._handle = 0
        self._gate = asyncio.Lock()
        self._silent_until = 0.0
        self._writes = 0  # under way
        self.skipped_until = 0.0

    async def present(self, chunks: Sequence[Chunk], *, check: bool = False) -> set[bytes]:
        """As `ask_present`."""
        found: set[bytes] = set()
        for part in by_count(chunks, IDS_PER_QUESTION):
            found |= await self._call(
                partial(ask_present, chunks=part, timeout_seconds=WRITE_TIMEOUT_SECONDS, check=check)
            )
        return found

    async def present_promptly(self, chunks: Sequence[Chunk], *, check: bool) -> set[bytes]:
        """As `present`, in one try. The index is asked first, which tells a stalled node from a sleeping disk."""
        found: set[bytes] = set()
        for part in by_count(chunks, IDS_PER_QUESTION):
            seconds = DISK_SECONDS if self._writes else INDEX_SECONDS  # on a slow line it waits behind them
            there = await self._call_once(partial(ask_present, chunks=part, timeout_seconds=seconds))
            if there and check:
                there = await self._call_once(
                    partial(ask_present, chunks=part, timeout_seconds=DISK_SECONDS, check=True)
                )
            found |= there
        return found

    async def write(self, chunks: Mapping[bytes, memoryview], *, is_prompt: bool) -> set[bytes]:
        """Send one bundle, encrypted bytes by id. Returns the ids that the node had already. Raises: Full (it may have
        stored some), Unreachable and others."""
        self._writes += 1
        try:
            if is_prompt:
                return await self._call_once(partial(self._write, chunks, DISK_SECONDS))
            return await self._call(partial(self._write, chunks, WRITE_TIMEOUT_SECONDS))
        finally:
            self._writes -= 1

    async def _write(
        self, chunks: Mapping[bytes, memoryview], timeout_seconds: float, connection: DataConnection, handle: int
    ) -> set[bytes]:
        if len(chunks) == 1:
            ((id_, encrypted),) = chunks.items()
            was_there = await self._shared.write(connection, handle, id_, encrypted, timeout_seconds)
            if was_there is not None:
                return {id_} if was_there else set()
        return await write_bundle(connection, handle, chunks, timeout_seconds)

    async def _call_once[Answer](self, ask: Callable[[DataConnection, int], Awaitable[Answer]]) -> Answer:
        """Raises: Unreachable, after which the node is skipped."""
        with contextlib.suppress(*NODE_FAILURES, TimeoutError):
            async with asyncio.timeout(INDEX_SECONDS):
                opened = await self._open()
            return await ask(*opened)
        self.skipped_until = asyncio.get_running_loop().time() + SKIP_SECONDS
        raise Unreachable(f"{self._node.address} does not answer")

    async def _call[Answer](self, ask: Callable[[DataConnection, int], Awaitable[Answer]]) -> Answer:
        """A call with the handle of this connection. A node that stays away is asked once in a while only."""
        now = asyncio.get_running_loop().time
        tries = DIAL_TRIES if now() >= self._silent_until else 1
        patience_seconds = RESTART_SECONDS if self._locate and tries > 1 else 0.0
        pause, failed_at = Backoff(0.2, 3.0), math.inf
        for attempt in itertools.count(1):
            try:
                answer = await ask(*await self._open())
            except Unreachable:
                failed_at = min(failed_at, now())
                if attempt >= tries and now() >= failed_at + patience_seconds:
                    self._silent_until = now() + SILENT_SECONDS
                    raise
                await asyncio.sleep(pause.next())
                await self._relocate()
            else:
                self._silent_until = self.skipped_until = 0.0
                return answer
        raise AssertionError("the loop ends by return or raise")

    async def _relocate(self) -> None:
        if self._locate is not None:
            with contextlib.suppress(CollectiveError):
                by_address = {node.address: node for node in await self._locate()}
                self._node = by_address.get(self._node.address, self._node)

    async def _open(self) -> tuple[DataConnection, int]:
        async with self._gate:
            if self.connection is None or self.connection.is_closed:
                connection = await dial_node(self._dial, parse_address(self._node.address), self._node.lane_addresses)
                shown = lane_pb2.PresentRequest(signed_ticket=self._signed_ticket)
                try:
                    self._handle = (await PRESENT.ask(connection, shown, 10)).handle
                    self.connection = connection
                finally:
                    # late, or cancelled: other uploads would use it without a handle
                    if self.connection is not connection:
                        connection.abort(Unreachable("the node was not shown the ticket"))
            return self.connection, self._handle

    async def close(self) -> None:
        self._shared.close()
        if self.connection is not None:
            await self.connection.close()
