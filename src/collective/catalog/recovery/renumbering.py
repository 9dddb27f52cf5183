"""New inode numbers for the files of a branch that lost a fork, where the winning one has used theirs.

Each returned entry belongs to a branch, the run of returned entries that it continues. A file whose number is taken on
the chain gets another, and all later operations of its branch follow it there. `inode_detours` has the new numbers,
under the writer `branch ID`.
"""

import stat
from collections.abc import Iterable
from functools import cache, partial

from collective.catalog.commit import outbox
from collective.catalog.commit.batch import Change, committed_at
from collective.catalog.commit.inode_numbers import is_taken, take_some
from collective.catalog.commit.preconditions import number_fields
from collective.catalog.entries.entry import ParsedEntry, epoch_start_of, parse_entry
from collective.catalog.feeds.forks import QUEUE_BASE
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import DataStore
from collective.catalog.queries.reader import Reader
from collective.wire import feed_pb2


def branch_of(writer: FeedWriter, entry: ParsedEntry, kind: str) -> int:
    """The id, never 0, that `abandoned.replayed` records for the entries of one branch. Inside a change."""
    header, start = entry.header, epoch_start_of(entry, kind)
    epoch_number = (start.base if start else header).epoch_number
    query = "SELECT replayed FROM abandoned WHERE feed_id = ? AND epoch_number = ? AND seq = ? AND hash = ?"
    of_parent = writer.database.value(query, header.feed_id, epoch_number, header.seq - 1, header.previous_hash)
    new = int.from_bytes(entry.hash[:7]) | 1
    query = "SELECT 1 FROM abandoned WHERE feed_id = ? AND epoch_number = ? AND seq = ? AND replayed = ?"
    if of_parent and writer.database.has(query, header.feed_id, header.epoch_number, header.seq, of_parent):
        writer.database.execute(  # another entry has continued the parent's branch
            "INSERT OR IGNORE INTO inode_detours SELECT feed_id, ?, inode, content, to_inode, at_ms FROM inode_detours"
            " WHERE feed_id = ? AND writer = ?",
            f"branch {new}",
            header.feed_id,
            f"branch {of_parent}",
        )
        return new
    return of_parent or new


def renumber_operations(
    writer: FeedWriter, store: DataStore, branch: int, operations: Iterable[feed_pb2.TreeOperation]
) -> None:
    """Change the inode numbers of a returned entry's operations in place; inside the change that signs them again."""
    database, key = writer.database, (store.feed_id, f"branch {branch}")
    created_in = cache(partial(_created_in, writer.reader, store))
    for operation in operations:
        number = old = operation.create.inode
        if old and (applied := committed_at(writer, operation.id)):  # perhaps by another copy of this home
            number = created_in(applied.seq).get(operation.id.random, old)
        elif old and is_taken(writer, store, old, operation.id.writer):
            (number,) = take_some(writer, store.feed_id, 1)
        if number != old:
            statement = "INSERT OR REPLACE INTO inode_detours VALUES (?, ?, ?, x'', ?, ?)"
            database.execute(statement, *key, old, number, int(writer.clock.wall() * 1000))
        query = "SELECT to_inode FROM inode_detours WHERE feed_id = ? AND writer = ? AND inode = ?"
        for message, field in number_fields(operation):
            if (new := database.value(query, *key, getattr(message, field))) is not None:
                setattr(message, field, new)
        query = "SELECT mode FROM inodes WHERE store = ? AND number = ?"
        if old and not stat.S_ISDIR(database.value(query, store.store_number, operation.create.parent) or stat.S_IFDIR):
            operation.create.parent = 0  # its folder has a new number that is not known: it is kept at the top


def renumber_queues(writer: FeedWriter) -> bool:
    """Change the inode numbers in own queued changes whose branch was signed again; whether there were any."""
    database, changed = writer.database, False
    for key in database.column("SELECT key FROM meta WHERE key GLOB ?", f"{QUEUE_BASE} *"):
        feed_id, head_hash, last_id = map(bytes.fromhex, key.split()[1:])
        branch = database.value("SELECT replayed FROM abandoned WHERE feed_id = ? AND hash = ?", feed_id, head_hash)
        if not branch or (store := writer.reader.find_store(feed_id)) is None:
            continue
        with database.change():
            last = database.value("SELECT number FROM staged WHERE feed_id = ? AND random = ?", feed_id, last_id)
            query = "SELECT number, operation FROM staged WHERE feed_id = ? AND number <= ? ORDER BY number"
            queued = {number: database.decode(Change, raw) for number, raw in database.rows(query, feed_id, last)}
            renumber_operations(writer, store, branch, (one.operation for one in queued.values()))
            rows = [(one.SerializeToString(), number) for number, one in queued.items()]
            database.execute_many("UPDATE staged SET operation = ? WHERE number = ?", rows)
            if queued:
                outbox.renumber(writer, min(queued))
            database.execute("DELETE FROM meta WHERE key = ?", key)
        changed = True
    return changed


def _created_in(reader: Reader, store: DataStore, seq: int) -> dict[bytes, int]:
    """The inode numbers that an entry on the chain creates or links, by operation id; none if a snapshot stands for it.
    Another branch may have made a copy for the same link."""
    parts = (reader.decrypted(parse_entry(raw)) for raw in reader.entries_after(store.feed_id, seq - 1, max_entries=1))
    operations = (one for part in parts if part for one in part.operations)
    return {one.id.random: number for one in operations if (number := one.create.inode or one.link.inode)}
