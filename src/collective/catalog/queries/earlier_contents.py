"""The space that removed and replaced contents of a DataStore take, beside its present files. Each byte counts once:

    a version that several of them have             with the one that ended last
    the same bytes stored twice                     once: versions whose lists of chunks are equal
    a large file of which a part was changed        only the chunks that were replaced

The DataStore must be readable here. Chunks whose list is missing here do not count.
"""

import json
import sys
from collections import Counter
from collections.abc import Iterator, Set
from typing import NamedTuple

from collective.catalog.models import DataStore
from collective.catalog.queries.reader import Reader
from collective.core.layout import chunks_on
from collective.core.sizes import KIB
from collective.core.spool import Spool
from collective.wire import feed_pb2

COMPARED_BYTES = 64 * KIB  # smaller ones are not compared: they may be many, and matter little
COMPARED_AT_MOST = 20_000  # files that are there, beside all earlier contents: half a second


class EarlierContent(NamedTuple):
    """`ended`: the change that replaced or removed it. `size_bytes`: plain bytes that nothing else has. `member`: the
    domain of its writer."""

    ended: int
    size_bytes: int
    member: str
    inode: int


def earlier_contents(reader: Reader, store: DataStore) -> Iterator[EarlierContent]:
    """The earlier contents that are stored in chunks. Reads all of them: not for event loops."""
    with reader.database.each(
        "SELECT max(h.replaced_change), h.version_id, h.size_bytes, h.actor, h.inode FROM history h"
        " WHERE h.store = ?1 AND h.version_id IS NOT NULL"
        " AND NOT EXISTS (SELECT 1 FROM inodes i WHERE i.version_id = h.version_id AND i.store = ?1)"
        " AND NOT EXISTS (SELECT 1 FROM versions v WHERE v.version_id = h.version_id AND v.feed_id = ?2"
        " AND v.released) GROUP BY h.version_id"
        " ORDER BY 1 DESC, 2 DESC",  # what several have goes with the one that ended last
        store.store_number,
        store.feed_id,
    ) as selected:
        rows = Spool(
            reader.database.path.parent,
            (_Row(ended, version, size, member_of(actor), inode) for ended, version, size, actor, inode in selected),
        )
    lists = _ChunkLists(reader, store)
    of_file: dict[tuple[int, bytes], list[_Row]] = {}
    for row in _different(rows, lists):
        if row.size_bytes > store.chunk_size_bytes:  # a file of one chunk has nothing in common with another
            of_file.setdefault(lists.file(row.inode), []).append(row)
        else:
            yield EarlierContent(row.ended, row.size_bytes, row.member, row.inode)
    for (_, existing), versions in of_file.items():
        if not existing and len(versions) == 1:
            (row,) = versions
            yield EarlierContent(row.ended, row.size_bytes, row.member, row.inode)
            continue
        seen: set[bytes] = set()
        lists.add_chunks(existing, seen)
        for row in versions:
            yield EarlierContent(row.ended, lists.add_chunks(row.version, seen), row.member, row.inode)


def small_earlier_bytes(reader: Reader, store: DataStore) -> Counter[str]:
    """Bytes of inline earlier contents, by their writers' domains."""
    found: Counter[str] = Counter()
    query = "SELECT actor, total(size_bytes) FROM history WHERE store = ? AND version_id IS NULL GROUP BY actor"
    for actor, size in reader.database.rows(query, store.store_number):
        found[member_of(actor)] += int(size)
    return found


def member_of(actor: str) -> str:
    """The member domain of the component that an entry names."""
    return sys.intern(actor.rpartition("@")[2])  # a million rows may name it


class _Row(NamedTuple):
    ended: int
    version: bytes
    size_bytes: int
    member: str
    inode: int


def _different(rows: Spool[_Row], lists: _ChunkLists) -> Iterator[_Row]:
    """The rows whose contents equal neither a present file's nor an earlier row's."""
    sizes = Counter(row.size_bytes for row in rows if row.size_bytes >= COMPARED_BYTES)
    existing = lists.present_with_sizes(sizes.keys())
    if len(existing) > COMPARED_AT_MOST:
        existing = {}
    sizes.update(existing.values())
    seen = {lists.names(version) for version in existing}
    for row in rows:
        if sizes[row.size_bytes] > 1:
            names = lists.names(row.version)
            if names in seen:
                continue
            seen.add(names)
        yield row


class _ChunkLists:
    """The lists of chunks of one DataStore's versions."""

    def __init__(self, reader: Reader, store: DataStore) -> None:
        self._reader = reader
        self._store = store

    def present_with_sizes(self, sizes: Set[int]) -> dict[bytes, int]:
        """Versions of files that are there, of one of these sizes: version -> size. Stops at one too many."""
        if not sizes:
            return {}
        rows = self._reader.database.rows(
            # copies of a file share its version
            "SELECT DISTINCT version_id, size_bytes FROM inodes WHERE store = ? AND version_id IS NOT NULL"
            " AND size_bytes IN (SELECT value FROM json_each(?)) LIMIT ?",
            self._store.store_number,
            json.dumps(list(sizes)),
            COMPARED_AT_MOST + 1,
        )
        return dict(rows)

    def names(self, version: bytes) -> tuple[bytes, ...]:
        """Hashes of its lists: equal when the chunks are."""
        query = "SELECT layout FROM versions WHERE feed_id = ? AND version_id = ?"
        layout = self._reader.database.value(query, self._store.feed_id, version)
        return tuple(self._reader.database.decode(feed_pb2.Layout, layout).pages)

    def file(self, inode: int) -> tuple[int, bytes]:
        """(inode, present version or b"") of the file that an earlier content belongs to. Programs that save by
        renaming make a new inode each time: the file at the same place counts, or the last one that was there."""
        row = self._reader.database.row(
            "SELECT i.number, coalesce(i.version_id, x'') FROM inodes i WHERE i.store = ?1 AND i.number = coalesce("
            "(SELECT l.inode FROM gone g JOIN links l ON l.store = g.store AND l.parent = g.parent AND l.name = g.name"
            " WHERE g.store = ?1 AND g.inode = ?2), ?2)",
            self._store.store_number,
            inode,
        ) or self._reader.database.row(
            "SELECT max(o.inode), x'' FROM gone g JOIN gone o ON o.store = g.store AND o.parent = g.parent"
            " AND o.name = g.name WHERE g.store = ? AND g.inode = ? HAVING max(o.inode) IS NOT NULL",
            self._store.store_number,
            inode,
        )
        return (row[0], row[1]) if row is not None else (inode, b"")

    def add_chunks(self, version: bytes, seen: set[bytes]) -> int:
        """Add a version's chunks to `seen`; the plain bytes of those that are new."""
        chunks = chunks_on(self._reader.pages(self.names(version)).values())
        new = set(chunks) - seen
        seen |= new
        return sum(chunks[id_] for id_ in new)
