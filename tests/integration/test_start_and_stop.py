"""A home that starts on a machine that is not ready yet, and one whose processes are all told to end at once."""

import errno
import os
import shutil
import signal
import subprocess
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
from support.homes import Federation, Home, wait_for
from support.pools import memory_disk
from support.poor_machine import check_mounting, unavailable

from collective.catalog import FolderHeadKeeper
from collective.core.errors import Misconfigured
from collective.wire import feed_pb2


@pytest.mark.long
def test_a_disk_that_comes_late(federation: Federation, tmp_path: Path) -> None:
    """The coordinator serves without its node, says what is missing, and has it as soon as the disk is there."""
    disk = tmp_path / "disk"
    disk.write_text("nothing can be stored below a file")
    alice = federation.found("alice", storage_path=disk)
    alice.start()
    status = alice.status()
    assert status["health"] == "HEALTH_ERR"
    assert "has not started yet" in status["findings"][0]["message"]
    disk.unlink()
    wait_for(lambda: alice.status()["nodes"], "the node")
    alice.ok("datastore", "create", "/media")
    alice.ok("put", __file__, "/media/film")
    assert alice.stop() == 0


@pytest.mark.long
def test_a_disk_that_is_read_only_at_the_start(federation: Federation, tmp_path: Path) -> None:
    """Its files are read and count as readable, and it takes new ones as soon as it is repaired."""
    if os.geteuid() != 0:
        unavailable("only root can mount a disk")
    disk = tmp_path / "disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", disk], check=True)
    try:
        alice = federation.found("alice", storage_path=disk)
        alice.start()
        alice.ok("datastore", "create", "/media")
        alice.ok("put", __file__, "/media/film")
        alice.stop()
        subprocess.run(["mount", "-o", "remount,ro", disk], check=True)
        alice.start()
        wait_for(lambda: alice.status()["nodes"], "the node")
        status = alice.status()
        assert "read-only" in status["findings"][0]["message"]
        assert status["datastores"][0]["unreadable_now"] == 0
        alice.ok("get", "/media/film", tmp_path / "got")
        (tmp_path / "other").write_bytes(os.urandom(1 << 16))
        assert "read-only" in alice.run("put", tmp_path / "other", "/media/other").err
        subprocess.run(["mount", "-o", "remount,rw", disk], check=True)
        assert not alice.status()["nodes"][0]["read_only"]
        alice.ok("put", tmp_path / "other", "/media/other")
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)


@pytest.mark.byhand
def test_a_disk_that_becomes_read_only(federation: Federation, tmp_path: Path) -> None:
    """`put` names the cause, and a friend still reads what is on it. Needs a loop device."""
    if os.geteuid() != 0:
        unavailable("only root can mount a disk")
    disk, view, film = tmp_path / "disk.img", tmp_path / "view", tmp_path / "film"
    subprocess.run(["mkfs.ext4", "-q", disk, "256M"], check=True)
    view.mkdir()
    film.write_bytes(os.urandom(1 << 20))
    subprocess.run(["mount", "-o", "loop,errors=remount-ro", disk, view], check=True)
    try:
        alice = federation.found("alice", storage_path=view)
        alice.start()
        bob = federation.join("bob")
        bob.start()
        federation.connected()
        alice.ok("datastore", "create", "/media", "--replicas", "1")
        alice.ok("datastore", "grant", "/media", "read", "bob@media.collective")
        alice.ok("put", film, "/media/film")
        wait_for(lambda: bob.run("ls", "/media").out == "film\n", "bob to see the film")
        subprocess.run(["mount", "-o", "remount,abort", view], check=True)  # as ext4 does after an error
        wait_for(lambda: "read-only" in alice.run("status").out, "the status to name the cause")
        assert "read-only" in alice.run("put", film, "/media/other").err
        bob.ok("get", "/media/film", tmp_path / "got")
        assert (tmp_path / "got").read_bytes() == film.read_bytes()
    finally:
        subprocess.run(["umount", "--lazy", view], check=True)


def test_heads_that_a_storage_disk_fails_to_give_are_taken_from_the_home(tmp_path: Path) -> None:
    feed_id, head = bytes(32), feed_pb2.Position(seq=3)
    keeper = FolderHeadKeeper([tmp_path / "home", tmp_path / "disk"])
    keeper.keep(feed_id, head)
    keeper.keep_contacts(["bob.media.collective"])
    for folder in ("disk", "home"):
        assert (keeper.newest(feed_id), keeper.contacts()) == (head, {"bob.media.collective"})
        shutil.rmtree(tmp_path / folder)
        (tmp_path / folder).write_text("nothing can be read below a file")
        if folder == "disk":
            keeper.settle()
    with pytest.raises(Misconfigured):
        keeper.newest(feed_id)


@pytest.mark.long
def test_a_file_is_stored_while_the_node_still_starts(federation: Federation) -> None:
    """Three times: how far the node is by then differs."""
    alice = federation.found("alice")
    alice.start()
    alice.ok("datastore", "create", "/media")
    for number in range(3):
        alice.stop()
        alice.start()
        alice.ok("put", __file__, f"/media/{number}")


@pytest.mark.long
def test_a_signal_to_all_processes_of_a_home(federation: Federation) -> None:
    """The node goes on while its coordinator needs it, and ends with it, at once."""
    alice = federation.found("alice")
    alice.start()
    alice.ok("datastore", "create", "/media")
    node = alice.node_pid()
    os.kill(node, signal.SIGTERM)
    alice.ok("put", __file__, "/media/film")
    assert alice.node_pid() == node
    alice.kill(signal.SIGTERM)
    assert alice.ended() == 0
    with pytest.raises(ProcessLookupError):
        os.kill(node, 0)


@pytest.mark.long
def test_a_home_that_is_moved_away(federation: Federation, tmp_path: Path) -> None:
    """Its coordinator ends, since what it took in from then on would be lost. Once the home is back it starts again."""
    alice = federation.found("alice")
    alice.start()
    alice.ok("datastore", "create", "/media")
    alice.ok("put", __file__, "/media/film")
    aside = alice.path.rename(tmp_path / "aside")
    assert alice.ended() != 0
    assert "was deleted or moved" in (aside / "coordinator.log").read_text()
    aside.rename(alice.path)
    alice.start()
    alice.ok("get", "/media/film", tmp_path / "film")
    assert (tmp_path / "film").read_bytes() == Path(__file__).read_bytes()


def grpc_slacks(pid: int) -> list[int]:
    """The timer slack of each of gRPC's threads, in nanoseconds."""
    slacks = []
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
            if "event_engine" in (thread / "comm").read_text():
                slacks.append(int(Path(f"/proc/{thread.name}/timerslack_ns").read_text()))
    return slacks


@pytest.mark.long
def test_a_home_at_rest(federation: Federation, tmp_path: Path) -> None:
    """It lets the processor and the disk sleep: the coordinator's threads of gRPC, which look for work in vain many
    times a second, let the kernel bundle that, the node has no such threads, and a mount writes no file."""
    alice = federation.found("alice")
    alice.start()
    coordinator = Path(f"/proc/{alice.coordinator.pid}")
    slacks = grpc_slacks(alice.coordinator.pid)
    assert slacks
    assert all(500_000_000 <= slack <= 1_000_000_000 for slack in slacks), "with more, deadlines end late"
    assert int((coordinator / "timerslack_ns").read_text()) < 1_000_000
    (tmp_path / "mnt").mkdir()
    alice.ok("mount", tmp_path / "mnt")
    wait_for(lambda: not grpc_slacks(alice.node_pid()), "rest")
    (said,) = wait_for(lambda: list(alice.path.glob("mounts/journal-*/unsent.json")), "the mount's word")
    written, looks = said.stat().st_mtime_ns, []

    def looked_again() -> bool:
        looks.append(said.stat().st_mtime_ns)
        return len(looks) > 50

    wait_for(looked_again, "two seconds")
    assert set(looks) == {written}


def test_a_coordinator_that_waits_for_its_disk_stops_at_once(federation: Federation, tmp_path: Path) -> None:
    alice, blocked = federation.found(), tmp_path / "no folder"
    blocked.touch()
    places = ("--listen", "127.0.0.1:0", "--http", "none", "--storage-path", blocked)
    command = alice.command("coordinator", "--storage", "1GB", *places)
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as coordinator:
        try:
            wait_for((alice.path / "node.log").exists, "the node to be started")
        finally:
            coordinator.terminate()
        assert b"ready" not in coordinator.communicate(timeout=60)[0]
    assert coordinator.returncode == 0


def test_commands_know_the_disk_of_a_stopped_coordinator(federation: Federation, tmp_path: Path) -> None:
    """Its options and its service's environment are not theirs. The heads on that disk reveal a restored home."""
    disk = tmp_path / "disk"
    disk.mkdir()
    alice = federation.found(storage_path=disk)
    alice.start()
    alice.stop()
    before = set(disk.glob("heads/*"))
    alice.ok("datastore", "create", "/media")
    assert set(disk.glob("heads/*")) > before
    checks = [check for check in alice.run("doctor", "--json").json["checks"] if check["subject"] == "disk"]
    assert checks[-1]["message"].startswith(str(disk))
    assert checks[-1]["state"] != "error"


@pytest.mark.long
def test_a_home_in_memory_is_warned_of_and_can_move(federation: Federation, tmp_path: Path) -> None:
    """As on Unraid, whose root file system lies in memory."""
    with memory_disk(tmp_path / "memory", 1 << 30) as memory:
        federation.root = memory
        alice = federation.found("alice", storage="100MB")
        alice.prefix = ["env", "TMPDIR=/var/tmp"]
        alice.start()
        alice.ok("datastore", "create", "/media", "--replicas", "1")
        alice.ok("put", __file__, "/media/film")
        assert {"disk-volatile", "home-disk-volatile"} <= {one["kind"] for one in alice.status()["findings"]}
        alice.stop()
        subprocess.run(["cp", "-a", alice.path, tmp_path / "moved"], check=True)
    alice.path = tmp_path / "moved"
    (alice.path / "heads/place").unlink()
    alice.start()
    alice.ok("get", "/media/film", tmp_path / "got")
    assert not [one for one in alice.status()["findings"] if "volatile" in one["kind"]]


@pytest.mark.long
def test_a_restore_that_replaces_only_the_databases_log(federation: Federation, tmp_path: Path) -> None:
    """rsync skips a database that has had no checkpoint since the backup."""
    alice = federation.found("alice")
    alice.start()
    log = alice.path / "catalog.db-wal"
    log.copy(tmp_path / "backup").replace(log)
    assert alice.ended() != 0
    assert "was replaced while its coordinator ran" in (alice.path / "coordinator.log").read_text()


@pytest.mark.long
@pytest.mark.parametrize("name", ["lock", "control.sock"])
def test_a_coordinator_ends_when_its_lock_or_socket_is_deleted(federation: Federation, name: str) -> None:
    alice = federation.found("alice")
    alice.start()
    (alice.path / name).unlink()
    assert alice.ended() != 0
    assert "neither file needs to be deleted" in (alice.path / "coordinator.log").read_text()
    alice.start()
    alice.ok("datastore", "create", "/media")


@pytest.fixture
def mounted(federation: Federation, tmp_path: Path) -> Home:
    """A home with the file library/media/film."""
    check_mounting()
    alice = federation.found("alice")
    alice.start()
    alice.ok("datastore", "create", "/media", "--replicas", "1")
    alice.ok("put", __file__, "/media/film")
    (tmp_path / "library").mkdir()
    alice.ok("mount", tmp_path / "library")
    return alice


@pytest.mark.long
def test_signals_that_the_parent_ignores_or_blocks(mounted: Home, tmp_path: Path) -> None:
    """Without SIGCHLD a refused umount(8) looks successful."""
    with (tmp_path / "library/media/film").open("rb"):
        assert (
            "is in use"
            in replace(mounted, prefix=["env", "--ignore-signal=CHLD"]).run("umount", tmp_path / "library").err
        )
    mounted.stop()
    mounted.prefix = ["env", "--block-signal=TERM"]
    mounted.start()
    mounted.coordinator.terminate()
    assert mounted.ended() == 0


def is_refused(path: Path) -> bool:
    try:
        with path.open("ab", buffering=0) as file:
            file.write(b"more")
            os.fsync(file.fileno())
    except OSError as error:
        return error.errno == errno.EIO
    return False


@pytest.mark.long
def test_a_mount_that_stays_while_its_home_is_moved_refuses_changes(mounted: Home, tmp_path: Path) -> None:
    film = tmp_path / "library/media/film"
    mounted.stop()
    subprocess.run(["cp", "-a", mounted.path, tmp_path / "disk2"], check=True)
    (tmp_path / "disk2/heads/place").unlink()
    shutil.rmtree(mounted.path)
    mounted.path.symlink_to(tmp_path / "disk2")
    mounted.start()
    assert is_refused(film)
    assert is_refused(film.with_name("new"))
    assert film.read_bytes() == Path(__file__).read_bytes()
    wait_for(lambda: "mount-stale" in {one["kind"] for one in mounted.status()["findings"]}, "the finding")
    mounted.ok("umount", tmp_path / "library")
    mounted.ok("mount", tmp_path / "library")
    assert not is_refused(film)
    assert "mount-stale" not in {one["kind"] for one in mounted.status()["findings"]}


@pytest.mark.long
def test_a_mount_whose_journal_was_deleted_refuses_changes(mounted: Home, tmp_path: Path) -> None:
    film = tmp_path / "library/media/film"
    assert not is_refused(film)
    shutil.rmtree(mounted.path / "mounts/journal-1")
    wait_for(lambda: is_refused(film), "the refusal")
    assert "journal was deleted" in (mounted.path / "mount.log").read_text()


def bind(source: Path, target: Path) -> None:
    target.mkdir()
    if subprocess.run(["mount", "--bind", source, target], check=False).returncode:
        unavailable("this user cannot make bind mounts")


@pytest.mark.long
def test_umount_names_a_bind_mount(mounted: Home, tmp_path: Path) -> None:
    bind(tmp_path / "library/media", bound := tmp_path / "bound")
    try:
        assert f"{bound} is a bind mount of it" in mounted.ok("umount", "--lazy", tmp_path / "library").err
    finally:
        subprocess.run(["umount", "-l", bound], check=True)


@pytest.mark.long
def test_umount_of_a_bind_mount_leaves_the_original_alone(mounted: Home, tmp_path: Path) -> None:
    bind(tmp_path / "library/media", bound := tmp_path / "bound")
    try:
        assert "bind mount" not in mounted.ok("umount", bound).err
    finally:
        subprocess.run(["umount", "-l", bound], capture_output=True, check=False)
    assert (tmp_path / "library/media/film").read_bytes() == Path(__file__).read_bytes()
