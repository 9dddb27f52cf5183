"""Encrypted chunks that none of this home's nodes has: read from the homes that hold them, one of a file at a time.
A large chunk is striped over its idle holders in proportion to their speeds, which measures them without probes.
A chunk that is whole nowhere is put together from the intact segments of the broken copies, this home's included.

`ChunkRepair` stores them on an own node. `ReplicaSender` forwards them to another assigned home when this home gave up
its own copy (`--overflow`), has no space for one, or has no storage at all. It also relays chunks from an own node that
cannot reach that home.
"""

import asyncio
import math
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence, Set
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate
from typing import NamedTuple

from collective.catalog import Catalog
from collective.catalog.holdings import is_missing_here
from collective.catalog.retention.surplus_copies import Version
from collective.chunks import chunk_id, hash_segments
from collective.core.address import FederatedAddress
from collective.core.bounded_map import BoundedMap
from collective.core.errors import CollectiveError, Corrupt, NotFound, Unreachable
from collective.core.layout import ENCRYPTED_SEGMENT_BYTES, MAX_ENCRYPTED_CHUNK_BYTES, ids_in_page
from collective.core.sizes import MIB, by_size
from collective.core.tasks import end_all, run_all
from collective.net.data.connection import DataConnection
from collective.net.data.responses import DataHandler
from collective.transfer.content.fetch_window import MOST_FILES
from collective.transfer.content.holder import Holder, salvage_segment
from collective.transfer.content.node_client import NodeClient, UploadPlan
from collective.transfer.content.small_chunks import bundles
from collective.transfer.content.ticket_client import RpcTicketProvider
from collective.transfer.nodes.chunk_lists import distinct
from collective.transfer.nodes.uplink import Uplink
from collective.transfer.peers.connection_pool import ConnectionPool
from collective.transfer.peers.dialing import Dial
from collective.wire import control_pb2, lane_pb2

FIRST_SEGMENTS = 4  # of the first read: within its timeout at a quarter of a megabit per second
READ_SECONDS = 2.0  # that each further read is to take: a fifth of its timeout
LEAST_GROUP_BYTES = FIRST_SEGMENTS * ENCRYPTED_SEGMENT_BYTES  # of small files that are forwarded together
MOST_GROWTH = 8  # from one read to the next: a short one may pass in a burst
HOLDERS_AT_ONCE = 4  # leaves a film that is watched meanwhile a fifth of the downlink
LARGE_BYTES = MIB  # from here on a chunk shows the rate of a line, and is striped
FAST_SPEED = 12_500_000  # bytes per second; no other holder is tried beside a faster line
LAST_RESORT, FAILED = 1e-3, 1e-6  # as speeds: of a holder that is away or has only a part; of one that failed
SPEED_KEPT_SECONDS = 120.0  # then a holder that was slow or failed is asked again, which may cost a timeout
GAPS_KEPT = 16_384  # chunks that could not be salvaged: 3 MB


class _NoHolder(Unreachable):
    """No holder returned the chunk."""


class Forwarded(NamedTuple):
    """Chunks (id, encrypted size) of a version that are sent on, and its public pages."""

    version: Version
    pages: Sequence[bytes]
    chunks: Sequence[tuple[bytes, int]]

    def size_bytes(self) -> int:
        return sum(size for _, size in self.chunks)


class _Throughput(NamedTuple):
    """Of a holder, as measured by its last read."""

    speed: float  # in bytes per second
    segments: int = FIRST_SEGMENTS  # of the next read, at most
    valid_until: float = 0.0  # in monotonic seconds


@dataclass
class _Chunk:
    """A chunk that is being read."""

    place: tuple[bytes, int, bytes]  # its id, and the index and content of the page that lists it
    encrypted: memoryview
    failures: dict[Holder, CollectiveError] = field(default_factory=dict)

    @property
    def size_class(self) -> int:
        """A small chunk's speed depends on the round trip, so only sizes within a factor of four are compared."""
        return (min(len(self.encrypted), LARGE_BYTES).bit_length() + 1) // 2


@dataclass
class RemoteCopies:
    """Reads chunks from other homes, and forwards them."""

    catalog: Catalog
    provider: RpcTicketProvider
    connections: ConnectionPool
    dial: Dial
    present: Set[str] = frozenset()  # members that answer now
    away: Set[str] = frozenset()  # members known not to answer
    uplink: Uplink = field(default_factory=Uplink)
    _throughputs: dict[tuple[str, int], _Throughput] = field(default_factory=dict)  # by member and size class
    _reading: Counter[str] = field(default_factory=Counter)  # by member: reads under way
    _gaps: dict[bytes, int] = field(default_factory=lambda: BoundedMap(GAPS_KEPT))  # chunk -> segment found nowhere

    def holders(self, version: Version) -> list[str]:
        """Other members that hold a version."""
        return self._others(self.catalog.reader.holders(*version))

    def sources(self, version: Version, holders: list[str]) -> list[str]:
        """Its `holders`, and the other members that may have some of it."""
        return self._others(holders + self.catalog.reader.partial_holders(*version))

    def _others(self, domains: list[str]) -> list[str]:
        """Absent members last: one would cost each file a timeout."""
        others = (domain for domain in domains if domain != self.catalog.own_domain)
        return sorted(others, key=lambda domain: domain not in self.present)

    async def bring(
        self,
        version: Version,
        pages: Sequence[bytes],
        chunks: Sequence[tuple[bytes, int]],
        store: Callable[[bytes, memoryview], Awaitable[object]],
    ) -> AsyncIterator[int]:
        """Hand (id, encrypted bytes) of each of these chunks to `store`, by the version's public pages; yields each
        size. Raises: Unreachable with each holder's reason, what `store` raises."""
        whole, clock = self.holders(version), self.catalog.clock
        domains = self.sources(version, whole)
        holders = [Holder(domain, *version, self.provider, self.connections, clock) for domain in domains]
        page_of = {id_: index for index, page in enumerate(pages) for id_ in ids_in_page(page)}
        buffer = memoryview(bytearray(min(max((size for _, size in chunks), default=0), MAX_ENCRYPTED_CHUNK_BYTES)))
        may_stripe = True  # until a chunk is corrupt: only a read from one holder shows whose copy is bad
        for id_, size in chunks:
            chunk = _Chunk((id_, page_of[id_], pages[page_of[id_]]), buffer[:size])
            while senders := await self._fill(chunk, holders, whole, striped=may_stripe and size >= LARGE_BYTES):
                try:
                    await store(id_, chunk.encrypted)
                    break
                except Corrupt as error:
                    may_stripe = False
                    if len(senders) == 1:
                        self._failed(senders[0], chunk, error)
                    for holder in senders:
                        with suppress(CollectiveError):
                            await holder.check(*chunk.place)
            else:
                await self._salvage(version, chunk)
                await store(id_, chunk.encrypted)
            yield size

    async def _salvage(self, version: Version, chunk: _Chunk) -> None:
        """Fill a chunk segment by segment. The one that was missing last time comes first, so that the retries of a
        chunk that is lost for good transfer nothing. Raises: _NoHolder."""
        id_, own = chunk.place[0], self.catalog.own_domain
        reasons = "; ".join(f"{one.domain}: {error.message}" for one, error in chunk.failures.items())
        here = Holder(own, *version, self.provider, self.connections, self.catalog.clock)
        failures, gap = {here: NotFound("set aside"), **chunk.failures}, self._gaps.get(id_)
        segments = range(math.ceil(len(chunk.encrypted) / ENCRYPTED_SEGMENT_BYTES))
        for segment in sorted(segments, key=lambda one: one != gap):
            if (found := await salvage_segment(failures, chunk.place, segment)) is None:
                self._gaps[id_] = segment
                raise _NoHolder(f"a lost chunk is nowhere to be had: {reasons or 'no other copy'}")
            chunk.encrypted[segment * ENCRYPTED_SEGMENT_BYTES :][:ENCRYPTED_SEGMENT_BYTES] = found[2]

    async def _fill(self, chunk: _Chunk, holders: list[Holder], whole: list[str], *, striped: bool) -> list[Holder]:
        """Read a chunk, starting over after a failure. Returns the holders that sent it; [] when all have failed."""
        first, total, senders = 0, math.ceil(len(chunk.encrypted) / ENCRYPTED_SEGMENT_BYTES), list[Holder]()
        while first < total and (able := [one for one in holders if one not in chunk.failures]):
            rates = {one: self._available(one.domain, chunk, whole) for one in (able if striped else senders or able)}
            stripes = self._stripes(rates, total - first, HOLDERS_AT_ONCE if striped else 1)
            *starts, first = accumulate(stripes.values(), initial=first)
            self._reading.update(one.domain for one in stripes)
            try:
                await run_all(map(partial(self._read, chunk), stripes, starts, stripes.values(), strict=True))
            finally:
                self._reading.subtract(one.domain for one in stripes)
            senders += [one for one in stripes if one not in senders]
            if chunk.failures.keys() & senders:
                first, senders = 0, []
        return senders

    def _stripes(self, rates: dict[Holder, _Throughput], left: int, most_holders: int) -> Counter[Holder]:
        """Divide the next segments among holders: each segment goes to the holder that would deliver it first."""
        best, *others = sorted(rates, key=lambda one: -rates[one].speed)
        busy = {*+self._reading, best.domain}
        idle = [one for one in others if rates[one].speed > LAST_RESORT and one.domain in self.present - busy]
        chosen = [best, *idle[: max(0, most_holders - len(busy))]] if rates[best].speed <= FAST_SPEED else [best]
        arrivals = [((n + 1) / rates[one].speed, one) for one in chosen for n in range(min(left, rates[one].segments))]
        count = math.ceil(left / math.ceil(left / len(arrivals)))  # a short last read would measure the round trip
        return Counter(one for _, one in sorted(arrivals, key=lambda arrival: arrival[0])[:count])

    def _available(self, domain: str, chunk: _Chunk, whole: list[str]) -> _Throughput:
        """The share of a holder's throughput that one more read would get."""
        measured, sharing = self._throughputs.get((domain, chunk.size_class)), self._reading[domain] + 1
        if measured is None or self.catalog.clock.monotonic() >= measured.valid_until:
            # One read measures it. Until then, and until gossip reports the member, the least busy holder comes first.
            measured = _Throughput(FAST_SPEED if sharing == 1 and domain in self.present else 1.0)
        speed = measured.speed if domain in whole and domain not in self.away else min(measured.speed, LAST_RESORT)
        return _Throughput(speed / sharing, max(measured.segments // sharing, min(measured.segments, FIRST_SEGMENTS)))

    async def _read(self, chunk: _Chunk, holder: Holder, first: int, count: int) -> None:
        """Read segments and measure the holder's line by them. A short answer shows in the chunk's hash."""
        part = chunk.encrypted[first * ENCRYPTED_SEGMENT_BYTES : (first + count) * ENCRYPTED_SEGMENT_BYTES]
        began, sharing = self.catalog.clock.monotonic(), self._reading[holder.domain]
        try:
            opened = await holder.ready(with_content=True) if len(chunk.encrypted) <= ENCRYPTED_SEGMENT_BYTES else None
            if opened and len(opened.sealed) == len(part) > opened.layout.size_bytes:  # the file came with its ticket
                part[:] = opened.sealed
            else:
                await holder.read(*chunk.place, first, count, part, hashes=False)
        except CollectiveError as error:
            self._failed(holder, chunk, error)
            return
        now, sharing = self.catalog.clock.monotonic(), min(sharing, self._reading[holder.domain])
        segments = max(1, int(sharing * count * READ_SECONDS / max(now - began, READ_SECONDS / MOST_GROWTH)))
        speed = sharing * len(part) / max(now - began, 1e-6)
        self._throughputs[holder.domain, chunk.size_class] = _Throughput(speed, segments, now + SPEED_KEPT_SECONDS)

    def _failed(self, holder: Holder, chunk: _Chunk, error: CollectiveError) -> None:
        chunk.failures[holder] = error.bare()
        until = self.catalog.clock.monotonic() + SPEED_KEPT_SECONDS
        self._throughputs[holder.domain, chunk.size_class] = _Throughput(FAILED, valid_until=until)

    def may_send(self, version: Version, member: str) -> bool:
        """Whether a version that is neither held nor expected here can be forwarded to a member from a third home."""
        is_placed = self.catalog.own_domain in self.catalog.reader.placed_members(*version)
        is_expected = is_placed and not is_missing_here(self.catalog.writer, version)
        return not is_expected and bool({*self.holders(version)} - {member})

    async def send(self, files: Sequence[Forwarded], offer: control_pb2.OfferCopyReply) -> AsyncIterator[int]:
        """Bring chunks to the node that a member named for them, over one connection; yields how many bytes are there,
        each time more are. One batch is read over the downlink while the one before it takes the uplink.

        The caller may renew the ticket in `offer` at each yield. Raises: Unreachable (that node), NotFound
        (no holder gives a chunk), Full and others.
        """
        client, ticket = self._client(offer), offer.signed_ticket
        reading: list[asyncio.Task[dict[bytes, memoryview] | None]] = []
        try:
            there = await client.present(distinct(chunk for file in files for chunk in file.chunks))
            batches = self._verified_batches(list(_deduplicated(files, there)))
            batch = await anext(batches, None)
            while batch:
                reading.append(asyncio.ensure_future(anext(batches, None)))
                if ticket != offer.signed_ticket:
                    await client.aclose()
                    client, ticket = self._client(offer), offer.signed_ticket
                await client.send_many(batch)
                yield sum(map(len, batch.values()))
                batch = await reading.pop()
        except _NoHolder as error:  # about this version: the member may take others
            raise NotFound(error.message) from error
        finally:
            await end_all(reading)
            await client.aclose()

    async def _verified_batches(self, files: list[Forwarded]) -> AsyncIterator[dict[bytes, memoryview]]:
        """Encrypted bytes by id: one chunk of a large file, or as many small files as pass in `READ_SECONDS`."""
        batch, speed, now = dict[bytes, memoryview](), 0.0, self.catalog.clock.monotonic

        async def keep(id_: bytes, encrypted: memoryview) -> None:
            batch[id_] = await asyncio.to_thread(_verified_copy, id_, encrypted)

        async def bring_whole(file: Forwarded) -> None:
            async for _ in self.bring(*file, keep):
                pass

        while files:
            most_bytes = min(max(LEAST_GROUP_BYTES, int(speed * READ_SECONDS)), MAX_ENCRYPTED_CHUNK_BYTES)
            group, began = next(by_size(files, Forwarded.size_bytes, most_bytes, MOST_FILES)), now()
            del files[: len(group)]
            if len(group) > 1:
                await run_all(map(bring_whole, group))
                yield batch
                batch = {}
            else:
                async for _ in self.bring(*group[0], keep):
                    yield batch
                    batch = {}
            speed = sum(file.size_bytes() for file in group) / max(now() - began, 1e-6)

    async def relay(
        self,
        read: Callable[[bytes, int], Awaitable[memoryview]],
        chunks: Sequence[tuple[bytes, int]],
        offer: control_pb2.OfferCopyReply,
    ) -> lane_pb2.PushReply:
        """Push chunks for an own node; `read` gets them from that node. Raises: Unreachable, Full and others."""
        async with aclosing(self._client(offer)) as client:
            there = await client.present(chunks)
            missing = [chunk for chunk in chunks if chunk[0] not in there]
            for bundle in bundles(missing):
                await client.send_many({id_: await read(id_, size) for id_, size in bundle})
        return lane_pb2.PushReply(pushed_bytes=sum(size for _, size in missing), already_there=len(there))

    async def arrived(self, offer: control_pb2.OfferCopyReply, chunks: Sequence[tuple[bytes, int]]) -> set[bytes]:
        """Which chunks the offer's node has already; none if the first attempt to ask it fails."""
        with suppress(CollectiveError):
            async with aclosing(self._client(offer, redials=False)) as client:
                return await client.present(chunks)
        return set()

    def _client(self, offer: control_pb2.OfferCopyReply, *, redials: bool = True) -> NodeClient:
        async def dial(
            address: FederatedAddress, place: str, handlers: Mapping[int, DataHandler] | None = None
        ) -> DataConnection:
            try:
                connection = await self.dial(address, place, handlers)
            except Unreachable as error:
                if redials:
                    raise
                raise NotFound(error.message) from error  # which the client does not retry
            self.uplink.pace(connection)
            return connection

        return NodeClient(UploadPlan(b"", b"", b"", 0, offer.signed_ticket, [offer.node]), dial, is_own=False)


def _verified_copy(id_: bytes, encrypted: memoryview) -> memoryview:
    """Raises: Corrupt."""
    if chunk_id(hash_segments(encrypted)) != id_:
        raise Corrupt("the bytes of a chunk are not the ones its id names")
    return memoryview(bytes(encrypted))


def _deduplicated(files: Sequence[Forwarded], there: Set[bytes]) -> Iterator[Forwarded]:
    """The files with only those chunks that are neither there nor in an earlier file."""
    seen = set(there)
    for file in files:
        if chunks := [chunk for chunk in file.chunks if chunk[0] not in seen]:
            seen.update(id_ for id_, _ in chunks)
            yield file._replace(chunks=chunks)
