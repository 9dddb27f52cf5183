"""Which folders of the library changed: names in them, or contents of their files."""

from __future__ import annotations

import stat
from dataclasses import dataclass, field
from typing import NamedTuple

from collective.catalog.models import DataStore
from collective.catalog.queries.reader import Reader
from collective.catalog.tree.inode_tables import CHANGES_PER_SEQ


class ChangedFolder(NamedTuple):
    """Its path in the joined tree, and by the DataStore's own path, as merged mounts show it."""

    shown_path: bytes
    own_path: bytes


@dataclass
class _Watermark:
    """A DataStore at one look: the last entry in its tree, the last change of a content, its folders' dates."""

    seq: int
    content_change: int = 0
    dates: dict[int, int] = field(default_factory=dict)


class ChangedFolders:
    """Compares the library with what it was at the last call. Each call looks through the DataStores that changed: a
    million files take half a second, so ask now and then, from a thread."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._seen: dict[bytes, _Watermark] = {}
        self._roots: dict[bytes, list[ChangedFolder]] = {}  # where each DataStore stood; nowhere if deleted

    def next(self) -> list[ChangedFolder]:
        """The folders that changed since the last call. Of nested new folders only the topmost is listed, and its
        parent only if files were also written or removed there. A moved DataStore is listed at both paths."""
        changed = []
        for store in self._reader.datastores():
            feed = self._reader.feed(store.feed_id)
            if feed is None or not store.readable:
                continue
            shown = self._reader.tree.shown_path(store)
            root = [] if store.is_deleted else [ChangedFolder(shown, store.path)]
            if self._roots.get(store.feed_id, root) != root:
                changed += self._roots[store.feed_id] + root
            self._roots[store.feed_id] = root
            before = self._seen.get(store.feed_id)
            if before is None or before.seq != feed.opened_seq:
                now = self._seen[store.feed_id] = self._look(store, feed.opened_seq)
                if before is not None and not store.is_deleted:
                    changed += [
                        ChangedFolder(shown + folder, store.path + folder)
                        for folder in self._compare(store, len(shown), before, now)
                    ]
        return changed

    def _look(self, store: DataStore, seq: int) -> _Watermark:
        database, tree = self._reader.database, store.store_number
        folders = "SELECT number, mtime_ns FROM inodes WHERE store = ? AND mode & ? = ?"
        dates = dict(database.rows(folders, tree, stat.S_IFMT(0xFFFF), stat.S_IFDIR))
        last = database.value("SELECT ifnull(max(content_change), 0) FROM inodes WHERE store = ?", tree)
        return _Watermark(seq, last, dates)

    def _compare(self, store: DataStore, root_length: int, before: _Watermark, now: _Watermark) -> set[bytes]:
        """Paths below the DataStore's root, which is empty; each begins with a slash."""

        def inner(number: int) -> bytes:
            return self._reader.tree.path_of(store, number)[root_length:]

        fresh = {inner(number) for number in now.dates if number not in before.dates}
        changed = {inner(number) for number, date in now.dates.items() if before.dates.get(number, date) != date}
        query = "SELECT number FROM inodes WHERE store = ? AND content_change > ?"
        written = self._reader.database.column(query, store.store_number, before.content_change)
        of_files = {_folder(inner(number)) for number in written if number not in now.dates}
        query = "SELECT DISTINCT +parent FROM gone WHERE store = ? AND change >= ?"  # +: faster without the index
        removed_from = self._reader.database.column(query, store.store_number, (before.seq + 1) * CHANGES_PER_SEQ)
        of_files |= {inner(number) for number in removed_from if number in now.dates}
        made_in = {_folder(folder) for folder in fresh}
        return {folder for folder in fresh if _folder(folder) not in fresh} | (((changed - made_in) | of_files) - fresh)


def _folder(path: bytes) -> bytes:
    return path.rpartition(b"/")[0]
