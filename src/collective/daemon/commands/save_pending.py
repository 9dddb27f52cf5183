"""`pending --save`: copies the files of the write queue and of the mounts' journals onto this machine."""

import os
from collections.abc import Container, Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from collective.catalog import Node
from collective.catalog.commit.adopted_queue import adopted_version
from collective.catalog.commit.queued_files import QueuedLinks
from collective.catalog.database.packed_map import PackedMap
from collective.catalog.tree.namespace import NUMBER_MASK, marked
from collective.core.address import validate_name
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Conflict, NotFound, Refused, Unreachable
from collective.core.layout import MAX_CHUNK_SIZE_BYTES
from collective.core.spool import Spool
from collective.core.whole_files import sync_folder
from collective.daemon.commands.fetch_file import fetch_file, if_supported, open_partial, replacing, writing_to
from collective.daemon.commands.many_files import Failures
from collective.daemon.home import Home
from collective.daemon.library_client import ReadSide, open_read_side
from collective.mount.journal.directory import journal_path, unfinished_journals, unreadable_journals
from collective.mount.journal.records import OperationRecord
from collective.mount.journal.recovery import JournalSnapshot
from collective.mount.journal.segments import disk_failure
from collective.mount.writeback.dirty_files import DirtyFile
from collective.mount.writeback.recovery import changed_files
from collective.mount.writeback.uploads import FrozenBytes, UploadPacer
from collective.transfer.version_stream import write_all

JOURNAL_ATTEMPTS = 5  # a running mount may be in the middle of a record
_File = tuple[bytes, int] | int
"""The DataStore and inode number of a queued file, or the index of an unsent one."""


class _Existing:
    """The paths that exist. In a folder that was empty these are the saved files, which so need no memory."""

    def __contains__(self, path: object) -> bool:
        return os.path.lexists(str(path))


async def save_pending(home: Home, folder: Path, clock: Clock) -> tuple[int, Failures]:
    """Write the last content of each unsent or queued file below `folder`, at its path in the library; how many, and
    those that failed. Raises: Conflict (the folder is not empty), Misconfigured, Full, Unreachable."""
    saved, failures, journals = 0, Failures(), []
    for path, error in unreadable_journals(home.mounts).items():
        failures.add(path, disk_failure(error, "its files are missing, empty or outdated, since it cannot be listed"))
    with ExitStack() as stack:
        for number in unfinished_journals(home.mounts):  # before the queue, into which their changes move
            with failures.catching(path := journal_path(home.mounts, number)):
                journals.append(_read_journal(path, stack))
        async with open_read_side(home, clock) as side:
            pending = _PendingFiles(side)
            for file, target in _targets(pending.files(journals), folder, home.path, failures):
                with failures.catching(target):
                    saved += await pending.save(file, target)
    with writing_to(folder):  # the user may discard the changes next
        for inner, _, _ in os.walk(folder):
            sync_folder(Path(inner))
        sync_folder(folder.parent)
    return saved, failures


def _read_journal(path: Path, stack: ExitStack) -> JournalSnapshot:
    for _ in range(JOURNAL_ATTEMPTS):
        try:
            return JournalSnapshot(path, stack)
        except CollectiveError as error:
            reason = error.message
    raise Unreachable(
        f"this journal cannot be read, so its files are missing, empty or outdated: {reason}",
        "repeat the command while the coordinator runs, or copy the files out of the mount",
    )


class _PendingFiles:
    """The files of the write queue and of journals."""

    def __init__(self, side: ReadSide) -> None:
        self._side = side
        self._unsent: list[tuple[JournalSnapshot, DirtyFile]] = []
        with side.reader.database.read_transaction():  # an adoption moves changes from one queue to another
            self._tops = {store.feed_id: store.path_before.split(b"/")[1:] for store in side.reader.datastores()}
            self._queues = {store_id: QueuedLinks(side.reader, side.reader.store(store_id)) for store_id in self._tops}

    def files(self, journals: Sequence[JournalSnapshot]) -> Iterator[tuple[_File, Sequence[bytes], bool]]:
        """Each with the names of its path, and whether another file has replaced it; the last written first."""
        bases = {}
        for journal in journals:
            for record in journal.records:
                if isinstance(record, OperationRecord) and record.store_id in self._queues:
                    self._queues[record.store_id].note_place(record.operation)
            for file in changed_files(journal.records):
                bases[key := (file.store_id, file.ino & NUMBER_MASK)] = file.base
                self._unsent.append((journal, file))
                yield len(self._unsent) - 1, *self._names(*key)
        for store_id, queued in self._queues.items():
            for number in queued.files():
                with suppress(NotFound):  # saving it decides whether that is a failure
                    if (key := (store_id, number)) in bases and bases[key] == queued.content(queued.node(number)):
                        continue
                yield key, *self._names(*key)

    def _names(self, store_id: bytes, number: int) -> tuple[Sequence[bytes], bool]:
        if store_id not in self._tops:
            return [b"nameless %d" % number], False
        inner, is_replaced = self._queues[store_id].final_names(number)
        return [*self._tops[store_id], *inner], is_replaced

    async def save(self, file: _File, target: Path) -> bool:
        """Write one of `files`; its partial file replaces no other. False: it has left the queue."""
        if isinstance(file, int):
            return await _save_unsent(self._side, *self._unsent[file], target, _Existing())
        queued = self._queues[file[0]]
        return await _save_queued(self._side, queued, queued.node(file[1]), target, _Existing())


async def _save_queued(side: ReadSide, queued: QueuedLinks, node: Node, target: Path, taken: Container[Path]) -> bool:
    if not queued.is_only_queued(node):
        return False
    try:
        await fetch_file(side.fetcher, queued, node, target, {}, lambda done: None, is_resumable=False, taken=taken)
    except CollectiveError as error:
        if not queued.is_only_queued(node):
            return False
        if isinstance(error, Refused):  # the fetcher blames any failure on missing READ, which these files do not need
            raise Unreachable("this home did not give its content", "start its coordinator and nodes") from None
        raise
    return True


async def _save_unsent(
    side: ReadSide, journal: JournalSnapshot, file: DirtyFile, target: Path, taken: Container[Path]
) -> bool:
    unpaced = UploadPacer(lambda: True)
    content = FrozenBytes(
        file, journal.read_many, lambda base: side.fetcher.open(adopted_version(side.reader, base)), unpaced
    )
    with replacing(target, taken) as path, open_partial(path) as descriptor:
        for offset in range(0, file.size_bytes, MAX_CHUNK_SIZE_BYTES):
            end = min(offset + MAX_CHUNK_SIZE_BYTES, file.size_bytes)
            if not file.has_zeros(offset, end):
                await content.read(offset, view := memoryview(bytearray(end - offset)))
                os.lseek(descriptor, offset, os.SEEK_SET)
                write_all(descriptor, view)
        os.ftruncate(descriptor, file.size_bytes)
        if_supported(lambda: os.utime(descriptor, ns=(file.mtime_ns, file.mtime_ns)))
        os.fsync(descriptor)
    return True


def _targets(
    files: Iterator[tuple[_File, Sequence[bytes], bool]], folder: Path, spool_folder: Path, failures: Failures
) -> Iterator[tuple[_File, Path]]:
    """Each file with a free path. All folders are made first, so that no file takes the name of one."""
    with writing_to(folder):
        folder.mkdir(0o700, parents=True, exist_ok=True)  # the names may come from private folders
        if any(folder.iterdir()):
            raise Conflict(f"{folder} is not empty", "name a new folder")
    placed: Spool[tuple[_File, str, bool]] = Spool(spool_folder)
    # By the hashes of paths, which are shorter. A collision only numbers a file whose name was free.
    is_given: PackedMap[int, bool] = PackedMap()  # an older file must not take the name of one that failed
    numbers: PackedMap[int] = PackedMap()
    for file, names, is_replaced in files:
        path = folder.joinpath(*map(_local_name, names))
        with failures.catching(path), writing_to(path.parent):
            path.parent.mkdir(parents=True, exist_ok=True)
            placed.extend([(file, str(path), is_replaced)])
            is_given[hash(str(path))] = False
    for file, wanted, is_replaced in placed:
        target, is_taken = wanted, is_replaced or is_given[hash(wanted)]
        while is_taken or os.path.lexists(target):
            numbers[hash(wanted)] = number = (numbers.get(hash(wanted)) or 1) + 1
            target = os.fsdecode(marked(os.fsencode(wanted), b" (%d)" % number))
            is_taken = hash(target) in is_given
        is_given[hash(target)] = True
        yield file, Path(target)


def _local_name(name: bytes) -> str:
    """The owner may have refused a change for its name."""
    try:
        validate_name(name)
    except Refused:
        return "nameless"
    return os.fsdecode(name)
