"""Chunks in a bucket of an object store: a `Backend`.

    chunks/ab/<id>-<size>-<random>   encrypted bytes and trailer, as in a disk's file
    owner/<number>-<random>          marker of the node that has the bucket: the last one
    owner/home-<hash>                empty; names the home by its member CA's key
    pages/…                          the coordinator's copy of its lists of chunks
    trial                            zeros, written and deleted to learn whether the store takes chunks again

The index on the node's machine says which chunks the node has. Listings add to it. A chunk is lost when its object was
missing or broken twice while the marker was there: ten minutes apart, or at once when a caller offers its bytes. All
other errors mean that the store cannot be reached.

Source: docs/protocol/chunks.md.
"""

import contextlib
import math
import re
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

from collective.chunks.backend import FOLDERS, GONE, NOT_READ, PARTLY_READ, NewChunk, ObjectStoreError, OnFound, OnLost
from collective.chunks.chunk_file import BrokenFileError, check_segments, trailer_bytes, trailer_of, verified_hashes
from collective.chunks.heads import FeedHeads
from collective.chunks.object_client import NoObject, ObjectClient
from collective.chunks.object_index import INDEX_FILE, SUFFIX_BYTES, ObjectIndex, ObjectName
from collective.chunks.write_breaker import WriteBreaker
from collective.core.bounded_map import BoundedMap
from collective.core.clock import Clock
from collective.core.disk_errors import disk_error
from collective.core.errors import CollectiveError, Full, Misconfigured, Unreachable
from collective.core.sizes import KIB
from collective.core.whole_files import replace_file, text_or_empty

if TYPE_CHECKING:
    from collective.chunks.object_client import Objects

LISTINGS_AT_ONCE = 8  # of a new index
ABSENT_SECONDS = 600.0  # between the two times that an object is missing or broken
ROUND_SECONDS = 86_400.0  # between two comparisons of the index with the bucket
LOOK_SECONDS = 3.0  # that one call of `look` spends on each of its tasks, about
NO_LIMIT_BYTES = 1 << 62  # an object store does not say what is free: the pledge alone counts
LISTS_KEPT = 1024  # hash lists in memory: 4 MiB
FRESH_SECONDS = 600.0  # a drain asks for its copies a minute after it made them
FRESH_KEPT = 32_768  # objects, of a minute of small chunks: 10 MB
JOINED_BYTES = 64 * KIB  # ranges that lie closer are fetched as one
HOME_MARKER = "owner/home-"
MARKER_NOTE = "marker"  # beside the index, which no other process can open: the name of the node's marker

Fetch = Callable[[Sequence[tuple[int, int]]], list[memoryview]]
Retries = dict[ObjectName, None]  # a queue that threads can add to and remove from


class StoredObject:
    """A chunk while it is read; the first answer brings its hash list along. `suspect` turns what is wrong with an
    answer into the error to raise: one answer does not show that the object is broken."""

    def __init__(self, id_: bytes, size_bytes: int, fetch: Fetch, suspect: Callable[[str], Unreachable]) -> None:
        self._id = id_
        self.size_bytes = size_bytes
        self._fetch = fetch
        self._suspect = suspect
        self.hashes = b""
        self.dropped = False

    def hash_list(self, id_: bytes) -> bytes:
        if not self.hashes:
            self._read(0, 0)
        return self.hashes

    def read(self, memory: memoryview, offset: int, size_bytes: int) -> memoryview:
        memory[:size_bytes] = self._read(offset, offset + size_bytes)
        return memory[:size_bytes]

    def prefetch_hash_list(self) -> None:
        pass

    def check(self, id_: bytes) -> None:
        try:
            check_segments(self._read(0, self.size_bytes), self.hash_list(id_), 0)
        except BrokenFileError as error:
            raise self._suspect(str(error)) from error

    def uncache(self) -> None:
        pass

    def _read(self, start: int, end: int) -> memoryview:
        """Raises: Unreachable."""
        ranges = [(start, end)] if end > start else []
        if not self.hashes:
            ranges.append((self.size_bytes, self.size_bytes + trailer_bytes(self.size_bytes)))
        try:
            parts = self._fetch(ranges) if ranges else []  # another thread may have fetched the list meanwhile
            if not self.hashes:
                self.hashes = verified_hashes(parts.pop(), self._id, self.size_bytes)
        except BrokenFileError as error:
            raise self._suspect(str(error)) from error
        return parts[0] if parts else memoryview(b"")


class Bucket:
    """`objects` is the store below the bucket's prefix, `url` its address, `directory` the node's own folder."""

    is_local = False
    space_hint = ""
    is_scrubbed = False  # the store checks its disks itself, and reading 20 TB from a rented one is expensive

    def __init__(self, objects: Objects, url: str, directory: Path, clock: Clock) -> None:
        """Opens the index alone. Raises: Misconfigured (another process has it)."""
        self.directory = directory
        self.heads = FeedHeads(directory / "heads")
        self._client = ObjectClient(objects, url)
        self._url = url
        self._clock = clock
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            (directory / "heads").mkdir(mode=0o700, exist_ok=True)
        except OSError as error:
            raise disk_error(error, f"the folder {directory} cannot be made") from error
        self._index = ObjectIndex(directory / INDEX_FILE)
        self._delete_lock = threading.Lock()  # held while objects are deleted, and while a listing is compared
        self._uploading: set[ObjectName] = set()  # being written, not yet in the index
        self._pending_deletes: Retries = {}  # out of the index, not yet deleted
        self._failed_reads: Retries = {}  # objects whose last read failed
        self._unlisted: set[ObjectName] = set()  # in the index, but not listed or of another size
        self._suspects: dict[ObjectName, float] = {}  # missing or broken once, and when
        self._caches_lock = threading.Lock()
        self._recently_read = BoundedMap[bytes, StoredObject](LISTS_KEPT)
        self._written_at = BoundedMap[ObjectName, float](FRESH_KEPT)
        self._breaker = WriteBreaker()
        self._next_folder, self._round_began = 0, clock.monotonic()
        self.marker = self._node = ""

    @classmethod
    def open(cls, objects: Objects, url: str, directory: Path, node: str, ca_key_hash: bytes, clock: Clock) -> Bucket:
        """Take the bucket for this node. Blocks; the first time, until all its chunks are listed.

        Raises: Unreachable, Misconfigured (another node has taken it, it is another one, or another home's).
        """
        bucket = cls(objects, url, directory, clock)
        try:
            bucket._take(node, f"{HOME_MARKER}{ca_key_hash.hex()}")
        except BaseException:
            bucket.close()
            raise
        return bucket

    def _take(self, node: str, home_marker: str) -> None:
        """Claim the bucket, or check the claim. Only a new index needs a write, so a full store can be read and
        emptied."""
        self._node = node
        listing = self._client.sizes("owner")
        markers, homes = _node_markers(listing), {path for path in listing if path.startswith(HOME_MARKER)}
        if self._index.is_new:
            self._refuse_another_homes(markers, has_other_key=bool(homes) and home_marker not in homes)
            self._begin_index(markers)
        else:
            self.marker = self._index.owner()
            self._check(markers, Misconfigured)
        with contextlib.suppress(OSError):  # a full disk: the next start tries again
            replace_file(self.directory / MARKER_NOTE, self.marker.encode(), synced=False)
        if home_marker not in homes:
            with contextlib.suppress(Unreachable):  # the next start tries again
                self._client.put(home_marker, b"")

    def _begin_index(self, markers: Sequence[str]) -> None:
        number = int(markers[-1].partition("-")[0]) + 1 if markers else 1
        self.marker = f"{number:08}-{secrets.token_hex(8)}"
        self._client.put(f"owner/{self.marker}", self._node.encode())
        with ThreadPoolExecutor(LISTINGS_AT_ONCE) as pool:
            listings = pool.map(self._list, range(FOLDERS))
            found = {name.id: name for sizes in listings for name in sizes if sizes[name] == _object_bytes(name)}
        self._index.begin(self.marker, found.values())  # one object of a chunk, as in `_compare`

    def _refuse_another_homes(self, markers: Sequence[str], *, has_other_key: bool) -> None:
        """Refuse another home's bucket, whose chunks this home would delete as unreferenced. Raises: Misconfigured,
        Unreachable."""
        other = self._node_of(markers[-1]) if markers else self._node
        if other.partition("@")[2] != self._node.partition("@")[2]:
            raise Misconfigured(
                f"{self._url} has the data of {other}, which is another home's",
                "give each home a prefix of its own: s3://BUCKET/HOME; if that home is gone for good, delete what is"
                " below owner/ there",
            ).local()
        if has_other_key:
            raise Misconfigured(
                f"{self._url} has the chunks of another home of this name, which this one would delete after a week",
                "bring that home back with `collective recover`, or give this one another prefix; if this home takes"
                " its place, or it is gone for good, delete what is below owner/ there",
            ).local()

    def close(self) -> None:
        self._index.close()

    # ------------------------------------------------------------ whose bucket it is

    def _node_of(self, marker: str) -> str:
        return bytes(self._client.get(f"owner/{marker}")).decode(errors="replace")

    def _find_marker(self, kind: type[Misconfigured | Unreachable]) -> None:
        """Check that this node's marker object exists. Raises: `kind` if it does not, Unreachable."""
        size_bytes = self._client.size_of(f"owner/{self.marker}")
        if size_bytes is None:
            self._breaker.refusal = kind(
                f"{self._url} is not the bucket that was here before: it lacks this node's marker",
                "look at the prefix, at AWS_ENDPOINT_URL and at the store; if what lay there is gone for good, or a"
                f" further node takes that prefix over, stop the node and rm -r {self.directory}",
            ).local()
            raise self._breaker.refusal.bare()
        if size_bytes != len(self._node.encode()):
            raise self._client.failure(NOT_READ, "something else answers in its place")

    def ensure_ours(self) -> None:
        """Raises: Misconfigured (another node has the bucket now); Unreachable, also while the marker is missing: a
        store that started without its disks may get them back."""
        self._check(_node_markers(self._client.sizes("owner")), Unreachable)

    def _check(self, markers: Sequence[str], kind: type[Misconfigured | Unreachable]) -> None:
        if self.marker not in markers:  # a listing may lack names
            self._find_marker(kind)
        if (newest := max([self.marker, *markers])) != self.marker:
            other = "another node"
            with contextlib.suppress(Unreachable):
                other = self._node_of(newest)
            raise Misconfigured(
                f"{self._url} was taken over by {other}, so this node stops using it",
                "give each node a prefix of its own: s3://BUCKET/NODE; to take it back, stop the other one and "
                f"rm -r {self.directory}",
            ).local()

    @property
    def file_system(self) -> bytes:
        return self._url.encode()

    def free_bytes(self) -> int:
        """Raises: Unreachable, from several failed writes in a row or a missing marker until a trial succeeds."""
        if self._breaker.refusal is not None:
            raise self._breaker.refusal.bare()
        return NO_LIMIT_BYTES

    # ------------------------------------------------------------ chunks

    def load(self, folder: int) -> Iterable[tuple[bytes, int]]:
        return {name.id: name.size_bytes for name, reason in self._index.objects(folder).items() if not reason}.items()

    def write(self, chunks: Iterable[NewChunk]) -> None:
        for id_, encrypted, hashes, settle in chunks:
            settle(self._put(id_, encrypted, hashes))

    def _put(self, id_: bytes, encrypted: memoryview, hashes: bytes) -> CollectiveError | None:
        name = ObjectName(id_, len(encrypted), secrets.token_bytes(SUFFIX_BYTES))
        refusal: CollectiveError | None = None
        self._uploading.add(name)
        try:
            self._client.put(str(name), b"".join((encrypted, trailer_of(hashes))))
            self._breaker.write_succeeded()
            self._index.add(name)
            with self._caches_lock:
                self._written_at[name] = self._clock.monotonic()
        except CollectiveError as error:
            refusal = error.bare()
            self._pending_deletes[name] = (
                None  # the store may have it all the same, and the next attempt takes another name
            )
            self._breaker.write_failed(error, _object_bytes(name))
        self._uploading.discard(name)
        return refusal

    @contextlib.contextmanager
    def reading(self, id_: bytes, size_bytes: int) -> Iterator[StoredObject]:
        with self._caches_lock:
            chunk = self._recently_read.get(id_)
            if chunk is None:
                name = self._index.find(id_)
                if name is None:
                    raise FileNotFoundError
                chunk = StoredObject(id_, size_bytes, partial(self._fetch, name), partial(self._suspect, name))
            self._recently_read[id_] = chunk
        yield chunk

    def open_at_once(self, id_: bytes, size_bytes: int) -> None:
        return None

    def _fetch(self, name: ObjectName, ranges: Sequence[tuple[int, int]]) -> list[memoryview]:
        """Raises: Unreachable, BrokenFileError."""
        start = ranges[0][0]
        are_close = ranges[-1][0] - ranges[0][1] <= JOINED_BYTES
        # joined here: the library ends in a panic where it has to find a range in an answer that is too short
        asked = [(start, ranges[-1][1])] if are_close else ranges
        try:
            parts = self._client.get_ranges(str(name), asked)
        except Unreachable as error:
            self._failed_reads[name] = None
            if isinstance(error, NoObject):
                self._suspects.setdefault(name, self._clock.monotonic())
            raise
        if [len(part) for part in parts] != [last - first for first, last in asked]:
            raise BrokenFileError("an answer was too short")
        return [parts[0][first - start : last - start] for first, last in ranges] if are_close else parts

    def _suspect(self, name: ObjectName, fault: str) -> Unreachable:
        self._suspects.setdefault(name, self._clock.monotonic())
        return self._client.failure("gives wrong bytes", fault)

    def _forget(self, id_: bytes) -> None:
        with self._caches_lock:
            if (chunk := self._recently_read.pop(id_, None)) is not None:
                chunk.dropped = True

    def fault_of(self, id_: bytes, size_bytes: int, *, for_drain: bool) -> str:
        """Reads the object, and once more if it seems broken."""
        if (name := self._index.find(id_)) is None:
            return ""
        is_fresh = self._clock.monotonic() - self._written_at.get(name, -math.inf) < FRESH_SECONDS
        if for_drain and is_fresh and name not in self._suspects and self._is_stored(name):
            return ""
        listing = cache(self._list)
        return self._read_whole(name, listing) and self._confirm_fault(name, listing)

    def set_aside(self, id_: bytes, size_bytes: int, reason: str) -> None:
        self._index.set_aside(id_, reason)
        self._forget(id_)

    def salvage(self, id_: bytes, segment: int) -> None:
        """Objects that were set aside are not read."""

    def set_aside_ids(self) -> set[bytes]:
        return self._index.set_aside_ids()

    def unreadable_count(self) -> int:
        """Always 0: an object that cannot be read stays in the index."""
        return 0

    def has_probe(self, name: bytes) -> bool:
        return False

    def leave_probe(self, name: bytes) -> bool:
        """None is needed: the claim on a bucket keeps other nodes out."""
        return True

    def set_aside_count(self) -> int:
        """Excludes chunks that were stored again, since a bucket's quarantine is never emptied."""
        return self._index.broken_count()

    def take_out(self, id_: bytes, size_bytes: int) -> Callable[[], None]:
        names = self._index.names(id_)
        self._pending_deletes |= dict.fromkeys(names)
        self._forget(id_)

        def free() -> None:
            for name in names:
                with contextlib.suppress(Unreachable):  # `look` tries again, and reports it
                    self._delete(name)

        return free

    def _delete(self, name: ObjectName) -> None:
        """Raises: Unreachable. An object that a restart leaves behind is listed, and counts as a chunk until it is
        deleted again."""
        self._index.remove(name)  # durable, which takes its time: the store's lock is not held here
        self._forget(name.id)  # it may have come again, under another name
        with self._delete_lock:
            self._client.delete(str(name))
            self._pending_deletes.pop(name, None)

    # ------------------------------------------------------------ what the bucket has

    def _list(self, folder: int) -> dict[ObjectName, int]:
        """The sizes of its objects. Raises: Unreachable."""
        sizes = self._client.sizes(ObjectName.folder(folder))
        return {name: size for path, size in sizes.items() if (name := ObjectName.parse(path)) is not None}

    def changed_folders(self) -> Iterable[int]:
        return ()

    def look(self, found: OnFound, lost: OnLost) -> list[CollectiveError]:
        """Go on with each background task for its share of the time; one that fails holds up no other.

        Raises: Misconfigured (this machine's disk).
        """
        errors: list[CollectiveError] = []
        retries = _retry(self._pending_deletes, self._delete), _retry(self._failed_reads, self._read_again)
        for steps in (self._resume_writing(), self._check_suspects(lost), self._compare_all(found), *retries):
            until = self._clock.monotonic() + LOOK_SECONDS
            try:
                for _ in steps:
                    if self._clock.monotonic() >= until:
                        break
            except (Unreachable, Full) as error:
                errors.append(self._narrowed(error))
        return errors

    def _narrowed(self, error: CollectiveError) -> CollectiveError:
        """If the marker can be read, report a failed read as a failure of some objects only."""
        with contextlib.suppress(Unreachable):
            if (
                isinstance(error, ObjectStoreError)
                and error.what == NOT_READ
                and self._node_of(self.marker) == self._node
            ):
                return self._client.failure(PARTLY_READ, error.cause)
        return error.bare()

    def _resume_writing(self) -> Iterator[None]:
        began = self._clock.monotonic()
        if self._breaker.is_trial_due(began):
            try:
                self._client.put("trial", bytes(self._breaker.trial_bytes))
            except Unreachable as error:
                self._breaker.trial_failed(error, began, self._clock.monotonic())
                raise
            self._breaker.trial_succeeded()
            self._client.delete("trial")
            yield

    def _read_again(self, name: ObjectName) -> None:
        """No other request shows whether the store still refuses reads. Raises: Unreachable."""
        if self._index.find(name.id) == name:
            self._client.get_ranges(str(name), [(0, 1)])

    def _check_suspects(self, lost: OnLost) -> Iterator[None]:
        now, listing = self._clock.monotonic(), cache(self._list)
        for name in sorted(name for name, since in self._suspects.copy().items() if now - since >= ABSENT_SECONDS):
            self._suspects[name] = now  # if the store fails on this one, the others come first
            if self._index.find(name.id) == name and (fault := self._confirm_fault(name, listing)):
                lost(name.id, fault)  # before it stops being a suspect: a drain trusts other fresh objects
            del self._suspects[name]
            yield

    def _confirm_fault(self, name: ObjectName, listing: Callable[[int], dict[ObjectName, int]]) -> str:
        """Why the object's chunk is lost, or "". Raises: Unreachable."""
        if fault := self._read_whole(name, listing):
            self._find_marker(Unreachable)
        return fault if self._index.find(name.id) == name else ""

    def _read_whole(self, name: ObjectName, listing: Callable[[int], dict[ObjectName, int]]) -> str:
        """What is wrong with an object, or "". Raises: Unreachable, also where the answer may be a gateway's."""
        try:
            whole = self._client.get(str(name))
        except NoObject as error:
            if "NoSuchKey" not in error.message and name in listing(name.id[0]):
                raise
            return GONE
        if len(whole) != _object_bytes(name):
            if listing(name.id[0]).get(name) != len(whole):
                raise self._client.failure("gives wrong bytes", "an answer is not as long as its object")
            return f"its object has {len(whole)} of {_object_bytes(name)} bytes"
        try:
            hashes = verified_hashes(whole[name.size_bytes :], name.id, name.size_bytes)
            check_segments(whole[: name.size_bytes], hashes, 0)
        except BrokenFileError as error:
            return str(error)
        return ""

    def _compare_all(self, found: OnFound) -> Iterator[None]:
        """Compare the index with the bucket, at the start and once a day."""
        now = self._clock.monotonic()
        if self._next_folder == FOLDERS and now - self._round_began >= ROUND_SECONDS:
            self._next_folder, self._round_began = 0, now
        while self._unlisted or self._next_folder < FOLDERS:
            if self._unlisted:
                name = self._unlisted.pop()
                self._suspects.setdefault(name, self._clock.monotonic())  # also if the store fails now
                if self._is_stored(name):
                    del self._suspects[name]
            else:
                self._compare(self._next_folder, found)
                self._next_folder += 1
            yield

    def _is_stored(self, name: ObjectName) -> bool:
        return self._client.size_of(str(name)) == _object_bytes(name)

    def _compare(self, folder: int, found: OnFound) -> None:
        """Index the listed objects that the index lacks, and note the indexed ones that the listing lacks."""
        with self._delete_lock:
            sizes = self._list(folder)
            listed = sizes.keys() - self._uploading.copy()  # before the index is read: an upload that ends is in it
            known = self._index.objects(folder)
            listed -= set(self._pending_deletes)  # after it: covers objects deleted from it since
            here = {name.id for name, reason in known.items() if not reason and name in sizes}
            for name in listed:
                if known.get(name, GONE) != GONE or name.id in here:
                    continue  # known; or the chunk was stored twice, and will be deleted twice
                if self._is_stored(name):  # a listing may show what was deleted
                    self._index.add(name)
                    here.add(name.id)
                    found(name.id, name.size_bytes)
        self._unlisted = {name for name, why in known.items() if not why and sizes.get(name) != _object_bytes(name)}


def is_held_by(directory: Path, client: ObjectClient) -> bool:
    """Whether the node whose own folder this is has the bucket's last marker. Blocks. Raises: Unreachable."""
    return _node_markers(client.sizes("owner"))[-1:] == [text_or_empty(directory / MARKER_NOTE)]


def _node_markers(paths: Iterable[str]) -> list[str]:
    """The markers of all nodes that ever had the bucket, the current one last."""
    names = (path.rpartition("/")[2] for path in paths)
    return sorted(name for name in names if re.fullmatch("[0-9]{8}-[0-9a-f]{16}", name))


def _retry(names: Retries, attempt: Callable[[ObjectName], None]) -> Iterator[None]:
    """Stops at the first failure and moves that object to the end: a store that refuses everything gets one request,
    and one bad object does not block the others."""
    for name in list(names):
        names[name] = names.pop(name, None)
        attempt(name)
        names.pop(name, None)
        yield


def _object_bytes(name: ObjectName) -> int:
    return name.size_bytes + trailer_bytes(name.size_bytes)
