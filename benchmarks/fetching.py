"""A folder of a distant home, fetched in four ways: `get`, `warm`, `pin`, and the repair after a lost disk.

    python benchmarks/fetching.py [--delay MS] [--rate MBIT] [--folders 1000x20000 3x30000000]

Two network namespaces with a line between them (40 ms and 50 Mbit/s unless told otherwise). bob fetches alice's folder.
Then alice loses her disk, and fetches what bob has pinned. The time of the repair counts from the
coordinator's start. Needs root and nftables.
"""

import argparse
import os
import shutil
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import checkout  # noqa: F401  # first: it finds everything below
from processes import peak_bytes
from support.homes import Federation, Home, wait_for
from support.networks import Line, Network

LONGEST_SECONDS = 1800.0


def time_command(home: Home, *words: str | Path) -> None:
    began = time.monotonic()
    outcome = home.run(*words, timeout=LONGEST_SECONDS)
    print(f"  {words[0]}: {time.monotonic() - began:.1f} s", outcome.err if outcome.code else "", flush=True)


def time_coordinator(home: Home, what: str, files: int) -> None:
    """Wait until its log says that so many files are whole."""
    log = home.path / "coordinator.log"
    began = time.monotonic()
    wait_for(lambda: log.read_text().count("refetch.whole") >= files, "the last file", LONGEST_SECONDS)
    seconds, failures = time.monotonic() - began, sum(map(log.read_text().count, ("pin.failed", "refetch.failed")))
    assert home.coordinator is not None
    peak_mb = peak_bytes(home.coordinator.pid) / 1e6
    print(f"  {what}: {seconds:.1f} s, {failures} failures logged, coordinator's peak {peak_mb:.0f} MB", flush=True)


def measure(line: Line, files: int, size_bytes: int) -> None:
    with ExitStack() as stack:
        folder = Path(tempfile.mkdtemp(prefix="fetching-"))
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        network = Network()
        stack.callback(network.close)
        there, here = network.host("alice"), network.host("bob")
        network.line(line)
        homes = Federation(folder)
        stack.callback(homes.close)
        alice = homes.found("alice", address="0.0.0.0", hidden=True, prefix=there.prefix)
        bob = homes.join("bob", address="0.0.0.0", hidden=True, prefix=here.prefix)
        alice.start()
        bob.start()
        homes.connected()
        for name in ("files", "library"):
            (folder / name).mkdir()
        for number in range(files):
            (folder / "files" / str(number)).write_bytes(os.urandom(size_bytes))
        alice.ok("datastore", "create", "/media", "--replicas", "1")
        alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
        alice.ok("put", folder / "files", "/media/files")
        alice.ok("mkdir", "/media/last")
        wait_for(lambda: "last" in bob.run("ls", "/media").out, "bob seeing what alice stored")

        time_command(bob, "get", "/media/files", folder / "got")
        bob.ok("mount", "--cache-dir", folder / "cache", folder / "library")
        time_command(bob, "warm", "/media/files")
        bob.ok("umount", folder / "library")
        bob.ok("pin", "/media/files")
        time_coordinator(bob, "pin", files)
        homes.connected()
        alice.stop()
        shutil.rmtree(alice.path / "storage")
        (alice.path / "node-01.disk").unlink()
        alice.start()
        time_coordinator(alice, "repair", files)


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--delay", type=float, default=40.0, metavar="MS", help="there and back")
    options.add_argument("--rate", type=float, default=50.0, metavar="MBIT", help="each way")
    options.add_argument(
        "--folders", nargs="+", default=["1000x20000", "40x3000000", "3x40000000"], metavar="FILESxBYTES"
    )
    asked = options.parse_args()
    for files, size_bytes in (map(int, one.split("x")) for one in asked.folders):
        least_seconds = files * size_bytes * 8 / (asked.rate * 1e6)
        print(f"{files:,} files of {size_bytes:,} bytes; the line needs {least_seconds:.1f} s", flush=True)
        measure(Line(rtt_ms=asked.delay, mbit=asked.rate), files, size_bytes)


if __name__ == "__main__":
    main()
