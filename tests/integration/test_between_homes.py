"""Two homes far apart: the whole story on lines as homes have them, and what an idle line carries."""

import hashlib
import os
import subprocess
import time
from collections import deque
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for
from support.networks import Line, Network, require_namespaces

pytestmark = pytest.mark.long

WINDOW_SECONDS = 62.0  # four heartbeats
IDLE_BYTES_PER_SECOND = 80  # heartbeats are some 50; the kernels look now and then whether the addresses still hold
SIZE_BYTES = (9 << 20) + 4321  # more than one chunk
FILM_BYTES = 120 << 20
FULL_SECONDS = 5.0  # for so long the line must be full: other tests take the processors now and then


@pytest.fixture
def network() -> Iterator[Network]:
    require_namespaces()
    made = Network()
    yield made
    made.close()


def sha256(path: Path) -> bytes:
    return hashlib.sha256(path.read_bytes()).digest()


def mount(home: Home, place: Path) -> Path:
    """The home's library as a folder."""
    place.mkdir()
    home.ok("mount", place)
    return place


def two_homes(network: Network, federation: Federation, line: Line | None = None) -> tuple[Home, Home]:
    """alice's and bob's, each on a machine of its own, connected over that line."""
    here, there = network.host("alice"), network.host("bob")
    if line is not None:
        network.line(line)
    alice = federation.found("alice", address="0.0.0.0", hidden=True, prefix=here.prefix)
    bob = federation.join("bob", address="0.0.0.0", hidden=True, prefix=there.prefix)
    alice.start()
    bob.start()
    federation.connected()
    return alice, bob


@pytest.mark.parametrize("rtt_ms", [5, 300])
def test_the_whole_story(rtt_ms: int, network: Network, federation: Federation, tmp_path: Path) -> None:
    """Join, follow, a second copy, a film read at a mount, a file written into the other's DataStore, a new address."""
    alice, bob = two_homes(network, federation, Line(rtt_ms=rtt_ms, jitter_ms=rtt_ms / 10, mbit=100))
    alice.ok("datastore", "create", "/media", "--replicas", "2")
    alice.ok("datastore", "grant", "/media", "read,write", "bob@media.collective")
    film = tmp_path / "film"
    film.write_bytes(os.urandom(SIZE_BYTES))
    put = alice.ok("put", film, "/media/film", "--level", "two", "--timeout", "60", "--json").json
    assert put["level"] == "two"
    library = mount(bob, tmp_path / "library")
    assert sha256(library / "media" / "film") == sha256(film)
    (library / "media" / "from bob").write_text("a letter")
    wait_for(lambda: alice.run("ls", "/media").out.split("\n")[:2] == ["film", "from bob"], "alice to see bob's file")
    network.move("bob", "10.77.0.99")
    put = alice.ok("put", film, "/media/again", "--level", "two", "--timeout", "90", "--json").json
    assert put["level"] == "two"


def test_a_small_file_takes_one_round_trip(network: Network, federation: Federation, tmp_path: Path) -> None:
    """Ticket, list of chunks and bytes come together, over a connection that the mount has made before."""
    alice, bob = two_homes(network, federation)
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
    letters = tmp_path / "letters"
    letters.mkdir()
    for number in range(5):
        (letters / str(number)).write_bytes(os.urandom(20_000))
    alice.ok("put", letters, "/media/letters")
    wait_for(lambda: bob.run("ls", "/media/letters").out.split() == list("01234"), "bob to see the letters")
    network.line(Line(rtt_ms=500))
    library = mount(bob, tmp_path / "library") / "media" / "letters"
    took = []
    for number in range(5):
        began = time.monotonic()
        assert (library / str(number)).read_bytes() == (letters / str(number)).read_bytes()
        took.append(time.monotonic() - began)
    assert min(took) < 2 * 0.5, "a second round trip would make it a second"


def test_a_film_fills_a_long_line(network: Network, federation: Federation, tmp_path: Path) -> None:
    """At 140 ms and 40 Mbit/s a film comes at nine tenths of the line's rate."""
    alice, bob = two_homes(network, federation)
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
    (tmp_path / "film").write_bytes(os.urandom(FILM_BYTES))
    alice.ok("put", tmp_path / "film", "/media/film")
    wait_for(lambda: bob.run("ls", "/media").out == "film\n", "bob to see the film")
    line = Line(rtt_ms=140, mbit=40)
    network.line(line)
    library = mount(bob, tmp_path / "library")
    passed = [(time.monotonic(), network.passed_bytes("bob"))]

    def fastest() -> float:
        """The most bytes a second over a full line's time, until the last look."""
        later, later_bytes = passed[-1]
        rates = [
            (later_bytes - earlier_bytes) / (later - began)
            for began, earlier_bytes in passed
            if later - began >= FULL_SECONDS
        ]
        return max(rates, default=0.0)

    with (library / "media" / "film").open("rb", buffering=0) as film:
        while fastest() * 8 <= 0.9 * line.mbit * 1e6:
            assert film.read(1 << 20), "the film was read, and the line never full"
            passed.append((time.monotonic(), network.passed_bytes("bob")))


def test_copies_yield_to_a_film(network: Network, federation: Federation, tmp_path: Path) -> None:
    """With equal shares the three copies would get three times as much as the film."""
    alice, bob = two_homes(network, federation)
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
    (tmp_path / "films").mkdir()
    for name in "abcd":
        (tmp_path / "films" / name).write_bytes(os.urandom(32 << 20))
    alice.ok("put", tmp_path / "films", "/media/films")
    wait_for(lambda: len(bob.run("ls", "/media/films").out.split()) == 4, "bob to see the films")
    network.line(Line(rtt_ms=30, mbit=20))
    films = mount(bob, tmp_path / "library") / "media" / "films"
    with (films / "d").open("rb") as film:
        film.read(3 << 20)
        copies = [subprocess.Popen(["cp", films / name, tmp_path]) for name in "abc"]
        try:
            played_bytes = len(film.read(24 << 20))  # copies grow in steps of 1 MiB: each needs time for one
            copied = [(tmp_path / name).stat().st_size for name in "abc"]
        finally:
            for copy in copies:
                copy.kill()
                copy.wait()
    assert all(copied)
    assert sum(copied) < played_bytes


@pytest.mark.timeout(400)
def test_an_idle_line_carries_little(network: Network, federation: Federation) -> None:
    """Two homes with nothing to say tell each other that they are there, in some 55 bytes a second both ways."""
    two_homes(network, federation, Line(rtt_ms=40, mbit=100))

    looks: deque[tuple[float, int]] = deque()

    def is_quiet() -> bool:
        """Whether it was, over the last window."""
        now = time.monotonic()
        if looks and now - looks[-1][0] < 1.0:
            return False
        looks.append((now, network.passed_bytes("alice")))
        while now - looks[0][0] > WINDOW_SECONDS + 1.0:
            looks.popleft()
        (began, before), (_, after) = looks[0], looks[-1]
        return now - began >= WINDOW_SECONDS and (after - before) / (now - began) < IDLE_BYTES_PER_SECOND

    wait_for(is_quiet, "the line to be quiet", 4 * WINDOW_SECONDS)
