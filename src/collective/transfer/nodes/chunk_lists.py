"""Lists chunks with their encrypted sizes: those that a version's pages name, and all that lie on storage nodes."""

import asyncio
from collections.abc import Iterable, Mapping

from collective.catalog.queries.reader import Reader
from collective.catalog.retention.surplus_copies import Version
from collective.chunks.index import ChunkIndex
from collective.core.layout import decode_page, encrypted_size, is_chunk_list
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.record import NodeRecord
from collective.wire import feed_pb2

Chunks = list[tuple[bytes, int]]  # (id, encrypted size)


def chunks_of_pages(pages: Iterable[bytes]) -> Chunks:
    """Every chunk that has bytes, each once."""
    chunks = (chunk for page in dict.fromkeys(pages) for chunk in decode_page(page))
    return distinct((chunk.id, encrypted_size(chunk.size_bytes)) for chunk in chunks if chunk.id is not None)


def known_chunks(reader: Reader, version: Version) -> Chunks:
    """The chunks of a version, as far as its pages are here; feeds/page_recovery fetches missing pages."""
    return chunks_of_pages(reader.pages_of(reader.layout(*version)))


def unlisted_chunks(
    reader: Reader, layouts: Mapping[Version, feed_pb2.Layout], listing: ChunkIndex
) -> tuple[dict[Version, Chunks], set[Version]]:
    """(version -> those of its `known_chunks` that a listing of nodes lacks; versions that may have more chunks)."""
    pages = reader.pages([name for layout in layouts.values() for name in layout.pages])
    absent = {}
    for version, layout in layouts.items():
        chunks = chunks_of_pages(page for name in layout.pages if (page := pages.get(name)) and is_chunk_list(page))
        absent[version] = [(id_, size) for id_, size in chunks if listing.size_of(id_) != size]
    return absent, {version for version, layout in layouts.items() if not pages.keys() >= {*layout.pages}}


def distinct(chunks: Iterable[tuple[bytes, int]]) -> Chunks:
    """Each id once, in order."""
    return list(dict(chunks).items())


async def list_chunks(directory: NodeDirectory, nodes: Iterable[NodeRecord], rest_seconds: float = 0.0) -> ChunkIndex:
    """The chunks on these nodes, with encrypted sizes. It pauses for `rest_seconds` after each portion, and raises what
    `NodeClient.chunks_after` raises."""
    chunks = ChunkIndex()

    def add(found: Chunks) -> None:
        for id_, size_bytes in found:
            chunks.add(id_, size_bytes)

    for node in nodes:
        after = b""
        while found := await directory.client.chunks_after(node, after):
            await asyncio.to_thread(add, found)
            after = found[-1][0]
            await asyncio.sleep(rest_seconds)
    return chunks
