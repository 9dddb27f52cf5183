"""Reads a journal whose process is gone: the longest prefix of whole records, less what is settled.

Segments are read in order. The first record that is not whole ends the prefix. Behind the sync mark that is a torn end:
what follows was never acknowledged as durable, and is cut off silently. Before the mark it is damage, and the segments
are kept for the user. Damaged data of a write costs only its file. Other damage ends the prefix too, since the later
records may depend on the one that is lost. Bad sectors read as zeros (`bad_sectors`).
"""

import errno
import os
import shutil
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from collective.core.errors import Corrupt, Unreachable
from collective.core.file_lookup import exists
from collective.core.observe import Observer
from collective.core.sizes import MIB
from collective.core.whole_files import sync_folder
from collective.mount.journal.bad_sectors import has_originals, replace_unreadable, settle_originals
from collective.mount.journal.records import (
    HEADER_BYTES,
    BaseRecord,
    Kind,
    OperationRecord,
    Record,
    TruncateRecord,
    WriteRecord,
    checksum,
    decode,
    has_damaged_head,
    unpack_header,
    unpack_seqs,
)
from collective.mount.journal.segments import (
    SEGMENT_HEAD_BYTES,
    SYNC_FAILED,
    SYNC_MARK,
    JournalOffset,
    Segment,
    disk_failure,
    list_segments,
    read_sync_mark,
    write_sync_mark,
)

DAMAGE_PREFIX = "damaged-"
MOST_SKIPPED, MOST_SKIPPED_BYTES = 16, 2 * MIB  # damaged records: `has_damaged_head` takes some seconds for each MiB


@dataclass(frozen=True)
class Damage:
    """Of what was synced. `folder` keeps the segments as they were found. `inos`: the files with a damaged write, whose
    records are still among the live ones and must not be sent. `is_cut`: all records from some point on are lost."""

    folder: Path
    inos: frozenset[int]
    is_cut: bool


@dataclass
class Recovery:
    """`records`: the live ones, in order. `segment_of`: by seq. `segments`: open, and cut to the valid prefix."""

    records: list[Record] = field(default_factory=list)
    segment_of: dict[int, int] = field(default_factory=dict)
    segments: list[Segment] = field(default_factory=list)
    next_seq: int = 1
    next_segment: int = 1
    damage: Damage | None = None


class _Scan:
    """What the segments read so far hold. Settled records are not kept: millions may follow one that is stuck."""

    def __init__(self, first_segment: int, synced: JournalOffset) -> None:
        self._first_segment = first_segment
        self._synced = synced
        self.live: dict[int, Record] = {}
        self.segment_of: dict[int, int] = {}
        self.blobs: list[tuple[WriteRecord, Segment, int]] = []  # with where the record starts
        self.damaged: list[WriteRecord] = []  # writes before the sync mark; some may be settled
        self._known: set[int | bytes] = set()  # the inos and store ids that a write may name
        self.last_seq = 0
        self._rewrites: dict[int, OperationRecord] = {}  # by position; they count once a settlement follows

    def read(self, segment: Segment) -> None:
        """Raises: Corrupt; the segment's `end` is then where the bad record starts."""
        segment.end = SEGMENT_HEAD_BYTES
        try:
            while True:
                try:
                    self._read(segment)
                    break
                except Corrupt:
                    if not self._skip_damaged_write(segment):
                        raise
            if self._rewrites:
                raise Corrupt("operations are rewritten in part")
        except Corrupt:
            segment.end = min(self._rewrites, default=segment.end)
            raise

    def _skip_damaged_write(self, segment: Segment) -> bool:
        """Go past the bad record at the segment's `end` if it is a synced write of a known file; whether it is."""
        header, begin = unpack_header(segment.read(segment.end, HEADER_BYTES)), segment.end + HEADER_BYTES
        is_write = header.kind in (Kind.WRITE, Kind.FIRST_WRITE) and header.size_bytes <= MOST_SKIPPED_BYTES
        if not is_write or (segment.number, begin + header.size_bytes) > self._synced:
            return False
        raw = segment.read(segment.end, HEADER_BYTES + header.size_bytes)
        record = decode(header, raw[HEADER_BYTES:], segment.number, begin)
        assert isinstance(record, WriteRecord)
        # the time follows the ino: where it is zero, the zeros of a bad sector may begin inside the ino
        is_known = (record.store_id or record.ino) in self._known and record.time_ns != 0
        if not is_known or len(self.damaged) >= MOST_SKIPPED or has_damaged_head(header, raw):
            return False
        self.damaged.append(record)
        self._add(record, segment, segment.end)
        self.last_seq, segment.end = max(self.last_seq, header.seq), segment.end + len(raw)
        return True

    def _read(self, segment: Segment) -> None:
        for header, payload, begin in segment.scan():
            try:
                if header.kind == Kind.SETTLED:
                    for one in self._rewrites.values():
                        self.live[one.seq], self.segment_of[one.seq] = one, segment.number
                    self._rewrites.clear()
                    for seq in unpack_seqs(payload):
                        self.live.pop(seq, None)
                        self.segment_of.pop(seq, None)
                elif (record := decode(header, payload, segment.number, begin)) is not None:
                    self._add(record, segment, begin - HEADER_BYTES)
            except Corrupt:
                segment.end = begin - HEADER_BYTES
                raise
            self.last_seq = max(self.last_seq, header.seq)

    def _add(self, record: Record, segment: Segment, begin: int) -> None:
        if isinstance(record, OperationRecord):
            self._known.add(record.store_id)
        elif isinstance(record, BaseRecord | WriteRecord):
            self._known.add(record.ino)
        if isinstance(record, WriteRecord):
            if record.segment < self._first_segment:
                return  # its data is deleted, so it was settled, even if the settlement was never written
            if record.blob_checksum:
                self.blobs.append((record, segment, begin))
        if isinstance(record, OperationRecord) and self.live.get(record.seq, record) != record:
            self._rewrites[begin] = record
        elif not (isinstance(record, WriteRecord | TruncateRecord) and record.unowned):
            self.live[record.seq] = record
            self.segment_of[record.seq] = segment.number


def recover(folder: Path, observer: Observer) -> Recovery:
    """Read a folder's segments and cut what does not count. Raises: Full, Unreachable."""
    try:
        found = _recover(folder, observer)
    except Unreachable as failure:
        if not isinstance(failure.__cause__, OSError) or failure.__cause__.errno != errno.EIO:
            raise
        try:
            for path, count in replace_unreadable(folder).items():
                observer.error("journal.bad_sectors", segment=str(path), pages=count)
        except OSError as error:
            refusal = disk_failure(error, f"the mount's journal at {folder} cannot be read")
            refusal.hint += f"; to go on without its unsent changes, move that folder out of {folder.parent}"
            raise refusal from error
        found = _recover(folder, observer)
    settle_originals(folder, found.damage.folder if found.damage else None)
    return found


def _recover(folder: Path, observer: Observer) -> Recovery:
    segments: list[Segment] = []
    try:
        return _read_and_cut(folder, segments, observer)
    except BaseException:
        for segment in segments:
            segment.close()
        raise


def _read_and_cut(folder: Path, segments: list[Segment], observer: Observer) -> Recovery:
    """`segments` gets those that are open."""
    try:
        paths, has_sync_failed = list_segments(folder), exists(folder / SYNC_FAILED)
        if not paths:
            (folder / SYNC_MARK).unlink(missing_ok=True)  # the numbers begin anew
            return Recovery()
        has_lost_pages = has_originals(folder)
    except OSError as error:
        raise disk_failure(error, f"the journal at {folder} cannot be listed") from error
    synced, reason = read_sync_mark(folder), ""
    scan = _Scan(paths[0][0], synced)
    try:
        for number, path in paths:
            segments.append(Segment.open(number, path))
            scan.read(segments[-1])
    except Corrupt as error:
        reason = error.message
    if has_torn_blob := _end_at_torn_blob(segments, scan, synced):
        reason = "data is torn"
    end = (segments[-1].number, segments[-1].end) if segments else (paths[0][0], 0)
    damage = None
    inos = frozenset(one.ino for one in scan.damaged if has_torn_blob or scan.live.get(one.seq) == one)
    # after a bad sector no cut passes for a torn end: the mark may be old, or unreadable too
    is_cut = end < synced or (has_lost_pages and bool(reason))
    if inos or is_cut:
        damage = _keep_damaged(paths, inos, end, synced, is_cut=is_cut)
        observer.error("journal.damaged", kept=str(damage.folder), files=len(inos), is_cut=damage.is_cut)
    if reason and segments:
        observer.warning("journal.cut", segment=str(segments[-1].path), position=end[1], reason=reason)
        segments[-1].cut()
    _set_aside(paths[len(segments) :], reason, observer)
    if has_torn_blob:
        scan = _Scan(paths[0][0], synced)  # what was settled behind the cut counts again
        for segment in segments:
            scan.read(segment)
    if has_sync_failed:
        for segment in segments:
            segment.write_anew()
    records = [scan.live[seq] for seq in sorted(scan.live)]
    return Recovery(records, scan.segment_of, segments, scan.last_seq + 1, paths[-1][0] + 1, damage)


class JournalSnapshot:
    """The live records of a journal, read-only, also while a process has it. Segments are only appended to, and those
    that it deletes stay readable until `stack` closes them.

    Raises: Corrupt, Unreachable; also if that process is just appending a record or deleting a segment.
    """

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._segments = {
            number: stack.enter_context(closing(Segment.open(number, path, os.O_RDONLY)))
            for number, path in list_segments(folder)
        }
        scan = _Scan(min(self._segments, default=0), read_sync_mark(folder))
        for segment in self._segments.values():
            scan.read(segment)
        self._live, self._damaged = scan.live, scan.damaged
        self.records = [scan.live[seq] for seq in sorted(scan.live)]

    async def read_many(self, parts: Sequence[tuple[int, int, memoryview]]) -> None:
        """As `Journal.read_many`, but it blocks. Raises: Corrupt, Unreachable."""
        for seq, skip, view in parts:
            write = self._live[seq]
            assert isinstance(write, WriteRecord)
            data = self._segments[write.segment].read(write.position, write.size_bytes)
            if write in self._damaged or (write.blob_checksum and checksum(data) != write.blob_checksum):
                raise Corrupt("its content in the mount's journal is damaged")
            view[:] = data[skip : skip + len(view)]


def verify_segments(segments: Mapping[int, tuple[Segment, int]]) -> None:
    """Verify the records and blobs of segments in use, each up to its given end. Raises: Corrupt, Unreachable."""
    for number, (segment, end) in segments.items():
        read = replace(segment, end=SEGMENT_HEAD_BYTES)
        for header, payload, begin in read.scan():
            record = decode(header, payload, number, begin) if header.kind == Kind.WRITE_AT else None
            if isinstance(record, WriteRecord) and record.segment in segments:
                source, _ = segments[record.segment]
                if not source.blob_is_intact(record.position, record.size_bytes, record.blob_checksum):
                    raise Corrupt("data is torn")
            if read.end >= end:
                break
        if read.end < end:
            raise Corrupt("records are missing")


def _end_at_torn_blob(segments: list[Segment], scan: _Scan, synced: JournalOffset) -> bool:
    """Check the data of blobs. End `segments` before the first record behind the sync mark whose blob fails; whether
    there is one. Those that fail before the mark are added to `scan.damaged`."""
    by_number = {segment.number: segment for segment in segments}
    for record, segment, begin in scan.blobs:
        source = by_number.get(record.segment)
        if source is not None and source.blob_is_intact(record.position, record.size_bytes, record.blob_checksum):
            continue
        if (segment.number, begin) < synced:
            scan.damaged.append(record)
            continue
        segment.end = begin
        while segments[-1] is not segment:
            segments.pop().close()
        return True
    return False


def _keep_damaged(
    paths: Sequence[tuple[int, Path]], inos: frozenset[int], end: JournalOffset, synced: JournalOffset, *, is_cut: bool
) -> Damage:
    """Link the segments into a new folder, and copy the one that may be cut at `end`. A recovery that is repeated uses
    the same folder. Raises: Full, Unreachable."""
    folder = paths[0][1].parent
    try:
        kept = folder / (DAMAGE_PREFIX + checksum(repr((paths[0][1].stat().st_mtime_ns, inos)).encode()).hex())
        kept.mkdir(exist_ok=True)
        for number, path in paths:
            target = kept / path.name
            if number != end[0] or not is_cut:
                with suppress(OSError):  # not every file system has links
                    os.link(path, target)
                if exists(target):
                    continue
            target.unlink(missing_ok=True)
            with open(shutil.copy(path, target), "rb") as copied:
                os.fsync(copied.fileno())
        sync_folder(kept)
        sync_folder(folder)
        write_sync_mark(folder, min(end, synced))
    except OSError as error:
        raise disk_failure(error, f"the journal at {folder} is damaged, and cannot be copied") from error
    return Damage(kept, inos, is_cut)


def _set_aside(paths: Sequence[tuple[int, Path]], reason: str, observer: Observer) -> None:
    for _, path in paths:
        if not path.stat().st_size:  # its process died while it created it
            path.unlink()
            continue
        path.rename(path.with_suffix(".damaged"))
        observer.error("journal.set_aside", segment=str(path), reason=reason)
