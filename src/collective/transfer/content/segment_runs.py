"""A run of segments of one chunk, as it is wanted and as it arrives."""

from __future__ import annotations

import mmap
from dataclasses import dataclass

from collective.chunks import decrypt_segments
from collective.core.layout import SEGMENT_BYTES, encrypted_size


@dataclass(frozen=True)
class ArrivedRun:
    """The hash list, if it was asked for, and the encrypted segments, which lie in `buffer`."""

    buffer: mmap.mmap
    hashes: bytes
    encrypted: memoryview


@dataclass(frozen=True)
class WantedRun:
    """`count` is already clipped by the caller to the chunk's end; `chunk_index` counts within the version."""

    chunk_id: bytes
    key: bytes
    size_bytes: int
    page_index: int
    page: bytes
    first: int
    count: int
    chunk_index: int = 0

    def place(self) -> tuple[bytes, int, bytes, int, int]:
        """The arguments of `Holder.read` that say which bytes are wanted."""
        return self.chunk_id, self.page_index, self.page, self.first, self.count

    def plain_bytes(self) -> int:
        return min(self.count * SEGMENT_BYTES, self.size_bytes - self.first * SEGMENT_BYTES)

    def encrypted_bytes(self) -> int:
        return encrypted_size(self.plain_bytes())

    def open(self, encrypted: memoryview, hashes: bytes, out: memoryview) -> None:
        decrypt_segments(
            self.key, encrypted, hashes, first_segment=self.first, chunk_size_bytes=self.size_bytes, out=out
        )
