"""The members that this home was ever in contact with. All others have received nothing from it, so it does not wait
for their answers.

The list is kept beside the database, which may be restored from an older copy that does not know of a contact yet.
"""

from typing import TYPE_CHECKING

from collective.core.errors import Full, Misconfigured

if TYPE_CHECKING:
    from collective.catalog.feeds.writer import FeedWriter


def begin_contacts(writer: FeedWriter) -> None:
    """Create the list if there is none, once all own feeds are verified.

    It starts with the members that this home has received from or sent to, and those that had not answered when an
    epoch was opened: a lost list may have had them. Without a list the home waits for all members, so a failed write is
    only logged.
    """
    with writer.member_responses.contacts_lock:
        try:
            if writer.heads_kept.contacts() is None and not writer.unverified_feeds():
                unanswered = set(writer.database.column("SELECT domain FROM unanswered"))
                contacts = unanswered | writer.member_responses.contacts
                writer.heads_kept.keep_contacts(
                    member.domain
                    for member in writer.reader.members()
                    if member.record is not None or member.signing_certificate or member.domain in contacts
                )
        except (Full, Misconfigured) as error:
            writer.observer.warning("catalog.contacts_not_kept", reason=error.message)


def note_contact(writer: FeedWriter, domain: str) -> None:
    """Add a member to the list, before anything is sent to it. Raises: Full, Misconfigured (it cannot be kept)."""
    known = writer.member_responses.contacts
    if domain in known:
        return
    with writer.member_responses.contacts_lock:
        kept = writer.heads_kept.contacts()
        if kept is not None and domain not in kept:
            writer.heads_kept.keep_contacts(kept | {domain})
        known.add(domain)


def forget_contacts(writer: FeedWriter) -> None:
    """Delete an outdated list. Without the lock, `note_contact` could write back what it has just read."""
    with writer.member_responses.contacts_lock:
        writer.heads_kept.forget_contacts()


def known_contacts(writer: FeedWriter) -> set[str] | None:
    """The members on the list; None when there is none, or it cannot be read."""
    try:
        return writer.heads_kept.contacts()
    except Misconfigured:
        return None


def never_connected(writer: FeedWriter) -> set[str]:
    """Members, except removed ones, that were admitted and have neither sent nor received anything. Empty when there is
    no list, or it cannot be read."""
    silent = {domain for domain, member in writer.reader.active_members().items() if member.record is None}
    silent.discard(writer.own_domain)
    kept = known_contacts(writer) if silent else None
    return silent - kept - writer.member_responses.contacts if kept is not None else set()
