"""Opens data connections over one of a component's paths, and records the result in the table of paths."""

import asyncio
import math
import socket
import ssl
from collections.abc import Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import Any

from collective.core.address import FederatedAddress
from collective.core.buffers import BufferPool
from collective.core.clock import Clock
from collective.core.errors import Refused, Unreachable
from collective.core.observe import SILENT
from collective.identity import Credentials, TrustStore
from collective.net.data.connection import ConnectionContext, DataConnection
from collective.net.data.limits import DEFAULT_LIMITS, SHUTDOWN_SECONDS, SPARE_BYTES
from collective.net.data.responses import DataCaller, DataHandler
from collective.net.endpoints import join_host_port, numeric_address, parse_host_port
from collective.net.host_names import HOST_NAMES, is_unanswered, result_of
from collective.net.packet_size import shake_hands
from collective.net.paths.connector import indirect_kind
from collective.net.paths.table import PathTable, PeerPaths
from collective.net.racing import first_to_succeed
from collective.net.tls import client_context, dns_silence, handshake_error, keep_socket_alive, stalled_handshake

DIAL_ROUND_TRIPS = 3  # TCP, TLS, hello
CONNECT_SECONDS = 5.0  # once TCP has connected, the round trips are added: a full buffer makes each take seconds
# For indirect paths, where a home may have to dial its reverse connection anew first; and for dials after which nothing
# else is tried, which have to work on a link so full that a round trip takes two seconds.
PATIENT_SECONDS = 9.0
THIS_MACHINE = frozenset({"127.0.0.1", "::1"})  # loopback: no link can fail, so silence is not watched
LIMITS = replace(DEFAULT_LIMITS, idle_seconds=math.inf)  # it is for the server to close what is idle
CONTEXTS_KEPT = 4  # a process dials as one component, and with another certificate after a renewal


@dataclass(frozen=True)
class Dialer:
    """Opens data connections to components of any member, as the component that `credentials` belong to."""

    credentials: Credentials
    trust: TrustStore
    paths: PathTable
    clock: Clock
    timeout_seconds: float = CONNECT_SECONDS

    async def __call__(
        self, address: FederatedAddress, place: str, handlers: Mapping[int, DataHandler] | None = None
    ) -> DataConnection:
        """Connect to a component at one of its places; `handlers` answer what it asks. Raises: Unreachable, Refused (it
        is not trusted, or not the coordinator that is meant)."""
        self.trust.check_may_call(address.domain)
        ways = self.paths.to(address)
        is_patient = ways.is_indirect(place) or self.paths.is_last_resort(address)
        seconds = max(self.timeout_seconds, PATIENT_SECONDS) if is_patient else self.timeout_seconds
        dial = _Dial(self, ways, place, seconds, partial(self._side, address, place, handlers or {}))
        try:
            connection = await dial.run()
        except (OSError, Unreachable, Refused) as error:  # OSError: also errors of TLS, and timeouts
            ways.failed(place)
            # uvloop ends a handshake that takes too long with ConnectionAbortedError
            if not isinstance(error, TimeoutError | ConnectionAbortedError) and not is_unanswered(error):
                ways.note_stall(place, None)
            if isinstance(error, OSError):
                raise ways.stall(place) or handshake_error(error, dial.who) from error
            raise
        ways.note_stall(place, None)
        ways.answered(place, connection.round_trip_seconds)
        return connection

    def _side(self, address: FederatedAddress, place: str, handlers: Mapping[int, DataHandler]) -> ConnectionContext:
        """For one connection."""
        memory = BufferPool(SPARE_BYTES)

        def admit(connection: DataConnection, caller: DataCaller) -> None:
            if caller.peer.address != address:
                kind = Refused if address.local_part == "coord" else Unreachable  # a node registers its new address
                raise kind(f"{caller.seen_address} is {caller.peer.address}, not {address}")

        def ended(connection: DataConnection) -> None:
            memory.clear()
            if connection.is_silent:
                self.paths.to(address).failed(place)
            elif connection.was_closed_by_peer and address.local_part == "coord":  # as when that process ends
                self.paths.lost(address.domain)

        return ConnectionContext(self.trust, self.clock, LIMITS, SILENT, handlers, memory, admit, ended)


class _Dial:
    """One dial at one place; `seconds` for each of its steps. For a host name whole handshakes race: over one address
    family TCP may connect, and large packets get lost."""

    def __init__(
        self, dialer: Dialer, ways: PeerPaths, place: str, seconds: float, side: Callable[[], ConnectionContext]
    ) -> None:
        self._dialer, self._ways, self._place, self._seconds, self._side = dialer, ways, place, seconds, side
        self._is_indirect = ways.is_indirect(place)
        self._host, self._port = (place, 0) if indirect_kind(place) else parse_host_port(place)
        self.who = f"{ways.peer} through other homes" if self._is_indirect else f"{ways.peer} at {place}"

    async def run(self) -> DataConnection:
        """Raises: OSError, Unreachable, Refused."""
        if indirect_kind(self._place) or numeric_address(self._host):
            self._ways.note_stall(self._place, None)
            return await self._connect(self._place)
        self._ways.note_stall(self._place, dns_silence(self.who))
        async with asyncio.timeout(self._seconds):
            attempts = self._attempts(known := await HOST_NAMES.addresses(self._host))
        self._ways.note_stall(self._place, None)
        if lookup := HOST_NAMES.under_way(self._host):
            attempts.append(partial(self._connect_if_moved, lookup, known))
        return await first_to_succeed(attempts, self._give_up)

    def _attempts(self, addresses: Iterable[str]) -> list[Callable[[], Coroutine[Any, Any, DataConnection]]]:
        return [partial(self._connect, join_host_port(one, self._port)) for one in addresses]

    async def _connect_if_moved(self, lookup: asyncio.Task[list[str]], tried: list[str]) -> DataConnection:
        async with asyncio.timeout(self._seconds):
            new = [one for one in await result_of(lookup) if one not in tried]
        if not new:
            raise Unreachable(f"{self.who} has no other address")
        return await first_to_succeed(self._attempts(new), self._give_up)

    async def _connect(self, target: str) -> DataConnection:
        loop = asyncio.get_running_loop()
        began = loop.time()
        async with asyncio.timeout(self._seconds):
            opened = await self._dialer.paths.connector.open(self._ways.peer, target)
        round_trip_seconds = loop.time() - began
        if not self._is_indirect:
            self._ways.note_stall(self._place, stalled_handshake(self.who))
        async with asyncio.timeout_at(began + self._seconds + DIAL_ROUND_TRIPS * round_trip_seconds):
            if self._is_indirect or self._host in THIS_MACHINE:
                return await self._greet(opened)
            return await shake_hands(opened, parse_host_port(target), round_trip_seconds, self._greet, self._give_up)

    async def _greet(self, opened: socket.socket) -> DataConnection:
        is_elsewhere = self._is_indirect or self._host not in THIS_MACHINE
        is_proxied, credentials = self._ways.is_local_proxy(self._place), self._dialer.credentials
        connection = DataConnection(self._side(), notices_silence=is_elsewhere, is_proxied=is_proxied)
        connection.tries_full_packet = is_elsewhere and not self._is_indirect
        try:
            keep_socket_alive(opened)
            await asyncio.get_running_loop().create_connection(
                lambda: connection,
                sock=opened,
                server_hostname=self._host,
                ssl=_context_of(credentials, credentials.chain_pem),
                ssl_handshake_timeout=self._seconds,
                ssl_shutdown_timeout=SHUTDOWN_SECONDS,
            )
            await connection.greeted()
        except BaseException:
            self._give_up(connection)
            raise
        return connection

    def _give_up(self, connection: DataConnection) -> None:
        connection.abort(Unreachable(f"{self.who} was given up"))


@lru_cache(CONTEXTS_KEPT)
def _context_of(credentials: Credentials, chain_pem: bytes) -> ssl.SSLContext:
    """Kept for each certificate (`chain_pem`): made anew for each dial it was most of the dial's work."""
    return client_context(credentials)
