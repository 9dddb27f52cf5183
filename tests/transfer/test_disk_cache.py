"""Reading through the disk cache, with real nodes behind it."""

import asyncio
import errno
import os
import shutil
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from support.clocks import ManualClock
from support.nodes import CHUNK, CLOCK, Parts, World

from collective.chunks import HASH_BYTES
from collective.chunks.cache_space import CacheSpace
from collective.chunks.read_cache import PAGES, CachedRun, ReadCache
from collective.core.errors import Full, Unreachable
from collective.core.observe import SILENT
from collective.core.sizes import MIB
from collective.transfer.content import disk_cache
from collective.transfer.content.disk_cache import DiskCache
from collective.wire import control_pb2


class Room:
    """As much as anybody wants."""

    is_closed = False

    def take(self, size_bytes: int) -> bool:
        return True


def open_cache(folder: Path) -> DiskCache:
    return DiskCache(ReadCache(folder, CLOCK.wall), Room(), CLOCK, SILENT)  # type: ignore[arg-type]


async def read_in_new_process(world: World, folder: Path) -> bytes:
    """All of the version; what was fetched is on the disk afterwards."""
    fetcher = world.fetcher()
    fetcher.cache = open_cache(folder)
    await fetcher.cache.open()
    try:
        return await world.read_all(fetcher)
    finally:
        await fetcher.cache.has_written(0)
        fetcher.cache.close()
        await fetcher.close()


async def test_a_last_segment_counts_with_the_bytes_that_it_has(tmp_path: Path) -> None:
    world, content = World(Parts(), tmp_path), os.urandom(CHUNK + 5000)
    node = await world.node("alice")
    await world.put(node, content)
    await read_in_new_process(world, tmp_path / "cache")
    await node.stop()
    fetcher = world.fetcher()
    fetcher.cache = open_cache(tmp_path / "cache")
    await fetcher.cache.open()
    assert await world.read_all(fetcher) == content
    assert fetcher.cache.read_bytes == len(content)
    fetcher.cache.close()
    await fetcher.close()


async def test_the_first_read_of_a_cached_file_can_be_a_short_one(tmp_path: Path) -> None:
    """Prefetching takes no other way."""
    world, content = World(Parts(), tmp_path), os.urandom(20_000)
    node = await world.node("alice")
    await world.put(node, content)
    await read_in_new_process(world, tmp_path / "cache")
    await node.stop()
    fetcher, out = world.fetcher(), bytearray(len(content))
    fetcher.cache = open_cache(tmp_path / "cache")
    await fetcher.cache.open()
    assert await fetcher.open_at_once(world.reference()).read_short(0, 0, memoryview(out))
    assert out == content
    fetcher.cache.close()
    await fetcher.close()


async def test_a_cache_that_was_deleted_in_use_gets_the_pages_again(tmp_path: Path) -> None:
    world, cache = World(Parts(), tmp_path), tmp_path / "cache"
    node = await world.node("alice")
    await world.put(node, os.urandom(20_000))
    fetcher = world.fetcher()
    fetcher.cache = open_cache(cache)
    for _ in range(2):
        shutil.rmtree(cache, ignore_errors=True)
        await world.read_all(fetcher)
        await fetcher.cache.has_written(0)
        assert list((cache / PAGES).glob("*/*"))
    await node.stop()
    fetcher.cache.close()
    await fetcher.close()


async def test_a_damaged_page_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A disk that was full for a moment has a part of it. Without the page a film that is all here would not play once
    its holders are away."""
    world, cache = World(Parts(), tmp_path), tmp_path / "cache"
    node = await world.node("alice")
    content = os.urandom(2 * CHUNK)
    uploaded = await world.put(node, content)
    assert await read_in_new_process(world, cache) == content
    (page,) = (cache / PAGES).glob("*/*")
    os.truncate(page, 50)

    async def fetch_pages(*asked: object) -> list[bytes]:
        return [*uploaded.pages, *uploaded.key_pages]

    with monkeypatch.context() as there:
        there.setattr(world, "fetch_pages", fetch_pages)
        assert await read_in_new_process(world, cache) == content
    await node.stop()
    assert await read_in_new_process(world, cache) == content


async def test_a_disk_that_sleeps_is_waited_for_when_nobody_else_has_the_film(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It takes seconds to spin up, and the first read after that is a film's beginning."""
    world, cache = World(Parts(), tmp_path), tmp_path / "cache"
    node = await world.node("alice")
    content = os.urandom(CHUNK)
    await world.put(node, content)
    assert await read_in_new_process(world, cache) == content
    await node.stop()

    async def away(*asked: object, **settings: object) -> control_pb2.OpenVersionReply:
        raise Unreachable("alice is away")

    monkeypatch.setattr(world, "open", away)
    monkeypatch.setattr(disk_cache, "PATIENCE_SECONDS", 0.01)
    for name in ("load", "load_pages"):
        asleep = getattr(ReadCache, name)

        def wake_up(*asked: object, asleep: Callable[..., object] = asleep) -> object:
            time.sleep(0.05)
            return asleep(*asked)

        monkeypatch.setattr(ReadCache, name, wake_up)
    assert await read_in_new_process(world, cache) == content


async def test_a_disk_that_hangs_is_not_asked_with_every_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each would be opened later by the patience, and leave one more question in the queue of the disk."""
    goes_on, asked = threading.Event(), []

    def hang(files: ReadCache, name: bytes) -> None:
        asked.append(name)
        goes_on.wait(10)

    monkeypatch.setattr(disk_cache, "PATIENCE_SECONDS", 0.05)
    monkeypatch.setattr(ReadCache, "load_pages", hang)
    cache = open_cache(tmp_path)
    assert [await cache.pages(name) for name in (b"first", b"second", b"third")] == [None] * 3
    goes_on.set()
    await cache.pages(b"of no holder", is_last=True)
    cache.close()
    assert sorted(asked) == [b"first", b"of no holder"]


async def test_a_stall_of_the_process_is_not_taken_for_a_slow_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a loaded machine the reading thread stands still together with the event loop."""
    loop, goes_on, cache = asyncio.get_running_loop(), threading.Event(), open_cache(tmp_path)
    monkeypatch.setattr(ReadCache, "load_pages", lambda *asked: goes_on.wait(10) and (b"public", b"keys"))
    monkeypatch.setattr(disk_cache, "PATIENCE_SECONDS", 3.0)

    def stall() -> None:
        monkeypatch.setattr(loop, "time", lambda: time.monotonic() + 4.0)
        loop.call_later(0.02, goes_on.set)

    loop.call_soon(stall)
    assert await cache.pages(b"name")
    cache.close()


@pytest.mark.parametrize(("late_seconds", "pause_seconds"), [(0.1, 0.4), (7.0, 3.0)])
async def test_a_disk_is_left_alone_in_proportion_to_its_delay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, late_seconds: float, pause_seconds: float
) -> None:
    clock, goes_on = ManualClock(), threading.Event()
    monkeypatch.setattr(ReadCache, "load_pages", lambda *asked: goes_on.wait(10) and (b"public", b"keys"))
    monkeypatch.setattr(disk_cache, "READERS", 1)  # so reads end in order
    monkeypatch.setattr(disk_cache, "PATIENCE_SECONDS", 0.01)
    cache = DiskCache(ReadCache(tmp_path, clock.wall), CacheSpace(tmp_path, MIB), clock, SILENT)
    assert not await cache.pages(b"name")
    monkeypatch.setattr(disk_cache, "PATIENCE_SECONDS", 10.0)
    clock.advance(late_seconds)
    goes_on.set()
    await cache.pages(b"name", is_last=True)
    clock.advance(0.9 * pause_seconds)
    assert not await cache.pages(b"name")
    clock.advance(0.2 * pause_seconds)
    assert await cache.pages(b"name")
    cache.close()


async def test_a_read_that_was_given_up_writes_nothing_afterwards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its memory is another read's then, which would be told these bytes."""
    loop, writes, goes_on = asyncio.get_running_loop(), asyncio.Event(), threading.Event()
    out = memoryview(bytearray(4))

    def open_found(*asked: object) -> int:
        loop.call_soon_threadsafe(writes.set)
        goes_on.wait(10)
        out[:] = b"film"
        return 1

    monkeypatch.setattr(ReadCache, "load", lambda *asked: b"hashes")
    monkeypatch.setattr(disk_cache, "open_found", open_found)
    run = CachedRun(b"id", 4, 0, 1)
    reading = asyncio.create_task(open_cache(tmp_path).fill(run, b"key", out))
    await writes.wait()
    reading.cancel()
    loop.call_later(0.01, goes_on.set)
    with pytest.raises(asyncio.CancelledError):
        await reading
    assert out == b"film"


class QuickThreads(ThreadPoolExecutor):
    """Done before they are awaited, which then takes no turn of the event loop."""

    def submit(self, *call: Any) -> Future[Any]:
        wait([done := super().submit(*call)])
        return done


@pytest.mark.parametrize("threads", [ThreadPoolExecutor, QuickThreads])
async def test_whoever_fills_the_cache_hears_that_its_disk_took_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, threads: type[ThreadPoolExecutor]
) -> None:
    """`warm` would tell somebody who is about to leave that all is here."""

    def write(*asked: object) -> int:
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    monkeypatch.setattr(ReadCache, "write_pages", write)
    monkeypatch.setattr(disk_cache, "ThreadPoolExecutor", threads)
    cache = open_cache(tmp_path)
    cache.keep_pages(b"name", b"public", b"sealed")
    await cache.has_written(0)
    assert isinstance(cache.failure, Full)
    assert str(tmp_path) in cache.trouble
    cache.close()


async def test_the_limit_holds_where_files_have_no_holes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A scan reads the beginnings of thousands of films; on exFAT each takes a whole chunk."""
    monkeypatch.setattr("collective.chunks.cache_space.LEAST_FREE_BYTES", 0)
    monkeypatch.setattr("collective.chunks.cache_space.FREE_SHARE", 1 << 40)
    monkeypatch.setattr(os, "ftruncate", lambda file, size: os.posix_fallocate(file, 0, size))
    limit = 32 * MIB
    cache = DiskCache(ReadCache(tmp_path, CLOCK.wall), CacheSpace(tmp_path, limit), CLOCK, SILENT)
    for _ in range(40):
        run = CachedRun(os.urandom(32), MIB, 0, 1)
        cache.keep(run, bytes(16 * HASH_BYTES), memoryview(bytes(run.encrypted_bytes)), lambda: None)
        await cache.has_written(0)
        assert sum(path.stat().st_blocks * 512 for path in tmp_path.glob("new/*/*")) <= limit
    cache.close()


@pytest.mark.parametrize("lacks_room", [False, True])
async def test_a_page_that_was_not_written_is_written_the_next_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lacks_room: bool
) -> None:
    """Without it, the chunks that are cached later are of no use while their holders are away."""
    cache = open_cache(tmp_path)
    with monkeypatch.context() as full:
        full.setattr(Room, "take", Mock(return_value=not lacks_room))
        full.setattr(ReadCache, "write_pages", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        cache.keep_pages(b"name", b"public", b"sealed")
        await cache.has_written(0)
    cache.keep_pages(b"name", b"public", b"sealed")
    await cache.has_written(0)
    assert await cache.pages(b"name") == (b"public", b"sealed")
    cache.close()


def test_a_bad_sector_is_counted_and_a_missing_or_torn_file_is_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files, run = ReadCache(tmp_path, CLOCK.wall), CachedRun(os.urandom(32), MIB, 0, 1)
    buffer = memoryview(bytearray(run.encrypted_bytes))
    files.write(run, bytes(16 * HASH_BYTES), buffer)
    assert (files.load(run, buffer), files.load_pages(b"name"), files.read_errors) == (b"", None, {})
    monkeypatch.setattr(os, "preadv", Mock(side_effect=OSError(errno.EIO, "")))
    assert not files.load(run, buffer)
    assert files.read_errors == {f"the disk fails (input/output error): the cache in {tmp_path} cannot be read": 1}
