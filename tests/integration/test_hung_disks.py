"""A storage disk that hangs holds up nothing that can do without it."""

import ctypes
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from support.homes import Federation, wait_for
from support.poor_machine import unavailable
from support.power import CuttableDisk

from collective.chunks.disk import MARKER
from collective.core import disk_threads
from collective.daemon.home_folder import HomeFolder
from collective.daemon.own_disks import is_mounted

pytestmark = pytest.mark.long

QUICK_STOP = """
import sys
from collective.cli.main import main
from collective.daemon.coordinator import process
process.STOP_SECONDS = 1.0
del sys.argv[1:4]
main()
"""


@contextmanager
def frozen(disk: CuttableDisk) -> Iterator[None]:
    """Writes to it wait, and no signal ends them."""
    assert disk.folder.is_mount()
    subprocess.run(["fsfreeze", "--freeze", disk.folder], check=True)
    try:
        yield
    finally:
        subprocess.run(["fsfreeze", "--unfreeze", disk.folder], check=True)


@contextmanager
def unanswered(folder: Path) -> Iterator[None]:
    """Every access to it waits: it is a FUSE mount that no process serves."""
    if os.geteuid() or not os.path.exists("/dev/fuse"):
        unavailable("a folder that hangs needs root and /dev/fuse")
    libc = ctypes.CDLL(None)
    with open("/dev/fuse", "r+b", buffering=0) as device:
        options = b"fd=%d,rootmode=40000,user_id=0,group_id=0" % device.fileno()
        assert libc.mount(b"unanswered", bytes(folder), b"fuse", 0, options) == 0
        try:
            yield
        finally:
            libc.umount2(bytes(folder), 2)  # MNT_DETACH


def test_a_coordinator_does_without_the_journals_of_mounts(federation: Federation, tmp_path: Path) -> None:
    alice = federation.found()
    alice.ok("datastore", "create", "/media")
    alice.start()
    (alice.path / "mounts").mkdir(exist_ok=True)
    (tmp_path / "library").mkdir()
    alice.ok("mount", tmp_path / "library")
    assert alice.coordinator is not None
    threads = Path(f"/proc/{alice.coordinator.pid}/task")
    with unanswered(alice.path / "mounts"):
        wait_for(lambda: any(") D " in one.read_text() for one in threads.glob("*/stat")), "a hung call")
        alice.ok("mkdir", "/media/films", timeout=15)
        assert "does not answer" in alice.run("federation", "leave", timeout=45).out
        findings = alice.ok("status", "--json", timeout=35).json["findings"]
        assert "journal-unreadable" in {finding["kind"] for finding in findings}
    wait_for(lambda: "journal-unreadable" not in str(alice.status()), "the folder to count again")


def test_a_coordinator_takes_changes_and_stops(federation: Federation, tmp_path: Path) -> None:
    with CuttableDisk(tmp_path / "disk") as disk:
        alice = federation.found(storage_path=disk.folder)
        alice.ok("datastore", "create", "/media")
        alice.prefix = [sys.executable, "-c", QUICK_STOP]
        alice.start()
        alice.prefix = []
        assert alice.coordinator is not None
        with frozen(disk):
            for name in ("one", "two", "three"):
                alice.ok("mkdir", f"/media/{name}", timeout=10)
            (tmp_path / "film").write_bytes(os.urandom(100_000))
            threads = Path(f"/proc/{alice.node_pid()}/task")
            with subprocess.Popen(alice.command("put", tmp_path / "film", "/media/film")) as put:
                try:
                    wait_for(lambda: any(") D " in one.read_text() for one in threads.glob("*/stat")), "a hung write")
                finally:
                    put.kill()
            alice.coordinator.send_signal(signal.SIGTERM)
            with HomeFolder(alice.path).locked(8):
                assert "process.stop_forced" in (alice.path / "coordinator.log").read_text()
        assert alice.ended() == 1


def test_get_ends_with_a_friends_copy(federation: Federation, tmp_path: Path) -> None:
    """A pipe stands for the hung disk: opening it waits for ever."""
    alice, bob, content = federation.found(), federation.join("bob"), os.urandom(3_000_000)
    alice.ok("datastore", "create", "/media", "--replicas", "2")
    alice.start()
    bob.start()
    federation.connected()
    (tmp_path / "film").write_bytes(content)
    alice.ok("put", tmp_path / "film", "/media/film", "--level", "two")
    for chunk in list((alice.path / "storage" / "chunks").glob("*/*")):
        os.mkfifo(tmp_path / "pipe")
        (tmp_path / "pipe").replace(chunk)
    assert alice.run("get", "/media/film", tmp_path / "got", timeout=15, cwd=tmp_path).code == 0
    assert (tmp_path / "got").read_bytes() == content


def test_a_hung_disk_counts_as_not_mounted_until_it_answers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_threads, "SPIN_UP_SECONDS", 0.2)
    (tmp_path / "node-01.disk").write_text("ours")
    os.mkfifo(tmp_path / MARKER)
    assert not is_mounted(HomeFolder(tmp_path), "node-01", tmp_path)
    with (tmp_path / MARKER).open("w"):
        (tmp_path / MARKER).unlink()
        (tmp_path / MARKER).write_text("ours")
        assert not is_mounted(HomeFolder(tmp_path), "node-01", tmp_path), "no second thread is left behind"
    wait_for(lambda: is_mounted(HomeFolder(tmp_path), "node-01", tmp_path), "the disk to count again")
