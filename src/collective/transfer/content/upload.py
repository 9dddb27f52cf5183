"""Turns a content's plain bytes into encrypted chunks on a node: splits, encrypts, and sends those that it lacks.

One chunk at a time is encrypted (in a thread, outside the interpreter's lock) while the next is read and a few are
being sent; at most `CHUNKS_AT_ONCE` are in memory. Chunk keys come from the content, so an upload that is repeated
after an interruption finds its chunks by their ids.

An edit of a large content reuses the unchanged chunks of the version before, by id and key. The writer must hold every
chunk of what it writes (the version's entry counts as its statement of that), so chunks that its node lacks are read
and encrypted again: with the same key, which gives the very same chunk. Pages that list only holes are neither read
nor encoded one by one, so the work follows a sparse file's data, not its size.
"""

import asyncio
import contextlib
import errno
import os
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, lru_cache
from pathlib import Path
from typing import Protocol

from collective.chunks import compute_layout_hash, derive_chunk_key, encrypt_chunk, encrypt_key_page, page_name
from collective.core.clustered_ids import new_version_id
from collective.core.errors import Conflict, Corrupt, Misconfigured
from collective.core.layout import (
    CHUNKS_PER_PAGE,
    MAX_ENCRYPTED_CHUNK_BYTES,
    SEGMENT_BYTES,
    ChunkReference,
    VersionLayout,
    encode_page,
    encrypted_size,
)
from collective.core.tasks import run_all
from collective.transfer.content.node_client import NodeClient, UploadPlan
from collective.transfer.content.small_chunks import SMALL_BYTES, Chunk
from collective.transfer.peers.dialing import Dial
from collective.wire import feed_pb2

SEND_AGAIN = "store the file once more"  # the hint of a commit whose chunks are on no node that answers
TICKETS_TRIED = 5  # for one file: each time that any member loses READ anywhere, this home voids its tickets
CHUNKS_AT_ONCE = 4  # 8 MiB plain and as much encrypted each: 64 MiB
SPARSE_BYTES = 2**30  # smaller holes are read in a second, which needs no trust in a file system's SEEK_DATA
Page = tuple[Sequence[ChunkReference], Sequence[bytes | None]]
StoredChunks = dict[int, tuple[ChunkReference, bytes | None]]  # by index, with their keys; what is absent is a hole
Advance = Callable[[int], None]


class PlainBytes(Protocol):
    """Where plain bytes come from."""

    @property
    def size_bytes(self) -> int: ...

    def read(self, offset: int, into: memoryview, /) -> Awaitable[None]:
        """Fill `into` from `offset` on. Several may run at once. Raises: CollectiveError."""
        ...


class ChunkSink(Protocol):
    """Where encrypted chunks go; `NodeClient` is one."""

    async def present(self, chunks: Sequence[Chunk]) -> set[bytes]:
        """The ids of those chunks that are stored whole."""
        ...

    async def send(self, id_: bytes, encrypted: memoryview) -> bool:
        """Store the chunk durably. Returns whether it had to be sent."""
        ...


@dataclass(frozen=True)
class UploadResult:
    """What the commit needs, how many plain bytes had to be sent, and how many are zeros that are stored nowhere."""

    layout: feed_pb2.Layout
    pages: list[bytes]
    key_pages: list[bytes]
    sent_bytes: int
    hole_bytes: int = 0


@dataclass(frozen=True)
class EncryptedFile:
    """A file that was read, and its encrypted chunk by id, which is still to be sent; none for a hole."""

    uploaded: UploadResult
    chunk: Mapping[bytes, memoryview]


@dataclass(frozen=True)
class BaseVersion:
    """The version that an edit begins from: its shape, (chunks, keys) of a page by number, and the names of its public
    pages. Raises: CollectiveError (`page`)."""

    shape: VersionLayout
    page: Callable[[int], Awaitable[Page]]
    page_names: Sequence[bytes]


async def upload(source: Path, plan: UploadPlan, dial: Dial) -> UploadResult:
    """Send a file. Raises: Conflict (it changed meanwhile), Full, Unreachable."""
    async with contextlib.aclosing(NodeClient(plan, dial)) as client:
        return await upload_file(source, plan, client, lambda done: None)


async def upload_whole(nodes: NodeClient, send: Callable[[ChunkSink], Awaitable[UploadResult]]) -> UploadResult:
    """Send one content, to one node if it fits there. If the node fails meanwhile, the part that it took is sent to
    another: it may never come back, and the source is often removed next. Raises: as `send`."""
    client = nodes.for_content()
    first = await send(client)
    if not client.has_lost_a_node:
        return first
    return replace(await send(client), sent_bytes=first.sent_bytes)


async def missing_bytes(sources: Iterable[tuple[Path, UploadPlan]], client: ChunkSink) -> int:
    """How many encrypted bytes of files no node has: they are read and encrypted, nothing is sent. Raises: as
    `upload`."""
    counted = _DryRun(client)
    for source, plan in sources:
        await upload_file(source, plan, counted, lambda done: None)
    return sum(counted.missing.values())


class _DryRun:
    """A `ChunkSink` that only records what would be sent."""

    def __init__(self, client: ChunkSink) -> None:
        self.present = client.present
        self.missing: dict[bytes, int] = {}  # encrypted bytes by chunk id

    async def send(self, id_: bytes, encrypted: memoryview) -> bool:
        there = id_ in await self.present([(id_, len(encrypted))])
        if not there:
            self.missing[id_] = len(encrypted)
        return not there


async def upload_file(source: Path, plan: UploadPlan, client: ChunkSink, advance: Advance) -> UploadResult:
    """As `upload`, with a client that may serve other files at the same time. `advance` gets the plain bytes done."""
    with _opened(source) as file:

        async def send() -> UploadResult:
            data = await asyncio.to_thread(file.data_ranges, plan.chunk_size_bytes) if file.is_sparse else None
            return await upload_content(file, plan, client, changed=data, advance=advance)

        uploaded = await send()
        if file.accept_new_ctime():
            again = await send()
            uploaded = replace(again, sent_bytes=min(uploaded.sent_bytes + again.sent_bytes, file.size_bytes))
        file.verify_unchanged()
        return uploaded


def encrypt_small_file(source: Path, plan: UploadPlan) -> EncryptedFile | None:
    """Read and encrypt a file of one small chunk, for a `send_many`; None when it is none any more. Blocks. Raises:
    Conflict (it changed meanwhile), Misconfigured, OSError."""
    with _opened(source) as file:
        size = file.size_bytes
        if not 0 < size <= min(SMALL_BYTES, plan.chunk_size_bytes):
            return None
        plain = memoryview(bytearray(size))
        file.read_now(0, plain)
        file.verify_unchanged()
    chunk, key, encrypted = _encrypt(plan, None, plain, bytearray(encrypted_size(size)))
    uploaded = _uploaded(plan, VersionLayout(size, plan.chunk_size_bytes), {0: (chunk, key)}, 0)
    return EncryptedFile(uploaded, {chunk.id: encrypted} if chunk.id else {})


@contextlib.contextmanager
def _opened(source: Path) -> Iterator[_FileBytes]:
    """Raises: Misconfigured."""
    try:
        descriptor = os.open(source, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise Misconfigured(f"cannot read {source}: {error.strerror}") from error
    try:
        yield _FileBytes(descriptor, str(source))
    finally:
        os.close(descriptor)


class _FileBytes:
    """A file of this machine that must not change while it is read."""

    def __init__(self, descriptor: int, name: str) -> None:
        self._descriptor = descriptor
        self._name = name
        self._before = os.fstat(descriptor)
        self.size_bytes = self._before.st_size
        self.is_sparse = self.size_bytes - self._before.st_blocks * 512 >= SPARSE_BYTES

    def data_ranges(self, chunk_size_bytes: int) -> list[tuple[int, int]] | None:
        """The chunks that are not wholly in a hole, as [start, end); None if the file system does not tell. Blocks."""
        ranges: list[tuple[int, int]] = []
        offset = 0
        while offset < self.size_bytes:
            try:
                data = os.lseek(self._descriptor, offset, os.SEEK_DATA)
            except OSError as error:
                return ranges if error.errno == errno.ENXIO else None  # lseek(2): only a hole follows
            if data < offset:
                return None
            start = data - data % chunk_size_bytes
            offset = start + chunk_size_bytes
            ranges.append((start, offset))
        return ranges

    async def read(self, offset: int, into: memoryview) -> None:
        await asyncio.to_thread(self.read_now, offset, into)

    def read_now(self, offset: int, into: memoryview) -> None:
        got = 0
        while got < len(into):
            count = os.preadv(self._descriptor, [into[got:]], offset + got)
            if count == 0:
                raise Conflict("the file became shorter while it was read", "put it again when no program writes to it")
            got += count

    def accept_new_ctime(self) -> bool:
        """Whether only the ctime has changed. Then the file must be read again: a new name or mode looks the same as
        an edit that restores the mtime."""
        after, before = os.fstat(self._descriptor), self._before
        if (after.st_size, after.st_mtime_ns) != (before.st_size, before.st_mtime_ns):
            return False
        self._before = after
        return after.st_ctime_ns != before.st_ctime_ns

    def verify_unchanged(self) -> None:
        """Raises: Conflict."""
        after, before = os.fstat(self._descriptor), self._before
        if any(getattr(after, name) != getattr(before, name) for name in ("st_size", "st_mtime_ns", "st_ctime_ns")):
            raise Conflict(
                f"{self._name} changed while it was read; nothing was stored",
                "put it again when no program writes to it",
            )


async def upload_content(
    source: PlainBytes,
    plan: UploadPlan,
    client: ChunkSink,
    *,
    changed: Sequence[tuple[int, int]] | None = None,
    previous: BaseVersion | None = None,
    zeros: Sequence[tuple[int, int]] = (),
    advance: Advance = lambda done: None,
) -> UploadResult:
    """Send a content under a fresh version id; returns when all of its chunks are durable.

    `changed`: byte ranges [start, end), sorted, outside of which the bytes are those of `previous`, or zeros where
    there is none or it has ended; None: any byte may be anything. `zeros`: ranges within `changed` whose whole chunks
    become holes unread. Raises: Full, Unreachable, Corrupt (`previous` is not what was read), and what `source` and
    `previous` raise.
    """
    work = _Upload(source, plan, client, advance)
    await work.take_over([(0, source.size_bytes)] if changed is None else changed, previous, zeros)
    return await work.run()


class _Upload:
    """One content on its way: what each chunk became."""

    def __init__(self, source: PlainBytes, plan: UploadPlan, client: ChunkSink, advance: Advance) -> None:
        self._source = source
        self._plan = plan
        self._client = client
        self._advance = advance
        self._shape = VersionLayout(source.size_bytes, plan.chunk_size_bytes)
        self._waiting: deque[int] = deque()  # chunks that must be read
        self._chunks: StoredChunks = {}
        self._reading = asyncio.Lock()  # one at a time: the disk is read in order …
        self._encrypting = asyncio.Lock()  # … and two cores are kept for the wire
        self._done_bytes = self._sent_bytes = 0

    async def take_over(
        self, changed: Sequence[tuple[int, int]], previous: BaseVersion | None, zeros: Sequence[tuple[int, int]]
    ) -> None:
        """Reuse the unchanged chunks of `previous`, and queue the changed ones for reading."""
        step, end = self._shape.chunk_size_bytes, self._shape.size_bytes
        touched = {index for start, stop in changed for index in range(start // step, -(-min(stop, end) // step))}
        if previous is not None:
            common = VersionLayout(min(previous.shape.size_bytes, end), step)
            alike = common.chunk_count if previous.shape.size_bytes == end else common.size_bytes // step
            if previous.shape.chunk_size_bytes != step:
                alike = 0
            touched.update(range(alike, common.chunk_count))
            await self._reuse(previous, alike, touched)
        touched.difference_update(*(range(-(-start // step), stop // step) for start, stop in zeros))
        self._waiting.extend(sorted(touched))
        if self._chunks:
            await self._want_missing()
        if done_bytes := end - sum(map(self._shape.chunk_size, touched)):
            self._progress(done_bytes)

    async def _reuse(self, previous: BaseVersion, count: int, touched: set[int]) -> None:
        """Take those of its first `count` chunks that are not `touched`."""
        holes = page_name(_page_of_holes(self._shape.chunk_size_bytes))
        for number, indexes in enumerate(_by_page(count)):
            if previous.page_names[number] != holes and not touched.issuperset(indexes):
                for index, chunk, key in zip(indexes, *await previous.page(number), strict=False):
                    if chunk.id is not None and index not in touched:
                        self._chunks[index] = chunk, key

    async def _want_missing(self) -> None:
        """Queue the reused chunks that no node has. They keep their keys."""
        taken = {at: (one.id, encrypted_size(one.size_bytes)) for at, (one, _) in self._chunks.items() if one.id}
        there = await self._client.present(list(taken.values()))
        self._waiting.extend(index for index, (id_, _) in taken.items() if id_ not in there)

    async def run(self) -> UploadResult:
        """Read, encrypt and send what waits. Raises: the first failure."""
        count = min(CHUNKS_AT_ONCE, len(self._waiting))
        if count == 1:
            await self._work()
        else:
            await run_all(self._work() for _ in range(count))
        return _uploaded(self._plan, self._shape, self._chunks, self._sent_bytes)

    async def _work(self) -> None:
        size = min(self._shape.size_bytes, self._shape.chunk_size_bytes)
        plain, buffer = bytearray(size), bytearray(min(encrypted_size(size), MAX_ENCRYPTED_CHUNK_BYTES))
        while self._waiting:
            index = self._waiting.popleft()
            view = memoryview(plain)[: self._shape.chunk_size(index)]
            async with self._reading:
                await self._source.read(index * self._shape.chunk_size_bytes, view)
            taken, key = self._chunks.get(index, (None, None))
            if len(view) <= SEGMENT_BYTES:  # in less time than a thread is woken
                chunk, key, encrypted = _encrypt(self._plan, key, view, buffer)
            else:
                async with self._encrypting:
                    chunk, key, encrypted = await asyncio.to_thread(_encrypt, self._plan, key, view, buffer)
            if taken is not None and chunk.id != taken.id:
                raise Corrupt("a chunk of the version before is not what it was")
            self._chunks[index] = chunk, key
            if chunk.id is not None and await self._client.send(chunk.id, encrypted):
                self._sent_bytes += len(view)
            self._progress(len(view) if taken is None else 0)

    def _progress(self, size_bytes: int) -> None:
        self._done_bytes += size_bytes
        self._advance(self._done_bytes)


def _by_page(count: int) -> Iterator[range]:
    """The indexes of the first `count` chunks, for each page."""
    return (range(first, min(first + CHUNKS_PER_PAGE, count)) for first in range(0, count, CHUNKS_PER_PAGE))


@lru_cache(maxsize=2)
def _page_of_holes(chunk_size_bytes: int) -> bytes:
    return encode_page([ChunkReference(None, chunk_size_bytes)] * CHUNKS_PER_PAGE)


def _uploaded(plan: UploadPlan, shape: VersionLayout, chunks: StoredChunks, sent_bytes: int) -> UploadResult:
    def encoded(indexes: range) -> tuple[bytes, bytes]:
        sizes = shape.chunk_sizes(indexes.start, len(indexes))
        holes = {size: (ChunkReference(None, size), None) for size in (sizes[0], sizes[-1])}
        rows = [chunks.get(index) or holes[size] for index, size in zip(indexes, sizes, strict=True)]
        return encode_page([chunk for chunk, _ in rows]), encrypt_key_page(plan.store_key, [key for _, key in rows])

    differing = {index // CHUNKS_PER_PAGE for index in chunks} | {shape.page_count - 1}  # the last may be shorter
    pages, key_pages, only_holes = [], [], None
    for number, indexes in enumerate(_by_page(shape.chunk_count)):
        page, key_page = encoded(indexes) if number in differing else (only_holes := only_holes or encoded(indexes))
        pages.append(page)
        key_pages.append(key_page)
    layout = feed_pb2.Layout(
        version_id=new_version_id(),
        size_bytes=shape.size_bytes,
        chunk_size_bytes=shape.chunk_size_bytes,
        coding=feed_pb2.Coding(k=1, m=0),
        pages=map(cache(page_name), pages),
        key_pages=map(cache(page_name), key_pages),
    )
    layout.layout_hash = compute_layout_hash(layout)
    hole_bytes = shape.size_bytes - sum(chunk.size_bytes for chunk, _ in chunks.values() if chunk.id is not None)
    return UploadResult(layout, pages, key_pages, sent_bytes, hole_bytes if shape.chunk_count > 1 else 0)


def _encrypt(
    plan: UploadPlan, key: bytes | None, view: memoryview, encrypted: bytearray
) -> tuple[ChunkReference, bytes | None, memoryview]:
    """One chunk, its key and its encrypted bytes; a hole has neither. A key that is given must be the one of this very
    content; the caller sends nothing unless the id comes out as it was."""
    if not view[0] and not any(view[::4096]) and bytes(view).count(0) == len(view):
        return ChunkReference(None, len(view)), None, memoryview(b"")
    key = key or derive_chunk_key(plan.store_secret, view, plan.chunk_format)
    made = encrypt_chunk(key, view, encrypted)
    return ChunkReference(made.id, len(view)), key, made.encrypted
