"""One folder that is reached by two paths, or has two roles: nothing in it is lost."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.homes import Federation, Home
from support.pools import pooled
from support.poor_machine import check_mounting

from collective.chunks.disk import MARKER, Disk
from collective.core.errors import Misconfigured, Refused
from collective.daemon.commands.local_tree import part_of_a_home
from collective.daemon.commands.source_removal import check_may_move
from collective.daemon.own_disks import OWNER, refuse_other_owner

pytestmark = pytest.mark.long

OPTIONS = "use_ino,minfreespace=1M,cache.entry=0,cache.attr=0,category.create=ff"


@pytest.fixture
def alice(federation: Federation, tmp_path: Path) -> Home:
    home = federation.found()
    home.start()
    home.ok("datastore", "create", "/media", "--replicas", "1")
    (tmp_path / "film").write_bytes(bytes(range(250)) * 1200)
    home.ok("put", tmp_path / "film", "/media/film")
    return home


@pytest.fixture
def elsewhere(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("elsewhere")


def test_a_running_home_is_refused_through_a_pool(alice: Home, elsewhere: Path) -> None:
    """The command would find no lock, open the database, and delete its write-ahead log on closing."""
    log = (alice.path / "catalog.db-wal").stat().st_ino
    with pooled(elsewhere / "pool", [alice.path.parent], OPTIONS) as pool:
        for command in ("ls", "pending", "coordinator"):
            assert "another path to the running" in Home(pool / alice.path.name, "alice").run(command, timeout=30).err
    assert (alice.path / "catalog.db-wal").stat().st_ino == log


def test_get_leaves_the_home_alone(alice: Home, tmp_path: Path) -> None:
    key = alice.path / "identity" / "member-ca.key"
    before = key.read_bytes()
    alice.ok("put", tmp_path / "film", f"/media/old/{alice.path.name}/identity/member-ca.key")
    alice.ok("put", tmp_path / "film", "/media/old/beside")
    assert "a home has its data there" in alice.run("get", "/media/old", alice.path.parent).err
    assert "a home has its data there" in alice.run("get", f"/media/old/{alice.path.name}", alice.path).err
    assert key.read_bytes() == before
    assert (alice.path.parent / "beside").exists()


def test_a_pool_around_the_mount_is_not_moved_onto_itself(alice: Home, elsewhere: Path) -> None:
    check_mounting()
    (library := elsewhere / "disk" / "library").mkdir(parents=True)
    alice.ok("mount", library)
    with pooled(elsewhere / "pool", [library.parent], OPTIONS) as pool:
        assert "left where it was" in alice.run("put", "--move", pool / "library/media/film", "/media/film").err
    assert alice.ok("ls", "/media").out.split() == ["film"]


def test_no_node_stores_in_the_library(alice: Home, elsewhere: Path) -> None:
    check_mounting()
    alice.ok("mount", elsewhere)
    machine = alice.add_node()
    alice.nodes[0].terminate()
    alice.nodes[0].wait(20)
    assert "lies in the library" in machine.run("node", "--storage", "1GB", "--storage-path", elsewhere / "media/x").err


def test_a_disk_of_a_pool_is_storage_without_the_marker(alice: Home) -> None:
    alice.stop()
    (alice.path / "storage" / MARKER).unlink()
    assert part_of_a_home(alice.path / "storage") == "the storage of a node"


def test_a_users_folder_beside_the_chunks_may_be_moved(tmp_path: Path) -> None:
    for name in ("films", "chunks/ab"):
        (tmp_path / "disk" / name).mkdir(parents=True)
    (tmp_path / "disk" / MARKER).touch()
    check_may_move(tmp_path / "disk/films", tmp_path / "home")
    for name in ("", "chunks", "chunks/ab", MARKER):
        with pytest.raises(Refused, match="the storage of a node"):
            check_may_move(tmp_path / "disk" / name, tmp_path / "home")


def test_two_pools_that_share_a_disk_see_each_others_probes(tmp_path: Path) -> None:
    old, shared, new = (tmp_path / name for name in ("old", "shared", "new"))
    for disk in (old, shared, new):
        (disk / "chunks").mkdir(parents=True)
    with pooled(tmp_path / "a", [old, shared], OPTIONS) as a, pooled(tmp_path / "b", [new, shared], OPTIONS) as b:
        first, second = Disk.open(a, None), Disk.open(b, None)
        try:
            assert first.leave_probe(b"name")
            assert second.has_probe(b"name")
        finally:
            first.close()
            second.close()


def test_a_pool_with_another_homes_disk_is_refused(tmp_path: Path) -> None:
    for name in ("01", "02"):
        (tmp_path / name).mkdir()
        (tmp_path / name / OWNER).write_text(name)
    refused = pytest.raises(Misconfigured, match="02 has the chunks of another home")
    with pooled(tmp_path / "pool", [tmp_path / "01", tmp_path / "02"], OPTIONS) as pool, refused:
        refuse_other_owner(pool, b"\x01")


@pytest.mark.parametrize("name", ["heads", "unfinished"])
def test_a_new_home_deletes_no_folder_of_the_user(federation: Federation, name: str) -> None:
    home = federation.home("alice")
    home.path.mkdir(mode=0o700, exist_ok=True)
    (home.path / name).mkdir()
    (home.path / name / "novel.txt").touch()
    (home.path / name / "contacts.csv").touch()
    assert "would delete" in home.run("federation", "init", "--domain", "media.collective", "--member", "alice").err
    assert (home.path / name / "novel.txt").exists()
