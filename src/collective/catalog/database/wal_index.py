"""Creates SQLite's `-shm` file without copy-on-write, where the file system has that choice (btrfs).

Readers too write to that file, through a mapping. With copy-on-write each such write needs a new block, and on a full
disk the process dies of SIGBUS. The file is rebuilt after a crash, so it needs no checksums either.

Source: FS_NOCOW_FL in ioctl_iflags(2); https://sqlite.org/walformat.html.
"""

from __future__ import annotations

import fcntl
import os
import struct
import tempfile
from contextlib import suppress
from pathlib import Path

FS_IOC_SETFLAGS = 0x40006602 | struct.calcsize("l") << 16
FS_NOCOW_FL = 0x00800000


def create_wal_index(database: Path) -> None:
    """Before SQLite opens the database. If this fails, SQLite creates an ordinary file."""
    index = f"{os.path.realpath(database)}-shm"
    if os.path.exists(index):
        return
    with suppress(OSError):
        owner = database.stat()
        # Closed under another name: closing the index itself would release the locks of this process's other threads.
        descriptor, temporary = tempfile.mkstemp(prefix=".shm-", dir=os.path.dirname(index))
        try:
            with open(descriptor, "wb"):
                fcntl.ioctl(descriptor, FS_IOC_SETFLAGS, struct.pack("l", FS_NOCOW_FL))
                os.fchown(descriptor, owner.st_uid, -1)
            os.link(temporary, index)
        finally:
            os.unlink(temporary)
