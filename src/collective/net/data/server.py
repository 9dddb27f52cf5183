"""Accepts data connections.

A caller's certificate is judged after the handshake, and connections are counted by member; before that they are in the
bounds of `net/acceptor`.
"""

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping
from typing import cast

from collective.core.buffers import BufferPool
from collective.core.clock import Clock
from collective.core.errors import Full, Unreachable
from collective.core.observe import SILENT, Observer
from collective.core.rare_events import RareEvents
from collective.identity import Credentials, TrustStore
from collective.net.acceptor import Acceptor
from collective.net.data.arrivals import Arrivals
from collective.net.data.connection import ConnectionContext, DataConnection
from collective.net.data.guests import GuestService
from collective.net.data.limits import DEFAULT_LIMITS, SHUTDOWN_SECONDS, SPARE_BYTES, ConnectionLimits
from collective.net.data.responses import DataCaller, DataHandler
from collective.net.request_memory import ConnectionShare, RequestMemory
from collective.net.tls import keep_socket_alive, server_context

GRPC = "h2"  # ALPN protocol: gRPC clients name it, data connections name none


class DataServer:
    """Listens, authenticates callers by certificate, and answers with the handlers."""

    def __init__(
        self,
        credentials: Credentials,
        trust: TrustStore,
        handlers: Mapping[int, DataHandler],
        *,
        clock: Clock,
        limits: ConnectionLimits = DEFAULT_LIMITS,
        observer: Observer = SILENT,
        guests: GuestService | None = None,
        calls: Callable[[asyncio.Transport, str], Awaitable[None]] | None = None,
        arrivals: Arrivals | None = None,
    ) -> None:
        """`guests` answers callers without a certificate; None refuses them. `calls` takes over gRPC connections, with
        their source address. `arrivals`: connections that this home asked others to open."""
        self._calls = calls
        self._arrivals = arrivals
        self._credentials = credentials
        self._guests = guests
        self._context, self._chain_pem = self._tls(), credentials.chain_pem
        self._acceptor = Acceptor(self._greet, limits.greeting_seconds, clock, observer)
        self._open: dict[DataConnection, str] = {}  # -> the member that was let in, "" when it was refused
        self._requests = RequestMemory()
        events, memory = RareEvents(observer, clock), BufferPool(SPARE_BYTES)
        self._side = ConnectionContext(trust, clock, limits, events, handlers, memory, self._admit, self._open.pop)

    async def start(self, host: str, port: int) -> int:
        """Listen, at a further port if called again; the port bound. Raises: Misconfigured (in use, not ours)."""
        return await self._acceptor.open(host, port)

    def adopt(self, opened: socket.socket, whose: str) -> None:
        """Answer on a connection that was opened from here, as if it had been accepted from `whose` address."""
        self._acceptor.take(opened, whose)

    def connections_from(self, member: str) -> list[DataConnection]:
        """Of all its components, the oldest first."""
        return [connection for connection, whose in self._open.items() if whose == member]

    async def stop(self) -> None:
        """Stop listening, cut every connection, end every handler. Doing so twice is fine."""
        await self._acceptor.close()
        if self._guests is not None:
            await self._guests.close()
        connections = list(self._open)
        for connection in connections:
            connection.abort(Unreachable("the server stops"))
        for connection in connections:
            await connection.ended()

    async def _greet(self, arrived: socket.socket, address: str) -> None:
        """Hand a requested connection to the request that expects it; with any other, do the TLS handshake."""
        keep_socket_alive(arrived)
        if self._arrivals is not None and await self._arrivals.claim(arrived):
            return
        if self._chain_pem is not self._credentials.chain_pem:  # renewed
            self._context, self._chain_pem = self._tls(), self._credentials.chain_pem
        transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
            lambda: _Handshake(self._hand_over), arrived, ssl=self._context, ssl_shutdown_timeout=SHUTDOWN_SECONDS
        )
        if self._calls is not None and _is_grpc(transport.get_extra_info("ssl_object")):
            await self._calls(transport, address)

    def _tls(self) -> ssl.SSLContext:
        context = server_context(self._credentials)
        if self._calls is not None:
            context.set_alpn_protocols([GRPC])
        return context

    def _hand_over(self, transport: asyncio.Transport) -> None:
        """The handshake shows what a connection is: gRPC, a caller without a certificate, or a data connection."""
        tls = transport.get_extra_info("ssl_object")
        if self._calls is not None and _is_grpc(tls):
            transport.pause_reading()  # `_greet` passes it on
        elif self._guests is not None and tls.getpeercert(binary_form=True) is None:
            self._guests.take(transport)
        else:
            connection = DataConnection(self._side)
            self._open[connection] = ""
            transport.set_protocol(connection)
            connection.connection_made(transport)

    def _admit(self, connection: DataConnection, caller: DataCaller) -> ConnectionShare | None:
        """Count a connection whose peer is known. Raises: Full."""
        member, limits = caller.peer.member_domain, self._side.limits
        members = [other for other in self._open.values() if other]
        if members.count(member) >= limits.max_connections_per_member:
            raise Full(f"{member} has too many connections here", "close some")
        if len(members) >= limits.max_connections:
            raise Full("this home has too many connections", "try again later")
        self._open[connection] = member
        return self._requests.share(member) if member != self._side.trust.own_domain else None


class _Handshake(asyncio.Protocol):
    """A connection's protocol until TLS is set up. `done` is called before any byte is passed on."""

    def __init__(self, done: Callable[[asyncio.Transport], None]) -> None:
        self._done = done

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._done(cast(asyncio.Transport, transport))


def _is_grpc(tls: ssl.SSLObject) -> bool:
    return tls.selected_alpn_protocol() == GRPC
