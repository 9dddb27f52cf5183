"""The feeds that one home writes: appends entries, and knows on which feeds nothing may be signed.

Every change is one SQLite transaction. An own entry is durable before it is acknowledged, and its head is synced beside
the database before it is sent to another home. A head that the disk refuses holds the entry back, and fails no change:
that is committed by then.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding
from google.protobuf.message import Message

from collective.catalog.entries.chain_rules import FeedState, position_in
from collective.catalog.entries.entry import MAX_OPERATIONS, Body, build_entry
from collective.catalog.entries.head_files import FolderHeadKeeper
from collective.catalog.feeds import rollback_check
from collective.catalog.feeds.applier import EntryApplier
from collective.catalog.feeds.contacts import begin_contacts
from collective.catalog.feeds.upgrades import finish_upgrade
from collective.catalog.queries.space_used import FileUsage, HistoryUsage
from collective.catalog.state.epochs import meeting_seq
from collective.catalog.tree.inode_tables import InodeTables
from collective.catalog.tree.operations import MAX_NUMBER, ROOT_NUMBER
from collective.core.address import FederatedAddress
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Full, Misconfigured, NotFound, Refused
from collective.core.observe import Observer
from collective.core.rare_events import RareEvents
from collective.wire import feed_pb2

ChooseHosts = Callable[[bytes, int, Sequence[str]], Sequence[str]]
# each kind of change has one field, in a root operation or in a member operation
_FIELDS: dict[object, str] = {
    one.message_type: one.name
    for one in (*feed_pb2.RootOperation.DESCRIPTOR.fields, *feed_pb2.MemberOperation.DESCRIPTOR.fields)
}


@dataclass(frozen=True)
class OwnKeys:
    """The keys with which a home signs its feeds. `root_key` exists at the root holder only."""

    member_domain: str
    signing_key: Ed25519PrivateKey
    signing_certificate: x509.Certificate
    wrapping_key: X25519PrivateKey
    root_key: Ed25519PrivateKey | None
    coordinator_address: FederatedAddress


class FeedWriter:
    """The feeds of one home, with the right to change them. One process at a time; its methods are thread-safe."""

    def __init__(
        self,
        applier: EntryApplier,
        *,
        own: OwnKeys,
        heads: FolderHeadKeeper,
        clock: Clock,
        observer: Observer,
        choose_hosts: ChooseHosts,
    ) -> None:
        self.applier = applier
        self.reader = applier.reader
        self.database = applier.database
        self.own_domain = own.member_domain
        self.root_feed_id = applier.root_feed_id
        self.own = own
        self.key_damage: Misconfigured | None = None  # once it is set, nothing is signed
        self.clock = clock
        self.observer = observer
        self.member_responses = rollback_check.Responses()

        # Not used here: the state of functions that take the writer.
        self.choose_hosts = choose_hosts
        self.gone_members: frozenset[str] = frozenset()  # whose copies are made anew; a coordinator sets it
        self.files_by_member = FileUsage()
        self.earlier_by_member = HistoryUsage()
        self.stocked_stores: set[bytes] = set()  # of which this process has put inode numbers in stock

        # By feed, an own head is uncommitted, then unsynced (not in `heads_kept` yet), then served to other homes.
        self._uncommitted_heads: dict[bytes, feed_pb2.Position] = {}
        self._unsynced_heads: dict[bytes, feed_pb2.Position] = {}
        self._served_seq: dict[bytes, int] = {}
        self._defers_head_sync = False
        self.heads_kept = heads
        self.head_failure: CollectiveError | None = None  # why committed entries are held back from other homes
        self._log = RareEvents(observer, clock)
        self.database.after_commit.append(self._committed)
        self.database.after_rollback.append(self._uncommitted_heads.clear)
        finish_upgrade(self.database, self.own_domain)
        self._served_seq.update({feed: head.seq for feed, head in self.reader.heads().items() if self.is_own(feed)})
        rollback_check.find_unverified(self)
        begin_contacts(self)
        self._find_unsynced_heads()

    def _find_unsynced_heads(self) -> None:
        """Find entries whose head an earlier run did not store beside the database. They are not served before the next
        change has stored it: an older database could otherwise forget them unnoticed."""
        for feed_id, position in self.own_heads().items():
            kept = self.heads_kept.newest(feed_id)
            if kept is None or kept.hash != position.hash:
                self._unsynced_heads[feed_id] = position
                self._served_seq[feed_id] = min(kept.seq if kept is not None else 0, position.seq)

    @contextmanager
    def heads_kept_later(self) -> Iterator[None]:
        """Defer the sync of head files. Entries made inside are durable when `change` returns, but are not served
        before the next `keep_heads`."""
        with self.database.lock:
            self._defers_head_sync = True
            try:
                yield
            finally:
                self._defers_head_sync = False

    def keep_heads(self) -> None:
        """Sync the heads of own entries beside the database; only then they are served. A refusal is logged, and is
        the `head_failure` until a later call succeeds."""
        with self.database.lock:
            try:
                for feed_id, position in list(self._unsynced_heads.items()):
                    self.heads_kept.keep(feed_id, position)
                    self._served_seq[feed_id] = position.seq
                    del self._unsynced_heads[feed_id]
                self.head_failure = None
            except (Full, Misconfigured) as error:
                self.head_failure = error.bare()
                self._log.warning("catalog.head_not_kept", reason=error.message)

    def probe_head(self, feed_id: bytes) -> None:
        """Sync an own feed's committed head once more, before appending an entry that is of no use unless it can be
        sent at once. Raises: Full, Misconfigured."""
        self.check_verified(feed_id)  # else the kept head may be the newer one
        self.heads_kept.keep(feed_id, self.reader.head(feed_id).position())

    def _committed(self) -> None:
        self._unsynced_heads.update(self._uncommitted_heads)
        self._uncommitted_heads.clear()
        if not self._defers_head_sync:
            self.keep_heads()

    # ------------------------------------------------------------ own feeds
    def own_member_feed(self) -> bytes:
        """Raises: NotFound before the root feed admitted this member."""
        feed_id = self.database.value("SELECT feed_id FROM members WHERE domain = ?", self.own_domain)
        if feed_id is None:
            raise NotFound(f"{self.own_domain} is not in the root feed yet")
        return feed_id

    # ------------------------------------------------------------ unverified feeds (rollback_check has the rule)

    def unverified_feeds(self) -> dict[bytes, str]:
        """Own feeds on which nothing is signed, with the reason; the empty id stands for all of them."""
        return dict(self.database.rows("SELECT feed_id, reason FROM doubts"))

    def is_unverified(self, feed_id: bytes) -> bool:
        unverified_feeds = self.unverified_feeds()
        return feed_id in unverified_feeds or rollback_check.ALL_FEEDS in unverified_feeds

    def check_verified(self, feed_id: bytes) -> None:
        """Raises: Misconfigured if a key is damaged; and while the own feed is unverified, with the members that it
        waits for and the remedy."""
        if self.key_damage is not None:
            raise self.key_damage.bare()
        if self.is_unverified(feed_id):
            raise rollback_check.refusal(self, feed_id)

    def check_rights_verified(self) -> None:
        """Before another member's change is judged. Raises: Misconfigured while grants or removals may be missing."""
        if (refusal := rollback_check.rights_refusal(self)) is not None:
            raise refusal

    def own_feed_is_unverified(self) -> bool:
        """Whether the own member feed is unverified or missing; then nothing is stated or granted."""
        unverified_feeds = self.unverified_feeds()
        if not unverified_feeds or rollback_check.ALL_FEEDS in unverified_feeds:
            return bool(unverified_feeds)
        return not self.own_is_admitted() or self.own_member_feed() in unverified_feeds

    def may_publish(self) -> bool:
        """Whether this home is a member and signs on its member feed."""
        return self.own_is_admitted() and not self.own_feed_is_unverified()

    def is_own(self, feed_id: bytes) -> bool:
        """Whether this home writes a feed that is here."""
        feed = self.reader.feed(feed_id)
        return feed is not None and self.writes(feed.kind, feed.owner)

    def forked_feeds(self) -> list[bytes]:
        """Feeds with two signed histories that this home still follows; the evidence is in the table `forks`."""
        forked = self.database.column("SELECT feed_id FROM feeds WHERE forked ORDER BY id")
        followed = self.reader.feeds_for(self.own_domain, self.clock.wall()) if forked else ()
        return [feed_id for feed_id in forked if feed_id in followed]

    def is_forked(self, feed_id: bytes) -> bool:
        feed = self.reader.feed(feed_id)
        return feed is not None and bool(feed.forked)

    def mark_unverified(self, feed_id: bytes, reason: str) -> None:
        """Sign nothing on an own feed until all members reported what they have of it."""
        if reason == rollback_check.FOREIGN:
            self.member_responses.stopped.add(feed_id)
        self.observer.warning("catalog.doubt", feed=feed_id.hex(), reason=reason)
        rollback_check.record_unverified(self, feed_id, reason)

    def writes(self, kind: str, owner: str) -> bool:
        """Whether this home is the single writer of the feed. Several may have the root's key; one signs with it."""
        if kind == "root":
            return self.own.root_key is not None and self.reader.root_state().signer in ("", self.own_domain)
        return owner == self.own_domain

    def note_recovered_head(self, feed_id: bytes) -> None:
        """Serve a feed up to its present head, after own entries were received back or rolled back. Inside the
        change."""
        feed = self.reader.feed(feed_id)
        if feed is not None and not self.writes(feed.kind, feed.owner):  # another home signs the root feed now
            self._served_seq.pop(feed_id, None)
            self._unsynced_heads.pop(feed_id, None)
            self.database.execute("DELETE FROM doubts WHERE feed_id = ?", feed_id)
            return
        self._served_seq[feed_id] = feed.head.seq if feed else 0

    def own_is_admitted(self) -> bool:
        """Whether the root feed here names this member."""
        return self.database.has("SELECT 1 FROM members WHERE domain = ?", self.own_domain)

    def entries_after(
        self, feed_id: bytes, seq: int, *, max_bytes: int = 1 << 20, max_entries: int = 1024
    ) -> list[bytes]:
        """As the reader's, but never an own entry whose head is not synced beside the database yet."""
        if (limit := self._served_seq.get(feed_id)) is not None:
            max_entries = min(max_entries, limit - seq)
        if max_entries <= 0:
            return []
        return self.reader.entries_after(feed_id, seq, max_bytes=max_bytes, max_entries=max_entries)

    def own_heads(self) -> dict[bytes, feed_pb2.Position]:
        """Feed id -> head, of the verified feeds that this home writes."""
        rows = self.database.rows("SELECT feed_id, kind, owner FROM feeds WHERE seq > 0")
        own = [feed for feed, kind, owner in rows if self.writes(kind, owner) and not self.is_unverified(feed)]
        return {feed: self.reader.head(feed).position() for feed in own}

    def entries_beyond(
        self, feed_id: bytes, theirs: feed_pb2.Position | None, *, max_bytes: int = 1 << 20, max_entries: int = 1024
    ) -> list[bytes]:
        """The entries of a feed that a member with that head lacks, verbatim."""
        start = meeting_seq(self.reader, feed_id, theirs)
        feed = self.reader.feed(feed_id)
        if feed is None or start < feed.dropped_seq:
            return []  # they start from a snapshot
        return self.entries_after(feed_id, start, max_bytes=max_bytes, max_entries=max_entries)

    # ------------------------------------------------------------ appending

    def append_root(self, operations: Sequence[feed_pb2.RootOperation]) -> feed_pb2.Position:
        """Append to the root feed. Raises: Refused where the root key is not, Misconfigured in recovery mode."""
        if self.own.root_key is None or not self.writes("root", ""):
            raise Refused("this home does not admit members", f"{self.reader.root_state().signer}'s does")
        body = feed_pb2.RootBody(operations=operations)
        return self._append(self.root_feed_id, self.own.root_key, body)

    def append_member(self, operations: Sequence[feed_pb2.MemberOperation]) -> feed_pb2.Position:
        """Append to the own member feed. Raises: Misconfigured in recovery mode."""
        with self.database.change():
            feed_id = self.own_member_feed()
            position = feed_pb2.Position()
            for start in range(0, len(operations), MAX_OPERATIONS):
                body = feed_pb2.MemberBody(operations=operations[start : start + MAX_OPERATIONS])
                position = self._append(feed_id, self.own.signing_key, body)
        return position

    def publish(self, *changes: Message) -> None:
        """Append changes (definitions, grants, wraps and so on) to the own member feed, each under a new operation id.

        Raises: Misconfigured in recovery mode.
        """
        self.append_member([self._operation(feed_pb2.MemberOperation, change) for change in changes])

    def publish_root(self, *changes: Message) -> None:
        """As `publish`, to the root feed: admissions, removals and so on. Raises: as `append_root`."""
        self.append_root([self._operation(feed_pb2.RootOperation, change) for change in changes])

    def _operation[Operation: (feed_pb2.RootOperation, feed_pb2.MemberOperation)](
        self, kind: type[Operation], change: Message
    ) -> Operation:
        operation = kind(id=feed_pb2.OperationId(writer=self.own_domain, random=os.urandom(16)))
        getattr(operation, _FIELDS[change.DESCRIPTOR]).CopyFrom(change)
        return operation

    def append_store(
        self,
        store_id: bytes,
        public: feed_pb2.StorePublic | None = None,
        *,
        operations: Sequence[feed_pb2.TreeOperation] = (),
        leases: Sequence[feed_pb2.NumberLease] = (),
        applied: InodeTables | None = None,
    ) -> feed_pb2.Position:
        """Append to an own DataStore's feed, encrypted under its current key. Raises: Refused, Misconfigured in
        recovery mode.

        `public`: the part that hosts read without the key.
        `applied`: the present tree with exactly these operations on top, none of them skipped or absorbed before.
        """
        with self.database.change():
            store = self.reader.store(store_id)
            if store.owner != self.own_domain:
                raise Refused(f"{store.owner} writes that DataStore's feed")
            key = self.reader.current_key(store)
            public = public or feed_pb2.StorePublic()
            secret = feed_pb2.StoreSealed(operations=operations, leases=leases)
            secret.next_number = max(
                ROOT_NUMBER + 1,
                self.reader.next_number(store.store_number),
                min(max([one.create.inode for one in operations], default=0) + 1, MAX_NUMBER),
                *(lease.first + lease.count for lease in leases),
            )
            return self._append(
                store_id, self.own.signing_key, public, secret.SerializeToString(), key, applied=applied
            )

    def append_opening(
        self, feed_id: bytes, previous: feed_pb2.Position, start: feed_pb2.EpochStart
    ) -> feed_pb2.Position:
        """Append the first entry of a new epoch. `previous` has the new epoch's number and id, with the base's seq and
        hash. If the feed is empty, the entry also carries what every first entry does."""
        with self.database.change():
            if feed_id == self.root_feed_id:
                assert self.own.root_key is not None
                return self._append(feed_id, self.own.root_key, feed_pb2.RootBody(epoch_start=start), previous=previous)
            body: Body
            if feed_id == self.own_member_feed():
                body = feed_pb2.MemberBody(epoch_start=start)
                if not previous.seq:
                    certificate = self.own.signing_certificate.public_bytes(Encoding.DER)
                    key = feed_pb2.SigningKey(certificate=certificate)
                    body.operations.append(self._operation(feed_pb2.MemberOperation, key))
            else:
                body = feed_pb2.StorePublic(epoch_start=start)
                if not previous.seq:
                    body.start.CopyFrom(self.store_start())
            return self._append(feed_id, self.own.signing_key, body, previous=previous)

    def store_start(self) -> feed_pb2.StoreStart:
        """What a store feed of this home begins with. Raises: Misconfigured."""
        member_feed = self.own_member_feed()
        first = self.entries_after(member_feed, 0, max_entries=1)
        if not first:
            raise Misconfigured("the member feed has no first entry")
        return feed_pb2.StoreStart(member_feed_id=member_feed, signing_key_entry=position_in(first[0]))

    def _append(
        self,
        feed_id: bytes,
        key: Ed25519PrivateKey,
        body: Body,
        secret_plain: bytes = b"",
        store_key: bytes = b"",
        previous: feed_pb2.Position | None = None,
        applied: InodeTables | None = None,
    ) -> feed_pb2.Position:
        self.check_verified(feed_id)
        with self.database.change():
            feed = self.reader.feed(feed_id)
            if previous is None:
                previous = feed.head.position() if feed else feed_pb2.Position(epoch_number=1, epoch_id=os.urandom(16))
            clock = self.database.meta("lamport") or 0
            lamport = max(clock, feed.head.lamport if feed else 0)  # an earlier release's stamp may be far ahead
            entry = build_entry(
                key,
                previous,
                feed_id=feed_id,
                lamport=lamport + 1,
                wall_milliseconds=int(self.clock.wall() * 1000),
                public_part=body.SerializeToString(),
                secret_plain=secret_plain,
                store_key=store_key,
            )
            self.applier.apply(entry, is_new=True, applied=applied)
            position = self._uncommitted_heads[feed_id] = FeedState.after(entry).position()
            self._served_seq.setdefault(feed_id, 0)
            return position
