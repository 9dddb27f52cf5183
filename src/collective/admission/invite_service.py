"""What a coordinator answers to a home that joins with an invite, and how the root holder's coordinator admits it.

    joiner --invite id--> any member: what the invite gives
    joiner --request signed with the code--> any member --Admit--> root holder: judged and admitted in one transaction

Every step may be repeated: the same request gets the same admission, and counts as one use.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import assert_never

from cryptography.hazmat.primitives.serialization import Encoding
from google.protobuf.message import DecodeError

from collective.admission.admitting_home import AdmittingHome, check_holds_root, holds_root
from collective.admission.enrolment import EnrolmentService
from collective.admission.offline_join import OfflineJoinService, parse_form, read_csr
from collective.admission.recovery import RecoveryService
from collective.catalog import Catalog
from collective.catalog.invites import Invitation, check_usable, find_invites, note_arrival
from collective.core.address import member_identity, validate_domain
from collective.core.errors import CollectiveError, NotFound, Refused, Unreachable, kind_name
from collective.identity.invite_code import check_join_signature
from collective.net.methods import GUEST, Caller
from collective.wire import admission_pb2, feed_pb2

Forward = Callable[[str, admission_pb2.AdmitRequest], Awaitable[admission_pb2.AdmitReply]]


@dataclass(frozen=True)
class InviteService:
    """`forward` asks a member's coordinator to admit. `take_entries` takes entries of one feed as from a peer: each is
    verified."""

    catalog: Catalog
    home: AdmittingHome
    admission: OfflineJoinService
    enrolment: EnrolmentService
    recovery: RecoveryService
    forward: Forward
    take_entries: Callable[[str, bytes, Sequence[bytes]], Awaitable[int]]
    take_authorities: Callable[[bytes, bytes], Awaitable[None]]  # the root's certificate and this home's CA

    async def answer(self, raw: bytes) -> bytes:
        """The answer to a question of a caller without a certificate. Raises nothing."""
        reply = admission_pb2.GuestReply(
            root_certificate=self.home.root.public_bytes(Encoding.DER),
            current_root_certificate=self.catalog.reader.root_state().certificate,
            wall_milliseconds=int(self.catalog.clock.wall() * 1000),
        )
        try:
            await self._fill(reply, admission_pb2.GuestRequest.FromString(raw))
        except CollectiveError as error:
            self.home.observer.warning("guest.not_admitted", reason=error.message)
            shown = error.for_others()
            reply.error.CopyFrom(
                admission_pb2.GuestError(kind=kind_name(shown), message=shown.message, hint=shown.hint)
            )
        except DecodeError:
            reply.error.CopyFrom(admission_pb2.GuestError(kind="Corrupt", message="the question cannot be read"))
        return reply.SerializeToString()

    async def _fill(self, reply: admission_pb2.GuestReply, question: admission_pb2.GuestRequest) -> None:
        kind = question.WhichOneof("question")
        if kind is None or kind not in GUEST:
            raise Refused("this home does not know this kind of request", "use the same version as the inviter")
        match kind:
            case "invite_id":
                reply.invites.extend(found.invite for found in self._open_invites(question.invite_id))
            case "join":
                await self._join(reply, question.join)
            case "renew":
                reply.enrolment.CopyFrom(self.enrolment.renew(question.renew))
            case "authorities":
                await self.take_authorities(question.offered_root, question.offered_member_ca)
                for member in self.catalog.reader.members():
                    if member.domain == question.authorities:
                        reply.member_ca_certificate = member.ca_certificate.public_bytes(Encoding.DER)
            case "first_entries":
                await self.take_entries("a new member", question.first_entries.feed_id, question.first_entries.entries)
            case _:
                assert_never(kind)

    def _open_invites(self, invite_id: bytes) -> list[Invitation]:
        found = find_invites(self.catalog.reader, invite_id)
        now = self.catalog.clock.wall() * 1000
        if (machine := self.enrolment.find(invite_id)) is not None:
            if machine.terms.HasField("recovery") and machine.state(now) != "open":
                raise Refused("this code has been used, or its hour is over", "ask for a new one: recovery allow")
            return [machine]
        if found and all(one.state(now) != "open" for one in found):
            check_usable(self.catalog.reader, found[0], found[0].terms.for_domain, now)
        return found

    async def _join(self, reply: admission_pb2.GuestReply, join: admission_pb2.SignedJoin) -> None:
        asked = parse_form(admission_pb2.JoinRequest(), join.request, "join request")
        if (machine := self.enrolment.find(asked.invite.invite_id)) is not None:
            if machine.terms.HasField("recovery"):
                reply.recovery.CopyFrom(await self.recovery.hand_out(machine, join, reply.wall_milliseconds))
                return
            reply.enrolment.CopyFrom(await self.enrolment.enrol(machine, join, reply.wall_milliseconds))
            return
        _check_signed(self.catalog, join)
        arrived = await self.catalog.change(note_arrival, join.request, reply.wall_milliseconds)
        request = admission_pb2.AdmitRequest(join=join, arrived_milliseconds=arrived)
        signer = self.catalog.reader.root_state().signer
        try:
            if holds_root(self.catalog):
                reply.bundle = await self.admit(request)
            else:
                reply.bundle = (await self.forward(signer, request)).bundle
        except Unreachable, NotFound:  # away, in recovery mode, or the invite has not arrived there yet
            reply.waiting_for = member_identity(signer)

    async def admit(self, request: admission_pb2.AdmitRequest) -> bytes:
        """At the root holder: admit a newcomer with a valid invite, and return its bundle.

        Raises: Refused, Conflict, NotFound; Unreachable in recovery mode or while its admission is held back, so that
        the newcomer waits.
        """
        asked = parse_form(admission_pb2.JoinRequest(), request.join.request, "join request")
        domain = validate_domain(asked.member_domain)
        csr = read_csr(asked)

        def judge() -> list[feed_pb2.Redemption]:
            if self.catalog.writer.is_unverified(self.catalog.writer.root_feed_id):
                raise Unreachable("the home that admits members is recovering its database")
            found = _check_signed(self.catalog, request.join)
            check_usable(self.catalog.reader, found, domain, request.arrived_milliseconds)
            redemption = feed_pb2.Redemption(
                invite_id=found.invite.id,
                inviter=found.owner,
                member_domain=domain,
                csr_hash=sha256(asked.csr).digest(),
            )
            return [redemption]

        ca = await self.admission.admit_member(domain, csr, judge)
        self.home.observer.info("member.admitted", member=domain, inviter=asked.invite.inviter)
        return self.admission.bundle_for(domain, ca).SerializeToString()

    async def admit_for_member(self, caller: Caller, request: admission_pb2.AdmitRequest) -> admission_pb2.AdmitReply:
        """A member's coordinator passes a newcomer's request on."""
        if not holds_root(self.catalog) and not request.passed_on:  # earlier versions ask the founder
            request.passed_on = True
            return await self.forward(self.catalog.reader.root_state().signer, request)
        check_holds_root(self.catalog)
        return admission_pb2.AdmitReply(bundle=await self.admit(request))


def _check_signed(catalog: Catalog, join: admission_pb2.SignedJoin) -> Invitation:
    """The invite that a request was signed with. Raises: NotFound, Refused."""
    asked = parse_form(admission_pb2.JoinRequest(), join.request, "join request")
    found = [one for one in find_invites(catalog.reader, asked.invite.invite_id) if one.owner == asked.invite.inviter]
    if not found:
        raise NotFound("this invite is not known here", "check the code; a new one is known everywhere in moments")
    check_join_signature(found[0].invite.public_key, join.request, join.signature)
    if asked.invite.root_hash != found[0].terms.root_hash:
        raise Refused("the request to join is for another federation")
    return found[0]
