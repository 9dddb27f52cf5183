"""The commands of a home's owner about invites: create, list and revoke them, confirm who joined, name a successor."""

from collections.abc import Iterable
from dataclasses import dataclass

from collective.admission.admitting_home import AdmittingHome, holds_root
from collective.admission.bootstrap import name_is_taken
from collective.catalog import Catalog
from collective.catalog.enrolments import find_enrolment, open_codes, withdraw_codes
from collective.catalog.invites import (
    Invitation,
    confirm_member,
    invites_of,
    shown_state,
    unconfirmed_members,
    withdraw,
)
from collective.catalog.models import path_text
from collective.catalog.permissions import has_expired, rights_text
from collective.core.address import member_identity, parse_address, parse_pattern
from collective.core.errors import Conflict, Refused
from collective.identity import check_member_domain
from collective.identity.invite_code import new_invite
from collective.net.methods import Caller
from collective.wire import admission_pb2, feed_pb2

DEFAULT_LIFETIME_SECONDS = 2 * 86400
MIN_LIFETIME_SECONDS = 60
MAX_LIFETIME_SECONDS = 30 * 86400
MAX_USES = 20
MAX_GRANTS = 32
SUCCESSOR_LIFETIME_SECONDS = 86_400  # the home that admits members may be away for some hours
EVERY_RIGHT = (feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE, feed_pb2.SHARE)


@dataclass(frozen=True)
class InviteCommands:
    """Answers the commands of this home's owner."""

    catalog: Catalog
    home: AdmittingHome

    async def create(
        self, caller: Caller, request: admission_pb2.CreateInviteRequest
    ) -> admission_pb2.CreateInviteReply:
        """A code that admits one home, or a few. It is shown once and kept nowhere."""
        if len(request.grants) > MAX_GRANTS:
            raise Refused(f"an invite names {MAX_GRANTS} DataStores at most", "grant the others later")
        return await self._issue(request)

    async def hand_over(
        self, caller: Caller, request: admission_pb2.HandOverRequest
    ) -> admission_pb2.CreateInviteReply:
        """Let a stolen home, which was recovered for this, go on under another name: an invite with all rights for the
        successor alone, and a notice that asks the root holder to remove this member. The successor then adopts its
        DataStores (transfer/api/control). Raises: Refused (the thief can admit members), Conflict (a taken name).
        """
        catalog, own = self.catalog, self.catalog.own_domain
        if catalog.writer.own.root_key is not None or own in catalog.reader.root_state().deputies:
            raise Refused(
                "the federation's root key was in the stolen home: whoever has it can admit members",
                "found a new federation with your friends, and bring this home's files there",
            )
        grants = [
            admission_pb2.InviteGrant(path=store.path, rights=EVERY_RIGHT)
            for store in catalog.reader.own_datastores()
            if not store.is_deleted
        ]
        asked = admission_pb2.CreateInviteRequest(
            for_domain=request.successor, lifetime_seconds=SUCCESSOR_LIFETIME_SECONDS, grants=grants
        )
        invite = await self._issue(asked)
        notice = feed_pb2.RecoveryNotice(
            member_domain=own,
            wall_milliseconds=int(catalog.clock.wall() * 1000),
            successor=self.home.domain_of(request.successor),
        )
        await self.home.publish(catalog, notice)
        return invite

    async def _issue(self, request: admission_pb2.CreateInviteRequest) -> admission_pb2.CreateInviteReply:
        """As `create`, with as many grants as fit into the terms."""
        terms = self._terms(request)
        code, invite = new_invite(terms)
        await self.home.publish(self.catalog, invite)
        reply = self.home.code_reply(code, terms)
        reply.notes.extend([*self._reach_notes(), *dict.fromkeys(self._pattern_notes(terms))])
        if terms.for_domain and not terms.for_domain.endswith(f".{terms.federation_domain}"):
            whom = member_identity(terms.for_domain)
            reply.notes.append(
                f"{whom} is outside this federation's domain, {terms.federation_domain}; is the name right?"
            )
        return reply

    async def list(self, caller: Caller, request: admission_pb2.ListInvitesRequest) -> admission_pb2.ListInvitesReply:
        """This home's own, newest first."""
        now = self.catalog.clock.wall() * 1000
        found = reversed(invites_of(self.catalog.reader, self.catalog.own_domain))
        waiting = [(one.invite.id, domain) for one, domain in unconfirmed_members(self.catalog.reader)]
        infos = [
            _info(
                one,
                shown_state(self.catalog.reader, one, now),
                [domain for id_, domain in waiting if id_ == one.invite.id],
            )
            for one in found
        ]
        for grant in (grant for info in infos for grant in info.grants):
            if store := self.catalog.reader.find_store(grant.feed_id):  # it may have been renamed
                grant.path = store.path_before
        return admission_pb2.ListInvitesReply(invites=infos)

    async def confirm(
        self, caller: Caller, request: admission_pb2.ConfirmMemberRequest
    ) -> admission_pb2.ConfirmMemberReply:
        """Give a new member the access that its invite names and that needs confirmation."""
        domain = self.home.domain_of(request.member_domain)
        written = await self.catalog.change(confirm_member, domain)
        return admission_pb2.ConfirmMemberReply(
            grants=[admission_pb2.InviteGrant(path=grant.path, rights=grant.rights) for grant in written]
        )

    async def revoke(
        self, caller: Caller, request: admission_pb2.RevokeInviteRequest
    ) -> admission_pb2.RevokeInviteReply:
        """Withdraw an invite, given by its id or the id's first bytes. Homes that joined with it stay members. The
        whole id of an unused code of `enroll token` or `recovery allow` withdraws that."""
        if name := open_codes(self.catalog.writer).get(request.id):
            await self.catalog.change(withdraw_codes, [request.id])
            return admission_pb2.RevokeInviteReply(notes=[f"it was the code for {name}"])
        if (code := find_enrolment(self.catalog.reader, request.id)) is not None:
            if code.guests and (name := code.terms.component.name):
                raise Conflict(f"{name} has enrolled with this code", f"shut it out: collective enroll revoke {name}")
            raise Conflict(f"this code {'was used to recover a home' if code.guests else 'has expired'}")
        known = invites_of(self.catalog.reader, self.catalog.own_domain)
        matching = [one.invite.id for one in known if one.invite.id.startswith(request.id)]
        if len(matching) > 1:
            raise Refused("the ids of several invites begin like this", "type more of the id")
        await self.catalog.change(withdraw, matching[0] if matching else request.id)
        reply = admission_pb2.RevokeInviteReply()
        if not holds_root(self.catalog):
            reply.notes.append(
                f"the code works until {member_identity(self.catalog.reader.root_state().signer)}'s home, which admits"
                " members, has received this; if that home is off, leave your coordinator running"
            )
        return reply

    def _terms(self, request: admission_pb2.CreateInviteRequest) -> admission_pb2.InviteTerms:
        lifetime = request.lifetime_seconds or DEFAULT_LIFETIME_SECONDS
        uses = request.max_uses or 1
        if lifetime < MIN_LIFETIME_SECONDS:
            raise Refused("that time is too short to join", "make it valid for a minute at least, such as 2d")
        if lifetime > MAX_LIFETIME_SECONDS:
            raise Refused("an invite is valid for 30 days at most", "make another one when it is needed")
        if uses > MAX_USES:
            raise Refused(f"an invite admits {MAX_USES} homes at most", "make several")
        for_domain = self._free_domain(request.for_domain) if request.for_domain else ""
        if request.confirm and not request.grants:
            raise Refused("there are no rights to confirm later", "name them: --datastores /media:read")
        if for_domain and uses > 1:
            raise Refused("an invite for one name is good for one home")
        own = {store.path: store.feed_id for store in self.catalog.reader.own_datastores() if not store.is_deleted}
        for grant in request.grants:
            if grant.path not in own:
                paths = ", ".join(sorted(path_text(path) for path in own))
                raise Refused(
                    f"{path_text(grant.path)} is no DataStore of this home",
                    f"yours are {paths}" if own else "make one: collective datastore create /media",
                )
        terms = self.home.new_terms(self.catalog, lifetime, uses)
        for grant in request.grants:
            terms.grants.add(path=grant.path, rights=grant.rights, feed_id=own[grant.path])
        terms.for_domain, terms.confirm = for_domain, request.confirm
        return terms

    def _free_domain(self, name: str) -> str:
        domain = self.home.domain_of(name)
        known = {member.domain: member for member in self.catalog.reader.members()}
        if domain in known and not known[domain].removed:
            whom = member_identity(domain)
            raise Conflict(
                f"{domain} is a member already and needs no invite",
                f"to give rights: collective datastore grant /media read {whom}; for another home choose another name",
            )
        if domain in known:
            raise name_is_taken(known[domain])
        check_member_domain(domain, self.home.federation_domain, known)
        return domain

    def _reach_notes(self) -> Iterable[str]:
        endpoints = list(self.home.endpoints())
        if not endpoints:
            yield "this home publishes no address: give the friend its address, or set `network.endpoints`"
        elif all(endpoint.type == "lan" for endpoint in endpoints):
            yield (
                "these addresses work in your own network only; for a friend elsewhere forward port"
                f" {endpoints[0].grpc.rpartition(':')[2]} in your router and set `network.endpoints`,"
                " or use a VPN such as Tailscale"
            )

    def _pattern_notes(self, terms: admission_pb2.InviteTerms) -> Iterable[str]:
        """Grants to patterns that will count for the newcomer too, once for each DataStore that they cover."""
        newcomer = terms.for_domain or f"newcomer.{self.home.federation_domain}"
        coordinator = parse_address(f"coord@{newcomer}")
        for store in (one for one in self.catalog.reader.datastores() if not one.is_deleted):
            for grant in self.catalog.reader.grants(store.feed_id):
                is_meant = parse_pattern(grant.subject).includes(coordinator, self.home.federation_domain)
                if is_meant and "*" in grant.subject and not has_expired(grant, self.catalog.clock.wall()):
                    rights = rights_text(grant)
                    where = path_text(grant.path)
                    yield f"{member_identity(store.owner)} gives {grant.subject} {rights} in {where}: the newcomer too"


def _info(found: Invitation, state: str, unconfirmed: Iterable[str]) -> admission_pb2.InviteInfo:
    terms = found.terms
    return admission_pb2.InviteInfo(
        id=found.invite.id,
        grants=terms.grants,
        expires_milliseconds=terms.expires_milliseconds,
        max_uses=terms.max_uses,
        for_domain=terms.for_domain,
        state=state,
        guests=found.guests,
        unconfirmed=unconfirmed,
    )
