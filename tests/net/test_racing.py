"""Several ways to one peer: a silent one costs a moment, and what came too late is let go."""

import asyncio
import contextlib
import socket
import time
from functools import partial

import pytest

from collective.net.packet_size import open_socket
from collective.net.racing import STAGGER_SECONDS, first_to_succeed


async def silent(begun: list[str]) -> str:
    begun.append("silent")
    await asyncio.Event().wait()
    return "never"


async def refusing(reason: str) -> str:
    raise ConnectionRefusedError(reason)


async def answering() -> str:
    return "here"


async def test_a_silent_way_is_overtaken():
    """The next is tried a quarter of a second later, not when the first has timed out."""
    begun: list[str] = []
    began = time.monotonic()
    assert await first_to_succeed([partial(silent, begun), answering], str) == "here"
    assert begun == ["silent"]
    assert time.monotonic() - began > STAGGER_SECONDS / 2  # a timer may ring a little early


async def test_a_refusal_costs_nothing_and_the_first_reason_counts():
    """A way that fails gives the next its turn at once."""
    async with asyncio.timeout(STAGGER_SECONDS):
        assert await first_to_succeed([partial(refusing, "one")] * 50 + [answering], str) == "here"
        with pytest.raises(ConnectionRefusedError, match="one"):
            await first_to_succeed([partial(refusing, "one"), partial(refusing, "two")], str)


async def test_what_comes_too_late_is_let_go():
    """Two that stand at the same moment: one is used, the other is disposed of."""
    both, let_go = asyncio.Event(), []

    async def open_at_once(name: str) -> str:
        both.set() if name == "second" else await both.wait()
        return name

    won = await first_to_succeed([partial(open_at_once, "first"), partial(open_at_once, "second")], let_go.append)
    assert sorted([won, *let_go]) == ["first", "second"]


@pytest.mark.parametrize("is_silent", [False, True], ids=["refuses", "says nothing"])
async def test_a_host_of_which_one_address_is_dead(monkeypatch: pytest.MonkeyPatch, is_silent: bool) -> None:
    """A name with two addresses: nobody listens at the first, or it drops whatever comes."""
    with contextlib.ExitStack() as stack:
        there = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        port = there.getsockname()[1]
        if is_silent:
            fill_queue(stack, port)
        found = [
            (socket.AF_INET6, socket.SOCK_STREAM, 6, "", ("::1", port, 0, 0)),
            (socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port)),
        ]

        loop_type = type(asyncio.get_running_loop())
        ask = loop_type.getaddrinfo

        async def look_up(loop, host, *words, **settings):
            return found if host == "both.example.org" else await ask(loop, host, *words, **settings)

        monkeypatch.setattr(loop_type, "getaddrinfo", look_up)
        async with asyncio.timeout(10):
            with await open_socket("both.example.org", port) as opened:
                assert opened.getpeername() == ("127.0.0.1", port)


def fill_queue(stack: contextlib.ExitStack, port: int) -> None:
    """Listen at ::1 without accepting anybody: Linux drops the packets of those for whom the queue has no room."""
    stack.enter_context(socket.create_server(("::1", port), family=socket.AF_INET6, backlog=0))
    while True:
        waiting = stack.enter_context(socket.socket(socket.AF_INET6, socket.SOCK_STREAM))
        waiting.settimeout(0.3)
        try:
            waiting.connect(("::1", port))
        except TimeoutError:
            return


async def test_the_winner_is_let_go_when_the_caller_is_cancelled_while_the_others_end():
    """Nobody else knows of its connection."""
    ending, let_go = asyncio.Event(), []

    async def slow_to_end() -> str:
        try:
            return await silent([])
        finally:
            ending.set()
            await silent([])

    racing = asyncio.create_task(first_to_succeed([slow_to_end, answering], let_go.append, 0.0))
    await ending.wait()
    racing.cancel()
    await asyncio.wait([racing])
    assert let_go == ["here"]
