"""Moves the chunks of copies that a member has accepted: from this home's nodes, or on from other holders."""

import math
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from collective.catalog import MissingCopy
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Full, Refused, Unreachable
from collective.core.sizes import MIB, by_size
from collective.transfer.nodes.chunk_lists import Chunks, distinct
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.record import NodeRecord
from collective.transfer.replicas.forwarding import Forwarded, RemoteCopies
from collective.transfer.replicas.pacing import CopyPacer
from collective.wire import control_pb2, lane_pb2

PUSH_SECONDS, MOST_CHUNKS = 15.0, 256  # of a call to a node: each starts with two round trips, and shows as progress
FIRST_BYTES_PER_SECOND = 500_000  # assumed until a push was timed, and after one failed …
RESTED_BYTES_PER_SECOND = 4_500_000  # … and at most after a rest: that push ends in time on another path of 1 Mbit/s
TIMED_BYTES = 1 * MIB  # a smaller push takes the time of its round trips, so it only corrects a low estimate
RELAY_SECONDS = 600.0  # until a node that did not reach a member tries again itself


@dataclass(frozen=True)
class Copy:
    """One version on its way to a member."""

    missing: MissingCopy
    layout_hash: bytes
    pages: list[bytes]
    key_pages: list[bytes]
    chunks: Chunks
    lacking_bytes: int  # what the member lacks of them: of a large file that was edited, little


@dataclass(frozen=True)
class Push:
    """Accepted copies, for the nodes that `offer` names. `holding`: the own node of each chunk."""

    copies: Sequence[Copy]
    holding: dict[bytes, NodeRecord]
    offer: control_pb2.OfferCopyReply


@dataclass
class ChunkPusher:
    """Pushes to one member, in portions that suit the speed of the line."""

    nodes: NodeDirectory
    remote: RemoteCopies
    pacer: CopyPacer
    clock: Clock
    on_arrival: Callable[[], None]  # called when a chunk has got through
    _bytes_per_second: float = FIRST_BYTES_PER_SECOND  # of the last push
    _relays_until: dict[str, float] = field(default_factory=dict)  # by own node, in monotonic seconds

    def rest(self) -> None:
        """Nothing is pushed for a while, and the path may change meanwhile."""
        self._bytes_per_second = min(self._bytes_per_second, RESTED_BYTES_PER_SECOND)

    async def run(self, push: Push) -> AsyncIterator[int]:
        """Fill the member's nodes one after the other; yields how many bytes are there, each time more are."""
        wanted = dict(chunks_of(push.copies))
        for other in push.offer.other_nodes:
            there = control_pb2.OfferCopyReply(node=other, signed_ticket=push.offer.signed_ticket)
            yield sum(map(wanted.pop, await self.remote.arrived(there, [*wanted.items()])))
        while True:
            try:
                async for size_bytes in self._to_node(push, wanted):
                    yield size_bytes
                return
            except Full:
                if not push.offer.other_nodes:
                    raise
            for id_ in await self.remote.arrived(push.offer, [*wanted.items()]):
                del wanted[id_]
            push.offer.node.CopyFrom(push.offer.other_nodes.pop(0))

    async def _to_node(self, push: Push, wanted: dict[bytes, int]) -> AsyncIterator[int]:
        """Each of our nodes sends what it has of `wanted` (sizes by id); yields as `run`."""
        for node in self.nodes.all():
            left, has_asked = {id_: size for id_, size in wanted.items() if push.holding.get(id_) is node}, False
            while left:
                sent, some_were_there = await self._push_some(push, node, left)
                yield sum(map(left.pop, sent))
                # an edited file or a resumed copy: one question instead of a push for each portion
                if some_were_there and left and not has_asked:
                    has_asked = True
                    yield sum(map(left.pop, await self.remote.arrived(push.offer, [*left.items()])))
        elsewhere = [
            Forwarded((copy.missing.store_id, copy.missing.version_id), copy.pages, chunks)
            for copy in push.copies
            if (chunks := [chunk for chunk in copy.chunks if chunk[0] in wanted and chunk[0] not in push.holding])
        ]
        if elsewhere:
            with self.pacer.share():
                async for size_bytes in self.remote.send(elsewhere, push.offer):
                    self.on_arrival()
                    yield size_bytes

    async def _push_some(self, push: Push, node: NodeRecord, sizes: dict[bytes, int]) -> tuple[list[bytes], bool]:
        """Have a node send as many of the first chunks as the line carries in one call; their ids, and whether the
        member had some of them."""
        began = self.clock.monotonic()
        try:
            with self.pacer.share() as rate:
                speed = min(self._bytes_per_second, rate or math.inf)
                ids = next(by_size(sizes, sizes.__getitem__, int(speed * PUSH_SECONDS), MOST_CHUNKS))
                reply = await self._push_or_relay(push, node, [(id_, sizes[id_]) for id_ in ids], rate)
        except CollectiveError:
            self._bytes_per_second = FIRST_BYTES_PER_SECOND
            raise
        if reply.pushed_bytes:
            self.on_arrival()
        measured = reply.pushed_bytes / max(self.clock.monotonic() - began, 0.01)
        if reply.pushed_bytes >= TIMED_BYTES or self._bytes_per_second < min(measured, FIRST_BYTES_PER_SECOND):
            self._bytes_per_second = measured
        return ids, bool(reply.already_there)

    async def _push_or_relay(self, push: Push, node: NodeRecord, chunks: Chunks, rate: int) -> lane_pb2.PushReply:
        """A node on another machine cannot dial the tunnel, and may be outside the VPN: this process sends for it."""
        now, address = self.clock.monotonic, node.location().address
        if now() >= self._relays_until.get(address, -math.inf):
            request = lane_pb2.PushRequest(
                lane_addresses=push.offer.node.lane_addresses,
                node_address=push.offer.node.address,
                signed_ticket=push.offer.signed_ticket,
                chunk_ids=[id_ for id_, _ in chunks],
                bytes_per_second=rate,
            )
            try:
                return await self.nodes.client.push(node, request)
            except Unreachable, Refused:  # refused: another node has that address in this network
                if address == self.nodes.embedded.address:
                    raise
            self._relays_until[address] = now() + RELAY_SECONDS
        try:
            return await self.remote.relay(partial(self.nodes.client.read_chunk, node), chunks, push.offer)
        except CollectiveError:  # the node was not the cause
            self._relays_until.pop(address, None)
            raise


def chunks_of(copies: Sequence[Copy]) -> Chunks:
    return distinct(chunk for copy in copies for chunk in copy.chunks)
