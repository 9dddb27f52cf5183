"""Real mounts: reads that wait for a home that is away hold up nothing else."""

import asyncio
import os
import sys
from subprocess import PIPE

import pyfuse3
import pytest
from memory_library import MemorySource, pattern_bytes, until

from collective.core.errors import Unreachable
from collective.core.sizes import KIB, MIB
from collective.mount.kernel import cache_invalidation, interrupts
from collective.mount.read.reader import ContentReader

FILM, OTHER = pattern_bytes(1, 6 * MIB), pattern_bytes(2, MIB)
MANY_READS = """import os, sys
film = os.open(sys.argv[1], os.O_RDONLY)
for number in range(300):
    os.posix_fadvise(film, (1 << 20) + number * 16384, 4096, os.POSIX_FADV_WILLNEED)"""
SHARED_FILE = """import os, sys
film = os.open(sys.argv[1], os.O_RDONLY)
if os.fork():
    input()
else:
    sys.stdout.buffer.write(os.pread(film, 1 << 17, 1 << 20))"""


@pytest.fixture
def reads(monkeypatch):
    """The sizes of the kernel's reads that are under way."""
    real, sizes = ContentReader.read, []

    async def read(reader, content, offset, length, *more, **options):
        sizes.append(length)
        try:
            return await real(reader, content, offset, length, *more, **options)
        finally:
            sizes.remove(length)

    monkeypatch.setattr(ContentReader, "read", read)
    return sizes


@pytest.mark.long
async def test_hundreds_of_reads_of_a_silent_home_hold_up_no_other(mounted, names, reads, monkeypatch):
    names.make_file(b"film", FILM)
    names.make_file(b"other", OTHER)
    real = MemorySource.fill

    async def fill(source, *arguments):
        if len(source._data) == len(FILM):
            await asyncio.Event().wait()
        await real(source, *arguments)

    monkeypatch.setattr(MemorySource, "fill", fill)
    async with mounted() as library, asyncio.timeout(10):
        scan = await asyncio.create_subprocess_exec(sys.executable, "-c", MANY_READS, library / "film")
        await scan.wait()
        await until(lambda: len(reads) == 300)
        assert await asyncio.to_thread((library / "other").read_bytes) == OTHER


@pytest.mark.long
async def test_read_ahead_ends_with_its_program_and_other_readers_wait_on(mounted, names, sources, reads, monkeypatch):
    monkeypatch.setattr(interrupts, "POLL_SECONDS", 0.01)
    names.make_file(b"film", FILM)
    sources.failure = Unreachable("alice is away")
    async with mounted() as library, asyncio.timeout(10):
        words = sys.executable, "-c", SHARED_FILE, library / "film"
        opener = await asyncio.create_subprocess_exec(*words, stdin=PIPE, stdout=PIPE)
        await until(lambda: sum(fill[1] > 0 for fill in sources.fills) > 2)
        opener.kill()
        await until(lambda: reads == [os.sysconf("SC_PAGESIZE")])
        sources.failure = None
        assert (await opener.communicate())[0] == FILM[MIB : MIB + 128 * KIB]


@pytest.mark.parametrize("new", [b"short", b"long" * 2 * MIB], ids=["shorter", "longer"])
async def test_a_waiting_read_follows_a_file_that_is_overwritten(mounted, names, reads, monkeypatch, new):
    """Until it ends, the kernel lets no program open the file or list its folder."""
    ino, real = names.make_file(b"film", FILM), MemorySource.fill

    async def fill(source, *arguments):
        if len(source._data) == len(FILM):
            raise Unreachable("alice is away")
        await real(source, *arguments)

    monkeypatch.setattr(MemorySource, "fill", fill)
    monkeypatch.setattr(cache_invalidation, "CHANGE_POLL_SECONDS", 60.0)
    async with mounted() as library, asyncio.timeout(10):
        reading = asyncio.create_task(asyncio.to_thread((library / "film").read_bytes))
        await until(lambda: reads)
        await asyncio.to_thread(pyfuse3.invalidate_inode, ino, True)  # the kernel takes no size from this read
        names.replace_content(ino, new, version=2)
        is_new = (await reading)[:MIB] == new[:MIB]
    assert is_new
