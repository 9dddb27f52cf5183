"""Ends the waiting reads of a program that is killed; with O_DIRECT also if it handles SIGINT or SIGTERM.

The kernel waits uninterruptibly for O_DIRECT reads, and for a page that it reads without read-ahead: after read-ahead
has failed, or in a file that is mapped for random access. pyfuse3 passes on no FUSE_INTERRUPT and does not say who
reads, so the pending signals of the process that opened the file are polled in /proc.

The kernel's read-ahead outlives its program, and keeps a background request and the mount busy. So it fails when the
opener exits during the wait. If another program needs those pages, the kernel asks again for one at a time.

Source: fuse_direct_IO and fuse_read_folio in the kernel's fs/fuse/file.c.
"""

import asyncio
import errno
import os
from collections.abc import Awaitable
from contextlib import suppress
from functools import cached_property
from mmap import PAGESIZE
from pathlib import Path
from signal import SIGINT, SIGKILL, SIGTERM

from collective.mount.kernel.deadlines import Worker

Opener = tuple[int, bool]  # the thread that opened a file, and whether with O_DIRECT
POLL_SECONDS = 0.5
KILLED = 1 << (SIGKILL - 1)  # the kernel marks every thread so when any signal ends a process
ENDING_SIGNALS = sum(1 << (number - 1) for number in (SIGINT, SIGKILL, SIGTERM))


class Interrupts:
    """One timer serves all reads."""

    def __init__(self) -> None:
        self.openers: dict[int, Opener] = {}  # by handle
        self._reads: dict[Worker, tuple[Opener, int, asyncio.TimerHandle]] = {}  # its size, the timer at its start
        self._alive: set[int] = set()  # openers with read-ahead that the last poll found in /proc
        self._timer: asyncio.TimerHandle | None = None

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()

    async def watch[T](self, handle: int, size_bytes: int, read: Awaitable[T]) -> T:
        """What `read` returns. Raises: OSError (EINTR)."""
        worker = asyncio.current_task(self._loop)
        assert worker is not None
        self._timer = self._timer or self._loop.call_later(POLL_SECONDS, self._poll)
        self._reads[worker] = self.openers[handle], size_bytes, self._timer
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
        slow = {worker: opener for worker, (opener, _, timer) in self._reads.items() if timer is not self._timer}
        self._timer = self._loop.call_later(POLL_SECONDS, self._poll) if self._reads else None
        ending = set(filter(_is_ending, set(slow.values())))
        ahead = {
            worker: thread
            for worker, ((thread, is_direct), size_bytes, _) in self._reads.items()
            if size_bytes > PAGESIZE and not is_direct
        }
        alive = {thread for thread in set(ahead.values()) if os.path.exists(f"/proc/{thread}")}
        exited, self._alive = self._alive - alive, alive
        for worker, opener in slow.items():
            if opener in ending or ahead.get(worker) in exited:
                del self._reads[worker]
                worker.cancel()


def _is_ending(opener: Opener) -> bool:
    """Whether a thread of its process sleeps uninterruptibly while a signal is pending that ends the read.

    A program that handles its signal keeps its buffered reads: a failed one of a mapped file would be SIGBUS.
    """
    thread, is_direct = opener
    with suppress(OSError):
        state, pending = _state_and_signals(Path(f"/proc/{thread}"))
        if is_direct or state == b"Z" or pending & KILLED:  # spares a look at each thread of a media server
            signals = ENDING_SIGNALS if is_direct else KILLED
            threads = map(_state_and_signals, Path(f"/proc/{thread}/task").iterdir())
            return any(state == b"D" and pending & signals for state, pending in threads)
    return False


def _state_and_signals(task: Path) -> tuple[bytes, int]:
    status = dict(line.partition(b":\t")[::2] for line in (task / "status").read_bytes().splitlines())
    own, shared, blocked = (int(status[key], 16) for key in (b"SigPnd", b"ShdPnd", b"SigBlk"))
    return status[b"State"][:1], (own | shared) & ~blocked
