"""A clock that tests move."""

__all__ = ["ManualClock"]


class ManualClock:
    """A clock that stands still until it is moved."""

    def __init__(self, wall_seconds: float = 1_700_000_000.0) -> None:
        self._wall_seconds = wall_seconds
        self._monotonic_seconds = 0.0

    def wall(self) -> float:
        return self._wall_seconds

    def monotonic(self) -> float:
        return self._monotonic_seconds

    def advance(self, seconds: float) -> None:
        """Move both readings forward by `seconds` (>= 0)."""
        if seconds < 0:
            raise ValueError("a clock advances forward; use jump() for a wall clock set back")
        self._wall_seconds += seconds
        self._monotonic_seconds += seconds

    def jump(self, seconds: float) -> None:
        """Set the wall reading forward or back; the monotonic one stays."""
        self._wall_seconds += seconds
