"""NAT traversal: the indirect paths to a member, which are tried after the addresses that it reported.

    waiting/calls      the member keeps a reverse connection to this home, and dials back    (reverse_server)
    both-dial/calls    hole punching, at addresses that a third home sends to both           (reverse_client)
    forwarded/calls    a third home forwards the bytes, which costs its upload               (reverse_client)

`…/data` and `…/node` lead to the member's other ports. TLS proves who is at the other end. Mounts and commands of this
machine use these paths through the coordinator's local proxies.
"""

import asyncio
import socket
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from functools import partial

from collective.core.address import FederatedAddress
from collective.core.backoff import Backoff
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Unreachable
from collective.net.calls import PUNCH_HOLE_ALONE
from collective.net.data.connection import DataConnection
from collective.net.data.responses import DataCaller, DataHandler
from collective.net.endpoints import parse_host_port
from collective.net.paths.connector import LOCAL_PROXY, Connector
from collective.net.paths.hole_punching import free_port, public_place, punch_hole
from collective.net.racing import closing_on_error, first_to_succeed
from collective.transfer.peers.reverse_client import CALL_SECONDS, NEXT_PUNCH_SECONDS, ReverseClient
from collective.transfer.peers.reverse_server import ReverseServer
from collective.wire import feed_pb2, lane_pb2

KINDS = ("waiting", "both-dial", "forwarded")
INDIRECT_KINDS = frozenset({*KINDS, LOCAL_PROXY})
PORTS = {"calls": lane_pb2.LINE_CALLS, "data": lane_pb2.LINE_DATA, "node": lane_pb2.LINE_NODE}
FIRST_PAUSE_SECONDS = 2.0
LAST_PAUSE_SECONDS = 8.0
LAST_SKIP_SECONDS = 600.0  # of hole punching while forwarding works: routers that pick ports at random go on doing so
REMOVED_RELAY_SECONDS = 35.0  # two heartbeats, by which a member that missed the entry asks for it
HEAD_START_SECONDS = 0.75  # a forwarded connection waits so long for hole punching

Ask = Callable[[str, lane_pb2.LinePort.ValueType], Awaitable[socket.socket]]
_Key = tuple[str, str]  # member, place


def is_indirect(endpoint: feed_pb2.Endpoint) -> bool:
    """Whether connections to it go through other homes. Members do not report such endpoints of themselves."""
    return endpoint.type in INDIRECT_KINDS


def without_indirect(saved: Mapping[str, list[feed_pb2.Endpoint]]) -> dict[str, list[feed_pb2.Endpoint]]:
    """The peer directory that an earlier run saved, without that run's local proxies."""
    return {domain: [end for end in ends if not is_indirect(end)] for domain, ends in saved.items()}


@dataclass
class NatTraversal:
    """Opens the indirect connections of one coordinator. `connections`: its open ones to and from a member."""

    connector: Connector
    server: ReverseServer
    client: ReverseClient
    connections: Callable[[str], Sequence[DataConnection]]
    clock: Clock

    def __post_init__(self) -> None:
        self._backoffs = defaultdict[_Key, Backoff](partial(Backoff, FIRST_PAUSE_SECONDS, LAST_PAUSE_SECONDS))
        self._reasons: dict[_Key, str] = {}  # of the rests
        self._skips = defaultdict[_Key, Backoff](partial(Backoff, FIRST_PAUSE_SECONDS, LAST_SKIP_SECONDS))
        self._punching = Counter[_Key]()  # attempts under way
        self.connector.add("waiting", lambda peer, place: self.server.open(peer.domain, _port(place)))
        self.connector.add("both-dial", self._punched)
        self.connector.add("forwarded", self._forwarded)
        self.connector.add(LOCAL_PROXY, self._best)

    def endpoints(self) -> list[feed_pb2.Endpoint]:
        """Indirect endpoints, the same for every other member; whether one works shows when it is dialled."""
        return [feed_pb2.Endpoint(type=kind, grpc=f"{kind}/calls", lane=f"{kind}/data") for kind in KINDS]

    def for_other_processes(self, domain: str) -> feed_pb2.Endpoint:
        """The local proxies through which mounts and commands of this machine reach the member."""
        peer = FederatedAddress("coord", domain)
        return feed_pb2.Endpoint(
            type=LOCAL_PROXY,
            grpc=self.connector.target(peer, f"{LOCAL_PROXY}/calls"),
            lane=self.connector.target(peer, f"{LOCAL_PROXY}/data"),
        )

    def end_forwarded(self, removed: Set[str], members: Iterable[str]) -> None:
        """End the connections with these members that removed homes forward, once they have carried the removal.
        Heartbeats would go on over a path that takes no new connection."""
        if relays := {self.client.waited_at.pop(relay) for relay in removed & self.client.waited_at.keys()}:
            for connection in (one for member in members for one in self.connections(member)):
                if connection.peer_place in relays:
                    reason = Unreachable("the home in between was removed")
                    asyncio.get_running_loop().call_later(REMOVED_RELAY_SECONDS, connection.abort, reason)

    async def _best(self, peer: FederatedAddress, place: str) -> socket.socket:
        """Open a connection of whichever kind succeeds first."""
        port = place.partition("/")[2]
        attempts = [partial(self.connector.open, peer, f"{kind}/{port}") for kind in KINDS]
        return await first_to_succeed(attempts, socket.socket.close)

    async def _punched(self, peer: FederatedAddress, place: str) -> socket.socket:
        _port(place)  # nothing is noted of a place that is none
        key = peer.domain, place
        if self._is_skipped(key):
            raise Unreachable("both homes dialled, and did not meet soon")
        self._punching[key] += 1
        try:
            opened = await self._with_backoff(self._punch_hole, peer, place)
        finally:
            self._punching[key] -= 1
        self._skips.pop(key, None)
        return opened

    async def _punch_hole(self, member: str, port: lane_pb2.LinePort.ValueType) -> socket.socket:
        """First with a third home, which sees the ports that the routers chose."""
        attempts = [partial(self.client.punch_hole_to, member, port), partial(self._punch_hole_alone, member, port)]
        return await first_to_succeed(attempts, socket.socket.close, NEXT_PUNCH_SECONDS)

    async def _punch_hole_alone(self, member: str, port: lane_pb2.LinePort.ValueType) -> socket.socket:
        """The two exchange their own ports over a connection that they punched before."""
        known = [
            one
            for one in self.connections(member)
            if one.answers(PUNCH_HOLE_ALONE.number) and one.peer_place not in self.client.waited_at.values()
        ]
        if not known or self.server.has(member):
            raise Unreachable(f"there is no punched connection to {member}")
        connection = max(known, key=lambda one: one.heard_at)
        host = parse_host_port(connection.peer_place)[0]
        request = lane_pb2.PunchRequest(port=port, source_port=free_port())
        reply = await PUNCH_HOLE_ALONE.ask(connection, request, CALL_SECONDS)
        return await punch_hole(request.source_port, *public_place(host, reply.source_port))

    async def _forwarded(self, peer: FederatedAddress, place: str) -> socket.socket:
        punch = peer.domain, f"both-dial/{place.partition('/')[2]}"
        try:
            opened = await self._with_backoff(self.client.forward_to, peer, place)
        except CollectiveError:
            self._skips.pop(punch, None)
            raise
        with closing_on_error(opened):
            if not self._is_skipped(punch) and not self._is_backing_off(punch):
                await asyncio.sleep(HEAD_START_SECONDS)
                if self._punching[punch] and not self._is_skipped(punch):
                    self._skips[punch].begin(self.clock.monotonic())
        return opened

    async def _with_backoff(self, ask: Ask, peer: FederatedAddress, place: str) -> socket.socket:
        """Ask other homes for a connection, unless they failed to open one a moment ago."""
        key, port = (peer.domain, place), _port(place)
        if self._is_backing_off(key):
            raise Unreachable(self._reasons[key])
        try:
            opened = await ask(peer.domain, port)
        except CollectiveError as error:
            if not self._is_backing_off(key):  # attempts that fail together count once
                self._backoffs[key].begin(self.clock.monotonic())
                self._reasons[key] = error.message
            raise
        self._backoffs.pop(key, None)
        return opened

    def _is_backing_off(self, key: _Key) -> bool:
        """A rest ends early with a new reverse connection, and when the member is back."""
        return not self._backoffs[key].is_over(
            self.clock.monotonic(), (self.client.made, bool(self.connections(key[0])))
        )

    def _is_skipped(self, key: _Key) -> bool:
        return not self._skips[key].is_over(self.clock.monotonic(), self.client.made)


def punch_handlers(traversal: Callable[[], NatTraversal | None]) -> dict[int, DataHandler]:
    """For both ends of a connection between coordinators: of their two, only one may be a punched one."""

    async def answer(caller: DataCaller, request: lane_pb2.PunchRequest) -> lane_pb2.PunchReply:
        if (running := traversal()) is None:
            raise Unreachable("this home is starting or stopping")
        return running.client.punch_hole_alone(caller, request)

    return {PUNCH_HOLE_ALONE.number: PUNCH_HOLE_ALONE.answered_by(answer)}


def _port(place: str) -> lane_pb2.LinePort.ValueType:
    """Raises: Unreachable for a place that is none, as another member may tell it."""
    port = PORTS.get(place.partition("/")[2])
    if port is None:
        raise Unreachable(f"{place} is no place")
    return port
