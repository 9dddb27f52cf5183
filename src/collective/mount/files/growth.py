"""Withholds the new size of an open file that grew elsewhere until the kernel has dropped its pages.

The kernel pads a file's last page with zeros. Given a larger size, it sets the size first and drops the pages
afterwards; in between, another program reads the padding as data.

Source: fuse_change_attributes in the kernel's fs/fuse/inode.c.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from mmap import PAGESIZE

from collective.mount.files.kernel_cache import Invalidation


@dataclass(slots=True)
class Growth:
    """Of one file that is open for reading only."""

    ino: int
    shown_bytes: int  # no cached page has padding below this size
    size_bytes: int = 0
    task: asyncio.Task[None] | None = None  # runs `catch_up`

    def is_withheld(self, size_bytes: int) -> bool:
        """Record the file's size; whether `catch_up` has to run before it is shown."""
        self.size_bytes = size_bytes
        if size_bytes < self.shown_bytes or not self.shown_bytes % PAGESIZE:
            self.shown_bytes = size_bytes
        return self.shown_bytes != size_bytes

    async def catch_up(self, invalidate: Callable[[Invalidation], Awaitable[None]]) -> None:
        try:
            while self.shown_bytes != (size_bytes := self.size_bytes):
                await invalidate(Invalidation(self.ino))
                self.shown_bytes = min(size_bytes, self.size_bytes)
                await invalidate(Invalidation(self.ino, attributes_only=True))  # it may have asked meanwhile
        finally:
            self.task = None
