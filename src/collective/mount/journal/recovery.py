"""Reads a journal whose process is gone: the longest prefix of whole records, less what is settled.

Segments are read in order. The first record that is not whole ends the prefix: what follows it was never acknowledged
as durable (after a crash of the machine) or is an unfinished write (after the death of the process). The rest is cut
off; segments behind a cut are set aside, not deleted. Blobs are checked only when the machine may have been restarted
since: the page cache loses no part of a write.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from pathlib import Path

from collective.core.errors import Corrupt
from collective.core.file_lookup import exists
from collective.core.observe import Observer
from collective.mount.journal.records import (
    HEADER_BYTES,
    Kind,
    OperationRecord,
    Record,
    TruncateRecord,
    WriteRecord,
    checksum,
    decode,
    unpack_seqs,
)
from collective.mount.journal.segments import SEGMENT_HEAD_BYTES, SYNC_FAILED, Segment, disk_failure, list_segments


@dataclass
class Recovery:
    """`records`: the live ones, in order. `segment_of`: by seq. `segments`: open, and cut to the valid prefix."""

    records: list[Record] = field(default_factory=list)
    segment_of: dict[int, int] = field(default_factory=dict)
    segments: list[Segment] = field(default_factory=list)
    next_seq: int = 1
    next_segment: int = 1


class _Scan:
    """What the segments read so far hold. Settled records are not kept: millions may follow one that is stuck."""

    def __init__(self, first_segment: int) -> None:
        self._first_segment = first_segment
        self.live: dict[int, Record] = {}
        self.segment_of: dict[int, int] = {}
        self.blobs: list[tuple[WriteRecord, Segment, int]] = []  # with where the record starts
        self.boots: set[bytes] = set()
        self.last_seq = 0
        self._rewrites: dict[int, OperationRecord] = {}  # by position; they count once a settlement follows

    def read(self, segment: Segment) -> None:
        """Raises: Corrupt; the segment's `end` is then where the bad record starts."""
        try:
            self._read(segment)
            if self._rewrites:
                raise Corrupt("operations are rewritten in part")
        except Corrupt:
            segment.end = min(self._rewrites, default=segment.end)
            raise

    def _read(self, segment: Segment) -> None:
        segment.end = SEGMENT_HEAD_BYTES
        for header, payload, begin in segment.scan():
            try:
                if header.kind == Kind.BOOT:
                    self.boots.add(payload)
                elif header.kind == Kind.SETTLED:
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


def recover(folder: Path, boot_id: bytes, observer: Observer) -> Recovery:
    """Read a folder's segments and cut what does not count. Raises: Full, Unreachable."""
    try:
        paths, has_sync_failed = list_segments(folder), exists(folder / SYNC_FAILED)
    except OSError as error:
        raise disk_failure(error, f"the journal at {folder} cannot be listed") from error
    if not paths:
        return Recovery()
    segments: list[Segment] = []
    scan = _Scan(paths[0][0])
    for index, (number, path) in enumerate(paths):
        try:
            segment = Segment.open(number, path)
        except Corrupt as error:
            _set_aside(paths[index:], error.message, observer)
            break
        segments.append(segment)
        try:
            scan.read(segment)
        except Corrupt as error:
            observer.warning("journal.cut", segment=str(path), position=segment.end, reason=error.message)
            segment.cut()
            _set_aside(paths[index + 1 :], "it follows a record that is not whole", observer)
            break
    # also without any boot record: it is deleted with its segment
    if scan.boots != {boot_id} and _cut_at_torn_blob(segments, scan, observer):
        scan = _Scan(paths[0][0])  # what was settled behind the cut counts again
        for segment in segments:
            scan.read(segment)
    if has_sync_failed:
        for segment in segments:
            segment.write_anew()
    records = [scan.live[seq] for seq in sorted(scan.live)]
    return Recovery(records, scan.segment_of, segments, scan.last_seq + 1, number + 1)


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
        scan = _Scan(min(self._segments, default=0))
        for segment in self._segments.values():
            scan.read(segment)
        self._live = scan.live
        self.records = [scan.live[seq] for seq in sorted(scan.live)]

    async def read_many(self, parts: Sequence[tuple[int, int, memoryview]]) -> None:
        """As `Journal.read_many`, but it blocks. Raises: Corrupt, Unreachable."""
        for seq, skip, view in parts:
            write = self._live[seq]
            assert isinstance(write, WriteRecord)
            data = self._segments[write.segment].read(write.position, write.size_bytes)
            if write.blob_checksum and checksum(data) != write.blob_checksum:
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


def _cut_at_torn_blob(segments: list[Segment], scan: _Scan, observer: Observer) -> bool:
    """Cut the journal before the first record whose blob fails its checksum; whether there is one."""
    by_number = {segment.number: segment for segment in segments}
    for record, segment, begin in scan.blobs:
        source = by_number.get(record.segment)
        if source is not None and source.blob_is_intact(record.position, record.size_bytes, record.blob_checksum):
            continue
        observer.warning("journal.cut", segment=str(segment.path), position=begin, reason="data is torn")
        segment.end = begin
        segment.cut()
        later = [one for one in segments if one.number > segment.number]
        for one in later:
            one.close()
            segments.remove(one)
        _set_aside([(one.number, one.path) for one in later], "it follows torn data", observer)
        return True
    return False


def _set_aside(paths: Sequence[tuple[int, Path]], reason: str, observer: Observer) -> None:
    for _, path in paths:
        if not path.stat().st_size:  # its process died while it created it
            path.unlink()
            continue
        path.rename(path.with_suffix(".damaged"))
        observer.error("journal.set_aside", segment=str(path), reason=reason)
