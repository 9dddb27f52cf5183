"""Answers the kernel's requests to reserve space for a file (fallocate), for which pyfuse3 3.5 has no handler."""

import ctypes
import errno
from collections.abc import Awaitable, Callable

import pyfuse3

from collective.core.tasks import Tasks
from collective.mount.kernel.handler_table import LIBFUSE

# request, inode, mode, offset, length, open file
Fallocate = ctypes.CFUNCTYPE(
    None, ctypes.c_void_p, ctypes.c_uint64, ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_void_p
)


class Preallocation:
    """`handler(inode, mode, offset, length)` raises FUSEError alone. One for each session; an `OwnHandler`. Until it
    `works` libfuse answers such requests with ENOSYS."""

    place = 40  # fallocate

    def __init__(self, handler: Callable[[int, int, int, int], Awaitable[None]]) -> None:
        self.works = False
        self._handler = handler
        self._answering = Tasks()
        self._asked = Fallocate(self._begin)  # libfuse keeps its address

    def install(self, entry: ctypes.c_void_p) -> None:
        entry.value, self.works = ctypes.cast(self._asked, ctypes.c_void_p).value, True

    async def finish(self) -> None:
        """Every request is answered; before the session ends."""
        while self._answering:
            await self._answering.ended()

    def _begin(self, request: int, inode: int, mode: int, offset: int, length: int, _: int) -> None:
        """Called by libfuse in the event loop, in the middle of pyfuse3's reading of requests."""
        self._answering.start(self._answer(request, inode, mode, offset, length))

    async def _answer(self, request: int, inode: int, mode: int, offset: int, length: int) -> None:
        number = errno.EIO
        try:
            await self._handler(inode, mode, offset, length)
            number = 0
        except pyfuse3.FUSEError as error:
            number = error.errno
        finally:
            LIBFUSE.fuse_reply_err(ctypes.c_void_p(request), number)
