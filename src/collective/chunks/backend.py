"""What a store keeps its chunks on: a disk's folder (`Disk`) or a bucket of an object store (`Bucket`)."""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import NamedTuple, Protocol

from collective.chunks.chunk_file import OpenFile
from collective.chunks.heads import FeedHeads
from collective.core.errors import CollectiveError, Misconfigured, Unreachable
from collective.wire import lane_pb2

FOLDERS = 256  # by the first byte of a chunk's id
GONE = "it is gone"  # quarantine reason: nothing is left of the chunk
FILE_GONE = "the file is gone"
UNREADABLE = "its file cannot be read"  # quarantine reason: the chunk may still be intact
NOT_WRITTEN, NOT_DELETED = "cannot be written to", "does not delete"  # said of an object store, before the cause
NOT_READ, PARTLY_READ = "cannot be read", "cannot be read in part"  # the second: other objects can be read
STORE_FULL_HINT = "raise the limit at the object store, or remove files and run `collective trash empty`"

OnFound = Callable[[bytes, int], None]  # takes a chunk's id and encrypted size
OnLost = Callable[[bytes, str], None]  # takes a chunk's id, and why it is gone or broken


class ObjectStoreError(Unreachable):
    """`what` failed, such as NOT_READ; `cause` is the store's answer."""

    what = cause = ""


def store_fault(error: CollectiveError | None) -> lane_pb2.StoreFault.ValueType:
    """How much of an object store the error concerns."""
    what = error.what if isinstance(error, ObjectStoreError) else ""
    if what in (NOT_WRITTEN, NOT_DELETED):
        return lane_pb2.ONLY_CHANGES
    return lane_pb2.SOME_READS if what == PARTLY_READ else lane_pb2.STORE_FAULT_UNSPECIFIED


class NewChunk(NamedTuple):
    """A verified chunk. `settle` is called once when its write ends: with None if it is durable, else the error."""

    id: bytes
    encrypted: memoryview
    hashes: bytes
    settle: Callable[[CollectiveError | None], None]


class ReadOnlyDisk(Misconfigured):
    """The disk takes nothing; what it has can be read."""


class IntactSegment(NamedTuple):
    """A verified segment of a broken chunk, with the chunk's hash list and encrypted size."""

    encrypted: memoryview
    hashes: bytes
    chunk_size_bytes: int


class StoredChunk(Protocol):
    """A chunk while it is read, as `OpenFile` documents it. A BrokenFileError sets the chunk aside."""

    size_bytes: int
    dropped: bool

    def hash_list(self, id_: bytes) -> bytes: ...

    def read(self, memory: memoryview, offset: int, size_bytes: int) -> memoryview: ...

    def prefetch_hash_list(self) -> None: ...

    def check(self, id_: bytes) -> None: ...

    def uncache(self) -> None: ...


class Backend(Protocol):
    """Blocking and thread-safe. Errors are OSError or already of a kind of ours."""

    directory: Path  # of this machine, with the feed heads in it
    marker: str  # unique id of this disk, or of this node's claim on the bucket
    heads: FeedHeads
    is_local: bool  # whether a write waits for no server, so that several threads would not speed small ones up
    is_scrubbed: bool  # whether its chunks are verified periodically in the background

    @property
    def file_system(self) -> bytes:
        """The same for all stores that share their free space. Raises: OSError."""

    @property
    def space_hint(self) -> str:
        """Why the backend can be full while its file system shows free space; empty if it cannot."""

    def load(self, folder: int) -> Iterable[tuple[bytes, int]]:
        """(id, encrypted size) of every chunk whose id begins with this byte."""

    def free_bytes(self) -> int:
        """Free space, regardless of the pledge. Raises: Misconfigured, ReadOnlyDisk, Unreachable (it accepts no writes
        now)."""

    def write(self, chunks: Iterable[NewChunk]) -> None:
        """Store chunks; their bytes are not used after the return, and every outcome goes to `settle`."""

    def reading(self, id_: bytes, size_bytes: int) -> AbstractContextManager[StoredChunk]:
        """The chunk, for as long as the block lasts. Raises: FileNotFoundError (it is gone for good)."""

    def open_at_once(self, id_: bytes, size_bytes: int) -> OpenFile | None:
        """The chunk's file, which the caller closes; None unless it opens without a wait for a disk or server."""

    def fault_of(self, id_: bytes, size_bytes: int, *, for_drain: bool) -> str:
        """Why a chunk cannot be relied on, else "". A scrubbed backend does not read it. With `for_drain`, a recently
        written object is checked by its size only, and a symbolic link is a fault. Raises: Unreachable."""

    def set_aside(self, id_: bytes, size_bytes: int, reason: str) -> None:
        """Move a broken chunk to the quarantine, unless it is missing or UNREADABLE, or the disk is read-only."""

    def salvage(self, id_: bytes, segment: int) -> IntactSegment | None:
        """A segment of a chunk that was set aside; None if it is not intact, or cannot be read."""

    def set_aside_ids(self) -> set[bytes]:
        """The ids of all chunks that were ever set aside, also those that were gone."""

    def unreadable_count(self) -> int:
        """Chunks that were set aside as UNREADABLE, and that `look` may take back."""

    def set_aside_count(self) -> int:
        """Broken chunks that are still kept."""

    def take_out(self, id_: bytes, size_bytes: int) -> Callable[[], None]:
        """Remove a chunk. The returned function frees its space, which may be slow. Raises: Misconfigured."""

    def ensure_ours(self) -> None:
        """Raises: Misconfigured where another disk, or another node's bucket, took the place of what was opened;
        Unreachable."""

    def has_probe(self, name: bytes) -> bool:
        """Whether a node has left that probe in this place."""

    def leave_probe(self, name: bytes) -> bool:
        """Leave a probe for other nodes that may use this place too; False if that is needed and not possible."""

    def changed_folders(self) -> Iterable[int]:
        """The folders where `load` may give other chunks than before. On a local disk the caller may stop early, and
        gets the rest first at the next call."""

    def look(self, found: OnFound, lost: OnLost) -> list[CollectiveError]:
        """Spend a few seconds on background checks of the stored chunks; returns the errors met. Raises: Misconfigured
        if the backend has to be closed."""

    def close(self) -> None:
        """Finish pending writes and let another process open it."""
