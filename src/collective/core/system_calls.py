"""System calls that `os` lacks where Python was built for an old C library, as conda's is.

Source: memfd_create(2), preadv2(2).
"""

import ctypes
import os

MFD_CLOEXEC = 1
RWF_NOWAIT = 8
_LIBC = ctypes.CDLL(None, use_errno=True)
_PREADV2 = getattr(_LIBC, "preadv2", None)  # musl has it since 1.2.5
_Iovec = ctypes.c_size_t * 2  # address, length


def memfd_create(name: str) -> int:
    """The descriptor of a new anonymous file in memory, closed on exec. Raises: OSError."""
    return checked(_LIBC.memfd_create(name.encode(), MFD_CLOEXEC))


def read_if_cached(descriptor: int, out: memoryview, offset: int) -> bool:
    """Fill `out`, which is not empty, without waiting for a disk. False unless all of it lies in the page cache, and
    the file system can tell."""
    vector = _Iovec(ctypes.addressof(ctypes.c_char.from_buffer(out)), len(out))
    return _PREADV2 is not None and _PREADV2(descriptor, vector, 1, ctypes.c_long(offset), RWF_NOWAIT) == len(out)


def checked(result: int) -> int:
    """What a C library that was loaded with `use_errno` has just returned. Raises: OSError."""
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
