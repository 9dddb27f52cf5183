"""The files that this home's queued changes write, whether or not their DataStore is readable or shown here."""

import math
import stat
from collections import ChainMap
from collections.abc import Iterator, Sequence

from collective.catalog.commit.preconditions import content_of
from collective.catalog.models import DataStore, Inline, Node, VersionReference, content_in, leading_folder
from collective.catalog.queries.queued_store import ROWS_PER_LOOK
from collective.catalog.queries.reader import Reader
from collective.catalog.tree.namespace import NUMBER_MASK, located
from collective.catalog.tree.operations import RENAME_EXCHANGE
from collective.core.errors import NotFound
from collective.wire import feed_pb2, submit_pb2

_FILE = leading_folder(0)._replace(mode=stat.S_IFREG | 0o600, link_count=1)


class QueuedFiles:
    """Of one DataStore. It reads the queue `up_to` a number: not for event loops.

    Removed files count, since the owner may refuse the removal. So several files can have one path.
    """

    def __init__(self, reader: Reader, store: DataStore, up_to: float = math.inf) -> None:
        self._reader = reader
        self._store = store
        self._places: dict[int, tuple[int, bytes]] = {}  # by inode: its last folder and name
        self._inodes: dict[bytes, int] = {}  # by the versions that the queue brings
        query = "SELECT number, operation FROM staged WHERE +feed_id = ? AND number <= ? AND number > ? ORDER BY number"
        for rows in reader.database.batches(query, store.feed_id, up_to, after=(0,), size=ROWS_PER_LOOK):
            for _, raw in rows:
                change = reader.database.decode(submit_pb2.StagedOperation, raw)
                self.note_place(change.operation)
                self._note_content(change)

    def note_place(self, operation: feed_pb2.TreeOperation) -> None:
        """Follow the names that a later change gives."""
        match operation.WhichOneof("change"):
            case "create" | "link" as kind:
                change = getattr(operation, kind)
                self._give(change.inode, (change.parent, change.name))
            case "rename":
                rename = operation.rename
                self._give(rename.inode, (rename.to_parent, rename.to_name))
                if rename.flags & RENAME_EXCHANGE:
                    self._give(rename.replaced_inode, (rename.from_parent, rename.from_name))

    def _give(self, number: int, place: tuple[int, bytes]) -> None:
        self._places[number] = place

    def _note_content(self, change: submit_pb2.StagedOperation) -> None:
        if change.HasField("layout") and (write := _write_in(change.operation)):
            self._inodes[change.layout.version_id] = write.inode

    def names_of(self, number: int) -> Sequence[bytes]:
        """From the DataStore's top to an inode that a queued change names. They are not validated."""
        return self._reader.tree.committed().last_names(self._store, number, self._places)

    def path_of(self, store: DataStore, number: int) -> bytes:
        return b"/".join([store.path_before, *self.names_of(number)])

    def path_of_version(self, version_id: bytes) -> bytes | None:
        """None unless a queued change brings that version."""
        return self.path_of(self._store, self._inodes[version_id]) if version_id in self._inodes else None


class QueuedLinks(QueuedFiles):
    """Also tracks each file's contents and remaining names. That takes more memory, so the coordinator does not use it.
    Changes are looked up by id, since a retry or an adoption renumbers their rows."""

    def __init__(self, reader: Reader, store: DataStore) -> None:
        self._given: dict[int, list[tuple[int, bytes]]] = {}  # by inode: each folder and name that it got
        self._entries: dict[tuple[int, bytes], int] = {}  # by folder and name: its last inode, 0 if removed
        self._writes: dict[int, list[tuple[str, bytes]]] = {}  # by inode, last written last: its contents' change ids
        self._mtimes_ns: dict[int, int] = {}  # by inode
        super().__init__(reader, store)

    def note_place(self, operation: feed_pb2.TreeOperation) -> None:
        match operation.WhichOneof("change"):
            case "unlink":
                self._entries[operation.unlink.parent, operation.unlink.name] = 0
            case "rename":
                self._entries[operation.rename.from_parent, operation.rename.from_name] = 0
        super().note_place(operation)

    def _give(self, number: int, place: tuple[int, bytes]) -> None:
        self._places[number], self._entries[place] = place, number
        self._given.setdefault(number, []).append(place)

    def _note_content(self, change: submit_pb2.StagedOperation) -> None:
        super()._note_content(change)
        operation, attributes = change.operation, change.operation.set_attributes
        if attributes.inode in self._writes and attributes.HasField("mtime_nanoseconds"):
            self._mtimes_ns[attributes.inode] = attributes.mtime_nanoseconds
        if not (write := _write_in(operation)):
            return
        if not write.content.version_id or write.content.version_id in self._inodes:  # else a copy of a committed file
            self._writes[write.inode] = self._writes.pop(write.inode, [])
            self._writes[write.inode].append((operation.id.writer, operation.id.random))
            mtime_ns = write.mtime_nanoseconds if write.HasField("mtime_nanoseconds") else operation.time_nanoseconds
            self._mtimes_ns[write.inode] = mtime_ns

    def files(self) -> Iterator[Node]:
        """The last written first; with number and mtime, and a mode for the user alone."""
        for inode in reversed(self._writes):
            yield _FILE._replace(number=inode, mtime_ns=self._mtimes_ns[inode])

    def content(self, node: Node) -> Inline | VersionReference:
        """Raises: NotFound."""
        if (row := self._row(self._writes[node.number][-1])) is None:
            raise NotFound("its last change has left the queue meanwhile", "repeat the command")
        return row[1]

    def is_only_queued(self, node: Node) -> bool:
        """Whether the file's latest queued content is missing from this home's copy of the owner's feed.

        Without READ the row of a committed change can stay, since its entry is not opened.
        """
        for state, content in filter(None, map(self._row, reversed(self._writes[node.number]))):
            if state != "done" or isinstance(content, Inline):
                return True
            return not self._reader.has_version(content.store_id, content.version_id)
        return False

    def _row(self, change_id: tuple[str, bytes]) -> tuple[str, Inline | VersionReference] | None:
        """The state and the content of a change; None once it is committed or discarded."""
        query = "SELECT state, feed_id, operation FROM staged WHERE writer = ? AND random = ?"
        if (row := self._reader.database.row(query, *change_id)) is None:
            return None
        change = self._reader.database.decode(submit_pb2.StagedOperation, row[2])
        return row[0], content_in(row[1], content_of(change.operation))

    def final_names(self, number: int) -> tuple[Sequence[bytes], bool]:
        """As `names_of`, by a link that the inode keeps if there is one; and whether another has taken that name."""
        tree = self._reader.tree.committed()
        committed = [(ino & NUMBER_MASK, name) for ino, name in tree.places_of(located(self._store, number))]
        places = [*reversed(self._given.get(number, ())), *committed]
        for place in places:
            if self._entries.get(place, number) == number:
                return tree.last_names(self._store, number, ChainMap({number: place}, self._places)), False
        return self.names_of(number), bool(places and self._entries[places[0]])


def _write_in(operation: feed_pb2.TreeOperation) -> feed_pb2.Create | feed_pb2.SetContent | None:
    """The part that gives a regular file its content."""
    if operation.HasField("set_content"):
        return operation.set_content
    return operation.create if stat.S_ISREG(operation.create.mode) else None
