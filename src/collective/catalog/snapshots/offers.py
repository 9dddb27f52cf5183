"""When a snapshot stands in for entries: to whom it is offered, what an offer says, and when entries may be deleted.

An offer is the signed entry that points to the snapshot. It has the layouts of both versions, so their bytes can be
verified wherever they come from.
"""

from dataclasses import dataclass

from collective.catalog.entries.entry import MAX_SEQ, ParsedEntry, parse_entry, parse_store_public
from collective.catalog.feeds.contacts import never_connected
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.snapshots.kept import Snapshot, kept_snapshots
from collective.catalog.snapshots.load import can_start_from
from collective.catalog.state.epochs import meeting_seq
from collective.catalog.state.stores import SNAPSHOT_COPIES
from collective.core.errors import Corrupt
from collective.wire import feed_pb2

WORTH_ENTRIES = 1000  # behind by less, entries are as quick


@dataclass(frozen=True)
class OfferedSnapshot:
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
    feed = writer.reader.feed(feed_id)
    if feed is None or not (kept := kept_snapshots(writer.reader, feed_id, feed.dropped_seq)):
        return None
    best, start = max(kept, key=Snapshot.rank), meeting_seq(writer.reader, feed_id, theirs)
    is_quicker = best.is_hosted and best.base_seq - start >= WORTH_ENTRIES
    return best.entry if start < feed.dropped_seq or (is_quicker and not entries_wanted) else None


def offer_in(writer: FeedWriter, raw: bytes) -> OfferedSnapshot | None:
    """What a verified entry offers, None when the feed here is past it or it points to nothing.

    Raises: Corrupt, NotFound (its writer is not known yet).
    """
    entry = parse_entry(raw)
    kind, owner = writer.applier.verify(entry)
    if kind != "store":
        raise Corrupt("a snapshot was offered of a feed that has none")
    offer = _offer(entry, owner)
    if offer is not None and max(offer.base.epoch_number, offer.base.seq) > MAX_SEQ:
        raise Corrupt("a snapshot begins where no feed can be")
    return offer if offer is not None and can_start_from(writer, offer.store_id, offer.base) else None


def _offer(entry: ParsedEntry, owner: str, base_seq: int | None = None) -> OfferedSnapshot | None:
    """The first snapshot that an entry points to and lays out, or the one with that base."""
    public = parse_store_public(entry.public_part)
    layouts = {layout.version_id: layout for layout in public.layouts}
    for pointer in public.snapshots:
        if base_seq in (None, pointer.base.seq) and {pointer.public_version, pointer.sealed_version} <= layouts.keys():
            parts = layouts[pointer.public_version], layouts[pointer.sealed_version]
            return OfferedSnapshot(entry.header.feed_id, owner, pointer.base, *parts, entry.header.key_name)
    return None


def unopened_offers(writer: FeedWriter, now: float) -> list[OfferedSnapshot]:
    """For each feed that started from a snapshot without its tree, the oldest kept snapshot from that base on, if it is
    readable here now."""
    rows = writer.database.rows(
        "SELECT e.entry, f.owner, min(s.base_seq) FROM feeds f"
        " JOIN snapshots s ON s.feed = f.id AND s.base_seq >= f.dropped_seq"
        " JOIN entries e ON e.feed = f.id AND e.seq = s.seq WHERE f.opened_seq < f.dropped_seq GROUP BY f.id"
    )
    offers = (_offer(parse_entry(raw), owner, base) for raw, owner, base in rows)
    return [offer for offer in offers if offer and is_readable(writer, offer, now)]


def is_readable(writer: FeedWriter, offer: OfferedSnapshot, now: float) -> bool:
    """Whether this home can fetch and decrypt the encrypted version."""
    return writer.reader.store_key(offer.key_name) is not None and writer.reader.may_read_here(offer.store_id, now)


def droppable(writer: FeedWriter, now: float, *, at_hosts: bool = False) -> list[OfferedSnapshot]:
    """Snapshots whose older entries may go here: both versions held at the copy target, every follower past the base.

    The newest of each feed. Whether the blocks are here is another question (`truncate.drop_entries`). Only entries
    record renames and removed hard links, so a home that reads the DataStore delays the newest snapshot for the
    DataStore's retention time. `at_hosts`: without that delay, as at homes that cannot read it.
    """
    reader, found = writer.reader, dict[bytes, OfferedSnapshot]()
    query = "SELECT DISTINCT f.feed_id FROM snapshots s JOIN feeds f ON f.id = s.feed WHERE s.base_seq > f.dropped_seq"
    for store in filter(None, map(reader.find_store, writer.database.column(query))):
        feed = reader.feed(store.feed_id)
        if feed is None or feed.forked or writer.is_unverified(store.feed_id):
            continue
        snapshots = kept_snapshots(reader, store.feed_id, feed.dropped_seq + 1)
        if feed.opened_seq and not at_hosts and snapshots and (last := snapshots[-1].entry):
            made_at = parse_entry(last).header.wall_milliseconds / 1000
            if store.limits.keep_seconds and now < made_at + store.limits.keep_seconds:
                snapshots.pop()
        for snapshot in snapshots:
            offer = _offer(parse_entry(snapshot.entry), snapshot.owner, snapshot.base_seq) if snapshot.entry else None
            if offer is None or (feed.opened_seq and not is_readable(writer, offer, now)):
                continue  # a former reader could not rebuild its tree in a rollback
            target = min(max(store.replicas, SNAPSHOT_COPIES), len(reader.active_members()))
            if snapshot.copies >= target and _all_past(writer, offer, now):
                found[store.feed_id] = offer
    return list(found.values())


def _all_past(writer: FeedWriter, offer: OfferedSnapshot, now: float) -> bool:
    """Whether every other unremoved follower reported a head past the base."""
    store = writer.reader.store(offer.store_id)
    silent = never_connected(writer)  # they start from the snapshot
    return all(
        writer.member_responses.heads.get((domain, offer.store_id), 0) >= offer.base.seq
        for domain in writer.reader.active_members().keys() - silent - {writer.own_domain}
        if writer.reader.may_follow(domain, store, now)
    )
