"""Codes with which further machines join this home. They are stored at this home only, and admit one machine each."""

from collections.abc import Iterable

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.invites import Invitation
from collective.catalog.queries.reader import Reader
from collective.core.errors import Refused
from collective.wire import admission_pb2, feed_pb2


def add_enrolment(writer: FeedWriter, invite: feed_pb2.Invite, name: str) -> list[str]:
    """Keep a code's public half, in place of an earlier one for the same name; a note if that was still open."""
    with writer.database.change():
        notes = [f"the earlier code for {name} is void"] if name in open_codes(writer).values() else []
        writer.database.execute("DELETE FROM enrolments WHERE name = ?", name)
        writer.database.execute(
            "INSERT INTO enrolments VALUES (?, ?, ?, NULL)", invite.id, name, invite.SerializeToString()
        )
        return notes


def open_codes(writer: FeedWriter) -> dict[bytes, str]:
    """The codes that can still be used: by id, the name of the machine or the domain of the member to be recovered."""
    reader, now_milliseconds = writer.reader, writer.clock.wall() * 1000
    unused = reader.database.rows("SELECT id, name FROM enrolments WHERE public_key IS NULL")
    return {
        id_: name
        for id_, name in unused
        if (one := find_enrolment(reader, id_)) and one.state(now_milliseconds) == "open"
    }


def withdraw_codes(writer: FeedWriter, ids: Iterable[bytes]) -> None:
    """Those that were used meanwhile stay, since they hold their machines' keys."""
    writer.database.execute_many("DELETE FROM enrolments WHERE id = ? AND public_key IS NULL", [(one,) for one in ids])


def may_administer(reader: Reader, name: str) -> bool:
    """Whether a machine was enrolled with `--admin`, or that is not known."""
    found = find_enrolment(reader, reader.database.value("SELECT id FROM enrolments WHERE name = ?", name) or b"")
    return found is None or "admin" in found.terms.component.capabilities


def find_enrolment(reader: Reader, id_: bytes) -> Invitation | None:
    """The code with that id. Once it is used, `guests` has the machine's name."""
    row = reader.database.row("SELECT invite, public_key FROM enrolments WHERE id = ?", id_)
    if row is None:
        return None
    invite = feed_pb2.Invite.FromString(row[0])
    terms = admission_pb2.InviteTerms.FromString(invite.terms)
    return Invitation(invite, terms, reader.own_domain, False, () if row[1] is None else (terms.component.name,))


def use_enrolment(writer: FeedWriter, id_: bytes, public_key: bytes, now_milliseconds: float) -> None:
    """Note the machine that a code is used for; the same one may come again. Raises: Refused."""
    with writer.database.change():
        found = find_enrolment(writer.reader, id_)
        if found is None:
            raise Refused("this code was withdrawn", "make a new one")
        if writer.database.value("SELECT public_key FROM enrolments WHERE id = ?", id_) == public_key:
            return
        if (state := found.state(now_milliseconds)) != "open":
            raise Refused(f"this code {'has expired' if state == 'expired' else 'is used up'}", "make a new one")
        writer.database.execute("UPDATE enrolments SET public_key = ? WHERE id = ?", public_key, id_)


def enrolled_keys(reader: Reader) -> list[tuple[str, bytes]]:
    """Name and public key (DER) of each machine that was enrolled here."""
    rows = reader.database.rows("SELECT name, public_key, invite FROM enrolments WHERE public_key IS NOT NULL")
    return [
        (name, key)
        for name, key, invite in rows
        if admission_pb2.InviteTerms.FromString(feed_pb2.Invite.FromString(invite).terms).HasField("component")
    ]


def forget_enrolment(writer: FeedWriter, name: str) -> None:
    """Let another machine have the name."""
    writer.database.execute("DELETE FROM enrolments WHERE name = ?", name)
