"""Problems of the home's own folder: its disk, its certificates, its mounts, and the backup of its lists of chunks."""

import errno
import os
import shutil
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from collective.core.disk_errors import disk_error
from collective.core.errors import CollectiveError
from collective.core.mount_table import is_volatile
from collective.core.printable import quote
from collective.core.processes import continue_line
from collective.core.sizes import format_size, format_span
from collective.health.finding import Finding
from collective.transfer.nodes.record import NodeRecord

CERTIFICATE_WARNING_SECONDS = 14 * 86400.0  # it should have been renewed when 30 days were left
HOME_DISK_INODES = 100  # more than the coordinator's ballast frees
HOME_DISK_SLOW_SECONDS = 5.0  # a busy disk takes a second or two
HOME_DISK_SHARE, HOME_DISK_BYTES = 100, 100_000_000  # the lesser is little space for a database


def mount_findings(unserved: Mapping[str, int]) -> Iterable[Finding]:
    """`unserved`: folders by the number of their mount's suspended process, 0 when that is gone."""
    for directory, pid in unserved.items():
        if pid:
            yield Finding(
                "error",
                f"the mount at {directory} is suspended: programs wait there",
                f"continue its process: {continue_line(pid)}",
                "mount-suspended",
                directory,
            )
            continue
        yield Finding(
            "error",
            f"the mount at {directory} has ended: programs get errors there",
            f"a service restarts it by itself; without one: collective mount {quote(directory)} with its options."
            " collective logs --process mount says why it ended; if not, look in `dmesg` for a lack of memory",
            "mount-ended",
            directory,
        )


def stale_mount_findings(records: Iterable[Mapping[str, Any]]) -> Iterable[Finding]:
    """Of the running mounts with these status records."""
    for directory in (record["directory"] for record in records if record.get("database_replaced")):
        yield Finding(
            "error",
            f"the mount at {directory} shows an old state: the home was moved, or its database replaced, while it ran",
            f"restart its service; without one: collective umount {quote(directory)}, and mount again",
            "mount-stale",
            directory,
        )


def home_disk_findings(home: Path, write_delay_seconds: float = 0.0) -> Iterable[Finding]:
    """The disk with the database, which need not be that of a storage node."""
    if is_volatile(home):
        yield Finding(
            "warning",
            f"this home loses its keys and its database when the machine restarts: {home} lies in memory",
            "stop the coordinator, copy that folder to a disk with `cp -a`, remove heads/place in the copy, and name"
            " the copy with --home",
            "home-disk-volatile",
        )
    if write_delay_seconds > HOME_DISK_SLOW_SECONDS:
        yield Finding(
            "warning",
            f"a write to the disk with this home's database has waited for {write_delay_seconds:.0f} s",
            f"changes wait too; if it happens often, see `dmesg`, or move {home} to a faster disk",
            "home-disk-slow",
        )
    try:
        (home / "lock").open("r+b").close()  # ext4 need not show in its mount flags that an error made it read-only
    except OSError as error:
        if error.errno in (errno.EROFS, errno.EIO):
            failure = disk_error(error, f"the database in {home} takes no changes")
            yield Finding("error", failure.message, failure.hint, "home-disk-failed")
    try:
        total_bytes, _, free_bytes = shutil.disk_usage(home)
        disk = os.statvfs(home)
    except OSError:
        return  # the coordinator ends for that
    if free_bytes < min(total_bytes // HOME_DISK_SHARE, HOME_DISK_BYTES):
        yield Finding(
            "warning" if free_bytes else "error",
            f"the disk with this home's database has {format_size(free_bytes)} left: changes need room there",
            f"make room on the disk of {home}; all goes on by itself then",
            "home-disk-full",
        )
    elif disk.f_favail < min(disk.f_files // HOME_DISK_SHARE, HOME_DISK_INODES):
        yield Finding(
            "warning",
            f"the disk with this home's database has {disk.f_favail} of its inodes left: changes need room there",
            f"delete files on the disk of {home}; `df -i` counts its inodes",
            "home-disk-full",
        )


def journal_findings(mounts: Path, unreadable: Mapping[Path, OSError]) -> Iterable[Finding]:
    """Of journals that cannot be listed: on a failing disk, or after `sudo collective mount`."""
    for path, error in unreadable.items():
        if not isinstance(error, PermissionError):
            failure = disk_error(error, f"the coordinator cannot see or send changes left in {path}")
            yield Finding("warning", failure.message, failure.hint, "journal-unreadable")
    if any(isinstance(error, PermissionError) for error in unreadable.values()):
        yield Finding(
            "warning",
            "a mount's journal belongs to another user: the coordinator cannot see or send changes left in it",
            f"unmount, run sudo chown -R {os.geteuid()} {quote(os.path.realpath(mounts.parent))}, and mount"
            " without sudo",
            "journal-unreadable",
        )


def page_backup_findings(failure: CollectiveError | None) -> Iterable[Finding]:
    """`failure`: why the second copy of the lists of chunks is behind the database."""
    if failure is not None:
        what = f"new files with one copy would not survive the loss of this home's database ({failure.message})"
        yield Finding("warning", what, f"{failure.hint}; it is tried again within ten minutes", "page-backup-failed")


def separate_bucket_notes(nodes: Sequence[NodeRecord], page_backup: str) -> Iterable[Finding]:
    """For a coordinator whose own node has no bucket: it has no key for those of other nodes."""
    if any(node.is_bucket for node in nodes):
        what = (
            "files with one copy would not survive the loss of this machine: their lists of chunks are not saved to a"
            " further node's bucket"
        )
        yield Finding("note", what, f"back up {page_backup}", "pages-not-in-bucket")


def certificate_findings(left_seconds: float, *, needs_root: bool = False) -> Iterable[Finding]:
    """`left_seconds`: until the first certificate in the coordinator's chain expires. `needs_root`: that of an
    authority, which only the root's key renews, ends as well."""
    if left_seconds <= 0:
        yield Finding(
            "error",
            "this home's certificates have ended, and other members refuse it",
            "it asks them for new ones by itself, as soon as a home that has them is reached; compare the clocks too;"
            " meanwhile `get` reads your own files while the coordinator is stopped"
            + (
                "; if the home that admits members is gone, a deputy runs: collective federation take-over" * needs_root
            ),
            "certificate",
        )
    elif left_seconds < CERTIFICATE_WARNING_SECONDS:
        yield Finding(
            "warning",
            f"the coordinator's certificate ends in {format_span(left_seconds)}",
            "its authority ends too: the home that admits members has to run, or a deputy has to take over"
            if needs_root
            else "it renews itself where identity/member-ca.key lies in this home; the log says what failed",
            "certificate",
        )
