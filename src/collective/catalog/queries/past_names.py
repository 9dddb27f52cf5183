"""Earlier names that only the entries record: removed hard links, and the old names of what was renamed."""

from __future__ import annotations

from collections import Counter

from collective.catalog.entries.entry import parse_entry
from collective.catalog.models import DataStore
from collective.catalog.queries.reader import Reader
from collective.catalog.tree.inode_tables import CHANGES_PER_SEQ
from collective.catalog.tree.operations import RENAME_EXCHANGE, bounded


class PastNames:
    """`unlinked` and `renamed` have inode numbers, by folder and name. A file's last name is in the table `gone`."""

    def __init__(self) -> None:
        self.unlinked: dict[int, dict[bytes, int]] = {}
        self.renamed: dict[int, dict[bytes, int]] = {}
        self.link_counts: Counter[int] = Counter()  # of `unlinked`, by inode

    def read(self, reader: Reader, store: DataStore, last_seq: int) -> None:
        """Undo the entries after `last_seq`, the newest first; none if a snapshot has replaced some of them."""
        feed, database = reader.feed(store.feed_id), reader.database
        if feed is None or last_seq < feed.dropped_seq:
            return
        for seq in range(feed.head.seq, last_seq, -1):
            raw = database.value("SELECT entry FROM entries WHERE feed = ? AND seq = ?", feed.id, seq)
            if raw is None or (entry := reader.decrypted(parse_entry(raw))) is None:
                continue
            removed = [bounded(n) for one in entry.operations if (n := one.unlink.inode or one.rename.replaced_inode)]
            query = "SELECT change FROM gone WHERE store = ? AND inode IN ({})"
            lasts = {change for (change,) in database.rows_in(query, store.store_number, ids=removed)}
            for change, operation in reversed(list(enumerate(entry.operations, seq * CHANGES_PER_SEQ))):
                kind = operation.WhichOneof("change")
                if kind in ("create", "link", "unlink"):
                    one = getattr(operation, kind)
                    self._set(one.parent, one.name, one.inode if kind == "unlink" and change not in lasts else 0)
                elif kind == "rename" and operation.rename.inode != operation.rename.replaced_inode:
                    one = operation.rename
                    if one.flags & RENAME_EXCHANGE:
                        self._set(one.to_parent, one.to_name, renamed=one.replaced_inode)
                    else:
                        self._set(one.to_parent, one.to_name, 0 if change in lasts else one.replaced_inode)
                    self._set(one.from_parent, one.from_name, renamed=one.inode)
        self.link_counts.update(number for names in self.unlinked.values() for number in names.values())

    def _set(self, folder: int, name: bytes, unlinked: int = 0, renamed: int = 0) -> None:
        for names, number in ((self.unlinked, unlinked), (self.renamed, renamed)):
            if number:
                names.setdefault(folder, {})[name] = bounded(number)
            elif folder in names:
                names[folder].pop(name, None)
