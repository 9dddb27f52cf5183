"""Members without whom a new epoch was opened: until they have answered, no contents are released or deleted here.

They may have entries that were lost with this home's database, and that name contents which nothing else names. Such a
member has answered when it says that it follows the present epochs of this home's feeds and keeps no superseded entries
of them (`FollowReply.keeps_nothing`): what it had was returned, and is signed again.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from collective.catalog.feeds.contacts import never_connected
from collective.catalog.feeds.writer import FeedWriter
from collective.wire import feed_pb2


def note_unanswered(writer: FeedWriter, domains: Iterable[str]) -> None:
    """Record the members without whose answers an epoch is opened. Inside a change."""
    writer.database.execute_many("INSERT OR IGNORE INTO unanswered VALUES (?)", [(domain,) for domain in domains])


def unanswered(writer: FeedWriter) -> list[str]:
    """Members, removed ones apart, that have not answered since the last epoch that was opened without them."""
    rows = writer.database.rows(
        "SELECT u.domain FROM unanswered u JOIN members m USING (domain) WHERE NOT m.removed ORDER BY u.domain"
    )
    silent = never_connected(writer) if rows else set()
    return [domain for (domain,) in rows if domain not in silent]


def awaits_entries(writer: FeedWriter, domain: str, feed_id: bytes) -> bool:
    """Whether a member may know changes of an own feed that are still to be returned or signed again."""
    returned = "SELECT 1 FROM abandoned WHERE feed_id = ? AND NOT replayed LIMIT 1"
    return domain in unanswered(writer) or writer.database.has(returned, feed_id)


def note_late_answer(writer: FeedWriter, domain: str) -> None:
    """The member no longer has entries that this home lacks."""
    writer.database.execute("DELETE FROM unanswered WHERE domain = ?", domain)


def keeps_nothing_of(writer: FeedWriter, domain: str, heads: Mapping[bytes, feed_pb2.Position]) -> bool:
    """Whether all that is here of a member's feeds is on their chains as the member sent them, and nothing is on its
    way back to it."""
    followed = writer.reader.feeds_for(writer.own_domain, writer.clock.wall())
    for feed_id, epoch in writer.database.rows("SELECT feed_id, epoch_number FROM feeds WHERE owner = ?", domain):
        theirs = heads.get(feed_id)
        if theirs is None and feed_id not in followed:
            continue  # the owner sends a former follower no head, and has all its entries
        if theirs is None or theirs.epoch_number > epoch:
            return False
    return not writer.database.has(
        "SELECT 1 FROM abandoned a JOIN feeds f USING (feed_id) WHERE f.owner = ? AND a.handed_epoch < f.epoch_number"
        " LIMIT 1",
        domain,
    )
