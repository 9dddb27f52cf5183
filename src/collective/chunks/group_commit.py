"""Group commit: makes many files durable with few syncs.

Writers create temporary files and wait. One thread takes all that wait, up to 64 MiB, syncs their data (each file when
there are few or the file system cannot sync as one, else the whole file system), renames them into place, syncs their
folders likewise, and answers all. While it syncs the next group gathers, so a single writer never waits for others. A
failed sync is a failed write: the file is removed and its writer gets the error; a sync is never repeated on data that
the kernel may have dropped (Rebello et al., "Can applications recover from fsync failures?", 2020). syncfs reports an
error only once, perhaps for a file that is still being written, so after a failure each file is synced individually.
"""

import contextlib
import errno
import os
import queue
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from collective.chunks.file_sync import SYNCS_AT_ONCE, sync_each_file, sync_file_system, syncs_as_one
from collective.core.disk_errors import disk_error
from collective.core.disk_threads import started_pool
from collective.core.errors import CollectiveError, Unreachable
from collective.core.whole_files import sync_folder

GROUP_BYTES = 64 << 20
GROUP_FILES = 1024  # bounds how long the first of many small files waits
SLOW_SECONDS = 1.0  # of a commit; then writers pause, since each of its syncs waits behind all that they queue
FEW_FILES = 4  # up to here each file is synced by itself: syncfs also waits for other programs' data


@dataclass(frozen=True)
class WrittenFile:
    """A temporary file, written and still open; `settle` is called once, with None when it is durable as `final`."""

    temporary: str
    final: str
    size_bytes: int
    descriptor: int
    settle: Callable[[CollectiveError | None], None]


class GroupCommitter:
    """One thread that makes temporary files durable under their final names."""

    def __init__(self, root: Path) -> None:
        self._root = os.open(root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._pool = None if syncs_as_one(self._root) else started_pool(SYNCS_AT_ONCE, "file-sync")
        self._queue: queue.SimpleQueue[Sequence[WrittenFile] | None] = queue.SimpleQueue()
        self._closing = threading.Lock()
        self._closed = False
        self._has_failed = False
        self._under_way: tuple[float, threading.Event] | None = None  # when the commit began, and its end
        self._thread = threading.Thread(target=self._work, name="durability", daemon=True)
        self._thread.start()

    def wait_if_slow(self) -> None:
        """Backpressure, before files are written: wait for the end of a commit that takes long."""
        if (commit := self._under_way) and time.monotonic() - commit[0] > SLOW_SECONDS:
            commit[1].wait()

    def submit(self, *files: WrittenFile) -> None:
        """Make written files durable, in one group; their descriptors are closed here."""
        with self._closing:
            if not self._closed:
                self._queue.put(files)
                return
        _abort(files, Unreachable("the storage is closing"))

    def close(self) -> None:
        """Finish what waits, then end the thread; later submissions fail. May be repeated."""
        with self._closing:
            if self._closed:
                return
            self._closed = True
            self._queue.put(None)
        self._thread.join()
        if self._pool is not None:
            self._pool.shutdown()
        os.close(self._root)

    def _work(self) -> None:
        ending = False
        while not ending:
            group: list[WrittenFile] = []
            size_bytes = 0
            while size_bytes < GROUP_BYTES and len(group) < GROUP_FILES:
                try:
                    files = self._queue.get(block=not group)
                except queue.Empty:
                    break
                if files is None:
                    ending = True
                    break
                group += files
                size_bytes += sum(file.size_bytes for file in files)
            if group:
                self._under_way = time.monotonic(), (ended := threading.Event())
                self._commit(group)
                ended.set()

    def _commit(self, group: list[WrittenFile]) -> None:
        descriptors = [file.descriptor for file in group]
        as_one = self._pool is None and not self._has_failed and len(group) > FEW_FILES
        try:
            if as_one:
                sync_file_system(self._root)
            else:
                sync_each_file(descriptors, self._pool)
            for file in group:
                os.rename(file.temporary, file.final)
            if self._pool is not None:
                sync_each_file(descriptors, self._pool)  # under their new names
            if as_one:  # each lies in another folder, whose sync would be a commit of its own
                sync_file_system(self._root)
            else:
                for folder in {Path(file.final).parent for file in group}:
                    sync_folder(folder)
        except OSError as error:
            self._has_failed |= error.errno not in (errno.EMFILE, errno.ENFILE)  # of opening a folder: no sync failed
            where = Path(group[0].final).parents[1]
            _abort(group, disk_error(error, f"chunks could not be made durable in {where}"))
        else:
            for file in group:
                _close(file.descriptor)
                file.settle(None)


def _abort(group: Sequence[WrittenFile], error: CollectiveError) -> None:
    """Leave nothing under a final name that may not be durable, and fail every write."""
    for file in group:
        _close(file.descriptor)
        for path in (file.temporary, file.final):
            with contextlib.suppress(OSError):  # the other of the two, or a disk that refuses everything
                os.unlink(path)
        file.settle(error)


def _close(descriptor: int) -> None:
    with contextlib.suppress(OSError):  # the sync has reported any error that close() could
        os.close(descriptor)
