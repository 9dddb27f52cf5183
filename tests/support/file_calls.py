"""Random calls of programs on files, made alike on a mount and on a local directory."""

import ctypes
import errno
import mmap
import os
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random

NAMES = ("a", "b", "c", "d/a", "d/b", "d", "e", "e/a")
FOLDERS = ("d", "e", "d/b")
OPENED = 4
SPOTS = (0, 10, 4090, 4096, 70_000, 1 << 20)
SIZES = (1, 100, 5000, 200_000)
AT_FDCWD = -100
libc = ctypes.CDLL(None, use_errno=True)


class Side:
    """One of the two trees, and the files that are open in it."""

    def __init__(self, top: Path) -> None:
        self.top = top
        self.open: dict[int, int] = {}

    def at(self, name: str) -> str:
        return f"{self.top}/{name}"

    def rename(self, old: str, new: str, flags: int) -> None:
        if libc.renameat2(AT_FDCWD, self.at(old).encode(), AT_FDCWD, self.at(new).encode(), flags):
            raise OSError(ctypes.get_errno(), new)

    def open_file(self, number: int, name: str, flags: int) -> None:
        self.close(number)
        self.open[number] = os.open(self.at(name), flags, 0o644)

    def close(self, number: int) -> None:
        if number in self.open:
            os.close(self.open.pop(number))

    def map_write(self, number: int, data: bytes) -> None:
        """Change a file's first page in memory, as SQLite and linkers do."""
        with mmap.mmap(self.open[number], 0) as mapped:
            mapped[: len(data)] = data

    def mark(self, number: int) -> None:
        if stat.S_ISREG(os.fstat(self.open[number]).st_mode):  # a removed folder takes no changes at the mount
            os.setxattr(self.open[number], "user.mark", b"x")

    def stat_open(self, number: int) -> tuple[int, ...]:
        found = os.fstat(self.open[number])
        if stat.S_ISDIR(found.st_mode):  # how large it is, and how it counts links, is each file system's own matter
            return found.st_mode, bool(found.st_nlink)
        return found.st_mode, found.st_nlink, found.st_size

    def everything(self, folder: str = "") -> dict[str, tuple[object, ...]]:
        """All there is, as programs see it. Times count where they were set, links by the files they share."""
        found: dict[str, tuple[object, ...]] = {}
        for name in sorted(os.listdir(self.at(folder))):
            path = f"{folder}/{name}" if folder else name
            status = os.lstat(self.at(path))
            if stat.S_ISDIR(status.st_mode):
                found[path] = (status.st_mode,)
                found |= self.everything(path)
                continue
            content: object = os.readlink(self.at(path)) if stat.S_ISLNK(status.st_mode) else None
            if stat.S_ISREG(status.st_mode):
                content = Path(self.at(path)).read_bytes()
                assert status.st_blocks or not any(content), "tar reads nothing of a file without blocks"
            set_time = status.st_mtime_ns if status.st_mtime_ns < 10**18 else None
            xattrs = () if stat.S_ISLNK(status.st_mode) else tuple(os.listxattr(self.at(path)))
            found[path] = (status.st_mode, status.st_nlink, status.st_size, set_time, xattrs, content)
        return found


def choose(dice: Random) -> tuple[str, Callable[[Side], object]]:
    """A call, with everything about it decided: what it is, and how it is done on a side."""
    name, other = dice.choice(NAMES), dice.choice(NAMES)
    folder = dice.choice(FOLDERS)
    number, spot, size = dice.randrange(OPENED), dice.choice(SPOTS), dice.choice(SIZES)
    data = dice.randbytes(size)
    flags = dice.choice((0, os.O_TRUNC, os.O_APPEND, os.O_EXCL, os.O_APPEND)) | os.O_CREAT | os.O_RDWR
    special = dice.choice((0, 0, 1, 2))
    calls: dict[str, Callable[[Side], object]] = {
        f"open {number} {name} {flags:o}": lambda side: side.open_file(number, name, flags),
        f"open {number} {name} to read": lambda side: side.open_file(number, name, os.O_RDONLY),
        f"write {number} {size}": lambda side: os.write(side.open[number], data),
        f"write {number} {size} at {spot}": lambda side: os.pwrite(side.open[number], data, spot),
        f"read {number} {size} at {spot}": lambda side: os.pread(side.open[number], size, spot),
        f"map {number}": lambda side: side.map_write(number, data[:1]),
        f"cut {number} at {spot}": lambda side: os.ftruncate(side.open[number], spot),
        f"cut {name} at {spot}": lambda side: os.truncate(side.at(name), spot),
        f"sync {number}": lambda side: os.fsync(side.open[number]),
        f"look at {number}": lambda side: side.stat_open(number),
        f"mark {number}": lambda side: side.mark(number),
        f"close {number}": lambda side: side.close(number),
        f"mkdir {folder}": lambda side: os.mkdir(side.at(folder)),
        f"rmdir {name}": lambda side: os.rmdir(side.at(name)),
        f"unlink {name}": lambda side: os.unlink(side.at(name)),
        f"rename {name} {other} {special}": lambda side: side.rename(name, other, special),
        f"link {name} {other}": lambda side: os.link(side.at(name), side.at(other), follow_symlinks=False),
        f"symlink {name}": lambda side: os.symlink("a", side.at(name)),
        f"chmod {name}": lambda side: os.chmod(side.at(name), 0o700 | spot & 0o77),
        f"date {name}": lambda side: os.utime(side.at(name), ns=(spot, spot), follow_symlinks=False),
    }
    call = dice.choice(sorted(calls))
    return call, calls[call]


def outcome(call: Callable[[Side], object], side: Side) -> object:
    try:
        return call(side)
    except OSError as error:
        return errno.errorcode[error.errno or 0]
    except (KeyError, ValueError) as error:  # nothing is open there, or an empty file was to be mapped
        return type(error)


def compare_calls(local: Side, mounted: Side, seed: int, count: int) -> None:
    """So many calls have the same outcome on both sides, and leave the same tree."""
    dice, said = Random(seed), []
    for side in (local, mounted):
        side.top.mkdir()
    try:
        for step in range(count):
            words, call = choose(dice)
            expected, got = outcome(call, local), outcome(call, mounted)
            said.append(f"{words}: {expected if isinstance(expected, str) else ''}")
            assert got == expected, "\n".join(said[-30:])
            if step % 25 == 0:
                assert mounted.everything() == local.everything(), "\n".join(said[-30:])
        assert mounted.everything() == local.everything()
    finally:
        for side in (local, mounted):
            for number in range(OPENED):
                with suppress(OSError):
                    side.close(number)
