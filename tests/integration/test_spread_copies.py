"""A host keeps a large copy on several of its disks."""

import os
from pathlib import Path

import pytest
from support.homes import Federation, chunks_of, wait_for

pytestmark = pytest.mark.long


def test_a_film_that_fits_no_single_disk_is_spread_and_so_is_its_edit(federation: Federation, tmp_path: Path) -> None:
    alice, bob = federation.found("alice"), federation.join("bob", storage="40MB")
    alice.start()
    bob.start("--pledge", "200MB")
    federation.connected()
    machine, film = bob.add_node(), tmp_path / "film"
    alice.ok("datastore", "create", "/media")
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
    content = os.urandom(48 << 20)
    for chunks, end in ((6, b""), (7, os.urandom(1 << 20))):
        film.write_bytes(content + end)
        alice.ok("put", film, "/media/film", "--level", "two", timeout=30)
        assert len(chunks_of(bob)) + len(chunks_of(machine)) == chunks
    alice.kill()
    bob.ok("get", "/media/film", tmp_path / "got")
    assert (tmp_path / "got").read_bytes() == film.read_bytes()
    bob.nodes[0].kill()
    bob.ok("get", "/media/film", tmp_path / "from both disks")
    assert (tmp_path / "from both disks").read_bytes() == film.read_bytes()


def test_an_owner_with_a_dead_node_takes_what_a_friend_writes(federation: Federation, tmp_path: Path) -> None:
    alice, bob = federation.found(), federation.join("bob")
    alice.ok("datastore", "create", "/media", "--replicas", "2")
    alice.ok("datastore", "grant", "/media", "read,write", "bob@media.collective")
    alice.start()
    bob.start()
    alice.add_node()
    federation.connected()
    alice.nodes[0].kill()
    wait_for(lambda: not all(row["answers"] for row in alice.status()["nodes"]), "the node to count as silent")
    (tmp_path / "photo").write_bytes(b"photo" * 10_000)
    wait_for(lambda: not bob.run("put", tmp_path / "photo", "/media/photo").code, "bob to have the key")
    bob.ok("put", "--level", "two", "--timeout", "20", tmp_path / "photo", "/media/second")
