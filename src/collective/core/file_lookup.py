"""Look-ups that tell a missing file from one that cannot be read.

`Path.glob` takes a folder that it may not list, or that fails, for empty.
`os.path.exists` answers False after any error, as do `Path.exists`, `is_dir` and `is_file`.
"""

import fnmatch
import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path


def exists(path: Path) -> bool:
    """Follows symbolic links. Raises: OSError when that is not known."""
    return _mode(path) is not None


def is_dir(path: Path) -> bool:
    """As `exists`."""
    return stat.S_ISDIR(_mode(path) or 0)


def is_file(path: Path) -> bool:
    """As `exists`."""
    return stat.S_ISREG(_mode(path) or 0)


def _mode(path: Path) -> int | None:
    try:
        return os.stat(path).st_mode
    except FileNotFoundError, NotADirectoryError:
        return None


def list_folder(folder: Path, pattern: str = "*") -> list[Path]:
    """The entries whose names match, in no order; none where there is no such folder. Raises: OSError."""
    try:
        return [folder / name for name in fnmatch.filter(os.listdir(folder), pattern)]
    except FileNotFoundError, NotADirectoryError:
        return []


def glob(folder: Path, pattern: str) -> Iterator[Path]:
    """As `Path.glob` without `**`; only folders that this user may not list count as empty. Raises: OSError."""
    first, _, rest = pattern.partition("/")
    with suppress(PermissionError):
        for path in list_folder(folder, first):
            yield from glob(path, rest) if rest else [path]


def read_text(path: Path) -> str:
    """Empty for a file that is missing, is no text, or has the zeros that a power cut leaves. Raises: OSError."""
    try:
        return path.read_text().strip("\0")
    except FileNotFoundError, NotADirectoryError, ValueError:
        return ""
