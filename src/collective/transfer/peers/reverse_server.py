"""Accepts reverse connections, and over them helps to reach homes that cannot be dialled.

    bob --LANE_WAIT--> alice                        bob cannot be dialled; his connection stays open
    alice --LANE_CALL_BACK(token, port)--> bob      over that connection, whenever alice needs a connection to him
    bob --new connection, token first--> alice      bob has joined it to his own port; alice begins TLS on it

    carol --LANE_OPEN_LINE(bob, port)--> alice      neither of the two can be dialled
    alice calls bob back as above, answers with a token
    carol --new connection, token first--> alice    which carries bytes between the two, at the rate its owner set

    carol --LANE_MEET(bob, port)--> alice           hole punching: alice only sends each the address of the other;
                                                    both dial at once (net/paths/hole_punching)

    carol --LANE_OPEN_TUNNEL(node)--> alice         as forwarding, to a storage node of alice's own, and at any rate

A member *waits* at the home to which it keeps a reverse connection. Only coordinators of members may wait and ask, and
a connection ends only at a port that the waiting home itself names as its own, or at a registered node.
"""

import asyncio
import contextlib
import math
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from collective.core.clock import Clock
from collective.core.errors import FORWARDS_NOTHING, CollectiveError, Full, NotFound, Refused, Unreachable
from collective.core.observe import Observer
from collective.core.tasks import Tasks, end_all
from collective.net.calls import CALL_BACK, FORWARD, OPEN_TUNNEL, PUNCH_HOLE, PUNCH_HOLE_BACK, WAIT, DataMethod
from collective.net.data.arrivals import Arrival, Arrivals
from collective.net.data.connection import DataConnection
from collective.net.data.responses import DataCaller, DataHandler
from collective.net.data.silence import shut_down_when_lost
from collective.net.endpoints import parse_host_port
from collective.net.packet_size import open_socket
from collective.net.paths.connector import Connect, join
from collective.net.paths.hole_punching import send_address
from collective.net.racing import first_to_succeed
from collective.net.tls import keep_socket_alive
from collective.wire import lane_pb2

CALL_BACK_SECONDS = 5.0  # also for a member that has to dial its reverse connection anew first
# Joined at once for one asker. Its coordinator has up to four to each other home, and each mount two.
CONNECTIONS_PER_MEMBER = 192
CONNECTIONS = 2048
TURN_SECONDS = 0.05  # of one connection at the rate, at most
ROUND_SECONDS = 0.15  # for the turns of all: a connection that waits for a second counts as silent
SMALLEST_BURST_BYTES = 256 << 10
_Serve = Callable[[socket.socket, socket.socket], Awaitable[None]]  # the asker's connection, and the member's


@dataclass(frozen=True)
class _ReverseConnection:
    """A member's reverse connection. `over` is set when the member has replaced it with another one."""

    connection: DataConnection
    over: asyncio.Event = field(default_factory=asyncio.Event)


class RateLimiter:
    """Lets bytes pass at a rate, all connections together. `bytes_per_second` 0: nothing is forwarded."""

    def __init__(self, bytes_per_second: int, clock: Clock) -> None:
        self.bytes_per_second = bytes_per_second
        self._clock = clock
        self._free_at = 0.0
        self._waiting = 0

    async def __call__(self, wanted_bytes: int) -> int:
        """Wait for a turn; how many of the bytes may be sent on."""
        turn_seconds = min(TURN_SECONDS, ROUND_SECONDS / (self._waiting + 1))
        size_bytes = min(wanted_bytes, math.ceil(self.bytes_per_second * turn_seconds))
        now = self._clock.monotonic()
        burst_seconds = SMALLEST_BURST_BYTES / self.bytes_per_second
        self._free_at = max(self._free_at, now - burst_seconds) + size_bytes / self.bytes_per_second
        if (wait := self._free_at - now) > 0:
            self._waiting += 1
            try:
                await asyncio.sleep(wait)
            finally:
                self._waiting -= 1
        return size_bytes


@dataclass
class ReverseServer:
    """`arrivals` are those of this home's data port. `node_places`: where an own node is dialled, by its address."""

    arrivals: Arrivals
    pace: RateLimiter
    observer: Observer
    node_places: Callable[[str], Sequence[str]] = lambda address: ()
    _waiting: dict[str, _ReverseConnection] = field(default_factory=dict)
    _joined: Counter[str] = field(default_factory=Counter)
    _tasks: Tasks = field(default_factory=Tasks)

    def handlers(self) -> dict[int, DataHandler]:
        """What other members' coordinators ask on the data port."""
        return {
            WAIT.number: WAIT.answered_by(self.wait),
            FORWARD.number: FORWARD.answered_by(self.forward),
            OPEN_TUNNEL.number: OPEN_TUNNEL.answered_by(self.open_tunnel),
            PUNCH_HOLE.number: PUNCH_HOLE.answered_by(self.punch_hole),
        }

    def has(self, member: str) -> bool:
        """Whether the member waits here."""
        waiting = self._waiting.get(member)
        return waiting is not None and not waiting.connection.closed.is_set()

    async def open(self, member: str, port: lane_pb2.LinePort.ValueType) -> socket.socket:
        """A connection to a port of a member that waits here. Raises: Unreachable, and what it refused with."""
        return await self._asked_for(member, CALL_BACK, lane_pb2.CallBackRequest(port=port))

    async def _asked_for[BackRequest: (lane_pb2.CallBackRequest, lane_pb2.MeetBackRequest)](
        self, member: str, method: DataMethod[BackRequest, Any], request: BackRequest
    ) -> socket.socket:
        """A connection that a waiting member opens when it is asked to."""
        with self.arrivals.expect(member) as arrival:
            request.token = arrival.token
            try:
                async with asyncio.timeout(CALL_BACK_SECONDS):
                    while not await self._was_asked(self._connection_of(member), method, request):
                        pass
            except TimeoutError:
                raise Unreachable(f"{member} does not answer over its reverse connection") from None
            return await arrival.connection()

    def _connection_of(self, member: str) -> _ReverseConnection:
        """Raises: Unreachable."""
        if not self.has(member):
            self._waiting.pop(member, None)
            raise Unreachable(f"{member} has no connection to this home")
        return self._waiting[member]

    async def _was_asked[BackRequest: (lane_pb2.CallBackRequest, lane_pb2.MeetBackRequest)](
        self, waiting: _ReverseConnection, method: DataMethod[BackRequest, Any], request: BackRequest
    ) -> bool:
        """Call the member over its reverse connection. False if the member replaced that connection meanwhile, as after
        its router dropped it."""
        asking = asyncio.create_task(method.ask(waiting.connection, request, CALL_BACK_SECONDS))
        leaving = asyncio.create_task(waiting.over.wait())
        try:
            await asyncio.wait({asking, leaving}, return_when=asyncio.FIRST_COMPLETED)
            if asking.done():
                asking.result()
            return asking.done()
        finally:
            await end_all([asking, leaving])

    async def wait(self, caller: DataCaller, request: lane_pb2.WaitRequest) -> lane_pb2.WaitReply:
        """The caller's connection stays, and it can be called back over it."""
        member = caller.peer.member_domain
        before = self._waiting.get(member)
        if before is None or before.connection is not caller.connection:
            self._waiting[member] = _ReverseConnection(caller.connection)
            if before is not None:
                before.over.set()
            self.observer.debug("line.waiting", member=member)
        return lane_pb2.WaitReply(seen_address=caller.seen_address)

    async def punch_hole(self, caller: DataCaller, request: lane_pb2.MeetRequest) -> lane_pb2.MeetReply:
        """Have the caller and a member that waits here dial each other at once. Costs this home some packets."""
        back = lane_pb2.MeetBackRequest(port=request.port)
        connect = self._calling_back(request.member, PUNCH_HOLE_BACK, back)
        return lane_pb2.MeetReply(token=await self._pair(caller, connect, _introduce))

    async def forward(self, caller: DataCaller, request: lane_pb2.OpenLineRequest) -> lane_pb2.OpenLineReply:
        """Carry bytes between the caller and a member that waits here."""
        if not self.pace.bytes_per_second:
            raise Refused(FORWARDS_NOTHING)
        connect = self._calling_back(request.member, CALL_BACK, lane_pb2.CallBackRequest(port=request.port))
        return lane_pb2.OpenLineReply(token=await self._pair(caller, connect, self._relay))

    async def _relay(self, one: socket.socket, other: socket.socket) -> None:
        shut_down_when_lost(other)  # the asker's TCP would see only a closed window
        await join(one, other, self.pace)

    async def open_tunnel(self, caller: DataCaller, request: lane_pb2.OpenTunnelRequest) -> lane_pb2.OpenLineReply:
        """Carry bytes between the caller and a storage node of this home."""
        attempts = [partial(open_socket, *parse_host_port(place)) for place in self.node_places(request.node_address)]
        if not attempts:
            raise NotFound("this home has no such storage node")
        try:
            token = await self._pair(caller, partial(first_to_succeed, attempts, socket.socket.close), join)
        except OSError as error:
            raise Unreachable(f"{request.node_address} does not answer") from error
        return lane_pb2.OpenLineReply(token=token)

    async def close(self) -> None:
        """Cut what is joined."""
        await self._tasks.cancel()

    def _calling_back[BackRequest: (lane_pb2.CallBackRequest, lane_pb2.MeetBackRequest)](
        self, member: str, method: DataMethod[BackRequest, Any], back: BackRequest
    ) -> Connect:
        """A function that makes a waiting member dial back. Raises: NotFound."""
        if not self.has(member):
            raise NotFound(f"{member} has no connection to the home in between")
        return partial(self._asked_for, member, method, back)

    async def _pair(self, caller: DataCaller, connect: Connect, serve: _Serve) -> bytes:
        """Connect to the other end, and return the token with which the caller is to connect. `serve` gets both
        connections, in the background. Raises: Full, and as `connect`."""
        asker = caller.peer.member_domain
        if self._joined[asker] >= CONNECTIONS_PER_MEMBER or self._joined.total() >= CONNECTIONS:
            raise Full("too many connections are joined at this home", "try again later")
        with contextlib.ExitStack() as held:
            self._joined[asker] += 1
            held.callback(self._joined.subtract, [asker])
            other = held.enter_context(await connect())
            keep_socket_alive(other)
            arrival = held.enter_context(self.arrivals.expect(asker))
            self._tasks.start(_serve_pair(arrival, other, serve, held.pop_all()))
        return arrival.token


async def _serve_pair(arrival: Arrival, other: socket.socket, serve: _Serve, held: contextlib.ExitStack) -> None:
    """Wait for the asker's connection and serve both; release what is `held` afterwards."""
    with held, contextlib.suppress(CollectiveError, OSError), await arrival.connection() as opened:
        await serve(opened, other)


async def _introduce(one: socket.socket, other: socket.socket) -> None:
    """Tell both homes, as nearly as possible at the same time, where the other one is seen."""
    await asyncio.gather(send_address(one, other), send_address(other, one))
