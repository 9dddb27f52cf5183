"""Opens data connections (`open_data_connection`) and accepts them (`DataServer`).

A server judges the caller's certificate after the handshake, and counts connections by member; before that they are in
the bounds of `net/acceptor`. Both ends judge again whenever the trust store changes, and periodically because
certificates expire.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import lru_cache

from cryptography import x509

from collective.core.address import FederatedAddress
from collective.core.buffers import BufferPool
from collective.core.clock import Clock
from collective.core.errors import Full, Refused, Unreachable
from collective.core.observe import SILENT, Observer
from collective.core.rare_events import RareEvents
from collective.core.sizes import MIB
from collective.identity import Credentials, PeerIdentity, TrustStore
from collective.net.acceptor import Acceptor
from collective.net.data.arrivals import Arrivals
from collective.net.data.connection import DataConnection
from collective.net.data.guests import GuestService
from collective.net.data.limits import ConnectionLimits
from collective.net.data.responses import DataHandler
from collective.net.racing import open_socket
from collective.net.request_memory import ConnectionShare, RequestMemory
from collective.net.tls import client_context, handshake_error, server_context

CONNECT_SECONDS = 5.0
DEFAULT_LIMITS = ConnectionLimits()
SPARE_BYTES = 32 * MIB  # memory of answers, kept by a server for all its connections while it is used
SHUTDOWN_SECONDS = 1.0  # for the closing words of TLS
GRPC = "h2"  # in the ALPN of TLS: who calls by HTTP/2 names it, and who opens a data connection names nothing
CONTEXTS_KEPT = 4  # a process dials as one component, and with another certificate after a renewal


@lru_cache(CONTEXTS_KEPT)
def _context_of(credentials: Credentials, chain_pem: bytes) -> ssl.SSLContext:
    """Kept for each certificate (`chain_pem`): made anew for each dial it was most of the dial's work."""
    return client_context(credentials)


async def open_data_connection(
    host: str,
    port: int,
    *,
    credentials: Credentials,
    trust: TrustStore,
    clock: Clock,
    expected: FederatedAddress,
    handlers: Mapping[int, DataHandler] | None = None,
    limits: ConnectionLimits = DEFAULT_LIMITS,
    observer: Observer = SILENT,
    timeout_seconds: float = CONNECT_SECONDS,
    open_path: Callable[[], Awaitable[socket.socket]] | None = None,
    notices_silence: bool = False,
    on_ended: Callable[[DataConnection], None] = lambda connection: None,
) -> DataConnection:
    """Open a data connection to the component `expected`. Raises: Unreachable, Refused (it is another component, or not
    trusted).

    `open_path` yields the connection to use; without it the host is dialled. `notices_silence`: as DataConnection.
    """

    def judge(leaf: x509.Certificate, intermediates: Sequence[x509.Certificate]) -> PeerIdentity:
        identity = trust.verify(leaf, intermediates, now=clock.wall())
        if identity.address != expected:
            raise Refused(f"{host}:{port} is {identity.address}, not {expected}")
        return identity

    loop = asyncio.get_running_loop()

    def trust_changed() -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(connection.rejudge)

    def ended(connection: DataConnection) -> None:
        trust.unsubscribe(trust_changed)
        memory.clear()
        on_ended(connection)

    memory = BufferPool(SPARE_BYTES)
    connection = DataConnection(
        judge,
        handlers or {},
        limits,
        observer,
        on_closed=ended,
        memory=memory,
        closes_when_idle=False,
        notices_silence=notices_silence,
    )
    who = f"{expected} at {host}:{port}"
    trust.subscribe(trust_changed)
    try:
        async with asyncio.timeout(timeout_seconds):
            opened = await (open_path() if open_path is not None else open_socket(host, port))
            await loop.create_connection(
                lambda: connection,
                sock=opened,
                server_hostname=host,
                ssl=_context_of(credentials, credentials.chain_pem),
                ssl_handshake_timeout=timeout_seconds,
                ssl_shutdown_timeout=SHUTDOWN_SECONDS,
            )
            await connection.greeted()
    except BaseException as error:
        trust.unsubscribe(trust_changed)
        connection.abort(Unreachable(f"{who} was given up"))
        if isinstance(error, (OSError, ssl.SSLError, TimeoutError)):
            raise handshake_error(error, who) from error
        raise
    return connection


class DataServer:
    """Listens, judges who calls by certificate, and answers with the handlers."""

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
        """`guests` answers those who show no certificate; None: they are refused. `calls` takes connections for gRPC,
        and where they come from. `arrivals`: connections that this home asked others to open."""
        self._calls = calls
        self._arrivals = arrivals
        self._credentials = credentials
        self._guests = guests
        self._context, self._chain_pem = self._tls(credentials), credentials.chain_pem
        self._trust = trust
        self._handlers = handlers
        self._clock = clock
        self._limits = limits
        self._observer = RareEvents(observer, clock)
        self._acceptor = Acceptor(self._greet, limits.greeting_seconds, clock, observer)
        self._open: dict[DataConnection, str] = {}  # -> the member that was let in, "" before
        self._of_member: Counter[str] = Counter()
        self._requests = RequestMemory()
        self._memory = BufferPool(SPARE_BYTES)
        self._loop: asyncio.AbstractEventLoop | None = None

    @property
    def connection_count(self) -> int:
        """Connections now, those in the middle of their handshake included."""
        return self._of_member.total() + self._acceptor.greeting_count

    async def start(self, host: str, port: int) -> int:
        """Listen, at a further port if called again; the port bound. Raises: Misconfigured (in use, not ours)."""
        bound = await self._acceptor.open(host, port)
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
            self._trust.subscribe(self._trust_changed)
        return bound

    def adopt(self, opened: socket.socket, whose: str) -> None:
        """Answer on a connection that was opened from here, as if it had been accepted from `whose` address."""
        self._acceptor.take(opened, whose)

    async def stop(self) -> None:
        """Stop listening, cut every connection, end every handler. Doing so twice is fine."""
        self._trust.unsubscribe(self._trust_changed)
        await self._acceptor.close()
        if self._guests is not None:
            await self._guests.close()
        connections = list(self._open)
        for connection in connections:
            connection.abort(Unreachable("the server stops"))
        for connection in connections:
            await connection.ended()

    async def _greet(self, arrived: socket.socket, address: str) -> None:
        """A connection that a request here has asked for, or the handshake with a caller."""
        if self._arrivals is not None and await self._arrivals.claim(arrived):
            return
        if self._chain_pem is not self._credentials.chain_pem:  # renewed
            self._context, self._chain_pem = self._tls(self._credentials), self._credentials.chain_pem
        connection = DataConnection(
            self._judge,
            self._handlers,
            self._limits,
            self._observer,
            self._left,
            memory=self._memory,
            closes_when_idle=True,
            others=self._others,
            admit=self._admit,
        )
        self._open[connection] = ""
        try:
            transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
                lambda: connection, arrived, ssl=self._context, ssl_shutdown_timeout=SHUTDOWN_SECONDS
            )
        finally:
            if not connection.is_made:
                connection.connection_lost(None)
        if self._calls is not None and _is_grpc(transport.get_extra_info("ssl_object")):
            await self._calls(transport, address)

    def _tls(self, credentials: Credentials) -> ssl.SSLContext:
        context = server_context(credentials)
        if self._calls is not None:
            context.set_alpn_protocols([GRPC])
        return context

    def _others(self, tls: ssl.SSLObject) -> Callable[[asyncio.Transport], None] | None:
        """Who takes over a connection that is no data connection: `_greet` passes calls on, guests are answered."""
        if self._calls is not None and _is_grpc(tls):
            return lambda transport: transport.pause_reading()
        return self._guests.take if self._guests is not None and tls.getpeercert(binary_form=True) is None else None

    def _admit(self, connection: DataConnection, peer: PeerIdentity) -> ConnectionShare | None:
        """Count a connection whose peer is known. Raises: Full."""
        member = peer.member_domain
        if self._of_member[member] >= self._limits.max_connections_per_member:
            raise Full(f"{member} has too many connections here", "close some")
        if self._of_member.total() >= self._limits.max_connections:
            raise Full("this home has too many connections", "try again later")
        self._open[connection] = member
        self._of_member[member] += 1
        return self._requests.share(member) if member != self._trust.own_domain else None

    def _left(self, connection: DataConnection) -> None:
        if member := self._open.pop(connection, ""):
            self._of_member[member] -= 1
            if not self._of_member[member]:
                del self._of_member[member]

    def _judge(self, leaf: x509.Certificate, intermediates: Sequence[x509.Certificate]) -> PeerIdentity:
        return self._trust.verify(leaf, intermediates, now=self._clock.wall())

    def _trust_changed(self) -> None:
        if self._loop is not None and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._rejudge_all)

    def _rejudge_all(self) -> None:
        for connection in list(self._open):
            connection.rejudge()


def _is_grpc(tls: ssl.SSLObject) -> bool:
    return tls.selected_alpn_protocol() == GRPC
