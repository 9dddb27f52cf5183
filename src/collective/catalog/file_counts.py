"""Counts the files of a DataStore, and which members hold or lack how many of them; recounts only what changed.

Files are counted in parts: versions by the first two bytes of their ids (a cluster), inodes by the thousand.
Triggers of the connection that writes note the parts that a change touches, and only these are counted again. They are
temporary, of this process alone: nothing is stored, and the first question reads everything once.
"""

import stat
import threading
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import chain
from typing import NamedTuple

from collective.catalog.database.connection import Database
from collective.core.clock import Clock

INODES_SHIFT = 10
PART_BYTES = 2
LAST_ID = b"\xff" * 16  # behind the first bytes of an id
LEAST_ONE_BY_ONE = 256  # parts; with more, and more than one in eight, reading everything in order is quicker

_TRIGGERS = """
CREATE TEMP TRIGGER counted_placement AFTER INSERT ON main.placements BEGIN
    SELECT count_version(NEW.feed_id, NEW.version_id); END;
CREATE TEMP TRIGGER counted_no_placement AFTER DELETE ON main.placements BEGIN
    SELECT count_version(OLD.feed_id, OLD.version_id); END;
CREATE TEMP TRIGGER counted_missing AFTER INSERT ON main.missing_copies BEGIN
    SELECT count_version(NEW.feed_id, NEW.version_id); END;
CREATE TEMP TRIGGER counted_not_missing AFTER DELETE ON main.missing_copies BEGIN
    SELECT count_version(OLD.feed_id, OLD.version_id); END;
CREATE TEMP TRIGGER counted_release AFTER UPDATE OF released ON main.versions BEGIN
    SELECT count_version(NEW.feed_id, NEW.version_id); END;
CREATE TEMP TRIGGER counted_inode AFTER INSERT ON main.inodes BEGIN
    SELECT count_inode(NEW.store, NEW.number, NEW.version_id); END;
CREATE TEMP TRIGGER counted_no_inode AFTER DELETE ON main.inodes BEGIN
    SELECT count_inode(OLD.store, OLD.number, OLD.version_id); END;
CREATE TEMP TRIGGER counted_change AFTER UPDATE ON main.inodes BEGIN
    SELECT count_inode(OLD.store, OLD.number, OLD.version_id), count_inode(NEW.store, NEW.number, NEW.version_id); END;
CREATE TEMP TRIGGER counted_history AFTER INSERT ON main.history WHEN NEW.version_id IS NOT NULL BEGIN
    SELECT count_version(NEW.store, NEW.version_id); END;
CREATE TEMP TRIGGER counted_no_history AFTER DELETE ON main.history WHEN OLD.version_id IS NOT NULL BEGIN
    SELECT count_version(OLD.store, OLD.version_id); END;
"""

# every version of a feed (?1) with the members that hold it, those that lack it, and then its size
_HELD = (
    "SELECT p.version_id AS id, group_concat(CASE WHEN m.domain IS NULL THEN p.domain END, ' ') AS holders,"
    " group_concat(m.domain, ' ') AS lacking, CASE WHEN count(m.domain) THEN (SELECT size_bytes FROM versions"
    " WHERE feed_id = ?1 AND version_id = p.version_id) END AS size_bytes FROM placements p"
)
# when all of them are wanted …
_ALL_HELD = (
    "WITH m AS MATERIALIZED (SELECT x.version_id, x.domain FROM placed_totals t CROSS JOIN missing_copies x"
    " ON x.domain = t.domain AND x.feed_id = ?1 WHERE t.feed_id = ?1 AND t.missing > 0)"
    f" {_HELD} LEFT JOIN m ON m.version_id = p.version_id AND m.domain = p.domain"
    " WHERE p.feed_id = ?1 GROUP BY p.version_id"
)
# … and when some are, without reading the list of missing copies
_IN_PART = (
    f"{_HELD} CROSS JOIN versions v ON v.feed_id = p.feed_id AND v.version_id = p.version_id"
    " LEFT JOIN missing_copies m ON m.domain = p.domain AND m.feed_id = p.feed_id AND m.seq = v.seq"
    " AND m.version_id = p.version_id WHERE p.feed_id = ?1"
    " AND p.version_id >= ?3 AND p.version_id <= ?4 GROUP BY p.version_id"  # for BETWEEN, SQLite 3.54 reads all of them
)
# those versions by part and `ReplicaSet` in a tree (?2), with totals. A released version can stay in the history
# for a while. LIMIT keeps SQLite from counting a version's files three times. Without `tree` the files of all trees are
# counted, by an index alone: five times faster
_VERSIONS = (
    f"SELECT substr(id, 1, {PART_BYTES}), coalesce(holders, ''), coalesce(lacking, ''), files > 0 OR"
    " EXISTS (SELECT 1 FROM history y WHERE y.version_id = id AND y.store = ?2) AND NOT EXISTS"
    " (SELECT 1 FROM versions r WHERE r.feed_id = ?1 AND r.version_id = id AND r.released),"
    " count(*), CAST(total(size_bytes) AS INTEGER), sum(files), {newest}"
    " FROM (SELECT *, (SELECT count(*) FROM inodes i WHERE i.version_id = id{tree}) AS files"
    " FROM ({held}) LIMIT -1) GROUP BY 1, 2, 3, 4"
)
_WITH_VERSIONS = "SELECT count(version_id) FROM inodes WHERE store = ?1"
# regular files: how many, their bytes, and the newest ctime of those with inline content
_INODES = (
    f"SELECT number >> {INODES_SHIFT} AS part, count(*), total(size_bytes),"
    " max(CASE WHEN version_id IS NULL AND size_bytes > 0 AND ctime_ns < {until} THEN ctime_ns END)"
    f" FROM inodes WHERE store = ?1 AND (mode & {stat.S_IFMT(0xFFFF)}) = {stat.S_IFREG}{{which}} GROUP BY part"
)
_OF_TREE = " AND i.store = ?2"
_NEWEST = "max((SELECT max(i.ctime_ns) FROM inodes i WHERE i.version_id = id AND i.store = ?2 AND i.ctime_ns < {}))"
_DATED_BETWEEN = "SELECT 1 FROM inodes WHERE store = ? AND ctime_ns >= ? AND ctime_ns < ? LIMIT 1"
_IN_ROW = " AND number >= ?2 AND number < ?3"


class ReplicaSet(NamedTuple):
    """The members that hold a version, and those that are assigned it and lack it. `is_live`: it is a file's present
    content, or a restorable earlier one."""

    holders: frozenset[str]
    lacking: frozenset[str]
    is_live: bool


@dataclass(slots=True)
class ReplicaSetTotals:
    """Totals of the versions with one `ReplicaSet`. `lacking_bytes`: their plain bytes, if a member lacks them.
    `files`: how many files have one of them now. `newest_ns`: those files' latest ctime; None if not asked for, or no
    file."""

    versions: int = 0
    lacking_bytes: int = 0
    files: int = 0
    newest_ns: int | None = None


@dataclass(frozen=True)
class StoreCounts:
    """Of one DataStore. Removed members neither hold nor lack anything."""

    files: int
    size_bytes: int
    copies: Mapping[ReplicaSet, ReplicaSetTotals]
    newest_small_ns: int | None

    def versions_with_fewer(self, copies: int, members: Iterable[str]) -> int:
        """How many live versions have fewer than `copies` holders among these members. A version without any holder
        counts only while a file has it: nothing can be done about a lost earlier version."""
        asked = frozenset(members)
        return sum(
            group.versions if replicas.holders else min(group.versions, group.files)
            for replicas, group in self.copies.items()
            if replicas.is_live and len(replicas.holders & asked) < copies
        )

    def placed_on(self, member: str) -> StoreCounts:
        """With only those `copies` that a member holds or lacks."""
        placed = {key: group for key, group in self.copies.items() if member in key.holders | key.lacking}
        return replace(self, copies=placed)

    def all_live(self) -> StoreCounts:
        """With each version counted as live: a host that cannot read the tree does not know which ones are."""
        copies: defaultdict[ReplicaSet, ReplicaSetTotals] = defaultdict(ReplicaSetTotals)
        for replicas, group in self.copies.items():
            copies[replicas._replace(is_live=True)].versions += group.versions
        return replace(self, copies=dict(copies))

    def files_by_copies(self, members: Iterable[str]) -> dict[int, int]:
        """Copies at these members -> how many files have so many."""
        asked = frozenset(members)
        found: defaultdict[int, int] = defaultdict(int)
        for replicas, group in self.copies.items():
            if group.files:
                found[len(replicas.holders & asked)] += group.files
        return dict(found)

    def newest_complete(self, copies: int, members: Iterable[str]) -> float | None:
        """The ctime of the newest file that at least `copies` of these members hold, in seconds since 1970 by its
        writer's clock; None if there is none. Inline files always count: they are in the feed, which every reader
        has."""
        asked = frozenset(members)
        complete = [group.newest_ns for key, group in self.copies.items() if len(key.holders & asked) >= copies]
        newest = _newest([self.newest_small_ns, *complete])
        return newest / 1e9 if newest is not None else None


_Group = tuple[ReplicaSet, int, int, int, int | None]  # and what `ReplicaSetTotals` has


@dataclass
class _CachedCounts:
    """What was counted of a DataStore, in parts; `counts`: all of it, until something changes."""

    tree: int
    with_times: bool
    until_ns: int
    versions: dict[bytes, tuple[_Group, ...]] = field(default_factory=dict)
    inodes: dict[int, tuple[int, int, int | None]] = field(default_factory=dict)
    counts: StoreCounts | None = None
    removed: frozenset[str] = frozenset()  # members that `counts` leaves out


def counted_until_ns(now: float) -> int:
    """One to two hours after `now`. A file dated later does not count as the newest backup: a wrong date would hide the
    true one for years."""
    return (int(now) // 3600 + 2) * 3600 * 10**9


class FileCounts:
    """The counts of one writable database. Thread-safe; a call waits for the one before it."""

    def __init__(self, database: Database, clock: Clock) -> None:
        self._database = database
        self._clock = clock
        self._asking = threading.Lock()
        self._known: dict[bytes, _CachedCounts] = {}
        self._marks_lock = threading.Lock()
        self._touched: defaultdict[bytes | int, set[bytes | int]] = defaultdict(set)  # committed; by feed id or tree
        self._changing: set[tuple[bytes | int, bytes | int]] = set()  # by the transaction under way
        self._watches = False

    def of(self, store_id: bytes, *, with_times: bool = False) -> StoreCounts:
        """The counts of a DataStore. Reads what changed since the last call, the first time everything: not for event
        loops, nor inside a change. `with_times`: also when files were changed."""
        with self._asking:
            if not self._watches:
                self._watch()
            tree = self._database.value("SELECT tree FROM feeds WHERE feed_id = ?", store_id) or 0
            with self._marks_lock:
                for owner, part in self._changing.copy():  # readers see a commit before `_committed` is called
                    self._touched[owner].add(part)
                in_store, in_tree = self._touched.pop(store_id, set()), self._touched.pop(tree, set())
            known = self._known.pop(store_id, None)  # put back unless the count fails
            until_ns = counted_until_ns(self._clock.wall())
            if known is not None and not self._move_limit(known, until_ns):
                known = None
            if known is None or known.tree != tree or with_times > known.with_times:
                known = _CachedCounts(tree, with_times, until_ns)
                self._count_versions(store_id, known, None)
                self._count_inodes(known, None)
            elif in_store or in_tree:
                self._count_versions(store_id, known, in_store | {part for part in in_tree if isinstance(part, bytes)})
                self._count_inodes(known, {part for part in in_tree if isinstance(part, int)})
                known.counts = None
            removed = frozenset(self._database.column("SELECT domain FROM members WHERE removed"))
            if known.counts is None or known.removed != removed:
                known.removed = removed
                known.counts = self._sum(known)
            self._known[store_id] = known
            return known.counts

    def forget(self, stores: Iterable[bytes]) -> None:
        """Free the counts of all DataStores but these."""
        with self._asking:
            for gone in self._known.keys() - set(stores):
                del self._known[gone]

    # ------------------------------------------------------------ what changed

    def _watch(self) -> None:
        with self._database.lock:
            self._database.add_triggers(_TRIGGERS, count_version=self._note_version, count_inode=self._note_inode)
            self._database.after_commit.insert(0, self._committed)
            self._database.after_rollback.append(self._changing.clear)
        self._watches = True

    def _note_version(self, owner: bytes | int, version_id: bytes) -> None:
        """`owner`: a feed id, or the number of a tree."""
        self._changing.add((owner, version_id[:PART_BYTES]))

    def _note_inode(self, tree: int, number: int, version_id: bytes | None) -> None:
        self._changing.add((tree, number >> INODES_SHIFT))
        if version_id is not None:
            self._note_version(tree, version_id)

    def _committed(self) -> None:
        if self._changing:
            with self._marks_lock:
                for owner, part in self._changing:
                    self._touched[owner].add(part)
            self._changing.clear()

    # ------------------------------------------------------------ counting

    def _move_limit(self, known: _CachedCounts, until_ns: int) -> bool:
        """Set a new `until_ns`; whether the cached counts stay valid, because no file is dated between the two
        limits."""
        between = sorted((known.until_ns, until_ns))
        is_moved, known.until_ns = known.until_ns != until_ns, until_ns
        return not (is_moved and known.with_times and self._database.has(_DATED_BETWEEN, known.tree, *between))

    def _count_versions(self, store_id: bytes, known: _CachedCounts, parts: Collection[bytes | int] | None) -> None:
        """Recount these parts; None: all."""
        values = (store_id, known.tree)
        when = _NEWEST.format(known.until_ns) if known.with_times else "NULL"
        if parts is None or len(parts) > max(LEAST_ONE_BY_ONE, len(known.versions) // 8):
            rows = self._database.rows(_VERSIONS.format(held=_ALL_HELD, tree="", newest=when), *values)
            ((expected,),) = self._database.rows(_WITH_VERSIONS, known.tree)
            if sum(files for *_, files, _ in rows) != expected:  # another tree of this feed is being built, or removed
                rows = self._database.rows(_VERSIONS.format(held=_ALL_HELD, tree=_OF_TREE, newest=when), *values)
            known.versions.clear()
        else:
            rows = []
            query = _VERSIONS.format(held=_IN_PART, tree=_OF_TREE, newest=when)
            for part in parts:
                assert isinstance(part, bytes)
                rows += self._database.rows(query, *values, part, part + LAST_ID)
                known.versions.pop(part, None)
        shared_set = cache(_replica_set)  # one object for all parts that have it
        for part, holders, lacking, is_live, versions, size_bytes, files, newest in rows:
            group = shared_set(holders, lacking, is_live), versions, size_bytes, files, newest
            known.versions[part] = (*known.versions.get(part, ()), group)

    def _count_inodes(self, known: _CachedCounts, parts: Collection[bytes | int] | None) -> None:
        if parts is None or len(parts) > max(LEAST_ONE_BY_ONE, len(known.inodes) // 8):
            rows = self._database.rows(_INODES.format(which="", until=known.until_ns), known.tree)
            known.inodes.clear()
        else:
            rows = []
            for part in parts:
                assert isinstance(part, int)
                limits = part << INODES_SHIFT, (part + 1) << INODES_SHIFT
                rows += self._database.rows(_INODES.format(which=_IN_ROW, until=known.until_ns), known.tree, *limits)
                known.inodes.pop(part, None)
        for number, files, size_bytes, newest in rows:
            known.inodes[number] = files, int(size_bytes), newest

    def _sum(self, known: _CachedCounts) -> StoreCounts:
        copies: defaultdict[ReplicaSet, ReplicaSetTotals] = defaultdict(ReplicaSetTotals)

        @cache
        def group_of(key: ReplicaSet) -> ReplicaSetTotals:
            return copies[ReplicaSet(key.holders - known.removed, key.lacking - known.removed, key.is_live)]

        for replicas, versions, size_bytes, files, newest in chain.from_iterable(known.versions.values()):
            group = group_of(replicas)
            group.versions += versions
            group.lacking_bytes += size_bytes
            group.files += files
            if newest is not None and (group.newest_ns is None or newest > group.newest_ns):
                group.newest_ns = newest
        return StoreCounts(
            files=sum(count for count, _, _ in known.inodes.values()),
            size_bytes=sum(size_bytes for _, size_bytes, _ in known.inodes.values()),
            copies=dict(copies),
            newest_small_ns=_newest(changed for _, _, changed in known.inodes.values()),
        )


def _replica_set(holders: str, lacking: str, is_live: bool) -> ReplicaSet:
    return ReplicaSet(frozenset(holders.split()), frozenset(lacking.split()), bool(is_live))


def _newest(times: Iterable[int | None]) -> int | None:
    return max((time for time in times if time is not None), default=None)
