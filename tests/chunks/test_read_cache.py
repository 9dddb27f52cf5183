"""The cache of read chunks: never a wrong byte, whatever happens to its files; what is often used stays."""

import errno
import os
import random
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import pytest
from support.seeds import seeds

from collective.chunks import EncryptedChunk, derive_chunk_key, encrypt_chunk
from collective.chunks.cache_space import CachedFile, CacheSpace, choose_victims
from collective.chunks.read_cache import EDGES, KEPT, NEW, CachedRun, ReadCache, open_found
from collective.core.layout import ENCRYPTED_SEGMENT_BYTES, SEGMENT_BYTES, segment_count
from collective.core.sizes import MIB

SECRET = bytes(range(32))
DAY = 86_400.0


class Sample:
    """A chunk whose plain content is known."""

    def __init__(self, chance: random.Random, size_bytes: int) -> None:
        self.plain = chance.randbytes(size_bytes)
        self.key = derive_chunk_key(SECRET, self.plain)
        self.encrypted: EncryptedChunk = encrypt_chunk(self.key, self.plain)

    def run(self, first: int, count: int, *, is_edge: bool = False) -> CachedRun:
        return CachedRun(self.encrypted.id, len(self.plain), first, count, is_edge)

    def any_run(self, chance: random.Random) -> CachedRun:
        count = segment_count(len(self.plain))
        first = chance.randrange(count)
        return self.run(first, chance.randint(1, count - first), is_edge=chance.random() < 0.3)

    def write(self, cache: ReadCache, run: CachedRun) -> None:
        start = run.first * ENCRYPTED_SEGMENT_BYTES
        cache.write(run, self.encrypted.hashes, self.encrypted.encrypted[start : start + run.encrypted_bytes])

    def check(self, cache: ReadCache, run: CachedRun) -> int:
        """Read; what is found must be the content. The mask of what was found."""
        into, out = memoryview(bytearray(run.encrypted_bytes)), memoryview(bytearray(run.count * SEGMENT_BYTES))
        hashes = cache.load(run, into)
        found = open_found(run, self.key, hashes, into, out) if hashes else 0
        for index in range(run.count):
            if found >> index & 1:
                start = (run.first + index) * SEGMENT_BYTES
                part = self.plain[start : start + SEGMENT_BYTES]
                assert out[index * SEGMENT_BYTES : index * SEGMENT_BYTES + len(part)] == part
        return found


class Killed(BaseException):
    """The process ends here."""


def _interrupted(chance: random.Random, end: Callable[[], BaseException]) -> Callable[[int, memoryview, int], int]:
    """A `pwrite` that writes a part once, and then ends everything."""
    writes = chance.randrange(3)
    real = os.pwrite

    def pwrite(file: int, data: memoryview, offset: int) -> int:
        nonlocal writes
        writes -= 1
        if writes >= 0:
            return real(file, data, offset)
        real(file, data[: chance.randrange(len(data))], offset)
        raise end()

    return pwrite


def _damage(chance: random.Random, folder: Path) -> None:
    """Do to one file what disks, power losses and people do."""
    files = sorted(path for path in folder.rglob("*") if path.is_file())
    if not files:
        return
    path = chance.choice(files)
    size = path.stat().st_size
    match chance.randrange(5):
        case 0:
            os.truncate(path, chance.randrange(size + 1))
        case 1:
            with path.open("r+b") as file:
                file.seek(chance.randrange(size or 1))
                file.write(chance.randbytes(chance.randrange(1, 5000)))
        case 2:  # blocks that never reached the disk
            with path.open("r+b") as file:
                file.seek(chance.randrange(size or 1))
                file.write(bytes(chance.randrange(1, 200_000)))
        case 3:
            path.write_bytes(chance.choice(files).read_bytes())
        case 4:
            path.unlink()


@pytest.mark.parametrize("seed", seeds(4, 60))
def test_it_never_returns_a_wrong_byte(seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Fills, kills in the middle of a write, full disks and damaged files, in any order."""
    chance = random.Random(seed)
    samples = [Sample(chance, chance.choice((1, 70_000, 300_000, 1_000_000))) for _ in range(6)]
    clock = 0.0

    def now() -> float:
        return clock

    cache, found_any = ReadCache(tmp_path, now), 0
    for _ in range(120):
        sample = chance.choice(samples)
        run = sample.any_run(chance)
        clock += chance.choice((0.0, 100.0, DAY))
        match chance.randrange(8):
            case 0 | 1:
                sample.write(cache, run)
                assert sample.check(cache, run) == (1 << run.count) - 1
            case 2:
                with monkeypatch.context() as patch, suppress(Killed):
                    patch.setattr(os, "pwrite", _interrupted(chance, Killed))
                    sample.write(cache, run)
                cache = ReadCache(tmp_path, now)
            case 3:
                with monkeypatch.context() as patch, suppress(OSError):
                    patch.setattr(os, "pwrite", _interrupted(chance, lambda: OSError(errno.ENOSPC, "full")))
                    sample.write(cache, run)
            case 4:
                _damage(chance, tmp_path)
            case _:
                found_any += bool(sample.check(cache, run))
    assert found_any


def test_what_is_read_on_a_later_day_is_kept(tmp_path: Path) -> None:
    """And what a media server's scan reads of a large film stays among the edges, whenever it comes."""
    clock = DAY * 10
    cache, sample = ReadCache(tmp_path, lambda: clock), Sample(random.Random(1), 400_000)
    sample.write(cache, sample.run(0, 4))
    assert sample.check(cache, sample.run(0, 2))
    assert _areas(tmp_path) == [NEW]
    clock += DAY
    assert sample.check(cache, sample.run(0, 2))
    assert _areas(tmp_path) == [KEPT]

    edge = Sample(random.Random(2), 400_000)
    edge.write(cache, edge.run(0, 2, is_edge=True))
    clock += DAY
    assert edge.check(cache, edge.run(0, 2, is_edge=True)) == 0b11
    assert edge.check(cache, edge.run(2, 2)) == 0
    assert _areas(tmp_path) == [EDGES, KEPT]
    edge.write(cache, edge.run(2, 2))  # it is played, for the first time …
    assert edge.check(cache, edge.run(2, 2)) == 0b11  # … and again
    assert _areas(tmp_path) == [KEPT, KEPT]


def _areas(folder: Path) -> list[str]:
    return sorted(path.relative_to(folder).parts[0] for path in folder.rglob("*") if path.is_file())


def test_a_scan_of_ten_times_the_size_leaves_what_is_played_often() -> None:
    limit = 1000 * MIB
    files = {f"film{n}": CachedFile(KEPT, n, 8 * MIB, f"film{n}") for n in range(50)}
    for turn in range(10 * 1000 // 8):
        area = EDGES if turn % 3 == 0 else NEW
        files[f"scan{turn}"] = CachedFile(area, 1000 + turn, 8 * MIB, f"scan{turn}")
        excess = sum(file.size_bytes for file in files.values()) - limit
        for gone in list(choose_victims(files.values(), excess, limit)):
            del files[gone.path]
    assert sum(file.area == KEPT for file in files.values()) == 50
    assert sum(file.size_bytes for file in files.values()) <= limit


def test_limit_and_room_on_the_disk_are_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The folder stays below its limit; where others fill the disk it shrinks, and then takes nothing more."""
    clock = 0.0
    limit = 4 * MIB
    cache, room, chance = ReadCache(tmp_path, lambda: clock), CacheSpace(tmp_path, limit), random.Random(3)
    monkeypatch.setattr("collective.chunks.cache_space.LEAST_FREE_BYTES", 0)
    monkeypatch.setattr("collective.chunks.cache_space.FREE_SHARE", 1 << 40)
    (indexed := tmp_path / "new" / "00" / "@eaDir").mkdir(parents=True)
    os.utime(indexed, (0, 0))  # the first to be evicted, were it a file
    for _ in range(60):
        clock += 1
        sample = Sample(chance, 200_000)
        run = sample.run(0, 4)
        if room.take(run.encrypted_bytes):
            sample.write(cache, run)
        assert _taken(tmp_path) <= limit
    assert _taken(tmp_path) > limit // 2
    assert sample.check(cache, run)

    monkeypatch.setattr("collective.chunks.cache_space.LEAST_FREE_BYTES", 1 << 60)
    room.look_for_others()
    assert not _taken(tmp_path)
    assert not room.take(1)


def test_nothing_is_cached_under_an_unmounted_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The writer learns the cause, which is not a lack of room, and the cache resumes when the disk is back."""
    monkeypatch.setattr("collective.chunks.cache_space.LEAST_FREE_BYTES", 0)
    monkeypatch.setattr("collective.chunks.cache_space.FREE_SHARE", 1 << 40)
    mounted = {tmp_path}
    monkeypatch.setattr(os.path, "ismount", mounted.__contains__)
    monkeypatch.setattr("collective.chunks.file_systems.file_system_id", str)
    room = CacheSpace(tmp_path / "cache", MIB)
    assert room.take(1)
    mounted.clear()
    (tmp_path / "cache").rename(tmp_path / "away")
    with pytest.raises(OSError, match="no disk is mounted"):
        room.take(1)
    assert not (tmp_path / "cache").exists()
    mounted.add(tmp_path)
    room.look_for_others()
    assert room.take(1)


def test_a_cache_in_a_deleted_subvolume_is_made_again(tmp_path: Path) -> None:
    with patch("os.path.ismount", {tmp_path / "cache", Path("/")}.__contains__):
        (tmp_path / "cache").mkdir()
        room = CacheSpace(tmp_path / "cache", MIB)
    (tmp_path / "cache").rmdir()
    room.take(1)
    assert (tmp_path / "cache").exists()


def test_an_idle_cache_without_room_lets_its_disk_sleep(tmp_path: Path) -> None:
    room = CacheSpace(tmp_path, MIB)
    with patch.object(room, "_spare_bytes", return_value=1):
        assert not room.take(1)
        (tmp_path / "lock").unlink()
        room.look_for_others()
    assert not (tmp_path / "lock").exists()


def test_a_disk_that_refuses_to_set_times_caches_all_the_same(tmp_path: Path) -> None:
    cache, sample = ReadCache(tmp_path, lambda: DAY), Sample(random.Random(1), 100)
    with patch("os.utime", side_effect=PermissionError):
        sample.write(cache, sample.run(0, 1))
        assert sample.check(cache, sample.run(0, 1))


def _taken(folder: Path) -> int:
    return sum(path.stat().st_blocks * 512 for path in folder.rglob("*") if path.is_file())
