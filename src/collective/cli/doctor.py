"""`doctor`: checks everything that a home needs, one by one."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict
from itertools import product

import click

from collective.cli.arguments import LET_SOMEBODY_IN, current_home, note_other_home
from collective.cli.calls import call, read_status
from collective.cli.printing import json_option, print_result, say
from collective.core.clock import SKEW_HINT
from collective.core.errors import CollectiveError
from collective.core.file_lookup import glob
from collective.core.sizes import format_span
from collective.daemon.home import Home
from collective.daemon.home_folder import EMBEDDED_NODE
from collective.daemon.machine_checks import Check, check_machine
from collective.daemon.runtime import SystemClock
from collective.health.peer_findings import SHUT_OUT
from collective.net.endpoints import parse_host_port
from collective.net.host_names import BLOCKED_NAME, UNKNOWN_NAME
from collective.net.port_mapping.public import BEHIND_ANOTHER
from collective.net.tls import BLOCKED_HINT, NO_DNS_ANSWER, PROXY_HINT, STALL_HINT, STALLS
from collective.wire import control_pb2, feed_pb2

CLOCK_SECONDS = 5.0  # between homes; at 5 minutes no home can join
COLOURS = {"ok": "green", "warning": "yellow", "error": "red"}
OVER_REVERSE_CONNECTION = "over a reverse connection that this home keeps to it"
NEW_ADDRESS = "If a home has a new address, the others name it in `network.peers` of their config.json."
WITH_THIRD_HOME = {  # by the type of path; these work both ways
    "both-dial": "directly, introduced by a third home",
    "forwarded": "through a third home, whose upload sets the speed",
}


@click.command()
@json_option
def doctor() -> None:
    """Check clock, ports, FUSE, certificates, disks, the database and peers, and say how to repair what is wrong.

    The exit code is 1 when something is broken.
    """
    home = current_home()
    home.check()
    checks = _run_checks(home)
    print_result({"checks": [asdict(check) for check in checks]})
    width = max(len(check.subject) for check in checks)
    for check in checks:
        say(f"{check.state:<7}  {check.subject:<{width}}  {check.message}", colour=COLOURS[check.state], first=7)
        if check.mend:
            say(f"{'':<{width + 11}}{check.mend}")
    note_other_home(check.mend for check in checks)
    if any(check.state == "error" for check in checks):
        raise SystemExit(1)


def _run_checks(home: Home) -> list[Check]:
    clock = SystemClock()
    try:
        document = read_status(home, need_running=True)
        reach = call(home, control_pb2.CheckReachRequest(), control_pb2.CheckReachReply, need_running=True)
        paths = call(home, control_pb2.ShowPathsRequest(measure=True), control_pb2.ShowPathsReply, need_running=True)
    except CollectiveError as error:
        stopped = Check("coordinator", "error", error.message, error.hint)
        home.config()  # a fault in it would keep the coordinator from starting
        return [stopped, *check_machine(home, [home.last_storage_path()] if _has_own_disk(home) else [], clock.wall())]
    own = f"{EMBEDDED_NODE}@"  # the disks of the other nodes are on other machines
    disks = [node["storage_path"] for node in document["nodes"] if node["answers"] and node["address"].startswith(own)]
    network = [
        *_router(reach),
        *_ports(reach, paths, any_peers=bool(document["peers"])),
        *([*_other_ports(reach, home.listening() if document["peers"] else ())] or _public_addresses(reach)),
    ]
    is_shut_out = any(finding["kind"] in SHUT_OUT for finding in document["findings"])  # no open port mends that
    return [
        Check("coordinator", "ok", f"{document['address']} is running"),
        *check_machine(home, disks, clock.wall()),
        *_clocks(reach.answers),
        *(check for check in network if check.state == "ok" or not is_shut_out),
        *_failed_dials(paths),
        *(
            Check("health", finding["severity"], finding["message"], finding["mend"])
            for finding in document["findings"]
        ),
    ]


def _has_own_disk(home: Home) -> bool:
    """Whether the coordinator's own node has run on a disk, and was not revoked since."""
    if not any(glob(home.path, f"{EMBEDDED_NODE}.disk")):  # what the node remembers of its disk
        return False
    try:
        with home.reading() as reader:
            record = reader.own_member_record()
    except CollectiveError, OSError:  # the checks of database and certificates report it
        return True
    return not record.ByteSize() or any(node.address.startswith(f"{EMBEDDED_NODE}@") for node in record.nodes)


def _clocks(answers: Iterable[control_pb2.ReachAnswer]) -> Iterator[Check]:
    for answer in answers:
        ahead = answer.clock_ahead_milliseconds / 1000
        if not answer.reason and abs(ahead) > CLOCK_SECONDS + answer.took_milliseconds / 1000:
            how = "ahead of" if ahead > 0 else "behind"
            span = format_span(abs(ahead)) if abs(ahead) >= 600 else f"{abs(ahead):.0f} s"
            message = f"this machine's is {span} {how} {answer.member}'s"
            yield Check("clock", "warning", message, SKEW_HINT)


def _router(reach: control_pb2.CheckReachReply) -> Iterator[Check]:
    if reach.router_asked and BEHIND_ANOTHER in reach.router_problem:
        mend = (
            "forward port 8001 in the outer router to this one (and here, if this one refuses), and name the public"
            " address in `network.endpoints`; if the outer one is your provider's (CGNAT), another home has to be"
            " reachable"
        )
        is_reached = any(not place.calls_reason for answer in reach.answers for place in answer.places)
        yield Check("router", "ok" if is_reached else "warning", reach.router_problem, "" if is_reached else mend)
    elif reach.router_asked and reach.router_problem:
        if "the router refuses" in reach.router_problem:
            mend = "let this machine open ports in the router's settings, or forward port 8001 there"
            mend += "; if its own address is not public (CGNAT), another home has to be reachable"
        else:
            mend = "switch on UPnP or NAT-PMP in the router's settings, or forward port 8001 there"
            mend += "; for UPnP a firewall on this machine must accept UDP from the router"
        yield Check("router", "warning", f"it opens no ports: {reach.router_problem}", mend)
    elif reach.router_asked:
        yield Check("router", "ok", f"it opens the ports that other homes need{_own_addresses(reach)}")


def _ports(
    reach: control_pb2.CheckReachReply, paths: control_pb2.ShowPathsReply, *, any_peers: bool
) -> Iterator[Check]:
    answered = [answer for answer in reach.answers if not answer.reason]
    used = {member.member: path.type for member in paths.members for path in member.paths if path.in_use}
    yield from (_reached(answer, used.get(answer.member, "")) for answer in answered)
    if answered:
        return
    if not any_peers:
        yield Check("ports", "ok", "no other home is connected yet")
    elif reach.nobody_outside:
        what = "no other home answers, and no home has published an address outside its own network"
        yield Check("ports", "warning", what, f"If they are running in other networks: {LET_SOMEBODY_IN}")
    else:
        mend = f"Are they running, and does that address lead here ({PROXY_HINT})? {NEW_ADDRESS}"
        mend += f" If the only home with an open port is gone: {LET_SOMEBODY_IN}"
        yield Check("ports", "warning", f"no other home is there to try them{_own_addresses(reach)}", mend)


def _other_ports(reach: control_pb2.CheckReachReply, listening: Sequence[feed_pb2.Endpoint]) -> Iterator[Check]:
    """Published addresses that no member reached, and whose port is not the coordinator's. A port forward makes that
    difference right, so it is no finding by itself."""
    if reach.router_asked and not reach.router_problem:  # the router chose the outer port
        return
    reached = {place.endpoint.grpc for answer in reach.answers for place in answer.places if not place.calls_reason}
    for here in listening:
        port, data_port = parse_host_port(here.grpc)[1], parse_host_port(here.lane)[1]  # either answers calls
        for place in reach.own_places:
            if place not in reached and (published := parse_host_port(place)[1]) not in (port, data_port):
                message = f"no other home reaches {place}, and this home listens on port {port}"
                mend = f"unless port {published} is forwarded to {port}, correct `network.endpoints` or --listen"
                yield Check("endpoint", "warning", message, mend)


def _public_addresses(reach: control_pb2.CheckReachReply) -> Iterator[Check]:
    """A `direct` address that no member could reach. Members manage without it; invites name no other."""
    places = [place for answer in reach.answers for place in answer.places]
    if all(place.calls_reason for place in places) and not (reach.router_asked and reach.router_problem):
        for address in dict.fromkeys(place.endpoint.grpc for place in places if place.endpoint.type == "direct"):
            mend = "check its port forward or tunnel, or remove it from `network.endpoints`: invites name it"
            if reach.router_asked:
                mend = "a router that has restarted is asked again within two minutes; if this stays, look at this"
                mend += " machine's firewall, and at what `network.endpoints` names"
            yield Check("endpoint", "warning", f"no other home reaches the public address {address}", mend)


def _failed_dials(paths: control_pb2.ShowPathsReply) -> Iterator[Check]:
    """Paths that fail for a known cause. Silent ones are usual: a friend's LAN address, for example."""
    dns = "check this machine's name server; else that member corrects its DNS record or `network.endpoints`"
    causes = {UNKNOWN_NAME: ("DNS", dns), NO_DNS_ANSWER: ("DNS", dns), STALLS: ("connection", STALL_HINT)}
    causes[BLOCKED_NAME] = "DNS", BLOCKED_HINT
    for member in paths.members:
        for path, (cause, (name, mend)) in product(member.paths, causes.items()):
            if cause in path.reason:
                yield Check(name, "warning", f"{member.member} at {path.endpoint}: {cause}", mend)


def _own_addresses(reach: control_pb2.CheckReachReply) -> str:
    return f"; this home gives its address as {', '.join(reach.own_places)}" if reach.own_places else ""


def _reached(answer: control_pb2.ReachAnswer, path_type: str) -> Check:
    """How a member reaches this home, which reaches it over a path of that type."""
    places = answer.places
    if reached := [place.endpoint.grpc for place in places if not place.calls_reason and not place.data_reason]:
        return Check("ports", "ok", f"{answer.member} reaches this home at {', '.join(reached)}")
    failed = "; ".join(
        f"{place.endpoint.grpc}: {place.calls_reason}"
        if place.calls_reason
        else f"{place.endpoint.lane}: {place.data_reason}"
        for place in places
    )
    if how := OVER_REVERSE_CONNECTION if answer.over_line else WITH_THIRD_HOME.get(path_type):
        return Check("ports", "ok", f"{answer.member} reaches this home {how}{failed and ', not at '}{failed}")
    if failed:
        mend = f"open it, or else: {LET_SOMEBODY_IN}"
        return Check("ports", "warning", f"{answer.member} cannot reach {failed}", mend)
    mend = "set `network.endpoints` in config.json"
    return Check("ports", "warning", f"{answer.member} has no address of this home that it could dial", mend)
