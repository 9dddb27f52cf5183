"""The ways a chunk file is read give the same bytes, whatever is cached and whatever the file system can."""

import ctypes
import errno
import fcntl
import mmap
import os
import random
from pathlib import Path

import pytest

from collective.chunks.chunk_file import (
    BLOCK_BYTES,
    DIRECT_BYTES,
    BrokenFileError,
    OpenFile,
    read_buffer_bytes,
    trailer_of,
    write_chunk,
)
from collective.core.buffers import fresh_buffer

SIZE_BYTES = 3 * DIRECT_BYTES + 12_345


@pytest.fixture
def content() -> bytes:
    return random.Random(7).randbytes(SIZE_BYTES)


@pytest.fixture
def path(tmp_path: Path, content: bytes) -> Path:
    path = tmp_path / "file"
    path.write_bytes(content)
    with path.open("rb") as file:
        os.fsync(file.fileno())
    return path


def forget_cache(path: Path) -> None:
    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def memory_for(size_bytes: int) -> memoryview:
    return memoryview(fresh_buffer(read_buffer_bytes(size_bytes)))


@pytest.mark.parametrize("offset", [0, 1, 65_552, BLOCK_BYTES - 1, BLOCK_BYTES, SIZE_BYTES - DIRECT_BYTES])
@pytest.mark.parametrize("size_bytes", [1, DIRECT_BYTES - 1, DIRECT_BYTES, DIRECT_BYTES + 1])
def test_every_run_comes_whole_from_wherever_it_lies(path: Path, content: bytes, offset: int, size_bytes: int) -> None:
    size_bytes = min(size_bytes, SIZE_BYTES - offset)
    expected = content[offset : offset + size_bytes]
    forget_cache(path)
    file = OpenFile(path, SIZE_BYTES)
    assert file.read_cached(memory_for(size_bytes), offset, size_bytes) in (None, expected)
    assert file.read(memory_for(size_bytes), offset, size_bytes) == expected
    assert file.read(memoryview(bytearray(size_bytes)), offset, size_bytes) == expected, "without room for more"
    assert OpenFile(path, SIZE_BYTES).read_cached(memory_for(size_bytes), offset, size_bytes) == expected, (
        "it was read just now"
    )


def cached_bytes(path: Path) -> int:
    """How much of a file lies in the page cache. Source: mincore(2)."""
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as mapped:
        pages = (ctypes.c_ubyte * -(-len(mapped) // mmap.PAGESIZE))()
        first = ctypes.c_char.from_buffer(mapped)
        failed = ctypes.CDLL(None).mincore(ctypes.byref(first), ctypes.c_size_t(len(mapped)), pages)
        del first
    assert not failed
    return sum(page & 1 for page in pages) * mmap.PAGESIZE


def test_a_long_read_leaves_the_page_cache_alone(path: Path, content: bytes) -> None:
    forget_cache(path)
    if cached_bytes(path):
        pytest.skip("the file system keeps its files in memory")
    file, memory = OpenFile(path, SIZE_BYTES), memory_for(DIRECT_BYTES)
    assert file.read_cached(memory, 0, DIRECT_BYTES) is None
    assert file.read(memory, 0, DIRECT_BYTES) == content[:DIRECT_BYTES]
    assert cached_bytes(path) < DIRECT_BYTES / 2, "the kernel read around the block that was tried first"


def test_what_was_just_written_is_read_from_the_page_cache(path: Path, content: bytes) -> None:
    assert OpenFile(path, SIZE_BYTES).read_cached(memory_for(SIZE_BYTES), 0, SIZE_BYTES) == content


def test_a_file_system_without_direct_reads_is_read_through_the_cache(
    path: Path, content: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened = os.open

    def refuse(name: os.PathLike[str], flags: int) -> int:
        if flags & os.O_DIRECT:
            raise OSError(errno.EINVAL, "no such thing here")
        return opened(name, flags)

    monkeypatch.setattr(os, "open", refuse)
    file = OpenFile(path, SIZE_BYTES)
    for offset in (0, 5):
        assert file.read(memory_for(DIRECT_BYTES), offset, DIRECT_BYTES) == content[offset : offset + DIRECT_BYTES]


def test_a_file_that_ends_too_soon_or_a_bad_sector_is_broken(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = OpenFile(path, SIZE_BYTES)
    os.truncate(path, DIRECT_BYTES)
    with pytest.raises(BrokenFileError, match="ends at byte"):
        file.read(memory_for(2 * DIRECT_BYTES), 0, 2 * DIRECT_BYTES)

    def bad_sector(*_: object) -> int:
        raise OSError(errno.EIO, "bad sector")

    monkeypatch.setattr(os, "preadv", bad_sector)
    with pytest.raises(BrokenFileError, match="the disk cannot read it"):
        file.read(memory_for(DIRECT_BYTES), 0, DIRECT_BYTES)


def test_other_errors_of_the_disk_stay_what_they_are(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def gone(*_: object) -> int:
        raise OSError(errno.ENODEV, "unplugged")

    file = OpenFile(path, SIZE_BYTES)
    monkeypatch.setattr(os, "preadv", gone)
    with pytest.raises(OSError, match="unplugged"):
        file.read(memory_for(DIRECT_BYTES), 0, DIRECT_BYTES)


def test_both_descriptors_are_closed(path: Path) -> None:
    before = len(os.listdir("/proc/self/fd"))
    file = OpenFile(path, SIZE_BYTES)
    file.read(memory_for(DIRECT_BYTES), 0, DIRECT_BYTES)
    file.close()
    assert len(os.listdir("/proc/self/fd")) == before


@pytest.mark.parametrize("hindrance", ["none", "unaligned memory", "the file system", "a short write"])
def test_a_large_chunk_is_written_whole_past_the_cache_or_through_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hindrance: str
) -> None:
    data, hashes = os.urandom(2 * DIRECT_BYTES + 512 + 16), os.urandom(32)
    encrypted = memory_for(len(data))[hindrance == "unaligned memory" :][: len(data)]
    encrypted[:] = data
    write, modes = os.write, []

    def hindered(descriptor: int, part: memoryview) -> int:
        modes.append(fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_DIRECT)
        if hindrance == "the file system":
            raise OSError(errno.EINVAL, "no such thing here")
        return write(descriptor, part[:DIRECT_BYTES] if hindrance == "a short write" else part)

    with (tmp_path / "chunk").open("wb") as file, monkeypatch.context() as patched:
        patched.setattr(os, "write", hindered)
        write_chunk(file.fileno(), encrypted, hashes, direct=True)
    assert modes in ([os.O_DIRECT], [])  # none: this folder's file system has no such mode
    assert (tmp_path / "chunk").read_bytes() == data + trailer_of(hashes)
