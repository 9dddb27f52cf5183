"""What programs write into files: into the journal at once, from there into the library (`WriteBack`).

Of a home's mounts, one at a time may change a file. Another one asks for the file's lease; this one sends what it has,
gives the lease up, and the other one continues from there. So two programs that append to one log at two mounts lose no
line, however long they keep it open.

    file made here, its create not sent     no other home knows it; the coordinator grants the lease with the create
    every other                             asked for at the first change, kept until recalled

A lease that cannot be had (the coordinator is away, its holder cannot send what it has) does not prevent writing: what
does not fit then is kept under a conflict name, as between homes.
"""

import asyncio
import errno
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial

from collective.catalog.models import DataStore, Inline, Node, VersionReference, path_text
from collective.core.errors import NotFound, Refused, Unreachable
from collective.core.layout import CHUNKS_PER_PAGE, INLINE_LIMIT_BYTES, MAX_CHUNK_SIZE_BYTES, MAX_VERSION_PAGES
from collective.core.observe import Observer
from collective.mount.changes.leases import Leases
from collective.mount.changes.store_rules import StoreRules
from collective.mount.changes.view import TreeView
from collective.mount.coordinator_interface import Committer
from collective.mount.files.handles import OpenInode
from collective.mount.writeback.dirty_files import Base, DirtyFile, base_size
from collective.mount.writeback.extents import Piece
from collective.mount.writeback.pipeline import WriteBack
from collective.mount.writeback.sqlite_journal import JOURNAL_SUFFIXES, LOG_SUFFIX, SHARED_MEMORY_SUFFIX, SqliteJournal
from collective.mount.writeback.storage_need import ChangedChunks

LEVEL_SECONDS = 10.0
"""How long an fsync in a DataStore of level `two` waits for the second home. After that it logs a warning, and succeeds
with the local copy."""

LEASE_SECONDS = 12.0  # longer than a holder may take to send what it has
LARGE_BYTES = 1 << 38  # smaller files are within every limit
REWRITE_SHARE = 2  # a rewritten document may have grown: require space for this multiple of its old size
BLOCK_BYTES = 4096  # the file system's, as `df` tells it


class FileContents:
    """The changed contents of one mount; its nodes are those that the view gives out. `wall_ns` is the time of day."""

    def __init__(
        self,
        view: TreeView,
        rules: StoreRules,
        leases: Leases,
        write_back: WriteBack,
        committer: Committer,
        wall_ns: Callable[[], int],
        observer: Observer,
    ) -> None:
        self._view = view
        self._rules = rules
        self._leases = leases
        self._dirty = write_back.dirty
        self._journal = write_back.journal
        self.write_back = write_back
        self._committer = committer
        self._wall_ns = wall_ns
        self._observer = observer
        self.open_inodes: dict[int, OpenInode] = {}  # by ino; `OpenFiles` adds and removes them
        self.unreplicated_syncs: dict[str, int] = {}
        """By DataStore path, how many fsyncs in a row have not reached the second home that it asks for."""

    async def acquire_lease(self, node: Node) -> None:
        """Try to get the file's lease. With it, the library has what this home's other mounts wrote to the file, and
        only this mount changes it, until the caller's next `await`."""
        if (
            node.store_id is None
            or not node.link_count
            or self.write_back.is_leased_by_create(node.store_id, node.number)
        ):
            return
        if self._dirty.get(node.ino) is None:
            await self.write_back.throttle(node.store_id)
        keys = ((node.store_id, node.number),)
        if not self._leases.holds(keys) and self._leases.are_available:
            with suppress(Unreachable):
                await self._leases.acquire(keys, LEASE_SECONDS)

    @asynccontextmanager
    async def _keeping_lease(self, node: Node) -> AsyncIterator[None]:
        """Acquire the lease again after a wait for space, during which another mount may take it. A lease that could
        not be had before is not waited for twice."""
        key = node.store_id or b"", node.number
        was_held = self.write_back.is_leased_by_create(*key) or self._leases.holds((key,))
        yield
        if was_held and not self._leases.holds((key,)):
            await self.acquire_lease(node)

    def read_piece(self, piece: Piece) -> bytes:
        """The bytes of a piece that lies in the journal. Raises: Corrupt, Unreachable (the disk fails)."""
        return self._journal.read(piece.seq, piece.skip, piece.end - piece.start)

    async def write(
        self, node: Node, offset: int, data: bytes, *, is_append: bool = False, is_mapped: bool = False
    ) -> None:
        """The data is in the journal when this returns. The `offset` of an append is only for checking limits: another
        home's content may arrive until the base is read. `is_mapped`: the kernel writes pages of a mapping back. Their
        program would not learn of a refusal, so they are kept even without quota or space at the nodes.

        Raises: OSError (EFBIG, EDQUOT), Full.
        """
        end = offset + len(data)
        if not data:
            return
        if not is_mapped:
            await self._check_size(node, end)
        if _is_zeros(data) and self._has_zeros(node, offset, end):
            async with self._keeping_lease(node):
                await self._wait_for_zeros_space(node, offset, end)
            file = self._begin(node)
            file.zeros_bytes += len(data)
            end = file.size_bytes + len(data) if is_append else end
            is_after_gap = end - len(data) - BLOCK_BYTES >= file.size_bytes
            file.appended_zeros_bytes += len(data) if is_after_gap else max(0, end - file.size_bytes)
            self._extend(file, end)
        else:
            if self._dirty.get(node.ino) is None and not self._journal.fits(len(data)):
                async with self._keeping_lease(node):  # once begun, it would hold up a recall and keep its old base
                    await self._journal.wait_for_space(len(data), is_mapped=is_mapped)
            file = self._begin(node)
            offset = file.size_bytes if is_append else offset
            await self.write_back.write(file, offset, data, self._wall_ns(), is_mapped=is_mapped)

    def _has_zeros(self, node: Node, start: int, end: int) -> bool:
        """Whether nothing is stored in [start, end)."""
        file = self._dirty.get(node.ino)
        return file.has_zeros(start, end) if file is not None else start >= base_size(self._base(node))

    async def _wait_for_zeros_space(self, node: Node, offset: int, end: int) -> None:
        """Wait for space for zeros that are written into a hole, and kept only as the file's size.

        Where the mount has no fallocate, the C library's posix_fallocate writes a zero into each block, a million times
        for 4 GB. So the file's new size must fit at the nodes, unless a gap before the zeros indicates a sparse file.
        Raises: Full.
        """

        def more() -> int:
            file = self._dirty.get(node.ino)
            if file is None:
                return end - base_size(self._base(node)) if node.link_count else 0
            zeros_bytes = file.appended_zeros_bytes + end - file.size_bytes  # without gaps that were left before
            return 0 if file.unowned else min(zeros_bytes, end - base_size(file.base) - file.chunks.changed_bytes)

        if offset - BLOCK_BYTES < (self._dirty.get(node.ino) or node).size_bytes < end:
            await self.write_back.wait_for_node_space(more)
        await self._journal.wait_for_space(0)

    def _extend(self, file: DirtyFile, end: int) -> None:
        """Add zeros up to `end`. The file may be longer already: its base can be newer than the caller's node."""
        self.write_back.truncate(file, max(file.size_bytes, end), self._wall_ns())

    async def truncate(self, node: Node, size_bytes: int) -> None:
        """As `write`."""
        await self._check_size(node, size_bytes)
        async with self._keeping_lease(node):
            if not size_bytes:
                await self.write_back.save_deferred(node.ino, self._rules.fits_quota, is_rewritten=True)
                await self._wait_for_rewrite_space(node)
            await self._journal.wait_for_space(0)
        file = self._begin(node, empties=not size_bytes)
        self.write_back.truncate(file, size_bytes, self._wall_ns())
        self._dirty.need.reserved.cut(file.ino, size_bytes)
        self._dirty.need.reserved.update(file.ino, size_bytes, file.hole_bytes, is_stored=False)

    async def reserve(self, node: Node, start: int, end: int, *, keep_size: bool) -> None:
        """Reserve space for [start, end), and extend the file to `end` unless `keep_size`. Raises: as `write`."""
        await self._check_size(node, end)
        reserved = self._dirty.need.reserved

        def more() -> int:
            if (file := self._dirty.get(node.ino)) is None:
                return reserved.more_for(node.ino, start, end, node.size_bytes, node.hole_bytes)
            unchanged_bytes = max(0, file.size_bytes - file.chunks.changed_bytes)  # changed chunks have their space
            return reserved.more_for(node.ino, start, end, file.size_bytes, min(file.hole_bytes, unchanged_bytes))

        async with self._keeping_lease(node):
            await self._journal.wait_for_space(0)
            if node.link_count:
                await self.write_back.wait_for_node_space(more)
                reserved.reserve(node.ino, end, more())
        file = self._dirty.get(node.ino) or node
        if end > file.size_bytes and not keep_size:
            self._extend(self._begin(node), end)

    def refresh_reservation(self) -> None:
        """Check one file that has reserved space, each in turn: others may have removed or filled it."""
        reserved = self._dirty.need.reserved
        if (ino := reserved.next()) is not None:
            try:
                node = self._view.get(ino)
            except NotFound:
                reserved.release(ino)
            except Refused:
                return  # until the DataStore's key arrives
            else:
                is_stored, is_unfinished = self._dirty.get(ino) is None, self.write_back.is_unfinished(ino)
                reserved.update(ino, node.size_bytes, node.hole_bytes, is_stored=is_stored, is_unfinished=is_unfinished)

    async def _wait_for_rewrite_space(self, node: Node) -> None:
        """Programs empty a file to rewrite it (editors, `cp`). The old content keeps its space at the nodes, as an
        earlier version. So if the new one would not fit, the truncation must fail, while the file still has its
        content.

        Raises: Full, OSError (EDQUOT).
        """
        if node.store_id is not None and node.link_count:
            await self._rules.check_quota(self._view.store(node.store_id), 0, self.write_back.drop_removed)
        dirty = self._dirty.get(node.ino)
        in_library = dirty.base_limit if dirty is not None else node.size_bytes
        if not node.link_count or in_library <= INLINE_LIMIT_BYTES:
            return
        anew = min(REWRITE_SHARE * in_library, MAX_CHUNK_SIZE_BYTES)
        chunks = dirty.chunks if dirty is not None else ChangedChunks(in_library)
        await self.write_back.wait_for_node_space(partial(chunks.more_for, 0, anew))
        await self._journal.wait_for_space(anew)

    async def _check_size(self, node: Node, size_bytes: int) -> None:
        """Raises: OSError (EFBIG) for a file that no version could hold, and EDQUOT. A spent quota refuses the first
        change of a file, while that is whole; later ones need quota only to make it larger than it was."""
        if node.store_id is not None and node.link_count:
            dirty = self._dirty.get(node.ino)
            # the quota still counts what was cut off
            counted_bytes = node.size_bytes if dirty is None else max(dirty.size_bytes, base_size(dirty.base))
            more_bytes = max(0, size_bytes - counted_bytes)
            if dirty is not None and not more_bytes:
                return
            if await self._rules.check_quota(self._view.store(node.store_id), more_bytes, self.write_back.drop_removed):
                await self.acquire_lease(node)  # another mount may have taken the lease meanwhile
        if size_bytes > LARGE_BYTES and node.store_id is not None:
            chunk_size = self._view.store(node.store_id).chunk_size_bytes
            if size_bytes > MAX_VERSION_PAGES * CHUNKS_PER_PAGE * chunk_size:
                raise OSError(errno.EFBIG, "the file would be too large")

    def _begin(self, node: Node, *, empties: bool = False) -> DirtyFile:
        """The dirty file, created if need be. The caller must change it before any `await`: only a change keeps it in
        the table, or takes it out again. Raises: OSError (ESTALE: it was removed meanwhile, and is not open),
        Corrupt (the change could never be sent)."""
        file, is_open = self._dirty.get(node.ino), node.ino in self.open_inodes
        if file is None or not is_open:
            try:
                node = self._view.get(node.ino)
            except NotFound:
                if not is_open:
                    raise OSError(errno.ESTALE, "the file was removed") from None
                node = node.without_name()
        if file is None:
            assert node.store_id is not None, "a file lies in a DataStore"
            base = self._base(node)
            if isinstance(base, Inline) and not empties:
                base.check()
            file = self._dirty.begin(node.ino, node.store_id, base, node.mtime_ns)
            place = self._view.place_of(node.ino)
            file.sqlite_journal = place and self._as_sqlite_journal(*place)
            file.is_shared_memory = place is not None and self._is_shared_memory(*place)
            if not node.link_count or file.is_shared_memory:
                self.write_back.orphan(node.ino)
        if is_open:
            self.open_inodes[node.ino].changed = file
        return file

    def _as_sqlite_journal(self, folder_ino: int, name: bytes) -> SqliteJournal | None:
        if name.endswith(JOURNAL_SUFFIXES):
            with suppress(NotFound, Refused):
                database = self._view.lookup(folder_ino, name.rpartition(b"-")[0])
                return SqliteJournal(database.ino, is_log=name.endswith(LOG_SUFFIX))
        return None

    def _is_shared_memory(self, folder_ino: int, name: bytes) -> bool:
        """Whether a name belongs to a database that is open here. Other files may end so too: `libxcb-shm`."""
        if name.endswith(SHARED_MEMORY_SUFFIX):
            with suppress(NotFound):
                return self._view.lookup(folder_ino, name.removesuffix(SHARED_MEMORY_SUFFIX)).ino in self.open_inodes
        return False

    def _base(self, node: Node) -> Base:
        """The content that the library has now. Raises: OSError (ESTALE)."""
        try:
            return self._view.content(node)
        except NotFound:
            raise OSError(errno.ESTALE, "the file was removed elsewhere") from None

    def released(self, ino: int) -> None:
        """No program has the file open any more."""
        self.write_back.released(ino)
        self._view.overlay.drop(ino)

    async def sync(self, ino: int) -> None:
        """fsync: survives power loss, and holds the level its DataStore asks for. Raises: Full, …"""
        self.write_back.synced(ino)
        await self._journal.sync()
        self.write_back.check_journal()
        self.write_back.raise_problem(ino)
        try:
            node = self._view.get(ino)
        except NotFound:
            return  # removed elsewhere while it is open: no home will hold it
        if node.store_id is not None and node.link_count:
            await self._reach_level(node, self._view.store(node.store_id))

    async def _reach_level(self, node: Node, store: DataStore) -> None:
        """Where the DataStore asks for two homes, wait for the second copy. Without one, log a warning and accept the
        local copy. Raises: what keeps the content from this home's own nodes; Refused if the owner has refused it."""
        if not store.asks_for_two_homes:
            return
        level, reason = "", f"this home has not stored it within {LEVEL_SECONDS:.0f} s"
        try:
            async with asyncio.timeout(LEVEL_SECONDS):
                await self.write_back.flush(store.feed_id, node.ino, patient=False)
                reason = "no second home has confirmed it"
                content = self._view.content(self._view.get(node.ino))
                version_id = content.version_id if isinstance(content, VersionReference) else b""
                level = await self._committer.await_level(store.feed_id, version_id, "two", LEVEL_SECONDS)
        except (Unreachable, TimeoutError) as error:
            reason = str(error) or reason
        path = path_text(store.path)
        refusal = await self._rules.refusal_of(store, node)
        if level == "two" and refusal is None:
            self.unreplicated_syncs.pop(path, None)
        else:
            self.unreplicated_syncs[path] = self.unreplicated_syncs.get(path, 0) + 1
            self._observer.warning("mount.level_not_reached", path=path, level="local", reason=refusal or reason)
        if refusal is not None:
            raise Refused(f"{store.owner} refused it: {refusal}", "see `collective pending`")


def _is_zeros(data: bytes) -> bool:
    return not data[0] and not data[-1] and data.count(0) == len(data)
