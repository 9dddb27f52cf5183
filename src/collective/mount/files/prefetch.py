"""Fetches the files that a program will open next; each would take two round trips otherwise.

A *scan* is a program that opens one file after the other. Its *plan* has the files that are expected next, of the
suffixes that it opened, since many a program wants only the films. A file that is opened and was planned is a hit, and
hits let the plan grow. Misses decide its order.

    files are opened                  the plan begins      has at most                        from a distant home
    by name                           with the 2nd file    2, doubled by each hit; later 48   the first 8; if small, 24
    backwards, or by inode (`cp -r`)  with the 4th         the same                           the same
    folder after folder               with the 2nd folder  the same                           the same
    in no order                       after 4 misses       128, 7 more for a hit, 256         the last 64 of the folder

A home that is near sends the first bytes of many planned files with one answer. From a distant one each takes a call of
its own, and time on a thin line, so they wait in the plan until they are likely to be needed.

Read-ahead goes on from file to file: a scan that read some bytes of whole files has as many fetched of the next ones
with that suffix. A scan that skips many files, as an incremental backup does, would wait on a thin line for what it
does not want: from a distant home it gets only first bytes, and only within one folder. So does any scan while a
film plays. A copy from the film's home gets none: they come over the coordinator's connection, which takes half of the
line as soon as it is never idle.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import accumulate, chain, islice, takewhile
from stat import S_ISREG

from collective.catalog.models import Node, VersionReference
from collective.core.bounded_map import BoundedMap
from collective.core.errors import CollectiveError, NotFound
from collective.core.layout import INLINE_LIMIT_BYTES
from collective.core.sizes import MIB
from collective.mount.files.traversal import (
    BY_INO,
    BY_NAME,
    FILES_FIRST,
    MOST_SORTED,
    Entries,
    Entry,
    Order,
    by_name,
    in_folder,
    in_tree,
    path_to,
)
from collective.mount.library_interface import Names
from collective.mount.read.contents import PLAYED_BYTES
from collective.mount.read.reader import ContentReader
from collective.mount.read.short_reads import MOST_SHORT_BYTES

FOLDERS = 128  # in which files were opened lately, or are planned
REMEMBERED_SECONDS = 200.0  # prefetched tickets end soon after
MOST_LOOKED_AT = 512  # entries for one open: 3 ms
MOST_SKIPPED = 7  # files between two that are opened in an order
MOST_SUFFIXES = 12  # a program that opened so many wants all files: the parts of an archive each have their own
MOST_AHEAD_BYTES = 4 * MIB  # from there on a file's own read-ahead keeps the line busy

FOLDER_ORDERS = {BY_NAME: 1, BY_INO: 3, Order(backwards=True): 3, Order(by_ino=True, backwards=True): 3}
"""How many files in a row must follow each other before the folder is listed to confirm the order."""
TREE_ORDERS = (BY_NAME, FILES_FIRST, BY_INO)
MOST_UNSEARCHED = 63  # changes of folder between two searches of the tree, while those find nothing

DOUBLED_TO = 24  # files in a plan; beyond, it has as many as it had hits …
MOST_IN_ORDER = 48  # … up to so many. It grows by a third at a time: 16 files, which one call carries
DECRYPTED_AT_ONCE = 16  # in one loop the processor's caches stay warm, which saves a seventh of a scan's time
DISTANT_IN_ORDER, DISTANT_SMALL_BYTES = 8, MIB // 2  # so many files, or more that together are so small
SKIP_COST, MOST_CREDIT = 3, 8  # a plan keeps its credit while three of four files are opened

MISSES_WITHOUT_ORDER = 4  # in a row; such a plan also grows only with every fourth file …
LARGEST_STEP = 32  # … by so many
FIRST_WITHOUT_ORDER, MORE_FOR_A_HIT, MOST_WITHOUT_ORDER = 128, 7, 256
DISTANT_LAST = 64  # of more, most would leave the cache before they are read
DISTANT_LEAST_SHARE = 4  # of the planned files, one in so many was opened
DISTANT_STEP = 4  # what the program asks for next waits behind them


@dataclass(slots=True)
class _PlannedFile:
    """A file that is expected. `is_begun`: its first bytes were asked for; `is_decrypted`: from a near home."""

    entry: Entry
    content: VersionReference
    is_distant: bool = False
    is_begun: bool = False
    is_decrypted: bool = False


@dataclass(eq=False, slots=True)
class _Plan:
    """`files` are expected and not opened yet, by inode. `rest` lists the entries behind them, and is None at their
    end. `overtaken` were planned, and later files were opened before them. `credit` rises with hits and falls with
    files that are skipped."""

    order: Order | None
    rest: Entries | None
    hits: int = 0
    opened: int = 0
    credit: int = 1
    spans_folders: bool = False
    has_distant: bool = False
    files: dict[int, _PlannedFile] = field(default_factory=dict)
    overtaken: deque[int] = field(default_factory=lambda: deque(maxlen=MOST_SKIPPED))

    def hit(self, ino: int) -> _PlannedFile:
        """A planned file was opened; in an order, those before it were skipped."""
        self.hits += 1
        while self.order is not None and (skipped := next(iter(self.files))) != ino:
            del self.files[skipped]
            self.overtaken.append(skipped)
            self.earn(-SKIP_COST)
        self.earn(1)
        return self.files.pop(ino)

    def earn(self, credit: int) -> None:
        self.credit = max(-MOST_CREDIT, min(self.credit + credit, MOST_CREDIT))

    def growth(self) -> int:
        """How many files to add now: many at a time, since one call for all takes little more than one for each."""
        if self.order is not None:
            most = min(self.hits, MOST_IN_ORDER) if self.hits > DOUBLED_TO else min(1 << self.hits, DOUBLED_TO)
            return most - len(self.files) if 3 * len(self.files) <= 2 * most else 0
        if self.opened % MISSES_WITHOUT_ORDER:
            return 0
        most = min(FIRST_WITHOUT_ORDER + MORE_FOR_A_HIT * self.hits, MOST_WITHOUT_ORDER)
        return max(0, min(most - len(self.files), 2 * (self.opened + MISSES_WITHOUT_ORDER), LARGEST_STEP))

    def due(self, *, beside_film: bool) -> list[_PlannedFile]:
        """The files of distant homes that are worth their calls now."""
        if not self.has_distant or (self.spans_folders and (beside_film or self.credit <= 0)):
            return []
        if self.order is not None:
            files = list(islice(self.files.values(), DISTANT_IN_ORDER if beside_film else DOUBLED_TO))
            small = bisect_right([*accumulate(file.content.size_bytes for file in files)], DISTANT_SMALL_BYTES)
            return [file for file in files[: max(DISTANT_IN_ORDER, small)] if not file.is_begun]
        left = len(self.files)
        if self.rest is not None or left > DISTANT_LAST or self.hits * DISTANT_LEAST_SHARE < self.hits + left:
            return []
        return [file for file in self.files.values() if not file.is_begun][:DISTANT_STEP]

    def to_decrypt(self) -> list[_PlannedFile]:
        """The next files of near homes, once all that were decrypted are opened."""
        first = next(iter(self.files.values()), None)
        if self.order is None or first is None or first.is_distant or first.is_decrypted:
            return []
        return [file for file in islice(self.files.values(), DECRYPTED_AT_ONCE) if not file.is_distant]


@dataclass(eq=False, slots=True)
class _Scan:
    """`steps`: how many files of one folder followed each other in a row, in each order. `needed`: so many have to
    before the folder is listed; more each time that was in vain. `top` is the highest folder that it went through, and
    no plan leaves that. `whole_bytes`, by suffix: of the last files, as long as each was read to its end."""

    last: Entry
    opened_at: float
    suffixes: set[bytes]
    top: int = 0
    steps: dict[Order, int] = field(default_factory=dict)
    needed: dict[Order, int] = field(default_factory=FOLDER_ORDERS.copy)
    latest: deque[bytes] = field(default_factory=lambda: deque(maxlen=2 * MISSES_WITHOUT_ORDER))  # names
    misses: int = 1  # in a row
    plan: _Plan | None = None
    whole_bytes: dict[bytes, int] = field(default_factory=lambda: BoundedMap(MOST_SUFFIXES))

    def wants(self, name: bytes) -> bool:
        """Whether a file is of a kind that it opens."""
        return len(self.suffixes) >= MOST_SUFFIXES or suffix(name) in self.suffixes

    def expects(self, entry: Entry) -> bool:
        plan, ino = self.plan, entry.node.ino
        return entry.folder == self.last.folder or (plan is not None and (ino in plan.files or ino in plan.overtaken))

    def step_to(self, entry: Entry) -> None:
        before, self.last = self.last, entry
        if entry.folder == before.folder:
            self.latest.append(before.name)
            self.steps = {one: self.steps.get(one, 0) + 1 for one in FOLDER_ORDERS if one.follows(entry, before)}
        else:
            self.latest.clear()
            self.steps, self.needed, self.misses = {}, FOLDER_ORDERS.copy(), 0
        if len(self.suffixes) < MOST_SUFFIXES:
            self.suffixes.add(suffix(entry.name))


class Prefetcher:
    """For one mount. `unread` returns a file's content if it lies in chunks and was not read here lately. `now` is
    monotonic seconds."""

    def __init__(
        self,
        names: Names,
        unread: Callable[[Node], VersionReference | None],
        reader: ContentReader,
        now: Callable[[], float],
        lists_quickly: Callable[[int], bool] = lambda folder: True,
    ) -> None:
        self._names = names
        self._unread = unread
        self._reader = reader
        self._now = now
        self._lists_quickly = lists_quickly
        self._scans = BoundedMap[int, _Scan](FOLDERS)  # by folder
        self._last_folder = 0
        self._unexplained = 0  # changes of folder in a row that no order explains

    def opened(self, parent_ino: int, name: bytes, node: Node) -> None:
        """A program opened a file that `has_chunks`, to read it."""
        entry, scan = Entry(parent_ino, name, node), self._scan_in(parent_ino)
        if scan is not None and scan.last.node.ino == node.ino:  # players open the same file again and again
            scan.opened_at = self._now()
            return
        try:
            if scan is not None and scan.expects(entry):
                before = scan.last
                self._choose_plan(scan, entry)
            elif (scan := self._scan_in(self._last_folder)) is not None and (plan := self._plan_in_tree(scan, entry)):
                before, scan.plan = scan.last, plan
                scan.step_to(entry)
            else:
                before, scan = None, _Scan(entry, 0.0, {suffix(name)})
            self._scans[parent_ino], self._last_folder, scan.opened_at = scan, parent_ino, self._now()
            if before is not None:
                if scan.plan is not None:
                    self._fetch(scan.plan, scan, before)
                self._read_ahead(scan, before)
        except CollectiveError:  # the folder is gone, or not readable any more
            self._scans.pop(parent_ino, None)

    def nearly_played(self, ino: int) -> None:
        """A player is in the last quarter of this file, and will open the next one of the same kind."""
        with suppress(CollectiveError):  # removed meanwhile
            if (place := self._names.place_of(ino)) is None:
                return
            folder, name = place
            scan = self._scans.get(folder)
            is_alone = scan is not None and scan.plan is None and scan.last.node.ino == ino
            if not is_alone and self._names.get(ino).size_bytes < PLAYED_BYTES:
                return  # a program copies photos, say: the plan has the next ones
            for _, other, node in islice(by_name(self._names, folder, name), MOST_SORTED):
                if suffix(other) == suffix(name) and S_ISREG(node.mode):
                    if (content := self._unread(node)) is not None:
                        self._reader.fetch_edge(content)
                    return

    def _scan_in(self, folder: int) -> _Scan | None:
        scan = self._scans.get(folder)
        return scan if scan is not None and self._now() - scan.opened_at <= REMEMBERED_SECONDS else None

    # ------------------------------------------------------------------ which files come next

    def _choose_plan(self, scan: _Scan, entry: Entry) -> None:
        """Go on with the plan while it has the files that are opened, else look for a better one."""
        before, plan, is_other_kind = scan.last, scan.plan, not scan.wants(entry.name)
        scan.step_to(entry)
        scan.misses += 1
        if plan is not None:
            plan.opened += 1
            if (ino := entry.node.ino) in plan.overtaken:
                scan.misses = 0
                plan.overtaken.remove(ino)
                plan.earn(SKIP_COST + 1)
                return
            if ino in plan.files:
                scan.misses = 0
                if plan.hit(ino).is_begun or plan.order is not None:
                    return
        if (in_order := self._plan_in_folder(scan, before)) is not None:
            scan.plan, scan.misses = in_order, 0
            return
        is_without_order = plan is not None and plan.order is None
        if (is_without_order and is_other_kind) or (not is_without_order and scan.misses >= MISSES_WITHOUT_ORDER):
            start = min(scan.latest, default=b"")
            earlier = takewhile(lambda other: other.name < start, by_name(self._names, entry.folder))
            scan.plan = _Plan(None, chain(by_name(self._names, entry.folder, start), earlier))
            scan.needed[BY_NAME] = max(scan.needed[BY_NAME], MISSES_WITHOUT_ORDER)  # fewer follow by chance

    def _plan_in_folder(self, scan: _Scan, before: Entry) -> _Plan | None:
        """A plan in an order in which the last file is one of the next after the one before, if there is one."""
        for order, steps in scan.steps.items():
            if steps < scan.needed[order]:
                continue
            rest = in_folder(self._names, order, before.folder, before)
            if (skipped := _skipped_until(scan.last, rest, scan)) is not None:
                scan.needed[order] = min(scan.needed[order], MISSES_WITHOUT_ORDER)
                return _Plan(order, rest, hits=steps, credit=int(not skipped))
            scan.steps[order], scan.needed[order] = 0, 2 * scan.needed[order] + 1
        return None

    def _plan_in_tree(self, scan: _Scan, entry: Entry) -> _Plan | None:
        """The same for a file of another folder, in the order that skips the fewest. Programs that jump about pay for
        ever fewer searches."""
        self._unexplained += 1
        if self._unexplained.bit_count() > 1 and self._unexplained % (MOST_UNSEARCHED + 1):
            return None
        try:
            path, above = path_to(self._names, scan.last), {one.folder for one in path_to(self._names, entry)}
        except CollectiveError:  # the program removed what it had read
            return None
        if not (common := [one.folder for one in path if one.folder in above]):
            return None
        top = scan.top if scan.top in common else common[-1]
        found: dict[int, _Plan] = {}  # by the files skipped
        for order in sorted(TREE_ORDERS, key=lambda one: scan.plan is None or one != scan.plan.order):
            rest = in_tree(self._names, order, path[common.index(top) :], self._lists_quickly)
            if 0 not in found and (skipped := _skipped_until(entry, rest, scan)) is not None:
                found.setdefault(skipped, _Plan(order, rest, hits=1, credit=int(not skipped), spans_folders=True))
        if not found:
            return None
        scan.top, self._unexplained = top, 0
        return found[min(found)]

    # ------------------------------------------------------------------ fetching them

    def _fetch(self, plan: _Plan, scan: _Scan, before: Entry) -> None:
        """Let the plan grow, and fetch what is due of it."""
        if added := self._next_files(plan, scan, plan.growth()):
            distant = self._reader.sources.prefetch([file.content for file in added.values()])
            for file in added.values():
                file.is_distant = file.content in distant
                file.is_begun = not file.is_distant
            plan.files |= added
            plan.has_distant |= bool(distant)
        for file in plan.due(beside_film=self._reader.is_playing):
            if self._reader.yields_to_film(before.node):
                break
            file.is_begun = True
            with suppress(NotFound):  # it may have been read or removed since it was planned
                if self._unread(file.entry.node) is not None:
                    self._reader.fetch_beginning(file.content)
        for file in plan.to_decrypt():
            file.is_decrypted = self._reader.open_prefetched(file.content)
            if not file.is_decrypted:  # nor have those behind it arrived
                break

    def _next_files(self, plan: _Plan, scan: _Scan, count: int) -> dict[int, _PlannedFile]:
        """Up to so many files behind the plan that are worth fetching."""
        found: dict[int, _PlannedFile] = {}
        if plan.rest is None or count <= 0:
            return found
        for looked_at, entry in enumerate(plan.rest, start=1):
            if entry and has_chunks(entry.node) and scan.wants(entry.name) and (content := self._unread(entry.node)):
                found[entry.node.ino] = _PlannedFile(entry, content)
                self._scans[entry.folder] = scan
            if len(found) >= count or looked_at >= MOST_LOOKED_AT:
                return found
        plan.rest = None
        return found

    def _read_ahead(self, scan: _Scan, before: Entry) -> None:
        """For a scan that reads whole files: fetch the one that it opened, and from a distant home the next ones."""
        if before.node.size_bytes > MOST_SHORT_BYTES:
            earlier_bytes = scan.whole_bytes.pop(suffix(before.name), 0)
            if self._reader.was_read_whole(before.node):
                scan.whole_bytes[suffix(before.name)] = min(earlier_bytes + before.node.size_bytes, MOST_AHEAD_BYTES)
        if not scan.whole_bytes:
            return
        _, name, node = scan.last
        if isinstance(content := self._names.content(node), VersionReference):
            self._reader.read_ahead(content, scan.whole_bytes.get(suffix(name), 0))
        if scan.plan is not None and scan.plan.order is not None and node.size_bytes < PLAYED_BYTES:
            between_bytes = 0
            for file in islice(scan.plan.files.values(), max(0, scan.plan.credit)):
                ahead_bytes = scan.whole_bytes.get(suffix(file.entry.name), 0)
                if file.is_distant and 2 * between_bytes < ahead_bytes:
                    self._reader.read_ahead(file.content, ahead_bytes // 2)
                between_bytes += file.content.size_bytes


def _skipped_until(wanted: Entry, entries: Entries, scan: _Scan) -> int | None:
    """Take entries up to this file: how many of the scan's kinds stood before it. None: it is not among the next."""
    skipped = 0
    for entry in filter(None, islice(entries, MOST_LOOKED_AT)):
        if entry.node.ino == wanted.node.ino:
            return skipped
        skipped += has_chunks(entry.node) and scan.wants(entry.name)
        if skipped > MOST_SKIPPED:
            break
    return None


def has_chunks(node: Node) -> bool:
    """Whether it is a file too large to lie beside its name."""
    return node.size_bytes > INLINE_LIMIT_BYTES and S_ISREG(node.mode)


def suffix(name: bytes) -> bytes:
    """`.mkv` of `Film.mkv`; empty when there is none."""
    return name[name.rfind(b".") :].lower() if b"." in name else b""
