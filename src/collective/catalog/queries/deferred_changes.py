"""The dependency graph of queued changes that are not in the overlay yet.

Changes without a common inode commute. So an inode is shown as the whole queue leaves it after its last change and
all that this one depends on, applied in the queue's order (tested with random changes).
"""

from array import array
from collections.abc import Iterable, Sequence
from heapq import heappop, heappush

from collective.wire import feed_pb2

_ANCESTRY = 0  # no inode; it orders moves between folders, since each checks that no folder comes below itself
_INODES_PER_PAGE = 64  # their numbers are dense: 7 bytes each, where a dict takes 110


class DeferredChanges:
    """Of one DataStore, in 20 bytes each."""

    def __init__(self) -> None:
        self.count = 0  # that are not taken
        self._last: dict[int, array[int]] = {}  # pages with the index of each inode's last change; 0: none
        self._numbers = array("q", [0])  # in the queue, by index; negative: taken
        self._earlier = array("I")  # the indices of the changes that each depends on, one run after the other
        self._ends = array("I", [0])  # of those runs
        self.returnable = array("I")  # the indices that were taken since the last `keep_taken`

    def add(self, number: int, operation: feed_pb2.TreeOperation) -> None:
        """Append a change that names every inode that it changes."""
        for inode in inodes_of(operation):
            page, slot = divmod(inode, _INODES_PER_PAGE)
            last = self._last.get(page) or self._last.setdefault(page, array("I", [0] * _INODES_PER_PAGE))
            self._earlier.append(last[slot])
            last[slot] = len(self._numbers)
        self._numbers.append(number)
        self._ends.append(len(self._earlier))
        self.count += 1

    def take(self, inodes: Iterable[int]) -> Sequence[int]:
        """The numbers of the changes that these inodes depend on, in order. Each is returned once, until
        `put_back`."""
        places = (divmod(inode, _INODES_PER_PAGE) for inode in inodes)
        taken, heap = array("q"), sorted(-self._last[page][slot] for page, slot in places if page in self._last)
        while heap:  # the latest first
            if (number := self._numbers[index := -heappop(heap)]) > 0:
                taken.append(number)
                self._numbers[index] = -number
                self.returnable.append(index)
                for earlier in self._earlier[self._ends[index - 1] : self._ends[index]]:
                    heappush(heap, -earlier)
        self.count -= len(taken)
        return taken[::-1]

    def keep_taken(self) -> None:
        """Exempt the changes that are taken so far from `put_back`."""
        del self.returnable[:]

    def put_back(self) -> set[int]:
        """Defer the `returnable` changes again; their numbers."""
        indices, self.returnable = self.returnable, array("I")
        for index in indices:
            self._numbers[index] *= -1
        self.count += len(indices)
        return {self._numbers[index] for index in indices}

    def remaining(self) -> Sequence[int]:
        """The numbers of the changes that are not taken, in order."""
        return array("q", (number for number in self._numbers if number > 0))


def inodes_of(operation: feed_pb2.TreeOperation) -> set[int]:
    """The files and folders that a change names."""
    match operation.WhichOneof("change"):
        case "set_attributes" | "set_content" | "set_xattr" as kind:
            return {getattr(operation, kind).inode}
        case "create" | "link" | "unlink" as kind:
            change = getattr(operation, kind)
            return {change.inode, change.parent}
        case "rename":
            rename = operation.rename
            inodes = {rename.inode, rename.from_parent, rename.replaced_inode or rename.inode}
            return inodes if rename.from_parent == rename.to_parent else inodes | {rename.to_parent, _ANCESTRY}
    return set()
