"""Files that are read and replaced whole: whatever fails, a reader finds the content of before or the new one."""

from __future__ import annotations

import os
from pathlib import Path


def text_or_empty(path: Path) -> str:
    """What a small file says; "" when it is missing, cannot be read, is no text, or has the zeros that a power cut
    leaves of what was not synced."""
    try:
        return path.read_text().strip("\0")
    except (OSError, ValueError):
        return ""


def replace_file(path: Path, content: bytes) -> None:
    """Not synced: a power cut may leave the content of before, nothing, or zeros. Raises: OSError."""
    temporary = path.with_name(f"{path.name}.new")
    temporary.write_bytes(content)
    temporary.replace(path)


def replace_synced(path: Path, content: bytes, mode: int) -> None:
    """Durable when it returns; a link that was laid in the way is not followed. Raises: OSError."""
    temporary = path.with_name(f".{path.name}.new")
    temporary.unlink(missing_ok=True)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    with os.fdopen(descriptor, "wb") as file:
        os.fchmod(descriptor, mode)
        file.write(content)
        file.flush()
        os.fsync(descriptor)
    temporary.replace(path)
    sync_folder(path.parent)


def sync_folder(folder: Path) -> None:
    """Make the names in a folder durable, where the file system can. Raises: OSError."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def sync_files(folder: Path) -> None:
    """Make the files in a folder durable; sync(2) would wait for every disk of the machine. Raises: OSError."""
    for path in filter(Path.is_file, folder.iterdir()):
        with path.open("rb") as file:
            os.fsync(file.fileno())
    sync_folder(folder)
