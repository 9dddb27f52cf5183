"""Writing in homes with several disks, each with its own storage node, also while one of them has failed.

    python benchmarks/disks.py [--nodes 1 6] [--fault killed|suspended|full] [--friend]

For each step: the time, the processor time of all processes, and the MB that each node gained. With `--friend`, bob has
as many nodes and the same fault, 40 ms away; a step ends when he has his copies, and at last alice loses a disk.
Needs root and nftables.
"""

import argparse
import json
import os
import shutil
import signal
import sqlite3
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import checkout  # noqa: F401  # first: it finds everything below
from processes import cpu_seconds, tree
from support.homes import Federation, Home, wait_for
from support.networks import Line, Network

FILES, FILE_BYTES, FILM_BYTES, PIECE_BYTES = 300, 30_000, 100_000_000, 10_000_000
SIGNALS = {"killed": signal.SIGKILL, "suspended": signal.SIGSTOP}
HELD_BYTES = "SELECT sum(i.size_bytes) FROM inodes i JOIN copies USING (version_id) WHERE held"
NOTICED_SECONDS, IDLE_SECONDS = 20, 10


def stored_mb(node: Home) -> float:
    return sum(path.stat().st_size for path in node.path.glob("storage/chunks/**/*") if path.is_file()) / 1e6


def write_files(folder: Path, count: int = FILES) -> None:
    folder.mkdir()
    for number in range(count):
        (folder / str(number)).write_bytes(os.urandom(FILE_BYTES))


def measure(folder: Path, homes: list[Home], nodes: list[Home], fault: str | None) -> None:
    alice, has_friend = homes[0], len(homes) > 1
    level, media = "two" if has_friend else "local", folder / "library" / "media"
    alice.ok("mount", folder / "library")
    mount = json.loads(next(alice.path.glob("mounts/*.json")).read_text())["pid"]

    @contextmanager
    def step(name: str) -> Iterator[None]:
        before = [*map(stored_mb, nodes)]
        began, used = time.monotonic(), cpu_seconds(tree([os.getpid(), mount]))
        yield
        seconds, used = time.monotonic() - began, cpu_seconds(tree([os.getpid(), mount])) - used
        gains = " ".join(f"{stored_mb(node) - mb:3.0f}" for node, mb in zip(nodes, before, strict=True))
        print(f"  {name:28}{seconds:6.1f} s, processor {used:5.2f} s, MB {gains}", flush=True)

    def sync() -> None:
        wanted = sum(path.stat().st_size for path in media.rglob("*") if path.is_file()) * len(homes)
        with closing(sqlite3.connect(f"file:{alice.path / 'catalog.db'}?mode=ro", uri=True)) as database:
            wait_for(lambda: database.execute(HELD_BYTES).fetchall() == [(wanted,)], "all copies", 200)

    write_files(media / "first", 1)
    sync()
    if fault in SIGNALS:
        for home in homes:
            home.nodes[0].send_signal(SIGNALS[fault])
        with step("mount: files, at the fault"):
            write_files(media / "at the fault")
            sync()
        time.sleep(NOTICED_SECONDS)
    write_files(folder / "files")
    (folder / "film").write_bytes(os.urandom(FILM_BYTES))
    for name in ("files", "film"):
        with step(f"put {name}"):
            alice.ok("put", "--level", level, folder / name, f"/media/put-{name}")
    with step("mount: files"):
        write_files(media / "files")
        sync()
    with step("mount: film"):
        (media / "film").write_bytes(os.urandom(FILM_BYTES))
        sync()
    with step("mount: 6 appends to it"):
        for _ in range(6):
            with (media / "film").open("ab") as film:
                film.write(os.urandom(PIECE_BYTES))
            sync()
    with step("mount: 40 files, 10 a second"):
        for number in range(40):
            (media / str(number)).write_bytes(os.urandom(FILE_BYTES))
            time.sleep(0.1)
        sync()
    if not fault and has_friend:
        alice.stop()
        lost_mb = stored_mb(alice)
        shutil.rmtree(alice.path / "storage")
        (alice.path / "node-01.disk").unlink()
        whole_mb = sum(map(stored_mb, nodes)) + lost_mb
        with step(f"repair of {lost_mb:.0f} MB"):
            alice.start()
            wait_for(lambda: sum(map(stored_mb, nodes)) >= whole_mb - 0.01, "the repair", 60)
    elif not fault:
        with step("idle"):
            time.sleep(IDLE_SECONDS)


def run(count: int, fault: str | None, has_friend: bool) -> None:
    with ExitStack() as stack:
        folder = Path(tempfile.mkdtemp(prefix="disks-"))
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        network = Network()
        stack.callback(network.close)
        here, there = network.host("alice"), network.host("bob")
        network.line(Line(rtt_ms=40, mbit=1000))
        homes = Federation(folder)
        stack.callback(homes.close)
        alice = homes.found("alice", address="0.0.0.0", hidden=True, prefix=here.prefix)
        if has_friend:
            homes.join("bob", address="0.0.0.0", hidden=True, prefix=there.prefix)
        nodes = []
        for home in homes.homes.values():
            home.start()
            nodes.append(home)
            for number in range(2, count + 1):
                home.storage = "1MB" if (fault, number) == ("full", 2) else "2GB"
                nodes.append(home.add_node())
        homes.connected()
        alice.ok("datastore", "create", "/media", "--replicas", str(len(homes.homes)))
        (folder / "library").mkdir()
        measure(folder, [*homes.homes.values()], nodes, fault)


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--nodes", type=int, nargs="+", default=[1, 6], help="of each home")
    options.add_argument("--fault", choices=[*SIGNALS, "full"], help="of the second node")
    options.add_argument("--friend", action="store_true")
    asked = options.parse_args()
    for count in asked.nodes:
        print(f"nodes: {count}", flush=True)
        run(count, asked.fault, asked.friend)


if __name__ == "__main__":
    main()
