"""Pins that fill the home's storage."""

import os
from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for


@pytest.fixture
def pair(federation: Federation) -> tuple[Home, Home]:
    """alice, and bob with 20 MB."""
    alice = federation.found("alice")
    alice.start()
    bob = federation.join("bob", storage="20MB")
    bob.start()
    federation.connected()
    return alice, bob


@pytest.mark.long
def test_a_home_that_a_pin_has_filled_takes_its_own_files_after_unpin(pair: tuple[Home, Home], tmp_path: Path) -> None:
    alice, bob = pair
    (films := tmp_path / "films").mkdir()
    for name in "abcd":
        (films / name).write_bytes(os.urandom(6_000_000))
    for home, path in ((alice, "/media"), (bob, "/own")):
        home.ok("datastore", "create", path, "--replicas", "1")
    alice.ok("put", films, "/media/films")
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
    wait_for(lambda: len(bob.run("ls", "/media/films").out.split()) == 4, "bob to see the films")
    assert "the pin will fill it" in bob.ok("pin", "/media/films").out
    wait_for(lambda: "is full" in bob.ok("pin").out, "the pin to fill the home")
    (tmp_path / "own").write_bytes(os.urandom(6_000_000))
    assert bob.run("put", tmp_path / "own", "/own/file").code
    bob.ok("unpin", "/media/films")
    wait_for(lambda: not bob.run("put", tmp_path / "own", "/own/file").code, "the space to come back", 60)


@pytest.mark.long
def test_an_unpinned_copy_stays_while_its_owner_cannot_show_its_own(pair: tuple[Home, Home], tmp_path: Path) -> None:
    alice, bob = pair
    (tmp_path / "film").write_bytes(os.urandom(19_300_000))
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("put", tmp_path / "film", "/media/film")
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
    wait_for(lambda: not bob.run("pin", "/media/film").code, "bob to see the film")
    wait_for(lambda: "to come" not in bob.ok("pin").out, "bob's copy")
    for chunk in alice.path.glob("storage/chunks/*/*"):
        chunk.unlink()  # nothing tells alice
    bob.ok("unpin", "/media/film")
    wait_for(lambda: "7 more days" in bob.ok("status").out, "bob to keep the chunks for a week")
    assert len(list(bob.path.glob("storage/chunks/*/*"))) == 3


@pytest.mark.long
def test_an_unpinned_copy_repairs_its_owners_damaged_one(pair: tuple[Home, Home], tmp_path: Path) -> None:
    """The damage is in the first segment, for which a spot check never asks."""
    alice, bob = pair
    (tmp_path / "film").write_bytes(os.urandom(8_000_000))
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    wait_for(lambda: "background check: last finished" in alice.run("health", "-v").out, "the first check to end")
    alice.ok("put", tmp_path / "film", "/media/film")
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
    wait_for(lambda: not bob.run("pin", "/media/film").code, "bob to see the film")
    wait_for(lambda: "to come" not in bob.ok("pin").out, "bob's copy")
    (chunk,) = alice.path.glob("storage/chunks/*/*")
    whole = chunk.read_bytes()
    chunk.write_bytes(bytes(100) + whole[100:])
    bob.ok("unpin", "/media/film")
    wait_for(lambda: (alice.path / "storage" / "quarantine" / chunk.name).exists(), "the chunk to be set aside")
    wait_for(chunk.exists, "the repair", 90)
    assert chunk.read_bytes() == whole
