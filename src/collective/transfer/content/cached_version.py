"""What the disk cache has of one version: asked before its holders, and given what they send."""

from __future__ import annotations

from collections.abc import Callable

from collective.catalog import VersionReference
from collective.core.layout import CHUNKS_PER_PAGE, ENCRYPTED_SEGMENT_BYTES, VersionLayout
from collective.transfer.content.disk_cache import DiskCache, run_of
from collective.transfer.content.version_pages import VersionPages


class CachedVersion:
    """One version's part of the cache."""

    def __init__(
        self, cache: DiskCache, reference: VersionReference, layout: VersionLayout, pages: VersionPages
    ) -> None:
        self.cache = cache
        self._names = reference.key_pages
        self._layout = layout
        self._pages = pages
        self.is_empty = False
        """Whether the disk knew nothing of it when it was opened, and nothing was taken since."""

    async def fill(
        self,
        chunk_index: int,
        chunk_id: bytes,
        key: bytes,
        first: int,
        count: int,
        out: memoryview,
        *,
        is_last: bool = False,
    ) -> int:
        """Write into `out` those of the segments that are here; their bit mask. `is_last`: no holder can be asked."""
        if self.is_empty and not is_last:
            return 0
        run = run_of(self._layout, chunk_index, chunk_id, first, count)
        return await self.cache.fill(run, key, out, is_last=is_last)

    def keep(
        self,
        chunk_index: int,
        chunk_id: bytes,
        first: int,
        hashes: bytes,
        encrypted: memoryview,
        written: Callable[[], None] = lambda: None,
    ) -> None:
        """Take the verified segments that a holder sent, from `first` on, and the chunk's hash list. `written` is
        called once `encrypted` is not needed any more."""
        self.is_empty = False
        index = chunk_index // CHUNKS_PER_PAGE
        if (page := self._pages.known(index)) is not None:
            self.cache.keep_pages(self._names[index], page.public, page.encrypted)
        run = run_of(self._layout, chunk_index, chunk_id, first, -(-len(encrypted) // ENCRYPTED_SEGMENT_BYTES))
        self.cache.keep(run, hashes, encrypted, written)
