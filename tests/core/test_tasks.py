"""Work that cancelling cannot stop."""

import asyncio
import gc
import threading
import weakref

import pytest

from collective.core.tasks import TasksByKey, finish, run_all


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


async def test_the_buffer_of_a_cancelled_caller_is_freed_without_the_garbage_collector() -> None:
    """A file that is removed during its upload would leave a chunk of 8 MiB behind."""
    loop, caller = asyncio.get_running_loop(), asyncio.current_task()
    assert caller is not None
    work, buffers = loop.create_future(), []

    async def upload() -> None:
        buffer = memoryview(bytearray(1))
        buffers.append(weakref.ref(buffer))
        await finish(work)

    gc.disable()
    try:
        loop.call_soon(caller.cancel)
        loop.call_soon(work.set_result, None)
        with pytest.raises(asyncio.CancelledError):
            await upload()
        await asyncio.create_task(asyncio.sleep(0))  # the step that threw the error refers to it
        assert buffers[0]() is None
    finally:
        gc.enable()


async def test_a_key_has_one_task_until_that_ends_or_is_cancelled() -> None:
    tasks, goes_on = TasksByKey[str, bool](), asyncio.Event()
    first = tasks.start("bob", goes_on.wait)
    assert tasks.start("bob", goes_on.wait) is first
    goes_on.set()
    assert await first
    second = tasks.start("bob", goes_on.wait)
    await tasks.cancel()  # before its first step
    assert second.cancelled()
    assert not tasks


async def test_a_task_that_starts_while_others_are_cancelled_keeps_its_key() -> None:
    tasks, never = TasksByKey[str, bool](), asyncio.Event()
    tasks.start("bob", never.wait).add_done_callback(lambda _: tasks.start("carol", never.wait))
    await tasks.cancel()
    assert list(tasks) == ["carol"]
    await tasks.cancel()


async def test_a_task_that_is_cancelled_before_it_begins_frees_its_key() -> None:
    tasks = TasksByKey[str, bool]()
    (task := tasks.start("bob", asyncio.Event().wait)).cancel()
    await asyncio.wait([task])
    assert not tasks
