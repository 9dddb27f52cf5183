"""Small chunks on their way to a node: many share one frame, one answer and the syncs of the disk there."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from typing_extensions import Buffer

from collective.core.errors import Corrupt
from collective.core.sizes import KIB, MIB
from collective.net.calls import HAS, WRITE, WRITE_MANY
from collective.net.data.connection import DataConnection
from collective.wire import lane_pb2

SMALL_BYTES = 256 * KIB  # larger ones gain nothing
BUNDLE_BYTES = 1 * MIB  # a quarter of a minute at half a megabit per second
BUNDLE_CHUNKS = 256  # a head of 10 KB

Chunk = tuple[bytes, int]
"""(id, encrypted size)."""


def bundles(chunks: Iterable[Chunk], takes_many: bool = True) -> Iterator[list[Chunk]]:
    """The chunks, in lists that `write_chunks` can send: small ones together, unless the node there takes only one."""
    together: list[Chunk] = []
    size_bytes = 0
    for chunk in chunks:
        if not takes_many or chunk[1] > SMALL_BYTES:
            yield [chunk]
            continue
        if len(together) == BUNDLE_CHUNKS or size_bytes + chunk[1] > BUNDLE_BYTES:
            yield together
            together, size_bytes = [], 0
        together.append(chunk)
        size_bytes += chunk[1]
    if together:
        yield together


async def ask_present(
    connection: DataConnection, handle: int, chunks: Sequence[Chunk], timeout_seconds: float, *, check: bool = False
) -> list[bool]:
    """Which of the chunks the node has; with `check` it checks them first. Raises: Corrupt, Unreachable and others."""
    request = lane_pb2.HasRequest(
        handle=handle, chunk_ids=[id_ for id_, _ in chunks], sealed_sizes=[size for _, size in chunks], check=check
    )
    return _one_each((await HAS.ask(connection, request, timeout_seconds)).present, chunks)


async def write_chunks(
    connection: DataConnection, handle: int, chunks: Sequence[Chunk], encrypted: Buffer, timeout_seconds: float
) -> list[bool]:
    """Send one of those lists, its bytes one after the other; which chunks were there. Returns when all are durable.
    Raises: Full, Corrupt, Unreachable and others."""
    if len(chunks) == 1:
        write = lane_pb2.WriteRequest(handle=handle, chunk_id=chunks[0][0])
        return [(await WRITE.ask(connection, write, timeout_seconds, encrypted)).already_there]
    many = lane_pb2.WriteManyRequest(
        handle=handle, chunk_ids=[id_ for id_, _ in chunks], sealed_sizes=[size for _, size in chunks]
    )
    return _one_each((await WRITE_MANY.ask(connection, many, timeout_seconds, encrypted)).already_there, chunks)


async def write_bundle(
    connection: DataConnection, handle: int, encrypted: Mapping[bytes, memoryview], timeout_seconds: float
) -> set[bytes]:
    """Send the chunks of one list, by id; which were there. To nodes of earlier releases they go one after the other.
    Returns and raises as `write_chunks`."""
    there: set[bytes] = set()
    sizes = [(id_, len(view)) for id_, view in encrypted.items()]
    for chunks in bundles(sizes, connection.answers(WRITE_MANY.number)):
        body = _joined([encrypted[id_] for id_, _ in chunks])
        known = await write_chunks(connection, handle, chunks, body, timeout_seconds)
        there.update(id_ for (id_, _), was_there in zip(chunks, known, strict=True) if was_there)
    return there


def _one_each(answers: Sequence[bool], chunks: Sequence[Chunk]) -> list[bool]:
    if len(answers) != len(chunks):
        raise Corrupt(f"a node answers for {len(answers)} chunks of {len(chunks)}")
    return list(answers)


def _joined(parts: Sequence[memoryview]) -> Buffer:
    return parts[0] if len(parts) == 1 else b"".join(parts)
