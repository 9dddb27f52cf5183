"""Raises the kernel's limit on background requests (read-ahead, write-back), in the answer to FUSE_INIT.

With the default, twelve reads of a silent home take all of them, and every other file waits. Without CAP_SYS_ADMIN the
kernel grants one request for each 3 MiB of the machine's memory at most.

Source: process_init_limits in the kernel's fs/fuse/inode.c; `fuse_conn_info` in libfuse's fuse_common.h.
"""

import ctypes
from collections.abc import Callable

REQUESTS = 512  # a read of a silent home keeps its request for up to 30 s, even if it is not retried
DEFAULT_REQUESTS = 12
MAX_BACKGROUND, CONGESTION_THRESHOLD = 7, 8  # indexes in `fuse_conn_info`

Init = ctypes.PYFUNCTYPE(None, ctypes.c_void_p, ctypes.POINTER(ctypes.c_uint32))


class BackgroundLimit:
    """One for each session; an `OwnHandler`. `requests` is the limit, once the mount answers."""

    place = 0  # init

    def __init__(self) -> None:
        self.requests = DEFAULT_REQUESTS
        self._pyfuse3: Callable[..., None]  # once it is installed
        self._asked = Init(self._init)  # libfuse keeps its address

    def install(self, entry: ctypes.c_void_p) -> None:
        if entry.value:
            self._pyfuse3 = Init(entry.value)
            entry.value = ctypes.cast(self._asked, ctypes.c_void_p).value

    def _init(self, user_data: int, connection: ctypes._Pointer[ctypes.c_uint32]) -> None:
        self._pyfuse3(user_data, connection)
        connection[MAX_BACKGROUND] = self.requests = REQUESTS
        connection[CONGESTION_THRESHOLD] = REQUESTS * 3 // 4  # the kernel's own ratio
