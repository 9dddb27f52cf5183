"""Encrypted chunks that none of this home's nodes has: read from the homes that hold them, one of a file at a time.

`ChunkRepair` puts them on an own node. `ReplicaSender` has them sent on to a home that is to hold them too, where this
home gave its own copy up (`--overflow`), has no room for one, or has no storage at all. It sends the same way
what lies on an own node that cannot reach that home.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence, Set
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from functools import partial

from collective.catalog import Catalog
from collective.catalog.holdings import is_missing_here
from collective.catalog.retention.surplus_copies import Version
from collective.core.address import FederatedAddress
from collective.core.errors import CollectiveError, Corrupt, NotFound, Unreachable
from collective.core.layout import ENCRYPTED_SEGMENT_BYTES, MAX_ENCRYPTED_CHUNK_BYTES, ids_in_page
from collective.core.sizes import MIB
from collective.net.data.connection import DataConnection
from collective.net.data.responses import DataHandler
from collective.transfer.content.holder import Holder
from collective.transfer.content.node_client import NodeClient, UploadPlan
from collective.transfer.content.small_chunks import bundles
from collective.transfer.content.ticket_client import RpcTicketProvider
from collective.transfer.peers.connection_pool import ConnectionPool
from collective.transfer.peers.dialing import Dial
from collective.wire import control_pb2, lane_pb2

FIRST_SEGMENTS = 4  # of the first read: within its timeout at a quarter of a megabit per second
READ_SECONDS = 2.0  # that each further read is to take: a fifth of its timeout
MOST_GROWTH = 8  # from one read to the next: a short one may pass in a burst
LARGE_BYTES = MIB  # from here on a chunk shows the rate of a line
FAST_BYTES_PER_SECOND = 12_500_000  # no other holder is tried beside such a line
SPEED_KEPT_SECONDS = 1800.0  # then a slow holder sends one chunk again
AVOIDED_SECONDS = 120.0  # after a failure; else the holder may cost each chunk a timeout


@dataclass
class _Source:
    """A holder, and how many segments its line carries in one read."""

    holder: Holder
    segments: int = FIRST_SEGMENTS
    avoided_until: float = 0.0  # in monotonic seconds

    async def read(self, id_: bytes, page_index: int, page: bytes, into: memoryview) -> float:
        """Fill `into` with a whole chunk; bytes per second of the fastest read. Raises: as `Holder.read`, Corrupt."""
        first, speed, now = 0, 0.0, self.holder.clock.monotonic
        while part := into[first * ENCRYPTED_SEGMENT_BYTES : (first + self.segments) * ENCRYPTED_SEGMENT_BYTES]:
            count, began = -(-len(part) // ENCRYPTED_SEGMENT_BYTES), now()
            _, got = await self.holder.read(id_, page_index, page, first, count, part, hashes=False)
            if got != len(part):
                raise Corrupt("the answer has another length than was asked for")
            first += count
            self.segments = max(1, int(count * READ_SECONDS / max(now() - began, READ_SECONDS / MOST_GROWTH)))
            speed = max(speed, got / max(now() - began, 1e-6))
        return speed


@dataclass
class RemoteCopies:
    """What other homes hold."""

    catalog: Catalog
    provider: RpcTicketProvider
    connections: ConnectionPool
    dial: Dial
    present: Set[str] = frozenset()  # members that answer now
    away: Set[str] = frozenset()  # members known not to answer
    # by member and size class: bytes per second, valid until
    _speeds: dict[tuple[str, int], tuple[float, float]] = field(default_factory=dict)
    _reading: Counter[str] = field(default_factory=Counter)  # by member: chunks on their way

    def holders(self, version: Version, *, partial_too: bool = False) -> list[str]:
        """Other members that hold a version; `partial_too`: and those that may have some of it."""
        found = self.catalog.reader.holders(*version)
        found += self.catalog.reader.partial_holders(*version) if partial_too else []
        found.sort(key=lambda domain: domain not in self.present)  # an absent one would cost each file a timeout
        return [domain for domain in found if domain != self.catalog.own_domain]

    async def bring(
        self,
        version: Version,
        pages: Sequence[bytes],
        chunks: Sequence[tuple[bytes, int]],
        store: Callable[[bytes, memoryview], Awaitable[object]],
    ) -> AsyncIterator[int]:
        """Hand (id, encrypted bytes) of each of these chunks to `store`, by the version's public pages; yields each
        size. Raises: Unreachable with each holder's reason, what `store` raises."""
        sources = [
            _Source(Holder(domain, *version, self.provider, self.connections, self.catalog.clock))
            for domain in self.holders(version, partial_too=True)
        ]
        whole = self.holders(version) if len(sources) > 1 else ()
        for source in sources:
            if source.holder.domain not in whole:
                source.avoided_until = math.inf
        page_of = {id_: index for index, page in enumerate(pages) for id_ in ids_in_page(page)}
        largest_bytes = max((size for _, size in chunks), default=0)
        buffer = memoryview(bytearray(min(largest_bytes, MAX_ENCRYPTED_CHUNK_BYTES)))
        for id_, size in chunks:
            reasons, index = [], page_of[id_]
            for source in sorted(sources, key=partial(self._speed, size), reverse=True):
                holder, was_read = source.holder, False
                try:
                    await self._read(source, id_, index, pages[index], buffer[:size])
                    was_read = True
                    await store(id_, buffer[:size])
                    break
                except CollectiveError as error:
                    if was_read and not isinstance(error, Corrupt):  # not the holder's fault
                        raise
                    sources.remove(source)
                    until = max(source.avoided_until, self.catalog.clock.monotonic() + AVOIDED_SECONDS)
                    sources.append(_Source(holder, avoided_until=until))
                    reasons.append(f"{holder.domain}: {error.message}")
                    if isinstance(error, Corrupt):
                        with suppress(CollectiveError):
                            await holder.check(id_, index, pages[index])
            else:
                raise Unreachable(f"a lost chunk is nowhere to be had: {'; '.join(reasons) or 'no other copy'}")
            yield size

    async def _read(self, source: _Source, id_: bytes, page_index: int, page: bytes, into: memoryview) -> None:
        """Read a chunk, and measure the holder's line by it."""
        domain = source.holder.domain
        self._reading[domain] += 1
        sharing = self._reading[domain]
        try:
            speed = await source.read(id_, page_index, page, into) * min(sharing, self._reading[domain])
        finally:
            self._reading[domain] -= 1
        self._speeds[domain, _size_class(len(into))] = speed, self.catalog.clock.monotonic() + SPEED_KEPT_SECONDS

    def _speed(self, size_bytes: int, source: _Source) -> float:
        """What one more chunk would get of the holder's line; 0 for a last resort."""
        domain, now = source.holder.domain, self.catalog.clock.monotonic()
        if domain in self.away or now < source.avoided_until:
            return 0.0
        speed, until = self._speeds.get((domain, _size_class(size_bytes)), (1.0, 0.0))
        # It is measured with one chunk. Until then, and until it is heard after a start, the least busy comes first.
        if now >= until and not self._reading[domain] and domain in self.present:
            return FAST_BYTES_PER_SECOND
        return min(speed / (self._reading[domain] + 1), FAST_BYTES_PER_SECOND)

    def may_send(self, version: Version, member: str) -> bool:
        """Whether a version that does not count as held here can be had for a member from another home."""
        is_placed = self.catalog.own_domain in self.catalog.reader.placed_members(*version)
        is_expected = is_placed and not is_missing_here(self.catalog.writer, version)
        return not is_expected and bool({*self.holders(version)} - {member})

    async def send(
        self,
        version: Version,
        pages: Sequence[bytes],
        chunks: Sequence[tuple[bytes, int]],
        offer: control_pb2.OfferCopyReply,
        bytes_per_second: int,
    ) -> AsyncIterator[int]:
        """Bring chunks to the node that a member named for them; yields the size of each that is there.

        The caller may renew the ticket in `offer` between two chunks. `bytes_per_second`: 0 for no limit. Raises:
        Unreachable (that node), NotFound (no holder gives a chunk), Full and others.
        """
        client, ticket = self._client(offer, bytes_per_second), offer.signed_ticket

        async def store(id_: bytes, encrypted: memoryview) -> None:
            nonlocal client, ticket
            if ticket != offer.signed_ticket:
                await client.aclose()
                client, ticket = self._client(offer, bytes_per_second), offer.signed_ticket
            await client.send(id_, encrypted)

        try:
            there = await client.present(chunks)
            missing = [chunk for chunk in chunks if chunk[0] not in there]
            try:
                async for size_bytes in self.bring(version, pages, missing, store):
                    yield size_bytes
            except Unreachable as error:  # about this version: the member may take others
                raise NotFound(error.message) from error
        finally:
            await client.aclose()

    async def relay(
        self,
        read: Callable[[bytes, int], Awaitable[memoryview]],
        chunks: Sequence[tuple[bytes, int]],
        offer: control_pb2.OfferCopyReply,
        bytes_per_second: int,
    ) -> lane_pb2.PushReply:
        """Do an own node's push for it, with the chunks that `read` gives. Raises: Unreachable, Full and others."""
        async with aclosing(self._client(offer, bytes_per_second)) as client:
            there = await client.present(chunks)
            missing = [chunk for chunk in chunks if chunk[0] not in there]
            for bundle in bundles(missing):
                await client.send_many({id_: await read(id_, size) for id_, size in bundle})
        return lane_pb2.PushReply(pushed_bytes=sum(size for _, size in missing), already_there=len(there))

    async def arrived(self, offer: control_pb2.OfferCopyReply, chunks: Sequence[tuple[bytes, int]]) -> set[bytes]:
        """Which chunks lie on the node that a member named for them; none if it does not say at the first dial."""
        with suppress(CollectiveError):
            async with aclosing(self._client(offer, redials=False)) as client:
                return await client.present(chunks)
        return set()

    def _client(
        self, offer: control_pb2.OfferCopyReply, bytes_per_second: int = 0, *, redials: bool = True
    ) -> NodeClient:
        async def dial(
            address: FederatedAddress, place: str, handlers: Mapping[int, DataHandler] | None = None
        ) -> DataConnection:
            try:
                connection = await self.dial(address, place, handlers)
            except Unreachable as error:
                if redials:
                    raise
                raise NotFound(error.message) from error  # which the client does not retry
            if bytes_per_second:
                connection.limit_rate(bytes_per_second)
            return connection

        return NodeClient(UploadPlan(b"", b"", b"", 0, offer.signed_ticket, [offer.node]), dial, is_own=False)


def _size_class(size_bytes: int) -> int:
    """The speed of a small chunk depends on the round trip, so only sizes within a factor of four are compared."""
    return (min(size_bytes, LARGE_BYTES).bit_length() + 1) // 2
