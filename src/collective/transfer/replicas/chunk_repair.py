"""Repairs broken chunks: the copy is no longer counted, and is restored from another holder.

node sets a chunk aside --status--> versions that list it are stated as exceptions ("not whole here")
    placed here: the home that sent them offers them again (*repair*), what is there is not sent twice
    written here: pulled from a member that holds them, chunk by chunk, encrypted, then stated as whole again

A home's downlink is several times a friend's uplink, so each holder has a queue of its own, and several are served at
once. A version is in the queues of all its holders, and the first to reach it fetches it.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections import deque
from collections.abc import Iterable, Iterator, Set
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from collective.catalog import Catalog, holdings
from collective.catalog.recovery import missing_pages
from collective.catalog.retention.surplus_copies import Version
from collective.core.backoff import Backoff
from collective.core.bounded_map import BoundedMap
from collective.core.errors import CollectiveError, Full, Misconfigured, Unreachable
from collective.core.tasks import is_set_within, run_all
from collective.transfer.content.fetch_window import fetch_each
from collective.transfer.nodes.absent_nodes import members_with_only_silent_nodes
from collective.transfer.nodes.chunk_guard import ChunkGuard
from collective.transfer.nodes.chunk_lists import Chunks, chunks_of_pages
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.ticket_issuer import TicketIssuer
from collective.transfer.replicas.forwarding import RemoteCopies
from collective.transfer.replicas.loss_detection import LossDetector, stored_pages

HOLDERS_AT_ONCE = 4  # leaves a film that is watched meanwhile a fifth of the downlink
TOGETHER_SECONDS = 2.0  # the files fetched within it share a journal entry
REST_PER_FAILURE_SECONDS, LONGEST_REST_SECONDS = 0.2, 6 * 3600.0  # between two passes; a failure costs 1 to 2 ms
RETRY_SECONDS = (1.0, 60.0)  # the first and the longest pause before a sample
COUNT_PAUSE_FACTOR = 50  # the lost versions are counted again after so many times as long as that took, at least
LOGGED_FAILURES, KEPT_FAILURES = 10, 256  # of a pass


@dataclass
class _Pass:
    """One attempt at each lost version. The more of them fail, the later the next pass begins, unless a sample of the
    failures succeeds before: a home may wait for weeks with a whole library lost."""

    waiting: set[Version] = field(default_factory=set)
    queues: dict[str, deque[Version]] = field(default_factory=dict)  # by holder; "" for versions without one
    is_listed: bool = False  # no version follows those that wait
    failures: int = 0
    failed: set[Version] = field(default_factory=set)  # of the portion in the queues
    samples: list[Version] = field(default_factory=list)  # each holder's first failure; the 1st, 2nd, 4th … of all
    sampled_holders: set[str] = field(default_factory=set)

    def note_failure(self, version: Version, holders: list[str]) -> None:
        self.failures += 1
        self.failed.add(version)
        if not self.sampled_holders.issuperset(holders):
            self.sampled_holders.update(holders)
            self.samples.insert(0, version)  # the others may each wait for a timeout
        elif self.failures.bit_count() == 1:
            self.samples.append(version)

    def retry(self, versions: Iterable[Version]) -> None:
        """Those of them that failed wait again."""
        again = self.failed.intersection(versions)
        self.failed -= again
        self.failures -= len(again)
        self.waiting |= again


@dataclass
class ChunkRepair:
    """Fetches the versions that the `LossDetector` has found missing. It deletes nothing."""

    catalog: Catalog
    nodes: NodeDirectory
    tickets: TicketIssuer
    remote: RemoteCopies
    guard: ChunkGuard = field(default_factory=ChunkGuard)
    present: Set[str] = frozenset()  # members that answer now
    away: Set[str] = frozenset()  # members known not to answer
    reasons: dict[Version, str] = field(default_factory=lambda: BoundedMap(KEPT_FAILURES))  # why each failed last
    _turns: WeakValueDictionary[bytes, asyncio.Lock] = field(default_factory=WeakValueDictionary)  # by first chunk
    _reserved_bytes: int = 0  # that the fetches under way have yet to store
    _reserving: asyncio.Lock = field(default_factory=asyncio.Lock)
    _pass: _Pass = field(default_factory=lambda: _Pass(is_listed=True))
    _rest: Backoff = field(default_factory=Backoff)  # between two passes
    _pause: Backoff = field(default_factory=lambda: Backoff(*RETRY_SECONDS))  # between two attempts at a version
    _samples: deque[Version] = field(default_factory=deque)  # that are due
    _none_lost_at: object = None  # the catalogue's change counter, and who was away

    def __post_init__(self) -> None:
        self.losses = LossDetector(self.catalog, self.nodes)

    async def tick(self, now: float) -> None:
        """Try the next portion of the lost versions, which may take days. After the last one, retry the samples until
        the next pass is due. `now` in monotonic seconds."""
        if self.catalog.writer.own_feed_is_unverified():
            return  # nothing can be stated now
        state, current = (self.catalog.reader.change_counter(), frozenset(self.away)), self._pass
        if state == self._none_lost_at:
            return
        if current.is_listed and not current.waiting:
            if not await self._is_pass_due(now):
                return
            self._pass = current = _Pass()
        if not current.waiting:
            away = members_with_only_silent_nodes(self.catalog.reader).union(self.away)
            lost = await asyncio.to_thread(holdings.versions_lost, self.catalog.writer, current.failures, away)
            current.queues = await asyncio.to_thread(self._by_holder, lost) if lost else {}
            current.waiting, current.failed = set(lost), set()
            current.is_listed = len(lost) < holdings.LOST_PER_QUERY
            if not lost and not current.failures:
                self._none_lost_at = state
                self.reasons.clear()
        began = self.catalog.clock.monotonic()
        await self._serve_queues(current)
        ended = now + self.catalog.clock.monotonic() - began
        self._rest.begin(ended, min(LONGEST_REST_SECONDS, current.failures * REST_PER_FAILURE_SECONDS))

    async def _serve_queues(self, current: _Pass) -> None:
        """Until all are empty. That may take days, so one that ends early samples its failures meanwhile, and takes
        them up again when a sample succeeds."""
        slots, all_done = asyncio.Semaphore(HOLDERS_AT_ONCE), asyncio.Event()
        busy = {holder for holder, queue in current.queues.items() if queue}

        async def has_recovered(failed: list[Version]) -> bool:
            pause = Backoff(*RETRY_SECONDS)
            for sample in itertools.cycle(failed):
                if await is_set_within(all_done, pause.next()):
                    break
                async with slots:
                    if await self._make_some_whole(_Pass({sample}), deque([sample])):
                        return True
            return False

        async def serve(holder: str) -> None:
            queue = current.queues[holder]
            while versions := list(queue):
                busy.add(holder)
                while queue and not self.catalog.writer.own_feed_is_unverified():
                    async with slots:
                        await self._make_some_whole(current, queue)
                busy.remove(holder)
                if not busy:
                    all_done.set()
                failed = [version for version in versions if version in current.failed]
                if queue or not await has_recovered(failed):
                    return
                current.retry(failed)
                queue.extend(failed)

        await run_all(map(serve, current.queues))

    def _by_holder(self, versions: list[Version]) -> dict[str, deque[Version]]:
        queues: dict[str, deque[Version]] = {}
        for version in versions:
            for holder in self.catalog.reader.holders(*version) or [""]:
                queues.setdefault(holder, deque()).append(version)
        return queues

    async def _is_pass_due(self, now: float) -> bool:
        """Whether the rest is over, or its cause may be: the catalogue shows that, or a sample succeeds."""
        if not self._pass.failures:
            self._pause.reset()
        if self._pause.is_over(now, (self.losses.statements, frozenset(self.present))) or not self._pass.failures:
            began = self.catalog.clock.monotonic()
            # counted there, since adoption, page recovery and placement add to what is lost too
            held_by_others, *_ = await asyncio.to_thread(holdings.count_lost, self.catalog.writer, 0)
            self._pause.begin(now, COUNT_PAUSE_FACTOR * (self.catalog.clock.monotonic() - began))
            if self._rest.is_over(
                now, (self.losses.statements, held_by_others, missing_pages.pages_wanted(self.catalog.reader))
            ):
                return True
            self._samples = self._samples or deque(self._pass.samples)
        return await self._make_some_whole(_Pass(set(self._samples)), self._samples)

    async def _make_some_whole(self, current: _Pass, queue: deque[Version]) -> bool:
        """Fetch versions for a moment; whether any is whole now. They are stated together: a home that lost a disk
        with a hundred thousand photos would else write as many entries."""
        clock, whole = self.catalog.clock, dict[bytes, list[bytes]]()  # by DataStore
        began, needing, received_bytes = clock.monotonic(), contextlib.AsyncExitStack(), 0
        earlier = list(self.reasons)

        def due() -> Iterator[tuple[Version, int]]:
            while queue and clock.monotonic() - began < TOGETHER_SECONDS:
                if (version := queue.popleft()) not in current.waiting:
                    continue
                current.waiting.remove(version)
                if holdings.is_missing_here(self.catalog.writer, version):  # the list may be days old
                    yield version, self.catalog.reader.layout(*version).size_bytes

        async def fetch(version: Version) -> None:
            nonlocal received_bytes
            try:
                size_bytes = await self.fetch(version, needing, current.sampled_holders.intersection(self.away))
                received_bytes += size_bytes
                whole.setdefault(version[0], []).append(version[1])
                self.reasons.pop(version, None)
            except Full as error:  # its message differs for each file
                self._failed(current, version, f"the storage of this home is full: {error.hint or error.message}")
            except CollectiveError as error:
                self._failed(current, version, error.message)

        async with needing:
            await fetch_each(due(), fetch, lambda: received_bytes, clock)
            for store_id, version_ids in whole.items():
                await self.catalog.change(holdings.hold, store_id, version_ids)
        if received_bytes and earlier:
            self._forget_reasons(earlier, [(store_id, ids[-1]) for store_id, ids in whole.items()])
        return bool(whole)

    def _forget_reasons(self, failed: list[Version], fetched: list[Version]) -> None:
        """Why a version failed is outdated once another has come from the same holders."""
        holders = self.catalog.reader.holders
        working = [{*holders(*version)} - {self.catalog.own_domain} for version in fetched]
        for version in failed:
            if {*holders(*version)} in working:
                self.reasons.pop(version, None)

    def _failed(self, current: _Pass, version: Version, reason: str) -> None:
        reader = self.catalog.reader
        current.note_failure(version, reader.holders(*version) or reader.partial_holders(*version))
        if self.reasons.get(version) != reason and current.failures <= LOGGED_FAILURES:
            self.catalog.observer.warning("refetch.failed", version=version[1].hex(), reason=reason)
        self.reasons[version] = reason

    async def fetch(self, version: Version, needing: contextlib.AsyncExitStack, absent: Set[str] = frozenset()) -> int:
        """Fetch the chunks of a version that own nodes lack; its pages are here. None of it is deleted while `needing`
        is open, in which the caller states the copy. `absent`: members that would only cost a timeout.
        Returns the bytes fetched. Raises: Unreachable, Full, others."""
        pages = stored_pages(self.catalog.reader, version)
        ids = [id_ for id_, _ in chunks_of_pages(pages)]
        await needing.enter_async_context(self.guard.needing(ids))
        needing.enter_context(self.losses.watching(version))
        async with self._turns.setdefault(b"".join(ids[:1]), asyncio.Lock()):  # duplicates of a file are fetched once
            if lacking := await self.losses.lacking(version):
                holders = self.remote.holders(version, partial_too=True) if absent else []
                if holders and absent >= set(holders):
                    raise Unreachable(f"waiting for {' or '.join(sorted(holders))}")
                await self._pull(version, lacking, pages)
        self.catalog.observer.info("refetch.whole", version=version[1].hex(), chunks=len(lacking))
        return sum(size for _, size in lacking)

    async def _pull(self, version: Version, lacking: Chunks, pages: list[bytes]) -> None:
        """Bring chunks from other homes to own nodes, filling one after the other. The simulation has its own way."""
        size_bytes = sum(size for _, size in lacking)
        signed, _ = self.tickets.upload(self.catalog.own_domain, version[0], size_bytes)

        async def store(id_: bytes, encrypted: memoryview) -> None:
            while len(nodes) > 1:
                with contextlib.suppress(Full, Misconfigured):  # a broken inode cannot be replaced
                    return await self.nodes.client.store_chunk(nodes[0], signed, id_, encrypted)
                del nodes[0]
            return await self.nodes.client.store_chunk(nodes[0], signed, id_, encrypted)

        async with self._reserving:  # files that fit one by one would fill the disk together, and none be whole
            nodes = await self.nodes.all_for_writing(version[1], self._reserved_bytes + size_bytes)
            self._reserved_bytes += size_bytes
        try:
            async for stored_bytes in self.remote.bring(version, pages, lacking, store):
                self._reserved_bytes -= stored_bytes
                size_bytes -= stored_bytes
        finally:
            self._reserved_bytes -= size_bytes
