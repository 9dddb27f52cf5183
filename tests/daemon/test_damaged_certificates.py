"""A damaged certificate or key is refused with a message, in an answer as in a file."""

import base64
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from collective.core.errors import Corrupt, Misconfigured, Refused
from collective.daemon.certificates import take_renewed
from collective.identity import ComponentKind, Credentials, MemberAuthority, RootAuthority, generate_leaf_key
from collective.identity.keys import load_certificate
from collective.identity.renewal import read_successor

NOW = 1_790_000_000.0
DOMAIN = "alice.media.collective"
DAMAGE = {  # in DER: as it was, as it is
    "version": ("a003020102", "a003020106"),
    "curve": ("2a8648ce3d030107", "2a8648ce3d030109"),
    "point": ("03420004", "03420005"),
}


def damaged(der: bytes, part: str) -> bytes:
    before, after = map(bytes.fromhex, DAMAGE[part])
    return der.replace(before, after, 1)


@pytest.fixture
def node(tmp_path: Path) -> Credentials:
    root, key = RootAuthority.create("media.collective", NOW), generate_leaf_key()
    ca_key, request = MemberAuthority.create_request(DOMAIN)
    authority = MemberAuthority(root.sign_member(DOMAIN, request, NOW), ca_key, root.certificate)
    leaf = authority.issue(ComponentKind.NODE, "nas", key.public_key(), NOW)
    credentials = Credentials(leaf, key, authority.certificate, root.certificate)
    credentials.save(tmp_path, "nas")
    return credentials


@pytest.mark.parametrize("part", DAMAGE)
def test_a_damaged_renewal_is_refused(node: Credentials, tmp_path: Path, part: str) -> None:
    with pytest.raises(Corrupt, match="cannot be read"):
        take_renewed(node, tmp_path, damaged(node.certificate.public_bytes(Encoding.DER), part))


@pytest.mark.parametrize(("name", "part"), [("nas.crt", "curve"), ("nas.crt", "point"), ("nas.key", "curve")])
def test_a_damaged_file_is_named(node: Credentials, tmp_path: Path, name: str, part: str) -> None:
    first, *body, last = (tmp_path / name).read_bytes().splitlines(keepends=True)
    (tmp_path / name).write_bytes(first + base64.encodebytes(damaged(base64.b64decode(b"".join(body)), part)) + last)
    with pytest.raises(Misconfigured, match=f"{name} holds no"):
        Credentials.load(tmp_path, "nas")


def test_a_renewal_with_a_wrong_signature_replaces_nothing(node: Credentials, tmp_path: Path) -> None:
    """The answer is not authenticated, and the machine needs its certificate to ask again."""
    before = node.certificate
    der = before.public_bytes(Encoding.DER)
    with pytest.raises(Corrupt, match="not signed"):
        take_renewed(node, tmp_path, der[:-1] + bytes([der[-1] ^ 1]))
    assert node.certificate == load_certificate(tmp_path / "nas.crt") == before


def test_a_signature_that_tls_would_refuse_is_not_taken() -> None:
    """Its bit string claims an unused bit, which has to be zero."""
    root = RootAuthority.create("media.collective", NOW)
    while (der := root.renewed(NOW).certificate.public_bytes(Encoding.DER))[-1] & 1:
        continue
    with pytest.raises(Refused, match="not signed"):
        read_successor(root.certificate, der[:-65] + b"\1" + der[-64:], root.certificate)
