"""Tunnels that cannot be opened or are lost, and those to a home that does not know the method for them."""

import asyncio
import socket
from contextlib import asynccontextmanager, suppress
from unittest.mock import AsyncMock, Mock

import pytest
from simulation.loop import VirtualLoop
from support.sockets import drop_arriving_packets

from collective.core.errors import Full, Unreachable
from collective.core.tasks import end_all
from collective.net.data import silence
from collective.net.data.arrivals import greeting
from collective.net.endpoints import parse_host_port
from collective.net.packet_size import open_socket
from collective.net.paths.connector import Connector
from collective.transfer.peers.node_tunnels import _open, tunnel_to

BOB = "bob.media.collective"


async def failure_of(node, reached_at, answer=None):
    """The message with which a push to bob's node fails, and the mock that refuses connections to him."""
    calls = Mock(call_by_data=AsyncMock(side_effect=[answer]), reached_at=lambda member: reached_at)
    connector = calls.paths.connector = Connector()
    connector.open = AsyncMock(side_effect=ConnectionRefusedError)
    try:
        with tunnel_to(calls, BOB, f"{node}@{BOB}") as place:
            reader, writer = await asyncio.open_connection(*parse_host_port(place))
            await reader.read()
            writer.close()
            raise Unreachable(f"cannot reach {node} at {place}")
    except Unreachable as error:
        return error.message, connector.open
    finally:
        await connector.close()


async def test_an_earlier_release_dials_back_for_its_embedded_node():
    message, dial = await failure_of("node-01", "waiting/data")
    assert dial.await_args.args[1] == "line/node"
    assert message.endswith(f"nothing listens for {BOB}")


@pytest.mark.parametrize(("node", "place"), [("node-02", "waiting/data"), ("node-01", "203.0.113.1:8002")])
async def test_it_is_not_asked_for_another_node_or_on_a_direct_path(node, place):
    message, dial = await failure_of(node, place)
    dial.assert_not_awaited()
    assert message.endswith("has to upgrade, or to forward the port of its node")


async def test_the_error_names_the_cause_and_no_local_port():
    message, _ = await failure_of("node-01", "waiting/data", Full("too many connections"))
    assert message == "cannot reach node-01 through its coordinator; the tunnel failed: too many connections"


async def test_the_ten_segments_that_the_kernel_does_not_pace_are_small():
    calls = Mock()
    connector = calls.paths.connector = Connector()
    with tunnel_to(calls, BOB, f"node-01@{BOB}") as place, socket.create_connection(parse_host_port(place)) as opened:
        segment_bytes = opened.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
    await connector.close()
    assert 10 * segment_bytes < 30_000


async def test_another_indirect_path_is_tried_when_no_further_hole_can_be_punched():
    calls = Mock(call_by_data=AsyncMock(return_value=Mock(token=bytes(16))), reached_at=lambda member: "both-dial/data")
    with socket.create_server(("127.0.0.1", 0)) as server:
        dial = calls.paths.connector.open = AsyncMock(
            side_effect=[Unreachable("nobody introduces them"), await open_socket(*server.getsockname())]
        )
        with await _open(calls, BOB, f"node-01@{BOB}"), server.accept()[0] as arrived:
            assert arrived.recv(100) == greeting(bytes(16))
    assert [call.args[1] for call in dial.await_args_list] == ["both-dial/data", "line/data"]


@asynccontextmanager
async def open_tunnel():
    """The own node's socket, and that of bob's coordinator."""
    calls = Mock(call_by_data=AsyncMock(return_value=Mock(token=bytes(16))))
    connector, loop = Connector(), asyncio.get_running_loop()
    calls.paths.connector = connector
    with socket.create_server(("127.0.0.1", 0)) as server, tunnel_to(calls, BOB, f"node-01@{BOB}") as place:
        server.setblocking(False)
        calls.reached_at = lambda member: f"127.0.0.1:{server.getsockname()[1]}"
        with await open_socket(*parse_host_port(place)) as node, (await loop.sock_accept(server))[0] as bob:
            assert await loop.sock_recv(bob, 100) == greeting(bytes(16))
            yield node, bob
    await connector.close()


async def ended(node):
    with suppress(ConnectionResetError):
        assert not await asyncio.wait_for(asyncio.get_running_loop().sock_recv(node, 1), 10)


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(silence, "UNACKNOWLEDGED_SECONDS", 0.3)
    monkeypatch.setattr(silence, "UNACKNOWLEDGED_LOOK_SECONDS", 0.02)


@pytest.mark.usefixtures("impatient")
async def test_a_lost_tunnel_ends_and_one_that_nobody_reads_stays():
    """The second is full before the first is lost, as when the receiver waits for its disk."""
    loop, content = asyncio.get_running_loop(), bytes(32 << 20)
    async with open_tunnel() as (node, bob), open_tunnel() as (waiting_node, slow_bob):
        drop_arriving_packets(bob)
        sending = asyncio.create_task(loop.sock_sendall(waiting_node, content))
        while silence.report_of(slow_bob).quiet_seconds < 0.1:
            await asyncio.sleep(0.01)
        await loop.sock_sendall(node, b"a chunk")
        await ended(node)
        left = len(content)
        while left and (part := await loop.sock_recv(slow_bob, 1 << 20)):
            left -= len(part)
        await end_all([sending])
    assert not left


@pytest.mark.usefixtures("impatient")
async def test_a_tunnel_that_is_lost_while_the_node_awaits_an_answer_ends():
    async with open_tunnel() as (node, bob):
        drop_arriving_packets(bob)
        await ended(node)


@pytest.mark.parametrize(("round_trip_seconds", "lost_seconds"), [(0.05, 4), (3.0, 12)])
def test_a_full_buffer_gives_a_tunnel_more_time(monkeypatch, round_trip_seconds, lost_seconds):
    """A long time without anything to acknowledge does not count."""
    tcp = silence.TcpReport(round_trip_seconds=round_trip_seconds, taken_seconds=60, awaits_acknowledgement=True)
    monkeypatch.setattr(silence, "report_of", lambda connection: tcp)

    async def seconds_until_shutdown():
        now, shut = asyncio.get_running_loop().time, asyncio.Event()
        began = now()
        silence.shut_down_when_lost(Mock(fileno=lambda: 3, shutdown=lambda how: shut.set()))
        await shut.wait()
        return now() - began

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(seconds_until_shutdown()) == pytest.approx(lost_seconds, abs=1)
