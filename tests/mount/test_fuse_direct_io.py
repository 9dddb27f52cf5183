"""New contents are written past the kernel's page cache, and readers close without a flush; programs cannot tell."""

import asyncio
import ctypes
import fcntl
import mmap
import os
import stat
import subprocess
import threading
from pathlib import Path
from random import Random

import pytest
from served_mount import away, serving
from support.poor_machine import unavailable

from collective.core.sizes import MIB
from collective.mount.kernel.direct_io import LEAST_KERNEL, kernel_version

NEW = os.O_WRONLY | os.O_CREAT | os.O_TRUNC


def first_page_is_cached(mapped: mmap.mmap) -> bool:
    resident = ctypes.c_ubyte()
    address = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(mapped)))
    assert ctypes.CDLL(None).mincore(address, ctypes.c_size_t(mmap.PAGESIZE), ctypes.byref(resident)) == 0
    return bool(resident.value & 1)


@pytest.mark.parametrize(
    ("release", "version"),
    [("6.1.0-37-amd64", (6, 1)), ("6.12.34+rpt-rpi-v8", (6, 12)), ("4.4.302+", (4, 4)), ("7.0-rc1", (7, 0))],
)
def test_kernel_versions_are_compared_as_numbers(release: str, version: tuple[int, int]) -> None:
    assert kernel_version(release) == version


@pytest.mark.parametrize(
    ("flags", "is_direct"),
    [(NEW, True), (NEW | os.O_APPEND, False), (NEW | os.O_DSYNC, False), (os.O_RDWR | os.O_CREAT, False)],
)
async def test_only_what_is_just_written_stays_out_of_the_page_cache(media: Path, flags: int, is_direct: bool) -> None:
    def work() -> None:
        data, file = os.urandom(2 * MIB), os.open(media / "film", flags)
        with open(file, "wb", buffering=0) as writer, (media / "film").open("rb") as reader:
            writer.write(data[: 2 * mmap.PAGESIZE])
            with mmap.mmap(reader.fileno(), 0, access=mmap.ACCESS_COPY) as mapped:  # first: its fstat empties the cache
                writer.truncate(0)
                writer.seek(0)
                writer.write(data)
                is_cached = first_page_is_cached(mapped)
            assert reader.read() == data
        assert is_cached != (is_direct and kernel_version(os.uname().release) >= LEAST_KERNEL)

    await away(work)


@pytest.mark.parametrize("flags", [NEW, NEW | os.O_DSYNC, NEW | os.O_SYNC, os.O_RDWR | os.O_CREAT])
async def test_a_write_that_asks_to_be_synced_is_synced_once(need_fuse: None, tmp_path: Path, flags: int) -> None:
    """Past the cache the kernel leaves that to the mount; an NFS server writes so."""

    def work() -> None:
        syncs = tmp_path / "syncs"
        file = os.open(tmp_path / "mount" / "media" / "ledger", flags)
        try:
            os.write(file, b"one")
            before = len(syncs.read_text())
            assert before == bool(flags & os.O_DSYNC)
            for count, asked in enumerate((2, 4), 1):  # RWF_DSYNC and RWF_SYNC, which conda's Python lacks
                data = ctypes.create_string_buffer(b"two")
                vector = (ctypes.c_size_t * 2)(ctypes.addressof(data), 3)
                assert ctypes.CDLL(None).pwritev2(file, vector, 1, ctypes.c_long(3 * count), asked) == 3
                assert len(syncs.read_text()) == before + count
        finally:
            os.close(file)

    async with serving(tmp_path, "--uvloop", "--note-syncs"):
        await away(work)


async def test_readers_and_mappings_see_each_write_while_another_reads_all_the_time(media: Path) -> None:
    def work() -> None:
        chance, path, done = Random(1), media / "recording", threading.Event()
        expected = bytearray(chance.randbytes(20_000))
        with path.open("wb", buffering=0) as writer, path.open("rb", buffering=0) as reader:
            writer.write(expected)

            def read_on() -> None:
                while not done.is_set():
                    os.pread(reader.fileno(), MIB, 0)

            other = threading.Thread(target=read_on)
            other.start()
            try:
                with mmap.mmap(reader.fileno(), 20_000, prot=mmap.PROT_READ) as mapped:
                    for _ in range(300):
                        at = chance.choice((len(expected), chance.randrange(len(expected))))
                        data = chance.randbytes(chance.randrange(1, 6000))
                        os.pwrite(writer.fileno(), data, at)
                        expected[at : at + len(data)] = data
                        assert os.pread(reader.fileno(), MIB, 0) == expected
                        assert mapped[:] == expected[:20_000]
            finally:
                done.set()
                other.join()

    await away(work)


async def test_a_direct_write_keeps_what_was_changed_in_a_mapping_of_the_same_page(media: Path) -> None:
    def work() -> None:
        path = media / "shared"
        with path.open("wb", buffering=0) as writer, path.open("r+b", buffering=0) as other:
            writer.write(b"." * 10)
            with mmap.mmap(other.fileno(), 10) as mapped:
                mapped[:2] = b"ab"
                os.pwrite(writer.fileno(), b"yz", 8)
                assert mapped[:] == b"ab......yz"
        assert path.read_bytes() == b"ab......yz"

    await away(work)


@pytest.mark.parametrize(("user", "mode"), [(0, 0o6777), (65534, 0o777)])
async def test_set_id_bits_go_by_who_writes_not_by_who_opened(
    need_fuse: None, tmp_path: Path, user: int, mode: int
) -> None:
    def work() -> None:
        path = tmp_path / "mount" / "media" / "program"
        with path.open("wb") as file:
            path.chmod(0o6777)
            subprocess.run(["echo", "text"], stdout=file, user=user, check=True)
        assert stat.S_IMODE(path.stat().st_mode) == mode

    async with serving(tmp_path, "--uvloop", "--allow-other"):
        await away(work)


async def test_closing_a_file_that_was_only_read_needs_no_answer(need_fuse: None, tmp_path: Path) -> None:
    """So it succeeds while the mount is frozen."""
    if kernel_version(os.uname().release) < (5, 16):
        unavailable("this kernel has no FOPEN_NOFLUSH")
    async with serving(tmp_path) as server:
        path = tmp_path / "mount" / "media" / "notes"
        await away(path.write_bytes, b"words")
        reading = await away(os.open, path, os.O_RDONLY)
        assert await away(os.read, reading, 9) == b"words"
        with server.frozen():
            await asyncio.wait_for(away(os.close, reading), 10)


@pytest.mark.skipif(kernel_version(os.uname().release) < LEAST_KERNEL, reason="the flags of writes are not read")
async def test_a_descriptor_that_stops_appending_writes_at_its_offset(media: Path) -> None:
    def work() -> bytes:
        with (media / "file").open("ab", buffering=0) as file:
            file.write(b"....data")
            fcntl.fcntl(file, fcntl.F_SETFL, 0)
            os.pwrite(file.fileno(), b"head", 0)
        return (media / "file").read_bytes()

    assert await away(work) == b"headdata"


async def test_a_mapping_of_a_descriptor_that_appends_is_written_in_place(media: Path) -> None:
    def work() -> bytes:
        with (media / "file").open("a+b", buffering=0) as file:
            file.write(b"....data")
            with mmap.mmap(file.fileno(), 0) as mapped:
                mapped[:4] = b"head"
        return (media / "file").read_bytes()

    assert await away(work) == b"headdata"
