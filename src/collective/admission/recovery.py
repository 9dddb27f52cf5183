"""A lost home comes back: what the home of a friend does for it, and what a home does beforehand.

    friend's home --recovery allow: a code, if the lost home is silent--> its owner
    new machine --the code--> friend's home: the key backup, which only the recovery words open

Both are needed: the code yields only the encrypted backup, and the words only its key. All homes see that a friend was
asked.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from cryptography.hazmat.primitives.serialization import Encoding

from collective.admission.admitting_home import AdmittingHome
from collective.admission.enrolment import LIFETIME_SECONDS, redeem_code
from collective.admission.key_backup import backed_up_keys, make_backup
from collective.admission.member_keys import find_key_damage
from collective.catalog import Catalog, Member
from collective.catalog.enrolments import add_enrolment
from collective.catalog.invites import Invitation
from collective.catalog.key_backups import key_backup
from collective.core.address import member_identity
from collective.core.errors import Conflict, NotFound, Refused
from collective.identity.invite_code import new_invite
from collective.net.methods import Caller
from collective.wire import admission_pb2, feed_pb2


@dataclass(frozen=True)
class RecoveryService:
    """`answers` says whether a member's home is reachable."""

    catalog: Catalog
    home: AdmittingHome
    answers: Callable[[str], Awaitable[bool]]

    async def set_key(
        self, caller: Caller, request: admission_pb2.SetRecoveryKeyRequest
    ) -> admission_pb2.SetRecoveryKeyReply:
        """Publish a backup of this home's keys, encrypted to this public key. Earlier recovery words cannot open it."""
        if (damage := find_key_damage(self.home.identity_directory, self.catalog.reader)) is not None:
            raise damage
        backup = make_backup(backed_up_keys(self.home.identity_directory), request.words_key, self.catalog.own_domain)
        await self.home.publish(self.catalog, backup)
        return admission_pb2.SetRecoveryKeyReply()

    async def allow(
        self, caller: Caller, request: admission_pb2.AllowRecoveryRequest
    ) -> admission_pb2.CreateInviteReply:
        """A code with which a new machine gets a lost member's key backup from here, once, for an hour.

        Raises: Refused, NotFound, Conflict while that member's home answers.
        """
        member = self._member(request.member)
        identity = member_identity(member.domain)
        backup = key_backup(self.catalog.reader, member.domain)
        if backup is None:
            raise NotFound(
                f"{identity} has made no recovery words, so no home has a backup of its keys",
                "only a copy of that home's folder brings it back; else it joins anew, under another name",
            )
        if await self.answers(member.domain):
            await self._notify(member.domain, refused=True)
            raise Conflict(
                f"the home of {identity} answers, so it is not lost; its owner sees that you were asked",
                "if it was stolen or is to move to another machine, it has to be switched off first",
            )
        terms = self.home.new_terms(self.catalog, LIFETIME_SECONDS)
        terms.recovery.CopyFrom(admission_pb2.RecoveryTerms(member_domain=member.domain, words_key=backup.words_key))
        code, invite = new_invite(terms)
        reply = self.home.code_reply(code, terms)
        reply.notes.extend(await self.catalog.change(add_enrolment, invite, member.domain))
        await self._notify(member.domain)
        if all(endpoint.type == "lan" for endpoint in self.home.endpoints()):
            reply.notes.append(
                "this home publishes no address outside your own network: bring the new machine here for that command,"
                " or have a home that can be reached from outside make the code"
            )
        return reply

    async def hand_out(
        self, found: Invitation, join: admission_pb2.SignedJoin, arrived: float
    ) -> admission_pb2.Recovery:
        """The key backup, for the machine that has the code. `arrived` in milliseconds. Raises: Refused."""
        await redeem_code(self.catalog, found, join, arrived)
        member = self._member(found.terms.recovery.member_domain)
        backup = key_backup(self.catalog.reader, member.domain)
        if backup is None or backup.words_key != found.terms.recovery.words_key:
            raise Refused("the recovery words were replaced since this code was made", "ask for a new code")
        self.home.observer.info("recovery.handed_out", member=member.domain)
        return admission_pb2.Recovery(
            encrypted=backup.encrypted,
            member_ca_certificate=member.ca_certificate.public_bytes(Encoding.DER),
            endpoints=self.home.endpoints(),
        )

    def _member(self, name: str) -> Member:
        domain = self.home.domain_of(name)
        if domain == self.catalog.own_domain:
            raise Refused(
                "a home cannot recover itself", "type this at a friend's home: collective recovery allow NAME"
            )
        member = self.catalog.reader.active_members().get(domain)
        if member is None:
            raise NotFound(f"{member_identity(domain)} is no member", "`collective federation members` lists them")
        return member

    async def _notify(self, domain: str, *, refused: bool = False) -> None:
        """Let all homes know that this one was asked."""
        notice = feed_pb2.RecoveryNotice(
            member_domain=domain, wall_milliseconds=int(self.catalog.clock.wall() * 1000), refused=refused
        )
        await self.home.publish(self.catalog, notice)
        self.home.observer.info("recovery.refused" if refused else "recovery.allowed", member=domain)
