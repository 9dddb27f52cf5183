"""Handlers with a short way: what they leave to a thread, or to the ordinary way, is answered all the same."""

import asyncio
import gc
import threading
import weakref
from collections.abc import Callable

import pytest

from collective.core.errors import NotFound, Unreachable
from collective.net.data.responses import DataCaller, QuickHandler, ShortReply

METHOD = 1


async def ordinary(caller: DataCaller, head: bytes, body: memoryview) -> tuple[bytes, list[memoryview]]:
    return b"ordinary", [body]


def at_once(
    caller: DataCaller, head: bytes, body: memoryview, room: memoryview
) -> ShortReply | Callable[[], ShortReply] | None:
    """What the head names: an answer now, one by a thread, or one of several failures."""

    def copy() -> ShortReply:
        room[: len(body)] = body
        return b"quick", len(body)

    def miss() -> ShortReply:
        raise NotFound("it is not on the disk")

    def stumble() -> ShortReply:
        raise ZeroDivisionError

    if head == b"now":
        return copy()
    return {b"thread": copy, b"missing": miss, b"unforeseen": stumble}.get(bytes(head))


@pytest.mark.parametrize(
    ("head", "answer"),
    [(b"now", b"quick"), (b"thread", b"quick"), (b"unforeseen", b"ordinary"), (b"left out", b"ordinary")],
)
async def test_every_way_gives_the_answer(park, head, answer):
    _, port = await park.serve({METHOD: QuickHandler(at_once, ordinary)})
    connection = await park.connect(port)
    for body in (b"", b"bytes", bytes(70_000)):
        reply = await connection.call(METHOD, head, body, timeout_seconds=10)
        assert (reply.head, bytes(reply.body)) == (answer, body)


async def test_an_error_in_the_thread_is_the_answer(park):
    _, port = await park.serve({METHOD: QuickHandler(at_once, ordinary)})
    connection = await park.connect(port)
    with pytest.raises(NotFound, match="not on the disk"):
        await connection.call(METHOD, b"missing", timeout_seconds=10)
    assert (await connection.call(METHOD, b"thread", b"next", timeout_seconds=10)).body == b"next"


async def test_an_error_after_the_connection_ended_is_no_news(park):
    """The thread fails when nobody waits for its answer any more: asyncio reports no forgotten exception."""
    begun, go_on, reports, errors = threading.Event(), threading.Event(), [], []

    def fail() -> ShortReply:
        begun.set()
        go_on.wait(20)
        error = NotFound("it is not on the disk")
        errors.append(weakref.ref(error))
        raise error

    server, port = await park.serve({METHOD: QuickHandler(lambda *what: fail, ordinary)})
    connection = await park.connect(port)
    call = asyncio.create_task(connection.call(METHOD, b"", timeout_seconds=10))
    assert await asyncio.to_thread(begun.wait, 20)
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda loop, context: reports.append(context["message"]))
    try:
        await connection.close()
        async with asyncio.timeout(20):
            while park.connection_count(server):
                await asyncio.sleep(0)
        go_on.set()
        with pytest.raises(Unreachable):
            await call
        async with asyncio.timeout(20):
            while not errors or errors[0]() is not None:  # asyncio reports it when it is let go
                await asyncio.sleep(0)
                gc.collect()
    finally:
        go_on.set()
        loop.set_exception_handler(None)
    assert reports == []
