"""Which files the owner of a DataStore has refused, for a writer that is about to report them as stored."""

import math

from collective.catalog.commit.adopted_queue import replacement_of
from collective.catalog.commit.dependencies import inodes_changed_by
from collective.catalog.commit.outbox import REFUSED, REFUSED_PER_PAGE
from collective.catalog.queries.reader import Reader
from collective.wire import submit_pb2

_ROWS = "SELECT number, shown, reason, operation FROM staged WHERE feed_id = ? AND state = ? AND number > ?"


def refusal_reasons(reader: Reader, store_id: bytes, since_nanoseconds: float = math.inf) -> dict[int | bytes, str]:
    """The reasons for refused changes, by inode number and by the random part of the operation's id.

    A change that this home still shows counts at any age: the file here differs from the owner's. Another counts only
    if it was made or refused from `since_nanoseconds` on. Reads all refused changes of the DataStore.
    """
    if new := replacement_of(reader, store_id):
        store_id = new.feed_id
    reasons: dict[int | bytes, str] = {}
    query = f"{_ROWS} ORDER BY number"
    for rows in reader.database.batches(query, store_id, REFUSED, after=(0,), size=REFUSED_PER_PAGE):
        for _, is_shown, reason, raw in rows:
            change = reader.database.decode(submit_pb2.StagedOperation, raw)
            if is_shown or max(change.operation.time_nanoseconds, change.refused_nanoseconds) >= since_nanoseconds:
                reasons[change.operation.id.random] = reason
                for inode in inodes_changed_by(change.operation):
                    reasons.setdefault(inode, reason)
    return reasons


def is_refused_version(reader: Reader, store_id: bytes, version_id: bytes) -> bool:
    """Whether a refused change brings the version and no entry has placed it, so that no other home will get it."""
    query = "SELECT 1 FROM staged INDEXED BY staged_by_version WHERE version_id = ? AND state = ?"
    return reader.database.has(query, version_id, REFUSED) and not reader.placed_members(store_id, version_id)
