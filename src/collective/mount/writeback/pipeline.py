"""Write-back: sends everything that a mount changes from the journal into the library.

Theory: a change is in the journal when its call returns, and in a queue per DataStore (send_queue) that sends batches
in an order that respects dependencies (ordering). A file's writes are collected, and flushed when its last writer
closes it, when writing pauses, when much has gathered, or when a program waits for it (file_flushes); a flush that
would store much for a small change is deferred (send_timing). A change that the coordinator has answered is settled in
the journal. After a crash `recover` queues everything again: operations as they were, journalled flushes as the same
operation with the same id, other contents from their extents.

    write, truncate -> extents -> flush -> flush record -> batch -> answered -> settled
    change ---------------------------------------------> batch -> answered -> settled
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from types import TracebackType

from collective.catalog import Reader
from collective.catalog.models import path_text
from collective.catalog.tree.namespace import NUMBER_MASK
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Refused, Unreachable
from collective.core.observe import Observer
from collective.core.sizes import MIB
from collective.mount.coordinator_interface import Author, Committer
from collective.mount.journal.journal import THREAD_BYTES, Journal
from collective.mount.journal.records import OperationRecord
from collective.mount.library_interface import OpenSource
from collective.mount.writeback.cancellation import named_by, unlinked_by
from collective.mount.writeback.dirty_files import IN_FIRST_WRITE, DirtyFile, DirtyTable
from collective.mount.writeback.file_flushes import FileFlusher, Settled
from collective.mount.writeback.ordering import Keys, keys_of
from collective.mount.writeback.path_scope import PathScope
from collective.mount.writeback.recovery import is_empty, keeps_name, requeue_journal
from collective.mount.writeback.send_queue import BACKLOG_OPERATIONS, HOLD_SECONDS, QueuedChange, StoreQueue
from collective.mount.writeback.send_timing import SendTiming
from collective.mount.writeback.unsent import UnsentChange
from collective.mount.writeback.uploads import UploadPacer, Uploads
from collective.wire import control_pb2, feed_pb2

SYNC_SECONDS = 5.0
TICK_SECONDS = 1.0
CONTENT_SECONDS = 10.0
"""How long the recall of a file's lease waits until this mount's writes to the file are sent; shorter than a holder may
take to answer a recall (transfer/writes/lease_service)."""
UPLOAD_SECONDS = 5.0
"""How long a recall waits for the upload that a change of names depends on, and up to 2 s more until it checks: a node
restarts within that, and a command waits 10 s for the recall. A compare-and-set change waits as long."""
STALL_SECONDS = 30.0  # without progress or failure; a slow disk answers the uploads in flight all at once
REMOVED_SECONDS, REMOVED_SMALL_SECONDS, SMALL_BYTES = 2.0, 20.0, MIB
"""How long a file's upload goes on after the file is replaced or removed. Without it others find the file empty under
its first name, or miss a save by rename (cancellation). Shorter than a write waits for journal space."""
SAVE_PAUSE_SECONDS = 60.0  # after a failed `save_deferred`: `rm -r` must not wait for a hung node at each file
BUSY_SECONDS = 0.001  # between two checks whether a concurrent write has been sent too
GATHERED_BYTES = 64 * MIB  # unsent bytes of one file that start a flush; more for a large file …
GATHERED_MOST_BYTES = 512 * MIB  # … since each flush sends the list of all its chunks, but at most this
GATHERED_RECORDS = 250_000  # of all files: half of what the journal takes
FEW_RECORDS = 256  # GATHERED_RECORDS does not flush a file with fewer
MOST_QUEUED = 20_000  # changes of all DataStores: 220 MB when each brings an inline content


@dataclass(eq=False)
class WriteBack:
    """Journals a mount's changes and sends them. An async context manager: inside it the background work runs."""

    journal: Journal
    dirty: DirtyTable
    _committer: Committer
    _open_source: OpenSource
    _author: Author
    _clock: Clock
    _observer: Observer
    _on_settled: Callable[[Settled], None]  # called with the changes that the home's database now shows
    _may_defer: Callable[[bytes], bool]  # whether a DataStore's changes may stay in the journal for long
    _journal_of: Callable[[int], DirtyFile | None]  # finds the unsent rollback journal or log of a database
    _library: Reader
    check_journal: Callable[[], None] = lambda: None
    """Raises: Unreachable if the journal was deleted, moved or replaced: no later process would find a change."""

    def __post_init__(self) -> None:
        self._pace = UploadPacer(self._needs_space)
        self._timing = timing = SendTiming(self._may_defer, self.dirty.need.needs_reservation)
        self._uploads = Uploads(self.journal, self._committer, self._open_source, self._pace, self._author, self._clock)
        is_committed = self._library.has_change
        self._flusher = FileFlusher(
            self.journal, self.dirty, self._uploads, timing, self._clock, self._observer, self._queue, is_committed
        )
        self._queues: dict[bytes, StoreQueue] = {}
        self._closing: dict[int, None] = {}  # closed, and not released yet
        self._deferred: dict[int, int] = {}  # by ino: the last record of a content that was closed and not sent
        self._saves_again_at = -math.inf
        self._removed: dict[DirtyFile, tuple[float, Callable[[DirtyFile], object]]] = {}  # deadline and how to drop

        # background work
        self._group: asyncio.TaskGroup | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._next_sync = 0.0
        self._fewest_records = 0  # in the journal, since GATHERED_RECORDS was last exceeded
        self.journal.on_pressure = self._relieve_pressure

    @property
    def trouble(self) -> str:
        """Why changes are stuck in the journal (refused, or failing to be sent), or why the journal accepts no more; ""
        when all is well."""
        if self.journal.failure is not None:
            return f"nothing can be written until the disk works again: {self.journal.failure.message}"
        queues = self._queues.values()
        left = [error for queue in queues for _, error in queue.rejected]
        failing = [queue.failure for queue in queues if queue.failure is not None]
        return next((error.message for error in (*left, *self._flusher.failures.values(), *failing)), "")

    def unsent_records(self) -> int:
        """The journal's live records; 0 if nothing is left to send. A file without a name is never sent."""
        return self.journal.unsettled_count if any(self._queues.values()) or any(self.unsent()) else 0

    def unsent(self) -> Iterator[UnsentChange]:
        """The changes that the library does not show yet, contents first."""
        hung = self._uploads.hung()
        for file in self.dirty:
            if file.dirty and not self._is_removed(file):
                failure = self._flusher.failures.get(file.ino) or hung.get(file.ino)
                yield UnsentChange(file.store_id, file.ino & NUMBER_MASK, None, file.extents.size_bytes, failure)
        for store_id, queue in self._queues.items():
            for operation, failure in queue.unsent():
                number = operation.set_content.inode
                if not number or self.dirty.find(store_id, number) is None:  # else it was reported above
                    yield UnsentChange(store_id, number, operation, 0, failure)

    async def __aenter__(self) -> WriteBack:
        self._group = asyncio.TaskGroup()
        await self._group.__aenter__()
        self._tasks = [self._group.create_task(self._flusher.run()), self._group.create_task(self._tick_forever())]
        for queue in self._queues.values():
            self._tasks.append(self._group.create_task(queue.run()))
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """What is not sent stays in the journal."""
        assert self._group is not None
        for task in self._tasks:
            task.cancel()
        await self._group.__aexit__(kind, error, trace)

    def recover(self) -> Sequence[OperationRecord]:
        """Queue what earlier mounts left in the journal, and fill the dirty table; call it once, before any change.
        Returns the unanswered operations in order, for the view. Raises: Full, Unreachable (the disk)."""
        operations = requeue_journal(self.journal, self._library, self.dirty, self._flusher, self._queue)
        creates = {(one.store_id, one.operation.create.inode): one.operation for one in operations}
        removals = {(one.store_id, unlinked_by(one.operation)): one.seq for one in operations}
        expecting = {
            (one.store_id, expected.content.inode): one.seq
            for one in operations
            for expected in one.operation.expectations
        }
        for file in self.dirty:
            key = file.store_id, file.ino & NUMBER_MASK
            if not file.records or file.records[-1] > removals.get(key, 0):
                continue
            has_name = keeps_name(self._library, self._queue(file.store_id), file.ino, creates.get(key))
            if not has_name and file.records[-1] < expecting.get(key, 0):
                # Only the record after a removal says that the file's changes were dropped. If they were sent, the file
                # would not have the content that the removal expects.
                self.discard(file)
            elif has_name is False:  # drop it when its upload fails: no program can remove it a second time
                self._removed[file] = (math.inf, self.discard)
        return operations

    # ------------------------------------------------------------ changes

    def change(
        self,
        store_id: bytes,
        operation: feed_pb2.TreeOperation,
        *,
        of_directory: bool = False,
        promised: bool = False,
        in_doubt: bool = False,
    ) -> int:
        """Journal and queue a tree operation; returns its seq. `promised`: the DataStore's owner has reserved the new
        name. `in_doubt`: the owner may have committed the operation, and ignores whatever else comes under its id.
        Setting a dirty file's mtime overrides the time of its earlier writes. Raises: Full, Unreachable (the disk);
        nothing has changed then."""
        self.check_journal()
        if self._closing:
            self._flush_closing()
        seq = self.journal.append_operation(store_id, operation, of_directory=of_directory, in_doubt=in_doubt)
        queue = self._queue(store_id)
        item = queue.add_operation(seq, operation, of_directory=of_directory, promised=promised, in_doubt=in_doubt)
        if operation.HasField("create") and not of_directory:
            queue.creates[operation.create.inode] = item
            item.takes_content = not in_doubt
        else:
            self._apply_to_unsent_content(store_id, operation)
        return seq

    def queued_removal(self, store_id: bytes, place: tuple[int, bytes]) -> feed_pb2.TreeOperation | None:
        return self._queue(store_id).last_removal(place)

    def _apply_to_unsent_content(self, store_id: bytes, operation: feed_pb2.TreeOperation) -> None:
        """Carry an operation's times over to the file's unsent content, which would otherwise set them back."""
        attributes = operation.set_attributes
        named = operation.link.inode or operation.unlink.inode or operation.rename.inode
        number = named or attributes.inode or operation.set_xattr.inode
        if not number:
            return
        create = self._queue(store_id).creates.get(number)
        if create is not None and attributes.HasField("mtime_nanoseconds"):
            create.mtime_ns = attributes.mtime_nanoseconds
        file = self.dirty.find(store_id, number)
        if file is None:
            return
        file.time_ns = max(file.time_ns, operation.time_nanoseconds)  # its content must not set the ctime back
        if attributes.HasField("mtime_nanoseconds"):
            file.mtime_ns = attributes.mtime_nanoseconds
            self._flusher.renew_base(file)
        file.times_set()

    async def write(
        self, file: DirtyFile, offset: int, data: bytes | memoryview, time_ns: int, *, is_mapped: bool = False
    ) -> None:
        """Journal a write and add it to the dirty file. Waits for space in the journal and, unless `is_mapped`, at the
        nodes. Raises: Full (the nodes, the disk), Unreachable (the disk); the file is unchanged then."""
        if not data:
            return
        if not is_mapped:
            self.check_journal()
        self._pace.wrote(len(data))
        file.busy += 1
        seq = 0
        try:
            if not (file.unowned or is_mapped or self.dirty.need.fits(file.chunks.more_for(offset, len(data)))):
                await self.wait_for_node_space(partial(file.chunks.more_for, offset, len(data)))
            await self.journal.wait_for_space(len(data), is_mapped=is_mapped)  # first: the base may change meanwhile
            first = len(data) < THREAD_BYTES and file.is_blank
            if not first:
                self._flusher.need_base(file)
            seq = await self.journal.append_write(
                file.ino, offset, data, time_ns, unowned=lambda: file.unowned, store_id=file.store_id if first else b""
            )
            file.wrote(seq, offset, len(data), time_ns)
            if first:
                file.base_seq = IN_FIRST_WRITE
        finally:
            file.busy -= 1
            self._flusher.changed(file, seq)
        if file.unowned:  # nothing of it is sent, and it may have been discarded meanwhile
            return
        self.dirty.touch(file, self._clock.monotonic())
        if file.sqlite_journal is not None:
            file.sqlite_journal.wrote(offset, data)
            return
        gathered = min(max(GATHERED_BYTES, file.size_bytes // 8), GATHERED_MOST_BYTES)
        if file.in_place and not self.journal.space.half_full:
            gathered = GATHERED_MOST_BYTES  # else others would see the file in the middle of a change
        if file.unsent_bytes >= gathered:
            if self.journal.space.half_full or not self._timing.is_wasteful_download(file, file.touched):
                self._flusher.ask(file, growing=True)
        elif self._timing.is_due_while_growing(file, file.touched) and self._transaction_journal(file) is None:
            self._flusher.ask(file, growing=file.has_filled_chunk)

    async def wait_for_node_space(self, more: Callable[[], int]) -> None:
        """Return when `more()` bytes fit at the nodes. Raises: Full."""
        await self.dirty.need.wait_for_space(more, self._flusher.is_sending)

    def truncate(self, file: DirtyFile, size_bytes: int, time_ns: int) -> None:
        """A new size, in the journal when this returns. Raises: Full, Unreachable (the disk)."""
        self.check_journal()
        seq = 0
        try:
            self._flusher.need_base(file)
            seq = self.journal.append_truncate(file.ino, size_bytes, time_ns, unowned=file.unowned)
            self.journal.settle(file.supersede(size_bytes))
            file.truncated(seq, size_bytes, time_ns)
        finally:
            self._flusher.changed(file, seq)
        self.dirty.touch(file, self._clock.monotonic())

    # ------------------------------------------------------------ the life of files

    def is_new(self, store_id: bytes, number: int) -> bool:
        """Whether this mount made the file, and the library does not have it yet."""
        return store_id in self._queues and number in self._queues[store_id].creates

    def is_leased_by_create(self, store_id: bytes, number: int) -> bool:
        """Whether the file is new, and its create brings no content: the coordinator then leases it to this mount."""
        item = self._queues[store_id].creates.get(number) if store_id in self._queues else None
        return item is not None and not (item.change and item.change.operation.create.HasField("content"))

    def opened(self, ino: int) -> None:
        """Count one more handle that may write to the file."""
        self.dirty.writers[ino] = self.dirty.writers.get(ino, 0) + 1

    def closed(self, ino: int) -> None:
        """Count one writer less. After the last, the content is flushed unless it is deferred (send_timing)."""
        if (writers := self.dirty.writers.pop(ino, 0)) > 1:
            self.dirty.writers[ino] = writers - 1
            return
        if (file := self.dirty.get(ino)) is None:
            return
        if file.sqlite_journal:
            return  # it is removed in a moment, or left behind by a program that died
        journal = self._transaction_journal(file)
        if journal is not None or file.missed_recall or self._timing.is_due(file, self._clock.monotonic()):
            self._flusher.ask(file, last=True)
        elif file.records:
            self._deferred[ino] = file.records[-1]
        self._timing.closed(ino)
        if journal is not None:
            self._flusher.ask(journal, last=True)  # other homes need it to repair the database

    def has_wasted_much(self, ino: int) -> bool:
        """As in `SendTiming`."""
        return (file := self.dirty.get(ino)) is not None and self._timing.has_wasted_much(file, self._clock.monotonic())

    def is_in_transaction(self, ino: int) -> bool:
        """Whether a file is a database with an unsent rollback journal or log."""
        return self._journal_of(ino) is not None

    def _transaction_journal(self, file: DirtyFile) -> DirtyFile | None:
        """The rollback journal or log of a database that is in the middle of a transaction."""
        return self._journal_of(file.ino) if file.in_place else None

    def synced(self, ino: int) -> None:
        """A program called fsync, so other homes may see the file as it is now."""
        file = self.dirty.get(ino)
        if file is None or file.sqlite_journal or not file.records:
            return
        file.may_be_complete = True
        if self._timing.is_due_while_open(file, self._clock.monotonic()):
            log = self._transaction_journal(file)
            self._flusher.ask_before_close(file)
            if log is not None and log.is_published_log:
                self._flusher.ask(log)

    def closing(self, ino: int) -> None:
        """A program called close(2), perhaps not as the last writer. Until the file is `released`, its content is
        flushed before the next change of the tree. Raises: as `raise_problem`."""
        self._closing[ino] = None
        if (file := self.dirty.get(ino)) is not None:
            file.may_be_complete = True
        self.raise_problem(ino)

    def _flush_closing(self) -> None:
        closing, self._closing = self._closing, {}
        for file in map(self.dirty.get, closing):
            if file is None or file.sqlite_journal or self._transaction_journal(file) is not None:
                continue
            if self._timing.is_due(file, self._clock.monotonic(), is_closed=True):
                self._flusher.ask_before_close(file)

    def released(self, ino: int) -> None:
        """No program has the file open any more."""
        self._closing.pop(ino, None)
        if (file := self.dirty.get(ino)) is not None and file.unowned:
            self.forget(ino)

    def end_deferral(self, ino: int) -> None:
        """Queue a closed file's deferred content before the next change. An open file is flushed at its next pause."""
        if (file := self.dirty.get(ino)) is None:
            return
        file.may_be_complete = file.is_renamed = True
        if not file.writers and file.unsent_since < math.inf:
            self._flusher.ask(file, last=True)

    def is_unfinished(self, ino: int) -> bool:
        """Whether a stored file is a download that will be written again."""
        return self._timing.is_unfinished(ino, self._clock.monotonic())

    def closed_reserved_inos(self) -> list[int]:
        """The closed files that wait until their reserved space is filled."""
        files, now = map(self.dirty.get, self._deferred | self._closing), self._clock.monotonic()
        return [
            one.ino for one in files if one is not None and self._timing.waits_until_filled(one, now, is_open=False)
        ]

    @property
    def deferred_count(self) -> int:
        """How many closed files wait to be sent (send_timing); exact after a tick."""
        return len(self._deferred)

    async def save_deferred(
        self, ino: int, fits_quota: Callable[[bytes, int], Awaitable[bool]], *, is_rewritten: bool = False
    ) -> None:
        """Before a file is removed or emptied: send the content that it was closed with, if that is deferred, so that
        the trash or a version has it. Not where space is scarce, since the removal may be what frees some."""
        if (file := self._deferred_file(ino)) is None:
            return
        # the chunks that it replaces count as earlier contents, and must leave some quota for the rewrite
        more_bytes = file.chunks.changed_bytes + 1 if is_rewritten else max(0, file.grown_bytes)
        fits = await fits_quota(file.store_id, more_bytes) and not self.dirty.need.is_scarce()
        now = self._clock.monotonic()
        if not fits or now < self._saves_again_at:
            self._observer.warning("replay.version_not_kept", reason="an earlier one failed" if fits else "no space")
            return
        if not (self._deferred_file(ino) and self._timing.allow_before_loss(file, now, is_rewritten=is_rewritten)):
            return
        del self._deferred[ino]
        self._flusher.ask(file, last=True)
        try:
            async with asyncio.timeout(CONTENT_SECONDS):
                await self.flush(file.store_id, ino, patient=False)
        except (CollectiveError, TimeoutError) as error:
            self._saves_again_at = self._clock.monotonic() + SAVE_PAUSE_SECONDS
            self._observer.warning("replay.version_not_kept", reason=str(error) or "it took too long")

    def _deferred_file(self, ino: int) -> DirtyFile | None:
        """The file, unless it was sent or changed since its close."""
        file = self.dirty.get(ino) if ino in self._deferred else None
        return file if file is not None and not file.unowned and file.records[-1:] == [self._deferred[ino]] else None

    def content_at_removal(self, file: DirtyFile) -> feed_pb2.Content | None:
        """The content that the library will have if the file is removed now and its upload is cancelled. None for a new
        file, and where the upload should finish because others could find the file empty or incomplete."""
        if self.is_new(file.store_id, file.ino & NUMBER_MASK):
            return None
        content, is_complete = file.base.to_content(), not file.provisional
        for flush in self._flusher.flushes_of(file.ino):
            if flush.item.change is not None and flush.item.refusal is None:
                content, is_complete = flush.content, flush.is_final
            elif flush.item.ticket < flush.queue.schedule.last and not (is_complete and content.size_bytes):
                return None
        return content

    def removed(self, ino: int, *, is_open: bool, cancels_upload: bool = False) -> None:
        """The file's last name is gone. `cancels_upload`: the removal expects the `content_at_removal`."""
        self.dirty.need.reserved.release(ino)
        (self.orphan if is_open else self.forget)(ino)
        if cancels_upload and (file := self.dirty.get(ino)) is not None and file in self._removed:
            _, drop = self._removed.pop(file)
            drop(file)

    def orphan(self, ino: int) -> None:
        """An open file has lost its last name: its changes will not be sent, but stay readable until `forget`."""
        if (file := self.dirty.get(ino)) is not None and not file.unowned:
            file.unowned = True
            file.chunks.count_in(None)
            self._drop_soon(file, self._flusher.drop)

    def forget(self, ino: int) -> None:
        """The file is removed and closed: drop its unsent changes."""
        self.dirty.writers.pop(ino, None)
        if (file := self.dirty.get(ino)) is not None:
            self._drop_soon(file, self.discard)

    def found_by_name(self, file: DirtyFile) -> None:
        """A lookup found this file. If it was removed here, the removal was refused or others linked it. It then
        restarts from the library's content: else all that programs save under that name would be dropped too."""
        if self._is_removed(file) and not file.is_shared_memory:
            self.discard(file)

    def _drop_soon(self, file: DirtyFile, drop: Callable[[DirtyFile], object]) -> None:
        """Call `drop` at once, or later if the running upload is needed. The next mount resumes that upload only if a
        rename or link is queued, which would show the file without its content."""
        number = file.ino & NUMBER_MASK
        operations = self._queue(file.store_id).operations_on(number)
        if number not in map(named_by, operations):
            self.journal.disown(self._flusher.records_of(file))
        flushes = self._flusher.flushes_of(file.ino)
        if flushes and flushes[-1].is_needed and file.is_marked and not file.writers and self._may_finish(file):
            seconds = REMOVED_SECONDS if file.size_bytes > SMALL_BYTES else REMOVED_SMALL_SECONDS
            self._removed[file] = (asyncio.get_running_loop().time() + seconds, drop)
        else:
            drop(file)

    def _is_removed(self, file: DirtyFile) -> bool:
        return file.unowned or file in self._removed

    def _may_finish(self, file: DirtyFile) -> bool:
        """Whether a removed file's upload has not failed, takes no scarce space, and is still of use: once later
        changes have overtaken it, it only delays the removal."""
        flushes = self._flusher.flushes_of(file.ino)
        if not flushes or file.ino in self._flusher.failures or self.dirty.need.is_scarce():
            return False
        queue, number = flushes[-1].queue, file.ino & NUMBER_MASK
        is_replaced = any(one.rename.replaced_inode == number for one in queue.operations_on(number))
        return is_replaced or queue.schedule.holds(flushes[-1].item.ticket)

    def drop_removed(self, full_store_id: bytes = b"") -> None:
        """End the uploads of removed files that may not go on, and all those in a DataStore that is at its quota."""
        now = asyncio.get_running_loop().time()
        for file, (until, drop) in list(self._removed.items()):
            if now >= until or file.store_id == full_store_id or not self._may_finish(file):
                del self._removed[file]
                if self.dirty.get(file.ino) is file:
                    drop(file)

    def discard(self, file: DirtyFile) -> None:
        """Drop the file's unsent content."""
        file.unowned = True
        self.dirty.drop(file)
        self._settled(Settled([*self._flusher.drop(file), *self._flusher.take_unsettled(file.ino)]))

    def abandon(self, file: DirtyFile) -> None:
        """As `discard`, and journalled at once: no removal record would tell recovery to drop the content."""
        self.discard(file)
        self.journal.try_write_held()

    def failing(self) -> list[tuple[DirtyFile, CollectiveError]]:
        """The files whose last upload failed, and why."""
        waiting = self._flusher.failures
        return [(file, waiting[file.ino]) for file in self.dirty if file.ino in waiting] if waiting else []

    def raise_problem(self, ino: int) -> None:
        """Raise the error of the file's last attempt to send (Full, Refused, …), once. The content is still retried."""
        if (problem := self._flusher.problems.pop(ino, None)) is not None:
            raise problem

    # ------------------------------------------------------------ waiting

    async def throttle(self, store_id: bytes, *, is_removal: bool = False) -> None:
        """Before a change: slow a program down to the rate at which the coordinator commits. Raises: Full.

        Past MOST_QUEUED a short queue still takes changes, so that one DataStore does not stop the others, and each
        takes some removals, which may free the space that it waits for.
        """
        queue = self._queue(store_id)
        if len(queue) >= BACKLOG_OPERATIONS:
            others = self._queued_count() - len(queue)
            most = max(MOST_QUEUED - others, 2 * BACKLOG_OPERATIONS)
            await queue.throttle(MOST_QUEUED + BACKLOG_OPERATIONS if is_removal else most)

    async def flush(self, store_id: bytes, ino: int, *, patient: bool = True) -> None:
        """Send the file's present content; returns when the home's database has it and the file's earlier changes.
        Waits while the coordinator or a node is away; unless `patient`, that raises Unreachable. Raises: why the
        content cannot be sent (Full, Refused, …)."""
        queue = self._queue(store_id)

        def check() -> None:
            self.raise_problem(ino)
            if not patient:
                queue.check_sending()
                if (failure := self._flusher.failures.get(ino)) is not None:
                    raise failure

        if (file := self.dirty.get(ino)) is not None:
            self._flusher.ask(file)
        upto = self.journal.last_seq
        while tickets := queue.schedule.concerning(Keys((ino & NUMBER_MASK,))):
            await queue.finished(tickets, check)
            if file is None or not file.records or file.records[0] > upto:
                break  # else the content has moved to a later place in the queue
        self.raise_problem(ino)

    async def before(self, store_id: bytes, operation: feed_pb2.TreeOperation, *, of_directory: bool = False) -> None:
        """Return when nothing that `operation` depends on is queued, so that it can be submitted past the queue.

        Raises: Unreachable when the last attempt to send failed, or a dependency waits for a stalled upload.
        """
        if (queue := self._queues.get(store_id)) is not None:
            concerned = queue.schedule.concerning(keys_of(operation, of_directory=of_directory))
            await self._finished_unless_stalled(queue, concerned, patient=False)
            while removals := queue.removals_of(operation.link.inode):  # cancellation may move one during the wait
                await self._finished_unless_stalled(queue, removals, patient=False)

    def expedite_dependencies(self, store_id: bytes, operation: feed_pb2.TreeOperation, *, of_directory: bool) -> bool:
        """Let the queued changes that `operation` depends on pass earlier uploads; whether there are any."""
        queue, keys = self._queue(store_id), keys_of(operation, of_directory=of_directory)
        if earlier := [*queue.schedule.concerning(keys), *queue.removals_of(operation.link.inode)]:
            queue.pass_contents(0.0, max(earlier))
        return bool(earlier)

    def is_settled(self, store_id: bytes, inode: int) -> bool:
        """Whether `settle` has nothing to wait for."""
        queue = self._queues.get(store_id)
        has_names = queue is not None and queue.schedule.changing_names_in(inode)
        return not has_names and self.dirty.find(store_id, inode) is None

    async def settle(self, store_id: bytes, inode: int) -> None:
        """Answer a recall: send the queued changes of a directory's names, or a file's content, and wait for that
        (`inode` is the number in the DataStore). Leaves behind half a transaction, a content that cannot be sent now,
        and changes that wait for an upload: after UPLOAD_SECONDS, or at once if the nodes are full, since a command or
        another mount may need the lease to free space."""
        if (queue := self._queues.get(store_id)) is not None:
            tickets = queue.schedule.changing_names_in(inode)
            if (file := self.dirty.find(store_id, inode)) is not None and file in self._removed:
                self._removed[file] = (0.0, self._removed[file][1])  # its upload ends at the next tick
                tickets = queue.schedule.concerning(Keys((inode,)))  # the removal would take what is written next
            with suppress(Unreachable):
                await self._finished_unless_stalled(queue, tickets, patient=True)
        try:
            async with asyncio.timeout(CONTENT_SECONDS):
                while (file := self.dirty.find(store_id, inode)) is not None and not self._is_removed(file):
                    journal = self._transaction_journal(file) or file  # a database and its journal stay together
                    if journal.is_published_log:  # a reader elsewhere is about to remove it, and must find it changed
                        self._ask_with_database(journal, last=True)
                    elif journal.is_needed_by_open_database:
                        file.missed_recall = True
                        return
                    self._flusher.ask(file, last=True)
                    try:
                        await self.flush(store_id, file.ino)
                    except CollectiveError as error:
                        self._flusher.problems[file.ino] = error.bare()  # for the writer's next fsync
                        raise
                    await asyncio.sleep(BUSY_SECONDS)
        except (CollectiveError, TimeoutError) as error:
            self._observer.warning("replay.content_not_given_up", reason=str(error))

    async def _finished_unless_stalled(self, queue: StoreQueue, tickets: Sequence[int], *, patient: bool) -> None:
        """Wait for the tickets. Raises: Unreachable if an upload stalls them, or, unless `patient`, sending fails."""
        now = asyncio.get_running_loop().time
        deadline = now() + UPLOAD_SECONDS

        def check() -> None:
            if not patient:
                queue.check_sending()
            if self._flusher.is_stalled(queue, max(tickets), is_late=now() >= deadline):
                raise Unreachable("an earlier change waits for its upload", "see `collective pending`")

        await queue.finished(tickets, check)

    def check_no_writers(self, request: control_pb2.FlushMountsRequest, unlocked_inos: Iterable[int]) -> None:
        """`unlocked_inos`: as in `OpenFiles`. Raises: Refused if a program has a file at a command's paths open for
        writing."""
        for ino in filter(PathScope(self._library, request).has_inode, (*self.dirty.writers, *unlocked_inos)):
            _, name = self._library.tree.place_of(ino) or (0, b"a file")
            raise Refused(f"a program has {path_text(name)} open for writing")

    async def flush_paths(self, request: control_pb2.FlushMountsRequest) -> None:
        """Return when the home's database shows what programs have done so far at a command's paths. Later changes are
        not waited for. Raises: why a change is not sent."""
        last_seq = self.journal.last_seq
        last_tickets = {store_id: queue.schedule.last for store_id, queue in self._queues.items()}
        while len(self.dirty) or self._queued_count():
            scope = PathScope(self._library, request)
            files = [file for file in self.dirty if self._was_saved(file, last_seq) and scope.has_content(file.ino)]
            if not request.awaits_uploads:
                files = [file for file in files if file.sqlite_journal is None]
            elif any(
                file.sqlite_journal and not self._timing.is_due_at_tick(file, self._clock.monotonic()) for file in files
            ):
                await asyncio.sleep(TICK_SECONDS)  # its program may be about to remove it, and so to commit
                continue
            due = [file for file in files if request.open_files or not file.writers]
            for file in due:
                if file.unsent_since < math.inf or not self._flusher.is_under_way(file.ino):
                    self._flusher.ask(file, last=not file.writers)
            flushes = [flush for file in files for flush in self._flusher.flushes_of(file.ino)]
            for store_id, queue in self._queues.items():
                tickets = scope.tickets(store_id, queue, last_tickets.get(store_id, 0))
                tickets += [
                    one.item.ticket for one in flushes if one.queue is queue and one.item.ticket in queue.schedule
                ]
                if tickets:
                    break
            else:
                if due:  # damaged or refused
                    raise Unreachable(self.trouble or "a content cannot be sent")
                return
            if request.awaits_uploads:
                await self._finished_unless_failing(queue, tickets, files)
            elif request.awaits_backlog:
                await self._finished_while_progressing(queue, tickets)
            else:
                await self._finished_unless_stalled(queue, tickets, patient=True)

    def _was_saved(self, file: DirtyFile, upto: int) -> bool:
        """Whether a file that the library has was changed up to the journal's record `upto`, and is to be flushed."""
        if self._is_removed(file) or not file.records or self.is_new(file.store_id, file.ino & NUMBER_MASK):
            return False
        if file.sqlite_journal:  # only one that is not in use
            return not (file.writers or file.is_needed_by_open_database) and file.records[-1] <= upto
        return file.records[0] <= upto

    async def _finished_unless_failing(self, queue: StoreQueue, tickets: Sequence[int], files: list[DirtyFile]) -> None:
        """Waits for uploads however long they take. Raises: Unreachable when those of `files`, or all of the queue,
        have been failing for UPLOAD_SECONDS."""
        now = asyncio.get_running_loop().time
        worked_at, inos = now(), {file.ino for file in files}

        def check() -> None:
            nonlocal worked_at
            is_stuck = queue.failure is not None or (queue.is_idle and not self._flusher.is_uploading(queue))
            if not is_stuck and self._flusher.failures.keys().isdisjoint(inos):
                worked_at = now()
            elif now() >= worked_at + UPLOAD_SECONDS:
                raise Unreachable(self.trouble or "an earlier change waits for its upload")

        await queue.finished(tickets, check)

    async def _finished_while_progressing(self, queue: StoreQueue, tickets: Sequence[int]) -> None:
        """Wait for the tickets. Raises: Unreachable when nothing up to them makes progress; as early as
        `_finished_unless_stalled` while uploads fail or hang."""
        now, upto = asyncio.get_running_loop().time, max(tickets)
        seen, progressed_at = self._flusher.progress(queue, upto), now()

        def check() -> None:
            nonlocal seen, progressed_at
            if now() >= progressed_at + TICK_SECONDS and (progress := self._flusher.progress(queue, upto)) != seen:
                seen, progressed_at = progress, now()
            is_late, is_over = now() >= progressed_at + UPLOAD_SECONDS, now() >= progressed_at + STALL_SECONDS
            queue.uploads_hang |= is_over
            has_trouble = queue.uploads_hang or self._flusher.failures
            if (has_trouble and self._flusher.is_stalled(queue, upto, is_late=is_late)) or is_over:
                raise Unreachable(self.trouble or "an earlier change waits for its upload")

        await queue.finished(tickets, check)

    def to_claim(self) -> Iterator[tuple[bytes, int]]:
        """(store id, inode number) of each directory with queued changes of its names, and of each dirty file."""
        for store_id, queue in self._queues.items():
            yield from ((store_id, inode) for inode in queue.schedule.directories())
        yield from ((file.store_id, file.ino & NUMBER_MASK) for file in self.dirty if not file.unowned)

    async def wait(self) -> None:
        """Send everything, open files as they stand, and return when all of it is settled."""
        while len(self.dirty) or self._queued_count():
            for file in self.dirty:
                if not self._flusher.is_under_way(file.ino):
                    self._flusher.ask(file, last=not file.writers)
            if not self._queued_count():
                return  # what is left is open or damaged, and sent as far as it goes
            for queue in list(self._queues.values()):
                await queue.finished(queue.all_tickets(), keeps_order=True)

    # ------------------------------------------------------------ the work

    async def _tick_forever(self) -> None:
        while True:
            is_idle = not (self.journal.unsettled_count or self.journal.has_retired_segments or self.journal.failure)
            await self.journal.pauses.next(TICK_SECONDS, idle=is_idle)
            await self.tick(self._clock.monotonic())

    async def tick(self, now: float) -> None:
        """Flush idle files and end overdue holds; now and then repair, sync and compact the journal."""
        self.journal.space.node_reserve_bytes = self._committer.space().reserve_bytes
        self.drop_removed()
        # a journal that was sent while it was open gets no final flush at its close
        unsent = [file for file in self.dirty if file.records or (file.sqlite_journal and not file.writers)]
        open_files = sum(1 for file in unsent if file.writers)
        for file in unsent:
            if self._flusher.is_under_way(file.ino) or not self._timing.is_due_at_tick(file, now, open_files):
                continue
            if not file.writers or self._transaction_journal(file) is None:
                self._flusher.ask(file, last=not file.writers)
        self._timing.expire(now)
        self._deferred = {ino: seq for ino, seq in self._deferred.items() if self._deferred_file(ino)}
        self._fewest_records = min(self._fewest_records, self.journal.unsettled_count)
        if self.journal.unsettled_count > self._fewest_records + GATHERED_RECORDS:
            self._relieve_pressure(FEW_RECORDS)
            self._fewest_records = self.journal.unsettled_count
        for queue in self._queues.values():
            is_stuck = queue.is_idle and not self._flusher.is_uploading(queue)
            queue.pass_contents(0.0 if is_stuck else HOLD_SECONDS)
            queue.expedite_reserved()
        if now >= self._next_sync or self.journal.has_retired_segments:
            self._next_sync = now + SYNC_SECONDS
            self._flusher.retry_damaged()
            try:
                await self.journal.repair()
                await self.journal.sync()
                while await self.journal.compact():
                    continue
            except CollectiveError as error:
                self._observer.error("replay.journal_failed", reason=error.message)

    def _needs_space(self) -> bool:
        return self.journal.space.half_full

    def _relieve_pressure(self, least_records: int = 0) -> None:
        """The journal takes too much disk or memory: flush each file that has at least `least_records`."""
        for file in self.dirty:
            if file.unowned:
                self.journal.settle(file.take_overwritten())
            elif len(file.records) >= least_records and not self._flusher.is_under_way(file.ino):
                self._ask_with_database(file, last=False)

    def _ask_with_database(self, file: DirtyFile, *, last: bool) -> None:
        """Ask for a flush of a file; if that is a journal or log, of its database first."""
        if file.sqlite_journal and (database := self.dirty.get(file.sqlite_journal.database_ino)):
            self._flusher.ask(database, last=last)
        self._flusher.ask(file, last=last)

    def _queued_count(self) -> int:
        return sum(map(len, self._queues.values()))

    def _queue(self, store_id: bytes) -> StoreQueue:
        queue = self._queues.get(store_id)
        if queue is None:
            queue = self._queues[store_id] = StoreQueue(
                store_id,
                self._committer,
                self._observer,
                self.journal.sync,
                self._answered,
                self._needs_space,
                self._flusher.upload_again,
                self._mark_in_doubt,
                self._flusher.overtakable,
                self._uploads.hurry,
            )
            if self._group is not None:
                self._tasks.append(self._group.create_task(queue.run()))
        return queue

    def _mark_in_doubt(self, queue: StoreQueue, batch: list[QueuedChange]) -> None:
        """Journal which renames and links are sent without their file's whole content. After a crash the next mount
        would take them for unsent, and might cancel them while the coordinator still commits the batch."""
        completed: set[int] = set()  # by this batch: a removed file has no flushes to ask
        for item in batch:
            write = item.operation.set_content
            if item.change is not None and not (write.provisional or item.change.content_discarded):
                completed.add(write.inode)
            if not (number := named_by(item.operation)) or item.of_directory:
                continue
            if (file := self.dirty.find(queue.store_id, number)) is None:
                has_content = number in completed or not is_empty(self._library, queue.store_id, number)
            else:
                ahead = (one for one in self._flusher.flushes_of(file.ino) if one.item.ticket < item.ticket)
                has_content = any(one.is_final and one.covers(file) for one in ahead)
            if not has_content:
                self.journal.rewrite_operation(item.operation_seq, queue.store_id, item.operation, in_doubt=True)

    def _answered(self, queue: StoreQueue, batch: list[QueuedChange]) -> None:
        """Settle a batch and journal that at once: after a crash the next mount would else show the batch on top of
        what others changed since."""
        self._settled(self._flusher.answered(queue, batch))
        self.journal.try_write_held()

    def _settled(self, settled: Settled) -> None:
        self.journal.settle(settled.seqs)
        # on a full disk the journal keeps a committed create, but the overlay would hide later changes of its name
        kept = {seq for flush in settled.arrived for seq in flush.item.seqs}.difference(settled.seqs)
        self._on_settled(settled._replace(seqs=[*settled.seqs, *kept]))
