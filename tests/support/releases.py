"""Earlier releases of the program, from this repository's history, to be run beside today's."""

import io
import subprocess
import tarfile
from pathlib import Path

import pytest

RELEASES = ("a97cb82", "985e999e")
CHECKOUT = Path(__file__).parent.parent.parent
SYSTEM_CALLS = """# The releases need these, and conda's Python lacks them.
import ctypes, os
if not hasattr(os, "memfd_create"):
    os.MFD_CLOEXEC = 1
    os.memfd_create = lambda name, flags=1: ctypes.CDLL(None).memfd_create(name.encode(), flags)
if not hasattr(os, "pidfd_open"):
    def pidfd_open(pid, flags=0):
        if (descriptor := ctypes.CDLL(None, use_errno=True).syscall(434, pid, flags)) < 0:
            raise OSError(ctypes.get_errno(), "pidfd_open")
        return descriptor
    os.pidfd_open = pidfd_open
if not hasattr(os, "RWF_NOWAIT"):
    os.RWF_NOWAIT, preadv = 8, os.preadv
    os.preadv = lambda descriptor, buffers, offset, flags=0: preadv(descriptor, buffers, offset)
"""


def prefix(release: str, folder: Path) -> list[str]:
    """Words before each command of a home that runs this release. Skips the test where the history is not there."""
    archive = subprocess.run(["git", "-C", CHECKOUT, "archive", release, "src"], capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"this checkout has no history down to {release}: git fetch --unshallow")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as source:
        source.extraction_filter = lambda member, _: member  # our own archive
        source.extractall(folder)
    (folder / "src" / "sitecustomize.py").write_text(SYSTEM_CALLS)
    return ["env", f"PYTHONPATH={folder / 'src'}"]
