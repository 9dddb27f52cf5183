"""fallocate(2) on a mount, as torrent clients, rsync and virtual machines call it."""

import ctypes
import errno
import os
from pathlib import Path
from random import Random

import pytest
from served_mount import away, run

from collective.core.sizes import MIB

KEEP_SIZE, PUNCH_HOLE, COLLAPSE_RANGE, ZERO_RANGE = 0x01, 0x02, 0x08, 0x10

SIZE = 128 * MIB

libc = ctypes.CDLL(None, use_errno=True)


def fallocate(file: int, mode: int, offset: int, length: int) -> None:
    if libc.fallocate(file, mode, ctypes.c_int64(offset), ctypes.c_int64(length)):
        raise OSError(ctypes.get_errno(), "fallocate")


def free_bytes(folder: Path) -> int:
    space = os.statvfs(folder)
    return space.f_bavail * space.f_frsize


async def test_room_is_reserved_in_one_call_or_refused(media: Path) -> None:
    def work() -> None:
        before = free_bytes(media)
        with (media / "film.part").open("w+b", buffering=0) as file:
            fallocate(file.fileno(), 0, 0, SIZE)
            found = os.fstat(file.fileno())
            assert (found.st_size, found.st_blocks * 512) == (SIZE, SIZE)
            assert before - free_bytes(media) >= SIZE
            os.pwrite(file.fileno(), b"end", SIZE - 3)
            assert os.pread(file.fileno(), 10, SIZE - 5) == b"\0\0end"
            with pytest.raises(OSError) as refused:  # noqa: PT011
                fallocate(file.fileno(), 0, 0, 1 << 39)
            assert refused.value.errno == errno.ENOSPC
            assert os.fstat(file.fileno()).st_size == SIZE
            file.truncate(10)
            assert before - free_bytes(media) < 10 * MIB
        os.unlink(media / "film.part")

    await away(work)


async def test_other_ways_to_allocate(media: Path) -> None:
    def work() -> None:
        data = os.urandom(3 * MIB)
        with (media / "disk.img").open("w+b", buffering=0) as file:
            disk = file.fileno()
            fallocate(disk, KEEP_SIZE, 0, 64 * MIB)
            assert os.fstat(disk).st_size == 0
            os.write(disk, data)
            fallocate(disk, PUNCH_HOLE | KEEP_SIZE, MIB + 5, MIB)
            assert os.pread(disk, 4 * MIB, 0) == data[: MIB + 5] + bytes(MIB) + data[2 * MIB + 5 :]
            fallocate(disk, ZERO_RANGE, 2 * MIB, 2 * MIB)
            assert os.pread(disk, 5 * MIB, 0) == data[: MIB + 5] + bytes(3 * MIB - 5)
            with pytest.raises(OSError) as refused:  # noqa: PT011
                fallocate(disk, COLLAPSE_RANGE, 0, MIB)
            assert refused.value.errno == errno.EOPNOTSUPP
            os.unlink(media / "disk.img")
            fallocate(disk, 0, 0, 8 * MIB)
            assert os.fstat(disk).st_size == 8 * MIB

    await away(work)


@pytest.mark.parametrize("seed", range(2))
async def test_any_order_of_calls_leaves_what_it_would_on_a_disk(media: Path, seed: int) -> None:
    """Writes, cuts, holes, zeros and reserved room, while contents are on their way to the library."""
    random, model = Random(seed), bytearray()

    def work() -> None:
        nonlocal model
        with (media / "disk.img").open("w+b", buffering=0) as opened:
            file = opened.fileno()
            for _ in range(400):
                start, length = random.randrange(300_000), random.randrange(1, 70_000)
                end = start + length
                match random.choice(
                    ("write", "write", "cut", "punch", "zero", "zero in place", "reserve", "keep", "sync")
                ):
                    case "write":
                        data = random.randbytes(length)
                        os.pwrite(file, data, start)
                        model += bytes(max(0, end - len(model)))
                        model[start:end] = data
                    case "cut":
                        os.ftruncate(file, start)
                        model = model[:start] + bytes(max(0, start - len(model)))
                    case "punch" | "zero in place" as way:
                        mode = PUNCH_HOLE if way == "punch" else ZERO_RANGE
                        fallocate(file, mode | KEEP_SIZE, start, length)
                        model[start:end] = bytes(len(model[start:end]))
                    case "zero" | "reserve" as way:
                        fallocate(file, ZERO_RANGE if way == "zero" else 0, start, length)
                        if way == "zero":
                            model[start:end] = bytes(len(model[start:end]))
                        model += bytes(max(0, end - len(model)))
                    case "keep":
                        fallocate(file, KEEP_SIZE, start, length)
                    case "sync":
                        os.fsync(file)
                assert os.fstat(file).st_size == len(model)
                at = random.randrange(len(model) + 1)
                assert os.pread(file, 50_000, at) == model[at : at + 50_000]
            assert os.pread(file, len(model) + 1, 0) == model

    await away(work)
    assert (media / "disk.img").stat().st_size == len(model)


async def test_the_fallocate_command(media: Path) -> None:
    await run("fallocate", "-l", "100M", media / "swap")
    assert (media / "swap").stat().st_blocks * 512 == 100 * MIB
    assert len((await run("du", "-m", media / "swap")).split()) == 2
    (media / "swap").unlink()
