"""Where each part of a changed file is: in the journal, in the content below, or nowhere (zeros). Pure."""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from typing import NamedTuple

ZEROS = 0
BASE = -1
_START: Callable[[Piece], int] = attrgetter("start")
_END: Callable[[Piece], int] = attrgetter("end")


class Piece(NamedTuple):
    """Bytes [start, end) of a file. `seq`: the write record whose data they are, from its byte `skip` on; or BASE
    (`skip` is the offset in the base, which is `start`), or ZEROS."""

    start: int
    end: int
    seq: int
    skip: int


class Extents:
    """A file's unsent writes, as disjoint pieces in order. A later write hides what it covers."""

    __slots__ = ("_pieces", "size_bytes")

    def __init__(self, pieces: Iterable[Piece] = ()) -> None:
        self._pieces = list(pieces)
        self.size_bytes = _sum(self._pieces) if pieces else 0

    def __iter__(self) -> Iterator[Piece]:
        return iter(self._pieces)

    def __len__(self) -> int:
        return len(self._pieces)

    def copy(self) -> Extents:
        made = Extents()
        made._pieces, made.size_bytes = self._pieces[:], self.size_bytes
        return made

    def put(self, start: int, end: int, seq: int, skip: int = 0) -> None:
        """The data of a write. `end` > `start`."""
        if not self._pieces or start >= self._pieces[-1].end:  # a file written from front to back
            self._pieces.append(Piece(start, end, seq, skip))
            self.size_bytes += end - start
            return
        self._replace(start, end, [Piece(start, end, seq, skip)])

    def cut(self, size_bytes: int) -> None:
        """Nothing lies at or behind `size_bytes` any more."""
        if self._pieces and self._pieces[-1].end > size_bytes:
            self._replace(size_bytes, self._pieces[-1].end, [])

    @property
    def end(self) -> int:
        """Of the last piece."""
        return self._pieces[-1].end if self._pieces else 0

    def overlapping(self, start: int, end: int) -> list[Piece]:
        """The pieces in [start, end), clipped to it."""
        first, last = self._range(start, end)
        return [
            Piece(max(piece.start, start), min(piece.end, end), piece.seq, piece.skip + max(0, start - piece.start))
            for piece in self._pieces[first:last]
        ]

    def plan(self, start: int, end: int, base_limit: int) -> list[Piece]:
        """[start, end) without gaps: written pieces, the base below `base_limit`, zeros."""
        if len(self._pieces) == 1 and self._pieces[0].start == start and self._pieces[0].end == end:
            return self._pieces[:]  # a small file, written at once
        found: list[Piece] = []
        at = start
        for piece in (*self.overlapping(start, end), Piece(end, end, ZEROS, 0)):
            if at < min(piece.start, base_limit):
                found.append(Piece(at, min(piece.start, base_limit), BASE, at))
                at = found[-1].end
            if at < piece.start:
                found.append(Piece(at, piece.start, ZEROS, 0))
            if piece.start < piece.end:
                found.append(piece)
            at = piece.end
        return found

    def settle(self, upto: int, keep_start: int, keep_end: int) -> None:
        """Drop what was written up to seq `upto`, except what lies in [keep_start, keep_end)."""
        left: list[Piece] = []
        for piece in self._pieces:
            if piece.seq > upto:
                left.append(piece)
                continue
            start, end = max(piece.start, keep_start), min(piece.end, keep_end)
            if start < end:
                left.append(Piece(start, end, piece.seq, piece.skip + start - piece.start))
        self._pieces = left
        self.size_bytes = _sum(left)

    def _range(self, start: int, end: int) -> tuple[int, int]:
        """Indexes [first, last) of the pieces that have bytes in [start, end)."""
        first = bisect_right(self._pieces, start, key=_END)
        return first, bisect_right(self._pieces, end - 1, first, key=_START)

    def _replace(self, start: int, end: int, new: list[Piece]) -> None:
        first, last = self._range(start, end)
        if first < last:
            head, tail = self._pieces[first], self._pieces[last - 1]
            if head.start < start:
                new = [Piece(head.start, start, head.seq, head.skip), *new]
            if tail.end > end:
                new = [*new, Piece(end, tail.end, tail.seq, tail.skip + end - tail.start)]
        self.size_bytes += _sum(new) - _sum(self._pieces[first:last])
        self._pieces[first:last] = new


def _sum(pieces: list[Piece]) -> int:
    return sum(map(_END, pieces)) - sum(map(_START, pieces))


def merge_ranges(ranges: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Sorted, disjoint, without empty ones; ranges that touch are one."""
    merged: list[tuple[int, int]] = []
    for start, end in sorted(ranges):
        if start >= end:
            continue
        if merged and start <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(end, merged[-1][1]))
        else:
            merged.append((start, end))
    return merged
