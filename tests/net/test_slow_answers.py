"""When a call with a timeout of 10 s ends, while bodies arrive slowly. In virtual time."""

import asyncio
from unittest.mock import Mock

import pytest
from simulation.loop import VirtualLoop

from collective.core.errors import Refused, Unreachable
from collective.core.layout import MAX_ENCRYPTED_CHUNK_BYTES
from collective.core.tasks import end_all
from collective.net.data.connection import DataConnection
from collective.net.data.frames import FrameKind, pack_header
from collective.net.data.limits import DEFAULT_LIMITS
from collective.net.request_memory import RequestMemory


def opened(**options) -> DataConnection:
    connection = DataConnection(Mock(handlers={}), **options)
    connection._caller = Mock()
    connection._hello.set()
    connection._reader.end_greeting()
    return connection


def feed(connection: DataConnection, data: bytes) -> None:
    connection.get_buffer(0)[: len(data)] = data
    connection.buffer_updated(len(data))


def outcome(answered: list[int], bytes_per_second: int, cut_at: int = 1000) -> tuple[bool, float]:
    """Whether call 2 succeeds, and when it ends. Each of the answers takes 15 s; 0 stands for a new call."""

    async def run() -> tuple[bool, float]:
        connection, now = opened(), asyncio.get_running_loop().time
        began = now()

        def receive(data: bytes) -> None:
            if now() - began < cut_at:
                feed(connection, data)

        async def answer() -> None:
            for given in answered:
                call_id = given or connection.begin_short(1, b"", b"", Mock()).call_id
                receive(pack_header(FrameKind.REPLY, 1, 1, call_id, 0, 15 * bytes_per_second))
                for _ in range(15):
                    await asyncio.sleep(1)
                    receive(bytes(bytes_per_second))

        connection.begin_short(1, b"", b"", Mock())
        answering = asyncio.create_task(answer())
        try:
            await connection.call(1, b"", timeout_seconds=10)
        except Unreachable:
            return False, now() - began
        finally:
            answering.cancel()
        return True, now() - began

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(run())


def test_a_call_waits_for_its_answer_and_for_those_before_it() -> None:
    assert outcome([1, 2], 30_000) == (True, pytest.approx(30, abs=0.5))


def test_a_call_fails_when_the_bytes_stop() -> None:
    assert outcome([2], 30_000, cut_at=13) == (False, pytest.approx(22, abs=0.5))


def test_a_trickle_keeps_no_call_waiting() -> None:
    assert outcome([2], 100) == (False, pytest.approx(10, abs=0.5))


def test_a_call_fails_once_a_much_later_one_is_answered() -> None:
    assert outcome([1, 0, 0, 2], 30_000) == (False, pytest.approx(30, abs=0.5))


@pytest.mark.parametrize(
    ("records", "keep_alives", "ends_with", "after_seconds"),
    [
        pytest.param(100, 0, Refused, 25, id="it arrives, and the method is unknown"),
        pytest.param(50, 0, Unreachable, 23.5, id="the line is cut"),
        pytest.param(0, 2000, Unreachable, 35, id="keep-alives without end"),
    ],
)
def test_a_request_behind_a_proxy_that_buffers_it(records, keep_alives, ends_with, after_seconds) -> None:
    """A megabyte leaves the caller at once, and reaches the other side at a third of a megabit per second."""

    async def run() -> float:
        caller, called, buffered = opened(notices_silence=True), opened(), bytearray()
        caller._queue.attach(buffered.extend)
        called._queue.attach(lambda data: feed(caller, data))

        async def carry() -> None:
            for _ in range(records):
                await asyncio.sleep(0.4)
                record = buffered[: min(16384, len(called.get_buffer(0)))]
                del buffered[: len(record)]
                feed(called, record)
            for _ in range(keep_alives):
                await asyncio.sleep(0.4)
                feed(caller, pack_header(FrameKind.CANCEL, 1, 0, 0, 0, 0))

        now, carrying = asyncio.get_running_loop().time, asyncio.create_task(carry())
        began = now()
        with pytest.raises(ends_with):
            await caller.call(1, b"", bytes(1_000_000), timeout_seconds=10)
        carrying.cancel()
        return now() - began

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(run()) == pytest.approx(after_seconds, abs=0.6)


@pytest.mark.parametrize("keep_alives", [True, False])
def test_a_full_proxy_is_no_stall_while_keep_alives_come(keep_alives) -> None:
    async def run() -> bool:
        caller = opened()
        caller._side.limits = DEFAULT_LIMITS
        call = asyncio.create_task(caller.call(1, b"", bytes(8_000_000), timeout_seconds=900))
        caller._check()
        for _ in range(60):
            await asyncio.sleep(1)
            if keep_alives:
                feed(caller, pack_header(FrameKind.CANCEL, 1, 0, 0, 0, 0))
        await end_all([call])
        return caller.is_closed

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(run()) != keep_alives


@pytest.mark.parametrize(("bytes_per_second", "goes_on"), [(20_000, True), (100, False)])
def test_a_paced_request_needs_no_keep_alives_while_tcp_delivers_it(monkeypatch, bytes_per_second, goes_on) -> None:
    async def run() -> bool:
        caller, now = opened(), asyncio.get_running_loop().time
        began = now()
        monkeypatch.setattr(DataConnection, "sent_bytes", property(lambda _: int((now() - began) * bytes_per_second)))
        caller._side.limits = DEFAULT_LIMITS
        caller.limit_rate(20_000)
        call = asyncio.create_task(caller.call(1, b"", bytes(MAX_ENCRYPTED_CHUNK_BYTES), timeout_seconds=120))
        caller._check()
        _, pending = await asyncio.wait([call], timeout=MAX_ENCRYPTED_CHUNK_BYTES / 20_000)
        await end_all([call])
        return bool(pending)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(run()) == goes_on


@pytest.mark.parametrize(("size_bytes", "is_long"), [(100, False), (800_000, True)])
async def test_a_long_request_is_a_transfer_until_its_call_ends(size_bytes, is_long) -> None:
    """The pool keeps a connection that it has replaced open for so long."""
    caller = opened()
    caller._queue.attach(bytearray().extend)
    call = asyncio.create_task(caller.call(1, b"", bytes(size_bytes), timeout_seconds=60))
    await asyncio.sleep(0)
    assert caller.is_transferring == is_long
    await end_all([call])
    assert not caller.is_transferring


async def test_a_closed_connection_keeps_no_buffer_for_short_answers() -> None:
    connection = opened()
    connection.give_up_short(connection.begin_short(1, b"", b"", Mock()))
    connection.abort(Unreachable("lost"))
    assert not connection._outgoing._short_memory


def test_a_request_that_waits_for_memory_keeps_its_connection() -> None:
    """Nine members send four chunks each to a node whose disk is a minute behind."""

    async def run() -> None:
        memory, buffered = RequestMemory(), bytearray()
        shares = [memory.share(f"member-{number}") for number in range(9)]
        assert not all([share.try_take(MAX_ENCRYPTED_CHUNK_BYTES) for share in shares * 4])  # noqa: C419
        caller, called = opened(notices_silence=True), opened()
        called._transport, called._incoming.share = Mock(), shares[-1]
        caller._side.limits = DEFAULT_LIMITS
        caller._check()
        caller._queue.attach(buffered.extend)
        called._queue.attach(lambda data: feed(caller, data))
        call = asyncio.create_task(caller.call(1, b"", bytes(MAX_ENCRYPTED_CHUNK_BYTES), timeout_seconds=900))
        await asyncio.sleep(0.1)
        feed(called, buffered[:1000])
        await asyncio.sleep(60)
        assert not caller.is_closed
        assert not caller.is_silent
        shares[0].close()  # there is memory, but the line carries nothing
        with pytest.raises(Unreachable, match="nothing came"):
            await call

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(run())


async def test_reading_stays_paused_when_the_next_request_waits_for_memory_too() -> None:
    memory, called, transport = RequestMemory(own_bytes=10, member_bytes=10), opened(), Mock()
    other = memory.share("bob")
    other.try_take(10)
    called._transport, called._incoming.share = transport, memory.share("bob")
    feed(called, b"".join(pack_header(FrameKind.REQUEST, 1, 1, call_id, 0, 10) + bytes(10) for call_id in (1, 2)))
    other.close()
    await asyncio.sleep(0)
    assert transport.method_calls[-1][0] == "pause_reading"
    called.connection_lost(None)
    await called.ended()
