"""How much is fetched at once, over a line in virtual time."""

import asyncio
from collections.abc import Coroutine
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from simulation.loop import VirtualLoop

from collective.core.errors import Full
from collective.core.layout import ChunkReference, encode_page
from collective.transfer.content.fetch_window import FILM_BYTES, MOST_BYTES, MOST_FILES, fetch_each
from collective.transfer.replicas.chunk_repair import ChunkRepair


@dataclass
class Line:
    """A file takes three round trips of 40 ms, and its turn on the line."""

    mbit: float
    lost_at: float = float("inf")
    latency_seconds: float = 0.12
    received_bytes: int = 0
    free_at: float = 0.0
    longest_seconds: float = 0.0
    running: int = 0
    at_once: list[int] = field(default_factory=list)  # when each began

    def monotonic(self) -> float:
        return asyncio.get_running_loop().time()

    async def fetch(self, size_bytes: int) -> None:
        began = self.monotonic()
        self.running += 1
        self.at_once.append(self.running)
        await asyncio.sleep(self.latency_seconds)
        if began < self.lost_at:
            self.free_at = max(self.free_at, self.monotonic()) + size_bytes * 8 / (self.mbit * 1e6)
            await asyncio.sleep(self.free_at - self.monotonic())
            self.received_bytes += size_bytes
        self.running -= 1
        self.longest_seconds = max(self.longest_seconds, self.monotonic() - began)

    def carry(self, sizes: list[int], **options: int) -> Line:
        run(fetch_each(zip(sizes, sizes, strict=True), self.fetch, lambda: self.received_bytes, self, **options))
        assert (len(self.at_once), self.running) == (len(sizes), 0)
        return self


def run(work: Coroutine[Any, Any, None]) -> None:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(work)


def test_the_round_trips_of_small_files_overlap() -> None:
    line = Line(50).carry([20_000] * 200)
    assert max(line.at_once) == MOST_FILES
    assert line.free_at < 1.5


def test_small_files_overlap_where_each_takes_longer_than_the_window() -> None:
    assert Line(50, latency_seconds=1.5).carry([9000] * 200).free_at < 200 * 1.5 / 7


def test_memory_is_bounded_on_a_fast_line() -> None:
    assert max(Line(10_000).carry([MOST_BYTES // 4] * 20).at_once) == 4
    assert max(Line(10_000).carry([MOST_BYTES] * 5).at_once) == 1


def test_no_file_waits_for_seconds_on_a_thin_line() -> None:
    assert Line(1).carry([5000] * 100 + [100_000] * 40).longest_seconds < 2


def test_files_are_tried_one_at_a_time_while_nothing_arrives() -> None:
    assert max(Line(50, lost_at=0).carry([20_000] * 20).at_once) == 1
    assert max(Line(50, lost_at=0.3).carry([20_000] * 200).at_once[-50:]) == 1


def test_the_least_number_of_files_holds_while_nothing_arrives_but_not_for_films() -> None:
    assert max(Line(50, lost_at=0).carry([20_000] * 20, least_files=8).at_once) == 8
    assert max(Line(50).carry([20_000] * 200, least_files=8).at_once) == MOST_FILES
    assert max(Line(10_000).carry([FILM_BYTES] * 5, least_files=8).at_once) == 1


def test_an_error_ends_the_other_fetches() -> None:
    line = Line(50)

    async def fetch(number: int) -> None:
        if number == 3:
            raise Full("the disk is full")
        await line.fetch(1000)

    async def fail() -> None:
        with pytest.raises(Full):
            await fetch_each(enumerate([1000] * 100), fetch, lambda: line.received_bytes, line)
        assert len(asyncio.all_tasks()) == 1

    run(fail())
    assert line.received_bytes == 1000


async def test_files_with_the_same_content_are_fetched_once() -> None:
    stored: list[tuple[bytes, int]] = []

    async def pull(version: object, lacking: list[tuple[bytes, int]], pages: object) -> None:
        await asyncio.sleep(0)
        stored.extend(lacking)

    repair = ChunkRepair(
        Mock(), Mock(all=list, holding_in_reach=AsyncMock(side_effect=lambda *_: dict(stored))), Mock(), Mock()
    )
    repair._pull = pull
    repair.catalog.reader.layout.return_value.pages = [b"name"]
    repair.catalog.reader.page.return_value = encode_page([ChunkReference(b"c" * 32, 5000)])
    async with AsyncExitStack() as needing:
        await asyncio.gather(*(repair.fetch((b"store", version), needing) for version in (b"one", b"other")))
    assert len(stored) == 1
