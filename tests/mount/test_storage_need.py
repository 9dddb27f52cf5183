"""What was written will take at the nodes: counted while it waits, refused while the program listens."""

import asyncio

import pytest

from collective.core.errors import Full
from collective.core.layout import encrypted_size
from collective.core.sizes import KIB, MIB
from collective.mount.library_interface import Space
from collective.mount.writeback.storage_need import ChangedChunks, StorageNeed

CHUNK = 8 * MIB


class Home:
    """What the coordinator told, and the time."""

    def __init__(self, free_bytes: int) -> None:
        self.told = Space(1 << 40, free_bytes, 0.0)
        self.now = 0.0
        self.need = StorageNeed(lambda: self.told, lambda: self.now)

    def file(self, size_bytes: int = 0) -> ChangedChunks:
        chunks = ChangedChunks(size_bytes)
        chunks.count_in(self.need)
        return chunks


def test_a_file_needs_each_chunk_that_a_write_touched() -> None:
    """However little of it; what becomes longer or shorter is stored anew, and zeros take nothing."""
    home = Home(0)
    disk = home.file(10 * CHUNK)
    assert disk.more_for(CHUNK - 1, 2) == 2 * encrypted_size(CHUNK)
    disk.wrote(CHUNK - 1, 2)
    disk.wrote(5, 5)
    assert home.need.waiting_bytes == 2 * encrypted_size(CHUNK)
    assert disk.more_for(100, 100) == 0
    disk.truncated(1 << 40)
    assert home.need.waiting_bytes == 2 * encrypted_size(CHUNK)
    disk.truncated(CHUNK // 2)
    assert home.need.waiting_bytes == encrypted_size(CHUNK // 2)
    disk.count_in(None)
    assert home.need.waiting_bytes == 0


def test_small_files_need_what_they_are() -> None:
    home = Home(0)
    small, note = home.file(), home.file()
    small.wrote(0, 100 * KIB)
    small.wrote(100 * KIB, 100 * KIB)
    note.wrote(0, 4 * KIB)  # it lies beside its name
    assert home.need.waiting_bytes == encrypted_size(200 * KIB)


def test_what_was_stored_is_free_for_nobody_until_that_is_told() -> None:
    """The free space may have been told before, after, or in the middle."""
    home = Home(100 * MIB)
    film = home.file()
    film.wrote(0, 4 * CHUNK)
    film.freeze(3 * CHUNK, 4 * CHUNK)  # the writer is in the last one
    film.wrote(4 * CHUNK, CHUNK)
    free = 100 * MIB - 5 * encrypted_size(CHUNK)
    assert home.need.space().free_bytes == free
    home.now = 5.0
    film.settle()
    assert home.need.waiting_bytes == 2 * encrypted_size(CHUNK)
    assert home.need.space().free_bytes == free
    home.told = Space(1 << 40, 100 * MIB - 3 * encrypted_size(CHUNK), 5.5)
    assert home.need.space().free_bytes == free


def test_what_could_not_be_sent_is_needed_still() -> None:
    home = Home(0)
    film = home.file()
    film.wrote(0, 2 * CHUNK)
    film.freeze(0, 0)
    film.wrote(0, 1)
    assert home.need.waiting_bytes == 3 * encrypted_size(CHUNK), "the first chunk is stored twice"
    film.thaw()
    assert home.need.waiting_bytes == 2 * encrypted_size(CHUNK)


async def test_a_write_that_does_not_fit_is_refused() -> None:
    """At once, unless something on its way may make the figures better; before the coordinator told any, none is."""
    home = Home(10 * MIB)
    film = home.file()
    film.wrote(0, CHUNK)

    async def write(size_bytes: int, *, sending: bool = False) -> None:
        await home.need.wait_for_space(lambda: film.more_for(CHUNK, size_bytes), lambda: sending)

    await write(MIB)
    with pytest.raises(Full, match="the storage of this home is full"):
        await write(3 * MIB)
    waiting = asyncio.create_task(write(3 * MIB, sending=True))
    await asyncio.sleep(0)
    assert not waiting.done()
    home.told = Space(1 << 40, 20 * MIB, 1.0)
    await waiting
    home.told = Space()
    await write(1 << 40)


async def test_one_writer_waits_in_vain_and_not_each() -> None:
    """A program that fills the storage with many files would stand still for ten seconds at each."""
    home = Home(10 * MIB)
    film = home.file()
    film.wrote(0, CHUNK)

    async def write() -> None:
        await home.need.wait_for_space(lambda: film.more_for(CHUNK, 3 * MIB), lambda: True)

    first = asyncio.create_task(write())
    await asyncio.sleep(0)
    home.now = 11.0
    with pytest.raises(Full):
        await first
    with pytest.raises(Full):
        await asyncio.wait_for(write(), 5)
    home.told = Space(1 << 40, 10 * MIB + 1, 12.0)
    waiting = asyncio.create_task(write())
    await asyncio.sleep(0)
    assert not waiting.done(), "more is free than then"
    home.told = Space(1 << 40, 20 * MIB, 13.0)
    await waiting


async def test_a_refused_giant_takes_no_patience_from_others() -> None:
    """What is nearly full may look fuller for a moment, since what a node has just stored is counted twice."""
    home = Home(10 * MIB)
    film = home.file()

    async def write(size_bytes: int) -> None:
        await home.need.wait_for_space(lambda: film.more_for(0, size_bytes), lambda: True)

    giant = asyncio.create_task(write(1 << 40))
    await asyncio.sleep(0)
    home.now = 11.0
    with pytest.raises(Full):
        await giant
    home.told = Space(1 << 40, MIB, 12.0)
    waiting = asyncio.create_task(write(2 * MIB))
    await asyncio.sleep(0)
    assert not waiting.done()
    home.told = Space(1 << 40, 3 * MIB, 13.0)
    await waiting


def test_a_file_that_is_removed_while_it_is_sent_may_have_taken_its_room() -> None:
    """Else as much is promised to the next ones, until the free space is told anew."""
    home = Home(10 * MIB)
    film = home.file()
    film.wrote(0, CHUNK)
    film.freeze(0, 0)
    film.count_in(None)
    assert home.need.waiting_bytes == 0
    assert home.need.space().free_bytes == 10 * MIB - encrypted_size(CHUNK)
    home.told = Space(1 << 40, 10 * MIB, 0.5)
    assert home.need.space().free_bytes == 10 * MIB


async def test_reserved_room_is_for_its_file_alone() -> None:
    """Whatever others write, each piece of the file finds its place, in any order; what is left is for all again."""
    home = Home(100 * MIB)
    size = 10 * CHUNK
    reserved = home.need.reserved
    reserved.reserve(7, size, reserved.more_for(7, 0, size, 0, 0))
    assert reserved.more_for(7, 0, size, size, size) == 0, "it is reserved already"
    film, other = ChangedChunks(size), home.file()
    film.count_in(home.need, 7)

    async def write(file: ChangedChunks, offset: int, size_bytes: int) -> None:
        await home.need.wait_for_space(lambda: file.more_for(offset, size_bytes), lambda: False)
        file.wrote(offset, size_bytes)

    await write(other, 0, CHUNK)
    with pytest.raises(Full):
        await write(other, CHUNK, 2 * CHUNK)
    await write(other, CHUNK, CHUNK)
    for chunk in (3, 9, 0, 5, 1, 8, 2, 7):
        await write(film, chunk * CHUNK + 5, 16 * KIB)
    film.freeze(0, 0)
    home.now = 1.0
    film.settle()
    home.told = Space(1 << 40, 100 * MIB - 8 * encrypted_size(CHUNK), 2.0)
    reserved.update(7, size, 2 * CHUNK, is_stored=True)
    assert reserved.left_bytes == 2 * encrypted_size(CHUNK)
    for chunk in (4, 6):
        await write(film, chunk * CHUNK, CHUNK)
    assert reserved.left_bytes == 0
    reserved.reserve(8, CHUNK, reserved.more_for(8, 0, CHUNK, 0, 0))
    reserved.cut(8, 0)
    reserved.update(8, 0, 0, is_stored=False)
    assert reserved.left_bytes == 0
