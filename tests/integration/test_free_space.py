"""Deleting files gives their space back at every home that holds them, and loses nothing."""

import os
import signal
import sqlite3
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for

from collective.core.processes import is_suspended
from collective.core.sizes import MIB

DAY_SECONDS = 86_400
UPLOAD_THAT_STOPS = f"""
import os, signal
from collective.cli.main import main
read = os.preadv
def read_and_stop(descriptor, buffers, offset):
    if offset >= {24 * MIB}:
        os.preadv = read
        os.kill(os.getpid(), signal.SIGSTOP)
    return read(descriptor, buffers, offset)
os.preadv = read_and_stop
main()
"""
"""`collective`, which suspends itself before it reads the fourth chunk of a file."""


def used_bytes(home: Home) -> int:
    used: int = home.status()["nodes"][0]["used_bytes"]
    return used


def leaving_bytes(home: Home) -> int:
    leaving: int = home.status()["returning_space"]["leaving_bytes"]
    return leaving


def start_after(days: int, *homes: Home) -> None:
    """Stop them, and start them as if they had run for so long."""
    for home in homes:
        home.stop()
        let_days_pass(home, days)
    for home in homes:
        home.start()


def let_days_pass(home: Home, days: int) -> None:
    """As if it had run for so long since it was stopped; what happened before was noted then."""
    with sqlite3.connect(home.path / "catalog.db") as database:
        database.execute(
            "INSERT OR IGNORE INTO noted_heads SELECT feed_id, (SELECT value FROM meta WHERE key = 'running_seconds'),"
            " epoch_number, epoch_id, seq FROM feeds WHERE kind = 'store'"
        )
        database.execute("UPDATE meta SET value = value + ? WHERE key = 'running_seconds'", (days * DAY_SECONDS,))
    database.close()


@pytest.mark.long
@pytest.mark.timeout(300)  # up to four starts of two homes
def test_space_of_deleted_files_comes_back_at_both_holders(federation: Federation, tmp_path: Path) -> None:
    """Earlier versions too, while an upload is under way that has a part in common with what is deleted."""
    alice, bob = federation.found("alice"), federation.join("bob")
    alice.start()
    bob.start()
    federation.connected()
    alice.ok("datastore", "create", "/media", "--replicas", "2", "--keep", "30d")
    film, stays = tmp_path / "film", tmp_path / "stays"
    shared = os.urandom(8 * MIB)
    stays.write_bytes(os.urandom(8 * MIB))
    alice.ok("put", stays, "/media/stays", "--level", "two")
    for _ in range(2):
        film.write_bytes(shared + os.urandom(16 * MIB))
        alice.ok("put", film, "/media/film", "--level", "two")
    alice.ok("rm", "/media/film")
    assert min(used_bytes(alice), used_bytes(bob)) > 48 * MIB
    start_after(31, alice, bob)
    wait_for(lambda: leaving_bytes(alice) > 40 * MIB, "what leaves alice's node", 90)
    wait_for(lambda: alice.status()["peers"][0]["entries_behind"] == 0, "bob to hear what alice gave up")
    start_after(1, bob)  # his look at his disk may have come before he heard what alice gave up, and is once a day
    wait_for(lambda: leaving_bytes(bob) > 40 * MIB or used_bytes(bob) < 9 * MIB, "what leaves bob's node", 90)
    start_after(1, alice, bob)
    upload = tmp_path / "upload"
    upload.write_bytes(shared + os.urandom(24 * MIB))
    putting = subprocess.Popen(
        [sys.executable, "-c", UPLOAD_THAT_STOPS, "--home", alice.path, "put", upload, "/media/upload"]
    )
    try:
        wait_for(lambda: is_suspended(putting.pid), "the middle of the upload")
        wait_for(lambda: used_bytes(bob) < 9 * MIB, "bob's space", 90)
        wait_for(lambda: used_bytes(alice) < 42 * MIB, "alice's space")
    finally:
        putting.send_signal(signal.SIGCONT)
    assert putting.wait(60) == 0
    for source, path in ((stays, "/media/stays"), (upload, "/media/upload")):
        alice.ok("get", path, tmp_path / "back")
        assert (tmp_path / "back").read_bytes() == source.read_bytes()
        (tmp_path / "back").unlink()


@pytest.mark.long
def test_a_home_full_of_removed_files_goes_on_after_what_it_says(federation: Federation, tmp_path: Path) -> None:
    """What does not fit names the command; once the trash is empty its space need not wait for a day."""
    alice = federation.found("alice", storage="40MB")
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    film = tmp_path / "film"
    film.write_bytes(os.urandom(24 * MIB))
    alice.ok("put", film, "/media/film")
    alice.ok("rm", "/media/film")
    film.write_bytes(os.urandom(24 * MIB))

    def names_the_command() -> bool:  # not before the removal is counted
        refused = alice.run("put", film, "/media/next")
        assert refused.code != 0
        return "collective trash empty" in refused.err

    wait_for(names_the_command, "the command that makes room")
    alice.ok("trash", "empty", "--yes")
    # a `put` that was refused may have sent its first chunk, which goes a day later unless it is put again
    wait_for(lambda: used_bytes(alice) < 9 * MIB, "the space")
    alice.ok("put", film, "/media/next")


@pytest.mark.long
@pytest.mark.parametrize("replaces", [False, True])
def test_room_can_be_made_where_a_rename_waits_for_it(federation: Federation, tmp_path: Path, replaces: bool) -> None:
    """A file that it replaces stays whole so long, and what is stored under its name meanwhile is not lost."""
    alice = federation.found("alice", storage="200MB")
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    source, library, new = tmp_path / "source", tmp_path / "library", os.urandom(15 * MIB)
    if replaces:
        source.write_bytes(b"good")
        alice.ok("put", source, "/media/film")
    source.write_bytes(os.urandom(28 * MIB))
    alice.ok("put", source, "/media/large")
    library.mkdir()
    alice.ok("mount", library)
    os.kill(alice.node_pid(), signal.SIGSTOP)
    (library / "media/.tmp").write_bytes(new)
    (library / "media/.tmp").rename(library / "media/film")
    alice.kill()
    alice.storage = "40MB"
    alice.start()
    wait_for(lambda: "storage is full" in alice.run("pending").out, "the upload to fail")

    def stored() -> dict[str, bytes]:
        with tempfile.TemporaryDirectory(dir=tmp_path) as back:
            alice.run("get", "/media", back)
            return {path.name: path.read_bytes() for path in Path(back).rglob("*") if path.is_file()}

    alice.ok("rm", "/media/large")
    assert stored().get("film") == (b"good" if replaces else None)
    source.write_bytes(b"later")
    alice.ok("put", source, "/media/film")
    alice.ok("trash", "empty", "--yes")
    wait_for(lambda: new in stored().values(), "the upload")
    alice.ok("umount", library)
    files = stored()
    assert ".tmp" not in files
    assert files.pop("film") == b"later"
    assert list(files.values()) == [new]
