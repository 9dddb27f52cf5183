"""The folders of this machine in which a home's storage nodes keep their chunks, for programs that read them."""

import contextlib
import os
import re
import shlex
from functools import partial
from pathlib import Path

from collective.chunks import DiskReader, is_served
from collective.chunks.disk import BOOT_ID, MARKER
from collective.core.address import parse_address
from collective.core.disk_errors import disk_error
from collective.core.disk_threads import DiskThreads, unless_hung
from collective.core.errors import Misconfigured
from collective.core.file_lookup import exists, glob
from collective.core.pools import paths_on_branches
from collective.core.printable import quote
from collective.core.whole_files import replace_file, text_or_empty
from collective.daemon.home_folder import HomeFolder
from collective.wire import control_pb2

SUFFIX = ".folder"
LIMITED = ".limited"  # beside that note, while the node limits its reads
OWNER = "collective-home"  # on a disk: whose it is, as the hash of the member CA's key


def _owner(folder: Path) -> str:
    """Empty for a disk that names none. Raises: Misconfigured."""
    note = folder / OWNER
    try:
        return note.read_text("ascii", "replace").strip("\0").strip() if exists(note) else ""
    except OSError as error:
        raise disk_error(error, f"{note} cannot be read") from error


def note_owner(folder: Path, ca_key_hash: bytes) -> None:
    """Record on a disk which home owns it, unless it names one already. A full disk works without."""
    with contextlib.suppress(OSError, Misconfigured):
        if not _owner(folder):
            replace_file(folder / OWNER, f"{ca_key_hash.hex()}\n".encode())


def has_other_owner(folder: Path, ca_key_hash: bytes) -> bool:
    """Whether the disk names another home as its owner. Blocks."""
    with contextlib.suppress(Misconfigured):
        return _owner(folder) not in ("", ca_key_hash.hex())
    return False


def refuse_other_owner(folder: Path, ca_key_hash: bytes) -> None:
    """Raises: Misconfigured if the disk belongs to another home: this one would delete its chunks as unknown."""
    owners = {folder: _owner(folder)}
    for branch in paths_on_branches(folder):  # a pool shows only its first branch's note
        with contextlib.suppress(Misconfigured):  # one failing disk does not stop the node
            owners[branch] = _owner(branch)
    for place, owner in owners.items():
        if owner not in ("", ca_key_hash.hex()):
            raise Misconfigured(
                f"{place} has the chunks of another home, which this one would delete after a week",
                "give each home a folder of its own with --storage-path; if this home takes the place of the other, "
                f"or that one is gone for good: rm {quote(str(place / OWNER))}",
            )


def refuse_damaged_marker(note: Path, folder: Path) -> None:
    """For markers that differ. Blocks. Raises: Misconfigured if one is damaged, which is no sign of another disk."""
    for paths in ([folder / MARKER, note], [note]):
        if os.path.exists(paths[0]) and not re.fullmatch("[0-9a-f]{32}", text_or_empty(paths[0]).strip()):
            hint = f"check that this node's disk is mounted at {folder}, then: rm {shlex.join(map(str, paths))}"
            raise Misconfigured(f"{paths[0]} is damaged", hint)


def misplaced_disk_hint(folder: Path, marker: str, ca_key_hash: bytes) -> str:
    """The remedy for a folder without the expected marker, "" if nothing shows the cause. Blocks.

    A trailing slash too few or too many makes rsync copy to one level below or above the folder.
    """
    with contextlib.suppress(OSError):
        for place in (folder.parent, *glob(folder, "*")):
            if marker and text_or_empty(place / MARKER).strip() == marker:
                return f"its data lies one folder off: start with --storage-path {quote(str(place))}"
    if text_or_empty(folder / MARKER) and text_or_empty(folder / OWNER).strip() == ca_key_hash.hex():
        return "this is another disk of this home, swapped or replaced: mount the right one, by its UUID in /etc/fstab"
    return ""


def note_disk(home: HomeFolder, node: str, folder: Path) -> None:
    """Note the folder of a node's chunks. The node works also where the note cannot be written, as on a full disk."""
    if noted_disk(home, node) != str(folder.absolute()):
        with contextlib.suppress(OSError):
            replace_file(home.path / f"{node}{SUFFIX}", bytes(folder.absolute()) + b"\n")


def note_limits(home: HomeFolder, node: str, *, limits_reads: bool) -> None:
    """Record whether the node limits its reads. If so, local programs read through it, not from its disk."""
    note = home.path / f"{node}{LIMITED}"
    with contextlib.suppress(OSError):
        if limits_reads:
            note.touch(exist_ok=False)
        else:
            note.unlink()


def folder_id(folder: Path) -> bytes:
    """Identifies a folder among all processes of this machine, also in containers; empty if it is missing. Blocks."""
    try:
        status = folder.stat()
        return b"%s %d %d" % (BOOT_ID.read_bytes().strip(), status.st_dev, status.st_ino)
    except OSError:
        return b""


class LocalNodes:
    """For a coordinator: notes the disks of nodes that run on its machine with a home folder of their own."""

    def __init__(self, home: HomeFolder) -> None:
        self._home = home
        self._thread = DiskThreads(1)
        self._thread.submit(lambda: None)  # starts it, so that nodes can register at the thread limit

    def registered(self, request: control_pb2.RegisterNodeRequest) -> None:
        """Returns at once: the disk may hang."""
        self._thread.submit(partial(self._note, request))

    def _note(self, request: control_pb2.RegisterNodeRequest) -> None:
        node, folder = parse_address(request.federated_address).local_part, Path(request.storage_path)
        is_this_machine = request.folder_id.startswith(BOOT_ID.read_bytes().strip())
        if is_this_machine and request.folder_id == unless_hung(folder, partial(folder_id, folder)):
            note_limits(self._home, node, limits_reads=request.limits_reads)
            note_disk(self._home, node, folder)
        elif not exists(self._home.path / f"{node}.disk"):  # else the node keeps its note itself
            (self._home.path / f"{node}{SUFFIX}").unlink(missing_ok=True)

    def close(self) -> None:
        self._thread.close()


def noted_disk(home: HomeFolder, node: str) -> str:
    """The folder noted last for this node, "" for none."""
    return text_or_empty(home.path / f"{node}{SUFFIX}").removesuffix("\n")


def is_mounted(home: HomeFolder, node: str, folder: Path) -> bool:
    """Whether the disk in this folder is the one that the node has accepted, and answers."""
    try:
        marker = unless_hung(folder, (folder / MARKER).read_bytes)
        return marker.strip() == (home.path / f"{node}.disk").read_bytes().strip()
    except OSError:
        return False


def has_unused_disk(home: HomeFolder, node: str) -> bool:
    """Whether the node's disk is mounted, not being served, and without chunks. Blocks."""
    folder = Path(noted_disk(home, node))
    if not is_mounted(home, node, folder) or is_served(folder):
        return False
    try:
        return not any(map(os.listdir, (folder / "chunks").iterdir()))
    except OSError:
        return False


def own_disks(home: HomeFolder) -> list[Path]:
    """The folders noted last."""
    try:
        nodes = [name.removesuffix(SUFFIX) for name in os.listdir(home.path) if name.endswith(SUFFIX)]
    except OSError:
        return []
    return [Path(folder) for node in nodes if (folder := noted_disk(home, node))]


def disk_reader(home: HomeFolder) -> DiskReader:
    """Reads the chunks of a home's nodes on this machine, whether they run or not."""

    def folder_of(node: str) -> Path | None:
        folder = noted_disk(home, node)
        return Path(folder) if folder and not os.path.exists(f"{home.path}/{node}{LIMITED}") else None

    return DiskReader(lambda: own_disks(home), folder_of)
