"""Homes of earlier releases and of today in one federation: what a user of either does there works at both."""

import subprocess
from pathlib import Path

import pytest
from support.calendar import following
from support.homes import Federation, Home, free_ports, wait_for
from support.releases import RELEASES, prefix

from collective.daemon.home_folder import OLDER_COORDINATOR

FILM = bytes(range(256)) * 40_000  # 10 MB: two chunks


def reads(home: Home, path: str, content: bytes, target: Path) -> None:
    """`home` sees the file and gets it whole."""
    wait_for(lambda: home.run("ls", path).code == 0, f"{home.name} to see {path}")
    target.unlink(missing_ok=True)
    home.ok("get", path, target)
    assert target.read_bytes() == content


def copies(home: Home) -> dict[str, int]:
    """How many files of the home's own DataStore have so many copies; small ones lie in its entries."""
    (store,) = [row for row in home.status()["datastores"] if row["owner"].startswith(home.name)]
    return dict(store["files_by_copies"])


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("release", "founder"), [(RELEASES[0], "before"), (RELEASES[1], "before"), (RELEASES[1], "today")]
)
def test_a_release_and_today_in_one_federation(
    federation: Federation, tmp_path: Path, release: str, founder: str
) -> None:
    """Join, write for each other, keep each other's copies, restart, leave."""
    earlier = {"prefix": prefix(release, tmp_path / "release"), "http": release != RELEASES[0]}
    alice = federation.found("alice", **(earlier if founder == "before" else {}))
    bob = federation.join("bob", **(earlier if founder == "today" else {}))
    alice.start()
    bob.start()
    federation.connected()
    for home, friend in ((alice, bob), (bob, alice)):
        own, theirs = f"/of-{home.name}", tmp_path / f"{home.name}.film"
        theirs.write_bytes(FILM + home.name.encode())
        home.ok("datastore", "create", own, "--replicas", "2")
        home.ok("datastore", "grant", own, "read,write", f"{friend.name}@media.collective")
        home.ok("put", theirs, f"{own}/film")
        if home.http:  # first: a friend who reads while his copy is examined is asked again only ten minutes later
            wait_for(lambda home=home: copies(home) == {"2": 1}, f"{home.name}'s film to have two copies")
        reads(friend, f"{own}/film", theirs.read_bytes(), tmp_path / "back")
        theirs.write_bytes(b"subtitles")
        friend.ok("put", theirs, f"{own}/film.srt")
        reads(home, f"{own}/film.srt", b"subtitles", tmp_path / "back")
        if not friend.prefix:  # today's home asks the released owner whether the file is still there
            friend.ok("put", "--move", theirs, f"{own}/film.srt")
            assert not theirs.exists()
    for home, friend in ((alice, bob), (bob, alice)):
        home.kill()
        reads(friend, f"/of-{home.name}/film", FILM + home.name.encode(), tmp_path / "back")
        home.start()
        federation.connected()
        reads(home, f"/of-{friend.name}/film", FILM + friend.name.encode(), tmp_path / "back")
    if alice.http:
        alice.ok("federation", "remove", "bob", "--now")
        wait_for(lambda: bob.run("put", tmp_path / "back", "/of-alice/late").code, "bob to be refused")
        reads(alice, "/of-alice/film", FILM + b"alice", tmp_path / "back")


@pytest.mark.long
def test_commands_say_that_the_coordinator_was_not_restarted(federation: Federation, tmp_path: Path) -> None:
    alice = federation.found("alice", prefix=prefix(RELEASES[1], tmp_path / "release"))
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.prefix = []
    alice.ok("mkdir", "/media/@eaDir")
    alice.ok("rm", "/media/@eaDir@alice.media.collective")
    assert OLDER_COORDINATOR in alice.run("pin", "/media").err
    assert (
        OLDER_COORDINATOR in alice.ok("datastore", "grant", "/media", "read", "*@media.collective", "--until", "1d").err
    )
    assert OLDER_COORDINATOR in alice.run("status").out
    assert alice.run("health").code
    alice.stop()
    alice.start()
    assert OLDER_COORDINATOR not in alice.run("status").out + alice.run("ls", "/nothing").err


@pytest.mark.long
@pytest.mark.parametrize("release", RELEASES)
def test_a_release_follows_a_founder_that_was_moved(federation: Federation, tmp_path: Path, release: str) -> None:
    """Its three kinds of feed go on in new epochs: a new member, a new DataStore, and a file in an old one."""
    alice = federation.found("alice")
    bob = federation.join("bob", prefix=prefix(release, tmp_path / "release"), http=release != RELEASES[0])
    alice.ok("datastore", "create", "/old", "--replicas", "1")
    alice.ok("datastore", "grant", "/old", "read", "bob@media.collective")
    alice.start()
    bob.start()
    wait_for(lambda: bob.run("ls", "/old").code == 0, "bob's rights")
    alice.stop()
    (alice.path / "heads" / "place").unlink()
    alice.start()
    federation.join("carol")
    alice.ok("datastore", "create", "/new", "--replicas", "1")
    alice.ok("datastore", "grant", "/new", "read", "bob@media.collective")
    (tmp_path / "film").write_bytes(FILM)
    for path in ("/old/film", "/new/film"):
        alice.ok("put", tmp_path / "film", path)
        reads(bob, path, FILM, tmp_path / "back")
    assert "carol" in bob.ok("federation", "members").out
    assert (alice.path / "coordinator.log").read_text().count("catalog.epoch_opened") == 3


@pytest.mark.long
def test_a_release_that_is_reached_only_by_grpc_is_read_from(federation: Federation, tmp_path: Path) -> None:
    """Its data port and its node's port are published where nothing listens."""
    earlier = prefix(RELEASES[1], tmp_path / "release")
    alice = federation.found(prefix=earlier, address="127.0.0.2", data_host="127.0.0.3", node_host="127.0.0.1")
    bob = federation.join("bob")
    alice.start()
    bob.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
    (tmp_path / "film").write_bytes(FILM)
    alice.ok("put", tmp_path / "film", "/media/film")
    reads(bob, "/media/film", FILM, tmp_path / "back")


@pytest.mark.byhand
@pytest.mark.timeout(600)
def test_a_release_beside_homes_that_renew_their_authorities(federation: Federation, tmp_path: Path) -> None:
    """It works until its own authority ends, after two years, and again once it is updated."""
    clock = tmp_path / "clock"
    clock.write_text("+0")
    today = following(clock)
    before = [*today, *prefix(RELEASES[1], tmp_path / "release")[1:]]
    alice, bob = federation.found("alice", prefix=before), federation.join("bob", prefix=before)
    (tmp_path / "film").write_bytes(FILM)
    alice.start()
    bob.start()
    federation.connected()
    alice.ok("datastore", "create", "/media")
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
    alice.stop()
    alice.prefix = today
    alice.start()
    for day, is_updated in ((60, False), (700, False), (800, True)):
        bob.stop()
        clock.write_text(f"+{day}d")
        if is_updated:
            bob.prefix = today
        bob.start()
        wait_for(lambda day=day: alice.run("put", tmp_path / "film", f"/media/{day}").code == 0, "alice to store it")
        wait_for(lambda day=day: bob.run("get", f"/media/{day}", tmp_path / f"{day}").code == 0, f"bob on day {day}")
        assert (tmp_path / f"{day}").read_bytes() == FILM


@pytest.mark.long
def test_a_node_is_upgraded_before_a_coordinator_whose_ports_are_apart(federation: Federation, tmp_path: Path) -> None:
    """The node knows only the gRPC port, where that release takes no data connections."""
    grpc, _, data, node = free_ports(4)
    earlier = prefix(RELEASES[1], tmp_path / "release")
    alice = federation.found(prefix=earlier, ports=[grpc, data, node], storage="")
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    machine = federation.home("machine", prefix=earlier)
    code = alice.ok("enroll", "token", "--as", "node-02", "--json").json["code"]
    machine.ok("enroll", "--token", f"{code}@127.0.0.1:{data}")
    machine.prefix = []
    options = "--storage", "1GB", "--lane", f"127.0.0.1:{node}", "--coordinator", f"127.0.0.1:{grpc}"
    alice.nodes.append(subprocess.Popen(machine.command("node", *options)))
    wait_for(lambda: any(row["answers"] for row in alice.status()["nodes"]), "the node to register")
    (tmp_path / "film").write_bytes(FILM)
    alice.ok("put", tmp_path / "film", "/media/film")
    reads(alice, "/media/film", FILM, tmp_path / "back")


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("release", RELEASES)
def test_an_adopter_fetches_from_a_release_that_may_not_read(
    federation: Federation, tmp_path: Path, release: str
) -> None:
    """Its home sends only files that it can list. It also goes on serving a reader whom the adopter revokes."""
    alice = federation.found("alice")
    alice.start("--pledge", "0")
    bob = federation.join("bob")
    bob.start()
    federation.join("carol", prefix=prefix(release, tmp_path / "release"), http=release != RELEASES[0]).start()
    federation.connected()
    bob.ok("datastore", "create", "/photos", "--replicas", "2")
    bob.ok("datastore", "grant", "/photos", "read,delete", "alice@media.collective")
    for folder in ("a", "b"):  # each is adopted in an entry of its own
        (tmp_path / "film").write_bytes(FILM + folder.encode())
        bob.ok("put", tmp_path / "film", f"/photos/{folder}/film", "--level", "two")
    federation.connected()
    bob.kill()
    alice.ok("federation", "remove", "bob", "--now")
    alice.ok("datastore", "adopt", "/photos")
    wait_for(lambda: copies(alice) == {"2": 2}, "both films to have two copies again")
    alice.ok("datastore", "grant", "/photos", "read", "carol@media.collective")
    said = alice.ok("datastore", "revoke", "/photos", "carol@media.collective")
    assert "from carol@media.collective, until Collective is updated there" in said.out + said.err
