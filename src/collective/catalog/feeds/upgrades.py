"""Reads the stored entries again after an upgrade, where this version makes more of them than the one before did.

A migration asks for a step by setting the step's key in the table `meta`; the step runs once, when the catalogue is
next opened.
"""

from __future__ import annotations

import sqlite3
from functools import partial

from collective.catalog.entries.entry import decode, decrypt_part, parse_entry, parse_store_public
from collective.catalog.feeds.applier import EntryApplier
from collective.catalog.state import shadow_tree
from collective.catalog.state.attempts import attempt
from collective.catalog.state.copies import apply_statement
from collective.catalog.state.datastore_claims import forget_unusable
from collective.catalog.state.epochs import note_entry
from collective.catalog.state.members import apply_member_operation
from collective.catalog.state.stores import apply_store_public, forget_public, note_joined
from collective.catalog.tree.inode_tables import InodeTables
from collective.catalog.tree.operations import LATER_VERSION
from collective.wire import feed_pb2


def finish_upgrade(applier: EntryApplier) -> None:
    """Run the steps that migrations asked for, and drop the DataStores that this version would not have taken."""
    with applier.database.change() as connection:
        if _take_request(connection, "rederive"):
            _rederive(applier, connection)
    with applier.database.change() as connection:
        forget_unusable(connection, applier.reader.own_domain)
        if _take_request(connection, "reread_statements"):
            _reread_statements(connection)
        if _take_request(connection, "read_later_operations"):
            _apply_later_operations(applier, connection)


def _take_request(connection: sqlite3.Connection, key: str) -> bool:
    """Whether a migration asked for a step. The request ends with the transaction that runs it."""
    return connection.execute("UPDATE meta SET value = 0 WHERE key = ? AND value", (key,)).rowcount > 0


def _rederive(applier: EntryApplier, connection: sqlite3.Connection) -> None:
    """Rebuild the derived tables of all stores from their entries."""
    for feed, store_id in connection.execute("SELECT id, feed_id FROM feeds WHERE kind = 'store'").fetchall():
        forget_public(connection, feed, store_id)
        for (raw,) in connection.execute("SELECT entry FROM entries WHERE feed = ? ORDER BY seq", (feed,)):
            entry = parse_entry(raw)
            note_entry(connection, feed, entry.header)
            apply_store_public(connection, store_id, parse_store_public(entry.public_part), entry.header.seq)
        shadow_tree.show(applier.database, feed, shadow_tree.begin(applier.database), 0)
        while applier.open_waiting(connection, store_id):
            continue
    note_joined(connection)


def _reread_statements(connection: sqlite3.Connection) -> None:
    """Read all holding statements again: the version before did not know those by name."""
    for feed, domain in connection.execute("SELECT id, owner FROM feeds WHERE kind = 'member'").fetchall():
        counting: dict[bytes, list[feed_pb2.Holding]] = {}
        for (raw,) in connection.execute("SELECT entry FROM entries WHERE feed = ? ORDER BY seq", (feed,)):
            for operation in decode(feed_pb2.MemberBody, parse_entry(raw).public_part).operations:
                if operation.HasField("holding"):
                    stated = counting.setdefault(operation.holding.feed_id, [])
                    if not operation.holding.by_name:
                        stated.clear()  # it says everything anew
                    stated.append(operation.holding)
        for stated in counting.values():
            if any(statement.by_name for statement in stated):
                for statement in stated:
                    attempt(connection, partial(apply_statement, connection, domain, statement))


def _apply_later_operations(applier: EntryApplier, connection: sqlite3.Connection) -> None:
    """Apply operations that were skipped because the version before did not know them.

    Only those that mean the same whenever they are applied: `Forget` names what ended before it, and of key backups and
    recovery notices the latest counts.
    """
    rows = connection.execute(
        "SELECT r.tree, r.seq, r.number, e.entry, f.kind, f.owner FROM refused r"
        " JOIN feeds f ON f.tree = r.tree AND f.kind <> 'root' JOIN entries e ON e.feed = f.id AND e.seq = r.seq"
        " WHERE r.reason = ? ORDER BY r.tree, r.seq, r.number",
        (LATER_VERSION,),
    ).fetchall()
    for tree, seq, number, raw, kind, owner in rows:
        entry, reason = parse_entry(raw), LATER_VERSION
        if kind == "member":
            change = decode(feed_pb2.MemberBody, entry.public_part).operations[number]
            if change.WhichOneof("change") in ("key_backup", "recovery_notice"):
                reason = attempt(connection, partial(apply_member_operation, connection, owner, change, entry.header))
        elif key := connection.execute("SELECT key FROM keys WHERE name = ?", (entry.header.key_name,)).fetchone():
            operation = feed_pb2.StoreSealed.FromString(decrypt_part(entry, key[0])).operations[number]
            if operation.HasField("forget"):
                tables = InodeTables(applier.database, tree, seq, 0)
                reason = tables.apply(operation, number)
                tables.write()
        if not reason:
            connection.execute("DELETE FROM refused WHERE tree = ? AND seq = ? AND number = ?", (tree, seq, number))
