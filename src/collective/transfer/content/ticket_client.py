"""Asks holders' coordinators for read tickets, and for bytes where no data connection leads to them."""

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf

from google.protobuf.message import Message

from collective.core.address import FederatedAddress
from collective.core.buffers import BufferPool
from collective.core.errors import CollectiveError, Corrupt, Unreachable
from collective.core.sizes import MIB
from collective.net.calls import FETCH_PAGES, OPEN_VERSION, OPEN_VERSIONS, PING, PeerMethod
from collective.net.data.connection import DataConnection
from collective.net.decoding import decoded
from collective.transfer.content.ticket_prefetch import ManyOpened, PrefetchedTicket, TicketPrefetcher, tickets_in
from collective.transfer.peers.client import PeerCalls
from collective.wire import control_pb2, lane_pb2

TIMEOUT_SECONDS = 3.0
LOCATED_SECONDS = 5.0
FAR_SECONDS = 0.008  # a round trip between homes, and not on one network
LONGER = 1.05  # the minimum latency rises by this factor with each call, so that it follows a change of address
MOST_ANSWER_BYTES = 4 * MIB  # tickets, lists of chunks and first bytes of many files
STREAM_SECONDS = 30.0  # 8 MiB at 2 Mbit/s; a silent holder is overtaken by the next long before
OFF_SECONDS = 30.0  # a home is taken for switched off after so long: a command's further attempts are all made
BACK_OFF_SECONDS = 1.0
VERSIONS_PER_BATCH = 8  # four fill the window of files; with two of 16 a repair over 40 ms takes a fifth longer
SLOW_SECONDS = 0.1  # for a ticket; such a line would idle between batches, a third of the time at 300 ms


class RpcTicketProvider:
    """Holders' coordinators as `Holder` asks them."""

    def __init__(self, coordinators: PeerCalls, own_domain: str = "", *, with_beginnings: bool = False) -> None:
        """`with_beginnings`: ask distant homes for the first bytes of large versions with the ticket. At a near home a
        second call costs less than passing them through its coordinator."""
        self._coordinators = coordinators
        self._answer_seconds: dict[str, float] = {}  # by member: how long a ticket takes when neither side is busy
        self._ping_seconds = {own_domain: 0.0}
        self._with_beginnings = with_beginnings
        self._known_nodes: dict[str, tuple[float, list[control_pb2.NodeLocation], list[control_pb2.NodeLocation]]] = {}
        self._unreached: dict[str, tuple[float, float, Unreachable]] = {}  # by member: first and last failure, why
        self.ahead = TicketPrefetcher(self._open_many)
        self._memory = BufferPool(2 * MOST_ANSWER_BYTES)

    async def open(
        self, holder_domain: str, store_id: bytes, version_id: bytes, *, with_content: bool = False
    ) -> control_pb2.OpenVersionReply:
        """A read ticket, where to use it, and the first pages; `with_content`: a small version's bytes too.

        Raises: Unreachable, NotFound, Refused.
        """
        if with_content:
            await self.ahead.arrived(version_id)
            if (ahead := self.ahead.take(version_id, holder_domain)) is not None:
                self.ahead.note_opened(store_id, version_id)
                ahead.ticket.sealed = ahead.encrypted
                return ahead.ticket
        self.ahead.note_asked(holder_domain, store_id, version_id)
        request = control_pb2.OpenVersionRequest(
            store_id=store_id,
            version_id=version_id,
            with_pages=True,
            with_content=with_content,
            with_beginning=with_content and self._with_beginnings and self.is_far(holder_domain),
            is_prefetch=self._with_beginnings and self.ahead.is_expected(version_id),  # commands open all that they ask
        )
        began = asyncio.get_running_loop().time()
        reply = await self._call(holder_domain, OPEN_VERSION, request)
        took = asyncio.get_running_loop().time() - began
        self._answer_seconds[holder_domain] = min(took, LONGER * self._answer_seconds.get(holder_domain, took))
        self._locate(holder_domain, reply)
        return reply

    async def _call[Request: Message, Reply: Message](
        self, domain: str, method: PeerMethod[Request, Reply], request: Request
    ) -> Reply:
        """A home that is off is dialled once a second, and other callers get that error. Else a scan of its files dials
        five times for each, or waits for three timeouts."""
        now = asyncio.get_running_loop().time
        first, last, reason = self._unreached.get(domain, (-inf, -inf, None))
        if reason and first + OFF_SECONDS <= now() < last + BACK_OFF_SECONDS and self._connection(domain) is None:
            raise reason.bare()
        try:
            reply = await self._coordinators.call(domain, method, request, TIMEOUT_SECONDS)
        except Unreachable as error:
            self._unreached[domain] = first if now() < last + OFF_SECONDS else now(), now(), error.bare()
            raise
        self._unreached.pop(domain, None)
        return reply

    async def ping(self, domain: str) -> control_pb2.PingReply:
        """Ask a member for its nodes, and note how far it is. Raises: Unreachable, Refused."""
        began = asyncio.get_running_loop().time()
        reply = await self._coordinators.call(domain, PING, control_pb2.PingRequest(), TIMEOUT_SECONDS)
        self._ping_seconds[domain] = asyncio.get_running_loop().time() - began
        return reply

    def take_prefetched(self, version_id: bytes) -> PrefetchedTicket | None:
        """The ticket of this version that was fetched ahead, if one was; once."""
        return self.ahead.take(version_id)

    def is_far(self, domain: str) -> bool:
        """Whether this member's latency is high enough to ask for more with each call. Tickets, the last ping and TCP
        must all agree: a near home may have a slow disk, and TCP's round trip includes the disk's time when the
        acknowledgement comes with the reply."""
        if min(self._answer_seconds.get(domain, inf), self._ping_seconds.get(domain, inf)) < FAR_SECONDS:
            return False
        connection = self._connection(domain)
        return connection is None or (connection.round_trip_seconds or FAR_SECONDS) >= FAR_SECONDS

    def _connection(self, domain: str) -> DataConnection | None:
        """To its coordinator, if one is open."""
        return self._coordinators.connections.opened(str(FederatedAddress("coord", domain)))

    def prefetch(self, holder_domain: str, store_id: bytes, version_ids: Sequence[bytes]) -> bool:
        """Programs will probably open these: ask for their tickets and first bytes ahead. False: the home is far, where
        many at once would keep other answers waiting, or too old for it."""
        connection = self._connection(holder_domain)
        if connection is None or not connection.answers(OPEN_VERSIONS.number):
            return False
        if self.is_far(holder_domain):
            self.ahead.expect(holder_domain, version_ids)
            return False
        self.ahead.fetch(holder_domain, store_id, version_ids)
        return True

    async def _open_many(
        self, holder_domain: str, request: control_pb2.OpenVersionsRequest, *, stays: bool = True
    ) -> ManyOpened | None:
        connection = self._connection(holder_domain)
        if connection is None or not connection.answers(OPEN_VERSIONS.number):
            return None
        memory = self._memory.take(MOST_ANSWER_BYTES)
        try:
            answer = await connection.call(
                OPEN_VERSIONS.number,
                b"",
                request.SerializeToString(),
                into=memoryview(memory),
                timeout_seconds=TIMEOUT_SECONDS,
                stays=stays,
            )
            message_bytes = decoded(lane_pb2.CallReply, answer.head).message_bytes or len(answer.body)
            reply = decoded(OPEN_VERSIONS.reply, bytes(answer.body[:message_bytes]))
            attached, at = [], message_bytes
            for opened in reply.versions:
                attached.append(bytes(answer.body[at : at + opened.sealed_bytes]))
                at += opened.sealed_bytes
        finally:
            self._memory.give_back(memory)
        self._locate(holder_domain, reply)
        return reply, attached

    def _locate(self, domain: str, reply: control_pb2.OpenVersionReply | control_pb2.OpenVersionsReply) -> None:
        """Put into the reply where to dial the nodes that it names. Cached for some seconds: a holder names the same
        ones for each file, and finding their addresses takes longer than the rest of the work here."""
        now, reported = asyncio.get_running_loop().time(), list(reply.nodes)
        known = self._known_nodes.get(domain)
        if known is None or known[0] <= now or known[1] != reported:
            found = [self._coordinators.located(domain, node) for node in reported]
            known = self._known_nodes[domain] = (now + LOCATED_SECONDS, reported, found)
        del reply.nodes[:]
        reply.nodes.extend(known[2])

    async def fetch_pages(
        self, holder_domain: str, store_id: bytes, version_id: bytes, names: Sequence[bytes]
    ) -> list[bytes]:
        """Pages by their names, in the order asked. Raises: Unreachable, NotFound, Refused, Corrupt."""
        request = control_pb2.FetchPagesRequest(store_id=store_id, version_id=version_id, names=names)
        reply = await self._call(holder_domain, FETCH_PAGES, request)
        if len(reply.pages) != len(names):
            raise Corrupt(f"{holder_domain} sends {len(reply.pages)} pages for {len(names)} names")
        return list(reply.pages)

    async def first_pages(self, holder_domain: str, store_id: bytes, version_ids: Sequence[bytes]) -> list[bytes]:
        """The pages that come with the tickets of up to 32 versions, unverified.

        Raises: CollectiveError, also when the holder is too old for the call.
        """
        request = control_pb2.OpenVersionsRequest(store_id=store_id, version_ids=version_ids)
        reply = await self._coordinators.call(holder_domain, OPEN_VERSIONS, request, TIMEOUT_SECONDS)
        return [page for one in reply.versions for page in (*one.pages, *one.key_pages)]

    async def read_segments(
        self, holder_domain: str, request: control_pb2.ReadSegmentsRequest, into: memoryview
    ) -> tuple[int, int]:
        """Encrypted segments by a stream of the control wire, the hash list before them when asked for.

        (hash bytes, all bytes) that stand in `into`. Raises: Unreachable, NotFound, Refused, Corrupt (too much came).
        """
        hash_bytes = got = 0
        answers = self._coordinators.stream(
            holder_domain, "ReadSegments", request, control_pb2.ReadSegmentsReply, TIMEOUT_SECONDS
        )
        try:
            async with asyncio.timeout(STREAM_SECONDS), contextlib.aclosing(answers) as replies:
                async for reply in replies:
                    for part in (reply.hashes, reply.sealed):
                        if got + len(part) > len(into):
                            raise Corrupt(f"{holder_domain} sends more than was asked for")
                        into[got : got + len(part)] = part
                        got += len(part)
                    hash_bytes += len(reply.hashes)
        except TimeoutError:
            raise Unreachable(f"{holder_domain} did not send the bytes in time") from None
        return hash_bytes, got


@dataclass
class _Batch:
    """Versions of one DataStore that one call opens."""

    tickets: dict[bytes, control_pb2.OpenVersionReply | None]
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    timeout: Unreachable | None = None


class BatchingTicketProvider(RpcTicketProvider):
    """Small files that are opened in the same turn of the event loop share a call. Unlike those of a `Batcher` the
    calls overlap, so no file waits for another's round trip. What a batch does not bring is asked for alone."""

    def __init__(self, coordinators: PeerCalls) -> None:
        super().__init__(coordinators)
        self._gathering: dict[tuple[str, bytes], _Batch] = {}  # by member and DataStore

    async def open(
        self, holder_domain: str, store_id: bytes, version_id: bytes, *, with_content: bool = False
    ) -> control_pb2.OpenVersionReply:
        is_batched = with_content and self._answer_seconds.get(holder_domain, 0.0) < SLOW_SECONDS
        ticket = await self._open_in_batch(holder_domain, store_id, version_id) if is_batched else None
        return ticket or await super().open(holder_domain, store_id, version_id, with_content=with_content)

    async def _open_in_batch(
        self, domain: str, store_id: bytes, version_id: bytes
    ) -> control_pb2.OpenVersionReply | None:
        """The first caller makes the call for all. Raises: Unreachable."""
        batch = self._gathering.get((domain, store_id))
        if batch is not None and len(batch.tickets) < VERSIONS_PER_BATCH:
            batch.tickets[version_id] = None
            await batch.ended.wait()
        else:
            batch = self._gathering[domain, store_id] = _Batch({version_id: None})
            asyncio.get_running_loop().call_soon(self._gathering.pop, (domain, store_id), None)
            try:
                await asyncio.sleep(0)
                if len(batch.tickets) > 1:
                    await self._ask(domain, store_id, batch)
            finally:
                batch.ended.set()
        if batch.timeout:
            raise batch.timeout.bare()
        return batch.tickets[version_id]

    async def _ask(self, domain: str, store_id: bytes, batch: _Batch) -> None:
        ids, now = list(batch.tickets), asyncio.get_running_loop().time
        request = control_pb2.OpenVersionsRequest(store_id=store_id, version_ids=ids, opened=ids, with_beginnings=True)
        deadline = now() + TIMEOUT_SECONDS
        try:
            answer = await self._open_many(domain, request, stays=False)
        except CollectiveError as error:
            if isinstance(error, Unreachable) and now() >= deadline:  # else another path may lead there in time
                batch.timeout = error.bare()
            return
        for version_id, ticket, encrypted in tickets_in(answer, ids) if answer else ():
            ticket.sealed = encrypted
            batch.tickets[version_id] = ticket
