"""Enforces a DataStore's own limits where changes are committed: append-only and quotas. They bind its owner too.

The changes that come here fit the tree (catalog/commit/preconditions): the inodes that they name exist.
"""

import errno
import stat
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import batched

from collective.catalog.commit.authorization import WritersRights
from collective.catalog.commit.preconditions import CommitView
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import DataStore
from collective.catalog.queries.earlier_contents import member_of
from collective.catalog.queries.space_used import count_used, note_overwritten
from collective.catalog.state.kept_files import (
    YOUNG_SECONDS,
    KeptFiles,
    has_housekeeping_name,
    is_housekeeping,
    is_lock_folder,
    is_temporary,
    refusal,
)
from collective.catalog.tree.operations import RENAME_EXCHANGE, InodeRow
from collective.core.errors import Refused
from collective.wire import feed_pb2

REMOVALS_PER_VIEW = 512  # a view keeps each inode that it has read, 0.6 kB
Refusal = tuple[str, int]
"""(reason, errno)."""


def check_removals(
    writer: FeedWriter, store: DataStore, removals: Iterable[feed_pb2.TreeOperation], now: float
) -> Iterator[None]:
    """Judge this home's unlinks by rights and append-only without applying them, one at each step. Raises: Refused."""
    for some in batched(removals, REMOVALS_PER_VIEW, strict=False):
        view = CommitView(writer.reader, store)
        rights = WritersRights(writer, view, writer.own_domain, now)
        append_only = AppendOnly(writer, view, writer.own_domain, now) if store.limits.append_only else None
        for operation in some:
            if (node := view.node(operation.unlink.inode)) is not None:  # else it is only queued here
                if reason := rights.check(operation):
                    raise Refused(reason)
                if append_only is not None and not node.is_directory and not append_only.allows(operation):
                    raise Refused(refusal(store))
            yield


class StoreRules:
    """The limits of one DataStore, for the length of a batch. `view` is the tree as the changes before left it."""

    def __init__(self, writer: FeedWriter, view: CommitView, domain: str, now: float) -> None:
        self._writer = writer
        self._view = view
        self._domain = domain
        self._append_only = AppendOnly(writer, view, domain, now) if view.store.limits.append_only else None
        limits = view.store.limits
        self._used = (
            writer.files_by_member.of(writer.reader, view.store) if limits.quota_bytes or limits.member_quotas else None
        )
        self._overwritten: dict[int, int] = {}  # files that their creators had written last -> bytes

    def apply(self, operation: feed_pb2.TreeOperation, index: int, xattr_bytes: int) -> Refusal | None:
        """Make a change in the view (`InodeTables.apply`) and count it; or why it may not, or cannot, be made.
        A new inode needs quota for the `xattr_bytes` that follow: a repeated restore would skip it without them."""
        if self._append_only is not None and not self._append_only.allows(operation):
            return refusal(self._view.store), errno.EPERM
        if self._used is not None:
            member, more = self._growth(operation)
            if (need := more + xattr_bytes) > 0 or operation.set_content.content.size_bytes > 0:
                writer = self._writer
                left = writer.earlier_by_member.quota_left(writer.reader, self._view.store, self._used, member, need)
                if left is not None and left.refuses(max(0, need)):
                    return left.message, errno.EDQUOT
            if operation.HasField("set_content"):
                node = self._view.existing(operation.set_content.inode)
                if node.creator != self._domain and _is_creators_content(node):
                    self._overwritten.setdefault(node.number, node.size_bytes)
        if reason := self._view.tables.apply(operation, index):
            return reason, errno.EINVAL
        if self._used is not None:
            self._used[member] = self._used.get(member, 0) + more
        if self._append_only is not None:
            self._append_only.note(operation)
        return None

    @contextmanager
    def committing(self) -> Iterator[None]:
        """Around appending the changes that were not refused, inside that change. Their inodes are counted before and
        after: `_used` does not say whose the bytes are once another member's file was changed."""
        if self._used is None:
            yield
            return
        store, reader, usage = self._view.store, self._writer.reader, self._writer.files_by_member
        inodes, used = self._view.tables.changed_inodes(), Counter(usage.of(reader, store))
        used.subtract(count_used(reader, store, inodes))
        yield
        note_overwritten(self._writer.database, store.feed_id, self._overwritten)
        used.update(count_used(reader, store, inodes))
        usage.note(reader, store, used)

    def _growth(self, operation: feed_pb2.TreeOperation) -> tuple[str, int]:
        """(the member that is charged, the change in bytes). Growth is charged to the writer; a shrunk or removed file
        is credited to its creator."""
        match operation.WhichOneof("change"):
            case "create":
                return self._domain, operation.create.content.size_bytes
            case "set_content":
                node = self._view.existing(operation.set_content.inode)
                more = operation.set_content.content.size_bytes - node.size_bytes
                return self._domain if more >= 0 else node.creator, more
            case "set_xattr":
                change = operation.set_xattr
                before = self._view.tables.xattr(change.inode, change.name)
                after = 0 if change.removed else len(change.name) + len(change.value)
                return self._domain, after - (len(change.name) + len(before) if before is not None else 0)
            case "unlink":
                return self._without(self._view.existing(operation.unlink.inode))
            case "rename" if not operation.rename.flags & RENAME_EXCHANGE:
                replaced = self._view.child(operation.rename.to_parent, operation.rename.to_name)
                if replaced is not None and replaced.number != operation.rename.inode:
                    return self._without(replaced)
        return self._domain, 0

    def _without(self, node: InodeRow) -> tuple[str, int]:
        """`_growth` for the removal of a name: the last one frees the content and the extended attributes."""
        if node.link_count > 1 and not node.is_directory:
            return node.creator, 0
        content_bytes = node.size_bytes if stat.S_ISREG(node.mode) else 0
        return node.creator, -content_bytes - self._view.tables.xattr_bytes(node.number)


def _is_creators_content(node: InodeRow) -> bool:
    return member_of(node.content_actor) in ("", node.creator)


class AppendOnly:
    """Which changes an append-only DataStore takes."""

    def __init__(self, writer: FeedWriter, view: CommitView, domain: str, now: float) -> None:
        self._view = view
        self._domain = domain
        self._kept = KeptFiles(writer.reader, view.store, now)
        self._written: dict[int, bool] = {}  # by this batch: whether the content is complete

    def allows(self, operation: feed_pb2.TreeOperation) -> bool:
        match operation.WhichOneof("change"):
            case "unlink":
                change = operation.unlink
                return self._may_remove(self._view.existing(change.inode), (change.parent, change.name))
            case "link":
                link = operation.link
                return self._may_get_name(self._view.existing(link.inode), None, (link.parent, link.name))
            case "rename":
                return self._allows_rename(operation.rename, operation.time_nanoseconds)
            case "set_content":
                node = self._view.existing(operation.set_content.inode)
                place = self._view.place(operation.set_content.inode)
                if place is None or not self._is_kept(node):
                    return True
                return node.link_count == 1 and self._is_housekeeping(node, place)  # another link may be data
            case "set_xattr":
                xattr = operation.set_xattr
                node, value = self._view.existing(xattr.inode), self._view.tables.xattr(xattr.inode, xattr.name)
                is_same = value is None or (value == xattr.value and not xattr.removed)
                return is_same or not self._is_kept(node) or self._is_young(node)
        return True

    def note(self, operation: feed_pb2.TreeOperation) -> None:
        """Record a change that was applied."""
        if operation.HasField("create"):
            self._written[operation.create.inode] = bool(operation.create.content.size_bytes)
        elif operation.HasField("set_content"):
            self._written[operation.set_content.inode] = not operation.set_content.provisional

    def _allows_rename(self, change: feed_pb2.Rename, made_ns: int) -> bool:
        moved = self._view.existing(change.inode)
        old, new = (change.from_parent, change.from_name), (change.to_parent, change.to_name)
        if old == new:  # asks whether it may be replaced: `Planner.begin_replacing`
            return self._may_remove(moved, old)
        existing = self._view.child(*new)
        if existing is not None and existing.number != moved.number:
            if change.flags & RENAME_EXCHANGE:
                if not (self._may_move(existing, new) and self._may_get_name(existing, new, old)):
                    return False
            elif not self._may_remove(existing, new):
                return False
        may_move = self._may_move(moved, old) or self._was_in_time(moved, change, made_ns)
        return may_move and self._may_get_name(moved, old, new)

    def _was_in_time(self, node: InodeRow, change: feed_pb2.Rename, made_ns: int) -> bool:
        """Whether a rename was made while its file was young, and only arrives late. The writer may lie about the time,
        so that counts only where its own file loses a temporary suffix."""
        is_prompt = abs(made_ns - node.ctime_ns) < YOUNG_SECONDS * 1e9
        is_final = change.from_parent == change.to_parent and is_temporary(change.from_name, change.to_name)
        return is_prompt and is_final and node.creator == self._domain and not node.is_directory

    def _may_remove(self, node: InodeRow, place: tuple[int, bytes]) -> bool:
        """Whether a name may be taken away: not the last one of a file that is kept."""
        if not self._is_kept(node):
            return True
        return (node.link_count > 1 and self._is_young(node)) or self._is_housekeeping(node, place)

    def _may_get_name(self, node: InodeRow, old: tuple[int, bytes] | None, new: tuple[int, bytes]) -> bool:
        """Whether a file, or a folder's files, may get the name `new`. A kept file must not gain a housekeeping name,
        under which it could be removed."""
        if node.is_directory:
            is_new = is_lock_folder(new[1]) and not (old is not None and is_lock_folder(old[1]))
            inside = self._view.tables.children(node.number) if is_new else []
            return not any(self._is_kept(self._view.existing(child)) for child in inside)
        if not self._is_kept(node) or not has_housekeeping_name(new, self._view.place):
            return True
        if node.creator == self._domain:
            return old is not None and has_housekeeping_name(old, self._view.place)
        return (old is not None and self._is_housekeeping(node, old)) or not self._is_housekeeping(node, new)

    def _may_move(self, node: InodeRow, place: tuple[int, bytes]) -> bool:
        if self._is_young(node) or self._is_housekeeping(node, place):
            return True
        return self._view.is_empty(node.number) if node.is_directory else not self._is_kept(node)

    def _is_kept(self, node: InodeRow) -> bool:
        if node.is_directory or not node.size_bytes:
            return False
        written = self._written.get(node.number)
        return written if written is not None else self._kept.is_kept(node.number)

    def _is_young(self, node: InodeRow) -> bool:
        return node.number in self._written or self._kept.is_young(node.number)

    def _is_housekeeping(self, node: InodeRow, place: tuple[int, bytes]) -> bool:
        def has(folder: int, name: bytes) -> bool:
            """Whether a repository's marker exists. It does not count if the writer added it after another member's
            file, to pass that file off as housekeeping."""
            mark = self._view.child(folder, name)
            is_own = mark is not None and mark.creator == self._domain != node.creator
            return mark is not None and not (is_own and self._kept.is_later(mark.number, node.number))

        return is_housekeeping(place, self._view.place, has)
