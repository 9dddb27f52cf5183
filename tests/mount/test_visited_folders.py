"""Which files are foreseen, and of which the first bytes are fetched, while a program looks through a folder."""

from __future__ import annotations

import random

import pytest
from memory_library import ROOT_INO, MemoryNames

from collective.mount.files.visited_folders import (
    FORESEEN_FREELY,
    LARGEST_STEP,
    MOST_AHEAD,
    MOST_LEFT,
    PREPARED_AT_ONCE,
    VisitedFolders,
)


class Folder:
    """Files by number, the numbers that were foreseen, and those of which the first bytes were fetched."""

    def __init__(self, names: MemoryNames, count: int, name: str = "{:05}") -> None:
        self.names = [name.format(number).encode() for number in range(count)]
        self.numbers = {names.make_file(each, b""): number for number, each in enumerate(self.names)}
        self.foreseen: list[int] = []
        self.prepared: list[int] = []
        self.time = 0.0
        self.visited = VisitedFolders(
            names,
            lambda nodes: self.foreseen.extend(self.numbers[node.ino] for node in nodes),
            lambda nodes: self.prepared.extend(self.numbers[node.ino] for node in nodes),
            lambda: self.time,
        )

    def open(self, number: int, *, in_order: bool = False) -> bool:
        """Whether that was foreseen."""
        was_foreseen = number in self.foreseen
        self.visited.opened(ROOT_INO, self.names[number], in_order=in_order)
        return was_foreseen


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("count", [1, 5, 40, 300])
def test_a_folder_looked_through_in_any_order(names: MemoryNames, seed: int, count: int) -> None:
    """Each file is foreseen once at most, none after it was opened, and most before."""
    folder = Folder(names, count)
    hits = sum(folder.open(number) for number in random.Random(seed).sample(range(count), count))
    assert len(folder.foreseen) == len(set(folder.foreseen)) == hits
    assert hits >= count * 0.8 - 20


def test_files_here_and_there_in_a_large_folder(names: MemoryNames) -> None:
    folder = Folder(names, 20_000)
    draw = random.Random(1)
    for _ in range(400):
        folder.open(draw.randrange(20_000))
    assert len(folder.foreseen) < 2 * FORESEEN_FREELY


def test_a_large_folder_in_order(names: MemoryNames) -> None:
    """What is foreseen stays a little ahead: older tickets would be dropped for those of files that come much later."""
    folder = Folder(names, 5000)
    hits = 0
    for number in range(4000):
        hits += folder.open(number)
        assert len(folder.foreseen) <= number + MOST_AHEAD + LARGEST_STEP
    assert hits > 3990


def test_a_few_files_foresee_nothing(names: MemoryNames) -> None:
    """As does the same folder a while later."""
    folder = Folder(names, 100)
    for number in (3, 50, 7):
        folder.open(number)
    folder.time = 1000.0
    folder.open(9)
    assert folder.foreseen == []


@pytest.mark.parametrize("seed", range(10))
def test_first_bytes_of_the_files_left_come_ahead(names: MemoryNames, seed: int) -> None:
    """A few with each file that is opened, each once, and none that was opened already."""
    folder = Folder(names, 80)
    order = random.Random(seed).sample(range(80), 80)
    ahead = 0
    for position, number in enumerate(order):
        ahead += number in folder.prepared
        before = len(folder.prepared)
        folder.open(number)
        new = folder.prepared[before:]
        assert len(new) <= PREPARED_AT_ONCE
        assert not set(new) & set(order[: position + 1])
    assert len(folder.prepared) == len(set(folder.prepared))
    assert ahead >= 30


def test_only_few_files_left_are_fetched(names: MemoryNames) -> None:
    """Of a large folder most would be dropped before they are read, and a few opened files promise nothing."""
    folder = Folder(names, 1000)
    for number in random.Random(1).sample(range(1000), 1000 - 2 * MOST_LEFT):
        folder.open(number)
    assert folder.prepared == []
    few = Folder(names, 60, "few {}")
    for number in (31, 5, 17, 44):
        few.open(number)
    assert few.prepared == []


def test_a_folder_read_in_order_is_left_to_the_next_files(names: MemoryNames) -> None:
    folder = Folder(names, 60)
    for number in range(50):
        folder.open(number, in_order=True)
    assert folder.prepared == []


def test_first_bytes_only_of_the_kind_that_is_opened(names: MemoryNames) -> None:
    """A media server looks into films, not into the posters beside them."""
    films = Folder(names, 30, "film {}.mkv")
    for number in range(30):
        names.make_file(f"film {number}.jpg".encode(), b"")
    films.numbers = {node.ino: -1 for _, node in names.list(ROOT_INO)} | films.numbers
    for number in random.Random(2).sample(range(30), 25):
        films.open(number)
    assert films.prepared
    assert -1 not in films.prepared


def test_a_folder_that_cannot_be_read_any_more(names: MemoryNames) -> None:
    folder = Folder(names, 100)
    names.make_unreadable(ROOT_INO)
    for number in range(20):
        folder.open(number)
    assert folder.foreseen == []
