"""Certificate authorities: a federation's root, and each member's own under it.

    root CA (Ed25519, 5 years) -> member CA (Ed25519, pathlen 0, as long) -> leaf (ECDSA P-256, 90 days)

Every certificate ends before its issuer does, and begins when its issuer does: a later start would protect nothing, and
would lock out homes whose clock is behind, or was ahead at issue. The root and the member CAs are signed again in time,
for the same key and names, so that everything they signed stays valid. The member CA carries critical name
constraints: its own DNS domain and e-mail host and nothing else.
"""

import datetime
import math
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from collective.core.address import member_identity, parse_address, validate_domain
from collective.core.errors import Conflict, Refused
from collective.identity.certificates import (
    OID_FEDERATION_DOMAIN,
    OID_MEMBER_DOMAIN,
    ComponentKind,
    federation_extensions,
    read_text_extension,
    valid_from,
    valid_until,
)
from collective.identity.keys import generate_signing_key, load_key_of, load_trust_anchor

DAY_SECONDS = 86400.0
ROOT_SECONDS = 5 * 365.25 * DAY_SECONDS
ROOT_RENEWAL_SECONDS = ROOT_SECONDS / 2  # validity left at renewal: a home may be off for that long
LEAF_SECONDS = 90 * DAY_SECONDS
FIRST_MOMENT = 946_684_800.0  # 2000: when the root begins
MARGIN_SECONDS = 60.0  # a clamped certificate ends this much before its issuer

DEFAULT_CAPABILITIES = {
    ComponentKind.COORDINATOR: frozenset({"read", "write", "peer"}),
    ComponentKind.NODE: frozenset({"read", "write"}),
    ComponentKind.CLIENT: frozenset({"read", "write"}),
    ComponentKind.SIGNING: frozenset[str](),
}


def check_member_domain(domain: str, federation_domain: str, existing: Iterable[str]) -> None:
    """Whether a member may have this domain; `existing` are the others', removed ones included. All canonical.

    None equals, contains or lies under another's, nor contains the federation's. Raises: Conflict, Refused.
    """
    member_identity(domain)
    if federation_domain == domain or federation_domain.endswith("." + domain):
        raise Refused(f"the member domain {domain} contains the federation's {federation_domain}")
    for other in existing:
        if domain == other or domain.endswith("." + other) or other.endswith("." + domain):
            raise Conflict(f"{domain} equals, contains or lies under the member {other}", "choose another name")


@dataclass(frozen=True)
class RootAuthority:
    """A federation's root: signs member CAs."""

    certificate: x509.Certificate
    key: Ed25519PrivateKey

    @classmethod
    def create(cls, federation_domain: str, now: float) -> RootAuthority:
        """A self-signed root for five years. `now` in seconds since 1970."""
        key = generate_signing_key()
        return cls(_root_certificate(validate_domain(federation_domain), key, FIRST_MOMENT, now + ROOT_SECONDS), key)

    @classmethod
    def load(cls, directory: Path) -> RootAuthority:
        """Of a folder with `root-ca.crt` and `root-ca.key`. Raises: Misconfigured when one is missing, the key is open
        to others, or the two do not belong together."""
        certificate = load_trust_anchor(directory)
        return cls(certificate, load_key_of(certificate, directory / "root-ca.key", Ed25519PrivateKey))

    @property
    def federation_domain(self) -> str:
        return read_text_extension(self.certificate, OID_FEDERATION_DOMAIN)

    def sign_member(self, member: str, request: x509.CertificateSigningRequest, now: float) -> x509.Certificate:
        """A member CA for the key of a request, whatever subject the request names. Raises: Refused."""
        domain = validate_domain(member)
        check_member_domain(domain, self.federation_domain, ())
        if not request.is_signature_valid:
            raise Refused("the certificate request is not signed by its own key")
        if not isinstance(key := request.public_key(), Ed25519PublicKey):
            raise Refused("a member CA has an Ed25519 key", "make the request with: openssl genpkey -algorithm ed25519")
        return self._member_certificate(domain, key, now, valid_from(self.certificate))

    def is_due(self, now: float) -> bool:
        """Whether the root certificate needs renewal: half of its lifetime is over, or it is not valid yet."""
        return now < valid_from(self.certificate) or now > valid_until(self.certificate) - ROOT_RENEWAL_SECONDS

    def renewed(self, now: float) -> RootAuthority:
        """The same key and names for five more years."""
        begins, ends = valid_from(self.certificate), max(valid_until(self.certificate), now + ROOT_SECONDS)
        begins = begins if begins <= now else FIRST_MOMENT
        return RootAuthority(_root_certificate(self.federation_domain, self.key, begins, ends), self.key)

    def outlives(self, member_ca: x509.Certificate, now: float) -> bool:
        """Whether a member CA needs renewal: it expires sooner than the root allows, or is not valid yet."""
        return valid_until(member_ca) < valid_until(self.certificate) - MARGIN_SECONDS or now < valid_from(member_ca)

    def sign_again(self, member_ca: x509.Certificate, now: float) -> x509.Certificate:
        """The same CA for as long as the root lasts. Raises: Refused."""
        domain, key = read_text_extension(member_ca, OID_MEMBER_DOMAIN), member_ca.public_key()
        assert isinstance(key, Ed25519PublicKey)
        begins = valid_from(member_ca) if valid_from(member_ca) <= now else valid_from(self.certificate)
        return self._member_certificate(domain, key, now, begins)

    def _member_certificate(self, domain: str, key: Ed25519PublicKey, now: float, begins: float) -> x509.Certificate:
        builder = _builder(_name(f"{domain} member CA"), key, begins, math.inf, now, self.certificate)
        extensions = [
            x509.BasicConstraints(ca=True, path_length=0),
            _usage(ca=True),
            x509.NameConstraints([x509.DNSName(domain), x509.RFC822Name(domain)], None),
            *federation_extensions(self.federation_domain, domain),
        ]
        return _sign(builder, extensions + _key_ids(key, self.key), self.key)


@dataclass(frozen=True)
class MemberAuthority:
    """A member's own CA: signs its components."""

    certificate: x509.Certificate
    key: Ed25519PrivateKey
    root_certificate: x509.Certificate

    @staticmethod
    def create_request(
        member: str, key: Ed25519PrivateKey | None = None
    ) -> tuple[Ed25519PrivateKey, x509.CertificateSigningRequest]:
        """A key, fresh when none is given, and the request that the root holder signs."""
        key = key or generate_signing_key()
        subject = _name(f"{validate_domain(member)} member CA")
        return key, x509.CertificateSigningRequestBuilder().subject_name(subject).sign(key, None)

    @property
    def member_domain(self) -> str:
        return read_text_extension(self.certificate, OID_MEMBER_DOMAIN)

    def issue(
        self,
        kind: ComponentKind,
        local_part: str,
        public_key: EllipticCurvePublicKey | Ed25519PublicKey,
        now: float,
        lifetime_seconds: float = LEAF_SECONDS,
        capabilities: frozenset[str] | None = None,
    ) -> x509.Certificate:
        """A leaf for one component, clamped to end before this CA. `now` in seconds since 1970. Raises: Refused."""
        address = parse_address(f"{local_part}@{self.member_domain}")
        if address.resource:
            raise Refused(f"{local_part!r} is a path; a component's name is one label, like node-02")
        validate_domain(address.dns_name())
        begins = valid_from(self.certificate)
        builder = _builder(_name(str(address)), public_key, begins, now + lifetime_seconds, now, self.certificate)
        extensions = [x509.BasicConstraints(ca=False, path_length=None), _usage(ca=False)]
        if kind is not ComponentKind.SIGNING:
            extensions.append(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]))
        names = [x509.RFC822Name(str(address)), x509.DNSName(address.dns_name())]
        extensions.append(x509.SubjectAlternativeName(names))
        federation = read_text_extension(self.certificate, OID_FEDERATION_DOMAIN)
        granted = DEFAULT_CAPABILITIES[kind] if capabilities is None else capabilities
        extensions += federation_extensions(federation, self.member_domain, kind, address, granted)
        return _sign(builder, extensions + _key_ids(public_key, self.key), self.key)

    def issue_signing(self, public_key: Ed25519PublicKey, now: float) -> x509.Certificate:
        """The certificate of the key that signs this member's feeds; it lives as long as the CA."""
        return self.issue(ComponentKind.SIGNING, "coord", public_key, now, math.inf)


def _root_certificate(domain: str, key: Ed25519PrivateKey, begins: float, ends: float) -> x509.Certificate:
    builder = _builder(_name(f"{domain} federation root"), key.public_key(), begins, ends, begins)
    extensions = [x509.BasicConstraints(ca=True, path_length=1), *federation_extensions(domain), _usage(ca=True)]
    return _sign(builder, [*extensions, x509.SubjectKeyIdentifier.from_public_key(key.public_key())], key)


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name[:64])])


def _builder(
    subject: x509.Name,
    public_key: EllipticCurvePublicKey | Ed25519PublicKey,
    begins: float,
    ends: float,
    now: float,
    issuer: x509.Certificate | None = None,
) -> x509.CertificateBuilder:
    """Names, key, serial and times; ends before the issuer does (None: it signs itself). Raises: Refused."""
    if issuer is not None:
        ends = min(ends, valid_until(issuer) - MARGIN_SECONDS)
        if now < valid_from(issuer):
            day = issuer.not_valid_before_utc.date()
            raise Refused(f"the issuer's certificate counts from {day} on", "check this machine's clock")
    if ends <= now:
        raise Refused("the issuer's certificate has ended; nothing can be signed with it", "check this machine's clock")
    utc = datetime.UTC
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject if issuer is None else issuer.subject)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.datetime.fromtimestamp(int(begins), utc))
        .not_valid_after(datetime.datetime.fromtimestamp(int(ends), utc))
    )


def _sign(
    builder: x509.CertificateBuilder, extensions: Iterable[x509.ExtensionType], key: Ed25519PrivateKey
) -> x509.Certificate:
    """The extensions that limit what a certificate may do are critical, all others are not."""
    for extension in extensions:
        is_limit = isinstance(extension, x509.BasicConstraints | x509.KeyUsage | x509.NameConstraints)
        builder = builder.add_extension(extension, critical=is_limit)
    return builder.sign(key, None)


def _key_ids(key: EllipticCurvePublicKey | Ed25519PublicKey, issuer: Ed25519PrivateKey) -> list[x509.ExtensionType]:
    return [
        x509.SubjectKeyIdentifier.from_public_key(key),
        x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.public_key()),
    ]


def _usage(*, ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=ca,
        crl_sign=ca,
        encipher_only=False,
        decipher_only=False,
    )
