"""The joining side of an invite: verify the answer of the home that is asked, and request admission.

The code authenticates the answer: its tag covers the hash of the federation's root certificate, and the answering home
must show a coordinator's certificate under that root. So a wrong or malicious server is noticed before anything is sent
to it. It could not relay the request to another federation either: the request names the federation.
"""

from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from collective.admission.member_keys import request_member_ca
from collective.admission.offline_join import FORMAT, parse_form
from collective.core.address import named_member
from collective.core.clock import SKEW_HINT
from collective.core.errors import CollectiveError, Misconfigured, NotFound, Refused
from collective.core.file_lookup import exists
from collective.core.sizes import format_skew
from collective.identity import (
    ComponentKind,
    TrustStore,
    ensure_private_directory,
    fingerprint,
    generate_leaf_key,
    load_private_key,
    read_authority,
    save_private_key,
)
from collective.identity.certificates import X509_ERRORS, parse_certificate
from collective.identity.invite_code import InviteKeys
from collective.identity.renewal import read_successor
from collective.net.data.guests import read_reply
from collective.net.tls import Chain
from collective.wire import admission_pb2

MAX_CLOCK_DIFFERENCE_SECONDS = 300.0
OTHER_FEDERATION = "the home that answered belongs to another federation than the invite"
PURPOSES = {
    "invite": ("this code is an invite for a home of its own", "there: collective federation join --invite CODE"),
    "component": ("this code enrols a machine of its maker's home", "there: collective enroll --token CODE"),
    "recovery": ("this code brings a lost home back", "there: collective recover --code CODE"),
}


@dataclass(frozen=True)
class Offer:
    """What an invite gives; `root` is the federation's first root certificate, `current_root` the newest, `server` the
    member who sent it."""

    terms: admission_pb2.InviteTerms
    root: x509.Certificate
    current_root: x509.Certificate
    server: str

    def check_purpose(self, wanted: str) -> None:
        """Raises: Refused, naming the right command, when the code is for another of the `PURPOSES`."""
        terms = self.terms
        purpose = "component" if terms.HasField("component") else "recovery" if terms.HasField("recovery") else "invite"
        if purpose != wanted:
            raise Refused(*PURPOSES[purpose])


def question_about(keys: InviteKeys) -> bytes:
    """What to ask a home first."""
    return admission_pb2.GuestRequest(invite_id=keys.id).SerializeToString()


def judge_offer(keys: InviteKeys, raw: bytes, chain: Chain, now: float) -> Offer:
    """The offer in an answer, if it was made with this code and comes from a home of that federation. `now` in seconds.

    Raises: NotFound (no such invite there), Misconfigured (a clock is wrong), Refused (another home answers).
    """
    reply = read_reply(raw)
    made = [invite for invite in reply.invites if keys.made(invite.terms, invite.tag) and invite.id == keys.id]
    if not made:
        raise NotFound(
            "that home knows no such invite",
            "check the code, and that it is a home of the inviter's federation; if revoked, ask for a new one",
        )
    terms = admission_pb2.InviteTerms.FromString(made[0].terms)
    root = parse_certificate(reply.root_certificate, "the root certificate in the answer")
    if fingerprint(root) != terms.root_hash:
        raise Refused(OTHER_FEDERATION)
    ahead = now - reply.wall_milliseconds / 1000
    if abs(ahead) > MAX_CLOCK_DIFFERENCE_SECONDS:
        raise Misconfigured(
            f"this machine's clock is {format_skew(ahead)} the answering home's",
            SKEW_HINT,
        )
    renewed = reply.current_root_certificate  # b"" from an earlier version, which never renews the root
    current = read_successor(root, renewed, root) if renewed else root
    return Offer(terms, root, current, _verify_server(current, terms.federation_domain, chain, now))


def _verify_server(root: x509.Certificate, federation_domain: str, chain: Chain, now: float) -> str:
    """The member whose coordinator presented this chain. Raises: Refused if it is no coordinator of the federation, as
    with a man in the middle."""
    leaf, intermediates = chain
    try:
        root.verify_directly_issued_by(root)
        if not intermediates:
            raise Refused("it shows no member's certificate")
        trust = TrustStore(root, read_authority(intermediates[0], federation_domain))
        trust.add_member(intermediates[0])
        kinds = frozenset({ComponentKind.COORDINATOR})
        return trust.verify(leaf, intermediates, now=now, kinds=kinds).member_domain
    except (CollectiveError, *X509_ERRORS) as error:
        reason = error.message if isinstance(error, CollectiveError) else "its certificate is broken"
        raise Refused(
            f"the server that answers knows the invite but is no home of {federation_domain}: {reason}",
            "another server may stand between: ask the inviter for the right address, and try from another network",
        ) from error


def request_to_join(directory: Path, keys: InviteKeys, offer: Offer, member: str) -> admission_pb2.SignedJoin:
    """The signed request of the home whose identity `directory` this is; its CA's key is made when there is none.

    `member` is a name or a whole domain. Raises: Refused, Misconfigured.
    """
    offer.check_purpose("invite")
    domain = named_member(member, offer.terms.federation_domain)
    if offer.terms.for_domain and domain != offer.terms.for_domain:
        raise Refused(
            f"this invite is for {offer.terms.for_domain}, not for {domain}",
            "if that is you, leave the name out; else ask who sent it for a code of your own",
        )
    return _signed(keys, offer, request_member_ca(directory, domain), domain)


def check_bundle(join: admission_pb2.SignedJoin, raw: bytes) -> None:
    """Raises: Refused unless the bundle has the root certificate that the code vouches for; Corrupt."""
    root = parse_form(admission_pb2.Bundle(), raw, "bundle").root_certificate
    if sha256(root).digest() != admission_pb2.JoinRequest.FromString(join.request).invite.root_hash:
        raise Refused(OTHER_FEDERATION, "ask the inviter for the right address, and give it with --via")


def request_to_enrol(directory: Path, keys: InviteKeys, offer: Offer) -> admission_pb2.SignedJoin:
    """The signed request of a further machine of the inviter's home; its key is made when there is none.

    A machine that has a certificate already gets a new key, since the one that it has may be revoked;
    `take_new_key` puts it in force. Raises: Refused, Misconfigured.
    """
    offer.check_purpose("component")
    ensure_private_directory(directory)
    name = offer.terms.component.name
    path = _new_key(directory, name) if exists(directory / f"{name}.crt") else directory / f"{name}.key"
    key = load_private_key(path) if exists(path) else generate_leaf_key()
    if not isinstance(key, EllipticCurvePrivateKey):
        raise Misconfigured(f"{path} is not the key of a machine", "choose another --home")
    if not exists(path):
        save_private_key(path, key)
    return _signed(keys, offer, _machine_csr(name, key), "")


def request_to_recover(keys: InviteKeys, offer: Offer) -> admission_pb2.SignedJoin:
    """The signed request for a lost home's key backup. A retry must send the same bytes."""
    return _signed(keys, offer, _machine_csr("recovery", generate_leaf_key()), "")


def _machine_csr(name: str, key: EllipticCurvePrivateKey) -> x509.CertificateSigningRequest:
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    return x509.CertificateSigningRequestBuilder().subject_name(subject).sign(key, SHA256())


def take_new_key(directory: Path, name: str) -> None:
    """Replace a machine's key with the new one that `request_to_enrol` made, if there is one."""
    if exists(made := _new_key(directory, name)):
        (directory / f"{name}.crt").unlink(missing_ok=True)  # first: interrupted here, the same code works again
        made.replace(directory / f"{name}.key")


def _new_key(directory: Path, name: str) -> Path:
    return directory / f"{name}.new-key"


def _signed(
    keys: InviteKeys, offer: Offer, csr: x509.CertificateSigningRequest, domain: str
) -> admission_pb2.SignedJoin:
    request = admission_pb2.JoinRequest(
        format=FORMAT,
        member_domain=domain,
        csr=csr.public_bytes(Encoding.DER),
        invite=admission_pb2.InviteUse(invite_id=keys.id, inviter=offer.terms.inviter, root_hash=offer.terms.root_hash),
    ).SerializeToString()
    return admission_pb2.SignedJoin(request=request, signature=keys.sign_join(request))
