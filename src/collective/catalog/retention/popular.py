"""Files that this home's mounts read on two days. It keeps them whole on its own nodes while it has space.

    read --again on a later day--> popular --space is needed, and it was read longest ago--> forgotten
      |--not again for a month--> forgotten

As with pins, this is on an inode, such copies are stated and not placed, and they are no surplus.
"""

import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import DataStore

FREE_PART = 5  # one part in so many of the nodes' capacity stays free of popular copies
PAUSE_SECONDS = 6 * 3600  # a film that ends after midnight was not watched on two days
REMEMBERED_SECONDS = 30 * 86400
MOST_FILES = 2000  # that were read once, and as many popular ones: each of them is looked at every minute
_READ = "read "  # then the store's number and the inode's, in `meta`; the value is when it was read first
POPULAR = "popular "  # the same; when it was read last


class PopularFile(NamedTuple):
    """`read_at` in seconds since 1970. `is_placed`: the owner counts on this home's copy."""

    read_at: int
    key: str
    store: DataStore
    version_id: bytes
    size_bytes: int
    is_here: bool
    is_placed: bool


# ------------------------------------------------------------ decisions


def is_later_day(first: float, now: float) -> bool:
    """Whether reading a file at these two times (seconds since 1970) is reading it on two days, as clocks here say."""
    is_apart = PAUSE_SECONDS <= now - first <= REMEMBERED_SECONDS
    return is_apart and time.localtime(first)[:3] != time.localtime(now)[:3]


def missing_space_bytes(free_bytes: int, total_bytes: int) -> int:
    """How many bytes must be freed to restore the reserve of `FREE_PART`; negative if more is free."""
    return -(-total_bytes // FREE_PART) - free_bytes


def has_space(size_bytes: int, free_bytes: int, total_bytes: int) -> bool:
    """Whether a popular copy may be made on nodes with this free space and capacity."""
    return total_bytes > 0 and missing_space_bytes(free_bytes - size_bytes, total_bytes) <= 0


def longest_unread(files: Iterable[PopularFile], wanted_bytes: int) -> list[PopularFile]:
    """The least recently read files whose copies free `wanted_bytes`, or all that free anything."""
    going = []
    for file in sorted((one for one in files if one.is_here and not one.is_placed), key=lambda one: one.read_at):
        if wanted_bytes <= 0:
            break
        going.append(file)
        wanted_bytes -= file.size_bytes
    return going


# ------------------------------------------------------------ what is remembered


def note_read(writer: FeedWriter, read: Mapping[bytes, float], stores: Collection[int]) -> None:
    """Mounts read these contents (version -> seconds since 1970); those in other DataStores than `stores` (numbers) do
    not matter, nor those in one that was adopted."""
    shown = {store.store_number for store in writer.reader.datastores() if not store.is_hidden}.intersection(stores)
    with writer.database.change():
        for version_id, now in read.items():
            files = writer.database.rows("SELECT store, number FROM inodes WHERE version_id = ?", version_id)
            if place := next((f"{store} {number}" for store, number in files if store in shown), None):
                _note(writer, place, int(now))
        oldest = int(max(read.values())) - REMEMBERED_SECONDS
        writer.database.execute("DELETE FROM meta WHERE key GLOB ? AND value < ?", f"{_READ}*", oldest)
        for kind in (_READ, POPULAR):
            writer.database.trim_meta(kind, MOST_FILES)


def _note(writer: FeedWriter, place: str, now: int) -> None:
    first = writer.database.meta(_READ + place)
    if writer.database.meta(POPULAR + place) is not None or (first is not None and is_later_day(first, now)):
        _forget(writer, [_READ + place])
        writer.database.set_meta(POPULAR + place, now)
    elif first is None or now - first > REMEMBERED_SECONDS:
        writer.database.set_meta(_READ + place, now)


def popular_files(writer: FeedWriter) -> list[PopularFile]:
    """Those that still exist and that this home may read; the last read first."""
    stores = {store.store_number: store for store in writer.reader.datastores() if store.readable}
    found = []
    for place, read_at in writer.database.meta_with_prefix(POPULAR).items():
        store_number, number = map(int, place.split())
        if (store := stores.get(store_number)) is None:
            continue
        for version_id, size, is_here, is_placed in writer.database.rows(
            "SELECT i.version_id, i.size_bytes, EXISTS (SELECT 1 FROM held h WHERE h.feed_id = ?3"
            " AND h.version_id = i.version_id) OR EXISTS (SELECT 1 FROM copies c WHERE c.feed_id = ?3"
            " AND c.version_id = i.version_id AND c.domain = ?4 AND c.held), EXISTS (SELECT 1 FROM placements p"
            " WHERE p.feed_id = ?3 AND p.version_id = i.version_id AND p.domain = ?4)"
            " FROM inodes i WHERE i.store = ?1 AND i.number = ?2 AND i.version_id IS NOT NULL",
            store_number,
            number,
            store.feed_id,
            writer.own_domain,
        ):
            found.append(PopularFile(read_at, POPULAR + place, store, version_id, size, bool(is_here), bool(is_placed)))
    return sorted(found, key=lambda file: -file.read_at)


def forget_longest_unread(writer: FeedWriter, wanted_bytes: int) -> set[tuple[bytes, bytes]]:
    """Stop keeping the files that `longest_unread` selects, to free space; returns their (store, version)."""
    going = longest_unread(popular_files(writer), wanted_bytes) if wanted_bytes > 0 else []
    _forget(writer, [file.key for file in going])
    return {(file.store.feed_id, file.version_id) for file in going}


def forget_other_stores(writer: FeedWriter, stores: Collection[int]) -> None:
    """Forget the popular files outside these DataStores (numbers), which the configuration names."""
    places = writer.database.meta_with_prefix(POPULAR)
    _forget(writer, [POPULAR + place for place in places if int(place.split()[0]) not in stores])


def _forget(writer: FeedWriter, keys: Sequence[str]) -> None:
    if keys:
        writer.database.execute_many("DELETE FROM meta WHERE key = ?", [(key,) for key in keys])
