"""Operations that came while this home's version did not know them: applied once it does.

Only those may be met so late that mean the same whenever they are applied: `Forget` is one, since it names what ended
before it, and key backups are, of which the latest counts.
"""

from __future__ import annotations

import sqlite3
from functools import partial

from collective.catalog.entries.entry import decrypt_part, parse_entry
from collective.catalog.state.attempts import attempt
from collective.catalog.state.key_backups import apply_key_backup, apply_recovery_notice
from collective.catalog.state.stores import parse_member_body
from collective.catalog.tree.inode_tables import InodeTables
from collective.catalog.tree.operations import LATER_VERSION
from collective.wire import feed_pb2


def apply_later_operations(connection: sqlite3.Connection) -> None:
    """Once after a migration that asks for it; inside a change."""
    if connection.execute("SELECT 1 FROM meta WHERE key = 'read_later_operations' AND value").fetchone() is None:
        return
    rows = connection.execute(
        "SELECT r.tree, r.seq, r.number, e.entry, f.kind, f.owner FROM refused r"
        " JOIN feeds f ON f.tree = r.tree AND f.kind <> 'root' JOIN entries e ON e.feed = f.id AND e.seq = r.seq"
        " WHERE r.reason = ? ORDER BY r.tree, r.seq, r.number",
        (LATER_VERSION,),
    ).fetchall()
    for tree, seq, number, raw, kind, owner in rows:
        entry = parse_entry(raw)
        if kind == "member":
            change = parse_member_body(entry.public_part).operations[number]
            if not attempt(connection, partial(_apply_to_member, connection, owner, change, seq)):
                connection.execute("DELETE FROM refused WHERE tree = ? AND seq = ? AND number = ?", (tree, seq, number))
            continue
        key = connection.execute("SELECT key FROM keys WHERE name = ?", (entry.header.key_name,)).fetchone()
        if key is None:
            continue
        operation = feed_pb2.StoreSealed.FromString(decrypt_part(entry, key[0])).operations[number]
        if operation.HasField("forget") and not InodeTables(connection, tree, seq, 0).apply(operation, number):
            connection.execute("DELETE FROM refused WHERE tree = ? AND seq = ? AND number = ?", (tree, seq, number))
    connection.execute("UPDATE meta SET value = 0 WHERE key = 'read_later_operations'")


def _apply_to_member(connection: sqlite3.Connection, domain: str, change: feed_pb2.MemberOperation, seq: int) -> str:
    match change.WhichOneof("change"):
        case "key_backup":
            return apply_key_backup(connection, domain, change.key_backup, seq)
        case "recovery_notice":
            return apply_recovery_notice(connection, domain, change.recovery_notice)
        case _:
            return LATER_VERSION
