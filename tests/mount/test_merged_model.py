"""Three homes change their DataStores at random while programs use carol's merged mount.

The oracle applies the table in docs/guide/merged.md to what carol's database holds, and remembers nothing. Each story
uses a random subset of the steps (swarm testing), and limits at which folders are large or forgotten.
"""

import asyncio
import os
import stat
import unicodedata
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from unittest.mock import Mock

import kernel_listing
import pytest
from support.catalogs import commit_path, operation_id, put
from support.seeds import seeds
from test_merged import COMPOSED, DECOMPOSED, Homes
from test_merged import homes as homes

from collective.catalog import Catalog, Node, datastores, located, maintenance
from collective.catalog.rights import revoke
from collective.catalog.state.stores import note_change, note_joined
from collective.core.errors import CollectiveError, NotFound, Refused
from collective.mount.files.file_system import FileSystem
from collective.mount.files.kernel_cache import KernelCache
from collective.mount.files.open_files import OpenFiles
from collective.mount.library_interface import Preparation
from collective.mount.merged import tree as merged
from collective.mount.merged.nearest import NearestVersion
from collective.wire import control_pb2, feed_pb2

EVERYBODY = "*@media.collective"
STEPS = 80
Keys = tuple[str, ...]  # a path without case and Unicode form


def key_of(name: bytes) -> str:
    return unicodedata.normalize("NFC", name.decode()).lower()


@dataclass
class Expected:
    name: bytes
    files: list[Node] = field(default_factory=list)  # of which one is read; none: a folder
    is_version: bool = False
    spellings: set[tuple[bytes, int]] = field(default_factory=set)  # name and ino of the folders that it unites


def oracle(home: Catalog) -> dict[Keys, Expected]:
    library, shown = home.reader.tree, {(): Expected(b"")}
    versions: dict[tuple[Keys, int], Expected] = {}

    def add(above: Keys, name: bytes, node: Node, deeper: list[bytes]) -> None:
        path = (*above, key_of(name))
        first = shown.setdefault(path, Expected(name, [] if node.is_directory else [node]))
        if node.is_directory and not first.files:
            first.spellings.add((name, node.ino))
            if deeper:
                add(path, deeper[0], node, deeper[1:])
            else:
                add_children(path, node.ino)
        elif first.files and stat.S_IFMT(node.mode) == stat.S_IFMT(first.files[0].mode):
            if node.size_bytes == first.files[0].size_bytes:
                first.files.append(node)
            elif path[-2:] == ("up", "up.mkv"):
                if (path, node.size_bytes) not in versions:
                    stem = b"Up - " + node.owner.split(".")[0].encode()
                    names = [stem + b".mkv", *(b"%b %d.mkv" % (stem, number) for number in range(2, 9))]
                    name = next(name for name in names if (*above, key_of(name)) not in shown)
                    versions[path, node.size_bytes] = shown[*above, key_of(name)] = Expected(name, [], is_version=True)
                versions[path, node.size_bytes].files.append(node)

    def add_children(path: Keys, folder: int) -> None:
        seen = set()
        for name, ino, mode, size_bytes in library.names(folder):
            if stat.S_ISDIR(mode) or (key_of(name), size_bytes) not in seen:
                add(path, name, library.get(ino), [])
            if not stat.S_ISDIR(mode):
                seen.add((key_of(name), size_bytes))

    for store in sorted(home.reader.datastores(), key=lambda store: store.owner != home.own_domain):
        _, top, *below = store.path.split(b"/")
        if top == b"media" and store.readable:
            if below:
                add((), below[0], library.get(located(store, 1)), below[1:])
            else:
                add_children((), located(store, 1))
    return shown


class Owners:
    """What the homes do; much of it is refused."""

    def __init__(self, homes: Homes, dice: Random) -> None:
        self.homes, self.dice = homes, dice
        self.folders = [b"Up", *dice.sample([b"up", b"a", COMPOSED, DECOMPOSED], dice.randint(0, 2))]
        self.names = [b"Up.mkv", *dice.sample([b"Up", b"a", b"A", b"b"], dice.randint(0, 3))]
        self.offline: set[str] = set()
        steps = [self.replace, self.rename, self.remove, self.link, self.nest, self.move_datastore]
        steps += [self.revoke, self.grant, self.switch]
        save = self.put if merged.LARGE > STEPS else self.replace  # a large folder is not compared again for sizes
        self.steps = [save, save, *(step for step in steps for _ in range(dice.choice([0, 1, 2])))]

    def step(self) -> None:
        federation, carol = self.homes.federation, self.homes.carol
        step, home, path = self.dice.choice(self.steps), self.dice.choice([*federation.catalogs.values()]), self.path()
        with suppress(CollectiveError):
            step(home, path)
            print(home.own_domain, step.__name__, path)
        maintenance.maintain(home.writer, federation.clock.wall())
        if home is not carol and home.own_domain not in self.offline:
            federation.pull(home, carol)
            maintenance.maintain(carol.writer, federation.clock.wall())

    def path(self) -> bytes:
        folders = self.dice.choices(self.folders, k=self.dice.choice([0, 1, 1, 2]))
        return b"/".join([b"/media", *folders, self.dice.choice(self.names)])

    def put(self, home: Catalog, path: bytes) -> None:
        put(home, path, self.dice.choice([b"same", self.dice.randbytes(4), self.dice.randbytes(5)]))

    def replace(self, home: Catalog, path: bytes) -> None:
        self.put(home, path + b".part")
        self.commit(home, control_pb2.MovePath(source=path + b".part", destination=path))

    def rename(self, home: Catalog, path: bytes) -> None:
        self.commit(home, control_pb2.MovePath(source=self.or_its_folder(path), destination=self.path()))

    def remove(self, home: Catalog, path: bytes) -> None:
        self.commit(home, control_pb2.RemovePath(path=self.or_its_folder(path), recursive=True))

    def link(self, home: Catalog, path: bytes) -> None:
        file = home.reader.tree.resolve(path, home.own_domain)
        link = feed_pb2.Link(inode=file.number, parent=1, name=self.dice.choice(self.names))
        home.writer.append_store(file.store_id, operations=[feed_pb2.TreeOperation(id=operation_id(), link=link)])

    def nest(self, home: Catalog, path: bytes) -> None:
        request = control_pb2.CreateDataStoreRequest(path=os.path.dirname(path), may_move_others=True)
        datastores.configure_datastore(home.writer, request)

    def move_datastore(self, home: Catalog, path: bytes) -> None:
        if home is not self.homes.carol:
            old = self.dice.choice(sorted(store.path for store in home.reader.own_datastores()))
            new = self.dice.choice([b"/away", b"/media", os.path.dirname(path)])
            datastores.grant(home.writer, new, [feed_pb2.READ], EVERYBODY)
            datastores.rename_datastore(home.writer, old, new, may_move=True)

    def revoke(self, home: Catalog, path: bytes) -> None:
        revoke(home.writer, b"/media", [feed_pb2.READ], EVERYBODY, now=home.writer.clock.wall())

    def grant(self, home: Catalog, path: bytes) -> None:
        datastores.grant(home.writer, b"/media", [feed_pb2.READ], EVERYBODY)

    def switch(self, home: Catalog, path: bytes) -> None:
        self.offline ^= {home.own_domain}

    def or_its_folder(self, path: bytes) -> bytes:
        return self.dice.choice([path, os.path.dirname(path)])

    def commit(self, home: Catalog, request: control_pb2.MovePath | control_pb2.RemovePath) -> None:
        commit_path(home, operation_id(), request, f"client@{home.own_domain}")


@dataclass
class OpenFile:
    handle: int
    ino: int
    path: Keys
    source: int  # its inode in the library
    content: bytes


class Programs:
    """Sends the kernel's requests, and compares the answers with the oracle."""

    def __init__(self, homes: Homes, dice: Random) -> None:
        self.homes, self.dice, self.library = homes, dice, homes.carol.reader.tree
        self.expected = oracle(homes.carol)
        self.numbers: dict[Keys, int] = {}
        self.held: set[str] = set()  # the keys of all that was ever a folder, or open
        self.mount()
        steps = [self.open, self.open, self.close, self.read, self.list_on, self.stat_cached, self.list_cached]
        steps += [self.forget, self.await_key]
        self.steps = [self.scan, *(step for step in steps for _ in range(dice.choice([0, 1, 3])))]
        self.steps += [self.remount] * dice.choice([0, 0, 1])

    def mount(self) -> None:
        homes, clock = self.homes, self.homes.federation.clock
        homes.tree.close()
        tree = self.tree = homes.tree = merged.MergedTree(homes.carol.reader, [merged.MergedPath(b"/media")], clock)
        choose = NearestVersion(tree, Mock(), Mock(), Mock(), Mock()).choose  # contents are inline
        preparation = Preparation(tree.prepare, choose, tree.list_names, tree.opened, tree.closed, tree.lists_quickly)
        open_files = OpenFiles(tree, Mock(), None, preparation)
        self.files = FileSystem(tree, open_files, KernelCache(tree, 5), clock.wall, Mock())
        self.cached: dict[Keys, int] = {(): merged.ROOT_INO}  # by the kernel
        self.scanned: dict[Keys, tuple[list[bytes], int]] = {}  # a folder's names, and its date in seconds
        self.opened: list[OpenFile] = []
        self.listings: dict[Keys, tuple[int, int, set[bytes]]] = {}  # handle, position, and the names that must come

    def library_changed(self) -> None:
        before, self.expected = self.expected, oracle(self.homes.carol)
        for path in before.keys() & self.expected.keys():
            old, new = before[path], self.expected[path]
            names = {name for name, _ in new.spellings - old.spellings}
            if new.files and new.files[0].ino not in [file.ino for file in old.files]:
                names.add(new.name)
            if names - {old.name}:
                self.homes.federation.clock.advance(merged.REREAD_SECONDS)  # another spelling may take so long to show
        self.held.update(*self.folders())
        for path, (_, _, owed) in list(self.listings.items()):
            owed.intersection_update(self.names_in(path))
            if path not in self.folders():
                self.files.listings.releasedir(self.listings.pop(path)[0])

    def folders(self) -> list[Keys]:
        return sorted(path for path, one in self.expected.items() if not one.files)

    def names_in(self, folder: Keys) -> list[bytes]:
        return sorted(one.name for path, one in self.expected.items() if path and path[:-1] == folder)

    async def resolve(self, path: Keys) -> Node:
        node = self.files.getattr(merged.ROOT_INO)
        for depth, key in enumerate(path, start=1):
            known = self.tree._folders.get(node.ino)
            is_new = known is not None and key.encode() not in known.entries  # then only its own spelling shows at once
            await self.tree.prepare(node.ino, self.expected[path[:depth]].name if is_new else key.encode())
            node = self.files.lookup(node.ino, key.encode())
        if not any(path[: len(one.path)] == one.path for one in self.opened):
            assert self.numbers.setdefault(path, node.ino) == node.ino
            self.cached[path] = node.ino
        return node

    async def listdir(self, ino: int) -> dict[bytes, Node]:
        await self.tree.prepare(ino)
        handle = self.files.opendir(ino)
        entries = self.files.listings.readdir(handle, 2)
        alone = self.files.listings.readdir(handle, 2, names_alone=True)
        assert [one.ino for *_, one in alone] == [one.ino for *_, one in entries]
        self.files.listings.releasedir(handle)
        repeated = kernel_listing.listed(self.files, ino, 100)[2:]
        assert [one[:2] for one in repeated] == [(name, node.ino) for _, name, node in entries]
        return {name: node for _, name, node in entries}

    async def scan(self) -> None:
        inos = []
        for folder in self.folders():
            node = await self.resolve(folder)
            listed = await self.listdir(node.ino)
            assert [*listed] == self.names_in(folder), folder
            assert node.link_count in (1, 2 + sum(one.is_directory for one in listed.values()))
            names = [name for name in listed if not self.expected[*folder, key_of(name)].is_version]
            if node.ino == self.numbers.get(folder):
                names_before, date_before = self.scanned.get(folder, (names, 0))
                self.scanned[folder] = names, node.mtime_ns // 10**9
                assert names == names_before or self.scanned[folder][1] != date_before, folder
            for name, child in listed.items():
                path = (*folder, key_of(name))
                files = self.expected[path].files
                assert child == await self.resolve(path) == self.files.getattr(child.ino)
                assert child.is_directory == (not files)
                assert not files or (child.size_bytes, child.mtime_ns) == (files[0].size_bytes, files[0].mtime_ns)
                same = [one.ino for one in self.opened if one.path == path and one.source in [f.ino for f in files]]
                assert not same or child.ino in same or node.ino != self.tree.parent(same[0])
                inos.append(child.ino)
        assert len(inos) == len(set(inos))

    async def stat_cached(self) -> None:
        """As the mount does itself after each change, without preparing folders."""
        for ino in self.cached.values():
            with suppress(NotFound, Refused):
                self.files.getattr(ino)

    async def list_cached(self) -> None:
        """A working directory, or a handle of an NFS client."""
        busy = [one.path for one in self.opened]
        path = self.dice.choice([path for path in self.folders() if path in self.cached and path not in busy])
        assert [*await self.listdir(self.cached[path])] == self.names_in(path), path

    async def list_on(self) -> None:
        listings, path = self.files.listings, self.dice.choice([*self.listings] or self.folders())
        if path not in self.listings:
            await self.tree.prepare(ino := (await self.resolve(path)).ino)
            self.listings[path] = self.files.opendir(ino), 2, set(self.names_in(path))
        handle, position, owed = self.listings.pop(path)
        if entries := listings.readdir(handle, position)[:1]:
            listings.note_listed(handle, position, entries)
            self.listings[path] = handle, entries[0][0], owed - {entries[0][1]}
        else:
            assert not owed, path
            listings.releasedir(handle)

    async def open(self) -> None:
        if paths := sorted(self.expected.keys() - self.folders()):
            path = self.dice.choice(paths)
            ino, sources = (await self.resolve(path)).ino, [file.ino for file in self.expected[path].files]
            if self.tree.open_as(ino) is None:
                self.tree.choose(ino, self.dice.choice(sources))  # the home that answers first
            handle = (await self.files.open(ino, os.O_RDONLY)).handle
            assert self.tree.open_as(ino) in sources
            self.held.add(path[-1])
            self.opened.append(OpenFile(handle, ino, path, self.tree.open_as(ino), b""))
            await self.read()

    async def read(self) -> None:
        for one in self.opened:
            try:
                with suppress(NotFound):
                    one.content = self.library.content(self.library.get(one.source)).data
            except Refused:  # the key of this very file is missing
                continue
            assert await self.files.read(one.handle, 0, 100) == one.content
            self.files.getattr(one.ino)
            await asyncio.sleep(0)  # a greater size is withheld until a task has dropped the kernel's pages
            assert self.files.getattr(one.ino).size_bytes == len(one.content)

    async def close(self) -> None:
        if self.opened:
            self.files.release(self.opened.pop(self.dice.randrange(len(self.opened))).handle)

    async def forget(self) -> None:
        self.files.forgotten(self.cached.values())
        self.cached = {(): merged.ROOT_INO}

    async def remount(self) -> None:
        cached = {path: ino for path, ino in self.cached.items() if path in self.expected}
        self.mount()
        for path, ino in cached.items():
            await self.tree.prepare(ino)
            assert self.files.lookup(ino, b".").is_directory == (not self.expected[path].files)

    def check_memory(self) -> None:
        """Only folders, and files that were open, are remembered beyond the listings that have them."""
        tree = self.tree
        assert not any((tree._open, tree._last_opened, tree.superseded, tree._preparing))
        assert tree._folders.keys() == {*tree._large._names, *tree._small._names}
        for parent, key in tree._places.values():
            assert key.decode() in self.held or key in tree._folders[parent].entries

    async def await_key(self) -> None:
        """While bob's newer key is on its way no listing is shorter, and other homes' films play on."""
        database, feed_id = self.homes.carol.database, self.homes.bob.reader.own_datastores()[0].feed_id
        keys = database.rows("SELECT name, feed_id, key FROM keys WHERE feed_id = ?", feed_id)
        with database.change() as connection:
            connection.execute("DELETE FROM keys WHERE feed_id = ?", (feed_id,))
            note_joined(database)
            note_change(database)
        await self.read()
        with suppress(Refused):
            await self.list_cached()
        with database.change() as connection:
            connection.executemany("INSERT INTO keys VALUES (?, ?, ?)", keys)
            note_joined(database)
            note_change(database)


@pytest.mark.parametrize("seed", seeds(2, 4, more=[315, 345, 485]))
async def test_a_merged_mount_shows_what_the_guide_says(
    homes: Homes, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    dice = Random(seed)
    monkeypatch.setattr(merged, "LARGE", dice.choice([1, 2, merged.LARGE]))
    monkeypatch.setattr(merged, "MOST_NAMES_OF_SMALL", dice.choice([25, merged.MOST_NAMES_OF_SMALL]))
    owners, programs = Owners(homes, dice), Programs(homes, dice)
    for _ in range(STEPS):
        homes.federation.clock.advance(1)
        if dice.random() < 0.5:
            owners.step()
            programs.library_changed()
            await programs.read()
        else:
            step = dice.choice(programs.steps)
            print(step.__name__)
            await step()
    while programs.opened:
        await programs.close()
    await programs.scan()
    programs.check_memory()
    programs.tree.close()
