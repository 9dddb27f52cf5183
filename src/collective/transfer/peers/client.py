"""Calls other members' coordinators.

a data connection is open, or opens                asked there; when it falls silent or breaks, over another path
none opens soon, to a home of an earlier release   asked by gRPC, where it connects first
the home does not know the call there              the same

The pool chooses the paths of data connections, and notices silence.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial

from google.protobuf.message import Message

from collective.core.address import FederatedAddress
from collective.core.errors import CollectiveError, Unreachable
from collective.core.late_imports import import_failure
from collective.core.sizes import KIB
from collective.net.calls import BodyMethod, PeerMethod
from collective.net.data.connection import DataConnection
from collective.net.data.dial import Dialer
from collective.net.data.frames import MAX_BODY_BYTES
from collective.net.endpoints import EVERYWHERE, join_host_port, kind_of_address, parse_host_port
from collective.net.paths.connector import indirect_kind, no_answer
from collective.net.paths.table import PathTable, host_of
from collective.transfer.peers.connection_pool import ConnectionPool
from collective.transfer.peers.directory import PeerDirectory
from collective.transfer.peers.nat_traversal import INDIRECT_KINDS, is_indirect
from collective.wire import control_pb2, feed_pb2
lazy from collective.net.rpc.client import Channels  # gRPC takes 20 MB, and most mounts never need it

type OpenChannels = Callable[[], Channels]  # an alias: `dataclass` would evaluate the annotation, and so load gRPC

LISTENS_EVERYWHERE = tuple(join_host_port(host, 0).removesuffix("0") for host in EVERYWHERE)
SMALL_BYTES = 64 * KIB  # what is larger goes over a connection of its own: small calls would wait behind it
OPENING_SECONDS = 1.0  # a port that does not answer at all holds a call up for so long, and rests then
REDIAL_SECONDS = 0.25  # between the dials of `call_if_connected`: a mount calls it for each new file
PATHS_TRIED = 3
LEAST_BYTES_PER_SECOND = 16 * KIB  # an eighth of what a line of 1 Mbit/s carries
SERVICE = "/collective.v1.Federation/"


@dataclass(frozen=True)
class PeerCalls:
    """Every call to another member's coordinator."""

    open_channels: OpenChannels
    peer_directory: PeerDirectory
    paths: PathTable
    connections: ConnectionPool
    _by_grpc: dict[str, str] = field(default_factory=dict)  # members that answered so last, and where
    _redial_at: dict[str, float] = field(default_factory=dict)  # by member, in the event loop's time

    @cached_property
    def channels(self) -> Channels:
        """Loads gRPC. Raises: Unreachable if that fails, so that a reader turns to other holders."""
        try:
            return self.open_channels()
        except Exception as error:
            if failure := import_failure(error):
                raise Unreachable(f"{failure.message}; {failure.hint}").local() from error  # logs drop a holder's hint
            raise

    async def close_channels(self) -> None:
        """End the calls by gRPC, if there were any."""
        if "channels" in vars(self):
            await self.channels.close()

    async def call[Request: Message, Reply: Message](
        self, domain: str, method: PeerMethod[Request, Reply], request: Request, timeout_seconds: float
    ) -> Reply:
        """One call; it may arrive twice when a path falls silent. The timeout grows by the time that a large request
        takes on a thin line. Raises: Unreachable, and what the peer raised."""
        timeout_seconds += max(0, request.ByteSize() - SMALL_BYTES) / LEAST_BYTES_PER_SECOND
        now = asyncio.get_running_loop().time
        deadline = now() + timeout_seconds
        reply = await self.call_by_data(domain, method, request, timeout_seconds)
        if reply is not None:
            return reply
        place, reply = await self.call_at(domain, self._grpc_places(domain), method, request, deadline - now())
        self._by_grpc[domain] = place
        return reply

    async def call_by_data[Request: Message, Reply: Message](
        self,
        domain: str,
        method: BodyMethod[Request, Reply],
        request: Request,
        timeout_seconds: float,
    ) -> Reply | None:
        """As `call`; None where it has to go by gRPC."""
        now = asyncio.get_running_loop().time
        deadline = now() + timeout_seconds
        size_bytes = request.ByteSize()
        is_large = size_bytes > SMALL_BYTES or (isinstance(method, PeerMethod) and method.is_large)
        turn = int(is_large)
        for left in reversed(range(PATHS_TRIED if size_bytes <= MAX_BODY_BYTES else 0)):
            connection = await self._connection(domain, turn, deadline - now())
            if connection is None or not connection.answers(method.number):
                break
            is_last = not left and self.paths.is_current(domain)
            try:
                # a frame that has begun is completed: after a mere stall a large one would cross the line twice
                reply = await method.ask(connection, request, deadline - now(), stays=is_last or is_large)
            except Unreachable:
                if is_last or not (connection.is_silent or connection.is_closed) or now() >= deadline:
                    raise
            else:
                self._by_grpc.pop(domain, None)
                self.connections.answered(f"coord@{domain}", turn, connection)
                return reply
        return None

    async def call_if_connected[Request: Message, Reply: Message](
        self, domain: str, method: BodyMethod[Request, Reply], request: Request, timeout_seconds: float
    ) -> Reply | None:
        """One call over the data connection that is open. None where the home does not know the method, or there is
        none: then one is opened for later calls. Raises: as `call`."""
        if self.connections.opened(f"coord@{domain}") is None:
            now = asyncio.get_running_loop().time()
            if now < self._redial_at.get(domain, now):
                return None
            self._redial_at[domain] = now + REDIAL_SECONDS
        connection = await self._opened_within(domain, 0, 0.0)
        if connection is None or not connection.answers(method.number):
            return None
        return await method.ask(connection, request, timeout_seconds, stays=False)

    async def call_at[Request: Message, Reply: Message](
        self,
        domain: str,
        places: Sequence[str],
        method: PeerMethod[Request, Reply],
        request: Request,
        timeout_seconds: float,
    ) -> tuple[str, Reply]:
        """One call by gRPC at whichever place connects first: the place, the reply. Raises as `call`."""
        now, coordinator = asyncio.get_running_loop().time, FederatedAddress("coord", domain)
        deadline = now() + timeout_seconds
        place = await self.channels.first_place(coordinator, places, timeout_seconds)
        name, seconds = SERVICE + method.name, deadline - now()
        return place, await self.channels.unary(coordinator, place, name, request, method.reply, seconds)

    async def stream[Reply: Message](
        self, domain: str, name: str, request: Message, reply_type: type[Reply], connect_seconds: float
    ) -> AsyncGenerator[Reply]:
        """A stream of answers by gRPC, until it ends. Raises as `call`."""
        coordinator = FederatedAddress("coord", domain)
        place = await self.channels.first_place(coordinator, self._grpc_places(domain), connect_seconds)
        async with contextlib.aclosing(
            self.channels.stream(coordinator, place, SERVICE + name, request, reply_type)
        ) as replies:
            async for reply in replies:
                yield reply

    def reached_at(self, domain: str) -> str:
        """The place where the member answers: its data port, or that for gRPC if it answers there alone; "" when it
        does not."""
        return self._by_grpc.get(domain) or self.paths.to(FederatedAddress("coord", domain)).in_use

    def heard(self, domain: str, *, answers: bool) -> None:
        """Gossip sees that a member answers, or that it does not any more."""
        self.peer_directory.heard(domain, answers=answers)
        if answers:
            self.connections.forgive(str(FederatedAddress("coord", domain)))

    async def _connection(self, domain: str, turn: int, timeout_seconds: float) -> DataConnection | None:
        """A data connection to the member's coordinator; None where gRPC may reach it. Raises: Unreachable, Refused."""
        soon_seconds = min(OPENING_SECONDS, timeout_seconds / 2)
        try:
            connection = await self._opened_within(domain, turn, soon_seconds)
        except CollectiveError:
            if not self.paths.is_current(domain):
                return None
            self._grpc_places(domain)  # where there is none, it says why
            raise
        if connection is None and self.paths.is_current(domain):
            connection = await self._opened_within(domain, turn, timeout_seconds - soon_seconds)
            if connection is None:
                helped = {end.grpc for end in self.peer_directory.endpoints(domain) if is_indirect(end)}
                direct = [place for place in self._grpc_places(domain) if place not in helped]
                peer = FederatedAddress("coord", domain)
                raise self.paths.to(peer).stall(*direct) or no_answer(peer, direct)
        return connection

    async def _opened_within(self, domain: str, turn: int, seconds: float) -> DataConnection | None:
        """As `ConnectionPool.soon`."""
        places = partial(self.all_places, domain)
        return await self.connections.soon(str(FederatedAddress("coord", domain)), places, seconds, turn)

    def all_places(self, domain: str) -> list[str]:
        """`places` and the ports for gRPC: where a router forwards those alone, indirect paths would be used."""
        known = self.places(domain)
        return [*known, *(end.grpc for end in known.values() if not is_indirect(end) and end.grpc not in known)]

    def places(self, domain: str) -> dict[str, feed_pb2.Endpoint]:
        """The addresses for data connections to the member, each with its endpoint: the data port or, while that does
        not answer, the gRPC port, which also accepts data connections except in earlier releases."""
        address = FederatedAddress("coord", domain)
        used, found = self.paths.to(address).in_use, {}
        for end in self.peer_directory.endpoints(domain):
            rests = self.connections.rests(str(address), end.lane) is not None
            found[end.grpc if not end.lane or used == end.grpc or (rests and not is_indirect(end)) else end.lane] = end
        return found

    def _grpc_places(self, domain: str) -> list[str]:
        """In the order of their paths. Raises: Unreachable (none is known, or may be used)."""
        places = self.places(domain)
        if not places:
            raise Unreachable(f"the address of {domain} is not known", "it will be known when it connects")
        ordered = self.paths.to(FederatedAddress("coord", domain)).order(list(places))
        if not ordered:
            raise Unreachable(f"every path to {domain} is out of use for a test")
        return [places[place].grpc for place in ordered]

    def located(self, domain: str, node: control_pb2.NodeLocation) -> control_pb2.NodeLocation:
        """The node's location with the addresses that this home can dial.

        A wildcard address (0.0.0.0) is replaced by the host at which the member answered. Over an indirect path, its
        LAN addresses are left out.
        """
        everywhere = any(place.startswith(LISTENS_EVERYWHERE) for place in node.lane_addresses)
        is_coordinator = node.address.startswith("coord@")
        answered = self.reached_at(domain)
        kind = indirect_kind(answered) or self.paths.kinds_of(domain).get(host_of(answered), ("",))[0]
        is_helped = kind in INDIRECT_KINDS
        if not everywhere and not is_helped and not is_coordinator:
            return node  # fast path: this runs for each file that is opened
        addresses = list(node.lane_addresses)
        if is_helped and not is_coordinator:  # its LAN addresses cannot be reached from here
            reported = [place for place in addresses if not place.startswith(LISTENS_EVERYWHERE)]
            addresses = [place for place in reported if kind_of_address(host_of(place)) != "lan"]
        elif answered and not is_helped and everywhere:
            addresses = [_elsewhere(place, host_of(answered).strip("[]")) for place in addresses]
        if is_coordinator:
            if used := self.paths.to_address(node.address).in_use:
                addresses.append(used)  # it may be the port for gRPC, where the router forwards that one alone
            addresses += [end.lane for end in self.peer_directory.endpoints(domain) if is_indirect(end)]
        return control_pb2.NodeLocation(address=node.address, lane_addresses=dict.fromkeys(addresses))


def open_peer_calls(dial: Dialer, peer_directory: PeerDirectory, connections: ConnectionPool) -> PeerCalls:
    """As the component that dials."""

    def open_channels() -> Channels:
        return Channels(dial.credentials, dial.trust, dial.paths.connector)

    return PeerCalls(open_channels, peer_directory, dial.paths, connections)


def _elsewhere(place: str, host: str) -> str:
    """The address with a wildcard host replaced by `host`."""
    data_host, port = parse_host_port(place)
    return join_host_port(host, port) if data_host in EVERYWHERE else place
