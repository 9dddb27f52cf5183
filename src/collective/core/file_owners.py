"""Creates files and folders for the owner of the folder around them: what root makes in a user's home, as under sudo,
must stay usable for that user. What exists already keeps its owner, and so does the target of a symbolic link."""

import os
from contextlib import suppress
from pathlib import Path


def open_or_create(path: Path, flags: int, mode: int = 0o600) -> int:
    """The descriptor of a file, which gets `mode` if it is new. Raises: OSError."""
    flags |= os.O_CREAT | os.O_CLOEXEC
    try:
        descriptor = os.open(path, flags | os.O_EXCL, mode)
    except FileExistsError:
        return os.open(path, flags, mode)
    give_to_owner(descriptor, path.parent)
    return descriptor


def make_private_folder(path: Path) -> None:
    """Make a folder with mode 0700, and its parents, unless it exists. Raises: OSError."""
    with suppress(FileExistsError):
        path.mkdir(mode=0o700, parents=True)
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
        give_to_owner(descriptor, path.parent)
        os.close(descriptor)


def give_to_owner(descriptor: int, folder: Path) -> None:
    """Give a file that was just created to the owner of its folder, if this user is root."""
    if os.geteuid():
        return
    with suppress(OSError):
        status = folder.stat()
        os.fchown(descriptor, status.st_uid, status.st_gid)
