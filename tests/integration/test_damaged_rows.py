"""A disk changes a byte of a small file, which lies in the database: nobody gets the wrong byte."""

import errno
import os
import sqlite3
from contextlib import closing
from datetime import datetime
from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for

pytestmark = pytest.mark.long
TEXT = b"the code is 1234\n"


@pytest.fixture
def original(tmp_path: Path) -> Path:
    (tmp_path / "original").write_bytes(TEXT)
    return tmp_path / "original"


@pytest.fixture
def alice(federation: Federation, original: Path) -> Home:
    """With the damaged files a, b and c in /media/notes, and the intact one z."""
    home = federation.found("alice")
    home.start()
    home.ok("datastore", "create", "/media", "--replicas", "1")
    home.ok("mkdir", "/media/notes")
    for name in "abc":
        home.ok("put", original, f"/media/notes/{name}")
    home.stop()
    with closing(sqlite3.connect(home.path / "catalog.db")) as database, database:
        database.create_function("rot", 1, lambda content: content and content.replace(b"1234", b"1235"))
        database.execute("UPDATE inodes SET content = rot(content)")
    home.start()
    home.ok("put", original, "/media/notes/z")
    return home


def test_commands_refuse_the_content_and_replace_it(alice: Home, original: Path, tmp_path: Path) -> None:
    for command in (("get", "/media/notes/a", "-"), ("cp", "/media/notes/a", "/media/copy")):
        outcome = alice.run(*command)
        assert (outcome.code, outcome.out) == (1, "")
        assert "damaged in this home's database" in outcome.err
    outcome = alice.run("get", "/media/notes", tmp_path / "notes")
    assert outcome.code == 1
    assert "notes/b" in outcome.err
    assert os.listdir(tmp_path / "notes") == ["z"]

    alice.ok("put", original, "/media/notes/a")
    assert alice.ok("get", "/media/notes/a", "-").out == TEXT.decode()
    alice.ok("rm", "/media/notes/b")
    assert "damaged" in alice.run("trash", "restore", "/media/notes/b").err


def test_a_folder_is_restored_without_its_damaged_files(alice: Home) -> None:
    before = datetime.now().isoformat(" ")
    alice.ok("rm", "-r", "/media/notes")
    assert "3 files not replaced" in alice.ok("restore", "/media/notes", "--at", before, "--as", "/media/then").err
    assert "/media/notes/b is damaged" in alice.ok("trash", "restore", "/media/notes").err
    assert "is damaged" in alice.run("trash", "restore", "/media/notes").err
    assert alice.ok("ls", "/media/notes").out.split() == alice.ok("ls", "/media/then").out.split() == ["z"]


def test_a_mount_refuses_the_content_and_replaces_it(alice: Home, tmp_path: Path) -> None:
    (tmp_path / "library").mkdir()
    alice.ok("mount", tmp_path / "library")
    notes = tmp_path / "library/media/notes"
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        (notes / "a").read_bytes()
    with open(notes / "a", "ab", buffering=0) as file, pytest.raises(OSError, match=os.strerror(errno.EIO)):
        file.write(b"more")
    assert (notes / "z").read_bytes() == TEXT

    (notes / "a").write_bytes(b"new")
    (notes / "b").unlink()
    (notes / "z").rename(notes / "c")
    wait_for(lambda: alice.run("get", "/media/notes/c", "-").out == TEXT.decode(), "the renamed file")
    assert alice.ok("get", "/media/notes/a", "-").out == "new"
    assert sorted(os.listdir(notes)) == ["a", "c"]


def test_doctor_finds_the_damage_and_status_reports_it_until_it_is_repaired(alice: Home, original: Path) -> None:
    assert "is broken" not in alice.ok("status").out
    outcome = alice.run("doctor")
    assert outcome.code == 1
    assert "is broken: a small file differs from its checksum" in outcome.out
    assert alice.ok("status").out.startswith("HEALTH_ERR: the database")
    alice.stop()
    alice.start()
    wait_for(lambda: "is broken: a small file differs" in alice.ok("status").out, "the check after the start")

    for name in "abc":
        alice.ok("put", original, f"/media/notes/{name}")
    alice.stop()
    alice.start()
    assert "no damage found" in alice.run("doctor").out
    wait_for(lambda: " broken" not in alice.ok("status").out, "the check after the start")
