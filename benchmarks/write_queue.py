"""A full write queue in 1 GB of memory for coordinator, node, mount and commands together.

    python benchmarks/write_queue.py [--files 199000] [--memory 1000000000] [--folder DIR]

alice is away, and bob's queue for her DataStore has five changes for each small file, as `rsync -a` makes them. They
are written straight into his database. For each step it prints the seconds, the memory of bob's processes afterwards,
and how many the kernel has killed. At the end alice returns, and the queue drains.
"""

import argparse
import asyncio
import json
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path

import checkout  # noqa: F401  # first: it finds everything below
from quota import Quota
from support.catalogs import operation_id
from support.homes import Federation, Home, wait_for
from support.processes import memory_of, processes_of

from collective.catalog import Catalog
from collective.catalog.commit import inode_numbers, outbox
from collective.core.observe import SILENT
from collective.daemon.coordinator.context import open_context
from collective.daemon.home import Home as HomeOnDisk
from collective.daemon.runtime import SystemClock
from collective.wire import feed_pb2

FILES_PER_FOLDER = 100
SETTLE_SECONDS = 30.0
Operation = feed_pb2.TreeOperation


def copied(files: int, numbers: Iterator[int]) -> Iterator[Operation]:
    """The changes that make copy/FOLDER/FILE.jpg."""
    top = folder = next(numbers)
    yield Operation(create={"parent": 1, "name": b"copy", "inode": top, "mode": 0o40755})
    for index in range(files):
        if index % FILES_PER_FOLDER == 0:
            folder = next(numbers)
            yield Operation(create={"parent": top, "name": b"%d" % index, "inode": folder, "mode": 0o40755})
        inode, name, hidden = next(numbers), b"%d.jpg" % index, b".%d.jpg.XXXXXX" % index
        yield Operation(create={"parent": folder, "name": hidden, "inode": inode, "mode": 0o100600})
        yield Operation(set_content={"inode": inode, "content": {"size_bytes": len(name), "inline": name}})
        yield Operation(set_attributes={"inode": inode, "mtime_nanoseconds": time.time_ns()})
        yield Operation(set_attributes={"inode": inode, "mode": 0o644})
        yield Operation(
            rename={"inode": inode, "from_parent": folder, "from_name": hidden, "to_parent": folder, "to_name": name}
        )


def catalog_of(home: Home) -> closing[Catalog]:
    return closing(open_context(HomeOnDisk(home.path), SystemClock(), SILENT).catalog)


async def fill_queue(alice: Home, bob: Home, files: int) -> None:
    """Both homes are stopped. Opening a home needs an event loop."""
    with catalog_of(alice) as hers, catalog_of(bob) as his:
        store_id = hers.reader.tree.datastore_at(b"/hers")[0].feed_id
        operations = copied(files, iter(inode_numbers.lease_numbers(hers.writer, store_id, his.own_domain, 2 * files)))
        while batch := [outbox.Change(operation=one) for one in islice(operations, 20_000)]:
            for one in batch:
                one.operation.MergeFrom(Operation(id=operation_id(his.own_domain), time_nanoseconds=time.time_ns()))
            outbox.enqueue(his.writer, store_id, batch, now=time.time())


def drain(alice: Home, bob: Home, mount: Path) -> None:
    alice.start()
    with HomeOnDisk(bob.path).reading() as reader:
        wait_for(lambda: not reader.database.has("SELECT 1 FROM staged LIMIT 1"), "an empty queue", 3600)
    (mount / "hers/copy/0/1.jpg").read_bytes()


def measure(federation: Federation, folder: Path, quota: Quota, files: int) -> None:
    file, mount = folder / "file", folder / "mount"
    file.write_bytes(os.urandom(50_000_000))
    mount.mkdir()
    alice, bob = federation.found("alice"), federation.join("bob")
    for home, path in ((alice, "/hers"), (bob, "/his")):
        home.start()
        home.ok("datastore", "create", path, "--replicas", "1")
    alice.ok("datastore", "grant", "/hers", "read,write", "bob@media.collective")
    wait_for(lambda: bob.run("put", file, "/hers/first").code == 0, "the grant")
    federation.connected()
    alice.stop()
    bob.stop()
    asyncio.run(fill_queue(alice, bob, files))
    bob.prefix = quota.prefix()
    bob.start()
    steps: dict[str, Callable[[], object]] = {
        "put, own DataStore": lambda: bob.ok("put", file, "/his/file", timeout=600),
        "get, own DataStore": lambda: bob.ok("get", "/his/file", folder / "got", timeout=600),
        "mount, read a queued file": lambda: (bob.ok("mount", mount), (mount / "hers/copy/0/0.jpg").read_bytes()),
        "list all in the mount": lambda: sum(1 for _ in os.walk(mount)),
        "ls, a queued folder": lambda: bob.ok("ls", "/hers/copy/0"),
        "put, a queued folder": lambda: bob.ok("put", file, "/hers/copy/0/file", timeout=600),
        "get, a queued file": lambda: bob.ok("get", "/hers/copy/0/file", folder / "got", timeout=600),
        "ls, above all queued folders": lambda: bob.ok("ls", "/hers/copy", timeout=600),
        "put again": lambda: bob.ok("put", file, "/hers/copy/0/again", timeout=600),
        "drain": lambda: drain(alice, bob, mount),
        "idle": lambda: time.sleep(SETTLE_SECONDS),
    }
    for name, step in steps.items():
        began = time.monotonic()
        try:
            step()
        finally:
            seconds = round(time.monotonic() - began, 1)
            running = {} if quota.killed() else processes_of(bob)
            memory = {process: round(memory_of(pid) / 1e6) for process, pid in running.items()}
            result = {"what": name, "seconds": seconds, "memory_mb": memory, "killed": quota.killed()}
            print(json.dumps(result), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--files", type=int, default=199_000)
    parser.add_argument("--memory", type=int, default=1_000_000_000, help="bytes")
    parser.add_argument("--folder", type=Path, help="where to work (default: a new folder in TMPDIR)")
    arguments = parser.parse_args()
    quota = Quota(2, arguments.memory)
    try:
        with (
            tempfile.TemporaryDirectory(prefix="collective-bench-", dir=arguments.folder) as folder,
            closing(Federation(Path(folder, "homes"))) as federation,
        ):
            measure(federation, Path(folder), quota, arguments.files)
    finally:
        quota.end()


if __name__ == "__main__":
    main()
