"""What a mount needs of its own coordinator and nodes to bring the journal's changes into the library.

Over real connections `Committer` is daemon/mount/coordinator_client.py, to which the mount answers as a `LeaseHolder`;
in tests it is a catalogue in memory. Operations and contents are complete when they are handed over, and handing one
over twice changes nothing: an operation's id is absorbed once, a chunk's id comes from its bytes.
"""

import os
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from collective.catalog import DataStore, VersionReference
from collective.core.clustered_ids import AUTHOR_BYTES, new_operation_id
from collective.mount.library_interface import Space
from collective.wire import control_pb2, feed_pb2, submit_pb2

ReadPlain = Callable[[int, memoryview], Awaitable[None]]
"""Fill the view with the plain bytes from an offset on; exactly its length, never past the content's end.
May be called several times at once; the view is not touched after it returned or raised. Raises: CollectiveError."""


@dataclass(frozen=True)
class Author:
    """Who changes things through this mount: the member domain that operation ids carry, and the federated address
    that asked."""

    domain: str
    actor: str
    id_suffix: bytes = field(default_factory=lambda: os.urandom(AUTHOR_BYTES))

    def operation(self, time_ns: int, **change: Any) -> feed_pb2.TreeOperation:
        """A fresh operation, made at wall time `time_ns`; its id is fixed now. `change`: such as `link=Link(…)`."""
        return feed_pb2.TreeOperation(
            id=feed_pb2.OperationId(writer=self.domain, random=new_operation_id()[:-AUTHOR_BYTES] + self.id_suffix),
            actor=self.actor,
            time_nanoseconds=time_ns,
            **change,
        )


class LeaseGrant(NamedTuple):
    """`released`: names that have just been removed in the directory, each with its author's `id_suffix`."""

    released: Sequence[tuple[bytes, bytes]] = ()


@dataclass(frozen=True)
class PlainContent:
    """A file's bytes as they were frozen, to be split, encrypted and stored.

    `changed` are byte ranges [start, end), sorted and disjoint, outside of which the bytes equal those of `previous`
    up to the smaller of both sizes (what lies beyond the end of `previous` is in `changed` or zeros: a hole). Chunks
    that no range touches and whose plain size stays are taken over from `previous` by id and key, provided the node
    has them; what it lacks is read and encrypted again under the same key. Without `previous` (None) whatever is
    outside of `changed` is zeros. `zeros` are ranges within `changed` that need not be read.
    """

    store_id: bytes
    size_bytes: int
    read: ReadPlain
    changed: Sequence[tuple[int, int]]
    previous: VersionReference | None = None
    zeros: Sequence[tuple[int, int]] = ()


@dataclass(frozen=True)
class EncryptedContent:
    """A content whose chunks are all durable at a node of this home. `content` and `layout` name the same version."""

    content: feed_pb2.Content
    layout: feed_pb2.Layout
    pages: Sequence[bytes]
    key_pages: Sequence[bytes]


class LeaseHolder(Protocol):
    """What the connection to the coordinator asks of its mount."""

    def to_claim(self) -> Iterable[tuple[bytes, int]]:
        """(store id, inode number) of each directory and file with changes that are not sent. Asked at every connection
        before anything else."""
        ...

    async def give_up(self, store_id: bytes, inode: int) -> None:
        """A lease is recalled: return when nothing changes under it any more, and all that was changed is submitted."""
        ...

    def give_up_if_idle(self, store_id: bytes, inode: int) -> bool:
        """Stop using a lease; whether all that was changed under it is submitted."""
        ...

    async def flush_paths(self, request: control_pb2.FlushMountsRequest) -> None:
        """Return when what was changed at these paths is submitted. Raises: why some of it is not."""
        ...

    def waiting_bytes(self) -> int:
        """How much this mount will bring to the nodes: other mounts do not get that space. Asked at each renewal."""
        ...

    def base_versions(self) -> Collection[bytes]:
        """The versions that unsent contents build on, which must not be deleted. Asked at each renewal."""
        ...


class Committer(Protocol):
    """A mount's connection to its coordinator and nodes. Every method may be called from several tasks at once.

    All async methods raise Unreachable when the coordinator or node cannot be reached (trying again may help), Full,
    Refused, and what else is said.
    """

    async def submit(
        self, store_id: bytes, operations: Sequence[submit_pb2.StagedOperation], *, compare_and_set: bool
    ) -> Sequence[submit_pb2.OperationOutcome]:
        """Hand over up to 1,024 operations of one DataStore, in order; an outcome each, in order.

        Returns when this home's own database shows them (applied or queued), so a reader of the home sees them.
        `compare_and_set`: what no longer holds is not done (MISSED with an errno); an owner who is away is Unreachable,
        and nothing is queued. In another member's DataStore these return earlier: the mount shows them until then.

        Raises: MissingChunks.
        """
        ...

    async def reserve_name(
        self, store: DataStore, operation: feed_pb2.TreeOperation, removal: feed_pb2.TreeOperation | None
    ) -> bool:
        """Have the owner of another member's DataStore keep a name free for a creation or link that is submitted next,
        without compare-and-set. `removal`: a queued unlink of that name. False: not to be had now; submit it as
        compare-and-set. Raises: FileExistsError alone (another program is making the name)."""
        ...

    async def give_up_name(self, store: DataStore, operation: feed_pb2.TreeOperation) -> None:
        """The operation will not be submitted after all: others may have the name."""
        ...

    async def lease_numbers(self, store_id: bytes, count: int) -> range:
        """Inode numbers that are not in use; fewer than `count` may come, at least one. Raises: Unreachable when none
        are in stock and the owner is away."""
        ...

    async def lease_directory(self, store_id: bytes, inode: int) -> LeaseGrant | None:
        """The right to change one directory from memory; None when not now.

        Held under `session` until recalled, until `leases_valid_until()` has passed, or until `session` changes.
        """
        ...

    @property
    def session(self) -> int:
        """Changes whenever the connection was lost: all leases of an older session are void."""
        ...

    def leases_valid_until(self) -> float:
        """Monotonic seconds until which leases of this session may be used, from the last renewal."""
        ...

    def upload_unconfirmed_seconds(self) -> float:
        """Since a node last confirmed a part of a chunk, as it does on a slow line; infinite if none has."""
        ...

    async def upload(self, content: PlainContent) -> EncryptedContent:
        """Split, encrypt and send a content under a fresh version id; returns when all of its chunks are durable.

        Everything that `content.read` raises comes through unchanged.
        """
        ...

    async def await_level(self, store_id: bytes, version_id: bytes, level: str, timeout_seconds: float) -> str:
        """Wait until a version reached `level` ("local", "two"), the time is over, or all who could help are away; the
        level it has. Without a version (b"") it is everything in the DataStore that the home's database shows,
        except refused changes."""
        ...

    def may_write(self, store: DataStore, path: bytes | None) -> bool:
        """Whether this home may change what is at a path in the DataStore (None: anything)."""
        ...

    def may_delete(self, store: DataStore, path: bytes | None) -> bool:
        """Whether this home may remove what other members made at a path in the DataStore."""
        ...

    def space(self) -> Space:
        """The bytes of this home's nodes, from the last renewal: what waits in this mount counts as free."""
        ...
