"""Which chunks a member may refer to in a new version without sending them.

A member that refers to a chunk stored here can get a copy of it. So it must have access already: it sent the chunk,
proves that it has it, may read the same DataStore or one adopted from its owner, or owns the DataStore that lists the
chunk. Keys differ by DataStore, so an honest home refers to no other chunk. A chunk belongs to the first DataStore that
listed it here.
"""

import sqlite3
import threading
from collections.abc import Container, Iterable

from collective.catalog.feeds.writer import FeedWriter
from collective.core.address import FederatedAddress
from collective.wire import feed_pb2

VERSIONS_AT_ONCE = 64  # films have thousands of chunks each
NOTHING = (0, b"", b"")


class ChunkOrigins:
    """An index from chunk to DataStore, built from the manifests on first use and then kept up to date: 17 bytes of
    memory a chunk, 42 MB for 20 TB. Thread-safe."""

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
        # keyed by the first eight bytes of an id: after a collision the member is asked to prove that it has the chunk
        self._table.execute("CREATE TABLE origins (chunk INTEGER PRIMARY KEY, store INTEGER NOT NULL)")

    def read_on(self) -> bool:
        """Index the next versions that this home wrote or ever stated; whether there may be more. Repeat until False
        before calling `foreign`."""
        with self._lock:
            last = self._writer.database.row("SELECT feed_id, version_id FROM versions WHERE rowid = ?", self._last[0])
            if self._last != NOTHING and last != self._last[1:]:
                self._clear()  # rows were rolled back, and their rowids may be reused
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
                    decoded = self._writer.database.decode(feed_pb2.Layout, layout)
                    self._add(store_id, self._writer.reader.chunk_ids(decoded))
            return len(rows) == VERSIONS_AT_ONCE

    def note(self, store_id: bytes, chunk_ids: Iterable[bytes]) -> None:
        """Index the chunks of a version that has just arrived."""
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
        """The chunks that a member may use in a DataStore only after proving that it has them. `sent`: chunks that
        others sent here recently, which no version may list yet."""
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
        source = reader.find_store(origin)
        if source is None or source.owner == member:
            return True  # the member made one of its folders a DataStore; the outer one may be deleted since
        if not source.is_orphaned:
            return False
        return self._may_fetch(member, origin, now) or source.owner in self._adopted_from(member, now)

    def _may_fetch(self, member: str, store_id: bytes, now: float) -> bool:
        return self._writer.reader.may_fetch(FederatedAddress("coord", member), store_id, now).allowed

    def _adopted_from(self, member: str, now: float) -> set[str]:
        """The removed members whose chunks lie in adopted DataStores that a member may read. An adoption by a reader
        who was revoked does not count; one whose grant has expired since does. Whole members, because a DataStore that
        was a folder shares chunks with the outer one."""
        reader, owners = self._writer.reader, set[str]()
        for new in reader.datastores():
            if new.is_orphaned or not new.adopts or not reader.may_read(member, new.feed_id, now):
                continue
            if new.owner == self._writer.own_domain or self._may_fetch(new.owner, new.adopts, 0.0):
                chain, old = set[str](), reader.find_store(new.adopts)
                while old is not None and old.is_orphaned and old.owner not in chain:
                    chain.add(old.owner)
                    old = reader.find_store(old.adopts)
                owners |= chain
        return owners


def _key(chunk_id: bytes) -> int:
    return int.from_bytes(chunk_id[:8], "big", signed=True)
