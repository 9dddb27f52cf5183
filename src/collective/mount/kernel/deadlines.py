"""Cancels the kernel's requests that take too long."""

import asyncio
from time import monotonic
from typing import Any

Worker = asyncio.Task[Any]


class Deadlines:
    """The requests under way that may take `seconds` each. One timer serves all of them: `asyncio.timeout` for each
    would cost a twentieth of a small read."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self.due: dict[Worker, float] = {}  # the first deadline first
        self._loop: asyncio.AbstractEventLoop | None = None  # while the timer is set

    def begin(self) -> Worker:
        """The running task, which is cancelled unless `end` is called for it in time."""
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
            self._loop.call_later(self._seconds, self._cancel_late)
        worker = asyncio.current_task(self._loop)
        assert worker is not None
        self.due[worker] = monotonic() + self._seconds
        return worker

    def is_late(self, worker: Worker) -> bool:
        """Whether it was cancelled for its deadline, and for nothing else."""
        return worker not in self.due and worker.cancelling() == 1

    def end(self, worker: Worker) -> None:
        if self.due.pop(worker, None) is None:
            worker.uncancel()

    def _cancel_late(self) -> None:
        assert self._loop is not None
        for worker, due in list(self.due.items()):
            if due > monotonic():
                self._loop.call_later(due - monotonic(), self._cancel_late)
                return
            del self.due[worker]
            worker.cancel()
        self._loop = None
