"""How much space this home's nodes have for new data, and what to do when it runs out.

Written data waits in a mount's journal until a node has stored it, so it needs space twice for a while. If the journals
are on a node's disk, their size counts as free here, since it comes back once they are sent. `LeaseService` subtracts
the data that waits in them.
"""

from collections.abc import Container, Iterable, Sequence
from copy import copy
from dataclasses import dataclass
from typing import NamedTuple

from collective.core.disk_errors import INODES_HINT
from collective.core.sizes import format_size
from collective.transfer.nodes.record import NodeRecord
from collective.wire import lane_pb2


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


def free_together(statuses: Iterable[lane_pb2.NodeStatusReply]) -> int:
    """The bytes that nodes can still take: those on one file system share what is free of it. Nodes of earlier releases
    do not report that, and count each by itself."""
    by_disk: dict[bytes | int, int] = {}
    for index, status in enumerate(sorted(statuses, key=lambda status: status.disk_room_bytes)):
        disk = status.file_system or index
        free = by_disk.get(disk, 0) + status.free_bytes
        by_disk[disk] = min(free, status.disk_room_bytes or free)
    return sum(by_disk.values())


def space_on_nodes(nodes: Iterable[NodeRecord]) -> tuple[int, int]:
    """(free bytes, all bytes) of the nodes that can be written to, as they report them."""
    known = [node.writable_status for node in nodes if node.writable_status is not None]
    free = free_together(known)
    return free, free + sum(status.capacity_bytes - status.free_bytes for status in known)


def space_of(
    nodes: Sequence[NodeRecord], journals: JournalDisk, age_seconds: float, draining: Container[str] = ()
) -> StorageSpace:
    """Nodes that do not answer, are read-only or are `draining` have no free space. Without any other node the total
    is 0, which means unknown: writes then wait in the journals."""
    if not any(node.writable_status and str(node.address) not in draining for node in nodes):
        return StorageSpace(0, 0, age_seconds)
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


def free_space_hint(nodes: Sequence[NodeRecord], draining: Container[str], *, has_overflow: bool) -> str:
    """What the user can do about a write that does not fit. `draining`: addresses of nodes that are being emptied."""
    usable = [node for node in nodes if str(node.address) not in draining] or nodes
    answering = [(node, node.status) for node in usable if node.status is not None]
    for node, status in answering:
        if status.lacks_inodes:
            return f"no inodes are left on the disk of {node.address.local_part}: {INODES_HINT}"
    reserves = [status.reserve_bytes for _, status in answering]
    stays = f" (the last {format_size(max(reserves))} of it stay free)" if any(reserves) else ""
    names = " or ".join(node.address.local_part for node, status in answering if not status.is_read_only)
    disk = f"the disk of {names}" if names and len(nodes) > 1 else "its disk"
    hint = f"free what was removed (`collective trash empty`), make room on {disk}{stays}, raise --storage"
    if has_overflow:
        hint += ", or add a node; overflow is on and may make room within minutes (see `collective status`)"
    else:
        hint += ", add a node, or let old files move to other homes (`collective datastore set PATH --overflow`)"
    if any(status.capacity_bytes < node.capacity_bytes for node, status in answering):  # the disk is the limit
        hint += "; deleting frees no space while a btrfs or ZFS snapshot has the files"
    return hint
