"""The dependency graph of queued changes that are not in the overlay yet.

Changes without a common inode commute. So an inode is shown as the whole queue leaves it after its last change and
all that this one depends on, applied in the queue's order (tested with random changes).
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable

from collective.wire import feed_pb2

_ANCESTRY = 0  # no inode; it orders moves between folders, since each checks that no folder comes below itself


class DeferredChanges:
    """Of one DataStore: 20 bytes for a change and 100 for an inode."""

    def __init__(self) -> None:
        self.last: dict[int, int] = {}  # by inode that was not asked for since, the index of its last change
        self._numbers = array("q")  # in the queue, by index; 0: taken
        self._earlier = array("I")  # the indices of the changes that each depends on, one run after the other
        self._starts = array("I", [0])  # of those runs

    def add(self, number: int, operation: feed_pb2.TreeOperation) -> None:
        """Append a change that names every inode that it changes."""
        for inode in inodes_of(operation):
            if inode in self.last:
                self._earlier.append(self.last[inode])
            self.last[inode] = len(self._numbers)
        self._numbers.append(number)
        self._starts.append(len(self._earlier))

    def take(self, inodes: Iterable[int]) -> list[int]:
        """The numbers of the changes that these inodes depend on, in order. Each is returned once."""
        taken, waiting = [], [self.last.pop(inode) for inode in inodes if inode in self.last]
        while waiting:
            if number := self._numbers[index := waiting.pop()]:
                taken.append(number)
                self._numbers[index] = 0
                waiting += self._earlier[self._starts[index] : self._starts[index + 1]]
        return sorted(taken)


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
