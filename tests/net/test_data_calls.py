"""Calls over a real data connection on loopback: answers, bodies in the caller's memory, either side, errors,
cancellation."""

import asyncio
import errno
import os
import tracemalloc
from collections.abc import Buffer, Callable, Sequence

import pytest

from collective.core.disk_errors import disk_error
from collective.core.errors import (
    ERROR_CODES,
    CollectiveError,
    Corrupt,
    NotFound,
    Refused,
    Unreachable,
)
from collective.core.sizes import KIB, MIB
from collective.net.calls import PING
from collective.net.data.dial import Dialer
from collective.net.data.frames import MAX_BODY_BYTES, MAX_HEAD_BYTES
from collective.net.data.responses import DataCaller
from collective.net.data.server import DataServer
from collective.net.paths.connector import LOCAL_PROXY
from collective.net.paths.table import PathTable
from collective.net.tls import server_context

ECHO, FAIL, BYTES, WAIT, ASK_BACK, SLOW_FAIL, TOO_MUCH, COUNT = range(1, 9)
Answer = tuple[bytes, Sequence[Buffer]]


async def until(condition: Callable[[], object]) -> None:
    """Give way to the loop until the condition holds."""
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(10):
        while not condition():
            turn = loop.create_future()
            loop.call_soon(turn.set_result, None)
            await turn


async def echo(caller: DataCaller, head: bytes, body: memoryview) -> Answer:
    return head, [body]


async def send_bytes(caller: DataCaller, head: bytes, body: memoryview) -> Answer:
    """As many bytes as the head says, in two parts, of a pattern."""
    size = int(head)
    pattern = bytes(range(251)) * (size // 251 + 1)
    return b"", [pattern[: size // 3], memoryview(pattern)[size // 3 : size]]


@pytest.mark.parametrize("size", [0, 1, 100, 16 * KIB, 16 * KIB + 1, MIB, MAX_BODY_BYTES])
async def test_echo(park, size):
    """What goes there comes back, of every size a body may have."""
    _, port = await park.serve({ECHO: echo})
    connection = await park.connect(port)
    body = os.urandom(size)
    reply = await connection.call(ECHO, b"head" * 3, body, timeout_seconds=10)
    assert reply.head == b"head" * 3
    assert reply.body == body


async def test_a_body_lands_in_the_callers_memory(park):
    """With `into` the reply is the caller's own memory, and nothing beside it is touched."""
    _, port = await park.serve({BYTES: send_bytes})
    connection = await park.connect(port)
    memory = bytearray(b"\xee" * (3 * MIB))
    reply = await connection.call(
        BYTES, str(MIB).encode(), into=memoryview(memory)[MIB : 2 * MIB + 10], timeout_seconds=10
    )
    assert len(reply.body) == MIB
    assert reply.body.obj is memory
    assert memory[MIB : 2 * MIB] == (bytes(range(251)) * 4200)[:MIB]
    assert memory[:MIB] == b"\xee" * MIB
    assert memory[2 * MIB :] == b"\xee" * MIB


async def test_an_answer_larger_than_the_callers_memory_is_corrupt(park):
    """More than was asked for goes nowhere, and the data connection goes on."""
    _, port = await park.serve({BYTES: send_bytes, ECHO: echo})
    connection = await park.connect(port)
    memory = bytearray(100)
    with pytest.raises(Corrupt):
        await connection.call(BYTES, b"101", into=memoryview(memory), timeout_seconds=10)
    assert memory == bytes(100)
    assert (await connection.call(ECHO, b"still", timeout_seconds=10)).head == b"still"


async def test_a_thousand_calls_at_once(park):
    """All are answered, each with its own answer, though only 64 are on the way at a time."""
    running = most = 0

    async def count(caller: DataCaller, head: bytes, body: memoryview) -> Answer:
        nonlocal running, most
        running += 1
        most = max(most, running)
        await asyncio.sleep(0)
        running -= 1
        return head, [body]

    _, port = await park.serve({COUNT: count})
    connection = await park.connect(port)
    replies = await asyncio.gather(
        *(connection.call(COUNT, str(i).encode(), os.urandom(i % 50), timeout_seconds=30) for i in range(1000))
    )
    assert [reply.head for reply in replies] == [str(i).encode() for i in range(1000)]
    assert 1 < most <= 64


async def test_large_requests_wait_for_each_other(park):
    """32 MiB of requests may be on the way; more wait, and all arrive."""
    _, port = await park.serve({ECHO: echo})
    connection = await park.connect(port)
    body = os.urandom(8 * MIB)
    replies = await asyncio.gather(*(connection.call(ECHO, b"", body, timeout_seconds=60) for _ in range(12)))
    assert all(reply.body == body for reply in replies)


async def test_either_side_asks(park):
    """A handler asks back over the caller's own connection while the caller waits."""

    async def ask_back(caller: DataCaller, head: bytes, body: memoryview) -> Answer:
        reply = await caller.connection.call(ECHO, b"back", b"ask", timeout_seconds=5)
        return reply.head, [reply.body]

    async def answer(caller: DataCaller, head: bytes, body: memoryview) -> Answer:
        return head + str(caller.peer.address).encode(), [bytes(body) * 2]

    _, port = await park.serve({ASK_BACK: ask_back})
    connection = await park.connect(port, handlers={ECHO: answer})
    reply = await connection.call(ASK_BACK, b"", timeout_seconds=5)
    assert reply.head == b"back" + str(park.federation.address("alice", "node-01")).encode()
    assert reply.body == b"askask"


async def test_state_belongs_to_the_connection(park):
    """What a handler remembers of one connection no other one sees."""

    async def count(caller: DataCaller, head: bytes, body: memoryview) -> Answer:
        caller.state["calls"] = caller.state.get("calls", 0) + 1
        return str(caller.state["calls"]).encode(), []

    _, port = await park.serve({COUNT: count})
    first, second = await park.connect(port), await park.connect(port)
    assert [(await connection.call(COUNT, b"", timeout_seconds=5)).head for connection in (first, first, second)] == [
        b"1",
        b"2",
        b"1",
    ]
    assert str(first.peer.address) == str(park.federation.address("alice", "node-01"))


@pytest.mark.parametrize("kind", list(ERROR_CODES))
async def test_errors_keep_their_kind(park, kind):
    """A handler's error is raised again at the caller: same kind, same words, same hint."""

    async def fail(caller: DataCaller, head: bytes, body: memoryview) -> Answer:
        raise kind("it is broken: ä", "mend it")

    _, port = await park.serve({FAIL: fail})
    connection = await park.connect(port)
    with pytest.raises(kind) as raised:
        await connection.call(FAIL, b"", timeout_seconds=5)
    assert type(raised.value) is kind
    assert (raised.value.message, raised.value.hint) == ("it is broken: ä", "mend it")


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EIO, errno.EACCES])
async def test_only_the_own_member_learns_where_a_disk_fails(park, federation, number):
    """Also when a coordinator passes on what its node said."""
    place = "/srv/alice/disk-2"

    async def fail(caller: DataCaller, head: bytes, body: memoryview) -> Answer:
        raise disk_error(OSError(number, ""), f"chunks could not be made durable in {place}")

    async def pass_on(caller: DataCaller, head: bytes, body: memoryview) -> Answer:
        await own.call(FAIL, b"", timeout_seconds=5)
        raise AssertionError("the node did not fail")

    _, port = await park.serve({FAIL: fail})
    own = await park.connect(port, credentials=federation.credentials("alice", "coord"))
    _, coordinator = await park.serve({FAIL: pass_on})
    with pytest.raises(CollectiveError, match=place) as known:
        await own.call(FAIL, b"", timeout_seconds=5)
    for one in (port, coordinator):
        connection = await park.connect(one)
        with pytest.raises(type(known.value)) as told:
            await connection.call(FAIL, b"", timeout_seconds=5)
        assert place not in str(told.value)
        assert "disk" in told.value.message


async def test_an_unexpected_exception_tells_the_caller_nothing(park, recorder):
    """The caller learns that something broke inside; what, only the observer does."""

    async def fail(caller: DataCaller, head: bytes, body: memoryview) -> Answer:
        raise ZeroDivisionError("secret detail")

    async def too_much(caller: DataCaller, head: bytes, body: memoryview) -> Answer:
        return bytes(MAX_HEAD_BYTES + 1), []

    _, port = await park.serve({FAIL: fail, TOO_MUCH: too_much, ECHO: echo}, observer=recorder)
    connection = await park.connect(port)
    for method in (FAIL, TOO_MUCH):
        with pytest.raises(CollectiveError) as raised:
            await connection.call(method, b"", timeout_seconds=5)
        assert type(raised.value) is CollectiveError
        assert "internal error" in raised.value.message
        assert "secret" not in str(raised.value)
    assert "secret detail" in (await recorder.seen("lane.handler_failed"))["error"]
    assert (await connection.call(ECHO, b"on", timeout_seconds=5)).head == b"on"


async def test_unknown_methods_are_refused(park):
    """A method without a handler is refused, on either side."""
    _, port = await park.serve({})
    connection = await park.connect(port)
    with pytest.raises(Refused):
        await connection.call(999, b"", timeout_seconds=5)


async def test_oversized_calls_do_not_leave(park):
    """A caller that asks for too much is a bug at home, told as such."""
    _, port = await park.serve({ECHO: echo})
    connection = await park.connect(port)
    with pytest.raises(ValueError, match="limits"):
        await connection.call(ECHO, bytes(MAX_HEAD_BYTES + 1), timeout_seconds=5)
    with pytest.raises(ValueError, match="limits"):
        await connection.call(ECHO, b"", bytes(MAX_BODY_BYTES + 1), timeout_seconds=5)
    assert (await connection.call(ECHO, bytes(MAX_HEAD_BYTES), timeout_seconds=5)).head == bytes(MAX_HEAD_BYTES)


async def test_a_timeout_cancels_the_other_side(park):
    """The handler of a call that was given up is cancelled, and the data connection goes on."""
    begun, cancelled = asyncio.Event(), asyncio.Event()

    async def wait(caller: DataCaller, head: bytes, body: memoryview) -> Answer:
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()
        return b"", []

    _, port = await park.serve({WAIT: wait, ECHO: echo})
    connection = await park.connect(port)
    with pytest.raises(Unreachable, match="did not answer in time"):
        await connection.call(WAIT, b"", timeout_seconds=0.05)
    await begun.wait()
    async with asyncio.timeout(5):
        await cancelled.wait()
    assert (await connection.call(ECHO, b"on", timeout_seconds=5)).head == b"on"


async def test_given_up_calls_free_their_slots(park):
    """A thousand calls that are given up leave room for the next ones: both ends count alike."""

    async def wait(caller: DataCaller, head: bytes, body: memoryview) -> Answer:
        await asyncio.Event().wait()
        return b"", []

    _, port = await park.serve({WAIT: wait, ECHO: echo})
    connection = await park.connect(port)
    for _ in range(10):
        outcomes = await asyncio.gather(
            *(connection.call(WAIT, b"", bytes(100), timeout_seconds=0.02) for _ in range(100)), return_exceptions=True
        )
        assert {type(outcome) for outcome in outcomes} == {Unreachable}
    replies = await asyncio.gather(*(connection.call(ECHO, b"x", timeout_seconds=5) for _ in range(100)))
    assert len(replies) == 100


async def test_a_call_given_up_in_the_middle_of_its_body_touches_nothing_more(park):
    """After a cancellation mid-body the caller's memory stays as it is, and the data connection stays in step."""
    _, port = await park.serve({BYTES: send_bytes, ECHO: echo})
    connection = await park.connect(port)
    for _ in range(20):
        memory = bytearray(8 * MIB)
        call = asyncio.create_task(
            connection.call(BYTES, str(8 * MIB).encode(), into=memoryview(memory), timeout_seconds=10)
        )
        await until(lambda memory=memory: memory[100])
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        kept = bytes(memory)
        reply = await connection.call(ECHO, b"next", b"body", timeout_seconds=10)
        assert (reply.head, reply.body) == (b"next", b"body")
        assert memory == kept


async def test_a_request_given_up_in_the_middle_of_its_body_stays_in_step(park):
    """A request that had begun is completed from a copy; the caller may use its memory at once."""
    received: list[bool] = []

    async def check(caller: DataCaller, head: bytes, body: memoryview) -> Answer:
        received.append(bytes(body) == b"\x11" * len(body))
        return b"", []

    _, port = await park.serve({COUNT: check, ECHO: echo})
    connection = await park.connect(port)
    for _ in range(5):
        body = bytearray(b"\x11" * (8 * MIB))
        calls = [asyncio.create_task(connection.call(COUNT, b"", body, timeout_seconds=10)) for _ in range(3)]
        await asyncio.sleep(0)
        for call in calls:
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)
        body[:] = b"\x22" * len(body)
        assert (await connection.call(ECHO, b"next", timeout_seconds=10)).head == b"next"
    assert all(received)


async def test_closing_fails_pending_calls_at_once(park):
    """Whoever waits for an answer hears of the end, on both sides; handlers are cancelled."""
    ended = asyncio.Event()

    async def wait(caller: DataCaller, head: bytes, body: memoryview) -> Answer:
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()
        return b"", []

    _, port = await park.serve({WAIT: wait})
    connection = await park.connect(port)
    calls = [asyncio.create_task(connection.call(WAIT, b"", timeout_seconds=60)) for _ in range(100)]
    await asyncio.sleep(0)
    await connection.close()
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert all(isinstance(outcome, Unreachable) for outcome in outcomes)
    async with asyncio.timeout(5):
        await ended.wait()
    with pytest.raises(Unreachable):
        await connection.call(WAIT, b"", timeout_seconds=5)
    assert connection.is_closed


async def test_a_stopped_server_is_unreachable(park):
    """Stopping ends handlers and connections; nothing listens afterwards; the port can be used again."""

    async def wait(caller: DataCaller, head: bytes, body: memoryview) -> Answer:
        await asyncio.Event().wait()
        raise NotFound("never")

    server, port = await park.serve({WAIT: wait})
    connection = await park.connect(port)
    call = asyncio.create_task(connection.call(WAIT, b"", timeout_seconds=60))
    await asyncio.sleep(0.01)
    await server.stop()
    with pytest.raises(Unreachable):
        await call
    assert park.connection_count(server) == 0
    with pytest.raises(Unreachable, match="nothing listens"):
        await park.connect(port)


async def test_a_web_server_at_the_address_is_named_as_another_program(park):
    def answer(reader, writer):
        writer.write(b"HTTP/1.1 302 Found\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as portal:
        with pytest.raises(Unreachable, match="another program answers there"):
            await park.connect(portal.sockets[0].getsockname()[1])


async def test_a_slow_reader_waits_alone(park):
    """One caller that does not read holds up neither others nor the server's memory."""
    _, port = await park.serve({BYTES: send_bytes, ECHO: echo})
    slow, quick = await park.connect(port), await park.connect(port)
    slow._transport.pause_reading()
    calls = [asyncio.create_task(slow.call(BYTES, str(MIB).encode(), timeout_seconds=60)) for _ in range(60)]
    for i in range(50):
        assert (await quick.call(ECHO, str(i).encode(), timeout_seconds=1)).head == str(i).encode()
    slow._transport.resume_reading()
    assert all(len(reply.body) == MIB for reply in await asyncio.gather(*calls))


async def test_a_lane_that_has_ended_weighs_little(park):
    """What refers to it may stay for long (it refers to itself): a mount whose coordinator died again and again held
    70 MB of such memory. Neither side keeps what it read into, nor the transport with what TLS reads into."""
    server, port = await park.serve({BYTES: send_bytes})
    kept = [await park.connect(port)]
    await kept[0].call(BYTES, b"100000", timeout_seconds=5)
    tracemalloc.start()
    try:
        before = tracemalloc.get_traced_memory()[0]
        for _ in range(20):
            connection = await park.connect(port)
            await connection.call(BYTES, b"100000", timeout_seconds=5)
            await connection.close()
            kept.append(connection)
        await until(lambda: park.connection_count(server) == 1)
        each = (tracemalloc.get_traced_memory()[0] - before) / 20
    finally:
        tracemalloc.stop()
    assert each < 64 * KIB, f"{each / KIB:.0f} KiB each"


async def test_a_coordinator_that_ends_is_reported(federation, clock):
    """Gossip then asks at once whether that member is still there; a connection that this side closes is no news."""
    lost: list[str] = []
    paths = PathTable(clock, on_lost=[lost.append])
    dial = Dialer(federation.credentials("bob", "coord"), federation.trust("bob"), paths, clock)
    server = DataServer(federation.credentials("alice", "coord"), federation.trust("alice"), {}, clock=clock)
    address, place = federation.address("alice", "coord"), f"127.0.0.1:{await server.start('127.0.0.1', 0)}"
    await (await dial(address, place)).close()
    assert not lost
    await dial(address, place)
    await server.stop()
    await until(lambda: lost == [address.domain])


async def test_a_port_that_takes_no_data_connections_is_no_loss(federation, clock):
    """As the one for gRPC of earlier releases, which ends them after the handshake. Gossip would ask that member again
    and again, and dial there each time."""
    lost: list[str] = []
    paths = PathTable(clock, on_lost=[lost.append])
    dial = Dialer(federation.credentials("bob", "coord"), federation.trust("bob"), paths, clock)
    context = server_context(federation.credentials("alice", "coord"))
    server = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0, ssl=context)
    with pytest.raises(Unreachable):
        await dial(federation.address("alice", "coord"), f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
    server.close()
    assert not lost


async def test_an_error_that_names_a_path_that_is_not_utf_8_is_answered(park):
    """Without an answer the caller would wait until its timeout, and the call keep its slot for good."""

    async def fail(caller: DataCaller, head: bytes, body: memoryview) -> Answer:
        raise NotFound(os.fsdecode(b"no /srv/\xe4"), os.fsdecode(b"make /srv/\xe4"))

    _, port = await park.serve({FAIL: fail})
    connection = await park.connect(port)
    with pytest.raises(NotFound, match="no /srv/"):
        await connection.call(FAIL, b"", timeout_seconds=5)


async def test_an_answer_that_cannot_be_decoded_is_corrupt(park):
    """Callers go on with the next home then; an error of protobuf would end their loop."""

    async def garble(caller: DataCaller, head: bytes, body: memoryview) -> Answer:
        return b"\xff\xff\xff", []

    _, port = await park.serve({PING.number: garble})
    with pytest.raises(Corrupt, match="cannot be decoded"):
        await PING.ask(await park.connect(port), PING.request(), 5)


@pytest.mark.parametrize("kind", ["lan", LOCAL_PROXY])
async def test_the_round_trip_to_a_local_proxy_is_not_taken_for_the_peers(park, kind):
    """Else every home behind a router counts as near, and is asked for more than its line carries."""
    _, port = await park.serve({})
    paths = PathTable(park.clock, known=lambda domain: {"127.0.0.1": (kind, 0)})
    dial = Dialer(park.federation.credentials("bob", "client"), park.client_trust, paths, park.clock)
    connection = await dial(park.federation.address("alice", "node-01"), f"127.0.0.1:{port}")
    seconds = connection.round_trip_seconds
    await connection.close()
    assert (seconds is None) == (kind == LOCAL_PROXY)
