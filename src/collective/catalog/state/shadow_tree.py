"""Builds a store's tree anew beside the one that is shown, in small transactions, then shows it instead with one more.

    begun (loose) --slices: a snapshot's blocks, then entries--> whole --shown--> the feed's; the earlier one is loose
    loose, and not being built --deleted, a slice in each transaction--> gone

Readers see the earlier tree until the new one is complete, and a change that a user waits for is committed between two
slices. An interrupted build is deleted; nothing of it counted. A store's tree consists of the rows under one number in
`TREE_TABLES`, including absorbed ids and refused changes.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from collective.catalog.database.connection import Database
from collective.catalog.entries.chain_rules import Feed
from collective.catalog.entries.entry import parse_entry
from collective.catalog.state import stores
from collective.catalog.state.snapshot_blocks import TREE_TABLES, check_tree, load_blocks, read_head
from collective.core.errors import Corrupt, NotFound

BLOCKS_PER_SLICE = 8  # of 1,024 rows: 0.1 s
BYTES_PER_SLICE = 256 * 1024  # of entries: some 3,000 operations, 0.15 s
SWEPT_PER_SLICE = 8192
FIRST_NUMBER = 1 << 32  # far above the ids of feeds, under which their first trees stand


@dataclass(frozen=True)
class BuiltTree:
    """A whole tree that waits to be shown: a feed's as its entries up to `kept_seq` made it, opened to `opened_seq`."""

    tree: int
    kept_seq: int
    opened_seq: int
    dropped_seq: int


def begin(database: Database) -> int:
    """The number of a new tree; it stays loose until it is shown."""
    with database.change():
        highest = database.value(
            "SELECT max((SELECT coalesce(max(tree), 0) FROM feeds), (SELECT coalesce(max(number), 0) FROM loose_trees))"
        )
        number = max(FIRST_NUMBER, int(highest) + 1)
        database.execute("INSERT INTO loose_trees VALUES (?)", number)
    database.unfinished_trees.add(number)
    return number


def load_tree(database: Database, store_id: bytes, base_seq: int, tree: int) -> Iterator[None]:
    """The tree as a snapshot's base left it, from the blocks that are here. Raises: NotFound, Corrupt."""
    query = (
        "SELECT block FROM snapshot_blocks WHERE feed_id = ? AND base_seq = ? AND sealed = 1 AND number >= ?"
        " ORDER BY number LIMIT ?"
    )
    number = 0
    while True:
        with database.change():
            blocks = database.column(query, store_id, base_seq, number, BLOCKS_PER_SLICE)
            if not number:
                if not blocks:
                    raise NotFound("the tree of that snapshot is not here")
                if read_head(blocks[0], store_id, encrypted=True).base.seq != base_seq:
                    raise Corrupt("an encrypted snapshot has another base than the public one")
            load_blocks(database, {"store": tree, "tree": tree}, TREE_TABLES, blocks[0 if number else 1 :])
        number += len(blocks)
        if len(blocks) < BLOCKS_PER_SLICE:
            break
        yield
    yield from check_tree(database, tree)


def tree_up_to(database: Database, feed: Feed, kept_seq: int, tree: int) -> Iterator[None]:
    """The tree as the entries up to `kept_seq` made it, as far as they were opened here."""
    seq = feed.dropped_seq
    if seq and feed.opened_seq:  # else a host, which has no tree
        yield from load_tree(database, feed.feed_id, seq, tree)
    last = min(kept_seq, feed.opened_seq)
    while seq < last:
        with database.change():
            before, seq = seq, open_stored(database, feed, tree, seq, last)
        if seq == before:
            raise Corrupt(f"entries up to {last} of feed {feed.feed_id.hex()[:12]} are missing here")
        yield


def open_stored(database: Database, feed: Feed, tree: int, after_seq: int, last_seq: int) -> int:
    """Apply one slice of a store's entries to a tree, as far as their keys are here; the seq that it has reached.

    Inside a change. Raises: Misconfigured, Corrupt (a damaged entry, which must not be skipped like an invalid one).
    """
    query = "SELECT seq, hash, entry FROM entries WHERE feed = ? AND seq > ? AND seq <= ? ORDER BY seq"
    reached, size_bytes = after_seq, 0
    for seq, hash_, raw in database.connection().execute(query, (feed.id, after_seq, last_seq)):
        if (entry := parse_entry(raw)).hash != hash_:
            raise database.damaged(f"entry {seq} of feed {feed.feed_id.hex()[:12]} has a broken hash")
        if not stores.open_entry(database, tree, entry):
            break
        reached, size_bytes = seq, size_bytes + len(raw)
        if size_bytes >= BYTES_PER_SLICE:
            break
    return reached


def show(database: Database, feed: int, tree: int, opened_seq: int) -> None:
    """Let a feed show this tree of its entries up to `opened_seq`; the one it showed is loose. Inside a change."""
    earlier = database.value("SELECT tree FROM feeds WHERE id = ?", feed)
    database.execute("UPDATE feeds SET tree = ?, opened_seq = ? WHERE id = ?", tree, opened_seq, feed)
    database.execute("DELETE FROM loose_trees WHERE number = ?", tree)
    if earlier != tree:
        database.execute("INSERT INTO loose_trees VALUES (?)", earlier)
        database.move_marks(earlier, tree)
    # queued changes that a snapshot has absorbed: their entries never come
    if database.execute(
        "DELETE FROM staged WHERE feed_id = (SELECT feed_id FROM feeds WHERE id = ?) AND EXISTS"
        " (SELECT 1 FROM absorbed a WHERE (a.writer, a.random, a.tree) = (staged.writer, staged.random, ?))",
        feed,
        tree,
    ):
        database.increment("staged")
    database.unfinished_trees.discard(tree)
    stores.note_joined(database)


def forget(database: Database, tree: int) -> None:
    """Clear a tree of which nothing stays, at once. Inside a change."""
    for table in TREE_TABLES:
        database.execute(f"DELETE FROM {table.table} WHERE {table.whose} = ?", tree)


def sweep(database: Database) -> bool:
    """Remove a slice of the trees that nothing shows; whether there may be more."""
    with database.change():
        for tree in database.column("SELECT number FROM loose_trees"):
            if tree in database.unfinished_trees:
                continue
            for table in TREE_TABLES:
                key = ", ".join([table.whose, *table.primary])
                count = database.execute(
                    f"DELETE FROM {table.table} WHERE ({key}) IN"
                    f" (SELECT {key} FROM {table.table} WHERE {table.whose} = ? LIMIT ?)",
                    tree,
                    SWEPT_PER_SLICE,
                )
                if count:
                    return True
            database.execute("DELETE FROM loose_trees WHERE number = ?", tree)
            return True
    return False
