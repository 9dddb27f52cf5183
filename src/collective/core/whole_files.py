"""Files that are read and replaced whole: whatever fails, a reader finds the old or the new content."""

import errno
import json
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO

from collective.core.file_lookup import read_text
from collective.core.file_owners import give_to_owner


def text_or_empty(path: Path) -> str:
    """As `read_text`, and empty also when the file cannot be read."""
    try:
        return read_text(path)
    except OSError:
        return ""


def load_state[State](path: Path, parse: Callable[[Any], State]) -> State | None:
    """What `parse` makes of a JSON file that a process can do without. None when it is missing, unreadable, or of
    another form than `parse` expects."""
    try:
        return parse(json.loads(path.read_bytes()))
    except OSError, ValueError, TypeError, AttributeError, LookupError:
        return None


@contextmanager
def replacing_file(path: Path, mode: int = 0o666, *, synced: bool = True, ending: str = "new") -> Iterator[BinaryIO]:
    """A new file, which takes the place of `path` when the block ends well, and is durable then.

    Unless `synced`, a power cut may leave the old content, nothing, or zeros: that is for figures that are
    written again and again. It is made as `.NAME.ENDING`, so concurrent writers need an `ending` each. A link that
    was laid there is not followed. Raises: OSError.
    """
    temporary = path.with_name(f".{path.name}.{ending}")
    temporary.unlink(missing_ok=True)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    try:
        with os.fdopen(descriptor, "wb") as file:
            yield file
            file.flush()
            if synced:
                os.fsync(descriptor)
            temporary.replace(path)
            if synced:
                os.fsync(descriptor)  # under its new name: mergerfs does not pass on the sync of a folder
                sync_folder(path.parent)
    except BaseException:
        with suppress(OSError):
            temporary.unlink()
        raise


def replace_file(path: Path, content: bytes, mode: int = 0o666, *, synced: bool = True) -> None:
    """As `replacing_file`, with all of the content at hand, for a home's own files: they go to the folder's owner."""
    with replacing_file(path, mode, synced=synced) as file:
        give_to_owner(file.fileno(), path.parent)
        file.write(content)


def sync_folder(folder: Path) -> None:
    """Make the names in a folder durable, where the file system can and the folder may be read. Raises: OSError."""
    try:
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except PermissionError:
        return
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL:  # Source: fsync(2)
            raise
    finally:
        os.close(descriptor)
