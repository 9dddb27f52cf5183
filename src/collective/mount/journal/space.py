"""The size limit of a journal: what the settings allow, and what the disk can spare."""

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from collective.core.errors import Full
from collective.core.file_owners import open_or_create
from collective.core.sizes import GIB, KIB, MIB

CHECK_EVERY_BYTES = 8 * MIB  # how much is appended between two checks of the free disk space

LEAST_SEGMENT_BYTES = MIB
SEGMENTS = 8  # that a full journal has at least
BALLAST = "ballast"  # a file beside the segments
MOST_BALLAST_BYTES = 4 * MIB  # the settlement of 500,000 records
BLOCK_BYTES = 4 * KIB  # file systems free no less
SETTLEMENT_BYTES, LEAST_RECORD_BYTES = 8, 48  # of one record


@dataclass(frozen=True)
class JournalSettings:
    """Sizes in bytes, times in seconds."""

    bound_bytes: int = 4 * GIB
    """`--vfs-write-buffer`: how much may wait for the uploader."""

    segment_bytes: int = 64 * MIB
    """A file of the journal; disk comes back in these steps."""

    reserve_bytes: int = GIB
    """The journal never takes the disk's last bytes: so many stay free …"""

    reserve_share: float = 0.01
    """… or this share of the disk, whichever is less. A node on the same disk leaves more, so changes of names go on
    when it is full."""

    deadline_seconds: float = 25.0
    """How long a writer waits for space before it gets ENOSPC; less than the mount's own deadline, which says EIO."""

    def disk(self, folder: Path) -> tuple[int, int]:
        """The free bytes of a folder's disk, and how many of them the journal must leave free. Raises: OSError."""
        disk = os.statvfs(folder)
        total, free = disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize
        return free, min(self.reserve_bytes, int(total * self.reserve_share))


class JournalSpace:
    """The size of all segments, and whether more may be appended. A *retired* segment has no live records and is
    deleted by the next sync: it counts against the limit, but not towards `half_full`."""

    def __init__(self, folder: Path, settings: JournalSettings, total_bytes: int) -> None:
        self._folder = folder
        self._settings = settings
        self.total_bytes = total_bytes
        self._in_use_bytes = total_bytes  # without the segments that are retired
        self._set_limit(settings.bound_bytes)
        self._bytes_until_measure = 0
        self.node_reserve_bytes = 0
        """What nodes on the same disk leave free: they could not store what the journal took of that."""

    def allocate_ballast(self, record_count: int) -> None:
        """Reserve space, if the disk has it, to settle so many records and those of one more segment: that must be
        durable before a segment is deleted."""
        wanted = min(MOST_BALLAST_BYTES, SETTLEMENT_BYTES * (record_count + self.segment_bytes // LEAST_RECORD_BYTES))
        with suppress(OSError), open(open_or_create(self._folder / BALLAST, os.O_RDWR), "r+b") as ballast:
            if (size := ballast.seek(0, os.SEEK_END)) < wanted:
                try:
                    os.posix_fallocate(ballast.fileno(), size, wanted - size)
                except OSError:
                    ballast.truncate(size)  # the attempt may have taken the disk's last blocks

    def write_using_ballast(self, write: Callable[[], None]) -> None:
        """Repeat a write that finds the disk full, freeing little more ballast than it needs: the program that filled
        the disk would take the rest, which later settlements need. Raises: as `write`."""
        step_bytes = BLOCK_BYTES
        while True:
            try:
                return write()
            except Full:
                if not self._shrink_ballast(step_bytes):
                    raise
            step_bytes *= 2

    def _shrink_ballast(self, by_bytes: int) -> bool:
        with suppress(OSError):
            if size_bytes := (self._folder / BALLAST).stat().st_size:
                try:
                    os.truncate(self._folder / BALLAST, max(0, size_bytes - by_bytes) // BLOCK_BYTES * BLOCK_BYTES)
                except OSError:  # a copy-on-write file system may need space for that
                    (self._folder / BALLAST).unlink()
                return True
        return False

    def release_ballast(self) -> None:
        with suppress(OSError):
            (self._folder / BALLAST).unlink()

    def grown(self, size_bytes: int) -> None:
        self.total_bytes += size_bytes
        self._in_use_bytes += size_bytes
        self._bytes_until_measure -= size_bytes

    def retire(self, size_bytes: int) -> None:
        self._in_use_bytes -= size_bytes

    def deleted(self, size_bytes: int) -> None:
        """A retired segment was deleted."""
        self.total_bytes -= size_bytes

    def fits(self, size_bytes: int) -> bool:
        """Whether so many more bytes are within the last measured limit; False when `measure` is due."""
        return self._bytes_until_measure > 0 and self.total_bytes + size_bytes <= self._limit

    def measure(self, size_bytes: int) -> bool:
        """As `fits`, after computing the limit from the disk's free space. The journal takes at most half of what is
        available: on a node's disk each byte is stored a second time before the journal can drop it."""
        free, reserve = self._settings.disk(self._folder)
        on_disk = self.total_bytes + free - max(reserve, self.node_reserve_bytes)
        self._set_limit(max(0, min(self._settings.bound_bytes, on_disk // 2)))
        self._bytes_until_measure = CHECK_EVERY_BYTES
        return self.total_bytes + size_bytes <= self._limit

    def _set_limit(self, size_bytes: int) -> None:
        self._limit = size_bytes
        self.segment_bytes = min(self._settings.segment_bytes, max(LEAST_SEGMENT_BYTES, size_bytes // SEGMENTS))
        """The size at which a new segment begins. Space is freed by segments, so they are small on a tight disk."""

    @property
    def half_full(self) -> bool:
        """Whether the journal's contents should be sent soon."""
        return self._in_use_bytes > self._limit // 2

    def is_worth_compacting(self, live_bytes: int) -> bool:
        """Whether the journal is half full while its live records take at most a quarter of the limit."""
        return self.half_full and live_bytes <= self._limit // 4

    @property
    def over_hard_limit(self) -> bool:
        """Whether even changes of names must stop. They may exceed the limit for data by two segments."""
        return self._in_use_bytes > self._limit + 2 * self._settings.segment_bytes
