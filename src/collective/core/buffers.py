"""A pool of large buffers: fresh pages, zeroed by the kernel one by one, are the costliest part of moving bytes."""

import contextlib
import mmap

from collective.core.idle_timer import IdleTimer

IDLE_SECONDS = 15.0  # players fetch more often
_LARGE_PAGE_BYTES = 2 << 20


def fresh_buffer(size_bytes: int, *, large_pages: bool = True) -> mmap.mmap:
    """Private, page-aligned, zeroed memory; in huge pages where the system has them."""
    buffer = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if large_pages and size_bytes >= _LARGE_PAGE_BYTES:
        with contextlib.suppress(OSError):  # a kernel without them gives small ones
            buffer.madvise(mmap.MADV_HUGEPAGE)
    return buffer


class BufferPool:
    """Keeps up to `keep_bytes` of returned buffers for reuse, and frees them when idle. One event loop owns it."""

    def __init__(self, keep_bytes: int) -> None:
        self._keep_bytes = keep_bytes
        self._spare: list[mmap.mmap] = []
        self.spare_bytes = 0
        self._idle = IdleTimer(IDLE_SECONDS, self.clear)

    def take(self, size_bytes: int) -> mmap.mmap:
        """A buffer of at least this size, not cleared."""
        for index in range(len(self._spare) - 1, -1, -1):  # the last one given back is the warmest
            if len(self._spare[index]) >= size_bytes:
                buffer = self._spare.pop(index)
                self.spare_bytes -= len(buffer)
                return buffer
        if self._spare:  # all too small for what is asked today
            self.spare_bytes -= len(self._spare.pop(0))
        return fresh_buffer(size_bytes)

    def give_back(self, buffer: mmap.mmap) -> None:
        """Return a buffer; the caller must not touch it again."""
        if self.spare_bytes + len(buffer) <= self._keep_bytes:
            self._spare.append(buffer)
            self.spare_bytes += len(buffer)
            self._idle.touch()

    def clear(self) -> None:
        self._spare.clear()
        self.spare_bytes = 0
