"""What the mount needs of the library: names and attributes (local, without a call) and bytes (verified).

`Names` has the shape of the catalogue's reader, `Source` that of `transfer/content`'s fetcher. Tests replace both with
a library in memory.
"""

from asyncio import Future
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from collective.catalog.models import Inline, Node, VersionReference
from collective.core.layout import VersionLayout


@dataclass(frozen=True)
class Space:
    """What `df` shows: bytes, and since when they are known to be so (monotonic seconds). `reserve_bytes` is what nodes
    leave free of the disk that the journal lies on."""

    total_bytes: int = 0
    free_bytes: int = 0
    as_of: float = 0.0
    reserve_bytes: int = 0


@dataclass(slots=True)
class ReadStatistics:
    """The kernel's read requests since the mount began. `waited`: those whose bytes were not in memory."""

    reads: int = 0
    read_bytes: int = 0
    waited: int = 0


class ListedNode(Protocol):
    """What a listing tells of an inode without its attributes; of the mode only the type bits count."""

    @property
    def ino(self) -> int: ...
    @property
    def mode(self) -> int: ...


class Names(Protocol):
    """The joined tree of one federation as one home knows it. Every call is local and quick (well under 10 ms).

    Raises (each call): NotFound only when the names are known and this one is not among them; Refused for a folder
    whose key has not reached this home (never an empty listing); Misconfigured (the database fails).
    """

    def root(self) -> Node: ...

    def get(self, ino: int) -> Node: ...

    def lookup(self, parent_ino: int, name: bytes) -> Node: ...

    def parent(self, ino: int) -> int:
        """The directory in which an inode stands, by one of its names."""
        ...

    def place_of(self, ino: int) -> tuple[int, bytes] | None:
        """That directory and that name; None at the top of a DataStore, or of a merged tree."""
        ...

    def list(self, ino: int, after: bytes = b"", limit: int = 1000) -> Sequence[tuple[bytes, Node]]:
        """The next `limit` children by name, after the name `after`; fewer than `limit` means the end."""
        ...

    def content(self, node: Node) -> Inline | VersionReference:
        """The content of a file; `node` is one that these names gave out."""
        ...

    def xattrs(self, ino: int) -> Mapping[bytes, bytes]:
        """The extended attributes of an inode."""
        ...

    def change_counter(self) -> int:
        """Grows with every change to any name or attribute."""
        ...


class Source(Protocol):
    """The bytes of one version, from wherever they are. It needs no closing."""

    @property
    def layout(self) -> VersionLayout: ...

    @property
    def attached_bytes(self) -> int:
        """How many leading plain bytes came with the ticket. The first `read_short` of them sends no request."""
        ...

    @property
    def home(self) -> str | None:
        """The member that is asked for the bytes first, if any holds them."""
        ...

    @property
    def distant_home(self) -> str | None:
        """That member, or the node of this home, if the line to it is long or thin."""
        ...

    @property
    def ahead_bytes(self) -> int:
        """The limit on bytes in flight: on a thin line the next reader waits behind all of them."""
        ...

    @property
    def first_ahead_bytes(self) -> int:
        """The initial read-ahead of a sequential reader, which saves round trips to a distant home."""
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


OpenSource = Callable[[VersionReference], Awaitable[Source]]


@dataclass(frozen=True)
class Sources:
    """Where the bytes of versions come from."""

    open: OpenSource
    open_at_once: Callable[[VersionReference], Source | None] = lambda reference: None
    """The same without waiting, if all that it needs was prefetched."""
    prefetch: Callable[[Sequence[VersionReference]], Sequence[VersionReference]] = lambda references: references
    """Programs will probably open these soon: fetches their first bytes and all that `open_at_once` needs, many with
    one call. Returns those for which that is not possible."""
    may_read: Callable[[VersionReference], bool] = lambda reference: True
    """Whether this home may read it now."""
    note_opened: Callable[[bytes, bytes], None] = lambda store_id, version_id: None
    """A program opens a version: a holder that `prefetch` asked for it logs that."""


@dataclass(frozen=True)
class Preparation:
    """Hooks for `Names` whose answers need slow work first, as those of a merged mount do."""

    folder: Callable[[int, bytes], Awaitable[None]]
    """Awaited before a lookup, with the name, and before a listing, with an empty name."""
    file: Callable[[int], Awaitable[None]]
    """Awaited before an open. May raise ESTALE."""
    list_names: Callable[[int, bytes, int], Sequence[tuple[bytes, ListedNode]]]
    """`Names.list` without attributes."""
    opened: Callable[[Node], None]  # at a file's first open
    closed: Callable[[int], None]  # at its last close
    lists_quickly: Callable[[int], bool]
    """Whether a folder can be listed without awaiting `folder`."""


async def _no_space() -> Space:
    return Space()


@dataclass(frozen=True)
class Library:
    """What one mount shows."""

    names: Names
    sources: Sources
    changes: AsyncIterator[object] | None = None
    """Yields whenever `names.change_counter()` may have grown; without it the counter is asked twice a second."""
    space: Callable[[], Awaitable[Space]] = _no_space
    preparation: Preparation | None = None
    """For the names of a read-only mount."""
