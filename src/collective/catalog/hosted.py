"""How many bytes members store for others. They are measured on the nodes, since versions of a large file share chunks.

The daily deletion round (transfer/deletion) counts them on this home's nodes, and later arrivals are added. The member
record tells other homes how much space is free.
"""

from collections.abc import Iterable

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import Member
from collective.catalog.queries.reader import Reader

_KEY = "hosted_bytes"
_HELD_BACK_KEY = "held_back_bytes"
_BEGUN = "copy_begun "  # then version and node, in `meta`; the value counts up
BEGUN_KEPT = 256  # unfinished large copies whose node is remembered
STEP = 20  # a member record is republished when its free space is off by one part in so many …
LEAST_STEP = 200  # … or this part of all that is offered, if that is more


def hosted_here(writer: FeedWriter) -> int:
    """Bytes on this home's nodes that others' DataStores need, or may need. Until the first count each version counts
    whole."""
    stated, counted = writer.reader.hosted_bytes(writer.own_domain, arrived=True), counted_here(writer)
    return (stated if counted is None else min(stated, counted)) + (writer.database.meta(_HELD_BACK_KEY) or 0)


def counted_here(writer: FeedWriter) -> int | None:
    """The last count, with what arrived since."""
    return writer.database.meta(_KEY)


def note_counted(writer: FeedWriter, found_bytes: int, before: int | None, held_back_bytes: int = 0) -> None:
    """Record the result of a count that began when `counted_here` was `before`.

    `held_back_bytes`: chunks that are not deleted because manifests of others' DataStores are missing
    (retention/needed_chunks). They count, or an owner could fill the nodes with copies that it never completes.
    """
    arrived_bytes = (counted_here(writer) or 0) - (before or 0)
    writer.database.set_meta(_KEY, found_bytes + arrived_bytes)
    writer.database.set_meta(_HELD_BACK_KEY, held_back_bytes)


def note_arrived(writer: FeedWriter, size_bytes: int) -> None:
    """Add the bytes of newly arrived versions to the count, before they are stated."""
    is_first = not writer.reader.hosted_bytes(writer.own_domain, arrived=True)
    with writer.database.change():
        if is_first:  # nothing else needs to be counted
            writer.database.execute("INSERT OR IGNORE INTO meta VALUES (?, 0)", _KEY)
        writer.database.execute("UPDATE meta SET value = value + ? WHERE key = ?", size_bytes, _KEY)


def note_begun(writer: FeedWriter, version_id: bytes, node: str) -> None:
    """Record the node on which a large copy has begun; the transfer may take days."""
    with writer.database.change():
        last = writer.database.value("SELECT max(value) FROM meta WHERE key GLOB ?", f"{_BEGUN}*") or 0
        writer.database.set_meta(f"{_BEGUN}{version_id.hex()} {node}", last + 1)
        writer.database.trim_meta(_BEGUN, BEGUN_KEPT)


def forget_begun(writer: FeedWriter, version_ids: Iterable[bytes]) -> None:
    """Forget completed copies, so that they do not push a slow one out of the `BEGUN_KEPT` records."""
    for key in (_BEGUN + version_id.hex() for version_id in version_ids):
        writer.database.execute("DELETE FROM meta WHERE key BETWEEN ? AND ?", f"{key} ", f"{key}!")  # at any node


def has_begun(writer: FeedWriter, version_id: bytes, node: str) -> bool:
    """Whether a part of a large copy may be on a node."""
    return writer.database.meta(f"{_BEGUN}{version_id.hex()} {node}") is not None


def free_for_others(reader: Reader, member: Member) -> int:
    """The free space for others at a member: what its member record says, less the copies in transit to it.

    Earlier releases do not report it. Then the versions placed there are subtracted, each in full, as far as this home
    follows their DataStores.
    """
    record, domain = member.record, member.domain
    if record is None:
        return 0
    placed = reader.hosted_bytes(domain)
    if record.HasField("free_bytes"):
        return max(0, record.free_bytes - (placed - reader.hosted_bytes(domain, arrived=True)))
    capacity = sum(node.capacity_bytes for node in record.nodes)
    return max(0, min(record.pledge_bytes - placed, capacity - reader.stored_bytes(domain)))


def offered_by(reader: Reader, member: Member) -> int:
    """An optimistic `free_for_others`: copies in transit may have mostly arrived, and earlier releases do not report
    the size of their own files."""
    record = member.record
    if record is None:
        return 0
    if record.HasField("free_bytes"):
        return record.free_bytes
    capacity = sum(node.capacity_bytes for node in record.nodes)
    return min(capacity, record.pledge_bytes) - reader.hosted_bytes(member.domain)


def free_bytes_to_publish(stated_bytes: int | None, free_bytes: int, offered_bytes: int) -> int:
    """The free bytes to publish in the member record. The published value stays while it is close to the real one and
    not above it. A new one is a little below the real one, but at least half of it, even if far more is offered."""
    step = min(max(free_bytes // STEP, offered_bytes // LEAST_STEP), free_bytes // 2)
    if stated_bytes is not None and stated_bytes <= free_bytes <= stated_bytes + 2 * step:
        return stated_bytes
    return max(0, free_bytes - step)
