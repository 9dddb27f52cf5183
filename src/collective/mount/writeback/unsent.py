"""Describes changes of a mount that are not in the library yet, for `pending`, `status` and `umount`."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

from collective.catalog import DataStore, Reader, located
from collective.catalog.commit.outbox import change_word, changed_path
from collective.catalog.commit.preconditions import CommitView
from collective.catalog.models import path_text
from collective.catalog.tree.namespace import NUMBER_MASK
from collective.catalog.tree.operations import ROOT_NUMBER
from collective.core.errors import CollectiveError, NotFound
from collective.mount.writeback.described import ChangeDescription
from collective.wire import feed_pb2

MAX_DEPTH = 4096  # no path is deeper; this ends a cycle of folders


class UnsentChange(NamedTuple):
    """A change of names or attributes, or a file's content (`operation` None). `failure`: what keeps it from the
    library; None when it is on its way."""

    store_id: bytes
    number: int
    operation: feed_pb2.TreeOperation | None
    size_bytes: int
    failure: CollectiveError | None


PlaceOf = Callable[[int], tuple[int, bytes] | None]
"""The (directory, name) of an ino, as the mount shows it."""


def describe(
    unsent: Iterable[UnsentChange],
    library: Reader,
    store_of: Callable[[bytes], DataStore],
    place_of: PlaceOf,
    numbers: Mapping[tuple[bytes, int], int],
) -> list[ChangeDescription]:
    """In the same order. `numbers`: of the contents that may be discarded, by (store id, inode number)."""
    paths = _Paths(library, place_of)
    listed = []
    for one in unsent:
        change = "write" if one.operation is None else change_word(one.operation)
        path, owner = b"...", ""
        with suppress(NotFound):  # the DataStore is gone
            store = store_of(one.store_id)
            owner = store.owner
            path = changed_path(paths, store, one.operation) if one.operation else paths.path_of(store, one.number)
        reason, hint = (one.failure.message, one.failure.hint) if one.failure is not None else ("", "")
        if number := numbers.get((one.store_id, one.number), 0):
            hint = f"{hint or 'the change is retried'}; to give it up: collective pending --discard {number}"
        shown = path_text(path)
        listed.append(ChangeDescription(change, shown, owner, one.size_bytes, reason, hint, number))
    return listed


class _Paths:
    def __init__(self, library: Reader, place_of: PlaceOf) -> None:
        self._library = library
        self._place_of = place_of
        self._places: dict[int, tuple[int, bytes] | None] = {}  # most changes share the folders above them

    def path_of(self, store: DataStore, number: int) -> bytes:
        ino = located(store, number)
        names: list[bytes] = []
        while ino & NUMBER_MASK != ROOT_NUMBER and len(names) < MAX_DEPTH:
            if ino not in self._places:
                self._places[ino] = self._place_of(ino) or self._removed_from(store, ino)
            if (place := self._places[ino]) is None:
                names.append(b"...")
                break
            ino, name = place
            names.append(name)
        return b"/".join([store.path, *reversed(names)])

    def _removed_from(self, store: DataStore, ino: int) -> tuple[int, bytes] | None:
        place = CommitView(self._library, store).tables.last_place(ino & NUMBER_MASK)
        return place and (located(store, place[0]), place[1])
