"""The broken and unreadable chunks of one disk, and the log of why each was set aside."""

import contextlib
import errno
import json
import os
import re
import secrets
import time
from pathlib import Path

from collective.chunks.backend import FILE_GONE, UNREADABLE, IntactSegment, OnFound
from collective.chunks.chunk_file import (
    BrokenFileError,
    Descriptors,
    OpenFile,
    check_segments,
    chunk_path,
    trailer_of,
    unless_read_only,
    verified_hashes,
)
from collective.chunks.encryption import hash_segments, range_of
from collective.core.backoff import Backoff
from collective.core.bounded_map import BoundedMap
from collective.core.disk_errors import DAMAGE_ERRNOS, disk_error
from collective.core.errors import CollectiveError, NotFound
from collective.core.file_lookup import exists
from collective.core.layout import CHUNK_ID_BYTES, ENCRYPTED_SEGMENT_BYTES, MAX_ENCRYPTED_CHUNK_BYTES
from collective.core.pools import paths_on_branches

REASONS = "reasons.jsonl"
RETRY_SECONDS = 2.0  # a node that stops waits for the retry
BAD_SEGMENT_SECONDS = (
    30.0,
    600.0,
)  # the first and longest pause: a cable may have been loose, a bad sector stalls the disk
IMMOVABLE = "it cannot be moved"  # added to the reason of a broken chunk that stays in place
BAD_SEGMENTS_KEPT = 4096  # under a megabyte
_CHUNK_NAME = re.compile("[0-9a-f]{64}-")  # indexers and file managers leave other names in the folder


class Quarantine:
    """Broken files move to its folder. Unreadable ones stay in place, and are retried with a back-off."""

    def __init__(self, directory: Path, files: Descriptors) -> None:
        self._directory = directory
        self._folder = directory / "quarantine"
        self._files = files
        self._added = 0
        self._empty_at = (0, 0)  # `_added` and the folder's ctime when it was last found empty
        self._unreadable: dict[bytes, int] = {}  # id -> encrypted size, in the order in which they are tried again
        self._unreadable_changes = 0  # each change ends the back-off
        self._were_unreadable: set[bytes] = set()  # before the disk was opened
        self._were_immovable: set[bytes] = set()  # also since then
        self._denial: CollectiveError | None = None
        self._retry = Backoff(10.0, 3600.0)  # a bad sector stalls the disk for seconds
        self._bad_segments = BoundedMap[tuple[Path, int], Backoff](BAD_SEGMENTS_KEPT)  # by file and segment

    def load(self) -> None:
        """Read from the log which chunks were unreadable. Raises: OSError."""
        self._were_unreadable, self._were_immovable = self.ids(UNREADABLE), self.ids(IMMOVABLE)

    def admits(self, id_: bytes, size_bytes: int) -> bool:
        """Whether a listed file may enter the index. One that has been unreadable must open, and a broken one that
        stayed in place must pass its check; else it is retried later."""
        if id_ in self._were_immovable:
            if not _is_whole(chunk_path(self._directory, id_, size_bytes), id_, size_bytes):
                self._unreadable[id_] = size_bytes
                return False
            self._were_immovable.discard(id_)
        if id_ in self._were_unreadable or id_ in self._unreadable:
            try:
                OpenFile(chunk_path(self._directory, id_, size_bytes), size_bytes).close()
            except OSError as error:
                if isinstance(error, PermissionError) and id_ not in self._unreadable:
                    self._denial = disk_error(error, "a stored chunk cannot be read")
                self._unreadable[id_] = size_bytes
                return False
        return True

    def take_denials(self) -> list[CollectiveError]:
        """The error, once, if a broken chunk stayed in place; or if `admits` has met chunks of another user, which are
        intact, and must not pass for lost."""
        denial, self._denial = self._denial, None
        return [denial] if denial else []

    def forget(self, id_: bytes) -> None:
        """Stop retrying a chunk that was deleted."""
        self._unreadable.pop(id_, None)

    def retry_unreadable(self, found: OnFound) -> None:
        """Take back unreadable chunks that pass their check, for RETRY_SECONDS. Those that fail go last."""
        began = time.monotonic()
        if not self._retry.is_over(began, self._unreadable_changes):
            return
        self._retry.begin(began)
        for id_, size_bytes in self._unreadable.copy().items():
            path = chunk_path(self._directory, id_, size_bytes)
            try:
                with OpenFile(path, size_bytes) as file:
                    file.check(id_)
            except (BrokenFileError, OSError) as error:
                if isinstance(error, FileNotFoundError) and os.path.isdir(os.path.dirname(path)):
                    self._unreadable.pop(id_, None)
                    self._unreadable_changes += 1
                elif self._unreadable.pop(id_, None):
                    self._unreadable[id_] = size_bytes
            else:
                self._unreadable_changes += 1
                if self._unreadable.pop(id_, None):  # else it was replaced and deleted meanwhile
                    found(id_, size_bytes)
            if time.monotonic() - began >= RETRY_SECONDS:
                break

    def add(self, id_: bytes, size_bytes: int, reason: str, *, is_pool: bool) -> None:
        """Move a chunk file to the quarantine, and log the reason if there is space. An UNREADABLE or IMMOVABLE one
        stays in place for a retry; the sync of its reason shows that the disk as a whole works. A retry also takes back
        a whole copy on another branch of a pool, and a file that was gone only while it moved there.

        Raises: OSError; the chunk is where it was, or only its reason could not be written.
        """
        path = Path(chunk_path(self._directory, id_, size_bytes))
        kept = self._folder / path.name
        while exists(kept):  # set aside before and fetched again since: keep both
            kept = self._folder / f"{path.name}-{secrets.token_hex(4)}"
        may_be_whole = reason == UNREADABLE or (reason == FILE_GONE and exists(path))
        with contextlib.suppress(FileNotFoundError), unless_read_only():
            self._folder.mkdir(mode=0o700, exist_ok=True)
            if reason not in (UNREADABLE, FILE_GONE):
                copies = (is_pool and paths_on_branches(path)) or [path]
                for copy in copies:
                    if len(copies) > 1 and _is_whole(str(copy), id_, size_bytes):
                        may_be_whole = True
                    elif damage := _move_to_quarantine(copy, kept.name):
                        self._denial = damage
                        may_be_whole, reason = True, f"{reason}; {IMMOVABLE}"
                        self._were_immovable.add(id_)
        self._files.forget(id_)
        self._added += 1
        line = json.dumps({"chunk": kept.name, "reason": reason}).encode() + b"\n"
        with unless_read_only(errno.ENOSPC, errno.EDQUOT), (self._folder / REASONS).open("a+b") as log:
            size = log.seek(0, os.SEEK_END)
            log.seek(max(0, size - 1))
            torn = log.read(1) not in (b"", b"\n")  # by a power loss: what comes now has a line of its own
            log.write(b"\n" + line if torn else line)
            log.flush()
            os.fsync(log.fileno())
        if may_be_whole:
            self._unreadable_changes += 1
            self._unreadable[id_] = size_bytes

    def salvage(self, id_: bytes, segment: int) -> IntactSegment | None:
        """A segment from any file of this chunk that has it intact: in the quarantine, or set aside in place."""
        for folder in (self._folder, self._directory / f"chunks/{id_[0]:02x}"):
            for path in folder.glob(f"{id_.hex()}-*"):
                pause = self._bad_segments.get((path, segment)) or Backoff(*BAD_SEGMENT_SECONDS)
                if pause.is_over(time.monotonic()):
                    try:
                        return _intact_segment(path, id_, segment)
                    except BrokenFileError:
                        pause.begin(time.monotonic())
                        self._bad_segments[path, segment] = pause
                    except OSError, NotFound, ValueError:  # also a name without a size
                        continue
        return None

    def ids(self, reason: str = "") -> set[bytes]:
        """The ids of all chunks that were ever set aside here, or only for this reason. Raises: OSError."""
        try:
            lines = (self._folder / REASONS).read_text(errors="replace").splitlines()
        except FileNotFoundError:
            return set()
        ids = set()
        for line in (line for line in lines if reason in line):
            with contextlib.suppress(ValueError, KeyError, TypeError, AttributeError):  # a power loss tore the line
                ids.add(bytes.fromhex(json.loads(line)["chunk"].partition("-")[0]))
        return {id_ for id_ in ids if len(id_) == CHUNK_ID_BYTES}

    def unreadable_count(self) -> int:
        return len(self._unreadable)

    def file_count(self) -> int:
        with contextlib.suppress(OSError):  # the disk's owner may have removed the folder
            state = self._added, self._folder.stat().st_ctime_ns
            if state != self._empty_at:  # a listing wakes the disk, if only for the atime
                if count := sum(bool(_CHUNK_NAME.match(name)) for name in os.listdir(self._folder)):
                    return count
                self._empty_at = state
        return 0


def _intact_segment(path: Path, id_: bytes, segment: int) -> IntactSegment:
    """Raises: BrokenFileError, OSError, NotFound (no such segment), ValueError (the name has no size)."""
    size = min(int(path.stem.split("-")[1]), MAX_ENCRYPTED_CHUNK_BYTES)
    with OpenFile(str(path), size) as file:
        try:
            hashes = file.hash_list(id_)
        except BrokenFileError:  # if only the trailer is broken, the segments give the list
            whole = file.read(memoryview(bytearray(size)), 0, size)
            hashes = verified_hashes(memoryview(trailer_of(hash_segments(whole))), id_, size)
        memory = memoryview(bytearray(ENCRYPTED_SEGMENT_BYTES))
        start, length = range_of(size, segment, 1, memory)
        check_segments(encrypted := file.read(memory, start, length), hashes, start)
        return IntactSegment(encrypted, hashes, size)


def _is_whole(path: str, id_: bytes, size_bytes: int) -> bool:
    with contextlib.suppress(BrokenFileError, OSError), OpenFile(path, size_bytes) as file:
        file.check(id_)
        return True
    return False


def _move_to_quarantine(path: Path, name: str) -> CollectiveError | None:
    """Returns the error if damage of the disk prevents it. A file that a pool does not let leave its folder gets
    another ending. Raises: OSError."""
    quarantine = path.parents[2] / "quarantine"
    quarantine.mkdir(mode=0o700, exist_ok=True)
    try:
        path.rename(quarantine / name)
    except OSError as error:
        if error.errno in DAMAGE_ERRNOS:
            return disk_error(error, "a broken chunk cannot be set aside")
        if error.errno != errno.EXDEV:
            raise
        path.rename(path.with_name(f"{name}.broken"))
    return None
