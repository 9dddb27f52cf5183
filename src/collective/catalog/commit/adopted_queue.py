"""Moves the changes that a removed owner never committed to the queue of the DataStore that adopted its files.

They fit there unchanged, since an adoption keeps inode numbers, version ids and keys (docs/protocol/adoption.md).
"""

from __future__ import annotations

from collective.catalog.commit.outbox import DONE, REFUSED, WAITING, note_queued, renumber
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import DataStore
from collective.catalog.queries.reader import Reader

# The removed owner did commit these. Their entry arrived after the move, and none follows in the adopter's feed.
_COMMITTED_BEFORE = (
    f"FROM staged WHERE feed_id = ?2 AND state = '{DONE}' AND EXISTS (SELECT 1 FROM operations o JOIN feeds f"
    " ON f.id = o.feed WHERE (o.writer, o.random, f.feed_id) = (staged.writer, staged.random, ?1))"
)


def adopters_with_work(reader: Reader) -> list[DataStore]:
    """The DataStores that are shown in the place of a removed member's, and for which `follow_adoption` has work."""
    query = f"SELECT 1 FROM staged WHERE feed_id = ?1 UNION ALL SELECT 1 {_COMMITTED_BEFORE} LIMIT 1"
    return [
        new
        for new in reader.datastores()
        if new.adopted_whole and new.readable and not new.is_deleted
        if (old := reader.find_store(new.adopts))
        and reader.database.has(query, old.feed_id, new.feed_id)
        and reader.could_adopt(new.owner, old)
    ]


def follow_adoption(writer: FeedWriter, new: DataStore) -> None:
    """Queue the changes for the adopter, in their order. Those that the removed owner itself refused stay refused."""
    database, old = writer.database, writer.reader.store(new.adopts)
    with database.change():
        if first := database.value("SELECT min(number) FROM staged WHERE feed_id = ?", old.feed_id):
            renumber(writer, first)
        database.execute(
            "UPDATE staged SET state = ?, reason = '', shown = 1"
            " WHERE feed_id = ? AND (state <> ? OR instr(reason, ?))",
            WAITING,
            old.feed_id,
            REFUSED,
            f"{old.owner} was removed",
        )
        database.execute("UPDATE staged SET feed_id = ?2 WHERE feed_id = ?1", old.feed_id, new.feed_id)
        database.execute(f"DELETE {_COMMITTED_BEFORE}", old.feed_id, new.feed_id)
        note_queued(writer)
