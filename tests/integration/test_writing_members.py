"""Writing into another member's DataStore, from outside: rights, an owner who is away, conflicts, where bytes lie."""

import hashlib
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from operator import itemgetter
from pathlib import Path

import pytest
from support.homes import Federation, Home, Outcome, wait_for

BOB = "bob@media.collective"


@pytest.fixture
def pair(federation: Federation) -> tuple[Home, Home]:
    """alice, who owns /media, and bob, who may read and write there; connected."""
    alice = federation.found("alice")
    alice.start()
    bob = federation.join("bob")
    bob.start()
    federation.connected()
    alice.ok("datastore", "create", "/media", "--strategy", "media", "--replicas", "2")
    alice.ok("datastore", "grant", "/media", "read,write", "bob@media.collective")
    wait_for(lambda: bob.run("ls", "/media").code == 0, "bob to see the DataStore")
    return alice, bob


def sha256(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def names(home: Home, path: str) -> list[str]:
    return home.ok("ls", path).out.splitlines()


def same_names(one: Home, other: Home, path: str) -> None:
    wait_for(lambda: one.run("ls", "-R", path).out == other.run("ls", "-R", path).out, f"one tree at {path}")


def pending(home: Home) -> list[dict[str, str]]:
    found: list[dict[str, str]] = home.ok("pending", "--json").json["pending"]
    return found


def test_what_bob_writes_lies_at_both_homes(pair: tuple[Home, Home], tmp_path: Path) -> None:
    """Small and large, at level two: alice reads both with bob's home dead; nothing of it is pending."""
    alice, bob = pair
    (tmp_path / "small").write_bytes(b"a small content")
    (tmp_path / "large").write_bytes(os.urandom((20 << 20) + 5))
    put = bob.ok("put", tmp_path / "small", "/media/from bob/small", "--level", "two", "--timeout", "40", "--json").json
    assert put["level"] == "two"
    put = bob.ok("put", tmp_path / "large", "/media/from bob/large", "--level", "two", "--timeout", "40", "--json").json
    assert (put["level"], put["staged"], put["notes"]) == ("two", 0, [])
    assert sorted(put["holders"]) == ["alice.media.collective", "bob.media.collective"]
    assert pending(bob) == []
    same_names(alice, bob, "/media")
    bob.kill()
    for name in ("small", "large"):
        alice.ok("get", f"/media/from bob/{name}", tmp_path / "back")
        assert sha256(tmp_path / "back") == sha256(tmp_path / name)
    assert alice.status()["datastores"][0]["below_target"] == 0


@pytest.mark.long
def test_only_what_was_granted_can_be_done(pair: tuple[Home, Home], tmp_path: Path) -> None:
    """WRITE makes and overwrites; alice's own files go only with DELETE; without WRITE nothing is even sent."""
    alice, bob = pair
    (tmp_path / "file").write_bytes(b"content")
    (tmp_path / "other").write_bytes(b"other content")
    alice.ok("put", tmp_path / "file", "/media/hers")
    bob.ok("put", tmp_path / "file", "/media/his")
    same_names(alice, bob, "/media")
    for forbidden in (("rm", "/media/hers"), ("mv", "/media/hers", "/media/moved")):
        refused = bob.run(*forbidden)
        assert refused.code == 1
        assert "DELETE" in refused.err
    bob.ok("put", tmp_path / "other", "/media/hers")
    wait_for(
        lambda: alice.ok("versions", "/media/hers", "--json").json["versions"][0]["size_bytes"] == 13, "the content"
    )
    bob.ok("mv", "/media/his", "/media/mine")
    bob.ok("rm", "/media/mine")
    alice.ok("datastore", "grant", "/media", "delete", "bob@media.collective")
    wait_for(lambda: bob.run("rm", "/media/hers").code == 0, "the right to arrive")
    same_names(alice, bob, "/media")
    assert names(alice, "/media") == []
    bob.ok("put", tmp_path / "file", "/media/kept")
    refused = bob.run("datastore", "delete", "/media", "--recursive")
    assert refused.code == 1
    assert "alice@media.collective, who alone can delete it" in refused.err
    assert names(bob, "/media") == ["kept"]  # nothing was removed on the way
    alice.ok("datastore", "create", "/private")
    alice.ok("datastore", "grant", "/private", "read", "bob@media.collective")
    wait_for(lambda: bob.run("ls", "/private").code == 0, "bob to see it")
    refused = bob.run("put", tmp_path / "file", "/private/file")
    assert refused.code == 1
    assert "may not write" in refused.err
    assert pending(bob) == []
    alice.ok("datastore", "create", "/inbox")
    alice.ok("datastore", "grant", "/inbox", "write", "bob@media.collective")
    wait_for(lambda: bob.run("put", tmp_path / "file", "/inbox/letter").code == 0, "bob to drop a letter in")
    again = bob.ok("put", tmp_path / "other", "/inbox/letter").err
    assert "letter (conflict bob " in again
    assert len(names(alice, "/inbox")) == 2
    assert bob.run("ls", "/inbox").code == 1
    assert bob.run("rm", "/inbox/letter").code == 1
    assert pending(bob) == []


@pytest.mark.long
def test_an_owner_who_is_away_gets_everything_when_she_is_back(pair: tuple[Home, Home], tmp_path: Path) -> None:
    """A folder of files, renames and removals while alice is down: at bob's at once, at alice's once she is back."""
    alice, bob = pair
    source = tmp_path / "season"
    source.mkdir()
    for number in range(120):
        (source / f"{number:03}").write_bytes(f"episode {number}".encode())
    (source / "large").write_bytes(os.urandom(9 << 20))
    bob.ok("put", source / "000", "/media/before")  # with numbers for it come those for the others
    alice.stop()
    wait_for(lambda: not bob.status()["peers"][0]["connected"], "bob to notice")
    put = bob.ok("put", source, "/media/season", "--json").json
    assert put["staged"] == 121
    bob.ok("mv", "/media/season", "/media/season 1")
    bob.ok("rm", "/media/season 1/000")
    bob.ok("mkdir", "/media/season 2")
    note = bob.ok("mv", "/media/season 1/001", "/media/season 2/renamed").err
    assert "pending" in note
    assert len(names(bob, "/media/season 1")) == 119
    assert names(bob, "/media/season 2") == ["renamed"]
    bob.ok("get", "/media/season 1/large", tmp_path / "back")
    assert sha256(tmp_path / "back") == sha256(source / "large")
    assert {row["state"] for row in pending(bob)} == {"waiting"}
    (waiting,) = bob.status()["pending"]
    assert (waiting["owner"], waiting["state"]) == ("alice.media.collective", "waiting")

    bob.kill()  # what is queued survives that too
    bob.start()
    alice.start()
    wait_for(lambda: not pending(bob), "everything to arrive")
    same_names(alice, bob, "/media")
    assert len(names(alice, "/media/season 1")) == 119
    assert names(alice, "/media/season 2") == ["renamed"]
    assert alice.status()["conflicts"] == []
    wait_for(
        lambda: len(alice.ok("ls", "/media/season 1", "--json").json["files"][-1]["holders"]) == 2, "the second copy"
    )
    alice.ok("get", "/media/season 1/large", tmp_path / "back")
    assert sha256(tmp_path / "back") == sha256(source / "large")


@pytest.mark.long
def test_changes_that_met_are_both_kept_and_named(pair: tuple[Home, Home], tmp_path: Path) -> None:
    """alice, without bob, makes and changes the same names: nothing is lost, each conflict is told, one tree."""
    alice, bob = pair
    for name, content in (("old", b"old"), ("his", b"by bob"), ("hers", b"by alice")):
        (tmp_path / name).write_bytes(content)
    alice.ok("put", tmp_path / "old", "/media/edited")
    alice.ok("mkdir", "/media/folder")
    alice.ok("put", tmp_path / "old", "/media/folder/inside")
    same_names(alice, bob, "/media")
    alice.stop()
    wait_for(lambda: not bob.status()["peers"][0]["connected"], "bob to notice")
    bob.ok("put", tmp_path / "his", "/media/edited")
    bob.ok("put", tmp_path / "his", "/media/new.mkv")
    bob.ok("put", tmp_path / "his", "/media/folder/deep/er")
    bob.stop()
    alice.start()
    alice.ok("put", tmp_path / "hers", "/media/edited")
    alice.ok("put", tmp_path / "hers", "/media/new.mkv")
    alice.ok("rm", "-r", "/media/folder")
    bob.start()
    wait_for(lambda: not pending(bob), "everything to be settled")
    same_names(alice, bob, "/media")
    listed = alice.ok("ls", "-R", "/media").out.splitlines()
    assert any(name.startswith("edited (conflict bob ") for name in listed), listed
    assert any(name.startswith("new (conflict bob ") and name.endswith(".mkv") for name in listed), listed
    contents = []
    for name in listed:
        if not name.endswith("/"):
            alice.ok("get", f"/media/{name}", tmp_path / "back")
            contents.append((tmp_path / "back").read_bytes())
    assert sorted(contents) == [b"by alice"] * 2 + [b"by bob"] * 3
    status = alice.status()
    assert len(status["conflicts"]) >= 3
    assert any("conflict names" in finding["message"] for finding in status["findings"])
    keys = itemgetter("datastore", "wanted", "kept", "writer", "resolved")
    at_bob = bob.status()
    assert sorted(map(keys, at_bob["conflicts"])) == sorted(map(keys, status["conflicts"])), "their writer is told too"
    assert any("conflict names" in finding["message"] for finding in at_bob["findings"])
    for row in status["conflicts"][1:]:
        alice.run("rm", "-r", row["kept"])
    wait_for(lambda: all(row["resolved"] for row in alice.status()["conflicts"][1:]), "the removals to resolve them")
    wait_for(lambda: sum(not row["resolved"] for row in bob.status()["conflicts"]) <= 1, "bob to see that")
    alice.ok("datastore", "delete", "-r", "/media")
    wait_for(lambda: all("conflict" not in home.run("status").out for home in pair), "both to stop listing them")
    assert [row["resolved"] for row in alice.status()["conflicts"]] == [True] * len(status["conflicts"])


@pytest.mark.long
@pytest.mark.parametrize("who", ["alice", "bob"])
def test_versions_copies_and_restoring(pair: tuple[Home, Home], tmp_path: Path, who: str) -> None:
    """In one's own DataStore and in another's: cp moves no byte, every content can be had again."""
    alice, bob = pair
    home = alice if who == "alice" else bob
    large = os.urandom(6 << 20)
    (tmp_path / "first").write_bytes(large)
    (tmp_path / "second").write_bytes(b"second")
    home.ok("put", tmp_path / "first", "/media/top/file")
    home.ok("put", tmp_path / "second", "/media/top/file")

    def versions() -> list[tuple[int, bool]]:
        listed = home.ok("versions", "/media/top/file", "--json").json["versions"]
        return [(version["size_bytes"], version["current"]) for version in listed]

    wait_for(lambda: versions() == [(6, True), (len(large), False)], "both versions, which bob hears of from alice")
    home.ok("restore", "/media/top/file", "--as", "/media/top/before")
    home.ok("cp", "/media/top/before", "/media/top/copy")
    home.ok("rm", "/media/top/before")
    home.ok("restore", "/media/top/before")
    home.ok("cp", "-r", "/media/top", "/media/again")
    assert names(home, "/media/again") == ["before", "copy", "file"]
    home.ok("get", "/media/again/copy", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == large
    same_names(alice, bob, "/media")


def put_until_the_owner_is_back(
    pair: tuple[Home, Home], source: Path, store: str, change: tuple[str, ...], *more: str
) -> Outcome:
    """bob puts `source` at level two while alice is stopped. She starts again with a `change` that he does not know."""
    alice, bob = pair
    (before := source.with_name("before")).write_text("x")
    wait_for(lambda: bob.run("put", before, f"{store}/before", "--level", "two").code == 0, "inode numbers")
    alice.stop()
    bob.stop()
    bob.start()  # else it takes her for reachable, and the commit itself may still get her answer
    if change:
        alice.ok("datastore", *change)
    with ThreadPoolExecutor(1) as thread:
        words = ("put", source, f"{store}/new", "--level", "two", "--json", *more)
        putting = thread.submit(bob.run, *words, stdin=subprocess.DEVNULL, timeout=40)  # far less than `put` may wait
        wait_for(lambda: pending(bob), "the file to be queued")
        alice.start()
        return putting.result()


@pytest.mark.long
def test_a_put_that_waited_for_the_owner_says_nothing_of_the_queue(pair: tuple[Home, Home], tmp_path: Path) -> None:
    (file := tmp_path / "letter").write_text("a letter")
    put = put_until_the_owner_is_back(pair, file, "/media", ())
    assert (put.code, put.json["level"], put.json["staged"], put.json["notes"]) == (0, "two", 0, [])


@pytest.mark.long
@pytest.mark.parametrize(("size_bytes", "may_read"), [(1, True), (100_000, True), (1, False)])
def test_a_put_fails_when_the_owner_refuses_its_queued_file(
    pair: tuple[Home, Home], tmp_path: Path, size_bytes: int, may_read: bool
) -> None:
    alice, bob = pair
    store = "/media" if may_read else "/inbox"
    if not may_read:
        alice.ok("datastore", "create", store)
        alice.ok("datastore", "grant", store, "write", BOB)
    (file := tmp_path / "letter").write_bytes(os.urandom(size_bytes))
    put = put_until_the_owner_is_back(pair, file, store, ("revoke", store, "write", BOB))
    assert (put.code, put.json["level"], put.json["holders"]) == (1, "local", ["bob.media.collective"])
    assert (put.json["failed"], put.json["staged"], put.json["notes"]) == ([str(file)], 1, [])
    assert pending(bob)[0]["reason"] in put.err
    assert "pending --retry" in put.err


@pytest.mark.long
def test_of_a_folder_only_the_files_beyond_the_quota_fail(pair: tuple[Home, Home], tmp_path: Path) -> None:
    """They fail again as long as they are refused, and do not fail a put of other files."""
    alice, bob = pair
    (folder := tmp_path / "folder").mkdir()
    (small := folder / "a small one").write_text("x")
    (large := folder / "large").write_bytes(os.urandom(3000))
    put = put_until_the_owner_is_back(pair, folder, "/media", ("set", "/media", "--quota", "1000"))
    assert (put.code, put.json["failed"], put.json["staged"]) == (1, [str(large)], 1)
    assert "quota" in put.err
    for path in ("/media/other", "/media/other", "/media/new/a small one"):
        put = bob.ok("put", small, path, "--level", "two", "--json")
        assert (put.json["level"], put.json["staged"], put.json["notes"]) == ("two", 0, [])
    alice.ok("datastore", "set", "/media", "--quota", "none")
    wait_for(lambda: "refused it" in bob.run("put", folder, "/media/new", "--level", "two").err, "the quota to end")
    assert bob.run("put", "--move", large, "/media/new/large").code == 1
    assert large.exists()
    bob.ok("pending", "--retry")
    bob.ok("put", folder, "/media/new", "--level", "two")
    assert names(alice, "/media/new") == ["a small one", "large"]


@pytest.mark.long
def test_a_mount_counts_what_waits_for_the_owner_against_the_quota(pair: tuple[Home, Home], tmp_path: Path) -> None:
    """Else `mv` would remove originals whose copies the owner refuses later. A queued removal makes room."""
    alice, bob = pair
    alice.ok("datastore", "set", "/media", "--quota", "250kB")
    wait_for(lambda: "250 kB" in bob.ok("datastore", "show", "/media").out, "bob to know the quota")
    (tmp_path / "library").mkdir()
    bob.ok("mount", tmp_path / "library")
    alice.stop()
    media = tmp_path / "library" / "media"
    for name in ("one", "two"):
        (media / name).write_bytes(os.urandom(100_000))
    wait_for(lambda: [row["change"] for row in pending(bob)].count("write") == 2, "both contents to be queued")
    os.link(media / "two", media / "second name")
    (media / "second name").unlink()
    wait_for(lambda: "second name" in str([row["path"] for row in pending(bob)][-1:]), "the removal to be queued")
    with pytest.raises(OSError, match="quota"):
        (media / "three").write_bytes(os.urandom(100_000))
    (media / "one").unlink()
    (media / "three").write_bytes(os.urandom(100_000))
    alice.start()
    wait_for(lambda: alice.run("get", "/media/three", tmp_path / "three").code == 0 and not pending(bob), "the queue")
    assert names(alice, "/media") == ["three", "two"]


@pytest.mark.long
def test_what_the_owner_will_refuse_is_refused_while_she_is_away(pair: tuple[Home, Home], tmp_path: Path) -> None:
    """A removal without DELETE, and a link to a file outside of the folder that may be written."""
    alice, bob = pair
    (file := tmp_path / "file").write_text("hers")
    alice.ok("put", file, "/media/inbox/hers")
    alice.ok("put", file, "/media/outside")
    alice.ok("datastore", "grant", "/media/inbox", "write", BOB)
    alice.ok("datastore", "revoke", "/media", "write", BOB)
    wait_for(lambda: bob.ok("datastore", "why", "/media", "write", BOB).out.startswith("no"), "the revocation")
    same_names(alice, bob, "/media")
    (tmp_path / "library").mkdir()
    bob.ok("mount", tmp_path / "library")
    alice.stop()
    assert "DELETE" in bob.run("rm", "/media/inbox/hers").err
    with pytest.raises(PermissionError):
        os.link(tmp_path / "library/media/outside", tmp_path / "library/media/inbox/linked")
    assert not pending(bob)


@pytest.mark.long
def test_a_move_keeps_what_the_owner_refuses(pair: tuple[Home, Home], tmp_path: Path) -> None:
    (file := tmp_path / "letter").write_text("a letter")
    put = put_until_the_owner_is_back(pair, file, "/media", ("revoke", "/media", "write", BOB), "--move")
    assert (put.code, put.json["level"], put.json["kept"], file.exists()) == (1, "local", 1, True)


@pytest.mark.long
@pytest.mark.parametrize("size_bytes", [1, 100_000])
def test_fsync_of_a_backup_fails_for_a_refused_file_alone(
    pair: tuple[Home, Home], tmp_path: Path, size_bytes: int
) -> None:
    alice, bob = pair
    alice.ok("datastore", "create", "/backups", "--strategy", "backup", "--replicas", "2")
    alice.ok("datastore", "grant", "/backups", "read,write", BOB)
    (tmp_path / "first").write_text("x")
    wait_for(lambda: bob.run("put", tmp_path / "first", "/backups/first").code == 0, "the right to arrive")
    (library := tmp_path / "library").mkdir()
    bob.ok("mount", library)
    alice.stop()
    alice.ok("datastore", "revoke", "/backups", "write", BOB)
    with (library / "backups/refused").open("wb", buffering=0) as file:
        file.write(os.urandom(size_bytes))
        os.fsync(file.fileno())
        alice.start()
        wait_for(lambda: {one["state"] for one in pending(bob)} == {"refused"}, "the refusal")
        with pytest.raises(PermissionError):
            os.fsync(file.fileno())
    with (library / "backups/first").open("rb") as file:
        os.fsync(file.fileno())
