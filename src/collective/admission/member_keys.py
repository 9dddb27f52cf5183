"""The keys and certificates of one home: issued once from its member CA, opened at every start."""

import os
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from collective.catalog import OwnKeys, Reader
from collective.catalog.feeds.store_keys import is_own_wrapping_key
from collective.catalog.feeds.writer import FeedWriter
from collective.core.errors import Misconfigured
from collective.core.file_lookup import exists
from collective.identity import (
    ComponentKind,
    Credentials,
    MemberAuthority,
    ensure_private_directory,
    generate_leaf_key,
    generate_signing_key,
    generate_wrapping_key,
    load_certificate,
    load_private_key,
    read_private,
    save_certificate,
    save_private_key,
    write_private,
)
from collective.identity.keys import FIRST_ROOT, DamagedKey, load_key_of

SECRET_BYTES = 32
COMPONENTS = (
    ("coord", ComponentKind.COORDINATOR, frozenset({"read", "write", "peer"})),
    ("node-01", ComponentKind.NODE, frozenset({"read", "write"})),
    ("client", ComponentKind.CLIENT, frozenset({"read", "write", "admin"})),
)


@dataclass(frozen=True)
class HomeKeys:
    """What a home's coordinator holds: its TLS credentials, feed keys and the secret that chunk keys derive from."""

    coordinator: Credentials
    keys: OwnKeys
    chunk_secret: bytes


@dataclass(frozen=True)
class MemberSecrets:
    """A member's feed signing key, its wrapping key for DataStore keys, and the secret that chunk keys derive from.
    They never change."""

    signing_key: Ed25519PrivateKey
    wrapping_key: X25519PrivateKey
    chunk_secret: bytes


def request_member_ca(directory: Path, domain: str) -> x509.CertificateSigningRequest:
    """The certificate request of the new home with this identity folder. May be repeated. Raises: Misconfigured."""
    ensure_private_directory(directory)
    return request_with_key(directory / "member-ca.key", domain)[1]


def request_with_key(path: Path, domain: str) -> tuple[Ed25519PrivateKey, x509.CertificateSigningRequest]:
    """The key of a new member's CA, and its certificate request. The key is made unless an earlier attempt has left one
    at `path`, which may be admitted already. Raises: Misconfigured."""
    key = load_private_key(path) if exists(path) else None
    if key is not None and not isinstance(key, Ed25519PrivateKey):
        raise Misconfigured(f"{path} is not the key of a member CA", "choose another --home")
    made, csr = MemberAuthority.create_request(domain, key)
    if key is None:
        save_private_key(path, made)
    return made, csr


def furnish(directory: Path, authority: MemberAuthority, now: float, secrets: MemberSecrets | None = None) -> None:
    """Write the identity of a member's home into `directory` (made 0700): the authorities, and all that is issued from
    them, with fresh secrets unless a lost home's are given. The root's key is the caller's to write.

    Raises: Misconfigured when the home has an identity already.
    """
    ensure_private_directory(directory)
    if exists(directory / "coord.crt"):
        raise Misconfigured(f"{directory.parent} is the home of a member already", "choose another --home")
    save_certificate(directory / FIRST_ROOT, authority.root_certificate)
    save_certificate(directory / "member-ca.crt", authority.certificate)
    save_private_key(directory / "member-ca.key", authority.key)
    for name, kind, capabilities in COMPONENTS:
        key = generate_leaf_key()
        certificate = authority.issue(kind, name, key.public_key(), now, capabilities=capabilities)
        Credentials(certificate, key, authority.certificate, authority.root_certificate).save(directory, name)
    secrets = secrets or MemberSecrets(generate_signing_key(), generate_wrapping_key(), os.urandom(SECRET_BYTES))
    save_private_key(directory / "signing.key", secrets.signing_key)
    save_certificate(directory / "signing.crt", authority.issue_signing(secrets.signing_key.public_key(), now))
    save_private_key(directory / "card.key", secrets.wrapping_key)
    write_private(directory / "chunk.secret", secrets.chunk_secret)


def open_home_keys(directory: Path) -> HomeKeys:
    """Read them back. Raises: Misconfigured when there is no home, or a key's mode is wider than 0600."""
    if not exists(directory / "coord.crt"):
        raise Misconfigured(
            f"{directory.parent} is not the home of a member",
            "make one with `collective federation init` or `collective federation join`, or name it with --home",
        )
    coordinator = Credentials.load(directory, "coord")
    signing_key = load_private_key(directory / "signing.key")
    wrapping_key = load_private_key(directory / "card.key")
    root_key = load_private_key(directory / "root-ca.key") if exists(directory / "root-ca.key") else None
    if not isinstance(signing_key, Ed25519PrivateKey) or not isinstance(wrapping_key, X25519PrivateKey):
        raise Misconfigured(f"a key in {directory} is of another type than its name says")
    if root_key is not None and not isinstance(root_key, Ed25519PrivateKey):
        raise Misconfigured(f"{directory}/root-ca.key is not an Ed25519 key")
    keys = OwnKeys(
        member_domain=coordinator.identity.member_domain,
        signing_key=signing_key,
        signing_certificate=load_certificate(directory / "signing.crt"),
        wrapping_key=wrapping_key,
        root_key=root_key,
        coordinator_address=coordinator.identity.address,
    )
    return HomeKeys(coordinator, keys, read_private(directory / "chunk.secret"))


def find_key_damage(directory: Path, reader: Reader) -> Misconfigured | None:
    """Compare a home's keys with their certificates and its member record; the first mismatch, with its remedy. Files
    that are missing or cannot be read are left to those who need them: the keys of the CAs may be kept offline."""
    for name in "signing", "member-ca", "root-ca", "card":
        try:
            _check_key(directory / f"{name}.key", reader)
        except DamagedKey as error:
            hint = (
                "stop the coordinator and copy the file back from a backup of the home; or move the folder identity/"
                " away and use the recovery words: collective recover (the manual: A damaged key)"
            )
            return Misconfigured(f"a key is damaged, so nothing can be changed: {error.message}", hint).local()
        except Misconfigured:
            continue
    return None


def check_keys(directory: Path, writer: FeedWriter) -> None:
    """Call it before the keys that were loaded at the start are used. After a mismatch the writer signs nothing."""
    writer.key_damage = writer.key_damage or find_key_damage(directory, writer.reader)


def _check_key(path: Path, reader: Reader) -> None:
    if path.stem != "card":
        load_key_of(load_certificate(path.with_suffix(".crt")), path, Ed25519PrivateKey)
        return
    key = load_private_key(path)
    if not isinstance(key, X25519PrivateKey) or not is_own_wrapping_key(reader, key.public_key().public_bytes_raw()):
        raise DamagedKey(f"{path} is not the key that this home has published")
