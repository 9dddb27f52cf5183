"""How a DataStore's names have changed since an entry: the renames and hard links, which only the entries record."""

import stat
from bisect import bisect_right
from collections import Counter

from collective.catalog.entries.entry import parse_entry
from collective.catalog.models import DataStore, Node
from collective.catalog.queries.reader import Reader
from collective.catalog.tree.inode_tables import CHANGES_PER_SEQ
from collective.catalog.tree.operations import RENAME_EXCHANGE, bounded
from collective.wire import feed_pb2

MOST_INODES = 400_000  # whose names have changed: 240 MB
DELAYED_NS = 60 * 10**9  # from a change to its entry; mounts take some seconds
_IN_TRASH = (
    "SELECT g.change FROM gone g CROSS JOIN history h ON h.store = g.store AND h.inode = g.inode AND h.removed"
    " WHERE g.store = ? AND g.inode IN ({})"
)


class PastNames:
    """The names lost and gained after an entry, except what the tables show: new files, and last names in the trash."""

    def __init__(self, last_seq: int | None = None, at_ns: int = 0) -> None:
        """`last_seq`: the last entry up to `at_ns`. Without it nothing is undone, which gives the latest names."""
        self._read_seq, self._at_ns = last_seq, at_ns
        self.later_folders: set[int] = set()
        self.rewritten: set[int] = set()  # files that existed then, and were written to since
        self.delayed: set[int] = set()  # inodes with a change from before that time that reached the owner much later
        self.last_forgotten = 0  # contents that ended up to this change may have been deleted for good since
        self.lost: dict[int, dict[bytes, int]] = {}  # by folder and name: the inode that had it then
        self._lost_links: Counter[int] = Counter()  # by inode: its link count then, less its last one
        self._gained: dict[int, set[tuple[int, bytes]]] = {}  # by inode
        self._sorted: dict[int, list[bytes]] = {}  # the keys of `lost`, by folder

    def lost_after(self, folder: int, after: bytes, limit: int) -> list[bytes]:
        """A page of a folder's names in `lost`."""
        if len(names := self._sorted.get(folder, [])) < len(self.lost.get(folder, ())):
            names = self._sorted[folder] = sorted(self.lost[folder])
        start = bisect_right(names, after)
        return names[start : start + limit]

    def relinked(self, node: Node) -> Node:
        """With its link count of that time."""
        more = self._lost_links[node.number]
        return node._replace(link_count=max(1, node.link_count + more)) if more and not node.is_directory else node

    def is_later(self, folder: int, name: bytes, number: int) -> bool:
        """Whether an inode got this name since. If it also had it then, it is in `lost`."""
        return (folder, name) in self._gained.get(number, ())

    def catch_up(self, reader: Reader, store: DataStore) -> bool:
        """Undo the entries that were applied since the last call. False if a snapshot has replaced some, or they
        change too many names: this object is then unusable."""
        if self._read_seq is None or (feed := reader.feed(store.feed_id)) is None:
            return True
        if feed.dropped_seq and self._read_seq <= feed.dropped_seq:
            return False
        seqs, self._read_seq = range(feed.opened_seq, self._read_seq, -1), feed.opened_seq
        if not (self.lost or self._gained or self.rewritten):
            return self._read(reader, store, feed.id, seqs)
        newer = PastNames(at_ns=self._at_ns)
        if not newer._read(reader, store, feed.id, seqs):
            return False
        for folder, names in newer.lost.items():
            for name, number in names.items():
                if not self.is_later(folder, name, number):
                    self.lost.setdefault(folder, {}).setdefault(name, number)
        for number, places in newer._gained.items():
            self._gained.setdefault(number, set()).update(places)
        self._lost_links.update(newer._lost_links)
        self.later_folders |= newer.later_folders
        self.rewritten |= newer.rewritten
        self.delayed |= newer.delayed
        self.last_forgotten = max(self.last_forgotten, newer.last_forgotten)
        return len(self._lost_links) <= MOST_INODES

    def _read(self, reader: Reader, store: DataStore, feed: int, newest_first: range) -> bool:
        database = reader.database
        for seq in newest_first:
            raw = database.value("SELECT entry FROM entries WHERE feed = ? AND seq = ?", feed, seq)
            if raw is None or (entry := reader.decrypted(parsed := parse_entry(raw))) is None:
                return False
            delayed_ns = min(self._at_ns, parsed.header.wall_milliseconds * 1_000_000 - DELAYED_NS)
            skipped = database.column("SELECT number FROM refused WHERE tree = ? AND seq = ?", store.store_number, seq)
            removed = [bounded(n) for one in entry.operations if (n := one.unlink.inode or one.rename.replaced_inode)]
            to_trash = {change for (change,) in database.rows_in(_IN_TRASH, store.store_number, ids=removed)}
            for change, operation in reversed(list(enumerate(entry.operations, seq * CHANGES_PER_SEQ))):
                if change % CHANGES_PER_SEQ not in skipped:
                    self._undo(operation, is_in_trash=change in to_trash)
                    if 0 < operation.time_nanoseconds < delayed_ns:
                        number = operation.create.inode or operation.set_content.inode or operation.rename.inode
                        self.delayed.add(bounded(number))
            if len(self._lost_links) > MOST_INODES:
                return False
        return True

    def _undo(self, operation: feed_pb2.TreeOperation, *, is_in_trash: bool) -> None:
        match operation.WhichOneof("change"):
            case "create":
                new = operation.create
                self._gain(new.parent, new.name, new.inode)
                del self._lost_links[new.inode]
                self.rewritten.discard(new.inode)
                if stat.S_ISDIR(new.mode):
                    self.later_folders.add(new.inode)
                else:
                    del self._gained[new.inode]
            case "set_content":
                self.rewritten.add(bounded(operation.set_content.inode))
            case "forget":
                self.last_forgotten = max([self.last_forgotten, *operation.forget.up_to_changes])
            case "link":
                self._gain(operation.link.parent, operation.link.name, operation.link.inode)
            case "unlink" if is_in_trash:  # a queued rename's `replaced_inode` may have left the name before
                self.lost.get(operation.unlink.parent, {}).pop(operation.unlink.name, None)
            case "unlink":
                self._lose(operation.unlink.parent, operation.unlink.name, operation.unlink.inode)
            case "rename" if (move := operation.rename).inode != move.replaced_inode:
                self._gain(move.to_parent, move.to_name, move.inode)
                if move.flags & RENAME_EXCHANGE:
                    self._gain(move.from_parent, move.from_name, move.replaced_inode)
                if move.replaced_inode and not is_in_trash:
                    self._lose(move.to_parent, move.to_name, move.replaced_inode)
                self._lose(move.from_parent, move.from_name, move.inode)

    def _gain(self, folder: int, name: bytes, number: int) -> None:
        self.lost.get(folder, {}).pop(name, None)
        self._gained.setdefault(number, set()).add((folder, name))
        self._lost_links[number] -= 1

    def _lose(self, folder: int, name: bytes, number: int) -> None:
        self.lost.setdefault(folder, {})[name] = bounded(number)
        self._lost_links[number] += 1
