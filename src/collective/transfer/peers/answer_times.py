"""How long members take to answer, by the kind of path, counted in a histogram for Prometheus.

Measured are the short messages of gossip: every few seconds one to each member, also while nothing happens.
"""

from bisect import bisect_left
from collections import deque
from dataclasses import dataclass, field

BOUNDS_SECONDS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
RECENT = 200  # answers, a quarter of an hour: what people read is how it is now


@dataclass
class PathTimes:
    """`counts`: answers in each class, one more than there are bounds; `total_seconds` of all."""

    counts: list[int] = field(default_factory=lambda: [0] * (len(BOUNDS_SECONDS) + 1))
    total_seconds: float = 0.0
    recent: deque[float] = field(default_factory=lambda: deque(maxlen=RECENT))

    def note(self, seconds: float) -> None:
        self.counts[bisect_left(BOUNDS_SECONDS, seconds)] += 1
        self.total_seconds += seconds
        self.recent.append(seconds)

    def recent_seconds(self, share: float, last: int = RECENT) -> float:
        """That share of the last answers took no longer; 0.5: the median."""
        ordered = sorted(list(self.recent)[-last:])
        return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else 0.0
