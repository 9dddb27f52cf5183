"""Keeps files usable that programs opened before their DataStore was adopted (docs/protocol/adoption.md).

The kernel knows them by inos of the old DataStore, which is hidden. They would count as removed, and what is written to
a removed file is dropped when it is closed.
"""

from collective.catalog import Reader
from collective.catalog.commit.adopted_queue import has_unmoved_changes, replacement_of
from collective.catalog.models import DataStore, Inline, Node, VersionReference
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
            new = self._replacement(ino)
            if new is None or (node := self._node_in(new, ino)).is_directory:
                raise
            return node._replace(ino=ino, store_id=new.adopts)

    def content(self, node: Node) -> Inline | VersionReference:
        """Raises: NotFound."""
        new = replacement_of(self._library, node.store_id or b"")
        return self._tree.content(self._node_in(new, node.ino) if new else node)

    def place_of(self, ino: int) -> tuple[int, bytes] | None:
        place = self._tree.place_of(ino)
        if place is None and (new := self._replacement(ino)):
            return self._tree.place_of(located(new, ino & NUMBER_MASK))
        return place

    def _replacement(self, ino: int) -> DataStore | None:
        old = next((one for one in self._library.datastores() if one.inode_prefix == ino >> NUMBER_BITS), None)
        return replacement_of(self._library, old.feed_id) if old else None

    def _node_in(self, new: DataStore, ino: int) -> Node:
        """Raises: NotFound, also until the coordinator has moved the queue, which may hold a later content."""
        if has_unmoved_changes(self._library, new):
            raise NotFound("the file is being moved to its adopter")
        return self._tree.get(located(new, ino & NUMBER_MASK))
