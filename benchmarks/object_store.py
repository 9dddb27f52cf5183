"""A home's storage node on SeaweedFS beside the same node on a disk, taking turns on this machine.

    python benchmarks/object_store.py [--rounds 3] [--size 268435456] [--folder DIR]

Writing is `put`; reading and ten films at 80 Mbit/s each go through a mount of that home, with nothing cached.
"""

import argparse
import os
import shutil
import statistics
import tempfile
import threading
import time
from contextlib import ExitStack
from pathlib import Path

import checkout  # noqa: F401  # first: it finds everything below
from processes import cpu_seconds, drop_caches, tree
from streams import FILM_BYTES, Player
from support.homes import Federation, Home, wait_for
from support.object_store import BUCKET, SeaweedFS

from collective.cli.demo.film import make_noise
from collective.cli.demo.mount import timed_read

FILMS = 10
Figures = dict[str, float]


class Contender:
    """A home by itself, its library mounted."""

    def __init__(self, folder: Path, storage_path: str) -> None:
        federation = Federation(folder)
        self.home: Home = federation.found("alice", storage="20GB", prefix=["env"] if storage_path else [])
        self.home.storage_path = storage_path or None  # type: ignore[assignment]  # an address is passed on like a path
        self.home.start()
        self.home.ok("datastore", "create", "/media", "--replicas", "1")
        self.close = federation.close
        self.mountpoint = folder / "library"
        self.mountpoint.mkdir()

    def cpu(self) -> float:
        assert self.home.coordinator is not None
        return cpu_seconds(tree([self.home.coordinator.pid]))

    def write(self, source: Path, number: int) -> Figures:
        before, began = self.cpu(), time.perf_counter()
        self.home.ok("put", source, f"/media/{number}.bin", timeout=600)
        seconds = time.perf_counter() - began
        size_bytes = source.stat().st_size
        return {
            "write_mb_per_s": size_bytes / seconds / 1e6,
            "write_cpu_s_per_gb": (self.cpu() - before) / size_bytes * 1e9,
        }

    def read(self, number: int) -> Figures:
        """One file at once, then the films."""
        self.home.ok("mount", self.mountpoint)
        try:
            wait_for((self.mountpoint / "media" / f"{number}.bin").exists, "the file in the mount")
            drop_caches()
            count, seconds = timed_read(self.mountpoint / "media" / f"{number}.bin")
            players = [Player(self.mountpoint / "media" / "films" / f"{film}.bin") for film in range(FILMS)]
            threads = [threading.Thread(target=player.play) for player in players]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
        finally:
            self.home.ok("umount", self.mountpoint)
        took = sorted(seconds for player in players for seconds in player.took)
        return {
            "read_mb_per_s": count / seconds / 1e6,
            "films_late_blocks": sum(player.late for player in players),
            "films_p99_ms": took[int(len(took) * 0.99)] * 1000,
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--size", type=int, default=1 << 28, help="bytes of the file that is written and read")
    parser.add_argument("--folder", type=Path, help="where to work (default: a new folder in TMPDIR)")
    arguments = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="collective-bench-", dir=arguments.folder))
    rows: dict[str, list[Figures]] = {"disk": [], "seaweedfs": []}
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        server = SeaweedFS(folder / "server", size_megabytes=20_000)
        os.environ |= server.environment
        stack.callback(server.stop)
        server.start()
        (folder / "films").mkdir()
        for film in range(FILMS):
            make_noise(folder / "films" / f"{film}.bin", FILM_BYTES)
        contenders = {}
        for name, storage_path in (("disk", ""), ("seaweedfs", f"s3://{BUCKET}/alice")):
            (folder / name).mkdir()
            contenders[name] = Contender(folder / name, storage_path)
            stack.callback(contenders[name].close)
            contenders[name].home.ok("put", folder / "films", "/media/films", timeout=600)
        for number in range(arguments.rounds):
            make_noise(folder / "file", arguments.size)
            for name, contender in contenders.items():
                rows[name].append(contender.write(folder / "file", number) | contender.read(number))
                print(f"{number + 1}/{arguments.rounds} {name}: {rows[name][-1]}", flush=True)
    for key in rows["disk"][0]:
        disk, store = (statistics.median(row[key] for row in found) for found in rows.values())
        print(f"{key:20} disk {disk:8.1f}  seaweedfs {store:8.1f}  ratio {store / disk if disk else 0:.2f}")


if __name__ == "__main__":
    main()
