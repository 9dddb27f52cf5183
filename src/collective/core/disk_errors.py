"""Errors of a disk, by what its owner can do about them."""

import errno
import os
import traceback
from pathlib import Path

from collective.core.errors import INTERNAL_ERROR, CollectiveError, Full, Misconfigured

INODES_HINT = "delete files on it, or make its file system anew with more inodes (`df -i` counts them)"
THREADS_HINT = "raise the limit: `ulimit -u` or `-v`, TasksMax= in a unit, --pids-limit of a container; or free memory"
HUNG_HINT = "look at `dmesg`, and at the disk's cable, power or server; it is used again as soon as it answers"
READ_ONLY = "the file system is read-only"  # begins the message, which is all that another process sends of the cause
DAMAGE_ERRNOS = (errno.EIO, errno.EUCLEAN, errno.EBADMSG)  # a bad sector; ext4's and XFS's damaged metadata
FULL_BYTES = 1 << 20  # XFS and btrfs refuse new files while they show some free blocks


class Shortage(Misconfigured):
    """Descriptors or memory ran out, which may pass by itself."""


_OTHER_OWNER = "run as the user whom it belongs to, or give it to this one with `sudo chown -R`"
_KINDS: dict[int, tuple[type[CollectiveError], str, str]] = {
    errno.ENOSPC: (Full, "the disk is full", "make room or add storage"),
    errno.EDQUOT: (Full, "this user's quota on the disk is used up", "make room, or have the quota raised"),
    errno.EROFS: (
        Misconfigured,
        READ_ONLY,
        "Linux does that to a disk with errors: look at `dmesg`, repair it, mount it again for writing",
    ),
    errno.EIO: (
        Misconfigured,
        "the disk fails (input/output error)",
        "look at `dmesg` and `smartctl -a`, check the cable, replace the disk if it is broken",
    ),
    **dict.fromkeys(
        (errno.EUCLEAN, errno.EBADMSG),
        (
            Misconfigured,
            "the file system is damaged",
            "look at `dmesg`; unmount the disk, and repair it with fsck or xfs_repair",
        ),
    ),
    errno.ENOENT: (Misconfigured, "it is not there", "mount the disk that it lies on, or name the right folder"),
    errno.ENOTDIR: (Misconfigured, "a file stands where a folder should be", "name a folder"),
    errno.EEXIST: (Misconfigured, "a file stands where a folder should be", "name a folder"),
    errno.EACCES: (Misconfigured, "this user may not use it", _OTHER_OWNER),
    errno.EPERM: (Misconfigured, "this user may not use it", _OTHER_OWNER),
    errno.EXDEV: (
        Misconfigured,
        "its folders are on different disks",
        "keep them on one file system; mount a mergerfs pool with `-o ignorepponrename=true`",
    ),
    errno.EMFILE: (Shortage, "too many files are open", "raise the limit: `ulimit -n`, LimitNOFILE= in a unit"),
    errno.EFBIG: (
        Misconfigured,
        "a file may not be so large",
        "raise the limit: `ulimit -f`, LimitFSIZE= in a unit; or use another file system than FAT",
    ),
    errno.ENFILE: (Shortage, "too many files are open on this machine", "raise it: `sysctl fs.file-max`"),
    errno.ENOMEM: (Shortage, "memory is short", "free some, or raise the limit: MemoryMax= in a unit"),
}


def disk_error(error: OSError, what: str) -> CollectiveError:
    """An error of a disk as the kind of what helps: Full when there is no space, Misconfigured otherwise. It is local.

    `what` says what could not be done.
    """
    if error.errno == errno.ENOSPC and error.filename and lacks_inodes(os.path.dirname(os.fsdecode(error.filename))):
        return Full(f"no inodes are left, so the disk takes no more files: {what}", INODES_HINT).local()
    known = _KINDS.get(error.errno or 0)
    if known is None:
        return Misconfigured(f"{what}: {error.strerror or error}", "look at the disk and at `dmesg`").local()
    kind, cause, hint = known
    if error.errno == errno.EEXIST and error.filename:
        hint = f"move {os.fsdecode(error.filename2 or error.filename)} away, or {hint}"
    return kind(f"{cause}: {what}", hint).local()


def replace_failure(file: Path, what: str) -> CollectiveError | None:
    """The `disk_error` that keeps any process from replacing a file, so that it may be out of date; else None.

    Nothing is written. The file is opened, since ext4 need not show in its mount flags that an error made it read-only.
    """
    try:
        file.open("r+b").close()
        disk = os.statvfs(file)
    except OSError as error:
        return disk_error(error, what) if error.errno in (errno.EROFS, errno.EIO) else None
    is_full = disk.f_bavail * disk.f_frsize < FULL_BYTES or lacks_inodes(file)
    return disk_error(OSError(errno.ENOSPC, "", file), what) if is_full else None


def failed_file(error: OSError) -> object:
    """The file of an error, None if unknown. read(2) and write(2) name none, but the method of `Path` that called them
    is in the traceback."""
    callers = (frame.f_locals.get("self") for frame, _ in traceback.walk_tb(error.__traceback__))
    return error.filename or next((caller for caller in callers if isinstance(caller, Path)), None)


def is_shortage(error: BaseException | None) -> bool:
    """Whether descriptors or memory ran out, which says nothing about the file."""
    return isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM)


def unexpected_error(error: Exception) -> CollectiveError:
    """The error that a server returns for a handler's unexpected exception. It names only a resource shortage."""
    if isinstance(error, MemoryError):
        error = OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))
    if isinstance(error, OSError) and is_shortage(error):
        named = disk_error(error, "the coordinator or node cannot answer")
        return CollectiveError(named.message, named.hint).local()  # of no kind: it says nothing about the request
    return CollectiveError(INTERNAL_ERROR)


def lacks_inodes(folder: str | os.PathLike[str]) -> bool:
    """Whether a file system has free space but can make no more files. btrfs counts no inodes, and exfat-fuse reports
    its free blocks as inodes."""
    try:
        figures = os.statvfs(folder)
    except OSError:
        return False
    return figures.f_files > 0 and figures.f_favail == 0 and figures.f_bavail > 0
