"""Where changes are committed: the owner's side of writing (docs/protocol/write-queue.md).

`commit_operations` takes changes as they were queued, from the own mounts and commands and from other members, and puts
everything that can be applied into one entry (a very large batch: into a few, in one transaction). Each is checked
against the tree with the earlier ones applied: for a duplicate id, rights, preconditions and its inode number. A change
that does not fit is relocated by catalog/commit/conflicts, and checked again. Each id is applied once, so sending twice
changes nothing.

Accepted changes are applied in memory (catalog/tree/inode_tables). Where they fit into one entry, the writer stores
those rows with it, and does not apply them a second time.
"""

import errno
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Protocol

from collective.catalog.commit.authorization import WritersRights
from collective.catalog.commit.conflicts import ConflictResolver, ContentAttributes, RelocatedChange
from collective.catalog.commit.dependencies import BatchRefusals
from collective.catalog.commit.inode_numbers import block_in_gap, usable_by, was_lost
from collective.catalog.commit.outbox import keep_pages
from collective.catalog.commit.preconditions import (
    NOTHING_RESERVED,
    CommitView,
    ReservedNames,
    Violation,
    content_of,
    find_obstacle,
    find_reservation,
    numbers_of,
)
from collective.catalog.commit.store_rules import Refusal, StoreRules
from collective.catalog.entries.entry import operation_hash
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.holdings import earlier_held
from collective.catalog.models import DataStore
from collective.catalog.queries.committed_tree import check_readable
from collective.catalog.state.validation import ID_BYTES, check_layout
from collective.catalog.tree.operations import MAX_NUMBER, MAX_TARGET_BYTES
from collective.core.errors import Refused
from collective.core.layout import VersionLayout, bytes_beyond, encrypted_holes_bytes
from collective.core.sizes import KIB, by_size
from collective.wire import feed_pb2, submit_pb2

NO_MEMBERS: Mapping[str, int] = {}


class ChooseMembers(Protocol):
    """Chooses the members that shall hold a version, its writer (a member domain) first.

    `earlier`: the members assigned to the file's present version, each with the encrypted bytes of the new version that
    it lacks. They keep the file if those bytes fit. `holes_bytes`: the part of `encrypted_bytes` that takes no space.
    """

    def __call__(
        self,
        store: DataStore,
        version_id: bytes,
        encrypted_bytes: int,
        writer: str,
        holes_bytes: int = 0,
        /,
        earlier: Mapping[str, int] = NO_MEMBERS,
    ) -> Sequence[str]: ...


MAX_ENTRY_CHANGES = 1000  # of an entry's 1,024 operations …
MAX_ENTRY_CHANGE_BYTES = 900 * KIB  # … and of its 1 MiB
MAX_REPAIRS = 4  # content, then folder, then name: no change needs more

Change = submit_pb2.StagedOperation
Outcome = submit_pb2.OperationOutcome


def writer_and_owner(
    store: DataStore,
    version_id: bytes,
    encrypted_bytes: int,
    writer: str,
    holes_bytes: int = 0,
    /,
    earlier: Mapping[str, int] = NO_MEMBERS,
) -> list[str]:
    """The least placement: its writer, and the owner."""
    return list(dict.fromkeys([writer, store.owner]))


def commit_operations(
    writer: FeedWriter,
    store_id: bytes,
    changes: Sequence[Change],
    *,
    actor_domain: str,
    now: float,
    compare_and_set: bool,
    choose_members: ChooseMembers = writer_and_owner,
    reserved: ReservedNames = NOTHING_RESERVED,
) -> tuple[list[Outcome], feed_pb2.Position | None]:
    """Commit changes of one member to an own DataStore, in order; one outcome each, and the position of the last.

    `actor_domain` is the member that sends them: it must be the writer of every id. `now` in seconds since 1970.
    With `compare_and_set`, a change whose preconditions fail is skipped (MISSED). The caller has checked pages against
    the hashes in their layouts. A `reserved` name counts as taken. The position is None when nothing of it is in the
    feed.
    Raises: Refused (not the owner here), NotFound, Misconfigured (in recovery mode), Full.
    """
    with writer.database.change():
        store = writer.reader.store(store_id)
        if store.owner != writer.own_domain:
            raise Refused(f"{store.owner} orders the changes of that DataStore")
        writer.check_verified(store_id)
        if actor_domain != store.owner:
            writer.check_rights_verified()
        return Batch(writer, store, actor_domain, now, compare_and_set, choose_members, reserved).commit(changes)


def within_rights(
    writer: FeedWriter, store: DataStore, changes: Sequence[Change], domain: str, now: float
) -> list[Change]:
    """Those changes to an own DataStore that another member has WRITE for, as the tree stands; all others will be
    refused."""
    rights = WritersRights(writer, CommitView(writer.reader, store), domain, now)
    return [one for one in changes if rights.may_write_there(one.operation)]


def committed_at(writer: FeedWriter, id_: feed_pb2.OperationId) -> feed_pb2.Position | None:
    """The entry that carries an operation already."""
    row = writer.database.row(
        "SELECT f.epoch_number, f.epoch_id, o.seq, coalesce(e.hash, x'') FROM operations o"
        " JOIN feeds f ON f.id = o.feed LEFT JOIN entries e ON e.feed = o.feed AND e.seq = o.seq"
        " WHERE o.writer = ? AND o.random = ?",
        id_.writer,
        id_.random,
    )
    if row is None:
        return None
    return feed_pb2.Position(epoch_number=row[0], epoch_id=row[1], seq=row[2], hash=row[3])


class Batch:
    """The changes of one call, applied to the tree one after the other and collected into entries."""

    def __init__(
        self,
        writer: FeedWriter,
        store: DataStore,
        domain: str,
        now: float,
        compare_and_set: bool,
        choose_members: ChooseMembers,
        reserved: ReservedNames = NOTHING_RESERVED,
    ) -> None:
        self._writer = writer
        self._store = store
        self._domain = domain
        self._compare_and_set = compare_and_set
        self._choose_members = choose_members
        self._reserved = reserved
        self._view = CommitView(writer.reader, store)
        self._resolver = ConflictResolver(writer, self._view, domain, now)
        self._rights = WritersRights(writer, self._view, domain, now)
        self._rules = StoreRules(writer, self._view, domain, now)
        self._numbers = usable_by(writer, store, domain)
        self._new_leases: list[feed_pb2.NumberLease] = []
        self._taken: dict[bytes, Change] = {}  # by id, as they go into the feed
        self._layouts: dict[bytes, feed_pb2.Layout] = {}  # by version: in an entry, or of a change taken
        self._released: set[bytes] = set()
        self._refusals = BatchRefusals()
        self._has_copied = False  # a removed file, for a link
        self._xattr_bytes = Counter[int]()  # that compare-and-set changes bring, by inode

    def commit(self, changes: Sequence[Change]) -> tuple[list[Outcome], feed_pb2.Position | None]:
        """As `commit_operations`, inside a change. To be called once."""
        query = "SELECT random FROM operations WHERE writer = ? AND random IN ({})"
        ids = [one.operation.id.random for one in changes]
        absorbed = {id_ for (id_,) in self._writer.database.rows_in(query, self._domain, ids=ids)}
        self._read_versions([version for one in changes if (version := content_of(one.operation).version_id)])
        for one in changes if self._compare_and_set else ():
            if (xattr := one.operation.set_xattr).inode:
                self._xattr_bytes[xattr.inode] += len(xattr.name) + len(xattr.value)
        new = (one.operation for one in changes if one.operation.id.random not in absorbed)
        attributes = ContentAttributes(self._view, new)
        outcomes, position = [], None
        for one in changes:
            operation, id_ = one.operation, one.operation.id
            if id_.writer != self._domain or len(id_.random) != ID_BYTES:
                outcome = _refused("a change carries the id of another writer", errno.EACCES)
            elif max(numbers_of(operation), default=0) >= MAX_NUMBER:
                outcome = _refused("a number that no inode can have", errno.EINVAL)
            elif id_.random in self._taken:
                outcome = self._done(operation, None)
            elif id_.random in absorbed and (position := committed_at(self._writer, id_)) is not None:
                outcome = self._done(operation, self._resolver.recorded(id_))
            else:
                outcome = self._take(one, attributes)
            self._refusals.note(operation, outcome)
            outcomes.append(outcome)
        if self._has_copied or submit_pb2.CONFLICT in [outcome.outcome for outcome in outcomes]:
            self._resolver.forget_old()
        return outcomes, self._append() or position

    def _read_versions(self, versions: list[bytes]) -> None:
        query = "SELECT version_id, released, layout FROM versions WHERE feed_id = ? AND version_id IN ({})"
        for version_id, is_released, layout in self._writer.database.rows_in(query, self._store.feed_id, ids=versions):
            self._layouts[version_id] = self._writer.database.decode(feed_pb2.Layout, layout)
            if is_released:
                self._released.add(version_id)

    # ------------------------------------------------------------ one change

    def _take(self, submitted: Change, attributes: ContentAttributes) -> Outcome:
        """Judge a new change and, when it can be applied, take it up."""
        change = Change()
        change.CopyFrom(submitted)
        operation = change.operation
        if self._domain != self._store.owner and not operation.actor:
            operation.actor = f"coord@{self._domain}"  # quotas and history go by it
        refusal, may_read = self.not_allowed(operation), self._rights.may_read(operation.actor)
        if not refusal and not may_read:
            refusal = self.not_numbered(operation)  # first, or the outcome would reveal which numbers are in use
        if refusal:
            return _refused(refusal, errno.EACCES)
        if dependent := self._refusals.refusal_of(self._view if may_read else None, operation):
            return dependent
        check_readable(self._store, self._store.owner)
        attributes.adjust(operation.set_attributes)
        kept: RelocatedChange | None = None
        for attempt in range(MAX_REPAIRS + 1):
            obstacle = find_obstacle(self._view, operation, self._rights.knows)
            if obstacle is None and kept is None and self._reserved:
                obstacle = find_reservation(self._reserved, operation, self._taken)
            if obstacle is None:
                break
            if attempt < MAX_REPAIRS - 1 and self._resolver.follow_redirect(operation):
                continue
            if may_read and not self._compare_and_set and self._resolver.empty_if_done(operation):
                break
            if self._compare_and_set:
                return Outcome(outcome=submit_pb2.MISSED, reason=obstacle.reason, errno=obstacle.errno)
            is_orphan = obstacle.violation is Violation.INODE_GONE and operation.HasField("link")
            if is_orphan and may_read and not attempt and self._resolver.copy_for_link(operation):
                self._read_versions([operation.create.content.version_id])
                self._has_copied = True
                continue
            again = self._resolver.resolve(operation, obstacle) if attempt < MAX_REPAIRS else None
            if again is None:
                return _refused(obstacle.reason, obstacle.errno)
            kept = again if kept is None else RelocatedChange(kept.wanted, again.parent, again.name, kept.reason)
        if attempt and (refusal := self.not_allowed(operation)):  # where it goes now
            return _refused(refusal, errno.EACCES)
        # check the number that the writer sent: a conflict copy has one of the owner's
        if refusal := self.not_numbered(submitted.operation):
            return _refused(refusal, errno.EACCES)
        if submitted.operation.HasField("set_content"):
            attributes.place_content(submitted.operation.set_content.inode, operation)
        if (unwanted := self._accept(change)) is not None:
            return _refused(*unwanted)
        if kept is not None:
            self._resolver.record(operation.id, kept)
        return self._done(submitted.operation, (kept.name, kept.reason) if kept else None)

    def _accept(self, change: Change) -> Refusal | None:
        """Take up a change that is allowed and fits, unless its version or the DataStore's limits forbid it."""
        content = content_of(change.operation)
        if self._domain != self._store.owner and (reason := _unfit_for_file_systems(change.operation)):
            return reason, errno.EINVAL
        if not content.version_id:
            change.ClearField("layout")
        elif content.version_id in self._released:  # its chunks may be deleted everywhere
            return "that version was deleted for good", errno.ESTALE
        elif reason := self.place_version(change, content):
            return reason, errno.EINVAL
        xattr_bytes = self._xattr_bytes.get(change.operation.create.inode, 0)
        if (unwanted := self._rules.apply(change.operation, len(self._taken), xattr_bytes)) is not None:
            return unwanted
        self._taken[change.operation.id.random] = change
        if change.HasField("layout"):
            self._layouts[content.version_id] = change.layout
        return None

    def _done(self, sent: feed_pb2.TreeOperation, conflict: tuple[bytes, str] | None) -> Outcome:
        """The outcome of a committed change; `conflict`: its conflict name, and the reason. The name of a conflict copy
        derives from the existing file's, so only a writer with READ receives it."""
        if conflict is None:
            return Outcome(outcome=submit_pb2.APPLIED)
        name, reason = conflict
        may_see_name = not sent.HasField("set_content") or self._rights.may_read(sent.actor)
        return Outcome(outcome=submit_pb2.CONFLICT, reason=reason, name=name if may_see_name else b"")

    def not_allowed(self, operation: feed_pb2.TreeOperation) -> str:
        """Why the writer may not make this change; "" when it may. The answer does not depend on what exists."""
        return self._rights.check(operation)

    def not_numbered(self, operation: feed_pb2.TreeOperation) -> str:
        """Why a creation cannot have its inode number; "" when it can."""
        if not operation.HasField("create"):
            return ""
        number = operation.create.inode
        leased = any(number in block for block in reversed(self._numbers)) or self._lease_from_gap(number)
        if leased or was_lost(self._writer, self._store.store_number, number):
            return ""
        return "an inode number that was not leased to the writer"

    def _lease_from_gap(self, number: int) -> bool:
        """Lease a number that this home used while unverified, together with its use (catalog/commit/inode_numbers)."""
        if self._domain != self._store.owner:
            return False
        lease = block_in_gap(self._writer, self._store.store_number, number)
        if lease is None:
            return False
        self._numbers.append(range(lease.first, lease.first + lease.count))
        self._new_leases.append(lease)
        return True

    def place_version(self, change: Change, content: feed_pb2.Content) -> str:
        """Name the members that shall hold a new version in its layout, or drop the layout of a version that is there.
        Returns "", or why the change cannot have that content."""
        known, layout = self._layouts.get(content.version_id), change.layout
        if known is not None and self._may_refer(known, change):
            change.ClearField("layout")
            return "" if known.size_bytes == content.size_bytes else "the version has another size"
        if not change.HasField("layout"):
            return "its layout is missing"
        if known is not None:
            return "another content has that version id"
        if (layout.version_id, layout.size_bytes) != (content.version_id, content.size_bytes):
            return "the layout is that of another content"
        if len(layout.pages) != len(change.pages) or len(layout.key_pages) != len(change.key_pages):
            return "the layout's pages are missing"
        try:
            check_layout(layout)
        except Refused as error:
            return error.message
        encrypted = VersionLayout(layout.size_bytes, layout.chunk_size_bytes).encrypted_bytes
        holes = encrypted_holes_bytes(change.pages)
        earlier = self._earlier(change, encrypted - holes) if change.operation.HasField("set_content") else NO_MEMBERS
        members = self._choose_members(self._store, layout.version_id, encrypted, self._domain, holes, earlier=earlier)
        layout.members[:] = list(dict.fromkeys([self._domain, *members]))
        return ""

    def _earlier(self, change: Change, encrypted_bytes: int) -> Mapping[str, int]:
        """The members assigned to a file's present version, each with the bytes of the new version that it lacks: all
        `encrypted_bytes` if it holds no version of the file, perhaps because it is full."""
        layout, version_id = change.layout, self._view.existing(change.operation.set_content.inode).version_id or b""
        if version_id and version_id not in self._layouts:
            self._read_versions([version_id])
        if (now := self._layouts.get(version_id)) is None:
            return NO_MEMBERS
        reader, names = self._writer.reader, {*layout.pages} & {*now.pages}  # of a large file that was edited, most
        replaced = [reader.page(name) for name in now.pages if name not in names]
        others = [page for name, page in zip(layout.pages, change.pages, strict=True) if name not in names]
        new_bytes = bytes_beyond(others, [page for page in replaced if page is not None])
        version = self._store.feed_id, now.version_id
        holders = reader.holders(*version)
        return {
            domain: new_bytes if domain in holders or earlier_held(self._writer, *version, domain) else encrypted_bytes
            for domain in reader.placed_members(*version) or now.members
        }

    def _may_refer(self, known: feed_pb2.Layout, change: Change) -> bool:
        """Whether a change may refer to an existing version: its writer wrote the version or has READ, and sends no
        different layout under that id. The version's copies stay where they are."""
        given = change.layout
        same = (known.size_bytes, known.pages, known.key_pages) == (given.size_bytes, given.pages, given.key_pages)
        if change.HasField("layout") and not same:
            return False
        return self._domain in known.members[:1] or self._rights.may_read(change.operation.actor)

    # ------------------------------------------------------------ the entries

    def _append(self) -> feed_pb2.Position | None:
        """Append the changes that were taken; returns the position of the last entry."""
        keep_pages(self._writer, self._taken.values())
        position, foreign = None, self._domain != self._store.owner
        with self._rules.committing():
            for part in by_size(self._taken.values(), bytes_in_entry, MAX_ENTRY_CHANGE_BYTES, MAX_ENTRY_CHANGES):
                position = self._writer.append_store(
                    self._store.feed_id,
                    feed_pb2.StorePublic(
                        layouts=[one.layout for one in part if one.HasField("layout")],
                        absorbed_operations=[operation_hash(one.operation.id) for one in part] if foreign else (),
                    ),
                    operations=[one.operation for one in part],
                    leases=self._new_leases if position is None else (),
                    applied=self._view.tables if len(part) == len(self._taken) else None,
                )
        return position


def bytes_in_entry(change: Change) -> int:
    """What a change takes of an entry."""
    return change.operation.ByteSize() + change.layout.ByteSize()


def _unfit_for_file_systems(operation: feed_pb2.TreeOperation) -> str:
    """Why no file system would take the change, or "". The tree's rules allow it, since older entries may have such
    changes, and the owner must be able to restore and copy them."""
    xattr, target = operation.set_xattr, operation.create.symlink_target
    if b"\0" in xattr.name and not xattr.removed:
        return "an extended attribute's name contains NUL"
    return "a link's target contains NUL or is too long" if b"\0" in target or len(target) > MAX_TARGET_BYTES else ""


def _refused(reason: str, number: int) -> Outcome:
    return Outcome(outcome=submit_pb2.REFUSED, reason=reason, errno=number)
