"""Large folders listed while a film plays: the films of three homes as one folder, and many files of one home.

    python benchmarks/listing.py [--merged 50000] [--files 1000000] [--rounds 3]

`ls -f` and `ls -l` of a mount that was just made, and again. The film is read at 25 Mbit/s, two seconds ahead.
"""

import argparse
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import checkout  # noqa: F401  # first: it finds everything below
from deletion_film import FILM_BYTES, play, store_chunk
from many_files import fill
from support.homes import Federation, Home, wait_for

from collective.cli.demo.film import make_noise

FOLLOWED_SECONDS = 600.0


def make_home(homes: Federation, name: str) -> Home:
    """A home with a /media that all may read."""
    home = homes.join(name) if homes.homes else homes.found(name)
    home.start()
    home.ok("datastore", "create", "/media", "--replicas", "1", "--yes")
    home.ok("datastore", "grant", "/media", "read", "*@media.collective")
    return home


def follows(home: Home) -> bool:
    """Whether a home has all that the others wrote."""
    return all(peer["connected"] and peer["caught_up"] for peer in home.status()["peers"])


@contextmanager
def playing(film: Path) -> Iterator[list[float]]:
    """Somebody watches meanwhile; gets the seconds that each block took, below zero when it came late."""
    stop = threading.Event()
    waits: list[float] = []
    player = threading.Thread(target=play, args=(film, stop, waits))
    player.start()
    wait_for(lambda: len(waits) > 8, "the film to play")
    try:
        yield waits
    finally:
        stop.set()
        player.join()


def listed(home: Home, rounds: int, inside: str, *options: str) -> None:
    """Print how long it takes in a new mount, and again."""
    place, films = home.path.parent / "listed", home.path.parent / "library"
    for folder in (place, films):
        folder.mkdir(exist_ok=True)
    home.ok("mount", films)
    try:
        with playing(films / "films" / "film") as waits:
            for _ in range(rounds):
                home.ok("mount", place, *options)
                before = len(waits)
                told = []
                for words in (["ls", "-f"], ["ls", "-f"], ["ls", "-l"]):
                    began = time.monotonic()
                    names = subprocess.run([*words, place / inside], check=True, capture_output=True).stdout.count(
                        b"\n"
                    )
                    told.append(f"{' '.join(words)} {time.monotonic() - began:.1f} s")
                late = sum(wait < 0 for wait in waits[before:])
                longest = max(map(abs, waits[before:]), default=0.0)
                print(f"{names} names: {', '.join(told)}; {late} blocks late, longest {longest:.2f} s", flush=True)
                home.ok("umount", place)
    finally:
        home.ok("umount", films)


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--merged", type=int, default=50_000, metavar="NAMES", help="at each of three homes")
    options.add_argument("--files", type=int, default=1_000_000, help="of one home")
    options.add_argument("--rounds", type=int, default=3)
    asked = options.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="listing-"))
    homes = Federation(folder)
    try:
        for names, count in ((("alice", "bob", "carol"), asked.merged), (("dora",), asked.files)):
            if not count:
                continue
            made = [make_home(homes, name) for name in names]
            made[0].ok("datastore", "create", "/films", "--replicas", "1", "--yes")
            make_noise(folder / "film", FILM_BYTES)
            made[0].ok("put", folder / "film", "/films/film")
            for home in made:
                home.stop()
                chunk = store_chunk(home.path / "storage", 0)  # of all files: nothing is to be repaired
                fill(home.path, count, 0, lambda number, chunk=chunk: chunk, prefix=home.name.encode())
            for home in made:
                home.start()
            if len(made) > 1:
                for home in made:
                    wait_for(partial(follows, home), "the names of the others", FOLLOWED_SECONDS)
                listed(made[0], asked.rounds, "", "--merged", "/media")
                for home in made:
                    home.stop()
            else:
                listed(made[0], asked.rounds, "media")
    finally:
        homes.close()
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main()
