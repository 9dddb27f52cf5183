"""Sends the changes of one DataStore to the coordinator: in batches, one after the other, until each is answered.

    added -> (content uploaded) -> taken into a batch -> answered -> settled

A content *holds* later changes until it is uploaded, so that a reader who sees a new name, or another file's new
content, also sees every file that was closed before. A hold ends after HOLD_SECONDS, and when the upload fails, so that
a film on its way to a slow disk does not keep all other changes back. It ends after PATIENCE_SECONDS if a caller waits
for a held change, as the recall of a lease does. When neither an upload nor a batch is under way, waiting cannot help,
and all holds end.

A batch is sent when nothing was added for 20 ms (or for as long as the previous batch took), at 512 changes, a second
after its first change, or at once when a program waits. So others see a single change at once, and a program that makes
many rarely pays the fixed price of a batch (three syncs, a signed entry, a notification of all members), on a slow
machine too. A steady stream with longer gaps, such as photos that arrive over the network, is paced to one batch each
STREAM_SECONDS. Pacing is off for large contents, while the journal needs space, and for a removal or a replacing
rename, which may release a lock file that another home polls, or free a part of a quota. Even while a program waits, a
batch gives an upload that has just begun 20 ms to join it.

A batch is retried until it is answered; operations are idempotent by their ids. Only an answer settles an operation. A
refused batch is halved until the bad operation stands alone. That one is *rejected*: it stays in the journal, and
visible in this mount, until the next mount tries it again. A content that is refused because its chunks are on no node
that answers keeps its place instead, and is uploaded again. After its first refusal it holds later changes as before.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter

from collective.catalog.commit.preconditions import freed_name
from collective.core.backoff import Backoff
from collective.core.errors import CollectiveError, Conflict, Corrupt, Full, MissingChunks, Refused, Unreachable
from collective.core.halving import in_halves
from collective.core.observe import Observer
from collective.core.pacing import TokenBucket
from collective.core.tasks import is_set_within
from collective.mount.coordinator_interface import Committer
from collective.mount.writeback.cancellation import cancel_names, expectations_of, named_by, unlinked_by, without_effect
from collective.mount.writeback.ordering import Keys, Schedule, keys_of
from collective.wire import feed_pb2, submit_pb2

BATCH_OPERATIONS = 512  # what the coordinator commits in one transaction
BATCH_BYTES = 4 << 20  # a data connection's message holds 8 MiB, and the last operation may bring pages along
QUIET_SECONDS = 0.02
LONGEST_SECONDS = 1.0
STREAM_SECONDS, BURST_BATCHES = 0.75, 16  # a change still shows elsewhere within a second
LAG_SECONDS = 2.0  # a queue that is further behind is not paced: files that are saved twice may take a batch each
SPACE_POLL_SECONDS = 0.1
LARGE_BYTES = 32 << 20  # the next part of such a file is uploaded only after the answer to this one
HOLD_SECONDS = 30.0  # 3 GB at 100 MB/s; others see names late by as much while large files are copied
PATIENCE_SECONDS = 2.0  # a recall must be answered within 15 s, and a user's program waits for it
RESERVED_HOLD_SECONDS = 10.0  # for a create whose name is reserved: a reservation lasts 15 s
BACKLOG_OPERATIONS = 4096  # each takes up to 15 kB of memory
THROTTLE_SECONDS = 4.0  # with the wait for journal space, less than a request's deadline
FULL_SECONDS = 25.0  # as long as the wait for journal space
FIRST_PAUSE_SECONDS = 0.1
LAST_PAUSE_SECONDS = 5.0
UNEXPECTED_OUTCOMES = (submit_pb2.CONFLICT, submit_pb2.REFUSED, submit_pb2.MISSED)
PERMANENT_ERRORS = (Refused, Corrupt, Conflict)  # caused by what a batch contains, so a retry fails too
IsCommitted = Callable[[feed_pb2.OperationId], bool]


@dataclass(eq=False, slots=True)
class QueuedChange:
    """One queued operation. `seqs` are the journal records that are settled with it. `change` is None while a content
    is being uploaded, and if there is nothing to send. `mtime_ns`: for a file's create, the time that later changes
    gave the file."""

    seqs: list[int]
    change: submit_pb2.StagedOperation | None
    mtime_ns: int | None = None
    takes_content: bool = False  # a create that is in no batch yet, so its file's content may join it
    of_directory: bool = False
    in_doubt: bool = False  # it was submitted before it came into this queue, and may be committed
    ticket: int = 0
    added_at: float = 0.0  # by the event loop's clock
    hold_seconds: float = math.inf  # how long earlier contents may hold it, if its name is reserved
    operation_seq: int = 0  # of its operation record, which `seqs` may lack: see `StoreQueue.cancel_names`
    vacated: tuple[int, bytes] | None = None  # (parent, name): its source, if it is a cancelled replacing rename
    refusal: CollectiveError | None = None  # set with the answer, if that is a refusal
    is_unexpected: bool = False  # accepted, but with one of UNEXPECTED_OUTCOMES

    @property
    def operation(self) -> feed_pb2.TreeOperation:
        assert self.change is not None
        return self.change.operation


@dataclass(eq=False)
class StoreQueue:
    """One DataStore's queue. The journal is synced before anything is sent: after a power cut a journal that is older
    than the library would send contents in conflict with their own successors."""

    store_id: bytes
    _committer: Committer
    _observer: Observer
    _sync_journal: Callable[[], Awaitable[None]]  # raises Full, Unreachable
    _answered: Callable[[StoreQueue, list[QueuedChange]], None]  # gets each batch once all of it is answered
    _needs_space: Callable[[], bool]  # whether the journal is filling up
    # puts back the contents that it can upload, and marks the others as discarded
    _upload_again: Callable[[StoreQueue, list[QueuedChange]], None]
    _before_sending: Callable[[StoreQueue, list[QueuedChange]], None]
    _overtakable: Callable[[StoreQueue], Sequence[int]]  # tickets that do not hold the next batch
    _hurry_uploads: Callable[[], None]  # ends the pause in which small uploads gather

    def __post_init__(self) -> None:
        self.schedule = Schedule()  # for others to ask; only this queue changes it
        self._items: dict[int, QueuedChange] = {}  # by ticket
        self._by_inode: dict[int, set[QueuedChange]] = {}  # see `operations_on`
        self.creates: dict[int, QueuedChange] = {}  # of files that the library does not have, by inode number
        self.rejected: list[tuple[feed_pb2.TreeOperation, CollectiveError]] = []  # see `reject`
        self.failure: CollectiveError | None = None  # of the last attempt to send
        self.contents_in_doubt: list[QueuedChange] = []
        """Recovered contents that would outdate a removal if the coordinator still commits the dead mount's last batch.
        It commits in order, so its first answer decides that; until then a batch has one operation."""
        self._is_sending = False

        # when the next batch goes
        self._takeable = asyncio.Event()
        self._takeable_since = 0.0
        self._hurry = asyncio.Event()
        self._batches = TokenBucket(STREAM_SECONDS, BURST_BATCHES)
        self._last_removal = 0  # its ticket

        # callers that wait
        self._woken = asyncio.Event()
        self.uploads_hang = False  # a command has waited in vain, and no upload has read anything since
        self._waiters = 0  # in `finished`
        self._throttle_length = BACKLOG_OPERATIONS

    def __len__(self) -> int:
        return len(self._items)

    @property
    def is_idle(self) -> bool:
        """Whether no batch is under way, and none can be taken."""
        return not (self._is_sending or self.schedule.takeable_count)

    def unsent(self) -> Iterator[tuple[feed_pb2.TreeOperation, CollectiveError | None]]:
        """Each rejected or unanswered operation, with the error that keeps it back, if any."""
        yield from self.rejected
        yield from ((item.change.operation, self.failure) for item in self._items.values() if item.change is not None)

    # ------------------------------------------------------------ in

    def add(self, item: QueuedChange, keys: Keys, *, ready: bool = True, holds: bool = False) -> None:
        """Append an item. `ready`: it may be sent as it is. `holds`: it holds later changes until it is ready."""
        item.ticket = self.schedule.add(keys, ready=ready, holds=holds)
        item.added_at = asyncio.get_running_loop().time()
        self._items[item.ticket] = item
        self._notify_sender()

    def add_operation(
        self,
        seq: int,
        operation: feed_pb2.TreeOperation,
        *,
        of_directory: bool,
        promised: bool = False,
        in_doubt: bool = False,
    ) -> QueuedChange:
        """As `add`, for the operation in the journal's record `seq`."""
        change = submit_pb2.StagedOperation(operation=operation, promised=promised)
        item = QueuedChange([seq], change, of_directory=of_directory, in_doubt=in_doubt, operation_seq=seq)
        if promised:  # a link is often a lock, and others may be about to save under a name that they still see
            place = operation.create.parent, operation.create.name
            is_urgent = operation.HasField("link") or self.last_removal(place)
            item.hold_seconds = PATIENCE_SECONDS if is_urgent else RESERVED_HOLD_SECONDS
        self._index(item)
        self.add(item, keys_of(operation, of_directory=of_directory))
        if operation.HasField("unlink") or operation.rename.replaced_inode:
            self._last_removal = item.ticket
        return item

    def let_pass(self, item: QueuedChange) -> None:
        """End the hold of an item that will not be ready soon."""
        self.schedule.let_pass(item.ticket)
        self._notify_sender()

    def pass_contents(self, seconds: float, before: float = math.inf) -> None:
        """End the holds that are at least `seconds` old, of tickets below `before`."""
        latest = asyncio.get_running_loop().time() - seconds
        while 0 < (ticket := self.schedule.first_holding) < before and self._items[ticket].added_at <= latest:
            self.schedule.let_pass(ticket)
        self._notify_sender()

    def expedite_reserved(self) -> None:
        """Let operations with reserved names overtake slow uploads, so that they arrive before the reservations end."""
        if self.schedule.first_holding:
            now = asyncio.get_running_loop().time()
            due = (ticket for ticket, item in self._items.items() if item.added_at + item.hold_seconds <= now)
            self.pass_contents(0.0, max(due, default=0))

    def make_ready(self, item: QueuedChange) -> None:
        """The item may be sent: its `change` is final."""
        self.schedule.make_ready(item.ticket)
        if item.change is not None and item.change.layout.size_bytes >= LARGE_BYTES:
            self._hurry.set()
        self._notify_sender()

    def operations_on(self, number: int) -> Iterator[feed_pb2.TreeOperation]:
        """The queued changes of an inode's names and attributes, in order, without its create."""
        return (item.operation for item in sorted(self._by_inode.get(number, ()), key=attrgetter("ticket")))

    def removals_of(self, number: int) -> list[int]:
        """The tickets of the operations that unlink or replace an inode, with those that `cancel_names` rewrote."""
        return [item.ticket for item in self._by_inode.get(number, ()) if unlinked_by(item.operation) == number]

    def last_removal(self, place: tuple[int, bytes]) -> feed_pb2.TreeOperation | None:
        """The last queued change of a (parent, name), if it frees that name."""
        for ticket in self.schedule.concerning(Keys((place,))):
            item = self._items[ticket]
            if item.change is not None and freed_name(item.operation) == place:
                return item.operation
        return None

    def outdated_by(self, content: QueuedChange) -> list[QueuedChange]:
        """The removals that expect what a content replaces. Cancellation can move one behind a write to a hard link."""
        if content.change is None:
            return []
        operation = content.operation
        others = (item for item in self._by_inode.get(operation.set_content.inode, ()) if item.operation.expectations)
        return [item for item in others if item.operation.expectations == operation.expectations]

    def cancel_names(self, number: int, ticket: int, is_committed: IsCommitted) -> list[QueuedChange]:
        """Rewrite what follows the `ticket` of a discarded, uncommitted content (cancellation). Returns what changed.

        A replaced file stays in the library for longer then. The seq that hides it from this mount's programs moves to
        the operation that removes it. A rename or link in doubt stays, with all before it: if the owner has committed
        it, the rewritten removal would miss the file.
        """
        queued = self._by_inode.get(number, ())
        ticket = max(
            [ticket, *(item.ticket for item in queued if item.in_doubt and named_by(item.operation) == number)]
        )
        later = (item for item in queued if item.ticket > ticket)
        # recovery may place a content before a rename that overtook it while the file was open
        items = sorted((item for item in later if not is_committed(item.operation.id)), key=attrgetter("ticket"))
        rewrites = cancel_names(number, [item.operation for item in items])
        for position, (operation, giver) in reversed(rewrites.items()):
            item = items[position]
            self._unindex(item)
            # any link may have a reservation: the journal does not record it, and the owner's answer can be lost
            sent = without_effect(item.operation) if item.operation.HasField("link") else operation
            item.change = None if sent is None else submit_pb2.StagedOperation(operation=sent)
            self._index(item)
            if giver is not None:
                item.seqs.append(items[giver].seqs.pop())
                rename = items[giver].operation.rename
                items[giver].vacated = rename.from_parent, rename.from_name
                if not item.operation.expectations:  # rewritten, it may remove the replaced file's last name
                    kept = rename.replaced_inode
                    earlier = (one.operation for one in self._by_inode[kept] if one.ticket < item.ticket)
                    item.operation.expectations.extend(expectations_of(kept, earlier))
            if item.ticket == self._last_removal and operation is not None and operation.HasField("rename"):
                self._last_removal = 0  # its own upload is likely stalled too, and each save would take a batch
        return [items[position] for position in rewrites]

    def _index(self, item: QueuedChange) -> None:
        for number in _inodes_of(item):
            self._by_inode.setdefault(number, set()).add(item)

    def _unindex(self, item: QueuedChange) -> None:
        for number in _inodes_of(item):
            self._by_inode[number].remove(item)
            if not self._by_inode[number]:
                del self._by_inode[number]

    def put_back(self, item: QueuedChange) -> None:
        """The item waits for one more `make_ready`. For an item in a batch, only `upload_again` may call this."""
        self.schedule.put_back(item.ticket)
        self._notify_sender()

    def hold_again(self, items: list[QueuedChange]) -> None:
        """Contents that were put back hold what was added after them. Only from `upload_again`."""
        self.schedule.hold_again([item.ticket for item in items])
        self._notify_sender()

    def create_of(self, number: int) -> QueuedChange | None:
        """The file's queued create, if a content may join it now: no other content was queued after it."""
        item = self.creates.get(number)
        return item if item is not None and item.takes_content and self.schedule.last_holding < item.ticket else None

    def holds_only_attributes(self, item: QueuedChange) -> bool:
        """Whether the item still holds later changes, and those only set attributes."""
        later = map(self._items.get, range(item.ticket + 1, self.schedule.last + 1))
        changes = (one and one.change and one.operation.WhichOneof("change") for one in later)
        return self.schedule.holds(item.ticket) and all(one in ("set_attributes", "set_xattr") for one in changes)

    def _notify_sender(self) -> None:
        if not (count := self.schedule.takeable_count):
            self._takeable.clear()
            return
        if not self._takeable.is_set():
            self._takeable.set()
            self._takeable_since = asyncio.get_running_loop().time()
        if count >= BATCH_OPERATIONS or self._waiters:
            self._hurry.set()

    # ------------------------------------------------------------ waiting

    async def finished(
        self, tickets: Iterable[int], check: Callable[[], None] | None = None, *, keeps_order: bool = False
    ) -> None:
        """Return when none of the tickets is queued any more. Batches go at once meanwhile, and unless `keeps_order`
        they overtake uploads after PATIENCE_SECONDS. Raises: what `check` raises, which is called at each wake-up."""
        waiting = self._items.keys() & tickets
        if not waiting:
            return
        self._waiters += 1
        patience = None if keeps_order else PATIENCE_SECONDS
        try:
            self._notify_sender()
            while not self._items.keys().isdisjoint(waiting):
                if check is not None:
                    check()
                self._hurry_uploads()
                if not await is_set_within(self._woken, patience):
                    self.pass_contents(0.0, max(waiting))
        finally:
            self._waiters -= 1

    async def throttle(self, most: int) -> None:
        """Wait until the queue is short enough for another change.

        A queue that is stuck for THROTTLE_SECONDS gets a higher limit, so that programs outlast an outage.
        Raises: Full when it has held `most` changes for FULL_SECONDS.
        """
        is_full = len(self) >= most
        if not is_full and len(self) < self._throttle_length:
            return
        try:
            async with asyncio.timeout(FULL_SECONDS if is_full else THROTTLE_SECONDS):
                while len(self) >= (most if is_full else self._throttle_length):
                    await self._woken.wait()
        except TimeoutError:
            if is_full:
                reason = "too many changes wait to be sent"
                hint = "`collective pending` says what holds them up; write again when they are sent"
                self._observer.error("mount.backlog_full", reason=reason, changes=len(self), hint=hint)
                raise Full(reason, hint) from None
            self._throttle_length = len(self) + BACKLOG_OPERATIONS

    def check_sending(self) -> None:
        """Raises: Unreachable when the last attempt to send failed."""
        if self.failure is not None:
            raise Unreachable(self.failure.message, self.failure.hint)

    def all_tickets(self) -> list[int]:
        return list(self._items)

    # ------------------------------------------------------------ out

    async def run(self) -> None:
        """Send batches for ever."""
        took_seconds = 0.0  # until the last batch was answered
        while True:
            await self._takeable.wait()
            await self._gather(max(QUIET_SECONDS, took_seconds))
            await self._wait_for_fresh_upload()
            self._hurry.clear()
            self._takeable.clear()
            with self.schedule.passing(self._overtakable(self)):
                batch = self._take()
            self._notify_sender()
            if len(batch) == BATCH_OPERATIONS and self.schedule.takeable_count:
                self._hurry.set()  # that count omits what depends on a queued change, such as the files of a new folder
            began = asyncio.get_running_loop().time()
            self._is_sending = True
            await self._send(batch)
            self._is_sending = False
            took_seconds = asyncio.get_running_loop().time() - began

    async def _gather(self, quiet_seconds: float) -> None:
        """Return when the next batch is due; the module's docstring has the rules."""
        loop = asyncio.get_running_loop()
        latest = self._takeable_since + LONGEST_SECONDS
        seen = 0
        while not self._hurry.is_set() and self.schedule.last != seen and (left := latest - loop.time()) > 0:
            seen = self.schedule.last
            await is_set_within(self._hurry, min(quiet_seconds, left))
        lags_from = self._items[self.schedule.first_takeable].added_at + LAG_SECONDS
        while loop.time() < lags_from and self._may_wait() and (left := self._batches.wait_seconds(loop.time())):
            await is_set_within(self._hurry, min(max(left, QUIET_SECONDS), SPACE_POLL_SECONDS))
        self._batches.take(loop.time())

    async def _wait_for_fresh_upload(self) -> None:
        """At an fsync the file's create is ready just before its content: in one batch they take one entry, not two."""
        content = self._items.get(self.schedule.first_holding)
        if self._waiters and content is not None and self.creates:
            left = content.added_at + QUIET_SECONDS - asyncio.get_running_loop().time()
            if left > 0:
                self._hurry.clear()  # `make_ready` sets it
                await is_set_within(self._hurry, left)

    def _may_wait(self) -> bool:
        return not (self._hurry.is_set() or self._needs_space() or self._last_removal in self._items)

    def _take(self) -> list[QueuedChange]:
        batch: list[QueuedChange] = []
        size = 0
        while len(batch) < BATCH_OPERATIONS and size < BATCH_BYTES and (taken := self.schedule.take(1)):
            item = self._items[taken[0]]
            batch.append(item)
            if item.change is not None:
                size += item.change.ByteSize()
                item.takes_content = False
                if self.contents_in_doubt:
                    break
            if not item.operation_seq and any(not self.schedule.is_taken(one.ticket) for one in self.outdated_by(item)):
                break  # the answer to this content updates the precondition of a removal
        return batch

    async def _send(self, batch: list[QueuedChange]) -> None:
        """Return when each operation of the batch is answered or put back."""
        outcomes: dict[QueuedChange, submit_pb2.OperationOutcome] = {}

        async def submit(part: Sequence[QueuedChange]) -> CollectiveError | None:
            while items := [item for item in part if item.change is not None and self.schedule.is_taken(item.ticket)]:
                answer = await self._submit(items)
                if not isinstance(answer, CollectiveError):
                    outcomes.update(zip(items, answer, strict=True))
                    break
                if not (isinstance(answer, Conflict) and (lost := _lost_contents(items, answer))):
                    return answer
                self._upload_again(self, lost)
            return None

        sent = [item for item in batch if item.change is not None]
        self._before_sending(self, sent)
        refusals = {part[0]: error async for part, error in in_halves(sent, submit)}
        # no `await` until all is settled: a crash finds all of a batch settled, or nothing
        for item, outcome in outcomes.items():
            self._note_outcome(item, outcome)
        batch = [item for item in batch if self.schedule.is_taken(item.ticket)]
        for item in batch:
            item.refusal = refusals.get(item)
            del self._items[item.ticket]
            self._unindex(item)
        self.schedule.finish([item.ticket for item in batch])
        # a raised limit falls half as fast as the queue, so writers go on meanwhile
        lowered = min(self._throttle_length - len(batch) // 2, len(self) + BACKLOG_OPERATIONS)
        self._throttle_length = max(BACKLOG_OPERATIONS, lowered)
        self._answered(self, batch)
        self.wake()

    async def _submit(self, items: Sequence[QueuedChange]) -> Sequence[submit_pb2.OperationOutcome] | CollectiveError:
        """An outcome for each item, or the permanent error that refuses them together. Other errors are retried."""
        operations = [item.change for item in items if item.change is not None]
        pause = Backoff(FIRST_PAUSE_SECONDS, LAST_PAUSE_SECONDS)
        while True:
            try:
                await self._sync_journal()
                outcomes = await self._committer.submit(self.store_id, operations, compare_and_set=False)
            except PERMANENT_ERRORS as error:
                return error.bare()
            except CollectiveError as error:
                self.failure = error.bare()
                self._observer.warning("replay.waits", reason=error.message, operations=len(operations))
                self.wake()
                await asyncio.sleep(pause.next())
            else:
                self.failure = None
                return outcomes

    def reject(self, item: QueuedChange, error: CollectiveError) -> None:
        """Record a refused operation. It stays in the journal for the next mount."""
        change = item.operation.WhichOneof("change")
        self._observer.error("replay.left", change=change, reason=error.message)
        self.rejected.append((item.operation, error))

    def _note_outcome(self, item: QueuedChange, outcome: submit_pb2.OperationOutcome) -> None:
        self.creates.pop(item.operation.create.inode, None)
        if outcome.outcome in UNEXPECTED_OUTCOMES:
            item.is_unexpected = True
            name, change = submit_pb2.Outcome.Name(outcome.outcome), item.operation.WhichOneof("change")
            self._observer.warning("replay.not_as_asked", outcome=name, change=change, reason=outcome.reason)

    def wake(self) -> None:
        """Make the callers of `finished` and `throttle` check again."""
        self._woken.set()
        self._woken.clear()


def _inodes_of(item: QueuedChange) -> set[int]:
    if item.change is None or not item.operation_seq:
        return set()
    operation = item.change.operation
    match operation.WhichOneof("change"):
        case "rename":
            return {operation.rename.inode, operation.rename.replaced_inode} - {0}
        case "link" | "unlink" | "set_attributes" | "set_xattr" as kind:
            return {getattr(operation, kind).inode}
    return set()


def _lost_contents(items: list[QueuedChange], error: Conflict) -> list[QueuedChange]:
    """The contents that a refusal names. Coordinators of earlier releases name none: the batch is halved then."""
    named = error.operation_ids if isinstance(error, MissingChunks) else ()
    return [
        item
        for item in items
        if item.change is not None and item.change.HasField("layout") and not item.change.content_discarded
        if len(items) == 1 or item.change.operation.id.random in named
    ]
