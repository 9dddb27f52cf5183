"""What an operation changes in a tree: one set of rules, for the tables of the catalogue and for every view of it.

`apply_operation` is total and deterministic: an operation that is not possible in the present tree is skipped with a
reason, at every member alike, and then changes nothing. A tree is anything with the methods of `TreeState`: the tables
(catalog/tree/inode_tables), where signed entries are applied, and the view of a mount or of queued changes
(catalog/tree/overlay), which shows the result before the entry arrives. Laws (tested): the tree rebuilt from the feed
equals the live one; applying a prefix again changes nothing; a view and the tables agree on every operation.
"""

import stat
from dataclasses import dataclass
from typing import Protocol

from collective.catalog.models import Node
from collective.core.address import validate_name
from collective.core.errors import Refused
from collective.core.layout import INLINE_LIMIT_BYTES
from collective.wire import feed_pb2

ROOT_NUMBER = 1
LATER_VERSION = "an operation of a later version"  # also what older versions noted of it
RENAME_NO_REPLACE = 1
RENAME_EXCHANGE = 2
MAX_DEPTH = 1024  # no path is deeper; also what a walk to the root may take
MAX_XATTR_BYTES = 65_536
MAX_TARGET_BYTES = 4095  # of a symbolic link
MAX_NUMBER = 1 << 40  # inode numbers share st_ino with 24 bits of prefix
_KINDS = (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK, stat.S_IFIFO, stat.S_IFSOCK, stat.S_IFCHR, stat.S_IFBLK)


def named_places(operation: feed_pb2.TreeOperation) -> list[tuple[int, bytes]]:
    """(parent, name) of the names that a change takes or gives, in that order."""
    match operation.WhichOneof("change"):
        case "create" | "link" | "unlink" as kind:
            change = getattr(operation, kind)
            return [(change.parent, change.name)]
        case "rename":
            rename = operation.rename
            return [(rename.from_parent, rename.from_name), (rename.to_parent, rename.to_name)]
    return []


class _SkipError(Exception):
    """The operation makes no sense here; the reason."""


@dataclass(slots=True)
class InodeRow:
    """A row of `inodes`, without its tree. `provisional`: users will not want its content back once it is replaced."""

    number: int
    mode: int
    uid: int
    gid: int
    rdev: int
    link_count: int
    mtime_ns: int
    ctime_ns: int
    atime_ns: int
    symlink_target: bytes | None
    provisional: bool
    # the tables set these for a new inode
    size_bytes: int = 0
    version_id: bytes | None = None
    content: bytes | None = None
    creator: str = ""
    content_change: int = 0
    content_actor: str = ""

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)


Inode = InodeRow | Node  # of the tables, which change it in place, or of an overlay


class TreeState(Protocol):
    """One DataStore's tree, by inode numbers. A rule makes all its checks before its first change."""

    def find(self, number: int) -> Inode | None: ...
    def target(self, parent: int, name: bytes) -> int | None:
        """The inode under a name."""
        ...

    def parent_of(self, directory: int) -> int | None: ...
    def has_names(self, directory: int) -> bool: ...
    def insert(self, row: InodeRow, content: feed_pb2.Content) -> None:
        """`content` has only a size, unless it is a file's."""

    def update(self, number: int, changes: dict[str, int]) -> None:
        """Set columns: mode, uid, gid, link_count, mtime_ns, ctime_ns, atime_ns."""
        ...

    def replace_content(self, number: int, content: feed_pb2.Content, *, provisional: bool) -> None: ...
    def remove(self, number: int, parent: int, name: bytes) -> None:
        """The inode's last name, (parent, name), is gone."""
        ...

    def add_name(self, parent: int, name: bytes, number: int) -> None:
        """Also in place of what stands there."""
        ...

    def drop_name(self, parent: int, name: bytes) -> None: ...
    def set_xattr(self, number: int, name: bytes, value: bytes | None) -> None: ...
    def forget(self, number: int, up_to_change: int) -> None:
        """Earlier contents of the inode that ended by then are gone."""
        ...


def apply_operation(tree: TreeState, operation: feed_pb2.TreeOperation, time_ns: int) -> str:
    """Apply one operation; "" or the reason why it was skipped.

    `time_ns` is the entry's wall time, for operations that carry none of their own.
    """
    if (kind := operation.WhichOneof("change")) is None:
        return LATER_VERSION
    rule = getattr(_Rules(tree, operation.time_nanoseconds or time_ns), kind)
    try:
        rule(getattr(operation, kind))
    except (_SkipError, Refused) as error:
        return str(error)
    return ""


class _Rules:
    """One method for each kind of change, named as its field in `TreeOperation`."""

    def __init__(self, tree: TreeState, time_ns: int) -> None:
        self._tree = tree
        self._time_ns = time_ns

    # ------------------------------------------------------------ operations

    def create(self, change: feed_pb2.Create) -> None:
        self._free_name(change.parent, change.name)
        if not ROOT_NUMBER < change.inode < MAX_NUMBER or self._tree.find(change.inode) is not None:
            raise _SkipError("the inode number is taken")
        kind = stat.S_IFMT(change.mode)
        if kind not in _KINDS:
            raise _SkipError("an unknown kind of file")
        directory = kind == stat.S_IFDIR
        target = change.symlink_target if kind == stat.S_IFLNK else None
        is_file = kind == stat.S_IFREG
        mtime_ns = change.mtime_nanoseconds if change.HasField("mtime_nanoseconds") else self._time_ns
        content = _checked(change.content) if is_file else feed_pb2.Content(size_bytes=len(target or b""))
        row = InodeRow(
            number=change.inode,
            mode=change.mode,
            uid=change.uid,
            gid=change.gid,
            rdev=bounded(change.rdev),
            link_count=2 if directory else 1,
            mtime_ns=mtime_ns,
            # a content that came after the name is the later change
            ctime_ns=max(self._time_ns, mtime_ns) if change.content.size_bytes else self._time_ns,
            atime_ns=mtime_ns,
            symlink_target=target,
            # a file made empty and filled afterwards: users do not want the empty one back
            provisional=not (is_file and change.HasField("content")),
        )
        self._tree.insert(row, content)
        self._tree.add_name(change.parent, change.name, change.inode)
        self._touch(change.parent, self._time_ns, subfolders=int(directory))

    def link(self, change: feed_pb2.Link) -> None:
        inode = self._get(change.inode)
        if inode.is_directory:
            raise _SkipError("a directory has one name")
        self._free_name(change.parent, change.name)
        self._tree.add_name(change.parent, change.name, change.inode)
        self._touch(change.parent, change.mtime_nanoseconds or self._time_ns)
        self._tree.update(change.inode, {"link_count": inode.link_count + 1, "ctime_ns": self._time_ns})

    def unlink(self, change: feed_pb2.Unlink) -> None:
        number, inode = self._linked(change.parent, change.name)
        if change.inode not in (0, number):
            raise _SkipError("another file stands under the name")
        self._get(change.parent)
        self._remove_name(change.parent, change.name, number, inode)
        self._touch(change.parent, change.mtime_nanoseconds or self._time_ns, -int(inode.is_directory))

    def rename(self, change: feed_pb2.Rename) -> None:
        old, new = (change.from_parent, change.from_name), (change.to_parent, change.to_name)
        number, inode = self._linked(*old)
        if number != change.inode:
            raise _SkipError("another file stands under the old name")
        self._directory(change.from_parent)
        self._directory(change.to_parent)
        validate_name(change.to_name)
        if old == new:
            return
        if inode.is_directory:
            self._not_below(change.to_parent, number)
        existing = self._tree.target(*new)
        if change.flags & RENAME_EXCHANGE:
            if existing is None:
                raise _SkipError("there is nothing to exchange with")
            if (other := self._get(existing)).is_directory:
                self._not_below(change.from_parent, existing)
            self._tree.add_name(*new, number)
            self._tree.add_name(*old, existing)
            self._renamed(change, [number, existing], inode.is_directory - other.is_directory, 0)
            return
        if existing == number:
            return  # two names of one file: rename(2) leaves both as they are
        if existing is not None:
            if change.flags & RENAME_NO_REPLACE or change.replaced_inode != existing:
                raise _SkipError("something stands under the new name")
            if (replaced := self._get(existing)).is_directory != inode.is_directory:
                raise _SkipError("a directory and a file do not replace each other")
            self._remove_name(*new, existing, replaced)
        self._tree.drop_name(*old)
        self._tree.add_name(*new, number)
        self._renamed(change, [number], int(inode.is_directory), int(inode.is_directory and existing is not None))

    def _renamed(self, change: feed_pb2.Rename, numbers: list[int], moved: int, replaced: int) -> None:
        """Set the times of the inodes and both folders, after `moved` sub-folders went over and `replaced` vanished."""
        for number in numbers if change.ctime_nanoseconds else ():
            self._tree.update(number, {"ctime_ns": change.ctime_nanoseconds})
        time_ns = change.mtime_nanoseconds or self._time_ns
        self._touch(change.from_parent, time_ns, -moved)
        self._touch(change.to_parent, time_ns, moved - replaced)

    def set_attributes(self, change: feed_pb2.SetAttributes) -> None:
        inode = self._get(change.inode)
        values: dict[str, int] = {"ctime_ns": change.ctime_nanoseconds or self._time_ns}
        if change.HasField("mode"):
            values["mode"] = stat.S_IFMT(inode.mode) | stat.S_IMODE(change.mode)
        for field, column in (
            ("uid", "uid"),
            ("gid", "gid"),
            ("mtime_nanoseconds", "mtime_ns"),
            ("atime_nanoseconds", "atime_ns"),
        ):
            if change.HasField(field):  # type: ignore[arg-type]  # the fields named in this table
                values[column] = getattr(change, field)
        self._tree.update(change.inode, values)

    def set_xattr(self, change: feed_pb2.SetXattr) -> None:
        self._get(change.inode)
        if not 0 < len(change.name) <= 255 or len(change.value) > MAX_XATTR_BYTES:
            raise _SkipError("an extended attribute's name or value is too long")
        self._tree.set_xattr(change.inode, change.name, None if change.removed else change.value)
        self._tree.update(change.inode, {"ctime_ns": change.ctime_nanoseconds or self._time_ns})

    def set_content(self, change: feed_pb2.SetContent) -> None:
        if not stat.S_ISREG(self._get(change.inode).mode):
            raise _SkipError("only a file has content")
        self._tree.replace_content(change.inode, _checked(change.content), provisional=change.provisional)
        mtime_ns = change.mtime_nanoseconds if change.HasField("mtime_nanoseconds") else self._time_ns
        self._tree.update(change.inode, {"mtime_ns": mtime_ns, "ctime_ns": self._time_ns})

    def forget(self, change: feed_pb2.Forget) -> None:
        if len(change.inodes) != len(change.up_to_changes):
            raise _SkipError("there are not as many changes as inodes")
        for number, up_to_change in zip(change.inodes, change.up_to_changes, strict=True):
            self._tree.forget(number, up_to_change)

    # ------------------------------------------------------------ parts

    def _get(self, number: int) -> Inode:
        inode = self._tree.find(number)
        if inode is None:
            raise _SkipError("there is no such inode")
        return inode

    def _directory(self, number: int) -> None:
        if not self._get(number).is_directory:
            raise _SkipError("the parent is not a directory")

    def _linked(self, parent: int, name: bytes) -> tuple[int, Inode]:
        target = self._tree.target(parent, name)
        if target is None:
            raise _SkipError("there is no such name")
        return target, self._get(target)

    def _free_name(self, parent: int, name: bytes) -> None:
        validate_name(name)
        self._directory(parent)
        if self._tree.target(parent, name) is not None:
            raise _SkipError("the name is taken")

    def _not_below(self, directory: int, ancestor: int) -> None:
        """That `directory` neither is `ancestor` nor lies below it."""
        number: int | None = directory
        for _ in range(MAX_DEPTH):
            if number == ancestor:
                raise _SkipError("a directory cannot be moved below itself")
            if number is None or number == ROOT_NUMBER:
                return
            number = self._tree.parent_of(number)
        raise _SkipError("the path is too deep")

    def _remove_name(self, parent: int, name: bytes, number: int, inode: Inode) -> None:
        """Take a name away; the inode goes with its last one. A directory must be empty."""
        if inode.is_directory and self._tree.has_names(number):
            raise _SkipError("the directory is not empty")
        self._tree.drop_name(parent, name)
        if inode.is_directory or inode.link_count <= 1:
            self._tree.remove(number, parent, name)
        else:
            self._tree.update(number, {"link_count": inode.link_count - 1, "ctime_ns": self._time_ns})

    def _touch(self, directory: int, time_ns: int, subfolders: int = 0) -> None:
        """A name in the directory changed, and with it so many sub-folders came or went."""
        changes = {"mtime_ns": time_ns, "ctime_ns": time_ns}
        if subfolders:
            changes["link_count"] = self._get(directory).link_count + subfolders
        self._tree.update(directory, changes)


def bounded(number: int) -> int:
    """The number as SQLite, which holds 63 bits, can take it; a larger one becomes -1 and names nothing."""
    return number if number < 1 << 63 else -1


def _checked(content: feed_pb2.Content) -> feed_pb2.Content:
    if content.version_id:
        if content.size_bytes >= 1 << 62:
            raise _SkipError("a size beyond all bounds")
        return content
    if len(content.inline) > INLINE_LIMIT_BYTES or len(content.inline) != content.size_bytes:
        raise _SkipError("inline content of a wrong size")
    return content if content.inline else feed_pb2.Content()
