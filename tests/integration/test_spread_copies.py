"""A host keeps a large copy on several of its disks."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from support.homes import Federation, chunks_of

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
