"""Which DataStore each file of a `put` goes into."""

from collections.abc import Iterable, Mapping
from dataclasses import replace

from collective.catalog import DataStore, Reader
from collective.core.errors import NotFound, moved_error
from collective.core.spool import Spool
from collective.daemon.commands.local_tree import LocalFile
from collective.daemon.library_client import ReadSide


def datastores_by_path(reader: Reader, owner: str) -> dict[bytes, bytes]:
    """The DataStores' ids by the paths that name them; `owner` is empty for the joined tree."""
    return {
        store.path if owner else reader.tree.shown_path(store): store.feed_id
        for store in reader.datastores()
        if (store.owner == owner if owner else not store.is_hidden)
    }


def check_destinations(files: Iterable[LocalFile], before: Mapping[bytes, bytes], now: Mapping[bytes, bytes]) -> None:
    """Raises: Conflict if a file's path has left its DataStore. Where it had none, one may have arrived."""

    def innermost(stores: Mapping[bytes, bytes], path: bytes) -> bytes | None:
        while path and path not in stores:
            path = path.rpartition(b"/")[0]
        return stores.get(path)

    if before != now and any(innermost(before, one.path) not in (None, innermost(now, one.path)) for one in files):
        raise moved_error()


def by_datastore(
    side: ReadSide, files: Spool[LocalFile], owner: str
) -> tuple[list[tuple[DataStore, Spool[LocalFile]]], list[LocalFile]]:
    """Group the files by DataStore, since others may be nested in the one that was named. Raises: NotFound.

    The second list has the folders that are DataStores or lead to one: they exist already and keep their attributes. A
    file with hard links in several DataStores is stored in each.
    """
    found: dict[bytes, tuple[DataStore, Spool[LocalFile]]] = {}
    existing = []
    first_names: dict[tuple[bytes, bytes], bytes] = {}  # by DataStore, and the file's first name in another
    for file in files:
        try:
            store, rest = side.reader.tree.datastore_at(file.path, owner or None)
        except NotFound:
            there = side.reader.tree.find(file.path, owner or None) if file.is_folder else None
            if there is None or there.store_id is not None:
                raise
            existing.append(file)
            continue
        if file.is_folder and (not rest or _is_virtual_parent(side, store, file, owner)):
            existing.append(file)
            continue
        if store.feed_id not in found:
            found[store.feed_id] = store, Spool(files.folder)
        placed = file
        if file.same_file and side.reader.tree.datastore_at(file.same_file, owner or None)[0].feed_id != store.feed_id:
            first = first_names.setdefault((store.feed_id, file.same_file), file.path)
            placed = replace(file, same_file=first if first != file.path else b"")
        found[store.feed_id][1].extend([placed])
    return list(found.values()), existing


def _is_virtual_parent(side: ReadSide, store: DataStore, folder: LocalFile, owner: str) -> bool:
    """Whether the folder shows in another member's DataStore only as the path to a nested one. Only the owner may
    create it."""
    if store.owner == side.reader.own_domain or not store.readable:
        return False
    there = side.reader.tree.find(folder.path, owner or None)
    return there is not None and there.store_id is None
