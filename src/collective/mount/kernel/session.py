"""The session with the kernel: mounts, serves until unmounted, cleans up.

Theory: pyfuse3 reads requests from /dev/fuse in tasks of this event loop and calls a handler for each. Cache
invalidations can block on pages that this process has yet to deliver, so other threads send them. pyfuse3 keeps one
session per process.

    state       begins with                           ends with
    mounted     the mount call                        requests are answered from now on
    ready       the root answered a stat              on_ready
    stopping    cancelled, or unmounted from outside  fetches broken off, readers get EIO
    gone        unmounted, device closed              run_mount returns
"""

import asyncio
import contextlib
import errno
import logging
import os
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pyfuse3
import pyfuse3.asyncio

from collective.core.errors import Misconfigured, Unreachable
from collective.core.mount_table import find_mount
from collective.core.observe import SILENT, Observer
from collective.core.tasks import run_all
from collective.mount.files.file_system import FileSystem
from collective.mount.files.kernel_cache import Invalidation, KernelCache
from collective.mount.files.open_files import OpenFiles
from collective.mount.kernel import apparmor
from collective.mount.kernel.background_limit import REQUESTS, BackgroundLimit
from collective.mount.kernel.cache_invalidation import Invalidator
from collective.mount.kernel.handler_table import OwnHandler, in_new_session
from collective.mount.kernel.handlers import KERNEL_ROOT_INO, Operations
from collective.mount.kernel.mount_point import Mountpoint, raise_read_ahead
from collective.mount.kernel.names_alone import NamesAlone
from collective.mount.kernel.no_flush import NoFlush
from collective.mount.kernel.preallocation import Preallocation
from collective.mount.kernel.request_loop import DeviceWatch, Nursery
from collective.mount.library_interface import Library
from collective.mount.read.reader import ContentReader
from collective.mount.settings import MountSettings
from collective.mount.writer import Writer

PYFUSE3_LOG = logging.getLogger("pyfuse3")
IDLE_WORKERS = 8  # tasks kept waiting for requests
MAXIMUM_WORKERS = 2 * REQUESTS  # requests answered at one time; read-ahead that waits leaves half for other calls


async def run_mount(
    library: Library,
    settings: MountSettings,
    observer: Observer = SILENT,
    *,
    writer: Writer | None = None,
    on_ready: Callable[[], None] = lambda: None,
    reader: ContentReader | None = None,
) -> None:
    """Mount and serve until unmounted from outside (returns) or cancelled (unmounts, then raises CancelledError).

    Without a `writer` the mount is read-only; with one the library's names are the tree of the writer's catalogue.
    `on_ready` is called once the mount answers. `reader` reads the library's sources; with a writer it is the writer's.

    Raises: Misconfigured (mountpoint or FUSE unfit, settings impossible), with what to do.
    """
    settings.check()
    reader = reader or ContentReader(library.sources, settings, observer)
    with await asyncio.to_thread(Mountpoint, settings.mountpoint, allow_other=settings.allow_other) as mountpoint:
        async with reader, AsyncExitStack() as stack:
            names, writing, changes = library.names, None, None
            if writer is not None and not settings.read_only:
                writing = await stack.enter_async_context(writer)
                names, files, changes = writing.view, writing.files, writing.changes
                kernel_cache = KernelCache(names, settings.names_timeout_seconds, writing.view.leased.certain_since)
            else:
                files = OpenFiles(names, reader, preparation=library.preparation)
                kernel_cache = KernelCache(names, settings.names_timeout_seconds)
            invalidator = Invalidator(kernel_cache, partial(_note, names.root().ino, observer), observer)
            files.invalidate = invalidator.invalidate
            files.invalidations_of = invalidator.under_way
            now = asyncio.get_running_loop().time
            file_system = FileSystem(names, files, kernel_cache, now, library.space, changes)
            operations = Operations(file_system, settings, observer)
            operations.late_names = invalidator.late_names
            watch = DeviceWatch(
                pyfuse3.asyncio.ClosedResourceError, lambda: operations.is_waiting or reader.is_fetching
            )
            refusals = _Refusals(observer)
            stack.callback(PYFUSE3_LOG.removeHandler, refusals)
            PYFUSE3_LOG.addHandler(refusals)
            preallocation, limit = Preallocation(operations.preallocate), BackgroundLimit()
            own: list[OwnHandler] = [limit, preallocation, operations.direct_io, NamesAlone(operations.read_names)]
            if writing is not None:
                invalidator.on_change = writing.refresh
                own.append(NoFlush())  # a read-only mount ends all flushes with its answer to the first
            with in_new_session(*own):
                _mount(operations, watch, mountpoint, settings, read_only=writing is None)
            ours = find_mount(mountpoint.directory)
            if not preallocation.works:
                observer.info("mount.without_preallocation", reason="this build of pyfuse3 is of an unknown form")
            try:
                async with _serving(library, reader, files, invalidator, observer) as serving:
                    await _configure(mountpoint.directory, limit, files, settings, observer)
                    reader.allow_waiting(limit.requests)
                    on_ready()
                    await asyncio.wait({serving})
            finally:
                watch.close()
                await preallocation.finish()
                # after a lazy unmount the directory may belong to the next mount
                pyfuse3.close(unmount=find_mount(mountpoint.directory) in (ours, None))


class _Refusals(logging.Handler):
    """Copies pyfuse3's reports of replies that the kernel refused into the mount's log; programs get EIO for them."""

    def __init__(self, observer: Observer) -> None:
        super().__init__(logging.ERROR)
        self._observer = observer

    def emit(self, record: logging.LogRecord) -> None:
        reason = record.getMessage()
        if not reason.endswith(os.strerror(errno.ENOENT)):  # the caller was killed meanwhile
            self._observer.warning("mount.answer_refused", reason=reason)


def _mount(
    operations: Operations, watch: DeviceWatch, mountpoint: Mountpoint, settings: MountSettings, *, read_only: bool
) -> None:
    options = {"fsname=collective", "subtype=collective", "noatime", "default_permissions"}
    if read_only:
        options.add("ro")
    if settings.allow_other:
        options.add("allow_other")
    pyfuse3.asyncio.enable()
    pyfuse3.asyncio.Lock = contextlib.nullcontext  # type: ignore[assignment]
    pyfuse3.asyncio.open_nursery = Nursery  # type: ignore[assignment]
    pyfuse3.asyncio.wait_readable = watch.wait_readable  # type: ignore[assignment]
    pyfuse3.asyncio.notify_closing = watch.close  # type: ignore[assignment]
    try:
        pyfuse3.init(operations, str(mountpoint.directory), options)
    except RuntimeError as error:
        hint = "" if os.geteuid() == 0 else apparmor.advice(mountpoint.directory)
        raise Misconfigured(
            f"{mountpoint.directory} cannot be mounted: {error}",
            hint or "the line above by fusermount3 or fuse says why",
        ) from None
    mountpoint.hide()


async def _configure(
    directory: Path, limit: BackgroundLimit, files: OpenFiles, settings: MountSettings, observer: Observer
) -> None:
    """Wait until the mount answers, and raise the kernel's read-ahead for it. Raises: Unreachable."""
    try:
        await asyncio.to_thread(os.stat, directory)
    except OSError as error:
        raise Unreachable(f"{directory} is mounted but does not answer: {error.strerror}") from None
    problem = raise_read_ahead(directory, settings.kernel_read_ahead_bytes)
    if (entry := find_mount(directory)) is not None:
        files.is_locked, files.is_locked_exclusively = entry.is_locked, partial(entry.is_locked, exclusively=True)
    observer.info("mount.ready", kernel_read_ahead=not problem, kernel_requests=limit.requests, reason=problem)


@contextlib.asynccontextmanager
async def _serving(
    library: Library, reader: ContentReader, files: OpenFiles, invalidator: Invalidator, observer: Observer
) -> AsyncIterator[asyncio.Task[None]]:
    """Answer requests while the block lasts, in a task that ends early when the folder is unmounted."""
    serving = asyncio.ensure_future(pyfuse3.main(min_tasks=IDLE_WORKERS, max_tasks=MAXIMUM_WORKERS))
    following = invalidator.follow_changes(library.names, library.changes), invalidator.follow_open_files(files.stale)
    keeper = asyncio.create_task(run_all(following))
    files.revalidate, files.catch_up = invalidator.revalidate, invalidator.catch_up
    try:
        yield serving
    finally:
        keeper.cancel()
        await reader.shut()  # first: an invalidation may wait for a read from an unreachable home
        with contextlib.suppress(asyncio.CancelledError):
            await keeper  # while requests are still answered
        await files.stop()
        await invalidator.stop()
        if not serving.done():
            pyfuse3.terminate()
        await serving
        observer.info("mount.stopped", reads=reader.statistics.reads, read_bytes=reader.statistics.read_bytes)


def _note(root_ino: int, observer: Observer, stale: Invalidation) -> None:
    """Send one invalidation. Call it in a thread: it may block on requests that the event loop answers."""
    ino = KERNEL_ROOT_INO if stale.ino == root_ino else stale.ino
    try:
        if stale.name is None:
            pyfuse3.invalidate_inode(ino, attr_only=stale.attributes_only)
        else:
            pyfuse3.invalidate_entry(ino, stale.name)
    except OSError as error:
        if error.errno != errno.ENOENT:  # the kernel had forgotten it already
            observer.warning("mount.note_refused", reason=str(error))
