"""Backs up a home's irreplaceable keys, encrypted to its owner's recovery words, and restores a home from them.

recovery setup --public half of the words' key--> make_backup --> KeyBackup in the member feed, at every home
recover --the words--> open_backup --> furnish_again: the same member, with new keys for its connections
"""

from collections.abc import Sequence
from hashlib import sha256
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from collective.admission.member_keys import COMPONENTS, MemberSecrets, furnish, open_home_keys
from collective.admission.offline_join import parse_form
from collective.catalog import Reader
from collective.catalog.key_backups import key_backup
from collective.core.errors import Corrupt, Misconfigured
from collective.identity import (
    MemberAuthority,
    fingerprint,
    load_certificate,
    save_certificate,
    save_private_key,
)
from collective.identity.certificates import X509_ERRORS
from collective.identity.key_wrap import decrypt_backup, encrypt_backup
from collective.identity.keys import CURRENT_ROOT, FIRST_ROOT
from collective.identity.renewal import can_renew, member_authority
from collective.identity.trust import certified_key_hash
from collective.wire import admission_pb2, feed_pb2

FORMAT = 1


def backed_up_keys(directory: Path) -> bytes:
    """The irreplaceable keys of the home with this identity folder, as `BackedUpKeys`; the same keys give the same
    bytes. Raises: Misconfigured if one is missing."""
    if not can_renew(directory):
        raise Misconfigured(
            f"{directory / 'member-ca.key'} is not there, and no home can be brought back without it",
            "put it back, and type the command again",
        )
    home = open_home_keys(directory)
    return admission_pb2.BackedUpKeys(
        format=FORMAT,
        root_hash=fingerprint(load_certificate(directory / FIRST_ROOT)),
        member_ca_key=member_authority(directory).key.private_bytes_raw(),
        signing_key=home.keys.signing_key.private_bytes_raw(),
        card_key=home.keys.wrapping_key.private_bytes_raw(),
        chunk_secret=home.chunk_secret,
        root_key=home.keys.root_key.private_bytes_raw() if home.keys.root_key else b"",
        machine_keys=[certified_key_hash(load_certificate(directory / f"{name}.crt")) for name, _, _ in COMPONENTS],
    ).SerializeToString(deterministic=True)


def make_backup(keys: bytes, words_key: bytes, member_domain: str) -> feed_pb2.KeyBackup:
    """Encrypt `keys` to `words_key`, the recovery words' X25519 public key. Raises: Corrupt if that is malformed."""
    try:
        public = X25519PublicKey.from_public_bytes(words_key)
        encrypted = encrypt_backup(public, keys, member_domain)
    except ValueError as error:
        raise Corrupt("the recovery words' key is not an X25519 public key") from error
    return feed_pb2.KeyBackup(words_key=words_key, encrypted=encrypted, keys_hash=sha256(keys).digest())


def is_of(backup: feed_pb2.KeyBackup, keys: bytes) -> bool:
    """Whether these are the keys in a backup."""
    return backup.keys_hash == sha256(keys).digest()


def is_recovered_elsewhere(reader: Reader, directory: Path, lost_keys: Sequence[bytes]) -> bool:
    """Whether another machine has already replaced the lost one that this identity folder was made to replace:
    `lost_keys` are revoked, and the latest backup is neither this machine's nor the lost one's."""
    if not lost_keys or not {(reader.own_domain, key) for key in lost_keys} <= set(reader.revoked_keys()):
        return False
    backup = key_backup(reader, reader.own_domain)
    if backup is None or not can_renew(directory):
        return False
    own = backed_up_keys(directory)
    lost = admission_pb2.BackedUpKeys.FromString(own)
    lost.machine_keys[:] = lost_keys
    return not is_of(backup, own) and not is_of(backup, lost.SerializeToString(deterministic=True))


def open_backup(words_key: X25519PrivateKey, encrypted: bytes, member_domain: str) -> admission_pb2.BackedUpKeys:
    """The keys in a backup. Raises: Corrupt for wrong words, Misconfigured when a later version made it."""
    keys = decrypt_backup(words_key, encrypted, member_domain)
    return parse_form(admission_pb2.BackedUpKeys(), keys, "key backup")


def furnish_again(
    directory: Path,
    keys: admission_pb2.BackedUpKeys,
    roots: tuple[x509.Certificate, x509.Certificate],
    member_ca: x509.Certificate,
    now: float,
) -> None:
    """Make `directory` the identity of the member whose home was lost. Its connections get new keys, so that the lost
    machine's can be revoked. `roots`: the federation's first root certificate, and the newest.

    Raises: Corrupt when the certificates are not for these keys.
    """
    root, current_root = roots
    ca_key = Ed25519PrivateKey.from_private_bytes(keys.member_ca_key)
    try:
        member_ca.verify_directly_issued_by(root)
    except X509_ERRORS as error:
        raise Corrupt("the certificate of the member's CA is not one of this federation") from error
    if fingerprint(root) != keys.root_hash or member_ca.public_key() != ca_key.public_key():
        raise Corrupt("the home that answers belongs to another federation than the key backup")
    secrets = MemberSecrets(
        Ed25519PrivateKey.from_private_bytes(keys.signing_key),
        X25519PrivateKey.from_private_bytes(keys.card_key),
        keys.chunk_secret,
    )
    furnish(directory, MemberAuthority(member_ca, ca_key, root), now, secrets)
    save_certificate(directory / CURRENT_ROOT, current_root)
    if keys.root_key:
        save_private_key(directory / "root-ca.key", Ed25519PrivateKey.from_private_bytes(keys.root_key))
