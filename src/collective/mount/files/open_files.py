"""Open files: where their bytes are read from, and where writes go.

    a read finds                       and gets
    changes not uploaded yet (dirty)   journal pieces, zeros, and the library's content below them
    that it was replaced elsewhere     the content from before: programs lock a database while they read it, and would
      while a program here locked it   take parts of two for a broken one
    else                               the library's present content, whichever home changed it: a growing file can
                                       be followed

A write is one journal record before the program that wrote goes on; `FileContents` uploads it.

The kernel reports a close(2) twice: `flush` before the program goes on, `release` some time later, when no copy of the
descriptor is left. A handle stops counting as a writer at its release, or earlier if the file is renamed or linked
after its flush (a save by rename): the content must be queued before the new name. It must precede other changes too,
so a file that is flushed and not yet released is queued as it is before the next change (`WriteBack.closing`).
"""

import asyncio
import errno
import os
import stat
from collections.abc import AsyncIterator, Callable, Coroutine, Hashable, Iterable, Iterator
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from itertools import pairwise
from typing import NamedTuple
from weakref import WeakValueDictionary

from collective.catalog.models import NO_CONTENT, Inline, Node, VersionReference
from collective.core.bounded_map import BoundedMap
from collective.core.errors import CollectiveError, NotFound, Unreachable
from collective.core.layout import MAX_CHUNK_SIZE_BYTES, SEGMENT_BYTES
from collective.core.tasks import Tasks
from collective.mount.files.file_contents import FileContents
from collective.mount.files.growth import Growth
from collective.mount.files.handles import (
    CHANGED_HERE,
    REMEMBERED_INODES,
    FileHandle,
    HandleTable,
    KnownEnds,
    OpenInode,
)
from collective.mount.files.kernel_cache import Invalidation
from collective.mount.files.prefetch import Prefetcher
from collective.mount.library_interface import Names, Preparation
from collective.mount.read.contents import Content, content_key
from collective.mount.read.reader import ContentReader
from collective.mount.writeback.dirty_files import DirtyFile
from collective.mount.writeback.extents import BASE, Piece

PAGE_BYTES = 4096
WRITING_FLAGS = (os.O_WRONLY, os.O_RDWR)
KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE = 0x01, 0x02, 0x10
"""Flags of fallocate(2); the kernel refuses others itself. Source: linux/falloc.h."""
PROBE_SECONDS = 8.0  # for one call to learn where a range has zeros already: they may come over a thin line
ZEROED_BYTES = 1 << 20  # written at a time …
MOST_ZEROED_BYTES = 1 << 30  # … and by one call, which has to be answered in time
REVALIDATE_SECONDS = 2.0  # the kernel waits while another program's request holds the folder
DROP_SECONDS = 0.1
"""How long a direct write waits for the kernel to drop old pages. The read of a page may be queued in the kernel behind
such writes; that page is dropped once they are answered."""
LOCK_POLL_SECONDS, LONGEST_LOCK_POLL_SECONDS = 0.02, 1.0
"""Between two checks whether a lock is gone: a program may hold it for one query, or for as long as it runs."""


async def _nothing_cached(stale: Invalidation) -> None:
    """Without a kernel there is nothing to invalidate."""


class OpenedFile(NamedTuple):
    """A file handle, and whether the kernel's cached pages of the inode may stay."""

    handle: int
    keep_cache: bool
    is_cold: bool  # the kernel has no pages of this content


class OpenFiles:
    """All open files of a mount. `written` is None where nothing can be written. A session with the kernel sets
    `is_locked`, `is_locked_exclusively`, `invalidate`, `invalidations_of`, `revalidate` and `catch_up`."""

    def __init__(
        self,
        view: Names,
        reader: ContentReader,
        written: FileContents | None = None,
        preparation: Preparation | None = None,
    ) -> None:
        self._view = view
        self.reader = reader
        self._written = written
        self.preparation = preparation
        lists_quickly = preparation.lists_quickly if preparation is not None else lambda folder: True
        self.prefetcher = Prefetcher(view, self.unread, reader, asyncio.get_running_loop().time, lists_quickly)
        self._invalidations = Tasks()
        self._dirty = written.write_back.dirty.get if written is not None else lambda ino: None
        self.handles: HandleTable[FileHandle] = HandleTable()
        self._open = written.open_inodes if written is not None else {}
        self.open_inos = self._open.keys()
        self._cached_keys = BoundedMap[int, Hashable](REMEMBERED_INODES)
        """By ino, the content whose pages the kernel has; None if that is unknown."""
        self.ends = KnownEnds()
        self._size_locks = WeakValueDictionary[int, asyncio.Lock]()
        self.is_locked_exclusively: Callable[[int], bool] = lambda ino: False
        self.is_locked: Callable[[int], bool] = lambda ino: False
        """Whether a program of this machine has locked the file."""
        self.invalidate: Callable[[Invalidation], Coroutine[None, None, None]] = _nothing_cached
        """Has the kernel drop a name, attributes or pages."""
        self.invalidations_of: Callable[[int], list[asyncio.Future[None]]] = lambda ino: []
        self.revalidate: Callable[[Iterable[bytes]], Coroutine[None, None, None]] | None = None
        self.catch_up: Callable[[Iterable[Invalidation | None]], Coroutine[None, None, None]] | None = None

    async def names_changed(self, names: Iterable[bytes]) -> None:
        """A command has moved or removed these: the next program must not find them in the kernel's cache."""
        if self.revalidate is not None:
            await asyncio.wait({self._invalidations.start(self.revalidate(names))}, timeout=REVALIDATE_SECONDS)

    async def recall(self, ino: int) -> bool:
        """Have this home's other mounts send a file, which may be deferred there; whether that changed it."""
        if self._written is not None:
            with suppress(CollectiveError):
                await self._written.acquire_lease(before := self._view.get(ino))
                return self._view.get(ino) != before
        return False

    async def lock_taken(self, guarded_ino: int, *, is_handover: bool, scans: bool) -> bool:
        """Show a lock file's new holder the present state of the file that it is named after (0: none), and after a
        handover that of all files; whether that was done in time: a page may be on its way from a silent home.
        `scans`: without it only that file and open ones are renewed, not all that the kernel caches."""
        if not is_handover and guarded_ino not in self._open:
            return True
        showing = self._invalidations.start(self._show_present(guarded_ino, is_handover=is_handover, scans=scans))
        await asyncio.wait({showing}, timeout=REVALIDATE_SECONDS)
        return showing.done()

    async def _show_present(self, guarded_ino: int, *, is_handover: bool, scans: bool) -> None:
        """Open files switch at once: if their program locked them before its next read, that would pin the old content.
        The guarded file does even if it is locked exclusively, since mail programs call fcntl(2) first."""
        if scans and self.catch_up is not None:
            await self.catch_up(self.stale())
        elif guarded_ino and is_handover:
            await self.invalidate(Invalidation(guarded_ino, attributes_only=True))
        for opened in [one for one in self._open.values() if is_handover or one.ino == guarded_ino]:
            with suppress(CollectiveError):  # removed, or not readable: its content is the one it had
                size_bytes = self._view.get(opened.ino).size_bytes
                while (growth := opened.growth) and growth.shown_bytes < size_bytes and growth.task:
                    await asyncio.wait({growth.task})
                if opened.is_pinned:  # or a program that locks it next would read parts of both contents
                    await self.invalidate(Invalidation(opened.ino))
                if not opened.handles or self._dirty(opened.ino) is not None:
                    continue
                is_old = opened.key != self._key(self._view.content(self._view.get(opened.ino)))
                is_guarded = is_old and opened.ino == guarded_ino and self.is_locked_exclusively(opened.ino)
                if is_guarded or (is_old and not self.is_locked(opened.ino)):
                    self._unpin(opened)
                    await self.invalidate(Invalidation(opened.ino))

    async def drop_name(self, name: Invalidation, *, holds_inode: bool) -> None:
        """Have the kernel drop a name, for which it locks the folder. A request that `holds_inode` waits only briefly:
        an unlink or rename may hold the folder until it gets that inode."""
        timeout = REVALIDATE_SECONDS if holds_inode else None
        await asyncio.wait({self._invalidations.start(self.invalidate(name))}, timeout=timeout)

    async def wait_for_invalidations(self, node: Node) -> bool:
        """Wait for the running invalidations of a file; whether there were any."""
        opened = self._open.get(node.ino)
        growth = opened and (opened.withheld_growth(node.size_bytes) or opened.growth)
        if catching_up := growth and growth.task:
            await asyncio.wait({catching_up})
        if under_way := self.invalidations_of(node.ino):
            await asyncio.wait(under_way)
        return bool(catching_up or under_way)

    async def stop(self) -> None:
        """Cancel all invalidations, and start no more."""
        self.revalidate, self.catch_up, self.invalidate = None, None, _nothing_cached
        await self._invalidations.cancel()

    def is_open(self, ino: int) -> bool:
        return ino in self._open

    def is_open_for_writing(self, ino: int) -> bool:
        return ino in self._open and any(handle.writes for handle in self._open[ino].handles)

    def node_of_removed(self, ino: int) -> Node:
        """The node of a file that others removed while it is open here. Raises: NotFound when it is not open."""
        opened = self._open.get(ino)
        if opened is None:
            raise NotFound("there is no such file any more")
        dirty = self._dirty(ino) or opened.sent
        return (opened.node if dirty is None else dirty.shown(opened.node)).without_name()

    # ------------------------------------------------------------------ open and close

    def open(
        self, node: Node, flags: int, *, by_root: bool = True, kernel_size: int | None = None, thread: int = 0
    ) -> OpenedFile:
        """One more handle; makes no call. `kernel_size`: the size that the kernel has cached, if that may be stale.

        Raises: OSError (EISDIR, EMFILE), CollectiveError.
        """
        number = self.hold(node, flags)
        handle = self.handles[number]
        opened, handle.by_root, handle.thread = handle.opened, by_root, thread
        if opened.content is not None and not flags & os.O_TRUNC:  # else it was cut off already, and has no reader
            try:
                self.reader.check_right(opened.content.reference)
            except CollectiveError:
                self.release(number)
                raise
        if handle.writes:
            self._count_writer(handle, writing=True)
            self.ends.opened(node.ino, node.size_bytes if kernel_size is None else kernel_size)
            opened.growth = None
        else:
            self._watch_growth(opened, node)
        is_uncached = self._cached_keys.get(node.ino) != opened.key
        may_have_pages = node.ino in self._cached_keys or len(self._cached_keys) >= REMEMBERED_INODES
        # an open that drops pages waits uninterruptibly for those that another program is reading from a silent home
        if is_uncached and may_have_pages:
            opened.dropping_handle = number
        is_cold = is_uncached or bool(opened.dropping_handle)
        self._cached_keys[node.ino] = opened.key
        if len(opened.handles) == 1 or is_cold:
            opened.pages_key = opened.key
        if opened.content is not None and not handle.writes and is_cold:
            self.reader.prepare(opened.content)
        return OpenedFile(number, not opened.dropping_handle, is_cold)

    def hold(self, node: Node, flags: int = os.O_RDONLY) -> int:
        """One more handle, of which the kernel knows nothing yet. Raises: as `open`."""
        if node.is_directory:
            raise OSError(errno.EISDIR, "a directory")
        opened = self._open.get(node.ino) or OpenInode(node.ino, node)
        handle = FileHandle(opened, flags, writes=flags & os.O_ACCMODE in WRITING_FLAGS)
        number = self.handles.add(handle)
        self._open[node.ino] = opened
        opened.handles.add(handle)
        try:
            if self.preparation is not None and len(opened.handles) == 1:
                self.preparation.opened(node)
            if opened.is_pinned and not self.is_locked(node.ino):
                self._unpin(opened)  # the kernel drops its pages when `open` reports another content
            if not opened.is_pinned:
                opened.node = node
            dirty = self._dirty(node.ino)
            if dirty is not None:
                self._use_base(opened, dirty)
            elif node.link_count or opened.key is None:  # else removed while it was open: its content is the one it had
                self._refresh(opened, node, self._view.change_counter())
            return number
        except BaseException:
            self.release(number)
            raise

    def unread(self, node: Node) -> VersionReference | None:
        """The library's content of a file that was not read here lately, if it lies in chunks."""
        if not stat.S_ISREG(node.mode) or node.ino in self._open or self._dirty(node.ino) is not None:
            return None
        contents = self._view.content(node)
        if isinstance(contents, Inline) or self._cached_keys.get(node.ino) == content_key(contents):
            return None
        return contents

    def release(self, number: int) -> None:
        """Close a handle."""
        handle = self.handles.remove(number)
        opened = handle.opened
        self._count_writer(handle, writing=False)
        opened.handles.discard(handle)
        if opened.handles:
            self._watch_growth(opened)
            return
        if opened.seen == CHANGED_HERE:
            self.invalidate_pages(opened.ino)
        if opened.content is not None:
            self.reader.close(opened.content)
        opened.is_pinned = False
        del self._open[opened.ino]
        if self.preparation is not None:
            self.preparation.closed(opened.ino)
        if self._written is not None:
            self._written.released(opened.ino)

    def _count_writer(self, handle: FileHandle, *, writing: bool) -> None:
        """Start or stop counting the handle among the file's writers."""
        if handle.counted == writing or self._written is None:
            return
        handle.counted = writing
        if writing:
            self._written.write_back.opened(handle.opened.ino)
        else:
            self._written.write_back.closed(handle.opened.ino)

    def close_flushed(self, ino: int) -> None:
        """Before a rename or link: flushed handles stop counting as writers, so the content is queued first."""
        opened = self._open.get(ino)
        for handle in opened.handles if opened is not None else ():
            if handle.flushed:
                self._count_writer(handle, writing=False)
        if self._written is not None:
            self._written.write_back.end_deferral(ino)

    def lock_released(self, ino: int) -> None:
        """Before the removal of a file's dot lock: its handles stop counting as writers until their next write, as at
        a close. A handle that is unlocked again and again, as a database's, goes on counting once its changes in place
        have wasted much."""
        opened = self._open.get(ino)
        if opened is None or self._written is None or self._written.write_back.is_in_transaction(ino):
            return  # a transaction would be taken for one whose program died, and other homes would roll it back
        has_wasted_much = self._written.write_back.has_wasted_much(ino)
        for handle in opened.handles:
            if handle.counted and (handle.flushed or not (handle.unlocked and has_wasted_much)):
                handle.unlocked = True
                self._count_writer(handle, writing=False)

    def unlocked_inos(self) -> list[int]:
        """The files that are open for writing, though `lock_released` may have stopped counting that."""
        return [handle.opened.ino for handle in self.handles.values() if handle.unlocked]

    def invalidate_pages(self, ino: int) -> None:
        """Have the kernel drop a file's pages when it is opened next."""
        self._cached_keys[ino] = None

    def _refresh(self, opened: OpenInode, node: Node, counter: int) -> None:
        """Switch a clean file to the library's content as of the change counter `counter`. If others replaced a file
        that a program here has locked, pin the old content instead."""
        contents = self._view.content(node)
        if opened.key is not None and opened.seen == CHANGED_HERE:
            self.invalidate_pages(opened.ino)
        elif opened.key is not None and opened.key != self._key(contents):  # replaced elsewhere
            if not opened.is_pinned and self.is_locked(opened.ino):
                opened.is_pinned = True
                self._invalidations.start(self._unpin_when_unlocked(opened))
            if opened.is_pinned:
                opened.seen = counter
                return
            self.invalidate_pages(opened.ino)
        opened.node, opened.changed = node, None
        self._use(opened, contents)
        opened.seen = counter

    def stale(self) -> Iterator[Invalidation | None]:
        """As `KernelCache.stale`, for the pages of open files. The kernel itself drops them only when it learns of
        another size or date, and for a mapping it never asks. The next read switches to the new content, not this
        method: a program could lock the file before its pages are dropped, and read parts of both contents."""
        for opened in list(self._open.values()):
            before = opened.pages_key
            if self._dirty(opened.ino) is not None:
                opened.pages_key = None
            elif opened.handles:
                with suppress(CollectiveError):  # removed, or not readable: its content is the one it had
                    node = self._view.get(opened.ino)
                    if before != (node.store_id, node.version_id):  # its `content_key`, which spares a query
                        opened.pages_key = self._key(self._view.content(node))
                    if opened.withheld_growth(node.size_bytes):
                        before = opened.pages_key  # `Growth` drops the pages
            yield None if opened.pages_key in (None, before) else Invalidation(opened.ino)

    def as_read(self, node: Node) -> Node:
        """The node to report to the kernel. An open file switches to the content whose size is reported here, so a
        program that locks the file after asking for its size reads no older content."""
        opened = self._open.get(node.ino)
        if opened is None:
            return node
        counter = self._view.change_counter()
        if opened.seen != counter and self._dirty(node.ino) is None:
            with suppress(NotFound):
                node = self._view.get(node.ino)
                growth = opened.withheld_growth(node.size_bytes)  # the old content stays as long as its size is shown
                if growth is None or growth.shown_bytes != opened.node.size_bytes or self.is_locked(node.ino):
                    self._refresh(opened, node, counter)
        if opened.is_pinned:
            opened.cached_reads += 1
            return opened.node
        growth = opened.withheld_growth(node.size_bytes)
        return node if growth is None else node._replace(size_bytes=growth.shown_bytes)

    def _watch_growth(self, opened: OpenInode, node: Node | None = None) -> None:
        """Withhold sizes beyond the present one, unless a program may write: it would overwrite what is withheld."""
        if opened.growth is None and not any(handle.writes for handle in opened.handles):
            with suppress(CollectiveError):  # removed, or not readable: it grows no more
                size_bytes = (node or self._view.get(opened.ino)).size_bytes
                opened.growth = Growth(opened.ino, size_bytes, self._invalidations, self._invalidate)

    async def _invalidate(self, stale: Invalidation) -> None:
        await self.invalidate(stale)  # which `stop` replaces

    async def _unpin_when_unlocked(self, opened: OpenInode) -> None:
        """Switch a pinned file to its new content once the lock is gone and the kernel has no old pages."""
        pause = LOCK_POLL_SECONDS
        while opened.is_pinned:
            await asyncio.sleep(pause)
            pause = min(2 * pause, LONGEST_LOCK_POLL_SECONDS)
            if self.is_locked(opened.ino):
                continue
            reads = opened.cached_reads
            await self.invalidate(Invalidation(opened.ino))
            if opened.cached_reads == reads and opened.is_pinned and not self.is_locked(opened.ino):
                self._unpin(opened)

    def _unpin(self, opened: OpenInode) -> None:
        """Switch to the library's present content. The kernel must drop its pages."""
        opened.is_pinned = False
        with suppress(NotFound):
            opened.node = self._view.get(opened.ino)
            self._use(opened, self._view.content(opened.node))

    def _use_base(self, opened: OpenInode, dirty: DirtyFile) -> None:
        """Switch to the base of a dirty file."""
        opened.seen, opened.changed = CHANGED_HERE, dirty
        opened.is_pinned = False
        self._use(opened, dirty.base)

    @staticmethod
    def _key(contents: Inline | VersionReference) -> Hashable:
        return hash(contents) if isinstance(contents, Inline) else content_key(contents)

    def _use(self, opened: OpenInode, contents: Inline | VersionReference) -> None:
        """Read the file's stored bytes from `contents` from now on."""
        key = self._key(contents)
        if key == opened.key:
            return
        before, opened.content, opened.inline = opened.content, None, NO_CONTENT
        if isinstance(contents, Inline):
            opened.inline = contents
        else:
            opened.content = self.reader.open(contents)
        if opened.key is None:
            pass  # `open` checks whether the kernel's pages are of this content
        elif opened.seen == CHANGED_HERE and self._cached_keys.get(opened.ino) is not None:
            self._cached_keys[opened.ino] = key  # the changes went through the kernel's pages
        else:
            self.invalidate_pages(opened.ino)  # it may have pages of both
        opened.key = key
        if before is not None:
            self.reader.close(before)

    # ------------------------------------------------------------------ reading

    async def read(self, number: int, offset: int, length: int) -> bytes | memoryview:
        """The bytes are valid until the caller's next `await`. Raises: OSError, CollectiveError, TimeoutError."""
        handle = self.handles[number]
        opened = handle.opened
        opened.note_open_finished(number)
        if not (direct := bool(handle.flags & os.O_DIRECT)):
            opened.cached_reads += 1
            opened.cached_end = max(opened.cached_end, offset + length)
        pieces = self._plan(opened, offset, length)
        end = pieces[-1].end if pieces else offset + length
        content = opened.content
        is_needed = partial(self._needs, opened, content, offset, length)
        try:
            if pieces is not None and (len(pieces) != 1 or pieces[0].seq != BASE):
                return await self._read_pieces(opened, pieces, offset, is_needed, direct=direct)
            if content is None:
                return opened.inline.data[offset:end]
            if offset >= content.last_quarter and self.reader.is_nearly_played(content):
                self.prefetcher.nearly_played(opened.ino)
            content.thread = handle.thread
            end = min(end, content.size_bytes)
            return await self.reader.read(content, offset, end - offset, is_needed, direct=direct)
        except Unreachable:
            if is_needed() or not _reads_base(pieces):  # the latter: the journal has failed
                raise
            found = await self.read(number, offset, length)
            # The kernel pads a short answer with zeros, and keeps its old size if that was invalidated during the read.
            # It repeats read-ahead that failed. Source: fuse_read_update_size in the kernel's fs/fuse/file.c.
            if offset + len(found) < end and not direct:
                raise
            return found

    def _plan(self, opened: OpenInode, offset: int, length: int) -> list[Piece] | None:
        """Change to the file's present content. The pieces of this range, if the file is dirty."""
        if (dirty := self._dirty(opened.ino)) is not None:
            self._use_base(opened, dirty)
            return dirty.plan(offset, length)
        if opened.seen != (counter := self._view.change_counter()):
            try:
                self._refresh(opened, self._view.get(opened.ino), counter)
            except NotFound:  # removed: its content is the one it had
                if opened.sent is not None:
                    self._use_base(opened, opened.sent)
        return None

    def _needs(self, opened: OpenInode, content: Content | None, offset: int, length: int) -> bool:
        """Whether this range still has bytes of that content. Once a file is overwritten, the kernel makes opens, stats
        and listings wait for the reads under way, so those must not wait for the old content's home."""
        try:
            pieces = self._plan(opened, offset, length)
        except CollectiveError:  # a database that fails for a moment does not end the wait
            return True
        return opened.content is content and _reads_base(pieces)

    async def _read_pieces(
        self, opened: OpenInode, pieces: list[Piece], offset: int, is_needed: Callable[[], bool], *, direct: bool
    ) -> bytes | memoryview:
        assert self._written is not None
        if not pieces:
            return b""
        if len(pieces) == 1 and pieces[0].seq > 0:
            return self._written.read_piece(pieces[0])
        content, inline = opened.content, opened.inline
        whole = bytearray(pieces[-1].end - offset)
        below = []
        for piece in pieces:  # the journal first: its records may be settled while the base is read
            if piece.seq > 0:
                whole[piece.start - offset : piece.end - offset] = self._written.read_piece(piece)
            elif piece.seq == BASE:
                below.append(piece)
        for piece in below:
            if content is None:
                data: bytes | memoryview = inline.data[piece.start : piece.end]
            else:
                data = await self.reader.read(content, piece.start, piece.end - piece.start, is_needed, direct=direct)
            whole[piece.start - offset : piece.end - offset] = data
        return memoryview(whole)

    # ------------------------------------------------------------------ writing

    async def write(
        self, handle: FileHandle, offset: int, data: bytes, *, appends: bool | None = None, is_mapped: bool = False
    ) -> None:
        """`appends` None: the request's flags are not known. Raises: OSError (EBADF, ENOSPC), CollectiveError."""
        if not handle.writes or self._written is None:
            raise OSError(errno.EBADF, "not open for writing")
        opened = handle.opened
        handle.flushed = False
        self._count_writer(handle, writing=True)
        at_end = self.ends.wrote(opened.ino, offset, offset + len(data))
        if appends is None:
            appends = bool(handle.flags & os.O_APPEND) and (at_end or not _may_be_mapped(opened, offset))
        async with self._size_lock(opened.ino) if appends else nullcontext():
            await self._written.acquire_lease(opened.node)
            dirty = self._dirty(opened.ino)
            if dirty is None:  # the first write after an upload
                try:
                    opened.node = self._view.get(opened.ino)
                except NotFound:
                    opened.node = self.node_of_removed(opened.ino)
            if appends:  # the kernel's offset is the end as it saw it last: others may have appended since
                offset = (dirty or opened.node).size_bytes
            await self._written.write(opened.node, offset, data, is_append=appends, is_mapped=is_mapped)
        opened.seen = CHANGED_HERE

    async def fill(self, node: Node, content: bytes) -> None:
        """Write the content of a new file, of which the kernel knows nothing. Raises: as `write`."""
        number = self.open(node, os.O_WRONLY).handle
        try:
            await self.write(self.handles[number], 0, content)
            self.flush(number)
        finally:
            self.release(number)

    def _size_lock(self, ino: int) -> asyncio.Lock:
        """Keeps a truncation out of a change that relies on the file's size. The kernel does not lock the inode for
        O_TRUNC. Source: fuse_open in the kernel's fs/fuse/file.c."""
        return self._size_locks.setdefault(ino, asyncio.Lock())

    async def drop_old_pages(self, opened: OpenInode) -> None:
        """Call it after a direct write. The kernel drops cached pages when such a write begins, but not those that
        other programs read until it ends. Source: generic_file_direct_write in the kernel's mm/filemap.c."""
        if opened.dropped_reads != opened.cached_reads:
            await asyncio.wait({self._invalidations.start(self._drop_pages(opened))}, timeout=DROP_SECONDS)

    async def _drop_pages(self, opened: OpenInode) -> None:
        """Have the kernel drop the pages that it has or waits for."""
        reads = opened.cached_reads
        await self.invalidate(Invalidation(opened.ino))
        opened.dropped_reads = max(opened.dropped_reads, reads)

    def attributes_changed(self, node: Node) -> None:
        """A program of this machine changed the file's attributes."""
        opened = self._open.get(node.ino)
        if opened is not None:
            opened.node = node

    async def truncate(self, node: Node, size_bytes: int) -> None:
        """Raises: OSError (EISDIR, EROFS), CollectiveError."""
        async with self.changing(node) as written, self._size_lock(node.ino):
            await written.truncate(await self._leased(node), size_bytes)
            self.ends.cut(node.ino, size_bytes)

    async def preallocate(self, node: Node, mode: int, start: int, end: int) -> None:
        """Reserve space for [start, end), or make it zeros, as the flags of fallocate(2) in `mode` say. Raises:
        OSError, CollectiveError."""
        async with self.changing(node) as written, self._size_lock(node.ino):
            if mode & (PUNCH_HOLE | ZERO_RANGE):
                zeros_end = min(end, (await self._leased(node)).size_bytes)
                if zeros_end - start > MOST_ZEROED_BYTES:
                    raise OSError(errno.EOPNOTSUPP, "so many zeros would have to be written")
                if start < zeros_end:
                    await self._zero(written, node, start, zeros_end)
            if not mode & PUNCH_HOLE:
                node, keep_size = await self._leased(node), bool(mode & KEEP_SIZE)
                await written.reserve(node, start, end, keep_size=keep_size)
                if end > node.size_bytes and not keep_size:
                    self.ends.cut(node.ino, end)

    async def _zero(self, written: FileContents, node: Node, start: int, end: int) -> None:
        """Write zeros, except over a sparse file's holes: they would take space in the journal, and count as new chunks
        until they are sent. Of a chunk with data only the first piece is read."""
        probe_from = start if (self._dirty(node.ino) or node).hole_bytes else end
        loop = asyncio.get_running_loop()
        deadline = loop.time() + PROBE_SECONDS
        for at, up_to in pairwise([start, *range(start - start % ZEROED_BYTES + ZEROED_BYTES, end, ZEROED_BYTES), end]):
            zeros = bytes(up_to - at)
            await asyncio.sleep(0)  # `fstrim` on a disk image would hold up other programs for a second
            if at >= probe_from and loop.time() < deadline:
                try:
                    async with asyncio.timeout_at(deadline):
                        if await self._holds(node.ino, at, zeros):
                            continue
                    probe_from = at - at % MAX_CHUNK_SIZE_BYTES + MAX_CHUNK_SIZE_BYTES
                except CollectiveError, TimeoutError:  # its holders are away or slow
                    probe_from = end
            await written.write(await self._leased(node), at, zeros)

    async def _holds(self, ino: int, offset: int, data: bytes) -> bool:
        """Whether an open file has these bytes; one segment is read first. Raises: as `read`."""
        if (opened := self._open.get(ino)) is None:
            return False
        for part in (data[:SEGMENT_BYTES], data):
            pieces = self._plan(opened, offset, len(part)) or [Piece(offset, offset + len(part), BASE, 0)]
            if opened.is_pinned:  # reads get an earlier content than the one that is changed
                return False
            if bytes(await self._read_pieces(opened, pieces, offset, lambda: True, direct=True)) != part:
                return False
        return True

    @asynccontextmanager
    async def changing(self, node: Node) -> AsyncIterator[FileContents]:
        """Count as a writer of the file inside the block, whether a program has it open or not. Raises: OSError
        (EISDIR, EROFS)."""
        if node.is_directory:
            raise OSError(errno.EISDIR, "a directory")
        if self._written is None:
            raise OSError(errno.EROFS, "the mount is read-only")
        self._written.write_back.opened(node.ino)
        try:
            yield self._written
        finally:
            opened = self._open.get(node.ino)
            if opened is not None:
                opened.seen, opened.growth = CHANGED_HERE, None
                self._watch_growth(opened)
            self._written.write_back.closed(node.ino)

    async def _leased(self, node: Node) -> Node:
        """Acquire the file's lease, and return its present node; valid until the caller's next `await`."""
        assert self._written is not None
        await self._written.acquire_lease(node)
        with suppress(NotFound):  # removed while it is open: no other home changes it
            return self._view.get(node.ino)
        return node

    def reserved_bytes(self, ino: int) -> int:
        """The space that is reserved for a file and not filled yet."""
        return self._written.write_back.dirty.need.reserved.left_of(ino) if self._written is not None else 0

    def flush(self, number: int) -> None:
        """close(2). Raises: the error that the content met on its way to the library."""
        handle = self.handles[number]
        handle.opened.note_open_finished(number)
        if handle.writes and self._written is not None:
            handle.flushed = True
            self._written.write_back.closing(handle.opened.ino)

    async def fsync(self, number: int) -> None:
        """Raises: OSError, CollectiveError: what was written may not be safe."""
        handle = self.handles[number]
        if self._written is not None:
            await self._written.sync(handle.opened.ino)

    async def sync_names(self) -> None:
        """What was changed so far survives power loss. Raises: CollectiveError."""
        if self._written is not None:
            await self._written.write_back.journal.sync()


def _reads_base(pieces: list[Piece] | None) -> bool:
    return pieces is None or any(piece.seq == BASE for piece in pieces)


def _may_be_mapped(opened: OpenInode, offset: int) -> bool:
    """Whether a write may be the write-back of mapped pages: the kernel sends those through any writable handle, also
    one that appends."""
    return offset % PAGE_BYTES == 0 and any(handle.flags & os.O_ACCMODE == os.O_RDWR for handle in opened.handles)
