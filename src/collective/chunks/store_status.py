"""The status that a disk of chunks reports. `NodeStatusReply` has each field under the same name."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class StoreStatus:
    """Bytes and counts; `free_bytes` is what may still be written here, reserve and pledge considered."""

    capacity_bytes: int
    used_bytes: int
    free_bytes: int
    chunk_count: int
    quarantined_count: int
    reserve_bytes: int
    disk_room_bytes: int  # free beyond the reserve, whatever the pledge
    disk_errors: int = 0  # since the opening: what the disk did not let be written or read
    last_disk_error: str = ""
    lacks_inodes: bool = False  # it takes no more files, whatever is free
    is_read_only: bool = False
    last_disk_hint: str = ""
