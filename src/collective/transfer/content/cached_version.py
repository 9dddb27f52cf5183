"""What the disk cache has of one version: asked before its holders, and given what they send."""

from collections.abc import Callable

from collective.chunks.read_cache import CachedRun
from collective.core.errors import Corrupt
from collective.core.layout import ENCRYPTED_SEGMENT_BYTES, SEGMENT_BYTES, segment_count
from collective.core.sizes import MIB
from collective.transfer.content.disk_cache import DiskCache
from collective.transfer.content.version_pages import KnownChunk, VersionPages

LARGE_FILE_BYTES = 64 * MIB
EDGE_BYTES = 4 * MIB  # at both ends of a large file


class CachedVersion:
    """One version's part of the cache."""

    def __init__(self, cache: DiskCache, pages: VersionPages) -> None:
        self._cache = cache
        self._pages = pages
        self.is_empty = False
        """Whether the disk knew nothing of it when it was opened, and nothing was taken since."""

    async def load_page(self, index: int, *, is_last: bool = False) -> bool:
        """Whether the page was here. `is_last`: no holder gave it, so a disk that sleeps is waited for."""
        if (pages := await self._cache.pages(self._pages.key_pages[index], is_last=is_last)) is None:
            return False
        try:
            self._pages.take(index, *pages)
        except Corrupt:
            self._cache.forget_pages(self._pages.key_pages[index])
            return False
        return True

    async def is_whole(self, load_elsewhere: Callable[[int], bool]) -> bool:
        """Whether all its chunks are here, and all pages that `load_elsewhere` does not find."""
        for index in range(len(self._pages.key_pages)):
            is_loaded = load_elsewhere(index) or await self.load_page(index, is_last=True)
            page = self._pages.known(index) if is_loaded else None
            if page is None or not await self._cache.has_all(page.chunks):
                return False
        return True

    def keep_page(self, index: int) -> None:
        if pages := self._named_pages(index):
            self._cache.keep_pages(*pages)

    def _named_pages(self, index: int) -> tuple[bytes, bytes, bytes] | None:
        page = self._pages.known(index)
        return None if page is None else (self._pages.key_pages[index], page.public, page.encrypted)

    async def fill(self, chunk: KnownChunk, first: int, out: memoryview, *, is_last: bool = False) -> int:
        """Write into `out` those of the segments that are here; returns the bit mask of the missing ones."""
        count = segment_count(len(out))
        missing = (1 << count) - 1
        if is_last or not self.is_empty:
            missing &= ~await self._cache.fill(self._run(chunk, first, count), chunk.key, out, is_last=is_last)
        return missing

    def keep(
        self, chunk: KnownChunk, first: int, encrypted: memoryview, written: Callable[[], None] = lambda: None
    ) -> None:
        """Take the verified segments that a holder sent, from `first` on. `written` is called once `encrypted` is not
        needed any more."""
        self.is_empty = False
        self.keep_page(chunk.page_index)
        run = self._run(chunk, first, -(-len(encrypted) // ENCRYPTED_SEGMENT_BYTES))
        self._cache.keep(run, chunk.hashes, encrypted, written, self._named_pages(chunk.page_index))

    def _run(self, chunk: KnownChunk, first: int, count: int) -> CachedRun:
        """These segments, as the cache names them."""
        start = chunk.index * self._pages.shape.chunk_size_bytes + first * SEGMENT_BYTES
        is_edge = start < EDGE_BYTES or start + count * SEGMENT_BYTES > self._pages.shape.size_bytes - EDGE_BYTES
        is_large = self._pages.shape.size_bytes > LARGE_FILE_BYTES
        return CachedRun(chunk.id, chunk.size_bytes, first, count, is_edge and is_large)
