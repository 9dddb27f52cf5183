"""Feeds that end here before a snapshot that another member offered.

A recovery may end without such a feed, and a removed owner makes no new snapshot. The tree here is then outdated, and
own nodes may hold chunks of versions that the database does not know.
"""

from collective.catalog.database.connection import Database
from collective.catalog.queries.reader import Reader
from collective.wire import feed_pb2


def note_offered(database: Database, feed_id: bytes, base: feed_pb2.Position) -> None:
    """Record the base of a verified offer, unless a later one is recorded."""
    known = _offered(database, feed_id)
    if (base.epoch_number, base.seq) > (known.epoch_number, known.seq):
        with database.change():
            database.set_meta(f"offered_epoch {feed_id.hex()}", base.epoch_number)
            database.set_meta(f"offered_seq {feed_id.hex()}", base.seq)


def lacks_snapshot(reader: Reader, feed_id: bytes) -> bool:
    """Whether neither a snapshot nor entries have brought the feed to the latest base that was offered."""
    base = _offered(reader.database, feed_id)
    return base.seq > 0 and not reader.has_reached(feed_id, base)


def _offered(database: Database, feed_id: bytes) -> feed_pb2.Position:
    return feed_pb2.Position(
        epoch_number=database.meta(f"offered_epoch {feed_id.hex()}") or 0,
        seq=database.meta(f"offered_seq {feed_id.hex()}") or 0,
    )
