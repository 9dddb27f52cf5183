"""Chunks that were read from other homes, kept on a disk to be read again: encrypted, as on a node's disk, with holes.

There is no index and nothing is synced: what does not match its hash is absent. So a kill, a power loss, a full disk or
another program costs a fetch and never a wrong byte. Several processes may share a folder, since equal names have equal
bytes.

    new/     read on one day
    kept/    read again on a later day, or put there by `collective warm`
    edges/   the chunks at the beginnings and ends of large files, which media servers read again and again
    pages/   the lists of a version's chunks, with their encrypted keys

A file's mtime is the time of its last use. `cache_space` decides what is evicted.
"""

import os
import struct
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from collective.chunks.chunk_file import (
    BrokenFileError,
    OpenFile,
    read_exactly,
    read_trailer,
    trailer_bytes,
    trailer_of,
)
from collective.chunks.encryption import HASH_BYTES, cipher_of, decrypt_segments
from collective.core.disk_errors import disk_error
from collective.core.errors import Corrupt
from collective.core.file_lookup import exists
from collective.core.layout import ENCRYPTED_SEGMENT_BYTES, SEGMENT_BYTES, encrypted_size

NEW, KEPT, EDGES, PAGES = "new", "kept", "edges", "pages"
CHUNK_AREAS = (KEPT, EDGES, NEW)  # in the order in which they are looked through
DAY_SECONDS = 86_400
USED_AGAIN_SECONDS = 60.0  # a file's mtime is updated at most this often
_TAG_BYTES = 16
_LENGTH = struct.Struct(">I")
MOST_PAGE_BYTES = 1 << 20  # a pair has 35 KB
TAG = "CACHEDIR.TAG"
TAG_TEXT = "Signature: 8a477f597d28d172789f06886806bc55\n# Films and files of other homes. It may be deleted.\n"
"""Backup programs leave such folders out. Source: https://bford.info/cachedir/"""
BLOCK_BYTES = 512  # what `st_blocks` counts


@dataclass(frozen=True, slots=True)
class CachedRun:
    """Segments of one chunk, which has `size_bytes` of plain content. `is_edge`: they lie at a large file's beginning
    or end."""

    chunk_id: bytes
    size_bytes: int
    first: int
    count: int
    is_edge: bool = False

    @property
    def encrypted_bytes(self) -> int:
        """Of these segments."""
        start = self.first * ENCRYPTED_SEGMENT_BYTES
        return min(self.count * ENCRYPTED_SEGMENT_BYTES, encrypted_size(self.size_bytes) - start)


def write_tag(folder: Path) -> None:
    """Mark the folder as a cache, unless it is marked. Raises: OSError."""
    if not exists(folder / TAG):
        (folder / TAG).write_text(TAG_TEXT)


class ReadCache:
    """The files of one cache. All calls block. `now`: seconds since 1970. `keeps`: what is read or written belongs into
    `kept` at once."""

    def __init__(self, folder: Path, now: Callable[[], float], *, keeps: bool = False) -> None:
        self.folder = folder
        self._now = now
        self._keeps = keeps
        self.read_errors = Counter[str]()
        """How many reads the disk has failed, by message."""

    @contextmanager
    def _reading(self) -> Iterator[None]:
        """What cannot be read is absent. A file that is missing or torn is no error of the disk."""
        try:
            yield
        except (BrokenFileError, OSError) as error:
            cause = error.__cause__ or error
            if isinstance(cause, OSError) and not isinstance(cause, FileNotFoundError):
                self.read_errors[disk_error(cause, f"the cache in {self.folder} cannot be read").message] += 1

    # ------------------------------------------------------------ chunks

    def load(self, run: CachedRun, into: memoryview) -> bytes:
        """Read the encrypted segments, as far as they are there, into `into`. The chunk's verified hash list, empty
        when nothing of the chunk is here; the segments are not verified yet (`open_found`)."""
        size = encrypted_size(run.size_bytes)
        for area in CHUNK_AREAS:
            path = self._path(area, run.chunk_id, size)
            with self._reading(), OpenFile(str(path), size) as file:
                hashes = file.hash_list(run.chunk_id)
                read_exactly(file.descriptor, into[: run.encrypted_bytes], run.first * ENCRYPTED_SEGMENT_BYTES)
                if any(into[:_TAG_BYTES]):
                    self._used(file.descriptor, path, area, run)
                return hashes
        return b""

    def is_whole(self, id_: bytes, size_bytes: int) -> bool:
        """Whether a chunk of this plain size is here without holes; it is not read."""
        size = encrypted_size(size_bytes)
        for area in CHUNK_AREAS:
            with suppress(OSError), self._path(area, id_, size).open("rb", buffering=0) as file:
                return file.seek(0, os.SEEK_HOLE) >= size
        return False

    def write(self, run: CachedRun, hashes: bytes, encrypted: memoryview) -> int:
        """Keep encrypted segments; `hashes` is the chunk's verified list. How many bytes more the file takes of the
        disk: all of the chunk where a file system has no holes (exFAT). Raises: OSError."""
        size = encrypted_size(run.size_bytes)
        paths = {area: self._path(area, run.chunk_id, size) for area in CHUNK_AREAS}
        fresh = KEPT if self._keeps else EDGES if run.is_edge else NEW
        path = next((path for path in paths.values() if exists(path)), paths[fresh])
        with self._writing(path) as file:
            before = os.fstat(file)
            if before.st_size != size + trailer_bytes(size):
                os.ftruncate(file, size + trailer_bytes(size))
            try:
                read_trailer(file, run.chunk_id, size)
            except BrokenFileError:
                _write_all(file, trailer_of(hashes), size)
            _write_all(file, encrypted, run.first * ENCRYPTED_SEGMENT_BYTES)
            return (os.fstat(file).st_blocks - before.st_blocks) * BLOCK_BYTES

    @contextmanager
    def _writing(self, path: Path) -> Iterator[int]:
        """The descriptor of a file that is made if need be, and counts as used afterwards."""
        if not exists(path.parent):
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            yield file
            with suppress(PermissionError):  # exFAT that was mounted for another user; the write has set a time
                os.utime(file, (self._now(), self._now()))
        finally:
            os.close(file)

    def _used(self, file: int, path: Path, area: str, run: CachedRun) -> None:
        """Record a read, and promote the chunk to `kept` if this is a repeated use."""
        now, before = self._now(), os.fstat(file).st_mtime
        is_later = int(before // DAY_SECONDS) < int(now // DAY_SECONDS)
        if now - before > USED_AGAIN_SECONDS:
            with suppress(OSError):  # the disk was mounted read-only
                os.utime(file, (now, now))
        # scans read only a film's edges: a read of the rest of an edge chunk means playback
        is_kept = self._keeps or (not run.is_edge if area == EDGES else is_later)
        if is_kept and area != KEPT:
            kept = self._path(KEPT, run.chunk_id, encrypted_size(run.size_bytes))
            with suppress(OSError):
                kept.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                path.rename(kept)

    def _path(self, area: str, id_: bytes, size_bytes: int) -> Path:
        return self.folder.joinpath(area, f"{id_[0]:02x}", f"{id_.hex()}-{size_bytes}")

    # ------------------------------------------------------------ pages

    def load_pages(self, name: bytes) -> tuple[bytes, bytes] | None:
        """The public page and the encrypted one beside it, whose `name` this is; the caller verifies both."""
        path = self._page_path(name)
        with self._reading():
            with path.open("rb") as file:
                whole = file.read(MOST_PAGE_BYTES)
            if len(whole) < _LENGTH.size:
                return None
            (length,) = _LENGTH.unpack_from(whole)
            if self._now() - path.stat().st_mtime > USED_AGAIN_SECONDS:
                with suppress(OSError):
                    os.utime(path, (self._now(), self._now()))
            return whole[_LENGTH.size : _LENGTH.size + length], whole[_LENGTH.size + length :]
        return None

    def has_pages(self, name: bytes) -> bool:
        return os.path.exists(self._page_path(name))

    def write_pages(self, name: bytes, public: bytes, encrypted: bytes) -> int:
        """How many bytes were written. Raises: OSError."""
        with self._writing(self._page_path(name)) as file:
            whole = _LENGTH.pack(len(public)) + public + encrypted
            _write_all(file, whole, 0)
            os.ftruncate(file, len(whole))
            return len(whole)

    def page_names(self, most: int) -> set[bytes]:
        """The names of cached pages, at most `most`."""
        names: set[bytes] = set()
        for folder in range(256):
            with suppress(OSError), os.scandir(self.folder / PAGES / f"{folder:02x}") as entries:
                for entry in entries:
                    with suppress(ValueError):
                        names.add(bytes.fromhex(entry.name))
                    if len(names) >= most:
                        return names
        return names

    def _page_path(self, name: bytes) -> Path:
        return self.folder.joinpath(PAGES, f"{name[0]:02x}", name.hex())


def open_found(run: CachedRun, key: bytes, hashes: bytes, encrypted: memoryview, out: memoryview) -> int:
    """Verify and decrypt into `out` what `ReadCache.load` found. The segments that are in `out` now, as a bit mask."""
    cipher, found = cipher_of(key), 0
    for index in range(run.count):
        part = encrypted[
            index * ENCRYPTED_SEGMENT_BYTES : min((index + 1) * ENCRYPTED_SEGMENT_BYTES, run.encrypted_bytes)
        ]
        if not any(part[:_TAG_BYTES]):
            continue  # a hole; an encrypted segment begins so once in 2^128
        number = run.first + index
        with suppress(Corrupt):
            decrypt_segments(
                cipher,
                part,
                hashes[number * HASH_BYTES : (number + 1) * HASH_BYTES],
                first_segment=number,
                chunk_size_bytes=run.size_bytes,
                out=out[index * SEGMENT_BYTES : (index + 1) * SEGMENT_BYTES],
            )
            found |= 1 << index
    return found


def _write_all(file: int, data: bytes | memoryview, offset: int) -> None:
    rest = memoryview(data)
    while rest:
        written = os.pwrite(file, rest, offset)
        rest, offset = rest[written:], offset + written
