"""Whether a change still fits the tree: what its writer expected, and what every change needs.

`find_obstacle` returns the first violation, with the error number that a file system gives for it. The caller of a
compare-and-set change gets that error; all other changes are settled by catalog/commit/conflicts. A name that is
reserved for an operation on its way (docs/protocol/write-queue.md) is an obstacle to all others.
"""

import errno
import stat
from collections.abc import Callable, Container, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum
from types import MappingProxyType

from blake3 import blake3
from google.protobuf.message import Message

from collective.catalog.models import DataStore
from collective.catalog.queries.reader import Reader
from collective.catalog.tree.inode_tables import InodeTables
from collective.catalog.tree.namespace import NUMBER_BITS, NUMBER_MASK
from collective.catalog.tree.operations import (
    MAX_DEPTH,
    RENAME_EXCHANGE,
    RENAME_NO_REPLACE,
    ROOT_NUMBER,
    InodeRow,
    named_places,
)
from collective.wire import feed_pb2

NUMBER_FIELDS: dict[type[Message], tuple[str, ...]] = {  # that hold inode numbers, of changes and expectations
    feed_pb2.Create: ("inode", "parent"),
    feed_pb2.Link: ("inode", "parent"),
    feed_pb2.Unlink: ("inode", "parent"),
    feed_pb2.Rename: ("inode", "from_parent", "to_parent", "replaced_inode"),
    feed_pb2.SetAttributes: ("inode",),
    feed_pb2.SetXattr: ("inode",),
    feed_pb2.SetContent: ("inode",),
    feed_pb2.ExpectedLink: ("inode", "parent"),
    feed_pb2.ExpectedContent: ("inode",),
}
ReservedNames = Mapping[tuple[int, bytes], tuple[str, bytes]]
"""(inode number of the directory, name) -> id of the operation that alone may make it, as (writer, random part)."""

NOTHING_RESERVED: ReservedNames = MappingProxyType({})


def token_of(content: feed_pb2.Content) -> bytes:
    """What an expectation names a content by: its version, or the hash of what lies inline."""
    return content.version_id or blake3(content.inline).digest()


def expectation_of(inode: int, content: feed_pb2.Content) -> feed_pb2.Expectation:
    """That a file has this content."""
    expected = feed_pb2.ExpectedContent(inode=inode, version_id=content.version_id)
    if not content.version_id:
        expected.inline_hash = token_of(content)
    return feed_pb2.Expectation(content=expected)


def content_of(operation: feed_pb2.TreeOperation) -> feed_pb2.Content:
    """What a change brings; empty for one that brings none."""
    return operation.create.content if operation.HasField("create") else operation.set_content.content


def changed_inode(operation: feed_pb2.TreeOperation) -> int:
    """The inode whose content or attributes a change sets; 0 for all other changes."""
    return operation.set_content.inode or operation.set_attributes.inode or operation.set_xattr.inode


class CommitView:
    """A DataStore's committed tree by inode numbers, with what was applied to `tables` for its next entry."""

    def __init__(self, reader: Reader, store: DataStore) -> None:
        self.store = store
        tree = 0 if store.is_deleted else store.store_number  # a deleted one has no folder to write in
        self.tables = InodeTables(reader.database, tree, reader.head(store.feed_id).seq + 1, 0)
        self.node, self.place, self.path = self.tables.find, self.tables.place, self.tables.path
        namespace = reader.tree.committed().namespace
        self._roots = namespace.roots
        self._nested = {  # by folder, the names that lead to DataStores inside this one
            ino & NUMBER_MASK: names
            for ino, names in namespace.children.items()
            if ino >> NUMBER_BITS == store.inode_prefix
        }

    def existing(self, number: int) -> InodeRow:
        """An inode that is known to be there."""
        node = self.node(number)
        assert node is not None
        return node

    def child(self, parent: int, name: bytes) -> InodeRow | None:
        """What stands under a name; a DataStore that stands there inside this one is no part of its tree."""
        number = self.tables.target(parent, name)
        if number is None or name in self._nested.get(parent, ()):
            return None
        return self.node(number)

    def would_hide(self, operation: feed_pb2.TreeOperation) -> bool:
        """Whether a DataStore inside this one has the name that an operation gives, or needs a folder there."""
        place = new_name(operation) if self._nested else None
        if place is None or (ino := self._nested.get(place[0], {}).get(place[1])) is None:
            return False
        if self.tables.target(*place) is not None:  # the rules of the tree judge that
            return False
        moved = self.node(operation.rename.inode)
        return ino in self._roots or not stat.S_ISDIR(moved.mode if moved is not None else operation.create.mode)

    def is_empty(self, number: int) -> bool:
        """Whether a directory has no names, and no DataStore inside."""
        return not self._nested.get(number) and not self.tables.has_names(number)

    def nearest_folder(self, number: int) -> int | None:
        """The directory itself, or the nearest existing one above its last place; the top for an unknown number; None
        when it is no directory."""
        for _ in range(MAX_DEPTH):
            if (node := self.node(number)) is not None:
                return number if node.is_directory else None
            if (place := self.tables.last_place(number)) is None:
                break
            number = place[0]
        return ROOT_NUMBER

    def ancestors(self, number: int) -> Iterator[int]:
        """The directory itself and those above it, up to the root."""
        for _ in range(MAX_DEPTH):
            yield number
            place = self.place(number)
            if place is None:
                return
            number = place[0]


def _token(node: InodeRow) -> bytes:
    return token_of(feed_pb2.Content.FromString(node.content or b""))


def numbers_of(operation: feed_pb2.TreeOperation) -> list[int]:
    """Every inode number that an operation names."""
    return [getattr(one, field) for one, field in number_fields(operation)]


def number_fields(operation: feed_pb2.TreeOperation) -> list[tuple[Message, str]]:
    """Where an operation names inode numbers: (part of it, field)."""
    change = operation.WhichOneof("change")
    named = [getattr(operation, change)] if change is not None else []
    named += [one.link if one.HasField("link") else one.content for one in operation.expectations]
    return [(one, field) for one in named for field in NUMBER_FIELDS.get(type(one), ())]


Knows = Callable[[feed_pb2.TreeOperation, feed_pb2.Expectation], bool]
"""Whether an operation's writer may learn whether an expectation holds."""


class Violation(Enum):
    """What stands in the way."""

    PARENT_GONE = "the folder is gone"
    NAME_TAKEN = "the name was taken meanwhile"
    INODE_GONE = "the file is gone"
    CONTENT_CHANGED = "the file was changed elsewhere meanwhile"
    STALE = "something else stands there now"
    HOPELESS = "it makes no sense there"


@dataclass(frozen=True)
class Obstacle:
    """`errno` and `reason` are for the caller."""

    violation: Violation
    errno: int
    detail: str = ""

    @property
    def reason(self) -> str:
        return self.detail or self.violation.value


def find_obstacle(view: CommitView, operation: feed_pb2.TreeOperation, knows: Knows) -> Obstacle | None:
    """The first thing that keeps an operation from being applied as its writer meant it.

    An expectation about something that the writer may not know always fails, so that guessing reveals nothing.
    """
    match operation.WhichOneof("change"):
        case "create":
            create = operation.create
            found = _target(view, create.parent, create.name)
            if found is None and view.node(create.inode) is not None:
                found = Obstacle(Violation.HOPELESS, errno.EEXIST, "the inode number is in use")
        case "link":
            link = operation.link
            if (node := view.node(link.inode)) is not None and node.is_directory:
                return Obstacle(Violation.HOPELESS, errno.EPERM, "a directory has one name")
            found = _inode(view, link.inode) or _target(view, link.parent, link.name)
        case "unlink":
            found = _unlink(view, operation.unlink)
        case "rename":
            found = _rename(view, operation.rename)
        case "set_content" if (node := view.node(operation.set_content.inode)) and not stat.S_ISREG(node.mode):
            found = Obstacle(Violation.HOPELESS, errno.EISDIR, "only a file has content")
        case "set_content" | "set_attributes" | "set_xattr":
            found = _inode(view, changed_inode(operation))
        case _:
            found = Obstacle(Violation.HOPELESS, errno.EOPNOTSUPP, "a change of a later version")
    if found is None and view.would_hide(operation):
        found = Obstacle(Violation.NAME_TAKEN, errno.EEXIST)
    return found or _unexpected(view, operation, knows)


def find_present_obstacle(
    view: CommitView, operation: feed_pb2.TreeOperation, removal: feed_pb2.TreeOperation | None
) -> Obstacle | None:
    """What would keep a create or link from being applied to the committed tree, after the changes that its writer
    sends first: the `removal` of its name, and the create of a linked file that is unknown."""
    link = operation.link
    if link.inode > ROOT_NUMBER and view.tables.last_place(link.inode) is None:
        operation = feed_pb2.TreeOperation(create=feed_pb2.Create(parent=link.parent, name=link.name))
    obstacle = find_obstacle(view, operation, lambda *_: True)
    if obstacle is None or obstacle.violation is not Violation.NAME_TAKEN or removal is None:
        return obstacle
    return find_obstacle(view, removal, lambda *_: True) if freed_name(removal) == new_name(operation) else obstacle


def _inode(view: CommitView, number: int) -> Obstacle | None:
    return None if view.node(number) is not None else Obstacle(Violation.INODE_GONE, errno.ENOENT)


def _target(view: CommitView, parent: int, name: bytes) -> Obstacle | None:
    """A name that must be free, in a folder that must be there."""
    return _parent(view, parent) or (
        Obstacle(Violation.NAME_TAKEN, errno.EEXIST) if view.child(parent, name) is not None else None
    )


def _parent(view: CommitView, parent: int) -> Obstacle | None:
    folder = view.node(parent)
    if folder is None:
        return Obstacle(Violation.PARENT_GONE, errno.ENOENT)
    if not folder.is_directory:
        return Obstacle(Violation.HOPELESS, errno.ENOTDIR, "a file is no folder")
    return None


def _source(view: CommitView, parent: int, name: bytes, inode: int) -> Obstacle | None:
    node = view.child(parent, name)
    if node is None:
        return Obstacle(Violation.STALE, errno.ENOENT, "it is not there any more")
    return Obstacle(Violation.STALE, errno.ESTALE) if node.number != inode else None


def _unlink(view: CommitView, change: feed_pb2.Unlink) -> Obstacle | None:
    found = _source(view, change.parent, change.name, change.inode)
    if found is None and view.existing(change.inode).is_directory and not view.is_empty(change.inode):
        return Obstacle(Violation.STALE, errno.ENOTEMPTY, "the folder is not empty any more")
    return found


def _rename(view: CommitView, change: feed_pb2.Rename) -> Obstacle | None:
    found = _source(view, change.from_parent, change.from_name, change.inode) or _parent(view, change.to_parent)
    if found is not None:
        return found
    if (change.from_parent, change.from_name) == (change.to_parent, change.to_name):
        return None
    moved, existing = view.existing(change.inode), view.child(change.to_parent, change.to_name)
    if moved.is_directory and change.inode in view.ancestors(change.to_parent):
        return Obstacle(Violation.HOPELESS, errno.EINVAL, "a folder cannot be moved into itself")
    if change.flags & RENAME_EXCHANGE:
        return _exchange(view, change, existing)
    if existing is None or existing.number == moved.number:
        return None
    if change.flags & RENAME_NO_REPLACE or existing.number != change.replaced_inode:
        return Obstacle(Violation.NAME_TAKEN, errno.EEXIST)
    if existing.is_directory != moved.is_directory:
        return Obstacle(Violation.NAME_TAKEN, errno.EISDIR if existing.is_directory else errno.ENOTDIR)
    if existing.is_directory and not view.is_empty(existing.number):
        return Obstacle(Violation.NAME_TAKEN, errno.ENOTEMPTY, "the folder it should replace is not empty")
    return None


def _exchange(view: CommitView, change: feed_pb2.Rename, existing: InodeRow | None) -> Obstacle | None:
    if existing is None:
        return Obstacle(Violation.STALE, errno.ENOENT, "there is nothing to exchange with any more")
    if change.replaced_inode not in (0, existing.number):
        return Obstacle(Violation.STALE, errno.ESTALE)
    if existing.is_directory and existing.number in view.ancestors(change.from_parent):
        return Obstacle(Violation.HOPELESS, errno.EINVAL, "a folder cannot be moved into itself")
    return None


def _unexpected(view: CommitView, operation: feed_pb2.TreeOperation, knows: Knows) -> Obstacle | None:
    """The first explicit expectation that fails. `find_obstacle` has already checked the operation's own names."""
    for expectation in operation.expectations:
        if not knows(operation, expectation):
            return _changed_content(operation, expectation.content.inode)
        if expectation.HasField("link"):
            link = expectation.link
            node = view.child(link.parent, link.name)
            if (node.number if node is not None else 0) == link.inode or _is_free_target(operation, link, node):
                continue
            return Obstacle(Violation.STALE, errno.ESTALE if node is not None else errno.ENOENT)
        if expectation.HasField("content") and (found := _unexpected_content(view, operation, expectation.content)):
            return found
    return None


def _is_free_target(operation: feed_pb2.TreeOperation, link: feed_pb2.ExpectedLink, node: InodeRow | None) -> bool:
    """Whether the expectation is about a rename's target, and that name is free or has one of the rename's two inodes.
    The rename then loses nothing."""
    change = operation.rename
    return (
        operation.HasField("rename")
        and not change.flags & RENAME_EXCHANGE
        and (link.parent, link.name) == (change.to_parent, change.to_name)
        and (node is None or node.number in (change.inode, change.replaced_inode))
    )


def _unexpected_content(
    view: CommitView, operation: feed_pb2.TreeOperation, expected: feed_pb2.ExpectedContent
) -> Obstacle | None:
    node = view.node(expected.inode)
    if node is None or not stat.S_ISREG(node.mode):
        replaced = operation.HasField("rename") and expected.inode == operation.rename.replaced_inode
        return None if replaced else Obstacle(Violation.STALE, errno.ESTALE)
    if _same(node, expected):
        return None
    is_its_own = operation.HasField("set_content") and operation.set_content.inode == expected.inode
    if is_its_own and _token(node) == token_of(operation.set_content.content):
        return None  # another home wrote the very same
    return _changed_content(operation, expected.inode)


def _changed_content(operation: feed_pb2.TreeOperation, inode: int) -> Obstacle:
    if operation.HasField("set_content") and operation.set_content.inode == inode:
        return Obstacle(Violation.CONTENT_CHANGED, errno.ESTALE)
    if operation.HasField("rename") and operation.rename.replaced_inode == inode != 0:
        return Obstacle(Violation.NAME_TAKEN, errno.ESTALE, "the file it should replace was changed meanwhile")
    return Obstacle(Violation.STALE, errno.ESTALE, "the file was changed meanwhile")


def _same(node: InodeRow, expected: feed_pb2.ExpectedContent) -> bool:
    if expected.version_id or not expected.inline_hash:
        return (node.version_id or b"") == expected.version_id
    return node.version_id is None and _token(node) == expected.inline_hash


def new_name(operation: feed_pb2.TreeOperation) -> tuple[int, bytes] | None:
    """(inode number of the directory, name) under which an operation puts something, if it does."""
    places = named_places(operation)
    return places[-1] if places and not operation.HasField("unlink") else None


def freed_name(operation: feed_pb2.TreeOperation) -> tuple[int, bytes] | None:
    """(inode number of the directory, name) that an operation unlinks or renames away, if it does."""
    match operation.WhichOneof("change"):
        case "unlink":
            return operation.unlink.parent, operation.unlink.name
        case "rename" if not operation.rename.flags & RENAME_EXCHANGE:
            source, target = named_places(operation)
            return source if source != target else None
    return None


def find_reservation(
    reserved: ReservedNames, operation: feed_pb2.TreeOperation, done: Container[bytes]
) -> Obstacle | None:
    """An obstacle if the operation's new name is reserved for another operation. `done`: the random ids of the writer's
    earlier changes in this batch, whose reservations have ended."""
    name = new_name(operation)
    holder = reserved.get(name) if name is not None else None
    if holder is None or (holder[0] == operation.id.writer and (holder[1] == operation.id.random or holder[1] in done)):
        return None
    return Obstacle(Violation.NAME_TAKEN, errno.EEXIST, "another program is making that name right now")
