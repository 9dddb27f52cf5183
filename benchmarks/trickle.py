"""What a slow, steady stream of files costs: photos that arrive over the network, a download client, a scraper.

    python benchmarks/trickle.py [--homes 4] [--datastores 1] [--per-second 10] [--seconds 60]

Each home has DataStores that all may read, with two copies of each file. alice saves files of 30 KB in her mount. It
prints the share of a core that her processes and those of one friend use, idle and meanwhile; and, for single files,
how long it takes until the friend's database has them.
"""

import argparse
import json
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import checkout  # noqa: F401  # first: it finds everything below
from support.homes import Federation, Home, wait_for
from support.processes import processes_of, used_by

from collective.catalog.database.connection import open_for_reading

FILE_BYTES = 30_000
IDLE_SECONDS = 20.0
SINGLE_FILES = 15


def shares_of_a_core(homes: list[Home], work: Callable[[], None]) -> dict[str, float]:
    """By home, during the work."""
    pids = {home.name: list(processes_of(home).values()) for home in homes}
    before, began = {name: used_by(pids[name]).processor_seconds for name in pids}, time.monotonic()
    work()
    seconds = time.monotonic() - began
    return {name: round((used_by(pids[name]).processor_seconds - before[name]) / seconds, 3) for name in pids}


def save_steadily(folder: Path, per_second: float, seconds: float) -> None:
    began = time.monotonic()
    for number in range(1, round(per_second * seconds) + 1):
        (folder / str(number)).write_bytes(os.urandom(FILE_BYTES))
        time.sleep(max(0.0, began + number / per_second - time.monotonic()))


def seconds_until_shown(path: Path, friend: Home) -> float:
    time.sleep(1)
    with closing(open_for_reading(friend.path / "catalog.db")) as database:
        began = time.monotonic()
        path.write_bytes(b"text")
        while not database.execute("SELECT 1 FROM links WHERE name = ?", (path.name.encode(),)).fetchall():
            assert time.monotonic() - began < 60, "the file did not arrive"
            time.sleep(0.002)
        return time.monotonic() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--homes", type=int, default=4)
    parser.add_argument("--datastores", type=int, default=1, help="of each home")
    parser.add_argument("--per-second", type=float, default=10.0)
    parser.add_argument("--seconds", type=float, default=60.0)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="collective-bench-") as root, closing(Federation(Path(root))) as federation:
        homes = [federation.found("alice"), *(federation.join(f"friend{n}") for n in range(1, arguments.homes))]
        for home in homes:
            home.start()
        federation.connected()
        for home in homes:
            for number in range(arguments.datastores):
                home.ok("datastore", "create", f"/{home.name}-{number}", "--replicas", "2")
                home.ok("datastore", "grant", f"/{home.name}-{number}", "read", "*@media.collective")
        folder = Path(root, "library", "alice-0")
        folder.parent.mkdir()
        homes[0].ok("mount", folder.parent)
        wait_for(folder.exists, "the DataStore")
        time.sleep(IDLE_SECONDS)
        idle = shares_of_a_core(homes[:2], lambda: time.sleep(IDLE_SECONDS))
        shown = statistics.median(seconds_until_shown(folder / f"single-{n}", homes[1]) for n in range(SINGLE_FILES))
        saving = shares_of_a_core(homes[:2], lambda: save_steadily(folder, arguments.per_second, arguments.seconds))
        print(json.dumps({"idle": idle, "saving": saving, "median_ms_until_shown": round(shown * 1000)}))


if __name__ == "__main__":
    main()
