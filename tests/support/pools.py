"""Small disks that mergerfs shows as one."""

import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from support.homes import wait_for
from support.poor_machine import unavailable


def _check_machine() -> None:
    if not shutil.which("mergerfs") or os.geteuid() != 0 or not os.access("/dev/fuse", os.R_OK | os.W_OK):
        unavailable("a pool of disks needs root, /dev/fuse and mergerfs")


@contextmanager
def memory_disk(folder: Path, size_bytes: int) -> Iterator[Path]:
    """An empty disk at `folder`. Mounted over another one, it hides that for a while."""
    _check_machine()
    folder.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size_bytes}", "tmpfs", folder], check=True)
    try:
        yield folder
    finally:
        subprocess.run(["umount", "--lazy", folder], check=False)


@contextmanager
def pooled(folder: Path, branches: Sequence[Path | str], options: str, prefix: Sequence[str] = ()) -> Iterator[Path]:
    """The branches as one at `folder`. `prefix`: words before the command."""
    _check_machine()
    folder.mkdir(exist_ok=True)
    process = subprocess.Popen([*prefix, "mergerfs", "-f", "-o", options, ":".join(map(str, branches)), str(folder)])
    try:
        wait_for(folder.is_mount, "mergerfs to mount")
        yield folder
    finally:
        subprocess.run(["umount", "--force", "--lazy", folder], check=False)
        process.wait(20)
