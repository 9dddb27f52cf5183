"""`node`: a storage node in the foreground, by itself or as the child of its coordinator.

The child gets everything on its command line, and loads neither the settings' checks nor the catalogue: that is half of
its start.
"""

import json
import os
import stat
import sys
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import click
from click.core import ParameterSource

from collective.cli.arguments import (
    Pasted,
    address_option,
    complete_folder,
    config_option,
    current_folder,
    current_home,
)
from collective.cli.lazy import LazyGroup
from collective.cli.printing import note
from collective.core.errors import Misconfigured
from collective.core.file_lookup import exists, glob
from collective.core.sizes import parse_size
from collective.daemon.home_folder import EMBEDDED_NODE, HomeFolder, storage_place
from collective.daemon.node import NodeSettings, run_node
from collective.daemon.runtime import (
    CHILD_STOP_SECONDS,
    LogObserver,
    SystemClock,
    die_with_parent,
    logging_failure,
    run,
    until_parent_stops,
    until_stopped,
)
from collective.net.listeners import ports_named_by
from collective.transfer.nodes.limits import NodeLimits
lazy from collective.chunks.placement import label_warnings  # only a separate node needs these
lazy from collective.daemon.config import config_warnings, load_node_config

NODE_DATA_ADDRESS = "127.0.0.1:8003"


@click.command(
    cls=LazyGroup,
    invoke_without_command=True,
    table={
        "list": ("storage:list_command", "show this home's storage nodes"),
        "drain": ("storage:drain", "move all data of a node to the others"),
        "scrub": ("storage:scrub", "have the disks checked now"),
        "remove": ("storage:remove", "take an empty node out of this home"),
    },
)
@config_option("Configuration file (default: node.json in its home).")
@click.option(
    "--name", default="", type=Pasted(), metavar="NAME", help="The node's name (default: as enrolled, else node-01)."
)
@address_option(
    "--coordinator",
    "coordinator_endpoint",
    help="Where its coordinator accepts calls (default: the node looks for it).",
)
@click.option(
    "--storage",
    default="",
    metavar="SIZE",
    help="How much it may store, for example 20TB. Required here or in the configuration.",
)
@click.option(
    "--storage-path",
    default="",
    metavar="PLACE",
    shell_complete=complete_folder,
    help="Folder or s3://BUCKET/PREFIX for the stored data (default: `storage` in its home).",
)
@address_option("--lane", help="Where to accept data connections (default: as enrolled, else 127.0.0.1:8003).")
@click.option(
    "--label",
    "labels",
    multiple=True,
    metavar="KEY=VALUE",
    help="What is known of the machine: type=ssd, bandwidth=10Gbit/s. May be repeated.",
)
@click.option("--embedded", is_flag=True, hidden=True)
@click.option("--limits", default="", hidden=True)
@click.option("--coordinator-lane", default="", hidden=True)
@click.option("--parent", type=int, default=0, hidden=True)
@click.pass_context
def node(
    context: click.Context,
    config_file: Path | None,
    name: str,
    coordinator_endpoint: str,
    storage: str,
    storage_path: str,
    lane: str,
    labels: tuple[str, ...],
    embedded: bool,
    limits: str,
    coordinator_lane: str,
    parent: int,
) -> None:
    """Run a storage node on a further disk or machine, after `collective enroll` there.

    `list`, `drain` and `remove` are typed at the coordinator instead, `scrub` at a node's machine. They start nothing.
    """
    if context.invoked_subcommand:
        typed = [name for name in context.params if context.get_parameter_source(name) is ParameterSource.COMMANDLINE]
        if typed:
            options = ", ".join(one.opts[0] for one in context.command.params if one.name in typed)
            raise click.UsageError(f"{options} is for a node that is started, not for `{context.invoked_subcommand}`")
        return
    if parent:
        die_with_parent(parent)
    home = current_folder()
    with logging_failure(home.path, "node"):
        given = NodeSettings(
            name=name,
            coordinator=coordinator_lane or coordinator_endpoint,  # a coordinator of an earlier release passes both
            lane=lane,
            storage_path=storage_place(storage_path, home.path / "storage"),
            storage_bytes=parse_size(storage) if storage else 0,
            labels=parse_labels(labels),
        )
        if embedded:
            # a coordinator of an earlier release that is still running does not pass them
            figures = json.loads(limits) if limits else current_home(config_file).config().performance.limits
            settings = replace(
                given,
                name=name or EMBEDDED_NODE,
                lane=lane or NODE_DATA_ADDRESS,
                limits=NodeLimits(*figures),
                stop_seconds=CHILD_STOP_SECONDS,
            )
        else:
            settings = _with_configuration(given, home, config_file, has_path=bool(storage_path))
        if not settings.storage_bytes:
            raise Misconfigured(
                "the node does not know how much it may hold", "say it with --storage 20TB, or STORAGE_CAPACITY=20TB"
            )
        # a coordinator of an earlier release gives its node no stdin to wait for
        has_pipe = parent and not stat.S_ISCHR(os.fstat(0).st_mode)
        until = until_parent_stops if has_pipe else until_stopped
        observer = LogObserver(sys.stderr, kept=home.path / "node.log")

        async def serve() -> None:
            with until() as stop, ports_named_by("--node-lane" if embedded else "--lane"):
                await run_node(home, settings, SystemClock(), observer, stop)

        run(serve())


def parse_labels(pairs: Iterable[str]) -> dict[str, str]:
    """Parse KEY=VALUE pairs. A malformed one gets a note and no error, so that a node configured with it starts."""
    found = {}
    for pair in pairs:
        key, equals, value = (part.strip() for part in pair.partition("="))
        if key and equals:
            found[key.lower()] = value
        else:
            note(f"--label {pair} has no effect: write KEY=VALUE, such as type=ssd")
    return found


def _with_configuration(
    given: NodeSettings, home: HomeFolder, config_file: Path | None, has_path: bool
) -> NodeSettings:
    """Fill in what the command line left out: from the file, or as the node was enrolled."""
    enrolled = home.path / "node.json"
    config = load_node_config(config_file or enrolled)
    section = config.node
    all_labels = {**section.labels, **given.labels}
    for warning in (*config_warnings(config), *label_warnings(all_labels)):
        note(warning)
    own = load_node_config(enrolled, {}).node
    name = given.name or section.address.split("@")[0] or _default_name(home)
    _check_enrolled(home, name, own.address)
    return NodeSettings(
        name=name,
        coordinator=given.coordinator or section.coordinator_endpoint,
        lane=given.lane or section.lane or own.lane or NODE_DATA_ADDRESS,
        storage_path=given.storage_path if has_path else storage_place(section.storage_path, Path(given.storage_path)),
        storage_bytes=given.storage_bytes or section.storage_capacity,
        labels=all_labels,
        limits=NodeLimits(*config.performance.limits),
    )


def _default_name(home: HomeFolder) -> str:
    """The name of the certificate and key that were copied here, if there is just one pair; else the default name."""
    names = {path.stem for path in glob(home.identity, "[!.]*.key") if exists(path.with_suffix(".crt"))}
    return names.pop() if len(names) == 1 else EMBEDDED_NODE


def _check_enrolled(home: HomeFolder, name: str, enrolled_as: str) -> None:
    """Raises: Misconfigured where this machine has no certificate of that name."""
    if name == home.client_name:
        raise Misconfigured(
            f"{name} is enrolled as a client, which stores nothing",
            "enrol this machine as a node too. At the coordinator: collective enroll token --as NAME --type node",
        )
    if exists(home.identity / f"{name}.crt"):
        return
    if enrolled_as:
        raise Misconfigured(
            f"this machine is enrolled as {enrolled_as}, not as {name}",
            "correct --name, NODE_ADDRESS or `node.address`; or leave them out",
        )
    raise Misconfigured(
        f"{home.path} is not enrolled as a storage node yet",
        f"at the coordinator: collective enroll token --as {name if name != EMBEDDED_NODE else 'node-02'};"
        " it prints what to type here",
    )
