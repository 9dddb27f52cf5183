"""The first bytes of a version, which come with its ticket: a program that opens a file reads them next."""

from __future__ import annotations

from dataclasses import dataclass

from collective.chunks import HASH_BYTES, decrypt_segments, verify_hashes
from collective.core.errors import Corrupt
from collective.core.layout import SEGMENT_BYTES, ChunkReference, encrypted_size, segment_count
from collective.transfer.content.holder import Holder


@dataclass(frozen=True, slots=True)
class Beginning:
    """The hash list of a version's first chunk and its first encrypted segments, as `holder` sent them."""

    holder: Holder
    hashes: bytes
    encrypted: bytes

    def plain_bytes(self, chunk: ChunkReference) -> int:
        """How far it reaches: to the end of the chunk, or of a segment."""
        if len(self.encrypted) >= encrypted_size(chunk.size_bytes):
            return chunk.size_bytes
        return len(self.encrypted) // encrypted_size(SEGMENT_BYTES) * SEGMENT_BYTES

    def open(self, chunk: ChunkReference, key: bytes | None, out: memoryview) -> tuple[bytes, bytes]:
        """Write its first plain bytes into `out`. The chunk's id and its verified hash list. Raises: Corrupt."""
        if chunk.id is None or key is None:
            raise Corrupt("bytes came for a hole")
        verify_hashes(chunk.id, self.hashes, encrypted_size(chunk.size_bytes))
        encrypted = memoryview(self.encrypted)[: encrypted_size(len(out))]
        listed = self.hashes[: segment_count(len(out)) * HASH_BYTES]
        opened = decrypt_segments(key, encrypted, listed, first_segment=0, chunk_size_bytes=chunk.size_bytes, out=out)
        if opened != len(out):
            raise Corrupt("the beginning of a file is shorter than it should be")
        return chunk.id, self.hashes
