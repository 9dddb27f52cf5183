"""What one home knows of the federation: members, DataStores, grants, feeds, versions, holders; and the joined tree.

The mount and the commands open the database with this while the coordinator writes to it; each thread has its own
connection. Nothing here changes anything.
"""

import stat
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import chain, takewhile
from pathlib import Path
from typing import NamedTuple, Self

from cryptography import x509

from collective.catalog.database.connection import Database
from collective.catalog.entries.chain_rules import Feed, FeedState, ForkState
from collective.catalog.entries.entry import (
    ParsedEntry,
    decode,
    decrypt_part,
    decrypt_sub_path,
    key_name_of,
    parse_entry,
)
from collective.catalog.limits import limits_of
from collective.catalog.models import DataStore, Member
from collective.catalog.permissions import Verdict, counts_in, judge, path_covers
from collective.catalog.queries.joined_tree import JoinedTree
from collective.catalog.queries.root_feed import RootFeed, read_root_feed
from collective.catalog.tree.namespace import free_prefix
from collective.catalog.tree.operations import ROOT_NUMBER
from collective.core.address import FederatedAddress, parse_address
from collective.core.errors import Corrupt, Misconfigured, NotFound
from collective.core.layout import AES_GCM, ids_in_page, is_chunk_list
from collective.core.sizes import by_size
from collective.identity.certificates import OID_FEDERATION_DOMAIN, read_text_extension
from collective.wire import feed_pb2, submit_pb2

_VALUE = "(SELECT value FROM meta WHERE key = '{}')"
_KEY = "SELECT key FROM keys WHERE name = ?"
_COUNTERS = "SELECT " + ", ".join(map(_VALUE.format, ("changes", "joined", "staged")))


class Counters(NamedTuple):
    """Each grows with a change of: anything; the shape of the joined tree; queued changes."""

    changes: int
    joined: int
    queue: int


class Reader:
    """Queries of everything that one home knows; `tree` has those by path and inode. Thread-safe."""

    def __init__(self, database: Database, own_domain: str) -> None:
        self.database = database
        self.own_domain = own_domain
        self._stores: tuple[int, dict[bytes, DataStore]] | None = None
        self._federation_domain = ""
        self._root_state: tuple[object, RootFeed] | None = None
        database.after_rollback.append(self._forget)
        self.tree = JoinedTree(self)

    @classmethod
    def open(cls, path: Path, own_domain: str) -> Self:
        """Open a database for reading only. Raises: Misconfigured."""
        return cls(Database(path), own_domain)

    def close(self) -> None:
        self.database.close()

    def _forget(self) -> None:
        self._stores = None
        self.tree.forget()

    def counters(self) -> Counters:
        """All counters, from one read."""
        memo = self.database.memo()
        counters: Counters | None = memo.get(Counters)
        if counters is None:
            counters = memo[Counters] = Counters(*self.database.rows(_COUNTERS)[0])
        return counters

    def change_counter(self) -> int:
        """Grows with every applied entry and with every change that is queued here."""
        return self.counters().changes

    def settings_counter(self) -> int:
        """Grows with a change of members, DataStores, grants or keys. Work that visits each DataStore for each member
        goes by this, since a stream of files mostly leaves it alone."""
        return int(self.database.value("SELECT sum(value) FROM meta WHERE key IN ('joined', 'settings')"))

    def has_change(self, id_: feed_pb2.OperationId) -> bool:
        """Whether a change is here: queued, or in an entry that was applied."""
        return self.database.has(
            "SELECT 1 FROM staged WHERE (writer, random) = (?1, ?2)"
            " UNION ALL SELECT 1 FROM operations WHERE (writer, random) = (?1, ?2)",
            id_.writer,
            id_.random,
        )

    def is_being_recovered(self) -> bool:
        """Whether an own feed is in recovery mode, and so may lack entries."""
        return self.database.has("SELECT 1 FROM doubts")

    def has_queued(self, store_id: bytes | None, state: str) -> bool:
        """Whether a DataStore's write queue has a change in this state: waiting, done or refused."""
        return self.database.has("SELECT 1 FROM staged WHERE feed_id = ? AND state = ? LIMIT 1", store_id, state)

    def is_applied(self, id_: feed_pb2.OperationId) -> bool:
        """Whether an operation is in an entry that was applied."""
        return self.database.has("SELECT 1 FROM operations WHERE writer = ? AND random = ?", id_.writer, id_.random)

    def revoked_keys(self) -> list[tuple[str, bytes]]:
        """(member domain, hash of the public key) of machines that their members revoked."""
        return self.database.rows("SELECT domain, key_hash FROM revocations")

    def policy_epoch(self) -> int:
        """Grows when a member lost a right to read; earlier tickets are void."""
        return self.database.meta("policy_epoch") or 1

    # ------------------------------------------------------------ members and DataStores

    def members(self) -> list[Member]:
        """The member list in its order, including removed members."""
        rows = self.database.rows(
            "SELECT m.domain, m.ca, m.generation, m.feed_id, m.removed, c.card, s.certificate FROM members m"
            " LEFT JOIN cards c USING (domain) LEFT JOIN signing_keys s USING (domain)"
            " ORDER BY m.roster_order, m.domain"
        )
        return [
            Member(
                domain=domain,
                ca_certificate=self._certificate(ca),
                generation=generation,
                feed_id=feed_id,
                removed=bool(removed),
                record=self.database.decode(feed_pb2.Card, record) if record is not None else None,
                signing_certificate=certificate,
            )
            for domain, ca, generation, feed_id, removed, record, certificate in rows
        ]

    def _certificate(self, stored: bytes) -> x509.Certificate:
        try:
            return _read_certificate(stored)
        except (ValueError, x509.InvalidVersion) as error:
            raise self.database.damaged("a member's certificate cannot be decoded") from error

    def active_members(self) -> dict[str, Member]:
        """The members that were not removed, by domain, in the order of the member list."""
        return {member.domain: member for member in self.members() if not member.removed}

    def active_domains(self) -> set[str]:
        """The domains of `active_members`, without the cost of reading their records."""
        return set(self.database.column("SELECT domain FROM members WHERE NOT removed"))

    def removed_members(self) -> set[str]:
        """The domains of the members that were removed."""
        return set(self.database.column("SELECT domain FROM members WHERE removed"))

    def own_member_record(self) -> feed_pb2.Card:
        """The member record that this home published last; empty before the first."""
        return self.member_record(self.own_domain)

    def member_record(self, domain: str) -> feed_pb2.Card:
        """As `own_member_record`, of any member."""
        stored = self.database.value("SELECT card FROM cards WHERE domain = ?", domain)
        return self.database.decode(feed_pb2.Card, stored)

    def outdated_members(self) -> set[str]:
        """The other active members whose record is of version 0.1.0."""
        members = self.active_members().values()
        return {one.domain for one in members if one.record is not None and not one.is_current} - {self.own_domain}

    def chunk_format_of_all(self) -> int:
        """The newest chunk format that every member reads. Any of them may be granted READ later."""
        return min((member.chunk_format for member in self.active_members().values()), default=AES_GCM)

    def datastores(self) -> list[DataStore]:
        """All DataStores that this home knows of, in the order in which they came here."""
        return list(self.stores_at(self.counters().joined).values())

    def own_datastores(self) -> list[DataStore]:
        """Those that this home owns, also deleted ones."""
        return [store for store in self.datastores() if store.owner == self.own_domain]

    def stores_at(self, joined: int) -> dict[bytes, DataStore]:
        """The DataStores by id, while the counter `joined` has that value."""
        cached = self._stores
        if cached is None or cached[0] != joined:
            cached = self._stores = (joined, {store.feed_id: store for store in self._read_stores()})
        return cached[1]

    def _read_stores(self) -> list[DataStore]:
        rows = self.database.rows(
            "SELECT d.feed_id, d.owner, d.definition, coalesce(f.epoch_number, 0),"
            " EXISTS (SELECT 1 FROM doubts WHERE feed_id IN (d.feed_id, x'')),"
            " (SELECT i.store FROM inodes i WHERE i.store = f.tree AND i.number = 1 AND f.opened_seq >= f.dropped_seq)"
            " FROM datastores d JOIN datastore_claims c ON c.feed_id = d.feed_id"
            " LEFT JOIN feeds f ON f.feed_id = d.feed_id ORDER BY c.since, d.feed_id"
        )
        stores: list[DataStore] = []
        prefixes: set[int] = set()
        removed = self.removed_members()
        for feed_id, owner, definition_bytes, epoch_number, is_unverified, number in rows:
            definition = self.database.decode(feed_pb2.DataStoreDefinition, definition_bytes)
            stores.append(
                DataStore(
                    feed_id=feed_id,
                    path=definition.path,
                    owner=owner,
                    strategy=definition.strategy,
                    replicas=definition.replicas,
                    hosts=tuple(definition.hosts),
                    key_name=definition.key_name,
                    inode_prefix=free_prefix(definition.inode_prefix, prefixes),
                    metadata=dict(definition.metadata),
                    readable=number is not None and self.has_store_key(definition.key_name),
                    store_number=number or 0,
                    limits=limits_of(definition),
                    adopts=definition.adopts,
                    adopted_whole=definition.adopted_whole,
                    first_late_seq=definition.first_late_seq,
                    is_orphaned=owner in removed,
                    epoch_number=epoch_number,
                    is_unverified=bool(is_unverified) and owner == self.own_domain,
                )
            )
            prefixes.add(stores[-1].inode_prefix)
        stores = self._with_adopted(stores)
        return [replace(store, is_hidden=True) if self.is_purged(store.owner) else store for store in stores]

    def is_purged(self, member: str) -> bool:
        """Whether this home has given up a removed member's DataStores (catalog/purge)."""
        return bool(self.database.meta(purged_key(member))) and member in self.removed_members()

    def _with_adopted(self, stores: list[DataStore]) -> list[DataStore]:
        """Reorder the list: a complete adoption replaces the removed member's DataStore, which is hidden with those
        before it. If the adopter was removed too, its DataStore hides nothing until it is adopted in turn, but comes
        first and so keeps the path."""
        for adopted in [store for store in stores if store.adopted_whole and store.readable]:
            old = next((store for store in stores[: stores.index(adopted)] if store.feed_id == adopted.adopts), None)
            if old and {old.owner, adopted.owner} <= self.removed_members() and self._was_granted(adopted.owner, old):
                stores.remove(adopted)
                stores.insert(stores.index(old), adopted)
        for at, store in enumerate(stores):
            if store.is_being_adopted and store.owner != self.own_domain:
                stores[at] = replace(store, is_hidden=True)
        for adopted in [store for store in stores if store.adopted_whole]:
            replaced = self.replaced_by(adopted, stores)
            if replaced and (adopted.readable or self._is_shut_out(adopted, replaced)):
                stores.remove(adopted)
                stores.insert(stores.index(replaced[0]), adopted)
                for old in replaced:
                    stores.remove(old)
                    stores.append(replace(old, is_hidden=True))
        return stores

    def _is_shut_out(self, adopted: DataStore, replaced: Iterable[DataStore]) -> bool:
        """Whether the replaced DataStores are of no use at this home: it cannot read them, or awaits no key of the
        adopted one and so can fetch nothing (`may_fetch`). An expired grant shows in a key that was replaced."""
        had_key = self.database.has("SELECT 1 FROM keys WHERE feed_id = ?", adopted.feed_id)
        waits = self.has_store_key(adopted.key_name) if had_key else self._was_granted(self.own_domain, adopted)
        return all(
            not old.readable or (not waits and self.could_adopt(adopted.owner, old, feed_pb2.DELETE))
            for old in replaced
        )

    def replaced_by(self, successor: DataStore, stores: Iterable[DataStore]) -> list[DataStore]:
        """The DataStore that a complete adoption replaces, then the one that this had replaced, and so on; as far as
        the successor's owner could have adopted each itself."""
        left, found, newer = {store.feed_id: store for store in stores}, [], successor
        while newer.adopted_whole and (old := left.pop(newer.adopts, None)):
            if not (self.could_adopt(successor.owner, old) and self._was_granted(newer.owner, old)):
                break
            found.append(newer := old)
        return found

    def could_adopt(self, member: str, store: DataStore, right: int = feed_pb2.READ) -> bool:
        """Whether an active member has a right in a removed member's DataStore. Expired grants count, so that the
        answer does not depend on the time."""
        removed = self.removed_members()
        return store.owner in removed and member not in removed and self._was_granted(member, store, right)

    def _was_granted(self, member: str, store: DataStore, right: int = feed_pb2.READ) -> bool:
        subject = FederatedAddress("coord", member)
        whole = [grant for grant in self.grants_of(store.owner) if not grant.sealed_sub_path]
        return self.judge(whole, subject, right, store, now=0.0).allowed

    def find_store(self, store_id: bytes) -> DataStore | None:
        return self.stores_at(self.counters().joined).get(store_id)

    def store(self, store_id: bytes) -> DataStore:
        """Raises: NotFound."""
        if (store := self.find_store(store_id)) is None:
            raise NotFound("there is no such DataStore here")
        return store

    def next_number(self, tree: int) -> int:
        """The lowest inode number of a tree that was never given out, as far as it is known here."""
        number = self.database.value("SELECT next_number FROM store_numbers WHERE store = ?", tree)
        return number if number is not None else ROOT_NUMBER + 1

    def grants(self, store_id: bytes) -> list[feed_pb2.Grant]:
        """The grants that count for a DataStore, ended ones included; for people.

        A grant on a folder inside shows that folder's path where this home can open it.
        """
        store = self.store(store_id)
        counting = [grant for grant in self.grants_of(store.owner) if counts_in(grant, store.path, store_id)]
        for grant in counting:
            folder = self.decrypt_sub_path(store_id, grant.sealed_sub_path) if grant.sealed_sub_path else None
            if folder is not None:
                grant.path = store.path + b"/" + folder
                grant.sealed_sub_path = b""
        return counting

    def grants_of(self, owner: str) -> list[feed_pb2.Grant]:
        """All grants of a member as they were signed, including ended ones."""
        rows = self.database.rows("SELECT grant_ FROM grants WHERE owner = ? ORDER BY seq, id", owner)
        return [self.database.decode(feed_pb2.Grant, row[0]) for row in rows]

    def may(
        self, subject: FederatedAddress | str, right: int, store_id: bytes, sub_path: bytes | None = b"", *, now: float
    ) -> Verdict:
        """Whether a component or member has a right at a path inside a DataStore; None: anywhere in it. `now` in
        seconds since 1970."""
        try:
            store = self.store(store_id)
        except NotFound as error:
            return Verdict(False, error.message)
        address = parse_address(subject) if isinstance(subject, str) else subject
        removed = bool(self.database.value("SELECT removed FROM members WHERE domain = ?", address.domain))
        return self.judge(self.grants_of(store.owner), address, right, store, sub_path, now=now, removed=removed)

    def judge(
        self,
        grants: Iterable[feed_pb2.Grant],
        subject: FederatedAddress,
        right: int,
        store: DataStore,
        sub_path: bytes | None = b"",
        *,
        now: float,
        removed: bool = False,
    ) -> Verdict:
        """As `may`, by these grants alone. `removed`: the subject's member was."""
        return judge(
            grants,
            owner=store.owner,
            store_path=store.path,
            sub_path=sub_path,
            decrypt_sub_path=lambda encrypted: self.decrypt_sub_path(store.feed_id, encrypted),
            subject=subject,
            right=right,
            now=now,
            removed=removed,
            federation_domain=self.federation_domain(),
        )

    def federation_domain(self) -> str:
        """As the certificates of all members name it; "" before one is known."""
        if not self._federation_domain and (authority := self.database.value("SELECT ca FROM members LIMIT 1")):
            self._federation_domain = read_text_extension(self._certificate(authority), OID_FEDERATION_DOMAIN)
        return self._federation_domain

    def may_read(self, domain: str, store_id: bytes, now: float) -> bool:
        """Whether a member has the right to read a DataStore. `now` in seconds since 1970."""
        return self.may(FederatedAddress("coord", domain), feed_pb2.READ, store_id, now=now).allowed

    def readers_among(self, domains: Iterable[str], store_id: bytes, now: float) -> set[str]:
        """Those members that `may_read`, with one reading of the grants."""
        if (store := self.find_store(store_id)) is None:
            return set()
        grants = [grant for grant in self.grants_of(store.owner) if path_covers(grant.path, store.path)]
        return {
            domain
            for domain in set(domains) - self.removed_members()
            if self.judge(grants, FederatedAddress("coord", domain), feed_pb2.READ, store, now=now).allowed
        }

    def may_read_here(self, store_id: bytes, now: float) -> bool:
        """`may_fetch` of this home."""
        return self.may_fetch(FederatedAddress("coord", self.own_domain), store_id, now).allowed

    def may_fetch(self, subject: FederatedAddress, store_id: bytes, now: float) -> Verdict:
        """Whether a component may read a DataStore's contents. A removed member cannot withdraw its grant, so that
        counts only while the adopter grants READ too, if that is this home, or a member that had DELETE."""
        verdict = self.may(subject, feed_pb2.READ, store_id, now=now)
        if not verdict.allowed or not (old := self.store(store_id)).is_orphaned:
            return verdict
        deciding = [new for new in self.successors(old, feed_pb2.READ) if new.owner == self.own_domain]
        deciding = deciding or self.successors(old, feed_pb2.READ, feed_pb2.DELETE)
        verdicts = [self.may(subject, feed_pb2.READ, new.feed_id, now=now) for new in deciding]
        return max(verdicts, key=lambda one: one.allowed, default=verdict)

    def successors(self, old: DataStore, *rights: int) -> list[DataStore]:
        """The active members' DataStores that have adopted a removed member's, also by way of other removed members, if
        each adopter had these rights."""
        chain = [old]
        for adopted in chain:  # it grows
            chain += [
                new
                for new in (self.datastores() if adopted.is_orphaned else ())
                if new.adopts == adopted.feed_id and new.adopted_whole and new.feed_id != old.feed_id
                if all(self._was_granted(new.owner, adopted, right) for right in rights)
            ]
        return [new for new in chain[1:] if not new.is_orphaned]

    def may_follow(self, domain: str, store: DataStore, now: float) -> bool:
        """Whether a member owns, hosts or may read a DataStore."""
        return domain == store.owner or domain in store.hosts or self.may_read(domain, store.feed_id, now)

    def decrypt_sub_path(self, store_id: bytes, encrypted: bytes) -> bytes | None:
        """The folder inside a DataStore that a grant names encrypted; None when this home lacks the key."""
        for (key,) in self.database.rows("SELECT key FROM keys WHERE feed_id = ?", store_id):
            opened = decrypt_sub_path(key, store_id, encrypted)
            if opened is not None:
                return opened
        return None

    def store_key(self, key_name: bytes) -> bytes | None:
        """A DataStore key by its name, None when this home does not hold it. Raises: as `read_key`."""
        return read_key(self.database, key_name)

    def has_store_key(self, key_name: bytes) -> bool:
        """Also true of a damaged one: names stay readable."""
        return self.database.has(_KEY, key_name)

    def keys_of(self, store_id: bytes) -> dict[bytes, bytes]:
        """The keys of a DataStore that this home holds, by name. Raises: as `read_key`."""
        rows = self.database.rows("SELECT name, key FROM keys WHERE feed_id = ?", store_id)
        return {name: _checked_key(self.database, name, key) for name, key in rows}

    def decrypted(self, entry: ParsedEntry) -> feed_pb2.StoreSealed | None:
        """The encrypted part of a store's entry; None while its key is missing. A broken one is empty, since it never
        changed anything."""
        if not entry.encrypted_part:
            return feed_pb2.StoreSealed()
        if (key := self.store_key(entry.header.key_name)) is None:
            return None
        try:
            return decode(feed_pb2.StoreSealed, decrypt_part(entry, key))
        except Corrupt:
            return feed_pb2.StoreSealed()

    def current_key(self, store: DataStore) -> bytes:
        """The key for what is written into a DataStore now. Raises: Misconfigured."""
        if (key := self.store_key(store.key_name)) is None:
            raise Misconfigured("the DataStore's key is missing here")
        return key

    # ------------------------------------------------------------ feeds

    def root_state(self) -> RootFeed:
        """What the root feed says beside the members, at its present end."""
        row = self.database.row("SELECT id, hash FROM feeds WHERE kind = 'root'")
        if row is None:
            return RootFeed()
        if self._root_state is None or self._root_state[0] != row[1]:
            self._root_state = (row[1], read_root_feed(self.database, row[0]))
        return self._root_state[1]

    def feed(self, feed_id: bytes) -> Feed | None:
        """A feed as it is stored here, None when nothing of it is."""
        row = self.database.row(
            "SELECT id, kind, owner, epoch_number, epoch_id, seq, hash, lamport, opened_seq, forked, dropped_seq, tree"
            " FROM feeds WHERE feed_id = ?",
            feed_id,
        )
        if row is None:
            return None
        number, kind, owner, epoch, epoch_id, seq, hash_, lamport, opened, forked, dropped, tree = row
        head = FeedState(epoch, epoch_id, seq, hash_, lamport)
        return Feed(number, feed_id, kind, owner, head, opened, ForkState(forked), dropped, tree)

    def head(self, feed_id: bytes) -> FeedState:
        """The head of a feed; at seq 0 when nothing of it is here."""
        feed = self.feed(feed_id)
        return feed.head if feed is not None else FeedState()

    def check_head(self, feed_id: bytes) -> None:
        """Compare a feed's head with its stored entry, unless a snapshot stands for that. Raises: Misconfigured."""
        with self.database.read_transaction():
            if (feed := self.feed(feed_id)) is None or feed.head.seq <= feed.dropped_seq:
                return
            query = "SELECT entry, hash FROM entries WHERE feed = ? AND seq = ?"
            raw, digest = self.database.row(query, feed.id, feed.head.seq) or (b"", None)
        is_intact = _is_intact(raw, digest)
        if is_intact and FeedState.after(parse_entry(raw)) == feed.head:
            return
        error = self.database.damaged(f"the head of feed {feed_id.hex()[:12]} differs from its stored entry")
        if is_intact or digest != feed.head.hash:  # else only the entry is damaged, and the head is right
            raise error

    def knows_writer(self, feed_id: bytes) -> bool:
        """Whether an admission or a DataStore definition here names a feed."""
        query = "SELECT 1 FROM members WHERE feed_id = ?1 UNION ALL SELECT 1 FROM datastores WHERE feed_id = ?1"
        return self.database.has(query, feed_id)

    def entry_hash(self, feed_id: bytes, seq: int) -> bytes | None:
        """The hash of an entry on the chain here; None when it has not come, or a snapshot stands for it."""
        query = "SELECT e.hash FROM entries e JOIN feeds f ON f.id = e.feed WHERE f.feed_id = ? AND e.seq = ?"
        return self.database.value(query, feed_id, seq)

    def heads(self) -> dict[bytes, feed_pb2.Position]:
        """Feed id -> head, of every feed that is followed here."""
        rows = self.database.rows("SELECT feed_id, epoch_number, epoch_id, seq, hash FROM feeds WHERE seq > 0")
        return {
            feed: feed_pb2.Position(epoch_number=number, epoch_id=epoch, seq=seq, hash=hash_)
            for feed, number, epoch, seq, hash_ in rows
        }

    def has_reached(self, feed_id: bytes, position: feed_pb2.Position) -> bool:
        """Whether the feed here is as far as this position; a longer chain of an older epoch is not."""
        row = self.database.row("SELECT epoch_number, seq FROM feeds WHERE feed_id = ?", feed_id)
        return row is not None and row >= (position.epoch_number, position.seq)

    def has_entry(self, feed_id: bytes, position: feed_pb2.Position) -> bool:
        """Whether an entry is on the chain here, as far as is still known: a later epoch may have left it behind."""
        found = self.database.value(
            "SELECT f.dropped_seq >= ?2 OR EXISTS"
            " (SELECT 1 FROM entries e WHERE e.feed = f.id AND e.seq = ?2 AND ?3 IN (e.hash, x''))"
            " FROM feeds f WHERE f.feed_id = ?1 AND f.seq >= ?2",
            feed_id,
            position.seq,
            position.hash,
        )
        return bool(found)

    def entries_after(
        self, feed_id: bytes, seq: int, *, max_bytes: int = 1 << 20, max_entries: int = 1024
    ) -> list[bytes]:
        """Entries past `seq`, verbatim, at least one when there is any. Raises: Misconfigured (a damaged one)."""
        with self.database.each(
            "SELECT e.seq, e.hash, e.entry FROM entries e JOIN feeds f ON f.id = e.feed WHERE f.feed_id = ?"
            " AND e.seq > ? ORDER BY e.seq LIMIT ?",
            feed_id,
            seq,
            max_entries,
        ) as rows:
            batch = next(by_size(rows, lambda row: len(row[2]), max_bytes), [])
        entries = [row[2] for row in takewhile(lambda row: _is_intact(row[2], row[1]), batch)]
        if batch and not entries:
            raise self.database.damaged(f"entry {batch[0][0]} of feed {feed_id.hex()[:12]} has a broken hash")
        return entries

    def feeds_for(self, member_domain: str, now: float) -> set[bytes]:
        """The feeds a member may follow: root, all member feeds, and stores it owns, hosts or may READ."""
        if member_domain in self.removed_members():
            return set()
        feeds = set(self.database.column("SELECT feed_id FROM feeds WHERE kind IN ('root', 'member')"))
        return feeds | {store.feed_id for store in self.datastores() if self.may_follow(member_domain, store, now)}

    def in_dependency_order(self, feeds: Iterable[bytes]) -> list[bytes]:
        """Root feed, member feeds, store feeds: an entry is judged by the feeds before it."""
        wanted = set(feeds)
        rows = self.database.rows(
            "SELECT feed_id FROM feeds ORDER BY CASE kind WHEN 'root' THEN 0 WHEN 'member' THEN 1 ELSE 2 END, id"
        )
        return [feed for (feed,) in rows if feed in wanted]

    def is_public_snapshot_for(self, member_domain: str, store_id: bytes, version_id: bytes) -> bool:
        """Whether a version is the public part of a snapshot, and the member hosts that DataStore."""
        query = "SELECT 1 FROM snapshots s JOIN feeds f ON f.id = s.feed WHERE f.feed_id = ? AND s.public_version = ?"
        return self.database.has(query, store_id, version_id) and member_domain in self.store(store_id).hosts

    # ------------------------------------------------------------ versions and holders

    def has_version(self, store_id: bytes, version_id: bytes) -> bool:
        """Whether an entry has the version's layout; the version may be released."""
        return self.database.has("SELECT 1 FROM versions WHERE feed_id = ? AND version_id = ?", store_id, version_id)

    def committed_layout(self, store_id: bytes, version_id: bytes) -> feed_pb2.Layout:
        """The layout of a version that an entry names, never of one that is only queued. Raises: NotFound."""
        row = self.database.row(
            "SELECT layout FROM versions WHERE feed_id = ? AND version_id = ?", store_id, version_id
        )
        if row is None:
            raise NotFound("there is no such version here")
        return self.database.decode(feed_pb2.Layout, row[0])

    def layout(self, store_id: bytes, version_id: bytes) -> feed_pb2.Layout:
        """Also of a version that is only queued here. Raises: NotFound."""
        try:
            return self.committed_layout(store_id, version_id)
        except NotFound:
            if (queued := self._queued_layout(store_id, version_id)) is None:
                raise
            return queued

    def committed_layouts(
        self, store_id: bytes, version_ids: Sequence[bytes], placed_on: str = ""
    ) -> dict[bytes, tuple[feed_pb2.Layout, bool]]:
        """As `committed_layout`, of those that there are; and whether each is placed on a member."""
        rows = self.database.rows_in(
            "SELECT v.version_id, v.layout, EXISTS (SELECT 1 FROM placements p WHERE p.feed_id = v.feed_id"
            " AND p.version_id = v.version_id AND p.domain = ?) FROM versions v"
            " WHERE v.feed_id = ? AND v.version_id IN ({})",
            placed_on,
            store_id,
            ids=version_ids,
        )
        return {id_: (self.database.decode(feed_pb2.Layout, layout), bool(placed)) for id_, layout, placed in rows}

    def is_only_queued(self, store_id: bytes, version_id: bytes) -> bool:
        """Whether a queued change of this home brings a version that is in no entry yet."""
        return self._queued_layout(store_id, version_id) is not None and not self.has_version(store_id, version_id)

    def _queued_layout(self, store_id: bytes, version_id: bytes) -> feed_pb2.Layout | None:
        row = self.database.row(
            "SELECT operation FROM staged WHERE version_id = ? AND feed_id = ? LIMIT 1", version_id, store_id
        )
        return self.database.decode(submit_pb2.StagedOperation, row[0]).layout if row else None

    def held_layouts(self, store_id: bytes, version_ids: Sequence[bytes]) -> dict[bytes, feed_pb2.Layout]:
        """The layouts of those versions that are placed on this home and that it holds whole."""
        rows = self.database.rows_in(
            "SELECT v.version_id, v.layout FROM versions v JOIN copies c ON c.feed_id = v.feed_id AND"
            " c.version_id = v.version_id JOIN members m ON m.domain = c.domain AND NOT m.removed WHERE v.feed_id = ?"
            " AND c.domain = ? AND c.held AND v.version_id IN ({})",
            store_id,
            self.own_domain,
            ids=version_ids,
        )
        return {version_id: self.database.decode(feed_pb2.Layout, layout) for version_id, layout in rows}

    def page(self, name: bytes) -> bytes | None:
        """A page by its name, None when it is not here."""
        return self.database.value("SELECT page FROM pages WHERE name = ?", name)

    def pages_of(self, layout: feed_pb2.Layout) -> Iterator[bytes]:
        """The pages that list a version's chunks, in order, as far as they are here. Its owner may have named any
        page: one that is no list counts as missing."""
        return (page for name in layout.pages if (page := self.page(name)) and is_chunk_list(page))

    def chunk_ids(self, layout: feed_pb2.Layout) -> Iterator[bytes]:
        """The chunks that `pages_of` list, without holes."""
        return chain.from_iterable(map(ids_in_page, self.pages_of(layout)))

    def pages(self, names: Sequence[bytes]) -> dict[bytes, bytes]:
        """Pages by their names, as far as they are here."""
        return dict(self.database.rows_in("SELECT name, page FROM pages WHERE name IN ({})", ids=names))

    def placed_members(self, store_id: bytes, version_id: bytes) -> list[str]:
        """The members that are to hold a version, in order."""
        return self.database.column(
            "SELECT domain FROM placements WHERE feed_id = ? AND version_id = ? ORDER BY rank", store_id, version_id
        )

    def holders(self, store_id: bytes, version_id: bytes) -> list[str]:
        """The members that hold a version: those on which it is placed and that state it (the writer does so
        implicitly), and this home if it has an unplaced copy or the version is only queued here."""
        found = self.placed_holders(store_id, [version_id]).get(version_id, [])
        kept = "SELECT 1 FROM held WHERE feed_id = ? AND version_id = ?"
        if self.own_domain not in found and self.database.has(kept, store_id, version_id):
            found.append(self.own_domain)
        if not found and self._queued_layout(store_id, version_id) is not None:
            return [self.own_domain]
        return found

    def held_by_two(self, store_id: bytes, version_ids: Sequence[bytes], ignored: set[str]) -> set[bytes]:
        """Those versions that two members or more, beside the `ignored`, hold as it was placed and stated."""
        found = self.placed_holders(store_id, version_ids)
        return {id_ for id_, holders in found.items() if len(set(holders) - ignored) > 1}

    def placed_holders(self, store_id: bytes, version_ids: Sequence[bytes]) -> dict[bytes, list[str]]:
        """By version, the members on whom it is placed and that hold it, in order."""
        found: dict[bytes, list[str]] = {}
        for version_id, domain in self.database.rows_in(
            "SELECT c.version_id, c.domain FROM copies c JOIN members m ON m.domain = c.domain AND NOT m.removed"
            " WHERE c.feed_id = ? AND c.held AND c.version_id IN ({}) ORDER BY c.rank",
            store_id,
            ids=version_ids,
        ):
            found.setdefault(version_id, []).append(domain)
        return found

    def partial_holders(self, store_id: bytes, version_id: bytes) -> list[str]:
        """Members to ask last: the writer while it lacks a part, holders on which the version is no longer placed, and
        those with an unproven copy. If no copy is complete, also members that lost or gave up theirs, and the holders
        from before an adoption: they may still have chunks."""
        found: list[str] = self.database.column(
            "WITH whole AS (SELECT domain FROM copies c JOIN members USING (domain) WHERE c.feed_id = ?1"
            " AND version_id = ?2 AND held AND NOT removed)"
            " SELECT m.domain FROM versions v CROSS JOIN members m CROSS JOIN stated_copies s ON s.domain = m.domain"
            " AND s.feed_id = ?1 AND s.version_id = ?2 WHERE v.feed_id = ?1 AND v.version_id = ?2 AND NOT m.removed"
            " AND CASE WHEN s.held THEN m.domain NOT IN whole"
            " ELSE NOT v.released AND (m.domain = v.writer OR NOT EXISTS (SELECT 1 FROM whole)) END",
            store_id,
            version_id,
        )
        store = self.find_store(store_id)
        old = self.find_store(store.adopts) if store else None
        if store and old and not self.holders(store_id, version_id) and self.could_adopt(store.owner, old):
            found += self.holders(old.feed_id, version_id) + self.partial_holders(old.feed_id, version_id)
        return list(dict.fromkeys(found))

    def holders_of_entry(self, store_id: bytes, position: feed_pb2.Position) -> list[str]:
        """The members that have an entry: the owner, and every host whose statement reaches it or a later epoch."""
        rows = self.database.rows(
            "SELECT h.domain FROM holdings h JOIN members m ON m.domain = h.domain AND NOT m.removed"
            " WHERE h.feed_id = ? AND h.followed_seq >= ? AND h.epoch_number >= ?",
            store_id,
            position.seq,
            position.epoch_number,
        )
        owner = self.store(store_id).owner
        return [owner, *(domain for (domain,) in rows if domain != owner)]

    def hosted_bytes(self, domain: str, *, arrived: bool = False) -> int:
        """Plain bytes, not released, that others placed on a member; with `arrived` only those that it holds."""
        ((placed, missing),) = self.database.rows(
            "SELECT total(t.size_bytes), total(t.missing_bytes) FROM placed_totals t JOIN datastores d USING (feed_id)"
            " WHERE t.domain = ?1 AND d.owner <> ?1",
            domain,
        )
        return int(placed - missing if arrived else placed)

    def stored_bytes(self, domain: str) -> int:
        """Plain bytes, not released, that are placed on a member, also of its own files: as far as this home follows
        those DataStores."""
        query = "SELECT CAST(total(size_bytes) AS INTEGER) FROM placed_totals WHERE domain = ?"
        return self.database.value(query, domain)

    def usage(self, store_id: bytes) -> tuple[int, int]:
        """(files, plain bytes) of a DataStore that is readable here; (0, 0) of others."""
        row = self.database.row(
            "SELECT count(*), CAST(total(i.size_bytes) AS INTEGER) FROM inodes i JOIN feeds f ON f.tree = i.store"
            " WHERE f.feed_id = ? AND (i.mode & ?) = ?",
            store_id,
            stat.S_IFMT(0xFFFF),
            stat.S_IFREG,
        )
        return row or (0, 0)


@lru_cache(maxsize=256)
def _read_certificate(der: bytes) -> x509.Certificate:
    """Cached: members' CAs are needed at every change and hardly ever change themselves."""
    return x509.load_der_x509_certificate(der)


def _is_intact(entry: bytes, digest: object) -> bool:
    try:
        return parse_entry(entry).hash == digest
    except Corrupt, Misconfigured:
        return False


def read_key(database: Database, key_name: bytes) -> bytes | None:
    """A DataStore key by its name, None when it is not here. Raises: Misconfigured (it is damaged)."""
    key = database.value(_KEY, key_name)
    return None if key is None else _checked_key(database, key_name, key)


def _checked_key(database: Database, name: bytes, key: bytes) -> bytes:
    if key_name_of(key) != name:
        raise database.damaged("a DataStore's key differs from its hash")
    return key


def purged_key(member: str) -> str:
    """The key in the table `meta` that marks a member as purged."""
    return f"purged:{member}"
