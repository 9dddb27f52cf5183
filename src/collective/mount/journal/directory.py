"""Chooses the journal of a mount: one folder and one lock each; the next mount takes over what an ended one left.

    <home>/mounts/journal-1/lock, 00000001.segment, …

A journal belongs to the process that holds its lock (flock), which the kernel releases however that process ends.

That is a mount, or the home's *recovery process*: a process that sends what ended mounts left and no other mount has
taken over. A recovery process gives way to a mount: it writes its process into the lock file and may be ended at any
moment, since the end of a process loses nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import signal
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from collective.core.errors import Conflict, Full
from collective.core.observe import Observer
from collective.core.processes import process_start
from collective.mount.journal.journal import Journal
from collective.mount.journal.records import (
    BaseRecord,
    FillRecord,
    FlushRecord,
    OperationRecord,
    Record,
    TruncateRecord,
    WriteRecord,
)
from collective.mount.journal.recovery import recover
from collective.mount.journal.segments import SUFFIX, disk_failure
from collective.mount.journal.space import JournalSettings

LOOKED_AT_SECONDS = 0.02  # a process that looks at a lock has it for some microseconds
RECOVERY_SECONDS = 5.0  # how long a recovery process that got the signal to end is waited for
POLL_SECONDS = 0.005
PID_BYTES = 64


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
            return False  # a mount's; or a recovery process's that cannot be seen from here (another container)
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(words[0]), signal.SIGTERM)
        return await self._taken_within(RECOVERY_SECONDS)


PREFIX = "journal-"
STAT_BLOCK_BYTES = 512  # of st_blocks, whatever the file system's

MOST_JOURNALS = 256  # mounts of one home at one time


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
    taken = 0
    for path in folder.glob(f"{PREFIX}[0-9]*/*{SUFFIX}"):
        with contextlib.suppress(FileNotFoundError):
            taken += path.stat().st_blocks * STAT_BLOCK_BYTES
    return taken


def newest_record(journal: Path) -> int:
    """When the journal at a path was last appended to, in nanoseconds since 1970; 0 when it holds nothing."""
    return max((path.stat().st_mtime_ns for path in journal.glob("*" + SUFFIX)), default=0)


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

    async def open(self) -> Journal:
        """Open a journal of one's own, with everything in `recovered` that ended mounts had not sent. What `_adopt`
        cannot take stays where it is until the next start.

        Raises: Full, Unreachable, Conflict (too many mounts).
        """
        found = sorted(map(_number, self._folder.glob(PREFIX + "[0-9]*")))
        fresh = range(max(found, default=0) + 1, MOST_JOURNALS + 1)
        locked = await self._take(found, for_recovery=False) or await self._take(fresh, for_recovery=False, most=1)
        if not locked:
            raise Conflict(f"{MOST_JOURNALS} mounts of this home are running", "unmount one")
        return await self._join(locked)

    async def open_left(self) -> Journal | None:
        """As `open`, for a recovery process: only what ended mounts had not sent; None when nothing is left."""
        unfinished = [number for number, taken in unfinished_journals(self._folder).items() if not taken]
        locked = await self._take(sorted(unfinished), for_recovery=True)
        return await self._join(locked) if locked else None

    def release(self) -> None:
        """Others may have it; the journal is closed already."""
        assert self._lock is not None, "a journal was opened"
        self._lock.release()

    async def _take(
        self, numbers: Iterable[int], *, for_recovery: bool, most: int = MOST_JOURNALS
    ) -> list[tuple[int, JournalLock]]:
        """Those of the journals that are free, locked, `most` of them. Raises: Full, Unreachable."""
        locked: list[tuple[int, JournalLock]] = []
        for number in numbers:
            if len(locked) == most:
                break
            lock = JournalLock(journal_path(self._folder, number))
            if await lock.take(for_recovery=for_recovery):
                locked.append((number, lock))
            else:
                lock.release()
        return locked

    async def _join(self, locked: Sequence[tuple[int, JournalLock]]) -> Journal:
        (self.number, self._lock), *others = locked
        journal = self._open(self.number)
        for number, lock in others:
            await self._adopt(journal, number)
            lock.release()
        return journal

    def _open(self, number: int) -> Journal:
        folder = journal_path(self._folder, number)
        return Journal(
            folder, self._settings, recover(folder, self._boot_id, self._observer), self._boot_id, self._observer
        )

    async def _adopt(self, journal: Journal, number: int) -> None:
        """Take over what another journal holds. It stays as it is when both have changes of one file, or there is no
        room for it."""
        other = self._open(number)
        try:
            _drop_copies(other, journal)
            _copy(other, journal)
        except (Conflict, Full) as error:
            self._observer.warning("journal.left", journal=number, reason=error.message)
        else:
            await journal.sync()
            other.settle([record.seq for record in other.recovered])
        await other.close()


def _drop_copies(source: Journal, target: Journal) -> None:
    """Settle what a process that died while adopting `source` had copied of it. Raises: Conflict when `target` has
    other changes of the same files, and stays as it is."""
    files = {record.ino for record in source.recovered if not isinstance(record, OperationRecord)}
    changes = {_change(record) for record in source.recovered}
    copies: set[int] = set()
    for record in target.recovered:
        if _change(record) in changes:
            copies.add(record.seq)
        elif not isinstance(record, OperationRecord) and record.ino in files:
            raise Conflict("another journal has changes of the same file")
    target.settle(copies)
    target.recovered = tuple(record for record in target.recovered if record.seq not in copies)


def _change(record: Record) -> tuple[object, ...]:
    """What tells a record from others, in whichever journal it stands: an operation's id, or a time in nanoseconds."""
    match record:
        case OperationRecord():
            return "operation", record.operation.id.random
        case WriteRecord():
            return "write", record.ino, record.time_ns, record.offset, record.size_bytes
        case TruncateRecord():
            return "truncate", record.ino, record.time_ns, record.size_bytes
        case BaseRecord():
            return "base", record._replace(upto=0).encode()
        case FlushRecord():
            return "flush", record.change.operation.id.random
        case FillRecord():
            return "fill", record.ino, record.mtime_ns


def _copy(source: Journal, target: Journal) -> None:
    """All that was recovered of one journal, or nothing. Raises: Full, Unreachable."""
    olds: list[int] = []
    creates = {record.seq for record in source.recovered if isinstance(record, OperationRecord)}
    news: list[int] = []
    copies: list[Record] = []

    def mapped(seq: int) -> int:
        """The seq here of the last record there up to `seq`; 0 before the first."""
        index = bisect_right(olds, seq)
        return news[index - 1] if index else 0

    for record in source.recovered:
        data = source.read(record.seq, 0, record.size_bytes) if isinstance(record, WriteRecord) else b""
        taken = record
        if isinstance(taken, BaseRecord):
            taken = taken._replace(upto=mapped(taken.upto))
        elif isinstance(taken, FlushRecord):
            upto, place = mapped(taken.upto), mapped(taken.place)
            # a create that is settled there is not here: nothing to merge with
            create = mapped(taken.create_seq) if taken.create_seq in creates else 0
            taken = taken._replace(upto=upto, place=place, create_seq=create)
        elif isinstance(taken, FillRecord):
            if taken.create_seq not in creates:
                continue  # it was answered with its create
            taken = taken._replace(upto=mapped(taken.upto), create_seq=mapped(taken.create_seq))
        try:
            news.append(_append(target, taken, data))
        except Full:
            target.settle(news)
            raise
        olds.append(record.seq)
        copies.append(taken._replace(seq=news[-1]))
    target.recovered += tuple(copies)


def _append(target: Journal, record: Record, data: bytes) -> int:
    """A record of another journal, with the data of a write; its seq here. Raises: Full, Unreachable."""
    match record:
        case OperationRecord():
            return target.append_operation(record.store_id, record.operation, of_directory=record.of_directory)
        case WriteRecord():
            view = memoryview(data)
            return target.append_inline(record.ino, record.offset, view, record.time_ns, 0, record.store_id)
        case TruncateRecord():
            return target.append_truncate(record.ino, record.size_bytes, record.time_ns)
        case BaseRecord():
            return target.append_base(record)
        case FlushRecord() | FillRecord():
            return target.hold_flush(record)
