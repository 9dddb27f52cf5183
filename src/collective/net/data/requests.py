"""The calling half of a data connection: this side's calls, which wait for their answers.

waiting for the window --slot--> asked --answer--> over
                                   +--timeout, cancellation--> given up --answer (discarded)--> over

Frames are sent one after the other, so on a slow link a frame may wait longer than any timeout. A call's timeout is
therefore extended while bodies keep arriving at either end. The extension ends when a call that began after the
deadline is answered, which shows that the link is not the cause.

A *short call* has no task, timer or memory of its own: its answer, of SHORT_ANSWER_BYTES at most, is taken in the step
in which it arrives, and its owner handles the timeout.
"""

import asyncio
import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from google.protobuf.message import DecodeError

from collective.core.errors import CollectiveError, Corrupt, Unreachable, error_named
from collective.core.layout import ENCRYPTED_SEGMENT_BYTES
from collective.core.sizes import KIB
from collective.core.versions import DATA_PROTOCOL
from collective.net.calls import PING_CONNECTION
from collective.net.data.flow_control import CALLS_IN_FLIGHT, Window
from collective.net.data.frames import Destination, FrameHeader, FrameKind, pack_header
from collective.net.data.send_queue import OutgoingFrame, SendQueue, as_views
from collective.wire import lane_pb2

SHORT_ANSWER_BYTES = 2 * ENCRYPTED_SEGMENT_BYTES + 4 * KIB  # 64 KiB read at any place lie in two segments; a hash list
LEAST_BYTES_PER_SECOND = 8 * KIB  # least rate that extends a timeout: 1 Mbit/s shared by 15 connections
MOST_EXTRA_SECONDS = 600.0  # the 16 MiB of answers that a server queues, at a quarter of a megabit per second
TLS_RECORD_BYTES = 16 * KIB
RECHECK_SECONDS = 0.25  # between checks of a call whose timeout is extended


@dataclass(frozen=True)
class DataReply:
    """The answer's head and body; the body is the caller's own memory when it gave some."""

    head: bytes
    body: memoryview


class Receiver(Protocol):
    """Takes the answer to a call. One of the two is called, once, unless the call is given up."""

    def arrived(self, head: bytes, body: memoryview) -> None:
        """The `body` of a short call is good until this returns."""

    def failed(self, error: CollectiveError) -> None: ...


@dataclass(slots=True)
class _Awaited:
    """The receiver for a task that waits, and may have been cancelled."""

    future: asyncio.Future[DataReply]

    def arrived(self, head: bytes, body: memoryview) -> None:
        if not self.future.done():
            self.future.set_result(DataReply(head, body))

    def failed(self, error: CollectiveError) -> None:
        if not self.future.done():
            self.future.set_exception(error)


@dataclass(slots=True, eq=False)
class Call:
    """One call under way."""

    call_id: int
    receiver: Receiver | None  # None once it has had its answer, or wants none
    into: memoryview | None
    size_bytes: int
    stays: bool = False
    frame: OutgoingFrame | None = None  # the request, unless it was written at once
    destination: Destination | None = None  # once the reply's body begins to arrive
    timer: asyncio.TimerHandle | None = None

    def fail(self, error: CollectiveError) -> None:
        if (receiver := self.release()) is not None:
            receiver.failed(error)

    def release(self) -> Receiver | None:
        """Stop writing to the caller's memory, and discard the rest of the reply. Returns the receiver, if any."""
        receiver, self.receiver, self.into = self.receiver, None, None
        if self.destination is not None:
            self.destination.view = None
        return receiver


class OutgoingCalls:
    """Calls by id. `who` names the peer in errors."""

    def __init__(self, queue: SendQueue, who: Callable[[], str]) -> None:
        self._queue = queue
        self._who = who
        self._failure: CollectiveError | None = None  # once the connection has ended
        self._loop = asyncio.get_running_loop()
        self._ids = itertools.count(1)
        self._window = Window(CALLS_IN_FLIGHT - 1)  # and a ping
        self._ping_id = 0  # on its way, else 0
        self._pending: dict[int, Call] = {}
        self._given_up: dict[int, Call] = {}
        self._short_memory = memoryview(b"")
        self._answered_id = 0  # the last
        self._body_bytes, self._body_at = 0, 0.0  # that arrived so far, and when the last did
        self._sent_bytes = 0  # of requests since it was idle, less what keep-alives have confirmed
        self._acknowledged_bytes = 0
        self.confirmed_at = -math.inf  # when a keep-alive or TCP last confirmed bytes of a request
        self.knows_ping: asyncio.Future[bool] = self._loop.create_future()
        """Whether the peer knows the ping method; set by its first answer to a ping, or when the connection ends."""
        self.last_was_short = False
        """Whether the last call was a short one, so that the next answer is probably small."""

    @property
    def is_idle(self) -> bool:
        return not self._pending and not self._given_up

    @property
    def has_long_request(self) -> bool:
        """Whether a request larger than one TLS record waits for its answer."""
        return any(call.size_bytes > TLS_RECORD_BYTES for call in self._pending.values())

    async def call(
        self,
        method: int,
        head: bytes,
        views: list[memoryview],
        into: memoryview | None,
        timeout_seconds: float,
        *,
        stays: bool = True,
    ) -> DataReply:
        """See DataConnection.call."""
        size = sum(map(len, views))
        deadline = self._loop.time() + timeout_seconds
        if not self._window.try_enter(size):
            try:
                async with asyncio.timeout_at(deadline):
                    await self._window.enter(size)
            except TimeoutError:
                raise self._timeout_error() from None
        if self._failure is not None:
            self._window.leave(size)
            raise self._failure.bare()
        self._sent_bytes = size if self.is_idle else self._sent_bytes + size
        call_id, awaited = self._next_id(), _Awaited(self._loop.create_future())
        call = self._pending[call_id] = Call(call_id, awaited, into, size, stays)
        self.last_was_short = False
        call.frame = self._queue.send(FrameKind.REQUEST, method, call_id, head, views)
        call.timer = self._loop.call_at(deadline, self._time_out, call, deadline, timeout_seconds, self._body_bytes)
        try:
            return await awaited.future
        finally:
            call.timer.cancel()
            self.give_up(call)

    def _time_out(self, call: Call, deadline: float, seconds: float, bytes_before: int, later_id: int = 0) -> None:
        """Fail the call, unless its answer may be on the line. Calls after `later_id` began after the deadline."""
        later_id = later_id or self._next_id()
        extra_seconds = min((self._body_bytes - bytes_before) / LEAST_BYTES_PER_SECOND, MOST_EXTRA_SECONDS)
        left = min(deadline + extra_seconds, self._body_at + seconds) - self._loop.time()
        if left < RECHECK_SECONDS or self._answered_id > later_id:
            call.fail(self._timeout_error())
        else:
            again = call, deadline, seconds, bytes_before, later_id
            call.timer = self._loop.call_later(RECHECK_SECONDS, self._time_out, *again)

    def note_progress(self, body_bytes: int, now: float) -> None:
        """So many more bytes of bodies have arrived, here or at the other side."""
        if body_bytes:
            self._body_bytes, self._body_at = self._body_bytes + body_bytes, now

    def note_keep_alive(self, now: float) -> None:
        """More of a request has arrived there: one TLS record at least, and no more than was sent."""
        if arrived_bytes := min(TLS_RECORD_BYTES, self._sent_bytes):
            self._sent_bytes -= arrived_bytes
            self.confirmed_at = now
            self.note_progress(arrived_bytes, now)

    def note_acknowledged(self, total_bytes: int, now: float) -> None:
        """TCP has delivered so much by now. Less than a TLS record since the last call may be pings alone."""
        arrived_bytes, self._acknowledged_bytes = total_bytes - self._acknowledged_bytes, total_bytes
        if arrived_bytes >= TLS_RECORD_BYTES:
            self.confirmed_at = now
            self.note_progress(arrived_bytes, now)

    def begin_short(self, method: int, head: bytes, body: bytes, answer: Receiver) -> Call | None:
        """See DataConnection.begin_short."""
        if self._failure is not None or not self._window.try_enter(len(body)):
            return None
        if not self._short_memory:  # one for all: bodies arrive one after the other
            self._short_memory = memoryview(bytearray(SHORT_ANSWER_BYTES))
        call_id = self._next_id()
        call = self._pending[call_id] = Call(call_id, answer, self._short_memory, len(body))
        self.last_was_short = True
        if self._queue.is_free:
            front = pack_header(FrameKind.REQUEST, DATA_PROTOCOL.newest, method, call_id, len(head), len(body))
            self._queue.write_at_once(memoryview(front + head + body))
        else:
            call.frame = self._queue.send(FrameKind.REQUEST, method, call_id, head, as_views(body))
        return call

    def give_up(self, call: Call) -> None:
        """The caller has the answer, or has given it up."""
        call.release()
        if self._pending.pop(call.call_id, None) is None:
            return
        if (call.frame is not None and self._queue.give_up(call.frame)) or self._failure is not None:
            self._window.leave(call.size_bytes)
        else:
            self._given_up[call.call_id] = call
            self._queue.send(FrameKind.CANCEL, 0, call.call_id, b"", [])

    def ping(self) -> None:
        """Ask for a sign of life. Any answer is one, also from a home that does not know this call."""
        if not self._ping_id:
            self._ping_id = self._next_id()
            self._queue.send(FrameKind.REQUEST, PING_CONNECTION, self._ping_id, b"", [])

    def let_leave(self) -> None:
        """The connection is silent: fail the calls made with `stays=False`, which can be retried elsewhere."""
        for call in [call for call in self._pending.values() if not call.stays]:
            call.fail(Unreachable(f"nothing comes from {self._who()}"))

    def _next_id(self) -> int:
        while True:
            call_id = next(self._ids) & 0xFFFFFFFF
            if call_id and call_id != self._ping_id and call_id not in self._pending and call_id not in self._given_up:
                return call_id

    def body_destination(self, header: FrameHeader) -> Destination:
        """Where the body of a reply goes: the asker's memory, fresh memory, nowhere when it is not wanted."""
        call = self._pending.get(header.call_id)
        if call is None or call.receiver is None:
            return Destination(None)
        if call.into is None:
            view = memoryview(bytearray(header.body_bytes))
        elif header.body_bytes <= len(call.into):
            view = call.into[: header.body_bytes]
        else:
            call.fail(Corrupt(f"{self._who()} answered with more than was asked for"))
            return Destination(None)
        call.destination = Destination(view, in_place=call.into is self._short_memory)
        return call.destination

    def answered(self, header: FrameHeader, head: bytes, body: memoryview | None) -> None:
        """A REPLY or ERROR has come whole. Raises: Corrupt when nothing was asked under its id."""
        self._answered_id = header.call_id
        if header.call_id == self._ping_id and header.call_id:
            self._ping_id = 0
            if not self.knows_ping.done():
                self.knows_ping.set_result(header.kind == FrameKind.REPLY)
            return
        call = self._pending.pop(header.call_id, None) or self._given_up.pop(header.call_id, None)
        if call is None:
            raise Corrupt("an answer to nothing that was asked")
        if call.frame is not None and call.frame.views:  # answered before it was sent whole: free the caller's memory
            self._queue.give_up(call.frame)
        self._window.leave(call.size_bytes)
        if header.kind == FrameKind.ERROR:
            call.fail(remote_error(head))
        elif (receiver := call.release()) is not None:
            receiver.arrived(head, memoryview(b"") if body is None else body)

    def fail_all(self, reason: CollectiveError) -> None:
        """The connection has ended: all calls fail, also those that wait for the window."""
        self._failure = reason
        for call in list(self._pending.values()):
            call.fail(reason.bare())
        self._given_up.clear()
        self._short_memory = memoryview(b"")  # open and cached files keep closed connections
        self._window.release_all()
        if not self.knows_ping.done():
            self.knows_ping.set_result(False)

    def _timeout_error(self) -> Unreachable:
        return Unreachable(f"{self._who()} did not answer in time")  # the timeout may be the rest of a longer one


def remote_error(head: bytes) -> CollectiveError:
    """The error in an ERROR frame's head."""
    try:
        error = lane_pb2.LaneError.FromString(head)
    except DecodeError:
        return Corrupt("an error cannot be decoded")
    made = error_named(error.kind, error.message[:4096], error.hint[:4096])
    return made.local() if error.local else made
