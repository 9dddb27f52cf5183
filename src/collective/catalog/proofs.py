"""Which replicas at other members are proven. In an own DataStore, a stated copy counts only once its holder has passed
a challenge.

Results are neither signed nor sent: each owner makes its own challenges and stores the results.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import NamedTuple

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.state.stores import note_change
from collective.wire import feed_pb2

ROWS_AT_ONCE = 4096
_SILENT = "silent "  # then a member's domain, in `meta`; the value is in milliseconds

Version = tuple[bytes, bytes]
"""(store id, version id)."""


class ExaminedMember(NamedTuple):
    """A member whose copies are challenged. `asked_until`: the time up to which challenges were made, in seconds since
    1970. `failed`: so many copies were missing that none of its copies counts."""

    asked_until: float
    failed: bool


class UnprovenCopy(NamedTuple):
    """A copy that a member states, and that does not count; `missed_at`: where bytes were missing, from 0 to 1."""

    version: Version
    missed_at: float | None


def examined_members(writer: FeedWriter) -> dict[str, ExaminedMember]:
    rows = writer.database.rows("SELECT domain, asked_until_ms, failed FROM examined_members")
    return {domain: ExaminedMember(until / 1000, bool(failed)) for domain, until, failed in rows}


def unproven_members(writer: FeedWriter) -> frozenset[str]:
    """Members with copies that they state and that do not count."""
    domains = writer.database.column(
        "SELECT domain FROM examined_members x WHERE EXISTS (SELECT 1 FROM unproven_copies u WHERE u.domain = x.domain)"
    )
    return frozenset(domains)


def failed_members(writer: FeedWriter) -> frozenset[str]:
    """Members that lacked a quarter or more of what they were asked for last."""
    memo = writer.database.memo()  # a commit asks for each version that it places
    if failed_members not in memo:
        memo[failed_members] = writer.database.column("SELECT domain FROM examined_members WHERE failed")
    return frozenset(memo[failed_members])


def note_examined(writer: FeedWriter, domain: str, examined: ExaminedMember) -> None:
    """Record a member's result, and forget its unproven copies that are released or not placed there any more."""
    with writer.database.change():
        writer.database.execute(
            "DELETE FROM unproven_copies AS u WHERE u.domain = ? AND NOT EXISTS (SELECT 1 FROM copies c"
            " WHERE c.feed_id = u.feed_id AND c.version_id = u.version_id AND c.domain = u.domain AND NOT c.released)",
            domain,
        )
        values = domain, int(examined.asked_until * 1000), examined.failed
        writer.database.execute("INSERT OR REPLACE INTO examined_members VALUES (?, ?, ?)", *values)
        note_change(writer.database)


def silent_seconds(writer: FeedWriter, domain: str) -> float:
    """For how long a member has left challenges unanswered, summed over restarts of this home."""
    return (writer.database.meta(_SILENT + domain) or 0) / 1000


def note_silent(writer: FeedWriter, domain: str, seconds: float) -> None:
    """Set what `silent_seconds` says."""
    writer.database.set_meta(_SILENT + domain, round(seconds * 1000))


def unproven_copies(writer: FeedWriter, domain: str, after: Version, limit: int) -> list[UnprovenCopy]:
    """Those that a member states, in order, past one of them."""
    rows = writer.database.rows(
        "SELECT u.feed_id, u.version_id, u.missed_at FROM unproven_copies u JOIN versions v USING (feed_id, version_id)"
        " JOIN placements p USING (feed_id, version_id, domain) WHERE u.domain = ? AND NOT v.released"
        " AND (u.feed_id, u.version_id) > (?, ?) AND coalesce((SELECT s.held FROM stated_copies s"
        " WHERE s.feed_id = u.feed_id AND s.domain = u.domain AND s.version_id = u.version_id), 1)"
        " ORDER BY u.feed_id, u.version_id LIMIT ?",
        domain,
        *after,
        limit,
    )
    return [UnprovenCopy((store, version), at) for store, version, at in rows]


def place_anew(writer: FeedWriter, store_id: bytes, placements: Sequence[feed_pb2.Placement]) -> None:
    """Sign placements in an own DataStore. A member that stated a copy before its placement has to prove it."""
    with writer.database.change():
        writer.database.execute_many(
            "INSERT OR IGNORE INTO unproven_copies SELECT domain, feed_id, version_id, NULL FROM examined_members"
            " JOIN stated_copies USING (domain) WHERE feed_id = ?1 AND version_id = ?2 AND domain = ?3 AND held"
            " AND NOT EXISTS (SELECT 1 FROM placements WHERE feed_id = ?1 AND version_id = ?2 AND domain = ?3)",
            [(store_id, one.version_id, domain) for one in placements for domain in one.members],
        )
        writer.append_store(store_id, feed_pb2.StorePublic(placements=placements))


def note_shown(writer: FeedWriter, domain: str, versions: Iterable[Version]) -> None:
    """Record that these copies passed a challenge: they count from now on."""
    with writer.database.change():
        statement = "DELETE FROM unproven_copies WHERE domain = ? AND feed_id = ? AND version_id IN ({})"
        for store_id, of_store in groupby(versions, lambda version: version[0]):
            writer.database.execute_in(statement, domain, store_id, ids=[id_ for _, id_ in of_store])
        note_change(writer.database)


def note_missed(writer: FeedWriter, domain: str, missed: Iterable[tuple[Version, float]]) -> None:
    """Record that these copies failed a challenge, each at that position. They do not count until they pass one."""
    with writer.database.change():
        writer.database.execute_many(
            "INSERT INTO unproven_copies VALUES (?, ?, ?, ?) ON CONFLICT DO UPDATE SET missed_at = excluded.missed_at",
            [(domain, *version, place) for version, place in missed],
        )
        note_change(writer.database)


def missed_members(writer: FeedWriter, version: Version) -> frozenset[str]:
    """Members that lack bytes of a version although they state that they hold it."""
    domains = writer.database.column(
        "SELECT domain FROM examined_members x WHERE EXISTS (SELECT 1 FROM unproven_copies u WHERE u.domain = x.domain"
        " AND u.feed_id = ? AND u.version_id = ? AND u.missed_at IS NOT NULL)",
        *version,
    )
    return frozenset(domains)


def count_missed(writer: FeedWriter) -> int:
    """How many copies lack bytes although their holders state them."""
    return writer.database.value("SELECT count(missed_at) FROM unproven_copies")


def copies_in_order(writer: FeedWriter, domain: str) -> Iterator[tuple[Version, int]]:
    """(version, plain bytes) of each copy that a member holds of own DataStores. Not for event loops."""
    query = (
        "SELECT version_id, size_bytes FROM copies WHERE feed_id = ? AND domain = ? AND held AND NOT released"
        " AND version_id > ? ORDER BY version_id"
    )
    for store in writer.reader.own_datastores():
        for rows in writer.database.batches(query, store.feed_id, domain, after=(b"",), size=ROWS_AT_ONCE):
            yield from (((store.feed_id, version), size_bytes) for version, size_bytes in rows)
