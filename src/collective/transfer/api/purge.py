"""The command that frees the space of a removed member's copies. A row of `Control`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Set
from dataclasses import dataclass

from collective.catalog import Catalog
from collective.catalog.adopted_datastores import adopters_of
from collective.catalog.holdings import held_here
from collective.catalog.models import path_text
from collective.catalog.purge import purge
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
            hint = "only what another member left after `collective federation remove` can be purged"
            raise Refused(f"{member_identity(domain)} relies on the copies at this home", hint)
        if domain not in reader.removed_members():
            raise NotFound(f"{domain} was never a member", "`collective federation members` lists them")
        means: list[str] = await asyncio.to_thread(list, self._means(domain, await self.unconfirmed()))
        if request.really:
            await in_slices(self.catalog.write, purge(self.catalog.writer, domain, self.deletion.in_step()))
            self.catalog.notifier.notify()
            self.deletion.soon()
        return control_pb2.PurgeMemberReply(member=domain, means=means)

    def _means(self, domain: str, unconfirmed: Set[str]) -> Iterator[str]:
        held = {one.path: one for one in held_here(self.catalog.writer, unconfirmed) if one.owner == domain}
        for store in (one for one in self.catalog.reader.datastores() if one.owner == domain):
            path, here = path_text(store.path_before), held.get(store.path)
            if adopters := adopters_of(self.catalog.writer, store):
                adopter = member_identity(adopters[0].owner)
                yield f"{path}: the files that {adopter} adopted stay; what was removed or overwritten is deleted"
            elif here is not None:
                copies = f"{format_count(here.versions, 'file')}, {format_size(here.size_bytes)}"
                lost = f"; {here.alone} may be lost for good, as no other home confirms a copy" if here.alone else ""
                yield f"{path}: nobody has adopted it; this home deletes its copies of {copies}{lost}"
        yield "that member's DataStores disappear from this home's library and mounts; other homes keep theirs"
        yield "the space comes back after a day of running, sooner on a full disk"
