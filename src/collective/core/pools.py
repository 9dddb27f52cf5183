"""The branches (disks) of a mergerfs pool, and the free space that they have for one folder.

`statvfs` of a pool adds up all branches. But a new file goes only to a writable branch with more than `minfreespace`
left, and under a path-preserving policy only to one that has its folder. Source: mergerfs(1).
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from collective.core.disk_errors import lacks_inodes

_PATH_PRESERVING = ("ep", "newest")  # how the names of these policies begin


@dataclass(frozen=True)
class Branch:
    """`folder` is the place of the pool's folder on this branch; it need not exist."""

    root: Path
    folder: Path
    device: int
    min_free_bytes: int
    takes_files: bool
    needs_folders: bool  # it takes files, but only into folders that it has


def _attribute(path: Path, name: str) -> str:
    try:
        return os.fsdecode(os.getxattr(path, f"user.mergerfs.{name}"))
    except OSError:
        return ""


def paths_on_branches(path: Path) -> list[Path]:
    """Where a file or folder of a pool lies, as far as this process sees the branches."""
    return [Path(one) for one in _attribute(path, "allpaths").split("\0") if os.path.exists(one)]


def branches_of(folder: Path) -> list[Branch]:
    """Empty outside a pool, and where this process cannot reach the branches, as in a container."""
    if not any(os.access(path, os.W_OK) for path in paths_on_branches(folder)):
        return []
    folder = folder.resolve()
    for top in (folder, *folder.parents):
        if listed := _attribute(top / ".mergerfs", "branches"):
            break
    else:
        return []
    preserves_paths = _attribute(top / ".mergerfs", "func.create").startswith(_PATH_PRESERVING)
    branches = []
    for entry in listed.split(":"):  # PATH=MODE[,MINFREESPACE]
        root, _, options = entry.rpartition("=")
        mode, _, min_free = options.partition(",")
        place = Path(root, folder.relative_to(top))
        with suppress(OSError, ValueError):
            takes_files = mode == "RW" and not os.statvfs(root).f_flag & os.ST_RDONLY
            if preserves_paths:  # an empty folder that is no mount point stands for a disk that is not mounted
                takes_files &= os.access(place, os.W_OK) and (os.path.ismount(root) or bool(os.listdir(root)))
            min_free_bytes = _size_bytes(min_free or _attribute(top / ".mergerfs", "minfreespace"))
            needs_folders = takes_files and preserves_paths
            branches.append(Branch(Path(root), place, os.stat(root).st_dev, min_free_bytes, takes_files, needs_folders))
    return branches


def _size_bytes(text: str) -> int:
    """Parse "4096" or "4K". Raises: ValueError."""
    return int(text.rstrip("KMGT")) << 10 * ("KMGT".find(text[-1]) + 1)


def available_bytes(folder: Path, branches: Sequence[Branch] = ()) -> int:
    """Free space for new files in a folder, given its `branches_of`; 0 if no inodes are left. Raises: OSError."""
    if not branches:
        figures = os.statvfs(folder)
        return 0 if lacks_inodes(folder) else figures.f_bavail * figures.f_frsize
    by_device = {}
    for branch in branches:
        if branch.takes_files:
            with suppress(OSError):  # the pool passes over a failing disk too
                by_device[branch.device] = max(0, available_bytes(branch.root) - branch.min_free_bytes)
    return sum(by_device.values())
