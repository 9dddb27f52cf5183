"""Keeps returned DataStore definitions from hiding or purging files. What is left out is logged, for the owner to
repeat.

A deletion is left out even where the DataStore is empty: its files may be queued, or still be with an absent member.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from collective.catalog.datastores import check_free, rename_datastore
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.limits import limits_of
from collective.catalog.models import DataStore, path_text
from collective.catalog.tree.namespace import marked
from collective.core.errors import Conflict
from collective.wire import feed_pb2


def without_losses(
    writer: FeedWriter, operations: Sequence[feed_pb2.MemberOperation]
) -> Iterator[feed_pb2.MemberOperation]:
    """The operations of one entry, with definitions corrected in place, and without grants at paths where their
    DataStores are not: those would count for another one."""
    stores = {store.feed_id: store for store in writer.reader.own_datastores()}
    paths = {store.feed_id: store.path for store in stores.values()}
    for definition in (one.datastore for one in operations if one.HasField("datastore")):
        store = stores.get(definition.feed_id)
        paths[definition.feed_id] = definition.path = _path_for(writer, definition, store)
        if store is not None:
            _keep_retention(writer, definition, store)
    for operation in operations:
        grant = operation.grant
        if paths.get(grant.feed_id, grant.path) == grant.path:
            yield operation
        else:
            _report(writer, grant.path, "grant", f"its DataStore is elsewhere; check the rights of {grant.subject}")


def _path_for(writer: FeedWriter, definition: feed_pb2.DataStoreDefinition, store: DataStore | None) -> bytes:
    path = definition.path
    if store is not None and store.path == path:
        return path
    if store is not None and not store.is_deleted and replace(store, path=path).is_deleted:
        _report(writer, store.path, "deletion", "the DataStore may be in use; delete it again if it is not")
        return store.path
    if _is_free(writer, path):
        return path
    kept = store.path if store else _with_id(path, definition.feed_id)
    _report(writer, path, "path", f"it is taken; the DataStore is at {path_text(kept)}")
    return kept


def undelete(writer: FeedWriter, store: DataStore) -> DataStore:
    """Undelete an own DataStore in which another history of this home has stored files."""
    path = b"/" + store.path.split(b"/", 3)[3]
    path = path if _is_free(writer, path) else _with_id(path, store.feed_id)
    _report(writer, path, "deletion", "files were stored there meanwhile; delete it again if they are not needed")
    return rename_datastore(writer, store.path, path, may_move=True)


def undelete_if_used(writer: FeedWriter) -> None:
    """After a recovery. Only an empty DataStore is deleted, so files in one are another history's."""
    query = "SELECT 1 FROM links WHERE store = ? LIMIT 1"
    for store in writer.reader.own_datastores():
        if store.is_deleted and writer.database.has(query, store.store_number):
            undelete(writer, store)


def _with_id(path: bytes, feed_id: bytes) -> bytes:
    top, slash, rest = path[1:].partition(b"/")
    return marked(b"/" + top, b"-" + feed_id[:4].hex().encode()) + slash + rest


def _is_free(writer: FeedWriter, path: bytes) -> bool:
    try:
        check_free(writer, path, may_move=True)
    except Conflict:
        return False
    return all(store.path != path for store in writer.reader.own_datastores())


def _keep_retention(writer: FeedWriter, definition: feed_pb2.DataStoreDefinition, store: DataStore) -> None:
    for limit in ("keep_seconds", "keep_versions"):
        returned, present = getattr(limits_of(definition), limit), getattr(store.limits, limit)
        if returned < present:
            setattr(definition, limit, present)
            _report(writer, store.path, "retention", f"{limit} stays {present}; {returned} could purge old versions")


def _report(writer: FeedWriter, path: bytes, change: str, reason: str) -> None:
    writer.observer.warning("catalog.replay_refused", path=path_text(path), change=change, reason=reason)
