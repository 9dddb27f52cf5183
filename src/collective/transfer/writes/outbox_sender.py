"""Sends queued changes to the owners of their DataStores: in order, and retried until they are answered.

One task per DataStore of another member that has rows waiting. It sends the oldest, at most 256 operations and 4 MiB
a call, stores the owner's answer, and goes on; what is queued later queues behind. The rows stay, and are shown at this
home, until the entries that carry them have arrived by the feed.

    waiting --sent, APPLIED or CONFLICT--> done --its entry applied here--> gone
       |--sent, REFUSED--> refused, kept and listed until retried or discarded
       +--owner away--> waiting, tried again within 5 s and as soon as the owner is reachable again

A change that is done and whose entry has not arrived when the owner is reachable again is sent once more, before any
later one: the owner's database may have been restored to an earlier state.

An owner that cannot commit (recovery mode, a full disk) counts as away. So does this home itself while its own
DataStore is unverified.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from weakref import WeakValueDictionary

from collective.catalog import Catalog, DataStore
from collective.catalog.commit import outbox
from collective.catalog.commit.adopted_queue import adoptions_with_work, follow_adoption
from collective.catalog.commit.dependencies import QueuedRefusals
from collective.catalog.commit.outbox import QueuedRow, needless_changes
from collective.catalog.feeds import rollback_check
from collective.catalog.feeds.forks import queue_awaits_replay
from collective.core.backoff import Backoff
from collective.core.errors import (
    INTERNAL_ERROR,
    CollectiveError,
    Full,
    Misconfigured,
    Refused,
    Unreachable,
    names_removal,
)
from collective.core.halving import in_halves
from collective.core.rare_events import RareEvents
from collective.core.tasks import Tasks, TasksByKey
from collective.net.calls import SUBMIT
from collective.transfer.peers.client import PeerCalls
from collective.transfer.writes.validation import Malformed, refusal, short_ids, with_refusals
from collective.wire import feed_pb2, submit_pb2

Change = submit_pb2.StagedOperation
Reply = submit_pb2.SubmitReply
Outcome = submit_pb2.OperationOutcome
Answer = tuple[Outcome, feed_pb2.Position | None]
"""What the owner said of one operation, and the last entry of the call that carried it."""
Done = tuple[Change, Outcome]  # in the owner's feed
CommitOwn = Callable[[DataStore, Sequence[Change], bool], Awaitable[Reply]]
OPERATIONS_PER_CALL = 256
CALL_TIMEOUT_SECONDS = 15.0
COMPARE_AND_SET_SECONDS = 10.0  # for what is queued before a compare-and-set change
ANSWER_SECONDS = 3.0  # a caller waits this long for an owner who answered last time
LOOK_SECONDS = 0.25  # how often a pause checks whether the owner is reachable again


@dataclass
class _Queue:
    """The queue of one DataStore. `lock` is held while something is being sent."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    answered: bool = True  # the owner answered the last call
    is_declined: bool = False  # the owner was reached, and has been unable to commit since
    life: int = 0  # what `reachable` returned last for the owner
    waiters: WeakValueDictionary[bytes, asyncio.Future[Answer]] = field(default_factory=WeakValueDictionary)
    """By operation id, for as long as a caller keeps its `QueuedChanges`."""
    refusals: QueuedRefusals = field(default_factory=QueuedRefusals)
    refused_after: int = 0  # the next page of refusals that `tick` compares with the tree


@dataclass(frozen=True)
class QueuedChanges:
    """Operations that were queued for their owner. The caller may wait for the owner's answer."""

    sender: OutboxSender
    store: DataStore
    queue: _Queue
    futures: list[asyncio.Future[Answer]]
    malformed: Malformed  # came with them, and were refused at once
    numbers: list[int]  # of the rows

    async def reply(self) -> Reply:
        """One outcome each: the owner's when it comes within 3 s, else STAGED; and the position of the last known
        entry."""
        if self.futures and self.queue.answered and self.sender.life(self.store):
            await asyncio.wait(self.futures, timeout=ANSWER_SECONDS)
        waits = Outcome(outcome=submit_pb2.STAGED, reason=self.sender.why_it_waits(self.store)), None
        answers = [future.result() if future.done() else waits for future in self.futures]
        positions = [position for _, position in answers if position is not None]
        last = max(positions, key=lambda one: one.seq, default=None)
        reply = Reply(outcomes=[outcome for outcome, _ in answers], position=last)
        return with_refusals(reply, self.malformed)


@dataclass
class OutboxSender:
    """Sends queued changes. `reachable` returns 0 for a member that cannot be reached, else a number that differs after
    each absence: after one, changes whose entry never arrived are sent again. `commit_own`, set by the caller, takes
    changes to an own DataStore (compare-and-set or not); `shut_out` says why the other homes refuse this one, if so."""

    catalog: Catalog
    coordinators: PeerCalls
    reachable: Callable[[str], int]
    commit_own: CommitOwn | None = None
    shut_out: Callable[[], str] = lambda: ""
    _queues: dict[bytes, _Queue] = field(default_factory=lambda: defaultdict(_Queue))
    _sending: TasksByKey[bytes, None] = field(default_factory=TasksByKey)
    _noting: Tasks = field(default_factory=Tasks)
    _log: RareEvents = field(init=False)

    def __post_init__(self) -> None:
        self._log = RareEvents(self.catalog.observer, self.catalog.clock, only={"forward.refused", "forward.waiting"})

    async def tick(self) -> None:
        """Continue what an earlier run left, and changes for members that are reachable again."""
        for old_id, new in adoptions_with_work(self.catalog.reader):
            await self.catalog.change(follow_adoption, old_id, new)
        stores = self.catalog.reader.datastores()
        with_refused = outbox.stores_with_work(self.catalog.writer, refused=True)
        for store in (store for store in stores if store.feed_id in with_refused):
            after = self._queues[store.feed_id].refused_after
            self._queues[store.feed_id].refused_after = outbox.next_refused_page(self.catalog.writer, store, after)
            if needless := await asyncio.to_thread(needless_changes, self.catalog.writer, store, after):
                await self.catalog.write(partial(outbox.discard, self.catalog.writer, needless))
        for store in stores:
            if not self._queues[store.feed_id].lock.locked():  # else an answer from before its restart may yet arrive
                await self._requeue_after_absence(store)
        for store_id in outbox.stores_with_work(self.catalog.writer):
            self._wake(store_id)
        if self.catalog.reader.tree.holds_long_queue:
            await asyncio.to_thread(self.catalog.reader.tree.free_drained)

    async def close(self) -> None:
        """Stop sending; waiting changes stay queued."""
        await self._sending.cancel()
        await self._noting.ended()

    def life(self, store: DataStore) -> int:
        """0 while the owner cannot commit changes to a DataStore, else the owner's incarnation number."""
        if store.owner == self.catalog.own_domain:
            writer, feed_id = self.catalog.writer, store.feed_id
            return 0 if writer.is_unverified(feed_id) or queue_awaits_replay(writer.database, feed_id) else 1
        return self.reachable(store.owner)

    # ------------------------------------------------------------ handing in

    async def enqueue(self, store: DataStore, operations: Sequence[Change], malformed: Malformed) -> QueuedChanges:
        """Queue operations: they are durable and visible here when this returns."""
        queue = self._queues[store.feed_id]
        futures = [queue.waiters.setdefault(change.operation.id.random, asyncio.Future()) for change in operations]
        numbers = await self.catalog.change(outbox.enqueue, store.feed_id, operations, now=self.catalog.clock.wall())
        self._wake(store.feed_id)
        for future, number in zip(futures, numbers, strict=True):
            if not number and not future.done():  # its entry is here already; so may its answer be
                future.set_result((Outcome(outcome=submit_pb2.APPLIED), None))
        return QueuedChanges(self, store, queue, futures, malformed, numbers)

    async def send_compare_and_set(self, store: DataStore, operations: Sequence[Change], *, shown: bool) -> Reply:
        """Send operations to the owner directly, after the queued ones. With `shown` the caller shows those without
        chunks itself, and this returns before the database does. Raises: Unreachable (away), and what the owner
        raises."""
        async with self._after_queued_changes(store):
            if any(change.pages or change.key_pages for change in operations):
                # the entry will state that the writer holds the version, with its pages
                await self.catalog.change(outbox.keep_pages, operations)
            send = partial(self._submit, store, compare_and_set=True)
            reply = await self.send_independent(store.feed_id, operations, send)
        done = [
            (change, outcome)
            for change, outcome in zip(operations, reply.outcomes, strict=True)
            if outcome.outcome in (submit_pb2.APPLIED, submit_pb2.CONFLICT)
        ]
        if done and shown and not any(change.layout.version_id for change, _ in done):
            self._noting.start(self._note_later(store, done, reply.position))
        elif done:
            await self._note_done(store, done, reply.position)
        return reply

    async def until_noted(self) -> None:
        """Return when the database shows the changes that were sent as `shown`."""
        await self._noting.ended()

    async def _note_done(self, store: DataStore, done: Sequence[Done], position: feed_pb2.Position) -> None:
        """Show the changes that the owner committed at once, without waiting for gossip to bring their entry."""
        if not self._has(store, position):
            changes, outcomes = zip(*done, strict=True)
            await self.catalog.change(
                outbox.enqueue_committed, store.feed_id, changes, outcomes, now=self.catalog.clock.wall()
            )

    async def _note_later(self, store: DataStore, done: Sequence[Done], position: feed_pb2.Position) -> None:
        """`_note_done` in the background. If it fails, the changes show when their entry arrives."""
        try:
            await self._note_done(store, done, position)
        except CollectiveError as error:
            self.catalog.observer.warning("forward.not_noted", reason=error.message)

    @asynccontextmanager
    async def _after_queued_changes(self, store: DataStore) -> AsyncIterator[None]:
        """Hold the queue's lock, once all queued changes are sent. Raises: Unreachable."""
        queue = self._queues[store.feed_id]
        with suppress(TimeoutError):
            async with asyncio.timeout(COMPARE_AND_SET_SECONDS) as waiting:
                while queue.answered or self.life(store):
                    async with queue.lock:
                        await self._requeue_after_absence(store)
                        if not outbox.queued_batch(self.catalog.writer, store.feed_id, 1):
                            waiting.reschedule(None)  # the call has a timeout of its own
                            yield
                            return
                    if queue.is_declined:
                        break
                    await self.catalog.notifier.wait_past(self.catalog.reader.change_counter(), LOOK_SECONDS)
        raise self._away(store)

    def _has(self, store: DataStore, position: feed_pb2.Position) -> bool:
        """Whether this home's database has the entry, or never will because it does not follow that feed."""
        reader = self.catalog.reader
        return store.feed_id not in reader.heads() or reader.has_entry(store.feed_id, position)

    # ------------------------------------------------------------ sending

    def _wake(self, store_id: bytes) -> None:
        self._sending.start(store_id, partial(self._forward, store_id))

    async def _requeue_after_absence(self, store: DataStore) -> None:
        """If the owner is back, have the done changes sent again. Precedes each call, which may build on them."""
        queue, life = self._queues[store.feed_id], self.reachable(store.owner)
        if life and life != queue.life and outbox.awaits_entry(self.catalog.writer, store.feed_id):
            await self.catalog.write(partial(outbox.send_again, self.catalog.writer, store.feed_id))
            self._wake(store.feed_id)
        queue.life = life

    async def _forward(self, store_id: bytes) -> None:
        """Send until nothing waits."""
        queue, pause = self._queues[store_id], Backoff(0.2, 5.0)
        while True:
            try:
                while await self._forward_once(store_id, queue):
                    pause.reset()
                return
            except CollectiveError as error:
                queue.answered = False
                self._log.warning("forward.waiting", store=store_id.hex()[:12], reason=error.message)
            except Exception as error:
                # an unexpected error must not block the queue for ever: log it and retry
                queue.answered = False
                self.catalog.observer.error("forward.unexpected", error=f"{type(error).__name__}: {error}")
            await self._pause(self.catalog.reader.store(store_id), pause.next())

    async def _pause(self, store: DataStore, seconds: float) -> None:
        """Wait, but not beyond the moment when the owner is reachable again."""
        until = self.catalog.clock.monotonic() + seconds
        before = self.life(store)
        while (left := until - self.catalog.clock.monotonic()) > 0:
            await self.catalog.notifier.wait_past(self.catalog.reader.change_counter(), min(left, LOOK_SECONDS))
            if (life := self.life(store)) and life != before:
                return

    async def _forward_once(self, store_id: bytes, queue: _Queue) -> bool:
        """Send one call's worth; False when nothing waits. Raises: Unreachable and others that may pass."""
        async with queue.lock:
            store = self.catalog.reader.store(store_id)
            await self._requeue_after_absence(store)
            rows = outbox.queued_batch(self.catalog.writer, store_id, OPERATIONS_PER_CALL)
            if not rows:
                return False
            async for part, reply in in_halves(rows, partial(self._send_rows, store)):
                if isinstance(reply, CollectiveError):
                    reply = Reply(outcomes=[refusal(reply)])
                await self._store_outcomes(store, part, reply, queue)
            return True

    async def send_independent(
        self, store_id: bytes, operations: Sequence[Change], send: Callable[[Sequence[Change]], Awaitable[Reply]]
    ) -> Reply:
        """Refuse the operations that depend on a refused one, and `send` the others; one outcome each."""
        refusals = self._queues[store_id].refusals
        while refusals.read_page(self.catalog.database, store_id):  # noqa: ASYNC110  # each page is work, not a poll
            await asyncio.sleep(0)
        refused = refusals.dependents(self.catalog.reader, store_id, operations, now=self.catalog.clock.wall())
        others = [change for index, change in enumerate(operations) if index not in refused]
        return with_refusals(await send(others) if others else Reply(), refused)

    async def _send_rows(self, store: DataStore, rows: Sequence[QueuedRow]) -> Reply | CollectiveError:
        send = partial(self._submit, store, compare_and_set=False)
        try:
            return await self.send_independent(store.feed_id, [row.change for row in rows], send)
        except Unreachable, Full, Misconfigured:
            raise  # the owner is away, or this home cannot write just now
        except CollectiveError as error:
            if type(error) is CollectiveError and error.message != INTERNAL_ERROR:
                raise  # the owner is short of memory or descriptors
            return error

    async def _submit(self, store: DataStore, operations: Sequence[Change], *, compare_and_set: bool) -> Reply:
        """As `_send`, but a refusal counts only if it is repeated after an empty call was answered. Otherwise its cause
        is a certificate, a clock or a wrong address, and the owner counts as away."""
        try:
            return await self._send(store, operations, compare_and_set=compare_and_set)
        except Refused as error:
            if any(names_removal(error.message, home) for home in (store.owner, self.catalog.own_domain)):
                raise
        try:
            await self._send(store, (), compare_and_set=False)
        except Refused as error:
            self._queues[store.feed_id].answered = False
            raise Unreachable(error.message, error.hint) from error
        return await self._send(store, operations, compare_and_set=compare_and_set)

    async def _send(self, store: DataStore, operations: Sequence[Change], *, compare_and_set: bool) -> Reply:
        queue = self._queues[store.feed_id]
        try:
            if store.owner != self.catalog.own_domain:
                self.catalog.observer.debug("change.sent", owner=store.owner, changes=short_ids(operations))
                request = submit_pb2.SubmitRequest(store_id=store.feed_id, operations=operations, exact=compare_and_set)
                reply = await self.coordinators.call(store.owner, SUBMIT, request, CALL_TIMEOUT_SECONDS)
            elif self.life(store):
                assert self.commit_own is not None
                reply = await self.commit_own(store, operations, compare_and_set)
            else:
                raise self._away(store)
        except Unreachable:
            queue.answered = False
            raise
        except (Full, Misconfigured) as error:
            if store.owner == self.catalog.own_domain:
                raise
            queue.answered, queue.is_declined = False, True
            raise Unreachable(f"{store.owner} cannot accept changes, and reports: {error.message}") from error
        queue.answered, queue.is_declined = True, False
        if len(reply.outcomes) != len(operations):
            raise Unreachable(f"{store.owner} answered {len(reply.outcomes)} of {len(operations)} operations")
        return reply

    async def _store_outcomes(self, store: DataStore, rows: Sequence[QueuedRow], reply: Reply, queue: _Queue) -> None:
        """Store the owner's outcomes, and give them to the callers that wait."""
        numbers = [row.number for row in rows]
        await self.catalog.change(outbox.note_outcomes, numbers, reply.outcomes, now=self.catalog.clock.wall())
        queue.refusals.read_again_from(rows[0].number)
        position = reply.position if reply.position.seq else None
        for row, outcome in zip(rows, reply.outcomes, strict=True):
            change = row.change
            if outcome.outcome != submit_pb2.APPLIED:
                self._log.warning(
                    "forward.conflict" if outcome.outcome == submit_pb2.CONFLICT else "forward.refused",
                    owner=store.owner,
                    operation=change.operation.id.random.hex(),
                    change=change.operation.WhichOneof("change"),
                    reason=outcome.reason,
                )
            waiter = queue.waiters.pop(change.operation.id.random, None)
            if waiter is not None and not waiter.done():
                waiter.set_result((outcome, position))

    def why_it_waits(self, store: DataStore) -> str:
        """The reason that a writer is given for a change that is queued and not answered."""
        if store.owner == self.catalog.own_domain:
            if self.catalog.writer.member_responses.rival:
                return "kept here alone: the other homes follow another machine"
            remedy = rollback_check.mend(self.catalog.writer)
            return f"this home's database is being recovered: kept here, and signed afterwards ({remedy})"
        if not self.life(store) and (reason := self.shut_out()):
            return f"kept here alone: {reason}"
        if self._queues[store.feed_id].is_declined:
            return f"{store.owner}, who owns it, cannot accept changes now: kept here, and sent when it can"
        return f"{store.owner}, who owns it, has not answered yet: kept here, and sent when it does"

    def _away(self, store: DataStore) -> Unreachable:
        if store.owner == self.catalog.own_domain:
            return Unreachable(
                "this home's database is being recovered, and nothing is signed meanwhile",
                rollback_check.mend(self.catalog.writer),
            )
        return Unreachable(f"{store.owner}, who owns this DataStore, cannot be reached", "try again when it is back")
