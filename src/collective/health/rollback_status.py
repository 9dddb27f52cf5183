"""The part of the report about feeds that are unverified after a rollback, or that have two signed histories."""

from collections.abc import Iterator
from itertools import filterfalse
from typing import Any

from collective.catalog.feeds import rollback_check
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import path_text
from collective.catalog.queries.reader import Reader
from collective.catalog.recovery.late_answers import has_returned_entries
from collective.catalog.recovery.lost_entries import feeds_with_lost_entries
from collective.catalog.recovery.missing_pages import pages_wanted
from collective.catalog.recovery.returned_rights import rights_returned_at
from collective.health.finding import Finding

SHOWN_SECONDS = 7 * 86_400


def unverified_document(writer: FeedWriter) -> dict[str, Any] | None:
    """`feeds` in words, `awaited` member domains, `mend` the command; None when nothing is being recovered."""
    unverified_feeds = writer.unverified_feeds()
    if not unverified_feeds:
        return None
    return {
        "feeds": sorted({_feed_in_words(writer, feed_id) for feed_id in unverified_feeds}),
        "reasons": sorted(set(unverified_feeds.values())),
        "awaited": rollback_check.awaited(writer),
        "mend": rollback_check.mend(writer),
    }


def unverified_findings(writer: FeedWriter) -> Iterator[Finding]:
    """Feeds that are being recovered, then the lists of chunks that follow them; forks; entries held back."""
    if (failure := writer.head_failure) is not None:
        what = f"this home's latest changes are made, but held back from other homes: {failure.message}"
        yield Finding("warning", what, f"{failure.hint}; they are sent by themselves then", "changes-held-back")
    if rival := writer.member_responses.rival:
        kind = "replaced" if writer.member_responses.is_replaced else "old-database"
        yield Finding("error", rival, rollback_check.mend(writer), kind)
    elif rollback_check.is_only_moved(writer):
        what = "this home was moved: changes wait for its coordinator's first start"
        yield Finding("warning", what, rollback_check.mend(writer), "old-database")
    elif (recovery := unverified_document(writer)) is not None:
        feeds, reasons = ", ".join(recovery["feeds"]), "; ".join(recovery["reasons"])
        hidden = ", and those of a second history are hidden" if has_returned_entries(writer) else ""
        yield Finding(
            "error",
            f"the database is being recovered from the other homes: {feeds} ({reasons}); changes are kept until then"
            + hidden,
            recovery["mend"],
            "old-database",
        )
    elif pages_wanted(writer.reader):
        yield Finding(
            "warning",
            "this home is checking which lists of chunks its database lacks, and fetches them from the other homes;"
            " until then it cannot read those files without these homes, or copy them to others",
            "leave the coordinator running; a home that is away and has copies has to come back",
            "lists-of-chunks",
        )
    for feed_id in filterfalse(writer.is_own, writer.forked_feeds()):  # an own one is unverified too
        yield Finding(
            "error",
            f"two different entries are signed for one place of {_feed_in_words(writer, feed_id)}; both are kept,"
            " nothing more of it is taken until they are merged",
            "its owner's home was copied or rolled back, or its key was stolen; tell them. `collective status`"
            " there says how to merge (the manual: Two copies of one home)",
            "forked-history",
            _feed_in_words(writer, feed_id),
        )


def lost_changes_findings(reader: Reader, now: float) -> Iterator[Finding]:
    """For a week after a loss; `now` in seconds since 1970."""
    deleted = {store.feed_id for store in reader.own_datastores() if store.is_deleted}
    if feeds := set(feeds_with_lost_entries(reader, now - SHOWN_SECONDS)) - deleted:
        paths = {store.feed_id: path_text(store.path) for store in reader.datastores()}
        names = ", ".join(sorted({paths.get(feed_id, "a DataStore that was created since") for feed_id in feeds}))
        yield Finding(
            "warning",
            f"the restored database lacks the last changes in {names}, and no other home has returned them",
            "store again what is missing, or restore a newer copy of the database before this warning ends, a week"
            " after the recovery (the manual: An old database)",
            "changes-lost",
        )


def returned_rights_findings(reader: Reader, now: float) -> Iterator[Finding]:
    """For a week after a loss; `now` in seconds since 1970."""
    returned = rights_returned_at(reader)
    if returned is not None and now - returned < SHOWN_SECONDS:
        yield Finding(
            "warning",
            "who may use your files is known from other homes since this one's database was lost, and what you changed"
            " last may be missing",
            "look whether a member has rights again that you took away: collective datastore show PATH; and repeat your"
            " last revocations of machines and invites",
            "rights-returned",
        )


def _feed_in_words(writer: FeedWriter, feed_id: bytes) -> str:
    if not feed_id:
        return "all own feeds"
    if feed_id == writer.root_feed_id:
        return "the list of members"
    for member in writer.reader.members():
        if member.feed_id == feed_id:
            return f"the feed of {member.domain}"
    for store in writer.reader.datastores():
        if store.feed_id == feed_id:
            return f"{path_text(store.path)}@{store.owner}"
    return f"a feed that is not known here any more ({feed_id.hex()[:12]})"
