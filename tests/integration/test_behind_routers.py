"""Homes behind home routers that translate addresses: how they reach each other, and what a film does meanwhile."""

import hashlib
import json
import os
import select
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.homes import Federation, Home, chunks_of, is_shown, wait_for
from support.networks import LAN_ADDRESS, Line, Network, require_namespaces
from support.routers import forget_connections, port_opener, renumber, set_nat

pytestmark = pytest.mark.long

SIZE_BYTES = (17 << 20) + 4321
# beside other tests, whose homes start meanwhile, every process may wait long for a processor
LONGEST_PAUSE_SECONDS = 20.0 if "PYTEST_XDIST_WORKER" in os.environ else 3.0


@pytest.fixture
def network() -> Iterator[Network]:
    require_namespaces()
    made = Network(prefix="203.0.113")
    yield made
    made.close()


def behind_router(federation: Federation, network: Network, name: str) -> Home:
    """A home as its owner has it: it listens everywhere and was told no address."""
    host = network.host(name, router=True)
    return federation.home(name, address="0.0.0.0", ports=[8001, 8002, 8003], prefix=host.prefix)


def found(alice: Home, *options: str) -> None:
    alice.ok("federation", "init", "--domain", "media.collective", "--member", "alice", "--no-datastores", *options)
    alice.ok("datastore", "create", "/media", "--replicas", "1")


def join(bob: Home, alice: Home, place: str) -> None:
    """With a code, which names bob's right to read."""
    invite = alice.ok("federation", "invite", "create", "--datastores", "/media:read", "--json").json
    bob.ok("federation", "join", "--invite", invite["code"], "--via", place, "--member", bob.name, "--yes")


def read_film(reader: Home, owner: Home, folder: Path, name: str) -> None:
    """The owner stores a film, the reader gets every byte of it."""
    content = os.urandom(SIZE_BYTES)
    (folder / name).write_bytes(content)
    owner.ok("put", folder / name, f"/media/{name}")
    wait_for(lambda: name in reader.run("ls", "/media").out.split(), f"{reader.name} to see {name}")
    reader.ok("get", f"/media/{name}", folder / f"{name}.got")
    got = (folder / f"{name}.got").read_bytes()
    assert hashlib.sha256(got).digest() == hashlib.sha256(content).digest()


@pytest.mark.timeout(200)
@pytest.mark.parametrize("protocol", [pytest.param("natpmp", marks=pytest.mark.byhand), "upnp"])
def test_a_film_through_a_port_that_the_router_opened(
    federation: Federation, network: Network, tmp_path: Path, protocol: str
) -> None:
    """alice's router opens ports; bob, behind another, joins, reads, and finds her again at her new address."""
    alice = behind_router(federation, network, "alice")
    bob = behind_router(federation, network, "bob")
    router = network.router("alice")
    found(alice)
    with port_opener(router, tmp_path, upnp=protocol == "upnp", natpmp=protocol == "natpmp"):
        alice.start("--open-ports")
        outside = network.hosts["alice"].public_address
        log = alice.path / "coordinator.log"
        wait_for(lambda: '"router.ports"' in log.read_text(), "the router to open ports")
        join(bob, alice, f"{outside}:{alice.ports[1]}")
        bob.start()
        read_film(bob, alice, tmp_path, "film")
        wait_for(
            lambda: f"{outside}:{alice.ports[0]}" in str(alice.ok("federation", "members").out),
            "her address to be told",
        )
        assert alice.stop() == 0
    rules = (tmp_path / "miniupnpd.log").read_text()
    assert "removing" in rules or "remov" in rules, "the ports are withdrawn at the end"


def enrol(machine: Home, home: Home) -> None:
    machine.ok(*home.ok("enroll", "token", "--as", machine.name, "--json").json["enroll"].split()[1:])


def copy_film(owner: Home, host: Home, folder: Path) -> None:
    """The owner stores a film, and waits until the host has a copy."""
    (folder / "copied").write_bytes(os.urandom(SIZE_BYTES))
    owner.ok("datastore", "create", f"/{owner.name}", "--replicas", "2")
    owner.ok("datastore", "grant", f"/{owner.name}", "read", f"{host.name}@media.collective")
    owner.ok("put", folder / "copied", f"/{owner.name}/film", "--level", "two")


@pytest.mark.timeout(200)
def test_a_home_in_the_same_house_joins_without_hairpin_nat(federation: Federation, network: Network) -> None:
    alice = behind_router(federation, network, "alice")
    public_address = network.hosts["alice"].public_address
    found(alice, "--endpoint", f"direct:{public_address}:8001")
    bob = federation.home("bob", prefix=network.second_machine("alice").prefix)
    subprocess.run([*alice.prefix, "ip", "addr", "add", "192.168.1.12/32", "dev", "eth1"], check=True)  # for mDNS
    alice.start()
    join(bob, alice, public_address)
    assert "bob" in alice.ok("federation", "members").out
    code = alice.ok("federation", "invite", "create", "--json").json["code"]
    alice.ok("federation", "invite", "revoke", code)
    late = federation.home("carol", prefix=bob.prefix).run("federation", "join", "--invite", f"{code}@{public_address}")
    assert "withdrawn" in late.err


@pytest.mark.timeout(200)
def test_one_forwarded_port_carries_copies_both_ways(federation: Federation, network: Network, tmp_path: Path) -> None:
    """alice's router forwards 8001, bob's nothing. bob's only storage node is a second machine."""
    alice, bob = (behind_router(federation, network, name) for name in ("alice", "bob"))
    network.forward("alice", [8001])
    place = f"{network.hosts['alice'].public_address}:8001"
    found(alice, "--endpoint", f"direct:{place}")
    alice.start()
    join(bob, alice, network.hosts["alice"].public_address)
    laptop = Home(tmp_path / "laptop", "laptop", prefix=network.second_machine("alice").prefix)
    enrol(laptop, alice)  # it cannot dial her public address
    assert "media" in laptop.ok("ls", "/").out
    bob.storage = ""
    bob.start()
    machine = network.second_machine("bob")
    node = Home(tmp_path / "node", "node-02", prefix=machine.prefix)
    enrol(node, bob)
    with ExitStack() as stack:
        command = node.command("node", "--storage", "1GB", "--lane", f"{machine.address}:8003")
        stack.callback(stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL)).kill)
        wait_for(lambda: bob.status()["nodes"], "bob's node to register")
        copy_film(alice, bob, tmp_path)
        copy_film(bob, alice, tmp_path)
        assert len(chunks_of(alice).keys() & chunks_of(node).keys()) == 6
    assert LAN_ADDRESS not in alice.ok("ping", "bob@media.collective").out, "there she would answer in his place"


@pytest.mark.timeout(200)
def test_a_founder_behind_a_router_adds_a_server(federation: Federation, network: Network, tmp_path: Path) -> None:
    """Only its port 8001 can be dialled, and it stores nothing. bob joins through it, and it forwards his film."""
    alice, bob, server = (behind_router(federation, network, name) for name in ("alice", "bob", "server"))
    for home in (alice, bob):
        set_nat(network.router(home.name), "random")
    network.forward("server", [8001])
    found(alice)
    alice.start()
    request, bundle = tmp_path / "request", tmp_path / "bundle"
    endpoint = f"direct:{network.hosts['server'].public_address}:8001"
    server.ok("federation", "join", "--request", request, "--member", "server", "--endpoint", endpoint)
    alice.ok("federation", "bundle", "--request", request, "--out", bundle)
    server.ok("federation", "join", "--bundle", bundle)
    server.storage = ""
    server.start()
    line = alice.ok("federation", "invite", "create", "--datastores", "/media:read", "--json").json["join"]
    federation.connected()
    wait_for(lambda: bob.run(*line.split()[1:], "--member", "bob").code == 0, "the server to know the invite")
    bob.start()
    before = network.passed_bytes("server")
    read_film(bob, alice, tmp_path, "film")
    assert network.passed_bytes("server") - before > 2 * SIZE_BYTES
    wait_for(lambda: "reaches this home through a third home" in bob.run("doctor").out, "doctor to name the path")


def reachable(federation: Federation, network: Network, name: str, domain: str = "media.collective") -> Home:
    """A home with an address of its own, which it tells; it founds the federation."""
    host = network.host(name)
    home = federation.home(name, address=host.address, ports=[8001, 8002, 8003], prefix=host.prefix)
    home.ok("federation", "init", "--domain", domain, "--member", name, "--no-datastores")
    home.start()
    return home


@pytest.mark.timeout(200)
@pytest.mark.parametrize(("narrow", "mtu"), [("bob", 1280), ("alice", 1499)])
def test_films_over_a_line_that_loses_large_packets(
    federation: Federation, network: Network, tmp_path: Path, narrow: str, mtu: int
) -> None:
    """On the way to bob, who dials, or to alice: with a short domain his part of the TLS handshake fills no packet."""
    alice, bob = reachable(federation, network, "alice", "a.lan"), behind_router(federation, network, "bob")
    network.line(Line(rtt_ms=10))
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    network.drop_large_packets(narrow, mtu)
    join(bob, alice, alice.address)
    bob.start()
    read_film(bob, alice, tmp_path, "film")
    bob.ok("datastore", "create", "/bobs", "--replicas", "2")
    bob.ok("put", tmp_path / "film", "/bobs/film", "--level", "two")


@pytest.mark.timeout(200)
@pytest.mark.parametrize("narrow", ["laptop", "alice"])
def test_an_enrolled_laptop_on_a_line_that_loses_large_packets(
    federation: Federation, network: Network, narrow: str
) -> None:
    alice, laptop = reachable(federation, network, "alice"), behind_router(federation, network, "laptop")
    network.line(Line(rtt_ms=10))
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    network.drop_large_packets(narrow, 1280)
    laptop.ok(*alice.ok("enroll", "token", "--as", "laptop", "--admin", "--json").json["enroll"].split()[1:])
    path = "/".join(["x" * 200] * 10)  # fills a packet in each direction
    laptop.ok("mkdir", "-p", f"/media/{path}")
    assert path in laptop.ok("ls", "-R", "/media").out
    alice.stop()
    assert f"nothing listens for coord@alice.media.collective at {alice.address}" in laptop.run("ls", "/media").err


@pytest.mark.timeout(200)
@pytest.mark.parametrize("nat", ["preserving", "random"])
def test_homes_behind_routers_whose_line_begins_to_lose_large_packets(
    federation: Federation, network: Network, tmp_path: Path, nat: str
) -> None:
    """Their reverse connections carry only small ones, and stay open."""
    alice, bob = joined_by_carol(federation, network, nat, delay_ms=5)
    network.drop_large_packets("bob", 1280)
    read_film(bob, alice, tmp_path, "film")


def joined_by_carol(federation: Federation, network: Network, nat: str, delay_ms: int = 0) -> tuple[Home, Home]:
    """alice, who lets bob read /media, and bob, both behind routers; only carol can be dialled."""
    carol = reachable(federation, network, "carol")
    alice, bob = (behind_router(federation, network, name) for name in ("alice", "bob"))
    if delay_ms:
        network.line(Line(rtt_ms=2 * delay_ms))
    for home in (alice, bob):
        set_nat(network.router(home.name), nat)
        invite = carol.ok("federation", "invite", "create", "--json").json
        place = f"{carol.address}:8002"
        home.ok("federation", "join", "--invite", invite["code"], "--via", place, "--member", home.name, "--yes")
        home.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
    return alice, bob


@pytest.mark.timeout(200)
@pytest.mark.parametrize(
    ("nat", "delay_ms", "direct"),
    [
        pytest.param("random", 0, False, id="forwarded", marks=pytest.mark.byhand),
        pytest.param("preserving", 0, True, id="both dial"),
        pytest.param("closed", 10, True, id="refused when too early", marks=pytest.mark.byhand),
    ],
)
def test_a_film_between_two_homes_behind_routers(
    federation: Federation, network: Network, tmp_path: Path, nat: str, delay_ms: int, direct: bool
) -> None:
    """Neither can be dialled. A third home, without a right to read, brings them together or joins them."""
    alice, bob = joined_by_carol(federation, network, nat, delay_ms)
    before = network.passed_bytes("carol")
    read_film(bob, alice, tmp_path, "film")
    passed = network.passed_bytes("carol") - before
    assert passed < SIZE_BYTES / 10 if direct else passed > 2 * SIZE_BYTES
    if direct:
        federation.connected()
        to_bob = [*alice.prefix, "ss", "-Htn", "state", "established", "dst", network.hosts["bob"].public_address]
        wait_for(lambda: subprocess.check_output(to_bob), "the coordinators to connect directly", 120)
        federation.homes["carol"].stop()
        read_film(bob, alice, tmp_path, "without-carol")
        copy_film(alice, bob, tmp_path)


@pytest.mark.timeout(200)
def test_ping_names_the_home_that_forwards_nothing(federation: Federation, network: Network) -> None:
    _, bob = joined_by_carol(federation, network, "random")
    carol = federation.homes["carol"]
    carol.stop()
    config = json.loads((carol.path / "config.json").read_text())
    config.setdefault("network", {})["forward_rate"] = 0
    (carol.path / "config.json").write_text(json.dumps(config))
    carol.start()
    refusal = 'carol.media.collective answers "this home forwards nothing"'
    wait_for(lambda: refusal in bob.run("ping", "alice@media.collective").out, "ping to name carol", 60)


@pytest.mark.timeout(200)
@pytest.mark.parametrize("event", [pytest.param("forgotten", marks=pytest.mark.byhand), "new addresses"])
def test_a_film_goes_on_when_both_routers_lose_all_connections(
    federation: Federation, network: Network, tmp_path: Path, event: str
) -> None:
    """At 25 Mbit/s, without an error: the lines are made anew while the mount has bytes that it read ahead."""
    alice, bob = joined_by_carol(federation, network, "preserving")
    content = os.urandom(30 << 20)
    (tmp_path / "film").write_bytes(content)
    alice.ok("put", tmp_path / "film", "/media/film")
    wait_for(lambda: "film" in bob.run("ls", "/media").out.split(), "bob to see the film")
    (tmp_path / "mount").mkdir()
    bob.ok("mount", tmp_path / "mount")
    longest, part_bytes = 0.0, 1 << 20
    with next((tmp_path / "mount").rglob("film")).open("rb", buffering=0) as film:
        for number in range(len(content) // part_bytes):
            if number == 6:  # it reads ahead by now
                for host, home in enumerate((alice, bob), 100):
                    if event == "forgotten":
                        forget_connections(network.router(home.name))
                    else:
                        renumber(network.router(home.name), f"203.0.113.{host}")
            began = time.monotonic()
            part = film.read(part_bytes)
            took = time.monotonic() - began
            longest = max(longest, took if number else 0.0)
            assert part == content[number * part_bytes : (number + 1) * part_bytes]
            select.select([], [], [], max(0.0, part_bytes * 8 / 25e6 - took))
    assert longest < LONGEST_PAUSE_SECONDS


@pytest.mark.byhand
@pytest.mark.timeout(900)
def test_one_home_forwards_for_nine(federation: Federation, network: Network, tmp_path: Path) -> None:
    """Each of the nine reads a file of every one through its mount, 18 at a time."""
    relay = reachable(federation, network, "relay")
    homes = [behind_router(federation, network, f"home-{number}") for number in range(9)]
    (tmp_path / "film").write_bytes(content := os.urandom(1 << 20))
    for home in homes:
        set_nat(network.router(home.name), "random")
        code = relay.ok("federation", "invite", "create", "--json").json["code"]
        home.ok("federation", "join", "--invite", code, "--via", relay.address, "--member", home.name, "--yes")
        home.start()
    federation.connected(120)
    for home in homes:
        home.ok("datastore", "create", f"/{home.name}", "--replicas", "1")
        home.ok("datastore", "grant", f"/{home.name}", "read", "*@media.collective")
        home.ok("put", tmp_path / "film", f"/{home.name}/film")
        (tmp_path / f"mount-{home.name}").mkdir()
        home.ok("mount", tmp_path / f"mount-{home.name}")
    films = [tmp_path / f"mount-{reader.name}" / owner.name / "film" for owner in homes for reader in homes]
    wait_for(lambda: all(map(is_shown, films)), "all to see all films", 120)
    with ThreadPoolExecutor(18) as readers:
        assert set(readers.map(Path.read_bytes, films)) == {content}
