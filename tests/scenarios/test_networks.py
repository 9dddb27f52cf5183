"""Two homes joined by an own network, the internet and a VPN, which fail in every way that lines do."""

import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from support.homes import Federation, Home, free_ports, is_shown, wait_for
from support.players import BLOCK_BYTES, Player
from support.three_lines import ThreeLines
from support.three_lines import lines as lines

from collective.cli.demo.film import make_noise

FILM_BYTES_PER_SECOND = 8e6 / 8
PHOTO_BYTES = 200_000


def placed(lines: ThreeLines, name: str) -> dict[str, object]:
    ports = free_ports(3)
    return {
        "address": "0.0.0.0",
        "ports": ports,
        "endpoints": lines.endpoints(name, ports),
        "prefix": lines.hosts[name].prefix,
    }


def names_at(home: Home) -> list[str]:
    rows = home.ok("ls", "-R", "/media/letters", "--json").json["files"]
    return sorted(row["path"].rpartition("/")[2] for row in rows)


def test_lines_fail(
    federation: Federation,
    lines: ThreeLines,
    tmp_path: Path,
    minutes: float,
    mounted: Callable[[Home], Path],
    told: Callable[[str], None],
    longest_pause_seconds: float,
) -> None:
    """A film goes on over the next line; what both sides wrote while nothing connected them is there once."""
    alice = federation.found("alice", **placed(lines, "alice"))
    bob = federation.join("bob", **placed(lines, "bob"))
    for home in (alice, bob):
        home.start()
    federation.connected()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("datastore", "grant", "/media", "read,write", "bob@media.collective")
    alice.ok("mkdir", "/media/letters")
    seconds = minutes * 60
    make_noise(tmp_path / "film", int(seconds * FILM_BYTES_PER_SECOND) // BLOCK_BYTES * BLOCK_BYTES)
    alice.ok("put", tmp_path / "film", "/media/film", "--quiet")
    failures = [  # what happens, which lines the homes lack, and the failure
        ("the provider fails, the VPN is left", (), partial(lines.cut, "lan", "direct")),
        ("what alice sends over the fastest line is lost", (), partial(lines.drop_one_way, "lan", "bob")),
        ("a router accepts connections and passes nothing on", (), partial(lines.drop_contents, "lan")),
        ("the routers restart and forget all connections", (), lines.forget_connections),
        ("they do so where there is only one line", ("lan", "vpn"), lines.forget_connections),
    ]
    photos = [os.urandom(PHOTO_BYTES) for _ in range(2)]
    for number, photo in enumerate(photos):  # each in a folder of its own, so that none is prefetched
        alice.ok("mkdir", f"/media/{number}")
        (tmp_path / "photo").write_bytes(photo)
        alice.ok("put", tmp_path / "photo", f"/media/{number}/photo", "--quiet")
    media, album = mounted(bob) / "media", tmp_path / "album"
    album.mkdir()
    wait_for(lambda: is_shown(media / "1" / "photo"), "bob to see the files")

    def failover_seconds(fail: Callable[[], None]) -> float:
        """The film is read too far ahead to show it. A new mount has nothing, and uses the first line."""
        bob.ok("mount", album, "--read-only")
        assert (album / "media" / "0" / "photo").read_bytes() == photos[0]
        fail()
        began = time.monotonic()
        assert (album / "media" / "1" / "photo").read_bytes() == photos[1]
        seconds = time.monotonic() - began
        bob.ok("umount", album)
        return seconds

    def rest() -> None:
        due = time.monotonic() + seconds / (2 * len(failures) + 1)
        wait_for(lambda: time.monotonic() > due, "the film to go on", seconds)

    player, failovers = Player(media / "film", FILM_BYTES_PER_SECOND), {}
    for what, lacking, fail in failures:
        rest()
        lines.cut(*lacking)
        failovers[what] = failover_seconds(fail)
        rest()
        lines.mend("lan", "direct", "vpn")
        lines.heal()
    player.join(seconds + 60)

    lines.cut("lan", "direct", "vpn")
    wait_for(lambda: not any(peer["connected"] for peer in bob.status()["peers"]), "bob to miss alice")
    (tmp_path / "letter").write_bytes(os.urandom(30_000))
    for number in range(3):
        alice.ok("put", tmp_path / "letter", f"/media/letters/alice {number}", "--quiet")
        bob.ok("put", tmp_path / "letter", f"/media/letters/bob {number}", "--quiet")
    lines.mend("lan", "direct", "vpn")
    mended = time.monotonic()
    expected = sorted(f"{name} {number}" for name in ("alice", "bob") for number in range(3))
    wait_for(lambda: names_at(alice) == names_at(bob) == expected, "both to have all letters once", 100)
    level = time.monotonic() - mended

    told(
        f"A film came to bob's over three lines, which failed {len(failures)} times in different ways. The "
        f"longest wait for a piece of it was {player.longest_pause_seconds:.1f} s, and the picture stood still "
        f"for {player.stood_still_seconds:.1f} s. Then nothing connected the homes while both wrote letters: "
        f"{level:.0f} s after the lines were back, both had all of them, each once."
    )
    told(
        "A photo that was opened at the moment of a failure came after "
        + "; ".join(f"{took:.1f} s when {what}" for what, took in failovers.items())
        + "."
    )
    assert max(failovers.values()) < longest_pause_seconds, failovers
    assert not player.failed, player.error
    assert player.longest_pause_seconds < longest_pause_seconds
