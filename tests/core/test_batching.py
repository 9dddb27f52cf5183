"""Concurrent callers share a call, and not each other's fate."""

import asyncio
from contextlib import closing

from simulation.loop import VirtualLoop

from collective.core.backoff import Backoff
from collective.core.batching import Batcher


class Work:
    """Sums numbers once `goes_on` is set, and refuses negative ones."""

    def __init__(self):
        self.batches = []
        self.begun, self.goes_on = asyncio.Event(), asyncio.Event()
        self.batcher = Batcher(self)

    async def __call__(self, numbers):
        self.batches.append(numbers)
        self.begun.set()
        await self.goes_on.wait()
        if min(numbers) < 0:
            raise ValueError(min(numbers))
        return sum(numbers)

    async def hold(self, running, waiting):
        """The callers' tasks, when the first are in a batch and the others wait for the next."""
        tasks = [asyncio.create_task(self.batcher.submit(number)) for number in running]
        await self.begun.wait()
        tasks += [asyncio.create_task(self.batcher.submit(number)) for number in waiting]
        await asyncio.sleep(0)
        return tasks


async def test_callers_that_come_during_a_batch_share_the_next():
    work = Work()
    tasks = await work.hold([1], [2, 3, 4])
    work.goes_on.set()
    assert await asyncio.gather(*tasks) == [1, 9, 9, 9]
    assert work.batches == [[1], [2, 3, 4]]


async def test_an_error_reaches_only_its_own_caller():
    work = Work()
    tasks = await work.hold([1, -2, 3], [4])
    work.goes_on.set()
    one, refused, three, four = await asyncio.gather(*tasks, return_exceptions=True)
    assert (one, refused.args, three, four) == (1, (-2,), 3, 4)


async def test_a_cancelled_caller_leaves_the_others_alone():
    work = Work()
    running, beside, waiting, last = await work.hold([1, 2], [4, 8])
    running.cancel()
    waiting.cancel()
    work.goes_on.set()
    assert await asyncio.gather(beside, last) == [3, 8]


async def test_a_batch_ends_with_its_last_caller():
    work = Work()
    running, waiting = await work.hold([1], [2])
    work.begun.clear()
    running.cancel()
    await work.begun.wait()
    work.goes_on.set()
    assert await waiting == 2


async def test_no_caller_hangs_after_closing():
    work = Work()
    tasks = await work.hold([1, 2], [4])
    await work.batcher.close()
    work.goes_on.set()
    assert await asyncio.gather(*tasks, work.batcher.submit(8)) == [1, 2, 4, 8]


def batch_times(arrivals, hurried=()):
    """When batches begin, with pauses of 1 to 4 seconds."""
    began = []

    async def work(items):
        began.append(round(loop.time(), 1))

    async def arrive(at):
        await asyncio.sleep(at)
        if at in hurried:
            batcher.hurry()
        await batcher.submit(at)

    async def run():
        await asyncio.gather(*map(arrive, arrivals))
        await batcher.close()

    batcher = Batcher(work, Backoff(1, 4))
    with closing(VirtualLoop()) as loop:
        loop.run_until_complete(run())
    return began


def test_pauses_grow_during_a_stream_and_are_short_again_after_it():
    assert batch_times([0, 0.5, 2, 4, 6, 8, 30, 30.5]) == [0, 1, 3, 7, 11, 30, 31]


def test_hurry_ends_one_pause():
    assert batch_times([0, 0.5, 2, 4, 5, 5.5], hurried=[5]) == [0, 1, 3, 5, 6]
