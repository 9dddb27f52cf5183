"""Ends the access of a member (at the root holder), or of a machine (at its own home).

The losses are listed before anything is done. After a removal every home refuses the removed member's certificates,
tickets and signatures, and the DataStores that it could read get new keys.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence, Set
from dataclasses import dataclass
from typing import Protocol

from google.protobuf.message import Message

from collective.admission.admitting_home import AdmittingHome, check_holds_root
from collective.admission.machines import OWN_NAMES, certified_by_hand, machine_keys
from collective.catalog import Catalog, DataStore
from collective.catalog.enrolments import forget_enrolment, may_administer, open_codes, withdraw_codes
from collective.catalog.feeds.store_keys import key_recipients
from collective.catalog.hosted import offered_by
from collective.catalog.invites import invites_of
from collective.catalog.models import path_text
from collective.catalog.purge import queued_changes
from collective.core.address import member_identity
from collective.core.errors import CollectiveError, NotFound, Refused
from collective.core.sizes import format_count, format_size
from collective.net.methods import Caller
from collective.wire import control_pb2, feed_pb2


class StorageNodes(Protocol):
    """This home's storage nodes, by address (transfer/replicas/node_withdrawal)."""

    def is_node(self, address: str) -> bool: ...
    def is_embedded(self, address: str) -> bool: ...
    async def consequences(self, address: str) -> control_pb2.RevokeMachineReply: ...
    async def withdraw_empty(self, address: str) -> None: ...
    async def withdraw(self, address: str) -> None: ...


@dataclass(frozen=True)
class RemovalService:
    """Answers the commands that remove a member, or revoke a machine of this home."""

    catalog: Catalog
    home: AdmittingHome
    nodes: StorageNodes
    unconfirmed: Callable[[], Awaitable[Set[str]]]  # members whose copies cannot be relied on now
    is_only_relay: Callable[[str], bool] = lambda member: False

    async def remove_member(
        self, caller: Caller, request: control_pb2.RemoveMemberRequest
    ) -> control_pb2.RemoveMemberReply:
        """Say what removing a member means; with `really`, do it. Raises: NotFound, Refused."""
        check_holds_root(self.catalog)
        domain = self._domain(request.member)
        if domain == self.catalog.own_domain:
            raise Refused("this home cannot remove itself", "to leave: collective federation leave")
        means: list[str] = await asyncio.to_thread(list, self._consequences(domain, await self.unconfirmed()))
        reply = control_pb2.RemoveMemberReply(member=domain, means=means)
        if request.really:
            await self.home.change(self.catalog, lambda: self._publish_removal(domain))
            self.home.observer.info("member.removed", member=domain)
            reply.removed = True
            reply.means.extend(await self.catalog.unsent_rights_notes())
        return reply

    async def revoke_machine(
        self, caller: Caller, request: control_pb2.RevokeMachineRequest
    ) -> control_pb2.RevokeMachineReply:
        """Void the key of one of this home's machines, everywhere and for good; its name is free again.

        A storage node whose key is not known is only taken out. So is `node-01`, whose key the next start with storage
        uses. With `dry_run` only say which files a storage node takes with it. Raises: NotFound, Refused;
        Misconfigured while the database is being recovered, since it may lack machines and files.
        """
        self.catalog.writer.check_rights_verified()
        request.name = request.name.removesuffix(f"@{self.catalog.own_domain}")
        address = f"{request.name}@{self.catalog.own_domain}"
        is_node = self.nodes.is_node(address)
        machines = machine_keys(self.catalog.reader, self.home.identity_directory)
        key_hashes = [machine.public_key_hash for machine in machines if machine.name == request.name]
        if self.nodes.is_embedded(address):
            hint = f"start the coordinator without --storage, then: collective enroll revoke {request.name}"
            raise Refused(f"{request.name} is a part of the coordinator itself", hint)
        if not (key_hashes or is_node):
            if ids := [id_ for id_, name in open_codes(self.catalog.writer).items() if name == request.name]:
                if not request.dry_run:
                    await self.catalog.change(withdraw_codes, ids)
                return control_pb2.RevokeMachineReply(notes=[f"{request.name} has not enrolled: only its code ends"])
            if request.name in dict(certified_by_hand(self.home.identity_directory, self.catalog.own_domain)):
                return control_pb2.RevokeMachineReply()  # it is revoked already
            raise _no_machine(request.name, machines)
        is_admin = not is_node and may_administer(self.catalog.reader, request.name)
        notes = list(self._left_by_admin(request.name, machines)) if is_admin else []
        if request.dry_run:
            return await self.nodes.consequences(address) if is_node else control_pb2.RevokeMachineReply(notes=notes)
        if request.only_if_empty:
            await self.nodes.withdraw_empty(address)  # first: no commit counts on it from here on
        await self.home.change(self.catalog, lambda: self._revoke(request, key_hashes, address, is_admin))
        self.home.observer.info("machine.revoked", machine=request.name)
        if is_node:
            await self.nodes.withdraw(address)
        notes += await self.catalog.unsent_rights_notes() if key_hashes else []
        return control_pb2.RevokeMachineReply(certificate_stays=not key_hashes, notes=notes)

    def _left_by_admin(self, name: str, machines: Sequence[feed_pb2.MachineKey]) -> Iterator[str]:
        """Notes on the access that a thief may have arranged with an administrator's machine."""
        catalog, now_milliseconds = self.catalog, self.catalog.clock.wall() * 1000
        if codes := open_codes(catalog.writer):
            yield f"unused codes end with it, since it may have made them: for {', '.join(sorted(codes.values()))}"
        made = ["grants and settings (`collective datastore show PATH`)", "members (`collective federation members`)"]
        if deputies := sorted(catalog.reader.root_state().deputies):
            made.append(f"deputies ({', '.join(map(member_identity, deputies))})")
        if others := sorted({machine.name for machine in machines} - {name}):
            made.append(f"enrolled machines ({', '.join(others)})")
        if count := sum(
            one.state(now_milliseconds) == "open" for one in invites_of(catalog.reader, catalog.own_domain)
        ):
            made.append(f"{format_count(count, 'open invite')} (`collective federation invite list`)")
        yield f"if {name} was lost or stolen, check what stays: {', '.join(made)}"

    def _revoke(
        self, request: control_pb2.RevokeMachineRequest, key_hashes: list[bytes], address: str, is_admin: bool
    ) -> None:
        changes: list[Message] = [feed_pb2.Revocation(public_key_hash=one, reason=request.reason) for one in key_hashes]
        record = self.catalog.reader.own_member_record()
        others = [node for node in record.nodes if node.address != address]
        if len(others) < len(record.nodes):
            del record.nodes[:]
            record.nodes.extend(others)
            changes.append(record)
        with self.catalog.database.change():
            if changes:
                self.catalog.writer.publish(*changes)
            forget_enrolment(self.catalog.writer, request.name)
            if is_admin:
                withdraw_codes(self.catalog.writer, open_codes(self.catalog.writer))

    def _domain(self, member: str) -> str:
        domain = self.home.domain_of(member)
        if domain in self.catalog.reader.removed_members():
            raise Refused(f"{domain} was removed already")
        if domain not in self.catalog.reader.active_members():
            raise NotFound(f"{domain} is no member", "`collective federation members` lists them")
        return domain

    def _consequences(self, domain: str, unconfirmed: Set[str]) -> Iterator[str]:
        others = self.catalog.reader.active_members().keys() - {domain}
        for store in self.catalog.reader.datastores():
            path = path_text(store.path_before)
            if store.owner == domain and not store.is_deleted:
                yield from (f"{path}: {line}" for line in self._left_behind(store, others))
            if store.owner == self.catalog.own_domain or (not store.is_deleted and store.owner in {domain, *others}):
                yield from (f"{path}: {line}" for line in self._last_copies(store, domain, others, unconfirmed))
            if store.owner == self.catalog.own_domain and self._has_readable_copies(store, domain):
                yield (
                    f"{path}: its home has copies and the key, and can go on reading them. An unchanged program"
                    " stops if you revoke its right first, while it is connected"
                )
        if len(others) > 1 and self.is_only_relay(domain):
            yield (
                "no other home can be dialled from here: the remaining ones may lose each other, and the copies at"
                " each other, unless one of them opens its port first (`collective doctor` there)"
            )
        yield "copies of its files take space at each home until `collective federation purge` is typed there"
        yield "its rights, machines and open invites end within seconds at every connected home"
        for other in sorted((others & unconfirmed) - {self.catalog.own_domain}):
            yield (
                f"{member_identity(other)}'s home may be off, or have trouble with a disk. If it is off, it serves that"
                " member until it learns of the removal, and may have newer files of that member, so wait for it before"
                " `collective datastore adopt`"
            )
        founder = self.catalog.reader.members()[0].domain
        if domain in {founder, *self.catalog.reader.root_state().deputies}:
            yield "it keeps its copy of the root key, which admits members: if you distrust it, found a new federation"
        yield "what it fetched before cannot be taken back, and that name cannot join again"

    def _has_readable_copies(self, store: DataStore, domain: str) -> bool:
        copies = self.catalog.file_counts.of(store.feed_id).copies
        return domain in key_recipients(self.catalog.reader, store) and any(domain in one.holders for one in copies)

    def _last_copies(self, store: DataStore, domain: str, others: Set[str], unconfirmed: Set[str]) -> Iterator[str]:
        """The files of a DataStore that may lose their last copy with that member."""
        own, owner = self.catalog.own_domain, member_identity(store.owner)
        is_known = store.readable or store.owner == own
        if not is_known and own not in store.hosts:
            if domain in store.hosts and store.owner != domain:
                yield f"it may hold last copies, which this home cannot count: ask {owner} what `status` says there"
            return
        counts = self.catalog.file_counts.of(store.feed_id).placed_on(domain)
        if not is_known:
            counts = counts.all_live()
        files = "your files" if store.owner == own else f"the files of {owner}"
        if alone := counts.versions_with_fewer(1, others):
            remedy = "fetch them first" if is_known else "have them fetched first"
            lost = "they are lost unless a home still has a pinned or surplus copy"  # statements do not tell
            yield f"{alone} of {files} have no other holder: {remedy}, or {lost}"
        if unsure := counts.versions_with_fewer(1, others - unconfirmed) - alone:
            yield f"{unsure} of {files} may be lost: no home that stays can confirm a copy now"
        if store.replicas > 1 and store.owner != domain and (single := counts.versions_with_fewer(2, others) - alone):
            yield f"{single} of {files} are left with one copy{self._second_copies(store, domain, others)}"

    def _second_copies(self, store: DataStore, domain: str, others: Set[str]) -> str:
        """Whether the homes that stay offer as much as that member holds, of all DataStores."""
        reader, hosts = self.catalog.reader, set(store.hosts).intersection(others) - {store.owner}
        free = sum(offered_by(reader, member) for name, member in reader.active_members().items() if name in hosts)
        if free >= (held := max(1, reader.hosted_bytes(domain))):
            return " until another home has taken a second"
        return (
            f", and may stay so: that member holds {format_size(held)}, and the other hosts offer {format_size(free)}."
            " Have one raise its --pledge, or invite another home first"
        )

    def _left_behind(self, store: DataStore, others: Set[str]) -> Iterator[str]:
        """What becomes of a DataStore when its owner is removed."""
        if key_recipients(self.catalog.reader, store) & others:
            yield (
                "nothing changes in it any more; what others hold of it stays with them, and no copy is replaced until"
                " a member who may read it takes it over (`collective datastore adopt`)"
            )
        else:
            yield (
                "no other member may read it, so its files can never be fetched again; the owner of a lost or stolen"
                " home has to finish `collective recover` first"
            )
        if queued := queued_changes(self.catalog.writer, store):
            then = "in no other home until a member adopts it"
            if store.is_deleted or not store.readable:
                then = "unreadable here, so ask the owner for access first"
            yield f"{format_count(queued, 'change')} of yours not accepted by its owner (`collective pending`): {then}"

    def _publish_removal(self, domain: str) -> None:
        with self.catalog.database.change():
            heads = self.catalog.reader.heads()
            feeds = [one.feed_id for one in self.catalog.reader.members() if one.domain == domain]
            feeds += [store.feed_id for store in self.catalog.reader.datastores() if store.owner == domain]
            removal = feed_pb2.RemoveMember(
                member_domain=domain,
                last_valid_heads=[feed_pb2.FeedHead(feed_id=feed, head=heads[feed]) for feed in feeds if feed in heads],
            )
            self.catalog.writer.publish_root(removal)


def _no_machine(name: str, machines: Sequence[feed_pb2.MachineKey]) -> CollectiveError:
    if name == "node-01":
        return NotFound(f"{name} is taken out already, or never ran", "this home does not wait for it")
    if name in OWN_NAMES:
        return Refused(f"{name} is a part of the coordinator itself")
    names = ", ".join(sorted({machine.name for machine in machines})) or "none"
    return NotFound(f"this home has no machine {name}, or it is revoked already", f"its further machines: {names}")
