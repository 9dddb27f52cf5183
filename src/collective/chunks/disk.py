"""The folder of one disk, beside its chunks: the marker, the lock, the feed heads, the quarantine.

    DIR/collective-disk          marker: this disk's random id; locked while the disk is open
    DIR/.collective-probe-<hex>  an empty file by which two nodes find out that they use one folder
    DIR/chunks/ab/<id>-<size>    encrypted bytes, then a trailer {version byte, hash list}; <size> without the trailer
    DIR/tmp/                     files being written; they are deleted at open
    DIR/quarantine/              chunks that turned out broken, with reasons.jsonl
    DIR/heads/<feed id>          signed feed heads kept for the coordinator

A FUSE or network file system may be a pool of disks, which can refuse a rename into another folder. There a temporary
file lies beside its chunk, and the node expects others to add and remove disks, and to move files between them.

Source: docs/protocol/chunks.md.
"""

import contextlib
import errno
import math
import os
import re
import secrets
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path

from collective.chunks.backend import FOLDERS, IntactSegment, NewChunk, OnFound, OnLost, ReadOnlyDisk
from collective.chunks.chunk_file import (
    Descriptors,
    OpenFile,
    chunk_path,
    unless_read_only,
    write_chunk,
)
from collective.chunks.file_sync import sync_everything, syncs_as_one
from collective.chunks.file_systems import file_system_id, fstab_mount_points, mount_point_of
from collective.chunks.group_commit import GroupCommitter, WrittenFile
from collective.chunks.heads import FeedHeads
from collective.chunks.quarantine import Quarantine
from collective.core.disk_errors import DAMAGE_ERRNOS, disk_error
from collective.core.errors import CollectiveError, Misconfigured
from collective.core.file_locks import is_locked, try_lock
from collective.core.file_lookup import exists, glob, is_dir
from collective.core.layout import CHUNK_ID_BYTES, MAX_ENCRYPTED_CHUNK_BYTES
from collective.core.pools import Branch, available_bytes, branches_of
from collective.core.printable import quote
from collective.core.whole_files import sync_folder, text_or_empty

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
MARKER = "collective-disk"
PROBE = ".collective-probe-"
OPEN_FILES = 128  # descriptors kept open for reading; a film being played needs one or two
SMALLEST_DISK_SHARE = 0.005  # of a pool; smaller changes of its size are those of ZFS, whose datasets share free space
CREATE_ATTEMPTS = 32  # for a pool that chooses branches at random, and has one that is not mounted
_SUBFOLDERS = ("chunks", *(f"chunks/{number:02x}" for number in range(FOLDERS)), "tmp", "quarantine", "heads")
_TEMPORARY = re.compile(r"[0-9a-f]{64}-[0-9a-f]{8}\.[0-9a-f]{8}\.tmp")
_OF_CHUNK = re.compile(r"(deleted-)?[0-9a-f]{64}-")  # temporary files of all releases
_NEW_FILE = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC


class OtherDisk(Misconfigured):
    """Another disk, or none, is mounted at the disk's folder."""


def file_system_name(path: Path) -> bytes:
    """The same for all processes of this machine that look at the same file system, and for no others. Raises:
    OSError."""
    return f"{BOOT_ID.read_text().strip()} {file_system_id(path)}".encode()


class Disk:
    """The folders of one disk, open in this process alone: a `Backend`."""

    is_scrubbed = True

    def __init__(self, directory: Path, lock_descriptor: int, marker: str) -> None:
        self.directory = directory
        self.marker = marker
        self._marker_file = directory / MARKER
        self.temporary = directory / "tmp"
        self._lock_descriptor = lock_descriptor
        self._opened = os.fstat(lock_descriptor)  # the marker, as it was found in this file system
        self._chunks = directory / "chunks"
        self.heads = FeedHeads(directory / "heads", self.ensure_ours)
        self._files = Descriptors(OPEN_FILES)
        self._quarantine = Quarantine(directory, self._files)
        self._committer = GroupCommitter(directory)
        self.is_local = syncs_as_one(lock_descriptor)  # FUSE and network file systems have their own ideas of O_DIRECT
        self._temporary_ending = f".{secrets.token_hex(4)}.tmp"  # others are left from an earlier opening
        self._mount_point = mount_point_of(directory)
        self._branches: list[Branch] = []
        self._branch_mount_points = fstab_mount_points()  # and the branches that were seen mounted
        self._ctimes = dict.fromkeys(range(FOLDERS) if self.is_local else (), math.nan)  # listed longest ago first
        self._last_ctimes: dict[int, float] = {}  # at the last check, listed or not
        self._size_blocks = 0  # when the disks last changed
        self._refused_path = ""  # a file whose creation failed with ENOSPC

    @classmethod
    def open(cls, directory: Path, expected_marker: str | None) -> Disk:
        """Open a disk, making its folders the first time; unfinished writes of a killed process are cleared away.

        With `expected_marker` nothing is made unless the disk that bears it is mounted. Raises: OtherDisk,
        Misconfigured.
        """
        try:
            if expected_marker is None:
                _make_on_all_branches(directory)
            descriptor, marker = _take_marker(directory, expected_marker)
            disk = cls(directory, descriptor, marker)
            try:
                with unless_read_only():
                    disk._prepare()
                disk._quarantine.load()
            except BaseException:
                disk.close()
                raise
        except OSError as error:
            failure = whole_disk_error(error, f"the chunk folder {directory} cannot be opened")
            if isinstance(error, PermissionError) and expected_marker is None and not os.path.exists(directory):
                make = f"sudo install -d -o {os.geteuid()} {quote(str(directory))}"
                failure.hint = f"if its disk is not mounted, mount it first; then make the folder: {make}"
            raise failure from error
        return disk

    def _prepare(self) -> None:
        self._disks_changed()
        for branch in filter(self._is_unmounted, self._branches):
            with contextlib.suppress(OSError):
                if any(glob(branch.folder, "chunks/*/*-*[0-9]")):  # in use as a plain folder: its fstab line is stale
                    self._branch_mount_points.discard(branch.root)
        try:
            self._make_folders()
        except OSError as error:
            if self.is_local or error.errno != errno.ENOSPC:  # a full pool is still read
                raise
        for left in self.temporary.glob("*"):
            if _OF_CHUNK.match(left.name) and not is_dir(left):  # the user may have had a tmp/ here
                left.unlink()
        self.leave_probe(b"")  # while there is room for it
        self._ctimes = {folder: self._ctime(folder) for folder in self._ctimes}  # the store lists them all next
        # A process killed between rename and folder sync leaves names that are here now and may be gone after a
        # power loss. From here on they are reported as stored, so they are made durable first.
        sync_everything(self._lock_descriptor)

    def _make_folders(self) -> None:
        """Make the folders that are missing, durably: in a pool on each branch that needs them. Raises: OSError."""
        self._marker_file.stat()  # a disk that is not mounted is not written under
        for place in self._branch_folders():
            with contextlib.suppress(OSError):  # the pool uses its other branches
                _make_subfolders(place)
        _make_subfolders(self.directory)

    def _branch_folders(self) -> list[Path]:
        return [branch.folder for branch in self._branches if branch.needs_folders]

    def changed_folders(self) -> Iterator[int]:
        """Every folder after a pool's disks changed. On a local disk, the folders with a new ctime; the kernel has it
        cached, so the disk is not woken. Missing folders are created again there."""
        if self._disks_changed():
            yield from range(FOLDERS)
        with contextlib.suppress(OSError):  # `free_bytes` reports a disk that is away or fails
            earlier, self._last_ctimes = self._last_ctimes, {folder: self._ctime(folder) for folder in self._ctimes}
            for folder, ctime in self._last_ctimes.items():
                if ctime != self._ctimes[folder]:
                    del self._ctimes[folder]
                    # another change in the same tick leaves the same ctime, so a new one is listed twice
                    self._ctimes[folder] = earlier.get(folder, math.nan)
                    yield folder

    def _ctime(self, folder: int) -> float:
        try:
            return os.stat(f"{self._chunks}/{folder:02x}").st_ctime
        except FileNotFoundError:
            self._marker_file.stat()  # nothing is written under a disk that was unmounted
            self._make_folders()
            return math.nan
        except OSError as error:
            if error.errno not in DAMAGE_ERRNOS:
                raise
            return 0.0  # `load` reports it

    def _disks_changed(self) -> bool:
        """Whether a pool's disks changed; its size shows that if its branches are hidden. Also creates the folders on a
        new branch."""
        if self.is_local or not os.path.exists(self._marker_file):
            return False
        devices = {branch.device for branch in self._branches}
        self._branches = branches_of(self.directory)
        self._branch_mount_points |= {branch.root for branch in self._branches if os.path.ismount(branch.root)}
        with contextlib.suppress(OSError):  # a write reports it
            if not all(is_dir(place / "heads") for place in (self.directory, *self._branch_folders())):
                self._make_folders()
        with contextlib.suppress(OSError):
            size_blocks = os.statvfs(self.directory).f_blocks
            is_as_large = math.isclose(size_blocks, self._size_blocks, rel_tol=SMALLEST_DISK_SHARE)
            if not is_as_large or devices != {branch.device for branch in self._branches}:
                self._size_blocks = size_blocks
                self._files.close()  # they may lead to a disk that is gone
                self.heads.forget()
                return True
        return False

    def close(self) -> None:
        """Finish pending writes, then let another process open the disk."""
        self._committer.close()
        self._files.close()
        os.close(self._lock_descriptor)

    def free_bytes(self) -> int:
        """Free space of the file system; 0 once no file can be created. Raises: Misconfigured (it is not mounted any
        more, or fails), ReadOnlyDisk."""
        try:
            # Opened for writing, since ext4 need not show in its mount flags that an error made it read-only.
            with contextlib.suppress(FileNotFoundError, NotADirectoryError), self._marker_file.open("r+b") as file:
                if os.path.samestat(os.fstat(file.fileno()), self._opened):
                    if self._still_refuses():
                        return 0
                    return available_bytes(
                        self.directory, [one for one in self._branches if not self._is_unmounted(one)]
                    )
        except OSError as error:
            refusal = whole_disk_error(error, f"{self.directory} cannot be written to")
            if error.errno != errno.EROFS:
                raise refusal from error
            self.ensure_ours()
            raise ReadOnlyDisk(refusal.message, refusal.hint).local() from error
        self.ensure_ours()
        raise self._unmounted_error()

    def _unmounted_error(self) -> CollectiveError:
        gone = f"the disk of {self.directory} is not mounted any more"
        return Misconfigured(gone, "connect it, and mount it there").local()

    def _is_unmounted(self, branch: Branch) -> bool:
        return branch.root in self._branch_mount_points and not os.path.ismount(branch.root.resolve())

    def _still_refuses(self) -> bool:
        """Whether a pool that refused a new file with ENOSPC still does, whatever free space it shows."""
        if path := self._refused_path:
            try:
                os.close(os.open(path, _NEW_FILE, 0o600))
                os.unlink(path)
            except OSError as error:
                if error.errno == errno.ENOSPC:
                    return True
            self._refused_path = ""
        return False

    @property
    def space_hint(self) -> str:
        if unused := [str(branch.folder) for branch in self._branches if not branch.takes_files]:
            return f"for more of the pool, make these writable folders on RW branches: {', '.join(unused)}"
        if self._branches or self._refused_path:
            return "a pool keeps a minimum free on each disk, and may use only the disks that have the folder"
        return ""

    @property
    def file_system(self) -> bytes:
        """A pool gets a different id than a journal on it, or the node's free space would be computed from
        `statvfs`."""
        devices = sorted({branch.device for branch in self._branches if branch.takes_files})
        return file_system_name(self.directory) + (f" {devices}".encode() if self.space_hint else b"")

    def ensure_ours(self) -> None:
        """Raises: Misconfigured if this disk was remounted or swapped: the open descriptors refer to the old file
        system."""
        with contextlib.suppress(OSError), self._marker_file.open("rb") as file:
            if not os.path.samestat(os.fstat(file.fileno()), self._opened):
                what = "was away and is back" if file.read().strip() == self.marker.encode() else "was swapped"
                if not self.is_local and os.fstat(file.fileno()).st_dev == self._opened.st_dev:
                    what = f"had its file {MARKER} moved or replaced"
                raise Misconfigured(f"the disk of {self.directory} {what}", "start the node again").local()

    def has_probe(self, name: bytes) -> bool:
        """Also beside the real `chunks/`, which may be a link into another node's folder."""
        return any(exists(place / f"{PROBE}{name.hex()}") for place in (self.directory, self._chunks / ".."))

    def leave_probe(self, name: bytes) -> bool:
        """The lock on the marker does not pass through a pool, nor through some network file systems. Each branch gets
        one, also one that takes no new files: two pools may share only some, and delete there too."""
        usable = [one.folder for one in self._branches if not self._is_unmounted(one)]
        left = [_leave_probe(place, name) for place in usable if os.path.isdir(place / "chunks")]
        return any(left) or _leave_probe(self.directory, name)  # a pool is drained because one of its disks fails

    def fault_of(self, id_: bytes, size_bytes: int, *, for_drain: bool) -> str:
        """A link may lead to the very file that a drain deletes next. Otherwise it may be the last copy, and stays."""
        is_link = for_drain and os.path.islink(chunk_path(self.directory, id_, size_bytes))
        return "it is a symbolic link" if is_link else ""

    def look(self, found: OnFound, lost: OnLost) -> list[CollectiveError]:
        if self.is_local:
            self._ensure_mounted()
        self._quarantine.retry_unreadable(found)
        return self._quarantine.take_denials()

    def _ensure_mounted(self) -> None:
        """Raises: Misconfigured once the file system has shut down or was detached. It can be neither repaired nor
        mounted afresh while this process has files open on it."""
        try:
            self._marker_file.open("rb").close()
        except OSError as error:
            if error.errno == errno.EIO:  # no bad sector: the inode of an open file is in memory
                raise whole_disk_error(error, f"{self.directory} cannot be read") from error
            if not os.path.ismount(self._mount_point):
                raise self._unmounted_error() from error

    # ------------------------------------------------------------ chunk files

    def load(self, folder: int) -> Iterator[tuple[bytes, int]]:
        """(id, encrypted size) of every chunk in one of the 256 folders, by their names. Raises: OSError."""
        place = self._chunks / f"{folder:02x}"
        if not exists(place):  # a pool's mover removes empty folders
            self._marker_file.stat()
            return
        for name in os.listdir(place):  # whatever else lies there is not ours
            if _TEMPORARY.fullmatch(name) and not name.endswith(self._temporary_ending):
                with contextlib.suppress(OSError):
                    (place / name).unlink()
            id_hex, _, size_text = name.partition("-")
            try:
                id_, size_bytes = bytes.fromhex(id_hex), int(size_text)
            except ValueError:
                continue
            canonical = name == f"{id_.hex()}-{size_bytes}" and len(id_) == CHUNK_ID_BYTES and id_[0] == folder
            if canonical and 0 < size_bytes <= MAX_ENCRYPTED_CHUNK_BYTES and self._quarantine.admits(id_, size_bytes):
                yield id_, size_bytes

    def _temporary_file(self, id_: bytes) -> str:
        folder = self.temporary if self.is_local else f"{self._chunks}/{id_[0]:02x}"
        return f"{folder}/{id_.hex()}-{secrets.token_hex(4)}{self._temporary_ending}"

    def _create(self, id_: bytes, path: str) -> int:
        """A new file's descriptor. In a pool its folder may be missing on the disks with space. Raises:
        OSError."""
        try:
            return os.open(path, _NEW_FILE, 0o600)
        except OSError as error:
            if self.is_local or error.errno not in (errno.ENOENT, errno.ENOSPC, errno.EROFS):
                raise
            if error.errno == errno.ENOSPC:
                self._refused_path = self._temporary_file(id_)
        self._make_folders()
        return os.open(path, _NEW_FILE, 0o600)

    def _create_on_mounted_disk(self, id_: bytes, path: str) -> int:
        """A pool also writes into the bare mount point of a missing disk, which hides those files when it is back.
        Raises: OSError, Misconfigured."""
        for _ in range(CREATE_ATTEMPTS):
            descriptor = self._create(id_, path)
            branch = self._branch_of(id_, path)
            if branch is None or not self._is_unmounted(branch):
                return descriptor
            root = branch.root
            os.close(descriptor)
            os.unlink(path)
        raise Misconfigured(
            f"the pool of {self.directory} puts new files into {root}, where no disk is mounted",
            "mount that disk, or take the branch out of the pool; if it is meant to be a plain folder, "
            "remove it from /etc/fstab and restart the node",
        ).local()

    def _branch_of(self, id_: bytes, path: str) -> Branch | None:
        """Where a pool has just created a file. It looked the name up on every branch, so no disk is woken."""
        name = f"chunks/{id_[0]:02x}/{os.path.basename(path)}"
        return next((branch for branch in self._branches if os.path.exists(f"{branch.folder}/{name}")), None)

    def write(self, chunks: Iterable[NewChunk]) -> None:
        """Write temporary files, and leave them to the committer together."""
        self._committer.wait_if_slow()
        written = []
        for id_, encrypted, hashes, settle in chunks:
            temporary = self._temporary_file(id_)
            descriptor = -1
            self._files.forget(id_)  # its earlier file may have been removed while it was open
            try:
                descriptor = self._create_on_mounted_disk(id_, temporary)
                write_chunk(descriptor, encrypted, hashes, direct=self.is_local)
            except Misconfigured as error:
                settle(error.bare())
            except OSError as error:
                if descriptor >= 0:
                    with contextlib.suppress(OSError):  # emptied at the next opening
                        os.close(descriptor)
                        os.unlink(temporary)
                settle(disk_error(error, f"a chunk cannot be written to {self.directory}"))
            else:
                final = chunk_path(self.directory, id_, len(encrypted))
                written.append(WrittenFile(temporary, final, len(encrypted), descriptor, settle))
        self._committer.submit(*written)

    def reading(self, id_: bytes, size_bytes: int) -> OpenFile:
        """Raises: OSError."""
        return self._files.reading(id_, size_bytes, chunk_path(self.directory, id_, size_bytes))

    def open_at_once(self, id_: bytes, size_bytes: int) -> OpenFile | None:
        """FUSE and network file systems ask their server at every open."""
        path = chunk_path(self.directory, id_, size_bytes)
        return self._files.open_at_once(id_, size_bytes, path) if self.is_local else None

    def take_out(self, id_: bytes, size_bytes: int) -> Callable[[], None]:
        """Rename a chunk file to a temporary name, since unlinking a large file is slow. Raises: Misconfigured."""
        going = Path(self._temporary_file(id_))
        try:
            with contextlib.suppress(FileNotFoundError), unless_read_only():
                Path(chunk_path(self.directory, id_, size_bytes)).rename(going)
        except OSError as error:
            raise disk_error(error, "a chunk cannot be deleted") from error
        self._files.forget(id_)
        self._quarantine.forget(id_)
        return partial(going.unlink, missing_ok=True)

    def set_aside(self, id_: bytes, size_bytes: int, reason: str) -> None:
        """Raises: Misconfigured, OSError."""
        self.ensure_ours()
        self._marker_file.stat()  # a disk that is not mounted has lost nothing
        self._quarantine.add(id_, size_bytes, reason, is_pool=bool(self._branches))

    def salvage(self, id_: bytes, segment: int) -> IntactSegment | None:
        return self._quarantine.salvage(id_, segment)

    def set_aside_ids(self) -> set[bytes]:
        """Raises: OSError."""
        return self._quarantine.ids()

    def unreadable_count(self) -> int:
        return self._quarantine.unreadable_count()

    def set_aside_count(self) -> int:
        return self._quarantine.file_count()


def whole_disk_error(error: OSError, what: str) -> CollectiveError:
    """As `disk_error`, with the steps that bring a file system back after an error."""
    found = disk_error(error, what)
    steps = {errno.EIO: "then unmount it and mount it again", errno.EROFS: "stop the node to unmount it"}
    step = steps.get(error.errno or 0)
    return Misconfigured(found.message, f"{found.hint}; {step}").local() if step else found


def _leave_probe(place: Path, name: bytes) -> bool:
    """The last probe is renamed, which a full disk allows."""
    probe = place / f"{PROBE}{name.hex()}"
    try:
        if last := next(glob(place, f"{PROBE}*"), None):
            last.rename(probe)
        else:
            probe.touch(0o600)
    except OSError as error:
        return error.errno == errno.EROFS  # then nothing is deleted there either
    return True


def _make_on_all_branches(folder: Path) -> None:
    """Make a folder. A path-preserving pool would confine it to one of the disks that have its parent."""
    if not is_dir(folder):
        _make_on_all_branches(folder.parent)
        for branch in branches_of(folder.parent):
            if branch.needs_folders:
                with contextlib.suppress(OSError):  # `space_hint` names it
                    (branch.folder / folder.name).mkdir()
        folder.mkdir(exist_ok=True)


def _make_subfolders(place: Path) -> None:
    missing = [place / name for name in _SUBFOLDERS if not _may_be_folder(place / name)]
    for folder in missing:
        folder.mkdir(mode=0o700, exist_ok=True)
    for parent in {folder.parent for folder in missing}:
        sync_folder(parent)


def _may_be_folder(path: Path) -> bool:
    """True also for a damaged inode, which cannot be replaced. Raises: OSError."""
    try:
        return is_dir(path)
    except OSError as error:
        if error.errno not in DAMAGE_ERRNOS:
            raise
        return True


def is_served(directory: Path) -> bool:
    """Whether a running node has this folder open as its disk."""
    with contextlib.suppress(OSError):
        return is_locked(directory / MARKER)
    return False


def _take_marker(directory: Path, expected: str | None) -> tuple[int, str]:
    """Lock the marker file and read it, making it where none is expected. Raises: Misconfigured, OSError."""
    hint = "mount the disk"
    flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if expected is None else 0)
    try:
        descriptor = os.open(directory / MARKER, flags, 0o600)
    except FileNotFoundError:
        raise OtherDisk(f"{directory} is not the disk that was here before: it has no marker", hint) from None
    except OSError as error:
        if error.errno != errno.EROFS or not text_or_empty(directory / MARKER):
            raise
        descriptor = os.open(directory / MARKER, os.O_RDONLY | os.O_CLOEXEC)
    try:
        if not try_lock(descriptor):
            raise Misconfigured(
                f"{directory} is in use by another process",
                "one node per disk; one that was stopped keeps a disk for as long as that hangs",
            )
        marker = os.pread(descriptor, 256, 0).decode("ascii", "replace").strip()
        if expected is not None and marker != expected:
            raise OtherDisk(f"{directory} is not the disk that was here before: it has another marker", hint)
        if not marker:
            marker = secrets.token_hex(16)
            os.pwrite(descriptor, marker.encode() + b"\n", 0)
            os.fsync(descriptor)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor, marker
