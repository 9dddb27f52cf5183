"""Restores hard links: of removed files, and of files that kept another name.

The removal of a name that was not a file's last is recorded only in its entry, so these functions read entries.
"""

import stat
from collections.abc import Container, Generator, Iterator, Set

from collective.catalog.database.packed_map import PackedMap
from collective.catalog.entries.entry import parse_entry
from collective.catalog.models import Node, is_damaged
from collective.catalog.queries.past_tree import PastTree, inodes_at
from collective.catalog.requests.path_changes import copy_node
from collective.catalog.requests.planner import PAGE_NAMES, Planner, committed_mode
from collective.catalog.tree.inode_tables import CHANGES_PER_SEQ
from collective.catalog.tree.namespace import located
from collective.catalog.tree.operations import ROOT_NUMBER, bounded
from collective.core.errors import Conflict, NotFound
from collective.wire import feed_pb2

PAUSE_NS = 600 * 10**9  # removals with a longer pause between them are not restored together

ENTRIES_BEFORE = 16  # searched before the first recorded removal: hard links may have been removed earlier
RENAME_NS = 1_000_000_000  # git and mail programs rename by a link and, at once, an unlink
_ENTRIES = "FROM entries e JOIN feeds f ON f.id = e.feed WHERE f.feed_id = ?"

Kept = tuple[Node, feed_pb2.Content | None]
"""An inode and its content; None: it still stands, and is linked unless it is a folder."""


def may_lack_links(plan: Planner, change: int) -> bool:
    """Whether entries were dropped that removals from this change on would be searched in."""
    feed = plan.writer.reader.feed(plan.store.feed_id)
    return feed is not None and feed.dropped_seq > max(0, change // CHANGES_PER_SEQ - ENTRIES_BEFORE)


def removed_links(plan: Planner, changes: tuple[int, int]) -> Iterator[list[tuple[feed_pb2.Unlink, int]]]:
    """The names that were removed between two changes and were not a file's last, each with its change; by entry."""
    first, last = (change // CHANGES_PER_SEQ for change in changes)
    query = "SELECT change FROM gone WHERE store = ? AND inode IN ({})"
    for seq, operations in _entries_back(plan, first, last):
        names = {
            change: operation.unlink
            for change, operation in enumerate(operations, seq * CHANGES_PER_SEQ)
            if operation.HasField("unlink") and change >= changes[0]
        }
        inodes = [bounded(name.inode) for name in names.values()]
        lasts = {change for (change,) in plan.writer.database.rows_in(query, plan.store.store_number, ids=inodes)}
        yield [(name, change) for change, name in names.items() if change not in lasts]


def bring_second_names(
    plan: Planner,
    changes: tuple[int, int],
    brought: PackedMap[int],
    *,
    since_ns: int,
    elsewhere: bool,
) -> Iterator[None]:
    """Restore the hard links that were removed between two changes; one entry per step.

    These are the other names of the restored files, and the names in restored folders of files that kept a name
    elsewhere. The latter, and all removals before the first change, count only after `since_ns`.
    `brought`: earlier -> new inode number of every restored file and folder. `elsewhere`: only names inside restored
    folders. Removals that a snapshot has replaced are not known any more.
    """
    first, last = (change // CHANGES_PER_SEQ for change in changes)
    seq = max(0, first - ENTRIES_BEFORE)
    while seq and any(_is_lost(plan, one, brought, since_ns) for one in _operations(plan, seq) or []):
        seq = max(0, seq - ENTRIES_BEFORE)  # many such names went before the first file that had no other
        yield
    for at, operations in _entries_back(plan, seq + 1, last):
        yield
        with plan.writer.database.change():
            for operation in reversed(operations):  # of several files that had a name, the last gets it
                name = operation.unlink
                if name.inode not in brought and name.parent not in brought:
                    continue
                if at <= first and 0 < operation.time_nanoseconds < since_ns:
                    continue
                is_wanted = name.inode in brought or _is_lost(plan, operation, brought, since_ns)
                if not (operation.HasField("unlink") and is_wanted) or (elsewhere and name.parent not in brought):
                    continue
                parent = brought.get(name.parent) or name.parent
                if name.parent in brought or committed_mode(plan.writer, plan.store, parent) is not None:
                    _bring_name(plan, name.inode, parent, name.name, brought)


def bring_names_alone(
    plan: Planner, names: list[bytes], to_names: list[bytes], destination: bytes, since_ns: int = 0
) -> Iterator[None]:
    """Restore hard links of files that kept another name; one entry or page of names per step.

    If the path `names` is free, the link that was there is restored to `destination` (whose names are `to_names`). If
    it is a folder, the links last removed from below it are restored in place, as far back as `since_ns`.
    """
    try:
        existing = plan.number_at(names) if names else ROOT_NUMBER
    except Conflict, NotFound:  # its folder is gone
        existing = None
    found: list[feed_pb2.Unlink] = []
    if existing is None and (to_names or destination.endswith(b"/")):
        parents = inodes_at(plan.writer.reader, plan.store, names[:-1])
        if parents and (found := (yield from _removed_names(plan, parents, names[-1]))):
            to_names = plan.file_place(destination, to_names, names[-1])
    elif existing is not None and names == to_names:
        found = yield from _removed_names(plan, _folders_in(plan, existing), since_ns=since_ns)
    brought: PackedMap[int] = PackedMap()
    for start in range(0, len(found), PAGE_NAMES):
        yield
        with plan.writer.database.change():
            for name in found[start : start + PAGE_NAMES]:
                parent, free = name.parent, name.name
                if existing is None:
                    parent, free = plan.restored_directory(to_names[:-1]), to_names[-1]
                _bring_name(plan, name.inode, parent, free, brought)


def _bring_name(plan: Planner, number: int, parent: int, name: bytes, brought: PackedMap[int]) -> None:
    """Give a file a name, if that is free. A file in the trash is restored, and added to `brought`."""
    if (parent, name) in plan.made or plan.child(parent, name) is not None:
        return
    if committed_mode(plan.writer, plan.store, parent) is not None and find_kept(plan, parent) is None:
        return  # the folder's removal is queued
    node, content = find_kept(plan, number) or (None, None)
    if number in brought or (node and content is None):
        plan.link(brought.get(number) or number, parent, name)
    elif node and content is not None and not is_damaged(content):
        brought[number] = copy_node(plan, node, parent, name, content)


def _removed_names(
    plan: Planner, folders: Set[int], wanted: bytes | None = None, since_ns: int = 0
) -> Generator[None, None, list[feed_pb2.Unlink]]:
    """The hard links last removed from `folders` whose files kept another name, newest first; or the `wanted` one.

    Reads one entry per step, newest first, back to the one that made the oldest of the folders if they all exist.
    With `since_ns`, a link followed at once by an unlink counts as a rename, and is left out.
    """
    found: list[feed_pb2.Unlink] = []
    last_ns = 0
    seq = plan.writer.database.value(f"SELECT max(e.seq) {_ENTRIES}", plan.store.feed_id) or 0
    query = "SELECT content_change FROM inodes WHERE store = ? AND number IN ({})"
    made = [change for (change,) in plan.writer.database.rows_in(query, plan.store.store_number, ids=list(folders))]
    first = min(made, default=0) // CHANGES_PER_SEQ if len(made) == len(folders) else 0
    for _, operations in _entries_back(plan, max(1, first), seq):
        yield
        for operation in reversed(operations):
            if 0 < operation.time_nanoseconds < since_ns:
                return found
            name, link = operation.unlink, operation.link
            if (
                since_ns
                and found
                and link.inode == found[-1].inode
                and (link.parent, link.name) != (found[-1].parent, found[-1].name)
                and last_ns - operation.time_nanoseconds < RENAME_NS
            ):
                found.pop()
            if not operation.HasField("unlink") or name.parent not in folders or wanted not in (None, name.name):
                continue
            if not _kept_another_name(plan, name, outside=() if wanted else folders):
                continue
            if found and last_ns - operation.time_nanoseconds > PAUSE_NS:
                return found
            last_ns = operation.time_nanoseconds
            found.append(name)
            if wanted is not None:
                return found
    return found


def _folders_in(plan: Planner, number: int) -> set[int]:
    """The numbers of a folder and of all below it."""
    below = plan.writer.database.column(
        "WITH RECURSIVE below(n) AS (VALUES(?2) UNION SELECT l.inode FROM below CROSS JOIN links l ON l.parent = n"
        " JOIN inodes i ON i.store = l.store AND i.number = l.inode WHERE l.store = ?1 AND (i.mode & 61440) = 16384)"
        " SELECT n FROM below",
        plan.store.store_number,
        number,
    )
    return set(below)


def _is_lost(plan: Planner, operation: feed_pb2.TreeOperation, brought: PackedMap[int], since_ns: int) -> bool:
    """Whether an operation removed a name in a restored folder, of a file that kept another name."""
    return (
        operation.HasField("unlink")
        and operation.unlink.parent in brought
        and operation.time_nanoseconds >= since_ns
        and _kept_another_name(plan, operation.unlink, outside=brought)
    )


def _kept_another_name(plan: Planner, removal: feed_pb2.Unlink, *, outside: Container[int] | PackedMap[int]) -> bool:
    """Whether the unlinked inode is a file that still exists, or is in the trash under another name that is not below
    the folders in `outside`. Files removed from those are restored with them, or are meant to stay removed."""
    if (mode := committed_mode(plan.writer, plan.store, bounded(removal.inode))) is not None:
        return not stat.S_ISDIR(mode)
    query = "SELECT parent, name FROM gone WHERE store = ? AND inode = ?"
    last = plan.writer.database.row(query, plan.store.store_number, bounded(removal.inode))
    if last is None or last == (removal.parent, removal.name):
        return False
    above = (
        "WITH RECURSIVE above(n) AS (VALUES(?2) UNION SELECT g.parent FROM above CROSS JOIN gone g"
        " ON g.store = ?1 AND g.inode = n) SELECT n FROM above"
    )
    if any(folder in outside for folder in plan.writer.database.column(above, plan.store.store_number, last[0])):
        return False
    kept = find_kept(plan, removal.inode)
    return kept is not None and not kept[0].is_directory


def find_kept(plan: Planner, number: int) -> Kept | None:
    """An inode as it stands, or as it was removed; None if it is not kept, or is a folder whose removal is queued."""
    if committed_mode(plan.writer, plan.store, number) is None:
        query = "SELECT change FROM gone WHERE store = ? AND inode = ?"
        change = plan.writer.database.value(query, plan.store.store_number, number) or 0
        return PastTree(plan.writer.reader, 0).as_removed(plan.store, number, change)
    try:
        return plan.tree.get(located(plan.store, number)), None
    except NotFound:  # a queued change removes its last name, so a link would come too late
        committed = plan.tree.committed()
        node = committed.get(located(plan.store, number))
        return None if node.is_directory else (node, committed.content(node).to_content())


def _entries_back(plan: Planner, first: int, last: int) -> Iterator[tuple[int, list[feed_pb2.TreeOperation]]]:
    """(seq, operations) of the entries from `last` down to `first`, as far as they are here."""
    for seq in range(last, first - 1, -1):
        if (operations := _operations(plan, seq)) is None:
            return
        yield seq, operations


def _operations(plan: Planner, seq: int) -> list[feed_pb2.TreeOperation] | None:
    """What an entry changed; None when it is not here."""
    query = f"SELECT e.entry {_ENTRIES} AND e.seq = ?"
    if (raw := plan.writer.database.value(query, plan.store.feed_id, seq)) is None:
        return None
    encrypted = plan.writer.reader.decrypted(parse_entry(raw))
    return list(encrypted.operations) if encrypted is not None else []
