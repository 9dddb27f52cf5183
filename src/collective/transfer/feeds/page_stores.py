"""Where `page_backup` keeps its segments: a file is one segment, and a bucket gets a new one for each append.

Format: docs/protocol/database-recovery.md.
"""

import asyncio
import io
import os
import re
import secrets
import struct
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import cache
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from collective.chunks import page_name
from collective.core.disk_errors import disk_error
from collective.core.disk_threads import DiskThreads
from collective.core.errors import Unreachable
from collective.core.pools import paths_on_branches
from collective.core.sizes import KIB, MIB
from collective.core.whole_files import replacing_file

if TYPE_CHECKING:
    from collective.chunks.object_client import ObjectClient

MAGIC = b"collective pages 1\n"
ID_BYTES = 7  # an integer of SQLite holds them
MOST_PAGE_BYTES = 64 * KIB  # a longer record is damage
SEGMENT_BYTES = 3 * MIB  # of an object, and one batch more: below a chunk's size, which every store takes
REQUEST_BYTES = 64 * KIB  # what an object counts beyond its size, so that many small ones are compacted too
DELETIONS_AT_ONCE = 256  # new pages wait for them
_RECORD = struct.Struct(">I8s")  # the page's length, and the beginning of its name
_SEGMENT = re.compile("pages/([0-9a-f]{14})-([0-9]{8})-([0-9a-f]{8})")
_FILE_SEGMENT = re.compile("([0-9a-f]{14})-([0-9]+)")

Batches = Iterator[tuple[int, bytes]]  # the last rowid of some pages, and their records; blocks
Pages = Generator[tuple[bytes, bytes]]  # name and bytes; blocks


@dataclass(frozen=True)
class Generation:
    id: int = 0  # random; 0 before the first append
    row: int = 0  # of its last page
    size_bytes: int = 0
    limit_bytes: int = 0  # of the size; 0 until it has all pages
    count: int = 0  # of its objects
    checksum: int = 0  # the sum of their random suffixes: tells them from those of another copy of the database


class PageFile:
    """A new generation replaces the file at once, so nothing is ever obsolete. Methods raise OSError."""

    is_local = True
    meta_prefix = "page_file_"
    slack_bytes = MIB  # by which a generation may outgrow twice its first size

    def __init__(self, path: Path) -> None:
        self._path = path
        self.name = str(path)
        self._copies: dict[str, Path] = {}  # by segment; the first hides those on other branches of a pool

    async def segments(self, generation: Generation) -> tuple[set[str], set[str]]:
        """Those of the generation if it is complete, and all others."""
        self._copies = await asyncio.to_thread(dict, self._list())
        own = {f"{generation.id:014x}-{generation.size_bytes}"}.intersection(islice(self._copies, 1))
        return own, self._copies.keys() - own

    def _list(self) -> Iterator[tuple[str, Path]]:
        copies = paths_on_branches(self._path)
        for path in (self._path, *copies) if len(copies) > 1 else (self._path,):
            try:
                with suppress(FileNotFoundError), path.open("rb") as file:
                    file.seek(len(MAGIC))
                    yield f"{file.read(ID_BYTES).hex()}-{file.seek(0, os.SEEK_END)}", path
            except OSError:
                if path == self._path:
                    raise
                yield str(path), path  # `read` reports the error

    def continued(self, restored: set[str]) -> Generation | None:
        """A generation that appends all pages to the existing file; replacing the file would make a pool delete the
        copies on its other branches. None if the file has no header or is not in `restored`: a segment of the own
        generation is not read again."""
        header = _FILE_SEGMENT.fullmatch(next(iter(self._copies), ""))
        id_ = int(header[1], 16) if header and header[0] in restored else 0
        return Generation(id_, size_bytes=int(header[2]), limit_bytes=1) if header and id_ else None

    async def read(self, segment: str) -> Pages:
        """Its pages raise Misconfigured, which names the copy."""

        def pages(path: Path) -> Pages:
            try:
                yield from read_pages(path)
            except OSError as error:
                raise disk_error(error, f"{path} cannot be read") from error

        return pages(self._copies[segment])

    async def append(self, generation: Generation, batches: Batches) -> Generation:
        """Returns the generation with the batches that are durable: here all, in a bucket some."""
        return await asyncio.to_thread(self._append, generation, batches)

    def _append(self, generation: Generation, batches: Batches) -> Generation:
        id_, row = generation.id or secrets.randbits(8 * ID_BYTES), generation.row
        try:
            with self._path.open("ab") if generation.id else replacing_file(self._path, 0o600) as file:
                if not generation.id:
                    file.write(MAGIC + id_.to_bytes(ID_BYTES))
                for batch in batches:
                    row, records = batch
                    file.write(records)
                file.flush()
                os.fsync(file.fileno())
                return replace(generation, id=id_, row=row, size_bytes=file.tell())
        except BaseException:
            if generation.id:
                os.truncate(self._path, generation.size_bytes)
            raise

    def has_obsolete(self) -> bool:
        return False

    async def delete_obsolete(self) -> None:
        pass


class PageBucket:
    """As `PageFile`; methods raise Unreachable, and may be cancelled. A node notices a take-over late, so `may_delete`
    asks the store: two machines would delete each other's segments."""

    is_local = False
    meta_prefix = "page_bucket_"
    slack_bytes = 16 * MIB

    def __init__(
        self, url: str, connect: Callable[[], ObjectClient], may_delete: Callable[[ObjectClient], bool]
    ) -> None:
        self.name = url
        self._client = cache(connect)
        self._may_delete = may_delete
        self._sizes: dict[str, int] = {}  # by path, of all segments that may exist
        self._own: set[str] = set()

    async def segments(self, generation: Generation) -> tuple[set[str], set[str]]:
        sizes = await self._ask(lambda client, path: client.sizes(path), "pages")
        found = [match for path in sizes if (match := _SEGMENT.fullmatch(path))]
        own = [one for one in found if int(one[1], 16) == generation.id and int(one[2]) < generation.count]
        size_bytes = sum(sizes[one[0]] + REQUEST_BYTES for one in own)
        is_complete = (sum(int(one[3], 16) for one in own), size_bytes) == (generation.checksum, generation.size_bytes)
        self._sizes = {one[0]: sizes[one[0]] for one in found}
        self._own = {one[0] for one in own if is_complete}
        return self._own, self._sizes.keys() - self._own

    async def is_damaged(self) -> bool:
        """Whether a segment of the own generation is gone, or has another size. A listing alone may be outdated."""
        listed = await self._ask(lambda client, path: client.sizes(path), "pages")
        for path in [path for path in self._own if listed.get(path) != self._sizes[path]]:
            if await self._ask(lambda client, path: client.size_of(path), path) != self._sizes[path]:
                return True
        return False

    async def read(self, segment: str) -> Pages:
        content = await self._ask(lambda client, path: client.get(path), segment)
        if len(content) != self._sizes[segment]:
            raise self._client().failure("gives wrong bytes", "an answer is not as long as its object")
        return pages_in(io.BytesIO(content))

    async def append(self, generation: Generation, batches: Batches) -> Generation:
        id_, row = generation.id or secrets.randbits(8 * ID_BYTES), generation.row
        content = bytearray(MAGIC + id_.to_bytes(ID_BYTES))
        while len(content) < SEGMENT_BYTES and (batch := await asyncio.to_thread(lambda: next(batches, None))):
            row, records = batch
            content += records
        suffix = secrets.randbits(32)  # an attempt that arrives late must not replace its successor
        path = f"pages/{id_:014x}-{generation.count:08}-{suffix:08x}"
        self._sizes[path] = len(content)
        await self._ask(lambda client, path: client.put(path, bytes(content)), path)
        self._own = {path, *self._own} if generation.id else {path}
        size_bytes = generation.size_bytes + len(content) + REQUEST_BYTES
        count, checksum = generation.count + 1, generation.checksum + suffix
        return replace(generation, id=id_, row=row, size_bytes=size_bytes, count=count, checksum=checksum)

    def has_obsolete(self) -> bool:
        return len(self._sizes) > len(self._own)

    async def delete_obsolete(self) -> None:
        if not await self._ask(lambda client, _: self._may_delete(client), ""):
            raise Unreachable("the bucket's last marker is not known as this machine's")
        for path in islice(self._sizes.keys() - self._own, DELETIONS_AT_ONCE):
            await self._ask(lambda client, path: client.delete(path), path)
            del self._sizes[path]

    async def _ask[Answer](self, request: Callable[[ObjectClient, str], Answer], path: str) -> Answer:
        with closing(DiskThreads(1)) as thread:  # a store that hangs must not keep the process from exiting
            return await asyncio.wrap_future(thread.submit(lambda: request(self._client(), path)))


def record_of(name: bytes, page: bytes) -> bytes:
    return _RECORD.pack(len(page), name) + page


def read_pages(path: Path) -> Pages:
    """As `pages_in`; none if there is no file. Raises: OSError."""
    with suppress(FileNotFoundError), path.open("rb") as file:
        yield from pages_in(file)


def pages_in(file: BinaryIO) -> Pages:
    """Name and bytes of each page that is whole. After damage it goes on at the next whole page."""
    at = len(MAGIC) + ID_BYTES
    while file.seek(at) and len(head := file.read(_RECORD.size)) == _RECORD.size:
        size_bytes, beginning = _RECORD.unpack(head)
        page = file.read(size_bytes) if 0 < size_bytes <= MOST_PAGE_BYTES else b""
        if page and (name := page_name(page)).startswith(beginning):
            yield name, page
            at += _RECORD.size + size_bytes
        else:
            at += 1
