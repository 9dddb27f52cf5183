"""Callers that never say whose they are: they make room for those that do."""

import asyncio
import contextlib
import socket
from unittest.mock import AsyncMock

import pytest
from support.clocks import ManualClock

from collective.core.rare_events import RareEvents
from collective.net import acceptor
from collective.net.acceptor import Acceptor, network_of
from collective.net.request_memory import RequestMemory
from collective.net.rpc.http2_frames import Frame, FrameFinder


async def test_silent_callers_make_room(recorder, clock) -> None:
    """A thousand of them at the same address leave an honest caller its turn, and no more than the limit stay."""
    greeted = asyncio.Event()

    async def greet(arrived: socket.socket, address: str) -> None:
        greeted.set()
        arrived.close()

    entrance = Acceptor(greet, 30.0, clock, recorder)
    port = await entrance.open("127.0.0.1", 0)
    loop = asyncio.get_running_loop()
    with contextlib.ExitStack() as stack:
        for number in range(1000):
            silent = stack.enter_context(socket.socket())
            silent.setblocking(False)
            await loop.sock_connect(silent, ("127.0.0.1", port))
            if number == 900:
                honest = stack.enter_context(socket.socket())
                honest.setblocking(False)
                await loop.sock_connect(honest, ("127.0.0.1", port))
                await loop.sock_sendall(honest, b"hello")
        async with asyncio.timeout(5):
            await greeted.wait()
        assert entrance.greeting_count <= acceptor.GREETINGS_OF_ONE_NETWORK
    assert len([name for name, _ in recorder.events if name == "greeting.cut"]) == 1, "told once, not for each"
    await entrance.close()


@pytest.mark.parametrize(
    ("address", "network"),
    [
        ("192.0.2.1", "192.0.2.1"),
        ("::ffff:192.0.2.1", "192.0.2.1"),
        ("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::/64"),
        ("fe80::1%eth0", "fe80::/64"),
    ],
)
def test_networks(address: str, network: str) -> None:
    """One household has an IPv4 address, or a /64."""
    assert network_of(address) == network


def test_each_member_has_memory_of_its_own() -> None:
    """Whoever takes all that is shared leaves the others theirs, and gets no more than one member may have."""
    memory = RequestMemory(own_bytes=10, member_bytes=60, shared_bytes=50)
    greedy, other = memory.share("greedy"), memory.share("other")
    assert greedy.try_take(60)
    assert not greedy.try_take(1)
    assert other.try_take(10)
    assert not other.try_take(1)
    came: list[str] = []
    other.take_later(5, lambda: came.append("other"))
    assert not came
    greedy.give_back(20)
    assert came == ["other"]
    greedy.close()
    other.close()
    assert memory.share("greedy").try_take(60)


@pytest.mark.parametrize("header", [b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\n", b"\r\n\r\n\0\r\nQUIT\n"])
async def test_the_proxy_protocol_is_named_in_the_log(recorder, clock, header: bytes) -> None:
    entrance = Acceptor(AsyncMock(), 30.0, clock, recorder)
    reader, writer = await asyncio.open_connection("127.0.0.1", await entrance.open("127.0.0.1", 0))
    writer.write(header)
    with contextlib.suppress(ConnectionError):
        await reader.read()
    writer.close()
    await entrance.close()
    assert ["PROXY protocol" in fields["reason"] for _, fields in recorder.events] == [True]


def test_frames_are_found_however_they_arrive() -> None:
    """Cut anywhere, with and without content."""
    sent = b"P" * 24 + b"\0\0\3\0\1\0\0\0\5abc" + b"\0\0\0\4\0\0\0\0\0" + b"\1\0\0\0\0\x80\0\0\7" + bytes(65536)
    frames = [Frame(3, 0, 1, 5), Frame(0, 4, 0, 0), Frame(65536, 0, 0, 7)]
    for size in (1, 2, 5, 9, 10, 33, len(sent)):
        found: list[Frame] = []
        finder = FrameFinder(found.append, after_preface=True)
        for start in range(0, len(sent), size):
            finder.take(sent[start : start + size])
        assert found == frames


def test_events_that_others_cause_are_told_rarely(recorder) -> None:
    """The first at once, then one a minute with how many there were."""
    clock = ManualClock()
    events = RareEvents(recorder, clock)
    for _ in range(100):
        events.info("refused", reason="silent")
    clock.advance(61)
    events.info("refused", reason="silent")
    assert recorder.events == [("refused", {"reason": "silent"}), ("refused", {"reason": "silent", "times": 100})]


def test_what_lasts_is_logged_every_hour_and_what_returns_at_once(recorder) -> None:
    clock = ManualClock()
    events = RareEvents(recorder, clock)
    for _ in range(24 * 60):
        events.warning("failed", member="bob")
        clock.advance(60)
    assert 24 < len(recorder.events) <= 30
    clock.advance(600)
    events.warning("failed", member="bob")
    assert sum(fields.get("times", 1) for _, fields in recorder.events) == 24 * 60 + 1
