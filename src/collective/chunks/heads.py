"""Signed feed heads that a node keeps for its coordinator: a file each."""

import re
import threading
from collections.abc import Callable
from pathlib import Path

from collective.core.disk_errors import disk_error, failed_file
from collective.core.whole_files import replacing_file

_FEED_NAME = re.compile("[0-9a-f]{64}")


class FeedHeads:
    """A folder of feed heads. Thread-safe. `ensure_ours` raises where another disk has taken the folder's place."""

    def __init__(self, folder: Path, ensure_ours: Callable[[], None] = lambda: None) -> None:
        self._folder = folder
        self._ensure_ours = ensure_ours
        self._lock = threading.Lock()
        self._read: tuple[int, dict[bytes, bytes]] | None = None  # the folder's ctime, and the heads that it had then

    def keep(self, feed_id: bytes, head: bytes) -> None:
        """Keep a signed feed head, synced, in place of the one before. Raises: Full, Misconfigured."""
        self._ensure_ours()
        try:
            # a coordinator on this machine replaces the same files
            with self._lock, replacing_file(self._folder / feed_id.hex(), ending="from-node") as file:
                self._read = None
                file.write(head)
        except OSError as error:
            raise disk_error(error, "a feed head cannot be kept") from error

    def forget(self) -> None:
        """Read them again next time: a pool shows the ctime of one branch, whatever happens to the others."""
        with self._lock:
            self._read = None

    def all(self) -> dict[bytes, bytes]:
        """Feed id -> the head kept. Other files in the folder are the coordinator's. Raises: Misconfigured."""
        self._ensure_ours()
        try:
            with self._lock:
                ctime = self._folder.stat().st_ctime_ns
                if self._read is None or self._read[0] != ctime:  # a read wakes the disk, if only for the atime
                    paths = [path for path in self._folder.iterdir() if _FEED_NAME.fullmatch(path.name)]
                    self._read = ctime, {bytes.fromhex(path.name): path.read_bytes() for path in paths}
                return dict(self._read[1])
        except OSError as error:
            raise disk_error(error, f"the feed heads in {failed_file(error) or self._folder} cannot be read") from error
