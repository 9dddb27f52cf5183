"""The report on a home, asked for and as lines of text: what `status` and `health check` share."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from typing import Any

from collective.core.sizes import format_count, format_size
from collective.daemon.commands.control import open_control
from collective.daemon.home_folder import HomeFolder
from collective.daemon.runtime import SystemClock
from collective.health import Finding, verdict
from collective.health.finding import CHECKING
from collective.wire import control_pb2

TARGET_PERCENT = 99.9  # of the time everything in a DataStore can be read


async def ask_report(home: HomeFolder, *, connections: bool) -> dict[str, Any]:
    """What the coordinator says, with `running`, `left` and the mounts; from the database when none runs."""
    async with open_control(home, SystemClock()) as control:
        request = control_pb2.StatusRequest(connections=connections)
        reply = await control.call(request, control_pb2.StatusReply)
        document: dict[str, Any] = json.loads(reply.json)
        document["running"], document["left"] = control.running, home.has_left()
        if not document["running"] and not document["left"]:
            stopped = Finding("warning", "the coordinator is not running", home.start_line, "coordinator-stopped")
            findings = [stopped, *map(Finding.read, document["findings"])]
            document["health"], document["findings"] = verdict(findings), [vars(finding) for finding in findings]
        if not document["running"]:  # then no node does either, and nothing is checked
            document["notes"] = [one for one in document["notes"] if one["kind"] != "no-storage"]
            document["findings"] = [one for one in document["findings"] if one["kind"] != CHECKING]
        document["mounts"] = home.read_mounts()
        return _complete(document)


def _complete(document: dict[str, Any]) -> dict[str, Any]:
    """A coordinator that was not restarted since an upgrade says less."""
    stores = document["datastores"]
    unreadable = any(store.get("unreadable_now") for store in stores)
    missing: dict[str, Any] = {"available": not unreadable, "notes": [], "transfers": [], "http": ""}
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


def moved_line(store: dict[str, Any]) -> str:
    """What `--overflow` did."""
    return f"moved to other homes: {format_count(store['moved_files'], 'file')}, {format_size(store['moved_bytes'])}"


def safety_lines(store: dict[str, Any]) -> Iterator[str]:
    """What a DataStore survives, what moved out of this home, how often it could be read, how old its backup is."""
    if store.get("survives"):
        yield f"survives the loss of: {store['survives']}"
    if store.get("moved_files"):
        yield moved_line(store)
    if (share := store.get("availability_30_days")) is not None:
        below = "" if share * 100 >= TARGET_PERCENT else f", below the target of {TARGET_PERCENT} %"
        # rounded down: 99.9 is said when it is so
        yield f"readable {int(share * 100_000) / 1000:.3f} % of the last 30 days{below}"
    if store.get("strategy") == "backup" and store.get("files"):
        if (moment := store.get("backup_at")) is None:
            yield "no backup has all its copies yet"
        else:
            made = time.strftime("%Y-%m-%d %H:%M", time.localtime(moment))
            yield f"newest change with all its copies: {made}"
