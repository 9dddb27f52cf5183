"""Open a new epoch on every own feed that is unverified after a rollback, once all members have answered."""

import os

from collective.catalog.feeds.contacts import begin_contacts
from collective.catalog.feeds.forks import end_fork
from collective.catalog.feeds.rollback_check import (
    ALL_FEEDS,
    awaited,
    is_only_moved,
    lists_no_others,
    newest_kept_head,
    not_responded,
)
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.recovery.late_answers import allow_deferrals, has_returned_entries, note_unanswered, unanswered
from collective.catalog.recovery.lost_entries import note_lost_entries
from collective.catalog.recovery.missing_pages import want_pages
from collective.catalog.recovery.returned_datastores import undelete_if_used
from collective.catalog.recovery.returned_rights import note_returned_rights
from collective.wire import feed_pb2


def open_epochs(writer: FeedWriter) -> bool:
    """Open a new epoch on every own unverified feed once all members have answered or were excused; returns whether any
    was opened."""
    if is_only_moved(writer):
        return _open_after_move(writer)
    if not writer.unverified_feeds() or not writer.own_is_admitted() or awaited(writer) or lists_no_others(writer):
        return False
    if writer.member_responses.is_replaced:
        return False
    own = _own_feed_ids(writer)
    if any(_lacks_tree(writer, feed_id) for feed_id in own):
        return False  # a change would be judged by a tree that is not all there
    with writer.database.change():
        # the definition of a DataStore that was given up may have come back with the member feed
        unverified = [feed for feed in own if writer.is_unverified(feed) or writer.reader.feed(feed) is None]
        stopped = writer.member_responses.stopped
        opening = [feed for feed in unverified if feed not in stopped]
        writer.database.execute_many(
            "DELETE FROM doubts WHERE feed_id = ?", [(feed,) for feed in (ALL_FEEDS, *opening)]
        )
        if opening:
            want_pages(writer)
        for feed_id in opening:
            if feed_id == writer.own_member_feed():
                note_returned_rights(writer)
            else:
                note_lost_entries(writer, feed_id)
            open_epoch(writer, feed_id)
        note_unanswered(writer, not_responded(writer))
        for domain in writer.member_responses.answered if has_returned_entries(writer) else ():
            allow_deferrals(writer, domain)
        for feed_id in set(writer.unverified_feeds()) - set(own):
            # nothing is signed on it without its definition, whose return makes it unverified again
            writer.database.execute("DELETE FROM doubts WHERE feed_id = ?", feed_id)
            writer.member_responses.lost.add(feed_id)
            note_lost_entries(writer, feed_id)
            if not unanswered(writer):
                writer.observer.error("catalog.feed_lost", feed=feed_id.hex())
    if not writer.unverified_feeds():
        undelete_if_used(writer)
        if writer.head_failure is None:  # else the old heads would match the old database, should it come back
            writer.heads_kept.settle()
        begin_contacts(writer)
    return bool(opening)


def _open_after_move(writer: FeedWriter) -> bool:
    """Not on the root feed where there are deputies: that would depose one who has taken over meanwhile."""
    spared = writer.root_feed_id if writer.reader.root_state().deputies else None
    with writer.database.change():
        writer.database.execute("DELETE FROM doubts")
        for feed_id in _own_feed_ids(writer):
            is_whole = writer.reader.feed(feed_id) is not None and not _lacks_tree(writer, feed_id)
            if feed_id != spared and is_whole:
                open_epoch(writer, feed_id)
    return True


def _lacks_tree(writer: FeedWriter, feed_id: bytes) -> bool:
    """Whether a snapshot's encrypted part, or entries, are still to be applied."""
    feed = writer.reader.feed(feed_id)
    return feed is not None and (feed.opened_seq < feed.dropped_seq or writer.applier.waits_to_be_opened(feed_id))


def _own_feed_ids(writer: FeedWriter) -> list[bytes]:
    """Root feed where its key is, member feed, store feeds: what others judge by comes first."""
    feeds = [writer.root_feed_id] if writer.writes("root", "") else []
    query = "SELECT feed_id FROM datastores WHERE owner = ? ORDER BY lamport, feed_id"
    return [*feeds, writer.own_member_feed(), *writer.database.column(query, writer.own_domain)]


def open_epoch(writer: FeedWriter, feed_id: bytes) -> None:
    """Open the next epoch of a feed that this home writes, or takes over, on its present end; inside a change."""
    end_fork(writer, feed_id)
    head = writer.reader.head(feed_id)
    kept = newest_kept_head(writer, feed_id)
    left = writer.database.value("SELECT max(epoch_number) FROM abandoned WHERE feed_id = ?", feed_id) or 0
    number = max(1, head.epoch_number, kept.epoch_number if kept else 0, left) + 1
    writer.append_opening(
        feed_id,
        feed_pb2.Position(epoch_number=number, epoch_id=os.urandom(16), seq=head.seq, hash=head.hash),
        feed_pb2.EpochStart(
            base=head.position(), opened_by=writer.own_domain if feed_id == writer.root_feed_id else ""
        ),
    )
    writer.observer.info("catalog.epoch_opened", feed=feed_id.hex(), epoch=number, base=head.seq)
