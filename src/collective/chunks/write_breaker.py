"""A circuit breaker for a bucket's writes: when it takes no more chunks, and when a trial write is due."""

import math
from dataclasses import dataclass

from collective.core.errors import CollectiveError, Unreachable

MOST_FAILURES = 3  # writes in a row; then the bucket takes no chunk until a trial write succeeds
TRIAL_PAUSE_FACTOR = 10  # times as long as a failed trial took, so that trials leave a thin line to others
LONGEST_TRIAL_PAUSE_SECONDS = 300.0


@dataclass
class WriteBreaker:
    """Times are monotonic seconds. `trial_bytes` is the size of the largest failed write: a smaller one would pass a
    quota, or a proxy's limit, that still refuses chunks."""

    refusal: CollectiveError | None = None  # why the bucket takes nothing
    failures: int = 0  # in a row
    trial_bytes: int = 0
    trial_due: float = -math.inf

    def write_succeeded(self) -> None:
        self.failures = 0

    def write_failed(self, error: CollectiveError, size_bytes: int) -> None:
        self.failures += 1
        if isinstance(error, Unreachable):
            self.trial_bytes = max(self.trial_bytes, size_bytes)
            if self.failures >= MOST_FAILURES:
                self.refusal = error.bare()

    def is_trial_due(self, now: float) -> bool:
        return bool(self.refusal or self.trial_bytes) and now >= self.trial_due

    def trial_succeeded(self) -> None:
        self.failures, self.trial_bytes, self.refusal = 0, 0, None

    def trial_failed(self, error: Unreachable, began: float, now: float) -> None:
        self.refusal = error.bare()
        self.trial_due = now + min(TRIAL_PAUSE_FACTOR * (now - began), LONGEST_TRIAL_PAUSE_SECONDS)
