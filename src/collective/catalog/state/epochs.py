"""The epochs on a feed's chain, where two chains of one feed meet, and entries that are on no chain any more."""

from dataclasses import dataclass

from collective.catalog.database.connection import Database
from collective.catalog.entries.entry import ParsedEntry
from collective.catalog.queries.reader import Reader
from collective.wire import feed_pb2


@dataclass(frozen=True)
class Epoch:
    """One epoch on the chain; `last_seq` the head's in the newest."""

    number: int
    id: bytes
    first_seq: int
    last_seq: int


def note_entry(database: Database, feed: int, header: feed_pb2.Header) -> None:
    """Record the epoch of an appended entry, if that is the epoch's first."""
    database.execute(
        "INSERT OR IGNORE INTO epochs VALUES (?, ?, ?, ?)", feed, header.epoch_number, header.epoch_id, header.seq
    )


def epochs_of(reader: Reader, feed_id: bytes) -> list[Epoch]:
    """The epochs on the chain, oldest first; empty when nothing of the feed is here."""
    rows = reader.database.rows(
        "SELECT e.number, e.epoch_id, e.first_seq, f.seq FROM epochs e JOIN feeds f ON f.id = e.feed"
        " WHERE f.feed_id = ? ORDER BY e.number",
        feed_id,
    )
    firsts = [row[2] for row in rows]
    lasts = [first - 1 for first in firsts[1:]] + [row[3] for row in rows[-1:]]
    return [Epoch(number, id_, first, last) for (number, id_, first, _), last in zip(rows, lasts, strict=True)]


def has_place(reader: Reader, feed_id: bytes, epoch_id: bytes, seq: int) -> bool:
    """Whether the chain here has a place with that epoch id and seq."""
    return any(one.id == epoch_id and one.first_seq <= seq <= one.last_seq for one in epochs_of(reader, feed_id))


def entry_hash_at(reader: Reader, feed_id: bytes, epoch_id: bytes, seq: int) -> bytes | None:
    """The hash of the entry here with that epoch id and seq, None when there is none (or it was dropped)."""
    return reader.entry_hash(feed_id, seq) if has_place(reader, feed_id, epoch_id, seq) else None


def is_in_snapshot(reader: Reader, header: feed_pb2.Header) -> bool:
    """Whether a snapshot covers an entry's position here. The entry at that position was verified when it arrived."""
    row = reader.database.row("SELECT dropped_seq FROM feeds WHERE feed_id = ?", header.feed_id)
    return row is not None and header.seq <= row[0] and has_place(reader, header.feed_id, header.epoch_id, header.seq)


def last_kept_seq(reader: Reader, feed_id: bytes, base: feed_pb2.Position) -> int:
    """The last seq here that survives an epoch with this base, as far as this home can tell."""
    kept = 0
    for epoch in epochs_of(reader, feed_id):
        if epoch.number < base.epoch_number:
            kept = epoch.last_seq
        elif epoch.id == base.epoch_id:
            kept = min(epoch.last_seq, base.seq)
    return kept


def seq_of_age(reader: Reader, store_id: bytes, age_seconds: int) -> int:
    """The last entry of an own DataStore's feed that is certainly so old; 0 if none is. Age is this coordinator's
    running time, independent of any clock: `noted_heads` records each head once per day of running
    (catalog/retention/running_time)."""
    row = reader.database.row(
        "SELECT epoch_number, epoch_id, seq FROM noted_heads WHERE feed_id = ?"
        " AND running_seconds <= (SELECT value FROM meta WHERE key = 'running_seconds') - ?"
        " ORDER BY running_seconds DESC LIMIT 1",
        store_id,
        age_seconds,
    )
    if row is None:
        return 0
    noted = feed_pb2.Position(epoch_number=row[0], epoch_id=row[1], seq=row[2])
    return last_kept_seq(reader, store_id, noted)  # superseded entries were signed again, so they are younger


def meeting_seq(reader: Reader, feed_id: bytes, theirs: feed_pb2.Position | None) -> int:
    """The seq after which to send entries to a member whose head is `theirs`.

    - Their head is on our chain: after it.
    - Their head is past the end of its epoch here: after that end, where the next epoch's first entry names its base.
    - They have another entry at one of our positions: from our entry on, as evidence of the fork.
    - Their epoch is unknown here: from our first epoch that is not older; nothing if there is none.

    In the last case the root feed, which is short, is sent whole: partitioned homes may have opened several epochs.
    """
    if theirs is None or not theirs.seq:
        return 0
    epochs = epochs_of(reader, feed_id)
    for epoch in epochs:
        if epoch.id != theirs.epoch_id:
            continue
        if theirs.seq > epoch.last_seq:
            return epoch.last_seq
        existing = entry_hash_at(reader, feed_id, theirs.epoch_id, theirs.seq)
        return theirs.seq if existing in (None, theirs.hash) else theirs.seq - 1
    feed = reader.feed(feed_id)
    for epoch in epochs:
        if epoch.number >= theirs.epoch_number:
            return 0 if feed is not None and feed.kind == "root" else epoch.first_seq - 1
    return epochs[-1].last_seq if epochs else 0


def keep_abandoned(database: Database, entry: ParsedEntry) -> None:
    """Store a superseded entry. A new one makes the later ones due for replay again: the removal of a file may have
    been returned before its creation."""
    header = entry.header
    values = header.feed_id, header.epoch_number, header.epoch_id, header.seq, entry.hash, entry.raw
    later = "UPDATE abandoned SET replayed = 0 WHERE feed_id = ? AND (epoch_number, seq) > (?, ?) AND replayed"
    with database.change():
        if database.execute("INSERT OR IGNORE INTO abandoned VALUES (?, ?, ?, ?, ?, ?, 0, 0)", *values):
            database.execute(later, header.feed_id, header.epoch_number, header.seq)
