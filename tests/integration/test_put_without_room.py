"""`put` goes on after a file that is too large, and ends where small files find no room."""

import os
from pathlib import Path

import pytest
from support.homes import Federation


@pytest.mark.parametrize(("storage", "quota"), [("2GB", "3MB"), ("3MB", "none")], ids=["quota", "disk"])
def test_files_that_fit_are_stored(federation: Federation, tmp_path: Path, storage: str, quota: str) -> None:
    alice = federation.found(storage=storage)
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("datastore", "set", "/media", "--quota", quota)
    (album := tmp_path / "album").mkdir()
    for name, size_bytes in {"a": 10_000, "b": 5_000_000, "c": 4_000_000, "d": 1_100_000}.items():
        (album / name).write_bytes(os.urandom(size_bytes))
    os.link(album / "b", album / "e")
    (last := tmp_path / "last").touch()
    moved = alice.run("put", "--move", "--json", album, last, "/media/")
    assert sorted(alice.ok("ls", "-R", "/media").out.split()) == ["album/", "album/a", "album/d", "last"]
    assert (moved.code, sorted(moved.json["failed"])) == (1, [str(album / name) for name in "bce"])
    assert sorted(os.listdir(album)) == list("bce")

    for number in range(4):
        (album / str(number)).write_bytes(os.urandom(900_000))
    last.write_text("not reached")
    assert alice.run("put", "--move", album, last, "/media/").code == 1
    assert last.exists()


def test_a_move_that_ends_early_says_what_it_has_removed(federation: Federation, tmp_path: Path) -> None:
    alice = federation.found(storage="25MB")
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    for folder in ("album", "seeded"):
        (tmp_path / folder).mkdir()
    for number in range(40):
        (tmp_path / f"album/{number}").write_bytes(os.urandom(900_000))
        os.link(tmp_path / f"album/{number}", tmp_path / f"seeded/{number}")
    said = alice.run("put", "--move", tmp_path / "album", "/media/").err
    count = 40 - len(os.listdir(tmp_path / "album"))
    assert f"removed here so far: {count} files" in said
    assert f"keep the space of {count} in use" in said


def test_of_equally_large_files_those_that_fit_are_stored(federation: Federation, tmp_path: Path) -> None:
    alice = federation.found()
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("datastore", "set", "/media", "--quota", "3MB")
    (volumes := tmp_path / "volumes").mkdir()
    for name in "abcd":
        (volumes / name).write_bytes(os.urandom(1_100_000))
    assert alice.run("put", volumes, "/media").code == 1
    assert alice.ok("ls", "/media").out.split() == ["a", "b"]
