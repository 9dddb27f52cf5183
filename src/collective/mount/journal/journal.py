"""The mount's journal (write-ahead log): every change is one record here before it is shown or acknowledged.

Theory: a record is in the page cache when its append returns, so it survives a crash of any process; after `sync` it
survives a power failure. Small records are appended at once, by the event loop. Data of 256 KiB and more gets its space
at once, is filled in by a thread, and counts when the small record that names it follows. So the order of records is
the order in which changes were acknowledged, and a crash leaves a prefix of it.

    appended -> settled (the coordinator's database shows the change) -> its segment is deleted, once all in it is
                                                                         settled and a sync has made that durable

After a crash `recovered` has what was appended and not settled, in order. Settlements, and records that only a later
one needs, are *held* (buffered) and written with the next record, so that one write serves many. If a settlement is
lost in a crash, its changes are sent again, without effect. Segments are deleted oldest first; compaction copies the
few live records that prevent this to the newest segment (`live_records`).
"""

import asyncio
from collections import Counter
from collections.abc import Buffer, Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from collective.core.errors import CollectiveError, Full, Unreachable
from collective.core.full_seconds import IdleBackoff
from collective.core.observe import Observer
from collective.core.sizes import KIB
from collective.mount.journal import records
from collective.mount.journal.live_records import LiveRecord, LiveRecords, read_live_records
from collective.mount.journal.records import BaseRecord, FillRecord, FlushRecord, Kind, Record, WriteRecord
from collective.mount.journal.recovery import Recovery
from collective.mount.journal.segments import SYNC_MARK, Segment
from collective.mount.journal.space import JournalSettings, JournalSpace
from collective.mount.journal.sync import SegmentSync
from collective.wire import feed_pb2

THREAD_BYTES = 256 * KIB  # writing less holds the event loop under 0.1 ms
SPACE_POLL_SECONDS = 1.0
STILL_FULL_SECONDS = 5.0  # after a wait for space has failed
THREADS = 4
MOST_RECORDS = 500_000  # however small a write is, it takes 420 bytes of memory, and twice that in recovery
HELD_RECORDS = 512
HELD_PAYLOAD_BYTES = 64 * KIB


class Journal:
    """One journal, of one process at a time. Everything but the filling of blobs and syncs runs in the event loop."""

    def __init__(
        self, folder: Path, settings: JournalSettings, found: Recovery, boot_id: bytes, observer: Observer
    ) -> None:
        """Use `JournalFolder.open`. Raises: Unreachable."""
        self.folder = folder
        self._settings = settings
        self._observer = observer
        self._segments: dict[int, Segment] = {segment.number: segment for segment in found.segments}
        self._live = LiveRecords(self._segments)
        self._next_seq = found.next_seq + 1  # after the boot record
        self.space = JournalSpace(folder, settings, sum(segment.end for segment in found.segments))
        self.pauses = IdleBackoff()
        """Between the ticks of write-back; the next record ends a pause."""
        self._compacting = False
        # Written before the next record, in this order.
        self._held: list[Buffer] = []
        self._held_rewrites: list[Buffer] = []  # must directly precede the settlement; joined, or they may pass IOV_MAX
        self._held_settled: list[int] = []  # seqs
        self._executor = ThreadPoolExecutor(THREADS, "journal")
        self._unfinished_blobs = 0  # large data that threads write, or whose record is still to come
        self._sync = SegmentSync(folder, self._in_thread, observer)
        self._freed = asyncio.Event()
        self._still_full_until = 0.0  # by the clock of the event loop
        self.on_pressure: Callable[[], None] = lambda: None
        """Called when a writer waits for space."""
        self.write_errors = Counter[str]()
        """How many writes have failed, by message; without those that found the disk full."""
        for record in found.records:
            data = (record.segment, record.position, record.size_bytes) if isinstance(record, WriteRecord) else ()
            self._live.put(record.seq, found.segment_of[record.seq], *data)
        self.recovered: tuple[Record, ...] = tuple(found.records)
        """What an earlier process left, in order of seq."""
        self.damage = found.damage
        self._first_segment = found.next_segment
        self._boot_record = records.pack_record(Kind.BOOT, 0, found.next_seq, boot_id)
        try:
            self._prepare()
        except Full as error:
            observer.warning("journal.full", reason=f"{error.message}; files can only be read until there is room")
        self._drop_settled()

    # ------------------------------------------------------------ what happened

    @property
    def size_bytes(self) -> int:
        """Bytes of all segments."""
        return self.space.total_bytes

    @property
    def unsettled_count(self) -> int:
        """The number of live records."""
        return len(self._live)

    @property
    def live_bytes(self) -> int:
        """About what it would take to write all live records again."""
        return self._live.size_bytes

    @property
    def last_seq(self) -> int:
        """Of the newest record."""
        return self._next_seq - 1

    def append_operation(
        self, store_id: bytes, operation: feed_pb2.TreeOperation, *, of_directory: bool = False, in_doubt: bool = False
    ) -> int:
        """A change of the tree; its seq. It is journalled when this returns. `of_directory`: what it makes, moves or
        removes is a directory. Raises: Full, Unreachable (the disk fails); nothing was appended then."""
        if self.space.over_hard_limit:
            raise Full("the mount's journal is full", "see `collective status`: what keeps it from being sent?")
        flags = (records.OF_DIRECTORY if of_directory else 0) | (records.IN_DOUBT if in_doubt else 0)
        return self._append(Kind.OPERATION, flags, store_id, operation.SerializeToString())

    async def append_write(
        self,
        ino: int,
        offset: int,
        data: Buffer,
        time_ns: int,
        *,
        unowned: Callable[[], bool] = lambda: False,
        store_id: bytes = b"",
    ) -> int:
        """Journal a write; returns its seq. Waits for space first. `unowned` is called when the record is made: whether
        the file has no name, so that the record is never recovered. `store_id`: for the first write of an empty file,
        in place of a base record; only below THREAD_BYTES. Raises: Full, Unreachable."""
        view = memoryview(data)
        assert not store_id or len(view) < THREAD_BYTES
        await self.wait_for_space(len(view))
        if len(view) < THREAD_BYTES:
            kind, head = records.pack_write(ino, offset, time_ns, store_id)
            return self._append(kind, records.UNOWNED if unowned() else 0, head, view, data_bytes=len(view))
        return await self._append_blob(WriteRecord(0, ino, offset, len(view), time_ns), unowned, view)

    def append_truncate(self, ino: int, size_bytes: int, time_ns: int, *, unowned: bool = False) -> int:
        """A file's new size; its seq. Raises: Full, Unreachable."""
        flags = records.UNOWNED if unowned else 0
        return self._append(Kind.TRUNCATE, flags, records.pack_truncate(ino, size_bytes, time_ns))

    def append_base(self, record: BaseRecord) -> int:
        """Journal a file's base; returns its seq (the record's own is ignored). Raises: Full, Unreachable."""
        return self._append(Kind.BASE, records.PROVISIONAL if record.provisional else 0, record.encode())

    def hold_base(self, record: BaseRecord) -> int:
        """As `append_base`, but it is written with the next record, which needs it. Raises: Full, Unreachable."""
        return self._hold(Kind.BASE, records.PROVISIONAL if record.provisional else 0, record.encode())

    def hold_flush(self, record: FlushRecord | FillRecord) -> int:
        """Hold the record of a content that is sent after the next `sync`; its seq. Raises: Full, Unreachable."""
        return self._hold(Kind.FILL if isinstance(record, FillRecord) else Kind.FLUSH, 0, record.encode())

    def prepare_hold(self, size_bytes: int = 0) -> None:
        """Make sure that one more record can be held, as `hold_committed` requires. Raises: Full, Unreachable."""
        self._prepare()
        if len(self._held) >= HELD_RECORDS or size_bytes > HELD_PAYLOAD_BYTES:
            self.write_held()

    def hold_committed(self, store_id: bytes, operation: feed_pb2.TreeOperation, *, of_directory: bool) -> int:
        """An operation that its owner has committed; its seq. No later record is written without it. Never fails."""
        flags = records.IN_DOUBT | (records.OF_DIRECTORY if of_directory else 0)
        return self._add_held(Kind.OPERATION, flags, store_id + operation.SerializeToString())

    def rewrite_operation(
        self, seq: int, store_id: bytes, operation: feed_pb2.TreeOperation, *, in_doubt: bool = False
    ) -> None:
        """Replace a file's live operation. It is written with the next record, atomically with all that is rewritten,
        settled or disowned until then."""
        flags, payload = records.IN_DOUBT if in_doubt else 0, store_id + operation.SerializeToString()
        self._live.rewritten[seq] = flags, payload
        self._held_rewrites += records.pack_record(Kind.OPERATION, flags, seq, payload)

    def write_held(self) -> None:
        """When this returns, the journal has everything that was held or settled. Raises: Full, Unreachable."""
        self._sync.check()
        if self._held or self._held_rewrites or self._held_settled:
            self._write()

    def try_write_held(self) -> None:
        """As `write_held`, but a disk error is not raised: the next sync tries again."""
        with suppress(CollectiveError):
            self.write_held()

    def settle(self, seqs: Iterable[int]) -> None:
        """These records no longer count, and are not recovered once the next record is written. Unknown ones are
        ignored."""
        self._held_settled += self._live.drop(seqs)
        self._drop_settled()

    def disown(self, seqs: Iterable[int]) -> None:
        """These records stay readable until they are settled, but are not recovered once the next record is written."""
        self._held_settled += self._live.disown(seqs)

    # ------------------------------------------------------------ reading back

    def read(self, seq: int, skip: int, size_bytes: int) -> bytes:
        """A live write's data from `skip` on. Raises: NotFound (settled), Corrupt, Unreachable."""
        segment, position = self._live.data(seq, skip, size_bytes)
        return segment.read(position, size_bytes)

    async def read_many(self, parts: Sequence[tuple[int, int, memoryview]]) -> None:
        """Fill several (seq, skip, view), in a thread; they may be settled meanwhile. Raises: as `read`."""
        places = [(*self._live.data(seq, skip, len(view)), view) for seq, skip, view in parts]

        def read_all() -> None:
            for segment, position, view in places:
                segment.read_into(position, view)

        await self._in_thread({segment for segment, _, _ in places}, read_all)

    # ------------------------------------------------------------ durability and space

    async def sync(self) -> None:
        """Returns when everything appended before is on the disk; callers that wait at the same time share one sync.

        Raises: Unreachable when the disk failed. The journal then accepts nothing more until `repair`, since what the
        kernel dropped cannot be known (Rebello et al., "Can applications recover from fsync failures?", 2020).
        """
        self.space.write_using_ballast(self.write_held)  # without a sync nothing is sent, and no segment is deleted
        for segment in await self._sync.run(self._segments):
            self.space.deleted(segment.end)
            self.space.allocate_ballast(len(self._live))

    @property
    def failure(self) -> CollectiveError | None:
        """The error of a failed sync; nothing is accepted until `repair` succeeds."""
        return self._sync.failure

    async def repair(self) -> None:
        """After a failed sync: accept records again if the disk works and nothing is lost. Call it periodically.
        Raises: as `sync`."""
        if self._unfinished_blobs:  # a repair would overwrite them; they soon fail, and no new one begins
            return self._sync.check()
        return await self._sync.repair(self._segments)

    @property
    def has_retired_segments(self) -> bool:
        """Whether a sync would free space on the disk."""
        return bool(self._sync.settled)

    def fits(self, size_bytes: int) -> bool:
        """Whether `wait_for_space` returns at once."""
        return (self.space.fits(size_bytes) and self._live.owned_count < MOST_RECORDS) or self._has_space(size_bytes)

    async def wait_for_space(self, size_bytes: int, *, is_mapped: bool = False) -> None:
        """Wait until `size_bytes` more of data fit into the size limit and MOST_RECORDS. With 0, wait until a change of
        names fits, which may exceed both.

        Raises: Full after the deadline. If `is_mapped`, at once while waits keep failing: the kernel goes on with all
        other pages of a mapping, and no signal ends its program meanwhile.
        """
        if self.fits(size_bytes):
            return
        hint = "`collective status` says what holds its changes up, or which disk is full"
        self._observer.warning("journal.full", size_bytes=self.size_bytes, records=len(self._live), hint=hint)
        loop = asyncio.get_running_loop()
        is_hopeless = is_mapped and loop.time() < self._still_full_until
        deadline = loop.time() + (0.0 if is_hopeless else self._settings.deadline_seconds)
        while not self._has_space(size_bytes):
            left = deadline - loop.time()
            if self._active.end >= self.space.segment_bytes:  # as when the limit shrank: only older segments are freed
                self._prepare()
                self._drop_settled()
            if self.has_retired_segments:
                await self.sync()
                continue
            if not self._live:
                raise Full("the disk of the mount's journal is full", "make room on the disk of the home")
            if left <= 0:
                self._still_full_until = loop.time() + STILL_FULL_SECONDS
                raise Full("the mount's journal is full", hint)
            self._freed.clear()
            self.on_pressure()
            if await self.compact():
                continue
            try:
                await asyncio.wait_for(self._freed.wait(), min(left, SPACE_POLL_SECONDS))
            except TimeoutError:
                continue  # other programs may have freed disk space

    def _has_space(self, size_bytes: int) -> bool:
        fits = self.space.measure(size_bytes)
        if not size_bytes:  # a change of names takes little
            return not self.space.over_hard_limit
        return fits and self._live.owned_count < MOST_RECORDS

    async def reclaim_space(self) -> None:
        """After an operation was refused: return when space was freed for it. Raises: Full, Unreachable."""
        if self.space.over_hard_limit:
            await self.wait_for_space(0)
        elif self.has_retired_segments:
            await self.sync()
        else:
            raise Full("the disk of the mount's journal is full", "make room on the disk of the home")

    async def compact(self) -> bool:
        """Free the oldest segment by copying its live records forward, if that is worth it. Call it again while it
        returns True. Raises: Full, Unreachable, Corrupt (the disk); nothing is lost then."""
        if self._compacting or len(self._segments) <= 1 or not self.space.is_worth_compacting(self._live.size_bytes):
            return False
        number, oldest = min(self._segments.items())
        if not (seqs := self._live.seqs_in(number)):
            return False
        places = {segment: segment.end for segment in self._live.segments_of(seqs)}
        self._compacting = True
        oldest.pins += 1  # until the copies are safe
        try:
            for one in await self._in_thread(set(places), lambda: read_live_records(places, seqs)):
                if one.seq in self._live:
                    self._copy_forward(one)
                    await asyncio.sleep(0)  # others have their turn
            await self.sync()
        finally:
            self._compacting = False
            oldest.pins -= 1
        self._drop_settled()
        return number not in self._segments

    def _copy_forward(self, one: LiveRecord) -> None:
        flags, payload = self._live.rewritten.get(one.seq, (one.flags, one.payload))
        if self._live.is_disowned(one.seq):
            if not one.data_bytes:  # only data is read back
                self.settle([one.seq])
                return
            flags |= records.UNOWNED
        self._append(one.kind, flags, payload, data_bytes=one.data_bytes, seq=one.seq)

    async def close(self) -> None:
        """Sync and close. The next process recovers the live records; without any, the segments are deleted."""
        try:
            if self._sync.failure is None:
                await self.sync()
        finally:
            await asyncio.to_thread(self._executor.shutdown)
            self._sync.write_mark()
            if not self._live:
                with suppress(OSError):  # first: without its segments it would claim that they are lost
                    (self.folder / SYNC_MARK).unlink()
            for segment in [*self._sync.settled, *self._segments.values()]:
                if self._live:
                    segment.close()
                else:
                    segment.remove()
            if not self._live:
                self.space.release_ballast()
            self._segments.clear()
            self._sync.settled.clear()

    # ------------------------------------------------------------ parts

    @cached_property
    def _active(self) -> Segment:
        """The segment that takes new records. On a full disk each use tries to create the first one. Raises: Full,
        Unreachable."""
        return self._new_segment(self._first_segment, *self._boot_record)

    def _append(self, kind: Kind, flags: int, *parts: Buffer, data_bytes: int = 0, seq: int = 0) -> int:
        """A live record, whose last `data_bytes` are a write's data; its seq. `seq`: of one that is written again."""
        self._prepare()
        seq = seq or self._next_seq
        self._write(*records.pack_record(kind, flags, seq, *parts))
        self._next_seq = max(self._next_seq, seq + 1)
        active = self._active
        self._live.put(seq, active.number, active.number, active.end - data_bytes, data_bytes)
        return seq

    def _prepare(self) -> None:
        """Make sure that there is a segment to append to. Raises: Full, Unreachable."""
        self._sync.check()
        if self._active.end >= self.space.segment_bytes:
            self.write_held()  # held records are counted in the segment they were held for
            self._active = self._new_segment(self._active.number + 1)

    def _write(self, *parts: Buffer) -> None:
        """Append the parts, after the held records and settlements. Losing those only repeats changes."""
        # a removed file's records are disowned and then settled, and the ballast has space for each once
        seqs = [*dict.fromkeys(self._held_settled)]
        settled = records.pack_settled(seqs or [0]) if seqs or self._held_rewrites else ()  # it commits the rewrites
        segment = self._active
        try:
            self.space.grown(segment.append([*self._held, b"".join(self._held_rewrites), *settled, *parts]))
        except Unreachable as error:
            self.write_errors[error.message] += 1
            raise
        self.pauses.end()
        self._held.clear()
        self._held_rewrites.clear()
        self._held_settled.clear()

    def _hold(self, kind: Kind, flags: int, payload: bytes) -> int:
        self.prepare_hold(len(payload))
        return self._add_held(kind, flags, payload)

    def _add_held(self, kind: Kind, flags: int, payload: bytes) -> int:
        seq = self._next_seq
        self._held += records.pack_record(kind, flags, seq, payload)
        self._next_seq = seq + 1
        self._live.put(seq, self._active.number)
        return seq

    async def _append_blob(self, record: WriteRecord, unowned: Callable[[], bool], view: memoryview) -> int:
        self._prepare()
        self._write(records.pack_blob_header(len(view)))
        segment, position = self._active, self._active.end
        segment.end += len(view)
        self.space.grown(len(view))

        def fill() -> bytes:
            try:
                segment.write_at(position, (view,))
            except Unreachable as error:
                self.write_errors[error.message] += 1
                raise
            return records.checksum(view)

        segment.live += 1  # until the record below counts it
        self._unfinished_blobs += 1
        try:
            blob_checksum = await self._in_thread({segment}, fill)
            segment.writes += 1  # a sync meanwhile may have come too early for it
            record = record._replace(segment=segment.number, position=position, blob_checksum=blob_checksum)
            flags = records.UNOWNED if unowned() else 0  # its last name may have gone meanwhile
            seq = self._append(Kind.WRITE_AT, flags, records.pack_write_at(record))
            self._live.put(seq, self._active.number, segment.number, position, len(view))  # where its data is
            return seq
        finally:
            self._unfinished_blobs -= 1
            segment.live -= 1

    def _drop_settled(self) -> None:
        for number, segment in sorted(self._segments.items())[:-1]:  # the newest stays
            if segment.live or segment.pins:
                break
            self._sync.settled.append(self._segments.pop(number))
            self.space.retire(segment.end)
            self._still_full_until = 0.0
            self._freed.set()

    def _new_segment(self, number: int, *first: Buffer) -> Segment:
        try:
            segment = Segment.create(self.folder, number, *first)
        except Unreachable as error:
            self.write_errors[error.message] += 1
            raise
        self._segments[number] = segment
        self._sync.new_files = True
        self.space.grown(segment.end)
        if len(self._segments) > 1:
            self.space.allocate_ballast(len(self._live))
        return segment

    async def _in_thread[T](self, segments: set[Segment], function: Callable[[], T]) -> T:
        """Run the function in a thread; the segments stay open until it ends, even when the caller gave up."""
        loop, pinned = asyncio.get_running_loop(), set(segments)
        for segment in pinned:
            segment.pins += 1

        def unpin() -> None:
            while pinned:
                pinned.pop().pins -= 1
            self._drop_settled()

        running: Future[T] = self._executor.submit(function)
        running.add_done_callback(lambda _: loop.call_soon_threadsafe(unpin))
        try:
            return await asyncio.wrap_future(running)
        finally:
            if pinned and running.done():  # a thread that was quick is awaited without a turn of the loop
                unpin()
