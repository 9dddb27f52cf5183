"""Homes that wait to be called back: who may ask for what, how much of it, and what comes of lies."""

import asyncio
import contextlib
import socket
import tracemalloc
from collections.abc import AsyncIterator
from itertools import permutations
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from simulation.loop import VirtualLoop
from support.clocks import ManualClock
from support.homes import wait_for
from support.sockets import drop_arriving_packets

from collective.core.address import FederatedAddress
from collective.core.errors import CollectiveError, Full, NotFound, Refused, Unreachable
from collective.core.observe import SILENT
from collective.core.tasks import end_all
from collective.identity import ComponentKind
from collective.net.data import arrivals as arrivals_module
from collective.net.data import silence
from collective.net.data.arrivals import EXPECTED_AT_ONCE, Arrivals, greeting
from collective.net.data.requests import DataReply
from collective.net.data.responses import DataCaller
from collective.net.data.silence import SILENT_SECONDS, report_of
from collective.net.paths import connector
from collective.net.paths.hole_punching import receive_address
from collective.transfer.peers import reverse_client, reverse_server
from collective.transfer.peers.reverse_client import QUIET_READER_SECONDS, READER_BYTES, ReverseClient
from collective.transfer.peers.reverse_server import RateLimiter, ReverseServer
from collective.wire import lane_pb2

ALICE, BOB, CAROL = (f"{name}.media.collective" for name in ("alice", "bob", "carol"))
HELLO = b"\x16\x03\x01 as TLS begins"


class Peer:
    """Who a certificate says it is."""

    def __init__(self, address: str, kind: ComponentKind = ComponentKind.COORDINATOR) -> None:
        local, _, self.member_domain = address.partition("@")
        self.address, self.kind = FederatedAddress(local, self.member_domain), kind


class DataPort:
    """alice's, as far as connections arrive there that were asked for."""

    def __init__(self) -> None:
        self.arrivals = Arrivals()
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.listener.setblocking(False)
        self.own: list[socket.socket] = []  # connections that nobody claimed
        self.dialled: list[socket.socket] = []

    async def serve(self) -> None:
        loop = asyncio.get_running_loop()
        async with asyncio.TaskGroup() as group:
            while True:
                arrived, _ = await loop.sock_accept(self.listener)
                group.create_task(self._take(arrived))

    async def _take(self, arrived: socket.socket) -> None:
        if not await self.arrivals.claim(arrived):
            self.own.append(arrived)

    async def connect(self, first: bytes) -> socket.socket:
        opened = socket.socket()
        self.dialled.append(opened)
        opened.setblocking(False)
        await asyncio.get_running_loop().sock_connect(opened, self.listener.getsockname())
        await asyncio.get_running_loop().sock_sendall(opened, first)
        return opened


class BobsConnection:
    """The connection that bob keeps to alice: he dials back when he is asked, and echoes what comes."""

    def __init__(self, port: DataPort) -> None:
        self.port, self.closed, self.asked = port, asyncio.Event(), 0
        self.opened: list[socket.socket] = []

    async def call(self, method: int, head: bytes, *body: bytes, **settings: object) -> Any:
        self.asked += 1
        assert method == lane_pb2.LANE_CALL_BACK
        self.opened.append(await self.port.connect(greeting(lane_pb2.CallBackRequest.FromString(head).token)))
        return DataReply(b"", memoryview(b""))


class Forgotten(BobsConnection):
    """His router has forgotten this connection."""

    async def call(self, method: int, head: bytes, *body: bytes, **settings: object) -> Any:
        self.asked += 1
        await asyncio.Event().wait()


def caller(address: str, connection: object = None, kind: ComponentKind = ComponentKind.COORDINATOR) -> DataCaller:
    return DataCaller(cast(Any, Peer(address, kind)), cast(Any, connection), cast(Any, None), "203.0.113.9:4711")


@pytest.fixture
async def port() -> AsyncIterator[DataPort]:
    made = DataPort()
    serving = asyncio.create_task(made.serve())
    yield made
    serving.cancel()
    await asyncio.wait([serving])
    made.listener.close()
    for left in [*made.own, *made.dialled]:
        left.close()


@pytest.fixture
async def alice(port: DataPort) -> AsyncIterator[ReverseServer]:
    made = ReverseServer(port.arrivals, RateLimiter(10_000_000, ManualClock()), SILENT)
    yield made
    await made.close()


async def received(connection: socket.socket, size: int) -> bytes:
    async with asyncio.timeout(5):
        return await asyncio.get_running_loop().sock_recv(connection, size)


async def test_a_waiting_home_is_called_back(port: DataPort, alice: ReverseServer) -> None:
    """The connection that it opens is handed over as it is; it learns from where it is seen."""
    line = BobsConnection(port)
    reply = await alice.wait(caller(f"coord@{BOB}", line), lane_pb2.WaitRequest())
    assert reply.seen_address == "203.0.113.9:4711"
    with await alice.open(BOB, lane_pb2.LINE_DATA) as opened, line.opened[0] as his:
        await asyncio.get_running_loop().sock_sendall(his, b"anybody's TLS")
        assert await received(opened, 100) == b"anybody's TLS"
    line.closed.set()
    assert not alice.has(BOB)
    with pytest.raises(Unreachable):
        await alice.open(BOB, lane_pb2.LINE_DATA)


async def test_a_home_is_asked_again_when_its_router_forgot_the_line(port: DataPort, alice: ReverseServer) -> None:
    """The call over his old connection is lost without an error; soon after he waits on another one."""
    old, new = Forgotten(port), BobsConnection(port)
    await alice.wait(caller(f"coord@{BOB}", old), lane_pb2.WaitRequest())
    opening = asyncio.create_task(alice.open(BOB, lane_pb2.LINE_DATA))
    while not old.asked:
        await asyncio.sleep(0)
    await alice.wait(caller(f"coord@{BOB}", new), lane_pb2.WaitRequest())
    async with asyncio.timeout(4):  # a call that is lost takes five
        (await opening).close()
    assert new.asked == 1


async def test_a_home_whose_next_connection_closes_at_once_is_unreachable(port: DataPort, alice: ReverseServer) -> None:
    """For the call that was waiting on the old connection too, though a second call finds it out first."""
    old, new = Forgotten(port), BobsConnection(port)
    await alice.wait(caller(f"coord@{BOB}", old), lane_pb2.WaitRequest())
    opening = asyncio.create_task(alice.open(BOB, lane_pb2.LINE_DATA))
    while not old.asked:
        await asyncio.sleep(0)
    await alice.wait(caller(f"coord@{BOB}", new), lane_pb2.WaitRequest())
    new.closed.set()
    for call in (alice.open(BOB, lane_pb2.LINE_DATA), opening):
        with pytest.raises(Unreachable, match="has no connection"):
            await call


async def test_two_homes_are_joined(port: DataPort, alice: ReverseServer) -> None:
    """carol asks, bob is called back, and what either says reaches the other; the end does too."""
    alice.pace = AsyncMock(bytes_per_second=10_000, side_effect=lambda wanted: min(wanted, 1000))
    line = BobsConnection(port)
    await alice.wait(caller(f"coord@{BOB}", line), lane_pb2.WaitRequest())
    asked = lane_pb2.OpenLineRequest(member=BOB, port=lane_pb2.LINE_DATA)
    reply = await alice.forward(caller(f"coord@{CAROL}"), asked)
    loop = asyncio.get_running_loop()
    with await port.connect(greeting(reply.token)) as hers:
        await loop.sock_sendall(hers, HELLO)
        assert await received(line.opened[0], 100) == HELLO
        await loop.sock_sendall(line.opened[0], b"welcome")
        assert await received(hers, 100) == b"welcome"
        await loop.sock_sendall(line.opened[0], bytes(5000))
        line.opened[0].close()
        rest = b""
        while part := await received(hers, 5000):
            rest += part
        assert rest == bytes(5000)
    wanted = [call.args[0] for call in alice.pace.await_args_list]
    assert wanted == [len(HELLO), len(b"welcome"), 5000, 4000, 3000, 2000, 1000]


async def test_a_relay_ends_a_connection_that_is_lost_beyond_it(
    port: DataPort, alice: ReverseServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(silence, "UNACKNOWLEDGED_SECONDS", 0.1)
    monkeypatch.setattr(silence, "UNACKNOWLEDGED_LOOK_SECONDS", 0.02)
    line = BobsConnection(port)
    await alice.wait(caller(f"coord@{BOB}", line), lane_pb2.WaitRequest())
    reply = await alice.forward(caller(f"coord@{CAROL}"), lane_pb2.OpenLineRequest(member=BOB, port=lane_pb2.LINE_DATA))
    drop_arriving_packets(line.opened[0])
    with await port.connect(greeting(reply.token) + HELLO) as hers:
        assert await received(hers, 100) == b""


@pytest.mark.long
async def test_nine_homes_with_two_mounts_each_are_joined(port: DataPort, alice: ReverseServer) -> None:
    """Eight connections from each to each other one."""
    members = [f"home-{number}.media.collective" for number in range(9)]
    lines = {member: BobsConnection(port) for member in members}
    for member, line in lines.items():
        await alice.wait(caller(f"coord@{member}", line), lane_pb2.WaitRequest())
    tracemalloc.start()
    try:
        for asker, member in [*permutations(members, 2)] * 8:
            asked = lane_pb2.OpenLineRequest(member=member, port=lane_pb2.LINE_DATA)
            reply = await alice.forward(caller(f"coord@{asker}"), asked)
            await port.connect(greeting(reply.token) + HELLO)
            assert await received(lines[member].opened[-1], 100) == HELLO
        assert tracemalloc.get_traced_memory()[0] < 20 << 20
    finally:
        tracemalloc.stop()


async def test_a_half_closed_connection_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node has closed the connection of a removed member, which keeps its own end open."""
    monkeypatch.setattr(connector, "LINGER_SECONDS", 0)
    (member, one), (node, other) = socket.socketpair(), socket.socketpair()
    with member, one, other:
        one.setblocking(False)
        other.setblocking(False)
        with node:
            node.sendall(b"last words")
        joining = asyncio.create_task(connector.join(one, other))
        await asyncio.wait([joining], timeout=5)
        assert isinstance(joining.exception(), TimeoutError)
        assert member.recv(100) == b"last words"


async def test_who_may_not_ask(port: DataPort, alice: ReverseServer) -> None:
    """Whoever asks for a member that is not there, and anybody where nothing is forwarded."""
    asked = lane_pb2.OpenLineRequest(member=BOB, port=lane_pb2.LINE_DATA)
    with pytest.raises(NotFound):
        await alice.forward(caller(f"coord@{CAROL}"), asked)
    line = BobsConnection(port)
    await alice.wait(caller(f"coord@{BOB}", line), lane_pb2.WaitRequest())
    alice.pace = RateLimiter(0, ManualClock())
    with pytest.raises(Refused, match="forwards nothing"):
        await alice.forward(caller(f"coord@{CAROL}"), asked)
    assert not line.asked


async def test_one_member_cannot_take_all_lines(
    port: DataPort, alice: ReverseServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """carol asks again and again and never comes: she reaches her limit, dave does not notice."""
    monkeypatch.setattr(reverse_server, "CONNECTIONS_PER_MEMBER", 3)
    await alice.wait(caller(f"coord@{BOB}", BobsConnection(port)), lane_pb2.WaitRequest())
    asked = lane_pb2.OpenLineRequest(member=BOB, port=lane_pb2.LINE_DATA)
    for _ in range(3):
        await alice.forward(caller(f"coord@{CAROL}"), asked)
    with pytest.raises(Full):
        await alice.forward(caller(f"coord@{CAROL}"), asked)
    await alice.forward(caller("coord@dave.media.collective"), asked)


async def test_a_token_counts_once_and_for_a_moment(port: DataPort, monkeypatch: pytest.MonkeyPatch) -> None:
    """Guesses and repetitions are closed; ordinary connections go where they always went."""
    monkeypatch.setattr(arrivals_module, "ARRIVAL_SECONDS", 0.05)
    with port.arrivals.expect(BOB) as arrival:
        with await port.connect(greeting(arrival.token)), await arrival.connection():
            pass
        for wrong in (greeting(arrival.token), greeting(bytes(16)), b"\0" * 24):
            with await port.connect(wrong) as guessed:
                assert await received(guessed, 1) == b""
    with port.arrivals.expect(BOB) as arrival, pytest.raises(Unreachable):
        await arrival.connection()
    with await port.connect(greeting(arrival.token)) as late:
        assert await received(late, 1) == b""
    with await port.connect(HELLO):
        while not port.own:
            await asyncio.sleep(0)
        assert await received(port.own[0], 100) == HELLO, "nothing of it was taken away"


async def test_half_open_connections_have_a_limit() -> None:
    """Of each member."""
    arrivals = Arrivals()
    with contextlib.ExitStack() as open_now:
        for _ in range(EXPECTED_AT_ONCE):
            open_now.enter_context(arrivals.expect(BOB))
        with pytest.raises(Full):
            open_now.enter_context(arrivals.expect(BOB))
        open_now.enter_context(arrivals.expect(CAROL))
    with arrivals.expect(BOB):
        pass


async def test_a_tunnel_leads_only_to_a_registered_node(port: DataPort, alice: ReverseServer) -> None:
    carol, node = caller(f"coord@{CAROL}"), f"node-02@{ALICE}"
    alice.pace = RateLimiter(0, ManualClock())
    with socket.create_server(("127.0.0.1", 0)) as listener:
        place = f"127.0.0.1:{listener.getsockname()[1]}"
        alice.node_places = lambda address: [place] if address == node else []
        with pytest.raises(NotFound):
            await alice.open_tunnel(carol, lane_pb2.OpenTunnelRequest(node_address=place))
        reply = await alice.open_tunnel(carol, lane_pb2.OpenTunnelRequest(node_address=node))
        with socket.create_connection(port.listener.getsockname()) as hers, listener.accept()[0] as at_node:
            hers.sendall(greeting(reply.token) + b"TLS")
            at_node.setblocking(False)
            assert await received(at_node, 100) == b"TLS"
    with pytest.raises(Unreachable, match="does not answer"):
        await alice.open_tunnel(carol, lane_pb2.OpenTunnelRequest(node_address=node))


@pytest.mark.parametrize("count", [1, 4, 72])
def test_forwarding_keeps_to_its_rate_and_no_connection_seems_silent(count: int) -> None:
    async def share() -> None:
        now = asyncio.get_running_loop().time
        pace, began = RateLimiter(1_000_000, Mock(monotonic=now)), now()

        async def send(left_bytes: int) -> None:
            while left_bytes:
                async with asyncio.timeout(SILENT_SECONDS):
                    left_bytes -= await pace(left_bytes)

        await asyncio.gather(*(send(5_000_000 // count) for _ in range(count)))
        assert 4.5 < now() - began < 5.1

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(share())


async def test_a_home_opens_only_its_own_ports() -> None:
    """And only to the one at which it waits."""

    def adopt(opened: socket.socket, whose: str) -> None:
        raise AssertionError

    bob = ReverseClient(cast(Any, None), dict, {lane_pb2.LINE_CALLS: "127.0.0.1:8001"}, adopt, ManualClock(), SILENT)
    asked = lane_pb2.CallBackRequest(token=bytes(16), port=lane_pb2.LINE_CALLS)
    with pytest.raises(Refused, match="does not wait"):
        await bob._call_back(ALICE, caller(f"coord@{ALICE}"), asked)
    with pytest.raises(Refused, match="does not wait"):
        await bob._punch_hole_back(ALICE, caller(f"coord@{ALICE}"), lane_pb2.MeetBackRequest(port=lane_pb2.LINE_CALLS))
    connection = cast(Any, object())
    bob._connections[ALICE] = cast(Any, type("Line", (), {"connection": connection, "place": "127.0.0.1:1"})())
    asked = lane_pb2.CallBackRequest(token=bytes(16), port=lane_pb2.LINE_NODE)
    with pytest.raises(Refused, match="own ports"):
        await bob._call_back(ALICE, caller(f"coord@{ALICE}", connection), asked)


async def test_without_a_third_home_only_the_callers_public_address_is_dialled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reverse_client, "punch_hole", punch := AsyncMock(side_effect=Unreachable("no answer")))
    monkeypatch.setattr(reverse_client, "CONNECTIONS_PER_MEMBER", 1)
    bob = ReverseClient(cast(Any, None), dict, {}, Mock(), ManualClock(), SILENT)

    def ask(seen: str, source_port: int, member: str = CAROL) -> int:
        request = lane_pb2.PunchRequest(port=lane_pb2.LINE_DATA, source_port=source_port)
        return bob.punch_hole_alone(Mock(peer=Peer(f"coord@{member}"), seen_address=seen), request).source_port

    for wrong in (("192.168.1.1:9", 80), ("127.0.0.1:9", 80), ("203.0.113.9:9", 0), ("203.0.113.9:9", 1 << 16)):
        with pytest.raises(Unreachable):
            ask(*wrong)
    for _ in range(2):
        ask("203.0.113.8:9", 5000, ALICE)
        own_port = ask("203.0.113.9:9", 5000)
        with pytest.raises(Full):
            ask("203.0.113.9:9", 5001)
        while bob._opened.total():
            await asyncio.sleep(0)
        punch.assert_awaited_with(own_port, "203.0.113.9", 5000)


async def test_a_home_notices_that_nobody_takes_what_it_sends() -> None:
    """Its router may have forgotten the connection, so it checks its reverse connections at once."""
    clock = ManualClock()
    bob = ReverseClient(cast(Any, None), dict, {}, lambda opened, member: None, clock, SILENT)
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as opened:
        bob._end(ALICE, opened, lane_pb2.LINE_DATA)
        assert not bob._may_be_cut_off()
        assert not bob._may_be_cut_off(), "nothing is on its way"
        opened.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            while True:
                opened.send(bytes(1 << 20))
        wait_for(lambda: bob._may_be_cut_off() and bob._stalled, "the connection to stall")
        clock.advance(QUIET_READER_SECONDS)
        assert not bob._may_be_cut_off(), "said once"
    assert not bob._may_be_cut_off(), "it has ended"


async def test_a_home_checks_its_router_while_a_reader_is_quiet() -> None:
    """The reader's requests may no longer arrive. Gossip alone, and a reader that left long ago, cost no checks."""
    clock = ManualClock()
    bob = ReverseClient(cast(Any, None), dict, {}, lambda opened, member: None, clock, SILENT)
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as opened:
        bob._end(ALICE, opened, lane_pb2.LINE_DATA)

        def send(size_bytes: int) -> None:
            for _ in range(size_bytes // 1024):
                opened.sendall(bytes(1024))
                reader.recv(1024, socket.MSG_WAITALL)
            wait_for(lambda: not report_of(opened).under_way, "the acknowledgement")

        with listener.accept()[0] as reader:
            send(2048)
            assert [bob._may_be_cut_off() for _ in range(2)] == [False, False]
            send(2 * READER_BYTES)
            assert [bob._may_be_cut_off() for _ in range(3)] == [False, True, True]
            clock.advance(QUIET_READER_SECONDS)
            assert not bob._may_be_cut_off()


async def test_a_home_checks_its_router_when_a_copy_stops_arriving() -> None:
    """Not while it trickles in: the answer would wait in the sender's full buffer."""
    bob = ReverseClient(cast(Any, None), dict, {}, lambda opened, member: None, ManualClock(), SILENT)
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as opened:
        bob._end(ALICE, opened, lane_pb2.LINE_DATA)
        with listener.accept()[0] as sender:
            for size_bytes in (2 * READER_BYTES, READER_BYTES // 8):
                for _ in range(size_bytes // 1024):
                    sender.sendall(bytes(1024))
                    opened.recv(1024, socket.MSG_WAITALL)
                assert not bob._may_be_cut_off()
            assert bob._may_be_cut_off()


async def heard(told: bytes) -> tuple[str, int]:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        theirs.sendall(told)
        theirs.shutdown(socket.SHUT_WR)
        return await receive_address(ours)


@pytest.mark.parametrize("told", ["192.168.1.1:80", "127.0.0.1:22", "[fe80::1]:80", "router:80", "203.0.113.7:0", ""])
async def test_a_helper_that_lies_sends_nobody_into_a_home_network(told: str) -> None:
    """Only public addresses are dialled."""
    with pytest.raises(Unreachable):
        await heard(f"{told}\n".encode())
    assert await heard(b"203.0.113.7:4711\n") == ("203.0.113.7", 4711)


@given(st.binary(max_size=100))
def test_no_answer_of_a_helper_breaks_its_reader(told: bytes) -> None:
    """It is a place, or an error of ours."""
    with contextlib.suppress(CollectiveError):
        asyncio.run(heard(told))


async def test_a_dial_that_times_out_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    """A timeout has no text of its own."""

    async def silent(host: str, port: int, small: bool) -> socket.socket:
        raise TimeoutError

    monkeypatch.setattr(reverse_client, "open_socket", silent)
    with pytest.raises(Unreachable, match="8002: no answer"):
        await reverse_client._connect("alice.invalid:8002", bytes(16))


async def test_a_home_on_a_slow_line_keeps_one_reverse_connection() -> None:
    """Were it dialled again meanwhile, it would be called back over the second connection, and refuse that."""
    clock, looked, dialled = ManualClock(), asyncio.Event(), []

    async def dial(address: FederatedAddress, place: str, handlers: object) -> None:
        dialled.append(place)
        await asyncio.Event().wait()

    def places() -> dict[str, list[str]]:
        looked.set()
        return {ALICE: ["alice.invalid:8002"]}

    bob = ReverseClient(cast(Any, dial), places, {}, lambda opened, member: None, clock, SILENT)
    running = asyncio.create_task(bob.run())
    for _ in range(8):
        await looked.wait()
        looked.clear()
        clock.advance(3)
        bob.look()
    await end_all([running])
    assert len(dialled) == 1


async def test_no_more_reverse_connections_are_kept_than_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also when all members appear at once, and are dialled before the first one has answered."""
    monkeypatch.setattr(reverse_client, "MOST_SERVERS", 1)
    connections: list[Server] = []

    class Server:
        is_closed = was_asked = False
        closed, peer_place = asyncio.Event(), "127.0.0.1:8002"

        async def call(self, *call: object, **settings: object) -> DataReply:
            self.was_asked = True
            return DataReply(b"", memoryview(b""))

        def abort(self, reason: CollectiveError) -> None:
            self.is_closed = True

    async def dial(address: FederatedAddress, place: str, handlers: object) -> Server:
        connections.append(Server())
        return connections[-1]

    places = {ALICE: ["alice.invalid:8002"], CAROL: ["carol.invalid:8002"]}
    bob = ReverseClient(cast(Any, dial), lambda: places, {}, lambda opened, member: None, ManualClock(), SILENT)
    running = asyncio.create_task(bob.run())
    try:
        async with asyncio.timeout(5):
            while sum(connection.was_asked for connection in connections) < 2:
                await asyncio.sleep(0)
        assert len(bob.members) == 1
        assert sorted(connection.is_closed for connection in connections) == [False, True]
    finally:
        await end_all([running])


async def test_a_home_calls_back_at_the_address_that_answered(port: DataPort) -> None:
    """Not at the name: its other addresses may be dead, or its name server."""

    class Server:
        is_closed, closed = False, asyncio.Event()
        peer_place = f"127.0.0.1:{port.listener.getsockname()[1]}"

        async def call(self, *call: object, **settings: object) -> DataReply:
            return DataReply(b"", memoryview(b""))

        def abort(self, reason: CollectiveError) -> None: ...

    async def dial(address: FederatedAddress, place: str, handlers: object) -> Server:
        return server

    server, places = Server(), {ALICE: ["localhost:0"]}
    bob = ReverseClient(cast(Any, dial), lambda: places, {}, lambda opened, _: opened.close(), ManualClock(), SILENT)
    running = asyncio.create_task(bob.run())
    try:
        async with asyncio.timeout(5):
            while not bob.members:
                await asyncio.sleep(0)
            asked = lane_pb2.CallBackRequest(token=bytes(16), port=lane_pb2.LINE_DATA)
            assert await bob._call_back(ALICE, caller(f"coord@{ALICE}", server), asked) == lane_pb2.CallBackReply()
    finally:
        await end_all([running])
