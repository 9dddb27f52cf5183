"""Fetches the first bytes of the files that a program will open next; each would take two round trips otherwise.

Each folder in which programs open files has one *plan*: the files that are expected next, of the suffixes that were
opened there, since many a program wants only the films. A file that is opened and was planned is a hit, and hits let
the plan grow. Misses decide its order.

    files are opened                  the plan begins    has at most                        from a distant home
    by name                           with the 2nd file  2, doubled by each hit; later 48   the first 8 of the plan
    backwards, or by inode (`cp -r`)  with the 4th       the same                           the same
    in no order                       after 4 misses     128, 7 more for a hit, 256         the last 64 of the folder

A home that is near sends many planned files with one answer. From a distant one each takes a call of its own, and time
on a thin line, so they wait in the plan until they are likely to be needed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice, takewhile
from stat import S_ISREG
from typing import NamedTuple

from collective.catalog.models import Node, VersionReference
from collective.core.bounded_map import BoundedMap
from collective.core.errors import CollectiveError
from collective.core.layout import INLINE_LIMIT_BYTES
from collective.mount.library_interface import Names
from collective.mount.read.reader import PLAYED_BYTES, ContentReader

FOLDERS = 64  # looked through at one time
REMEMBERED_SECONDS = 200.0  # prefetched tickets end soon after
PAGE = 64  # entries listed at a time
MOST_LOOKED_AT = 512  # entries for one open: 3 ms
MOST_SORTED = 4000  # entries: 10 ms
MOST_SKIPPED = 7  # files between two that are opened in an order
MOST_SUFFIXES = 12  # a program that opened so many wants all files: the parts of an archive each have their own

DOUBLED_TO = 24  # files in a plan; beyond, it has as many as it had hits …
MOST_IN_ORDER = 48  # … up to so many. It grows by a third at a time: 16 files, which one call carries
DISTANT_IN_ORDER = 8

MISSES_WITHOUT_ORDER = 4  # in a row; such a plan also grows only with every fourth file …
LARGEST_STEP = 32  # … by so many
FIRST_WITHOUT_ORDER, MORE_FOR_A_HIT, MOST_WITHOUT_ORDER = 128, 7, 256
DISTANT_LAST = 64  # of more, most would leave the cache before they are read
DISTANT_LEAST_SHARE = 4  # of the planned files, one in so many was opened
DISTANT_STEP = 4  # what the program asks for next waits behind them

Entry = tuple[bytes, Node]


class _Order(NamedTuple):
    """Of the files of a folder. So many steps in a row are needed before the folder is listed to confirm it."""

    by_ino: bool
    backwards: bool
    least_steps: int

    def key(self, entry: Entry) -> tuple[int, bytes]:
        return (entry[1].ino, b"") if self.by_ino else (0, entry[0])

    def follows(self, entry: Entry, before: Entry) -> bool:
        later, earlier = (before, entry) if self.backwards else (entry, before)
        return later[1].ino > earlier[1].ino if self.by_ino else later[0] > earlier[0]


BY_NAME = _Order(by_ino=False, backwards=False, least_steps=1)
ORDERS = (BY_NAME, _Order(True, False, 3), _Order(False, True, 3), _Order(True, True, 3))


@dataclass(eq=False, slots=True)
class _Plan:
    """`files` are expected and not opened yet, by name, each with its content for as long as that is not fetched.
    `rest` lists the entries behind them, and is None at their end."""

    order: _Order | None
    rest: Iterator[Entry] | None
    hits: int = 0
    opened: int = 0
    files: dict[bytes, VersionReference | None] = field(default_factory=dict)

    def hit(self, name: bytes) -> None:
        """A planned file was opened; in an order, those before it were skipped."""
        self.hits += 1
        if self.order is not None:
            for skipped in list(takewhile(lambda other: other != name, self.files)):
                del self.files[skipped]
        del self.files[name]

    def growth(self) -> int:
        """How many files to add now: many at a time, since one call for all takes little more than one for each."""
        if self.order is not None:
            most = min(self.hits, MOST_IN_ORDER) if self.hits > DOUBLED_TO else min(1 << self.hits, DOUBLED_TO)
            return most - len(self.files) if 3 * len(self.files) <= 2 * most else 0
        if self.opened % MISSES_WITHOUT_ORDER:
            return 0
        most = min(FIRST_WITHOUT_ORDER + MORE_FOR_A_HIT * self.hits, MOST_WITHOUT_ORDER)
        return max(0, min(most - len(self.files), 2 * (self.opened + MISSES_WITHOUT_ORDER), LARGEST_STEP))

    def due(self) -> list[bytes]:
        """The files of distant homes that are worth their calls now."""
        if self.order is not None:
            return [name for name in islice(self.files, DISTANT_IN_ORDER) if self.files[name] is not None]
        left = len(self.files)
        if self.rest is not None or left > DISTANT_LAST or self.hits * DISTANT_LEAST_SHARE < self.hits + left:
            return []
        return [name for name, content in self.files.items() if content is not None][:DISTANT_STEP]


@dataclass(eq=False, slots=True)
class _Folder:
    """`steps`: how many files in a row followed each other, in each order. `needed`: so many have to before the folder
    is listed; more each time that was in vain."""

    ino: int
    last: Entry
    opened_at: float
    suffixes: set[bytes]
    steps: dict[_Order, int] = field(default_factory=lambda: dict.fromkeys(ORDERS, 0))
    needed: dict[_Order, int] = field(default_factory=lambda: {order: order.least_steps for order in ORDERS})
    latest: deque[bytes] = field(default_factory=lambda: deque(maxlen=2 * MISSES_WITHOUT_ORDER))  # names
    misses: int = 1  # in a row
    plan: _Plan | None = None

    def wants(self, name: bytes) -> bool:
        """Whether a file is of a kind that programs open here."""
        return len(self.suffixes) >= MOST_SUFFIXES or suffix(name) in self.suffixes


class Prefetcher:
    """For one mount. `unread` returns a file's content if it lies in chunks and was not read here lately. `now` is
    monotonic seconds."""

    def __init__(
        self,
        names: Names,
        unread: Callable[[Node], VersionReference | None],
        reader: ContentReader,
        now: Callable[[], float],
    ) -> None:
        self._names = names
        self._unread = unread
        self._reader = reader
        self._now = now
        self._folders = BoundedMap[int, _Folder](FOLDERS)

    def opened(self, parent_ino: int, name: bytes, node: Node) -> None:
        """A program opened a file that `has_chunks`, to read it."""
        now, folder = self._now(), self._folders.get(parent_ino)
        if folder is None or now - folder.opened_at > REMEMBERED_SECONDS:
            folder = _Folder(parent_ino, (name, node), now, {suffix(name)})
        self._folders[parent_ino], folder.opened_at = folder, now
        if name == folder.last[0]:  # the first one; and players open the same file again and again
            return
        try:
            self._choose_plan(folder, (name, node))
            if folder.plan is not None:
                self._fetch(folder.plan, folder)
        except CollectiveError:  # the folder is gone, or not readable any more
            del self._folders[parent_ino]

    def nearly_played(self, ino: int) -> None:
        """A player is in the last quarter of this file, and will open the next one of the same kind."""
        try:
            parent = self._names.parent(ino)
            folder = self._folders.get(parent)
            if folder is not None and folder.last[1].ino == ino:
                if folder.plan is not None and folder.last[1].size_bytes < PLAYED_BYTES:
                    return  # a program copies photos, say: the plan has the next ones
                entries = islice(chain([folder.last], self._by_name(parent, folder.last[0])), MOST_SORTED)
            elif self._names.get(ino).size_bytes >= PLAYED_BYTES:  # else not worth listing the folder for its name
                entries = islice(self._by_name(parent, b""), MOST_SORTED)
            else:
                return
            kind = suffix(next((name for name, node in entries if node.ino == ino), b""))
            following = next((node for name, node in entries if suffix(name) == kind and S_ISREG(node.mode)), None)
            if following is not None and (content := self._unread(following)) is not None:
                self._reader.fetch_edge(content)
        except CollectiveError:  # removed meanwhile
            pass

    def _choose_plan(self, folder: _Folder, entry: Entry) -> None:
        """Go on with the folder's plan while it has the files that are opened, else look for a better one."""
        name, plan = entry[0], folder.plan
        before, folder.last = folder.last, entry
        folder.latest.append(before[0])
        for order in ORDERS:
            folder.steps[order] = folder.steps[order] + 1 if order.follows(entry, before) else 0
        if is_other_kind := not folder.wants(name):
            folder.suffixes.add(suffix(name))
        folder.misses += 1
        if plan is not None:
            plan.opened += 1
            if name in plan.files:
                was_fetched = plan.files[name] is None
                plan.hit(name)
                folder.misses = 0
                if was_fetched or plan.order is not None:
                    return
        if (in_order := self._plan_in_order(folder, before)) is not None:
            folder.plan, folder.misses = in_order, 0
            return
        is_without_order = plan is not None and plan.order is None
        if (is_without_order and is_other_kind) or (not is_without_order and folder.misses >= MISSES_WITHOUT_ORDER):
            start = min(folder.latest)
            earlier = takewhile(lambda other: other[0] < start, self._by_name(folder.ino, b""))
            folder.plan = _Plan(None, chain(self._by_name(folder.ino, start), earlier))
            folder.needed[BY_NAME] = max(folder.needed[BY_NAME], MISSES_WITHOUT_ORDER)  # fewer follow by chance

    def _plan_in_order(self, folder: _Folder, before: Entry) -> _Plan | None:
        """A plan in the order in which the last file is one of the next after the one before, if there is one."""
        for order, steps in folder.steps.items():
            if steps < folder.needed[order]:
                continue
            rest = self._after(folder.ino, order, before)
            files = (name for name, node in islice(rest, MOST_LOOKED_AT) if has_chunks(node))
            if folder.last[0] in islice(files, MOST_SKIPPED + 1):
                folder.needed[order] = min(folder.needed[order], MISSES_WITHOUT_ORDER)
                return _Plan(order, rest, hits=steps)
            folder.steps[order], folder.needed[order] = 0, 2 * folder.needed[order] + 1
        return None

    def _fetch(self, plan: _Plan, folder: _Folder) -> None:
        """Let the plan grow, and fetch what is due of it."""
        if added := self._next_files(plan, folder, plan.growth()):
            distant = {content.version_id for content in self._reader.sources.prefetch(list(added.values()))}
            plan.files.update((name, one if one.version_id in distant else None) for name, one in added.items())
        for name in plan.due():
            content, plan.files[name] = plan.files[name], None
            assert content is not None
            self._reader.fetch_beginning(content)

    def _next_files(self, plan: _Plan, folder: _Folder, count: int) -> dict[bytes, VersionReference]:
        """Up to so many files behind the plan that are worth fetching."""
        found: dict[bytes, VersionReference] = {}
        for _ in range(MOST_LOOKED_AT):
            if plan.rest is None or len(found) >= count:
                break
            if (entry := next(plan.rest, None)) is None:
                plan.rest = None
            elif has_chunks(entry[1]) and folder.wants(entry[0]) and (content := self._unread(entry[1])):
                found[entry[0]] = content
        return found

    def _after(self, folder_ino: int, order: _Order, entry: Entry) -> Iterator[Entry]:
        """What follows an entry in an order; nothing where the folder would have to be sorted and is too large."""
        if order == BY_NAME:
            return self._by_name(folder_ino, entry[0])
        entries = self._names.list(folder_ino, b"", MOST_SORTED + 1)
        following = [other for other in entries if order.follows(other, entry)] if len(entries) <= MOST_SORTED else []
        return iter(sorted(following, key=order.key, reverse=order.backwards))

    def _by_name(self, folder_ino: int, after: bytes) -> Iterator[Entry]:
        while True:
            page = self._names.list(folder_ino, after, PAGE)
            yield from page
            if len(page) < PAGE:
                return
            after = page[-1][0]


def has_chunks(node: Node) -> bool:
    """Whether it is a file too large to lie beside its name."""
    return node.size_bytes > INLINE_LIMIT_BYTES and S_ISREG(node.mode)


def suffix(name: bytes) -> bytes:
    """`.mkv` of `Film.mkv`; empty when there is none."""
    return name[name.rfind(b".") :].lower() if b"." in name else b""
