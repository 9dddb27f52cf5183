"""Keeps a copy of the database's pages in one file on the node's disk. Other homes have the pages only of versions that
they hold, so without it a lost database would leave the chunks of files with one copy unreadable.

New pages are appended. The database records how long the file is and which page is its last. A file of another length
belongs to a database that was lost or is newer: its pages are restored first.

    the file                               what happens
    is as recorded                         new pages are appended
    has doubled, or its last page is gone  it is written anew, without the pages that were deleted
    has another length, or is missing      its pages go into the database, then it is written anew

Format: docs/protocol/database-recovery.md.
"""

from __future__ import annotations

import asyncio
import os
import struct
from collections.abc import Generator
from contextlib import closing, suppress
from dataclasses import astuple, dataclass, fields
from itertools import islice
from pathlib import Path
from typing import BinaryIO

from collective.catalog import Catalog, holdings
from collective.catalog.feeds.writer import FeedWriter
from collective.chunks import page_name
from collective.core.backoff import Backoff
from collective.core.errors import CollectiveError
from collective.core.sizes import KIB, MIB
from collective.core.tasks import finish
from collective.core.whole_files import sync_folder

HEADER = b"collective pages 1\n"
PAGES_AT_ONCE = 256  # 4.5 MiB at most
MOST_PAGE_BYTES = 64 * KIB  # a longer record is damage
_RECORD = struct.Struct(">I8s")  # the page's length, and the beginning of its name
_META = "page_backup_"


@dataclass(frozen=True)
class _End:
    """The file's length, and the rowid and `_tag` of its last page. SQLite gives the rowids of deleted pages again."""

    size_bytes: int = 0
    row: int = 0
    tag: int = 0


class PageBackup:
    """The file at `path`. It is used only while `marker` exists: a file on the same disk."""

    def __init__(self, catalog: Catalog, path: Path, marker: Path) -> None:
        self._catalog = catalog
        self._path = path
        self._marker = marker
        self._end: _End | None = None  # None: the file was not looked at since the start, or since a failure
        self._pause = Backoff(1.0, 600.0)

    async def tick(self, now: float) -> None:
        """Restore and append what is missing; `now` in monotonic seconds. Without new pages the disk may sleep."""
        if now < self._pause.until or (self._end is not None and self._end == self._newest(self._end.size_bytes)):
            return
        self._end = None
        try:
            if await asyncio.to_thread(self._marker.exists):
                self._end = await self._update()
                self._pause.reset()
        except (OSError, CollectiveError) as error:
            self._catalog.observer.event("pages.backup_failed", file=str(self._path), reason=str(error))
            self._pause.begin(now)

    async def _update(self) -> _End:
        database = self._catalog.reader.database
        recorded = end = _End(*(database.meta(_META + field.name) or 0 for field in fields(_End)))
        if await asyncio.to_thread(_size_of, self._path) != recorded.size_bytes:
            await self._restore()
            end = _End()
        elif _tag(database.value("SELECT name FROM pages WHERE rowid = ?", end.row) or b"") != end.tag:
            end = _End()
        end = await finish(asyncio.get_running_loop().run_in_executor(None, self._write, end))
        if end != recorded:
            await self._catalog.change(_record, end)
        return end

    def _newest(self, size_bytes: int) -> _End:
        last = self._catalog.reader.database.row("SELECT rowid, name FROM pages ORDER BY rowid DESC LIMIT 1")
        return _End(size_bytes) if last is None else _End(size_bytes, last[0], _tag(last[1]))

    async def _restore(self) -> None:
        count = 0
        with closing(read_pages(self._path)) as pages:
            loop = asyncio.get_running_loop()
            while some := await finish(loop.run_in_executor(None, lambda: dict(islice(pages, PAGES_AT_ONCE)))):
                await self._catalog.change(holdings.put_pages, some)
                count += len(some)
        if count:
            self._catalog.observer.event("pages.restored", file=str(self._path), pages=count)

    def _write(self, end: _End) -> _End:
        """Append to a file that ends so; an empty `end` replaces it. Raises: OSError, CollectiveError."""
        if not end.size_bytes:
            return self._replace()
        try:
            with self._path.open("ab") as file:
                longer = self._append(file, end)
        except BaseException:
            os.truncate(self._path, end.size_bytes)
            raise
        if longer.size_bytes.bit_length() > max(end.size_bytes, MIB).bit_length():
            with suppress(OSError):  # no room for two of them: the long one does as well
                return self._replace()
        return longer

    def _replace(self) -> _End:
        temporary = self._path.with_name(f"{self._path.name}.new")
        try:
            with temporary.open("wb") as file:
                file.write(HEADER)
                end = self._append(file, _End())
            temporary.replace(self._path)
        finally:
            temporary.unlink(missing_ok=True)
        sync_folder(self._path.parent)
        return end

    def _append(self, file: BinaryIO, after: _End) -> _End:
        row, tag = after.row, after.tag
        query = f"SELECT rowid, name, page FROM pages WHERE rowid > ? ORDER BY rowid LIMIT {PAGES_AT_ONCE}"
        while rows := self._catalog.reader.database.rows(query, row):
            file.writelines(_RECORD.pack(len(page), name) + page for _, name, page in rows)
            row, tag = rows[-1][0], _tag(rows[-1][1])
        file.flush()
        os.fsync(file.fileno())
        return _End(file.tell(), row, tag)


def read_pages(path: Path) -> Generator[tuple[bytes, bytes], None, None]:
    """Name and bytes of each page that is whole; none if there is no file. After damage it goes on at the next whole
    page. Raises: OSError."""
    if not path.exists():
        return
    with path.open("rb") as file:
        if (header := file.readline(len(HEADER) + 8)) != HEADER and header.startswith(HEADER[:-2]):
            raise OSError(f"{path} was written by a newer version")
        at = len(HEADER)
        while file.seek(at) and len(head := file.read(_RECORD.size)) == _RECORD.size:
            size_bytes, beginning = _RECORD.unpack(head)
            page = file.read(size_bytes) if 0 < size_bytes <= MOST_PAGE_BYTES else b""
            if page and (name := page_name(page)).startswith(beginning):
                yield name, page
                at += _RECORD.size + size_bytes
            else:
                at += 1


def _record(writer: FeedWriter, end: _End) -> None:
    with writer.database.change():
        for field, value in zip(fields(end), astuple(end), strict=True):
            writer.database.set_meta(_META + field.name, value)


def _tag(name: bytes) -> int:
    """So much of a page's name as an integer of SQLite holds."""
    return int.from_bytes(name[:7])


def _size_of(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0
