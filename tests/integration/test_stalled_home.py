"""A home whose folder lies on a disk that stalls all writes, as an SD card does."""

import os
from contextlib import closing
from pathlib import Path

import pytest
from support.homes import Federation, is_shown, wait_for
from support.power import CuttableDisk

pytestmark = pytest.mark.long


def test_films_play_and_status_names_the_disk(tmp_path: Path) -> None:
    film, library = os.urandom(1 << 20), tmp_path / "library"
    (tmp_path / "film").write_bytes(film)
    library.mkdir()
    with CuttableDisk(tmp_path / "card") as card, closing(Federation(card.folder)) as federation:
        alice = federation.found(storage_path=tmp_path / "disk")
        federation.root = tmp_path
        bob = federation.join("bob", storage="")
        alice.start("--debug")  # so that it logs during the stall
        bob.start()
        alice.ok("datastore", "create", "/media", "--replicas", "1")
        alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
        alice.ok("put", tmp_path / "film", "/media/film")
        alice.ok("mount", library, "--read-only")
        wait_for(lambda: "film" in bob.run("ls", "/media").out and is_shown(library / "media/film"), "the film")
        federation.connected()
        with card.stalled():
            bob.ok("get", "/media/film", tmp_path / "copy")
            assert (library / "media/film").read_bytes() == film
            wait_for(lambda: any(one["kind"] == "home-disk-slow" for one in alice.status()["findings"]), "a warning")
            assert (library / "media/film").read_bytes() == film
            assert [peer["state"] for peer in bob.status()["peers"]] == ["alive"]
        wait_for(lambda: "/media/film" in alice.ok("audit").out, "the audit line")
        alice.ok("audit", "--verify")
