"""Lists files in the orders in which programs open them: within one folder, or depth-first through a tree."""

from collections.abc import Callable, Iterator
from itertools import chain, repeat
from typing import NamedTuple

from collective.catalog.models import Node
from collective.catalog.tree.operations import MAX_DEPTH
from collective.core.errors import CollectiveError
from collective.mount.library_interface import Names

PAGE = 64  # entries listed at a time
MOST_SORTED = 4000  # entries: 10 ms
FOLDER_COST = 8  # to begin a listing takes as long as so many entries


class Entry(NamedTuple):
    folder: int
    name: bytes
    node: Node


Entries = Iterator[Entry | None]
"""None stands for work that found nothing, so that a caller who takes few items spends little time."""


class Order(NamedTuple):
    """By name, unless `by_ino`. `files_first`: a folder's files come before its subfolders."""

    by_ino: bool = False
    backwards: bool = False
    files_first: bool = False

    def key(self, entry: Entry) -> tuple[int, bytes]:
        return (entry.node.ino, b"") if self.by_ino else (0, entry.name)

    def follows(self, entry: Entry, before: Entry) -> bool:
        later, earlier = (before, entry) if self.backwards else (entry, before)
        return later.node.ino > earlier.node.ino if self.by_ino else later.name > earlier.name


BY_NAME = Order()  # tar, find, restic
BY_INO = Order(by_ino=True)  # cp -r
FILES_FIRST = Order(files_first=True)  # rsync, os.walk


def by_name(names: Names, folder: int, after: bytes = b"") -> Iterator[Entry]:
    """Raises: CollectiveError, as all functions here."""
    while True:
        page = names.list(folder, after, PAGE)
        for name, node in page:
            yield Entry(folder, name, node)
        if len(page) < PAGE:
            return
        after = page[-1][0]


def in_folder(names: Names, order: Order, folder: int, after: Entry | None = None) -> Entries:
    """A folder's entries; none if it would have to be sorted and is too large."""
    start = b"" if after is None else after.name
    if order == BY_NAME:
        yield from by_name(names, folder, start)
    elif order == FILES_FIRST:
        if after is None or not after.node.is_directory:
            yield from (None if entry.node.is_directory else entry for entry in by_name(names, folder, start))
            start = b""
        yield from (entry if entry.node.is_directory else None for entry in by_name(names, folder, start))
    elif len(listed := names.list(folder, b"", MOST_SORTED + 1)) <= MOST_SORTED:
        entries = [Entry(folder, name, node) for name, node in listed]
        following = entries if after is None else [entry for entry in entries if order.follows(entry, after)]
        yield from sorted(following, key=order.key, reverse=order.backwards)
    else:
        yield from repeat(None, MOST_SORTED)


def path_to(names: Names, entry: Entry) -> list[Entry]:
    """The entries from the top of its DataStore down to this one."""
    path = [entry]
    while len(path) < MAX_DEPTH and (place := names.place_of(path[-1].folder)) is not None:
        path.append(Entry(*place, names.get(path[-1].folder)))
    return path[::-1]


def in_tree(names: Names, order: Order, path: list[Entry], lists_quickly: Callable[[int], bool]) -> Entries:
    """What follows the end of a path, in and below the folder where the path begins, except unreadable folders.
    Ends before a folder that would take long to list."""
    listings = [in_folder(names, order, entry.folder, entry) for entry in path]
    while listings:
        try:
            entry = next(listings[-1])
        except StopIteration, CollectiveError:
            listings.pop()
            continue
        if entry is not None and entry.node.is_directory:
            if not lists_quickly(entry.node.ino):
                return
            listings.append(chain(repeat(None, FOLDER_COST), in_folder(names, order, entry.node.ino)))
        else:
            yield entry
