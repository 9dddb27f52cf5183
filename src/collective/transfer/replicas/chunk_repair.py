"""Repairs broken chunks: the copy is no longer counted, and is restored from another holder.

a node quarantines a chunk --status--> this home declares the versions that list it incomplete here
    assigned here: their sender offers them again, and sends only the missing chunks
    written here: this home pulls the encrypted chunks from a holder, and acknowledges the versions again

A home's downlink is several times a friend's uplink, so each holder has a queue of its own, with its own passes and
pauses. A version is in the queues of all its holders, and the first to reach it fetches it.
"""

import asyncio
import contextlib
import itertools
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Set
from dataclasses import dataclass, field
from functools import partial
from weakref import WeakValueDictionary

from collective.catalog import Catalog, Reader, holdings
from collective.catalog.feeds.store_keys import key_recipients
from collective.catalog.queries.copy_totals import copy_totals
from collective.catalog.recovery import missing_pages
from collective.catalog.retention.surplus_copies import Version
from collective.core.backoff import Backoff
from collective.core.batching import Batcher
from collective.core.bounded_map import BoundedMap
from collective.core.errors import CollectiveError, Full, Misconfigured, Unreachable
from collective.core.tasks import end_all
from collective.transfer.content.fetch_window import fetch_each
from collective.transfer.content.small_chunks import SMALL_BYTES
from collective.transfer.nodes.absent_nodes import members_with_only_silent_nodes
from collective.transfer.nodes.chunk_guard import ChunkGuard
from collective.transfer.nodes.chunk_lists import Chunks, chunks_of_pages
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.record import NodeRecord
from collective.transfer.nodes.ticket_issuer import TicketIssuer
from collective.transfer.replicas.forwarding import HOLDERS_AT_ONCE, RemoteCopies
from collective.transfer.replicas.loss_detection import LossDetector, stored_pages

LOOK_SECONDS = 1.0  # between two checks of the idle queues while others are served
BATCH_SECONDS = 10.0  # files fetched within this time are acknowledged in one feed entry
REST_PER_FAILURE_SECONDS, LONGEST_REST_SECONDS = 0.2, 6 * 3600.0  # between two passes; a failure costs 1 to 2 ms
RETRY_SECONDS = (1.0, 60.0)  # the first and the longest pause before a sample
COUNT_PAUSE_FACTOR = 50  # a recount of the lost versions waits at least this multiple of the last one's duration
LOGGED_FAILURES, KEPT_FAILURES = 10, 256  # of a pass


@dataclass
class _Pass:
    """One attempt at each version of a queue. The more of them fail, the later the next pass begins, unless a sample of
    the failures succeeds before: a home may wait for weeks with a whole library lost."""

    rest: Backoff = field(default_factory=Backoff)  # until the next pass, which inherits it
    pause: Backoff = field(default_factory=lambda: Backoff(*RETRY_SECONDS))  # likewise, until the next attempt
    failures: int = 0
    samples: deque[Version] = field(default_factory=deque)  # each holder's first failure; the 1st, 2nd, 4th … of all
    sampled_holders: set[str] = field(default_factory=set)


async def fetch_and_hold(
    catalog: Catalog,
    versions: Iterable[tuple[Version, int]],
    fetch: Callable[[Version, contextlib.AsyncExitStack], Awaitable[int]],
    on_failure: Callable[[Version, CollectiveError], None],
) -> dict[Version, int]:
    """Fetch each (version, size) with `fetch`. Returns the bytes fetched for each version that is complete now. The
    copies are acknowledged together: a hundred thousand photos would otherwise take as many feed entries."""
    whole, received_bytes = dict[Version, int](), 0

    async def fetch_one(version: Version) -> None:
        nonlocal received_bytes
        try:
            whole[version] = await fetch(version, needing)
            received_bytes += whole[version]
        except CollectiveError as error:
            on_failure(version, error)

    async with contextlib.AsyncExitStack() as needing:
        await fetch_each(versions, fetch_one, lambda: received_bytes, catalog.clock)
        for store_id, (*group,) in itertools.groupby(sorted(whole), lambda version: version[0]):
            try:
                await catalog.change(holdings.hold, store_id, [id_ for _, id_ in group])
            except CollectiveError as error:
                for version in group:
                    del whole[version]
                    on_failure(version, error)
    return whole


def _old_holders_without_key(reader: Reader) -> set[str]:
    """Holders of this home's adopted DataStores that run version 0.1.0 and may not read them. Such a home can stand as
    a version's writer, but sends only what its own tree lists, and it has no tree."""
    old = reader.outdated_members()
    return {
        holder
        for store in (reader.own_datastores() if old else ())
        if store.adopts
        for holder in old.intersection(copy_totals(reader, "domain", store_id=store.feed_id))
        if holder not in key_recipients(reader, store)
    }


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
    _file_locks: WeakValueDictionary[bytes, asyncio.Lock] = field(default_factory=WeakValueDictionary)  # by first chunk
    _reserved_bytes: int = 0  # that the fetches under way have yet to store
    _passes: dict[str, _Pass] = field(default_factory=dict)  # each holder's last; "" for versions without one
    _queue_lengths: dict[str, int] = field(default_factory=dict)  # of the queues that are not empty
    _silent: Set[str] = frozenset()  # members that cannot send what they wrote
    _slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(HOLDERS_AT_ONCE))
    _in_progress: set[Version] = field(default_factory=set)  # in some queue, until they are acknowledged
    _count_pause: Backoff = field(default_factory=Backoff)
    _counted_at: object = None  # the catalogue's change counter, and who was away

    def __post_init__(self) -> None:
        self.losses = LossDetector(self.catalog, self.nodes)
        self._writes = WeakValueDictionary[int, Batcher[tuple[bytes, memoryview], None]]()  # by the node's record

    async def tick(self, now: float) -> None:
        """Serve each queue when it is due, until all are idle, which may take days. `now` in monotonic seconds."""
        clock, serving = self.catalog.clock, dict[str, asyncio.Task[None]]()
        offset = now - clock.monotonic()
        try:
            while not self.catalog.writer.own_feed_is_unverified():  # recovery mode acknowledges no copy
                await self._count(now)
                for holder in sorted(self._queue_lengths.keys() - serving.keys()):
                    serving[holder] = asyncio.create_task(self._serve(holder, now))
                if serving:
                    await asyncio.wait(serving.values(), timeout=LOOK_SECONDS)
                for holder in [holder for holder, task in serving.items() if task.done()]:
                    serving.pop(holder).result()
                if not serving:
                    return
                now = offset + clock.monotonic()
        finally:
            await end_all([*serving.values()])

    async def _count(self, now: float) -> None:
        """Count the queues in the catalogue: adoption, page recovery and placement add lost versions too."""
        state, began = (self.catalog.reader.change_counter(), frozenset(self.away)), self.catalog.clock.monotonic()
        if state != self._counted_at and self._count_pause.is_over(now):
            self._silent, self._queue_lengths = await asyncio.to_thread(self._count_queues, state[1])
            self._counted_at = state
            here = copy_totals(self.catalog.reader, "domain", domain=self.catalog.own_domain)
            if any(copies.missing for copies in here.values()):  # the count also reads those that others will send
                self._count_pause.begin(now, COUNT_PAUSE_FACTOR * (self.catalog.clock.monotonic() - began))
            if not self._queue_lengths:
                self.reasons.clear()
                self._passes.clear()

    def _count_queues(self, away: Set[str]) -> tuple[Set[str], dict[str, int]]:
        """(members that cannot send what they wrote, the length of each holder's queue). Not for event loops."""
        reader = self.catalog.reader
        silent = members_with_only_silent_nodes(reader).union(away, _old_holders_without_key(reader))
        return silent, holdings.count_lost_by_holder(self.catalog.writer, silent)

    async def _serve(self, holder: str, now: float) -> None:
        """Make a pass over a holder's queue when its pause is over. The pause ends early if the catalogue shows new
        losses or pages, or a sample of the earlier failures succeeds."""
        writer, began = self.catalog.writer, self.catalog.clock.monotonic()
        last, losses = self._passes.setdefault(holder, _Pass()), (self.losses.statements, self._queue_lengths[holder])
        if not last.pause.is_over(now, (losses, frozenset(self.present))):
            return
        last.pause.begin(now)
        if not last.rest.is_over(now, (losses, missing_pages.pages_wanted(self.catalog.reader))):
            await self._repair_batch(_Pass(), untried := last.samples.copy())
            last.samples.rotate(len(untried))
            if all(holdings.is_missing_here(writer, sample) for sample in last.samples):
                return
        current, lost = _Pass(last.rest, last.pause), holdings.versions_lost(writer, holder, self._silent)
        while portion := await asyncio.to_thread(deque, itertools.islice(lost, holdings.LOST_PER_QUERY)):
            while portion:
                await self._repair_batch(current, portion)
        self._passes[holder], ended = current, now + self.catalog.clock.monotonic() - began
        current.rest.begin(ended, min(LONGEST_REST_SECONDS, current.failures * REST_PER_FAILURE_SECONDS))

    async def _repair_batch(self, current: _Pass, versions: deque[Version]) -> None:
        """Take versions off `versions` and fetch them, for up to `BATCH_SECONDS`."""
        clock, earlier = self.catalog.clock, list(self.reasons)

        def due() -> Iterator[tuple[Version, int]]:
            began = clock.monotonic()
            while versions and clock.monotonic() - began < BATCH_SECONDS:
                version = versions.popleft()  # the list may be days old
                if version not in self._in_progress and holdings.is_missing_here(self.catalog.writer, version):
                    self._in_progress.add(version)
                    taken.callback(self._in_progress.remove, version)
                    yield version, self.catalog.reader.layout(*version).size_bytes

        def fetch(version: Version, needing: contextlib.AsyncExitStack) -> Awaitable[int]:
            return self.fetch(version, needing, current.sampled_holders.intersection(self.away))

        async with self._slots, contextlib.AsyncExitStack() as taken:
            whole = await fetch_and_hold(self.catalog, due(), fetch, partial(self._failed, current))
        # why a version failed is outdated once another has come from the same holders
        holders, fetched = self.catalog.reader.holders, [version for version in whole if whole[version]]
        working = {*holders(*fetched[-1])} - {self.catalog.own_domain} if earlier and fetched else None
        for version in earlier:
            if version in whole or (working and {*holders(*version)} == working):
                self.reasons.pop(version, None)

    def _failed(self, current: _Pass, version: Version, error: CollectiveError) -> None:
        reader, reason = self.catalog.reader, error.message
        if isinstance(error, Full):  # its message differs for each file
            reason = f"the storage of this home is full: {error.hint or error.message}"
        current.failures += 1
        if unsampled := {*(reader.holders(*version) or reader.partial_holders(*version))} - current.sampled_holders:
            current.sampled_holders |= unsampled
            current.samples.appendleft(version)  # the others may each wait for a timeout
        elif current.failures.bit_count() == 1:
            current.samples.append(version)
        if self.reasons.get(version) != reason and current.failures <= LOGGED_FAILURES:
            self.catalog.observer.warning("refetch.failed", version=version[1].hex(), reason=reason)
        self.reasons[version] = reason

    async def fetch(self, version: Version, needing: contextlib.AsyncExitStack, absent: Set[str] = frozenset()) -> int:
        """Fetch the chunks of a version that own nodes lack; its pages must be here. Returns the bytes fetched.

        The chunks are protected from deletion until `needing` closes; the caller acknowledges the copy before that.
        `absent`: members that would only cost a timeout. Raises: Unreachable, Full, others.
        """
        pages = stored_pages(self.catalog.reader, version)
        chunks = chunks_of_pages(pages)
        ids = [id_ for id_, _ in chunks]
        await needing.enter_async_context(self.guard.needing(ids))
        needing.enter_context(self.losses.watching(version))
        async with self._file_locks.setdefault(
            b"".join(ids[:1]), asyncio.Lock()
        ):  # duplicates of a file are fetched once
            if lacking := await self.losses.lacking(chunks):
                holders = self.remote.sources(version, self.remote.holders(version)) if absent else []
                if holders and absent >= set(holders):
                    raise Unreachable(f"waiting for {' or '.join(sorted(holders))}")
                await self._pull(version, lacking, pages)
        self.catalog.observer.info("refetch.whole", version=version[1].hex(), chunks=len(lacking))
        return sum(size for _, size in lacking)

    async def _pull(self, version: Version, lacking: Chunks, pages: list[bytes]) -> None:
        """Bring chunks from other homes to own nodes, filling one after the other. The simulation replaces this."""
        size_bytes = sum(size for _, size in lacking)

        async def store(id_: bytes, encrypted: memoryview) -> None:
            while len(nodes) > 1:
                with contextlib.suppress(Full, Misconfigured):  # a broken inode cannot be replaced
                    return await self._store(nodes[0], id_, encrypted)
                del nodes[0]
            return await self._store(nodes[0], id_, encrypted)

        nodes = await self._reserve(version, size_bytes)
        try:
            async for stored_bytes in self.remote.bring(version, pages, lacking, store):
                self._reserved_bytes -= stored_bytes
                size_bytes -= stored_bytes
        finally:
            self._reserved_bytes -= size_bytes

    async def _reserve(self, version: Version, size_bytes: int) -> list[NodeRecord]:
        """Reserve space, and return the nodes to write to. Otherwise concurrent files that each fit would fill the
        disk, and none be complete. It takes no lock: that would admit one file per turn of the event loop, and break up
        their batches. Raises: Full."""
        while True:
            others_bytes = self._reserved_bytes
            nodes = await self.nodes.all_for_writing(version[1], others_bytes + size_bytes)
            if self._reserved_bytes <= others_bytes:
                self._reserved_bytes += size_bytes
                return nodes

    async def _store(self, node: NodeRecord, id_: bytes, encrypted: memoryview) -> None:
        """Small chunks of concurrent fetches share a ticket, a call and the disk's syncs."""

        async def write(chunks: list[tuple[bytes, memoryview]]) -> None:
            # a ticket for a whole file would end too early on a thin line, or with any right that is withdrawn
            signed, _ = self.tickets.upload(self.catalog.own_domain, b"", sum(len(chunk) for _, chunk in chunks))
            await self.nodes.client.store_chunks(node, signed, dict(chunks))

        if len(encrypted) > SMALL_BYTES:
            return await write([(id_, encrypted)])
        return await self._writes.setdefault(id(node), Batcher(write)).submit((id_, encrypted))
