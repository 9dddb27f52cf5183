"""What a store entry changes: layouts and placements from its public part, the tree from its encrypted part."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial

from collective.catalog.database.connection import Database
from collective.catalog.entries.chain_rules import FeedState
from collective.catalog.entries.entry import ParsedEntry, decrypt_part, epoch_start_of, parse_entry
from collective.catalog.permissions import path_covers
from collective.catalog.queries.reader import read_key
from collective.catalog.state.attempts import attempt
from collective.catalog.state.conflict_records import record_queued_conflicts
from collective.catalog.state.validation import check_layout
from collective.catalog.tree.inode_tables import InodeTables, make_root
from collective.catalog.tree.operations import MAX_NUMBER, ROOT_NUMBER
from collective.core.errors import Misconfigured, Refused
from collective.wire import feed_pb2

APPLIED_BEFORE = "applied before"
SNAPSHOTS_KEPT = 2  # the newest, and one to recover from until that is copied
SNAPSHOT_COPIES = 2  # at least: without its snapshot a feed cannot be recovered
MAX_LAMPORT_LEAP = 1 << 32  # more entries than any federation writes; so no member drives the clock to its end
NUMBER_GAP = 1 << 24  # above what a lost tail has usually given out; 65,536 such gaps fit
_ABSORB = "INSERT OR IGNORE INTO absorbed VALUES (?, ?, ?, ?)"


def add_feed(database: Database, feed_id: bytes, kind: str, owner: str, tree: int | None = None) -> int:
    """Make the row of a feed, to be given its head in the same transaction; its number. That is its tree's too, unless
    one was built for it."""
    number = database.value(
        "INSERT INTO feeds (feed_id, kind, owner, epoch_number, epoch_id, seq, hash, lamport, opened_seq)"
        " VALUES (?, ?, ?, 1, x'', 0, x'', 0, 0) RETURNING id",
        feed_id,
        kind,
        owner,
    )
    database.execute("UPDATE feeds SET tree = coalesce(?, id) WHERE id = ?", tree, number)
    return number


def stored_entries(database: Database, feed: int, after_seq: int = 0) -> Iterator[ParsedEntry]:
    """The entries of a feed in order, read one at a time. Inside a change."""
    query = "SELECT entry FROM entries WHERE feed = ? AND seq > ? ORDER BY seq"
    return (parse_entry(raw) for (raw,) in database.connection().execute(query, (feed, after_seq)))


def set_head(database: Database, feed: int, head: FeedState) -> None:
    """Move a feed's head. Only store feeds have encrypted parts: all others are opened up to their heads."""
    database.execute(
        "UPDATE feeds SET epoch_number = ?1, epoch_id = ?2, seq = ?3, hash = ?4, lamport = ?5,"
        " opened_seq = CASE kind WHEN 'store' THEN opened_seq ELSE ?3 END WHERE id = ?6",
        *head,
        feed,
    )


def absorb(database: Database, operation_id: feed_pb2.OperationId, tree: int, seq: int) -> bool:
    """Note an operation's id; False when it was applied to this tree before and must not apply again."""
    if not operation_id.random:
        return True
    return database.execute(_ABSORB, operation_id.writer, operation_id.random, tree, seq) == 1


def record_refusal(database: Database, tree: int, seq: int, number: int, reason: str) -> None:
    """Keep why an operation of a signed entry was skipped."""
    database.execute("INSERT OR REPLACE INTO refused VALUES (?, ?, ?, ?)", tree, seq, number, reason)


def apply_store_public(database: Database, store_id: bytes, public: feed_pb2.StorePublic, seq: int) -> None:
    """Layouts, placements and releases; what hosts see. A layout that no version can have is passed over."""
    layouts = [layout for layout in public.layouts if _is_usable(layout)]
    rows = [
        (store_id, one.version_id, seq, one.size_bytes, 0, one.SerializeToString(), next(iter(one.members), ""))
        for one in layouts
    ]
    added = database.execute_many("INSERT OR IGNORE INTO versions VALUES (?, ?, ?, ?, ?, ?, ?)", rows)
    _place(database, store_id, {one.version_id: one.members for one in layouts}, replace=added < len(layouts))
    query = "SELECT 1 FROM versions WHERE feed_id = ? AND version_id = ?"
    moved = {one.version_id: one.members for one in public.placements if database.has(query, store_id, one.version_id)}
    _place(database, store_id, moved, replace=True)
    statement = "UPDATE versions SET released = 1 WHERE feed_id = ? AND version_id IN ({})"
    database.execute_in(statement, store_id, ids=[release.version_id for release in public.releases])
    for pointer in public.snapshots:
        if 0 < pointer.base.seq < seq:
            values = pointer.base.seq, seq, pointer.public_version, pointer.sealed_version, store_id
            database.execute(
                "INSERT OR REPLACE INTO snapshots SELECT id, ?, ?, ?, ? FROM feeds WHERE feed_id = ?", *values
            )
            database.execute(
                "DELETE FROM snapshots WHERE feed = (SELECT id FROM feeds WHERE feed_id = ?1) AND base_seq NOT IN"
                " (SELECT s.base_seq FROM snapshots s JOIN feeds f ON f.id = s.feed WHERE f.feed_id = ?1"
                " AND NOT EXISTS (SELECT 1 FROM versions WHERE feed_id = ?1 AND version_id = s.public_version"
                " AND released) ORDER BY s.base_seq DESC LIMIT ?2)",
                store_id,
                SNAPSHOTS_KEPT,
            )


def _is_usable(layout: feed_pb2.Layout) -> bool:
    try:
        check_layout(layout)
    except Refused:
        return False
    return True


def _place(database: Database, store_id: bytes, members: Mapping[bytes, Iterable[str]], *, replace: bool) -> None:
    """Note, by version, who is to hold it. `replace`: some of them were placed before."""
    if replace:
        database.execute_in("DELETE FROM placements WHERE feed_id = ? AND version_id IN ({})", store_id, ids=[*members])
    rows = [(store_id, id_, one, rank) for id_ in members for rank, one in enumerate(dict.fromkeys(members[id_]))]
    database.execute_many("INSERT INTO placements VALUES (?, ?, ?, ?)", rows)


def _time_ns(entry: ParsedEntry) -> int:
    """When an entry was written, by its writer's clock, as far as a file can have that time."""
    return min(entry.header.wall_milliseconds, (1 << 62) // 1_000_000) * 1_000_000


def _apply_encrypted(
    database: Database, tree: int, entry: ParsedEntry, store_key: bytes, tables: InodeTables | None
) -> str:
    """Apply an entry's tree operations in order, each id once, and its leases. Returns "", for `attempt`."""
    encrypted = feed_pb2.StoreSealed.FromString(decrypt_part(entry, store_key))
    operations, seq = list(encrypted.operations), entry.header.seq
    # Rows that were applied in advance are valid unless a lease took their seq, or an operation needs the entry's time.
    if tables is not None and tables.seq == seq and all(operation.time_nanoseconds for operation in operations):
        database.execute_many(_ABSORB, [(one.id.writer, one.id.random, tree, seq) for one in operations])
    else:
        tables = InodeTables(database, tree, seq, _time_ns(entry))
        for index, operation in enumerate(operations):
            reason = tables.apply(operation, index) if absorb(database, operation.id, tree, seq) else APPLIED_BEFORE
            if reason:
                record_refusal(database, tree, seq, index, reason)
    tables.write()
    next_number = encrypted.next_number
    for lease in encrypted.leases:
        if 0 < lease.first < MAX_NUMBER and 0 < lease.count <= MAX_NUMBER - lease.first:
            values = tree, lease.first, lease.count, lease.member_domain
            database.execute("INSERT OR IGNORE INTO number_leases VALUES (?, ?, ?, ?)", *values)
            next_number = max(next_number, lease.first + lease.count)
    statement = "UPDATE store_numbers SET next_number = max(next_number, ?) WHERE store = ?"
    database.execute(statement, min(next_number, MAX_NUMBER), tree)
    if database.has("SELECT 1 FROM staged LIMIT 1"):
        record_queued_conflicts(database, entry.header.feed_id, tables, operations, _time_ns(entry) // 1_000_000)
        _drop_queued(database, entry.header.feed_id, operations)
    _note_moved_folders(database, entry.header.feed_id, tables.changed_names)
    return ""


def _drop_queued(database: Database, store_id: bytes, operations: Sequence[feed_pb2.TreeOperation]) -> None:
    """What came back in an entry is not queued any more."""
    ids = [(one.id.writer, one.id.random, store_id) for one in operations]
    if database.execute_many("DELETE FROM staged WHERE writer = ? AND random = ? AND feed_id = ?", ids) > 0:
        database.increment("staged")


def _note_moved_folders(database: Database, store_id: bytes, names: set[bytes]) -> None:
    """Invalidate the joined tree if one of these names, also with an owner's suffix, may be on the path to a nested
    DataStore. Not for other names: each invalidation makes the owner scan all its placements."""
    query = "SELECT a.path, b.path, b.owner FROM datastores a, datastores b WHERE a.feed_id = ?1 AND b.feed_id <> ?1"
    for outer, path, owner in database.rows(query, store_id) if names else ():
        if path_covers(outer, path):
            way, suffix = path[len(outer) :].split(b"/"), b"@" + owner.encode()
            if any(name in way or name.endswith(suffix) for name in names):
                note_joined(database)


def note_joined(database: Database) -> None:
    """What the joined tree is made of changed: definitions, keys, the member list, folders on the way."""
    database.increment("joined")


def note_change(database: Database) -> None:
    """Raise the change counter, which wakes all who wait for the catalogue."""
    database.increment("changes")


def advance_lamport_clock(database: Database, lamport: int) -> None:
    """Let this home's Lamport clock follow an entry's stamp, unless that lies far beyond everything seen."""
    statement = "UPDATE meta SET value = max(value, ?1) WHERE key = 'lamport' AND value >= ?1 - ?2"
    database.execute(statement, lamport, MAX_LAMPORT_LEAP)


def open_numbers(database: Database, tree: int, entry: ParsedEntry, epoch_start: feed_pb2.EpochStart) -> None:
    """Skip inode numbers at a new epoch, since lost entries may have used unknown ones.

    One gap for each epoch number since the base's: an abandoned epoch in between had a gap of its own.
    """
    epochs = min(entry.header.epoch_number - epoch_start.base.epoch_number, MAX_NUMBER // NUMBER_GAP)
    values = NUMBER_GAP * epochs, MAX_NUMBER, tree
    database.execute("UPDATE store_numbers SET next_number = min(next_number + ?, ?) WHERE store = ?", *values)


def forget_public(database: Database, feed: int, store_id: bytes) -> None:
    """Clear what derives from the public parts of a store feed; they are applied anew afterwards."""
    for table in ("epochs", "snapshots"):
        database.execute(f"DELETE FROM {table} WHERE feed = ?", feed)
    for table in ("placements", "versions"):  # what is counted of a placement is taken back by its version
        database.execute(f"DELETE FROM {table} WHERE feed_id = ?", store_id)


def open_entry(
    database: Database, tree: int, entry: ParsedEntry, *, is_new: bool = False, applied: InodeTables | None = None
) -> bool:
    """Apply the encrypted part of a store's next entry to a tree; False when its key is not here. Inside a change.

    A part that says nothing usable is skipped whole. `is_new`: this home is just making the entry; then the error is
    raised, and nothing is signed. `applied`: the tree on which this home has tried the entry's operations, so that they
    need not be applied again.
    """
    key = read_key(database, entry.header.key_name) or b""
    if entry.encrypted_part and not key:
        if is_new:
            raise Misconfigured("the DataStore's key is missing here")
        return False
    # whatever a store's first entry says, its tree begins: nothing could be listed around one without a root
    if not database.has("SELECT 1 FROM inodes WHERE store = ? AND number = ?", tree, ROOT_NUMBER):
        make_root(database, tree, _time_ns(entry))
        note_joined(database)
    if entry.encrypted_part:
        apply = partial(_apply_encrypted, database, tree, entry, key, applied)
        if reason := (apply() if is_new else attempt(database, apply)):
            record_refusal(database, tree, entry.header.seq, 0, reason)
    elif (start := epoch_start_of(entry, "store")) is not None:
        open_numbers(database, tree, entry, start)
    return True
