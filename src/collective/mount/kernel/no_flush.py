"""Spares a program that only read a file the request at its close (FOPEN_NOFLUSH): one of four for a small file.

pyfuse3 has no such option, but answers an open with the flags that came with the request. So the flag is set on the
request's way to it. Linux before 5.16 and libfuse before 3.11 ignore it.

Source: fuse_flush in the kernel's fs/fuse/file.c; `fuse_file_info` in libfuse's fuse_common.h.
"""

import ctypes
import os
import sys
from collections.abc import Callable

NO_FLUSH = 1 << 7 | 1 << 8
"""`noflush` is the eighth of the bit fields, in some versions of libfuse the ninth. The other one is unused, or is
`cache_readdir` or `parallel_direct_writes`, which mean nothing for a file that is read."""

# request, inode, and the open file: the flags of open(2), then the bit fields
Open = ctypes.PYFUNCTYPE(None, ctypes.c_void_p, ctypes.c_uint64, ctypes.POINTER(ctypes.c_uint32))


class NoFlush:
    """One for each session; an `OwnHandler`."""

    place = 14  # open

    def __init__(self) -> None:
        self._pyfuse3: Callable[..., None]  # once it is installed
        self._asked = Open(self._open)  # libfuse keeps its address

    def install(self, entry: ctypes.c_void_p) -> None:
        if entry.value and sys.byteorder == "little":  # else bit fields begin at the other end
            self._pyfuse3 = Open(entry.value)
            entry.value = ctypes.cast(self._asked, ctypes.c_void_p).value

    def _open(self, request: int, inode: int, file: ctypes._Pointer[ctypes.c_uint32]) -> None:
        if file[0] & os.O_ACCMODE == os.O_RDONLY:
            file[1] |= NO_FLUSH
        self._pyfuse3(request, inode, file)
