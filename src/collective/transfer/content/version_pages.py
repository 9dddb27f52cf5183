"""The pages of one version: which chunks it has, and their keys. From this home's catalogue, or from the holders."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import NamedTuple

from collective.catalog import VersionReference
from collective.chunks import HASH_BYTES, decrypt_key_page, decrypt_segments, page_name, verify_hashes
from collective.core.bounded_map import BoundedMap
from collective.core.errors import Corrupt
from collective.core.layout import (
    CHUNKS_PER_PAGE,
    ChunkReference,
    VersionLayout,
    decode_page,
    encrypted_size,
    segment_count,
)
from collective.wire import control_pb2, feed_pb2

PAGES_KEPT = 16  # 35 KB each, 4 GiB of a version
CHUNKS_KEPT = 256  # with hash lists of 4 KiB: a gigabyte or two of film


class Page(NamedTuple):
    """`public` is the page as a node has to be shown it, `encrypted` the one with the keys; a key is None where its
    chunk is a hole."""

    public: bytes
    encrypted: bytes
    chunks: tuple[ChunkReference, ...]
    keys: tuple[bytes | None, ...]


@dataclass(eq=False, slots=True)
class KnownChunk:
    """Chunk `index` of a version, with the public page that lists it. `hashes` is its verified hash list, empty until a
    holder has sent it."""

    index: int
    id: bytes
    key: bytes
    size_bytes: int
    page_index: int
    page: bytes
    hashes: bytes = b""

    def decrypt(self, hashes: bytes, first: int, encrypted: memoryview, out: memoryview) -> None:
        """Verify a holder's answer, and fill `out` with its segments from `first` on. `hashes`: the hash list, if it
        came with them. May run in a thread. Raises: Corrupt."""
        if hashes:
            verify_hashes(self.id, hashes, encrypted_size(self.size_bytes))
            self.hashes = hashes
        listed = self.hashes[first * HASH_BYTES : (first + segment_count(len(out))) * HASH_BYTES]
        got = decrypt_segments(
            self.key, encrypted, listed, first_segment=first, chunk_size_bytes=self.size_bytes, out=out
        )
        if got != len(out):
            raise Corrupt("the answer has another length than was asked for")


class VersionPages:
    """The pages and chunks used last."""

    def __init__(self, reference: VersionReference, store_key: bytes, layout: feed_pb2.Layout) -> None:
        self.key_pages = reference.key_pages  # their names
        self._store_key = store_key
        self._layout = layout
        self.shape = VersionLayout(layout.size_bytes, layout.chunk_size_bytes)
        self._pages: dict[int, Page] = BoundedMap(PAGES_KEPT)
        self._chunks: dict[int, KnownChunk] = BoundedMap(CHUNKS_KEPT)
        self._fetching = asyncio.Lock()

    def known(self, index: int) -> Page | None:
        """The page, if it is here already."""
        return self._pages.get(index)

    def chunk(self, index: int) -> KnownChunk | None:
        """The chunk, if its page is here, and it has an id and a key."""
        if (known := self._chunks.get(index)) is not None:
            return known
        page_index, inside = divmod(index, CHUNKS_PER_PAGE)
        if (page := self._pages.get(page_index)) is None:
            return None
        listed, key = page.chunks[inside], page.keys[inside]
        if listed.id is None or key is None:
            return None
        known = self._chunks[index] = KnownChunk(index, listed.id, key, listed.size_bytes, page_index, page.public)
        return known

    async def get(self, index: int, fetch: Callable[[int], Awaitable[None]]) -> Page:
        """`fetch` finds a page that is not here, and calls `take`. Raises: Unreachable, Corrupt."""
        if (found := self._pages.get(index)) is not None:
            return found
        async with self._fetching:
            if index not in self._pages:
                await fetch(index)
            return self._pages[index]

    def learn(self, opened: control_pb2.OpenVersionReply) -> None:
        """Keep the pages that came with a ticket."""
        if opened.layout.layout_hash != self._layout.layout_hash:
            return  # a holder that names another layout teaches nothing
        for index, (public, encrypted) in enumerate(zip(opened.pages, opened.key_pages, strict=False)):
            with contextlib.suppress(Corrupt):
                self.take(index, public, encrypted)

    def take(self, index: int, public: bytes, encrypted: bytes) -> None:
        """Keep a page that is the one the layout names. Raises: Corrupt."""
        if index >= len(self._layout.pages) or page_name(public) != self._layout.pages[index]:
            raise Corrupt("a page is not the one the layout names")
        if page_name(encrypted) != self.key_pages[index]:
            raise Corrupt("an encrypted page is not the one the tree names")
        chunks, keys = decode_page(public), decrypt_key_page(self._store_key, encrypted)
        if len(chunks) != len(keys):
            raise Corrupt("a page and its keys do not match")
        if [chunk.size_bytes for chunk in chunks] != self.shape.chunk_sizes(index * CHUNKS_PER_PAGE, CHUNKS_PER_PAGE):
            raise Corrupt("the chunks listed do not add up to the file's size")
        self._pages[index] = Page(public, encrypted, chunks, keys)
