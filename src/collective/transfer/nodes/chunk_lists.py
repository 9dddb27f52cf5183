"""Lists chunks with their encrypted sizes: those that a version's pages name, and all that lie on storage nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from collective.catalog.queries.reader import Reader
from collective.chunks.index import ChunkIndex
from collective.core.layout import decode_page, encrypted_size
from collective.transfer.nodes.directory import NodeDirectory, NodeRecord

Chunks = list[tuple[bytes, int]]  # (id, encrypted size)


def chunks_of_pages(pages: Iterable[bytes]) -> Chunks:
    """Every chunk that has bytes, each once."""
    chunks = (chunk for page in pages for chunk in decode_page(page))
    return distinct((chunk.id, encrypted_size(chunk.size_bytes)) for chunk in chunks if chunk.id is not None)


def known_chunks(reader: Reader, version: tuple[bytes, bytes]) -> Chunks:
    """Of a version, by those of its pages that are here; others are had again by themselves (feeds/page_recovery)."""
    return chunks_of_pages(reader.pages_of(reader.layout(*version)))


def lacks_pages(reader: Reader, version: tuple[bytes, bytes]) -> bool:
    """Whether a version may have more than its `known_chunks`."""
    return any(reader.page(name) is None for name in reader.layout(*version).pages)


def unlisted_chunks(reader: Reader, version: tuple[bytes, bytes], listing: ChunkIndex) -> Chunks:
    """Those of a version's `known_chunks` that a listing of nodes lacks."""
    return [(id_, size) for id_, size in known_chunks(reader, version) if listing.size_of(id_) != size]


def distinct(chunks: Iterable[tuple[bytes, int]]) -> Chunks:
    """Each id once, in order."""
    return list(dict(chunks).items())


async def list_chunks(directory: NodeDirectory, nodes: Iterable[NodeRecord], rest_seconds: float = 0.0) -> ChunkIndex:
    """The chunks on these nodes, with encrypted sizes. It pauses for `rest_seconds` after each portion, and raises what
    `NodeDirectory.chunks_after` raises."""
    chunks = ChunkIndex()

    def add(found: Chunks) -> None:
        for id_, size_bytes in found:
            chunks.add(id_, size_bytes)

    for node in nodes:
        after = b""
        while found := await directory.chunks_after(node, after):
            await asyncio.to_thread(add, found)
            after = found[-1][0]
            await asyncio.sleep(rest_seconds)
    return chunks
