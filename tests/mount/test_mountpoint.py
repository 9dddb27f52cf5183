"""Unfit mountpoints are refused with what to do; bare ones look broken rather than empty."""

import ctypes
import os
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest
from click.testing import CliRunner

from collective.cli.mounts import umount
from collective.core.errors import Conflict, Misconfigured, NotFound, Unreachable
from collective.core.mount_table import MountEntry, find_mount, real_directory
from collective.daemon.home_folder import HomeFolder
from collective.daemon.mount.mounting import _plain_lines
from collective.daemon.mount.mounting import unmount as unmount_library
from collective.mount.kernel import apparmor
from collective.mount.kernel import mount_point as subject
from collective.mount.kernel.mount_point import (
    Mountpoint,
    check_cache_folder,
    mark_unmounted,
    raise_read_ahead,
    unmount,
)


@contextmanager
def fuse_mount(directory: Path) -> Iterator[int]:
    """A mount of ours, and the device where its process would answer."""
    directory.mkdir()
    device = os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={device},rootmode=40000,user_id=0,group_id=0"
    libc = ctypes.CDLL(None, use_errno=True)
    mounted = libc.mount(b"collective", os.fsencode(directory), subject.MOUNT_KIND.encode(), 0, options.encode())
    assert mounted == 0, os.strerror(ctypes.get_errno())
    yield device
    if find_mount(directory) is not None:
        libc.umount2(os.fsencode(directory), 2)


@pytest.fixture
def dead_mount(tmp_path: Path, need_fuse: None) -> Iterator[Path]:
    """A mount of ours whose process has died: it answers "Transport endpoint is not connected"."""
    directory = tmp_path / "library"
    with fuse_mount(directory) as device:
        os.close(device)
        with pytest.raises(OSError, match="not connected"):
            directory.stat()
        yield directory


@pytest.fixture
def silent_mount(tmp_path: Path, need_fuse: None) -> Iterator[Path]:
    """A mount of ours whose process is there and answers nothing; whoever waits for it gets an error after a while."""
    directory = tmp_path / "library"
    with fuse_mount(directory) as device, open(device, "rb", buffering=0) as answers:
        giving_up = threading.Timer(30.0, answers.close)
        giving_up.start()
        yield directory
        giving_up.cancel()
        giving_up.join()


def test_a_silent_mount_is_not_waited_for(silent_mount: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither by `umount` nor by who mounts there; `--lazy` takes it away."""
    monkeypatch.setattr(subject, "ANSWER_SECONDS", 0.1)
    refused = CliRunner().invoke(umount, [str(silent_mount)], obj=str(tmp_path))
    assert isinstance(refused.exception, Unreachable), refused.output
    with pytest.raises(Unreachable, match="does not answer"):
        Mountpoint(silent_mount)
    assert CliRunner().invoke(umount, ["--lazy", str(silent_mount)], obj=str(tmp_path)).exit_code == 0
    assert find_mount(silent_mount) is None


def test_a_dead_mount_is_taken_away(dead_mount: Path, tmp_path: Path) -> None:
    """`umount` finds it in the mount table, also by a symbolic link that leads to it, without a process to ask."""
    (tmp_path / "link").symlink_to(dead_mount.name)
    home = HomeFolder(tmp_path / "home")
    unmount_library(home, tmp_path / "link")
    assert find_mount(dead_mount) is None
    with pytest.raises(NotFound, match="nothing is mounted"):
        unmount_library(home, dead_mount)


def test_a_dead_mount_is_mounted_over(dead_mount: Path, tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(tmp_path)
    with Mountpoint(tmp_path / "link" / "library") as mountpoint:
        assert mountpoint.directory == dead_mount
    assert find_mount(dead_mount) is None


def test_symbolic_links_are_followed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As the kernel does; what is not there, or leads round in a circle, stays as it is."""
    (tmp_path / "a" / "b").mkdir(parents=True)
    (tmp_path / "up").symlink_to("a/b/..")
    (tmp_path / "twice").symlink_to(tmp_path / "up" / "b")
    (tmp_path / "round").symlink_to("round")
    monkeypatch.chdir(tmp_path / "a")
    assert real_directory(Path("../twice")) == tmp_path / "a" / "b"
    assert real_directory(tmp_path / "up") == tmp_path / "a"
    assert real_directory(tmp_path / "up" / "absent") == tmp_path / "a" / "absent"
    assert real_directory(tmp_path / "round").name == "round"


def test_a_missing_directory_is_made(tmp_path: Path, need_fuse: None) -> None:
    with Mountpoint(tmp_path / "mnt" / "library"):
        assert (tmp_path / "mnt" / "library").is_dir()


def test_a_file_is_no_mountpoint(tmp_path: Path, need_fuse: None) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(Misconfigured, match="not a directory"):
        Mountpoint(tmp_path / "file")


def test_a_directory_with_something_in_it(tmp_path: Path, need_fuse: None) -> None:
    (tmp_path / "film").touch()
    with pytest.raises(Misconfigured, match="not empty"):
        Mountpoint(tmp_path)


def test_a_mountpoint_in_use(need_fuse: None) -> None:
    with pytest.raises(Misconfigured, match="something else is mounted at /proc"):
        Mountpoint(Path("/proc"))


def test_a_mountpoint_in_the_library(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, need_fuse: None) -> None:
    """It would lie on all other homes, and wait for itself."""
    table = tmp_path / "mountinfo"
    table.write_text(
        f"1 1 0:1 / / rw - ext4 /dev/sda1 rw\n2 1 0:2 / {tmp_path}/lib rw - fuse.collective collective rw\n"
        f"3 2 0:3 / {tmp_path}/lib/disk rw - ext4 /dev/sdb1 rw\n"
    )
    monkeypatch.setattr("collective.core.mount_table.MOUNT_TABLE", table)
    with pytest.raises(Misconfigured, match="lies in the library"):
        Mountpoint(tmp_path / "lib" / "media" / "again")
    assert not (tmp_path / "lib").exists()
    with Mountpoint(tmp_path / "lib" / "disk" / "again"):
        pass
    for cache, directory in (("lib", "other"), ("lib/media/cache", "other"), ("films/cache", "films")):
        with pytest.raises(Misconfigured, match="cache cannot be kept"):
            check_cache_folder(tmp_path / cache, tmp_path / directory)
    check_cache_folder(tmp_path / "lib" / "disk" / "cache", tmp_path / "other")


def test_a_machine_without_fuse(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subject, "FUSE_DEVICE", tmp_path / "fuse")
    with pytest.raises(Misconfigured, match="sudo modprobe fuse"):
        Mountpoint(tmp_path)


def test_only_root_shows_to_others_unless_allowed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without `user_allow_other` the line that allows it is named."""
    device = tmp_path / "fuse"
    device.touch()
    monkeypatch.setattr(subject, "FUSE_DEVICE", device)
    monkeypatch.setattr(subject, "FUSE_SETTINGS", tmp_path / "fuse.conf")
    monkeypatch.setattr(subject.os, "geteuid", lambda: 1000)
    monkeypatch.setattr(subject.shutil, "which", lambda name: "/bin/sh")
    with pytest.raises(Misconfigured, match="user_allow_other"):
        Mountpoint(tmp_path / "library", allow_other=True)
    monkeypatch.setattr(subject.os, "getuid", lambda: 3_999_999)
    with pytest.raises(Misconfigured, match="which has no name"):
        Mountpoint(tmp_path / "library")
    monkeypatch.setattr(subject.shutil, "which", lambda name: None)
    monkeypatch.setattr(subject, "_check_privileges", lambda: None)
    with pytest.raises(Misconfigured, match="apt-get install -y fuse3"):
        Mountpoint(tmp_path / "library")


@pytest.mark.parametrize(
    ("flag", "effective", "bound", "mode", "remedy"),
    [
        (0, 0, 1, 0o4755, ""),
        (1, 0, 1, 0o4755, "NoNewPrivileges"),
        (0, 0, 0, 0o4755, "--cap-add SYS_ADMIN"),
        (1, 1, 1, 0o4755, ""),
        (1, 0, 0, 0o755, ""),
    ],
)
def test_a_process_that_may_gain_no_privileges(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flag, effective, bound, mode, remedy
) -> None:
    (helper := tmp_path / "fusermount3").touch()
    helper.chmod(mode)
    status = f"Name:\tpython\nCapEff:\t{effective << 21:016x}\nCapBnd:\t{bound << 21:016x}\nNoNewPrivs:\t{flag}\n"
    (tmp_path / "status").write_text(status)
    monkeypatch.setattr(subject, "PROCESS_STATUS", tmp_path / "status")
    monkeypatch.setattr(subject, "FUSE_DEVICE", helper)
    monkeypatch.setattr(subject.os, "geteuid", lambda: 1000)
    monkeypatch.setattr(subject.shutil, "which", lambda name: helper)
    with pytest.raises(Misconfigured, match=remedy) if remedy else nullcontext():
        subject.check_fuse(allow_other=False)


@pytest.mark.parametrize(
    ("line", "allowed"),
    [
        ("user_allow_other", True),
        ("  user_allow_other  # for Plex", True),
        ("#user_allow_other", False),
        ("user_allow_others", False),
    ],
)
def test_how_the_line_may_be_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str, allowed: bool) -> None:
    """As fusermount3 reads it: with spaces and a comment, in any encoding."""
    (tmp_path / "fuse").touch()
    (tmp_path / "fuse.conf").write_text(f"# für uns\nmount_max = 1000\n{line}\n", encoding="latin-1")
    monkeypatch.setattr(subject, "FUSE_DEVICE", tmp_path / "fuse")
    monkeypatch.setattr(subject, "FUSE_SETTINGS", tmp_path / "fuse.conf")
    monkeypatch.setattr(subject.os, "geteuid", lambda: 1000)
    monkeypatch.setattr(subject.shutil, "which", lambda name: "/bin/sh")
    with nullcontext() if allowed else pytest.raises(Misconfigured, match="user_allow_other"):
        Mountpoint(tmp_path / "library", allow_other=True)


def test_an_empty_directory_of_ours_is_hidden_and_can_be_mounted_on_again(tmp_path: Path, need_fuse: None) -> None:
    assert mark_unmounted(tmp_path)
    assert tmp_path.stat().st_mode & 0o777 == 0
    with Mountpoint(tmp_path) as mountpoint:
        assert tmp_path.stat().st_mode & 0o777 == 0o700
        assert mountpoint.hide()
    assert tmp_path.stat().st_mode & 0o777 == 0


def test_a_directory_with_something_in_it_is_left_alone(tmp_path: Path) -> None:
    (tmp_path / "film").touch()
    mode = tmp_path.stat().st_mode
    assert not mark_unmounted(tmp_path)
    assert tmp_path.stat().st_mode == mode


@pytest.mark.parametrize(("mode", "fit"), [(0o755, False), (0o1777, False), (0o777, True)])
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
def test_what_fusermount_would_refuse_is_refused_with_a_remedy(
    tmp_path: Path, need_fuse: None, mode: int, fit: bool
) -> None:
    """Another user's directory, unless everybody may write there."""
    tmp_path.chmod(mode)
    descriptor = os.open(tmp_path, os.O_RDONLY | os.O_DIRECTORY)
    os.seteuid(65534)
    try:
        assert subject._may_cover(descriptor) == fit
    finally:
        os.seteuid(0)
        os.close(descriptor)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory away")
def test_a_directory_of_somebody_else_is_left_alone(tmp_path: Path) -> None:
    theirs = tmp_path / "theirs"
    theirs.mkdir()
    os.chown(theirs, 1234, 1234)
    assert not mark_unmounted(theirs)


def test_nothing_mounted_to_take_away(tmp_path: Path) -> None:
    with pytest.raises(NotFound, match="no library is mounted"):
        unmount(tmp_path)


def test_a_busy_mount_is_recognised_in_any_language(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("umount", "fusermount3"):
        (tmp_path / name).write_text(
            '#!/bin/sh\nexec >&2\n[ "$LC_ALL" = C ] && echo target is busy || echo das Ziel wird benutzt\nexit 32\n'
        )
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("LC_ALL", "de_DE.UTF-8")
    monkeypatch.setattr(subject, "find_mount", lambda path: MountEntry(path, "0:1", subject.MOUNT_KIND, ""))
    with pytest.raises(Conflict, match="is in use"):
        unmount(tmp_path)


def test_the_mount_table_is_read_with_its_escapes(tmp_path: Path) -> None:
    table = tmp_path / "mountinfo"
    table.write_text(
        "36 35 0:44 / /mnt/two\\040words rw,noatime shared:1 - fuse.collective collective rw\n"
        "37 35 0:45 / /mnt/two\\040words rw - fuse.other other rw\n"
        "38 35 0:46 / /mnt/back\\134slash rw - ext4 /dev/sda rw\n"
    )
    found = find_mount(Path("/mnt/two words"), table)
    assert found is not None
    assert (found.device, found.kind, found.source) == ("0:45", "fuse.other", "other")
    assert find_mount(Path("/mnt/back\\slash"), table) is not None
    assert find_mount(Path("/mnt/two"), table) is None


@pytest.mark.parametrize("name", ["/mnt/disk\r", "/mnt/a\fb", "/mnt/a\u2028b"])
def test_only_a_newline_ends_a_line_of_the_mount_table(tmp_path: Path, name: str) -> None:
    table = tmp_path / "mountinfo"
    table.write_text(f"38 35 0:46 / {name} rw - ext4 /dev/sda rw\n")
    assert find_mount(Path(name), table) is not None


def test_read_ahead_of_what_is_not_mounted_is_told(tmp_path: Path) -> None:
    assert "mount table" in raise_read_ahead(tmp_path, 1 << 20)


def test_what_fusermount_said_stands_in_the_reason(tmp_path: Path) -> None:
    """It writes into the mount's log, which the person who typed `mount` does not see."""
    log = tmp_path / "mount.log"
    log.write_text('fusermount3: long ago\n{"event": "x"}\nfusermount3: too many\ncollective: no mount\n  hint\n')
    assert _plain_lines(log, len("fusermount3: long ago\n")) == ["fusermount3: too many"]


def test_a_folder_where_apparmor_forbids_mounts_is_allowed_with_one_line(tmp_path: Path) -> None:
    """Names that a shell or AppArmor would read as more than a name stay names."""
    assert apparmor.advice(Path("/srv/library"), tmp_path) == ""
    (tmp_path / "local").mkdir()
    (tmp_path / "fusermount3").touch()
    assert apparmor.advice(Path("/mnt/library"), tmp_path) == ""
    line = apparmor.advice(Path("/srv/it's {all}"), tmp_path).partition("allow this folder: ")[2]
    subprocess.run(line.partition(" && ")[0].replace("sudo ", ""), shell=True, check=True, stdout=subprocess.DEVNULL)
    rules = (tmp_path / "local" / "fusermount3").read_text()
    assert '(nosuid,nodev) options in (ro,rw,noatime) -> "/srv/it\'s \\{all\\}/", umount' in rules
