"""Applying entries: verified against their one writer, chained, stored and applied in one transaction.

Own entries and received ones take the same way. The encrypted part of an entry whose key is not here yet waits, and is
applied in order when the key comes; hosts never get it and follow all the same. A correctly signed and chained entry is
always stored; its invalid operations are skipped (catalog/state/attempts).
"""

from collections.abc import Sequence
from functools import partial

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding

from collective.catalog.entries.chain_rules import Feed, FeedState, check_follows
from collective.catalog.entries.entry import (
    ParsedEntry,
    decode,
    epoch_start_of,
    parse_body,
    parse_entry,
    root_feed_id,
    verify_signature,
)
from collective.catalog.queries.reader import Reader
from collective.catalog.state import shadow_tree, stores
from collective.catalog.state.attempts import attempt
from collective.catalog.state.epochs import note_entry
from collective.catalog.state.members import (
    apply_member_operation,
    apply_root_operation,
    clamp_statements,
    signing_public_key,
)
from collective.catalog.tree.inode_tables import InodeTables
from collective.core.errors import Corrupt, Misconfigured, NotFound
from collective.wire import feed_pb2

Operation = feed_pb2.RootOperation | feed_pb2.MemberOperation


class EntryApplier:
    """What an entry does to the database."""

    def __init__(self, reader: Reader, federation_domain: str, root_certificate: x509.Certificate) -> None:
        self.reader = reader
        self.database = reader.database
        self.federation_domain = federation_domain
        self.root_certificate = root_certificate
        self.root_feed_id = root_feed_id(root_certificate.public_bytes(Encoding.DER))
        self.built_trees: dict[bytes, shadow_tree.BuiltTree] = {}  # by feed: trees that wait to be shown
        self._sound_heads: dict[bytes, FeedState] = {}  # by feed: the last that was checked or set here

    def verify(self, entry: ParsedEntry) -> tuple[str, str]:
        """Check the signature against the feed's one writer; (kind, owner). Raises: Corrupt, NotFound, Refused."""
        feed_id = entry.header.feed_id
        if feed_id == self.root_feed_id:
            key = self.root_certificate.public_key()
            if not isinstance(key, Ed25519PublicKey):
                raise Misconfigured("the root certificate holds no Ed25519 key")
            verify_signature(entry, key)
            return "root", ""
        row = self.database.row("SELECT domain, ca FROM members WHERE feed_id = ?", feed_id)
        if row is not None:
            verify_signature(entry, self._member_key(row[0], row[1], entry))
            return "member", row[0]
        row = self.database.row(
            "SELECT d.owner, m.ca FROM datastores d JOIN members m ON m.domain = d.owner WHERE d.feed_id = ?", feed_id
        )
        if row is None:
            raise NotFound("an entry came of a feed that is not known here yet")
        verify_signature(entry, self._member_key(row[0], row[1], None))
        return "store", row[0]

    def _member_key(self, domain: str, authority: bytes, first: ParsedEntry | None) -> Ed25519PublicKey:
        """The key that signs a member's feeds: from its feed, or from its very first entry."""
        row = self.database.row("SELECT certificate FROM signing_keys WHERE domain = ?", domain)
        if row is not None:
            return signing_public_key(row[0], authority, domain)
        if first is not None and first.header.seq == 1:
            for operation in decode(feed_pb2.MemberBody, first.public_part).operations:
                if operation.HasField("signing_key"):
                    return signing_public_key(operation.signing_key.certificate, authority, domain)
        raise NotFound(f"the signing key of {domain} has not arrived yet")

    def check_head(self, feed: Feed | None) -> None:
        """As the reader's, before an entry is signed on a head or judged by it; free for one that `apply` has set."""
        if feed is not None and self._sound_heads.get(feed.feed_id) != feed.head:
            self.reader.check_head(feed.feed_id)
            self._sound_heads[feed.feed_id] = feed.head

    def apply(self, entry: ParsedEntry, *, is_new: bool = False, applied: InodeTables | None = None) -> None:
        """Verify, chain, store, apply; inside a transaction. `is_new`, `applied`: as for `open_entry`."""
        header = entry.header
        kind, owner = self.verify(entry)
        feed = self.reader.feed(header.feed_id)
        self.check_head(feed)
        check_follows(feed.head if feed else FeedState(), entry, epoch_start_of(entry, kind))
        if feed is None:
            number = stores.add_feed(self.database, header.feed_id, kind, owner)
            stores.note_joined(self.database)
        else:
            number = feed.id
        head = self._sound_heads[header.feed_id] = FeedState.after(entry)
        stores.set_head(self.database, number, head)
        self.database.execute("INSERT INTO entries VALUES (?, ?, ?, ?)", number, header.seq, entry.hash, entry.raw)
        self.change_tables(entry, kind, owner, number)
        tree, opened_seq = (feed.tree, feed.opened_seq) if feed else (number, 0)
        is_next = kind == "store" and opened_seq == header.seq - 1  # else others wait before it (`open_waiting`)
        if is_next and stores.open_entry(self.database, tree, entry, is_new=is_new, applied=applied):
            self.database.execute("UPDATE feeds SET opened_seq = seq WHERE id = ?", number)
        stores.advance_lamport_clock(self.database, header.lamport)
        stores.note_change(self.database)

    def change_tables(self, entry: ParsedEntry, kind: str, owner: str, number: int) -> None:
        """Apply the public part of a verified and stored entry to the derived tables; inside a transaction.

        Raises: Corrupt when a store's first entry does not begin a feed of its owner; there is no such feed then.
        """
        header = entry.header
        note_entry(self.database, number, header)
        body = parse_body(kind, entry.public_part)
        if entry.public_part and not body.ByteSize():
            stores.record_refusal(self.database, number, header.seq, 0, "its public part cannot be decoded")
        if body.HasField("epoch_start"):
            clamp_statements(self.database, header.feed_id, header.epoch_number, body.epoch_start.base.seq)
            stores.note_joined(self.database)
        if isinstance(body, feed_pb2.StorePublic):
            query = "SELECT feed_id FROM members WHERE domain = ?"
            if header.seq == 1 and self.database.value(query, owner) != body.start.member_feed_id:
                raise Corrupt("a store feed names another owner than its definition")
            stores.apply_store_public(self.database, header.feed_id, body, header.seq)
            return
        operations: Sequence[Operation] = body.operations
        for index, operation in enumerate(operations):
            reason = stores.APPLIED_BEFORE
            if stores.absorb(self.database, operation.id, number, header.seq):
                reason = attempt(self.database, partial(self._apply_operation, operation, header, owner))
                change = operation.WhichOneof("change")
                if change in ("datastore", "revocation"):  # mounts reload their trust too
                    stores.note_joined(self.database)
                elif change in ("grant", "grant_withdrawal") and owner in self.reader.removed_members():
                    stores.note_joined(self.database)  # they decide whether an adoption counts
                elif change != "holding":
                    self.database.increment("settings")  # see `Reader.settings_counter`
            if reason:
                stores.record_refusal(self.database, number, header.seq, index, reason)
        if kind == "root":
            stores.note_joined(self.database)  # the member list's order is who was first

    def _apply_operation(self, operation: Operation, header: feed_pb2.Header, owner: str) -> str:
        if isinstance(operation, feed_pb2.MemberOperation):
            return apply_member_operation(self.database, owner, operation, header, self.reader.own_domain)
        return apply_root_operation(self.database, operation, header.seq, self.federation_domain, self.root_certificate)

    def unopened_stores(self) -> list[bytes]:
        """The DataStores with entries that are not decrypted."""
        return self.database.column("SELECT feed_id FROM datastores JOIN feeds USING (feed_id) WHERE opened_seq < seq")

    def open_waiting(self, store_id: bytes) -> int:
        """Apply encrypted parts in order, as far as their keys are here; returns how many. One slice at a time."""
        feed = self.reader.feed(store_id)
        if feed is None:
            return 0
        if feed.opened_seq < feed.dropped_seq:
            return 0  # the tree that the first entry here goes on from is still to come (catalog/snapshots/load)
        seq = shadow_tree.open_stored(self.database, feed, feed.tree, feed.opened_seq, feed.head.seq)
        if seq > feed.opened_seq:
            self.database.execute("UPDATE feeds SET opened_seq = ? WHERE id = ?", seq, feed.id)
            stores.note_change(self.database)
        return seq - feed.opened_seq

    def waits_to_be_opened(self, feed_id: bytes) -> bool:
        """Whether the feed has entries here that can be decrypted and are not yet."""
        feed = self.reader.feed(feed_id)
        if feed is None or not feed.dropped_seq <= feed.opened_seq < feed.head.seq:
            return False
        row = self.database.row(
            "SELECT entry FROM entries WHERE feed = ? AND seq > ? ORDER BY seq LIMIT 1", feed.id, feed.opened_seq
        )
        if row is None:
            return False
        entry = parse_entry(row[0])
        return not entry.encrypted_part or self.reader.store_key(entry.header.key_name) is not None
