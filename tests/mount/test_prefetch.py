"""Which files are fetched ahead while a program looks through a folder, from a home that is near or distant."""

import asyncio
import os
import random
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path, PurePath
from typing import Any, cast

import pytest
from memory_library import ROOT_INO, MemoryNames, MemorySource, MemorySources, pattern_bytes, until

from collective.core.observe import Observer
from collective.core.sizes import KIB, MIB
from collective.mount.files import traversal
from collective.mount.files.open_files import OpenFiles
from collective.mount.files.prefetch import (
    DISTANT_IN_ORDER,
    DISTANT_LAST,
    DISTANT_STEP,
    DOUBLED_TO,
    FIRST_WITHOUT_ORDER,
    MOST_IN_ORDER,
    MOST_LOOKED_AT,
    MOST_SUFFIXES,
    MOST_WITHOUT_ORDER,
    Prefetcher,
)
from collective.mount.files.traversal import MOST_SORTED, PAGE
from collective.mount.library_interface import Sources
from collective.mount.read.reader import EDGE_BYTES, ContentReader
from collective.mount.settings import MountSettings
from collective.transfer.content.ticket_prefetch import VERSIONS_PER_CALL

COUNT = 40
CONTENT = bytes(64 * KIB)
BOTH_HOMES = pytest.mark.parametrize("distant", [False, True], ids=["near", "distant"])


class Folder:
    """Files by number. It stands for the reader too: `fetched` has the numbers that were asked for, each once and in
    that order, `calls` how many new ones each call named; `listed` how many entries each listing could have."""

    def __init__(
        self, names: MemoryNames, made: Iterable[int] = range(COUNT), *, distant: bool = False, name: str = "{:05}"
    ) -> None:
        self.names, self.pattern = names, name
        self.ino_of = {number: names.make_file(self.name(number), CONTENT) for number in made}
        self.numbers = {self.version(ino): number for number, ino in self.ino_of.items()}
        self.distant = set(self.ino_of) if distant else set()
        self.opened: set[int] = set()
        self.fetched: list[int] = []
        self.calls: list[int] = []
        self.listed: list[int] = []
        self.time, self.is_playing, self.is_yielding = 0.0, False, False
        self.sources = self
        self.prefetcher = Prefetcher(cast(Any, self), self.unread, cast(Any, self), lambda: self.time)

    def name(self, number: int) -> bytes:
        return self.pattern.format(number).encode()

    def version(self, ino: int) -> bytes:
        return self.names.content(self.names.get(ino)).version_id

    def list(self, ino: int, after: bytes, limit: int) -> Any:
        self.listed.append(limit)
        return self.names.list(ino, after, limit)

    def unread(self, node: Any) -> Any:
        return None if node.ino in self.opened else self.names.content(node)

    def prefetch(self, contents: Sequence[Any]) -> Sequence[Any]:
        numbers = [self.numbers[content.version_id] for content in contents]
        self.note([number for number in numbers if number not in self.distant])
        return [content for content, number in zip(contents, numbers, strict=True) if number in self.distant]

    def fetch_beginning(self, content: Any) -> None:
        self.note([self.numbers[content.version_id]])

    def yields_to_film(self, node: Any) -> bool:
        return self.is_yielding

    def open_prefetched(self, content: Any) -> bool:
        assert self.numbers[content.version_id] in self.fetched
        return True

    def note(self, numbers: Sequence[int]) -> None:
        assert not self.opened & {self.ino_of[number] for number in numbers}
        if new := [number for number in numbers if number not in self.fetched]:
            self.fetched += new
            self.calls.append(len(new))

    def open(self, number: int) -> bool:
        """Whether it was fetched before."""
        was_fetched, ino = number in self.fetched, self.ino_of[number]
        self.opened.add(ino)
        self.prefetcher.opened(*self.names.place_of(ino), self.names.get(ino))
        return was_fetched

    def misses(self, numbers: Iterable[int]) -> int:
        return sum(not self.open(number) for number in numbers)


def shuffled(count: int, seed: int) -> list[int]:
    return random.Random(seed).sample(range(count), count)


# ------------------------------------------------------------ in an order


@BOTH_HOMES
@pytest.mark.parametrize("step", [1, 2, 3])
def test_a_folder_looked_through_by_name(names: MemoryNames, step: int, distant: bool) -> None:
    """All but the first few files are fetched before they are opened, and never many ahead."""
    folder = Folder(names, distant=distant)
    for number in range(0, COUNT, step):
        assert folder.open(number) or number < 2 * step + (step > 2) * step
        assert max(folder.fetched, default=0) <= number + (DISTANT_IN_ORDER if distant else max(DOUBLED_TO, number))
    assert folder.fetched == sorted(folder.fetched)
    assert folder.fetched[-1] == COUNT - 1


def test_more_with_each_file_then_many_together(names: MemoryNames) -> None:
    folder = Folder(names, range(200))
    folder.misses(range(150))
    assert sum(folder.calls[:4]) <= DOUBLED_TO
    assert set(folder.calls[-6:]) == {VERSIONS_PER_CALL}
    assert max(folder.fetched) < 150 + MOST_IN_ORDER


def test_a_large_folder_by_name(names: MemoryNames) -> None:
    """Each page of it is listed once."""
    folder = Folder(names, range(2000))
    assert folder.misses(range(2000)) == 2
    assert len(folder.listed) == 2000 // PAGE + 1


@BOTH_HOMES
def test_threads_that_overtake_each_other(names: MemoryNames, distant: bool) -> None:
    """Media servers look into several files at a time, nearly by name."""
    folder, draw = Folder(names, range(400), distant=distant), random.Random(1)
    assert folder.misses(sorted(range(400), key=lambda number: number + 4 * draw.random())) <= 20


@BOTH_HOMES
@pytest.mark.parametrize("order", [range(30), shuffled(30, 2)], ids=["by name", "in no order"])
def test_files_of_other_kinds_are_left_out(names: MemoryNames, order: Sequence[int], distant: bool) -> None:
    """A media server that opens the films alone gets no poster fetched: `Folder` would not know its number."""
    folder = Folder(names, range(30), distant=distant, name="{:02}.MKV")
    for number in range(30):
        for kind in (b"-poster.jpg", b".nfo", b".srt"):
            names.make_file(b"%02d%s" % (number, kind), CONTENT)
    assert folder.misses(order) <= (2 if order == range(30) else 18)


@BOTH_HOMES
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("backwards", [False, True])
def test_a_folder_looked_through_as_its_files_were_made(
    names: MemoryNames, backwards: bool, seed: int, distant: bool
) -> None:
    """`cp -r` goes by inode numbers; programs that show what is new begin with the last."""
    made = shuffled(COUNT, seed)
    assert Folder(names, made, distant=distant).misses(made[::-1] if backwards else made) <= 8


@BOTH_HOMES
def test_a_folder_looked_through_from_its_last_name(names: MemoryNames, distant: bool) -> None:
    assert Folder(names, shuffled(COUNT, 2), distant=distant).misses(reversed(range(COUNT))) <= 8


@pytest.mark.parametrize(("most", "step", "times"), [(200, 1, 1), (199, 1, 6), (200, 9, 3)])
def test_a_folder_is_seldom_sorted(
    names: MemoryNames, monkeypatch: pytest.MonkeyPatch, most: int, step: int, times: int
) -> None:
    """Once; where it is too large, or a program opens a file here and there, again when twice as many followed."""
    monkeypatch.setattr(traversal, "MOST_SORTED", most)
    made = shuffled(200, 1)
    folder = Folder(names, made, distant=True)
    folder.misses(made[::step])
    assert 1 <= folder.listed.count(most + 1) <= times + 2  # three names in a row may descend by chance


def test_near_and_distant_homes_in_one_folder(names: MemoryNames) -> None:
    """The files of the one come together, those of the other when they are among the next few."""
    folder = Folder(names, range(100))
    folder.distant = set(range(0, 100, 2))
    assert folder.misses(range(50)) == 2
    ahead = {number for number in folder.fetched if number >= 50}
    assert ahead & folder.distant == set(range(50, 50 + DISTANT_IN_ORDER, 2))
    assert max(ahead) > 50 + DISTANT_IN_ORDER


def test_more_small_files_than_large_ones_come_from_a_distant_home(names: MemoryNames) -> None:
    tree = Tree(names, [f"{number:03}" for number in range(100)], distant=True, content=bytes(5 * KIB))
    tree.misses(range(50))
    assert 50 + DISTANT_IN_ORDER < max(tree.fetched) < 50 + DOUBLED_TO


# ------------------------------------------------------------ folder after folder


class Tree(Folder):
    """Files at these paths, made in this order and numbered so."""

    def __init__(self, names: MemoryNames, paths: Sequence[str], *, distant=False, content=CONTENT) -> None:
        super().__init__(names, ())
        self.place_of, self.get = names.place_of, names.get
        self.paths, self.folders = [PurePath(path) for path in paths], {PurePath(): ROOT_INO}
        for number, path in enumerate(self.paths):
            for above in reversed(path.parents):
                if above not in self.folders:
                    self.folders[above] = names.make_directory(above.name.encode(), self.folders[above.parent])
            self.ino_of[number] = names.make_file(path.name.encode(), content, self.folders[path.parent])
            self.numbers[self.version(self.ino_of[number])] = number
        self.distant = set(self.ino_of) if distant else set()

    def order_of(self, program: str) -> list[int]:
        def key(number: int) -> Any:
            path = self.paths[number]
            inos = [*(self.folders[above] for above in reversed(path.parents)), self.ino_of[number]]
            return {"tar": path.parts, "rsync": (path.parent.parts, path.name), "cp": inos}[program]

        return sorted(self.ino_of, key=key)


def random_paths(seed: int, count: int) -> list[str]:
    """Three files to a folder, their names among those of its subfolders."""
    draw, folders = random.Random(seed), ["."]
    for _ in range(count // 3):
        folders.append(f"{draw.choice(folders)}/{draw.getrandbits(40):x}")
    return [f"{draw.choice(folders)}/{draw.getrandbits(40):x}.{draw.choice('abc')}" for _ in range(count)]


@BOTH_HOMES
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("program", ["tar", "rsync", "cp"])
def test_a_tree_of_small_folders(names: MemoryNames, program: str, seed: int, distant: bool) -> None:
    tree = Tree(names, random_paths(seed, 600), distant=distant)
    assert tree.misses(tree.order_of(program)) <= 30


@BOTH_HOMES
@pytest.mark.parametrize("opened", [(0,), (1, 0), (0, 1, 0)])
def test_a_library_with_a_folder_for_each_film(names: MemoryNames, opened: Sequence[int], distant: bool) -> None:
    """Nothing is fetched of other kinds, nor outside the library."""
    inside = ["film.mkv", "poster.jpg", *(f"{language}.srt" for language in range(10))]
    paths = [f"films/{film:03}/{name}" for film in range(100) for name in inside]
    tree = Tree(names, [*paths, "private/film.mkv"], distant=distant)
    order = [film * len(inside) + one for film in range(100) for one in opened]
    assert tree.misses(order) <= 3 * len(opened)
    assert set(tree.fetched) <= set(order)


@pytest.mark.parametrize("seed", range(3))
def test_little_comes_in_vain_from_a_distant_home_for_an_incremental_backup(names: MemoryNames, seed: int) -> None:
    tree = Tree(names, [f"{number:03}/photo" for number in range(600)], distant=True)
    changed = sorted(shuffled(600, seed)[:200])
    tree.misses(changed)
    assert len(set(tree.fetched) - set(changed)) <= 30


def test_a_film_keeps_its_share_of_the_line(names: MemoryNames) -> None:
    tree = Tree(names, [f"{number:02}/photo" for number in range(40)], distant=True)
    tree.is_playing = True
    assert tree.misses(range(20)) == 20
    tree.is_playing = False
    assert tree.misses(range(20, 40)) == 1


def test_a_copy_of_small_files_gets_nothing_prefetched_beside_a_film(names: MemoryNames) -> None:
    folder = Folder(names, distant=True)
    folder.is_yielding = True
    assert folder.misses(range(20)) == 20
    folder.is_yielding = False
    assert folder.misses(range(20, 40)) == 1


def test_two_programs_in_trees_of_their_own(names: MemoryNames) -> None:
    tree = Tree(names, [f"{top}/{number // 2:03}/{number % 2}" for top in "ab" for number in range(300)])
    turns = random.Random(1).sample([iter(range(300)), iter(range(300, 600))] * 300, 600)
    assert tree.misses(map(next, turns)) <= 150


def test_folders_in_no_order_are_seldom_searched(names: MemoryNames) -> None:
    tree = Tree(names, [f"{number:04}/film" for number in range(2000)])
    tree.misses(shuffled(2000, 1))
    assert len(tree.listed) < 2000
    assert len(tree.fetched) < 20


@BOTH_HOMES
@pytest.mark.parametrize("seed", range(10))
def test_any_way_through_a_tree_that_changes(names: MemoryNames, seed: int, distant: bool) -> None:
    tree, draw, at = Tree(names, random_paths(seed, 200), distant=distant), random.Random(seed), 0
    order = tree.order_of(draw.choice(["tar", "rsync", "cp"]))
    for _ in range(300):
        at = draw.choice([at + 1] * 6 + [at - 1, at + 3, draw.randrange(200)]) % len(order)
        tree.open(order[at])
        if draw.random() < 0.2:
            names.remove(*reversed(names.place_of(tree.ino_of[order.pop(at)])))
        if draw.random() < 0.01:
            names.make_unreadable(draw.choice([*tree.folders.values()][1:]))
    assert tree.fetched


def test_a_plan_passes_unreadable_folders_and_takes_its_time_for_empty_ones(names: MemoryNames) -> None:
    tree = Tree(names, [f"{number:02}/film" for number in range(20)])
    names.make_unreadable(tree.folders[PurePath("10")])
    for number in range(3000):
        names.make_directory(b"empty %d" % number)
    for number in (*range(10), *range(11, 20)):
        tree.listed.clear()
        assert tree.open(number) or number < 2
        assert len(tree.listed) < 100


# ------------------------------------------------------------ in no order


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("count", [1, 5, 40, 300])
def test_a_folder_looked_through_in_no_order(names: MemoryNames, seed: int, count: int) -> None:
    """Most files are fetched before they are opened."""
    assert Folder(names, range(count)).misses(shuffled(count, seed)) <= count * 0.2 + 20


def test_files_here_and_there_in_a_large_folder(names: MemoryNames) -> None:
    """Few are fetched in vain, and the folder is seldom listed; again once files follow each other."""
    folder, draw = Folder(names, range(5000)), random.Random(1)
    folder.misses(draw.randrange(5000) for _ in range(400))
    assert len(folder.fetched) < MOST_WITHOUT_ORDER + FIRST_WITHOUT_ORDER
    assert len(folder.listed) < 25
    assert folder.misses(number for number in range(3000, 3100) if folder.ino_of[number] not in folder.opened) <= 12


def test_a_few_files_fetch_nothing(names: MemoryNames) -> None:
    """Nor does the same file again and again, or the same folder a while later."""
    folder = Folder(names, range(100))
    folder.misses((3, 3, 3, 3, 50, 7))
    folder.time = 1000.0
    folder.open(29)
    assert folder.fetched == []


@pytest.mark.parametrize("seed", range(10))
def test_the_last_files_of_a_distant_home_come_ahead(names: MemoryNames, seed: int) -> None:
    """A few with each file that is opened."""
    folder, hits = Folder(names, range(80), distant=True), 0
    for number in shuffled(80, seed):
        before = len(folder.fetched)
        hits += folder.open(number)
        assert len(folder.fetched) - before <= max(DISTANT_STEP, DISTANT_IN_ORDER)  # some follow each other by chance
    assert hits >= 30


def test_a_distant_home_is_not_asked_for_many_in_no_order(names: MemoryNames) -> None:
    """Most would leave the cache before they are read."""
    folder = Folder(names, range(1000), distant=True)
    folder.misses(shuffled(1000, 1)[: 1000 - 2 * DISTANT_LAST])
    assert len(folder.fetched) <= DISTANT_IN_ORDER


def test_another_kind_of_file_joins_in(names: MemoryNames) -> None:
    """Those that the plan had passed are fetched too."""
    folder = Folder(names, range(60), name="{:02}.jpg")
    for number in range(1, 60, 2):
        names.remove(folder.name(number))
        folder.ino_of[number] = names.make_file(b"%02d.raw" % number, CONTENT)
        folder.numbers[folder.version(folder.ino_of[number])] = number
    folder.misses(2 * number for number in shuffled(30, 3))
    folder.pattern = "{:02}.raw"
    assert folder.misses(2 * number + 1 for number in shuffled(30, 4)) <= 12


# ------------------------------------------------------------ what gets in the way


def test_an_open_looks_at_few_entries(names: MemoryNames) -> None:
    """Two films among thousands of small files."""
    folder = Folder(names, (0, 1))
    for number in range(2, 5000):
        names.make_file(folder.name(number), b"small")
    folder.misses((0, 1))
    assert sum(folder.listed) <= MOST_LOOKED_AT + PAGE


@pytest.mark.parametrize("order", [range(400), shuffled(400, 1)], ids=["by name", "by inode"])
def test_files_that_each_have_another_suffix(names: MemoryNames, order: Sequence[int]) -> None:
    """The parts of an archive, or the messages of a Maildir: the folder is not searched again for each of them."""
    folder = Folder(names, shuffled(400, 1), name="photos.7z.{:03}")
    assert folder.misses(order) <= MOST_SUFFIXES + 1
    assert folder.listed.count(MOST_SORTED + 1) <= MOST_SUFFIXES
    assert folder.listed.count(PAGE) <= (MOST_SUFFIXES + 1) * MOST_LOOKED_AT // PAGE


@BOTH_HOMES
@pytest.mark.parametrize("seed", range(10))
def test_any_order_and_files_that_go(names: MemoryNames, seed: int, distant: bool) -> None:
    """The plan may name files that were removed since."""
    folder, draw = Folder(names, distant=distant), random.Random(seed)
    there, number = set(range(COUNT)), 0
    for _ in range(200):
        if draw.random() < 0.1 and number in there:
            there.discard(number)
            names.remove(folder.name(number))
        number = draw.choice([number + 1, number + 1, number + 2, draw.randrange(COUNT)]) % COUNT
        if number in there:
            folder.open(number)
    assert folder.fetched


def test_a_folder_that_cannot_be_read_any_more(names: MemoryNames) -> None:
    folder = Folder(names)
    nodes = [names.get(folder.ino_of[number]) for number in range(20)]
    names.make_unreadable(ROOT_INO)
    for number, node in enumerate(nodes):
        folder.prefetcher.opened(ROOT_INO, folder.name(number), node)
    assert folder.fetched == []


def test_reading_photos_to_their_end_does_not_list_the_folder_for_each(names: MemoryNames) -> None:
    folder = Folder(names, range(500))
    folder.place_of, folder.get, folder.fetch_edge = names.place_of, names.get, folder.fetch_beginning
    for number in range(500):
        folder.open(number)
        folder.prefetcher.nearly_played(folder.ino_of[number])
    assert sum(folder.listed) <= MOST_SORTED + 4 * 500


# ------------------------------------------------------------ with a reader


async def test_copying_a_folder_through_the_kernel(
    mounted: Callable[..., AbstractAsyncContextManager[Path]], names: MemoryNames, sources: MemorySources
) -> None:
    """The files after those that were read are asked for, once, and nothing when they are read again."""
    for number in range(COUNT):
        names.make_file(b"%04d" % number, pattern_bytes(number, 64 * KIB))

    def read(first: int, last: int) -> None:
        for number in range(first, last):
            assert (directory / os.fsdecode(b"%04d" % number)).read_bytes() == pattern_bytes(number, 64 * KIB)

    async with mounted() as directory:
        await asyncio.to_thread(read, 0, 10)
        await until(lambda: 10 + DISTANT_IN_ORDER // 2 <= sources.opened <= 10 + DISTANT_IN_ORDER)
        await asyncio.to_thread(read, 10, COUNT)
        await asyncio.to_thread(read, 0, COUNT)
        assert sources.opened == COUNT


@pytest.mark.parametrize("size", [300 * KIB, 3 * MIB])
@pytest.mark.parametrize("ahead_bytes", [0, 32 * MIB])
async def test_files_of_a_kind_that_is_read_whole_are_fetched_ahead(
    names: MemoryNames, sources: MemorySources, observer: Observer, tmp_path: Path, size: int, ahead_bytes: int
) -> None:
    """Each byte once. Of the songs between the pictures the program reads the tags alone, and no more is fetched."""
    for number in range(24):
        names.make_file(b"%02d.%s" % (number, (b"jpg", b"mp3")[number % 2]), pattern_bytes(number, size))
    settings = MountSettings(tmp_path, read_ahead_bytes=ahead_bytes)
    async with ContentReader(Sources(sources.open), settings, observer) as reader:
        files = OpenFiles(names, reader)
        prefetcher = Prefetcher(names, files.unread, reader, lambda: 0.0)
        for number, (name, node) in enumerate(names.list(ROOT_INO)):
            handle, waited = files.open(node, os.O_RDONLY).handle, reader.statistics.waited
            prefetcher.opened(ROOT_INO, name, node)
            await until(lambda: not reader._tasks)
            wanted = pattern_bytes(number, size)[: 60 * KIB if number % 2 else size]
            found = [bytes(await files.read(handle, at, 60 * KIB)) for at in range(0, len(wanted), 60 * KIB)]
            assert b"".join(found) == wanted
            assert (reader.statistics.waited == waited) == bool(ahead_bytes and number and not number % 2)
            files.release(handle)
        assert sources.filled_bytes == 12 * (size + 64 * KIB)


async def test_files_that_nobody_reads_yet_share_a_thin_line(
    names: MemoryNames, sources: MemorySources, observer: Observer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(MemorySource, "ahead_bytes", 256 * KIB)
    sources.gate.clear()
    async with ContentReader(Sources(sources.open), MountSettings(tmp_path), observer) as reader:
        for number in range(4):
            reader.read_ahead(names.content(names.get(names.make_file(b"%d" % number, bytes(MIB)))), MIB)
        await until(lambda: sources.fills and len(reader._tasks) == len(sources.fills))
        assert sum(count for _, _, count in sources.fills) * 64 * KIB == 256 * KIB
        sources.gate.set()
        await until(lambda: sources.filled_bytes == 4 * MIB)


async def test_no_file_is_fetched_whole_beside_a_film(
    names: MemoryNames, sources: MemorySources, observer: Observer, tmp_path: Path
) -> None:
    film, photo = (names.content(names.get(names.make_file(b"%d" % size, bytes(size)))) for size in (16 * MIB, MIB))
    async with ContentReader(Sources(sources.open), MountSettings(tmp_path), observer) as reader:
        played = reader.open(film)
        for offset in (0, MIB):
            await reader.read(played, offset, MIB)
        reader.read_ahead(photo, MIB)
        await until(lambda: not reader._tasks)
        assert sources.opened == 1


async def test_many_open_files_do_not_push_out_a_prefetched_one(
    names: MemoryNames, sources: MemorySources, observer: Observer, tmp_path: Path
) -> None:
    following, *others = (names.content(names.get(names.make_file(b"%d" % number, CONTENT))) for number in range(100))
    async with ContentReader(Sources(sources.open), MountSettings(tmp_path), observer) as reader:
        for other in others:
            reader.open(other)
        reader.fetch_beginning(following)
        await until(lambda: not reader._tasks)
        await reader.read(reader.open(following), 0, 1)
        assert sources.opened == 1


async def test_the_next_episode_comes_in_the_last_quarter(
    names: MemoryNames, sources: MemorySources, observer: Observer, tmp_path: Path
) -> None:
    """Its beginning alone, once, and whatever else lies between the two."""
    size = 40 * MIB
    first = names.make_file(b"S01E01.mkv", pattern_bytes(1, size))
    names.make_file(b"S01E01.srt", pattern_bytes(2, MIB))
    names.make_file(b"S01E02.mkv", pattern_bytes(3, size))
    settings = MountSettings(tmp_path, cache_folder=tmp_path)
    async with ContentReader(Sources(sources.open), settings, observer) as reader:
        files = OpenFiles(names, reader)
        handle = files.open(names.get(first), os.O_RDONLY).handle
        for offset in range(0, size * 3 // 4, MIB):
            await files.read(handle, offset, MIB)
        assert sources.opened == 1
        for offset in range(size * 3 // 4, size, MIB):
            await files.read(handle, offset, MIB)
        await until(lambda: sources.filled_bytes == size + EDGE_BYTES)
        assert sources.opened == 2
