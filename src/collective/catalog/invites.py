"""Invites: create and revoke this home's, check a joining home's, and grant what an invite promised.

An invite is published in the inviter's feed. The root feed records its use and admits the new member; then the inviter
writes the grants. Validity is checked in the transaction that records the use, so one use admits one home.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import sha256

from collective.catalog.entries.entry import decode, parse_entry
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import DataStore
from collective.catalog.queries.reader import Reader
from collective.catalog.state.validation import ID_BYTES
from collective.core.address import member_identity
from collective.core.errors import NotFound, Refused
from collective.wire import admission_pb2, feed_pb2

ARRIVALS_KEPT_MILLISECONDS = 31 * 86_400_000  # no invite counts longer


@dataclass(frozen=True)
class Invitation:
    """An invite as this home knows it; `guests` are the domains that joined with it."""

    invite: feed_pb2.Invite
    terms: admission_pb2.InviteTerms
    owner: str
    withdrawn: bool
    guests: tuple[str, ...]

    @property
    def needs_confirmation(self) -> bool:
        """True also for a withdrawn invite: the root holder accepts it until the withdrawal has arrived there."""
        return self.terms.confirm or self.withdrawn

    def state(self, now_milliseconds: float) -> str:
        """open, withdrawn, used up or expired."""
        if self.withdrawn:
            return "withdrawn"
        if len(self.guests) >= self.terms.max_uses:
            return "used up"
        return "open" if now_milliseconds < self.terms.expires_milliseconds else "expired"


def find_invites(reader: Reader, invite_id: bytes) -> list[Invitation]:
    """The invites with that id. There are several only if a member copied another's; the tag tells them apart."""
    rows = reader.database.rows(
        "SELECT owner, invite, withdrawn FROM invites WHERE id = ? ORDER BY seq LIMIT 4", invite_id
    )
    return [_read(reader, *row) for row in rows]


def invites_of(reader: Reader, owner: str) -> list[Invitation]:
    """A member's, oldest first."""
    rows = reader.database.rows("SELECT owner, invite, withdrawn FROM invites WHERE owner = ? ORDER BY seq", owner)
    return [_read(reader, *row) for row in rows]


def _read(reader: Reader, owner: str, raw: bytes, withdrawn: int) -> Invitation:
    invite = feed_pb2.Invite.FromString(raw)
    terms = decode(admission_pb2.InviteTerms, invite.terms)  # empty ones admit no home
    query = "SELECT domain FROM redemptions WHERE inviter = ? AND invite_id = ? ORDER BY seq"
    return Invitation(invite, terms, owner, bool(withdrawn), tuple(reader.database.column(query, owner, invite.id)))


def shown_state(reader: Reader, found: Invitation, now_milliseconds: float) -> str:
    """As `Invitation.state`; the removal of a guest withdraws the invite, since that member knows the code."""
    state = found.state(now_milliseconds)
    return "withdrawn" if state == "open" and not reader.removed_members().isdisjoint(found.guests) else state


def withdraw(writer: FeedWriter, invite_id: bytes) -> None:
    """No home can join with it any more. Raises: NotFound."""
    with writer.database.change():
        if not writer.database.rows("SELECT 1 FROM invites WHERE owner = ? AND id = ?", writer.own_domain, invite_id):
            raise NotFound("this home made no such invite", "`collective federation invite list` shows them")
        writer.publish(feed_pb2.Invite(id=invite_id, withdrawn=True))


def check_usable(reader: Reader, found: Invitation, domain: str, arrived_milliseconds: float) -> None:
    """Whether a home may join with an invite under that name. Raises: Refused, each cause with its own words."""
    if found.terms.HasField("component"):
        raise Refused("this code enrols a machine of its maker's home", "there: collective enroll --token CODE")
    members = reader.active_members()
    if found.terms.inviter != found.owner or found.owner not in members:
        raise Refused("the member who made this invite is none any more", "ask another member for an invite")
    if not all(guest in members for guest in found.guests):
        raise Refused("a member that joined with this invite was removed", "ask for a new invite")
    if found.terms.for_domain and domain != found.terms.for_domain:
        raise Refused(f"this invite is for {found.terms.for_domain}, not for {domain}", "join under that name")
    state = found.state(arrived_milliseconds)
    if state != "open":
        words = {"withdrawn": "was withdrawn", "used up": "is used up", "expired": "has expired"}[state]
        raise Refused(f"this invite {words}", f"ask {member_identity(found.owner)} for a new one")


def note_arrival(writer: FeedWriter, request: bytes, now_milliseconds: int) -> int:
    """When a request to join arrived here first, in milliseconds since 1970; now, if it is the first time."""
    hash_ = sha256(request).digest()
    database, oldest = writer.database, now_milliseconds - ARRIVALS_KEPT_MILLISECONDS
    with database.change():
        database.execute("DELETE FROM join_arrivals WHERE milliseconds < ?", oldest)
        database.execute("INSERT OR IGNORE INTO join_arrivals VALUES (?, ?)", hash_, now_milliseconds)
        return database.value("SELECT milliseconds FROM join_arrivals WHERE hash = ?", hash_)


def give_promised(writer: FeedWriter) -> bool:
    """Write the grants that own invites promised to members that joined with them; whether there were any. Grants that
    wait for a confirmation are left out."""
    waiting = _without_grants(writer.reader, writer.own_domain)
    return bool(_give(writer, [(found, domain) for found, domain in waiting if not found.needs_confirmation]))


def unconfirmed_members(reader: Reader) -> list[tuple[Invitation, str]]:
    """The members that this home invited and has yet to confirm, each with its invite."""
    members, waiting = reader.active_members(), _without_grants(reader, reader.own_domain)
    return [(found, domain) for found, domain in waiting if found.needs_confirmation and domain in members]


def confirm_member(writer: FeedWriter, domain: str) -> list[feed_pb2.Grant]:
    """Write the grants that wait for this home's confirmation of a member. Raises: NotFound."""
    with writer.database.change():
        waiting = [(found, guest) for found, guest in unconfirmed_members(writer.reader) if guest == domain]
        if not waiting:
            raise NotFound(
                f"no access of {member_identity(domain)} waits to be confirmed",
                "`collective federation invite list` shows who waits",
            )
        return _give(writer, waiting)


def awaiting_confirmation(reader: Reader) -> set[str]:
    """Members that joined with any member's invite, and that the inviter has yet to confirm."""
    return {domain for found, domain in _without_grants(reader) if found.needs_confirmation}


def _without_grants(reader: Reader, inviter: str | None = None) -> list[tuple[Invitation, str]]:
    """Invites, of one member or of all, with each member that joined with them and has not been given their grants."""
    given = set(reader.database.rows("SELECT owner, invite_id, subject FROM invite_grants"))
    rows = reader.database.rows(
        "SELECT i.owner, i.invite, i.withdrawn, i.id, r.domain FROM redemptions r JOIN invites i"
        " ON i.owner = r.inviter AND i.id = r.invite_id WHERE ?1 IS NULL OR i.owner = ?1 ORDER BY r.seq",
        inviter,
    )
    waiting = [
        (_read(reader, owner, invite, withdrawn), domain)
        for owner, invite, withdrawn, invite_id, domain in rows
        if (owner, invite_id, member_identity(domain)) not in given
    ]
    return [(found, domain) for found, domain in waiting if found.terms.grants]


def is_promised(writer: FeedWriter, store: DataStore) -> bool:
    """Whether an own invite may still give rights in a DataStore: an open one, or one whose new member waits."""
    reader, now_milliseconds = writer.reader, writer.clock.wall() * 1000
    members = reader.active_members()
    pending = [found for found, guest in _without_grants(reader, writer.own_domain) if guest in members]
    pending += [found for found in invites_of(reader, writer.own_domain) if found.state(now_milliseconds) == "open"]
    return any(_promised_id(writer, found, one) == store.feed_id for found in pending for one in found.terms.grants)


def _give(writer: FeedWriter, due: Iterable[tuple[Invitation, str]]) -> list[feed_pb2.Grant]:
    """Publish the promised grants. One in a deleted DataStore is withdrawn at once, so that it counts as given and an
    undelete does not give it."""
    grants = [grant for found, domain in due for grant in _promised(writer, found, domain)]
    ended = [grant for grant in grants if writer.reader.store(grant.feed_id).is_deleted]
    if grants:
        writer.publish(*grants, *(feed_pb2.GrantWithdrawal(grant_id=grant.id) for grant in ended))
    return [grant for grant in grants if grant not in ended]


def _promised_id(writer: FeedWriter, found: Invitation, promised: admission_pb2.InviteGrant) -> bytes:
    """The DataStore's id. Invites of earlier versions name a path: they mean what stood there when they were made."""
    if promised.feed_id:
        return promised.feed_id
    query = (
        "SELECT e.entry FROM entries e JOIN feeds f ON f.id = e.feed JOIN invites i ON i.owner = f.owner"
        " WHERE f.feed_id = ? AND i.id = ? AND e.seq <= i.seq AND instr(e.entry, ?) ORDER BY e.seq DESC"
    )
    for raw in writer.database.column(query, writer.own_member_feed(), found.invite.id, promised.path):
        for operation in feed_pb2.MemberBody.FromString(parse_entry(raw).public_part).operations:
            if operation.datastore.path == promised.path:
                return operation.datastore.feed_id
    return b""


def _promised(writer: FeedWriter, found: Invitation, domain: str) -> Iterable[feed_pb2.Grant]:
    """The grants that an invite promised a member. Their ids are deterministic, so a restored database makes no
    duplicates."""
    own = {store.feed_id: store for store in writer.reader.own_datastores()}
    for index, promised in enumerate(found.terms.grants):
        store = own.get(_promised_id(writer, found, promised))
        if store is None:
            continue
        seed = found.invite.id + domain.encode() + index.to_bytes(4, "big")
        yield feed_pb2.Grant(
            id=sha256(seed).digest()[:ID_BYTES],
            subject=member_identity(domain),
            feed_id=store.feed_id,
            path=store.path,
            rights=promised.rights,
            granted_by=str(writer.own.coordinator_address),
            invite_id=found.invite.id,
        )
