"""What a node's owner allows it: chunks written and read at once, and how much of the page cache they may fill."""

import asyncio
import ctypes
import mmap
import os
import time
from pathlib import Path
from typing import Any

import pytest
from support.nodes import CHUNK, World

from collective.core.errors import CollectiveError
from collective.transfer.nodes.limits import NodeLimits


class Counter:
    """How many calls of a store ran at one moment, at most."""

    def __init__(self) -> None:
        self.now = self.most = 0

    def __enter__(self) -> None:
        self.now += 1
        self.most = max(self.most, self.now)

    def __exit__(self, *error: object) -> None:
        self.now -= 1


@pytest.mark.parametrize("limit", [1, None])
async def test_transfers_at_once(world: World, limit: int | None, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a limit of one the disk has one chunk to write, or to read, at a time; without one, several."""
    node = await world.node("alice")
    node.service.limits = NodeLimits(limit, limit, cache_bytes=0)
    writing, reading = Counter(), Counter()
    put, read_segments = node.store.put_many, node.store.read_segments

    async def counted_put(*arguments: Any) -> list[bool | CollectiveError]:
        with writing:
            await asyncio.sleep(0.01)
            return await put(*arguments)

    def counted_read(*arguments: Any) -> memoryview:
        with reading:
            time.sleep(0.01)
            return read_segments(*arguments)

    monkeypatch.setattr(node.store, "put_many", counted_put)
    monkeypatch.setattr(node.store, "read_segments", counted_read)
    monkeypatch.setattr(node.store, "read_cached", lambda *arguments: None)
    content = os.urandom(6 * CHUNK)
    await world.put(node, content)
    fetcher = world.fetcher()
    source = await fetcher.open(world.reference())
    outs = [memoryview(bytearray(CHUNK)) for _ in range(6)]
    await asyncio.gather(*(source.fill(index, 0, 16, out) for index, out in enumerate(outs)))
    assert b"".join(outs) == content
    await fetcher.close()
    assert (writing.most == 1, reading.most == 1) == (limit == 1, limit == 1)


def is_in_page_cache(path: Path) -> bool:
    """Asked without reading: a read that may not wait has the kernel fetch the pages, and a fast disk is in time."""
    with path.open("rb") as file, mmap.mmap(file.fileno(), CHUNK, access=mmap.ACCESS_COPY) as mapped:
        pages = ctypes.create_string_buffer(CHUNK // mmap.PAGESIZE)
        assert not ctypes.CDLL(None).mincore(ctypes.byref(ctypes.c_char.from_buffer(mapped)), CHUNK, pages)
    return all(page & 1 for page in pages.raw)


async def test_chunks_leave_the_page_cache(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Beyond the limit the ones that were not used for longest."""
    monkeypatch.setattr("collective.chunks.disk.syncs_as_one", lambda descriptor: False)  # so they are written there
    node = await world.node("alice")
    node.service.limits = NodeLimits(cache_bytes=2 * CHUNK + CHUNK // 2)
    await world.put(node, os.urandom(12 * CHUNK))
    files = list(node.store.backend.directory.glob("chunks/*/*"))
    assert len(files) == 12
    assert 0 < sum(map(is_in_page_cache, files)) <= 6  # the kernel keeps some that it is still busy with


def test_which_leave_first() -> None:
    """Used again is used last; without a limit nothing leaves."""
    limits = NodeLimits(cache_bytes=10 << 20)
    assert [limits.note_use(id_, 4 << 20) for id_ in (b"a", b"b", b"a", b"c", b"d")] == [[], [], [], [b"b"], [b"a"]]
    assert limits.note_use(b"e", 11 << 20) == [b"c", b"d", b"e"]
    assert NodeLimits().note_use(b"a", 1 << 60) == []
