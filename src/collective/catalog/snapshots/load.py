"""Start a store feed from a snapshot: the tables are what its base left, and the entries after it follow."""

from collections.abc import Iterator

from collective.catalog.entries.chain_rules import Feed, FeedState
from collective.catalog.entries.entry import parse_entry
from collective.catalog.feeds.forks import end_fork, is_collecting, note_queue_base
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.state import shadow_tree
from collective.catalog.state.epochs import epochs_of, keep_abandoned
from collective.catalog.state.snapshot_blocks import load_public, stored_head
from collective.catalog.state.stores import add_feed, advance_lamport_clock, note_change, set_head, stored_entries
from collective.core.errors import Conflict, Corrupt
from collective.wire import feed_pb2


def can_start_from(writer: FeedWriter, store_id: bytes, base: feed_pb2.Position) -> bool:
    """Whether the feed here ends before a snapshot's base; a longer chain of an older epoch does too. A branch of a
    fork yields to a snapshot, since the entries of the other branch are gone."""
    if (feed := writer.reader.feed(store_id)) is None:
        return True
    is_behind = is_collecting(writer, feed) or not writer.reader.has_reached(store_id, base)
    return feed.dropped_seq < base.seq and is_behind


def start_from(
    writer: FeedWriter, store_id: bytes, owner: str, base_seq: int, *, with_encrypted: bool
) -> Iterator[None]:
    """Make the feed here what its entries up to the base made, from the blocks that were kept; then entries follow.

    One slice at each step, each a change of its own; what shows changes at the last. What is here of the feed must end
    before the base; entries off its chain are kept as abandoned.
    Raises: NotFound, Corrupt, Conflict (the feed here is past the base already).
    """
    tree = shadow_tree.begin(writer.database)
    try:
        if with_encrypted:
            yield from shadow_tree.load_tree(writer.database, store_id, base_seq, tree)
            yield
        with writer.database.change():
            _start(writer, store_id, owner, base_seq, tree, base_seq if with_encrypted else 0)
    finally:
        writer.database.unfinished_trees.discard(tree)


def _start(writer: FeedWriter, store_id: bytes, owner: str, base_seq: int, tree: int, opened_seq: int) -> None:
    database = writer.database
    feed = writer.reader.feed(store_id)
    head = stored_head(database, store_id, base_seq)
    if head.base.seq != base_seq:
        raise Corrupt("a snapshot has another base than the entry that names it")
    if not can_start_from(writer, store_id, head.base):
        raise Conflict("the feed is past that snapshot already")
    number = feed.id if feed else add_feed(database, store_id, "store", owner, tree)
    set_head(database, number, FeedState.at_base(head))
    database.execute("UPDATE feeds SET dropped_seq = ? WHERE id = ?", base_seq, number)
    load_public(writer.reader, number, store_id, base_seq)
    shadow_tree.show(database, number, tree, opened_seq)
    on_chain = {epoch.id: epoch.last_seq for epoch in epochs_of(writer.reader, store_id)}
    for entry in stored_entries(database, number):
        if entry.header.seq > on_chain.get(entry.header.epoch_id, 0):
            keep_abandoned(database, entry)
    if feed is not None and (feed.forked or opened_seq or owner == writer.own_domain):
        _keep_other_branch(writer, feed)
    database.execute("DELETE FROM entries WHERE feed = ?", number)
    end_fork(writer, store_id)
    advance_lamport_clock(database, head.base_lamport)
    note_change(database)


def _keep_other_branch(writer: FeedWriter, feed: Feed) -> None:
    """Keep the last entries as abandoned if the snapshot lacks their operations, or may: it has no hashes that would
    show a fork. An operation of another member says little, since both branches can have it."""
    first = None
    with writer.database.each("SELECT entry FROM entries WHERE feed = ? ORDER BY seq DESC", feed.id) as rows:
        for entry in (parse_entry(raw) for (raw,) in rows):
            encrypted = writer.reader.decrypted(entry)
            ids = [one.id for one in encrypted.operations if one.id.random] if encrypted else []
            if encrypted is None or not all(map(writer.reader.is_applied, ids)):
                first = entry.header.seq
            elif any(one.writer == feed.owner for one in ids):
                break
    if first is None:
        return
    for entry in stored_entries(writer.database, feed.id, first - 1):
        keep_abandoned(writer.database, entry)
    if feed.owner == writer.own_domain:
        note_queue_base(writer.database, feed)


def open_base(writer: FeedWriter, store_id: bytes) -> Iterator[None]:
    """Load the tree of a feed that started from a snapshot without one, now that its blocks are here, in slices.

    Nothing happens when it is there already. Entries after it are opened next. Raises: NotFound, Corrupt.
    """
    feed = writer.reader.feed(store_id)
    if feed is None or feed.opened_seq >= feed.dropped_seq:
        return
    tree = shadow_tree.begin(writer.database)
    try:
        yield from shadow_tree.load_tree(writer.database, store_id, feed.dropped_seq, tree)
        yield
        with writer.database.change():
            if writer.reader.feed(store_id) is None:
                return  # un-applied meanwhile
            shadow_tree.show(writer.database, feed.id, tree, feed.dropped_seq)
            note_change(writer.database)
    finally:
        writer.database.unfinished_trees.discard(tree)
