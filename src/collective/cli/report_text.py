"""The status report of a home and its paths to other members; the lines that several commands print of them."""

import json
from collections.abc import Iterator
from typing import Any

from collective.cli.printing import fields_of
from collective.cli.times import shown_minute
from collective.core.errors import FORWARDS_NOTHING, Refused
from collective.core.sizes import format_count, format_size, format_watched
from collective.daemon.commands.control import open_control
from collective.daemon.home_folder import OLDER_COORDINATOR, HomeFolder
from collective.daemon.runtime import run
from collective.health import Finding, verdict
from collective.health.finding import CHECKING
from collective.wire import control_pb2

TARGET_PERCENT = 99.9  # of the time everything in a DataStore can be read
Paths = list[dict[str, Any]]
ADDRESSES = ("lan", "direct", "vpn")  # the kinds of path that homes publish themselves


def ask_report(home: HomeFolder, *, connections: bool = False) -> dict[str, Any]:
    """The coordinator's report, with `running`, `left` and the mounts; from the database when no coordinator runs."""

    async def ask() -> tuple[control_pb2.StatusReply, bool]:
        async with open_control(home) as control:
            request = control_pb2.StatusRequest(connections=connections)
            return await control.call(request, control_pb2.StatusReply), control.running

    reply, is_running = run(ask())
    mounts = home.read_mounts(in_any_container=True)
    document = {**json.loads(reply.json), "running": is_running, "left": home.has_left(), "mounts": mounts}
    if not is_running:  # then no node does either, and nothing is checked
        findings = [Finding.read(one) for one in document["findings"] if one["kind"] not in (CHECKING, "node-down")]
        if not document["left"]:
            stopped = Finding("warning", "the coordinator is not running", home.start_line, "coordinator-stopped")
            findings.insert(0, stopped)
        document["health"], document["findings"] = verdict(findings), [vars(finding) for finding in findings]
        document["notes"] = [one for one in document["notes"] if one["kind"] != "no-storage"]
        document["returning_space"]["waits_for"] = []
        for store in document["datastores"]:
            if store["survives"].startswith("any"):  # only a running coordinator knows which homes have left
                store["survives"] = ""
    elif home.has_older_coordinator():
        message = f"{OLDER_COORDINATOR}: put, get and new mounts fail"
        findings = [
            Finding("warning", message, "restart it", "coordinator-older"),
            *map(Finding.read, document["findings"]),
        ]
        document["health"], document["findings"] = verdict(findings), [vars(finding) for finding in findings]
    return _complete(document)


def _complete(document: dict[str, Any]) -> dict[str, Any]:
    """Fill in the keys that a coordinator leaves out if it was not restarted since an upgrade."""
    stores = document["datastores"]
    unreadable = any(store.get("unreadable_now") for store in stores)
    missing: dict[str, Any] = {"available": not unreadable, "notes": [], "transfers": [], "http": "", "lost_files": []}
    document = {**missing, "healthy": all(store["healthy"] for store in stores), **document}
    document["peers"] = [{"paths": [], **peer} for peer in document["peers"]]
    counts: dict[str, Any] = {"files_by_copies": {}, "copies_by_member": {}, "opened_by_member": {}}
    document["datastores"] = [{**counts, **store} for store in stores]
    return document


def finding_lines(document: dict[str, Any]) -> Iterator[str]:
    """Each problem, then what else is to be known, with its remedy below."""
    for finding in [*document["findings"], *document["notes"]]:
        yield f"  {finding['severity']}: {finding['message']}"
        if finding["mend"]:
            yield f"    {finding['mend']}"


def holders_line(store: dict[str, Any]) -> str:
    """Who holds how many versions of a DataStore, those with the most first."""
    held = sorted(store["copies_by_member"].items(), key=lambda one: (-one[1], one[0]))
    holders = ", ".join(f"{member} {count}" for member, count in held)
    return f"versions held, old ones included: {holders}" if held else "no copies of files over 4 KiB"


def transfer_line(row: dict[str, Any]) -> str:
    """The copies that a member still has to get."""
    reason = f": {row['reason']}" if row["reason"] else ""
    return f"to {row['member']}  {format_count(row['files'], 'file')}, {format_size(row['left_bytes'])}{reason}"


def moved_line(store: dict[str, Any]) -> str:
    """What `--overflow` did."""
    return f"moved to other homes: {format_count(store['moved_files'], 'file')}, {format_size(store['moved_bytes'])}"


def safety_lines(store: dict[str, Any]) -> Iterator[str]:
    """What a DataStore survives, what moved out of this home, how often it could be read, how old its backup is."""
    if store.get("survives") and store.get("readable", True):  # a former reader knows only the files of that time
        yield f"survives the loss of: {store['survives']}"
    if store.get("moved_files"):
        yield moved_line(store)
    if (share := store.get("availability_30_days")) is not None:
        if store.get("unreadable_now") or store.get("unreadable_at_most"):  # the history counts it at its next look
            share = min(share, 1 - 1e-9)
        below = "" if share * 100 >= TARGET_PERCENT else f", below the target of {TARGET_PERCENT} %"
        watched = format_watched(store.get("watched_seconds"))
        # rounded down, so that 99.9 is shown only when it is reached
        yield f"readable {int(share * 100_000) / 1000:.3f} % of {watched}{below}"
    if store.get("strategy") == "backup" and store.get("files"):
        if (moment := store.get("backup_at")) is None:
            yield "no backup has all its copies yet"
        else:
            yield f"newest change with all its copies: {shown_minute(moment)}"


def pledge_lines(shared: dict[str, Any] | None) -> list[str]:
    """What homes store for each other, a line for each member."""
    if shared is None or not shared["members"]:
        return []
    pledged = f" of {format_size(shared['pledged_bytes'])} pledged" if shared["pledged_bytes"] else ", none offered now"
    lines = [f"  for others  {format_size(shared['given_bytes'])}{pledged}"]
    for row in shared["members"]:
        there = f"{format_size(row['used_bytes'])} of yours there, {format_size(row['pledged_bytes'])} pledged"
        there = f"at most {there}" if row["used_bytes"] else there
        if row["used_bytes"] > row["pledged_bytes"] > 0:
            there += " (the first figure counts each version of a file whole)"
        rest = "removed; the figure may include files that were adopted" if row.get("removed") else there
        lines.append(f"    {row['member']}  {format_size(row['given_bytes'])} here; {rest}")
    total, summed = shared["given_bytes"], sum(row["given_bytes"] for row in shared["members"])
    if total < summed and format_size(total) != format_size(summed):
        lines.append("    a member's figure counts each version whole; the total counts once what they have in common")
    elif format_size(total) != format_size(summed):
        lines.append("    the total includes unfinished copies that cannot be deleted yet: collective status")
    return lines


def returning_lines(space: dict[str, Any] | None) -> Iterator[str]:
    """When removed and overwritten files give their space back, and what holds that up."""
    if not space:
        return  # no coordinator runs, or one of an older version
    if space["leaving_bytes"]:
        yield f"  space  {format_size(space['leaving_bytes'])} of the nodes come back {_in(space['leaving_seconds'])}"
    if postponed := space.get("postponed_bytes"):
        yield f"  space  {format_size(postponed)} of surplus copies stay until another home that holds them can be read"
    if space["endings"]:
        total, first = sum(ending["size_bytes"] for ending in space["endings"]), space["endings"][0]
        yield f"  space  {format_size(total)} are kept of removed and overwritten files"
        yield f"    {format_size(first['size_bytes'])} of {first['datastore']} end {_in(first['running_seconds'])}"
    for reason in space["waits_for"]:  # also without figures: only a round of deletion finds what could come back
        yield f"  space  nothing comes back because {reason}"


def _in(seconds: float) -> str:
    if seconds < 3600:
        return "within the hour"
    days, hours = seconds // 86_400, max(1, round(seconds / 3600))
    return f"after {format_count(int(days), 'more day') if days > 1 else format_count(hours, 'more hour')} of running"


def describe_peer(peer: dict[str, Any]) -> str:
    """A member as the running coordinator sees it: state, how far behind, when it was last heard."""
    if peer["state"] == "invited":
        return "invited, has not joined yet"
    parts = [peer["state"]]
    if peer["entries_behind"]:
        parts.append(f"{format_count(peer['entries_behind'], 'entry', 'entries')} behind")
    if peer["entries_ahead"]:
        parts.append(f"{format_count(peer['entries_ahead'], 'entry', 'entries')} ahead of this home")
    if peer["heard_seconds_ago"] is not None:
        parts.append(f"heard {peer['heard_seconds_ago']:.0f} s ago")
    if peer.get("often_away"):
        parts.append("often away: copies of films go there last")
    return ", ".join(parts)


async def ask_paths(home: HomeFolder, member: str = "") -> dict[str, Paths]:
    """By member domain, in the order in which they are tried; times in seconds, None where nothing is known."""
    async with open_control(home) as control:
        request = control_pb2.ShowPathsRequest(member=member, measure=True)
        try:
            reply = await control.call(request, control_pb2.ShowPathsReply)
        except Refused:
            return {}  # the coordinator has not been started again since an upgrade
    return {row.member: [_path_document(path) for path in row.paths] for row in reply.members}


def _path_document(path: control_pb2.MemberPath) -> dict[str, Any]:
    return {
        **fields_of(path, "type", "endpoint", "in_use"),
        "latency_seconds": path.latency_seconds or None,
        "rests_seconds": path.rests_seconds,
        "reason": path.reason,
    }


def path_lines(paths: Paths) -> Iterator[str]:
    """A line for each path; a star marks the one in use. Paths through other homes are listed only while they work,
    or when none works and a home refuses to forward."""
    refused = [path for path in paths if FORWARDS_NOTHING in path["reason"] and all(one["reason"] for one in paths)]
    paths = [one for one in paths if one["type"] in ADDRESSES or one["in_use"] or not one["reason"] or one in refused]
    width = max((len(path["endpoint"]) for path in paths), default=0)
    for path in paths:
        latency = path["latency_seconds"]
        state = path["reason"] or ("not tried" if latency is None else f"{latency * 1000:.1f} ms")
        mark, used = ("*", "  in use") if path["in_use"] and not path["reason"] else (" ", "")
        yield f"{mark} {path['type']:<9} {path['endpoint']:<{width}}  {state}{used}"
