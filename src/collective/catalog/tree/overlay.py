"""A tree with changes on top that its database does not have yet: journalled by a mount, or queued for another member.

`Overlay` answers like its base (the catalogue's `Reader`; inos are those of the joined tree) with the changes applied.
The changes follow the same rules by which signed entries change the tables (catalog/tree/operations), so it shows what
the entries will produce (tested: the same operations through both give the same tree).

An override (of a node, a name, an xattr) holds while an operation that touched it is not settled. When the base has
them all, the override is dropped and the base answers again. So an overlay's size follows the changes under way, never
the library. Each operation costs O(1); in a directory that the overlay made itself the base is not asked. Not
thread-safe.
"""

import builtins
import stat
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial

from collective.catalog.models import NO_CONTENT, DataStore, Node, content_in, folder_entries, path_text
from collective.catalog.tree.namespace import NUMBER_BITS
from collective.catalog.tree.operations import MAX_NUMBER, InodeRow, apply_operation
from collective.catalog.tree.overrides import (
    Contents,
    FreshOverride,
    LowerLayer,
    NameOverride,
    NameOverrides,
    NodeOverride,
    Override,
    OverridesBySeq,
    RetainedInode,
    XattrOverride,
)
from collective.core.errors import NotFound, Refused
from collective.wire import feed_pb2

MAX_GROWN_PAGE = 256  # a listing reads past removed names in growing pages: one by one, 20,000 take 1.5 s


class Overlay:
    """`base` with changes on top. Its `get`, `lookup`, `list`, `content`, `xattrs` raise as the base's do.

    With `read_content`, contents are not kept in memory: it reads the one of an operation, by its seq, and
    returns None once that is settled. The caller then also calls `pack` after each batch of operations.
    """

    def __init__(self, base: LowerLayer, read_content: Callable[[int], Contents | None] | None = None) -> None:
        self._read_content = read_content
        self.base = base  # it may be replaced by a later state of it
        self.nodes: dict[int, NodeOverride] = {}
        self.names: dict[int, NameOverrides] = {}
        self.overridden_xattrs: dict[int, dict[bytes, XattrOverride]] = {}
        self.fresh: dict[int, FreshOverride] = {}
        self.places: dict[int, NameOverride] = {}  # by ino, a name that was given here
        self.kept: dict[int, RetainedInode] = {}
        self.dropped_overrides = 0
        self.refused_stores: set[bytes] = set()  # where some changes stay until a user retries or discards them
        self._touched = OverridesBySeq()  # by operations that are not settled
        self._unpacked: set[NodeOverride] = set()

    def __len__(self) -> int:
        """Operations that changed something and are not settled."""
        return len(self._touched)

    def seqs(self) -> set[int]:
        """Of those operations."""
        return set(self._touched)

    def overrides(self, ino: int) -> bool:
        """Whether an inode is shown as changes that are not settled left it."""
        return ino in self.nodes

    def overrides_name(self, parent_ino: int, name: bytes) -> bool:
        """Whether changes that are not settled decide what stands under a name."""
        return self.name_override(parent_ino, name) is not None

    def name_override(self, parent_ino: int, name: bytes) -> NameOverride | None:
        names = self.names.get(parent_ino)
        return names.by_name.get(name) if names is not None else None

    # ------------------------------------------------------------ changing

    def apply(self, seq: int, store: DataStore, operation: feed_pb2.TreeOperation, time_ns: int) -> str:
        """Apply one operation, under `seq` for `settle`; "" or why it was skipped, in which case nothing changed.

        `time_ns` counts when the operation carries no time of its own.
        """
        state = StoreState(self, store, operation.id.writer)
        reason = apply_operation(state, operation, time_ns)
        if not reason:
            self._touched.add(seq, state.touched)
            for override in state.touched if self._read_content else ():
                if isinstance(override, NodeOverride):
                    self._unpacked.add(override)
                    if isinstance(override.content, Contents) and override.content != NO_CONTENT:
                        override.content = seq
        return reason

    def apply_promised(self, seq: int, store: DataStore, operation: feed_pb2.TreeOperation, time_ns: int) -> str:
        """As `apply`, for a create or link whose name the owner has reserved: it replaces what the base shows there."""
        if not (reason := self.apply(seq, store, operation, time_ns)):
            return ""
        change = operation.link if operation.HasField("link") else operation.create
        state = StoreState(self, store, operation.id.writer)
        is_made = operation.HasField("create") and state.find(change.inode) is not None
        if is_made or state.target(change.parent, change.name) is None:
            return reason
        removal = feed_pb2.TreeOperation(id=operation.id, time_nanoseconds=operation.time_nanoseconds)
        removal.unlink.parent, removal.unlink.name = change.parent, change.name
        trial = Overlay(self)  # `settle` does not undo the removal in overrides that other operations share
        if reason := trial.apply(seq, store, removal, time_ns) or trial.apply(seq, store, operation, time_ns):
            return reason
        if reason := self.apply(seq, store, removal, time_ns) or self.apply(seq, store, operation, time_ns):
            self.settle((seq,))
        return reason

    def pack(self) -> None:
        """Shrink the nodes that changed since the last call."""
        while self._unpacked:
            self._unpacked.pop().pack()

    def settle(self, seqs: Iterable[int]) -> None:
        """The base has these operations now: drop the overrides that no other one needs. Unknown seqs are ignored."""
        for seq in seqs:
            for override in self._touched.pop(seq):
                override.pending -= 1
                if not override.pending:
                    self._forget(override)
                elif isinstance(override, NodeOverride) and override.content == seq:
                    with suppress(NotFound, Refused):
                        self.refresh_content(override.ino)

    def settle_name(self, seq: int, parent: int, name: bytes) -> None:
        """As `settle`, of one name that the operation changed. `parent` is an inode number."""
        for override in self._touched.pop(seq):
            if isinstance(override, NameOverride) and (override.parent % MAX_NUMBER, override.name) == (parent, name):
                override.pending -= 1
                if not override.pending:
                    self._forget(override)
            else:
                self._touched.add(seq, [override])

    def refresh_content(self, ino: int) -> Node | None:
        """Show an overridden file with the base's present content; the override's node. Raises: as the base's `get`."""
        if (override := self.nodes.get(ino)) is None:
            return None
        before = override.node
        if before is None or not stat.S_ISREG(before.mode):
            return before
        node = self.base.get(ino)
        override.content = None
        shown = before._replace(size_bytes=node.size_bytes, version_id=node.version_id, hole_bytes=node.hole_bytes)
        if shown != before:  # else it stays packed
            override.node = shown
        return shown

    def _forget(self, override: Override) -> None:
        self.dropped_overrides += 1
        match override:
            case NodeOverride():
                del self.nodes[override.ino]
            case NameOverride():
                names = self.names[override.parent]
                names.drop(override.name)
                if not names.by_name:
                    del self.names[override.parent]
                if self.places.get(override.child) is override:
                    del self.places[override.child]
            case XattrOverride():
                xattrs = self.overridden_xattrs[override.ino]
                del xattrs[override.name]
                if not xattrs:
                    del self.overridden_xattrs[override.ino]
            case FreshOverride():
                del self.fresh[override.ino]

    # ------------------------------------------------------------ open files

    def keep(self, ino: int, *, anew: bool = False) -> None:
        """Keep an inode gettable (with link count 0) when its last name goes: a program has it open.

        A second call does nothing, unless `anew`; the caller counts handles. Raises: NotFound.
        """
        if anew or ino not in self.kept:
            node = self.get(ino)
            content = self.content(node) if stat.S_ISREG(node.mode) else None
            self.kept[ino] = RetainedInode(node, content, dict(self.xattrs(ino)))

    def drop(self, ino: int) -> None:
        """No program has it open any more."""
        self.kept.pop(ino, None)

    def amend(self, ino: int, **fields: int) -> None:
        """Change fields of a kept node without a name: no other process will ever see it. Raises: NotFound."""
        node = self.get(ino)
        if node.link_count:
            raise NotFound("that file still has a name")
        self.kept[ino].node = node._replace(**fields)  # type: ignore[arg-type]  # names of Node's integer fields

    def amend_xattr(self, ino: int, name: bytes, value: bytes | None) -> None:
        """As `amend`, of an extended attribute; None takes it away."""
        if self.get(ino).link_count:
            raise NotFound("that file still has a name")
        if value is None:
            self.kept[ino].xattrs.pop(name, None)
        else:
            self.kept[ino].xattrs[name] = value

    # ------------------------------------------------------------ reading

    def _orphan(self, ino: int) -> Node:
        kept = self.kept.get(ino)
        if kept is None:
            raise NotFound("there is no such file any more")
        if kept.node.link_count:
            kept.node = kept.node.without_name()
        return kept.node

    def get(self, ino: int) -> Node:
        override = self.nodes.get(ino)
        if override is not None:
            return self._present(override) or self.relinked_in_base(ino) or self._orphan(ino)
        try:
            node = self.base.get(ino)
        except NotFound:
            return self._orphan(ino)
        if ino in self.kept:
            self.kept[ino].node = node
        return node

    def _present(self, override: NodeOverride) -> Node | None:
        """The overridden node. If its content is the base's, so is its size: others may have written to the file
        since."""
        if override.content is None:
            with suppress(NotFound, Refused):
                node = self.refresh_content(override.ino)
                if node and node.store_id in self.refused_stores and node.is_directory:
                    return self._with_later_dates(node)
                return node
        return override.node

    def _with_later_dates(self, folder: Node) -> Node:
        """Scanners skip a folder whose date stays, so a refused change must not hide the dates of later commits."""
        base = folder if folder.ino in self.fresh else self.base.get(folder.ino)
        is_later = base.ctime_ns > folder.ctime_ns
        return folder._replace(mtime_ns=base.mtime_ns, ctime_ns=base.ctime_ns) if is_later else folder

    def relinked_in_base(self, ino: int) -> Node | None:
        """The base's node of an inode that was removed here, if the base has since given it another name."""
        if not self.places_of(ino):
            return None
        try:
            return self.base.get(ino)
        except NotFound:
            return None

    def _check_not_removed(self, ino: int) -> None:
        override = self.nodes.get(ino)
        if override is not None and override.node is None and self.relinked_in_base(ino) is None:
            raise NotFound("there is no such file any more")

    def lookup(self, parent_ino: int, name: bytes) -> Node:
        override = self.name_override(parent_ino, name)
        if override is None and parent_ino not in self.fresh:
            node = self.base.lookup(parent_ino, name)
            return self.get(node.ino) if node.ino in self.nodes else node
        if override is None or not override.child:
            raise NotFound(f"there is no {path_text(name)}")
        return self.get(override.child)

    def list(self, ino: int, after: bytes = b"", limit: int = 1000) -> list[tuple[bytes, Node]]:
        """A page of a directory: names above `after` in byte order; fewer than `limit` means the end."""
        names = self.names.get(ino)
        found: list[tuple[bytes, Node]] = []
        page_size = limit
        while len(found) < limit:
            page = [] if ino in self.fresh else self.base.list(ino, after, page_size)
            last = page[-1][0] if len(page) >= page_size else None
            found += self._merged(page, names, after, last, limit)
            if last is None:
                break
            after = last
            page_size = max(limit, min(2 * page_size, MAX_GROWN_PAGE))
        return found[:limit]

    def _merged(
        self,
        page: Sequence[tuple[bytes, Node]],
        names: NameOverrides | None,
        after: bytes,
        last: bytes | None,
        limit: int,
    ) -> builtins.list[tuple[bytes, Node]]:
        """What a page of the base shows with the names above `after` and up to `last` that were changed here.

        Of those that were given here the first `limit`: no more can come into the page.
        """
        overridden = names.by_name if names is not None else {}
        merged = [(name, self._shown(node)) for name, node in page if name not in overridden]
        added = 0
        for name in names.between(after, last) if names is not None else ():
            if added == limit:
                break
            if child := overridden[name].child:
                try:
                    merged.append((name, self.get(child)))
                    added += 1
                except NotFound:
                    continue  # another home removed meanwhile what was renamed or linked here
        if added:
            merged.sort(key=lambda pair: pair[0])
        return merged

    def _shown(self, node: Node) -> Node:
        override = self.nodes.get(node.ino)
        return (self._present(override) or node) if override is not None else node

    def content(self, node: Node) -> Contents:
        override = self.nodes.get(node.ino)
        content = override.content if override is not None else None
        if isinstance(content, int):
            content = self._read_content(content) if self._read_content else None
        if content is not None:
            return content
        kept = self.kept.get(node.ino)
        try:
            self._check_not_removed(node.ino)
            content = self.base.content(node)
        except NotFound:
            if kept is None or kept.content is None:
                raise
            return kept.content
        if kept is not None:
            kept.content = content
        return content

    def xattrs(self, ino: int) -> Mapping[bytes, bytes]:
        try:
            self._check_not_removed(ino)
            shown = {} if ino in self.fresh else dict(self.base.xattrs(ino))
        except NotFound:
            self._orphan(ino)  # raises when it is not open either
            return self.kept[ino].xattrs
        for name, change in self.overridden_xattrs.get(ino, {}).items():
            if change.value is None:
                shown.pop(name, None)
            else:
                shown[name] = change.value
        return shown

    def place_of(self, ino: int) -> tuple[int, bytes] | None:
        """(ino of the directory, name) of an inode, one of them; None of a DataStore's root and of what is gone."""
        given = self.places.get(ino)
        return (given.parent, given.name) if given is not None else self.base.place_of(ino)

    def places_of(self, ino: int) -> Sequence[tuple[int, bytes]]:
        """The base's places of an inode that were not changed here, and the last one that was given here."""
        places = [place for place in self.base.places_of(ino) if not self.overrides_name(*place)]
        given = self.places.get(ino)
        return places if given is None else [*places, (given.parent, given.name)]


class StoreState:
    """One DataStore of an overlay, as the rules of the tree see it; notes what an operation touched."""

    def __init__(self, overlay: Overlay, store: DataStore, writer: str) -> None:
        self._overlay = overlay
        self._store = store
        self._writer = writer
        self._prefix = store.inode_prefix << NUMBER_BITS  # with a number, an ino
        self.touched: list[Override] = []

    def _touch(self, override: Override) -> None:
        if override not in self.touched:  # a handful at most
            self.touched.append(override)
            override.pending += 1

    # ------------------------------------------------------------ what the rules ask

    def find(self, number: int) -> Node | None:
        if not 0 < number < MAX_NUMBER:
            return None
        ino = self._prefix | number
        override = self._overlay.nodes.get(ino)
        if override is not None:
            return override.node or self._overlay.relinked_in_base(ino)
        try:
            return self._overlay.base.get(ino)
        except NotFound:
            return None

    def target(self, parent: int, name: bytes) -> int | None:
        if not 0 < parent < MAX_NUMBER:
            return None
        ino = self._prefix | parent
        override = self._overlay.name_override(ino, name)
        if override is not None:
            return override.child & (MAX_NUMBER - 1) or None
        if ino in self._overlay.fresh:
            return None
        try:
            node = self._overlay.base.lookup(ino, name)
        except NotFound:
            return None
        # a DataStore inside another is no name of the outer one's tree
        return node.number if node.store_id == self._store.feed_id else None

    def parent_of(self, directory: int) -> int | None:
        place = self._overlay.place_of(self._prefix | directory)
        return place[0] & (MAX_NUMBER - 1) if place is not None else None

    def has_names(self, directory: int) -> bool:
        entries = folder_entries(partial(self._overlay.list, limit=64), self._prefix | directory)
        return any(node.store_id == self._store.feed_id for _, node in entries)

    # ------------------------------------------------------------ what the rules change

    def _override(self, number: int) -> NodeOverride:
        """Of an inode that is there."""
        ino = self._prefix | number
        override = self._overlay.nodes.get(ino)
        if override is None:
            override = self._overlay.nodes[ino] = NodeOverride(ino=ino, _node=self.find(number))
        elif override.node is None:
            override.node = self._overlay.relinked_in_base(ino)
        self._touch(override)
        return override

    def insert(self, row: InodeRow, content: feed_pb2.Content) -> None:
        ino = self._prefix | row.number
        override = self._overlay.nodes.setdefault(ino, NodeOverride(ino=ino))
        self._touch(override)
        override.content = content_in(self._store.feed_id, content)
        override.node = Node(
            ino=ino,
            mode=row.mode,
            uid=row.uid,
            gid=row.gid,
            size_bytes=content.size_bytes,
            mtime_ns=row.mtime_ns,
            ctime_ns=row.ctime_ns,
            atime_ns=row.atime_ns,
            link_count=row.link_count,
            symlink_target=row.symlink_target,
            store_id=self._store.feed_id,
            number=row.number,
            owner=self._store.owner,
            version_id=content.version_id or None,
            rdev=row.rdev,
            creator=self._writer,
            hole_bytes=content.hole_bytes,
        )
        fresh = self._overlay.fresh.setdefault(ino, FreshOverride(ino=ino))
        self._touch(fresh)

    def update(self, number: int, changes: dict[str, int]) -> None:
        override = self._override(number)
        if (node := override.node) is not None:
            override.node = node._replace(**changes)  # type: ignore[arg-type]  # columns are fields of Node

    def replace_content(self, number: int, content: feed_pb2.Content, *, provisional: bool) -> None:
        override = self._override(number)
        override.content = content_in(self._store.feed_id, content)
        assert override.node is not None
        override.node = override.node._replace(
            size_bytes=content.size_bytes, version_id=content.version_id or None, hole_bytes=content.hole_bytes
        )

    def remove(self, number: int, parent: int, name: bytes) -> None:
        ino = self._prefix | number
        if ino in self._overlay.kept:
            self._overlay.keep(ino, anew=True)
        override = self._override(number)
        override.node = override.content = None
        self._overlay.places.pop(ino, None)
        for change in self._overlay.overridden_xattrs.get(ino, {}).values():
            change.value = None
            self._touch(change)

    def add_name(self, parent: int, name: bytes, number: int) -> None:
        override = self._name(parent, name)
        override.child = self._shared_ino(number)
        self._overlay.places[override.child] = override

    def drop_name(self, parent: int, name: bytes) -> None:
        override = self._name(parent, name)
        if self._overlay.places.get(override.child) is override:
            del self._overlay.places[override.child]
        override.child = 0

    def _shared_ino(self, number: int) -> int:
        """The integer that the inode's override has already: another takes 32 bytes for each name."""
        override = self._overlay.nodes.get(ino := self._prefix | number)
        return override.ino if override else ino

    def _name(self, parent: int, name: bytes) -> NameOverride:
        ino = self._prefix | parent
        names = self._overlay.names.get(ino)
        if names is None:
            names = self._overlay.names[ino] = NameOverrides()
        override = names.by_name.get(name)
        if override is None:
            override = NameOverride(parent=self._shared_ino(parent), name=name)
            names.add(override)
        self._touch(override)
        return override

    def set_xattr(self, number: int, name: bytes, value: bytes | None) -> None:
        ino = self._prefix | number
        xattrs = self._overlay.overridden_xattrs.setdefault(ino, {})
        override = xattrs.setdefault(name, XattrOverride(ino=ino, name=name))
        override.value = value
        self._touch(override)

    def forget(self, number: int, up_to_change: int) -> None:
        """Earlier contents show in no overlay."""
