"""Makes a folder a DataStore of its own, with its files: `datastore create PATH --from-folder`.

The new DataStore lists the same chunks. So the homes that hold them have them already, and nothing is sent again. Only
the keys of the chunks are encrypted anew, since who may read the new DataStore need not read the old one.

    mounts submit their changes there -> one transaction: the DataStore, with all names and contents, covers the
    folder, then the folder's names are removed -> other homes show the one, then the other

In the old DataStore the files count as removed, and are kept there for as long as other removed files.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from copy import deepcopy
from dataclasses import dataclass, field

from collective.catalog import Catalog, DataStore, Node, VersionReference, maintenance
from collective.catalog.datastores import MADE_AT, WAS_AT, configure_datastore, grant_again
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.holdings import put_pages
from collective.catalog.models import path_text
from collective.catalog.permissions import path_covers
from collective.catalog.queries.former_folders import MADE_FROM
from collective.catalog.queries.joined_tree import JoinedTree
from collective.catalog.requests.path_changes import copy_node
from collective.catalog.requests.planner import Planner
from collective.catalog.retention.pins import copy_pins, is_pinned
from collective.catalog.tree.operations import ROOT_NUMBER
from collective.chunks import decrypt_key_page, encrypt_key_page, page_name
from collective.core.address import member_identity
from collective.core.clustered_ids import new_operation_id, new_version_id
from collective.core.errors import Conflict, Misconfigured, NotFound, Refused
from collective.core.printable import quote
from collective.core.sizes import format_count
from collective.transfer.time_slices import by_count
from collective.transfer.writes.lease_service import LeaseService
from collective.transfer.writes.validation import pieces
from collective.wire import control_pb2, feed_pb2, submit_pb2

LIST_NAMES = 1000
MAX_NAMES = 50_000  # the coordinator changes nothing else meanwhile: half a minute
MAX_SCANS = 8  # for files that appear while mounts submit their changes
WRITING_SECONDS = 600.0  # a file that was not closed, and has not changed for so long, has lost its writer


@dataclass(frozen=True)
class FolderToDataStore:
    """Recalls the mounts' leases in the folder, then runs the transaction."""

    catalog: Catalog
    leases: LeaseService
    actor: str

    def not_inherited(self, request: control_pb2.CreateDataStoreRequest) -> list[str]:
        """A note on the settings that end for the folder, unless the request gives them anew. Raises: as `make`."""
        old, _ = _folder_at(self.catalog.writer, request.path)
        ended = ["the quota"] if old.limits.quota_bytes and not request.limits.HasField("quota_bytes") else []
        members = {*old.limits.member_quotas} - {*request.limits.member_quotas}
        ended += [f"the quota of {member_identity(domain)}" for domain in sorted(members)]
        keys = {*old.metadata} - {MADE_AT, WAS_AT, MADE_FROM, *request.metadata}
        ended += [f"{key}={old.metadata[key]}" for key in sorted(keys)]
        source = path_text(old.path)
        return [f"not inherited from {source}: {', '.join(ended)}; see: collective datastore set"] if ended else []

    async def make(self, request: control_pb2.CreateDataStoreRequest, now: float) -> DataStore:
        """Raises: NotFound, Refused, Conflict (files are not whole at this home), Unreachable."""
        store, folder = _folder_at(self.catalog.writer, request.path)
        tree = self.catalog.reader.tree
        place = tree.place_of(folder.ino)
        recalled: set[int] = set()  # inodes on which no mount has a lease
        found = {folder.number, *((tree.get(place[0]).number,) if place is not None else ())}
        async with AsyncExitStack() as changing:
            for _ in range(MAX_SCANS):
                found |= await asyncio.to_thread(lambda: {child.number for _, _, child in _below(tree, folder)})
                if found <= recalled:
                    break
                directories = {(store.feed_id, number) for number in found - recalled}
                await changing.enter_async_context(self.leases.changing(None, directories, compare_and_set=True))
                recalled |= found  # the recall may have flushed new inodes, so scan again
            else:
                raise Conflict("files are being written in this folder", "try again when that is done")
            return await self.catalog.change(lambda writer: _Splitting(writer, request, self.actor, now).run())


def _folder_at(writer: FeedWriter, path: bytes) -> tuple[DataStore, Node]:
    """The own DataStore that a folder lies in, and the folder. Raises: NotFound, Refused."""
    shown = path_text(path)
    folder = writer.reader.tree.resolve(path, writer.own_domain)
    if folder.store_id is None or folder.number == ROOT_NUMBER:
        raise Refused(f"{shown} is a DataStore, or leads to some, and no folder of one")
    if not folder.is_directory:
        raise Refused(f"{shown} is a file", "name a folder")
    store = writer.reader.store(folder.store_id)
    if store.limits.append_only:
        raise Refused(f"{path_text(store.path)} is append-only: its files stay in it")
    if writer.database.row("SELECT 1 FROM staged WHERE feed_id = ? AND state = 'waiting' LIMIT 1", store.feed_id):
        raise Conflict("changes made here are still to be committed", "try again in a moment")
    return store, folder


def _below(tree: JoinedTree, top: Node) -> Iterator[tuple[Node, bytes, Node]]:
    """(folder, name, node) of everything below a folder, parents before children, without nested DataStores. Raises:
    Refused (too many)."""
    folders, count = [top], 0
    while folders:
        folder, after = folders.pop(), b""
        while page := tree.list(folder.ino, after, LIST_NAMES):
            after = page[-1][0]
            count += len(page)
            if count > MAX_NAMES:
                raise Refused(f"more than {MAX_NAMES} files in one folder", "begin with a folder inside it")
            for name, node in page:
                if node.store_id == top.store_id:
                    yield folder, name, node
                    if node.is_directory:
                        folders.append(node)


@dataclass
class _Splitting:
    """The transaction."""

    _writer: FeedWriter
    _request: control_pb2.CreateDataStoreRequest
    _actor: str
    _now: float
    _layouts: dict[bytes, bytes] = field(default_factory=dict)  # by the old version's id; parsed, each takes 1 kB
    _key_pages: dict[bytes, bytes] = field(default_factory=dict)

    def run(self) -> DataStore:
        with self._writer.database.change():
            old, folder = _folder_at(self._writer, self._request.path)
            found = list(_below(self._writer.reader.tree, folder))
            self._check_closed(old, found)
            settings = deepcopy(self._request)
            settings.metadata[MADE_FROM] = f"{old.feed_id.hex()} {folder.number}"
            new = configure_datastore(self._writer, settings, in_place_of=old)
            self._fill(new, old, folder, found)
            self._remove(old, folder, found)
            self._move_grants(old, new)
            maintenance.maintain(self._writer, self._now)  # readers get the key with it
            return self._writer.reader.store(new.feed_id)

    def _check_closed(self, old: DataStore, found: list[tuple[Node, bytes, Node]]) -> None:
        """Raises: Conflict while a program writes one of the files: it would go on in the removed one."""
        query = "SELECT number FROM inodes WHERE store = ? AND provisional AND size_bytes > 0"
        unfinished = set(self._writer.database.column(query, old.store_number))
        for _, name, node in found:
            is_recent = abs(self._now - node.ctime_ns / 1e9) < WRITING_SECONDS
            if node.number in unfinished and node.symlink_target is None and is_recent:
                raise Conflict(f"{path_text(name)} is being written", "try again when it is closed")

    def _move_grants(self, old: DataStore, new: DataStore) -> None:
        """Move the grants on the folder and below it to the new DataStore; copy those on a folder above it."""
        on_folders = [one for one in self._writer.reader.grants(old.feed_id) if not path_covers(one.path, old.path)]
        inside = [one for one in on_folders if path_covers(new.path, one.path)]
        above = [one for one in on_folders if one not in inside and path_covers(one.path, new.path)]
        grant_again(self._writer, inside + above, new.path, new)
        if inside:
            self._writer.publish(*(feed_pb2.GrantWithdrawal(grant_id=one.id) for one in inside))

    def _plan(self, store: DataStore) -> Planner:
        id_ = feed_pb2.OperationId(writer=self._writer.own_domain, random=new_operation_id())
        return Planner(self._writer, store, id_, self._actor, self._now)

    def _fill(self, new: DataStore, old: DataStore, folder: Node, found: list[tuple[Node, bytes, Node]]) -> None:
        """Create all names and contents. Folders get their times last, since creating entries changes them."""
        plan = self._plan(new)
        numbers = {folder.number: ROOT_NUMBER}
        for xattr, value in plan.tree.xattrs(folder.ino).items():
            plan.add(set_xattr=feed_pb2.SetXattr(inode=ROOT_NUMBER, name=xattr, value=value))
        self._find_layouts(old, {node.version_id for _, _, node in found if node.version_id is not None})
        contents: dict[bytes | None, bytes] = {}
        for parent, name, node in found:
            plan.changes.spill()
            if node.number in numbers:  # one more name of a file
                plan.link(numbers[node.number], numbers[parent.number], name)
                continue
            content, layout, place = None, None, len(plan.changes)
            if node.version_id in contents:
                content = feed_pb2.Content.FromString(contents[node.version_id])
            elif node.version_id is not None:
                content, layout = self._version(new, node)
                contents[node.version_id] = content.SerializeToString()
            numbers[node.number] = copy_node(plan, node, numbers[parent.number], name, content)
            creation = plan.changes[place].operation  # quotas, and who needs DELETE, go by its writer and actor
            creation.id.writer, creation.actor = self._authors(old, node)
            if layout is not None:
                plan.changes[place].layout.CopyFrom(layout)
        for node in [folder, *(node for _, _, node in found if node.is_directory)]:
            same = feed_pb2.SetAttributes(
                inode=numbers[node.number], mode=node.mode, uid=node.uid, gid=node.gid, mtime_nanoseconds=node.mtime_ns
            )
            plan.add(set_attributes=same)
        put_pages(self._writer, self._key_pages)
        self._append(new, plan.plan().changes)
        copy_pins(self._writer, old, new, numbers)

    def _authors(self, old: DataStore, node: Node) -> tuple[str, str]:
        """The member that created an inode, and the actor that wrote it last."""
        query = "SELECT content_actor FROM inodes WHERE store = ? AND number = ?"
        creator = node.creator or old.owner
        return creator, self._writer.database.value(query, old.store_number, node.number) or f"coord@{creator}"

    def _remove(self, old: DataStore, folder: Node, found: list[tuple[Node, bytes, Node]]) -> None:
        place = self._writer.reader.tree.place_of(folder.ino)
        if place is None:
            raise NotFound("the folder is gone")
        plan = self._plan(old)
        for parent, name, node in reversed(found):  # what lies in a folder goes before it
            plan.add(unlink=feed_pb2.Unlink(parent=parent.number, name=name, inode=node.number))
            plan.changes.spill()
        above = self._writer.reader.tree.get(place[0])
        plan.add(unlink=feed_pb2.Unlink(parent=above.number, name=place[1], inode=folder.number))
        self._append(old, plan.plan().changes)

    def _append(self, store: DataStore, changes: Sequence[submit_pb2.StagedOperation]) -> None:
        for piece in pieces(changes):
            layouts = [one.layout for one in piece if one.HasField("layout")]
            self._writer.append_store(
                store.feed_id, feed_pb2.StorePublic(layouts=layouts), operations=[one.operation for one in piece]
            )

    # ------------------------------------------------------------ contents

    def _find_layouts(self, old: DataStore, wanted: set[bytes]) -> None:
        """Raises: Conflict (not all of these versions are whole here)."""
        reader = self._writer.reader
        for ids in by_count(sorted(wanted), LIST_NAMES):
            for id_, layout in reader.held_layouts(old.feed_id, ids).items():
                self._layouts[id_] = layout.SerializeToString()
        for id_ in wanted - self._layouts.keys():  # moved to other homes; without a pin its copy here is about to go
            if reader.own_domain in reader.holders(old.feed_id, id_) and is_pinned(self._writer, id_):
                self._layouts[id_] = reader.committed_layout(old.feed_id, id_).SerializeToString()
        if lacking := len(wanted) - len(self._layouts):
            raise Conflict(
                f"this home has no whole copy of {format_count(lacking, 'file')} in it",
                f"`collective pin {quote(self._request.path)}` fetches what is missing; try again then",
            )

    def _version(self, new: DataStore, node: Node) -> tuple[feed_pb2.Content, feed_pb2.Layout]:
        """The same chunks, with a list of their keys that the new DataStore's readers can open."""
        reader, reference = self._writer.reader, self._writer.reader.tree.content(node)
        assert isinstance(reference, VersionReference)
        made = feed_pb2.Layout.FromString(self._layouts.pop(reference.version_id))
        made.version_id = new_version_id()
        placed = reader.placed_members(reference.store_id, reference.version_id)
        made.members[:] = list(dict.fromkeys([self._writer.own_domain, *placed]))
        old_key, new_key = self._key(reference.key_name), self._key(new.key_name)
        del made.key_pages[:]
        for name in reference.key_pages:
            page = reader.page(name)
            if page is None:
                raise Conflict("a list of chunks is not here yet", "it is being fetched: try again in a moment")
            encrypted = encrypt_key_page(new_key, decrypt_key_page(old_key, page))
            self._key_pages[page_name(encrypted)] = encrypted
            made.key_pages.append(page_name(encrypted))
        content = reference.to_content()
        content.version_id, content.key_name = made.version_id, new.key_name
        content.key_pages[:] = made.key_pages
        return content, made

    def _key(self, name: bytes) -> bytes:
        key = self._writer.reader.store_key(name)
        if key is None:
            raise Misconfigured("the DataStore's key is missing here")
        return key
