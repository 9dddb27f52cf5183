"""The stored forms stand still: golden values, and an opening by the document alone.

The file is made once by hand and changes only together with a new format byte (docs/protocol/chunks.md).
"""

import json
from pathlib import Path
from typing import Any

import pytest
from blake3 import blake3
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from collective.chunks import (
    ChunkStore,
    compute_layout_hash,
    decrypt_key_page,
    derive_chunk_key,
    derive_store_secret,
    encrypt_chunk,
    encrypt_key_page,
    page_name,
    rank_hosts,
)
from collective.core.layout import CHACHA20_POLY1305, ChunkReference, encode_page
from collective.wire import feed_pb2

GOLDEN = Path(__file__).parents[1] / "golden" / "chunks"
MEMBER_SECRET = bytes(range(32))
STORE_ID = bytes(range(32, 64))
STORE_KEY = bytes(range(64, 96))
SMALL = b"A film plays from another home.\n"
LARGE = bytes(number * 7 % 251 for number in range(65_536 + 100))
MEMBERS = ["alice.media.collective", "bob.media.collective", "carol.media.collective", "dave.media.collective"]


@pytest.fixture(scope="module")
def golden() -> Any:
    return json.loads((GOLDEN / "forms.json").read_text())


def forms() -> dict[str, object]:
    """Every form of the room, made now from fixed inputs."""
    secret = derive_store_secret(MEMBER_SECRET, STORE_ID)
    small_key, large_key = derive_chunk_key(secret, SMALL), derive_chunk_key(secret, LARGE)
    small, large = encrypt_chunk(small_key, SMALL), encrypt_chunk(large_key, LARGE)
    public = encode_page([ChunkReference(large.id, len(LARGE)), ChunkReference(None, 8 << 20)])
    keys = encrypt_key_page(STORE_KEY, [large_key, None])
    chacha_key = derive_chunk_key(secret, LARGE, CHACHA20_POLY1305)
    chacha = encrypt_chunk(chacha_key, LARGE)
    mixed_keys = encrypt_key_page(STORE_KEY, [chacha_key, None, large_key])
    layout = feed_pb2.Layout(
        size_bytes=len(LARGE) + (8 << 20),
        chunk_size_bytes=8 << 20,
        coding=feed_pb2.Coding(k=1, m=1),
        pages=[page_name(public)],
    )
    return {
        "store secret": secret.hex(),
        "small chunk": {
            "key": small_key.hex(),
            "sealed": bytes(small.encrypted).hex(),
            "hashes": small.hashes.hex(),
            "id": small.id.hex(),
        },
        "large chunk": {
            "key": large_key.hex(),
            "blake3 of sealed": blake3(large.encrypted).hexdigest(),
            "hashes": large.hashes.hex(),
            "id": large.id.hex(),
        },
        "large chunk of format 2": {
            "key": chacha_key.hex(),
            "blake3 of sealed": blake3(chacha.encrypted).hexdigest(),
            "hashes": chacha.hashes.hex(),
            "id": chacha.id.hex(),
        },
        "key page of format 2": {"page": mixed_keys.hex(), "name": page_name(mixed_keys).hex()},
        "public page": {"page": public.hex(), "name": page_name(public).hex()},
        "key page": {"page": keys.hex(), "name": page_name(keys).hex()},
        "layout hash": compute_layout_hash(layout).hex(),
        "ranking": rank_hosts(STORE_ID, MEMBERS),
    }


def test_every_form_is_the_one_that_was_written_down(golden: Any) -> None:
    assert forms() == golden


async def test_a_stored_chunk_is_the_golden_file_under_the_golden_name(golden: Any, tmp_path: Path) -> None:
    store = ChunkStore.open(tmp_path, capacity_bytes=1 << 30)
    id_ = bytes.fromhex(golden["small chunk"]["id"])
    await store.put(id_, bytes.fromhex(golden["small chunk"]["sealed"]))
    await store.close()
    kept = GOLDEN / f"{id_.hex()}-48"
    stored = tmp_path / "chunks" / id_.hex()[:2] / kept.name
    assert stored.read_bytes() == kept.read_bytes()


async def test_a_disk_written_by_an_earlier_version_is_read(golden: Any, tmp_path: Path) -> None:
    id_ = bytes.fromhex(golden["small chunk"]["id"])
    folder = tmp_path / "chunks" / id_.hex()[:2]
    folder.mkdir(parents=True)
    kept = GOLDEN / f"{id_.hex()}-48"
    (folder / kept.name).write_bytes(kept.read_bytes())
    store = ChunkStore.open(tmp_path, capacity_bytes=1 << 30)
    store.check(id_)
    assert store.read_hashes(id_).hex() == golden["small chunk"]["hashes"]
    await store.close()


def test_the_golden_chunk_opens_by_the_document_alone(golden: Any) -> None:
    """As another program would, knowing docs/protocol/chunks.md and none of our code."""
    chunk = golden["small chunk"]
    key, encrypted = bytes.fromhex(chunk["key"]), bytes.fromhex(chunk["sealed"])
    store_secret = blake3(b"collective store secret 1\0" + STORE_ID, key=MEMBER_SECRET).digest()
    assert key == blake3(b"\x01" + SMALL, key=store_secret).digest()
    assert chunk["hashes"] == blake3(encrypted).hexdigest()
    assert (
        chunk["id"] == blake3(blake3(encrypted).digest(), derive_key_context="collective 2026 chunk id 1").hexdigest()
    )
    nonce = bytes(7) + (0).to_bytes(4, "big") + b"\x01"
    assert AESGCM(key).decrypt(nonce, encrypted, None) == SMALL
    large = golden["large chunk"]
    first = AESGCM(bytes.fromhex(large["key"])).encrypt(bytes(12), LARGE[:65_536], None)
    last = AESGCM(bytes.fromhex(large["key"])).encrypt(bytes(7) + bytes([0, 0, 0, 1, 1]), LARGE[65_536:], None)
    assert large["hashes"] == blake3(first).hexdigest() + blake3(last).hexdigest()
    assert large["blake3 of sealed"] == blake3(first + last).hexdigest()


def test_the_golden_chunk_of_format_2_opens_by_the_document_alone(golden: Any) -> None:
    """From the page of keys to the plain bytes."""
    page = bytes.fromhex(golden["key page of format 2"]["page"])
    assert page[:1] == b"\x02"
    page_key = HKDF(SHA256(), 32, page[1:33], b"collective key page 1").derive(STORE_KEY)
    keys = AESGCM(page_key).decrypt(bytes(12), page[33:], page[:33])
    assert page[1:33] == blake3(b"collective key page salt 2\0" + keys, key=STORE_KEY).digest()
    assert keys[33:] == bytes(33) + b"\x01" + bytes.fromhex(golden["large chunk"]["key"])
    chunk = golden["large chunk of format 2"]
    assert keys[:33].hex() == chunk["key"]
    store_secret = bytes.fromhex(golden["store secret"])
    assert keys[:33] == b"\x02" + blake3(b"\x02" + LARGE, key=store_secret).digest()
    cipher = ChaCha20Poly1305(keys[1:33])
    first = cipher.encrypt(bytes(12), LARGE[:65_536], None)
    last = cipher.encrypt(bytes(7) + bytes([0, 0, 0, 1, 1]), LARGE[65_536:], None)
    assert chunk["hashes"] == blake3(first).hexdigest() + blake3(last).hexdigest()
    assert chunk["blake3 of sealed"] == blake3(first + last).hexdigest()


def test_the_golden_key_page_opens(golden: Any) -> None:
    keys = decrypt_key_page(STORE_KEY, bytes.fromhex(golden["key page"]["page"]))
    assert keys == (bytes.fromhex(golden["large chunk"]["key"]), None)
