"""Applying entries: verified against their one writer, chained, stored and applied in one transaction.

Own entries and received ones take the same way. The encrypted part of an entry whose key is not here yet waits, and is
applied in order when the key comes; hosts never get it and follow all the same. An entry that is signed and chained
stands, whatever it says: what cannot be done of it is skipped (catalog/state/attempts).
"""

from __future__ import annotations

import sqlite3
from functools import partial

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding

from collective.catalog.entries.chain_rules import Feed, FeedState, check_follows
from collective.catalog.entries.entry import ParsedEntry, parse_entry, root_feed_id, verify_signature
from collective.catalog.queries.reader import Reader
from collective.catalog.state import shadow_tree
from collective.catalog.state import stores as applying
from collective.catalog.state.attempts import attempt
from collective.catalog.state.epochs import note_entry
from collective.catalog.state.members import (
    apply_member_operation,
    apply_root_operation,
    cut_statements,
    signing_public_key,
)
from collective.core.errors import Corrupt, Misconfigured, NotFound
from collective.wire import feed_pb2


class EntryApplier:
    """What an entry does to the database."""

    def __init__(self, reader: Reader, federation_domain: str, root_certificate: x509.Certificate) -> None:
        self.reader = reader
        self.database = reader.database
        self.federation_domain = federation_domain
        self.root_certificate = root_certificate
        self.root_feed_id = root_feed_id(root_certificate.public_bytes(Encoding.DER))
        self.made_beside: dict[bytes, shadow_tree.Made] = {}  # by feed: trees that wait to be shown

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
            for operation in applying.parse_member_body(first.public_part).operations:
                if operation.HasField("signing_key"):
                    return signing_public_key(operation.signing_key.certificate, authority, domain)
        raise NotFound(f"the signing key of {domain} has not arrived yet")

    def apply(self, connection: sqlite3.Connection, entry: ParsedEntry, *, is_new: bool = False) -> None:
        """Verify, chain, store, apply; inside a transaction. `is_new`: this home is just making the entry."""
        header = entry.header
        kind, owner = self.verify(entry)
        feed = self.reader.feed(header.feed_id)
        check_follows(feed.head if feed else FeedState(), entry, applying.epoch_start_of(entry, kind))
        number = self._store_entry(connection, entry, feed, kind, owner)
        self.change_tables(connection, entry, kind, owner, number, is_new=is_new)
        applying.note_stamp(connection, header.lamport)
        applying.note_change(connection)

    def change_tables(
        self,
        connection: sqlite3.Connection,
        entry: ParsedEntry,
        kind: str,
        owner: str,
        number: int,
        *,
        is_new: bool = False,
    ) -> None:
        """Apply a verified and stored entry to the derived tables; inside a transaction."""
        header = entry.header
        body = applying.parse_body(kind, entry.public_part)
        if entry.public_part and not body.ByteSize():
            self._skipped(connection, number, header.seq, 0, "its public part cannot be decoded")
        if body.HasField("epoch_start"):
            cut_statements(connection, header.feed_id, header.epoch_number, body.epoch_start.base.seq)
        if isinstance(body, feed_pb2.RootBody):
            for index, root_operation in enumerate(body.operations):
                if self._fresh(connection, number, header.seq, index, root_operation.id):
                    apply_root = partial(
                        apply_root_operation,
                        connection,
                        root_operation,
                        header.seq,
                        self.federation_domain,
                        self.root_certificate,
                    )
                    self._skipped(connection, number, header.seq, index, attempt(connection, apply_root))
            applying.note_joined(connection)  # the member list's order is who was first
        elif isinstance(body, feed_pb2.MemberBody):
            for index, operation in enumerate(body.operations):
                if self._fresh(connection, number, header.seq, index, operation.id):
                    apply = partial(
                        apply_member_operation,
                        connection,
                        owner,
                        operation,
                        header.seq,
                        header.lamport,
                        self.reader.own_domain,
                    )
                    self._skipped(connection, number, header.seq, index, attempt(connection, apply))
                    if operation.HasField("datastore"):
                        applying.note_joined(connection)
        else:
            self._change_by_store(connection, header, body, owner)
            opened = connection.execute("SELECT opened_seq FROM feeds WHERE id = ?", (number,)).fetchone()
            if opened == (header.seq - 1,):  # else others wait before it, and are opened in turns of their own
                self.open_waiting(connection, header.feed_id, is_new=is_new)

    def change_by_public_part(self, connection: sqlite3.Connection, entry: ParsedEntry, owner: str) -> None:
        """Apply the public part of a store's entry; inside a transaction."""
        body = applying.parse_store_public(entry.public_part)
        if body.HasField("epoch_start"):
            cut_statements(connection, entry.header.feed_id, entry.header.epoch_number, body.epoch_start.base.seq)
        self._change_by_store(connection, entry.header, body, owner)

    def _change_by_store(
        self, connection: sqlite3.Connection, header: feed_pb2.Header, body: feed_pb2.StorePublic, owner: str
    ) -> None:
        if header.seq == 1:
            self._check_start(body, owner)
        applying.apply_store_public(connection, header.feed_id, body, header.seq)

    def _check_start(self, body: feed_pb2.StorePublic, owner: str) -> None:
        """That a store feed's first entry begins a feed of its owner; else there is none yet. Raises: Corrupt."""
        row = self.database.row("SELECT feed_id FROM members WHERE domain = ?", owner)
        if row is None or row[0] != body.start.member_feed_id:
            raise Corrupt("a store feed names another owner than its definition")

    @staticmethod
    def _fresh(connection: sqlite3.Connection, feed: int, seq: int, index: int, id_: feed_pb2.OperationId) -> bool:
        if applying.absorb(connection, id_, feed, seq):
            return True
        applying.record_refusal(connection, feed, seq, index, "applied before")
        return False

    @staticmethod
    def _skipped(connection: sqlite3.Connection, feed: int, seq: int, index: int, reason: str) -> None:
        if reason:
            applying.record_refusal(connection, feed, seq, index, reason)

    def _store_entry(
        self, connection: sqlite3.Connection, entry: ParsedEntry, feed: Feed | None, kind: str, owner: str
    ) -> int:
        header = entry.header
        opened = header.seq if kind != "store" else (feed.opened_seq if feed else 0)
        if feed is None:
            cursor = connection.execute(
                "INSERT INTO feeds (feed_id, kind, owner, epoch_number, epoch_id, seq, hash, lamport, opened_seq)"
                " VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
                (
                    header.feed_id,
                    kind,
                    owner,
                    header.epoch_number,
                    header.epoch_id,
                    header.seq,
                    entry.hash,
                    header.lamport,
                    opened,
                ),
            )
            number = cursor.lastrowid or 0
            connection.execute("UPDATE feeds SET tree = id WHERE id = ?", (number,))
            applying.note_joined(connection)
        else:
            number = feed.id
            connection.execute(
                "UPDATE feeds SET epoch_number = ?, epoch_id = ?, seq = ?, hash = ?, lamport = ?, opened_seq = ?"
                " WHERE id = ?",
                (header.epoch_number, header.epoch_id, header.seq, entry.hash, header.lamport, opened, number),
            )
        connection.execute("INSERT INTO entries VALUES (?, ?, ?, ?)", (number, header.seq, entry.hash, entry.raw))
        note_entry(connection, number, header)
        return number

    def open_waiting(self, connection: sqlite3.Connection, store_id: bytes, *, is_new: bool = False) -> int:
        """Apply encrypted parts in order, as far as their keys are here; returns how many. One slice at a time."""
        feed = self.reader.feed(store_id)
        if feed is None:
            return 0
        if feed.opened_seq < feed.dropped_seq:
            return 0  # the tree that the first entry here goes on from is still to come (catalog/snapshots/load)
        done = size = 0
        for seq, raw in connection.execute(
            "SELECT seq, entry FROM entries WHERE feed = ? AND seq > ? ORDER BY seq", (feed.id, feed.opened_seq)
        ):
            if not applying.open_entry(self.database, connection, feed.tree, raw, is_new=is_new):
                break
            connection.execute("UPDATE feeds SET opened_seq = ? WHERE id = ?", (seq, feed.id))
            done, size = done + 1, size + len(raw)
            if size >= shadow_tree.BYTES_PER_SLICE:
                break
        if done:
            applying.note_change(connection)
        return done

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
