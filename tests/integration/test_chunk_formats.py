"""Homes whose processors have no instructions for AES encrypt with ChaCha20-Poly1305, once everybody reads that."""

import contextlib
import os
import sqlite3
from pathlib import Path

import pytest
from support.homes import Federation, Home, flip_a_byte, wait_for
from support.releases import RELEASES, prefix

WITHOUT_AES = ["env", "OPENSSL_ia32cap=~0x200000200000000"]
AES_KEYS, KEYS_WITH_FORMATS = 1, 2  # what a page of keys begins with


def newest_form(home: Home) -> int:
    """Of all pages in its database; public ones are of form 1."""
    with contextlib.closing(sqlite3.connect(home.path / "catalog.db")) as database:
        return max(page[0] for (page,) in database.execute("SELECT page FROM pages"))


def waits_for(home: Home) -> list[str]:
    """Members that keep a home from the other cipher, as its `status` says."""
    notes = home.status()["notes"]
    return [note["subject"].split(".")[0] for note in notes if note["kind"] == "slow-encryption"]


def store(home: Home, folder: Path, path: str) -> bytes:
    """A film of two chunks, with its copy."""
    film = os.urandom((9 << 20) + 5)
    (folder / "film").write_bytes(film)
    assert home.ok("put", folder / "film", path, "--level", "two", "--json").json["level"] == "two"
    return film


def put_again(home: Home, folder: Path, path: str) -> int:
    """The film that was stored last, as a backup does each night; how many bytes of it had to be sent."""
    sent: int = home.ok("put", folder / "film", path, "--json").json["sent_bytes"]
    return sent


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_home_without_aes_instructions_and_one_with_them_share_a_film(federation: Federation, tmp_path: Path) -> None:
    """The other home reads it, shows that it has its copy, and mends the first one's. Both store on as they are."""
    alice = federation.found("alice", prefix=WITHOUT_AES)
    alice.start()
    bob = federation.join("bob")
    bob.start()
    federation.connected()
    wait_for(lambda: not waits_for(alice), "alice to know bob's version")
    alice.ok("datastore", "create", "/media", "--replicas", "2")
    alice.ok("datastore", "grant", "/media", "read,write", "bob@media.collective")
    film = store(alice, tmp_path, "/media/film")
    assert newest_form(alice) == KEYS_WITH_FORMATS
    wait_for(lambda: alice.status()["datastores"][0]["files_by_copies"] == {"2": 1}, "bob to show his copy")
    wait_for(lambda: bob.run("get", "/media/film", tmp_path / "bobs").code == 0, "bob to see the film")
    assert (tmp_path / "bobs").read_bytes() == film
    broken = flip_a_byte(alice)
    alice.ok("get", "/media/film", tmp_path / "alices")
    assert (tmp_path / "alices").read_bytes() == film
    wait_for((alice.path / "storage" / "quarantine" / broken.name).exists, "the broken chunk to be set aside")
    wait_for(broken.exists, "the chunk to come back")
    theirs = store(bob, tmp_path, "/media/bobs-film")
    bob.kill()
    for path, content in (("/media/film", film), ("/media/bobs-film", theirs)):
        alice.ok("get", path, tmp_path / "back")
        assert (tmp_path / "back").read_bytes() == content
        (tmp_path / "back").unlink()


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("release", RELEASES)
def test_a_home_of_an_earlier_release_keeps_all_to_aes(federation: Federation, tmp_path: Path, release: str) -> None:
    """Until it is updated. One that joins later says what it cannot open, and opens the rest."""
    earlier = {"prefix": prefix(release, tmp_path / "release"), "http": release != RELEASES[0]}
    alice, bob = federation.found("alice", prefix=WITHOUT_AES), federation.join("bob", **earlier)
    alice.start()
    bob.start()
    federation.connected()
    alice.ok("datastore", "create", "/media", "--replicas", "2")
    alice.ok("datastore", "grant", "/media", "read", "*@media.collective")
    assert waits_for(alice) == ["bob"]
    first = store(alice, tmp_path, "/media/first")
    assert newest_form(alice) == AES_KEYS
    wait_for(lambda: bob.run("get", "/media/first", tmp_path / "bobs").code == 0, "bob to see the film")
    assert (tmp_path / "bobs").read_bytes() == first
    bob.stop()
    bob.prefix, bob.http = [], True
    bob.start()
    wait_for(lambda: not waits_for(alice), "alice to know bob's new version")
    assert put_again(alice, tmp_path, "/media/first") == 0
    second = store(alice, tmp_path, "/media/second")
    assert newest_form(alice) == KEYS_WITH_FORMATS
    (tmp_path / "bobs").unlink()
    wait_for(lambda: bob.run("get", "/media/second", tmp_path / "bobs").code == 0, "bob to see the second film")
    assert (tmp_path / "bobs").read_bytes() == second
    carol = federation.join("carol", **earlier)
    carol.start()
    federation.connected()
    wait_for(lambda: carol.run("get", "/media/first", tmp_path / "carols").code == 0, "carol to see the first film")
    assert (tmp_path / "carols").read_bytes() == first
    refused = carol.run("get", "/media/second", tmp_path / "nothing")
    assert refused.code
    assert "unknown form" in refused.err
    assert not (tmp_path / "nothing").exists()
    assert waits_for(alice) == ["carol"]
    assert put_again(alice, tmp_path, "/media/second") == 0
    store(alice, tmp_path, "/media/third")
    carol.ok("get", "/media/third", tmp_path / "third")
