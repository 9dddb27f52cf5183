"""Withholds the new size of an open file that grew elsewhere until the kernel has dropped its pages.

The kernel pads a file's last page with zeros. Given a larger size, it sets the size first and drops the pages
afterwards; in between, another program reads the padding as data.

Source: fuse_change_attributes in the kernel's fs/fuse/inode.c.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from mmap import PAGESIZE

from collective.core.tasks import Tasks
from collective.mount.files.kernel_cache import Invalidation


@dataclass(slots=True)
class Growth:
    """Of one file that is open for reading only."""

    ino: int
    shown_bytes: int  # no cached page has padding below this size
    tasks: Tasks
    invalidate: Callable[[Invalidation], Awaitable[None]]
    task: asyncio.Task[None] | None = None  # one for each size: an open waits for it, and the file may grow for hours
    _size_bytes: int = 0

    def withholds(self, size_bytes: int) -> bool:
        """Record the file's size; whether pages have to be dropped before it is shown. That is started."""
        self._size_bytes = size_bytes
        if size_bytes <= self.shown_bytes or not self.shown_bytes % PAGESIZE:
            self.shown_bytes = size_bytes
            return False
        self.task = self.task or self.tasks.start(self._catch_up())
        return True

    async def _catch_up(self) -> None:
        size_bytes = self._size_bytes
        try:
            await self.invalidate(Invalidation(self.ino))
            self.shown_bytes = max(self.shown_bytes, min(size_bytes, self._size_bytes))
            await self.invalidate(Invalidation(self.ino, attributes_only=True))  # it may have asked meanwhile
        finally:
            self.task = None
        self.withholds(self._size_bytes)
