"""Takes changes from mounts, commands and other members, and commits them, or queues them for another owner.

    own DataStore:      recall leases -> commit with whatever else waits, one entry -> outcomes
    another member's:   queue (durable here, visible at once) -> outbox -> outcomes, or STAGED when the owner is away
    ... compare-and-set: behind what is queued -> owner, nothing is queued -> outcomes, or Unreachable
    own, unverified:    as another member's, whose owner is away until the feed is verified

Submitting the same operation twice changes nothing: the owner applies each id once.

A change that can never be committed is isolated and refused, so that it does not block others. Refused changes of this
home are kept where `collective pending` lists them: the mount reported success to its programs long before.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import compress, islice

from collective.catalog import Catalog, ChooseMembers, DataStore
from collective.catalog.commit import outbox
from collective.catalog.commit.adopted_queue import follow_adoption, has_unmoved_changes, replacement_of
from collective.catalog.commit.batch import commit_operations, committed_at, within_rights
from collective.catalog.recovery.late_answers import defer_call, deferrals_left
from collective.catalog.retention.unneeded_chunks import deleted_among
from collective.core.errors import (
    CollectiveError,
    Conflict,
    Misconfigured,
    MissingChunks,
    NotFound,
    Refused,
    Unreachable,
)
from collective.core.halving import in_halves
from collective.core.rare_events import RareEvents
from collective.core.sizes import format_count
from collective.core.tasks import Tasks
from collective.transfer.content.upload import SEND_AGAIN
from collective.transfer.nodes.chunk_guard import ChunkGuard
from collective.transfer.nodes.chunk_lists import chunks_of_pages
from collective.transfer.writes.lease_service import LeaseService
from collective.transfer.writes.name_reservations import NameReservations
from collective.transfer.writes.outbox_sender import OutboxSender, QueuedChanges
from collective.transfer.writes.validation import (
    OPERATIONS_PER_SUBMIT,
    Malformed,
    implicit_leases,
    ordering_directories,
    pieces,
    refusal,
    short_ids,
    touched_directories,
    verify_operation,
    with_refusals,
)
from collective.wire import feed_pb2, submit_pb2

Change = submit_pb2.StagedOperation
Reply = submit_pb2.SubmitReply
OPERATIONS_PER_COMMIT = 512  # of batches that waited together; more would make the first wait for the last
PERMANENT_ERRORS = (Refused, NotFound, Conflict, ValueError, TypeError, LookupError, ArithmeticError, AssertionError)
"""Errors that are about a change itself, and will be met again. Others (a full disk, recovery mode) may pass."""
Present = Callable[[bytes, Sequence[tuple[bytes, int]]], Awaitable[Container[bytes]]]
"""(store id, chunks as (id, encrypted size)) -> the ids that own nodes have."""


@dataclass(frozen=True)
class _Batch:
    """One caller's operations that fit into one entry; `done` gets their outcomes and the entry's position."""

    operations: Sequence[Change]
    actor_domain: str
    compare_and_set: bool
    done: asyncio.Future[Reply]
    failures: list[Exception]  # shared by the batches of one call: none is committed past one that failed


@dataclass
class CommitService:
    """Accepts operations. Those that wait for the same DataStore at the same time are committed in one entry."""

    catalog: Catalog
    leases: LeaseService
    outbox_sender: OutboxSender
    choose_members: ChooseMembers
    present: Present  # on the nodes that answer
    present_for_certain: Present  # raises Unreachable when a node that is away may have more
    guard: ChunkGuard = field(default_factory=ChunkGuard)
    _waiting: dict[bytes, deque[_Batch]] = field(default_factory=dict)
    _tasks: Tasks = field(default_factory=Tasks)

    def __post_init__(self) -> None:
        self.reservations = NameReservations(self.leases.table)
        self._log = RareEvents(self.catalog.observer, self.catalog.clock, only={"submit.refused"})
        self.outbox_sender.commit_own = self._commit_own

    def commits(self, store: DataStore) -> bool:
        """Whether changes are committed here now: in an own, verified DataStore without queued changes before them."""
        if store.owner != self.catalog.own_domain or self.catalog.writer.is_unverified(store.feed_id):
            return False
        return not outbox.has_work(self.catalog.writer, store.feed_id)

    async def submit(
        self,
        store_id: bytes,
        operations: Sequence[Change],
        *,
        compare_and_set: bool,
        session: int | None = None,
        shown: bool = False,
        can_upload_again: bool = True,
    ) -> submit_pb2.SubmitReply:
        """Commit or queue changes of this home's own mounts and commands.

        `session`: the calling mount's, whose leases are not recalled. `shown`: the caller itself shows compare-and-set
        changes until the database has them. Without `can_upload_again`, a node that is away is trusted to have its
        chunks: after a refusal the caller would send a file's rename without its content.

        Raises: NotFound (no such DataStore), Refused (too many), Unreachable (compare-and-set: owner or a lease's
        holder away), Conflict (chunks of a content are gone).
        """
        if not compare_and_set and (new := replacement_of(self.catalog.reader, store_id)):
            if has_unmoved_changes(self.catalog.reader, store_id):
                await self.catalog.change(follow_adoption, store_id, new)
            store_id, session = new.feed_id, None  # the mount does not expect these changes under its leases there
        store = self.catalog.reader.store(store_id)
        here = self.commits(store)
        if not here and not compare_and_set:
            queued = await self.enqueue(store, operations, session=session, can_upload_again=can_upload_again)
            return await queued.reply()
        valid, malformed = self._validate(operations, self.catalog.own_domain)
        async with (
            self._with_chunks(store_id, valid, can_upload_again) as chunk_ids,
            self._changing(session, store, valid, compare_and_set=compare_and_set),
        ):
            if here:
                commit = partial(self._commit, store_id, actor_domain=store.owner, compare_and_set=compare_and_set)
                reply = await self.outbox_sender.send_independent(store_id, valid, commit)
                if not compare_and_set:
                    await self._keep_refused(store_id, valid, reply)
            else:
                try:
                    reply = await self.outbox_sender.send_compare_and_set(store, valid, shown=shown)
                except BaseException:
                    self.guard.keep_on(chunk_ids)  # the owner may have committed it all the same
                    raise
        return with_refusals(reply, malformed)

    @asynccontextmanager
    async def _with_chunks(
        self, store_id: bytes, operations: Sequence[Change], can_upload_again: bool
    ) -> AsyncIterator[list[bytes]]:
        """Check that this home has all chunks of the contents, as the entry will state, and prevent their deletion.
        Raises: Conflict."""
        chunks = chunks_of_pages(page for change in operations for page in change.pages)
        chunk_ids = [id_ for id_, _ in chunks]
        async with self.guard.needing(chunk_ids):
            present = self.present if can_upload_again else self.present_for_certain
            try:
                there = await present(store_id, chunks) if chunks else ()
                missing = {id_ for id_ in chunk_ids if id_ not in there}
            except Unreachable:
                missing = set(deleted_among(self.catalog.writer, chunk_ids))
            if missing:
                await self._await_accepted(store_id)
                self._refuse_missing(store_id, operations, missing)
            yield chunk_ids

    async def _await_accepted(self, store_id: bytes) -> None:
        """Wait until earlier calls are committed or queued: one that timed out may carry the same operations."""
        if store_id in self._waiting:
            barrier = _Batch((), self.catalog.own_domain, False, asyncio.get_running_loop().create_future(), [])
            self._waiting[store_id].append(barrier)
            await barrier.done
        await self.catalog.write(lambda: None)  # the writer thread works in order

    def _refuse_missing(self, store_id: bytes, operations: Sequence[Change], missing: set[bytes]) -> None:
        """Raise MissingChunks if the writer can upload one of the `missing` chunks again, or this home has deleted one.
        A node that does not answer may never come back, and the writer drops its bytes after the commit."""
        new = (
            one for one in operations if one.pages and not (one.content_discarded or self._is_accepted(store_id, one))
        )
        lost = [one.operation.id.random for one in new if not missing.isdisjoint(dict(chunks_of_pages(one.pages)))]
        if lost or deleted_among(self.catalog.writer, missing):
            chunks_are = format_count(len(missing), "chunk is", "chunks are")
            message = f"{chunks_are} not on this home's nodes any more, or on one that is away"
            raise MissingChunks(message, SEND_AGAIN, lost)

    def _is_accepted(self, store_id: bytes, change: Change) -> bool:
        """Whether a content is committed or queued already. A second upload of it would be a conflict with itself."""
        try:
            self.catalog.reader.layout(store_id, change.layout.version_id)
        except NotFound:
            return committed_at(self.catalog.writer, change.operation.id) is not None
        return True

    async def _keep_refused(self, store_id: bytes, operations: Sequence[Change], reply: Reply) -> None:
        """Keep refused changes readable and listed: the programs that made them had got a success."""
        refused = [
            (change, outcome)
            for change, outcome in zip(operations, reply.outcomes, strict=True)
            if outcome.outcome == submit_pb2.REFUSED
        ]
        if refused:
            await self.catalog.change(outbox.keep_refused, store_id, refused, now=self.catalog.clock.wall())

    async def enqueue(
        self,
        store: DataStore,
        operations: Sequence[Change],
        *,
        session: int | None = None,
        can_upload_again: bool = True,
    ) -> QueuedChanges:
        """Keep changes that cannot be committed now: they are durable and visible here when this returns.

        Raises: Refused, Full, Conflict (chunks of a content are gone).
        """
        valid, malformed = self._validate(operations, self.catalog.own_domain)
        async with (
            self._with_chunks(store.feed_id, valid, can_upload_again),
            self._changing(session, store, valid, compare_and_set=False),
        ):
            return await self.outbox_sender.enqueue(store, valid, malformed)

    @asynccontextmanager
    async def _changing(
        self, session: int | None, store: DataStore, operations: Sequence[Change], *, compare_and_set: bool
    ) -> AsyncIterator[None]:
        """Recall other sessions' leases on the operations' directories, and grant none during the block."""
        directories = touched_directories(store.feed_id, operations)
        if session is None:
            directories |= ordering_directories(store.feed_id, operations)
            if operations and not self.reservations.has_any(operations[0].operation.id.writer):
                await self.leases.give_way(directories)  # not with reserved names: the mounts wait for those
        async with self.leases.changing(session, directories, compare_and_set=compare_and_set):
            if session is not None:
                is_own = store.owner == self.catalog.own_domain
                self.leases.created(session, implicit_leases(store.feed_id, operations, is_own=is_own))
            yield

    async def receive(self, member: str, request: submit_pb2.SubmitRequest) -> submit_pb2.SubmitReply:
        """Commit another member's changes to a DataStore of this home. Rights are judged by the catalogue.

        Raises: NotFound (not a DataStore of ours), Refused, Misconfigured (in recovery mode).
        """
        self.catalog.writer.check_verified(request.store_id)  # first: its definition may be among what was lost
        self.catalog.writer.check_rights_verified()
        may_defer = not request.exact and deferrals_left(self.catalog.writer, member)
        if may_defer and await self.catalog.change(defer_call, member):
            raise Misconfigured("changes that the owner's database lost are being returned to it", "try again shortly")
        store = self.catalog.reader.store(request.store_id)
        if store.owner != self.catalog.own_domain:
            raise Refused(f"{self.catalog.own_domain} does not own this DataStore", f"send it to {store.owner}")
        valid, malformed = self._validate(request.operations, member)
        # no mount's lease is recalled for changes that will be refused, wherever they are meant for
        touching = within_rights(self.catalog.writer, store, valid, member, self.catalog.clock.wall())
        async with self._changing(None, store, touching, compare_and_set=request.exact):
            reply = await self._commit(store.feed_id, valid, member, compare_and_set=request.exact)
        return with_refusals(reply, malformed)

    async def _commit_own(self, store: DataStore, operations: Sequence[Change], compare_and_set: bool) -> Reply:
        """Commit what was queued while the own DataStore was unverified."""
        if compare_and_set:  # `submit` holds the directories
            return await self._commit(store.feed_id, operations, self.catalog.own_domain, compare_and_set=True)
        async with self._changing(None, store, operations, compare_and_set=False):
            return await self._commit(store.feed_id, operations, self.catalog.own_domain, compare_and_set=False)

    def _validate(self, operations: Sequence[Change], writer: str) -> tuple[list[Change], Malformed]:
        """The well-formed operations, and by index the outcomes of the others."""
        if len(operations) > OPERATIONS_PER_SUBMIT:
            raise Refused(f"{len(operations)} operations in one call", f"send up to {OPERATIONS_PER_SUBMIT}")
        valid: list[Change] = []
        outcomes: Malformed = {}
        for index, change in enumerate(operations):
            try:
                verify_operation(change, writer)
            except CollectiveError as error:
                self.catalog.observer.warning("submit.malformed", writer=writer, reason=error.message)
                outcomes[index] = refusal(error)
            else:
                valid.append(change)
        return valid, outcomes

    # ------------------------------------------------------------ committing

    async def _commit(
        self, store_id: bytes, operations: Sequence[Change], actor_domain: str, *, compare_and_set: bool
    ) -> Reply:
        """Commit to the own feed, with other waiting changes; returns the outcomes and the last entry's position."""
        waiting = self._waiting.get(store_id)
        if waiting is None:
            waiting = self._waiting[store_id] = deque()
            self._tasks.start(self._drain(store_id, waiting))
        loop = asyncio.get_running_loop()
        failures: list[Exception] = []
        batches = [
            _Batch(piece, actor_domain, compare_and_set, loop.create_future(), failures) for piece in pieces(operations)
        ]
        waiting.extend(batches)
        if len(batches) == 1:
            return await batches[0].done  # at once: `gather` wakes its caller after those whom the commit wakes
        replies = []
        for result in await asyncio.gather(*(batch.done for batch in batches), return_exceptions=True):
            if isinstance(result, BaseException):
                raise result  # a retry of the whole call skips the batches that were committed
            replies.append(result)
        return _joined(replies)

    async def _drain(self, store_id: bytes, waiting: deque[_Batch]) -> None:
        """Commit waiting batches in order, until none waits."""
        try:
            await asyncio.sleep(0)  # lets concurrent callers join the first entry
            while waiting:
                group = _take_group(waiting)
                try:
                    if len(group) == 1 or group[0].failures or not await self._commit_together(store_id, group):
                        for batch in group:
                            await self._commit_alone(store_id, batch)
                finally:
                    self.catalog.notifier.notify()
        finally:
            del self._waiting[store_id]
            for batch in waiting:
                batch.done.cancel()

    async def _commit_together(self, store_id: bytes, group: Sequence[_Batch]) -> bool:
        """Commit several batches in one entry. False when that failed: nothing is committed then."""
        try:
            reply = await self._write_entry(store_id, [one for batch in group for one in batch.operations], group[0])
        except Exception:
            return False  # each batch is tried alone, and the one that fails gets the error
        outcomes, position = iter(reply.outcomes), reply.position if reply.HasField("position") else None
        for batch in group:
            self._answer(store_id, batch, Reply(outcomes=islice(outcomes, len(batch.operations)), position=position))
        return True

    async def _commit_alone(self, store_id: bytes, batch: _Batch) -> None:
        """Commit one batch. A change with a permanent error is isolated by bisection and refused. The caller gets the
        error instead if the batch is compare-and-set, or the error is transient."""

        async def write(operations: Sequence[Change]) -> Reply | CollectiveError:
            try:
                return await self._write_entry(store_id, operations, batch)
            except PERMANENT_ERRORS as error:
                if batch.compare_and_set:
                    raise self._reportable(error, batch) from None
                return self._reportable(error, batch)

        try:
            if batch.failures:
                raise batch.failures[0]
            replies = [
                Reply(outcomes=[refusal(answer)]) if isinstance(answer, CollectiveError) else answer
                async for _, answer in in_halves(batch.operations, write)
            ]
            self._answer(store_id, batch, _joined(replies))
        except Exception as error:
            batch.failures.append(error)
            if not batch.done.done():
                batch.done.set_exception(error)

    async def _write_entry(self, store_id: bytes, operations: Sequence[Change], first: _Batch) -> Reply:
        """Commit all of it in one transaction, or nothing. Raises what the catalogue raises."""

        def commit() -> tuple[list[submit_pb2.OperationOutcome], feed_pb2.Position | None]:
            with self.catalog.writer.heads_kept_later():  # gossip syncs the head, so the caller does not wait for that
                return commit_operations(
                    self.catalog.writer,
                    store_id,
                    operations,
                    actor_domain=first.actor_domain,
                    now=self.catalog.clock.wall(),
                    compare_and_set=first.compare_and_set,
                    choose_members=self.choose_members,
                    reserved=reserved,
                )

        with self.reservations.committing(store_id, operations, compare_and_set=first.compare_and_set) as reserved:
            outcomes, position = await self.catalog.write(commit)
        now = self.catalog.clock.monotonic()
        for change, outcome in zip(operations, outcomes, strict=True) if first.compare_and_set else ():
            if outcome.outcome == submit_pb2.APPLIED:
                outcome.handed_over = self.reservations.is_handed_over(store_id, change.operation, now)
        is_committed = (one.outcome in (submit_pb2.APPLIED, submit_pb2.CONFLICT) for one in outcomes)
        self.reservations.note_removals(store_id, compress(operations, is_committed), now)
        if position is not None:
            self.catalog.observer.debug(
                "change.committed",
                member=first.actor_domain,
                feed=store_id.hex()[:8],
                seq=position.seq,
                changes=short_ids(operations),
            )
        return Reply(outcomes=outcomes, position=position)

    def _reportable(self, error: Exception, batch: _Batch) -> CollectiveError:
        """The error as the batch's caller may see it. Unexpected ones are logged; other members get no details."""
        if isinstance(error, CollectiveError):
            return error if batch.actor_domain == self.catalog.own_domain else error.for_others()
        self.catalog.observer.error("submit.unexpected", kind=type(error).__name__, reason=str(error))
        detail = f": {type(error).__name__}: {error}" if batch.actor_domain == self.catalog.own_domain else ""
        return CollectiveError(f"it cannot be committed{detail}", "the log of its owner's coordinator says why")

    def _answer(self, store_id: bytes, batch: _Batch, reply: Reply) -> None:
        """Log conflicts and refusals, and give the reply to the batch's caller."""
        for change, outcome in zip(batch.operations, reply.outcomes, strict=True):
            if outcome.outcome in (submit_pb2.CONFLICT, submit_pb2.REFUSED):
                self._log.warning(
                    "submit.conflict" if outcome.outcome == submit_pb2.CONFLICT else "submit.refused",
                    store=store_id.hex()[:12],
                    writer=batch.actor_domain,
                    operation=change.operation.id.random.hex(),
                    change=change.operation.WhichOneof("change"),
                    reason=outcome.reason,
                )
        if not batch.done.done():
            batch.done.set_result(reply)

    async def close(self) -> None:
        """Commit what was accepted, then end."""
        await self._tasks.ended()
        await self.catalog.write(self.catalog.writer.keep_heads)  # gossip has ended


def _take_group(waiting: deque[_Batch]) -> list[_Batch]:
    """The first batch, and those behind it that may share its entry."""
    group = [waiting.popleft()]
    count = len(group[0].operations)
    while (
        waiting
        and (waiting[0].actor_domain, waiting[0].compare_and_set) == (group[0].actor_domain, group[0].compare_and_set)
        and count + len(waiting[0].operations) <= OPERATIONS_PER_COMMIT
    ):
        count += len(waiting[0].operations)
        group.append(waiting.popleft())
    return group


def _joined(replies: Sequence[Reply]) -> Reply:
    """All outcomes in order, with the position of the last entry."""
    last = next((reply.position for reply in reversed(replies) if reply.HasField("position")), None)
    return Reply(outcomes=[outcome for reply in replies for outcome in reply.outcomes], position=last)
