"""Encrypted chunks on a disk or in a bucket: their index, the free space, and the checks of what is read.

`put` hashes in a pool thread and gives the bytes to the backend; once they are durable, the chunk enters the index and
`put` returns. Reading is plain, blocking and thread-safe. A chunk that turns out broken is set
aside with the reason and counts as absent, so that it can be fetched again; only `salvage` still reads it. Nothing here
knows which chunks are needed: that is the business of the caller who deletes.
"""

import asyncio
import contextlib
import threading
import time
from collections.abc import Buffer, Iterable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from pathlib import Path

from collective.chunks.backend import (
    FILE_GONE,
    FOLDERS,
    UNREADABLE,
    Backend,
    IntactSegment,
    NewChunk,
    ReadOnlyDisk,
    StoredChunk,
    store_fault,
)
from collective.chunks.chunk_file import BriefWait, BrokenFileError, OpenFile, trailer_bytes
from collective.chunks.disk import Disk
from collective.chunks.disk_watch import DiskWatch
from collective.chunks.encryption import chunk_id, hash_segments, range_of
from collective.chunks.index import CHUNK_ROW, ChunkIndex
from collective.core.backoff import Backoff
from collective.core.disk_errors import DAMAGE_ERRNOS, Shortage, disk_error, is_shortage, lacks_inodes
from collective.core.disk_threads import started_pool
from collective.core.errors import CollectiveError, Corrupt, Full, Misconfigured, NotFound, Unreachable
from collective.core.layout import CHUNK_ID_BYTES, MAX_ENCRYPTED_CHUNK_BYTES
from collective.core.sizes import format_shortfall
from collective.core.tasks import finish
from collective.wire import lane_pb2

WRITERS = 4  # threads that hash and write; more than the cores only wait
CHECKS_AT_ONCE = 8  # of small chunks in a bucket, where each waits for a round trip
SMALL_CHUNK_BYTES = MAX_ENCRYPTED_CHUNK_BYTES // CHECKS_AT_ONCE  # together they take the memory of one large chunk
MOST_UNLISTED = 16  # of the 256 folders; with more, the whole disk fails
LISTED_PER_LOOK = 10_000  # names in folders that lost nothing: the node's own writes change folders too

_Outcome = Future[CollectiveError | None]  # the end of a write or a removal, and why a write failed


class ChunkStore:
    """Encrypted chunks by id. A put that returned survives any crash; a read gives the stored bytes or raises
    Corrupt."""

    def __init__(self, backend: Backend, capacity_bytes: int, reserve_bytes: int = 0) -> None:
        self.heads = backend.heads
        self.watch = DiskWatch(is_disk=backend.is_scrubbed)
        self.backend = backend
        self._capacity_bytes = capacity_bytes
        self._reserve_bytes = reserve_bytes
        self._lock = threading.RLock()  # guards the index and the writes under way
        self._files_lock = threading.RLock()  # taken before `_lock`: keeps files and index in step during I/O
        self._index = ChunkIndex()
        self._writes: dict[bytes, _Outcome] = {}
        self._writing_bytes = 0
        self._removals: dict[_Outcome, set[bytes]] = {}  # the end of each removal under way, and its chunks
        self._touched: set[bytes] | None = None  # while a folder is listed: the chunks written or removed meanwhile
        self._writers = started_pool(WRITERS, "chunk-writer")
        self._brief_wait = BriefWait()
        self._closed = False
        self._disk_errors = 0
        self._last_disk_error: CollectiveError | None = None
        self._unlisted: dict[int, CollectiveError] = {}  # damaged folders, whose chunks count as absent
        self._unlisted_retry = Backoff(10.0, 3600.0)  # a bad sector stalls the disk for seconds
        for folder in range(FOLDERS):
            try:
                self._index.load(folder, backend.load(folder))
            except OSError as error:
                if error.errno not in DAMAGE_ERRNOS or len(self._unlisted) >= MOST_UNLISTED:
                    raise
                self._unlisted[folder] = disk_error(error, f"{backend.directory}/chunks/{folder:02x} cannot be listed")
        # Sorted, since each status lists them in pages. Only those that a listing did not find have a size.
        self._missing = ChunkIndex()
        for id_ in backend.set_aside_ids():
            if not self.has(id_):
                self._missing.add(id_, 0)

    @classmethod
    def open(
        cls, directory: Path, *, capacity_bytes: int, reserve_bytes: int = 0, expected_marker: str | None = None
    ) -> ChunkStore:
        """Open a disk for this process alone; blocks while it reads the names.

        `capacity_bytes` is the pledge, `reserve_bytes` what the file system keeps free whatever the pledge;
        `expected_marker` is the disk's at an earlier opening, so that an unmounted disk is not written under.
        Raises: Misconfigured (another or no disk is mounted; another process has it; it cannot be read).
        """
        disk = Disk.open(directory, expected_marker)
        try:
            return cls(disk, capacity_bytes, reserve_bytes)
        except OSError as error:
            disk.close()
            raise disk_error(error, f"the chunk folder {directory} cannot be read") from error

    async def close(self) -> None:
        """Finish pending writes and let go of the disk. May be repeated."""
        if not self._closed:
            self._closed = True
            await asyncio.to_thread(self._close)

    def _close(self) -> None:
        self._writers.shutdown(wait=True)
        self.backend.close()

    # ------------------------------------------------------------ writing

    async def put(self, id_: bytes, encrypted: Buffer) -> bool:
        """Keep an encrypted chunk; True when it was there already. Returns when it is durable.

        The buffer is read until this returns, also when it is cancelled; a cancelled write may still be kept.
        Raises: Corrupt (the bytes are not the id's), Full, Misconfigured (the disk refuses), Unreachable (closing).
        """
        return were_there(await self.put_many([(id_, encrypted)]))[0]

    async def put_many(self, chunks: Sequence[tuple[bytes, Buffer]]) -> list[bool | CollectiveError]:
        """As `put`, for several chunks that share syncs: for each, what `put` would return or raise."""
        found: list[bool | CollectiveError] = [True] * len(chunks)
        left = [(index, id_, memoryview(encrypted).cast("B")) for index, (id_, encrypted) in enumerate(chunks)]
        while left:
            ours: list[tuple[bytes, memoryview]] = []
            writing: list[tuple[_Outcome, int]] = []
            others: list[tuple[_Outcome, tuple[int, bytes, memoryview]]] = []
            may_hang = self.backend.is_scrubbed and not self.backend.is_local  # a pool, or a network file system
            free_on_disk = await asyncio.to_thread(self.backend.free_bytes) if may_hang else self.backend.free_bytes()
            for chunk in left:
                index, id_, view = chunk
                try:
                    arriving, is_ours = self._begin(id_, len(view), free_on_disk)
                except CollectiveError as error:
                    found[index] = error.bare()
                    continue
                if arriving is not None and is_ours:
                    ours.append((id_, view))
                    writing.append((arriving, index))
                elif arriving is not None:
                    others.append((arriving, chunk))
            await self._write_uncancelled(ours)
            for arriving, index in writing:
                found[index] = await _outcome(arriving) or False
            for arriving, _ in others:
                await _outcome(arriving)  # another sender's bytes may have been wrong, not ours
            left = [chunk for _, chunk in others]
        return found

    def _begin(self, id_: bytes, size_bytes: int, free_on_disk: int) -> tuple[_Outcome | None, bool]:
        """(what to wait for, whether the caller writes it): None if the chunk is stored, a removal or another write
        under way, or a new write (True), whose space is reserved."""
        if len(id_) != CHUNK_ID_BYTES or not 0 < size_bytes <= MAX_ENCRYPTED_CHUNK_BYTES:
            raise Corrupt(f"an encrypted chunk of {size_bytes} bytes with an id of {len(id_)} cannot be")
        with self._lock:
            if self._closed:
                raise Unreachable("the storage is closing")
            for removed, ids in self._removals.items():
                if id_ in ids:
                    return removed, False
            if self._index.size_of(id_) is not None:
                return None, False
            if (arriving := self._writes.get(id_)) is not None:
                return arriving, False
            free_bytes = self._free_bytes(free_on_disk) - self._writing_bytes
            if size_bytes > free_bytes:
                hint = self.backend.space_hint
                raise Full(
                    f"the storage is full: {format_shortfall(size_bytes, free_bytes)}",
                    f"make room on its disk, raise --storage, or add a node{hint and f'; {hint}'}",
                )
            ours: _Outcome = Future()
            ours.set_running_or_notify_cancel()  # no cancelled wait may cancel it for all
            self._writes[id_] = ours
            self._writing_bytes += size_bytes
            return ours, True

    def _settle(self, id_: bytes, size_bytes: int, error: CollectiveError | None) -> None:
        """Finish a write: index the chunk if it succeeded, and wake all waiters."""
        with self._lock:
            self._record_error(error)
            arriving = self._writes.pop(id_)
            self._writing_bytes -= size_bytes
            if error is None:
                self._add(id_, size_bytes)
            self._touch(id_)
        arriving.set_result(error)

    async def _write_uncancelled(self, chunks: Sequence[tuple[bytes, memoryview]]) -> None:
        """Write in threads, and wait for their end even when cancelled: until then they read the caller's buffers."""
        loop = asyncio.get_running_loop()
        threads = 1 if self.backend.is_local else WRITERS
        parts = [part for first in range(threads) if (part := chunks[first::threads])]
        writing: list[asyncio.Future[None]] = []
        for part in parts:
            try:
                writing.append(loop.run_in_executor(self._writers, self._write, part))
            except RuntimeError:
                for id_, view in part:
                    self._settle(id_, len(view), Unreachable("the storage is closing"))
        for failure in await finish(asyncio.gather(*writing, return_exceptions=True)):
            if failure is not None:
                raise failure

    def _write(self, chunks: Sequence[tuple[bytes, memoryview]]) -> None:
        """Check chunks and give them to the backend. Every outcome goes to `_settle`."""
        verified = []
        for id_, view in chunks:
            settle = partial(self._settle, id_, len(view))
            hashes = hash_segments(view)
            if chunk_id(hashes) == id_:
                verified.append(NewChunk(id_, view, hashes, settle))
            else:
                settle(Corrupt("the bytes of a chunk are not the ones its id names"))
        with self.watch.timed():
            self.backend.write(verified)

    # ------------------------------------------------------------ reading

    def has(self, id_: bytes, size_bytes: int | None = None) -> bool:
        """Whether the chunk is here, durable, and of this encrypted size if one is given."""
        with self._lock:
            size = self._index.size_of(id_)
        return size is not None and size_bytes in (None, size)

    def keeps(self, id_: bytes, size_bytes: int | None = None) -> bool:
        """As `has`, for a caller who will rely on it: a chunk that is being deleted or set aside does not count."""
        with self._lock:
            for ids in self._removals.values():
                if id_ in ids:
                    return False
            return self.has(id_, size_bytes)

    def size_of(self, id_: bytes) -> int:
        """Its encrypted size. Raises: NotFound."""
        with self._lock:
            size = self._index.size_of(id_)
        if size is None:
            raise NotFound("no such chunk here")
        return size

    def read_segments(self, id_: bytes, first: int, count: int, memory: memoryview) -> memoryview:
        """Encrypted segments as they are stored, somewhere in `memory`: the reader verifies them.

        `count` may reach beyond the chunk's end. `memory` must hold the segments that exist; large reads are faster if
        it is page-aligned and sized by `read_buffer_bytes`. Raises: NotFound (no such chunk or segment), Corrupt (the
        file is gone, short or unreadable; it is set aside), Misconfigured, ValueError.
        """
        with self._reading(id_) as file:
            return file.read(memory, *range_of(file.size_bytes, first, count, memory))

    def read_short(
        self, id_: bytes, size_bytes: int, first: int, count: int, memory: memoryview, *, hashes: bool
    ) -> tuple[int, int] | None:
        """Read a few segments of a chunk of this encrypted size into `memory`, after the hash list if `hashes`. Returns
        (bytes of the list, total bytes); None if that takes longer than a `BriefWait`, or the disk fails. Raises:
        NotFound."""
        if self.size_of(id_) != size_bytes:
            raise NotFound("no such chunk here")
        list_bytes = trailer_bytes(size_bytes) - 1 if hashes else 0
        start, wanted = range_of(size_bytes, first, count, memory[list_bytes:])
        out = memory[list_bytes : list_bytes + wanted]
        if (file := self._open_at_once(id_, size_bytes)) is None:
            return None

        def is_there() -> bool:  # both are asked for, so that the disk reads them at the same time
            is_listed = not hashes or bool(file.cached_hash_list(id_))
            return file.is_there(out, start) and is_listed

        with file, contextlib.suppress(BrokenFileError):
            if self._brief_wait.until(is_there):
                memory[:list_bytes] = file.hashes if hashes else b""
                return list_bytes, list_bytes + wanted
        return None

    def read_short_from_disk(
        self, id_: bytes, size_bytes: int, first: int, count: int, memory: memoryview, *, hashes: bool
    ) -> tuple[int, int]:
        """After `read_short` gave None: waits for the disk. Raises: NotFound, Corrupt (the chunk is set aside)."""
        list_bytes = trailer_bytes(size_bytes) - 1 if hashes else 0
        start, wanted = range_of(size_bytes, first, count, memory[list_bytes:])
        with self._reading(id_) as file:
            if hashes:
                file.prefetch_hash_list()
            file.read(memory[list_bytes : list_bytes + wanted], start, wanted)
            memory[:list_bytes] = file.hash_list(id_) if hashes else b""
        return list_bytes, list_bytes + wanted

    def read_cached(self, id_: bytes, first: int, count: int, memory: memoryview) -> memoryview | None:
        """As `read_segments`, if all of it lies in the page cache; None, with nothing promised of `memory`, if not.

        Never waits for the disk, so an event loop may call it, and sets nothing aside. Raises: NotFound, ValueError.
        """
        if file := self._open_at_once(id_, self.size_of(id_)):
            with file:
                return file.read_cached(memory, *range_of(file.size_bytes, first, count, memory))
        return None

    def read_hashes(self, id_: bytes) -> bytes:
        """The chunk's hash list, verified against its id. Raises: NotFound, Corrupt (the chunk is set aside)."""
        with self._reading(id_) as file:
            return file.hash_list(id_)

    def read_cached_hashes(self, id_: bytes) -> bytes | None:
        """As `read_hashes`, without waiting for the disk; None if that is needed, also to set the chunk aside."""
        if file := self._open_at_once(id_, self.size_of(id_)):
            with file, contextlib.suppress(BrokenFileError):
                return file.cached_hash_list(id_) or None
        return None

    def _open_at_once(self, id_: bytes, size_bytes: int) -> OpenFile | None:
        """None on a busy disk: a cache miss starts a read, which blocks while the disk's queue is full."""
        return None if self.watch.is_busy() else self.backend.open_at_once(id_, size_bytes)

    def salvage(self, id_: bytes, segment: int) -> IntactSegment | None:
        """A verified segment of a chunk that was set aside; None if it is not intact. Blocks."""
        with self._lock:
            if self._missing.size_of(id_) is None:
                return None
        with self.watch.timed(), contextlib.suppress(OSError):
            return self.backend.salvage(id_, segment)
        return None

    def check(self, id_: bytes) -> None:
        """Read the whole chunk from the disk and check every segment. Raises: NotFound, Corrupt (it is set aside)."""
        with self._reading(id_) as file:
            file.check(id_)

    def set_aside_broken(self, ids: Iterable[bytes], *, for_drain: bool = False) -> None:
        """`check` these chunks. `for_drain`: what an object store has just taken is not read back, which costs money
        there, and symbolic links are set aside. Raises: Full, Misconfigured, Unreachable."""

        def examine(id_: bytes) -> None:
            if self.backend.is_scrubbed:
                with contextlib.suppress(NotFound, Corrupt):
                    self.check(id_)
            if fault := self.backend.fault_of(id_, sizes[id_], for_drain=for_drain):
                self.quarantine(id_, fault)

        with self._lock:
            sizes = {id_: self._index.size_of(id_) or 0 for id_ in ids}
        pool = None
        if not self.backend.is_scrubbed and len(sizes) > 1 and max(sizes.values()) <= SMALL_CHUNK_BYTES:
            with contextlib.suppress(RuntimeError):  # the machine's thread limit
                pool = started_pool(min(len(sizes), CHECKS_AT_ONCE), "check")
        with pool or contextlib.nullcontext():
            list(pool.map(examine, sizes) if pool else map(examine, sizes))

    def uncache(self, ids: Iterable[bytes]) -> None:
        """Let the kernel forget the pages of these chunks; they are read from the disk next time. May be repeated."""
        for id_ in ids:
            with contextlib.suppress(CollectiveError), self._reading(id_) as file:
                file.uncache()

    def chunk_after(self, id_: bytes) -> tuple[bytes, int] | None:
        """(id, encrypted size) of the chunk after an id, b"" for the first; None at the end."""
        row = self.chunks_after(id_, 1)
        return CHUNK_ROW.unpack(row) if row else None

    @contextlib.contextmanager
    def _reading(self, id_: bytes) -> Iterator[StoredChunk]:
        """The chunk's open file. What turns out broken inside the block is set aside and reported as Corrupt."""
        try:
            with self.watch.timed(), self.backend.reading(id_, self.size_of(id_)) as file:
                try:
                    yield file
                except BrokenFileError as error:
                    if not file.dropped:  # else it was set aside, perhaps fetched again, while we read
                        self.quarantine(id_, str(error))
                    raise Corrupt(f"a stored chunk is broken and was set aside: {error}") from error
        except FileNotFoundError as error:
            self.quarantine(id_, FILE_GONE)
            with self._lock:
                if self._missing.size_of(id_) is None:  # it was deleted meanwhile, perhaps after a move to another node
                    raise NotFound("no such chunk here") from error
            raise Corrupt("a stored chunk's file is gone") from error
        except OSError as error:
            refusal = disk_error(error, "a stored chunk cannot be read")
            with self._lock:
                self._record_error(refusal)
            if is_shortage(error):
                raise refusal from error
            self.quarantine(id_, UNREADABLE)
            raise Corrupt(refusal.message) from error

    # ------------------------------------------------------------ care

    def look(self) -> None:
        """Pick up changes that others made to the disk or bucket; call it periodically from a thread.

        Raises: Misconfigured if the store must be reopened: the disk went away or shut down, or another node
        has taken the bucket.
        """
        try:
            self.backend.ensure_ours()
            self._list_again()
            self._retry_unlisted()
            errors = self.backend.look(self._found, self.quarantine)
        except Unreachable as error:  # what is here may be readable all the same
            errors = [error]
        with self._lock:
            if errors:  # that chunks cannot be read matters most
                self._record_error(min(errors, key=lambda error: store_fault(error) == lane_pb2.ONLY_CHANGES))
            elif isinstance(self._last_disk_error, Unreachable | Shortage):  # the error has passed
                self._disk_errors, self._last_disk_error = 0, None

    def _list_again(self) -> None:
        """Make the index agree with the folders that changed. Chunks that are gone count as missing until they are
        back. Other files on a local disk stay out of the index: they may have been set aside in place."""
        unchanged = 0
        for folder in self.backend.changed_folders():
            with contextlib.suppress(OSError):  # reads and the scrubber find out
                unchanged += self._list_folder(folder)
            if self.backend.is_local and unchanged >= LISTED_PER_LOOK:
                return

    def _retry_unlisted(self) -> None:
        if self._unlisted and self._unlisted_retry.is_over(now := time.monotonic()):
            self._unlisted_retry.begin(now)
            for folder in [*self._unlisted]:
                with contextlib.suppress(OSError):
                    self._list_folder(folder)

    def _list_folder(self, folder: int) -> int:
        """Reconcile the index with one folder, without blocking reads or writes. Returns its number of chunks if
        nothing changed, else 0. Raises: OSError, Misconfigured."""
        touched: set[bytes] = set()
        with self._lock:
            known, self._touched = set(self._index.in_folder(folder)), touched
        try:
            with self.watch.timed():
                there = set(self.backend.load(folder))
                self.backend.ensure_ours()
            with self._files_lock, self._lock:
                gone = [chunk for chunk in known - there if chunk[0] not in touched]
                for id_, size_bytes in gone:
                    self._index.remove(id_)
                    self._missing.add(id_, size_bytes)
                takes_all = self._unlisted.pop(folder, None) or not self.backend.is_local
                back = [one for one in there - known if takes_all or self._missing.size_of(one[0])]
                for id_, size_bytes in back:
                    if id_ not in touched:
                        self._found(id_, size_bytes)
            return 0 if gone or back else len(there)
        finally:
            with self._lock:
                self._touched = None

    def _touch(self, id_: bytes) -> None:
        """A listing under way may be wrong about this chunk. The lock is held."""
        if self._touched is not None:
            self._touched.add(id_)

    def _found(self, id_: bytes, size_bytes: int) -> None:
        with self._files_lock, self._lock:
            if id_ not in self._writes or not self.backend.is_scrubbed:  # else the new file may not be durable yet
                self._add(id_, size_bytes)

    @contextlib.contextmanager
    def removing(self, ids: Iterable[bytes]) -> Iterator[None]:
        """A put of these chunks waits for the end of the block: it must not count on a file that is about to go."""
        removed: _Outcome = Future()
        removed.set_running_or_notify_cancel()
        with self._lock:
            self._removals[removed] = set(ids)
        try:
            yield
        finally:
            with self._lock:
                del self._removals[removed]
            removed.set_result(None)

    def quarantine(self, id_: bytes, reason: str) -> None:
        """Set a chunk aside with its reason: from then on it counts as absent. An unknown chunk is ignored.

        Raises: Full, Misconfigured (the disk does not let it be moved: it stays where it is).
        """
        with self.removing([id_]), self._files_lock, self.watch.timed():
            if not self.has(id_):
                return
            try:
                self.backend.set_aside(id_, self.size_of(id_), reason)
            except OSError as error:
                raise disk_error(error, "a broken chunk cannot be set aside") from error
            with self._lock:
                self._index.remove(id_)
                self._missing.add(id_, 0)
                self._touch(id_)

    def delete(self, ids: Iterable[bytes]) -> int:
        """Remove chunks for good; the encrypted bytes of those that were here. Raises: Misconfigured, Unreachable."""
        with self.removing(ids := list(ids)):
            self.backend.ensure_ours()
            return sum(map(self.watch.timed()(self._delete), ids))

    def _delete(self, id_: bytes) -> int:
        with self._files_lock:
            if not self.has(id_):
                return 0
            free = self.backend.take_out(id_, size := self.size_of(id_))
            with self._lock:
                self._index.remove(id_)
                self._touch(id_)
        with contextlib.suppress(OSError):  # emptied at the next opening
            free()
        return size

    def chunks_after(self, id_: bytes, limit: int) -> bytes:
        """The next chunks past an id, b"" for the first: 32 bytes of id and 4 of encrypted size (big-endian) each."""
        with self._lock:
            return self._index.rows_after(id_, limit)

    def missing(self, after: bytes, limit: int) -> list[bytes]:
        """Ids of chunks that were set aside, also before a restart, and have not come back; in order, past `after`."""
        with self._lock:
            return [id_ for id_, _ in CHUNK_ROW.iter_unpack(self._missing.rows_after(after, limit))]

    def status(self) -> lane_pb2.NodeStatusReply:
        """The store's part of its node's status. Raises: Misconfigured (the disk does not answer)."""
        try:
            free_on_disk, refusal = self.backend.free_bytes(), None
        except (Unreachable, ReadOnlyDisk) as error:  # not full: that would have the home delete to make room
            free_on_disk, refusal = 0, error.bare()
        quarantined_count, file_system = self.backend.set_aside_count(), self.backend.file_system
        no_inodes = not free_on_disk and lacks_inodes(self.backend.directory)
        with self._lock:
            trouble = self._last_disk_error or refusal or next(iter(self._unlisted.values()), None)
            used, disk_free = self._index.total_bytes, max(0, free_on_disk - self._reserve_bytes)
            return lane_pb2.NodeStatusReply(
                capacity_bytes=min(self._capacity_bytes, used + disk_free),
                used_bytes=used,
                free_bytes=self._free_bytes(free_on_disk),
                # 0 tells the owner that the disk may be wiped, and an unreadable chunk may be the only copy
                chunk_count=len(self._index) or self.backend.unreadable_count() + len(self._unlisted),
                quarantined_count=quarantined_count,
                reserve_bytes=self._reserve_bytes,
                disk_room_bytes=disk_free,
                disk_errors=self._disk_errors + len(self._unlisted),
                last_disk_error=trouble.message if trouble else "",
                last_disk_hint=trouble.hint if trouble else self.backend.space_hint,
                store_fault=store_fault(trouble),
                lacks_inodes=no_inodes,
                file_system=file_system,
                is_read_only=refusal is not None,
            )

    def _add(self, id_: bytes, size_bytes: int) -> None:
        """A chunk is here. The lock is held."""
        self._index.add(id_, size_bytes)
        self._missing.remove(id_)

    def _free_bytes(self, free_on_disk: int) -> int:
        """What may still be written here, by pledge and reserve. The lock is held."""
        return max(0, min(self._capacity_bytes - self._index.total_bytes, free_on_disk - self._reserve_bytes))

    def _record_error(self, error: CollectiveError | None) -> None:
        """Count an error that only the disk's owner can fix. The lock is held."""
        if isinstance(error, Shortage) and not isinstance(self._last_disk_error, Shortage | None):
            return  # `look` would forget the disk's own errors with it
        if isinstance(error, Misconfigured | Unreachable):
            self._disk_errors += 1
            self._last_disk_error = error.bare()


def were_there(found: list[bool | CollectiveError]) -> list[bool]:
    """For each result of `put_many`, whether the chunk was stored already. Raises: the first error among them."""
    errors = [one for one in found if isinstance(one, CollectiveError)]
    if errors:
        found.clear()  # a reference to a raised error would keep the frames of its traceback alive
        raise errors.pop(0).bare()
    return [one is True for one in found]


async def _outcome(writing: _Outcome) -> CollectiveError | None:
    """Wait for a write to end; its error, or None."""
    error = writing.result() if writing.done() else await asyncio.wrap_future(writing)  # most share a sync
    return error and error.bare()
