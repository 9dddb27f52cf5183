"""SQLite's `-shm` file, which all processes of a database in WAL mode share. Source: sqlite.org/walformat.html."""

import ctypes
import fcntl
import mmap
import os
import struct
import tempfile
import weakref
from contextlib import suppress
from pathlib import Path

FS_IOC_SETFLAGS = 0x40006602 | struct.calcsize("l") << 16
FS_NOCOW_FL = 0x00800000
HEADER_BYTES = 48
VERSION = 3007000  # of the format, in the first four bytes
_OPEN_FILES = "/proc/self/fd"


def create_wal_index(database: Path) -> None:
    """Create it without copy-on-write (btrfs), before SQLite opens the database. If this fails, SQLite creates an
    ordinary file.

    Readers too write to it, through a mapping. With copy-on-write each such write needs a new block, and on a full disk
    the process dies of SIGBUS. The file is rebuilt after a crash, so it needs no checksums either.
    Source: FS_NOCOW_FL in ioctl_iflags(2).
    """
    index = f"{os.path.realpath(database)}-shm"
    if os.path.exists(index):
        return
    with suppress(OSError):
        owner = database.stat()
        # Closed under another name: closing the index itself would release the locks of this process's other threads.
        descriptor, temporary = tempfile.mkstemp(prefix=".shm-", dir=os.path.dirname(index))
        try:
            with open(descriptor, "wb"):
                fcntl.ioctl(descriptor, FS_IOC_SETFLAGS, struct.pack("l", FS_NOCOW_FL))
                os.fchown(descriptor, owner.st_uid, -1)
            os.link(temporary, index)
        finally:
            os.unlink(temporary)


def map_header(database: Path) -> ctypes.Array[ctypes.c_char] | None:
    """The index's header, which each commit changes before it returns; None where it cannot be mapped. It is valid
    while this process has the database open, and is unmapped with its last reference.

    It is mapped from SQLite's own descriptor: closing another one, such as the duplicate that Python's `mmap` makes,
    would release SQLite's locks. Source: sqlite.org/howtocorrupt.html (2.2).
    """
    try:
        wanted = os.stat(f"{database}-shm")
        opened = next(number for number in map(int, os.listdir(_OPEN_FILES)) if _is_index(number, wanted))
        libc = ctypes.CDLL(None, use_errno=True)
        libc.mmap.restype = ctypes.c_void_p
        libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long]
        address = libc.mmap(None, HEADER_BYTES, mmap.PROT_READ, mmap.MAP_SHARED, opened, 0)
    except OSError, StopIteration, AttributeError:
        return None
    if address is None or address == ctypes.c_void_p(-1).value:
        return None
    header = (ctypes.c_char * HEADER_BYTES).from_address(address)
    unmap = weakref.finalize(header, libc.munmap, ctypes.c_void_p(address), ctypes.c_size_t(HEADER_BYTES))
    unmap.atexit = False  # daemon threads may still read it
    return header if struct.unpack_from("=I", header.raw)[0] == VERSION else None


def _is_index(descriptor: int, wanted: os.stat_result) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), wanted)
    except OSError:  # closed meanwhile
        return False
