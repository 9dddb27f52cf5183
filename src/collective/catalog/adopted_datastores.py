"""Makes a removed member's DataStore one of this home's: the same files and chunks, under a feed that this home signs.

    adopt --names, attributes, versions by their ids--> all there --shown in its place, rights given anew--> done

Versions keep their manifests and keys. Each layout lists an existing holder first, in the writer's place, so that
member counts as a holder at once and no byte is sent again. Earlier contents are not taken over.
"""

import stat
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain

from collective.catalog.datastores import begin_feed, check_free, definition_of, grant_again
from collective.catalog.entries.entry import MAX_OPERATIONS
from collective.catalog.feeds import store_keys
from collective.catalog.feeds.followers import followers_ahead
from collective.catalog.feeds.missing_snapshots import lacks_snapshot
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.grant_paths import check_no_rights_leak
from collective.catalog.holdings import lose
from collective.catalog.models import DataStore, is_damaged, path_text
from collective.catalog.permissions import has_expired
from collective.catalog.queries.committed_tree import CHILDREN
from collective.catalog.recovery.missing_pages import want_pages
from collective.catalog.state.stores import NUMBER_GAP
from collective.catalog.state.validation import check_datastore_path
from collective.catalog.tree.namespace import conflict_name
from collective.catalog.tree.operations import ROOT_NUMBER
from collective.core.address import member_identity, parse_address, parse_pattern, quoted_address
from collective.core.clustered_ids import new_operation_id
from collective.core.errors import Conflict, Corrupt, Misconfigured, Refused
from collective.core.sizes import KIB
from collective.wire import feed_pb2

NAMES_AT_ONCE = 256  # some 10 ms, during which nothing else changes the catalogue
VERSIONS_AT_ONCE = 1024  # released in about as long
MAX_PART_BYTES = 300 * KIB  # of an entry's 1 MiB
LATE_NUMBERS = 2 * NUMBER_GAP  # inode numbers left to leases that have not arrived, also those of one more epoch


def adopt_datastore(writer: FeedWriter, old: DataStore, path: bytes, now: float) -> Iterator[None]:
    """Take over a removed member's DataStore, to be shown at `path`; one transaction per step. A repeated call resumes
    an interrupted adoption. `now` in seconds since 1970.

    Raises: Refused (its owner is a member, no READ), Conflict (adopted already, the path is taken, its grants would
    also apply to an own DataStore below the path), Misconfigured (its feed has not fully arrived).
    """
    with writer.database.change():
        new = _resumable_adoption(writer, old) or _begin(writer, old, path, now)
    copied = None
    while (feed := writer.reader.feed(old.feed_id)) != copied:  # a late entry may move a file into a copied folder
        for _ in chain([None], TreeCopier(writer, old, new).all()):
            yield
            check_not_replaced(writer, old, new)
        copied = feed
    with writer.database.change():
        old = writer.reader.store(old.feed_id)  # a late entry may have renamed it, and moved its grants
        # the grants first: a home that has only the definition would refuse the readers (`Reader.may_fetch`)
        grant_again(writer, _lasting_grants(writer, old, now), old.path, writer.reader.store(new.feed_id))
        definition = definition_of(writer, new.feed_id)
        definition.adopted_whole = True
        writer.publish(definition)
        want_pages(writer)  # an owner without free space needs the pages to forward what others hold


def check_not_replaced(writer: FeedWriter, old: DataStore, new: DataStore) -> None:
    """Call after each pause of an adoption. A snapshot replaces the old tree and empties it, and an empty tree would
    look fully copied.

    Raises: Conflict (also if the new DataStore was deleted).
    """
    if writer.reader.store(new.feed_id).is_deleted:
        raise Conflict(f"{path_text(new.path)} was deleted during its adoption")
    if writer.reader.store(old.feed_id).store_number != old.store_number:
        raise Conflict(f"a snapshot of {path_text(old.path)} arrived during its adoption", "repeat the command")


def adoptable_from(writer: FeedWriter, owner: str) -> list[DataStore]:
    """A removed member's DataStores that no reader has fully adopted, including those that this home has purged."""
    reader = writer.reader
    stores = [store for store in reader.datastores() if store.owner == owner and store.path == store.path_before]
    successors = [store for store in reader.datastores() if store.adopted_whole]
    replaced = {old.feed_id for new in successors for old in reader.replaced_by(new, reader.datastores())}
    return [
        old
        for old in stores
        if not (old.is_being_adopted or old.feed_id in replaced)
        and not any(
            successor.adopts == old.feed_id and _may_have_adopted(writer, successor, old) for successor in successors
        )
    ]


def adoptions_of(writer: FeedWriter, old: DataStore) -> list[DataStore]:
    """The DataStores in which members have adopted a removed member's, or are adopting it."""
    return [
        store
        for store in writer.reader.datastores()
        if store.adopts == old.feed_id
        and store.owner not in writer.reader.removed_members()
        and _may_have_adopted(writer, store, old)
        and (store.adopted_whole or store.path == store.path_before)  # else given up and deleted
    ]


def release_replaced(writer: FeedWriter) -> Iterator[None]:
    """Release adopted versions in the old DataStore, so that their chunks go when the adopter deletes the files; only
    if the adopter had DELETE there. One transaction per step.

    Versions that the adopter still lacks stay: it may have to fetch them from a former holder. Pins and read times move
    to the DataStore that is shown.
    """
    for successor in writer.reader.datastores():
        if not successor.adopted_whole or (old := writer.reader.find_store(successor.adopts)) is None:
            continue
        for hidden in writer.reader.replaced_by(successor, writer.reader.datastores()) if successor.readable else ():
            writer.database.move_marks(hidden.store_number, successor.store_number)  # inodes keep their numbers
        if writer.reader.could_adopt(successor.owner, old, feed_pb2.DELETE):
            for rows in writer.database.batches(
                "SELECT version_id FROM versions v WHERE feed_id = ?1 AND version_id > ?3 AND NOT EXISTS (SELECT 1"
                " FROM missing_copies WHERE domain = ?2 AND feed_id = ?1 AND seq = v.seq AND version_id = v.version_id)"
                " ORDER BY version_id",
                successor.feed_id,
                successor.owner,
                after=(b"",),
                size=VERSIONS_AT_ONCE,
            ):
                statement = "UPDATE versions SET released = 1 WHERE feed_id = ? AND version_id = ? AND NOT released"
                writer.database.execute_many(statement, [(old.feed_id, version) for (version,) in rows])
                yield


def _resumable_adoption(writer: FeedWriter, old: DataStore) -> DataStore | None:
    """This home's unfinished adoption of `old`, if any. Raises: Conflict (another member adopts it, or it is done)."""
    for store in adoptions_of(writer, old):
        shown = path_text(store.path_before if store.is_deleted else writer.reader.tree.shown_path(store))
        if store.owner != writer.own_domain:
            if store.is_deleted or store.is_hidden:  # its plain path may lead to another DataStore here
                shown += f"@{store.owner}"
            whose = member_identity(store.owner)
            raise Conflict(f"{whose} has adopted it: it is {shown} now", f"ask {whose} for rights in it")
        if store.adopted_whole:
            raise Conflict(f"you have adopted it: it is {shown} now")
        return store
    return None


def _may_have_adopted(writer: FeedWriter, successor: DataStore, old: DataStore) -> bool:
    """Any member can claim to have adopted a DataStore. The claim counts only from this home, or a member with READ."""
    return successor.owner == writer.own_domain or writer.reader.could_adopt(successor.owner, old)


def _begin(writer: FeedWriter, old: DataStore, path: bytes, now: float) -> DataStore:
    """Create the new DataStore, empty, with the old one's settings."""
    _check_may_adopt(writer, old, now)
    check_datastore_path(path)
    if any(store.path == path for store in writer.reader.own_datastores()):
        address = quoted_address(old.path, old.owner)
        raise Conflict(
            f"{path_text(path)} is a DataStore of yours already",
            f"choose another path for it: collective datastore adopt {address} NEW_PATH",
        )
    check_free(writer, path, may_move=True)
    whole = [one for one in _lasting_grants(writer, old, now) if len(one.path) <= len(old.path)]
    check_no_rights_leak(writer, whole, path, old.feed_id)  # before anything is copied
    definition = definition_of(writer, old.feed_id)
    definition.path, definition.adopts, definition.adopted_whole = path, old.feed_id, False
    definition.first_late_seq = writer.reader.head(old.feed_id).seq + 1
    removed = writer.reader.removed_members()
    first = writer.reader.next_number(old.store_number) + LATE_NUMBERS  # adopted files keep their numbers
    new = begin_feed(writer, definition, set(old.hosts) - removed - {writer.own_domain}, first)
    keep_old_keys(writer, old, new)
    return writer.reader.store(new.feed_id)


def keep_old_keys(writer: FeedWriter, old: DataStore, new: DataStore) -> None:
    """Add the old DataStore's keys to the new one: its readers need them to decrypt the adopted pages."""
    for key in writer.reader.keys_of(old.feed_id).values():
        store_keys.keep_key(writer, new.feed_id, key)


def _check_may_adopt(writer: FeedWriter, old: DataStore, now: float) -> None:
    reader, shown, whose = writer.reader, path_text(old.path), member_identity(old.owner)
    if old.owner == writer.own_domain:
        hint = ""
        if adopted := reader.find_store(old.adopts):
            address = quoted_address(adopted.path, adopted.owner)
            hint = f"to take files that arrived late, name its former owner: collective datastore adopt {address}"
        raise Refused(f"{shown} is a DataStore of yours", hint)
    if old.owner not in reader.removed_members():
        raise Refused(
            f"{whose} is a member, and {shown} stays that member's DataStore",
            "it can be adopted when its owner was removed: collective federation remove",
        )
    if not reader.may_read_here(old.feed_id, now):
        raise Refused(f"{whose} never let you read {shown}", "a member that may read it can adopt it")
    if lacks_snapshot(reader, old.feed_id):
        raise Misconfigured(
            f"{shown} is incomplete here: its snapshot has not arrived",
            "start the homes that have copies, or adopt it at a home that shows all its files",
        )
    if ahead := followers_ahead(writer, old):
        raise Misconfigured(
            f"{shown} is outdated here: {member_identity(ahead[0])} has later changes",
            f"try again when that home is connected; if it is gone for good: collective federation remove {ahead[0]}",
        )
    feed = reader.feed(old.feed_id)
    if not old.readable or feed is None or feed.opened_seq < feed.head.seq:
        raise Misconfigured(f"not all of {shown} has arrived here yet", "try again when the other homes are connected")


def _lasting_grants(writer: FeedWriter, old: DataStore, now: float) -> Iterator[feed_pb2.Grant]:
    """The grants that carry over to the new DataStore. One that a member passed on still depends on that member's
    right."""
    for given in writer.reader.grants(old.feed_id):
        ended = has_expired(given, now)
        is_own = "*" not in given.subject and parse_pattern(given.subject).matches(writer.own.coordinator_address)
        if given.granted_by and parse_address(given.granted_by).domain == old.owner:
            given.granted_by = ""
        if not (ended or is_own or given.sealed_sub_path):  # this home cannot decrypt that sub-path
            yield given


@dataclass
class TreeCopier:
    """Copies one DataStore's tree into another, folder by folder. Inode numbers are kept; what exists is skipped."""

    writer: FeedWriter
    old: DataStore
    new: DataStore
    operations: list[feed_pb2.TreeOperation] = field(default_factory=list)
    layouts: dict[bytes, feed_pb2.Layout] = field(default_factory=dict)
    lost: list[bytes] = field(default_factory=list)  # versions that no member has, or is sure to send here
    size_bytes: int = 0
    linked: set[int] = field(default_factory=set)  # files with several names that `operations` create

    @cached_property
    def _outdated(self) -> set[str]:
        return self.writer.reader.outdated_members()

    def all(self) -> Iterator[None]:
        waiting = [(ROOT_NUMBER, b"")]
        while waiting:
            with self.writer.database.change():
                waiting += self._copy_some(waiting)
            yield

    def _copy_some(self, waiting: list[tuple[int, bytes]]) -> list[tuple[int, bytes]]:
        """Copy up to NAMES_AT_ONCE names of the last `waiting` folders, each given with the name to continue after.
        Small folders share an entry. Returns the folders found: they can be filled once that entry is applied."""
        page = f"SELECT l.name, l.inode, i.mode, i.link_count {CHILDREN} AND l.name > ? ORDER BY l.name LIMIT ?"
        found, filled, left = [], [], NAMES_AT_ONCE
        while waiting and left:
            folder, after = waiting.pop()
            rows = self.writer.database.rows(page, self.old.store_number, folder, after, left)
            for name, number, mode, names in rows:
                self._bring(folder, name, number, is_linked=names > 1 and not stat.S_ISDIR(mode))
                if stat.S_ISDIR(mode):
                    found.append((number, b""))
            if len(rows) == left:
                waiting.append((folder, rows[-1][0]))
            else:
                filled.append(folder)
            left -= max(len(rows), 1)
        self._append()
        for folder in filled:
            self._set_attributes(folder)
        self._append()
        return found

    def _bring(self, folder: int, name: bytes, number: int, *, is_linked: bool) -> None:
        """Copy one directory entry. `is_linked`: the file has several hard links."""
        database = self.writer.database
        exists = number in self.linked or self._has(number)
        removed_at = database.row("SELECT parent, name FROM gone WHERE store = ? AND inode = ?", self._tree(), number)
        if removed_at == (folder, name) or ((exists or removed_at) and not is_linked):
            return  # copied before, and perhaps renamed or removed here since
        if (free := self._free_name(folder, name, number)) is None:
            return
        self._restore(folder)
        if exists:
            query = "SELECT ctime_ns, creator FROM inodes WHERE store = ? AND number = ?"
            ((ctime_ns, creator),) = database.rows(query, self.old.store_number, number)
            self._add(creator, "", ctime_ns, link=feed_pb2.Link(inode=number, parent=folder, name=free))
        else:
            self._create(folder, free, number, number)
        if is_linked:
            self.linked.add(number)

    def _free_name(self, folder: int, name: bytes, number: int) -> bytes | None:
        """The name, or a conflict name if it is taken; None if the inode has it already."""
        existing = "SELECT inode FROM links WHERE store = ? AND parent = ? AND name = ?"
        while (other := self.writer.database.value(existing, self._tree(), folder, name)) not in (None, number):
            name = self._conflict_name(name, number, other)
        return name if other is None else None

    def _restore(self, folder: int) -> None:
        """Make a folder again, with those above it, if it was removed here before it was filled."""
        query = "SELECT parent, name FROM links WHERE store = ? AND inode = ?"
        missing = []
        while not self._has(folder):
            ((parent, name),) = self.writer.database.rows(query, self.old.store_number, folder)
            missing.append((parent, name, folder))
            folder = parent
        for parent, name, number in reversed(missing):
            self._create(parent, self._free_name(parent, name, number) or name, number, number)
            self._append()

    def _create(self, folder: int, name: bytes, number: int, new_number: int) -> None:
        ((mode, uid, gid, rdev, mtime_ns, ctime_ns, target, stored, creator, actor),) = self.writer.database.rows(
            "SELECT mode, uid, gid, rdev, mtime_ns, ctime_ns, symlink_target, content, creator, content_actor"
            " FROM inodes WHERE store = ? AND number = ?",
            self.old.store_number,
            number,
        )
        create = feed_pb2.Create(
            parent=folder,
            name=name,
            inode=new_number,
            mode=mode,
            uid=uid,
            gid=gid,
            rdev=rdev,
            mtime_nanoseconds=mtime_ns,
            symlink_target=target,
        )
        if stored is not None:
            create.content.CopyFrom(feed_pb2.Content.FromString(stored))
            if is_damaged(create.content):  # signed anew, it would replace the intact copies at other homes
                hint = "let another member adopt it, or rebuild the database first (the manual: A broken database)"
                raise Corrupt(f"the file {path_text(name)} is damaged in this home's database", hint)
            self._copy_layout(create.content.version_id, name)
        self._add(creator, actor, ctime_ns, create=create)
        self._bring_xattrs(number, new_number, creator, ctime_ns)

    def _bring_xattrs(self, number: int, new_number: int, creator: str, ctime_ns: int) -> None:
        for key, value in self.writer.database.rows(
            "SELECT name, value FROM xattrs WHERE store = ? AND inode = ?", self.old.store_number, number
        ):
            xattr = feed_pb2.SetXattr(inode=new_number, name=key, value=value)
            self._add(creator, "", ctime_ns, set_xattr=xattr)

    def _conflict_name(self, name: bytes, number: int, other: int) -> bytes:
        """A conflict name for an inode whose name the inode `other` has taken; the same when an adoption is resumed."""
        query = "SELECT ctime_ns FROM inodes WHERE store = ? AND number = ?"
        ctime_ns = self.writer.database.value(query, self.old.store_number, number)
        return conflict_name(name, self.old.owner, ctime_ns, other.to_bytes(8, "little"), digits=10)

    def _copy_layout(self, version_id: bytes, name: bytes) -> None:
        """Copy a version's layout unchanged, except that it is placed on its present holders and this home."""
        reader, own = self.writer.reader, self.writer.own_domain
        if not version_id or version_id in self.layouts or reader.has_version(self.new.feed_id, version_id):
            return
        if not reader.has_version(self.old.feed_id, version_id):
            # a faulty owner published none: that file stays unreadable, and the others are adopted
            self.writer.observer.warning("adoption.unreadable_file", file=path_text(name))
            return
        layout = reader.committed_layout(self.old.feed_id, version_id)
        holders = reader.holders(self.old.feed_id, version_id)
        holders.sort(key=lambda domain: domain != own)
        if not holders or holders[0] in self._outdated:  # this home may have to fetch it (chunk_repair)
            self.lost.append(version_id)
        layout.members[:] = list(dict.fromkeys([*holders, own]))
        self.layouts[version_id] = layout

    def _set_attributes(self, folder: int) -> None:
        """Copy a folder's attributes last: filling it has changed its mtime, and no operation creates the root."""
        query = "SELECT mode, uid, gid, mtime_ns, ctime_ns, creator FROM inodes WHERE store = ? AND number = ?"
        before = self.writer.database.row(query, self.old.store_number, folder)
        present = self.writer.database.row(query, self._tree(), folder)
        if before is None or present is None:
            return
        mode, uid, gid, mtime_ns, ctime_ns, creator = before
        if folder == ROOT_NUMBER:
            self._bring_xattrs(folder, folder, creator, ctime_ns)
        if before[:4] == present[:4]:
            return
        change = feed_pb2.SetAttributes(
            inode=folder, mode=stat.S_IMODE(mode), uid=uid, gid=gid, mtime_nanoseconds=mtime_ns
        )
        self._add(creator, "", ctime_ns, set_attributes=change)

    def _add(self, creator: str, actor: str, time_ns: int, **change: object) -> None:
        """Add an operation. The removed owner's files become this home's; other members' files keep their creator."""
        maker = creator if creator and creator != self.old.owner else self.writer.own_domain
        operation = feed_pb2.TreeOperation(
            id=feed_pb2.OperationId(writer=maker, random=new_operation_id()),
            actor=actor or f"coord@{maker}",
            time_nanoseconds=time_ns,
            **change,  # type: ignore[arg-type]
        )
        self.operations.append(operation)
        self.size_bytes += operation.ByteSize()
        if self.size_bytes >= MAX_PART_BYTES or len(self.operations) >= MAX_OPERATIONS:
            self._append()

    def _append(self) -> None:
        if not self.operations:
            return
        layouts = list(self.layouts.values())
        self.writer.append_store(self.new.feed_id, feed_pb2.StorePublic(layouts=layouts), operations=self.operations)
        if self.lost:
            lose(self.writer, [(self.new.feed_id, version) for version in self.lost], even_unheld=True)
        self.operations, self.lost, self.size_bytes = [], [], 0
        self.layouts.clear()
        self.linked.clear()

    def _has(self, number: int) -> bool:
        return self.writer.database.has("SELECT 1 FROM inodes WHERE store = ? AND number = ?", self._tree(), number)

    def _tree(self) -> int:
        return self.writer.reader.store(self.new.feed_id).store_number
