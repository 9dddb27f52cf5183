"""System calls that `os` lacks where Python was built for an old C library, as conda's is.

Source: memfd_create(2).
"""

from __future__ import annotations

import ctypes
import os

MFD_CLOEXEC = 1
_LIBC = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str) -> int:
    """The descriptor of a new anonymous file in memory, closed on exec. Raises: OSError."""
    return checked(_LIBC.memfd_create(name.encode(), MFD_CLOEXEC))


def checked(result: int) -> int:
    """What a C library that was loaded with `use_errno` has just returned. Raises: OSError."""
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
