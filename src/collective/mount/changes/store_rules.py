"""Enforces a DataStore's own limits in a mount at once: append-only (EPERM) and quotas (EDQUOT).

The owner judges again where a change is committed. Checking here lets a program get the error while it can still react.
"""

import asyncio
import errno
import math
import stat
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from collective.catalog import Reader
from collective.catalog.commit.outbox import REFUSED
from collective.catalog.commit.refused_files import refusal_reasons
from collective.catalog.models import DataStore, Node
from collective.catalog.queries.space_used import QuotaLeft, count_for, count_queued, counted_state, quota_left
from collective.catalog.state.kept_files import (
    KeptFiles,
    has_housekeeping_name,
    is_housekeeping,
    is_lock_folder,
    refusal,
)
from collective.catalog.tree.operations import RENAME_EXCHANGE
from collective.core.clock import Clock
from collective.core.errors import CollectiveError
from collective.mount.changes.view import TreeView
from collective.mount.library_interface import Space
from collective.mount.writeback.dirty_files import DirtyTable

Place = tuple[int, bytes]
"""(ino of the folder, name)."""

KNOWN_SECONDS = 30.0  # for how long the ages of files are counted from the same moment
COUNTED_SECONDS = 2.0  # how long a count of what is used stands …
COUNT_SHARE = 0.02  # … and the most of the time that counting takes
WAIT_SECONDS = 1.5  # how long a writer waits for unsent removals to free quota
POLL_SECONDS = 0.25


class StoreRules:
    """The limits of all DataStores, for one mount by the member `own_domain`."""

    def __init__(self, reader: Reader, tree: TreeView, dirty: DirtyTable, own_domain: str, clock: Clock) -> None:
        self._reader = reader
        self._tree = tree
        self._dirty = dirty
        self._own_domain = own_domain
        self._clock = clock
        self._kept: dict[bytes, tuple[float, DataStore, KeptFiles]] = {}
        self._quotas = defaultdict[bytes, _Quota](_Quota)

    async def refusal_of(self, store: DataStore, node: Node) -> str | None:
        """The owner's reason, if it has refused the file's creation, a link or a content that this home shows."""
        if not self._reader.has_queued(store.feed_id, REFUSED):
            return None
        return (await asyncio.to_thread(refusal_reasons, self._reader, store.feed_id)).get(node.number)

    # ------------------------------------------------------------ append-only

    def check_removal(self, store: DataStore, node: Node, place: Place) -> None:
        """Before a name is taken away, or given to another file. Raises: PermissionError."""
        if store.limits.append_only and self._is_kept(store, node):
            if node.link_count > 1 and self._is_young(store, node):
                return
            self._refuse_unless_housekeeping(store, place)

    def _check_move(self, store: DataStore, node: Node, place: Place) -> None:
        """Before something gets another name. Raises: PermissionError."""
        if not store.limits.append_only or self._is_young(store, node):
            return
        if self._tree.list(node.ino, b"", 1) if node.is_directory else self._is_kept(store, node):
            self._refuse_unless_housekeeping(store, place)

    def check_rename(
        self, store: DataStore, old: Place, new: Place, moved: Node, target: Node | None, flags: int
    ) -> None:
        """`target` is the file that has the new name now. Raises: PermissionError."""
        self._check_move(store, moved, old)
        self.check_entry(store, moved, old, new)
        if target is not None and flags & RENAME_EXCHANGE:
            self._check_move(store, target, new)
            self.check_entry(store, target, new, old)
        elif target is not None:
            self.check_removal(store, target, new)

    def check_entry(self, store: DataStore, node: Node, old: Place | None, new: Place) -> None:
        """Before a complete file, or a folder of such, gets a name that backup programs use for what they remove
        again. Raises: PermissionError."""
        if not store.limits.append_only:
            return
        if node.is_directory:
            had = old is not None and is_lock_folder(old[1])
            entering = [one for _, one in self._tree.list(node.ino)] if is_lock_folder(new[1]) and not had else []
        else:
            had = old is not None and has_housekeeping_name(old, self._tree.place_of)
            entering = [node] if has_housekeeping_name(new, self._tree.place_of) and not had else []
        for one in entering:
            if self._is_kept(store, one):
                raise PermissionError(errno.EPERM, refusal(store))
            if (dirty := self._dirty.get(one.ino)) is not None:
                dirty.may_complete_early = False  # the owner would refuse the name

    def check_content(self, store: DataStore, node: Node) -> None:
        """Before a program writes to a file. Raises: PermissionError."""
        if store.limits.append_only and self._is_kept(store, node):
            # of several names one may be another file's
            self._refuse_unless_housekeeping(store, self._tree.place_of(node.ino) if node.link_count == 1 else None)

    def check_xattr(self, store: DataStore, node: Node) -> None:
        """Before an extended attribute is replaced or removed. Raises: PermissionError."""
        if store.limits.append_only and self._is_kept(store, node) and not self._is_young(store, node):
            raise PermissionError(errno.EPERM, refusal(store))

    def _is_kept(self, store: DataStore, node: Node) -> bool:
        if not node.size_bytes or not (stat.S_ISREG(node.mode) or stat.S_ISLNK(node.mode)) or not node.link_count:
            return False
        dirty = self._dirty.get(node.ino)
        if dirty is not None:
            return not dirty.writers
        if self._reader.tree.has_queued_content(node.ino):  # first: it may be committed between the two questions
            return True
        known = self._files(store)
        return known.is_kept(node.number) or not known.is_there(node.number)

    def _is_young(self, store: DataStore, node: Node) -> bool:
        is_unsent = self._dirty.get(node.ino) is not None or self._reader.tree.has_queued_content(node.ino)
        return is_unsent or self._files(store).is_young(node.number)

    def _files(self, store: DataStore) -> KeptFiles:
        now = self._clock.monotonic()
        known = self._kept.get(store.feed_id)
        if known is None or known[1] is not store or now > known[0] + KNOWN_SECONDS:
            known = self._kept[store.feed_id] = (now, store, KeptFiles(self._reader, store, self._clock.wall()))
        return known[2]

    def _refuse_unless_housekeeping(self, store: DataStore, place: Place | None) -> None:
        if place is None or not is_housekeeping(place, self._tree.place_of, self._has):
            raise PermissionError(errno.EPERM, refusal(store))

    def _has(self, folder: int, name: bytes) -> bool:
        try:
            self._tree.lookup(folder, name)
        except CollectiveError:
            return False
        return True

    # ------------------------------------------------------------ quotas

    async def check_quota(self, store: DataStore, more_bytes: int, reclaim: Callable[[bytes], None]) -> bool:
        """Check the quota before a write that grows a file by `more_bytes`, which may be 0; whether it had to wait.
        Raises: OSError (EDQUOT).

        Waits briefly for unsent removals, and calls `reclaim` with the store id meanwhile.
        """
        if not self._has_quota(store):
            return False
        quota, deadline = self._quotas[store.feed_id], math.inf
        if has_waited := self._clock.monotonic() > quota.valid_until:
            await self._renew(store)
        while (left := self._left(store)).refuses(more_bytes):
            if self._clock.monotonic() > deadline:
                raise OSError(errno.EDQUOT, left.message)
            has_waited, deadline = True, min(deadline, self._clock.monotonic() + WAIT_SECONDS)
            await asyncio.sleep(POLL_SECONDS)
            reclaim(store.feed_id)
            quota.valid_until = -math.inf
            await self._renew(store)
        quota.written_bytes += more_bytes
        return has_waited

    async def fits_quota(self, store_id: bytes, more_bytes: int) -> bool:
        """Whether a content that grows a file by `more_bytes` fits."""
        if not self._has_quota(store := self._reader.store(store_id)):
            return True
        await self._renew(store)
        return not self._left(store).refuses(more_bytes)

    async def space(self, space: Space, writable: Sequence[DataStore]) -> Space:
        """What `df` shows: no more than the quotas leave, where every DataStore that can be written to has one."""
        if not writable or not all(map(self._has_quota, writable)):
            return space
        for store in writable:
            await self._renew(store)
        lefts = [self._left(store) for store in writable]
        free = min(space.free_bytes, sum(max(0, left.left_bytes) for left in lefts))
        return Space(sum(left.quota_bytes for left in lefts), free, space.as_of, space.reserve_bytes)

    def _has_quota(self, store: DataStore) -> bool:
        return bool(store.limits.quota_bytes or store.limits.member_quotas.get(self._own_domain))

    def _left(self, store: DataStore) -> QuotaLeft:
        quota = self._quotas[store.feed_id]
        used, earlier = Counter(quota.used), Counter(quota.earlier)
        used.update(quota.queued[0])
        earlier.update(quota.queued[1])
        left = quota_left(store, used, self._own_domain, earlier)
        assert left is not None, "it has a quota"
        return left._replace(left_bytes=left.left_bytes - quota.written_bytes)

    async def _renew(self, store: DataStore) -> None:
        """Count again if the last count is too old. In a thread: a million files, or 50,000 earlier contents, take a
        second."""
        quota = self._quotas[store.feed_id]
        async with quota.lock:
            if (began := self._clock.monotonic()) <= quota.valid_until:
                return
            # first, or a file that is committed during the count would be in neither figure
            written_bytes = sum(max(0, one.grown_bytes) for one in self._dirty if one.store_id == store.feed_id)
            state = counted_state(self._reader, store), store.limits
            if (queue_state := (state, self._reader.database.meta("staged"))) != quota.queue_state:
                quota.queued = await asyncio.to_thread(count_queued, self._reader, store)
            if state != quota.state:
                quota.used, quota.earlier = await asyncio.to_thread(count_for, self._reader, store, self._own_domain)
            quota.state, quota.queue_state, quota.written_bytes = state, queue_state, written_bytes
            quota.valid_until = began + max(COUNTED_SECONDS, (self._clock.monotonic() - began) / COUNT_SHARE)


@dataclass
class _Quota:
    """What a DataStore's files and earlier contents take by member, counted at a moment, and what was written here
    since."""

    used: dict[str, int] = field(default_factory=dict)
    earlier: dict[str, int] = field(default_factory=dict)
    state: object = None  # what those depend on
    queued: tuple[Mapping[str, int], Mapping[str, int]] = ({}, {})  # what the home's write queue adds to the two
    queue_state: object = None
    written_bytes: int = 0
    valid_until: float = -math.inf  # monotonic seconds
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
