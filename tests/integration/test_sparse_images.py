"""Disk images that are larger than the home's storage, as `mkfs`, `fstrim` and `qemu-img` treat them."""

import fcntl
import mmap
import os
import subprocess
from contextlib import suppress
from itertools import batched
from pathlib import Path
from random import Random

import pytest
from support.file_calls import Side
from support.homes import Federation, wait_for

from collective.core.sizes import MIB
from collective.mount.changes.operations import RENAME_EXCHANGE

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


def test_data_after_a_hole_may_begin_with_zeros(federation: Federation, tmp_path: Path) -> None:
    """As `tar` extracts a sparse file: it seeks over a hole, and writes 512 bytes at a time."""
    alice = federation.found("alice", storage="100MB")
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    (tmp_path / "library").mkdir()
    alice.ok("mount", tmp_path / "library")
    with (tmp_path / "library/media/image").open("w+b", buffering=0) as file:
        file.seek(400 * MIB)
        for block in (bytes(512), bytes(512), b"data"):
            file.write(block)
        assert os.pread(file.fileno(), 9, 400 * MIB + 1023) == b"\0data"


def test_a_locked_file_loses_what_another_mount_wrote_into_the_punched_hole(
    federation: Federation, tmp_path: Path
) -> None:
    alice = federation.found("alice")
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
        alice.ok("mount", tmp_path / name)
    here, there = tmp_path / "one/media/image", tmp_path / "two/media/image"
    with here.open("wb", buffering=0) as file:
        os.pwrite(file.fileno(), b"data", 30 * MIB)
    alice.ok("cp", "/media/image", "/media/stored")
    with here.open("r+b", buffering=0) as locked:
        fcntl.flock(locked, fcntl.LOCK_EX)
        wait_for(lambda: there.exists() and there.stat().st_size, "the other mount to show it")
        with there.open("r+b", buffering=0) as file:
            os.pwrite(file.fileno(), b"data", 10 * MIB)
        alice.ok("cp", "/media/image", "/media/stored")
        subprocess.run(["fallocate", "--punch-hole", "--length", str(20 * MIB), here], check=True)
    alice.ok("get", "/media/image", tmp_path / "back")
    assert (tmp_path / "back").read_bytes().count(b"data") == 1


def test_an_image_for_a_friend_does_not_use_up_a_new_homes_pledge(federation: Federation, tmp_path: Path) -> None:
    """Before that home has counted what it hosts for the first time."""
    alice, bob = federation.found("alice"), federation.join("bob", storage="30MB")
    alice.start()
    bob.start()
    federation.connected()
    alice.ok("datastore", "create", "/media", "--replicas", "2")
    alice.ok("datastore", "grant", "/media", "read,write", "bob@media.collective")
    (tmp_path / "image").write_bytes(os.urandom(100_000))
    os.truncate(tmp_path / "image", 100 * MIB)
    wait_for(lambda: not bob.run("put", tmp_path / "image", "/media/image").code, "bob's right to write")
    federation.connected()
    assert bob.status()["pledges"]["given_bytes"] < 30_000_000


def test_reserved_space_is_enough_for_a_download_in_no_order(federation: Federation, tmp_path: Path) -> None:
    """The storage has space for the file once. Each `fsync` and `close` would send a content with holes."""
    alice = federation.found("alice", storage="60MB")
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    (tmp_path / "library").mkdir()
    alice.ok("mount", tmp_path / "library")
    film, piece, content = tmp_path / "library/media/film", MIB // 4, os.urandom(40 * MIB)
    offsets = Random(1).sample(range(0, len(content), piece), len(content) // piece)
    film.touch()
    for some in batched(offsets, 40, strict=True):
        with film.open("r+b", buffering=0) as file:
            os.posix_fallocate(file.fileno(), 0, len(content))
            for offset in some:
                os.pwrite(file.fileno(), content[offset : offset + piece], offset)
            os.fsync(file.fileno())
    alice.ok("get", "/media/film", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == content


@pytest.mark.parametrize("limit", ["storage", "quota"])
def test_mapped_writes_that_do_not_fit_are_kept(federation: Federation, tmp_path: Path, limit: str) -> None:
    """Their program is not told of a refusal, and would go on as if they were stored."""
    alice = federation.found("alice", storage="30MB" if limit == "storage" else "1GB")
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    (tmp_path / "library").mkdir()
    alice.ok("mount", tmp_path / "library")
    film, content = tmp_path / "library/media/film", os.urandom(40 * MIB)
    film.touch()
    os.truncate(film, len(content))
    alice.ok("get", "/media/film", tmp_path / "back")
    if limit == "quota":
        alice.ok("datastore", "set", "/media", "--quota", "1MB")
        wait_for(lambda: not os.statvfs(film).f_bavail, "the mount to know the quota")
    with suppress(OSError), film.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[:] = content
    assert film.read_bytes() == content
    wait_for(lambda: "film" in alice.run("pending").out, "pending to name the file")
    if limit == "quota":
        alice.ok("datastore", "set", "/media", "--quota", "1GB")
    else:
        alice.stop()
        alice.storage = "1GB"
        alice.start()
    wait_for(lambda: not alice.run("get", "/media/film", tmp_path / "back").code, "the file to be sent")
    assert (tmp_path / "back").read_bytes() == content


@pytest.mark.parametrize("exchanged", [False, True])
def test_a_reserved_file_with_a_gap_is_sent_when_its_folder_is_renamed(
    federation: Federation, tmp_path: Path, exchanged: bool
) -> None:
    alice = federation.found("alice", storage="60MB")
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    for name in ("ours", "other"):
        (tmp_path / name).mkdir()
        alice.ok("mount", tmp_path / name)
    folder, seen, content = tmp_path / "ours/media/incomplete", tmp_path / "other/media/done/film", os.urandom(38 * MIB)
    folder.mkdir()
    with (folder / "film").open("wb", buffering=0) as file:
        os.posix_fallocate(file.fileno(), 0, 40 * MIB)
        os.pwrite(file.fileno(), content[:MIB], 39 * MIB)
        file.write(content)
    if exchanged:
        folder.with_name("done").mkdir()
        Side(folder.parent).rename("done", "incomplete", RENAME_EXCHANGE)
    else:
        folder.rename(folder.with_name("done"))
    wait_for(lambda: seen.exists() and seen.read_bytes().startswith(content), "the content at the other mount")
