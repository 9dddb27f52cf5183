"""TLS settings for all connections: 1.3 only, no session tickets, certificates on both sides.

OpenSSL checks that a chain leads to the federation's root, with its name constraints and dates. `identity.TrustStore`
then judges by the same certificates who the peer is and whether it may connect, never by host name or address.
"""

import asyncio
import errno
import os
import socket
import ssl
from collections.abc import Callable, Sequence
from typing import Any, cast

from cryptography import x509

from collective.core.errors import CollectiveError, Corrupt, Refused, Unreachable
from collective.core.system_calls import memfd_create
from collective.identity import Credentials, TrustStore
from collective.identity.certificates import parse_certificate
from collective.net.endpoints import join_host_port
from collective.net.host_names import BLOCKED_NAME, UNKNOWN_NAME, BlockedName, NoIpv6Route, is_unanswered
from collective.net.processor import lacks_aes

SO_MAX_PACING_RATE = 47  # Linux; Python has no name for it
MOST_RATE = (1 << 31) - 1  # the largest value that Python's setsockopt takes
IDLE_SECONDS = 60  # a probe and its answer are 132 bytes
PROBE_SECONDS = 5
PROBES = 3
OP_PRIORITIZE_CHACHA = 1 << 21  # of OpenSSL, without a name in Python: a client that has ChaCha20 first gets it
NOT_YET_VALID, HAS_EXPIRED = 9, 10  # X509_V_ERR_CERT_… of OpenSSL
NOT_TLS = ("wrong version number", "record layer failure")  # the second since OpenSSL 3.2
SILENT_HINT = "check that its machine is on and online, and that its coordinator runs"
PROXY_HINT = "a proxy in front of a home must pass on all TCP unchanged: no HTTPS, no PROXY protocol, no filter by SNI"
MOVED_HINT = "check the address and port, and that dynamic DNS has the present address of that home"
BLOCKED_HINT = "allow that name in the filter of this machine's name server"
NO_DNS_ANSWER = "cannot be looked up: DNS gives no answer"
STALLS = "accepts the connection, but did not answer in time"
STALL_HINT = "that machine hangs, or the line is very slow or loses packets"

Chain = tuple[x509.Certificate, Sequence[x509.Certificate]]  # a leaf, and the intermediates that came with it


def server_context(credentials: Credentials) -> ssl.SSLContext:
    """For the answering side. A client certificate is asked for but may be missing (the caller must check)."""
    context = _context(ssl.PROTOCOL_TLS_SERVER, credentials)
    context.verify_mode = ssl.CERT_OPTIONAL
    context.num_tickets = 0
    context.options |= OP_PRIORITIZE_CHACHA
    return context


def client_context(credentials: Credentials) -> ssl.SSLContext:
    """For the asking side. Host names are not compared: a peer is known by its certificate's federated address."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT, credentials)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    return context


def _context(protocol: int, credentials: Credentials) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.sslobject_class = _QuickObject
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_COMPRESSION
    if lacks_aes():
        context.set_ciphersuites("TLS_CHACHA20_POLY1305_SHA256:TLS_AES_256_GCM_SHA384:TLS_AES_128_GCM_SHA256")
    context.load_verify_locations(cadata=credentials.root_pem.decode("ascii"))
    _load_chain(context, credentials)
    return context


class _QuickObject(ssl.SSLObject):
    """An SSLObject whose per-record methods skip Python's wrappers. Asking OpenSSL for pending bytes releases the GIL,
    so that is done only when some can be left (it took 4 % of the time of receiving).
    """

    @classmethod
    def _create(cls, *arguments: Any, **settings: Any) -> ssl.SSLObject:
        made: Any = super()._create(*arguments, **settings)  # type: ignore[misc]
        inner = made._sslobj
        filled = True

        def read(size_bytes: int = 1024, buffer: Any = None) -> Any:
            nonlocal filled
            if buffer is None:
                filled = True
                return inner.read(size_bytes)
            got = inner.read(size_bytes, buffer)
            filled = got == size_bytes
            return got

        made.read, made.write = read, inner.write
        made.pending = lambda: inner.pending() if filled else 0
        return cast(ssl.SSLObject, made)


def _load_chain(context: ssl.SSLContext, credentials: Credentials) -> None:
    """The ssl module reads keys from files only; an anonymous file in memory keeps the key off every disk."""
    descriptor = memfd_create("chain")
    with os.fdopen(descriptor, "wb") as memory:
        memory.write(credentials.chain_pem + credentials.key_pem)
        memory.flush()
        context.load_cert_chain(f"/proc/self/fd/{descriptor}")


def peer_chain(ssl_object: ssl.SSLObject) -> Chain | None:
    """The peer's leaf and the intermediates it sent, or None when it showed no certificate. Raises: Refused."""
    if ssl_object.getpeercert(binary_form=True) is None:
        return None
    ders = ssl_object.get_unverified_chain()
    try:
        leaf, *intermediates = (parse_certificate(der, "a certificate of the peer") for der in ders)
    except Corrupt as error:
        raise Refused(error.message) from error
    return leaf, intermediates


class TrustWatch:
    """Calls `changed` on the running event loop after each change of a trust store, which may come from any thread."""

    def __init__(self, trust: TrustStore, changed: Callable[[], None]) -> None:
        self._trust = trust
        self._changed = changed
        self._loop: asyncio.AbstractEventLoop | None = None

    def start(self) -> None:
        """Doing so twice is fine, as with `stop`."""
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
            self._trust.subscribe(self._pass_on)

    def stop(self) -> None:
        self._trust.unsubscribe(self._pass_on)
        self._loop = None

    def _pass_on(self) -> None:
        loop = self._loop
        if loop is not None and not loop.is_closed():
            loop.call_soon_threadsafe(self._changed)


def limit_rate(connection: socket.socket, bytes_per_second: int) -> None:
    """Have the kernel send no faster than this; 0: no limit."""
    connection.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, min(bytes_per_second, MOST_RATE) or -1)


def keep_socket_alive(connection: socket.socket) -> None:
    """Have the kernel probe a connection that is silent for a minute, and end it when three probes are not answered.

    Home routers forget what was silent for a few minutes, although RFC 5382 wants them to wait for two hours. A caller
    that awaits a reply probes sooner (net/data/silence).
    """
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, IDLE_SECONDS)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PROBE_SECONDS)
    # For unsent bytes, and in place of TCP_KEEPCNT: with less, one lost probe would end the connection.
    gone_seconds = IDLE_SECONDS + PROBES * PROBE_SECONDS
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, gone_seconds * 1000)


def peer_place(transport: asyncio.BaseTransport) -> str:
    """HOST:PORT from which the other end calls, "" where it has none."""
    found = transport.get_extra_info("peername")
    if not isinstance(found, tuple):
        return ""
    return join_host_port(str(found[0]).removeprefix("::ffff:"), int(found[1]))


def dns_silence(who: str) -> Unreachable:
    """The error when a name was not looked up in time."""
    return Unreachable(f"{who} {NO_DNS_ANSWER}", "check that this machine is online, and that its name server works")


def stalled_handshake(who: str) -> Unreachable:
    """The error when TCP connected and TLS did not in time. Its packets are the first large ones."""
    return Unreachable(f"{who} {STALLS}", STALL_HINT)


def handshake_error(error: Exception, who: str) -> CollectiveError:
    """The kind of a failed connection attempt to `who` (address and place, for people)."""
    if isinstance(error, ssl.SSLCertVerificationError) and error.verify_code in (NOT_YET_VALID, HAS_EXPIRED):
        when = "has ended" if error.verify_code == HAS_EXPIRED else "has not begun"
        return Refused(f"{who} shows a certificate that {when}", "compare the clocks of both machines")
    if isinstance(error, ssl.SSLCertVerificationError):
        return Refused(f"{who} shows a certificate that is not of this federation: {error.verify_message}", MOVED_HINT)
    if isinstance(error, ssl.SSLError) and error.reason and ("ALERT" in error.reason or "CERT" in error.reason):
        return Refused(f"{who} refused the connection: {error.reason.lower().replace('_', ' ')}")
    if isinstance(error, ssl.SSLError) and any(words in str(error) for words in NOT_TLS):
        hint = f"{MOVED_HINT}; a hotel's network may show its login page instead"
        return Unreachable(f"cannot reach {who}: another program answers there, without TLS", hint)
    if isinstance(error, TimeoutError):
        return Unreachable(f"{who} did not answer in time", SILENT_HINT)
    if isinstance(error, ConnectionRefusedError):
        process = "its coordinator" if who.startswith("coord@") or "@" not in who else "that storage node"
        return Unreachable(f"nothing listens for {who}", f"{process} has to run there, at that port")
    if isinstance(error, ConnectionResetError):
        return Unreachable(f"cannot reach {who}: the connection was closed")
    if isinstance(error, NoIpv6Route):
        hint = "one of the two needs an address that the other can reach (the manual: Several paths to another home)"
        return Unreachable(f"{who} has only IPv6 addresses, and this machine has no IPv6 connection", hint)
    if isinstance(error, BlockedName):
        return Unreachable(f"{who} cannot be looked up: {BLOCKED_NAME}", BLOCKED_HINT)
    if is_unanswered(error):
        return dns_silence(who)
    if isinstance(error, socket.gaierror):
        return Unreachable(f"{who} cannot be looked up: {UNKNOWN_NAME}", "check its spelling, or write an address")
    if isinstance(error, OSError) and error.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH):
        return Unreachable(f"no way leads to {who}: {os.strerror(error.errno)}", "check the address, and that it is on")
    return Unreachable(f"cannot reach {who}: {error if str(error) else type(error).__name__}")
