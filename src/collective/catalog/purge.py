"""Gives up this home's copies of a removed member's DataStores, which no owner can release any more."""

import json
from collections.abc import Container, Iterator, Set

from collective.catalog.adopted_datastores import VERSIONS_AT_ONCE, adoptable_from, adoptions_of, release_replaced
from collective.catalog.feeds.followers import followers_without_snapshot
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.holdings import HELD_ELSEWHERE, SNAPSHOT_VERSIONS, STATED_HERE, lose, snapshot_versions
from collective.catalog.key_backups import recovery_notices
from collective.catalog.late_files import lacks_late_entries
from collective.catalog.models import DataStore
from collective.catalog.queries.copy_totals import copy_totals
from collective.catalog.queries.reader import purged_key
from collective.catalog.state.stores import note_change, note_joined


def purge(writer: FeedWriter, owner: str, in_step: Container[str]) -> Iterator[None]:
    """Hide a removed member's DataStores at this home, end their pins and release their versions. A change at each
    step; after an interruption the next round of deletion releases the rest.

    `in_step`: members whose newest entries are here.
    """
    yield from release_replaced(writer)  # moves the pins of what was adopted
    with writer.database.change():
        writer.database.set_meta(purged_key(owner), 1)
        note_joined(writer.database)
        note_change(writer.database)
    yield from release_purged(writer, in_step)


def release_purged(writer: FeedWriter, in_step: Container[str]) -> Iterator[None]:
    """Release the versions of purged members, and state their copies as lost. A change at each step."""
    for store in writer.reader.datastores():
        if writer.reader.is_purged(store.owner):
            yield from _release(writer, store, in_step)


def awaited_adopter(writer: FeedWriter, store: DataStore, in_step: Container[str]) -> str | None:
    """The member that may need any version of a DataStore: its adoption is not all here, or it succeeds a stolen home
    and has not begun."""
    adoptions = adoptions_of(writer, store)
    for one in adoptions:
        is_unfinished = one.is_being_adopted or lacks_late_entries(writer.reader, one)
        if is_unfinished or not (one.owner == writer.own_domain or one.owner in in_step):
            return one.owner
    if not adoptions and store.feed_id in {one.feed_id for one in adoptable_from(writer, store.owner)}:
        for each in recovery_notices(writer.reader):
            successor = each.notice.successor
            is_named = each.asked == each.notice.member_domain == store.owner
            if is_named and successor in writer.reader.active_members() and writer.reader.could_adopt(successor, store):
                return successor
    return None


def needed_by_adopters(writer: FeedWriter, in_step: Container[str]) -> set[bytes]:
    """The ids of removed members' DataStores of which an adopter may still have to fetch something."""
    orphaned = (store for store in writer.reader.datastores() if store.is_orphaned)
    return {store.feed_id for store in orphaned if adopter_lacks_files(writer, store, in_step)}


def adopter_lacks_files(writer: FeedWriter, store: DataStore, in_step: Container[str]) -> bool:
    """Whether a member may still have to fetch something of a DataStore that it adopts."""
    return awaited_adopter(writer, store, in_step) is not None or any(
        copies.missing
        for one in adoptions_of(writer, store)
        for copies in copy_totals(writer.reader, "domain", domain=one.owner, store_id=one.feed_id).values()
    )


def _release(writer: FeedWriter, store: DataStore, in_step: Container[str]) -> Iterator[None]:
    """Release all versions except those that an adopter may still fetch from here, and the snapshots, which followers
    of the feed still need."""
    if awaited_adopter(writer, store, in_step):
        return
    adoptions = adoptions_of(writer, store)
    writer.database.delete_marks(store.store_number)
    snapshots = snapshot_versions(writer)
    lacked = "SELECT 1 FROM copies WHERE feed_id = ? AND domain = ? AND version_id = ? AND NOT held AND NOT released"
    for rows in writer.database.batches(
        f"SELECT version_id, released, {STATED_HERE} FROM versions v WHERE feed_id = ?2 AND version_id > ?3"
        " ORDER BY version_id",
        writer.own_domain,
        store.feed_id,
        after=(b"",),
        size=VERSIONS_AT_ONCE,
    ):
        if adoptions_of(writer, store) != adoptions:
            return  # the next round judges anew
        going = {
            (store.feed_id, version_id): is_here
            for version_id, is_released, is_here in rows
            if not (is_released or version_id in snapshots)
            and not any(writer.database.has(lacked, one.feed_id, one.owner, version_id) for one in adoptions)
        }
        with writer.database.change():
            lose(writer, [version for version, is_here in going.items() if is_here])
            statement = "UPDATE versions SET released = 1 WHERE feed_id = ? AND version_id = ?"
            writer.database.execute_many(statement, list(going))
        yield


def copies_here(writer: FeedWriter, store: DataStore, unconfirmed: Set[str]) -> tuple[int, int, int]:
    """(versions, plain bytes) of a DataStore that this home holds, also by a pin; and how many versions that it holds
    or gave up have no other holder, not counting the `unconfirmed` members. Not for event loops."""
    ((versions, size_bytes, alone),) = writer.database.rows(
        f"SELECT total(coalesce(s.held, 1)), total(coalesce(s.held, 1) * v.size_bytes), total(NOT {HELD_ELSEWHERE})"
        " FROM versions v LEFT JOIN stated_copies s ON s.feed_id = ?3 AND s.domain = ?1 AND s.version_id = v.version_id"
        " WHERE v.feed_id = ?3 AND NOT v.released AND (s.held IS NOT NULL OR v.writer = ?1)"
        f" AND v.version_id NOT IN ({SNAPSHOT_VERSIONS})",
        writer.own_domain,
        json.dumps(sorted(unconfirmed | followers_without_snapshot(writer, store))),
        store.feed_id,
    )
    return int(versions), int(size_bytes), int(alone)


def queued_changes(writer: FeedWriter, store: DataStore) -> int:
    """How many changes of this home a DataStore's owner never committed."""
    return writer.database.value("SELECT count(*) FROM staged WHERE feed_id = ? AND state <> 'done'", store.feed_id)
