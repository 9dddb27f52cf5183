"""What goes wrong in a mount is said where its user looks."""

import os
import resource
from pathlib import Path

import pytest
from support.homes import Federation, wait_for

pytestmark = pytest.mark.long


def test_status_counts_failed_writes_to_the_journal(federation: Federation, tmp_path: Path) -> None:
    alice = federation.found()
    alice.ok("datastore", "create", "/media")
    alice.start()
    (tmp_path / "library").mkdir()
    alice.prefix = ["nice", "-n", "0"]  # a whole interpreter, which ignores SIGXFSZ
    alice.ok("mount", tmp_path / "library")
    resource.prlimit(alice.status()["mounts"][0]["pid"], resource.RLIMIT_FSIZE, (100_000, resource.RLIM_INFINITY))
    with pytest.raises(OSError, match="Input/output error"):
        (tmp_path / "library/media/film").write_bytes(os.urandom(1_000_000))
    line = "since it was mounted: a file may not be so large: the mount's journal cannot be written"
    wait_for(lambda: line in alice.ok("status").out, "the error in the status", 10)
    resource.prlimit(alice.status()["mounts"][0]["pid"], resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY,) * 2)
