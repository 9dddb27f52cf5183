"""How much may be on its way from a home: what its line carries during one answer, and a little more.

Bytes that were asked for cannot be called back. A player that jumps in a film waits for all of them, so there are no
more than keep the line busy.

As BBR does (draft-ietf-ccwg-bbr), it takes the rate that was seen times the shortest answer. Pure.
"""

from math import inf
from typing import NamedTuple

from collective.core.sizes import KIB, MIB

QUEUED_SECONDS = 0.15  # what is beyond: the line is busy while the next question is on its way
# On a long line it is as much as the shortest answer, up to that of a satellite. TCP spreads an answer over the round
# trip, and the limit grows only by what is beyond: with 0.15 s at 600 ms a film stayed at a third of 10 Mbit/s.
MOST_QUEUED_SECONDS = 0.75
FIRST_BYTES, LEAST_BYTES = MIB, 256 * KIB
LONGEST_ROUND_TRIP_SECONDS = 0.5
UNEVEN_FACTOR = 4  # connections share a full line unevenly: one answer takes so many times as long as another
PAUSE_SECONDS = 60.0  # after it the round trip is measured anew: another path or network may have a longer one
KEPT = 0.95  # of the limit, with each answer that speaks for less: a connection is slow at first


class RequestSample(NamedTuple):
    """When it was asked, what had arrived by then, and how long before it the last answered one was asked."""

    asked_at: float
    arrived_bytes: int
    asking_seconds: float


class LineRate:
    """What was seen of one home's answers. `ahead_bytes` may be on their way at a time."""

    def __init__(self) -> None:
        self.ahead_bytes = FIRST_BYTES
        self._arrived_bytes = 0
        self._quickest_seconds = inf
        self._answered_asked_at = -inf
        self._overtaken_before = -inf
        self._newest: RequestSample | None = None  # until it is answered

    def asked(self, now: float) -> RequestSample:
        if now - self._answered_asked_at > PAUSE_SECONDS:
            self._quickest_seconds = inf
        if self._newest is None:  # the line was idle
            self._answered_asked_at = now
        self._newest = RequestSample(now, self._arrived_bytes, now - self._answered_asked_at)
        return self._newest

    def is_queued(self, seconds: float) -> bool:
        """Whether an answer that takes so long waits for the line."""
        return seconds > min(self._quickest_seconds + QUEUED_SECONDS / 2, LONGEST_ROUND_TRIP_SECONDS)

    def is_overtaken(self, asked_at: float) -> bool:
        """Whether a later question was answered so much sooner that the line cannot be the reason."""
        return asked_at < self._overtaken_before

    def answered(self, question: RequestSample, size_bytes: int, now: float) -> None:
        """After a lost packet many answers come at once, so bytes count as no faster than they were asked for."""
        seconds = now - question.asked_at
        self._arrived_bytes += size_bytes
        if question is self._newest:
            self._newest = None
        self._answered_asked_at = max(self._answered_asked_at, question.asked_at)
        self._overtaken_before = max(self._overtaken_before, now - UNEVEN_FACTOR * seconds)
        self._quickest_seconds = min(seconds, self._quickest_seconds)
        bytes_per_second = (self._arrived_bytes - question.arrived_bytes) / max(seconds, question.asking_seconds, 1e-6)
        queued_seconds = min(max(QUEUED_SECONDS, self._quickest_seconds), MOST_QUEUED_SECONDS)
        carried_bytes = int(bytes_per_second * (self._quickest_seconds + queued_seconds))
        self.ahead_bytes = max(carried_bytes, int(KEPT * self.ahead_bytes), LEAST_BYTES)
