"""One data connection: calls over TLS, and either side may ask.

    connecting --TLS done--> greeting --peer judged, HELLO received--> open --close, error, lost trust--> closed

A call is a REQUEST with an id of the caller's; its answer is one REPLY or ERROR with that id. A reply's body is read
straight into the caller's memory (`into`). A call that is given up (timeout, cancellation) sends CANCEL: what still
arrives for it is discarded, and its slot in the window is free again when the answer has arrived. Before the peer's
HELLO only a HELLO or an ERROR is accepted.

While a long request arrives, its receiver sends keep-alives (CANCEL with id 0). A proxy or a forwarding home buffers
megabytes, so TCP shows the sender no progress, and a ping waits behind the request.

Both ends verify the other's certificate again whenever the trust store changes, and periodically because it expires.
Frames are not interleaved: a small call waits behind a large body, 67 ms for 8 MiB at 1 Gbit/s.
"""

import asyncio
from collections.abc import Buffer, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import cast

from collective.core.buffers import BufferPool
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Corrupt, Refused, Unreachable
from collective.core.full_seconds import up_to
from collective.core.observe import Observer
from collective.core.sizes import KIB
from collective.core.tasks import is_set_within
from collective.core.versions import DATA_PROTOCOL
from collective.identity import PeerIdentity, TrustStore
from collective.identity.certificates import valid_from, valid_until
from collective.net.data.frames import (
    MAX_BODY_BYTES,
    MAX_HEAD_BYTES,
    Destination,
    FrameHeader,
    FrameKind,
    FrameReader,
)
from collective.net.data.limits import ConnectionLimits
from collective.net.data.requests import Call, DataReply, OutgoingCalls, Receiver, remote_error
from collective.net.data.responses import DataCaller, DataHandler, IncomingCalls, error_head
from collective.net.data.send_queue import SendQueue, as_views
from collective.net.data.silence import SilenceWatch, report_of
from collective.net.decoding import decoded
from collective.net.methods import answered_by_release
from collective.net.packet_size import FULL_PACKET_BYTES
from collective.net.request_memory import ConnectionShare
from collective.net.tls import Chain, TrustWatch, limit_rate, peer_chain, peer_place
from collective.wire import lane_pb2

WRITE_BUFFER_BYTES = 512 * KIB  # encrypted and not yet taken by the kernel
GOODBYE_SECONDS = 1.0  # for a peer to read why it is disconnected


@dataclass(frozen=True)
class ConnectionContext:
    """What a connection is given by the `Dialer` or `DataServer` that makes it.

    `memory`: buffers for replies. `admit` accepts a peer whose certificate is trusted and returns its share of request
    memory (None: only the window limits it), or raises. `ended` is called once for each established connection.
    """

    trust: TrustStore
    clock: Clock
    limits: ConnectionLimits
    observer: Observer
    handlers: Mapping[int, DataHandler]
    memory: BufferPool
    admit: Callable[[DataConnection, DataCaller], ConnectionShare | None]
    ended: Callable[[DataConnection], object]


class DataConnection(asyncio.BufferedProtocol):
    """Does the handshake, verifies the peer and closes; in between it passes frames to and from its two halves.

    transport --> FrameReader --replies---> OutgoingCalls ---requests--> SendQueue --> transport
                              --requests--> IncomingCalls ---replies--->
    """

    def __init__(self, side: ConnectionContext, *, notices_silence: bool = False, is_proxied: bool = False) -> None:
        """`notices_silence`: see `net/data/silence`. `is_proxied`: TCP ends at a proxy on this machine."""
        self._is_proxied = is_proxied
        self._side = side
        self._loop = asyncio.get_running_loop()

        self.closed = asyncio.Event()
        """Set when it has ended."""
        self.was_closed_by_peer = False
        """Whether the other side ended a connection that was open, and so knows that it has ended."""
        self.heard_at = self._loop.time()
        """When bytes came last, by the event loop's clock."""
        self.on_silence: Callable[[], object] = self.let_leave
        self.tries_full_packet = False
        """Whether the HELLO is padded to fill a packet, and `greeted` waits until the other side has it. The other
        side's certificates fill one anyway."""

        self._reader = FrameReader(self)
        self._queue = SendQueue()
        self._sent_bytes = 0
        self._is_paced = False  # now or earlier
        self._outgoing = OutgoingCalls(self._queue, self._who)
        self._incoming = IncomingCalls(side.handlers, self._queue, side.memory, side.observer)
        self._silence = SilenceWatch(
            self._outgoing, lambda: self.heard_at, lambda: self.on_silence(), self.abort, active=notices_silence
        )
        self._trust_watch = TrustWatch(side.trust, self._recheck_trust)

        # What becomes known, in this order.
        self._transport: asyncio.Transport | None = None  # from the handshake until it has ended
        self._timer: asyncio.TimerHandle | None = None  # for the greeting, then for `_check`, then for the goodbye
        self._chain: Chain | None = None
        self._caller: DataCaller | None = None  # the peer, once it is let in
        self._hello = asyncio.Event()  # the peer's HELLO has come, or the connection has ended
        self._methods: frozenset[int] = frozenset()  # that the other side answers
        self._reason: CollectiveError | None = None  # why it has ended

    # ------------------------------------------------------------ for those who ask

    @property
    def peer(self) -> PeerIdentity:
        """The component at the other end. Raises: Unreachable before the handshake."""
        if self._caller is None:
            raise Unreachable("the connection is not open")
        return self._caller.peer

    @property
    def peer_place(self) -> str:
        """The other end's numeric HOST:PORT, "" before the handshake."""
        return self._caller.seen_address if self._caller is not None else ""

    @property
    def is_closed(self) -> bool:
        """Whether it has ended or is ending: no further call will succeed."""
        return self._reason is not None

    @property
    def is_silent(self) -> bool:
        """Whether a call waits and nothing arrives: other connections may do better."""
        return self._silence.is_silent

    @property
    def received_bytes(self) -> int:
        """Bytes received so far, including those that TCP and TLS have not passed on yet."""
        return self._silence.current(self._reader.body_bytes).arrived_bytes

    @property
    def sent_bytes(self) -> int:
        """Bytes that TCP has had acknowledged; after a failure, the last value that was read."""
        self._sent_bytes = max(self._sent_bytes, report_of(self._silence.socket).taken_bytes)
        return self._sent_bytes

    @property
    def unconfirmed_seconds(self) -> float:
        """Since the peer last confirmed a part of a long request; infinite if it never has."""
        return self._loop.time() - self._outgoing.confirmed_at

    @property
    def quiet_seconds(self) -> float:
        """Seconds since the connection opened, or since it last received more than answers to pings."""
        return self._loop.time() - self._silence.current(self._reader.body_bytes).flowed_at

    @property
    def is_transferring(self) -> bool:
        """Whether a frame is arriving, or a long request is under way."""
        return self._reason is None and (self._reader.in_frame or self._outgoing.has_long_request)

    @property
    def round_trip_seconds(self) -> float | None:
        """As measured by the kernel, None where it does not measure the way to the peer."""
        return None if self._is_proxied else report_of(self._silence.socket).round_trip_seconds

    async def call(
        self,
        method: int,
        head: bytes,
        body: Buffer | Sequence[Buffer] = b"",
        *,
        into: memoryview | None = None,
        timeout_seconds: float,
        stays: bool = True,
    ) -> DataReply:
        """Call the other side and wait for its answer. With `into` the reply's body is written there; it must be large
        enough. `stays=False`: fail at `let_leave`, by default on silence. Afterwards neither `into` nor `body` is
        touched. Raises: what the other side raised, Unreachable (closed, silent, late), Corrupt (answer too large)."""
        views = as_views(body)
        if len(head) > MAX_HEAD_BYTES or sum(map(len, views)) > MAX_BODY_BYTES:
            raise ValueError(f"a call of {len(head)} + {sum(map(len, views))} bytes is over the connection's limits")
        self._silence.begin()
        return await self._outgoing.call(method, head, views, into, timeout_seconds, stays=stays)

    def begin_short(self, method: int, head: bytes, body: bytes, answer: Receiver) -> Call | None:
        """Begin a call without a task or timeout; `answer` takes up to SHORT_ANSWER_BYTES. None: not possible now."""
        self._silence.begin()
        return self._outgoing.begin_short(method, head, body, answer)

    def let_leave(self) -> None:
        """Fail the calls that can be made over another connection."""
        self._outgoing.let_leave()

    def probe(self) -> None:
        """Find out whether it still carries data, before a call has to wait for that."""
        if self._reason is None:
            self._silence.probe()

    def give_up_short(self, call: Call) -> None:
        """The answer is no longer wanted; `answer` is not called. May be called after the answer arrived."""
        self._outgoing.give_up(call)

    async def close(self) -> None:
        """Close the connection and wait until its handlers have ended. Pending calls fail with Unreachable at once."""
        reason = Unreachable(f"the connection to {self._who()} was closed")
        self._sent_bytes = self.sent_bytes  # while there is a socket to ask
        self._fail(reason)
        if self._transport is not None and not self.closed.is_set():
            self._transport.close()
            if not await is_set_within(self.closed, GOODBYE_SECONDS):
                self.abort(reason)
                await self.closed.wait()
        await self._incoming.ended()

    def abort(self, reason: CollectiveError) -> None:
        """End at once; pending calls fail with the reason."""
        self._fail(reason)
        if self._transport is not None:
            self._transport.abort()

    def refuse(self, reason: CollectiveError) -> None:
        """Send the peer the reason, then end; also when the peer does not read it soon."""
        if self._transport is None or self._transport.is_closing():
            self._fail(reason)
            return
        self._queue.send(FrameKind.ERROR, 0, 0, error_head(reason), [])
        self._fail(reason)
        self._transport.close()
        self._restart_timer(GOODBYE_SECONDS, self._transport.abort)

    async def ended(self) -> None:
        """Wait until the connection and its handlers have ended."""
        await self.closed.wait()
        await self._incoming.ended()

    async def greeted(self) -> None:
        """Wait for the other side's HELLO. Raises: Refused, Unreachable.

        The first releases list no methods in their HELLO; their answer to a ping shows which release they are. The ping
        is sent with our HELLO, so it costs no extra round trip.
        """
        if self._reason is None:
            self._outgoing.ping()
        await self._hello.wait()
        if not self._methods or self.tries_full_packet:
            knows_ping = await asyncio.shield(self._outgoing.knows_ping)
            if self._reason is not None:
                raise self._reason.bare()
            self._methods = self._methods or answered_by_release(self.peer.kind, knows_ping=knows_ping)

    def answers(self, method: int) -> bool:
        """Whether the other side knows this method; it may refuse it to this caller all the same."""
        return method in self._methods

    def limit_rate(self, bytes_per_second: int) -> None:
        """Send no faster than this from now on; 0: no limit."""
        self._is_paced |= bytes_per_second > 0
        if self._transport is not None and not self._transport.is_closing():
            limit_rate(self._silence.socket, bytes_per_second)

    # ------------------------------------------------------------ the transport's side

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES)
        self._silence.socket = self._transport.get_extra_info("socket")
        self._queue.attach(self._transport.write)
        self._restart_timer(self._side.limits.greeting_seconds, self._greeting_timed_out)
        try:
            self._chain = peer_chain(transport.get_extra_info("ssl_object"))
            if self._chain is None:
                raise Refused("no certificate was shown")
            self._trust_watch.start()
            peer = self._side.trust.verify(*self._chain, now=self._side.clock.wall())
            caller = DataCaller(peer, self, self._incoming.memory, peer_place(transport))
            self._incoming.share = self._side.admit(self, caller)
            self._caller = caller
        except CollectiveError as error:
            self._side.observer.warning("lane.refused", reason=error.message)
            self.refuse(error)
            return
        hello = lane_pb2.LaneHello(
            version=DATA_PROTOCOL.newest,
            oldest_version=DATA_PROTOCOL.oldest,
            software="collective",
            methods=self._incoming.methods,
            padding=bytes(FULL_PACKET_BYTES if self.tries_full_packet else 0),
        )
        self._queue.send(FrameKind.HELLO, 0, 0, hello.SerializeToString(), [])

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._reader.get_buffer(short=self._outgoing.last_was_short)

    def buffer_updated(self, nbytes: int) -> None:
        self.heard_at = self._loop.time()
        if self._reason is not None:
            return  # ending: whatever still comes is discarded
        try:
            before = self._reader.body_bytes
            self._reader.buffer_updated(nbytes)
            self._outgoing.note_progress(self._reader.body_bytes - before, self.heard_at)
            self._incoming.keep_alive(self.heard_at)
        except CollectiveError as error:
            self._side.observer.warning("lane.broken", peer=self._who(), reason=error.message)
            self.refuse(error)

    def pause_writing(self) -> None:
        self._queue.pause()

    def resume_writing(self) -> None:
        self._queue.resume()

    def connection_lost(self, exc: Exception | None) -> None:
        # a timeout of TCP or a broken record also comes here, as another error
        was_open = self._reason is None and self._hello.is_set()
        self.was_closed_by_peer = was_open and (exc is None or isinstance(exc, ConnectionError))
        self._fail(Unreachable(f"the connection to {self._who()} was lost"))
        self._transport = None  # frees the TLS read buffer of 256 KiB
        self._reader.release()
        self._queue.detach()
        self._incoming.close()
        if self._timer is not None:
            self._timer.cancel()
        self._silence.stop()
        self._trust_watch.stop()
        self.closed.set()
        self._side.ended(self)

    def _fail(self, reason: CollectiveError) -> None:
        """Mark the connection as ended; all pending calls fail at once."""
        if self._reason is not None:
            return
        self._reason = reason
        self._hello.set()
        self._outgoing.fail_all(reason)

    # ------------------------------------------------------------ trust and time

    def _recheck_trust(self) -> None:
        """Close the connection when the trust store refuses the peer. If its certificate has expired, calls fail with
        Unreachable and may be repeated: a new connection shows the renewed one."""
        if self._chain is None or self._reason is not None:
            return
        now = self._side.clock.wall()
        try:
            self._side.trust.verify(*self._chain, now=now)
        except CollectiveError as error:
            self._side.observer.warning("lane.cut", peer=self._who(), reason=error.message)
            is_in_date = valid_from(self._chain[0]) <= now < valid_until(self._chain[0])
            self.refuse(error if is_in_date else Unreachable(error.message, error.hint))

    def _restart_timer(self, seconds: float, action: Callable[[], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(seconds, action)

    def _greeting_timed_out(self) -> None:
        self.abort(Unreachable(f"{self._who()} did not greet in time"))

    def _check(self) -> None:
        """Periodically: is the peer still trusted (certificates expire), does it still receive and send?"""
        self._recheck_trust()
        if self._reason is not None:
            return
        now, limits = self._loop.time(), self._side.limits
        silent_seconds = now - self.heard_at
        if self._is_paced:  # the kernel's buffer may last for minutes, and earlier releases send no keep-alives
            self._outgoing.note_acknowledged(self.sent_bytes, now)
        # a proxy takes nothing while its buffer drains: only keep-alives show progress then
        stalled = min(self._queue.stalled_seconds(now), now - self._outgoing.confirmed_at) > limits.stall_seconds
        reads = self._transport is not None and self._transport.is_reading()  # else it waits for memory
        if stalled or (self._reader.in_frame and reads and silent_seconds > limits.stall_seconds):
            self._side.observer.warning("lane.stalled", peer=self._who(), backlog_bytes=self._queue.backlog_bytes)
            self.abort(Unreachable(f"{self._who()} does not take or send bytes any more"))
            return
        if self._outgoing.is_idle and self._incoming.is_idle and silent_seconds > limits.idle_seconds:
            self.refuse(Unreachable("closed after a long time without calls"))
            return
        self._restart_timer(up_to(min(limits.stall_seconds, limits.idle_seconds) / 4), self._check)

    # ------------------------------------------------------------ frames

    def body_destination(self, header: FrameHeader) -> Destination | None:
        """Where a body goes: the caller's memory, fresh memory, or nowhere for an unwanted reply. None: not yet."""
        if header.kind == FrameKind.REPLY:
            return self._outgoing.body_destination(header)
        if header.kind != FrameKind.REQUEST:
            raise Corrupt("a body where none belongs")
        destination = self._incoming.body_destination(header, self._memory_granted, self.heard_at)
        if destination is None:
            assert self._transport is not None
            self._transport.pause_reading()
        return destination

    def _memory_granted(self) -> None:
        """There is memory for the body that waits."""
        self.heard_at = self._loop.time()
        self._loop.call_soon(self._resume_reading)

    def _resume_reading(self) -> None:
        if self._transport is not None and self._reason is None:
            self.buffer_updated(0)
            if self._incoming.share is None or not self._incoming.share.is_waiting:  # else the next body waits
                self._transport.resume_reading()

    def frame_received(self, header: FrameHeader, head: bytes, body: memoryview | None) -> None:
        if self._reason is not None:
            return
        kind = header.kind
        if kind == FrameKind.HELLO:
            self._greet(head)
        elif kind == FrameKind.ERROR and not header.call_id:
            self.abort(remote_error(head))
        elif not self._hello.is_set() or self._caller is None:
            raise Corrupt("the peer did not greet first")
        elif kind == FrameKind.REQUEST:
            self._incoming.serve(self._caller, header, head, memoryview(b"") if body is None else body)
        elif kind == FrameKind.CANCEL and not header.call_id:
            self._outgoing.note_keep_alive(self.heard_at)
        elif kind == FrameKind.CANCEL:
            self._incoming.cancel(header.call_id)
        else:
            self._outgoing.answered(header, head, body)

    def _greet(self, head: bytes) -> None:
        hello = decoded(lane_pb2.LaneHello, head, "the greeting")
        if self._hello.is_set():
            raise Corrupt("a second greeting")
        try:
            DATA_PROTOCOL.check(hello.version, hello.oldest_version)
        except Refused as refusal:
            self._side.observer.warning("lane.refused", reason=refusal.message)
            self.refuse(refusal)
            return
        self._reader.end_greeting()
        self._methods = frozenset(hello.methods)
        self._hello.set()
        self._restart_timer(0.0, self._check)

    def _who(self) -> str:
        return str(self._caller.peer.address) if self._caller is not None else "the peer"
