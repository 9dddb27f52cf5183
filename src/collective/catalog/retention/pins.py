"""Files and folders that this home keeps whole on its own nodes, wherever else they are placed.

A pin is on an inode, so it goes along when the file or folder is renamed. Such copies are stated like others; they are
not placed, so their owner makes no fewer elsewhere.
"""

import stat
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import DataStore, Node
from collective.catalog.permissions import path_covers
from collective.catalog.queries.reader import Reader
from collective.catalog.retention.popular import POPULAR
from collective.catalog.tree.operations import ROOT_NUMBER
from collective.core.layout import CHUNK_SIZE_BACKUP_BYTES
from collective.wire import feed_pb2

_KEY = "pin "  # then the store's number and the inode's, in `meta`
_EXPLICIT, _INHERITED = 1, 2  # its values: the user named it, or a folder around this DataStore
# CROSS JOIN keeps SQLite from reading all names for each inode below, and all inodes for each pin.
_OF_INODES_BELOW = (
    "WITH RECURSIVE below (number) AS (SELECT ?2 UNION"
    " SELECT l.inode FROM below b CROSS JOIN links l ON l.store = ?1 AND l.parent = b.number)"
    " SELECT {} FROM below b CROSS JOIN inodes i ON i.store = ?1 AND i.number = b.number"
)
_OF_CONTENTS_BELOW = f"{_OF_INODES_BELOW} WHERE i.version_id IS NOT NULL"
_CONTENTS_BELOW = _OF_CONTENTS_BELOW.format("i.version_id, i.size_bytes")


class Pinned(NamedTuple):
    """One pin: where it is now."""

    store: DataStore
    number: int
    path: bytes
    is_inherited: bool

    def covers(self, other: Pinned) -> bool:
        return self.store.owner == other.store.owner and path_covers(self.path, other.path)


def pin(writer: FeedWriter, node: Node) -> None:
    """Keep a file, or all that is and comes below a folder. Its owner's DataStores inside it get pins of their own."""
    writer.database.set_meta(_key(writer, node), _EXPLICIT)
    for store in nested_datastores(writer.reader, node):
        if store.readable:
            key = f"{_KEY}{store.store_number} {ROOT_NUMBER}"
            writer.database.set_meta(key, writer.database.meta(key) or _INHERITED)


def nested_datastores(reader: Reader, folder: Node) -> Iterator[DataStore]:
    """The DataStores that a folder's owner has inside it, wherever this home shows them; outer ones first."""
    if folder.store_id is None:
        return
    outer = reader.store(folder.store_id)
    path = reader.tree.committed().own_path(outer, folder.number)
    for store in sorted(reader.datastores(), key=lambda store: store.path):
        is_inside = path is not None and store.path != path and path_covers(path, store.path)
        if is_inside and store.owner == outer.owner and not (store.is_deleted or store.is_hidden):
            yield store


def unpin(writer: FeedWriter, node: Node | Pinned) -> bool:
    """Remove its pin, and those that DataStores inside it inherited from it alone; False when it had no pin itself."""
    pins = {_key(writer, one): one for one in pinned(writer)}
    if removed := pins.pop(_key(writer, node), None):
        explicit = [one for one in pins.values() if not one.is_inherited]
        for key, one in pins.items():
            if one.is_inherited and removed.covers(one) and not any(other.covers(one) for other in explicit):
                writer.database.execute("DELETE FROM meta WHERE key = ?", key)
    return writer.database.execute("DELETE FROM meta WHERE key = ?", _key(writer, node)) > 0


def copy_pins(writer: FeedWriter, old: DataStore, new: DataStore, numbers: Mapping[int, int]) -> None:
    """Pin in a DataStore what is pinned of the folder that it is made of; all of it when a folder above is.

    `numbers`: the new inode numbers by the old ones.
    """
    for one in pinned(writer):
        number = ROOT_NUMBER if path_covers(one.path, new.path) else numbers.get(one.number)
        if one.store.feed_id == old.feed_id and number is not None:
            key = f"{_KEY}{new.store_number} {number}"
            is_explicit = path_covers(new.path, one.path) or writer.database.meta(key) == _EXPLICIT
            writer.database.set_meta(key, _EXPLICIT if is_explicit else _INHERITED)


def _key(writer: FeedWriter, node: Node | Pinned) -> str:
    store = node.store if isinstance(node, Pinned) else writer.reader.store(node.store_id or b"")
    return f"{_KEY}{store.store_number} {node.number}"


def pinned(writer: FeedWriter) -> list[Pinned]:
    """Every pin whose file or folder still exists; none in a DataStore that its owner deleted."""
    stores = {
        store.store_number: store for store in writer.reader.datastores() if store.is_hidden or not store.is_deleted
    }
    tree, found = writer.reader.tree.committed(), []
    for place, value in writer.database.meta_with_prefix(_KEY).items():
        store_number, number = map(int, place.split())
        if store_number in stores and (path := tree.own_path(stores[store_number], number)) is not None:
            found.append(Pinned(stores[store_number], number, path, value == _INHERITED))
    return found


def pinned_versions(writer: FeedWriter, one: Pinned) -> Sequence[tuple[bytes, int]]:
    """(version id, plain bytes) of the present contents below a pin; small files have none."""
    return writer.database.spooled_rows(_CONTENTS_BELOW, one.store.store_number, one.number)


def small_files(writer: FeedWriter, one: Pinned) -> tuple[int, int]:
    """(count, bytes) of the files below a pin that have no version: the catalogue holds their content."""
    query = (
        f"{_OF_INODES_BELOW.format('count(*), total(i.size_bytes)')} WHERE i.version_id IS NULL AND i.mode >> 12 = ?3"
    )
    ((count, size_bytes),) = writer.database.rows(query, one.store.store_number, one.number, stat.S_IFREG >> 12)
    return count, int(size_bytes)


def missing_versions(writer: FeedWriter, one: Pinned) -> Sequence[tuple[bytes, int]]:
    """Those of `pinned_versions` that this home does not hold yet."""
    return _missing(writer, one, _CONTENTS_BELOW)


def missing_hole_bytes(writer: FeedWriter, one: Pinned) -> int:
    """The part of the plain bytes of `missing_versions` that takes no space."""
    query = f"{_OF_CONTENTS_BELOW.format('i.content')} AND i.size_bytes > {CHUNK_SIZE_BACKUP_BYTES}"
    return sum(writer.database.decode(feed_pb2.Content, row[0]).hole_bytes for row in _missing(writer, one, query))


def _missing(writer: FeedWriter, one: Pinned, query: str) -> Sequence[Any]:
    return writer.database.spooled_rows(
        f"{query} AND NOT EXISTS (SELECT 1 FROM held h WHERE h.feed_id = ?3 AND h.version_id = i.version_id)"
        " AND NOT EXISTS (SELECT 1 FROM copies c WHERE c.feed_id = ?3 AND c.version_id = i.version_id"
        " AND c.domain = ?4 AND c.held)",
        one.store.store_number,
        one.number,
        one.store.feed_id,
        writer.own_domain,
    )


def search_state(writer: FeedWriter, one: Pinned) -> object:
    """A value that changes with the feed of a pin's DataStore, and with the set of its copies that this home has lost.
    A count would not do: a repair could offset a loss."""
    query = (
        "SELECT group_concat(hex(version_id)) FROM stated_copies INDEXED BY stated_copies_lost"
        " WHERE domain = ? AND feed_id = ? AND held = 0"
    )
    lost = writer.database.value(query, writer.own_domain, one.store.feed_id)
    return writer.reader.feed(one.store.feed_id), hash(lost)


def is_pinned(writer: FeedWriter, version_id: bytes) -> bool:
    """Whether a content is a present one below a pin, or of a popular file (retention/popular)."""
    return writer.database.has(
        "WITH RECURSIVE above (store, number) AS (SELECT store, number FROM inodes WHERE version_id = ? UNION"
        " SELECT l.store, l.parent FROM above a JOIN links l ON l.store = a.store AND l.inode = a.number)"
        f" SELECT 1 FROM above JOIN meta ON key IN ('{_KEY}' || store || ' ' || number,"
        f" '{POPULAR}' || store || ' ' || number) LIMIT 1",
        version_id,
    )
