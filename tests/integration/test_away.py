"""Real processes and a year: a member that was away comes back to renewed certificates, folded feeds, ended rights."""

import json
import os
import signal
from pathlib import Path

import pytest
from integration.test_snapshots import DROP_SECONDS, DROPS_AT_ONCE, fold_often, told
from support.calendar import days_later
from support.homes import Federation, Home, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]  # many commands, each a process of its own

COMPONENTS = (("coordinator", "coord"), ("node", "node-01"), ("client", "client"))


def put(home: Home, tmp_path: Path, path: str) -> None:
    file = tmp_path / "content"
    file.write_text(f"the content of {path}")
    home.ok("put", file, path)


def names(home: Home, path: str) -> set[str]:
    return set(home.run("ls", path).out.split())


def a_year_later(home: Home) -> None:
    """Its machine's clock goes on; its certificates, which have ended, are renewed by the CA that it holds."""
    home.prefix = days_later(366)
    for kind, name in COMPONENTS:
        home.ok("federation", "ca", "sign-component", "--type", kind, "--name", name, "--renew")


def test_a_member_away_for_a_year(federation: Federation, tmp_path: Path) -> None:
    """carol, who keeps no copies for others, left with rights to two DataStores. When she is back, the ended right
    opens nothing new, the standing one brings a year's changes, and a right given anew brings the other DataStore,
    whose entries were dropped meanwhile."""
    days_later(1)
    alice = federation.found("alice")
    fold_often(alice)
    alice.start()
    bob, dave, carol = (federation.join(name) for name in ("bob", "dave", "carol"))
    for home in (bob, dave):
        home.start()
    carol.start("--pledge", "0")
    federation.connected()
    lent = "/lent"
    for path in ("/shared", lent):
        alice.ok("datastore", "create", path, *DROPS_AT_ONCE)
    assert "carol.media.collective" not in alice.ok("datastore", "show", lent, "--json").json["hosts"]
    for path, until in (("/shared", ()), (lent, ("--until", "30d"))):
        alice.ok("datastore", "grant", path, "read", "carol@media.collective", *until)
        put(alice, tmp_path, f"{path}/before")
        wait_for(lambda path=path: names(carol, path) == {"before"}, f"carol to list {path}")
    for home in federation.homes.values():
        home.stop()

    for home in (alice, bob, dave):
        a_year_later(home)
        home.start()
    for number in range(22):  # one after the other: what is put at once may share an entry
        put(alice, tmp_path, f"{lent}/new-{number}")
    put(alice, tmp_path, "/shared/new")
    wait_for(lambda: told(alice, "snapshot.dropped"), "alice to drop entries that carol may not follow", DROP_SECONDS)

    a_year_later(carol)
    carol.start("--pledge", "0")
    wait_for(lambda: names(carol, "/shared") == {"before", "new"}, "carol to have a year's changes")
    carol.ok("get", "/shared/new", tmp_path / "back")
    assert (tmp_path / "back").read_text() == "the content of /shared/new"
    assert carol.status()["doubt"] is None
    assert "new-3" not in names(carol, lent)
    assert carol.run("get", f"{lent}/new-3", tmp_path / "none").code == 1

    for host in (bob, dave):  # they keep the entries for half a minute longer than alice, and would send them
        host.stop()
    alice.ok("datastore", "grant", lent, "read", "carol@media.collective")
    everything = {"before", *(f"new-{number}" for number in range(22))}
    wait_for(lambda: names(carol, lent) == everything, "carol to list what is lent to her again")
    wait_for(lambda: told(carol, "snapshot.started_from"), "carol to log that she started from a snapshot")
    carol.ok("get", f"{lent}/new-3", tmp_path / "again")
    assert (tmp_path / "again").read_text() == f"the content of {lent}/new-3"
    put(alice, tmp_path, f"{lent}/last")
    wait_for(lambda: "last" in names(carol, lent), "carol to follow on")


def test_copies_at_a_home_that_does_not_come_back(federation: Federation, tmp_path: Path) -> None:
    """After a while another home has the file too, and it can be read there when its owner's home is off as well."""
    alice = federation.found("alice")
    alice.ok("datastore", "create", "/shared", "--replicas", "2")
    settings = alice.path / "config.json"
    changed = json.loads(settings.read_text())
    changed.setdefault("coordinator", {})["rereplicate_after"] = "3s"
    changed["alerts"] = {"after": "1s"}  # health is looked at as often as that needs
    settings.write_text(json.dumps(changed))
    alice.start()
    others = [federation.join(name) for name in ("bob", "carol")]
    for home in others:
        home.start()
    federation.connected()
    alice.ok("datastore", "grant", "/shared", "read", "*@media.collective")
    film = tmp_path / "film"
    film.write_bytes(os.urandom(200_000))
    alice.ok("put", film, "/shared/film")

    def holders() -> set[str]:
        (listed,) = alice.ok("ls", "--json", "/shared").json["files"]
        return {holder.partition(".")[0] for holder in listed["holders"]}

    wait_for(lambda: len(holders()) == 2, "the second copy")
    lost, left = sorted(others, key=lambda home: home.name not in holders())
    lost.kill()
    wait_for(lambda: left.name in holders(), "a copy at the third home", 60)
    assert lost.name in holders(), "its copy counts again when it comes back"
    alice.stop()
    left.ok("get", "/shared/film", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == film.read_bytes()


def test_new_files_get_their_second_copy_elsewhere_when_the_chosen_home_dies(
    federation: Federation, tmp_path: Path
) -> None:
    """bob's machine hangs, so that he is still chosen for about half of the new files. What he holds is not copied."""
    alice = federation.found("alice")
    alice.start()
    bob, carol = (federation.join(name) for name in ("bob", "carol"))
    for home in (bob, carol):
        home.start()
    federation.connected()
    alice.ok("datastore", "create", "/saved", "--strategy", "backup", "--replicas", "2")
    source = tmp_path / "files"
    source.mkdir()

    def holders(folder: str) -> list[list[str]]:
        return [sorted(listed["holders"]) for listed in alice.ok("ls", "--json", folder).json["files"]]

    def save(folder: str) -> list[list[str]]:
        for number in range(16):
            (source / str(number)).write_bytes(os.urandom(10_000))
        alice.ok("put", source, folder)
        return holders(folder)

    before = save("/saved/before")
    assert bob.coordinator is not None
    bob.coordinator.send_signal(signal.SIGSTOP)
    try:
        assert save("/saved/after") == [["alice.media.collective", "carol.media.collective"]] * 16
        assert holders("/saved/before") == before
    finally:
        bob.kill()


def test_a_home_learns_that_the_storage_node_of_a_friend_is_down(federation: Federation, tmp_path: Path) -> None:
    """bob's coordinator answers all the while, and his film lies on that node alone."""
    alice, bob = federation.found("alice"), federation.join("bob")
    for home in (alice, bob):
        home.start()
    federation.connected()
    bob.ok("datastore", "create", "/films", "--replicas", "1")
    bob.ok("datastore", "grant", "/films", "read", "alice@media.collective")
    (tmp_path / "film").write_bytes(os.urandom(100_000))
    bob.ok("put", tmp_path / "film", "/films/film")
    bob.stop()
    storage, bob.storage = bob.storage, ""
    bob.start()
    wait_for(lambda: "node-01@bob" in alice.run("health", "check").out, "alice to name the node")
    assert alice.run("health", "check").code == 2
    bob.stop()
    bob.storage = storage
    bob.start()
    wait_for(lambda: alice.run("health", "check").code == 0, "the film to count as readable again")


def test_films_avoid_a_home_that_is_often_away(federation: Federation, tmp_path: Path) -> None:
    """bob answers now, but alice's home has seen him off every night for two weeks. Backups go to him all the same."""
    alice = federation.found("alice")
    seen = {"attendance": {"bob.media.collective": [14 * 86400, 14 * 7 * 3600]}}
    alice.start()
    for name in ("bob", "carol"):
        federation.join(name).start()
    alice.stop()
    (alice.path / "health.json").write_text(json.dumps(seen))
    alice.start()
    federation.connected()
    source = tmp_path / "files"
    source.mkdir()
    for number in range(24):
        (source / str(number)).write_bytes(os.urandom(100_000))

    def holders(path: str, strategy: str) -> set[str]:
        alice.ok("datastore", "create", path, "--strategy", strategy, "--replicas", "2")
        wait_for(lambda: len(alice.ok("datastore", "show", path, "--json").json["hosts"]) == 2, "both to be hosts")
        alice.ok("put", source, f"{path}/files", "--level", "two")
        files = alice.ok("ls", "--json", f"{path}/files").json["files"]
        return {holder.partition(".")[0] for listed in files for holder in listed["holders"]}

    assert holders("/saved", "backup") == {"alice", "bob", "carol"}
    assert holders("/films", "media") == {"alice", "carol"}
    assert [peer["often_away"] for peer in alice.status()["peers"]] == [True, False]
    assert alice.run("status").out.count("often away") == 1
