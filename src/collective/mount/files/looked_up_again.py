"""Pins, for a moment, the files that a thread looks up when it retries after ESTALE.

Theory: an open(2) reaches the mount in two steps: the kernel looks up a name, then opens the inode. If another file
took the name in between, the answer is ESTALE, and the kernel retries, but only once. A file that is replaced all the
time, such as a server's state, may be replaced again during the retry, whereas on a disk the second step always finds
what the first found. So what a thread looks up after ESTALE is kept until that thread has opened it. Other threads get
the present file. Source: path-lookup.rst, LOOKUP_REVAL.
"""

import asyncio
import stat
from collections.abc import Mapping
from typing import NamedTuple

from collective.catalog.models import Node
from collective.core.errors import CollectiveError, NotFound
from collective.mount.files.open_files import OpenFiles
from collective.mount.library_interface import Names

KEPT_SECONDS = 1.0  # from the answer to the open after it, on a busy machine
MAXIMUM_KEPT = 256


class _Found(NamedTuple):
    node: Node
    xattrs: Mapping[bytes, bytes]


class LookedUpAgain:
    """What retrying threads have looked up, by thread id and ino. Thread id 0 means unknown."""

    def __init__(self, view: Names, files: OpenFiles) -> None:
        self._view = view
        self._files = files
        self._found: dict[int, dict[int, _Found]] = {}

    def begin(self, thread: int) -> None:
        """The kernel got ESTALE as the answer to a request of this thread."""
        if thread and len(self._found) < MAXIMUM_KEPT:
            kept = self._found[thread] = {}
            asyncio.get_running_loop().call_later(KEPT_SECONDS, self._expire, thread, kept)

    def is_retrying(self, thread: int) -> bool:
        return thread in self._found

    def _expire(self, thread: int, kept: dict[int, _Found]) -> None:
        if self._found.get(thread) is kept:  # else it belongs to a later retry
            del self._found[thread]

    def keeps(self, thread: int, node: Node) -> bool:
        """Keep the result of a lookup if the thread is retrying. False: the file is gone, so look it up again."""
        kept = self._found.get(thread)
        if kept is None or node.is_directory:
            return True
        try:
            found = _Found(node, dict(self._view.xattrs(node.ino)))
            if stat.S_ISREG(node.mode):
                asyncio.get_running_loop().call_later(KEPT_SECONDS, self._files.release, self._files.hold(node))
        except NotFound:
            return False
        except CollectiveError:  # the open will report it
            return True
        kept[node.ino] = found
        return True

    def opens(self, thread: int, ino: int) -> Node | None:
        """The node, if the thread opens a file that was kept for it. This ends its retry."""
        kept = self._found.get(thread)
        if not kept or ino not in kept:
            return None
        node = self._found.pop(thread)[ino].node
        try:
            return self._view.get(ino)
        except NotFound:
            return node.without_name()

    def get(self, thread: int, ino: int) -> Node:
        """The node as it is, or as the thread found it. Raises: NotFound, CollectiveError."""
        try:
            return self._view.get(ino)
        except NotFound:
            if ino not in self._found.get(thread, ()):
                raise
            return self._found[thread][ino].node.without_name()

    def xattrs(self, thread: int, ino: int) -> Mapping[bytes, bytes]:
        """As `get`."""
        try:
            return self._view.xattrs(ino)
        except NotFound:
            if ino not in self._found.get(thread, ()):
                raise
            return self._found[thread][ino].xattrs
