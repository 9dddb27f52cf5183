"""Makes a journal's segments durable, and deletes those that are no longer needed.

Theory: that a record is settled is itself a record, in a later segment. If a segment's file were deleted and that later
record lost, a mount that recovers the journal would find incomplete groups (a create's content without the create,
changes without their base). So a *settled* segment is only noted here, and deleted when a sync has made everything
durable that was written before.

The kernel reports a failed sync once, and then treats the pages that it dropped as written. So the journal accepts
nothing more until all segments were read, verified and written again: by `repair`, or by the next process (`recovery`),
which finds a marker file beside the segments. The marker need not survive a reboot, since the page cache does not
either.
"""

import asyncio
import contextlib
import os
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import takewhile
from pathlib import Path

from collective.core.errors import CollectiveError
from collective.core.observe import Observer
from collective.mount.journal.recovery import verify_segments
from collective.mount.journal.segments import SYNC_FAILED, JournalOffset, Segment, disk_failure, write_sync_mark

REPAIR_SECONDS = 10.0  # between two attempts: each may write the whole journal
PINNED_SECONDS = 0.001
MARK_SECONDS = 0.1  # between two sync marks: one after each sync made it 50 microseconds slower

InThread = Callable[[set[Segment], Callable[[], None]], Awaitable[None]]
"""Runs a function in a thread; the segments stay open until it is over."""


class SegmentSync:
    """Syncs one journal. `settled` are the segments without live records that still have files, oldest first."""

    def __init__(self, folder: Path, in_thread: InThread, observer: Observer) -> None:
        self._folder = folder
        self._in_thread = in_thread
        self._observer = observer
        self._lock = asyncio.Lock()
        self._under_way = threading.Lock()  # the thread of a cancelled sync keeps running
        self.new_files = True
        self.settled: list[Segment] = []
        self.failure: CollectiveError | None = None
        """The error of a failed sync, until it is repaired."""
        self._repair_at = 0.0
        self._unmarked: JournalOffset | None = None

    def check(self) -> None:
        """Raises: the failure."""
        if self.failure is not None:
            raise self.failure.bare()

    async def run(self, segments: Mapping[int, Segment]) -> Sequence[Segment]:
        """Make everything durable that was appended so far; concurrent callers share one sync. Returns the settled
        segments that were deleted. Those are synced too: a power failure may bring a deleted file back, and a torn one
        would cut off recovery. Raises: Unreachable."""
        settled = self.settled[:]
        until = [(segment, segment.writes) for segment in (*settled, *segments.values())]
        end = max(((segment.number, segment.end) for segment, _ in until), default=(0, 0))
        async with self._lock:
            self.check()
            there = {*self.settled, *segments.values()}  # else another sync made it go
            waiting = [
                (segment, segment.writes)
                for segment, writes in sorted(until, key=lambda one: one[0].number)
                if segment in there and segment.synced_writes < writes
            ]
            if waiting:
                await self._sync(waiting)
                if self._unmarked is None:
                    asyncio.get_running_loop().call_later(MARK_SECONDS, self.write_mark)
                self._unmarked = end
            # In order, since later segments settle the records of earlier ones. A cancelled sync may still pin one.
            gone = list(takewhile(lambda segment: segment in settled and not segment.pins, self.settled))
            for segment in gone:
                self.settled.remove(segment)
                segment.remove()
            if settled and settled[0].pins and not waiting:  # callers retry at once, and the event loop ends a pin
                await asyncio.sleep(PINNED_SECONDS)
            return gone

    def write_mark(self) -> None:
        """Bring the sync mark up to date. That happens by itself soon after a sync."""
        end, self._unmarked = self._unmarked, None
        if end is not None:
            with contextlib.suppress(OSError):
                write_sync_mark(self._folder, end)

    async def repair(self, segments: Mapping[int, Segment]) -> None:
        """After a failed sync: verify, rewrite and sync all segments. Raises: the failure, while the disk fails or if
        records are lost; the next process then recovers what is left."""
        now = asyncio.get_running_loop().time()
        if self.failure is None or now < self._repair_at:
            return self.check()
        self._repair_at = now + REPAIR_SECONDS
        waiting = {segment.number: (segment, segment.end) for segment in (*self.settled, *segments.values())}
        await self._in_thread({segment for segment, _ in waiting.values()}, lambda: self._repair_now(waiting))
        self._observer.warning("journal.repaired")
        return None

    def _repair_now(self, waiting: Mapping[int, tuple[Segment, int]]) -> None:
        with self._under_way, contextlib.suppress(OSError, CollectiveError):
            with open(self._folder / SYNC_FAILED, "wb") as probe:
                probe.write(b"\n")
                probe.flush()
                os.fsync(probe.fileno())
            verify_segments(waiting)
            for segment, _ in waiting.values():
                segment.write_anew()
            _sync_segments([*waiting.values()], self._folder)
            self.failure = None
        self.check()

    async def _sync(self, waiting: Sequence[tuple[Segment, int]]) -> None:
        folder = self._folder if self.new_files else None
        self.new_files = False
        try:
            await self._in_thread({segment for segment, _ in waiting}, lambda: self._sync_now(waiting, folder))
        except BaseException:  # cancelled: it may not have begun
            self.new_files = self.new_files or folder is not None
            raise
        for segment, writes in waiting:
            segment.synced_writes = writes

    def _sync_now(self, waiting: Sequence[tuple[Segment, int]], folder: Path | None) -> None:
        with self._under_way:
            self.check()
            try:
                _sync_segments(waiting, folder)
            except OSError as error:  # recorded in the thread: the caller may have been cancelled
                self.failure = disk_failure(error, "the mount's journal could not be made safe")
                self._observer.error("journal.sync_failed", reason=self.failure.message)
                with contextlib.suppress(OSError):
                    (self._folder / SYNC_FAILED).touch()
                self.check()


def _sync_segments(waiting: Sequence[tuple[Segment, int]], folder: Path | None) -> None:
    """The data of the segments, oldest first, then the names of new ones."""
    for segment, _ in waiting:
        os.fdatasync(segment.descriptor)
    if folder is not None:
        (folder / SYNC_FAILED).unlink(missing_ok=True)  # by an earlier process, whose segments were among these
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
