"""Lets programs write new contents past the kernel's page cache (FOPEN_DIRECT_IO).

The journal has what they write, so the cache would hold it a second time: an allocation and a copy for each page, and
one more request for each write, in which the kernel asks for the file's capabilities. Readers gain nothing by it: the
kernel drops these pages when it learns the file's new modification time.

    a file is opened                          its writes go
    write-only, and created or emptied        past the cache: `cp`, `tar`, downloads
    for reading too                           through it: the kernel would refuse shared mappings
    to append, or with O_SYNC or O_DSYNC      through it: others follow such files; one sync serves a write of any size

Past the cache the kernel does not sync a write that asks for it (RWF_DSYNC, an NFS server's stable writes), but says so
in the request's flags. pyfuse3 drops them, so they are read here on the request's way to it. Kernels before 6.6 keep
cached pages that such a write changes; there all writes go through the cache.

Source: fuse_direct_write_iter, fuse_direct_io and fuse_write_flags in the kernel's fs/fuse/file.c.
"""

from __future__ import annotations

import ctypes
import os
import re
from collections.abc import Callable

LEAST_KERNEL = (6, 6)

# request, inode, data, offset, and the open file, which begins with the flags; pyfuse3's needs the interpreter's lock
WriteBuffer = ctypes.PYFUNCTYPE(
    None, ctypes.c_void_p, ctypes.c_uint64, ctypes.c_void_p, ctypes.c_int64, ctypes.POINTER(ctypes.c_int)
)


def kernel_version(release: str) -> tuple[int, ...]:
    """(6, 12) of `6.12.34+rpt-rpi-v8`."""
    return tuple(map(int, re.findall(r"\d+", release)[:2]))


class DirectIo:
    """One for each session; an `OwnHandler`. Until it is installed no file is written past the cache."""

    place = 36  # write_buf

    def __init__(self) -> None:
        self.handles: set[int] = set()
        """Those that write past the cache."""
        self._flags = 0
        self._pyfuse3: Callable[..., None] | None = None
        self._asked = WriteBuffer(self._note_flags)  # libfuse keeps its address

    def install(self, entry: ctypes.c_void_p) -> None:
        if entry.value and kernel_version(os.uname().release) >= LEAST_KERNEL:
            self._pyfuse3 = WriteBuffer(entry.value)
            entry.value = ctypes.cast(self._asked, ctypes.c_void_p).value

    def suits(self, flags: int) -> bool:
        """Whether a file that is created or emptied with these flags of open(2) is written past the cache."""
        return self._pyfuse3 is not None and flags & (os.O_ACCMODE | os.O_APPEND | os.O_DSYNC) == os.O_WRONLY

    def must_sync(self, handle: int) -> bool:
        """Whether the write that just arrived has to be synced by the mount. Ask before the handler's first `await`."""
        return bool(self._flags & os.O_DSYNC) and handle in self.handles

    def _note_flags(
        self, request: int, inode: int, data: int, offset: int, file: ctypes._Pointer[ctypes.c_int]
    ) -> None:
        assert self._pyfuse3 is not None
        self._flags = file[0]
        self._pyfuse3(request, inode, data, offset, file)
