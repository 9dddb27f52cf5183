"""Writes of logs and state files, which must not hold up an event loop while their disk stalls, as SD cards do.

The caller waits briefly, so on a healthy disk a write is done when the call returns, and outlives a crash of the
process. During a stall writes queue in memory, in order. A process that exits in an orderly way waits for them.
"""

import atexit
import io
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import wait
from functools import partial
from typing import Any

from collective.core.disk_threads import DiskThreads

WAIT_SECONDS = 0.25  # once in a stall; half of what `status` reports of an event loop
MAX_QUEUED = 10_000  # some 10 MB of lines; beyond that each caller waits, or its write is dropped
MAX_WAIT_SECONDS = 60.0


class WriteBehind:
    """One queue with its thread. Thread-safe."""

    def __init__(self, *, drops_when_full: bool = False, exit_seconds: float = MAX_WAIT_SECONDS) -> None:
        self._drops_when_full = drops_when_full
        self._unsaved: dict[str, Callable[[], object]] = {}  # by name, the last save if it failed
        self._thread = DiskThreads(1)
        self._lock = threading.RLock()  # the garbage collector may log in the middle of a call
        self._queued_at = deque[float]()  # of each unfinished write, in monotonic seconds
        atexit.register(self.flush, exit_seconds)

    def write(self, work: Callable[[], object]) -> None:
        """Raises: what `work` raises while the caller waits. A later failure is not reported."""
        is_full = len(self._queued_at) >= MAX_QUEUED
        if is_full and self._drops_when_full:
            return
        wait_seconds = MAX_WAIT_SECONDS if is_full else WAIT_SECONDS - self.delay_seconds()
        with self._lock:
            try:
                call = self._thread.submit(work)
            except RuntimeError:  # at the machine's thread limit
                work()
                return
            self._queued_at.append(time.monotonic())
            call.add_done_callback(lambda _: self._queued_at.popleft())
        if wait([call], wait_seconds).done:
            call.result()

    def save(self, name: str, work: Callable[[], object]) -> None:
        """Write a state file. After an OSError `retry` repeats it, until a later save of that name replaces it."""
        self.write(partial(self._save, {name: work}))

    def retry(self) -> None:
        """Repeat the saves that failed."""
        if self._unsaved:
            self.write(lambda: self._save(dict(self._unsaved)))

    def _save(self, works: dict[str, Callable[[], object]]) -> None:
        for name, work in works.items():
            self._unsaved.pop(name, None)
            try:
                work()
            except OSError:
                self._unsaved[name] = work

    def flush(self, timeout_seconds: float | None = None) -> None:
        """Wait for the writes so far. Not to be called by one of them."""
        if self._queued_at:
            wait([self._thread.submit(lambda: None)], timeout_seconds)

    def delay_seconds(self) -> float:
        """How long the oldest unfinished write has waited."""
        try:
            return time.monotonic() - self._queued_at[0]
        except IndexError:
            return 0.0


HOME_WRITES = WriteBehind()
STDERR_WRITES = WriteBehind(drops_when_full=True, exit_seconds=1.0)  # a short wait: its reader may be gone for good
LOG_WRITES = WriteBehind(drops_when_full=True)


class _QueuedFile(io.FileIO):
    def write(self, data: Any) -> int:
        STDERR_WRITES.write(partial(super().write, bytes(data)))
        return len(data)


def queue_stderr() -> None:
    """From now on a full pipe or a paused terminal at `sys.stderr` holds up neither a writer nor the exit."""
    if (old := sys.__stderr__) and old is sys.stderr and not old.seekable():
        sys.stderr = io.TextIOWrapper(_QueuedFile(2, "w", closefd=False), old.encoding, old.errors, line_buffering=True)
