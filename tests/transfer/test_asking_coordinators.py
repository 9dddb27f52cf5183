"""Where another member's nodes are dialled, by the place where its coordinator answers."""

from collections.abc import Sequence
from typing import Any

from support.clocks import ManualClock
from support.grpc_only import calls_by_grpc

from collective.core.address import FederatedAddress
from collective.net.calls import PING
from collective.net.paths.table import PathTable
from collective.transfer.peers.client import PeerCalls
from collective.wire import control_pb2, feed_pb2

BOB = "bob.media.collective"
LAN, WAN, VPN = "192.168.1.10:8001", "bob.example.org:8001", "10.8.0.2:8001"


class Lines:
    """In place of channels and of the peer directory: bob answers `at` one place, by gRPC."""

    def __init__(self, at: str) -> None:
        self.at = at
        self.lines: list[feed_pb2.Endpoint] = []
        self.paths = PathTable(ManualClock(), known=lambda domain: {"10.8.0.2": ("vpn", 0)})

    def endpoints(self, domain: str) -> Sequence[feed_pb2.Endpoint]:
        return [feed_pb2.Endpoint(grpc=place) for place in (LAN, WAN, VPN)] + self.lines

    async def first_place(self, peer: FederatedAddress, places: Sequence[str], seconds: float) -> str:
        assert self.at in places
        return self.at

    async def unary(self, peer: FederatedAddress, place: str, *words: Any) -> control_pb2.PingReply:
        return control_pb2.PingReply()


def coordinators(lines: Lines) -> PeerCalls:
    return calls_by_grpc(lines, lines, lines.paths)


async def ping(asking: PeerCalls) -> None:
    await asking.call(BOB, PING, control_pb2.PingRequest(), 30.0)


async def test_a_node_that_listens_everywhere_is_where_its_coordinator_answered() -> None:
    """A home that was told no address of its own cannot say more."""
    asking = coordinators(Lines(WAN))
    node = control_pb2.NodeLocation(
        address=f"node-01@{BOB}", lane_addresses=["0.0.0.0:8003", "[::]:8003", "10.1.1.1:1"]
    )
    assert asking.located(BOB, node) == node, "nobody was asked yet"
    await ping(asking)
    assert list(asking.located(BOB, node).lane_addresses) == ["bob.example.org:8003", "10.1.1.1:1"]


async def test_bytes_of_a_home_behind_a_router_come_over_its_line() -> None:
    """Its own network's addresses lead nowhere from here: its coordinator passes on what its nodes have."""
    grpc, lane = "127.0.0.1:4711", "127.0.0.1:4712"
    lines = Lines(grpc)
    lines.lines = [feed_pb2.Endpoint(type="line", grpc=grpc, lane=lane)]
    asking = coordinators(lines)
    asking.paths.known = lambda domain: {"127.0.0.1": ("line", 0)}
    await ping(asking)
    node = control_pb2.NodeLocation(address=f"node-01@{BOB}", lane_addresses=["0.0.0.0:8003", "192.168.1.10:8003"])
    assert not asking.located(BOB, node).lane_addresses
    coordinator = control_pb2.NodeLocation(address=f"coord@{BOB}", lane_addresses=["192.168.1.10:8002"])
    assert list(asking.located(BOB, coordinator).lane_addresses) == ["192.168.1.10:8002", lane]


async def test_bytes_come_over_the_port_that_takes_data_connections() -> None:
    """bob's router forwards one port alone. His coordinator passes on what his nodes have."""
    asking = coordinators(Lines(WAN))
    ways = asking.paths.to(FederatedAddress("coord", BOB))
    ways.order([WAN])
    ways.answered(WAN)
    coordinator = control_pb2.NodeLocation(address=f"coord@{BOB}", lane_addresses=["bob.example.org:8002"])
    assert list(asking.located(BOB, coordinator).lane_addresses) == ["bob.example.org:8002", WAN]
