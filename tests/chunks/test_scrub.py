"""Scrubbing: every chunk is read in turn, no faster than allowed, and what is broken is told and set aside."""

import asyncio
import errno
import shutil
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.clocks import ManualClock

from collective.chunks import ChunkStore, EncryptedChunk, Scrubber
from collective.chunks.disk import Disk
from collective.core.observe import SILENT
from collective.daemon import node

MakeChunk = Callable[[int, int], EncryptedChunk]


@pytest.fixture
def check(store: ChunkStore, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Counts the chunks that the store is asked to check."""
    counting = Mock(wraps=store.check)
    monkeypatch.setattr(store, "check", counting)
    return counting


async def filled(store: ChunkStore, make_chunk: MakeChunk, count: int) -> list[EncryptedChunk]:
    chunks = sorted((make_chunk(seed, 984) for seed in range(count)), key=lambda chunk: chunk.id)
    await asyncio.gather(*(store.put(chunk.id, chunk.encrypted) for chunk in chunks))
    return chunks


def path_of(store: ChunkStore, chunk: EncryptedChunk) -> Path:
    name = f"{chunk.id.hex()}-{len(chunk.encrypted)}"
    return store.backend.directory / "chunks" / name[:2] / name


async def test_a_walk_reads_every_chunk_once_at_the_rate_and_begins_again(
    store: ChunkStore, check: Mock, make_chunk: MakeChunk
) -> None:
    chunks = await filled(store, make_chunk, 10)  # of 1,000 encrypted bytes
    scrubber = Scrubber(store, bytes_per_second=2000)
    checked = []
    for second in range(8):
        assert scrubber.tick(float(second)) == []
        checked.append(check.call_count)
    assert checked == [0, 2, 4, 6, 8, 10, 10, 14]  # the tick that met the end saved its allowance
    assert [call.args[0] for call in check.call_args_list] == [chunk.id for chunk in chunks + chunks[:4]]


async def test_a_long_pause_is_not_caught_up_with_and_a_tick_is_bounded(
    store: ChunkStore, check: Mock, make_chunk: MakeChunk
) -> None:
    await filled(store, make_chunk, 30)
    scrubber = Scrubber(store, bytes_per_second=1500)
    scrubber.tick(0.0)
    scrubber.tick(86400.0, limit=4)
    assert check.call_count == 4
    scrubber.tick(86400.0)
    assert check.call_count == 15


async def test_the_walk_goes_on_where_it_stood_before_a_restart(
    store: ChunkStore, check: Mock, make_chunk: MakeChunk
) -> None:
    chunks = await filled(store, make_chunk, 10)
    scrubber = Scrubber(store, bytes_per_second=1000, position=chunks[6].id)
    for second in range(4):
        scrubber.tick(float(second))
    assert (check.call_count, scrubber.position) == (3, chunks[9].id)


def monthly(store: ChunkStore) -> Scrubber:
    return Scrubber(store, node.SCRUB_BYTES_PER_SECOND, node.SCRUB_ROUND_SECONDS)


async def test_a_node_that_is_stopped_after_each_chunk_checks_all_of_them(
    store: ChunkStore, check: Mock, make_chunk: MakeChunk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    chunks, clock = await filled(store, make_chunk, 3), ManualClock()

    async def until_stopped(seconds: float) -> None:
        clock.advance(seconds)
        if check.call_count > started_with:
            raise asyncio.CancelledError

    monkeypatch.setattr(node, "sleep_about", until_stopped)
    monkeypatch.setattr(node, "SCRUB_CHUNKS", 1)
    for _ in chunks:
        started_with = check.call_count
        with pytest.raises(asyncio.CancelledError):
            await node._scrub(monthly(store), tmp_path / "node-01.checked", clock, SILENT)
    assert [call.args[0] for call in check.call_args_list] == [chunk.id for chunk in chunks]


async def test_a_disk_is_read_once_a_month_whatever_the_restarts_and_when_its_note_is_removed(
    store: ChunkStore, check: Mock, make_chunk: MakeChunk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await filled(store, make_chunk, 3)
    clock, note, finished = ManualClock(), tmp_path / "node-01.checked", []

    async def rounds_after(days: int) -> float:
        """Of all runs, when the node has run so much longer."""
        end = clock.monotonic() + days * 86400

        async def half_a_day(seconds: float) -> None:
            if clock.monotonic() >= end:
                raise asyncio.CancelledError
            clock.advance(43200)

        monkeypatch.setattr(node, "sleep_about", half_a_day)
        with pytest.raises(asyncio.CancelledError):
            await node._scrub(scrubber := monthly(store), note, clock, SILENT)
        finished.append(scrubber.state().finished_at)
        return check.call_count / 3

    assert [await rounds_after(days) for days in (10, 10, 10, 2, 20)] == [1, 1, 1, 2, 2]
    assert 0 < finished[0] == finished[2] < finished[3] == finished[4]
    note.unlink()
    assert await rounds_after(2) == 3


async def test_a_round_that_is_asked_for_just_before_a_stop_begins_at_the_next_start(
    store: ChunkStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (note := tmp_path / "node-01.checked").write_text(" 86400")

    async def ask_and_stop(seconds: float) -> None:
        note.unlink()
        raise asyncio.CancelledError

    monkeypatch.setattr(node, "sleep_about", ask_and_stop)
    with pytest.raises(asyncio.CancelledError):
        await node._scrub(monthly(store), note, ManualClock(), SILENT)
    assert note.read_text() == " 0 0"


async def test_chunks_of_a_disk_that_is_away_keep_their_turn(
    store: ChunkStore, check: Mock, make_chunk: MakeChunk
) -> None:
    await filled(store, make_chunk, 3)
    scrubber, away = Scrubber(store, bytes_per_second=1e9), store.backend.directory.with_name("away")
    scrubber.tick(0.0)
    store.backend.directory.rename(away)
    assert (scrubber.tick(1.0), check.call_count) == ([], 0)
    away.rename(store.backend.directory)
    assert (scrubber.tick(2.0), check.call_count) == ([], 3)


async def test_chunks_keep_their_turn_while_no_descriptor_is_free(
    store: ChunkStore, check: Mock, make_chunk: MakeChunk, monkeypatch: pytest.MonkeyPatch
) -> None:
    await filled(store, make_chunk, 3)
    scrubber = Scrubber(store, bytes_per_second=1e9, round_seconds=86400.0)
    scrubber.tick(0.0)
    with monkeypatch.context() as shortage:
        shortage.setattr(Disk, "reading", Mock(side_effect=OSError(errno.EMFILE, "")))
        assert scrubber.tick(1.0) == []
    check.reset_mock()
    assert (scrubber.tick(2.0), check.call_count) == ([], 3)


async def test_broken_short_and_missing_chunks_are_told_and_set_aside(
    store: ChunkStore, check: Mock, make_chunk: MakeChunk
) -> None:
    chunks = await filled(store, make_chunk, 10)
    flipped, short, missing = chunks[1], chunks[4], chunks[9]
    content = bytearray(path_of(store, flipped).read_bytes())
    content[500] ^= 4
    path_of(store, flipped).write_bytes(content)
    path_of(store, short).write_bytes(content[:100])
    path_of(store, missing).unlink()
    scrubber = Scrubber(store, bytes_per_second=1e9)
    scrubber.tick(0.0)
    findings = scrubber.tick(1.0)
    assert [finding.chunk_id for finding in findings] == [flipped.id, short.id, missing.id]
    assert not any(store.has(finding.chunk_id) for finding in findings)
    assert check.call_count == 10
    assert store.status().chunk_count == 7
    for chunk in (flipped, short, missing):
        assert await store.put(chunk.id, chunk.encrypted) is False
    assert scrubber.tick(2.0) == []


async def test_a_broken_chunk_that_the_disk_does_not_let_go_is_a_finding_and_the_walk_goes_on(
    store: ChunkStore, check: Mock, make_chunk: MakeChunk, monkeypatch: pytest.MonkeyPatch
) -> None:
    chunks = await filled(store, make_chunk, 3)
    path_of(store, chunks[0]).write_bytes(b"short")

    def refuse(self: Disk, id_: bytes, size_bytes: int, reason: str) -> bool:
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(Disk, "set_aside", refuse)
    scrubber = Scrubber(store, bytes_per_second=1e9)
    scrubber.tick(0.0)
    findings = scrubber.tick(1.0)
    assert [finding.chunk_id for finding in findings] == [chunks[0].id]
    assert check.call_count == 3
    assert store.has(chunks[0].id)


async def test_a_broken_chunk_is_missing_also_when_its_reason_finds_no_room(
    store: ChunkStore, make_chunk: MakeChunk, monkeypatch: pytest.MonkeyPatch
) -> None:
    (chunk,) = await filled(store, make_chunk, 1)
    path_of(store, chunk).write_bytes(b"short")
    monkeypatch.setattr("os.fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    store.set_aside_broken([chunk.id])
    assert not store.has(chunk.id)
    assert store.missing(b"", 10) == [chunk.id]


async def test_a_put_leaves_an_intact_chunk_that_is_a_link(store: ChunkStore, make_chunk: MakeChunk) -> None:
    """It may be the last copy, and the disk too full for another."""
    (chunk,) = await filled(store, make_chunk, 1)
    path = path_of(store, chunk)
    path.rename(store.backend.directory / "moved")
    path.symlink_to("../../moved")
    store.set_aside_broken([chunk.id])
    assert store.read_hashes(chunk.id) == chunk.hashes


async def test_the_quarantine_may_be_emptied_by_removing_its_folder(store: ChunkStore, make_chunk: MakeChunk) -> None:
    for chunk in await filled(store, make_chunk, 2):
        store.quarantine(chunk.id, "broken")
        assert store.status().quarantined_count == 1
        shutil.rmtree(store.backend.directory / "quarantine")
        assert store.status().quarantined_count == 0
