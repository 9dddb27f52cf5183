"""Lets programs write new contents past the kernel's page cache (FOPEN_DIRECT_IO).

The journal has what they write, so the cache would hold it a second time: an allocation and a copy for each page, and
one more request for each write, in which the kernel asks for the file's capabilities. Readers gain nothing by it: the
kernel drops these pages when it learns the file's new modification time.

    a file is opened                          its writes go
    write-only, and created or emptied        past the cache: `cp`, `tar`, downloads
    for reading too                           through it: the kernel would refuse shared mappings
    to append, or with O_SYNC or O_DSYNC      through it: others follow such files; one sync serves a write of any size

Past the cache the kernel leaves two things to the mount: to sync a write that asks for it (RWF_DSYNC, an NFS server's
stable writes), and to take set-user-id bits away when another user than root writes. pyfuse3 passes on neither the
request's flags nor its user, so they are read here on the request's way to it. Kernels before 6.6 keep cached pages
that such a write changes; there all writes go through the cache.

Source: fuse_direct_write_iter, fuse_direct_io and fuse_write_flags in the kernel's fs/fuse/file.c.
"""

import ctypes
import os
import re
from collections.abc import Callable
from typing import NamedTuple

from collective.mount.kernel.handler_table import LIBFUSE

LEAST_KERNEL = (6, 6)


class _FileInfo(ctypes.Structure):
    """The beginning of libfuse's `fuse_file_info`."""

    _fields_ = (("flags", ctypes.c_int), ("writepage", ctypes.c_uint, 1))


# request, inode, data, offset, and the open file; pyfuse3's needs the interpreter's lock
WriteBuffer = ctypes.PYFUNCTYPE(
    None, ctypes.c_void_p, ctypes.c_uint64, ctypes.c_void_p, ctypes.c_int64, ctypes.POINTER(_FileInfo)
)
# of a request: `fuse_ctx`, which begins with the user id
_context = ctypes.PYFUNCTYPE(ctypes.POINTER(ctypes.c_uint32), ctypes.c_void_p)(("fuse_req_ctx", LIBFUSE))


class DirectWrite(NamedTuple):
    must_sync: bool
    by_root: bool


def kernel_version(release: str) -> tuple[int, ...]:
    """(6, 12) of `6.12.34+rpt-rpi-v8`."""
    return tuple(map(int, re.findall(r"\d+", release)[:2]))


class DirectIo:
    """One for each session; an `OwnHandler`. Until it is installed no file is written past the cache."""

    place = 36  # write_buf

    def __init__(self) -> None:
        self.handles: set[int] = set()
        """Those that write past the cache."""
        self.is_mapped = False
        """Whether the write that just arrived has pages of a mapping."""
        self._request = self._flags = 0  # of the last write
        self._is_usable = False
        self._pyfuse3: Callable[..., None] | None = None
        self._asked = WriteBuffer(self._note_request)  # libfuse keeps its address

    def install(self, entry: ctypes.c_void_p) -> None:
        if entry.value:
            self._is_usable = kernel_version(os.uname().release) >= LEAST_KERNEL
            self._pyfuse3 = WriteBuffer(entry.value)
            entry.value = ctypes.cast(self._asked, ctypes.c_void_p).value

    def suits(self, flags: int) -> bool:
        """Whether a file that is created or emptied with these flags of open(2) is written past the cache."""
        return self._is_usable and flags & (os.O_ACCMODE | os.O_APPEND | os.O_DSYNC) == os.O_WRONLY

    def arrived(self, handle: int) -> DirectWrite | None:
        """The write that just arrived, if it goes past the cache. Ask before the handler's first `await`."""
        if handle not in self.handles:
            return None
        return DirectWrite(bool(self._flags & os.O_DSYNC), not _context(self._request)[0])

    def appends(self) -> bool | None:
        """Whether the write that just arrived has O_APPEND, if that is known. fcntl(2) can change the flag after the
        open, and the pages of a mapping come without it."""
        return bool(self._flags & os.O_APPEND) if self._is_usable else None

    def _note_request(self, request: int, inode: int, data: int, offset: int, file: ctypes._Pointer[_FileInfo]) -> None:
        assert self._pyfuse3 is not None
        info = file[0]
        self._request, self._flags, self.is_mapped = request, info.flags, bool(info.writepage)
        self._pyfuse3(request, inode, data, offset, file)
