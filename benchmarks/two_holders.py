"""A film that two distant homes hold, beside what the better line needs.

    python benchmarks/two_holders.py [--delay MS] [--seconds 15] [--lines 10,50,0 …]

alice owns the film, carol has the second copy, and bob reads it with `cat` in a mount, `get` and `pin`. Each case
names the Mbit/s from alice, from carol, and of bob's own line (0: no limit). Needs root and nftables.
"""

import argparse
import math
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import checkout  # noqa: F401  # first: it finds everything below
from support.homes import Federation, Home, chunks_of, wait_for
from support.networks import Line, Network

from collective.core.layout import CHUNK_SIZE_BYTES

CASES = ("10,50,0", "50,10,0", "3,3,0", "50,50,4", "50,50,1")


@contextmanager
def timed(what: str, network: Network, size_bytes: int, least_seconds: float) -> Iterator[None]:
    """Print how long the block took, and what each holder sent."""
    before, began = {name: network.passed_bytes(name) for name in ("alice", "carol")}, time.perf_counter()
    yield
    seconds = time.perf_counter() - began
    sent = ", ".join(f"{name} {(network.passed_bytes(name) - old) / size_bytes:.2f}" for name, old in before.items())
    print(f"  {what}: {seconds:.1f} s, {seconds / least_seconds:.2f} times; traffic in films: {sent}", flush=True)


def read(bob: Home, network: Network, film: Path, least_seconds: float) -> None:
    mountpoint, size_bytes = film.with_name("library"), film.stat().st_size
    mountpoint.mkdir(exist_ok=True)
    bob.ok("mount", mountpoint)
    with timed("cat", network, size_bytes, least_seconds):
        subprocess.run(["cat", mountpoint / "media" / film.name], stdout=subprocess.DEVNULL, check=True)
    bob.ok("umount", mountpoint)
    with timed("get", network, size_bytes, least_seconds):
        bob.ok("get", f"/media/{film.name}", f"{film}.fetched", timeout=20 * least_seconds)
    bob.stop()  # it remembers the lines of the last case
    bob.start("--pledge", "0")
    wait_for(lambda: sum(peer["connected"] for peer in bob.status()["peers"]) == 2, "both holders")
    chunk_count = len(chunks_of(bob)) + math.ceil(size_bytes / CHUNK_SIZE_BYTES)
    with timed("pin", network, size_bytes, least_seconds):
        bob.ok("pin", f"/media/{film.name}")
        wait_for(lambda: len(chunks_of(bob)) >= chunk_count, "the pinned film", 20 * least_seconds)


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--delay", type=float, default=40.0, metavar="MS", help="there and back")
    options.add_argument("--seconds", type=float, default=15.0, help="that the better line needs for the film")
    options.add_argument("--lines", nargs="+", default=CASES, metavar="ALICE,CAROL,BOB")
    asked = options.parse_args()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="holders-")))
        network, homes = Network(), Federation(folder)
        stack.callback(network.close)
        stack.callback(homes.close)
        for name, make in (("alice", homes.found), ("carol", homes.join), ("bob", homes.join)):
            make(name, address="0.0.0.0", hidden=True, prefix=network.host(name).prefix)
        alice, carol, bob = homes.homes.values()
        alice.start()
        carol.start()
        bob.start("--pledge", "0")
        homes.connected()
        alice.ok("datastore", "create", "/media")
        alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
        cases = {folder / case: [float(mbit) for mbit in case.split(",")] for case in asked.lines}
        for film, (*uplinks, own) in cases.items():
            film.write_bytes(os.urandom(int(min(max(uplinks), own or max(uplinks)) * 125_000 * asked.seconds)))
            alice.ok("put", film, "/media/", "--level", "two")
        homes.connected()
        for film, (from_alice, from_carol, own) in cases.items():
            print(film.name)
            network.line(Line(rtt_ms=asked.delay, mbit=from_alice), "alice", "bob")
            network.line(Line(rtt_ms=asked.delay, mbit=from_carol), "carol", "bob")
            network.limit_download("bob", own or 1000)
            read(bob, network, film, asked.seconds)


if __name__ == "__main__":
    main()
