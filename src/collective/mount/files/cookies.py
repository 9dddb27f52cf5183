"""Directory cookies: the positions that telldir(3) and NFS clients keep, and the names that they stand for.

A cookie is a hash of the entry's name, and a listing goes on with the next name in byte order. So a cookie means the
same in every listing, whatever else is made or removed, and after a restart. NFS needs that: its server opens the
directory anew for each page.
"""

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from hashlib import blake2s
from struct import Struct

from collective.core.bounded_map import BoundedMap
from collective.core.idle_timer import IdleTimer

AFTER_DOTS = 2  # 0 is the beginning, 1 and 2 are the cookies of `.` and `..`
LONG_MASK = 0x7FFF_FFFF  # telldir returns a `long`, so a 32-bit program keeps the lower half, and seeks to that
HASH_MASK = LONG_MASK << 32 | LONG_MASK  # keeps a cookie and its lower half positive
NAME_BIT = 4  # keeps both above AFTER_DOTS
GENERATION_NAMES = 50_000  # 7 MB
MOST_CLOSED = 64  # listings that NFS clients may continue: a walk has one for each level of its tree
IDLE_SECONDS = 300.0  # without a listing: then the memory is freed
_FIRST_WORD = Struct(">Q")  # twice as fast as `digest_size=8` with `int.from_bytes`


def cookie_of(name: bytes) -> int:
    word: int = _FIRST_WORD.unpack_from(blake2s(name).digest())[0]
    return word & HASH_MASK | NAME_BIT


class SentNames:
    """The names of one listing so far, in order, with their cookies. It only grows, so handles can share it."""

    def __init__(self) -> None:
        self.names: list[bytes] = []
        self.highest = b""
        self._cookies = array("Q")

    def add(self, names: list[bytes], cookies: Sequence[int]) -> None:
        """`names` are sorted; those up to `highest` are left out."""
        if (start := bisect_right(names, self.highest)) < len(names):
            self.names += names[start:]
            self._cookies.extend(cookies[start:])
            self.highest = names[-1]

    def find(self, cookie: int) -> bytes | None:
        """The name of a cookie, or of its lower half. Searches from the end: 0.3 s for a million names."""
        mask = HASH_MASK if cookie > LONG_MASK else LONG_MASK
        pairs = zip(reversed(self._cookies), reversed(self.names), strict=True)
        return next((name for sent, name in pairs if sent & mask == cookie), None)


class RecentCookies:
    """What a mount remembers beyond open handles: the names of at least its last GENERATION_NAMES cookies, in whichever
    directory, and the listings that a client may continue after that."""

    def __init__(self) -> None:
        self._young: dict[int, bytes] = {}
        self._old: dict[int, bytes] = {}
        self.closed = BoundedMap[int, SentNames](MOST_CLOSED)  # by directory, the listing that got furthest
        self._idle = IdleTimer(IDLE_SECONDS, self._clear)

    def add(self, names: Iterable[tuple[int, bytes]]) -> None:
        if len(self._young) >= GENERATION_NAMES:
            self._old, self._young = self._young, {}
        self._young.update(names)
        self._idle.touch()

    def find(self, cookie: int) -> bytes | None:
        return self._young.get(cookie) or self._old.get(cookie)

    def note_closed(self, ino: int, sent: SentNames, *, is_finished: bool) -> None:
        """Keep a closed listing that an NFS client may continue. Drop it at its end, or a tree walk would evict the
        listings of parent directories. A long one stays, since servers read ahead and seek back."""
        kept = self.closed.get(ino, sent)
        if not is_finished:
            if sent.names and sent.highest >= kept.highest:
                self.closed[ino] = sent
        elif kept is sent and len(sent.names) < GENERATION_NAMES:
            self.closed.pop(ino, None)

    def _clear(self) -> None:
        self._young, self._old = {}, {}
        self.closed.clear()
