"""How files and their names become durable, by what a disk's file system does when it is asked.

On ordinary file systems one `syncfs` covers any number of files. On FUSE (mergerfs, sshfs, ntfs-3g) and network file
systems it reaches the program or server in front of the disks, and not the disks: the kernel asks FUSE programs for
it on virtiofs alone. There each file is synced; and since mergerfs does not pass on the sync of a folder either, each
file once more under its new name, which makes the name durable on ext4, XFS and btrfs below it.
"""

import ctypes
import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait

from collective.core.system_calls import checked

SYNCS_AT_ONCE = 16  # they share commits of the journal below

# f_type of file systems whose syncfs waits for the disk; of others it is not believed. Source: linux/magic.h, statfs(2)
_SYNCED_AS_ONE = frozenset(
    {
        0xEF53,  # ext2, ext3, ext4
        0x58465342,  # XFS
        0x9123683E,  # btrfs
        0xF2F52010,  # F2FS
        0x2FC12FC1,  # ZFS
        0xCA451A4E,  # bcachefs
        0x3153464A,  # JFS
        0x794C7630,  # overlayfs: syncs the file system of its upper folder
        0x01021994,  # tmpfs: nothing of it is durable
    }
)

_LIBC = ctypes.CDLL(None, use_errno=True)
_STATFS_BYTES = 512  # more than any struct statfs has


def syncs_as_one(descriptor: int) -> bool:
    """Whether `sync_file_system` makes durable what was written to the file system of a descriptor. Raises: OSError."""
    figures = ctypes.create_string_buffer(_STATFS_BYTES)
    checked(_LIBC.fstatfs(descriptor, figures))
    return ctypes.c_long.from_buffer(figures).value & 0xFFFFFFFF in _SYNCED_AS_ONE  # f_type is the first field


def sync_file_system(descriptor: int) -> None:
    """Make everything durable on the file system that a descriptor is of, if it `syncs_as_one`. Raises: OSError.

    Since Linux 5.8 it also reports write-back errors since the descriptor was opened.
    """
    checked(_LIBC.syncfs(descriptor))


def sync_everything(descriptor: int) -> None:
    """Sync a descriptor's whole file system, whatever its type; meant for start-up. Raises: OSError (never for FUSE and
    network file systems).

    Raises: OSError (not of FUSE and network file systems).
    """
    if syncs_as_one(descriptor):
        sync_file_system(descriptor)
    else:
        os.sync()  # every disk of this machine, those below a FUSE file system too


def sync_each_file(descriptors: Sequence[int], pool: ThreadPoolExecutor | None = None) -> None:
    """Make files durable one by one, with a pool some at once; returns when all are done. Raises: OSError."""
    if pool is None or len(descriptors) == 1:
        for descriptor in descriptors:
            os.fsync(descriptor)
        return
    syncs = [pool.submit(os.fsync, descriptor) for descriptor in descriptors]
    wait(syncs)  # for all, also after a failure: no thread may close a file that is being synced
    for sync in syncs:
        sync.result()
