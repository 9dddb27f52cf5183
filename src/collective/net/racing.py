"""Dials several addresses of a peer, staggered: a dead one costs a moment, not its timeout. Source: RFC 8305."""

import asyncio
import socket
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from collective.core.tasks import end_all

STAGGER_SECONDS = 0.25  # RFC 8305, section 8


async def first_to_succeed[Won](
    attempts: Sequence[Callable[[], Coroutine[Any, Any, Won]]],
    dispose: Callable[[Won], object],
    stagger_seconds: float = STAGGER_SECONDS,
) -> Won:
    """Begin one attempt after the other, each a moment after the last or as soon as one fails; the first success wins.

    The others are cancelled; `dispose` takes what one of them had opened all the same. `attempts` must not be empty.
    Raises: what the first of them raised, when all have failed.
    """
    waiting = list(attempts)
    running: dict[asyncio.Task[Won], int] = {}
    errors: dict[int, Exception] = {}
    try:
        while waiting or running:
            if waiting:
                running[asyncio.create_task(waiting.pop(0)())] = len(attempts) - len(waiting)
            done, _ = await asyncio.wait(
                running, timeout=stagger_seconds if waiting else None, return_when=asyncio.FIRST_COMPLETED
            )
            for task in sorted(done, key=running.__getitem__):
                error = task.exception()
                if error is None:
                    await end_all([other for other in running if other is not task])
                    del running[task]  # not sooner: a caller that is cancelled meanwhile never gets it
                    return task.result()
                if not isinstance(error, Exception):
                    raise error
                errors[running.pop(task)] = error
        raise errors[min(errors)]
    finally:
        try:
            if pending := [task for task in running if not task.done()]:
                await end_all(pending)
        finally:
            for task in running:
                if task.done() and not task.cancelled() and task.exception() is None:
                    dispose(task.result())


@contextmanager
def closing_on_error(opened: socket.socket) -> Iterator[socket.socket]:
    """Close the socket if the block fails or is cancelled, as an attempt is that loses its race."""
    try:
        yield opened
    except BaseException:
        opened.close()
        raise
