"""How a version's bytes are laid out: chunks of segments, listed in pages (design of the stored forms).

A version of `size_bytes` is cut into chunks of `chunk_size_bytes` (the last is short); 512 chunks make a page; a
chunk is encrypted in segments of 65,536 plain bytes, 65,552 encrypted (16 bytes of tag each). A chunk that is all zeros
is a hole: it has a size and no id. The public page lists (id, plain size); the encrypted page beside it lists the keys.
Everything here is arithmetic and packing; hashing and encrypting live in `chunks`.
"""

import struct
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache

from collective.core.errors import Corrupt
from collective.core.sizes import KIB, MIB

SEGMENT_BYTES = 64 * KIB
TAG_BYTES = 16
ENCRYPTED_SEGMENT_BYTES = SEGMENT_BYTES + TAG_BYTES
CHUNK_SIZE_BYTES = 8 * MIB  # media and hybrid
CHUNK_SIZE_BACKUP_BYTES = 4 * MIB
MAX_CHUNK_SIZE_BYTES = 8 * MIB
CHUNKS_PER_PAGE = 512
MAX_VERSION_PAGES = 224  # all pages of a version, of 35 KB each with its keys, go into one message of 8 MiB
CHUNK_ID_BYTES = 32
INLINE_LIMIT_BYTES = 4096  # contents up to this live in the tree row itself
AES_GCM, CHACHA20_POLY1305 = 1, 2  # formats of a chunk: what its segments are encrypted with
NEWEST_CHUNK_FORMAT = CHACHA20_POLY1305  # a reader knows this one and all before
_PAGE_FORMAT = 1
_PAGE_ROW = struct.Struct(">32sI")

PAGE_OF_ONE_BYTES = 1 + _PAGE_ROW.size  # the part of a page that lists its first chunk
_HOLE_ID = bytes(CHUNK_ID_BYTES)


def segment_count(size_bytes: int) -> int:
    """Segments of a chunk of `size_bytes` plain bytes (>= 1 byte)."""
    return -(-size_bytes // SEGMENT_BYTES)


def encrypted_size(size_bytes: int) -> int:
    """Encrypted bytes, without the trailer, of a chunk of `size_bytes` plain bytes."""
    return size_bytes + TAG_BYTES * segment_count(size_bytes)


MAX_ENCRYPTED_CHUNK_BYTES = encrypted_size(MAX_CHUNK_SIZE_BYTES)


@dataclass(frozen=True)
class ChunkReference:
    """One chunk of a version: `id` (32 bytes, None for a hole) and its plain size."""

    id: bytes | None
    size_bytes: int


@dataclass(frozen=True)
class VersionLayout:
    """The shape of a version: its size and chunk size; which chunk an offset is in."""

    size_bytes: int
    chunk_size_bytes: int

    @property
    def chunk_count(self) -> int:
        return -(-self.size_bytes // self.chunk_size_bytes)

    @property
    def page_count(self) -> int:
        return -(-self.chunk_count // CHUNKS_PER_PAGE)

    @property
    def encrypted_bytes(self) -> int:
        """What all chunks take together when they are encrypted."""
        whole, rest = divmod(self.size_bytes, self.chunk_size_bytes)
        return whole * encrypted_size(self.chunk_size_bytes) + (encrypted_size(rest) if rest else 0)

    def chunk_size(self, index: int) -> int:
        """Plain bytes of chunk `index`. Raises: IndexError."""
        if not 0 <= index < self.chunk_count:
            raise IndexError(f"chunk {index} of {self.chunk_count}")
        return min(self.chunk_size_bytes, self.size_bytes - index * self.chunk_size_bytes)

    def chunk_sizes(self, first: int, count: int) -> list[int]:
        """Plain bytes of `count` chunks from `first` on, or of as many as there are."""
        left_bytes = max(0, self.size_bytes - first * self.chunk_size_bytes)
        whole, rest = divmod(min(left_bytes, count * self.chunk_size_bytes), self.chunk_size_bytes)
        return [self.chunk_size_bytes] * whole + ([rest] if rest else [])


def stretches(mask: int, run_segments: int = 1 << 30) -> Iterator[tuple[int, int]]:
    """The (first, count) of every row of neighbours in a set of segments, cut at the edges of runs."""
    position = 0
    while mask >> position:
        if not mask >> position & 1:
            position += 1
            continue
        first = position
        edge = (first // run_segments + 1) * run_segments
        while position < edge and mask >> position & 1:
            position += 1
        yield first, position - first


def encode_page(chunks: Sequence[ChunkReference]) -> bytes:
    """The public page: one format byte, then (id, u32 plain size) per chunk, holes as 32 zero bytes."""
    if len(chunks) > CHUNKS_PER_PAGE:
        raise ValueError(f"a page holds {CHUNKS_PER_PAGE} chunks, not {len(chunks)}")
    rows = (_PAGE_ROW.pack(chunk.id or _HOLE_ID, chunk.size_bytes) for chunk in chunks)
    return bytes([_PAGE_FORMAT]) + b"".join(rows)


def is_chunk_list(page: bytes) -> bool:
    """Whether it has the form of a public page."""
    count, rest = divmod(len(page) - 1, _PAGE_ROW.size)
    return not rest and count <= CHUNKS_PER_PAGE and page[0] == _PAGE_FORMAT


def decode_page(page: bytes) -> tuple[ChunkReference, ...]:
    """The chunks of a public page. Raises: Corrupt."""
    return tuple([_hole(size) if id_ == _HOLE_ID else ChunkReference(id_, size) for id_, size in _rows(page)])


@lru_cache(maxsize=4)
def _hole(size_bytes: int) -> ChunkReference:
    return ChunkReference(None, size_bytes)


def ids_in_page(page: bytes) -> list[bytes]:
    """The ids of its chunks, without holes; a quarter of the time of `decode_page`. Raises: Corrupt."""
    return [id_ for id_, _ in _rows(page) if id_ != _HOLE_ID]


def sizes_in_page(page: bytes) -> list[int]:
    """The plain sizes of its chunks, with holes. Raises: Corrupt."""
    return [size_bytes for _, size_bytes in _rows(page)]


def encrypted_holes_bytes(pages: Iterable[bytes]) -> int:
    """The part of a version's `encrypted_bytes` that its holes spare, by its public pages."""
    with_holes = Counter(page for page in pages if _HOLE_ID in page and is_chunk_list(page))
    return sum(
        count * encrypted_size(size_bytes)
        for page, count in with_holes.items()
        for id_, size_bytes in _rows(page)
        if id_ == _HOLE_ID
    )


def _rows(page: bytes) -> Iterator[tuple[bytes, int]]:
    if not is_chunk_list(page):
        raise Corrupt("a page of chunk ids has an unknown form, or is too long")
    return _PAGE_ROW.iter_unpack(memoryview(page)[1:])


def bytes_beyond(pages: Sequence[bytes], earlier: Sequence[bytes]) -> int:
    """The encrypted bytes of the chunks on these public pages that are not on earlier ones. A broken page has none: it
    must not keep its file from being changed."""
    there, new = chunks_on(earlier), chunks_on(pages)
    return sum(encrypted_size(size_bytes) for id_, size_bytes in new.items() if id_ not in there)


def chunks_on(pages: Iterable[bytes]) -> dict[bytes, int]:
    """The plain sizes of the chunks on public pages, by id. A broken page has none."""
    distinct = filter(is_chunk_list, dict.fromkeys(pages))  # a sparse file repeats its page of holes
    return {id_: size for page in distinct for id_, size in _rows(page) if id_ != _HOLE_ID}


@dataclass(frozen=True)
class Run:
    """Consecutive segments of one chunk; `offset` of their first plain byte in the version, `size_bytes` of them."""

    chunk_index: int
    first_segment: int
    segment_count: int
    offset: int
    size_bytes: int


def runs_of(layout: VersionLayout, offset: int, size_bytes: int, max_segments: int) -> Iterator[Run]:
    """The runs, of at most `max_segments`, that cover an extent; widened to whole segments, clipped to the version."""
    position = offset - offset % SEGMENT_BYTES
    end = min(offset + size_bytes, layout.size_bytes)
    while position < end:
        chunk_index, inside = divmod(position, layout.chunk_size_bytes)
        chunk_end = chunk_index * layout.chunk_size_bytes + layout.chunk_size(chunk_index)
        count = min(max_segments, -(-(min(end, chunk_end) - position) // SEGMENT_BYTES))
        size = min(count * SEGMENT_BYTES, chunk_end - position)
        yield Run(chunk_index, inside // SEGMENT_BYTES, count, position, size)
        position += size
