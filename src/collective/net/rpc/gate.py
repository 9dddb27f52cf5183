"""A proxy in front of the gRPC library's server that authenticates each caller before the server gets a byte.

    caller --TLS 1.3, ALPN h2--> DataServer --> gate --plain HTTP/2, a socket that has no name any more--> gRPC

The library alone would give memory to any caller with a certificate of the federation, also to a member who was
removed, and wait for silent callers for two minutes. The gate counts connections by member, and follows the frames of
HTTP/2 to count the memory of unanswered requests. It closes a connection that exceeds its member's limit. An
untrusted peer may make small calls for a few seconds, so that it receives the reason for its refusal.
"""

import asyncio
import math
import os
import secrets
import socket
import tempfile
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from collective.core.clock import Clock
from collective.core.errors import Full, Misconfigured, Refused, Unreachable
from collective.core.observe import Observer
from collective.core.rare_events import RareEvents
from collective.core.sizes import KIB, MIB
from collective.identity import TrustStore
from collective.net.request_memory import ConnectionShare, RequestMemory
from collective.net.rpc.http2_frames import DATA, HEADERS, RESET, Frame, FrameFinder, ends_stream
from collective.net.tls import Chain, TrustWatch, peer_chain

CONNECTIONS = 512
CONNECTIONS_OF_MEMBER = 128  # a home has a few tens of processes
CALL_BYTES = 128 * KIB  # what a call takes beside its request, with its answer: some 400 calls of one member at once
REFUSED_SECONDS = 5.0  # for an untrusted peer to make a call and receive the refusal
REFUSED_BYTES = 4 * CALL_BYTES
BACKLOG_PAUSE_SECONDS = 0.01


@dataclass(frozen=True)
class GateCaller:
    """What is known of the other end of a connection: its certificates, to be judged at every call, and its address."""

    chain: Chain
    address: str


class Gate:
    """Joins other components to a server's socket. Belongs to one event loop."""

    def __init__(self, trust: TrustStore, clock: Clock, observer: Observer) -> None:
        self._trust = trust
        self._clock = clock
        self._events = RareEvents(observer, clock)
        self._inner = -1  # refers to the server's socket
        self._tunnels: dict[str, _Tunnel] = {}  # by the name that the server knows the connection by
        # The library copies a message twice before a handler has it, so this is a third of what it may cost.
        self._requests = RequestMemory(own_bytes=4 * MIB, member_bytes=56 * MIB, shared_bytes=80 * MIB)
        self._trust_watch = TrustWatch(trust, self._apply_trust_to_all)

    async def open(self, serve: Callable[[Path], Awaitable[None]]) -> None:
        """`serve` has the server listen at a Unix socket. Raises: Misconfigured."""
        try:
            with tempfile.TemporaryDirectory(prefix="collective-") as folder:
                path = Path(folder) / "calls"
                await serve(path)
                self._inner = os.open(path, os.O_PATH | os.O_CLOEXEC)
        except OSError as error:
            raise Misconfigured(f"no temporary folder for a socket: {error}", "name one: TMPDIR=DIR") from error
        self._trust_watch.start()

    async def close(self) -> None:
        """Cut all connections. Doing so twice is fine."""
        self._trust_watch.stop()
        tunnels = list(self._tunnels.values())
        for tunnel in tunnels:
            tunnel.cut()
        for tunnel in tunnels:
            await tunnel.ended.wait()
        if self._inner >= 0:
            os.close(self._inner)
            self._inner = -1

    def caller(self, peer: str) -> GateCaller | None:
        """The peer, by the library's name for the connection; None when it has ended."""
        tunnel = self._tunnels.get(peer.partition(":")[2])
        return tunnel.caller if tunnel is not None else None

    async def take(self, transport: asyncio.Transport, address: str) -> None:
        """Join a connection from that address to the server. Its handshake is done, and reading pauses. Returns when
        the caller is let in, or has left."""
        try:
            await self._admit(transport, address)
        except BaseException:
            transport.abort()
            raise

    async def _admit(self, transport: asyncio.Transport, address: str) -> None:
        chain = peer_chain(transport.get_extra_info("ssl_object"))
        if chain is None:
            raise Refused("no certificate was shown")
        if transport.is_closing():
            raise Unreachable("the caller has left")
        caller = GateCaller(chain, address.removeprefix("::ffff:"))
        name = f"collective-{secrets.token_hex(16)}"
        tunnel = self._tunnels[name] = _Tunnel(caller, transport, self._events, lambda: self._tunnels.pop(name, None))
        self._apply_trust(tunnel)
        await self._connect(name, tunnel.inner)
        tunnel.begin()
        await tunnel.greeted.wait()  # an untrusted caller keeps counting against the acceptor's limits

    async def _connect(self, name: str, inner: _End) -> None:
        """Connect to the server under a name, which the library reports with each call."""
        inside = socket.socket(socket.AF_UNIX)
        try:
            inside.setblocking(False)
            inside.bind(f"\0{name}")
            while True:
                try:
                    inside.connect(f"/proc/self/fd/{self._inner}")
                    break
                except BlockingIOError:  # more are waiting than the server takes at once
                    await asyncio.sleep(BACKLOG_PAUSE_SECONDS)
            await asyncio.get_running_loop().create_connection(lambda: inner, sock=inside)
        except BaseException:
            inside.close()
            inner.connection_lost(None)  # uvloop closes a transport that it has just made without saying so
            raise

    def _apply_trust(self, tunnel: _Tunnel) -> None:
        """Give a trusted connection its member's memory quota, and an untrusted one a few seconds. Raises: Full."""
        member = self._trusted_member(tunnel)
        if not member:
            tunnel.restrict()
            asyncio.get_running_loop().call_later(REFUSED_SECONDS, self._cut_if_untrusted, tunnel)
            return
        if not tunnel.member:
            members = [other.member for other in self._tunnels.values() if other.member]
            if members.count(member) >= CONNECTIONS_OF_MEMBER or len(members) >= CONNECTIONS:
                raise Full(f"{member} has too many connections here")
            tunnel.member = member
            tunnel.share = self._requests.share(member)
        tunnel.let_in()

    def _trusted_member(self, tunnel: _Tunnel) -> str:
        """The domain of the member at the other end, "" when it is not let in."""
        try:
            return self._trust.verify(*tunnel.caller.chain, now=self._clock.wall()).member_domain
        except Refused:
            return ""

    def _cut_if_untrusted(self, tunnel: _Tunnel) -> None:
        if not self._trusted_member(tunnel):  # its member may have been taken in meanwhile
            tunnel.cut()

    def _apply_trust_to_all(self) -> None:
        for tunnel in list(self._tunnels.values()):
            try:
                self._apply_trust(tunnel)
            except Full:
                tunnel.cut()


class _End(asyncio.Protocol):
    """One end of a tunnel: shows what arrives to `frames`, and writes it to the `other` end."""

    other: _End

    def __init__(self, frames: FrameFinder, lost: Callable[[], None]) -> None:
        self.transport: asyncio.Transport | None = None
        self._frames = frames
        self._lost = lost

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._frames.take(data)
        if self.other.transport is not None:
            self.other.transport.write(data)

    def pause_writing(self) -> None:
        if self.other.transport is not None:
            self.other.transport.pause_reading()

    def resume_writing(self) -> None:
        if self.other.transport is not None:
            self.other.transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport = None
        if self.other.transport is not None:
            self.other.transport.close()  # when all is written
        self._lost()


class _Tunnel:
    """A caller's connection, joined to the server. `member` "": it is not trusted."""

    def __init__(
        self, caller: GateCaller, outer: asyncio.Transport, events: RareEvents, left: Callable[[], object]
    ) -> None:
        self.caller = caller
        self.member = ""
        self.share: ConnectionShare | None = None
        self.greeted = asyncio.Event()  # the caller was let in, or has left
        self.ended = asyncio.Event()
        self.inner = _End(FrameFinder(self._reply_frame), self._one_lost)
        self._outer = _End(FrameFinder(self._request_frame, after_preface=True), self._one_lost)
        self.inner.other, self._outer.other = self._outer, self.inner
        self._outer.connection_made(outer)
        outer.set_protocol(self._outer)
        self._events = events
        self._left = left
        self._requests: dict[int, int] = {}  # stream -> what it holds
        self._last_stream = 0
        self._allowed_bytes = math.inf  # what is left to a caller that is not trusted

    def begin(self) -> None:
        """The server is connected: read what the caller sends."""
        if self._outer.transport is None or self.inner.transport is None:  # one has ended already
            self.cut()
        else:
            self._outer.transport.resume_reading()

    def restrict(self) -> None:
        """The caller is not trusted: from now on it may send little."""
        self._allowed_bytes = REFUSED_BYTES

    def let_in(self) -> None:
        """The caller is trusted: from now on it may send what its share allows."""
        self._allowed_bytes = math.inf
        self.greeted.set()

    def cut(self) -> None:
        """End both connections at once."""
        for end in (self._outer, self.inner):
            if end.transport is not None:
                end.transport.abort()

    def _one_lost(self) -> None:
        if self._outer.transport is None and self.inner.transport is None:
            if self.share is not None:
                self.share.close()
            self.greeted.set()
            self.ended.set()
            self._left()

    def _request_frame(self, frame: Frame) -> None:
        """A frame of the caller's begins."""
        if frame.kind == RESET:
            self._end_stream(frame.stream)
            return
        size_bytes = frame.size_bytes
        if frame.kind == HEADERS and frame.stream > self._last_stream:
            self._last_stream = frame.stream
            size_bytes += CALL_BYTES
        elif frame.kind != DATA or frame.stream not in self._requests:  # the server drops what follows its answer
            return
        self._allowed_bytes -= size_bytes
        fits = self.share is None or self.share.try_take(size_bytes)
        self._requests[frame.stream] = self._requests.get(frame.stream, 0) + size_bytes
        if not fits or self._allowed_bytes < 0:
            why = "it is refused, and goes on calling" if fits else "its requests are too large"
            self._events.warning("rpc.cut", peer=self.member or self.caller.address, reason=why)
            self.cut()

    def _reply_frame(self, frame: Frame) -> None:
        """A frame of the server's begins."""
        if ends_stream(frame):
            self._end_stream(frame.stream)

    def _end_stream(self, stream: int) -> None:
        size_bytes = self._requests.pop(stream, 0)
        if self.share is not None:
            self.share.give_back(size_bytes)
