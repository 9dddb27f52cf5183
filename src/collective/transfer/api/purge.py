"""Handles the `Control` call that frees the space of a removed member's copies."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Set
from dataclasses import dataclass

from collective.catalog import Catalog
from collective.catalog.adopted_datastores import adoptions_of
from collective.catalog.feeds.missing_snapshots import lacks_snapshot
from collective.catalog.models import path_text
from collective.catalog.purge import adopter_lacks_files, awaited_adopter, copies_here, purge, queued_changes
from collective.core.address import member_identity, named_member
from collective.core.errors import NotFound, Refused
from collective.core.sizes import format_count, format_size
from collective.net.methods import Caller
from collective.transfer.deletion.rounds import Deletion
from collective.transfer.time_slices import in_slices
from collective.wire import control_pb2


@dataclass(frozen=True)
class PurgeService:
    """Answers PurgeMember."""

    catalog: Catalog
    deletion: Deletion
    federation_domain: str
    unconfirmed: Callable[[], Awaitable[Set[str]]]  # members whose copies cannot be relied on now

    async def purge(self, caller: Caller, request: control_pb2.PurgeMemberRequest) -> control_pb2.PurgeMemberReply:
        """List the consequences; with `really`, purge. Raises: NotFound, Refused; Misconfigured while the database is
        being recovered."""
        self.catalog.writer.check_rights_verified()
        domain, reader = named_member(request.member, self.federation_domain), self.catalog.reader
        if domain in reader.active_members() or domain == reader.own_domain:
            hint = "another member can be purged after `collective federation remove` at the home that admits members"
            raise Refused(f"{member_identity(domain)} is a member, and relies on the copies at this home", hint)
        if domain not in reader.removed_members():
            raise NotFound(f"{domain} was never a member", "`collective federation members` lists them")
        unconfirmed = await self.unconfirmed()
        means: list[str] = await asyncio.to_thread(
            list, self._consequences(domain, unconfirmed, self.deletion.in_step())
        )
        if request.really:
            await in_slices(self.catalog.write, purge(self.catalog.writer, domain, self.deletion.in_step()))
            self.catalog.notifier.notify()
            self.deletion.soon()
        return control_pb2.PurgeMemberReply(member=domain, means=means)

    def _consequences(self, domain: str, unconfirmed: Set[str], in_step: Set[str]) -> Iterator[str]:
        writer, removed = self.catalog.writer, self.catalog.reader.removed_members()
        for store in (one for one in writer.reader.datastores() if one.owner == domain):
            path = path_text(store.path_before)
            if awaited := awaited_adopter(writer, store, in_step):
                yield f"{path}: all of it stays until {member_identity(awaited)} has adopted it and is connected"
            elif adoptions := adoptions_of(writer, store):
                adopter = member_identity(adoptions[0].owner)
                yield f"{path}: the files that {adopter} adopted stay; what was removed or overwritten is deleted"
            elif any(here := copies_here(writer, store, unconfirmed)) or not store.is_deleted:
                versions, size_bytes, alone = here
                copies = f"{format_count(versions, 'file version')}, {format_size(size_bytes)}"
                lost = f"; {alone} may be lost for good, as no other home confirms a copy" if alone else ""
                state = "no member has adopted it"
                if any(one.adopts == store.feed_id and one.owner in removed for one in writer.reader.datastores()):
                    state = "its adopter was removed too, and files stay only where a later DataStore keeps them"
                yield f"{path}: {state}; this home gives up its copies of {copies}{lost}"
            if lacks_snapshot(writer.reader, store.feed_id):
                waits = adopter_lacks_files(writer, store, in_step)
                when = " once the adopter has all files" if waits else ", perhaps the last"
                yield f"{path}: it is incomplete here; this home also deletes copies it cannot list{when}"
            if queued := queued_changes(writer, store):
                yield (
                    f"{path}: {format_count(queued, 'change')} of yours never reached its owner; after a purge only"
                    " `collective pending --save FOLDER` reads their files"
                )
        yield "that member's DataStores disappear from this home's library and mounts; other homes keep theirs"
        yield "the space comes back after a day of running, sooner on a full disk"
