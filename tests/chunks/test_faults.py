"""Faults on a real process and a real disk: kill -9, no space, a sync that fails, a disk that is not mounted."""

import asyncio
import errno
import os
import random
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from support import fork_server
from support.poor_machine import unavailable
from support.unreadable import unreadable

from collective.chunks import ChunkStore, EncryptedChunk
from collective.chunks.disk import Disk
from collective.core.errors import Corrupt, Full, Misconfigured

MakeChunk = Callable[[int, int], EncryptedChunk]
WRITER = Path(__file__).with_name("write_chunks.py")
SIZES = (1, 1000, 65_536, 200_000, 1_000_000)  # as in the writer
KILLS = 8
NEVER_DONE = 1_000_000  # chunks a writer is given that shall be killed before it ends


def start_writer(directory: Path, first: int, count: int) -> fork_server.Command:
    return fork_server.start([str(directory), str(first), str(count)], stderr=2, program=WRITER)


def unmount(place: Path, *options: str) -> None:
    subprocess.run(["umount", *options, str(place)], check=True, timeout=20)


def names_in(place: Path) -> list[str]:
    return sorted(path.name for path in place.iterdir())


def run_writer(directory: Path, first: int, count: int, *, few_files: int, prefix: list[str]) -> list[list[str]]:
    command = [*prefix, sys.executable, str(WRITER), str(directory), str(first), str(count), str(few_files)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    return [line.split() for line in done.stdout.splitlines()]


@pytest.mark.long
async def test_what_was_acknowledged_before_kill_9_is_there_and_whole(tmp_path: Path, make_chunk: MakeChunk) -> None:
    """The same disk is killed under a writer at random moments; each opening needs no repair."""
    moments = random.Random(20)
    kept: list[int] = []
    for kill in range(KILLS):
        process = start_writer(tmp_path, kill * NEVER_DONE, NEVER_DONE)
        assert process.stdout is not None
        assert process.stdout.readline() == "open\n"
        for _ in range(moments.choice((0, 1, 2, 5, moments.randrange(60)))):
            word, number = process.stdout.readline().split()
            assert word == "kept"
            kept.append(int(number))
        process.kill()
        kept.extend(int(line.split()[1]) for line in process.stdout if line.startswith("kept ") and line.endswith("\n"))
        process.stdout.close()
        assert process.wait() == -9
    store = ChunkStore.open(tmp_path, capacity_bytes=1 << 40)
    ids = {make_chunk(seed, SIZES[seed % len(SIZES)]).id for seed in kept}  # a byte's chunk comes from many seeds
    for id_ in ids:
        store.check(id_)
    assert len(kept) > KILLS
    found = store.status().chunk_count
    assert found >= len(ids)
    id_ = b""
    while (following := store.chunk_after(id_)) is not None:  # what was not acknowledged is whole, or is not there
        id_ = following[0]
        store.check(id_)
    assert store.status().chunk_count == found
    await store.close()


@pytest.mark.parametrize(
    ("few_files", "injection"),
    [
        pytest.param(1000, "fsync:error=EIO:when=1+", id="the data of each file"),
        pytest.param(0, "rename:error=EIO:when=1+", id="the name"),
        # strace counts by thread, and the opening syncs once: the committer's first sync is let pass too
        pytest.param(0, "syncfs:error=EIO:when=2", id="the file system's names"),
        pytest.param(0, "syncfs:error=EIO:when=3+", id="the file system's data"),
        pytest.param(0, "syncfs:error=ENOSPC:when=3+", id="no space found at the sync"),
    ],
)
async def test_a_write_whose_sync_fails_is_a_failed_write(
    tmp_path: Path, make_chunk: MakeChunk, few_files: int, injection: str
) -> None:
    if shutil.which("strace") is None:
        unavailable("strace is not installed")
    await ChunkStore.open(tmp_path, capacity_bytes=1).close()
    call = injection.split(":")[0]
    prefix = ["strace", "-f", "-o", "/dev/null", f"--trace={call}", f"--inject={injection}"]
    answers = run_writer(tmp_path, 0, 30, few_files=few_files, prefix=prefix)
    assert answers.pop(0) == ["open"]
    kept = {int(answer[1]) for answer in answers if answer[0] == "kept"}
    failed = {int(answer[1]) for answer in answers if answer[0] == "failed"}
    assert failed | kept == set(range(30))
    assert failed if call == "syncfs" else not kept
    kind = "Full" if "ENOSPC" in injection else "Misconfigured"
    assert all(answer[2:] == [kind, "absent"] for answer in answers if answer[0] == "failed")
    store = ChunkStore.open(tmp_path, capacity_bytes=1 << 40)
    for seed in range(30):
        chunk = make_chunk(seed, SIZES[seed % len(SIZES)])
        assert store.has(chunk.id) == (seed in kept)
        assert await store.put(chunk.id, chunk.encrypted) == (seed in kept)
        store.check(chunk.id)
    await store.close()


async def test_one_failed_sync_fails_its_group_and_no_other(tmp_path: Path, make_chunk: MakeChunk) -> None:
    if shutil.which("strace") is None:
        unavailable("strace is not installed")
    await ChunkStore.open(tmp_path, capacity_bytes=1).close()
    prefix = ["strace", "-f", "-o", "/dev/null", "--trace=syncfs", "--inject=syncfs:error=EIO:when=3"]
    answers = run_writer(tmp_path, 0, 60, few_files=0, prefix=prefix)[1:]
    failed = {int(answer[1]) for answer in answers if answer[0] == "failed"}
    kept = {int(answer[1]) for answer in answers if answer[0] == "kept"}
    assert failed
    assert kept
    assert failed | kept == set(range(60))
    assert all(answer[3] == "absent" for answer in answers if answer[0] == "failed")
    store = ChunkStore.open(tmp_path, capacity_bytes=1 << 40)
    for seed in range(60):
        chunk = make_chunk(seed, SIZES[seed % len(SIZES)])
        assert store.has(chunk.id) == (seed in kept)
        if seed in kept:
            store.check(chunk.id)
    await store.close()


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of its own, of 4 MiB."""
    if os.geteuid() != 0:
        unavailable("only root can mount a small disk")
    place = tmp_path / "mounted"
    place.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "tmpfs", str(place)], check=True, timeout=20)
    yield place
    subprocess.run(["umount", "--lazy", str(place)], check=False, timeout=20)


async def test_a_disk_that_fills_up_refuses_early_and_works_again_when_there_is_room(
    small_disk: Path, make_chunk: MakeChunk
) -> None:
    ballast = small_disk / "ballast"
    ballast.write_bytes(bytes(1 << 20))
    store = ChunkStore.open(small_disk, capacity_bytes=1 << 40, reserve_bytes=512 << 10)
    chunks = [make_chunk(seed, 200_000) for seed in range(25)]
    kept = []
    refused = []
    for chunk in chunks:
        try:
            await store.put(chunk.id, chunk.encrypted)
            kept.append(chunk)
        except Full:
            refused.append(chunk)
    assert 8 < len(kept) < 14
    assert os.statvfs(small_disk).f_bavail * os.statvfs(small_disk).f_frsize >= 300 << 10
    assert store.status().free_bytes < 200_000 + 64
    ballast.unlink()
    assert await store.put(refused[0].id, refused[0].encrypted) is False
    for chunk in kept:
        store.check(chunk.id)
    await store.close()


async def test_a_disk_that_is_fuller_than_it_said_fails_the_write_and_keeps_the_rest_whole(
    small_disk: Path, make_chunk: MakeChunk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Somebody else took the room between the look and the write: the kernel's own ENOSPC."""
    monkeypatch.setattr(Disk, "free_bytes", lambda _self: 1 << 40)
    store = ChunkStore.open(small_disk, capacity_bytes=1 << 40)
    chunks = [make_chunk(seed, 300_000) for seed in range(20)]
    answers = await asyncio.gather(*(store.put(chunk.id, chunk.encrypted) for chunk in chunks), return_exceptions=True)
    assert {type(answer) for answer in answers} == {bool, Full}
    assert names_in(small_disk / "tmp") == []
    for chunk, answer in zip(chunks, answers, strict=True):
        assert store.has(chunk.id) == (answer is False)
        if answer is False:
            store.check(chunk.id)
    await store.close()


async def test_a_disk_that_is_not_mounted_is_not_written_under(small_disk: Path, make_chunk: MakeChunk) -> None:
    store = ChunkStore.open(small_disk, capacity_bytes=1 << 40)
    chunk = make_chunk(1, 100)
    await store.put(chunk.id, chunk.encrypted)
    marker = store.backend.marker
    await store.close()
    unmount(small_disk)
    with pytest.raises(Misconfigured, match="no marker"):
        ChunkStore.open(small_disk, capacity_bytes=1 << 40, expected_marker=marker)
    assert names_in(small_disk) == []


async def test_a_disk_taken_away_while_it_is_in_use_fails_and_forgets_nothing(
    small_disk: Path, make_chunk: MakeChunk
) -> None:
    store = ChunkStore.open(small_disk, capacity_bytes=1 << 40)
    chunk, other = make_chunk(1, 100), make_chunk(2, 100)
    await store.put(chunk.id, chunk.encrypted)
    unmount(small_disk, "--lazy")
    with pytest.raises(Misconfigured):
        store.read_hashes(chunk.id)
    with pytest.raises(Misconfigured):
        await store.put(other.id, other.encrypted)
    assert store.has(chunk.id)
    assert not store.has(other.id)
    assert names_in(small_disk) == []
    await store.close()


async def test_a_disk_in_the_place_of_the_open_one_is_left_alone(tmp_path: Path, make_chunk: MakeChunk) -> None:
    """Both have one chunk, as the disks of two homes do that hold copies for each other."""
    shared, own = make_chunk(1, 100), make_chunk(2, 100)
    store, other = (ChunkStore.open(tmp_path / name, capacity_bytes=1 << 40) for name in ("disk", "other"))
    for where, chunk in ((store, shared), (store, own), (other, shared)):
        await where.put(chunk.id, chunk.encrypted)
    await other.close()
    store.backend.directory.rename(tmp_path / "unplugged")
    other.backend.directory.rename(store.backend.directory)
    before = sorted(store.backend.directory.rglob("*"))
    with pytest.raises(Misconfigured, match="was swapped"):
        store.read_hashes(own.id)
    with pytest.raises(Misconfigured, match="was swapped"):
        store.delete([shared.id])
    with pytest.raises(Misconfigured, match="was swapped"):
        store.heads.keep(bytes(32), b"head")
    with pytest.raises(Misconfigured, match="was swapped"):
        store.heads.all()
    assert store.has(own.id)
    assert sorted(store.backend.directory.rglob("*")) == before
    await store.close()


async def test_a_disk_that_became_read_only_offers_no_room_and_is_still_read(
    store: ChunkStore, make_chunk: MakeChunk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As ext4 after an error: it refuses to open files for writing, and its figures and flags say nothing."""
    chunk, real_open = make_chunk(1, 100), Path.open
    await store.put(chunk.id, chunk.encrypted)

    def open_to_read(path: Path, mode: str = "r", **_: object) -> object:
        if mode not in ("r", "rb"):
            raise OSError(errno.EROFS, "Read-only file system")
        return real_open(path, mode)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", open_to_read)
        assert (store.status().is_read_only, store.status().free_bytes) == (True, 0)
        store.look()
        store.check(chunk.id)
    assert store.status().free_bytes


async def test_a_broken_chunk_that_cannot_be_moved_is_absent_also_after_a_restart(
    tmp_path: Path, make_chunk: MakeChunk, monkeypatch: pytest.MonkeyPatch
) -> None:
    chunk, store = make_chunk(1, 100_000), ChunkStore.open(tmp_path, capacity_bytes=1 << 30)
    await store.put(chunk.id, chunk.encrypted)
    (path,) = tmp_path.glob("chunks/*/*")
    whole = path.read_bytes()
    path.write_bytes(bytes(100) + whole[100:])
    monkeypatch.setattr(Path, "rename", Mock(side_effect=OSError(errno.EUCLEAN, "Structure needs cleaning")))
    with pytest.raises(Corrupt):
        store.check(chunk.id)
    store.look()
    assert "cannot be set aside" in store.status().last_disk_error
    for _ in range(2):
        store.look()
        assert (store.has(chunk.id), store.missing(b"", 9), store.status().chunk_count) == (False, [chunk.id], 1)
        await store.close()
        store = ChunkStore.open(tmp_path, capacity_bytes=1 << 30)
    path.write_bytes(whole)
    store.look()
    assert store.has(chunk.id)
    await store.close()


async def test_the_repair_of_a_chunk_that_could_not_be_moved_stays(
    tmp_path: Path, make_chunk: MakeChunk, monkeypatch: pytest.MonkeyPatch
) -> None:
    chunk, store = make_chunk(1, 100_000), ChunkStore.open(tmp_path, capacity_bytes=1 << 30)
    await store.put(chunk.id, chunk.encrypted)
    (path,) = tmp_path.glob("chunks/*/*")
    path.write_bytes(bytes(100) + path.read_bytes()[100:])
    monkeypatch.setattr(Path, "rename", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    with pytest.raises(Corrupt):
        store.check(chunk.id)
    monkeypatch.undo()
    store.look()
    await store.put(chunk.id, chunk.encrypted)
    store._list_folder(chunk.id[0])
    assert store.has(chunk.id)
    await store.close()


@pytest.mark.parametrize("number", [errno.EIO, errno.EUCLEAN])
async def test_a_damaged_folder_costs_only_its_chunks(tmp_path: Path, make_chunk: MakeChunk, number: int) -> None:
    lost, good = make_chunk(1, 1000), make_chunk(2, 1000)
    assert lost.id[0] != good.id[0]
    store = ChunkStore.open(tmp_path, capacity_bytes=1 << 30)
    await store.put_many([(one.id, one.encrypted) for one in (lost, good)])
    await store.close()
    folder = tmp_path / f"chunks/{lost.id[0]:02x}"
    with unreadable(folder, number, has_status=True):
        store = ChunkStore.open(tmp_path, capacity_bytes=1 << 30)
        assert (store.has(lost.id), store.has(good.id)) == (False, True)
        store.delete([good.id])
        status = store.status()
    assert f"{folder} cannot be listed" in status.last_disk_error
    assert (status.disk_errors, status.chunk_count) == (1, 1), "it is not empty"
    store.look()
    assert store.has(lost.id)
    assert not store.status().disk_errors
    await store.close()


async def test_a_folder_with_a_damaged_inode_does_not_keep_the_store_from_opening(tmp_path: Path) -> None:
    await ChunkStore.open(tmp_path, capacity_bytes=1 << 30).close()
    with unreadable(tmp_path / "quarantine"), patch("os.mkdir", side_effect=OSError(errno.EIO, "bad inode")):
        store = ChunkStore.open(tmp_path, capacity_bytes=1 << 30)
    assert store.status().free_bytes
    await store.close()
