"""Keeps a copy of the database's pages on the node's disk or in its bucket. Other homes have the pages only of versions
that they hold, so without it a lost database would leave the chunks of files with one copy unreadable.

Pages are appended to a generation in the order of their rowids, and the database records how far it has written. A
segment that it has not recorded shows that another database has used the store, so all segments are restored. Each
start writes, so that no database uses the store unnoticed.

Source: docs/protocol/database-recovery.md.
"""

import asyncio
import math
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, fields, replace
from itertools import islice

from collective.catalog import Catalog, holdings
from collective.catalog.feeds.writer import FeedWriter
from collective.core.backoff import Backoff
from collective.core.disk_errors import disk_error
from collective.core.errors import CollectiveError, Misconfigured, Unreachable
from collective.core.tasks import finish, finish_in_thread
from collective.transfer.feeds.page_stores import Batches, Generation, PageBucket, PageFile, record_of

PAGES_AT_ONCE = 256  # 4.5 MiB at most
CHECK_SECONDS = 3600.0  # between two looks at a bucket's segments, which others may delete


@dataclass
class PageBackup:
    """`store` is used only while it `is_ours`: its disk is mounted, or the own node has its bucket."""

    catalog: Catalog
    store: PageFile | PageBucket
    is_ours: Callable[[], bool]
    is_restored: bool = False  # the database has what the store had at the start
    failure: CollectiveError | None = None  # why the copy is behind the database

    def __post_init__(self) -> None:
        self._database = self.catalog.reader.database
        keys = (self.store.meta_prefix + field.name for field in fields(Generation))
        self._generation = Generation(*(self._database.meta(key) or 0 for key in keys))
        if self.store.is_local:
            self._generation = replace(self._generation, limit_bytes=1)  # compact at the start, to repair damage
        self._is_recorded = False  # this process has written, and the database has its last write
        self._restored: set[str] = set()  # segments
        self._checked_at = math.inf
        self._pause = Backoff(1.0, 600.0 if self.store.is_local else 60.0)
        self._compaction_pause = Backoff(8.0, 3600.0)

    async def tick(self, now: float) -> None:
        """Restore and append what is missing; `now` in monotonic seconds. Without new pages the disk may sleep."""
        await self._check(now)
        is_due = self.failure or self._is_write_due(self._last_row()) or self._is_compaction_due(now)
        if now < self._pause.until or not is_due:
            return
        try:
            if not (await asyncio.to_thread(self.is_ours) if self.store.is_local else self.is_ours()):
                return
            unread = await self._restore() if self.store.is_local or not self.is_restored else []
            await self._catch_up()
            if unread:
                raise unread.pop()
        except (OSError, CollectiveError) as error:
            self.catalog.observer.error("pages.backup_failed", store=self.store.name, reason=str(error))
            self._pause.begin(now)
            what = f"{self.store.name} cannot be written"
            self.failure = disk_error(error, what) if isinstance(error, OSError) else error.bare()
            return
        self._pause.reset()
        self.failure = None
        if self._is_compaction_due(now):
            await self._compact(now)

    async def _check(self, now: float) -> None:
        """Begin a new generation if the bucket has lost a part of this one."""
        self._checked_at = min(self._checked_at, now)
        if isinstance(self.store, PageBucket) and now >= self._checked_at + CHECK_SECONDS and self.is_ours():
            self._checked_at = now
            with suppress(Unreachable):  # the node reports a store that fails
                if await self.store.is_damaged():
                    self.catalog.observer.warning("pages.damaged", store=self.store.name)
                    self._generation, self._is_recorded = Generation(), False

    async def _restore(self) -> list[CollectiveError]:
        """Returns the errors of segments that the store did not give: they hold up neither others nor new pages."""
        own, others = await self.store.segments(self._generation)
        if not own:
            self._generation, self._is_recorded = Generation(), False
        if self.is_restored and others <= self._restored:
            return []
        unread: list[CollectiveError] = []
        # the own ones too: the other database may rely on pages in them that this one has deleted
        for segment in sorted((own | others) - self._restored) if others else ():
            try:
                await self._restore_segment(segment)
            except Unreachable as error:
                unread.append(Unreachable(f"{segment}: {error.message}", error.hint).local())
            except Misconfigured as error:
                unread.append(error.bare())
        self.is_restored = not unread
        if unread and not own and isinstance(self.store, PageFile):
            if (continued := self.store.continued(self._restored)) is None:
                raise unread.pop()
            self._generation = continued
        return unread

    async def _restore_segment(self, segment: str) -> None:
        count = 0
        with closing(await self.store.read(segment)) as pages:
            while some := await finish_in_thread(lambda: dict(islice(pages, PAGES_AT_ONCE))):
                await self.catalog.change(holdings.put_pages, some)
                count += len(some)
        self._restored.add(segment)
        if count:
            self.catalog.observer.info("pages.restored", store=self.store.name, pages=count)

    def _last_row(self) -> int:
        return self._database.value("SELECT max(rowid) FROM pages") or 0

    def _is_write_due(self, last_row: int) -> bool:
        return not self._is_recorded or self._generation.row < min(last_row, self._last_row())

    async def _catch_up(self, *, anew: bool = False) -> None:
        """Returns when the generation has all pages that the database had before."""
        last_row = self._last_row()
        while anew or self._is_write_due(last_row):
            writing = self._write(Generation() if anew else self._generation, last_row)
            # a stop waits for a disk, so that the write is recorded, but not for an object store
            await (finish(asyncio.ensure_future(writing)) if self.store.is_local else writing)
            anew = False

    async def _write(self, generation: Generation, last_row: int) -> None:
        written = await self.store.append(generation, self._batches_after(generation.row))
        self._generation, self._is_recorded = written, False
        if not written.limit_bytes and written.row >= min(last_row, self._last_row()):
            self._set_limit()
        await self.catalog.change(_record, self.store.meta_prefix, self._generation)
        self._is_recorded = True

    def _set_limit(self) -> None:
        limit_bytes = 2 * self._generation.size_bytes + self.store.slack_bytes
        self._generation = replace(self._generation, limit_bytes=limit_bytes)

    def _batches_after(self, row: int) -> Batches:
        query = "SELECT rowid, name, page FROM pages WHERE rowid > ? ORDER BY rowid"
        for rows in self._database.batches(query, after=(row,), size=PAGES_AT_ONCE):
            yield rows[-1][0], b"".join(record_of(name, page) for _, name, page in rows)

    def _is_compaction_due(self, now: float) -> bool:
        is_too_large = 0 < self._generation.limit_bytes < self._generation.size_bytes
        return (is_too_large or self.store.has_obsolete()) and self._compaction_pause.is_over(now)

    async def _compact(self, now: float) -> None:
        """The store has all pages even if this fails, as on a disk without space for two generations."""
        try:
            if not self.store.has_obsolete():  # a store that does not delete would only grow
                await self._catch_up(anew=True)
            await self.store.delete_obsolete()
            self._compaction_pause.reset()
        except (OSError, CollectiveError) as error:
            self.catalog.observer.warning("pages.not_compacted", store=self.store.name, reason=str(error))
            self._compaction_pause.begin(now)
            if self.store.is_local:  # each attempt wakes the disk, and may fill it
                self._set_limit()


def _record(writer: FeedWriter, prefix: str, generation: Generation) -> None:
    with writer.database.change():
        for name, value in asdict(generation).items():
            writer.database.set_meta(prefix + name, value)
