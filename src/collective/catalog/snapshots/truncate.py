"""Delete the entries that a snapshot covers.

The blocks of that snapshot stay in the database: a rollback to a later entry rebuilds the tables from them.
"""

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.state.snapshot_blocks import stored_blocks
from collective.core.errors import Conflict, NotFound

SWEPT_PER_SLICE = 64  # entries or blocks: some megabytes


def drop_entries(writer: FeedWriter, store_id: bytes, base_seq: int) -> None:
    """Let a base whose blocks are here stand for the entries up to it; `sweep_dropped` removes them, and older blocks.

    The caller knows they may go. Raises: Conflict, NotFound.
    """
    with writer.database.change() as connection:
        feed = writer.reader.feed(store_id)
        if feed is None or feed.head.seq < base_seq:
            raise Conflict("the feed has not reached that snapshot's base here")
        for encrypted in (False, True):
            if encrypted and not feed.opened_seq:
                continue  # a host that never opened anything needs the public part alone
            if next(stored_blocks(connection, store_id, base_seq, encrypted=encrypted), None) is None:
                raise NotFound("the snapshot that would stand for the entries is not here")
        writer.database.execute("UPDATE feeds SET dropped_seq = ? WHERE id = ?", base_seq, feed.id)


def sweep_dropped(writer: FeedWriter) -> bool:
    """Remove a slice of the entries and blocks that a snapshot here stands for; whether there may be more."""
    with writer.database.change():
        for query in (
            "DELETE FROM entries WHERE rowid IN (SELECT e.rowid FROM feeds f CROSS JOIN entries e"
            " WHERE f.dropped_seq > 0 AND e.feed = f.id AND e.seq <= f.dropped_seq LIMIT ?)",
            "DELETE FROM snapshot_blocks WHERE rowid IN (SELECT b.rowid FROM feeds f CROSS JOIN snapshot_blocks b"
            " WHERE f.dropped_seq > 0 AND b.feed_id = f.feed_id AND b.base_seq < f.dropped_seq LIMIT ?)",
        ):
            if writer.database.execute(query, SWEPT_PER_SLICE):
                return True
    return False
