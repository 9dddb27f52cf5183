"""Chooses the journal of a mount: one folder and one lock each.

    <home>/mounts/journal-1/lock, mountpoint, 00000001.segment, …

A journal belongs to the process that holds its lock (flock), which the kernel releases however that process ends. A
mount resumes the journal of its mountpoint, so programs find there what they wrote, also while it cannot be sent.

Journals without a mount are sent by a *recovery process*. It marks the lock file with one byte, and ends when a mount
empties the file: the end of a process loses nothing, and a signal would not reach it in another container.
"""

import asyncio
import contextlib
import errno
import os
import re
import signal
import threading
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path

from collective.core.disk_errors import is_shortage
from collective.core.disk_threads import unless_hung
from collective.core.errors import Conflict
from collective.core.file_locks import is_locked, try_lock
from collective.core.file_lookup import list_folder
from collective.core.file_owners import make_private_folder, open_or_create
from collective.core.observe import Observer
from collective.core.whole_files import replace_file
from collective.mount.journal.journal import Journal
from collective.mount.journal.recovery import DAMAGE_PREFIX, recover
from collective.mount.journal.segments import disk_failure, list_segments
from collective.mount.journal.space import JournalSettings

PROBED_SECONDS = 0.02  # a process that probes a lock holds it for some microseconds
OWN_SECONDS = 1.0  # … but longer on a busy machine, and a mount must not pass over its own journal for that
RECOVERY_SECONDS = 5.0  # how long a recovery process that was asked to end is waited for
POLL_SECONDS = 0.005
REQUEST_POLL_SECONDS = 0.1  # how often a recovery process checks whether a mount asks for its journal
PREFIX = "journal-"
LOCK, MOUNTPOINT = "lock", "mountpoint"  # files beside the segments
STAT_BLOCK_BYTES = 512  # of st_blocks, whatever the file system's
UNREADABLE_SECONDS = 30.0  # a journal that fails holds up the others for so long
MOST_JOURNALS = 256  # mounts of one home at one time


class JournalLock:
    """The lock of the journal in `folder`, which is made when it is missing. Raises: Full, Unreachable (the disk)."""

    def __init__(self, folder: Path) -> None:
        self._released = threading.Event()
        try:
            make_private_folder(folder)
            self._descriptor = open_or_create(folder / LOCK, os.O_RDWR)
        except OSError as error:
            raise disk_failure(error, f"the journal at {folder} cannot be opened") from error

    async def take(self, wait_seconds: float, *, for_recovery: bool) -> bool:
        """Try to lock the journal; whether it is ours now. A mount ends any recovery process that has it, and waits
        longer for that: the coordinator may start the next one meanwhile."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        while not try_lock(self._descriptor):
            if not for_recovery and os.fstat(self._descriptor).st_size:
                os.ftruncate(self._descriptor, 0)  # asks the recovery process to end
                wait_seconds = RECOVERY_SECONDS
            if loop.time() >= began + wait_seconds:
                return False
            await asyncio.sleep(POLL_SECONDS)
        os.ftruncate(self._descriptor, 1 if for_recovery else 0)
        if for_recovery:
            threading.Thread(target=self._exit_on_request, daemon=True).start()
        return True

    def release(self) -> None:
        """Unlock the journal."""
        self._released.set()
        os.close(self._descriptor)

    def _exit_on_request(self) -> None:
        """End this process when a mount asks for the journal. In a thread: reading a journal blocks the event loop."""
        while not self._released.wait(REQUEST_POLL_SECONDS):
            with contextlib.suppress(OSError):
                if not os.fstat(self._descriptor).st_size and not self._released.is_set():
                    os.kill(os.getpid(), signal.SIGTERM)


def unfinished_journals(folder: Path) -> Mapping[int, bool]:
    """The journals that may hold unsent changes, by number: whether each is locked. `unreadable_journals` are left out,
    so that they do not hold up the others. Raises: Unreachable (out of descriptors or memory)."""
    return JournalWatch(folder).look(0.0)


class JournalWatch:
    """`unfinished_journals` for leases: a transient error must not free the names in an orphaned journal."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._seen: dict[int, tuple[bool, float]] = {}  # whether it was locked, and when

    def look(self, now: float, timeout_seconds: float | None = None) -> Mapping[int, bool]:
        """An unreadable journal keeps its last state for a while. `now` in monotonic seconds. Raises: Unreachable."""
        unfinished, unreadable = scan_journals(self._folder, timeout_seconds)
        for error in filter(is_shortage, unreadable.values()):
            raise disk_failure(error, f"the journals in {self._folder} cannot be listed") from error
        self._seen = {
            number: (locked, at)
            for number, (locked, at) in self._seen.items()
            if now < at + UNREADABLE_SECONDS and unreadable.keys() & {self._folder, journal_path(self._folder, number)}
        } | {number: (locked, now) for number, locked in unfinished.items()}
        return {number: locked for number, (locked, _) in self._seen.items()}


def unreadable_journals(folder: Path) -> Mapping[Path, OSError]:
    """The journals of which this process cannot tell whether they hold anything, or the folder itself."""
    return scan_journals(folder)[1]


def damage_folders(folder: Path) -> list[Path]:
    """The `Damage.folder`s that the user has not deleted yet."""
    found: list[Path] = []
    with contextlib.suppress(OSError):  # `unreadable_journals` reports it
        for path in unless_hung(folder, partial(_journals, folder)):
            found += list_folder(path, DAMAGE_PREFIX + "*")
    return sorted(found)


def check_journal_disk(folder: Path) -> None:
    """Raises: Unreachable if a journal cannot be listed, unless it is another user's."""
    for path, error in unreadable_journals(folder).items():
        if not isinstance(error, PermissionError):
            raise disk_failure(error, f"{path} cannot be listed")


def unreadable_notes(folder: Path) -> list[str]:
    """A sentence for each unreadable journal, to go with a count of unsent changes."""
    return [
        f"{path} cannot be read ({error.strerror}), and may hold unsent changes of a mount; see `collective status`"
        for path, error in unreadable_journals(folder).items()
    ]


def scan_journals(folder: Path, timeout_seconds: float | None = None) -> tuple[dict[int, bool], dict[Path, OSError]]:
    """(`unfinished_journals`, `unreadable_journals`) of one moment. A folder whose disk hangs counts as unreadable.
    `timeout_seconds`: as `unless_hung` takes them."""
    try:
        return unless_hung(folder, partial(_scan, folder), timeout_seconds)
    except OSError as error:
        return {}, {folder: error}


def _scan(folder: Path) -> tuple[dict[int, bool], dict[Path, OSError]]:
    unfinished, unreadable = {}, {}
    for path in sorted(_journals(folder)):
        try:
            if segments := list_segments(path):
                _check_may_read(segments[-1][1])
                unfinished[_number(path)] = is_locked(path / LOCK)
        except OSError as error:
            unreadable[path] = error
    return unfinished, unreadable


def _check_may_read(segment: Path) -> None:
    """Raises: PermissionError, as for what a mount by root has written into this user's journal."""
    if not os.access(segment, os.R_OK, effective_ids=True) and os.path.exists(segment):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(segment))


def journal_path(folder: Path, number: int) -> Path:
    """Where a journal lies among those of its home."""
    return folder / f"{PREFIX}{number}"


def journals_bytes(folder: Path) -> int:
    """What the readable journals of a home take of their disk."""
    with contextlib.suppress(OSError):
        return sum(one.st_blocks for path in _journals(folder) for one in _stat_segments(path)) * STAT_BLOCK_BYTES
    return 0


def newest_record(journal: Path) -> int:
    """When the journal at a path was last appended to, in nanoseconds since 1970; 0 when it holds nothing."""
    return max((one.st_mtime_ns for one in _stat_segments(journal)), default=0)


def _journals(folder: Path) -> list[Path]:
    """Not the copies that a user keeps beside them, such as journal-1.bak. Raises: OSError."""
    return [path for path in list_folder(folder) if re.fullmatch(PREFIX + "[1-9][0-9]{0,2}", path.name)]


def _stat_segments(journal: Path) -> Iterator[os.stat_result]:
    try:
        segments = list_segments(journal)
    except OSError:  # `unreadable_journals` reports it, and `recover` refuses it
        return
    for _, path in segments:
        with contextlib.suppress(FileNotFoundError):  # its process has just deleted it
            yield path.stat()


def note_mountpoint(journal: Path, mountpoint: Path) -> None:
    """Once its mount has succeeded, the journal at a path belongs to that mountpoint."""
    if _mountpoint_of(journal) != mountpoint:
        with contextlib.suppress(OSError):  # on a full disk files can still be read
            replace_file(journal / MOUNTPOINT, bytes(mountpoint))


def mountpoints(folder: Path) -> set[Path]:
    """Where the journals of a home were mounted last."""
    with contextlib.suppress(OSError):
        return set(filter(None, map(_mountpoint_of, _journals(folder))))
    return set()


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
        """The journal for a mount, with what its last process had not sent in `recovered`. At a new mountpoint that
        may be any journal without a mount: the user has probably moved it.

        Raises: Full, Unreachable, Conflict (too many mounts).
        """
        try:
            found = sorted(_journals(self._folder), key=newest_record, reverse=True)
        except OSError as error:
            raise disk_failure(error, f"the journals in {self._folder} cannot be listed") from error
        unused = range(max(map(_number, found), default=0) + 1, MOST_JOURNALS + 1)
        found = [path for path in found if os.access(path, os.X_OK, effective_ids=True)]  # `status` names the others
        own = [path for path in found if _mountpoint_of(path) == mountpoint]
        for number in (*map(_number, own or found), *unused):
            if await self._take(number, OWN_SECONDS if own else PROBED_SECONDS, for_recovery=False):
                return self._open()
        raise Conflict(f"{MOST_JOURNALS} mounts of this home are running", "unmount one")

    async def open_orphaned(self, number: int) -> Journal | None:
        """As `open`, for a recovery process; None when another process has that journal."""
        return self._open() if await self._take(number, PROBED_SECONDS, for_recovery=True) else None

    def release(self) -> None:
        """Unlock the journal, which must be closed already."""
        assert self._lock is not None, "a journal was opened"
        self._lock.release()

    async def _take(self, number: int, wait_seconds: float, *, for_recovery: bool) -> bool:
        """Try to lock a journal; whether it is ours now. Raises: Full, Unreachable."""
        lock = JournalLock(journal_path(self._folder, number))
        if not await lock.take(wait_seconds, for_recovery=for_recovery):
            lock.release()
            return False
        self.number, self._lock = number, lock
        return True

    def _open(self) -> Journal:
        found = recover(self.path, self._observer)
        return Journal(self.path, self._settings, found, self._boot_id, self._observer)
