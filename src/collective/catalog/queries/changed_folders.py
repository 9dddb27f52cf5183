"""Which folders of the library changed: names in them, or contents of their files."""

import json
import stat
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from collective.catalog.models import DataStore
from collective.catalog.queries.reader import Reader
from collective.catalog.tree.inode_tables import CHANGES_PER_SEQ

_ENTRIES = "SELECT parent, CAST(group_concat(inode || '/' || name, '/') AS BLOB) FROM links WHERE store = ?"
_WRITTEN = (
    "SELECT i.number, l.parent FROM inodes i CROSS JOIN links l INDEXED BY links_by_inode"
    " ON l.store = i.store AND l.inode = i.number WHERE i.store = ? AND i.content_change > ?"
)


class ChangedFolder(NamedTuple):
    """Its path in the joined tree, and by the DataStore's own path, as merged mounts show it."""

    shown_path: bytes
    own_path: bytes


@dataclass
class _Watermark:
    """A DataStore at one look: the last entry in its tree, the last change of a content, its folders' dates and
    the hashes of their entries."""

    seq: int
    content_change: int = 0
    dates: dict[int, int] = field(default_factory=dict)
    entries: dict[int, int] = field(default_factory=dict)


class ChangedFolders:
    """Compares the library with what it was at the last call. Each call looks through the DataStores that changed: a
    million files take a second, so ask now and then, from a thread."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._seen: dict[bytes, _Watermark] = {}
        self._roots: dict[bytes, ChangedFolder] | None = None  # where each readable DataStore stood

    def next(self) -> list[ChangedFolder]:
        """The folders that changed since the last call. Of nested new folders only the topmost is listed, and its
        parent only if something else changed there too. A DataStore that came or went is listed, one that moved at
        both paths."""
        changed, roots = [], {}
        for store in self._reader.datastores():
            feed = self._reader.feed(store.feed_id)
            if feed is None or not store.readable:
                continue
            shown = self._reader.tree.shown_path(store)
            if not store.is_deleted:
                roots[store.feed_id] = ChangedFolder(shown, store.path)
            before = self._seen.get(store.feed_id)
            if before is None or before.seq != feed.opened_seq:
                now = self._seen[store.feed_id] = self._look(store, feed.opened_seq)
                if before is not None and not store.is_deleted:
                    changed += [
                        ChangedFolder(shown + folder, store.path + folder)
                        for folder in self._compare(store, len(shown), before, now)
                    ]
        if self._roots is not None:
            changed += sorted(root for _, root in self._roots.items() ^ roots.items())
        self._roots = roots
        return changed

    def _look(self, store: DataStore, seq: int) -> _Watermark:
        database, tree = self._reader.database, store.store_number
        folders = "SELECT number, mtime_ns FROM inodes WHERE store = ? AND mode & ? = ?"
        dates = dict(database.rows(folders, tree, stat.S_IFMT(0xFFFF), stat.S_IFDIR))
        last = database.value("SELECT ifnull(max(content_change), 0) FROM inodes WHERE store = ?", tree)
        with database.each(f"{_ENTRIES} GROUP BY parent", tree) as rows:
            return _Watermark(seq, last, dates, {parent: hash(entries) for parent, entries in rows})

    def _has_only_grown(self, store: DataStore, folder: int, new: Sequence[int], before: _Watermark) -> bool:
        """Whether a folder has the same entries as before, beside these new inodes."""
        query = f"{_ENTRIES} AND parent = ? AND inode NOT IN (SELECT value FROM json_each(?)) GROUP BY parent"
        row = self._reader.database.row(query, store.store_number, folder, json.dumps(new))
        return (hash(row[1]) if row else None) == before.entries.get(folder)

    def _compare(self, store: DataStore, root_length: int, before: _Watermark, now: _Watermark) -> set[bytes]:
        """Paths below the DataStore's root, which is empty; each begins with a slash."""

        def inner(number: int) -> bytes:
            return self._reader.tree.path_of(store, number)[root_length:]

        new = {number: inner(number) for number in now.dates if number not in before.dates}
        fresh, made_in = set(new.values()), defaultdict[bytes, list[int]](list)
        for number, path in new.items():
            made_in[_folder(path)].append(number)
        changed = {
            path
            for number, date in now.dates.items()
            if number not in new
            if before.dates[number] != date or before.entries.get(number) != now.entries.get(number)
            if (path := inner(number)) not in made_in or not self._has_only_grown(store, number, made_in[path], before)
        }
        written = self._reader.database.rows(_WRITTEN, store.store_number, before.content_change)
        of_files = set(map(inner, {parent for number, parent in written if number not in now.dates}))
        query = "SELECT DISTINCT +parent FROM gone WHERE store = ? AND change >= ?"  # +: faster without the index
        removed_from = self._reader.database.column(query, store.store_number, (before.seq + 1) * CHANGES_PER_SEQ)
        of_files |= {inner(number) for number in removed_from if number in now.dates}
        return {folder for folder in fresh if _folder(folder) not in fresh} | ((changed | of_files) - fresh)


def _folder(path: bytes) -> bytes:
    return path.rpartition(b"/")[0]
