"""Turns a request by path into tree operations, checked against the tree as this home shows it.

A plan is complete: it is committed (own DataStore) or queued for the owner as it is. Its last operation carries the id
of the request, by which a request that was carried out is recognized. The others' ids derive from it and from what they
change: the rest of a request that was done in part must not be taken for that part. Each operation
says what it expects to find.
"""

import stat
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import product

from blake3 import blake3

from collective.catalog.commit.inode_numbers import add_numbers, take_some
from collective.catalog.commit.preconditions import content_of, expectation_of
from collective.catalog.database.packed_map import PackedMap
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import DAMAGED_ROW_HINT, DataStore, Node, is_damaged, lookalike_hint, path_text
from collective.catalog.queries.past_tree import inodes_at, last_attributes, last_xattrs
from collective.catalog.state.kept_files import has_housekeeping_name
from collective.catalog.tree.namespace import conflict_name, located
from collective.catalog.tree.operations import MAX_DEPTH, ROOT_NUMBER
from collective.core.address import member_identity, validate_name
from collective.core.errors import Conflict, Corrupt, NotFound
from collective.core.printable import quote
from collective.core.spool import Spool
from collective.wire import control_pb2, feed_pb2, submit_pb2

DIRECTORY_MODE = stat.S_IFDIR | 0o755
MOST_NOTES = 100
PAGE_NAMES = 256  # planned in one go: 20 to 60 ms, during which no other request changes the catalogue
MAX_NUMBERS_TAKEN = 256


@dataclass(frozen=True)
class Plan:
    """Changes of one DataStore, in order. Empty when everything that was asked for exists already."""

    store: DataStore
    changes: Sequence[submit_pb2.StagedOperation] = ()
    copied_xattrs: int = 0
    report: control_pb2.RestoreReport | None = None
    more_done: int = 0  # how many of the request's `more_paths` it covers

    @property
    def count(self) -> int:
        """Of the changes, as the user sees them: a copy with its extended attributes is one."""
        return len(self.changes) - self.copied_xattrs


def shown_path(path: bytes, owner: str = "") -> str:
    """With the `owner` that a request named, a command in a hint means the same DataStore."""
    return path_text(path) + (owner and f"@{owner}")


def locate(writer: FeedWriter, path: bytes, owner: str) -> tuple[DataStore, list[bytes]]:
    """The DataStore that a path lies in, and the names inside it. `owner`: a member domain, or empty for a path of the
    joined tree. Raises: NotFound."""
    store, rest = writer.reader.tree.datastore_at(path, owner or None)
    return store, [name for name in rest.split(b"/") if name]


def check_removal_sent(writer: FeedWriter, store: DataStore, number: int, path: bytes, owner: str) -> None:
    """Raises: Conflict if the inode's removal is still queued here, so that it is not in the owner's trash yet."""
    if committed_mode(writer, store, number) is not None and writer.reader.tree.find(path, owner or None) is None:
        raise Conflict(
            f"{shown_path(path)} was removed here, and {store.owner} has not received that yet",
            "nothing of it is lost: restore it when `collective pending` does not list it any more",
        )


def trashed_namesake(writer: FeedWriter, store: DataStore, names: list[bytes], owner: str) -> bytes | None:
    """The path at which a file manager's trash has or had the last of these names, also inside a trashed folder.

    It goes by the names alone, so it may be another file.
    """
    query = "SELECT name FROM links WHERE store = ? AND parent = ? AND substr(name, 1, 7) = ?"
    trashes = writer.database.column(query, store.store_number, ROOT_NUMBER, b".Trash-")
    for first, trash in product(range(len(names)), trashes):
        if names[0] != trash and inodes_at(writer.reader, store, held := [trash, b"files", *names[first:]]):
            return b"/".join([store.path if owner else writer.reader.tree.shown_path(store), *held])
    return None


def committed_mode(writer: FeedWriter, store: DataStore, number: int) -> int | None:
    """The mode of an inode as the entries have it; None when it is not there."""
    return writer.database.value("SELECT mode FROM inodes WHERE store = ? AND number = ?", store.store_number, number)


class Planner:
    """Gathers the operations of one request. Used inside a change of the writer: it takes inode numbers."""

    def __init__(self, writer: FeedWriter, store: DataStore, id_: feed_pb2.OperationId, actor: str, now: float) -> None:
        self.writer = writer
        self.tree = writer.reader.tree
        self.store = store
        self._random = id_.random
        self._actor = actor
        self.now = now
        self._time_ns = int(now * 1e9)
        self.changes: Spool[submit_pb2.StagedOperation] = Spool(writer.database.path.parent)
        self.made: PackedMap[tuple[int, bytes]] = PackedMap()  # what this plan creates, by directory and name
        self._directories: dict[tuple[bytes, ...], int] = {(): ROOT_NUMBER}
        self._numbers = range(0)  # taken and not used yet
        self._take_count = 1  # next time
        self._copied_xattrs = 0
        self.content_bytes = 0  # of all operations so far
        self.report: control_pb2.RestoreReport | None = None

    def plan(self, more_done: int = 0) -> Plan:
        """The collected operations. The last one, which was asked for, carries the request's id."""
        if self._numbers:
            add_numbers(self.writer, self.store.feed_id, self._numbers)
        if self.changes:
            self.changes[-1].operation.id.random = self._random
        return Plan(self.store, self.changes, self._copied_xattrs, self.report, more_done)

    def add(self, **change: object) -> submit_pb2.StagedOperation:
        """One more operation. Raises: Corrupt, for a copy of a damaged content."""
        place = len(self.changes).to_bytes(8, "big")
        operation = feed_pb2.TreeOperation(actor=self._actor, **change)  # type: ignore[arg-type]
        if is_damaged(content_of(operation)):
            name = path_text(operation.create.name) or "the file"
            raise Corrupt(f"the content for {name} is damaged in this home's database", DAMAGED_ROW_HINT)
        operation.id.random = blake3(self._random + place + operation.SerializeToString()).digest(16)
        operation.id.writer, operation.time_nanoseconds = self.writer.own_domain, self._time_ns
        self.changes.append(submitted := submit_pb2.StagedOperation(operation=operation))
        self.content_bytes += content_of(operation).size_bytes
        return submitted

    def note(self, text: str) -> None:
        """Tell the user something beside the result."""
        self.report = self.report or control_pb2.RestoreReport()
        if len(self.report.notes) < MOST_NOTES and text not in self.report.notes:
            self.report.notes.append(text)

    def number(self) -> int:
        """An inode number that is not in use. Raises: Unreachable when only the owner has more."""
        if not self._numbers:
            self._numbers = take_some(self.writer, self.store.feed_id, self._take_count)
            self._take_count = min(2 * self._take_count, MAX_NUMBERS_TAKEN)
        number, self._numbers = self._numbers[0], self._numbers[1:]
        return number

    def expected_content(self, node: Node) -> feed_pb2.Expectation:
        """The expectation that a file has its present content."""
        content = feed_pb2.Content(version_id=node.version_id or b"")
        return expectation_of(node.number, content if node.version_id else self.tree.content(node).to_content())

    def child(self, parent: int, name: bytes) -> Node | None:
        """The node that has a name now."""
        try:
            return self.tree.lookup(located(self.store, parent), name)
        except NotFound:
            return None

    def stored_child(self, parent: int, name: bytes) -> Node | None:
        """As `child`, but None for a folder that only leads to a nested DataStore: the owner may create it."""
        node = self.child(parent, name)
        is_own = self.store.owner == self.writer.own_domain
        return None if node is not None and node.store_id is None and is_own else node

    def create(self, parent: int, name: bytes, mode: int, **more: object) -> int:
        """Create an inode under a free name; returns its number."""
        validate_name(name)
        number = self.number()
        nothing = feed_pb2.Expectation(link=feed_pb2.ExpectedLink(parent=parent, name=name))
        create = feed_pb2.Create(parent=parent, name=name, inode=number, mode=mode, **more)  # type: ignore[arg-type]
        self.add(create=create, expectations=[nothing])
        self.made[parent, name] = number
        return number

    def copy_xattrs(self, source_ino: int, number: int) -> None:
        """Give a new inode the extended attributes of another, which may be removed."""
        for name, value in last_xattrs(self.writer.reader, source_ino).items():
            self.add(set_xattr=feed_pb2.SetXattr(inode=number, name=name, value=value))
            self._copied_xattrs += 1

    def link(self, number: int, parent: int, name: bytes) -> None:
        """Give a file one more name, which is free."""
        nothing = feed_pb2.Expectation(link=feed_pb2.ExpectedLink(parent=parent, name=name))
        self.add(link=feed_pb2.Link(inode=number, parent=parent, name=name), expectations=[nothing])
        self.made[parent, name] = number

    def set_content(self, file: Node, content: feed_pb2.Content, mtime_ns: int | None) -> None:
        """Replace a file's content, unless it changes meanwhile."""
        change = feed_pb2.SetContent(inode=file.number, content=content, mtime_nanoseconds=mtime_ns)
        self.add(set_content=change, expectations=[self.expected_content(file)])

    def unlink(self, change: feed_pb2.Unlink, *needed: feed_pb2.Expectation) -> None:
        """Remove a name. If the file has changed by the time that another owner commits this, the file stays."""
        lost = self.child(change.parent, change.name) if needed or self.store.owner != self.writer.own_domain else None
        expectations = [*needed]
        if lost is not None and stat.S_ISREG(lost.mode) and lost.link_count == 1:
            expectations.append(self.expected_content(lost))
        self.add(unlink=change, expectations=expectations)

    def rename(self, number: int, old: tuple[int, bytes], new: tuple[int, bytes], replaced: Node | None) -> None:
        """From one (parent, name) to another. A `replaced` file that changes meanwhile stays."""
        change = feed_pb2.Rename(
            inode=number,
            from_parent=old[0],
            from_name=old[1],
            to_parent=new[0],
            to_name=new[1],
            replaced_inode=replaced.number if replaced else 0,
            ctime_nanoseconds=self._time_ns,
        )
        expectations = [self.expected_content(replaced)] if replaced and stat.S_ISREG(replaced.mode) else []
        self.add(rename=change, expectations=expectations)
        self.made[new] = number

    def begin_replacing(self, parent: int, name: bytes, replaced: Node) -> bytes:
        """The temporary name under which to create a file that is then renamed over `replaced`.

        Also plans a rename of `replaced` to itself, as a probe: it changes nothing, but if the file may not be replaced
        the owner refuses it, and the create with it (docs/protocol/write-queue.md).
        """
        self.rename(replaced.number, (parent, name), (parent, name), replaced)
        probe = self.changes[-1].operation
        temporary = conflict_name(name, self.writer.own_domain, self._time_ns, probe.id.random, digits=8)
        borg_style = b"%s-%s.tmp" % (name, probe.id.random[:4].hex().encode())
        if has_housekeeping_name((parent, borg_style), lambda _: None):  # append-only allows no other to become `name`
            temporary = borg_style
        probe.ClearField("expectations")  # a changed content would move it to a conflict name
        probe.expectations.add(link=feed_pb2.ExpectedLink(parent=parent, name=temporary))
        return temporary

    def directory(self, names: list[bytes], *, make: bool) -> int:
        """The number of the directory at a path inside the DataStore, made on the way when asked for.

        Raises: Conflict (a file, or another DataStore, stands on the way), NotFound.
        """
        known = self._directories.get(tuple(names))
        if known is not None:
            return known
        number = ROOT_NUMBER
        for depth, name in enumerate(names, 1):
            validate_name(name)
            made = self.made.get((number, name))
            existing = (self.stored_child if make else self.child)(number, name) if made is None else None
            if make and existing is not None and existing.store_id is None:
                path = b"/".join([self.store.path, *names[:depth]])
                raise Conflict(
                    f"{shown_path(path)} only leads to another DataStore, and takes no files yet",
                    f"ask {member_identity(self.store.owner)} to make it a folder: collective mkdir -p {quote(path)}",
                )
            if existing is not None:
                self.same_store(name, existing)
                if not existing.is_directory:
                    raise Conflict(f"{self.shown(names[:depth])} is not a folder")
            elif made is None and not make:
                hint = lookalike_hint(name, partial(self.child, number))
                raise NotFound(f"there is no folder {self.shown(names[:depth])}", hint)
            number = existing.number if existing is not None else made or self.create(number, name, DIRECTORY_MODE)
            self._directories[tuple(names[:depth])] = number
        return number

    def restored_directory(self, names: list[bytes]) -> int:
        """As `directory` with `make`, but a folder that was removed gets its last attributes back."""
        reader, store = self.writer.reader, self.store
        query = "SELECT change FROM gone WHERE store = ? AND inode = ?"
        for depth, name in enumerate(names):
            parent = self.directory(names[:depth], make=True)
            if (parent, name) in self.made or self.child(parent, name) is not None:
                continue
            stood = inodes_at(reader, store, names[: depth + 1])
            for number in sorted(stood, key=lambda one: -(reader.database.value(query, store.store_number, one) or 0)):
                if stat.S_ISDIR((kept := last_attributes(reader, store, number)).mode):
                    made = self.create(parent, name, stat.S_IFDIR | stat.S_IMODE(kept.mode), uid=kept.uid, gid=kept.gid)
                    self.copy_xattrs(located(store, number), made)
                    break
        return self.directory(names, make=True)

    def number_at(self, names: list[bytes]) -> int | None:
        """The file at a path inside the DataStore: there already, or made by this plan."""
        if not names:
            return None
        parent = self.directory(names[:-1], make=False)
        existing = self.child(parent, names[-1])
        return self.made.get((parent, names[-1])) or (existing.number if existing is not None else None)

    def existing(self, path: bytes, names: list[bytes]) -> tuple[int, Node]:
        """(parent, node) at a path that must be there. Raises: NotFound, Conflict."""
        parent = self.directory(names[:-1], make=False)
        node = self.child(parent, names[-1])
        if node is None:
            raise NotFound(f"there is no {shown_path(path)}", lookalike_hint(names[-1], partial(self.child, parent)))
        self.same_store(path, node)
        return parent, node

    def same_store(self, name: bytes, node: Node) -> None:
        """Raises: Conflict when a name leads into another DataStore."""
        if node.store_id != self.store.feed_id:
            raise Conflict(f"{shown_path(name)} leads to another DataStore")

    def destination(self, names: list[bytes], old_name: bytes) -> tuple[int, bytes, Node | None]:
        """(parent, name, existing node). An existing folder receives the moved node under its old name."""
        if not names:
            return ROOT_NUMBER, old_name, self.child(ROOT_NUMBER, old_name)
        validate_name(names[-1])
        parent = self.directory(names[:-1], make=False)
        existing = self.child(parent, names[-1])
        if existing is not None:
            self.same_store(names[-1], existing)
            if existing.is_directory:
                return existing.number, old_name, self.child(existing.number, old_name)
        return parent, names[-1], existing

    def restore_target(self, destination: bytes, owner: str) -> list[bytes]:
        """The names of the path given with `--as`. Raises: NotFound, Conflict (it lies in another DataStore)."""
        store, names = locate(self.writer, destination, owner)
        if store.feed_id != self.store.feed_id:
            raise Conflict("files are restored within their DataStore", "restore them there and copy them")
        return names

    def file_place(self, destination: bytes, names: list[bytes], old_name: bytes) -> list[bytes]:
        """The names of a file that goes to `destination`, which has `names`. With a slash at its end that is a folder,
        and the file keeps its name. Raises: Conflict, NotFound (it is no folder)."""
        if not destination.endswith(b"/"):
            return names
        self.directory(names, make=False)
        return [*names, old_name]

    def not_inside(self, moved: Node, directory: int) -> None:
        """Raises: Conflict when the directory is the moved one or lies below it."""
        ino: int | None = located(self.store, directory)
        for _ in range(MAX_DEPTH):
            if ino is None or not moved.is_directory:
                return
            if ino == moved.ino:
                raise Conflict("a folder cannot go into itself")
            place = self.tree.place_of(ino)
            ino = place[0] if place is not None else None

    def pages(self, directory: Node) -> Iterator[list[tuple[bytes, Node]]]:
        """All of a directory. Raises: Conflict when something in it leads to another DataStore."""
        after = b""
        while page := self.tree.list(directory.ino, after, PAGE_NAMES):
            after = page[-1][0]
            for name, child in page:
                self.same_store(name, child)
            yield page

    def shown(self, names: list[bytes]) -> str:
        return shown_path(b"/".join([self.store.path, *names]))
