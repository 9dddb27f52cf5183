"""A host keeps a large copy on several of its disks."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from support.homes import Federation, Home, chunks_of, free_ports, wait_for

pytestmark = pytest.mark.long


def test_a_film_that_fits_no_single_disk_is_spread_and_so_is_its_edit(federation: Federation, tmp_path: Path) -> None:
    alice, bob = federation.found("alice"), federation.join("bob", storage="40MB")
    alice.start()
    bob.start("--pledge", "200MB")
    machine, film = Home(tmp_path / "machine", "node-02"), tmp_path / "film"
    federation.connected()
    machine.ok("enroll", "--token", bob.ok("enroll", "token", "--as", "node-02", "--json").json["enroll"].split()[-1])
    storage = "--storage", "40MB", "--storage-path", machine.path / "storage"
    with subprocess.Popen(machine.command("node", *storage, "--lane", f"127.0.0.1:{free_ports(1)[0]}")) as node:
        try:
            wait_for(lambda: [row["answers"] for row in bob.status()["nodes"]] == [True, True], "both nodes")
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
        finally:
            node.terminate()
