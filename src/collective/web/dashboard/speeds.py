"""The transfer rates of copies, computed from samples of how much has arrived."""

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any

WINDOW_SECONDS = 600.0
LEAST_SECONDS = 4.0  # before that a speed is a guess


class Speeds:
    """Keeps the samples of the last ten minutes. None are taken while no page is open."""

    def __init__(self) -> None:
        self._seen: dict[str, deque[tuple[float, int]]] = {}

    def note(self, copies: Iterable[Mapping[str, Any]], now: float) -> dict[str, float]:
        """Bytes a second to each member that something arrived at. `now` in monotonic seconds."""
        speeds: dict[str, float] = {}
        for row in copies:
            seen = self._seen.setdefault(row["domain"], deque())
            moved = row["moved_bytes"]
            if seen and moved < seen[-1][1]:  # the home started again, or files were removed
                seen.clear()
            seen.append((now, moved))
            while now - seen[0][0] > WINDOW_SECONDS:
                seen.popleft()
            elapsed, arrived = now - seen[0][0], moved - seen[0][1]
            if arrived > 0 and elapsed >= LEAST_SECONDS:
                speeds[row["domain"]] = arrived / elapsed
        return speeds
