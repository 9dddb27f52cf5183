"""The routes to one holder's bytes. Each is the fallback of the one before it.

    a data connection to each of its nodes  -->  one to its coordinator  -->  a gRPC stream from its coordinator

All reads of a process share its connections to a node. It presents a version's ticket and page once on each.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import ClassVar

from collective.core.errors import Refused, Unreachable
from collective.net.calls import OPEN_READ, PRESENT, PRESENT_PAGE, READ
from collective.net.data.connection import DataConnection
from collective.transfer.peers.connection_pool import ConnectionPool
from collective.wire import control_pb2, lane_pb2

CALL_TIMEOUT_SECONDS = 10.0
BUSY_DISK_SECONDS = 60.0  # for a read that is not repeated; a dead line is noticed within seconds all the same
PATHS_TRIED = 3  # for one read of one node, whose connections break or fall silent
COORDINATOR = "coord@"  # how every coordinator's address begins


@dataclass(frozen=True)
class WantedSegments:
    """`page`: the one that lists the chunk. `turn` picks one of a node's connections."""

    request: lane_pb2.ReadRequest
    page_index: int
    page: bytes
    turn: int
    ticket: Callable[[], lane_pb2.PresentRequest]
    timeout_seconds: float


@dataclass
class TicketedConnection:
    """What was presented of this version on one connection: `handle` opens the chunks of `pages`; 0: nothing yet.
    `by_steps`: ticket, page and reads go in separate calls."""

    connection: DataConnection
    handle: int = 0
    by_steps: bool = False
    pages: set[int] = field(default_factory=set)
    gate: asyncio.Lock = field(default_factory=asyncio.Lock)

    @property
    def opens_by_reading(self) -> bool:
        """Whether ticket and page go with the next read."""
        return not self.handle and not self.by_steps and self.connection.answers(OPEN_READ.number)

    def opened(self, handle: int, page_index: int) -> None:
        """Record the handle from an OpenRead reply. Of concurrent ones the first wins: pages belong to one handle."""
        if self.opens_by_reading:
            self.handle = handle
            self.pages.add(page_index)


class NodeRoute:
    """Data connections to one node, or to a coordinator that relays for unreachable nodes (`is_relay`)."""

    def __init__(self, node: control_pb2.NodeLocation, connections: ConnectionPool) -> None:
        self.node = node
        self.is_relay = node.address.startswith(COORDINATOR)
        self._connections = connections
        self._shown: dict[DataConnection, TicketedConnection] = {}

    async def read(self, wanted: WantedSegments, into: memoryview) -> tuple[int, int]:
        """Encrypted segments into `into`, the hash list before them when asked for: (hash bytes, all bytes).

        Raises: Unreachable, NotFound (the chunk is not there), Refused (the ticket has ended).
        """
        get = self._connections.get if self.is_relay else self._connections.get_for_reads
        for left in reversed(range(PATHS_TRIED)):
            try:
                connection = await get(self.node, wanted.turn)
            except Refused as error:  # another component listens at that address
                raise Unreachable(error.message, error.hint) from error
            try:
                return await self._ask(connection, wanted, into, stays=not left)
            except Unreachable:
                if not left or not (connection.is_silent or connection.is_closed):
                    raise
        raise AssertionError("the loop ends by return or raise")

    def shown(self, page_index: int) -> TicketedConnection | None:
        """A connection over which the page's chunks can be asked for at once."""
        for connection, shown in self._shown.items():
            if page_index in shown.pages and not connection.is_closed and not connection.is_silent:
                return shown
        if (opened := self._connections.opened(self.node.address)) is None:
            return None
        shown = self._ticketed(opened)
        return shown if shown.opens_by_reading else None

    def _ticketed(self, connection: DataConnection) -> TicketedConnection:
        return self._shown.get(connection) or self._shown.setdefault(connection, TicketedConnection(connection))

    async def _ask(
        self, connection: DataConnection, wanted: WantedSegments, into: memoryview, *, stays: bool
    ) -> tuple[int, int]:
        """Read over one connection, presenting ticket and page with the first request."""
        shown = self._ticketed(connection)
        if shown.opens_by_reading:
            # several at once, if need be: the beginning of a film does not wait until its first part is here
            asked = lane_pb2.OpenReadRequest(present=wanted.ticket(), page_index=wanted.page_index, read=wanted.request)
            try:
                opened, got = await OPEN_READ.ask_into(
                    connection, asked, wanted.timeout_seconds, into, wanted.page, stays=stays
                )
            except BaseException:
                shown.by_steps = True
                raise
            shown.opened(opened.handle, wanted.page_index)
            return opened.read.hash_bytes, got
        wanted.request.handle = await self._show(shown, wanted)
        reply, got = await READ.ask_into(connection, wanted.request, wanted.timeout_seconds, into, stays=stays)
        return reply.hash_bytes, got

    async def _show(self, shown: TicketedConnection, wanted: WantedSegments) -> int:
        """Show ticket and page on a connection once; returns the handle."""
        async with shown.gate:
            if shown.handle == 0:
                shown.handle = (await PRESENT.ask(shown.connection, wanted.ticket(), CALL_TIMEOUT_SECONDS)).handle
            if wanted.page_index not in shown.pages:
                request = lane_pb2.PresentPageRequest(handle=shown.handle, page_index=wanted.page_index)
                await PRESENT_PAGE.ask(shown.connection, request, CALL_TIMEOUT_SECONDS, wanted.page)
                shown.pages.add(wanted.page_index)
            return shown.handle


@dataclass(frozen=True)
class StreamRoute:
    """Calls of the holder's coordinator that need no data connection: each has ticket, manifest and page with it."""

    ask: Callable[[control_pb2.ReadSegmentsRequest, memoryview], Awaitable[tuple[int, int]]]
    opened: control_pb2.OpenVersionReply
    is_relay: ClassVar[bool] = True

    async def read(self, wanted: WantedSegments, into: memoryview) -> tuple[int, int]:
        """As `NodeRoute.read`."""
        request = control_pb2.ReadSegmentsRequest(
            signed_ticket=self.opened.signed_ticket,
            layout=self.opened.layout,
            page_index=wanted.page_index,
            page=wanted.page,
            chunk_id=wanted.request.chunk_id,
            first_segment=wanted.request.first_segment,
            segment_count=wanted.request.segment_count,
            with_hashes=wanted.request.with_hashes,
            check=wanted.request.check,
            salvage=wanted.request.salvage,
        )
        return await self.ask(request, into)
