"""Starts the mount process for `mount`, and ends it for `umount`, without loading the modules that it needs."""

import errno
import json
import os
import signal
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

from collective.core.disk_errors import disk_error
from collective.core.errors import Misconfigured, NotFound, Unreachable
from collective.core.mount_table import MOUNT_TABLE, find_mount, read_mount_table, real_directory
from collective.core.printable import quote
from collective.core.processes import continue_line, ends_within, is_suspended, process_start
from collective.daemon.home_folder import HomeFolder
from collective.daemon.log_files import ERROR_MARK, open_log_file
from collective.daemon.runtime import PROGRAM
from collective.daemon.unsent_changes import UnsentJournal, read_unsent
from collective.mount import MountSettings, clean_stale
from collective.mount import unmount as unmount_directory

READY_SECONDS = 30.0
UNMOUNT_SECONDS = 10.0
MAX_REASON_BYTES = 4096  # of the log, shown when the mount failed


def mount_in_background(home: HomeFolder, settings: MountSettings, options: Iterable[str]) -> str:
    """Start the mount process with the `options` that give these settings, and return when the mount is there: a
    warning for the user, or "".

    Raises: Misconfigured with the reason why not, Unreachable when a suspended one has that directory.
    """
    home.check()
    if find_mount(settings.mountpoint) is not None:
        _check_continued(_processes_of(home, settings.mountpoint)[-1:], settings.mountpoint)
    try:
        open_log_file(log_path := home.path / "mount.log").close()
    except OSError as cause:
        if cause.errno != errno.EROFS:
            raise
        if not settings.read_only:
            failure = disk_error(cause, f"a mount cannot keep its journal in {home.path}")
            # SQLite cannot read the database without this file, which the last process to close it deletes
            if os.path.exists(f"{os.path.realpath(home.database)}-shm"):
                failure.hint += "; until then add --read-only"
            raise failure from cause
        log_path = Path(os.devnull)
    reading, writing = os.pipe()
    arguments = [
        *(*PROGRAM, "--home", str(home.path), "mount", str(settings.mountpoint)),
        *("--foreground", "--ready-descriptor", str(writing)),
        *options,
    ]
    with open_log_file(log_path) as log:
        written_before = log.tell()
        process = subprocess.Popen(
            arguments,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=(writing,),
            start_new_session=True,
            cwd="/",
        )
    os.close(writing)
    with open(reading, "rb", buffering=0) as pipe:
        line = pipe.readline().decode().strip()
    if line.startswith("ready"):
        return line.removeprefix("ready").strip()
    process.wait(READY_SECONDS)
    if line:
        reported = json.loads(line)
        error = Misconfigured(reported["message"], reported["hint"])
        for said in _plain_lines(log_path, written_before):
            error.add_note(said)
        raise error
    raise Misconfigured("the mount process ended before the mount was there", f"its log says why: {log_path}")


def _plain_lines(log_path: Path, start: int) -> list[str]:
    """What fusermount3 wrote into the mount's log since, before the process gave its own reason."""
    with log_path.open("rb") as log:
        log.seek(start)
        lines = log.read(MAX_REASON_BYTES).decode(errors="replace").splitlines()
    before = takewhile(lambda line: not line.startswith(ERROR_MARK), lines)
    return [line for line in before if not line.startswith("{")]


def unmount(home: HomeFolder, directory: Path, *, lazy: bool = False) -> list[UnsentJournal]:
    """Unmount and wait until the process is gone; a mount whose process died is cleared away. Returns what was changed
    there and is not in the library yet.

    `lazy`: also while programs use it or its process is suspended. That ends when they have closed their files and it
    goes on, which is not awaited. Raises: NotFound when no library is mounted there, Refused; and when not `lazy`
    Conflict (busy), Unreachable (it does not answer).
    """
    directory = real_directory(directory)
    pids = _processes_of(home, directory)
    is_mounted = find_mount(directory) is not None
    if not pids and not is_mounted:
        raise NotFound(f"nothing is mounted at {directory}")
    if is_mounted:  # one of them serves it; the others were unmounted before while files were open there, and go on
        pids = pids[-1:]
    if not lazy:
        _check_continued(pids, directory)
    if is_mounted and (lazy or not clean_stale(directory)):
        unmount_directory(directory, lazy=lazy)  # the kernel knows whether it is in use, and writes back what is not
    for pid in [] if lazy and is_mounted else pids:
        _end_process(pid, waits=is_mounted)
    return [journal for journal in read_unsent(home.mounts) if journal.directory == str(directory) and journal.reason]


def bind_mounts(home: HomeFolder, directory: Path) -> list[Path]:
    """The other folders of this mount namespace that show the library at a directory, or a part of it. Empty if no
    process of the home has mounted it there: the directory may be a bind mount itself."""
    directory = real_directory(directory)
    if (own := find_mount(directory)) is None or not _processes_of(home, directory):
        return []
    return [one.mountpoint for one in read_mount_table(MOUNT_TABLE) if one.device == own.device and one != own]


def _processes_of(home: HomeFolder, directory: Path) -> list[int]:
    """The numbers of this home's processes that serve a `real_directory`, or did so before; the newest is last."""
    rows = [row for row in home.read_mounts() if real_directory(Path(row["directory"])) == directory]
    return sorted((row["pid"] for row in rows), key=process_start)


def _check_continued(pids: Iterable[int], directory: Path) -> None:
    """Raises: Unreachable when one of a mount's processes is suspended."""
    for pid in filter(is_suspended, pids):
        raise Unreachable(
            f"process {pid}, which serves the mount at {directory}, is suspended",
            f"continue it: {continue_line(pid)}; or take the mount away, and what was written there is sent when the"
            f" process goes on: collective umount --lazy {quote(str(directory))}",
        )


def _end_process(pid: int, *, waits: bool) -> None:
    """Return when a mount's process has ended, which it does by itself when it was just unmounted (`waits`)."""
    if not (waits and ends_within(pid, UNMOUNT_SECONDS)):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
        ends_within(pid, UNMOUNT_SECONDS)
