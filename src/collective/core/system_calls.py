"""System calls that `os` lacks where Python was built for an old C library, as conda's is.

Source: memfd_create(2), pidfd_open(2).
"""

from __future__ import annotations

import ctypes
import os

MFD_CLOEXEC = 1
SYS_PIDFD_OPEN = 434  # on x86, Arm and RISC-V; glibc has a function for it only since 2.36
_LIBC = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str) -> int:
    """The descriptor of a new anonymous file in memory, closed on exec. Raises: OSError."""
    return checked(_LIBC.memfd_create(name.encode(), MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    """A descriptor that becomes readable when the process has ended. Raises: ProcessLookupError, OSError."""
    return checked(_LIBC.syscall(ctypes.c_long(SYS_PIDFD_OPEN), ctypes.c_long(pid), ctypes.c_long(0)))


def checked(result: int) -> int:
    """What a C library that was loaded with `use_errno` has just returned. Raises: OSError."""
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
