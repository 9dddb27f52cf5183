"""Dials by host name while DNS or one address family fails. In virtual time."""

import asyncio
import socket
from unittest.mock import Mock

import pytest
from simulation.loop import VirtualLoop

from collective.core.errors import Unreachable
from collective.daemon import saved_addresses
from collective.daemon.write_behind import HOME_WRITES
from collective.net import host_names
from collective.net.data import dial as dial_module
from collective.net.data.connection import DataConnection
from collective.net.data.dial import Dialer
from collective.net.host_names import FRESH_SECONDS, HostNames, NoIpv6Route
from collective.net.paths.table import PathTable

NAME, SIX, FOUR = "alice.example.org", "2001:db8::1", "192.0.2.1"
SERVER_FAILURE, NO_SUCH_NAME = socket.gaierror(socket.EAI_AGAIN, ""), socket.gaierror(socket.EAI_NONAME, "")


@pytest.fixture
def dns(monkeypatch):
    """`answer`: addresses or an error; `seconds`: how long it takes."""
    server = Mock(answer=[FOUR], seconds=0.01)

    async def getaddrinfo(loop, host, port, **settings):
        await asyncio.sleep(server.seconds)
        if isinstance(server.answer, Exception):
            raise server.answer
        return [socket.getaddrinfo(one, port, type=socket.SOCK_STREAM)[0] for one in server.answer]

    monkeypatch.setattr(VirtualLoop, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(host_names, "own_address_towards", lambda host, port: None)
    return server


@pytest.fixture
def run():
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        yield runner.run


def test_families_take_turns(dns, run):
    dns.answer = [SIX, "2001:db8::2", "2001:db8::3", FOUR]
    assert run(HostNames().addresses(NAME)) == [SIX, FOUR, "2001:db8::2", "2001:db8::3"]


def test_a_name_without_ipv4_on_a_machine_without_ipv6(dns, run):
    dns.answer = [SIX]
    with pytest.raises(NoIpv6Route):
        run(HostNames().addresses(NAME))


def test_the_last_answer_serves_unless_the_name_is_gone(dns, run):
    names = HostNames()
    run(names.addresses(NAME))
    dns.answer = SERVER_FAILURE
    assert run(names.addresses(NAME)) == [FOUR]
    dns.answer = NO_SUCH_NAME
    with pytest.raises(socket.gaierror):
        run(names.addresses(NAME))


def test_a_filters_answer_is_neither_dialled_nor_kept(dns, run):
    names = HostNames()
    run(names.addresses(NAME))
    dns.answer = ["0.0.0.0", "::"]
    with pytest.raises(host_names.BlockedName):
        run(names.addresses(NAME))
    dns.answer = SERVER_FAILURE
    assert run(names.addresses(NAME)) == [FOUR]


def test_a_late_answer_serves_the_next_dial(dns, run):
    names = HostNames()
    run(names.addresses(NAME))
    dns.answer, dns.seconds = ["192.0.2.2"], 9
    assert run(asyncio.wait_for(names.addresses(NAME), 2 * FRESH_SECONDS)) == [FOUR]
    assert run(asyncio.wait_for(names.addresses(NAME), 0.01)) == [FOUR], "only the first caller waits"
    run(asyncio.sleep(9))
    assert run(asyncio.wait_for(names.addresses(NAME), 2 * FRESH_SECONDS)) == ["192.0.2.2"]


def test_other_processes_use_what_the_coordinator_found(dns, run, monkeypatch, tmp_path):
    def start(**settings):
        monkeypatch.setattr(saved_addresses, "HOST_NAMES", names := HostNames())
        saved_addresses.use_saved_addresses(tmp_path, **settings)
        return names

    run(start(saves=True).addresses(NAME))
    HOME_WRITES.flush()
    dns.answer = SERVER_FAILURE
    assert run(start().addresses(NAME)) == [FOUR]
    for damaged in (b"", b"\0" * 40, b"[]", b'{"alice.example.org": 3}', b'{"alice.example.org": ["192.0.x.1"]}'):
        (tmp_path / saved_addresses.NAME).write_bytes(damaged)
        with pytest.raises(socket.gaierror):
            run(start().addresses(NAME))


@pytest.fixture
def dial(federation, clock, run, monkeypatch):
    """Dials alice by name, and returns the address that won. TCP connects everywhere; TLS stalls at `dead`."""
    shaken, alice = [], federation.address("alice", "coord")

    async def handshake(loop, make, sock, **settings):
        await asyncio.sleep(1e6 if dial.dead in sock.place else 0.1)
        shaken.append(sock.place)

    monkeypatch.setattr(dial_module, "HOST_NAMES", HostNames())
    monkeypatch.setattr(VirtualLoop, "create_connection", handshake)
    monkeypatch.setattr(DataConnection, "greeted", lambda _: asyncio.sleep(0))
    paths = PathTable(clock, connector=Mock(open=lambda peer, place: asyncio.sleep(0.01, Mock(place=place))))
    dialer = Dialer(federation.credentials("bob", "coord"), federation.trust("bob"), paths, clock)
    dial = Mock(dead=SIX, side_effect=lambda: run(dialer(alice, f"{NAME}:8001")) and shaken[-1])
    return dial


def test_a_family_that_loses_large_packets_loses_the_race(dns, dial):
    dns.answer = [SIX, FOUR]
    assert dial() == f"{FOUR}:8001"


def test_a_late_answer_with_a_new_address_is_dialled_at_once(dns, dial):
    dns.answer = ["192.0.2.9"]
    dial()
    dns.answer, dns.seconds, dial.dead = [FOUR], 3 * FRESH_SECONDS, "192.0.2.9"
    assert dial() == f"{FOUR}:8001"


def test_a_failed_dial_says_where_it_stopped(dns, dial, run, monkeypatch):
    dns.seconds = 60
    with pytest.raises(Unreachable, match="DNS gives no answer"):
        dial()
    dns.seconds, dns.answer = 0.01, NO_SUCH_NAME
    run(asyncio.sleep(60))
    with pytest.raises(Unreachable, match="check its spelling"):
        dial()
    dns.answer = [SIX]
    with pytest.raises(Unreachable, match="only IPv6 addresses"):
        dial()
    monkeypatch.setattr(host_names, "own_address_towards", lambda host, port: "2001:db8::7")
    with pytest.raises(Unreachable, match="accepts the connection, but did not answer"):
        dial()
