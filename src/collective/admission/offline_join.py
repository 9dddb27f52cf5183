"""Joining without a network: a request file one way, a bundle file back.

    new home: make_join_request --file--> root holder: `bundle` --file--> new home: join_with_bundle

The admission is durable in the root feed before the bundle that proves it is written. Without a request the issuer
creates the member CA's key too and puts it into the bundle, with a warning: for tests and for one's own machines. The
command does that (`bundle_with_key`); those of earlier versions leave it to the coordinator.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from google.protobuf.message import DecodeError

from collective.admission.admitting_home import AdmittingHome, check_holds_root
from collective.admission.bootstrap import OpenCatalog, admit, begin_member_feed, name_is_taken
from collective.admission.member_keys import furnish, open_home_keys, request_member_ca, request_with_key
from collective.catalog import Catalog
from collective.core.address import named_member, validate_label
from collective.core.errors import Conflict, Corrupt, Misconfigured, Refused, Unreachable
from collective.core.file_lookup import exists
from collective.identity import (
    MemberAuthority,
    RootAuthority,
    TrustStore,
    check_member_domain,
    load_private_key,
    load_trust_anchor,
)
from collective.identity.certificates import OID_FEDERATION_DOMAIN, X509_ERRORS, read_authority, read_text_extension
from collective.identity.renewal import take_authorities
from collective.net.methods import Caller
from collective.wire import admission_pb2, control_pb2, feed_pb2

FORMAT = 1
ROOT_FEED_BYTES = 64 << 20
MADE_BY = {
    "bundle": "`collective federation bundle` writes one, at the home that founded the federation",
    "join request": "`collective federation join --request FILE --member NAME` writes one, in the new home",
}


def make_join_request(
    directory: Path, member: str, endpoints: Iterable[feed_pb2.Endpoint]
) -> admission_pb2.JoinRequest:
    """The request of a new home for its member CA's certificate. May be repeated.

    `member` is a whole domain, or a name that the issuer's federation completes. Raises: Misconfigured.
    """
    whole = "." in member
    domain = named_member(member, "") if whole else ""
    if not whole:
        validate_label(member)
    csr = request_member_ca(directory, domain or f"{member}.invalid")
    return admission_pb2.JoinRequest(
        format=FORMAT,
        member_domain=domain,
        member_name="" if whole else member,
        csr=csr.public_bytes(Encoding.DER),
        endpoints=endpoints,
    )


@contextmanager
def bundle_with_key(
    directory: Path, member: str, ask: Callable[[control_pb2.BundleRequest], control_pb2.BundleReply]
) -> Iterator[control_pb2.BundleReply]:
    """Have a member admitted that made no request; the caller stores its bundle durably before the block ends.

    Until then its key stays in the identity `directory`, where a repetition finds it: a name that was admitted for a
    lost key could never join. Raises: Refused, Misconfigured, and what `ask` raises.
    """
    domain = named_member(member, read_text_extension(load_trust_anchor(directory), OID_FEDERATION_DOMAIN))
    path = directory / f"bundle-{sha256(domain.encode()).hexdigest()[:16]}.key"  # a domain may be too long for a name
    is_repeated = exists(path)
    key, csr = request_with_key(path, domain)
    asked = admission_pb2.JoinRequest(format=FORMAT, member_domain=domain, csr=csr.public_bytes(Encoding.DER))
    try:
        reply = ask(control_pb2.BundleRequest(join_request=asked.SerializeToString()))
    except Conflict, Refused:
        if not is_repeated:
            path.unlink(missing_ok=True)
        raise
    yield _with_key(admission_pb2.Bundle.FromString(reply.bundle), key)
    path.unlink(missing_ok=True)


def _with_key(bundle: admission_pb2.Bundle, key: Ed25519PrivateKey) -> control_pb2.BundleReply:
    bundle.member_ca_key = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    warning = (
        f"the bundle carries the private key of {bundle.member_domain}'s CA: its reader can act as that member;"
        " carry it safely and delete it, or use `join --request` there, which keeps the key at home"
    )
    return control_pb2.BundleReply(bundle=bundle.SerializeToString(), notes=[warning])


@dataclass(frozen=True)
class OfflineJoinService:
    """The root holder's side. `learn` takes the endpoints of a new member, which may not reach this home."""

    catalog: Catalog
    home: AdmittingHome
    learn: Callable[[str, Iterable[feed_pb2.Endpoint]], None] = lambda domain, endpoints: None

    async def bundle(self, caller: Caller, request: control_pb2.BundleRequest) -> control_pb2.BundleReply:
        """Admit a member and answer with its bundle. Repeating it for the same request gives the same admission."""
        check_holds_root(self.catalog)
        key, asked = None, admission_pb2.JoinRequest()
        if request.join_request:
            asked = parse_form(admission_pb2.JoinRequest(), request.join_request, "join request")
            domain = self.home.domain_of(asked.member_domain or asked.member_name)
            if request.member and self.home.domain_of(request.member) != domain:
                raise Refused(f"the request is for {domain}, not for {request.member}")
            csr = read_csr(asked)
        else:
            domain = self.home.domain_of(request.member)
            key, csr = MemberAuthority.create_request(domain)
        bundle = self.bundle_for(domain, await self.admit_member(domain, csr))
        self.home.observer.info("member.admitted", member=domain)
        self.learn(domain, asked.endpoints)
        return _with_key(bundle, key) if key else control_pb2.BundleReply(bundle=bundle.SerializeToString())

    def bundle_for(self, domain: str, ca: x509.Certificate) -> admission_pb2.Bundle:
        """What an admitted member's home begins with. Raises: Unreachable while the admission may be held back."""
        if (failure := self.catalog.writer.head_failure) is not None:
            raise Unreachable(f"{domain} is admitted; its bundle has to wait: {failure.message}", failure.hint).local()
        root_feed = self.catalog.writer.root_feed_id
        return admission_pb2.Bundle(
            format=FORMAT,
            federation_domain=self.home.federation_domain,
            member_domain=domain,
            root_certificate=self.home.root.public_bytes(Encoding.DER),
            member_ca_certificate=ca.public_bytes(Encoding.DER),
            root_entries=self.catalog.writer.entries_after(
                root_feed, 0, max_bytes=ROOT_FEED_BYTES, max_entries=1 << 20
            ),
            issuer_domain=self.catalog.own_domain,
            issuer_endpoints=self.home.endpoints(),
        )

    async def admit_member(
        self, domain: str, csr: x509.CertificateSigningRequest, judge: Callable[[], list[feed_pb2.Redemption]] = list
    ) -> x509.Certificate:
        """The CA of a member, admitted now or before with the same key.

        `judge` runs in the transaction that admits: it raises, or names what is written with the admission.
        Raises: Refused, Conflict, Full, Misconfigured.
        """

        def admit_or_find() -> x509.Certificate:
            with self.catalog.database.change():
                members = {member.domain: member for member in self.catalog.reader.members()}
                if (member := members.get(domain)) is not None:
                    if member.removed or member.ca_certificate.public_key() != csr.public_key():
                        raise name_is_taken(member)
                    return member.ca_certificate
                redemptions = judge()
                check_member_domain(domain, self.home.federation_domain, members)
                self.catalog.writer.probe_head(self.catalog.writer.root_feed_id)
                ca = RootAuthority.load(self.home.identity_directory).sign_member(
                    domain, csr, self.catalog.clock.wall()
                )
                self.catalog.writer.publish_root(*redemptions, admit(domain, ca))
                return ca

        return await self.home.change(self.catalog, admit_or_find)


def join_with_bundle(
    directory: Path,
    bundle_bytes: bytes,
    endpoints: Iterable[feed_pb2.Endpoint],
    now: float,
    open_catalog: OpenCatalog,
) -> admission_pb2.Bundle:
    """Become the member that a bundle admits. Raises: Corrupt, Refused, Misconfigured."""
    bundle = parse_form(admission_pb2.Bundle(), bundle_bytes, "bundle")
    root, ca = _certificates(bundle)
    key_path = directory / "member-ca.key"
    if not (bundle.member_ca_key or exists(key_path)):
        raise Refused(
            "the bundle answers the request of another home, whose key is not here",
            "use it with the --home for which `join --request` was typed",
        )
    key = _member_key(bundle) if bundle.member_ca_key else load_private_key(key_path)
    if not isinstance(key, Ed25519PrivateKey) or ca.public_key() != key.public_key():
        raise Refused(
            "the bundle is for another home: its member CA is not for the key that lies here",
            "use the bundle that answers this home's own request",
        )
    furnish(directory, MemberAuthority(ca, key, root), now)
    with closing(open_catalog(open_home_keys(directory), root)) as catalog:
        for entry in bundle.root_entries:
            catalog.receiver.receive(entry)
        if bundle.member_domain not in catalog.reader.active_members():
            raise Corrupt("the bundle's root feed does not admit the member it is for")
        take_authorities(directory, catalog.reader.root_state().certificate, b"")
        begin_member_feed(catalog, endpoints)
    return bundle


def read_csr(asked: admission_pb2.JoinRequest) -> x509.CertificateSigningRequest:
    """The certificate request in a request to join. Raises: Corrupt."""
    try:
        csr = x509.load_der_x509_csr(asked.csr)
        csr.public_key()  # parsed on first use
        return csr
    except X509_ERRORS as error:
        raise Corrupt("the certificate request in the join request is broken", "make it again there") from error


def _certificates(bundle: admission_pb2.Bundle) -> tuple[x509.Certificate, x509.Certificate]:
    """Root and member CA, each rightly signed, for the names the bundle gives. Raises: Corrupt, Refused."""
    try:
        root = x509.load_der_x509_certificate(bundle.root_certificate)
        ca = x509.load_der_x509_certificate(bundle.member_ca_certificate)
        root.verify_directly_issued_by(root)
    except X509_ERRORS as error:
        raise Corrupt("a certificate in the bundle is broken", "have the bundle carried here again") from error
    trust = TrustStore(root, bundle.member_domain)
    trust.add_member(ca)
    member_domain = read_authority(ca, trust.federation_domain)
    if (trust.federation_domain, member_domain) != (bundle.federation_domain, bundle.member_domain):
        raise Corrupt("the bundle's certificates are for other names than it says")
    return root, ca


def _member_key(bundle: admission_pb2.Bundle) -> PrivateKeyTypes:
    try:
        return load_pem_private_key(bundle.member_ca_key, None)
    except (ValueError, TypeError) as error:
        raise Corrupt("the key in the bundle is broken", "have the bundle carried here again") from error


def parse_form[Form: (admission_pb2.JoinRequest, admission_pb2.Bundle, admission_pb2.BackedUpKeys)](
    message: Form, raw: bytes, what: str
) -> Form:
    """A message with a form number. Raises: Corrupt, Misconfigured."""
    try:
        message.ParseFromString(raw)
    except DecodeError as error:
        raise Corrupt(f"this is not a {what}", MADE_BY.get(what, "")) from error
    if message.format != FORMAT:
        raise Misconfigured(f"the {what} has form {message.format}, this version reads form {FORMAT}")
    return message
