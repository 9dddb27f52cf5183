"""The cache of plain bytes: a bounded pool of slots, one slot a block (`contents`), valid segment by segment.

Theory: a slot is one reusable buffer (an anonymous mapping: fresh pages are the dearest part of a read path, so
buffers are reused instead of freed). Its size is the block's, rounded up to a power of two, so small files do not cost
2 MiB each. A segment is *absent*, *pending* (a fetch is filling it) or *valid*; sets of segments are bit masks. A task
that uses a slot across an `await` pins it; a pinned slot is never reused.

    a slot for             evicts one that is
    a waiting read         unpinned: passed ones first, then the least recently used, then unread prefetch
    read-ahead             the same, but never unread prefetch

Pure: no event loop, no clock; `now` is an argument.
"""

import mmap
from collections import OrderedDict
from collections.abc import Container, Hashable
from dataclasses import dataclass

from collective.core.buffers import fresh_buffer
from collective.core.layout import SEGMENT_BYTES

UNREAD_SECONDS = 30.0  # prefetched bytes that were not read in this time are ordinary ones
BlockKey = tuple[Hashable, int]  # the content's key, and the block's index in it


def segment_mask(first: int, count: int) -> int:
    """The set of segments `first` … `first + count - 1`."""
    return ((1 << count) - 1) << first


@dataclass(eq=False, slots=True)
class Slot:
    """One block's plain bytes. `valid` and `pending` are masks of segments.

    `unread_since` is when read-ahead filled the slot, or a sequential reader last read a part of it; None: no reader is
    expected. `passed`: a sequential reader has read beyond it.
    """

    key: BlockKey
    size_bytes: int
    buffer: mmap.mmap
    view: memoryview
    valid: int = 0
    pending: int = 0
    pins: int = 0
    passed: bool = False
    unread_since: float | None = None

    def segments(self, first: int, count: int) -> memoryview:
        """Where the bytes of these segments belong; the block's last segment may be short."""
        return self.view[first * SEGMENT_BYTES : min(self.size_bytes, (first + count) * SEGMENT_BYTES)]

    def take(self, beginning: memoryview) -> None:
        """Copy in the prefetched first segments, unless any of them is valid or pending."""
        mask = segment_mask(0, -(-len(beginning) // SEGMENT_BYTES))
        if self.absent(mask) == mask:
            self.view[: len(beginning)] = beginning
            self.valid |= mask

    def absent(self, mask: int) -> int:
        return mask & ~(self.valid | self.pending)

    def holds(self, mask: int) -> bool:
        return not mask & ~self.valid


class SlotCache:
    """At most `capacity_bytes` of slots; once that is lowered, the next new slot shrinks it. One event loop owns it."""

    def __init__(self, capacity_bytes: int) -> None:
        self.capacity_bytes = capacity_bytes
        self.allocated_bytes = 0  # buffers in use and spare
        self._slots: OrderedDict[BlockKey, Slot] = OrderedDict()  # least recently used first
        self._spare: dict[int, list[mmap.mmap]] = {}

    def __len__(self) -> int:
        return len(self._slots)

    def find(self, key: BlockKey) -> Slot | None:
        """The slot of this block, now the most recently used."""
        slot = self._slots.get(key)
        if slot is not None:
            self._slots.move_to_end(key)
        return slot

    def obtain(self, key: BlockKey, size_bytes: int, now: float, *, ahead: bool) -> Slot | None:
        """The slot of this block of `size_bytes`, allocated if need be; None when no slot can be evicted now.

        `ahead` asks as read-ahead (see the table above).
        """
        slot = self.find(key)
        if slot is not None:
            return slot
        buffer = self._buffer(size_bytes, now, ahead=ahead)
        if buffer is None:
            return None
        slot = Slot(key, size_bytes, buffer, memoryview(buffer)[:size_bytes])
        self._slots[key] = slot
        return slot

    def peek(self, key: BlockKey) -> Slot | None:
        """The slot of this block, without changing the eviction order."""
        return self._slots.get(key)

    def drop_passed(self, key: BlockKey) -> None:
        """Free this block's buffer for the next slot, if its reader is beyond it."""
        if (slot := self._slots.get(key)) is not None and slot.passed and not slot.pins:
            self._evict(slot)

    def shrink(self, keep: Container[BlockKey]) -> None:
        """Free all memory but pinned slots and those to `keep`."""
        for slot in list(self._slots.values()):
            if not slot.pins and slot.key not in keep:
                self._evict(slot)
        while self._free_spare():
            pass

    def _buffer(self, size_bytes: int, now: float, *, ahead: bool) -> mmap.mmap | None:
        wanted = max(SEGMENT_BYTES, 1 << (size_bytes - 1).bit_length())
        while True:
            if (spare := self._spare.get(wanted)) and self.allocated_bytes <= self.capacity_bytes:
                return spare.pop()
            if self.allocated_bytes + wanted <= self.capacity_bytes:
                self.allocated_bytes += wanted
                return fresh_buffer(wanted, large_pages=False)  # most are asked for a few segments at first
            if self._free_spare():
                continue
            victim = self._victim(now, ahead=ahead)
            if victim is None:
                return None
            self._evict(victim)

    def _free_spare(self) -> bool:
        """Give back one spare buffer of whatever size."""
        for buffers in self._spare.values():
            if buffers:
                self.allocated_bytes -= len(buffers.pop())
                return True
        return False

    def _victim(self, now: float, *, ahead: bool) -> Slot | None:
        ordinary, unread = None, None
        for slot in self._slots.values():
            if slot.pins:
                continue
            if slot.passed:
                return slot
            if slot.unread_since is not None and now - slot.unread_since < UNREAD_SECONDS:
                unread = unread or slot
            else:
                ordinary = ordinary or slot
        return ordinary or (None if ahead else unread)

    def _evict(self, slot: Slot) -> None:
        del self._slots[slot.key]
        slot.view.release()
        self._spare.setdefault(len(slot.buffer), []).append(slot.buffer)
