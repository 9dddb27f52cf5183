"""The folder where one component keeps everything: its paths and its lock, for processes that need not open what is
inside."""

import contextlib
import json
import os
import shutil
import socket
import sys
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from collective.core.disk_errors import disk_error, replace_failure
from collective.core.disk_threads import unless_hung
from collective.core.errors import Conflict, Misconfigured
from collective.core.file_locks import is_locked, try_lock
from collective.core.file_lookup import exists, glob, is_dir
from collective.core.mount_table import MOUNT_TABLE, find_mount, read_mount_table
from collective.core.printable import quote
from collective.core.processes import continue_line, is_suspended, process_start
from collective.core.schema import SCHEMA_VERSION, has_older_schema
from collective.core.unix_sockets import socket_address
from collective.core.whole_files import replace_file, text_or_empty
from collective.daemon.container import CONTAINER_START_LINE, check_on_volume, in_container

EMBEDDED_NODE = "node-01"  # the one that a coordinator starts itself
ADDITIONS = "additions.json"  # in `unfinished`: the files to delete if its move into the home is interrupted
LAST_FILE = "coord.crt"  # a folder is a home when its identity has this
SERVICE_COMMANDS = ("sudo systemctl ", "systemctl ", CONTAINER_START_LINE)
OLDER_COORDINATOR = "the coordinator from before the upgrade still runs"
VIEW_KINDS = ("fuse", "nfs", "cifs", "smb", "9p")  # file systems that may show a folder of this machine
LOCK_WAIT_SECONDS = 5.0  # a command holds the lock for well under a second
LOCK_POLL_SECONDS = 0.05
BUCKET_HINT = (
    "write s3://BUCKET/PREFIX; the object store's address goes into AWS_ENDPOINT_URL, and its key into"
    " AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
)


def expand_home(text: str) -> str:
    """A path with `~` as people write it for their home folder, which no shell has replaced. Raises: Misconfigured."""
    expanded = os.path.expanduser(text.strip())
    if expanded.startswith(("~", "$")):
        raise Misconfigured(f"{text!r} is not a path here", "write it from the top: /mnt/disk1, or ~/disk1")
    if expanded.startswith(("'", '"')):  # as `- STORAGE_PATH="/storage"` gives in a compose file
        raise Misconfigured(f"{text} is not a path here", "leave out the quotation marks")
    return expanded


def storage_place(text: str, default: Path) -> str:
    """Where a node keeps its chunks, as people write it: a folder, or `s3://BUCKET/PREFIX`. Raises: Misconfigured."""
    if "://" in text:
        name, prefix = bucket_of(text)
        return f"s3://{name}/{prefix}".rstrip("/")
    if text.strip().lower().startswith("s3:") and not os.path.isdir(text.strip()):  # as rclone and restic write it
        raise Misconfigured(f"{text!r} names neither a folder nor a bucket", BUCKET_HINT)
    return str(Path(expand_home(text) or default).absolute())


def bucket_of(place: str) -> tuple[str, str]:
    """The bucket and the prefix in the address of an object store; "" and "" for a folder. Raises: Misconfigured."""
    scheme, separator, rest = place.strip().partition("://")
    if not separator:
        return "", ""
    name, _, prefix = rest.partition("/")
    has_settings = "@" in (rest if ":" in name else name) or "=" in rest.partition("?")[2]  # a key may have a slash
    if scheme.lower() != "s3" or not name or has_settings:
        raise Misconfigured(f"{place!r} names neither a folder nor a bucket", BUCKET_HINT)
    return name, prefix.strip("/")


def is_folder(place: str) -> bool:
    """Whether chunks are kept in a folder that is there, on a disk that works."""
    try:
        return not bucket_of(place)[0] and unless_hung(Path(place), Path(place).is_dir)
    except OSError:
        return False


def default_home(environment: Mapping[str, str] = os.environ) -> Path:
    """Where a component keeps everything when no `--home` is given. Raises: Misconfigured."""
    if named := environment.get("COLLECTIVE_HOME"):
        return Path(expand_home(named))
    if os.geteuid() == 0:
        return Path("/var/lib/collective")
    try:
        return Path(environment.get("XDG_DATA_HOME") or Path.home() / ".local" / "share") / "collective"
    except RuntimeError as error:  # neither HOME nor an entry in /etc/passwd
        raise Misconfigured("this user has no home directory", "name a folder with --home") from error


def _home_before_sudo() -> Path | None:
    """The home at the usual place of the user who runs this command with sudo, if there is one."""
    if os.geteuid() or not (user := os.environ.get("SUDO_USER")):
        return None
    path = Path(os.path.expanduser(f"~{user}/.local/share/collective"))
    return path if os.path.exists(path / "identity" / LAST_FILE) else None


class _LockNote(NamedTuple):
    """What a coordinator or mount notes in its lock file: the device and path by which it sees its home, and its
    schema."""

    device: int
    path: str
    schema: int = SCHEMA_VERSION


def _try_folder_lock(descriptor: int) -> bool:
    """True also where folders cannot be locked: a share may lock only what is open for writing. Source: flock(2)."""
    try:
        return try_lock(descriptor)
    except OSError:
        return True


def _live_note(lock: Path) -> _LockNote | None:
    """None if its process has ended, left no note, or runs in another container."""
    try:
        pid, started, device, path, schema, *_ = json.loads(lock.read_bytes())
        return _LockNote(device, path, schema) if process_start(pid) == started else None
    except OSError, ValueError, TypeError:
        return None


@dataclass(frozen=True)
class HomeFolder:
    """Paths inside one home. Nothing is created by naming it."""

    path: Path

    @property
    def identity(self) -> Path:
        return self.path / "identity"

    @property
    def database(self) -> Path:
        return self.path / "catalog.db"

    @property
    def heads(self) -> Path:
        return self.path / "heads"

    @property
    def lock(self) -> Path:
        return self.path / "lock"

    @property
    def socket(self) -> Path:
        return self.path / "control.sock"

    @property
    def command_line(self) -> str:
        """What a person types before each command for this home."""
        with contextlib.suppress(Misconfigured):
            if self.path == default_home({**os.environ, "COLLECTIVE_HOME": ""}):
                return "collective"
        return f"collective --home {quote(str(self.path))}"

    @property
    def start_line(self) -> str:
        """The command that starts the coordinator like last time: with those options, or by its service manager. After
        `federation leave` it also returns to the federation."""
        kept = self._kept_start_line()
        if not kept.startswith(SERVICE_COMMANDS):
            options = kept or "coordinator --federation --storage 1TB"
            return f"{self.command_line} {options}{' --come-back' if self.has_left() else ''}"
        if self.has_left():  # a unit takes no further option
            remove = "rm" if kept.startswith("systemctl") else "sudo rm"
            remove = "docker compose run --rm --entrypoint rm SERVICE" if in_container() else remove
            return f"{remove} {quote(str(self.path / 'left'))} && {kept}"
        return kept

    def note_start(self, line: str) -> None:
        """Keep what started the coordinator: `coordinator` with its options, or a service manager's command."""
        if line and line != self._kept_start_line():
            with contextlib.suppress(OSError):  # a full disk, say: the line is only a help
                replace_file(self.path / "start-line", os.fsencode(f"{line}\n"))

    def _kept_start_line(self) -> str:
        return text_or_empty(self.path / "start-line").strip()

    @property
    def snapshots(self) -> Path:
        return self.path / "snapshots"

    @property
    def mounts(self) -> Path:
        return self.path / "mounts"

    @property
    def unfinished(self) -> Path:
        """Where a new home is built before it moves to its place."""
        return self.path / "unfinished"

    @property
    def joining(self) -> Path:
        """The request to join, until it is answered."""
        return self.path / "joining"

    @property
    def stolen(self) -> Path:
        """The old member's home, while `recover --stolen` is not finished."""
        return self.path / "stolen"

    @property
    def listening_file(self) -> Path:
        return self.path / "listening.json"

    @property
    def client_name(self) -> str:
        """The client that this folder belongs to, when its coordinator is on another machine; else ""."""
        try:
            return (self.path / "client").read_text().strip()
        except FileNotFoundError:
            return ""

    @property
    def is_made(self) -> bool:
        """Whether a member's home is whole here."""
        return exists(self.identity / LAST_FILE)

    @property
    def has_lost_keys(self) -> bool:
        """Whether a coordinator ran here, and its identity is gone."""
        return not self.is_made and exists(self.listening_file) and exists(self.database)

    def check_keys_not_lost(self) -> None:
        """Raises: Misconfigured. Another member's home in this folder would delete the database and the chunks."""
        if self.has_lost_keys:
            raise Misconfigured(
                f"the home {self.path} has lost its keys: {self.identity / LAST_FILE} is missing",
                f"copy {self.identity} back from a backup, or use the recovery words: {self.command_line} recover;"
                " for a new home name another folder with --home",
            )

    def check_unused(self, *, recovering: bool = False) -> None:
        """Raises: Misconfigured when this is a member's home, or belongs to one of its other machines. One that has
        lost its keys counts as unused only when `recovering`."""
        if not recovering:
            self.check_keys_not_lost()
        if self.is_made:
            raise Misconfigured(
                f"{self.path} is the home of a member already",
                f"it runs with: {self.start_line}; for one more home name another folder with --home",
            )
        if self.client_name or exists(self.path / "node.json"):
            raise Misconfigured(
                f"{self.path} belongs to an enrolled machine, whose keys lie there", "choose another one with --home"
            )
        check_on_volume(self.path, "--home and COLLECTIVE_HOME", "/configs")

    def check(self) -> None:
        """Raises: Misconfigured when no component was ever set up here."""
        if name := self.client_name:
            raise Misconfigured(
                f"{self.path} belongs to the client {name}, which keeps no library of its own",
                "this command runs where the coordinator is; ls, mkdir, mv, rm, datastore, invite and status work here",
            )
        if exists(self.path / "node.json"):
            raise Misconfigured(
                f"{self.path} belongs to a storage node, which answers no commands",
                f"ask where the coordinator is: collective status; this one runs with {self.command_line} node",
            )
        self.check_keys_not_lost()
        if not self.is_made:
            hint = "make one with `collective federation init`, `federation join` or `recover`, or name it with --home"
            hint += "; if there was one, mount its disk instead"
            if self.command_line == "collective" and (theirs := _home_before_sudo()):
                hint = f"the user who typed sudo has one at {theirs}: type the command without sudo"
            if (old := HomeFolder(self.stolen)).is_made:
                hint = "`collective recover --stolen` is not finished here: repeat it, unless it was refused for good;"
                hint += f" then the old home runs with: {old.command_line} coordinator --federation"
            elif exists(self.joining):
                raise Misconfigured(
                    f"{self.path} has not finished joining: its request waits for the home that admits members",
                    "leave `collective federation join` running; if it has ended, type the same line again",
                )
            raise Misconfigured(f"there is no home at {self.path}", hint)
        self.check_no_other_path()

    def write_lock_note(self, lock: Path) -> None:
        """Record in its lock file that this process keeps the home's database open, and by which path."""
        with contextlib.suppress(OSError):  # a full disk
            note = [os.getpid(), process_start(os.getpid()), *_LockNote(self.path.stat().st_dev, str(self.path))]
            lock.write_text(json.dumps(note))

    def _note_of_a_mount(self) -> _LockNote | None:
        with contextlib.suppress(OSError):
            locks = unless_hung(self.mounts, lambda: list(glob(self.mounts, "*.lock")))
            return next(filter(None, map(_live_note, locks)), None)
        return None

    def check_no_other_path(self) -> None:
        """Raises: Misconfigured if this process and the running coordinator or mount see the home on different
        devices, and one is a pool or share. Locks do not pass through those: SQLite would delete the write-ahead log
        that is in use."""
        running = _live_note(self.lock) or self._note_of_a_mount()
        if running is None or running.device == self.path.stat().st_dev:
            return
        path, devices = running.path, (running.device, self.path.stat().st_dev)
        kinds = {one.kind for one in read_mount_table(MOUNT_TABLE) if one.device_number in devices}
        if any(kind.startswith(VIEW_KINDS) for kind in kinds):  # else this is a copy
            raise Misconfigured(
                f"{self.path} is another path to the running home {path}, or a copy of it",
                f"name it by that path: --home {quote(path)}; for a copy, stop that home and its mounts first",
            )

    @contextlib.contextmanager
    def locked(self, wait_seconds: float = LOCK_WAIT_SECONDS) -> Iterator[None]:
        """Hold the home for writing its feeds. Raises: Conflict while another process does.

        The folder is locked too, because people delete a lock file that they take for stale.
        """
        if not is_dir(self.path):
            self.check()
        self.check_no_other_path()
        descriptors = []
        try:
            try:
                descriptors.append(os.open(self.path, os.O_RDONLY | os.O_DIRECTORY))
                descriptors.append(os.open(self.lock, os.O_RDWR | os.O_CREAT, 0o600))
            except PermissionError:
                raise  # the command says whose files they are
            except OSError as error:
                raise disk_error(error, f"the home {self.path} cannot be locked") from error
            deadline = time.monotonic() + wait_seconds
            while not (_try_folder_lock(descriptors[0]) and try_lock(descriptors[1])):
                if time.monotonic() > deadline:
                    if self.listening_process():
                        raise Conflict(
                            f"the coordinator of the home {self.path} is running already",
                            "`collective status` shows how it is; to start it with other options, stop it first",
                        )
                    raise Conflict(
                        f"another process is using the home {self.path}",
                        "a coordinator that is starting or stopping, or another command: try again in a moment",
                    )
                time.sleep(LOCK_POLL_SECONDS)
            # the command that made it may have been killed before its last step; a user's own files stay
            if self.is_made and all(path.name in ("identity", ADDITIONS) for path in glob(self.unfinished, "*")):
                shutil.rmtree(self.unfinished, ignore_errors=True)
            yield
        finally:
            for descriptor in descriptors:
                os.close(descriptor)

    def listening_process(self) -> int:
        """The pid of the coordinator that listens on the control socket, even if it is suspended; 0 for none.

        Source: unix(7), SO_PEERCRED gives the process that called listen(2).
        """
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
            probe.setblocking(False)  # probes fill the backlog of a suspended one
            try:
                with socket_address(self.socket) as address:
                    probe.connect(address)
            except OSError:
                return 0
            return int.from_bytes(probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 4), sys.byteorder)

    def has_older_coordinator(self) -> bool:
        """Whether the running coordinator is of an earlier release: it was not restarted since an upgrade."""
        if running := _live_note(self.lock):  # opening the database would wait for a disk that stalls
            return running.schema < SCHEMA_VERSION
        return bool(self.listening_process()) and has_older_schema(self.database)

    def read_mounts(self, *, in_any_container: bool = False) -> list[dict[str, Any]]:
        """The status records of the home's running mounts. Records of ended processes are deleted, unless the kernel
        still has their mount. `in_any_container`: include mounts in other containers, whose pids and paths mean nothing
        here. A record that its process cannot renew is `outdated`, with the reason in `trouble`."""
        rows, ended = self._mount_records(in_any_container=in_any_container)
        for record, directory in ended.items():
            if not _is_mounted(directory) or any(row["directory"] == directory for row in rows):
                with contextlib.suppress(OSError):  # a read-only disk, which `status` has to report
                    record.with_suffix(".lock").unlink(missing_ok=True)
                    record.unlink(missing_ok=True)
        return rows

    def unserved_mounts(self) -> dict[str, int]:
        """Mount points that no process serves: with the pid of a suspended process (programs hang there), or 0 for one
        that was killed or failed (programs get errors)."""
        rows, ended = self._mount_records()
        there = {row["directory"]: row["pid"] for row in rows}
        unserved = {directory: pid for directory, pid in there.items() if is_suspended(pid)}
        unserved |= {directory: 0 for directory in ended.values() if directory not in there}
        return {directory: pid for directory, pid in sorted(unserved.items()) if _is_mounted(directory)}

    def _mount_records(self, *, in_any_container: bool = False) -> tuple[list[dict[str, Any]], dict[Path, str]]:
        """(the records of running mounts, the mount points of ended ones by their record's file)."""
        rows, ended, records = [], {}, []
        with contextlib.suppress(OSError):  # `unreadable_journals` reports it
            records = unless_hung(self.mounts, lambda: sorted(glob(self.mounts, "*.json")))
        for record in records:
            with contextlib.suppress(OSError, ValueError, KeyError):
                if not (text := record.read_text().strip("\0")):  # of a mount that a power cut ended
                    record.unlink()
                    continue
                row = json.loads(text)
                if failure := replace_failure(record, "the mount cannot report its state"):
                    row.update(outdated=True, trouble=failure.message)
                if process_start(row["pid"]) == row["started"]:  # a number alone may be another process by now
                    if is_suspended(row["pid"]):  # programs hang in its mount, and it cannot report that itself
                        trouble = f"its process is suspended; {continue_line(row['pid'])} continues it"
                        row.update(outdated=True, trouble=trouble)
                    rows.append(row)
                elif not is_locked(record.with_suffix(".lock")):
                    ended[record] = str(row["directory"])
                elif in_any_container:
                    rows.append(row)
        return rows, ended

    def has_left(self) -> bool:
        """Whether this home left its federation on purpose and did not come back."""
        return exists(self.path / "left")


def _is_mounted(directory: str) -> bool:
    return find_mount(Path(directory)) is not None
