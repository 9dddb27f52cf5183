"""What is prepared when a folder's files are opened in order, and that nothing is otherwise."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from memory_library import ROOT_INO, MemoryNames, MemoryNode, MemorySources, pattern_bytes, until

from collective.core.observe import Observer
from collective.core.sizes import KIB, MIB
from collective.mount.files import next_files
from collective.mount.files.next_files import MOST_AHEAD, PARTS_AHEAD, NextFiles, next_episode
from collective.mount.files.open_files import FETCHED_AHEAD, OpenFiles
from collective.mount.read.reader import EDGE_BYTES, ContentReader
from collective.mount.settings import MountSettings

COUNT = 40
KINDS = (b"-poster.jpg", b".MKV", b".nfo", b".srt")


class Folder:
    """Files by number, and the numbers that were prepared, in that order."""

    def __init__(self, names: MemoryNames, made: Iterable[int] = range(COUNT), most: int = MOST_AHEAD) -> None:
        self.most = most
        self.inos = {names.make_file(self.name(number), b""): number for number in made}
        self.ino_of = {number: ino for ino, number in self.inos.items()}
        self.prepared: list[int] = []
        self.next_files = NextFiles(names, self.prepare)

    def prepare(self, nodes: Sequence[MemoryNode], ahead: int) -> int:
        taken = nodes[: max(0, self.most - ahead)]
        self.prepared.extend(self.inos[node.ino] for node in taken)
        return len(taken)

    @staticmethod
    def name(number: int) -> bytes:
        return b"%04d" % number

    def open(self, number: int) -> None:
        self.next_files.opened(ROOT_INO, self.name(number), self.ino_of[number])


@pytest.fixture
def folder(names: MemoryNames) -> Folder:
    return Folder(names)


@pytest.mark.parametrize("most", [MOST_AHEAD, 8, 1])
@pytest.mark.parametrize("step", [1, 2, 3])
def test_a_folder_looked_through_in_order(names: MemoryNames, step: int, most: int) -> None:
    """Each file is prepared once, and all but the first few before they are opened."""
    folder = Folder(names, range(COUNT), most)
    for number in range(0, COUNT, step):
        assert number in folder.prepared or number < 4 * step or most < step
        folder.open(number)
        assert all(each <= number + MOST_AHEAD for each in folder.prepared)
    assert folder.prepared == sorted(set(folder.prepared))
    assert folder.prepared[-1] == COUNT - 1 or most < step


def test_more_with_each_file_then_many_together(names: MemoryNames) -> None:
    folder = Folder(names, range(200))
    asked = []
    for number in range(150):
        before = len(folder.prepared)
        folder.open(number)
        if new := len(folder.prepared) - before:
            asked.append(new)
    assert sum(asked[:4]) < MOST_AHEAD
    assert set(asked[5:]) == {MOST_AHEAD // PARTS_AHEAD + 1}


def test_files_of_other_kinds_are_left_out(names: MemoryNames) -> None:
    """A media server that opens the films alone gets nothing else prepared."""
    kinds = {names.make_file(b"%02d%s" % (film, kind), b""): kind for film in range(30) for kind in KINDS}
    prepared: list[bytes] = []

    def prepare(nodes: Sequence[MemoryNode], ahead: int) -> int:
        prepared.extend(kinds[node.ino] for node in nodes)
        return len(nodes)

    looking = NextFiles(names, prepare)
    for film in range(30):
        name = b"%02d.MKV" % film
        looking.opened(ROOT_INO, name, names.lookup(ROOT_INO, name).ino)
    assert prepared == [b".MKV"] * 28


@pytest.mark.parametrize("seed", range(5))
def test_a_folder_looked_through_in_the_order_in_which_its_files_were_made(names: MemoryNames, seed: int) -> None:
    """As `cp -r` does, which goes by inode numbers."""
    made = random.Random(seed).sample(range(COUNT), COUNT)
    folder = Folder(names, made)
    missed = 0
    for number in made:
        missed += number not in folder.prepared
        folder.open(number)
    assert missed <= 8
    assert len(folder.prepared) <= COUNT + 4


@pytest.mark.parametrize(("most", "step"), [(199, 1), (200, 9)])
def test_a_folder_is_sorted_once(names: MemoryNames, monkeypatch: pytest.MonkeyPatch, most: int, step: int) -> None:
    """Also one that is too large for it, and one of which a program opens a file here and there."""
    monkeypatch.setattr(next_files, "MOST_SORTED", most)
    made = random.Random(1).sample(range(200), 200)
    folder = Folder(names, made)
    listed: list[int] = []
    names_list = names.list
    monkeypatch.setattr(names, "list", lambda *asked: listed.append(asked[2]) or names_list(*asked))
    for number in made[::step]:
        folder.open(number)
    assert listed.count(most + 1) == 1


def test_a_folder_is_seldom_listed_for_files_opened_in_any_order(
    folder: Folder, names: MemoryNames, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And is again once they follow each other."""
    listed = 0
    names_list = names.list

    def count(*asked: object) -> object:
        nonlocal listed
        listed += 1
        return names_list(*asked)

    monkeypatch.setattr(names, "list", count)
    draw = random.Random(3)
    for _ in range(500):
        folder.open(draw.randrange(COUNT))
    assert listed < 25
    folder.prepared.clear()
    for number in range(COUNT):
        folder.open(number)
    assert folder.prepared[-1] == COUNT - 1
    assert len(folder.prepared) > COUNT - 10


@pytest.mark.parametrize("by_name", [True, False])
def test_a_folder_looked_through_from_its_end(names: MemoryNames, by_name: bool) -> None:
    """From the last name, or from what was made last, as programs do that show what is new."""
    made = range(COUNT) if by_name else random.Random(2).sample(range(COUNT), COUNT)
    folder = Folder(names, made)
    missed = 0
    for number in reversed(made):
        missed += number not in folder.prepared
        folder.open(number)
    assert missed <= 8
    assert len(folder.prepared) == len(set(folder.prepared))


def test_other_orders_prepare_nothing(folder: Folder) -> None:
    for number in [9, 9, 9, 20, 3, 30, 12, 12, 39, 1, 25]:
        folder.open(number)
    assert folder.prepared == []


@pytest.mark.parametrize("seed", range(20))
def test_any_order_and_files_that_come_and_go(folder: Folder, names: MemoryNames, seed: int) -> None:
    """Only files that are there are prepared, and few beyond those that are opened."""
    draw = random.Random(seed)
    there, opened, number = set(range(COUNT)), 0, 0
    for _ in range(200):
        if draw.random() < 0.1 and number in there:
            there.discard(number)
            names.remove(folder.name(number))
        number = draw.choice([number + 1, number + 1, number + 2, draw.randrange(COUNT)]) % COUNT
        if number in there:
            folder.open(number)
            opened += 1
    assert len(folder.prepared) <= opened * MOST_AHEAD


def test_a_folder_that_cannot_be_read_any_more(folder: Folder, names: MemoryNames) -> None:
    folder.open(0)
    names.make_unreadable(ROOT_INO)
    folder.open(1)
    assert folder.prepared == []


async def test_copying_a_folder_through_the_kernel(
    mounted: Callable[..., AbstractAsyncContextManager[Path]], names: MemoryNames, sources: MemorySources
) -> None:
    """The files after those that were read are asked for, once, and nothing when they are read again."""
    for number in range(COUNT):
        names.make_file(Folder.name(number), pattern_bytes(number, 20 * KIB))

    def read(first: int, last: int) -> None:
        for number in range(first, last):
            assert (directory / os.fsdecode(Folder.name(number))).read_bytes() == pattern_bytes(number, 20 * KIB)

    async with mounted() as directory:
        await asyncio.to_thread(read, 0, 10)
        await until(lambda: 10 + FETCHED_AHEAD // 2 <= sources.opened <= 10 + FETCHED_AHEAD)
        await asyncio.to_thread(read, 10, COUNT)
        await asyncio.to_thread(read, 0, COUNT)
        assert sources.opened == COUNT


@pytest.mark.parametrize("near", [0, 3, 40])
def test_files_of_homes_that_are_far_are_fetched_a_few_at_a_time(names: MemoryNames, near: int) -> None:
    """Those of the others with one question, even where they lie beside them in one folder."""
    nodes = [names.get(names.make_file(Folder.name(number), bytes(5 * KIB))) for number in range(40)]
    references = [names.content(node) for node in nodes]
    fetched: list[object] = []
    reader: Any = SimpleNamespace(foresee=lambda wanted: wanted[near:], fetch_beginning=fetched.append)
    files = OpenFiles(names, reader)
    assert files.prepare(nodes) == min(len(nodes), near + FETCHED_AHEAD)
    assert fetched == references[near : near + FETCHED_AHEAD]
    assert files.prepare(nodes, FETCHED_AHEAD) == near
    assert len(fetched) == min(FETCHED_AHEAD, len(nodes) - near)


async def test_the_next_episode_comes_in_the_last_quarter(
    names: MemoryNames, sources: MemorySources, observer: Observer, tmp_path: Path
) -> None:
    """Its beginning alone, once, and whatever else lies between the two."""
    size = 40 * MIB
    first = names.make_file(b"S01E01.mkv", pattern_bytes(1, size))
    names.make_file(b"S01E01.srt", pattern_bytes(2, MIB))
    names.make_file(b"S01E02.mkv", pattern_bytes(3, size))
    settings = MountSettings(tmp_path, has_disk_cache=True)
    async with ContentReader(sources.open, settings, observer) as reader:
        files = OpenFiles(names, reader)
        files.on_nearly_played = lambda ino: files.fetch_edge(next_episode(names, ino))  # type: ignore[arg-type]
        handle = files.open(names.get(first), os.O_RDONLY).handle
        for offset in range(0, size * 3 // 4, MIB):
            await files.read(handle, offset, MIB)
        assert sources.opened == 1
        for offset in range(size * 3 // 4, size, MIB):
            await files.read(handle, offset, MIB)
        await until(lambda: sources.filled_bytes == size + EDGE_BYTES)
        assert sources.opened == 2
