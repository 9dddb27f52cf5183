"""Keeps a copy of the database's pages in the bucket of the coordinator's own node, as `page_backup` does on a disk.

An object cannot be appended to, so new pages make a new segment. The segments of one generation have all pages, and the
database records how far it has written. Other segments are restored, and deleted once the generation has caught up.

Format: docs/protocol/database-recovery.md.
"""

from __future__ import annotations

import asyncio
import io
import re
import secrets
from collections.abc import Callable
from contextlib import closing
from dataclasses import asdict, dataclass, fields, replace
from functools import cache
from itertools import islice
from typing import TYPE_CHECKING, TypeVar

from collective.catalog import Catalog, holdings
from collective.catalog.feeds.writer import FeedWriter
from collective.core.backoff import Backoff
from collective.core.disk_threads import DiskThreads
from collective.core.errors import CollectiveError, Unreachable
from collective.core.sizes import KIB, MIB
from collective.transfer.feeds.page_backup import MAGIC, PAGES_AT_ONCE, as_integer, next_records, pages_in

if TYPE_CHECKING:
    from collective.chunks.object_client import ObjectClient

SEGMENT_BYTES = 3 * MIB  # and one batch of pages more: below a chunk's size, which every store takes
REQUEST_BYTES = 64 * KIB  # what a segment weighs beyond its size, so that many small ones are compacted too
SLACK_BYTES = 16 * MIB  # by which a generation may outgrow twice its first weight
DELETIONS_AT_ONCE = 256  # new pages wait for them
_SEGMENT = re.compile("pages/([0-9a-f]{14})-([0-9]{8})-([0-9a-f]{8})")
_META = "bucket_pages_"
_Answer = TypeVar("_Answer")


@dataclass(frozen=True)
class _Generation:
    id: int = 0
    count: int = 0  # of its segments
    checksum: int = 0  # the sum of their random suffixes: tells them from those of another copy of the database
    row: int = 0  # of the last page …
    name: int = 0  # … and its name, since SQLite gives the rowids of deleted pages again
    weight_bytes: int = 0
    limit_bytes: int = 0  # of the weight; 0 until it has caught up


@dataclass
class BucketPages:
    """The bucket that `connect` gives is used only while it `is_ours`. That lags behind a take-over, so
    `may_delete` asks the store: two machines would delete each other's segments."""

    catalog: Catalog
    connect: Callable[[], ObjectClient]
    is_ours: Callable[[], bool]
    may_delete: Callable[[ObjectClient], bool]
    is_restored: bool = False  # the database has what the bucket had at the start
    failure: CollectiveError | None = None

    def __post_init__(self) -> None:
        self._client = cache(self.connect)
        self._generation = _Generation()
        self._current: set[str] = set()  # paths
        self._obsolete: set[str] = set()
        self._checkpoints: list[tuple[int, int]] = []  # row and name of some uploaded pages, the newest first
        self._pause = Backoff(1.0, 60.0)
        self._deletion_pause = Backoff(8.0, 3600.0)

    async def tick(self, now: float) -> None:
        """Restore and upload what is missing; `now` in monotonic seconds. May be cancelled at any point."""
        if now < self._pause.until or not self.is_ours():
            return
        try:
            unread = [] if self.is_restored else await self._restore()
            await self._upload()
            if unread:
                raise unread.pop()
        except CollectiveError as error:
            self.catalog.observer.error("pages.backup_failed", reason=error.message)
            self._pause.begin(now)
            self.failure = error.bare()
            return
        self._pause.reset()
        self.failure = None
        if self._obsolete and self._deletion_pause.is_over(now):
            try:
                await self._delete_obsolete()
            except Unreachable as error:
                self.catalog.observer.warning("pages.not_deleted", reason=error.message)
                self._deletion_pause.begin(now)

    async def _delete_obsolete(self) -> None:
        if not await self._ask(lambda client, _: self.may_delete(client), ""):
            raise Unreachable("the bucket's last marker is not known as this machine's")
        for path in [*islice(self._obsolete, DELETIONS_AT_ONCE)]:
            await self._ask(lambda client, path: client.delete(path), path)
            self._obsolete.remove(path)
        self._deletion_pause.reset()

    async def _ask(self, request: Callable[[ObjectClient, str], _Answer], path: str) -> _Answer:
        with closing(DiskThreads(1)) as thread:  # a store that hangs must not keep the process from exiting
            return await asyncio.wrap_future(thread.submit(lambda: request(self._client(), path)))

    async def _restore(self) -> list[Unreachable]:
        """Returns the errors of segments that the store did not give: they hold up neither others nor new pages."""
        meta = self.catalog.reader.database.meta
        recorded = _Generation(*(meta(_META + field.name) or 0 for field in fields(_Generation)))
        sizes = await self._ask(lambda client, path: client.sizes(path), "pages")
        found = [match for path in sizes if (match := _SEGMENT.fullmatch(path))]
        own = {
            one[0]: int(one[3], 16) for one in found if int(one[1], 16) == recorded.id and int(one[2]) < recorded.count
        }
        if sum(own.values()) != recorded.checksum:
            recorded, own = _Generation(), {}
        unread = []
        for path in sorted({one[0] for one in found} - own.keys() - self._obsolete):
            try:
                content = await self._ask(lambda client, path: client.get(path), path)
                if len(content) != sizes[path]:
                    raise self._client().failure("gives wrong bytes", "an answer is not as long as its object")
            except Unreachable as error:
                unread.append(Unreachable(f"{path}: {error.message}", error.hint).local())
                continue
            pages = iter(await asyncio.to_thread(list, pages_in(io.BytesIO(content))))
            while some := dict(islice(pages, PAGES_AT_ONCE)):
                await self.catalog.change(holdings.put_pages, some)
            self._obsolete.add(path)
        self._obsolete -= own.keys()
        self._generation, self._current, self.is_restored = recorded, set(own), not unread
        return unread

    async def _upload(self) -> None:
        """Returns when the generation has all pages that the database had before."""
        while True:
            state = self._rewound(self._generation)
            checkpoints = self._pages_up_to(state.row)
            records, row, name = await asyncio.to_thread(self._records_after, state.row)
            # a store that does not delete would only grow by a compaction
            is_too_heavy = 0 < state.limit_bytes < state.weight_bytes and not self._obsolete
            if not state.id or not self._has_page(state.row, state.name) or is_too_heavy:
                self._obsolete |= self._current
                self._generation, self._current = _Generation(secrets.randbits(56)), set()
                continue
            self._checkpoints, written = checkpoints, set[str]()
            if records:
                path, state = await self._put(replace(state, row=row, name=as_integer(name)), records)
                written.add(path)
            if (is_done := len(records) < SEGMENT_BYTES) and not state.limit_bytes:
                state = replace(state, limit_bytes=2 * state.weight_bytes + SLACK_BYTES)
            if state != self._generation:
                await self.catalog.change(_record, state)
                self._generation = state
                self._current |= written
                self._obsolete -= written
            if is_done:
                return

    def _has_page(self, row: int, name: int) -> bool:
        """While a page is there, SQLite gives no rowid up to its own again."""
        found = self.catalog.reader.database.value("SELECT name FROM pages WHERE rowid = ?", row)
        return as_integer(found or b"") == name

    def _rewound(self, state: _Generation) -> _Generation:
        """At the newest checkpoint that is left, if the last uploaded page was deleted."""
        for row, name in [(state.row, state.name), *self._checkpoints]:
            if self._has_page(row, name):
                return replace(state, row=row, name=name)
        return state

    def _pages_up_to(self, row: int) -> list[tuple[int, int]]:
        """At doubling distances, so that no more rows are uploaded again than were deleted."""
        query = "SELECT rowid, name FROM pages WHERE rowid <= ? ORDER BY rowid DESC LIMIT 1"
        found = (self.catalog.reader.database.row(query, row + 1 - 2**bit) for bit in range(row.bit_length()))
        return [(one[0], as_integer(one[1])) for one in found if one]

    def _records_after(self, row: int) -> tuple[bytes, int, bytes]:
        """As `next_records`, for a segment."""
        records, name = bytearray(), b""
        while len(records) < SEGMENT_BYTES and (found := next_records(self.catalog, row)):
            more, row, name = found
            records += more
        return bytes(records), row, name

    async def _put(self, state: _Generation, records: bytes) -> tuple[str, _Generation]:
        """The segment counts as obsolete until it is recorded."""
        suffix = secrets.randbits(32)  # an attempt that arrives late must not replace its successor
        self._obsolete.add(path := f"pages/{state.id:014x}-{state.count:08}-{suffix:08x}")
        await self._ask(lambda client, path: client.put(path, MAGIC + state.id.to_bytes(7) + records), path)
        weight_bytes = state.weight_bytes + len(records) + REQUEST_BYTES
        return path, replace(state, count=state.count + 1, checksum=state.checksum + suffix, weight_bytes=weight_bytes)


def _record(writer: FeedWriter, state: _Generation) -> None:
    with writer.database.change():
        for name, value in asdict(state).items():
            writer.database.set_meta(_META + name, value)
