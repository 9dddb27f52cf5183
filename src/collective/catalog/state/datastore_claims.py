"""Which DataStore came first at this home, by its id and by its path. Stored, since no timestamp of an owner proves it.

    id      belongs to the member that used it first here. An id derived from its owner's member feed
            (`DataStoreDefinition.id_salt`) is that member's at every home, whichever member used it first
    path    belongs to the DataStore that came first with it; this home's own come before all others

The rows outlive the definitions: entries that are rolled back and return find their place.
"""

from collective.catalog.database.connection import Database
from collective.catalog.entries.entry import store_feed_id
from collective.catalog.state import shadow_tree
from collective.catalog.state.stores import forget_public, note_joined
from collective.catalog.state.validation import check_definition
from collective.core.errors import Refused
from collective.wire import feed_pb2

OWN_SINCE = -(1 << 62)  # this home's own count up from here, all others from 0
TAKEN = "another member used that DataStore's id first"


def claim(database: Database, domain: str, definition: feed_pb2.DataStoreDefinition, own: str) -> str:
    """Note a definition of `domain`; "" or why its id is not that member's. `own` is this home's domain."""
    proven = _is_proven(database, domain, definition)
    existing = database.row("SELECT owner, path, proven FROM datastore_claims WHERE feed_id = ?", definition.feed_id)
    if existing is None and domain != own and _is_missing_own_feed(database, definition.feed_id):
        return TAKEN
    if existing is not None and existing[0] != domain:
        if existing[2] or not proven:
            return TAKEN
        _forget(database, definition.feed_id)
    elif existing is not None and existing[1] == definition.path:
        return ""
    before_others = domain == own
    newest = database.value("SELECT max(since) FROM datastore_claims WHERE (since < 0) = ?", before_others)
    since = (OWN_SINCE if before_others else 0) if newest is None else newest + 1
    values = definition.feed_id, domain, definition.path, since, proven
    database.execute("INSERT OR REPLACE INTO datastore_claims VALUES (?, ?, ?, ?, ?)", *values)
    return ""


def forget_unusable(database: Database, own: str) -> None:
    """Clear DataStores of others that an earlier version took unchecked and this one would skip; in a transaction."""
    rows = database.rows("SELECT feed_id, definition FROM datastores WHERE owner <> ?", own)
    for feed_id, definition in rows:
        try:
            check_definition(database.decode(feed_pb2.DataStoreDefinition, definition))
        except Refused:
            _forget(database, feed_id)
            note_joined(database)


def _is_proven(database: Database, domain: str, definition: feed_pb2.DataStoreDefinition) -> bool:
    """Whether the DataStore's id derives from the member feed of `domain`."""
    feed_id = database.value("SELECT feed_id FROM members WHERE domain = ?", domain)
    return bool(feed_id and definition.id_salt) and store_feed_id(feed_id, definition.id_salt) == definition.feed_id


def _is_missing_own_feed(database: Database, feed_id: bytes) -> bool:
    """Whether the head files show that this home wrote the feed, while the database lacks its entries."""
    return database.has("SELECT 1 FROM doubts WHERE feed_id = ?", feed_id) or is_given_up(database, feed_id)


def is_given_up(database: Database, feed_id: bytes) -> bool:
    """Whether a recovery ended without this own DataStore (`recovery/lost_entries`), and it has not returned since."""
    query = "SELECT 1 FROM meta WHERE key GLOB ? AND NOT EXISTS (SELECT 1 FROM datastores WHERE feed_id = ?)"
    return database.has(query, f"lost_entry {feed_id.hex()} *", feed_id)


def _forget(database: Database, feed_id: bytes) -> None:
    """Clear what a member defined and wrote under an id that is not its own, or no DataStore's."""
    for table in ("datastores", "wraps", "snapshot_blocks", "forks"):
        database.execute(f"DELETE FROM {table} WHERE feed_id = ?", feed_id)
    feed = database.row("SELECT id, tree FROM feeds WHERE feed_id = ?", feed_id)
    if feed is not None:
        shadow_tree.forget(database, feed[1])
        forget_public(database, feed[0], feed_id)
        database.execute("DELETE FROM entries WHERE feed = ?", feed[0])
        database.execute("DELETE FROM feeds WHERE id = ?", feed[0])
