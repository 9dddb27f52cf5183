"""For tests that need programs or rights that not every machine has."""

import os
from pathlib import Path

import pytest


def unavailable(reason: str) -> None:
    """Skip where a machine cannot run the test; a machine that must is not let off."""
    if os.environ.get("CI") == "true":
        pytest.fail(f"in CI this must run: {reason}")
    pytest.skip(reason)


def check_mounting() -> None:
    """For tests with a mount."""
    if not Path("/dev/fuse").exists() or os.geteuid() != 0:
        unavailable("mounting needs /dev/fuse and root")
