"""Answers the kernel's requests for a directory's entries without attributes, which pyfuse3 3.5 cannot send."""

import ctypes
from collections.abc import Callable

import pyfuse3

from collective.mount.kernel.handler_table import LIBFUSE

FILE_HANDLE = 2  # the place of `fh` among the 64-bit words of libfuse's `fuse_file_info`

# request, inode, size, position, and the open directory; pyfuse3's needs the interpreter's lock
ReadDirectory = ctypes.PYFUNCTYPE(
    None, ctypes.c_void_p, ctypes.c_uint64, ctypes.c_size_t, ctypes.c_int64, ctypes.POINTER(ctypes.c_uint64)
)
_reply = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_char_p, ctypes.c_size_t)(("fuse_reply_buf", LIBFUSE))


class NamesAlone:
    """One for each session; an `OwnHandler`. Until it is installed all entries have attributes.

    `handler(handle, position, size_bytes)` returns the reply, or None to leave the request to pyfuse3. It raises
    FUSEError alone.
    """

    place = 41  # readdirplus

    def __init__(self, handler: Callable[[int, int, int], bytes | None]) -> None:
        self._handler = handler
        self._pyfuse3: Callable[..., None]  # once it is installed
        self._asked = ReadDirectory(self._answer)  # libfuse keeps its address

    def install(self, entry: ctypes.c_void_p) -> None:
        if entry.value:
            self._pyfuse3 = ReadDirectory(entry.value)
            entry.value = ctypes.cast(self._asked, ctypes.c_void_p).value

    def _answer(
        self, request: int, inode: int, size_bytes: int, position: int, directory: ctypes._Pointer[ctypes.c_uint64]
    ) -> None:
        try:
            reply = self._handler(directory[FILE_HANDLE], position, size_bytes)
        except pyfuse3.FUSEError as error:
            LIBFUSE.fuse_reply_err(ctypes.c_void_p(request), error.errno)
            return
        if reply is None:
            self._pyfuse3(request, inode, size_bytes, position, directory)
        else:
            _reply(request, reply, len(reply))
