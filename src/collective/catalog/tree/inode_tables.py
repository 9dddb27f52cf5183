"""The tree's tables: the only code that writes inodes, links, attributes, and the contents that files had before.

The rules are those of catalog/tree/operations. `history` keeps every content that was replaced or removed, and `gone`
the place of each inode whose last name was removed. Both follow from the entries alone.

Operations change rows in memory, and `write` stores the result: an entry that fills a folder writes the folder's row
once. Until then the database is unchanged, so the owner can also try changes here before it signs them.
"""

import stat
import zlib
from collections import defaultdict
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import fields
from itertools import chain, groupby
from operator import attrgetter, itemgetter

from collective.catalog.database.connection import Database
from collective.catalog.models import earlier_content
from collective.catalog.tree.operations import MAX_DEPTH, ROOT_NUMBER, InodeRow, apply_operation, bounded
from collective.wire import feed_pb2

# A change's place in its store: seq of the entry times this, plus its place in the entry (at most 1,024 operations).
CHANGES_PER_SEQ = 1024
KEPT_XATTR_BYTES = 4096  # of a removed inode: all that ext4 stores. No quota counts them
XATTR_BLOCK = 64  # consecutive inodes that one query checks for extended attributes
_RESTORABLE = (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK)
# Counts rows `h` of `history` without folders; a row with bytes is no folder's, and is not decoded.
COUNT_FILES = "count(*) FILTER (WHERE h.size_bytes OR (removed_mode(h.content) & 61440) <> 16384)"
# Rows of `history` of a tree (?1) and inode (?2) that ended by a change (?3). They began before it, which bounds the
# search in the primary key; + keeps SQLite from reading what ended in all other files.
ENDED_UP_TO = "store = ?1 AND inode = ?2 AND change <= ?3 AND +replaced_change <= ?3"


def is_removed_folder(content: bytes | None) -> bool:
    """Of `history.content`."""
    return stat.S_ISDIR(earlier_content(content).removed.mode)


def was_file(content: bytes | None) -> bool:
    """Whether a `history.content` is of no folder and no link."""
    return stat.S_ISREG(earlier_content(content).removed.mode or stat.S_IFREG)


def make_root(database: Database, store: int, time_ns: int) -> None:
    """The store's root directory, with the time of the feed's first entry."""
    values = store, ROOT_NUMBER, stat.S_IFDIR | 0o755, time_ns, time_ns, time_ns
    database.execute(
        "INSERT INTO inodes (store, number, mode, uid, gid, rdev, link_count, size_bytes, mtime_ns, ctime_ns, atime_ns)"
        " VALUES (?, ?, ?, 0, 0, 0, 2, 0, ?, ?, ?)",
        *values,
    )
    database.execute("INSERT INTO store_numbers VALUES (?, ?)", store, ROOT_NUMBER + 1)


_COLUMNS = [column.name for column in fields(InodeRow)]
_values = attrgetter(*_COLUMNS)
_SELECT = f"SELECT {', '.join(_COLUMNS)} FROM inodes WHERE store = ? AND number = ?"
_INSERT = f"INSERT INTO inodes (store, {', '.join(_COLUMNS)}) VALUES (?{', ?' * len(_COLUMNS)})"
# These tables have triggers, so each statement takes its parameters in VALUES: see `Database.execute_many`.
_UPDATE = f"{_INSERT} ON CONFLICT DO UPDATE SET " + ", ".join(f"{name} = excluded.{name}" for name in _COLUMNS[1:])
_DELETE = "DELETE FROM inodes WHERE (store, number) IN (SELECT * FROM (VALUES (?, ?)))"
_FORGET = (
    "DELETE FROM history WHERE (store, inode, change) IN (WITH ended (store, inode, up_to) AS (VALUES (?, ?, ?))"
    " SELECT h.store, h.inode, h.change FROM ended CROSS JOIN history h USING (store, inode)"
    " WHERE h.change <= up_to AND +h.replaced_change <= up_to)"
)  # the rows that `ENDED_UP_TO` selects


class InodeTables:
    """One DataStore's tree, with the operations of its entry `seq` on top. Each row is read once: the stored tree must
    not change meanwhile. Not to be used after `write`."""

    def __init__(self, database: Database, store: int, seq: int, time_ns: int) -> None:
        self._database = database
        self._store = store
        self.seq = seq
        self.changed_names: set[bytes] = set()  # given or dropped, in any directory
        self._entry_ns = time_ns
        self._highest = database.value("SELECT max(number) FROM inodes WHERE store = ?", store) or 0
        # what was read or changed; None: it is not there
        self._inodes: dict[int, InodeRow | None] = {}
        self._names: defaultdict[int, dict[bytes, int | None]] = defaultdict(dict)
        self._xattrs: defaultdict[int, dict[bytes, bytes | None]] = defaultdict(dict)
        self._with_xattrs: dict[int, list[int]] = {}  # inodes with stored xattrs, by the start of their block
        self._given_names: defaultdict[int, list[tuple[int, bytes]]] = defaultdict(list)  # by inode
        self._gone: dict[int, tuple[int, bytes]] = {}
        # what is to be written
        self._created: dict[int, InodeRow] = {}
        self._changed: dict[int, InodeRow] = {}
        self._statements: dict[str, list[tuple[str, tuple[object, ...]]]] = defaultdict(list)  # all else, by table

    def apply(self, operation: feed_pb2.TreeOperation, index: int) -> str:
        """Apply the operation at `index` of the entry; "" or the reason why it was skipped."""
        self._change = self.seq * CHANGES_PER_SEQ + min(index, CHANGES_PER_SEQ - 1)
        self._time_ns = operation.time_nanoseconds or self._entry_ns
        self._writer, self._actor = operation.id.writer, operation.actor
        return apply_operation(self, operation, self._entry_ns)

    def write(self) -> None:
        """Store what the operations changed."""
        with self._database.change():
            for statement, alike in groupby(chain(*self._statements.values()), itemgetter(0)):
                self._database.execute_many(statement, map(itemgetter(1), alike))
            for statement, rows in ((_INSERT, self._created), (_UPDATE, self._changed)):
                self._database.execute_many(statement, [(self._store, *_values(row)) for row in rows.values()])

    def changed_inodes(self) -> set[int]:
        """Those that the operations made, changed or removed."""
        return {*self._created, *self._changed, *self._gone, *self._xattrs}

    def _defer(self, table: str, statement: str, *values: object) -> None:
        """Have `write` run a statement, whose first value is the tree's number. Those of one table keep their order."""
        self._statements[table].append((statement, (self._store, *values)))

    # ------------------------------------------------------------ reading

    def find(self, number: int) -> InodeRow | None:
        """Later operations change it in place."""
        if number not in self._inodes:
            found = self._database.row(_SELECT, self._store, number) if number <= self._highest else None
            self._inodes[number] = InodeRow(*found) if found else None
        return self._inodes[number]

    def target(self, parent: int, name: bytes) -> int | None:
        names = self._names[parent]
        if name not in names and parent not in self._created:
            query = "SELECT inode FROM links WHERE store = ? AND parent = ? AND name = ?"
            names[name] = self._database.value(query, self._store, bounded(parent), name)
        return names.get(name)

    def place(self, number: int) -> tuple[int, bytes] | None:
        """(parent, name) of an inode, one of them; None of the root and of what is gone."""
        query = "SELECT parent, name FROM links WHERE store = ? AND inode = ?"
        is_new = number > self._highest
        with nullcontext(()) if is_new else self._database.each(query, self._store, bounded(number)) as stored:
            for parent, name in chain(reversed(self._given_names[number]), stored):
                if self._names[parent].get(name, number) == number:
                    return parent, name
        return None

    def last_place(self, number: int) -> tuple[int, bytes] | None:
        """As `place`; of an inode that is gone, where it lost its last name."""
        query = "SELECT parent, name FROM gone WHERE store = ? AND inode = ?"
        return self.place(number) or self._gone.get(number) or self._database.row(query, self._store, bounded(number))

    def path(self, number: int, *below: bytes) -> bytes:
        """The path of an inode within the DataStore, or the last that it had, with names below it; b"" for the root."""
        names = list(reversed(below))
        while number != ROOT_NUMBER and len(names) <= MAX_DEPTH and (place := self.last_place(number)):
            number, name = place
            names.append(name)
        return b"/".join(reversed(names))

    def parent_of(self, directory: int) -> int | None:
        place = self.place(directory)
        return place[0] if place else None

    def children(self, directory: int, most_stored: int = -1) -> list[int]:
        """The inodes in a directory. `most_stored`: how many names are read from the table; -1: all."""
        query = "SELECT name, inode FROM links WHERE store = ? AND parent = ? LIMIT ?"
        names = dict(self._database.rows(query, self._store, directory, most_stored)) | self._names[directory]
        return [number for number in names.values() if number is not None]

    def has_names(self, directory: int) -> bool:
        return bool(self.children(directory, len(self._names[directory]) + 1))  # more than can have been removed

    def xattr(self, number: int, name: bytes) -> bytes | None:
        """An extended attribute; None where it, or the inode, is not there."""
        if name in self._xattrs[number] or number in self._gone:
            return self._xattrs[number].get(name)
        query = "SELECT value FROM xattrs WHERE store = ? AND inode = ? AND name = ?"
        return self._database.value(query, self._store, number, name)

    def xattr_bytes(self, number: int) -> int:
        """The names and values of all extended attributes of an inode that is there."""
        stored = self._database.rows(
            "SELECT name, value FROM xattrs WHERE store = ? AND inode = ?", self._store, number
        )
        present = ({} if number in self._gone else dict(stored)) | self._xattrs[number]
        return sum(len(name) + len(value) for name, value in present.items() if value is not None)

    # ------------------------------------------------------------ what the rules change

    def insert(self, row: InodeRow, content: feed_pb2.Content) -> None:
        row.creator = self._writer
        self._set_content(row, content)
        self._inodes[row.number] = self._created[row.number] = row

    def _set_content(self, row: InodeRow, content: feed_pb2.Content) -> None:
        row.version_id, row.content = _columns(content)
        row.size_bytes, row.content_change, row.content_actor = content.size_bytes, self._change, self._actor

    def _changing(self, number: int) -> InodeRow:
        row = self._inodes[number]
        assert row is not None  # the rules have found it
        if number not in self._created:
            self._changed[number] = row
        return row

    def update(self, number: int, changes: dict[str, int]) -> None:
        row = self._changing(number)
        for column, value in changes.items():
            setattr(row, column, value)

    def replace_content(self, number: int, content: feed_pb2.Content, *, provisional: bool) -> None:
        row = self._changing(number)
        if not row.provisional:
            self._add_history(row, row.content, removed=False)
        self._set_content(row, content)
        row.provisional = provisional

    def remove(self, number: int, parent: int, name: bytes) -> None:
        """Files, folders and links stay in the history with their attributes; files that were not finished do not."""
        row = self._changing(number)
        may_have_xattrs = bool(self._xattrs.get(number)) or self._has_stored_xattrs(number)
        is_unfinished = stat.S_ISREG(row.mode) and row.provisional and row.size_bytes > 0
        if stat.S_IFMT(row.mode) in _RESTORABLE and not is_unfinished:
            content = self._database.decode(feed_pb2.Content, row.content)
            content.removed.CopyFrom(feed_pb2.InodeAttributes(mode=row.mode, uid=row.uid, gid=row.gid))
            content.removed.symlink_target = row.symlink_target or b""
            if may_have_xattrs:
                content.removed.xattrs.extend(self._smallest_xattrs(number))
            self._add_history(row, content.SerializeToString(), removed=True)
        self._inodes[number], self._gone[number] = None, (parent, name)
        for by_inode in (self._created, self._changed, self._xattrs):
            by_inode.pop(number, None)
        self._defer("gone", "INSERT OR REPLACE INTO gone VALUES (?, ?, ?, ?, ?)", number, parent, name, self._change)
        self._defer("inodes", _DELETE, number)
        if may_have_xattrs:
            self._defer("xattrs", "DELETE FROM xattrs WHERE store = ? AND inode = ?", number)

    def _has_stored_xattrs(self, number: int) -> bool:
        """One query covers a block of numbers: files that are removed together were mostly made together."""
        first = number - number % XATTR_BLOCK
        if first not in self._with_xattrs:
            query = "SELECT DISTINCT inode FROM xattrs WHERE store = ? AND inode >= ? AND inode < ?"
            self._with_xattrs[first] = self._database.column(query, self._store, first, first + XATTR_BLOCK)
        return number in self._with_xattrs[first]

    def _smallest_xattrs(self, number: int) -> Iterator[feed_pb2.SetXattr]:
        """Of an inode that is there, up to `KEPT_XATTR_BYTES` of names and values."""
        changed, left = self._xattrs[number], KEPT_XATTR_BYTES
        query = (
            "SELECT name, value FROM xattrs WHERE store = ? AND inode = ? AND length(value) < ?"
            " ORDER BY length(name) + length(value), name LIMIT ?"
        )
        stored = self._database.rows(query, self._store, number, left, left + len(changed))
        present = ({} if number in self._gone else dict(stored)) | changed
        sized = [(len(name) + len(value), name, value) for name, value in present.items() if value is not None]
        for size_bytes, name, value in sorted(sized):
            if (left := left - size_bytes) < 0:
                return
            yield feed_pb2.SetXattr(name=name, value=value)

    def _add_history(self, row: InodeRow, content: bytes | None, *, removed: bool) -> None:
        was = row.number, row.content_change, content, row.version_id, row.size_bytes, row.mtime_ns, row.content_actor
        ended = self._change, self._time_ns, removed
        self._defer("history", "INSERT OR REPLACE INTO history VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", *was, *ended)

    def add_name(self, parent: int, name: bytes, number: int) -> None:
        self._names[parent][name] = number
        self.changed_names.add(name)
        self._given_names[number].append((parent, name))
        self._defer("links", "INSERT OR REPLACE INTO links VALUES (?, ?, ?, ?)", parent, name, number)

    def drop_name(self, parent: int, name: bytes) -> None:
        self._names[parent][name] = None
        self.changed_names.add(name)
        self._defer("links", "DELETE FROM links WHERE store = ? AND parent = ? AND name = ?", parent, name)

    def set_xattr(self, number: int, name: bytes, value: bytes | None) -> None:
        self._xattrs[number][name] = value
        if value is None:
            self._defer("xattrs", "DELETE FROM xattrs WHERE store = ? AND inode = ? AND name = ?", number, name)
        else:
            self._defer("xattrs", "INSERT OR REPLACE INTO xattrs VALUES (?, ?, ?, ?)", number, name, value)

    def forget(self, number: int, up_to_change: int) -> None:
        self._defer("history", _FORGET, bounded(number), min(up_to_change, (1 << 63) - 1))


def _columns(content: feed_pb2.Content) -> tuple[bytes | None, bytes | None]:
    """(version_id, content)."""
    if not content.version_id and not content.inline:
        return None, None
    stored = feed_pb2.Content()
    stored.CopyFrom(content)
    stored.ClearField("removed")  # only the history may set this field
    if not content.version_id:
        stored.inline_crc32 = zlib.crc32(content.inline)
    return content.version_id or None, stored.SerializeToString()
