"""Which file system a folder lies on, and whether that is mounted. All calls block."""

import fcntl
import os
from contextlib import suppress
from pathlib import Path

from collective.chunks.file_sync import syncs_as_one

FSTAB = Path("/etc/fstab")
_BTRFS_IOC_FS_INFO, _FS_INFO_BYTES, _UUID = 0x8400941F, 1024, slice(16, 32)  # Source: linux/btrfs.h


def file_system_id(folder: Path) -> str:
    """Equal for folders that share their free space: btrfs gives each subvolume its own `st_dev`. Raises: OSError."""
    with suppress(OSError):
        if not os.statvfs(folder).f_files:  # btrfs counts no inodes
            descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                if syncs_as_one(descriptor):  # mergerfs would pass the call on to one of its branches
                    return fcntl.ioctl(descriptor, _BTRFS_IOC_FS_INFO, bytes(_FS_INFO_BYTES))[_UUID].hex()
            finally:
                os.close(descriptor)
    return str(folder.stat().st_dev)


def mount_point_of(folder: Path) -> Path:
    """The folder need not exist. A subvolume within its own btrfs is no mount: it may be deleted like a folder."""
    folder = folder.resolve()
    for place in filter(os.path.ismount, (folder, *folder.parents)):
        with suppress(OSError):
            if file_system_id(place) == file_system_id(place.parent):
                continue
        return place
    return Path("/")


def fstab_mount_points() -> set[Path]:
    """Without bind mounts, which `ismount` may not recognise. Source: fstab(5)."""
    try:
        rows = [line.partition("#")[0].split() for line in os.fsdecode(FSTAB.read_bytes()).splitlines()]
    except OSError:
        return set()
    return {Path(row[1].replace(r"\040", " ")) for row in rows if row[3:] and "bind" not in row[3]}
