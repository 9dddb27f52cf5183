"""Keeps reverse connections to the homes that this one can reach, and dials back when they ask.

    none --dialled, LANE_WAIT answered--> open --lost--> dialled again, at first at once, later less often
                                           |--a path of this home failed, or a transfer paused--> LANE_WAIT again

It also asks those homes for hole punching or forwarding to a member that cannot be dialled (`reverse_server`).
"""

import asyncio
import contextlib
import math
import socket
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from weakref import WeakKeyDictionary

from collective.core.address import FederatedAddress
from collective.core.backoff import Backoff
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Full, Misconfigured, Refused, Unreachable
from collective.core.full_seconds import up_to
from collective.core.observe import Observer
from collective.core.sizes import KIB
from collective.core.tasks import Tasks, is_set_within
from collective.net.calls import CALL_BACK, FORWARD, PUNCH_HOLE, PUNCH_HOLE_BACK, WAIT
from collective.net.data.arrivals import greeting
from collective.net.data.connection import DataConnection
from collective.net.data.responses import DataCaller, DataHandler
from collective.net.data.silence import FLOWING_BYTES, PACKET_BYTES, report_of
from collective.net.endpoints import parse_host_port
from collective.net.packet_size import open_socket
from collective.net.paths.connector import Connect, join
from collective.net.paths.hole_punching import free_port, open_from_own_port, public_place, punch_hole, receive_address
from collective.net.racing import closing_on_error, first_to_succeed
from collective.net.tls import keep_socket_alive
from collective.transfer.peers.dialing import Dial, dial_first
from collective.wire import lane_pb2

LOOK_SECONDS = 4.0  # at members whose pause is over …
STALL_SECONDS = 1.0  # … and at connections that others asked for
READER_BYTES = 128 * KIB  # between two looks: more than gossip sends
QUIET_READER_SECONDS = 20.0  # a player that pauses for longer has enough buffered to wait for a heartbeat
STEADY_SECONDS = 10.0  # a reverse connection that stood so long is dialled again at once
BACK_SECONDS = 4.0  # a request for another home's help waits so long for a lost reverse connection
CALL_SECONDS = 5.0
CHECK_SECONDS = 1.5  # for an answer over a connection that may be dead
HELPER_SECONDS = 12.0  # the other home waits for a third one meanwhile
STAY_SECONDS = 300.0  # LANE_WAIT is repeated so often: its server closes what was silent for 15 minutes
MOST_HELPERS = 3  # asked for hole punching …
NEXT_PUNCH_SECONDS = 0.5  # … so far apart: an attempt takes about five round trips
MOST_TASKS = 512
CONNECTIONS_PER_MEMBER = 128  # to the node, or being punched; the member may ask for all other homes
ADOPTED = frozenset({lane_pb2.LINE_CALLS, lane_pb2.LINE_DATA})
MOST_SERVERS = 16  # to which reverse connections are kept; further members are reached through these
type Port = lane_pb2.LinePort.ValueType


@dataclass(frozen=True)
class _Reverse:
    connection: DataConnection
    place: str  # numeric HOST:PORT of the data port where it waits: other addresses of its name may be dead
    needs_check: asyncio.Event = field(default_factory=asyncio.Event)  # set to have its liveness checked


@dataclass
class ReverseClient:
    """`places` returns the members that are up, with HOST:PORT of their data ports. `adopt` takes over a connection for
    this coordinator's own ports; `ports` has the addresses of this home's other ports."""

    dial: Dial
    places: Callable[[], Mapping[str, Sequence[str]]]
    ports: Mapping[int, str]
    adopt: Callable[[socket.socket, str], None]
    clock: Clock
    observer: Observer
    _connections: dict[str, _Reverse] = field(default_factory=dict)
    _maintained: set[str] = field(default_factory=set)  # members whose connection is being dialled, or kept
    _pauses: dict[str, Backoff] = field(default_factory=lambda: defaultdict(lambda: Backoff(2.0, 120.0)))  # by member
    _opened: Counter[str] = field(default_factory=Counter)
    _tasks: Tasks = field(default_factory=Tasks)
    made: int = 0  # reverse connections opened so far; when it rises, paths that failed may work
    waited_at: dict[str, str] = field(default_factory=dict)  # last, by member: what it forwards seems to end there
    _forwarder: str = ""  # the member that last forwarded a connection for this home
    _look: asyncio.Event = field(default_factory=asyncio.Event)  # there is a member to dial
    _kept: asyncio.Event = field(default_factory=asyncio.Event)  # wakes those who wait at each new connection
    _lost_at: float = -math.inf  # when a reverse connection ended last
    _read_at: float = -math.inf  # when another home was last seen reading or sending a copy over one of `_ends`
    _stalled: int = 0  # how many of them were at the last look
    # connections that this home opened because another one asked for them -> bytes acknowledged, and bytes arrived
    _ends: WeakKeyDictionary[socket.socket, tuple[int, int]] = field(default_factory=WeakKeyDictionary)

    @property
    def members(self) -> list[str]:
        """The members at which this home waits now, first the one that last connected it to a third home."""
        there = [member for member, reverse in self._connections.items() if not reverse.connection.is_closed]
        return sorted(there, key=lambda member: member != self._forwarder)

    def look(self) -> None:
        """Check for members to dial now: the set of members that are up has changed."""
        self._look.set()

    def check(self) -> None:
        """Check all reverse connections now: another connection failed, so the router may have forgotten them all."""
        for reverse in self._connections.values():
            reverse.needs_check.set()

    async def run(self) -> None:
        """Keep the reverse connections until cancelled."""
        try:
            while True:
                if self._may_be_cut_off():
                    self.check()
                now = self.clock.monotonic()
                for member, places in self.places().items():
                    is_due = now >= self._pauses[member].until
                    if places and is_due and member not in self._maintained and len(self._connections) < MOST_SERVERS:
                        self._maintained.add(member)
                        self._pauses[member].begin(now + CALL_SECONDS)
                        self._tasks.start(self._wait_at(member, places))
                self._look.clear()
                await is_set_within(self._look, up_to(STALL_SECONDS if self._ends else LOOK_SECONDS))
        finally:
            await self._tasks.cancel()

    def _may_be_cut_off(self) -> bool:
        """Whether this home's router may have forgotten the connections that others asked for; a heartbeat would fail
        only later. Either they have just stopped acknowledging bytes, or a reader or the sender of a copy is quiet: it
        may be resting, or its requests no longer arrive, and it cannot open another connection until this home has."""
        now, stalled, sent_bytes, arrived_bytes, is_sending = self.clock.monotonic(), 0, 0, 0, False
        for opened, (before, arrived_before) in list(self._ends.items()):
            report = report_of(opened)
            stalled += report.under_way and report.taken_bytes == before
            is_sending = is_sending or (report.under_way and report.taken_bytes != before)
            sent_bytes += max(0, report.taken_bytes - before)
            arrived = report.received_bytes + report.early_packets * PACKET_BYTES
            arrived_bytes += max(0, arrived - arrived_before)
            self._ends[opened] = report.taken_bytes, arrived
        stalled_before, self._stalled = self._stalled, stalled
        if max(sent_bytes, arrived_bytes) >= READER_BYTES:
            self._read_at = now
        # else a check would wait behind a full uplink, of this home or the other
        is_quiet = sent_bytes < READER_BYTES and not is_sending and arrived_bytes < FLOWING_BYTES
        return stalled > stalled_before or (is_quiet and now - self._read_at < QUIET_READER_SECONDS)

    async def forward_to(self, member: str, port: Port) -> socket.socket:
        """A connection that is forwarded by a home where both this one and the member wait. Raises: Unreachable."""
        request = lane_pb2.OpenLineRequest(member=member, port=port)

        async def ask_one(helper: str) -> socket.socket:
            reverse = self._connection_to(helper)
            try:
                reply = await FORWARD.ask(reverse.connection, request, HELPER_SECONDS)
            except Refused as error:
                raise Refused(f'{helper} answers "{error.message}"') from error
            opened = await _connect(reverse.place, reply.token)
            self._forwarder = helper
            return opened

        async def ask(helpers: Sequence[str]) -> socket.socket:
            if not helpers:
                raise Unreachable(f"no home that is there could forward to {member}")
            try:
                return await first_to_succeed([partial(ask_one, helper) for helper in helpers], socket.socket.close)
            except CollectiveError as error:
                raise Unreachable(f"no home forwards to {member}: {error.message}") from error

        return await self._with_help(member, ask)

    async def punch_hole_to(self, member: str, port: Port) -> socket.socket:
        """A direct connection by hole punching, with the help of a home where both wait. Raises: Unreachable."""
        request = lane_pb2.MeetRequest(member=member, port=port)

        async def ask_one(helper: str) -> socket.socket:
            reverse = self._connection_to(helper)
            reply = await PUNCH_HOLE.ask(reverse.connection, request, HELPER_SECONDS)
            return await _punch(await _connect(reverse.place, reply.token, to_punch=True))

        async def ask(helpers: Sequence[str]) -> socket.socket:
            if not helpers:
                raise Unreachable(f"no home that is there could introduce {member}")
            attempts = [partial(ask_one, helper) for helper in helpers[:MOST_HELPERS]]
            try:
                return await first_to_succeed(attempts, socket.socket.close, NEXT_PUNCH_SECONDS)
            except CollectiveError as error:
                raise Unreachable(f"{member} and this home did not meet: {error.message}") from error

        return await self._with_help(member, ask)

    async def _with_help(self, member: str, ask: Callable[[Sequence[str]], Awaitable[socket.socket]]) -> socket.socket:
        """Call `ask` with the homes that may help, and once more when all connections to them were lost meanwhile."""
        through = await self._helpers(member)
        try:
            return await ask(through)
        except CollectiveError:
            if not through or not set(through).isdisjoint(self.members):
                raise
        self._lost_at = self.clock.monotonic()
        return await ask(await self._helpers(member))

    async def _helpers(self, member: str) -> list[str]:
        """The homes that may help to reach a member; when there is none, waits for one that was just lost."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(BACK_SECONDS):
                while not self._others(member) and self.clock.monotonic() - self._lost_at < BACK_SECONDS:
                    await self._kept.wait()
        return self._others(member)

    def _others(self, member: str) -> list[str]:
        return [each for each in self.members if each != member]

    def _connection_to(self, member: str) -> _Reverse:
        """Raises: Unreachable, when it was lost since."""
        if member not in self._connections:
            raise Unreachable(f"the reverse connection to {member} was lost")
        return self._connections[member]

    async def _wait_at(self, member: str, places: Sequence[str]) -> None:
        """Open a reverse connection to a member, and keep it alive with LANE_WAIT until it is lost."""
        handlers: dict[int, DataHandler] = {
            CALL_BACK.number: CALL_BACK.answered_by(partial(self._call_back, member)),
            PUNCH_HOLE_BACK.number: PUNCH_HOLE_BACK.answered_by(partial(self._punch_hole_back, member)),
        }

        reverse: _Reverse | None = None
        kept_at = math.inf
        try:
            dial = partial(self.dial, handlers=handlers)
            connection = await dial_first(dial, FederatedAddress("coord", member), places)
            reverse = _Reverse(connection, connection.peer_place)
            while True:
                patience_seconds = CHECK_SECONDS if reverse.needs_check.is_set() else CALL_SECONDS
                await WAIT.ask(reverse.connection, lane_pb2.WaitRequest(), patience_seconds)
                reverse.needs_check.clear()
                if member not in self._connections:
                    if len(self._connections) >= MOST_SERVERS:  # others answered while this one was dialled
                        return
                    self._connections[member] = reverse
                    self._pauses.pop(member, None)
                    kept_at = self.clock.monotonic()
                    self.made += 1
                    self.waited_at[member] = reverse.place
                    self._kept.set()
                    self._kept.clear()
                    self.observer.debug("line.kept", member=member, place=reverse.place)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(STAY_SECONDS):
                        await first_to_succeed([reverse.connection.closed.wait, reverse.needs_check.wait], bool, 0.0)
                if reverse.connection.is_closed:
                    return
        except CollectiveError as error:
            self.observer.debug("line.none", member=member, reason=error.message)
        finally:
            self._maintained.discard(member)
            self._connections.pop(member, None)
            if reverse is not None:
                reverse.connection.abort(Unreachable("this home does not wait there any more"))
            now = self.clock.monotonic()
            if now > kept_at:
                self._lost_at = now
            if now - kept_at > STEADY_SECONDS:
                self._look.set()

    async def _call_back(
        self, member: str, caller: DataCaller, request: lane_pb2.CallBackRequest
    ) -> lane_pb2.CallBackReply:
        """Connect to the home that asks, and join that connection to an own port."""
        reverse = self._checked(member, caller, request.port)
        self._end(member, await _connect(reverse.place, request.token), request.port)
        return lane_pb2.CallBackReply()

    async def _punch_hole_back(
        self, member: str, caller: DataCaller, request: lane_pb2.MeetBackRequest
    ) -> lane_pb2.MeetBackReply:
        """Connect to the home that asks, receive the address of a third home, dial that, and join it to an own port."""
        reverse = self._checked(member, caller, request.port)
        helper = await _connect(reverse.place, request.token, to_punch=True)
        self._end_when_punched(member, partial(_punch, helper), request.port)
        return lane_pb2.MeetBackReply()

    def punch_hole_alone(self, caller: DataCaller, request: lane_pb2.PunchRequest) -> lane_pb2.PunchReply:
        """Dial the address from which the call comes, while the caller dials this home. Raises: Refused, Full,
        Unreachable."""
        member, own_port = caller.peer.member_domain, free_port()
        self._check_limits(member, request.port)
        place = public_place(parse_host_port(caller.seen_address)[0], request.source_port)
        self._end_when_punched(member, partial(punch_hole, own_port, *place), request.port)
        return lane_pb2.PunchReply(source_port=own_port)

    def _end_when_punched(self, member: str, punch: Connect, port: Port) -> None:
        async def run() -> None:
            with contextlib.suppress(CollectiveError):
                self._end(member, await punch(), port)

        self._start_for(member, run())

    def _start_for(self, member: str, work: Coroutine[None, None, None]) -> None:
        """Run `work` in the background; it counts among the member's connections until it ends."""
        self._opened[member] += 1
        self._tasks.start(work).add_done_callback(lambda _: self._opened.subtract([member]))

    def _checked(self, member: str, caller: DataCaller, port: Port) -> _Reverse:
        """The reverse connection over which a home asks. Raises: Refused, Full."""
        reverse = self._connections.get(member)
        if reverse is None or reverse.connection is not caller.connection:
            raise Refused("this home does not wait here")
        self._check_limits(member, port)
        return reverse

    def _check_limits(self, member: str, port: Port) -> None:
        if port not in ADOPTED and port not in self.ports:
            raise Refused("a connection ends at this home's own ports alone")
        if self._opened[member] >= CONNECTIONS_PER_MEMBER or len(self._tasks) >= MOST_TASKS:
            raise Full(f"{member} has too many connections to this home", "close some")

    def _end(self, member: str, opened: socket.socket, port: Port) -> None:
        """Hand a connection to the own port that it is meant for. Raises: Full."""
        self._ends[opened] = -1, 0
        self._look.set()
        if port in ADOPTED:
            self.adopt(opened, member)
        else:
            self._start_for(member, _join_to(opened, self.ports[port]))


async def _join_to(opened: socket.socket, place: str) -> None:
    """Carry bytes between a connection and an own port, until either side ends or fails."""
    with contextlib.suppress(OSError), opened, await open_socket(*parse_host_port(place)) as own:
        await join(opened, own)


async def _punch(helper: socket.socket) -> socket.socket:
    """Receive the address at which the other home is seen, and dial it from the same port. Raises: Unreachable."""
    own_port = helper.getsockname()[1]
    try:
        with helper:
            async with asyncio.timeout(HELPER_SECONDS):
                host, port = await receive_address(helper)
    except (OSError, TimeoutError) as error:
        raise Unreachable("the address at which the other home is seen did not come") from error
    return await punch_hole(own_port, host, port)


async def _connect(place: str, token: bytes, *, to_punch: bool = False) -> socket.socket:
    """A new connection to a data port, which begins with the token that it was asked for with. `to_punch`: from a port
    from which a third home can be dialled afterwards. Raises: Unreachable."""
    dial = open_from_own_port if to_punch else partial(open_socket, small=True)
    try:
        async with asyncio.timeout(CALL_SECONDS):
            with closing_on_error(await dial(*parse_host_port(place))) as opened:
                keep_socket_alive(opened)
                await asyncio.get_running_loop().sock_sendall(opened, greeting(token))
    except (OSError, Misconfigured) as error:
        raise Unreachable(f"cannot connect to {place}: {str(error) or 'no answer'}") from error
    return opened
