"""A version's plain bytes, in order, into a file or a pipe."""

import asyncio
import os
from collections.abc import Awaitable, Callable

from collective.chunks.encryption import encrypt_chunk
from collective.core.errors import Unreachable
from collective.core.layout import CHUNKS_PER_PAGE, SEGMENT_BYTES, ChunkReference, Run, runs_of
from collective.core.tasks import end_all, finish_in_thread
from collective.transfer.content.download import VersionSource

RUN_SEGMENTS = 16  # 1 MiB a fetch …
RUNS_AT_ONCE = 8  # … and 8 MiB on the way, …
AHEAD_SECONDS = 2.0  # … or what a thinner line carries in a fifth of the timeout of a read
ZEROS = bytes(RUN_SEGMENTS * SEGMENT_BYTES)


async def write_version(
    source: VersionSource,
    descriptor: int,
    start: int = 0,
    advance: Callable[[int], None] = lambda done: None,
    keeps_up: Callable[[], Awaitable[None]] | None = None,
    *,
    sparse: bool = False,
) -> None:
    """Write what follows `start` to where the descriptor stands. `keeps_up`: awaited after each megabyte. `sparse`:
    holes and megabytes of zeros are skipped, so the file must end where the descriptor stands, and the caller sets its
    size.

    Raises: as `VersionSource.fill`; OSError, of the descriptor alone.
    """
    pending: list[asyncio.Task[tuple[int, memoryview]]] = []
    spare: list[bytearray] = []
    now = asyncio.get_running_loop().time
    began, done = now(), start
    size_bytes = source.layout.size_bytes - start
    buffer_bytes = min(RUN_SEGMENTS * SEGMENT_BYTES, size_bytes)

    def window_bytes() -> float:
        return max(source.ahead_bytes, AHEAD_SECONDS * (done - start) / max(now() - began, 1e-6))

    async def fetch(run: Run, buffer: bytearray) -> tuple[int, memoryview]:
        view, asked_at = memoryview(buffer)[: run.size_bytes], now()
        while True:
            try:
                await source.fill(run.chunk_index, run.first_segment, run.segment_count, view)
                return run.offset, view
            except Unreachable:
                if not await source.wait_for_holder(now() - asked_at):
                    raise

    async def write_first() -> None:
        nonlocal done
        offset, view = await pending[0]
        del pending[0]
        if offset > done:
            os.lseek(descriptor, offset - done, os.SEEK_CUR)
            done = offset
        if sparse and ZEROS.startswith(view):
            os.lseek(descriptor, len(view), os.SEEK_CUR)
        else:
            await finish_in_thread(lambda: write_all(descriptor, view))
        spare.append(view.obj)  # type: ignore[arg-type]  # the bytearray it was made from
        done += len(view)
        advance(done)
        if keeps_up is not None:
            await keeps_up()

    try:
        for run in runs_of(source.layout, start, size_bytes, RUN_SEGMENTS):
            if sparse and source.is_known_hole(run.chunk_index):
                continue
            buffer = spare.pop() if spare else bytearray(buffer_bytes)
            pending.append(asyncio.create_task(fetch(run, buffer)))
            while len(pending) >= RUNS_AT_ONCE or len(pending) * buffer_bytes >= window_bytes():
                await write_first()
        while pending:
            await write_first()
        if done < source.layout.size_bytes:  # it ends with a hole
            advance(source.layout.size_bytes)
    finally:
        await end_all(pending)


async def verified_bytes(
    source: VersionSource, descriptor: int, advance: Callable[[int], None], *, is_whole: bool = False
) -> int:
    """How much of a file is the beginning of this version, in whole chunks. Its length does not tell: after a power cut
    it has zeros where the kernel had not written yet. `is_whole`: it has the full length; a short last chunk counts.

    Raises: as `VersionSource.chunks`; OSError, of the descriptor alone.
    """
    done, chunk_bytes = 0, source.layout.chunk_size_bytes
    full_chunks = min(os.fstat(descriptor).st_size, source.layout.size_bytes) // chunk_bytes
    for index in range(source.layout.chunk_count if is_whole else full_chunks):
        page, inside = divmod(index, CHUNKS_PER_PAGE)
        chunks, keys = await source.chunks(page)
        if not await asyncio.to_thread(_has_chunk, descriptor, done, chunks[inside], keys[inside]):
            break
        done = min(done + chunk_bytes, source.layout.size_bytes)
        advance(done)
    return done


def _has_chunk(descriptor: int, offset: int, chunk: ChunkReference, key: bytes | None) -> bool:
    plain = os.pread(descriptor, chunk.size_bytes, offset)
    if key is None or not plain:
        return chunk.id is None and plain == bytes(chunk.size_bytes)
    return encrypt_chunk(key, plain).id == chunk.id  # the key may meet other content here: the result is only hashed


def write_all(descriptor: int, content: bytes | memoryview) -> None:
    """All of it, also to a pipe that takes a part at a time. Raises: OSError."""
    view = memoryview(content)
    while view:
        view = view[os.write(descriptor, view) :]
