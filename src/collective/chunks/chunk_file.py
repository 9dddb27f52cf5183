"""One chunk's file: its format, descriptors kept open, and reads through and past the page cache.

The file holds the encrypted bytes, then a trailer of one version byte and the hash list.

    from the page cache     when all of a run lies there
    through the page cache  short runs, and where the file system knows no other way
    past the page cache     long runs: films are read once, and the copy through the cache is a tenth of serving them

Large chunks are written past the page cache too, which saves a seventh of the processor time of storing them.
A direct read begins and ends at edges of blocks, so it needs `read_buffer_bytes` its bytes, from the edge of a page on.
"""

import contextlib
import errno
import fcntl
import os
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Self

from collective.chunks.cached_open import open_cached
from collective.chunks.encryption import HASH_BYTES, hash_segments, verify_hashes
from collective.core.errors import Corrupt
from collective.core.layout import ENCRYPTED_SEGMENT_BYTES
from collective.core.sizes import KIB, MIB
from collective.core.system_calls import read_if_cached

TRAILER_VERSION = b"\x01"
SLEEP_SECONDS = 0.00005  # it takes about as much again until the kernel wakes the thread
SLEEPS = 5  # for one read
CHECK_SEGMENTS = 16  # read at once when a whole chunk is checked: 1 MiB
MOST_IN_VAIN = 3  # reads in a row; then …
READS_WITHOUT = 64  # … so many reads do not sleep


class BrokenFileError(Exception):
    """A chunk's file is not what was put there."""


@contextlib.contextmanager
def unless_read_only(*other_errors: int) -> Iterator[None]:
    """A read-only disk keeps its files. A chunk that is deleted or set aside there counts as absent until the next
    opening, so that the disk can be emptied and holds up no deletion on others."""
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.EROFS, *other_errors):
            raise


def chunk_path(directory: Path, id_: bytes, size_bytes: int) -> str:
    """Where a disk keeps a chunk of this encrypted size. Making a `Path` costs more than opening the file."""
    return f"{directory}/chunks/{id_[0]:02x}/{id_.hex()}-{size_bytes}"


def read_exactly(descriptor: int, out: memoryview, offset: int) -> None:
    """Fill `out` from a place in the file. Raises: BrokenFileError (short, or a bad sector), OSError."""
    done, has_failed = 0, False
    while done < len(out):
        try:
            got = os.preadv(descriptor, [out[done:]], offset + done)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            if has_failed:
                raise BrokenFileError(f"the disk cannot read it at byte {offset + done}") from error
            has_failed = True  # once proves nothing: a USB disk may have been reset
            continue
        if got == 0:
            raise BrokenFileError(f"the file ends at byte {offset + done}")
        done += got


def read_trailer(descriptor: int, id_: bytes, size: int) -> bytes:
    """The verified hash list behind the encrypted bytes. Raises: BrokenFileError, OSError."""
    trailer = memoryview(bytearray(trailer_bytes(size)))
    read_exactly(descriptor, trailer, size)
    return verified_hashes(trailer, id_, size)


def trailer_bytes(size: int) -> int:
    """How long the trailer behind so many encrypted bytes is."""
    return 1 + HASH_BYTES * -(-size // ENCRYPTED_SEGMENT_BYTES)


def trailer_of(hashes: bytes) -> bytes:
    """What stands behind the encrypted bytes."""
    return TRAILER_VERSION + hashes


def verified_hashes(trailer: memoryview, id_: bytes, size: int) -> bytes:
    """The hash list in a trailer. Raises: BrokenFileError (it is not this chunk's)."""
    hashes = bytes(trailer[1:])
    try:
        verify_hashes(id_, hashes, size)
    except Corrupt as error:
        raise BrokenFileError(error.message) from error
    if trailer[:1] != TRAILER_VERSION:
        raise BrokenFileError(f"a trailer of version {trailer[0]}")
    return hashes


def check_segments(encrypted: memoryview, hashes: bytes, start: int) -> None:
    """Compare whole segments with the hash list; they begin at the byte `start`. Raises: BrokenFileError."""
    first = start // ENCRYPTED_SEGMENT_BYTES * HASH_BYTES
    found = hash_segments(encrypted)
    if found != hashes[first : first + len(found)]:
        raise BrokenFileError(f"a segment between bytes {start} and {start + len(encrypted)} does not match its hash")


def write_chunk(descriptor: int, encrypted: memoryview, hashes: bytes, *, direct: bool = False) -> None:
    """Write encrypted bytes and their trailer to a new file; `direct`: a large chunk past the page cache, as far as
    that is possible. Raises: OSError."""
    done = _write_direct(descriptor, encrypted) if direct and len(encrypted) >= DIRECT_BYTES else 0
    buffers = [encrypted[done:], memoryview(trailer_of(hashes))]
    while buffers:
        written = os.writev(descriptor, buffers)
        while buffers and written >= len(buffers[0]):
            written -= len(buffers.pop(0))
        if written:
            buffers[0] = buffers[0][written:]


def _write_direct(descriptor: int, encrypted: memoryview) -> int:
    """How many bytes were written: whole blocks; none where the file system cannot, or the memory is not aligned."""
    try:
        fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_DIRECT)
        return os.write(descriptor, encrypted[: len(encrypted) // BLOCK_BYTES * BLOCK_BYTES])
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return 0
    finally:
        fcntl.fcntl(descriptor, fcntl.F_SETFL, 0)


DIRECT_BYTES = MIB  # runs so long are read and written past the page cache
BLOCK_BYTES = 4 * KIB  # what direct reads are aligned to: the largest block of a disk


def read_buffer_bytes(size_bytes: int) -> int:
    """The memory that a read of so many bytes wants, wherever in the file it begins."""
    return size_bytes if size_bytes < DIRECT_BYTES else -(-size_bytes // BLOCK_BYTES) * BLOCK_BYTES + BLOCK_BYTES


class OpenFile:
    """A chunk's file, reference-counted: whoever opens or `share`s it closes it once. Thread-safe."""

    _counting = threading.Lock()  # never held while the disk is waited for: an event loop takes it

    def __init__(self, path: str, size_bytes: int, descriptor: int | None = None) -> None:
        """`descriptor`: of the file, where it is open already. Raises: OSError."""
        self._path = path
        self.size_bytes = size_bytes  # encrypted, without the trailer
        self._lock = threading.Lock()
        self._direct: int | None = None
        self._is_direct = True  # until the file system says no
        self._is_cached = True  # until a long read shows otherwise
        self.descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC) if descriptor is None else descriptor
        _keep_access_time(self.descriptor)
        self._opened: os.stat_result | None = None  # read when the file is used again, which most never are
        self.hashes = b""  # the verified list, once it was asked for
        self.dropped = False  # by the cache of descriptors
        self._users = 1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def is_in_place(self) -> bool:
        """Whether its path still leads to this file: another program may have deleted, moved or replaced it. Blocks on
        a network file system; on a local one the kernel keeps the names of an open file in memory."""
        try:
            self._opened = self._opened or os.fstat(self.descriptor)
            return os.path.samestat(os.stat(self._path), self._opened)
        except OSError:
            return False

    def share(self) -> Self:
        with self._counting:
            self._users += 1
        return self

    def close(self) -> None:
        with self._counting:
            self._users -= 1
            if self._users:
                return
        os.close(self.descriptor)
        if self._direct is not None:
            os.close(self._direct)

    def hash_list(self, id_: bytes) -> bytes:
        """The verified hash list, read from the file once. Raises: BrokenFileError, OSError."""
        self.hashes = self.hashes or read_trailer(self.descriptor, id_, self.size_bytes)
        return self.hashes

    def cached_hash_list(self, id_: bytes) -> bytes:
        """As `hash_list`, empty when the disk has to be waited for."""
        if not self.hashes:
            trailer = memoryview(bytearray(trailer_bytes(self.size_bytes)))
            if self.is_there(trailer, self.size_bytes):
                self.hashes = verified_hashes(trailer, id_, self.size_bytes)
        return self.hashes

    def prefetch_hash_list(self) -> None:
        """Have the disk read the list at the same time as the segments that are read next."""
        if not self.hashes:
            os.posix_fadvise(self.descriptor, self.size_bytes, 0, os.POSIX_FADV_WILLNEED)

    def prefetch_beginning(self, size_bytes: int) -> None:
        """Have the disk read the first bytes and the hash list; with one request, where that is the whole file."""
        is_whole = size_bytes >= self.size_bytes
        os.posix_fadvise(self.descriptor, 0, 0 if is_whole else size_bytes, os.POSIX_FADV_WILLNEED)
        if not is_whole:
            self.prefetch_hash_list()

    def read_cached(self, memory: memoryview, offset: int, size_bytes: int) -> memoryview | None:
        """The bytes in `memory`, if all of them lie in the page cache; never waits for the disk."""
        is_long = size_bytes >= DIRECT_BYTES
        if is_long and not self._is_cached:
            return None
        out = memory[:size_bytes]
        # a block first: what is asked for in vain, the kernel begins to fetch into its cache
        if (not is_long or self.is_there(out[:BLOCK_BYTES], offset)) and self.is_there(out, offset):
            return out
        self._is_cached = not is_long
        return None

    def is_there(self, out: memoryview, offset: int) -> bool:
        """Fill `out` if all of it lies in the page cache."""
        return not out or read_if_cached(self.descriptor, out, offset)

    def read(self, memory: memoryview, offset: int, size_bytes: int) -> memoryview:
        """The bytes in `memory`, from the disk. Raises: BrokenFileError, OSError."""
        if size_bytes >= DIRECT_BYTES and self._is_direct and len(memory) >= read_buffer_bytes(size_bytes):
            found = self._read_direct(memory, offset, size_bytes)
            if found is not None:
                return found
        read_exactly(self.descriptor, memory[:size_bytes], offset)
        return memory[:size_bytes]

    def check(self, id_: bytes) -> None:
        """Read all of it from the disk, not from its cache, and check every segment. The file is opened anew: this
        descriptor may lead to one that was deleted or replaced. Raises: BrokenFileError, OSError."""
        size = self.size_bytes
        buffer = memoryview(bytearray(min(size, CHECK_SEGMENTS * ENCRYPTED_SEGMENT_BYTES)))
        with OpenFile(self._path, size) as file:
            file.uncache()
            hashes = file.hash_list(id_)
            for start in range(0, size, len(buffer)):
                part = buffer[: size - start]
                read_exactly(file.descriptor, part, start)
                check_segments(part, hashes, start)
            file.uncache()

    def uncache(self) -> None:
        """Let the kernel forget its pages."""
        os.posix_fadvise(self.descriptor, 0, 0, os.POSIX_FADV_DONTNEED)

    def _read_direct(self, memory: memoryview, offset: int, size_bytes: int) -> memoryview | None:
        """None where the file system cannot, fails, or gave too little. Raises: OSError."""
        before = offset % BLOCK_BYTES
        wanted = -(-(before + size_bytes) // BLOCK_BYTES) * BLOCK_BYTES
        try:
            got = os.preadv(self._direct_descriptor(), [memory[:wanted]], offset - before)
        except OSError as error:
            if error.errno == errno.EIO:
                return None
            if error.errno != errno.EINVAL:
                raise
            self._is_direct = False
            return None
        return memory[before : before + size_bytes] if got >= before + size_bytes else None

    def _direct_descriptor(self) -> int:
        with self._lock:
            if self._direct is None:
                self._direct = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC | os.O_DIRECT)
                _keep_access_time(self._direct, os.O_DIRECT)
            return self._direct


def _keep_access_time(descriptor: int, other_flags: int = 0) -> None:
    """Else even a cached read waits for the journal."""
    with contextlib.suppress(OSError):  # only the file's owner may
        fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_NOATIME | other_flags)


class BriefWait:
    """Sleeps very briefly, in the thread that asks, until the disk has read some pages. An SSD takes a tenth or two
    of a millisecond, and handing the read to another thread costs three times the processor time. After several sleeps
    in vain, as on a slow disk, there are none for a while."""

    def __init__(self) -> None:
        self._in_vain = 0  # in a row
        self._left_out = 0  # so many more reads do not sleep

    def until(self, is_there: Callable[[], bool]) -> bool:
        """Whether the pages are in memory, at once or after a brief sleep. `is_there` makes the kernel read them."""
        if is_there():
            return True
        if self._left_out:
            self._left_out -= 1
            return False
        for _ in range(SLEEPS):
            time.sleep(SLEEP_SECONDS)
            if is_there():
                self._in_vain = 0
                return True
        self._in_vain += 1
        if self._in_vain >= MOST_IN_VAIN:
            self._left_out = READS_WITHOUT
        return False


class Descriptors:
    """Chunk id -> open file, at most `limit` besides those in use. Thread-safe."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._lock = threading.Lock()
        self._files: OrderedDict[bytes, OpenFile] = OrderedDict()
        self._forgotten = 0  # calls of `forget`

    def __len__(self) -> int:
        return len(self._files)

    def reading(self, id_: bytes, size_bytes: int, path: str) -> OpenFile:
        """The open file of a chunk, which the caller closes. Raises: OSError."""
        if file := self._existing(id_):
            return file
        forgotten = self._forgotten
        file = OpenFile(path, size_bytes)  # without the lock, which an event loop takes too
        with self._lock:
            if id_ not in self._files and forgotten == self._forgotten:
                return self._keep(id_, file)
            file.close()  # it may be a file that was replaced
            return self._share(id_) or self._keep(id_, OpenFile(path, size_bytes))

    def open_at_once(self, id_: bytes, size_bytes: int, path: str) -> OpenFile | None:
        """As `reading`; None if the disk is needed to open it."""
        if file := self._existing(id_):
            return file
        with self._lock:
            if file := self._share(id_):  # a thread has just opened it
                return file
            descriptor = open_cached(path)
            return None if descriptor is None else self._keep(id_, OpenFile(path, size_bytes, descriptor))

    def forget(self, id_: bytes) -> None:
        """The file at this chunk's path is not the one it was."""
        with self._lock:
            self._forgotten += 1
            self._drop(id_)

    def close(self) -> None:
        with self._lock:
            for id_ in list(self._files):
                self._drop(id_)

    def _existing(self, id_: bytes) -> OpenFile | None:
        """An open file that is still in its place. Another would pass a check for which other homes give up their
        copies."""
        with self._lock:
            file = self._share(id_)
        if file is None or file.is_in_place():
            return file
        file.close()
        self.forget(id_)
        return None

    def _share(self, id_: bytes) -> OpenFile | None:
        if (file := self._files.get(id_)) is None:
            return None
        self._files.move_to_end(id_)
        return file.share()

    def _keep(self, id_: bytes, file: OpenFile) -> OpenFile:
        self._files[id_] = file.share()
        if len(self._files) > self._limit:
            self._drop(next(iter(self._files)))
        return file

    def _drop(self, id_: bytes) -> None:
        if file := self._files.pop(id_, None):
            file.dropped = True
            file.close()
