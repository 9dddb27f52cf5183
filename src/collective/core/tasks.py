"""Tasks that work for one caller, or in the background of one object."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from functools import partial
from typing import Any


async def end_all[T](tasks: list[asyncio.Task[T]]) -> None:
    """Cancel the tasks and return when all have ended; the list is empty then.

    A failed task refers to its exception, and that to the caller's frame. If the frame still held the tasks, this
    reference cycle would keep their memory until the garbage collector runs.
    """
    for task in tasks:
        task.cancel()
    ending = asyncio.gather(*tasks, return_exceptions=True)
    tasks.clear()
    await ending


async def run_all[T](works: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Run them at once. Raises: the first failure, after the others have ended. A TaskGroup would raise a group."""
    caller = asyncio.current_task()
    assert caller is not None
    cancelled = caller.cancelling()
    tasks = [asyncio.create_task(work) for work in works]
    try:
        return await asyncio.gather(*tasks)
    except Exception:
        if caller.cancelling() > cancelled:  # `gather` hides a cancellation that arrives just after a failure
            raise asyncio.CancelledError from None
        raise
    finally:
        del caller  # see `end_all`
        await end_all(tasks)


async def finish[T](work: asyncio.Future[T]) -> T:
    """Await work that cannot be stopped, such as a thread that uses the caller's buffer or file. A cancellation is
    raised only after the work has ended."""
    cancelled: asyncio.CancelledError | None = None
    while not work.done():
        try:
            await asyncio.wait([work])
        except asyncio.CancelledError as error:
            cancelled = error
    try:
        if cancelled is not None:
            work.exception()  # else asyncio logs it as never retrieved
            raise cancelled
        return work.result()
    finally:
        del work, cancelled  # see `end_all`


async def finish_in_thread[T](work: Callable[[], T]) -> T:
    """Run it in a thread, and wait as `finish` does."""
    return await finish(asyncio.get_running_loop().run_in_executor(None, work))


async def is_set_within(event: asyncio.Event, seconds: float | None) -> bool:
    """Wait for the event, for so long at most; whether it came."""
    try:
        async with asyncio.timeout(seconds):
            return await event.wait()
    except TimeoutError:
        return False


class Tasks:
    """What an object does in the background. The event loop itself keeps no reference to a task."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[Any]] = set()

    def __len__(self) -> int:
        """How many are under way."""
        return len(self._running)

    def start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.get_running_loop().create_task(work)
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task

    async def ended(self, timeout_seconds: float | None = None) -> None:
        """Return when all have ended, or the time is over."""
        if self._running:
            await asyncio.wait(self._running, timeout=timeout_seconds)

    async def cancel(self) -> None:
        """Return when all have ended, early."""
        for task in self._running:
            task.cancel()
        await self.ended()


class TasksByKey[K, T](dict[K, asyncio.Task[T]]):
    """At most one task for each key. A key is free as soon as its work ends."""

    def start(self, key: K, work: Callable[[], Awaitable[T]]) -> asyncio.Task[T]:
        """The task that is under way for the key, or a new one."""
        if key not in self:
            self[key] = asyncio.create_task(self._run(key, work))
            self[key].add_done_callback(partial(self._free, key))  # it may be cancelled before it begins
        return self[key]

    async def _run(self, key: K, work: Callable[[], Awaitable[T]]) -> T:
        try:
            return await work()
        finally:
            self.pop(key, None)

    def _free(self, key: K, task: object) -> None:
        if self.get(key) is task:
            del self[key]

    async def cancel(self) -> None:
        """Return when all have ended, early."""
        await end_all([*self.values()])
