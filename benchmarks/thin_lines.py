"""Folders over a thin line: `get`, `cp -r` and four `cat` out of a mount, `warm`, `pin`, and `put --level two`.

    python benchmarks/thin_lines.py [--rate MBIT] [--buffer MS] [--folders 6x3000000] [--ways get cp] [--router]

bob reads alice's folder, and hosts her copies. Each time is given with the share of the line's rate that the files got,
and with how many bytes passed for each of theirs. Needs root and nftables.
"""

import argparse
import os
import shutil
import subprocess
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import checkout  # noqa: F401  # first: it finds everything below
from support.homes import Federation, Home, wait_for
from support.networks import Line, Network

LONGEST_SECONDS = 900.0
PROGRAMS = {"cp": "cp -r . ../../../copied", "cat": "ls | xargs -P 4 -n 1 cat >/dev/null"}
WAYS = ["get", *PROGRAMS, "warm", "pin", "put"]


def transfer(way: str, alice: Home, bob: Home, folder: Path, files: int) -> str:
    """Returns what failed."""
    if way in PROGRAMS:
        inside = folder / "library/media/files"
        return subprocess.run(
            ["sh", "-c", PROGRAMS[way]], cwd=inside, capture_output=True, text=True, check=False
        ).stderr
    if way == "pin":
        bob.ok("pin", "/media/files")
        log = bob.path / "coordinator.log"
        wait_for(lambda: log.read_text().count("refetch.whole") >= files, "the last file", LONGEST_SECONDS)
        return "".join(line for line in log.read_text().splitlines() if "pin.failed" in line)
    if way == "put":
        outcome = alice.run("put", folder / "files", "/copied/files", "--level", "two", timeout=LONGEST_SECONDS)
    else:
        outcome = bob.run(way, "/media/files", *([folder / "got"] if way == "get" else []), timeout=LONGEST_SECONDS)
    return outcome.err if outcome.code else ""


def measure(asked: argparse.Namespace, files: int, size_bytes: int) -> None:
    with ExitStack() as stack:
        folder = Path(tempfile.mkdtemp(prefix="thin-lines-"))
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        network = Network()
        stack.callback(network.close)
        homes = Federation(folder)
        stack.callback(homes.close)
        here, there = network.host("bob"), network.host("alice", router=asked.router)
        bob = homes.found("bob", address=here.address, prefix=here.prefix)
        alice = homes.join("alice", address=there.address, prefix=there.prefix)
        if asked.two_holders:
            third = network.host("carol")
            homes.join("carol", address=third.address, prefix=third.prefix).start()
        bob.start()
        alice.start()
        homes.connected()
        for name in ("files", "library"):
            (folder / name).mkdir()
        for number in range(files):
            (folder / "files" / str(number)).write_bytes(os.urandom(size_bytes))
        alice.ok("datastore", "create", "/copied", "--replicas", "2")
        alice.ok("datastore", "grant", "/copied", "read", "bob@media.collective")
        alice.ok("datastore", "create", "/media", "--replicas", "2" if asked.two_holders else "1")
        if asked.two_holders:
            alice.ok("datastore", "grant", "/media", "read", "carol@media.collective")
        alice.ok("put", folder / "files", "/media/files", "--level", "two" if asked.two_holders else "local")
        alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
        alice.ok("mkdir", "/media/last")
        wait_for(lambda: "last" in bob.run("ls", "/media").out, "bob seeing what alice stored")
        network.line(Line(rtt_ms=asked.delay, mbit=asked.rate, buffer_ms=asked.buffer))

        for way in asked.ways:
            with ExitStack() as mounted:
                if way in (*PROGRAMS, "warm"):
                    bob.ok("mount", *(["--cache-dir", folder / "cache"] if way == "warm" else []), folder / "library")
                    mounted.callback(bob.ok, "umount", folder / "library")
                began, before = time.monotonic(), network.passed_bytes("bob")
                failed = transfer(way, alice, bob, folder, files)
                seconds, passed = time.monotonic() - began, network.passed_bytes("bob") - before
            share, cost = files * size_bytes * 8 / (asked.rate * 1e6 * seconds), passed / (files * size_bytes)
            print(f"  {way}: {seconds:.1f} s, {share:.0%} of the line, {cost:.2f} bytes", failed[:400], flush=True)


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--delay", type=float, default=40.0, metavar="MS", help="there and back")
    options.add_argument("--rate", type=float, default=3.0, metavar="MBIT", help="each way")
    options.add_argument("--buffer", type=float, default=200.0, metavar="MS", help="of packets in the router")
    options.add_argument("--folders", nargs="+", default=["6x3000000", "100x60000"], metavar="FILESxBYTES")
    options.add_argument("--ways", nargs="+", default=WAYS, choices=WAYS)
    options.add_argument("--router", action="store_true", help="alice forwards no port")
    options.add_argument("--two-holders", action="store_true", help="carol has the folder too, behind such a line")
    asked = options.parse_args()
    for files, size_bytes in (map(int, one.split("x")) for one in asked.folders):
        print(f"{files:,} files of {size_bytes:,} bytes at {asked.rate:g} Mbit/s", flush=True)
        measure(asked, files, size_bytes)


if __name__ == "__main__":
    main()
