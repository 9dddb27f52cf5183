"""Sends the copies that other members are to hold: the owner's side of replication.

The catalogue lists what a member lacks of each DataStore. One worker sends many small versions in each round of calls
(offer, stream from node to node, ask for the statement), another one large version at a time, so that a film on a slow
line does not delay photos. Two more do the same for the files of backup programs, which wait for their copies. A
worker's DataStores take turns, and members never wait for each other. A version that is not accepted is offered again
after a growing pause, and the list goes on. Sending is never given up, and a copy counts only when the member has
acknowledged it.

All members share this home's uplink, so second copies go first: a worker defers what another host has or is being sent
until it reaches the end of its lists.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby, product

from collective.catalog import Catalog, MissingCopy, holdings
from collective.catalog.retention import release
from collective.catalog.retention.surplus_copies import Version
from collective.core.backoff import Backoff
from collective.core.bounded_map import BoundedMap
from collective.core.errors import CollectiveError, Corrupt, Full, NotFound, Refused, Unreachable
from collective.core.halving import in_halves
from collective.core.pacing import TokenBucket
from collective.core.rare_events import RareEvents
from collective.core.sizes import by_size
from collective.core.tasks import TasksByKey, end_all, is_set_within
from collective.net.calls import COMPLETE_COPY, OFFER_COPY
from collective.transfer.nodes.chunk_lists import Chunks, chunks_of_pages
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.record import NodeRecord
from collective.transfer.nodes.ticket_issuer import UPLOAD_BYTES_PER_SECOND
from collective.transfer.peers.client import PeerCalls
from collective.transfer.peers.node_tunnels import tunnel_to
from collective.transfer.replicas.copy_push import (
    ChunkPusher,
    Copy,
    Push,
    chunks_of,
)
from collective.transfer.replicas.copy_queue import (
    BATCH_BYTES,
    LAST_PAUSE_SECONDS,
    LONGEST_PAUSE_SECONDS,
    SMALL_BYTES,
    CopyQueue,
    one_round,
    retry_backoff,
)
from collective.transfer.replicas.forwarding import RemoteCopies
from collective.transfer.replicas.lacking_bytes import LackingBytes
from collective.transfer.replicas.loss_detection import committed_layouts
from collective.transfer.replicas.pacing import CopyPacer
from collective.transfer.replicas.receiver import COPIES_PER_CALL, LAGGING, PLEDGE_FULL
from collective.transfer.time_slices import by_count
from collective.wire import control_pb2, feed_pb2

MANY_COPIES = 64  # small ones that wait: a folder is being stored, and what follows within …
LINGER_SECONDS = 0.5  # … joins them, since a round costs the homes as much as a dozen files
STREAM_SECONDS, BURST_ROUNDS = 4.0, 8  # a slower stream gets one round in that time, unless its copies are awaited
ROUNDS_AT_ONCE = 2  # of small ones: while one is being acknowledged the next is on its way
ROUNDS_PER_MEMBER = 3  # of all its workers: on a thin line, more connections would outlast their tickets
INTERRUPTED_COPIES = 2 * ROUNDS_AT_ONCE * COPIES_PER_CALL  # more than are on their way to a member at once
DEFERRED_AT_MOST = 65_536  # by a worker, in 3 MB; further ones go in the order of the list
RENEW_SECONDS = 60.0  # of a ticket's ten spare minutes; the others are for the push that begins just before
KEEP_ALIVE_SECONDS = 600.0  # between CompleteCopy calls for an unfinished copy; a home may run only briefly each day
CALL_TIMEOUT_SECONDS = 15.0
LOGGED_REFUSALS = 10
REFUSING_SECONDS = 60.0  # of nothing but refused offers; then other hosts stand in for the member
FAILING_SECONDS = 120.0  # of nothing but failed attempts; then `status` warns. A router restarts sooner
WITHDRAW_SECONDS = 30.0  # between two entries that take unwanted versions off a member
PASS_SECONDS = 60.0  # then a pass ends as soon as it has caught up, though a stream of files would keep it going


@dataclass
class SentBytes:
    """What arrived at a member since this process started; `unfinished`: of versions that are not whole there yet."""

    total: int = 0
    unfinished: int = 0


@dataclass
class _Worker:
    """Sends the versions of one queue."""

    queue: CopyQueue
    pusher: ChunkPusher
    under_way: set[int] = field(default_factory=set)  # numbers of the copies in its present rounds
    logged_at: float = 0.0  # monotonic seconds
    member_backoff: Backoff = field(default_factory=retry_backoff)  # after the member did not answer
    rounds: TokenBucket = field(default_factory=lambda: TokenBucket(STREAM_SECONDS, BURST_ROUNDS))

    @property
    def member(self) -> str:
        return self.queue.member


@dataclass
class ReplicaSender:
    """Brings the versions of own DataStores to the members they are placed on, and what was written here to owners."""

    catalog: Catalog
    nodes: NodeDirectory
    coordinators: PeerCalls
    remote: RemoteCopies  # sends on what is not here any more
    pacer: CopyPacer
    on_incomplete: Callable[[Version], None] = lambda version: None  # called when own nodes lack chunks of one
    present: Set[str] = frozenset()  # members that answer now
    awaited: asyncio.Event = field(default_factory=asyncio.Event)  # set while a program waits for a second copy
    own_free_bytes: Callable[[], float] = lambda: math.inf  # larger versions are forwarded, not waited for
    reasons: dict[str, str] = field(default_factory=dict)  # member domain -> why its last copy failed
    sent: defaultdict[str, SentBytes] = field(default_factory=lambda: defaultdict(SentBytes))  # by member domain
    _workers: dict[tuple[str, bool, bool], _Worker] = field(default_factory=dict)  # by (member, small, backups)
    _busy: TasksByKey[tuple[str, bool, bool], None] = field(default_factory=TasksByKey)
    _slots: dict[str, asyncio.Semaphore] = field(default_factory=dict)  # by member, for its rounds
    _lacking: LackingBytes = field(init=False)
    _log: RareEvents = field(init=False)
    _withdraw_at: dict[str, float] = field(default_factory=dict)  # by member, in monotonic seconds
    _asked_about: dict[str, set[int]] = field(default_factory=dict)  # by member: numbers of versions that are lost
    _listed_at: dict[int, float] = field(default_factory=lambda: BoundedMap(INTERRUPTED_COPIES))
    """By the number of a single copy: when its first attempt began, or its chunks were last listed (monotonic)."""
    _first_hosts: dict[bytes, str] = field(default_factory=lambda: BoundedMap(4 * INTERRUPTED_COPIES))
    """By version: the member that it was sent to first. The catalogue shows that only when the copy counts."""
    _refused_at: dict[str, tuple[float, float]] = field(default_factory=dict)  # by member: first and last, monotonic
    _failed_at: dict[str, tuple[float, float, str]] = field(default_factory=dict)
    """By member that answers: the first and the last failed attempt since anything arrived there, and why the last."""

    def __post_init__(self) -> None:
        self._lacking = LackingBytes(self.catalog.writer)
        self._log = RareEvents(self.catalog.observer, self.catalog.clock)

    async def tick(self, now: float) -> None:
        """Start the idle workers, `now` in monotonic seconds. Returns before they are done."""
        lacking = holdings.members_lacking_copies(self.catalog.writer)
        for member in self.reasons.keys() - set(lacking):
            del self.reasons[member]
        self._failed_at = {one: at for one, at in self._failed_at.items() if one in lacking and one in self.present}
        known = self.catalog.reader.datastores() if lacking else ()
        backups = {store.feed_id for store in known if store.strategy == feed_pb2.BACKUP}
        for member, store_ids in lacking.items():
            stores = {store_id: store_id in backups for store_id in store_ids}
            for key in product([member], (True, False), (True, False)):
                worker = self._workers.get(key) or self._add_worker(key)
                worker.queue.stores = stores
                is_ready = key not in self._busy and worker.member_backoff.is_over(now, member in self.present)
                if is_ready and (worker.queue.waiting or any(worker.queue.lists())):
                    self._busy.start(key, partial(self._work, worker))

    def _add_worker(self, key: tuple[str, bool, bool]) -> _Worker:
        on_arrival = partial(self.note_arrival, key[0])
        pusher = ChunkPusher(self.nodes, self.remote, self.pacer, self.catalog.clock, on_arrival)
        return self._workers.setdefault(key, _Worker(CopyQueue(self.catalog, *key), pusher))

    def refusing(self) -> set[str]:
        """Members that take no copies. One whose database's disk is full cannot say so in its member record."""
        now = self.catalog.clock.monotonic()
        return {
            member
            for member, (first, last) in dict(self._refused_at).items()
            if last - first >= REFUSING_SECONDS and now - last < LONGEST_PAUSE_SECONDS
            if not self.sent[member].unfinished
        }

    def failing(self) -> dict[str, str]:
        """Members that answer, and to which nothing has got through for minutes; each with the last reason."""
        failed = dict(self._failed_at)  # the report is made in a thread
        return {member: reason for member, (first, last, reason) in failed.items() if last - first >= FAILING_SECONDS}

    def note_arrival(self, member: str) -> None:
        """A chunk or a copy has got through to the member."""
        self._failed_at.pop(member, None)

    def full_for(self, version_id: bytes) -> set[str]:
        """Members that had no space for a version when it was last offered."""
        return {worker.member for worker in self._workers.values() if version_id in worker.queue.too_large.values()}

    async def close(self) -> None:
        """Stop what is under way; it goes on where it was at the next start."""
        await self._busy.cancel()

    async def _work(self, worker: _Worker) -> None:
        """Send what a worker's lists have beyond its cursors, the deferred copies last."""
        member = worker.member
        try:
            worker.queue.begin_pass(self.own_free_bytes(), self.catalog.clock.monotonic())
            await self._send_list(worker, with_deferred=False)
            if worker.queue.deferred:
                await self._send_list(worker, with_deferred=True)
            if not any(
                one.queue.waiting or (one is not worker and key in self._busy)
                for key, one in self._workers.items()
                if one.member == member
            ):
                await self._finish(member)
        except Exception as error:
            reason = error.message if isinstance(error, CollectiveError) else f"{type(error).__name__}: {error}"
            worker.member_backoff.begin(now := self.catalog.clock.monotonic())
            if isinstance(error, Unreachable):
                self._failed_at[member] = self._failed_at.get(member, (now,))[0], now, reason
            self._failed(member, reason)
        finally:
            worker.pusher.rest()

    async def _finish(self, member: str) -> None:
        """Run when a member's lists are done: clear its failure, and withdraw the assignments of versions that no file
        refers to. No transfer is under way that a withdrawal could cut short."""
        self.reasons.pop(member, None)
        self._failed_at.pop(member, None)
        now = self.catalog.clock.monotonic()
        if now >= self._withdraw_at.get(member, now):
            self._withdraw_at[member] = now + WITHDRAW_SECONDS
            for store in self.catalog.reader.own_datastores():
                found = await asyncio.to_thread(release.unnamed_missing_at, self.catalog.writer, store, member)
                for part in by_count(found, release.AT_ONCE):
                    await self.catalog.change(release.withdraw_unnamed, store.feed_id, part, member)
            with suppress(CollectiveError):  # nothing is on its way, so nothing has failed
                await self._complete_interrupted(member)

    async def _complete_interrupted(self, member: str) -> None:
        """Ask a member once to acknowledge what was lost here before it had a copy. If the chunks had arrived when the
        transfer broke off, it becomes a holder, and repair fetches them back. Raises: as the call."""
        lost = await asyncio.to_thread(holdings.lost_before_copied, self.catalog.writer, member, INTERRUPTED_COPIES)
        asked = self._asked_about[member] = self._asked_about.get(member, set()) & {one.number for one in lost}
        for some in by_count([one for one in lost if one.number not in asked], COPIES_PER_CALL):
            for copies in _batches(self._load_copies(member, some, lambda missing, reason: None)):
                with suppress(NotFound, Refused):
                    await self.coordinators.call(member, COMPLETE_COPY, _completion(copies), CALL_TIMEOUT_SECONDS)
                asked.update(copy.missing.number for copy in copies)

    async def _send_list(self, worker: _Worker, *, with_deferred: bool) -> None:
        """Keep rounds under way until the list is at its end, or one fails. Raises: Unreachable and others."""
        rounds: list[asyncio.Task[None]] = []
        ends_at = self.catalog.clock.monotonic() + PASS_SECONDS
        try:
            while True:
                # another worker's round fills the gaps on the line too, and a slot stays free for a backup
                at_once = ROUNDS_AT_ONCE if worker.queue.small and not self._sent_by_others(worker) else 1
                if len(rounds) < at_once and (begun := await self._begin_round(worker, with_deferred)):
                    rounds.append(begun)
                elif not rounds or (len(rounds) < at_once and self.catalog.clock.monotonic() >= ends_at):
                    await asyncio.gather(*rounds)
                    return
                else:
                    await asyncio.wait(rounds, return_when=asyncio.FIRST_COMPLETED)
                    for ended in [one for one in rounds if one.done()]:
                        rounds.remove(ended)
                        ended.result()
        except Exception:
            # one that fails cancels no other: what that has taken from the list is not forgotten
            await asyncio.gather(*rounds, return_exceptions=True)
            raise
        finally:
            await end_all(rounds)

    def _sent_by_others(self, worker: _Worker) -> set[int]:
        """The numbers that the same member's other workers have under way."""
        others = (one for one in self._workers.values() if one.member == worker.member and one is not worker)
        return {number for one in others for number in one.under_way}

    async def _begin_round(self, worker: _Worker, with_deferred: bool) -> asyncio.Task[None] | None:
        """None at the end of the list."""
        if worker.queue.small:
            await self._linger(worker)
        found = await asyncio.to_thread(worker.queue.next_round)
        # the whole list of an absent member would be read before each attempt
        may_defer = bool(found) and not worker.queue.retries and worker.member not in self.reasons
        if with_deferred and not found:
            found = await asyncio.to_thread(worker.queue.next_deferred)
        return asyncio.create_task(self._send_round(worker, found, may_defer)) if found else None

    async def _send_round(self, worker: _Worker, found: Sequence[MissingCopy], may_defer: bool) -> None:
        numbers = {missing.number for missing in found} - self._sent_by_others(worker)  # the strategy may have changed
        found = [missing for missing in found if missing.number in numbers]
        worker.under_way |= numbers
        try:
            copies = self._load_copies(worker.member, found, partial(self._postpone, worker))
            for batch in _batches(self._defer_third_copies(worker, found, copies) if may_defer else copies):
                async with self._slots.setdefault(worker.member, asyncio.Semaphore(ROUNDS_PER_MEMBER)):
                    if await self._deliver(worker, batch):
                        worker.member_backoff.reset()
                        self.note_arrival(worker.member)
        except Exception:
            worker.queue.put_back(found, self.catalog.clock.monotonic())
            raise
        finally:
            worker.under_way -= numbers

    def _defer_third_copies(
        self, worker: _Worker, found: Sequence[MissingCopy], copies: Iterable[Copy]
    ) -> Iterator[Copy]:
        """Yield the second copies, and defer the others. Each is judged when its batch is formed, so a faster member
        gets more second copies."""
        reader, version_ids = self.catalog.reader, [missing.version_id for missing in found]
        held_twice = {
            store_id: reader.held_by_two(store_id, version_ids, set())
            for store_id in {missing.store_id for missing in found}
            if reader.store(store_id).replicas > 2
        }
        for copy in copies:
            store_id, version_id = copy.missing.store_id, copy.missing.version_id
            if store_id in held_twice and len(worker.queue.deferred) < DEFERRED_AT_MOST:
                first = self._first_hosts.get(version_id, worker.member)
                is_on_its_way = first != worker.member and first not in self.reasons
                if is_on_its_way or version_id in held_twice[store_id]:
                    worker.queue.deferred.append(copy.missing.number)
                    continue
                self._first_hosts[version_id] = worker.member
            yield copy

    async def _linger(self, worker: _Worker) -> None:
        """Wait for more small versions where the lists end with fewer than a round takes, and more are likely."""
        waiting = await asyncio.to_thread(worker.queue.peek)
        if not 0 < len(waiting) < COPIES_PER_CALL or one_round(waiting) != waiting:
            return
        if len(waiting) >= MANY_COPIES:
            await asyncio.sleep(LINGER_SECONDS)
        elif seconds := worker.rounds.wait_seconds(self.catalog.clock.monotonic()):
            await is_set_within(self.awaited, seconds)
        worker.rounds.take(self.catalog.clock.monotonic())

    def _failed(self, member: str, reason: str, version_id: bytes = b"") -> None:
        self.reasons[member] = reason
        self._log.warning("repair.failed", member=member, version=version_id.hex(), reason=reason)

    def _postpone(self, worker: _Worker, missing: MissingCopy, reason: str) -> None:
        """Schedule the retry of a refused version. Of many refusals, one a minute is logged. On a slow line offers
        overtake their entries: that is logged only when it lasts."""
        now = self.catalog.clock.monotonic()
        worker.queue.postpone(missing.number, now)
        self.reasons[worker.member] = reason
        if LAGGING in reason and worker.queue.pauses[missing.number].until < now + LAST_PAUSE_SECONDS:
            return
        if len(worker.queue.pauses) <= LOGGED_REFUSALS or now - worker.logged_at >= LAST_PAUSE_SECONDS:
            worker.logged_at = now
            self._failed(worker.member, reason, missing.version_id)

    def _load_copies(
        self, member: str, found: Sequence[MissingCopy], on_unreadable: Callable[[MissingCopy, str], None]
    ) -> Iterator[Copy]:
        """Load the layout and pages of each version; `on_unreadable` gets those that lack them, with the reason."""
        versions = [(missing.store_id, missing.version_id) for missing in found]
        layouts = {version: layout for version, layout, _ in committed_layouts(self.catalog.reader, versions)}
        known = self.catalog.reader.pages([name for one in layouts.values() for name in (*one.pages, *one.key_pages)])
        for missing in found:
            try:
                layout = layouts.get((missing.store_id, missing.version_id), feed_pb2.Layout())
                if not layout.version_id:
                    raise NotFound("there is no such version here")
                if not known.keys() >= {*layout.pages, *layout.key_pages}:
                    raise Corrupt("a page of our own version is missing from the database")
                pages, key_pages = [known[name] for name in layout.pages], [known[name] for name in layout.key_pages]
                chunks = chunks_of_pages(pages)
                lacking = sum(size for _, size in chunks)
                if lacking > SMALL_BYTES:
                    named = {name: known[name] for name in layout.pages}
                    lacking = self._lacking.estimate(member, (missing.store_id, missing.version_id), named, chunks)
                yield Copy(missing, layout.layout_hash, pages, key_pages, chunks, lacking)
            except (Corrupt, NotFound) as error:
                on_unreadable(missing, error.message)

    async def _deliver(self, worker: _Worker, copies: Sequence[Copy]) -> bool:
        """Bring versions of one DataStore to a member; whether it took any. Raises: Unreachable (it, or a node).

        When something is wrong with one of many, each half goes by itself. Once the member's storage is too full for a
        single copy, only smaller parts are offered.
        """
        full, full_bytes = Full(""), math.inf

        async def send(part: Sequence[Copy]) -> dict[bytes, str] | CollectiveError:
            nonlocal full, full_bytes
            if (size_bytes := sum(copy.lacking_bytes for copy in part)) >= full_bytes:
                return full
            try:
                return await self._send(worker, part)
            except Unreachable:
                raise
            except CollectiveError as error:
                # not after a push, nor for the pledge: a copy whose chunks are there already passes both
                is_refused_offer = worker.member in self._refused_at and PLEDGE_FULL not in error.message
                if isinstance(error, Full) and len(part) == 1 and is_refused_offer:
                    full, full_bytes = error.bare(), size_bytes
                return error.bare()

        return any([self._note_outcome(worker, part, answer) async for part, answer in in_halves(copies, send)])

    def _note_outcome(
        self, worker: _Worker, copies: Sequence[Copy], answer: dict[bytes, str] | CollectiveError
    ) -> bool:
        """Postpone what was refused; whether any copy was taken. An error is the answer to a single copy."""
        refused = {copies[0].missing.version_id: answer.message} if isinstance(answer, CollectiveError) else answer
        for copy in copies:
            if isinstance(answer, Full) or PLEDGE_FULL in refused.get(copy.missing.version_id, ""):
                worker.queue.too_large[copy.missing.number] = copy.missing.version_id
            if copy.missing.version_id in refused:
                self._postpone(worker, copy.missing, refused[copy.missing.version_id])
            elif worker.queue.pauses.pop(copy.missing.number, None):
                worker.queue.has_recovered = bool(worker.queue.pauses)
        if not refused:
            self.reasons.pop(worker.member, None)
        return len(refused) < len(copies)

    async def _send(self, worker: _Worker, copies: Sequence[Copy]) -> dict[bytes, str]:
        """One round of offer, push and completion. Returns the reason for each refused version. Raises: errors that
        concern the whole round, or its only version."""
        member, store_id = worker.member, copies[0].missing.store_id
        holding = await self._holding(store_id, chunks_of(copies))
        refused = {
            copy.missing.version_id: "chunks of it are on none of our nodes: start the node that has them"
            for copy in copies
            if any(id_ not in holding for id_, _ in copy.chunks)
            and not self.remote.may_send((store_id, copy.missing.version_id), member)
        }
        for version_id in refused:
            self.on_incomplete((store_id, version_id))
        offered = [copy for copy in copies if copy.missing.version_id not in refused]
        if not offered:
            return refused
        offer = await self._offer(member, offered)
        if len(offered) > 1 and not offer.answers:
            raise CollectiveError("it takes one copy at a time")  # a version that does not know of others
        answers = offer.answers or [control_pb2.CopyAnswer(already_held=offer.already_held)]
        refused |= _refused(offered, answers)
        taken = [
            copy for copy, answer in zip(offered, answers, strict=True) if not (answer.refused or answer.already_held)
        ]
        for copy in offered:
            if copy.missing.version_id not in refused:
                worker.queue.too_large.pop(copy.missing.number, None)
        if taken:
            large = [copy for copy in taken if sum(size for _, size in copy.chunks) > SMALL_BYTES]
            try:
                with ExitStack() as tunnels:
                    for node in (offer.node, *offer.other_nodes):
                        node.CopyFrom(self.coordinators.located(member, node))
                        place = tunnels.enter_context(tunnel_to(self.coordinators, member, node.address))
                        node.lane_addresses.append(place)
                    completed = await self._transfer(worker, Push(taken, holding, offer))
            except Unreachable:
                raise
            except CollectiveError:
                for copy in large:
                    self._lacking.offer_in_full(member, copy.missing.version_id)
                raise
            refused |= _refused(taken, completed.answers)
            for copy in large:
                if copy.missing.version_id not in refused:
                    self._lacking.note_delivered(member, copy.missing.version_id, copy.chunks)
        return refused

    async def _holding(self, store_id: bytes, chunks: Chunks) -> dict[bytes, NodeRecord]:
        """Each chunk's own node, among those that answer. Raises: Unreachable (all have just stopped answering)."""
        try:
            return await self.nodes.holding(store_id, chunks)
        except Unreachable:
            answering = [node for node in self.nodes.all() if node.status is not None]
            if not answering and self.own_free_bytes():  # else what others hold is forwarded meanwhile
                raise
        return {id_: node for node in answering for id_ in await self.nodes.client.present_on(node, store_id, chunks)}

    async def _offer(self, member: str, copies: Sequence[Copy]) -> control_pb2.OfferCopyReply:
        first, *others = copies
        store_id = first.missing.store_id
        request = control_pb2.OfferCopyRequest(
            store_id=store_id,
            version_id=first.missing.version_id,
            layout_hash=first.layout_hash,
            sealed_bytes=first.lacking_bytes,
            head=self.catalog.reader.head(store_id).position(),
            several_nodes=not others and sum(size for _, size in first.chunks) > SMALL_BYTES,
            others=[
                control_pb2.OfferedCopy(
                    version_id=copy.missing.version_id, layout_hash=copy.layout_hash, sealed_bytes=copy.lacking_bytes
                )
                for copy in others
            ],
        )
        if request.several_nodes:  # mostly of the beginning, which is all that a growing file had before
            for id_, size_bytes in (first.chunks[2**power - 1] for power in range(len(first.chunks).bit_length())):
                request.sample.add(id=id_, sealed_bytes=size_bytes)
        try:
            offer = await self.coordinators.call(member, OFFER_COPY, request, CALL_TIMEOUT_SECONDS)
        except Full, NotFound:
            self._note_answer(member, is_refusal=True)
            raise
        self._note_answer(member, is_refusal=len(_refused(copies, offer.answers)) == len(copies))
        return offer

    def _note_answer(self, member: str, *, is_refusal: bool) -> None:
        now = self.catalog.clock.monotonic()
        first, _ = self._refused_at.pop(member, (now, now))
        if is_refusal:
            self._refused_at[member] = first, now

    async def _transfer(self, worker: _Worker, push: Push) -> control_pb2.CompleteCopyReply:
        """Send the chunks of accepted copies, and ask the member to acknowledge them.

        On a line that is slower than a ticket allows for, the copies are offered again for a new ticket before the old
        one expires; otherwise the chunk in flight would be refused. The target node stays the same, since it has the
        earlier chunks.
        """
        member, copies = worker.member, push.copies
        complete = partial(self.coordinators.call, member, COMPLETE_COPY, _completion(copies), CALL_TIMEOUT_SECONDS)
        renew_seconds = RENEW_SECONDS + sum(copy.lacking_bytes for copy in copies) / UPLOAD_BYTES_PER_SECOND
        now, sent, arrived = self.catalog.clock.monotonic, self.sent[member], 0
        offered_at, number = now(), copies[0].missing.number
        try:
            async for size_bytes in worker.pusher.run(push):
                arrived += size_bytes
                sent.total += size_bytes
                sent.unfinished += size_bytes
                if now() - offered_at >= renew_seconds:
                    with suppress(CollectiveError):  # the old ticket has minutes left
                        renewed = await self._offer(member, copies)
                        if renewed.signed_ticket and not _refused(copies, renewed.answers):
                            push.offer.signed_ticket, offered_at = renewed.signed_ticket, now()
                if len(copies) == 1 and now() - self._listed_at.setdefault(number, offered_at) >= KEEP_ALIVE_SECONDS:
                    self._listed_at[number] = now()
                    with suppress(CollectiveError):  # chunks are missing: the member keeps the others for another week
                        return await complete()
            return await complete()
        finally:
            sent.unfinished -= arrived


def _batches(copies: Iterable[Copy]) -> Iterator[list[Copy]]:
    """Runs of one DataStore that go in one round."""
    for _, of_store in groupby(copies, key=lambda copy: copy.missing.store_id):
        yield from by_size(of_store, lambda copy: sum(size for _, size in copy.chunks), BATCH_BYTES)


def _refused(copies: Sequence[Copy], answers: Sequence[control_pb2.CopyAnswer]) -> dict[bytes, str]:
    return {
        copy.missing.version_id: answer.refused for copy, answer in zip(copies, answers, strict=False) if answer.refused
    }


def _completion(copies: Sequence[Copy]) -> control_pb2.CompleteCopyRequest:
    first, *others = copies
    return control_pb2.CompleteCopyRequest(
        store_id=first.missing.store_id,
        version_id=first.missing.version_id,
        pages=first.pages,
        key_pages=first.key_pages,
        others=[
            control_pb2.CompletedCopy(version_id=copy.missing.version_id, pages=copy.pages, key_pages=copy.key_pages)
            for copy in others
        ],
    )
