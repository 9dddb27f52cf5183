"""`doctor`: checks everything that a home needs, one by one."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import asdict
from typing import Any

import click

from collective.cli.arguments import LET_SOMEBODY_IN, NOBODY_REACHED, current_home
from collective.cli.calls import call, read_status
from collective.cli.printing import json_option, print_result, say
from collective.core.errors import CollectiveError
from collective.daemon.home import Home
from collective.daemon.machine_checks import Check, check_machine
from collective.daemon.runtime import SystemClock
from collective.wire import control_pb2

CLOCK_SECONDS = 5.0  # between homes; at 5 minutes no home can join
COLOURS = {"ok": "green", "warning": "yellow", "error": "red"}


@click.command()
@json_option
def doctor() -> None:
    """Check clock, ports, FUSE, certificates, disks and peers, and say how to repair what is wrong.

    The exit code is 1 when something is broken.
    """
    home = current_home()
    home.check()
    checks = _look(home)
    print_result({"checks": [asdict(check) for check in checks]})
    width = max(len(check.subject) for check in checks)
    for check in checks:
        say(f"{check.state:<7}  {check.subject:<{width}}  {check.message}", colour=COLOURS[check.state], first=7)
        if check.mend:
            say(f"{'':<{width + 11}}{check.mend}")
    if any(check.state == "error" for check in checks):
        raise SystemExit(1)


def _look(home: Home) -> list[Check]:
    clock = SystemClock()
    try:
        document = read_status(home, need_running=True)
        reach = call(home, control_pb2.CheckReachRequest(), control_pb2.CheckReachReply, need_running=True)
    except CollectiveError as error:
        stopped = Check("coordinator", "error", error.message, error.hint)
        began_once = any(home.path.glob("*.disk"))  # what its node remembers of its disk
        return [stopped, *check_machine(home, [home.last_storage_path()] if began_once else [], clock.wall())]
    disks = [node["storage_path"] for node in document["nodes"] if node["answers"] and _is_here(node)]
    return [
        Check("coordinator", "ok", f"{document['address']} is running"),
        *check_machine(home, disks, clock.wall()),
        *_clocks(reach.answers),
        *_router(reach),
        *_ports(reach, any_peers=bool(document["peers"])),
        *(
            Check("health", finding["severity"], finding["message"], finding["mend"])
            for finding in document["findings"]
        ),
    ]


def _is_here(node: dict[str, Any]) -> bool:
    """Whether it is the coordinator's own node: the disks of the others are on other machines."""
    return str(node["address"]).startswith("node-01@")


def _clocks(answers: Iterable[control_pb2.ReachAnswer]) -> Iterator[Check]:
    for answer in answers:
        ahead = answer.clock_ahead_milliseconds / 1000
        if not answer.reason and abs(ahead) > CLOCK_SECONDS + answer.took_milliseconds / 1000:
            how = "ahead of" if ahead > 0 else "behind"
            message = f"this machine's is {abs(ahead):.0f} s {how} {answer.member}'s"
            yield Check("clock", "warning", message, "set the wrong one: sudo timedatectl set-ntp true")


def _router(reach: control_pb2.CheckReachReply) -> Iterator[Check]:
    if reach.router_asked and reach.router_problem:
        mend = "switch on UPnP or NAT-PMP in the router's settings, or forward port 8001 there"
        yield Check("router", "warning", f"it opens no ports: {reach.router_problem}", mend)
    elif reach.router_asked:
        yield Check("router", "ok", "it opens the ports that other homes need")


def _ports(reach: control_pb2.CheckReachReply, *, any_peers: bool) -> Iterator[Check]:
    answered = [answer for answer in reach.answers if not answer.reason]
    for answer in answered:
        reached = [place for place in answer.places if not place.calls_reason and not place.data_reason]
        if reached:
            where = ", ".join(place.endpoint.grpc for place in reached)
            yield Check("ports", "ok", f"{answer.member} reaches this home at {where}")
            continue
        if answer.over_line:
            failed = [f"{place.endpoint.grpc}: {place.calls_reason or place.data_reason}" for place in answer.places]
            message = f"{answer.member} reaches this home over a reverse connection that this home keeps to it"
            yield Check("ports", "ok", message + (f", not at {'; '.join(failed)}" if failed else ""))
            continue
        for place in answer.places:
            yield from _unreached(answer.member, place)
        if not answer.places:
            yield Check("ports", "warning", f"{answer.member} received no address of this home", "see --endpoint")
    if answered:
        return
    if not any_peers:
        yield Check("ports", "ok", "no other home is connected yet")
    elif reach.nobody_outside:
        yield Check("ports", "warning", NOBODY_REACHED, LET_SOMEBODY_IN)
    else:
        yield Check("ports", "warning", "no other home is there to try them", "are they running?")


def _unreached(member: str, place: control_pb2.ReachedPlace) -> Iterator[Check]:
    for port, reason in ((place.endpoint.grpc, place.calls_reason), (place.endpoint.lane, place.data_reason)):
        if reason:
            yield Check(
                "ports", "warning", f"{member} cannot reach {port}: {reason}", f"open it, or else: {LET_SOMEBODY_IN}"
            )
