"""`warm`: fetches files of other homes into the disk cache of this home's mounts, where they stay."""

import io
import os
import stat
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from collective.catalog import Inline, Node, Reader, VersionReference
from collective.catalog.queries.committed_tree import check_readable
from collective.catalog.retention.pins import nested_datastores
from collective.core.clock import Clock
from collective.core.errors import Full, Misconfigured
from collective.core.sizes import format_size
from collective.core.spool import Spool
from collective.daemon.commands.many_files import Advance, Failures, LeftOut, Progress
from collective.daemon.disk_cache import open_disk_cache
from collective.daemon.home import Home
from collective.daemon.library_client import ReadSide, open_read_side
from collective.transfer.api.listing import walk
from collective.transfer.content.fetch_window import fetch_each
from collective.transfer.version_stream import write_version

KEPT_PART = 3  # `warm` leaves 1/KEPT_PART of the cache: edges keep 1/4, and 1/16 stays free (cache_space)


@dataclass
class WarmResult:
    """`size_bytes` of all `files`; `fetched_bytes` of them came from other homes, `own_files` lie on own nodes."""

    files: int = 0
    size_bytes: int = 0
    fetched_bytes: int = 0
    own_files: int = 0
    folder: str = ""
    left_out: LeftOut = field(default_factory=LeftOut)
    failures: Failures = field(default_factory=Failures)


async def warm_path(
    home: Home, path: bytes, owner: str, advance: Advance, clock: Clock, on_long_wait: Callable[[str], None]
) -> WarmResult:
    """Fetch the file, or all files of the folder. Raises: Misconfigured (no mount has a cache, or its disk fails), Full
    (it is too small), NotFound, Refused."""
    folder, limit_bytes = _cache_of(home)
    result = WarmResult(folder=str(folder))
    async with (
        open_read_side(home, clock) as side,
        open_disk_cache(home, side, folder, limit_bytes, keeps=True) as cache,
    ):
        side.fetcher.is_patient, side.fetcher.on_long_wait = True, on_long_wait
        wanted = Spool(home.path, _contents(side, path, owner, result))
        needed = sum(max(0, content.size_bytes - content.hole_bytes) for _, content in wanted)
        if needed > (most_bytes := limit_bytes - limit_bytes // KEPT_PART):
            raise Full(
                f"{format_size(needed)} are to be cached, and `warm` may fill {format_size(most_bytes)} of the cache",
                "mount with a larger --vfs-cache-max-size, or name fewer files",
            )
        progress = Progress(sum(content.size_bytes for _, content in wanted), advance)
        with io.FileIO(os.devnull, "w") as nowhere:

            async def fetch(file: tuple[bytes, VersionReference]) -> None:
                name, content = file
                with result.failures.catching(os.fsdecode(name)):
                    source = await side.fetcher.open(content)
                    await write_version(source, nowhere.fileno(), 0, progress.of_file(), cache.has_written, sparse=True)

            await fetch_each(((file, file[1].size_bytes) for file in wanted), fetch, side.fetcher.served.total, clock)
        await cache.trim()
        if cache.failure is not None:
            raise cache.failure
        failed = {os.fsencode(name) for name, _ in result.failures.errors}
        for name, content in wanted:
            if name not in failed and not await (await side.fetcher.open(content, for_bytes=False)).is_local():
                raise Full(
                    f"the cache in {folder} has no room for all of {os.fsdecode(name)}",
                    "a tenth of its disk stays free, 8 GiB at least, and all that this home's storage nodes there may "
                    "still fill: put --cache-dir on another disk, offer less --storage, or raise --vfs-cache-max-size",
                )
        result.fetched_bytes = side.fetcher.served.total()
    return result


def _cache_of(home: Home) -> tuple[Path, int]:
    """Where the mounts of this home keep what they read, and how much. Raises: Misconfigured."""
    caches = [row["cache"] for row in home.read_mounts() if row.get("cache")]
    if not caches:
        raise Misconfigured(
            "no mount of this home has a cache on a disk", "mount with one: collective mount --cache-dir DIR DIRECTORY"
        )
    if not os.path.ismount(disk := caches[-1].get("mount_point", "/")):  # a mount of an earlier release names none
        raise Misconfigured(
            f"the cache's disk is not mounted at {disk}", "mount it; else the disk below would be filled"
        )
    return Path(caches[-1]["folder"]), int(caches[-1]["limit_bytes"])


def _contents(side: ReadSide, path: bytes, owner: str, result: WarmResult) -> Iterator[tuple[bytes, VersionReference]]:
    """All files at and below a path whose chunks lie elsewhere, each content once. Raises: NotFound, Refused."""
    seen: set[bytes] = set()
    for name, node in _entries(side.reader, path, owner):
        if stat.S_ISREG(node.mode):
            result.files += 1
            result.size_bytes += node.size_bytes
            content = side.reader.tree.content(node)
            if not isinstance(content, Inline) and content.version_id not in seen:
                seen.add(content.version_id)
                if side.reader.own_domain in side.reader.holders(content.store_id, content.version_id):
                    result.own_files += 1
                else:
                    yield name, content
        elif stat.S_ISLNK(node.mode):
            result.left_out.add("left out, because symbolic links are not followed", os.fsdecode(name))
        elif node.is_directory and not node.readable:
            result.left_out.add("left out, because this home may not read it", os.fsdecode(name))


def _entries(reader: Reader, path: bytes, owner: str) -> Iterator[tuple[bytes, Node]]:
    """Everything at and below a path, and in its owner's DataStores inside it. Where two members have the same path,
    this home may show those in the other member's folder."""
    tree, walked = reader.tree, set[bytes | None]()
    top = tree.resolve(path, owner or None)
    if top.store_id is not None and not top.readable:
        check_readable(reader.store(top.store_id), reader.own_domain)
    nested = [(tree.shown_path(one), tree.resolve(one.path, one.owner)) for one in nested_datastores(reader, top)]
    for start, node in [(path, top), *nested]:
        if node.store_id not in walked:
            for name, entry in walk(tree, start, node, recursive=True) if node.readable else [(start, node)]:
                walked.add(entry.store_id)
                yield name, entry
