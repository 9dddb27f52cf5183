"""Notes that rights were had back from other homes, and changes of them perhaps not.

After a loss the other members return what they have of this home's feed. A member that alone has a grant and its
withdrawal can return the grant alone: the signatures do not show that something came after it. To refuse such grants
would lock out all others after every loss, so the owner is asked to look at them.
"""

from __future__ import annotations

from collective.catalog.feeds.rollback_check import lost_head
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.queries.reader import Reader

ENOUGH_MEMBERS = 2  # every change of rights goes to all members: that two lack the same one is unlikely


def note_returned_rights(writer: FeedWriter) -> None:
    """Before the member feed's next epoch opens, inside that change."""
    feed_id = writer.own_member_feed()
    is_unknown = writer.heads_kept.newest(feed_id) is None and len(writer.member_responses.answered) < ENOUGH_MEMBERS
    if lost_head(writer, feed_id) or is_unknown:
        writer.database.set_meta("rights_returned", int(writer.clock.wall()))


def rights_returned_at(reader: Reader) -> int | None:
    """When rights were had back that may not be the last ones, in seconds since 1970; None when there are none."""
    returned_at = reader.database.meta("rights_returned")
    return returned_at if returned_at is not None and reader.grants_of(reader.own_domain) else None
