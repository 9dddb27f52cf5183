"""Look-ups that tell a missing file from one that cannot be read.

`Path.glob` takes a folder that it may not list, or that fails, for empty.
`os.path.exists` answers False after any error, as do `Path.exists`, `is_dir` and `is_file`.
"""

import fnmatch
import os
from pathlib import Path


def exists(path: Path) -> bool:
    """Follows symbolic links. Raises: OSError when that is not known."""
    try:
        os.stat(path)
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def list_folder(folder: Path, pattern: str = "*") -> list[Path]:
    """The entries whose names match, in no order; none where there is no such folder. Raises: OSError."""
    try:
        return [folder / name for name in fnmatch.filter(os.listdir(folder), pattern)]
    except FileNotFoundError, NotADirectoryError:
        return []


def read_text(path: Path) -> str:
    """Empty for a file that is missing, is no text, or has the zeros that a power cut leaves. Raises: OSError."""
    try:
        return path.read_text().strip("\0")
    except FileNotFoundError, NotADirectoryError, ValueError:
        return ""
