"""The coordinator process: opens the home, starts all services, and serves until it gets the signal to stop."""

import asyncio
import json
import math
import os
import threading
from collections.abc import Coroutine, Iterator, Mapping
from contextlib import suppress
from functools import partial

from collective import __version__
from collective.catalog import Catalog
from collective.catalog.database.damage import begin_recheck, end_recheck, needs_recheck
from collective.catalog.state.integrity import check_database
from collective.core.clock import Clock
from collective.core.disk_threads import ElasticPool
from collective.core.errors import Misconfigured
from collective.core.full_seconds import IDLE_SECONDS, sleep_about
from collective.core.observe import Observer
from collective.daemon.child_processes import NodeChild, keep_recovering_journals
from collective.daemon.coordinator.background import at_changes, guarded, periodically
from collective.daemon.coordinator.ballast import adjust_ballast
from collective.daemon.coordinator.config_changes import start_warnings
from collective.daemon.coordinator.context import CoordinatorSettings, HomeContext, open_context
from collective.daemon.coordinator.health_watch import HealthWatch
from collective.daemon.coordinator.wiring import CoordinatorServices
from collective.daemon.dashboard_link import dashboard_token, make_dashboard_token
from collective.daemon.file_watch import FileWatch, database_files
from collective.daemon.home import Home
from collective.daemon.home_folder import EMBEDDED_NODE, HomeFolder
from collective.daemon.mdns import is_wanted
from collective.daemon.own_addresses import watch_addresses
from collective.daemon.runtime import STOP_SECONDS, exit_within, ready, until_stopped
from collective.daemon.service_manager import unit_start_line
from collective.health.access_document import access_document
from collective.net.data.guests import GuestService
from collective.net.data.server import DataServer
from collective.net.endpoints import is_loopback, join_host_port, parse_host_port, reached_from_here
from collective.net.listeners import ports_named_by
from collective.net.rpc import client  # noqa: F401  # `PeerCalls` would load it late, perhaps after an upgrade
from collective.net.rpc.server import RpcServer
from collective.transfer.nodes.record import EmbeddedNode
from collective.web import SharedReport, StatusSources
from collective.wire import feed_pb2, lane_pb2

NODE_START_SECONDS = 20.0
STOP_GRACE_SECONDS = 2.0
HOME_CHECK_SECONDS = 4.0
RECHECK_SECONDS = 60.0  # after a check of the database that could not be completed
LAST_PAGES_SECONDS = 10.0  # for an object store at the stop

Job = Coroutine[object, object, None]  # runs for as long as the coordinator


async def run_coordinator(home: Home, settings: CoordinatorSettings, clock: Clock, observer: Observer) -> None:
    """Serve until a signal or `federation leave` stops it. Raises: Misconfigured, Conflict (home or port in use)."""
    asyncio.get_running_loop().set_default_executor(ElasticPool())
    with until_stopped() as stop, home.locked():
        home.write_lock_note(home.lock)
        if home.has_left() and not settings.come_back:
            raise Misconfigured("this home left the federation", f"to come back: {home.start_line}")
        adjust_ballast(home.path / "ballast")
        home.come_back()
        home.note_config_file()
        was_killed = os.path.lexists(home.socket)  # or the machine lost power
        observer.info("coordinator.started", version=__version__, after_unclean_stop=was_killed)
        begin_recheck(home.database)
        context = open_context(home, clock, observer, settings)
        context.catalog.writer.member_responses.excused.update(settings.without)
        parts = CoordinatorServices(context, stop.set)
        for warning in start_warnings(context):
            observer.warning("config.warning", message=warning)
        handlers = parts.handlers()
        grpc_server = RpcServer(handlers, context.trust, clock, observer)
        guests = GuestService(parts.membership.guests.answer, clock, observer)
        server = DataServer(
            context.home_keys.coordinator,
            context.trust,
            parts.data_handlers(handlers, grpc_server.answered),
            clock=clock,
            observer=observer,
            guests=guests,
            calls=grpc_server.take,
            arrivals=parts.inbound.arrivals,
        )
        try:
            await context.ask_separate_nodes()
            parts.writing.leases.look()  # find orphaned journals before a mount can ask for a lease
            data_host, data_port = parse_host_port(settings.lane)
            await grpc_server.start()
            with ports_named_by("--listen"):  # either port answers both
                grpc_port = await server.start(*parse_host_port(settings.listen))
                data_port = await server.start(data_host, data_port)
            here = feed_pb2.Endpoint(
                type="lan",
                grpc=reached_from_here(parse_host_port(settings.listen)[0], grpc_port),
                lane=reached_from_here(data_host, data_port),
            )
            home.note_listening(here)
            await grpc_server.start_unix(home.socket)
            await _serve(parts, server, here, _sources(parts, grpc_server), stop)
        finally:
            await parts.storage.stop()
            await grpc_server.stop(STOP_GRACE_SECONDS)
            await server.stop()
            if stop.is_set():  # the pages of the last changes, also during a pause after a failure
                with guarded(observer, "page backup"):
                    await parts.snapshots.page_backup.tick(math.inf)
                    if bucket_pages := parts.snapshots.bucket_pages:
                        with suppress(TimeoutError):
                            await asyncio.wait_for(bucket_pages.tick(math.inf), LAST_PAGES_SECONDS)
            await parts.close()
            with suppress(OSError):  # also on a read-only disk; the next start replaces it
                home.socket.unlink()
            observer.info("coordinator.stopped")


async def _serve(
    parts: CoordinatorServices, server: DataServer, here: feed_pb2.Endpoint, sources: StatusSources, stop: asyncio.Event
) -> None:
    """`here`: the ports that are listened on, as this machine reaches them."""
    context, settings, leases = parts.context, parts.context.settings, parts.writing.leases
    async with asyncio.TaskGroup() as group:
        tasks: list[asyncio.Task[None]] = []

        def begin(*jobs: Job) -> None:
            tasks.extend(map(group.create_task, jobs))

        async def start() -> None:
            if settings.storage_bytes:
                begin(_own_node(context, here).run())
                if await context.nodes.wait_registered(NODE_START_SECONDS):
                    await context.nodes.refresh()
                else:  # a slow disk, a clock that is not set yet: it goes on trying, and the rest works meanwhile
                    log = context.nodes.embedded.log
                    context.observer.warning("node.late", seconds=NODE_START_SECONDS, log=log)
            maintenance = parts.maintenance()
            await maintenance.begin()
            begin(*_network_jobs(parts, server, here), maintenance.run(), *_library_jobs(parts))
            if context.nodes.all() or not settings.storage_bytes:
                context.home.note_start(unit_start_line() or settings.start_line)
            place = join_host_port(parse_host_port(settings.listen)[0], parse_host_port(here.grpc)[1])
            ready(f"ready: {context.own.address} on {place}")

        begin(
            context.certificates.run(parts.gossip.states, context.peer_directory),
            parts.http.run(settings.http, context.config.coordinator.http_names, sources),
            _watch_home(context.home, context.catalog),
            keep_recovering_journals(context.home.path, leases, context.clock, context.observer),
            start(),  # a task, so that the wait for the node delays no stop
        )
        await stop.wait()
        await leases.close()  # mounts flush their changes while the node still runs
        exit_within(STOP_SECONDS, context.observer, context.home.lock, context.home.path)
        for task in tasks:
            task.cancel()


def _own_node(context: HomeContext, here: feed_pb2.Endpoint) -> NodeChild:
    """The storage node that this coordinator starts; the directory of nodes knows what it is to be called."""
    settings, log = context.settings, context.home.path / "node.log"
    arguments = ["--home", str(context.home.path), "node", "--embedded", "--coordinator", here.grpc]
    arguments += ["--storage", str(settings.storage_bytes), "--storage-path", settings.storage_path]
    arguments += ["--limits", json.dumps(context.config.performance.limits), "--lane", settings.node_lane]
    child = NodeChild(arguments, log, context.clock, context.observer)
    address = f"{EMBEDDED_NODE}@{context.own.member_domain}"
    context.nodes.embedded = EmbeddedNode(
        address,
        parse_host_port(settings.node_lane)[1],
        str(log),
        lambda: child.error if child.error[0] else context.nodes.start_problems.get(address, ("", "")),
    )
    return child


def _network_jobs(parts: CoordinatorServices, server: DataServer, here: feed_pb2.Endpoint) -> Iterator[Job]:
    """What keeps this home reachable, and in touch with the others."""
    context, settings = parts.context, parts.context.settings
    host = parse_host_port(settings.listen)[0]
    port, data_port = parse_host_port(here.grpc)[1], parse_host_port(here.lane)[1]
    to_open, own_ports = [port, data_port], dict[int, str]()
    if settings.storage_bytes:
        node_host, node_port = parse_host_port(settings.node_lane)
        own_ports[lane_pb2.LINE_NODE] = reached_from_here(node_host, node_port)
        if node_port and node_host != "127.0.0.1":
            to_open.append(node_port)  # it is faster to read from than its coordinator
    if not settings.open_ports and all(end.type == "lan" for end in context.endpoints) and not is_loopback(host):
        hint = "--open-ports has the router open this home's ports; or forward them there"
        context.observer.warning("outside.not_reachable", reason="only this network's addresses are known", hint=hint)
    yield parts.inbound.run(to_open if settings.open_ports else [], own_ports, server)
    yield watch_addresses(parts.inbound.moved)
    yield parts.gossip.run()
    yield parts.handshakes.run()
    yield _report_refusals(parts)
    if is_wanted(context.config.network.mdns, host):
        yield parts.local_discovery.run(host, port, data_port)


async def _recheck_database(home: Home, observer: Observer) -> None:
    """While the database is marked for a check, check it; the check records the damage that it finds."""
    is_stopping = threading.Event()

    def check() -> None:
        with home.reading() as reader:
            check_database(reader, is_stopping.is_set)

    try:
        while needs_recheck(home.database):
            with guarded(observer, "database check"):
                await asyncio.to_thread(check)
                end_recheck(home.database)
            await asyncio.sleep(RECHECK_SECONDS)
    finally:
        is_stopping.set()


def _library_jobs(parts: CoordinatorServices) -> Iterator[Job]:
    """The jobs that keep the library whole and watch over it. Figures are the seconds between two rounds."""
    context, catalog, storage = parts.context, parts.context.catalog, parts.storage
    look = partial(parts.status.look, fresh=False)
    health = HealthWatch(look, context.history, context.home.save_health, parts.alerts, context.clock, context.observer)
    yield _recheck_database(context.home, context.observer)
    yield parts.watch.run()
    yield health.run()
    yield at_changes(catalog, "rollback recovery", parts.rollback_recovery.tick, 0.25, 1.0)
    yield at_changes(catalog, "hand back", parts.superseded_sender.tick, 0.25, 5.0)
    yield at_changes(catalog, "snapshots", parts.snapshots.tick, 1.0, idle_seconds=30.0)
    if bucket_pages := parts.snapshots.bucket_pages:
        yield at_changes(catalog, "page backup", bucket_pages.tick, 8.0)  # each upload costs money
    yield parts.writing.run()
    yield storage.deletion.run()
    yield at_changes(catalog, "copies", storage.copies.tick, hurry=context.copy_waiters)
    yield storage.copies.pacer.run()
    yield at_changes(catalog, "loss detection", storage.chunk_repair.losses.tick)
    yield at_changes(catalog, "chunk repair", storage.chunk_repair.tick)
    # `put --level two` waits for the answers
    yield at_changes(catalog, "questions", storage.examiner.tick, 0.01)
    yield at_changes(catalog, "overflow", storage.overflow.tick, 1.0)
    yield at_changes(catalog, "adoption", lambda now: parts.commands.adopt_inherited(), 1.0)
    yield periodically(catalog, "node drain", storage.drain.tick, 4.0)
    yield periodically(catalog, "pins", storage.kept_copies.tick, 8.0, storage.kept_copies.pins_changed)
    yield periodically(catalog, "orphaned copies", storage.orphaned_copies.tick, 8.0)
    yield periodically(catalog, "popular copies", lambda now: storage.popular_copies.tick(), 60.0)
    yield periodically(catalog, "storage tiers", lambda now: storage.tiers.tick(), 60.0)


async def _watch_home(home: HomeFolder, catalog: Catalog) -> None:
    """End the coordinator when its home is deleted, moved or replaced, or its disk fails. Raises: Misconfigured.

    A deleted database stays usable, but nothing that it takes in is kept when the coordinator ends. One whose sync
    failed accepts nothing until it is opened again. Without the lock file an earlier release could write the home's
    feeds, and without the socket no command or mount reaches this process.
    """
    database, lock_and_socket = FileWatch(*database_files(home.database)), FileWatch(home.lock, home.socket)
    while not (database.change() or lock_and_socket.change()):
        await sleep_about(HOME_CHECK_SECONDS)
        catalog.database.check()
    if not os.path.exists(home.database):
        raise Misconfigured(
            f"{home.path} was deleted or moved while its coordinator ran",
            "put the folder back, or a backup of it, and start the coordinator again",
        )
    if change := database.change():
        raise Misconfigured(
            f"the database in {home.path}, or its log, was {change} while its coordinator ran",
            "start the coordinator again; stop it first when you restore a backup",
        )
    raise Misconfigured(
        f"{home.lock} or {home.socket.name} beside it was deleted or replaced while the coordinator ran",
        "start the coordinator again; neither file needs to be deleted, not even after a crash",
    )


async def _report_refusals(parts: CoordinatorServices) -> None:
    """Log once that all other members refuse this machine, for the person who started it."""
    while not (reasons := parts.refusals()):
        await sleep_about(IDLE_SECONDS)
    for reason in reasons:
        parts.context.observer.error("home.access_lost", reason=reason)


def _sources(parts: CoordinatorServices, server: RpcServer) -> StatusSources:
    """The data of the web pages."""
    context = parts.context
    if not dashboard_token(context.home):
        with suppress(Misconfigured):  # a full disk; the command makes one later
            make_dashboard_token(context.home)
    nodes = context.nodes

    async def access() -> Mapping[str, object]:
        sent = parts.storage.copies.sent.copy()
        document = await asyncio.to_thread(access_document, context.catalog, context.clock.wall(), sent)
        return {**document, "mounts": await asyncio.to_thread(context.home.read_mounts, in_any_container=True)}

    return StatusSources(
        # with the nodes' last answers: waiting for one that hangs takes longer than Prometheus waits for a scrape
        report=SharedReport(partial(parts.status.look, fresh=False), context.clock),
        not_ready=lambda: "the storage node has not started yet" if nodes.embedded.log and not nodes.all() else "",
        token=lambda: dashboard_token(context.home),
        access=SharedReport(access, context.clock),
        now=context.clock.wall,
        answer_times=parts.gossip.answer_times.copy,
        paths=lambda: [
            row
            for row in context.paths.to_members()
            if row[0] != context.own.member_domain and context.trust.is_trusted(row[0])
        ],
        calls=lambda: dict(server.answered),
    )
