"""The calling half of a data connection: this side's calls, which wait for their answers.

waiting for the window --slot--> asked --answer--> over
                                   +--timeout, cancellation--> given up --answer (discarded)--> over

A *short call* has no task, timer or memory of its own: its answer, of SHORT_ANSWER_BYTES at most, is taken in the step
in which it arrives, and its owner handles the timeout.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from google.protobuf.message import DecodeError
from typing_extensions import Buffer

from collective.core.errors import CollectiveError, Corrupt, Unreachable, error_named
from collective.core.layout import ENCRYPTED_SEGMENT_BYTES
from collective.core.sizes import KIB
from collective.net.calls import PING_CONNECTION
from collective.net.data.flow_control import CALLS_IN_FLIGHT, Window
from collective.net.data.frames import Destination, FrameHeader, FrameKind, pack_header
from collective.net.data.send_queue import Outbox, OutgoingFrame, as_views
from collective.net.versions import DATA_PROTOCOL
from collective.wire import lane_pb2

SHORT_ANSWER_BYTES = 2 * ENCRYPTED_SEGMENT_BYTES + 4 * KIB  # 64 KiB read at any place lie in two segments; a hash list


class Asker(Protocol):
    """What a handler needs of a connection, to call back and to know when it ends; see DataConnection."""

    async def call(
        self,
        method: int,
        head: bytes,
        body: Buffer | Sequence[Buffer] = b"",
        *,
        into: memoryview | None = None,
        timeout_seconds: float,
        stays: bool = True,
    ) -> DataReply: ...

    def refuse(self, reason: CollectiveError) -> None: ...

    @property
    def closed(self) -> asyncio.Event: ...

    @property
    def was_closed_by_peer(self) -> bool: ...


@dataclass(frozen=True)
class DataReply:
    """The answer's head and body; the body is the caller's own memory when it gave some."""

    head: bytes
    body: memoryview


class _Call:
    """One call. `destination` is set once the reply's body begins to arrive."""

    __slots__ = ("destination", "frame", "future", "into", "size_bytes", "stays")

    def __init__(
        self, future: asyncio.Future[DataReply], into: memoryview | None, size_bytes: int, *, stays: bool
    ) -> None:
        self.future = future
        self.into = into
        self.size_bytes = size_bytes
        self.destination: Destination | None = None
        self.frame: OutgoingFrame | None = None
        self.stays = stays

    @property
    def is_over(self) -> bool:
        return self.future.done()

    def finish(self, head: bytes, body: memoryview) -> None:
        if not self.future.done():
            self.future.set_result(DataReply(head, body))

    def fail(self, error: CollectiveError) -> None:
        if not self.future.done():
            self.future.set_exception(error)

    def let_go(self) -> None:
        """The caller's memory is no longer written to: the rest of the reply is discarded."""
        self.into = None
        if self.destination is not None:
            self.destination.view = None


class ShortAnswer(Protocol):
    """The caller of a short call. One of the two is called, once, unless the call is given up."""

    def arrived(self, head: bytes, body: memoryview) -> None:
        """`body` is good until this returns."""
        ...

    def failed(self, error: CollectiveError) -> None: ...


class ShortCall:
    """One short call under way."""

    __slots__ = ("answer", "call_id", "destination", "frame", "into", "size_bytes")
    stays = False

    def __init__(self, call_id: int, answer: ShortAnswer, into: memoryview, size_bytes: int) -> None:
        self.call_id = call_id
        self.answer: ShortAnswer | None = answer
        self.into = into
        self.size_bytes = size_bytes
        self.destination: Destination | None = None
        self.frame: OutgoingFrame | None = None

    @property
    def is_over(self) -> bool:
        return self.answer is None

    def finish(self, head: bytes, body: memoryview) -> None:
        answer, self.answer = self.answer, None
        if answer is not None:
            answer.arrived(head, body)

    def fail(self, error: CollectiveError) -> None:
        answer, self.answer = self.answer, None
        if answer is not None:
            answer.failed(error)

    def let_go(self) -> None:
        """The rest of the reply is discarded."""
        self.answer = None


class AskingHalf:
    """Calls by id. `who` names the peer in errors."""

    def __init__(self, outbox: Outbox, who: Callable[[], str]) -> None:
        self._outbox = outbox
        self._who = who
        self._failure: CollectiveError | None = None  # once the connection has ended
        self._loop = asyncio.get_running_loop()
        self._ids = itertools.count(1)
        self._window = Window(CALLS_IN_FLIGHT - 1)  # and a ping
        self._ping_id = 0  # on its way, else 0
        self._asked: dict[int, _Call | ShortCall] = {}
        self._given_up: dict[int, _Call | ShortCall] = {}
        self._short_memory = memoryview(b"")
        self.knows_ping: asyncio.Future[bool] = self._loop.create_future()
        """Whether the other side does; set with its first answer to one, or when the connection ends."""
        self.last_was_short = False
        """Of the calls: what comes next is most likely a small answer."""

    @property
    def is_idle(self) -> bool:
        return not self._asked and not self._given_up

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
                raise self._late(timeout_seconds) from None
        if self._failure is not None:
            self._window.leave(size)
            raise self._failure.bare()
        call_id = self._next_id()
        call = self._asked[call_id] = _Call(self._loop.create_future(), into, size, stays=stays)
        self.last_was_short = False
        frame = call.frame = self._outbox.send(FrameKind.REQUEST, method, call_id, head, views)
        timer = self._loop.call_at(deadline, lambda: call.fail(self._late(timeout_seconds)))
        try:
            return await call.future
        finally:
            timer.cancel()
            call.let_go()
            if self._asked.pop(call_id, None) is not None:
                self._give_up(call_id, call, frame)

    def begin_short(self, method: int, head: bytes, body: bytes, answer: ShortAnswer) -> ShortCall | None:
        """See DataConnection.begin_short."""
        if self._failure is not None or not self._window.try_enter(len(body)):
            return None
        if not self._short_memory:  # one for all: bodies arrive one after the other
            self._short_memory = memoryview(bytearray(SHORT_ANSWER_BYTES))
        call_id = self._next_id()
        call = self._asked[call_id] = ShortCall(call_id, answer, self._short_memory, len(body))
        self.last_was_short = True
        if self._outbox.is_free:
            front = pack_header(FrameKind.REQUEST, DATA_PROTOCOL.newest, method, call_id, len(head), len(body))
            self._outbox.write_at_once(memoryview(front + head + body))
        else:
            call.frame = self._outbox.send(FrameKind.REQUEST, method, call_id, head, as_views(body))
        return call

    def give_up_short(self, call: ShortCall) -> None:
        """See DataConnection.give_up_short."""
        call.let_go()
        if self._asked.pop(call.call_id, None) is not None:
            self._give_up(call.call_id, call, call.frame)

    def ping(self) -> None:
        """Ask for a sign of life. Any answer is one, also from a home that does not know this call."""
        if not self._ping_id:
            self._ping_id = self._next_id()
            self._outbox.send(FrameKind.REQUEST, PING_CONNECTION, self._ping_id, b"", [])

    def let_leave(self) -> None:
        """The connection is silent: end the calls that do not stay."""
        for call in [call for call in self._asked.values() if not call.stays]:
            call.fail(Unreachable(f"nothing comes from {self._who()}"))

    def _give_up(self, call_id: int, call: _Call | ShortCall, frame: OutgoingFrame | None) -> None:
        """`frame`: what asks, if it may not be written yet."""
        if (frame is not None and self._outbox.give_up(frame)) or self._failure is not None:
            self._window.leave(call.size_bytes)
            return
        self._given_up[call_id] = call
        self._outbox.send(FrameKind.CANCEL, 0, call_id, b"", [])

    def _next_id(self) -> int:
        while True:
            call_id = next(self._ids) & 0xFFFFFFFF
            if call_id and call_id != self._ping_id and call_id not in self._asked and call_id not in self._given_up:
                return call_id

    def body_destination(self, header: FrameHeader) -> Destination:
        """Where the body of a reply goes: the asker's memory, fresh memory, nowhere when it is not wanted."""
        call = self._asked.get(header.call_id)
        if call is None or call.is_over:
            return Destination(None)
        if call.into is None:
            view = memoryview(bytearray(header.body_bytes))
        elif header.body_bytes <= len(call.into):
            view = call.into[: header.body_bytes]
        else:
            call.fail(Corrupt(f"{self._who()} answered with more than was asked for"))
            return Destination(None)
        call.destination = Destination(view, in_place=isinstance(call, ShortCall))
        return call.destination

    def answered(self, header: FrameHeader, head: bytes, body: memoryview | None) -> None:
        """A REPLY or ERROR has come whole. Raises: Corrupt when nothing was asked under its id."""
        if header.call_id == self._ping_id and header.call_id:
            self._ping_id = 0
            if not self.knows_ping.done():
                self.knows_ping.set_result(header.kind == FrameKind.REPLY)
            return
        call = self._asked.pop(header.call_id, None) or self._given_up.pop(header.call_id, None)
        if call is None:
            raise Corrupt("an answer to nothing that was asked")
        if call.frame is not None and call.frame.views:  # answered unread: the caller will use its memory again
            self._outbox.give_up(call.frame)
        self._window.leave(call.size_bytes)
        if header.kind == FrameKind.ERROR:
            call.fail(remote_error(head))
        else:
            call.finish(head, memoryview(b"") if body is None else body)

    def fail_all(self, reason: CollectiveError) -> None:
        """The connection has ended: all calls fail, also those that wait for the window."""
        self._failure = reason
        for call in (*self._asked.values(), *self._given_up.values()):
            call.fail(reason.bare())
            call.let_go()
        self._given_up.clear()
        self._window.open_wide()
        if not self.knows_ping.done():
            self.knows_ping.set_result(False)

    def _late(self, timeout_seconds: float) -> Unreachable:
        return Unreachable(f"{self._who()} did not answer within {round(timeout_seconds, 2):g} s")


def remote_error(head: bytes) -> CollectiveError:
    """The error in an ERROR frame's head."""
    try:
        error = lane_pb2.LaneError.FromString(head)
    except DecodeError:
        return Corrupt("an error cannot be decoded")
    made = error_named(error.kind, error.message[:4096], error.hint[:4096])
    return made.local() if error.local else made
