"""Locks that show that a process runs. Unlike a pid, they mean the same in every container. Source: flock(2)."""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from collective.core.file_owners import open_or_create


def try_lock(descriptor: int) -> bool:
    """Lock an open file exclusively, without waiting; whether that succeeded."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def is_locked(path: Path) -> bool:
    """Whether it is locked exclusively. Several processes may ask at the same time. Raises: OSError."""
    try:
        with path.open() as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except FileNotFoundError:
        return False
    return False


@contextmanager
def locked_file(path: Path) -> Iterator[None]:
    """Create and lock a file, and remove it afterwards. Raises: OSError."""
    with open(open_or_create(path, os.O_WRONLY, 0o666), "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        try:
            yield
        finally:
            path.unlink(missing_ok=True)
