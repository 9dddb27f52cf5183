"""The file system's operations in plain values: names, attributes, open files, changes.

Independent of FUSE's library: raises the kinds of core.errors and OSError. A read-only mount has no `changes`, and
refuses every change with EROFS. What the kernel has cached is noted in `kernel_cache`, so that it can be invalidated.
"""

import asyncio
import errno
import os
import stat
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace

from collective.catalog.models import Node
from collective.core.address import MAX_NAME_BYTES
from collective.core.errors import CollectiveError, NotFound
from collective.mount.changes.operations import RENAME_EXCHANGE, AttributeChange, NewInode
from collective.mount.changes.tree_changes import TreeChanges
from collective.mount.files.kernel_cache import Entry, Invalidation, KernelCache
from collective.mount.files.listings import Listings
from collective.mount.files.looked_up_again import LookedUpAgain
from collective.mount.files.open_files import OpenedFile, OpenFiles
from collective.mount.files.prefetch import has_chunks
from collective.mount.library_interface import Names, Space
from collective.mount.writeback.sqlite_journal import SHARED_MEMORY_SUFFIX, SIDECAR_SUFFIXES

INVALIDATION_ROUNDS = 3  # for one open: a file may change all the time
MAXIMUM_LOOKS = 10  # for a file that others replace again and again
CHANGING_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_TRUNC
SET_IDS = stat.S_ISUID | stat.S_ISGID
XATTR_FAMILIES = (b"user.", b"trusted.")
"""Attributes that programs keep; `security.` and `system.` (ACLs) mean something to one machine's kernel only."""
AFTER_ALL_NAMES = b"\xff" * MAX_NAME_BYTES  # a listing from there on has no unsent removals to pass


class FileSystem:
    """One mounted tree, by inos of the names. `now` is monotonic seconds. `view` is the names as this mount shows
    them. Reading, syncing and flushing a file are the methods of `files`; reading a directory those of `listings`."""

    def __init__(
        self,
        view: Names,
        files: OpenFiles,
        kernel_cache: KernelCache,
        now: Callable[[], float],
        space: Callable[[], Awaitable[Space]],
        changes: TreeChanges | None = None,
    ) -> None:
        self._view = view
        self._files = files
        self._kernel_cache = kernel_cache
        self._now = now
        self.space = space
        self._changes = changes
        self.preparation = files.preparation
        self.root_ino = view.root().ino
        revision = view.change_counter if changes is None else changes.revision
        self.listings = Listings(view, files, kernel_cache, now, revision)
        self.again = LookedUpAgain(view, files)
        self.read, self.flush = files.read, files.flush
        self.fsync, self.fsyncdir = files.fsync, files.sync_names
        self._stood = (0, 0)  # an inode that was there, and the library's change counter then
        self._logs_made_here: set[int] = set()
        self._removed: dict[int, Node] = {}  # directories and pipes removed here, until the kernel forgets them
        self.generations: dict[int, int] = {}  # FUSE generation by ino, of directories removed here; else 0

    def _note_cached(self, node: Node, parent_ino: int = 0, name: bytes = b"") -> Node:
        """The kernel caches a node, as the entry `name` of `parent_ino` when given."""
        self._kernel_cache.add(node, self._now(), parent_ino, name)
        self._files.ends.set_known_size(node.ino, node.size_bytes)
        return node

    # ------------------------------------------------------------------ names

    def getattr(self, ino: int, thread: int = 0) -> Node:
        try:
            node = self._view.get(ino)
        except NotFound:
            used = self._files.node_of_removed(ino) if self._files.is_open(ino) else self._still_in_use(ino)
            node = used or self.again.get(thread, ino)
            self._kernel_cache.add_removed(node)
            return node
        return self._note_cached(self._files.as_read(node))

    def stored_bytes(self, node: Node) -> int:
        """The space that a file occupies: its size, less the holes that fallocate(2) has not reserved."""
        holes = node.hole_bytes and max(0, node.hole_bytes - self._files.reserved_bytes(node.ino))
        return max(0, node.size_bytes - holes)

    def is_gone(self, ino: int) -> bool:
        """Whether this inode was removed since the kernel found it by a name."""
        looked_at = (ino, self._view.change_counter())
        if looked_at == self._stood:  # programs ask one folder for many names that are not there
            return False
        try:
            self._view.get(ino)
        except NotFound:
            return self._still_in_use(ino) is None or self._is_replaced(ino)
        except CollectiveError:
            return False
        self._stood = looked_at
        return False

    def _is_replaced(self, ino: int) -> bool:
        """Whether something stands at the path by which the kernel found this inode, which is gone."""
        names: dict[int, bytes] = {}  # by inode: what was cached at different times may lead in a circle
        while ino not in names and (entry := self._kernel_cache.name_of(ino)) is not None:
            names[ino], ino = entry[1], entry[0]
        try:
            for name in reversed(names.values()):
                ino = self._view.lookup(ino, name).ino
        except CollectiveError:
            return False
        return bool(names)

    def ino_of_handle(self, number: int) -> int:
        """Raises: OSError (EBADF)."""
        return self._files.handles[number].opened.ino

    def path_of(self, ino: int) -> bytes:
        """For messages: a path from the mount's top. It begins with `...` where its top is not known any more."""
        names: dict[int, bytes] = {}
        while ino not in names and ino != self.root_ino:
            if (place := self._kernel_cache.name_of(ino) or self._view.place_of(ino)) is None:
                break
            names[ino], ino = place[1], place[0]
        return b"/".join([b"" if ino == self.root_ino else b"...", *reversed(names.values())])

    def lookup(self, parent_ino: int, name: bytes, thread: int = 0) -> Node:
        """`.` and `..` are asked of an inode that the kernel forgot, when an NFS server shows an old handle of it.

        Raises: OSError (ENAMETOOLONG), CollectiveError.
        """
        if name == b".":
            return self.getattr(parent_ino)
        if name == b"..":
            return self.getattr(self._view.parent(parent_ino))
        if len(name) > MAX_NAME_BYTES:
            raise OSError(errno.ENAMETOOLONG, "a name has 255 bytes at most")
        self.listings.looked_up(parent_ino, name)
        node = self._view.lookup(parent_ino, name)
        for _ in range(MAXIMUM_LOOKS):
            if self.again.keeps(thread, node):
                break
            node = self._view.lookup(parent_ino, name)
        self._kernel_cache.note_lookup(node.ino, thread)
        return self._note_cached(self._files.as_read(node), parent_ino, name)

    def readlink(self, ino: int, thread: int = 0) -> bytes:
        node = self.again.get(thread, ino)
        if not stat.S_ISLNK(node.mode):
            raise OSError(errno.EINVAL, "not a symbolic link")
        return node.symlink_target or b""

    def _changing(self) -> TreeChanges:
        if self._changes is None:
            raise OSError(errno.EROFS, "the mount is read-only")
        return self._changes

    async def make(self, parent_ino: int, name: bytes, new: NewInode) -> Node:
        """mkdir, mknod, symlink."""
        return self._added_name(parent_ino, name, await self._changing().make(parent_ino, name, new))

    async def link(self, ino: int, parent_ino: int, name: bytes) -> Node:
        return self._added_name(parent_ino, name, await self._changing().link(ino, parent_ino, name))

    async def unlink(self, parent_ino: int, name: bytes) -> None:
        if name.endswith(SIDECAR_SUFFIXES) and self._may_be_used_elsewhere(parent_ino, name):
            raise OSError(errno.EBUSY, "a program at another mount may use it")
        removed = await self._changing().remove(parent_ino, name, of_directory=False)
        self._removed_name((parent_ino, name), removed.ino)
        self._keep_removed(removed)

    def _may_be_used_elsewhere(self, parent_ino: int, name: bytes) -> bool:
        """Whether SQLite is about to remove a log that a program at another mount may still write. It sees no locks of
        other mounts, so it takes itself for the database's last user. Such a log is empty here, since its content stays
        at the writing mount; only `-shm` has content at each mount. SQLite ignores the refusal."""
        try:
            log = self._view.lookup(parent_ino, name)
            database = self._view.lookup(parent_ino, name.rpartition(b"-")[0])
        except CollectiveError:
            return False
        has_content = log.size_bytes > 0 and not name.endswith(SHARED_MEMORY_SUFFIX)
        is_ours = has_content or log.ino in self._logs_made_here
        self._logs_made_here.discard(log.ino)
        return not is_ours and self._files.is_locked(database.ino)

    async def rmdir(self, parent_ino: int, name: bytes) -> None:
        removed = await self._changing().remove(parent_ino, name, of_directory=True)
        self._removed_name((parent_ino, name), removed.ino)
        self._keep_removed(removed)

    async def rename(self, old: Entry, new: Entry, flags: int) -> None:
        replaced = await self._changing().rename(old, new, flags)
        exchanged = bool(flags & RENAME_EXCHANGE)
        self.listings.renamed(old, new, replaces=exchanged or replaced is not None)
        self._kernel_cache.renamed(old, new, self._now(), exchanged=exchanged)
        self._kernel_cache.changed_here(old[0])
        self._kernel_cache.changed_here(new[0])
        if replaced is not None:
            self._kernel_cache.ctime_changed_here(replaced.ino)
            self._keep_removed(replaced)

    def _keep_removed(self, node: Node) -> None:
        """Programs use working directories and named pipes without a handle of this mount.

        The kernel never revives a directory's inode. If the removal is refused, another generation gives it a new one.
        """
        self._stood = (0, 0)  # the change counter moves only when the removal is committed
        if node.is_directory or stat.S_ISFIFO(node.mode):
            self._removed[node.ino] = node.without_name()
        if node.is_directory:
            self.generations[node.ino] = self.generations.get(node.ino, 0) + 1

    def _still_in_use(self, ino: int) -> Node | None:
        """A directory or pipe without a name that is open, or is a process's working directory."""
        opened = (handle.node.without_name() for handle in self.listings.handles.values() if handle.node.ino == ino)
        return self._removed.get(ino) or next(opened, None)

    def forgotten(self, inos: Iterable[int]) -> None:
        """The kernel dropped these inodes: no program has them open or as its working directory."""
        for ino in inos:
            if (entry := self._kernel_cache.name_of(ino)) is not None:  # none of a file that was removed here
                self.listings.drop_cached(entry[0])
            if self._removed.pop(ino, None):
                try:
                    self._view.get(ino)  # if it is back, the kernel may know it by its new generation
                except CollectiveError:
                    self.generations.pop(ino, None)

    def _added_name(self, parent_ino: int, name: bytes, node: Node) -> Node:
        self.listings.name_changed(parent_ino, name, is_new=True)
        self._kernel_cache.changed_here(parent_ino)
        return self._note_cached(node, parent_ino, name)

    def _removed_name(self, entry: Entry, removed: int) -> None:
        """Update the kernel's cache after a removal that the kernel asked for."""
        self.listings.name_changed(*entry, is_new=False)
        self._kernel_cache.removed(entry, removed, self._now())
        self._kernel_cache.changed_here(entry[0])
        self._kernel_cache.ctime_changed_here(removed)

    def standing(self, parent_ino: int, name: bytes, ino: int) -> Node | None:
        """The node, if the name still belongs to that inode: others may have moved what was just made."""
        try:
            node = self._view.lookup(parent_ino, name)
        except CollectiveError:
            return None
        return node if node.ino == ino else None

    # ------------------------------------------------------------------ attributes

    async def set_attributes(self, ino: int, asked: AttributeChange, *, by_root: bool = True) -> Node:
        changes = self._changing()
        asked = _without_set_ids(self._view.get(ino), asked, by_root=by_root)
        if asked.size_bytes is not None:
            await self._files.truncate(changes.writable(ino), asked.size_bytes)
        if not asked.is_size_only:
            await changes.set_attributes(ino, asked)
        self._kernel_cache.changed_here(ino)
        node = self.getattr(ino)
        self._files.attributes_changed(node)
        return node

    async def _content_changes(self, node: Node, *, by_root: bool) -> None:
        """Before a program writes to a file, or empties it."""
        asked = _without_set_ids(node, AttributeChange(size_bytes=0), by_root=by_root)
        if asked.mode is not None:
            await self._changing().set_attributes(node.ino, AttributeChange(mode=asked.mode))
            self._files.attributes_changed(self._view.get(node.ino))

    def getxattr(self, ino: int, name: bytes, thread: int = 0) -> bytes:
        """Raises: OSError (ENODATA, ENOTSUP)."""
        try:
            return self.again.xattrs(thread, ino)[name]
        except KeyError:
            _check_xattr(name)
            raise OSError(errno.ENODATA, "no such attribute") from None

    def listxattr(self, ino: int, thread: int = 0) -> Sequence[bytes]:
        return sorted(self.again.xattrs(thread, ino))

    async def setxattr(self, ino: int, name: bytes, value: bytes | None) -> None:
        """`value` None removes it."""
        _check_xattr(name)
        await self._changing().set_xattr(ino, name, value)
        self._kernel_cache.ctime_changed_here(ino)

    # ------------------------------------------------------------------ directories

    def opendir(self, ino: int) -> int:
        """An unreadable folder refuses here, and is never an empty one."""
        if ino in self._removed:  # a working directory; the kernel lists it as empty without asking
            return self.listings.open(self._removed[ino])
        node = self._view.get(ino)
        if not node.is_directory:
            raise OSError(errno.ENOTDIR, "not a directory")
        self._view.list(ino, AFTER_ALL_NAMES, 1)
        return self.listings.open(node)

    # ------------------------------------------------------------------ files

    async def open(self, ino: int, flags: int, *, by_root: bool = True, thread: int = 0) -> OpenedFile:
        """Makes no call, but for O_TRUNC. Raises: OSError (EROFS, EISDIR, ESTALE, …), CollectiveError."""
        to_read = not flags & CHANGING_FLAGS
        if self.preparation is not None:
            await self.preparation.file(ino)
        found = self.again.opens(thread, ino) if to_read else None
        if found is None:
            found = await self.check_name(ino, flags, thread)
        if found is None and to_read and self.again.is_retrying(thread) and self.is_gone(ino):
            found = self._files.node_of_removed(ino)  # reached without a name: /proc/self/fd, /proc/self/exe
        return await self._open(ino, flags, found, by_root=by_root, thread=thread)

    async def _open(self, ino: int, flags: int, found: Node | None, *, by_root: bool, thread: int = 0) -> OpenedFile:
        """As `open`, once the inode's name is verified. `found` is the node, if that check looked it up."""
        node = self._changing().writable(ino) if flags & CHANGING_FLAGS else found or self._view.get(ino)
        empties = flags & os.O_TRUNC and not node.is_directory
        # until its handle counts as a writer, an emptied file would be sent as a version of its own
        async with self._files.changing(node) if empties else nullcontext():
            if empties:
                await self._content_changes(node, by_root=by_root)
                await self._files.truncate(node, 0)
                self._kernel_cache.changed_here(ino)
                node = self._view.get(ino)
                self._files.ends.set_known_size(ino, node.size_bytes)  # the kernel cuts it too
            node = await self._with_present_size(node)
            kernel_size = self._kernel_cache.size_of(ino)
            opened = self._files.open(node, flags, by_root=by_root, kernel_size=kernel_size, thread=thread)
        entry = self._kernel_cache.name_of(ino)
        is_stored = self._files.handles[opened.handle].opened.content is not None  # rsync opens what it just wrote
        if entry is not None and is_stored and not flags & os.O_WRONLY and opened.is_cold and has_chunks(node):
            asyncio.get_running_loop().call_soon(self._files.prefetcher.opened, *entry, node)  # after the reply
        return opened

    async def _with_present_size(self, node: Node) -> Node:
        """Have the kernel ask for the size of a file that others changed, or it cuts the new content where the old one
        ended. The node as it is after that. Raises: OSError (ESTALE).

        No invalidation may follow the open: the kernel would ignore the size that it is asking for at that moment.
        Source: attr_version in the kernel's fs/fuse/inode.c.
        """
        for rounds_left in reversed(range(INVALIDATION_ROUNDS)):
            has_waited = rounds_left > 0 and await self._files.wait_for_invalidations(node)
            if not has_waited:
                if (stale := self._kernel_cache.stale_attributes(node)) is None:
                    break
                await self._files.invalidate(stale)
            try:
                node = self._view.get(node.ino)
            except NotFound:
                if not self._files.is_open(node.ino):  # so its unsent content was dropped with its name
                    raise OSError(errno.ESTALE, "the file was removed") from None
        return node

    async def check_name(self, ino: int, flags: int, thread: int, *, holds_inode: bool = False) -> Node | None:
        """Verify that the names which the kernel has cached for an inode still refer to it. After a rename at another
        mount or home, the program would get the wrong file. Returns the node, if a name had to be looked up. `flags`
        are those of open(2). `holds_inode`: the kernel has locked the inode for this request, as for truncate(2).

        Raises: OSError (ESTALE), upon which Linux walks the whole path anew. Source: path-lookup.rst, LOOKUP_REVAL.
        """
        node, is_stale = None, False
        for entry in self._kernel_cache.possibly_stale_names(ino, self._now()):
            if flags & CHANGING_FLAGS and self._changes is not None:
                with suppress(NotFound):  # the folder is gone too
                    await self._changes.refresh_names(entry[0])
            if (node := self.standing(*entry, ino)) is None:
                await self._files.drop_name(Invalidation(*entry, stale_for=ino), holds_inode=holds_inode)
                for other in self._stale_names_of_file_at(entry):  # the kernel looks again only once
                    await self._files.drop_name(Invalidation(*other), holds_inode=holds_inode)
                is_stale = True
        # Only where the content would be lost: an NFS server passes ESTALE on to programs that have the file open.
        if flags & os.O_TRUNC and self._kernel_cache.needs_lookup(ino, thread, self._now()):
            self._kernel_cache.note_lookup(ino, thread)  # a retry through /proc/self/fd or a bind mount sends none
            is_stale = True
        if is_stale:
            raise OSError(errno.ESTALE, "the name stands for another file since")
        return node

    def _stale_names_of_file_at(self, entry: Entry) -> list[Entry]:
        try:
            ino = self._view.lookup(*entry).ino
        except CollectiveError:
            return []
        names = self._kernel_cache.possibly_stale_names(ino, self._now())
        return [name for name in names if self.standing(*name, ino) is None]

    async def create(self, parent_ino: int, name: bytes, new: NewInode, flags: int) -> tuple[OpenedFile, Node]:
        """open(2) with O_CREAT, of a name the kernel did not find."""
        exclusive = bool(flags & os.O_EXCL)
        try:
            node: Node = await self._changing().make(parent_ino, name, new, exclusive=exclusive)
        except FileExistsError:
            if exclusive:
                raise
            node = self.lookup(parent_ino, name)  # another program made it since the kernel looked
            if not (stat.S_ISREG(node.mode) or node.is_directory):  # the kernel takes such an answer for EIO
                raise OSError(errno.ESTALE, "a link or device has the name") from None
            # Not `open`, which may have the kernel forget the name: for that it waits until this request is answered.
            opened = await self._open(node.ino, flags, node, by_root=not new.uid)
            return opened, self.getattr(node.ino)  # as it is after a truncation
        if name.endswith(SIDECAR_SUFFIXES):
            self._logs_made_here.add(node.ino)
        if not node.link_count and self._changing().is_placeholder(node.ino):
            flags = os.O_RDONLY
        self._added_name(parent_ino, name, node)
        return self._files.open(node, flags, by_root=not new.uid), node

    async def write(
        self,
        number: int,
        offset: int,
        data: bytes,
        *,
        by_root: bool | None = None,
        appends: bool | None = None,
        is_mapped: bool = False,
    ) -> None:
        """The data is in the journal when this returns. `by_root` None: the writing user is unknown, and the user that
        opened the file counts. Raises: OSError, CollectiveError."""
        handle = self._files.handles[number]
        opened = handle.opened
        opened.note_open_finished(number)
        try:
            if opened.node.mode & SET_IDS:
                await self._content_changes(opened.node, by_root=handle.by_root if by_root is None else by_root)
            await self._files.write(handle, offset, data, appends=appends, is_mapped=is_mapped)
        except BaseException:
            self._files.invalidate_pages(opened.ino)  # the kernel may keep the refused bytes in its pages
            raise
        self._kernel_cache.changed_here(opened.ino)
        if handle.flags & os.O_DIRECT and offset < opened.cached_end:
            await self._files.drop_old_pages(opened)

    def release(self, number: int) -> None:
        self._files.handles[number].opened.note_open_finished(number)  # a reader's close(2) sends no flush
        self._files.release(number)

    async def preallocate(self, ino: int, mode: int, offset: int, length: int) -> None:
        """fallocate(2). Raises: OSError (EOPNOTSUPP, EFBIG, …), CollectiveError (Full, …)."""
        node = self._changing().writable(ino)
        await self._content_changes(node, by_root=False)
        await self._files.preallocate(node, mode, offset, offset + length)
        self._kernel_cache.changed_here(ino)


def _without_set_ids(node: Node, asked: AttributeChange, *, by_root: bool) -> AttributeChange:
    """The change, extended to clear set-user-id and set-group-id bits when the file's content or owner changes.

    Root may change the content and leave them. Where the group cannot execute its bit has another meaning, and root
    leaves it. With libfuse 3.17 and later the kernel leaves all of this to the file system, before that O_TRUNC alone.
    Source: write(2), chown(2); setattr_should_drop_suidgid in the kernel's fs/attr.c.
    """
    given = asked.uid is not None or asked.gid is not None
    if not stat.S_ISREG(node.mode) or not (given or (asked.size_bytes is not None and not by_root)):
        return asked
    mode = stat.S_IMODE(node.mode) if asked.mode is None else asked.mode
    dropped = stat.S_ISUID | (stat.S_ISGID if not by_root or mode & stat.S_IXGRP else 0)
    return replace(asked, mode=mode & ~dropped) if mode & dropped else asked


def _check_xattr(name: bytes) -> None:
    if not name.startswith(XATTR_FAMILIES):
        raise OSError(errno.ENOTSUP, "the mount keeps user. and trusted. attributes")
