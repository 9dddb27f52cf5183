"""Reads open directories, and decides which entries the kernel gets with their attributes. Positions are `cookies`.

Some programs list one directory again and again: Samba does for each name that is missing, to find it in another case.
While the kernel still has the attributes, such a listing gets the names alone, from memory, and follows the names that
this mount makes and removes. Any other change of the library has the directory read again, unless it is leased.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from operator import itemgetter
from sys import maxsize
from typing import Any

from collective.catalog.models import Node, folder_entries
from collective.core.bounded_map import BoundedMap
from collective.core.errors import CollectiveError, NotFound
from collective.mount.changes.trash import is_trash
from collective.mount.files.cookies import AFTER_DOTS, LONG_MASK, RecentCookies, SentNames, cookie_of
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
"""So many entries of a listing are sent with their attributes. `KernelCache` could not invalidate more when they
change, and a program that lists only names would wait four times as long for the rest. A program that asks for
attributes after it has read all names needs one lookup for each further entry."""
MOST_CHANGED_NAMES = 200_000  # that one listing remembers, 20 MB; it shows further new names
MOST_CACHED_LISTINGS = 16  # together they hold at most WITH_ATTRIBUTES entries
MOST_SPLICES = 8  # edits of an encoded listing between two reads, up to 7 ms each; a further one drops the encoding
REUSE_SHARE = 0.5  # of the kernel's timeout: the rest is for a program that asks for attributes after it has listed


@dataclass(slots=True)
class CachedListing:
    """All entries of a directory, as of `revision`. The kernel got their attributes from the time `began_at` on."""

    revision: int
    began_at: float
    is_changed_here: bool = False
    names: list[bytes] = field(default_factory=list)
    cookies: array[int] = field(default_factory=lambda: array("Q"))
    entries: list[tuple[int, bytes, ListedNode]] = field(default_factory=list)
    _splices: int = 0  # since the last read
    _encoded: Dirents = field(default_factory=Dirents)  # as far as they were read again: most listings are not

    def read(self, start: int, size_bytes: int) -> tuple[bytearray, int]:
        """The encoded entries from index `start` on that fit, and the index behind them."""
        encoded, entries = self._encoded, self.entries
        self._splices = 0
        encoded.extend(entries[len(encoded) : start], maxsize)
        up_to_bytes = encoded.offset(start) + size_bytes
        encoded.extend((entries[at] for at in range(len(encoded), len(entries))), up_to_bytes)
        end = encoded.count_within(up_to_bytes)
        return encoded.data[encoded.offset(start) : encoded.offset(end)], end

    def update(self, name: bytes, node: Node | None) -> None:
        """`node` None: the name is gone."""
        start, end = bisect_left(self.names, name), bisect_right(self.names, name)
        entries = [] if node is None else [(cookie_of(name), name, node)]
        self.names[start:end], self.entries[start:end] = [name] * len(entries), entries
        self.cookies[start:end] = array("Q", map(itemgetter(0), entries))
        self._splices += 1
        if self._splices > MOST_SPLICES:
            self._encoded = Dirents()
        elif start < len(self._encoded):
            self._encoded.replace(start, end, entries)
        self.is_changed_here = True


@dataclass(slots=True)
class DirectoryHandle:
    """A listing as far as it was read. It holds names alone: their nodes are looked up when the kernel asks."""

    node: Node  # the directory as it was opened
    sent: SentNames = field(default_factory=SentNames)
    is_finished: bool = False
    reached: int = 0  # the position behind the last entry that the kernel was sent
    batch: int = 64  # entries to be looked at for its next request, by what it took last
    alone: tuple[int, bytes] | None = None  # an entry that was sent last without attributes
    wants_attributes: bool = False  # the program asked for them then
    recording: CachedListing | None = None  # what was sent so far, to be cached at the end
    is_new: dict[bytes, bool] = field(default_factory=dict)
    """By name, whether this mount added it (True) or removed it since the listing began. Added names are left out, else
    a program that makes a later name of each entry never ends. Source: POSIX readdir(), which allows both."""

    def note_name(self, name: bytes, *, is_new: bool) -> None:
        """The first change of a name says whether it was there at the beginning."""
        if len(self.is_new) < MOST_CHANGED_NAMES:
            self.is_new.setdefault(name, is_new)

    def is_to_come(self, name: bytes) -> bool:
        """Whether the listing has yet to show this name."""
        return not self.is_new.get(name) and name > self.sent.highest


class Listings:
    """The open directories of one mount. `revision` grows when names may have changed other than by its requests."""

    def __init__(
        self,
        view: Names,
        files: OpenFiles,
        kernel_cache: KernelCache,
        now: Callable[[], float],
        revision: Callable[[], int],
    ) -> None:
        self._view = view
        self._files = files
        self._kernel_cache = kernel_cache
        self._now = now
        self._revision = revision
        self._root_ino = view.root().ino
        self.handles: HandleTable[DirectoryHandle] = HandleTable()
        self._under_way: dict[int, DirectoryHandle] = {}  # of those, the ones that are read and not at their end
        self._sent_alone: dict[Entry, DirectoryHandle] = {}
        self._cached = BoundedMap[int, CachedListing](MOST_CACHED_LISTINGS)
        self._cookies = RecentCookies()

    def open(self, directory: Node) -> int:
        return self.handles.add(DirectoryHandle(directory))

    def needs_attributes(self, number: int, position: int) -> bool:
        """Whether the kernel gets the entries after `position` with their attributes, which it then caches. Those past
        `WITH_ATTRIBUTES`, and those of a repeated listing, have them only if the kernel asks for one meanwhile."""
        handle, count = self._seek(number, position), 0
        if position > AFTER_DOTS:
            count = bisect_right(handle.sent.names, self._cookies.find(position) or handle.sent.highest)
        return handle.wants_attributes or (count < WITH_ATTRIBUTES and not self._is_repeated(handle.node.ino))

    def read_names(self, number: int, position: int, size_bytes: int) -> bytes:
        """The answer to one request of the kernel, without attributes."""
        handle, reply = self._seek(number, position), Dirents()
        listing = self._recent_listing(handle.node.ino)
        if listing is None or handle.is_new or not self._is_current(handle.node.ino, listing):
            self.fill_reply(number, position, lambda entries: reply.extend(entries, size_bytes), names_alone=True)
            return bytes(reply.data)
        if position not in (0, handle.reached):
            size_bytes = min(size_bytes, ONE_PAGE_BYTES)
        reply.extend(self._self_and_parent(handle, position), size_bytes)
        start = bisect_right(listing.names, self._name_at(handle, position))
        data, end = listing.read(start, size_bytes - len(reply.data))
        handle.recording = None
        names, reached = listing.names[start:end], listing.cookies[end - 1] if end > start else position + len(reply)
        handle.sent.add(names, listing.cookies[start:end])
        self._note_sent(number, len(reply) + len(names), reached)
        self._note_alone(handle, names[0] if names else None)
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
            self._cookies.add(map(itemgetter(0, 1), entries[:added]))
            if added < len(entries) or not reads_on or len(sent) >= MOST_IN_REPLY:
                break
        self.note_listed(number, position, sent, names_alone=names_alone)

    def readdir(self, number: int, position: int, *, names_alone: bool = False) -> Sequence[tuple[int, bytes, Any]]:
        """At most one batch of the entries after `position`, each with its cookie and node; empty at the end. Position
        0 restarts.

        The nodes are current, since the kernel takes each but `.` and `..` as the reply to a lookup. With `names_alone`
        it does not, and a node has only a number and a type.
        """
        handle = self._seek(number, position)
        if position < AFTER_DOTS:
            return self._self_and_parent(handle, position)
        after = self._name_at(handle, position)
        limit = handle.batch if position == handle.reached else ONE_PAGE
        if names_alone:
            return self._entries_after(handle, after, limit, self._list_names)
        opened, as_read = self._files.open_inos, self._files.as_read
        return [
            entry if entry[2].ino not in opened else (entry[0], entry[1], as_read(entry[2]))
            for entry in self._entries_after(handle, after, limit, self._view.list)
        ]

    def _seek(self, number: int, position: int) -> DirectoryHandle:
        """The handle. At position 0 it begins anew; a new one at a later position continues a closed listing."""
        handle = self.handles[number]
        if not position:
            handle.sent, handle.reached = SentNames(), 0
            handle.recording = CachedListing(self._revision(), self._now())
            handle.is_new.clear()
            self._under_way[number] = handle
        elif position > AFTER_DOTS and not handle.reached:
            handle.sent = self._cookies.closed.get(handle.node.ino, handle.sent)
        return handle

    def _name_at(self, handle: DirectoryHandle, position: int) -> bytes:
        """The name after which a listing goes on. If that is both removed and forgotten, the listing goes back to the
        first name: to repeat some does less harm than to skip some."""
        if position <= AFTER_DOTS:
            return b""
        if name := self._cookies.find(position) or handle.sent.find(position):
            return name
        for name, _ in folder_entries(partial(self._list_names, limit=LISTING_BATCH), handle.node.ino):
            if position in (cookie := cookie_of(name), cookie & LONG_MASK):
                self._cookies.add([(cookie, name)])
                return name
        return b""

    def _self_and_parent(self, handle: DirectoryHandle, position: int) -> Sequence[tuple[int, bytes, Node]]:
        """Those of `.` and `..` that come after `position`."""
        if position >= AFTER_DOTS:
            return ()
        own = handle.node.ino
        parent = self._view.get(own if own == self._root_ino else self._view.parent(own))
        return ((1, b".", handle.node), (AFTER_DOTS, b"..", parent))[position:]

    def _entries_after[AnyNode: ListedNode](
        self,
        handle: DirectoryHandle,
        after: bytes,
        limit: int,
        list_page: Callable[[int, bytes, int], Sequence[tuple[bytes, AnyNode]]],
    ) -> Sequence[tuple[int, bytes, AnyNode]]:
        while True:
            page = list_page(handle.node.ino, after, limit)
            found = [(cookie_of(name), name, node) for name, node in page if not handle.is_new.get(name)]
            if found or len(page) < limit:
                return found
            after, limit = page[-1][0], max(limit, ONE_PAGE)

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
        entries = entries[max(0, AFTER_DOTS - position) :]
        handle.sent.add([entry[1] for entry in entries], [entry[0] for entry in entries])
        self._note_alone(handle, entries[0][1] if entries and names_alone else None)
        if names_alone or not entries:
            return
        self._kernel_cache.add_entries(entries, self._now(), handle.node.ino)
        if ends := self._files.ends:
            for _, _, node in entries:
                ends.set_known_size(node.ino, node.size_bytes)

    def _note_sent(self, number: int, count: int, reached: int) -> None:
        """One answer had `count` entries, up to the position `reached`; none at the end."""
        handle = self.handles[number]
        handle.reached, handle.is_finished = reached, not count
        if count:
            handle.batch = min(count + count // 32 + 1, MOST_IN_REPLY)  # names differ in length
        else:
            self._under_way.pop(number, None)

    def _note_alone(self, handle: DirectoryHandle, name: bytes | None) -> None:
        """`name` is the first of the last answer, if that had no attributes."""
        if handle.alone is not None:
            self._sent_alone.pop(handle.alone, None)
        handle.alone = None if name is None else (handle.node.ino, name)
        if handle.alone is not None:
            self._sent_alone[handle.alone] = handle

    def releasedir(self, number: int) -> None:
        handle = self.handles.remove(number)
        self._under_way.pop(number, None)
        self._note_alone(handle, None)
        self._cookies.note_closed(handle.node.ino, handle.sent, is_finished=handle.is_finished)

    # ------------------------------------------------------------------ repeated listings

    def drop_cached(self, ino: int | None = None) -> None:
        """The next listing of this directory, or of each, comes from the library again, with attributes."""
        if ino is None:
            self._cached.clear()
        else:
            self._cached.pop(ino, None)
        for handle in self._under_way.values():
            if ino in (None, handle.node.ino):
                handle.recording = None

    def _is_recent(self, listing: CachedListing) -> bool:
        """Whether the kernel still has its attributes."""
        return self._now() < listing.began_at + REUSE_SHARE * self._kernel_cache.timeout_seconds

    def _recent_listing(self, ino: int) -> CachedListing | None:
        listing = self._cached.get(ino)
        return listing if listing is not None and self._is_recent(listing) else None

    def _is_current(self, ino: int, listing: CachedListing) -> bool:
        return listing.began_at > self._kernel_cache.certain_since(ino) or listing.revision == self._revision()

    def _is_repeated(self, ino: int) -> bool:
        """Whether names alone will do. Where this mount changes names, its own commits outdate the listing again and
        again; the attributes that others change there are left to the kernel cache's invalidation."""
        listing = self._recent_listing(ino)
        return listing is not None and (listing.is_changed_here or self._is_current(ino, listing))

    def _record(
        self, handle: DirectoryHandle, position: int, entries: Sequence[tuple[int, bytes, Node]], *, names_alone: bool
    ) -> None:
        """Cache a listing that is read in order to its end, while this mount changes none of its names."""
        listing, handle.recording = handle.recording, None
        if listing is None or handle.is_new or position != handle.reached:
            return
        if len(listing.names) >= WITH_ATTRIBUTES or is_trash(handle.node.ino) or not self._is_recent(listing):
            return
        if names_alone:
            if (earlier := self._recent_listing(handle.node.ino)) is None:
                return
            listing.began_at, listing.is_changed_here = min(listing.began_at, earlier.began_at), earlier.is_changed_here
        if entries:
            entries = entries[max(0, AFTER_DOTS - position) :]
            listing.names += map(itemgetter(1), entries)
            listing.cookies.extend(map(itemgetter(0), entries))
            listing.entries += entries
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
        if (listing := self._recent_listing(ino)) is None:
            return
        try:
            listing.update(name, self._view.lookup(ino, name))
            self._cookies.add([(cookie_of(name), name)])
        except NotFound:
            listing.update(name, None)
        except CollectiveError:
            del self._cached[ino]
