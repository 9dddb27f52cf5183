"""Deletes a DataStore: no home shows it any more, and its contents are kept as long as those of removed files.

It moves to a path that no tree shows: `/.deleted/ID/media`. Its hosts go on following its feed, and so learn which
contents they may delete. Until then the deletion can be undone. Its grants move there with it, and come back.
"""

from collective.catalog.datastores import own_datastore_at, rename_datastore
from collective.catalog.feeds.writer import FeedWriter
from collective.catalog.models import DELETED, DataStore, path_text
from collective.catalog.tree.operations import ROOT_NUMBER
from collective.core.errors import Conflict, NotFound
from collective.core.printable import quote

ID_DIGITS = 8


def delete_datastore(writer: FeedWriter, path: bytes) -> DataStore:
    """Delete an own DataStore without files. Raises: NotFound, Conflict (there are files)."""
    with writer.database.change():
        store = own_datastore_at(writer, path)
        query = "SELECT 1 FROM links WHERE store = ? AND parent = ? LIMIT 1"
        if writer.database.has(query, store.store_number, ROOT_NUMBER):
            raise Conflict(f"{path_text(path)} holds files", "delete them too: --recursive")
        return rename_datastore(writer, path, _hidden(store.feed_id, path))


def bring_datastore_back(writer: FeedWriter, path: bytes) -> DataStore:
    """Undelete the own DataStore last deleted at a path. Raises: NotFound, Conflict (the path is taken)."""
    with writer.database.change():
        deleted = [one for one in writer.reader.own_datastores() if one.path == _hidden(one.feed_id, path)]
        if not deleted:
            shown = path_text(path)
            hint = f"files that an unfinished `datastore delete` removed: collective trash restore {quote(path)}"
            is_there = any(one.path == path for one in writer.reader.own_datastores())
            raise NotFound(f"no DataStore of yours was deleted at {shown}", hint if is_there else "")
        return rename_datastore(writer, deleted[-1].path, path, may_move=True)


def _hidden(feed_id: bytes, path: bytes) -> bytes:
    return b"/".join([DELETED, feed_id.hex()[:ID_DIGITS].encode()]) + path
