"""Changes of a mount that cannot be uploaded: they hold up no others, overwrite nothing, and can be ended."""

import os
import re
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from support.homes import Federation, Home, flip_a_byte, wait_for

from collective.core.sizes import MIB

pytestmark = pytest.mark.long


@pytest.fixture
def alice(federation: Federation) -> Home:
    home = federation.found("alice", storage="200MB")
    home.start()
    home.ok("datastore", "create", "/media", "--replicas", "1")
    return home


def mounted(home: Home, tmp_path: Path) -> Path:
    (tmp_path / "library").mkdir(exist_ok=True)
    home.ok("mount", tmp_path / "library")
    return tmp_path / "library/media"


def put(home: Home, name: str, content: bytes) -> None:
    source = home.path.with_name("source")
    source.write_bytes(content)
    home.ok("put", source, f"/media/{name}")


def names(home: Home) -> list[str]:
    return home.ok("ls", "/media").out.splitlines()


def test_rm_works_in_a_folder_where_a_rename_waits_for_a_silent_node(alice: Home, tmp_path: Path) -> None:
    put(alice, "other", b"other")
    media, node = mounted(alice, tmp_path), alice.node_pid()
    os.kill(node, signal.SIGSTOP)
    try:
        (media / "tmp").write_bytes(os.urandom(MIB))
        (media / "tmp").rename(media / "film")
        alice.ok("rm", "/media/other")
        assert names(alice) == ["tmp"]
    finally:
        os.kill(node, signal.SIGCONT)
    wait_for(lambda: names(alice) == ["film"], "the rename")


@pytest.fixture
def full(alice: Home, tmp_path: Path) -> Path:
    """A folder of a mount, in which a rename over `film` waits for the room that `large` takes."""
    put(alice, "film", b"old")
    put(alice, "large", os.urandom(28 * MIB))
    media = mounted(alice, tmp_path)
    os.kill(alice.node_pid(), signal.SIGSTOP)
    (media / "tmp").write_bytes(os.urandom(15 * MIB))
    (media / "tmp").rename(media / "film")
    alice.kill()
    alice.storage = "40MB"
    alice.start()
    wait_for(lambda: "storage is full" in alice.run("pending").out, "the upload to fail")
    return media


def test_a_waiting_rename_does_not_replace_what_was_put_meanwhile(alice: Home, full: Path, tmp_path: Path) -> None:
    """Also when another process sends it from the journal."""
    put(alice, "film", b"put meanwhile")
    alice.run("umount", full.parent)
    alice.stop()
    alice.storage = "200MB"
    alice.start()
    wait_for(lambda: "tmp" not in names(alice), "the rename")
    film, conflict = sorted(mounted(alice, tmp_path).glob("film*"))
    assert film.read_bytes() == b"put meanwhile"
    assert conflict.stat().st_size == 15 * MIB


def test_commands_do_not_take_a_file_as_current_whose_replacement_waits(
    alice: Home, full: Path, tmp_path: Path
) -> None:
    with ThreadPoolExecutor() as threads:
        copy = threads.submit(alice.run, "cp", "/media/film", "/media/copy")
        for outcome in (alice.run("get", "/media/film", tmp_path / "got"), copy.result()):
            assert outcome.code
            assert "storage is full" in outcome.err
    assert "copy" not in names(alice)
    alice.ok("cp", "/media/large", "/media/copy")
    alice.run("put", "--move", tmp_path / "got", "/media/film")
    assert (tmp_path / "got").read_bytes() == b"old"


def test_a_folder_with_waiting_changes_does_not_become_a_datastore(alice: Home, full: Path) -> None:
    (full / "folder").mkdir()
    (full / "film").rename(full / "folder/film")
    assert "storage is full" in alice.run("datastore", "create", "/media/folder", "--from-folder").err


def test_cp_and_get_wait_for_closed_files_only(alice: Home, tmp_path: Path) -> None:
    put(alice, "folder/saved", b"old")
    folder, node = mounted(alice, tmp_path) / "folder", alice.node_pid()
    contents = {name: os.urandom(MIB) for name in ("saved", "new/inner/file")}
    commands = [("cp", "-r", "/media/folder", "/media/copy"), ("get", "/media/folder", tmp_path / "got")]
    with (folder / "open").open("wb", buffering=0) as file:
        os.kill(node, signal.SIGSTOP)
        try:
            for name, content in contents.items():
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
                (folder / name).write_bytes(content)
            running = [subprocess.Popen(alice.command(*words), stderr=subprocess.PIPE) for words in commands]
            for process in running:
                assert b"waiting for a mount" in process.stderr.readline()
        finally:
            os.kill(node, signal.SIGCONT)
        wait_for(lambda: file.write(b"more") and None not in [one.poll() for one in running], "the commands")
    assert [(one.communicate()[1], one.returncode) for one in running] == [(b"", 0)] * 2
    for copy in (folder.with_name("copy"), tmp_path / "got"):
        assert {name: (copy / name).read_bytes() for name in contents} == contents


def test_a_removal_passes_the_folders_times_that_wait_for_a_rename(alice: Home, full: Path) -> None:
    os.utime(full, (1, 1))
    (full / "large").unlink()
    wait_for(lambda: "large" not in names(alice), "the removal")


@pytest.fixture
def damaged(alice: Home, tmp_path: Path) -> Path:
    """A file in a mount that was appended to after its only chunk broke."""
    put(alice, "log", os.urandom(MIB))
    broken = flip_a_byte(alice)
    wait_for(lambda: not broken.exists(), "the broken chunk to be set aside")
    log = mounted(alice, tmp_path) / "log"
    with suppress(OSError), log.open("ab") as file:
        file.write(b"more")
    wait_for(lambda: "damaged" in alice.ok("pending").out, "the upload to fail")
    return log


def number_in_status(home: Home) -> str:
    found = wait_for(lambda: re.search(r"pending\s+--discard\s+(\d+)", home.run("status").out), "the remedy")
    return str(found[1])


def test_a_damaged_file_that_was_put_anew_is_read_and_its_change_discarded(alice: Home, damaged: Path) -> None:
    put(alice, "log", b"good")
    wait_for(lambda: damaged.stat().st_size == 4, "the new file")
    assert damaged.read_bytes() == b"good"
    number = number_in_status(alice)
    assert "/media/log" in alice.ok("pending", "--discard", number, "--dry-run").out
    assert alice.ok("pending", "--discard", "--all", "--json").json["discarded"] == 0
    for more in ((), ("--dry-run",)):
        left = alice.ok("pending", "--discard", "--all", *more)
        assert f"pending --discard {number}" in left.err
        assert "Nothing is held up" not in left.out
    assert [row["number"] for row in alice.ok("pending", "--json").json["pending"]] == [int(number)]
    assert alice.ok("pending", "--discard", number, "--json").json["discarded"] == 1
    assert not alice.ok("pending", "--json").json["pending"]
    assert alice.run("pending", "--discard", number).code
    with damaged.open("ab") as file:
        file.write(b" again")
    assert damaged.read_bytes() == b"good again"


def test_a_change_to_a_damaged_file_that_was_removed_is_discarded_without_its_mount(
    alice: Home, damaged: Path, tmp_path: Path
) -> None:
    alice.ok("rm", "/media/log")
    alice.run("umount", tmp_path / "library")
    number = number_in_status(alice)
    wait_for(lambda: "/media/log" in alice.ok("pending").out, "its last path")
    wait_for(lambda: not alice.run("pending", "--discard", number).code, "the recovery process to discard it")
    wait_for(lambda: not list(alice.path.glob("mounts/*/*.segment")), "the journal to be empty")
    assert not alice.ok("pending", "--json").json["pending"]
    assert names(alice) == []
