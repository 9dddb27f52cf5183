"""Real processes: an owner folds a DataStore's feed, entries are dropped, a new member starts from the snapshot."""

import json
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for

from collective.catalog import Reader

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]  # many commands, each a process of its own
# At worst: a comparison of heads with each peer, the next look at what gossip knows, an idle round of the snapshots.
DROP_SECONDS = 200
DROPS_AT_ONCE = ("--keep", "0s")  # else entries stay until the next snapshot


def fold_often(home: Home) -> None:
    path = home.path / "config.json"
    document = json.loads(path.read_text())
    document.setdefault("coordinator", {})["snapshot_entries"] = 10
    path.write_text(json.dumps(document))


def entries(home: Home) -> int:
    """How many entries of store feeds lie in its database."""
    with sqlite3.connect(f"file:{home.path / 'catalog.db'}?mode=ro", uri=True) as connection:
        (count,) = connection.execute(
            "SELECT count(*) FROM entries e JOIN feeds f ON f.id = e.feed WHERE f.kind = 'store'"
        ).fetchone()
        return int(count)


def told(home: Home, event: str) -> bool:
    return f'"event": "{event}"' in (home.path / "coordinator.log").read_text()


def test_a_new_member_starts_from_a_snapshot(federation: Federation, tmp_path: Path) -> None:
    """alice's feed is folded, bob hosts the snapshot, both drop entries; carol joins later and sees everything."""
    alice = federation.found("alice")
    fold_often(alice)
    alice.start()
    bob = federation.join("bob")
    bob.start()
    federation.connected()
    alice.ok("datastore", "create", "/media", *DROPS_AT_ONCE)
    alice.ok("datastore", "grant", "/media", "read", "*@*.collective")
    alice.ok("mkdir", "/media/many")
    for number in range(14):  # one after the other: what is put at once may share an entry
        (tmp_path / f"file-{number}").write_text(f"content {number}")
        alice.ok("put", tmp_path / f"file-{number}", f"/media/many/file-{number}")
    wait_for(lambda: told(alice, "snapshot.made"), "a snapshot")
    wait_for(lambda: told(alice, "snapshot.dropped"), "alice to drop entries", DROP_SECONDS)
    wait_for(lambda: told(bob, "snapshot.dropped"), "bob to drop entries", DROP_SECONDS)
    wait_for(lambda: entries(alice) < 14, "alice to sweep what she dropped")
    carol = federation.join("carol")
    carol.start()
    listed = {f"file-{number}" for number in range(14)}
    wait_for(lambda: set(carol.run("ls", "/media/many").out.split()) == listed, "carol to list all", 60)
    assert told(carol, "snapshot.started_from")
    carol.ok("get", "/media/many/file-3", tmp_path / "back")
    assert (tmp_path / "back").read_text() == "content 3"
    (tmp_path / "after").write_text("after")
    alice.ok("put", tmp_path / "after", "/media/after")
    wait_for(lambda: "after" in carol.run("ls", "/media").out.split(), "carol to follow on")


def test_a_friend_can_join_after_the_only_snapshot_was_lost(federation: Federation) -> None:
    alice = federation.found("alice")
    fold_often(alice)
    alice.start()
    alice.ok("datastore", "create", "/media", *DROPS_AT_ONCE)
    alice.ok("datastore", "grant", "/media", "read", "*@*.collective")
    for number in range(10):
        alice.ok("mkdir", f"/media/{number}")
    wait_for(lambda: told(alice, "snapshot.dropped"), "alice to drop entries")
    alice.stop()
    shutil.rmtree(alice.path / "storage" / "chunks")
    alice.start()
    bob = federation.join("bob")
    bob.start()
    wait_for(lambda: bob.run("ls", "/media/9").code == 0, "bob to list it", 80)


def folded_before_a_friend_joined(federation: Federation, tmp_path: Path, storage: str) -> tuple[Home, Home]:
    """alice's DataStore has one copy, and neither she nor bob has its first entries."""
    alice = federation.found("alice")
    fold_often(alice)
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1", *DROPS_AT_ONCE)
    alice.ok("datastore", "grant", "/media", "read", "*@*.collective")
    (tmp_path / "film").write_bytes(b"a film" * 10_000)
    alice.ok("put", tmp_path / "film", "/media/film")
    for number in range(8):
        alice.ok("mkdir", f"/media/{number}")
    wait_for(lambda: told(alice, "snapshot.dropped"), "alice to drop entries")
    bob = federation.join("bob", storage=storage)
    bob.start()
    wait_for(lambda: bob.run("ls", "/media/7").code == 0, "bob to list it")
    federation.connected()
    return alice, bob


def recover_without_database(home: Home, *options: str) -> None:
    for path in home.path.glob("catalog.db*"):
        path.unlink()
    home.start(*options)
    wait_for(lambda: home.status()["doubt"] is None, "recovery mode to end")


def test_a_lost_database_comes_back_from_a_snapshot_on_the_own_disk(federation: Federation, tmp_path: Path) -> None:
    alice, _ = folded_before_a_friend_joined(federation, tmp_path, storage="")
    alice.stop()
    recover_without_database(alice)
    alice.ok("get", "/media/film", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == (tmp_path / "film").read_bytes()


def test_a_snapshot_outlives_the_disk_of_a_datastore_with_one_copy(federation: Federation, tmp_path: Path) -> None:
    """Without it the owner would stay in recovery mode, with all its DataStores."""
    alice, bob = folded_before_a_friend_joined(federation, tmp_path, storage="2GB")
    with closing(Reader.open(bob.path / "catalog.db", "bob.media.collective")) as reader:
        wait_for(lambda: reader.database.value("SELECT count(*) FROM held") == 2, "bob to hold both parts", 80)
    alice.stop()
    shutil.rmtree(alice.path / "storage" / "chunks")
    recover_without_database(alice)
    alice.ok("mkdir", "/media/7/more")


def test_the_lost_snapshot_of_an_absent_owner_holds_up_no_recovery(federation: Federation) -> None:
    bob, alice = federation.found("bob"), federation.join("alice")
    fold_often(alice)
    for home in (bob, alice):
        home.start()
    federation.connected()
    alice.ok("datastore", "create", "/media", *DROPS_AT_ONCE)
    for number in range(10):
        alice.ok("mkdir", f"/media/{number}")
    wait_for(lambda: told(bob, "snapshot.dropped"), "bob to drop entries", DROP_SECONDS)
    alice.ok("datastore", "grant", "/media", "read", "*@*.collective")
    wait_for(lambda: bob.run("ls", "/media/9").code == 0, "bob to have the grant")
    alice.kill()
    bob.kill()
    shutil.rmtree(bob.path / "storage" / "chunks")
    bob.start()
    carol = federation.join("carol")
    carol.start()
    wait_for(lambda: told(carol, "sync.snapshot_refused"), "carol to miss the snapshot")
    carol.stop()
    recover_without_database(carol, "--without", "alice")
    bob.ok("federation", "remove", "alice", "--now")
    federation.connected()
    carol.stop()
    recover_without_database(carol)


@pytest.mark.byhand
def test_hosts_look_after_the_copies_of_a_removed_member(federation: Federation, tmp_path: Path) -> None:
    """They find a film again after a lost database, and the snapshot outlives one disk after the other."""

    def held(home: Home) -> int:
        with closing(Reader.open(home.path / "catalog.db", f"{home.name}.media.collective")) as reader:
            return int(reader.database.value("SELECT count(*) FROM held"))

    carol, alice, bob = federation.found("carol"), federation.join("alice"), federation.join("bob")
    fold_often(alice)
    for home in (carol, alice, bob):
        home.start()
    federation.connected()
    alice.ok("datastore", "create", "/media", "--replicas", "3", *DROPS_AT_ONCE)
    alice.ok("datastore", "grant", "/media", "read", "*@*.collective")
    (tmp_path / "film").write_bytes(b"a film" * 10_000)
    alice.ok("put", tmp_path / "film", "/media/film")
    for number in range(9):
        alice.ok("mkdir", f"/media/{number}")
    wait_for(lambda: told(bob, "snapshot.dropped") and told(carol, "snapshot.dropped"), "truncation", DROP_SECONDS)
    alice.stop()
    carol.ok("federation", "remove", "alice", "--now")
    bob.stop()
    recover_without_database(bob)
    wait_for(lambda: held(bob) == 3, "bob to find the film and the snapshot")
    for home in (bob, carol):
        home.stop()
        shutil.rmtree(home.path / "storage" / "chunks")
        home.start()
        wait_for(lambda home=home: held(home) == 2, "the snapshot to be fetched", 80)
    bob.stop()
    recover_without_database(bob)
    wait_for(lambda: bob.run("ls", "/media/8").code == 0, "bob to list it")
