"""Directory entries without attributes, in the kernel's format. It keeps nothing of them, and asks if a program does.

Source: `fuse_direntplus` in the kernel's include/uapi/linux/fuse.h; fuse_direntplus_link in fs/fuse/readdir.c.
"""

import struct
from bisect import bisect_right
from collections.abc import Iterable
from stat import S_IFMT
from sys import maxsize

from collective.mount.library_interface import ListedNode

HEAD = struct.Struct("=128xQQII")  # no attributes; inode, the position behind the entry, length of the name, type
ALIGNMENT_BYTES = 8
TYPE_SHIFT = 12  # from `st_mode` to `d_type`


class Dirents:
    """A row of encoded entries."""

    def __init__(self) -> None:
        self.data = bytearray()
        self._offsets = [0]  # of each entry, and of the end

    def __len__(self) -> int:
        return len(self._offsets) - 1

    def extend(self, entries: Iterable[tuple[int, bytes, ListedNode]], up_to_bytes: int) -> int:
        """Append (position, name, node) as long as `data` stays within `up_to_bytes`; returns how many."""
        data, offsets, before = self.data, self._offsets, len(self)
        for position, name, node in entries:
            head = HEAD.pack(node.ino, position, len(name), S_IFMT(node.mode) >> TYPE_SHIFT)
            entry = head + name + bytes(-len(name) % ALIGNMENT_BYTES)
            if len(data) + len(entry) > up_to_bytes:
                break
            data += entry
            offsets.append(len(data))
        return len(self) - before

    def replace(self, start: int, end: int, entries: Iterable[tuple[int, bytes, ListedNode]]) -> None:
        """Put `entries` in the place of those from index `start` to `end`."""
        old_end, later = self._offsets[end], self._offsets[end + 1 :]
        rest = self.data[old_end:]
        del self._offsets[start + 1 :]
        del self.data[self._offsets[start] :]
        self.extend(entries, maxsize)
        shift = len(self.data) - old_end
        self._offsets += [offset + shift for offset in later]
        self.data += rest

    def offset(self, index: int) -> int:
        return self._offsets[index]

    def count_within(self, up_to_bytes: int) -> int:
        return bisect_right(self._offsets, up_to_bytes) - 1
