"""What goes wrong in a mount is said where its user looks."""

import os
import resource
import time
from pathlib import Path

import pytest
from support.calendar import following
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


def test_a_mount_in_1970_names_the_clock_and_works_once_that_is_set(federation: Federation, tmp_path: Path) -> None:
    alice, clock, content = federation.found(), tmp_path / "clock", os.urandom(100_000)
    clock.write_text("+0s")
    alice.prefix = following(clock)
    alice.ok("datastore", "create", "/media")
    alice.start()
    (tmp_path / "film").write_bytes(content)
    alice.ok("put", tmp_path / "film", "/media/film")
    clock.write_text(f"{60 - int(time.time())}s")
    (tmp_path / "library").mkdir()
    assert "clock says 1970-01-01" in alice.ok("mount", tmp_path / "library").err
    clock.write_text("+0s")
    assert (tmp_path / "library/media/film").read_bytes() == content
    (tmp_path / "library/media/note").write_text("written")


def test_a_write_that_the_quota_refuses_does_not_show_in_the_file(federation: Federation, tmp_path: Path) -> None:
    alice, content, film = federation.found(), os.urandom(100_000), tmp_path / "library/media/film"
    alice.ok("datastore", "create", "/media")
    alice.start()
    (tmp_path / "film").write_bytes(content)
    alice.ok("put", tmp_path / "film", "/media/film")
    alice.ok("datastore", "set", "/media", "--quota", "50kB")
    (tmp_path / "library").mkdir()
    alice.ok("mount", tmp_path / "library")
    assert film.read_bytes() == content
    with film.open("r+b", buffering=0) as file, pytest.raises(OSError, match="quota"):
        file.write(b"x" * 10_000)
    assert film.read_bytes() == content
