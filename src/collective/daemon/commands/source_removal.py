"""`put --move`: deletes the source files once the library has them.

committed -> stored at the requested level -> unchanged since it was read -> deleted

After a kill at any moment each file is in at least one of the two places, and the same command resumes. A file that was
changed, or that a program has open for writing, is kept. So is one that may be the library's own, seen through a share.
Where the kernel does not tell of writers, a file must first have been unchanged for a while.
The first name of a file with hard links is deleted last: the next run needs it to link the others to.
"""

import errno
import fcntl
import os
import secrets
import signal
import stat
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import ExitStack, contextmanager, suppress
from itertools import pairwise
from pathlib import Path

from collective.core.bounded_map import BoundedMap
from collective.core.errors import Refused
from collective.core.file_lookup import exists
from collective.core.pools import paths_on_branches
from collective.core.printable import quote
from collective.daemon.commands.local_tree import (
    STORAGE,
    LocalFile,
    belongs_to_a_home,
    identity,
    library_devices,
    library_mountpoints,
    part_of_a_home,
    pool_devices,
    share_devices,
    with_views,
)
from collective.daemon.commands.many_files import LeftOut

PROBE_SECONDS = 10.0  # a change at another home's mount shows here within two seconds
QUIET_SECONDS = 30.0  # without a change, for a file whose writers are not known
LINKED_FILES_AT_MOST = 200_000  # of which names were removed; past that, the further names wait for the next run
SAME_MOMENT_NS = 1_000_000_000  # some file systems keep whole seconds


class RemovedLinks:
    """When one command removed names of files that have further names. That changes their ctime, as an edit does."""

    def __init__(self) -> None:
        self._times: dict[tuple[int, ...], list[tuple[int, int]]] = BoundedMap(LINKED_FILES_AT_MOST)

    def note(self, listed: os.stat_result, folder: Path) -> None:
        """A name in this folder was just removed. On a share the folder's ctime tells the server's time."""
        here_ns = there_ns = time.time_ns()
        with suppress(OSError):
            there_ns = folder.stat().st_ctime_ns
        self._times.setdefault(self._key(listed), []).append((here_ns, there_ns))

    def explain(self, listed: os.stat_result, status: os.stat_result) -> bool:
        """Whether these removals account for a file's link count and ctime."""
        times = self._times.get(self._key(listed), [])
        return 0 < listed.st_nlink - status.st_nlink <= len(times) and any(
            abs(status.st_ctime_ns - time_ns) <= SAME_MOMENT_NS for both in reversed(times) for time_ns in both
        )

    @staticmethod
    def _key(listed: os.stat_result) -> tuple[int, ...]:
        """What the names of one file have in common; in a pool not the inode number."""
        return listed.st_dev, listed.st_size, listed.st_mtime_ns, listed.st_ctime_ns


class SourceRemoval:
    """Removes what was stored. `removed` and `kept` count files and links; why some stay is listed in `left_out`.
    `still_linked` counts removed files that have another name elsewhere. `named` gets the removed files that the
    user has named."""

    def __init__(self, left_out: LeftOut, links: RemovedLinks | None = None, named: set[Path] | None = None) -> None:
        self._left_out = left_out
        self._named = set() if named is None else named
        self._libraries = with_views(library_devices())
        self._views = share_devices() | pool_devices()
        self._listed_at = time.time()
        self._folders: set[Path] = set()  # that the library has
        self._spared: set[Path] = set()
        self._unstored_links: Counter[bytes] = Counter()  # by the path of the file's first name
        self._further_names: Counter[bytes] = Counter()  # likewise, as they were listed
        self._first_names: dict[bytes, LocalFile] = {}  # stored; deleted after their last hard link
        self._links = links or RemovedLinks()
        self._removing, self._is_stopped = threading.Lock(), False
        self.removed = 0
        self.kept = 0
        self.still_linked = 0

    def expect(self, files: Iterable[LocalFile]) -> None:
        """Count the hard links among files that are about to be stored."""
        links = Counter(file.same_file for file in files if file.same_file)
        self._unstored_links.update(links)
        self._further_names.update(links)

    def stop(self) -> None:
        """Let a running `remove` remove nothing more, so that the counts are final."""
        self._is_stopped = True
        with self._removing:
            pass

    def spare_on_shares(self, files: Sequence[LocalFile], is_in_library: Callable[[bytes], bool]) -> None:
        """Mark the files that must not be removed, because a share may be showing the library's own. Call it before
        anything is stored.

        No protocol tells whether a share shows the library, so this probes the folder of each file whose destination
        exists. In a pool it spares such files without a probe, which might land on another branch.
        """
        shares, filled = share_devices(), {file.source.parent for file in files}
        on_shares, unverified = with_views(shares, or_around=library_mountpoints()), []
        for file in files:
            with suppress(Refused):  # no mount of this home shows what it may not read
                if file.status.st_dev in on_shares and file.source not in filled and is_in_library(file.path):
                    unverified.append(file)
        folders = {
            file.source.parent: os.path.dirname(file.path) for file in unverified if file.status.st_dev in shares
        }
        apart = _apart_from_library(folders, is_in_library)
        self._spared = {file.source for file in unverified if file.source.parent not in apart}

    def seconds_until_quiet(self, files: Iterable[LocalFile]) -> float:
        """How long to wait before `remove`, so that a writer whom the kernel does not report changes its file first."""
        seconds, now = 0.0, time.time()
        for file in files:
            left = min(file.status.st_mtime, file.status.st_ctime, self._listed_at) + QUIET_SECONDS - now
            if left > seconds and file.source not in self._spared and file.status.st_dev not in self._libraries:
                with suppress(OSError), self._read_leases(file) as has_writer:
                    if has_writer is None:
                        seconds = min(left, QUIET_SECONDS)
        return seconds

    def remove(self, files: Iterable[LocalFile]) -> None:
        """Files and links that the library has. Folders stay until `remove_folders`."""
        for file in files:
            if file.is_folder:
                if file.status.st_dev not in self._libraries and file.source not in self._spared:
                    self._folders.add(file.source)
            elif self._unstored_links[file.path]:
                self._first_names[file.path] = file
            else:
                with self._removing:
                    if self._is_stopped:
                        return
                    self._remove_and_count(file)
                    if file.same_file in self._first_names:
                        self._unstored_links[file.same_file] -= 1
                        if not self._unstored_links[file.same_file]:
                            self._remove_and_count(self._first_names.pop(file.same_file))

    def keep(self, files: Sequence[LocalFile], reason: str) -> None:
        """Count files as kept, for this reason."""
        for file in files:
            if not file.is_folder:
                self._left_out.add(f"left where it was, because {reason}", file.source)
                self.kept += 1

    def remove_folders(self, given: Iterable[LocalFile] = ()) -> None:
        """Remove the stored folders that are empty here, the innermost first. `given`: further folders that the library
        has. Call it once, after all files."""
        self.keep(list(self._first_names.values()), "a hard link to it was not moved")
        self.remove(given)
        for folder in sorted(self._folders, key=lambda one: len(one.parts), reverse=True):
            with suppress(OSError):  # something is left in it, or came meanwhile
                folder.rmdir()

    def leftover(self) -> Path | None:
        """Something that is still in the folders after `remove_folders`."""
        for folder in self._folders:
            with suppress(OSError):
                for inside in folder.iterdir():
                    if inside not in self._folders:
                        return inside
        return None

    def _remove_and_count(self, file: LocalFile) -> None:
        try:
            reason = self._remove(file)
        except FileNotFoundError:
            self._left_out.add("stored, and then removed or renamed here by another program", file.source)
            self.kept += 1  # it may be here under another name
            return
        except OSError as error:
            reason = f"it cannot be removed ({error.strerror})"
        if reason:
            self._left_out.add(f"stored, and left where it was, because {reason}", file.source)
            self.kept += 1
        else:
            self.removed += 1
            if file.follows_link:
                self._named.add(file.source)

    def _remove(self, file: LocalFile) -> str:
        """Delete the file, or return why it is kept."""
        if file.status.st_dev in self._libraries:
            return "it lies in the library itself"
        if file.source in self._spared:
            return "this network or FUSE mount may show the library itself (only if it does not, remove it yourself)"
        with self._read_leases(file) as has_writer:
            if has_writer:
                return "a program has it open for writing"
            status, listed = os.lstat(file.source), file.status
            # tag editors and encrypted containers change only the ctime
            is_touched = status.st_ctime_ns != listed.st_ctime_ns and not self._links.explain(listed, status)
            if is_touched or identity(status) != identity(listed):
                return "it was changed meanwhile; put it again"
            os.unlink(file.source)
            if status.st_nlink > 1:
                self._links.note(listed, file.source.parent)
            if not file.same_file and listed.st_dev not in self._views:  # a view may hide which names belong together
                self.still_linked += listed.st_nlink > 1 + self._further_names[file.path]
        return ""

    @contextmanager
    def _read_leases(self, file: LocalFile) -> Iterator[bool | None]:
        """As `_read_lease`, also on the disks of a pool: programs write there directly too."""
        if not stat.S_ISREG(file.status.st_mode):
            yield False
            return
        with ExitStack() as stack:
            has_writer = stack.enter_context(_read_lease(file.source, self._views))
            if file.status.st_dev in self._views and not has_writer:
                with suppress(OSError):
                    places = paths_on_branches(file.source)
                    found = {stack.enter_context(_read_lease(place, self._views)) for place in places}
                    has_writer = any(found) or (False if found == {False} else None)
            yield has_writer


def _apart_from_library(folders: Mapping[Path, bytes], is_in_library: Callable[[bytes], bool]) -> set[Path]:
    """The local folders that are no view of the library: a probe folder created in each does not appear at the given
    library path. Blocks for up to PROBE_SECONDS."""
    name, probed = f".collective-probe-{secrets.token_hex(4)}", {}
    try:
        for folder, path in folders.items():
            with suppress(OSError):
                (folder / name).mkdir()
                probed[folder] = path + b"/" + name.encode()
        apart, deadline = set(probed), time.monotonic() + PROBE_SECONDS
        while apart and time.monotonic() < deadline:
            time.sleep(PROBE_SECONDS / 20)
            apart = {folder for folder in apart if not is_in_library(probed[folder])}
        return apart
    finally:
        for folder in probed:
            with suppress(OSError):
                (folder / name).rmdir()


@contextmanager
def _read_lease(path: Path, views: Set[int]) -> Iterator[bool | None]:
    """Hold a read lease, which keeps writers from opening the file. Yields whether a program has it open for writing;
    None if that is not known: it belongs to another user, or may be written by another way than `views` shows.

    Source: fcntl(2), F_SETLEASE. A lease break is signalled by SIGURG, which is ignored by default.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        try:
            fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
            fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
            has_writer = None if os.fstat(descriptor).st_dev in views else False
        except OSError as error:
            has_writer = True if error.errno in (errno.EAGAIN, errno.EBUSY) else None
        yield has_writer
    finally:
        os.close(descriptor)


def check_may_move(source: Path, home: Path) -> None:
    """Raises: Refused for this home's folder, for another home's, for the library itself, and for a symbolic link: mv
    would move the link and leave its target, whereas `put` stores the target."""
    whole, own = Path(os.path.realpath(source)), home.resolve()
    if os.path.islink(source):
        raise Refused(f"{source} is a link, and is not moved", f"to move what it leads to, name {quote(str(whole))}")
    if whole == own or whole in own.parents or own in whole.parents:
        raise Refused(f"{source} and this home's own folder lie in each other", "move its parts, without the home")
    for inner, place in pairwise((whole, whole, *whole.parents)):
        # the user's own folders may lie beside a node's
        if (part := part_of_a_home(place)) and (part != STORAGE or place == whole or belongs_to_a_home(inner)):
            raise Refused(f"{source} cannot be moved: {place} is {part}", "that home would lose it")
    if exists(source) and source.stat().st_dev in with_views(library_devices()):
        hint = "rename it there: collective mv. Of a mergerfs pool, name the folder on the disk itself"
        raise Refused(f"{source} lies in the library already, or in a mount that shows it", hint)
