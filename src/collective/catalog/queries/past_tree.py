"""The tree of DataStores as it was at an earlier time, as far as contents are kept.

What is there now, without what came later; with what was removed since, and each file with the content that it had.
Undoing later entries gives the names of that time (`past_names`). Without them, what was renamed stands under its
last name, and a folder that was made later shows if something of that time was moved into it.
"""

import builtins
import json
import math
import stat
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress

from collective.catalog.models import DataStore, Inline, Node, VersionReference, content_in, earlier_content, path_text
from collective.catalog.permissions import path_covers
from collective.catalog.queries.committed_tree import CommittedTree
from collective.catalog.queries.feed_times import place_to_show
from collective.catalog.queries.joined_tree import JoinedTree
from collective.catalog.queries.past_names import PastNames
from collective.catalog.queries.reader import Reader
from collective.catalog.tree.inode_tables import CHANGES_PER_SEQ
from collective.catalog.tree.namespace import NUMBER_BITS, NUMBER_MASK, located
from collective.catalog.tree.operations import ROOT_NUMBER
from collective.core.errors import NotFound
from collective.core.printable import quote
from collective.core.sizes import format_count
from collective.wire import feed_pb2

FOLDER_MODE = stat.S_IFDIR | 0o755  # of folders removed before their attributes were kept
FILE_MODE = stat.S_IFREG | 0o644
LATER_NAMES = "that path is newer: this is what was renamed or moved there, as it was at that time"
UNKNOWN_NAMES = "has changed much since: renamed files have their latest names, and removed hard links are missing"
FORGOTTEN = "has lost removed or overwritten files for good since: some of what was there may be missing"
NOT_KEPT = "the content of that time is not kept, as when a file was new and empty, or open for writing"
_GONE_FROM = "FROM gone INDEXED BY gone_by_name WHERE store = ? AND parent = ?"
# The steps of a recursive `below(n)` in the tree ?1: what stands in these folders, and what was removed from them.
AND_BELOW = (
    "UNION SELECT inode FROM below CROSS JOIN links ON store = ?1 AND parent = n"
    " UNION SELECT inode FROM below CROSS JOIN gone INDEXED BY gone_by_name ON store = ?1 AND parent = n"
)
KINDS = (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK)
_Row = tuple[feed_pb2.Content, int, int]  # (content, size, mtime)
_FOLDER_ROW = feed_pb2.Content(removed=feed_pb2.InodeAttributes(mode=FOLDER_MODE)), 0, 0


class PastTree:
    """What `resolve`, `list`, `content` and `xattrs` of a reader answered at a time, in nanoseconds since 1970.

    `now` in seconds since 1970 tells which dates are surely wrong. `store_id` and `last_change` instead of a time: one
    DataStore as that change left it.
    """

    def __init__(
        self, reader: Reader, at_ns: int, now: float = math.inf, *, store_id: bytes = b"", last_change: int = 0
    ) -> None:
        self._reader = reader
        self._at_ns, self._now_ns = at_ns, now * 1e9
        self._is_one_store = bool(store_id)
        self._last_changes = {store_id: last_change} if store_id else {}  # by DataStore
        self._past_names: dict[bytes, PastNames] = {}  # by DataStore
        self._parents: dict[int, int] = {}  # by ino: where each folder was last listed
        self.doubts: builtins.list[str] = []  # why the answers so far may differ from what was there
        self.gaps: dict[bytes, str] = {}  # by DataStore: why they may lack files
        self.left_out: set[tuple[int, bytes]] = set()  # (folder's ino, name) of files whose content then is not kept

    @property
    def notes(self) -> builtins.list[str]:
        """For the user, about the answers so far."""
        notes = [*self.doubts, *self.gaps.values()]
        if self.left_out:
            files, name = format_count(len(self.left_out), "file"), path_text(min(self.left_out)[1])
            notes.append(f"{files} left out, such as {name}: {NOT_KEPT}")
        return notes

    def resolve(self, path: bytes, owner: str | None = None) -> Node:
        """A path that only later renames have made is accepted, with a note. Raises: NotFound, Refused."""
        try:
            store, rest = self._reader.tree.datastore_at(path, owner)
        except NotFound:
            return self._reader.tree.resolve(path, owner)  # a folder that leads to DataStores
        top = self._reader.tree.resolve(store.path, store.owner)
        if self._last_change(store) < CHANGES_PER_SEQ:  # before its first entry
            hint = former_folder_hint(self._reader, store, rest)
            raise NotFound(f"there was no {'DataStore ' if hint else ''}{path_text(store.path)} at that time", hint)
        with self._one_state():
            names = self._names(store)
            if node := self._below(store, top, rest, names):
                return node
            if node := self._below(store, top, rest, names, PastNames()):
                self.doubts.append(LATER_NAMES)
                return node
        raise NotFound(f"there was no {path_text(path)} at that time", "; ".join(self.notes))

    def list(self, ino: int, after: bytes = b"", limit: int = 1000) -> builtins.list[tuple[bytes, Node]]:
        """A page of a folder: names above `after` in byte order. Raises: NotFound, Refused."""
        if (store := _store_of(self._reader, ino)) is None:
            return self._reader.tree.list(ino, after, limit)
        with self._one_state():
            return self._page(store, ino, after, limit)

    def _page(self, store: DataStore, ino: int, after: bytes, limit: int) -> builtins.list[tuple[bytes, Node]]:
        folder, names = ino & NUMBER_MASK, self._names(store)
        if folder in names.later_folders:  # reached by a later path
            names = PastNames()
        query = f"SELECT DISTINCT name {_GONE_FROM} AND name > ? ORDER BY name LIMIT ?"
        found: dict[bytes, Node] = {}
        while len(found) < limit:
            existing = dict(self._present.list(ino, after, limit))
            gone = self._reader.database.column(query, store.store_number, folder, after, limit)
            lost = names.lost_after(folder, after, limit)
            if not (pages := [page for page in (existing, gone, lost) if page]):
                break
            after = min(map(max, pages))  # up to here all are complete
            found |= self._as_then(store, folder, existing, min(map(min, pages)), after, names)
            found |= self._lost(store, folder, (name for name in lost if name <= after), names)
            found = self._without_cycles(ino, found)
            for name, node in () if self._is_one_store else existing.items():
                if node.is_directory and name <= after and (name not in found or found[name].ino != node.ino):
                    self._note_datastores(store, ino, name)
        return sorted(found.items())[:limit]

    def _without_cycles(self, ino: int, found: dict[bytes, Node]) -> dict[bytes, Node]:
        """Undoing a rename whose target had moved away can put a folder below itself."""
        above = [ino]
        while parent := self._parents.get(above[-1]):
            above.append(parent)
        found = {name: node for name, node in found.items() if node.ino not in above}
        self._parents |= {node.ino: ino for node in found.values() if node.is_directory}
        return found

    def _note_datastores(self, store: DataStore, ino: int, name: bytes) -> None:
        """Add a note for each DataStore at or below a name that was another folder then, or none: DataStores are found
        only by their present paths."""
        tree = self._reader.tree.committed()
        path = b"/".join([tree.shown_path(store), *tree.last_names(store, ino & NUMBER_MASK), name])
        for inner in tree.namespace.roots.values():
            if path_covers(path, shown := tree.shown_path(inner)) and self._last_change(inner) >= CHANGES_PER_SEQ:
                note = f"the DataStore {path_text(shown)} may be left out: ask for it by that path"
                if note not in self.doubts:
                    self.doubts.append(note)

    def content(self, node: Node) -> Inline | VersionReference:
        """Where the file's content of that time is. Raises: NotFound (given up since)."""
        if (store := _store_of(self._reader, node.ino)) is not None:
            last = self._last_change(store)
            # first: a content moves from there to the history
            query = "SELECT content FROM inodes WHERE store = ? AND number = ? AND content_change <= ?"
            if row := self._reader.database.row(query, store.store_number, node.number, last):
                return content_in(store.feed_id, earlier_content(row[0]))
            if then := self._row_then(store, node.number, last):
                return content_in(store.feed_id, then[0])
        raise NotFound("its content of that time is not kept any more")

    def xattrs(self, ino: int) -> dict[bytes, bytes]:
        """As `last_xattrs`."""
        return last_xattrs(self._reader, ino)

    def as_removed(self, store: DataStore, number: int, change: int) -> tuple[Node, feed_pb2.Content | None] | None:
        """An inode as `change` removed it, whatever this tree's time, and a file's content; None: it is not kept."""
        then = self._row_then(store, number, change - 1)
        if then is None and not had_children(self._reader, store, number):
            return None
        node = self._removed_node(store, number, then or _FOLDER_ROW)
        return node, then and content_in(store.feed_id, then[0]).to_content()

    # ------------------------------------------------------------ one folder

    @property
    def _present(self) -> JoinedTree | CommittedTree:
        """A restore must not bring back what a queued change has moved."""
        return self._reader.tree if self._is_one_store else self._reader.tree.committed()

    def _one_state(self) -> AbstractContextManager[None]:
        """Names and tables must match. Not for a restore: threads share the view of queued changes that it reads."""
        return nullcontext() if self._is_one_store else self._reader.database.read_transaction()

    def _below(self, store: DataStore, top: Node, path: bytes, *choices: PastNames) -> Node | None:
        """Each name of the path may be from any of `choices`; the first is preferred."""
        nodes = [top]
        for name in filter(None, path.split(b"/")):
            found = (self._child(store, one, name, names) for one in nodes if one.is_directory for names in choices)
            nodes = [*dict.fromkeys(filter(None, found))]
        return next(iter(nodes), None)

    def _child(self, store: DataStore, folder: Node, name: bytes, names: PastNames) -> Node | None:
        try:
            existing = {name: self._present.lookup(folder.ino, name)}
        except NotFound:
            existing = {}
        if folder.store_id != store.feed_id:  # it leads to other DataStores
            return existing.get(name)
        if name in names.lost.get(folder.number, ()) and (lost := self._lost(store, folder.number, [name], names)):
            return lost[name]
        return self._as_then(store, folder.number, existing, name, name, names).get(name)

    def _as_then(
        self, store: DataStore, folder: int, existing: dict[bytes, Node], low: bytes, high: bytes, names: PastNames
    ) -> dict[bytes, Node]:
        """What had the names from `low` to `high` in a folder, by the tables; `existing` is what has them now, and
        perhaps more."""
        last, place = self._last_change(store), (store.store_number, folder, low, high)
        existing = {
            name: node
            for name, node in existing.items()
            if name <= high and not (node.store_id == store.feed_id and names.is_later(folder, name, node.number))
        }
        found = self._existed_then(store, folder, existing, last)
        unknown = {name for name, node in existing.items() if node.number in names.rewritten}
        query = (
            "SELECT name, inode, change, EXISTS (SELECT 1 FROM gone i WHERE i.store = gone.store AND i.parent ="
            f" gone.inode) {_GONE_FROM} AND name BETWEEN ? AND ? AND change > ? ORDER BY change DESC"
        )
        rows = self._reader.database.rows(query, *place, last)
        for name, number, change, had_names in rows:  # of several under one name the one that went first stood there
            if names.is_later(folder, name, number):
                continue
            if then := self._row_then(store, number, last):
                found[name] = self._removed_node(store, number, then)
            elif had_names and name not in found and self._holds_earlier(store, number, last):
                found[name] = self._removed_node(
                    store, number, self._row_then(store, number, change - 1) or _FOLDER_ROW
                )
            elif number in names.rewritten:
                unknown.add(name)
        self.left_out.update((located(store, folder), name) for name in unknown - found.keys())
        return found | {name: names.relinked(node) for name, node in found.items() if node.store_id == store.feed_id}

    def _lost(self, store: DataStore, folder: int, wanted: Iterable[bytes], names: PastNames) -> dict[bytes, Node]:
        """What had these names of `names.lost`, wherever it is now; without files whose content is not kept."""
        found: dict[bytes, Node] = {}
        last = self._last_change(store)
        is_unchanged = "SELECT 1 FROM inodes WHERE store = ? AND number = ? AND content_change <= ?"
        for name in wanted:
            number = names.lost[folder][name]
            then = self._row_then(store, number, last)
            try:
                node = self._present.get(located(store, number))
            except NotFound:
                if then or names.lost.get(number) or had_children(self._reader, store, number):
                    found[name] = self._removed_node(store, number, then or _FOLDER_ROW)
            else:
                if then or self._reader.database.has(is_unchanged, store.store_number, number, last):
                    found[name] = _with_content(node, then) if then else node
            if name not in found:
                self.left_out.add((located(store, folder), name))
        return {name: names.relinked(node) for name, node in found.items()}

    def _names(self, store: DataStore) -> PastNames:
        if store.feed_id not in self._past_names:
            last_seq = self._last_change(store) // CHANGES_PER_SEQ
            # `trash restore` takes the latest names
            self._past_names[store.feed_id] = PastNames(None if self._is_one_store else last_seq, self._at_ns)
        if not self._past_names[store.feed_id].catch_up(self._reader, store):
            self._past_names[store.feed_id] = PastNames()
            self.doubts.append(f"{path_text(store.path)} {UNKNOWN_NAMES}")
        names = self._past_names[store.feed_id]
        if names.last_forgotten > self._last_change(store):
            self.gaps[store.feed_id] = f"{path_text(store.path)} {FORGOTTEN}"
        return names

    def was_delayed(self, store: DataStore, number: int) -> bool:
        """Whether an inode has a change from before that time that counts as later, since it waited for the owner.
        As far as the answers so far have read the entries."""
        names = self._past_names.get(store.feed_id)
        return names is not None and number in names.delayed

    def _existed_then(self, store: DataStore, folder: int, nodes: dict[bytes, Node], last: int) -> dict[bytes, Node]:
        """Those of a folder's present nodes that existed then, by name."""
        found: dict[bytes, Node] = {}
        query = (
            "SELECT number, content_change FROM inodes WHERE store = ?1 AND number IN (SELECT value FROM json_each(?3))"
            " AND EXISTS (SELECT 1 FROM links INDEXED BY links_by_inode"
            " WHERE store = ?1 AND inode = number AND parent = ?2)"
        )
        numbers = json.dumps([node.number for node in nodes.values()])
        made = dict(self._reader.database.rows(query, store.store_number, folder, numbers))
        for name, node in nodes.items():
            change = made.get(node.number)
            if node.store_id != store.feed_id:  # another DataStore that stands inside, or a folder leading to one
                if not self._is_one_store:
                    found[name] = node
            elif change is None:
                continue  # only queued here
            elif change <= last or (node.is_directory and self._holds_earlier(store, node.number, last)):
                found[name] = node
            elif stat.S_ISREG(node.mode) and (then := self._row_then(store, node.number, last)) is not None:
                found[name] = _with_content(node, then)
        return found

    def _holds_earlier(self, store: DataStore, folder: int, last: int) -> bool:
        """Whether something that existed then stands below a folder, or was removed from there."""
        return self._reader.database.has(
            f"WITH RECURSIVE below(n) AS (VALUES(?2) {AND_BELOW}) SELECT 1 FROM below WHERE n <> ?2 AND"
            " (EXISTS (SELECT 1 FROM inodes WHERE store = ?1 AND number = n AND content_change <= ?3) OR EXISTS"
            " (SELECT 1 FROM history WHERE store = ?1 AND inode = n AND change <= ?3 AND +replaced_change > ?3))"
            " LIMIT 1",
            store.store_number,
            folder,
            last,
        )

    def _removed_node(self, store: DataStore, number: int, then: _Row) -> Node:
        content, size, mtime_ns = then
        kept = content.removed if content.HasField("removed") else last_attributes(self._reader, store, number)
        mode = kept.mode if stat.S_IFMT(kept.mode) in KINDS and kept.mode <= 0xFFFF else FILE_MODE
        return Node(
            ino=located(store, number),
            mode=mode,
            uid=kept.uid,
            gid=kept.gid,
            size_bytes=size,
            mtime_ns=mtime_ns,
            ctime_ns=mtime_ns,
            atime_ns=mtime_ns,
            link_count=1,
            symlink_target=kept.symlink_target or None,
            store_id=store.feed_id,
            number=number,
            owner=store.owner,
            version_id=content.version_id or None,
            hole_bytes=content.hole_bytes,
        )

    def _row_then(self, store: DataStore, number: int, last: int) -> _Row | None:
        """(content, size, mtime) that an inode had then; None: it had none, or it was given up."""
        row = self._reader.database.row(
            "SELECT content, size_bytes, mtime_ns FROM history"
            " WHERE store = ?1 AND inode = ?2 AND change <= ?3 AND replaced_change > ?3 AND NOT EXISTS (SELECT 1"
            " FROM versions v WHERE v.version_id = history.version_id AND v.feed_id = ?4 AND v.released)",
            store.store_number,
            number,
            last,
            store.feed_id,
        )
        if row is None:
            return None
        return earlier_content(row[0]), row[1], row[2]

    def _last_change(self, store: DataStore) -> int:
        if store.feed_id not in self._last_changes:
            self._last_changes[store.feed_id], note = place_to_show(self._reader, store, self._at_ns, self._now_ns)
            if note:
                self.doubts.append(note)
        return self._last_changes[store.feed_id]


def _with_content(node: Node, then: _Row) -> Node:
    content, size, mtime_ns = then
    return node._replace(
        size_bytes=size, mtime_ns=mtime_ns, version_id=content.version_id or None, hole_bytes=content.hole_bytes
    )


def last_attributes(reader: Reader, store: DataStore, number: int) -> feed_pb2.InodeAttributes:
    """Mode and owner of a file as they are, or were when it was removed."""
    key = store.store_number, number
    if row := reader.database.row("SELECT mode, uid, gid FROM inodes WHERE store = ? AND number = ?", *key):
        return feed_pb2.InodeAttributes(mode=row[0], uid=row[1], gid=row[2])
    query = "SELECT content FROM history WHERE store = ? AND inode = ? AND removed"
    content = earlier_content(reader.database.value(query, *key))
    return content.removed if content.HasField("removed") else feed_pb2.InodeAttributes(mode=FILE_MODE)


def last_xattrs(reader: Reader, ino: int) -> dict[bytes, bytes]:
    """The extended attributes of an inode as they are, or those that were kept when it was removed."""
    with suppress(NotFound):
        return reader.tree.xattrs(ino)
    with suppress(NotFound):  # its removal may be queued
        return reader.tree.committed().xattrs(ino)
    if (store := _store_of(reader, ino)) is None:
        return {}
    return {one.name: one.value for one in last_attributes(reader, store, ino & NUMBER_MASK).xattrs}


def _store_of(reader: Reader, ino: int) -> DataStore | None:
    prefix = ino >> NUMBER_BITS
    return next((one for one in reader.datastores() if one.inode_prefix == prefix and one.readable), None)


def had_children(reader: Reader, store: DataStore, number: int) -> bool:
    """Whether something was removed from inside an inode, which therefore is or was a folder."""
    query = "SELECT 1 FROM gone WHERE store = ? AND parent = ? LIMIT 1"
    return reader.database.has(query, store.store_number, number)


def inodes_named(reader: Reader, store: DataStore, parents: Iterable[int], name: bytes, most: int = -1) -> list[int]:
    """For each folder what has the name, then up to `most` (-1: all) that were removed under it, the newest first."""
    found: list[int] = []
    for parent in parents:
        for table, order in (("links", ""), ("gone INDEXED BY gone_by_name", "ORDER BY change DESC")):
            query = f"SELECT inode FROM {table} WHERE store = ? AND parent = ? AND name = ? {order} LIMIT ?"
            found += reader.database.column(query, store.store_number, parent, name, most)
    return found


def removed_backups(reader: Reader, store: DataStore, names: Sequence[bytes]) -> set[int]:
    """The files that were removed as `NAME~` beside a path. vim and emacs rename a file so before they save a new
    one."""
    if not names:
        return set()
    query = f"SELECT inode {_GONE_FROM} AND name = ?"
    parents, name = inodes_at(reader, store, names[:-1]), names[-1] + b"~"
    found = (one for parent in parents for one in reader.database.column(query, store.store_number, parent, name))
    return {one for one in found if not had_children(reader, store, one)}


def inodes_at(reader: Reader, store: DataStore, names: Iterable[bytes], top: int = ROOT_NUMBER) -> set[int]:
    """All inodes that are at a path below the folder `top`, or were removed from there; also inside removed folders."""
    found = {top}
    for name in names:
        found = set(inodes_named(reader, store, found, name))
    return found


def former_folder_hint(reader: Reader, store: DataStore, rest: bytes) -> str:
    """How to reach what a DataStore above this one had at a path inside it; "" if none had anything."""
    path = (store.path + b"/" + rest).rstrip(b"/")
    for above in reader.datastores():
        is_above = above.owner == store.owner and above.path != store.path and path_covers(above.path, store.path)
        if is_above and inodes_at(reader, above, path[len(above.path) :].strip(b"/").split(b"/")):
            who = "" if store.owner == reader.own_domain else "have its owner "
            return (
                f"the DataStore {path_text(above.path)} had that path before. To restore from it, {who}move this one"
                f" aside meanwhile: collective datastore rename {quote(store.path)} NEW_PATH"
            )
    return ""
