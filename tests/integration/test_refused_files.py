"""Files that a friend's mount had not sent when the owner stopped taking them."""

import os
import shutil
import signal
from contextlib import suppress
from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for

from collective.catalog.commit.outbox import PENDING_LISTED
from collective.cli import versions
from collective.core.errors import Refused
from collective.daemon.home_folder import HomeFolder

pytestmark = pytest.mark.long

WRITE = ("/media", "write", "bob@media.collective")


def owner_and_writer(federation: Federation) -> tuple[Home, Home]:
    """bob has made /media/folder in alice's DataStore."""
    alice = federation.found("alice", storage="200MB")
    bob = federation.join("bob", storage="200MB")
    alice.start()
    bob.start()
    federation.connected()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("datastore", "grant", "/media", "read,write", "bob@media.collective")
    wait_for(lambda: not bob.run("mkdir", "/media/folder").code, "the right to write")
    return alice, bob


def files_in(folder: Path) -> dict[str, bytes] | None:
    """Contents by the first word of their names; None while the folder changes."""
    with suppress(OSError):
        return {path.name.split()[0]: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    return None


@pytest.mark.parametrize(
    ("cause", "undo"),
    [(("revoke", *WRITE), ("grant", *WRITE)), (("delete", "-r", "/media"), ("delete", "--undo", "/media"))],
    ids=["revoked", "deleted"],
)
def test_refused_files_can_be_copied_out_and_stored_again(
    federation: Federation, tmp_path: Path, cause: tuple[str, ...], undo: tuple[str, ...]
) -> None:
    alice, bob = owner_and_writer(federation)
    media = tmp_path / "library/media"
    media.parent.mkdir()
    bob.ok("mount", media.parent)
    files = {str(number): os.urandom(30_000) for number in range(20)}
    os.kill(bob.node_pid(), signal.SIGSTOP)
    for name, content in files.items():
        (media / "folder" / name).write_bytes(content)
    bob.kill()
    alice.ok("datastore", *cause)
    bob.start()
    wait_for(lambda: "refused" in bob.ok("pending").out, "a refusal")
    alice.ok("datastore", *undo)
    wait_for(lambda: files_in(media) == files, "the files")
    bob.ok("umount", media.parent)
    bob.ok("mount", media.parent)
    wait_for(lambda: "waiting" not in bob.ok("pending").out and files_in(media) == files, "the files in a new mount")
    shutil.copytree(media, tmp_path / "saved")
    bob.ok("pending", "--discard", "--all")
    wait_for(lambda: not bob.run("mkdir", "/media/probe").code, "the right to write again")
    bob.ok("put", tmp_path / "saved", "/media/saved")
    alice.ok("get", "/media/saved", tmp_path / "got")
    assert files_in(tmp_path / "got") == files
    assert "nameless" not in alice.ok("ls", "/media").out


def test_a_file_behind_a_full_list_is_counted_and_asked_about(federation: Federation, tmp_path: Path) -> None:
    alice, bob = owner_and_writer(federation)
    bob.stop()
    alice.ok("datastore", "revoke", *WRITE)
    alice.stop()
    bob.start()
    for number in range(PENDING_LISTED):
        (tmp_path / "folders" / str(number)).mkdir(parents=True)
    (tmp_path / "letter").write_text("the only copy")
    bob.ok("put", tmp_path / "folders", "/media/folders")
    bob.ok("put", tmp_path / "letter", "/media/letter")
    queue = bob.ok("pending", "--json").json
    assert len(queue["pending"]) == PENDING_LISTED
    rest = f"and {queue['unlisted']} more changes, {queue['unlisted']} of them refused"
    alice.start()
    wait_for(lambda: rest in bob.ok("pending").out, "the refusals")
    listed = bob.ok("pending", "--discard", "--all", "--dry-run").out
    assert rest in listed
    assert "letter" not in listed
    with pytest.raises(Refused, match="nothing was discarded"):  # nobody answers the question
        versions._confirm_discard(HomeFolder(bob.path))
    assert bob.ok("pending", "--discard", "--all", "--json").json["discarded"] > PENDING_LISTED
    assert bob.ok("pending", "--json").json == {"pending": [], "on_the_way": 0}


@pytest.mark.parametrize("cause", ["revoked", "deleted", "purged"])
def test_a_writer_saves_his_files_of_a_datastore_that_he_cannot_read(
    federation: Federation, tmp_path: Path, cause: str
) -> None:
    bob, alice = federation.found("bob", storage="200MB"), federation.join("alice", storage="200MB")
    bob.start()
    alice.start()
    alice.ok("datastore", "create", "/media")
    alice.ok("datastore", "grant", "/media", "read,write", "bob@media.collective")
    federation.connected()
    files = {"large": os.urandom(9_000_000), "small": os.urandom(30_000), "inline": b"text"}
    (source := tmp_path / "source").mkdir()
    for name, content in files.items():
        (source / name).write_bytes(content)
    alice.ok("put", source / "small", "/media/folder/hers", "--level", "two")
    wait_for(lambda: not bob.run("mkdir", "/media/probe").code, "the right to write")
    alice.stop()
    bob.ok("put", source, "/media/folder/his")
    if cause == "purged":
        bob.ok("federation", "remove", "alice", "--now")
        bob.ok("federation", "purge", "alice", "--yes")
    else:
        bob.stop()
        alice.start()
        alice.ok("datastore", *(["delete", "-r", "/media"] if cause == "deleted" else ["revoke", "/media", WRITE[2]]))
        bob.start()
    wait_for(lambda: bob.run("ls", "/media/folder").code and "waiting" not in bob.ok("pending").out, "the refusal")
    assert " /media/folder/his/large@alice" in bob.ok("pending").out
    bob.ok("pending", "--save", saved := tmp_path / "saved")
    assert files_in(saved) == files_in(saved / "media/folder/his") == files
    assert bob.run("get", "/media/folder/hers", tmp_path / "hers").code
    assert "not empty" in bob.run("pending", "--save", saved).err
    if cause == "revoked":
        bob.stop()
        failed = bob.run("pending", "--save", tmp_path / "again")
        assert failed.code
        assert "start its coordinator" in failed.err
