"""The paths to other members: asked of the coordinator, and as lines of text."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from collective.core.errors import Refused
from collective.daemon.commands.control import open_control
from collective.daemon.home_folder import HomeFolder
from collective.daemon.runtime import SystemClock
from collective.wire import control_pb2

Paths = list[dict[str, Any]]
ADDRESSES = ("lan", "direct", "vpn")  # the kinds of path that homes publish themselves


async def ask_paths(home: HomeFolder, member: str = "") -> dict[str, Paths]:
    """By member domain, in the order in which they are tried; times in seconds, None where nothing is known."""
    async with open_control(home, SystemClock()) as control:
        request = control_pb2.ShowPathsRequest(member=member, measure=True)
        try:
            reply = await control.call(request, control_pb2.ShowPathsReply)
        except Refused:
            return {}  # the coordinator has not been started again since an upgrade
    return {row.member: [_document(path) for path in row.paths] for row in reply.members}


def _document(path: control_pb2.MemberPath) -> dict[str, Any]:
    return {
        "type": path.type,
        "endpoint": path.endpoint,
        "in_use": path.in_use,
        "latency_seconds": path.latency_seconds or None,
        "rests_seconds": path.rests_seconds,
        "reason": path.reason,
    }


def path_lines(paths: Paths) -> Iterator[str]:
    """A line for each path; a star marks the one in use. Paths through other homes are listed only while they work."""
    paths = [path for path in paths if path["type"] in ADDRESSES or path["in_use"] or not path["reason"]]
    width = max((len(path["endpoint"]) for path in paths), default=0)
    for path in paths:
        latency = path["latency_seconds"]
        state = path["reason"] or ("not tried" if latency is None else f"{latency * 1000:.1f} ms")
        mark, used = ("*", "  in use") if path["in_use"] and not path["reason"] else (" ", "")
        yield f"{mark} {path['type']:<9} {path['endpoint']:<{width}}  {state}{used}"
