"""Serves concurrent callers with one call, where a call costs much and one more item in it little."""

import asyncio
from collections.abc import Awaitable, Callable

from collective.core.backoff import Backoff
from collective.core.tasks import Tasks, end_all, is_set_within


class Batcher[Item, Result]:
    """Runs `work` on one batch of items at a time. The first item goes at once; the next batch gathers while one runs,
    and during the `pauses` after it, which grow while items keep coming. The number of callers limits its size.

    When a batch fails each caller runs `work` on its item alone, so that an error reaches only the caller that caused
    it: `work` must be safe to repeat.
    """

    def __init__(self, work: Callable[[list[Item]], Awaitable[Result]], pauses: Backoff | None = None) -> None:
        self._work = work
        self._pauses = pauses or Backoff()
        self._hurry = asyncio.Event()
        self._waiting: dict[asyncio.Future[list[Result]], Item] = {}  # a future gets the result, or nothing
        self._is_running = False
        self._tasks = Tasks()

    async def submit(self, item: Item) -> Result:
        """The result of the batch that had this item. A batch that has begun goes on with all its items until the last
        of its callers is cancelled. Raises: what `work` raises for this item."""
        done: asyncio.Future[list[Result]] = asyncio.get_running_loop().create_future()
        self._waiting[done] = item
        if not self._is_running:
            self._is_running = True
            self._tasks.start(self._run())
        results = await done
        return results[0] if results else await self._work([item])

    def hurry(self) -> None:
        """End the pause, or skip the next one."""
        self._hurry.set()

    async def close(self) -> None:
        """Stop the batch that runs. Callers that still wait go on alone."""
        await self._tasks.cancel()
        self._answer(list(self._waiting), [])
        self._is_running = False

    async def _run(self) -> None:
        while batch := list(self._waiting):
            wanted = [done for done in batch if not done.cancelled()]
            self._answer(batch, await self._attempt(wanted) if wanted else [])
            await asyncio.sleep(0)  # the callers may have their next items
            if (seconds := self._pauses.next()) and await is_set_within(self._hurry, seconds):
                self._hurry.clear()
                self._pauses.reset()
        self._pauses.reset()
        self._is_running = False

    async def _attempt(self, batch: list[asyncio.Future[list[Result]]]) -> list[Result]:
        working = asyncio.ensure_future(self._work([self._waiting[done] for done in batch]))
        deserted = asyncio.ensure_future(asyncio.wait(batch))
        try:
            await asyncio.wait([working, deserted], return_when=asyncio.FIRST_COMPLETED)
        finally:
            await end_all([working, deserted])
        return [] if working.cancelled() or working.exception() else [working.result()]

    def _answer(self, batch: list[asyncio.Future[list[Result]]], results: list[Result]) -> None:
        for done in batch:
            del self._waiting[done]
            if not done.cancelled():
                done.set_result(results)
