"""Finds the versions that this home has acknowledged but its nodes lack, and declares them lost.

A node reports its missing chunks as a state, not as events, so a coordinator that was away or restarted learns of them
too. A node does not know what was on a disk that was replaced. So after the start of the coordinator or a node, and
once a day, all acknowledged versions are compared with one listing of the nodes, provided all nodes answer. Until then
`unchecked` counts the versions that are still unverified.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Collection, Iterator, Set
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any

from collective.catalog import Catalog, holdings
from collective.catalog.queries.copy_totals import copy_totals
from collective.catalog.queries.reader import Reader
from collective.catalog.recovery import missing_pages
from collective.catalog.retention.conditions import chains
from collective.catalog.retention.surplus_copies import Version
from collective.chunks.index import ChunkIndex
from collective.core.address import FederatedAddress
from collective.core.backoff import Backoff
from collective.core.batching import Batcher
from collective.core.errors import Corrupt, NotFound, Refused
from collective.transfer.nodes.absent_nodes import absent_nodes
from collective.transfer.nodes.chunk_lists import Chunks, chunks_of_pages, distinct, list_chunks, unlisted_chunks
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.record import NodeRecord
from collective.wire import feed_pb2

COMPARED_AT_ONCE = 256
COMPARE_SECONDS = 86_400.0
LOSSES_SECONDS = 60.0  # between two looks at the same missing chunks
COMPARE_SLICE_SECONDS = 1.0  # then broken chunks have their turn


@dataclass
class _Comparison:
    """The progress of comparing the acknowledged versions with the nodes. It is replaced when its results are void."""

    chains: Set[tuple[Any, ...]] = frozenset()  # the epochs that it covers: a new one may bring back what was given up
    due_at: float = 0.0  # of its next round, in monotonic seconds
    after: Version = (b"", b"")  # how far the round has come
    listing: ChunkIndex | None = None  # of all nodes, during a round
    checked: Counter[bytes] = field(default_factory=Counter)  # placed versions that were compared, by DataStore
    is_complete: bool = False  # a round came to its end
    pages_wanted: int = 0
    """Open requests for pages when the first version could not be compared because it lacked them; else 0."""


@dataclass
class LossDetector:
    """Follows the chunks that nodes report as missing, and compares their listings with the catalogue."""

    catalog: Catalog
    nodes: NodeDirectory
    statements: int = 0  # how often this has stated losses
    _reported: Counter[Version] = field(default_factory=Counter)  # counted, so that a report during a check outlasts it
    _affected: dict[bytes, set[Version]] = field(default_factory=dict)  # missing chunk -> versions that list it
    _repaired: dict[FederatedAddress, set[bytes]] = field(default_factory=dict)  # missing there, and on another node
    _losses_pause: Backoff = field(default_factory=lambda: Backoff(LOSSES_SECONDS))
    _comparison: _Comparison = field(default_factory=_Comparison)

    def __post_init__(self) -> None:
        self._lookups = Batcher[Chunks, dict[bytes, NodeRecord]](
            lambda lists: self.nodes.holding_in_reach(b"", distinct(chunk for chunks in lists for chunk in chunks))
        )

    async def tick(self, now: float) -> None:
        """One round, `now` in monotonic seconds. Raises: Unreachable."""
        if self.catalog.writer.own_feed_is_unverified():
            return  # nothing can be stated now
        missing = [node.missing for node in self.nodes.all()]
        losses = missing, any(missing) and self.catalog.reader.change_counter()
        if self._losses_pause.is_over(now, losses) or (self._reported and self._all_nodes_answer()):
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

    def check_soon(self, version: Version) -> None:
        """Check a version whose chunks were not found; the last comparison skipped it if it was still queued."""
        self._reported[version] += 1

    @contextlib.contextmanager
    def watching(self, version: Version) -> Iterator[None]:
        """Wraps the fetch and acknowledgement of a version, and checks it afterwards if a new comparison began
        meanwhile: that skips the version, although its first chunks may have been lost with a disk."""
        before = self._comparison
        try:
            yield
        finally:
            if self._comparison is not before:
                self.check_soon(version)

    def compare_soon(self) -> None:
        """Compare from the beginning again, as when a node has restarted or is gone for good."""
        self._comparison = _Comparison(chains(self.catalog.writer))

    def has_compared(self) -> bool:
        """Whether the acknowledged versions were compared with the nodes since the start and since the last epoch.
        Until then a home on a new disk counts as a holder of all that it ever wrote. False while a node is away: its
        disk may have died since."""
        return self._was_compared() and self._all_nodes_answer()

    def _was_compared(self) -> bool:
        last = self._comparison
        return last.is_complete and not last.pages_wanted and last.chains == chains(self.catalog.writer)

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
        for node in self.nodes.all():  # a node keeps reporting chunks that were repaired onto another one
            self._repaired.setdefault(node.address, set()).intersection_update(node.missing)
            missing |= node.missing - self._repaired[node.address]
        self._affected = {id_: versions for id_, versions in self._affected.items() if id_ in missing}
        if unknown := missing - self._affected.keys():
            self._affected |= await asyncio.to_thread(holdings.versions_with_chunks, self.catalog.writer, unknown)
        suspects: set[Version] = set().union(*self._affected.values())
        reported = Counter(self._reported if self._reported and self._all_nodes_answer() else ())
        held = (one for one in {*suspects, *reported} if self.catalog.own_domain in self.catalog.reader.holders(*one))
        lost = []
        for version in await asyncio.to_thread(sorted, held) if suspects or reported else ():
            with contextlib.suppress(Corrupt, NotFound):  # its pages are missing: the comparison asks for them
                chunks = chunks_of_pages(stored_pages(self.catalog.reader, version))
                lost += [version] if await self.lacking(chunks) else []
        await self._lose(lost, chunks=len(missing))
        self._reported -= reported
        is_missing = partial(holdings.is_missing_here, self.catalog.writer)
        waiting = await asyncio.to_thread(set, filter(is_missing, suspects)) if suspects else set()
        self.nodes.unrepaired = {id_ for id_, versions in self._affected.items() if versions & waiting}

    async def _compare_some(self, current: _Comparison, now: float) -> None:
        """Compare the next batch of acknowledged versions with the nodes, and declare the incomplete ones lost."""
        reader, writer = self.catalog.reader, self.catalog.writer
        if current.listing is None:
            try:
                current.listing = await list_chunks(self.nodes, self.nodes.all())
            except Refused:  # a node of an earlier release lists nothing, so it is asked for each chunk
                current.listing = ChunkIndex()
        versions = await asyncio.to_thread(holdings.versions_stated_here, writer, current.after, COMPARED_AT_ONCE)
        found = await asyncio.to_thread(lambda: [*committed_layouts(reader, versions)])
        layouts = {version: layout for version, layout, _ in found}
        pages_wanted = missing_pages.pages_wanted(reader) or 1  # or what the request below makes it
        absent, without_list = await asyncio.to_thread(unlisted_chunks, reader, layouts, current.listing)
        # asked again: they may have arrived after the listing
        wanted = distinct(chunk for chunks in absent.values() for chunk in chunks)
        there = await self.nodes.holding(b"", wanted) if wanted else {}
        lost = [version for version, chunks in absent.items() if any(id_ not in there for id_, _ in chunks)]
        # pages are missing if a later epoch undid a release; at the end, the lost versions are checked for theirs too
        wants_lists = without_list or (not versions and await asyncio.to_thread(self._lost_one_has_no_list))
        if wants_lists and not missing_pages.pages_wanted(reader):
            await self.catalog.change(missing_pages.want_pages)
        await self._lose(lost)
        if without_list and not current.pages_wanted:
            current.pages_wanted = pages_wanted
        whole = set(versions) - without_list - set(lost)
        current.checked.update(version[0] for version, _, is_placed in found if is_placed and version in whole)
        current.after = versions[-1] if versions else (b"", b"")
        if not versions:
            current.due_at, current.listing, current.is_complete = now + COMPARE_SECONDS, None, True

    def _lost_one_has_no_list(self) -> bool:
        lost = holdings.versions_lost(self.catalog.writer)
        while versions := list(islice(lost, COMPARED_AT_ONCE)):
            names = {name for _, layout, _ in committed_layouts(self.catalog.reader, versions) for name in layout.pages}
            if names - self.catalog.reader.pages(list(names)).keys():
                return True
        return False

    async def lacking(self, chunks: Chunks) -> list[tuple[bytes, int]]:
        """The chunks that no node in reach has. Notes those that were repaired."""
        there = await self._lookups.submit(chunks)
        for node in self.nodes.all():
            elsewhere = (id_ for id_, _ in chunks if id_ in node.missing and there.get(id_, node) is not node)
            self._repaired.setdefault(node.address, set()).update(elsewhere)
        return [chunk for chunk in chunks if chunk[0] not in there]

    def _follow_chains(self) -> None:
        """Restart the comparison when a feed was rolled back, or when missing pages, this home's own acknowledgements
        or a DataStore with versions have arrived. A new member or an empty DataStore adds nothing to compare."""
        current, epochs = self._comparison, chains(self.catalog.writer)
        if current.pages_wanted and current.pages_wanted != missing_pages.pages_wanted(self.catalog.reader):
            self.compare_soon()
        elif changed := {feed_id for _, feed_id, *_ in epochs ^ current.chains}:
            known = {feed_id for _, feed_id, *_ in current.chains}
            with contextlib.suppress(NotFound):  # not admitted yet
                known.add(self.catalog.writer.own_member_feed())
            if changed & known or any(holdings.has_versions(self.catalog.writer, one) for one in changed):
                self.compare_soon()
            else:
                current.chains = epochs

    async def _lose(self, versions: list[Version], **logged: int) -> None:
        if versions:
            await self.catalog.change(holdings.lose, versions)
            self.catalog.observer.error("refetch.lost", versions=len(versions), **logged)
            self.statements += 1


def committed_layouts(reader: Reader, versions: Collection[Version]) -> Iterator[tuple[Version, feed_pb2.Layout, bool]]:
    """Each with whether it is placed here; one query for each DataStore."""
    for store_id in sorted({store_id for store_id, _ in versions}):
        ids = [id_ for store, id_ in versions if store == store_id]
        for id_, (layout, is_placed) in reader.committed_layouts(store_id, ids, reader.own_domain).items():
            yield (store_id, id_), layout, is_placed


def stored_pages(reader: Reader, version: Version) -> list[bytes]:
    """The pages of a version. Raises: Corrupt if the database lacks one."""
    pages = [reader.page(name) for name in reader.layout(*version).pages]
    if None in pages:
        raise Corrupt("a page of a version held here is missing from the database")
    return [page for page in pages if page is not None]
