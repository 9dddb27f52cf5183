"""What must hold before this home deletes anything: every entry that may need a chunk has arrived or was returned."""

from collections.abc import Container
from typing import Any

from collective.catalog.feeds.missing_snapshots import lacks_snapshot
from collective.catalog.feeds.rollback_check import mend
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.recovery.late_answers import unanswered
from collective.catalog.retention.running_time import DAY_SECONDS, running_seconds


def rollback_waits_for(writer: FeedWriter) -> list[str]:
    """Why entries of this home may still come back from others, in sentences; [] when none can."""
    found = []
    if writer.unverified_feeds():
        found.append(f"this home's database is older than what others received: {mend(writer)}")
    for domain in unanswered(writer):
        remove = f"collective federation remove {domain}"
        if domain not in writer.reader.active_members():  # its admission was lost
            remove = f"collective federation bundle --member {domain} --out FILE, then {remove}"
        found.append(
            f"{domain} has not answered since this home's database was set back: start that home, or if it is gone for"
            f" good, at the home that admits members: {remove}"
        )
    return found


def deletion_waits_for(writer: FeedWriter) -> list[str]:
    """Why nothing may be deleted from this home's nodes now, in sentences; [] when it may."""
    found = rollback_waits_for(writer)
    if writer.own_domain in owners_lacking_entries(writer):
        found.append(f"rolled back changes of {writer.own_domain} are still to be signed anew: leave it running")
    return found


def owners_lacking_entries(writer: FeedWriter) -> set[str]:
    """Members whose rolled back entries lie here and were not returned to them; this home, until it has signed its own
    anew."""
    rows = writer.database.rows(
        "SELECT DISTINCT f.owner FROM abandoned a JOIN feeds f USING (feed_id) JOIN members m ON m.domain = f.owner"
        " WHERE NOT m.removed AND CASE f.owner WHEN ? THEN NOT a.replayed ELSE a.handed_epoch < f.epoch_number END",
        writer.own_domain,
    )
    return {owner for (owner,) in rows}


def owners_of_missing_snapshots(writer: FeedWriter, adopted: Container[bytes]) -> set[str]:
    """Other owners whose snapshot is missing here, so that this home may hold versions that it does not know. Purged
    DataStores count only if they are in `adopted`."""
    reader, own = writer.reader, writer.own_domain
    kept = (store for store in reader.datastores() if store.feed_id in adopted or not reader.is_purged(store.owner))
    lacking = (store for store in kept if store.owner != own and lacks_snapshot(reader, store.feed_id))
    return {store.owner for store in lacking if reader.may_follow(own, store, writer.clock.wall())}


def chains(writer: FeedWriter) -> frozenset[tuple[Any, ...]]:
    """A value that changes whenever a feed is rolled back, which may undo a release. Each row begins with the feed's
    owner."""
    return frozenset(
        writer.database.rows(
            "SELECT f.owner, f.feed_id, e.number, e.epoch_id FROM epochs e JOIN feeds f ON f.id = e.feed"
        )
    )


def is_round_due(writer: FeedWriter) -> bool:
    """Whether this home ran for a day since it last released what had ended, and then searched its nodes."""
    last = writer.database.meta("deletion_round")
    return last is None or running_seconds(writer) - last >= DAY_SECONDS


def note_round(writer: FeedWriter) -> None:
    """Record that a deletion round has just ended."""
    writer.database.set_meta("deletion_round", running_seconds(writer))
