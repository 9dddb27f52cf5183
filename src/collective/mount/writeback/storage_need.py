"""How much space the data written into a mount will need at the nodes, and whether they have that much.

Theory: a node stores whole chunks, so a file needs space for each chunk that a write touched, however little of it. A
program must learn at the write that its data does not fit; data that was accepted must fit later. So each write is
checked against the free space that the coordinator reported last, less what waits in the journal, less what the nodes
received since. A chunk that they have already, or one of zeros, counts as new until it is sent.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from math import inf

from collective.core.errors import Full
from collective.core.layout import INLINE_LIMIT_BYTES, MAX_CHUNK_SIZE_BYTES, MAX_ENCRYPTED_CHUNK_BYTES, encrypted_size
from collective.core.sizes import format_shortfall
from collective.mount.library_interface import Space
from collective.mount.writeback.reserved_space import ReservedSpace

CHUNK = MAX_CHUNK_SIZE_BYTES
WAIT_SECONDS = 10.0  # how long a writer waits for running uploads, which may take less space than estimated
POLL_SECONDS = 0.2


class ChangedChunks:
    """The chunks of one file to be stored anew: *changed* since the last flush was frozen, or *sending* in it."""

    __slots__ = ("_changed", "_ino", "_need", "_sending", "_size_bytes", "changed_bytes", "sending_bytes")

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes
        self._changed: set[int] = set()
        self._sending: set[int] = set()
        self._need: StorageNeed | None = None
        self._ino = 0
        self.changed_bytes = 0
        """What the next flush will store, at most."""
        self.sending_bytes = 0
        """What the flush under way stores, at most."""

    def more_for(self, offset: int, size_bytes: int) -> int:
        """How much more a write needs than is reserved for the file."""
        size = max(self._size_bytes, offset + size_bytes)
        if size <= INLINE_LIMIT_BYTES:
            return 0
        new = self._touched(offset, offset + size_bytes) - self._changed
        last = size // CHUNK
        return (
            _stored_bytes(len(self._changed) + len(new), last in new or last in self._changed, size)
            - self.changed_bytes
            - (self._need.reserved.left_of(self._ino) if self._need is not None else 0)
        )

    def wrote(self, offset: int, size_bytes: int) -> None:
        self._changed |= self._touched(offset, offset + size_bytes)
        self._size_bytes = max(self._size_bytes, offset + size_bytes)
        self._count()

    def _touched(self, start: int, end: int) -> set[int]:
        touched = set(range(start // CHUNK, -(-end // CHUNK)))
        if start > self._size_bytes and self._size_bytes % CHUNK:
            touched.add(self._size_bytes // CHUNK)  # it becomes longer
        return touched

    def truncated(self, size_bytes: int) -> None:
        """Shorter, or longer by zeros, which take no space."""
        shorter = min(size_bytes, self._size_bytes)
        if size_bytes != self._size_bytes and shorter % CHUNK:
            self._changed.add(shorter // CHUNK)
        self._changed = {chunk for chunk in self._changed if chunk * CHUNK < size_bytes}
        self._size_bytes = size_bytes
        self._count()

    def freeze(self, keep_start: int, keep_end: int) -> None:
        """Move the changed chunks to *sending*, except those in [keep_start, keep_end)."""
        kept = self._changed.intersection(range(keep_start // CHUNK, keep_end // CHUNK))
        kept_bytes = _stored_bytes(len(kept), self._size_bytes // CHUNK in kept, self._size_bytes)
        self._sending, self.sending_bytes = self._changed - kept, self.changed_bytes - kept_bytes
        self._changed, self.changed_bytes = kept, kept_bytes

    def thaw(self) -> None:
        """The flush was given up: its chunks count as changed again."""
        self._changed |= {chunk for chunk in self._sending if chunk * CHUNK < self._size_bytes}
        self.changed_bytes += self.sending_bytes
        self._sending, self.sending_bytes = set(), 0
        self._count()

    def settle(self) -> None:
        """The flush is stored."""
        if self._need is not None and self.sending_bytes:
            self._need.stored(self.sending_bytes)
        self._sending, self.sending_bytes = set(), 0

    def count_in(self, need: StorageNeed | None, ino: int = 0) -> None:
        """Count these chunks in a mount's `need` from now on, as those of the file `ino`. None: stop counting them,
        since they will not be sent; those that were being sent count as stored."""
        if self._need is not None:
            self._need.waiting_bytes -= self.changed_bytes
            if self.sending_bytes:
                self._need.stored(self.sending_bytes)
        self._need, self._ino = need, ino
        if need is not None:
            need.waiting_bytes += self.changed_bytes + self.sending_bytes

    def _count(self) -> None:
        before = self.changed_bytes
        with_last = self._size_bytes // CHUNK in self._changed
        self.changed_bytes = _stored_bytes(len(self._changed), with_last, self._size_bytes)
        if self._need is not None:
            self._need.waiting_bytes += self.changed_bytes - before
            if self.changed_bytes > before:
                self._need.reserved.take(self._ino, self.changed_bytes - before)


def _stored_bytes(chunks: int, with_last: bool, size_bytes: int) -> int:
    """What `chunks` chunks of a content of this size take at a node; `with_last`: its last chunk is among them. An
    inline content takes nothing."""
    if size_bytes <= INLINE_LIMIT_BYTES:
        return 0
    rest = size_bytes % CHUNK
    return (chunks - with_last) * MAX_ENCRYPTED_CHUNK_BYTES + (encrypted_size(rest) if with_last and rest else 0)


class StorageNeed:
    """The node space that one mount's unsent data needs. `space` is what the coordinator reported last."""

    def __init__(self, space: Callable[[], Space], now: Callable[[], float]) -> None:
        self._space = space
        self._now = now
        self._stored: deque[tuple[float, int]] = deque()  # (when, bytes) that the last report may not include
        self._stored_bytes = 0  # their sum
        self.waiting_bytes = 0
        """What the nodes will have to store."""
        self.reserved = ReservedSpace()
        self._refused = (inf, -1)
        """(bytes wanted, bytes free) of the last wait that timed out. Later writers wait only if they want less, or
        more is free."""

    def stored(self, size_bytes: int) -> None:
        """So many of the waiting bytes have just reached a node."""
        self.waiting_bytes -= size_bytes
        self._stored.append((self._now(), size_bytes))
        self._stored_bytes += size_bytes

    def taken_bytes(self) -> int:
        """What waits or is reserved, and what is at a node and still counted as free."""
        as_of = self._space().as_of
        while self._stored and self._stored[0][0] < as_of:
            self._stored_bytes -= self._stored.popleft()[1]
        return self.waiting_bytes + self.reserved.left_bytes + self._stored_bytes

    def space(self) -> Space:
        """For `df`: what programs may still write."""
        reported = self._space()
        return Space(reported.total_bytes, max(0, reported.free_bytes - self.taken_bytes()), reported.as_of)

    def is_scarce(self) -> bool:
        """Whether the contents on their way take more than they leave free."""
        space = self.space()
        return bool(space.total_bytes) and self.waiting_bytes + self._stored_bytes > space.free_bytes

    def needs_reservation(self, ino: int, shows_gaps: bool) -> bool:
        """Whether a file has reserved space and gaps, and the nodes could not store all such files again."""
        if not self.reserved.has_gaps(ino, shows_gaps):
            return False
        space = self.space()
        return bool(space.total_bytes) and space.free_bytes < self.reserved.at_stake_bytes

    def fits(self, size_bytes: int) -> bool:
        """Whether so much more certainly fits; if not, call `wait_for_space`."""
        return size_bytes <= 0 or size_bytes <= self._space().free_bytes - self.taken_bytes()

    async def wait_for_space(self, more: Callable[[], int], is_sending: Callable[[], bool]) -> None:
        """Return when `more()` bytes fit. Waits while uploads are running or too recent for the last report, since they
        may take less than estimated. After one such wait has timed out, similar writes fail at once. Raises: Full."""
        deadline = self._now() + WAIT_SECONDS
        while (wanted := more()) > 0 and (space := self.space()).total_bytes and wanted > space.free_bytes:
            is_another = wanted < self._refused[0] or space.free_bytes > self._refused[1]
            may_change = (is_sending() or self._stored) and is_another
            if not may_change or self._now() >= deadline:
                if may_change:
                    self._refused = wanted, space.free_bytes
                raise Full(
                    f"the storage of this home is full: {format_shortfall(wanted, space.free_bytes)}",
                    "make room on its disk, raise --storage, or add a node",
                )
            await asyncio.sleep(POLL_SECONDS)
