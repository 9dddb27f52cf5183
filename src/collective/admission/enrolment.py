"""Further machines of one home: creates a code for each, and issues a certificate to the machine that presents it."""

from dataclasses import dataclass

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from collective.admission.admitting_home import AdmittingHome
from collective.admission.machines import OWN_NAMES, machine_keys
from collective.admission.offline_join import parse_form, read_csr
from collective.catalog import Catalog
from collective.catalog.enrolments import add_enrolment, find_enrolment, use_enrolment
from collective.catalog.invites import Invitation
from collective.core.address import parse_address
from collective.core.errors import Conflict, Misconfigured, Refused
from collective.identity import ComponentKind, MemberAuthority, read_identity
from collective.identity.invite_code import check_join_signature, new_invite
from collective.identity.renewal import can_renew, member_authority, renew_ended
from collective.identity.trust import certified_key_hash
from collective.net.methods import Caller
from collective.wire import admission_pb2

LIFETIME_SECONDS = 3600
KINDS = (ComponentKind.NODE, ComponentKind.CLIENT)


async def redeem_code(
    catalog: Catalog, found: Invitation, join: admission_pb2.SignedJoin, arrived: float
) -> EllipticCurvePublicKey:
    """Use up a code for one machine, and return that machine's key. May be repeated. Raises: Refused, Corrupt."""
    check_join_signature(found.invite.public_key, join.request, join.signature)
    csr = read_csr(parse_form(admission_pb2.JoinRequest(), join.request, "request"))
    key = csr.public_key()
    if not csr.is_signature_valid or not isinstance(key, EllipticCurvePublicKey):
        raise Refused("the certificate request is not one of a machine's")
    raw_key = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    await catalog.change(use_enrolment, found.invite.id, raw_key, arrived)
    return key


@dataclass(frozen=True)
class EnrolmentService:
    """Certifies the nodes and clients of this home."""

    catalog: Catalog
    home: AdmittingHome

    async def create(
        self, caller: Caller, request: admission_pb2.CreateTokenRequest
    ) -> admission_pb2.CreateInviteReply:
        """A code for one machine, good for an hour. Name, kind and rights are fixed in it."""
        self._authority()
        component = request.component
        if component.kind not in KINDS:
            raise Refused(f"a machine is enrolled as node or client, not as {component.kind!r}")
        name = parse_address(f"{component.name}@{self.catalog.own_domain}").local_part
        if name in OWN_NAMES:
            why = "; node-01 is the storage inside the coordinator (--storage)" if name == "node-01" else ""
            raise Conflict(f"{name} is a name of this home already{why}", "choose another name, such as node-02")
        terms = self.home.new_terms(self.catalog, LIFETIME_SECONDS)
        terms.component.CopyFrom(
            admission_pb2.ComponentTerms(name=name, kind=component.kind, capabilities=component.capabilities)
        )
        code, invite = new_invite(terms)

        def keep() -> list[str]:
            self._check_free(name)
            return add_enrolment(self.catalog.writer, invite, name)

        reply = self.home.code_reply(code, terms)
        reply.notes.extend(await self.catalog.write(keep))
        return reply

    def find(self, id_: bytes) -> Invitation | None:
        """The code with that id, when it is one of this home's."""
        return find_enrolment(self.catalog.reader, id_)

    async def enrol(self, found: Invitation, join: admission_pb2.SignedJoin, arrived: float) -> admission_pb2.Enrolment:
        """The certificate of a machine that has the code. Raises: Refused, Corrupt."""
        key = await redeem_code(self.catalog, found, join, arrived)
        authority, component = self._authority(), found.terms.component
        leaf = authority.issue(
            ComponentKind(component.kind),
            component.name,
            key,
            self.catalog.clock.wall(),
            capabilities=frozenset(component.capabilities) or None,
        )
        self.home.observer.info("machine.enrolled", machine=component.name, kind=component.kind)
        return self._enrolment(leaf, authority)

    def renew(self, request: admission_pb2.RenewEnded) -> admission_pb2.Enrolment:
        """The next certificate of a machine that was off for too long. Raises: Refused, Misconfigured."""
        authority = self._authority()
        leaf = renew_ended(
            self.home.identity_directory, request.certificate, request.signature, self.catalog.clock.wall()
        )
        if self._is_revoked(leaf):
            raise Refused("this machine was revoked", "enrol it anew: collective enroll token")
        self.home.observer.info("certificate.renewed", component=str(read_identity(leaf).address))
        return self._enrolment(leaf, authority)

    def _enrolment(self, leaf: x509.Certificate, authority: MemberAuthority) -> admission_pb2.Enrolment:
        return admission_pb2.Enrolment(
            certificate=leaf.public_bytes(Encoding.DER),
            member_ca_certificate=authority.certificate.public_bytes(Encoding.DER),
            coordinator=self.home.endpoints(),
        )

    def _check_free(self, name: str) -> None:
        """Raises: Conflict when a machine that was not revoked has that name, Misconfigured while the database is being
        recovered, since it may lack machines."""
        self.catalog.writer.check_rights_verified()
        reader = self.catalog.reader
        taken = {machine.name for machine in machine_keys(reader, self.home.identity_directory)}
        if name in taken | {node.address.partition("@")[0] for node in reader.own_member_record().nodes}:
            hint = f"choose another name, or end that one: collective enroll revoke {name}"
            raise Conflict(f"{name} is a machine of this home already", hint)

    def _is_revoked(self, certificate: x509.Certificate) -> bool:
        return (self.catalog.own_domain, certified_key_hash(certificate)) in self.catalog.reader.revoked_keys()

    def _authority(self) -> MemberAuthority:
        """Raises: Misconfigured where the member CA's key was put away."""
        if not can_renew(self.home.identity_directory):
            raise Misconfigured("this home's member-ca.key is not here", "put it back to enrol machines")
        return member_authority(self.home.identity_directory)
