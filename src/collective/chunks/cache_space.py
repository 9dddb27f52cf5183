"""Keeps a read cache within its size limit, and leaves free space on its disk.

What was read once goes first: `new`, while it has over a tenth of the limit, then what was used longest ago. So a
library scan, or a film that is seen once, does not push out what is played often. The edges of large files go last, as
long as they have at most a quarter.
"""

import errno
import fcntl
import heapq
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from copy import copy
from pathlib import Path
from typing import NamedTuple

from collective.chunks.file_systems import mount_point_of
from collective.chunks.read_cache import BLOCK_BYTES, EDGES, KEPT, NEW, PAGES
from collective.core.errors import CollectiveError
from collective.core.sizes import GIB
from collective.core.spool import Spool

STEPS = 32  # the folder is scanned after each 1/STEPS of the limit is written; other processes write too
ORDER = (((PAGES,), 1 / 16), ((EDGES,), 1 / 4), ((NEW,), 1 / 10), ((NEW, KEPT), 0), ((EDGES, PAGES), 0))
"""Eviction order: files of these areas, while the areas use more than this share of the limit."""
FREE_SHARE, LEAST_FREE_BYTES = 10, 8 * GIB  # a tenth of the disk stays free, and at least 8 GiB


class CachedFile(NamedTuple):
    """`used`: when, in seconds since 1970; `size_bytes`: what it takes of the disk."""

    area: str
    used: float
    size_bytes: int
    path: str


def choose_victims(files: Sequence[CachedFile], excess_bytes: int, limit_bytes: int) -> Iterator[CachedFile]:
    """The files to evict so that `excess_bytes` become free."""
    taken: Counter[str] = Counter()  # bytes by area
    for file in files:
        taken[file.area] += file.size_bytes
    gone: set[str] = set()
    for areas, share in ORDER:
        wanted_bytes = min(excess_bytes, sum(taken[area] for area in areas) - int(share * limit_bytes))
        if wanted_bytes <= 0:
            continue
        for file in _oldest((file for file in files if file.area in areas and file.path not in gone), wanted_bytes):
            taken[file.area] -= file.size_bytes
            excess_bytes -= file.size_bytes
            gone.add(file.path)
            yield file


def _oldest(files: Iterable[CachedFile], wanted_bytes: int) -> list[CachedFile]:
    """The oldest that have `wanted_bytes` together, in order. Only they stay in memory: a cache may have millions."""
    heap: list[tuple[float, int, CachedFile]] = []  # the newest on top
    for place, file in enumerate(files):
        heapq.heappush(heap, (-file.used, -place, file))
        wanted_bytes -= file.size_bytes
        while wanted_bytes + heap[0][2].size_bytes <= 0:
            wanted_bytes += heapq.heappop(heap)[2].size_bytes
    return [file for _, _, file in sorted(heap, reverse=True)]


class CacheSpace:
    """Keeps one folder within `limit_bytes`. `promised_bytes`: what storage nodes on the same disk may still fill. Its
    methods block."""

    def __init__(self, folder: Path, limit_bytes: int, promised_bytes: Callable[[], int] = lambda: 0) -> None:
        self._folder = folder
        self._limit_bytes = limit_bytes
        self._promised_bytes = promised_bytes
        self._step_bytes = max(1, limit_bytes // STEPS)
        self._bytes_until_scan = 0
        self._has_space = False
        self._was_scanned = False
        self.mount_point = mount_point_of(folder)
        self._error: OSError | None = None  # of the last scan

    @property
    def is_closed(self) -> bool:
        """Whether the last scan found that nothing can be written."""
        return self._was_scanned and not self._has_space

    def take(self, size_bytes: int) -> bool:
        """Whether so much may be written. Raises: OSError where the disk is unmounted, read-only or failing."""
        self._bytes_until_scan -= size_bytes
        if self._bytes_until_scan < 0 or not os.path.ismount(self.mount_point):
            self.look()
        if self._error is not None:
            raise copy(self._error)  # the traceback of one that is kept would grow
        return self._has_space

    def look_for_others(self) -> None:
        """Evict files if other programs filled the disk, and notice when a failed disk can be used again."""
        with suppress(OSError, CollectiveError):  # nothing was cached yet, or the disk is gone
            if self._error is not None or self._spare_bytes() < 0:
                self.look()

    def look(self) -> None:
        """Scan the folder and evict what is over the limit, one process at a time."""
        self._bytes_until_scan, self._was_scanned, self._error = self._step_bytes, True, None
        try:
            if not os.path.ismount(self.mount_point):  # the cache would fill the disk below, hidden from then on
                self.mount_point.stat()  # a failing disk has its own error
                raise FileNotFoundError(errno.ENOENT, "no disk is mounted", str(self.mount_point))
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            with (self._folder / "lock").open("w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                files = Spool(self._folder, self._files())
                used = sum(file.size_bytes for file in files)
                allowed = min(self._limit_bytes - 2 * self._step_bytes, used + self._spare_bytes() - self._step_bytes)
                for file in choose_victims(files, used - allowed, self._limit_bytes) if used > allowed else ():
                    with suppress(FileNotFoundError):
                        os.unlink(file.path)
            self._has_space = allowed > 0
        except OSError as error:
            self._has_space, self._error = False, copy(error)
        except CollectiveError:
            self._has_space = False

    def _spare_bytes(self) -> int:
        disk = os.statvfs(self._folder)
        floor = max(disk.f_blocks * disk.f_frsize // FREE_SHARE, LEAST_FREE_BYTES) + self._promised_bytes()
        return disk.f_bavail * disk.f_frsize - floor

    def _files(self) -> Iterator[CachedFile]:
        for area in (NEW, KEPT, EDGES, PAGES):
            for folder in range(256):
                with suppress(FileNotFoundError), os.scandir(self._folder / area / f"{folder:02x}") as entries:
                    for entry in filter(os.DirEntry.is_file, entries):  # not the folders of a NAS indexer
                        with suppress(FileNotFoundError):
                            facts = entry.stat(follow_symlinks=False)
                            yield CachedFile(area, facts.st_mtime, facts.st_blocks * BLOCK_BYTES, entry.path)
