"""One folder that is reached by two paths, or has two roles: nothing in it is lost."""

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


def test_a_home_is_refused_through_a_pool_while_only_its_mount_runs(alice: Home, elsewhere: Path) -> None:
    check_mounting()
    (elsewhere / "library").mkdir()
    alice.ok("mount", elsewhere / "library")
    alice.stop()
    with pooled(elsewhere / "pool", [alice.path.parent], OPTIONS) as pool:
        assert "another path to the running" in Home(pool / alice.path.name, "alice").run("ls", timeout=30).err


def test_a_move_from_a_pool_leaves_a_file_that_is_written_on_its_disk(alice: Home, elsewhere: Path) -> None:
    (folder := elsewhere / "disk" / "downloads").mkdir(parents=True)
    (folder / "done").touch()
    with pooled(elsewhere / "pool", [folder.parent], OPTIONS) as pool, (folder / "coming").open("w"):
        assert "open for writing" in alice.run("put", "--move", pool / "downloads", "/media/", timeout=25).err
    assert [path.name for path in folder.iterdir()] == ["coming"]


def test_get_keeps_the_link_to_a_home_and_its_mode(alice: Home, tmp_path: Path, elsewhere: Path) -> None:
    alice.ok("put", tmp_path / "film", f"/media/old/{alice.path.name}/notes")
    (link := elsewhere / alice.path.name).symlink_to(alice.path)
    assert "a home has its data there" in alice.run("get", "/media/old", elsewhere).err
    assert link.is_symlink()
    alice.ok("get", "/media/old", alice.path.parent)
    assert (alice.path / "notes").exists()
    assert alice.path.stat().st_mode & 0o777 == 0o700


def test_get_puts_no_old_log_beside_a_homes_database(alice: Home, tmp_path: Path, elsewhere: Path) -> None:
    (elsewhere / "identity").mkdir()
    (elsewhere / "identity" / "member-ca.crt").touch()
    (elsewhere / "catalog.db").touch()
    for name in ("catalog.db-wal", "config.json"):
        alice.ok("put", tmp_path / "film", f"/media/old/{name}")
    assert "a home has its data there" in alice.run("get", "/media/old", elsewhere).err
    assert sorted(path.name for path in elsewhere.iterdir()) == ["catalog.db", "config.json", "identity"]


def test_get_replaces_only_those_links_above_a_home_that_it_uses(alice: Home, tmp_path: Path, elsewhere: Path) -> None:
    alice.ok("put", tmp_path / "film", "/media/old/up/notes")
    (elsewhere / "up").symlink_to(alice.path.parent)
    (tmp_path / "first").symlink_to(elsewhere / "up" / alice.path.name)
    assert "a home has its data there" in Home(tmp_path / "first", "alice").run("get", "/media/old", elsewhere).err
    alice.ok("put", tmp_path / "film", "/media/up")
    assert "a home has its data there" in Home(tmp_path / "first", "alice").run("get", "/media/up", elsewhere).err
    assert (elsewhere / "up").is_symlink()
    alice.ok("get", "/media/old", elsewhere)
    assert not (elsewhere / "up").is_symlink()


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
    for name in ("snapshots", "chunks/ab"):
        (tmp_path / "disk" / name).mkdir(parents=True)
    (tmp_path / "disk" / MARKER).touch()
    check_may_move(tmp_path / "disk/snapshots", tmp_path / "home")
    for name in ("", "chunks", "chunks/ab", MARKER):
        with pytest.raises(Refused, match="the storage of a node"):
            check_may_move(tmp_path / "disk" / name, tmp_path / "home")


@pytest.mark.parametrize("mode", ["RW", "NC"])
def test_two_pools_that_share_a_disk_see_each_others_probes(tmp_path: Path, mode: str) -> None:
    old, shared, new = (tmp_path / name for name in ("old", "shared", "new"))
    for disk in (old, shared, new):
        (disk / "chunks").mkdir(parents=True)
    both = f"{shared}={mode}"
    with pooled(tmp_path / "a", [old, both], OPTIONS) as a, pooled(tmp_path / "b", [new, both], OPTIONS) as b:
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
