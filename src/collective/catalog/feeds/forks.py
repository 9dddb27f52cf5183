"""A feed with two signed branches: the evidence, and which branch a home continues on.

    follower:  no fork --a second entry for one place--> found --a later epoch--> collecting --switch--> no fork
    writer:    no fork --a second entry for one place--> collecting --switch, or its new epoch--> no fork

A home collects other branches in the table `forks`, and switches when the hashes lead from its chain to an entry that
outranks its head: one of a later epoch, and at the feed's writer also a later one of the same epoch. So the writer
opens its next epoch on the longest branch, and all followers switch to that one.
"""

from __future__ import annotations

from collective.catalog.database.connection import Database
from collective.catalog.entries.chain_rules import Feed, ForkState
from collective.catalog.entries.entry import MAX_SEQ, ParsedEntry, parse_entry
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.queries.reader import Reader
from collective.catalog.state.epochs import epochs_of
from collective.catalog.state.stores import note_change
from collective.wire import feed_pb2


def is_collecting(writer: FeedWriter, feed: Feed) -> bool:
    """Whether this home may switch to another branch of a feed."""
    return feed.forked is ForkState.OUTRANKED or (feed.forked is ForkState.FOUND and writer.is_own(feed.feed_id))


def outranks(entry: ParsedEntry, feed: Feed, *, own: bool) -> bool:
    """Whether the branch of an entry wins against the chain here. `own`: this home writes the feed."""
    header, head = entry.header, feed.head
    is_longer = header.epoch_id == head.epoch_id and header.seq > head.seq
    return header.epoch_number > head.epoch_number or (own and is_longer)


def keep_evidence(database: Database, entry: ParsedEntry, state: ForkState) -> None:
    """Keep an entry of another branch. The feed stays at its head until `end_fork`."""
    header = entry.header
    with database.change():
        if database.execute("INSERT OR IGNORE INTO forks VALUES (?, ?, ?)", header.feed_id, header.seq, entry.raw):
            note_change(database)
        database.execute("UPDATE feeds SET forked = max(forked, ?) WHERE feed_id = ?", state.value, header.feed_id)


def end_fork(database: Database, feed_id: bytes) -> None:
    """Go on with the chain as it stands; inside a change. The stock of inode numbers may be another branch's lease."""
    if database.execute("UPDATE feeds SET forked = 0 WHERE feed_id = ? AND forked", feed_id):
        database.execute("DELETE FROM number_stock WHERE feed_id = ?", feed_id)
    database.execute("DELETE FROM forks WHERE feed_id = ?", feed_id)


def collected_parent(database: Database, entry: ParsedEntry) -> ParsedEntry | None:
    """The entry before this one, if it is among the evidence."""
    header = entry.header
    rows = database.column("SELECT entry FROM forks WHERE feed_id = ? AND seq = ?", header.feed_id, header.seq - 1)
    return next((one for one in map(parse_entry, rows) if one.hash == header.previous_hash), None)


def follows_chain(reader: Reader, feed: Feed, entry: ParsedEntry) -> bool:
    """Whether the entry before this one is on the chain here."""
    header = entry.header
    if header.seq > feed.head.seq:
        return header.previous_hash == feed.head.hash
    rival = reader.database.value("SELECT entry FROM entries WHERE feed = ? AND seq = ?", feed.id, header.seq)
    return rival is not None and parse_entry(rival).header.previous_hash == header.previous_hash


def branch_up_to(reader: Reader, feed: Feed, last: ParsedEntry) -> list[bytes] | None:
    """The entries from the chain here up to `last`, in order; None while one of them is missing."""
    branch, entry = [last.raw], last
    while not follows_chain(reader, feed, entry):
        if (parent := collected_parent(reader.database, entry)) is None:
            return None
        branch.append((entry := parent).raw)
    return branch[::-1]


def positions_to_ask(writer: FeedWriter) -> dict[bytes, feed_pb2.Position]:
    """What a request names in place of the heads of forked feeds; on the writer thread."""
    feeds = filter(None, map(writer.reader.feed, writer.forked_feeds()))
    return {one.feed_id: _position(writer, one) for one in feeds}


def _position(writer: FeedWriter, feed: Feed) -> feed_pb2.Position:
    """Asks for a later epoch, or for the beginning of the collected branch: twice as far back each time. The position
    has no hash, so the answer includes it."""
    reader, head = writer.reader, feed.head
    if feed.feed_id in writer.member_responses.stopped:
        return feed_pb2.Position(epoch_number=MAX_SEQ, seq=1)  # for nothing
    if not is_collecting(writer, feed):
        return feed_pb2.Position(epoch_number=head.epoch_number + 1, seq=1)
    query = "SELECT min(min(seq), ?2), min(max(seq), ?2) FROM forks WHERE feed_id = ?1"
    ((lowest, highest),) = reader.database.rows(query, feed.feed_id, head.seq)
    seq = max(2 * lowest - highest - 2, feed.dropped_seq)
    epoch = next(one for one in epochs_of(reader, feed.feed_id) if seq <= one.last_seq)
    return feed_pb2.Position(epoch_number=epoch.number, epoch_id=epoch.id, seq=seq)


def evidence_for_writer(reader: Reader, feed: Feed) -> list[bytes]:
    """An entry of each branch. Whichever copy of the writer's home gets them lacks one."""
    other = reader.database.column("SELECT entry FROM forks WHERE feed_id = ? LIMIT 1", feed.feed_id)
    return [*other, *reader.entries_after(feed.feed_id, feed.head.seq - 1, max_entries=1)]
