"""Lists a local folder for `put`: files, folders and links with their attributes.

The library's own folders are left out: the home with its keys, its storage disks, its mounts.
"""

import errno
import os
import re
import stat
import struct
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import batched
from pathlib import Path

from collective.catalog.database.packed_map import PackedMap
from collective.chunks.disk import MARKER
from collective.core.errors import Conflict, Misconfigured, NotFound, Refused
from collective.core.file_lookup import exists, glob
from collective.core.layout import INLINE_LIMIT_BYTES
from collective.core.mount_table import MOUNT_TABLE, read_mount_table
from collective.core.timestamps import storable_ns
from collective.daemon.commands.many_files import Failures, LeftOut
from collective.daemon.home_folder import HomeFolder
from collective.daemon.own_disks import own_disks
from collective.mount.journal.directory import mountpoints
from collective.wire import control_pb2

LIBRARY = "collective"  # what mounts of the library are called
# Local, though without a block device of their own; a mergerfs pool is judged by its branches
LOCAL_KINDS = frozenset({"btrfs", "bcachefs", "zfs", "tmpfs", "overlay", "ecryptfs", "fuse.mergerfs"})
# how file systems and file servers say that they offer no extended attributes
NO_XATTRS = errno.ENOTSUP, errno.ENOSYS, errno.ENODATA, errno.EINVAL, errno.EACCES, errno.EPERM
HOME_NAMES = re.compile(
    r"identity|heads|mounts|snapshots|catalog\.db.*|lock|(config|peers|node)\.json|.+\.(disk|folder|bucket)"
)
NODE_NAMES = re.compile(r"chunks|heads|tmp|quarantine|pages-.+|\.?collective-(disk|home|probe-.*)")
STORAGE = "the storage of a node"
CHUNK_FILES = "chunks/??/" + "[0-9a-f]" * 64 + "-[0-9]*"
ACCESS_ACL, DEFAULT_ACL = "system.posix_acl_access", "system.posix_acl_default"
ACL_USER, ACL_GROUP_OBJ, ACL_GROUP = 2, 4, 8  # tags of the entries for a named user, the file's group, a named group


@dataclass(frozen=True)
class LocalFile:
    """One name in the source tree. `path`: its destination in the library. `same_file`: for a hard link, the
    destination of the file's first name."""

    source_text: str  # a Path takes several times as long to read from a spool
    path: bytes
    status: os.stat_result
    same_file: bytes = b""
    follows_link: bool = False  # the user named it

    @cached_property
    def source(self) -> Path:
        return Path(self.source_text)

    @property
    def has_content(self) -> bool:
        return stat.S_ISREG(self.status.st_mode) and not self.same_file

    @property
    def is_folder(self) -> bool:
        return stat.S_ISDIR(self.status.st_mode)

    @property
    def size_bytes(self) -> int:
        return self.status.st_size if self.has_content else 0

    def links_to_destination(self) -> bool:
        """Whether it is a symbolic link to its own `path` in a mount of the library, which need not be mounted now."""
        return stat.S_ISLNK(self.status.st_mode) and os.fsencode(os.path.realpath(self.source)).endswith(self.path)

    def was_replaced(self) -> bool:
        """Whether its name leads to another file than was listed, or to none."""
        with suppress(OSError):
            return not os.path.samestat(self.source.lstat(), self.status)
        return True


def identity(status: os.stat_result) -> tuple[int, ...]:
    """A key that is equal for the hard links of one unchanged file. The inode number alone is not enough: it is reused,
    and repeats among the disks of a pool or a server. The ctime is left out: removing another link changes it."""
    return status.st_dev, status.st_ino, status.st_mode, status.st_size, status.st_mtime_ns


def read_tree(
    source: Path,
    path: bytes,
    left_out: LeftOut,
    failures: Failures,
    judge: Callable[[LocalFile], str] = lambda folder: "",
) -> Iterator[LocalFile]:
    """Walk the source, each folder before its contents. If `source` itself is a symbolic link, it is followed. `judge`
    returns why a folder is to be skipped with its contents, else "".

    Raises: NotFound, Misconfigured, Refused (neither file nor folder).
    """
    try:
        status = source.stat()
    except FileNotFoundError:
        raise NotFound(f"there is no {source}") from None
    except OSError as error:
        raise Misconfigured(f"cannot read {source}: {error.strerror}") from error
    if stat.S_ISREG(status.st_mode):
        yield LocalFile(str(source), path, status, follows_link=True)
        return
    if not stat.S_ISDIR(status.st_mode):
        raise Refused(f"{source} is neither a file nor a folder")
    waiting = [LocalFile(str(source), path, status)]
    first_names: PackedMap[tuple[int, ...], bytes] = PackedMap()
    while waiting:
        folder = waiting.pop()
        yield folder
        for file in _inside(folder, left_out, failures, first_names):
            if file.is_folder and (reason := judge(file)):
                left_out.add(reason, file.source)
            elif file.is_folder:
                waiting.append(file)
            else:
                yield file


def _inside(
    folder: LocalFile, left_out: LeftOut, failures: Failures, first_names: PackedMap[tuple[int, ...], bytes]
) -> Iterator[LocalFile]:
    """One folder's names, sorted."""
    try:
        names = sorted(os.listdir(folder.source))
    except OSError as error:
        hint = "let this user read it, or name the other folders" if isinstance(error, PermissionError) else ""
        failures.add(folder.source, Misconfigured(f"cannot read {folder.source}: {error.strerror}", hint))
        return
    for name in names:
        source = os.path.join(folder.source, name).removeprefix("./")
        path = folder.path.rstrip(b"/") + b"/" + os.fsencode(name)
        try:
            status = os.lstat(source)
        except OSError as error:  # gone since it was listed, for one
            failures.add(source, Misconfigured(f"cannot read {source}: {error.strerror}"))
            continue
        if stat.S_ISCHR(status.st_mode) or stat.S_ISBLK(status.st_mode):
            left_out.add("device files are left out", source)
        elif stat.S_ISREG(status.st_mode) and status.st_nlink > 1:
            first = first_names.setdefault(identity(status), path)
            yield LocalFile(source, path, status, first if first != path else b"")
        else:
            yield LocalFile(source, path, status)


def with_links_together(files: Sequence[LocalFile]) -> Iterator[LocalFile]:
    """The order in which to store the files. Hard links of one file are adjacent: only a commit with all of them makes
    a new version of it, and in a move only removing the last one frees its space. They come last, when all folders
    exist."""
    links = defaultdict[bytes, bytearray](bytearray)  # sources and paths, each with a NUL: half the memory of a list
    for file in files:
        if file.same_file:
            links[file.same_file] += b"%b\0%b\0" % (os.fsencode(file.source_text), file.path)
    yield from (file for file in files if not file.same_file and file.path not in links)
    for first in (file for file in files if file.path in links):
        yield first
        for source, path in batched(bytes(links.pop(first.path)).split(b"\0")[:-1], 2, strict=True):
            yield LocalFile(os.fsdecode(source), path, first.status, first.path)


def _present_status(file: LocalFile) -> os.stat_result:
    """Stat a regular file again, since it may have been listed hours ago: a symbolic link in its place would be
    followed, and a pipe would block."""
    try:
        status = os.stat(file.source_text, follow_symlinks=file.follows_link)
    except OSError as error:
        raise Misconfigured(f"cannot read {file.source}: {error.strerror}") from error
    if not stat.S_ISREG(status.st_mode):
        raise Conflict(f"{file.source} was replaced meanwhile", "put it again")
    return status


def describe(
    file: LocalFile,
    on_acl: Callable[[Path], None],
    on_unlisted: Callable[[Path, OSError], None] | None = None,
    *,
    exact: bool = False,
) -> control_pb2.PutFile:
    """A file's metadata for the commit, without a regular file's content. POSIX ACLs are not stored: `on_acl` is called
    if the file has one. `exact`: have stored extended attributes removed that the file lacks. `on_unlisted` is called
    instead of raising when the attributes cannot be listed.

    Raises: Misconfigured (the file is gone, or may not be read), Conflict (it is no regular file any more).
    """
    status = _present_status(file) if file.has_content else file.status
    put = control_pb2.PutFile(
        path=file.path,
        mode=status.st_mode,
        mtime_nanoseconds=storable_ns(status.st_mtime_ns),
        make_parents=True,
        same_file=file.same_file,
        uid=status.st_uid,
        gid=status.st_gid,
    )
    if file.same_file:
        return put
    try:
        if stat.S_ISLNK(status.st_mode):
            put.symlink_target = os.readlink(os.fsencode(file.source))
        elif (names := _xattr_names(file.source, on_unlisted)) is not None:
            put.removes_xattrs = exact
            put.xattrs.extend(own_xattrs(file.source) if names else ())
            if ACCESS_ACL in names:
                put.mode = _mode_within_acl(put.mode, file.source)
            if ACCESS_ACL in names or DEFAULT_ACL in names:
                on_acl(file.source)
    except OSError as error:
        raise Misconfigured(f"cannot read {file.source}: {error.strerror}") from error
    return put


def _mode_within_acl(mode: int, source: Path) -> int:
    """A mode that gives no user more than the ACL did. The group bits of a file with an ACL are its mask; without the
    ACL, a named user counts as one of the group or of the others, and a named group as others.

    An ACL is a version of four bytes, then (tag, permissions, id) for each entry. Raises: OSError.
    """
    try:
        acl = os.getxattr(source, ACCESS_ACL)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        return mode & ~0o077  # FUSE in a user namespace lists an ACL and does not show it: it may deny any user
    mask = mode >> 3 & 0o7
    for tag, permissions, _ in struct.iter_unpack("<HHI", acl[4:]):
        denied = 0o7 & ~(permissions & mask)
        if tag in (ACL_USER, ACL_GROUP_OBJ):
            mode &= ~(denied << 3)
        if tag in (ACL_USER, ACL_GROUP):
            mode &= ~denied
    return mode


def flush_mapped_writes(file: Path) -> None:
    """Make the next write through a memory map set the mtime: a write to a page that is still dirty does not."""
    with suppress(OSError), file.open("rb") as opened:  # reading the file reports what is wrong with it
        os.fdatasync(opened)


def own_xattrs(source: Path) -> Iterator[control_pb2.Xattr]:
    """The extended attributes in `user.`. The others mean something on this machine alone."""
    for name in _xattr_names(source) or ():
        if name.startswith("user."):
            yield control_pb2.Xattr(name=os.fsencode(name), value=os.getxattr(source, name))


def _xattr_names(source: Path, on_error: Callable[[Path, OSError], None] | None = None) -> list[str] | None:
    try:
        return os.listxattr(source)
    except OSError as error:
        if error.errno not in NO_XATTRS:
            if on_error is None:
                raise
            on_error(source, error)
        return None


def read_small(file: Path) -> bytes:
    """The content of a file that is stored inline. Raises: Misconfigured, Conflict (it has grown)."""
    try:
        with file.open("rb") as opened:
            content = opened.read(INLINE_LIMIT_BYTES + 1)
    except OSError as error:
        raise Misconfigured(f"cannot read {file}: {error.strerror}") from error
    if len(content) > INLINE_LIMIT_BYTES:
        raise Conflict(f"{file} grew while it was read; it was not stored", "put it again when no program writes to it")
    return content


def library_devices(table: Path = MOUNT_TABLE) -> set[int]:
    """The device numbers of mounts of the library on this machine."""
    return {mount.device_number for mount in read_mount_table(table) if mount.source == LIBRARY}


def library_mountpoints() -> list[Path]:
    """Where the library is mounted on this machine."""
    return [mount.mountpoint for mount in read_mount_table(MOUNT_TABLE) if mount.source == LIBRARY]


def share_devices() -> set[int]:
    """The device numbers of all mounts that are not known to be local. Such a share may export the library itself."""
    mounts = read_mount_table(MOUNT_TABLE)
    return {one.device_number for one in mounts if not os.major(one.device_number) and one.kind not in LOCAL_KINDS}


def pool_devices() -> set[int]:
    """The device numbers of mergerfs pools."""
    return {one.device_number for one in read_mount_table(MOUNT_TABLE) if one.kind == "fuse.mergerfs"}


def with_views(devices: set[int], or_around: Sequence[Path] = ()) -> set[int]:
    """`devices`, plus the mergerfs and bindfs mounts of folders on them, or above one of `or_around`: both show the
    same files."""
    found = set(devices)
    for mount in read_mount_table(MOUNT_TABLE) if devices or or_around else ():
        folders = [mount.source] if mount.kind.startswith("fuse") else []
        if mount.kind == "fuse.mergerfs":  # its source is shortened
            with suppress(OSError):
                branches = os.getxattr(f"{mount.mountpoint}/.mergerfs", "user.mergerfs.srcmounts")
                folders = os.fsdecode(branches).split(":")
        for folder in filter(os.path.isabs, folders):
            with suppress(OSError):
                is_around = any(one.is_relative_to(os.path.realpath(folder)) for one in or_around)
                if is_around or os.stat(folder).st_dev in found:
                    found.add(mount.device_number)
    return found


def part_of_a_home(folder: Path) -> str:
    """Describes a folder that is a home or a node's storage, of any home on this machine; "" for other folders."""
    with suppress(OSError):
        # of a pool's disks only one has the marker
        if exists(folder / MARKER) or (os.path.isdir(folder / "chunks") and any(glob(folder, CHUNK_FILES))):
            return STORAGE
    return "the folder of a home" if _has_identity(folder) else ""


def _has_identity(folder: Path) -> bool:
    return os.path.exists(folder / "identity" / "member-ca.crt")


def has_keys_of_a_home(source: Path) -> bool:
    """Whether a path is the folder of a home, its `identity`, or a key in that."""
    whole = Path(os.path.realpath(source))
    folder = whole.parent if whole.suffix in {".key", ".secret"} else whole
    return _has_identity(folder.parent if folder.name == "identity" else whole)


def belongs_to_a_home(path: Path) -> bool:
    """Whether a path is one of the files and folders that a home or node keeps. The user's own may lie beside them."""
    if HOME_NAMES.fullmatch(path.name) and _has_identity(path.parent):
        return True
    return bool(NODE_NAMES.fullmatch(path.name)) and part_of_a_home(path.parent) == STORAGE


def storage_outside(home: Path) -> Iterator[Path]:
    """What the nodes of a home keep outside its folder: their folders, or of one with other files their own names."""
    for disk in (Path(os.path.realpath(noted)) for noted in own_disks(HomeFolder(home))):
        if not disk.is_relative_to(home):
            with suppress(OSError):
                names = sorted(os.listdir(disk))
                own = [disk / name for name in names if NODE_NAMES.fullmatch(name)]
                yield from [disk] if len(own) == len(names) else own


def is_on_path_to_home(home: HomeFolder, link: Path) -> bool:
    """Whether this home names its folder, or that of one of its storage nodes, through this symbolic link."""
    paths, links = [home.path, *own_disks(home)], set[Path]()
    for path in paths:  # it grows by what the links on the way lead to
        for step in filter(os.path.islink, (path, *path.parents)):
            if (met := Path(os.path.realpath(step.parent), step.name)) not in links:
                links.add(met)
                with suppress(OSError):
                    paths.append(met.parent / met.readlink())
    return Path(os.path.realpath(link.parent), link.name) in links


def overlaps_home(home: HomeFolder, path: Path) -> bool:
    """Whether a path is above or inside this home's folder, or that of one of its storage nodes."""
    whole = Path(os.path.realpath(path))
    folders = (Path(os.path.realpath(folder)) for folder in (home.path, *own_disks(home)))
    return any(folder.is_relative_to(whole) or whole.is_relative_to(folder) for folder in folders)


def is_bare_mountpoint(home: HomeFolder, folder: Path) -> bool:
    """Whether it is the empty folder of mode 0000 that a writing mount of this home has left."""
    with suppress(OSError):
        if not stat.S_IMODE(folder.stat().st_mode) and folder.resolve() in mountpoints(home.mounts):
            return not (os.access(folder, os.R_OK) and os.listdir(folder))
    return False


def judge_own_folders(home: HomeFolder, source: Path) -> Callable[[LocalFile], str]:
    """Says why a folder somewhere below `source` is not stored in the library, "" for all others.

    Members who may read the DataStore could act as this home with the keys in its folder.
    """
    own = None
    with suppress(OSError):
        own = home.path.stat()
    devices = library_devices()
    with suppress(OSError):
        devices.discard(source.stat().st_dev)

    def judge(folder: LocalFile) -> str:
        status = folder.status
        if status.st_dev in devices:
            return "what is mounted from the library is left out"
        if not stat.S_IMODE(status.st_mode) and is_bare_mountpoint(home, folder.source):
            return "the library's mount point is left out"
        if own and os.path.samestat(own, status):
            return "this home's own folder is left out, since its keys open all your files"
        if os.path.isdir(folder.source / "chunks"):  # only then: a storage disk may hang
            for disk in own_disks(home):
                with suppress(OSError):
                    if os.path.samestat(disk.stat(), status):
                        return "the library's own storage is left out"
        part = part_of_a_home(folder.source)
        return part and f"{part} is left out"

    return judge
