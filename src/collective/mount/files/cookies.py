"""Directory cookies: the positions that telldir(3) and NFS clients keep, and the names that they stand for.

A cookie is a hash of the entry's name, and a listing goes on with the next name in byte order. So a cookie means the
same in every listing, whatever else is made or removed, and after a restart. NFS needs that: its server opens the
directory anew for each page.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from hashlib import blake2s
from struct import Struct

from collective.core.idle_timer import IdleTimer

AFTER_DOTS = 2  # 0 is the beginning, 1 and 2 are the cookies of `.` and `..`
LONG_MASK = 0x7FFF_FFFF  # telldir returns a `long`, so a 32-bit program keeps the lower half, and seeks to that
HASH_MASK = LONG_MASK << 32 | LONG_MASK  # neither may be negative
NAME_BIT = 4  # keeps both above AFTER_DOTS
GENERATION_NAMES = 50_000  # 7 MB
IDLE_SECONDS = 300.0  # without a listing: then the memory is freed
_FIRST_WORD = Struct(">Q")  # a digest of that size would take twice as long


def cookie_of(name: bytes) -> int:
    word: int = _FIRST_WORD.unpack_from(blake2s(name).digest())[0]
    return word & HASH_MASK | NAME_BIT


class RecentCookies:
    """The names of at least the last GENERATION_NAMES cookies of a mount, in whichever directory."""

    def __init__(self) -> None:
        self._young: dict[int, bytes] = {}
        self._old: dict[int, bytes] = {}
        self._idle = IdleTimer(IDLE_SECONDS, self.clear)

    def add(self, names: Iterable[tuple[int, bytes]]) -> None:
        if len(self._young) >= GENERATION_NAMES:
            self._old, self._young = self._young, {}
        self._young.update(names)
        self._idle.touch()

    def find(self, cookie: int) -> bytes | None:
        return self._young.get(cookie) or self._old.get(cookie)

    def clear(self) -> None:
        self._young, self._old = {}, {}


class SentNames:
    """All names of one open listing. They are indexed on demand, from the last one back: few programs seek."""

    def __init__(self) -> None:
        self.count = 0
        self.highest = b""
        self._unindexed: list[bytes] = []
        self._by_cookie: dict[int, bytes] = {}

    def add(self, names: list[bytes]) -> None:
        """`names` are sorted. Those up to `highest` were sent before."""
        if further := names[bisect_right(names, self.highest) :]:
            self._unindexed += further
            self.count += len(further)
            self.highest = further[-1]

    def find(self, cookie: int) -> bytes | None:
        """Also by the lower half of a cookie."""
        while cookie not in self._by_cookie and self._unindexed:
            whole = cookie_of(name := self._unindexed.pop())
            self._by_cookie[whole] = self._by_cookie[whole & LONG_MASK] = name
        return self._by_cookie.get(cookie)
