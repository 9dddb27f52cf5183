"""The files that this home's queued changes write, whether or not their DataStore is readable or shown here."""

from __future__ import annotations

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
        self._written: dict[int, tuple[int, int]] = {}  # by inode: the row with its last content, and its mtime
        self._inodes: dict[bytes, int] = {}  # by the versions that the queue brings
        query = "SELECT number, operation FROM staged WHERE +feed_id = ? AND number <= ? AND number > ? ORDER BY number"
        for rows in reader.database.batches(query, store.feed_id, up_to, after=(0,), size=ROWS_PER_LOOK):
            for number, raw in rows:
                change = submit_pb2.StagedOperation.FromString(raw)
                self.note_place(change.operation)
                self._note_content(number, change)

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

    def _note_content(self, number: int, change: submit_pb2.StagedOperation) -> None:
        operation, attributes = change.operation, change.operation.set_attributes
        if attributes.inode in self._written and attributes.HasField("mtime_nanoseconds"):
            self._written[attributes.inode] = self._written[attributes.inode][0], attributes.mtime_nanoseconds
        if not (operation.HasField("set_content") or stat.S_ISREG(operation.create.mode)):
            return
        write = operation.create if operation.HasField("create") else operation.set_content
        if change.HasField("layout"):
            self._inodes[change.layout.version_id] = write.inode
        if not write.content.version_id or write.content.version_id in self._inodes:  # else a copy of a committed file
            mtime_ns = write.mtime_nanoseconds if write.HasField("mtime_nanoseconds") else operation.time_nanoseconds
            self._written[write.inode] = number, mtime_ns

    def names_of(self, number: int) -> Sequence[bytes]:
        """From the DataStore's top to an inode that a queued change names. They are not validated."""
        return self._reader.tree.committed().last_names(self._store, number, self._places)

    def path_of(self, store: DataStore, number: int) -> bytes:
        return b"/".join([store.path_before, *self.names_of(number)])

    def path_of_version(self, version_id: bytes) -> bytes | None:
        """None unless a queued change brings that version."""
        return self.path_of(self._store, self._inodes[version_id]) if version_id in self._inodes else None

    def files(self) -> Iterator[Node]:
        """The last written first; with number and mtime, and a mode for the user alone."""
        for inode in sorted(self._written, key=self._written.__getitem__, reverse=True):
            yield _FILE._replace(number=inode, mtime_ns=self._written[inode][1])

    def content(self, node: Node) -> Inline | VersionReference:
        """Raises: NotFound."""
        query = "SELECT operation FROM staged WHERE number = ?"
        if (raw := self._reader.database.value(query, self._written[node.number][0])) is None:
            raise NotFound("it was committed, retried or discarded meanwhile")
        return content_in(self._store.feed_id, content_of(submit_pb2.StagedOperation.FromString(raw).operation))


class QueuedLinks(QueuedFiles):
    """Also follows which names each file keeps. That takes more memory for each, which a coordinator is spared."""

    def __init__(self, reader: Reader, store: DataStore) -> None:
        self._given: dict[int, list[tuple[int, bytes]]] = {}  # by inode: each folder and name that it got
        self._entries: dict[tuple[int, bytes], int] = {}  # by folder and name: its last inode, 0 if removed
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

    def final_names(self, number: int) -> tuple[Sequence[bytes], bool]:
        """As `names_of`, by a link that the inode keeps if there is one; and whether another has taken that name."""
        tree = self._reader.tree.committed()
        committed = [(ino & NUMBER_MASK, name) for ino, name in tree.places_of(located(self._store, number))]
        places = [*reversed(self._given.get(number, ())), *committed]
        for place in places:
            if self._entries.get(place, number) == number:
                return tree.last_names(self._store, number, ChainMap({number: place}, self._places)), False
        return self.names_of(number), bool(places and self._entries[places[0]])
