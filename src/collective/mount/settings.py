"""The settings of a mount: created by the process that starts it, read-only afterwards."""

from dataclasses import dataclass
from pathlib import Path

from collective.core.errors import Misconfigured
from collective.core.layout import MAX_CHUNK_SIZE_BYTES
from collective.core.sizes import GIB, KIB, MIB, format_size

MINIMUM_CACHE_BYTES = 2 * MAX_CHUNK_SIZE_BYTES  # one slot being read, one being filled
MAXIMUM_READ_AHEAD_BYTES = 1024 * MIB


@dataclass(frozen=True)
class MountSettings:
    """One mount. Sizes are bytes, times are seconds."""

    mountpoint: Path
    """An existing empty directory, absolute."""

    allow_other: bool = False
    """Other users of the machine see the mount too (a media server usually is another user)."""

    cache_size_bytes: int = 128 * MIB
    """`--memory-cache-size`: memory for plain bytes on their way to readers."""

    cache_folder: Path | None = None
    """`--cache-dir`, absolute: what is read from other homes stays on a disk …"""

    disk_cache_bytes: int = 0
    """… up to so much (`--vfs-cache-max-size`)."""

    journal_bytes: int = 4 * GIB
    """`--vfs-write-buffer`: how much may wait to be sent."""

    merged: tuple[tuple[bytes, str], ...] = ()
    """`--merged`: paths, each with a member's domain or "" for all, whose DataStores are shown as one folder; none: the
    library as it is."""

    read_ahead_bytes: int = 32 * MIB
    """`--vfs-read-ahead`: the most that is fetched ahead of one sequential reader."""

    parallel_fetches: int = 8
    """Fetches ahead of readers (2 MiB each) that run at one time, demanded ones not counted: enough for 1.6 GB/s at
    5 ms or 160 MB/s at 50 ms, few enough that a user who seeks on a thin line does not wait long behind them."""

    deadline_seconds: float = 30.0
    """An operation that takes longer answers EIO; a read that waits for homes that are away may take longer."""

    away_seconds: float = 300.0
    """For so long a read waits for the homes that have its bytes, before it answers EIO: longer than a coordinator
    takes to restart, or to convert a large database. Players wait as they do for a disk that spins up, and go on."""

    names_timeout_seconds: float = 5.0
    """`--dir-cache-time`: how long the kernel may use a name or attribute without asking again."""

    kernel_read_ahead_bytes: int = 256 * KIB
    """How far the kernel asks ahead of a sequential reader, and in which requests. Larger ones cost somewhat less
    processor time a byte, but a program that looks at a film's beginning has more fetched that it never reads."""

    read_only: bool = False
    """`--read-only`: nothing can be changed through this mount."""

    umask: int | None = None
    """Permission bits that no file or folder is shown with; None: what the names say."""

    file_perms: int | None = None
    """The permission bits that every regular file is shown with, before `umask`; None: the stored ones."""

    dir_perms: int | None = None
    """The same for folders."""

    uid: int | None = None
    """Everything belongs to this user; None: what the names say."""

    gid: int | None = None
    """Everything belongs to this group; None: what the names say."""

    idle_contents: int = 64
    """Contents whose read-ahead state and source are kept after the last close (players reopen for every read)."""

    def check(self) -> None:
        """Raises: Misconfigured for values that cannot work."""
        if self.cache_size_bytes < MINIMUM_CACHE_BYTES:
            raise Misconfigured(
                f"a cache of {format_size(self.cache_size_bytes)} is too small to read through",
                f"give --memory-cache-size (or, without --cache-dir, --vfs-cache-max-size) at least"
                f" {MINIMUM_CACHE_BYTES // MIB}MiB",
            )
        if not 0 <= self.read_ahead_bytes <= MAXIMUM_READ_AHEAD_BYTES:
            raise Misconfigured(
                f"a read-ahead of {format_size(self.read_ahead_bytes)} makes no sense",
                "give --vfs-read-ahead between 0 and 1GiB",
            )
        if self.deadline_seconds <= 0 or self.names_timeout_seconds < 0 or self.parallel_fetches < 1:
            raise Misconfigured("timeouts and counts of a mount must be positive", "see `collective mount --help`")
