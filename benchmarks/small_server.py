"""A home on a small server: a quarter of a core and 1 GB of memory for coordinator, node and mount together.

    python benchmarks/small_server.py [--cores 0.25] [--memory 1000000000] [--folder DIR] [--seconds 60]
                                      [--files 50000]

alice's home has the quota; bob's, carol's and dave's have none. It measures each of these:

    idle      three friends' homes are online, and all are idle
    films     ten people at bob's watch films of alice's at 10 Mbit/s, two seconds ahead
    scan      the same, while a media server at bob's reads the first and last bytes of each file in alice's library
    own scan  the same, while one at alice's does so through her mount, with her quota
    storing   alice puts a film of 1 GB, which is copied to bob
    importing the films play while alice copies files of 30 KB into her mount, until all have a second copy

It prints the blocks of 1 MiB that came after they should be shown, the longest wait for one, the share of one core and
the wake-ups of alice's processes, and the most memory that each had. At the end, how many processes the kernel killed.
"""

import argparse
import itertools
import json
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import checkout  # noqa: F401  # first: it finds everything below
from processes import drop_caches, peak_bytes
from quota import Quota
from support.homes import Federation, Home, wait_for
from support.processes import memory_of, processes_of, used_by

from collective.cli.demo.film import make_noise

FILMS, BLOCK_BYTES = 10, 1 << 20
BYTES_PER_SECOND = 10_000_000 / 8
AHEAD_SECONDS = 2.0
LIBRARY_FILES, LIBRARY_BYTES, LOOK_BYTES = 500, 300_000, 64 << 10
STORED_BYTES = 1_000_000_000
SMALL_BYTES, FILES_PER_FOLDER = 30_000, 100
SETTLE_SECONDS = 20.0


class Player:
    """Reads a film as a player does: how many blocks, how many of them late, and the longest wait after the first."""

    def __init__(self, film: Path, ended: threading.Event) -> None:
        self.blocks = self.late = 0
        self.longest_seconds = 0.0
        self._film, self._ended = film, ended

    def play(self) -> None:
        descriptor = os.open(self._film, os.O_RDONLY)
        size, due = os.fstat(descriptor).st_size, 0.0
        while not self._ended.is_set():
            began = time.monotonic()
            at = self.blocks * BLOCK_BYTES % (size - BLOCK_BYTES)
            assert len(os.pread(descriptor, BLOCK_BYTES, at)) == BLOCK_BYTES
            os.posix_fadvise(descriptor, at, BLOCK_BYTES, os.POSIX_FADV_DONTNEED)  # the film may be played again
            now = time.monotonic()
            if self.blocks:
                self.late += now > due
                self.longest_seconds = max(self.longest_seconds, now - began)
            self.blocks += 1
            due = max(due, now if self.blocks > 1 else now + AHEAD_SECONDS) + BLOCK_BYTES / BYTES_PER_SECOND
            self._ended.wait(max(0.0, due - AHEAD_SECONDS - now))
        os.close(descriptor)


def rest(seconds: float) -> dict[str, object]:
    time.sleep(seconds)
    return {}


def scan(library: Path, seconds: float) -> dict[str, object]:
    """Look at each file as a media server does, again and again."""
    paths, looked, end = itertools.cycle(sorted(library.iterdir())), 0, time.monotonic() + seconds
    while time.monotonic() < end:
        with next(paths).open("rb") as file:
            file.read(LOOK_BYTES)
            file.seek(-LOOK_BYTES, os.SEEK_END)
            file.read()
        looked += 1
    return {"scanned_per_second": round(looked / seconds, 1)}


def import_files(home: Home, folder: Path, count: int) -> dict[str, object]:
    """Create small files in a mount, and wait for their second copies."""
    began = time.monotonic()
    for number in range(count):
        parent = folder / str(number // FILES_PER_FOLDER)
        if number % FILES_PER_FOLDER == 0:
            parent.mkdir(parents=True)
        (parent / str(number)).write_bytes(os.urandom(SMALL_BYTES))

    def are_copied() -> bool:
        (store,) = home.status()["datastores"]
        return store["files_by_copies"].get("2", 0) > FILMS + LIBRARY_FILES + count

    while not are_copied():
        assert time.monotonic() - began < 3600, "the second copies were not made within an hour"
        time.sleep(10)  # `status` runs within the quota too
    return {"files_per_second": round(count / (time.monotonic() - began))}


def watch(home: Home, work: Callable[[], dict[str, object]]) -> dict[str, object]:
    """What the home's processes used during it."""
    running = processes_of(home)
    before, began = used_by(list(running.values())), time.monotonic()
    found = work()
    seconds, after = time.monotonic() - began, used_by(list(running.values()))
    return found | {
        "seconds": round(seconds, 1),
        "share_of_a_core": round((after.processor_seconds - before.processor_seconds) / seconds, 4),
        "wake_ups_per_second": round(after.wake_ups_since(before) / seconds, 1),
        "memory_mb": {name: round(memory_of(pid) / 1e6) for name, pid in running.items()},
        "peak_mb": {name: round(peak_bytes(pid) / 1e6) for name, pid in running.items()},
    }


def play(films: Path, work: Callable[[], dict[str, object]]) -> dict[str, object]:
    """Ten films for as long as the work beside them takes."""
    drop_caches()
    ended = threading.Event()
    players = [Player(films / f"{number}.bin", ended) for number in range(FILMS)]
    with ThreadPoolExecutor(FILMS) as threads:
        playing = [threads.submit(player.play) for player in players]
        try:
            found = work()
        finally:
            ended.set()
    for one in playing:
        one.result()
    return {
        "blocks": sum(player.blocks for player in players),
        "late": sum(player.late for player in players),
        "longest_wait_seconds": round(max(player.longest_seconds for player in players), 2),
    } | found


def store(home: Home, film: Path) -> dict[str, object]:
    """With its copy at a friend's."""
    began = time.monotonic()
    home.ok("put", film, "/films/stored.bin", "--level", "two", timeout=3600)
    return {"mb_per_s": round(film.stat().st_size / 1e6 / (time.monotonic() - began), 1)}


def make_files(folder: Path, seconds: float) -> None:
    (folder / "films").mkdir()
    for number in range(FILMS):
        make_noise(folder / "films" / f"{number}.bin", int((seconds + 10) * BYTES_PER_SECOND))
    (folder / "library").mkdir()
    for number in range(LIBRARY_FILES):
        make_noise(folder / "library" / f"{number}.bin", LIBRARY_BYTES)
    make_noise(folder / "stored.bin", STORED_BYTES)


def measure(folder: Path, quota: Quota, seconds: float, files: int) -> None:
    make_files(folder, seconds)
    federation = Federation(folder / "homes")
    try:
        alice = federation.found("alice", storage="20GB")
        alice.start()
        alice.ok("datastore", "create", "/films", "--replicas", "1")
        alice.ok("datastore", "grant", "/films", "read", "*@media.collective")
        for what in ("films", "library"):
            alice.ok("put", folder / what, f"/films/{what}", timeout=3600)
        alice.stop()
        alice.prefix = quota.prefix()
        alice.start()
        friends = [federation.join(name) for name in ("bob", "carol", "dave")]
        for friend in friends:
            friend.start()
        federation.connected()
        roots = {}
        for home in (alice, friends[0]):
            roots[home.name] = folder / f"at-{home.name}"
            roots[home.name].mkdir()
            home.ok("mount", roots[home.name])
            shown = roots[home.name] / "films" / "library"
            wait_for(lambda shown=shown: shown.exists() and len(list(shown.iterdir())) == LIBRARY_FILES, "the library")
        films, library, own = (
            roots["bob"] / "films" / "films",
            roots["bob"] / "films" / "library",
            roots["alice"] / "films" / "library",
        )
        time.sleep(SETTLE_SECONDS)

        for name, work in {
            "idle": lambda: rest(seconds),
            "films": lambda: play(films, lambda: rest(seconds)),
            "scan": lambda: play(films, lambda: scan(library, seconds)),
            "own scan": lambda: play(films, lambda: scan(own, seconds)),
            "storing": lambda: store(alice, folder / "stored.bin"),
            "importing": lambda: play(films, lambda: import_files(alice, own.parent / "imported", files)),
            "idle again": lambda: rest(seconds),
        }.items():
            if name == "storing":
                alice.ok("datastore", "set", "/films", "--replicas", "2")
            print(json.dumps({"what": name} | watch(alice, work)), flush=True)
        print(json.dumps({"killed": quota.killed()}), flush=True)
    finally:
        federation.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cores", type=float, default=0.25)
    parser.add_argument("--memory", type=int, default=1_000_000_000, help="bytes")
    parser.add_argument("--seconds", type=float, default=60.0, help="of each part")
    parser.add_argument("--files", type=int, default=50_000, help="how many alice imports")
    parser.add_argument("--folder", type=Path, help="where to work (default: a new folder in TMPDIR)")
    arguments = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="collective-bench-", dir=arguments.folder))
    quota = Quota(arguments.cores, arguments.memory)
    try:
        measure(folder, quota, arguments.seconds, arguments.files)
    finally:
        shutil.rmtree(folder, ignore_errors=True)
        quota.end()


if __name__ == "__main__":
    main()
