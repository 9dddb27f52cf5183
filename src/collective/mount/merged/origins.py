"""Which DataStores, or folders in them, a merged mount shows, and where."""

from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import NamedTuple

from collective.catalog import DataStore, Reader, located
from collective.catalog.permissions import path_covers
from collective.catalog.tree.namespace import NUMBER_BITS
from collective.catalog.tree.operations import ROOT_NUMBER
from collective.core.clock import Clock
from collective.core.errors import NotFound, Refused


class MergedPath(NamedTuple):
    """What is shown: the DataStores at and below a path, of one member's domain or of all (""); or a folder in one."""

    path: bytes
    owner: str = ""


class Origin(NamedTuple):
    """A DataStore, or a folder in one. `names` is its path below the top of the merged tree."""

    names: tuple[bytes, ...]
    ino: int
    owner: bytes
    is_readable: bool  # else its key has not come yet


class Origins:
    """Follows the library and the clock: while an owner is off, no entry says that a grant has expired."""

    def __init__(self, reader: Reader, paths: Sequence[MergedPath], clock: Clock) -> None:
        self._reader = reader
        self._paths = paths
        self._clock = clock
        self._expired: frozenset[bytes] = frozenset()  # ids of the DataStores in which this home's READ has ended
        self._settings = -1  # that is valid for this settings counter …
        self._last_end, self._next_end = -inf, inf  # … and between these ends of grants
        self._ends_passed = 0

    def ends_passed(self) -> int:
        """Grows when the clock passes the end of a grant, also backwards. `find` may then return others."""
        if not self._last_end <= self._clock.wall() < self._next_end:
            self._ends_passed += 1
            self._settings, self._last_end, self._next_end = -1, -inf, inf
        return self._ends_passed

    def find(self) -> list[Origin]:
        """In the order of their precedence."""
        found, expired = [], self._expired_stores()
        for store in self._reader.datastores():
            if store.is_deleted or store.feed_id in expired or not (store.readable or self._awaits_key(store)):
                continue
            top = located(store, ROOT_NUMBER)
            for path, owner in self._paths:
                if owner not in ("", store.owner):
                    continue
                if path_covers(path, store.path):
                    names = tuple(filter(None, store.path[len(path.rstrip(b"/")) :].split(b"/")))
                    found.append(Origin(names, top, short_owner(store), store.readable))
                elif path_covers(store.path, path):
                    with suppress(NotFound, Refused):
                        below = path[len(store.path) :].strip(b"/").split(b"/")
                        inside = self._inside(top, below) if store.readable else top  # which may have the folder
                        found.append(Origin((), inside, short_owner(store), store.readable))
        return found

    def _expired_stores(self) -> frozenset[bytes]:
        """Not those without any grant: after a rename the grant may arrive a moment later than the new path."""
        self.ends_passed()
        reader, now = self._reader, self._clock.wall()
        if (settings := reader.settings_counter()) != self._settings:
            stores = [store for store in reader.datastores() if store.readable]
            ends = {
                owner: {grant.valid_until_milliseconds / 1000 for grant in reader.grants_of(owner)} - {0}
                for owner in {store.owner for store in stores}
            }
            limited = [store.feed_id for store in stores if ends[store.owner]]
            self._expired = frozenset(
                one for one in limited if not reader.may_read_here(one, now) and reader.may_read_here(one, 0.0)
            )
            all_ends = {-inf, inf}.union(*ends.values())
            self._last_end = max(end for end in all_ends if end <= now)
            self._next_end = min(end for end in all_ends if end > now)
            self._settings = settings
        return self._expired

    def _awaits_key(self, store: DataStore) -> bool:
        """Whether its names were read here, and will be again when the newer key has come."""
        feed = self._reader.feed(store.feed_id)
        was_read = feed is not None and feed.opened_seq > 0
        return was_read and self._reader.may_read_here(store.feed_id, self._clock.wall())

    def _inside(self, ino: int, names: Sequence[bytes]) -> int:
        """The folder at a path inside a DataStore. Raises: NotFound, Refused."""
        for name in names:
            node = self._reader.tree.lookup(ino, name)
            if not node.is_directory or node.ino >> NUMBER_BITS != ino >> NUMBER_BITS:
                raise NotFound("another DataStore stands there, or a file")
            ino = node.ino
        return ino


def short_owner(store: DataStore) -> bytes:
    """What people call its owner."""
    return store.owner.split(".")[0].encode()
