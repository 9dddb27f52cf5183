"""Records that grants were recovered from other homes, and that later changes of them may be missing.

After a loss the other members return what they have of this home's feed. The only member that has a grant and its
withdrawal can return just the grant: signatures do not reveal a truncation. Refusing such grants would lock everyone
out after every loss, so the owner is asked to review them.
"""

from collective.catalog.feeds.rollback_check import lost_head
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.queries.reader import Reader

ENOUGH_MEMBERS = 2  # every change of rights goes to all members: that two lack the same one is unlikely


def note_returned_rights(writer: FeedWriter) -> None:
    """Before the member feed's next epoch opens, inside that change."""
    feed_id = writer.own_member_feed()
    is_unknown = writer.heads_kept.newest(feed_id) is None and len(writer.member_responses.answered) < ENOUGH_MEMBERS
    if lost_head(writer, feed_id) or is_unknown:
        ask_for_review(writer)


def ask_for_review(writer: FeedWriter) -> None:
    """Have `status` warn for a week."""
    writer.database.set_meta("rights_returned", int(writer.clock.wall()))


def rights_returned_at(reader: Reader) -> int | None:
    """When possibly outdated grants were recovered, in seconds since 1970; None if there are none."""
    returned_at = reader.database.meta("rights_returned")
    return returned_at if returned_at is not None and reader.grants_of(reader.own_domain) else None
