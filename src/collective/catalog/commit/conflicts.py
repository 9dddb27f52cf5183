"""Where a change goes that no longer fits the tree, so that nothing is overwritten (docs/protocol/write-queue.md).

    name taken, parent gone, target taken   the same change under a conflict name, in the nearest folder that exists
    content changed meanwhile               the new content becomes a file beside it
    file gone                               created again at its place, under a conflict name
    file or folder that is not known        (an older database) the same at the top, a file as `nameless 17`
    link to a removed file                  a new file under the link's name, with the content that the trash has
    renamed so by another home already      an empty change, which carries the id
    stale removal or move                   refused, with the reason

A conflict name is `name (conflict bob 2026-11-22 1f3a).ext`: the writer's member, the day, the start of the
operation's id. Later changes of the same writer that still name the original place are redirected there.
"""

import stat
from collections.abc import Iterable
from dataclasses import dataclass

from collective.catalog.commit.inode_numbers import take_some
from collective.catalog.commit.preconditions import (
    CommitView,
    Obstacle,
    Violation,
    new_name,
    number_fields,
    numbers_of,
    token_of,
)
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import earlier_content, is_damaged
from collective.catalog.state.conflict_records import ConflictReport, record_conflict
from collective.catalog.tree.namespace import conflict_name
from collective.catalog.tree.operations import RENAME_EXCHANGE, ROOT_NUMBER, named_places
from collective.wire import feed_pb2

NEW_FILE = stat.S_IFREG | 0o644
LINKED = b"link"  # in place of a content. Writes do not follow it: they may be meant for another name than the link
REDIRECT_SECONDS = 365 * 86_400


@dataclass(frozen=True)
class RelocatedChange:
    """A change that was kept at another place than its writer wanted: for the report, paths within the DataStore."""

    wanted: bytes
    parent: int
    name: bytes
    reason: str


class ContentAttributes:
    """Keeps a writer's mtime and mode with its content, where that becomes a conflict copy.

    Attributes do not say which content they are meant for. Within one batch that is known: their writer cannot have
    seen the conflict yet. `operations`: those of the batch that are new.
    """

    def __init__(self, view: CommitView, operations: Iterable[feed_pb2.TreeOperation]) -> None:
        self._view = view
        self._modes: dict[int, int] = {}  # the last, by inode
        self._content_times: set[tuple[int, int]] = set()  # (inode, mtime)
        self._written: dict[int, int] = {}  # by inode, the file that got its content
        for one in operations:
            if one.set_attributes.HasField("mode"):
                self._modes[one.set_attributes.inode] = one.set_attributes.mode
            elif one.set_content.HasField("mtime_nanoseconds"):
                self._content_times.add((one.set_content.inode, one.set_content.mtime_nanoseconds))

    def adjust(self, change: feed_pb2.SetAttributes) -> None:
        """Send a change of times after the writer's content, or leave the mtime to the content that follows with it.
        A mode may close another writer's content, but not open it."""
        has_copy = self._written.get(change.inode, change.inode) != change.inode
        if has_copy and change.HasField("mode") and (file := self._view.node(change.inode)):
            change.mode = self._modes[change.inode] & file.mode
        if not change.HasField("mtime_nanoseconds") or any(change.HasField(one) for one in ("mode", "uid", "gid")):
            return
        if change.inode in self._written:
            change.inode = self._written[change.inode]
        elif (change.inode, change.mtime_nanoseconds) in self._content_times:
            change.ClearField("mtime_nanoseconds")

    def place_content(self, inode: int, operation: feed_pb2.TreeOperation) -> None:
        """Note the operation that a content for `inode` has become, and give a copy its writer's mode."""
        self._written[inode] = operation.create.inode or operation.set_content.inode
        if operation.HasField("create") and inode in self._modes:
            operation.create.mode = stat.S_IFREG | stat.S_IMODE(self._modes[inode])


class ConflictResolver:
    """Finds another place for changes of one writer that do not fit. Used within one transaction."""

    def __init__(self, writer: FeedWriter, view: CommitView, domain: str, now: float) -> None:
        self._writer = writer
        self._view = view
        self._domain = domain
        self._row_key = view.store.feed_id, domain  # the first columns of each stored row
        self._now_ms = int(now * 1000)

    def empty_if_done(self, operation: feed_pb2.TreeOperation) -> bool:
        """Turn a rename whose result holds already into an empty change of its folder; whether it did. Not so a link:
        its writer counts on two names, and may remove the one that is left."""
        inode = operation.rename.inode
        if not inode or operation.rename.flags & RENAME_EXCHANGE:
            return False
        source, target = named_places(operation)
        there = self._view.child(*target)
        if there is None or there.number != inode or self._view.tables.target(*source) == inode:
            return False
        operation.set_attributes.inode = self._view.nearest_folder(target[0]) or ROOT_NUMBER
        del operation.expectations[:]
        return True

    # ------------------------------------------------------------ redirects

    def follow_redirect(self, operation: feed_pb2.TreeOperation) -> bool:
        """Redirect an operation to where an earlier change of its writer was kept; whether it was changed."""
        match operation.WhichOneof("change"):
            case "unlink":
                change = operation.unlink
                to = self._name_redirect(change.parent, change.name, change.inode)
                if to is not None:
                    change.parent, change.name = to
            case "rename":
                rename = operation.rename
                to = self._name_redirect(rename.from_parent, rename.from_name, rename.inode)
                if to is not None:
                    rename.from_parent, rename.from_name = to
                elif rename.replaced_inode:  # what a program saves again and again stays one file
                    place = rename.to_parent, rename.to_name
                    to = self._name_redirect(*place, rename.replaced_inode)
                    if to is not None:
                        rename.to_parent, rename.to_name = to
                        self._add_name_redirect(*place, rename.inode, to)
            case "set_content":
                expected = [one.content for one in operation.expectations if one.HasField("content")]
                named = (expected[0].version_id or expected[0].inline_hash) if expected else b""
                number = self._inode_redirect(operation.set_content.inode, named)
                if number is None:
                    return False
                self._add_inode_redirect(
                    operation.set_content.inode, token_of(operation.set_content.content), number, forget=named
                )
                operation.set_content.inode = number
                for one in expected:
                    one.inode = number
                return True
            case _:
                to = None
        if to is None:
            return self._follow_recreated(operation)
        # expected links named the old place; the inode still has to stand at the new one
        contents = [one for one in operation.expectations if one.HasField("content")]
        del operation.expectations[:]
        operation.expectations.extend(contents)
        return True

    def _follow_recreated(self, operation: feed_pb2.TreeOperation) -> bool:
        """Replace the inode numbers of removed files by those of their copies; whether there are any."""
        numbers = {*numbers_of(operation)} - {0, operation.create.inode}
        copies = {number: self._inode_redirect(number, LINKED) for number in numbers}
        for part, field in number_fields(operation):
            if number := copies.get(getattr(part, field)):
                setattr(part, field, number)
        return any(copies.values())

    def _name_redirect(self, parent: int, name: bytes, inode: int) -> tuple[int, bytes] | None:
        place = self._writer.database.row(
            "SELECT to_parent, to_name FROM name_detours WHERE feed_id = ? AND writer = ? AND parent = ? AND name = ?"
            " AND inode = ?",
            *self._row_key,
            parent,
            name,
            inode,
        )
        existing = self._view.child(*place) if place is not None else None
        return place if existing is not None and existing.number == inode and place != (parent, name) else None

    def _inode_redirect(self, inode: int, content: bytes) -> int | None:
        """The conflict copy that replaces an inode for this writer: of this content, or of a removed inode."""
        rows = self._writer.database.rows(
            "SELECT to_inode FROM inode_detours WHERE feed_id = ? AND writer = ? AND inode = ? AND content IN (?, ?)"
            " ORDER BY length(content) DESC",
            *self._row_key,
            inode,
            content,
            b"",
        )
        return next((number for (number,) in rows if self._view.node(number) is not None), None)

    def _add_inode_redirect(self, inode: int, content: bytes, to: int, *, forget: bytes = b"") -> None:
        database, key = self._writer.database, (*self._row_key, inode)
        if forget:
            statement = "DELETE FROM inode_detours WHERE feed_id = ? AND writer = ? AND inode = ? AND content = ?"
            database.execute(statement, *key, forget)
        statement = "INSERT OR REPLACE INTO inode_detours VALUES (?, ?, ?, ?, ?, ?)"
        database.execute(statement, *key, content, to, self._now_ms)

    def _add_name_redirect(self, parent: int, name: bytes, inode: int, to: tuple[int, bytes]) -> None:
        row = (*self._row_key, parent, name, inode, *to, self._now_ms)
        self._writer.database.execute("INSERT OR REPLACE INTO name_detours VALUES (?, ?, ?, ?, ?, ?, ?, ?)", *row)

    # ------------------------------------------------------------ the report

    def record(self, id_: feed_pb2.OperationId, kept: RelocatedChange) -> None:
        """Remember where a change was kept, for the report and for a writer that sends it again."""
        path = self._view.path(kept.parent, kept.name)
        report = ConflictReport(self._now_ms, *self._row_key, kept.wanted, path, kept.reason)
        record_conflict(self._writer.database, id_.random, report)

    def recorded(self, id_: feed_pb2.OperationId) -> tuple[bytes, str] | None:
        """The other name that a committed change got, and why."""
        query = "SELECT name, reason FROM conflicts WHERE writer = ? AND random = ?"
        return self._writer.database.row(query, id_.writer, id_.random)

    def forget_old(self) -> None:
        """Delete old redirects. A writer that returns after so long gets one more conflict file, and loses nothing."""
        before_ms = self._now_ms - REDIRECT_SECONDS * 1000
        for table in ("name_detours", "inode_detours"):
            self._writer.database.execute(f"DELETE FROM {table} WHERE at_ms < ?", before_ms)

    # ------------------------------------------------------------ other places

    def resolve(self, operation: feed_pb2.TreeOperation, obstacle: Obstacle) -> RelocatedChange | None:
        """Rewrite an operation in place so that it uses a conflict name; None if it must be refused."""
        if obstacle.violation in (Violation.NAME_TAKEN, Violation.PARENT_GONE):
            return self._elsewhere(operation, obstacle)
        if not operation.HasField("set_content"):
            return None
        inode, content = operation.set_content.inode, operation.set_content.content
        if obstacle.violation is Violation.CONTENT_CHANGED and (place := self._view.place(inode)):
            node = self._view.existing(inode)
            like = feed_pb2.Create(mode=node.mode, uid=node.uid, gid=node.gid)
            return self._new_file(operation, place, like, token_of(content), obstacle)
        if obstacle.violation is Violation.INODE_GONE:
            place = self._view.tables.last_place(inode) or (ROOT_NUMBER, b"nameless %d" % inode)
            was = self._as_removed(inode) or feed_pb2.Create(mode=NEW_FILE)
            like = feed_pb2.Create(mode=stat.S_IFREG | stat.S_IMODE(was.mode), uid=was.uid, gid=was.gid)
            return self._new_file(operation, place, like, b"", obstacle)
        return None

    def copy_for_link(self, operation: feed_pb2.TreeOperation) -> bool:
        """Turn a link to a removed file into the creation of its copy, if its content is still kept. The writer's
        program may have removed other names since, or count on a backup that links to an earlier one."""
        link = operation.link
        if (copy := self._as_removed(link.inode)) is None or stat.S_ISDIR(copy.mode) or is_damaged(copy.content):
            return False
        (number,) = take_some(self._writer, self._view.store.feed_id, 1)
        self._add_inode_redirect(link.inode, LINKED, number)
        copy.parent, copy.name, copy.inode = link.parent, link.name, number
        copy.content.ClearField("inline_crc32")
        operation.create.CopyFrom(copy)
        del operation.expectations[:]
        return True

    def _as_removed(self, inode: int) -> feed_pb2.Create | None:
        """The attributes and content with which an inode is in the trash."""
        query = "SELECT content, mtime_ns FROM history WHERE store = ? AND inode = ? AND removed ORDER BY change DESC"
        if (row := self._writer.database.row(query, self._view.store.store_number, inode)) is None:
            return None
        was = (content := earlier_content(row[0])).removed
        found = feed_pb2.Create(mode=was.mode or NEW_FILE, uid=was.uid, gid=was.gid, symlink_target=was.symlink_target)
        found.MergeFrom(feed_pb2.Create(mtime_nanoseconds=row[1], content=content))
        found.content.ClearField("removed")
        return found

    def _elsewhere(self, operation: feed_pb2.TreeOperation, obstacle: Obstacle) -> RelocatedChange | None:
        """Move the target of a create, link or rename to a conflict name in the nearest existing folder."""
        wanted = new_name(operation)
        if wanted is None or (parent := self._view.nearest_folder(wanted[0])) is None:
            return None
        name = self._free_name(parent, wanted[1], operation)
        change = getattr(operation, str(operation.WhichOneof("change")))
        if operation.HasField("rename"):
            change.to_parent, change.to_name = parent, name
            change.flags = change.replaced_inode = 0
        else:
            change.parent, change.name = parent, name
        del operation.expectations[:]
        self._add_name_redirect(*wanted, change.inode, (parent, name))
        return RelocatedChange(self._view.path(*wanted), parent, name, obstacle.reason)

    def _new_file(
        self,
        operation: feed_pb2.TreeOperation,
        place: tuple[int, bytes],
        like: feed_pb2.Create,
        token: bytes,
        obstacle: Obstacle,
    ) -> RelocatedChange | None:
        """Turn a SetContent into the creation of a file at (or near) a place, with the attributes of `like`."""
        parent = self._view.nearest_folder(place[0])
        if parent is None:
            return None
        (number,) = take_some(self._writer, self._view.store.feed_id, 1)
        name = self._free_name(parent, place[1], operation)
        change = operation.set_content
        self._add_inode_redirect(change.inode, token, number)
        mtime_ns = change.mtime_nanoseconds if change.HasField("mtime_nanoseconds") else None
        like.MergeFrom(
            feed_pb2.Create(parent=parent, name=name, inode=number, mtime_nanoseconds=mtime_ns, content=change.content)
        )
        operation.create.CopyFrom(like)
        del operation.expectations[:]
        return RelocatedChange(self._view.path(*place), parent, name, obstacle.reason)

    def _free_name(self, parent: int, name: bytes, operation: feed_pb2.TreeOperation) -> bytes:
        time_ns = operation.time_nanoseconds or self._now_ms * 1_000_000
        for digits in (4, 8, 16, 32):
            found = conflict_name(name, self._domain, time_ns, operation.id.random, digits)
            if self._view.child(parent, found) is None:
                break
        return found
