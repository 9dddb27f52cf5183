"""The library's trash: lists what was removed and is still kept, and restores it, folders whole.

What was removed together is restored together: removals inside a folder with pauses under ten minutes count as one. A
file that was removed from it weeks before stays removed.
"""

import heapq
import json
import stat
from array import array
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import cache, partial
from itertools import islice
from typing import Any, NamedTuple

from collective.catalog.database.packed_map import PackedMap
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import DAMAGED_ROW_HINT, DataStore, Node, folder_entries, is_damaged
from collective.catalog.permissions import path_covers
from collective.catalog.queries.committed_tree import CHILDREN
from collective.catalog.queries.past_tree import (
    PastTree,
    former_folder_hint,
    had_children,
    inodes_named,
    last_attributes,
)
from collective.catalog.requests.path_changes import copy_node
from collective.catalog.requests.planner import (
    PAGE_NAMES,
    Planner,
    check_removal_sent,
    committed_mode,
    shown_path,
    trashed_namesake,
)
from collective.catalog.requests.second_names import (
    PAUSE_NS,
    Kept,
    bring_names_alone,
    bring_second_names,
    find_kept,
    may_lack_links,
    removed_links,
)
from collective.catalog.tree.inode_tables import COUNT_FILES, is_removed_folder, was_file
from collective.catalog.tree.operations import ROOT_NUMBER, bounded
from collective.core.address import quoted_address
from collective.core.errors import Conflict, Corrupt, NotFound
from collective.core.printable import quote
from collective.core.spool import Spool
from collective.wire import control_pb2, feed_pb2

MAX_LISTED = 10_000
UNKNOWN_LINKS = (
    "if the folder had hard links, as rsnapshot's have, some are missing: this home has only a snapshot for that time"
)

# What can be brought back of an inode that is gone, without contents that were given up; ?1: its tree, ?2: its feed.
# CROSS JOIN keeps SQLite from reading all history first.
_KEPT = (
    "CROSS JOIN history h ON h.store = g.store AND h.inode = g.inode AND h.removed"
    " AND NOT EXISTS (SELECT 1 FROM versions v WHERE v.version_id = h.version_id AND v.feed_id = ?2 AND v.released)"
)

# With a plain `g.parent = ?` SQLite reads all that was removed from the tree.
_IN_FOLDER = "g.inode IN (SELECT inode FROM gone WHERE store = ?1 AND parent = {})"
_IN_FOLDERS = "g.inode IN (SELECT inode FROM gone WHERE store = ?1 AND parent IN (SELECT value FROM json_each(?4)))"

# (name, inode, when, by whom, content, size, the inode that has the name now)
_GoneRow = tuple[bytes, int, int, str, bytes | None, int, int | None]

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
    for folder, row in _missing(writer, store, path[len(shown) :].strip(b"/")):
        name, number, removed_ns, actor, stored, size, _ = row
        item = b"/".join(filter(None, [shown, folder, name]))
        directory = is_removed_folder(stored)
        if item in seen or not path_covers(path, item) or not (size or directory):
            continue
        files, size_bytes = _below(writer, store, number)
        if not size_bytes:
            continue
        seen.add(item)
        yield control_pb2.RemovedItem(
            path=item,
            removed_nanoseconds=removed_ns,
            files=files,
            size_bytes=size_bytes,
            directory=directory,
            keep_seconds=store.limits.keep_seconds,
            actor=actor,
            datastore_deleted=store.is_deleted,
        )


def _missing(writer: FeedWriter, store: DataStore, asked: bytes) -> Iterator[tuple[bytes, _GoneRow]]:
    """The removed inodes that are missing from their paths, each with its folder's path inside the DataStore.

    If another folder has taken a removed folder's name, the result has the children that the new one lacks instead.
    Removed folders above the path `asked` are also replaced by their children; those beside it are left out.
    """

    def is_near(path: bytes) -> bool:
        return path_covers(b"/" + asked, b"/" + path) or path_covers(b"/" + path, b"/" + asked)

    path_of = cache(partial(_path_in, writer, store))
    standing = "EXISTS (SELECT 1 FROM inodes p WHERE p.store = g.store AND p.number = g.parent)"
    if asked:  # removals elsewhere must not count towards `MAX_LISTED`
        query = f"SELECT DISTINCT g.parent FROM gone g {_KEPT} WHERE g.store = ?1 AND {standing}"
        parents = writer.database.column(query, store.store_number, store.feed_id)
        near = json.dumps([parent for parent in parents if is_near(path_of(parent))])
        top = _gone_rows(writer, store, _IN_FOLDERS, "g.parent", near)
    else:
        top = _gone_rows(writer, store, standing, "g.parent")
    for parent, *row in top:
        waiting = [(path_of(parent), tuple(row))]
        while waiting:
            folder, item = waiting.pop()
            name, gone, _, _, stored, _, existing = item
            inside = b"/".join(filter(None, [folder, name]))
            if not is_near(inside):
                continue
            mode = (existing and committed_mode(writer, store, existing)) or 0
            if asked.startswith(inside + b"/") or (stat.S_ISDIR(mode) and had_children(writer.reader, store, gone)):
                rows = _gone_rows(writer, store, _IN_FOLDER.format("?4"), "?5", gone, existing)
                waiting += [(inside, tuple(more)) for _, *more in reversed(rows)]
            elif not stat.S_ISLNK(mode) or was_file(stored) or is_removed_folder(stored):
                yield folder, item  # not a link that only got a new target


def _gone_rows(
    writer: FeedWriter, store: DataStore, condition: str, folder_now: str, *more: int | str
) -> list[tuple[Any, ...]]:
    """Newest first. Not files whose name another file has now: they are its earlier versions."""
    existing = f"(SELECT l.inode FROM links l WHERE l.store = g.store AND l.parent = {folder_now} AND l.name = g.name)"
    return writer.database.rows(
        f"SELECT g.parent, g.name, g.inode, h.replaced_ns, h.actor, h.content, h.size_bytes, {existing}"
        f" FROM gone g {_KEPT} WHERE g.store = ?1 AND {condition} AND ({existing} IS NULL"
        " OR EXISTS (SELECT 1 FROM gone i WHERE i.store = g.store AND i.parent = g.inode) OR EXISTS"
        f" (SELECT 1 FROM inodes n WHERE n.store = g.store AND n.number = {existing} AND (n.mode & 61440) <> 32768))"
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
    ((files, size_bytes),) = writer.database.rows(
        "WITH RECURSIVE below(n) AS (VALUES(?3) UNION SELECT g.inode FROM below CROSS JOIN gone g ON g.parent = n"
        f" WHERE g.store = ?1) SELECT {COUNT_FILES}, CAST(total(h.size_bytes) AS INTEGER)"
        f" FROM below CROSS JOIN gone g ON g.store = ?1 AND g.inode = n {_KEPT}",
        store.store_number,
        store.feed_id,
        number,
    )
    return files, size_bytes


# ---------------------------------------------------------------- bringing back


class _Removal(NamedTuple):
    """`filled`: the change that wrote the inode's last content. `is_save`: its successor under that name existed
    already, as when a program saves by renaming."""

    filled: int
    change: int
    at_ns: int
    size_bytes: int
    is_save: bool


def plan_restore_removed(plan: Planner, names: list[bytes], request: control_pb2.RestoreRemoved) -> Iterator[None]:
    """Bring back what was removed at a path, or last from inside the folder that stands there; in place or elsewhere.

    What stands in its place stays, and is not touched. Raises: NotFound (nothing is kept), Conflict.
    """
    writer = plan.writer
    to_names = plan.restore_target(request.destination, request.owner) if request.destination else names
    try:
        starts = _restore_candidates(plan, request, names)
    except NotFound:
        yield from bring_names_alone(plan, names, to_names, request.destination)
        if plan.changes:
            return
        raise
    place: list[bytes] | None = None
    made: set[int] = set()
    for start in starts:  # the newest of which something is missing
        removals: Spool[_Removal] = Spool(plan.changes.folder)
        for some in _removals(writer, plan.store, start):
            removals.extend(some)
            yield
        if not removals:
            continue
        removals = Spool(removals.folder, (one for one in removals if not one.is_save)) or removals
        first, planned = _first_of_last_burst(removals), len(plan.changes)
        yield
        span = first.change, max(removal.change for removal in removals)
        restore = _Restore(plan, span, made, copied_at=_last_intact(removals, first) if names != to_names else 0)
        if (top := find_kept(plan, start)) is None:
            continue
        place = to_names if top[0].is_directory else plan.file_place(request.destination, to_names, names[-1])
        yield from restore.bring_tree(top, place)
        if len(plan.changes) > planned:
            if top[0].is_directory and may_lack_links(plan, first.change):
                plan.note(UNKNOWN_LINKS)
            elsewhere, since_ns = bool(request.destination), first.at_ns - PAUSE_NS
            yield from bring_second_names(plan, span, restore.brought, since_ns=since_ns, elsewhere=elsewhere)
            if committed_mode(writer, plan.store, start) is not None:  # it may have lost hard links afterwards
                yield from bring_names_alone(plan, names, to_names, request.destination, first.at_ns)
                return
            if any(removal.size_bytes for removal in removals):  # else the trash lists an earlier one at this path
                return
    if plan.changes:
        return
    yield from bring_names_alone(plan, names, to_names, request.destination)
    if plan.changes:
        return
    if plan.report:  # no other note comes without a change
        raise Corrupt(plan.report.notes[0], DAMAGED_ROW_HINT)
    if place is None:
        check_removal_sent(writer, plan.store, starts[0], request.path, request.owner)
        raise NotFound(
            f"nothing that was removed at {shown_path(request.path)} is kept", _not_found_hint(plan, request, names)
        )
    if request.destination:
        raise Conflict(f"{plan.shown(place)} is there already, and is not replaced", "give --as a free name")
    raise Conflict(
        f"everything that was removed at {shown_path(request.path)} stands there again, or something else does",
        "restore it elsewhere with --as ADDRESS",
    )


class _Restore:
    """Plans the restore of what was removed between two changes, each inode as it was at its removal.

    `made`: the folders that the plan creates. `brought`: old -> new number of each inode that it creates or finds
    restored. `copied_at`, unless 0: files that were not removed are copied too, as of that change.
    """

    def __init__(self, plan: Planner, changes: tuple[int, int], made: set[int], *, copied_at: int) -> None:
        self._plan, self._changes, self._made, self._copied_at = plan, changes, made, copied_at
        self._past = PastTree(plan.writer.reader, 0, store_id=plan.store.feed_id, last_change=changes[1] - 1)
        self._intact = PastTree(plan.writer.reader, 0, store_id=plan.store.feed_id, last_change=copied_at)
        self.brought: PackedMap[int] = PackedMap()
        self._links: defaultdict[int, list[tuple[bytes, int, int]]] = defaultdict(list)  # as rows of `gone`, by folder

    def bring_tree(self, top: Kept, names: list[bytes]) -> Iterator[None]:
        """Restore `top` and everything below it at a path, skipping the names that are taken."""
        for links in removed_links(self._plan, self._changes) if top[0].is_directory else ():
            for link, change in links:
                self._links[link.parent].append((link.name, bounded(link.inode), change))
            yield
        with self._plan.writer.database.change():
            parent = self._plan.restored_directory(names[:-1])
            number = self._bring(top, parent, names[-1], is_top=True) if names else ROOT_NUMBER
        waiting = [(top[0], number)] if number and top[0].is_directory else []
        seen: set[int] = set()
        while waiting:
            folder, number = waiting.pop()
            if folder.number in seen:  # an owner that uses an inode number again can make a cycle
                continue
            seen.add(folder.number)
            self.brought[folder.number] = number
            held, folders = self._held(folder), []
            while page := list(islice(held, PAGE_NAMES)):
                yield
                with self._plan.writer.database.change():
                    for name, kept in page:
                        if kept and (inside := self._bring(kept, number, name)) and kept[0].is_directory:
                            folders.append((kept[0], inside))
            waiting += reversed(folders)  # of two under one name the later fills the folder first

    def _held(self, folder: Node) -> Iterator[tuple[bytes, Kept | None]]:
        """The folders in a folder, what was removed from it (the last first), and the files that are copied."""
        store = self._plan.store
        for name, node in folder_entries((self._past if self._copied_at else self._plan.tree).list, folder.ino):
            is_folder = node.is_directory and node.store_id == store.feed_id
            yield name, (node, None) if is_folder and committed_mode(self._plan.writer, store, node.number) else None
        gone = self._plan.writer.database.spooled_rows(
            "SELECT name, inode, change FROM gone INDEXED BY gone_by_name WHERE store = ? AND parent = ?"
            " AND change >= ? ORDER BY name, change DESC",
            store.store_number,
            folder.number,
            self._changes[0],
        )
        links = sorted(self._links.pop(folder.number, []), key=_by_name_and_newest)
        rows = Spool(self._plan.changes.folder, heapq.merge(gone, links, key=_by_name_and_newest))
        yield from ((name, find_kept(self._plan, number)) for name, number, change in rows if change > self._copied_at)
        for name, node in folder_entries(self._intact.list, folder.ino) if self._copied_at else ():
            if not node.is_directory:
                content = self._intact.content(node).to_content() if stat.S_ISREG(node.mode) else feed_pb2.Content()
                yield name, (node, content)
        yield from ((name, find_kept(self._plan, number)) for name, number, change in rows if change <= self._copied_at)

    def _bring(self, kept: Kept, parent: int, name: bytes, *, is_top: bool = False) -> int:
        """Restore an inode under a name, unless that is taken. Returns the number to restore its children into; 0:
        none."""
        plan, (node, content) = self._plan, kept
        if (number := plan.made.get((parent, name))) is not None:
            return number if number in self._made else 0
        if (existing := plan.child(parent, name)) is not None:
            if node.number not in self.brought and self._is_restored(kept, existing):
                self.brought[node.number] = existing.number
            return existing.number if existing.is_directory and existing.store_id == plan.store.feed_id else 0
        if not node.is_directory and (content is None or node.number in self.brought):
            plan.link(self.brought.get(node.number) or node.number, parent, name)
            return 0
        if content is not None and is_damaged(content) and not is_top:
            path = plan.shown([*plan.tree.committed().last_names(plan.store, node.number)])
            plan.note(f"{path} is damaged in this home's database, and was left out")
            return 0
        number = self.brought[node.number] = copy_node(plan, node, parent, name, content)
        if node.is_directory:
            self._made.add(number)
        return number

    def _is_restored(self, kept: Kept, existing: Node) -> bool:
        """Whether a file is a removed one that came back earlier, perhaps without its other names."""
        node, content = kept
        is_alike = (existing.mode, existing.mtime_ns) == (node.mode, node.mtime_ns)
        return is_alike and stat.S_ISREG(node.mode) and self._plan.tree.content(existing).to_content() == content


def _by_name_and_newest(row: tuple[bytes, int, int]) -> tuple[bytes, int]:
    return row[0], -row[2]


def _restore_candidates(plan: Planner, request: control_pb2.RestoreRemoved, names: list[bytes]) -> list[int]:
    """The inode at a path, then the earlier ones there, newest first; empty files, which the trash does not list, last.
    Raises: NotFound, Conflict."""
    writer, path = plan.writer, request.path
    found = [ROOT_NUMBER]
    for depth, name in enumerate(names, 1):
        found = inodes_named(writer.reader, plan.store, found, name, MAX_AT_ONE_PATH)[:MAX_AT_ONE_PATH]
        if not found:
            raise NotFound(f"nothing is kept at {plan.shown(names[:depth])}", _not_found_hint(plan, request, names))
    existing = writer.reader.tree.find(path, request.owner or None)
    if existing is None or existing.number != found[0] or existing.is_directory:
        return sorted(found, key=lambda number: _was_empty_file(plan, number))
    others = [
        number
        for number in found
        if had_children(writer.reader, plan.store, number)
        or (not stat.S_ISREG(existing.mode) and stat.S_ISREG(last_attributes(writer.reader, plan.store, number).mode))
    ]
    if not others:
        raise Conflict(
            f"{shown_path(path)} is there",
            f"its earlier versions: collective versions {quoted_address(path, request.owner)};"
            " to bring one back: collective restore",
        )
    return others


def _was_empty_file(plan: Planner, number: int) -> bool:
    query = "SELECT content FROM history WHERE store = ? AND inode = ? AND removed AND NOT size_bytes"
    return any(map(was_file, plan.writer.database.column(query, plan.store.store_number, number)))


def _not_found_hint(plan: Planner, request: control_pb2.RestoreRemoved, names: list[bytes]) -> str:
    """The remedy when nothing was removed at a path: a file manager's trash may hold it, or another DataStore."""
    path = request.path
    if held := trashed_namesake(plan.writer, plan.store, names, request.owner):
        source, target = (quoted_address(one, request.owner) for one in (held, path))
        if plan.tree.find(held, request.owner or None) is not None:
            return f"a file manager's trash has that name; put it back there, or: collective mv {source} {target}"
        return f"a file manager's trash had that name: collective trash restore {source} --as {target}"
    own = plan.writer.reader.own_datastores()
    for store in own:
        if store.is_deleted and path_covers(store.path_before, path):
            shown, quoted = shown_path(store.path_before), quote(store.path_before)
            undo = f"collective datastore delete {quoted} --undo"
            remedy = f"the DataStore {shown} was deleted. To bring it back: {undo}"
            if any(other.path == store.path_before for other in own):
                remedy += f"; before that, rename the present one: collective datastore rename {quoted} NEW_PATH"
            return remedy
    if hint := former_folder_hint(plan.writer.reader, plan.store, b"/".join(names)):
        return hint
    return "see what is: collective trash list. What was moved, also to a file manager's trash, is under its last path"


def _removals(writer: FeedWriter, store: DataStore, start: int) -> Iterator[Iterable[_Removal]]:
    """The restorable removals of an inode and of everything below it; one folder per step."""

    def removed(condition: str, number: int) -> Sequence[tuple[Any, ...]]:
        """(inode when something was removed from inside it, else 0; the fields of its removal)."""
        return writer.database.spooled_rows(
            "SELECT g.inode * EXISTS (SELECT 1 FROM gone i WHERE i.store = ?1 AND i.parent = g.inode), h.change,"
            " g.change, h.replaced_ns, h.size_bytes, g.change > lead(h.change, 1, (SELECT n.content_change FROM links l"
            " CROSS JOIN inodes n ON n.store = ?1 AND n.number = l.inode WHERE l.store = ?1 AND l.parent = g.parent"
            " AND l.name = g.name AND (n.mode & 61440) = 32768)) OVER (PARTITION BY g.name ORDER BY g.change)"
            f" FROM gone g {_KEPT} WHERE g.store = ?1 AND {condition}",
            store.store_number,
            store.feed_id,
            number,
        )

    yield (_Removal(*removal) for _, *removal in removed("g.inode = ?3", start))
    folders = [start]
    while folders:
        folder = folders.pop()
        found = removed(_IN_FOLDER.format("?3"), folder)
        yield (_Removal(*removal) for _, *removal in found)
        folders += [inode for inode, *_ in found if inode]
        subfolders = f"SELECT i.number {CHILDREN} AND (i.mode & 61440) = 16384"
        folders += writer.database.column(subfolders, store.store_number, folder)


def _last_intact(removals: Sequence[_Removal], first: _Removal) -> int:
    """The last change at which the files removed from `first` on were complete: just before the first removal that
    followed their last write."""
    filled = max(one.filled for one in removals if one.change >= first.change)
    return max(first.change, min((one.change for one in removals if one.change > filled), default=0)) - 1


def _first_of_last_burst(removals: Sequence[_Removal]) -> _Removal:
    """The first removal of the last burst, in which no pause is longer than `PAUSE_NS`."""
    changes, times_ns = array("q", (one.change for one in removals)), array("q", (one.at_ns for one in removals))
    ordered = sorted(range(len(removals)), key=changes.__getitem__, reverse=True)
    first = ordered[0]
    for place in ordered:
        if times_ns[first] - times_ns[place] > PAUSE_NS:
            break
        first = place
    return removals[first]
