"""Commands about rights: grant and revoke them, explain them, pass them on in another member's DataStore."""

import asyncio
import math
from dataclasses import dataclass
from functools import partial

from collective.catalog import Catalog, datastores, maintenance
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import ORPHANED_HINT
from collective.catalog.permissions import has_expired, path_covers
from collective.catalog.queries.reader import Reader
from collective.catalog.rights import Revocation, check_may_share, overlapping, revoke, shorten_to
from collective.core.address import (
    FederatedAddress,
    member_domain,
    member_identity,
    parse_address,
    parse_pattern,
    path_and_owner,
)
from collective.core.clock import SKEW_HINT
from collective.core.errors import NotFound, Refused, Unreachable
from collective.core.printable import quote
from collective.net.calls import PING, SHARE_RIGHTS, UNSHARE_RIGHTS
from collective.net.methods import Caller
from collective.transfer.api.control import actor_of, domain_meant
from collective.transfer.peers.client import PeerCalls
from collective.wire import control_pb2, feed_pb2

FORWARD_SECONDS = 10.0
DROP_BOX = "WRITE without READ is a drop box: small new files can be put in, nothing can be listed or read"
FOLDER_NEEDS_READ = "WRITE in a folder is of no use without READ of its DataStore; a drop box is a DataStore of its own"


@dataclass(frozen=True)
class GrantService:
    """`peers` reaches the owners of other members' DataStores."""

    catalog: Catalog
    peers: PeerCalls
    own_address: FederatedAddress

    # ------------------------------------------------------------ for own people

    async def grant(self, caller: Caller, request: control_pb2.GrantRightsRequest) -> control_pb2.GrantRightsReply:
        """Grant rights in an own DataStore, or ask another DataStore's owner to record rights that this member passes
        on."""
        owner, request.path = self._place(request.path)
        if owner == self.own_address.domain:
            return await self._grant(caller, request)
        await self._check_reachable(owner)
        return await self.peers.call(owner, SHARE_RIGHTS, request, FORWARD_SECONDS)

    async def revoke(self, caller: Caller, request: control_pb2.RevokeRightsRequest) -> control_pb2.RevokeRightsReply:
        """Take back what was granted, here or by this member elsewhere."""
        owner, request.path = self._place(request.path)
        if owner == self.own_address.domain:
            return await self._revoke(request, "")
        await self._check_reachable(owner)
        return await self.peers.call(owner, UNSHARE_RIGHTS, request, FORWARD_SECONDS)

    async def plan_revocation(
        self, caller: Caller, request: control_pb2.PlanRevocationRequest
    ) -> control_pb2.RevokeRightsReply:
        """What `revoke` would withdraw, by the grants as they are known here."""
        asked, own = request.revocation, self.own_address.domain
        owner, path = self._place(asked.path)
        revocation = Revocation(owner, path, asked.rights, asked.subject, giver="" if owner == own else own)
        reader, now = self.catalog.reader, self.catalog.clock.wall()
        withdrawn, _ = await asyncio.to_thread(revocation.plan, reader, now)
        notes = await asyncio.to_thread(revocation.notes, reader, now)
        return control_pb2.RevokeRightsReply(withdrawn=withdrawn, notes=notes)

    async def explain(self, caller: Caller, request: control_pb2.ExplainRightRequest) -> control_pb2.ExplainRightReply:
        """Which grant gives a right, or who could give it."""
        owner, request.path = self._place(request.path)
        store, inside = self.catalog.reader.tree.datastore_at(request.path, owner)
        subject = _component(self.catalog.reader, request.subject)
        may, now = self.catalog.reader.may, self.catalog.clock.wall()
        verdict = await asyncio.to_thread(may, subject, request.right, store.feed_id, inside, now=now)
        reason, remedy = verdict.reason, ""
        if request.right == feed_pb2.DELETE and not store.is_orphaned:
            writing = await asyncio.to_thread(may, subject, feed_pb2.WRITE, store.feed_id, inside, now=now)
            if writing.allowed and not verdict.allowed:
                reason += "; WRITE lets that member remove and rename what it created itself"
            elif verdict.allowed and not writing.allowed:
                reason += "; but removing needs WRITE too, which it lacks"
        if not verdict.allowed and store.is_orphaned:
            remedy = ORPHANED_HINT
        elif not verdict.allowed and subject.domain not in self.catalog.reader.removed_members():
            right = feed_pb2.Right.Name(request.right).lower()
            line = f"collective datastore grant {quote(request.path)} {right} {quote(request.subject)}"
            at_home = store.owner == self.own_address.domain
            remedy = line if at_home else f"{member_identity(store.owner)} can give it: {line}"
        return control_pb2.ExplainRightReply(allowed=verdict.allowed, reason=reason, remedy=remedy)

    # ------------------------------------------------------------ for other members

    async def share(self, caller: Caller, request: control_pb2.GrantRightsRequest) -> control_pb2.GrantRightsReply:
        """Record what a member with SHARE passes on. Raises: Refused."""
        giver, now = caller.peer.address, self.catalog.clock.wall()
        if self._place(request.path)[0] != self.own_address.domain:
            raise Refused("that is no DataStore of this member")
        rights = list(request.rights)
        check = partial(check_may_share, self.catalog.writer, request.path, rights, request.subject, giver)
        await asyncio.to_thread(check, now)
        reply = await self._grant(caller, request)
        try:
            await asyncio.to_thread(check, (request.valid_until_milliseconds or math.inf) / 1000 - 1)
        except Refused:
            reply.notes.append("it ends earlier, when your own rights there end")
        return reply

    async def unshare(self, caller: Caller, request: control_pb2.RevokeRightsRequest) -> control_pb2.RevokeRightsReply:
        """Take back what the caller's member passed on."""
        return await self._revoke(request, caller.peer.member_domain)

    # ------------------------------------------------------------ inside

    async def _check_reachable(self, owner: str) -> None:
        """Ping the owner first, so that the error can say that nothing was changed: a change whose call fails may have
        been made. Raises: Unreachable, Refused."""
        try:
            await self.peers.call(owner, PING, control_pb2.PingRequest(), FORWARD_SECONDS)
        except Unreachable as error:
            identity = member_identity(owner)
            raise Unreachable(
                f"{identity}'s home, which records the rights in its DataStores, cannot be reached",
                f"nothing was changed; repeat this when it answers: collective ping {identity}",
            ) from error

    async def _revoke(self, request: control_pb2.RevokeRightsRequest, giver: str) -> control_pb2.RevokeRightsReply:
        def take_back(writer: FeedWriter) -> control_pb2.RevokeRightsReply:
            now = self.catalog.clock.wall()
            revocation = Revocation(writer.own_domain, request.path, request.rights, request.subject, giver)
            notes = revocation.notes(writer.reader, now)
            taken = revoke(writer, request.path, list(request.rights), request.subject, giver=giver, now=now)
            maintenance.maintain(writer, now)  # a new key, so that nothing new can be read with the old one
            if feed_pb2.READ in (request.rights or {right for grant in taken for right in grant.rights}):
                notes.append("what was fetched before cannot be taken back")
            return control_pb2.RevokeRightsReply(withdrawn=taken, notes=notes)

        reply = await self.catalog.change(take_back)
        reply.notes.extend(await self.catalog.unsent_rights_notes())
        return reply

    async def _grant(self, caller: Caller, request: control_pb2.GrantRightsRequest) -> control_pb2.GrantRightsReply:
        if 0 < request.valid_until_milliseconds <= self.catalog.clock.wall() * 1000:
            raise Refused("that time has passed by the owner's clock", f"compare the two clocks, and {SKEW_HINT}")
        notes = []

        def grant(writer: FeedWriter) -> feed_pb2.Grant:
            with writer.database.change():
                made = datastores.grant(
                    writer,
                    request.path,
                    list(request.rights),
                    request.subject,
                    valid_until=request.valid_until_milliseconds,
                    granted_by=str(actor_of(caller, self.own_address)),
                )
                if shorten_to(writer, made):
                    notes.append("this end replaces that of an earlier, longer grant of these rights")
            maintenance.maintain(writer, self.catalog.clock.wall())
            return made

        granted = await self.catalog.change(grant)
        notes += await self.catalog.unsent_rights_notes() + await asyncio.to_thread(self._outlasting, granted)
        if feed_pb2.READ in request.rights:
            notes.append("who may read also receives what was here before: earlier versions, and files since removed")
        if "*" in request.subject:
            notes.append("this pattern also counts for members who join later")
        elif (domain := domain_meant(self.catalog.reader, request.subject)) in self.catalog.reader.removed_members():
            notes.append(f"{request.subject} was removed from the federation, so the grant gives nothing")
        elif domain not in {member.domain for member in self.catalog.reader.members()}:
            notes.append(f"{request.subject} is no member yet; is the name right?")
        if feed_pb2.SHARE in request.rights:
            notes.append(
                "who has SHARE may pass on the rights that he has, to single members, for as long as he has them"
            )
        if feed_pb2.WRITE in request.rights and not await asyncio.to_thread(self._has, granted, feed_pb2.READ):
            is_whole = any(path_covers(granted.path, one.path) for one in self.catalog.reader.own_datastores())
            notes.append(DROP_BOX if is_whole else FOLDER_NEEDS_READ)
        if feed_pb2.DELETE in request.rights and not await asyncio.to_thread(self._has, granted, feed_pb2.WRITE):
            notes.append("removing needs WRITE too")
        return control_pb2.GrantRightsReply(grant=granted, notes=notes)

    def _outlasting(self, given: feed_pb2.Grant) -> list[str]:
        """Notes on other grants that give the same rights after this one has ended."""
        reader, then = self.catalog.reader, given.valid_until_milliseconds / 1000 + 1
        others = reader.grants_of(reader.own_domain) if given.valid_until_milliseconds else []
        if parse_address(given.granted_by).domain != reader.own_domain:  # the names of folders are for readers
            others = [one for one in others if not one.sealed_sub_path]
        return [f"another grant lasts longer: {line}" for line in overlapping(reader, given, others, then)]

    def _has(self, given: feed_pb2.Grant, right: int) -> bool:
        """Whether a grant's subject has a right, by any grant, in all DataStores that the grant covers."""

        def includes(other: feed_pb2.Grant) -> bool:
            if right not in other.rights or has_expired(other, self.catalog.clock.wall()):
                return False
            if "*" in given.subject:
                return other.subject == given.subject
            federation_domain = self.catalog.reader.federation_domain()
            return parse_pattern(other.subject).includes(parse_address(given.subject), federation_domain)

        covered = [store for store in self.catalog.reader.own_datastores() if path_covers(given.path, store.path)]
        store_ids = [store.feed_id for store in covered] or [given.feed_id]  # that of a folder
        return all(any(map(includes, self.catalog.reader.grants(store_id))) for store_id in store_ids)

    def _place(self, address: bytes) -> tuple[str, bytes]:
        """(owner, the path at the owner's home) of a path, which `@` and its owner's domain may follow. A path above
        several DataStores is this home's to grant."""
        domains = {member.domain for member in self.catalog.reader.members()}
        path, owner = path_and_owner(address.decode(errors="surrogateescape"), domains)
        if owner:
            return owner, path
        try:
            store, inside = self.catalog.reader.tree.datastore_at(path)
        except NotFound:
            return self.own_address.domain, path
        return store.owner, b"/".join(filter(None, [store.path, inside]))


def _component(reader: Reader, subject: str) -> FederatedAddress:
    """The coordinator of an identity (bob@media.collective); a component's own address stays."""
    address = parse_address(subject)
    if address.resource:
        raise Refused(f"{subject} is a path, not a member")
    if address.local_part == "coord" or any(member.domain == address.domain for member in reader.members()):
        return address
    return FederatedAddress("coord", member_domain(subject))
