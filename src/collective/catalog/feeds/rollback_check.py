"""Detects own feeds that may be older than what other members received, and how work goes on until that is settled.

    clean --database behind a kept head, missing, rebuilt--> unverified --all answered or were excused--> new epoch
    clean --the owner moved the home--> unverified --at once--> new epoch
    clean --an unknown entry of an own feed, or a fork--> stopped --the coordinator starts again--> unverified

While a feed is unverified its entries are taken from other members and nothing is signed. The new epoch has a higher
number than every one received, a random id, and the newest recovered entry as its base. A member that has entries
beyond that base returns them (`FeedReceiver.take_returned`); `recovery/reapply` signs their operations again, in order
and once each.

Source: a model of the protocol; with any weaker rule acknowledged writes were lost.
"""

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

from collective.catalog.database.connection import Database
from collective.catalog.entries.entry import decode, parse_entry
from collective.catalog.feeds.contacts import forget_contacts, known_contacts, never_connected
from collective.catalog.feeds.missing_snapshots import lacks_snapshot
from collective.catalog.models import path_text
from collective.catalog.state.datastore_claims import is_given_up
from collective.catalog.state.stores import note_change, note_joined
from collective.core.address import member_identity
from collective.core.errors import Misconfigured
from collective.wire import feed_pb2

if TYPE_CHECKING:
    from collective.catalog.feeds.writer import FeedWriter

ALL_FEEDS = b""  # in the table `doubts`: every own feed, also those that are not known here any more
FOREIGN = "entries came that this home signed and does not know"
BEHIND = "the database is older than what others already received"
RETURNED = "a DataStore that the database lacked was returned without its entries"
LOST = "this home's database was lost"
RECOVERED = "this home was brought back from a backup, or moved to another disk"
MOVED = "this home was moved"
REPLACED = "this home was recovered on another machine first, so nothing that is stored here reaches other homes"
SECOND_COPY_HINT = (
    "if a second copy of this home runs, stop it; then start this coordinator again. After a move, it is the old"
    " machine that has to stop"
)


class Responses:
    """The members that answered since this process started. What must outlive it is in the table `doubts`."""

    def __init__(self) -> None:
        self.answered: set[str] = set()
        self.excused: set[str] = set()
        self.contacts: set[str] = set()  # members that something was sent to
        self.contacts_lock = threading.Lock()
        self.heads: dict[tuple[str, bytes], int] = {}  # (member, feed) -> the highest seq they reported
        # of the members that are connected: feed -> (epoch number, seq) that they have now; gossip provides it
        self.present_heads: Callable[[], Mapping[str, Mapping[bytes, tuple[int, int]]]] = dict
        self.stopped: set[bytes] = set()  # own feeds that another process signed: blocked until a restart
        self.lost: set[bytes] = set()  # feeds that have a head file, and that no home knows
        self.node_heads: dict[bytes, feed_pb2.Position] = {}  # of separate nodes, past those beside the database
        self.is_replaced = False  # as `REPLACED` says: no epoch is opened

    @property
    def rival(self) -> str:
        """Why changes stay on this machine, if other homes follow a second copy of this home; else ""."""
        if self.is_replaced:
            return REPLACED
        return (
            f"{FOREIGN}: other homes follow a second copy of it, or what it was before a rollback, so changes stay here"
            if self.stopped
            else ""
        )

    def note_heads(self, domain: str, heads: Iterable[feed_pb2.FeedHead]) -> None:
        """What a member reported of how far it is."""
        for head in heads:
            self.note_seq(domain, head.feed_id, head.head.seq)

    def note_seq(self, domain: str, feed_id: bytes, seq: int) -> None:
        self.heads[domain, feed_id] = max(self.heads.get((domain, feed_id), 0), seq)


def find_unverified(writer: FeedWriter) -> None:
    """Record own feeds that may be behind what others received; each stays recorded until its new epoch opens."""
    if writer.heads_kept.recovered():
        was_lost = not writer.own_is_admitted() or writer.unverified_feeds().get(ALL_FEEDS) == LOST
        record_unverified(writer, ALL_FEEDS, LOST if was_lost else RECOVERED)
        forget_contacts(writer)  # the list is as old as the copy
    elif _had_second_copy(writer):  # which may have signed on any feed, and met any member
        record_unverified(writer, ALL_FEEDS, FOREIGN)
        forget_contacts(writer)
    else:
        if writer.heads_kept.is_moved() and writer.own_is_admitted() and not writer.unverified_feeds():
            record_unverified(writer, ALL_FEEDS, MOVED)
        writer.heads_kept.settle()
    for feed_id in writer.heads_kept.feeds():
        if (kept := writer.heads_kept.newest(feed_id)) is not None:
            _compare(writer, feed_id, kept)


def _had_second_copy(writer: FeedWriter) -> bool:
    """Whether an earlier run has stopped signing; releases that had no repair only marked a fork."""
    unverified = writer.unverified_feeds()
    is_known = FOREIGN in unverified.values() or any(map(writer.is_own, writer.forked_feeds()))
    return is_known and ALL_FEEDS not in unverified


def is_only_moved(writer: FeedWriter) -> bool:
    """Whether the home lacks nothing, and signs in new epochs only because its old copy may be started again. What that
    signs is then superseded and returned, where it would fork the feeds."""
    return writer.unverified_feeds() == {ALL_FEEDS: MOVED}


def compare_head(writer: FeedWriter, feed_id: bytes, kept: feed_pb2.Position) -> bool:
    """Compare the head that a separate node keeps of an own feed with the database; whether the feed is unverified
    because of it."""
    known = newest_kept_head(writer, feed_id)
    is_unverified = _compare(writer, feed_id, kept)
    if is_unverified and (known is None or (kept.epoch_number, kept.seq) > (known.epoch_number, known.seq)):
        forget_contacts(writer)  # what lies beside the database is as old
        writer.member_responses.node_heads[feed_id] = kept
    return is_unverified


def newest_kept_head(writer: FeedWriter, feed_id: bytes) -> feed_pb2.Position | None:
    """Of the heads beside the database, and those that separate nodes have reported."""
    heads = writer.heads_kept.newest(feed_id), writer.member_responses.node_heads.get(feed_id)
    return max(filter(None, heads), key=lambda head: (head.epoch_number, head.seq), default=None)


def lost_head(writer: FeedWriter, feed_id: bytes) -> feed_pb2.Position | None:
    """The newest kept head of an own feed, if the feed in the database ends before that head."""
    head, kept = writer.reader.head(feed_id), newest_kept_head(writer, feed_id)
    return kept if kept and (kept.epoch_number, kept.seq) > (head.epoch_number, head.seq) else None


def _compare(writer: FeedWriter, feed_id: bytes, kept: feed_pb2.Position) -> bool:
    with writer.database.lock:
        here = writer.reader.head(feed_id)
        ahead = (kept.epoch_number, kept.seq) > (here.epoch_number, here.seq)
        other = (kept.epoch_number, kept.seq) == (here.epoch_number, here.seq) and kept.hash != here.hash
        if feed_id in writer.member_responses.lost or not (ahead or other) or is_given_up(writer.database, feed_id):
            return False
        if feed_id not in writer.unverified_feeds():
            writer.observer.warning("catalog.doubt", feed=feed_id.hex(), here=here.seq, kept=kept.seq)
            record_unverified(writer, feed_id, BEHIND if writer.own_is_admitted() else LOST)
        return True


def record_unverified(writer: FeedWriter, feed_id: bytes, reason: str) -> None:
    """Durably block signing on a feed until its new epoch opens. Members have to answer again."""
    writer.member_responses.answered.clear()
    with writer.database.change():
        writer.database.execute("INSERT OR REPLACE INTO doubts VALUES (?, ?)", feed_id, reason)
        # numbers in stock may have been handed out in what is lost; other owners lease fresh ones meanwhile
        writer.database.execute("DELETE FROM number_stock")
        note_joined(writer.database)  # mounts drop theirs
        note_change(writer.database)


def note_returned_datastore(writer: FeedWriter, feed_id: bytes) -> None:
    """Call when a lost DataStore definition is signed again: a feed that is missing or forked is recovered too."""
    if writer.reader.feed(feed_id) is None or writer.is_forked(feed_id):
        writer.member_responses.lost.discard(feed_id)
        writer.mark_unverified(feed_id, RETURNED)


def _returned_without_entries(writer: FeedWriter) -> set[str]:
    """Returned DataStores whose feeds have no entry here, as ids for `--without`; except those already excused so."""
    returned = (feed_id for feed_id, reason in writer.unverified_feeds().items() if reason == RETURNED)
    empty = {feed_id.hex()[:12] for feed_id in returned if writer.reader.feed(feed_id) is None}
    return empty - writer.member_responses.excused


def is_returning(database: Path) -> bool:
    """Whether a home's database was lost, and the other members have not sent everything yet: until then the library
    looks as if most of it had been deleted. Raises as `open_for_reading`."""
    with closing(Database(database)) as reading:
        return reading.has("SELECT 1 FROM doubts WHERE reason = ?", LOST)


def note_answer(writer: FeedWriter, domain: str) -> bool:
    """Record that a member has reported all it has; whether the recovery was waiting for it."""
    was_awaited = bool(writer.unverified_feeds()) and domain not in writer.member_responses.answered
    writer.member_responses.answered.add(domain)
    return was_awaited


def awaited(writer: FeedWriter) -> list[str]:
    """Members that have not reported yet what they have of the unverified feeds, and were not excused.

    No member is excused while a returned DataStore has no entry here: an epoch without a base would supersede all
    that they have of it, and a snapshot cannot be returned.
    """
    if not writer.unverified_feeds() or is_only_moved(writer):
        return []
    if _returned_without_entries(writer):
        return not_responded(writer)
    return sorted(_others(writer) - writer.member_responses.answered - excused(writer))


def not_responded(writer: FeedWriter) -> list[str]:
    """Members that have not reported yet, including the excused."""
    return sorted(_others(writer) - writer.member_responses.answered)


def lists_no_others(writer: FeedWriter) -> bool:
    """Whether a whole home was restored from a time when it was the only member. Later members may have received
    entries, so it waits until one connects, or until the user says that there is none."""
    responses = writer.member_responses
    return (
        ALL_FEEDS in writer.unverified_feeds()
        and not _others(writer)
        and not responses.answered
        and not responses.excused
    )


def _others(writer: FeedWriter) -> set[str]:
    """The members that may have received this home's entries, even if they joined after its database was saved."""
    known = writer.reader.active_members().keys() | (known_contacts(writer) or set())
    removed = writer.reader.removed_members() | _removed_on_other_branches(writer)
    return known - removed - {writer.own_domain} - never_connected(writer)


def _removed_on_other_branches(writer: FeedWriter) -> set[str]:
    """The members whose removal this home will sign again after the recovery."""
    query = (
        "SELECT entry FROM forks WHERE feed_id = ?1"
        " UNION SELECT entry FROM abandoned WHERE feed_id = ?1 AND NOT replayed"
    )
    entries = writer.database.column(query, writer.root_feed_id) if writer.writes("root", "") else []
    bodies = (decode(feed_pb2.RootBody, parse_entry(raw).public_part) for raw in entries)
    return {one.remove_member.member_domain for body in bodies for one in body.operations}


def excused(writer: FeedWriter) -> set[str]:
    """The members named with `--without`: by domain, by identity, or by an unambiguous first label."""
    return _members_named(writer, writer.member_responses.excused)


def unknown_excuses(writer: FeedWriter) -> list[str]:
    """What `--without` names that is neither a member known here nor a returned DataStore."""
    if not _others(writer):  # see `lists_no_others`
        return []
    stores = {feed_id.hex()[:12] for feed_id in writer.unverified_feeds()}
    return sorted(word for word in writer.member_responses.excused - stores if not _members_named(writer, {word}))


def _members_named(writer: FeedWriter, words: set[str]) -> set[str]:
    others = _others(writer)
    labels = Counter(domain.split(".", 1)[0] for domain in others)
    return {
        domain
        for domain in others
        if words & {domain, member_identity(domain)}
        or (domain.split(".", 1)[0] in words and labels[domain.split(".", 1)[0]] == 1)
    }


def rights_refusal(writer: FeedWriter) -> Misconfigured | None:
    """Why what other members may do in own DataStores cannot be judged now; None when it can.

    The member feed has the grants and the root feed the removals. Either may lack some while it is unverified, and
    until the entries that were returned are signed again.
    """
    if writer.own_feed_is_unverified():
        return refusal(writer, writer.own_member_feed() if writer.own_is_admitted() else ALL_FEEDS)
    if writer.is_unverified(writer.root_feed_id):
        return refusal(writer, writer.root_feed_id)
    returned = writer.database.column(
        "SELECT feed_id FROM feeds f WHERE feed_id IN (?, (SELECT feed_id FROM members WHERE domain = ?))"
        " AND EXISTS (SELECT 1 FROM abandoned a WHERE a.feed_id = f.feed_id AND NOT a.replayed)",
        writer.root_feed_id,
        writer.own_domain,
    )
    if any(map(writer.is_own, returned)):
        return Misconfigured("changes of rights that this home's database lacked are being signed again", mend(writer))
    return None


def refusal(writer: FeedWriter, feed_id: bytes) -> Misconfigured:
    """Why nothing is signed on an unverified feed, and the remedy."""
    unverified_feeds = writer.unverified_feeds()
    return Misconfigured(
        f"{unverified_feeds.get(feed_id) or unverified_feeds.get(ALL_FEEDS, BEHIND)}; nothing is signed on top of it",
        mend(writer),
    )


def mend(writer: FeedWriter) -> str:
    """What a person can do about unverified feeds."""
    if writer.member_responses.is_replaced:
        return (
            "use the other machine, and stop this one; before that, `collective get` fetches what `collective pending`"
            " lists. If the other is lost too, recover again, with a new code and another --home"
        )
    if writer.member_responses.stopped:
        return SECOND_COPY_HINT
    if is_only_moved(writer):
        return "start the coordinator"
    if not writer.own_is_admitted() and known_contacts(writer) in (set(), {writer.own_domain}):
        return (
            "no other home has what it knew: stop this one and bring back a backup of its folder; without a backup"
            " begin anew in another folder, with collective --home FOLDER federation init"
        )
    if not writer.own_is_admitted():
        return "start the coordinator, or leave it running: it goes on as soon as another home is reached"
    if lists_no_others(writer):
        return (
            "leave the coordinator running until a friend's home connects; only if there never was one, start it"
            " again with --without others"
        )
    waiting = awaited(writer)
    returned = sorted(_returned_without_entries(writer))
    without = " ".join(f"--without {word}" for word in (*waiting, *returned))
    if paths := ", ".join(_lacking_snapshots(writer)):
        return (
            f"waiting for the snapshot of {paths}: start the homes and storage nodes that have copies, and update"
            " those that run an earlier release. If all are lost, restore the newest backup of this home's database"
        ) + (
            f"; or give up those files: have friends save what they can read, then start with {without}"
            if waiting
            else ""
        )
    if not waiting:
        return "start the coordinator, or leave it running: it goes on by itself in a moment"
    purpose = "to go on without, and risk the files of a returned DataStore" if returned else "to go on without"
    return f"waiting for {', '.join(waiting)}; {purpose}, start the coordinator again with {without}"


def _lacking_snapshots(writer: FeedWriter) -> Iterable[str]:
    """The paths of own DataStores whose trees are to come from snapshots."""
    for store in writer.reader.own_datastores():
        feed = writer.reader.feed(store.feed_id)
        if lacks_snapshot(writer.reader, store.feed_id) or (feed and feed.opened_seq < feed.dropped_seq):
            yield path_text(store.path)
