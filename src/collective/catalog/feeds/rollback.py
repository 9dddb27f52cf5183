"""Rolls a feed back to an earlier entry, as if the later ones had never arrived.

All tables that derive from that feed are rebuilt from its entries, in the transaction that takes the later ones away.
The result equals a complete rebuild (tested). A store's tree may be rebuilt before, beside the one that is shown
(`go_back`): then that transaction is short. The entries are kept, as evidence and for their owner.
"""

from collections.abc import Iterator

from collective.catalog.database.connection import Database
from collective.catalog.entries.chain_rules import Feed, FeedState
from collective.catalog.feeds.applier import EntryApplier
from collective.catalog.state import shadow_tree, stores
from collective.catalog.state.epochs import keep_abandoned
from collective.catalog.state.snapshot_blocks import load_public, stored_head
from collective.core.errors import Conflict


def go_back(applier: EntryApplier, feed_id: bytes, kept_seq: int) -> Iterator[None]:
    """Build a store's tree as it was at its entry `kept_seq`, for `roll_back` to show; one slice at each step."""
    feed = applier.reader.feed(feed_id)
    if feed is None or feed.kind != "store" or not feed.dropped_seq <= kept_seq < feed.head.seq:
        return
    tree = shadow_tree.begin(applier.database)
    try:
        yield from shadow_tree.tree_up_to(applier.database, feed, kept_seq, tree)
    except BaseException:
        applier.database.unfinished_trees.discard(tree)
        raise
    earlier = applier.built_trees.get(feed_id)
    if earlier is not None:
        applier.database.unfinished_trees.discard(earlier.tree)
    opened = min(kept_seq, feed.opened_seq)
    applier.built_trees[feed_id] = shadow_tree.BuiltTree(tree, kept_seq, opened, feed.dropped_seq)


def roll_back(applier: EntryApplier, feed: Feed, kept_seq: int) -> int:
    """Roll a feed back to its entry `kept_seq` (0: to nothing); returns how many entries were rolled back. Inside a
    change.

    Raises: Conflict when the entry lies before a snapshot's base here: those entries are no longer known one by one.
    """
    if kept_seq < feed.dropped_seq:
        raise Conflict(
            f"feed {feed.feed_id.hex()[:12]} would go back to entry {kept_seq}, before the snapshot at"
            f" {feed.dropped_seq} that stands for its entries here",
            "its owner started from a copy that is too old; the newest copy of its database mends it",
        )
    database = applier.database
    for entry in stores.stored_entries(database, feed.id, kept_seq):
        keep_abandoned(database, entry)
    count = database.execute("DELETE FROM entries WHERE feed = ? AND seq > ?", feed.id, kept_seq)
    _forget(database, feed)
    if kept_seq:
        if feed.kind == "store":
            _show_earlier(applier, feed, kept_seq)
        _rebuild(applier, feed)
    else:
        shadow_tree.forget(database, feed.tree)
        database.execute("DELETE FROM feeds WHERE id = ?", feed.id)
    stores.note_change(database)
    stores.note_joined(database)
    return count


def _forget(database: Database, feed: Feed) -> None:
    """Delete everything that derives from this feed alone."""
    if feed.kind == "store":
        stores.forget_public(database, feed.id, feed.feed_id)
        database.execute("UPDATE holdings SET seq = head_seq WHERE feed_id = ?", feed.feed_id)
        # another branch may use the numbers of these copies for other files
        database.execute("DELETE FROM inode_detours WHERE feed_id = ? AND writer NOT LIKE 'branch %'", feed.feed_id)
        return
    shadow_tree.forget(database, feed.tree)
    database.execute("DELETE FROM epochs WHERE feed = ?", feed.id)
    if feed.kind == "root":
        database.execute("DELETE FROM members")
        database.execute("DELETE FROM redemptions")
        return
    owned = "feed_id IN (SELECT feed_id FROM datastores WHERE owner = ?)"
    database.execute(f"DELETE FROM wraps WHERE {owned}", feed.owner)
    for table in ("datastores", "grants", "invites", "invite_grants"):
        database.execute(f"DELETE FROM {table} WHERE owner = ?", feed.owner)
    by_domain = ("revocations", "signing_keys", "cards", "stated_copies", "holdings", "key_backups", "recovery_notices")
    for table in by_domain:
        database.execute(f"DELETE FROM {table} WHERE domain = ?", feed.owner)


def is_built(applier: EntryApplier, feed: Feed, kept_seq: int) -> bool:
    """Whether a store's tree at that entry was built and can be shown."""
    made = applier.built_trees.get(feed.feed_id)
    wanted = (kept_seq, min(kept_seq, feed.opened_seq), feed.dropped_seq)
    return made is not None and (made.kept_seq, made.opened_seq, made.dropped_seq) == wanted


def _show_earlier(applier: EntryApplier, feed: Feed, kept_seq: int) -> None:
    if not is_built(applier, feed, kept_seq):
        for _ in go_back(applier, feed.feed_id, kept_seq):
            continue
    made = applier.built_trees.pop(feed.feed_id)
    shadow_tree.show(applier.database, feed.id, made.tree, made.opened_seq)


def _rebuild(applier: EntryApplier, feed: Feed) -> None:
    """Load the snapshot if entries were deleted, then apply the remaining entries one by one. Of a store only their
    public parts: its tree exists already."""
    database, head = applier.database, FeedState()
    if feed.dropped_seq:
        load_public(applier.reader, feed.id, feed.feed_id, feed.dropped_seq)
        head = FeedState.at_base(stored_head(database, feed.feed_id, feed.dropped_seq))
    for entry in stores.stored_entries(database, feed.id, feed.dropped_seq):
        head = FeedState.after(entry)
        applier.change_tables(entry, feed.kind, feed.owner, feed.id)
    stores.set_head(database, feed.id, head)
