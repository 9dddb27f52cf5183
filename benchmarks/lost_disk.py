"""The repair after a lost disk whose files lie at several friends, beside what their lines need together.

    python benchmarks/lost_disk.py [--uplinks 20 20 20 20] [--downlink MBIT] [--replicas 2] [--folders 24x20000000]

With `--machine` the database is lost too, and the home is recovered from its twelve words. The time counts from the
coordinator's start. Needs root and nftables.
"""

import argparse
import os
import shutil
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

import checkout  # noqa: F401  # first: it finds everything below
from fetching import time_coordinator
from support.homes import Federation, Home, wait_for
from support.networks import Line, Network
from support.terminals import recovery_words_from
from uplink import wait_for_copies


def replace_machine(alice: Home, homes: Federation) -> None:
    words, friend = recovery_words_from(alice.command("recovery", "setup")), homes.homes["host0"]
    wait_for(lambda: len(alice.status()["recovery"]["homes"]) == len(homes.homes) - 1, "all to have alice's keys")
    alice.stop()
    shutil.rmtree(alice.path)
    code = friend.ok("recovery", "allow", "alice", "--json").json["recover"].split()[-1]
    recovered = alice.run("recover", "--code", code, *alice.endpoint_option, input=" ".join(words))
    assert recovered.code == 0, recovered.err


def measure(asked: argparse.Namespace, files: int, size_bytes: int) -> None:
    uplinks = {f"host{number}": mbit for number, mbit in enumerate(asked.uplinks)}
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lost-disk-")))
        network = stack.enter_context(closing(Network()))
        homes = stack.enter_context(closing(Federation(folder)))
        for name in ("alice", *uplinks):
            make = homes.join if homes.homes else homes.found
            make(name, address="0.0.0.0", hidden=True, prefix=network.host(name).prefix)
        for home in homes.homes.values():
            home.start()
        homes.connected()
        (folder / "files").mkdir()
        for number in range(files):
            (folder / "files" / str(number)).write_bytes(os.urandom(size_bytes))
        alice = homes.homes["alice"]
        alice.ok("datastore", "create", "/media", "--replicas", str(asked.replicas))
        alice.ok("put", folder / "files", "/media/files")
        wait_for_copies(alice, files, asked.replicas)
        if asked.machine:
            replace_machine(alice, homes)
        else:
            alice.stop()
            shutil.rmtree(alice.path / "storage")
            (alice.path / "node-01.disk").unlink()
        for name, mbit in uplinks.items():
            network.line(Line(rtt_ms=asked.delay, mbit=mbit), name, "alice")
        network.limit_download("alice", asked.downlink)
        before = {name: network.passed_bytes(name) for name in uplinks}
        alice.start()
        time_coordinator(alice, "repair", files)
        sent = {name: network.passed_bytes(name) - old for name, old in before.items()}
        print("  of the folder each host sent:", *(f"{one / (files * size_bytes):.2f}" for one in sent.values()))
        print("  seconds that its line was busy:", *(f"{sent[name] / uplinks[name] / 125_000:.1f}" for name in sent))


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--delay", type=float, default=40.0, metavar="MS", help="there and back")
    options.add_argument("--uplinks", type=float, nargs="+", default=[20.0] * 4, metavar="MBIT", help="of each host")
    options.add_argument("--downlink", type=float, default=250.0, metavar="MBIT")
    options.add_argument("--replicas", type=int, default=2)
    options.add_argument("--machine", action="store_true", help="lose the database with the disk")
    options.add_argument("--folders", nargs="+", default=["100x3000000", "20x15000000"], metavar="FILESxBYTES")
    asked = options.parse_args()
    for files, size_bytes in (map(int, one.split("x")) for one in asked.folders):
        least_seconds = files * size_bytes * 8 / (min(sum(asked.uplinks), asked.downlink) * 1e6)
        print(f"{files:,} files of {size_bytes:,} bytes; the lines need {least_seconds:.1f} s", flush=True)
        measure(asked, files, size_bytes)


if __name__ == "__main__":
    main()
