"""The place in a DataStore's feed that belongs to a time.

Entries have wall times from the owner's clock, which may have been wrong for a while. A snapshot has only the writers'
times: when each kept content ended, and each inode's ctime. It does not say when a file was made that has changed
since. So it gives two bounds, between which files were only added.
"""

from itertools import accumulate

from collective.catalog.entries.chain_rules import Feed
from collective.catalog.models import DataStore, path_text
from collective.catalog.queries.reader import Reader
from collective.catalog.tree.inode_tables import CHANGES_PER_SEQ
from collective.wire import feed_pb2

JITTER_NS = 60 * 10**9  # a clock that is set back by less counts as standing still
FUTURE_NS = 600 * 10**9  # an entry that is dated further ahead of the present is surely from a wrong clock


def place_in_snapshot(reader: Reader, store: DataStore, feed: Feed, at_ns: int) -> int:
    """The lower bound of the last change up to a time, among those that a snapshot stands for."""
    change = reader.database.value(
        "SELECT max((SELECT coalesce(max(content_change), 0) FROM inodes WHERE store = ?1 AND ctime_ns <= ?2),"
        " (SELECT coalesce(max(replaced_change), 0) FROM history WHERE store = ?1 AND replaced_ns <= ?2))",
        store.store_number,
        at_ns,
    )
    return min(change, feed.dropped_seq * CHANGES_PER_SEQ + CHANGES_PER_SEQ - 1)


def place_to_show(reader: Reader, store: DataStore, at_ns: int, now_ns: float) -> tuple[int, str]:
    """The last change up to a time, and a note for the user if that is uncertain. Reads the whole feed."""
    if (feed := reader.feed(store.feed_id)) is None:
        return 0, ""
    times = [wall_ns(reader, feed, seq) for seq in range(feed.dropped_seq + 1, feed.head.seq + 1)]
    count, is_certain = _count_up_to(times, at_ns, now_ns + FUTURE_NS)
    if not count and feed.dropped_seq:
        return _upper_bound(reader, store, feed, at_ns)
    note = f"the clock of the owner of {path_text(store.path)} was wrong once: files may be older or newer"
    return (feed.dropped_seq + count + 1) * CHANGES_PER_SEQ - 1, "" if is_certain else note


def _count_up_to(times: list[int], at_ns: int, latest_ns: float) -> tuple[int, bool]:
    """How many entries were made up to a time, and whether that is certain. Where the clock was set back, the entry
    that is dated closest before that time is taken for the last. Dates after `latest_ns` are surely wrong."""
    times = list(accumulate(times, _without_jitter))
    _, count = max(((time, count) for count, time in enumerate(times, 1) if time <= at_ns), default=(0, 0))
    includes_later = any(at_ns < time <= latest_ns for time in times[:count])
    omits_earlier = any(time <= at_ns for time in times[count:])
    is_next_undated = count < len(times) and times[count] > latest_ns
    return count, not (includes_later or omits_earlier or is_next_undated)


def _without_jitter(last_ns: int, next_ns: int) -> int:
    return last_ns if last_ns - JITTER_NS < next_ns < last_ns else next_ns


def _upper_bound(reader: Reader, store: DataStore, feed: Feed, at_ns: int) -> tuple[int, str]:
    """As `place_to_show` within a snapshot: the change at which no file is missing."""
    lower, end = place_in_snapshot(reader, store, feed, at_ns), (feed.dropped_seq + 1) * CHANGES_PER_SEQ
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
        wall_ns(reader, feed, feed.dropped_seq + 1) // 1_000_000,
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


def wall_ns(reader: Reader, feed: Feed, seq: int) -> int:
    """When an entry was made, by its writer's clock; 0 if it is not here."""
    row = reader.database.row("SELECT entry FROM entries WHERE feed = ? AND seq = ?", feed.id, seq)
    if row is None:
        return 0
    header = feed_pb2.Header.FromString(feed_pb2.Entry.FromString(row[0]).header)
    return header.wall_milliseconds * 1_000_000
