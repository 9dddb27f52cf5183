"""From requests to fetches: everything once, nothing twice, no reader left waiting."""

import asyncio
import weakref
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import PropertyMock

import pytest
from memory_library import MemoryNames, MemorySource, MemorySources, pattern_bytes, until
from simulation.loop import VirtualLoop

from collective.catalog.models import VersionReference
from collective.core.errors import Corrupt, Unreachable
from collective.core.sizes import KIB, MIB
from collective.mount.library_interface import Sources
from collective.mount.read.reader import ContentReader
from collective.mount.settings import MountSettings

SIZE = 40 * MIB + 12_345


@pytest.fixture
def film(names: MemoryNames) -> VersionReference:
    reference = names.content(names.get(names.make_file(b"film", pattern_bytes(1, SIZE))))
    assert isinstance(reference, VersionReference)
    return reference


@pytest.fixture
def data(names: MemoryNames, film: VersionReference) -> bytes:
    return names.bytes_of[film.version_id]


@pytest.fixture
async def reader(sources: MemorySources, observer: object, tmp_path: object) -> AsyncIterator[ContentReader]:
    settings = MountSettings(tmp_path, cache_size_bytes=24 * MIB, deadline_seconds=20)  # type: ignore[arg-type]
    async with ContentReader(Sources(sources.open), settings, observer) as reader:  # type: ignore[arg-type]
        yield reader


@pytest.fixture
def short_way(monkeypatch: pytest.MonkeyPatch) -> None:
    """All bytes can be had by short reads."""

    def read_short(source: MemorySource, chunk: int, segment: int, out: memoryview) -> asyncio.Future[bool]:
        async def filled() -> bool:
            await source.fill(chunk, segment, -(-len(out) // (64 * KIB)), out)
            return True

        return asyncio.ensure_future(filled())

    monkeypatch.setattr(MemorySource, "read_short", read_short)


async def test_a_sequential_read_is_whole_and_fetches_nothing_twice(
    reader: ContentReader, film: VersionReference, data: bytes, sources: MemorySources
) -> None:
    content = reader.open(film)
    got = b"".join([bytes(await reader.read(content, offset, 100_000)) for offset in range(0, SIZE, 100_000)])
    assert got == data
    assert sources.filled_bytes == SIZE
    assert sources.opened == 1


@pytest.mark.parametrize("length", [32 * KIB, 128 * KIB, 200_000, MIB])
async def test_a_beginning_that_was_fetched_before_is_not_fetched_again(
    reader: ContentReader, film: VersionReference, data: bytes, sources: MemorySources, short_way: None, length: int
) -> None:
    """Whether the program then looks at the beginning alone, as media servers do, or copies the file."""

    reader.fetch_beginning(film)
    await until(lambda: sources.filled_bytes and not reader._tasks)
    content = reader.open(film)
    assert bytes(await reader.read(content, 0, length)) == data[:length]
    if length <= 128 * KIB:
        assert sources.filled_bytes == 128 * KIB
    else:
        got = b"".join([bytes(await reader.read(content, offset, MIB)) for offset in range(length, SIZE, MIB)])
        assert got == data[length:]
        assert sources.filled_bytes == SIZE


@pytest.fixture
async def quick_reader(
    sources: MemorySources, observer: object, tmp_path: object, short_way: None
) -> AsyncIterator[ContentReader]:
    """What it opens needs no waiting: the tickets are here."""
    settings = MountSettings(tmp_path)  # type: ignore[arg-type]
    async with ContentReader(Sources(sources.open, sources.open_now), settings, observer) as reader:  # type: ignore[arg-type]
        yield reader


@pytest.mark.parametrize("length", [16 * KIB, 128 * KIB, MIB])
async def test_the_first_bytes_are_asked_for_when_a_file_is_opened(
    quick_reader: ContentReader, film: VersionReference, data: bytes, sources: MemorySources, length: int
) -> None:
    """Once: what is read meanwhile waits for them."""
    sources.gate.clear()
    content = quick_reader.open(film)
    quick_reader.prepare(content)
    quick_reader.fetch_beginning(film)
    assert not quick_reader._tasks
    reading = [asyncio.create_task(quick_reader.read(content, 0, length)) for _ in range(2)]
    await until(lambda: bool(sources.fills))
    sources.gate.set()
    assert [bytes(got) for got in await asyncio.gather(*reading)] == [data[:length]] * 2
    assert sources.fills[0] == (0, 0, 2)
    assert all(first >= 2 for _, first, _ in sources.fills[1:])


async def test_as_much_is_fetched_before_as_the_last_program_read(
    quick_reader: ContentReader, names: MemoryNames, sources: MemorySources
) -> None:
    """Media servers look at the beginning of each file, `cp` reads on."""
    files = [names.get(names.make_file(b"%d" % number, pattern_bytes(number, MIB))) for number in range(6)]
    looked_at, fetched = files[:3], files[3:]
    for file, ahead, length, segments in zip(
        looked_at, fetched, [16 * KIB, 200 * KIB, 16 * KIB], [1, 2, 1], strict=True
    ):
        content = quick_reader.open(names.content(file))  # type: ignore[arg-type]
        for offset in range(0, length, 16 * KIB):
            await quick_reader.read(content, offset, 16 * KIB)
        quick_reader.close(content)
        await until(lambda: not quick_reader.is_fetching)
        sources.fills.clear()
        quick_reader.fetch_beginning(names.content(ahead))  # type: ignore[arg-type]
        await until(lambda: bool(sources.fills))
        assert sources.fills == [(0, 0, segments)]


async def test_an_unmount_does_not_wait_for_first_bytes(
    film: VersionReference, sources: MemorySources, observer: object, tmp_path: Path, short_way: None
) -> None:
    sources.gate.clear()
    settings = MountSettings(tmp_path)
    async with ContentReader(Sources(sources.open, sources.open_now), settings, observer) as reader:  # type: ignore[arg-type]
        reader.fetch_beginning(film)
        await until(lambda: bool(sources.fills))
    sources.gate.set()
    await until(lambda: not reader._short._fetching)


async def test_a_dozen_folders_can_be_copied_at_once(
    names: MemoryNames, sources: MemorySources, observer: object, tmp_path: Path, short_way: None
) -> None:
    """What was fetched ahead in one is still there when its turn comes."""
    files = [names.get(names.make_file(b"%d" % number, pattern_bytes(number, 130 * KIB))) for number in range(12 * 8)]
    references = [reference for file in files if isinstance(reference := names.content(file), VersionReference)]
    async with ContentReader(Sources(sources.open), MountSettings(tmp_path), observer) as reader:  # type: ignore[arg-type]
        for reference in references:
            reader.fetch_beginning(reference)
        await until(lambda: not reader._tasks)
        for number, reference in enumerate(references):
            assert bytes(await reader.read(reader.open(reference), 0, MIB)) == pattern_bytes(number, 130 * KIB)
    assert sources.filled_bytes == len(files) * 130 * KIB


async def test_a_random_read_fetches_its_segments_only(
    reader: ContentReader, film: VersionReference, data: bytes, sources: MemorySources
) -> None:
    content = reader.open(film)
    offset = 17 * MIB + 70_000
    assert bytes(await reader.read(content, offset, 4096)) == data[offset : offset + 4096]
    assert sources.filled_bytes == 64 * KIB


async def test_a_read_across_chunks_is_whole(reader: ContentReader, film: VersionReference, data: bytes) -> None:
    content = reader.open(film)
    offset = 8 * MIB - 300_000
    assert bytes(await reader.read(content, offset, MIB)) == data[offset : offset + MIB]


async def test_reads_at_and_beyond_the_end(reader: ContentReader, film: VersionReference, data: bytes) -> None:
    content = reader.open(film)
    assert bytes(await reader.read(content, SIZE - 10, 4096)) == data[-10:]
    assert await reader.read(content, SIZE, 4096) == b""
    assert await reader.read(content, SIZE + MIB, 4096) == b""


async def test_many_waiters_share_one_fetch(
    reader: ContentReader, film: VersionReference, sources: MemorySources, data: bytes
) -> None:
    content = reader.open(film)
    sources.gate.clear()
    reads = [asyncio.create_task(reader.read(content, 20 * MIB, 64 * KIB)) for _ in range(20)]
    await until(lambda: sources.fills)
    sources.gate.set()
    answers = await asyncio.gather(*reads)
    assert all(bytes(answer) == data[20 * MIB : 20 * MIB + 64 * KIB] for answer in answers)
    assert len(sources.fills) == 1
    assert sources.opened == 1


async def test_a_read_waits_for_its_segments_and_not_for_its_chunk(
    reader: ContentReader, film: VersionReference, sources: MemorySources, data: bytes
) -> None:
    """While one reader's fetch hangs, another part of the same chunk is read."""
    content = reader.open(film)
    await reader.read(content, 100, 10)
    sources.gate.clear()
    held = asyncio.create_task(reader.read(content, 5 * MIB, 64 * KIB))
    await until(lambda: (0, 80, 1) in sources.fills)
    assert bytes(await reader.read(content, 200, 10)) == data[200:210]
    assert not held.done()
    sources.gate.set()
    assert bytes(await held) == data[5 * MIB : 5 * MIB + 64 * KIB]


async def test_an_error_reaches_its_readers_and_is_not_remembered(
    reader: ContentReader, film: VersionReference, sources: MemorySources, data: bytes
) -> None:
    content = reader.open(film)
    sources.failure = Corrupt("a segment is not what its hash says")
    with pytest.raises(Corrupt):
        await reader.read(content, 0, 4096)
    sources.failure = None
    assert bytes(await reader.read(content, 0, 4096)) == data[:4096]


async def test_a_lost_segment_fails_only_the_reads_that_need_it(
    reader: ContentReader, film: VersionReference, sources: MemorySources, monkeypatch: pytest.MonkeyPatch
) -> None:
    def begin(chunk_index: int, first: int, count: int) -> None:
        if chunk_index == 1 and first <= 40 < first + count:
            raise Corrupt("the file is damaged")

    monkeypatch.setattr(sources, "begin", begin)
    content, failed = reader.open(film), []
    for offset in range(0, 16 * MIB, 64 * KIB):
        try:
            await reader.read(content, offset, 64 * KIB)
        except Corrupt:
            failed.append(offset)
    assert failed == [8 * MIB + 40 * 64 * KIB]


async def test_a_failed_fetch_ahead_is_tried_again_by_its_reader(
    reader: ContentReader, film: VersionReference, sources: MemorySources, data: bytes
) -> None:
    content = reader.open(film)
    await reader.read(content, 0, MIB)
    sources.failure = Unreachable("nobody is there")
    await reader.read(content, 0, MIB)  # there already; only fetching ahead fails now
    await reader.read(content, 64 * KIB, 64 * KIB)
    sources.failure = None
    assert bytes(await reader.read(content, MIB, MIB)) == data[MIB : 2 * MIB]


async def test_a_surprise_in_the_source_becomes_an_error_of_ours(
    reader: ContentReader, film: VersionReference, sources: MemorySources
) -> None:
    content = reader.open(film)
    sources.failure = ZeroDivisionError("surprise")
    with pytest.raises(Corrupt, match="surprise"):
        await reader.read(content, 0, 4096)


@pytest.mark.parametrize("has_disk_cache", [False, True])
async def test_a_surprise_ahead_of_readers_does_not_end_the_mount(
    film: VersionReference,
    data: bytes,
    sources: MemorySources,
    observer: object,
    short_way: None,
    tmp_path: Path,
    has_disk_cache: bool,
) -> None:
    settings = MountSettings(tmp_path, cache_folder=tmp_path if has_disk_cache else None)
    async with ContentReader(Sources(sources.open), settings, observer) as reader:  # type: ignore[arg-type]
        sources.failure = ZeroDivisionError("surprise")
        reader.fetch_edge(film)
        await until(lambda: observer.named("mount.unexpected") and not reader._tasks)  # type: ignore[attr-defined]
        sources.failure = None
        assert bytes(await reader.read(reader.open(film), 0, MIB)) == data[:MIB]


async def test_a_cache_smaller_than_its_readers_serves_them_all(
    reader: ContentReader, names: MemoryNames, sources: MemorySources
) -> None:
    """Twelve readers over three slots: everybody gets right bytes, nobody waits for ever."""
    files = {}
    for seed in range(12):
        reference = names.content(names.get(names.make_file(b"%d" % seed, pattern_bytes(seed, 9 * MIB))))
        assert isinstance(reference, VersionReference)
        files[seed] = reference

    async def play(reference: VersionReference) -> bytes:
        content = reader.open(reference)
        parts = [bytes(await reader.read(content, offset, MIB)) for offset in range(0, 9 * MIB, MIB)]
        reader.close(content)
        return b"".join(parts)

    async with asyncio.timeout(60):
        played = await asyncio.gather(*(play(reference) for reference in files.values()))
    for reference, got in zip(files.values(), played, strict=True):
        assert got == names.bytes_of[reference.version_id]


async def test_reading_ahead_ends_with_the_reader(
    reader: ContentReader, film: VersionReference, sources: MemorySources
) -> None:
    """Two MiB read in order: what is fetched beyond is no more than was read."""
    content = reader.open(film)
    for offset in range(0, 2 * MIB, 128 * KIB):
        await reader.read(content, offset, 128 * KIB)
    reader.close(content)
    await until(lambda: not reader.is_fetching)
    assert sources.filled_bytes <= 5 * MIB


async def test_on_a_thin_line_little_is_on_its_way(
    reader: ContentReader, film: VersionReference, sources: MemorySources, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A player that jumps waits for all of it."""
    monkeypatch.setattr(MemorySource, "ahead_bytes", MIB)
    content = reader.open(film)
    for offset in range(0, 4 * MIB, 256 * KIB):
        await reader.read(content, offset, 256 * KIB)
    await until(lambda: not reader.is_fetching)
    sources.gate.clear()
    sources.fills.clear()
    reading = asyncio.create_task(reader.read(content, 20 * MIB, 128 * KIB))
    await until(lambda: sources.fills)
    reader._fetches.fetch_ahead(content)
    assert 128 * KIB <= content.fetches.size_bytes <= MIB
    assert sources.fills[0] == (2, 4 * MIB // (64 * KIB), 2), "what is waited for comes first"
    sources.gate.set()
    await reading


async def test_a_large_read_on_a_thin_line_is_fetched_in_turns(
    reader: ContentReader, film: VersionReference, sources: MemorySources, monkeypatch: pytest.MonkeyPatch
) -> None:
    """More than the line carries would overflow a router's buffer."""
    monkeypatch.setattr(MemorySource, "ahead_bytes", 512 * KIB)
    content = reader.open(film)
    await reader.read(content, 0, 1)
    sources.gate.clear()
    sources.fills.clear()
    reading = asyncio.create_task(reader.read(content, 20 * MIB, 2 * MIB))
    await until(lambda: sources.fills)
    assert (len(sources.fills), content.fetches.size_bytes) == (4, 2 * MIB)
    elsewhere = asyncio.create_task(reader.read(content, 10 * MIB, 256 * KIB))
    await until(lambda: len(sources.fills) > 4)
    assert [chunk for chunk, _, _ in sources.fills[4:]] == [1, 1], "who jumps does not wait"
    sources.gate.set()
    assert (len(await reading), len(await elsewhere)) == (2 * MIB, 256 * KIB)
    assert [first for chunk, first, _ in sources.fills if chunk == 2][:16] == list(range(64, 96, 2))


async def test_fetches_wait_their_turn_for_as_long_as_the_line_delivers(
    reader: ContentReader, film: VersionReference, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All of them together take twice as long as a fetch waits behind one that hangs."""
    monkeypatch.setattr(MemorySource, "ahead_bytes", 256 * KIB)
    monkeypatch.setattr("collective.mount.read.queues.TURN_SECONDS", 0.4)
    content = reader.open(film)
    await reader.read(content, 0, 1)
    line, fill, under_way = asyncio.Lock(), MemorySource.fill, [0]

    async def over_the_line(*arguments: object) -> None:
        under_way.append(under_way[-1] + 1)
        async with line:
            await asyncio.sleep(0.05)
        under_way.append(under_way[-1] - 1)
        await fill(*arguments)

    monkeypatch.setattr(MemorySource, "fill", over_the_line)
    await reader.read(content, 20 * MIB, 2 * MIB)
    assert max(under_way) == 2


async def test_a_fetch_that_hangs_holds_up_others_for_a_moment_only(
    reader: ContentReader, film: VersionReference, sources: MemorySources, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(MemorySource, "ahead_bytes", 512 * KIB)
    monkeypatch.setattr("collective.mount.read.queues.TURN_SECONDS", 0.01)
    content = reader.open(film)
    await reader.read(content, 0, 1)
    sources.gate.clear()
    sources.fills.clear()
    reading = asyncio.create_task(reader.read(content, 20 * MIB, 2 * MIB))
    await until(lambda: len(sources.fills) == 16)
    sources.gate.set()
    await reading


async def test_what_is_known_of_a_content_outlives_its_last_close(
    reader: ContentReader, film: VersionReference, sources: MemorySources
) -> None:
    for offset in range(0, 4 * MIB, 256 * KIB):
        content = reader.open(film)
        await reader.read(content, offset, 256 * KIB)
        reader.close(content)
    assert sources.opened == 1
    assert reader.statistics.waited <= 8
    assert content.readahead.streams[0].window == 4 * MIB


async def test_idle_contents_are_forgotten_and_their_sources_freed(
    names: MemoryNames, sources: MemorySources, observer: object, tmp_path: object
) -> None:
    settings = MountSettings(tmp_path, cache_size_bytes=16 * MIB, idle_contents=2)  # type: ignore[arg-type]
    async with ContentReader(Sources(sources.open), settings, observer) as reader:  # type: ignore[arg-type]
        alive = weakref.WeakSet()
        for seed in range(5):
            reference = names.content(names.get(names.make_file(b"%d" % seed, pattern_bytes(seed, 10_000))))
            content = reader.open(reference)  # type: ignore[arg-type]
            await reader.read(content, 0, 10)
            await until(lambda: not reader.is_fetching)
            reader.close(content)
            alive.add(content.source)
        await until(lambda: len(alive) == 2)


async def test_the_deadline_ends_a_read_that_nobody_answers(
    film: VersionReference, sources: MemorySources, observer: object, tmp_path: object
) -> None:
    settings = MountSettings(tmp_path, cache_size_bytes=16 * MIB, deadline_seconds=0.05, away_seconds=0.1)
    sources.gate.clear()
    async with ContentReader(Sources(sources.open), settings, observer) as reader:  # type: ignore[arg-type]
        content = reader.open(film)
        with pytest.raises(Unreachable):
            await reader.read(content, 0, 4096)
        await until(lambda: not reader.is_fetching)
        sources.gate.set()
        assert len(await reader.read(content, 0, 4096)) == 4096


def test_a_read_outlasts_the_deadline_while_a_thin_line_delivers(
    film: VersionReference, sources: MemorySources, observer: object, tmp_path: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    line, fill, asked = asyncio.Lock(), MemorySource.fill, []

    async def slowly(source: MemorySource, chunk: int, first: int, count: int, out: memoryview) -> None:
        asked.append((chunk, first))
        async with line:
            await asyncio.sleep(5)
        await fill(source, chunk, first, count, out)

    async def read() -> None:
        async with ContentReader(Sources(sources.open), MountSettings(tmp_path), observer) as reader:
            assert len(await reader.read(reader.open(film), 0, MIB)) == MIB

    for name, value in {"fill": slowly, "distant_home": "alice", "ahead_bytes": MIB}.items():
        monkeypatch.setattr(MemorySource, name, value)
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(read())
    assert len(asked) == len(set(asked)) >= 8


async def test_a_home_that_hangs_is_waited_for_beyond_the_deadline(
    film: VersionReference, sources: MemorySources, observer: object, tmp_path: object
) -> None:
    settings = MountSettings(tmp_path, cache_size_bytes=16 * MIB, deadline_seconds=0.05)
    sources.gate.clear()
    async with ContentReader(Sources(sources.open), settings, observer) as reader:
        reading = asyncio.create_task(reader.read(reader.open(film), 0, 4096))
        await until(lambda: len(sources.fills) >= 3 or reading.done())
        sources.gate.set()
        assert len(await reading) == 4096


async def test_leaving_breaks_off_what_is_under_way(
    film: VersionReference, sources: MemorySources, observer: object, tmp_path: object
) -> None:
    settings = MountSettings(tmp_path, cache_size_bytes=16 * MIB)  # type: ignore[arg-type]
    sources.gate.clear()
    async with ContentReader(Sources(sources.open), settings, observer) as reader:  # type: ignore[arg-type]
        reads = [asyncio.create_task(reader.read(reader.open(film), place, 4096)) for place in (0, 20 * MIB)]
        await until(lambda: len(sources.fills) >= 2)
    outcomes = await asyncio.gather(*reads, return_exceptions=True)
    assert all(isinstance(outcome, Unreachable) for outcome in outcomes)


async def test_a_holder_that_is_back_in_a_moment_costs_a_pause(
    reader: ContentReader, film: VersionReference, sources: MemorySources, data: bytes
) -> None:
    """The read meets nobody, waits, and gets its bytes; nothing of that is told."""
    sources.failure = Unreachable("the node is starting")
    read = asyncio.create_task(reader.read(reader.open(film), 5, 4096))
    await until(lambda: len(sources.fills) >= 2)  # it asked again by itself
    assert not read.done()
    sources.failure = None
    assert bytes(await read) == data[5 : 5 + 4096]


async def test_what_is_gone_for_long_is_told_once_and_then_answers_at_once(
    film: VersionReference, sources: MemorySources, observer: object, tmp_path: Path
) -> None:
    """A read ends when its time to wait is over, with a line that says what and why; the next does not wait again; when
    the holder is there all is well."""
    sources.failure = Unreachable("alice is away")
    settings = MountSettings(tmp_path, cache_size_bytes=16 * MIB, away_seconds=0.5)
    async with ContentReader(Sources(sources.open), settings, observer) as reader:  # type: ignore[arg-type]
        content = reader.open(film)
        with pytest.raises(Unreachable, match="alice is away"):
            await reader.read(content, 0, 4096)
        (told,) = observer.named("mount.read_failed")  # type: ignore[attr-defined]
        assert (told["content"], told["reason"]) == (film.version_id.hex(), "alice is away")
        tried = sources.fills.count((0, 0, 1))
        assert tried > 2
        with pytest.raises(Unreachable):
            await reader.read(content, 0, 4096)
        assert sources.fills.count((0, 0, 1)) == tried + 1, "one look, no more"
        sources.failure = None
        assert len(await reader.read(content, 0, 4096)) == 4096


async def test_all_who_watch_a_film_wait_for_its_home(
    reader: ContentReader, film: VersionReference, sources: MemorySources, data: bytes
) -> None:
    """Each at another place, and the kernel reads ahead of each."""
    content = reader.open(film)
    sources.failure = Unreachable("the home restarts")
    places = [start + ahead for start in (0, 12 * MIB, 24 * MIB) for ahead in (0, MIB, 2 * MIB, 3 * MIB)]
    reads = {place: asyncio.create_task(reader.read(content, place, MIB)) for place in places}
    await until(lambda: sum(read.done() for read in reads.values()) >= 6)
    sources.failure = None
    for start in (0, 12 * MIB, 24 * MIB):
        assert bytes(await reads[start]) == data[start : start + MIB]
    await asyncio.wait(reads.values())
    assert sum(read.exception() is None for read in reads.values()) == 6


async def test_few_reads_wait_and_those_of_other_files_go_on(
    reader: ContentReader, names: MemoryNames, film: VersionReference, sources: MemorySources
) -> None:
    """Of many reads of one program two wait, the others are told now; another file is read meanwhile; leaving ends
    those that wait."""
    small = names.content(names.get(names.make_file(b"other", pattern_bytes(9, MIB))))
    assert isinstance(small, VersionReference)
    sources.failure = Unreachable("the node is starting")
    content = reader.open(film)
    reads = [asyncio.create_task(reader.read(content, 4096 * place, 4096)) for place in range(10)]
    await until(lambda: sum(read.done() for read in reads) == 8)
    sources.failure = None
    other = reader.open(small)
    assert bytes(await reader.read(other, 0, 4096)) == names.bytes_of[small.version_id][:4096]
    outcomes = await asyncio.gather(*reads, return_exceptions=True)
    assert sum(isinstance(outcome, Unreachable) for outcome in outcomes) == 8
    sources.failure = Unreachable("again")
    waiting = asyncio.create_task(reader.read(content, 30 * MIB, 4096))
    await until(lambda: any(stream.waiting for stream in content.readahead.streams))
    await reader.shut()
    with pytest.raises(Unreachable):
        await waiting


async def test_the_next_episode_is_fetched_in_steps_on_a_thin_line(
    film: VersionReference, sources: MemorySources, observer: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The one that plays waits behind each of them."""
    monkeypatch.setattr(MemorySource, "ahead_bytes", 256 * KIB)
    settings = MountSettings(tmp_path, cache_folder=tmp_path)
    async with ContentReader(Sources(sources.open), settings, observer) as reader:  # type: ignore[arg-type]
        reader.fetch_edge(film)
        await until(lambda: sources.filled_bytes == 4 * MIB)
    assert {count for _, _, count in sources.fills} == {2}


async def test_readers_keep_their_cache_beside_those_of_a_silent_home(
    reader: ContentReader,
    film: VersionReference,
    names: MemoryNames,
    sources: MemorySources,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    real, back, size = MemorySource.fill, asyncio.Event(), 12 * MIB

    async def fill(source: MemorySource, *arguments) -> None:
        if len(source._data) == SIZE:
            await back.wait()
        await real(source, *arguments)

    monkeypatch.setattr(MemorySource, "fill", fill)
    monkeypatch.setattr("collective.mount.read.fetches.SLOW_SECONDS", 0.01)
    waiting = asyncio.gather(*(reader.read(reader.open(film), at, 1) for at in range(MIB, SIZE, 2 * MIB)))
    await until(lambda: reader._fetches.count == 20)
    inos = [names.make_file(b"%d" % seed, pattern_bytes(seed, size)) for seed in (2, 3)]
    others = [reader.open(names.content(names.get(ino))) for ino in inos]
    for offset in range(0, size, 128 * KIB):
        for content in others:
            await reader.read(content, offset, 128 * KIB)
    assert sources.filled_bytes < 3 * size
    back.set()
    await waiting


async def test_a_fetch_that_ends_costs_one_look_at_each_waiting_reader(
    reader: ContentReader, names: MemoryNames, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a look at each pair of them, the readers of a silent home take all of the mount's processor time."""
    back, home, count = asyncio.Event(), PropertyMock(return_value="alice"), 30
    monkeypatch.setattr(MemorySource, "fill", lambda *_: back.wait())
    monkeypatch.setattr(MemorySource, "home", home)
    monkeypatch.setattr("collective.mount.read.fetches.SLOW_SECONDS", 0.0)
    inos = [names.make_file(b"%d" % seed, pattern_bytes(seed, MIB)) for seed in range(count)]
    contents = [reader.open(names.content(names.get(ino))) for ino in inos]
    for content in contents:
        content.readahead.expect(0, MIB, asyncio.get_running_loop().time())
    waiting = asyncio.gather(*(reader.read(content, 0, 256 * KIB) for content in contents))
    await until(lambda: len(reader._fetches._deferred) > count // 2)
    home.reset_mock()
    reader._fetches._resume_read_ahead(contents[0], failed=True)
    looks = home.call_count
    back.set()
    await waiting
    assert looks < 3 * count
