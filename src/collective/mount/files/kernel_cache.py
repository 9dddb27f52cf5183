"""Tracks what the kernel has cached, and finds what of it is stale.

The kernel may use a name or attribute for `names_timeout_seconds` without asking, so only answers younger than that
can be stale. This class remembers exactly those, and after a change compares each with the present names. Pure: `now`
is an argument, and `stale` returns what to invalidate.
"""

import stat
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache
from math import inf

from collective.catalog.models import Node
from collective.core.bounded_map import BoundedMap
from collective.core.errors import CollectiveError
from collective.mount.library_interface import Names

Entry = tuple[int, bytes]
"""(ino of the directory, name)"""

MAXIMUM_CACHED = 50_000  # beyond it the oldest are left to their timeout
MOST_REPLACED = 1000  # files that lost a cached name: a program may be about to open one by that name
MOST_EARLIER_NAMES = 4  # of one inode: each may cost a lookup when it is opened
MOST_EARLIER_SIZES = 10_000  # each matters for one timeout
PAGE = 32  # names of a folder that are compared with one query: 0.3 ms, against 3 ms for single lookups
WORTH_A_PAGE = PAGE // 4
SORTED_AT_ONCE = 100  # cached items between two yields: as long as one comparison takes
ATTRIBUTES_SECONDS = 1.0  # how often attributes are compared where names need not be: a lease covers names alone


@dataclass(frozen=True, slots=True)
class Invalidation:
    """The kernel must drop what it has cached of inode `ino` (its pages stay with `attributes_only`), or, with a
    `name`, that entry of the directory `ino`. `stale_for` is the inode that has lost the name, if known: the kernel
    may have looked up its successor meanwhile."""

    ino: int
    name: bytes | None = None
    attributes_only: bool = False
    stale_for: int | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class _NameLoss:
    """A cached name of an inode turned out to be stale."""

    noticed_at: float
    revalidated_by: set[int] = field(default_factory=set)  # thread ids


class KernelCache:
    """The answers given within the last `timeout_seconds`.

    `certain_since(parent_ino)` says since when no other mount can have changed a name in that directory: younger
    answers are not compared (in a folder where this mount makes thousands of files, that is all of them), their
    attributes once a second. The kernel knows this mount's own changes already: `changed_here` removes them.
    """

    def __init__(
        self, names: Names, timeout_seconds: float, certain_since: Callable[[int], float] = lambda parent: inf
    ) -> None:
        self._names = names
        self.timeout_seconds = timeout_seconds
        self.certain_since = certain_since
        self._attributes_due = 0.0
        self._owed = False
        self._nodes: OrderedDict[int, tuple[Node, float, int]] = OrderedDict()  # ino -> node, cached at, parent or 0
        self._name_of: dict[int, Entry] = {}  # ino -> the one of its entries that was cached last
        self._earlier_names = BoundedMap[int, list[Entry]](MAXIMUM_CACHED)  # ino -> its entries before that one
        self._entries: OrderedDict[Entry, tuple[int, float]] = OrderedDict()
        self._sizes_dropped = BoundedMap[int, int](MAXIMUM_CACHED)  # ino -> its size when it was found to be stale
        self._earlier_sizes = BoundedMap[int, int](MOST_EARLIER_SIZES)
        """By ino, a size that the kernel may use until an invalidation. Sending a newer one is not enough: the kernel
        applies that only when the thread that asked runs again."""
        self._lost_a_name = BoundedMap[int, _NameLoss](MOST_REPLACED)  # by ino

    def __len__(self) -> int:
        return len(self._nodes) + len(self._entries)

    def add(self, node: Node, now: float, parent_ino: int = 0, name: bytes = b"") -> None:
        """The kernel caches `node`, as the entry `name` of `parent_ino` when given."""
        nodes = self._nodes
        before = nodes.pop(node.ino, None)
        nodes[node.ino] = (node, now, parent_ino or (before[2] if before is not None else 0))
        if before is not None and before[0].size_bytes != node.size_bytes:
            self._earlier_sizes[node.ino] = before[0].size_bytes
        if self._sizes_dropped:
            self._sizes_dropped.pop(node.ino, None)
        if len(nodes) > MAXIMUM_CACHED:
            nodes.popitem(last=False)
        if name:
            self._put_entry((parent_ino, name), node.ino, now)

    def add_removed(self, node: Node) -> None:
        """The kernel caches a removed file's attributes. A merged mount gives its number to the next at that path."""
        self._earlier_sizes[node.ino] = node.size_bytes

    def add_entries(self, listed: Sequence[tuple[int, bytes, Node]], now: float, parent_ino: int) -> None:
        """As `add` of each entry of a page of a listing: (position, name, node)."""
        nodes, entries, name_of = self._nodes, self._entries, self._name_of
        for _, name, node in listed:
            ino, entry = node.ino, (parent_ino, name)
            if (cached := nodes.pop(ino, None)) and cached[0].size_bytes != node.size_bytes:
                self._earlier_sizes[ino] = cached[0].size_bytes
            nodes[ino] = (node, now, parent_ino)
            if (before := entries.pop(entry, None)) and before[0] != ino:
                self._lost_a_name[before[0]] = _NameLoss(now)
            entries[entry] = (ino, now)
            if name_of.setdefault(ino, entry) != entry:
                self._add_name(ino, entry)
            if self._sizes_dropped:
                self._sizes_dropped.pop(ino, None)
        while len(nodes) > MAXIMUM_CACHED:
            nodes.popitem(last=False)
        while len(entries) > MAXIMUM_CACHED:
            entry, (ino, _) = entries.popitem(last=False)
            if name_of.get(ino) == entry:
                del name_of[ino]

    def _put_entry(self, entry: Entry, ino: int, now: float) -> None:
        entries = self._entries
        if (before := entries.pop(entry, None)) and before[0] != ino:
            self._lost_a_name[before[0]] = _NameLoss(now)
        entries[entry] = (ino, now)
        if self._name_of.setdefault(ino, entry) != entry:
            self._add_name(ino, entry)
        if len(entries) > MAXIMUM_CACHED:
            self._take_entry(next(iter(entries)))

    def _add_name(self, ino: int, entry: Entry) -> None:
        """The kernel has a further name of the inode: a hard link, or it was renamed elsewhere."""
        earlier = (self._name_of[ino], *self._earlier_names.get(ino, ()))
        self._earlier_names[ino] = [one for one in earlier if one != entry][:MOST_EARLIER_NAMES]
        self._name_of[ino] = entry

    def _take_entry(self, entry: Entry) -> tuple[int, float] | None:
        """The kernel does not have this name any more. Its inode, and when it was cached."""
        cached = self._entries.pop(entry, None)
        if cached is not None and self._name_of.get(cached[0]) == entry:
            del self._name_of[cached[0]]
        return cached

    def removed(self, entry: Entry, ino: int, now: float) -> None:
        """The kernel has dropped a name, which belonged to `ino` by then."""
        if (cached := self._take_entry(entry)) and cached[0] != ino:
            self._lost_a_name[cached[0]] = _NameLoss(now)

    def changed_here(self, ino: int) -> None:
        """The kernel asked for a change of this inode, and will ask again for its attributes."""
        self._nodes.pop(ino, None)
        self._sizes_dropped.pop(ino, None)

    def ctime_changed_here(self, ino: int) -> None:
        """As `changed_here`, for a name or an extended attribute: the kernel asks again at stat(2), but read(2) goes on
        with the cached size. Source: fuse_update_ctime in the kernel's fs/fuse/dir.c."""
        self._drop_node(ino)
        self.changed_here(ino)

    def renamed(self, old: Entry, new: Entry, now: float, *, exchanged: bool) -> None:
        """The kernel asked for a rename: what it has cached of the old name now belongs to the new one, even if
        that was stale and another file has moved."""
        moved, replaced = self._take_entry(old), self._take_entry(new)
        for source, entry, cached in ((old, new, moved), (new, old, replaced if exchanged else None)):
            if cached is not None:
                may_be_stale = cached[1] < self.certain_since(source[0]) or cached[0] in self._lost_a_name
                if may_be_stale and self._current_ino(*entry) != cached[0]:
                    self._lost_a_name[cached[0]] = _NameLoss(now)
                self._put_entry(entry, cached[0], now)
                self.ctime_changed_here(cached[0])

    def size_of(self, ino: int) -> int | None:
        """A file's size as the kernel has it cached; None if that was long ago, or the kernel changed the file since.

        After an invalidation the kernel still appends at the old size, until it asks for the attributes.
        """
        cached = self._nodes.get(ino)
        return cached[0].size_bytes if cached is not None else self._sizes_dropped.get(ino)

    def stale_attributes(self, node: Node) -> Invalidation | None:
        """What the kernel has to drop if it may use older attributes of this inode. The caller must send it: the
        inode is left out of later comparisons."""
        cached = self._nodes.get(node.ino)
        has_changed = cached is not None and cached[0] is not node and _attributes(cached[0]) != _attributes(node)
        if not has_changed and self._earlier_sizes.get(node.ino, node.size_bytes) == node.size_bytes:
            return None
        self._drop_node(node.ino)
        return Invalidation(node.ino, attributes_only=True)

    def _drop_node(self, ino: int) -> None:
        if (cached := self._nodes.pop(ino, None)) is not None:
            self._sizes_dropped[ino] = cached[0].size_bytes
            self._earlier_sizes.setdefault(ino, cached[0].size_bytes)

    def name_of(self, ino: int) -> Entry | None:
        """The name by which the kernel found this inode last, as long as that is remembered."""
        return self._name_of.get(ino)

    def possibly_stale_names(self, ino: int, now: float) -> list[Entry]:
        """The names by which the kernel may have found this inode in its cache, except those that are certainly still
        valid."""
        stale = []
        for entry in (self._name_of.get(ino), *self._earlier_names.get(ino, ())):
            if entry is None or (cached := self._entries.get(entry)) is None:  # it became another file's, and went then
                continue
            is_its_own = cached[0] == ino or entry is self._name_of.get(ino)  # the last: replaced while it is opened
            is_recent = now - self.timeout_seconds <= cached[1]
            if is_its_own and is_recent and (cached[1] < self.certain_since(entry[0]) or ino in self._lost_a_name):
                stale.append(entry)
        return stale

    def needs_lookup(self, ino: int, thread: int, now: float) -> bool:
        """Whether the thread may have reached this inode by a stale name, just before the kernel dropped that name."""
        loss = self._lost_a_name.get(ino)
        return loss is not None and now - loss.noticed_at <= self.timeout_seconds and thread not in loss.revalidated_by

    def note_lookup(self, ino: int, thread: int) -> None:
        """The thread has resolved its path to this inode anew, or is about to."""
        if (loss := self._lost_a_name.get(ino)) is not None:
            loss.revalidated_by.add(thread)

    def stale_named(self, names: Container[bytes]) -> Iterator[Invalidation | None]:
        """As `stale`, of the entries with one of these names alone."""
        for entry, ino in [(entry, ino) for entry, (ino, _) in self._entries.items() if entry[1] in names]:
            yield None if self._current_ino(*entry) == ino else Invalidation(*entry, stale_for=ino)

    def note_invalidated(self, batch: Sequence[Invalidation], began: float) -> None:
        """Record invalidations that started at the time `began`. What the kernel cached since then stays tracked."""
        for stale in batch:
            if stale.name is None:
                self._earlier_sizes.pop(stale.ino, None)
            else:
                cached = self._entries.get((stale.ino, stale.name))
                if cached is not None and cached[1] <= began:
                    self._take_entry((stale.ino, stale.name))
                    if stale.stale_for in (None, cached[0]):
                        self._lost_a_name[cached[0]] = _NameLoss(began)

    def stale(self, now: float, *, all_nodes: bool = False) -> Iterator[Invalidation | None]:
        """Stale entries, to be dropped by the kernel; None for each comparison, so that the caller can pause.
        `all_nodes`: also compare the attributes that are not due."""
        self._forget(now)
        # once for each directory: a change after its lease's end starts another comparison
        certain = cache(lambda ino: self.certain_since(ino) if ino else inf)
        all_nodes = all_nodes or now >= self._attributes_due
        if all_nodes:
            self._attributes_due = now + ATTRIBUTES_SECONDS
        nodes: dict[int, Node] = {}
        entries: dict[Entry, int] = {}
        names: dict[int, dict[bytes, None]] = {}  # by folder, mostly in the order in which they were listed
        self._owed = False
        for at, (ino, (node, cached_at, parent)) in enumerate(list(self._nodes.items())):
            if all_nodes or cached_at < certain(parent):
                nodes[ino] = node
                parent_ino, name = self._name_of.get(ino, (0, b""))
                names.setdefault(parent_ino, {})[name] = None
            else:
                self._owed = True
            if not at % SORTED_AT_ONCE:
                yield None
        for at, (entry, (ino, cached_at)) in enumerate(list(self._entries.items())):
            if cached_at < certain(entry[0]) or ino in self._lost_a_name:
                entries[entry] = ino
                names.setdefault(entry[0], {})[entry[1]] = None
            if not at % SORTED_AT_ONCE:
                yield None
        names.pop(0, None)  # known by their numbers alone
        for parent_ino, wanted in names.items():
            for name, current in self._listed(parent_ino, sorted(wanted)):
                cached_ino = entries.pop((parent_ino, name), None)
                if cached_ino is not None and current.ino != cached_ino:
                    yield Invalidation(parent_ino, name, stale_for=cached_ino)
                elif current.ino in nodes:
                    yield self._compared(nodes.pop(current.ino), current)
                else:
                    yield None
        for node in nodes.values():
            yield self._compared(node, self._current_node(node.ino))
        for (parent_ino, name), ino in entries.items():
            yield None if self._current_ino(parent_ino, name) == ino else Invalidation(parent_ino, name, stale_for=ino)

    def _listed(self, parent_ino: int, names: Sequence[bytes]) -> Iterator[tuple[bytes, Node]]:
        """The present nodes of a folder's sorted names, read in pages as long as a page has enough of them to be worth
        its query. The caller looks up the others, which are gone or unlisted (a user's trash), one by one."""
        begin = 0
        while len(names) - begin >= WORTH_A_PAGE:
            just_before = names[begin][:-1] + bytes([names[begin][-1] - 1, 0xFF])  # a listing begins after a name
            try:
                page = self._names.list(parent_ino, just_before, PAGE)
            except CollectiveError:  # gone, or not readable any more: each is asked for itself
                return
            end = bisect_right(names, page[-1][0]) if len(page) == PAGE else len(names)
            found = dict(page)
            for name in names[begin:end]:
                if name in found:
                    yield name, found[name]
            if end - begin < WORTH_A_PAGE:
                return
            begin = end

    def _compared(self, cached: Node, current: Node | None) -> Invalidation | None:
        """The invalidation for an inode whose attributes changed, if any. The inode then no longer counts as cached."""
        if current is not None and (current == cached or _attributes(current) == _attributes(cached)):
            return None
        if cached.ino not in self._nodes:
            return None
        self._drop_node(cached.ino)
        if current is not None and stat.S_IFMT(current.mode ^ cached.mode) and (entry := self.name_of(cached.ino)):
            # merged mounts number by path, and the kernel takes a new type only from a lookup
            return Invalidation(*entry)
        return Invalidation(cached.ino)

    def owed_in(self, now: float) -> float | None:
        """In how many seconds the entries that the last comparison left out are to be compared; None when it left none
        out."""
        return max(0.0, self._attributes_due - now) if self._owed else None

    def _forget(self, now: float) -> None:
        oldest = now - self.timeout_seconds
        while self._nodes and next(iter(self._nodes.values()))[1] < oldest:
            self._nodes.popitem(last=False)
        while self._entries and next(iter(self._entries.values()))[1] < oldest:
            self._take_entry(next(iter(self._entries)))
        if len(self._name_of) > len(self._entries) + MOST_REPLACED:
            self._name_of = {ino: entry for ino, entry in self._name_of.items() if entry in self._entries}

    def _current_node(self, ino: int) -> Node | None:
        try:
            return self._names.get(ino)
        except CollectiveError:
            return None

    def _current_ino(self, parent_ino: int, name: bytes) -> int | None:
        try:
            return self._names.lookup(parent_ino, name).ino
        except CollectiveError:  # gone, or not readable any more: the kernel must ask again
            return None


def _attributes(node: Node) -> tuple[object, ...]:
    """The attributes that the kernel caches. A content that was only encrypted again counts as the same."""
    return (
        node.mode,
        node.link_count,
        node.uid,
        node.gid,
        node.rdev,
        node.size_bytes,
        node.mtime_ns,
        node.ctime_ns,
    )
