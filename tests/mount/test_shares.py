"""Many readers and one cache: what is fetched ahead of each, and that nobody's unread bytes make room for another's."""

import asyncio
import random
from collections.abc import Iterable
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from memory_library import MemoryNames, MemorySources, pattern_bytes
from simulation.loop import in_virtual_time

from collective.catalog.models import VersionReference
from collective.core.layout import SEGMENT_BYTES, VersionLayout
from collective.core.observe import SILENT
from collective.core.sizes import KIB, MIB
from collective.mount.library_interface import Sources
from collective.mount.read.contents import Content
from collective.mount.read.read_ahead import RUN_BYTES, Stream
from collective.mount.read.reader import BLOCKS_KEPT_BEHIND, IDLE_SECONDS, ContentReader
from collective.mount.read.shares import ACTIVE_SECONDS, Shares
from collective.mount.settings import MINIMUM_CACHE_BYTES, MountSettings


@given(st.integers(1, 40 * MIB), st.sampled_from([64 * KIB, MIB, 4 * MIB, 8 * MIB]))
def test_blocks_cover_a_content_once_and_never_cross_a_chunk(size_bytes: int, chunk_bytes: int) -> None:
    layout = VersionLayout(size_bytes, chunk_bytes)
    content = Content(Mock(size_bytes=size_bytes), Mock(), 0)
    content.use(Mock(layout=layout))
    covered = 0
    while covered < size_bytes:
        index = covered // content.block_bytes
        assert index * content.block_bytes == covered
        chunk, inside = divmod(covered, chunk_bytes)
        assert inside % SEGMENT_BYTES == 0
        covered += content.block_size(index)
        assert (covered - 1) // chunk_bytes == chunk
    assert covered == size_bytes


@given(st.lists(st.tuples(st.integers(0, 19), st.floats(0, 3)), min_size=1), st.integers(24, 256))
def test_what_all_may_fetch_ahead_fits_beside_what_they_read(steps: list[tuple[int, float]], runs: int) -> None:
    """Whoever reads, in whatever order and with whatever pauses; each has a run at least."""
    shares = Shares(runs * RUN_BYTES, 32 * MIB)
    streams = [Stream(0, 0) for _ in range(20)]
    windows: dict[int, int] = {}
    now = 0.0
    for number, pause in steps:
        now += pause
        streams[number].seen = now
        windows[number] = shares.window(streams[number], now)
        assert RUN_BYTES <= windows[number] <= 32 * MIB
        active = sum(1 for stream in streams if stream.seen and now - stream.seen <= ACTIVE_SECONDS) or 1
        if active * 2 <= runs:
            assert (windows[number] + RUN_BYTES) * active <= runs * RUN_BYTES


def test_a_reader_that_stopped_leaves_its_share() -> None:
    shares = Shares(64 * RUN_BYTES, 1024 * MIB)
    one, other = Stream(0, 0), Stream(0, 0)
    assert shares.window(one, 0.0) == 63 * RUN_BYTES
    assert shares.window(other, 0.0) == 31 * RUN_BYTES
    other.seen = ACTIVE_SECONDS + 1
    assert shares.window(other, ACTIVE_SECONDS + 1) == 63 * RUN_BYTES


@pytest.mark.parametrize("seed", range(2))
async def test_ten_films_at_once_are_fetched_once(
    names: MemoryNames, sources: MemorySources, tmp_path: Path, seed: int
) -> None:
    """In any order, through a cache that holds three runs of each."""
    dice = random.Random(seed)
    settings = MountSettings(tmp_path, cache_size_bytes=64 * MIB)
    size = 12 * MIB
    async with ContentReader(Sources(sources.open), settings, SILENT) as reader:
        films = []
        for number in range(10):
            reference = names.content(names.get(names.make_file(b"%d" % number, pattern_bytes(number, size))))
            assert isinstance(reference, VersionReference)
            films.append((reader.open(reference), names.bytes_of[reference.version_id]))
        places = [0] * len(films)
        while unfinished := [number for number, place in enumerate(places) if place < size]:
            number = dice.choice(unfinished)
            content, data = films[number]
            place = places[number]
            assert bytes(await reader.read(content, place, MIB)) == data[place : place + MIB]
            places[number] += MIB
            await asyncio.sleep(0)
    assert sources.filled_bytes <= 1.02 * len(films) * size


def open_new(reader: ContentReader, names: MemoryNames, number: int, size_bytes: int) -> Content:
    reference = names.content(names.get(names.make_file(b"%d" % number, bytes(size_bytes + number))))
    assert isinstance(reference, VersionReference)
    return reader.open(reference)


async def read_in_turns(reader: ContentReader, contents: list[Content], size_bytes: int) -> None:
    for offset in range(0, size_bytes, 256 * KIB):
        for content in contents:
            await reader.read(content, offset, 256 * KIB)
            while reader.is_fetching:
                await asyncio.sleep(0)


async def test_more_readers_than_the_cache_has_runs_do_not_fetch_a_run_for_each_read(
    names: MemoryNames, sources: MemorySources, tmp_path: Path
) -> None:
    settings = MountSettings(tmp_path, cache_size_bytes=MINIMUM_CACHE_BYTES)
    async with ContentReader(Sources(sources.open), settings, SILENT) as reader:
        await read_in_turns(reader, [open_new(reader, names, number, 6 * MIB) for number in range(10)], 6 * MIB)
    assert sources.filled_bytes <= 1.5 * 10 * 6 * MIB


@pytest.mark.parametrize("read_bytes", [512 * KIB, 3 * MIB], ids=["beginnings", "whole"])
async def test_a_scan_leaves_the_cache_to_a_film(
    names: MemoryNames, sources: MemorySources, tmp_path: Path, read_bytes: int
) -> None:
    settings = MountSettings(tmp_path, cache_size_bytes=MINIMUM_CACHE_BYTES)
    async with ContentReader(Sources(sources.open), settings, SILENT) as reader:
        for number in range(10):
            content = open_new(reader, names, number, 5 * MIB // 2)
            await read_in_turns(reader, [content], read_bytes)
            reader.close(content)
        scanned_bytes = sources.filled_bytes
        await read_in_turns(reader, [open_new(reader, names, 10, 16 * MIB)], 8 * MIB)
    assert sources.filled_bytes - scanned_bytes == 16 * MIB


@pytest.mark.parametrize("closes", [True, False], ids=["scan", "seeks"])
async def test_a_film_gets_the_share_of_a_reader_that_has_left(
    names: MemoryNames, sources: MemorySources, tmp_path: Path, closes: bool
) -> None:
    settings = MountSettings(tmp_path, cache_size_bytes=MINIMUM_CACHE_BYTES)
    async with ContentReader(Sources(sources.open), settings, SILENT) as reader:
        other = open_new(reader, names, 10, 64 * MIB)
        for number in range(8):
            start = 0 if closes else number * 8 * MIB
            for offset in (start, start + MIB):
                await reader.read(other, offset, MIB)
            if closes:
                reader.close(other)
                other = open_new(reader, names, number, 3 * MIB)
        waited = reader.statistics.waited
        await read_in_turns(reader, [open_new(reader, names, 11, 16 * MIB)], 16 * MIB)
        assert reader.statistics.waited - waited <= 16, "each read of the first run, then once a run"


async def read_mib(reader: ContentReader, content: Content, places: Iterable[int]) -> None:
    for at in places:
        await reader.read(content, at * MIB, MIB)
        while reader.is_fetching:
            await asyncio.sleep(0)


async def test_a_film_larger_than_the_cache_reuses_the_blocks_behind_it(names, sources, tmp_path) -> None:
    settings = MountSettings(tmp_path, cache_size_bytes=32 * MIB, read_ahead_bytes=2 * RUN_BYTES)
    async with ContentReader(Sources(sources.open), settings, SILENT) as reader:
        await read_mib(reader, open_new(reader, names, 0, 40 * MIB), range(40))
        assert reader._cache.allocated_bytes == (BLOCKS_KEPT_BEHIND + 1 + 2) * RUN_BYTES
    assert sources.filled_bytes == 40 * MIB


@pytest.mark.parametrize(
    ("size_mib", "places"),
    [
        (30, [*range(30)] * 2),
        (40, [*range(8), *(at for step in range(16) for at in (step, 8 + 2 * step, 9 + 2 * step))]),
    ],
    ids=["it fits into the cache", "a slower reader follows"],
)
async def test_blocks_stay_for_a_second_reader(names, sources, tmp_path, size_mib, places) -> None:
    settings = MountSettings(tmp_path, cache_size_bytes=38 * MIB, read_ahead_bytes=RUN_BYTES)
    async with ContentReader(Sources(sources.open), settings, SILENT) as reader:
        await read_mib(reader, open_new(reader, names, 0, size_mib * MIB), places)
    assert sources.filled_bytes == size_mib * MIB


@in_virtual_time
async def test_an_idle_cache_keeps_only_the_read_ahead_of_open_files(names, sources, tmp_path) -> None:
    settings = MountSettings(tmp_path, read_ahead_bytes=8 * MIB)
    async with ContentReader(Sources(sources.open), settings, SILENT) as reader:
        film = open_new(reader, names, 0, 40 * MIB)
        await read_mib(reader, film, range(16))
        await asyncio.sleep(2 * IDLE_SECONDS + 1)
        assert reader._cache.allocated_bytes == 8 * MIB
        waited = reader.statistics.waited
        await read_mib(reader, film, range(16, 24))
        assert reader.statistics.waited == waited

        reader.close(film)
        await asyncio.sleep(2 * IDLE_SECONDS + 1)
        assert reader._cache.allocated_bytes == 0
        await read_mib(reader, reader.open(film.reference), range(24, 40))
        assert reader.statistics.waited == waited + 1, "read-ahead resumes at once"


@pytest.mark.parametrize("is_idle", [False, True], ids=["drop-behind", "idle"])
@in_virtual_time
async def test_a_paused_reader_keeps_read_ahead_that_another_has_passed(names, sources, tmp_path, is_idle) -> None:
    settings = MountSettings(tmp_path, cache_size_bytes=38 * MIB, read_ahead_bytes=8 * MIB)
    async with ContentReader(Sources(sources.open), settings, SILENT) as reader:
        film = open_new(reader, names, 0, 40 * MIB)
        await read_mib(reader, film, range(8))
        await read_mib(reader, film, range(12, 18 if is_idle else 28))
        await asyncio.sleep(2 * IDLE_SECONDS + 1 if is_idle else 0)
        waited = reader.statistics.waited
        await read_mib(reader, film, range(8, 16))
        assert reader.statistics.waited == waited


@in_virtual_time
async def test_an_idle_cache_frees_what_was_read_at_random_in_an_open_file(names, sources, tmp_path) -> None:
    async with ContentReader(Sources(sources.open), MountSettings(tmp_path), SILENT) as reader:
        await read_mib(reader, open_new(reader, names, 0, 40 * MIB), range(30, 0, -6))
        await asyncio.sleep(2 * IDLE_SECONDS + 1)
        assert reader._cache.allocated_bytes == 0
