"""The disk cache of a home's mounts (`--cache-dir`): where it lies, and what it leaves to others."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

from collective.catalog import Reader
from collective.catalog.queries.copy_totals import copy_totals
from collective.chunks.cache_space import CacheSpace
from collective.chunks.file_systems import file_system_id
from collective.chunks.read_cache import ReadCache, write_tag
from collective.core.address import parse_address
from collective.core.disk_errors import disk_error
from collective.core.disk_threads import unless_hung
from collective.core.errors import Full, Misconfigured
from collective.core.printable import quote
from collective.core.sizes import MIB, format_size
from collective.daemon.home_folder import HomeFolder
from collective.daemon.library_client import ReadSide
from collective.daemon.own_disks import noted_disk
from collective.transfer.content.disk_cache import DiskCache

FOLDER = "collective"  # in the folder that was named: other programs' caches may lie beside it
LEAST_BYTES = 64 * MIB


@contextlib.asynccontextmanager
async def open_disk_cache(
    home: HomeFolder, side: ReadSide, place: Path, limit_bytes: int, *, keeps: bool = False
) -> AsyncIterator[DiskCache]:
    """Have `side` use the cache below `place`. `keeps`: what is read now is to stay. Raises: Misconfigured."""
    if limit_bytes < LEAST_BYTES:
        raise Misconfigured(
            f"a disk cache of {format_size(limit_bytes)} is too small",
            f"give --vfs-cache-max-size at least {LEAST_BYTES // MIB}MiB; --memory-cache-size is for the memory",
        )
    folder, fetcher = place / FOLDER, side.fetcher
    _prepare(folder)
    space = CacheSpace(folder, limit_bytes, lambda: promised_bytes(home, side.reader, folder))
    cache = DiskCache(ReadCache(folder, fetcher.clock.wall, keeps=keeps), space, fetcher.clock, fetcher.observer)
    await cache.open()
    fetcher.cache = cache
    upkeep = asyncio.create_task(cache.watch_free_space())
    try:
        yield cache
    finally:
        upkeep.cancel()
        await asyncio.wait([upkeep])
        cache.close()


def _prepare(folder: Path) -> None:
    """Create the cache folder. Raises: Misconfigured if it cannot be used; not for a full disk, which may pass."""
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_tag(folder)
    except OSError as error:
        failure = disk_error(error, f"the cache cannot be kept in {folder.parent}")
        if isinstance(error, PermissionError):  # others use its parent too
            command = "chown -R" if os.path.exists(folder) else "install -d -m 700 -o"
            hint = f"give this user its folder: sudo {command} {os.geteuid()} {quote(str(folder))}"
            raise Misconfigured(failure.message, hint).local() from error
        if not isinstance(failure, Full):
            raise failure from error


def promised_bytes(home: HomeFolder, reader: Reader, folder: Path) -> int:
    """What this home's storage nodes on the same disk may still fill. Raises: OSError."""
    file_system, offered, beside = file_system_id(folder), 0, 0
    for node in reader.own_member_record().nodes:
        offered += node.capacity_bytes
        disk = noted_disk(home, parse_address(node.address).local_part)
        with contextlib.suppress(OSError):
            if disk and unless_hung(Path(disk), partial(file_system_id, Path(disk))) == file_system:
                beside += node.capacity_bytes
    held = sum(totals.held_bytes for totals in copy_totals(reader, "domain", domain=reader.own_domain).values())
    return max(0, beside - held * beside // offered) if beside else 0
