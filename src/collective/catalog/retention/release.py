"""Releases earlier contents: the owner forgets those whose time is over, then releases the versions that nothing names.

    replaced or removed --kept as long as its DataStore says--> ended --forgotten--> its version is named by nothing
        --released, in the same entry--> final: whatever names the version later is refused

Everything is judged in the transaction that signs. Contents that were never meant to be kept (of a file that was still
being written, or of a change that was refused) are named by nothing from the beginning, and released after a day.
"""

import json
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, islice

from collective.catalog.entries.entry import MAX_SEQ
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.holdings import LIVE
from collective.catalog.models import DataStore
from collective.catalog.queries.earlier_contents import earlier_contents
from collective.catalog.queries.past_tree import AND_BELOW, inodes_at, removed_backups
from collective.catalog.retention.conditions import rollback_waits_for
from collective.catalog.retention.running_time import DAY_SECONDS, running_seconds
from collective.catalog.state.epochs import seq_of_age
from collective.catalog.tree.inode_tables import (
    CHANGES_PER_SEQ,
    COUNT_FILES,
    ENDED_UP_TO,
    is_removed_folder,
    was_file,
)
from collective.catalog.tree.operations import ROOT_NUMBER
from collective.wire import feed_pb2

AT_ONCE = 256  # contents in one entry and one turn of the writer thread: 20 ms here, and at every follower
SCANNED_AT_ONCE = 4096
RANKED_AT_MOST = 10_000  # contents that a forecast compares with `keep_versions`: about a second
MAX_NAMES_COMPARED = 16  # of a file with hard links: each takes two queries for each content
ALL_OF_THEM = -1  # instead of an age: whatever ended, up to now

Ended = tuple[int, int]  # (inode, change): the inode's contents that ended up to this change are to go

# Whether a row h of `history` is in the trash. A file whose name another file has now is an earlier version of that.
_IN_TRASH = (
    "NOT EXISTS (SELECT 1 FROM inodes i WHERE i.store = h.store AND i.number = h.inode)"
    " AND NOT EXISTS (SELECT 1 FROM gone g CROSS JOIN links l USING (store, parent, name) CROSS JOIN inodes n"
    " ON n.store = l.store AND n.number = l.inode WHERE g.store = h.store AND g.inode = h.inode"
    " AND (n.mode & 61440) = 32768 AND NOT EXISTS (SELECT 1 FROM gone c WHERE c.store = g.store"
    " AND c.parent = g.inode))"
)
_REMOVED_BY = "(SELECT change FROM gone g WHERE g.store = h.store AND g.inode = h.inode)"


@dataclass(frozen=True)
class Rule:
    """How long a DataStore keeps earlier contents.

    `newest`: so many earlier contents of an existing file stay, whatever their age. `last_seq`: contents that ended
    after this entry stay. `removed_only`: only the trash is affected. `inodes`: only these are, at most `AT_ONCE`.
    """

    keep_seconds: int
    newest: int = 0
    last_seq: int = MAX_SEQ
    removed_only: bool = False
    inodes: Sequence[int] | None = None


@dataclass(frozen=True)
class GivenUp:
    """How many contents were forgotten (folders do not count), the plain bytes released, and the last change
    examined."""

    contents: int = 0
    size_bytes: int = 0
    looked_up_to: int = 0

    def __add__(self, other: GivenUp) -> GivenUp:
        return GivenUp(
            self.contents + other.contents,
            self.size_bytes + other.size_bytes,
            max(self.looked_up_to, other.looked_up_to),
        )


def waits_for(writer: FeedWriter, store_id: bytes) -> list[str]:
    """Why nothing of an own DataStore can be released now, in sentences; [] when it can."""
    feed = writer.reader.feed(store_id)
    if feed is None or feed.forked:
        return ["its feed has two histories: find the second copy of this home and stop it"]
    found = rollback_waits_for(writer)
    if feed.opened_seq != feed.head.seq:
        found.append("its newest entries are still being read")
    if writer.database.has("SELECT 1 FROM abandoned WHERE feed_id = ? AND NOT replayed LIMIT 1", store_id):
        found.append("changes that came back from others are still being applied")
    if writer.reader.has_queued(store_id, "waiting"):
        found.append("changes made here are still to be committed")
    return found


# ---------------------------------------------------------------- what ended


def ended(writer: FeedWriter, store: DataStore, rule: Rule, after: int) -> list[Ended]:
    """The next `AT_ONCE` + 1 contents whose retention is over, ordered by the change that ended them, past `after`.
    Inside the signing transaction."""
    if rule.keep_seconds == ALL_OF_THEM:
        last = writer.reader.head(store.feed_id).seq
    else:
        last = seq_of_age(writer.reader, store.feed_id, rule.keep_seconds)
    change, among = "replaced_change", "?6 = 'null'"
    if rule.inodes is not None:  # with + SQLite does not read the history of all others
        change, among = "+replaced_change", "inode IN (SELECT value FROM json_each(?6))"
    return writer.database.rows(
        f"SELECT inode, replaced_change FROM history h WHERE store = ?1 AND {among} AND {change} > ?2"
        f" AND {change} < ?3 AND (NOT ?4 OR {_IN_TRASH} AND {_REMOVED_BY} < ?3) ORDER BY {change} LIMIT ?5",
        store.store_number,
        after,
        (min(last, rule.last_seq) + 1) * CHANGES_PER_SEQ,
        rule.removed_only,
        AT_ONCE + 1,
        json.dumps(rule.inodes),
    )


def _is_among_newest(writer: FeedWriter, tree: int, inode: int, change: int, newest: int) -> bool:
    """Whether a content is among the `newest` earlier ones of an existing file. The path counts, not the inode:
    programs that save by renaming make a new inode each time. A file's contents also stay if a link or folder took its
    name."""
    last = writer.database.value(
        "SELECT CASE WHEN removed THEN content END FROM history WHERE store = ? AND inode = ?"
        " ORDER BY change DESC LIMIT 1",
        tree,
        inode,
    )
    places = writer.database.rows(
        "SELECT parent, name FROM links WHERE store = ?1 AND inode = ?2 UNION ALL SELECT parent, name FROM gone g"
        " CROSS JOIN links l USING (store, parent, name) CROSS JOIN inodes n ON n.store = ?1 AND n.number = l.inode"
        " WHERE g.store = ?1 AND g.inode = ?2 AND (?4 OR (n.mode & 61440) = 32768) LIMIT ?3",
        tree,
        inode,
        MAX_NAMES_COMPARED,
        was_file(last),
    )
    later = (
        "SELECT CASE WHEN removed THEN content END FROM {} CROSS JOIN history USING (store, inode)"
        " WHERE store = ?1 AND parent = ?3 AND name = ?4 AND +replaced_change > ?2"
    )
    # the newest inodes first: `gone` also has all whose contents were given up
    queries = later.format("links"), later.format("gone INDEXED BY gone_by_name") + " ORDER BY inode DESC"
    for place in places:
        left = newest
        for query in queries:
            with writer.database.each(query, tree, change, *place) as rows:
                left -= sum(islice((1 for (content,) in rows if was_file(content)), left))
        if left:
            return True
    return False


def endings_of(writer: FeedWriter, store: DataStore) -> list[tuple[int | None, int]]:
    """When earlier contents of an own DataStore end: (running seconds from now, their plain bytes), by noted day. The
    time is None for those that `keep_versions` keeps, or may keep.

    Bytes that a file or a later content shares are counted with the last one. Reads all of them: not for event loops.
    """
    now = running_seconds(writer)
    notes = writer.database.rows(
        "SELECT seq, running_seconds FROM noted_heads WHERE feed_id = ? ORDER BY running_seconds", store.feed_id
    )
    notes.append((1 << 50, now + DAY_SECONDS))
    seqs, sizes = list(accumulate((seq for seq, _ in notes), max)), [0] * len(notes)
    newest, kept_bytes, ranked = store.limits.keep_versions, 0, 0
    ending: set[int] = set()  # inodes with a content that is not among the newest; their older ones follow
    for content in earlier_contents(writer.reader, store):
        if newest and content.inode not in ending:
            ranked += 1
            if ranked > RANKED_AT_MOST or _is_among_newest(
                writer, store.store_number, content.inode, content.ended, newest
            ):
                kept_bytes += content.size_bytes
                continue
            ending.add(content.inode)
        sizes[bisect_left(seqs, content.ended // CHANGES_PER_SEQ)] += content.size_bytes
    times = [max(0, noted + store.limits.keep_seconds - now) for _, noted in notes]
    return [(time, size) for time, size in zip([*times, None], [*sizes, kept_bytes], strict=True) if size]


def inodes_below(
    writer: FeedWriter, store: DataStore, path: bytes, *, with_backups: bool = False, top: int = ROOT_NUMBER
) -> list[int]:
    """Whatever stands or stood at a path inside the folder `top` (b"": that itself) and below. `with_backups`: also
    the removed backup files that count as its versions. Not for event loops."""
    names = [*filter(None, path.split(b"/"))]
    backups = removed_backups(writer.reader, store, names) if with_backups and top == ROOT_NUMBER else ()
    below = writer.database.spooled_rows(
        f"WITH RECURSIVE below(n) AS (SELECT value FROM json_each(?2) {AND_BELOW}) SELECT n FROM below",
        store.store_number,
        json.dumps(sorted(inodes_at(writer.reader, store, names, top))),
    )
    return [*(number for (number,) in below), *backups]


def with_history(
    writer: FeedWriter, store: DataStore, inodes: Sequence[int] | None, last_seq: int, *, removed_only: bool
) -> list[int]:
    """Those of the inodes (None: of all) that have a content which ended by that entry, in order. `removed_only`: and
    are in the trash, as `ended` sees it."""
    among = "?2 = 'null'" if inodes is None else "inode IN (SELECT value FROM json_each(?2))"
    rows = writer.database.spooled_rows(
        f"SELECT DISTINCT inode FROM history h WHERE store = ?1 AND {among}"
        " AND +replaced_change < ?3"  # the plus: SQLite 3.54 would search by that, and read the whole history
        f" AND (NOT ?4 OR {_IN_TRASH} AND {_REMOVED_BY} < ?3) ORDER BY inode",
        store.store_number,
        json.dumps(inodes),
        (last_seq + 1) * CHANGES_PER_SEQ,
        removed_only,
    )
    return [number for (number,) in rows]


def would_end(writer: FeedWriter, store: DataStore, inodes: Sequence[int] | None, *, removed_only: bool) -> GivenUp:
    """What giving up all earlier contents of these inodes (None: of all) would free; an estimate if copies share
    versions."""
    ((files, size_bytes),) = writer.database.rows(
        f"SELECT {COUNT_FILES}, CAST(total(CASE WHEN h.version_id IS NOT NULL"
        " AND NOT EXISTS (SELECT 1 FROM inodes i WHERE i.version_id = h.version_id AND i.store = ?1)"
        " AND NOT EXISTS (SELECT 1 FROM history o WHERE o.version_id = h.version_id AND o.store = ?1"
        " AND (o.replaced_change, o.inode) > (h.replaced_change, h.inode)) THEN h.size_bytes END) AS INTEGER)"
        " FROM history h WHERE h.store = ?1 AND (?2 IS NULL OR h.inode IN (SELECT value FROM json_each(?2)))"
        f" AND (NOT ?3 OR {_IN_TRASH})",
        store.store_number,
        json.dumps(inodes) if inodes is not None else None,
        removed_only,
    )
    return GivenUp(files, size_bytes)


# ---------------------------------------------------------------- giving up


def release_ended(writer: FeedWriter, store_id: bytes, rule: Rule | None, after: int) -> GivenUp:
    """Give up a portion of what ended past the change `after`; nothing when the DataStore waits for something.

    `rule` None: the DataStore's own, as it is now. `looked_up_to` 0: that was the last.
    """
    with writer.database.change():
        store = writer.reader.store(store_id)
        if waits_for(writer, store_id):
            return GivenUp()
        rule = rule or Rule(store.limits.keep_seconds, store.limits.keep_versions)
        found = ended(writer, store, rule, after)
        going = [
            (inode, change)
            for inode, change in found[:AT_ONCE]
            if not rule.newest or not _is_among_newest(writer, store.store_number, inode, change, rule.newest)
        ]
        given_up = give_up(writer, store, going)
        return given_up + GivenUp(looked_up_to=found[AT_ONCE - 1][1] if len(found) > AT_ONCE else 0)


def give_up(writer: FeedWriter, store: DataStore, going: Iterable[Ended]) -> GivenUp:
    """Forget contents, and release the versions that nothing names without them: one entry. Inside a change."""
    last = dict(sorted(going))  # of each inode the latest
    if not last:
        return GivenUp()
    contents = 0
    versions: dict[bytes, None] = {}
    for inode, change in last.items():
        for version, content in writer.database.rows(
            f"SELECT version_id, content FROM history WHERE {ENDED_UP_TO}",
            store.store_number,
            inode,
            change,
        ):
            contents += not is_removed_folder(content)
            if version is not None:
                versions[version] = None
    released = [version for version in versions if not _is_named(writer, store, version, last)]
    forget = feed_pb2.Forget(inodes=last.keys(), up_to_changes=last.values())
    size_bytes = _release(writer, store, released, [feed_pb2.TreeOperation(forget=forget)])
    return GivenUp(contents, size_bytes)


def _is_named(writer: FeedWriter, store: DataStore, version: bytes, forgotten: dict[int, int]) -> bool:
    """Whether a file, an earlier content that stays or a kept snapshot names a version."""
    if writer.database.has(
        "SELECT 1 FROM inodes WHERE version_id = ?1 AND store = ?2 UNION ALL SELECT 1 FROM snapshots s JOIN feeds f"
        " ON f.id = s.feed WHERE f.feed_id = ?3 AND ?1 IN (s.public_version, s.sealed_version) LIMIT 1",
        version,
        store.store_number,
        store.feed_id,
    ):
        return True
    rows = writer.database.rows(
        "SELECT inode, replaced_change FROM history WHERE version_id = ? AND store = ?", version, store.store_number
    )
    return any(change > forgotten.get(inode, 0) for inode, change in rows)


def _release(
    writer: FeedWriter, store: DataStore, versions: Sequence[bytes], operations: Sequence[feed_pb2.TreeOperation] = ()
) -> int:
    """Sign it; the plain bytes of what was released."""
    query = "SELECT size_bytes FROM versions WHERE feed_id = ? AND version_id = ?"
    size_bytes = sum(writer.database.value(query, store.feed_id, version) or 0 for version in versions)
    releases = [feed_pb2.Release(version_id=version) for version in versions]
    writer.append_store(store.feed_id, feed_pb2.StorePublic(releases=releases), operations=operations)
    return size_bytes


# ---------------------------------------------------------------- what nothing names

_UNNAMED = f"NOT v.released AND NOT (SELECT {LIVE} FROM feeds f WHERE f.feed_id = v.feed_id)"


def unnamed(writer: FeedWriter, store_id: bytes) -> Iterator[list[bytes]]:
    """Unreferenced versions of an own DataStore that are at least a day of running old. Reads every row, a batch per
    step: not for event loops. `release_unnamed` checks each again."""
    after = b""
    while True:
        rows = writer.database.rows(
            f"SELECT v.version_id, v.seq <= ?3 AND {_UNNAMED} FROM versions v WHERE v.feed_id = ?1"
            " AND v.version_id > ?2 ORDER BY v.version_id LIMIT ?4",
            store_id,
            after,
            seq_of_age(writer.reader, store_id, DAY_SECONDS),
            SCANNED_AT_ONCE,
        )
        yield [version for version, is_unnamed in rows if is_unnamed]
        if len(rows) < SCANNED_AT_ONCE:
            return
        after = rows[-1][0]


def release_unnamed(writer: FeedWriter, store_id: bytes, versions: Sequence[bytes]) -> GivenUp:
    """Release those of up to `AT_ONCE` versions that still nothing names."""
    with writer.database.change():
        going = _still_unnamed(writer, store_id, versions)
        return GivenUp(size_bytes=_release(writer, writer.reader.store(store_id), going)) if going else GivenUp()


def unnamed_missing_at(writer: FeedWriter, store: DataStore, member: str) -> list[bytes]:
    """Versions that nothing names and that never reached a member. Reads all that it lacks: not for event loops."""
    return writer.database.column(
        "SELECT version_id FROM missing_copies m CROSS JOIN versions v USING (feed_id, version_id) WHERE m.domain = ?2"
        f" AND m.feed_id = ?1 AND v.writer <> ?2 AND {_UNNAMED} AND NOT EXISTS (SELECT 1 FROM stated_copies c"
        " WHERE c.feed_id = ?1 AND c.domain = ?2 AND c.version_id = v.version_id AND c.held)",
        store.feed_id,
        member,
    )


def withdraw_unnamed(writer: FeedWriter, store_id: bytes, versions: Sequence[bytes], member: str) -> None:
    """Remove a member from the placements of up to `AT_ONCE` versions, if they are still unreferenced. They are never
    sent; until their release they would reserve space there, and a host without the key would wait for them."""
    with writer.database.change():
        placements = [
            feed_pb2.Placement(version_id=version, members=others)
            for version in _still_unnamed(writer, store_id, versions)
            if (others := [one for one in writer.reader.placed_members(store_id, version) if one != member])
        ]
        if placements:
            writer.append_store(store_id, feed_pb2.StorePublic(placements=placements))


def _still_unnamed(writer: FeedWriter, store_id: bytes, versions: Sequence[bytes]) -> list[bytes]:
    """None of them while the DataStore waits for something. Inside a change."""
    if waits_for(writer, store_id):
        return []
    query = f"SELECT 1 FROM versions v WHERE v.feed_id = ?1 AND v.version_id = ?2 AND {_UNNAMED}"
    return [version for version in versions if writer.database.has(query, store_id, version)]
