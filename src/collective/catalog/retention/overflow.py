"""Files that leave this home while its storage is nearly full, in own DataStores that were made so (`--overflow`).

    here and elsewhere --those opened longest ago, once as many others hold them as copies are asked for--> elsewhere
        --too few others hold one--> placed here too, fetched, and sent on (transfer/replicas)

A file counts as opened when programs read it through this home's mounts, or when it was changed last.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from itertools import islice
from typing import NamedTuple

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.holdings import PLACED_HERE, STATED_HERE
from collective.catalog.models import DataStore
from collective.catalog.queries.former_folders import former_folder
from collective.catalog.retention.pins import is_pinned
from collective.core.sizes import MIB
from collective.wire import feed_pb2

OVERFLOW = "overflow"  # in a DataStore's metadata: "yes"
LEAST_BYTES = MIB  # smaller files free little space, and media servers read them most
MOST_OPENED = 10_000  # that are remembered; the others count as opened when they were changed
LOOKED_AT_ONCE = 1024
MOST_COMPARED = 16  # versions of one size; more are parts of an archive, and no duplicates
_OPENED = "opened "  # then the store's number and the inode's, in `meta`; the value is when (seconds since 1970)
_Row = tuple[float, bytes, int]


class OverflowTotals(NamedTuple):
    """Files of an own DataStore that are at other homes alone."""

    files: int
    size_bytes: int


def overflows(store: DataStore) -> bool:
    """Whether its owner's home may keep copies elsewhere alone."""
    return bool(store.metadata.get(OVERFLOW))


def note_opened(writer: FeedWriter, opened: Mapping[bytes, float]) -> None:
    """Programs read these contents (version -> seconds since 1970)."""
    database = writer.database
    with database.change():
        for version_id, now in opened.items():
            for store, number in database.rows("SELECT store, number FROM inodes WHERE version_id = ?", version_id):
                database.set_meta(f"{_OPENED}{store} {number}", int(now))
        database.trim_meta(_OPENED, MOST_OPENED)


def longest_unopened(writer: FeedWriter, store: DataStore, limit: int | None = LOOKED_AT_ONCE) -> Iterator[_Row]:
    """(when it was opened, version id, plain bytes) of the versions that may leave this home. Removed, overwritten and
    unreadable ones come first, then the least recently opened. `limit` None: all, pinned ones too, for a move between
    this home's nodes. Reads every version: not for event loops.

    Versions with the same chunks free space only when all have left. So with a `limit` they come together, and the
    latest opening counts for all. What `--from-folder` removed is left out while the new DataStore has it here."""
    rows = writer.database.rows(
        "SELECT coalesce((SELECT max(max(i.ctime_ns / 1000000000, coalesce((SELECT value FROM meta"
        f" WHERE key = '{_OPENED}' || i.store || ' ' || i.number), 0))) FROM inodes i WHERE i.version_id = v.version_id"
        " AND i.store = ?3), 0) AS opened, v.version_id, v.size_bytes FROM versions v WHERE v.feed_id = ?2"
        f" AND NOT v.released AND v.size_bytes >= ?4 AND {STATED_HERE} AND {PLACED_HERE} AND NOT EXISTS (SELECT 1"
        " FROM snapshots t WHERE v.version_id IN (t.public_version, t.sealed_version)) ORDER BY opened, v.seq",
        writer.own_domain,
        store.feed_id,
        store.store_number,
        LEAST_BYTES,
    )
    converted = _converted_chunk_lists(writer, store) if rows and not rows[0][0] else set()

    @cache
    def chunks(version_id: bytes) -> int:
        return _chunk_list(writer.reader.layout(store.feed_id, version_id))

    free = (row for row in rows if row[0] or not converted or chunks(row[1]) not in converted)
    if limit is None:
        return free
    leading = list(islice((row for row in free if not is_pinned(writer, row[1])), limit))
    same_size: dict[int, list[_Row]] = {size_bytes: [] for _, _, size_bytes in leading}
    for row in rows:
        if (alike := same_size.get(row[2])) is not None and len(alike) <= MOST_COMPARED:
            alike.append(row)
    groups: dict[bytes, list[_Row]] = {}  # by the first version
    for row in leading:
        alike = same_size[row[2]]
        group = [one for one in alike if chunks(one[1]) == chunks(row[1])] if 1 < len(alike) <= MOST_COMPARED else [row]
        if not any(is_pinned(writer, one[1]) for one in group if one is not row):
            groups[group[0][1]] = group
    ordered = sorted(groups.values(), key=lambda group: group[-1][0])
    return ((group[-1][0], *row[1:]) for group in ordered for row in group)


def _converted_chunk_lists(writer: FeedWriter, store: DataStore) -> set[int]:
    """Of the files that are placed here in the DataStores that were made from this one's folders."""
    query = (
        "SELECT v.layout FROM versions v WHERE v.feed_id = ?2 AND NOT v.released AND v.size_bytes >= ?3"
        f" AND {PLACED_HERE} AND EXISTS (SELECT 1 FROM inodes i WHERE i.version_id = v.version_id)"
    )
    return {
        _chunk_list(writer.database.decode(feed_pb2.Layout, layout))
        for new in writer.reader.own_datastores()
        if (old := former_folder(writer.reader, new)) and old.store.feed_id == store.feed_id
        for layout in writer.database.column(query, writer.own_domain, new.feed_id, LEAST_BYTES)
    }


def _chunk_list(layout: feed_pb2.Layout) -> int:
    return hash(tuple(layout.pages))


def leaving_bytes(writer: FeedWriter, store: DataStore) -> int:
    """Plain bytes that are not to be here any more, and that the next round of deletion gives up."""
    return writer.database.value(
        "SELECT CAST(total(v.size_bytes) AS INTEGER) FROM versions v WHERE v.feed_id = ?2 AND NOT v.released"
        f" AND {STATED_HERE} AND NOT {PLACED_HERE}",
        writer.own_domain,
        store.feed_id,
    )


def leave(writer: FeedWriter, version: tuple[bytes, bytes], members: Sequence[str]) -> None:
    """Place a version on these other members alone."""
    placement = feed_pb2.Placement(version_id=version[1], members=members)
    writer.append_store(version[0], feed_pb2.StorePublic(placements=[placement]))


def elsewhere(writer: FeedWriter) -> dict[bytes, OverflowTotals]:
    """By own DataStore, what has left this home."""
    rows = writer.database.rows(
        "SELECT v.feed_id, count(*), CAST(total(v.size_bytes) AS INTEGER) FROM datastores d CROSS JOIN stated_copies s"
        " INDEXED BY stated_copies_lost ON s.domain = ?1 AND s.feed_id = d.feed_id AND s.held = 0"
        " CROSS JOIN versions v ON v.feed_id = s.feed_id AND v.version_id = s.version_id"
        f" WHERE d.owner = ?1 AND NOT v.released AND NOT {PLACED_HERE} GROUP BY v.feed_id",
        writer.own_domain,
    )
    return {store: OverflowTotals(files, size) for store, files, size in rows}
