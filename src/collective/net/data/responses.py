"""The answering half of a data connection: the peer's calls, each with exactly one answer.

    admitted (window counted) --body here--> handler runs --> answer queued --written--> over
                                               +--CANCEL--> answered with an error --written--> over

Handlers run as tasks this half owns; they are cancelled when the connection ends. A `QuickHandler` answers what it can
without a task, by one write: in the step in which the request arrives, or when a thread has asked the disk.
"""

import asyncio
import math
import mmap
from collections.abc import Awaitable, Buffer, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from google.protobuf.message import DecodeError

from collective.core.buffers import BufferPool
from collective.core.disk_errors import unexpected_error
from collective.core.errors import CollectiveError, Corrupt, Refused, Unreachable, kind_name
from collective.core.observe import Observer
from collective.core.sizes import MIB
from collective.core.versions import DATA_PROTOCOL
from collective.identity import PeerIdentity
from collective.net.calls import PING_CONNECTION
from collective.net.data.flow_control import CALLS_IN_FLIGHT, REQUEST_BYTES_IN_FLIGHT
from collective.net.data.frames import MAX_BODY_BYTES, MAX_HEAD_BYTES, Destination, FrameHeader, FrameKind, pack_header
from collective.net.data.requests import SHORT_ANSWER_BYTES
from collective.net.data.send_queue import SendQueue, as_views
from collective.net.request_memory import ConnectionShare
from collective.wire import lane_pb2

if TYPE_CHECKING:
    from collective.net.data.connection import DataConnection

KEEP_ALIVE_SECONDS = 0.25  # while a request arrives: half the time after which its sender pings
REPLY_BACKLOG_BYTES = 16 * MIB  # above this backlog no handler starts or gets memory: backpressure
ERROR_TEXT_CHARACTERS = 4096
FRONT_BYTES = 256  # before the body of an answer given at once: the frame's header and a small head


@dataclass
class DataCaller:
    """The caller, what handlers remember of this connection, and the connection itself, to ask back.

    `memory`: a handler may await one buffer of this size for a large answer, and answers with it or a part of it. The
    buffer is page-aligned, not cleared, and reused once the answer is written.
    """

    peer: PeerIdentity
    connection: DataConnection
    memory: Callable[[int], Awaitable[memoryview]]
    seen_address: str = ""  # HOST:PORT from which the connection comes
    state: dict[str, Any] = field(default_factory=dict)


# The body is the handler's own; what it returns (head, body parts) must not change any more.
DataHandler = Callable[[DataCaller, bytes, memoryview], Awaitable[tuple[bytes, Sequence[Buffer]]]]


ShortReply = tuple[bytes, int]  # the head, and the size of the body in the buffer
QuickReply = ShortReply | Callable[[], ShortReply] | None


@dataclass(frozen=True)
class QuickHandler:
    """A handler with a fast path. `at_once` gets (caller, head, body, a buffer of SHORT_ANSWER_BYTES) and never blocks.
    It returns the answer, a function that makes the answer in a thread, or None to leave the call to `otherwise`."""

    at_once: Callable[[DataCaller, bytes, memoryview, memoryview], QuickReply]
    otherwise: DataHandler

    def __call__(self, caller: DataCaller, head: bytes, body: memoryview) -> Awaitable[tuple[bytes, Sequence[Buffer]]]:
        return self.otherwise(caller, head, body)


@dataclass(slots=True)
class _Request:
    """A request that is here whole."""

    caller: DataCaller
    header: FrameHeader
    head: bytes
    body: memoryview


class IncomingCalls:
    """The peer's calls by id, counted against the data connection's window."""

    def __init__(
        self, handlers: Mapping[int, DataHandler], queue: SendQueue, memory: BufferPool, observer: Observer
    ) -> None:
        self._handlers = handlers
        self._queue = queue
        self._memory = memory
        self._observer = observer
        self._requests: dict[int, asyncio.Task[None] | None] = {}  # until answered; -> its handler, if any
        self._request_bytes = 0
        self._tasks: set[asyncio.Task[None]] = set()
        self._handler_buffers: dict[asyncio.Task[None], mmap.mmap] = {}  # memory of running handlers
        self._backlog_fell = asyncio.Event()
        self._closed = False
        self.share: ConnectionShare | None = None
        """The memory quota for request bodies, returned with each answer. None: the peer belongs to this member, or
        this side dialled."""
        self._is_granted = False  # the share has granted memory for the body that waits
        self._keep_alive_at = math.inf  # finite while the body of a request arrives
        self._waiting_timer: asyncio.TimerHandle | None = None

    @property
    def is_idle(self) -> bool:
        return not self._requests

    @property
    def methods(self) -> list[int]:
        """Those that are answered."""
        return sorted([PING_CONNECTION, *self._handlers])

    def body_destination(self, header: FrameHeader, granted: Callable[[], None], now: float) -> Destination | None:
        """Admit a request with a body. None: the share is used up; ask again when `granted` is called."""
        self._keep_alive_at = now + KEEP_ALIVE_SECONDS
        if self.share is not None and not self._is_granted and not self.share.try_take(header.body_bytes):
            self.share.take_later(header.body_bytes, partial(self._grant, granted))
            self._keep_alive_later()
            return None
        self._is_granted = False
        self._admit(header)
        return Destination(memoryview(bytearray(header.body_bytes)))

    def keep_alive(self, now: float) -> None:
        """Bytes have arrived: send a keep-alive if one is due."""
        if now >= self._keep_alive_at and self._queue.is_free:
            self._keep_alive_at = now + KEEP_ALIVE_SECONDS
            self._queue.send(FrameKind.CANCEL, 0, 0, b"", [])

    def _keep_alive_later(self) -> None:
        """While a body waits for memory no ping is read: its sender would take the connection for lost."""
        if self._waiting_timer is None:
            self._waiting_timer = asyncio.get_running_loop().call_later(KEEP_ALIVE_SECONDS, self._keep_waiting)

    def _keep_waiting(self) -> None:
        self._waiting_timer = None
        if self.share is not None and self.share.is_waiting:
            if self._queue.is_free:
                self._queue.send(FrameKind.CANCEL, 0, 0, b"", [])
            self._keep_alive_later()

    def _grant(self, granted: Callable[[], None]) -> None:
        self._is_granted = True
        granted()

    def _admit(self, header: FrameHeader) -> None:
        """Count a request in before its body takes memory. Raises: Corrupt when the peer oversteps the window."""
        if not header.call_id or header.call_id in self._requests:
            raise Corrupt("a call id is used twice")
        if self._request_bytes + header.body_bytes > REQUEST_BYTES_IN_FLIGHT:
            raise Corrupt("more bytes are on the way than the connection allows")
        if len(self._requests) >= CALLS_IN_FLIGHT:
            raise Corrupt("more calls are on the way than the connection allows")
        self._requests[header.call_id] = None
        self._request_bytes += header.body_bytes

    def serve(self, caller: DataCaller, header: FrameHeader, head: bytes, body: memoryview) -> None:
        """Start the handler of a request that is here whole. Raises: as `_admit`."""
        self._keep_alive_at = math.inf
        if not header.body_bytes:
            self._admit(header)
        request, handler = _Request(caller, header, head, body), self._handlers.get(header.method)
        if isinstance(handler, QuickHandler) and self._queue.is_free:
            buffer = self._memory.take(FRONT_BYTES + SHORT_ANSWER_BYTES)
            out = memoryview(buffer)[FRONT_BYTES : FRONT_BYTES + SHORT_ANSWER_BYTES]
            self._serve_at_once(request, buffer, partial(handler.at_once, caller, head, body, out))
        else:
            self._serve_by_task(request)

    def _serve_by_task(self, request: _Request) -> None:
        task = self._requests[request.header.call_id] = asyncio.get_running_loop().create_task(self._answer(request))
        self._tasks.add(task)
        task.add_done_callback(partial(self._handler_ended, request.header))

    # Methods, not closures: a reference cycle would keep each buffer until the garbage collector runs.

    def _serve_at_once(self, request: _Request, buffer: mmap.mmap, made: Callable[[], QuickReply]) -> None:
        try:
            answer = made()
        except CollectiveError as error:
            self._fail(request.header, error)
        except Exception:  # the ordinary handler meets the same error, and reports it
            self._serve_by_task(request)
        else:
            if callable(answer):
                reading = asyncio.get_running_loop().run_in_executor(None, answer)
                reading.add_done_callback(partial(self._thread_ended, request, buffer))
                return
            if answer is not None:
                self._reply_whole(request.header, buffer, *answer)
                return
            self._serve_by_task(request)
        self._memory.give_back(buffer)

    def _thread_ended(self, request: _Request, buffer: mmap.mmap, done: asyncio.Future[ShortReply]) -> None:
        if done.cancelled():
            return
        if not self._closed:
            self._serve_at_once(request, buffer, done.result)
        else:
            done.exception()  # else asyncio logs it as never retrieved

    def _reply_whole(self, header: FrameHeader, buffer: mmap.mmap, reply_head: bytes, size: int) -> None:
        """Send an answer whose body stands in the buffer, with the frame's front right before it."""
        frame = memoryview(buffer)[: FRONT_BYTES + size]
        if not self._queue.is_free:
            self._reply(FrameKind.REPLY, header, reply_head, [frame[FRONT_BYTES:]], buffer)
            return
        front = pack_header(FrameKind.REPLY, DATA_PROTOCOL.newest, header.method, header.call_id, len(reply_head), size)
        start = FRONT_BYTES - len(front) - len(reply_head)
        frame[start:FRONT_BYTES] = front + reply_head
        self._queue.write_at_once(frame[start:])
        self._finish(header, buffer)

    def cancel(self, call_id: int) -> None:
        """The peer no longer wants this answer. It gets one all the same, so that both sides count alike."""
        if (task := self._requests.get(call_id)) is not None:
            task.cancel()

    async def memory(self, size_bytes: int) -> memoryview:
        """Wait until the handler we are called from may take memory for an answer; kept for it until it ends."""
        task = asyncio.current_task()
        assert task is not None
        while True:
            taken = sum(map(len, self._handler_buffers.values())) + self._queue.backlog_bytes
            if not taken or taken + size_bytes <= REPLY_BACKLOG_BYTES:
                break
            self._backlog_fell.clear()
            await self._backlog_fell.wait()
        buffer = self._handler_buffers[task] = self._memory.take(size_bytes)
        return memoryview(buffer)[:size_bytes]

    def close(self) -> None:
        """Cancel every handler, and give back what the requests took."""
        self._closed = True
        if self.share is not None:
            self.share.close()
        for task in self._tasks:
            task.cancel()

    async def ended(self) -> None:
        """Wait for all handlers but the one we are called from."""
        if others := [task for task in self._tasks if task is not asyncio.current_task()]:
            await asyncio.wait(others)

    async def _answer(self, request: _Request) -> None:
        header = request.header
        try:
            reply_head, views = await self._handle(request)
        except CollectiveError as error:
            self._fail(header, error)
        except DecodeError:
            self._fail(header, Corrupt("the call cannot be decoded"))
        except Exception as error:
            self._observer.error("lane.handler_failed", method=header.method, error=f"{type(error).__name__}: {error}")
            self._fail(header, unexpected_error(error))
        else:
            task = asyncio.current_task()
            self._reply(FrameKind.REPLY, header, reply_head, views, self._handler_buffers.get(task) if task else None)

    async def _handle(self, request: _Request) -> tuple[bytes, list[memoryview]]:
        method = request.header.method
        if method == PING_CONNECTION:
            return b"", []
        handler = self._handlers.get(method)
        if handler is None:
            raise Refused("this component does not answer that call")
        while self._queue.backlog_bytes > REPLY_BACKLOG_BYTES:
            self._backlog_fell.clear()
            await self._backlog_fell.wait()
        reply_head, bodies = await handler(request.caller, request.head, request.body)
        views = as_views(bodies)
        if len(reply_head) > MAX_HEAD_BYTES or sum(map(len, views)) > MAX_BODY_BYTES:
            raise ValueError(f"the answer to method {method} is over the connection's limits")
        return reply_head, views

    def _handler_ended(self, header: FrameHeader, task: asyncio.Task[None]) -> None:
        """Answer also when the handler was cancelled, perhaps before its first step."""
        self._tasks.discard(task)
        if self._handler_buffers.pop(task, None) is not None:
            self._backlog_fell.set()
        if task.cancelled():
            self._fail(header, Unreachable("the call was given up"))

    def _fail(self, header: FrameHeader, error: CollectiveError) -> None:
        is_own = self.share is None
        self._reply(FrameKind.ERROR, header, error_head(error if is_own else error.for_others()), [])

    def _reply(
        self,
        kind: FrameKind,
        header: FrameHeader,
        head: bytes,
        views: list[memoryview],
        buffer: mmap.mmap | None = None,
    ) -> None:
        """`buffer` returns to the pool once the answer is written. A failed handler's buffer is not passed here, since
        one of its threads may still write to it."""
        if not self._closed:
            self._queue.send(kind, header.method, header.call_id, head, views, lambda: self._finish(header, buffer))

    def _finish(self, header: FrameHeader, buffer: mmap.mmap | None) -> None:
        """The answer is written: the call is over."""
        del self._requests[header.call_id]
        self._request_bytes -= header.body_bytes
        if header.body_bytes and self.share is not None:
            self.share.give_back(header.body_bytes)
        if buffer is not None:
            self._memory.give_back(buffer)
        if self._queue.backlog_bytes <= REPLY_BACKLOG_BYTES:
            self._backlog_fell.set()


def error_head(error: CollectiveError) -> bytes:
    """The head of an ERROR frame. Its texts may name paths that are not UTF-8, which protobuf would refuse."""
    return lane_pb2.LaneError(
        kind=kind_name(error),
        message=error.message[:ERROR_TEXT_CHARACTERS].encode(errors="replace").decode(),
        hint=error.hint[:ERROR_TEXT_CHARACTERS].encode(errors="replace").decode(),
        local=error.is_local,
    ).SerializeToString()
