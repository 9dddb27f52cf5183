"""The place in a DataStore's feed that belongs to a time.

Entries have wall times from the owner's clock. A snapshot has only the writers' times: when each kept
content ended, and each inode's ctime. It does not say when a file was made that has changed since. So it gives two
bounds, between which files were only added.
"""

from __future__ import annotations

from collective.catalog.models import DataStore, path_text
from collective.catalog.queries.reader import Reader
from collective.catalog.tree.inode_tables import CHANGES_PER_SEQ
from collective.wire import feed_pb2


def place_in_feed(reader: Reader, store: DataStore, at_ns: int) -> int:
    """The last change that was made in a DataStore up to a time; within a snapshot the lower bound."""
    feed = reader.feed(store.feed_id)
    if feed is None:
        return 0
    first, last = feed.dropped_seq, feed.head.seq
    while first < last:  # the last entry up to that time lies in [first, last]
        middle = (first + last + 1) // 2
        if _wall_ns(reader, feed.id, middle) <= at_ns:
            first = middle
        else:
            last = middle - 1
    if first > feed.dropped_seq or not feed.dropped_seq:
        return first * CHANGES_PER_SEQ + CHANGES_PER_SEQ - 1
    change = reader.database.value(
        "SELECT max((SELECT coalesce(max(content_change), 0) FROM inodes WHERE store = ?1 AND ctime_ns <= ?2),"
        " (SELECT coalesce(max(replaced_change), 0) FROM history WHERE store = ?1 AND replaced_ns <= ?2))",
        store.store_number,
        at_ns,
    )
    return min(change, feed.dropped_seq * CHANGES_PER_SEQ + CHANGES_PER_SEQ - 1)


def place_to_show(reader: Reader, store: DataStore, at_ns: int) -> tuple[int, str]:
    """As `place_in_feed`, but the upper bound, at which no file is missing; and a note for the user if in doubt."""
    lower, feed = place_in_feed(reader, store, at_ns), reader.feed(store.feed_id)
    if feed is None or not feed.dropped_seq or lower >= (end := (feed.dropped_seq + 1) * CHANGES_PER_SEQ):
        return lower, ""
    # Where the bounds cross, the upper one holds: a queued change is committed after its time, and none before. Only a
    # time after the snapshot's own is surely from a wrong clock.
    first_ended, first_credible = reader.database.rows(
        "SELECT coalesce(min(replaced_change), ?3),"
        " coalesce(min(replaced_change) FILTER (WHERE replaced_change > ?4 OR replaced_ns / 1000000 <= ?5), ?3)"
        " FROM history WHERE store = ?1 AND replaced_ns > ?2 AND +replaced_change < ?3",
        store.store_number,
        at_ns,
        end,
        lower,
        _wall_ns(reader, feed.id, feed.dropped_seq + 1) // 1_000_000,
    )[0]
    upper = first_credible - 1
    cause = f"this home has only a snapshot of {path_text(store.path)} for that time"
    if first_ended <= lower:
        return upper, f"{cause}, with times out of order: files may be missing, older or newer"
    has_undated = reader.database.has(
        "SELECT 1 FROM inodes WHERE store = ?1 AND content_change BETWEEN ?2 AND ?3"
        " UNION ALL SELECT 1 FROM history WHERE store = ?1 AND change BETWEEN ?2 AND ?3 LIMIT 1",
        store.store_number,
        lower + 1,
        upper,
    )
    return upper, f"{cause}: files that were added later may be included" if has_undated else ""


def _wall_ns(reader: Reader, feed: int, seq: int) -> int:
    row = reader.database.row("SELECT entry FROM entries WHERE feed = ? AND seq = ?", feed, seq)
    if row is None:
        return 0
    header = feed_pb2.Header.FromString(feed_pb2.Entry.FromString(row[0]).header)
    return header.wall_milliseconds * 1_000_000
