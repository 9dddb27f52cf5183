"""`status`."""

from __future__ import annotations

import datetime
from typing import Any

import click

from collective.cli.arguments import current_folder, describe_peer, json_option
from collective.cli.connections import ask_paths, path_lines
from collective.cli.printing import print_json, say
from collective.cli.report_text import ask_report, finding_lines, safety_lines
from collective.cli.space_lines import pledge_lines, returning_lines
from collective.core.address import member_identity
from collective.core.sizes import format_count, format_size
from collective.daemon.runtime import run

CONFLICTS_SHOWN = 5


@click.command()
@click.option("--show-connections", is_flag=True, help="Also show every path to each peer, and which is in use.")
@json_option
def status(show_connections: bool, as_json: bool) -> None:
    """Show the state of this home, its storage nodes, other members and DataStores.

    The first line is HEALTH_OK, HEALTH_WARN or HEALTH_ERR with the reasons; each reason is followed by its remedy.
    """
    document = run(ask_report(current_folder(), connections=show_connections))
    paths = run(ask_paths(current_folder())) if show_connections else {}
    for connection in document.get("connections", ()):
        connection["paths"] = paths.get(connection["peer"], [])
    if as_json:
        print_json(document)
        return
    reasons = "; ".join(finding["message"] for finding in document["findings"])
    say(f"{document['health']}{': ' + reasons if reasons else ''}")
    for line in finding_lines(document):
        say(line)
    state = "" if document["running"] else "  (left the federation)" if document["left"] else "  (not running)"
    say(f"{document['address']} of {document['federation']}{state}")
    for node in document["nodes"]:
        say(_node_line(node))
    for peer in document["peers"]:
        state = describe_peer(peer)
        if not peer["connected"] and peer["reason"] and peer["state"] != "invited":
            state += f": {peer['reason']}"
        listed = paths.get(peer["member"], [])
        where = f"  {peer['endpoint']}" if show_connections and peer["endpoint"] and not listed else ""
        say(f"  peer {peer['member']}{where}  {state}")
        for line in path_lines(listed):
            say(f"    {line}")
    if document.get("admits_members"):
        say(_authority_line(document))
    for line in pledge_lines(document.get("pledges")):
        say(line)
    for line in returning_lines(document.get("returning_space")):
        say(line)
    for store in document["datastores"]:
        say(_store_line(store, document["running"]))
        for line in safety_lines(store):
            say(f"    {line}")
    for mount in document["mounts"]:
        waiting = (
            f"{format_count(mount['pending'], 'change')} on the way" if mount["pending"] else "everything handed over"
        )
        trouble = f": {mount['trouble']}" if mount.get("trouble") else ""  # a mount of an older version says nothing
        say(f"  mount {mount['directory']}  {waiting}{trouble}")
        for member, path in mount.get("paths", {}).items() if show_connections else ():
            say(f"    reads from {member} over {path}")
    for row in document["pending"]:
        reason = f": {row['reason']}" if row["reason"] else ""
        changes = format_count(row["changes"], "change")
        say(f"  pending {row['owner']}  {changes} {row['state']}{reason}  ({row['mend']})")
    for row in document["conflicts"][:CONFLICTS_SHOWN]:
        say(f"  conflict {row['wanted']}  kept as {row['kept']}  ({row['reason']})")


def _authority_line(document: dict[str, Any]) -> str:
    """Who admits members, and until when all goes on without that home."""
    others = [domain for domain in document["deputies"] if domain != document["admits_members"]]
    deputies = ", ".join(map(member_identity, others)) or "none"
    until = datetime.datetime.fromtimestamp(min(document["certificates"][name] for name in ("member-ca", "root-ca")))
    signer = member_identity(document["admits_members"])
    return f"  {signer} admits members (deputies: {deputies}); without that home certificates end on {until:%Y-%m-%d}"


def _node_line(node: dict[str, Any]) -> str:
    if not node["answers"]:
        return f"  node {node['address']}  does not answer"
    pledge = node["pledged_bytes"]
    pledged = f" ({format_size(pledge)} offered, the disk is smaller)" if pledge > node["capacity_bytes"] else ""
    return (
        f"  node {node['address']}  {format_size(node['used_bytes'])} used of {format_size(node['capacity_bytes'])}"
        f"{pledged}, {node['chunks']} chunks, served {format_size(node['served_bytes'])}"
    )


def _store_line(store: dict[str, Any], is_running: bool) -> str:
    if not store["readable"]:
        return f"  {store['path']}@{store['owner']}  not readable from here (no READ grant, or its key is on the way)"
    return (
        f"  {store['path']}@{store['owner']}  {format_count(store['files'], 'file')},"
        f" {format_size(store['size_bytes'])}, {_describe_copies(store, is_running)}"
    )


def _describe_copies(store: dict[str, Any], is_running: bool = True) -> str:
    """Those that exist, and what can be read of them now; a coordinator of an older version says nothing of that."""
    below, now, unreadable = (store.get(key) or 0 for key in ("below_target", "below_target_now", "unreadable_now"))
    unchecked = store.get("being_checked") or 0
    if unchecked:
        what = format_count(unchecked, "copy", "copies")
        checked = f"{what} being checked" if is_running else f"{what} to be checked at the next start"
        return f"{checked}, {format_count(below, 'file')} below {store['replicas']} copies" if below else checked
    if not below and not now:
        return "all copies there"
    made = f"{format_count(below, 'file')} below {store['replicas']} copies" if below else "all copies made"
    if unreadable:
        return f"{made}, {format_count(unreadable, 'file')} at homes or disks that do not answer"
    return (
        f"{made}, {format_count(now, 'file')} with fewer than {store['replicas']} that can be read now"
        if now > below
        else made
    )
