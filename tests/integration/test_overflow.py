"""A full home whose files may leave it."""

import os
from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for

from collective.core.sizes import MIB

SIZE = 40 * MIB


def holders(home: Home, path: str) -> set[str]:
    """Who has all of a file, by names."""
    found = home.ok("debug", "chunks", "--file", path, "--json").json
    return {one["member"].partition("@")[0].partition(".")[0] for one in found["members"] if one["whole"]}


@pytest.mark.long
@pytest.mark.timeout(120)
def test_an_old_film_makes_room_and_has_its_copies_also_when_a_home_is_lost(
    federation: Federation, tmp_path: Path
) -> None:
    """Alice's home has room for one film. The second takes the place of the first; that comes back, and the second
    leaves, when one of the homes that have the first is gone."""
    alice = federation.found("alice", storage="80MB")
    alice.start()
    others = [federation.join(name) for name in ("bob", "carol", "dave")]
    for home in others:
        home.start()
    federation.connected()
    alice.ok("datastore", "create", "/media", "--replicas", "2", "--overflow")
    films = {name: os.urandom(SIZE) for name in ("old", "new")}
    for name, content in films.items():
        (tmp_path / name).write_bytes(content)
    alice.ok("put", tmp_path / "old", "/media/old", "--level", "two")
    wait_for(lambda: alice.status()["nodes"][0]["used_bytes"] >= SIZE, "the node to report what is used")
    refused = alice.run("put", tmp_path / "new", "/media/new")
    assert "overflow is on" in refused.err
    wait_for(lambda: alice.run("put", tmp_path / "new", "/media/new").code == 0, "room for the second film", 60)
    there = holders(alice, "/media/old")
    assert len(there) == 2
    assert "alice" not in there
    assert "wrote it" not in alice.ok("debug", "chunks", "--file", "/media/old").out
    assert "moved to other homes: 1 file, 41.9 MB" in alice.ok("status").out
    assert "moved to other homes: 1 file, 41.9 MB" in alice.ok("layout", "show").out

    wait_for(lambda: len(holders(alice, "/media/new")) == 2, "the second film's copy")
    lost = max(there)
    alice.ok("federation", "remove", lost, "--now")
    federation.homes[lost].kill()

    def is_whole() -> bool:
        return all(len(holders(alice, f"/media/{name}") - {lost}) >= 2 for name in films)

    wait_for(is_whole, "all copies again", 60)
    wait_for(lambda: alice.status()["healthy"], "the status to say so")
    for name, content in films.items():
        alice.ok("get", f"/media/{name}", tmp_path / "got")
        assert (tmp_path / "got").read_bytes() == content
        (tmp_path / "got").unlink()


@pytest.mark.long
def test_an_owner_without_storage_forwards_a_friends_files(federation: Federation, tmp_path: Path) -> None:
    """Until a third home is there, the owner's status names the cause. Meanwhile it loses its lists of chunks."""
    alice, bob = federation.found("alice", storage=""), federation.join("bob")
    alice.start()
    bob.start()
    federation.connected()
    alice.ok("datastore", "create", "/shared", "--replicas", "2")
    for right in ("read", "write"):
        alice.ok("datastore", "grant", "/shared", right, "bob@media.collective")
    for name in ("early", "late"):
        (tmp_path / name).write_bytes(os.urandom(100_000))
    wait_for(lambda: bob.run("put", tmp_path / "early", "/shared/early").code == 0, "bob's right to write")
    wait_for(lambda: "fewer than 2 copies" in alice.run("status").out, "the warning")
    assert "copies are being made" not in alice.run("status").out
    federation.connected()
    alice.stop()
    for path in [*alice.path.glob("catalog.db*"), *alice.path.glob("pages-*")]:
        path.unlink()
    alice.start()
    wait_for(lambda: alice.status()["doubt"] is None, "recovery mode to end")

    federation.join("carol").start()
    wait_for(lambda: "fewer than 2 copies" not in alice.run("status").out, "the copy at carol's", 90)
    bob.ok("put", tmp_path / "late", "/shared/late", "--level", "two")
    federation.connected()
    bob.stop()
    for name in ("early", "late"):
        alice.ok("get", f"/shared/{name}", tmp_path / f"got-{name}")
        assert (tmp_path / f"got-{name}").read_bytes() == (tmp_path / name).read_bytes()


@pytest.mark.long
@pytest.mark.parametrize("replicas", ["2", pytest.param("3", marks=pytest.mark.byhand)])
def test_a_full_owner_forwards_a_friends_file(federation: Federation, tmp_path: Path, replicas: str) -> None:
    """With more room it fetches the file, although the writer is gone by then."""
    alice, bob, carol = federation.found("alice", storage="1MB"), federation.join("bob"), federation.join("carol")
    for home in (alice, bob, carol):
        home.start()
    federation.connected()
    alice.ok("datastore", "create", "/shared", "--replicas", replicas)
    alice.ok("datastore", "grant", "/shared", "read,write", "bob@media.collective")
    (tmp_path / "film").write_bytes(os.urandom(2 * MIB))
    wait_for(lambda: bob.run("put", tmp_path / "film", "/shared/film").code == 0, "bob's right to write")
    wait_for(lambda: alice.status()["datastores"][0]["files_by_copies"] == {"2": 1}, "the copy at carol's", 90)
    alice.ok("federation", "remove", "bob", "--now")
    alice.stop()
    alice.storage = "1GB"
    alice.start()
    wait_for(lambda: holders(alice, "/shared/film") == {"alice", "carol"}, "the copy at alice's", 90)
