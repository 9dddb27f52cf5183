"""Two homes joined by an own network, the internet and a VPN: what goes on when lines are cut."""

import os
import select
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import pytest
from support.homes import Federation, Home, free_ports, wait_for
from support.three_lines import KINDS, ThreeLines
from support.three_lines import lines as lines

pytestmark = pytest.mark.long

SIZE_BYTES = 24 << 20
BYTES_PER_SECOND = 25e6 / 8
# beside other tests, whose homes start meanwhile, every process may wait long for a processor
LONGEST_PAUSE_SECONDS = 20.0 if "PYTEST_XDIST_WORKER" in os.environ else 3.0

# a path that answers first is used, though a better one may follow: that takes its place after two answers, 15 s apart
SETTLED_SECONDS = 60.0


def homes(federation: Federation, lines: ThreeLines, bob_tells: Sequence[str] = KINDS) -> tuple[Home, Home]:
    """alice, who tells three addresses, and bob, who tells those of these kinds."""
    ports, told = {"alice": free_ports(3), "bob": free_ports(3)}, {"alice": KINDS, "bob": bob_tells}
    settings = {
        name: {
            "address": "0.0.0.0",
            "ports": ports[name],
            "endpoints": [end for end in lines.endpoints(name, ports[name]) if end.partition(":")[0] in told[name]],
            "prefix": lines.hosts[name].prefix,
        }
        for name in ("alice", "bob")
    }
    alice = federation.found("alice", **settings["alice"])
    alice.ok("datastore", "create", "/media", "--replicas", "2")
    alice.start()
    bob = federation.join("bob", **settings["bob"])
    bob.start()
    federation.connected()
    return alice, bob


def in_use(home: Home) -> list[str]:
    """The kind of path that its coordinator uses."""
    connections = home.ok("status", "--show-connections", "--json").json["connections"]
    return [path["type"] for path in connections[0]["paths"] if path["in_use"]]


def play(film: Path, content: bytes, acts: Sequence[Callable[[], None]]) -> float:
    """Read it at 25 Mbit/s, with something happening now and then; the longest pause."""
    pauses, position, waiting = [], 0, list(acts)
    with film.open("rb", buffering=0) as playing:
        began = time.monotonic()
        while position < len(content):
            asked = time.monotonic()
            data = playing.read(128 << 10)
            pauses.append(time.monotonic() - asked)
            assert data == content[position : position + len(data)]
            assert data
            position += len(data)
            if waiting and position > len(content) * (len(acts) - len(waiting) + 1) / (len(acts) + 1):
                waiting.pop(0)()
            select.select([], [], [], max(0.0, began + position / BYTES_PER_SECOND - time.monotonic()))
    return max(pauses)


def upsets(lines: ThreeLines, kind: str) -> list[Callable[[], None]]:
    """What happens to the lines while the film plays."""
    if kind == "cut one after the other":
        return [partial(lines.cut, "lan"), partial(lines.cut, "direct")]
    if kind == "one way":
        return [partial(lines.drop_one_way, "lan", "bob"), partial(lines.drop_one_way, "direct", "alice")]
    if kind == "accepted and lost":
        return [partial(lines.drop_contents, "lan")]
    return [partial(lines.cut, "lan"), partial(lines.mend, "lan")] * 4


@pytest.mark.timeout(200)
@pytest.mark.parametrize(
    "kind",
    [
        "cut one after the other",
        *(pytest.param(kind, marks=pytest.mark.byhand) for kind in ("one way", "accepted and lost", "flapping")),
    ],
)
def test_a_film_goes_on_when_its_lines_fail(
    federation: Federation, lines: ThreeLines, tmp_path: Path, kind: str
) -> None:
    """By LAN while that is there, then over the internet, then by VPN: no error, no wrong byte, no pause of 3 s."""
    alice, bob = homes(federation, lines)
    alice.ok("datastore", "set", "/media", "--replicas", "1")
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
    content = os.urandom(SIZE_BYTES)
    (tmp_path / "film").write_bytes(content)
    alice.ok("put", tmp_path / "film", "/media/film")
    wait_for(lambda: "film" in bob.run("ls", "/media").out, "bob to see the name")
    wait_for(lambda: in_use(bob) == ["lan"], "the coordinator to use the LAN", SETTLED_SECONDS)
    (tmp_path / "library").mkdir()
    bob.ok("mount", tmp_path / "library", "--read-only", "--vfs-read-ahead", "2MiB", "--vfs-cache-max-size", "16MiB")
    assert play(tmp_path / "library" / "media" / "film", content, upsets(lines, kind)) < LONGEST_PAUSE_SECONDS
    if kind == "cut one after the other":
        assert lines.passed_bytes("vpn") > SIZE_BYTES / 10, "the kernel and the mount had read up to 6 MiB ahead"
        wait_for(lambda: in_use(bob) == ["vpn"], "the coordinator to use the VPN", SETTLED_SECONDS)


def test_copies_and_news_take_the_next_path(federation: Federation, lines: ThreeLines, tmp_path: Path) -> None:
    """bob is reached by VPN alone, alice in three ways; a file gets its second copy though two of them are cut."""
    alice, bob = homes(federation, lines, bob_tells=["vpn"])
    alice.ok("datastore", "grant", "/media", "read,write", "bob@media.collective")
    (tmp_path / "letter").write_bytes(os.urandom(3 << 20))
    lines.cut("lan", "direct")
    put = alice.ok("put", tmp_path / "letter", "/media/letter", "--level", "two", "--timeout", "30", "--json").json
    assert put["level"] == "two"
    bob.ok("put", tmp_path / "letter", "/media/answer")
    wait_for(lambda: "answer" in alice.run("ls", "/media").out, "alice to have bob's file")
