"""Spaces out batches whose price is mostly fixed: a stream of single changes shares them, unless a caller waits."""

import asyncio
import math


class TokenBucket:
    """Allows `burst` events at once, and one each `interval_seconds` in the long run. Times are the caller's."""

    def __init__(self, interval_seconds: float, burst: int) -> None:
        self._interval_seconds = interval_seconds
        self._burst = burst
        self._empty_at = -math.inf  # one token has come for each interval since

    def wait_seconds(self, now: float) -> float:
        """Until there is a token; 0 if there is one."""
        return max(0.0, self._empty_at + self._interval_seconds - now)

    def take(self, now: float) -> None:
        """An event that did not wait for its token leaves no debt."""
        full_since = now - self._burst * self._interval_seconds
        self._empty_at = min(now, max(self._empty_at, full_since) + self._interval_seconds)


class Waiters(asyncio.Event):
    """Set for as long as any caller is inside its `with` block."""

    count = 0

    def __enter__(self) -> None:
        self.count += 1
        self.set()

    def __exit__(self, *_: object) -> None:
        self.count -= 1
        if not self.count:
            self.clear()
