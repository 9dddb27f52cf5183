"""Registers a node with its coordinator, which sends it the key for verifying tickets and renews its certificate."""

import asyncio
import math
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding

from collective.core.address import FederatedAddress
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Corrupt, Unreachable
from collective.core.observe import Observer
from collective.core.printable import printable
from collective.core.tasks import is_set_within
from collective.daemon.certificates import renew_if_ended, take_renewed
from collective.daemon.coordinator_calls import over_network
from collective.identity import Credentials, TrustStore, can_renew, is_due
from collective.identity.certificates import parse_certificate
from collective.identity.renewal import take_authorities
from collective.net.calls import REGISTER_NODE
from collective.net.data.connection import DataConnection
from collective.net.endpoints import EVERYWHERE, is_loopback, join_host_port, parse_host_port
from collective.net.listeners import own_address_towards
from collective.net.racing import first_to_succeed
from collective.transfer.nodes.ticket_sessions import NodePolicy
from collective.transfer.peers.dialing import Dial, dial_first
from collective.wire import control_pb2

RENEWAL_SECONDS = 10.0  # between two requests without a certificate, of which a coordinator answers few
REGISTER_SECONDS = 60.0  # at the latest; a connection that the coordinator closes is noticed at once
ADDRESS_SECONDS = 3.0  # between looks at this machine's address, after whose change the connection only falls silent
POLL_SECONDS = 10.0  # between registrations by gRPC, where no connection shows that the coordinator has restarted
RETRY_SECONDS = 0.3
PATIENCE_SECONDS = 5.0  # before a failure is logged: the coordinator may be starting too
TIMEOUT_SECONDS = 3.0

Places = Callable[[], Awaitable[Sequence[str]]]
"""Where the coordinator may be: HOST:PORT, the best first."""


def fixed_places(place: str) -> Places:
    """The one that a person named."""

    async def places() -> Sequence[str]:
        return [place]

    return places


@dataclass(frozen=True)
class Registration:
    """Keeps one node registered. `identity` is the folder with its certificates."""

    dial: Dial
    credentials: Credentials
    policy: NodePolicy
    trust: TrustStore
    identity: Path
    clock: Clock
    observer: Observer
    on_found: Callable[[str], None] = lambda place: None  # called with the one of the `places` that answered
    _reported: set[str] = field(default_factory=set)  # what does not work, each once

    @property
    def _coordinator(self) -> FederatedAddress:
        return FederatedAddress("coord", self.credentials.identity.member_domain)

    async def keep(self, request: control_pb2.RegisterNodeRequest, places: Places, host: str, port: int) -> None:
        """Register now and then, for ever. `host` and `port` are where the node listens."""
        registered, since, asked = False, self.clock.monotonic(), -math.inf
        while True:
            known = await places()
            if self.clock.monotonic() - asked >= RENEWAL_SECONDS and not can_renew(self.identity):
                asked = self.clock.monotonic()
                await self._renew_if_ended(known)
            try:
                place, connection = await self._registered(known, request, host, port)
            except CollectiveError as error:
                if registered:
                    self.observer.warning("node.coordinator_lost", reason=error.message)
                    since = self.clock.monotonic()
                elif self.clock.monotonic() - since >= PATIENCE_SECONDS:
                    self._report("node.not_registered", error.message, error.hint)
                registered = False
                await asyncio.sleep(RETRY_SECONDS)
                continue
            if not registered:
                self.observer.info("node.registered", coordinator=str(self._coordinator))
                self._reported.clear()
                if _is_hidden_from(host, place):
                    hint = f"start it with --lane 0.0.0.0:{port}"
                    self._report("node.not_reachable", f"its coordinator cannot reach it at {host}", hint)
            registered = True
            self.on_found(place if place in known else known[0])
            if connection is None:
                await asyncio.sleep(POLL_SECONDS)
                continue
            try:
                await self._until_due(connection, connection.peer_place or place, host, port)
            finally:  # a new connection shows the present certificate
                connection.abort(Unreachable("the node registers again"))

    async def _until_due(self, connection: DataConnection, coordinator: str, host: str, port: int) -> None:
        """Return when it is time to register again: at once if this machine has got another address."""
        own_place = partial(_published_data_address, host, port, coordinator)
        before = own_place()
        may_move = before != join_host_port(host, port)
        seconds = ADDRESS_SECONDS if may_move else REGISTER_SECONDS
        for _ in range(round(REGISTER_SECONDS / seconds)):
            if await is_set_within(connection.closed, seconds) or own_place() != before:
                return

    async def report_problem(self, places: Places, problem: CollectiveError) -> None:
        """Tell the coordinator why this node cannot serve, if it answers soon."""
        request = control_pb2.RegisterNodeRequest(
            problem=printable(problem.message), problem_hint=f"on its machine: {printable(problem.hint)}"
        )
        with suppress(CollectiveError, TimeoutError):
            async with asyncio.timeout(PATIENCE_SECONDS):
                connection = await dial_first(self.dial, self._coordinator, await places())
                try:
                    await REGISTER_NODE.ask(connection, request, TIMEOUT_SECONDS)
                finally:
                    connection.abort(Unreachable("the node does not start"))

    async def _registered(
        self, known: Sequence[str], request: control_pb2.RegisterNodeRequest, host: str, port: int
    ) -> tuple[str, DataConnection | None]:
        """Register at whichever place answers first: that place, and the connection, which is None for an earlier
        release whose data port is unknown. Raises: Unreachable, Refused."""
        grpc_ports: list[str] = []  # of earlier releases: they close a data connection after its handshake

        async def connect(place: str) -> tuple[str, DataConnection]:
            try:
                return place, await self.dial(self._coordinator, place)
            except Unreachable as error:
                if place in known and not isinstance(error.__cause__, OSError):
                    grpc_ports.append(place)
                raise

        def let_go(late: tuple[str, DataConnection]) -> None:
            late[1].abort(Unreachable("another place answered sooner"))

        places = map(parse_host_port, known)
        data_ports = [join_host_port(host, port + 1) for host, port in places]  # earlier releases answer there alone
        if not known:
            hint = "start the node with --coordinator HOST:PORT, or set node.coordinator_endpoint in node.json"
            raise Unreachable(f"no address of {self._coordinator} is known", hint)
        connection: DataConnection | None = None
        try:
            won = await first_to_succeed([partial(connect, place) for place in (*known, *data_ports)], dispose=let_go)
            place, connection = won
        except Unreachable:
            if not grpc_ports:
                raise
            place = grpc_ports[0]
        try:
            request.ClearField("endpoints")
            request.endpoints.add(type="lan", lane=_published_data_address(host, port, place))
            await self._register(connection, known, request)
        except BaseException:
            if connection is not None:
                connection.abort(Unreachable("the node was not registered"))
            raise
        return place, connection

    async def _renew_if_ended(self, places: Sequence[str]) -> None:
        try:
            if await renew_if_ended(self.credentials, self.identity, places, self.clock):
                self._renewed()
        except CollectiveError as error:
            self._report("certificate.not_renewed", error.message, error.hint)

    def _report(self, event: str, reason: str, hint: str) -> None:
        if reason not in self._reported:
            self.observer.warning(event, reason=reason, hint=hint)
        self._reported.add(reason)

    def _renewed(self) -> None:
        self.trust.set_root(self.credentials.root)
        self.observer.info("certificate.renewed", component=self.credentials.identity.address.local_part)

    async def _register(
        self, connection: DataConnection | None, known: Sequence[str], request: control_pb2.RegisterNodeRequest
    ) -> None:
        """Each answer brings the key and epoch that tickets are judged by, and newer certificates."""
        due = is_due(self.credentials.certificate, self.clock.wall())
        request.certificate = self.credentials.certificate.public_bytes(Encoding.DER) if due else b""
        if connection is not None and connection.answers(REGISTER_NODE.number):
            reply = await REGISTER_NODE.ask(connection, request, TIMEOUT_SECONDS)
        else:
            # a coordinator of an earlier release
            async with over_network(
                self.credentials, self.trust, known, TIMEOUT_SECONDS, service="Membership"
            ) as calls:
                reply = await calls.call(request, control_pb2.RegisterNodeReply, timeout_seconds=TIMEOUT_SECONDS)
        self.policy.update(_signing_key(reply.signing_certificate, self.credentials), reply.policy_epoch)
        take_authorities(self.identity, reply.root_certificate, reply.member_ca_certificate)
        if reply.certificate:
            take_renewed(self.credentials, self.identity, reply.certificate)
            self._renewed()
        if self.credentials.reload(self.identity):
            self._renewed()


def _published_data_address(host: str, port: int, coordinator: str) -> str:
    """The data address that the node advertises. One that listens on all addresses names the one from which it reaches
    its coordinator.

    On the coordinator's machine it names the wildcard address, which the coordinator resolves.
    """
    if host not in EVERYWHERE:
        return join_host_port(host, port)
    coordinator_host, coordinator_port = parse_host_port(coordinator)
    seen = own_address_towards(coordinator_host, coordinator_port)
    if seen is None or is_loopback(seen):
        seen = host
    return join_host_port(seen, port)


def _is_hidden_from(host: str, coordinator: str) -> bool:
    """Whether a node that listens on `host` cannot be dialled, since its coordinator is on another machine."""
    if not is_loopback(host):
        return False
    name, port = parse_host_port(coordinator)
    seen = own_address_towards(name, port)
    try:
        return seen is not None and seen != socket.getaddrinfo(name, port, type=socket.SOCK_DGRAM)[0][4][0]
    except OSError:
        return False


def _signing_key(certificate_der: bytes, credentials: Credentials) -> Ed25519PublicKey:
    """The key of a signing certificate that our own member CA issued. Raises: Corrupt."""
    certificate = parse_certificate(certificate_der, "the coordinator's signing certificate", credentials.member_ca)
    key = certificate.public_key()
    if not isinstance(key, Ed25519PublicKey):
        raise Corrupt("the coordinator's signing certificate holds no Ed25519 key")
    return key
