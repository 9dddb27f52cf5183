"""Downloads one file of the library into a hidden partial file, and renames that when it is complete."""

import asyncio
import contextlib
import errno
import fcntl
import itertools
import os
import re
import stat
from collections.abc import Callable, Container, Iterator, Mapping
from pathlib import Path

from blake3 import blake3

from collective.catalog import Inline, Node
from collective.catalog.commit.queued_files import QueuedLinks
from collective.catalog.queries.joined_tree import JoinedTree
from collective.catalog.queries.past_tree import PastTree
from collective.core.address import MAX_NAME_BYTES
from collective.core.disk_errors import disk_error
from collective.core.errors import Conflict, Misconfigured
from collective.core.tasks import finish_in_thread
from collective.daemon.commands.local_tree import own_xattrs
from collective.transfer.content.download import Fetcher
from collective.transfer.version_stream import verified_bytes, write_all, write_version

SET_ID_BITS = stat.S_ISUID | stat.S_ISGID
OWN_BITS = stat.S_IRUSR | stat.S_IWUSR
STDOUT = 1
TIME_STEP_NS = 2 * 10**9  # of FAT, the coarsest
PARTIAL = ".part-collective"  # other programs make .NAME.part
UNSUPPORTED = (errno.EPERM, errno.ENOSYS, errno.EOPNOTSUPP)  # drivers differ in how they refuse links and modes
_BAD_NAME = (errno.EINVAL, errno.EILSEQ, errno.ENOENT)  # the last is exfat-fuse's
_NO_WINDOWS_NAME = re.compile(r'[\x00-\x1f"*:<>?\\|\udc80-\udcff]|[. ]$')
_DISK_FAULTS = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO, errno.EFBIG)

FileTree = JoinedTree | PastTree
"""Where names and contents come from: the library as it is, or as it was."""


async def fetch_file(
    fetcher: Fetcher,
    tree: FileTree | QueuedLinks,
    node: Node,
    target: Path,
    xattrs: Mapping[bytes, bytes],
    advance: Callable[[int], None],
    on_refused: Callable[[], None] = lambda: None,
    *,
    keeps_copy: bool = False,
    is_resumable: bool = True,
    taken: Container[Path] = (),
) -> int:
    """Fetch a regular file with its mode, time and attributes. Returns how many bytes an earlier attempt had fetched.

    `on_refused` is called if the disk does not let this user set one of these. `keeps_copy`: keep a complete copy at
    `target` if all its chunks verify. `taken`: other targets, which the partial file must not replace. `is_resumable`:
    keep the partial file after a failure.

    The file belongs to the user who fetches it, so it never gets set-user-ID and set-group-ID bits: they would let
    others run it with that user's rights. Raises: Misconfigured, Full (it cannot be written), NotFound, Unreachable,
    Corrupt, Conflict (another process fetches it).
    """
    content = tree.content(node)
    if isinstance(content, Inline):
        if not await asyncio.to_thread(_write_inline, target, content.data, node, xattrs, taken):
            on_refused()
        advance(len(content.data))
        return 0
    may_stay = keeps_copy and node.size_bytes == content.size_bytes and _looks_fetched(target, node, xattrs)
    source = await fetcher.open(content, for_bytes=not may_stay)  # a small file would come with its ticket
    if may_stay:
        with contextlib.suppress(OSError), target.open("rb") as copy:  # what cannot be checked is fetched
            if await verified_bytes(source, copy.fileno(), advance, is_whole=True) == node.size_bytes:
                if not await finish_in_thread(lambda: _complete(copy.fileno(), node, {})):
                    on_refused()
                return node.size_bytes
    # named after the version, so that a later attempt resumes after the chunks that verify
    (partial,) = _free_partial_names([target], f".part-{content.version_id.hex()[:12]}", taken)
    with writing_to(target), open_partial(partial) as descriptor, contextlib.ExitStack() as cleanup:
        _lock(descriptor, partial, target)
        if not is_resumable:
            cleanup.callback(partial.unlink, missing_ok=True)
        start = await verified_bytes(source, descriptor, advance)
        os.ftruncate(descriptor, start)
        os.lseek(descriptor, start, os.SEEK_SET)
        await write_version(source, descriptor, start, advance, sparse=True)
        os.ftruncate(descriptor, source.layout.size_bytes)  # `node` may be that of an earlier version
        try:
            if not await finish_in_thread(lambda: _complete(descriptor, node, xattrs)):
                on_refused()
        except OSError:
            partial.unlink()  # after a failed sync the page cache shows data that the disk lacks: no resuming
            raise
        except asyncio.CancelledError:
            if_supported(lambda: os.fchmod(descriptor, OWN_BITS))  # so that it can be continued
            raise
        partial.replace(target)  # under the lock
    return start


def _looks_fetched(target: Path, node: Node, xattrs: Mapping[bytes, bytes]) -> bool:
    """Whether `target` looks like a file that an earlier `get` completed. One with hard links does not count: setting
    its mode would change the other names too."""
    with contextlib.suppress(OSError):
        status = target.lstat()
        return (
            stat.S_ISREG(status.st_mode)
            and (status.st_size, status.st_nlink, status.st_uid) == (node.size_bytes, 1, os.geteuid())
            and abs(status.st_mtime_ns - node.mtime_ns) <= TIME_STEP_NS
            and {one.name: one.value for one in own_xattrs(target)} == xattrs
        )
    return False


def looks_partial(path: Path) -> bool:
    """Whether the partial file of another target could have this name."""
    return path.name.startswith(".") and ".part-" in path.name


def _partial_name(target: Path, ending: str) -> Path:
    """The hidden temporary name beside `target`. A name that would be too long is shortened and gets a hash."""
    most_bytes = MAX_NAME_BYTES - len(os.fsencode(f".{ending}"))
    name = target.name
    if len(os.fsencode(name)) > most_bytes:
        ending = f"~{blake3(os.fsencode(name)).hexdigest(4)}{ending}"
        while len(os.fsencode(f".{name}{ending}")) > MAX_NAME_BYTES:
            name = name[:-1]  # whole characters: some file systems take nothing but valid UTF-8
    return target.with_name(f".{name}{ending}")


def _free_partial_names(targets: list[Path], ending: str, taken: Container[Path]) -> list[Path]:
    """Temporary names for the targets, all with the same ending. It is numbered until none of them is `taken`."""
    endings = (f"{ending}~{number}" if number else ending for number in itertools.count())
    choices = ([_partial_name(target, one) for target in targets] for one in endings)
    return next(names for names in choices if not any(name in taken for name in names))


def check_apart(first: Path, other: Path, taken: Container[Path]) -> None:
    """Check that the disk tells two names apart; most USB disks ignore case. Raises: Misconfigured, Full."""
    if first == other:
        return
    probe, twin = _free_partial_names([first, other], PARTIAL, taken)
    with writing_to(other):
        with open_partial(probe):
            is_one = os.path.lexists(twin)
        probe.unlink()
    if is_one:
        raise Misconfigured(
            f"{other} would replace {first.name}: that disk ignores case", "fetch it under another name"
        )


@contextlib.contextmanager
def writing_to(target: Path) -> Iterator[None]:
    """Turn an OSError of the block into Full or Misconfigured."""
    try:
        yield
    except OSError as error:
        what = f"cannot write {target}"
        if error.errno in _DISK_FAULTS:
            raise disk_error(error, what) from error
        if error.errno in _BAD_NAME and _NO_WINDOWS_NAME.search(target.name) and os.path.isdir(target.parent):
            raise Misconfigured(
                f"{what}: that disk does not allow this name",
                'fetch it under another name: in UTF-8, without " * : < > ? \\ |, and with no dot or space at its end',
            ) from error
        is_in_the_way = error.errno in (errno.EEXIST, errno.EISDIR)
        hint = "rename or remove what is there; with `get`, see also its option --exact" if is_in_the_way else ""
        raise Misconfigured(f"{what}: {error.strerror}", hint) from error


def if_supported(change: Callable[[], None]) -> bool:
    """Make a change; False if the file system does not support it. exFAT has no links, and lets only the user for whom
    it was mounted set modes and times. Raises: OSError."""
    try:
        change()
    except OSError as error:
        if error.errno not in UNSUPPORTED:
            raise
        return False
    return True


def _write_inline(
    target: Path, content: bytes, node: Node, xattrs: Mapping[bytes, bytes], taken: Container[Path]
) -> bool:
    with replacing(target, taken) as partial, open_partial(partial) as descriptor:
        write_all(descriptor, content)
        return _complete(descriptor, node, xattrs)


@contextlib.contextmanager
def replacing(target: Path, taken: Container[Path] = ()) -> Iterator[Path]:
    """Yield a temporary name beside `target`, and rename what the block creates there to `target`.

    Raises: Misconfigured, Full, Conflict (another process uses that name).
    """
    (partial,) = _free_partial_names([target], PARTIAL, taken)
    with writing_to(target):
        partial.unlink(missing_ok=True)
        try:
            yield partial
            try:
                partial.replace(target)
            except FileNotFoundError:
                if os.path.lexists(partial) and _NO_WINDOWS_NAME.search(target.name):
                    raise
                raise Conflict(f"another get is fetching {target}", "when it has ended, repeat the command") from None
        finally:
            partial.unlink(missing_ok=True)  # also after a rename between two names of one file, which does nothing


@contextlib.contextmanager
def open_partial(partial: Path) -> Iterator[int]:
    descriptor = os.open(partial, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _lock(descriptor: int, partial: Path, target: Path) -> None:
    """Keep out a second `get`, which would truncate the file and leave a hole in the result. Raises: Conflict."""
    with contextlib.suppress(OSError):  # a file system without locks
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            partial.lstat()  # the first may have renamed it since it was opened
        except BlockingIOError, FileNotFoundError:
            raise Conflict(f"another get is fetching {target}", "wait for it, or end it") from None


def _complete(descriptor: int, node: Node, xattrs: Mapping[bytes, bytes]) -> bool:
    """Set a complete file's attributes and sync it. Returns whether all could be set. Raises: OSError."""
    has_xattrs = set_xattrs(descriptor, xattrs)
    mode = stat.S_IMODE(node.mode) & ~SET_ID_BITS
    has_time = if_supported(lambda: os.utime(descriptor, ns=(node.mtime_ns, node.mtime_ns)))
    if mode & OWN_BITS != OWN_BITS:
        os.fsync(descriptor)  # the long wait comes first: a read-only partial file could not be continued
    has_mode = if_supported(lambda: os.fchmod(descriptor, mode))
    os.fsync(descriptor)
    return has_xattrs and has_time and has_mode


def set_xattrs(target: int | Path, xattrs: Mapping[bytes, bytes]) -> bool:
    """Set extended attributes on an open file or a folder, still writable. Returns whether all could be set."""
    has_all = True
    for name, value in xattrs.items():
        try:
            os.setxattr(target, name, value)
        except OSError, ValueError:  # exFAT has none, ext4 takes 4 KiB, and a member may put NUL in a name
            has_all = False
    return has_all
