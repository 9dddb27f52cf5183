"""Serves concurrent callers with one call, where a call costs much and one more item in it little."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Generic, TypeVar

from collective.core.tasks import Tasks

Item = TypeVar("Item")
Result = TypeVar("Result")


class Batcher(Generic[Item, Result]):
    """Runs `work` on one batch of items at a time. The first item goes at once; the next batch gathers while one runs,
    and for `pause_seconds` after it. The callers limit its size, by how many they are.

    When a batch fails each caller runs `work` on its item alone, so that an error reaches only those whom it concerns:
    `work` must be safe to repeat.
    """

    def __init__(self, work: Callable[[list[Item]], Awaitable[Result]], pause_seconds: float = 0.0) -> None:
        self._work = work
        self._pause_seconds = pause_seconds
        self._waiting: dict[asyncio.Future[list[Result]], Item] = {}  # a future gets the result, or nothing
        self._is_running = False
        self._tasks = Tasks()

    async def submit(self, item: Item) -> Result:
        """The result of the batch that had this item. A batch that has begun goes on with the item of a caller that is
        cancelled. Raises: what `work` raises for this item."""
        done: asyncio.Future[list[Result]] = asyncio.get_running_loop().create_future()
        self._waiting[done] = item
        if not self._is_running:
            self._is_running = True
            self._tasks.start(self._run())
        results = await done
        return results[0] if results else await self._work([item])

    async def close(self) -> None:
        """Stop work for callers that were cancelled. Call it when no other is left."""
        await self._tasks.cancel()

    async def _run(self) -> None:
        while batch := {done: item for done, item in self._waiting.items() if not done.cancelled()}:
            self._waiting.clear()
            results = []
            with suppress(Exception):  # the callers meet it again
                results.append(await self._work(list(batch.values())))
            for done in batch:
                if not done.cancelled():
                    done.set_result(results)
            await asyncio.sleep(self._pause_seconds)
        self._waiting.clear()
        self._is_running = False
