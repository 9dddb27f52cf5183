"""How much space this home's nodes have for data that programs write into its mounts.

Theory: written data waits in a mount's journal until a node has stored it, so it needs space twice for a while. Where
the journals are on the disk of a node they take from its free space what they give back once all is sent; that counts
as free here. What waits in them does not (`LeaseService` subtracts it).
"""

from __future__ import annotations

from collections.abc import Iterable
from copy import copy
from dataclasses import dataclass
from typing import NamedTuple

from collective.transfer.nodes.directory import free_together
from collective.transfer.nodes.record import NodeRecord


class StorageSpace(NamedTuple):
    """Bytes of all nodes, how long ago that was so, and what they leave free of the disk that the journals lie on."""

    total_bytes: int
    free_bytes: int
    age_seconds: float = 0.0
    reserve_bytes: int = 0


@dataclass(frozen=True)
class JournalDisk:
    """Where the journals of this home's mounts lie: the file system's name (as nodes tell theirs), what is free
    of it, what the journals leave of that, and what they take."""

    file_system: bytes
    free_bytes: int
    reserve_bytes: int
    size_bytes: int


def nodes_room(nodes: Iterable[NodeRecord]) -> tuple[int, int]:
    """(free bytes, all bytes) of the nodes that can be written to, as they tell them."""
    known = [node.room for node in nodes if node.room is not None]
    free = free_together(known)
    return free, free + sum(status.capacity_bytes - status.free_bytes for status in known)


def space_of(nodes: Iterable[NodeRecord], journals: JournalDisk, age_seconds: float) -> StorageSpace:
    """Nodes that do not answer, are read-only or are being emptied have no free space."""
    known, reserve = [], 0
    for node in nodes:
        if (status := copy(node.room)) is None:
            continue
        if status.file_system and status.file_system == journals.file_system and not status.lacks_inodes:
            reserve = max(reserve, status.reserve_bytes)
            on_disk = journals.free_bytes - max(journals.reserve_bytes, status.reserve_bytes) + journals.size_bytes
            status.disk_room_bytes = max(0, on_disk)
            status.free_bytes = max(0, min(node.capacity_bytes - status.used_bytes, on_disk))
        known.append(status)
    free = free_together(known)
    taken = sum(max(status.capacity_bytes - status.free_bytes, status.used_bytes) for status in known)
    return StorageSpace(taken + free, free, age_seconds, reserve)
