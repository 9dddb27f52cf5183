"""Earlier releases of the program, from this repository's history, to be run beside today's."""

import io
import subprocess
import tarfile
from pathlib import Path

import pytest

RELEASES = ("a97cb82", "985e999e")
CHECKOUT = Path(__file__).parent.parent.parent


def prefix(release: str, folder: Path) -> list[str]:
    """Words before each command of a home that runs this release. Skips the test where the history is not there."""
    archive = subprocess.run(["git", "-C", CHECKOUT, "archive", release, "src"], capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"this checkout has no history down to {release}: git fetch --unshallow")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as source:
        source.extraction_filter = lambda member, _: member  # our own archive
        source.extractall(folder)
    return ["env", f"PYTHONPATH={folder / 'src'}"]
