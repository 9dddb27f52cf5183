"""Mounts that write, from outside: two of one home, one into another member's DataStore, beside commands."""

import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random

import pytest
from support.file_calls import Side, compare_calls, outcome
from support.homes import Federation, Home, wait_for
from support.networks import require_namespaces
from support.processes import processes_of

from collective.core.layout import CHUNK_SIZE_BYTES
from collective.core.sizes import GIB
from collective.daemon.unsent_changes import count_unsent

pytestmark = pytest.mark.usefixtures("need_fuse")


def mounted(home: Home, mountpoint: Path) -> Path:
    mountpoint.mkdir()
    home.ok("mount", mountpoint)
    return mountpoint / "media"


def mount_pid(home: Home, mountpoint: Path) -> int:
    for row in (home.path / "mounts").glob("*.json"):
        record = json.loads(row.read_text())
        if record["directory"] == str(mountpoint):
            return int(record["pid"])
    raise AssertionError(f"no mount at {mountpoint}")


def exclusively(path: Path) -> bool:
    """Create it; whether it was us."""
    try:
        os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY))
    except FileExistsError:
        return False
    return True


def succeeds(create: Callable[[], None]) -> bool:
    """Whether it was us who created it."""
    try:
        create()
    except OSError:
        return False
    return True


@pytest.fixture
def alice(federation: Federation) -> Home:
    made = federation.found("alice")
    made.ok("datastore", "create", "/media", "--replicas", "1")
    made.start()
    return made


@pytest.mark.timeout(110)
@pytest.mark.long
def test_two_mounts_never_both_create_one_name(alice: Home, tmp_path: Path) -> None:
    """Both race for 600 names, in two folders: each name has one maker, and both see all."""
    one, two = mounted(alice, tmp_path / "one"), mounted(alice, tmp_path / "two")
    for folder in ("a", "b"):
        (one / folder).mkdir()
    wait_for(lambda: (two / "b").is_dir(), "the folders at the other mount")

    def race(top: Path) -> list[bool]:
        return [exclusively(top / ("a" if number % 3 else "b") / f"{number:04}") for number in range(600)]

    with ThreadPoolExecutor(2) as threads:
        made = list(threads.map(race, (one, two)))
    assert [first + second for first, second in zip(*made, strict=True)] == [1] * 600
    assert all(any(who) for who in made), "one of them never came to its turn"
    wait_for(lambda: len(os.listdir(one / "a")) + len(os.listdir(two / "b")) == 600, "all names at both")
    alice.ok("put", tmp_path / "alice" / "config.json", "/media/a/by command")
    wait_for(lambda: (one / "a" / "by command").exists(), "the command's file at the mount")


@pytest.mark.long
@pytest.mark.timeout(110)
def test_another_members_datastore_is_like_a_local_directory(
    federation: Federation, alice: Home, tmp_path: Path
) -> None:
    """Random calls, while their changes pass the journal, the write queue and the owner; she gets the same tree."""
    bob = federation.join("bob")
    bob.start()
    federation.connected()
    alice.ok("datastore", "grant", "/media", "read,write", "bob@media.collective")
    his, hers = mounted(bob, tmp_path / "his"), mounted(alice, tmp_path / "hers")
    wait_for(lambda: succeeds((his / "first").mkdir), "the right to arrive")
    local = Side(tmp_path / "local")
    compare_calls(local, Side(his / "calls"), seed=1, count=1500)
    bob.ok("umount", tmp_path / "his")

    def same() -> None:
        if Side(hers / "calls").everything() != local.everything():
            raise OSError

    wait_for(lambda: succeeds(same), "the same tree at its owner's")
    wait_for(lambda: "Nothing is held up" in bob.ok("pending").out, "all to be taken")


@pytest.mark.long
@pytest.mark.timeout(110)
def test_mounts_of_two_homes_never_both_create_one_name(federation: Federation, alice: Home, tmp_path: Path) -> None:
    """Two of bob's and one of alice's, who owns the DataStore, try the same names at the same moments; later on
    bob's alone. Each has one maker, and none is kept under another name."""
    bob = federation.join("bob")
    bob.start()
    federation.connected()
    alice.ok("datastore", "grant", "/media", "read,write", "bob@media.collective")
    tops = [mounted(home, tmp_path / name) for home, name in ((bob, "one"), (bob, "two"), (alice, "hers"))]
    wait_for(lambda: succeeds(lambda: (tops[0] / "race").mkdir()), "the right to arrive")
    wait_for(lambda: all((top / "race").is_dir() for top in tops), "the folder at all mounts")
    together = threading.Barrier(len(tops))
    ways = (exclusively, lambda path: succeeds(path.mkdir), lambda path: succeeds(lambda: path.symlink_to("x")))

    def race(top: Path) -> list[bool]:
        made = []
        for number in range(150):
            together.wait()
            tries = top != tops[2] or number < 75
            made.append(tries and ways[number % 3](top / "race" / f"{number:03}"))
        return made

    with ThreadPoolExecutor(len(tops)) as threads:
        made = list(threads.map(race, tops))
    assert [sum(who) for who in zip(*made, strict=True)] == [1] * 150
    for top in tops:
        wait_for(lambda top=top: len(os.listdir(top / "race")) == 150, "all names")  # type: ignore[misc]
    assert sorted(os.listdir(tops[2] / "race")) == [f"{number:03}" for number in range(150)]


@pytest.mark.timeout(110)
@pytest.mark.parametrize("size", [pytest.param(20, marks=pytest.mark.long), 4096])
@pytest.mark.long
def test_two_mounts_append_to_one_file(alice: Home, tmp_path: Path, size: int) -> None:
    """Both at once, each time opened anew or kept open: every record is there, whole, also those that fill a page."""
    tops = mounted(alice, tmp_path / "one"), mounted(alice, tmp_path / "two")
    (tops[0] / "log").touch()
    wait_for(lambda: (tops[1] / "log").exists(), "the file at the other mount")

    def append(top: Path) -> None:
        for part in range(31):
            log = os.open(top / "log", os.O_RDWR | os.O_APPEND)
            for number in range(30, 60) if part == 30 else [part]:
                os.write(log, f"{top.parent.name} {number}".ljust(size).encode())
            os.close(log)

    with ThreadPoolExecutor(2) as threads:
        list(threads.map(append, tops))
    wanted = {f"{name} {number}" for name in ("one", "two") for number in range(60)}
    for top in tops:
        wait_for(lambda top=top: (top / "log").stat().st_size == 120 * size, "all records")  # type: ignore[misc]
        data = (top / "log").read_text()
        assert {data[at : at + size].strip() for at in range(0, len(data), size)} == wanted


@pytest.mark.long
@pytest.mark.timeout(110)
def test_a_name_seen_at_one_mount_never_leads_to_what_the_other_renamed(alice: Home, tmp_path: Path) -> None:
    """Both save photos in turns, under one temporary name, while the other has just listed it."""
    tops = mounted(alice, tmp_path / "one"), mounted(alice, tmp_path / "two")
    for number in range(40):
        writer, looker = tops[number % 2], tops[1 - number % 2]
        (writer / "part").write_text(f"photo {number}")
        wait_for(lambda looker=looker: "part" in [one.name for one in os.scandir(looker) if one.stat()], "the name")
        os.rename(writer / "part", writer / f"{number}.jpg")
    wanted = {f"{number}.jpg": f"photo {number}" for number in range(40)}
    wait_for(lambda: set(os.listdir(tops[0])) == set(wanted), "the last name")
    assert {name: (tops[0] / name).read_text() for name in wanted} == wanted


@pytest.mark.timeout(110)
@pytest.mark.long
def test_a_mount_that_stands_still_or_dies_holds_nobody_up(alice: Home, tmp_path: Path) -> None:
    """Suspended it loses its leases within seconds; killed, at once; what it had closed arrives all the same."""
    one, two = mounted(alice, tmp_path / "one"), mounted(alice, tmp_path / "two")
    (one / "folder").mkdir()
    (one / "folder" / "first").write_bytes(b"first")
    wait_for(lambda: (two / "folder" / "first").exists(), "the file at the other mount")
    pid = mount_pid(alice, tmp_path / "one")
    os.kill(pid, signal.SIGSTOP)
    began = time.monotonic()
    assert exclusively(two / "folder" / "while it stood")
    assert time.monotonic() - began < 30
    os.kill(pid, signal.SIGCONT)
    wait_for(lambda: not exclusively(one / "folder" / "while it stood"), "the name to be taken")
    (one / "folder" / "last").write_bytes(b"last words")
    os.kill(pid, signal.SIGKILL)
    assert exclusively(two / "folder" / "after it died")
    os.system(f"umount -l {tmp_path / 'one'}")
    third = mounted(alice, tmp_path / "three")
    wait_for(lambda: (two / "folder" / "last").exists(), "what the dead mount had closed")
    assert (third / "folder" / "last").read_bytes() == b"last words"


def killed_with_unsent_names(alice: Home, mountpoint: Path) -> set[str]:
    """Create names exclusively while the coordinator stands still, and kill -9 the mount; the names it was given."""
    pid, top = mount_pid(alice, mountpoint), mountpoint / "media" / "folder"
    assert exclusively(top / "warm")  # it has the lease, and numbers in stock
    assert alice.coordinator is not None
    os.kill(alice.coordinator.pid, signal.SIGSTOP)
    made = {name for name in map(str, range(200)) if exclusively(top / name)}
    (top / "closed").write_bytes(b"closed before it died")
    os.kill(pid, signal.SIGKILL)
    os.system(f"umount -l {mountpoint}")
    return made


@pytest.mark.timeout(110)
@pytest.mark.parametrize("heir", ["coordinator", pytest.param("mount", marks=pytest.mark.long)])
def test_a_name_that_a_dead_mount_created_is_never_created_again(alice: Home, tmp_path: Path, heir: str) -> None:
    """It created names that were not sent; whoever takes its journal up, the other mount is told that they are taken,
    and what it had closed arrives without anybody mounting anew."""
    one, two = mounted(alice, tmp_path / "one"), mounted(alice, tmp_path / "two")
    (one / "folder").mkdir()
    wait_for(lambda: (two / "folder").is_dir(), "the folder at the other mount")
    made = killed_with_unsent_names(alice, tmp_path / "one")
    assert len(made) == 200
    if heir == "mount":  # the coordinator is away when it starts
        alice.kill()
        third = mounted(alice, tmp_path / "three")
        assert {name for name in os.listdir(third / "folder") if name.isdigit()} == made
        alice.start()
    else:
        assert alice.coordinator is not None
        os.kill(alice.coordinator.pid, signal.SIGCONT)
    with ThreadPoolExecutor(8) as threads:
        again = list(threads.map(lambda name: exclusively(two / "folder" / name), sorted(made)))
    assert not any(again), f"{sum(again)} names have two makers"
    closed = two / "folder" / "closed"  # a name may arrive before its content
    wait_for(lambda: closed.exists() and closed.read_bytes(), "what the dead mount had closed")
    assert closed.read_bytes() == b"closed before it died"
    assert not [name for name in os.listdir(two / "folder") if "conflict" in name]
    wait_for(lambda: alice.status()["mounts"] and not sum(m["pending"] for m in alice.status()["mounts"]), "all sent")
    assert exclusively(two / "folder" / "after"), "the folder is nobody's any more"


@pytest.mark.long
@pytest.mark.timeout(110)
def test_a_mount_takes_over_from_the_heir(alice: Home, tmp_path: Path) -> None:
    """The node stands still, so the recovery process cannot send what a dead mount had closed: the next mount ends it,
    shows the file at once, and sends it when it can."""
    content = os.urandom(5 << 20)
    top = mounted(alice, tmp_path / "one")
    node = alice.node_pid()
    os.kill(node, signal.SIGSTOP)
    (top / "closed").write_bytes(content)
    os.kill(mount_pid(alice, tmp_path / "one"), signal.SIGKILL)
    os.system(f"umount -l {tmp_path / 'one'}")
    log = alice.path / "mount.log"
    wait_for(lambda: '"event": "heir.began"' in log.read_text(), "the heir")
    alice.ok("mount", tmp_path / "one")
    assert (top / "closed").read_bytes() == content
    os.kill(node, signal.SIGCONT)
    wait_for(lambda: not alice.status()["mounts"][0]["pending"], "everything to be sent")
    assert '"event": "heir.ended"' not in log.read_text(), "it was ended, with its work undone"
    alice.ok("get", "/media/closed", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == content


@pytest.mark.long
@pytest.mark.timeout(118)
def test_bob_writes_into_alices_datastore_while_she_is_away(federation: Federation, tmp_path: Path) -> None:
    """Through bob's mount: 1,000 files and a renamed folder, at bob's at once, at alice's when she is back."""
    alice = federation.found("alice")
    alice.start()
    bob = federation.join("bob")
    bob.start()
    federation.connected()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("datastore", "grant", "/media", "read,write,delete", "bob@media.collective")
    wait_for(lambda: bob.run("ls", "/media").code == 0, "bob to see the DataStore")
    top = mounted(bob, tmp_path / "mnt")
    (top / "there").write_bytes(b"written while she was there")
    wait_for(lambda: alice.ok("ls", "/media").out.split() == ["there"], "its owner to have it")
    alice.kill()
    wait_for(lambda: not bob.status()["peers"][0]["connected"], "bob to notice")
    (top / "season").mkdir()
    for number in range(1000):
        (top / "season" / f"{number:03}").write_bytes(f"episode {number}".encode())
    (top / "season").rename(top / "season 1")
    (top / "season 1" / "000").unlink()
    large = os.urandom(9 << 20)
    (top / "season 1" / "large").write_bytes(large)
    assert len(os.listdir(top / "season 1")) == 1000
    wait_for(lambda: len(bob.run("ls", "/media/season 1").out.split()) == 1000, "bob's database to show it")
    assert not os.system(f"rm '{top}/there'")
    alice.start()
    wait_for(lambda: len(alice.run("ls", "/media/season 1").out.split()) == 1000, "alice to have it")
    wait_for(lambda: bob.ok("pending", "--json").json["pending"] == [], "nothing to be pending")
    wait_for(lambda: alice.ok("ls", "-R", "/media").out == bob.ok("ls", "-R", "/media").out, "one tree")
    assert "there" not in alice.ok("ls", "/media").out.split()
    assert alice.status()["conflicts"] == []
    wait_for(
        lambda: "alice.media.collective" in alice.ok("ls", "/media/season 1", "--json").json["files"][-1]["holders"],
        "the owner's copy",
    )
    bob.kill()
    alice.ok("get", "/media/season 1/large", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == large


@pytest.mark.long
@pytest.mark.timeout(110)
def test_a_right_on_a_folder_is_a_right_at_the_mount(federation: Federation, tmp_path: Path) -> None:
    """bob may write in /media/kids alone: programs save there, also with alice away, and are refused outside."""
    alice = federation.found("alice")
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.start()
    bob = federation.join("bob")
    bob.start()
    federation.connected()
    (tmp_path / "hers").write_bytes(b"hers")
    for path in ("/media/hers", "/media/kids/hers", "/media/kids/deep/er/hers", "/media/grown-ups/hers"):
        alice.ok("put", tmp_path / "hers", path)
    alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
    alice.ok("datastore", "grant", "/media/kids", "write", "bob@media.collective")
    wait_for(lambda: bob.run("ls", "/media/kids").code == 0, "bob to see the folder")
    top = mounted(bob, tmp_path / "mnt")
    wait_for(lambda: exclusively(top / "kids" / "first"), "the right to arrive")
    for folder in (top, top / "grown-ups"):
        for refused in (
            lambda folder=folder: (folder / "new").write_bytes(b"x"),
            lambda folder=folder: (folder / "new").mkdir(),
            lambda folder=folder: (folder / "hers").write_bytes(b"x"),
            lambda folder=folder: (folder / "hers").chmod(0o600),
            lambda folder=folder: (top / "kids" / "first").rename(folder / "first"),
        ):
            with pytest.raises(PermissionError):
                refused()
    (top / "kids" / "deep" / "er" / "film").write_bytes(b"a film" * 10_000)
    (top / "kids" / "hers").write_bytes(b"changed by bob")
    (top / "kids" / "hers").chmod(0o640)
    (top / "kids" / "made").mkdir()
    (top / "kids" / "first").rename(top / "kids" / "made" / "moved")
    wait_for(lambda: alice.run("ls", "/media/kids/made").out == "moved\n", "alice to have it")
    alice.kill()
    wait_for(lambda: not bob.status()["peers"][0]["connected"], "bob to notice")
    (top / "kids" / "made" / "while she was away").write_bytes(b"kept")
    with pytest.raises(PermissionError):
        (top / "new").write_bytes(b"x")
    alice.start()
    wait_for(lambda: "while she was away" in alice.run("ls", "/media/kids/made").out, "alice to have that too")
    wait_for(lambda: bob.ok("pending", "--json").json["pending"] == [], "nothing to be pending or refused")
    assert alice.ok("ls", "-R", "/media").out == bob.ok("ls", "-R", "/media").out
    alice.ok("get", "/media/kids/hers", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == b"changed by bob"


@pytest.mark.long
@pytest.mark.timeout(110)
def test_a_journal_over_an_older_database_loses_nothing(alice: Home, tmp_path: Path) -> None:
    """The home's database is put back by a day while a mount has changes that are not sent, under inode numbers, in a
    folder and of a file that the older one never knew: everything fsynced is in the library afterwards."""
    top = mounted(alice, tmp_path / "mnt")
    (top / "before").write_bytes(b"before")
    wait_for(lambda: alice.run("ls", "/media").out == "before\n", "it to be sent")
    alice.stop()
    yesterday = {path.name: path.read_bytes() for path in alice.path.glob("catalog.db*")}
    with sqlite3.connect(alice.path / "catalog.db") as database:
        database.execute("DELETE FROM number_stock")  # the next numbers come from a block that is leased then
    database.close()
    alice.ok("umount", tmp_path / "mnt")  # and the numbers that the mount had borrowed are given up
    alice.start()
    alice.ok("mount", tmp_path / "mnt")
    (top / "folder").mkdir()
    (top / "lost").write_bytes(b"of the day that is lost")
    wait_for(lambda: alice.run("ls", "/media").out.split() == ["before", "folder/", "lost"], "it to be sent")
    assert alice.coordinator is not None
    os.kill(alice.coordinator.pid, signal.SIGSTOP)
    kept = {f"{path}": os.urandom(size) for path, size in (("new", 100), ("folder/inside", 50_000), ("lost", 9000))}
    for path, content in kept.items():
        with (top / path).open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
    alice.kill()
    for path in alice.path.glob("catalog.db*"):
        path.unlink()
    for name, raw in yesterday.items():
        (alice.path / name).write_bytes(raw)
    alice.start()

    def in_the_library() -> list[bytes]:
        shutil.rmtree(tmp_path / "back", ignore_errors=True)
        alice.run("get", "/media", tmp_path / "back")
        return [path.read_bytes() for path in (tmp_path / "back").rglob("*") if path.is_file()]

    wait_for(lambda: all(content in in_the_library() for content in kept.values()), "everything that was fsynced")
    assert (tmp_path / "back" / "new").read_bytes() == kept["new"]
    wait_for(lambda: alice.ok("pending", "--json").json["pending"] == [], "the next report of the mount")
    (top / "afterwards").write_bytes(b"afterwards")
    wait_for(lambda: "afterwards" in alice.ok("ls", "/media").out.split(), "new files to be made")
    assert not [name for name in os.listdir(top) if name.startswith("afterwards (")]
    wait_for(lambda: "mount-stale" in {one["kind"] for one in alice.status()["findings"]}, "the finding")


@pytest.mark.long
@pytest.mark.timeout(110)
def test_a_synced_backup_survives_the_loss_of_the_home(federation: Federation, tmp_path: Path) -> None:
    """When fsync returns two homes have it, small and large: the first is killed at that moment, and the second gives
    both out. With nobody else there fsync returns all the same, and status says what that is worth."""
    alice = federation.found("alice")
    alice.ok("datastore", "create", "/backups", "--strategy", "backup", "--replicas", "2")
    alice.start()
    (tmp_path / "mnt").mkdir()
    alice.ok("mount", tmp_path / "mnt")
    top = tmp_path / "mnt" / "backups"

    def save(name: str, content: bytes) -> None:
        with (top / name).open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())

    save("alone", b"alone")
    wait_for(lambda: "/backups" in alice.status()["mounts"][0]["trouble"], "status to say that one home has it")
    bob = federation.join("bob")
    bob.start()
    federation.connected()
    alice.ok("datastore", "grant", "/backups", "read", "bob@media.collective")
    wait_for(lambda: bob.run("ls", "/backups").out == "alone\n", "bob to follow")
    small, large = os.urandom(100), os.urandom(9 << 20)
    save("large", large)
    save("small", small)
    alice.kill()
    for name, content in (("small", small), ("large", large)):
        bob.ok("get", f"/backups/{name}", tmp_path / f"{name} back")
        assert (tmp_path / f"{name} back").read_bytes() == content
    alice.start()
    wait_for(lambda: alice.status()["mounts"][0]["trouble"] == "", "all to be well again")


@pytest.mark.timeout(110)
def test_a_sparse_file_takes_no_room_and_says_so(alice: Home, tmp_path: Path) -> None:
    """A disk image of forty times the home's disk: `du` shows what was written, before it is sent and after."""
    media = mounted(alice, tmp_path / "mount")
    image = media / "disk.img"
    with image.open("wb", buffering=0) as file:
        file.truncate(40 * GIB)
        os.pwrite(file.fileno(), b"superblock", 20 * GIB)
        for change in (lambda: file.truncate(1 << 60), lambda: os.pwrite(file.fileno(), b"x", 1 << 60)):
            with pytest.raises(OSError, match="too large"):
                change()
        assert os.fstat(file.fileno()).st_blocks * 512 < GIB
        os.fsync(file.fileno())
    wait_for(lambda: "disk.img" in alice.ok("ls", "/media").out, "the file in the library")
    alice.ok("umount", tmp_path / "mount")
    alice.ok("mount", tmp_path / "mount")
    found = image.stat()
    assert (found.st_size, found.st_blocks * 512) == (40 * GIB, CHUNK_SIZE_BYTES)
    with image.open("rb") as file:
        file.seek(20 * GIB)
        assert file.read(12) == b"superblock\0\0"


def test_get_leaves_the_holes_of_a_disk_image(alice: Home, tmp_path: Path) -> None:
    """Also those at its beginning and its end."""
    image, fetched = tmp_path / "disk.img", tmp_path / "fetched.img"
    with image.open("wb", buffering=0) as file:
        file.truncate(3 * CHUNK_SIZE_BYTES + 5)
        os.pwrite(file.fileno(), b"superblock", CHUNK_SIZE_BYTES + 100)
    alice.ok("put", image, "/media/disk.img")
    alice.ok("get", "/media/disk.img", fetched)
    assert fetched.read_bytes() == image.read_bytes()
    assert fetched.stat().st_blocks * 512 < CHUNK_SIZE_BYTES


@pytest.mark.long
def test_a_command_comes_after_the_unsent_changes_of_a_mount(federation: Federation, tmp_path: Path) -> None:
    """They wait behind an upload to a suspended node."""
    alice, source, top = federation.found("alice"), tmp_path / "source", tmp_path / "library/media"
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    source.write_bytes(b"old")
    for path in ("removed/file", "renamed/file", "kept/file"):
        alice.ok("put", source, f"/media/{path}")
    top.parent.mkdir()
    alice.ok("mount", top.parent)
    os.kill(node := processes_of(alice)["node"], signal.SIGSTOP)
    try:
        (top / "film-1").write_bytes(os.urandom(50_000))
        (top / "removed/file").unlink()
        alice.ok("put", "--move", source, "/media/removed/file")
        (top / "film-2").write_bytes(os.urandom(50_000))
        (top / "renamed").rename(top / "renamed.old")
        source.write_bytes(b"new")
        alice.ok("put", source, "/media/renamed/file")
        (top / "film-3").write_bytes(os.urandom(50_000))
        (top / "kept").rename(top / "kept.old")
        assert "there is no" in alice.run("rm", "/media/kept/file").err
    finally:
        os.kill(node, signal.SIGCONT)
    alice.ok("umount", top.parent)
    alice.ok("get", "/media", tmp_path / "got")
    found = {path.parent.name: path.read_bytes() for path in (tmp_path / "got").rglob("file")}
    assert found == {"removed": b"old", "renamed": b"new", "renamed.old": b"old", "kept.old": b"old"}


@pytest.mark.long
@pytest.mark.timeout(110)
def test_each_mount_shows_its_own_unsent_files_after_a_crash(alice: Home, tmp_path: Path) -> None:
    """In whichever order they start. The files of the two that do not come back are sent too."""
    contents = {name: os.urandom(100_000) for name in ("one", "two", "three", "four")}
    tops = {name: mounted(alice, tmp_path / name) for name in contents}
    for name, top in tops.items():
        (top / name).mkdir()
    node = alice.node_pid()
    os.kill(node, signal.SIGSTOP)
    try:
        for name, top in tops.items():
            (top / name / "file").write_bytes(contents[name])
        for name in tops:
            os.kill(mount_pid(alice, tmp_path / name), signal.SIGKILL)
            os.system(f"umount -l {tmp_path / name}")
        wait_for(lambda: '"event": "heir.began"' in (alice.path / "mount.log").read_text(), "the recovery process")
        assert "is not empty" in alice.run("mount", tmp_path).err, "a mount that fails takes no journal away"
        for name in ("one", "four"):
            alice.ok("mount", tmp_path / name)
            assert (tops[name] / name / "file").read_bytes() == contents[name]
    finally:
        os.kill(node, signal.SIGCONT)
    wait_for(
        lambda: {file.parent.name: file.read_bytes() for file in tops["one"].glob("*/file")} == contents, "all files"
    )


@pytest.mark.long
@pytest.mark.timeout(110)
def test_a_mount_outside_the_container_of_its_coordinator(federation: Federation, tmp_path: Path) -> None:
    """As the manual advises. A pid of the one means nothing to the other."""
    require_namespaces()
    outside = federation.found("alice")
    outside.ok("datastore", "create", "/media", "--replicas", "1")
    without_mounts = 'umount -l -c -a -t fuse.collective,fuse.mergerfs; exec "$@"'  # its copies would keep them alive
    container = ["unshare", "--pid", "--fork", "--mount-proc", "--propagation=private"]
    inside = replace(outside, prefix=[*container, "sh", "-c", without_mounts, "sh"])
    inside.start()
    outside.coordinator = inside.coordinator
    top, content = mounted(outside, tmp_path / "one"), os.urandom(100_000)
    assert [row["directory"] for row in inside.status()["mounts"]] == [str(top.parent)]
    node = only_child(only_child(inside.coordinator.pid))
    os.kill(node, signal.SIGSTOP)
    try:
        (top / "file").write_bytes(content)
        os.kill(mount_pid(outside, top.parent), signal.SIGKILL)
        wait_for(lambda: '"event": "heir.began"' in (inside.path / "mount.log").read_text(), "the recovery process")
        outside.ok("mount", top.parent)
        assert (top / "file").read_bytes() == content
    finally:
        os.kill(node, signal.SIGCONT)
    outside.ok("umount", top.parent)
    assert inside.status()["mounts"] == []
    assert os.listdir(inside.path / "mounts") == ["journal-1"]


@pytest.mark.long
def test_mounting_again_shows_what_the_previous_mount_is_still_sending(alice: Home, tmp_path: Path) -> None:
    """The system's `umount` does not wait for the mount's process."""
    top, content = mounted(alice, tmp_path / "one"), os.urandom(100_000)
    node = alice.node_pid()
    os.kill(node, signal.SIGSTOP)
    try:
        (top / "file").write_bytes(content)
        os.system(f"umount {top.parent}")
        alice.ok("mount", top.parent)
        assert (top / "file").read_bytes() == content
    finally:
        os.kill(node, signal.SIGCONT)


@pytest.mark.long
def test_unsent_changes_stay_listed_while_another_process_takes_the_journal(alice: Home, tmp_path: Path) -> None:
    top, mounts = mounted(alice, tmp_path / "one"), alice.path / "mounts"

    def is_listed_by_another() -> bool:
        assert count_unsent(mounts)
        return json.loads((mounts / "journal-1" / "unsent.json").read_text())["pid"] != mount

    node, mount = alice.node_pid(), mount_pid(alice, top.parent)
    os.kill(node, signal.SIGSTOP)
    try:
        (top / "file").write_bytes(os.urandom(100_000))
        wait_for(lambda: count_unsent(mounts), "the mount to list the file")
        os.kill(mount, signal.SIGKILL)
        wait_for(is_listed_by_another, "the recovery process to list the file")
    finally:
        os.kill(node, signal.SIGCONT)


@pytest.mark.long
def test_a_long_backlog_is_shown_as_100_or_more_changes(alice: Home, tmp_path: Path) -> None:
    """The journal has several records for each of these files."""
    top = mounted(alice, tmp_path / "one")
    os.kill(node := alice.node_pid(), signal.SIGSTOP)
    try:
        for number in range(150):
            (top / str(number)).write_bytes(os.urandom(50_000))
        wait_for(lambda: count_unsent(alice.path / "mounts") >= 100, "the mount to list the files")
        assert json.loads(alice.ok("pending", "--json").out)["on_the_way"] == 100
        assert "100 or more changes of mounts on the way" in alice.ok("pending").out
        assert "100 or more changes made in this home's mounts" in alice.run("federation", "leave").out
        assert "100 or more changes in all" in alice.ok("umount", top.parent).err
        status = alice.run("status").out
        assert "100 or more changes (" in status
        assert "100 or more changes unsent" in status
    finally:
        os.kill(node, signal.SIGCONT)


def only_child(pid: int) -> int:
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text())


@pytest.mark.long
def test_a_command_follows_a_folder_that_a_mount_has_replaced(federation: Federation, tmp_path: Path) -> None:
    """The rename inside the new folder waits behind a later upload than the replacement."""
    alice, source, top = federation.found("alice"), tmp_path / "source", tmp_path / "library/media"
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    source.write_bytes(b"kept")
    for folder in ("current", "next"):
        alice.ok("put", source, f"/media/{folder}/inner/file")
    top.parent.mkdir()
    alice.ok("mount", top.parent)
    os.kill(node := processes_of(alice)["node"], signal.SIGSTOP)
    try:
        (top / "film").write_bytes(os.urandom(50_000))
        (top / "current").rename(top / "previous")
        (top / "next").rename(top / "current")
        (top / "current/inner/film").write_bytes(os.urandom(50_000))
        (top / "current/inner").rename(top / "current/kept")
        assert "there is no" in alice.run("rm", "/media/current/inner/file").err
    finally:
        os.kill(node, signal.SIGCONT)
    alice.ok("umount", top.parent)
    assert alice.ok("ls", "/media/current/kept").out.split() == ["file", "film"]


@pytest.mark.long
def test_put_comes_after_an_unsent_removal_in_a_friends_datastore(federation: Federation, tmp_path: Path) -> None:
    """The mount holds no lease on the folder."""
    alice, source, top = federation.found("alice"), tmp_path / "source", tmp_path / "library/media"
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("datastore", "grant", "/media", "read,write,delete", "bob@media.collective")
    bob = federation.join("bob")
    bob.start()
    federation.connected()
    source.write_bytes(b"kept")
    wait_for(lambda: bob.run("put", source, "/media/folder/file").code == 0, "bob's right to write")
    top.parent.mkdir()
    bob.ok("mount", top.parent)
    os.kill(node := processes_of(bob)["node"], signal.SIGSTOP)
    try:
        (top / "film").write_bytes(os.urandom(50_000))
        (top / "folder/file").unlink()
        bob.ok("put", "--move", source, "/media/folder/file")
        bob.ok("mkdir", "/media/tree")
        (top / "film-2").write_bytes(os.urandom(50_000))
        (top / "tree/inner").mkdir()
        bob.ok("rm", "-r", "/media/tree")
    finally:
        os.kill(node, signal.SIGCONT)
    bob.ok("umount", top.parent)
    assert bob.ok("ls", "/media/folder").out.split() == ["file"]
    assert [name.rstrip("/") for name in bob.ok("ls", "/media").out.split()] == ["film", "film-2", "folder"]


@pytest.mark.long
def test_the_end_of_a_lazily_unmounted_process_leaves_the_next_mount(alice: Home, tmp_path: Path) -> None:
    top = mounted(alice, tmp_path / "one")
    pid, folder = mount_pid(alice, top.parent), os.open(top, os.O_RDONLY)
    try:
        alice.ok("umount", "--lazy", top.parent)
        alice.ok("mount", top.parent)
        os.kill(pid, signal.SIGTERM)
        wait_for(lambda: len(alice.status()["mounts"]) < 2, "the first process to end")
    finally:
        os.close(folder)
    assert os.listdir(top.parent) == ["media"]


@pytest.mark.long
def test_folders_above_a_nested_datastore_take_files(alice: Home, tmp_path: Path) -> None:
    top, source = mounted(alice, tmp_path / "one"), tmp_path / "source"
    alice.ok("datastore", "create", "/media/films/new/kids/young")
    alice.ok("datastore", "rename", "/media/films/new/kids/young", "/media/films/new/kids")  # no folder is in the way
    alice.ok("mkdir", "-p", "/media/films/new")
    (top / "films/new/film").write_bytes(b"film")
    assert sorted(os.listdir(top / "films/new")) == ["film", "kids"]
    for path in ("/photos/2026/private", "/photos"):
        alice.ok("datastore", "create", path)
    source.mkdir()
    (source / "photo").write_bytes(b"photo")
    alice.ok("put", source, "/photos/2026")
    assert sorted(os.listdir(top.parent / "photos/2026")) == ["photo", "private"]


@pytest.mark.long
def test_truncating_and_removing_a_name_that_was_moved_elsewhere_do_not_deadlock(alice: Home, tmp_path: Path) -> None:
    """The removal holds the folder's lock and waits for the file's, which the truncation holds."""
    one, two = mounted(alice, tmp_path / "one"), mounted(alice, tmp_path / "two")
    with ThreadPoolExecutor() as pool:
        for name in "abc":
            (two / name).touch()
            wait_for((one / name).exists, "the file")
            (two / name).rename(two / f"{name}.old")
            calls = [pool.submit(os.truncate, one / name, 0), pool.submit(os.unlink, one / name)]
            calls.append(pool.submit(os.truncate, one / name, 0))  # reaches the mount after the name was dropped
            try:
                assert [type(call.exception(10)) for call in calls] == [FileNotFoundError] * 3
            except TimeoutError:
                subprocess.run(["umount", "--force", "--lazy", one.parent], check=False)  # no signal ends them
                raise


def change_file(folder: Path, kind: str, name: str, other: str, data: bytes) -> bool:
    """Whether the file was found."""
    try:
        if kind == "rename":
            (folder / name).rename(folder / other)
        elif kind == "truncate":
            os.truncate(folder / name, 1)
        else:
            with (folder / name).open(kind) as file:
                file.write(data)
    except FileNotFoundError:
        return False
    return True


@pytest.mark.long
def test_changes_at_two_mounts_in_turn_end_as_in_a_local_folder(alice: Home, tmp_path: Path) -> None:
    """Except that a new name may show late, and that a replaced file's unsent save is kept under a conflict name."""
    mounts = mounted(alice, tmp_path / "one"), mounted(alice, tmp_path / "two")

    def contents(folder: Path) -> dict[str, bytes]:
        return {name: (folder / name).read_bytes() for name in "abc" if (folder / name).exists()}

    def play(seed: str) -> None:
        random = Random(seed)
        for top in (tmp_path, *mounts):
            (top / seed).mkdir(exist_ok=True)
        for _ in range(14):
            kind = random.choice(["wb", "wb", "ab", "r+b", "truncate", "rename", "rename"])
            step = kind, *random.sample("abc", 2), random.randbytes(random.choice([4, 4, 30_000]))
            if change_file(tmp_path / seed, *step):
                wait_for(partial(change_file, random.choice(mounts) / seed, *step), f"the name, with seed {seed}")

    seeds = [str(seed) for seed in range(40)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(play, seeds))
    for mount in mounts:
        alice.ok("umount", mount.parent)
    top = mounted(alice, tmp_path / "three")
    for seed in seeds:
        assert contents(top / seed) == contents(tmp_path / seed), seed


@pytest.mark.long
def test_a_folder_that_a_command_has_moved_is_gone_from_the_mount_at_once(alice: Home, tmp_path: Path) -> None:
    """As in a script that rotates backups, while another program writes elsewhere."""
    top = mounted(alice, tmp_path / "one")
    (top / "other").mkdir()
    for day in range(8):
        (top / "current").mkdir()
        (top / "current/file").write_text(str(day))
        (top / f"other/{day}").touch()
        (top / f"other/{day}").stat()
        alice.ok("mv", "/media/current", f"/media/{day}")
        assert not (top / "current").exists()


@pytest.mark.long
def test_what_a_killed_mount_had_sent_does_not_hide_a_later_put(alice: Home, tmp_path: Path) -> None:
    file, source = mounted(alice, tmp_path / "one") / "file", tmp_path / "source"
    source.write_bytes(b"later")
    file.write_bytes(os.urandom(50_000))
    alice.ok("put", source, "/media/file")
    pid = mount_pid(alice, tmp_path / "one")
    os.kill(pid, signal.SIGSTOP)
    alice.kill()  # so that no recovery process takes the journal
    os.kill(pid, signal.SIGKILL)
    alice.ok("mount", tmp_path / "one")
    assert file.read_bytes() == b"later"


@pytest.mark.long
def test_an_open_folder_whose_removal_is_refused_shows_its_files(federation: Federation, tmp_path: Path) -> None:
    alice, bob = federation.found("alice"), federation.join("bob")
    for home in (alice, bob):
        home.start()
    alice.ok("datastore", "create", "/media")
    alice.ok("datastore", "grant", "/media", "read,write,delete", "bob@media.collective")
    wait_for(lambda: bob.run("mkdir", "/media/folder").code == 0, "bob's right to write")
    wait_for(lambda: not bob.ok("pending", "--json").json["pending"], "alice to have the folder")
    folder = mounted(bob, tmp_path / "one") / "folder"
    bob.stop()
    alice.ok("mkdir", "/media/folder/new")
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        folder.rmdir()
        bob.start()
        wait_for(lambda: folder.exists() and os.listdir(folder) == ["new"], "the folder to come back")
    finally:
        os.close(descriptor)


@pytest.mark.long
def test_programs_that_are_killed_leave_what_the_mount_shows(alice: Home, tmp_path: Path) -> None:
    one = mounted(alice, tmp_path / "one")
    command = [sys.executable, "-m", "support.killed_programs", one, "1000"]
    assert not subprocess.check_output(command, cwd=Path(__file__).parents[1], text=True)
    shown = Side(one).everything()
    alice.ok("umount", one.parent)
    two = Side(mounted(alice, tmp_path / "two"))
    wait_for(lambda: outcome(Side.everything, two) == shown, "the same files at the next mount")
