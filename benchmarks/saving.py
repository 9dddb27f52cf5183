"""What the ways in which programs save files cost, and how long after the program's end a friend has them.

    python benchmarks/saving.py [WAY …] [--files 300] [--size 30000] [--strategy media] [--at-friend]
                                [--delay MS] [--one-port]

alice saves in her mount, as fast as it lets her. bob follows the DataStore and holds the second copies; with
`--at-friend` it is his. `--delay` puts a line of 50 Mbit/s between them, which needs root and nftables.
"""

import argparse
import os
import sqlite3
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

import checkout  # noqa: F401  # first: it finds everything below
from distant import drop_ports
from support.homes import Federation, Home, wait_for
from support.networks import Line, Network
from support.processes import processes_of, used_by

from collective.catalog.database.connection import open_for_reading

BURST_BYTES = 256 << 10  # of a download, each second
QUIET_SECONDS = 5.0  # without an entry: longer than a copy is put off


def synced(path: Path, data: bytes) -> None:
    with path.open("wb", buffering=0) as file:
        file.write(data)
        os.fsync(file)


def renamed(path: Path, data: bytes) -> None:
    synced(path.with_suffix(".tmp"), data)
    path.with_suffix(".tmp").rename(path)


def one_temporary_name(path: Path, data: bytes) -> None:
    synced(path.with_name("tmp"), data)
    path.with_name("tmp").rename(path)


def renamed_while_open(path: Path, data: bytes) -> None:
    with path.with_suffix(".tmp").open("wb", buffering=0) as file:
        file.write(data)
        os.fsync(file)
        path.with_suffix(".tmp").rename(path)


def tagged(path: Path, data: bytes) -> None:
    path.write_bytes(data)
    with path.open("r+b") as file:
        file.write(b"tag")


def logged(path: Path, data: bytes) -> None:
    path.write_bytes(data)
    with path.with_name("log").open("a") as file:
        print(path.name, file=file)


def indexed(path: Path, data: bytes) -> None:
    path.write_bytes(data)
    with closing(sqlite3.connect(path.with_name("index.db"))) as database, database:
        database.execute("CREATE TABLE IF NOT EXISTS files (name)")
        database.execute("INSERT INTO files VALUES (?)", (path.name,))


def locked(path: Path, data: bytes) -> None:
    path.with_name("lock").touch(exist_ok=False)
    path.write_bytes(data)
    path.with_name("lock").unlink()


def downloaded(path: Path, data: bytes) -> None:
    with path.open("wb", buffering=0) as file:
        for start in range(0, len(data), BURST_BYTES):
            time.sleep(1 if start else 0)
            file.write(data[start : start + BURST_BYTES])


Way = Callable[[Path, bytes], object]
WAYS: dict[str, Way] = {"plain": Path.write_bytes} | {
    way.__name__: way
    for way in (synced, renamed, one_temporary_name, renamed_while_open, tagged, logged, indexed, locked, downloaded)
}


def stored_bytes(homes: list[Home]) -> int:
    return sum(path.stat().st_size for home in homes for path in home.path.glob("**/chunks/**/*") if path.is_file())


def measure(way: Way, folder: Path, files: int, size_bytes: int, homes: list[Home]) -> str:
    pids = [pid for home in homes for pid in processes_of(home).values()]
    with closing(open_for_reading(homes[1].path / "catalog.db")) as database:

        def progress() -> tuple[int, int]:
            """The entries of all feeds, and the last change of a content."""
            query = "SELECT (SELECT count(*) FROM entries), (SELECT max(content_change) FROM inodes)"
            return tuple(database.execute(query).fetchall()[0])

        first = seen = progress()
        bytes_before = stored_bytes(homes)
        before, began = used_by(pids).processor_seconds, time.monotonic()
        folder.mkdir()
        for number in range(files):
            way(folder / str(number), os.urandom(size_bytes))
        saved = shown = moved = time.monotonic()
        while (now := time.monotonic()) < moved + QUIET_SECONDS:
            if (found := progress()) != seen:
                seen, moved, shown = found, now, now if found[1] != seen[1] else shown
            time.sleep(0.1)
    return (
        f"saved in {saved - began:5.1f} s, shown {shown - saved:5.1f} s later, {seen[0] - first[0]:4} entries,"
        f" {used_by(pids).processor_seconds - before:5.1f} s of processor time,"
        f" stored {(stored_bytes(homes) - bytes_before) / (files * size_bytes):.1f} times"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("ways", nargs="*", help=f"of {', '.join(WAYS)}")
    parser.add_argument("--files", type=int, default=300)
    parser.add_argument("--size", type=int, default=30_000, help="bytes of a file")
    parser.add_argument("--strategy", default="media")
    parser.add_argument("--at-friend", action="store_true")
    parser.add_argument("--delay", type=float, metavar="MS", help="there and back")
    parser.add_argument("--one-port", action="store_true", help="with --delay: copies need a tunnel to bob's node")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="collective-bench-") as root, ExitStack() as stack:
        network = stack.enter_context(closing(Network())) if arguments.delay else None
        federation = stack.enter_context(closing(Federation(Path(root))))
        if network is None:
            homes = [federation.found("alice"), federation.join("bob")]
        else:
            here, there = network.host("alice"), network.host("bob")
            network.line(Line(rtt_ms=arguments.delay, mbit=50))
            homes = [
                federation.found("alice", address="0.0.0.0", hidden=True, prefix=here.prefix),
                federation.join("bob", address="0.0.0.0", hidden=True, prefix=there.prefix),
            ]
            if arguments.one_port:
                drop_ports(there, homes[1].ports[1:])
        for home in homes:
            home.start()
        federation.connected()
        owner = homes[arguments.at_friend]
        owner.ok("datastore", "create", "/saved", "--replicas", "2", "--strategy", arguments.strategy)
        owner.ok("datastore", "grant", "/saved", "read,write,delete", "*@media.collective")
        top = Path(root, "library", "saved")
        top.parent.mkdir()
        homes[0].ok("mount", top.parent)
        wait_for(top.exists, "the DataStore")
        time.sleep(QUIET_SECONDS)
        for name in arguments.ways or WAYS:
            print(f"{name:19}", measure(WAYS[name], top / name, arguments.files, arguments.size, homes), flush=True)


if __name__ == "__main__":
    main()
