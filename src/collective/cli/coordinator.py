"""`coordinator`: the long-lived process in the foreground."""

import os
import shlex
import sys
from pathlib import Path

import click

from collective.cli.arguments import Pasted, address_option, complete_folder, config_option, current_home, typed_options
from collective.cli.join_by_invite import print_waiting
from collective.cli.printing import note
from collective.core.mount_table import is_volatile
from collective.core.sizes import parse_size
from collective.daemon.config_values import http_place
from collective.daemon.coordinator.context import CoordinatorSettings
from collective.daemon.coordinator.own_endpoints import EVERYWHERE_BY_DEFAULT
from collective.daemon.coordinator.process import run_coordinator
from collective.daemon.founding import found_by_environment
from collective.daemon.joining import finish_joining, kept_request
from collective.daemon.runtime import (
    LogObserver,
    SystemClock,
    die_with_parent,
    logging_failure,
    run,
)
from collective.net.endpoints import DEFAULT_PORT, join_host_port, parse_host_port

ONE_START = ("without", "come_back", "debug", "parent")


@click.command()
@click.option(
    "--federation",
    is_flag=True,
    help="Accept connections from other homes: listen on all addresses, not on 127.0.0.1 alone.",
)
@click.option(
    "--storage",
    default="",
    metavar="SIZE",
    help="Run a storage node too, and let it store this much, for example 25TB.",
)
@click.option(
    "--pledge",
    metavar="SIZE",
    help="How much of the storage other homes may use for their copies; 0 for nothing (default: all of it).",
)
@click.option(
    "--storage-path",
    default="",
    metavar="PLACE",
    shell_complete=complete_folder,
    help="Folder or s3://BUCKET/PREFIX for the stored data (default: `storage` in the home).",
)
@address_option(
    "--listen", help="Where to accept calls (default: 0.0.0.0:8001 with --federation, else 127.0.0.1:8001)."
)
@address_option("--lane", help="Where to accept data connections (default: the port after --listen).")
@address_option(
    "--node-lane", help="Where the storage node accepts data connections (default: the second port after --listen)."
)
@address_option(
    "--http", help="Where to serve metrics, probes and the dashboard (default: 127.0.0.1:9090); `none`: nowhere."
)
@config_option("Configuration file (default: config.json in the home).")
@click.option(
    "--without",
    multiple=True,
    type=Pasted(),
    metavar="MEMBER",
    help="After a restore of an old database: do not wait until this member has answered. May be repeated. With"
    " the id of a returned DataStore, as `status` names it: go on without its files.",
)
@click.option(
    "--open-ports/--no-open-ports",
    "open_ports",
    default=None,
    help="Let this home's router open the ports while it runs, so that homes elsewhere can connect (default: as"
    " configured, else no).",
)
@click.option(
    "--bwlimit",
    default="",
    metavar="RATE",
    help="How fast copies may leave this home, all together: 2M (bytes per second), 20Mbit/s, or by the time of day:"
    ' "08:00,512k 23:00,off".',
)
@click.option("--come-back", is_flag=True, help="Start again after `federation leave`.")
@click.option("--debug", is_flag=True, help="Also log every change, and every message exchanged with other members.")
@click.option("--parent", type=int, default=0, hidden=True)
def coordinator(
    federation: bool,
    storage: str,
    pledge: str | None,
    storage_path: str,
    listen: str,
    lane: str,
    node_lane: str,
    http: str,
    config_file: Path | None,
    without: tuple[str, ...],
    open_ports: bool | None,
    bwlimit: str,
    come_back: bool,
    debug: bool,
    parent: int,
) -> None:
    """Run this home's coordinator, the process that other members and this home's mounts connect to.

    It stays in the foreground and prints `ready` when it answers. Ctrl-C or SIGTERM stops it; nothing is lost.
    """
    if parent:
        die_with_parent(parent)
    home = current_home(config_file)
    with logging_failure(home.path, "coordinator"):
        if (pending := kept_request(home)) is not None:
            joined = run(finish_joining(home, pending, SystemClock(), print_waiting))
            note(f"this home is {joined.member_domain} now")
        elif founded := found_by_environment(home, SystemClock(), home.storage_path(storage_path)):
            note(
                f"there was no home at {home.path}: founded that of {founded},"
                " as FEDERATION_DOMAIN and MEMBER_DOMAIN say"
            )
        if not home.is_made:
            if bool(os.environ.get("FEDERATION_DOMAIN")) != bool(os.environ.get("MEMBER_DOMAIN")):
                note("founding a federation needs both FEDERATION_DOMAIN and MEMBER_DOMAIN")
            home.check()
        if is_volatile(home.path):
            note(f"{home.path} lies in memory, and is lost at a restart: `collective status` says how to move it")
        config = home.config()
        section = config.coordinator
        grpc_address = _place(listen or section.listen or (EVERYWHERE_BY_DEFAULT if federation else "127.0.0.1"))
        settings = CoordinatorSettings(
            listen=grpc_address,
            lane=_beside(grpc_address, 1, lane or section.lane),
            node_lane=_beside(grpc_address, 2, node_lane),
            storage_bytes=parse_size(storage) if storage else section.storage_capacity,
            pledge_bytes=section.pledge if pledge is None else parse_size(pledge),
            storage_path=home.storage_path(storage_path),
            without=tuple(map(str.lower, without)),
            come_back=come_back,
            http=http_place(http) or section.http,
            open_ports=config.network.open_ports if open_ports is None else open_ports,
            start_line=_start_line(home.storage_path(storage_path), config_file),
            bwlimit=bwlimit,
        )
        observer = LogObserver(sys.stderr, debug=debug, kept=home.path / "coordinator.log")
        run(run_coordinator(home, settings, SystemClock(), observer))


def _start_line(storage_path: str, config_file: Path | None) -> str:
    """The command with the options that were typed, except those that apply to one start only."""
    paths = {"storage_path": storage_path, "config_file": config_file and config_file.absolute()}
    return shlex.join(["coordinator", *typed_options(**paths, **dict.fromkeys(ONE_START))])


def _place(address: str, default_port: int = DEFAULT_PORT) -> str:
    """HOST:PORT as typed; the port may be left out. Raises: Misconfigured."""
    return join_host_port(*parse_host_port(address, default_port))


def _beside(address: str, step: int, given: str) -> str:
    """HOST:PORT as `given`. It defaults to the host of `address` and to its port plus `step`, or to port 0 (any free
    one) where `address` has port 0."""
    host, port = parse_host_port(address)
    port = port + step if port else 0
    return _place(given, port) if given else join_host_port(host, port)
