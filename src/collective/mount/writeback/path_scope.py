"""Decides which unsent changes concern the paths of a command."""

from contextlib import suppress

from collective.catalog import Node, Reader, located
from collective.catalog.tree.operations import ROOT_NUMBER
from collective.core.errors import NotFound, Refused
from collective.mount.writeback.ordering import Key
from collective.mount.writeback.send_queue import StoreQueue
from collective.wire import control_pb2


class PathScope:
    """The names along the paths and the inodes at their ends; of a recursive request also all below these.

    It follows the home's database, as the command will. Each change that arrives there may bring others into scope,
    such as the files of a new folder, so it is valid until the next `await` only.
    """

    def __init__(self, library: Reader, request: control_pb2.FlushMountsRequest) -> None:
        self._library = library
        self._tree = library.tree
        self._names_only = request.names_only
        self._names: dict[tuple[int, bytes], Node | None] = {}
        ends = [node for path in request.paths if (node := self._resolve(path, request.owner))]
        self._known = {node.ino: True for node in ends}
        self._is_recursive = request.recursive and any(node.is_directory for node in ends)

    def tickets(self, store_id: bytes, queue: StoreQueue, upto: int) -> list[int]:
        """What is queued in scope, up to a ticket."""

        def has_key(key: Key) -> bool:
            if isinstance(key, int):
                return key > 0 and key not in queue.creates and self.has_content(located(store, key))
            parent_ino, name = located(store, key[0]), key[1]
            return (parent_ino, name) in self._names or (self._is_recursive and self.has_inode(parent_ino))

        try:
            store = self._library.store(store_id)
        except NotFound:
            return []
        return [ticket for ticket, keys in queue.schedule.items() if ticket <= upto and any(map(has_key, keys.alone))]

    def has_content(self, ino: int) -> bool:
        return not self._names_only and self.has_inode(ino)

    def has_inode(self, ino: int) -> bool:
        if not self._is_recursive:
            return ino in self._known
        visited = []
        with suppress(NotFound, Refused):  # the top of the tree, or an inode that the database does not have yet
            while ino not in self._known:
                visited.append(ino)
                self._known[ino] = False
                node = self._tree.get(ino)
                if node.link_count > 1 and not node.is_directory:
                    self._known[ino] = self._has_link(node)
                else:
                    ino = self._tree.parent(ino)
        self._known.update(dict.fromkeys(visited, self._known[ino]))
        return self._known[ino]

    def _has_link(self, file: Node) -> bool:
        """Whether one of its names may be in scope. Those that wait for the DataStore's owner cannot be listed."""
        places = self._tree.committed().places_of(file.ino)
        if len(places) != file.link_count or self._tree.place_of(file.ino) not in places:
            return True
        return any(self.has_inode(parent) for parent, _ in places)

    def _resolve(self, path: bytes, owner: str) -> Node | None:
        """Records the names on the way, up to the first that is missing."""
        with suppress(NotFound, Refused):
            node = self._tree.root()
            if owner:
                store, path = self._tree.datastore_at(path, owner)
                node = self._tree.get(located(store, ROOT_NUMBER))
            for name in filter(None, path.split(b"/")):
                key = node.ino, name
                node = self._names[key] = self._names.setdefault(key, None) or self._tree.lookup(*key)
            return node
        return None
