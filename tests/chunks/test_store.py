"""A disk of chunks: what was put is there, whole, after any opening; what is broken is never given out as good."""

import asyncio
import errno
import json
import os
import shutil
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from unittest.mock import DEFAULT, patch

import pytest

from collective.chunks import ChunkStore, EncryptedChunk, derive_chunk_key, encrypt_chunk, hash_segments
from collective.chunks.chunk_file import read_trailer
from collective.core.disk_errors import disk_error
from collective.core.errors import Corrupt, Full, Misconfigured, NotFound, Unreachable
from collective.core.layout import ENCRYPTED_SEGMENT_BYTES, MAX_ENCRYPTED_CHUNK_BYTES, SEGMENT_BYTES

MakeChunk = Callable[[int, int], EncryptedChunk]


def path_of(store: ChunkStore, chunk: EncryptedChunk) -> Path:
    name = f"{chunk.id.hex()}-{len(chunk.encrypted)}"
    return store.backend.directory / "chunks" / name[:2] / name


def read_all(store: ChunkStore, id_: bytes) -> bytes:
    """All the encrypted bytes, checked against the list and the id as a reader does."""
    hashes = store.read_hashes(id_)
    out = memoryview(bytearray(store.size_of(id_)))
    got = store.read_segments(id_, 0, len(hashes) // 32, out)
    if hash_segments(got) != hashes:
        raise Corrupt("a reader would see it")
    return bytes(got)


async def test_what_is_put_is_there_also_after_the_next_opening(tmp_path: Path, make_chunk: MakeChunk) -> None:
    chunks = [make_chunk(seed, size) for seed, size in enumerate((1, 300, SEGMENT_BYTES, 3 * SEGMENT_BYTES + 7))]
    store = ChunkStore.open(tmp_path / "disk", capacity_bytes=1 << 30)
    assert await asyncio.gather(*(store.put(chunk.id, chunk.encrypted) for chunk in chunks)) == [False] * 4
    assert await store.put(chunks[0].id, chunks[0].encrypted) is True
    marker = store.backend.marker
    await store.close()
    again = ChunkStore.open(tmp_path / "disk", capacity_bytes=1 << 30, expected_marker=marker)
    for chunk in chunks:
        assert again.has(chunk.id)
        assert read_all(again, chunk.id) == chunk.encrypted
    assert again.status().chunk_count == 4
    assert again.status().used_bytes == sum(len(chunk.encrypted) for chunk in chunks)
    await again.close()


async def test_a_file_that_was_moved_away_is_missing_until_it_is_back(
    store: ChunkStore, make_chunk: MakeChunk, tmp_path: Path
) -> None:
    chunk = make_chunk(1, 300)
    await store.put(chunk.id, chunk.encrypted)
    store.look()
    away = path_of(store, chunk).rename(tmp_path / "away")
    store.look()
    assert store.missing(b"", 10) == [chunk.id]
    away.rename(path_of(store, chunk))
    store.look()
    assert store.missing(b"", 10) == []
    store.check(chunk.id)


async def test_a_chunk_folder_that_was_removed_is_filled_again(store: ChunkStore, make_chunk: MakeChunk) -> None:
    chunk = make_chunk(1, 300)
    await store.put(chunk.id, chunk.encrypted)
    read_all(store, chunk.id)
    os.truncate(path_of(store, chunk), 0)  # shows if the file that is open is read again
    shutil.rmtree(store.backend.directory / "chunks")
    store.look()
    assert await store.put(chunk.id, chunk.encrypted) is False
    assert read_all(store, chunk.id) == chunk.encrypted


async def test_changed_folders_are_listed_in_turns(store: ChunkStore, make_chunk: MakeChunk) -> None:
    first, last = sorted((make_chunk(seed, 300) for seed in (1, 2)), key=lambda chunk: chunk.id)
    await store.put_many([(chunk.id, chunk.encrypted) for chunk in (first, last)])
    path_of(store, last).unlink()
    with patch("collective.chunks.store.LISTED_PER_LOOK", 1):
        store.look()
        assert store.has(last.id)
        path_of(store, first).parent.touch()
        store.look()
        assert not store.has(last.id)


async def test_a_disk_that_went_away_is_named_and_noticed_when_it_is_back(store: ChunkStore, tmp_path: Path) -> None:
    """Another file system shows in the folder meanwhile; back under the same name it is another opening's."""
    marker = store.backend.directory / "collective-disk"
    words = marker.read_text()
    marker.rename(tmp_path / "away")
    with pytest.raises(Misconfigured, match="not mounted any more"):
        store.status()
    store.look()
    marker.write_text("another disk")
    with pytest.raises(Misconfigured, match="was swapped"):
        store.look()
    marker.write_text(words)
    with pytest.raises(Misconfigured, match="was away and is back"):
        store.look()
    marker.unlink()
    (tmp_path / "away").rename(marker)
    assert store.status().free_bytes


async def test_a_disk_without_inodes_is_full_and_says_why(store: ChunkStore, monkeypatch: pytest.MonkeyPatch) -> None:
    real = os.statvfs(store.backend.directory)
    none_left = os.statvfs_result((*real[:5], 200, 0, 0, *real[8:]))
    monkeypatch.setattr(os, "statvfs", lambda path: none_left)
    assert (store.status().free_bytes, store.status().lacks_inodes) == (0, True)
    missing = OSError(errno.ENOSPC, "No space left on device", str(store.backend.directory / "tmp" / "new"))
    assert "inodes" in disk_error(missing, "a chunk cannot be written").message


async def test_any_run_of_segments_is_read_into_the_callers_buffer(store: ChunkStore, make_chunk: MakeChunk) -> None:
    chunk = make_chunk(1, 5 * SEGMENT_BYTES + 100)
    await store.put(chunk.id, chunk.encrypted)
    out = memoryview(bytearray(6 * ENCRYPTED_SEGMENT_BYTES))
    for first, count in ((0, 1), (2, 3), (5, 1), (4, 100)):
        got = store.read_segments(chunk.id, first, count, out)
        start = first * ENCRYPTED_SEGMENT_BYTES
        assert got == chunk.encrypted[start : start + count * ENCRYPTED_SEGMENT_BYTES]
    for first, count in ((6, 1), (0, 0), (-1, 2), (2**32, 1)):
        with pytest.raises(NotFound):
            store.read_segments(chunk.id, first, count, out)
    with pytest.raises(ValueError, match="room"):
        store.read_segments(chunk.id, 0, 2, out[:ENCRYPTED_SEGMENT_BYTES])
    assert store.has(chunk.id)  # a caller's mistake sets nothing aside


async def test_bytes_that_are_not_the_ids_are_refused_and_nothing_stays(
    store: ChunkStore, make_chunk: MakeChunk
) -> None:
    chunk, other = make_chunk(1, 1000), make_chunk(2, 1000)
    for id_, encrypted in (
        (chunk.id, other.encrypted),
        (chunk.id, chunk.encrypted[:-1]),
        (chunk.id, b""),
        (chunk.id[:31], chunk.encrypted),
        (chunk.id, bytes(MAX_ENCRYPTED_CHUNK_BYTES + 1)),
    ):
        with pytest.raises(Corrupt):
            await store.put(id_, encrypted)
    assert not store.has(chunk.id)
    assert list((store.backend.directory / "tmp").iterdir()) == []
    assert await store.put(chunk.id, chunk.encrypted) is False


async def test_what_is_not_here_is_not_found(store: ChunkStore) -> None:
    for id_ in (bytes(32), b"", b"short"):
        assert not store.has(id_)
        with pytest.raises(NotFound):
            store.size_of(id_)
        with pytest.raises(NotFound):
            store.read_hashes(id_)


async def test_every_flipped_byte_of_a_stored_file_is_found_and_the_chunk_can_be_fetched_again(
    store: ChunkStore, make_chunk: MakeChunk
) -> None:
    chunk = make_chunk(3, 60)
    path = path_of(store, chunk)
    file_bytes = len(chunk.encrypted) + 1 + len(chunk.hashes)
    for at in range(file_bytes):
        assert await store.put(chunk.id, chunk.encrypted) is False
        content = bytearray(path.read_bytes())
        assert len(content) == file_bytes
        content[at] ^= 0x10
        path.write_bytes(content)
        with pytest.raises(Corrupt):
            read_all(store, chunk.id)
        if store.has(chunk.id):  # a broken segment is for the reader or the scrub to see, a broken trailer is seen
            with pytest.raises(Corrupt):
                store.check(chunk.id)
        assert not store.has(chunk.id)
        assert not path.exists()
    assert store.status().quarantined_count == file_bytes
    assert (
        len(list((store.backend.directory / "quarantine").iterdir())) == file_bytes + 1
    )  # every one is kept, and the log
    assert await store.put(chunk.id, chunk.encrypted) is False
    store.check(chunk.id)


async def test_a_file_cut_short_or_gone_is_told_as_corrupt_with_its_reason(
    store: ChunkStore, make_chunk: MakeChunk
) -> None:
    chunk = make_chunk(4, 2 * SEGMENT_BYTES)
    out = memoryview(bytearray(2 * ENCRYPTED_SEGMENT_BYTES))
    for length in (0, 100, ENCRYPTED_SEGMENT_BYTES + 5):
        await store.put(chunk.id, chunk.encrypted)
        with path_of(store, chunk).open("r+b") as file:
            file.truncate(length)
        with pytest.raises(Corrupt):
            store.read_segments(chunk.id, 0, 2, out)
        assert not store.has(chunk.id)
    await store.put(chunk.id, chunk.encrypted)
    path_of(store, chunk).unlink()
    with pytest.raises(Corrupt):
        store.read_hashes(chunk.id)
    assert not store.has(chunk.id)
    lines = (store.backend.directory / "quarantine" / "reasons.jsonl").read_text().splitlines()
    reasons = [json.loads(line)["reason"] for line in lines]
    assert [reason.split(" at ")[0] for reason in reasons[:3]] == ["the file ends"] * 3
    assert reasons[3] == "the file is gone"
    assert store.status().quarantined_count == 3


async def test_the_check_finds_a_file_that_was_replaced_while_open(store: ChunkStore, make_chunk: MakeChunk) -> None:
    chunk, other = make_chunk(1, 100), make_chunk(2, 100)
    await store.put_many([(one.id, one.encrypted) for one in (chunk, other)])
    store.read_hashes(chunk.id)
    path_of(store, other).rename(path_of(store, chunk))
    with pytest.raises(Corrupt):
        store.check(chunk.id)
    assert not store.has(chunk.id)


@pytest.mark.parametrize(
    ("flips", "intact"),
    [([5], [1, 2]), ([-1], [0, 1, 2]), ([5, ENCRYPTED_SEGMENT_BYTES], [0, 1, 2])],
    ids=["a segment", "the trailer", "two files"],
)
async def test_what_is_intact_of_a_broken_chunk_is_salvaged_also_after_a_restart(
    tmp_path: Path, make_chunk: MakeChunk, flips: list[int], intact: list[int]
) -> None:
    chunk, store = make_chunk(1, 3 * SEGMENT_BYTES - 1), ChunkStore.open(tmp_path, capacity_bytes=1 << 30)
    for at in flips:
        await store.put(chunk.id, chunk.encrypted)
        content = bytearray(path_of(store, chunk).read_bytes())
        content[at] ^= 1
        path_of(store, chunk).write_bytes(content)
        store.set_aside_broken([chunk.id])
    await store.close()
    store = ChunkStore.open(tmp_path, capacity_bytes=1 << 30)
    found = {number: one for number in range(4) if (one := store.salvage(chunk.id, number))}
    assert [*found] == intact
    for number, one in found.items():
        encrypted = chunk.encrypted[number * ENCRYPTED_SEGMENT_BYTES :][:ENCRYPTED_SEGMENT_BYTES]
        assert one == (encrypted, chunk.hashes, len(chunk.encrypted))
    assert not store.has(chunk.id)
    await store.close()


async def test_a_quarantined_chunk_is_not_back_after_the_next_opening(tmp_path: Path, make_chunk: MakeChunk) -> None:
    chunk = make_chunk(5, 100)
    store = ChunkStore.open(tmp_path, capacity_bytes=1 << 30)
    await store.put(chunk.id, chunk.encrypted)
    store.quarantine(chunk.id, "a peer says so")
    store.quarantine(chunk.id, "and says it again")
    await store.close()
    again = ChunkStore.open(tmp_path, capacity_bytes=1 << 30)
    assert not again.has(chunk.id)
    assert again.status().quarantined_count == 1
    for path in (tmp_path / "quarantine").iterdir():  # its owner has looked at the disk
        path.unlink()
    assert again.status().quarantined_count == 0
    await again.put(chunk.id, chunk.encrypted)
    again.quarantine(chunk.id, "broken again")
    assert again.status().quarantined_count == 1
    await again.close()


async def test_a_pledge_used_up_is_told_early_with_figures(tmp_path: Path, make_chunk: MakeChunk) -> None:
    chunks = [make_chunk(seed, 1000) for seed in range(3)]
    store = ChunkStore.open(tmp_path, capacity_bytes=2 * len(chunks[0].encrypted))
    await asyncio.gather(*(store.put(chunk.id, chunk.encrypted) for chunk in chunks[:2]))
    with pytest.raises(Full, match=r"the storage is full: 1.02 kB wanted, nothing is free"):
        await store.put(chunks[2].id, chunks[2].encrypted)
    assert await store.put(chunks[0].id, chunks[0].encrypted) is True  # what is here already needs no room
    await store.close()


async def test_puts_at_once_do_not_overrun_the_pledge_together(tmp_path: Path, make_chunk: MakeChunk) -> None:
    chunks = [make_chunk(seed, 1000) for seed in range(40)]
    store = ChunkStore.open(tmp_path, capacity_bytes=10 * len(chunks[0].encrypted))
    answers = await asyncio.gather(*(store.put(chunk.id, chunk.encrypted) for chunk in chunks), return_exceptions=True)
    assert sum(answer is False for answer in answers) == 10
    assert all(isinstance(answer, Full) for answer in answers if answer is not False)
    assert store.status().free_bytes == 0
    await store.close()


async def test_the_reserve_of_the_file_system_is_kept(tmp_path: Path, make_chunk: MakeChunk) -> None:
    store = ChunkStore.open(tmp_path, capacity_bytes=1 << 60, reserve_bytes=1 << 60)
    chunk = make_chunk(1, 10)
    with pytest.raises(Full):
        await store.put(chunk.id, chunk.encrypted)
    await store.close()


async def test_many_writers_of_one_chunk_make_one_file(store: ChunkStore, make_chunk: MakeChunk) -> None:
    chunk = make_chunk(6, 200_000)
    answers = await asyncio.gather(*(store.put(chunk.id, chunk.encrypted) for _ in range(20)))
    assert sorted(answers) == [False] + [True] * 19
    assert store.status().chunk_count == 1


class Gate:
    """Holds the hashing of a put until it is opened."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.reached = threading.Event()
        self.open = threading.Event()
        monkeypatch.setattr("collective.chunks.store.hash_segments", self._hash)

    def _hash(self, encrypted: memoryview) -> bytes:
        self.reached.set()
        assert self.open.wait(20)
        return hash_segments(encrypted)


async def test_a_writer_of_wrong_bytes_does_not_fail_the_one_who_waits_with_the_right_ones(
    store: ChunkStore, make_chunk: MakeChunk, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate = Gate(monkeypatch)
    chunk = make_chunk(7, 500)
    wrong = asyncio.create_task(store.put(chunk.id, bytes(len(chunk.encrypted))))
    assert await asyncio.to_thread(gate.reached.wait, 20)
    right = asyncio.create_task(store.put(chunk.id, chunk.encrypted))
    await asyncio.sleep(0)
    gate.open.set()
    with pytest.raises(Corrupt):
        await wrong
    assert await right is False
    assert read_all(store, chunk.id) == chunk.encrypted


async def test_a_cancelled_put_keeps_the_buffer_until_it_is_read_and_hurts_nobody(
    store: ChunkStore, make_chunk: MakeChunk, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate = Gate(monkeypatch)
    chunk = make_chunk(8, 500)
    buffer = bytearray(chunk.encrypted)
    task = asyncio.create_task(store.put(chunk.id, buffer))
    assert await asyncio.to_thread(gate.reached.wait, 20)
    task.cancel()
    other = asyncio.create_task(store.put(chunk.id, chunk.encrypted))
    for _ in range(10):
        await asyncio.sleep(0)
    assert not task.done()
    gate.open.set()
    with pytest.raises(asyncio.CancelledError):
        await task
    buffer[:] = bytes(len(buffer))  # its owner may have it back now
    await other
    assert read_all(store, chunk.id) == chunk.encrypted
    following = make_chunk(9, 500)
    assert await store.put(following.id, following.encrypted) is False


async def test_a_put_cancelled_while_it_is_synced_is_still_kept_and_the_next_are_answered(
    store: ChunkStore, make_chunk: MakeChunk, monkeypatch: pytest.MonkeyPatch
) -> None:
    reached, go_on, real = threading.Event(), threading.Event(), os.fsync

    def slow(descriptor: int) -> None:
        reached.set()
        assert go_on.wait(20)
        real(descriptor)

    monkeypatch.setattr(os, "fsync", slow)
    chunk, following = make_chunk(10, 500), make_chunk(11, 500)
    task = asyncio.create_task(store.put(chunk.id, chunk.encrypted))
    assert await asyncio.to_thread(reached.wait, 20)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert not store.has(chunk.id)  # not durable yet
    go_on.set()
    async with asyncio.timeout(20):
        assert await store.put(following.id, following.encrypted) is False
        assert await store.put(chunk.id, chunk.encrypted) is True
    store.check(chunk.id)


async def test_a_reader_of_a_file_set_aside_meanwhile_does_not_set_aside_the_one_fetched_again(
    store: ChunkStore, make_chunk: MakeChunk, monkeypatch: pytest.MonkeyPatch
) -> None:
    chunk = make_chunk(12, 500)
    await store.put(chunk.id, chunk.encrypted)
    path = path_of(store, chunk)
    path.write_bytes(b"broken")
    reached, go_on = threading.Event(), threading.Event()

    def slow(descriptor: int, id_: bytes, size: int) -> bytes:
        reached.set()
        assert go_on.wait(20)
        return read_trailer(descriptor, id_, size)

    with monkeypatch.context() as patched:
        patched.setattr("collective.chunks.chunk_file.read_trailer", slow)
        reading = asyncio.create_task(asyncio.to_thread(store.read_hashes, chunk.id))
        assert await asyncio.to_thread(reached.wait, 20)
        store.quarantine(chunk.id, "somebody else saw it")
        assert await store.put(chunk.id, chunk.encrypted) is False
        go_on.set()
        with pytest.raises(Corrupt):
            await reading
    assert store.has(chunk.id)
    store.check(chunk.id)


async def test_closing_finishes_what_was_begun_and_takes_nothing_more(tmp_path: Path, make_chunk: MakeChunk) -> None:
    store = ChunkStore.open(tmp_path, capacity_bytes=1 << 30)
    chunks = [make_chunk(seed, 50_000) for seed in range(30)]
    tasks = [asyncio.create_task(store.put(chunk.id, chunk.encrypted)) for chunk in chunks]
    await asyncio.sleep(0)
    await store.close()
    await store.close()
    assert await asyncio.gather(*tasks) == [False] * 30
    with pytest.raises(Unreachable):
        await store.put(make_chunk(99, 10).id, make_chunk(99, 10).encrypted)
    again = ChunkStore.open(tmp_path, capacity_bytes=1 << 30)
    for chunk in chunks:
        again.check(chunk.id)
    await again.close()


async def test_reading_works_from_threads_without_an_event_loop_while_chunks_come_and_go(
    store: ChunkStore, make_chunk: MakeChunk
) -> None:
    chunks = [make_chunk(seed, 70_000) for seed in range(40)]
    await asyncio.gather(*(store.put(chunk.id, chunk.encrypted) for chunk in chunks))
    wrong: list[object] = []

    def read() -> None:
        for _ in range(5):
            for chunk in chunks[:20]:
                try:
                    if read_all(store, chunk.id) != chunk.encrypted:
                        wrong.append(chunk)
                except Exception as error:  # a thread's error must reach the test
                    wrong.append(error)

    threads = [threading.Thread(target=read) for _ in range(3)]
    for thread in threads:
        thread.start()
    for chunk in chunks[20:]:
        store.quarantine(chunk.id, "test")
        await store.put(chunk.id, chunk.encrypted)
    for thread in threads:
        await asyncio.to_thread(thread.join)
    assert wrong == []


async def test_a_cached_read_is_the_same_or_says_no(tmp_path: Path) -> None:
    """What is in the page cache comes at once and right; otherwise the answer is no."""
    store = ChunkStore.open(tmp_path / "disk", capacity_bytes=1 << 30)
    plain = os.urandom(300_000)
    encrypted = encrypt_chunk(derive_chunk_key(bytes(32), plain), plain)
    await store.put(encrypted.id, encrypted.encrypted)
    out = memoryview(bytearray(len(encrypted.encrypted)))
    assert store.read_cached(encrypted.id, 0, 5, out) in (None, encrypted.encrypted)
    assert store.read_segments(encrypted.id, 0, 5, out) == encrypted.encrypted
    assert store.read_cached(encrypted.id, 0, 5, out) == encrypted.encrypted, "it was read a moment ago"
    await store.close()


async def test_what_is_missing_is_known_also_after_a_restart(tmp_path: Path, make_chunk: MakeChunk) -> None:
    """Set aside or gone, until it is put again; a torn line in the reasons costs nothing else."""
    store = ChunkStore.open(tmp_path, capacity_bytes=1 << 30)
    chunks = sorted((make_chunk(seed, 100 + seed) for seed in range(4)), key=lambda chunk: chunk.id)
    for chunk in chunks:
        await store.put(chunk.id, chunk.encrypted)
    assert store.missing(b"", 10) == []
    (tmp_path / "chunks" / f"{chunks[0].id[0]:02x}" / f"{chunks[0].id.hex()}-{len(chunks[0].encrypted)}").unlink()
    with pytest.raises(Corrupt):
        store.check(chunks[0].id)
    store.quarantine(chunks[2].id, "a test")
    store.quarantine(chunks[3].id, "a test")
    wanted = [chunks[index].id for index in (0, 2, 3)]
    assert store.missing(b"", 10) == wanted
    assert store.missing(b"", 2) == wanted[:2]
    assert store.missing(wanted[1], 10) == wanted[2:]
    await store.close()
    with (tmp_path / "quarantine" / "reasons.jsonl").open("a") as log:
        log.write('{"chunk": "ab')
    again = ChunkStore.open(tmp_path, capacity_bytes=1 << 30)
    assert again.missing(b"", 10) == wanted
    await again.put(chunks[2].id, chunks[2].encrypted)
    assert again.missing(b"", 10) == [chunks[0].id, chunks[3].id]
    again.quarantine(chunks[1].id, "after a torn line")
    await again.close()
    last = ChunkStore.open(tmp_path, capacity_bytes=1 << 30)
    assert chunks[1].id in last.missing(b"", 10)
    await last.close()


async def test_errors_of_the_disk_are_counted(
    store: ChunkStore, make_chunk: MakeChunk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its owner learns of them from `status`, not from whoever wrote."""

    def fail(*_: object, direct: bool) -> None:
        raise OSError(errno.EIO, "Input/output error")

    chunk = make_chunk(1, 1000)
    with monkeypatch.context() as broken:
        broken.setattr("collective.chunks.disk.write_chunk", fail)
        with pytest.raises(Misconfigured):
            await store.put(chunk.id, chunk.encrypted)
    status = store.status()
    assert (status.disk_errors, "input/output error" in status.last_disk_error) == (1, True)
    assert not await store.put(chunk.id, chunk.encrypted)
    assert store.status().disk_errors == 1


def opening_fails(number: int) -> AbstractContextManager[object]:
    return patch("collective.chunks.chunk_file.OpenFile.__init__", side_effect=OSError(number, os.strerror(number)))


@pytest.mark.parametrize("number", [errno.EIO, errno.EUCLEAN, errno.EACCES])
async def test_a_chunk_is_missing_for_as_long_as_its_file_cannot_be_opened(
    tmp_path: Path, make_chunk: MakeChunk, number: int
) -> None:
    """Also after a restart. Its file stays in place: it may be the only copy, behind a loose cable."""
    chunk, store = make_chunk(1, 1000), ChunkStore.open(tmp_path, capacity_bytes=1 << 30)
    await store.put(chunk.id, chunk.encrypted)
    with opening_fails(number):
        with pytest.raises(Corrupt):
            store.check(chunk.id)
        store.look()
        assert (store.has(chunk.id), store.missing(b"", 9), store.status().disk_errors) == (False, [chunk.id], 1)
        await store.close()
        store = ChunkStore.open(tmp_path, capacity_bytes=1 << 30)
        assert (store.has(chunk.id), store.missing(b"", 9)) == (False, [chunk.id])
    store.look()
    assert (read_all(store, chunk.id), store.missing(b"", 9)) == (chunk.encrypted, [])
    await store.close()


async def test_no_chunk_is_blamed_for_a_failure_of_the_whole_disk_or_process(
    store: ChunkStore, make_chunk: MakeChunk
) -> None:
    chunk = make_chunk(1, 1000)
    await store.put(chunk.id, chunk.encrypted)
    with opening_fails(errno.EMFILE), pytest.raises(Misconfigured):
        store.check(chunk.id)
    with opening_fails(errno.EIO), patch("os.fsync", side_effect=OSError(errno.EIO, "")), pytest.raises(Misconfigured):
        store.check(chunk.id)
    assert (read_all(store, chunk.id), store.missing(b"", 9)) == (chunk.encrypted, [])


async def test_a_shortage_is_forgotten_and_an_error_of_the_disk_is_not(
    store: ChunkStore, make_chunk: MakeChunk
) -> None:
    chunk = make_chunk(1, 1000)
    await store.put(chunk.id, chunk.encrypted)
    for number, remembered in ((errno.EMFILE, False), (errno.EIO, True), (errno.EMFILE, True)):
        with opening_fails(number), patch("os.fsync", side_effect=OSError(number, "")), pytest.raises(Misconfigured):
            store.check(chunk.id)
        assert store.status().disk_errors
        store.look()
        assert bool(store.status().disk_errors) == remembered


async def test_a_broken_inode_does_not_delay_the_return_of_other_chunks(
    tmp_path: Path, make_chunk: MakeChunk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They return in time slices: a node that stops waits for `look`, and a whole disk takes hours to check."""
    store = ChunkStore.open(tmp_path, capacity_bytes=1 << 30)
    bad, *whole = (make_chunk(number, 1000) for number in range(4))
    for chunk in (bad, *whole):
        await store.put(chunk.id, chunk.encrypted)
    (path,) = tmp_path.glob(f"chunks/*/{bad.id.hex()}-*")
    path.unlink()
    path.symlink_to(path)
    store.set_aside_broken([bad.id])
    store.look()
    with opening_fails(errno.EACCES):
        store.set_aside_broken(chunk.id for chunk in whole)
    store.look()
    assert store.missing(b"", 9) == [bad.id]
    path.unlink()
    with opening_fails(errno.EACCES):
        store.set_aside_broken(chunk.id for chunk in whole)
    monkeypatch.setattr("collective.chunks.quarantine.RETRY_SECONDS", 0.0)
    for missing in (4, 3, 2, 1):
        store.look()
        assert len(store.missing(b"", 9)) == missing
    await store.close()


async def test_an_idle_store_reads_nothing_from_its_disk(store: ChunkStore) -> None:
    store.heads.keep(bytes(32), b"head")
    first = store.status().quarantined_count, store.heads.all()
    with patch("os.listdir", side_effect=AssertionError), patch.object(Path, "read_bytes", side_effect=AssertionError):
        store.look()
        assert (store.status().quarantined_count, store.heads.all()) == first


async def test_a_read_that_fails_once_loses_no_chunk(store: ChunkStore, make_chunk: MakeChunk) -> None:
    chunk = make_chunk(1, 300)
    await store.put(chunk.id, chunk.encrypted)
    with patch("os.preadv", wraps=os.preadv, side_effect=[OSError(errno.EIO, "reset"), DEFAULT, DEFAULT]):
        assert read_all(store, chunk.id) == chunk.encrypted


async def test_a_cached_read_waits_for_no_open_of_a_file(store: ChunkStore, make_chunk: MakeChunk) -> None:
    """Neither for its own nor for another thread's: the event loop calls it, and the disk may be spinning up."""
    chunk, real_open = make_chunk(1, 300), os.open
    await store.put(chunk.id, chunk.encrypted)
    opening, awake = threading.Event(), threading.Event()

    def slow_open(path: str, flags: int) -> int:
        opening.set()
        assert awake.wait(5)
        return real_open(path, flags)

    with patch("os.open", slow_open), patch("collective.chunks.chunk_file.open_cached", return_value=None):
        reading = asyncio.create_task(asyncio.to_thread(read_all, store, chunk.id))
        await asyncio.to_thread(opening.wait)
        assert store.read_cached(chunk.id, 0, 1, memoryview(bytearray(1000))) is None
        assert store.read_cached_hashes(chunk.id) is None
        awake.set()
        assert await reading == chunk.encrypted
