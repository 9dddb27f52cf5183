"""The storage node's process: opens its disk, serves data connections, stays registered with its coordinator."""

import asyncio
import os
import shlex
import shutil
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from collective.chunks import ChunkStore, OtherDisk, Scrubber, is_served
from collective.chunks.disk import MARKER
from collective.chunks.object_index import has_index
from collective.core.clock import Clock
from collective.core.disk_errors import HUNG_HINT
from collective.core.disk_threads import SPIN_UP_SECONDS, ElasticPool
from collective.core.errors import CollectiveError, Misconfigured
from collective.core.file_lookup import exists
from collective.core.full_seconds import sleep_about
from collective.core.mount_table import is_volatile, library_around, real_directory
from collective.core.observe import Observer
from collective.core.pools import paths_on_branches
from collective.core.printable import quote
from collective.core.whole_files import replace_file, text_or_empty
from collective.daemon.certificates import stay_renewed
from collective.daemon.container import check_on_volume
from collective.daemon.event_loop_monitor import LoopWatch
from collective.daemon.home_folder import HomeFolder, bucket_of
from collective.daemon.node_registration import Places, Registration, fixed_places
from collective.daemon.own_disks import (
    SUFFIX,
    folder_id,
    has_unused_disk,
    misplaced_disk_hint,
    note_disk,
    note_limits,
    note_owner,
    noted_disk,
    refuse_damaged_marker,
    refuse_other_owner,
)
from collective.daemon.runtime import STOP_SECONDS, exit_within, ready
from collective.identity import Credentials, TrustStore
from collective.identity.trust import certified_key_hash
from collective.net.data.dial import PATIENT_SECONDS, Dialer
from collective.net.data.server import DataServer
from collective.net.endpoints import DEFAULT_PORT, join_host_port, parse_host_port
from collective.net.paths.table import PathTable
from collective.transfer.nodes.limits import NodeLimits
from collective.transfer.nodes.service import NodeService, node_handlers
from collective.transfer.nodes.ticket_sessions import NodePolicy
from collective.wire import control_pb2
lazy from collective.daemon.coordinator_search import CoordinatorSearch  # the coordinator's own node never needs it
lazy from collective.daemon.object_stores import open_bucket  # its library is of use to these nodes alone

SCRUB_SECONDS = 8.0  # between two portions …
SCRUB_CHUNKS = 128  # … of so many chunks at most
SCRUB_BYTES_PER_SECOND = 8e6  # 20 TB in a month
SCRUB_ROUND_SECONDS = 30 * 86400.0  # of running time: the date may be wrong at any start
SCRUB_NOTED_SECONDS = 3600.0  # so much is checked again after a crash
RESERVE_FRACTION = 50  # one part in this many of the disk stays free, for the file system's own good
RESERVE_LIMIT_BYTES = 5_000_000_000


@dataclass(frozen=True)
class NodeSettings:
    """`name` is the local part of the node's address; `coordinator` HOST:PORT, "" to look for it."""

    name: str
    coordinator: str
    lane: str
    storage_path: str  # a folder, or s3://BUCKET/PREFIX
    storage_bytes: int
    labels: dict[str, str] = field(default_factory=dict)
    limits: NodeLimits = field(default_factory=NodeLimits)
    stop_seconds: float = STOP_SECONDS


async def run_node(
    home: HomeFolder, settings: NodeSettings, clock: Clock, observer: Observer, stop: asyncio.Event
) -> None:
    """Serve until `stop` is set. Raises: Misconfigured (home, disk, port)."""
    asyncio.get_running_loop().set_default_executor(ElasticPool())
    credentials = Credentials.load(home.identity, settings.name)
    own = credentials.identity
    trust = TrustStore(credentials.root, own.member_domain)
    trust.add_member(credentials.member_ca)
    policy = NodePolicy(member_domain=own.member_domain)
    dial = Dialer(credentials, trust, PathTable(clock), clock, PATIENT_SECONDS)  # a tunnel takes twice the round trips
    coordinator = settings.coordinator and join_host_port(*parse_host_port(settings.coordinator, DEFAULT_PORT))
    places, on_found = _coordinator_places(home, own.member_domain, coordinator)
    registration = Registration(dial, credentials, policy, trust, home.identity, clock, observer, on_found)

    async def limit_stop() -> None:
        await stop.wait()
        if not bucket_of(settings.storage_path)[0]:  # calls to an object store have timeouts
            exit_within(settings.stop_seconds, observer)

    stopping = asyncio.create_task(limit_stop())
    opening = asyncio.create_task(_open_store(home, settings, credentials, clock))
    store = await _opened(opening, settings.storage_path, partial(registration.report_problem, places))

    watch, scrubber = LoopWatch(clock, observer), Scrubber(store, SCRUB_BYTES_PER_SECOND, SCRUB_ROUND_SECONDS)
    scrub_note = home.path / f"{settings.name}.checked"
    service = NodeService(
        store,
        policy,
        clock,
        observer,
        dial,
        settings.storage_path,
        watch.report,
        settings.limits,
        lambda untrusted: trust.set_untrusted(
            untrusted.members, [(machine.member, machine.key_hash) for machine in untrusted.machines]
        ),
        scrubber.state if store.backend.is_scrubbed else None,
        not bucket_of(settings.storage_path)[0] and await asyncio.to_thread(is_volatile, Path(settings.storage_path)),
        scrub_note.unlink,
    )
    server = DataServer(credentials, trust, node_handlers(service), clock=clock, observer=observer)
    try:
        host, port = parse_host_port(settings.lane, DEFAULT_PORT + 2)
        port = await server.start(host, port)
        request = control_pb2.RegisterNodeRequest(
            federated_address=str(own.address),
            capacity=settings.storage_bytes,
            labels=settings.labels,
            storage_path=settings.storage_path,
            reads_many_layouts=True,
            folder_id=await asyncio.to_thread(folder_id, Path(settings.storage_path)),
            limits_reads=settings.limits.limit_reads,
            instance_id=service.instance_id,
        )
        async with asyncio.TaskGroup() as group:
            registering = group.create_task(registration.keep(request, places, host, port))
            observer.info("node.ready", address=join_host_port(host, port), storage_path=settings.storage_path)
            ready(f"ready: {own.address} on {host}:{port}, chunks in {settings.storage_path}")
            background = [
                registering,
                group.create_task(_scrub(scrubber, scrub_note, clock, observer)),
                group.create_task(watch.run()),
                group.create_task(stay_renewed(credentials, trust, home.identity, clock, observer)),
            ]
            await stopping
            for task in background:
                task.cancel()
    finally:
        await server.stop()
        await service.push_connections.close()
        await store.close()


async def _opened(
    opening: asyncio.Task[ChunkStore], path: str, report: Callable[[CollectiveError], Awaitable[None]]
) -> ChunkStore:
    """Wait for the store, and `report` that it takes long or fails. Raises: Misconfigured."""
    while not (await asyncio.wait([opening], timeout=SPIN_UP_SECONDS))[0]:
        await report(Misconfigured(f"{path} is still being opened", f"a large disk takes minutes; else {HUNG_HINT}"))
    if isinstance(error := opening.exception(), CollectiveError):
        await report(error)
    return opening.result()


async def _scrub(scrubber: Scrubber, note: Path, clock: Clock, observer: Observer) -> None:
    """Verify every stored chunk once a month, at a low rate, and quarantine broken ones. The file `note` keeps the
    position, the time until the next round and the end of the last over a restart; deleting it starts the next round.

    Raises: Misconfigured when the store has to be reopened, as after a disk was away.
    """
    store, noted_at = scrubber.store, clock.monotonic()
    with suppress(ValueError):
        position, wait, finished, *_ = *text_or_empty(note).split(" "), "", ""
        scrubber.position, scrubber.wait_seconds = bytes.fromhex(position), min(int(wait or 0), SCRUB_ROUND_SECONDS)
        scrubber.finished_at = int(finished or 0)

    def keep_position() -> None:
        with suppress(OSError):  # on a full disk it stays as it was
            text = f"{scrubber.position.hex()} {scrubber.wait_seconds:.0f} {scrubber.finished_at:.0f}"
            replace_file(note, text.encode(), synced=False)

    try:
        while True:
            await asyncio.to_thread(store.look)
            if store.backend.is_scrubbed:
                for finding in await asyncio.to_thread(scrubber.tick, clock.monotonic(), SCRUB_CHUNKS, clock.wall()):
                    observer.error("node.chunk_broken", chunk=finding.chunk_id.hex(), reason=finding.reason)
            if is_removed := not exists(note):
                scrubber.wait_seconds = 0.0
            if is_removed or clock.monotonic() - noted_at >= SCRUB_NOTED_SECONDS:
                noted_at = clock.monotonic()
                await asyncio.to_thread(keep_position)
            await sleep_about(SCRUB_SECONDS)
    finally:
        if not os.path.exists(note):  # deleted since the last portion
            scrubber.wait_seconds = 0.0
        keep_position()


def _coordinator_places(home: HomeFolder, domain: str, named: str | None) -> tuple[Places, Callable[[str], None]]:
    """The `places` and `on_found` of a `Registration`. An address that the user has `named` is not saved."""
    if named:
        return fixed_places(named), lambda place: None
    search = CoordinatorSearch(home, domain)
    return search.places, search.found


def reserve_bytes(storage_bytes: int, disk_bytes: int) -> int:
    """What stays free on a disk that may be smaller than the storage that is offered (0: its size is not known)."""
    return min((min(storage_bytes, disk_bytes) or storage_bytes) // RESERVE_FRACTION, RESERVE_LIMIT_BYTES)


def disk_size_bytes(folder: Path) -> int:
    """Of the file system where a folder is or will be; 0 when that does not say."""
    for place in (folder.absolute(), *folder.absolute().parents):
        with suppress(OSError):
            return shutil.disk_usage(place).total
    return 0


def refuse_other_backend(home: HomeFolder, node: str, place: str) -> None:
    """A node that went from a disk to a bucket, or back, would start empty, and its home would report all as lost.
    One that has had both may use either. Blocks. Raises: Misconfigured."""
    disk_note, index = home.path / f"{node}.disk", home.path / f"{node}.bucket"
    is_bucket = bool(bucket_of(place)[0])
    if is_bucket and exists(disk_note) and not has_index(index) and not has_unused_disk(home, node):
        disk = noted_disk(home, node)
        raise Misconfigured(
            f"{node} has its chunks in {disk or 'a folder'}, not in {place}",
            "start it as before, and give the bucket a node of its own: collective enroll token --as NAME; "
            f"if that disk is gone for good: rm {quote(str(disk_note))}. If the bucket was this node's before a"
            " recovery, remove that file as well. What was stored since lies on the disk alone: enrol a further node,"
            f" and start it with --storage-path {quote(disk or 'FOLDER')}",
        )
    if not is_bucket and not exists(disk_note) and has_index(index):
        raise Misconfigured(
            f"{node} has its chunks in a bucket, not in {place}",
            "start with --storage-path s3://BUCKET/PREFIX as before; "
            f"if that bucket is empty or gone for good: rm -r {quote(str(index))}",
        )


async def _open_store(home: HomeFolder, settings: NodeSettings, credentials: Credentials, clock: Clock) -> ChunkStore:
    """Open the bucket, or the disk."""
    await asyncio.to_thread(refuse_other_backend, home, settings.name, settings.storage_path)
    address, ca_key_hash = str(credentials.identity.address), certified_key_hash(credentials.member_ca)
    if not bucket_of(settings.storage_path)[0]:
        return await _open_disk(home, settings, ca_key_hash)
    bucket = await asyncio.to_thread(
        open_bucket, home, settings.name, address, ca_key_hash, settings.storage_path, clock
    )
    if await asyncio.to_thread(has_unused_disk, home, settings.name):  # a start without the option must not go back
        for suffix in (".disk", SUFFIX):
            with suppress(OSError):
                (home.path / f"{settings.name}{suffix}").unlink()
    return ChunkStore(bucket, settings.storage_bytes)


async def _open_disk(home: HomeFolder, settings: NodeSettings, ca_key_hash: bytes) -> ChunkStore:
    """Open the disk, and remember its marker, so that nothing is written into the mount point while the disk is not
    mounted.

    `ca_key_hash` identifies the home that owns the disk.
    """
    folder = Path(settings.storage_path)
    remembered = home.path / f"{settings.name}.disk"
    expected = remembered.read_text(errors="replace").strip() if exists(remembered) else None
    reserve = reserve_bytes(settings.storage_bytes, await asyncio.to_thread(disk_size_bytes, folder))
    if around := await asyncio.to_thread(lambda: library_around(real_directory(folder))):
        raise Misconfigured(
            f"{folder} lies in the library at {around.mountpoint}, which would store its own chunks without end",
            "give --storage-path a folder on a disk",
        )
    if expected is None:
        await asyncio.to_thread(check_on_volume, folder, "--storage-path and STORAGE_PATH", "/storage")
    branches = await asyncio.to_thread(paths_on_branches, folder)
    if expected is None or len(branches) > 1:  # a pool's marker is that of one branch
        await asyncio.to_thread(refuse_other_owner, folder, ca_key_hash)
    try:
        store = await asyncio.to_thread(
            ChunkStore.open,
            folder,
            capacity_bytes=settings.storage_bytes,
            reserve_bytes=reserve,
            expected_marker=expected,
        )
    except OtherDisk as error:
        await asyncio.to_thread(refuse_damaged_marker, remembered, folder)
        before = noted_disk(home, settings.name)
        moved = before and Path(before) != folder.absolute()
        if moved and await asyncio.to_thread(is_served, Path(before)):
            raise Misconfigured(
                f"{settings.name} of this home runs already, with its disk at {before}",
                "a further disk needs a name of its own. At the coordinator: collective enroll token --as node-02",
            ) from error
        mend = f"start with --storage-path {quote(before)} as before" if moved else error.hint
        if moved and not await asyncio.to_thread(os.path.lexists, folder / MARKER):  # else it is another node's
            mend += f"; or move the storage: {shlex.join(['rsync', '-a', f'{before}/', f'{folder.absolute()}/'])}"
        mend = await asyncio.to_thread(misplaced_disk_hint, folder.absolute(), expected or "", ca_key_hash) or mend
        gone = f"rm {quote(str(remembered))}"
        raise Misconfigured(error.message, f"{mend}; if that disk is gone for good: {gone}") from error
    if expected is None:
        replace_file(remembered, f"{store.backend.marker}\n".encode(), 0o600)
    note_disk(home, settings.name, folder)
    note_limits(home, settings.name, limits_reads=settings.limits.limit_reads)
    await asyncio.to_thread(note_owner, folder, ca_key_hash)
    return store
