"""What `put` or `fsync` has acknowledged is there after a power cut, and both homes heal by themselves."""

import contextlib
import os
import random
import signal
import subprocess
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from support.homes import Federation, Home, is_shown, wait_for
from support.poor_machine import check_mounting
from support.power import KEEP_NAMES, KEEP_NOTHING, CuttableDisk
from support.writers import Writer, check, digest

from collective.core.whole_files import sync_folder


class SyncingWriter(Writer):
    """Keeps in its ledger only what it has synced."""

    def finish(self, written: dict[str, str]) -> None:
        for path in written:
            with (self.folder / path).open("rb") as file:
                os.fsync(file.fileno())
        sync_folder(self.folder)
        super().finish(written)


class Appender(Writer):
    """Appends to one file and syncs now and then, as a database does with its log."""

    content = b""
    synced_bytes = 0

    @property
    def path(self) -> Path:
        return self.folder / f"log-{self.number}"

    def run(self) -> None:
        with contextlib.suppress(OSError), self.path.open("wb") as file:
            sync_folder(self.folder)
            while not self.stopping.wait(0.01):
                record = self.random.randbytes(self.random.choice((100, 5_000, 100_000)))
                self.content += record
                file.write(record)
                file.flush()
                if self.random.random() < 0.3:
                    os.fsync(file.fileno())
                    self.synced_bytes = len(self.content)

    def has_begun(self) -> bool:
        return self.synced_bytes > 0

    def check(self) -> None:
        found = self.path.read_bytes()
        assert len(found) >= self.synced_bytes
        assert digest(found) == digest(self.content[: len(found)])


@dataclass
class Machine:
    """A home and its mount. Its chunks lie on a second disk, so that a sync of one does not cover the other."""

    home: Home
    disks: list[CuttableDisk]
    mountpoint: Path

    def switch_on(self) -> None:
        self.home.start()
        self.home.ok("mount", self.mountpoint)

    def switch_off(self, kept: int, mount_pids: list[int]) -> None:
        self.home.kill(signal.SIGSTOP)
        for pid in mount_pids:
            os.kill(pid, signal.SIGKILL)
        self.home.kill()
        subprocess.run(["umount", "--lazy", self.mountpoint], check=True)
        for disk in self.disks:
            disk.cut(kept)

    def mount_pids(self) -> list[int]:
        return [int(row["pid"]) for row in self.home.status()["mounts"]]


@contextlib.contextmanager
def two_machines(tmp_path: Path, kind: str) -> Iterator[tuple[Machine, Machine]]:
    """bob may write in alice's /media."""
    check_mounting()
    with contextlib.ExitStack() as stack:
        disks = [stack.enter_context(CuttableDisk(tmp_path / f"disk-{number}", kind)) for number in range(4)]
        federation = stack.enter_context(contextlib.closing(Federation(tmp_path)))
        for name, disk in ("alice", disks[0]), ("bob", disks[2]):
            (disk.folder / name).mkdir(mode=0o700)
            (tmp_path / name).symlink_to(disk.folder / name)
        alice = federation.found("alice", storage="3GB", storage_path=disks[1].folder)
        bob = federation.join("bob", storage="3GB", storage_path=disks[3].folder)
        alice.ok("datastore", "create", "/media", "--replicas", "2")
        alice.ok("datastore", "grant", "/media", "read,write,delete", "bob@media.collective")
        machines = Machine(alice, disks[:2], tmp_path / "at-alice"), Machine(bob, disks[2:], tmp_path / "at-bob")
        for machine in machines:
            machine.switch_on()
        alice.ok("mkdir", "/media/shown")
        wait_for(lambda: is_shown(tmp_path / "at-bob" / "media" / "shown"), "bob to read /media")
        yield machines


def put_until(stopping: threading.Event, home: Home, source: Path, ledger: dict[str, str]) -> None:
    """Store new files with `put`; one that it has acknowledged goes into the ledger."""
    while not stopping.is_set():
        name, content = f"put-{os.urandom(4).hex()}", os.urandom(random.choice((100, 70_000, 3_000_000)))
        source.write_bytes(content)
        if not home.run("put", source, f"/media/{name}").code:
            ledger[name] = digest(content)


def are_settled(homes: list[Home]) -> bool:
    """In the order in which a file travels, so that none passes between two looks."""
    return (
        not any(row["pending"] for home in homes for row in home.status()["mounts"])
        and not any(home.ok("pending", "--json").json["pending"] for home in homes)
        and not any(home.run("health", "check").code for home in homes)
    )


def cut_again_and_again(tmp_path: Path, kind: str, cuts: int, seed: int) -> None:
    rng = random.Random(seed)
    with two_machines(tmp_path, kind) as machines:
        expected: dict[str, str] = {}
        for round_ in range(cuts):
            victims = rng.choice((machines[:1], machines[1:], machines))
            pids = [machine.mount_pids() for machine in victims]
            writers = [
                kind_of_writer(machine.mountpoint / "media", round_ * 6 + number * 2 + place, seed)
                for place, machine in enumerate(machines)
                for number, kind_of_writer in enumerate((SyncingWriter, Writer, Appender))
            ]
            stopping = threading.Event()
            arguments = stopping, machines[0].home, tmp_path / "new", expected
            putting = threading.Thread(target=put_until, args=arguments, daemon=True)
            for thread in *writers, putting:
                thread.start()
            wait_for(lambda writers=writers: all(writer.has_begun() for writer in writers), "all programs to write")
            threading.Event().wait(rng.uniform(0.0, 1.5))  # the random point: not a wait for anything
            for machine, mount_pids in zip(victims, pids, strict=True):
                machine.switch_off(rng.choice((KEEP_NAMES, KEEP_NOTHING)), mount_pids)
            for event in stopping, *(writer.stopping for writer in writers):
                event.set()
            for machine in victims:
                machine.switch_on()
            for thread in *writers, putting:
                thread.join(100)
                assert not thread.is_alive(), "a program hangs"
            for writer in writers:
                assert not writer.wrong
                has_lost_power = any(writer.folder.parent == machine.mountpoint for machine in victims)
                if isinstance(writer, Appender):
                    writer.check()
                elif isinstance(writer, SyncingWriter) or not has_lost_power:
                    check(writer.folder, writer.ledger, f"after cut {round_} (seed {seed})")
                    expected |= writer.ledger
        homes = [machine.home for machine in machines]
        homes[0].ok("datastore", "create", "/audited")
        machines[0].switch_off(KEEP_NOTHING, machines[0].mount_pids())
        machines[0].switch_on()
        assert "/audited" in homes[0].ok("audit").out
        homes[0].ok("audit", "--verify")
        try:
            wait_for(lambda: are_settled(homes), "both homes to be healthy", 120)
        except AssertionError as error:
            raise AssertionError("\n".join([str(error), *(home.run("status").out for home in homes)])) from error
        for home, other in homes, reversed(homes):  # each has every file, also those that were not synced
            other.stop()
            home.ok("get", "/media", tmp_path / "back", timeout=200)
            check(tmp_path / "back", expected, f"at {home.name} alone (seed {seed})")
            subprocess.run(["rm", "-r", tmp_path / "back"], check=True)
            other.start()


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_few_power_cuts(tmp_path: Path) -> None:
    cut_again_and_again(tmp_path, "ext4", cuts=3, seed=1)


@pytest.mark.byhand
@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", ["ext4", "xfs"])
def test_many_power_cuts(tmp_path: Path, kind: str) -> None:
    cut_again_and_again(tmp_path, kind, cuts=15, seed=random.randrange(1 << 16))
