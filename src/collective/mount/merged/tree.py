"""The DataStores of all homes at and below some paths as one tree.

DataStores appear at their owners' paths: this home's own first, then the others in the order of their arrival. A folder
shows the union of all folders at its path (`listing` says how). Its names are merged at first use, and again after a
change. That takes a tenth of a second for 100,000 names: `prepare` does it in a thread beforehand, and until then a
large folder is shown as it was.

An inode's number is a hash of its path, so it stays when another home's file takes the place. While a program has a
file open, the number stays with that file, as on a disk: its replacement has another number until both are closed.

A home that is away hides nothing. Where the newer key of a DataStore has not come yet its folders cannot be listed; one
that this home may not read is left out.
"""

import asyncio
import builtins
import stat
import time
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import repeat
from types import MappingProxyType
from typing import Any, NamedTuple

from blake3 import blake3

from collective.catalog import Inline, Node, Reader, VersionReference
from collective.catalog.models import path_text
from collective.catalog.tree.namespace import NUMBER_BITS
from collective.catalog.tree.operations import MAX_DEPTH
from collective.core.bounded_map import BoundedMap
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, NotFound, Refused
from collective.mount.merged.listing import Entry, Listed, is_film, merge_listings, name_key
from collective.mount.merged.origins import MergedPath, Origin, Origins, short_owner

ROOT_INO = 1
INO_BITS = 63
TRASH = b".Trash-"  # before the names of folders with what was trashed
NAMES_PER_TURN, PAUSE_SECONDS = 1000, 0.001
LARGE = 2000  # names: compared in 3 ms
REREAD_SECONDS = 30.0  # a scan rereads a changing large folder so often: 0.7 s of CPU for 100,000 names
MOST_NAMES = 400_000  # of large folders that are remembered, 540 bytes each
MOST_NAMES_OF_SMALL = 200_000  # those are quick to read again
FOLDER_NAMES = 2  # a folder takes the memory of so many names, also an empty one
MOST_CHOSEN = 10_000
MOST_DATES = 100_000  # of folders: 25 MB
MOST_NOT_FOUND = 10_000  # stale handles of NFS clients: 1 MB
_new_tuple = tuple.__new__
NOTHING_KNOWN: Mapping[int, Node] = MappingProxyType({})


class _Listed(NamedTuple):
    ino: int
    mode: int


class _Plan(NamedTuple):
    """What a merged folder is read from: the library's folders `inos`, each with its `folder_state`, and the `origins`
    below it."""

    ino: int
    name: bytes
    place: tuple[bytes, ...]  # the keys of its path's names
    inos: tuple[int, ...]
    origins: tuple[Origin, ...]
    states: tuple[tuple[int, ...], ...]


@dataclass(eq=False)
class _Folder:
    plan: _Plan
    counter: int  # the library's change counter up to which it is current
    entries: dict[bytes, Entry]
    names: list[bytes]  # as shown, sorted …
    keys: list[bytes]  # … and those of the entries in the same order …
    numbers: list[int]  # … with the numbers that they are given out by
    read_at: float  # monotonic

    @property
    def is_large(self) -> bool:
        return len(self.names) > LARGE


class _Budget:
    """Limits the total number of names in cached folders."""

    def __init__(self) -> None:
        self._total = 0
        self._names: OrderedDict[int, int] = OrderedDict()  # by ino

    def release(self, ino: int) -> None:
        self._total -= self._names.pop(ino, 0)

    def take(self, ino: int, names: int, most_names: int) -> Iterator[int]:
        """Count a folder; yields the oldest others, which must be forgotten for it."""
        self._names[ino] = names
        self._total += names
        while self._total > most_names and (oldest := next(iter(self._names))) != ino:
            self.release(oldest)
            yield oldest


class MergedTree:
    """The `Names` of a read-only mount; `prepare` may be awaited before a folder is asked for."""

    def __init__(self, reader: Reader, paths: Sequence[MergedPath], clock: Clock) -> None:
        self._reader = reader
        self._paths = paths
        self._clock = clock
        self._shown = Origins(reader, paths, clock)
        self._places: dict[int, tuple[int, bytes]] = {}  # what was given out: ino -> (ino of the folder, key)
        self._folders: dict[int, _Folder] = {}
        self._large, self._small = _Budget(), _Budget()
        self._chosen = BoundedMap[int, int](MOST_CHOSEN)
        self._dates = BoundedMap[int, tuple[int, int]](MOST_DATES)  # ino -> hash of what it unites, mtime_ns shown
        self._leading: dict[int, builtins.list[bytes]] = {}  # renewed by `_origins`, which runs after each change
        self._open: dict[int, int] = {}  # ino -> the inode of the library that programs are reading as it
        self.superseded: set[int] = set()  # of those, the ones whose name leads to another home's file
        self._last_opened: dict[int, int] = {}  # the number of a path -> that of its newest open file
        self._preparing: dict[int, asyncio.Task[None]] = {}
        self._thread = ThreadPoolExecutor(1, "merged-names")
        self._thread.submit(reader.change_counter)  # opens the database now: later another file may stand there
        self._not_found = BoundedMap[int, int](MOST_NOT_FOUND)  # ino -> the change counter when its search failed
        self._forgotten = BoundedMap[int, tuple[int, bytes]](MOST_NOT_FOUND)  # the latest places: they spare a search
        self._large_rereads = 0

    def close(self) -> None:
        """End the thread that prepares folders."""
        self._thread.shutdown(cancel_futures=True)

    # ------------------------------------------------------------ what a mount asks

    def change_counter(self) -> int:
        """Also grows when a grant ends, and when a large folder catches up: the folders in it were made of its old
        entries."""
        return self._reader.change_counter() + self._shown.ends_passed() + self._large_rereads

    def trouble(self) -> str:
        """Why the whole folder is refused, with the remedy; else ""."""
        try:
            self._plan(ROOT_INO)
        except CollectiveError as error:
            return "; ".join(filter(None, [error.message, error.hint]))
        return ""

    def root(self) -> Node:
        return self.get(ROOT_INO)

    def get(self, ino: int) -> Node:
        """Raises: NotFound, Refused."""
        if ino == ROOT_INO:
            return self._folder_node(ROOT_INO, [origin.ino for origin in self._origins() if not origin.names])
        if ino in self._open and self._open[ino] not in self._sources(ino):
            return _file_node(ino, self._reader.tree.get(self._open[ino]))
        return self._node(ino, self._entry_of(ino))

    def lookup(self, parent_ino: int, name: bytes) -> Node:
        """Whatever the case and Unicode form of the name: a media server keeps the spelling that it knows."""
        key = name_key(name)
        entry = self._entry(parent_ino, key)
        try:
            return self._looked_up(parent_ino, key, entry)
        except NotFound:
            return self._looked_up(parent_ino, key, self._replacement(parent_ino, key, entry))

    def _replacement(self, parent_ino: int, key: bytes, gone: Entry) -> Entry:
        """The file that was renamed over an entry since its folder was read. Raises: NotFound."""
        folder = self._folder(parent_ino)
        if folder.entries.get(key) != gone:  # it was read again
            return self._entry(parent_ino, key)
        for source in folder.plan.inos:
            with suppress(NotFound, Refused):  # Refused: READ was revoked since the folder was read
                node = self._reader.tree.lookup(source, gone.name)
                if stat.S_IFMT(node.mode) == gone.kind:
                    entry = folder.entries[key] = gone._replace(size_bytes=node.size_bytes, inos=(node.ino,))
                    return entry
        raise NotFound("there is no such file any more")

    def _looked_up(self, parent_ino: int, key: bytes, entry: Entry) -> Node:
        ino = self._free_number(_number(parent_ino, key), entry)
        self._places[ino] = parent_ino, key
        return self._node(ino, entry)

    def parent(self, ino: int) -> int:
        return self._place(ino)[0] if ino != ROOT_INO else ROOT_INO

    def place_of(self, ino: int) -> tuple[int, bytes] | None:
        place = self._places.get(ino)
        return place and (place[0], self._entry(*place).name)

    def list(self, ino: int, after: bytes = b"", limit: int = 1000) -> Sequence[tuple[bytes, Node]]:
        folder = self._folder(ino)
        start = bisect_right(folder.names, after) if after else 0
        found: list[tuple[bytes, Node]] = []
        while len(found) < limit and start < len(folder.names):
            numbers, entries = self._page(folder, start, limit - len(found))
            start += len(entries)
            files = [entry.inos[0] for entry in entries if entry.kind != stat.S_IFDIR]
            folders = [one for entry in entries if entry.kind == stat.S_IFDIR for one in entry.inos if one]
            known = self._reader.tree.get_many(files + folders)
            for number, entry in zip(numbers, entries, strict=True):
                first = known.get(entry.inos[0]) if entry.kind != stat.S_IFDIR else None
                if first is not None and number not in self._open:
                    found.append((entry.name, _file_node(number, first)))
                    continue
                try:
                    found.append((entry.name, self._node(number, entry, known)))
                except NotFound:  # replaced or removed since
                    with suppress(NotFound):
                        found.append((entry.name, self.lookup(ino, entry.name)))
        return found

    def list_names(self, ino: int, after: bytes, limit: int) -> Sequence[tuple[bytes, _Listed]]:
        """As `list`, without a look at the attributes."""
        folder = self._folder(ino)
        numbers, entries = self._page(folder, bisect_right(folder.names, after), limit)
        return [(entry.name, _Listed(number, entry.kind)) for number, entry in zip(numbers, entries, strict=True)]

    def content(self, node: Node) -> Inline | VersionReference:
        return self._reader.tree.content(self._source(node))

    def _source(self, node: Node) -> Node:
        """The library's file behind this one: the open one, else the chosen one, else the first."""
        if node.ino in self._open:
            return self._reader.tree.get(self._open[node.ino])
        inos = self._entry_of(node.ino).inos
        if (chosen := self._chosen.get(node.ino, 0)) in inos[1:]:
            with suppress(NotFound):
                if (source := self._reader.tree.get(chosen)).size_bytes == node.size_bytes:
                    return source
        return self._reader.tree.get(inos[0])

    def opened(self, node: Node) -> None:
        """The first program opens a file. Raises: NotFound, Refused."""
        source = self._source(node)
        if source.size_bytes != node.size_bytes:
            raise NotFound("another file has the name")  # the kernel would read it with the size of `node`
        self._last_opened[_number(*self._place(node.ino))] = node.ino
        self._open[node.ino] = source.ino

    def closed(self, ino: int) -> None:
        """The last program has closed a file."""
        if self._open.pop(ino, None) and self._last_opened.get(number := _number(*self._place(ino))) == ino:
            del self._last_opened[number]
        self.superseded.discard(ino)

    def open_as(self, ino: int) -> int | None:
        """The inode of the library that programs are reading as this file."""
        return self._open.get(ino)

    def xattrs(self, ino: int) -> Mapping[bytes, bytes]:
        if ino == ROOT_INO:
            return {}
        inos = [one for one in self._entry_of(ino).inos if one]
        return self._reader.tree.xattrs(inos[0]) if inos else {}

    # ------------------------------------------------------------ files that several homes have

    def versions(self, ino: int) -> dict[int, VersionReference]:
        """The contents that this file may be read from, by their inos in the library; empty if there is no choice."""
        inos = self._entry_of(ino).inos
        nodes = self._reader.tree.get_many(inos) if len(inos) > 1 else {}
        size_bytes = nodes[inos[0]].size_bytes if inos[0] in nodes else 0
        found: dict[int, VersionReference] = {}
        for one in inos:
            if one in nodes and stat.S_ISREG(nodes[one].mode) and nodes[one].size_bytes == size_bytes:
                content = self._reader.tree.content(nodes[one])
                if isinstance(content, VersionReference):
                    found[one] = content
        return found if len(found) > 1 else {}

    def library_paths(self, names: Sequence[bytes]) -> Sequence[bytes]:
        """Where the library has what is shown at a path. Raises: NotFound, Refused."""
        node, tree = self.root(), self._reader.tree
        for name in names:
            node = self.lookup(node.ino, name)
        plan = self._plan(node.ino) if node.is_directory else None
        inos = (*plan.inos, *(origin.ino for origin in plan.origins)) if plan else self._sources(node.ino)
        return [
            tree.path_of(self._reader.store(one.store_id), one.number) for one in map(tree.get, inos) if one.store_id
        ]

    def chosen(self, ino: int) -> int | None:
        """The inode of the library from which this file was read last."""
        return self._chosen.get(ino)

    def choose(self, ino: int, chosen: int) -> None:
        """Read this file from the library's inode `chosen` from now on; under a new number, while another is open.
        Raises: NotFound, Refused."""
        if self._open.get(ino, chosen) != chosen:
            self.superseded.add(ino)
            place = self._place(ino)
            self._chosen[self._free_number(_number(*place), self._entry(*place))] = chosen
        self._chosen[ino] = chosen

    # ------------------------------------------------------------ folders

    async def prepare(self, ino: int, name: bytes = b"") -> None:
        """Merge the names of a folder, and of large ones above it, in a thread if they are outdated; never raises.
        `name`: the only one that will be looked up."""
        above = ino
        while above in self._places:
            above, key = self._places[above]
            if above in self._folders and self._folders[above].is_large:
                # the key may differ from the spelling of a folder that has come back, so that takes a whole reread
                await self.prepare(above, key if key in self._folders[above].entries else b"")
                break
        known = self._folders.get(ino)
        if known is not None and (known.counter == self.change_counter() or self._can_defer(known, name)):
            return
        task = self._preparing.get(ino)
        if task is None:  # a separate task: a waiter may be cancelled
            task = self._preparing[ino] = asyncio.create_task(self._prepare(ino))
            task.add_done_callback(lambda task: self._preparing.pop(ino, None))
        await asyncio.wait({task})

    def _can_defer(self, folder: _Folder, name: bytes) -> bool:
        """Whether a large folder was read lately and this name stands for the same inodes as then, or is still missing.
        Only a reread finds a new one in another spelling, or a film's new version."""
        is_recent = self._clock.monotonic() - folder.read_at < REREAD_SECONDS
        if not (name and folder.is_large and is_recent) or is_film(folder.plan.name, name):
            return False
        key, tree = name_key(name), self._reader.tree
        entry = folder.entries.get(key) or Entry(name, 0, 0, ())
        with suppress(CollectiveError):
            plan = self._plan(folder.plan.ino)
            if plan == folder.plan or plan._replace(states=folder.plan.states) != folder.plan:
                return False  # nothing to reread, or a DataStore came or went
            for source in plan.inos:
                with suppress(NotFound):
                    if tree.lookup(source, entry.name).ino not in entry.inos:
                        return False
            places = map(tree.place_of, set(entry.inos) - {0, *(origin.ino for origin in plan.origins)})
            return all(place and place[0] in plan.inos and name_key(place[1]) == key for place in places)
        return False

    def lists_quickly(self, ino: int) -> bool:
        """Whether a folder is prepared, or too small to need that; never raises."""
        if ino in self._folders:
            return True
        try:
            sources = [one for one in self._sources(ino) if one]
            most = LARGE // max(len(sources), 1)
            return all(len(self._reader.tree.list(one, limit=most)) < most for one in sources)
        except CollectiveError:  # it is gone, or its key has not come
            return False

    async def _prepare(self, ino: int) -> None:
        with suppress(CollectiveError):
            if ino != ROOT_INO and ino not in self._places:
                await self._find(ino)
            counter = self.change_counter()
            known, plan = self._folders.get(ino), self._plan(ino)
            if known is None or not self._is_current(known, plan, counter):
                reading = partial(self._read, plan, counter, pauses=True)
                self._cache(ino, await asyncio.get_running_loop().run_in_executor(self._thread, reading))

    def _folder(self, ino: int) -> _Folder:
        """Raises: NotFound, Refused."""
        counter = self.change_counter()
        known = self._folders.get(ino)
        if known is not None and known.counter == counter:
            return known
        plan = self._plan(ino)
        if known is not None and (self._is_current(known, plan, counter) or known.is_large):
            return known
        return self._cache(ino, self._read(plan, counter))

    def _is_current(self, known: _Folder, plan: _Plan, counter: int) -> bool:
        """Whether a cached folder is still valid; if so, advances its counter. A small folder with several sources
        never is: merging depends on file sizes, which change without the folder's date."""
        if known.plan != plan or not (known.is_large or len(plan.inos) == 1):
            return False
        known.counter = counter
        return True

    def _cache(self, ino: int, folder: _Folder) -> _Folder:
        if (before := self._folders.get(ino)) is not None:
            self._forget(before, folder.entries)
            self._large_rereads += before.is_large
        self._large.release(ino)
        self._small.release(ino)
        self._folders[ino] = folder
        budget, most_names = (self._large, MOST_NAMES) if folder.is_large else (self._small, MOST_NAMES_OF_SMALL)
        for oldest in budget.take(ino, FOLDER_NAMES + len(folder.names), most_names):
            self._forget(self._folders.pop(oldest), {})
        return folder

    def _forget(self, folder: _Folder, staying: Mapping[bytes, Entry]) -> None:
        """Drop the places of a listing's files. Should the kernel still know one, it gets ESTALE and looks the name up
        again. It cannot do so for what programs hold: open files, and folders."""
        for key, ino in zip(folder.keys, folder.numbers, strict=True):
            stays = key in staying or ino in self._open or folder.entries[key].kind == stat.S_IFDIR
            if not stays and ino in self._places:
                self._forgotten[ino] = self._places.pop(ino)

    def _plan(self, ino: int) -> _Plan:
        """What a folder is made of now. Raises: NotFound, Refused."""
        if ino == ROOT_INO:
            return self._plan_of(ROOT_INO, b"", (), [origin.ino for origin in self._origins() if not origin.names])
        parent, key = self._place(ino)
        entry = self._entry(parent, key)
        if entry.kind != stat.S_IFDIR:
            raise NotFound("it is a file now")
        return self._plan_of(ino, entry.name, (*self._folder(parent).plan.place, key), entry.inos)

    def _plan_of(self, ino: int, name: bytes, place: tuple[bytes, ...], inos: Sequence[int]) -> _Plan:
        origins = self._origins()
        if not origins:
            paths = ", ".join(path_text(path) for path, _ in self._paths)
            raise Refused(f"no DataStore at {paths} can be read from here", "see them: collective datastore list")
        for origin in origins:
            if not origin.is_readable and place[: len(origin.names)] == tuple(map(name_key, origin.names)):
                raise Refused(
                    f"the newer key of {origin.owner.decode()}'s DataStore has not come yet", "it is on its way"
                )
        nodes = self._reader.tree.get_many([one for one in inos if one])
        present = tuple(one for one in inos if one in nodes)
        states = tuple(self._reader.tree.folder_state(nodes[one]) for one in present)
        below = tuple(
            origin
            for origin in origins
            if len(origin.names) > len(place) and tuple(map(name_key, origin.names[: len(place)])) == place
        )
        return _Plan(ino, name, place, present, below, states)

    def _read(self, plan: _Plan, counter: int, *, pauses: bool = False) -> _Folder:
        """Read and compare the names; with `pauses` in a thread beside the event loop's. Raises: CollectiveError."""
        ranks = {store.inode_prefix: (rank, short_owner(store)) for rank, store in enumerate(self._reader.datastores())}
        sources: list[tuple[int, bytes, Sequence[Listed]]] = []
        for ino in plan.inos:
            rank, owner = ranks[ino >> NUMBER_BITS]
            names = self._reader.tree.names(ino)
            sources.append((rank, owner, [one for one in names if not one[0].startswith(TRASH)]))
        for origin in plan.origins:
            rank, owner = ranks[origin.ino >> NUMBER_BITS]
            name, *deeper = origin.names[len(plan.place) :]
            sources.append((rank, owner, [(name, 0 if deeper else origin.ino, stat.S_IFDIR, 0)]))
        sources.sort(key=lambda source: source[0])
        slowly: Callable[[Sequence[Any]], Iterator[Any]] = _with_pauses if pauses else iter
        entries = merge_listings(plan.name, [(owner, slowly(names)) for _, owner, names in sources])
        order = sorted((entry.name, key) for key, entry in entries.items())
        numbers = [_number(plan.ino, key) for _, key in slowly(order)]
        shown, keys = [name for name, _ in order], [key for _, key in order]
        return _Folder(plan, counter, entries, shown, keys, numbers, self._clock.monotonic())

    def _origins(self) -> builtins.list[Origin]:
        found = self._shown.find()
        self._leading = _names_leading_to(found)
        return found

    # ------------------------------------------------------------ entries and their numbers

    def _place(self, ino: int) -> tuple[int, bytes]:
        place = self._places.get(ino)
        if place is None:
            raise NotFound("there is no such file any more")
        return place

    def _entry(self, parent: int, key: bytes) -> Entry:
        entry = self._folder(parent).entries.get(key)
        if entry is None:
            raise NotFound("there is no such file")
        return entry

    def _entry_of(self, ino: int) -> Entry:
        return self._entry(*self._place(ino))

    def _sources(self, ino: int) -> tuple[int, ...]:
        """The inodes of the library that stand at the path of this one; none while its folder awaits a key."""
        with suppress(NotFound, Refused):
            return self._entry_of(ino).inos
        return ()

    def _free_number(self, number: int, entry: Entry) -> int:
        """The number under which an entry is open, else its path's `number`, or a rehash of that if another open file
        has it."""
        last = self._last_opened.get(number, number)
        if self._open.get(last) in entry.inos and last not in self.superseded:
            return last
        while number in self._open and (self._open[number] not in entry.inos or number in self.superseded):
            number = _number(number, b"")
        return number

    def _page(self, folder: _Folder, start: int, count: int) -> tuple[Sequence[int], Sequence[Entry]]:
        """Numbers and entries of a folder, to be given out."""
        keys, numbers = folder.keys[start : start + count], folder.numbers[start : start + count]
        entries = [folder.entries[key] for key in keys]
        if not (self._open.keys().isdisjoint(numbers) and self._last_opened.keys().isdisjoint(numbers)):
            numbers = [*map(self._free_number, numbers, entries, strict=True)]
        self._places.update(zip(numbers, zip(repeat(folder.plan.ino), keys), strict=False))
        return numbers, entries

    def _node(self, ino: int, entry: Entry, known: Mapping[int, Node] = NOTHING_KNOWN) -> Node:
        """`known`: nodes that were read already. Raises: NotFound."""
        if entry.kind == stat.S_IFDIR:
            return self._folder_node(ino, entry.inos, known)
        first = known.get(entry.inos[0])
        if first is None:
            nodes = self._reader.tree.get_many(entry.inos)
            first = next((nodes[one] for one in entry.inos if one in nodes), None)
        if first is None:
            raise NotFound("there is no such file any more")
        if (opened := self._open.get(ino, first.ino)) != first.ino:  # in a large folder their sizes may differ by now
            first = first._replace(size_bytes=self._reader.tree.get_many([opened]).get(opened, first).size_bytes)
        return _file_node(ino, first)

    def _folder_node(self, ino: int, inos: Sequence[int], known: Mapping[int, Node] = NOTHING_KNOWN) -> Node:
        """The first one's attributes with the latest dates. Scanners skip a folder with the same date as before, so a
        change that does not advance it is dated now. A link count of 1 says that subfolders are not counted."""
        nodes = known or self._reader.tree.get_many([one for one in inos if one])
        folders = [nodes[one] for one in inos if one in nodes] or [self._reader.tree.root()]
        latest, ctime_ns = max(one.mtime_ns for one in folders), max(one.ctime_ns for one in folders)
        state = hash((*self._leading.get(ino, ()), *[(one.ino, one.mtime_ns) for one in folders]))
        state_before, date = self._dates.get(ino, (state, latest))
        if state != state_before:
            now = int(self._clock.wall() * 1e9)
            date = latest if date < latest <= now else now
        self._dates[ino] = state, date
        ctime_ns = ctime_ns if date == latest else max(ctime_ns, date)
        return folders[0]._replace(ino=ino, link_count=1, mtime_ns=date, ctime_ns=ctime_ns)

    # ------------------------------------------------------------ numbers from before a restart

    async def _find(self, ino: int) -> None:
        """Search the whole tree, once, for a number that an NFS server knows from an earlier mount."""
        if ino in self._forgotten:
            self._places[ino] = self._forgotten.pop(ino)
            return
        counter = self.change_counter()
        if self._not_found.get(ino) == counter:
            return
        places = await asyncio.get_running_loop().run_in_executor(self._thread, self._walk, ino)
        if places is None:
            self._not_found[ino] = counter
        else:
            self._places.update(places)

    def _walk(self, wanted: int) -> dict[int, tuple[int, bytes]] | None:
        """The places of an inode and the folders above it. In a thread."""
        above: dict[int, tuple[int, bytes]] = {}
        waiting = [(ROOT_INO, self._plan(ROOT_INO))]
        while waiting:
            parent, plan = waiting.pop()
            with suppress(CollectiveError):
                folder = self._read(plan, 0)
                for key, ino in zip(folder.keys, folder.numbers, strict=True):
                    entry = folder.entries[key]
                    if ino == wanted:
                        places = {ino: (parent, key)}
                        while parent != ROOT_INO:
                            places[parent] = above[parent]
                            parent = above[parent][0]
                        return places
                    if entry.kind == stat.S_IFDIR and len(plan.place) < MAX_DEPTH:
                        above[ino] = parent, key
                        waiting.append((ino, self._plan_of(ino, entry.name, (*plan.place, key), entry.inos)))
        return None


def _file_node(ino: int, first: Node) -> Node:
    """The node under another ino, with a link count of 1. Five times as fast as `_replace`, for large folders."""
    return _new_tuple(Node, (ino, *first[1:8], 1, *first[9:]))


def _names_leading_to(origins: Sequence[Origin]) -> dict[int, list[bytes]]:
    """By the number of the folder that has them."""
    found: dict[int, list[bytes]] = {}
    for origin in origins:
        ino = ROOT_INO
        for name in origin.names:
            found.setdefault(ino, []).append(name)
            ino = _number(ino, name_key(name))
    return found


def _number(parent: int, key: bytes) -> int:
    digest = blake3(b"collective merged inode\0" + parent.to_bytes(8, "big") + key).digest(8)
    return max(int.from_bytes(digest, "big") >> (64 - INO_BITS), ROOT_INO + 1)


def _with_pauses[T](names: Sequence[T]) -> Iterator[T]:
    """Release the GIL now and then. Busy threads take turns of 5 ms, and a film's next block would wait for many."""
    for start in range(0, len(names), NAMES_PER_TURN):
        if start:
            time.sleep(PAUSE_SECONDS)
        yield from names[start : start + NAMES_PER_TURN]
