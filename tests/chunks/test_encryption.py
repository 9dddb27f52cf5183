"""Sealing: what is encrypted opens to itself, whatever was changed on the way is Corrupt."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from collective.chunks import (
    HASH_BYTES,
    EncryptedChunk,
    chunk_id,
    decrypt_segments,
    derive_chunk_key,
    derive_store_secret,
    encrypt_chunk,
    hash_segments,
    verify_hashes,
)
from collective.core.errors import Corrupt
from collective.core.layout import (
    AES_GCM,
    CHACHA20_POLY1305,
    ENCRYPTED_SEGMENT_BYTES,
    MAX_CHUNK_SIZE_BYTES,
    SEGMENT_BYTES,
    encrypted_size,
    segment_count,
)

pytestmark = pytest.mark.parametrize("chunk_format", [AES_GCM, CHACHA20_POLY1305])
SECRET = bytes(range(32))
SIZES = st.one_of(
    st.integers(1, 400),
    st.sampled_from([SEGMENT_BYTES - 1, SEGMENT_BYTES, SEGMENT_BYTES + 1, 3 * SEGMENT_BYTES, 3 * SEGMENT_BYTES + 5]),
)


def encrypted_from(seed: int, size: int, chunk_format: int) -> tuple[bytes, bytes, EncryptedChunk]:
    plain = random.Random(seed).randbytes(size)
    key = derive_chunk_key(SECRET, plain, chunk_format)
    return plain, key, encrypt_chunk(key, plain)


def open_all(key: bytes, id_: bytes, encrypted: bytes | bytearray | memoryview, hashes: bytes, size: int) -> bytes:
    """As a reader does it: the list against the id, the segments against the list, then the key."""
    verify_hashes(id_, hashes, len(encrypted))
    out = bytearray(size)
    got = decrypt_segments(key, encrypted, hashes, first_segment=0, chunk_size_bytes=size, out=memoryview(out))
    assert got == size
    return bytes(out)


@given(seed=st.integers(0, 2**32), size=SIZES)
@settings(max_examples=60, deadline=None)
def test_what_is_sealed_opens_to_itself(chunk_format: int, seed: int, size: int) -> None:
    plain, key, chunk = encrypted_from(seed, size, chunk_format)
    assert len(chunk.encrypted) == encrypted_size(size)
    assert len(chunk.hashes) == HASH_BYTES * segment_count(size)
    assert hash_segments(chunk.encrypted) == chunk.hashes
    assert chunk_id(chunk.hashes) == chunk.id
    assert open_all(key, chunk.id, chunk.encrypted, chunk.hashes, size) == plain


@given(data=st.data())
@settings(max_examples=40, deadline=None)
def test_any_run_of_segments_opens_by_itself(chunk_format: int, data: st.DataObject) -> None:
    size = data.draw(st.integers(1, 5 * SEGMENT_BYTES))
    first = data.draw(st.integers(0, segment_count(size) - 1))
    count = data.draw(st.integers(1, segment_count(size) - first))
    plain, key, chunk = encrypted_from(size, size, chunk_format)
    encrypted = chunk.encrypted[first * ENCRYPTED_SEGMENT_BYTES : (first + count) * ENCRYPTED_SEGMENT_BYTES]
    hashes = chunk.hashes[first * HASH_BYTES : (first + count) * HASH_BYTES]
    out = bytearray(count * SEGMENT_BYTES)
    got = decrypt_segments(key, encrypted, hashes, first_segment=first, chunk_size_bytes=size, out=memoryview(out))
    assert out[:got] == plain[first * SEGMENT_BYTES : (first + count) * SEGMENT_BYTES]


def test_every_flipped_byte_of_a_chunk_is_corrupt(chunk_format: int) -> None:
    size = 300
    _, key, chunk = encrypted_from(1, size, chunk_format)
    for at in range(len(chunk.encrypted)):
        broken = bytearray(chunk.encrypted)
        broken[at] ^= 1
        with pytest.raises(Corrupt):
            open_all(key, chunk.id, broken, chunk.hashes, size)
        # A host that forges the list to fit is found by the id; one that could forge the id too, by the key.
        with pytest.raises(Corrupt):
            open_all(key, chunk.id, broken, hash_segments(broken), size)
        with pytest.raises(Corrupt):
            open_all(key, chunk_id(hash_segments(broken)), broken, hash_segments(broken), size)
    for at in range(len(chunk.hashes)):
        hashes = bytearray(chunk.hashes)
        hashes[at] ^= 0x80
        with pytest.raises(Corrupt):
            open_all(key, chunk.id, chunk.encrypted, bytes(hashes), size)


def test_a_chunk_cut_short_or_made_longer_is_corrupt(chunk_format: int) -> None:
    size = 3 * SEGMENT_BYTES
    _, key, chunk = encrypted_from(2, size, chunk_format)
    for length in (0, 1, ENCRYPTED_SEGMENT_BYTES, 2 * ENCRYPTED_SEGMENT_BYTES, len(chunk.encrypted) - 1):
        cut = chunk.encrypted[:length]
        with pytest.raises(Corrupt):
            open_all(key, chunk.id, cut, chunk.hashes, size)
        with pytest.raises(Corrupt):
            open_all(key, chunk.id, cut, hash_segments(cut), size)
    with pytest.raises(Corrupt):
        open_all(key, chunk.id, bytes(chunk.encrypted) + b"\0", chunk.hashes, size)


def test_a_shorter_chunk_does_not_pass_for_the_whole_even_to_the_holder_of_the_key(chunk_format: int) -> None:
    size = 3 * SEGMENT_BYTES
    _, key, chunk = encrypted_from(3, size, chunk_format)
    two = chunk.encrypted[: 2 * ENCRYPTED_SEGMENT_BYTES]
    hashes = hash_segments(two)
    with pytest.raises(Corrupt):  # the second segment was not encrypted as the last one
        open_all(key, chunk_id(hashes), two, hashes, 2 * SEGMENT_BYTES)


def test_segments_moved_within_or_between_chunks_are_corrupt(chunk_format: int) -> None:
    size = 2 * SEGMENT_BYTES
    _, key, chunk = encrypted_from(4, size, chunk_format)
    _, _, other = encrypted_from(5, size, chunk_format)
    first, second = chunk.encrypted[:ENCRYPTED_SEGMENT_BYTES], chunk.encrypted[ENCRYPTED_SEGMENT_BYTES:]
    for moved in (bytes(second) + bytes(first), bytes(first) + bytes(other.encrypted[ENCRYPTED_SEGMENT_BYTES:])):
        with pytest.raises(Corrupt):
            open_all(key, chunk.id, moved, chunk.hashes, size)
        forged = hash_segments(moved)
        with pytest.raises(Corrupt):  # also if the list and the id were made to fit
            open_all(key, chunk_id(forged), moved, forged, size)


def test_a_host_that_holds_the_key_cannot_forge(chunk_format: int) -> None:
    """It encrypts other bytes rightly, under the right number; only the list, and the id over it, tell."""
    size = 2 * SEGMENT_BYTES
    _, key, chunk = encrypted_from(9, size, chunk_format)
    forged = encrypt_chunk(key, b"forged" * 30_000).encrypted[:ENCRYPTED_SEGMENT_BYTES]
    encrypted = bytes(forged) + bytes(chunk.encrypted[ENCRYPTED_SEGMENT_BYTES:])
    with pytest.raises(Corrupt):
        open_all(key, chunk.id, encrypted, chunk.hashes, size)
    with pytest.raises(Corrupt):
        open_all(key, chunk.id, encrypted, hash_segments(encrypted), size)


def test_a_segment_asked_for_by_another_number_is_corrupt(chunk_format: int) -> None:
    size = 3 * SEGMENT_BYTES
    _, key, chunk = encrypted_from(6, size, chunk_format)
    out = memoryview(bytearray(SEGMENT_BYTES))
    with pytest.raises(Corrupt):
        decrypt_segments(
            key,
            chunk.encrypted[:ENCRYPTED_SEGMENT_BYTES],
            chunk.hashes[:HASH_BYTES],
            first_segment=1,
            chunk_size_bytes=size,
            out=out,
        )
    for first in (-1, 3, 2**32):
        with pytest.raises(Corrupt):
            decrypt_segments(
                key,
                chunk.encrypted[:ENCRYPTED_SEGMENT_BYTES],
                chunk.hashes[:HASH_BYTES],
                first_segment=first,
                chunk_size_bytes=size,
                out=out,
            )


def test_nothing_of_a_segment_that_does_not_open_is_left_in_the_buffer(chunk_format: int) -> None:
    _, _, chunk = encrypted_from(7, 5000, chunk_format)
    out = bytearray(5000)
    with pytest.raises(Corrupt):
        decrypt_segments(
            bytes(32), chunk.encrypted, chunk.hashes, first_segment=0, chunk_size_bytes=5000, out=memoryview(out)
        )
    assert out == bytes(5000)


def test_equal_content_of_one_writer_gives_equal_chunks_and_of_another_does_not(chunk_format: int) -> None:
    plain = b"the same film" * 1000
    one = encrypt_chunk(derive_chunk_key(SECRET, plain, chunk_format), plain)
    again = encrypt_chunk(derive_chunk_key(SECRET, plain, chunk_format), plain, bytearray(20_000))
    assert (one.id, bytes(one.encrypted)) == (again.id, bytes(again.encrypted))
    other = derive_store_secret(SECRET, b"another store")
    assert other != SECRET
    assert encrypt_chunk(derive_chunk_key(other, plain, chunk_format), plain).id != one.id


def test_sizes_that_are_no_chunk_and_buffers_that_are_too_small_are_refused(chunk_format: int) -> None:
    for size in (0, MAX_CHUNK_SIZE_BYTES + 1):
        with pytest.raises(ValueError, match="bytes"):
            encrypt_chunk(bytes(32), bytes(size))
    with pytest.raises(ValueError, match="room"):
        encrypt_chunk(bytes(32), bytes(100), bytearray(115))
    _, key, chunk = encrypted_from(8, 100, chunk_format)
    with pytest.raises(ValueError, match="room"):
        decrypt_segments(
            key, chunk.encrypted, chunk.hashes, first_segment=0, chunk_size_bytes=100, out=memoryview(bytearray(99))
        )


def test_one_content_has_another_key_and_id_in_each_format(chunk_format: int) -> None:
    """So that no key is ever used by both ciphers, and no id names two rows of bytes."""
    plain = b"the same film" * 1000
    other = AES_GCM + CHACHA20_POLY1305 - chunk_format
    keys = [derive_chunk_key(SECRET, plain, one) for one in (chunk_format, other)]
    assert keys[0][-32:] != keys[1][-32:]
    assert encrypt_chunk(keys[0], plain).id != encrypt_chunk(keys[1], plain).id


def test_a_format_of_a_later_version_is_named_as_such(chunk_format: int) -> None:
    plain, _, chunk = encrypted_from(10, 100, chunk_format)
    later = derive_chunk_key(SECRET, plain, CHACHA20_POLY1305 + 1)
    with pytest.raises(Corrupt, match="format that this version does not know"):
        open_all(later, chunk.id, chunk.encrypted, chunk.hashes, 100)
