"""Names that are free and kept so for one operation that is on its way (docs/protocol/write-queue.md)."""

from __future__ import annotations

import errno
from collections.abc import Container, Mapping
from types import MappingProxyType

from collective.catalog.commit.preconditions import Obstacle, Violation, named_places
from collective.wire import feed_pb2

ReservedNames = Mapping[tuple[int, bytes], tuple[str, bytes]]
"""(inode number of the directory, name) -> id of the operation that alone may make it, as (writer, random part)."""

NOTHING_RESERVED: ReservedNames = MappingProxyType({})


def new_name(operation: feed_pb2.TreeOperation) -> tuple[int, bytes] | None:
    """(inode number of the directory, name) under which an operation puts something, if it does."""
    places = named_places(operation)
    return places[-1] if places and not operation.HasField("unlink") else None


def find_reservation(
    reserved: ReservedNames, operation: feed_pb2.TreeOperation, done: Container[bytes]
) -> Obstacle | None:
    """What keeps an operation from a name that is reserved for another. `done`: the random parts of the ids of what the
    same writer had committed just before; their reservations are over."""
    name = new_name(operation)
    holder = reserved.get(name) if name is not None else None
    if holder is None or holder == (operation.id.writer, operation.id.random):
        return None
    if holder[0] == operation.id.writer and holder[1] in done:
        return None
    return Obstacle(Violation.NAME_TAKEN, errno.EEXIST, "another program is making that name right now")
