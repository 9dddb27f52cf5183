"""The versions of a file: every content that it had, and restoring one.

A path's versions are those of the file that is there, and of the files that were there until they were removed or
replaced by a rename: programs that save by writing a new file and renaming it over the old one make a new file each
time, and editors that keep a backup rename the old one to `NAME~`. A version is numbered by the place of its change
in the DataStore's feed.
"""

import math
import stat
from bisect import bisect_right
from collections.abc import Set
from typing import Any

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import DataStore, Node, earlier_content
from collective.catalog.queries.past_tree import inodes_at, last_attributes, removed_backups
from collective.catalog.queries.reader import Reader
from collective.catalog.requests.planner import Planner, check_removal_sent, locate, shown_path, trashed_namesake
from collective.catalog.tree.inode_tables import was_file
from collective.catalog.tree.namespace import located
from collective.core.address import quoted_address
from collective.core.errors import Conflict, NotFound
from collective.wire import control_pb2, feed_pb2


def is_lost(reader: Reader, store_id: bytes, version_id: bytes | None) -> bool:
    """Whether no member is known to hold all of a version; one that is off counts as a holder. A content without a
    version lies in the tree, and is never lost."""
    return bool(version_id and not reader.holders(store_id, version_id))


def list_versions(writer: FeedWriter, path: bytes, owner: str = "") -> list[control_pb2.FileVersion]:
    """The current one, then those that ended last. Raises: NotFound when none is kept under that path."""
    store, names = locate(writer, path, owner)
    node = writer.reader.tree.find(path, owner or None)
    found = [_current(writer, store, node)] if node is not None and stat.S_ISREG(node.mode) else []
    query = (
        "SELECT replaced_change, change, size_bytes, mtime_ns, replaced_ns, actor, removed, version_id,"
        " CASE WHEN removed THEN content END, inode FROM history WHERE store = ? AND inode IN ({})"
    )
    inodes = _inodes_at(writer, store, names, node)
    rows = writer.database.rows_in(query, store.store_number, ids=inodes)
    _sort_by_end(rows, removed_backups(writer.reader, store, names), [one.seq for one in found])
    found += [
        control_pb2.FileVersion(
            seq=change,
            size_bytes=size,
            mtime_nanoseconds=mtime,
            replaced_nanoseconds=replaced,
            actor=actor,
            removed=bool(removed),
            lost=is_lost(writer.reader, store.feed_id, id_),
        )
        for _, change, size, mtime, replaced, actor, removed, id_, content, _ in rows
        if was_file(content)
    ]
    if not found:
        for inode in inodes:
            check_removal_sent(writer, store, inode, path, owner)
        shown = shown_path(path, owner)
        if inodes:
            hint = f"a removed folder comes back with: collective trash restore {quoted_address(path, owner)}"
        elif held := trashed_namesake(writer, store, names, owner):
            hint = f"a file manager's trash got that name: collective versions {quoted_address(held, owner)}"
        else:
            hint = "a moved file takes its versions along. If it was removed afterwards: collective trash list"
        raise NotFound(f"no version of a file is kept at {shown}", hint)
    return found


def _sort_by_end(rows: list[tuple[Any, ...]], backups: Set[int], current: list[int]) -> None:
    """Sort history rows (ending change, first change, …, inode) by when they left the path, the last first. Their
    beginnings would mislead: a file that was renamed to the path may be older than the one that it replaced.

    The row of a backup file has its removal, which may be much later. It left the path when the next content began;
    without one, before the end of an older file that took its place. `current`: the present content's change.
    """
    starts = sorted([*current, *(began for _, began, *_ in rows), math.inf])
    before_ends = sorted([*(ended - 0.5 for ended, *_, inode in rows if inode not in backups), math.inf])

    def left_path(row: tuple[Any, ...]) -> float:
        ended, began, *_, inode = row
        for changes in (starts, before_ends) if inode in backups else ():
            if (following := changes[bisect_right(changes, began)]) <= ended:
                return float(following)
        return float(ended)

    rows.sort(key=left_path, reverse=True)


def _current(writer: FeedWriter, store: DataStore, node: Node) -> control_pb2.FileVersion:
    row = writer.database.row(
        "SELECT content_change, content_actor, version_id, mtime_ns FROM inodes WHERE store = ? AND number = ?",
        store.store_number,
        node.number,
    )
    current = control_pb2.FileVersion(size_bytes=node.size_bytes, mtime_nanoseconds=node.mtime_ns, current=True)
    current.lost = is_lost(writer.reader, store.feed_id, node.version_id)
    if row is not None and (row[2], row[3]) == (node.version_id, node.mtime_ns):
        current.seq, current.actor = row[0], row[1]
    return current  # without seq and actor while it is only queued here


def _inodes_at(writer: FeedWriter, store: DataStore, names: list[bytes], node: Node | None) -> list[int]:
    """The files that stood at a path, and the one that stands there, also when it is only queued here."""
    found = inodes_at(writer.reader, store, names) | removed_backups(writer.reader, store, names)
    return sorted(found | ({node.number} if node is not None else set()))


def plan_restore(plan: Planner, names: list[bytes], request: control_pb2.RestoreVersion) -> None:
    """Bring a version back: over what stands there (which becomes a version itself), or to another path.

    `seq` 0: the newest that is not current and not empty. Folders that are gone are made. Another file is replaced only
    where it is named, and none by a lost version. Raises: NotFound, Conflict, Unreachable.
    """
    content, mtime_ns, inode = _content(plan.writer, plan.store, names, request)
    own_names = names
    if request.destination:
        to_names = plan.restore_target(request.destination, request.owner)
        names = plan.file_place(request.destination, to_names, names[-1])
    if not names:
        raise Conflict(f"{shown_path(request.destination or request.path)} is a DataStore, not a file")
    parent = plan.restored_directory(names[:-1])
    existing = plan.child(parent, names[-1]) if not plan.changes else None
    if existing is None:
        kept = last_attributes(plan.writer.reader, plan.store, inode)
        mode = stat.S_IFREG | stat.S_IMODE(kept.mode)
        made = plan.create(
            parent, names[-1], mode, uid=kept.uid, gid=kept.gid, mtime_nanoseconds=mtime_ns, content=content
        )
        plan.copy_xattrs(located(plan.store, inode), made)
        return
    plan.same_store(names[-1], existing)
    if not stat.S_ISREG(existing.mode):
        raise Conflict(f"{plan.shown(names)} is there and is not a file", "restore it under another name")
    if request.destination.endswith(b"/") and names != own_names:
        raise Conflict(f"{plan.shown(names)} is there already", "give --as a free name, or this one to replace it")
    if is_lost(plan.writer.reader, plan.store.feed_id, content.version_id):
        raise Conflict(
            f"{plan.shown(names)} stays as it is: no home is known to hold all of that version",
            "choose another of `collective versions` with --version, or restore what is left with --as a free name",
        )
    plan.set_content(existing, content, mtime_ns)


def _content(
    writer: FeedWriter, store: DataStore, names: list[bytes], request: control_pb2.RestoreVersion
) -> tuple[feed_pb2.Content, int, int]:
    """(content, mtime, inode) of the version asked for."""
    versions = list_versions(writer, request.path, request.owner)
    if request.seq and any(one.current and one.seq == request.seq for one in versions):
        raise NotFound(f"that is the present version of {shown_path(request.path)}", "to copy it: collective cp")
    known = [one for one in versions if not one.current]
    # programs truncate a file before they overwrite it: an empty version is restored only if asked for by number
    filled = [one for one in known if one.size_bytes] or known
    wanted = [one for one in known if one.seq == request.seq] if request.seq else filled[:1]
    if not wanted:
        raise NotFound(
            f"{shown_path(request.path)} has no such earlier version",
            f"see them: collective versions {quoted_address(request.path, request.owner)}",
        )
    inodes = _inodes_at(writer, store, names, writer.reader.tree.find(request.path, request.owner or None))
    query = "SELECT content, mtime_ns, inode FROM history WHERE store = ? AND change = ? AND inode IN ({})"
    if not (rows := writer.database.rows_in(query, store.store_number, wanted[0].seq, ids=inodes)):
        raise NotFound(f"{shown_path(request.path)} has no such earlier version")
    stored, mtime_ns, inode = rows[0]
    content = earlier_content(stored)
    content.ClearField("removed")
    return content, mtime_ns, inode
