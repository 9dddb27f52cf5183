"""Small chunks on their way to a node: many share one frame, one answer and the syncs of the disk there."""

from collections.abc import Buffer, Iterable, Iterator, Mapping, Sequence
from operator import itemgetter

from collective.core.errors import Corrupt
from collective.core.sizes import KIB, MIB, by_size
from collective.net.calls import HAS, WRITE, WRITE_MANY
from collective.net.data.connection import DataConnection
from collective.wire import lane_pb2

SMALL_BYTES = 256 * KIB  # larger ones gain nothing
BUNDLE_BYTES = 1 * MIB  # a quarter of a minute at half a megabit per second
BUNDLE_CHUNKS = 256  # a head of 10 KB

Chunk = tuple[bytes, int]
"""(id, encrypted size)."""


def sizes_of(encrypted: Mapping[bytes, memoryview]) -> list[Chunk]:
    """Of encrypted bytes by id."""
    return [(id_, len(view)) for id_, view in encrypted.items()]


def bundles(chunks: Iterable[Chunk], takes_many: bool = True) -> Iterator[list[Chunk]]:
    """The chunks, in lists that `write_chunks` can send: small ones together, unless the node there takes only one."""
    small = []
    for chunk in chunks:
        if takes_many and chunk[1] <= SMALL_BYTES:
            small.append(chunk)
        else:
            yield [chunk]
    yield from by_size(small, itemgetter(1), BUNDLE_BYTES, BUNDLE_CHUNKS)


async def ask_present(
    connection: DataConnection, handle: int, chunks: Sequence[Chunk], timeout_seconds: float, *, check: bool = False
) -> set[bytes]:
    """Which of the chunks the node has; with `check` it checks them first. Raises: Corrupt, Unreachable and others."""
    request = lane_pb2.HasRequest(
        handle=handle, chunk_ids=[id_ for id_, _ in chunks], sealed_sizes=[size for _, size in chunks], check=check
    )
    return _ids_where((await HAS.ask(connection, request, timeout_seconds)).present, chunks)


async def write_chunks(
    connection: DataConnection, handle: int, chunks: Sequence[Chunk], encrypted: Buffer, timeout_seconds: float
) -> set[bytes]:
    """Send one of those lists, its bytes one after the other; which chunks were there. Returns when all are durable.
    Raises: Full, Corrupt, Unreachable and others."""
    if len(chunks) == 1:
        write = lane_pb2.WriteRequest(handle=handle, chunk_id=chunks[0][0])
        return _ids_where([(await WRITE.ask(connection, write, timeout_seconds, encrypted)).already_there], chunks)
    many = lane_pb2.WriteManyRequest(
        handle=handle, chunk_ids=[id_ for id_, _ in chunks], sealed_sizes=[size for _, size in chunks]
    )
    return _ids_where((await WRITE_MANY.ask(connection, many, timeout_seconds, encrypted)).already_there, chunks)


async def write_bundle(
    connection: DataConnection, handle: int, encrypted: Mapping[bytes, memoryview], timeout_seconds: float
) -> set[bytes]:
    """Send the chunks of one list, by id; which were there. To nodes of earlier releases they go one after the other.
    Returns and raises as `write_chunks`."""
    there: set[bytes] = set()
    for chunks in bundles(sizes_of(encrypted), connection.answers(WRITE_MANY.number)):
        body = encrypted[chunks[0][0]] if len(chunks) == 1 else b"".join(encrypted[id_] for id_, _ in chunks)
        there |= await write_chunks(connection, handle, chunks, body, timeout_seconds)
    return there


def _ids_where(answers: Sequence[bool], chunks: Sequence[Chunk]) -> set[bytes]:
    if len(answers) != len(chunks):
        raise Corrupt(f"a node answers for {len(answers)} chunks of {len(chunks)}")
    return {id_ for (id_, _), answer in zip(chunks, answers, strict=True) if answer}
