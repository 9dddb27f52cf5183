"""Programs cannot tell the mount from a local directory: the same calls on both, in any order, through a real kernel.

What the kernel caches (names, attributes, pages) has to be true after each of them. `test_model` does more of this, and
faster, without a kernel.

    COLLECTIVE_MODEL_OPERATIONS=100000 bin/test tests/mount/test_fuse_model.py     the long run
"""

import os
from pathlib import Path

import pytest
from served_mount import away
from support.file_calls import Side, compare_calls
from support.seeds import seeds

OPERATIONS = int(os.environ.get("COLLECTIVE_MODEL_OPERATIONS", "1500")) // 3


@pytest.mark.parametrize("seed", seeds(1, 3))
async def test_the_same_calls_have_the_same_outcome(media: Path, tmp_path: Path, seed: int) -> None:
    await away(lambda: compare_calls(Side(tmp_path / "local"), Side(media / "mounted"), seed, OPERATIONS))
