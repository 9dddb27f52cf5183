"""Reads the stored entries again after an upgrade, where this version makes more of them than the one before did.

A migration asks for a step by setting the step's key in the table `meta`; the step runs once, when the catalogue is
next opened.
"""

from functools import partial

from collective.catalog.database.connection import Database
from collective.catalog.entries.entry import decode, decrypt_part, parse_entry
from collective.catalog.state.attempts import attempt
from collective.catalog.state.copies import apply_statement
from collective.catalog.state.datastore_claims import forget_unusable
from collective.catalog.state.members import apply_member_operation
from collective.catalog.state.stores import stored_entries
from collective.catalog.tree.inode_tables import InodeTables
from collective.catalog.tree.operations import LATER_VERSION
from collective.wire import feed_pb2


def finish_upgrade(database: Database, own_domain: str) -> None:
    """Run the steps that migrations asked for, and drop the DataStores that this version would not have taken."""
    with database.change():
        forget_unusable(database, own_domain)
        if _take_request(database, "reread_statements"):
            _reread_statements(database)
        if _take_request(database, "read_later_operations"):
            _apply_later_operations(database)


def _take_request(database: Database, key: str) -> bool:
    """Whether a migration asked for a step. The request ends with the transaction that runs it."""
    return database.execute("UPDATE meta SET value = 0 WHERE key = ? AND value", key) > 0


def _reread_statements(database: Database) -> None:
    """Read all holding statements again: the version before did not know those by name."""
    for feed, domain in database.rows("SELECT id, owner FROM feeds WHERE kind = 'member'"):
        counting: dict[bytes, list[feed_pb2.Holding]] = {}
        for entry in stored_entries(database, feed):
            for operation in decode(feed_pb2.MemberBody, entry.public_part).operations:
                if operation.HasField("holding"):
                    stated = counting.setdefault(operation.holding.feed_id, [])
                    if not operation.holding.by_name:
                        stated.clear()  # it says everything anew
                    stated.append(operation.holding)
        for stated in counting.values():
            if any(statement.by_name for statement in stated):
                for statement in stated:
                    attempt(database, partial(apply_statement, database, domain, statement))


def _apply_later_operations(database: Database) -> None:
    """Apply operations that were skipped because the version before did not know them.

    Only those that mean the same whenever they are applied: `Forget` names what ended before it, and of key backups and
    recovery notices the latest counts.
    """
    rows = database.rows(
        "SELECT r.tree, r.seq, r.number, e.entry, f.kind, f.owner FROM refused r"
        " JOIN feeds f ON f.tree = r.tree AND f.kind <> 'root' JOIN entries e ON e.feed = f.id AND e.seq = r.seq"
        " WHERE r.reason = ? ORDER BY r.tree, r.seq, r.number",
        LATER_VERSION,
    )
    for tree, seq, number, raw, kind, owner in rows:
        entry, reason = parse_entry(raw), LATER_VERSION
        if kind == "member":
            change = decode(feed_pb2.MemberBody, entry.public_part).operations[number]
            if change.WhichOneof("change") in ("key_backup", "recovery_notice"):
                reason = attempt(database, partial(apply_member_operation, database, owner, change, entry.header))
        elif key := database.value("SELECT key FROM keys WHERE name = ?", entry.header.key_name):
            operation = feed_pb2.StoreSealed.FromString(decrypt_part(entry, key)).operations[number]
            if operation.HasField("forget"):
                tables = InodeTables(database, tree, seq, 0)
                reason = tables.apply(operation, number)
                tables.write()
        if not reason:
            database.execute("DELETE FROM refused WHERE tree = ? AND seq = ? AND number = ?", tree, seq, number)
