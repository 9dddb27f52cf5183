"""The joined tree as the entries that are applied here made it, always from this home's own database.

`JoinedTree` lays what waits in the outbox on top.
"""

import builtins
import json
import stat
from collections.abc import Callable, Sequence
from itertools import repeat
from typing import TYPE_CHECKING, Any
lazy from difflib import get_close_matches  # it takes a millisecond

from collective.catalog.database.damage import DAMAGED_FILE
from collective.catalog.models import DataStore, Inline, Node, VersionReference, content_in, leading_folder, path_text
from collective.catalog.permissions import path_covers
from collective.catalog.tree.namespace import NUMBER_BITS, NUMBER_MASK, join, located
from collective.catalog.tree.operations import ROOT_NUMBER, bounded
from collective.core.errors import NotFound, Refused
from collective.core.layout import CHUNK_SIZE_BACKUP_BYTES
from collective.core.printable import quote
from collective.wire import feed_pb2

if TYPE_CHECKING:
    from collective.catalog.queries.reader import Reader

MOST_KNOWN = 8192  # nodes: 5 MB
_NODE_COLUMNS = (
    "i.number, i.mode, i.uid, i.gid, i.size_bytes, i.mtime_ns, i.ctime_ns, i.atime_ns, i.link_count,"
    " i.symlink_target, i.version_id, i.rdev, i.creator,"
    f" CASE WHEN i.size_bytes > {CHUNK_SIZE_BACKUP_BYTES} THEN i.content END"  # a smaller one has no chunk for a hole
)
CHILDREN = "FROM links l JOIN inodes i ON i.store = l.store AND i.number = l.inode WHERE l.store = ? AND l.parent = ?"
_LOOKUP = f"SELECT {_NODE_COLUMNS}, l.name {CHILDREN} AND l.name = ?"
_PAGE = f"SELECT {_NODE_COLUMNS}, l.name {CHILDREN} AND l.name > ? ORDER BY l.name LIMIT ?"
_GET = f"SELECT {_NODE_COLUMNS} FROM inodes i WHERE i.store = ? AND i.number = ?"
_PLACES = "SELECT parent, name FROM links WHERE store = ? AND inode = ?"
_PLACE = f"{_PLACES} LIMIT 1"


class CommittedTree:
    """The committed tree, valid until the counter `joined` changes. Thread-safe."""

    def __init__(self, reader: Reader, joined: int) -> None:
        """`joined`: the counter of that name."""
        self._database = reader.database
        self._own_domain = reader.own_domain
        self._stores = list(reader.stores_at(joined).values())
        self.namespace = join(self._stores, reader.own_domain, self._walk)

    def datastore_at(self, path: bytes, owner: str | None = None) -> tuple[DataStore, bytes]:
        """The DataStore a path lies in and the rest of the path (b"" for itself). Raises: NotFound."""
        best: tuple[int, DataStore, bytes] | None = None
        for store in self._stores:
            shown = store.path if owner is not None else self.namespace.shown.get(store.feed_id, store.path)
            if owner not in (None, store.owner) or (owner is None and store.is_hidden) or not path_covers(shown, path):
                continue
            if best is None or len(shown) > best[0]:
                best = (len(shown), store, path[len(shown) :].strip(b"/"))
        if best is None:
            raise self._in_no_datastore(path, owner)
        return best[1], best[2]

    def _in_no_datastore(self, path: bytes, owner: str | None) -> NotFound:
        """The error for such a path, with what the user may have meant."""
        if path == b"/":
            return NotFound("/ is the whole library, not a DataStore", "name one of those in it: collective ls")
        for store in self._stores if owner in (None, self._own_domain) else ():
            if store.is_deleted and store.owner == self._own_domain and path_covers(store.path_before, path):
                deleted = path_text(store.path_before)
                return NotFound(
                    f"the DataStore {deleted} was deleted",
                    f"to bring it back: collective datastore delete {quote(store.path_before)} --undo;"
                    f" for a new one: collective datastore create {quote(store.path_before)}",
                )
        shown_path = path_text(path)
        visible = [store for store in self._stores if owner in (None, store.owner) and not store.is_deleted]
        known = [path_text(store.path) for store in visible]
        near = get_close_matches("/".join(shown_path.split("/")[:2]), known, n=1)
        meant = f"is {near[0]} meant? Else " if near else ""
        folder, _, name = shown_path.rpartition("/")
        hint = f"make one: collective datastore create {quote(path.rpartition(b'/')[0] or path)}"
        if owner not in (None, self._own_domain):
            hint = "`collective datastore list` names those that there are"
        elif not folder and "." in name:  # probably a file's name
            hint = f"a file needs a DataStore in its path, as in {quote(b'/media' + path)}; `collective ls` lists them"
        return NotFound(f"{shown_path} lies in no DataStore" + (f" of {owner}" if owner else ""), meant + hint)

    def shown_path(self, store: DataStore) -> bytes:
        """Where a DataStore stands in the joined tree."""
        return self.namespace.shown.get(store.feed_id, store.path)

    def _walk(self, store: DataStore, names: Sequence[bytes]) -> tuple[int, int, bool]:
        """How many of the names exist as directories in a store, the ino of the last, and whether a file is next."""
        number, depth = ROOT_NUMBER, 0
        for name in names:
            row = self._database.row(_LOOKUP, store.store_number, number, name)
            if row is None or not stat.S_ISDIR(row[1]):
                return depth, located(store, number), row is not None
            number, depth = row[0], depth + 1
        return depth, located(store, number), False

    def get(self, ino: int) -> Node:
        """Raises: NotFound; Refused inside a DataStore that is not readable here."""
        known = self._known()
        return known.get(ino) or known.setdefault(ino, self._get(ino))

    def _known(self) -> dict[int | tuple[int, bytes], Node]:
        """Nodes that were read since the last commit, by ino and by (folder, name): programs open what they listed."""
        known: dict[int | tuple[int, bytes], Node] = self._database.memo().setdefault(self, {})
        if len(known) > MOST_KNOWN:
            known.clear()
        return known

    def _get(self, ino: int) -> Node:
        if ino in self.namespace.synthetic:
            return leading_folder(ino)
        store = self._store_of(ino)
        if not store.readable and ino & NUMBER_MASK != ROOT_NUMBER:
            raise Refused("that DataStore is not readable from here any more")
        if not store.readable:
            root = leading_folder(ino)._replace(mode=stat.S_IFDIR, number=ROOT_NUMBER, readable=False)
            return root._replace(store_id=store.feed_id, owner=store.owner)
        row = self._database.row(_GET, store.store_number, ino & NUMBER_MASK)
        if row is None:
            raise NotFound("there is no such file any more")
        return _nodes(store, [row])[0]

    def _store_of(self, ino: int) -> DataStore:
        store = self.namespace.roots.get(ino & ~NUMBER_MASK | ROOT_NUMBER)
        if store is None:
            raise NotFound("there is no such file any more")
        return store

    def lookup(self, parent_ino: int, name: bytes) -> Node:
        """Raises: NotFound; Refused below a DataStore that is not readable here."""
        known = self._known()
        node = known.get((parent_ino, name)) or self._lookup(parent_ino, name)
        known[parent_ino, name] = known[node.ino] = node
        return node

    def _lookup(self, parent_ino: int, name: bytes) -> Node:
        existing = self.namespace.children.get(parent_ino, {}).get(name)
        if existing is not None:
            return self.get(existing)
        if parent_ino not in self.namespace.synthetic:
            store = self._readable_store(parent_ino)
            if rows := self._database.rows(_LOOKUP, store.store_number, parent_ino & NUMBER_MASK, name):
                if rows[0][-1] != name:  # SQLite trusts the order of its keys
                    raise self._database.damaged("the names of a folder are out of order")
                return _nodes(store, rows)[0]
        raise NotFound(f"there is no {path_text(name)}")

    def list(self, ino: int, after: bytes = b"", limit: int = 1000) -> list[tuple[bytes, Node]]:
        """A page of a directory: names above `after` in byte order. Raises: NotFound, Refused."""
        inside = self.namespace.children.get(ino, {})
        found = [(name, self.get(child)) for name, child in inside.items() if name > after]
        if ino not in self.namespace.synthetic:
            store, known = self._readable_store(ino), self._known()
            rows = self._database.rows(_PAGE, store.store_number, ino & NUMBER_MASK, after, limit)
            names, nodes = [row[-1] for row in rows], _nodes(store, rows)
            listed = zip(names, nodes, strict=True)
            if not inside:
                known.update(zip(zip(repeat(ino), names), nodes, strict=True))
                return list(listed)  # as the database sorted them
            found += [entry for entry in listed if entry[0] not in inside]
        return sorted(found, key=lambda pair: pair[0])[:limit]

    def names(self, ino: int) -> builtins.list[tuple[bytes, int, int, int]]:
        """(name, ino, mode, size) of what a folder's own DataStore has in it, by name. Raises: NotFound, Refused."""
        store = self._readable_store(ino)
        above = located(store, 0)
        query = f"SELECT l.name, l.inode, i.mode, i.size_bytes {CHILDREN} ORDER BY l.name"
        rows = self._database.rows(query, store.store_number, ino & NUMBER_MASK)
        return [(name, above | number, mode, size_bytes) for name, number, mode, size_bytes in rows]

    def count_names(self, ino: int) -> int:
        """The length of `names`: 13 ms for 100,000. Raises: NotFound, Refused."""
        query = "SELECT count(*) FROM links WHERE store = ? AND parent = ?"
        return int(self._database.value(query, self._readable_store(ino).store_number, ino & NUMBER_MASK))

    def get_many(self, inos: Sequence[int]) -> dict[int, Node]:
        """Those of these inodes that are there and readable: one question for each DataStore."""
        numbers: dict[int, list[int]] = {}
        for ino in inos:
            numbers.setdefault(ino >> NUMBER_BITS, []).append(ino & NUMBER_MASK)
        found: dict[int, Node] = {}
        for prefix, inside in numbers.items():
            store = self.namespace.roots.get(prefix << NUMBER_BITS | ROOT_NUMBER)
            if store is not None and store.readable:
                rows = self._database.rows(
                    f"SELECT {_NODE_COLUMNS} FROM inodes i WHERE i.store = ? AND i.number IN"
                    " (SELECT value FROM json_each(?))",
                    store.store_number,
                    json.dumps(inside),
                )
                found |= {node.ino: node for node in _nodes(store, rows)}
        return found

    def _readable_store(self, ino: int) -> DataStore:
        return check_readable(self._store_of(ino), self._own_domain)

    def content(self, node: Node) -> Inline | VersionReference:
        """Where a file's content is. Raises: NotFound."""
        row = self._database.row(
            "SELECT i.content FROM inodes i JOIN feeds f ON f.tree = i.store WHERE f.feed_id = ? AND i.number = ?",
            node.store_id,
            node.number,
        )
        if row is None:
            raise NotFound("there is no such file any more")
        content = content_in(node.store_id or b"", self._database.decode(feed_pb2.Content, row[0]))
        if isinstance(content, Inline) and content.failed_crc32 is not None and node.owner == self._own_domain:
            self._database.damaged(DAMAGED_FILE)  # not for other owners: their snapshots may bring any checksum
        return content

    def xattrs(self, ino: int) -> dict[bytes, bytes]:
        """The extended attributes of an inode. Raises: NotFound."""
        node = self.get(ino)
        if node.store_id is None or not node.readable:
            return {}
        rows = self._database.rows(
            "SELECT x.name, x.value FROM xattrs x JOIN feeds f ON f.tree = x.store WHERE f.feed_id = ? AND x.inode = ?",
            node.store_id,
            node.number,
        )
        return dict(rows)

    def place_of(self, ino: int) -> tuple[int, bytes] | None:
        """(ino of the directory, name) of an inode, one of them; None of a DataStore's root and of what is gone."""
        store = self.namespace.roots.get(ino & ~NUMBER_MASK | ROOT_NUMBER)
        row = self._database.row(_PLACE, store.store_number, ino & NUMBER_MASK) if store else None
        return (ino & ~NUMBER_MASK | row[0], row[1]) if row else None

    def places_of(self, ino: int) -> Sequence[tuple[int, bytes]]:
        """As `place_of`, all of them."""
        store = self.namespace.roots.get(ino & ~NUMBER_MASK | ROOT_NUMBER)
        rows = self._database.rows(_PLACES, store.store_number, ino & NUMBER_MASK) if store else ()
        return [(ino & ~NUMBER_MASK | parent, name) for parent, name in rows]

    def own_path(self, store: DataStore, number: int) -> bytes | None:
        """A path of an inode, beginning with its DataStore's own; None when it is gone."""
        names: list[bytes] = []
        while number != ROOT_NUMBER:
            if (place := self._database.row(_PLACE, store.store_number, number)) is None:
                return None
            number, name = place
            names.append(name)
        return b"/".join([store.path, *reversed(names)])

    def last_names(
        self, store: DataStore, number: int, given: Callable[[int], tuple[int, bytes] | None] = lambda number: None
    ) -> Sequence[bytes]:
        """The names from a DataStore's top to where an inode stands or last stood, with the `given` places before
        those of the tree. It does not check that the DataStore is readable."""
        names: dict[int, bytes] = {}
        while number != ROOT_NUMBER and number not in names:  # moves at two homes can form a cycle
            parent, names[number] = given(number) or self.last_place(store, number)
            number = parent
        return [*reversed(names.values())]

    def last_place(self, store: DataStore, number: int) -> tuple[int, bytes]:
        """(number of the directory, name) where an inode stands or last stood."""
        query = f"{_PLACES} UNION ALL SELECT parent, name FROM gone WHERE store = ?1 AND inode = ?2 LIMIT 1"
        row = self._database.row(query, store.store_number, bounded(number))
        return (row[0], row[1]) if row else (ROOT_NUMBER, b"nameless %d" % number)

    def path_of_version(self, store_id: bytes, version_id: bytes) -> bytes:
        """A path of the file whose content is that version; the DataStore's where its names cannot be read, or when the
        file has another content now."""
        store = next((store for store in self._stores if store.feed_id == store_id), None)
        if store is None:
            raise NotFound("there is no such DataStore here")
        query = "SELECT number FROM inodes WHERE version_id = ? AND store = ? LIMIT 1"
        number = self._database.value(query, version_id, store.store_number) if store.readable else None
        return self.own_path(store, number or ROOT_NUMBER) or store.path


def check_readable(store: DataStore, own_domain: str) -> DataStore:
    """The DataStore itself. Raises: Refused, where this home does not have its key."""
    if not store.readable:
        path = path_text(store.path)
        raise Refused(f"{path} of {store.owner} cannot be read from here", store.grant_hint("read", own_domain))
    return store


def _nodes(store: DataStore, rows: Sequence[Sequence[Any]]) -> list[Node]:
    """Of rows that begin with the columns of a node. Folders have 50,000: no call is made for each."""
    above, store_id, owner, new = located(store, 0), store.feed_id, store.owner, tuple.__new__
    return [
        new(
            Node,
            (
                above | number,
                mode,
                uid,
                gid,
                size,
                mtime,
                ctime,
                atime,
                links,
                target,
                store_id,
                number,
                owner,
                version,
                rdev,
                True,
                maker,
                feed_pb2.Content.FromString(content).hole_bytes if content is not None else 0,
            ),
        )
        for number, mode, uid, gid, size, mtime, ctime, atime, links, target, version, rdev, maker, content, *_ in rows
    ]
