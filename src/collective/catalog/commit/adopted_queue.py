"""Moves the changes that a removed owner never committed to the queue of the DataStore that adopted its files.

They fit there unchanged, since an adoption keeps inode numbers, version ids and keys (docs/protocol/adoption.md).
"""

from contextlib import suppress
from dataclasses import replace

from collective.catalog.commit.outbox import DONE, REFUSED, WAITING, note_queued, renumber
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import DataStore, VersionReference
from collective.catalog.queries.reader import Reader
from collective.core.errors import NotFound, names_removal

# The removed owner did commit these. Their entry arrived after the move, and none follows in the adopter's feed.
_COMMITTED_BEFORE = (
    f"FROM staged WHERE feed_id = ?2 AND state = '{DONE}' AND EXISTS (SELECT 1 FROM operations o JOIN feeds f"
    " ON f.id = o.feed WHERE (o.writer, o.random, f.feed_id) = (staged.writer, staged.random, ?1))"
)


def replacement_of(reader: Reader, store_id: bytes) -> DataStore | None:
    """The adopter's DataStore that this home shows in the place of a removed member's: its own adopter's, else a
    later one's."""
    old = reader.find_store(store_id)
    if old is None or not old.is_hidden:
        return None
    stores = reader.datastores()
    shown = (new for new in stores if new.adopted_whole and new.readable and not new.is_deleted)
    found = [new for new in shown if any(one.feed_id == store_id for one in reader.replaced_by(new, stores))]
    return min(found, key=lambda new: new.adopts != store_id, default=None)


def adopted_version(reader: Reader, reference: VersionReference) -> VersionReference:
    """The same version in the adopter's DataStore, if that has it. Journals and open files still name the old one."""
    old = reader.find_store(reference.store_id)
    if old is None or not old.is_orphaned:
        return reference
    # the old one shows again when its adopter is removed too, without the versions that were queued for it
    later = (store for store in reader.datastores() if store.adopted_whole and store.readable)
    for store in (replacement_of(reader, old.feed_id) or old, old, *later):
        with suppress(NotFound):
            reader.layout(store.feed_id, reference.version_id)
            return replace(reference, store_id=store.feed_id)
    return reference


def has_unmoved_changes(reader: Reader, old_id: bytes) -> bool:
    """Whether changes are still queued for an adopted DataStore."""
    return reader.database.has("SELECT 1 FROM staged WHERE feed_id = ? LIMIT 1", old_id)


def adoptions_with_work(reader: Reader) -> list[tuple[bytes, DataStore]]:
    """The arguments with which `follow_adoption` has work: an adopted DataStore's id, and its replacement."""
    committed = f"SELECT 1 {_COMMITTED_BEFORE} LIMIT 1"
    return [
        (old.feed_id, new)
        for old in reader.datastores()
        if old.is_hidden and (new := replacement_of(reader, old.feed_id))
        if has_unmoved_changes(reader, old.feed_id) or reader.database.has(committed, old.feed_id, new.feed_id)
    ]


def follow_adoption(writer: FeedWriter, old_id: bytes, new: DataStore) -> None:
    """Queue the changes for the adopter, in their order. Those that the removed owner itself refused stay refused."""
    database, old = writer.database, writer.reader.store(old_id)
    with database.change():
        if first := database.value("SELECT min(number) FROM staged WHERE feed_id = ?", old.feed_id):
            renumber(writer, first)
        rows = database.rows("SELECT number, state, reason FROM staged WHERE feed_id = ?", old.feed_id)
        again = (number for number, state, reason in rows if state != REFUSED or names_removal(reason, old.owner))
        statement = "UPDATE staged SET state = ?, reason = '', shown = 1 WHERE number = ?"
        database.execute_many(statement, [(WAITING, number) for number in again])
        database.execute("UPDATE staged SET feed_id = ?2 WHERE feed_id = ?1", old.feed_id, new.feed_id)
        database.execute(f"DELETE {_COMMITTED_BEFORE}", old.feed_id, new.feed_id)
        note_queued(writer)
