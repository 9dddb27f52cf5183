"""Names of pages and layouts, and the encrypted pages that carry the chunk keys.

    page name      = BLAKE3, in its own context, of the page's bytes (public or encrypted)
    encrypted page = format byte, salt of 32 bytes, AES-256-GCM(HKDF-SHA256(DataStore key, salt), keys)
    layout hash    = BLAKE3, in its own context, of size, chunk size, coding and the public pages' names

In format 1 each key has 32 bytes. Format 2 is for pages with a chunk of another format than 1: each key has its chunk's
format byte before it. The key of a hole is zero bytes alone. The salt is drawn from the content, so that an unchanged
page keeps its name.
"""

import struct
from collections.abc import Sequence

from blake3 import blake3
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from collective.chunks.encryption import KEY_BYTES
from collective.core.errors import Corrupt
from collective.core.layout import AES_GCM, CHACHA20_POLY1305, CHUNKS_PER_PAGE
from collective.wire import feed_pb2

PAGE_NAME_BYTES = 32
_KEYS_ALONE, _KEYS_WITH_FORMATS = b"\x01", b"\x02"
_SALT_BYTES = 32
_AES_MARK = bytes([AES_GCM])
_PAGE_CONTEXT = "collective 2026 page name 1"
_LAYOUT_CONTEXT = "collective 2026 layout hash 1"
_SALT_CONTEXTS = {
    _KEYS_ALONE: b"collective key page salt 1\0",
    _KEYS_WITH_FORMATS: b"collective key page salt 2\0",
}
_KEY_INFO = b"collective key page 1"
_LAYOUT_HEAD = struct.Struct(">QIIII")


def page_name(page: bytes) -> bytes:
    """32 bytes."""
    return blake3(page, derive_key_context=_PAGE_CONTEXT).digest()


def compute_layout_hash(layout: feed_pb2.Layout) -> bytes:
    """What tickets and offers bind to. The members and the version id are not part of it. Raises: Corrupt."""
    if any(len(name) != PAGE_NAME_BYTES for name in layout.pages):
        raise Corrupt("a layout lists a page whose name is not of 32 bytes")
    head = _LAYOUT_HEAD.pack(
        layout.size_bytes, layout.chunk_size_bytes, layout.coding.k, layout.coding.m, len(layout.pages)
    )
    return blake3(head + b"".join(layout.pages), derive_key_context=_LAYOUT_CONTEXT).digest()


def _page_key(store_key: bytes, salt: bytes) -> bytes:
    return HKDF(hashes.SHA256(), KEY_BYTES, salt, _KEY_INFO).derive(store_key)


def encrypt_key_page(store_key: bytes, keys: Sequence[bytes | None]) -> bytes:
    """The encrypted page beside a public one; None for a hole."""
    if len(keys) > CHUNKS_PER_PAGE:
        raise ValueError(f"a page holds {CHUNKS_PER_PAGE} keys, not {len(keys)}")
    if any(key is not None and len(key) not in (KEY_BYTES, 1 + KEY_BYTES) for key in keys):
        raise ValueError(f"a chunk key has {KEY_BYTES} bytes, and a format byte before them if it is not format 1")
    if any(key is not None and len(key) > KEY_BYTES for key in keys):
        form = _KEYS_WITH_FORMATS
        plain = b"".join(bytes(1 + KEY_BYTES) if key is None else key.rjust(1 + KEY_BYTES, _AES_MARK) for key in keys)
    else:
        form = _KEYS_ALONE
        plain = b"".join(key or bytes(KEY_BYTES) for key in keys)
    salt = blake3(_SALT_CONTEXTS[form] + plain, key=store_key).digest()
    return form + salt + AESGCM(_page_key(store_key, salt)).encrypt(bytes(12), plain, form + salt)


def newest_format_in(key_page: bytes) -> int:
    """Of the chunks whose keys an encrypted page has."""
    return AES_GCM if key_page[:1] == _KEYS_ALONE else CHACHA20_POLY1305


def decrypt_key_page(store_key: bytes, page: bytes) -> tuple[bytes | None, ...]:
    """The keys, None for holes. Raises: Corrupt."""
    form, head, encrypted = page[:1], page[: 1 + _SALT_BYTES], page[1 + _SALT_BYTES :]
    if form not in _SALT_CONTEXTS or len(page) < 1 + _SALT_BYTES + 16:
        raise Corrupt("a page of chunk keys has an unknown form", "a newer version of Collective may know it")
    try:
        plain = AESGCM(_page_key(store_key, head[1:])).decrypt(bytes(12), encrypted, head)
    except InvalidTag as error:
        raise Corrupt("a page of chunk keys does not open with the DataStore's key") from error
    width = KEY_BYTES if form == _KEYS_ALONE else 1 + KEY_BYTES
    if len(plain) % width or len(plain) > width * CHUNKS_PER_PAGE:
        raise Corrupt("a page of chunk keys has a broken length")
    keys, hole = [plain[start : start + width] for start in range(0, len(plain), width)], bytes(width)
    return tuple(None if key == hole else key[-KEY_BYTES:] if key[:-KEY_BYTES] == _AES_MARK else key for key in keys)
