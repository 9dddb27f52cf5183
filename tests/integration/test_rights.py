"""Real processes: rights are taken back, passed on and explained; who reads at that moment is stopped."""

import errno
import os
import time
from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for
from support.releases import RELEASES, prefix

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]

SIZE_BYTES = 192 << 20
SEGMENT_BYTES = 1 << 16  # what is fetched at least
SECONDS = 10.0  # until a connected home has lost a right


@pytest.fixture
def three(federation: Federation, tmp_path: Path) -> tuple[Home, Home, Home]:
    """alice has a film that bob may read and share; carol has nothing."""
    alice = federation.found("alice")
    alice.start()
    bob, carol = federation.join("bob"), federation.join("carol")
    bob.start()
    carol.start()
    federation.connected()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    (tmp_path / "film").write_bytes(os.urandom(SIZE_BYTES))
    alice.ok("put", tmp_path / "film", "/media/film")
    alice.ok("datastore", "grant", "/media", "read,share", "bob@media.collective")
    wait_for(lambda: bob.run("ls", "/media").out == "film\n", "bob to see the film")
    return alice, bob, carol


def test_a_reader_is_stopped(three: tuple[Home, Home, Home], tmp_path: Path) -> None:
    """An open film ends with EACCES within ten seconds, and nothing new opens; what was saved before stays alice's."""
    alice, bob, _ = three
    library = tmp_path / "library"
    library.mkdir()
    bob.ok("mount", library, "--vfs-cache-max-size", "100M")
    film = os.open(library / "media" / "film", os.O_RDONLY)
    assert len(os.pread(film, 1 << 16, 0)) == 1 << 16
    revoked = alice.ok("datastore", "revoke", "/media", "bob@media.collective")
    assert "bob@media.collective may not read,share any more" in revoked.out
    began, turn, failed = time.monotonic(), 0, 0
    while not failed and time.monotonic() - began < SECONDS:
        try:
            turn += 1  # never a place that is in memory
            os.pread(film, 4096, turn * 1009 * SEGMENT_BYTES % SIZE_BYTES)
        except OSError as error:
            failed = error.errno or 0
    os.close(film)
    assert failed == errno.EACCES

    def is_refused() -> bool:
        """Names follow within a second."""
        try:
            os.listdir(library / "media")
        except PermissionError:
            return True
        return False

    wait_for(is_refused, "the folder to be refused", SECONDS)
    why = bob.ok("datastore", "why", "bob@media.collective", "read", "/media").out
    assert why.startswith("no: READ was not granted")
    assert "alice@media.collective can give it" in why


def test_rights_are_passed_on(three: tuple[Home, Home, Home]) -> None:
    """To a single member, no more than one has, and only for as long as one has it."""
    alice, bob, carol = three
    for rights, subject, reason in (
        ("write", "carol@media.collective", "do not have WRITE"),
        ("share", "carol@media.collective", "SHARE cannot be passed on"),
        ("read", "*@media.collective", "single members"),
    ):
        refused = bob.run("datastore", "grant", "/media", rights, subject)
        assert refused.code == 1
        assert reason in refused.err
    assert carol.run("datastore", "grant", "/media", "read", "carol@media.collective").code == 1
    bob.ok("datastore", "grant", "/media", "read", "carol@media.collective")
    wait_for(lambda: carol.run("ls", "/media").out == "film\n", "carol to see the film")
    assert alice.ok("datastore", "why", "carol@media.collective", "read", "/media").out.startswith("yes:")
    alice.ok("datastore", "revoke", "/media", "share", "bob@media.collective")
    wait_for(lambda: carol.run("ls", "/media").code == 1, "carol to lose what bob passed on", SECONDS)
    assert bob.ok("ls", "/media").out == "film\n"

    alice.ok("datastore", "grant", "/media", "read", "*@media.collective")
    kept = alice.run("datastore", "revoke", "/media", "read", "bob@media.collective")
    assert kept.code == 1
    assert "*@media.collective may READ" in kept.err

    alice.kill()
    failed = bob.run("datastore", "grant", "/media", "read", "carol@media.collective").err
    assert "alice@media.collective's home, which records the rights in its DataStores, cannot be reached" in failed
    assert "nothing was changed" in failed


@pytest.mark.parametrize("release", ["", RELEASES[1]], ids=["today", "released"])
def test_a_new_datastore_has_no_rights_of_the_one_before_it(
    federation: Federation, tmp_path: Path, release: str
) -> None:
    """After a rename and after a deletion, with a DataStore inside that stays; a friend's older home agrees."""
    alice = federation.found("alice")
    alice.start()
    bob = federation.join("bob", **({"prefix": prefix(release, tmp_path / "release")} if release else {}))
    bob.start()
    federation.connected()
    (tmp_path / "file").write_bytes(b"words")
    for path in ("/media", "/media/kids", "/photos", "/photos/kids"):
        alice.ok("datastore", "create", path)
    for path in ("/media", "/photos"):
        alice.ok("datastore", "grant", path, "read", "bob@media.collective")
    renamed = alice.ok("datastore", "rename", "/media", "/films")
    planned = alice.ok("datastore", "delete", "/photos", "--dry-run")
    deleted = alice.ok("datastore", "delete", "/photos")
    for path in ("/media", "/photos"):
        alice.ok("datastore", "create", path)
        alice.ok("put", tmp_path / "file", f"{path}/diary")
    alice.ok("datastore", "create", "/last")
    alice.ok("datastore", "grant", "/last", "read", "bob@media.collective")
    for path in ("/films", "/media/kids", "/photos/kids", "/last"):
        alice.ok("put", tmp_path / "file", f"{path}/shared")
        wait_for(lambda path=path: bob.run("ls", path).out == "shared\n", f"bob to read {path}")
    for path in ("/media", "/photos"):
        assert bob.run("get", f"{path}/diary", tmp_path / "got").code
        assert bob.ok("datastore", "why", "bob@media.collective", "read", path).out.startswith("no:")
    assert "bob@media.collective keeps read in /films" in renamed.err
    assert "bob@media.collective may read" in planned.out
    assert "the grant of read in /photos to bob@media.collective has ended" in deleted.err
    assert "bob@media.collective keeps read in /photos/kids" in deleted.err
    assert "inside it keep their rights" in planned.out
    assert alice.run("datastore", "delete", "/photos", "--undo", "--dry-run").code == 2
    revocation = "datastore", "revoke", "/photos", "bob@media.collective"
    would, taken = alice.ok(*revocation, "--dry-run").out, alice.ok(*revocation).out
    assert would.replace("Would take back", "Taken back") == taken
    assert "Taken back in /photos/kids" in taken


def test_the_trash_tells_a_deleted_datastore_from_its_successor(federation: Federation, tmp_path: Path) -> None:
    alice = federation.found("alice")
    alice.start()
    (tmp_path / "file").write_bytes(os.urandom(10_000))
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("datastore", "grant", "/media", "read", "*@media.collective")
    alice.ok("put", tmp_path / "file", "/media/precious")
    alice.ok("datastore", "delete", "-r", "/media")
    assert "the newcomer too" not in alice.ok("federation", "invite", "create").err
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("put", tmp_path / "file", "/media/junk")
    alice.ok("rm", "/media/junk")
    listed = alice.ok("trash", "list", "--json").json["removed"]
    assert {one["path"]: one["datastore_deleted"] for one in listed} == {"/media/junk": False, "/media/precious": True}
    unconfirmed = alice.run("trash", "empty", "/media")
    assert unconfirmed.code
    assert "1 file of the deleted DataStore /media" in unconfirmed.err
