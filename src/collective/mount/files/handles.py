"""Open files and directories: the numbers that the kernel has, and the objects that they stand for."""

import errno
from collections.abc import Hashable
from dataclasses import dataclass, field

from collective.catalog.models import NO_CONTENT, Inline, Node
from collective.core.bounded_map import BoundedMap
from collective.mount.files.growth import Growth
from collective.mount.read.contents import Content
from collective.mount.writeback.dirty_files import DirtyFile

MAXIMUM_HANDLES = 65_536  # far above any open-files limit of the programs that read; a leak must show, not grow
REMEMBERED_INODES = 16_384
SIZES_UNDER_WAY = 4  # of one file, that the kernel was sent and may not have taken

CHANGED_HERE = -1


@dataclass(eq=False, slots=True)
class OpenInode:
    """An open file: its latest `node`, and its stored bytes (`inline` or `content`, identified by `key`).

    `seen`: the library's change counter when those were looked up; CHANGED_HERE after a write in this mount.
    `cached_reads` counts the kernel's reads into its page cache, and `dropped_reads` is that count at the last
    invalidation; no cached page lies behind `cached_end`. `is_pinned`: others replaced the file while a program here
    had it locked, so the old content is still read.
    """

    ino: int
    node: Node
    key: Hashable = None
    inline: Inline = NO_CONTENT
    content: Content | None = None
    seen: int = CHANGED_HERE
    handles: set[FileHandle] = field(default_factory=set)
    cached_reads: int = 0
    dropped_reads: int = 0
    cached_end: int = 0
    is_pinned: bool = False
    pages_key: Hashable = None  # the oldest content of which the kernel may have pages; None: unknown
    changed: DirtyFile | None = None  # this mount's changes since the library's content was looked up
    growth: Growth | None = None  # None while a program here may change the size
    dropping_handle: int = 0
    """The first handle whose open(2) drops the kernel's pages, until one such call has finished. The kernel drops them
    in the opening thread, without a lock: an open that kept the cache meanwhile could read parts of the old content.
    Source: fuse_open in the kernel's fs/fuse/file.c."""

    def note_open_finished(self, handle: int) -> None:
        """A request came through this handle, so its open(2) has finished."""
        if handle >= self.dropping_handle:
            self.dropping_handle = 0

    def withheld_growth(self, size_bytes: int) -> Growth | None:
        """`growth`, if the kernel must drop pages before it gets this size. Starts that invalidation."""
        return self.growth if self.growth and self.growth.withholds(size_bytes) else None

    @property
    def sent(self) -> DirtyFile | None:
        """`changed`, once its base has all of it. The library cannot name that content after a removal elsewhere."""
        return None if self.changed is None or self.changed.dirty else self.changed


@dataclass(eq=False, slots=True)
class FileHandle:
    """One open(2) of a file, with its `flags`; O_DIRECT bypasses the page cache. `flushed`: the kernel has reported a
    close(2) since the last write. `counted`: it counts among the file's writers. `by_root`: opened by root, whose
    writes keep the set-user-id and set-group-id bits. `thread`: the one that opened it. `unlocked`: the file's dot lock
    was removed while the handle counted."""

    opened: OpenInode
    flags: int
    writes: bool
    flushed: bool = False
    counted: bool = False
    by_root: bool = True
    thread: int = 0
    unlocked: bool = False


class HandleTable[Handle](dict[int, Handle]):
    """Handles by their numbers, which are never 0 and not reused. An unknown number raises OSError (EBADF)."""

    _last = 0

    def __missing__(self, number: int) -> Handle:
        raise OSError(errno.EBADF, "no such handle")

    def add(self, handle: Handle) -> int:
        """Raises: OSError (EMFILE)."""
        if len(self) >= MAXIMUM_HANDLES:
            raise OSError(errno.EMFILE, "too many open files in the mount")
        self._last += 1
        self[self._last] = handle
        return self._last

    def remove(self, number: int) -> Handle:
        handle = self[number]
        del self[number]
        return handle


class KnownEnds:
    """The sizes that the kernel may assume for files that were opened for writing: it appends at that offset.

    The kernel may not have applied the last size that it was sent: the reply is in flight, or raced with a write and
    was dropped. So earlier sizes count too, until it writes beyond them. Source: fuse_change_attributes in the kernel's
    fs/fuse/inode.c.
    """

    def __init__(self) -> None:
        self._ends = BoundedMap[int, tuple[int, ...]](REMEMBERED_INODES)  # the newest last

    def __len__(self) -> int:
        return len(self._ends)

    def opened(self, ino: int, size_bytes: int) -> None:
        """The file was opened for writing; `size_bytes` is used if no size is known."""
        self._ends[ino] = self._ends.get(ino, (size_bytes,))

    def set_known_size(self, ino: int, size_bytes: int) -> None:
        """The kernel was sent a size."""
        ends = self._ends.get(ino)
        if ends is not None and ends[-1] != size_bytes:
            self._ends[ino] = (*(end for end in ends[1 - SIZES_UNDER_WAY :] if end != size_bytes), size_bytes)

    def cut(self, ino: int, size_bytes: int) -> None:
        """The kernel itself gave the file this size."""
        if ino in self._ends:
            self._ends[ino] = (size_bytes,)

    def wrote(self, ino: int, offset: int, end: int) -> bool:
        """The kernel writes [offset, end). Whether it begins where the file ends, as far as it knows."""
        ends = self._ends.get(ino, (offset,))
        self._ends[ino] = (end,) if end >= max(ends) else tuple(dict.fromkeys(max(one, end) for one in ends))
        return offset in ends
