"""A snapshot of a store feed, made by its owner so that others can start from it instead of from entry 1.

due --blocks written--> stored here --laid out as two versions--> an entry of the feed refers to them
"""

import sqlite3
from contextlib import closing

from blake3 import blake3

from collective.catalog.database.connection import database_error, open_for_reading
from collective.catalog.database.damage import recorded_damage
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.snapshots.kept import Snapshot, kept_snapshots
from collective.catalog.snapshots.truncate import SWEPT_PER_SLICE
from collective.catalog.state.integrity import check_before_snapshot
from collective.catalog.state.snapshot_blocks import FORMAT, PUBLIC_TABLES, TREE_TABLES, blocks_of, keep_blocks
from collective.core.errors import NotFound
from collective.wire import feed_pb2

_PUBLIC_KEY_CONTEXT = "collective 2026 public snapshot key 1"


def public_snapshot_key(feed_id: bytes) -> bytes:
    """What the public version's key pages are encrypted under: no secret from the followers of the feed."""
    return blake3(feed_id, derive_key_context=_PUBLIC_KEY_CONTEXT).digest()


def due_for_snapshot(writer: FeedWriter, every: int) -> list[bytes]:
    """Own stores whose tree is all here, and that have a lost snapshot, or whose newest lies `every` entries back."""
    rows = writer.database.rows(
        "SELECT f.feed_id, f.seq FROM feeds f JOIN members m ON m.domain = f.owner AND NOT m.removed"
        " WHERE f.kind = 'store' AND f.owner = ? AND f.opened_seq = f.seq",
        writer.own_domain,
    )
    due = (feed for feed, seq in rows if _is_due(kept_snapshots(writer.reader, feed), seq, every))
    return [feed for feed in due if not writer.is_unverified(feed)]


def _is_due(kept: list[Snapshot], head_seq: int, every: int) -> bool:
    if not kept:
        return head_seq >= every
    older, newest = kept[0], kept[-1]
    awaits_copy = older.is_hosted and not newest.is_hosted  # a further one would release it before it is copied
    is_lost = not (older.copies and newest.copies)  # without its list of chunks, either one stops all deletion
    return is_lost or (head_seq - newest.base_seq >= every and not awaits_copy)


def fold(writer: FeedWriter, store_id: bytes) -> feed_pb2.Position:
    """Write the blocks of both parts at the head as it is now; the base. Others may append meanwhile.

    Raises: NotFound; Misconfigured if the database is damaged: homes that start from the snapshot would inherit that.
    """
    if (damage := recorded_damage(writer.database.path)) is not None:
        raise damage
    writer.reader.check_head(store_id)
    _delete_unused_blocks(writer, store_id)
    try:
        return _write_blocks(writer, store_id)
    except sqlite3.Error as error:
        raise database_error(error, writer.database.path) from error


def _write_blocks(writer: FeedWriter, store_id: bytes) -> feed_pb2.Position:
    with closing(open_for_reading(writer.database.path)) as reading:
        reading.execute("BEGIN")
        row = reading.execute(
            "SELECT id, tree, epoch_number, epoch_id, seq, hash, lamport FROM feeds"
            " WHERE feed_id = ? AND opened_seq = seq",
            (store_id,),
        ).fetchone()
        if row is None:
            raise NotFound("that DataStore's tree is not all here")
        number, tree, epoch, epoch_id, seq, hash_, lamport = row
        check_before_snapshot(writer.database, reading, store_id, tree)
        keys = {"feed": number, "feed_id": store_id, "store": tree, "tree": tree}
        base = feed_pb2.Position(epoch_number=epoch, epoch_id=epoch_id, seq=seq, hash=hash_)
        head = feed_pb2.SnapshotHead(format=FORMAT, feed_id=store_id, base=base, base_lamport=lamport)
        for encrypted, tables in ((False, PUBLIC_TABLES), (True, TREE_TABLES)):
            head.sealed = encrypted
            keep_blocks(writer.database, store_id, seq, blocks_of(reading, keys, tables, head), encrypted=encrypted)
        return base


def _delete_unused_blocks(writer: FeedWriter, store_id: bytes) -> None:
    """Delete the blocks of failed attempts and of released snapshots, in batches; except those that replace dropped
    entries."""
    while writer.database.execute(
        "DELETE FROM snapshot_blocks WHERE rowid IN (SELECT b.rowid FROM feeds f JOIN snapshot_blocks b USING (feed_id)"
        " WHERE f.feed_id = ? AND b.base_seq <> f.dropped_seq"
        " AND b.base_seq NOT IN (SELECT base_seq FROM snapshots WHERE feed = f.id) LIMIT ?)",
        store_id,
        SWEPT_PER_SLICE,
    ):
        continue


def point_to(
    writer: FeedWriter, store_id: bytes, base: feed_pb2.Position, public: feed_pb2.Layout, encrypted: feed_pb2.Layout
) -> None:
    """Append the entry that points to a new snapshot and has both layouts. It releases the earlier snapshots except the
    best, and that one too if it is lost."""
    pointer = feed_pb2.SnapshotPointer(base=base, public_version=public.version_id, sealed_version=encrypted.version_id)
    with writer.database.change():
        earlier = sorted(kept_snapshots(writer.reader, store_id), key=Snapshot.rank)
        gone = [one for one in earlier if one is not earlier[-1] or not one.copies]
        writer.append_store(
            store_id,
            feed_pb2.StorePublic(
                layouts=[public, encrypted],
                releases=[feed_pb2.Release(version_id=version) for one in gone for version in one.holders],
                snapshots=[pointer],
            ),
        )
