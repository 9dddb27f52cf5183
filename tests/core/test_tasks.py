"""Work that cancelling cannot stop."""

from __future__ import annotations

import asyncio
import threading

import pytest

from collective.core.tasks import finish, run_all


async def test_who_is_cancelled_waits_for_the_end_of_a_thread() -> None:
    goes_on, ended = threading.Event(), []

    def work() -> None:
        goes_on.wait()
        ended.append(True)

    waiting = asyncio.create_task(finish(asyncio.get_running_loop().run_in_executor(None, work)))
    await asyncio.sleep(0)
    for _ in range(2):  # an impatient caller
        waiting.cancel()
        await asyncio.sleep(0)
    assert not waiting.done()
    goes_on.set()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    assert ended


async def test_an_error_reaches_the_caller() -> None:
    def work() -> None:
        raise OSError("no room")

    with pytest.raises(OSError, match="no room"):
        await finish(asyncio.get_running_loop().run_in_executor(None, work))


async def test_a_failure_does_not_hide_that_the_caller_was_cancelled() -> None:
    async def fail() -> None:
        raise OSError("no room")

    async def cancel() -> None:
        caller.cancel()

    caller = asyncio.create_task(run_all([fail(), cancel()]))
    with pytest.raises(asyncio.CancelledError):
        await caller
