"""Random file commands over three names, against a model of the tree and of all that it held.

Each seed enables a subset of the commands (swarm testing). Every content has a size of its own, which stands for it.
"""

import stat
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from random import Random
from unittest.mock import patch

import pytest
from support.catalogs import TestFederation, check_copies, commit_path, operation_id

from collective.catalog import Inline, datastores
from collective.catalog.models import folder_entries
from collective.catalog.queries.past_names import PastNames
from collective.catalog.queries.past_tree import PastTree
from collective.catalog.queries.space_used import small_earlier_bytes
from collective.catalog.requests.planners import PathChange
from collective.catalog.requests.removed import list_removed
from collective.catalog.requests.versions import list_versions
from collective.catalog.retention import release
from collective.catalog.retention.running_time import DAY_SECONDS, note_running
from collective.core.errors import Conflict, NotFound, Refused
from collective.transfer.api.listing import Tree, walk
from collective.wire import control_pb2, feed_pb2

FILE, FOLDER, LINK = stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK
Shape = dict[str, tuple[int, int]]  # (kind, size) by path; "ab" is /m/a/b


def address(path: str) -> bytes:
    return "/".join(["/m", *path]).encode()


def path_of(address: bytes) -> str:
    return address[2:].decode().replace("/", "")


@dataclass(eq=False)
class Inode:
    kind: int
    size: int = 0
    names: dict[str, Inode] = field(default_factory=dict)
    gone: list[tuple[str, Inode]] = field(default_factory=list)  # lost their last name here, the oldest first
    earlier: list[tuple[int, int]] = field(default_factory=list)  # (when it ended, size) of each kept content
    overwritten_ns: float = 0

    def below(self, path: str = "", *, gone: bool = False) -> Iterator[tuple[str, Inode]]:
        yield path, self
        for name, child in [*sorted(self.names.items()), *(self.gone if gone else ())]:
            yield from child.below(path + name, gone=gone)


class Model:
    def __init__(self, federation: TestFederation, seed: int) -> None:
        self.federation, self.catalog, self.random = federation, federation.catalogs["alice"], Random(seed)
        self.store = datastores.create_datastore(self.catalog.writer, b"/m", 0, 0, {})
        self.root, self.ticks = Inode(FOLDER), count(1)
        self.letters, self.depth = self.random.choice([("ab", 1), ("ab", 2), ("ab", 3), ("abc", 2)])
        self.pasts: list[tuple[int, Shape, dict[str, Inode]]] = []  # by time
        self.running: dict[int, PastTree] = {}  # by time: read before later commands, as by a long `get`
        self.has_links = False
        self.released_ns = 0.0

    @property
    def tree(self) -> dict[str, Inode]:
        return dict(self.root.below())

    def expected(self) -> Shape:
        return {path: (one.kind, one.size) for path, one in self.tree.items() if path}

    def shown(self, tree: Tree | None = None) -> Shape:
        tree = tree or self.catalog.reader.tree
        nodes = dict(walk(tree, b"/m", tree.resolve(b"/m"), recursive=True))
        for node in nodes.values():
            assert not stat.S_ISREG(node.mode) or tree.content(node) == Inline(b"x" * node.size_bytes)
        return {path_of(at): (stat.S_IFMT(node.mode), node.size_bytes) for at, node in nodes.items()}

    def any_path(self) -> str:
        return "".join(self.random.choices(self.letters, k=self.random.randint(1, self.depth)))

    def used_path(self) -> str:
        return self.random.choice([*self.expected()] or ["a"])

    def kind(self, path: str) -> int:
        return self.tree.get(path, Inode(0)).kind

    def is_reachable(self, path: str) -> bool:
        return all(self.kind(path[:depth]) in (0, FOLDER) for depth in range(len(path)))

    def run(self, request: PathChange, works: bool | None) -> bool:
        print(type(request).__name__, *(word for word in str(request).split() if "xx" not in word))
        try:
            commit_path(self.catalog, operation_id(), request, "")
        except Conflict, NotFound, Refused:
            if works:
                raise
            return False
        assert works is not False
        return True

    def give_name(self, path: str, inode: Inode) -> None:
        if path in self.tree:
            self.unlink(path)
        folder = self.root
        for name in path[:-1]:
            folder = folder.names.setdefault(name, Inode(FOLDER))
        folder.names[path[-1]] = inode

    def unlink(self, path: str) -> None:
        folder = self.tree[path[:-1]]
        if (inode := folder.names.pop(path[-1])) not in self.tree.values():
            folder.gone.append((path[-1], inode))
            inode.earlier.append((next(self.ticks), inode.size))

    def write(self, path: str, size: int) -> None:
        if file := self.tree.get(path):
            file.earlier.append((next(self.ticks), file.size))
            file.size, file.overwritten_ns = size, self.federation.clock.wall() * 1e9
        else:
            self.give_name(path, Inode(FILE, size))

    def versions(self, path: str) -> list[int]:
        files = {one for at, one in self.root.below(gone=True) if at == path and one.kind == FILE}
        return [size for _, size in sorted((each for one in files for each in one.earlier), reverse=True)]

    # ------------------------------------------------------------ commands

    def put(self, kind: int = FILE, path: str = "") -> None:
        path, size = path or self.any_path(), next(self.ticks)
        standing = self.catalog.reader.tree.find(address(path))
        request = control_pb2.PutFile(
            path=address(path),
            mode=kind | 0o644,
            content=feed_pb2.Content(size_bytes=size, inline=b"x" * size),
            symlink_target=b"x" * size,
            make_parents=True,
            expected_inode=standing.number if standing else 0,
        )
        if self.run(request, self.is_reachable(path) and self.kind(path) != FOLDER):
            if kind == self.kind(path) == FILE and [*self.tree.values()].count(self.tree[path]) == 1:
                self.write(path, size)
            else:
                self.give_name(path, Inode(kind, size))

    def save_by_rename(self) -> None:
        if self.kind(path := self.used_path()) == FILE:
            self.put(path="_")
            self.run(control_pb2.MovePath(source=address("_"), destination=address(path)), True)
            self.give_name(path, self.root.names.pop("_"))

    def symlink(self) -> None:
        self.put(LINK)

    def link(self) -> None:
        source, path = self.used_path(), self.any_path()
        if self.kind(source) == FILE and self.is_reachable(path) and not self.kind(path):
            self.run(control_pb2.PutFile(path=address(path), same_file=address(source), make_parents=True), True)
            self.give_name(path, self.tree[source])
            self.has_links = True

    def mkdir(self) -> None:
        path = self.any_path()
        if self.run(
            control_pb2.MakeDirectory(path=address(path)), self.kind(path[:-1]) == FOLDER and not self.kind(path)
        ):
            self.give_name(path, Inode(FOLDER))

    def both_ends(self) -> tuple[str, bytes, str, bool]:
        source, named = self.used_path(), self.any_path()
        path = named + source[-1] if self.kind(named) == FOLDER else named
        works = source in self.tree and self.kind(path[:-1]) == FOLDER and not path.startswith(source)
        return source, address(named), path, works and self.tree[source] is not self.tree.get(path)

    def mv(self) -> None:
        source, named, path, works = self.both_ends()
        works &= not self.kind(path) or FOLDER not in (self.kind(source), self.kind(path))
        if source != path and self.run(control_pb2.MovePath(source=address(source), destination=named), works):
            self.give_name(path, self.tree[source[:-1]].names.pop(source[-1]))

    def cp(self) -> None:
        source, named, path, works = self.both_ends()
        works &= not self.kind(path) or self.kind(source) == self.kind(path) == FILE
        if self.run(control_pb2.CopyPath(source=address(source), destination=named, recursive=True), works):
            for at, one in self.tree[source].below(path):
                if one.kind == FILE:
                    self.write(at, one.size)
                else:
                    self.give_name(at, Inode(one.kind, one.size))

    def rm(self) -> str:
        path = self.used_path()
        if not self.run(control_pb2.RemovePath(path=address(path), recursive=True), path in self.tree):
            return ""
        found, folders = [path], [path]
        while folders:  # in the product's order, which decides which of a file's names is its last
            folder = folders.pop()
            found += (inside := [folder + name for name in sorted(self.tree[folder].names)])
            folders += inside
        for at in reversed(found):
            self.unlink(at)
        return path

    def restore(self) -> None:
        path = self.any_path()
        sizes, request, place = self.versions(path), control_pb2.RestoreVersion(path=address(path)), 0
        if sizes and self.random.random() < 0.5:
            place = self.random.randrange(-len(sizes), 0)
            request.seq = list_versions(self.catalog.writer, address(path))[place].seq
        if self.run(request, bool(sizes) and self.is_reachable(path) and self.kind(path) in (0, FILE)):
            self.write(path, sizes[place])

    def trash_restore(self, path: str, to: str = "") -> Shape:
        """What it added, which the model takes over."""
        self.run(control_pb2.RestoreRemoved(path=address(path), destination=address(to) if to else b""), True)
        resolve = self.catalog.reader.tree.resolve
        inodes = {resolve(address(at)).number: one for at, one in self.tree.items()}
        added = {at: one for at, one in self.shown().items() if at not in self.tree}
        for at, one in added.items():
            self.give_name(at, inodes.setdefault(resolve(address(at)).number, Inode(*one)))
        return added

    def rm_and_undo(self) -> None:
        """By its own path, or by that of a folder above."""
        before = self.expected()
        if path := self.rm():
            before = {at: one for at, one in before.items() if at.startswith(path)}
            if self.random.random() < 0.3 and not self.has_links:
                self.pause()
                self.save_by_rename()
            self.trash_restore(self.random.choice([path, path[: self.random.randrange(len(path))]]))
            # an earlier file of that name comes back rather than a single hard link
            assert (self.has_links and len(before) == 1) or before.items() <= self.expected().items()

    def restore_listed(self) -> None:
        if items := list_removed(self.catalog.writer, b"/m", ""):
            item = self.random.choice(items)
            path = path_of(item.path)
            to = (
                next(name for name in "nopqrstuvwxyzNOPQRSTUVWXYZ" if name not in self.tree)
                if path in self.tree
                else ""
            )
            inodes = [one for at, one in self.root.below(gone=True) if at == path]
            if not item.directory and any(one.kind == FOLDER for one in inodes):
                return  # the path may mean a folder; `restore` has the file
            kind, size = self.trash_restore(path, to)[to or path]
            assert self.has_links or (kind == FOLDER if item.directory else size == item.size_bytes)

    def pause(self) -> None:
        print("pause")
        self.federation.clock.advance(3600)

    def restart(self) -> None:
        self.running.clear()
        self.catalog = self.federation.restart("alice")

    def versions_by_file(self, *, behind_others: bool = False) -> Iterator[set[Inode]]:
        """For each name of a file, what had it in that folder and held nothing."""
        for folder in self.tree.values():
            for name, file in folder.names.items():
                if file.kind == FILE:
                    yield {file, *(one for at, one in folder.gone if at == name and not one.gone)}
                elif behind_others:
                    yield {one for at, one in folder.gone if at == name and one.kind == FILE}

    def give_up(self, rule: release.Rule, kept: set[tuple[int, int]]) -> None:
        print(rule)
        release.release_ended(self.catalog.writer, self.store.feed_id, rule, 0)
        self.released_ns = self.federation.clock.wall() * 1e9
        for _, one in self.root.below(gone=True):
            one.earlier = [each for each in one.earlier if each in kept]

    def empty_trash(self) -> None:
        path = self.any_path()[1:]
        inodes = release.inodes_below(self.catalog.writer, self.store, "/".join(path).encode())
        others = {one for at, one in self.root.below(gone=True) if not at.startswith(path)}
        kept = {each for one in others.union(*self.versions_by_file()) for each in one.earlier}
        self.give_up(release.Rule(release.ALL_OF_THEM, removed_only=True, inodes=inodes), kept)

    def expire(self) -> None:
        newest, kept = self.random.randrange(3), set()
        for files in self.versions_by_file(behind_others=True):
            ends = sorted(end for one in files if one.kind == FILE for end, _ in one.earlier)
            oldest = ends[-newest] if len(ends) >= newest > 0 else 0
            kept.update(each for one in files for each in one.earlier if newest and each[0] >= oldest)
        for _ in range(2):
            note_running(self.catalog.writer, DAY_SECONDS)
        self.give_up(release.Rule(DAY_SECONDS, newest), kept)

    # ------------------------------------------------------------ checks

    def check_tree(self) -> None:
        assert self.shown() == self.expected()

    def check_versions(self) -> None:
        for path in {at for at, one in self.root.below(gone=True) if one.kind == FILE and one.earlier}:
            listed = list_versions(self.catalog.writer, address(path))
            assert [one.size_bytes for one in listed if not one.current] == self.versions(path), path

    def check_usage(self) -> None:
        reader, inodes = self.catalog.reader, {one for _, one in self.root.below(gone=True)}
        used = self.catalog.writer.files_by_member.of(reader, self.store)
        assert sum(used.values()) == sum(one.size for one in {*self.tree.values()} if one.kind == FILE)
        assert small_earlier_bytes(reader, self.store).total() == sum(size for one in inodes for _, size in one.earlier)

    def check_trash(self) -> None:
        """Each removed file that is kept is listed, by itself or with a folder, unless it is a version."""
        tree, top = self.tree, self.any_path()[1:]
        listed = tuple(path_of(item.path) for item in list_removed(self.catalog.writer, address(top), ""))
        for path, one in self.root.below(gone=True):
            if (
                one.kind == FILE
                and one.earlier
                and path.startswith(top)
                and (path not in tree or tree[path].kind != FILE)
            ):
                assert path.startswith(listed), (top, path)

    def check_past(self) -> None:
        """It is the tree of that time, but for what was given up since."""
        self.pasts.append((int((self.federation.clock.wall() + 0.5) * 1e9), self.expected(), self.tree))
        at_ns, shape, inodes = self.random.choice(self.pasts)
        shown, standing = self.shown(past := PastTree(self.catalog.reader, at_ns)), {*self.tree.values()}
        assert shown == shape if at_ns > self.released_ns else shown.items() <= shape.items()
        for path, one in inodes.items():
            if one.kind == FILE and (at_ns > self.released_ns or (one in standing and one.overwritten_ns < at_ns)):
                assert path in shown
                assert past.resolve(address(path)).link_count == [*inodes.values()].count(one)
        assert shown == shape or past.gaps
        assert not past.notes or at_ns <= self.released_ns
        for path in ("", *(path for path in shown if shown[path][0] == FOLDER)):
            ino = past.resolve(address(path)).ino
            assert [*folder_entries(partial(past.list, limit=1), ino)] == past.list(ino)
        if at_ns > self.released_ns:
            assert self.shown(self.running.setdefault(at_ns, past)) == shape
            self.check_latest_names(at_ns, {one: shape.get(path, (0, 0))[1] for path, one in inodes.items()})

    def check_latest_names(self, at_ns: int, sizes: dict[Inode, int]) -> None:
        """Without the entries each file shows with its content of that time, at the place that it had last."""
        with patch.object(PastNames, "catch_up", return_value=False):
            shown, places = self.shown(PastTree(self.catalog.reader, at_ns)), self.root.below(gone=True)
        needed = [(at, one) for at, one in places if any(each in sizes for _, each in one.below(gone=True))]
        assert shown.items() <= {(at, (one.kind, sizes.get(one, 0))) for at, one in needed}
        paths = [at for at, _ in set(needed)]
        shared = tuple(at for at in paths if paths.count(at) > 1)
        assert {at for at in paths if at and not at.startswith(shared)} <= shown.keys()


COMMANDS = (
    "put save_by_rename symlink link mkdir mv mv cp rm rm restore rm_and_undo restore_listed"
    " pause restart empty_trash expire"
)
CHECKS = [Model.check_tree, Model.check_versions, Model.check_usage, Model.check_trash, Model.check_past]


@pytest.mark.parametrize("seed", [0, 9, 14])
def test_commands_do_what_the_model_does(federation: TestFederation, seed: int) -> None:
    model = Model(federation, seed)
    commands = ["put", *(command for command in COMMANDS.split() if model.random.random() < 0.5)]
    for _ in range(40):
        federation.clock.advance(1)
        getattr(model, model.random.choice(commands))()
        for check in CHECKS:
            check(model)
    check_copies(model.catalog)
