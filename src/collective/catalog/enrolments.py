"""Codes with which further machines join this home. They are stored at this home only, and admit one machine each."""

from __future__ import annotations

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.invites import Invitation
from collective.catalog.queries.reader import Reader
from collective.core.errors import Conflict, Refused
from collective.wire import admission_pb2, feed_pb2


def add_enrolment(writer: FeedWriter, invite: feed_pb2.Invite, name: str) -> None:
    """Keep a code's public half. One for the same name that was not used gives way. Raises: Conflict (name in use)."""
    with writer.database.change() as connection:
        used = "SELECT 1 FROM enrolments WHERE name = ? AND public_key IS NOT NULL"
        nodes = {node.address.partition("@")[0] for node in writer.reader.own_member_record().nodes}
        if writer.database.has(used, name) or name in nodes:
            hint = f"choose another name, or end that one: collective enroll revoke {name}"
            raise Conflict(f"{name} is a machine of this home already", hint)
        connection.execute("DELETE FROM enrolments WHERE name = ?", (name,))
        connection.execute(
            "INSERT INTO enrolments VALUES (?, ?, ?, NULL)", (invite.id, name, invite.SerializeToString())
        )


def find_enrolment(reader: Reader, id_: bytes) -> Invitation | None:
    """The code with that id; who used it stands as its guest."""
    row = reader.database.row("SELECT invite, public_key FROM enrolments WHERE id = ?", id_)
    if row is None:
        return None
    invite = feed_pb2.Invite.FromString(row[0])
    terms = admission_pb2.InviteTerms.FromString(invite.terms)
    return Invitation(invite, terms, reader.own_domain, False, () if row[1] is None else (terms.component.name,))


def use_enrolment(writer: FeedWriter, id_: bytes, public_key: bytes, now_milliseconds: float) -> None:
    """Note the machine that a code is used for; the same one may come again. Raises: Refused."""
    with writer.database.change() as connection:
        found = find_enrolment(writer.reader, id_)
        assert found is not None
        (key,) = connection.execute("SELECT public_key FROM enrolments WHERE id = ?", (id_,)).fetchone()
        if key == public_key:
            return
        if (state := found.state(now_milliseconds)) != "open":
            raise Refused(f"this code {'has expired' if state == 'expired' else 'is used up'}", "make a new one")
        connection.execute("UPDATE enrolments SET public_key = ? WHERE id = ?", (public_key, id_))


def enrolled_key(reader: Reader, name: str) -> bytes | None:
    """The public key (DER) of the machine that was enrolled under a name."""
    return reader.database.value("SELECT public_key FROM enrolments WHERE name = ?", name)


def forget_enrolment(writer: FeedWriter, name: str) -> None:
    """Let another machine have the name."""
    writer.database.execute("DELETE FROM enrolments WHERE name = ?", name)
