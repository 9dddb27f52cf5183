"""`restore --at`: makes a file or folder as it was at an earlier time. Contents are shared, so no data is transferred.

It compares the two trees path by path and changes nothing outside the folder: a file that was moved since comes back as
a copy. Files that are as they were stay untouched, so a repeated request continues one that was interrupted.
"""

import heapq
import stat
from collections.abc import Generator, Iterator
from itertools import chain, groupby
from operator import itemgetter
from typing import NamedTuple

from collective.catalog.commit.outbox import WAITING
from collective.catalog.database.packed_map import PackedMap
from collective.catalog.models import Node, folder_entries, is_damaged
from collective.catalog.queries.past_tree import PastTree
from collective.catalog.requests.path_changes import copy_node, remove_tree
from collective.catalog.requests.planner import PAGE_NAMES, Planner, shown_path
from collective.catalog.requests.versions import is_lost
from collective.core.errors import Conflict, Refused
from collective.core.sizes import format_count
from collective.core.spool import Spool
from collective.wire import control_pb2, feed_pb2

MAX_LISTED = 10_000  # paths of each kind in the report of a dry run


class _Pair(NamedTuple):
    """What a path inside the DataStore had then, and what it has now."""

    names: list[bytes]
    then: Node | None
    now: Node | None


def plan_restore_at(plan: Planner, names: list[bytes], request: control_pb2.RestoreAt) -> Iterator[None]:
    """Raises: NotFound (nothing was there then), Conflict, Refused (without `force`, if it might undo too much)."""
    restore = _Restore(plan, request)
    then = restore.past.resolve(request.path, request.owner or None)
    plan.same_store(request.path, then)
    if request.destination:
        to_names = plan.restore_target(request.destination, request.owner)
        names = to_names if then.is_directory else plan.file_place(request.destination, to_names, names[-1])
    now = plan.tree.find(b"/".join([plan.store.path, *names]), plan.store.owner)
    if now is not None and request.destination:
        raise Conflict(f"{plan.shown(names)} is there already", "give --as a free name")
    yield from restore.compare(_Pair(names, then, now))
    yield from restore.bring_back()
    risks = yield from _risks(plan, restore.past)
    gaps = restore.past.gaps.values() if request.delete and restore.report.later.count else ()
    doubts = [*restore.past.doubts, *gaps, *risks]
    if doubts and not (request.force or request.dry_run or request.destination):
        raise Refused(f"nothing was restored: {'; '.join(doubts)}", "see what it would do: --dry-run; do it: --force")
    restore.report.notes.extend([*restore.past.notes, *risks])
    plan.report = restore.report


def _risks(plan: Planner, past: PastTree) -> Generator[None, None, list[str]]:
    """Why the plan may undo changes from before that time, or replace what no later restore could bring back."""
    store, risks = plan.store, []
    if plan.changes and plan.writer.reader.has_queued(store.feed_id, WAITING):
        risks.append(f"changes of this home wait for {store.owner}, and count as later than any time")
    query = (
        "SELECT 1 FROM inodes WHERE store = ? AND number = ? AND provisional AND size_bytes AND mode & 61440 = 32768"
    )
    for count, change in enumerate(plan.changes):
        if count % PAGE_NAMES == 0:
            yield
        number = change.operation.set_content.inode or change.operation.unlink.inode
        if number and plan.writer.database.has(query, store.store_number, number):
            why = "was not closed by its writer, so its present content would not be kept"
        elif number and past.was_delayed(store, number):
            why = "has a change from before that time that reached the owner later, and would be undone"
        else:
            continue
        return [*risks, f"{shown_path(plan.tree.path_of(store, number))} {why}"]
    return risks


class _Restore:
    """Removals are planned first, since they free quota for what comes back."""

    def __init__(self, plan: Planner, request: control_pb2.RestoreAt) -> None:
        self._plan, self._request = plan, request
        self.past = PastTree(plan.writer.reader, request.at_milliseconds * 1_000_000, plan.now)
        self.report = control_pb2.RestoreReport()
        self._shown_top = plan.store.path if request.owner else plan.tree.shown_path(plan.store)
        self._unreadable: Spool[list[bytes]] = Spool(plan.changes.folder)  # their earlier content is lost or damaged
        self._pairs: Spool[_Pair] = Spool(plan.changes.folder)  # that may differ; a folder precedes its contents
        self._missing_links: Spool[_Pair] = Spool(plan.changes.folder)  # last, to be linked to names that are intact
        self._linked: PackedMap[int] = PackedMap()  # files that had hard links: old number -> present number
        self._taken: PackedMap[int] = PackedMap()  # files that have hard links: present number -> old number

    def compare(self, top: _Pair) -> Iterator[None]:
        """Collect the differences, and plan the removals."""
        waiting = [iter([top])]
        while waiting:
            for count, (names, then, found) in enumerate(waiting.pop()):
                if count % PAGE_NAMES == 0:
                    yield
                if any(node and node.store_id != self._plan.store.feed_id for node in (then, found)):
                    self.report.notes.append(f"{self._plan.shown(names)} leads to another DataStore, and is left out")
                    continue
                now = found
                if now is not None and (then is None or (now.is_directory and not then.is_directory)):
                    if not (yield from self._remove_later(names, now)):
                        if then is not None:
                            self.report.notes.append(f"{self._plan.shown(names)} is a folder now, and stays")
                        continue
                    now = None
                if then is not None:
                    self._collect(_Pair(names, then, now), then)
                    if then.is_directory:
                        waiting.append(self._children(names, then, now))
        if self._unreadable:
            files, first = format_count(len(self._unreadable), "file"), self._plan.shown(self._unreadable[0])
            self.report.notes.append(f"{files} not replaced, such as {first}: that content is lost or damaged")

    def _remove_later(self, names: list[bytes], now: Node) -> Generator[None, None, bool]:
        """Count what was added since. Returns whether it is removed."""
        if self._request.delete:
            parent = self._plan.directory(names[:-1], make=False)
            try:
                yield from remove_tree(self._plan, parent, names[-1], now)
            except Conflict:
                self.report.notes.append(f"{self._plan.shown(names)} has another DataStore inside, and stays")
                return False
        self._count(self.report.later, names, now)
        return self._request.delete

    def _children(self, names: list[bytes], then: Node, now: Node | None) -> Iterator[_Pair]:
        earlier = ((name, "then", node) for name, node in folder_entries(self.past.list, then.ino))
        present = folder_entries(self._plan.tree.list, now.ino) if now is not None and now.is_directory else ()
        both = heapq.merge(earlier, ((name, "now", node) for name, node in present), key=itemgetter(0))
        for name, found in groupby(both, itemgetter(0)):
            nodes = {when: node for _, when, node in found}
            if "then" in nodes or (then.ino, name) not in self.past.left_out:
                yield _Pair([*names, name], nodes.get("then"), nodes.get("now"))

    def _collect(self, pair: _Pair, then: Node) -> None:
        now = pair.now
        is_replacing = now is not None and now.version_id != then.version_id
        is_gone = is_replacing and is_lost(self._plan.writer.reader, self._plan.store.feed_id, then.version_id)
        if is_gone or self._is_damaged(then):
            self._unreadable.extend([pair.names])
        elif _has_links(then) and (now is None or now.number != then.number):
            self._missing_links.extend([pair])
        elif now is None or _has_links(then) or _has_links(now) or not self._is_unchanged(then, now):
            self._pairs.extend([pair])

    def _is_damaged(self, then: Node) -> bool:
        is_inline = stat.S_ISREG(then.mode) and then.size_bytes and not then.version_id
        return bool(is_inline) and is_damaged(self.past.content(then).to_content())

    def bring_back(self) -> Iterator[None]:
        for count, (names, then, now) in enumerate(chain(self._pairs, self._missing_links)):
            assert then is not None
            if count % PAGE_NAMES == 0:
                yield
            planned = len(self._plan.changes)
            with self._plan.writer.database.change():
                number = self._bring(names, then, now)
            if _has_links(then):
                self._linked[then.number] = number
            if len(self._plan.changes) > planned:
                self._count(self.report.restored, names, then)

    def _bring(self, names: list[bytes], then: Node, now: Node | None) -> int:
        """Give a path what it had; returns the number of the inode that is there afterwards."""
        plan, linked = self._plan, self._linked.get(then.number)
        if now is not None and (now.number == linked or (linked is None and self._reuse(then, now))):
            return now.number
        parent = plan.restored_directory(names[:-1])
        if now is not None:
            plan.unlink(feed_pb2.Unlink(parent=parent, name=names[-1], inode=now.number))
        if linked is not None:
            plan.link(linked, parent, names[-1])
            return linked
        content = self.past.content(then).to_content() if stat.S_ISREG(then.mode) else None
        return copy_node(plan, then, parent, names[-1], content)

    def _reuse(self, then: Node, now: Node) -> bool:
        """Make the present inode as the earlier one was. False if it cannot be, or other files would change with it."""
        plan, is_same_inode = self._plan, now.number == then.number
        if then.is_directory and now.is_directory:
            if granted := now.mode & ~then.mode & 0o077:  # only withdrawn: later files in it may be private too
                plan.add(set_attributes=feed_pb2.SetAttributes(inode=now.number, mode=now.mode & ~granted))
            return True
        if self._taken.get(now.number) not in (None, then.number):
            return False
        if not self._is_unchanged(then, now):
            is_shared = _has_links(now) and not is_same_inode
            if is_shared or not stat.S_ISREG(then.mode) or _permissions(then) != _permissions(now):
                return False  # permissions have no history, so an inode keeps its own
            plan.set_content(now, self.past.content(then).to_content(), then.mtime_ns)
            if not is_same_inode:
                plan.copy_xattrs(then.ino, now.number)
        if _has_links(now):
            self._taken[now.number] = then.number
        return True

    def _is_unchanged(self, then: Node, now: Node) -> bool:
        if _permissions(then) != _permissions(now):
            return False
        if not stat.S_ISREG(then.mode):
            return then.symlink_target == now.symlink_target
        if (then.version_id, then.size_bytes, then.mtime_ns) != (now.version_id, now.size_bytes, now.mtime_ns):
            return False
        return bool(then.version_id) or self.past.content(then) == self._plan.tree.content(now)

    def _count(self, paths: control_pb2.CountedPaths, names: list[bytes], node: Node) -> None:
        paths.count += 1
        if self._request.dry_run and len(paths.first) < MAX_LISTED:
            paths.first.append(b"/".join([self._shown_top, *names]) + b"/" * node.is_directory)


def _permissions(node: Node) -> tuple[int, int, int]:
    """With its type."""
    return node.mode, node.uid, node.gid


def _has_links(node: Node) -> bool:
    return node.link_count > 1 and not node.is_directory
