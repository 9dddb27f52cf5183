"""A disk behind a FUSE program, as mergerfs pools them: `syncfs` ends at the program, so each file is synced."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

WRITER = Path(__file__).with_name("write_chunks.py")
CHUNKS = 30


@pytest.fixture
def pool(tmp_path: Path, policy: str) -> Iterator[Path]:
    """Two folders as one through mergerfs, whose syncs and renames are written to `calls` as it makes them."""
    lacking = [name for name in ("mergerfs", "strace") if shutil.which(name) is None]
    if lacking or os.geteuid() != 0 or not os.access("/dev/fuse", os.R_OK | os.W_OK):
        reason = f"a pool of disks needs root, /dev/fuse, mergerfs and strace (not installed: {lacking})"
        if os.environ.get("CI") == "true":
            pytest.fail(reason)
        pytest.skip(reason)
    place = tmp_path / "pool"
    for name in ("one/chunks", "two/tmp", "pool"):  # as `epmfs` leaves them on two equally empty disks
        (tmp_path / name).mkdir(parents=True)
    command = ["strace", "-f", "-y", "-o", str(tmp_path / "calls"), "-e", "trace=fsync,fdatasync,rename"]
    command += [
        "mergerfs",
        "-f",
        "-o",
        f"category.create={policy}",
        f"{tmp_path / 'one'}:{tmp_path / 'two'}",
        str(place),
    ]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        deadline = time.monotonic() + 20
        while not place.is_mount():
            assert process.poll() is None, "mergerfs ended"
            assert time.monotonic() < deadline, "mergerfs did not mount"
            os.sched_yield()
        yield place
    finally:
        subprocess.run(["umount", "--lazy", str(place)], check=False, timeout=20)
        process.wait(20)


@pytest.mark.parametrize("policy", ["epmfs"])
def test_the_error_of_a_path_preserving_pool_names_the_option(pool: Path) -> None:
    command = [sys.executable, str(WRITER), str(pool), "0", "1", "0"]
    wrote = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert "failed 0 Misconfigured absent" in wrote.stdout
    assert "category.create=mfs" in wrote.stderr


@pytest.mark.parametrize("policy", ["mfs"])
def test_every_chunk_is_synced_on_the_disk_below_before_and_after_it_gets_its_name(pool: Path) -> None:
    command = [sys.executable, str(WRITER), str(pool), "0", str(CHUNKS), "0"]
    wrote = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert sorted(wrote.stdout.splitlines()) == sorted(["open", *(f"kept {n}" for n in range(CHUNKS))]), wrote.stderr
    calls = (pool.parent / "calls").read_text()
    synced = re.findall(r"fsync\(\d+<[^>]*/(tmp|chunks/..)/([0-9a-f]{64})-", calls)
    chunks = {path.name.partition("-")[0] for path in (pool / "chunks").glob("??/*")}
    assert len(chunks) >= CHUNKS // 2  # a byte's chunk comes from many seeds
    assert {id_ for place, id_ in synced if place == "tmp"} >= chunks
    assert {id_ for place, id_ in synced if place != "tmp"} == chunks
