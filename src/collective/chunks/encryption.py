"""Encrypts a chunk, and decrypts any run of its segments.

    key      = BLAKE3 keyed by the writer's store secret, over (format byte, plain bytes)
    segment  = cipher(key, nonce = 7 zero bytes, u32 segment number, u8 last mark; 65,536 plain bytes)
    cipher   = AES-256-GCM in format 1, ChaCha20-Poly1305 in format 2
    hashes   = BLAKE3 of each encrypted segment, joined
    chunk id = BLAKE3, in its own context, of the hashes

A key says its format: one of format 1 has 32 bytes, others have the format byte before them.

Equal content of one writer gives equal chunks, in each format; without the secret no member can confirm a guess. A node
checks encrypted bytes against the id without the key; a reader checks before decrypting, so that a host that has the
key cannot forge. The last mark makes truncation at a segment boundary visible (as in STREAM, Hoang et al. 2015).
"""

import struct
from collections.abc import Buffer
from dataclasses import dataclass

from blake3 import blake3
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, ChaCha20Poly1305

from collective.core.errors import Corrupt, NotFound
from collective.core.layout import (
    AES_GCM,
    CHACHA20_POLY1305,
    ENCRYPTED_SEGMENT_BYTES,
    MAX_CHUNK_SIZE_BYTES,
    SEGMENT_BYTES,
    encrypted_size,
    segment_count,
)

HASH_BYTES = 32
KEY_BYTES = 32  # without the format byte
type SegmentCipher = AESGCM | ChaCha20Poly1305
_ID_CONTEXT = "collective 2026 chunk id 1"
_SECRET_CONTEXT = b"collective store secret 1\0"
_NONCE = struct.Struct(">7xIB")


@dataclass(frozen=True)
class EncryptedChunk:
    """`encrypted` without trailer, `hashes` 32 bytes per segment, `id` of 32 bytes."""

    id: bytes
    encrypted: memoryview
    hashes: bytes


def derive_store_secret(member_secret: bytes, store_id: bytes) -> bytes:
    """The secret of one (writer, DataStore) from the member's own 32 bytes. Losing it costs deduplication alone."""
    return blake3(_SECRET_CONTEXT + store_id, key=member_secret).digest()


def derive_chunk_key(secret: bytes, plain: Buffer, chunk_format: int = AES_GCM) -> bytes:
    """The key of a chunk of this format; `secret` is the store's, of 32 bytes."""
    mark = bytes([chunk_format])
    hasher = blake3(mark, key=secret)
    hasher.update(plain)
    return hasher.digest() if chunk_format == AES_GCM else mark + hasher.digest()


def cipher_of(key: bytes) -> SegmentCipher:
    """What a chunk with this key is encrypted with. Raises: Corrupt (a format of a later version)."""
    if len(key) == KEY_BYTES:
        return AESGCM(key)
    if len(key) != 1 + KEY_BYTES or key[0] != CHACHA20_POLY1305:
        raise Corrupt("a chunk has a format that this version does not know", "update Collective here")
    return ChaCha20Poly1305(key[1:])


def encrypt_chunk(key: bytes, plain: Buffer, into: bytearray | memoryview | None = None) -> EncryptedChunk:
    """Encrypt 1 byte to a whole chunk. `into` is a buffer of at least `encrypted_size(len(plain))` to write to.

    A key must never encrypt two different contents: take it from `derive_chunk_key`. Raises: ValueError (sizes).
    """
    source = memoryview(plain).cast("B")
    if not 0 < len(source) <= MAX_CHUNK_SIZE_BYTES:
        raise ValueError(f"a chunk has 1 to {MAX_CHUNK_SIZE_BYTES} bytes, not {len(source)}")
    count = segment_count(len(source))
    size = encrypted_size(len(source))
    target = memoryview(bytearray(size) if into is None else into)[:size]
    if len(target) < size:
        raise ValueError(f"{len(target)} bytes of room for {size} encrypted")
    cipher = cipher_of(key)
    hashes = []
    for number in range(count):
        segment = source[number * SEGMENT_BYTES : (number + 1) * SEGMENT_BYTES]
        start = number * ENCRYPTED_SEGMENT_BYTES
        encrypted = target[start : start + ENCRYPTED_SEGMENT_BYTES]
        cipher.encrypt_into(_NONCE.pack(number, number == count - 1), segment, None, encrypted)
        hashes.append(blake3(encrypted).digest())
    joined = b"".join(hashes)
    return EncryptedChunk(chunk_id(joined), target, joined)


def hash_segments(encrypted: Buffer) -> bytes:
    """The hash list of encrypted bytes that begin at a segment's start."""
    view = memoryview(encrypted).cast("B")
    return b"".join(
        blake3(view[start : start + ENCRYPTED_SEGMENT_BYTES]).digest()
        for start in range(0, len(view), ENCRYPTED_SEGMENT_BYTES)
    )


def chunk_id(hashes: bytes) -> bytes:
    """The id that a hash list names."""
    return blake3(hashes, derive_key_context=_ID_CONTEXT).digest()


def verify_hashes(id_: bytes, hashes: bytes, encrypted_size_bytes: int) -> None:
    """That a hash list is the one of this chunk, with a hash per segment. Raises: Corrupt."""
    if len(hashes) != HASH_BYTES * -(-encrypted_size_bytes // ENCRYPTED_SEGMENT_BYTES) or chunk_id(hashes) != id_:
        raise Corrupt("a chunk's hash list is not the one its id names")


def decrypt_segments(
    key: bytes | SegmentCipher,
    encrypted: Buffer,
    hashes_of_these: bytes,
    *,
    first_segment: int,
    chunk_size_bytes: int,
    out: memoryview,
) -> int:
    """Verify and open a run of segments into `out`; the number of plain bytes.

    `key`: as `derive_chunk_key` made it, or `cipher_of` it.

    `hashes_of_these` is the verified list's part for this run, `chunk_size_bytes` the chunk's plain size. The segments
    before a broken one are in `out` and good; nothing of the broken one is. Raises: Corrupt, ValueError (`out` size).
    """
    source = memoryview(encrypted).cast("B")
    last = segment_count(chunk_size_bytes) - 1
    count = len(hashes_of_these) // HASH_BYTES
    if not 0 < count <= last + 1 - first_segment or first_segment < 0 or len(hashes_of_these) % HASH_BYTES:
        raise Corrupt(f"{count} segments from {first_segment} are not in a chunk of {last + 1}")
    plain_bytes = min(count * SEGMENT_BYTES, chunk_size_bytes - first_segment * SEGMENT_BYTES)
    if len(source) != encrypted_size(plain_bytes):
        raise Corrupt(f"{len(source)} encrypted bytes where {encrypted_size(plain_bytes)} are due")
    if len(out) < plain_bytes:
        raise ValueError(f"{len(out)} bytes of room for {plain_bytes}")
    cipher = cipher_of(key) if isinstance(key, bytes) else key
    for index in range(count):
        number = first_segment + index
        encrypted_segment = source[index * ENCRYPTED_SEGMENT_BYTES : (index + 1) * ENCRYPTED_SEGMENT_BYTES]
        target = out[index * SEGMENT_BYTES : min((index + 1) * SEGMENT_BYTES, plain_bytes)]
        if blake3(encrypted_segment).digest() != hashes_of_these[index * HASH_BYTES : (index + 1) * HASH_BYTES]:
            raise Corrupt(f"segment {number} is not the one that was encrypted")
        try:
            cipher.decrypt_into(_NONCE.pack(number, number == last), encrypted_segment, None, target)
        except InvalidTag as error:
            target[:] = bytes(len(target))
            raise Corrupt(f"segment {number} does not open with its key") from error
    return plain_bytes


def run_bytes(size_bytes: int, first: int, count: int) -> int:
    """Encrypted bytes of a run of segments, cut at the end of a chunk of this encrypted size. Raises: NotFound."""
    length = min(count * ENCRYPTED_SEGMENT_BYTES, size_bytes - first * ENCRYPTED_SEGMENT_BYTES)
    if first < 0 or length <= 0:
        raise NotFound("no such segment in the chunk")
    return length


def range_of(size_bytes: int, first: int, count: int, memory: memoryview) -> tuple[int, int]:
    """(offset, bytes) of segments in a chunk of this encrypted size. Raises: NotFound, ValueError (too little
    memory)."""
    wanted = run_bytes(size_bytes, first, count)
    if len(memory) < wanted:
        raise ValueError(f"{len(memory)} bytes of room for {wanted} of a chunk")
    return first * ENCRYPTED_SEGMENT_BYTES, wanted
