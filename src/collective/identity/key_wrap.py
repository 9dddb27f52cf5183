"""Encrypting to a public key: HPKE base mode. A DataStore's key is wrapped to a member's wrapping key, a home's keys to
the key that its owner's recovery words make.

Source: RFC 9180; DHKEM(X25519, HKDF-SHA256), HKDF-SHA256, AES-256-GCM. The info binds a wrap to its store feed and to
the key's name, and a backup to its member, so that one that was moved elsewhere does not open.
"""

from functools import lru_cache

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hpke import AEAD, KDF, KEM, Suite

from collective.core.errors import Corrupt

_TAG = b"collective key wrap 1"
_BACKUP_TAG = b"collective key backup 1"
_SUITE = Suite(KEM.X25519, KDF.HKDF_SHA256, AEAD.AES_256_GCM)


def _info(feed_id: bytes, key_name: bytes) -> bytes:
    return _TAG + len(feed_id).to_bytes(2, "big") + feed_id + key_name


@lru_cache(maxsize=256)  # every member's wrapping key is judged in every round of maintenance
def is_wrapping_key(public: bytes) -> bool:
    """Whether a DataStore key can be wrapped to it: 32 bytes, and no point that gives the same secret to all."""
    try:
        X25519PrivateKey.generate().exchange(X25519PublicKey.from_public_bytes(public))
    except ValueError:
        return False
    return True


def wrap_key(recipient_public: bytes, key: bytes, *, feed_id: bytes, key_name: bytes) -> bytes:
    """Encapsulated key (32 bytes), then the ciphertext. Raises: Corrupt when the public key is none."""
    try:
        public = X25519PublicKey.from_public_bytes(recipient_public)
        return bytes(_SUITE.encrypt(key, public, info=_info(feed_id, key_name)))
    except ValueError as error:  # of another length, or a point that gives the same secret to all
        raise Corrupt("a member's wrapping key is not an X25519 public key") from error


def unwrap_key(private: X25519PrivateKey, wrapped: bytes, *, feed_id: bytes, key_name: bytes) -> bytes:
    """The key again. Raises: Corrupt when it was not wrapped for this key, feed and name."""
    try:
        return bytes(_SUITE.decrypt(wrapped, private, info=_info(feed_id, key_name)))
    except (InvalidTag, ValueError) as error:
        raise Corrupt("a wrapped key does not open with this home's wrapping key") from error


def encrypt_backup(words_public: X25519PublicKey, keys: bytes, member_domain: str) -> bytes:
    """A home's keys, for the owner of the recovery words."""
    return bytes(_SUITE.encrypt(keys, words_public, info=_BACKUP_TAG + member_domain.encode()))


def decrypt_backup(words_key: X25519PrivateKey, encrypted: bytes, member_domain: str) -> bytes:
    """The keys again. Raises: Corrupt when they were encrypted to another key or for another member."""
    try:
        return bytes(_SUITE.decrypt(encrypted, words_key, info=_BACKUP_TAG + member_domain.encode()))
    except (InvalidTag, ValueError) as error:
        raise Corrupt("the key backup does not open with these recovery words") from error
