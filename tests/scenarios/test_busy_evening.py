"""Ten people watch from one home while a media server scans its library, a backup runs and a broken copy is mended."""

import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from support.homes import Federation, Home, is_shown, wait_for
from support.players import BLOCK_BYTES, Player
from support.processes import memory_of, processes_of, used_by

from collective.cli.demo.film import make_noise

PACES = [25e6 / 8] * 5 + [8e6 / 8] * 5  # 4K and 1080p, as services send them
LIBRARY_FILES, LIBRARY_BYTES, LOOK_BYTES = 150, 1 << 20, 64 << 10
LEAST_HITS = 0.8


def figures(home: Home) -> dict[str, Any]:
    """What `status` says of its one mount."""
    (mount,) = home.status()["mounts"]
    return mount


def watch_again(home: Home, library: Path, film: Path, cache: Path) -> tuple[int, int]:
    """Read a film in a new mount, of which the kernel has nothing. Its bytes from the cache on disk, and from nodes."""
    home.ok("umount", library)
    home.ok("mount", library, "--cache-dir", cache)
    size_bytes = len(film.read_bytes())

    def sources() -> tuple[int, int]:
        mount = figures(home)
        return mount["cache"]["read_bytes"], sum(mount["bytes_by_member"].values())

    wait_for(lambda: sum(sources()) >= size_bytes, "status to count the film")
    return sources()


def scan(library: Path) -> float:
    """Look at the beginning and the end of every file, as a media server does; how long it took."""
    began = time.monotonic()
    for path in sorted(library.iterdir()):
        with path.open("rb", buffering=0) as file:
            file.read(LOOK_BYTES)
            file.seek(LIBRARY_BYTES - LOOK_BYTES)
            file.read(LOOK_BYTES)
    return time.monotonic() - began


def test_ten_people_watch_one_home(
    federation: Federation,
    tmp_path: Path,
    minutes: float,
    told: Callable[[str], None],
    longest_pause_seconds: float,
) -> None:
    """Nobody notices the others."""
    alice, carol = federation.found("alice", storage="25TB"), federation.join("carol", storage="30TB")
    bob = federation.join("bob", storage="")  # all that he watches comes from the others
    for home in (alice, carol, bob):
        home.start()
    federation.connected()
    alice.ok("datastore", "create", "/media", "--replicas", "2")
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
    seconds = minutes * 60
    source = tmp_path / "media"
    (source / "library").mkdir(parents=True)
    for number, pace in enumerate(PACES):
        make_noise(source / f"{number}.mkv", max(BLOCK_BYTES, int(seconds * pace) // BLOCK_BYTES * BLOCK_BYTES))
    for number in range(LIBRARY_FILES):
        make_noise(source / "library" / f"{number:03}.mkv", LIBRARY_BYTES)
    make_noise(tmp_path / "photos", int(min(1.0, minutes / 4) * (200 << 20)))
    alice.ok("put", *source.iterdir(), "/media/", "--level", "two", "--quiet", timeout=seconds + 200)
    library, cache = tmp_path / "bob-library", tmp_path / "bob-cache"
    library.mkdir()
    bob.ok("mount", library, "--cache-dir", cache)
    media = library / "media"
    wait_for(lambda: is_shown(media / "library"), "bob to see the films")

    processes = processes_of(bob)
    memory, used, began = memory_of(processes["mount"]), used_by(list(processes.values())), time.monotonic()
    players = [Player(media / f"{number}.mkv", pace) for number, pace in enumerate(PACES)]
    lost = sorted((carol.path / "storage" / "chunks").rglob("*-*"))[::20]
    for chunk in lost:
        chunk.unlink()
    carol.kill()
    carol.start()  # compares what it states with its disk, and gets the rest from alice
    carol.ok("datastore", "create", "/backups", "--replicas", "2")
    words = ("put", tmp_path / "photos", "/backups/photos", "--level", "two", "--quiet")
    with subprocess.Popen(carol.command(*words), stdout=subprocess.DEVNULL) as backup:
        first_scan, second_scan = scan(media / "library"), scan(media / "library")
        assert backup.wait(seconds + 200) == 0
    for player in players:
        player.join(seconds + 120)
    took, now = time.monotonic() - began, used_by(list(processes.values()))
    wait_for(lambda: all(chunk.exists() for chunk in lost), "the lost pieces to come back")
    grown, mount = memory_of(processes["mount"]), figures(bob)
    hits = mount["reads_from_memory"] / mount["reads"]
    assert "did not have to wait" in bob.ok("status").out
    cached, fetched = watch_again(bob, library, media / f"{len(PACES) - 1}.mkv", cache)

    late, blocks = sum(player.late for player in players), sum(player.blocks for player in players)
    pause = max(player.longest_pause_seconds for player in players)
    share = (now.processor_seconds - used.processor_seconds) / took
    told(
        f"Ten people watched at bob's for {took:.0f} s, five in 4K and five in HD, while a library of "
        f"{LIBRARY_FILES} files was scanned twice ({first_scan:.1f} s, then {second_scan:.1f} s), carol made a "
        f"backup, and {len(lost)} lost pieces of her copies came back. Of {blocks} pieces of film {late} came too "
        f"late; the longest wait was {pause:.1f} s. Bob's programs took {share:.0%} of one processor core, and "
        f"the mount grew from {memory / 1e6:.0f} to {grown / 1e6:.0f} MB."
    )
    told(
        f"Of the mount's {mount['reads']} reads {hits:.1%} found their bytes in memory. A film that was watched "
        f"again in a new mount came to {cached / (cached + fetched):.1%} from the cache on bob's disk."
    )
    assert not any(player.failed for player in players), [player.error for player in players]
    assert pause < longest_pause_seconds
    assert hits > (LEAST_HITS if minutes > 1 else 0)  # in the short form most reads are the scan's
    assert cached > LEAST_HITS * (cached + fetched)
