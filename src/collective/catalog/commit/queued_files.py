"""The files that this home's queued changes write, whether or not their DataStore is readable or shown here."""

import math
import stat
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from collective.catalog.commit.preconditions import content_of
from collective.catalog.database.packed_map import PackedMap
from collective.catalog.models import DataStore, Inline, Node, VersionReference, content_in, leading_folder
from collective.catalog.queries.queued_store import ROWS_PER_LOOK
from collective.catalog.queries.reader import Reader
from collective.catalog.tree.namespace import NUMBER_MASK, located
from collective.catalog.tree.operations import RENAME_EXCHANGE
from collective.core.errors import NotFound
from collective.core.spool import Spool
from collective.wire import feed_pb2, submit_pb2

_FILE = leading_folder(0)._replace(mode=stat.S_IFREG | 0o600, link_count=1)
_BRINGING = "SELECT operation FROM staged INDEXED BY staged_by_version WHERE version_id = ? AND feed_id = ? LIMIT 1"
Place = tuple[int, bytes]  # folder and name


class _Write(NamedTuple):
    inode: int
    change_id: tuple[str, bytes]
    previous: int | None  # the index of the inode's write before this one


class QueuedFiles:
    """Of one DataStore. It reads the queue `up_to` a number: not for event loops.

    Removed files count, since the owner may refuse the removal. So several files can have one path.
    """

    def __init__(self, reader: Reader, store: DataStore, up_to: float = math.inf) -> None:
        self._reader = reader
        self._store = store
        self._places: PackedMap[int, Place] = PackedMap()  # by inode: the last that it got
        query = "SELECT number, operation FROM staged WHERE +feed_id = ? AND number <= ? AND number > ? ORDER BY number"
        for rows in reader.database.batches(query, store.feed_id, up_to, after=(0,), size=ROWS_PER_LOOK):
            for _, raw in rows:
                self._note(reader.database.decode(submit_pb2.StagedOperation, raw).operation)

    def _note(self, operation: feed_pb2.TreeOperation) -> None:
        self.note_place(operation)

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

    def _give(self, number: int, place: Place) -> None:
        self._places[number] = place

    def names_of(self, number: int) -> Sequence[bytes]:
        """From the DataStore's top to an inode that a queued change names. They are not validated."""
        return self._reader.tree.committed().last_names(self._store, number, self._places.get)

    def path_of(self, store: DataStore, number: int) -> bytes:
        return b"/".join([store.path_before, *self.names_of(number)])

    def path_of_version(self, version_id: bytes) -> bytes | None:
        """None unless a queued change brings that version."""
        raw = self._reader.database.value(_BRINGING, version_id, self._store.feed_id)
        write = _write_in(self._reader.database.decode(submit_pb2.StagedOperation, raw).operation)
        return self.path_of(self._store, write.inode) if write else None


class QueuedLinks(QueuedFiles):
    """Also tracks each file's contents and remaining names. That takes more memory, so the coordinator does not use it.
    Changes are looked up by id, since a retry or an adoption renumbers their rows."""

    def __init__(self, reader: Reader, store: DataStore) -> None:
        self._earlier_places: PackedMap[int, tuple[Place, ...]] = PackedMap()  # by inode, the latest first
        self._entries: PackedMap[Place] = PackedMap()  # the last inode at each, 0 if removed
        self._writes: Spool[_Write] = Spool(reader.database.path.parent)
        self._last_writes: PackedMap[int] = PackedMap()  # by inode: an index of `_writes`
        self._mtimes_ns: PackedMap[int] = PackedMap()  # by inode
        super().__init__(reader, store)

    def note_place(self, operation: feed_pb2.TreeOperation) -> None:
        match operation.WhichOneof("change"):
            case "unlink":
                self._entries[operation.unlink.parent, operation.unlink.name] = 0
            case "rename":
                self._entries[operation.rename.from_parent, operation.rename.from_name] = 0
        super().note_place(operation)

    def _give(self, number: int, place: Place) -> None:
        if number in self._places:
            self._earlier_places[number] = self._given(number)
        self._places[number], self._entries[place] = place, number

    def _given(self, number: int) -> tuple[Place, ...]:
        """The places that an inode got, the latest first."""
        return (last, *(self._earlier_places.get(number) or ())) if (last := self._places.get(number)) else ()

    def _note(self, operation: feed_pb2.TreeOperation) -> None:
        super()._note(operation)
        attributes = operation.set_attributes
        if attributes.HasField("mtime_nanoseconds") and attributes.inode in self._last_writes:
            self._mtimes_ns[attributes.inode] = attributes.mtime_nanoseconds
        if not (write := _write_in(operation)):
            return
        version_id = write.content.version_id
        if not version_id or self._reader.database.has(_BRINGING, version_id, self._store.feed_id):  # else a copy
            change_id = operation.id.writer, operation.id.random
            self._writes.extend([_Write(write.inode, change_id, self._last_writes.get(write.inode))])
            self._last_writes[write.inode] = len(self._writes) - 1
            mtime_ns = write.mtime_nanoseconds if write.HasField("mtime_nanoseconds") else operation.time_nanoseconds
            self._mtimes_ns[write.inode] = mtime_ns

    def files(self) -> Iterator[int]:
        """Their inode numbers, the last written first."""
        for index in reversed(range(len(self._writes))):
            if self._last_writes[inode := self._writes[index].inode] == index:
                yield inode

    def node(self, number: int) -> Node:
        """One of `files` with its mtime, and a mode for the user alone."""
        return _FILE._replace(number=number, mtime_ns=self._mtimes_ns[number])

    def content(self, node: Node) -> Inline | VersionReference:
        """Raises: NotFound."""
        if (row := next(self._rows(node))) is None:
            raise NotFound("its last change has left the queue meanwhile", "repeat the command")
        return row[1]

    def is_only_queued(self, node: Node) -> bool:
        """Whether the file's latest queued content is missing from this home's copy of the owner's feed.

        Without READ the row of a committed change can stay, since its entry is not opened.
        """
        for state, content in filter(None, self._rows(node)):
            if state != "done" or isinstance(content, Inline):
                return True
            return not self._reader.has_version(content.store_id, content.version_id)
        return False

    def _rows(self, node: Node) -> Iterator[tuple[str, Inline | VersionReference] | None]:
        """The state and the content of each write, the latest first; None for one that is committed or discarded."""
        query = "SELECT state, feed_id, operation FROM staged WHERE writer = ? AND random = ?"
        index = self._last_writes.get(node.number)
        while index is not None:
            _, change_id, index = self._writes[index]
            if row := self._reader.database.row(query, *change_id):
                change = self._reader.database.decode(submit_pb2.StagedOperation, row[2])
                yield row[0], content_in(row[1], content_of(change.operation))
            else:
                yield None

    def final_names(self, number: int) -> tuple[Sequence[bytes], bool]:
        """As `names_of`, by a link that the inode keeps if there is one; and whether another has taken that name."""
        tree = self._reader.tree.committed()
        committed = [(ino & NUMBER_MASK, name) for ino, name in tree.places_of(located(self._store, number))]
        places = [*self._given(number), *committed]
        if kept := next((place for place in places if self._entries.get(place) in (None, number)), None):
            names = tree.last_names(self._store, number, lambda one: kept if one == number else self._places.get(one))
            return names, False
        return self.names_of(number), bool(places and self._entries[places[0]])


def _write_in(operation: feed_pb2.TreeOperation) -> feed_pb2.Create | feed_pb2.SetContent | None:
    """The part that gives a regular file its content."""
    if operation.HasField("set_content"):
        return operation.set_content
    return operation.create if stat.S_ISREG(operation.create.mode) else None
