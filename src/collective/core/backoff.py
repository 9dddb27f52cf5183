"""Pauses between attempts: each is twice as long as the one before, up to a limit, and ends early with its cause."""


class Backoff:
    """Exponential back-off for one operation. Without `last_seconds` the pauses do not grow.

    A caller that sleeps asks for the `next` pause. One that does something else meanwhile asks `is_over` before an
    attempt, and calls `begin` with it.
    """

    def __init__(self, first_seconds: float = 0.0, last_seconds: float | None = None) -> None:
        self._first_seconds = self._next_seconds = first_seconds
        self._last_seconds = first_seconds if last_seconds is None else last_seconds
        self._conditions: object = None
        self.until = 0.0
        """When the pause of `begin` is over, by the caller's clock."""

    def next(self) -> float:
        """How many seconds to wait now."""
        seconds = self._next_seconds
        self._next_seconds = min(2 * seconds, self._last_seconds)
        return seconds

    def begin(self, now: float, least_seconds: float = 0.0) -> None:
        """`least_seconds`: in proportion to what the attempt cost, so that attempts take a bounded share of a core."""
        self.until = now + max(self.next(), least_seconds)

    def is_over(self, now: float, conditions: object = None) -> bool:
        """Whether an attempt is due. `conditions` is a snapshot of what its outcome depends on: when it differs from
        that of the last call, the pause ends and the next is the first again."""
        if conditions != self._conditions:
            self._conditions, self.until = conditions, now
            self.reset()
        return now >= self.until

    def reset(self) -> None:
        """The next pause is the first again."""
        self._next_seconds = self._first_seconds
