"""A home whose addresses change tells the others."""

from unittest.mock import Mock, patch

import pytest
from support.clocks import ManualClock

from collective.core.observe import SILENT
from collective.daemon.coordinator.inbound_paths import InboundPaths
from collective.daemon.coordinator.own_endpoints import machine_endpoints
from collective.daemon.joining import place_as_endpoint
from collective.net.port_mapping.gateways import Gateway
from collective.net.port_mapping.packets import OpenedPort
from collective.wire.feed_pb2 import Endpoint


def test_a_new_address_is_told_and_what_the_router_opened_stays() -> None:
    old, new = Endpoint(type="lan", grpc="192.168.1.10:8001"), Endpoint(type="lan", grpc="192.168.1.23:8001")
    opened = Endpoint(type="direct", grpc="203.0.113.7:8001", lane="203.0.113.7:8002")
    inbound = with_open_ports({}, old)
    inbound.reached_at("bob", opened.grpc)
    told, rung = inbound.context.endpoints, []
    inbound.context.catalog.notifier.notify = lambda: rung.append(1)
    move(inbound, old)
    assert (told, rung) == ([old, opened], [])
    move(inbound)
    assert told == [old, opened], "without any address the others keep what they know"
    move(inbound, new)
    assert (told, rung) == ([new, opened], [1])


def move(inbound: InboundPaths, *found: Endpoint) -> None:
    with patch("collective.daemon.coordinator.inbound_paths.own_endpoints", return_value=list(found)):
        inbound.moved()


def with_open_ports(connected: dict[str, str], *own: Endpoint) -> InboundPaths:
    """Of a home whose router does not know the public address."""
    context = Mock(endpoints=list(own), clock=ManualClock(), observer=SILENT)
    context.settings.listen, context.settings.lane = "127.0.0.1:8001", ""
    context.home_keys.chunk_secret, context.config.network.forward_rate = bytes(32), 0
    inbound = InboundPaths(context, lambda: connected)
    inbound.router._opened[Gateway("192.0.2.1", "192.0.2.2")] = [OpenedPort(one, one, "", 900) for one in (8001, 8002)]
    return inbound


def test_members_that_are_gone_do_not_outvote_a_new_public_address() -> None:
    connected = dict.fromkeys(("bob", "carol", "dave"), "")
    inbound = with_open_ports(connected)
    for member in connected:
        inbound.reached_at(member, "203.0.113.7:8001")
    inbound.reached_at("bob", "203.0.113.8:8001")
    assert [end.grpc for end in inbound.context.endpoints] == ["203.0.113.7:8001"]
    del connected["carol"], connected["dave"]
    inbound.reached_at("bob", "203.0.113.8:8001")
    assert [end.grpc for end in inbound.context.endpoints] == ["203.0.113.8:8001"]


def test_the_routers_endpoint_changes_after_the_machine_had_the_same_for_a_while() -> None:
    """As a machine without an IPv4 address has its IPv6 address, for which the router opens its firewall."""
    inbound = with_open_ports({})
    published = inbound.context.endpoints
    inbound.reached_at("bob", "203.0.113.7:8001")
    for endpoint in (published[0], Endpoint(type="lan", grpc="192.168.1.10:8001")):
        move(inbound, endpoint)
    assert [end.grpc for end in published] == ["192.168.1.10:8001", "203.0.113.7:8001"]
    inbound.reached_at("bob", "203.0.113.8:8001")
    assert [end.grpc for end in published] == ["192.168.1.10:8001", "203.0.113.8:8001"]


@pytest.mark.parametrize(("data_port", "published"), [(8002, 8001), (9000, 9000)])
def test_one_port_is_published_unless_the_data_port_was_moved(data_port: int, published: int) -> None:
    with patch("collective.daemon.coordinator.own_endpoints.own_addresses", return_value=[("direct", "192.0.2.1")]):
        (found,) = machine_endpoints(Mock(), "0.0.0.0:8001", f"0.0.0.0:{data_port}")
    assert (found.grpc, found.lane) == ("192.0.2.1:8001", f"192.0.2.1:{published}")


@pytest.mark.parametrize(("asked", "reported", "calls"), [(8001, 8002, 8001), (4443, 8001, 4443), (9002, 8002, 9001)])
def test_a_guest_keeps_the_forwarded_port_for_calls(asked: int, reported: int, calls: int) -> None:
    inside = Endpoint(grpc="192.168.1.10:8001", lane=f"192.168.1.10:{reported}")
    assert place_as_endpoint(f"192.0.2.1:{asked}", [inside]).grpc == f"192.0.2.1:{calls}"


def test_a_guest_that_was_answered_at_the_call_port_keeps_it_for_calls() -> None:
    inside = Endpoint(grpc="192.168.1.10:9001", lane="192.168.1.10:9002")
    assert place_as_endpoint("192.0.2.1:9001", [inside]).grpc == "192.0.2.1:9001"
