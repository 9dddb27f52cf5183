"""Which failed upload is retried when, in virtual time."""

import asyncio

from simulation.loop import VirtualLoop

from collective.core.errors import Full, Unreachable
from collective.mount.writeback.retry_queues import Cause, RetryQueues, cause_of


def test_each_cause_has_one_retry_after_each_pause_and_files_take_turns() -> None:
    queues = RetryQueues(5.0, 5.0)
    causes = [cause_of(b"store", Full(f"{size / 10} kB wanted"), 1024 + size) for size in range(1000)]
    causes += [
        cause_of(b"store", Unreachable("no holder answers"), 1024),
        cause_of(b"other", Full("1 kB wanted"), 1024),
    ]
    retried: list[int] = []

    async def keep_failing(number: int, cause: Cause) -> None:
        while True:
            await queues.wait(cause, asyncio.Event(), 0.1)
            retried.append(number)

    async def outage() -> None:
        await asyncio.wait([asyncio.create_task(keep_failing(*one)) for one in enumerate(causes)], timeout=61)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(outage())
    assert sorted(retried) == [*range(12), *[1000] * 12, *[1001] * 12]
