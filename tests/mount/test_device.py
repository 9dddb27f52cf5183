"""Waiting for the device: which worker runs, and that nothing is missed, on a pipe in place of /dev/fuse."""

import asyncio
import os
from collections.abc import Iterator
from contextlib import suppress

import pytest

from collective.mount.kernel.request_loop import DeviceWatch, Nursery


class Closed(Exception):
    """The device is gone."""


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    ends = os.pipe()
    yield ends
    for end in ends:
        os.close(end)


async def settle() -> None:
    """Let everything run that can."""
    for _ in range(10):
        await asyncio.sleep(0)


# ------------------------------------------------------------ several workers


class Workers:
    """As pyfuse3's: each reads one request, a byte. The answer to `w` waits for `answer`."""

    def __init__(self, descriptor: int, names: str) -> None:
        self.watch = DeviceWatch(Closed, lambda: False)
        self.answer = asyncio.Event()
        self.taken: asyncio.Queue[str] = asyncio.Queue()
        self.tasks = [asyncio.create_task(self._work(descriptor, name)) for name in names]

    async def _work(self, descriptor: int, name: str) -> None:
        with suppress(Closed):
            while True:
                await self.watch.wait_readable(descriptor)
                self.taken.put_nowait(name)
                if os.read(descriptor, 1) == b"w":
                    await self.answer.wait()

    async def takers(self, count: int) -> str:
        return "".join([await asyncio.wait_for(self.taken.get(), 10) for _ in range(count)])

    async def end(self) -> None:
        self.watch.close()
        await asyncio.gather(*self.tasks)


async def test_one_worker_serves_requests_that_do_not_wait(pipe: tuple[int, int]) -> None:
    workers = Workers(pipe[0], "abc")
    await settle()
    os.write(pipe[1], bytes(100))
    assert await workers.takers(100) == "c" * 100
    await workers.end()


async def test_requests_that_wait_take_further_workers_and_the_rest_follow(pipe: tuple[int, int]) -> None:
    workers = Workers(pipe[0], "abc")
    await settle()
    os.write(pipe[1], b"w-ww--")
    assert await workers.takers(4) == "cbba"
    await settle()
    assert workers.taken.empty()
    workers.answer.set()
    assert len(await workers.takers(2)) == 2
    await workers.end()


async def test_a_request_is_not_lost_with_a_worker_that_is_cancelled(pipe: tuple[int, int]) -> None:
    workers = Workers(pipe[0], "abc")
    await settle()
    workers.tasks.pop().cancel()
    os.write(pipe[1], b"-")
    assert await workers.takers(1) == "b"
    await workers.end()


async def test_all_workers_end_with_the_device() -> None:
    reading, writing = os.pipe()
    workers = Workers(reading, "abc")
    await settle()
    os.close(writing)
    await asyncio.wait_for(asyncio.gather(*workers.tasks), 10)
    assert workers.taken.empty()
    os.close(reading)


async def test_the_nursery_forgets_ended_workers_and_waits_for_late_ones() -> None:
    ended = []

    async def work(successors: int) -> None:
        await settle()
        assert len(nursery) == 1
        if successors:
            nursery.start_soon(work, successors - 1, name="next")
        ended.append(successors)

    async with Nursery() as nursery:
        nursery.start_soon(work, 2, name="first")
    assert ended == [2, 1, 0]


async def test_a_worker_goes_on_when_its_request_is_withdrawn(pipe: tuple[int, int]) -> None:
    reading, writing = pipe
    watch = DeviceWatch(Closed, lambda: False)
    requests, answered = [b"kept", b"withdrawn"], []

    async def work() -> None:
        os.write(writing, requests.pop())
        await watch.wait_readable(reading)
        assert not os.get_blocking(reading)
        if requests:
            os.read(reading, 16)
        answered.append(os.read(reading, 16))

    async with Nursery() as nursery:
        nursery.start_soon(work, name="only")
    assert answered == [b"kept"]


# ------------------------------------------------------------ the device


async def test_it_returns_when_there_is_something_to_read(pipe: tuple[int, int]) -> None:
    reading, writing = pipe
    watch = DeviceWatch(Closed, lambda: False)
    waiting = asyncio.create_task(watch.wait_readable(reading))
    await settle()
    assert not waiting.done()
    os.write(writing, b"1")
    await asyncio.wait_for(waiting, 5.0)
    assert os.read(reading, 1) == b"1"
    waiting = asyncio.create_task(watch.wait_readable(reading))
    await settle()
    os.write(writing, b"2")
    await asyncio.wait_for(waiting, 5.0)
    watch.close()


async def test_a_device_that_is_never_empty_leaves_the_loop_its_share(pipe: tuple[int, int]) -> None:
    reading, writing = pipe
    os.write(writing, b"always")
    watch = DeviceWatch(Closed, lambda: False)
    others = 0

    async def other() -> None:
        nonlocal others
        while True:
            others += 1
            await asyncio.sleep(0)

    beside = asyncio.create_task(other())
    for _ in range(100):
        await watch.wait_readable(reading)
    beside.cancel()
    watch.close()
    assert others >= 5


async def test_while_nobody_waits_the_loop_is_not_told_of_the_device(pipe: tuple[int, int]) -> None:
    reading, writing = pipe
    watch = DeviceWatch(Closed, lambda: False)
    waiting = asyncio.create_task(watch.wait_readable(reading))
    await settle()
    os.write(writing, b"1")
    await asyncio.wait_for(waiting, 5.0)
    async with asyncio.timeout(5.0):
        while watch.is_watching:  # the first time it is told for nothing ends it
            await asyncio.sleep(0)
    assert not asyncio.get_running_loop().remove_reader(reading)


async def test_the_next_request_is_waited_for_awake_unless_that_is_in_vain_again_and_again(
    pipe: tuple[int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """One that comes within the moment is found without the event loop; when none came three times, it is left."""
    reading, writing = pipe
    looks, comes_at = 0, 0

    def clock() -> float:
        nonlocal looks
        looks += 1
        if looks == comes_at:
            os.write(writing, b"x")
        return looks * 0.00001

    monkeypatch.setattr("collective.mount.kernel.request_loop.monotonic", clock)
    watch = DeviceWatch(Closed, lambda: False)

    async def answered(comes: int) -> int:
        """One more request, at that look or else long after; how often the watch looked for it."""
        nonlocal looks, comes_at
        looks, comes_at = 0, comes
        if not comes:
            asyncio.get_running_loop().call_later(0.02, os.write, writing, b"x")
        await watch.wait_readable(reading)
        os.read(reading, 1)
        watch._straight = 1  # it is answered at once
        return looks

    os.write(writing, b"x")
    await answered(-1)
    assert await answered(5) == 5
    assert not watch.is_watching, "found without the event loop"
    assert [await answered(0) > 5 for _ in range(4)] == [True, True, True, False]
    for _ in range(7):
        assert await answered(0) == 0, "left for a while"
    assert await answered(0) > 5, "tried again"
    watch.close()


async def test_closing_ends_the_wait(pipe: tuple[int, int]) -> None:
    watch = DeviceWatch(Closed, lambda: False)
    waiting = asyncio.create_task(watch.wait_readable(pipe[0]))
    await settle()
    watch.close(pipe[0])
    with pytest.raises(Closed):
        await waiting
    with pytest.raises(Closed):
        await watch.wait_readable(pipe[0])
    assert not asyncio.get_running_loop().remove_reader(pipe[0])
