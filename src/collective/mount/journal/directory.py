"""Chooses the journal of a mount: one folder and one lock each.

    <home>/mounts/journal-1/lock, mountpoint, 00000001.segment, …

A journal belongs to the process that holds its lock (flock), which the kernel releases however that process ends. A
mount resumes the journal of its mountpoint, so programs find there what they wrote, also while it cannot be sent.

Journals without a mount are sent by a *recovery process*. It gives way to a mount: it writes its process into the lock
file and may be ended at any moment, since the end of a process loses nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import signal
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from collective.core.errors import Conflict
from collective.core.observe import Observer
from collective.core.processes import process_start
from collective.core.whole_files import replace_file
from collective.mount.journal.journal import Journal
from collective.mount.journal.recovery import recover
from collective.mount.journal.segments import SUFFIX, disk_failure
from collective.mount.journal.space import JournalSettings

LOOKED_AT_SECONDS = 0.02  # a process that looks at a lock has it for some microseconds
RECOVERY_SECONDS = 5.0  # how long a recovery process that got the signal to end is waited for
POLL_SECONDS = 0.005
PID_BYTES = 64
PREFIX = "journal-"
MOUNTPOINT = "mountpoint"
STAT_BLOCK_BYTES = 512  # of st_blocks, whatever the file system's
MOST_JOURNALS = 256  # mounts of one home at one time


def is_locked(folder: Path) -> bool:
    """Whether a process has the journal in `folder`. Raises: Unreachable (the disk)."""
    lock = JournalLock(folder)
    try:
        return not lock.try_take()
    finally:
        lock.release()


class JournalLock:
    """The lock of the journal in `folder`, which is made when it is missing. Raises: Full, Unreachable (the disk)."""

    def __init__(self, folder: Path) -> None:
        try:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._descriptor = os.open(folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise disk_failure(error, f"the journal at {folder} cannot be opened") from error

    def try_take(self) -> bool:
        """Whether it is ours now."""
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    async def take(self, *, for_recovery: bool) -> bool:
        """Try to lock the journal; whether it is ours now. A mount ends a recovery process that has it; a recovery
        process leaves it to a mount."""
        if not await self._taken_within(LOOKED_AT_SECONDS) and (for_recovery or not await self._end_recovery()):
            return False
        os.ftruncate(self._descriptor, 0)
        if for_recovery:
            os.pwrite(self._descriptor, f"{os.getpid()} {process_start(os.getpid())}".encode(), 0)
        return True

    def release(self) -> None:
        """Others may have it."""
        os.close(self._descriptor)

    async def _taken_within(self, seconds: float) -> bool:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        while not self.try_take():
            if loop.time() >= deadline:
                return False
            await asyncio.sleep(POLL_SECONDS)
        return True

    async def _end_recovery(self) -> bool:
        words = os.pread(self._descriptor, PID_BYTES, 0).split()
        if len(words) != 2 or process_start(int(words[0])) != int(words[1]):
            # a mount has it, or a recovery process that is in another container or has just ended
            return self.try_take()
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(words[0]), signal.SIGTERM)
        return await self._taken_within(RECOVERY_SECONDS)


def unfinished_journals(folder: Path) -> Mapping[int, bool]:
    """The journals that may hold something unsent, by number: whether a process has each. Raises: Unreachable."""
    try:
        unfinished = {path.parent for path in folder.glob(f"{PREFIX}[0-9]*/*{SUFFIX}")}
        return {_number(path): is_locked(path) for path in unfinished}
    except OSError as error:
        raise disk_failure(error, f"the journals in {folder} cannot be listed") from error


def journal_path(folder: Path, number: int) -> Path:
    """Where a journal lies among those of its home."""
    return folder / f"{PREFIX}{number}"


def journals_bytes(folder: Path) -> int:
    """What the journals of a home take of their disk."""
    return sum(one.st_blocks for one in _stat_all(folder.glob(f"{PREFIX}[0-9]*/*{SUFFIX}"))) * STAT_BLOCK_BYTES


def newest_record(journal: Path) -> int:
    """When the journal at a path was last appended to, in nanoseconds since 1970; 0 when it holds nothing."""
    return max((one.st_mtime_ns for one in _stat_all(journal.glob("*" + SUFFIX))), default=0)


def _stat_all(segments: Iterable[Path]) -> Iterator[os.stat_result]:
    for path in segments:
        with contextlib.suppress(FileNotFoundError):  # its process has just deleted it
            yield path.stat()


def _mountpoint_of(journal: Path) -> Path | None:
    try:
        return Path(os.fsdecode((journal / MOUNTPOINT).read_bytes()))
    except OSError:
        return None


def _number(path: Path) -> int:
    return int(path.name[len(PREFIX) :])


class JournalFolder:
    """The journals of one home. `boot_id` names this start of the machine."""

    def __init__(self, folder: Path, settings: JournalSettings, boot_id: bytes, observer: Observer) -> None:
        self._folder = folder
        self._settings = settings
        self._boot_id = boot_id
        self._observer = observer
        self._lock: JournalLock | None = None
        self.number = 0
        """Of the journal that is ours."""

    @property
    def path(self) -> Path:
        """Of the journal that is ours."""
        return journal_path(self._folder, self.number)

    async def open(self, mountpoint: Path) -> Journal:
        """The journal for a mount, with what its last process had not sent in `recovered`.

        Raises: Full, Unreachable, Conflict (too many mounts).
        """
        for number in self._candidates(mountpoint):
            if await self._take(number, for_recovery=False):
                if _mountpoint_of(self.path) != mountpoint:
                    with contextlib.suppress(OSError):  # on a full disk files can still be read
                        replace_file(self.path / MOUNTPOINT, bytes(mountpoint))
                return self._open()
        raise Conflict(f"{MOST_JOURNALS} mounts of this home are running", "unmount one")

    async def open_orphaned(self, number: int) -> Journal | None:
        """As `open`, for a recovery process; None when another process has that journal."""
        return self._open() if await self._take(number, for_recovery=True) else None

    def release(self) -> None:
        """Others may have it; the journal is closed already."""
        assert self._lock is not None, "a journal was opened"
        self._lock.release()

    def _candidates(self, mountpoint: Path) -> list[int]:
        """The journals that a mount may take, in the order of preference. At a new mountpoint it may take any: the user
        has probably moved the mount."""
        found = sorted(self._folder.glob(PREFIX + "[0-9]*"), key=newest_record, reverse=True)
        unused = range(max(map(_number, found), default=0) + 1, MOST_JOURNALS + 1)
        own = [path for path in found if _mountpoint_of(path) == mountpoint]
        return [*map(_number, own or found), *unused]

    async def _take(self, number: int, *, for_recovery: bool) -> bool:
        """Try to lock a journal; whether it is ours now. Raises: Full, Unreachable."""
        lock = JournalLock(journal_path(self._folder, number))
        if not await lock.take(for_recovery=for_recovery):
            lock.release()
            return False
        self.number, self._lock = number, lock
        return True

    def _open(self) -> Journal:
        found = recover(self.path, self._boot_id, self._observer)
        return Journal(self.path, self._settings, found, self._boot_id, self._observer)
