"""Checks and prepares the directory that the library is mounted on.

Media servers delete libraries that look empty, so the bare directory is made unreadable (mode 0000) when that harms
no process: it is empty and belongs to the user who mounts. Nothing here may touch the mount itself in a way that could
wait for it.

The kernel's read-ahead is raised here too, once the mount is there. By default the kernel asks for 128 KiB at a time,
however much the file system could give; only root may raise that, in the settings of the mount's backing device.
"""

import errno
import os
import pwd
import shutil
import stat
import subprocess
from contextlib import suppress
from pathlib import Path

from collective.core.errors import Conflict, Misconfigured, NotFound, Refused, Unreachable
from collective.core.file_lookup import exists
from collective.core.mount_table import MOUNT_KIND, find_mount, library_around, real_directory
from collective.core.printable import quote

BACKING_DEVICES = Path("/sys/class/bdi")
FUSE_DEVICE = Path("/dev/fuse")
FUSE_SETTINGS = Path("/etc/fuse.conf")
PROCESS_STATUS = Path("/proc/self/status")
CAP_SYS_ADMIN = 1 << 21
COMMAND_SECONDS = 20.0
ANSWER_SECONDS = 10.0  # the busiest mount answers within two


def check_cache_folder(folder: Path, directory: Path) -> None:
    """Raises: Misconfigured when a cache for the mount at `directory` would lie in it, or in another mount of the
    library."""
    folder = real_directory(folder)
    around = library_around(folder)
    mounted = directory if directory in (folder, *folder.parents) else around and around.mountpoint
    if mounted is not None:
        raise Misconfigured(
            f"the cache cannot be kept in {folder}, which lies in the library at {mounted}",
            "give --cache-dir a folder on this machine's own disk",
        )


def raise_read_ahead(directory: Path, size_bytes: int) -> str:
    """Let the kernel read `size_bytes` ahead. Returns why it could not be done; empty when it was."""
    entry = find_mount(directory)
    if entry is None:
        return "the mount is not in the mount table"
    knob = BACKING_DEVICES / entry.device / "read_ahead_kb"
    try:
        knob.write_text(str(size_bytes // 1024))
    except OSError as error:
        return f"{knob}: {error.strerror}; as root: echo {size_bytes // 1024} > {knob}"
    return ""


class Mountpoint:
    """A directory checked and ready to be mounted on, made if need be; holds the bare one open while it is covered.

    A context manager: `with Mountpoint(path) as mountpoint: … mount …; mountpoint.hide()`.
    """

    def __init__(self, directory: Path, *, allow_other: bool = False) -> None:
        """Raises: Misconfigured (not a directory, not empty, in use, no FUSE, no right), Unreachable (a mount that is
        there does not answer), each with what to do."""
        self.directory = real_directory(directory)
        check_fuse(allow_other=allow_other)
        clean_stale(self.directory)
        if (entry := find_mount(self.directory)) is not None:
            if entry.kind == MOUNT_KIND:
                anew = f"use it as it is; to mount it anew: collective umount {quote(str(self.directory))}"
                raise Misconfigured(f"the library is mounted at {self.directory} already", anew)
            raise Misconfigured(f"something else is mounted at {self.directory}", "mount at an empty directory")
        if (around := library_around(self.directory)) is not None:
            raise Misconfigured(
                f"{self.directory} lies in the library that is mounted at {around.mountpoint}",
                "mount at a directory of this machine's own disk",
            )
        self._was_hidden = _open_up(self.directory)
        try:
            self.directory.mkdir(parents=True, exist_ok=True)
            self._descriptor = os.open(self.directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except PermissionError:
            raise self._not_yours() from None
        except NotADirectoryError, FileExistsError:
            raise Misconfigured(f"{self.directory} is not a directory", "mount at a directory") from None
        except OSError as error:
            raise Misconfigured(f"{self.directory}: {error.strerror}", "mount at a directory of your own") from None
        if os.listdir(self._descriptor):
            os.close(self._descriptor)
            raise Misconfigured(
                f"{self.directory} is not empty; the mount would cover what is in it", "mount at an empty directory"
            )
        if not _may_cover(self._descriptor):
            os.close(self._descriptor)
            raise self._not_yours()

    def _not_yours(self) -> Misconfigured:
        make = f"sudo install -d -o {os.geteuid()} {quote(str(self.directory))}"
        return Misconfigured(f"you may not mount at {self.directory}", f"mount at a directory of your own, or: {make}")

    def __enter__(self) -> Mountpoint:
        return self

    def __exit__(self, *_: object) -> None:
        if self._was_hidden:
            self.hide()
        os.close(self._descriptor)

    def hide(self) -> bool:
        """Make the bare directory unreadable, covered or not. Whether that was done."""
        return _hide(self._descriptor)


def mark_unmounted(directory: Path) -> bool:
    """Make a directory nothing is mounted on look broken: mode 0000, if it is empty and ours. Whether it was done."""
    directory = real_directory(directory)
    if find_mount(directory) is not None:
        return False
    try:
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        return _hide(descriptor)
    finally:
        os.close(descriptor)


def clean_stale(directory: Path) -> bool:
    """Take away a mount of ours whose process has died. Whether there was one.

    Raises: Misconfigured when it cannot be taken away; Unreachable when its process is there and does not answer.
    """
    directory = real_directory(directory)
    cleaned = False
    while (entry := find_mount(directory)) is not None and entry.kind == MOUNT_KIND:
        if not _is_dead(directory):
            return cleaned
        problem = _run_unmount(directory, lazy=True)
        if problem:
            raise Misconfigured(f"a dead mount at {directory} stays: {problem}", f"sudo umount -l {directory}")
        cleaned = True
    return cleaned


def _is_dead(directory: Path) -> bool:
    """Whether the process of the mount there has died. Raises: Unreachable when nothing answers.

    A child process asks: a process that asks a suspended mount waits for it, and cannot be interrupted.
    """
    # its figures are never answered from the kernel's memory, as a stat may be
    command = ["stat", "-f", "--", str(directory)]  # BusyBox has no long options
    asking = subprocess.Popen(
        command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, env={**os.environ, "LC_ALL": "C"}
    )
    try:
        _, problem = asking.communicate(timeout=ANSWER_SECONDS)
    except subprocess.TimeoutExpired:
        asking.kill()
        with suppress(subprocess.TimeoutExpired):  # it stays while the mount has taken the question and sleeps on it
            asking.communicate(timeout=1.0)
        raise Unreachable(
            f"the mount at {directory} does not answer",
            "its process, or the container that it runs in, is suspended: continue it, or take the mount away:"
            f" collective umount --lazy {quote(str(directory))}",
        ) from None
    return any(os.strerror(number) in problem for number in (errno.ENOTCONN, errno.ECONNABORTED))


def unmount(directory: Path, *, lazy: bool = False) -> None:
    """Take the mount at `directory` away; its process ends by itself.

    Raises: NotFound when nothing of ours is mounted there; Conflict while it is in use (and not `lazy`); Refused.
    """
    directory = real_directory(directory)
    entry = find_mount(directory)
    if entry is None or entry.kind != MOUNT_KIND:
        raise NotFound(f"no library is mounted at {directory}")
    problem = _run_unmount(directory, lazy=lazy)
    if "busy" in problem.lower():
        raise Conflict(f"{directory} is in use", "close what `fuser -vm` and `losetup` list, or give --lazy")
    if problem:
        raise Refused(f"{directory} stays mounted: {problem}", "unmount as the user who mounted, or as root")


def _run_unmount(directory: Path, *, lazy: bool) -> str:
    """Returns the problem, empty when there was none."""
    command = ["fusermount3", "-uz" if lazy else "-u", "--", str(directory)]
    if os.geteuid() == 0:
        command = ["umount", *(["-l"] if lazy else []), "--", str(directory)]
    english = {**os.environ, "LC_ALL": "C"}  # only the message says that a mount is busy
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, env=english, timeout=COMMAND_SECONDS, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    return "" if done.returncode == 0 else (done.stderr.strip() or f"{command[0]} answered {done.returncode}")


def check_fuse(*, allow_other: bool) -> None:
    """Raises: Misconfigured where this user cannot mount, with what to do."""
    if not exists(FUSE_DEVICE):
        raise Misconfigured(
            "this machine has no /dev/fuse", "sudo modprobe fuse   (in a container: --device /dev/fuse)"
        )
    if not os.access(FUSE_DEVICE, os.R_OK | os.W_OK):
        raise Misconfigured("/dev/fuse may not be used by this user", "sudo chmod 0666 /dev/fuse")
    helper = shutil.which("fusermount3")
    if helper is None or os.stat(helper).st_mode & stat.S_ISUID:  # else it may be a sandbox's, which mounts outside
        _check_privileges()
    if os.geteuid() == 0:
        return
    if helper is None:
        raise Misconfigured("fusermount3 is not installed", "sudo apt-get install -y fuse3")
    try:
        pwd.getpwuid(os.getuid())
    except KeyError:  # fusermount3 notes the name in the mount table
        hint = f"give it one: sudo useradd --uid {os.getuid()} collective   (in a container: share /etc/passwd)"
        raise Misconfigured(f"fusermount3 mounts nothing for uid {os.getuid()}, which has no name", hint) from None
    if allow_other:
        lines = FUSE_SETTINGS.read_bytes().splitlines() if exists(FUSE_SETTINGS) else []
        if not any(line.partition(b"#")[0].strip() == b"user_allow_other" for line in lines):
            raise Misconfigured(
                "only root may show a mount to other users here",
                "echo user_allow_other | sudo tee -a /etc/fuse.conf",
            )


def _check_privileges() -> None:
    """Raises: Misconfigured if neither this process nor a set-user-ID program can get the capability to mount.

    Source: capabilities(7); proc(5), /proc/pid/status.
    """
    status = dict(line.partition(b":\t")[::2] for line in PROCESS_STATUS.read_bytes().split(b"\n"))
    if int(status[b"CapEff"], 16) & CAP_SYS_ADMIN:
        return
    if not int(status[b"CapBnd"], 16) & CAP_SYS_ADMIN:
        raise Misconfigured(
            "this process may not mount: it lacks the capability SYS_ADMIN",
            "in a container: --cap-add SYS_ADMIN; in a unit: add CAP_SYS_ADMIN to CapabilityBoundingSet=",
        )
    if status.get(b"NoNewPrivs") == b"1":
        raise Misconfigured(
            "fusermount3 cannot become root, since this process may gain no privileges",
            "remove NoNewPrivileges= and the options that imply it from the unit, or no-new-privileges from the"
            " container",
        )


def _may_cover(descriptor: int) -> bool:
    """Whether fusermount3 mounts on this directory for this user. Source: its check_perm."""
    found = os.fstat(descriptor)
    if os.geteuid() in (0, found.st_uid):
        return True
    return not found.st_mode & stat.S_ISVTX and os.access(f"/proc/self/fd/{descriptor}", os.W_OK, effective_ids=True)


def _open_up(directory: Path) -> bool:
    """Give a directory that was hidden before back to its owner, so that it can be mounted on."""
    try:
        found = os.lstat(directory)
    except OSError:
        return False  # the caller's open says what is wrong
    hidden = stat.S_ISDIR(found.st_mode) and stat.S_IMODE(found.st_mode) == 0 and found.st_uid == os.geteuid()
    if hidden:
        os.chmod(directory, 0o700)
    return hidden


def _hide(descriptor: int) -> bool:
    if os.fstat(descriptor).st_uid != os.geteuid() or os.listdir(descriptor):
        return False
    os.fchmod(descriptor, 0)
    return True
