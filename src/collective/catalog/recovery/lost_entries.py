"""Records the own store feeds whose last entries neither a restored database nor any other member had."""

from collections.abc import Iterator

from collective.catalog.feeds.rollback_check import lost_head
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.queries.reader import Reader
from collective.catalog.state.epochs import has_place
from collective.wire import feed_pb2


def note_lost_entries(writer: FeedWriter, feed_id: bytes) -> None:
    """Compare a recovered feed with its kept head, before a new epoch replaces that. Inside a change."""
    if (kept := lost_head(writer, feed_id)) and feed_id != writer.root_feed_id:
        key = f"lost_entry {feed_id.hex()} {kept.SerializeToString().hex()}"
        writer.database.execute("INSERT OR IGNORE INTO meta VALUES (?, ?)", key, int(writer.clock.wall()))


def feeds_with_lost_entries(reader: Reader, since: float) -> Iterator[bytes]:
    """A feed id for each loss found after `since` (seconds since 1970), unless a member returned the entries later."""
    for key in reader.database.column("SELECT key FROM meta WHERE key GLOB 'lost_entry *' AND value > ?", since):
        feed_id, position = map(bytes.fromhex, key.split()[1:])
        kept = feed_pb2.Position.FromString(position)
        if has_place(reader, feed_id, kept.epoch_id, kept.seq):
            continue  # the entries of a feed that was given up return to the chain
        if not reader.database.has("SELECT 1 FROM abandoned WHERE feed_id = ? AND hash = ?", feed_id, kept.hash):
            yield feed_id
