"""Keeps files usable that programs opened before their DataStore was adopted (docs/protocol/adoption.md).

The kernel knows them by inos of the old DataStore, which is hidden. They would count as removed, and what is written to
a removed file is dropped when it is closed.
"""

from collective.catalog import Reader
from collective.catalog.commit.adopted_queue import has_unmoved_changes, replacement_of
from collective.catalog.models import Inline, Node, VersionReference
from collective.catalog.tree.namespace import NUMBER_BITS, NUMBER_MASK, located
from collective.core.errors import NotFound


class AdoptedFiles:
    """Answers as the library's tree, and for an old ino from the adopter's file with the same number."""

    def __init__(self, library: Reader) -> None:
        self._library = library
        self._tree = library.tree

    def get(self, ino: int) -> Node:
        """Raises: NotFound."""
        try:
            return self._tree.get(ino)
        except NotFound:
            node = self._adopted(old_id := self._store_id(ino), ino)
            if node is None or node.is_directory:
                raise
            return node._replace(ino=ino, store_id=old_id)

    def content(self, node: Node) -> Inline | VersionReference:
        """Raises: NotFound."""
        return self._tree.content(self._adopted(node.store_id or b"", node.ino) or node)

    def place_of(self, ino: int) -> tuple[int, bytes] | None:
        place = self._tree.place_of(ino)
        if place is None and (new := replacement_of(self._library, self._store_id(ino))):
            return self._tree.place_of(located(new, ino & NUMBER_MASK))
        return place

    def _store_id(self, ino: int) -> bytes:
        return next((one.feed_id for one in self._library.datastores() if one.inode_prefix == ino >> NUMBER_BITS), b"")

    def _adopted(self, old_id: bytes, ino: int) -> Node | None:
        """The adopter's inode; None if the DataStore has no replacement. Raises: NotFound, also until the coordinator
        has moved the queue, which may hold a later content."""
        if (new := replacement_of(self._library, old_id)) is None:
            return None
        if has_unmoved_changes(self._library, old_id):
            raise NotFound("the file is being moved to its adopter")
        return self._tree.get(located(new, ino & NUMBER_MASK))
