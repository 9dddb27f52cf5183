"""Real processes: further machines of a home: storage nodes as the plan configures them, and clients."""

import json
import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from support.homes import Federation, Home, flip_a_byte, free_ports, wait_for

from collective.catalog import Reader
from collective.daemon import joining
from collective.daemon.coordinator_search import CoordinatorSearch, open_remote_control
from collective.daemon.home import Home as HomeFiles
from collective.daemon.runtime import SystemClock
from collective.wire import control_pb2, feed_pb2

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def alice(federation: Federation) -> Home:
    made = federation.found("alice")
    made.start()
    return made


def enrolled(alice: Home, folder: Path, name: str, *options: str) -> Home:
    """A machine's folder, and its commands."""
    line = alice.ok("enroll", "token", "--as", name, *options, "--json").json["enroll"]
    machine = Home(folder / name, name)
    assert (
        machine.ok("enroll", "--token", line.split()[-1], "--json").json["address"] == f"{name}@alice.media.collective"
    )
    return machine


@pytest.fixture
def running() -> Iterator[list[subprocess.Popen[bytes]]]:
    """Processes that a test starts."""
    started: list[subprocess.Popen[bytes]] = []
    yield started
    for process in started:
        process.terminate()
        process.wait(20)


@pytest.mark.parametrize("configured_by", ["file", pytest.param("environment", marks=pytest.mark.long)])
def test_a_node_as_the_plan_configures_it(
    configured_by: str, alice: Home, tmp_path: Path, running: list[subprocess.Popen[bytes]]
) -> None:
    """Neither says where the coordinator is: the node knows it since it was enrolled."""
    node = enrolled(alice, tmp_path, "node-02")
    section = {
        "address": "node-02@alice.media.collective",
        "coordinator": "coord@alice.media.collective",
        "storage_capacity": "1GB",
        "storage_path": str(tmp_path / "disk"),
        "labels": {"type": "spinning_disk"},
    }
    environment, options = dict(os.environ), ["--lane", f"127.0.0.1:{free_ports(1)[0]}"]
    if configured_by == "file":
        (tmp_path / "node.json").write_text(json.dumps({"node": section}))
        options += ["--config", str(tmp_path / "node.json")]
    else:
        environment |= {
            "NODE_ADDRESS": "node-02@alice.media.collective",
            "STORAGE_PATH": str(tmp_path / "disk"),
            "STORAGE_CAPACITY": "1GB",
            "CACHE_SIZE": "10MB",
        }
    with (tmp_path / "node.log").open("wb") as log:
        running.append(subprocess.Popen(node.command("node", *options), env=environment, stdout=log, stderr=log))
    wait_for(lambda: len(alice.status()["nodes"]) == 2, "the coordinator to know the node")
    assert (tmp_path / "disk").is_dir()


def test_a_second_process_takes_no_disk_for_the_first(alice: Home, tmp_path: Path) -> None:
    """The plan's node is called like the one that the coordinator runs."""
    other = alice.run("node", "--name", "node-01", "--storage", "1GB", "--storage-path", tmp_path / "disk")
    assert other.code
    assert "node-01 of this home runs already" in other.err
    assert "enroll token --as node-02" in other.err


@pytest.mark.long
def test_variables_alone_found_a_home(tmp_path: Path, running: list[subprocess.Popen[bytes]]) -> None:
    """As in a container: it has the DataStores that they name. One whose disk is not mounted is not made anew."""
    home = Home(tmp_path / "home", "alice")
    told = {"FEDERATION_DOMAIN": "media.collective", "MEMBER_DOMAIN": "alice.media.collective"}
    storage = {"STORAGE_CAPACITY": "1GB", "STORAGE_PATH": str(tmp_path / "disk")}
    environment = {**os.environ, **told, **storage, "DATASTORE_MEDIA": "/films"}
    options = ["--listen", f"127.0.0.1:{home.ports[0]}", "--http", "none"]
    with (tmp_path / "log").open("wb") as log:
        running.append(subprocess.Popen(home.command("coordinator", *options), env=environment, stdout=log, stderr=log))
    wait_for(lambda: "ready:" in (tmp_path / "log").read_text(), "the coordinator to be ready")
    wait_for(lambda: home.ok("datastore", "list", "--json").json["datastores"], "the DataStore to be made")
    assert [row["path"] for row in home.ok("datastore", "list", "--json").json["datastores"]] == ["/films"]
    away = Home(tmp_path / "away", "alice").run("coordinator", env=environment)
    assert away.code
    assert "mount the disk on which the home lies" in away.err
    assert not (tmp_path / "away").exists()


@pytest.mark.long
def test_clients_on_other_machines(alice: Home, tmp_path: Path) -> None:
    """An administrator's does what he does at the coordinator; another looks; a code is good for one machine."""
    admin = enrolled(alice, tmp_path, "desk", "--admin")
    (noted,) = (one for one in alice.ok("audit", "--json").json["entries"] if one.get("name") == "desk")
    assert noted["event"] == "CreateToken"
    assert "admin" in noted["capabilities"]
    admin.ok("datastore", "create", "/media")
    admin.ok("mkdir", "/media/films")
    assert admin.ok("federation", "invite", "create", "--datastores", "/media", "--json").json["code"]
    laptop = enrolled(alice, tmp_path, "laptop")
    assert laptop.ok("ls", "/media").out == "films/\n"
    assert laptop.ok("status", "--json").json["nodes"]
    assert laptop.ok("datastore", "show", "/media", "--json").json["path"] == "/media"
    assert "runs where the coordinator is" not in admin.run("datastore", "adopt", "/media").err
    refused = laptop.run("mkdir", "/media/series")
    assert refused.code == 1
    assert "not enrolled for admin" in refused.err
    elsewhere = laptop.run("mount", str(tmp_path / "library"))
    assert elsewhere.code == 1
    assert "runs where the coordinator is" in elsewhere.err

    line = alice.ok("enroll", "token", "--as", "node-03", "--json").json["enroll"].split()[-1]
    assert "is node-03@" in Home(tmp_path / "one", "one").ok("enroll", "--token", line).out
    assert "is enrolled as node-03 already" in Home(tmp_path / "one", "one").run("enroll", "--token", line).err
    second = Home(tmp_path / "two", "two").run("enroll", "--token", line)
    assert second.code == 1
    assert "used up" in second.err
    for name in ("node-03", "coord", "laptop"):
        taken = alice.run("enroll", "token", "--as", name)
        assert taken.code == 1, name
        assert "choose another name" in taken.err
    confused = Home(tmp_path / "three", "three").run("federation", "join", "--invite", line, "--member", "bob")
    assert confused.code == 1
    assert "collective enroll --token" in confused.err


@pytest.mark.long
def test_a_node_is_removed_once_it_is_drained(
    federation: Federation, tmp_path: Path, running: list[subprocess.Popen[bytes]]
) -> None:
    alice = federation.found("alice", storage="")
    alice.start()

    def start_node(name: str) -> None:
        options = ["--lane", f"127.0.0.1:{free_ports(1)[0]}", "--storage", "1GB"]
        command = enrolled(alice, tmp_path, name).command("node", *options)
        running.append(subprocess.Popen(command, stderr=subprocess.DEVNULL))
        wait_for(lambda: len(alice.status()["nodes"]) == len(running), "the coordinator to know the node")

    start_node("node-02")
    (tmp_path / "film").write_bytes(os.urandom(3 << 20))
    alice.ok("datastore", "create", "/media")
    alice.ok("put", tmp_path / "film", "/media/film")
    start_node("node-03")
    assert "collective node drain node-02" in alice.run("node", "remove", "node-02").err
    alice.ok("node", "drain", "node-02")
    wait_for(lambda: alice.run("node", "remove", "node-02").code == 0, "the node to be empty", 120)
    assert len(alice.status()["nodes"]) == 1
    alice.ok("get", "/media/film", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == (tmp_path / "film").read_bytes()


async def test_a_client_searches_for_a_coordinator_that_moved(alice: Home, tmp_path: Path, monkeypatch) -> None:
    laptop = HomeFiles(enrolled(alice, tmp_path, "laptop").path)
    ((domain, endpoints),) = laptop.saved_peers().items()
    announced = AsyncMock(return_value=[endpoint.grpc for endpoint in endpoints])
    monkeypatch.setattr(CoordinatorSearch, "_announced", announced)
    monkeypatch.setattr("collective.daemon.coordinator_search.places_in_dns", lookup := AsyncMock(return_value=[]))
    stale = iter([free_ports(1)[0], alice.ports[2], 0])  # nothing listens; another component answers
    for dns, searches, lookups in ("true", 0, 0), ("true", 1, 1), ("false", 2, 1):
        monkeypatch.setenv("DNS_DISCOVERY_ENABLED", dns)
        async with open_remote_control(laptop, "laptop", SystemClock()) as calls:
            assert "node-01" in (await calls.call(control_pb2.StatusRequest(), control_pb2.StatusReply)).json
        assert (announced.call_count, lookup.call_count) == (searches, lookups)
        async with open_remote_control(laptop, "laptop", SystemClock()):
            assert announced.call_count == searches, "what was found is remembered"
        laptop.save_peers({domain: [feed_pb2.Endpoint(grpc=f"127.0.0.1:{next(stale)}")]})


@pytest.mark.long
def test_a_revoked_node_is_gone_at_once(
    federation: Federation, tmp_path: Path, running: list[subprocess.Popen[bytes]]
) -> None:
    """Which files lie on it alone is said first. Afterwards nothing waits for it, and its name is free."""
    alice = federation.found("alice")
    alice.storage = ""
    alice.start()

    def start_node(name: str) -> subprocess.Popen[bytes]:
        machine = enrolled(alice, tmp_path, name)
        options = ["--lane", f"127.0.0.1:{free_ports(1)[0]}", "--storage", "1GB"]
        running.append(subprocess.Popen(machine.command("node", *options), stderr=subprocess.DEVNULL))
        return running[-1]

    old = start_node("node-02")
    wait_for(lambda: len(alice.status()["nodes"]) == 1, "the coordinator to know the node")
    (tmp_path / "film").write_bytes(os.urandom(3 << 20))
    alice.ok("datastore", "create", "/media")
    alice.ok("put", str(tmp_path / "film"), "/media/film.mkv")
    start_node("node-03")
    wait_for(lambda: len(alice.status()["nodes"]) == 2, "the coordinator to know the second node")
    old.terminate()
    old.wait(20)
    assert "node-down" in {finding["kind"] for finding in alice.status()["findings"]}

    refused = alice.run("enroll", "revoke", "node-02")
    assert refused.code == 1
    assert "lost, since they are on node-02 alone: 1 file (/media/film.mkv)" in refused.out
    assert "--yes" in refused.err
    alice.ok("enroll", "revoke", "node-02", "--yes")
    status = alice.status()
    assert [node["address"].partition("@")[0] for node in status["nodes"]] == ["node-03"]
    assert "node-down" not in {finding["kind"] for finding in status["findings"]}
    assert "node-02" not in alice.ok("df").out
    found = wait_for(
        lambda: [one["message"] for one in alice.status()["findings"] if one["kind"] == "files-lost"],
        "what only it had to be stated as lost",
    )
    assert "/media/film.mkv" in found[0]
    alice.ok("rm", "/media/film.mkv")
    kinds = {finding["kind"] for finding in alice.status()["findings"]}
    assert not kinds & {"files-lost", "node-down"}, kinds
    assert alice.ok("enroll", "token", "--as", "node-02", "--json").json["code"]


@pytest.mark.long
def test_machines_can_be_revoked_after_the_database_was_lost(
    federation: Federation, alice: Home, tmp_path: Path, running: list[subprocess.Popen[bytes]]
) -> None:
    """A node that was lost with it would hold up every repair, and a stolen laptop would keep its rights."""
    bob = federation.join("bob")
    bob.start()
    laptop, node = enrolled(alice, tmp_path, "laptop"), enrolled(alice, tmp_path, "node-02")
    options = ["--lane", f"127.0.0.1:{free_ports(1)[0]}", "--storage", "1GB"]
    running.append(subprocess.Popen(node.command("node", *options), stderr=subprocess.DEVNULL))
    with closing(Reader.open(HomeFiles(bob.path).database, "bob.media.collective")) as reader:
        wait_for(lambda: any(one.record and len(one.record.nodes) == 2 for one in reader.members()), "bob to know both")
    running[0].terminate()
    alice.kill()
    bob.stop()
    for path in alice.path.glob("catalog.db*"):
        path.unlink()
    alice.start()
    for name in ("laptop", "node-02"):  # neither "revoked already" nor "no file is lost" can be known yet
        assert "as soon as another home is reached" in alice.run("enroll", "revoke", name, "--dry-run").err
    assert "as soon as another home is reached" in alice.run("enroll", "token", "--as", "laptop").err
    bob.start()
    wait_for(lambda: alice.status()["doubt"] is None, "the database to be recovered")

    assert "a machine of this home already" in alice.run("enroll", "token", "--as", "laptop").err
    assert "further machines: laptop, node-02" in alice.run("enroll", "revoke", "labtop").err
    laptop.ok("ls", "/")
    for name in ("laptop", "node-02"):
        assert not alice.ok("enroll", "revoke", name, "--yes", "--json").json["certificate_valid"]
        alice.ok("enroll", "token", "--as", name)
    assert laptop.run("ls", "/").code
    (alice.path / "identity" / "laptop.crt").write_bytes((laptop.path / "identity" / "laptop.crt").read_bytes())
    alice.ok("enroll", "revoke", "laptop", "--yes")  # may be repeated for a certificate that lies in the home
    assert "node-down" not in {finding["kind"] for finding in alice.status()["findings"]}


@pytest.mark.long
def test_codes_end_when_they_or_an_administrators_machine_are_revoked(alice: Home, tmp_path: Path) -> None:
    def code_for(name: str, maker: Home = alice) -> str:
        return maker.ok("enroll", "token", "--as", name, "--json").json["enroll"].split()[-1]

    def works(code: str) -> bool:
        return Home(tmp_path / code[:4], "machine").run("enroll", "--token", code).code == 0

    laptop = enrolled(alice, tmp_path, "laptop", "--admin")
    enrolled(alice, tmp_path, "tv")
    codes = {name: code_for(name) for name in ("by-name", "by-code", "kept")}
    alice.ok("enroll", "revoke", "by-name")
    alice.ok("federation", "invite", "revoke", codes["by-code"])
    assert not alice.ok("enroll", "revoke", "tv@alice.media.collective").err
    assert [name for name, code in codes.items() if works(code)] == ["kept"]

    assert "enroll revoke kept" in alice.run("federation", "invite", "revoke", codes["kept"]).err

    code_for("spare")
    assert "earlier code for spare is void" in alice.ok("enroll", "token", "--as", "spare").err
    thiefs = code_for("spare", laptop)
    laptop.ok("federation", "invite", "create")
    said = alice.ok("enroll", "revoke", "laptop").err
    assert all(part in said for part in ("for spare", "enrolled machines (kept)", "1 open invite")), said
    assert not works(thiefs)


@pytest.mark.long
def test_the_coordinators_own_node_is_taken_out(alice: Home) -> None:
    """`status` names the node that the home waits for, and how to end that. It can be used again later."""

    def nodes_down() -> list[str]:
        return [one["mend"] for one in alice.status()["findings"] if one["kind"] == "node-down"]

    alice.ok("datastore", "create", "/media")
    alice.ok("put", __file__, "/media/film")
    assert "without --storage" in alice.run("enroll", "revoke", "node-01").err
    alice.stop()
    alice.storage = ""
    files = HomeFiles(alice.path)
    files.note_draining(["node-01@alice.media.collective"])
    alice.start()
    (mend,) = nodes_down()
    assert mend.endswith("collective enroll revoke node-01")
    assert "/media/film" in alice.run("enroll", "revoke", "node-01").out
    assert alice.run("enroll", "revoke", "node-01", "--json").json["lost_paths"] == ["/media/film"]
    assert alice.ok("enroll", "revoke", "node-01", "--yes", "--json").json["certificate_valid"]
    assert "taken out already" in alice.run("enroll", "revoke", "node-01").err
    assert not files.draining(), "it would take nothing after the next start"
    assert not nodes_down()
    wait_for(lambda: not alice.status()["returning_space"]["waits_for"], "deletion to go on")
    alice.stop()
    checks = alice.run("doctor", "--json").json["checks"]
    assert [check["subject"] for check in checks].count("disk") == 1, "that of the database alone"
    alice.start("--storage", "1GB")
    wait_for(lambda: alice.status()["nodes"], "the node")


def test_a_new_node_gets_a_port_that_is_free(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as running:
        taken = running.getsockname()[1]
        monkeypatch.setattr(joining, "NODE_DATA_ADDRESS", f"127.0.0.1:{taken}")
        assert taken < int(joining._free_data_address().rpartition(":")[2]) < taken + joining.NODE_PORTS


def test_enrolling_keeps_the_settings_of_a_node(alice: Home, tmp_path: Path) -> None:
    file = tmp_path / "node-02" / "node.json"
    file.parent.mkdir(mode=0o700)
    file.write_text('{"node": {"storage_path": "/mnt/disk2", "lane": "127.0.0.1:8004"}}')
    enrolled(alice, tmp_path, "node-02")
    node = json.loads(file.read_text())["node"]
    assert (node["storage_path"], node["lane"]) == ("/mnt/disk2", "127.0.0.1:8004")
    assert node["address"] == "node-02@alice.media.collective"


@pytest.mark.long
def test_a_node_and_a_client_move_to_another_member_after_one_yes(federation: Federation, tmp_path: Path) -> None:
    """As after `recover --stolen`."""
    machine = Home(tmp_path / "machine", "machine")
    keyboard, terminal = os.openpty()
    os.write(keyboard, b"y\n")
    for home in (federation.found("alice"), federation.join("bob")):
        home.start()
        for name in ("node-02", "laptop"):
            line = home.ok("enroll", "token", "--as", name, "--json").json["enroll"]
            done = machine.run("enroll", "--token", line.split()[-1], stdin=terminal)
            assert done.code == 0, done.err
    os.close(keyboard)
    os.close(terminal)
    assert machine.status()["address"] == "coord@bob.media.collective"


@pytest.mark.long
def test_a_node_with_the_only_remains_of_a_file_is_not_removed(federation: Federation, tmp_path: Path) -> None:
    """Its drain has set the broken chunk aside, whose other segments can still be read there."""
    alice = federation.found()
    alice.start()
    machine = alice.add_node()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("node", "drain", "node-01")
    (tmp_path / "film").write_bytes(bytes(range(250)) * 1200)
    alice.ok("put", tmp_path / "film", "/media/film")
    alice.ok("node", "drain", "node-01", "--undo")
    flip_a_byte(machine)
    alice.ok("node", "drain", "node-02@alice.media.collective")
    wait_for(lambda: "node-02  empty" in alice.ok("node", "list").out, "the drain to end")
    assert "has the only remains of 1 damaged file" in alice.run("node", "remove", "node-02").err
