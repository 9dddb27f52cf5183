"""What the mount needs of the library: names and attributes (local, without a call) and bytes (verified).

`Names` has the shape of the catalogue's reader, `Source` that of `transfer/content`'s fetcher. The mount uses nothing
else of either, so tests can replace both with a library in memory.
"""

from __future__ import annotations

import stat
from asyncio import Future
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from typing_extensions import TypeIs

from collective.core.layout import VersionLayout


@dataclass(frozen=True)
class Space:
    """What `df` shows: bytes, and since when they are known to be so (monotonic seconds). `reserve_bytes` is what nodes
    leave free of the disk that the journal lies on."""

    total_bytes: int = 0
    free_bytes: int = 0
    as_of: float = 0.0
    reserve_bytes: int = 0


class Node(Protocol):
    """One inode. `mode` carries the type bits; times are nanoseconds since 1970; `symlink_target` is empty or
    None unless it is a symbolic link. Two nodes are equal when nothing about the inode changed."""

    @property
    def ino(self) -> int: ...
    @property
    def mode(self) -> int: ...
    @property
    def link_count(self) -> int: ...
    @property
    def uid(self) -> int: ...
    @property
    def gid(self) -> int: ...
    @property
    def rdev(self) -> int: ...
    @property
    def size_bytes(self) -> int: ...
    @property
    def hole_bytes(self) -> int:
        """Of its size, zeros that are stored nowhere."""
        ...

    @property
    def mtime_ns(self) -> int: ...
    @property
    def ctime_ns(self) -> int: ...
    @property
    def atime_ns(self) -> int: ...
    @property
    def symlink_target(self) -> bytes | None: ...
    def without_name(self) -> Node:
        """As it is when its last name is gone."""
        ...


class ListedNode(Protocol):
    """What a listing tells of an inode without its attributes; of the mode only the type bits count."""

    @property
    def ino(self) -> int: ...
    @property
    def mode(self) -> int: ...


class InlineContent(Protocol):
    """A content so small (4 KiB at most) that it lives beside the name."""

    @property
    def data(self) -> bytes: ...


class ContentReference(Protocol):
    """A content that lives in chunks: immutable, named by store and version."""

    @property
    def store_id(self) -> bytes: ...
    @property
    def version_id(self) -> bytes: ...
    @property
    def size_bytes(self) -> int: ...


class Names(Protocol):
    """The joined tree of one federation as one home knows it. Every call is local and quick (well under 10 ms).

    Raises (each call): NotFound only when the names are known and this one is not among them; Refused for a folder
    whose key has not reached this home (never an empty listing); Corrupt.
    """

    def root(self) -> Node: ...

    def get(self, ino: int) -> Node: ...

    def lookup(self, parent_ino: int, name: bytes) -> Node: ...

    def parent(self, ino: int) -> int:
        """The directory in which an inode stands, by one of its names."""
        ...

    def list(self, ino: int, after: bytes = b"", limit: int = 1000) -> Sequence[tuple[bytes, Node]]:
        """The next `limit` children by name, after the name `after`; fewer than `limit` means the end."""
        ...

    def content(self, node: Any) -> InlineContent | ContentReference:
        """The content of a file; `node` is one that these names gave out."""
        ...

    def xattrs(self, ino: int) -> Mapping[bytes, bytes]:
        """The extended attributes of an inode."""
        ...

    def change_counter(self) -> int:
        """Grows with every change to any name or attribute."""
        ...


class Source(Protocol):
    """The bytes of one version, from wherever they are."""

    @property
    def layout(self) -> VersionLayout: ...

    @property
    def at_hand_bytes(self) -> int:
        """So many plain bytes, from the first on, came with the opening: one `read_short` of them sends no request."""
        ...

    @property
    def ahead_bytes(self) -> int:
        """So much is asked for at one time at most, before a reader waits for it: on a thin line the next reader would
        wait for all of it."""
        ...

    @property
    def first_ahead_bytes(self) -> int:
        """So much is fetched together with the first bytes that a reader in order asks for: from a home that is far,
        everything takes a while."""
        ...

    async def fill(self, chunk_index: int, first_segment: int, segment_count: int, out: memoryview) -> None:
        """Write the plain, verified bytes of these segments into `out` (exactly their size). Once it returned or
        raised, `out` is not touched again. Several may run at once. Raises: CollectiveError."""
        ...

    def read_short(self, chunk_index: int, first_segment: int, out: memoryview) -> Future[bool] | None:
        """`fill` for one or two segments without a task, where everything needed is known and open already; else None.
        False: it did not work, and `fill` will tell why. `out` is not touched any more once the future is done or
        cancelled."""
        ...

    @property
    def is_idle(self) -> bool:
        """Whether nothing is under way that `close` has to end: it may be left out then."""
        ...

    async def close(self) -> None: ...


OpenSource = Callable[[Any], Awaitable[Source]]  # takes a reference that the names gave out
OpenAtOnce = Callable[[Any], Source | None]
"""The same without waiting, if all that it needs was fetched ahead."""
MayRead = Callable[[Any], bool]
"""Takes such a reference: whether this home may read it now."""
Prefetch = Callable[[Sequence[Any]], Sequence[Any]]
"""Takes such references: programs will probably open these soon. All that `OpenAtOnce` needs, and their first bytes,
are fetched ahead, but for those that are returned."""


@dataclass(frozen=True)
class Preparation:
    """For names that take long. What is awaited before they are asked: for a folder's names, and for a file that no
    program has open; neither raises. And `list` without attributes."""

    folder: Callable[[int], Awaitable[None]]
    file: Callable[[int], Awaitable[None]]
    list_names: Callable[[int, bytes, int], Sequence[tuple[bytes, ListedNode]]]


def is_directory(node: Node) -> bool:
    return stat.S_ISDIR(node.mode)


def is_inline(content: InlineContent | ContentReference) -> TypeIs[InlineContent]:
    """Whether a content lives beside the name, and not in chunks."""
    return hasattr(content, "data")  # an isinstance of a protocol costs 8 us, and this is asked per open
