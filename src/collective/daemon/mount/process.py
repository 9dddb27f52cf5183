"""The mount process: shows names from the home's database and bytes from the holders as a folder.

It is a process of its own, started by `collective mount`, and outlives its coordinator: names are read from the
database itself, tickets are asked of the homes that hold the bytes.
"""

import asyncio
import json
import os
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from itertools import islice
from math import inf
from pathlib import Path

from collective.catalog import Reader, VersionReference, is_returning, is_upgraded
from collective.catalog.commit.adopted_queue import adopted_version
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Misconfigured
from collective.core.file_locks import locked_file
from collective.core.file_owners import make_private_folder
from collective.core.full_seconds import IdleBackoff
from collective.core.mount_table import find_mount
from collective.core.observe import Observer
from collective.core.processes import process_start
from collective.core.whole_files import replace_file
from collective.daemon.certificates import stay_renewed
from collective.daemon.disk_cache import open_disk_cache
from collective.daemon.event_loop_monitor import LoopWatch
from collective.daemon.file_watch import FileWatch, database_files
from collective.daemon.home import Home
from collective.daemon.library_client import ReadSide, dial_own_coordinator, open_read_side, stay_connected
from collective.daemon.mount.coordinator_client import CoordinatorClient
from collective.daemon.mount.journal_upload import open_log, open_writer
from collective.daemon.mount.media_servers import MediaServers, reads_mount
from collective.daemon.mount.read_only_space import ReadOnlySpace
from collective.daemon.own_addresses import watch_addresses
from collective.daemon.runtime import first_error, until_stopped
from collective.daemon.service_manager import notify_service_manager
from collective.daemon.write_behind import HOME_WRITES
from collective.health.event_loop_lag import BOUND_SECONDS, holds_document
from collective.mount import MountSettings, check_cache_folder, mark_unmounted
from collective.mount.journal.directory import note_mountpoint
from collective.mount.kernel.without_trio import without_trio
from collective.mount.library_interface import Library, Names, Preparation, Sources
from collective.mount.merged.nearest import NearestVersion
from collective.mount.merged.origins import MergedPath
from collective.mount.merged.tree import MergedTree
from collective.mount.read.reader import ContentReader
from collective.mount.writer import DRAIN_SECONDS, Writer
from collective.net.calls import EVENTS
from collective.net.data.connection import DataConnection
from collective.transfer.content.download import VersionSource
from collective.wire import lane_pb2

STATISTICS_SECONDS = 1.0
IDLE_LOOKS = 10  # as many without a change: a film that is read ahead of its viewer rests for some seconds
RETURN_SECONDS = 15.0  # a small library is back by then
PREVIOUS_MOUNT_SECONDS = DRAIN_SECONDS + 4.0  # its process ends by then, unless programs keep files open there
POLL_SECONDS = 0.5  # how often the database is looked at while no coordinator tells of changes
EVENT_TIMEOUT_SECONDS = 30.0
AGAIN_SECONDS = 1.0
VERSIONS_PER_CALL = 1024  # versions that were read, 18 bytes each in the head of a call

Work = Callable[[], Coroutine[object, object, None]]


@dataclass
class _Parts:
    """What a mount works with."""

    home: Home
    settings: MountSettings
    side: ReadSide
    reader: ContentReader
    watch: LoopWatch
    database_watch: FileWatch
    clock: Clock
    observer: Observer
    writer: Writer | None = None  # None: programs can only read
    committer: CoordinatorClient | None = None
    media: MediaServers | None = None
    merged: MergedTree | None = None
    pauses: IdleBackoff = field(default_factory=IdleBackoff)  # of background work, until a program reads or writes


async def run_mounter(home: Home, settings: MountSettings, clock: Clock, ready_descriptor: int = -1) -> None:
    """Serve the mount until it is unmounted or stopped. Raises: Misconfigured with what is missing.

    `ready_descriptor`: a pipe that gets one line when the mount is there, or the reason why not.
    """
    observer = open_log(home.path, clock)
    is_awaited = ready_descriptor >= 0  # by a user at a terminal

    def notify_parent(line: str) -> None:
        nonlocal is_awaited
        if is_awaited:
            is_awaited = False
            os.write(ready_descriptor, (line + "\n").encode())
            os.close(ready_descriptor)

    home.check()
    with suppress(OSError):  # reading needs no record, and a journal reports its own failure
        make_private_folder(home.mounts)
    record = home.mounts / f"{os.getpid()}-{process_start(os.getpid())}.json"  # containers use the same pids
    try:
        if not is_awaited:
            await _wait_for_upgrade(home, observer)
        if settings.cache_folder is not None:
            check_cache_folder(settings.cache_folder, settings.mountpoint)
        await _wait_for_library(home, settings.mountpoint, observer, RETURN_SECONDS if is_awaited else inf)
        await _wait_for_previous_mount(home, settings.mountpoint, clock, observer)
        async with AsyncExitStack() as stack:
            parts = await _open(home, settings, clock, observer, stack)
            await _serve(parts, record, stack, lambda warning: notify_parent(f"ready {warning}"))
    except Exception as error:
        if isinstance(first := first_error(error), CollectiveError):
            notify_parent(json.dumps({"message": first.message, "hint": first.hint}))
        raise
    finally:
        HOME_WRITES.flush()
        with suppress(OSError):  # a read-only disk
            record.unlink(missing_ok=True)


async def _open(home: Home, settings: MountSettings, clock: Clock, observer: Observer, stack: AsyncExitStack) -> _Parts:
    side = await stack.enter_async_context(open_read_side(home, clock, observer, with_beginnings=True))
    if settings.cache_folder is not None:
        await stack.enter_async_context(open_disk_cache(home, side, settings.cache_folder, settings.disk_cache_bytes))

    async def open_source(reference: VersionReference) -> VersionSource:
        parts.pauses.end()
        return await side.fetcher.open(adopted_version(side.reader, reference))

    def open_at_once(reference: VersionReference) -> VersionSource | None:
        parts.pauses.end()
        return side.fetcher.open_at_once(adopted_version(side.reader, reference))

    sources = Sources(
        open_source, open_at_once, side.prefetch, partial(_may_read, side), side.provider.ahead.note_opened
    )
    reader = ContentReader(sources, settings, observer)
    database_watch = FileWatch(*database_files(home.database))
    parts = _Parts(home, settings, side, reader, LoopWatch(clock, observer), database_watch, clock, observer)
    if not settings.read_only:
        writer, committer = await stack.enter_async_context(open_writer(home, side, reader, settings))
        parts.writer, parts.committer, parts.pauses = writer, committer, writer.journal.pauses
    return parts


async def _serve(parts: _Parts, record: Path, stack: AsyncExitStack, is_ready: Callable[[str], None]) -> None:
    """Answer the kernel until the mount is unmounted or stopped. `is_ready` gets a warning for the user, or ""."""
    with without_trio():  # pyfuse3 is an expensive adapter that no other command loads
        from collective.mount.kernel.session import run_mount

    home, side, settings, writer, observer = parts.home, parts.side, parts.settings, parts.writer, parts.observer
    background: list[asyncio.Task[None]] = []

    async def report_ready() -> None:
        if parts.committer is not None:
            await parts.committer.first_try()
        if warning := _certificate_warning(side, parts.clock.wall()):
            observer.warning("mount.certificates_not_valid", reason=warning)
        is_ready(warning)
        notify_service_manager("READY=1", f"ready: the library is at {settings.mountpoint}")

    def on_ready() -> None:
        if writer is not None:
            note_mountpoint(writer.journal.folder, settings.mountpoint)
        with suppress(OSError):  # a full disk: it is written later
            stack.enter_context(locked_file(lock := record.with_suffix(".lock")))
            parts.home.write_lock_note(lock)
            _write_record(record, _figures(parts))
        supervise(partial(_write_statistics, parts, record))
        background.append(group.create_task(report_ready()))

    def supervise(work: Work) -> None:
        background.append(group.create_task(restart_on_error(work, observer)))

    servers = [server for server in home.media_servers() if reads_mount(server, settings.mountpoint)]
    open_reader = partial(Reader.open, home.database, side.reader.own_domain)
    media = MediaServers(servers, settings, open_reader, observer, parts.clock)
    parts.media = media
    names, preparation = _shown(side, settings, stack)
    parts.merged = names if isinstance(names, MergedTree) else None
    space = ReadOnlySpace(side.reader, parts.clock).get if writer is None else writer.space
    library = Library(names, parts.reader.sources, _changes(side, media.changed), space, preparation)
    group = await stack.enter_async_context(asyncio.TaskGroup())
    supervise(parts.watch.run)
    supervise(partial(stay_connected, side))
    supervise(partial(watch_addresses, side.paths.network_changed))
    supervise(partial(stay_renewed, side.credentials, side.trust, home.identity, parts.clock, observer))
    if servers:
        supervise(media.run)
    if parts.committer is not None and writer is not None:
        # not restarted: it handles its own exceptions, and one during shutdown must not start it again
        background.append(group.create_task(parts.committer.run(writer)))
    with until_stopped() as stop:
        serving = group.create_task(
            run_mount(library, settings, observer, writer=writer, on_ready=on_ready, reader=parts.reader)
        )
        serving.add_done_callback(lambda _: stop.set())
        await stop.wait()
        serving.cancel()
        with suppress(asyncio.CancelledError):
            await serving
    for task in background:
        task.cancel()


def _certificate_warning(side: ReadSide, now: float) -> str:
    """Names are shown without certificates, and the rest works once they are valid: no reason to refuse the mount."""
    if side.credentials.count(now):
        return ""
    return (
        f"this machine's clock says {datetime.fromtimestamp(now, UTC).date()}, when this home's certificates are not"
        " valid: programs that read or write files in the mount may wait, and then fail. If that date is wrong, set it:"
        " sudo timedatectl set-ntp true; else see `collective status`"
    )


def _shown(side: ReadSide, settings: MountSettings, stack: AsyncExitStack) -> tuple[Names, Preparation | None]:
    """The library as it is, or one folder out of several homes'. Raises: Refused (nothing of that can be read here)."""
    side.reader.tree.load_eagerly()
    if not settings.merged:
        return side.reader.tree, None
    tree = MergedTree(side.reader, [MergedPath(*path) for path in settings.merged], side.fetcher.clock)
    stack.callback(tree.close)
    tree.list(tree.root().ino, limit=1)

    def lies_here(reference: VersionReference) -> bool:
        return side.reader.own_domain in side.reader.holders(reference.store_id, reference.version_id)

    choose = NearestVersion(
        tree, side.fetcher.probe, lies_here, side.fetcher.cache_rank, side.fetcher.has_failed
    ).choose
    return tree, Preparation(tree.prepare, choose, tree.list_names, tree.opened, tree.closed, tree.lists_quickly)


def _may_read(side: ReadSide, reference: VersionReference) -> bool:
    """A home may always read its own files, even after its removal from the federation."""
    is_own = any(store.feed_id == reference.store_id for store in side.reader.own_datastores())
    return is_own or side.reader.may_read_here(reference.store_id, side.fetcher.clock.wall())


async def restart_on_error(work: Work, observer: Observer) -> None:
    """Run background work until it is cancelled. An unexpected exception is logged and the work restarted, so that
    programs keep their open files."""
    while True:
        try:
            return await work()
        except Exception as error:
            observer.error("mount.unexpected", doing="background work", kind=type(error).__name__, reason=str(error))
            await asyncio.sleep(AGAIN_SECONDS)


async def _wait_for_upgrade(home: Home, observer: Observer) -> None:
    """After an update this process may start before its coordinator has converted the database."""
    reported = False
    while not is_upgraded(home.database):
        if not reported:
            observer.warning("mount.waiting", reason="the coordinator has not upgraded the database yet: start it")
            notify_service_manager("", "waits for the coordinator, which upgrades the database")
            reported = True
        await asyncio.sleep(POLL_SECONDS)


async def _wait_for_library(home: Home, directory: Path, observer: Observer, patience_seconds: float) -> None:
    """After the loss of this home's database the library comes back from the others. Until it is all there, media
    servers would believe that the rest was deleted. Raises: Misconfigured when that takes longer than someone waits."""
    if not is_returning(home.database):
        return
    observer.warning("mount.waiting", reason="this home's database was lost, and comes back from the other homes")
    notify_service_manager("", "waits for the library, which comes back from the other homes")
    mark_unmounted(directory)
    waited_seconds = 0.0
    while is_returning(home.database):
        if waited_seconds >= patience_seconds:
            raise Misconfigured(
                "this home's database was lost, and the library is not back from the other homes yet",
                "leave the coordinator running, and mount later; collective status says what helps",
            )
        await asyncio.sleep(POLL_SECONDS)
        waited_seconds += POLL_SECONDS


async def _wait_for_previous_mount(home: Home, directory: Path, clock: Clock, observer: Observer) -> None:
    """A process that was unmounted here may still be sending its journal. Until it has done so or ended, this mount
    would show those files empty or old."""

    def unsent_counts() -> list[int]:
        return [row["pending"] for row in home.read_mounts(in_any_container=True) if row["directory"] == str(directory)]

    if find_mount(directory) is not None or not unsent_counts():
        return
    deadline = clock.monotonic() + PREVIOUS_MOUNT_SECONDS
    while clock.monotonic() < deadline:
        await asyncio.sleep(STATISTICS_SECONDS)  # first: its record may be that old
        if not any(unsent_counts()):
            return
    observer.warning("mount.previous_unsent", reason="changes of the previous mount show here once it has sent them")


async def _write_statistics(parts: _Parts, record: Path) -> None:
    """Keep the mount's statistics up to date in its record, which `status` reads."""
    written: dict[str, object] = {}
    unchanged_looks, held = 0, (0, BOUND_SECONDS)
    while True:
        is_idle = unchanged_looks >= IDLE_LOOKS and not (parts.writer and parts.writer.journal.unsettled_count)
        await parts.pauses.next(STATISTICS_SECONDS, idle=is_idle)
        figures = _figures(parts, await asyncio.to_thread(parts.database_watch.change))  # its disk may hang
        is_unchanged = all(written.get(name) == value for name, value in figures.items() if name != "loop")
        unchanged_looks = unchanged_looks + 1 if is_unchanged else 0
        # delays below the bound differ in every minute: no reason to write to an SD card or wake a disk
        holds = parts.watch.report()
        now_held = holds.over_bound, max(holds.recent_seconds, BOUND_SECONDS)
        if is_unchanged and now_held == held:
            HOME_WRITES.retry()
        else:
            HOME_WRITES.save("mount", partial(_write_record, record, figures))
            written, held = figures, now_held


def _figures(parts: _Parts, database_change: str = "") -> dict[str, object]:
    settings, cache, writer = parts.settings, parts.side.fetcher.cache, parts.writer
    return {
        "directory": str(settings.mountpoint),
        "merged": [[os.fsdecode(path), owner] for path, owner in settings.merged],
        "read_only": settings.read_only,
        "cache": None
        if cache is None
        else {
            "folder": str(settings.cache_folder),
            "mount_point": str(cache.mount_point),
            "limit_bytes": settings.disk_cache_bytes,
            "read_bytes": cache.read_bytes,
            "lacks_room": cache.lacks_space,
            "trouble": cache.trouble,
        },
        "reads": parts.reader.statistics.reads,
        "reads_from_memory": parts.reader.statistics.reads - parts.reader.statistics.waited,
        "bytes_by_member": parts.side.fetcher.bytes_by_member(),
        "paths": parts.side.data_paths(),
        "pending": writer.write_back.unsent_records() if writer is not None else 0,
        "deferred_files": writer.write_back.deferred_count if writer is not None else 0,
        "trouble": parts.merged.trouble() if parts.merged else writer.trouble if writer else "",
        "database_replaced": bool(database_change),
        "disk_errors": {**(writer.journal.write_errors if writer else {}), **(cache.read_errors if cache else {})},
        "notify_failures": list(parts.media.failures.copy().values()) if parts.media is not None else [],
        "loop": holds_document(parts.watch.report()),
    }


def _write_record(record: Path, figures: dict[str, object]) -> None:
    document = {"pid": os.getpid(), "started": process_start(os.getpid())} | figures
    replace_file(record, json.dumps(document).encode() + b"\n", synced=False)


async def _changes(side: ReadSide, changed: Callable[[], None]) -> AsyncIterator[int]:
    """The change counter, each time it moved: reported by the coordinator's data connection, else seen in the database.
    `changed` is called then."""
    counter = side.reader.change_counter()
    joined = -1
    connection: DataConnection | None = None
    read: set[bytes] = set()
    side.fetcher.on_read = read.add
    while True:
        try:
            if connection is None or connection.is_closed:
                connection = await dial_own_coordinator(side)
            reported = list(islice(read, VERSIONS_PER_CALL))
            request = lane_pb2.EventsRequest(after=counter, read_versions=reported)
            read.clear()  # a lost report is harmless: a popular file is read again
            await EVENTS.ask(connection, request, EVENT_TIMEOUT_SECONDS)
        except CollectiveError:
            if connection is not None:
                await connection.close()
            connection = None
            await asyncio.sleep(POLL_SECONDS)
        fresh = side.reader.counters()
        if fresh.changes != counter:
            counter = fresh.changes
            if fresh.joined != joined:  # else no member was admitted or removed, and no machine revoked
                joined = fresh.joined
                side.refresh_trust()
            changed()
            yield counter
