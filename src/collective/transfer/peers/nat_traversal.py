"""NAT traversal: the indirect paths to a member, which are tried after the addresses that it reported.

    waiting/calls      the member keeps a reverse connection to this home, and dials back    (reverse_server)
    both-dial/calls    hole punching, at addresses that a third home sends to both           (reverse_client)
    forwarded/calls    a third home forwards the bytes, which costs its upload               (reverse_client)

`…/data` and `…/node` lead to the member's other ports. TLS proves who is at the other end. Mounts and commands of this
machine use these paths through the coordinator's local proxies.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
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
from collective.transfer.peers.reverse_client import CALL_SECONDS, ReverseClient
from collective.transfer.peers.reverse_server import ReverseServer
from collective.wire import feed_pb2, lane_pb2

KINDS = ("waiting", "both-dial", "forwarded")
INDIRECT_KINDS = frozenset({*KINDS, LOCAL_PROXY})
PORTS = {"calls": lane_pb2.LINE_CALLS, "data": lane_pb2.LINE_DATA, "node": lane_pb2.LINE_NODE}
FIRST_PAUSE_SECONDS = 2.0
LAST_PAUSE_SECONDS = {"both-dial": 600.0, "forwarded": 8.0}  # routers that pick ports at random go on doing so
HEAD_START_SECONDS = 0.75  # a forwarded connection waits so long for hole punching

Ask = Callable[[str, lane_pb2.LinePort.ValueType], Awaitable[socket.socket]]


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
    _rests: dict[tuple[str, str], tuple[Backoff, str]] = field(default_factory=dict)  # member, place -> until when, why
    _rests_with: int = 0  # `client.made` when they failed

    def __post_init__(self) -> None:
        self.connector.add("waiting", lambda peer, place: self.server.open(peer.domain, _port(place)))
        self.connector.add("both-dial", partial(self._unless_resting, self._punch_hole))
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

    async def _best(self, peer: FederatedAddress, place: str) -> socket.socket:
        """Open a connection of whichever kind succeeds first."""
        port = place.partition("/")[2]
        attempts = [partial(self.connector.open, peer, f"{kind}/{port}") for kind in KINDS]
        return await first_to_succeed(attempts, socket.socket.close)

    async def _punch_hole(self, member: str, port: lane_pb2.LinePort.ValueType) -> socket.socket:
        """With a third home, which sees the ports that the routers chose. While there is none, the two exchange their
        own ports over a connection that they punched before."""
        try:
            return await self.client.punch_hole_to(member, port)
        except Unreachable:
            known = [one for one in self.connections(member) if one.answers(PUNCH_HOLE_ALONE.number)]
            if not known or self.client.members or self.server.has(member):  # these may not be punched ones
                raise
        connection = max(known, key=lambda one: one.heard_at)
        host = parse_host_port(connection.peer_place)[0]
        request = lane_pb2.PunchRequest(port=port, source_port=free_port())
        reply = await PUNCH_HOLE_ALONE.ask(connection, request, CALL_SECONDS)
        return await punch_hole(request.source_port, *public_place(host, reply.source_port))

    async def _forwarded(self, peer: FederatedAddress, place: str) -> socket.socket:
        opened = await self._unless_resting(self.client.forward_to, peer, place)
        with closing_on_error(opened):
            punching = peer.domain, f"both-dial/{place.partition('/')[2]}"
            if self._rest(punching)[0].until <= self.clock.monotonic():
                await asyncio.sleep(HEAD_START_SECONDS)
                self._failed(punching, "both homes dialled, and did not meet soon")
        return opened

    async def _unless_resting(self, ask: Ask, peer: FederatedAddress, place: str) -> socket.socket:
        """Ask other homes for a connection, unless they failed to open one a moment ago."""
        key = peer.domain, place
        pause, reason = self._rest(key)
        if self.clock.monotonic() < pause.until:
            raise Unreachable(reason)
        try:
            opened = await ask(peer.domain, _port(place))
        except CollectiveError as error:
            self._failed(key, error.message)
            raise
        self._rests.pop(key, None)
        return opened

    def _failed(self, key: tuple[str, str], reason: str) -> None:
        pause, _ = self._rest(key)
        pause.begin(self.clock.monotonic())
        self._rests[key] = pause, reason

    def _rest(self, key: tuple[str, str]) -> tuple[Backoff, str]:
        """The pause in which a place is not asked for, and why."""
        if self._rests_with != self.client.made:
            self._rests_with = self.client.made
            self._rests.clear()
        last_seconds = LAST_PAUSE_SECONDS[key[1].partition("/")[0]]
        return self._rests.get(key) or (Backoff(FIRST_PAUSE_SECONDS, last_seconds), "")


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
