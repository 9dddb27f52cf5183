"""Flushes the contents of dirty files; a task for each uploads it to a node (`FileFlusher._upload`).

    asked for (a place in the queue) -> frozen -> uploaded, or inline -> flush or fill record -> sent -> settled

A file has one active flush at a time. A further request is merged into it if possible (`_amend`). Otherwise a second
flush takes a place in the queue, waits for the first, and sends the content as of the latest request. A flush whose
content is no longer needed is cancelled.

An inline content goes into its file's create if that is still queued. A failed upload stays in the journal and is
retried. A change to a damaged file may never succeed, so it keeps no place in the queue between attempts: a rename of
the file would wait behind it, and with the rename the folder's lease.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from collective.catalog.commit.preconditions import expectation_of
from collective.catalog.models import content_in
from collective.catalog.tree.namespace import NUMBER_MASK
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Conflict, Full, Unreachable
from collective.core.layout import INLINE_LIMIT_BYTES
from collective.core.observe import Observer
from collective.core.tasks import is_set_within
from collective.mount.journal.journal import Journal
from collective.mount.journal.records import FillRecord, FlushRecord
from collective.mount.writeback.dirty_files import DirtyFile, DirtyTable, base_size
from collective.mount.writeback.flush import Flush, fill_create
from collective.mount.writeback.retry_queues import RetryQueues, cause_of
from collective.mount.writeback.send_queue import IsCommitted, QueuedChange, StoreQueue
from collective.mount.writeback.send_timing import SendTiming
from collective.mount.writeback.uploads import DamagedBase, Uploads, read_journal
from collective.wire import submit_pb2

CLOSE_SECONDS = 0.1  # after the upload: the fsync may still wait for a rotating disk
FIRST_PAUSE_SECONDS = 0.1
LAST_PAUSE_SECONDS = 5.0
SECOND_CONTENTS_IN_ORDER = 8  # up to so many in a queue are worth a batch each
SCANNED_PER_SECOND = 10_000  # uploads, by `is_stalled`: each waiting recall asks after each failed upload


class Settled(NamedTuple):
    """The result of a batch: the journal records to settle, and the flushes that the home's database now shows.
    `has_unexpected`: an operation ended otherwise than asked. `vacated`: (seq, parent, name) of the sources of
    cancelled renames."""

    seqs: list[int]
    arrived: Sequence[Flush] = ()
    has_unexpected: bool = False
    vacated: Sequence[tuple[int, int, bytes]] = ()


@dataclass
class _Stall:
    """The result of the last scan of a queue's uploads: all tickets before `end` are stalled."""

    end: int = 0
    valid_until: float = -math.inf
    late_upto: int = 0  # the next scan marks the uploads up to this ticket as late


class FileFlusher:
    """All flushes of a mount."""

    def __init__(
        self,
        journal: Journal,
        dirty: DirtyTable,
        uploads: Uploads,
        timing: SendTiming,
        clock: Clock,
        observer: Observer,
        queue_of: Callable[[bytes], StoreQueue],
        is_committed: IsCommitted,
    ) -> None:
        self._journal = journal
        self._dirty = dirty
        self._uploads = uploads
        self._timing = timing
        self._clock = clock
        self._observer = observer
        self._queue_of = queue_of
        self._is_committed = is_committed
        self._under_way: dict[int, Flush] = {}  # by ino
        self._journalled: dict[QueuedChange, Flush] = {}  # those that wait for their answer
        self._tasks: asyncio.TaskGroup | None = None
        self._retries = RetryQueues(FIRST_PAUSE_SECONDS, LAST_PAUSE_SECONDS)
        self._stalls = defaultdict[StoreQueue, _Stall](_Stall)
        self._unsettled: dict[int, list[int]] = {}
        self.problems: dict[int, CollectiveError] = {}
        """By ino, an error that retrying may not cure. Reported once, at the file's next fsync or close."""
        self.failures: dict[int, CollectiveError] = {}
        """By ino, why the last upload failed; kept until one succeeds."""
        self._damaged: set[DirtyFile] = set()  # without an active flush until `retry_damaged`

    # ------------------------------------------------------------ asking

    def ask(self, file: DirtyFile, *, growing: bool = False, last: bool = False, place: int | None = None) -> None:
        """Request a flush of the file's present content, if it has unsent changes; does not wait. `growing` and `last`
        as in `Flush`. `place`: the seq of the change that the content follows, if that is not the newest."""
        if not _has_unsent(file, last=last):
            return
        active = self._under_way.get(file.ino)
        refusal = active.item.refusal if active is not None else None
        problem = self.failures[file.ino] if file in self._damaged else refusal
        if problem is not None:
            self.problems[file.ino] = problem.bare()
            return
        if active is None:
            file.mark()
            if not (last and file.may_complete_early and self._into_create(file)):
                self._begin(self._queue_up(file, place, growing=growing, last=last))
            return
        if growing:
            return  # the writer can be throttled to one flush at a time
        if active.wakeup is not None:
            active.wakeup.set()  # a program may wait for the result
        if last and file.may_complete_early and self._amend(active, file):
            return
        has_changed = not file.is_marked
        file.mark()
        if (asked := active.following) is None:
            active.following = self._queue_up(file, place, growing=False, last=last)
            return
        asked.last = asked.last or last
        if has_changed and asked.item.ticket != asked.queue.schedule.last:
            asked.move_behind(self._journal.last_seq)
            if file.ino in self.failures:
                asked.queue.let_pass(asked.item)

    def ask_before_close(self, file: DirtyFile) -> None:
        """As `ask`, for a file that is probably closed next. If the file was written whole, the flush waits briefly for
        the close."""
        active = self._under_way.get(file.ino)
        if active is not None and active.covers(file):
            return
        self.ask(file)
        if active is None and file.writers and not file.base_limit and (flush := self._under_way.get(file.ino)):
            flush.wakeup = asyncio.Event()

    def _amend(self, flush: Flush, file: DirtyFile) -> bool:
        """Make the active flush send the final content of a closed file; whether that was possible. A second flush
        would hold the whole queue until the first is answered, which takes one batch for each file."""
        queue, number = flush.queue, file.ino & NUMBER_MASK
        if flush.frozen is not None and flush.covers(file) and (flush.awaits_upload or flush.is_final):
            flush.last = True
            flush.frozen = file.frozen = flush.frozen._replace(provisional=False)
            return True
        if flush.is_in_create and flush.file is file:  # a newer create's content may go in a later batch
            return next(reversed(queue.creates), 0) == number and self._into_create(file)
        # only a new file's upload restarts: that of a busy log would never end
        if number not in queue.creates or not queue.holds_only_attributes(flush.item):
            return False
        flush.cancel_upload()
        flush.move_behind(self._journal.last_seq)
        flush.last = True
        self._begin(flush)
        return True

    def _queue_up(self, file: DirtyFile, place: int | None, *, growing: bool, last: bool) -> Flush:
        place = self._journal.last_seq if place is None else place
        flush = Flush(file, self._queue_of(file.store_id), QueuedChange([], None), place, growing, last)
        flush.queue_up()
        if file.ino in self.failures:
            flush.queue.let_pass(flush.item)
        return flush

    def retry_damaged(self) -> None:
        """Ask again for the contents whose bases were damaged: they may be repaired, or not needed any more."""
        while self._damaged:
            file = self._damaged.pop()
            self.ask(file, last=not file.writers)

    def _forget_failure(self, file: DirtyFile) -> None:
        self._damaged.discard(file)
        self.problems.pop(file.ino, None)
        self.failures.pop(file.ino, None)

    def flushes_of(self, ino: int) -> list[Flush]:
        """The file's active flush and the one that waits for its answer, if any. Only the first may be uploading."""
        active = self._under_way.get(ino)
        return [flush for flush in (active, active and active.following) if flush is not None]

    def overtakable(self, queue: StoreQueue) -> list[int]:
        """The tickets of second contents that the next batch may overtake; others see the complete first ones
        meanwhile. Each waits for the answer to its first, so in strict order every file would take a batch.

        The last one is never overtaken: what a program does after a run of such files waits for all of them.
        """
        tickets = sorted(
            first.following.item.ticket
            for first in self._under_way.values()
            if first.following and first.queue is queue and first.is_final
            if first.frozen and len(first.frozen.extents)  # a truncation alone only prepares the second
        )
        return tickets[:-1] if len(tickets) > SECOND_CONTENTS_IN_ORDER else []

    def is_stalled(self, queue: StoreQueue, upto: int, *, is_late: bool) -> bool:
        """Whether everything queued up to the ticket `upto` waits for uploads that are late or found the nodes full.
        `is_late` marks the uploads up to there as late. With many uploads the answer may be a little old."""
        stall, now = self._stalls[queue], asyncio.get_running_loop().time()
        if is_late:
            stall.late_upto = max(stall.late_upto, upto)
        if now >= stall.valid_until:
            valid_until = now + round(len(self._under_way) / SCANNED_PER_SECOND, 2)
            stall = self._stalls[queue] = _Stall(self._first_not_stalled(queue, stall.late_upto), valid_until)
        return upto < stall.end

    def _first_not_stalled(self, queue: StoreQueue, late_upto: int) -> int:
        tickets: list[int] = []
        for ino, flush in self._under_way.items():
            if flush.queue is not queue or not flush.awaits_upload:
                continue
            places = [one.item.ticket for one in self.flushes_of(ino)]
            flush.is_late = flush.is_late or min(places) <= late_upto
            if flush.is_late or isinstance(self.failures.get(ino), Full):
                tickets += places
        return queue.schedule.first_independent(tickets)

    def progress(self, queue: StoreQueue, upto: int) -> tuple[int, int]:
        """A value that changes while anything up to the ticket `upto` is committed or uploaded; retries aside."""
        healthy = (one for ino, one in self._under_way.items() if ino not in self.failures and not one.refusals)
        reads = sum(one.reads for one in healthy if one.queue is queue and one.item.ticket <= upto)
        return sum(ticket <= upto for ticket in queue.all_tickets()), reads

    def is_under_way(self, ino: int) -> bool:
        """Whether a content of the file is being sent."""
        return ino in self._under_way

    def is_sending(self) -> bool:
        """Whether any flush is active and has not failed."""
        return any(ino not in self.failures for ino in self._under_way)

    def is_uploading(self, queue: StoreQueue) -> bool:
        """Whether the queue waits for an upload that has not failed."""
        flushes = (flush for ino, flush in self._under_way.items() if ino not in self.failures)
        return any(flush.queue is queue and flush.awaits_upload for flush in flushes)

    def drop(self, file: DirtyFile) -> list[int]:
        """Cancel the file's flushes that are still to be uploaded. Disowns and returns its `records_of`."""
        records = self.records_of(file)
        self._forget_failure(file)
        self._journal.disown(records)
        if awaited := [one for one in self.flushes_of(file.ino) if one.awaits_upload]:
            self.cancel_names(awaited[0].queue, file.ino, awaited[0].item.ticket)
        if (flush := self._under_way.get(file.ino)) is not None:
            flush.drop_following()
            if flush.awaits_upload or flush.item.refusal is not None:
                del self._under_way[file.ino]
            if flush.awaits_upload:
                flush.cancel_upload()
                flush.drop()
        return records

    def cancel_names(self, queue: StoreQueue, ino: int, ticket: int) -> None:
        """A content is discarded, so nothing that is queued after its `ticket` may give its file a name."""
        for item in queue.cancel_names(ino & NUMBER_MASK, ticket, self._is_committed):
            if item.change is None:
                self._journal.settle([item.operation_seq])
            else:
                self._journal.rewrite_operation(item.operation_seq, queue.store_id, item.operation)

    def records_of(self, file: DirtyFile) -> list[int]:
        """The file's journal records, except those that its create would be sent again from."""
        flush = self._under_way.get(file.ino)
        if flush is not None and flush.frozen is not None and flush.is_in_create:
            return [seq for seq in file.records if seq > flush.frozen.upto]
        return [*file.records, file.base_seq]

    def take_unsettled(self, ino: int) -> list[int]:
        """The records that cannot be settled before the file's next base record, which a full disk has delayed."""
        return self._unsettled.pop(ino, [])

    # ------------------------------------------------------------ beginning

    def _begin(self, flush: Flush) -> None:
        """Freeze the requested content and start its upload."""
        file = flush.file
        if _has_unsent(file, last=flush.last):
            flush.frozen = file.freeze(growing=flush.growing, provisional=not flush.last and bool(file.writers))
        if flush.frozen is None:
            if file.unowned:
                self._journal.disown(self.records_of(file))
                self.cancel_names(flush.queue, file.ino, flush.item.ticket)
            flush.drop()  # it passes through, with nothing to send
            return
        flush.is_stored = not file.records
        self._timing.began(file, self._clock.monotonic())
        self._under_way[file.ino] = flush
        self._start(flush)

    def _into_create(self, file: DirtyFile) -> bool:
        """Put a small content into the file's queued create, replacing any earlier one; whether that was possible."""
        if not file.records or file.size_bytes > INLINE_LIMIT_BYTES or base_size(file.base):
            return False
        queue = self._queue_of(file.store_id)
        create = queue.create_of(file.ino & NUMBER_MASK)
        if create is None or create.change is None or create.mtime_ns not in (None, file.mtime_ns):
            return False
        create_seq, *earlier_fills = create.seqs
        try:
            data = read_journal(self._journal, file)
            seq = self._journal.hold_flush(FillRecord(0, file.ino, file.records[-1], create_seq, file.mtime_ns))
        except CollectiveError as error:  # the disk: an ordinary flush retries it
            self._observer.warning("replay.upload_waits", reason=error.message, size_bytes=file.size_bytes)
            return False
        if earlier_fills:
            self._journal.settle(earlier_fills)
            file.thaw()
        frozen = file.freeze(growing=False, provisional=False)
        fill_create(create.change.operation.create, data, file.mtime_ns)
        create.seqs = [create_seq, seq]
        self.expect_answer(Flush(file, queue, create, create_seq, growing=False, last=True, frozen=frozen))
        return True

    # ------------------------------------------------------------ the way of a content

    async def run(self) -> None:
        """Send until cancelled, beginning with what is under way."""
        async with asyncio.TaskGroup() as self._tasks:
            try:
                for flush in self._under_way.values():
                    self._start(flush)
                await asyncio.Event().wait()
            finally:
                self._tasks = None
                await self._uploads.close()

    def _start(self, flush: Flush) -> None:
        if self._tasks is None or flush.item.change is not None:
            return  # `run` does it; or nothing is to be uploaded
        way = self._upload(flush)
        try:
            flush.task = self._tasks.create_task(way)
        except RuntimeError:  # another task crashed: the mount ends, and the next mount sends this
            way.close()

    def expect_answer(self, flush: Flush) -> None:
        """Register a flush whose operation is journalled and in its queue item."""
        self._under_way[flush.file.ino] = self._journalled[flush.item] = flush

    def answered(self, queue: StoreQueue, batch: list[QueuedChange]) -> Settled:
        """Finish the flushes of an answered batch, and reject the operations that were refused."""
        seqs: list[int] = []
        arrived: list[Flush] = []
        vacated: list[tuple[int, int, bytes]] = []
        if queue.contents_in_doubt and (sent := [one.operation for one in batch if one.change and not one.refusal]):
            for content in queue.contents_in_doubt:
                if content.operation not in sent and self._is_committed(content.operation.id):
                    self.update_preconditions(queue, content)
            queue.contents_in_doubt.clear()
        for item in batch:
            flush = self._journalled.pop(item, None)
            if item.refusal is not None:
                if flush is None:
                    queue.reject(item, item.refusal)
                else:
                    self._reject(flush, item.refusal)
                continue
            if not item.operation_seq and not item.is_unexpected:
                self.update_preconditions(queue, item)
            if flush is not None:
                seqs += self._settle(flush)
                arrived.append(flush)
                continue
            seqs += item.seqs
            if item.vacated is not None:
                vacated.append((item.operation_seq, *item.vacated))
                self._journal.settle([item.operation_seq])
        return Settled(seqs, arrived, any(item.is_unexpected for item in batch), vacated)

    def update_preconditions(self, queue: StoreQueue, committed: QueuedChange) -> None:
        """Make the queued removals of a file expect the content that this mount has committed to it."""
        for item in queue.outdated_by(committed):
            change = committed.operation.set_content
            item.operation.ClearField("expectations")
            item.operation.expectations.append(expectation_of(change.inode, change.content))
            self._journal.rewrite_operation(item.operation_seq, queue.store_id, item.operation, in_doubt=item.in_doubt)

    async def _upload(self, flush: Flush) -> None:
        """Upload the content, journal its operation and hand that to the queue. Retries until it succeeds, unless the
        base is damaged."""
        frozen = flush.frozen
        assert frozen is not None
        if flush.refusals > 1:  # this mount may reach a node that the coordinator does not
            await asyncio.sleep(min(FIRST_PAUSE_SECONDS * flush.refusals**2, LAST_PAUSE_SECONDS))
        pause = 0.0
        cause = None
        while flush.item.change is None:
            earlier, cause = cause, None
            try:
                change = await self._uploads.operation_for(frozen, is_stored=flush.is_stored, on_read=flush.count_read)
                if flush.wakeup is not None and not pause:
                    await is_set_within(flush.wakeup, CLOSE_SECONDS)
                flush.check_not_cancelled()
                self._journal_operation(flush, change)
            except CollectiveError as error:
                flush.check_not_cancelled()
                cause = cause_of(frozen.store_id, error, frozen.size_bytes)
                if frozen.ino not in self.failures and cause not in self._retries:  # not for each attempt or file
                    self._observer.warning("replay.upload_waits", reason=error.message, size_bytes=frozen.size_bytes)
                self._upload_failed(flush, error.bare())
                if isinstance(error, DamagedBase):
                    self._set_aside(flush)
                    return
            if earlier is not None and cause != earlier:
                self._retries.release(earlier)
            if cause is not None:
                pause = min(max(FIRST_PAUSE_SECONDS, pause * 2), LAST_PAUSE_SECONDS)
                flush.wakeup = asyncio.Event()
                await self._retries.wait(cause, flush.wakeup, pause)
        self._forget_failure(flush.file)

    def _set_aside(self, flush: Flush) -> None:
        """End a flush whose base is damaged. The changes stay in the journal; a retry takes the newest content."""
        file = flush.file
        flush.drop()
        del self._under_way[file.ino]
        file.thaw()
        if not file.base_limit:  # it was emptied meanwhile
            self._forget_failure(file)
        elif flush.following is None:
            self._damaged.add(file)
        if flush.following is not None:
            self._begin(flush.following)

    def _upload_failed(self, flush: Flush, error: CollectiveError) -> None:
        """Record the error, and let later changes overtake the file's flushes."""
        ino = flush.file.ino
        self.failures[ino] = error
        for failed in self.flushes_of(ino):
            failed.queue.let_pass(failed.item)
        if not isinstance(error, Unreachable):
            self.problems[ino] = error
        flush.queue.wake()

    def _journal_operation(self, flush: Flush, change: submit_pb2.StagedOperation) -> None:
        """The operation is complete: journal it, then give it to the queue. Raises: Full, Unreachable (disk)."""
        frozen = flush.frozen
        assert frozen is not None
        change.operation.set_content.provisional = frozen.provisional
        seq = self._journal.hold_flush(
            FlushRecord(
                0,
                frozen.ino,
                frozen.store_id,
                change,
                frozen.upto,
                flush.place,
                0,
                frozen.keep_start,
                frozen.keep_end,
                not frozen.provisional,
            )
        )
        flush.item.change, flush.item.seqs = change, [seq]
        self.expect_answer(flush)
        flush.queue.make_ready(flush.item)

    def upload_again(self, queue: StoreQueue, lost: list[QueuedChange]) -> None:
        """Restart the uploads whose chunks the coordinator did not find. Those of removed files are discarded."""
        flushes = [flush for item in lost if (flush := self._journalled.get(item)) and not flush.file.unowned]
        for flush in flushes:
            self._withdraw(flush)
        for item in lost:
            if item.change is not None:  # its file is removed, and the removal may expect this content
                item.change.content_discarded = True
                if (orphan := self._journalled.get(item)) is not None:
                    self._journal.disown(self.records_of(orphan.file))
                self.cancel_names(queue, item.operation.set_content.inode, item.ticket)
        queue.hold_again([flush.item for flush in flushes if not (flush.growing or flush.refusals)])
        for flush in flushes:
            flush.refusals += 1
            if flush.refusals > 1:
                reason = "the coordinator does not find the uploaded chunks"
                self._upload_failed(flush, Unreachable(reason, "look at the nodes in `collective status`"))
            self._start(flush)

    def _withdraw(self, flush: Flush) -> None:
        """Take back a journalled operation that is not committed. The content keeps its place in the queue."""
        item = flush.item
        del self._journalled[item]
        flush.queue.put_back(item)
        self._journal.settle(item.seqs)
        item.change, item.seqs = None, []

    def _reject(self, flush: Flush, error: CollectiveError) -> None:
        """The coordinator refused the content. Unless the file is removed, the flush stays active: fsync reports the
        error, and the next mount sends the content again."""
        if flush.file.unowned and isinstance(error, Conflict):  # its bytes are nowhere
            self._journal.settle(flush.item.seqs)
        else:
            flush.queue.reject(flush.item, error)
        if flush.file.unowned:
            self._finish(flush)
            return
        self.problems[flush.file.ino] = error.bare()
        flush.drop_following()

    def _settle(self, flush: Flush) -> list[int]:
        """The home's database has the content, which is the file's base now. Returns the records to be settled."""
        file = flush.file
        gone = [
            *file.settle(content_in(file.store_id, flush.content)),
            *flush.item.seqs,
            *self.take_unsettled(file.ino),
        ]
        try:
            base_seq = self._journal.hold_base(file.to_record()) if file.dirty and not file.unowned else 0
        except CollectiveError as error:
            # all records on the old base stay live until the new base is journalled
            self._observer.warning("replay.base_waits", reason=error.message)
            self._unsettled[file.ino], gone = gone, []
        else:
            if file.base_seq > 0:
                gone.append(file.base_seq)
            file.base_seq = base_seq
        self._finish(flush)
        return gone

    def _finish(self, flush: Flush) -> None:
        file = flush.file
        self.failures.pop(file.ino, None)
        del self._under_way[file.ino]
        if file.frozen is not None:
            file.thaw()
        if flush.following is not None:
            self._begin(flush.following)
        if file.provisional and not (file.records or file.writers):
            self.ask(file, last=True)  # it was closed meanwhile
        if not (file.dirty or file.busy or file.unowned or file.ino in self._under_way):
            self._dirty.drop(file)

    # ------------------------------------------------------------ bases

    def need_base(self, file: DirtyFile) -> None:
        """Journal the content below the file's changes, unless that was done. Raises: Full, Unreachable (the disk)."""
        if not file.base_seq and not file.unowned:
            file.base_seq = self._journal.hold_base(file.to_record())

    def renew_base(self, file: DirtyFile) -> None:
        """Replace the base record after an operation has set the file's times. The journal writes it before that
        operation is sent; until then recovery takes the times from the operation."""
        if file.base_seq and not file.unowned:
            try:
                before, file.base_seq = file.base_seq, self._journal.hold_base(file.to_record())
            except CollectiveError as error:  # a crash after the operation is settled brings back the old time
                self._observer.warning("replay.base_waits", reason=error.message)
            else:
                self._journal.settle([before])

    def changed(self, file: DirtyFile, seq: int) -> None:
        """Call it after each attempt to journal a write or truncation; `seq` is 0 if that failed. Gives a dirty file
        its base record, and drops a clean one from the table. Raises: Full, Unreachable (the disk)."""
        if not file.base_limit and isinstance(self.failures.get(file.ino), DamagedBase):
            self._forget_failure(file)  # it was emptied
        if file.unowned:
            if seq and self._dirty.get(file.ino) is not file:  # it was forgotten meanwhile
                self._journal.settle([seq])
            elif seq:
                self._journal.disown([seq])  # orphaned while it was being written
        elif file.records:
            if not file.base_seq:  # the old base record was settled meanwhile, with a flush
                file.base_seq = self._journal.append_base(file.to_record())
        elif not file.provisional and not file.busy and not self.is_under_way(file.ino):
            self._journal.settle([file.base_seq])
            self._dirty.drop(file)


def _has_unsent(file: DirtyFile, *, last: bool) -> bool:
    """Whether the file has changes to send, or a provisional content that becomes final now."""
    return not file.unowned and (bool(file.records) or (file.provisional and (last or not file.writers)))
