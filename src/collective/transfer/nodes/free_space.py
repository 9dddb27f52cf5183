"""How much space this home's nodes have for data that programs write into its mounts.

Written data waits in a mount's journal until a node has stored it, so it needs space twice for a while. If the journals
are on a node's disk, their size counts as free here, since it comes back once they are sent. `LeaseService` subtracts
the data that waits in them.
"""

from collections.abc import Iterable
from copy import copy
from dataclasses import dataclass
from typing import NamedTuple

from collective.transfer.nodes.directory import free_together
from collective.transfer.nodes.record import NodeRecord


class StorageSpace(NamedTuple):
    """The space of all nodes, and that figure's age. `reserve_bytes`: what they keep free on the journals' disk."""

    total_bytes: int
    free_bytes: int
    age_seconds: float = 0.0
    reserve_bytes: int = 0


@dataclass(frozen=True)
class JournalDisk:
    """The disk of the mounts' journals: its file system's id (as nodes report theirs), its free space, the reserve that
    the journals leave free, and their size."""

    file_system: bytes
    free_bytes: int
    reserve_bytes: int
    size_bytes: int


def space_on_nodes(nodes: Iterable[NodeRecord]) -> tuple[int, int]:
    """(free bytes, all bytes) of the nodes that can be written to, as they tell them."""
    known = [node.writable_status for node in nodes if node.writable_status is not None]
    free = free_together(known)
    return free, free + sum(status.capacity_bytes - status.free_bytes for status in known)


def space_of(nodes: Iterable[NodeRecord], journals: JournalDisk, age_seconds: float) -> StorageSpace:
    """Nodes that do not answer, are read-only or are being emptied have no free space."""
    known, reserve = [], 0
    for node in nodes:
        if (status := copy(node.writable_status)) is None:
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
