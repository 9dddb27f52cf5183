"""Detects a connection that no longer carries data while a call waits for its answer. Protocol logic without I/O.

    carries --0.5 s nothing came--> asked (a ping goes out) --1 s--> silent --3 s after the ping--> lost
       ^                                |                              |
       +---------- anything came -------+------------------------------+

Once it is silent, callers may repeat their call elsewhere. As long as the other side acknowledges bytes that this side
sends, the connection carries: on a slow link a ping would wait behind them. A router that forgot the connection answers
the ping with a reset.

The times after the ping are the least ones. They grow with the round trip, which takes seconds behind a modem's full
buffer: calls that are repeated there, and new connections, would keep it full.

A connection that carries others' bytes has no pings. `shut_down_when_lost` judges it by TCP's acknowledgements alone.
"""

import asyncio
import contextlib
import math
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Any

from collective.core.errors import CollectiveError, Unreachable
from collective.net.data.requests import OutgoingCalls

PING_SECONDS = 0.5
SILENT_SECONDS = 1.0
LOST_SECONDS = 3.0
LOST_ROUND_TRIPS = 4  # a packet that is lost twice is sent again after one and three, and then answered
MOST_ROUND_TRIP_SECONDS = 5.0  # full buffers of 2 s at both ends, over a satellite
LOOK_SECONDS = 0.25  # between checks of a silent connection, which may recover
UNACKNOWLEDGED_SECONDS = 4.0  # of a connection without pings; Linux has sent the packet five times by then
UNACKNOWLEDGED_LOOK_SECONDS = 1.0  # a relay watches hundreds of them
TICK_SECONDS = 0.02  # the kernel's times are no more exact
FLOWING_BYTES = 4096  # more than the answers to pings, which a node with a hung disk still sends
PACKET_BYTES = 1400

_TCP_INFO = struct.Struct("=3x B 20x I 24x II 8x II 44x QQ 8x I 44x I 28x II")
"""The fields of Linux' struct tcp_info that `report_of` names. The last three came with Linux 4.18, 5.4 and 5.4."""


class Step(Enum):
    """What to do now."""

    WAIT = "wait"
    PING = "ping"
    LEAVE = "leave"  # it has just fallen silent
    END = "end"  # it is lost


@dataclass(frozen=True, slots=True)
class TcpReport:
    """From TCP_INFO. `under_way`: some of our bytes are unsent or unacknowledged. `taken_bytes`: acknowledged so far;
    `taken_seconds`: since the last acknowledgement. `quiet_seconds`: since data last arrived in order.
    `received_bytes`: received in order. `early_packets`: received out of order. `taken_packets`: our packets delivered,
    also out of order. `variation_seconds`: of the round-trip time. `awaits_acknowledgement`: of packets for which the
    other side has space, or of repeated probes; not while bytes wait for the pacing or for a closed window."""

    under_way: bool = False
    taken_bytes: int = 0
    round_trip_seconds: float | None = None
    taken_seconds: float = 0.0
    quiet_seconds: float = math.inf
    received_bytes: int = 0
    early_packets: int = 0
    taken_packets: int = 0
    variation_seconds: float = 0.0
    awaits_acknowledgement: bool = False

    @property
    def longest_round_trip_seconds(self) -> float:
        """The longest round trip to expect. Source: RFC 6298, section 2."""
        return min((self.round_trip_seconds or 0.0) + 4 * self.variation_seconds, MOST_ROUND_TRIP_SECONDS)


NOTHING_KNOWN = TcpReport()


def report_of(connection: Any) -> TcpReport:
    """Of a TCP socket; nothing known where the kernel does not say."""
    try:
        tcp_info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    except OSError, ValueError, AttributeError:  # uvloop's socket of a closed connection: ValueError
        return NOTHING_KNOWN
    probes, unacked, last_data, last_ack, round_trip, variation, taken, received, not_sent, delivered, early, window = (
        _TCP_INFO.unpack(tcp_info.ljust(_TCP_INFO.size, b"\0"))
    )
    return TcpReport(
        under_way=bool(unacked or not_sent),
        taken_bytes=taken,
        round_trip_seconds=round_trip / 1e6 or None,
        taken_seconds=last_ack / 1e3,
        quiet_seconds=last_data / 1e3,
        received_bytes=received,
        early_packets=early,
        taken_packets=delivered,
        variation_seconds=variation / 1e6,
        # one probe may be lost, and the next one of a closed window follows up to two minutes later
        awaits_acknowledgement=(unacked > 0 and window > 0) or probes > 1,
    )


def shut_down_when_lost(connection: socket.socket) -> None:
    """Watch a TCP socket until it is closed, and shut it down when what it sends is no longer acknowledged.

    The other kernel acknowledges also while its program reads nothing. TCP_USER_TIMEOUT would end the connection then,
    and does not grow with the round trip.
    """
    loop = asyncio.get_running_loop()

    def look(awaited_since: float) -> None:
        now, tcp = loop.time(), report_of(connection)
        awaited_since = min(awaited_since, now) if tcp.awaits_acknowledgement else math.inf
        lost_seconds = max(UNACKNOWLEDGED_SECONDS, LOST_ROUND_TRIPS * tcp.longest_round_trip_seconds)
        if min(now - awaited_since, tcp.taken_seconds) >= lost_seconds:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        elif connection.fileno() >= 0:
            loop.call_later(UNACKNOWLEDGED_LOOK_SECONDS, look, awaited_since)

    look(math.inf)


class Silence:
    """The state of one connection. Call `begin` when a call starts to wait, then `look` at the times that they
    return."""

    def __init__(self) -> None:
        self.is_silent = False
        self._since = -math.inf  # the last sign of life, or when the waiting began
        self._pinged_at: float | None = None
        self._taken = 0, 0  # bytes and packets
        self._early_packets = 0
        self._packet_at = -math.inf  # when the last one with data arrived
        self.arrived_bytes = 0  # so far; an estimate while a packet is missing
        self._flowed_bytes = -FLOWING_BYTES  # the handshake counts
        self.flowed_at = -math.inf  # when FLOWING_BYTES more had arrived

    @property
    def awaits_ping_answer(self) -> bool:
        """Whether a ping went out, and nothing came since."""
        return self._pinged_at is not None

    def begin(self, now: float) -> float:
        """Seconds until the first look."""
        self._since, self._pinged_at, self.is_silent = now, None, False
        return PING_SECONDS

    def note(self, now: float, received_at: float, tcp: TcpReport, body_bytes: int = 0) -> None:
        """Count what has arrived, by the kernel's numbers where it has any. TLS passes on whole records, and TCP
        nothing behind a lost packet: either takes a second where several connections share 1 Mbit/s."""
        quiet_seconds = tcp.quiet_seconds
        if (early := tcp.early_packets - self._early_packets) > 0:
            self.arrived_bytes += early * PACKET_BYTES
            quiet_seconds = min(quiet_seconds, tcp.taken_seconds)  # the kernel times them only as acknowledgements
        self._early_packets = tcp.early_packets
        self._packet_at = max(self._packet_at, received_at, now - quiet_seconds - TICK_SECONDS)
        self.arrived_bytes = max(self.arrived_bytes, tcp.received_bytes, body_bytes)
        if self.arrived_bytes >= self._flowed_bytes + FLOWING_BYTES:
            self._flowed_bytes, self.flowed_at = self.arrived_bytes, self._packet_at

    def look(self, now: float, received_at: float, tcp: TcpReport) -> tuple[Step, float]:
        """What to do, and in how many seconds to look again. `received_at`: when bytes came last."""
        moved = tcp.under_way and (tcp.taken_bytes, tcp.taken_packets) != self._taken
        self._taken = tcp.taken_bytes, tcp.taken_packets
        self.note(now, received_at, tcp)
        alive_at = max(self._packet_at, now - tcp.taken_seconds) if moved else self._packet_at
        if alive_at > self._since:
            self._since, self._pinged_at, self.is_silent = alive_at, None, False
        if self._pinged_at is None:
            wait = self._since + PING_SECONDS - now
            if wait > 0:
                return Step.WAIT, wait
            self._pinged_at = now
            return Step.PING, SILENT_SECONDS - PING_SECONDS
        answer_seconds = max(SILENT_SECONDS - PING_SECONDS, tcp.longest_round_trip_seconds)
        lost_seconds = max(LOST_SECONDS, LOST_ROUND_TRIPS * answer_seconds)
        if now - self._pinged_at >= lost_seconds:
            return Step.END, 0.0
        if not self.is_silent and now - self._pinged_at >= answer_seconds * 0.99:  # timers round
            self.is_silent = True
            return Step.LEAVE, LOOK_SECONDS
        return Step.WAIT, max(0.01, min(LOOK_SECONDS, self._pinged_at + lost_seconds - now))


class SilenceWatch:
    """Keeps the time for one connection's `Silence`, only while a call or a probe waits. It calls `silent` when
    the connection falls silent, and `lost` to end it."""

    def __init__(
        self,
        waiting: OutgoingCalls,
        received_at: Callable[[], float],
        silent: Callable[[], object],
        lost: Callable[[CollectiveError], None],
        *,
        active: bool,
    ) -> None:
        self._active = active
        self._waiting = waiting
        self._received_at = received_at
        self._silent = silent
        self._lost = lost
        self._loop = asyncio.get_running_loop()
        self._silence = Silence()
        self._timer: asyncio.TimerHandle | None = None
        self._is_probing = False
        self.socket: Any = None  # the TCP socket, once there is one

    @property
    def is_silent(self) -> bool:
        return self._silence.is_silent

    def current(self, body_bytes: int) -> Silence:
        """The state, updated with everything that has arrived by now."""
        self._silence.note(self._loop.time(), self._received_at(), report_of(self.socket), body_bytes)
        return self._silence

    def begin(self) -> None:
        """A call begins to wait; others may wait already."""
        if self._active and self._timer is None:
            self._timer = self._loop.call_later(self._silence.begin(self._loop.time()), self._look)

    def probe(self) -> None:
        """Ping an idle connection now, and judge it as if a call waited."""
        if self._active and self._waiting.is_idle and not self._is_probing:
            if self._timer is not None:
                self._timer.cancel()
            self._silence.begin(self._loop.time() - SILENT_SECONDS)
            self._is_probing = True
            self._look()

    def stop(self) -> None:
        """The connection has ended."""
        if self._timer is not None:
            self._timer.cancel()
        self.socket = None

    def _look(self) -> None:
        self._timer = None
        if self._waiting.is_idle and not self._is_probing:
            self._silence.is_silent = False
            return
        step, wait = self._silence.look(self._loop.time(), self._received_at(), report_of(self.socket))
        self._is_probing = self._is_probing and self._silence.awaits_ping_answer
        if step is Step.END:
            self._lost(Unreachable("nothing came any more"))
            return
        self._timer = self._loop.call_later(wait, self._look)
        if step is Step.PING:
            self._waiting.ping()
        elif step is Step.LEAVE:
            self._silent()
