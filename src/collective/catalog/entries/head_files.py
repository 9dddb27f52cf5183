"""The signed head of each own feed, in small files beside the database. They reveal a database that is too old.

A file named `recovered` among them says that the whole home is an old copy, and so does a folder that was copied
(`is_copy`). At the next start all feeds of this home are unverified then.

A file named `contacts` lists the members that this home was ever in contact with, one domain a line. All others cannot
have received anything from it, whatever its database lacks. A damaged list may have lost names, so none of it counts.

The file `place` notes the inode number and the time of change (ctime) of the file `here` beside it. Programs that copy
files cannot set either. Both must differ: `chown` alone changes the time, a network file system may change the number.
An image of a whole disk, or a snapshot, brings both back, and is not noticed. The owner removes `place` from a copy
that is up to date (`is_moved`).
"""

import contextlib
import errno
import os
import re
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from google.protobuf.message import DecodeError

from collective.core.address import member_domain, member_identity
from collective.core.disk_errors import disk_error
from collective.core.errors import Refused
from collective.core.file_lookup import exists, list_folder
from collective.core.whole_files import replace_file
from collective.wire import feed_pb2

RECOVERED_NAME = "recovered"
CONTACTS_NAME = "contacts"
_FEED_NAME = re.compile("[0-9a-f]{64}")
MARKED_NAME = "here"
NOTE_NAME = "place"


class FolderHeadKeeper:
    """One file per feed in each of several folders, replaced whole and synced. The first is the home's own; the
    others are used only while their disk `is_mounted`."""

    def __init__(self, folders: Sequence[Path], is_mounted: Callable[[], bool] = lambda: True) -> None:
        self._own, *self._on_disk = folders
        self._is_mounted = is_mounted

    @property
    def _folders(self) -> list[Path]:
        return [self._own, *self._on_disk] if self._on_disk and self._is_mounted() else [self._own]

    def keep(self, feed_id: bytes, position: feed_pb2.Position) -> None:
        """Returns when the head is synced. Raises: Full, Misconfigured when not one folder takes it; the entry must not
        leave then."""
        self._write_somewhere(feed_id.hex(), position.SerializeToString())

    def _write_somewhere(self, name: str, content: bytes) -> None:
        last: OSError | None = None
        kept = 0
        for folder in self._folders:
            try:
                _write(folder, name, content)
                kept += 1
            except OSError as error:
                last = error
        if not kept and last is not None:
            what = "the list of contacts" if name == CONTACTS_NAME else "the head of a feed"
            raise disk_error(last, f"{what} cannot be kept in {self._own}")

    def _read(self, name: str, what: str) -> tuple[list[bytes], OSError | None]:
        """The file in each folder that has it, and the error if the home's own has a bad sector. A storage disk that
        fails counts as one that is not mounted."""
        contents, bad_sector = [], None
        for folder in self._folders:
            try:
                contents.append((folder / name).read_bytes())
            except OSError as error:
                if folder == self._own and error.errno == errno.EIO:
                    bad_sector = error
                elif folder == self._own and not isinstance(error, FileNotFoundError):
                    raise disk_error(error, f"{what} cannot be read in {folder}") from error
        return contents, bad_sector

    def _remove(self, name: str) -> None:
        for folder in self._folders:
            is_there = exists if folder == self._own else os.path.exists
            if is_there(folder / name):  # a read-only disk refuses also to remove what is not there
                (folder / name).unlink()

    def newest(self, feed_id: bytes) -> feed_pb2.Position | None:
        """The highest head kept, by epoch and seq. Raises: Misconfigured (no copy can be read)."""
        found: list[feed_pb2.Position] = []
        contents, bad_sector = self._read(feed_id.hex(), "the head of a feed")
        for content in contents:
            with contextlib.suppress(DecodeError):  # torn: the other folders know
                found.append(feed_pb2.Position.FromString(content))
        if bad_sector and not found:
            raise disk_error(bad_sector, f"{self._own / feed_id.hex()} cannot be read") from bad_sector
        return max(found, key=lambda position: (position.epoch_number, position.seq), default=None)

    def feeds(self) -> set[bytes]:
        """The feeds whose heads are kept: all that this home ever wrote, also those its database forgot."""
        names = {path.name for folder in self._folders for path in list_folder(folder)}
        return {bytes.fromhex(name) for name in names if _FEED_NAME.fullmatch(name)}

    def recovered(self) -> bool:
        """Whether the whole home is an old copy, heads and all, and own feeds are still unverified.

        Raises: Misconfigured (that cannot be read).
        """
        try:
            return is_copy(self._own) or any(exists(folder / RECOVERED_NAME) for folder in self._folders)
        except OSError as error:
            raise disk_error(error, f"{error.filename or self._own / NOTE_NAME} cannot be read") from error

    def is_moved(self) -> bool:
        """Whether the owner has said that this folder is an up-to-date copy."""
        return os.path.exists(self._own / MARKED_NAME) and not os.path.lexists(self._own / NOTE_NAME)

    def note_recovered(self) -> None:
        """Say that the home is an old copy. Raises: Full, Misconfigured."""
        self._write_somewhere(RECOVERED_NAME, b"")

    def settle(self) -> None:
        """All own feeds are verified: forget that the home was an old copy. Copies made from now on are noticed."""
        self._remove(RECOVERED_NAME)
        mark_place(self._own)

    def contacts(self) -> set[str] | None:
        """The domains of the members that this home was ever in contact with; None when there is no intact list.

        A list with a bad sector is deleted: if it could be read again later, it would lack the contacts made meanwhile.
        Raises: Misconfigured (it can be neither read nor deleted).
        """
        contents, bad_sector = self._read(CONTACTS_NAME, "the list of contacts")
        if bad_sector:
            try:
                (self._own / CONTACTS_NAME).unlink(missing_ok=True)
            except OSError as error:
                raise disk_error(bad_sector, f"{self._own / CONTACTS_NAME} cannot be read") from error
        lists = list(filter(_is_intact_list, contents))
        return set(b" ".join(lists).decode("ascii").split()) if lists else None

    def forget_contacts(self) -> None:
        """Delete that list: it may be as old as the database."""
        self._remove(CONTACTS_NAME)

    def keep_contacts(self, domains: Iterable[str]) -> None:
        """Replace that list; synced when it returns. Raises: Full, Misconfigured when not one folder takes it."""
        self._write_somewhere(CONTACTS_NAME, "".join(f"{domain}\n" for domain in sorted(domains)).encode("ascii"))


def _is_intact_list(content: bytes) -> bool:
    """Whether each line is whole, and is a member's domain in canonical form."""
    *lines, rest = content.decode("ascii", "replace").split("\n")
    with contextlib.suppress(Refused):
        return not rest and all(member_domain(member_identity(line)) == line for line in lines)
    return False


def _write(folder: Path, name: str, content: bytes) -> None:
    folder.mkdir(mode=0o700, exist_ok=True)  # not a home that was moved away: it could not be put back then
    replace_file(folder / name, content, 0o600)


def is_copy(folder: Path) -> bool:
    """Whether the folder came back from a backup, or was copied to another disk or machine; False without a mark."""
    if (noted := _noted(folder)) is None:
        return False
    inode, changed_ns = noted
    try:
        found = (folder / MARKED_NAME).stat()
    except FileNotFoundError:
        return True
    return found.st_ino != inode and found.st_ctime_ns != changed_ns


def _noted(folder: Path) -> tuple[int, int] | None:
    """Inode number and time of change in the note; None for none, also for one that a power failure left empty."""
    try:
        inode, changed_ns = (folder / NOTE_NAME).read_text(encoding="ascii").split()
        return int(inode), int(changed_ns)
    except FileNotFoundError, NotADirectoryError, ValueError:
        return None


def mark_place(folder: Path) -> None:
    """Mark the folder at its present location, unless it has a valid mark. If the disk refuses, the folder stays
    unmarked until the next call."""
    with contextlib.suppress(OSError):
        if _noted(folder) is not None and not is_copy(folder):
            return
        (folder / NOTE_NAME).unlink(missing_ok=True)
        (folder / MARKED_NAME).unlink(missing_ok=True)
        folder.mkdir(parents=True, mode=0o700, exist_ok=True)
        (folder / MARKED_NAME).touch(0o600)
        found = (folder / MARKED_NAME).stat()
        (folder / NOTE_NAME).write_text(f"{found.st_ino} {found.st_ctime_ns}\n", encoding="ascii")
