"""Members that had not answered when a new epoch was opened. Until they do, this home releases and deletes nothing.

They may have entries that were lost with this home's database, and that name contents which nothing else names. Such a
member has answered when it says that it follows the present epochs of this home's feeds and keeps no superseded entries
of them (`FollowReply.keeps_nothing`): what it had was returned, and is signed again.
"""

from collections.abc import Iterable, Mapping

from collective.catalog.feeds.contacts import never_connected
from collective.catalog.feeds.writer import FeedWriter
from collective.wire import feed_pb2

MOST_DEFERRED_CALLS = 60  # five minutes of retries: a home of 0.1.0 never says that it has returned all entries


def note_unanswered(writer: FeedWriter, domains: Iterable[str]) -> None:
    """Record the members without whose answers an epoch is opened. Inside a change."""
    for domain in domains:
        writer.database.execute("INSERT OR IGNORE INTO unanswered VALUES (?)", domain)
        allow_deferrals(writer, domain)


def allow_deferrals(writer: FeedWriter, domain: str) -> None:
    """Let a member's next changes wait for superseded entries, which may create their folders. Inside a change."""
    writer.database.set_meta(f"deferrals {domain}", MOST_DEFERRED_CALLS)


def unanswered(writer: FeedWriter) -> list[str]:
    """Members, removed ones apart, that have not answered since the last epoch that was opened without them. The
    admission of one may be among the lost entries."""
    rows = writer.database.rows(
        "SELECT domain FROM unanswered EXCEPT SELECT domain FROM members WHERE removed ORDER BY domain"
    )
    silent = never_connected(writer) if rows else set()
    return [domain for (domain,) in rows if domain not in silent]


def deferrals_left(writer: FeedWriter, domain: str) -> int:
    """How many more calls of a member may be deferred."""
    return writer.database.meta(f"deferrals {domain}") or 0


def defer_call(writer: FeedWriter, domain: str) -> bool:
    """Whether a member's changes have to wait for entries that are still to be returned or signed again; counts it."""
    waits = domain in unanswered(writer) or has_returned_entries(writer)
    writer.database.set_meta(f"deferrals {domain}", max(0, deferrals_left(writer, domain) - 1) if waits else 0)
    return waits


def has_returned_entries(writer: FeedWriter) -> bool:
    """Whether superseded entries of own feeds are still to be signed again."""
    query = "SELECT 1 FROM abandoned JOIN feeds USING (feed_id) WHERE owner = ? AND NOT replayed LIMIT 1"
    return writer.database.has(query, writer.own_domain)


def note_late_answer(writer: FeedWriter, domain: str) -> None:
    """The member no longer has entries that this home lacks."""
    writer.database.execute("DELETE FROM unanswered WHERE domain = ?", domain)


def keeps_nothing_of(writer: FeedWriter, domain: str, heads: Mapping[bytes, feed_pb2.Position]) -> bool:
    """Whether this home follows the present epochs of a member's feeds, whose `heads` the member sent, and has no
    superseded entries left to return to it."""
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
