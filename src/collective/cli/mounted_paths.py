"""The hint for a path that was typed as it is in a mount, which the Tab key suggests."""

import os
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from pathlib import Path

from collective.cli.arguments import current_home
from collective.core.errors import CollectiveError
from collective.core.mount_table import library_around, real_directory
from collective.core.printable import quote
from collective.daemon.runtime import SystemClock
lazy from collective.mount.merged.origins import MergedPath
lazy from collective.mount.merged.tree import MergedTree  # loads the catalogue, half a second


def hint_for_mounted(paths: Iterable[str]) -> str:
    """What to type instead of the first path that lies in a mount; "" if none does."""
    for path in map(Path, paths):
        if path.is_absolute() and (mount := library_around(path)) is not None:
            hint = f"{mount.mountpoint} is a mount; commands take the path in the library"
            with suppress(CollectiveError):
                found = _library_paths(mount.mountpoint, [*map(os.fsencode, path.relative_to(mount.mountpoint).parts)])
                hint += f", such as {' and '.join(quote(one) for one in found)}"
            return hint
    return ""


def _library_paths(mountpoint: Path, names: Sequence[bytes]) -> Sequence[bytes]:
    """In a merged mount one for each home that has it. Raises: NotFound, Refused."""
    home = current_home()
    for row in home.read_mounts():
        if row.get("merged") and real_directory(Path(row["directory"])) == mountpoint:
            merged = [MergedPath(os.fsencode(path), owner) for path, owner in row["merged"]]
            with home.reading() as reader, closing(MergedTree(reader, merged, SystemClock())) as tree:
                return tree.library_paths(names)
    return [b"/" + b"/".join(names)]
