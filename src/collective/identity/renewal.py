"""Renewal of certificates: key, names, kind and capabilities stay, and the time begins anew.

The member CA renews its components' certificates. The root renews the CAs (`identity/authority`), and other homes take
those certificates over.
"""

from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA, EllipticCurvePrivateKey, EllipticCurvePublicKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256

from collective.core.errors import CollectiveError, Corrupt, Refused
from collective.core.file_lookup import exists, glob
from collective.identity.authority import DAY_SECONDS, LEAF_SECONDS, MemberAuthority, RootAuthority
from collective.identity.certificates import X509_ERRORS, parse_certificate, read_identity, valid_from, valid_until
from collective.identity.keys import (
    CURRENT_ROOT,
    load_certificate,
    load_key_of,
    load_trust_anchor,
    save_certificate,
)

RENEWAL_CONTEXT = b"collective renew 1\0"
RENEWED_SECONDS = LEAF_SECONDS / 3  # validity left at renewal: a month in which to fix problems
# certificates of no component; the dates of `signing` are not checked
AUTHORITIES = ("member-ca", "root-ca", "root-ca-current", "signing")


def is_due(certificate: x509.Certificate, now: float) -> bool:
    """Whether a component's certificate has a month or less left at `now` (since 1970), or is not valid yet because the
    clock was ahead at issue."""
    return not valid_from(certificate) <= now < valid_until(certificate) - RENEWED_SECONDS


def can_renew(directory: Path) -> bool:
    """Whether an identity folder has the member CA's key: other machines of a home do not."""
    return exists(directory / "member-ca.key")


def next_certificate(directory: Path, certificate: x509.Certificate, now: float) -> x509.Certificate | None:
    """A renewed certificate, issued by the member CA in `directory`. None if renewal is not due, or would gain less
    than a day because the CA expires. Raises: Refused, Misconfigured."""
    if not is_due(certificate, now):
        return None
    renewed = _renew(directory, certificate, now)
    gained_seconds = valid_until(renewed) - valid_until(certificate)
    return renewed if gained_seconds >= DAY_SECONDS or now < valid_from(certificate) else None


def _renew(directory: Path, certificate: x509.Certificate, now: float) -> x509.Certificate:
    authority = member_authority(directory)
    identity, key = read_identity(certificate), certificate.public_key()
    if identity.member_domain != authority.member_domain or not isinstance(key, EllipticCurvePublicKey):
        raise Refused(f"{identity.address} is not a component of {authority.member_domain}")
    return authority.issue(identity.kind, identity.address.local_part, key, now, capabilities=identity.capabilities)


def sign_renewal(certificate_der: bytes, key: EllipticCurvePrivateKey) -> bytes:
    """Proves, without TLS, that a machine has the key of a certificate that is outside its validity."""
    return key.sign(RENEWAL_CONTEXT + certificate_der, ECDSA(SHA256()))


def renew_ended(directory: Path, certificate_der: bytes, signature: bytes, now: float) -> x509.Certificate:
    """Renew a machine's certificate that is outside its validity, however long ago it expired. Raises: Refused."""
    try:
        certificate = x509.load_der_x509_certificate(certificate_der)
        certificate.verify_directly_issued_by(member_authority(directory).certificate)
        key = certificate.public_key()
        if not isinstance(key, EllipticCurvePublicKey):
            raise Refused("the certificate is not a machine's")
        key.verify(signature, RENEWAL_CONTEXT + certificate_der, ECDSA(SHA256()))
    except X509_ERRORS as error:
        raise Refused("the certificate is not one of this home's machines, or another's key signed for it") from error
    return _renew(directory, certificate, now)


def renew_all(directory: Path, now: float) -> list[str]:
    """Renew every component's certificate in an identity folder that is due; their names. Raises: as above, when
    all others are renewed."""
    renewed, errors = [], []
    for path in sorted(glob(directory, "[!.]*.crt")) if can_renew(directory) else ():
        if path.stem in AUTHORITIES or not exists(path.with_suffix(".key")):
            continue
        try:
            if (certificate := next_certificate(directory, load_certificate(path), now)) is not None:
                save_certificate(path, certificate)
                renewed.append(path.stem)
        except CollectiveError as error:
            errors.append(error)
    if errors:
        raise errors[0]
    return renewed


def renew_authorities(directory: Path, now: float) -> list[str]:
    """Where the root's key lies: sign the root's certificate again when it is due, then this home's own CA. Their
    names. Raises: Misconfigured."""
    root, renewed = RootAuthority.load(directory), []
    if root.is_due(now):
        root = root.renewed(now)
        save_certificate(directory / CURRENT_ROOT, root.certificate)
        renewed.append("root-ca")
    member_ca = load_certificate(directory / "member-ca.crt")
    if root.outlives(member_ca, now):
        save_certificate(directory / "member-ca.crt", root.sign_again(member_ca, now))
        renewed.append("member-ca")
    return renewed


def take_authorities(directory: Path, root_der: bytes, member_ca_der: bytes) -> list[str]:
    """Keep newer certificates of the federation's root and of this member's CA, b"" for none; which were kept.

    The sender does not matter: a certificate is accepted if the known root key signed it for the same name and key as
    before. Raises: Refused, Misconfigured.
    """
    root = load_trust_anchor(directory)
    taken = []
    for name, file, known, der in (
        ("root-ca", CURRENT_ROOT, root, root_der),
        ("member-ca", "member-ca.crt", load_certificate(directory / "member-ca.crt"), member_ca_der),
    ):
        if not der:
            continue
        offered = read_successor(known, der, root)
        if _is_newer(offered, known):
            save_certificate(directory / file, offered)
            taken.append(name)
    return taken


def read_successor(known: x509.Certificate, der: bytes, root: x509.Certificate) -> x509.Certificate:
    """A certificate that the root signed again for the key and names that `known` has. Raises: Refused."""
    try:
        offered = parse_certificate(der, "it", root)
    except Corrupt as error:
        raise Refused("a renewed certificate in the answer is not signed by this federation's root") from error
    if offered.public_key() != known.public_key() or offered.subject != known.subject:
        raise Refused("a renewed certificate in the answer is for another key or name")
    return offered


def _is_newer(one: x509.Certificate, other: x509.Certificate) -> bool:
    """Of two for one key: it lasts longer, or as long and begins earlier."""
    if one.not_valid_after_utc != other.not_valid_after_utc:
        return one.not_valid_after_utc > other.not_valid_after_utc
    return one.not_valid_before_utc < other.not_valid_before_utc


def member_authority(directory: Path) -> MemberAuthority:
    """The member CA of a home's identity folder. Raises: Misconfigured."""
    certificate = load_certificate(directory / "member-ca.crt")
    key = load_key_of(certificate, directory / "member-ca.key", Ed25519PrivateKey)
    return MemberAuthority(certificate, key, load_trust_anchor(directory))
