"""What the dashboard shows beside the report: rights, open invites, and the progress of copies."""

from collections.abc import Iterator, Mapping, Sequence

from collective.catalog import Catalog
from collective.catalog.invites import invites_of, shown_state
from collective.catalog.models import path_text
from collective.catalog.queries.copy_totals import copy_totals
from collective.catalog.queries.reader import Reader
from collective.core.address import member_identity
from collective.health.store_safety import copies_under_way
from collective.transfer.replicas.sender import SentBytes
from collective.wire import feed_pb2

MOST_ROWS = 2000  # of each kind: ten grants to each of nine friends in twenty DataStores fit


def access_document(catalog: Catalog, now: float, sent: Mapping[str, SentBytes]) -> dict[str, object]:
    """Plain values; sizes in bytes, times in seconds since 1970, None for no end. `now` likewise.

    `sent`: by member, as the `ReplicaSender` counts it.
    """
    reader = catalog.reader
    return {
        "grants": list(_grants(reader, now))[:MOST_ROWS],
        "invites": [
            {
                "id": found.invite.id.hex()[:8],
                "state": shown_state(reader, found, now * 1000),
                "expires": found.terms.expires_milliseconds / 1000,
                "for": found.terms.for_domain,
                "max_uses": found.terms.max_uses,
                "guests": list(found.guests),
                "gives": [
                    {"path": path_text(grant.path), "rights": _right_names(grant.rights)}
                    for grant in found.terms.grants
                ],
            }
            for found in reversed(invites_of(reader, reader.own_domain)[-MOST_ROWS:])
        ],
        "copies": list(_copies(catalog, sent)),
    }


def _copies(catalog: Catalog, sent: Mapping[str, SentBytes]) -> Iterator[dict[str, object]]:
    """`moved_bytes` grows by what arrives there; only its growth means something."""
    missing, missing_bytes = copies_under_way(catalog, catalog.reader.datastores())
    for domain, copies in copy_totals(catalog.reader, "domain").items():
        arrived = sent.get(domain, SentBytes())
        yield {
            "domain": domain,
            "size_bytes": copies.held_bytes + missing_bytes[domain],
            "missing": missing[domain],
            "missing_bytes": max(0, missing_bytes[domain] - arrived.unfinished),
            "moved_bytes": copies.held_bytes if domain == catalog.own_domain else arrived.total,
        }


def _grants(reader: Reader, now: float) -> Iterator[dict[str, object]]:
    """In this home's own DataStores, those that have not ended."""
    seen: set[bytes] = set()
    removed = set(map(member_identity, reader.removed_members()))
    for store in (one for one in reader.own_datastores() if not one.is_deleted):
        for grant in reader.grants(store.feed_id):
            until = grant.valid_until_milliseconds / 1000 or None
            if grant.id in seen or grant.subject in removed or (until is not None and until < now):
                continue
            seen.add(grant.id)
            yield {
                "path": path_text(grant.path),
                "subject": grant.subject,
                "rights": _right_names(grant.rights),
                "until": until,
                "granted_by": grant.granted_by,
            }


def _right_names(rights: Sequence[feed_pb2.Right.ValueType]) -> list[str]:
    known = feed_pb2.Right.values()
    return [feed_pb2.Right.Name(right).lower() for right in rights if right in known]
