"""Chunks in a bucket of an object store: a `Backend`.

    chunks/ab/<id>-<size>-<random>   encrypted bytes and trailer, as in a disk's file
    owner/<number>-<random>          marker of the node that has the bucket: the last one

The index lies on the node's machine and says what is here. Listings add to it. A chunk is gone when its object was not
found twice, ten minutes apart, while the marker was. All other errors mean that the store cannot be reached.

Source: docs/protocol/chunks.md.
"""

from __future__ import annotations

import contextlib
import re
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from obstore.exceptions import BaseError, GenericError, PermissionDeniedError, UnauthenticatedError

from collective.chunks.backend import GONE, Changes, Settle
from collective.chunks.chunk_file import BrokenFileError, check_segments, trailer_bytes, trailer_of, verified_hashes
from collective.chunks.encryption import range_of
from collective.chunks.heads import FeedHeads
from collective.chunks.object_index import SUFFIX_BYTES, ObjectIndex, ObjectName
from collective.core.bounded_map import BoundedMap
from collective.core.clock import Clock
from collective.core.disk_errors import disk_error
from collective.core.errors import CollectiveError, Misconfigured, Unreachable
from collective.core.sizes import KIB

if TYPE_CHECKING:
    from obstore.store import MemoryStore, S3Store

    Objects = S3Store | MemoryStore

FOLDERS = 256
LISTINGS_AT_ONCE = 8  # of a new index
ABSENT_SECONDS = 600.0  # between the two times that an object is not found
ROUND_SECONDS = 86_400.0  # between two comparisons of the index with the bucket
LOOK_SECONDS = 4.0  # that one call of `changes` takes at most, about
MOST_FAILURES = 3  # writes in a row; then the bucket takes no chunk until its marker can be written
NO_LIMIT_BYTES = 1 << 62  # an object store does not say what is free: the pledge alone counts
LISTS_KEPT = 1024  # hash lists in memory: 4 MiB
JOINED_BYTES = 64 * KIB  # ranges that lie closer are fetched as one

Fetch = Callable[[Sequence[tuple[int, int]]], list[memoryview]]


class StoredObject:
    """A chunk while it is read; the first answer brings its hash list along."""

    def __init__(self, id_: bytes, size_bytes: int, fetch: Fetch) -> None:
        self._id = id_
        self._size_bytes = size_bytes
        self._fetch = fetch
        self.hashes = b""
        self.dropped = False

    def hash_list(self, id_: bytes) -> bytes:
        if not self.hashes:
            self._read(0, 0)
        return self.hashes

    def cached_hash_list(self, id_: bytes) -> bytes:
        return self.hashes

    def read(self, memory: memoryview, offset: int, size_bytes: int) -> memoryview:
        memory[:size_bytes] = self._read(offset, offset + size_bytes)
        return memory[:size_bytes]

    def read_cached(self, memory: memoryview, offset: int, size_bytes: int) -> memoryview | None:
        return None

    def read_short(self, id_: bytes, first: int, count: int, memory: memoryview, *, hashes: bool) -> tuple[int, int]:
        list_bytes = trailer_bytes(self._size_bytes) - 1 if hashes else 0
        start, wanted = range_of(self._size_bytes, first, count, memory[list_bytes:])
        end = list_bytes + wanted
        memory[list_bytes:end] = self._read(start, start + wanted)
        memory[:list_bytes] = self.hashes if hashes else b""
        return list_bytes, end

    def check(self, id_: bytes) -> None:
        check_segments(self._read(0, self._size_bytes), self.hash_list(id_), 0)

    def uncache(self) -> None:
        pass

    def _read(self, start: int, end: int) -> memoryview:
        """Raises: BrokenFileError, Unreachable."""
        ranges = [(start, end)] if end > start else []
        if not self.hashes:
            ranges.append((self._size_bytes, self._size_bytes + trailer_bytes(self._size_bytes)))
        parts = self._fetch(ranges) if ranges else []  # another thread may have fetched the list meanwhile
        if not self.hashes:
            self.hashes = verified_hashes(parts.pop(), self._id, self._size_bytes)
        return parts[0] if parts else memoryview(b"")


class Bucket:
    """`objects` is the store below the bucket's prefix, `url` its address, `directory` the node's own folder."""

    is_scrubbed = False  # the store checks its disks itself, and reading 20 TB from a rented one is expensive

    def __init__(self, objects: Objects, url: str, directory: Path, clock: Clock) -> None:
        """Opens the index alone. Raises: Misconfigured (another process has it)."""
        self.directory = directory
        self.heads = FeedHeads(directory / "heads")
        self._objects = objects
        self._url = url
        self._clock = clock
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            (directory / "heads").mkdir(mode=0o700, exist_ok=True)
        except OSError as error:
            raise disk_error(error, f"the folder {directory} cannot be made") from error
        self._index = ObjectIndex(directory / "index.db")
        self._gate = threading.Lock()  # held while objects are deleted, and while a listing is compared
        self._leaving: set[ObjectName] = set()  # out of the index, not yet deleted
        self._absent: dict[ObjectName, float] = {}  # not found once, and when
        self._seen = Changes([], [])  # not told yet
        self._reads_lock = threading.Lock()
        self._read_lately = BoundedMap[bytes, StoredObject](LISTS_KEPT)
        self._failures = 0
        self._refusal: Unreachable | None = None  # of the last write
        self._next_folder, self._round_began = 0, clock.monotonic()
        self.marker = self._node = ""

    @classmethod
    def open(cls, objects: Objects, url: str, directory: Path, node: str, clock: Clock) -> Bucket:
        """Take the bucket for this node. Blocks; the first time, until all its chunks are listed.

        Raises: Unreachable, Misconfigured (another node has taken it, it is another one, or another member's).
        """
        bucket = cls(objects, url, directory, clock)
        try:
            bucket._take(node)
        except BaseException:
            bucket.close()
            raise
        return bucket

    def _take(self, node: str) -> None:
        markers = self._markers()
        if not self._index.is_new:
            owner = self._index.owner()  # in indexes of earlier releases without its number
            self.marker = next((name for name in markers if name.endswith(owner)), owner if "-" in owner else "")
            self._check(markers)
        else:
            if markers:
                self._refuse_another_members(markers[-1], node)
            number = int(markers[-1].partition("-")[0]) + 1 if markers else 1
            self.marker = f"{number:08}-{secrets.token_hex(8)}"
        self._node = node
        self._write_marker()
        if self._index.is_new:
            with ThreadPoolExecutor(LISTINGS_AT_ONCE) as pool:
                found = {name.id: name for names in pool.map(self._list, range(FOLDERS)) for name in names}
            self._index.begin(self.marker, found.values())  # one object of a chunk, as in `_compare`
            self._next_folder = FOLDERS

    def _refuse_another_members(self, marker: str, node: str) -> None:
        """This home would delete what it does not know. Raises: Misconfigured, Unreachable."""
        try:
            other = bytes(self._objects.get(f"owner/{marker}").bytes()).decode(errors="replace")
        except (BaseError, OSError) as error:
            raise self._unreachable(error, "does not say whose it is") from error
        if other.partition("@")[2] != node.partition("@")[2]:
            raise Misconfigured(
                f"{self._url} has the data of {other}, which is another home's",
                "give each home a prefix of its own: s3://BUCKET/HOME; if that home is gone for good, delete what is"
                " below owner/ there",
            ).local()

    def _write_marker(self) -> None:
        """Also shows whether this node may write. Raises: Unreachable."""
        try:
            self._objects.put(f"owner/{self.marker}", self._node.encode(), use_multipart=False)
        except (BaseError, OSError) as error:
            raise self._unreachable(error, "cannot be written to") from error

    def close(self) -> None:
        self._index.close()

    # ------------------------------------------------------------ whose bucket it is

    def _markers(self) -> list[str]:
        """Of all nodes that ever had the bucket, the present one last. Raises: Unreachable."""
        try:
            names = [found["path"].rpartition("/")[2] for found in self._objects.list("owner").collect()]
        except (BaseError, OSError) as error:
            raise self._unreachable(error, "cannot be listed") from error
        return sorted(name for name in names if re.fullmatch("[0-9]{8}-[0-9a-f]{16}", name))

    def _has_marker(self) -> bool:
        """For a listing may lack names. Raises: Unreachable."""
        try:
            self._objects.head(f"owner/{self.marker}")
        except FileNotFoundError:
            return False
        except (BaseError, OSError) as error:
            raise self._unreachable(error, "does not say whose it is") from error
        return True

    def ensure_ours(self) -> None:
        """Raises: Misconfigured (another node has the bucket now, or it is not the one that it was), Unreachable."""
        self._check(self._markers())

    def _check(self, markers: Sequence[str]) -> None:
        restart = f"rm -r {self.directory}"
        if not self.marker or (self.marker not in markers and not self._has_marker()):
            raise Misconfigured(
                f"{self._url} is not the bucket that was here before: it lacks this node's marker",
                f"look at AWS_ENDPOINT_URL and at the store; if what lay there is gone for good: {restart}",
            ).local()
        if (newest := max([self.marker, *markers])) != self.marker:
            with contextlib.suppress(BaseError, OSError):
                other = bytes(self._objects.get(f"owner/{newest}").bytes()).decode(errors="replace")
                raise Misconfigured(
                    f"{self._url} was taken over by {other}, so this node stops using it",
                    "give each node a prefix of its own: s3://BUCKET/NODE; to take it back, stop the other one and "
                    f"{restart}",
                ).local()
            raise Misconfigured(f"{self._url} was taken over by another node", f"to take it back: {restart}").local()

    @property
    def file_system(self) -> bytes:
        return self._url.encode()

    def free_bytes(self) -> int:
        """Raises: Unreachable, while several writes in a row have failed."""
        if self._refusal is not None and self._failures >= MOST_FAILURES:
            raise self._refusal.bare()
        return NO_LIMIT_BYTES

    # ------------------------------------------------------------ chunks

    def load(self, folder: int) -> Iterable[tuple[bytes, int]]:
        return {name.id: name.size_bytes for name, reason in self._index.objects(folder).items() if not reason}.items()

    def write(self, id_: bytes, encrypted: memoryview, hashes: bytes, settle: Settle) -> None:
        """In one request: a repeated one writes the same object again."""
        name = ObjectName(id_, len(encrypted), secrets.token_bytes(SUFFIX_BYTES))
        refusal: CollectiveError | None = None
        try:
            self._objects.put(str(name), b"".join((encrypted, trailer_of(hashes))), use_multipart=False)
            self._failures = 0
            self._index.add(name)
        except (BaseError, OSError) as error:
            refusal = self._refusal = self._unreachable(error, "does not take a chunk")
            self._failures += 1
        except CollectiveError as error:
            refusal = error
        settle(refusal)

    @contextlib.contextmanager
    def reading(self, id_: bytes, size_bytes: int) -> Iterator[StoredObject]:
        with self._reads_lock:
            chunk = self._read_lately.get(id_)
            if chunk is None:
                name = self._index.find(id_)
                if name is None:
                    raise FileNotFoundError
                chunk = StoredObject(id_, size_bytes, partial(self._fetch, name))
            self._read_lately[id_] = chunk
        yield chunk

    def read_at_once(
        self, id_: bytes, size_bytes: int, out: memoryview, offset: int, *, hashes: bool
    ) -> StoredObject | None:
        return None

    def _fetch(self, name: ObjectName, ranges: Sequence[tuple[int, int]]) -> list[memoryview]:
        """Raises: Unreachable, also while it is not certain that the object is gone or too short; BrokenFileError."""
        start = ranges[0][0]
        are_close = ranges[-1][0] - ranges[0][1] <= JOINED_BYTES
        # joined here: the library ends in a panic where it has to find a range in an answer that is too short
        asked = [(start, ranges[-1][1])] if are_close else ranges
        try:
            parts = self._get(str(name), asked)
            if [len(part) for part in parts] != [last - first for first, last in asked]:
                if self._objects.head(str(name))["size"] != name.size_bytes + trailer_bytes(name.size_bytes):
                    raise BrokenFileError("its object is too short")
                raise OSError("an answer was too short")
        except (BaseError, OSError) as error:
            if isinstance(error, FileNotFoundError):
                self._absent.setdefault(name, self._clock.monotonic())
            raise self._unreachable(error, "does not give a chunk") from error
        return [parts[0][first - start : last - start] for first, last in ranges] if are_close else parts

    def _get(self, name: str, ranges: Sequence[tuple[int, int]]) -> list[memoryview]:
        """What the store answers, which may be shorter."""
        starts, ends = zip(*ranges, strict=True)
        try:
            return [memoryview(part) for part in self._objects.get_ranges(name, starts=starts, ends=ends, coalesce=0)]
        except GenericError as error:
            if "status code: 416" in str(error):  # the object ends before a range begins
                return []
            if "non-partial" not in str(error):
                raise
            whole = memoryview(self._objects.get(name).bytes())  # this server gives objects as a whole
            return [whole[first:last] for first, last in ranges]

    def _forget(self, id_: bytes) -> None:
        with self._reads_lock:
            if (chunk := self._read_lately.pop(id_, None)) is not None:
                chunk.dropped = True

    def set_aside(self, id_: bytes, size_bytes: int, reason: str) -> bool:
        self._index.set_aside(id_, reason)
        self._forget(id_)
        return reason != GONE

    def set_aside_ids(self) -> set[bytes]:
        return {id_ for id_, _ in self._index.all_set_aside()}

    def set_aside_count(self) -> int:
        """Without those that are here again: nobody empties a quarantine in a bucket."""
        return sum(reason != GONE and self._index.find(id_) is None for id_, reason in self._index.all_set_aside())

    def take_out(self, id_: bytes, size_bytes: int) -> Callable[[], None]:
        name = self._index.find(id_)
        if name is None:
            return lambda: None
        self._leaving.add(name)
        self._forget(id_)
        return partial(self._delete, name)

    def _delete(self, name: ObjectName) -> None:
        """What cannot be deleted now is found by the next listing, and counts as a chunk until it is deleted again."""
        self._index.remove(name)  # durable, which takes its time: the store's lock is not held here
        self._forget(name.id)  # it may have come again, under another name
        with self._gate:
            with contextlib.suppress(BaseError, OSError):
                self._objects.delete(str(name))
            self._leaving.discard(name)

    # ------------------------------------------------------------ what the bucket has

    def _list(self, folder: int) -> list[ObjectName]:
        """Raises: Unreachable; never a part of the list."""
        try:
            listed = self._objects.list(ObjectName.folder(folder), chunk_size=1000).collect()
        except (BaseError, OSError) as error:
            raise self._unreachable(error, "cannot be listed") from error
        return [name for found in listed if (name := ObjectName.parse(found["path"])) is not None]

    def changes(self) -> Changes:
        """Go on with the comparison, once a day; ask again for what was not found. What was seen before an error comes
        with the next answer. Raises: Unreachable, Full and Misconfigured (this machine's disk)."""
        if self._failures >= MOST_FAILURES:
            self._write_marker()
            self._failures = 0
        now = self._clock.monotonic()
        if self._next_folder == FOLDERS and now - self._round_began >= ROUND_SECONDS:
            self._next_folder, self._round_began = 0, now
        for name in [name for name, since in list(self._absent.items()) if now - since >= ABSENT_SECONDS]:
            if self._is_gone(name):
                self._seen.gone.append(name.id)
            del self._absent[name]
            if self._clock.monotonic() - now >= LOOK_SECONDS:
                break
        while self._next_folder < FOLDERS and self._clock.monotonic() - now < LOOK_SECONDS:
            self._compare(self._next_folder)
            self._next_folder += 1
        seen, self._seen = self._seen, Changes([], [])
        return seen

    def _is_gone(self, name: ObjectName) -> bool:
        try:
            self._objects.head(str(name))
        except FileNotFoundError:
            return self._index.find(name.id) == name
        except (BaseError, OSError) as error:
            raise self._unreachable(error, "does not say what it has") from error
        return False

    def _compare(self, folder: int) -> None:
        """Look for chunks that a listing shows besides those in the index, and for those that it does not show."""
        with self._gate:
            listed = set(self._list(folder))
            known = self._index.objects(folder)
            listed -= self._leaving  # after the index was read: what left that since is among them
            here = {name.id for name, reason in known.items() if not reason and name in listed}
            for name in listed:
                if known.get(name, GONE) != GONE or name.id in here:
                    continue  # known; or the chunk was stored twice, and will be deleted twice
                self._index.add(name)
                here.add(name.id)
                self._seen.found.append((name.id, name.size_bytes))
        for name, reason in known.items():
            if not reason and name not in listed:
                self._absent.setdefault(name, self._clock.monotonic())

    def _unreachable(self, error: Exception, what: str) -> Unreachable:
        """The store's own words are long: its status and code say enough."""
        text = str(error)
        status = re.search(r"status code: (\d+ [A-Za-z ]+)", text)
        code = re.search(r"<Code>(\w+)</Code>", text)
        cause = (
            f"{status[1].strip()}{f' ({code[1]})' if code else ''}"
            if status
            else text.partition("\n")[0].rpartition(" - ")[2]
        )
        hint = "look at the object store's servers"
        if isinstance(error, PermissionDeniedError | UnauthenticatedError) or "403" in cause:
            hint = "look at AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and what that key may do"
        if code and code[1] == "NoSuchBucket":
            hint = "make the bucket; its name, and AWS_ENDPOINT_URL, may be mistyped"
        return Unreachable(f"the object store of {self._url} {what}: {cause}", hint).local()
