"""Keeps returned DataStore definitions from hiding or purging files. What is left out is logged, for the owner to
repeat.

A deletion is left out even where the DataStore is empty: its files may be queued, or still be with an absent member.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from collective.catalog.datastores import check_free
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
    top, slash, rest = path[1:].partition(b"/")
    kept = store.path if store else marked(b"/" + top, b"-" + definition.feed_id[:4].hex().encode()) + slash + rest
    _report(writer, path, "path", f"it is taken; the DataStore is at {path_text(kept)}")
    return kept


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
