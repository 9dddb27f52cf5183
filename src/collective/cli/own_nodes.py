"""`node list`, `node drain`, `node remove`, `layout show`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import click

from collective.cli.arguments import current_folder, json_option
from collective.cli.calls import call
from collective.cli.enroll import revoke_machine
from collective.cli.printing import print_json, say
from collective.cli.report_text import ask_report, moved_line
from collective.cli.space_lines import pledge_lines
from collective.core.errors import NotFound, Refused
from collective.core.sizes import format_count, format_size
from collective.daemon.runtime import run
from collective.wire import control_pb2


@click.command("list")
@json_option
def list_command(as_json: bool) -> None:
    """Show this home's storage nodes: where they keep their data, how much, and whether they answer."""
    report = run(ask_report(current_folder(), connections=False))
    if as_json:
        print_json({"running": report["running"], "nodes": report["nodes"]})
        return
    for line in _node_lines(report):
        say(line)


@click.command()
@click.argument("name")
@click.option("--undo", is_flag=True, help="Use the node again.")
@json_option
def drain(name: str, undo: bool, as_json: bool) -> None:
    """Move all data of the node NAME to this home's other nodes, and give it nothing new.

    It goes on in the background, also after a restart; `collective node list` shows how far it is.
    """
    request = control_pb2.DrainNodeRequest(name=name, undo=undo)
    call(current_folder(), request, control_pb2.DrainNodeReply, need_running=True)
    if as_json:
        print_json({"name": name, "draining": not undo})
    elif undo:
        say(f"{name} is used again.")
    else:
        say(f"{name} is being emptied. When `collective node list` shows that it is: collective node remove {name}")


@click.command()
@click.argument("name")
@json_option
def remove(name: str, as_json: bool) -> None:
    """Take the node NAME out of this home, once it is empty. Its certificate is void then, and its name free."""
    home = current_folder()
    nodes = run(ask_report(home, connections=False))["nodes"]
    node = next((node for node in nodes if node["address"].partition("@")[0] == name), None)
    if node is None:
        raise NotFound(f"this home has no storage node {name}", "`collective node list` shows them")
    if not node["answers"] or node["chunks"]:
        left = f"still has {format_size(node['used_bytes'])}" if node["answers"] else "does not answer"
        raise Refused(
            f"{name} {left}",
            f"to move its data: collective node drain {name}; if its disk is gone: collective enroll revoke {name}",
        )
    revoke_machine(home, control_pb2.RevokeMachineRequest(name=name, reason="removed"))
    if as_json:
        print_json({"name": name, "removed": True})
    else:
        say(f"{name} is removed. Stop it on its machine.")


@click.group()
def layout() -> None:
    """Where data lies."""


@layout.command()
@json_option
def show(as_json: bool) -> None:
    """Show who holds how much: this home's nodes and other homes; and what is on its way."""
    report = run(ask_report(current_folder(), connections=False))
    if as_json:
        said = ("path", "owner", "copies_by_member", "moved_files", "moved_bytes")
        stores = [{name: store.get(name, 0) for name in said} for store in report["datastores"]]
        parts = {name: report.get(name) for name in ("nodes", "pledges", "transfers")}
        print_json({**parts, "datastores": stores})
        return
    for line in [*_node_lines(report), *pledge_lines(report.get("pledges")), *_store_lines(report)]:
        say(line)
    for row in report["transfers"]:
        reason = f": {row['reason']}" if row["reason"] else ""
        files = format_count(row["files"], "file")
        say(f"  on their way to {row['member']}  {files}, {format_size(row['left_bytes'])}{reason}")


def _node_lines(report: dict[str, Any]) -> Iterator[str]:
    if not report["running"]:
        yield "  the coordinator is not running, so this home's storage nodes are not known"
    elif not report["nodes"]:
        yield "  this home has no storage node: start its coordinator with --storage"
    for node in report["nodes"]:
        name = node["address"].partition("@")[0]
        if not node["answers"]:
            yield f"  {name}  does not answer"
            continue
        used = format_size(node["used_bytes"])
        if node.get("draining"):
            state = f"being emptied, {used} left" if node["chunks"] else "empty"
        else:
            state = f"{used} of {format_size(node['capacity_bytes'])}"
        yield f"  {name}  {state}  {node['storage_path']}"


def _store_lines(report: dict[str, Any]) -> Iterator[str]:
    for store in report["datastores"]:
        held = sorted(store["copies_by_member"].items(), key=lambda one: (-one[1], one[0]))
        holders = ", ".join(f"{member} {count}" for member, count in held)
        yield f"  {store['path']}@{store['owner']}  {f'versions held: {holders}' if held else 'no copies'}"
        if store.get("moved_files"):
            yield f"    {moved_line(store)}"
