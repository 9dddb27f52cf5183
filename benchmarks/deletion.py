"""The daily round of a home with many files: what it costs, and how long it holds up what else happens.

    python benchmarks/deletion.py [--files 1000000] [--removed 10000] [--folder DIR]

One process and no network: the catalogue of an owner with `files` versions of one chunk each, a node that answers
from memory, and the product's own round. While it runs, a loop beside it asks for a turn every millisecond, as a film's
player does, and the writer thread for one every ten. Told: seconds and CPU seconds of releasing what ended and of the
search, the share of a processor meanwhile and of a day, memory above what the catalogue takes, the longest waits.
"""

import argparse
import asyncio
import json
import os
import resource
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import checkout  # noqa: F401  # first: it finds everything below
from many_files import SIZE_BYTES, copy_of_home, listed_chunks, opened

from collective.catalog import Catalog
from collective.catalog.retention.running_time import DAY_SECONDS, note_running
from collective.chunks.index import ChunkIndex
from collective.core.address import parse_address
from collective.daemon.runtime import SystemClock, WriterThread
from collective.transfer.deletion.rounds import Deletion
from collective.transfer.nodes.chunk_guard import ChunkGuard
from collective.transfer.nodes.record import NodeRecord
from collective.wire import lane_pb2

LISTED = 8192


class MemoryNode:
    """A node whose disk is a list of ids."""

    def __init__(self) -> None:
        self.index = ChunkIndex()
        self.client = self
        status = lane_pb2.NodeStatusReply(free_bytes=1 << 40, capacity_bytes=1 << 41)
        self._record = NodeRecord(parse_address("node-01@alice.media.collective"), 1 << 41, {}, [], [], status=status)

    def all(self) -> list[NodeRecord]:
        return [self._record]

    async def refresh(self) -> None:
        return

    async def chunks_after(self, node: Any, after: bytes) -> list[tuple[bytes, int]]:
        rows = self.index.rows_after(after, LISTED)
        return [(rows[at : at + 32], SIZE_BYTES) for at in range(0, len(rows), 36)]

    async def delete_chunks(self, node: Any, chunk_ids: Sequence[bytes]) -> int:
        before = self.index.total_bytes
        for id_ in chunk_ids:
            self.index.remove(id_)
        return before - self.index.total_bytes


async def longest_wait(pause_seconds: float, writer: WriterThread | None, stop: asyncio.Event) -> float:
    """Seconds beyond the pause until the loop, or the writer thread, got round to it."""
    longest = 0.0
    while not stop.is_set():
        asked = time.monotonic()
        await asyncio.sleep(pause_seconds)
        if writer is not None:
            asked = time.monotonic() + pause_seconds
            await writer(lambda: None)
            longest = max(longest, time.monotonic() - asked + pause_seconds)
        else:
            longest = max(longest, time.monotonic() - asked - pause_seconds)
    return longest


async def measure(catalog: Catalog, node: MemoryNode) -> dict[str, float]:
    catalog.write = writer = WriterThread()
    catalog.clock = SystemClock()
    nodes: Any = node
    deletion = Deletion(catalog, nodes, ChunkGuard(), frozenset)
    told: dict[str, float] = {}
    for name, work in (("release", deletion.release_ended), ("search", deletion.sweep), ("delete", deletion.sweep)):
        if name == "delete":
            await writer(lambda: note_running(catalog.writer, DAY_SECONDS))
        stop = asyncio.Event()
        waits = [
            asyncio.create_task(longest_wait(0.001, None, stop)),
            asyncio.create_task(longest_wait(0.01, writer, stop)),
        ]
        began, cpu = time.monotonic(), time.process_time()
        memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        await work()
        seconds, cpu = time.monotonic() - began, time.process_time() - cpu
        stop.set()
        loop_wait, writer_wait = await asyncio.gather(*waits)
        told |= {
            f"{name}_seconds": round(seconds, 1),
            f"{name}_cpu_seconds": round(cpu, 1),
            f"{name}_processor_share": round(cpu / seconds, 2),
            f"{name}_more_memory_mb": (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - memory) // 1024,
            f"{name}_loop_wait_ms": round(loop_wait * 1000),
            f"{name}_writer_wait_ms": round(writer_wait * 1000),
        }
    told["share_of_a_day"] = round(sum(told[f"{name}_cpu_seconds"] for name in ("release", "search")) / DAY_SECONDS, 6)
    writer.close()
    return told


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--files", type=int, default=1_000_000)
    parser.add_argument("--removed", type=int, default=10_000)
    parser.add_argument("--folder", type=Path, default=None, help="keep the home with its files here for the next run")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=arguments.folder) as folder:
        home = copy_of_home(arguments.folder or Path(folder), arguments.files, arguments.removed, Path(folder))
        node = MemoryNode()
        with opened(home) as catalog:
            for id_, size_bytes in listed_chunks(catalog):
                node.index.add(id_, size_bytes)
            figures = asyncio.run(measure(catalog, node))
        assert len(node.index) == arguments.files - arguments.removed, f"{len(node.index)} chunks are left"
        told = {"files": arguments.files, "removed": arguments.removed, "cores": os.cpu_count(), **figures}
        print(json.dumps(told))


if __name__ == "__main__":
    main()
