"""Repairs broken chunks: the copy is no longer counted, and is restored from another holder.

    node sets a chunk aside --status--> versions that list it are stated as exceptions ("not whole here")
        placed here: the home that sent them offers them again (*repair*), what is there is not sent twice
        written here: pulled from a member that holds them, chunk by chunk, encrypted, then stated as whole again

A node reports a state, not an event: a coordinator that was away or restarted learns it all the same. A node does not
know what was on a disk that was replaced. So after the start of the coordinator or a node, and once a day, everything
that this home states to hold is compared with one listing of its nodes, while all of them answer. Until that is done
`unchecked` says how much counts as held on its word alone.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, Set
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakValueDictionary

from collective.catalog import Catalog, holdings
from collective.catalog.queries.copy_totals import copy_totals
from collective.catalog.recovery import missing_pages
from collective.catalog.retention.conditions import chains
from collective.catalog.retention.surplus_copies import Version
from collective.chunks.index import ChunkIndex
from collective.core.address import FederatedAddress
from collective.core.backoff import Backoff
from collective.core.bounded_map import BoundedMap
from collective.core.errors import CollectiveError, Corrupt, Full, Misconfigured, NotFound, Refused
from collective.transfer.content.fetch_window import fetch_each
from collective.transfer.nodes.absent_nodes import absent_nodes, members_with_only_silent_nodes
from collective.transfer.nodes.chunk_guard import ChunkGuard
from collective.transfer.nodes.chunk_lists import Chunks, chunks_of_pages, distinct, list_chunks, unlisted_chunks
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.ticket_issuer import TicketIssuer
from collective.transfer.replicas.forwarding import Elsewhere
from collective.wire import feed_pb2

COMPARED_AT_ONCE = 256
COMPARE_SECONDS = 86_400.0
TOGETHER_SECONDS = 2.0  # the files fetched within it share a journal entry
LOSSES_SECONDS = 60.0  # between two looks at the same missing chunks
COMPARE_SLICE_SECONDS = 1.0  # then broken chunks have their turn
REST_PER_FAILURE_SECONDS, LONGEST_REST_SECONDS = 0.2, 6 * 3600.0  # between two passes; a failure costs 1 to 2 ms
COUNT_PAUSE_FACTOR = 50  # the lost versions are counted again after so many times as long as that took, at least
LOGGED_FAILURES, KEPT_FAILURES = 10, 256  # of a pass


@dataclass
class _Pass:
    """One attempt at each lost version. The more of them fail, the later the next pass begins, unless a sample of the
    failures succeeds before: a home may wait for weeks with a whole library lost."""

    waiting: deque[Version] = field(default_factory=deque)
    is_listed: bool = False  # no version follows those that wait
    failures: int = 0
    samples: list[Version] = field(default_factory=list)  # each holder's first failure; the 1st, 2nd, 4th … of all
    sampled_holders: set[str] = field(default_factory=set)

    def note_failure(self, version: Version, holders: list[str]) -> None:
        self.failures += 1
        if not self.sampled_holders.issuperset(holders):
            self.sampled_holders.update(holders)
            self.samples.insert(0, version)  # the others may each wait for a timeout
        elif self.failures.bit_count() == 1:
            self.samples.append(version)


@dataclass
class _Comparison:
    """Compares what this home says it holds with its nodes. A new one replaces it when its results are void."""

    chains: Set[tuple[Any, ...]] = frozenset()  # the epochs that it covers: a new one may bring back what was given up
    due_at: float = 0.0  # of its next round, in monotonic seconds
    after: Version = (b"", b"")  # how far the round has come
    listing: ChunkIndex | None = None  # of all nodes, during a round
    checked: Counter[bytes] = field(default_factory=Counter)  # placed versions that were compared, by DataStore
    is_complete: bool = False  # a round came to its end
    lacked_lists: bool = False  # of versions that counted as whole for want of them


@dataclass
class ChunkRepair:
    """Looks after what own nodes lost. Nothing here deletes anything."""

    catalog: Catalog
    nodes: NodeDirectory
    tickets: TicketIssuer
    elsewhere: Elsewhere
    guard: ChunkGuard = field(default_factory=ChunkGuard)
    present: Set[str] = frozenset()  # members that answer now
    away: Set[str] = frozenset()  # members known not to answer
    reasons: dict[Version, str] = field(default_factory=lambda: BoundedMap(KEPT_FAILURES))  # why each failed last
    received_bytes: int = 0  # by `fetch`
    _turns: WeakValueDictionary[bytes, asyncio.Lock] = field(default_factory=WeakValueDictionary)  # by first chunk
    _reported: set[Version] = field(default_factory=set)  # by `check_soon`
    _affected: dict[bytes, set[Version]] = field(default_factory=dict)  # missing chunk -> versions that list it
    _repaired: dict[FederatedAddress, set[bytes]] = field(default_factory=dict)  # missing there, and on another node
    _losses_pause: Backoff = field(default_factory=lambda: Backoff(LOSSES_SECONDS))
    _losses: int = 0  # how often this has stated some
    _pass: _Pass = field(default_factory=lambda: _Pass(is_listed=True))
    _rest: Backoff = field(default_factory=Backoff)  # between two passes
    _pause: Backoff = field(default_factory=lambda: Backoff(1.0, 60.0))  # between two attempts at the same version
    _samples: deque[Version] = field(default_factory=deque)  # that are due
    _none_lost_at: object = None  # the catalogue's change counter, and who was away
    _comparison: _Comparison = field(default_factory=_Comparison)

    async def tick(self, now: float) -> None:
        """One round, `now` in monotonic seconds. Raises: Unreachable while a node that may have it does not answer."""
        if self.catalog.writer.own_feed_is_unverified():
            return  # nothing can be stated now
        missing = [node.missing for node in self.nodes.all()]
        losses = missing, any(missing) and self.catalog.reader.change_counter()
        if self._losses_pause.is_over(now, losses) or self._reported:
            await self._state_losses()
            self._losses_pause.begin(now)
        self._follow_chains()
        for node in self.nodes.all():
            if node.status is None and not self._comparison.is_complete:
                node.is_empty = False  # it holds up the comparison, so the member record has to mark it as silent
        began = self.catalog.clock.monotonic()
        while now >= self._comparison.due_at and self._all_nodes_answer():
            await self._compare_some(self._comparison, now)
            if self.catalog.clock.monotonic() - began >= COMPARE_SLICE_SECONDS:
                break
        await self._repair_some(now)

    def _follow_chains(self) -> None:
        """Begin the comparison anew when a feed was set back, or when missing pages, this home's own statements or a
        DataStore with versions have arrived. A new member or an empty DataStore adds nothing to compare."""
        current, epochs = self._comparison, chains(self.catalog.writer)
        if current.lacked_lists and not missing_pages.pages_wanted(self.catalog.reader):
            self.compare_soon()
        elif changed := {feed_id for _, feed_id, *_ in epochs ^ current.chains}:
            known = {feed_id for _, feed_id, *_ in current.chains}
            with contextlib.suppress(NotFound):  # not admitted yet
                known.add(self.catalog.writer.own_member_feed())
            if changed & known or any(holdings.has_versions(self.catalog.writer, one) for one in changed):
                self.compare_soon()
            else:
                current.chains = epochs

    async def _repair_some(self, now: float) -> None:
        """Go on in the pass over the lost versions; after it, retry its samples until the next pass is due."""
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
            current.waiting.extend(lost)
            current.is_listed = len(lost) < holdings.LOST_PER_QUERY
            if not lost and not current.failures:
                self._none_lost_at = state
                self.reasons.clear()
        await self._make_some_whole(current)
        self._rest.begin(now, min(LONGEST_REST_SECONDS, current.failures * REST_PER_FAILURE_SECONDS))

    async def _is_pass_due(self, now: float) -> bool:
        """Whether the rest is over, or its cause may be: the catalogue shows that, or a sample succeeds."""
        if not self._pass.failures:
            self._pause.reset()
        if self._pause.is_over(now, (self._losses, frozenset(self.present))) or not self._pass.failures:
            began = self.catalog.clock.monotonic()
            # counted there, since adoption, page recovery and placement add to what is lost too
            held_by_others, *_ = await asyncio.to_thread(holdings.count_lost, self.catalog.writer, 0)
            self._pause.begin(now, COUNT_PAUSE_FACTOR * (self.catalog.clock.monotonic() - began))
            if self._rest.is_over(now, (self._losses, held_by_others, missing_pages.pages_wanted(self.catalog.reader))):
                return True
            self._samples = self._samples or deque(self._pass.samples)
        return await self._make_some_whole(_Pass(self._samples))

    async def _make_some_whole(self, current: _Pass) -> bool:
        """Fetch versions for a moment; whether any is whole now. They are stated together: a home that lost a disk
        with a hundred thousand photos would else write as many entries."""
        clock, whole = self.catalog.clock, dict[bytes, list[bytes]]()  # by DataStore
        began, needing = clock.monotonic(), contextlib.AsyncExitStack()

        def due() -> Iterator[tuple[Version, int]]:
            while current.waiting and clock.monotonic() - began < TOGETHER_SECONDS:
                version = current.waiting.popleft()
                if holdings.is_missing_here(self.catalog.writer, version):  # the list may be days old
                    yield version, self.catalog.reader.layout(*version).size_bytes

        async def fetch(version: Version) -> None:
            try:
                await self.fetch(version, needing)
                whole.setdefault(version[0], []).append(version[1])
                self.reasons.pop(version, None)
            except CollectiveError as error:
                self._failed(current, version, error.message)

        async with needing:
            await fetch_each(due(), fetch, lambda: self.received_bytes, clock)
            for store_id, version_ids in whole.items():
                await self.catalog.change(holdings.hold, store_id, version_ids)
        return bool(whole)

    def _failed(self, current: _Pass, version: Version, reason: str) -> None:
        reader = self.catalog.reader
        current.note_failure(version, reader.holders(*version) or reader.partial_holders(*version))
        if self.reasons.get(version) != reason and current.failures <= LOGGED_FAILURES:
            self.catalog.observer.warning("refetch.failed", version=version[1].hex(), reason=reason)
        self.reasons[version] = reason

    async def _lose(self, versions: list[Version], **logged: int) -> None:
        if versions:
            await self.catalog.change(holdings.lose, versions)
            self.catalog.observer.error("refetch.lost", versions=len(versions), **logged)
            self._losses += 1

    def check_soon(self, version: Version) -> None:
        """Chunks of it were not found. The last comparison has missed that if its change was still queued."""
        self._reported.add(version)

    def compare_soon(self) -> None:
        """Compare from the beginning again, as when a node has restarted or is gone for good."""
        self._comparison = _Comparison(chains(self.catalog.writer))

    def has_compared(self) -> bool:
        """Whether what this home says it holds was compared with its nodes, since the start and since the last epoch:
        until then a home on a new disk counts as a holder of all that it ever wrote. False while a node is away: its
        disk may have died since."""
        return self._was_compared() and self._all_nodes_answer()

    def _was_compared(self) -> bool:
        last = self._comparison
        return last.is_complete and not last.lacked_lists and last.chains == chains(self.catalog.writer)

    def unchecked(self) -> dict[bytes, int]:
        """DataStore -> how many versions count as held here and were not compared yet; {} once all were."""
        if self._was_compared():
            return {}
        held = copy_totals(self.catalog.reader, "feed_id", domain=self.catalog.own_domain)
        left = {store: copies.held - self._comparison.checked[store] for store, copies in held.items()}
        return {store: count for store, count in left.items() if count > 0}

    def _all_nodes_answer(self) -> bool:
        """Whether all nodes of this home answer, so that a chunk that none of them has is lost."""
        nodes = self.nodes.all()
        return all(node.status for node in nodes) and not absent_nodes(self.catalog.reader, nodes)

    async def _state_losses(self) -> None:
        missing: set[bytes] = set()
        for node in self.nodes.all():  # it reports for ever what another has again
            self._repaired.setdefault(node.address, set()).intersection_update(node.missing)
            missing |= node.missing - self._repaired[node.address]
        self._affected = {id_: versions for id_, versions in self._affected.items() if id_ in missing}
        if unknown := missing - self._affected.keys():
            self._affected |= await asyncio.to_thread(holdings.versions_with_chunks, self.catalog.writer, unknown)
        suspects: set[Version] = set().union(*self._affected.values())
        reported, self._reported = self._reported, set()
        if reported and self._all_nodes_answer():
            suspects |= reported
        held = await asyncio.to_thread(self._held_among, suspects) if suspects else []
        await self._lose([version for version in held if await self._lacking(version)], chunks=len(missing))
        waiting = await asyncio.to_thread(holdings.all_lost_here, self.catalog.writer) if suspects else set()
        self.nodes.unrepaired = {id_ for id_, versions in self._affected.items() if versions & waiting}

    def _held_among(self, versions: Iterable[Version]) -> list[Version]:
        return sorted(one for one in versions if self.catalog.own_domain in self.catalog.reader.holders(*one))

    async def _compare_some(self, current: _Comparison, now: float) -> None:
        """A portion of what this home says it holds; what is not on its nodes is stated as lost."""
        reader, writer = self.catalog.reader, self.catalog.writer
        if current.listing is None:
            try:
                current.listing = await list_chunks(self.nodes, self.nodes.all())
            except Refused:  # a node of an earlier release lists nothing, so it is asked for each chunk
                current.listing = ChunkIndex()
        versions = await asyncio.to_thread(holdings.versions_stated_here, writer, current.after, COMPARED_AT_ONCE)
        found = await asyncio.to_thread(lambda: [*self._layouts(versions)])
        layouts = {version: layout for version, layout, _ in found}
        absent, without_list = await asyncio.to_thread(unlisted_chunks, reader, layouts, current.listing)
        # asked again: they may have arrived after the listing
        wanted = distinct(chunk for chunks in absent.values() for chunk in chunks)
        there = await self.nodes.holding(b"", wanted) if wanted else {}
        lost = [version for version, chunks in absent.items() if any(id_ not in there for id_, _ in chunks)]
        # released once, and a later epoch took that back; or, looked at when all others were, lost and not had back yet
        wants_lists = without_list or (not versions and await asyncio.to_thread(self._lost_one_has_no_list))
        if wants_lists and not missing_pages.pages_wanted(reader):
            await self.catalog.change(missing_pages.want_pages)
        await self._lose(lost)
        current.lacked_lists |= bool(without_list)
        whole = set(versions) - without_list - set(lost)
        current.checked.update(version[0] for version, _, is_placed in found if is_placed and version in whole)
        current.after = versions[-1] if versions else (b"", b"")
        if not versions:
            current.due_at, current.listing, current.is_complete = now + COMPARE_SECONDS, None, True

    def _layouts(self, versions: Collection[Version]) -> Iterator[tuple[Version, feed_pb2.Layout, bool]]:
        """Each with whether it is placed here; one query for each DataStore."""
        reader = self.catalog.reader
        for store_id in sorted({store_id for store_id, _ in versions}):
            ids = [id_ for store, id_ in versions if store == store_id]
            for id_, (layout, is_placed) in reader.committed_layouts(store_id, ids, reader.own_domain).items():
                yield (store_id, id_), layout, is_placed

    def _lost_one_has_no_list(self) -> bool:
        layouts = (self.catalog.reader.layout(*version) for version in holdings.versions_lost(self.catalog.writer))
        return any(self.catalog.reader.page(name) is None for layout in layouts for name in layout.pages)

    async def _lacking(self, version: Version) -> list[tuple[bytes, int]]:
        """(id, encrypted size) of the version's chunks that no node in reach has. Notes those that were repaired."""
        chunks = chunks_of_pages(self._pages(version))
        there = await self.nodes.holding_in_reach(version[0], chunks)
        for node in self.nodes.all():
            elsewhere = (id_ for id_, holder in there.items() if id_ in node.missing and holder is not node)
            self._repaired.setdefault(node.address, set()).update(elsewhere)
        return [chunk for chunk in chunks if chunk[0] not in there]

    async def fetch(self, version: Version, needing: contextlib.AsyncExitStack) -> None:
        """Fetch the chunks of a version that own nodes lack; its pages are here. None of it is deleted while `needing`
        is open, in which the caller states the copy. Raises: Unreachable, Full and others."""
        pages = self._pages(version)
        ids = [id_ for id_, _ in chunks_of_pages(pages)]
        await needing.enter_async_context(self.guard.needing(ids))
        async with self._turns.setdefault(b"".join(ids[:1]), asyncio.Lock()):  # duplicates of a file are fetched once
            if lacking := await self._lacking(version):
                await self._pull(version, lacking, pages)
                self.received_bytes += sum(size for _, size in lacking)
        self.catalog.observer.info("refetch.whole", version=version[1].hex(), chunks=len(lacking))

    async def _pull(self, version: Version, lacking: Chunks, pages: list[bytes]) -> None:
        """Bring chunks from other homes to own nodes, filling one after the other. The simulation has its own way."""
        size_bytes = sum(size for _, size in lacking)
        nodes = await self.nodes.all_for_writing(version[1], size_bytes)
        signed, _ = self.tickets.upload(self.catalog.own_domain, version[0], size_bytes)

        async def store(id_: bytes, encrypted: memoryview) -> None:
            while len(nodes) > 1:
                with contextlib.suppress(Full, Misconfigured):  # a broken inode cannot be replaced
                    return await self.nodes.client.store_chunk(nodes[0], signed, id_, encrypted)
                del nodes[0]
            return await self.nodes.client.store_chunk(nodes[0], signed, id_, encrypted)

        async for _ in self.elsewhere.bring(version, pages, lacking, store):
            pass

    def _pages(self, version: Version) -> list[bytes]:
        pages = [self.catalog.reader.page(name) for name in self.catalog.reader.layout(*version).pages]
        if None in pages:
            raise Corrupt("a page of a version held here is missing from the database")
        return [page for page in pages if page is not None]
