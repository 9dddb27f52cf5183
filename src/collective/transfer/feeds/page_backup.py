"""Keeps a copy of the database's pages in one file on the node's disk. Other homes have the pages only of versions that
they hold, so without it a lost database would leave the chunks of files with one copy unreadable.

The database records the file's id, its length and its last page.

    the file                                what happens
    is as recorded                          new pages are appended
    has doubled, or its last page is gone   it is written anew, without deleted pages; after each start too
    has another id or length                it is of another database: its pages are restored, then it is written anew

Format: docs/protocol/database-recovery.md.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import struct
from collections.abc import Callable, Generator
from contextlib import closing, suppress
from dataclasses import astuple, dataclass, fields, replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import BinaryIO

from collective.catalog import Catalog, holdings
from collective.catalog.feeds.writer import FeedWriter
from collective.chunks import page_name
from collective.core.backoff import Backoff
from collective.core.disk_errors import disk_error
from collective.core.errors import CollectiveError
from collective.core.sizes import KIB, MIB
from collective.core.tasks import finish
from collective.core.whole_files import replacing_file

MAGIC = b"collective pages 1\n"
PAGES_AT_ONCE = 256  # 4.5 MiB at most
MOST_PAGE_BYTES = 64 * KIB  # a longer record is damage
_NUMBER_BYTES = 7  # an integer of SQLite holds them
_RECORD = struct.Struct(">I8s")  # the page's length, and the beginning of its name
_META = "page_backup_"


@dataclass(frozen=True)
class _State:
    """Of the file: its random id and length; its last page's rowid, and the beginning of that page's name, since SQLite
    gives the rowids of deleted pages again."""

    file_id: int = 0
    size_bytes: int = 0
    row: int = 0
    name: int = 0


class PageBackup:
    """The file at `path`, which is used only while its disk `is_mounted`."""

    def __init__(self, catalog: Catalog, path: Path, is_mounted: Callable[[], bool]) -> None:
        self._catalog = catalog
        self.path = path
        self._is_mounted = is_mounted
        self._state: _State | None = None  # None: the file was not looked at since the start, or since a failure
        self._restored: tuple[int, int] | None = None  # id and length of the file that the database has all pages of
        self._pause = Backoff(1.0, 600.0)
        self.failure: CollectiveError | None = None
        """Of the disk, for as long as the file cannot be written."""

    @property
    def is_restored(self) -> bool:
        """Whether the database has what the file had at the start."""
        return self._restored is not None

    async def tick(self, now: float) -> None:
        """Restore and append what is missing; `now` in monotonic seconds. Without new pages the disk may sleep."""
        if now < self._pause.until or (self._state is not None and not self._has_new_pages(self._state)):
            return
        is_first, self._state = self._state is None, None
        try:
            if await asyncio.to_thread(self._is_mounted):
                self._state = await self._update(is_first=is_first)
                self._pause.reset()
                self.failure = None
        except (OSError, CollectiveError) as error:
            self._catalog.observer.error("pages.backup_failed", file=str(self.path), reason=str(error))
            self._pause.begin(now)
            if isinstance(error, OSError):
                self.failure = disk_error(error, f"{self.path} cannot be written")

    def _has_new_pages(self, state: _State) -> bool:
        last = self._catalog.reader.database.row("SELECT rowid, name FROM pages ORDER BY rowid DESC LIMIT 1")
        return last is not None and (last[0], as_integer(last[1])) != (state.row, state.name)

    async def _update(self, *, is_first: bool) -> _State:
        database = self._catalog.reader.database
        recorded = _State(*(database.meta(_META + field.name) or 0 for field in fields(_State)))
        found = await asyncio.to_thread(_id_and_length, self.path)
        is_own = found == (recorded.file_id, recorded.size_bytes)
        if not is_own and found != self._restored:
            await self._restore()
        self._restored = found
        last = database.value("SELECT name FROM pages WHERE rowid = ?", recorded.row) or b""
        continues = is_own and recorded.size_bytes and as_integer(last) == recorded.name
        write = partial(self._extend, recorded, renew=is_first) if continues else self._replace
        return await finish(asyncio.ensure_future(self._write(write)))  # else a stop would leave it unrecorded

    async def _write(self, write: Callable[[], _State]) -> _State:
        state = await asyncio.to_thread(write)
        await self._catalog.change(_record, state)
        return state

    async def _restore(self) -> None:
        count, loop = 0, asyncio.get_running_loop()
        with closing(read_pages(self.path)) as pages:
            while some := await finish(loop.run_in_executor(None, lambda: dict(islice(pages, PAGES_AT_ONCE)))):
                await self._catalog.change(holdings.put_pages, some)
                count += len(some)
        if count:
            self._catalog.observer.info("pages.restored", file=str(self.path), pages=count)

    def _extend(self, state: _State, *, renew: bool) -> _State:
        """`renew`: write it anew in any case, which mends damage. Raises: OSError, CollectiveError."""
        try:
            with self.path.open("ab") as file:
                longer = self._append(file, state)
        except BaseException:
            os.truncate(self.path, state.size_bytes)
            raise
        if renew or longer.size_bytes.bit_length() > max(state.size_bytes, MIB).bit_length():
            with suppress(OSError):  # no room for two of them: the long one does as well
                return self._replace()
        return longer

    def _replace(self) -> _State:
        file_id = secrets.token_bytes(_NUMBER_BYTES)
        with replacing_file(self.path, 0o600) as file:
            file.write(MAGIC + file_id)
            return self._append(file, _State(as_integer(file_id)))

    def _append(self, file: BinaryIO, state: _State) -> _State:
        while found := next_records(self._catalog, state.row):
            records, row, name = found
            file.write(records)
            state = replace(state, row=row, name=as_integer(name))
        file.flush()
        os.fsync(file.fileno())
        return replace(state, size_bytes=file.tell())


def next_records(catalog: Catalog, row: int) -> tuple[bytes, int, bytes] | None:
    """Some pages after a rowid as the file has them, and the rowid and name of the last; None at the end."""
    query = f"SELECT rowid, name, page FROM pages WHERE rowid > ? ORDER BY rowid LIMIT {PAGES_AT_ONCE}"
    if not (rows := catalog.reader.database.rows(query, row)):
        return None
    return b"".join(_RECORD.pack(len(page), name) + page for _, name, page in rows), rows[-1][0], rows[-1][1]


def read_pages(path: Path) -> Generator[tuple[bytes, bytes], None, None]:
    """As `pages_in`; none if there is no file. Raises: OSError."""
    with suppress(FileNotFoundError), path.open("rb") as file:
        yield from pages_in(file)


def pages_in(file: BinaryIO) -> Generator[tuple[bytes, bytes], None, None]:
    """Name and bytes of each page that is whole. After damage it goes on at the next whole page."""
    at = len(MAGIC) + _NUMBER_BYTES
    while file.seek(at) and len(head := file.read(_RECORD.size)) == _RECORD.size:
        size_bytes, beginning = _RECORD.unpack(head)
        page = file.read(size_bytes) if 0 < size_bytes <= MOST_PAGE_BYTES else b""
        if page and (name := page_name(page)).startswith(beginning):
            yield name, page
            at += _RECORD.size + size_bytes
        else:
            at += 1


def _id_and_length(path: Path) -> tuple[int, int]:
    """Zeros where there is no file."""
    with suppress(FileNotFoundError), path.open("rb") as file:
        file.seek(len(MAGIC))
        return as_integer(file.read(_NUMBER_BYTES)), file.seek(0, os.SEEK_END)
    return 0, 0


def _record(writer: FeedWriter, state: _State) -> None:
    with writer.database.change():
        for field, value in zip(fields(state), astuple(state), strict=True):
            writer.database.set_meta(_META + field.name, value)


def as_integer(beginning: bytes) -> int:
    """As much of an id or a name as the table `meta` holds."""
    return int.from_bytes(beginning[:_NUMBER_BYTES])
