"""Open a new epoch on every own feed that is unverified after a rollback, once all members have answered."""

from __future__ import annotations

import os

from collective.catalog.entries.chain_rules import FeedState
from collective.catalog.feeds.contacts import begin_contacts
from collective.catalog.feeds.rollback_check import ALL_FEEDS, awaited, excused, lists_no_others, not_responded
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.recovery.late_answers import note_unanswered
from collective.catalog.recovery.missing_pages import want_pages
from collective.catalog.recovery.returned_rights import note_returned_rights
from collective.wire import feed_pb2


def open_epochs(writer: FeedWriter) -> bool:
    """Open a new epoch on every own unverified feed once all members have answered or were excused; returns whether any
    was opened."""
    if not writer.unverified_feeds() or not writer.own_is_admitted() or awaited(writer) or lists_no_others(writer):
        return False
    own = _own_feed_ids(writer)
    if any(writer.applier.waits_to_be_opened(feed_id) for feed_id in own):
        return False  # a change would be judged by a tree that is not all there
    with writer.database.change() as connection:
        unverified_feeds = writer.unverified_feeds()
        opening = [
            feed
            for feed in own
            if (ALL_FEEDS in unverified_feeds or feed in unverified_feeds) and not _is_stuck(writer, feed)
        ]
        connection.executemany("DELETE FROM doubts WHERE feed_id = ?", [(feed,) for feed in (ALL_FEEDS, *opening)])
        want_pages(writer)
        if writer.own_member_feed() in opening:
            note_returned_rights(writer)
        for feed_id in opening:
            open_epoch(writer, feed_id)
        note_unanswered(writer, not_responded(writer))
        if not excused(writer) - writer.member_responses.answered:
            for feed_id in set(writer.unverified_feeds()) - set(own):
                # all members answered and none knows what it was: it never left this home
                connection.execute("DELETE FROM doubts WHERE feed_id = ?", (feed_id,))
                writer.member_responses.lost.add(feed_id)
                writer.observer.event("catalog.feed_lost", feed=feed_id.hex())
    if not writer.unverified_feeds():
        writer.heads_kept.settle()
        begin_contacts(writer)
    return bool(opening)


def _own_feed_ids(writer: FeedWriter) -> list[bytes]:
    """Root feed where its key is, member feed, store feeds: what others judge by comes first."""
    feeds = [writer.root_feed_id] if writer.writes("root", "") else []
    stores = writer.database.rows(
        "SELECT feed_id FROM datastores WHERE owner = ? ORDER BY lamport, feed_id", writer.own_domain
    )
    return [*feeds, writer.own_member_feed(), *(store for (store,) in stores)]


def _is_stuck(writer: FeedWriter, feed_id: bytes) -> bool:
    feed = writer.reader.feed(feed_id)
    return feed_id in writer.member_responses.stopped or (feed is not None and feed.forked)


def open_epoch(writer: FeedWriter, feed_id: bytes) -> None:
    """Open the next epoch of a feed that this home writes, or takes over, on its present end; inside a change."""
    feed = writer.reader.feed(feed_id)
    head = feed.head if feed else FeedState()
    kept = writer.heads_kept.newest(feed_id)
    row = writer.database.row("SELECT max(epoch_number) FROM abandoned WHERE feed_id = ?", feed_id)
    left = row[0] if row and isinstance(row[0], int) else 0
    number = max(1, head.epoch_number, kept.epoch_number if kept else 0, left) + 1
    writer.append_opening(
        feed_id,
        feed_pb2.Position(epoch_number=number, epoch_id=os.urandom(16), seq=head.seq, hash=head.hash),
        feed_pb2.EpochStart(
            base=head.position(), opened_by=writer.own_domain if feed_id == writer.root_feed_id else ""
        ),
    )
    writer.observer.event("catalog.epoch_opened", feed=feed_id.hex(), epoch=number, base=head.seq)
