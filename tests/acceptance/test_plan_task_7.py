"""The plan's lines for task 7 and its quick start, typed as they stand there: three homes far apart, one film."""

import os
import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.homes import wait_for
from support.networks import Line, Network, require_namespaces
from support.newcomers import Newcomer

CODE = re.compile(r"^Invite code: ([0-9A-Z]{4}(?:-[0-9A-Z]{4}){3})$", re.MULTILINE)
SECONDS = 120.0  # from empty homes to a film at the third


@pytest.fixture
def network() -> Iterator[Network]:
    require_namespaces()
    made = Network()
    yield made
    made.close()


def invited(person: Newcomer, line: str) -> str:
    """The code that the command shows."""
    found = CODE.search(person.type(line))
    assert found
    return found[1]


@pytest.mark.long
def test_the_quick_start(network: Network, tmp_path: Path) -> None:
    """Members join with codes, what was promised is applied, and the third plays what the first stored."""
    alice, bob, carol = (Newcomer(network.host(name), tmp_path / name) for name in ("alice", "bob", "carol"))
    network.line(Line(rtt_ms=140, mbit=40))
    film = os.urandom(8 << 20)
    (alice.folder / "film.mkv").write_bytes(film)
    begun = time.monotonic()
    try:
        alice.type("collective federation init --domain media.collective --member alice")
        alice.type("collective coordinator --federation --storage 25TB")
        code = invited(alice, "collective federation invite create --datastores /media:read,/backups:write")
        bob.type(f"collective federation join --invite {code} --domain bob.garage.collective")
        bob.type("collective coordinator --federation --storage 20TB")
        code = invited(bob, "collective federation invite create")
        carol.type(f"collective federation join --invite {code} --member carol")
        carol.type("collective coordinator --federation --storage 30TB")
        alice.type("collective datastore grant /media read carol@media.collective")
        alice.type("collective put film.mkv /media/film.mkv")
        carol.type("collective mount library")
        shown = carol.folder / "library" / "media" / "film.mkv"
        wait_for(lambda: os.access(shown, os.R_OK), "carol to see the film")  # not while the key is on its way
        assert shown.read_bytes() == film
        assert time.monotonic() - begun < SECONDS
        assert "bob@garage.collective may read,write" in alice.type("collective datastore show /backups")
    finally:
        for person in (alice, bob, carol):
            person.leave()
