"""Addresses for Unix sockets in any folder."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path


@contextlib.contextmanager
def socket_address(path: Path) -> Iterator[str]:
    """A short, plain alias of `path`, valid in this process inside the block. Raises: OSError (no such folder).

    An address holds 107 bytes (unix(7)), and gRPC reads it as a URI, in which `#`, `?` and `%` have a meaning.
    """
    folder = os.open(path.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{folder}/{path.name}"
    finally:
        os.close(folder)
