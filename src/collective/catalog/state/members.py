"""What root and member entries change: who is a member, their keys, member records, DataStores, grants, wraps,
statements, invites, key backups."""

from copy import deepcopy
from functools import lru_cache

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from collective.catalog.database.connection import Database
from collective.catalog.entries.entry import member_feed_id
from collective.catalog.state.copies import apply_statement
from collective.catalog.state.datastore_claims import claim
from collective.catalog.state.validation import (
    RIGHTS,
    check_definition,
    check_grant,
    check_invite,
    check_key_backup,
    check_key_wrap,
)
from collective.catalog.tree.operations import LATER_VERSION
from collective.core.address import validate_domain
from collective.core.errors import Corrupt, Refused
from collective.identity import ComponentKind, check_member_domain, read_identity
from collective.identity.certificates import parse_certificate
from collective.wire import feed_pb2

RIGHTS_SEQ = "rights_seq"  # in `meta`: of this home's latest grant or revocation
NOTICE_STAMP = "recovery_notice {} {}"  # in `meta`, by writer and member: the Lamport stamp of its entry


def apply_root_operation(
    database: Database, operation: feed_pb2.RootOperation, seq: int, federation_domain: str, root: x509.Certificate
) -> str:
    """Apply one operation of the root feed; "" or why it was skipped. Raises: Refused, Conflict, Corrupt."""
    match operation.WhichOneof("change"):
        case "admit_member":
            _admit(database, operation.admit_member, seq, federation_domain, root)
        case "remove_member":
            database.execute("UPDATE members SET removed = 1 WHERE domain = ?", operation.remove_member.member_domain)
        case "redemption":
            used = operation.redemption
            row = (used.inviter, used.invite_id, used.member_domain, seq)
            database.execute("INSERT OR IGNORE INTO redemptions VALUES (?, ?, ?, ?)", *row)
        case "successor_root" | "deputy":
            return ""  # read from the feed itself (queries/root_feed)
        case _:
            return LATER_VERSION
    return ""


def _admit(
    database: Database, change: feed_pb2.AdmitMember, seq: int, federation_domain: str, root: x509.Certificate
) -> None:
    domain = validate_domain(change.member_domain)
    parse_certificate(change.ca_certificate, f"the CA of {domain}", root)
    row = database.row("SELECT generation, removed FROM members WHERE domain = ?", domain)
    if row is None:
        check_member_domain(domain, federation_domain, database.column("SELECT domain FROM members"))
        if change.member_feed_id != member_feed_id(change.ca_certificate):
            raise Corrupt(f"the member feed of {domain} is not named after its first CA")
        values = domain, seq, change.generation, change.ca_certificate, change.member_feed_id
        database.execute("INSERT INTO members VALUES (?, ?, ?, ?, ?, 0)", *values)
    elif row[1]:
        raise Refused(f"{domain} was removed")
    elif change.generation >= row[0]:
        statement = "UPDATE members SET generation = ?, ca = ? WHERE domain = ?"
        database.execute(statement, change.generation, change.ca_certificate, domain)


SIGNING_KEYS_KEPT = 256  # many times the members of a federation, each with a new certificate now and then


@lru_cache(maxsize=SIGNING_KEYS_KEPT)
def signing_public_key(certificate_der: bytes, authority_der: bytes, domain: str) -> Ed25519PublicKey:
    """The key of a member's signing certificate, checked against its CA; its dates do not count. Raises: Corrupt.

    What was checked once is remembered: every entry asks, and the check costs four times the entry's own signature.
    """
    authority = parse_certificate(authority_der, f"the CA of {domain}")
    certificate = parse_certificate(certificate_der, f"the signing certificate of {domain}", authority)
    identity, key = read_identity(certificate), certificate.public_key()
    if (
        identity.kind is not ComponentKind.SIGNING
        or identity.member_domain != domain
        or not isinstance(key, Ed25519PublicKey)
    ):
        raise Corrupt(f"the signing certificate of {domain} is for {identity.kind} of {identity.member_domain}")
    return key


def _check_signing_certificate(certificate_der: bytes, domain: str) -> None:
    """Check that the certificate names this member. `signing_public_key` checks the issuer on use, since the root feed
    may name that CA later. Raises: Corrupt, Refused."""
    identity = read_identity(parse_certificate(certificate_der, f"the signing certificate of {domain}"))
    if identity.kind is not ComponentKind.SIGNING or identity.member_domain != domain:
        raise Refused(f"the signing certificate of {domain} is for {identity.kind} of {identity.member_domain}")


def apply_member_operation(
    database: Database, domain: str, operation: feed_pb2.MemberOperation, header: feed_pb2.Header, own: str = ""
) -> str:
    """Apply one operation of a member's feed; "" or the reason why it was skipped. Only its own things change.

    `header` is its entry's, `own` this home's domain. Raises: Refused, Corrupt (nothing it says can be used).
    """
    seq, kind = header.seq, operation.WhichOneof("change")
    if domain == own and kind in ("grant", "grant_withdrawal", "revocation"):
        database.set_meta(RIGHTS_SEQ, seq)
    match kind:
        case "signing_key":
            _check_signing_certificate(operation.signing_key.certificate, domain)
            database.execute(
                "INSERT OR REPLACE INTO signing_keys VALUES (?, ?, ?)", domain, operation.signing_key.certificate, seq
            )
        case "card":
            database.execute("INSERT OR REPLACE INTO cards VALUES (?, ?)", domain, operation.card.SerializeToString())
        case "datastore":
            return _define(database, domain, operation.datastore, header.lamport, own)
        case "grant":
            return _grant(database, domain, operation.grant, seq)
        case "grant_withdrawal":
            database.execute(
                "DELETE FROM grants WHERE id = ? AND owner = ?", operation.grant_withdrawal.grant_id, domain
            )
        case "key_wrap":
            return _wrap(database, domain, operation.key_wrap)
        case "holding":
            return apply_statement(database, domain, operation.holding, own)
        case "invite":
            _invite(database, domain, operation.invite, seq)
        case "revocation":
            database.execute(
                "INSERT OR IGNORE INTO revocations VALUES (?, ?)", domain, operation.revocation.public_key_hash
            )
        case "account":
            return ""  # kept in the feed; their behaviour comes later
        case "key_backup":
            check_key_backup(operation.key_backup)
            values = domain, seq, operation.key_backup.SerializeToString()
            database.execute(
                "INSERT INTO key_backups VALUES (?, ?, ?)"
                " ON CONFLICT DO UPDATE SET seq = excluded.seq, backup = excluded.backup WHERE excluded.seq > seq",
                *values,
            )
        case "recovery_notice":  # of one home about one member the latest counts
            notice = operation.recovery_notice
            row = (domain, validate_domain(notice.member_domain), notice.SerializeToString())
            database.execute("INSERT OR REPLACE INTO recovery_notices VALUES (?, ?, ?)", *row)
            database.set_meta(NOTICE_STAMP.format(domain, notice.member_domain), header.lamport)
        case _:
            return LATER_VERSION
    return ""


def _define(database: Database, domain: str, change: feed_pb2.DataStoreDefinition, lamport: int, own: str) -> str:
    check_definition(change)
    taken = claim(database, domain, change, own)
    if taken:
        return taken
    before = database.row("SELECT definition FROM datastores WHERE feed_id = ?", change.feed_id)
    if before is not None and database.decode(feed_pb2.DataStoreDefinition, before[0]).key_name != change.key_name:
        # a new key is made when a member lost READ: tickets of before are void, here as at the owner's
        database.set_meta("policy_epoch", (database.meta("policy_epoch") or 1) + 1)
    values = change.feed_id, domain, change.path, lamport, change.SerializeToString()
    database.execute(
        "INSERT INTO datastores VALUES (?, ?, ?, ?, ?)"
        " ON CONFLICT (feed_id) DO UPDATE SET path = excluded.path, definition = excluded.definition",
        *values,
    )
    return ""


def _grant(database: Database, domain: str, change: feed_pb2.Grant, seq: int) -> str:
    check_grant(change)
    stored = deepcopy(change)
    stored.rights[:] = [right for right in change.rights if right in RIGHTS]
    if not stored.rights:
        return "a grant of rights of a later version"
    database.execute(
        "INSERT OR REPLACE INTO grants VALUES (?, ?, ?, ?)", change.id, domain, seq, stored.SerializeToString()
    )
    if change.invite_id:  # so that what is withdrawn later is not granted to the new member again
        given = (domain, change.invite_id, change.subject)
        database.execute("INSERT OR IGNORE INTO invite_grants VALUES (?, ?, ?)", *given)
    return ""


def _invite(database: Database, domain: str, change: feed_pb2.Invite, seq: int) -> None:
    if change.withdrawn:
        database.execute("UPDATE invites SET withdrawn = 1 WHERE owner = ? AND id = ?", domain, change.id)
        return
    check_invite(change)
    database.execute(
        "INSERT OR IGNORE INTO invites VALUES (?, ?, ?, ?, 0)", domain, change.id, seq, change.SerializeToString()
    )


def _wrap(database: Database, domain: str, change: feed_pb2.KeyWrap) -> str:
    check_key_wrap(change)
    if database.value("SELECT owner FROM datastores WHERE feed_id = ?", change.feed_id) != domain:
        return "a key for a DataStore that is not the writer's"
    values = change.feed_id, change.key_name, change.recipient, change.recipient_key, change.wrapped
    database.execute("INSERT OR REPLACE INTO wraps VALUES (?, ?, ?, ?, ?)", *values)
    return ""


def clamp_statements(database: Database, feed_id: bytes, epoch_number: int, base_seq: int) -> None:
    """When an epoch opens, limit holding statements about earlier epochs to its base. `apply_statement` does the same
    for those that arrive later."""
    database.execute(
        "UPDATE holdings SET seq = min(seq, ?) WHERE feed_id = ? AND epoch_number < ?", base_seq, feed_id, epoch_number
    )
