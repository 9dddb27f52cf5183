"""What programs ask for when they change the tree, and the numbers for new inodes. Times are in nanoseconds."""

import asyncio
import stat
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from collective.catalog.models import DataStore, Node
from collective.core.errors import Unreachable
from collective.core.timestamps import storable_ns
from collective.mount.changes.leases import Leases
from collective.mount.coordinator_interface import Committer

RENAME_NO_REPLACE = 1
RENAME_EXCHANGE = 2


class NewInode(NamedTuple):
    """What `mknod`, `mkdir`, `symlink` or `create` asked for; `mode` carries the type bits. Fields of `Create`."""

    mode: int
    uid: int
    gid: int
    rdev: int = 0
    symlink_target: bytes = b""


@dataclass(frozen=True, slots=True)
class AttributeChange:
    """What `chmod`, `chown`, `utimens` or `truncate` asked for; None leaves it as it is."""

    mode: int | None = None
    uid: int | None = None
    gid: int | None = None
    size_bytes: int | None = None
    atime_ns: int | None = None
    mtime_ns: int | None = None

    @property
    def is_size_only(self) -> bool:
        return all(value is None for value in (self.mode, self.uid, self.gid, self.atime_ns, self.mtime_ns))


def with_storable_times(asked: AttributeChange) -> AttributeChange:
    return replace(
        asked,
        atime_ns=storable_ns(asked.atime_ns) if asked.atime_ns is not None else None,
        mtime_ns=storable_ns(asked.mtime_ns) if asked.mtime_ns is not None else None,
    )


def inherited(new: NewInode, parent: Node) -> NewInode:
    """What is created in a set-group-id directory belongs to the directory's group. Source: mkdir(2), open(2)."""
    if not parent.mode & stat.S_ISGID:
        return new
    mode = new.mode | stat.S_ISGID if stat.S_ISDIR(new.mode) else new.mode
    return NewInode(mode, new.uid, parent.gid, new.rdev, new.symlink_target)


BLOCK_COUNT = 1024  # a second of creating at full speed; what is left of a block when the mount ends is lost


class InodeNumbers:
    """A stock for each DataStore, leased from the coordinator in blocks. A block ends at a new epoch or when the
    feed becomes unverified, since a second copy of this home may have used it."""

    def __init__(self, committer: Committer, leases: Leases) -> None:
        self._committer = committer
        self._leases = leases
        self._blocks: dict[tuple[bytes, int, bool], range] = {}
        self._locks: dict[bytes, asyncio.Lock] = {}

    async def take(self, store: DataStore) -> int:
        """A number that is not in use. Waits only when the block is used up. Raises: Unreachable, Refused."""
        key = store.feed_id, store.epoch_number, store.is_unverified
        block = self._blocks.get(key)
        if not block:
            lease = partial(self._committer.lease_numbers, store.feed_id, BLOCK_COUNT)
            async with self._locks.setdefault(store.feed_id, asyncio.Lock()):
                block = self._blocks.get(key) or await self._leases.retry_unreachable(lease, may_be_elsewhere=True)
            if not block:
                raise Unreachable("no inode numbers are to be had for this DataStore now")
        self._blocks[key] = block[1:]
        return block[0]
