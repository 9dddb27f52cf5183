"""Applies the queued changes of one DataStore to an overlay (docs/protocol/write-queue.md).

Refused files stay readable whatever another member removes: they are shown where catalog/commit/conflicts would keep
them.
"""

import json
import stat
from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING

from collective.catalog.entries.entry import parse_entry
from collective.catalog.models import DataStore
from collective.catalog.queries.deferred_changes import DeferredChanges, inodes_of
from collective.catalog.tree.inode_tables import CHANGES_PER_SEQ
from collective.catalog.tree.namespace import NUMBER_BITS, NUMBER_MASK, conflict_name, located
from collective.catalog.tree.operations import MAX_DEPTH, RENAME_EXCHANGE, ROOT_NUMBER, bounded
from collective.catalog.tree.overlay import Overlay, StoreState
from collective.core.errors import Misconfigured
from collective.wire import feed_pb2, submit_pb2

if TYPE_CHECKING:
    from collective.catalog.queries.reader import Reader

ROWS_PER_LOOK = 1024
_ROWS = (
    "SELECT number, operation, since_ms, state FROM json_each(?) CROSS JOIN staged ON number = value"
    " WHERE shown AND +feed_id = ?"
)
_REMOVED_SINCE = (
    "SELECT inode FROM history INDEXED BY history_by_end WHERE store = ? AND replaced_change >= ? AND removed"
)


class QueuedStore:
    """One DataStore's part of an overlay."""

    def __init__(self, reader: Reader, overlay: Overlay, store: DataStore) -> None:
        self._reader = reader
        self._overlay = overlay
        self._store = store
        self._state = StoreState(overlay, store, reader.own_domain)
        self._checked_seq = reader.head(store.feed_id).seq
        self._compared_seq = self._checked_seq  # overrides hide nothing of the entries up to it
        self._has_skipped = False  # or deferred a file that has to be shown if it is refused
        self._taken: set[tuple[int, bytes]] = set()  # folders and names that queued changes asked for in vain
        self._deferred = DeferredChanges()
        self._refused_minus_others = 0  # of the rows added so far

    def add(self, number: int, raw: bytes, since_ms: int, state: str, *, defer: bool) -> None:
        """Take the next row of the queue. With `defer` it is left for `take_deferred`, where that is possible."""
        change = self._reader.database.decode(submit_pb2.StagedOperation, raw)
        place = _unchecked_place(change)
        # A deferred row makes `is_outdated` reload all refused rows, so defer only while the others outnumber them.
        self._refused_minus_others += 1 if state == "refused" else -1
        if defer and state == "waiting" and place is None and self._refused_minus_others < 0:
            self._deferred.add(number, change.operation)
            self._has_skipped = True
            return
        if self._deferred.count and state == "refused":  # it may be shown in any folder
            self.apply_rows(self._deferred.remaining())
            self._deferred = DeferredChanges()
        elif self._deferred.count:
            self.apply_rows(self._deferred.take(inodes_of(change.operation)))
            if place and (existing := self._state.target(*place)):
                self.apply_rows(self._deferred.take([existing]))
        self._deferred.keep_taken()  # this row stays in the overlay, and may depend on them
        self._lay_on(number, change, since_ms * 10**6, refused=state == "refused")

    @property
    def unloadable(self) -> int:
        """How many rows in the overlay `move_to` would defer again."""
        return len(self._deferred.returnable)

    def move_to(self, overlay: Overlay) -> None:
        """Go on in another overlay, with only the rows that cannot be deferred. Call it in a read transaction."""
        kept = sorted(self._overlay.seqs() - self._deferred.put_back())
        self._overlay, self._state = overlay, StoreState(overlay, self._store, self._reader.own_domain)
        self.apply_rows(kept)

    def take_deferred(self, inos: Iterable[int]) -> Sequence[int]:
        """The rows that the caller has to apply before the overlay shows these inodes of the joined tree."""
        if not self._deferred.count:
            return []
        return self._deferred.take(ino & NUMBER_MASK for ino in inos if ino >> NUMBER_BITS == self._store.inode_prefix)

    def apply_rows(self, numbers: Sequence[int]) -> None:
        """Apply deferred rows, except those that have left the queue. Call it in a read transaction: a change that
        drains meanwhile would meet its own result."""
        for start in range(0, len(numbers), ROWS_PER_LOOK):
            page = json.dumps([*numbers[start : start + ROWS_PER_LOOK]])
            for number, raw, since_ms, state in sorted(self._reader.database.rows(_ROWS, page, self._store.feed_id)):
                change = self._reader.database.decode(submit_pb2.StagedOperation, raw)
                self._lay_on(number, change, since_ms * 10**6, refused=state == "refused")
            self._overlay.pack()

    def _lay_on(self, number: int, change: submit_pb2.StagedOperation, time_ns: int, *, refused: bool) -> None:
        """Apply a queued change to the overlay. Under a taken name it gets the name that the owner will give it; an
        impossible change is skipped."""
        operation = change.operation
        apply = self._overlay.apply_promised if change.promised and not refused else self._overlay.apply
        if not apply(number, self._store, operation, time_ns):
            return
        wanted = operation.link if operation.HasField("link") else operation.create
        self._taken.add((wanted.parent, wanted.name))
        if refused and operation.HasField("set_content"):
            self._recreate(operation)
        if operation.HasField("create"):
            create, name, id_ = operation.create, operation.create.name, operation.id
            if refused:
                create.parent = self._nearest_folder(create.parent)
            for digits in (4, 8, 16, 32):
                create.name = conflict_name(name, id_.writer, operation.time_nanoseconds or time_ns, id_.random, digits)
                if not self._overlay.apply(number, self._store, operation, time_ns):
                    return
        self._has_skipped |= not refused and operation.WhichOneof("change") in ("create", "set_content")

    def is_outdated(self, store: DataStore, *, is_long: bool) -> bool:
        """Whether the queue has to be reapplied. Refused changes stay for long, and their overrides hide what later
        entries do to the same names and inodes.

        Reapplying a queue that `is_long` stalls reads, so it is done only if a refused file may have lost its place, or
        an override does hide something. While changes wait, it is put off until the last is answered.
        """
        if store.store_number != self._store.store_number:  # a snapshot has replaced the tree
            return True
        reader = self._reader
        if not reader.has_queued(store.feed_id, "refused") or reader.has_queued(store.feed_id, "waiting"):
            return False
        before, self._checked_seq = self._checked_seq, reader.head(store.feed_id).seq
        if not is_long:
            return self._has_skipped or before != self._checked_seq
        removed = reader.database.column(_REMOVED_SINCE, store.store_number, (before + 1) * CHANGES_PER_SEQ)
        if self._has_skipped or any(map(self._overrides, removed)):
            return True
        # the overrides of done rows would match most entries of a program that is writing
        return not reader.has_queued(store.feed_id, "done") and self._may_hide_entries()

    def _may_hide_entries(self) -> bool:
        """Whether overrides hide a change in the entries since the last call. True also where these cannot be read, or
        outnumber the rows, which are then cheaper to read."""
        seq, self._compared_seq = self._compared_seq, self._checked_seq
        if self._checked_seq - seq > len(self._overlay):
            return True
        while seq < self._checked_seq:
            try:
                entries = self._reader.entries_after(self._store.feed_id, seq)
            except Misconfigured:
                return True
            for entry in map(parse_entry, entries):
                seq, part = seq + 1, self._reader.decrypted(entry)
                if entry.header.seq != seq or part is None or any(map(self._hides, part.operations)):
                    return True
            if not entries:
                return True
        return False

    def _hides(self, operation: feed_pb2.TreeOperation) -> bool:
        """Contents do not count: the overlay reads them from the tree, unless a queued one replaces them."""
        match operation.WhichOneof("change"):
            case "create" | "link" | "unlink" as kind:
                change = getattr(operation, kind)
                inode, places = change.inode, [(change.parent, change.name)]
            case "rename":
                move = operation.rename
                if self._overrides(move.replaced_inode):  # it may have another name
                    return True
                inode, places = move.inode, [(move.from_parent, move.from_name), (move.to_parent, move.to_name)]
            case _:
                return self._hides_attributes(operation.set_attributes)
        return self._overrides(inode) or any(
            (parent, name) in self._taken or self._overlay.overrides_name(located(self._store, parent), name)
            for parent, name in places
        )

    def _hides_attributes(self, change: feed_pb2.SetAttributes) -> bool:
        """A folder's times do not count: rsync sets them at each run, and 20,000 rows take 1.3 s to reapply."""
        if not self._overrides(change.inode):
            return False
        if (shown := self._state.find(change.inode)) is None or not shown.is_directory:
            return True
        return (
            (change.HasField("mode") and stat.S_IMODE(change.mode ^ shown.mode) != 0)
            or (change.HasField("uid") and change.uid != shown.uid)
            or (change.HasField("gid") and change.gid != shown.gid)
        )

    def _overrides(self, inode: int) -> bool:
        return self._overlay.overrides(located(self._store, inode))

    def _recreate(self, operation: feed_pb2.TreeOperation) -> None:
        """Turn the content of a file that is gone into its create, unless this home removed the file."""
        change = operation.set_content
        parent, name, seq = self._removal(change.inode)
        if seq not in self._own_entries:
            create = feed_pb2.Create(
                parent=parent, name=name, inode=change.inode, mode=stat.S_IFREG | 0o644, content=change.content
            )
            operation.create.CopyFrom(create)

    def _nearest_folder(self, number: int) -> int:
        for _ in range(MAX_DEPTH):
            if number == ROOT_NUMBER or self._state.find(number) is not None:
                return number
            number = self._removal(number)[0]
        return ROOT_NUMBER

    def _removal(self, inode: int) -> tuple[int, bytes, int]:
        """The last folder and name of an inode that is gone, and the entry that removed it."""
        query = "SELECT parent, name, change / ? FROM gone WHERE store = ? AND inode = ?"
        row = self._reader.database.row(query, CHANGES_PER_SEQ, self._store.store_number, bounded(inode))
        return row or (ROOT_NUMBER, b"nameless %d" % inode, 0)

    @cached_property
    def _own_entries(self) -> set[int]:
        """The entries with changes of this home. No index has them, so they are read once."""
        query = "SELECT DISTINCT seq FROM absorbed WHERE writer = ? AND tree = ?"
        return set(self._reader.database.column(query, self._reader.own_domain, self._store.store_number))


def _unchecked_place(change: submit_pb2.StagedOperation) -> tuple[int, bytes] | None:
    """The folder and name at which a change removes or moves whichever inode stands there."""
    operation = change.operation
    match operation.WhichOneof("change"):
        case "create" | "link" as kind if change.promised:
            return getattr(operation, kind).parent, getattr(operation, kind).name
        case "unlink" if not operation.unlink.inode:
            return operation.unlink.parent, operation.unlink.name
        case "rename" if operation.rename.flags & RENAME_EXCHANGE:
            return operation.rename.to_parent, operation.rename.to_name
    return None
