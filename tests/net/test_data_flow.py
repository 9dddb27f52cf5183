"""The window and the queue: what limits a data connection, without a socket."""

import asyncio

from hypothesis import given
from hypothesis import strategies as st

from collective.net.data.flow_control import Window
from collective.net.data.frames import FrameHeader, FrameKind
from collective.net.data.requests import OutgoingCalls
from collective.net.data.send_queue import JOINED_BYTES, SLICE_BYTES, OutgoingFrame, SendQueue, as_views


class Pipe:
    """Takes what is written; says it is full after `room` bytes."""

    def __init__(self, queue: SendQueue, room: int) -> None:
        self.queue, self.room = queue, room
        self.taken = bytearray()
        self.largest = 0

    def write(self, data: memoryview) -> None:
        self.taken += data
        self.largest = max(self.largest, len(data))
        self.room -= len(data)
        if self.room <= 0:
            self.queue.pause()

    def drain(self, room: int) -> None:
        self.room = room
        self.queue.resume()


def frame(front: bytes, *bodies: bytes | bytearray, sent=None) -> OutgoingFrame:
    return OutgoingFrame(front, as_views(bodies), sent)


@given(
    frames=st.lists(st.tuples(st.binary(min_size=16, max_size=40), st.lists(st.integers(0, 700_000), max_size=3))),
    rooms=st.lists(st.integers(1, 600_000), min_size=1, max_size=5),
)
def test_everything_is_written_in_order_in_slices(frames, rooms):
    """Whatever the transport takes at a time, the bytes leave in order, at most a slice at once, and are counted."""
    queue, sent = SendQueue(), []
    pipe = Pipe(queue, rooms[0])
    queue.attach(pipe.write)
    expected = b""
    for number, (front, sizes) in enumerate(frames):
        bodies = [bytes([number % 256]) * size for size in sizes]
        queue.put(frame(front, *bodies, sent=lambda number=number: sent.append(number)))
        expected += front + b"".join(bodies)
    turn = 0
    while queue.backlog_bytes:
        turn += 1
        pipe.drain(rooms[turn % len(rooms)])
    assert pipe.taken == expected
    assert sent == list(range(len(frames)))
    assert pipe.largest <= max(SLICE_BYTES, JOINED_BYTES)


def test_giving_up():
    """A frame that has not begun is taken back; one that has begun is completed with the bytes it had."""
    queue = SendQueue()
    pipe = Pipe(queue, 1)
    queue.attach(pipe.write)
    first, second = bytearray(b"a" * 600_000), bytearray(b"b" * 600_000)
    begun, waiting = queue.put(frame(b"1" * 16, first)), queue.put(frame(b"2" * 16, second))
    assert begun.begun
    assert not queue.give_up(begun)
    assert queue.give_up(waiting)
    first[:] = b"x" * len(first)
    second[:] = b"x" * len(second)
    while queue.backlog_bytes:
        pipe.drain(1)
    assert pipe.taken == b"1" * 16 + b"a" * 600_000
    assert not queue.give_up(begun)


async def test_a_request_that_is_answered_too_soon_sends_nothing_more_from_the_callers_memory():
    """The peer answers what it has not read. It must not get what the caller puts into that memory next."""
    queue = SendQueue()
    pipe = Pipe(queue, 1)
    queue.attach(pipe.write)
    asking, body = OutgoingCalls(queue, str), bytearray(b"a" * 100_000)
    calls = [asyncio.create_task(asking.call(1, b"", as_views(body), None, 5)) for _ in ("begun", "queued")]
    await asyncio.sleep(0)
    for call_id in (1, 2):
        asking.answered(FrameHeader(0, 0, 1, FrameKind.REPLY, 1, call_id), b"", None)
    await asyncio.gather(*calls)
    body[:] = b"x" * len(body)
    pipe.drain(1_000_000)
    assert (pipe.taken.count(b"a"), pipe.taken.count(b"x")) == (len(body), 0)


def test_frames_wait_for_the_transport_and_leave_with_it():
    """What is put before there is a transport is written when it comes; what is left when it goes is let go."""
    queue = SendQueue()
    queue.put(frame(b"early"))
    pipe = Pipe(queue, 1)
    queue.attach(pipe.write)
    assert pipe.taken == b"early"
    queue.put(frame(b"late"))
    queue.detach()
    assert queue.backlog_bytes == 0
    assert pipe.taken == b"early"


async def test_the_window_is_first_come_first_served():
    """A large call is not overtaken for ever by small ones; a cancelled one lets those behind it in."""
    window = Window(calls=10, request_bytes=100)
    assert window.try_enter(60)
    large = asyncio.create_task(window.enter(60))
    await asyncio.sleep(0)
    assert not window.try_enter(1)
    small = asyncio.create_task(window.enter(1))
    await asyncio.sleep(0)
    large.cancel()
    await asyncio.gather(large, return_exceptions=True)
    await small
    window.leave(60)
    window.leave(1)
    assert window.try_enter(100)


async def test_a_slot_given_in_the_moment_of_cancellation_is_not_lost():
    """Neither order of leaving and cancelling loses or doubles a slot."""
    window = Window(calls=1, request_bytes=100)
    for _ in range(2):
        assert window.try_enter(1)
        waiter = asyncio.create_task(window.enter(1))
        await asyncio.sleep(0)
        window.leave(1)
        waiter.cancel()
        await asyncio.gather(waiter, return_exceptions=True)
    for _ in range(2):
        assert window.try_enter(1)
        waiter = asyncio.create_task(window.enter(1))
        await asyncio.sleep(0)
        waiter.cancel()
        window.leave(1)
        await asyncio.gather(waiter, return_exceptions=True)
    assert window.try_enter(1)
    assert not window.try_enter(1)
