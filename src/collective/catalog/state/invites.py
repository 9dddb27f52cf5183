"""What entries say of invites: made and withdrawn by members, used in the root feed, and what was given for it."""

from __future__ import annotations

import sqlite3
from contextlib import suppress

from google.protobuf.message import DecodeError

from collective.catalog.database.connection import Database
from collective.core.address import member_identity
from collective.wire import admission_pb2, feed_pb2

ID_BYTES, KEY_BYTES, TAG_BYTES = 16, 32, 32
MAX_TERMS_BYTES = 8192


def apply_invite(connection: sqlite3.Connection, owner: str, change: feed_pb2.Invite, seq: int) -> str:
    """Keep a member's invite, or note that it was withdrawn; "" or the reason why it was skipped."""
    if change.withdrawn:
        connection.execute("UPDATE invites SET withdrawn = 1 WHERE owner = ? AND id = ?", (owner, change.id))
        return ""
    lengths = len(change.id), len(change.public_key), len(change.tag)
    if lengths != (ID_BYTES, KEY_BYTES, TAG_BYTES) or not 0 < len(change.terms) <= MAX_TERMS_BYTES:
        return "a broken invite"
    connection.execute(
        "INSERT OR IGNORE INTO invites VALUES (?, ?, ?, ?, 0)", (owner, change.id, seq, change.SerializeToString())
    )
    return ""


def apply_redemption(connection: sqlite3.Connection, change: feed_pb2.Redemption, seq: int) -> None:
    """Note who joined with which invite."""
    connection.execute(
        "INSERT OR IGNORE INTO redemptions VALUES (?, ?, ?, ?)",
        (change.inviter, change.invite_id, change.member_domain, seq),
    )


def awaiting_confirmation(database: Database) -> set[str]:
    """Domains of members that joined with an invite whose maker still has to say that it is them, at whatever home."""
    given = set(database.rows("SELECT owner, invite_id, subject FROM invite_grants"))
    found = set()
    for domain, owner, invite_id, invite in database.rows(
        "SELECT r.domain, i.owner, i.id, i.invite FROM redemptions r JOIN invites i"
        " ON i.owner = r.inviter AND i.id = r.invite_id"
    ):
        if (owner, invite_id, member_identity(domain)) in given:
            continue
        with suppress(DecodeError):
            terms = admission_pb2.InviteTerms.FromString(feed_pb2.Invite.FromString(invite).terms)
            if terms.confirm and terms.grants:
                found.add(domain)
    return found


def note_given(connection: sqlite3.Connection, owner: str, change: feed_pb2.Grant) -> None:
    """Note that an invite's grants were written for its guest: what is withdrawn later is not given again."""
    if change.invite_id:
        connection.execute(
            "INSERT OR IGNORE INTO invite_grants VALUES (?, ?, ?)", (owner, change.invite_id, change.subject)
        )
