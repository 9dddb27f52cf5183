"""When a snapshot stands in for entries: to whom it is offered, what an offer says, and when entries may be deleted.

An offer is the signed entry that points to the snapshot. It lays out both versions, so their bytes can be verified
wherever they come from.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from collective.catalog.entries.entry import ParsedEntry, parse_entry, parse_store_public
from collective.catalog.feeds.contacts import never_connected
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.queries.reader import Reader
from collective.catalog.snapshots.load import can_start_from
from collective.catalog.state.epochs import meeting_seq
from collective.catalog.state.stores import SNAPSHOT_COPIES
from collective.core.errors import Corrupt
from collective.wire import feed_pb2

WORTH_ENTRIES = 1000  # behind by less, entries are as quick


@dataclass(frozen=True)
class Offer:
    """A snapshot of a store feed to start from. `key_name` is the DataStore key of the encrypted version."""

    store_id: bytes
    owner: str
    base: feed_pb2.Position
    public: feed_pb2.Layout
    encrypted: feed_pb2.Layout
    key_name: bytes


def offer_for(
    writer: FeedWriter, feed_id: bytes, theirs: feed_pb2.Position | None, *, entries_wanted: bool = False
) -> bytes | None:
    """The entry to send to a member with that head instead of entries, None when entries will do.

    `entries_wanted`: only when the entries they lack are dropped here. The same holds for a snapshot without a copy:
    a member that starts from it cannot give the feed back to its owner.
    """
    rows = writer.database.rows(
        "SELECT f.dropped_seq, s.base_seq, e.entry, s.public_version, s.sealed_version FROM feeds f"
        " JOIN snapshots s ON s.feed = f.id JOIN entries e ON e.feed = s.feed AND e.seq = s.seq"
        " WHERE f.feed_id = ? AND s.base_seq >= f.dropped_seq ORDER BY s.base_seq DESC",
        feed_id,
    )
    if not rows:
        return None
    hosts = snapshot_hosts(writer.reader, feed_id)
    whole = [row for row in rows if all(writer.reader.holders(feed_id, version) for version in row[3:])] or rows
    dropped, base, entry, *_ = next((row for row in whole if hosts.get(row[1])), whole[0])
    start = meeting_seq(writer.reader, feed_id, theirs)
    if start >= base or (start >= dropped and (entries_wanted or not hosts.get(base) or base - start < WORTH_ENTRIES)):
        return None
    return entry


def snapshot_hosts(reader: Reader, store_id: bytes) -> dict[int, set[str]]:
    """By base, oldest first: the members besides the owner that hold a snapshot, in the version that fewer hold."""
    rows = reader.database.rows(
        "SELECT s.base_seq, f.owner, s.public_version, s.sealed_version FROM snapshots s JOIN feeds f ON f.id = s.feed"
        " WHERE f.feed_id = ? ORDER BY s.base_seq",
        store_id,
    )
    return {
        base: min(({*reader.holders(store_id, version)} - {owner} for version in versions), key=len)
        for base, owner, *versions in rows
    }


def base_hosts(reader: Reader, store_id: bytes) -> set[str] | None:
    """The members besides the owner that hold a snapshot for the entries dropped here; None while none are dropped."""
    feed = reader.feed(store_id)
    if feed is None or not feed.dropped_seq:
        return None
    return {
        one for base, hosts in snapshot_hosts(reader, store_id).items() if base >= feed.dropped_seq for one in hosts
    }


def offer_in(writer: FeedWriter, raw: bytes) -> Offer | None:
    """What a verified entry offers, None when the feed here is past it or it points to nothing.

    Raises: Corrupt, NotFound (its writer is not known yet).
    """
    entry = parse_entry(raw)
    kind, owner = writer.applier.verify(entry)
    if kind != "store":
        raise Corrupt("a snapshot was offered of a feed that has none")
    offer = next(_offers(entry, owner), None)
    return offer if offer is not None and can_start_from(writer, offer.store_id, offer.base) else None


def _offers(entry: ParsedEntry, owner: str) -> Iterator[Offer]:
    """The snapshots that an entry points to and lays out."""
    public = parse_store_public(entry.public_part)
    layouts = {layout.version_id: layout for layout in public.layouts}
    for pointer in public.snapshots:
        if pointer.public_version in layouts and pointer.sealed_version in layouts:
            parts = layouts[pointer.public_version], layouts[pointer.sealed_version]
            yield Offer(entry.header.feed_id, owner, pointer.base, *parts, entry.header.key_name)


def unopened_offers(writer: FeedWriter, now: float) -> list[Offer]:
    """For each feed that started from a snapshot without its tree, the oldest one that can give it: not released, not
    before that one, and readable here now."""
    rows = writer.database.rows(
        "SELECT e.entry, f.owner, min(s.base_seq) FROM feeds f"
        " JOIN snapshots s ON s.feed = f.id AND s.base_seq >= f.dropped_seq"
        " JOIN entries e ON e.feed = f.id AND e.seq = s.seq WHERE f.opened_seq < f.dropped_seq GROUP BY f.id"
    )
    return [
        offer for raw, owner, base in rows if (offer := _stored(raw, owner, base)) and is_readable(writer, offer, now)
    ]


def is_readable(writer: FeedWriter, offer: Offer, now: float) -> bool:
    """Whether this home can fetch and decrypt the encrypted version."""
    return writer.reader.store_key(offer.key_name) is not None and writer.reader.may_read_here(offer.store_id, now)


def _stored(raw: bytes, owner: str, base_seq: int) -> Offer | None:
    return next((offer for offer in _offers(parse_entry(raw), owner) if offer.base.seq == base_seq), None)


def droppable(writer: FeedWriter, now: float) -> list[Offer]:
    """Snapshots whose older entries may go here: both versions held at the copy target, every follower past the base.

    The newest of each feed. Whether the blocks are here is another question (`truncate.drop_entries`).
    """
    rows = writer.database.rows(
        "SELECT f.feed_id, f.owner, f.opened_seq, s.base_seq, e.entry FROM snapshots s JOIN feeds f ON f.id = s.feed"
        " JOIN entries e ON e.feed = s.feed AND e.seq = s.seq WHERE s.base_seq > f.dropped_seq AND NOT f.forked"
        " ORDER BY f.id, s.base_seq DESC"
    )
    known = {store.feed_id for store in writer.reader.datastores()}
    found: dict[bytes, Offer] = {}
    for store_id, owner, opened, base, raw in rows:
        if store_id in found or store_id not in known or writer.is_unverified(store_id):
            continue
        offer = _stored(raw, owner, base)
        if offer is None or (opened and not is_readable(writer, offer, now)):
            continue  # a former reader could not rebuild its tree in a rollback
        if _is_held(writer, offer) and _all_past(writer, offer, now):
            found[store_id] = offer
    return list(found.values())


def _is_held(writer: FeedWriter, offer: Offer) -> bool:
    wanted = max(writer.reader.store(offer.store_id).replicas, SNAPSHOT_COPIES)
    target = min(wanted, len(writer.reader.active_members()))
    return all(
        len(writer.reader.holders(offer.store_id, layout.version_id)) >= target
        for layout in (offer.public, offer.encrypted)
    )


def _all_past(writer: FeedWriter, offer: Offer, now: float) -> bool:
    """Whether every other unremoved follower reported a head past the base."""
    store = writer.reader.store(offer.store_id)
    silent = never_connected(writer)  # they start from the snapshot
    return all(
        writer.member_responses.heads.get((domain, offer.store_id), 0) >= offer.base.seq
        for domain in writer.reader.active_members().keys() - silent - {writer.own_domain}
        if writer.reader.may_follow(domain, store, now)
    )
