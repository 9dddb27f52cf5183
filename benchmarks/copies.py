"""How fast second copies of small files are made, between two homes on real processes, as a collection grows.

    python benchmarks/copies.py [--files 2000 20000] [--more 1000] [--folder DIR]

alice's DataStore asks for two copies. While bob is off her mount takes `files` photos of 5,000 bytes; then he starts,
and what is told is how many copies a second arrive there. With all of them there `more` files follow: the rate of a
collection that is grown already.
"""

import argparse
import os
import shutil
import tempfile
import time
from pathlib import Path

import checkout  # noqa: F401  # first: it finds everything below
from processes import cpu_seconds, tree
from support.homes import Federation, Home, wait_for

from collective.catalog import Reader

FILE_BYTES = 5000  # above what lies inline in the catalogue
FOLDER_FILES = 500
LONGEST_SECONDS = 3600.0


def write_files(folder: Path, count: int) -> None:
    for number in range(count):
        place = folder / f"{number // FOLDER_FILES:04}"
        place.mkdir(parents=True, exist_ok=True)
        (place / f"{number:06}.jpg").write_bytes(os.urandom(FILE_BYTES))


def copies_at(owner: Home, member: str) -> int:
    """How many files a member holds, as the owner knows it."""
    reader = Reader.open(owner.path / "catalog.db", f"{owner.name}.media.collective")
    try:
        return reader.hosted_bytes(f"{member}.media.collective", arrived=True) // FILE_BYTES
    finally:
        reader.close()


def until_copied(alice: Home, bob: Home, begun: int, count: int, what: str) -> None:
    """Wait for `count` copies, of which `begun` are there, and tell the rate from the first that arrives."""
    wait_for(lambda: copies_at(alice, "bob") > begun, "the first copy", LONGEST_SECONDS)
    first, began = copies_at(alice, "bob"), time.monotonic()
    assert alice.coordinator is not None
    assert bob.coordinator is not None
    pids = tree([alice.coordinator.pid, bob.coordinator.pid])
    cpu = cpu_seconds(pids)
    wait_for(lambda: copies_at(alice, "bob") >= count, "the last copy", LONGEST_SECONDS)
    seconds = time.monotonic() - began
    used = cpu_seconds(pids) - cpu
    print(
        f"{what}: {count - first:,} copies in {seconds:.1f} s, {(count - first) / seconds:,.0f} a second;"
        f" {used * 1000 / max(1, count - first):.1f} ms of CPU each, both homes",
        flush=True,
    )


def measure(folder: Path, files: int, more: int) -> None:
    federation = Federation(folder)
    try:
        alice, bob = federation.found("alice"), federation.join("bob")
        alice.start()
        bob.start()
        federation.connected()
        alice.ok("datastore", "create", "/photos", "--replicas", "2")
        mountpoint = folder / "mounted"
        mountpoint.mkdir()
        alice.ok("mount", mountpoint)
        bob.stop()
        write_files(mountpoint / "photos" / "first", files)
        alice.ok("umount", mountpoint, timeout=LONGEST_SECONDS)
        bob.start()
        until_copied(alice, bob, 0, files, f"{files:,} files, after bob was off")
        alice.ok("mount", mountpoint)
        write_files(mountpoint / "photos" / "more", more)
        until_copied(alice, bob, files, files + more, f"{more:,} more beside {files:,}")
        alice.ok("umount", mountpoint)
    finally:
        federation.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--files", type=int, nargs="+", default=[2000, 20000])
    parser.add_argument("--more", type=int, default=1000)
    parser.add_argument("--folder", type=Path)
    options = parser.parse_args()
    for files in options.files:
        folder = Path(tempfile.mkdtemp(prefix="copies-", dir=options.folder))
        try:
            measure(folder, files, options.more)
        finally:
            shutil.rmtree(folder)


if __name__ == "__main__":
    main()
