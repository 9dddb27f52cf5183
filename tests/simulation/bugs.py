"""Bugs planted into the test's process, by name: each must be found by the stories' checkers. Never in the product.

Each patches the product's own code, in the place where somebody could have written it so.
"""

import sqlite3
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Any

import pytest

from collective.catalog.commit import outbox as staging_rows
from collective.catalog.commit.authorization import WritersRights
from collective.catalog.commit.batch import Batch
from collective.catalog.database.connection import Database, open_for_reading
from collective.catalog.entries.chain_rules import FeedState, Gap
from collective.catalog.feeds.applier import EntryApplier
from collective.catalog.feeds.receiver import FeedReceiver
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.queries.joined_tree import JoinedTree
from collective.core.errors import CollectiveError
from collective.gossip.announcements import Statements
from collective.gossip.anti_entropy import AntiEntropy
from collective.gossip.engine import Engine
from collective.gossip.membership import Membership, State
from collective.transfer.feeds.gossip_view import GossipView
from collective.transfer.feeds.sync import EntryServer, EntryTaker

__all__ = ["BUGS", "FOUND_BY"]

Plant = Callable[[pytest.MonkeyPatch], None]
CATALOG = "collective.catalog"

# ---------------------------------------------------------------- gossip


def _differences_are_not_compared(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AntiEntropy, "want", lambda self, peer, now: None)


def _pulls_are_never_over(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AntiEntropy, "end_pull", lambda self, peer, now, *, complete: frozenset())


def _the_summary_forgets_the_feeds(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AntiEntropy, "summary", lambda self, peer, statements: statements)


def _new_feeds_are_overlooked(patch: pytest.MonkeyPatch) -> None:
    """A digest shows a feed that is not here at all, and nobody asks for it."""
    original = AntiEntropy._newer
    patch.setattr(AntiEntropy, "_newer", staticmethod(lambda head, mine: mine is not None and original(head, mine)))


def _the_dead_are_not_dialled(patch: pytest.MonkeyPatch) -> None:
    original = Membership._become

    def become(self: Membership, peer: Any, state: State, now: float) -> Any:
        actions = original(self, peer, state, now)
        if state is State.DEAD:
            peer.probe_at = float("inf")
        return actions

    patch.setattr(Membership, "_become", become)
    patch.setattr(Membership, "heard", _only_when_not_dead(Membership.heard))


def _only_when_not_dead(original: Callable[..., Any]) -> Callable[..., Any]:
    def heard(self: Membership, domain: str, incarnation: int, now: float) -> Any:
        peer = self.peers.get(domain)
        return [] if peer is not None and peer.state is State.DEAD else original(self, domain, incarnation, now)

    return heard


def _suspects_are_dead_at_once(patch: pytest.MonkeyPatch) -> None:
    """Another's word is enough, and a statement does not bring anybody back."""
    patch.setattr(Membership, "_deadline", lambda self, peer: peer.suspected_at)
    patch.setattr(Membership, "heard", _only_when_not_dead(Membership.heard))


def _who_left_stays_away(patch: pytest.MonkeyPatch) -> None:
    original = Membership.heard

    def heard(self: Membership, domain: str, incarnation: int, now: float) -> Any:
        peer = self.peers.get(domain)
        return [] if peer is not None and peer.state is State.LEFT else original(self, domain, incarnation, now)

    patch.setattr(Membership, "heard", heard)
    patch.setattr(Membership, "vouched", lambda self, domain, incarnation, now: [])


def _older_statements_win(patch: pytest.MonkeyPatch) -> None:
    original = Statements.differing

    def differing(self: Statements, stamps: Any, complete: bool) -> Any:
        newer, older = original(self, stamps, complete)
        return older, newer

    patch.setattr(Statements, "differing", differing)
    patch.setattr(Engine, "_apply_statement", lambda self, opened, now: None)


def _incarnations_are_not_raised(patch: pytest.MonkeyPatch) -> None:
    """A new life uses the stamps of the old one."""
    original = Statements.load

    def load(self: Statements, saved: bytes) -> bool:
        known = original(self, saved)
        if known:
            self.incarnation -= 1
            self.lamport = 0
        return known

    patch.setattr(Statements, "load", load)


def _heads_are_believed(patch: pytest.MonkeyPatch) -> None:
    """A head that was only told is taken for one that is here."""
    original = Engine._take_notice

    def take(self: Engine, peer: Any, notice: Any, answer: bool, now: float) -> None:
        original(self, peer, notice, answer, now)
        feed = notice.head.feed_id
        if feed in self.entropy.heads and notice.head.head.seq > self.entropy.heads[feed].seq:
            self.entropy.heads[feed] = self.entropy.heads[feed]._replace(
                seq=notice.head.head.seq, hash=notice.head.head.hash
            )

    patch.setattr(Engine, "_take_notice", take)


# ---------------------------------------------------------------- who may follow and write


def _everybody_may_follow(patch: pytest.MonkeyPatch) -> None:
    """News are pushed without asking who may have them."""
    patch.setattr(GossipView, "may_follow", lambda self, member, feed: True)


def _rights_are_read_once(patch: pytest.MonkeyPatch) -> None:
    """Who may follow what is what it was when the coordinator started."""
    from collective.transfer.feeds import gossip_driver

    original, first = gossip_driver.read_view, {}

    def read_view(reader: Any, now: float) -> GossipView:
        from dataclasses import replace

        view = original(reader, now)
        return replace(view, rights=first.setdefault(id(reader), (reader, view))[1].rights)

    patch.setattr(gossip_driver, "read_view", read_view)


def _pulls_are_answered_to_anybody(patch: pytest.MonkeyPatch) -> None:
    """A right to follow is checked when feeds are listed, and not where entries leave."""
    patch.setattr(EntryServer, "_may_follow", lambda self, member, feed_id, is_named: True)


def _a_lost_reader_keeps_the_key(patch: pytest.MonkeyPatch) -> None:
    """No new key begins when somebody loses READ."""
    patch.setattr(f"{CATALOG}.feeds.store_keys.has_lost_a_reader", lambda writer, store, now: False)


def _writing_is_not_checked_by_the_owner(patch: pytest.MonkeyPatch) -> None:
    """The writer's home has checked it, hasn't it?"""
    patch.setattr(WritersRights, "check", lambda self, operation: "")


def _numbers_need_no_lease(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Batch, "not_numbered", lambda self, operation: "")


# ---------------------------------------------------------------- entries


def _signatures_are_not_verified(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("support.signatures.verify_signature", lambda entry, key: None)


def _pushed_entries_get_lost(patch: pytest.MonkeyPatch) -> None:
    """What was handed over counts as applied."""
    original = EntryTaker.take

    async def take(self: EntryTaker, domain: str, feed: bytes, entries: Sequence[bytes]) -> int:
        await original(self, domain, feed, list(entries)[:-1])
        return len(entries)

    patch.setattr(EntryTaker, "take", take)


def _gaps_are_overlooked(patch: pytest.MonkeyPatch) -> None:
    """An entry is applied although one before it is missing."""
    import collective.catalog.entries.chain_rules as feed
    import collective.catalog.feeds.applier as applier

    original = feed.check_follows

    def check_follows(head: FeedState, entry: Any, epoch_start: Any) -> None:
        try:
            original(head, entry, epoch_start)
        except Gap:
            if entry.header.seq <= head.seq or epoch_start is not None:
                raise

    patch.setattr(feed, "check_follows", check_follows)
    patch.setattr(applier, "check_follows", check_follows)


def _late_keys_open_nothing(patch: pytest.MonkeyPatch) -> None:
    """Encrypted parts that came before their key are never applied."""
    original = EntryApplier.open_waiting

    def open_waiting(self: EntryApplier, store_id: bytes) -> int:
        feed = self.reader.feed(store_id)
        if feed is not None and feed.head.seq - feed.opened_seq > 1:
            self.database.execute("UPDATE feeds SET opened_seq = seq WHERE id = ?", feed.id)
            return 0
        return original(self, store_id)

    patch.setattr(EntryApplier, "open_waiting", open_waiting)


def _a_fork_is_passed_over(patch: pytest.MonkeyPatch) -> None:
    """The second history is refused, and nobody is told."""
    patch.setattr(FeedReceiver, "_keep_fork", lambda self, entry: None)


# ---------------------------------------------------------------- waking up


def _an_old_database_is_not_noticed(patch: pytest.MonkeyPatch) -> None:
    """A number of the feed is used again."""
    patch.setattr(f"{CATALOG}.feeds.rollback_check.find_unverified", lambda writer: None)


def _heads_are_not_kept(patch: pytest.MonkeyPatch) -> None:
    """The entry leaves, and nothing beside the database tells that it was there."""

    def committed(self: FeedWriter) -> None:
        for feed, position in self._uncommitted_heads.items():
            self._served_seq[feed] = position.seq
        self._uncommitted_heads.clear()

    patch.setattr(FeedWriter, "_committed", committed)


def _an_epoch_counts_from_the_head(patch: pytest.MonkeyPatch) -> None:
    """Its number is above the head's, not above every one that was ever told."""
    import os

    from collective.catalog.recovery import new_epochs
    from collective.wire import feed_pb2

    def open_epoch(writer: FeedWriter, feed_id: bytes) -> None:
        feed = writer.reader.feed(feed_id)
        head = feed.head if feed else FeedState()
        writer.append_opening(
            feed_id,
            feed_pb2.Position(
                epoch_number=head.epoch_number + 1, epoch_id=os.urandom(16), seq=head.seq, hash=head.hash
            ),
            feed_pb2.EpochStart(base=head.position()),
        )

    patch.setattr(new_epochs, "open_epoch", open_epoch)


def _what_is_handed_back_is_not_replayed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(f"{CATALOG}.maintenance.replay", lambda writer, now: False)


def _what_was_taken_back_is_not_handed_over(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(f"{CATALOG}.recovery.return_entries.superseded_entries", lambda writer: [])


def _numbers_go_on_from_the_old_copy(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(f"{CATALOG}.state.stores.NUMBER_GAP", 1)
    patch.setattr(f"{CATALOG}.commit.inode_numbers.LEASE_OFFSETS", 1)
    patch.setattr(f"{CATALOG}.recovery.renumbering.is_taken", lambda *_: False)


# ---------------------------------------------------------------- queueing


def _expectations_are_not_checked(patch: pytest.MonkeyPatch) -> None:
    """The last writer wins over what it never saw."""
    patch.setattr(f"{CATALOG}.commit.preconditions._unexpected", lambda view, operation, knows: None)


def _sent_twice_is_applied_twice(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(f"{CATALOG}.commit.batch.committed_at", lambda writer, id_: None)


def _refused_work_is_dropped(patch: pytest.MonkeyPatch) -> None:
    original = staging_rows.note_outcomes

    def note_outcomes(writer: Any, numbers: Sequence[int], outcomes: Any, now: float) -> None:
        original(writer, numbers, outcomes, now=now)
        with writer.database.change() as connection:
            connection.execute("DELETE FROM staged WHERE state = 'refused'")

    patch.setattr(staging_rows, "note_outcomes", note_outcomes)


def _an_answer_ends_the_staging(patch: pytest.MonkeyPatch) -> None:
    """The row goes when the owner says that it is done, not when its entry came back."""
    original = staging_rows.note_outcomes

    def note_outcomes(writer: Any, numbers: Sequence[int], outcomes: Any, now: float) -> None:
        original(writer, numbers, outcomes, now=now)
        with writer.database.change() as connection:
            connection.execute("DELETE FROM staged WHERE state = 'done'")
        staging_rows.note_queued(writer)

    patch.setattr(staging_rows, "note_outcomes", note_outcomes)


def _what_was_done_is_never_sent_again(patch: pytest.MonkeyPatch) -> None:
    """An owner that was set back is believed for ever."""
    patch.setattr(staging_rows, "send_again", lambda writer, store_id: 0)


def _the_overlay_is_not_settled(patch: pytest.MonkeyPatch) -> None:
    """What was queued is shown over what its owner made of it."""
    original = JoinedTree._look

    def look(self: JoinedTree) -> object:
        committed, queued = original(self)
        return committed, queued | {ino >> 40 for ino in self._overlay.nodes}

    patch.setattr(JoinedTree, "_settle_gone_rows", lambda self: None)
    patch.setattr(JoinedTree, "_look", look)


def _a_number_is_handed_out_twice(patch: pytest.MonkeyPatch) -> None:
    """The stock is read and not diminished, nor compared with the tree."""
    from collective.catalog.commit import inode_numbers as numbers

    original = numbers.take_numbers

    def take_numbers(writer: Any, store_id: bytes, count: int) -> range | None:
        taken = original(writer, store_id, count)
        if taken is not None and taken.start % 8 == 0:
            numbers.add_numbers(writer, store_id, range(taken.start, taken.start + 1))
        return taken

    patch.setattr(numbers, "take_numbers", take_numbers)
    patch.setattr(numbers, "_unused", lambda _writer, _store, held: held)


# ---------------------------------------------------------------- the database


def _a_failed_write_costs_later_commits(patch: pytest.MonkeyPatch) -> None:
    """Whoever looked for its cause opened and closed the file: SQLite's locks are gone, the next process that reads
    deletes the log, and what was committed since ends with the coordinator."""
    original_error, original_close = Database._error, Database.close
    left: dict[Database, bytes] = {}

    def error(self: Database, failure: sqlite3.Error) -> CollectiveError:
        if self._writing is not None:
            with closing(open_for_reading(self.path)) as other:
                left.setdefault(self, other.serialize())
        return original_error(self, failure)

    def close(self: Database) -> None:
        original_close(self)
        if (database := left.pop(self, None)) is not None:
            self.path.write_bytes(database)

    patch.setattr(Database, "_error", error)
    patch.setattr(Database, "close", close)


BUGS: dict[str, Plant] = {
    plant.__name__.strip("_"): plant
    for plant in (
        _differences_are_not_compared,
        _pulls_are_never_over,
        _the_summary_forgets_the_feeds,
        _new_feeds_are_overlooked,
        _the_dead_are_not_dialled,
        _suspects_are_dead_at_once,
        _who_left_stays_away,
        _older_statements_win,
        _incarnations_are_not_raised,
        _heads_are_believed,
        _everybody_may_follow,
        _rights_are_read_once,
        _pulls_are_answered_to_anybody,
        _a_lost_reader_keeps_the_key,
        _writing_is_not_checked_by_the_owner,
        _numbers_need_no_lease,
        _signatures_are_not_verified,
        _pushed_entries_get_lost,
        _gaps_are_overlooked,
        _late_keys_open_nothing,
        _a_fork_is_passed_over,
        _an_old_database_is_not_noticed,
        _heads_are_not_kept,
        _an_epoch_counts_from_the_head,
        _what_is_handed_back_is_not_replayed,
        _what_was_taken_back_is_not_handed_over,
        _numbers_go_on_from_the_old_copy,
        _expectations_are_not_checked,
        _sent_twice_is_applied_twice,
        _refused_work_is_dropped,
        _an_answer_ends_the_staging,
        _what_was_done_is_never_sent_again,
        _the_overlay_is_not_settled,
        _a_number_is_handed_out_twice,
        _a_failed_write_costs_later_commits,
    )
}

# A seed that finds it, mostly the first that does (`test_bugs` hunts them all by hand). An epoch that counts from the
# head needs a rare story: it has no seed here. Nor have overlooked gaps, which `test_relay` finds, and numbers from
# an old copy, which `test_findings` finds.
FOUND_BY: dict[str, int] = {
    "differences_are_not_compared": 0,
    "pulls_are_never_over": 9,
    "the_summary_forgets_the_feeds": 15,
    "new_feeds_are_overlooked": 1,
    "the_dead_are_not_dialled": 0,
    "suspects_are_dead_at_once": 0,
    "who_left_stays_away": 2,
    "older_statements_win": 17,
    "incarnations_are_not_raised": 4,
    "heads_are_believed": 0,
    "everybody_may_follow": 0,
    "rights_are_read_once": 0,
    "pulls_are_answered_to_anybody": 3,
    "a_lost_reader_keeps_the_key": 3,
    "writing_is_not_checked_by_the_owner": 14,
    "numbers_need_no_lease": 48,
    "signatures_are_not_verified": 31,
    "pushed_entries_get_lost": 0,
    "late_keys_open_nothing": 0,
    "a_fork_is_passed_over": 8,
    "an_old_database_is_not_noticed": 3,
    "heads_are_not_kept": 0,
    "what_is_handed_back_is_not_replayed": 3,
    "what_was_taken_back_is_not_handed_over": 488,
    "expectations_are_not_checked": 51,
    "sent_twice_is_applied_twice": 12,
    "refused_work_is_dropped": 14,
    "an_answer_ends_the_staging": 17,
    "what_was_done_is_never_sent_again": 12,
    "the_overlay_is_not_settled": 17,
    "a_number_is_handed_out_twice": 2,
    "a_failed_write_costs_later_commits": 10,
}
