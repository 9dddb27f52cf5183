"""Commands of a home's owner about DataStores and the names in them.

Over the Unix socket the caller is the user who may open the home; over the network it is an admin client of this
member. Without a running coordinator the same handlers run in the command's own process, under the home's lock.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field

from collective.catalog import Catalog, DataStore, datastores
from collective.catalog.adopted_datastores import adopt_datastore, adoptable_from
from collective.catalog.datastores import moved_aside
from collective.catalog.deleted_datastores import bring_datastore_back, delete_datastore
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.grant_paths import live_datastores
from collective.catalog.invites import is_promised
from collective.catalog.key_backups import predecessors
from collective.catalog.late_files import adopt_late_files, late_folder_name, own_outdated_adoption
from collective.catalog.models import path_text
from collective.catalog.permissions import has_expired, path_covers, rights_text
from collective.catalog.purge import queued_changes
from collective.catalog.queries.reader import Reader
from collective.catalog.queries.space_used import earlier_bytes
from collective.catalog.state.validation import MAX_COUNT
from collective.core.address import FederatedAddress, member_domain, member_identity, parse_address
from collective.core.errors import CollectiveError, Refused
from collective.core.printable import quote
from collective.core.sizes import format_count
from collective.net.methods import Caller
from collective.transfer.api.listing import list_tree
from collective.transfer.time_slices import in_slices
from collective.transfer.writes.folder_to_datastore import FolderToDataStore
from collective.wire import control_pb2, feed_pb2

ActiveGrants = dict[tuple[bytes, bytes], feed_pb2.Grant]  # by the ids of DataStore and grant


@dataclass(frozen=True)
class ControlService:
    """Answers the local socket and admin clients."""

    catalog: Catalog
    folders: FolderToDataStore
    _adopting: asyncio.Lock = field(default_factory=asyncio.Lock)
    _refused: dict[bytes, str] = field(default_factory=dict)  # DataStore -> why it could not be adopted yet

    # ------------------------------------------------------------ DataStores

    async def create_datastore(
        self, caller: Caller, request: control_pb2.CreateDataStoreRequest
    ) -> control_pb2.DataStoreReply:
        owner = domain_meant(self.catalog.reader, request.owner)
        if owner != self.catalog.own_domain:
            raise Refused(
                f"{request.owner} is another member; only its owner makes or changes a DataStore",
                f"run this at {member_identity(owner)}'s home",
            )
        notes: list[str] = []
        self._resolve_members(request.limits)
        existing = next((one for one in self.catalog.reader.own_datastores() if one.path == request.path), None)
        if existing is not None:
            notes.append("it was there already; the settings given were applied")

        def create(writer: FeedWriter) -> DataStore:
            if existing is None:
                notes.extend(self._moved_aside(request.path))
            for store in writer.reader.own_datastores():
                if store.path == request.path:
                    _check_may_loosen(caller, store, datastores.limits_with(writer, store, request))
            return datastores.configure_datastore(writer, request)

        before = self._active_grants()
        if request.from_folder and existing is None:
            notes += self.folders.not_inherited(request)
            made = await self.folders.make(request, self.catalog.clock.wall())
        else:
            made = await self.catalog.change(create)
        info = await asyncio.to_thread(self.info, made)
        if existing is None:
            notes += self._grant_notes(before, made)
            guarded = (one for one in live_datastores(self.catalog.writer) if one.limits.append_only)
            if not made.limits.append_only and any(path_covers(one.path, made.path) for one in guarded):
                notes.append("unlike the DataStore that it lies in, it is not append-only: add --append-only for that")
        return control_pb2.DataStoreReply(datastore=info, created=existing is None, notes=notes)

    async def list_datastores(
        self, caller: Caller, request: control_pb2.ListDataStoresRequest
    ) -> control_pb2.ListDataStoresReply:
        stores = [store for store in self.catalog.reader.datastores() if not store.is_deleted]
        describe = self._definition if request.without_counts else self.info
        infos = [await asyncio.to_thread(describe, store) for store in stores]
        return control_pb2.ListDataStoresReply(datastores=infos)

    async def show_datastore(
        self, caller: Caller, request: control_pb2.ShowDataStoreRequest
    ) -> control_pb2.DataStoreReply:
        store = self.datastore_named(request.path, request.owner)
        return control_pb2.DataStoreReply(datastore=await asyncio.to_thread(self.info, store))

    async def rename_datastore(
        self, caller: Caller, request: control_pb2.RenameDataStoreRequest
    ) -> control_pb2.DataStoreReply:
        notes: list[str] = []

        def rename(writer: FeedWriter) -> DataStore:
            notes.extend(self._moved_aside(request.new_path))
            return datastores.rename_datastore(writer, request.path, request.new_path, may_move=request.may_move_others)

        before, in_place = self._active_grants(), self._at_own_paths()
        store = await self.catalog.change(rename)
        notes += [*self._returned_notes(in_place), *self._grant_notes(before, store)]
        return control_pb2.DataStoreReply(datastore=await asyncio.to_thread(self.info, store), notes=notes)

    async def delete_datastore(
        self, caller: Caller, request: control_pb2.DeleteDataStoreRequest
    ) -> control_pb2.DataStoreReply:
        before, in_place = self._active_grants(), self._at_own_paths()

        def change(writer: FeedWriter) -> DataStore:
            if request.store_id:
                writer.reader.tree.check_still_in(request.store_id, request.path, writer.own_domain)
            return (bring_datastore_back if request.undo else delete_datastore)(writer, request.path)

        store = await self.catalog.change(change)
        notes = [*self._returned_notes(in_place), *self._grant_notes(before, store)]
        if not request.undo and is_promised(self.catalog.writer, store):
            notes.append("an invite names it: who joins while it is deleted gets no rights in it")
        if queued := queued_changes(self.catalog.writer, store):
            steps = "`trash restore`" if request.undo else "--undo and `trash restore`"
            changes = format_count(queued, "change")
            notes.append(
                f"not in the trash, and in no other home: {changes}. After {steps}: collective pending --retry"
            )
        return control_pb2.DataStoreReply(datastore=await asyncio.to_thread(self.info, store), notes=notes)

    async def adopt_datastore(
        self, caller: Caller, request: control_pb2.AdoptDataStoreRequest
    ) -> control_pb2.DataStoreReply:
        """Make a removed member's DataStore one of this home's. Raises: NotFound, Refused, Conflict, Misconfigured."""
        removed = () if request.owner else self.catalog.reader.removed_members()
        left = [old for one in removed for old in adoptable_from(self.catalog.writer, one) if old.path == request.path]
        # it shows under another name while a DataStore of another member has its path, or lies around it
        old = left[0] if len(left) == 1 else self.datastore_named(request.path, request.owner)
        async with self._adopting:
            if outdated := own_outdated_adoption(self.catalog.writer, old):
                return await self._adopt_late_files(old, outdated)
        before, in_place = self._active_grants(), self._at_own_paths()
        new = await self._adopt(old, request.new_path or old.path)
        notes = [*self._displaced_notes(in_place, new), *self._grant_notes(before, new)]
        return control_pb2.DataStoreReply(datastore=await asyncio.to_thread(self.info, new), created=True, notes=notes)

    def _at_own_paths(self) -> set[bytes]:
        """The DataStores that this home shows at the paths that their owners gave them."""
        reader = self.catalog.reader
        return {store.feed_id for store in reader.datastores() if reader.tree.shown_path(store) == store.path}

    def _returned_notes(self, in_place: set[bytes]) -> list[str]:
        """Other members' DataStores that had given way to an own one, and have their paths again; the outermost."""
        ids = self._at_own_paths() - in_place
        returned = [
            store
            for store in self.catalog.reader.datastores()
            if store.feed_id in ids and store.owner != self.catalog.own_domain and not store.is_deleted
        ]
        return [
            f"{path_text(store.path)} now means the DataStore of {member_identity(store.owner)}: correct scripts that"
            " write there"
            for store in returned
            if not any(store.path.startswith(outer.path + b"/") for outer in returned)
        ]

    def _displaced_notes(self, in_place: set[bytes], new: DataStore) -> list[str]:
        """What an adoption has moved aside. `moved_aside` cannot predict it: `new` takes the old one's precedence."""
        reader, displaced = self.catalog.reader, in_place - self._at_own_paths()
        stores = [store for store in reader.datastores() if store.feed_id in displaced]
        notes = [_shows_as(store.owner, store.path, reader.tree.shown_path(store)) for store in stores]
        if not all(store.is_orphaned for store in stores):
            notes.append(f"to free the path again: collective datastore rename {quote(new.path)} NEW_PATH")
        return notes

    async def _adopt_late_files(self, old: DataStore, new: DataStore) -> control_pb2.DataStoreReply:
        try:
            await in_slices(self.catalog.write, adopt_late_files(self.catalog.writer, old, new))
        finally:
            self.catalog.notifier.notify()
        folder = new.path + b"/" + late_folder_name(old, new)
        result = f"the late changes wrote no file that {path_text(new.path)} lacks"
        if self.catalog.reader.tree.find(folder, new.owner):
            result = f"the files of the late changes are in {path_text(folder)}: move them to their places"
        notes = [result, "late removals, renames, hard links and changes of attributes are not adopted"]
        return control_pb2.DataStoreReply(datastore=await asyncio.to_thread(self.info, new), notes=notes)

    async def adopt_inherited(self) -> None:
        """Adopt the DataStores of the members that this one succeeds, once they are removed."""
        removed = self.catalog.reader.removed_members()
        for owner in predecessors(self.catalog.reader):
            for old in adoptable_from(self.catalog.writer, owner) if owner in removed else ():
                try:
                    await self._adopt(old, old.path)
                except CollectiveError as error:  # what has not arrived whole holds up no other
                    if self._refused.get(old.feed_id) != error.message:
                        self.catalog.observer.warning(
                            "adoption.refused", path=path_text(old.path), reason=error.message
                        )
                    self._refused[old.feed_id] = error.message

    async def _adopt(self, old: DataStore, path: bytes) -> DataStore:
        async with self._adopting:
            before = self.catalog.reader.change_counter()
            try:
                await in_slices(
                    self.catalog.write, adopt_datastore(self.catalog.writer, old, path, self.catalog.clock.wall())
                )
            finally:
                if self.catalog.reader.change_counter() != before:  # else a refusal would have itself tried again
                    self.catalog.notifier.notify()
        new = next(
            store
            for store in self.catalog.reader.datastores()
            if store.adopts == old.feed_id and store.adopted_whole and store.owner == self.catalog.own_domain
        )
        self.catalog.observer.info("datastore.adopted", path=path_text(new.path), owner=old.owner)
        return new

    # ------------------------------------------------------------ names

    async def list_files(
        self, caller: Caller, request: control_pb2.ListFilesRequest
    ) -> AsyncIterator[control_pb2.ListFilesReply]:
        reader, owner = self.catalog.reader, owner_named(self.catalog.reader, request.owner)
        replies = list_tree(reader, reader.tree, request.path, owner, recursive=request.recursive)
        while (reply := await asyncio.to_thread(next, replies, None)) is not None:
            yield reply

    # ------------------------------------------------------------ parts

    def datastore_named(self, path: bytes, owner: str) -> DataStore:
        """The DataStore at a path; `owner` as a person types it, or empty. Raises: NotFound, Refused (a folder)."""
        store, rest = self.catalog.reader.tree.datastore_at(path, owner_named(self.catalog.reader, owner))
        if rest:
            known = self.catalog.reader.datastores()
            if meant := [f"{path_text(path)}@{one.owner}" for one in known if one.path == path and not one.is_deleted]:
                raise Refused(
                    f"{path_text(path)} has another owner than {path_text(store.path)}", f"write {' or '.join(meant)}"
                )
            raise Refused(
                f"{path_text(path)} is no DataStore, but a path inside {path_text(store.path)}",
                "`collective datastore list` names them",
            )
        return store

    def _moved_aside(self, path: bytes) -> list[str]:
        return [_shows_as(*moved) for moved in moved_aside(self.catalog.writer, path)]

    def _active_grants(self) -> ActiveGrants:
        """The grants that are in effect in this home's DataStores."""
        return {
            (store.feed_id, grant.id): grant
            for store in live_datastores(self.catalog.writer)
            for grant in self._grants(store)
        }

    def _grant_notes(self, before: ActiveGrants, store: DataStore) -> list[str]:
        """What became of grants when a DataStore was made, moved or deleted, and who gains rights in it by its path."""
        after = self._active_grants()
        old = {grant.id: grant for grant in before.values()}
        new = {grant.id for grant in after.values()}
        kept = {(grant.subject, rights_text(grant), grant.path) for grant in after.values()}  # also under another id
        notes = [
            f"the grant of {rights_text(grant)} in {path_text(grant.path)} to {grant.subject} has ended"
            for grant in old.values()
            if grant.id not in new and (grant.subject, rights_text(grant), grant.path) not in kept
        ]
        for (store_id, id_), grant in after.items():
            who, what, where = grant.subject, rights_text(grant), path_text(grant.path)
            if old.get(id_) != grant:
                notes.append(f"{who} keeps {what} in {where}")
            elif store_id == store.feed_id and (store_id, id_) not in before:
                notes.append(f"{who} may {what} here at once, by what was granted in {where}")
        return list(dict.fromkeys([*notes, *self._invite_notes(store)]))

    def _invite_notes(self, store: DataStore) -> Iterator[str]:
        """An invite's rights will count in the DataStores below the one that it names."""
        others = [one for one in live_datastores(self.catalog.writer) if one.feed_id != store.feed_id]
        for outer, inner in [*((one, store) for one in others), *((store, one) for one in others)]:
            if path_covers(outer.path, inner.path) and is_promised(self.catalog.writer, outer):
                yield (
                    f"who joins with an invite to {path_text(outer.path)} gets its rights in {path_text(inner.path)}"
                    " too: collective federation invite list"
                )

    def _grants(self, store: DataStore) -> list[feed_pb2.Grant]:
        """A DataStore's grants, except those that have expired or are to removed members: these have no effect."""
        removed = set(map(member_identity, self.catalog.reader.removed_members()))
        grants, now = self.catalog.reader.grants(store.feed_id), self.catalog.clock.wall()
        return [grant for grant in grants if grant.subject not in removed and not has_expired(grant, now)]

    def info(self, store: DataStore) -> control_pb2.DataStoreInfo:
        """In a thread: files and copies are counted. Sums are capped, since an owner can claim any size for a file."""
        reader, writer = self.catalog.reader, self.catalog.writer
        info, counts = self._definition(store), self.catalog.file_counts.of(store.feed_id)
        info.file_count, info.size_bytes = counts.files, min(counts.size_bytes, MAX_COUNT)
        info.versions_below_target = counts.versions_with_fewer(store.replicas, reader.active_members())
        info.stored_bytes = min(counts.size_bytes + earlier_bytes(reader, store, writer.earlier_by_member), MAX_COUNT)
        if store.readable:
            for member, used_bytes in writer.files_by_member.of(reader, store).items():
                info.used_by_member[member] = min(used_bytes, MAX_COUNT)
        return info

    def _definition(self, store: DataStore) -> control_pb2.DataStoreInfo:
        return control_pb2.DataStoreInfo(
            path=store.path,
            shown_path=self.catalog.reader.tree.shown_path(store),
            owner=member_identity(store.owner),
            strategy=feed_pb2.Strategy.ValueType(store.strategy),
            replicas=store.replicas,
            grants=self._grants(store),
            hosts=list(store.hosts),
            feed_id=store.feed_id,
            readable=store.readable,
            metadata=dict(store.metadata),
            limits=store.limits,
        )

    def _resolve_members(self, limits: control_pb2.DataStoreLimits) -> None:
        """Name members by their domains. Raises: Refused (a quota for a domain that is no member)."""
        typed = dict(limits.member_quotas)
        limits.member_quotas.clear()
        known = {member.domain for member in self.catalog.reader.members()}
        for member, quota_bytes in typed.items():
            domain = domain_meant(self.catalog.reader, member)
            if domain not in known and quota_bytes:
                raise Refused(f"{member} is no member", "see them: collective federation members")
            limits.member_quotas[domain] = quota_bytes


def _shows_as(owner: str, path: bytes, shown: bytes) -> str:
    return f"{path_text(path)} of {member_identity(owner)} shows as {path_text(shown)} at this home from now on"


def _check_may_loosen(caller: Caller, store: DataStore, limits: control_pb2.DataStoreLimits) -> None:
    """Append-only guards against a person who has one of this home's clients. Raises: Refused."""
    ends = not limits.append_only
    shortens = limits.keep_seconds < store.limits.keep_seconds
    if caller.identity is not None and store.limits.append_only and (ends or shortens):
        raise Refused(
            f"{path_text(store.path)} is append-only, which only the coordinator's own machine can end or shorten",
            "run this command there",
        )


def actor_of(caller: Caller, own_address: FederatedAddress) -> FederatedAddress:
    """The caller named in the certificate; on the Unix socket, this home."""
    return caller.identity.address if caller.identity is not None else own_address


def owner_named(reader: Reader, owner: str) -> str | None:
    """As `domain_meant`, where an empty text means any owner."""
    return domain_meant(reader, owner) if owner else None


def domain_meant(reader: Reader, owner: str) -> str:
    """The member domain that a person meant: empty for ours, an identity, a component or a plain domain."""
    if not owner:
        return reader.own_domain
    if "@" not in owner:
        return owner
    address = parse_address(owner)
    known = {member.domain for member in reader.members()} | {reader.own_domain}
    return address.domain if address.domain in known else member_domain(owner)
