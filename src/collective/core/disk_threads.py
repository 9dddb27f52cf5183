"""Threads for calls to a disk that may hang. Such a call cannot be interrupted, so the caller leaves it behind."""

import errno
import itertools
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue
from typing import Any

SPIN_UP_SECONDS = 20.0  # a large disk takes 10 to 15
LOOP_SECONDS = 1.0  # for an event loop that serves others: leases forgive one lost second

_overdue: dict[Path, Future[Any]] = {}  # by folder, the last call that was left behind
_idle: list[DiskThreads] = []  # between the calls of `unless_hung`; a new thread for each wakes an idle processor more
os.register_at_fork(after_in_child=_idle.clear)


class DiskThreads:
    """A pool of `count` threads. Unlike those of a ThreadPoolExecutor they do not keep the process from exiting."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._started = 0
        self._numbers = itertools.count()
        self._calls: dict[int, tuple[Future[Any], Callable[[], Any]]] = {}  # by number, until done or cancelled
        self._queue = SimpleQueue[int | None]()

    def submit[T](self, work: Callable[[], T]) -> Future[T]:
        """A call that is cancelled before it runs frees its buffers at once, even if all threads hang."""
        if self._started < self._count:
            threading.Thread(target=self._serve, name="disk", daemon=True).start()
            self._started += 1
        number, future = next(self._numbers), Future[T]()
        self._calls[number] = future, work
        future.add_done_callback(lambda _: self._calls.pop(number))
        self._queue.put(number)
        return future

    def close(self) -> None:
        """Have the threads end after the calls that were submitted; does not wait."""
        for _ in range(self._count):
            self._queue.put(None)

    def _serve(self) -> None:
        for number in iter(self._queue.get, None):
            future, work = self._calls.get(number, (None, None))
            if future and work and future.set_running_or_notify_cancel():
                try:
                    future.set_result(work())
                except Exception as error:
                    future.set_exception(error)
            del future, work  # they refer to the caller's buffers


class ElasticPool(ThreadPoolExecutor):
    """Starts one thread at once and more on demand. At the machine's thread limit calls wait for those that run."""

    def __init__(self) -> None:
        """Raises: RuntimeError."""
        super().__init__()
        super()._adjust_thread_count()

    def _adjust_thread_count(self) -> None:
        with suppress(RuntimeError):  # `submit` has queued the call, and would not return its future
            super()._adjust_thread_count()


def started_pool(count: int, name: str) -> ThreadPoolExecutor:
    """An executor whose threads all run. One that starts them on demand raises at the machine's thread limit and still
    runs the call later, when the caller has reused its buffers and descriptors. Raises: RuntimeError."""
    pool, all_started = ThreadPoolExecutor(count, name), threading.Event()
    try:
        for _ in range(count):
            pool.submit(all_started.wait)
    finally:
        all_started.set()
    return pool


def unless_hung[T](folder: Path, work: Callable[[], T], seconds: float | None = None) -> T:
    """The result of a short call to the disk of a folder. At the machine's thread limit it has no timeout.

    Raises: what `work` raises; TimeoutError after `seconds`, by default SPIN_UP_SECONDS, and then at once until that
    call has returned.
    """
    if folder not in _overdue or _overdue[folder].done():
        try:
            thread = _idle.pop()
        except IndexError:
            thread = DiskThreads(1)
        try:
            call = thread.submit(work)
        except RuntimeError:
            return work()
        if wait([call], seconds or SPIN_UP_SECONDS).done:
            _idle.append(thread)
            return call.result()
        thread.close()
        _overdue[folder] = call
    raise TimeoutError(errno.ETIMEDOUT, "the disk does not answer", str(folder))
