"""Opens files without waiting for a disk.

To open a file the kernel looks its folders and the file itself up, on the disk when it has not done so lately. With
RESOLVE_CACHED it refuses instead (Linux 5.12). Source: openat2(2).
"""

import ctypes
import errno
import os

_OPENAT2 = 437  # the number of the system call on all architectures that Python has wheels for
_AT_FDCWD = -100
_RESOLVE_CACHED = 0x20

_syscall = ctypes.PyDLL(None, use_errno=True).syscall  # it does not wait, so other threads need not get their turn
_is_known = True  # to this kernel, and allowed by the container that the process runs in


class _OpenHow(ctypes.Structure):
    _fields_ = (("flags", ctypes.c_uint64), ("mode", ctypes.c_uint64), ("resolve", ctypes.c_uint64))


_HOW = _OpenHow(os.O_RDONLY | os.O_CLOEXEC, 0, _RESOLVE_CACHED)


def open_cached(path: str) -> int | None:
    """A descriptor for reading; None when the disk has to be asked, also whether the file is there."""
    global _is_known
    if not _is_known:
        return None
    descriptor: int = _syscall(
        ctypes.c_long(_OPENAT2),
        ctypes.c_long(_AT_FDCWD),
        ctypes.c_char_p(os.fsencode(path)),
        ctypes.byref(_HOW),
        ctypes.c_size_t(ctypes.sizeof(_OpenHow)),
    )
    if descriptor >= 0:
        return descriptor
    _is_known = ctypes.get_errno() not in (errno.ENOSYS, errno.EPERM, errno.EINVAL)
    return None
