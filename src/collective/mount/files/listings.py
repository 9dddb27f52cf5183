"""Reads open directories: stable positions, and which entries the kernel gets with their attributes.

Some programs list one directory again and again: Samba does for each name that is missing, to find it in another case.
While the kernel still has the attributes, such a listing gets the names alone, from memory. Any change of the library
ends that, unless this mount has leased the directory: then it follows the names that it makes and removes itself.

An NFS server opens the directory anew for each page, and seeks to the position that the page before ended with. Such a
handle continues the directory's latest listing. Counting the names again would take quadratic time, and would skip as
many as the program has removed meanwhile. The listing may have ended by then: servers read ahead, and seek back.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from operator import itemgetter
from sys import maxsize
from typing import Any, TypeVar

from collective.catalog.models import Node
from collective.core.bounded_map import BoundedMap
from collective.core.errors import CollectiveError, NotFound
from collective.core.idle_timer import IdleTimer
from collective.mount.changes.trash import is_trash
from collective.mount.files.dirents import Dirents
from collective.mount.files.handles import HandleTable
from collective.mount.files.kernel_cache import MAXIMUM_CACHED, Entry, KernelCache
from collective.mount.files.open_files import OpenFiles
from collective.mount.library_interface import ListedNode, Names

LISTING_BATCH = 1000
ONE_PAGE = 64  # entries
ONE_PAGE_BYTES = 12 << 10  # about as many
MOST_IN_REPLY = 400  # 5 ms, which others wait; newer kernels take a MiB, some 5,000, at a time, older ones 25
WITH_ATTRIBUTES = MAXIMUM_CACHED
"""The kernel gets so many entries of a listing with their attributes. It could not be made to forget more when they
change, and a program that lists names alone would wait four times as long for the rest. One that asks for attributes
only when it has all names has to ask for each of these."""
SELF_AND_PARENT = (b".", b"..")  # the first positions of a listing
MOST_CHANGED_NAMES = 200_000  # that one listing remembers, 20 MB; it shows further new names
MOST_CACHED_LISTINGS = 16  # together they hold at most WITH_ATTRIBUTES entries
MOST_UNFINISHED = 64  # listings that can be continued: a walk has one for each level of its tree
MOST_FINISHED = 8  # apart from those, which the folders at the bottom of a walk must not push out
POSITIONS_SECONDS = 300.0  # after the last listing was closed, the names of all are forgotten
REUSE_SHARE = 0.5  # of the kernel's timeout: the rest is for a program that asks for attributes after it has listed
AnyNode = TypeVar("AnyNode", bound=ListedNode)


@dataclass(slots=True)
class CachedListing:
    """The entries that the kernel got with attributes, from the first one on. `counter` is the library's change counter
    at their beginning; None once this mount has changed one."""

    counter: int | None
    began_at: float
    names: list[bytes] = field(default_factory=list)
    nodes: list[Node] = field(default_factory=list)
    _encoded: Dirents = field(default_factory=Dirents)  # as far as they were read again: most listings are not

    def read(self, start: int, size_bytes: int) -> tuple[bytearray, int]:
        """The encoded entries from index `start` on that fit, and the index behind them."""
        encoded, names, nodes = self._encoded, self.names, self.nodes
        first = len(SELF_AND_PARENT) + 1
        encoded.extend(((first + at, names[at], nodes[at]) for at in range(len(encoded), start)), maxsize)
        up_to_bytes = encoded.offset(start) + size_bytes
        encoded.extend(((first + at, names[at], nodes[at]) for at in range(len(encoded), len(names))), up_to_bytes)
        end = encoded.count_within(up_to_bytes)
        return encoded.data[encoded.offset(start) : encoded.offset(end)], end

    def update(self, name: bytes, node: Node | None) -> None:
        """`node` None: the name is gone."""
        start, end = bisect_left(self.names, name), bisect_right(self.names, name)
        self.names[start:end], self.nodes[start:end] = ([], []) if node is None else ([name], [node])
        self._encoded.truncate(start)  # the later ones have other positions
        self.counter = None


@dataclass(slots=True)
class DirectoryHandle:
    """A listing as far as it was read: `.`, `..` and `names` have a position each, so that it neither repeats nor skips
    what was there all the while. Names alone: what they stand for is looked at when the kernel asks."""

    node: Node  # the directory as it was opened
    names: list[bytes] = field(default_factory=list)
    is_begun: bool = False
    is_closed: bool = False
    reached: int = 0  # the position behind the last entry that the kernel was sent
    sent: int = 0  # of the names, those of which it knows the positions
    batch: int = 64  # entries to be looked at for its next request, by what it took last
    alone: tuple[int, bytes] | None = None  # an entry that was sent last without attributes
    wants_attributes: bool = False  # the program asked for them then
    recording: CachedListing | None = None  # what was sent so far, to be cached at the end
    is_new: dict[bytes, bool] = field(default_factory=dict)
    """Names that this mount gave or took since the listing began. It leaves out the new ones, else a program that makes
    a later name of each entry never reaches the end. Source: POSIX readdir(), which allows both."""

    def note_name(self, name: bytes, *, is_new: bool) -> None:
        """The first change of a name says whether it was there at the beginning."""
        if len(self.is_new) < MOST_CHANGED_NAMES:
            self.is_new.setdefault(name, is_new)

    def is_to_come(self, name: bytes) -> bool:
        """Whether the listing has yet to show this name."""
        return not self.is_new.get(name) and (not self.sent or name > self.names[self.sent - 1])

    def agrees_with(self, names: list[bytes], start: int) -> bool:
        """Whether going on at index `start` of a directory's present `names` neither repeats nor skips any."""
        last = max(0, start - 1)
        return not self.is_new and start <= len(self.names) and self.names[last:] == names[last : len(self.names)]


class Listings:
    """The open directories of one mount. `is_overlaid`: whether a directory may show other names than the database."""

    def __init__(
        self,
        view: Names,
        files: OpenFiles,
        kernel_cache: KernelCache,
        now: Callable[[], float],
        is_overlaid: Callable[[int], bool] | None,
    ) -> None:
        self._view = view
        self._files = files
        self._kernel_cache = kernel_cache
        self._now = now
        self._is_overlaid = is_overlaid
        self._root_ino = view.root().ino
        self.handles: HandleTable[DirectoryHandle] = HandleTable()
        self._under_way: dict[int, DirectoryHandle] = {}  # of those, the ones that are read and not at their end
        self._sent_alone: dict[Entry, DirectoryHandle] = {}
        self._cached = BoundedMap[int, CachedListing](MOST_CACHED_LISTINGS)
        self._unfinished = BoundedMap[int, DirectoryHandle](MOST_UNFINISHED)  # the latest listing, by directory
        self._finished = BoundedMap[int, DirectoryHandle](MOST_FINISHED)  # where that has reached its end
        self._idle = IdleTimer(POSITIONS_SECONDS, self._forget_positions)

    def open(self, directory: Node) -> int:
        return self.handles.add(DirectoryHandle(directory))

    def needs_attributes(self, number: int, position: int) -> bool:
        """Whether the kernel gets the entries after `position` with their attributes, which it then caches. Those past
        `WITH_ATTRIBUTES`, and those of a repeated listing, have them only if the kernel asks for one meanwhile."""
        handle = self.handles[number]
        return handle.wants_attributes or (position < WITH_ATTRIBUTES and self._cached_listing(handle.node.ino) is None)

    def read_names(self, number: int, position: int, size_bytes: int) -> bytes:
        """The answer to one request of the kernel, without attributes."""
        handle, reply = self._seek(number, position), Dirents()
        start = max(0, position - len(SELF_AND_PARENT))
        listing = self._cached_listing(handle.node.ino)
        if listing is None or not handle.agrees_with(listing.names, start):
            self.fill_reply(number, position, lambda entries: reply.extend(entries, size_bytes), names_alone=True)
            return bytes(reply.data)
        if position not in (0, handle.reached):
            size_bytes = min(size_bytes, ONE_PAGE_BYTES)
        reply.extend(self._self_and_parent(handle, position), size_bytes)
        data, end = listing.read(start, size_bytes - len(reply.data))
        handle.names += listing.names[len(handle.names) : end]
        handle.recording = None
        self._note_sent(number, len(reply) + end - start, end + len(SELF_AND_PARENT))
        if end > start:
            self._note_alone(handle, listing.names[start])
        return b"".join((reply.data, data))

    def fill_reply(
        self,
        number: int,
        position: int,
        add: Callable[[Sequence[tuple[int, bytes, Any]]], int],
        *,
        names_alone: bool = False,
    ) -> None:
        """Answer one request of the kernel. `add` takes entries as `readdir` returns them, and says how many fit."""
        reads_on = position in (0, self.handles[number].reached)  # after seekdir a program may want only one entry
        sent: list[tuple[int, bytes, Any]] = []
        while entries := self.readdir(number, sent[-1][0] if sent else position, names_alone=names_alone):
            added = add(entries)
            sent += entries[:added]
            if added < len(entries) or not reads_on or len(sent) >= MOST_IN_REPLY:
                break
        self.note_listed(number, position, sent, names_alone=names_alone)

    def readdir(self, number: int, position: int, *, names_alone: bool = False) -> Sequence[tuple[int, bytes, Any]]:
        """Entries after `position`, a batch at most, each with the position behind it and its node; empty at the end.
        Position 0 begins anew.

        They are what stands there at this moment: the kernel takes each but `.` and `..` for the answer to a lookup.
        With `names_alone` it does not, and a node has a number and a type alone.
        """
        handle = self._seek(number, position)
        if position < len(SELF_AND_PARENT):
            return self._self_and_parent(handle, position)
        position -= len(SELF_AND_PARENT)
        while len(handle.names) < position:  # no earlier listing reaches so far: count the names again
            if not self._entries_after(handle, len(handle.names), LISTING_BATCH, self._list_names):
                return ()
        reads_on = position == max(0, handle.reached - len(SELF_AND_PARENT))
        limit = handle.batch if reads_on else ONE_PAGE
        if names_alone:
            return self._entries_after(handle, position, limit, self._list_names)
        opened, as_read = self._files.open_inos, self._files.as_read
        return [
            entry if entry[2].ino not in opened else (entry[0], entry[1], as_read(entry[2]))
            for entry in self._entries_after(handle, position, limit, self._view.list)
        ]

    def _seek(self, number: int, position: int) -> DirectoryHandle:
        """A handle that begins becomes the directory's latest listing; at a later position, with the positions of the
        one before. Only the latest is kept: an older one lacks names that were made since, which a later reader must
        get."""
        handle = self.handles[number]
        if position and handle.is_begun:
            return handle
        earlier = self._finished.pop(handle.node.ino, None) or self._unfinished.get(handle.node.ino)
        if not position:
            handle.names.clear()
            handle.sent = handle.reached = 0
            handle.recording = CachedListing(self._view.change_counter(), self._now())
            handle.is_new.clear()
            self._under_way[number] = handle
        elif position > len(SELF_AND_PARENT) and earlier is not None:
            handle.names = earlier.names if earlier.is_closed else earlier.names.copy()
            handle.sent = earlier.sent
        handle.is_begun = True
        self._unfinished[handle.node.ino] = handle
        return handle

    def _self_and_parent(self, handle: DirectoryHandle, position: int) -> Sequence[tuple[int, bytes, Node]]:
        """Those of `.` and `..` that come after `position`."""
        if position >= len(SELF_AND_PARENT):
            return ()
        own = handle.node.ino
        nodes = handle.node, self._view.get(own if own == self._root_ino else self._view.parent(own))
        return tuple(zip((1, 2), SELF_AND_PARENT, nodes, strict=True))[position:]

    def _entries_after(
        self,
        handle: DirectoryHandle,
        position: int,
        limit: int,
        list_page: Callable[[int, bytes, int], Sequence[tuple[bytes, AnyNode]]],
    ) -> Sequence[tuple[int, bytes, AnyNode]]:
        names = handle.names
        after = names[position - 1] if position else b""
        found: list[tuple[int, bytes, AnyNode]] = []
        while not found:
            page = list_page(handle.node.ino, after, limit)
            if position == len(names) and not handle.is_new:  # read on, as almost always
                names += [name for name, _ in page]
                places = range(position + len(SELF_AND_PARENT) + 1, len(names) + len(SELF_AND_PARENT) + 1)
                return [(place, name, node) for place, (name, node) in zip(places, page, strict=True)]
            for name, node in page:
                if handle.is_new.get(name):
                    continue
                while position < len(names) and names[position] < name:
                    position += 1  # it has gone since
                if position == len(names):
                    names.append(name)
                elif names[position] != name:
                    continue  # it came since, where the positions are given
                position += 1
                found.append((position + len(SELF_AND_PARENT), name, node))
            if len(page) < limit:
                break
            after = page[-1][0]
            limit = max(limit, ONE_PAGE)
        return found

    def _list_names(self, ino: int, after: bytes, limit: int) -> Sequence[tuple[bytes, ListedNode]]:
        preparation = self._files.preparation
        return self._view.list(ino, after, limit) if preparation is None else preparation.list_names(ino, after, limit)

    def note_listed(
        self, number: int, position: int, entries: Sequence[tuple[int, bytes, Node]], *, names_alone: bool = False
    ) -> None:
        """These entries after `position` were sent to the kernel, in one answer."""
        handle = self.handles[number]
        self._record(handle, position, entries, names_alone=names_alone)
        self._note_sent(number, len(entries), entries[-1][0] if entries else position)
        if not (entries := entries[max(0, len(SELF_AND_PARENT) - position) :]):
            return
        if names_alone:
            self._note_alone(handle, entries[0][1])
            return
        self._kernel_cache.add_entries(entries, self._now(), handle.node.ino)
        if ends := self._files.ends:
            for _, _, node in entries:
                ends.set_known_size(node.ino, node.size_bytes)

    def _note_sent(self, number: int, count: int, reached: int) -> None:
        """One answer had `count` entries, up to the position `reached`; none at the end."""
        handle = self.handles[number]
        self._note_alone(handle, None)
        if count:
            handle.reached = reached
            handle.sent = max(handle.sent, reached - len(SELF_AND_PARENT))
            del handle.names[handle.sent :]
            handle.batch = min(count + count // 32 + 1, MOST_IN_REPLY)  # names differ in length
        else:
            self._under_way.pop(number, None)
            if self._unfinished.get(handle.node.ino) is handle:
                self._finished[handle.node.ino] = self._unfinished.pop(handle.node.ino)

    def _note_alone(self, handle: DirectoryHandle, name: bytes | None) -> None:
        """`name` is the first of the last answer, if that had no attributes."""
        if handle.alone is not None:
            self._sent_alone.pop(handle.alone, None)
        handle.alone = None if name is None else (handle.node.ino, name)
        if handle.alone is not None:
            self._sent_alone[handle.alone] = handle

    def releasedir(self, number: int) -> None:
        handle = self.handles.remove(number)
        handle.is_closed, handle.recording = True, None
        self._under_way.pop(number, None)
        self._note_alone(handle, None)
        if handle.sent:
            self._idle.touch()

    def _forget_positions(self) -> None:
        self._unfinished.clear()
        self._finished.clear()

    # ------------------------------------------------------------------ repeated listings

    def drop_cached(self) -> None:
        """The next listings come from the library again, with attributes."""
        self._cached.clear()

    def _is_current(self, ino: int, listing: CachedListing) -> bool:
        if self._now() >= listing.began_at + REUSE_SHARE * self._kernel_cache.timeout_seconds:
            return False
        if listing.began_at > self._kernel_cache.certain_since(ino):
            return True
        is_overlaid = self._is_overlaid is not None and self._is_overlaid(ino)
        return not is_overlaid and listing.counter == self._view.change_counter()

    def _cached_listing(self, ino: int) -> CachedListing | None:
        listing = self._cached.get(ino)
        return listing if listing is not None and self._is_current(ino, listing) else None

    def _record(
        self, handle: DirectoryHandle, position: int, entries: Sequence[tuple[int, bytes, Node]], *, names_alone: bool
    ) -> None:
        """Cache a listing that is read in order to its end, with attributes, while nothing changes."""
        listing, handle.recording = handle.recording, None
        if listing is None or names_alone or handle.is_new or position != handle.reached:
            return
        if position >= WITH_ATTRIBUTES or not self._is_current(handle.node.ino, listing):
            return
        if entries:
            entries = entries[max(0, len(SELF_AND_PARENT) - position) :]
            listing.names += map(itemgetter(1), entries)
            listing.nodes += map(itemgetter(2), entries)
            handle.recording = listing
            return
        self._cached[handle.node.ino] = listing
        while sum(len(one.names) for one in self._cached.values()) > WITH_ATTRIBUTES:
            self._cached.popitem(last=False)

    # ------------------------------------------------------------------ what programs do meanwhile

    def looked_up(self, parent_ino: int, name: bytes) -> None:
        """The kernel asks for an entry's attributes."""
        if self._sent_alone and (handle := self._sent_alone.get((parent_ino, name))) is not None:
            handle.wants_attributes = True

    def name_changed(self, parent_ino: int, name: bytes, *, is_new: bool) -> None:
        """This mount has made or removed a name."""
        for handle in self._under_way.values():
            if handle.node.ino == parent_ino:
                handle.note_name(name, is_new=is_new)
        self._update_cached(parent_ino, name)

    def renamed(self, old: Entry, new: Entry, *, replaces: bool) -> None:
        """A listing shows the new name if that existed before, or if it has not reached the old one."""
        for handle in self._under_way.values():
            if handle.node.ino == new[0]:
                is_owed = replaces or (old[0] == new[0] and handle.is_to_come(old[1]))
                handle.note_name(new[1], is_new=not is_owed)
        self._update_cached(*new)
        self.name_changed(*old, is_new=False)

    def _update_cached(self, ino: int, name: bytes) -> None:
        if is_trash(ino):  # the name lies in a real folder, which may have been made for it
            self.drop_cached()
        if (listing := self._cached.get(ino)) is None:
            return
        try:
            if self._is_current(ino, listing):
                listing.update(name, self._view.lookup(ino, name))
                return
        except NotFound:
            listing.update(name, None)
            return
        except CollectiveError:
            pass
        del self._cached[ino]
