"""The folder that a DataStore was made from (`--from-folder`). The old DataStore keeps its files as removed ones."""

import json
import re
from collections.abc import Iterator
from typing import NamedTuple

from collective.catalog.models import DataStore
from collective.catalog.queries.past_tree import AND_BELOW, inodes_at
from collective.catalog.queries.reader import Reader

MADE_FROM = "made_from"  # in the new DataStore's metadata: the old one's id in hex, a space, the folder's inode number
_MADE_FROM = re.compile("((?:[0-9a-f]{2})+) ([0-9]{1,12})")


class FormerFolder(NamedTuple):
    """A removed folder of `store`."""

    store: DataStore
    number: int

    def path(self, reader: Reader) -> bytes:
        """Where it stood inside `store`."""
        return b"/".join(reader.tree.committed().last_names(self.store, self.number))

    def has_history(self, reader: Reader, path: bytes) -> bool:
        """Whether a content is still kept at or below a path inside it."""
        return reader.database.has(
            f"WITH RECURSIVE below(n) AS (SELECT value FROM json_each(?2) {AND_BELOW}) SELECT 1 FROM below"
            " CROSS JOIN history h ON h.store = ?1 AND h.inode = n AND h.size_bytes LIMIT 1",
            self.store.store_number,
            json.dumps(sorted(inodes_at(reader, self.store, filter(None, path.split(b"/")), self.number))),
        )


def former_folder(reader: Reader, store: DataStore) -> FormerFolder | None:
    """None also for an adopted DataStore, whose metadata name a folder of its earlier owner."""
    if (found := _MADE_FROM.fullmatch(store.metadata.get(MADE_FROM, ""))) is None:
        return None
    old = reader.find_store(bytes.fromhex(found[1]))
    return FormerFolder(old, int(found[2])) if old and old.owner == store.owner and old.readable else None


def former_places(reader: Reader, store: DataStore, path: bytes) -> Iterator[tuple[FormerFolder, bytes]]:
    """Where a path inside a DataStore stood before: in the folder that it was made from, in the one that this folder's
    DataStore was made from, and so on. Each comes with the path inside it; renames in between are not followed."""
    seen = {store.feed_id}
    while (old := former_folder(reader, store)) and old.store.feed_id not in seen:
        yield old, path
        store, path = old.store, (old.path(reader) + b"/" + path).strip(b"/")
        seen.add(store.feed_id)
