"""Ends the waiting O_DIRECT reads of a program that received SIGINT, SIGTERM or SIGKILL.

The kernel waits for such reads uninterruptibly and sends no FUSE_INTERRUPT, so pending signals are polled in /proc.
pyfuse3 does not say who reads: the process that opened the file is watched.

Source: fuse_direct_IO in the kernel's fs/fuse/file.c.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Awaitable
from contextlib import suppress
from pathlib import Path
from signal import SIGINT, SIGKILL, SIGTERM
from typing import TypeVar

from collective.mount.kernel.deadlines import Worker

T = TypeVar("T")
POLL_SECONDS = 0.5
ENDING_SIGNALS = sum(1 << (number - 1) for number in (SIGINT, SIGKILL, SIGTERM))


class Interrupts:
    """One timer serves all reads. `openers`: by handle, the thread that opened it with O_DIRECT."""

    def __init__(self) -> None:
        self.openers: dict[int, int] = {}
        self._reads: dict[Worker, tuple[int, asyncio.TimerHandle]] = {}  # the opener, and the timer at its start
        self._timer: asyncio.TimerHandle | None = None

    async def watch(self, handle: int, read: Awaitable[T]) -> T:
        """What `read` returns. Raises: OSError (EINTR)."""
        worker = asyncio.current_task()
        assert worker is not None
        self._timer = self._timer or worker.get_loop().call_later(POLL_SECONDS, self._poll)
        self._reads[worker] = self.openers[handle], self._timer
        try:
            return await read
        except asyncio.CancelledError:
            if worker in self._reads or worker.cancelling() > 1:
                raise
            raise OSError(errno.EINTR, "the reader got a signal") from None
        finally:
            if self._reads.pop(worker, None) is None:
                worker.uncancel()

    def _poll(self) -> None:
        slow = {worker: opener for worker, (opener, timer) in self._reads.items() if timer is not self._timer}
        self._timer = asyncio.get_running_loop().call_later(POLL_SECONDS, self._poll) if self._reads else None
        ending = set(filter(_is_ending, set(slow.values())))
        for worker, opener in slow.items():
            if opener in ending:
                del self._reads[worker]
                worker.cancel()


def _is_ending(thread: int) -> bool:
    """Whether a thread of its process sleeps uninterruptibly while one of `ENDING_SIGNALS` is pending."""
    with suppress(OSError):
        for task in Path(f"/proc/{thread}/task").iterdir():
            status = dict(line.partition(b":\t")[::2] for line in (task / "status").read_bytes().splitlines())
            own, shared, blocked = (int(status[key], 16) for key in (b"SigPnd", b"ShdPnd", b"SigBlk"))
            if status[b"State"].startswith(b"D") and (own | shared) & ~blocked & ENDING_SIGNALS:
                return True
    return False
