"""What is mounted on this machine, from the kernel's table. No mount is asked, since one may be dead or hang."""

import os
import re
from dataclasses import dataclass
from pathlib import Path

MOUNT_KIND = "fuse.collective"
MEMORY_KINDS = frozenset({"tmpfs", "ramfs", "rootfs"})
MOUNT_TABLE = Path("/proc/self/mountinfo")
LOCKS = Path("/proc/locks")
MAX_LINKS = 40  # symbolic links that lead to each other, as in the kernel


def real_directory(directory: Path) -> Path:
    """The absolute path without symbolic links, as the mount table has it.

    A mount that lies there is asked nothing: it may be dead, or take its time. Source: readlink(2), path_resolution(7).
    """
    path = os.path.abspath(directory)
    for _ in range(MAX_LINKS):
        parent, name = os.path.split(path)
        path = os.path.join(os.path.realpath(parent), name)
        try:
            path = os.path.normpath(os.path.join(os.path.dirname(path), os.readlink(path)))
        except OSError:  # no link, or nothing there
            break
    return Path(path)


@dataclass(frozen=True)
class MountEntry:
    """One line of the mount table: device as `major:minor`, file system type and source name."""

    mountpoint: Path
    device: str
    kind: str
    source: str

    @property
    def device_number(self) -> int:
        """As `st_dev` has it."""
        return os.makedev(*map(int, self.device.split(":")))

    def is_locked(self, ino: int, *, exclusively: bool = False) -> bool:
        """Whether a program of this machine, or of this container, has locked a file of the mount. The kernel keeps the
        locks of flock(2) and fcntl(2) itself. `exclusively`: all of it, for writing, which SQLite never does.

        Source: proc(5), /proc/locks.
        """
        major, minor = map(int, self.device.split(":"))
        file = f" {major:02x}:{minor:02x}:{ino} "
        try:
            locks = LOCKS.read_text()
        except OSError:
            return False
        if exclusively:  # a program that waits for a lock has "->" before the lock's class
            return bool(re.search(rf"^\d+: \w+ +\w+ +WRITE -?\d+{file}0 EOF$", locks, re.MULTILINE))
        return file in locks


def find_mount(directory: Path, table: Path = MOUNT_TABLE) -> MountEntry | None:
    """What is mounted at a `real_directory`, the topmost if several; asks nothing of the mount itself.

    Source: proc(5), /proc/pid/mountinfo.
    """
    return next((entry for entry in reversed(read_mount_table(table)) if entry.mountpoint == directory), None)


def read_mount_table(table: Path) -> list[MountEntry]:
    """All lines of the table, in the order in which they were mounted."""
    found = []
    for line in os.fsdecode(table.read_bytes()).split("\n")[:-1]:  # other line breaks are not escaped
        before, _, after = line.partition(" - ")
        fields, rest = before.split(" "), after.split(" ")
        found.append(MountEntry(Path(_unescape(fields[4])), fields[2], rest[0], _unescape(rest[1])))
    return found


def mount_around(directory: Path) -> MountEntry | None:
    """The mount in which a `real_directory` lies; None in a chroot, whose root the table need not list."""
    above = [entry for entry in read_mount_table(MOUNT_TABLE) if entry.mountpoint in (directory, *directory.parents)]
    return max(reversed(above), key=lambda entry: len(entry.mountpoint.parts), default=None)


def library_around(directory: Path) -> MountEntry | None:
    """The mount of a library in which a `real_directory` lies, if it does."""
    around = mount_around(directory)
    return around if around is not None and around.kind == MOUNT_KIND else None


def is_volatile(directory: Path) -> bool:
    """Whether a folder lies in memory, like Unraid's root file system. False below $TMPDIR, by default /tmp:
    a user who chooses that expects to lose the files."""
    whole = real_directory(directory)
    if whole.is_relative_to(real_directory(Path(os.environ.get("TMPDIR") or "/tmp"))):
        return False
    around = mount_around(whole)
    return around is not None and around.kind in MEMORY_KINDS


def _unescape(text: str) -> str:
    """Spaces, tabs, newlines, backslashes and in a source `#` stand as octal numbers."""
    return re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), text)
