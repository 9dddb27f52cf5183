"""An entry's bytes: built once, signed, kept verbatim, verified without re-encoding.

    hash      = BLAKE3-256 in its own context over the length-framed header, public part and encrypted part
    signature = Ed25519 over a tag and the hash
    encrypted = AES-256-GCM under HKDF-SHA256(DataStore key, salt), the header's bytes as associated data

The header carries the hash of the public part, so that the encrypted part is bound to it too.
"""

import os
from dataclasses import dataclass

from blake3 import blake3
from cryptography.exceptions import InvalidSignature, InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from google.protobuf.message import DecodeError, Message

from collective.core.errors import Corrupt, Misconfigured, Refused
from collective.core.sizes import MIB
from collective.wire import feed_pb2

FORMAT = 1
MAX_OPERATIONS = 1024  # one signature covers up to so many …
MAX_ENTRY_BYTES = MIB + 64 * 1024  # … or 1 MiB of them, with room for the envelope
SALT_BYTES = 32
MAX_SEQ = (1 << 48) - 1  # also of epochs; a change's place is its entry's seq times 1,024
MAX_LAMPORT = (1 << 63) - 1  # what a column holds
Body = feed_pb2.RootBody | feed_pb2.MemberBody | feed_pb2.StorePublic

_HASH_CONTEXT = "collective 2026 feed entry 1"
_PUBLIC_CONTEXT = "collective 2026 entry public part 1"
_ROOT_CONTEXT = "collective 2026 root feed id 1"
_MEMBER_CONTEXT = "collective 2026 member feed id 1"
_STORE_CONTEXT = "collective 2026 store feed id 1"
_OPERATION_CONTEXT = "collective 2026 operation id 1"
_KEY_CONTEXT = "collective 2026 datastore key name 1"
_SIGNATURE_TAG = b"collective feed entry 1\0"
_ENCRYPTION_INFO = b"collective entry seal 1"
_SUB_PATH_INFO = b"collective grant sub-path 1"


def root_feed_id(root_certificate_der: bytes) -> bytes:
    """32 bytes."""
    return blake3(root_certificate_der, derive_key_context=_ROOT_CONTEXT).digest()


def member_feed_id(first_ca_certificate_der: bytes) -> bytes:
    """32 bytes; unchanged when the CA rotates."""
    return blake3(first_ca_certificate_der, derive_key_context=_MEMBER_CONTEXT).digest()


def store_feed_id(member_feed: bytes, salt: bytes) -> bytes:
    """32 bytes, for a DataStore of the member with that feed: no other member can show a salt that gives them."""
    return blake3(member_feed + salt, derive_key_context=_STORE_CONTEXT).digest()


def key_name_of(key: bytes) -> bytes:
    """A DataStore key's name: its hash."""
    return blake3(key, derive_key_context=_KEY_CONTEXT).digest()


def operation_hash(operation_id: feed_pb2.OperationId) -> bytes:
    """32 bytes that show in an entry's public part that an operation is committed, without revealing its id."""
    return blake3(operation_id.random + operation_id.writer.encode(), derive_key_context=_OPERATION_CONTEXT).digest()


@dataclass(frozen=True)
class ParsedEntry:
    """An entry's parts; `raw` is what arrived, `header_bytes` what the hash and the encryption cover."""

    raw: bytes
    header_bytes: bytes
    header: feed_pb2.Header
    public_part: bytes
    encrypted_part: bytes
    signature: bytes
    hash: bytes


def parse_entry(raw: bytes) -> ParsedEntry:
    """Take the bytes apart and check their form; not yet their signature. Raises: Corrupt, Misconfigured."""
    if len(raw) > MAX_ENTRY_BYTES:
        raise Corrupt(f"an entry of {len(raw)} bytes is larger than any can be")
    try:
        envelope = feed_pb2.Entry.FromString(raw)
        header = feed_pb2.Header.FromString(envelope.header)
    except DecodeError as error:
        raise Corrupt("an entry cannot be decoded") from error
    if envelope.SerializeToString() != raw:
        raise Corrupt("an entry's envelope carries more than an entry")
    if header.format != FORMAT:
        raise Misconfigured(f"an entry has form {header.format}, this version reads form {FORMAT}", "update Collective")
    if (
        len(header.feed_id) != 32
        or len(header.epoch_id) != 16
        or not 1 <= header.seq <= MAX_SEQ
        or not 1 <= header.epoch_number <= MAX_SEQ
        or header.lamport > MAX_LAMPORT
    ):
        raise Corrupt("an entry's header is broken")
    if blake3(envelope.public_part, derive_key_context=_PUBLIC_CONTEXT).digest() != header.public_hash:
        raise Corrupt("an entry's public part is not the one its header names")
    if bool(envelope.sealed_part) != bool(header.salt) or bool(header.salt) != bool(header.key_name):
        raise Corrupt("an entry's encrypted part and its header disagree")
    return ParsedEntry(
        raw=raw,
        header_bytes=envelope.header,
        header=header,
        public_part=envelope.public_part,
        encrypted_part=envelope.sealed_part,
        signature=envelope.signature,
        hash=_hash(envelope.header, envelope.public_part, envelope.sealed_part),
    )


def _hash(header: bytes, public: bytes, encrypted: bytes) -> bytes:
    hasher = blake3(derive_key_context=_HASH_CONTEXT)
    for part in (header, public, encrypted):
        hasher.update(len(part).to_bytes(4, "big"))
        hasher.update(part)
    return hasher.digest()


def verify_signature(entry: ParsedEntry, public_key: Ed25519PublicKey) -> None:
    """Raises: Corrupt when the entry was not signed with this key as it is."""
    try:
        public_key.verify(entry.signature, _SIGNATURE_TAG + entry.hash)
    except InvalidSignature as error:
        raise Corrupt(
            f"entry {entry.header.seq} of feed {entry.header.feed_id.hex()[:12]} is not signed by its writer"
        ) from error


def build_entry(
    signing_key: Ed25519PrivateKey,
    previous: feed_pb2.Position,
    *,
    feed_id: bytes,
    lamport: int,
    wall_milliseconds: int,
    public_part: bytes,
    secret_plain: bytes = b"",
    store_key: bytes = b"",
) -> ParsedEntry:
    """The next entry after `previous` (a Position without hash: the first of epoch 1). Raises: Refused (too large)."""
    header = feed_pb2.Header(
        format=FORMAT,
        feed_id=feed_id,
        epoch_number=previous.epoch_number,
        epoch_id=previous.epoch_id,
        seq=previous.seq + 1,
        previous_hash=previous.hash,
        lamport=lamport,
        wall_milliseconds=wall_milliseconds,
        public_hash=blake3(public_part, derive_key_context=_PUBLIC_CONTEXT).digest(),
    )
    if secret_plain:
        header.salt = os.urandom(SALT_BYTES)
        header.key_name = key_name_of(store_key)
    header_bytes = header.SerializeToString(deterministic=True)
    encrypted = b""
    if secret_plain:
        encrypted = AESGCM(_entry_key(store_key, header.salt)).encrypt(bytes(12), secret_plain, header_bytes)
    digest = _hash(header_bytes, public_part, encrypted)
    envelope = feed_pb2.Entry(
        header=header_bytes,
        public_part=public_part,
        sealed_part=encrypted,
        signature=signing_key.sign(_SIGNATURE_TAG + digest),
    )
    raw = envelope.SerializeToString()
    if len(raw) > MAX_ENTRY_BYTES:
        raise Refused(f"an entry of {len(raw)} bytes is too large", "split the change")
    return ParsedEntry(raw, header_bytes, header, public_part, encrypted, envelope.signature, digest)


def _entry_key(store_key: bytes, salt: bytes) -> bytes:
    return HKDF(hashes.SHA256(), 32, salt, _ENCRYPTION_INFO).derive(store_key)


def decrypt_part(entry: ParsedEntry, store_key: bytes) -> bytes:
    """The encrypted part's plain bytes. Raises: Corrupt."""
    try:
        return AESGCM(_entry_key(store_key, entry.header.salt)).decrypt(
            bytes(12), entry.encrypted_part, entry.header_bytes
        )
    except InvalidTag as error:
        raise Corrupt(f"entry {entry.header.seq} does not open with its DataStore's key") from error


def encrypt_sub_path(store_key: bytes, store_id: bytes, path: bytes) -> bytes:
    """A folder inside a DataStore, as a public grant names it: nonce and AES-256-GCM under a key of its own."""
    nonce = os.urandom(12)
    return nonce + AESGCM(_sub_path_key(store_key)).encrypt(nonce, path, store_id)


def decrypt_sub_path(store_key: bytes, store_id: bytes, encrypted: bytes) -> bytes | None:
    """The folder, None when it was encrypted under another key."""
    try:
        return AESGCM(_sub_path_key(store_key)).decrypt(encrypted[:12], encrypted[12:], store_id)
    except InvalidTag, ValueError:
        return None


def _sub_path_key(store_key: bytes) -> bytes:
    return HKDF(hashes.SHA256(), 32, None, _SUB_PATH_INFO).derive(store_key)


def parse_body(kind: str, public_part: bytes) -> Body:
    """The public part of an entry of a feed of that kind (root, member, store); what cannot be decoded says nothing."""
    if kind == "root":
        return decode(feed_pb2.RootBody, public_part)
    if kind == "member":
        return decode(feed_pb2.MemberBody, public_part)
    return parse_store_public(public_part)


def parse_store_public(public_part: bytes) -> feed_pb2.StorePublic:
    """As `parse_body`."""
    return decode(feed_pb2.StorePublic, public_part)


def epoch_start_of(entry: ParsedEntry, kind: str) -> feed_pb2.EpochStart | None:
    """What an entry says of the epoch it opens, None when it opens none."""
    body = parse_body(kind, entry.public_part)
    return body.epoch_start if body.HasField("epoch_start") else None


def decode[Kind: Message](kind: type[Kind], raw: bytes) -> Kind:
    """A signed message; one that cannot be decoded is empty."""
    try:
        return kind.FromString(raw)
    except DecodeError:
        return kind()
