"""Real processes: what a removed member left becomes a friend's, and no film travels for it."""

import os
from pathlib import Path

import pytest
from support.homes import Federation, Home, chunks_of, wait_for
from support.poor_machine import check_mounting

pytestmark = [pytest.mark.long, pytest.mark.timeout(200)]


def has_all_copies(home: Home, path: str = "/media") -> bool:
    return home.ok("datastore", "show", path, "--json").json["below_target"] == 0


def test_a_friend_adopts_what_a_removed_member_left(federation: Federation, tmp_path: Path) -> None:
    carol = federation.found("carol")
    carol.start()
    alice, bob = federation.join("alice"), federation.join("bob")
    for home in (alice, bob):
        home.start()
    federation.connected()
    film = tmp_path / "film"
    film.write_bytes(bytes(range(256)) * 40_000)
    alice.ok("datastore", "create", "/media", "--replicas", "3")
    alice.ok("datastore", "grant", "/media", "read,write", "*@media.collective")
    alice.ok("put", film, "/media/film", "--level", "two")
    alice.ok("datastore", "create", "/notes")
    alice.ok("datastore", "grant", "/notes", "read,write", "carol@media.collective")
    backup = tmp_path / "backup"
    backup.write_bytes(os.urandom(3_000_000))
    alice.ok("datastore", "create", "/backups")
    alice.ok("put", backup, "/backups/monday")
    wait_for(lambda: has_all_copies(alice, "/backups"), "the backup at all three homes")
    assert "relies on the copies" in carol.run("federation", "purge", "alice", "--yes").err
    refused = bob.run("datastore", "adopt", "/media")
    assert refused.code == 1
    assert "alice@media.collective is a member" in refused.err
    wait_for(lambda: has_all_copies(alice), "copies at all three homes")
    wait_for(lambda: not carol.run("ls", "/notes").code, "carol to have the key")
    alice.stop()
    carol.ok("put", backup, "/notes/late")
    carol.ok("put", film, "/media/late")
    assert "`collective federation purge`" in carol.ok("federation", "remove", "alice", "--now").out
    wait_for(lambda: "removed" in bob.ok("federation", "members").out, "bob to know it")

    before = {home.name: chunks_of(home) for home in (bob, carol)}
    assert before["bob"]
    assert before["carol"]
    assert "/media is yours now" in bob.ok("datastore", "adopt", "/media").out
    bob.ok("datastore", "set", "/media", "--replicas", "2")  # there are no three homes now
    bob.ok("put", film, "/media/again")
    wait_for(lambda: carol.run("ls", "/media").out == "again\nfilm\nlate\n", "carol to see bob's")
    wait_for(lambda: not bob.run("get", "/media/late", tmp_path / "late").code, "bob to have what waited for alice")
    wait_for(lambda: has_all_copies(bob), "them to count in the new one")
    carol.ok("get", "/media/film", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == film.read_bytes()
    assert before["carol"].items() <= chunks_of(carol).items(), "nothing was sent again"

    listed = carol.run("federation", "purge", "alice")
    assert listed.code == 1
    assert "no member has adopted it; this home gives up its copies of 1 file version, 3.00 MB\n" in listed.out
    assert "/notes: 1 change of yours never reached its owner" in listed.out
    assert "/backups" in carol.ok("datastore", "list").out
    assert "holds 3.00 MB of alice@media.collective, who was removed" in carol.run("status").out, "not the adopted film"
    carol.ok("federation", "purge", "alice", "--yes")
    assert "who was removed" not in carol.run("status").out
    assert "/backups" not in carol.ok("datastore", "list").out
    wait_for(lambda: "1 may be lost for good" in bob.run("federation", "purge", "alice").out, "bob's to be the last")
    bob.stop()
    carol.ok("get", "/media/film", tmp_path / "kept")
    assert (tmp_path / "kept").read_bytes() == film.read_bytes()


def is_refused(file: Path) -> bool:
    try:
        file.open("ab").close()
    except PermissionError:
        return True
    return False


def test_a_log_that_is_open_during_the_adoption_keeps_its_writes(federation: Federation, tmp_path: Path) -> None:
    check_mounting()
    bob, alice = federation.found("bob"), federation.join("alice")
    bob.start()
    alice.start()
    alice.ok("datastore", "create", "/media")
    alice.ok("datastore", "grant", "/media", "read,write", "*@media.collective")
    wait_for(lambda: not (bob.run("ls", "/media").code or bob.run("mkdir", "/media/logs").code), "bob to write there")
    alice.stop()
    (tmp_path / "log").write_bytes(content := os.urandom(100_000))
    bob.ok("put", tmp_path / "log", "/media/logs/log")
    (tmp_path / "library").mkdir()
    bob.ok("mount", tmp_path / "library")
    with (tmp_path / "library/media/logs/log").open("ab") as log:
        bob.ok("federation", "remove", "alice", "--now")
        wait_for(lambda: is_refused(tmp_path / "library/media/logs/log"), "the mount to take no more changes")
        wait_for(lambda: "was removed before it got" in bob.run("status").out, "the queued changes to be named")
        bob.ok("datastore", "adopt", "/media")
        wait_for(lambda: not bob.ok("pending", "--json").json["pending"], "the queue to move")
        log.write(b"more")
    bob.ok("umount", tmp_path / "library")
    bob.ok("get", "/media/logs/log", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == content + b"more"
