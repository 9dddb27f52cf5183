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

from __future__ import annotations

import asyncio
import heapq
import math
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby, product

from collective.catalog import Catalog, MissingCopy, holdings
from collective.catalog.holdings import missing_copies_numbered
from collective.catalog.retention import release
from collective.catalog.retention.surplus_copies import Version
from collective.core.backoff import Backoff
from collective.core.bounded_map import BoundedMap
from collective.core.errors import CollectiveError, Corrupt, Full, NotFound, Refused, Unreachable
from collective.core.halving import in_halves
from collective.core.pacing import TokenBucket
from collective.core.sizes import MIB, by_size
from collective.core.tasks import TasksByKey, end_all, is_set_within
from collective.net.calls import COMPLETE_COPY, OFFER_COPY
from collective.transfer.nodes.chunk_lists import Chunks, chunks_of_pages, distinct
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.record import NodeRecord
from collective.transfer.nodes.ticket_issuer import UPLOAD_BYTES_PER_SECOND
from collective.transfer.peers.client import PeerCalls
from collective.transfer.peers.node_tunnels import tunnel_to
from collective.transfer.replicas.forwarding import Forwarded, RemoteCopies
from collective.transfer.replicas.lacking_bytes import LackingBytes
from collective.transfer.replicas.pacing import CopyPacer
from collective.transfer.replicas.receiver import BACKUP_BYTES, COPIES_PER_CALL, LAGGING, PLEDGE_FULL
from collective.transfer.time_slices import by_count
from collective.wire import control_pb2, feed_pb2, lane_pb2

SMALL_BYTES = 16 * MIB  # up to here versions go together …
BATCH_BYTES = 64 * MIB  # … up to so many bytes: a second at 500 Mbit/s, two minutes at 5
MANY_COPIES = 64  # small ones that wait: a folder is being stored, and what follows within …
LINGER_SECONDS = 0.5  # … joins them, since a round costs the homes as much as a dozen files
STREAM_SECONDS, BURST_ROUNDS = 4.0, 8  # a slower stream gets one round in that time, unless its copies are awaited
ROUNDS_AT_ONCE = 2  # of small ones: while one is being acknowledged the next is on its way
ROUNDS_PER_MEMBER = 3  # of all its workers: on a thin line, more connections would outlast their tickets
INTERRUPTED_COPIES = 2 * ROUNDS_AT_ONCE * COPIES_PER_CALL  # more than are on their way to a member at once
DEFERRED_AT_MOST = 65_536  # by a worker, in 3 MB; further ones go in the order of the list
PUSH_SECONDS, MOST_CHUNKS = 15.0, 256  # of a call to a node: each starts with two round trips, and shows as progress
RENEW_SECONDS = 60.0  # of a ticket's ten spare minutes; the others are for the push that begins just before
KEEP_ALIVE_SECONDS = 600.0  # between CompleteCopy calls for an unfinished copy; a home may run only briefly each day
FIRST_BYTES_PER_SECOND = 500_000  # assumed until a push was timed, and after one failed …
RESTED_BYTES_PER_SECOND = 4_500_000  # … and at most after a rest: that push ends in time on another path of 1 Mbit/s
TIMED_BYTES = 1 * MIB  # a smaller push takes the time of its round trips, so it only corrects a low estimate
CALL_TIMEOUT_SECONDS = 15.0
FIRST_PAUSE_SECONDS = 0.5
LAST_PAUSE_SECONDS = 60.0  # and as much more for each round of refused versions that wait already …
LONGEST_PAUSE_SECONDS = 3600.0  # … up to this: a full host may refuse a whole library for weeks
RETRIES_IN_A_ROW = 3  # rounds of what is offered again; then the list has a turn, however much is due
LOGGED_REFUSALS = 10
REFUSING_SECONDS = 60.0  # of nothing but refused offers; then other hosts stand in for the member
FAILING_SECONDS = 120.0  # of nothing but failed attempts; then `status` warns. A router restarts sooner
WITHDRAW_SECONDS = 30.0  # between two entries that take unwanted versions off a member
RELAY_SECONDS = 600.0  # until a node that did not reach a member tries again itself
PASS_SECONDS = 60.0  # then a pass ends as soon as it has caught up, though a stream of files would keep it going
LIST_SECONDS = 600.0  # after which a list is begun anew: what was passed over may be readable here by then


@dataclass(frozen=True)
class _Copy:
    """One version on its way to a member."""

    missing: MissingCopy
    layout_hash: bytes
    pages: list[bytes]
    key_pages: list[bytes]
    chunks: Chunks
    lacking_bytes: int  # what the member lacks of them: of a large file that was edited, little


@dataclass
class SentBytes:
    """What arrived at a member since this process started; `unfinished`: of versions that are not whole there yet."""

    total: int = 0
    unfinished: int = 0


def _backoff(rounds_waiting: int = 0) -> Backoff:
    return Backoff(FIRST_PAUSE_SECONDS, min(LONGEST_PAUSE_SECONDS, LAST_PAUSE_SECONDS * (1 + rounds_waiting)))


@dataclass
class _Worker:
    """A worker's positions in a member's lists, and its retries; times in monotonic seconds."""

    member: str
    small: bool  # whether it sends the small versions
    backups: bool  # whether it sends the versions of backup DataStores, up to BACKUP_BYTES
    stores: Mapping[bytes, bool] = field(default_factory=dict)  # DataStore with missing copies -> is a backup
    turn: int = 0  # start-time fair queuing: the virtual time, in bytes …
    next_turns: dict[bytes, int] = field(default_factory=dict)  # … and that of each DataStore's next version
    under_way: set[int] = field(default_factory=set)  # numbers of the copies in its present rounds
    cursors: dict[bytes, int] = field(default_factory=dict)  # by DataStore
    begun_at: float = 0.0
    own_free_bytes: float = math.inf  # as `ReplicaSender` has it, for the threads that read the list
    logged_at: float = 0.0
    bytes_per_second: float = FIRST_BYTES_PER_SECOND  # of its last push
    relays_until: dict[str, float] = field(default_factory=dict)  # by own node
    retries: int = 0  # rounds since the list had its turn
    member_backoff: Backoff = field(default_factory=_backoff)  # after the member did not answer
    pauses: dict[int, Backoff] = field(default_factory=dict)  # of refused versions, by number
    too_large: dict[int, bytes] = field(default_factory=dict)  # the ids of those refused for lack of space, by number
    has_recovered: bool = False  # a refused version was taken since the list was begun
    waiting: list[tuple[float, int]] = field(default_factory=list)  # heap: when they are offered again
    deferred: deque[int] = field(default_factory=deque)  # numbers of third and further copies, up to `cursors`
    rounds: TokenBucket = field(default_factory=lambda: TokenBucket(STREAM_SECONDS, BURST_ROUNDS))

    @property
    def per_round(self) -> int:
        return COPIES_PER_CALL if self.small else 1

    def lists(self) -> Iterator[tuple[bytes, int, int | None]]:
        """Its DataStores in the order of their turns, each with the least and greatest size that it sends of them."""
        for store_id, is_backup in sorted(self.stores.items(), key=lambda one: self.next_turns.get(one[0], 0)):
            if not (self.small or self.backups):
                yield store_id, (BACKUP_BYTES if is_backup else SMALL_BYTES) + 1, None
            elif is_backup == self.backups:
                yield (store_id, 0, SMALL_BYTES) if self.small else (store_id, SMALL_BYTES + 1, BACKUP_BYTES)

    def advance(self, taken: Sequence[MissingCopy]) -> None:
        """Advance the positions past a round, and charge each DataStore its bytes, with a minimum for each version."""
        least_bytes = BATCH_BYTES // COPIES_PER_CALL
        for store_id, (*of_store,) in groupby(taken, key=lambda missing: missing.store_id):
            self.turn = max(self.turn, self.next_turns.get(store_id, 0))
            self.next_turns[store_id] = self.turn + sum(max(one.size_bytes, least_bytes) for one in of_store)
            self.cursors[store_id] = of_store[-1].number

    def restart_if_due(self, now: float) -> None:
        """Begin the list anew. Refused versions keep their pauses, unless one was taken: the cause may be gone."""
        if now - self.begun_at >= (LAST_PAUSE_SECONDS if self.has_recovered else LIST_SECONDS):
            self.waiting = sorted(
                (now if self.has_recovered else pause.until, number) for number, pause in self.pauses.items()
            )
            self.cursors, self.begun_at, self.has_recovered = {}, now, False

    def postpone(self, number: int, now: float) -> None:
        pause = self.pauses.setdefault(number, _backoff(len(self.pauses) // self.per_round))
        pause.begin(now)
        heapq.heappush(self.waiting, (pause.until, number))

    def take_due(self, now: float) -> dict[int, float]:
        """Numbers whose pause is over, and since when; the oldest first."""
        due: dict[int, float] = {}
        while self.waiting and self.waiting[0][0] <= now and len(due) < self.per_round:
            since, number = heapq.heappop(self.waiting)
            due[number] = since
        return due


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
                worker = self._workers.get(key) or self._workers.setdefault(key, _Worker(*key))
                worker.stores = stores
                is_ready = key not in self._busy and worker.member_backoff.is_over(now, member in self.present)
                if is_ready and (worker.waiting or any(worker.lists())):
                    self._busy.start(key, partial(self._work, worker))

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
        return {worker.member for worker in self._workers.values() if version_id in worker.too_large.values()}

    async def close(self) -> None:
        """Stop what is under way; it goes on where it was at the next start."""
        await self._busy.cancel()

    async def _work(self, worker: _Worker) -> None:
        """Send what a worker's lists have beyond its cursors, the deferred copies last."""
        member = worker.member
        try:
            if (free_bytes := self.own_free_bytes()) < worker.own_free_bytes / 2:
                worker.cursors = {}  # what was passed over until it arrives here is to be forwarded instead
            worker.own_free_bytes = free_bytes
            worker.restart_if_due(self.catalog.clock.monotonic())
            if not worker.cursors:
                worker.deferred.clear()
            await self._send_list(worker, with_deferred=False)
            if worker.deferred:
                await self._send_list(worker, with_deferred=True)
            if not any(
                one.waiting or (one is not worker and key in self._busy)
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
            worker.bytes_per_second = min(worker.bytes_per_second, RESTED_BYTES_PER_SECOND)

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
                at_once = ROUNDS_AT_ONCE if worker.small and not self._sent_by_others(worker) else 1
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
        if worker.small:
            await self._linger(worker)
        found = await asyncio.to_thread(self._next, worker)
        # the whole list of an absent member would be read before each attempt
        may_defer = bool(found) and not worker.retries and worker.member not in self.reasons
        if with_deferred and not found:
            found = await asyncio.to_thread(self._next_deferred, worker)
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
            postponed = {number for _, number in worker.waiting}
            for missing in found:  # first, when the member answers
                if missing.number not in postponed:
                    heapq.heappush(worker.waiting, (self.catalog.clock.monotonic(), missing.number))
            raise
        finally:
            worker.under_way -= numbers

    def _defer_third_copies(
        self, worker: _Worker, found: Sequence[MissingCopy], copies: Iterable[_Copy]
    ) -> Iterator[_Copy]:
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
            if store_id in held_twice and len(worker.deferred) < DEFERRED_AT_MOST:
                first = self._first_hosts.get(version_id, worker.member)
                is_on_its_way = first != worker.member and first not in self.reasons
                if is_on_its_way or version_id in held_twice[store_id]:
                    worker.deferred.append(copy.missing.number)
                    continue
                self._first_hosts[version_id] = worker.member
            yield copy

    def _next_deferred(self, worker: _Worker) -> list[MissingCopy]:
        while numbers := [worker.deferred.popleft() for _ in range(min(worker.per_round, len(worker.deferred)))]:
            if found := missing_copies_numbered(self.catalog.writer, worker.member, numbers, worker.own_free_bytes):
                taken = _one_round(found)
                worker.deferred.extendleft(missing.number for missing in reversed(found[len(taken) :]))
                return sorted(taken, key=lambda missing: missing.store_id)
        return []

    async def _linger(self, worker: _Worker) -> None:
        """Wait for more small versions where the lists end with fewer than a round takes, and more are likely."""
        waiting = await asyncio.to_thread(self._peek, worker)
        if not 0 < len(waiting) < COPIES_PER_CALL or _one_round(waiting) != waiting:
            return
        if len(waiting) >= MANY_COPIES:
            await asyncio.sleep(LINGER_SECONDS)
        elif seconds := worker.rounds.wait_seconds(self.catalog.clock.monotonic()):
            await is_set_within(self.awaited, seconds)
        worker.rounds.take(self.catalog.clock.monotonic())

    def _next(self, worker: _Worker) -> list[MissingCopy]:
        """The next round: retries that are due, else the next versions in the lists; [] at their end."""
        if worker.retries >= RETRIES_IN_A_ROW and (found := self._take_from_lists(worker)):
            return found
        while due := worker.take_due(self.catalog.clock.monotonic()):
            found = missing_copies_numbered(self.catalog.writer, worker.member, [*due], worker.own_free_bytes)
            for number in set(due) - {missing.number for missing in found}:
                worker.pauses.pop(number, None)  # it arrived on another way, or is not wanted any more
                worker.too_large.pop(number, None)
            if found:
                worker.retries += 1
                taken = _one_round(found)
                for missing in found[len(taken) :]:
                    heapq.heappush(worker.waiting, (due[missing.number], missing.number))
                return sorted(taken, key=lambda missing: missing.store_id)
        return self._take_from_lists(worker)

    def _take_from_lists(self, worker: _Worker) -> list[MissingCopy]:
        """Take the next round off the lists."""
        worker.retries = 0
        taken = _one_round(self._peek(worker))
        worker.advance(taken)
        return taken

    def _peek(self, worker: _Worker) -> list[MissingCopy]:
        """The next versions that wait for no retry, beginning with the DataStore whose turn it is. The cursors advance
        only past versions that are skipped."""
        listed = partial(holdings.missing_copies, self.catalog.writer, worker.member)
        upcoming: list[MissingCopy] = []
        for store_id, least, greatest in worker.lists():
            while len(upcoming) < worker.per_round:
                after = worker.cursors.get(store_id, 0)
                found, end = listed(store_id, after, worker.per_round, least, greatest, worker.own_free_bytes)
                new = [missing for missing in found if missing.number not in worker.pauses]
                worker.cursors[store_id] = new[0].number - 1 if new else end
                upcoming += new
                if new or not found:
                    break
        return upcoming[: worker.per_round]

    def _failed(self, member: str, reason: str, version_id: bytes = b"") -> None:
        self.reasons[member] = reason
        self.catalog.observer.warning("repair.failed", member=member, version=version_id.hex(), reason=reason)

    def _postpone(self, worker: _Worker, missing: MissingCopy, reason: str) -> None:
        """Schedule the retry of a refused version. Of many refusals, one a minute is logged. On a slow line offers
        overtake their entries: that is logged only when it lasts."""
        now = self.catalog.clock.monotonic()
        worker.postpone(missing.number, now)
        self.reasons[worker.member] = reason
        if LAGGING in reason and worker.pauses[missing.number].until < now + LAST_PAUSE_SECONDS:
            return
        if len(worker.pauses) <= LOGGED_REFUSALS or now - worker.logged_at >= LAST_PAUSE_SECONDS:
            worker.logged_at = now
            self._failed(worker.member, reason, missing.version_id)

    def _load_copies(
        self, member: str, found: Sequence[MissingCopy], on_unreadable: Callable[[MissingCopy, str], None]
    ) -> Iterator[_Copy]:
        """Load the layout and pages of each version; `on_unreadable` gets those that lack them, with the reason."""
        layouts: dict[Version, feed_pb2.Layout] = {}
        for store_id in {missing.store_id for missing in found}:
            version_ids = [missing.version_id for missing in found if missing.store_id == store_id]
            for version_id, (layout, _) in self.catalog.reader.committed_layouts(store_id, version_ids).items():
                layouts[store_id, version_id] = layout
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
                yield _Copy(missing, layout.layout_hash, pages, key_pages, chunks, lacking)
            except (Corrupt, NotFound) as error:
                on_unreadable(missing, error.message)

    async def _deliver(self, worker: _Worker, copies: Sequence[_Copy]) -> bool:
        """Bring versions of one DataStore to a member; whether it took any. Raises: Unreachable (it, or a node).

        When something is wrong with one of many, each half goes by itself. Once the member's storage is too full for a
        single copy, only smaller parts are offered.
        """
        full, full_bytes = Full(""), math.inf

        async def send(part: Sequence[_Copy]) -> dict[bytes, str] | CollectiveError:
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
        self, worker: _Worker, copies: Sequence[_Copy], answer: dict[bytes, str] | CollectiveError
    ) -> bool:
        """Postpone what was refused; whether any copy was taken. An error is the answer to a single copy."""
        refused = {copies[0].missing.version_id: answer.message} if isinstance(answer, CollectiveError) else answer
        for copy in copies:
            if isinstance(answer, Full) or PLEDGE_FULL in refused.get(copy.missing.version_id, ""):
                worker.too_large[copy.missing.number] = copy.missing.version_id
            if copy.missing.version_id in refused:
                self._postpone(worker, copy.missing, refused[copy.missing.version_id])
            elif worker.pauses.pop(copy.missing.number, None):
                worker.has_recovered = bool(worker.pauses)
        if not refused:
            self.reasons.pop(worker.member, None)
        return len(refused) < len(copies)

    async def _send(self, worker: _Worker, copies: Sequence[_Copy]) -> dict[bytes, str]:
        """One round of offer, push and completion. Returns the reason for each refused version. Raises: errors that
        concern the whole round, or its only version."""
        member, store_id = worker.member, copies[0].missing.store_id
        holding = await self._holding(store_id, _chunks_of(copies))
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
                worker.too_large.pop(copy.missing.number, None)
        if taken:
            large = [copy for copy in taken if sum(size for _, size in copy.chunks) > SMALL_BYTES]
            try:
                with ExitStack() as tunnels:
                    for node in (offer.node, *offer.other_nodes):
                        node.CopyFrom(self.coordinators.located(member, node))
                        place = tunnels.enter_context(tunnel_to(self.coordinators, member, node.address))
                        node.lane_addresses.append(place)
                    completed = await self._transfer(_Push(self, worker, holding, taken, offer))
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

    async def _offer(self, member: str, copies: Sequence[_Copy]) -> control_pb2.OfferCopyReply:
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
        except (Full, NotFound):
            self._note_answer(member, is_refusal=True)
            raise
        self._note_answer(member, is_refusal=len(_refused(copies, offer.answers)) == len(copies))
        return offer

    def _note_answer(self, member: str, *, is_refusal: bool) -> None:
        now = self.catalog.clock.monotonic()
        first, _ = self._refused_at.pop(member, (now, now))
        if is_refusal:
            self._refused_at[member] = first, now

    async def _transfer(self, push: _Push) -> control_pb2.CompleteCopyReply:
        """Send the chunks of accepted copies, and ask the member to acknowledge them.

        On a line that is slower than a ticket allows for, the copies are offered again for a new ticket before the old
        one expires; otherwise the chunk in flight would be refused. The target node stays the same, since it has the
        earlier chunks.
        """
        member, copies = push.worker.member, push.copies
        complete = partial(self.coordinators.call, member, COMPLETE_COPY, _completion(copies), CALL_TIMEOUT_SECONDS)
        renew_seconds = RENEW_SECONDS + sum(copy.lacking_bytes for copy in copies) / UPLOAD_BYTES_PER_SECOND
        now, sent, arrived = self.catalog.clock.monotonic, self.sent[member], 0
        offered_at, number = now(), copies[0].missing.number
        try:
            async for size_bytes in push.run():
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


@dataclass(frozen=True)
class _Push:
    """Sends the chunks of accepted copies to the nodes that `offer` names. `holding`: the own node of each chunk."""

    sender: ReplicaSender
    worker: _Worker
    holding: dict[bytes, NodeRecord]
    copies: Sequence[_Copy]
    offer: control_pb2.OfferCopyReply

    async def run(self) -> AsyncIterator[int]:
        """Fill the member's nodes one after the other; yields how many bytes are there, each time more are."""
        wanted = dict(_chunks_of(self.copies))
        for other in self.offer.other_nodes:
            there = control_pb2.OfferCopyReply(node=other, signed_ticket=self.offer.signed_ticket)
            yield sum(map(wanted.pop, await self.sender.remote.arrived(there, [*wanted.items()])))
        while True:
            try:
                async for size_bytes in self._to_node(wanted):
                    yield size_bytes
                return
            except Full:
                if not self.offer.other_nodes:
                    raise
            for id_ in await self.sender.remote.arrived(self.offer, [*wanted.items()]):
                del wanted[id_]
            self.offer.node.CopyFrom(self.offer.other_nodes.pop(0))

    async def _to_node(self, wanted: dict[bytes, int]) -> AsyncIterator[int]:
        """Each of our nodes sends what it has of `wanted` (sizes by id); yields as `run`."""
        for node in self.sender.nodes.all():
            left, has_asked = {id_: size for id_, size in wanted.items() if self.holding.get(id_) is node}, False
            while left:
                sent, some_were_there = await self._push_some(node, left)
                yield sum(map(left.pop, sent))
                # an edited file or a resumed copy: one question instead of a push for each portion
                if some_were_there and left and not has_asked:
                    has_asked = True
                    yield sum(map(left.pop, await self.sender.remote.arrived(self.offer, [*left.items()])))
        elsewhere = [
            Forwarded((copy.missing.store_id, copy.missing.version_id), copy.pages, chunks)
            for copy in self.copies
            if (chunks := [chunk for chunk in copy.chunks if chunk[0] in wanted and chunk[0] not in self.holding])
        ]
        if elsewhere:
            with self.sender.pacer.share():
                async for size_bytes in self.sender.remote.send(elsewhere, self.offer):
                    self.sender.note_arrival(self.worker.member)
                    yield size_bytes

    async def _push_some(self, node: NodeRecord, sizes: dict[bytes, int]) -> tuple[list[bytes], bool]:
        """Have a node send as many of the first chunks as the line carries in one call; their ids, and whether the
        member had some of them."""
        began = self.sender.catalog.clock.monotonic()
        try:
            with self.sender.pacer.share() as rate:
                speed = min(self.worker.bytes_per_second, rate or math.inf)
                ids = next(by_size(sizes, sizes.__getitem__, int(speed * PUSH_SECONDS), MOST_CHUNKS))
                reply = await self._push_or_relay(node, [(id_, sizes[id_]) for id_ in ids], rate)
        except CollectiveError:
            self.worker.bytes_per_second = FIRST_BYTES_PER_SECOND
            raise
        if reply.pushed_bytes:
            self.sender.note_arrival(self.worker.member)
        measured = reply.pushed_bytes / max(self.sender.catalog.clock.monotonic() - began, 0.01)
        if reply.pushed_bytes >= TIMED_BYTES or self.worker.bytes_per_second < min(measured, FIRST_BYTES_PER_SECOND):
            self.worker.bytes_per_second = measured
        return ids, bool(reply.already_there)

    async def _push_or_relay(self, node: NodeRecord, chunks: Chunks, rate: int) -> lane_pb2.PushReply:
        """A node on another machine cannot dial the tunnel, and may be outside the VPN: this process sends for it."""
        now, address = self.sender.catalog.clock.monotonic, node.location().address
        if now() >= self.worker.relays_until.get(address, -math.inf):
            request = lane_pb2.PushRequest(
                lane_addresses=self.offer.node.lane_addresses,
                node_address=self.offer.node.address,
                signed_ticket=self.offer.signed_ticket,
                chunk_ids=[id_ for id_, _ in chunks],
                bytes_per_second=rate,
            )
            try:
                return await self.sender.nodes.client.push(node, request)
            except (Unreachable, Refused):  # refused: another node has that address in this network
                if address == self.sender.nodes.embedded.address:
                    raise
            self.worker.relays_until[address] = now() + RELAY_SECONDS
        try:
            return await self.sender.remote.relay(
                partial(self.sender.nodes.client.read_chunk, node), chunks, self.offer
            )
        except CollectiveError:  # the node was not the cause
            self.worker.relays_until.pop(address, None)
            raise


def _one_round(found: Iterable[MissingCopy]) -> list[MissingCopy]:
    return next(by_size(found, lambda missing: missing.size_bytes, BATCH_BYTES), [])


def _batches(copies: Iterable[_Copy]) -> Iterator[list[_Copy]]:
    """Runs of one DataStore that go in one round."""
    for _, of_store in groupby(copies, key=lambda copy: copy.missing.store_id):
        yield from by_size(of_store, lambda copy: sum(size for _, size in copy.chunks), BATCH_BYTES)


def _chunks_of(copies: Sequence[_Copy]) -> Chunks:
    return distinct(chunk for copy in copies for chunk in copy.chunks)


def _refused(copies: Sequence[_Copy], answers: Sequence[control_pb2.CopyAnswer]) -> dict[bytes, str]:
    return {
        copy.missing.version_id: answer.refused for copy, answer in zip(copies, answers, strict=False) if answer.refused
    }


def _completion(copies: Sequence[_Copy]) -> control_pb2.CompleteCopyRequest:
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
