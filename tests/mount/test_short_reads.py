"""Short reads take the memory of what they keep, whatever fails beside it."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from collective.core.sizes import MIB
from collective.mount.read import short_reads
from collective.mount.read.short_reads import FRESH_BYTES, MOST_SHORT_BYTES, ShortReadCache


async def test_reads_that_fail_leave_no_memory_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of 16 that begin, one arrives: its neighbours in the same large piece of memory are used again."""
    taken: list[int] = []
    fresh = short_reads.fresh_buffer
    monkeypatch.setattr(short_reads, "fresh_buffer", lambda size: taken.append(size) or fresh(size))
    begun = 0

    def read_short(index: int, segment: int, out: memoryview) -> asyncio.Future[bool] | None:
        nonlocal begun
        begun += 1
        arriving = asyncio.get_running_loop().create_future()
        match begun % 16:
            case 0:
                arriving.set_result(True)
            case 1:
                return None
            case 2:
                arriving.cancel()
            case _:
                arriving.set_result(False)
        return arriving

    reads = ShortReadCache(cache_size_bytes=32 * MIB)
    source = cast(Any, SimpleNamespace(layout=SimpleNamespace(chunk_size_bytes=8 * MIB), read_short=read_short))
    for number in range(2000):
        content = cast(Any, SimpleNamespace(key=number, size_bytes=100_000))
        reads.fetch_beginning(content, source, 60_000)
    assert sum(taken) <= 4 * MIB + FRESH_BYTES
    assert len(reads._kept) == 4 * MIB // MOST_SHORT_BYTES


async def test_a_beginning_is_fetched_once() -> None:
    """Two may expect that a file will be opened: by its name, and since a program looks through its folder."""
    asked: list[asyncio.Future[bool]] = []

    def read_short(index: int, segment: int, out: memoryview) -> asyncio.Future[bool]:
        asked.append(asyncio.get_running_loop().create_future())
        return asked[-1]

    reads = ShortReadCache(cache_size_bytes=32 * MIB)
    source = cast(Any, SimpleNamespace(layout=SimpleNamespace(chunk_size_bytes=8 * MIB), read_short=read_short))
    content = cast(Any, SimpleNamespace(key=1, size_bytes=100_000))
    for _ in range(2):
        reads.fetch_beginning(content, source, 60_000)
    (arriving,) = asked
    arriving.set_result(True)
    await reads.beginning_fetched(content)
    assert len(reads.beginning(content)) == 65_536
