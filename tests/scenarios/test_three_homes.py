"""Three homes of the sizes that people have; each watches a film while one home after the other is switched off."""

import time
from collections.abc import Callable
from itertools import cycle
from pathlib import Path

from support.homes import Federation, Home, wait_for
from support.players import BLOCK_BYTES, Player, Reader, are_shown, make_notes

from collective.cli.demo.film import make_noise

PLEDGES = {"alice": "25TB", "bob": "20TB", "carol": "30TB"}
FILM_BYTES_PER_SECOND = 25e6 / 8  # as services send 4K


def test_films_play_while_homes_fail(
    federation: Federation,
    tmp_path: Path,
    minutes: float,
    mounted: Callable[[Home], Path],
    told: Callable[[str], None],
    longest_pause_seconds: float,
) -> None:
    """Nobody's film stops, and whoever opens a file gets it; each file is in two homes."""
    homes = [federation.found("alice", storage=PLEDGES["alice"])]
    homes += [federation.join(name, storage=PLEDGES[name]) for name in ("bob", "carol")]
    for home in homes:
        home.start()
    federation.connected()
    alice = homes[0]
    alice.ok("datastore", "create", "/media", "--replicas", "2")
    alice.ok("datastore", "grant", "/media", "read", "*@media.collective")
    source = tmp_path / "media"
    seconds = minutes * 60
    notes = make_notes(source / "notes", seconds)
    for home in homes:
        make_noise(source / f"{home.name}.mkv", int(seconds * FILM_BYTES_PER_SECOND) // BLOCK_BYTES * BLOCK_BYTES)
    alice.ok("put", *source.iterdir(), "/media/", "--level", "two", "--quiet", timeout=4 * seconds + 100)

    libraries = [mounted(home) / "media" for home in homes]
    wait_for(lambda: all(are_shown(library / "notes", notes) for library in libraries), "the files everywhere")
    readers = [Reader(library / "notes", notes, seed) for seed, library in enumerate(libraries)]
    players = [
        Player(library / f"{home.name}.mkv", FILM_BYTES_PER_SECOND)
        for home, library in zip(homes, libraries, strict=True)
    ]
    failures = 0
    for home in cycle(homes):
        home.kill()
        failures += 1
        notice = time.monotonic() + min(30.0, seconds / 10)
        wait_for(lambda notice=notice: time.monotonic() > notice, "the outage to last", 60)
        home.start()
        federation.connected()
        if not all(player.is_alive() for player in players):
            break
    for player in players:
        player.join(seconds + 60)
    for reader in readers:
        reader.stop()

    looks = sum(len(reader.looks) for reader in readers)
    missed = [failure for reader in readers for failure in reader.failures]
    slowest = max(look.seconds for reader in readers for look in reader.looks)
    pause = max(player.longest_pause_seconds for player in players)
    stood = sum(player.stood_still_seconds for player in players)
    told(
        f"Three films of {seconds:.0f} s played in three homes, while one home after the other was switched off "
        f"and on, {failures} times. The picture stood still for {stood:.1f} s in all; the longest wait for a "
        f"piece of film was {pause:.1f} s. Of {looks} files that were opened meanwhile {looks - len(missed)} "
        f"could be read ({100 * (1 - len(missed) / max(1, looks)):.2f} %), the slowest in {slowest:.1f} s."
    )
    assert not missed, missed[:3]
    assert not any(player.failed for player in players), [player.error for player in players]
    assert max(pause, slowest) < longest_pause_seconds
