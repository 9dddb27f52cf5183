"""The joined tree as this home shows it: what is applied here, with what is queued here on top.

The mount and the commands read it while the coordinator writes; whichever member is away, every answer is local. What
this home wants changed in another member's DataStore is seen here at once, from the table `staged`, until its entry
came back.
"""

import builtins
import math
import struct
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, TypeGuard

from collective.catalog.models import (
    DataStore,
    Inline,
    Node,
    VersionReference,
    content_in,
    folder_entries,
    leading_folder,
    lookalike_hint,
    path_text,
)
from collective.catalog.queries.committed_tree import CommittedTree, check_readable
from collective.catalog.queries.queued_store import ROWS_PER_LOOK, QueuedStore
from collective.catalog.tree.namespace import NUMBER_BITS, NUMBER_MASK, ROOT_INO, located
from collective.catalog.tree.operations import MAX_DEPTH, ROOT_NUMBER
from collective.catalog.tree.overlay import Overlay
from collective.core.errors import NotFound, Refused, moved_error
from collective.wire import feed_pb2, submit_pb2

if TYPE_CHECKING:
    from collective.catalog.queries.reader import Counters, Reader

MAX_ROWS_REAPPLIED = 32  # after each entry while one is refused: 5 ms on the event loop of a mount
MAX_ROWS_LOADED = 10_000  # of the deferred ones, beyond what a path may need: 9 MB
MAX_ROWS_DROPPED_PER_ANSWER = 2  # on average: the next answers may need them again, at 0.1 ms each
_ROW = struct.Struct("q16s")  # a queued change's number, and the random part of its id
_WITH_STORES = """
    WITH RECURSIVE stores (id) AS (
        SELECT min(feed_id) FROM staged
        UNION SELECT (SELECT min(feed_id) FROM staged WHERE feed_id > id) FROM stores)
"""
_QUEUED_STORES = f"{_WITH_STORES} SELECT id FROM stores"
_REFUSED_STORES = f"{_QUEUED_STORES} WHERE EXISTS (SELECT 1 FROM staged WHERE feed_id = id AND state = 'refused')"
# All rows less the others: SQLite counts a whole index by its pages, but tests a condition row by row.
_COUNT_SHOWN = f"""{_WITH_STORES}
    SELECT (SELECT count(*) FROM staged) - (SELECT count(*) FROM staged WHERE number > ?1) - count(*)
    FROM staged INDEXED BY staged_by_store WHERE feed_id IN stores AND state = 'refused' AND number <= ?1 AND NOT shown
"""


class JoinedTree:
    """Names, inodes and contents by path and inode, as they are at each call. Thread-safe.

    A call about a DataStore with queued changes first reads what was queued since the last, which takes seconds for a
    long queue: a coordinator asks in a thread. Of a long queue only the changes that an answer depends on are applied,
    and dropped when they become many. Queued changes with numbers above `up_to` are left out.
    """

    def __init__(self, reader: Reader, up_to: float = math.inf) -> None:
        self._up_to = up_to
        self._is_eager = False
        self._reader = reader
        self._committed: tuple[int, CommittedTree] | None = None  # with the counter `joined`
        self._lock = threading.RLock()  # of the overlay, and all that follows
        self._overlay = Overlay(self)  # empty, and replaced before it is asked
        self._seen = -1  # the counter `queue` at the last look
        self._checked: Counters | None = None  # when the overlay was last compared with the tree
        self._stores: dict[bytes, QueuedStore | None] = {}  # those with rows; None: not shown
        self._rows = bytearray()  # a `_ROW` for each that was read, in order
        self._most_needed = 0  # rows that were applied at once
        self._answers = 0  # since deferred rows were last dropped; each name of a listing is one
        self._has_stale_overrides = False  # whether the overlay may still show refused or discarded changes
        self._queued: tuple[int, int, frozenset[int]] = (-1, -1, frozenset())  # `joined`, `queue`, what `_look` found

    def load_eagerly(self) -> None:
        """Apply all queued changes now, and later ones at the next call: for an event loop that must not stall."""
        self._is_eager = True
        self.forget()
        self._look()

    def forget(self) -> None:
        """Read everything anew at the next call."""
        self._committed, self._queued = None, (-1, -1, frozenset())
        with self._lock:
            self._rows, self._stores, self._seen, self._most_needed = bytearray(), {}, -1, 0
            self._overlay = Overlay(self)

    @property
    def holds_long_queue(self) -> bool:
        return len(self._rows) > ROWS_PER_LOOK * _ROW.size

    def free_drained(self) -> None:
        """Free the memory of a long queue of which most has drained."""
        count = "SELECT count(*) FROM staged"
        if self.holds_long_queue and self._reader.database.value(count) * _ROW.size < len(self._rows) // 4:
            self.forget()

    def committed(self) -> CommittedTree:
        """The tree as it is, without what is queued."""
        return self._committed_at(self._reader.counters().joined)

    def _committed_at(self, joined: int) -> CommittedTree:
        cached = self._committed
        if cached is None or cached[0] != joined:
            cached = self._committed = (joined, CommittedTree(self._reader, joined))
        return cached[1]

    def _look(self) -> tuple[CommittedTree, frozenset[int]]:
        """The tree as it is, and the inode prefixes of the DataStores that show queued changes."""
        counters = self._reader.counters()
        joined, counter, queued = self._queued
        if counters.queue != counter or counters.joined != joined:
            stores = map(self._reader.stores_at(counters.joined).get, self._reader.database.column(_QUEUED_STORES))
            before, queued = queued, frozenset(store.inode_prefix for store in stores if _is_shown(store))
            if before - queued:
                self.free_drained()
            if queued and self._is_eager:
                with self._lock:
                    self._overlay_for(self._committed_at(counters.joined), ROOT_INO)
            self._queued = counters.joined, counters.queue, queued
        return self._committed_at(counters.joined), queued

    def _ask[Answer](self, ino: int, question: Callable[[CommittedTree | Overlay], Answer]) -> Answer:
        """Ask the tree that shows this inode."""
        committed, queued = self._look()
        if ino >> NUMBER_BITS not in queued:
            return question(committed)
        with self._lock:
            return question(self._overlay_for(committed, ino))

    def change_counter(self) -> int:
        """Grows with every change to any name or attribute."""
        return self._reader.change_counter()

    # ------------------------------------------------------------ by inode

    def get(self, ino: int) -> Node:
        """Raises: NotFound."""
        return self._ask(ino, lambda tree: tree.get(ino))

    def lookup(self, parent_ino: int, name: bytes) -> Node:
        """Raises: NotFound; Refused below a DataStore that is not readable here."""
        committed, queued = self._look()
        if parent_ino >> NUMBER_BITS not in queued:
            return self._with_queued(committed.lookup(parent_ino, name), queued)
        with self._lock:
            node = self._overlay_for(committed, parent_ino).lookup(parent_ino, name)
            return self._overlay.get(node.ino) if self._apply_deferred([node.ino]) else node

    def list(self, ino: int, after: bytes = b"", limit: int = 1000) -> builtins.list[tuple[bytes, Node]]:
        """A page of a directory: names above `after` in byte order. Raises: NotFound, Refused."""
        committed, queued = self._look()
        if ino >> NUMBER_BITS not in queued:
            page = committed.list(ino, after, limit)
            return [(name, self._with_queued(node, queued)) for name, node in page] if queued else page
        with self._lock:
            page = self._overlay_for(committed, ino).list(ino, after, limit)
            self._answers += len(page)
            has_changed = self._apply_deferred([node.ino for _, node in page])
            return self._overlay.list(ino, after, limit) if has_changed else page

    def _with_queued(self, node: Node, queued: frozenset[int]) -> Node:
        """A node in a folder without queued changes: the root of a DataStore that has some is as they leave it."""
        return self.get(node.ino) if node.ino >> NUMBER_BITS in queued else node

    def names(self, ino: int) -> builtins.list[tuple[bytes, int, int, int]]:
        """(name, ino, mode, size) of what a folder's own DataStore has in it, by name. Raises: NotFound, Refused."""
        committed, queued = self._look()
        if ino >> NUMBER_BITS not in queued:
            return committed.names(ino)
        return [
            (name, node.ino, node.mode, node.size_bytes)
            for name, node in folder_entries(self.list, ino)
            if node.ino >> NUMBER_BITS == ino >> NUMBER_BITS
        ]

    def get_many(self, inos: Sequence[int]) -> dict[int, Node]:
        """Those of these inodes that are there and readable, with few questions."""
        committed, queued = self._look()
        found = committed.get_many([ino for ino in inos if ino >> NUMBER_BITS not in queued])
        for ino in inos if queued else ():
            if ino >> NUMBER_BITS in queued:
                with suppress(NotFound, Refused):
                    found[ino] = self.get(ino)
        return found

    def content(self, node: Node) -> Inline | VersionReference:
        """Where a file's content is. Raises: NotFound."""
        return self._ask(node.ino, lambda tree: tree.content(node))

    def xattrs(self, ino: int) -> dict[bytes, bytes]:
        """The extended attributes of an inode. Raises: NotFound."""
        return self._ask(ino, lambda tree: dict(tree.xattrs(ino)))

    def place_of(self, ino: int) -> tuple[int, bytes] | None:
        """(ino of the directory, name) of an inode, one of them; None of a DataStore's root and of what is gone."""
        return self._ask(ino, lambda tree: tree.place_of(ino))

    def places_of(self, ino: int) -> Sequence[tuple[int, bytes]]:
        """As `place_of`, all of them; of those that queued changes give, only the last."""
        return self._ask(ino, lambda tree: tree.places_of(ino))

    def parent(self, ino: int) -> int:
        """The folder of the joined tree in which an inode stands, by one of its names. Raises: NotFound."""
        place = self.place_of(ino)
        if place is not None:
            return place[0]
        for folder, children in self.committed().namespace.children.items():
            if ino in children.values():
                return folder
        raise NotFound("there is no such folder any more")

    def folders_with_datastores(self) -> Sequence[int]:
        """The real folders in which a DataStore, or a folder leading to one, stands."""
        namespace = self.committed().namespace
        return [ino for ino in namespace.children if ino not in namespace.synthetic]

    # ------------------------------------------------------------ by path

    def root(self) -> Node:
        """The top of the joined tree."""
        return leading_folder(ROOT_INO)

    def find(self, path: bytes, owner: str | None = None) -> Node | None:
        """The node at a path, None when nothing is there. Raises: Refused."""
        try:
            return self.resolve(path, owner)
        except NotFound:
            return None

    def resolve(self, path: bytes, owner: str | None = None) -> Node:
        """The node at a path of the joined tree, or of one owner's DataStores. Raises: NotFound, Refused."""
        node, rest = self.root(), path
        if owner is not None:
            store, rest = self.datastore_at(path, owner)
            node = self.get(located(store, ROOT_NUMBER))
        for name in filter(None, rest.split(b"/")):
            if not node.is_directory:
                raise NotFound(f"there is no {path_text(path)}")
            try:
                node = self.lookup(node.ino, name)
            except Refused:  # the one to ask for is the innermost DataStore
                check_readable(self.datastore_at(path, owner)[0], self._reader.own_domain)
                raise
            except NotFound:
                if node.ino in self.committed().namespace.synthetic:
                    with suppress(NotFound):  # refused in a DataStore of which only what is granted inside it is shown
                        check_readable(self.datastore_at(path, owner)[0], self._reader.own_domain)
                hint = lookalike_hint(name, partial(self.lookup, node.ino))
                raise NotFound(f"there is no {path_text(path)}", hint) from None
        return node

    def path_of(self, store: DataStore, number: int) -> bytes:
        """The path in the joined tree of an inode of a DataStore, by one of its names, as far as it can be known."""
        names: list[bytes] = []
        ino = located(store, number)
        while len(names) < MAX_DEPTH and (place := self.place_of(ino)) is not None:
            ino = place[0]
            names.append(place[1])
        if ino & NUMBER_MASK != ROOT_NUMBER:
            names.append(b"...")
        return b"/".join([self.shown_path(store), *reversed(names)])

    def datastore_at(self, path: bytes, owner: str | None = None) -> tuple[DataStore, bytes]:
        """The DataStore a path lies in and the rest of the path (b"" for itself). Raises: NotFound."""
        return self.committed().datastore_at(path, owner)

    def check_still_in(self, store_id: bytes, path: bytes, owner: str | None) -> None:
        """Raises: Conflict if a path has left the DataStore in which a command began; another may have taken it."""
        with suppress(NotFound):
            if self.datastore_at(path, owner)[0].feed_id == store_id:
                return
        raise moved_error()

    def shown_path(self, store: DataStore) -> bytes:
        """Where a DataStore stands in the joined tree."""
        return self.committed().shown_path(store)

    # ------------------------------------------------------------ what is queued

    def is_name_unsent(self, parent_ino: int, name: bytes) -> bool:
        """Whether a queued change gives or takes a name, and the owner has not answered all queued changes."""
        if not self._ask(parent_ino, lambda tree: isinstance(tree, Overlay) and tree.overrides_name(parent_ino, name)):
            return False
        return self._reader.has_queued(self.get(parent_ino).store_id, "waiting")

    def has_queued_content(self, ino: int) -> bool:
        """Whether a file is shown with a content that is on its way to the owner, and neither empty nor provisional."""
        override = self._ask(ino, lambda tree: tree.nodes.get(ino) if isinstance(tree, Overlay) else None)
        if override is None or not isinstance(number := override.content, int):
            return False
        database = self._reader.database
        raw = database.value("SELECT operation FROM staged WHERE number = ? AND state <> 'refused'", number)
        return bool(raw) and not database.decode(submit_pb2.StagedOperation, raw).operation.set_content.provisional

    def folder_state(self, folder: Node) -> tuple[int, ...]:
        """A folder's dates and counts, to compare for changes of its names. The dates alone miss some: queued changes
        hide the committed dates, and the entries of one large command have one time."""
        committed, ino = self.committed(), folder.ino
        override = self._ask(ino, lambda tree: tree.nodes.get(ino) if isinstance(tree, Overlay) else None)
        state = folder.mtime_ns, folder.ctime_ns, override.pending if override else 0
        with suppress(NotFound, Refused):
            stored = committed.get(ino) if override else folder
            return *state, stored.mtime_ns, stored.ctime_ns, committed.count_names(ino)
        return state

    def _overlay_for(self, committed: CommittedTree, ino: int) -> Overlay:
        """The overlay, up to date for this inode and the names in it; under the lock."""
        self._overlay.base = committed
        counters = self._reader.counters()
        if counters.queue != self._seen or counters != self._checked:
            with self._reader.database.read_transaction():
                if counters.queue != self._seen:
                    self._read_queue(committed, counters)
                if self._is_outdated(counters):
                    self._rows.clear()
                    self._read_queue(committed, counters)
                self._overlay.refused_stores = set(self._reader.database.column(_REFUSED_STORES))
            self._checked = counters
        self._answers += 1
        self._unload_if_large()
        self._apply_deferred([ino])
        return self._overlay

    def _unload_if_large(self) -> None:
        """Start a new overlay without the deferred changes. The limit leaves room for the largest folder, which would
        else be loaded anew for each of its names. Counting answers bounds that cost for a path through several."""
        stores = [*filter(None, self._stores.values())]
        loaded = sum(store.unloadable for store in stores)
        if not MAX_ROWS_LOADED + 2 * self._most_needed < loaded <= MAX_ROWS_DROPPED_PER_ANSWER * self._answers:
            return
        self._answers = 0
        old, self._overlay = self._overlay, Overlay(self._overlay.base, self._queued_content)
        self._overlay.refused_stores = old.refused_stores
        with self._applying():
            for store in stores:
                store.move_to(self._overlay)
        self._most_needed = max(self._most_needed, len(self._overlay))

    def _apply_deferred(self, inos: Sequence[int]) -> bool:
        """Apply the deferred changes that these inodes depend on; whether there were any."""
        work = [(store, rows) for store in self._stores.values() if store and (rows := store.take_deferred(inos))]
        for store, rows in work:
            self._most_needed = max(self._most_needed, len(rows))
            with self._applying():
                if self._reader.counters().queue != self._seen:  # else old overrides hide what has drained since
                    self._settle_gone_rows()
                store.apply_rows(rows)
        return bool(work)

    @contextmanager
    def _applying(self) -> Iterator[None]:
        """A read transaction in which rows are applied that count as taken already."""
        try:
            with self._reader.database.read_transaction():
                yield
        except BaseException:
            self.forget()
            raise

    def _is_outdated(self, counters: Counters) -> bool:
        """Whether a DataStore with rows has become visible, or its refused changes have to be reapplied."""
        known = self._reader.stores_at(counters.joined)
        return any(
            queued is None or queued.is_outdated(store, is_long=len(self._rows) > MAX_ROWS_REAPPLIED * _ROW.size)
            for feed_id, queued in self._stores.items()
            if _is_shown(store := known.get(feed_id))
        )

    def _read_queue(self, committed: CommittedTree, counters: Counters) -> None:
        """Bring the overlay up to date with the queued changes. Repeated when a change comes in between."""
        database = self._reader.database
        if self._rows:
            self._settle_gone_rows()
        # a long queue is reapplied once, when nothing waits any more, and not after each refused batch
        waiting = "SELECT 1 FROM staged INDEXED BY staged_by_store WHERE state = 'waiting' LIMIT 1"
        if self._has_stale_overrides and (not self.holds_long_queue or not database.has(waiting)):
            self._rows.clear()
        if not self._rows:
            self._overlay, self._stores, self._has_stale_overrides = Overlay(committed, self._queued_content), {}, False
        known = self._reader.stores_at(counters.joined)
        query = (
            "SELECT number, feed_id, random, since_ms, operation, state FROM staged"
            " WHERE shown AND number <= ? AND number > ? ORDER BY number"
        )
        for rows in database.batches(query, self._up_to, after=(self._last_read(),), size=ROWS_PER_LOOK):
            for number, feed_id, random, since_ms, raw, state in rows:
                store = known.get(feed_id)
                self._rows += _ROW.pack(number, random)
                if not _is_shown(store):
                    self._stores[feed_id] = None
                    continue
                if feed_id not in self._stores:
                    self._stores[feed_id] = QueuedStore(self._reader, self._overlay, store)
                if (queued := self._stores[feed_id]) is not None:
                    queued.add(number, raw, since_ms, state, defer=self.holds_long_queue and not self._is_eager)
            self._overlay.pack()
        self._seen = counters.queue

    def _last_read(self) -> int:
        return _ROW.unpack_from(self._rows, -_ROW.size)[0] if self._rows else 0

    def _settle_gone_rows(self) -> None:
        """Drop those of `_rows` that left the queue or are not shown any more. The oldest usually leave first, so the
        search begins there and ends when the count agrees."""
        database, start = self._reader.database, 0
        left = database.value(_COUNT_SHOWN, self._last_read())
        if not left:
            self._rows.clear()
            self._overlay = Overlay(self._overlay.base)
        while len(self._rows) > max(start, left * _ROW.size):
            part = slice(start, start + ROWS_PER_LOOK * _ROW.size)
            page = dict(_ROW.iter_unpack(self._rows[part]))
            query = "SELECT number FROM staged WHERE number BETWEEN ? AND ? AND shown"
            gone = sorted(page.keys() - database.column(query, min(page), max(page)))
            self._overlay.settle(gone)
            for number in gone:
                id_ = feed_pb2.OperationId(writer=self._reader.own_domain, random=page.pop(number))
                self._has_stale_overrides = self._has_stale_overrides or not self._reader.is_applied(id_)
            self._rows[part] = b"".join(_ROW.pack(*row) for row in page.items())
            start += len(page) * _ROW.size

    def _queued_content(self, number: int) -> Inline | VersionReference | None:
        row = self._reader.database.row("SELECT feed_id, operation FROM staged WHERE number = ?", number)
        if row is None:
            return None
        operation = self._reader.database.decode(submit_pb2.StagedOperation, row[1]).operation
        return content_in(row[0], (operation.create if operation.HasField("create") else operation.set_content).content)


def _is_shown(store: DataStore | None) -> TypeGuard[DataStore]:
    return store is not None and store.readable and not store.is_deleted
