"""Commands wait for what a mount of the same home has not sent yet, and for nothing else."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from support.homes import Federation, Home

pytestmark = pytest.mark.long
UPLOADED_BYTES = 50_000  # too large to go with the name


@pytest.fixture
def alice(federation: Federation) -> Home:
    home = federation.found("alice")
    home.start()
    home.ok("datastore", "create", "/media", "--replicas", "1")
    return home


@pytest.fixture
def media(alice: Home, tmp_path: Path) -> Path:
    (tmp_path / "library").mkdir()
    alice.ok("mount", tmp_path / "library")
    return tmp_path / "library/media"


@contextmanager
def suspended(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


def waiting(home: Home, *words: str | Path) -> subprocess.Popen[str]:
    """A command that has said that it waits."""
    process = subprocess.Popen(home.command(*words), stderr=subprocess.PIPE, text=True)
    assert "waiting for a mount" in process.stderr.readline()
    return process


def test_a_hard_link_holds_up_only_the_folders_of_its_names(alice: Home, media: Path, tmp_path: Path) -> None:
    for name in ("first", "second", "other"):
        (media / name).mkdir()
    (media / "first/film").touch()
    os.link(media / "first/film", media / "second/film")
    with suspended(alice.node_pid()):
        (media / "first/film").write_bytes(content := os.urandom(UPLOADED_BYTES))
        alice.ok("get", "/media/other", tmp_path / "other")
        gets = {name: waiting(alice, "get", f"/media/{name}", tmp_path / name) for name in ("first", "second")}
    for name, get in gets.items():
        get.communicate()
        assert (tmp_path / name / "film").read_bytes() == content


def test_cp_waits_for_a_database_journal_only_once_it_is_closed(alice: Home, media: Path) -> None:
    (media / "data").mkdir()
    with (media / "data/live-wal").open("wb", buffering=0) as live:
        live.write(b"in use")
        (media / "data/left-wal").write_bytes(b"commits")
        alice.ok("cp", "-r", "/media/data", "/media/copy")
    assert {one.name: one.read_bytes() for one in (media / "copy").iterdir()} == {
        "left-wal": b"commits",
        "live-wal": b"",
    }


def test_cp_copies_nothing_when_the_coordinator_ends_during_its_wait(alice: Home, media: Path) -> None:
    with suspended(alice.node_pid()):
        (media / "film").write_bytes(os.urandom(UPLOADED_BYTES))
        copy = waiting(alice, "cp", "/media/film", "/media/copy")
        alice.kill()
    assert "nothing was copied" in copy.communicate()[1]
    alice.start()


def test_cp_does_not_pass_over_a_mount_that_is_not_connected(alice: Home, media: Path) -> None:
    (record,) = (alice.path / "mounts").glob("*.json")
    with suspended(alice.node_pid()):
        (media / "film").write_bytes(content := os.urandom(UPLOADED_BYTES))
        with suspended(json.loads(record.read_text())["pid"]):
            alice.kill()
            alice.start()
            alice.ok("mkdir", "/media/copies")  # outlasts the mount's leases
            copy = waiting(alice, "cp", "/media/film", "/media/copies")
    copy.communicate()
    assert (media / "copies/film").read_bytes() == content


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("trash empty --yes", "Gave up 1 file"),
        ("trash restore /", "Restored /media"),
        ("pin /media/new", "/media/new"),
        ("datastore create /media/new --from-folder", "Made /media/new"),
    ],
)
def test_other_commands_see_names_behind_an_upload(alice: Home, media: Path, command: str, expected: str) -> None:
    (media / "old").write_bytes(os.urandom(UPLOADED_BYTES))
    alice.ok("versions", "/media/old")
    with suspended(alice.node_pid()):
        (media / "film").write_bytes(os.urandom(UPLOADED_BYTES))
        (media / "old").unlink()
        (media / "new").mkdir()
        assert expected in alice.ok(*command.split()).out


def test_datastore_delete_takes_unsent_names_along(alice: Home, media: Path) -> None:
    with suspended(alice.node_pid()):
        (media / "film").write_bytes(os.urandom(UPLOADED_BYTES))
        (media / "new").mkdir()
        deletion = waiting(alice, "datastore", "delete", "-r", "/media")
    assert "its files are kept" in deletion.communicate()[1]


def test_put_replaces_a_file_that_a_mount_is_still_uploading(alice: Home, media: Path, tmp_path: Path) -> None:
    (tmp_path / "films").mkdir()
    (tmp_path / "films/film").write_bytes(b"later")
    with suspended(alice.node_pid()):
        (media / "film").write_bytes(os.urandom(UPLOADED_BYTES))
        put = waiting(alice, "put", tmp_path / "films", "/media")
    errors = put.communicate()[1]
    assert not put.returncode, errors
    alice.ok("get", "/media", tmp_path / "got")
    assert {one.name: one.read_bytes() for one in (tmp_path / "got").iterdir()} == {"film": b"later"}


def test_put_does_not_wait_for_other_files_of_its_folder(alice: Home, media: Path, tmp_path: Path) -> None:
    (tmp_path / "films").mkdir()
    (tmp_path / "films/notes").write_bytes(b"small")
    with suspended(alice.node_pid()):
        (media / "film").write_bytes(os.urandom(UPLOADED_BYTES))
        alice.ok("put", tmp_path / "films", "/media", timeout=20)


def test_put_lists_a_missing_source_as_failed(alice: Home, tmp_path: Path) -> None:
    (tmp_path / "notes").write_bytes(b"small")
    put = alice.run("put", "--json", tmp_path / "notes", tmp_path / "missing", "/media")
    assert (put.code, put.json["failed"]) == (1, [str(tmp_path / "missing")])


@pytest.mark.byhand
def test_get_lists_an_incomplete_destination_as_failed(alice: Home, media: Path, tmp_path: Path) -> None:
    (record,) = (alice.path / "mounts").glob("*.json")
    (media / "notes").write_bytes(b"small")
    with suspended(json.loads(record.read_text())["pid"]):
        get = alice.run("get", "--json", "/media", tmp_path / "got")
    assert (get.code, get.json["failed"]) == (3, [str(tmp_path / "got")])


def test_pending_gives_no_all_clear_for_a_suspended_mount(alice: Home, media: Path) -> None:
    (record,) = (alice.path / "mounts").glob("*.json")
    with suspended(json.loads(record.read_text())["pid"]):
        said = alice.ok("pending")
    assert "is not known" in said.out
    assert "its process is suspended" in said.err
