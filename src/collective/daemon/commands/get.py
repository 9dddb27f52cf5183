"""`get`: copies files and folders of the library onto this machine, as `cp -a` does.

names from the database -> folders, links -> contents, several small ones at once -> the folders' own times
-> the names are synced
"""

import asyncio
import errno
import os
import stat
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from collective.catalog import Inline, Node, VersionReference, is_returning
from collective.catalog.database.packed_map import PackedMap
from collective.catalog.models import folder_entries
from collective.catalog.permissions import path_covers
from collective.catalog.queries.past_tree import PastTree
from collective.catalog.retention.pins import nested_datastores
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Conflict, Full, Misconfigured, NotFound, Refused, Unreachable
from collective.core.file_lookup import exists, is_dir
from collective.core.layout import SEGMENT_BYTES
from collective.core.printable import quote
from collective.core.spool import Spool
from collective.core.whole_files import sync_folder
from collective.daemon.commands.fetch_file import (
    SET_ID_BITS,
    STDOUT,
    UNSUPPORTED,
    FileTree,
    check_apart,
    fetch_file,
    if_supported,
    looks_partial,
    replacing,
    set_xattrs,
    writing_to,
)
from collective.daemon.commands.local_tree import (
    belongs_to_a_home,
    is_bare_mountpoint,
    is_on_path_to_home,
    overlaps_home,
    own_xattrs,
    part_of_a_home,
)
from collective.daemon.commands.many_files import (
    RENAMED_ASIDE,
    Advance,
    Failures,
    LeftOut,
    Progress,
    conflict_path,
    portions,
)
from collective.daemon.home import Home
from collective.daemon.library_client import ReadSide, open_read_side
from collective.transfer.content.fetch_window import fetch_each
from collective.transfer.version_stream import write_all, write_version

LEAST_FILES = 8  # at once: small files wait for syncs, also those whose content is in the database
CATCH_UP_SECONDS = 5.0  # for a holder that lacks a new grant: entries reach a connected home within a second


@dataclass
class GetResult:
    """What a get did; `served_by` counts plain bytes by member, `failures` are files that could not be had."""

    files: int = 0
    links: int = 0
    bytes: int = 0
    resumed_bytes: int = 0
    seconds: float = 0.0
    served_by: dict[str, int] = field(default_factory=dict)
    left_out: LeftOut = field(default_factory=LeftOut)
    failures: Failures = field(default_factory=Failures)
    is_partial: bool = False  # a folder that was still coming back to this home
    notes: list[str] = field(default_factory=list)


async def get_path(
    home: Home,
    path: bytes,
    owner: str,
    destination: Path | None,
    advance: Advance,
    clock: Clock,
    at_ns: int | None = None,
    *,
    into: bool = False,
    exact: bool = False,
    on_long_wait: Callable[[str], None] = lambda domain: None,
) -> GetResult:
    """Fetch a file, or a folder with everything below; `destination` None writes one file to stdout.

    `at_ns`: as it was at that time, in nanoseconds since 1970. `into`: a file goes into `destination`, which must be a
    folder. `exact`: what has the wrong type is renamed, and folders lose extended attributes that the library lacks.
    `on_long_wait`: see `Fetcher`.

    A file that fails does not keep the others of its folder from being fetched. Raises: NotFound, Refused, and for a
    single file as `fetch_file`.
    """
    result = GetResult()
    began = clock.monotonic()
    async with open_read_side(home, clock) as side:
        side.fetcher.catch_up_seconds = CATCH_UP_SECONDS
        side.fetcher.is_patient, side.fetcher.on_long_wait = True, on_long_wait
        is_returning_home = is_returning(home.database)
        tree: FileTree = side.reader.tree if at_ns is None else PastTree(side.reader, at_ns, clock.wall())
        node = tree.resolve(path, owner or None)
        result.is_partial = is_returning_home and node.is_directory
        if destination is None:
            if not stat.S_ISREG(node.mode):
                raise Refused("only a file can be written to stdout")
            if isinstance(content := tree.content(node), Inline):
                await asyncio.to_thread(write_all, STDOUT, content.data)
            else:
                source = await side.fetcher.open(content)
                await write_version(source, STDOUT, 0, Progress(node.size_bytes, advance).of_file())
        else:
            if not node.is_directory and (into or is_dir(destination)):
                destination = destination / os.fsdecode(path.rsplit(b"/", 1)[-1])
            elif not node.is_directory and _is_stream(destination):
                raise Refused(
                    f"{destination} is neither a file nor a folder", "name - to write to stdout, and redirect it"
                )
            await _Copy(side, tree, result, home, exact=exact).run(node, destination, advance)
        result.notes = tree.notes if isinstance(tree, PastTree) else []
        result.served_by = side.fetcher.bytes_by_member()
    result.seconds = clock.monotonic() - began
    return result


class _Copy:
    """The state of one `get` of a folder or a file."""

    def __init__(self, side: ReadSide, tree: FileTree, result: GetResult, home: Home, *, exact: bool) -> None:
        self._exact = exact
        self._home = home
        self._side = side
        self._tree = tree
        self._result = result
        self._folders: Spool[tuple[Node, Path]] = Spool(home.path)
        self._files: Spool[tuple[Node, Path]] = Spool(home.path)
        self._total_bytes = 0
        self._first_names: PackedMap[int, bytes] = PackedMap()  # by ino
        self._other_names: Spool[tuple[Node, Path]] = Spool(home.path)
        self._errors: dict[int, int] = {}  # by ino in `_first_names`: its place among the failures
        self._taken: set[Path] = set()  # targets that are named like partial files
        self._homes: set[Path] = set()  # targets that were a home or a node's storage before

    async def run(self, node: Node, destination: Path, advance: Advance) -> None:
        _check_outside_bare_mountpoint(self._home, destination)
        if not node.is_directory:
            if self._cuts_off_a_home(node, destination):
                raise _in_use_error(destination)
            self._add(node, destination)
        else:
            await asyncio.to_thread(self._walk, node, destination)
            self._note_datastores_elsewhere(node)
        progress = Progress(self._total_bytes, advance)
        fetcher = self._side.fetcher
        await fetch_each(
            self._sized_files(),
            lambda file: self._fetch(*file, progress),
            fetcher.served.total,
            fetcher.clock,
            least_files=LEAST_FILES,
        )
        for child, target in self._other_names:
            await self._link(child, target, progress)
        for folder, target in reversed(self._folders):  # last: what is made in a folder changes its time
            self._finish_folder(folder, target, is_top=target == destination)
        await asyncio.to_thread(self._sync_names, destination)
        if not node.is_directory and self._result.failures.errors:
            raise self._result.failures.error_at(0)

    def _walk(self, top: Node, destination: Path) -> None:
        """Create the folders, symbolic links and special files, and queue the regular files."""
        _make_folder(top, destination, top=True)
        waiting = [(top, destination)]
        while waiting:
            folder, target = waiting.pop()
            self._folders.extend([(folder, target)])
            if part_of_a_home(target):
                self._homes.add(target)
            folded: dict[str, bytes] = {}
            for name, child in folder_entries(self._tree.list, folder.ino):
                inside = target / os.fsdecode(name)
                if looks_partial(inside):
                    self._taken.add(inside)
                try:
                    if (first := folded.setdefault(inside.name.casefold(), name)) != name:
                        check_apart(target / os.fsdecode(first), inside, self._taken)
                    if child.is_directory and not child.readable:
                        self._result.left_out.add("left out, because this home may not read it", inside)
                        continue
                    if (child.is_directory or not inside.is_symlink()) and is_bare_mountpoint(self._home, inside):
                        self._result.left_out.add("left out, because it is the library's mount point here", inside)
                        continue
                    if (target in self._homes and _is_in_use(inside)) or self._cuts_off_a_home(child, inside):
                        raise _in_use_error(inside)
                    if child.symlink_target is None and os.path.islink(inside) and os.path.isdir(inside):
                        link = f"{inside} -> {inside.readlink()}"
                        self._result.left_out.add("a link to a folder is replaced; what it led to is untouched", link)
                    if self._exact:
                        self._rename_other_type(child, inside)
                    if not child.is_directory:
                        self._add(child, inside)
                    else:
                        _make_folder(child, inside)
                        waiting.append((child, inside))
                except (Conflict, Full, Misconfigured) as error:
                    self._result.failures.add(inside, error)

    def _cuts_off_a_home(self, node: Node, target: Path) -> bool:
        """Whether `target` is a symbolic link that leads to a home's data, and `node` is not the same link."""
        if not os.path.islink(target) or os.readlink(bytes(target)) == node.symlink_target:
            return False
        return bool(part_of_a_home(target)) or is_on_path_to_home(self._home, target)

    def _rename_other_type(self, node: Node, target: Path) -> None:
        """Rename `target` if only one of it and `node` is a folder. A symbolic link is replaced anyway. Raises:
        Misconfigured, Full."""
        with writing_to(target):
            if not target.is_symlink() and exists(target) and is_dir(target) != node.is_directory:
                if overlaps_home(self._home, target):
                    raise Misconfigured(f"{target} is not renamed: this home has its data there", "fetch it elsewhere")
                aside = conflict_path(bytes(target), self._side.reader.own_domain, self._side.fetcher.clock.wall())
                self._result.left_out.add(RENAMED_ASIDE, target.rename(os.fsdecode(aside)))

    def _note_datastores_elsewhere(self, top: Node) -> None:
        """Where two members have the same path, the nested DataStores of one may show in the other's folder."""
        reader = self._side.reader
        for store in nested_datastores(reader, top):
            assert top.store_id is not None
            shown = reader.tree.shown_path(store)
            if not path_covers(reader.tree.path_of(reader.store(top.store_id), top.number), shown):
                self._result.left_out.add("left out, because it shows in another member's folder", os.fsdecode(shown))

    def _add(self, node: Node, target: Path) -> None:
        """Queue a regular file or a hard link to one; create a symbolic link or special file at once. Raises:
        Misconfigured, Full, Conflict."""
        if stat.S_ISREG(node.mode):
            if node.link_count > 1 and self._first_names.setdefault(node.ino, bytes(target)) != bytes(target):
                self._other_names.extend([(node, target)])
            else:
                self._files.extend([(node, target)])
                self._total_bytes += node.size_bytes
        elif stat.S_ISCHR(node.mode) or stat.S_ISBLK(node.mode):
            self._result.left_out.add("device files are left out", target)  # made by root, they would open its disks
        elif b"\0" in (node.symlink_target or b""):
            self._result.left_out.add("links whose target contains NUL are left out", target)
        else:
            _make_special(node, target, self._taken)
            self._result.links += stat.S_ISLNK(node.mode)

    def _sized_files(self) -> Iterator[tuple[tuple[Node, Path], int]]:
        """For `fetch_each`; the tickets of a portion are asked for when its turn comes, unless a copy may stay."""
        for portion in portions(self._files, lambda file: file[0].size_bytes):
            self._ask_together(node for node, target in portion if not os.path.lexists(target))
            yield from ((file, file[0].size_bytes) for file in portion)

    def _ask_together(self, files: Iterable[Node]) -> None:
        """Ask for many small files with one question to each home that has them."""
        by_store: dict[bytes, list[VersionReference]] = defaultdict(list)
        for node in files:
            if node.size_bytes <= SEGMENT_BYTES:
                with suppress(CollectiveError):  # `_fetch` says what is wrong with it
                    content = self._tree.content(node)
                    if isinstance(content, VersionReference):
                        by_store[content.store_id].append(content)
        for references in by_store.values():
            if len(references) > 1:
                self._side.prefetch(references)

    async def _fetch(self, node: Node, target: Path, progress: Progress) -> None:
        try:
            if not isinstance(self._tree, PastTree):
                node = self._tree.get(node.ino)  # it may have been listed hours ago
            xattrs = self._attributes(node, target)
            resumed = await fetch_file(
                self._side.fetcher,
                self._tree,
                node,
                target,
                xattrs,
                progress.of_file(),
                lambda: self._note_refused(target),
                keeps_copy=bool(self._folders),  # only the `get` of a folder leaves complete files when interrupted
                taken=self._taken,
            )
        except CollectiveError as error:
            if isinstance(error, Unreachable) and not error.hint:
                error.hint = "when that home can give it again, type the same command again: it keeps what has arrived"
            place = self._result.failures.add(target, error)
            if node.ino in self._first_names:
                self._errors[node.ino] = place
            return
        if node.mode & SET_ID_BITS:
            self._result.left_out.add("copied without its set-user-ID and set-group-ID bits", target)
        self._result.resumed_bytes += resumed
        self._result.files += 1
        self._result.bytes += node.size_bytes

    def _note_refused(self, target: Path) -> None:
        reason = "copied without its permissions, time or extended attributes, which that disk refuses to set"
        self._result.left_out.add(reason, target)

    def _attributes(self, node: Node, target: Path) -> Mapping[bytes, bytes]:
        """The extended attributes in `user.`. The others grant rights that are specific to one machine."""
        found = self._tree.xattrs(node.ino)
        kept = {name: value for name, value in found.items() if name.startswith(b"user.") and b"\0" not in name}
        if len(kept) < len(found):
            self._result.left_out.add("copied without access lists and attributes of the system", target)
        return kept

    async def _link(self, node: Node, target: Path, progress: Progress) -> None:
        """Create a hard link. If the file's first name could not be written, fetch the file under this one."""
        error = self._result.failures.error_at(self._errors[node.ino]) if node.ino in self._errors else None
        if isinstance(error, Misconfigured):
            del self._errors[node.ino]
            self._first_names[node.ino] = bytes(target)
            await self._fetch(node, target, progress)
            return
        if error is not None:  # another file may stand at the first name
            self._result.failures.add(target, error)
            return
        with self._result.failures.catching(target):
            if _make_hard_link(self._first_names[node.ino], target, self._taken):
                self._result.files += 1
            else:
                self._result.left_out.add("a separate copy, because that disk refuses the hard link", target)
                await self._fetch(node, target, Progress(0, lambda done, total: None))  # the total counts it once

    def _finish_folder(self, folder: Node, target: Path, *, is_top: bool) -> None:
        if folder.store_id is None:
            return  # it leads to DataStores, and has neither mode nor time of its own
        if target in self._homes:
            return  # its mode keeps other users from the keys
        with self._result.failures.catching(target), writing_to(target):
            if is_top and (
                target.stat().st_mode & stat.S_ISVTX
                or not os.access(target, os.R_OK)
                or set(os.listdir(bytes(target))) - {name for name, _ in folder_entries(self._tree.list, folder.ino)}
            ):
                return  # a shared folder such as /tmp, or one that has other files too: keep its attributes
            has_xattrs = True
            with suppress(NotFound, Refused):  # removed, or not readable any more, since it was listed
                xattrs = self._attributes(folder, target)
                for name in {one.name for one in own_xattrs(target)} - xattrs.keys() if self._exact else ():
                    os.removexattr(target, name)
                has_xattrs = set_xattrs(target, xattrs)
            has_mode = if_supported(lambda: target.chmod(stat.S_IMODE(folder.mode)))
            has_time = if_supported(lambda: os.utime(target, ns=(folder.mtime_ns, folder.mtime_ns)))
            if not (has_xattrs and has_mode and has_time):
                self._note_refused(target)

    def _sync_names(self, destination: Path) -> None:
        """The user may remove the files from the library as soon as `get` has ended."""
        for folder in *(target for _, target in self._folders), destination.parent:
            with self._result.failures.catching(folder), writing_to(folder):
                sync_folder(folder)


def _check_outside_bare_mountpoint(home: Home, destination: Path) -> None:
    """Raises: Misconfigured. Files there would prevent the next mount, and media servers would see them alone."""
    for folder in (destination, *destination.absolute().parents):
        if is_bare_mountpoint(home, folder):
            raise Misconfigured(
                f"{folder} is the library's mount point, and nothing is mounted there",
                "mount the library, or fetch into another folder; if it is no mount point any more:"
                f" chmod 755 {quote(str(folder))}",
            )


def _in_use_error(target: Path) -> Misconfigured:
    return Misconfigured(f"{target} is left as it is: a home has its data there", "fetch it elsewhere")


def _is_in_use(target: Path) -> bool:
    """Whether a home has data under this name, or its database would take a file there for its write-ahead log."""
    used = target.with_name("catalog.db") if target.name.startswith("catalog.db-") else target
    return belongs_to_a_home(target) and os.path.lexists(used)


def _is_stream(destination: Path) -> bool:
    """Whether it is a device, a pipe, or a link to this process's output as /dev/stdout is."""
    with suppress(OSError):
        status = destination.stat()
        is_output = destination.is_symlink() and os.path.samestat(status, os.fstat(STDOUT))
        return is_output or not stat.S_ISREG(status.st_mode)
    return False


def _make_folder(folder: Node, target: Path, *, top: bool = False) -> None:
    """Create a folder. A symbolic link in its place is removed, or files would go to the link's target; not at the
    `top`, which the user named. Raises: Misconfigured."""
    with writing_to(target):
        if not top and target.is_symlink():
            target.unlink()
        mode = 0o777 if folder.store_id is None else folder.mode & 0o777  # a private one is private while it is filled
        target.mkdir(mode | stat.S_IRWXU, parents=top, exist_ok=True)
        if not os.access(target, os.W_OK | os.X_OK):  # as an earlier run left it; its mode is set last
            target.chmod(target.stat().st_mode | stat.S_IRWXU)


def _make_hard_link(first: bytes, target: Path, taken: set[Path]) -> bool:
    """False if the disk has no hard links, or the folders are on two disks of a pool. Raises: Misconfigured, Full."""
    try:
        with replacing(target, taken) as partial:
            os.link(first, partial)
    except Misconfigured as error:
        if isinstance(cause := error.__cause__, OSError) and cause.errno in (*UNSUPPORTED, errno.EXDEV, errno.EMLINK):
            return False
        raise
    return True


def _make_special(node: Node, target: Path, taken: set[Path]) -> None:
    """A symbolic link, a pipe or a socket. Raises: Misconfigured, Full."""
    with replacing(target, taken) as partial:
        if (leads_to := node.symlink_target) is not None:
            if not if_supported(lambda: os.symlink(leads_to, partial)):
                raise Misconfigured(
                    f"cannot write {target}: that disk takes no symbolic links", "fetch it onto another file system"
                )
        else:
            os.mknod(partial, stat.S_IFMT(node.mode) | 0o600)
            partial.chmod(stat.S_IMODE(node.mode) & ~SET_ID_BITS)
        if_supported(lambda: os.utime(partial, ns=(node.mtime_ns, node.mtime_ns), follow_symlinks=False))
