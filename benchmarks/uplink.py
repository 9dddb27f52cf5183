"""Three copies of a folder whose owner has one thin uplink to all hosts.

    python benchmarks/uplink.py [--rate MBIT] [--hosts 2] [--folders 4x20000000] [--film MBIT] [--beside]

It prints when half and all of the files had their second copy and all their third, the time that the folder needs on
that line, and the bytes that the owner sent and received for each of the folder's. Needs root and nftables.
With --film, a host also plays a minute of film from the owner, from the first file's second copy on.
With --beside, it prints instead how long files of other DataStores wait for their second copy meanwhile.
"""

import argparse
import os
import sqlite3
import tempfile
import time
from contextlib import ExitStack, closing
from itertools import product
from pathlib import Path

import checkout  # noqa: F401  # first: it finds everything below
from support.homes import Federation, Home, wait_for
from support.networks import Line, Network
from support.players import Player

LONGEST_SECONDS = 900.0


def wait_for_copies(owner: Home, files: int, copies: int) -> None:
    query = "SELECT count(*) FROM (SELECT 1 FROM copies WHERE held GROUP BY version_id HAVING count(*) >= ?)"
    with closing(sqlite3.connect(f"file:{owner.path}/catalog.db?mode=ro", uri=True)) as database:
        wait_for(lambda: database.execute(query, [copies]).fetchall()[0][0] >= files, "the copies", LONGEST_SECONDS)


def play(viewer: Home, library: Path, mbit: float) -> None:
    library.mkdir()
    viewer.ok("mount", library)
    try:
        player = Player(library / "media" / "film", mbit * 1e6 / 8)
        player.join(LONGEST_SECONDS)
    finally:
        viewer.run("umount", library)
    print(f"  the film began after {player.start_seconds:.1f} s, stood still for {player.stood_still_seconds:.1f} s")


def store_beside(owner: Home, source: Path) -> None:
    for strategy, size_bytes in product(("backup", "media"), (30_000, 17_000_000)):
        source.write_bytes(os.urandom(size_bytes))
        began = time.monotonic()
        owner.ok("put", source, f"/other-{strategy}/{size_bytes}", "--level", "two", timeout=LONGEST_SECONDS)
        print(f"  {size_bytes:,} bytes, {strategy}: {time.monotonic() - began:.1f} s", flush=True)


def measure(asked: argparse.Namespace, files: int, size_bytes: int) -> None:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="uplink-")))
        network = stack.enter_context(closing(Network()))
        homes = stack.enter_context(closing(Federation(folder)))
        for name in ("alice", *(f"host{number}" for number in range(asked.hosts))):
            host = network.host(name)
            (homes.join if homes.homes else homes.found)(name, address=host.address, prefix=host.prefix)
        for home in homes.homes.values():
            home.start()
        homes.connected()
        alice = homes.homes["alice"]
        alice.ok("datastore", "create", "/copied", "--replicas", "3")
        for strategy in ("backup", "media") if asked.beside else ():
            alice.ok("datastore", "create", f"/other-{strategy}", "--replicas", "2", "--strategy", strategy)
        (folder / "files").mkdir()
        for number in range(files):
            (folder / "files" / str(number)).write_bytes(os.urandom(size_bytes))
        if asked.film:
            (folder / "film").write_bytes(os.urandom(int(60 * asked.film * 1e6 / 8)))
            alice.ok("datastore", "create", "/media", "--replicas", "1")
            alice.ok("datastore", "grant", "/media", "read", "host0@media.collective")
            alice.ok("put", folder / "film", "/media/film")
        network.line(Line(rtt_ms=asked.delay))
        network.limit_upload("alice", asked.rate)

        began, before = time.monotonic(), network.sent_and_received_bytes("alice")
        alice.ok("put", folder / "files", "/copied/files", "--level", "local", timeout=LONGEST_SECONDS)
        if asked.beside:
            store_beside(alice, folder / "other")
            return
        if asked.film:
            wait_for_copies(alice, 1, 2)
            play(homes.homes["host0"], folder / "library", asked.film)
        for count, copies in ((-(-files // 2), 2), (files, 2), (files, 3)):
            wait_for_copies(alice, count, copies)
            print(f"  {count:,} with {copies} copies: {time.monotonic() - began:.1f} s", flush=True)
        after = network.sent_and_received_bytes("alice")
        sent, received = ((end - start) / (files * size_bytes) for start, end in zip(before, after, strict=True))
        print(f"  {sent:.2f} bytes sent, {received:.2f} received", flush=True)


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--delay", type=float, default=40.0, metavar="MS", help="there and back")
    options.add_argument("--rate", type=float, default=20.0, metavar="MBIT", help="to all hosts together")
    options.add_argument("--hosts", type=int, default=2)
    options.add_argument("--folders", nargs="+", default=["4x20000000", "100x2000000"], metavar="FILESxBYTES")
    options.add_argument("--film", type=float, default=0.0, metavar="MBIT")
    options.add_argument("--beside", action="store_true")
    asked = options.parse_args()
    for files, size_bytes in (map(int, one.split("x")) for one in asked.folders):
        seconds = files * size_bytes * 8 / (asked.rate * 1e6)
        print(f"{files:,} files of {size_bytes:,} bytes: {seconds:.0f} s at {asked.rate:g} Mbit/s", flush=True)
        measure(asked, files, size_bytes)


if __name__ == "__main__":
    main()
