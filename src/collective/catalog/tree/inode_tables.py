"""The tree's tables: the only code that writes inodes, links, attributes, and the contents that files had before.

The rules are those of catalog/tree/operations. `history` keeps every content that was replaced or removed, and `gone`
the place of each inode whose last name was removed. Both follow from the entries alone.

New inodes and names, and changed columns of inodes, are collected and written together: an entry that fills a folder
writes the folder's row once. Any other read or write first writes what was collected.
"""

from __future__ import annotations

import sqlite3
import stat
from collections.abc import Sequence
from typing import Any

from collective.catalog.tree.operations import ROOT_NUMBER, Attributes, Inode, StoredContent, apply_operation, bounded
from collective.wire import feed_pb2

# A change's place in its store: seq of the entry times this, plus its place in the entry (at most 1,024 operations).
CHANGES_PER_SEQ = 1024
_RESTORABLE = (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK)
# Groups rows `h` of `history` for `count_files`; a row with bytes is no folder's.
COUNTED_BY = "CASE WHEN NOT h.size_bytes THEN h.content END"


def is_removed_folder(content: bytes | None) -> bool:
    """Of `history.content`."""
    return stat.S_ISDIR(feed_pb2.Content.FromString(content or b"").removed.mode)


def count_files(groups: Sequence[tuple[Any, ...]]) -> tuple[int, int]:
    """(files, bytes) of groups (`COUNTED_BY`, rows, bytes), without folders."""
    files = sum(rows for content, rows, _ in groups if not is_removed_folder(content))
    return files, sum(size_bytes or 0 for _, _, size_bytes in groups)


def make_root(connection: sqlite3.Connection, store: int, time_ns: int) -> None:
    """The store's root directory, with the time of the feed's first entry."""
    connection.execute(
        "INSERT INTO inodes (store, number, mode, uid, gid, rdev, link_count, size_bytes, mtime_ns, ctime_ns, atime_ns)"
        " VALUES (?, ?, ?, 0, 0, 0, 2, 0, ?, ?, ?)",
        (store, ROOT_NUMBER, stat.S_IFDIR | 0o755, time_ns, time_ns, time_ns),
    )
    connection.execute("INSERT INTO store_numbers VALUES (?, ?)", (store, ROOT_NUMBER + 1))


class InodeTables:
    """One DataStore's tree in the tables, for the operations of one entry. `write` ends it."""

    def __init__(self, connection: sqlite3.Connection, store: int, seq: int, time_ns: int) -> None:
        self._connection = connection
        self._store = store
        self._seq = seq
        self._entry_ns = time_ns
        self._known: dict[int, Inode] = {}
        self._highest: int | None = None  # no inode has a higher number
        self._new_inodes: list[tuple[Any, ...]] = []
        self._new_names: dict[tuple[int, bytes], int] = {}
        self._changes: dict[int, dict[str, int]] = {}
        self._made: dict[int, dict[bytes, int]] = {}  # folders of this entry, with all their names

    def apply(self, operation: feed_pb2.TreeOperation, index: int) -> str:
        """Apply the operation at `index` of the entry; "" or the reason why it was skipped."""
        self._change = self._seq * CHANGES_PER_SEQ + min(index, CHANGES_PER_SEQ - 1)
        self._time_ns = operation.time_nanoseconds or self._entry_ns
        self._writer, self._actor = operation.id.writer, operation.actor
        return apply_operation(self, operation, self._entry_ns)

    def write(self) -> None:
        """Bring what was gathered to the tables."""
        if self._new_inodes:
            self._connection.executemany(f"INSERT INTO inodes VALUES ({', '.join('?' * 18)})", self._new_inodes)
            self._new_inodes.clear()
        if self._new_names:
            rows = [(self._store, parent, name, number) for (parent, name), number in self._new_names.items()]
            self._connection.executemany("INSERT OR REPLACE INTO links VALUES (?, ?, ?, ?)", rows)
            self._new_names.clear()
        for number, changes in self._changes.items():
            assignments = ", ".join(f"{column} = ?" for column in changes)
            values = (*changes.values(), self._store, number)
            self._connection.execute(f"UPDATE inodes SET {assignments} WHERE store = ? AND number = ?", values)
        self._changes.clear()

    # ------------------------------------------------------------ what the rules ask

    def find(self, number: int) -> Inode | None:
        known = self._known.get(number)
        if known is not None:
            return known
        if self._highest is None:
            row = self._connection.execute("SELECT max(number) FROM inodes WHERE store = ?", (self._store,)).fetchone()
            self._highest = row[0] or 0
        if number > self._highest:
            return None
        row = self._connection.execute(
            "SELECT number, mode, link_count FROM inodes WHERE store = ? AND number = ?", (self._store, number)
        ).fetchone()
        if row is None:
            return None
        inode = self._known[number] = Inode(*row)
        return inode

    def target(self, parent: int, name: bytes) -> int | None:
        if parent in self._made:
            return self._made[parent].get(name)
        number = self._new_names.get((parent, name))
        if number is not None:
            return number
        row = self._connection.execute(
            "SELECT inode FROM links WHERE store = ? AND parent = ? AND name = ?", (self._store, bounded(parent), name)
        ).fetchone()
        return int(row[0]) if row else None

    def parent_of(self, directory: int) -> int | None:
        self.write()
        row = self._connection.execute(
            "SELECT parent FROM links WHERE store = ? AND inode = ?", (self._store, directory)
        ).fetchone()
        return int(row[0]) if row else None

    def has_names(self, directory: int) -> bool:
        self.write()
        query = "SELECT 1 FROM links WHERE store = ? AND parent = ? LIMIT 1"
        return self._connection.execute(query, (self._store, directory)).fetchone() is not None

    # ------------------------------------------------------------ what the rules change

    def insert(self, number: int, attributes: Attributes) -> None:
        content = attributes.content
        version_id, stored = _columns(content)
        self._new_inodes.append(
            (
                self._store,
                number,
                attributes.mode,
                attributes.uid,
                attributes.gid,
                attributes.rdev,
                attributes.link_count,
                content.size_bytes,
                attributes.mtime_ns,
                attributes.ctime_ns,
                attributes.mtime_ns,
                attributes.symlink_target,
                version_id,
                self._writer,
                self._change,
                self._actor,
                content.provisional,
                stored,
            )
        )
        self._known[number] = Inode(number, attributes.mode, attributes.link_count)
        if self._highest is not None:
            self._highest = max(self._highest, number)
        if stat.S_ISDIR(attributes.mode):
            self._made[number] = {}

    def update(self, number: int, changes: dict[str, int]) -> None:
        self._changes.setdefault(number, {}).update(changes)
        known = self._known.get(number)
        if known is not None and not changes.keys().isdisjoint(("mode", "link_count")):
            self._known[number] = Inode(
                number, changes.get("mode", known.mode), changes.get("link_count", known.link_count)
            )

    def replace_content(self, number: int, content: StoredContent, mtime_ns: int, ctime_ns: int) -> None:
        self._remember(number)
        self._connection.execute(
            "UPDATE inodes SET size_bytes = ?, version_id = ?, content = ?, mtime_ns = ?, ctime_ns = ?,"
            " content_change = ?, content_actor = ?, provisional = ? WHERE store = ? AND number = ?",
            (
                content.size_bytes,
                *_columns(content),
                mtime_ns,
                ctime_ns,
                self._change,
                self._actor,
                content.provisional,
                self._store,
                number,
            ),
        )

    def _remember(self, number: int) -> None:
        """What is about to be replaced stays findable, unless it was only on the way to something."""
        self.write()
        self._connection.execute(
            "INSERT OR REPLACE INTO history SELECT store, number, content_change, content, version_id, size_bytes,"
            " mtime_ns, content_actor, ?, ?, 0 FROM inodes"
            " WHERE store = ? AND number = ? AND NOT provisional AND (mode & ?) = ?",
            (self._change, self._time_ns, self._store, number, stat.S_IFMT(0xFFFF), stat.S_IFREG),
        )

    def _remember_removed(self, number: int) -> None:
        """Files, folders and links stay findable with their attributes; files that were not finished do not."""
        self.write()
        row = self._connection.execute(
            "SELECT mode, uid, gid, symlink_target, content, provisional AND size_bytes > 0 AND (mode & 61440) = 32768"
            " FROM inodes WHERE store = ? AND number = ?",
            (self._store, number),
        ).fetchone()
        if row is None or row[5] or stat.S_IFMT(row[0]) not in _RESTORABLE:
            return
        mode, uid, gid, target, stored, _ = row
        content = feed_pb2.Content.FromString(stored or b"")
        content.removed.CopyFrom(feed_pb2.InodeAttributes(mode=mode, uid=uid, gid=gid, symlink_target=target or b""))
        self._connection.execute(
            "INSERT OR REPLACE INTO history SELECT store, number, content_change, ?, version_id, size_bytes,"
            " mtime_ns, content_actor, ?, ?, 1 FROM inodes WHERE store = ? AND number = ?",
            (content.SerializeToString(), self._change, self._time_ns, self._store, number),
        )

    def remove(self, number: int, parent: int, name: bytes) -> None:
        self._remember_removed(number)
        self._connection.execute(
            "INSERT OR REPLACE INTO gone VALUES (?, ?, ?, ?, ?)", (self._store, number, parent, name, self._change)
        )
        key = (self._store, number)
        self._connection.execute("DELETE FROM inodes WHERE store = ? AND number = ?", key)
        self._connection.execute("DELETE FROM xattrs WHERE store = ? AND inode = ?", key)
        self._known.pop(number, None)
        self._made.pop(number, None)

    def add_name(self, parent: int, name: bytes, number: int) -> None:
        self._new_names[parent, name] = number
        if parent in self._made:
            self._made[parent][name] = number

    def drop_name(self, parent: int, name: bytes) -> None:
        self.write()
        if parent in self._made:
            del self._made[parent][name]
        self._connection.execute(
            "DELETE FROM links WHERE store = ? AND parent = ? AND name = ?", (self._store, parent, name)
        )

    def set_xattr(self, number: int, name: bytes, value: bytes | None) -> None:
        if value is None:
            self._connection.execute(
                "DELETE FROM xattrs WHERE store = ? AND inode = ? AND name = ?", (self._store, number, name)
            )
        else:
            self._connection.execute(
                "INSERT OR REPLACE INTO xattrs VALUES (?, ?, ?, ?)", (self._store, number, name, value)
            )

    def forget(self, number: int, up_to_change: int) -> None:
        self._connection.execute(
            "DELETE FROM history WHERE store = ? AND inode = ? AND replaced_change <= ?",
            (self._store, bounded(number), min(up_to_change, (1 << 63) - 1)),
        )


def _columns(stored: StoredContent) -> tuple[bytes | None, bytes | None]:
    """(version_id, content)."""
    content = stored.content
    if content is None:
        return None, None
    if content.HasField("removed"):  # said by a writer it means nothing
        content = feed_pb2.Content.FromString(content.SerializeToString())
        content.ClearField("removed")
    return content.version_id or None, content.SerializeToString()
