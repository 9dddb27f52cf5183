"""Lists all chunks on storage nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from collective.chunks.index import ChunkIndex
from collective.transfer.nodes.directory import NodeRecord

ChunksAfter = Callable[[NodeRecord, bytes], Awaitable[list[tuple[bytes, int]]]]
"""As `NodeDirectory.chunks_after`."""


async def list_chunks(chunks_after: ChunksAfter, nodes: Iterable[NodeRecord], rest_seconds: float = 0.0) -> ChunkIndex:
    """The chunks on these nodes, with encrypted sizes. It pauses for `rest_seconds` after each portion, and raises what
    `chunks_after` raises."""
    chunks = ChunkIndex()

    def add(found: list[tuple[bytes, int]]) -> None:
        for id_, size_bytes in found:
            chunks.add(id_, size_bytes)

    for node in nodes:
        after = b""
        while found := await chunks_after(node, after):
            await asyncio.to_thread(add, found)
            after = found[-1][0]
            await asyncio.sleep(rest_seconds)
    return chunks
