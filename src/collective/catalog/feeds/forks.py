"""A feed with two signed branches: the evidence, and which branch a home continues on.

    follower:  no fork --a second entry for one place--> found --a later epoch--> outranked --switch--> no fork
    writer:    no fork --a second entry for one place--> found --switch, or its new epoch--> no fork

The writer and an outranked follower collect other branches in the table `forks`. They switch when the hashes lead from
their chain to an entry that outranks its head: one of a later epoch, and at the writer also a later one of the same
epoch. So the writer opens its next epoch on the longest branch, and all followers switch to that one.
"""

from collective.catalog.database.connection import Database
from collective.catalog.entries.chain_rules import Feed, ForkState
from collective.catalog.entries.entry import MAX_SEQ, ParsedEntry, epoch_start_of, parse_entry
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.queries.reader import Reader
from collective.catalog.state.epochs import epochs_of, keep_abandoned
from collective.catalog.state.stores import note_change
from collective.wire import feed_pb2

QUEUE_BASE = "queue_base"  # begins a key in `meta`: feed id, hash of an entry, id of the last change queued on it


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


def end_fork(writer: FeedWriter, feed_id: bytes) -> None:
    """Go on with the chain as it stands; inside a change. The feed's writer keeps the whole branches that it has
    collected, to sign them again. The stock of inode numbers may be another branch's lease."""
    database, reader = writer.database, writer.reader
    if (feed := reader.feed(feed_id)) is None:
        return
    kept = set(database.column("SELECT hash FROM abandoned WHERE feed_id = ?", feed_id))
    rows = database.connection().execute("SELECT entry FROM forks WHERE feed_id = ? ORDER BY seq", (feed_id,))
    for entry in (parse_entry(raw) for (raw,) in rows) if writer.is_own(feed_id) else ():
        is_whole = entry.header.previous_hash in kept or follows_chain(reader, feed, entry)
        if is_whole and reader.entry_hash(feed_id, entry.header.seq) != entry.hash:
            keep_abandoned(database, entry)
            kept.add(entry.hash)
    rows.close()
    if database.execute("DELETE FROM forks WHERE feed_id = ?", feed_id):
        database.execute("UPDATE feeds SET forked = 0 WHERE feed_id = ?", feed_id)
        database.execute("DELETE FROM number_stock WHERE feed_id = ?", feed_id)


def note_queue_base(database: Database, feed: Feed) -> None:
    """Record that the queued changes of an own DataStore build on a head that is being rolled back. They wait until
    catalog/recovery/renumbering has changed their inode numbers. Inside a change."""
    query = "SELECT random FROM staged WHERE feed_id = ? AND state = 'waiting' ORDER BY number DESC LIMIT 1"
    if (last := database.value(query, feed.feed_id)) and not queue_awaits_replay(database, feed.feed_id):
        database.set_meta(f"{QUEUE_BASE} {feed.feed_id.hex()} {feed.head.hash.hex()} {last.hex()}", 1)


def queue_awaits_replay(database: Database, feed_id: bytes) -> bool:
    return database.has("SELECT 1 FROM meta WHERE key GLOB ?", f"{QUEUE_BASE} {feed_id.hex()} *")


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
    first = _first_collected(reader, feed)
    before = start.base if (start := epoch_start_of(first, feed.kind)) else first.header
    for epoch in reversed(epochs_of(reader, feed.feed_id)):  # the other branch has none of the later ones
        if epoch.first_seq <= seq and (epoch.id == before.epoch_id or epoch.number < before.epoch_number):
            return feed_pb2.Position(epoch_number=epoch.number, epoch_id=epoch.id, seq=min(seq, epoch.last_seq))
    return feed_pb2.Position()


def _first_collected(reader: Reader, feed: Feed) -> ParsedEntry:
    query = "SELECT entry FROM forks WHERE feed_id = ? ORDER BY seq LIMIT 1"
    return parse_entry(reader.database.value(query, feed.feed_id))


def evidence_for_writer(reader: Reader, feed: Feed) -> list[bytes]:
    """The entry here, and the one that contradicts it."""
    other = _first_collected(reader, feed)
    return [*reader.entries_after(feed.feed_id, min(other.header.seq, feed.head.seq) - 1, max_entries=1), other.raw]


def contradicts(one: ParsedEntry, other: ParsedEntry) -> bool:
    """Whether `other` stands in the place of `one`, or follows another entry there."""
    here, there = one.header, other.header
    named = {here.seq: other.hash, here.seq + 1: there.previous_hash}.get(there.seq, one.hash)
    return (here.feed_id, here.epoch_id) == (there.feed_id, there.epoch_id) and named != one.hash
