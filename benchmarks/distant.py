"""Files of a distant home beside sshfs: the first bytes of each, and copied folders.

    python benchmarks/distant.py [--delay MS] [--rate MBIT] [--rounds 3] [--only collective] [--one-port] [--nodes 1]

Two network namespaces with a line between them (30 ms and 50 Mbit/s unless told otherwise), alice's home and an sshd in
the one, bob's in the other. Both mount afresh for each round, in turns, and read files that nobody there opened before.
Needs root, sshfs, an ssh server and nftables.
"""

import argparse
import os
import random
import shutil
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import checkout  # noqa: F401  # first: it finds everything below
from support.homes import Federation, Home, wait_for
from support.networks import Host, Line, Network

LARGE, LARGE_BYTES = 12, 1 << 20  # files a round, and the size of each
TREES = {  # folders, files in each, and the size of a file
    "one folder": (1, 100, 20_000),
    "small folders": (40, 5, 20_000),
    "pictures": (5, 12, 300_000),
    "photos": (2, 8, 3_000_000),
}
READ_BYTES = 4096
PORT = 2222
Figures = tuple[float, ...]
"""Milliseconds of the first file after mounting, median of further ones, seconds of `cp -r` for each tree."""


def make_files(folder: Path, rounds: int) -> None:
    """Files of their own for each round: `0/large/0/7`, `0/photos/1/4`."""
    for number in range(rounds):
        for kind, (folders, count, size) in {"large": (1, LARGE + 1, LARGE_BYTES), **TREES}.items():
            for inner in (folder / str(number) / kind / str(index) for index in range(folders)):
                inner.mkdir(parents=True)
                for index in range(count):
                    (inner / str(index)).write_bytes(os.urandom(size))


def first_bytes(path: Path) -> float:
    """Milliseconds until the first 4 KiB are there."""
    began = time.perf_counter()
    with path.open("rb", buffering=0) as file:
        file.read(READ_BYTES)
    return (time.perf_counter() - began) * 1000


def copy(tree: Path, scratch: Path) -> float:
    """Seconds of `cp -r`."""
    began = time.perf_counter()
    subprocess.run(["cp", "-r", tree, scratch], check=True)
    seconds = time.perf_counter() - began
    shutil.rmtree(scratch)
    return seconds


def measure(top: Path, scratch: Path) -> Figures:
    """Open the large files in no order, and copy the trees."""
    names = random.Random(1).sample(range(LARGE + 1), LARGE + 1)
    first, *others = [first_bytes(top / "large" / "0" / str(name)) for name in names]
    return first, statistics.median(others), *(copy(top / kind, scratch) for kind in TREES)


def start_sshd(folder: Path, host: Host) -> subprocess.Popen[bytes]:
    """An ssh server with keys of its own."""
    folder.mkdir(mode=0o700)
    Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)  # sshd refuses to start without it
    for name in ("host", "user"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / name], check=True)
    (folder / "authorized").write_text((folder / "user.pub").read_text())
    (folder / "config").write_text(
        f"Port {PORT}\nHostKey {folder / 'host'}\nAuthorizedKeysFile {folder / 'authorized'}\nStrictModes no\n"
        "PidFile none\nUsePAM no\nPermitRootLogin prohibit-password\nSubsystem sftp internal-sftp\n"
    )
    words = [*host.prefix, "/usr/sbin/sshd", "-D", "-e", "-f", str(folder / "config")]
    return subprocess.Popen(words, stderr=subprocess.DEVNULL)


def drop_ports(host: Host, ports: list[int]) -> None:
    """As a router does with ports that it does not forward."""
    rules = "add table inet firewall\nadd chain inet firewall in { type filter hook input priority 0; }\n"
    rules += "".join(f"add rule inet firewall in iifname eth0 tcp dport {port} drop\n" for port in ports)
    subprocess.run([*host.prefix, "nft", "-f", "-"], input=rules, text=True, check=True)


def by_collective(bob: Home, mountpoint: Path, read: Callable[[Path], Figures]) -> Figures:
    """One round through a mount of bob's."""
    bob.ok("mount", mountpoint)
    try:
        return read(mountpoint / "media" / "files")
    finally:
        bob.ok("umount", mountpoint)


def by_sshfs(bob: Host, place: str, key: Path, mountpoint: Path, read: Callable[[Path], Figures]) -> Figures:
    """The same through sshfs, with defaults."""
    options = f"IdentityFile={key},StrictHostKeyChecking=no,UserKnownHostsFile=/dev/null"
    words = [*bob.prefix, "sshfs", "-f", "-p", str(PORT), place, str(mountpoint), "-o", options]
    sshfs = subprocess.Popen(words, stderr=subprocess.DEVNULL)
    try:
        wait_for(mountpoint.is_mount, "sshfs")
        return read(mountpoint)
    finally:
        subprocess.run(["umount", mountpoint], check=False)
        sshfs.wait(20)


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--delay", type=float, default=30.0, metavar="MS", help="there and back")
    options.add_argument("--rate", type=float, default=50.0, metavar="MBIT", help="each way")
    options.add_argument("--rounds", type=int, default=3)
    options.add_argument("--only", choices=["collective"], help="without sshfs, which takes minutes")
    options.add_argument("--one-port", action="store_true", help="alice's firewall drops packets for her other ports")
    options.add_argument("--nodes", type=int, default=1, help="alice's storage nodes, one for each disk")
    asked = options.parse_args()
    rows: dict[str, list[Figures]] = defaultdict(list)
    with ExitStack() as stack:
        folder = Path(tempfile.mkdtemp(prefix="distant-"))
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        folder.chmod(0o755)
        network = Network()
        stack.callback(network.close)
        there, here = network.host("alice"), network.host("bob")
        network.line(Line(rtt_ms=asked.delay, mbit=asked.rate))
        homes = Federation(folder)
        stack.callback(homes.close)
        alice = homes.found("alice", address="0.0.0.0", hidden=True, prefix=there.prefix)
        bob = homes.join("bob", address="0.0.0.0", hidden=True, prefix=here.prefix)
        if asked.one_port:
            drop_ports(there, alice.ports[1:])
        alice.start()
        bob.start()
        homes.connected()
        machines = [alice.add_node() for _ in range(1, asked.nodes)]
        if asked.one_port:
            drop_ports(there, [machine.ports[2] for machine in machines])
        files = folder / "files"
        make_files(files, asked.rounds)
        alice.ok("datastore", "create", "/media", "--replicas", "1")
        alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
        alice.ok("put", files, "/media/files")
        alice.ok("mkdir", "/media/last")
        wait_for(lambda: "last" in bob.run("ls", "/media").out, "bob seeing what alice stored")
        sshd = start_sshd(folder / "ssh", there)
        stack.callback(sshd.wait)
        stack.callback(sshd.terminate)
        mountpoints = folder / "library", folder / "sftp"
        for mountpoint in mountpoints:
            mountpoint.mkdir()
        for number in range(asked.rounds):

            def read(top: Path, number: int = number) -> Figures:
                return measure(top / str(number), folder / "copy")

            rows["collective"].append(by_collective(bob, mountpoints[0], read))
            place = f"root@{there.address}:{files}"
            if not asked.only:
                rows["sshfs"].append(by_sshfs(here, place, folder / "ssh" / "user", mountpoints[1], read))
    print(f"{asked.delay:g} ms, {asked.rate:g} Mbit/s; medians of {asked.rounds} rounds")
    for name, found in rows.items():
        first, others, *copies = (statistics.median(column) for column in zip(*found, strict=True))
        print(f"  {name}: first 4 KiB after mounting {first:.0f} ms, of further files {others:.0f} ms")
        for (folders, count, size), seconds in zip(TREES.values(), copies, strict=True):
            least_seconds = folders * count * size * 8 / (asked.rate * 1e6)
            print(
                f"    cp -r of {folders:2} x {count:3} files of {size // 1000:4} KB {seconds:5.1f} s,"
                f" {seconds / least_seconds:4.1f} times what the line needs"
            )


if __name__ == "__main__":
    main()
