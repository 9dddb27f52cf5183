"""Which chunks a member may name in a content without sending them.

Who names a chunk that lies here gets a copy that he can open. So it has to be his already: he sent it, he shows that he
has it, or a content lists it that he may read in the same DataStore, or in one of his own. Keys differ by DataStore, so
an honest home names no other. A chunk belongs to the DataStore that listed it here first, whoever names it later.
"""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Container, Iterable

from collective.catalog.feeds.writer import FeedWriter
from collective.wire import feed_pb2

VERSIONS_AT_ONCE = 64  # films have thousands of chunks each
NOTHING = (0, b"", b"")


class ChunkOrigins:
    """Read from the lists of chunks when it is first asked, then kept up to date: 17 bytes of memory a chunk, 42 MB for
    20 TB. Thread-safe."""

    def __init__(self, writer: FeedWriter) -> None:
        self._writer = writer
        self._lock = threading.Lock()
        self._table = sqlite3.connect(":memory:", check_same_thread=False, isolation_level=None)
        self._table.execute("PRAGMA journal_mode = OFF")  # it takes half of the time, and nothing is rolled back
        self._stores: list[bytes] = []
        self._clear()

    def _clear(self) -> None:
        self._last = NOTHING  # of `versions`: rowid and key
        self._table.execute("DROP TABLE IF EXISTS origins")
        # the first eight bytes of an id tell them apart: who is mistaken for another is asked to show what he has
        self._table.execute("CREATE TABLE origins (chunk INTEGER PRIMARY KEY, store INTEGER NOT NULL)")

    def read_on(self) -> bool:
        """Read the next versions that this home wrote, or ever said it holds; whether there may be more. To be repeated
        before `foreign`."""
        with self._lock:
            last = self._writer.database.row("SELECT feed_id, version_id FROM versions WHERE rowid = ?", self._last[0])
            if self._last != NOTHING and last != self._last[1:]:
                self._clear()  # rows were taken back, and their numbers may be given anew
            rows = self._writer.database.rows(
                "SELECT v.rowid, v.feed_id, v.version_id, v.layout, v.writer = ?1 OR EXISTS (SELECT 1"
                " FROM stated_copies s WHERE s.feed_id = v.feed_id AND s.domain = ?1 AND s.version_id = v.version_id)"
                " FROM versions v WHERE v.rowid > ?2 ORDER BY v.rowid LIMIT ?3",
                self._writer.own_domain,
                self._last[0],
                VERSIONS_AT_ONCE,
            )
            for number, store_id, version_id, layout, is_here in rows:
                self._last = number, store_id, version_id
                if is_here:
                    self._add(store_id, self._writer.reader.chunk_ids(feed_pb2.Layout.FromString(layout)))
            return len(rows) == VERSIONS_AT_ONCE

    def note(self, store_id: bytes, chunk_ids: Iterable[bytes]) -> None:
        """A content that lists them is here now."""
        with self._lock:
            self._add(store_id, chunk_ids)

    def _add(self, store_id: bytes, chunk_ids: Iterable[bytes]) -> None:
        if store_id not in self._stores:
            self._stores.append(store_id)
        number = self._stores.index(store_id)
        self._table.executemany(
            "INSERT OR IGNORE INTO origins VALUES (?, ?)", [(_key(id_), number) for id_ in chunk_ids]
        )

    def foreign(self, member: str, store_id: bytes, chunk_ids: Iterable[bytes], sent: Container[bytes]) -> set[bytes]:
        """Those of these chunks that a member may not name in a content of a DataStore unless he has them. `sent`: what
        others sent here lately; it may be listed by nothing yet."""
        with self._lock:
            query = "SELECT store FROM origins WHERE chunk = ?"
            found = {id_: self._table.execute(query, (_key(id_),)).fetchone() for id_ in chunk_ids}
            stores = {row[0]: self._stores[row[0]] for row in found.values() if row is not None}
        now = self._writer.clock.wall()
        may_name = {number: self._may_name(member, store_id, origin, now) for number, origin in stores.items()}
        return {id_ for id_, row in found.items() if (id_ in sent if row is None else not may_name[row[0]])}

    def _may_name(self, member: str, store_id: bytes, origin: bytes, now: float) -> bool:
        reader = self._writer.reader
        if origin == store_id:
            return reader.may_read(member, store_id, now)
        owners = {store.feed_id: store.owner for store in reader.datastores()}
        if owners.get(origin) == member:
            return True  # he made a folder of it a DataStore
        # who takes over what a removed member left goes on with the same chunks
        return owners.get(origin) not in reader.active_members()


def _key(chunk_id: bytes) -> int:
    return int.from_bytes(chunk_id[:8], "big", signed=True)
