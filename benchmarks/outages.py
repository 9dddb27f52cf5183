"""What homes use while they wait for an outage to end, with many files waiting.

    python benchmarks/outages.py [CASE ...] [--files 10000] [--size 30000] [--settle 90] [--seconds 60] [--folder DIR]

alice owns a DataStore with two copies, in which bob may write. Each case brings about its outage and lets the homes
settle. It prints each home's share of one core, the bytes that it logs, the peak memory of its largest process, and
how long the homes take to have two copies of each file once the outage is over.
"""

import argparse
import json
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import checkout  # noqa: F401  # first: it finds everything below
from processes import cpu_seconds, peak_bytes, tree
from support.homes import Federation, Home, is_shown, wait_for

FILES_PER_FOLDER = 100
LONGEST_SECONDS = 900.0


class Outages:
    """Each case is a generator that yields during its outage."""

    def __init__(self, federation: Federation, files: int, size_bytes: int) -> None:
        self.files, self.size_bytes = files, size_bytes
        self.alice, self.bob = federation.found("alice", storage="20GB"), federation.join("bob", storage="20GB")
        for home in (self.alice, self.bob):
            home.prefix = ["env"]  # fresh interpreters: restarting a child process has its real cost
            home.start()
        federation.connected()
        self.alice.ok("datastore", "create", "/media", "--replicas", "2")
        self.alice.ok("datastore", "grant", "/media", "read,write", "bob@media.collective")

    def mount(self, home: Home) -> Path:
        library = home.path.with_suffix(".library")
        library.mkdir()
        home.ok("mount", library)
        wait_for(lambda: is_shown(library / "media") and os.access(library / "media", os.W_OK), "the DataStore")
        return library / "media"

    def write(self, store: Path) -> None:
        for number in range(self.files):
            folder = store / str(number // FILES_PER_FOLDER)
            folder.mkdir(exist_ok=True)
            (folder / str(number)).write_bytes(os.urandom(self.size_bytes))

    def wait_for_copies(self) -> None:
        def are_made() -> bool:
            time.sleep(2)
            (store,) = self.alice.status()["datastores"]
            return store["files"] == self.files and not store["below_target"]

        wait_for(are_made, "two copies of each file", LONGEST_SECONDS)

    def none(self) -> Iterator[None]:
        self.write(self.mount(self.alice))
        self.wait_for_copies()
        yield

    def host_off(self) -> Iterator[None]:
        self.bob.stop()
        self.write(self.mount(self.alice))
        yield
        self.bob.start()

    def host_full(self) -> Iterator[None]:
        """After the copies were placed on it."""
        self.bob.stop()
        self.write(self.mount(self.alice))
        self.bob.start("--pledge", "1MB")
        yield
        self.bob.stop()
        self.bob.start("--pledge", "20GB")

    def no_host_has_room(self) -> Iterator[None]:
        self.bob.stop()
        self.bob.start("--pledge", "1MB")
        self.write(self.mount(self.alice))
        yield
        self.bob.stop()
        self.bob.start("--pledge", "20GB")

    def owner_off(self) -> Iterator[None]:
        store = self.mount(self.bob)
        self.alice.stop()
        self.write(store)
        yield
        self.alice.start()

    def chunks_lost_and_host_off(self) -> Iterator[None]:
        next(self.none())
        self.bob.stop()
        self.alice.stop()
        for chunk in (self.alice.path / "storage/chunks").glob("*/*-*"):
            chunk.unlink()
        self.alice.start()
        yield
        self.bob.start()

    def disk_missing_before_copies(self) -> Iterator[None]:
        self.bob.stop()
        self.write(self.mount(self.alice))
        self.alice.stop()
        storage = self.alice.path / "storage"
        away = storage.rename(storage.with_name("away"))
        self.alice.start()
        self.bob.start()
        yield
        shutil.rmtree(storage, ignore_errors=True)
        away.rename(storage)

    def own_storage_full(self) -> Iterator[None]:
        next(self.none())
        self.alice.stop()
        for chunk in (self.alice.path / "storage/chunks").glob("*/*-*"):
            chunk.unlink()
        self.alice.start("--storage", "20MB")
        yield
        self.alice.stop()
        self.alice.start()


CASES: dict[str, Callable[[Outages], Iterator[None]]] = {
    case.__name__.replace("_", "-"): case
    for case in (
        Outages.none,
        Outages.host_off,
        Outages.host_full,
        Outages.no_host_has_room,
        Outages.owner_off,
        Outages.chunks_lost_and_host_off,
        Outages.disk_missing_before_copies,
        Outages.own_storage_full,
    )
}


def use_of(home: Home) -> tuple[float, int, int]:
    """Processor seconds and logged bytes so far, of ended children too; the largest peak of memory."""
    assert home.coordinator is not None
    mounts = [int(record.stem.partition("-")[0]) for record in home.path.glob("mounts/*.json")]
    logged = sum(log.stat().st_size for log in home.path.glob("*.log*"))
    processes = tree([home.coordinator.pid, *mounts])
    return cpu_seconds(processes), logged, max(map(peak_bytes, processes))


def watch(homes: list[Home], seconds: float) -> dict[str, object]:
    before = [use_of(home) for home in homes]
    time.sleep(seconds)
    return {
        home.name: {
            "percent_of_a_core": round(100 * (new[0] - old[0]) / seconds, 1),
            "logged_bytes": new[1] - old[1],
            "peak_bytes": new[2],
        }
        for home, old, new in zip(homes, before, map(use_of, homes), strict=True)
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--files", type=int, default=10_000)
    parser.add_argument("--size", type=int, default=30_000, help="bytes of each file")
    parser.add_argument("--settle", type=float, default=90.0)
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--folder", type=Path)
    options = parser.parse_args()
    for name in options.cases or CASES:
        with tempfile.TemporaryDirectory(dir=options.folder) as folder, closing(Federation(Path(folder))) as federation:
            outages = Outages(federation, options.files, options.size)
            with contextmanager(CASES[name])(outages):
                time.sleep(options.settle)
                running = [home for home in federation.homes.values() if home.coordinator is not None]
                print(json.dumps({"case": name} | watch(running, options.seconds)), flush=True)
            began = time.monotonic()
            outages.wait_for_copies()
            print(json.dumps({"case": name, "recovery_seconds": round(time.monotonic() - began)}), flush=True)


if __name__ == "__main__":
    main()
