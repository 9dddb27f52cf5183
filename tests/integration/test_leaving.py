"""Real processes: a member leaves on purpose; the others know it left, not died; it comes back."""

import json
import shutil
from pathlib import Path

import pytest
from support.homes import Federation, Home, free_ports, wait_for

pytestmark = pytest.mark.timeout(300)


def state_at(home: Home, member: str) -> str:
    """What a home thinks of a member, as `federation members` tells it."""
    rows = {row["domain"]: row for row in home.ok("federation", "members", "--json").json["members"]}
    return str(rows[f"{member}.media.collective"]["state"])


def times_thought_dead(home: Home, member: str) -> int:
    """A member that was admitted and has not started yet is, once."""
    lines = (home.path / "coordinator.log").read_text().splitlines()
    return sum("gossip.member" in line and f'"{member}.' in line and '"now": "dead"' in line for line in lines)


@pytest.fixture
def three(federation: Federation, tmp_path: Path) -> Federation:
    """alice, bob and carol; carol has a file that lies nowhere else."""
    federation.found("alice").start()
    federation.join("bob").start()
    carol = federation.join("carol")
    carol.start()
    federation.connected()
    carol.ok("datastore", "create", "/c", "--replicas", "1")
    (tmp_path / "film").write_bytes(b"x" * 100_000)
    carol.ok("put", tmp_path / "film", "/c/film")
    return federation


@pytest.mark.long
def test_a_member_leaves_and_comes_back(three: Federation) -> None:
    """What it means is said first; the others see it as left, also who was away meanwhile; then it is back."""
    alice, bob, carol = three.homes.values()
    asked = carol.run("federation", "leave")
    assert asked.code == 1
    assert "/c: 1 of your 1 file here" in asked.out
    assert "--yes" in asked.err
    assert state_at(alice, "carol") == "alive"
    bob.stop()
    wait_for(lambda: state_at(carol, "bob") == "dead", "carol to see that bob is away")
    dead = times_thought_dead(alice, "carol")
    left = carol.ok("federation", "leave", "--yes", "--json").json
    assert left["left"]
    assert left["told"] == ["alice.media.collective"]
    assert left["not_told"] == ["bob.media.collective"]
    assert carol.ended() == 0
    wait_for(lambda: state_at(alice, "carol") == "left", "alice to know that carol left")
    bob.start()
    wait_for(lambda: state_at(bob, "carol") == "left", "bob to hear it from alice")
    assert times_thought_dead(alice, "carol") == dead
    findings = " ".join(finding["message"] for finding in alice.status()["findings"])
    assert "carol.media.collective cannot be reached" not in findings
    again = carol.run("coordinator", "--federation")
    assert again.code == 1
    assert "--come-back" in again.err
    assert "--storage" in again.err, "the options of its last start"
    carol.start("--come-back")
    wait_for(lambda: state_at(alice, "carol") == state_at(bob, "carol") == "alive", "carol to be there again")


def test_the_root_holder_is_told_what_only_it_can_do(federation: Federation) -> None:
    """Whoever holds the root key hears that nobody can be admitted meanwhile; with no coordinator nobody is told."""
    alice = federation.found("alice")
    refused = alice.run("federation", "leave", "--yes")
    assert refused.code == 3
    assert "no coordinator is running" in refused.err
    alice.start()
    assert "no member can be admitted" in alice.run("federation", "leave").out


@pytest.mark.long
def test_the_local_proxies_of_a_removed_member_are_closed(federation: Federation) -> None:
    alice = federation.found(storage="")
    federation.join("bob")
    federation.join("carol")
    alice.start()
    wait_for((alice.path / "peers.json").exists, "the peer directory")
    saved = json.loads((alice.path / "peers.json").read_text())

    def listening(name: str) -> int:
        (proxy,) = (end for end in saved[f"{name}.media.collective"] if end["type"] == "line")
        sockets = Path("/proc/net/tcp").read_text()
        ports = (int(proxy[key].rpartition(":")[2]) for key in ("grpc", "lane"))
        return sum(f"0100007F:{port:04X} 00000000:0000 0A" in sockets for port in ports)

    assert listening("bob") == 2
    alice.ok("federation", "remove", "bob@media.collective", "--now")
    wait_for(lambda: not listening("bob"), "bob's proxies to be closed")
    assert listening("carol") == 2


@pytest.mark.long
def test_a_home_that_is_being_recovered_confirms_no_copy(federation: Federation, tmp_path: Path) -> None:
    """bob's disk is new. He cannot state the loss, since his recovery waits for carol."""
    alice, bob, carol = federation.found("alice"), federation.join("bob"), federation.join("carol", storage="")
    for home in (alice, bob, carol):
        home.start()
    federation.connected()
    alice.ok("datastore", "create", "/media", "--replicas", "2")
    (tmp_path / "film").write_bytes(b"x" * 100_000)
    alice.ok("put", tmp_path / "film", "/media/film", "--level", "two")
    wait_for(lambda: "stays readable there" in alice.run("federation", "leave").out, "bob to confirm his copy")
    carol.kill()
    alice.stop()  # else her first call to bob may fail, which confirms nothing either
    bob.stop()
    for path in (*bob.path.glob("catalog.db*"), bob.path / "node-01.disk"):
        path.unlink()
    shutil.rmtree(bob.path / "storage")
    bob.start()
    alice.start()
    federation.connected()
    assert "is in no other home" in alice.run("federation", "leave").out


@pytest.mark.long
@pytest.mark.parametrize("is_only_relay", [True, False])
def test_the_only_reachable_home_is_told_that_the_others_need_it(federation: Federation, is_only_relay: bool) -> None:
    alice = federation.found("alice")
    alice.start()
    federation.join("bob", hidden=is_only_relay).start()
    federation.join("carol", hidden=True).start()
    federation.connected()
    warning = "bob@media.collective, carol@media.collective may lose each other"
    wait_for(lambda: (warning in alice.run("federation", "leave").out) == is_only_relay, "the reverse connections")


@pytest.mark.long
@pytest.mark.parametrize("leaves", [True, False])
def test_the_only_reachable_home_is_found_at_a_new_address(federation: Federation, leaves: bool) -> None:
    """It cannot dial bob. If it has left, he asks for it at his start, and then once a minute."""
    alice = federation.found("alice")
    alice.start()
    bob = federation.join("bob", hidden=True)
    bob.start()
    federation.connected()
    if leaves:
        alice.ok("federation", "leave", "--yes")
        alice.ended()
        wait_for(lambda: state_at(bob, "alice") == "left", "bob to hear it")
    else:
        alice.stop()
    bob.stop()
    alice.ports = free_ports(3)
    bob.ports = free_ports(3)
    alice.start(*["--come-back"] * leaves)
    bob.name_peer(alice)
    bob.start()
    federation.connected(90)
