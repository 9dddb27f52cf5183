"""Homes work for as long as somebody wants them: certificates are renewed at a start, while they run, and by others."""

import datetime
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
from support.calendar import following
from support.homes import Federation, Home, free_ports, wait_for

from collective.identity import load_certificate


def days_left(identity: Path, name: str) -> int:
    """By today's date, whatever the home believes."""
    ends = load_certificate(identity / f"{name}.crt").not_valid_after_utc
    return (ends - datetime.datetime.now(datetime.UTC)).days


@pytest.mark.long
@pytest.mark.timeout(240)
def test_a_home_that_runs_on_renews_all_its_machines(federation: Federation, tmp_path: Path) -> None:
    """At two thirds of their life, without a restart; a node elsewhere gets its own over the connection that it has."""
    clock = tmp_path / "clock"
    clock.write_text("+0")
    alice = federation.found("alice", prefix=following(clock))
    alice.start()
    machine = Home(tmp_path / "machine", "node-02", prefix=following(clock))
    line = alice.ok("enroll", "token", "--as", "node-02", "--json").json["enroll"]
    machine.ok("enroll", "--token", line.split()[-1])
    storage = ("--storage", "1GB", "--storage-path", tmp_path / "disk", "--lane", f"127.0.0.1:{free_ports(1)[0]}")
    with (tmp_path / "node.log").open("wb") as log:
        node = subprocess.Popen(machine.command("node", *storage), stdout=log, stderr=log)

    def all_answer() -> bool:
        return [row["answers"] for row in alice.status()["nodes"]] == [True, True]

    components = [(alice.path / "identity", name) for name in ("coord", "node-01", "client")]
    components.append((machine.path / "identity", "node-02"))
    try:
        wait_for(all_answer, "both nodes")
        clock.write_text("+62d")
        wait_for(lambda: all(days_left(*one) > 100 for one in components), "all to be renewed", 150)
        clock.write_text("+100d")
        wait_for(all_answer, "both nodes on day 100")
    finally:
        node.terminate()
        node.wait(20)


@pytest.mark.parametrize(
    "first",
    [pytest.param("bob", marks=pytest.mark.long), pytest.param("alice", marks=pytest.mark.byhand)],
)
@pytest.mark.timeout(240)
def test_after_years_without_power_all_homes_find_each_other(
    federation: Federation, tmp_path: Path, first: str
) -> None:
    """The certificates of all ended long ago. Alice's is the root home: she renews her own. Who starts before her gets
    his as soon as she is there."""
    clock = tmp_path / "clock"
    clock.write_text("+0")
    alice = federation.found("alice", prefix=following(clock))
    alice.start()
    bob = federation.join("bob", prefix=following(clock))
    bob.start()
    federation.connected()
    clock.write_text("+1200d")
    wait_for(lambda: days_left(bob.path / "identity", "member-ca") > 2500, "bob's authority to be signed again")
    alice.stop()
    bob.stop()
    clock.write_text("+4400d")
    if first == "alice":
        alice.start()
        bob.start()
    else:
        with ThreadPoolExecutor(1) as beside:
            started = beside.submit(bob.start)
            wait_for(lambda: "certificate.not_renewed" in (bob.path / "coordinator.log").read_text(), "bob to lack his")
            alice.start()
            started.result()
    federation.connected()
    (tmp_path / "film").write_bytes(b"a film" * 100_000)
    alice.ok("datastore", "create", "/media")
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
    alice.ok("put", tmp_path / "film", "/media/film")
    wait_for(lambda: bob.run("get", "/media/film", tmp_path / "again").code == 0, "bob to read it")
    assert (tmp_path / "again").read_bytes() == (tmp_path / "film").read_bytes()


@pytest.mark.byhand
@pytest.mark.timeout(900)
def test_a_home_that_was_off_for_five_years_comes_back_with_its_node(federation: Federation, tmp_path: Path) -> None:
    """The others ran on meanwhile. All of its certificates ended, those of a node elsewhere too."""
    clock = tmp_path / "clock"
    clock.write_text("+0")
    alice = federation.found("alice", prefix=following(clock))
    alice.start()
    (first,) = free_ports(1)  # the data port is the one after that for calls, where a node with old keys asks
    bob = federation.join("bob", prefix=following(clock), storage="", ports=[first, first + 1, first + 2])
    bob.start()
    federation.connected()
    machine = Home(tmp_path / "machine", "node-02", prefix=following(clock))
    line = bob.ok("enroll", "token", "--as", "node-02", "--json").json["enroll"]
    machine.ok("enroll", "--token", line.split()[-1])
    storage = ("--storage", "1GB", "--storage-path", tmp_path / "disk", "--lane", f"127.0.0.1:{free_ports(1)[0]}")

    def start_node() -> subprocess.Popen[bytes]:
        with (tmp_path / "node.log").open("ab") as log:
            return subprocess.Popen(machine.command("node", *storage), stdout=log, stderr=log)

    def works() -> bool:
        return [row["answers"] for row in bob.status()["nodes"]] == [True]

    node = start_node()
    try:
        wait_for(works, "the node")
        clock.write_text("+365d")
        wait_for(lambda: days_left(tmp_path / "machine" / "identity", "node-02") > 400, "it to be renewed", 90)
        bob.stop()
        node.terminate()
        node.wait(20)
        for years in range(2, 7):
            clock.write_text(f"+{years * 365}d")
            wait_for(lambda end=365 * years + 50: days_left(alice.path / "identity", "coord") > end, "alice", 60)  # type: ignore[misc]
        node = start_node()
        bob.start()
        federation.connected()
        wait_for(works, "the node to be back", 120)
        (tmp_path / "film").write_bytes(b"a film" * 100_000)
        bob.ok("datastore", "create", "/films")
        bob.ok("put", tmp_path / "film", "/films/film")
    finally:
        node.terminate()
        node.wait(20)


@pytest.mark.byhand
@pytest.mark.timeout(600)
def test_a_root_home_that_is_years_ahead_for_an_hour(federation: Federation, tmp_path: Path) -> None:
    """What it signs meanwhile costs the others no connection, and it comes back when its clock is right. That hour
    takes a minute: its clock runs fast."""
    clock = tmp_path / "clock"
    clock.write_text("+0 x1")
    alice = federation.found("alice", prefix=following(clock))
    alice.start()
    bob, carol = (federation.join(name) for name in ("bob", "carol"))
    bob.start()
    carol.start()
    federation.connected()

    def renewed() -> int:
        return (alice.path / "coordinator.log").read_text().count("certificate.renewed")

    def is_connected(home: Home, member: str) -> bool:
        return any(peer["connected"] for peer in home.status()["peers"] if peer["member"].startswith(f"{member}."))

    clock.write_text("+760d x60")
    wait_for(renewed, "alice to sign everything again")
    over = time.monotonic() + 60
    wait_for(lambda: time.monotonic() > over or not is_connected(bob, "carol"), "the hour to pass", 90)
    assert is_connected(bob, "carol")
    assert is_connected(carol, "bob")
    clock.write_text("+0 x1")
    federation.connected()
    log = (bob.path / "coordinator.log").read_text().splitlines()
    assert not [line for line in log if "carol" in line and '"now": "dead"' in line]


@pytest.mark.parametrize(
    "days",
    [
        pytest.param(240, id="eight-months", marks=pytest.mark.long),
        pytest.param(12 * 365, id="twelve-years", marks=pytest.mark.byhand),
    ],
)
@pytest.mark.timeout(1800)
def test_years_in_steps_of_sixty_days(federation: Federation, tmp_path: Path, days: int) -> None:
    """Three homes that are never restarted: at each step a mount shows what was written to another one, and once a year
    a command stores something that another fetches."""
    clock = tmp_path / "clock"
    clock.write_text("+0")
    alice = federation.found("alice", prefix=following(clock))
    alice.start()
    bob, carol = (federation.join(name, prefix=following(clock), storage="") for name in ("bob", "carol"))
    bob.start()
    carol.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("datastore", "grant", "/media", "read", "*@media.collective")
    wait_for(lambda: bob.run("ls", "/media").code == 0, "bob to know /media")
    content = b"a film" * 50_000
    (tmp_path / "film").write_bytes(content)
    written, shown = tmp_path / "alice's", tmp_path / "bob's"
    for home, mounted in ((alice, written), (bob, shown)):
        mounted.mkdir()
        home.ok("mount", mounted)

    def is_shown(name: str) -> bool:
        try:
            return (shown / "media" / name).read_bytes() == content
        except OSError:
            return False

    for day in range(60, days + 1, 60):
        clock.write_text(f"+{day}d")
        (written / "media" / f"film-{day}").write_bytes(content)
        wait_for(partial(is_shown, f"film-{day}"), f"bob's mount to show it on day {day}", 90)
        if day % 360 in (0, 240):
            store = partial(alice.run, "put", tmp_path / "film", f"/media/stored-{day}")
            wait_for(lambda store=store: store().code == 0, f"alice to store it on day {day}")  # type: ignore[misc]
            fetch = partial(carol.run, "get", f"/media/stored-{day}", tmp_path / f"fetched-{day}")
            wait_for(lambda fetch=fetch: fetch().code == 0, f"carol to have it on day {day}")  # type: ignore[misc]
            assert (tmp_path / f"fetched-{day}").read_bytes() == content


@pytest.mark.long
@pytest.mark.timeout(240)
def test_a_home_that_can_dial_nobody_is_brought_its_certificates(federation: Federation, tmp_path: Path) -> None:
    """A rented server, while the root's home is behind a router."""
    clock = tmp_path / "clock"
    clock.write_text("+0")
    alice = federation.found("alice", prefix=following(clock), hidden=True)
    server = federation.join("dora", prefix=following(clock))
    server.start()
    alice.name_peer(server)
    alice.start()
    federation.connected()
    alice.stop()
    server.stop()
    clock.write_text("+4400d")
    with ThreadPoolExecutor(1) as beside:
        started = beside.submit(server.start)
        wait_for(lambda: "certificate.not_renewed" in (server.path / "coordinator.log").read_text(), "its refusal")
        alice.start()
        started.result()
    federation.connected(90)


@pytest.mark.long
def test_a_node_whose_clock_is_ahead_accepts_tickets_and_is_named(federation: Federation, tmp_path: Path) -> None:
    """As with a hardware clock in local time."""
    clock = tmp_path / "clock"
    clock.write_text("+0")
    alice = federation.found("alice")
    alice.start()
    alice.add_node(following(clock))
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("node", "drain", "node-01")
    clock.write_text("+3d")
    wait_for(lambda: "is 3 days ahead of this machine's" in alice.ok("status").out, "the warning")
    (tmp_path / "film").write_bytes(bytes(range(250)) * 1200)
    alice.ok("put", tmp_path / "film", "/media/film")
    assert not list(alice.path.glob("storage/chunks/*/*")), "the other node has taken it"
    clock.write_text("+6d")  # setting its clock ends no ticket
    alice.ok("put", tmp_path / "film", "/media/again")


@pytest.mark.long
def test_status_names_a_clock_that_is_behind_while_the_homes_are_connected(
    federation: Federation, tmp_path: Path
) -> None:
    """Grants that have ended count again there."""
    clock = tmp_path / "clock"
    clock.write_text("+0")
    alice = federation.found("alice", prefix=following(clock))
    bob = federation.join("bob")
    clock.write_text("-3d")
    alice.start()
    bob.start()
    federation.connected()
    wait_for(lambda: "clock is 3 days behind that of bob" in alice.ok("status").out, "alice's warning")
    wait_for(lambda: "clock is 3 days ahead of that of alice" in bob.ok("status").out, "bob's warning")
    clock.write_text("+0")
    wait_for(lambda: "clock" not in alice.ok("status").out.splitlines()[0], "the warning to end", 60)


@pytest.mark.long
@pytest.mark.timeout(240)
@pytest.mark.usefixtures("need_fuse")
def test_fsync_waits_for_the_renewal_after_a_step_of_the_clock(federation: Federation, tmp_path: Path) -> None:
    clock = tmp_path / "clock"
    clock.write_text("+0")
    alice = federation.found("alice", prefix=following(clock))
    alice.start()
    alice.ok("datastore", "create", "/backups", "--strategy", "backup")
    alice.ok("mount", tmp_path / "library")
    clock.write_text("+100d")
    with (tmp_path / "library/backups/archive").open("wb", buffering=0) as file:
        file.write(content := os.urandom(100_000))
        os.fsync(file.fileno())
    wait_for(lambda: alice.run("get", "/backups/archive", tmp_path / "back").code == 0, "the file")
    assert (tmp_path / "back").read_bytes() == content
