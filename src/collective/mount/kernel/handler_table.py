"""Puts handlers of our own into libfuse's table, for what pyfuse3 3.5 does not pass on.

Theory: libfuse learns its handlers from a table that pyfuse3 gives it when a session begins. pyfuse3's compiled module
calls libfuse through pointers in its global offset table. While a session begins, the one to `fuse_session_new` leads
here: the handlers are replaced, and libfuse goes on with the table. Where that pointer is not found nothing is changed.

Source: fuse_lowlevel.h of libfuse 3.2 to 3.18 (`fuse_lowlevel_ops`, to which members are added at the end alone).
"""

import ctypes
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple, Protocol

import pyfuse3

POINTER_BYTES = ctypes.sizeof(ctypes.c_void_p)
READABLE, WRITABLE = 1, 2  # PROT_READ, PROT_WRITE of mprotect(2)
LIBFUSE = ctypes.CDLL(pyfuse3.__file__)  # finds what the module itself is linked with

# arguments, handlers, size of their table, and the user's data; since 3.17 the version before that
NewSession = ctypes.CFUNCTYPE(
    ctypes.c_void_p, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_void_p, ctypes.c_void_p
)


class OwnHandler(Protocol):
    """`place` is its index in the table."""

    place: int

    def install(self, entry: ctypes.c_void_p) -> None:
        """Write its address into the table's entry, which holds pyfuse3's handler or nothing."""
        ...


class _Pointer(NamedTuple):
    """Where the module keeps the address of a function, `target`. `protected`: (address, bytes) of the memory that has
    to be made writable for a change, if any."""

    address: int
    target: int
    protected: tuple[int, int] | None


@contextmanager
def in_new_session(*own: OwnHandler) -> Iterator[None]:
    """A session that begins inside has these handlers, if that is possible. They must live as long as it does."""
    pointer = _find()
    if pointer is None:
        yield
        return
    go_on = NewSession(pointer.target)

    def begin(arguments: int, table: int, size_bytes: int, fourth: int, fifth: int) -> int | None:
        for handler in own:
            if size_bytes >= (handler.place + 1) * POINTER_BYTES:
                handler.install(ctypes.c_void_p.from_address(table + handler.place * POINTER_BYTES))
        return go_on(arguments, table, size_bytes, fourth, fifth)  # type: ignore[no-any-return]

    here = NewSession(begin)
    _redirect(pointer, ctypes.cast(here, ctypes.c_void_p).value)
    try:
        yield
    finally:
        _redirect(pointer, pointer.target)


def _find() -> _Pointer | None:
    name = "fuse_session_new"
    if hasattr(LIBFUSE, name + "_versioned"):  # since 3.17, where the plain name is a macro
        name += "_versioned"
    target = ctypes.cast(getattr(LIBFUSE, name), ctypes.c_void_p).value
    module = os.path.realpath(pyfuse3.__file__)
    if target is None or not os.path.exists("/proc/self/maps"):
        return None
    wanted = target.to_bytes(POINTER_BYTES, sys.byteorder)
    with open("/proc/self/maps", encoding="utf-8", errors="surrogateescape") as mapped:
        for line in mapped:
            span, access, _, _, _, *path = line.rstrip("\n").split(maxsplit=5)
            if path != [module] or not access.startswith("r") or "x" in access:
                continue
            start, end = (int(address, 16) for address in span.split("-"))
            found = ctypes.string_at(start, end - start).find(wanted)
            if found >= 0:
                return _Pointer(start + found, target, None if "w" in access else (start, end - start))
    return None


def _redirect(pointer: _Pointer, target: int | None) -> None:
    protect = ctypes.CDLL(None).mprotect
    protect.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    if pointer.protected and protect(*pointer.protected, READABLE | WRITABLE):
        return
    ctypes.c_void_p.from_address(pointer.address).value = target
    if pointer.protected:
        protect(*pointer.protected, READABLE)
