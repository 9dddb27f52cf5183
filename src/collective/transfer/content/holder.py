"""One holder of a version as a reader sees it: its ticket, the connections to its nodes, how quickly it answers.

The tickets of the two best holders are fetched in advance, so that failover is quick. `routes` has the ways to a
holder's bytes.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from collective.chunks import HASH_BYTES, chunk_id, hash_segments
from collective.core.bounded_map import BoundedMap
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Corrupt, NotFound, Refused, Unreachable
from collective.core.layout import ENCRYPTED_SEGMENT_BYTES
from collective.identity.tickets import TICKET_SECONDS
from collective.transfer.content.routes import (
    BUSY_DISK_SECONDS,
    CALL_TIMEOUT_SECONDS,
    COORDINATOR,
    NodeRoute,
    StreamRoute,
    TicketedConnection,
    WantedSegments,
)
from collective.transfer.content.ticket_client import RpcTicketProvider
from collective.transfer.content.upload import TICKETS_TRIED
from collective.transfer.peers.connection_pool import ConnectionPool
from collective.wire import control_pb2, feed_pb2, lane_pb2

SMALL_SEGMENTS = 4
HASHES_BYTES = 128 * HASH_BYTES  # the longest hash list, of a chunk of 8 MiB
RENEW_BEFORE_SECONDS = 300.0  # half of a ticket's time, so that a reader can do without the coordinator for as long
ENDING_SECONDS = 5.0  # a ticket that ends so soon is shown to no node
RENEW_AGAIN_SECONDS = 20.0  # after the coordinator did not answer
FRESH_SECONDS = 1.0  # a ticket's list of nodes is trusted for so long, however many chunks are missing
NODES_PER_HOLDER = 32
HEDGE_LEAST_SECONDS = 0.3
HEDGE_MOST_SECONDS = 1.5
HEDGE_FACTOR = 6.0
PLACED_CHUNKS_KEPT = 4096  # chunks whose route is remembered


class VersionFacts(Protocol):
    """What a download needs to know of a version."""

    def layout(self, store_id: bytes, version_id: bytes) -> feed_pb2.Layout: ...

    def holders(self, store_id: bytes, version_id: bytes) -> list[str]: ...

    def partial_holders(self, store_id: bytes, version_id: bytes) -> list[str]: ...

    def page(self, name: bytes) -> bytes | None: ...

    def store_key(self, key_name: bytes) -> bytes | None: ...

    def may_read_here(self, store_id: bytes, now: float) -> bool: ...


def _reason_to_report(earlier: CollectiveError, later: CollectiveError) -> CollectiveError:
    """Combine the errors of two routes. A refusal wins, since that node may have the chunk. A relay's timeout follows
    the node's error, which is often its cause."""
    if isinstance(earlier, Unreachable) and isinstance(later, Unreachable) and later.message.startswith(COORDINATOR):
        return Unreachable(f"{earlier.message}, and relaying failed too ({later.message})", earlier.hint)
    return earlier if isinstance(earlier, Refused) else later


@dataclass(eq=False)
class Holder:
    """Reads encrypted segments of one version from one member. All calls raise CollectiveError kinds."""

    domain: str
    store_id: bytes
    version_id: bytes
    provider: RpcTicketProvider
    connections: ConnectionPool
    clock: Clock
    in_background: Callable[[Coroutine[object, object, None]], object] | None = None  # else reads wait for renewals
    latency_seconds: float = 0.05  # of a usual answer, smoothed
    opened: control_pb2.OpenVersionReply | None = None
    refuses_ticket: bool = False  # its last answer
    reported: set[bytes] = field(default_factory=set)  # chunks that it was asked to check
    _renew_at: float = 0.0  # wall
    _expires_at: float = 0.0  # wall
    _fresh_until: float = float("-inf")  # monotonic
    _opening: asyncio.Lock = field(default_factory=asyncio.Lock)
    _routes: Sequence[NodeRoute] = ()
    _holding: NodeRoute | None = None  # to the one of several nodes that has the first chunk, if the ticket says so
    _route: NodeRoute | None = None  # that led to the last bytes; None: gRPC did
    _route_of: dict[bytes, NodeRoute | None] = field(default_factory=lambda: BoundedMap(PLACED_CHUNKS_KEPT))  # by chunk
    _turn: int = 0

    @property
    def patience_seconds(self) -> float:
        """After so long without an answer another holder is asked too."""
        return min(max(HEDGE_LEAST_SECONDS, HEDGE_FACTOR * self.latency_seconds), HEDGE_MOST_SECONDS)

    @property
    def node_name(self) -> str:
        """Of the node that gave the last bytes, or that has the version by its ticket; else ""."""
        is_known = self._route_of or self._holding or sum(not route.is_relay for route in self._routes) == 1
        return self._route.node.address.partition("@")[0] if self._route is not None and is_known else ""

    @property
    def sender(self) -> str:
        """The address that gave the last bytes. Before the first ones the member: a read may wait for its ticket."""
        return self._route.node.address if self._route is not None and self._route_of else self.domain

    def shown(self, chunk_id: bytes, page_index: int) -> TicketedConnection | None:
        """A connection over which this chunk can be asked for at once; the coordinator's only while the node that
        has it cannot be reached."""
        route = self._route_of.get(chunk_id, self._route)
        if self.opened is None or route is None or self.clock.wall() >= self._renew_at:
            return None
        if not route.is_relay and (shown := route.shown(page_index)):
            return shown
        *direct, relay = self._routes
        unreached = [not one.node.lane_addresses or self.connections.why_relayed(one.node) for one in direct]
        is_relayed = any(unreached) if route.is_relay else all(unreached)
        return relay.shown(page_index) if relay.is_relay and is_relayed else None

    async def ready(self, *, with_content: bool = False) -> control_pb2.OpenVersionReply:
        """The reply that has a valid ticket; `with_content` applies to the first request only. A ticket is renewed long
        before it expires, and stays in use during the renewal and while that fails."""
        if self.opened is not None:
            if (now := self.clock.wall()) < self._renew_at:
                return self.opened
            if self.in_background is not None and now < self._ends():
                self._postpone_renewal()
                self.in_background(self._renew(self.opened))
                return self.opened
        return await self._replace(self.opened, with_content=with_content)

    async def _renew(self, old: control_pb2.OpenVersionReply) -> None:
        try:
            await self._replace(old)
        except CollectiveError:
            self.opened = None  # the next read asks again, and gets the error

    def _postpone_renewal(self) -> None:
        self._renew_at = min(self.clock.wall() + RENEW_AGAIN_SECONDS, self._ends())

    async def _replace(
        self, old: control_pb2.OpenVersionReply | None, *, with_content: bool = False
    ) -> control_pb2.OpenVersionReply:
        """A newer ticket than `old`; `old` itself if it is fresh, or still valid while the coordinator is away."""
        async with self._opening:
            is_fresh = self.opened is not old or self.clock.monotonic() < self._fresh_until
            if self.opened is not None and is_fresh and self.clock.wall() < self._renew_at:
                return self.opened
            try:
                opened = self.use(
                    await self.provider.open(
                        self.domain, self.store_id, self.version_id, with_content=with_content and self.opened is None
                    )
                )
            except Unreachable:
                if self.opened is None or self._ends() <= self.clock.wall():
                    raise
                self._postpone_renewal()
                opened = self.opened
            except NotFound:
                self.opened, self.refuses_ticket = None, True
                raise
            if not with_content:  # else it may have been prefetched minutes ago
                self._fresh_until = self.clock.monotonic() + FRESH_SECONDS
            return opened

    def use(self, opened: control_pb2.OpenVersionReply) -> control_pb2.OpenVersionReply:
        """Present this ticket from now on."""
        del opened.nodes[NODES_PER_HOLDER:]
        self.opened, self.refuses_ticket = opened, False
        self._routes = [NodeRoute(node, self.connections) for node in opened.nodes]
        named = (route for route in self._routes if route.node.address == opened.holding_node and not route.is_relay)
        self._holding = next(named, None)
        self._route = self._holding or next(iter(self._routes), None)
        self._route_of.clear()
        now, ends = self.clock.wall(), opened.expires_milliseconds / 1000
        if ends - now < RENEW_BEFORE_SECONDS:  # even a prefetched one has more left: this clock is ahead
            ends = now + TICKET_SECONDS
        self._expires_at = ends
        self._renew_at = min(max(ends - RENEW_BEFORE_SECONDS, (now + ends) / 2), self._ends())
        return opened

    def _all_routes(self, opened: control_pb2.OpenVersionReply, chunk_id: bytes) -> Iterator[NodeRoute | StreamRoute]:
        """The routes in the order to try them: nodes, the likeliest first; the coordinator's relay; gRPC."""
        last = self._route_of.get(chunk_id, self._route)
        yield from sorted(self._routes, key=lambda one: (one.is_relay, one is not last, one is not self._holding))
        if not self.connections.is_last_resort(opened.nodes[-1].address):
            yield StreamRoute(partial(self.provider.read_segments, self.domain), opened)

    def _ends(self) -> float:
        """When the ticket is no longer usable (wall clock)."""
        return self._expires_at - ENDING_SECONDS if self.opened is not None else 0.0

    async def read(
        self,
        chunk_id: bytes,
        page_index: int,
        page: bytes,
        first: int,
        count: int,
        into: memoryview,
        *,
        hashes: bool,
        check: bool = False,
        salvage: bool = False,
        timeout_seconds: float = CALL_TIMEOUT_SECONDS,
    ) -> tuple[int, int]:
        """Read `count` encrypted segments from `first` on, after the hash list if `hashes`: (hash bytes, all bytes).
        `page`: the one that lists the chunk. `check` and `salvage` serve `check` and `read_verified`."""
        turn = 0
        if count > SMALL_SEGMENTS:  # what is small needs no second connection
            turn, self._turn = self._turn, self._turn + 1
        request = lane_pb2.ReadRequest(
            chunk_id=chunk_id,
            first_segment=first,
            segment_count=count,
            with_hashes=hashes,
            check=check,
            salvage=salvage,
        )
        wanted = WantedSegments(request, page_index, page, turn, self.ticket, timeout_seconds)
        for _ in range(TICKETS_TRIED - 1):
            opened = await self.ready()
            try:
                return await self._read(opened, wanted, into)
            except Refused:  # the ticket ended or was voided; whether the right did, the coordinator says
                continue
            except NotFound:  # the chunk may have moved to a node that was added after the ticket was issued
                asked = {node.address for node in opened.nodes}
                if asked.issuperset(node.address for node in (await self._replace(opened)).nodes):
                    raise
        return await self._read(await self.ready(), wanted, into)

    async def read_verified(
        self, id_: bytes, page_index: int, page: bytes, segment: int, *, salvage: bool = False, check: bool = False
    ) -> tuple[bytes, memoryview]:
        """The hash list and one encrypted segment, compared with the chunk's id. `salvage`: also of a chunk that is set
        aside there. `check`: the holder first verifies the whole chunk. Raises: Corrupt if they do not match."""
        buffer = memoryview(bytearray(HASHES_BYTES + ENCRYPTED_SEGMENT_BYTES))
        read = partial(self.read, check=True, timeout_seconds=BUSY_DISK_SECONDS) if check else self.read
        listed, got = await read(id_, page_index, page, segment, 1, buffer, hashes=True, salvage=salvage)
        hashes, encrypted = bytes(buffer[:listed]), buffer[listed:got]
        wanted = hashes[segment * HASH_BYTES : (segment + 1) * HASH_BYTES]
        if chunk_id(hashes) != id_ or hash_segments(encrypted) != wanted:
            raise Corrupt(f"segment {segment} is not the one that was encrypted")
        return hashes, encrypted

    async def check(self, chunk_id: bytes, page_index: int, page: bytes) -> None:
        """Have it verify a chunk on its disk. Raises: Corrupt when it was broken, and is set aside now."""
        buffer = memoryview(bytearray(ENCRYPTED_SEGMENT_BYTES))
        await self.read(chunk_id, page_index, page, 0, 1, buffer, hashes=False, check=True)

    async def _read(
        self, opened: control_pb2.OpenVersionReply, wanted: WantedSegments, into: memoryview
    ) -> tuple[int, int]:
        """By the first route that leads there. Raises: Refused when one of them refused the ticket."""
        if not opened.nodes:
            self.opened = None  # they register within seconds, and the ticket would last for minutes
            raise Unreachable(f"{self.domain} has no storage node at the moment")
        reasons: list[CollectiveError] = [NotFound(f"{self.domain} does not have that chunk")]
        unreached = needs_relay = False
        for route in self._all_routes(opened, wanted.request.chunk_id):
            if route.is_relay and not unreached:
                break  # the nodes themselves have answered
            if needs_relay and not route.is_relay:
                continue  # each would cost a round trip, and the coordinator asks them anyway
            began = self.clock.monotonic()
            try:
                got = await route.read(wanted, into)
            except (NotFound, Refused, Unreachable) as error:
                if isinstance(error, Refused) and opened is self.opened:  # else another read has a new one
                    self.opened = None
                unreached = isinstance(error, Unreachable) or (unreached and not route.is_relay)
                needs_relay |= route is self._holding and isinstance(error, Unreachable)
                reasons = [_reason_to_report(reasons[0], error.bare())]
                continue
            self.answered(began)
            if opened is self.opened:
                self._route = route if isinstance(route, NodeRoute) else None
                self._route_of[wanted.request.chunk_id] = self._route
            return got
        raise reasons.pop()  # a variable that refers to it would keep this frame, and so the reader's memory

    def expect_round_trip(self) -> None:
        """No answer is quicker than the line, even before the first one was timed."""
        if connection := self.connections.opened(COORDINATOR + self.domain):
            self.latency_seconds = max(self.latency_seconds, connection.round_trip_seconds or 0.0)

    def answered(self, began: float) -> None:
        """The answer to a read that began then (monotonic) has arrived."""
        self.latency_seconds += 0.2 * (self.clock.monotonic() - began - self.latency_seconds)

    def ticket(self) -> lane_pb2.PresentRequest:
        """The request that shows the ticket to a node. Raises: Refused when another read found that it ended."""
        if self.opened is None:
            raise Refused("the ticket has ended", "it is asked for anew")
        layout: feed_pb2.Layout = self.opened.layout
        return lane_pb2.PresentRequest(
            signed_ticket=self.opened.signed_ticket,
            size_bytes=layout.size_bytes,
            chunk_size_bytes=layout.chunk_size_bytes,
            coding_k=layout.coding.k,
            coding_m=layout.coding.m,
            pages=layout.pages,
        )


async def salvage_segment(
    failures: dict[Holder, CollectiveError], place: tuple[bytes, int, bytes], segment: int
) -> tuple[Holder, bytes, memoryview] | None:
    """One segment of a chunk that no holder gave whole: who has it intact, the hash list, and its encrypted bytes.

    Asks the holders in `failures` whose copy is broken or absent. One that fails otherwise gets that error there, and
    is not asked again. `place`: the chunk's id, and the index and content of its page.
    """
    for holder, failure in failures.items():
        if isinstance(failure, Corrupt | NotFound):
            try:
                return holder, *await holder.read_verified(*place, segment, salvage=True)
            except Corrupt, NotFound:
                continue
            except CollectiveError as error:
                failures[holder] = error.bare()
    return None
