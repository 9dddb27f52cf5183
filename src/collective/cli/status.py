"""`status`, and `health check`: the same report as an answer and an exit code, for people, scripts and timers."""

import datetime
from typing import Any

import click

from collective.cli.arguments import current_folder, note_other_home
from collective.cli.printing import json_option, note, print_json, print_result, say, say_lines, wants_json
from collective.cli.report_text import (
    ask_paths,
    ask_report,
    describe_peer,
    finding_lines,
    holders_line,
    path_lines,
    pledge_lines,
    returning_lines,
    safety_lines,
    transfer_line,
)
from collective.cli.times import shown_minute
from collective.core.address import member_identity
from collective.core.errors import CollectiveError
from collective.core.sizes import format_count, format_size, format_span
from collective.core.unsent_count import format_unsent
from collective.daemon.runtime import run
from collective.health.finding import UNKNOWN, exit_code, headline, summary
from collective.net.endpoints import parse_host_port, reached_from_here
from collective.net.paths.connector import LOCAL_PROXY

CONFLICTS_SHOWN = 5


@click.command()
@click.option("--show-connections", is_flag=True, help="Also show every path to each peer, and which is in use.")
@json_option
def status(show_connections: bool) -> None:
    """Show the state of this home, its storage nodes, other members and DataStores.

    The first line is HEALTH_OK, HEALTH_WARN or HEALTH_ERR with the reasons; each reason is followed by its remedy.
    """
    home = current_folder()
    document = ask_report(home, connections=show_connections)
    paths = run(ask_paths(home)) if show_connections else {}
    for connection in document.get("connections", ()):
        connection["paths"] = paths.get(connection["peer"], [])
    if wants_json():
        print_json(document)
        return
    say(headline(document))
    _print_findings(document)
    state = "" if document["running"] else "  (left the federation)" if document["left"] else "  (not running)"
    say(f"{document['address']} of {document['federation']}{state}")
    say_lines(map(_node_line, document["nodes"]), "  ")
    for peer in document["peers"]:
        is_unknown = document.get("doubt") and peer["state"] == "invited"
        state = "not known until the database is recovered" if is_unknown else describe_peer(peer)
        if not peer["connected"] and peer["reason"] and peer["state"] != "invited":
            state += f": {peer['reason']}"
        listed = paths.get(peer["member"], [])
        where = f"  {peer['endpoint']}" if show_connections and peer["endpoint"] and not listed else ""
        say(f"  peer {peer['member']}{where}  {state}")
        say_lines(path_lines(listed), "    ")
    if document.get("admits_members"):
        say(_authority_line(document))
    say_lines(pledge_lines(document.get("pledges")))
    say_lines(returning_lines(document.get("returning_space")))
    for store in document["datastores"]:
        say(f"  {_store_line(store, document['running'])}{_uncounted(store, document['pending'])}")
        say_lines(safety_lines(store), "    ")
    for mount in document["mounts"]:
        say(f"  {_mount_line(mount)}")
        if mount.get("reads"):
            say(f"    {_cache_line(mount, document['address'].partition('@')[2])}")
        if problem := _cache_problem(mount.get("cache") or {}):
            say(f"    nothing new is cached on disk: {problem}")
        for message, count in mount.get("disk_errors", {}).items():
            say(f"    {format_count(count, 'error')} since it was mounted: {message}")
        say_lines(mount.get("notify_failures", ()), "    ")
        for member, path in mount.get("paths", {}).items() if show_connections else ():
            shown = "the path that this home's coordinator uses" if path.startswith(f"{LOCAL_PROXY} ") else path
            say(f"    reads from {member} over {shown}")
    for row in document["pending"]:
        reason = f": {row['reason']}" if row["reason"] else ""
        changes = (format_unsent if row["state"] == "unsent" else format_count)(row["changes"], "change")
        changes = changes if row["changes"] else "changes"  # of a journal that was not counted
        say(f"  pending {row['owner']}  {changes} {row['state']}{reason}  ({row['mend']})")
    for row in [row for row in document["conflicts"] if not row.get("resolved")][:CONFLICTS_SHOWN]:
        say(f"  conflict {row['wanted']}  kept as {row['kept']}  ({row['reason']})")


def _print_findings(document: dict[str, Any]) -> None:
    say_lines(finding_lines(document))
    note_other_home(finding["mend"] for finding in (*document["findings"], *document["notes"]))


def _mount_line(mount: dict[str, Any]) -> str:
    # no number: `pending` counts journal records, of which one file has thousands
    waiting = "changes on the way" if mount["pending"] else "everything handed over"
    if mount.get("outdated") and not mount.get("read_only"):
        waiting = "may have unsent changes"
    trouble = f": {mount['trouble']}" if mount.get("trouble") else ""  # a mount of an older version says nothing
    return f"mount {mount['directory']}  {waiting}{trouble}"


def _cache_problem(cache: dict[str, Any]) -> str:
    no_space = f"{cache['folder']} has no room to spare, or cannot be used" if cache.get("lacks_room") else ""
    return cache.get("trouble") or no_space


def _cache_line(mount: dict[str, Any], own_domain: str) -> str:
    """How often a mount's memory had what programs read, and where the bytes came from."""
    hits = f"{100 * mount['reads_from_memory'] // mount['reads']} % of {format_count(mount['reads'], 'read')}"
    own = mount["bytes_by_member"].get(own_domain, 0)
    others = sum(mount["bytes_by_member"].values()) - own
    cached = f", {format_size(mount['cache']['read_bytes'])} from the cache on disk" if mount["cache"] else ""
    came = f"{format_size(others)} came from other homes, {format_size(own)} from this one"
    return f"{hits} did not have to wait; {came}{cached}"


def _authority_line(document: dict[str, Any]) -> str:
    """Who admits members, and until when all goes on without that home."""
    others = [domain for domain in document["deputies"] if domain != document["admits_members"]]
    deputies = ", ".join(map(member_identity, others)) or "none"
    for founder in set(document.get("may_take_over", ())).difference(others):
        deputies += f"; the founder {member_identity(founder)} can take over again"
    until = datetime.datetime.fromtimestamp(min(document["certificates"][name] for name in ("member-ca", "root-ca")))
    signer = member_identity(document["admits_members"])
    return f"  {signer} admits members (deputies: {deputies}); without that home certificates end on {until:%Y-%m-%d}"


def _node_line(node: dict[str, Any]) -> str:
    if not node["answers"]:
        return f"node {node['address']}  does not answer"
    chunks = "unreadable chunks" if node["chunks"] and not node["used_bytes"] else format_count(node["chunks"], "chunk")
    if node.get("read_only") or node.get("draining"):  # it has no size to speak of
        state = "being emptied" if node["draining"] else "read-only"
        return f"node {node['address']}  {state}, {format_size(node['used_bytes'])} in {chunks}"
    pledge = node["pledged_bytes"]
    pledged = f" ({format_size(pledge)} offered, the disk is smaller)" if pledge > node["capacity_bytes"] else ""
    broken = f", {node['quarantined']} broken" if node["quarantined"] else ""
    return (
        f"node {node['address']}  {format_size(node['used_bytes'])} used of {format_size(node['capacity_bytes'])}"
        f"{pledged}, {format_size(node['free_bytes'])} free, {chunks}{broken},"
        f" served {format_size(node['served_bytes'])}"
    )


def _store_line(store: dict[str, Any], is_running: bool) -> str:
    if not store["readable"]:
        return f"{store['path']}@{store['owner']}  not readable from here (no READ grant, or its key is on the way)"
    return (
        f"{store['path']}@{store['owner']}  {format_count(store['files'], 'file')},"
        f" {format_size(store['size_bytes'])}, {_describe_copies(store, is_running)}"
    )


def _uncounted(store: dict[str, Any], pending: list[dict[str, Any]]) -> str:
    """Copies are counted for committed files only. A mount's unsent changes may belong to any DataStore."""
    may_have_more = any(row["owner"] == store["owner"] or row["state"] == "unsent" for row in pending)
    return " (not counting pending changes)" if may_have_more and store["readable"] else ""


def _describe_copies(store: dict[str, Any], is_running: bool) -> str:
    """How many versions, earlier ones included, lack copies, and how many cannot be read now; an older coordinator does
    not report the latter."""
    below, now, unreadable = (store.get(key) or 0 for key in ("below_target", "below_target_now", "unreadable_now"))
    unchecked = store.get("being_checked") or 0
    lacking = f"{format_count(below, 'file version')} below {format_count(store['replicas'], 'copy', 'copies')}"
    if unchecked:
        what = format_count(unchecked, "copy", "copies")
        checked = f"{what} being checked" if is_running else f"{what} to be checked at the next start"
        return f"{checked}, {lacking}" if below else checked
    if not below and not now:
        return "all copies there"
    made = lacking if below else "all copies made"
    if unreadable:
        return f"{made}, {format_count(unreadable, 'file version')} that cannot be read now"
    if now <= below:
        return made
    if store["replicas"] == 1:
        return f"{made}, {format_count(now, 'file version')} that may lie on a silent storage node alone"
    return f"{made}, {format_count(now, 'file version')} with fewer than {store['replicas']} that can be read now"


_verbose_option = click.option(
    "-v", "--verbose", is_flag=True, help="Also show every process, member, DataStore and where chunks lie."
)


@click.group(invoke_without_command=True)
@_verbose_option
@json_option
@click.pass_context
def health(context: click.Context, verbose: bool) -> None:
    """Check that everything is safe: the same as `health check`."""
    context.default_map = {"check": {"verbose": verbose}}
    if context.invoked_subcommand is None:
        context.invoke(check, verbose=verbose)


@health.command()
@_verbose_option
@json_option
def check(verbose: bool) -> None:
    """Check that all files can be read and have all their copies; show each problem and its remedy.

    The exit code is 0 when all is well, 1 when something needs attention, 2 when files cannot be read now, and 3 when
    it is not known: the coordinator is not running, or still compares copies with the disks after its start.
    """
    try:
        report = ask_report(current_folder(), connections=True)
    except CollectiveError as error:
        print_result({"exit_code": UNKNOWN, "summary": error.message}, [f"The state is not known: {error.message}"])
        if error.hint:
            note(error.hint)
        raise SystemExit(UNKNOWN) from None
    code = exit_code(report)
    if wants_json():
        print_json({"exit_code": code, "summary": summary(report), **report})
        raise SystemExit(code)
    say(summary(report))
    _print_findings(report)
    if verbose:
        for title, lines in (
            ("Processes", _processes(report)),
            ("Members", [_member(peer) for peer in report["peers"]]),
            ("DataStores", [line for store in report["datastores"] for line in _store(store, report["running"])]),
            ("On their way", [transfer_line(row) for row in report["transfers"]]),
            ("Files that cannot be read whole", report["lost_files"]),
        ):
            if lines:
                say("")
                say(title)
            say_lines(lines, "  ")
    raise SystemExit(code)


def _processes(report: dict[str, Any]) -> list[str]:
    pages = ""
    if report["http"]:
        pages = f", metrics at http://{reached_from_here(*parse_host_port(report['http']))}/metrics"
    coordinator = f"{report['address']}  {'running' if report['running'] else 'not running'}{pages}"
    nodes = (line for node in report["nodes"] for line in (_node_line(node), *_scrub_lines(node.get("scrub"))))
    return [coordinator, *nodes, *map(_mount_line, report["mounts"])]


def _scrub_lines(scrub: dict[str, float] | None) -> list[str]:
    """No line for a bucket, or a node of an earlier release."""
    if scrub is None:
        return []
    last = f"last finished {shown_minute(scrub['finished_at'])}" if scrub["finished_at"] else "no finished round known"
    if scrub["wait_seconds"]:
        return [f"  background check: {last}; next in {format_span(scrub['wait_seconds'])}, or: collective node scrub"]
    return [f"  background check: {int(100 * scrub['done_share'])} % done; {last}"]


def _member(peer: dict[str, Any]) -> str:
    paths = "; ".join(
        f"{path['type']} {path['median_ms']:.1f} ms, 99 % within {path['p99_ms']:.1f} ms" for path in peer["paths"]
    )
    return f"{peer['member']}  {peer['state']}{'  ' if paths else ''}{paths}"


def _store(store: dict[str, Any], is_running: bool) -> list[str]:
    lines = [_store_line(store, is_running)]
    if not store["readable"]:
        return lines
    if store["files_by_copies"]:
        spread = ", ".join(f"{files} with {copies}" for copies, files in store["files_by_copies"].items())
        lines.append(f"  copies wanted {store['replicas']}; files by copies: {spread}")
    if store["copies_by_member"]:
        lines.append(f"  {holders_line(store)}")
    if store["opened_by_member"]:
        readers = ", ".join(f"{member} {count}" for member, count in store["opened_by_member"].items())
        lines.append(f"  files opened since the start: {readers}")
    return [*lines, *(f"  {line}" for line in safety_lines(store))]
