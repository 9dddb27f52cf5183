"""Handles the kernel's requests: pyfuse3's calls translated, errors mapped, deadlines set.

Every exception that leaves a handler must be a FUSEError, else its caller hangs for ever: all handlers are wrapped in
`_at_once` or `_in_time`. A buffer returned by `read` is written to the kernel before the event loop gets its turn, so
views into cache slots are safe.

What the kernel does by itself: permission bits and access(2) (default_permissions), locks within the mount (flock and
fcntl: no handler, so it keeps them itself), the umask of the caller, `.` and `..` in paths. Its write-back cache stays
off: a write is journalled before the program that wrote goes on.
"""

import asyncio
import errno
import os
import stat
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import cache, partial, wraps
from math import inf
from typing import Any, Concatenate

import pyfuse3

from collective.catalog.models import Node, path_text
from collective.core.bounded_map import BoundedMap
from collective.core.disk_errors import READ_ONLY
from collective.core.errors import CollectiveError, Misconfigured, NotFound, codes_of
from collective.core.observe import Observer
from collective.core.tasks import Tasks
from collective.mount.changes.operations import AttributeChange, NewInode
from collective.mount.files.file_system import FileSystem
from collective.mount.files.open_files import OpenedFile
from collective.mount.kernel.deadlines import Deadlines
from collective.mount.kernel.direct_io import DirectIo
from collective.mount.kernel.interrupts import Interrupts
from collective.mount.settings import MountSettings

KERNEL_ROOT_INO = 1
BLOCK_BYTES = 4096
FILE_HANDLE_CALLS = ("read", "write", "flush", "fsync", "release")
REFUSALS = (errno.EACCES, errno.EPERM, errno.EDQUOT, errno.ENOSPC, errno.EFBIG)
LOG_AGAIN_SECONDS = 60.0
LATE_NAMES_SECONDS = 1.0  # the request that waits for them may itself hold their folder
MOST_LOCK_HOLDERS = 256  # threads that have yet to wait so
MOST_LOGGED = 1000  # reasons that are remembered
READ_BLOCK_BYTES = 1 << 20  # st_blksize: what `cp` and `cat` read at a time


type Handler[**P, T] = Callable[Concatenate[Operations, P], Coroutine[Any, Any, T]]


def _at_once[**P, T](handler: Callable[Concatenate[Operations, P], T]) -> Handler[P, T]:
    """For a handler that never waits: whatever it raises becomes an errno."""

    @wraps(handler)
    async def answer(self: Operations, /, *args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return handler(self, *args, **kwargs)
        except Exception as error:
            raise self.refusal(error, handler, args) from None

    return answer


def _in_time[**P, T](handler: Handler[P, T]) -> Handler[P, T]:
    """For a handler that may wait: as `_at_once`, and too late is EIO."""
    reads = handler.__name__ == "read"

    @wraps(handler)
    async def answer(self: Operations, /, *args: P.args, **kwargs: P.kwargs) -> T:
        deadlines = self.read_deadlines if reads else self.deadlines
        worker = deadlines.begin()
        try:
            return await handler(self, *args, **kwargs)
        except asyncio.CancelledError:
            if not deadlines.is_late(worker):
                raise
            raise self.refusal(TimeoutError(), handler, args) from None
        except Exception as error:
            raise self.refusal(error, handler, args) from None
        finally:
            deadlines.end(worker)

    return answer


@cache
def _inode_places(handler: Callable[..., object]) -> list[int]:
    """Which of its arguments, after `self`, are inodes."""
    code = handler.__code__
    return [place for place, name in enumerate(code.co_varnames[1 : code.co_argcount]) if "inode" in name]


def _errno_of(error: Exception) -> int:
    if isinstance(error, CollectiveError):
        return errno.EIO if error.is_local and isinstance(error, Misconfigured) else codes_of(error).errno  # a disk
    return (isinstance(error, OSError) and error.errno) or errno.EIO  # a TimeoutError has no number


class Operations(pyfuse3.Operations):
    """The handlers. Those of a read-only mount are the same: the kernel refuses changes itself (`ro`)."""

    supports_dot_lookup = True  # without it a file that an NFS server has not asked for lately is a stale handle
    enable_writeback_cache = False
    enable_acl = False

    def __init__(self, files: FileSystem, settings: MountSettings, observer: Observer) -> None:
        super().__init__()
        self._observer = observer
        self.deadlines = Deadlines(settings.deadline_seconds)
        self.read_deadlines = Deadlines(settings.deadline_seconds + settings.away_seconds)
        self.direct_io = DirectIo()
        self.late_names = Tasks()  # see `Invalidator.catch_up`
        self._lock_holders = BoundedMap[int, bool](MOST_LOCK_HOLDERS)  # by thread id
        self._interrupts = Interrupts()
        self._logged_at = BoundedMap[tuple[str, str], float](MOST_LOGGED)
        self._files = files
        self._listings = files.listings
        self._settings = settings
        self._root_ino = files.root_ino
        self._shown_bits = ~(settings.umask or 0)
        by_type = {stat.S_IFREG: settings.file_perms, stat.S_IFDIR: settings.dir_perms}
        self._fixed_modes = {kind: kind | bits for kind, bits in by_type.items() if bits is not None}

    @property
    def is_waiting(self) -> bool:
        """Whether any request waits at this moment."""
        return bool(self.deadlines.due or self.read_deadlines.due)

    def refusal(self, error: Exception, handler: Callable[..., object], asked: Sequence[Any]) -> pyfuse3.FUSEError:
        """The answer for what a handler raised with these arguments. What is unexpected is EIO. That and REFUSALS are
        logged.

        The kernel may know an inode that another mount or home has replaced since. To ESTALE it answers by looking for
        the name again, once; ENOENT would tell a program that a file is gone which was there all the while.
        """
        if isinstance(error, NotFound):
            is_gone = any(self._files.is_gone(self._ino(asked[place])) for place in _inode_places(handler))
            number = errno.ESTALE if is_gone else errno.ENOENT
        elif (number := _errno_of(error)) == errno.EIO:
            self._log_failure(handler, asked, error, number)
            self._listings.drop_cached()  # a change may have been made all the same
            if isinstance(error, CollectiveError) and error.message.startswith(READ_ONLY):  # a disk of this home
                number = errno.EROFS
        elif number in REFUSALS:
            self._log_failure(handler, asked, error, number)
        if number == errno.ESTALE and isinstance(asked[-1], pyfuse3.RequestContext):
            self._files.again.begin(asked[-1].pid)
        return pyfuse3.FUSEError(number)

    def _log_failure(self, handler: Callable[..., object], asked: Sequence[Any], error: Exception, number: int) -> None:
        """Say why a program gets an errno; the same reason or refusal once a minute, since programs try again."""
        operation = handler.__name__
        reason = error.message if isinstance(error, CollectiveError) else str(error) or "it took too long"
        now = asyncio.get_running_loop().time()
        key = operation, reason if number == errno.EIO else errno.errorcode[number]  # a refusal may name the file
        if now - self._logged_at.get(key, -inf) < LOG_AGAIN_SECONDS:
            return
        self._logged_at[key] = now
        kind, hint = type(error).__name__, error.hint if isinstance(error, CollectiveError) else ""
        path = path_text(self._path_asked(handler, asked))
        log = (
            partial(self._observer.error, "mount.call_failed")
            if number == errno.EIO
            else partial(self._observer.warning, "mount.call_refused")
        )
        log(operation=operation, path=path, kind=kind, reason=reason, hint=hint)

    def _path_asked(self, handler: Callable[..., object], asked: Sequence[Any]) -> bytes:
        """Of the file or folder in a request, from the mount's top; empty where that is not known."""
        with suppress(Exception):  # what failed for the request may fail again
            if handler.__name__ in FILE_HANDLE_CALLS:
                return self._files.path_of(self._files.ino_of_handle(asked[0]))
            if 0 in _inode_places(handler):
                is_entry = handler.__code__.co_varnames[1].startswith("parent")  # (parent, name, …)
                name = b"/" + asked[1] if is_entry else b""
                return self._files.path_of(self._ino(asked[0])) + name
        return b""

    def _ino(self, ino: int) -> int:
        return self._root_ino if ino == KERNEL_ROOT_INO else ino

    # ------------------------------------------------------------------ names

    @_in_time
    async def lookup(self, parent_inode: int, name: bytes, ctx: pyfuse3.RequestContext) -> pyfuse3.EntryAttributes:
        parent = self._ino(parent_inode)
        if self._files.preparation is not None:
            await self._files.preparation.folder(parent, name)
        return self._attributes(self._files.lookup(parent, name, ctx.pid))

    @_in_time
    async def getattr(self, inode: int, ctx: pyfuse3.RequestContext) -> pyfuse3.EntryAttributes:
        if self._lock_holders.pop(ctx.pid, False):
            await self.late_names.ended(LATE_NAMES_SECONDS)
        return self._attributes(self._files.getattr(self._ino(inode), ctx.pid))

    @_at_once
    def readlink(self, inode: int, ctx: pyfuse3.RequestContext) -> bytes:
        return self._files.readlink(inode, ctx.pid)

    async def forget(self, inode_list: Sequence[tuple[int, int]]) -> None:
        """Inode numbers come from the names and live for ever; nothing is kept per lookup but what was removed."""
        self._files.forgotten(ino for ino, _ in inode_list)

    @_in_time
    async def statfs(self, ctx: object) -> pyfuse3.StatvfsData:
        space = await self._files.space()
        answer = pyfuse3.StatvfsData()
        answer.f_bsize = answer.f_frsize = BLOCK_BYTES
        answer.f_blocks = space.total_bytes // BLOCK_BYTES
        answer.f_bfree = answer.f_bavail = space.free_bytes // BLOCK_BYTES
        answer.f_namemax = 255
        return answer

    @_in_time
    async def mkdir(
        self, parent_inode: int, name: bytes, mode: int, ctx: pyfuse3.RequestContext
    ) -> pyfuse3.EntryAttributes:
        return await self._make(parent_inode, name, stat.S_IFDIR | stat.S_IMODE(mode), ctx)

    @_in_time
    async def mknod(
        self, parent_inode: int, name: bytes, mode: int, rdev: int, ctx: pyfuse3.RequestContext
    ) -> pyfuse3.EntryAttributes:
        return await self._make(parent_inode, name, mode, ctx, rdev=rdev)

    @_in_time
    async def symlink(
        self, parent_inode: int, name: bytes, target: bytes, ctx: pyfuse3.RequestContext
    ) -> pyfuse3.EntryAttributes:
        return await self._make(parent_inode, name, stat.S_IFLNK | 0o777, ctx, target)

    async def _make(
        self, parent: int, name: bytes, mode: int, ctx: pyfuse3.RequestContext, target: bytes = b"", rdev: int = 0
    ) -> pyfuse3.EntryAttributes:
        new = NewInode(mode, ctx.uid, ctx.gid, rdev, target)
        return self._entry(parent, name, await self._files.make(self._ino(parent), name, new), ctx.pid)

    @_in_time
    async def link(
        self, inode: int, new_parent_inode: int, new_name: bytes, ctx: pyfuse3.RequestContext
    ) -> pyfuse3.EntryAttributes:
        node = await self._files.link(self._ino(inode), self._ino(new_parent_inode), new_name)
        return self._entry(new_parent_inode, new_name, node, ctx.pid)

    @_in_time
    async def unlink(self, parent_inode: int, name: bytes, ctx: object) -> None:
        await self._files.unlink(self._ino(parent_inode), name)

    @_in_time
    async def rmdir(self, parent_inode: int, name: bytes, ctx: object) -> None:
        await self._files.rmdir(self._ino(parent_inode), name)

    @_in_time
    async def rename(
        self,
        parent_inode_old: int,
        name_old: bytes,
        parent_inode_new: int,
        name_new: bytes,
        flags: int,
        ctx: object,
    ) -> None:
        old = (self._ino(parent_inode_old), name_old)
        await self._files.rename(old, (self._ino(parent_inode_new), name_new), flags)

    # ------------------------------------------------------------------ attributes

    @_in_time
    async def setattr(
        self,
        inode: int,
        attr: pyfuse3.EntryAttributes,
        fields: pyfuse3.SetattrFields,
        fh: int | None,
        ctx: pyfuse3.RequestContext,
    ) -> pyfuse3.EntryAttributes:
        if fields.update_size and fh is None:
            await self._files.check_name(self._ino(inode), os.O_TRUNC, ctx.pid, holds_inode=True)
        # With a fixed owner a chown is ignored. After a refusal rsync would skip its chmod, and leave private files.
        asked = AttributeChange(
            mode=stat.S_IMODE(attr.st_mode) if fields.update_mode else None,
            uid=attr.st_uid if fields.update_uid and self._settings.uid is None else None,
            gid=attr.st_gid if fields.update_gid and self._settings.gid is None else None,
            size_bytes=attr.st_size if fields.update_size else None,
            atime_ns=attr.st_atime_ns if fields.update_atime else None,
            mtime_ns=attr.st_mtime_ns if fields.update_mtime else None,
        )
        return self._attributes(await self._files.set_attributes(self._ino(inode), asked, by_root=not ctx.uid))

    @_at_once
    def getxattr(self, inode: int, name: bytes, ctx: pyfuse3.RequestContext) -> bytes:
        # The kernel asks this before every write: answered before anything else is looked at.
        if name == b"security.capability":
            raise OSError(errno.ENODATA, "no such attribute")
        return self._files.getxattr(self._ino(inode), name, ctx.pid)

    @_at_once
    def listxattr(self, inode: int, ctx: pyfuse3.RequestContext) -> Sequence[bytes]:
        return self._files.listxattr(self._ino(inode), ctx.pid)

    @_in_time
    async def setxattr(self, inode: int, name: bytes, value: bytes, ctx: object) -> None:
        await self._files.setxattr(self._ino(inode), name, value)

    @_in_time
    async def removexattr(self, inode: int, name: bytes, ctx: object) -> None:
        await self._files.setxattr(self._ino(inode), name, None)

    # ------------------------------------------------------------------ directories

    @_in_time
    async def opendir(self, inode: int, ctx: object) -> int:
        if self._files.preparation is not None:
            await self._files.preparation.folder(self._ino(inode), b"")
        return self._files.opendir(self._ino(inode))

    @_at_once
    def readdir(self, fh: int, start_id: int, token: pyfuse3.ReaddirToken) -> None:
        attributes, reply, fill = self._blank_attributes(), pyfuse3.readdir_reply, self._fill

        def add(entries: Sequence[tuple[int, bytes, Node]]) -> int:
            for added, (position, name, node) in enumerate(entries):
                if not reply(token, name, fill(attributes, node), position):
                    return added
            return len(entries)

        self._listings.fill_reply(fh, start_id, add)

    def read_names(self, fh: int, position: int, size_bytes: int) -> bytes | None:
        """As `readdir`, where no attributes are needed, else None. pyfuse3 does not call it, `NamesAlone` does."""
        try:
            if self._listings.needs_attributes(fh, position):
                return None
            return self._listings.read_names(fh, position, size_bytes)
        except Exception as error:
            raise self.refusal(error, Operations.read_names, (fh,)) from None

    @_in_time
    async def fsyncdir(self, fh: int, datasync: bool) -> None:
        await self._files.fsyncdir()

    @_at_once
    def releasedir(self, fh: int) -> None:
        self._listings.releasedir(fh)

    # ------------------------------------------------------------------ files

    @_in_time
    async def create(
        self, parent_inode: int, name: bytes, mode: int, flags: int, ctx: pyfuse3.RequestContext
    ) -> tuple[pyfuse3.FileInfo, pyfuse3.EntryAttributes]:
        new = NewInode(stat.S_IFREG | stat.S_IMODE(mode), ctx.uid, ctx.gid)
        direct = os.O_DIRECT if self.direct_io.suits(flags) else 0
        opened, node = await self._files.create(self._ino(parent_inode), name, new, flags | direct)
        entry = self._entry(parent_inode, name, node, ctx.pid)
        return self._file_info(opened, flags, ctx.pid, direct=bool(direct)), entry

    @_in_time
    async def open(self, inode: int, flags: int, ctx: pyfuse3.RequestContext) -> pyfuse3.FileInfo:
        direct = os.O_DIRECT if flags & os.O_TRUNC and self.direct_io.suits(flags) else 0
        try:
            opened = await self._files.open(inode, flags | direct, by_root=not ctx.uid, thread=ctx.pid)
        except NotFound:  # replaced since its name was looked up: the kernel looks again, once
            raise OSError(errno.ESTALE, "another file has the name") from None
        return self._file_info(opened, flags, ctx.pid, direct=bool(direct))

    def _file_info(self, opened: OpenedFile, flags: int, thread: int, *, direct: bool) -> pyfuse3.FileInfo:
        self._interrupts.openers[opened.handle] = thread, bool(flags & os.O_DIRECT)
        if direct:
            self.direct_io.handles.add(opened.handle)
        return pyfuse3.FileInfo(fh=opened.handle, direct_io=direct, keep_cache=opened.keep_cache)

    @_in_time
    async def read(self, fh: int, off: int, size: int) -> bytes:
        read = self._interrupts.watch(fh, size, self._files.read(fh, off, size))
        return await read  # type: ignore[return-value]  # any buffer will do

    @_in_time
    async def write(self, fh: int, off: int, buf: bytes) -> int:
        direct = self.direct_io.arrived(fh)
        by_root = None if direct is None else direct.by_root
        appends, is_mapped = self.direct_io.appends(), self.direct_io.is_mapped
        await self._files.write(fh, off, buf, by_root=by_root, appends=appends, is_mapped=is_mapped)
        if direct is not None and direct.must_sync:
            await self._files.fsync(fh)
        return len(buf)

    @_in_time
    async def preallocate(self, inode: int, mode: int, offset: int, length: int) -> None:
        """fallocate(2); pyfuse3 does not call it, `Preallocation` does."""
        await self._files.preallocate(self._ino(inode), mode, offset, length)

    @_at_once
    def flush(self, fh: int) -> None:
        if self._settings.read_only:  # nothing is written at a close: the kernel asks no more
            raise OSError(errno.ENOSYS, "the mount is read-only")
        self._files.flush(fh)

    @_in_time
    async def fsync(self, fh: int, datasync: bool) -> None:
        await self._files.fsync(fh)

    @_at_once
    def release(self, fh: int) -> None:
        self.direct_io.handles.discard(fh)
        self._interrupts.openers.pop(fh, None)
        self._files.release(fh)

    def _entry(self, parent: int, name: bytes, node: Node, thread: int) -> pyfuse3.EntryAttributes:
        """The reply for a new name. The kernel may cache the name only if it still refers to this inode."""
        if self.late_names:
            self._lock_holders[thread] = True
        found = self._attributes(node)
        if self._files.standing(self._ino(parent), name, node.ino) is None:
            found.entry_timeout = 0
        return found

    def _attributes(self, node: Node) -> pyfuse3.EntryAttributes:
        return self._fill(self._blank_attributes(), node)

    def _blank_attributes(self) -> pyfuse3.EntryAttributes:
        """With what is the same for all nodes."""
        found = pyfuse3.EntryAttributes()
        found.entry_timeout = found.attr_timeout = self._settings.names_timeout_seconds
        found.st_blksize = READ_BLOCK_BYTES
        return found

    def _fill(self, found: pyfuse3.EntryAttributes, node: Node) -> pyfuse3.EntryAttributes:
        settings = self._settings
        found.st_ino = KERNEL_ROOT_INO if node.ino == self._root_ino else node.ino
        found.generation = self._files.generations.get(node.ino, 0)
        mode = self._fixed_modes.get(stat.S_IFMT(node.mode), node.mode) if self._fixed_modes else node.mode
        found.st_mode = mode & self._shown_bits
        found.st_nlink = node.link_count
        found.st_uid = node.uid if settings.uid is None else settings.uid
        found.st_gid = node.gid if settings.gid is None else settings.gid
        found.st_rdev = node.rdev if node.rdev > 0 else 0  # below 0 is no device: some program made it by hand
        found.st_size = size_bytes = node.size_bytes
        found.st_blocks = -(-(self._files.stored_bytes(node) if node.hole_bytes else size_bytes) // 512)
        found.st_mtime_ns = node.mtime_ns
        found.st_ctime_ns = node.ctime_ns
        found.st_atime_ns = node.atime_ns
        return found
