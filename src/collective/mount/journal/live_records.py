"""Indexes the live (unsettled) records of a journal, and reads them for compaction.

Theory: segments are deleted oldest first, because a settlement refers to records before it. So one content that cannot
be sent for long would keep all later segments. Once the journal is more than half full and little of it is live, the
oldest segment's live records are appended again under their own seqs, the copies are synced, and the segment is
deleted. A reader may find a record more than once: the last copy counts, and the order is that of seqs. A blob's data
is copied into its write record. At most a quarter of the size limit is moved for each quarter that is freed, so the
journal writes each byte twice at most, on average.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from typing import NamedTuple

from collective.core.errors import Corrupt, NotFound
from collective.mount.journal.records import Header, Kind, WriteRecord, decode, pack_write
from collective.mount.journal.segments import Segment

RECORD_BYTES = 256  # what a record takes beside its data, about


class RecordLocation(NamedTuple):
    """The record's segment; the segment, position and size of a write's data."""

    number: int
    data_number: int
    position: int
    size_bytes: int


class LiveRecords:
    """By seq. `segments` are the journal's, by number: their counts of live records are kept here."""

    def __init__(self, segments: Mapping[int, Segment]) -> None:
        self._segments = segments
        self._places: dict[int, RecordLocation] = {}
        self._disowned: set[int] = set()
        self.rewritten: dict[int, tuple[int, bytes]] = {}
        """Flags and payloads that supersede those at a record's location."""
        self.size_bytes = 0
        """About what it would take to write all of them again."""

    def __len__(self) -> int:
        return len(self._places)

    def __contains__(self, seq: int) -> bool:
        return seq in self._places

    @property
    def owned_count(self) -> int:
        """Those that are not disowned."""
        return len(self._places) - len(self._disowned)

    def put(self, seq: int, number: int, data_number: int = 0, position: int = 0, size_bytes: int = 0) -> None:
        """Index a new or copied record: it is in segment `number`, its data in `data_number` (0: the same)."""
        if seq in self._places:
            self.drop((seq,))
        self._places[seq] = RecordLocation(number, data_number or number, position, size_bytes)
        self.size_bytes += size_bytes + RECORD_BYTES
        self._segments[number].live += 1
        if data_number not in (0, number):
            self._segments[data_number].live += 1

    def drop(self, seqs: Iterable[int]) -> list[int]:
        """Remove records from the index. Returns those that were live."""
        gone = []
        for seq in seqs:
            if (place := self._places.pop(seq, None)) is not None:
                gone.append(seq)
                self.rewritten.pop(seq, None)
                self.size_bytes -= place.size_bytes + RECORD_BYTES
                self._segments[place.number].live -= 1
                if place.data_number != place.number:
                    self._segments[place.data_number].live -= 1
        self._disowned.difference_update(gone)
        return gone

    def disown(self, seqs: Iterable[int]) -> list[int]:
        """These are never to be recovered. Returns those that are live."""
        live = [seq for seq in seqs if seq in self._places]
        self._disowned.update(live)
        return live

    def data(self, seq: int, skip: int, size_bytes: int) -> tuple[Segment, int]:
        """The segment and position of a write's data from `skip` on. Raises: NotFound."""
        place = self._places.get(seq)
        if place is None or skip + size_bytes > place.size_bytes:
            raise NotFound("that data is not in the journal any more")
        return self._segments[place.data_number], place.position + skip

    def seqs_in(self, number: int) -> Set[int]:
        """The live records that lie in a segment, or whose data does."""
        return {seq for seq, place in self._places.items() if number in (place.number, place.data_number)}

    def is_disowned(self, seq: int) -> bool:
        """Whether it was disowned since it was last `put`."""
        return seq in self._disowned

    def segments_of(self, seqs: Iterable[int]) -> set[Segment]:
        """The segments of these records and of their data."""
        return {
            self._segments[number]
            for seq in seqs
            for number in (self._places[seq].number, self._places[seq].data_number)
        }


@dataclass(frozen=True, slots=True)
class LiveRecord:
    """A record to be written again; `data_bytes` of its payload's end are a write's data."""

    kind: Kind
    flags: int
    seq: int
    payload: bytes
    data_bytes: int = 0


def read_live_records(places: Mapping[Segment, int], seqs: Collection[int]) -> Sequence[LiveRecord]:
    """The records of these seqs, in order. `places` maps the segments of the records and their data to their ends.
    Raises: Corrupt, Unreachable."""
    segments = {segment.number: segment for segment in places}
    last = {  # the last copy counts: the blob of an earlier one may be deleted
        header.seq: (segment, header, begin)
        for segment, end in sorted(places.items(), key=lambda place: place[0].number)
        for header, begin in segment.walk(end)
        if header.seq in seqs
    }
    return [_read_record(*last[seq], segments) for seq in sorted(last)]


def _read_record(segment: Segment, header: Header, begin: int, segments: Mapping[int, Segment]) -> LiveRecord:
    payload = segment.read(begin, header.size_bytes)
    record = decode(header, payload, segment.number, begin)
    if not isinstance(record, WriteRecord):
        return LiveRecord(Kind(header.kind), header.flags, header.seq, payload)
    source = segments.get(record.segment)
    if source is None:
        raise Corrupt(f"the data of record {header.seq} is not where it should be")
    data = source.read(record.position, record.size_bytes)
    kind, head = pack_write(record.ino, record.offset, record.time_ns, record.store_id)
    return LiveRecord(kind, header.flags, header.seq, head + data, record.size_bytes)
