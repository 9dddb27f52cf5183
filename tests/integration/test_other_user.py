"""A home whose user is not root, and what that user is told after somebody ran a command there with sudo."""

import os
import stat
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for
from support.poor_machine import check_mounting

AS_USER = ["setpriv", "--bounding-set", "-dac_override,-dac_read_search,-fowner"]
pytestmark = [pytest.mark.long, pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")]


def test_the_remedies_for_files_of_another_user_are_whole_commands(federation: Federation) -> None:
    """Root without its capabilities stands for the home's user, 1234 for the one who came with sudo."""
    alice = federation.found("alice")
    alice.start()
    user = replace(alice, prefix=AS_USER, coordinator=None)
    os.chown(alice.path / "control.sock", 1234, 1234)
    refused = user.run("status")
    assert "runs as another user (uid 1234)" in refused.err
    assert f"sudo chown -R 0 {alice.path}" in refused.err
    alice.stop()
    for head in (alice.path / "heads").iterdir():
        os.chown(head, 1234, 1234)
    assert user.run("datastore", "create", "/media").err.endswith(f"sudo chown -R 0 {alice.path}\n")


def test_chunks_of_another_user_are_named_after_each_start(federation: Federation, tmp_path: Path) -> None:
    """They are intact. Without that warning `status` would only call them lost."""
    alice, disk = federation.found("alice", prefix=AS_USER), tmp_path / "disk"
    alice.start("--storage-path", str(disk))
    (tmp_path / "film").write_bytes(os.urandom(300_000))
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("put", tmp_path / "film", "/media/film")
    (chunk,) = disk.glob("chunks/*/*")
    os.chown(chunk, 1234, 1234)
    alice.stop()
    for _ in range(2):
        alice.start("--storage-path", str(disk))
        assert "collective status" in alice.run("get", "/media/film", tmp_path / "back").err
        wait_for(lambda: "may not use it: a stored chunk" in alice.ok("status").out, "the warning")
        alice.stop()
    for head in (alice.path / "heads").iterdir():
        os.chown(head, 1234, 1234)
    assert alice.run("datastore", "create", "/new").err.endswith(f"sudo chown -R 0 {alice.path} {disk}\n")


def test_the_owner_of_a_home_that_cannot_be_entered_is_named(federation: Federation) -> None:
    """As after a change of `user:` in a compose file."""
    alice = federation.found("alice", prefix=AS_USER)
    os.chown(alice.path, 1234, 1234)
    assert f"{alice.path} belongs to uid 1234" in alice.run("status").err


def test_a_segment_of_another_user_in_the_own_journal_is_named(federation: Federation) -> None:
    alice = federation.found("alice", prefix=AS_USER)
    (journal := alice.path / "mounts" / "journal-1").mkdir(parents=True)
    (journal / "00000001.segment").touch(0o600)
    os.chown(journal / "00000001.segment", 1234, 1234)
    alice.start()
    assert "a mount's journal belongs to another user" in alice.ok("status").out
    assert "is not known" in alice.ok("pending").out


@pytest.fixture
def alice(federation: Federation) -> Home:
    check_mounting()
    home = federation.found("alice", prefix=AS_USER)
    home.ok("datastore", "create", "/media", "--replicas", "1")
    home.start()
    return home


def test_rsync_sets_modes_in_a_mount_that_shows_one_owner(alice: Home, tmp_path: Path) -> None:
    """It skips the chmod of a file whose group it could not set."""
    (tmp_path / "source").mkdir()
    (film := tmp_path / "source/film").write_text("film")
    film.chmod(0o664)
    os.chown(film, 4100, 4200)
    replace(alice, prefix=[]).ok("mount", "--uid", "1000", "--gid", "1000", tmp_path / "fixed")
    changed = []
    for _ in range(2):
        subprocess.run(["rsync", "-a", film, tmp_path / "fixed/media"], check=True)
        shown = (tmp_path / "fixed/media/film").stat()
        assert (shown.st_uid, shown.st_gid, stat.S_IMODE(shown.st_mode)) == (1000, 1000, 0o664)
        changed.append(shown.st_ctime_ns)
    assert changed[0] == changed[1], "the second run stores nothing"


def test_a_namespace_with_one_user_may_change_files_of_other_owners(alice: Home, tmp_path: Path) -> None:
    """As in a rootless container: the kernel changes no file whose owner it cannot map."""
    (tmp_path / "film").write_text("film")
    os.chown(tmp_path / "film", 4100, 4200)
    alice.ok("put", tmp_path / "film", "/media/film")
    library = tmp_path / "library"
    script = f'"$@" mount {library} && rm {library}/media/film; code=$?; "$@" umount {library}; exit $code'
    replace(alice, prefix=["unshare", "--user", "--mount", "--map-root-user", "sh", "-c", script, "sh"]).ok()
    assert not alice.ok("ls", "/media").out


def test_a_mount_by_root_leaves_journals_that_the_homes_user_can_open(federation: Federation, tmp_path: Path) -> None:
    check_mounting()
    alice = federation.found("alice")
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.start()
    os.chown(alice.path, 1234, 1234)
    alice.ok("mount", tmp_path / "library")
    with (tmp_path / "library/media/film").open("wb") as file:
        file.write(b"film")
        file.flush()
        os.fsync(file.fileno())
        made = list((alice.path / "mounts").rglob("[!.]*"))  # without files that are being replaced
        assert {".segment", ".json", ".lock"} <= {path.suffix for path in made}
        assert {path.stat().st_uid for path in (alice.path / "mounts", *made)} == {1234}


def test_a_journal_of_another_user_hinders_no_mount(alice: Home, tmp_path: Path) -> None:
    (journal := alice.path / "mounts/journal-1").mkdir(0o700, parents=True)
    os.chown(journal, 1234, 1234)
    alice.ok("mount", tmp_path / "library")
    (tmp_path / "library/media/film").write_text("film")
    assert alice.ok("get", "/media/film", "-").out == "film"
    assert "a mount's journal belongs to another user" in alice.run("status").out


def test_put_and_get_leave_the_bare_mount_point_alone(alice: Home, tmp_path: Path) -> None:
    alice.ok("mount", library := tmp_path / "user/library")
    alice.ok("umount", library)
    (tmp_path / "user/letter").write_text("text")
    assert "mount point is left out" in alice.ok("put", tmp_path / "user", "/media/user").err
    assert alice.ok("ls", "/media/user").out.split() == ["letter"]
    for home in (alice, replace(alice, prefix=[])):
        for address, target in (("user", library), ("user/letter", library), ("user", library / "media/user")):
            assert "nothing is mounted there" in home.run("get", f"/media/{address}", target).err
    alice.ok("put", tmp_path / "user/letter", "/media/user/library/")
    assert "the library's mount point" in alice.ok("get", "/media/user", tmp_path / "user").err
    alice.ok("put", tmp_path / "user/letter", "/media/other/library")
    assert "the library's mount point" in alice.ok("get", "--exact", "/media/other", tmp_path / "user").err
    assert not stat.S_IMODE(library.stat().st_mode)
    assert not os.listdir(library)
    (link := tmp_path / "user/films").symlink_to("elsewhere")
    alice.ok("put", tmp_path / "user", "/media/links")
    link.unlink()
    link.symlink_to(library)
    alice.ok("get", "--exact", "/media/links", tmp_path / "user")
    assert os.readlink(link) == "elsewhere"
