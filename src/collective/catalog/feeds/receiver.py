"""Takes entries from other members: of their feeds at any time, of this home's own while those are unverified.

                 not own                    own, unverified            own, otherwise
follows head     applied                    applied                    signing stops: a second writer, or an old copy
known            nothing                    nothing                    nothing
of a left epoch  nothing (its holder        kept, reapplied after      kept, reapplied
                 returns it to the owner)   the new epoch
opens an epoch   rolled back to its base,   the same                   signing stops
based earlier    then applied
fork             kept as evidence           the same                   the same, and signing stops

A forked feed stays at its head until another branch has won (catalog/feeds/forks).
"""

from collections.abc import Iterator, Sequence

from collective.catalog.entries.chain_rules import EntryAction, Feed, FeedState, Fork, ForkState, Gap, judge
from collective.catalog.entries.entry import ParsedEntry, epoch_start_of, parse_entry
from collective.catalog.feeds import forks
from collective.catalog.feeds.rollback import go_back, is_built, roll_back
from collective.catalog.feeds.rollback_check import BEHIND, FOREIGN, SECOND_COPY_HINT
from collective.catalog.feeds.store_keys import open_wraps, open_wraps_in
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.state.epochs import entry_hash_at, is_in_snapshot, keep_abandoned, last_kept_seq
from collective.core.errors import Conflict, Corrupt
from collective.wire import feed_pb2


class GoesBack(Gap):
    """The entry rolls a store's feed back: first `FeedReceiver.go_back` builds the earlier tree, then it can be
    received."""

    def __init__(self, feed_id: bytes, kept_seq: int) -> None:
        super().__init__(f"what is past entry {kept_seq} of feed {feed_id.hex()[:12]} is taken back first")
        self.feed_id = feed_id
        self.kept_seq = kept_seq


class FeedReceiver:
    """Receives the entries of other members."""

    def __init__(self, writer: FeedWriter) -> None:
        self._writer = writer
        self._applier = writer.applier
        self._reader = writer.reader
        self._database = writer.database

    def go_back(self, back: GoesBack) -> Iterator[None]:
        """Build the tree that an entry rolls back to, beside the one that is shown; one change at each step."""
        return go_back(self._applier, back.feed_id, back.kept_seq)

    def receive(self, raw: bytes, *, at_once: bool = True) -> bool:
        """Receive an entry from another member; False when it changes nothing. `at_once` False: GoesBack is raised
        where a store's tree would be rebuilt within this change.

        Raises: Gap (pull what is missing), Corrupt, Refused, NotFound (its writer is not known yet), Conflict (a new
        fork, or an unknown entry of an own feed), Misconfigured (the database is damaged).
        """
        entry = parse_entry(raw)
        with self._database.lock:
            feed = self._reader.feed(entry.header.feed_id)
            existing = self._hash_at_position_of(entry)
            if existing == entry.hash or is_in_snapshot(self._reader, entry.header):
                return False
            kind, owner = self._applier.verify(entry)
            self._applier.check_head(feed)
            own = self._writer.writes(kind, owner)
            if feed is not None and feed.forked:
                return self._take_while_forked(feed, entry, own=own, at_once=at_once)
            try:
                if own and not self._writer.is_unverified(entry.header.feed_id):
                    if feed is None:
                        self._writer.mark_unverified(entry.header.feed_id, "its entries are with others alone")
                    elif kind != "root" or not self._is_of_another_home(feed, entry):
                        return self._take_unknown_own(feed, entry, existing)
                    elif entry.header.epoch_number <= feed.head.epoch_number:
                        keep_abandoned(self._database, entry)
                        return False
                return self._take(feed, entry, kind, existing, own=own, at_once=at_once)
            except Fork:
                for seq in (entry.header.seq - 1, entry.header.seq):  # raises if the hash that differs is damaged
                    self._reader.entries_after(entry.header.feed_id, seq - 1, max_entries=1)
                self._keep_fork(entry)
                raise

    def _take_while_forked(self, feed: Feed, entry: ParsedEntry, *, own: bool, at_once: bool) -> bool:
        """Collect the branch that has won, and switch to it when it is complete. Raises: Gap while it is not."""
        if feed.feed_id in self._writer.member_responses.stopped:
            raise Conflict(f"feed {feed.feed_id.hex()[:12]} is forked; nothing more is signed on it", SECOND_COPY_HINT)
        if own and feed.kind == "member":
            open_wraps_in(self._writer, entry)
        if forks.outranks(entry, feed, own=own):
            if branch := forks.branch_up_to(self._reader, feed, entry):
                self._switch(feed, branch, own=own, at_once=at_once)
                return True
        elif not forks.is_collecting(self._writer, feed):
            return False
        elif forks.follows_chain(self._reader, feed, entry) or forks.collected_parent(self._database, entry):
            forks.keep_evidence(self._database, entry, feed.forked)
            return False
        if entry.header.seq <= feed.dropped_seq + 1:
            raise Conflict(f"feed {feed.feed_id.hex()[:12]} forked before the snapshot that stands for it here")
        forks.keep_evidence(self._database, entry, ForkState.OUTRANKED)
        raise Gap(f"entry {entry.header.seq} is of a branch whose beginning has not come", "it is pulled")

    def _switch(self, feed: Feed, branch: list[bytes], *, own: bool, at_once: bool) -> None:
        """Replace the end of a forked feed by the entries of another branch, in one transaction."""
        kept = parse_entry(branch[0]).header.seq - 1
        self._check_built(feed, kept, at_once=at_once)
        with self._database.change():
            if kept < feed.head.seq:
                if own:
                    forks.note_queue_base(self._database, feed)
                self._roll_back(feed, kept)
            for raw in branch:
                self._applier.apply(parse_entry(raw))
            forks.end_fork(self._writer, feed.feed_id)
            if own:
                self._writer.note_recovered_head(feed.feed_id)
            if feed.kind == "member":
                open_wraps(self._writer)
            elif feed.kind == "root":
                self._check_signer()
        self._writer.observer.info("catalog.branch_taken", feed=feed.feed_id.hex(), kept=kept, entries=len(branch))

    def _check_built(self, feed: Feed, kept: int, *, at_once: bool) -> None:
        """Raises: GoesBack, unless `at_once`, when a rollback to entry `kept` would rebuild a store's tree."""
        makes_tree = feed.kind == "store" and feed.dropped_seq <= kept and 0 < kept < feed.head.seq
        if makes_tree and feed.opened_seq and not at_once and not is_built(self._applier, feed, kept):
            raise GoesBack(feed.feed_id, kept)

    def _is_of_another_home(self, feed: Feed, entry: ParsedEntry) -> bool:
        """Whether an entry of the root feed, which this home signs, is of an epoch that a deputy or the founder opened
        elsewhere (recovery/root_signing). Raises: Gap when that epoch's first entry has not come."""
        start = epoch_start_of(entry, "root")
        if start is not None:
            founder = next((member.domain for member in self._reader.members()), "")
            return (start.opened_by or founder) != self._writer.own_domain
        epoch = entry.header.epoch_id
        if entry.header.epoch_number < feed.head.epoch_number or epoch == feed.head.epoch_id:
            return False
        if self._database.has("SELECT 1 FROM abandoned WHERE feed_id = ? AND epoch_id = ?", feed.feed_id, epoch):
            return True
        raise Gap(f"entry {entry.header.seq} is of an epoch whose beginning has not come", "it is pulled")

    def _take(
        self, feed: Feed | None, entry: ParsedEntry, kind: str, existing: bytes | None, *, own: bool, at_once: bool
    ) -> bool:
        head = feed.head if feed else FeedState()
        start = epoch_start_of(entry, kind)
        match judge(head, entry, start, existing):
            case EntryAction.KNOWN:
                return False
            case EntryAction.LEFT:
                if own or kind == "root":  # a later epoch of the root feed may be based on it
                    keep_abandoned(self._database, entry)
                return False
            case EntryAction.ROLL_BACK:
                assert feed is not None
                assert start is not None
                base = start.base
                there = entry_hash_at(self._reader, feed.feed_id, base.epoch_id, base.seq)
                if there not in (None, base.hash):
                    raise Fork(f"entry {entry.header.seq} opens an epoch on another entry {base.seq} than the one here")
                if kind == "root":
                    self._change_branch(feed, base, entry)
                    return True
                kept = last_kept_seq(self._reader, feed.feed_id, base)
                self._check_built(feed, kept, at_once=at_once)
                with self._database.change():
                    self._roll_back(feed, kept)
                    if kept == base.seq:
                        self._applier.apply(entry)
                    if own:
                        self._writer.note_recovered_head(feed.feed_id)
                if kept != base.seq:
                    raise Gap(f"entry {entry.header.seq} came, {kept + 1} is next", "the missing entries are pulled")
            case EntryAction.NEXT:
                with self._database.change():
                    policy_epoch = self._reader.policy_epoch() if kind == "member" else 0
                    self._applier.apply(entry)
                    if policy_epoch and policy_epoch != self._reader.policy_epoch():
                        open_wraps(self._writer)  # a DataStore has a new key: its readers must never be without it
                    if own:
                        self._writer.note_recovered_head(entry.header.feed_id)
                    elif kind == "root":
                        self._check_signer()
        return True

    def _check_signer(self) -> None:
        """Mark the root feed unverified if a received entry made this home its signer: the database has lost that
        entry, and maybe more. Inside the change that applied it."""
        root = self._writer.root_feed_id
        if self._writer.writes("root", "") and not self._writer.is_unverified(root):
            self._writer.mark_unverified(root, BEHIND)

    def _change_branch(self, feed: Feed, base: feed_pb2.Position, entry: ParsedEntry) -> None:
        """Switch to an epoch of the root feed that another home opened, in one transaction: at the common prefix, its
        former signer would resume signing. Raises: Gap while entries between that prefix and `base` are missing."""
        between: list[ParsedEntry] = []
        while base.seq and entry_hash_at(self._reader, feed.feed_id, base.epoch_id, base.seq) != base.hash:
            rows = self._database.rows(
                "SELECT entry FROM abandoned WHERE feed_id = ? AND epoch_id = ? AND seq <= ? ORDER BY seq",
                feed.feed_id,
                base.epoch_id,
                base.seq,
            )
            epoch = [parse_entry(raw) for (raw,) in rows]
            start = epoch_start_of(epoch[0], "root") if epoch else None
            if start is None or epoch[-1].hash != base.hash:
                raise Gap(
                    f"entry {entry.header.seq} came, what it follows is missing", "the missing entries are pulled"
                )
            between[:0], base = epoch, start.base
        with self._database.change():
            self._roll_back(feed, base.seq)
            for one in (*between, entry):
                self._applier.apply(one)
            self._writer.note_recovered_head(feed.feed_id)
            self._check_signer()

    def _roll_back(self, feed: Feed, kept_seq: int) -> None:
        count = roll_back(self._applier, feed, kept_seq)
        self._writer.observer.warning("catalog.unapplied", feed=feed.feed_id.hex(), kept=kept_seq, entries=count)

    def _take_unknown_own(self, feed: Feed, entry: ParsedEntry, existing: bytes | None) -> bool:
        """Handle a verified entry of an own verified feed that is not on the chain here."""
        if entry.header.epoch_number < feed.head.epoch_number:
            keep_abandoned(self._database, entry)
            return False
        if existing is not None:
            raise Fork(f"another process signed entry {entry.header.seq} of feed {feed.feed_id.hex()[:12]}")
        self._writer.mark_unverified(feed.feed_id, FOREIGN)
        raise Conflict(
            f"{FOREIGN} (feed {feed.feed_id.hex()[:12]}, entry {entry.header.seq}); nothing more is signed on it",
            SECOND_COPY_HINT,
        )

    def take_returned(self, raw: bytes) -> None:
        """Keep a superseded entry of an own feed, returned by another member; it is reapplied when the feed is
        verified. May be repeated.

        Raises: as `receive`; Conflict when it is not of a feed that this home writes; Gap at a machine that another
        copy of this home has replaced: a member returns an entry once, and that copy needs it.
        """
        entry = parse_entry(raw)
        with self._database.lock:
            kind, owner = self._applier.verify(entry)
            if not self._writer.writes(kind, owner):
                raise Conflict(f"feed {entry.header.feed_id.hex()[:12]} is not written here")
            if self._is_replaced_by_a_copy(entry, kind):
                raise Gap("a second copy of this home has continued its feeds", "the entries are returned to that one")
            if not self._writer.is_unverified(entry.header.feed_id) and not is_in_snapshot(self._reader, entry.header):
                self.receive(raw)
            elif self._hash_at_position_of(entry) != entry.hash:
                keep_abandoned(self._database, entry)

    def take_evidence(self, evidence: Sequence[bytes]) -> None:
        """Stop signing on an own feed if two entries prove a fork of its present epoch. Raises: Corrupt, NotFound."""
        if len(evidence) != 2:
            raise Corrupt("the evidence of a fork is two entries")
        one, other = map(parse_entry, evidence)
        with self._database.lock:
            self._applier.verify(one)
            self._applier.verify(other)
            head = self._writer.own_heads().get(one.header.feed_id)
            if head is not None and head.epoch_id == one.header.epoch_id and forks.contradicts(one, other):
                self._keep_fork(other if self._hash_at_position_of(one) == one.hash else one)

    def _is_replaced_by_a_copy(self, returned: ParsedEntry, kind: str) -> bool:
        """Whether this process has stopped signing that feed, or knows no epoch that supersedes the entry."""
        header, responses = returned.header, self._writer.member_responses
        if header.feed_id in responses.stopped or responses.is_replaced:
            return True
        is_current = kind != "root" and header.epoch_id == self._reader.head(header.feed_id).epoch_id
        return is_current and self._hash_at_position_of(returned) == returned.hash

    def _hash_at_position_of(self, entry: ParsedEntry) -> bytes | None:
        """The hash of the entry that is here in the place which this one claims."""
        return entry_hash_at(self._reader, entry.header.feed_id, entry.header.epoch_id, entry.header.seq)

    def _keep_fork(self, entry: ParsedEntry) -> None:
        """Keep an entry that contradicts the chain as evidence. The feed's writer stops signing on it."""
        header = entry.header
        with self._database.change():
            forks.keep_evidence(self._database, entry, ForkState.FOUND)
            if self._writer.is_own(header.feed_id) and not self._writer.is_unverified(header.feed_id):
                self._writer.mark_unverified(header.feed_id, FOREIGN)
        self._writer.observer.error("catalog.fork", feed=header.feed_id.hex(), seq=header.seq)
