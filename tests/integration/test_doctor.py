"""Real processes: `doctor` says what is wrong with a home, and asks others whether they reach it."""

from contextlib import closing
from typing import Any

import pytest
from support.homes import Federation, Home, wait_for
from support.networks import Network, require_namespaces

from collective.cli.doctor import _other_ports, _public_addresses, _router
from collective.net.port_mapping.public import BEHIND_ANOTHER
from collective.wire import control_pb2, feed_pb2

pytestmark = pytest.mark.timeout(300)


def checks(home: Home, subject: str) -> list[dict[str, Any]]:
    document = home.run("doctor", "--json").json
    return [check for check in document["checks"] if check["subject"] == subject]


@pytest.mark.long
def test_what_doctor_finds(federation: Federation) -> None:
    """One home is reached, another tells a port where nobody listens; a third is stopped."""
    alice = federation.found("alice")
    alice.start()
    federation.join("carol").start()
    federation.connected()
    bob = federation.join("bob", published_ports=[1, 2])
    bob.start()
    wait_for(lambda: all(peer["connected"] for peer in bob.status()["peers"]), "bob to reach the others")
    wait_for(lambda: checks(alice, "ports")[0]["state"] == "ok", "alice to be reached")
    wait_for(lambda: {check["state"] for check in checks(bob, "ports")} == {"ok"}, "others to keep lines to bob")
    said = checks(bob, "ports")[0]["message"]
    assert "over a reverse connection that this home keeps to it, not at 127.0.0.1:1: nothing listens" in said
    (other_port,) = checks(bob, "endpoint")
    assert other_port["message"] == f"no other home reaches 127.0.0.1:1, and this home listens on port {bob.ports[0]}"
    assert checks(alice, "endpoint") == checks(alice, "DNS") == []
    for subject in ("certificates", "disk", "coordinator"):
        assert {check["state"] for check in checks(alice, subject)} == {"ok"}
    bob.stop()
    assert bob.run("doctor").code == 1
    assert "start it: collective" in checks(bob, "coordinator")[0]["mend"]


def test_doctor_reads_the_configuration_of_a_home_that_never_ran(federation: Federation) -> None:
    alice = federation.found("alice")
    (alice.path / "config.json").write_text('{"coordinator": {"lisen": ":8001"}}')
    assert "lisen" in alice.run("doctor").err


@pytest.mark.long
def test_doctor_names_a_member_whose_name_does_not_resolve(federation: Federation) -> None:
    """Also while another address works. No query leaves the namespaces."""
    require_namespaces()
    with closing(Network()) as network:
        here, there = network.host("alice"), network.host("bob")
        alice = federation.found("alice", address=here.address, prefix=here.prefix)
        alice.start()
        endpoints = [f"lan:{there.address}:8001", "direct:bob.invalid:8001"]
        federation.join(
            "bob", address=there.address, prefix=there.prefix, ports=[8001, 8002, 8003], endpoints=endpoints
        ).start()
        federation.connected()
        (check,) = wait_for(lambda: checks(alice, "DNS"), "the name to be looked up")
        assert check["message"] == "bob.media.collective at bob.invalid:8001: cannot be looked up: DNS gives no answer"


def test_behind_two_routers_the_outer_one_is_named_until_a_member_gets_through() -> None:
    reach = control_pb2.CheckReachReply(router_asked=True, router_problem=f"192.168.0.2: {BEHIND_ANOTHER}")
    place = reach.answers.add(member="bob").places.add(calls_reason="no answer")
    assert [(check.state, "outer router" in check.mend) for check in _router(reach)] == [("warning", True)]
    place.calls_reason = ""
    assert [check.state for check in _router(reach)] == ["ok"]


def test_a_public_address_is_named_while_members_come_only_by_other_ways() -> None:
    reach = control_pb2.CheckReachReply()
    places = reach.answers.add(over_line=True).places
    places.add(endpoint=feed_pb2.Endpoint(type="lan", grpc="192.168.1.10:8001"), calls_reason="no answer")
    assert not list(_public_addresses(reach))
    places.add(endpoint=feed_pb2.Endpoint(type="direct", grpc="vps.example.org:8001"), calls_reason="nothing listens")
    assert ["vps.example.org:8001" in check.message for check in _public_addresses(reach)] == [True]
    places[0].calls_reason = ""  # a home in the same house may be unable to use the public one
    assert not list(_public_addresses(reach))


def test_a_forwarded_port_is_named_only_while_nobody_reaches_it() -> None:
    listening = [feed_pb2.Endpoint(grpc="127.0.0.1:8001", lane="127.0.0.1:8002")]
    reach = control_pb2.CheckReachReply(own_places=["192.168.1.10:8001", "alice.example.org:443"])
    (check,) = _other_ports(reach, listening)
    assert "unless port 443 is forwarded to 8001" in check.mend
    reach.answers.add().places.add(endpoint=feed_pb2.Endpoint(grpc="alice.example.org:443"))
    assert not list(_other_ports(reach, listening))
