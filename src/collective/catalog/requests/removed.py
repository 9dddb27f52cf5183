"""The library's trash: lists what was removed and is still kept, and restores it, folders whole.

What was removed together is restored together: removals inside a folder with pauses under ten minutes count as one. A
file that was removed from it weeks before stays removed.
"""

from __future__ import annotations

import stat
from array import array
from collections.abc import Iterator, Sequence
from shlex import quote
from typing import Any, NamedTuple

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import DataStore, Node
from collective.catalog.permissions import path_covers
from collective.catalog.queries.committed_tree import CHILDREN
from collective.catalog.queries.past_tree import PastTree, held_names, inodes_at, inodes_named
from collective.catalog.requests.packed_map import PackedMap
from collective.catalog.requests.path_changes import copy_node
from collective.catalog.requests.planner import (
    PAGE_NAMES,
    Planner,
    check_removal_sent,
    committed_mode,
    locate,
    shown_path,
)
from collective.catalog.requests.second_names import PAUSE_NS, bring_names_alone, bring_second_names
from collective.catalog.tree.inode_tables import COUNTED_BY, count_files, is_removed_folder
from collective.catalog.tree.operations import ROOT_NUMBER
from collective.core.errors import Conflict, NotFound
from collective.core.spool import Spool
from collective.wire import control_pb2

MAX_LISTED = 10_000

# What can be brought back of an inode that is gone, without contents that were given up; ?1: its tree, ?2: its feed.
# CROSS JOIN keeps SQLite from reading all history first.
_KEPT = (
    "CROSS JOIN history h ON h.store = g.store AND h.inode = g.inode AND h.removed"
    " AND NOT EXISTS (SELECT 1 FROM versions v WHERE v.version_id = h.version_id AND v.feed_id = ?2 AND v.released)"
)

# With a plain `g.parent = ?` SQLite reads all that was removed from the tree.
_IN_FOLDER = "g.inode IN (SELECT inode FROM gone WHERE store = ?1 AND parent = {})"

# (name, inode, when, by whom, content, size, the inode that has the name now)
_GoneRow = tuple[bytes, int, int, str, bytes | None, int, int | None]

MAX_MOMENTS = 50  # at which a tree is looked at to bring back what went from it together
MAX_AT_ONE_PATH = 100  # of what stood at one path one after the other, the newest


def list_removed(writer: FeedWriter, path: bytes, owner: str) -> list[control_pb2.RemovedItem]:
    """What is gone from its place at and below a path, newest first: the topmost folder of what went together.

    Up to 10,000. Not listed: files whose name another file has now (they are versions of it), what is empty.
    """
    found: list[control_pb2.RemovedItem] = []
    for store in writer.reader.datastores():
        if not store.readable or (owner and store.owner != owner):
            continue
        if store.is_deleted and store.owner != writer.own_domain:
            continue  # only its owner can bring it back
        shown = store.path_before if owner or store.is_deleted else writer.reader.tree.shown_path(store)
        if path_covers(path, shown) or path_covers(shown, path):
            found += _removed_of(writer, store, shown, path)
    return sorted(found, key=lambda item: item.removed_nanoseconds, reverse=True)[:MAX_LISTED]


def _removed_of(writer: FeedWriter, store: DataStore, shown: bytes, path: bytes) -> Iterator[control_pb2.RemovedItem]:
    seen: set[bytes] = set()
    for folder, row in _missing(writer, store):
        name, number, removed_ns, actor, stored, size, _ = row
        item = b"/".join(filter(None, [shown, folder, name]))
        if item in seen:
            continue
        seen.add(item)
        directory = is_removed_folder(stored)
        if not path_covers(path, item) or not (size or directory):
            continue
        files, size_bytes = _below(writer, store, number)
        if not size_bytes:
            continue
        yield control_pb2.RemovedItem(
            path=item,
            removed_nanoseconds=removed_ns,
            files=files,
            size_bytes=size_bytes,
            directory=directory,
            keep_seconds=store.limits.keep_seconds,
            actor=actor,
        )


def _missing(writer: FeedWriter, store: DataStore) -> Iterator[tuple[bytes, _GoneRow]]:
    """What stands no more at its path, with the path of its folder inside the DataStore.

    A folder whose name another folder has now is not missing itself: what it held and the other one does not is.
    """
    folders: dict[int, bytes] = {}
    for parent, *row in _gone_rows(
        writer, store, "EXISTS (SELECT 1 FROM inodes p WHERE p.store = g.store AND p.number = g.parent)", "g.parent"
    ):
        if parent not in folders:
            folders[parent] = _path_in(writer, store, parent) if parent != ROOT_NUMBER else b""
        waiting = [(folders[parent], tuple(row))]
        while waiting:
            folder, item = waiting.pop()
            name, gone, *_, standing = item
            is_folder = standing is not None and stat.S_ISDIR(committed_mode(writer, store, standing) or 0)
            if not (is_folder and held_names(writer.reader, store, gone)):
                yield folder, item
                continue
            inside = b"/".join(filter(None, [folder, name]))
            rows = _gone_rows(writer, store, _IN_FOLDER.format("?4"), "?5", gone, standing)
            waiting += [(inside, tuple(more)) for _, *more in reversed(rows)]


def _gone_rows(
    writer: FeedWriter, store: DataStore, condition: str, folder_now: str, *more: int
) -> list[tuple[Any, ...]]:
    """Newest first. Not files whose name another file has now: they are its earlier versions."""
    standing = f"(SELECT l.inode FROM links l WHERE l.store = g.store AND l.parent = {folder_now} AND l.name = g.name)"
    return writer.database.rows(
        f"SELECT g.parent, g.name, g.inode, h.replaced_ns, h.actor, h.content, h.size_bytes, {standing}"
        f" FROM gone g {_KEPT} WHERE g.store = ?1 AND {condition} AND ({standing} IS NULL"
        " OR EXISTS (SELECT 1 FROM gone i WHERE i.store = g.store AND i.parent = g.inode) OR EXISTS"
        f" (SELECT 1 FROM inodes n WHERE n.store = g.store AND n.number = {standing} AND (n.mode & 61440) = 16384))"
        " ORDER BY g.change DESC LIMIT ?3",
        store.store_number,
        store.feed_id,
        MAX_LISTED,
        *more,
    )


def _path_in(writer: FeedWriter, store: DataStore, folder: int) -> bytes:
    """The path of a folder that is there, inside its DataStore."""
    return writer.reader.tree.path_of(store, folder)[len(writer.reader.tree.shown_path(store)) :].strip(b"/")


def _below(writer: FeedWriter, store: DataStore, number: int) -> tuple[int, int]:
    """(files, plain bytes) that went with an inode, itself included."""
    groups = writer.database.rows(
        "WITH RECURSIVE below(n) AS (VALUES(?3) UNION SELECT g.inode FROM gone g JOIN below ON g.parent = n"
        f" WHERE g.store = ?1) SELECT {COUNTED_BY}, count(*), sum(h.size_bytes) FROM below JOIN gone g"
        f" ON g.store = ?1 AND g.inode = n {_KEPT} GROUP BY 1",
        store.store_number,
        store.feed_id,
        number,
    )
    return count_files(groups)


# ---------------------------------------------------------------- bringing back


class _Removal(NamedTuple):
    """`is_last`: nothing was removed under its name later. `filled`: the change that gave it its last content."""

    is_last: bool
    filled: int
    change: int
    at_ns: int


def plan_restore_removed(plan: Planner, names: list[bytes], request: control_pb2.RestoreRemoved) -> Iterator[None]:
    """Bring back what was removed at a path, or last from inside the folder that stands there; in place or elsewhere.

    What stands in its place stays, and is not touched. Raises: NotFound (nothing is kept), Conflict.
    """
    writer, to_names = plan.writer, names
    if request.destination:
        target, to_names = locate(writer, request.destination, request.owner)
        if target.feed_id != plan.store.feed_id:
            raise Conflict("what was removed is restored within its DataStore", "restore it there and copy it")
    try:
        starts = _stood_at(plan, request, names)
    except NotFound:
        yield from bring_names_alone(plan, names, to_names, request.destination)
        if plan.changes:
            return
        raise
    place: list[bytes] | None = None
    for start in starts:  # the newest of which something is missing
        removals: Spool[_Removal] = Spool(plan.changes.folder)
        for some in _removals(writer, plan.store, start):
            removals.extend(some)
            yield
        if not removals:
            continue
        made: set[int] = set()
        brought: PackedMap[int] = PackedMap()
        first = _first_of_last_go(removals)
        yield
        for moment in _moments(removals, first.change):
            past = PastTree(writer.reader, 0, store_id=plan.store.feed_id, last_change=moment)
            try:
                then = past.resolve(request.path, plan.store.owner if request.owner else None)
            except NotFound:  # it stood there under another name of a folder above
                continue
            place = to_names if then.is_directory else plan.file_place(request.destination, to_names, names[-1])
            yield from _bring_tree(plan, past, then, place, made, brought)
        if plan.changes:
            going = first.change, max(removal.change for removal in removals)
            elsewhere, since_ns = bool(request.destination), first.at_ns - PAUSE_NS
            yield from bring_second_names(plan, going, brought, made, since_ns=since_ns, elsewhere=elsewhere)
            return
    yield from bring_names_alone(plan, names, to_names, request.destination)
    if plan.changes:
        return
    if place is None:
        check_removal_sent(writer, plan.store, starts[0], request.path, request.owner)
        raise NotFound(f"nothing that was removed at {shown_path(request.path)} is kept", _where_else(plan, request))
    if request.destination:
        raise Conflict(f"{plan.shown(place)} is there already, and is not replaced", "give --as a free name")
    raise Conflict(
        f"everything that was removed at {shown_path(request.path)} stands there again, or something else does",
        "restore it elsewhere with --as ADDRESS",
    )


def _bring_tree(
    plan: Planner, past: PastTree, then: Node, names: list[bytes], made: set[int], brought: PackedMap[int]
) -> Iterator[None]:
    """Make what a tree held and nothing stands for; `made`: the folders that the plan makes; `brought`: all that
    it makes, and the folders that stand there, by the numbers that they had."""
    with plan.writer.database.change():
        parent = plan.restored_directory(names[:-1])
        waiting = [(then, _bring(plan, past, then, parent, names[-1], made, brought) if names else ROOT_NUMBER)]
    while waiting:
        folder, number = waiting.pop()
        after = b""
        while number and folder.is_directory and (page := past.list(folder.ino, after, PAGE_NAMES)):
            after = page[-1][0]
            yield
            with plan.writer.database.change():
                for name, child in page:
                    if (inside := _bring(plan, past, child, number, name, made, brought)) and child.is_directory:
                        waiting.append((child, inside))


def _stood_at(plan: Planner, request: control_pb2.RestoreRemoved, names: list[bytes]) -> list[int]:
    """What stands at its path, then what stood there before, the newest first. Raises: NotFound, Conflict."""
    writer, path = plan.writer, request.path
    found = [ROOT_NUMBER]
    for depth, name in enumerate(names, 1):
        found = inodes_named(writer.reader, plan.store, found, name, MAX_AT_ONE_PATH)[:MAX_AT_ONE_PATH]
        if not found:
            raise NotFound(f"nothing ever stood at {plan.shown(names[:depth])}", _where_else(plan, request))
    standing = writer.reader.tree.find(path, request.owner or None)
    if standing is None or standing.number != found[0] or standing.is_directory:
        return found
    folders = [number for number in found if held_names(writer.reader, plan.store, number)]
    if not folders:
        raise Conflict(
            f"{shown_path(path)} is there",
            f"its earlier versions: collective versions {quote(shown_path(path, request.owner))};"
            " to bring one back: collective restore",
        )
    return folders


def _where_else(plan: Planner, request: control_pb2.RestoreRemoved) -> str:
    """The remedy when nothing was removed at a path: a file manager's trash may hold it, or another DataStore."""
    path = request.path
    trashed = plan.writer.database.row(
        "SELECT t.name FROM links t JOIN links f ON f.store = t.store AND f.parent = t.inode AND f.name = ?"
        " JOIN links n ON n.store = f.store AND n.parent = f.inode AND n.name = ?"
        " WHERE t.store = ? AND t.parent = ? AND substr(t.name, 1, 7) = ?",
        b"files",
        path.rpartition(b"/")[2],
        plan.store.store_number,
        ROOT_NUMBER,
        b".Trash-",
    )
    if trashed is not None:
        top = plan.store.path if request.owner else plan.tree.shown_path(plan.store)
        held = b"/".join([top, trashed[0], b"files", path.rpartition(b"/")[2]])
        move = f"collective mv {quote(shown_path(held, request.owner))} {quote(shown_path(path, request.owner))}"
        return f"a file manager's trash has that name; put it back there, or: {move}"
    own = plan.writer.reader.own_datastores()
    for store in own:
        if store.is_deleted and path_covers(store.path_before, path):
            shown = shown_path(store.path_before)
            undo = f"collective datastore delete {quote(shown)} --undo"
            remedy = f"the DataStore {shown} was deleted. To bring it back: {undo}"
            if any(other.path == store.path_before for other in own):
                remedy += f"; before that, rename the present one: collective datastore rename {quote(shown)} NEW_PATH"
            return remedy
    for store in own if plan.store.owner == plan.writer.own_domain else ():
        is_above = store.path != plan.store.path and path_covers(store.path, plan.store.path)
        if is_above and inodes_at(plan.writer.reader, store, path[len(store.path) :].strip(b"/").split(b"/")):
            return (
                f"the DataStore {shown_path(store.path)} had that path before. To restore from it, move this one aside"
                f" meanwhile: collective datastore rename {quote(shown_path(plan.store.path))} NEW_PATH"
            )
    return "see what is: collective trash list"


def _removals(writer: FeedWriter, store: DataStore, start: int) -> Iterator[list[_Removal]]:
    """Of the inode itself and of everything in it, of which something is kept; a folder at each step."""

    def removed(condition: str, number: int) -> list[tuple[int, _Removal]]:
        """(inode when something was removed from inside it, else 0; its removal)."""
        rows = writer.database.rows(
            "SELECT g.inode * EXISTS (SELECT 1 FROM gone i WHERE i.store = ?1 AND i.parent = g.inode),"
            " g.change = max(g.change) OVER (PARTITION BY g.name), h.change, g.change, h.replaced_ns"
            f" FROM gone g {_KEPT} WHERE g.store = ?1 AND {condition}",
            store.store_number,
            store.feed_id,
            number,
        )
        return [(inode, _Removal(*removal)) for inode, *removal in rows]

    yield [removal for _, removal in removed("g.inode = ?3", start)]
    folders = [start]
    while folders:
        folder = folders.pop()
        found = removed(_IN_FOLDER.format("?3"), folder)
        yield [removal for _, removal in found]
        folders += [inode for inode, _ in found if inode]
        subfolders = f"SELECT i.number {CHILDREN} AND (i.mode & 61440) = 16384"
        folders += writer.database.column(subfolders, store.store_number, folder)


def _first_of_last_go(removals: Sequence[_Removal]) -> _Removal:
    """The first of those that follow each other up to the last without a pause."""
    changes, times_ns = array("q", (one.change for one in removals)), array("q", (one.at_ns for one in removals))
    ordered = sorted(range(len(removals)), key=changes.__getitem__, reverse=True)
    first = ordered[0]
    for place in ordered:
        if times_ns[first] - times_ns[place] > PAUSE_NS:
            break
        first = place
    return removals[first]


def _moments(removals: Spool[_Removal], first: int) -> Iterator[int]:
    """The changes after which the tree held what went from the change `first` on, with last contents; newest first.

    Mostly one, before the first removal. More when files were made between removals. What had another's name before it,
    as when a program saves by renaming, is an earlier version, and does not count.
    """
    left = Spool(removals.folder, (removal for removal in removals if removal.is_last and removal.change >= first))
    for _ in range(MAX_MOMENTS):
        newest = max(removal.filled for removal in left)
        moment = min(removal.change for removal in left if removal.change > newest) - 1
        yield moment
        left = Spool(left.folder, (removal for removal in left if not removal.filled <= moment < removal.change))
        if not left:
            return
    yield first - 1


def _bring(
    plan: Planner, past: PastTree, node: Node, parent: int, name: bytes, made: set[int], brought: PackedMap[int]
) -> int:
    """Make what stood under a name, unless something stands there; the folder's number now, 0: nothing goes inside."""
    number = plan.made.get((parent, name))
    is_folder = number in made
    if number is None and (standing := plan.child(parent, name)) is not None:
        number, is_folder = standing.number, standing.is_directory and standing.store_id == plan.store.feed_id
    if number is not None:
        if not (is_folder and node.is_directory):
            return 0
        brought[node.number] = number
        return number
    content = past.content(node).to_content() if stat.S_ISREG(node.mode) else None
    number = brought[node.number] = copy_node(plan, node, parent, name, content)
    if node.is_directory:
        made.add(number)
    return number
