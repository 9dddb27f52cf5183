"""How long a process's event loop was held up: during that time no film gets its next segment.

A driver (`daemon/event_loop_monitor`) measures from inside the loop how late it runs. Time that the machine took is not
counted: a loop that waits for a processor is not held up by this program.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from collective.health.finding import Finding
from collective.wire import lane_pb2

BOUND_SECONDS = 0.05  # what does not disturb a film: read-ahead covers it many times over
FINDING_SECONDS = 0.5  # a user who clicks through folders notices this
WINDOW_SECONDS = 60.0  # `recent` reaches back one to two of these


@dataclass
class LagStatistics:
    """The longest stall ever, the longest recent one, and how many exceeded `BOUND_SECONDS`. Times in seconds."""

    longest_seconds: float = 0.0
    over_bound: int = 0
    _window_ends: float = 0.0
    _current: float = 0.0
    _previous: float = 0.0

    def note(self, now: float, held_seconds: float) -> bool:
        """Record a tick that came `held_seconds` late; returns whether that exceeds the bound. `now` is monotonic."""
        self._advance_window(now)
        self.longest_seconds = max(self.longest_seconds, held_seconds)
        self._current = max(self._current, held_seconds)
        if held_seconds <= BOUND_SECONDS:
            return False
        self.over_bound += 1
        return True

    def report(self, now: float) -> lane_pb2.LoopHolds:
        """For status. `now` monotonic."""
        self._advance_window(now)
        return lane_pb2.LoopHolds(
            longest_seconds=self.longest_seconds,
            recent_seconds=max(self._current, self._previous),
            over_bound=self.over_bound,
        )

    def _advance_window(self, now: float) -> None:
        if now >= self._window_ends:
            stale = now >= self._window_ends + WINDOW_SECONDS
            self._previous, self._current = 0.0 if stale else self._current, 0.0
            self._window_ends = now + WINDOW_SECONDS


def holds_document(lag: lane_pb2.LoopHolds) -> dict[str, object]:
    """As plain values, for status and for a mount's record; times in milliseconds."""
    return {
        "longest_ms": round(lag.longest_seconds * 1000, 1),
        "recent_ms": round(lag.recent_seconds * 1000, 1),
        "over_bound": lag.over_bound,
        "bound_ms": BOUND_SECONDS * 1000,
    }


def hold_findings(process: str, lag: lane_pb2.LoopHolds) -> Iterable[Finding]:
    """A process that hung lately for so long that people notice."""
    if lag.recent_seconds > FINDING_SECONDS:
        yield Finding(
            "warning",
            f"{process} did not answer for {lag.recent_seconds:.1f} s a moment ago",
            "its log says when (loop.held); unless it was suspended, or the disk or memory is short, please report it",
            "process-held",
            process,
        )
