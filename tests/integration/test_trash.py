"""As a person does it: a folder is stored, removed by mistake, seen as it was, and brought back."""

import contextlib
import os
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import pytest
from support.homes import Federation, wait_for


@pytest.mark.long
def test_a_photo_folder_comes_back_with_one_command(federation: Federation, tmp_path: Path) -> None:
    alice = federation.found("alice")
    photos = tmp_path / "photos"
    (photos / "summer").mkdir(parents=True)
    for number in range(3):
        (photos / "summer" / f"{number}.jpg").write_bytes(os.urandom(100_000))
    (photos / "notes").write_text("small\n")
    (photos / "best").symlink_to("summer")
    alice.start()
    alice.ok("datastore", "create", "/photos")
    alice.ok("put", photos, "/photos/2026", "--quiet")
    then = datetime.now(UTC).isoformat()
    alice.ok("rm", "-r", "/photos/2026")
    assert alice.ok("ls", "/photos").out == ""
    removed = alice.ok("trash", "list", "--json").json["removed"]
    assert [(item["path"], item["directory"]) for item in removed] == [("/photos/2026", True)]
    alice.ok("get", "/photos/2026", tmp_path / "then", "--at", then, "--quiet")
    alice.ok("trash", "restore", "/photos/2026")
    alice.ok("get", "/photos/2026", tmp_path / "restored", "--quiet")
    for copy in (tmp_path / "then", tmp_path / "restored"):
        for file in filter(Path.is_file, photos.rglob("*")):
            assert (copy / file.relative_to(photos)).read_bytes() == file.read_bytes()
        assert os.readlink(copy / "best") == "summer"


@pytest.mark.long
def test_a_path_with_datastores_below_is_restored_whole(federation: Federation, tmp_path: Path) -> None:
    """What went last, wherever it lay; and a dry run refuses what the command itself does."""
    alice = federation.found("alice")
    alice.start()
    (tmp_path / "small").write_text("small")
    for store in ("/photos", "/photos/raw", "/photos/scans"):
        alice.ok("datastore", "create", store)
        alice.ok("put", tmp_path / "small", f"{store}/a/file", "--quiet")
    refused = [alice.run("rm", "-r", *option, "/photos/raw") for option in ([], ["--dry-run"])]
    assert [outcome.code for outcome in refused] == [1, 1]
    assert refused[0].err == refused[1].err
    assert "would remove /photos/a with 1 file or folder" in alice.ok("rm", "-r", "--dry-run", "/photos/a").out
    alice.ok("rm", "-r", "/photos/a", "/photos/raw/a")
    restored = alice.ok("trash", "restore", "/photos").out
    assert [line.split()[1] for line in restored.splitlines()] == ["/photos", "/photos/raw"]
    assert "/photos/raw/a/file" in alice.ok("ls", "-R", "/photos", "--json").out
    alice.ok("datastore", "set", "/photos/scans", "--append-only")
    for option in ([], ["--dry-run"]):
        assert "append-only" in alice.run("rm", "-r", *option, "/photos/scans/a").err
    assert alice.run("trash", "restore", "/photos").code == 1


@pytest.mark.long
def test_an_import_that_is_killed_goes_on_and_loses_nothing(federation: Federation, tmp_path: Path) -> None:
    """kill -9 of the command at any moment: each file is here, or in the library, or both; at the end all are there."""
    alice = federation.found("alice")
    source = tmp_path / "films"
    contents = {}
    for number in range(24):
        file = source / str(number % 4) / f"{number}.mkv"
        file.parent.mkdir(parents=True, exist_ok=True)
        contents[file.relative_to(source)] = os.urandom(1_000_000)
        file.write_bytes(contents[file.relative_to(source)])
    alice.start()
    alice.ok("datastore", "create", "/films")
    for seconds in (1.2, 2.0):
        with subprocess.Popen(alice.command("put", "--move", source, "/films/all"), stderr=subprocess.DEVNULL) as put:
            with contextlib.suppress(subprocess.TimeoutExpired):
                put.wait(seconds)
            put.kill()
    if source.exists():
        alice.ok("put", "--move", source, "/films/all", "--quiet")
    assert not source.exists()
    alice.ok("get", "/films/all", tmp_path / "back", "--quiet")
    assert {path: (tmp_path / "back" / path).read_bytes() for path in contents} == contents


@pytest.mark.long
def test_a_friend_undoes_what_a_program_did_to_a_folder(federation: Federation, tmp_path: Path) -> None:
    alice = federation.found("alice")
    alice.start()
    bob = federation.join("bob")
    bob.start()
    federation.connected()
    alice.ok("datastore", "create", "/family")
    alice.ok("datastore", "grant", "/family", "read,write,delete", "bob@media.collective")
    source, garbage = tmp_path / "source", tmp_path / "garbage"
    (source / "summer").mkdir(parents=True)
    contents = {name: os.urandom(100_000) for name in ("overwritten", "renamed", "intact", "summer/removed")}
    for name, content in contents.items():
        (source / name).write_bytes(content)
    garbage.write_bytes(os.urandom(50_000))
    alice.ok("put", source, "/family/photos", "--quiet")
    then = datetime.now(UTC).isoformat()
    alice.ok("mv", "/family/photos/renamed", "/family/photos/renamed.locked")
    alice.ok("rm", "-r", "/family/photos/summer")
    for name in ("overwritten", "renamed.locked"):
        alice.ok("put", garbage, f"/family/photos/{name}", "--quiet")

    damaged = alice.ok("ls", "-R", "/family").out
    assert bob.ok("restore", "/family", "--at", then, "--dry-run").out.splitlines()[:5] == [
        "restore  /family/photos/overwritten",
        "restore  /family/photos/renamed",
        "restore  /family/photos/summer/",
        "restore  /family/photos/summer/removed",
        "keep     /family/photos/renamed.locked",
    ]
    assert alice.ok("ls", "-R", "/family").out == damaged
    assert "Kept 1 file or folder added since" in bob.ok("restore", "/family", "--at", then).out
    done = bob.ok("restore", "/family", "--at", then, "--delete", "--json").json
    assert done == {"restored": 0, "later": 1, "delete": True, "dry_run": False, "notes": []}
    bob.kill()
    alice.ok("get", "/family/photos", back := tmp_path / "back", "--quiet")
    assert {str(file.relative_to(back)): file.read_bytes() for file in back.rglob("*") if file.is_file()} == contents
    assert "renamed.locked" in alice.ok("trash", "list").out


@pytest.mark.long
def test_a_folder_is_not_restored_under_a_running_program(federation: Federation, tmp_path: Path) -> None:
    """A database whose files are replaced while it runs is corrupt, even if it has not written since it opened them."""
    alice = federation.found("alice")
    alice.start()
    alice.ok("datastore", "create", "/app")
    for content in ("old", "new"):
        then = datetime.now(UTC).isoformat()
        (tmp_path / "db").write_text(content)
        alice.ok("put", tmp_path / "db", "/app/db", "--quiet")
    alice.ok("mount", library := tmp_path / "library")
    with (library / "app" / "db").open("r+"):
        refused = alice.run("restore", "/app", "--at", then)
        assert (refused.code, "a program has db open for writing" in refused.err) == (1, True)
        assert "Would restore 1 file" in alice.ok("restore", "/app", "--at", then, "--dry-run").out
    alice.ok("restore", "/app", "--at", then)
    wait_for(lambda: (library / "app" / "db").read_text() == "old", "the mount to show it")
