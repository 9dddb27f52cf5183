"""`df`, `layout show`, `node list | drain | scrub | remove`, `pin`, `unpin`: where data lies, and what is free."""

from collections.abc import Iterator, Sequence
from typing import Any

import click

from collective.cli.arguments import current_folder, shown_name
from collective.cli.calls import LARGE_CHANGE_SECONDS, call, list_datastores, place_of, revoke_machine
from collective.cli.mount_flush import flush_mounts
from collective.cli.printing import fields_of, json_option, note, print_result, say, say_lines
from collective.cli.report_text import (
    ask_report,
    holders_line,
    moved_line,
    pledge_lines,
    returning_lines,
    transfer_line,
)
from collective.core.address import member_domain
from collective.core.errors import NotFound, Refused, Unreachable
from collective.core.file_lookup import glob
from collective.core.printable import exact_text
from collective.core.sizes import MIB, format_count, format_size
from collective.daemon.home_folder import EMBEDDED_NODE
from collective.health.lost_files import SAVE_REMAINS
from collective.health.node_findings import GIVEN_UP, REMOVE_EMBEDDED, REPAIR_OR_REVOKE, UNREGISTERED, node_contents
from collective.wire import control_pb2

NOTABLE_BYTES = 64 * MIB  # more than a few uploads that are on their way
NODES_UNKNOWN = "the coordinator is not running, so this home's storage nodes are not known"


@click.command("list")
@json_option
def list_command() -> None:
    """Show this home's storage nodes: where they keep their data, how much, and whether they answer."""
    report = ask_report(current_folder())
    print_result({"running": report["running"], "nodes": report["nodes"]}, _node_lines(report))


@click.command()
def scrub() -> None:
    """Start the background check of the storage nodes that run from this home's folder.

    They read and verify all their chunks. A round that is under way ends first. `health -v` shows the progress.
    """
    home = current_folder()
    if not (nodes := sorted(note.stem for note in glob(home.path, "*.disk"))):
        raise NotFound(f"no storage node with a disk runs from {home.path}", "type this on the node's machine")
    for name in nodes:
        (home.path / f"{name}.checked").unlink(missing_ok=True)
        say(f"{name} starts its next background check within seconds, or when it is started.")


@click.command()
@click.argument("name", type=str.lower)
@click.option("--undo", is_flag=True, help="Use the node again.")
@json_option
def drain(name: str, undo: bool) -> None:
    """Move all data of the node NAME to this home's other nodes, and give it nothing new.

    It goes on in the background, also after a restart; `collective node list` shows how far it is.
    """
    request = control_pb2.DrainNodeRequest(name=name, undo=undo)
    call(current_folder(), request, control_pb2.DrainNodeReply, need_running=True)
    name = name.partition("@")[0]
    last = REMOVE_EMBEDDED if name == EMBEDDED_NODE else f"collective node remove {name}"
    draining = f"{name} is being emptied. When `collective node list` says that it is empty: {last}"
    print_result({"name": name, "draining": not undo}, [f"{name} is used again." if undo else draining])


@click.command()
@click.argument("name", type=str.lower)
@json_option
def remove(name: str) -> None:
    """Take the node NAME out of this home, once it is empty. Its certificate is void then, and its name free."""
    home = current_folder()
    report = ask_report(home)
    name = name.removesuffix(f"@{report['address'].rpartition('@')[2]}")
    if not report["running"]:
        raise Unreachable(NODES_UNKNOWN, f"start it: {home.start_line}")
    if state := _unregistered(report).get(name):
        raise NotFound(f"{name} {state}", f"start it; if its disk is gone: collective enroll revoke {name}")
    node = next((node for node in report["nodes"] if node["address"].partition("@")[0] == name), None)
    if node is None:
        raise NotFound(f"this home has no storage node {name}", "`collective node list` shows them")
    hint = f"to move its data: collective node drain {name}; if its disk is gone: collective enroll revoke {name}"
    if not node["answers"]:
        raise Refused(f"{name} does not answer", hint)
    if node["chunks"]:
        left = node_contents(node["used_bytes"], node["chunks"])
        hint = "it is being emptied: `collective node list` shows how far" if node.get("draining") else hint
        raise Refused(f"{name} still has {left}", hint if node["used_bytes"] else f"{REPAIR_OR_REVOKE} {name}")
    if node["quarantined"] or any(one.get("kind") == "files-lost" for one in report["findings"]):
        found = revoke_machine(home, control_pb2.RevokeMachineRequest(name=name, dry_run=True))
        if found.contents_lost:
            raise Refused(
                f"{name} has the only remains of {format_count(found.contents_lost, 'damaged file')}",
                f"{SAVE_REMAINS}; then: collective enroll revoke {name}",
            )
        if found.unknown_reason and node["quarantined"]:
            raise Refused(
                f"{name} has broken chunks, and it is not known whether files need them: {found.unknown_reason}",
                f"try again when that is over; or give them up: collective enroll revoke {name}",
            )
        note(*found.notes)
    revoke_machine(home, control_pb2.RevokeMachineRequest(name=name, reason="removed", only_if_empty=True))
    print_result({"name": name, "removed": True}, [f"{name} is removed. Stop it on its machine."])


@click.group()
def layout() -> None:
    """Where data lies."""


@layout.command()
@json_option
def show() -> None:
    """Show who holds how much: this home's nodes and other homes; and what is on its way."""
    report = ask_report(current_folder())
    said = ("path", "owner", "copies_by_member", "moved_files", "moved_bytes")
    stores = [{name: store.get(name, 0) for name in said} for store in report["datastores"]]
    parts = {name: report.get(name) for name in ("nodes", "pledges", "transfers")}
    print_result({**parts, "datastores": stores})
    say_lines([*_node_lines(report), *pledge_lines(report.get("pledges")), *_store_lines(report)])
    for row in report["transfers"]:
        say(f"  on their way {transfer_line(row)}")


def _unregistered(report: dict[str, Any]) -> dict[str, str]:
    """The states of absent nodes by name. They stand in the report's findings and notes, not among its nodes."""
    down = {
        one.get("subject"): one for one in (*report["findings"], *report["notes"]) if one.get("kind") == "node-down"
    }
    absent = sorted(filter(None, down.keys() - {node["address"] for node in report["nodes"]}))
    return {one.partition("@")[0]: GIVEN_UP if GIVEN_UP in down[one]["message"] else UNREGISTERED for one in absent}


def _node_lines(report: dict[str, Any]) -> Iterator[str]:
    unregistered = _unregistered(report)
    down = (one for one in (*report["findings"], *report["notes"]) if one.get("kind") == "node-down")
    if not report["running"]:
        yield f"  {NODES_UNKNOWN}"
    elif embedded := next((one for one in down if not one.get("subject")), None):  # it has not started
        yield f"  {embedded['message']}"
        yield f"    {embedded['mend']}"
    elif not report["nodes"] and not unregistered:
        yield "  this home has no storage node: start its coordinator with --storage"
    for name, state in unregistered.items():
        yield f"  {name}  {state}"
    for node in report["nodes"]:
        name = node["address"].partition("@")[0]
        if not node["answers"]:
            waits = "; its drain waits for it" if node.get("draining") and not node.get("empty") else ""
            yield f"  {name}  does not answer{waits}"
            continue
        used = node_contents(node["used_bytes"], node["chunks"])
        if node.get("draining"):
            state = f"being emptied, {used} left" if node["chunks"] else "empty"
            if not node["chunks"] and node["quarantined"]:
                state += ", except for broken chunks (see `collective status`)"
        elif node.get("read_only"):
            state = f"{used}, read-only"
        else:
            state = f"{used} of {format_size(node['capacity_bytes'])}"
        yield f"  {name}  {state}  {node['storage_path']}"


def _store_lines(report: dict[str, Any]) -> Iterator[str]:
    for store in report["datastores"]:
        yield f"  {store['path']}@{store['owner']}  {holders_line(store)}"
        if store.get("moved_files"):
            yield f"    {moved_line(store)}"


@click.command()
@json_option
def df() -> None:
    """Show what is used and free: this home's disks, each DataStore, and what homes store for each other."""
    home = current_folder()
    document = ask_report(home)
    listed = list_datastores(home, with_counts=True)
    stores = [_store_dict(info) for info in listed]
    returning = document.get("returning_space")
    nodes = [node for node in document["nodes"] if node["answers"]]
    shared = document.get("pledges")  # a coordinator of an older version says nothing of them
    print_result({"nodes": nodes, "datastores": stores, "pledges": shared, "returning_space": returning})
    rows: list[tuple[str, ...]] = [("", "size", "used", "free")]
    for node in nodes:
        sizes = node["capacity_bytes"], node["used_bytes"], node["free_bytes"]
        rows.append((node["address"].partition("@")[0], *map(format_size, sizes)))
    _table(rows)
    say()
    rows = [("DataStore", "files", "earlier", "quota")]
    for info, store in zip(listed, stores, strict=True):
        files, earlier = store["size_bytes"], max(0, store["stored_bytes"] - store["size_bytes"])
        used = (format_size(files), format_size(earlier)) if store["readable"] else ("-", "-")
        quota = format_size(store["quota_bytes"]) if store["quota_bytes"] else "-"
        rows.append((shown_name(info.shown_path or info.path), *used, quota))
    _table(rows)
    say_lines([*pledge_lines(shared), *returning_lines(returning)])
    if shared and returning:
        own = document["address"].rpartition("@")[2]
        known_bytes = sum(info.stored_bytes for info in listed if member_domain(info.owner) == own)
        known_bytes += max(shared["given_bytes"], sum(row["given_bytes"] for row in shared["members"]))
        known_bytes += returning["leaving_bytes"] + returning.get("postponed_bytes", 0)
        rest_bytes = sum(node["used_bytes"] for node in nodes) - known_bytes
        if rest_bytes > NOTABLE_BYTES + known_bytes // 100:  # encryption adds a little
            say(f"  space  at least {format_size(rest_bytes)} of the nodes are in none of these figures")
            say("    such as what `collective pin` and `collective pending` list, and for some days the earlier states")
            say("    of files that stay open: databases, downloads")


def _table(rows: Sequence[tuple[str, ...]]) -> None:
    widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))]
    for row in rows:
        cells = [f"{cell:>{width}}" for cell, width in zip(row[1:], widths[1:], strict=True)]
        say("  ".join([f"{row[0]:<{widths[0]}}", *cells]))


def _store_dict(info: control_pb2.DataStoreInfo) -> dict[str, Any]:
    return {
        "path": exact_text(info.path),
        **fields_of(info, "owner", "readable", "size_bytes", "stored_bytes"),
        "quota_bytes": info.limits.quota_bytes,
    }


@click.command()
@click.argument("path", default="")
@json_option
def pin(path: str) -> None:
    """Keep a file or folder whole on this home's own disks, also what comes into it later. Without PATH: list them.

    For films of friends that you want to see while their home is away. These copies are beyond those that the owner has
    made for safety.
    """
    _set_pin(path, undo=False)


@click.command()
@click.argument("path")
@json_option
def unpin(path: str) -> None:
    """Keep a pinned file or folder no longer. Its space comes back within days, unless this home is to have a copy."""
    _set_pin(path, undo=True)


def _set_pin(address: str, *, undo: bool) -> None:
    """Pin or unpin the address, if there is one, and print all pins."""
    home = current_folder()
    path, owner = place_of(home, address) if address else (b"", "")
    if address:
        flush_mounts(home, path, owner, awaits_uploads=False)
    request = control_pb2.PinRequest(path=path, owner=owner, undo=undo)
    found = call(home, request, control_pb2.PinReply, LARGE_CHANGE_SECONDS, need_running=True)
    pins = [
        {
            "path": exact_text(one.path),
            **fields_of(one, "owner", "files", "size_bytes", "missing_files", "missing_bytes", "reason"),
            "popular": one.is_popular,
        }
        for one in found.pins
    ]
    print_result({"pins": pins})
    if all(one.is_popular for one in found.pins):
        say("Nothing is pinned.")
    for one in found.pins:
        state = f"{format_size(one.missing_bytes)} still to come" if one.missing_files else "all here"
        reason = f": {one.reason}" if one.reason else ""
        files = format_count(one.files, "file")
        if one.is_popular:
            state = "read on two days, and here while there is room"
        say(f"  {shown_name(one.path, one.owner)}  {files}, {format_size(one.size_bytes)}, {state}{reason}")
