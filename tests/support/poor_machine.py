"""For tests that need programs or rights that not every machine has."""

import os

import pytest


def unavailable(reason: str) -> None:
    """Skip where a machine cannot run the test; a machine that must is not let off."""
    if os.environ.get("CI") == "true":
        pytest.fail(f"in CI this must run: {reason}")
    pytest.skip(reason)


def check_mounting() -> None:
    """For tests with a mount."""
    if os.geteuid() or not os.access("/dev/fuse", os.R_OK | os.W_OK):
        unavailable("mounting needs /dev/fuse and root")
