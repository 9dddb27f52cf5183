"""Names reserved for operations on their way to this home. Pure; `reservation_service` drives it.

For an exclusive create, another member's mount reserves the name here, answers its program, and sends the operation
later, in order with its other changes.

    free --reserve--> reserved --the operation is committed, or given up, or its time is over--> free

Until then nothing else is put under that name (`committing`), and no mount gets the lease on the directory
(`LeaseTable.begin`), under which it could make the name from memory.

A mount that dies between reserving and journalling never sends its operation. Once its connection is closed, a
reservation therefore yields to the same member's next queued operation on that name. Never to an exclusive one: the
mount may be alive, and two programs would both have made the name.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from collective.catalog.commit.preconditions import ReservedNames, new_name
from collective.catalog.tree.operations import named_places
from collective.core.address import MAX_NAME_BYTES
from collective.core.bounded_map import BoundedMap
from collective.core.clustered_ids import AUTHOR_BYTES
from collective.transfer.writes.lease_table import RELEASED_SECONDS, Directory, LeaseTable
from collective.wire import feed_pb2, submit_pb2

RESERVED_SECONDS = 15.0
"""An operation takes well under a second to arrive. Longer would keep mounts of this home from the directory's lease
when the other home is gone."""

NAMES_PER_MEMBER = 1024  # beyond so many reservations, a member creates names by compare-and-set changes

RELEASED_NAMES = 4096

Author = tuple[str, bytes]
"""(member domain, the end of an operation's id), which tells that member's mounts apart"""


@dataclass(frozen=True)
class _Reservation:
    store_id: bytes
    place: tuple[int, bytes]
    made: int
    until: float
    is_orphaned: Callable[[], bool]

    @property
    def directory(self) -> Directory:
        return self.store_id, self.place[0]


class NameReservations:
    """The reserved names of all own DataStores, by the ids of their operations. `leases` are those of this home; times
    are monotonic seconds."""

    def __init__(self, leases: LeaseTable) -> None:
        self._leases = leases
        self._reservations: dict[tuple[str, bytes], _Reservation] = {}  # the oldest first
        self._holders: dict[tuple[bytes, tuple[int, bytes]], tuple[str, bytes]] = {}
        self._made: set[tuple[str, bytes, int]] = set()  # (writer, store id, number) of inodes on their way
        self._counts: Counter[str] = Counter()
        self._committing: set[tuple[bytes, tuple[int, bytes]]] = set()
        self._removing: dict[bytes, dict[tuple[int, bytes], Author]] = {}  # by store id: of its one running commit
        self._released = BoundedMap[tuple[bytes, tuple[int, bytes]], tuple[Author, float]](RELEASED_NAMES)

    def __len__(self) -> int:
        return len(self._reservations)

    def reserve(
        self,
        store_id: bytes,
        operation: feed_pb2.TreeOperation,
        now: float,
        is_orphaned: Callable[[], bool] = lambda: False,
    ) -> bool:
        """Reserve the name that the operation makes, which is free in the committed tree. May be repeated. False:
        another operation has it, or its writer has too many. `is_orphaned`: whether its connection is closed."""
        place = new_name(operation)
        assert place is not None, "it makes a name"
        id_ = operation.id.writer, operation.id.random
        holder = self._holders.get((store_id, place))
        if holder is not None or (store_id, place) in self._committing:
            return holder == id_
        if id_ in self._reservations or self._counts[id_[0]] >= NAMES_PER_MEMBER:
            return False
        reservation = self._reservations[id_] = _Reservation(
            store_id, place, operation.create.inode, now + RESERVED_SECONDS, is_orphaned
        )
        self._holders[store_id, place] = id_
        self._counts[id_[0]] += 1
        if reservation.made:
            self._made.add((id_[0], store_id, reservation.made))
        self._leases.begin((reservation.directory,))
        return True

    def _end_orphaned(self, store_id: bytes, operation: feed_pb2.TreeOperation) -> None:
        """End a reservation of the operation's new name that its writer has orphaned for another operation."""
        holder = self._holders.get((store_id, new_name(operation) or (0, b"")))
        if holder is None or holder[0] != operation.id.writer or holder[1] == operation.id.random:
            return
        if self._reservations[holder].is_orphaned():
            self.end(*holder)

    def is_taken(self, store_id: bytes, operation: feed_pb2.TreeOperation) -> bool:
        """Whether the name that the operation makes is reserved for another one."""
        holder = self._holders.get((store_id, new_name(operation) or (0, b"")))
        return holder not in (None, (operation.id.writer, operation.id.random))

    def note_removals(self, store_id: bytes, operations: Iterable[submit_pb2.StagedOperation], now: float) -> None:
        """Remember the names that committed operations have removed."""
        for (parent, name), author in _removals(operations).items():
            self._released[store_id, (parent, name[:MAX_NAME_BYTES])] = author, now
            self._leases.note_removal((store_id, parent), name[:MAX_NAME_BYTES], author[1], now)

    def is_handed_over(self, store_id: bytes, operation: feed_pb2.TreeOperation, now: float) -> bool:
        """Whether another mount has just removed the name. It may be a lock, whose next holder has to see what the
        last one wrote: a mount waits for that after a compare-and-set, not after a reservation."""
        place = new_name(operation) or (0, b"")
        if self._removing.get(store_id, {}).get(place) not in (None, _author(operation)):
            return True  # the database shows a commit before its outcomes are known here
        author, removed_at = self._released.get((store_id, place), (None, -math.inf))
        return author != _author(operation) and now < removed_at + RELEASED_SECONDS

    def end(self, writer: str, random: bytes) -> None:
        """The operation with that id is committed, given up or too late. May be repeated."""
        reservation = self._reservations.pop((writer, random), None)
        if reservation is None:
            return
        del self._holders[reservation.store_id, reservation.place]
        self._made.discard((writer, reservation.store_id, reservation.made))
        self._counts[writer] -= 1
        self._leases.finish((reservation.directory,))

    def end_old(self, now: float) -> float | None:
        """End the reservations whose time is over; when the next one's is, None without any."""
        while self._reservations:
            id_, oldest = next(iter(self._reservations.items()))
            if oldest.until > now:
                return oldest.until
            self.end(*id_)
        return None

    def has_any(self, writer: str) -> bool:
        """Whether a name is reserved for that member."""
        return self._counts[writer] > 0

    def is_making(self, writer: str, directory: Directory) -> bool:
        """Whether that member is creating the directory itself: no other program can have put a name into it."""
        return (writer, *directory) in self._made

    @contextmanager
    def committing(
        self, store_id: bytes, operations: Sequence[submit_pb2.StagedOperation], *, compare_and_set: bool = False
    ) -> Iterator[ReservedNames]:
        """Wraps one commit, and yields the reservations on the names that its operations create. During the block these
        names cannot be newly reserved; if it succeeds, the operations' own reservations end."""
        for change in operations if self._reservations and not compare_and_set else ():
            self._end_orphaned(store_id, change.operation)
        places = {place for change in operations if (place := new_name(change.operation)) is not None}
        names = {(store_id, place) for place in places}
        self._committing |= names
        self._removing[store_id] = _removals(operations)
        try:
            yield {place: holder for place in places if (holder := self._holders.get((store_id, place))) is not None}
            for change in operations if self._reservations else ():
                self.end(change.operation.id.writer, change.operation.id.random)
        finally:
            self._committing -= names
            del self._removing[store_id]


def _author(operation: feed_pb2.TreeOperation) -> Author:
    return operation.id.writer, operation.id.random[-AUTHOR_BYTES:]


def _removals(operations: Iterable[submit_pb2.StagedOperation]) -> dict[tuple[int, bytes], Author]:
    """(parent, name) -> who unlinks it or renames it away."""
    removals = (one.operation for one in operations if one.operation.WhichOneof("change") in ("unlink", "rename"))
    return {named_places(operation)[0]: _author(operation) for operation in removals}
