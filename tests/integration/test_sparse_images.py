"""Disk images that are larger than the home's storage, as `mkfs`, `fstrim` and `qemu-img` treat them."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from support.homes import Federation

from collective.core.sizes import MIB

pytestmark = pytest.mark.long


def test_zeros_in_holes_need_no_space(federation: Federation, tmp_path: Path) -> None:
    alice = federation.found("alice", storage="100MB")
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    (tmp_path / "library").mkdir()
    alice.ok("mount", tmp_path / "library")
    image = tmp_path / "library/media/image"
    with image.open("wb", buffering=0) as file:
        for offset in (0, 200 * MIB + 70_000, 400 * MIB):
            os.pwrite(file.fileno(), b"data", offset)
        os.pwrite(file.fileno(), bytes(4096), 400 * MIB + 4)
    alice.ok("cp", "/media/image", "/media/stored")  # it waits until the mount has sent the file
    subprocess.run(["fallocate", "--punch-hole", "--offset", "2", "--length", str(400 * MIB), image], check=True)
    with image.open("rb", buffering=0) as file:
        found = [os.pread(file.fileno(), 4, offset) for offset in (0, 200 * MIB + 70_000, 400 * MIB)]
    assert found == [b"da\0\0", bytes(4), b"\0\0ta"]
