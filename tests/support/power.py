"""A file system that loses what a power cut would take: a loop device, shut down without writing its cache back."""

import fcntl
import os
import shutil
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from support.poor_machine import unavailable

SHUTDOWN = 0x8004587D  # EXT4_IOC_SHUTDOWN, XFS_IOC_GOINGDOWN
KEEP_NAMES = 1  # the journal is written and the data is not: new files are empty, or have zeros
KEEP_NOTHING = 2
OPTIONS = {"ext4": "data=writeback,noauto_da_alloc", "xfs": "nouuid"}  # with these ext4 keeps only what was synced


def synced_inodes(monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """For tests without such a disk: fills with the files and folders that this process syncs from now on."""
    synced = set[int]()
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.add(os.fstat(descriptor).st_ino))
    return synced


@dataclass
class CuttableDisk:
    """Mounted at `folder` inside a `with` block."""

    folder: Path
    kind: str = "ext4"
    size_bytes: int = 4 << 30  # a sparse file

    @property
    def _image(self) -> Path:
        return self.folder.with_suffix(".img")

    def __enter__(self) -> CuttableDisk:
        if os.geteuid() != 0 or not Path("/dev/loop-control").exists() or not shutil.which(f"mkfs.{self.kind}"):
            unavailable(f"a power cut needs root, loop devices and mkfs.{self.kind}")
        with self._image.open("wb") as image:
            image.truncate(self.size_bytes)
        subprocess.run([f"mkfs.{self.kind}", "-q", self._image], check=True)
        self.folder.mkdir()
        self._mount()
        return self

    def __exit__(self, *_: object) -> None:
        subprocess.run(["umount", "--lazy", self.folder], check=False)
        self._image.unlink()

    def _mount(self) -> None:
        """On a new device: a mount namespace that another test has made meanwhile keeps the old one."""
        device = subprocess.check_output(["losetup", "--find", "--show", self._image], text=True).strip()
        try:
            subprocess.run(["mount", "-o", OPTIONS[self.kind], device, self.folder], check=True)
        finally:
            subprocess.run(["losetup", "--detach", device], check=True)  # takes effect when it is unmounted

    @contextmanager
    def stalled(self) -> Iterator[None]:
        """All writes wait. Another process ends that after a minute at most, also if this one is killed."""
        script = 'fsfreeze --freeze "$0" && echo && timeout 60 cat; fsfreeze --unfreeze "$0"'
        with subprocess.Popen(
            ["sh", "-c", script, self.folder], stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
        ) as freezer:
            assert freezer.stdout is not None
            assert freezer.stdout.readline()
            yield
            assert freezer.poll() is None, "something waited for the disk"

    def cut(self, what: int) -> None:
        """Cut the power and switch it on again. The processes that used the disk were killed before."""
        descriptor = os.open(self.folder, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, SHUTDOWN, struct.pack("I", what))
        finally:
            os.close(descriptor)
        subprocess.run(["umount", "--lazy", self.folder], check=True)
        self._mount()
