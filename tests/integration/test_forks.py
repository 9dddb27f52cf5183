"""Real processes: a copied home signs two histories. Its owner is told, and a restart merges them."""

import os
import shutil
import sqlite3
from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for

from collective.catalog.entries.head_files import mark_place

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]  # many commands, each a process of its own


def evidence(home: Home) -> int:
    """Entries that contradict what stands in its database."""
    with sqlite3.connect(f"file:{home.path / 'catalog.db'}?mode=ro", uri=True) as connection:
        (count,) = connection.execute("SELECT count(*) FROM forks").fetchone()
        return int(count)


def first_line(home: Home) -> str:
    return home.run("status").out.partition("\n")[0]


@pytest.mark.parametrize(("lost", "since"), [(4, 1), (1, 4)])
def test_a_home_that_went_back_to_an_image_is_merged(federation: Federation, tmp_path: Path, lost, since) -> None:
    """bob's whole home is put back as it was, heads too, so that nothing betrays it; it signs other entries in the
    places of those that alice has. Both homes say what is wrong, and after bob's restart both have all files."""
    alice = federation.found("alice")
    alice.start()
    bob = federation.join("bob")
    bob.start()
    federation.connected()
    bob.ok("datastore", "create", "/bobs")
    bob.ok("datastore", "grant", "/bobs", "read", "alice@media.collective")
    wait_for(lambda: alice.run("ls", "/bobs").code == 0, "alice's rights")
    bob.stop()
    shutil.copytree(bob.path, tmp_path / "copy")
    bob.start()
    (tmp_path / "film").write_bytes(os.urandom(100_000))
    (tmp_path / "note").write_text("written after the return")
    for number in range(lost):
        bob.ok("put", tmp_path / "film", f"/bobs/lost{number}", "--level", "two")
    bob.stop()
    shutil.rmtree(bob.path)
    shutil.copytree(tmp_path / "copy", bob.path)
    mark_place(bob.path / "heads")  # as an image of the disk would have brought it back
    for number in range(since):
        bob.ok("put", tmp_path / "note", f"/bobs/since{number}")  # without a coordinator: nobody is asked

    bob.start()
    wait_for(lambda: first_line(bob).startswith("HEALTH_ERR: entries came that this home signed"), "bob to say so")
    assert '"event": "catalog.fork"' in (bob.path / "coordinator.log").read_text()
    if since > lost:  # a follower does not pull a shorter branch
        assert "two different entries are signed for one place of /bobs@bob.media.collective" in first_line(alice)
    assert "start this coordinator again" in bob.run("status").out
    alice.ok("datastore", "create", "/alices")
    alice.ok("datastore", "grant", "/alices", "read", "bob@media.collective")
    alice.ok("mkdir", "/alices/goes-on")
    wait_for(lambda: "goes-on/" in bob.run("ls", "/alices").out, "everything else to go on")

    bob.stop()
    bob.start()
    expected = {f"lost{number}" for number in range(lost)} | {f"since{number}" for number in range(since)}
    for home in (alice, bob):
        wait_for(lambda home=home: set(home.run("ls", "/bobs").out.split()) == expected, "one history")
        wait_for(lambda home=home: first_line(home).startswith("HEALTH_OK"), f"{home.name} to be well")
        assert evidence(home) == 0
        for name, source in (("lost0", "film"), ("since0", "note")):
            home.ok("get", f"/bobs/{name}", tmp_path / f"{home.name}-{name}")
            assert (tmp_path / f"{home.name}-{name}").read_bytes() == (tmp_path / source).read_bytes()
    bob.ok("put", tmp_path / "film", "/bobs/after", "--level", "two")


def test_the_old_machine_of_a_moved_home_forks_nothing(federation: Federation, tmp_path: Path) -> None:
    """It runs again and takes a file of a friend, after the new one has signed a change. The new one gets both."""
    alice = federation.found("alice")
    alice.start()
    bob = federation.join("bob")
    bob.start()
    federation.connected()
    alice.ok("datastore", "create", "/family")
    alice.ok("datastore", "grant", "/family", "read,write", "bob@media.collective")
    wait_for(lambda: bob.run("ls", "/family").code == 0, "bob's rights")
    for home in (alice, bob):
        home.stop()
    old, new = alice.path.rename(tmp_path / "old"), tmp_path / "new"
    shutil.copytree(old, alice.path)
    (alice.path / "heads" / "place").unlink()
    alice.start()
    alice.ok("mkdir", "/family/new")
    assert (alice.status()["doubt"], alice.status()["pending"]) == (None, []), "it waits for nobody"
    alice.stop()

    alice.path.rename(new)
    old.rename(alice.path)
    for home in (alice, bob):
        home.start()
    (tmp_path / "photo").write_bytes(os.urandom(100_000))
    bob.ok("put", tmp_path / "photo", "/family/photo", "--level", "two")
    alice.stop()

    alice.path.rename(old)
    new.rename(alice.path)
    alice.start()
    for home in (alice, bob):
        wait_for(lambda home=home: set(home.run("ls", "/family").out.split()) == {"new/", "photo"}, "one history")
        assert evidence(home) == 0
    wait_for(lambda: alice.run("get", "/family/photo", tmp_path / "seen").code == 0, "the photo")
    assert (tmp_path / "seen").read_bytes() == (tmp_path / "photo").read_bytes()
    wait_for(lambda: first_line(alice).startswith("HEALTH_OK"), "alice to have its copy")
