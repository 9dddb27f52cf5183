"""Times the calls to a disk, to tell a quick disk from a busy one, and a busy one from one that hangs."""

import contextlib
import math
import time
from collections.abc import Iterator

SLOW_CALL_SECONDS = 0.25  # a call that takes longer shows a busy disk
HUNG_SECONDS = 60.0  # for one read or write; a busy USB disk may take half of it for a sync
HUNG_WHILE_BUSY_SECONDS = 600.0  # the same while other slow calls finish: 256 MiB that are queued at 0.5 MB/s


class DiskWatch:
    """Thread-safe. `is_disk=False` is for an object store, which has its own timeouts and is never busy or hung."""

    def __init__(self, *, is_disk: bool) -> None:
        self._is_disk = is_disk
        self._waiting_since: list[float] = []  # of each call under way
        self._progress_at = -math.inf  # when a slow call last succeeded; a quick one may not have used the disk

    @contextlib.contextmanager
    def timed(self) -> Iterator[None]:
        """Time a call to the disk. As a decorator it runs in the call's thread, which outlasts a cancelled caller."""
        self._waiting_since.append(since := time.monotonic())
        try:
            yield
            if (now := time.monotonic()) - since > SLOW_CALL_SECONDS:
                self._progress_at = now
        finally:
            self._waiting_since.remove(since)

    def is_busy(self) -> bool:
        return self._longest_wait_seconds() > SLOW_CALL_SECONDS

    def is_hung(self) -> bool:
        makes_progress = time.monotonic() - self._progress_at < HUNG_SECONDS
        return self._longest_wait_seconds() > (HUNG_WHILE_BUSY_SECONDS if makes_progress else HUNG_SECONDS)

    def _longest_wait_seconds(self) -> float:
        now = time.monotonic()
        return now - min(self._waiting_since, default=now) if self._is_disk else 0.0
