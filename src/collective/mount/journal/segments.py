"""The files of a journal: records one behind the other, read back up to the first that is not whole.

    segment = 8 bytes "CJOURNAL", u32 form (2), u32 number of the segment, records

A segment is appended to by one process and never again once it is full or its process is gone. Its bytes are in the
page cache when an append returns, so they survive the death of the process; a sync makes them survive the machine's.
"""

import os
import struct
from collections.abc import Buffer, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from collective.core.disk_errors import disk_error
from collective.core.errors import CollectiveError, Corrupt, Full, Unreachable
from collective.core.file_lookup import list_folder
from collective.core.file_owners import give_to_owner, open_or_create
from collective.mount.journal.records import HEADER_BYTES, Header, Kind, checksum, unpack_header, verify

MAGIC = b"CJOURNAL"
FORM = 2
READ_FORMS = (1, 2)  # the first had no fills and no first writes
_SEGMENT_HEAD = struct.Struct(">8sII")
SEGMENT_HEAD_BYTES = _SEGMENT_HEAD.size
SUFFIX = ".segment"
SYNC_FAILED = "sync-failed"  # a file beside the segments
SYNC_MARK = "synced"  # likewise
_SYNC_MARK = struct.Struct(">IQ")
COPY_BYTES = 1 << 20

JournalOffset = tuple[int, int]
"""A segment's number, and an offset in it."""


def disk_failure(error: OSError, what: str) -> CollectiveError:
    """Map a disk's error to Full or Unreachable."""
    failure = disk_error(error, what)
    return failure if isinstance(failure, Full) else Unreachable(failure.message, failure.hint)  # it is tried again


def list_segments(folder: Path) -> list[tuple[int, Path]]:
    """(number, path), in order. Raises: OSError."""
    return sorted((int(path.stem), path) for path in list_folder(folder, "*" + SUFFIX) if path.stem.isdigit())


def write_sync_mark(folder: Path, synced: JournalOffset) -> None:
    """Record up to where the journal is durable. The mark itself is not synced: an older one only claims less.
    Raises: OSError."""
    raw = _SYNC_MARK.pack(*synced)
    descriptor = open_or_create(folder / SYNC_MARK, os.O_WRONLY)
    try:
        os.write(descriptor, raw + checksum(raw))
    finally:
        os.close(descriptor)


def read_sync_mark(folder: Path) -> JournalOffset:
    """(0, 0) if there is no valid one."""
    with suppress(OSError):
        mark = (folder / SYNC_MARK).read_bytes()
        if checksum(raw := mark[: _SYNC_MARK.size]) == mark[_SYNC_MARK.size :]:
            return _SYNC_MARK.unpack(raw)
    return 0, 0


@dataclass(eq=False)
class Segment:
    """`end` is where the next record goes, `live` counts records that still need it, `pins` users that read or fill it
    just now. `writes` counts appends and filled blobs, `synced_writes` those known to be on the disk."""

    number: int
    path: Path
    descriptor: int
    end: int = SEGMENT_HEAD_BYTES
    writes: int = 1  # its head, or what another process left
    synced_writes: int = 0
    live: int = 0
    pins: int = 0

    @classmethod
    def create(cls, folder: Path, number: int, *first: Buffer) -> Segment:
        """A new one, with the parts of its `first` record. Raises: Full, Unreachable."""
        path = folder / f"{number:08}{SUFFIX}"
        try:
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            give_to_owner(descriptor, path.parent)
        except OSError as error:
            raise disk_failure(error, "the mount's journal cannot grow") from error
        segment = cls(number, path, descriptor, 0)
        try:
            segment.append([_SEGMENT_HEAD.pack(MAGIC, FORM, number), *first])
        except CollectiveError:
            segment.remove()
            raise
        return segment

    @classmethod
    def open(cls, number: int, path: Path, access: int = os.O_RDWR) -> Segment:
        """One that another process left. Raises: Corrupt, Unreachable."""
        try:
            descriptor = os.open(path, access | os.O_CLOEXEC)
        except OSError as error:
            raise disk_failure(error, f"{path} cannot be read") from error
        segment = cls(number, path, descriptor)
        try:
            if segment.read(0, SEGMENT_HEAD_BYTES) not in (
                _SEGMENT_HEAD.pack(MAGIC, one, number) for one in READ_FORMS
            ):
                raise Corrupt(f"{path} is no segment of a journal that this version reads")
        except CollectiveError:
            segment.close()
            raise
        return segment

    def append(self, parts: Sequence[Buffer]) -> int:
        """Write the parts at the end, whole or not at all; how many bytes they have. Raises: Full, Unreachable."""
        begin = self.end
        try:
            self.end += self.write_at(begin, parts)
        except CollectiveError:
            with suppress(OSError):  # recovery would stop at the part that was written, and set later segments aside
                os.ftruncate(self.descriptor, begin)
            raise
        self.writes += 1
        return self.end - begin

    def write_at(self, position: int, parts: Sequence[Buffer]) -> int:
        """Write the parts; returns their size. Raises: Full, Unreachable."""
        total = sum(map(len, parts))  # type: ignore[arg-type]
        try:
            done = os.pwritev(self.descriptor, parts, position)
            if done != total:  # a short write hints at a full disk: writing the rest raises that, or succeeds
                rest = memoryview(b"".join(parts))
                while done < total:
                    done += os.pwrite(self.descriptor, rest[done:], position + done)
        except OSError as error:
            raise disk_failure(error, "the mount's journal cannot be written") from error
        return total

    def read_into(self, position: int, view: memoryview) -> None:
        """Fill the view. Raises: Corrupt when the segment ends before, Unreachable."""
        done = 0
        while done < len(view):
            try:
                count = os.preadv(self.descriptor, [view[done:]], position + done)
            except OSError as error:
                raise disk_failure(error, "the mount's journal cannot be read") from error
            if not count:
                raise Corrupt(f"{self.path} ends where data should be")
            done += count

    def read(self, position: int, size_bytes: int) -> bytes:
        """As `read_into`, into fresh bytes."""
        try:
            data = os.pread(self.descriptor, size_bytes, position)
        except OSError as error:
            raise disk_failure(error, "the mount's journal cannot be read") from error
        if len(data) == size_bytes:
            return data
        buffer = bytearray(size_bytes)
        self.read_into(position, memoryview(buffer))
        return bytes(buffer)

    def scan(self) -> Iterator[tuple[Header, bytes, int]]:
        """(header, payload, where the payload begins) of each whole record, in order; of a blob without its data.

        `end` moves along. Raises: Corrupt at the first that is not whole; what came before it counts.
        """
        size = os.fstat(self.descriptor).st_size
        while self.end < size:
            raw = self.read(self.end, min(HEADER_BYTES, size - self.end))
            header = unpack_header(raw)
            begin = self.end + HEADER_BYTES
            if header.kind == Kind.BLOB:
                verify(header, raw, b"")
                payload = b""
            else:
                if begin + header.size_bytes > size:
                    raise Corrupt("a record is cut off")
                payload = self.read(begin, header.size_bytes)
                verify(header, raw, payload)
            self.end = begin + header.size_bytes
            yield header, payload, begin

    def walk(self, end: int) -> Iterator[tuple[Header, int]]:
        """(header, where the payload begins) of each record up to `end`, unverified: this process has seen them all.
        Raises: Corrupt, Unreachable."""
        position = SEGMENT_HEAD_BYTES
        while position < end:
            header = unpack_header(self.read(position, HEADER_BYTES))
            yield header, position + HEADER_BYTES
            position += HEADER_BYTES + header.size_bytes

    def blob_is_intact(self, position: int, size_bytes: int, expected: bytes) -> bool:
        """Whether a blob's data is what its write record says."""
        try:
            return checksum(self.read(position, size_bytes)) == expected
        except Corrupt:
            return False

    def write_anew(self) -> None:
        """Write all bytes again, so that the next sync covers pages that the kernel marked clean after a failed one.
        Raises: Full, Unreachable."""
        end = min(self.end, os.fstat(self.descriptor).st_size)  # large data at the end may not be there yet
        for position in range(0, end, COPY_BYTES):
            self.write_at(position, [self.read(position, min(COPY_BYTES, end - position))])

    def cut(self) -> None:
        """Truncate the file at `end`, durably. Raises: Unreachable."""
        try:
            os.ftruncate(self.descriptor, self.end)
            os.fsync(self.descriptor)
        except OSError as error:
            raise disk_failure(error, f"{self.path} cannot be cut") from error

    def remove(self) -> None:
        """Close and delete. Never raises: the next process finds all records of a leftover file settled."""
        self.close()
        with suppress(OSError):
            self.path.unlink()

    def close(self) -> None:
        os.close(self.descriptor)
