"""Decides what to fetch before it is asked for, for the readers of one content. Pure.

Theory: a reader is known by where it reads, not by its file handle, because media servers open and close a file for
every read. Each *stream* remembers how far it got (`frontier`) and how much it read without a gap (`proven`). It may
be fetched ahead as much as it has proven, never more than the setting: that doubles the window with every window
consumed, and a scan that reads a head or a tail of H bytes costs at most about H bytes more. It begins with the first
whole run: up to there the kernel's own read-ahead will do, and most programs that look into a film have seen enough.
Only reads move a stream: when they stop, so does its read-ahead. A new stream may be a player that jumped: nothing is
fetched for the others until they are read again. A reader that skips most of what it passes loses its window.

    a request …                                     becomes
    near a stream's frontier (`REACH_BYTES`)        a step of that stream (the kernel sends a few out of order)
    elsewhere                                       a new stream with nothing proven; the least proven one goes
    at offset 0, near the end, or by a player       a new stream that may read ahead at once
    within the last bytes of the content            a step or a new stream, nothing lies ahead

Fetches ahead end at edges of 2 MiB runs, so that demand and read-ahead meet at the same edges; a window smaller than
a run is fetched in one span of segments.
"""

from dataclasses import dataclass
from operator import attrgetter

from collective.core.layout import SEGMENT_BYTES
from collective.core.sizes import KIB, MIB

RUN_BYTES = 2 * MIB  # 32 segments: 13 % less work a byte than 1 MiB (measured), still 17 ms at 1 Gbit/s
REACH_BYTES = 2 * MIB  # the kernel keeps a few 1 MiB requests in flight and they arrive shuffled
REACH_FACTOR = 2  # times what a stream has proven: few reads at random places are taken for its next step
SPARSE_FACTOR = 4  # up to so many times the segments that are read cost less than a round trip for each read
REQUEST_BYTES = 256 * KIB  # of the kernel's read-ahead
INDEX_BYTES = 4 * MIB  # of a film of three hours
MAXIMUM_STREAMS = 8  # readers distinguished in one content
IDLE_SECONDS = 20.0  # a paced player comes back within a few seconds; afterwards the reader has stopped
_PROVEN = attrgetter("proven")
_BY_PROOF = attrgetter("proven", "seen")


@dataclass(frozen=True, slots=True)
class Span:
    """Bytes `start` up to `end` (exclusive) of a content; `is_copy` as of the stream that wants them."""

    start: int
    end: int
    is_copy: bool = False


@dataclass(eq=False, slots=True)
class Stream:
    """One sequential reader. Offsets and sizes are in bytes, times in monotonic seconds."""

    frontier: int  # the end of its furthest read
    scheduled: int  # the end of what was fetched or is in flight
    proven: int = 0  # what it has read without a gap
    skipped: int = 0  # gaps that later reads have not made up for; they shrink the window
    window: int = 0  # read-ahead beyond the frontier, once it has read a whole run
    first_end: int = 0  # where read-ahead ends until then
    began: float = 0.0
    seen: float = 0.0  # its last read
    waiting: int = 0  # requests that wait for an unreachable home
    is_copy: bool = False  # only copying programs have read it recently
    is_left: bool = False  # since its last read a scan closed the file, or another stream began
    played_at: float = float("-inf")  # the last read by a program that does not copy


class ReadAhead:
    """The readers of one content of `size_bytes`."""

    def __init__(self, size_bytes: int, *, maximum_bytes: int) -> None:
        self._size_bytes = size_bytes
        self._maximum_bytes = maximum_bytes
        self._first_bytes = 0
        self.streams: list[Stream] = []

    def observe(self, offset: int, length: int, now: float) -> Stream:
        """Record a read request, and return the stream that it belongs to."""
        end = offset + length
        stream = self._nearest(offset, end) or self._begin(offset, end, now)
        # also behind the frontier: the sound of a badly interleaved film leaves gaps that its pictures fill
        made_up = SPARSE_FACTOR * max(length, SEGMENT_BYTES)
        stream.skipped = max(0, stream.skipped + max(0, end - stream.frontier) - made_up)
        if end > stream.frontier:
            stream.proven += min(length, end - stream.frontier)
            stream.frontier = end
            earned = min(self._maximum_bytes, stream.proven)
            stream.skipped = min(stream.skipped, earned)
            stream.window = earned - stream.skipped
        stream.scheduled = max(stream.scheduled, stream.frontier)
        stream.seen, stream.is_left = now, False
        return stream

    def begin_with(self, first_bytes: int) -> None:
        """Set the initial window of streams that are likely to continue."""
        self._first_bytes = min(first_bytes, self._maximum_bytes)
        for stream in self.streams:
            self._expect_more(stream, stream.frontier - stream.proven)

    def expect(self, start: int, end: int, now: float) -> None:
        """A reader will go from the first byte to `end` at least; what lies before `start` is fetched already."""
        if not self.streams:
            self.streams.append(Stream(frontier=0, scheduled=0, began=now))
        stream, end = self.streams[0], min(end, self._maximum_bytes)
        stream.scheduled, stream.seen = max(stream.scheduled, start), now
        stream.first_end = max(stream.first_end, end)

    @property
    def proven_bytes(self) -> int:
        """The most that one reader has read without a gap."""
        return max(map(_PROVEN, self.streams), default=0)

    def _expect_more(self, stream: Stream, start: int) -> None:
        if self._first_bytes and self._reads_on(start):
            stream.window = max(stream.window, self._first_bytes)
            stream.first_end = start + self._first_bytes

    def _reads_on(self, offset: int) -> bool:
        """Whether a new stream is likely to continue: at the start, in the index at the end, after a player's seek."""
        is_edge = not offset or offset >= self._size_bytes - INDEX_BYTES
        return is_edge or self.proven_bytes >= RUN_BYTES

    @property
    def wants_more(self) -> bool:
        """False when `take` would certainly return nothing."""
        return any(stream.scheduled < self._limit(stream) for stream in self.streams)

    def take(self, now: float, step_bytes: int = RUN_BYTES, *, is_copy: bool = False) -> Span | None:
        """The next span to fetch, up to a multiple of `step_bytes`, for the most recent stream with this `is_copy`;
        None when no such stream needs more."""
        since = max((now - IDLE_SECONDS, *(stream.began for stream in self.streams)))
        for stream in sorted(self.streams, key=lambda stream: -stream.seen):
            if stream.seen >= since and stream.is_copy == is_copy and (span := self._next(stream, step_bytes)):
                stream.scheduled = span.end
                return span
        return None

    def give_back(self, span: Span) -> None:
        """The span just taken could not be begun; it is offered again."""
        for stream in self.streams:
            if stream.scheduled == span.end:
                stream.scheduled = max(stream.frontier, span.start)

    def reschedule(self) -> None:
        """What was fetched ahead has left the cache: offer it again."""
        for stream in self.streams:
            stream.scheduled = stream.frontier

    def passed(self, start: int, end: int) -> bool:
        """Whether a proven reader read all of `start` to `end` and is beyond it: those bytes may go first."""
        return any(stream.frontier >= end and stream.frontier - stream.proven <= start for stream in self.streams)

    def has_reader_before(self, offset: int) -> bool:
        """Whether a sequential reader has yet to reach `offset`."""
        return any(stream.window and not stream.is_left and stream.frontier < offset for stream in self.streams)

    def expected(self, offset: int) -> float | None:
        """The last read of a sequential stream that has reached `offset`; None: there is no such stream."""
        return max(
            (stream.seen for stream in self.streams if stream.window and stream.frontier >= offset), default=None
        )

    def demand(self, stream: Stream, start: int, end: int, step_bytes: int = RUN_BYTES) -> Span:
        """What to fetch on a cache miss: the missing segments, or whole steps for a proven reader. At the start of a
        distant film the span ends on the boundary of a kernel request, so that a later open finds it cached whole."""
        step = step_bytes if stream.window >= RUN_BYTES else SEGMENT_BYTES
        last_step = REQUEST_BYTES if stream.first_end and step == SEGMENT_BYTES else step
        return Span(start // step * step, min(self._size_bytes, -(-end // last_step) * last_step), stream.is_copy)

    def _nearest(self, offset: int, end: int) -> Stream | None:
        best, best_distance = None, REACH_BYTES + 1
        for stream in self.streams:
            distance = abs(offset - stream.frontier)
            if distance > REACH_FACTOR * stream.proven:
                continue
            if stream.frontier - stream.proven <= offset < stream.frontier < end:
                distance = 0
            if distance < best_distance:
                best, best_distance = stream, distance
        return best

    def _begin(self, offset: int, end: int, now: float) -> Stream:
        for stream in self.streams:
            stream.is_left = True
        if len(self.streams) >= MAXIMUM_STREAMS:
            idle = [stream for stream in self.streams if now - stream.seen > IDLE_SECONDS]
            self.streams.remove(min(idle or self.streams, key=_BY_PROOF))
        stream = Stream(frontier=end, scheduled=end, proven=end - offset, began=now)
        self._expect_more(stream, offset)
        self.streams.append(stream)
        return stream

    def _limit(self, stream: Stream) -> int:
        limit = stream.frontier + stream.window if stream.proven >= RUN_BYTES else stream.first_end
        return min(self._size_bytes, limit)

    def _next(self, stream: Stream, step_bytes: int) -> Span | None:
        start, limit = stream.scheduled, self._limit(stream)
        if start >= limit:
            return None
        end = (start // step_bytes + 1) * step_bytes
        if end > limit:
            if limit == self._size_bytes:
                end = limit
            elif stream.window >= RUN_BYTES:
                return None  # wait until a whole step fits, rather than fetch slivers
            else:
                end = limit // SEGMENT_BYTES * SEGMENT_BYTES
        start = start // SEGMENT_BYTES * SEGMENT_BYTES
        return Span(start, end, stream.is_copy) if start < end else None
