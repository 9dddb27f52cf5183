"""Tests paths by dialling them: to this home (`ReachService`), and to others (`PathReportService`, `PathProbes`)."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

from collective.core.address import FederatedAddress
from collective.core.clock import Clock
from collective.core.errors import FORWARDS_NOTHING, CollectiveError
from collective.core.full_seconds import sleep_about
from collective.net.calls import PING, REACH
from collective.net.host_names import BLOCKED_NAME
from collective.net.methods import Caller
from collective.net.paths.choice import PathView
from collective.net.paths.table import PathTable
from collective.net.racing import STAGGER_SECONDS
from collective.transfer.peers.client import PeerCalls
from collective.transfer.peers.dialing import Dial
from collective.transfer.peers.directory import PeerDirectory
from collective.transfer.peers.nat_traversal import INDIRECT_KINDS, is_indirect
from collective.wire import control_pb2, feed_pb2

MAX_PLACES = 8  # dialled for a member that asks
DIAL_SECONDS = 4.0
CALL_SECONDS = 10.0
MEASURE_SECONDS = 3.0
MAX_SHOWN = 16  # paths to one member
BLOCKED = "out of use for a test"
NO_FALLBACK = "not used: network.fallback_enabled is false"
LOOK_SECONDS = 5.0
PROBE_SECONDS = 300.0  # a TLS handshake is some 5 KB


@dataclass(frozen=True)
class ReachService:
    """A member is asked to dial the addresses that this home publishes. Only the asking member's own addresses are
    dialled: no member can have a third machine called.

    `peers`: the members that are there now.
    `own`: where this home tells others that it is.
    `router_problem`: why this home's router opens no ports, "" when it does, None when it was not asked.
    """

    dial: Dial
    peer_directory: PeerDirectory
    coordinators: PeerCalls
    peers: Callable[[], Iterable[str]]
    clock: Clock
    router_problem: Callable[[], str | None] = lambda: None
    own: Callable[[], Iterable[feed_pb2.Endpoint]] = tuple

    async def reach(self, caller: Caller, request: control_pb2.ReachRequest) -> control_pb2.ReachReply:
        """Dial the gRPC and data ports of the caller's own endpoints."""
        domain = caller.peer.member_domain
        published = self.peer_directory.endpoints(domain)
        endpoints = [endpoint for endpoint in published if not is_indirect(endpoint)][:MAX_PLACES]
        places = await asyncio.gather(*(self._reached(domain, endpoint) for endpoint in endpoints))
        traversal = self.peer_directory.traversal
        return control_pb2.ReachReply(
            places=places,
            wall_milliseconds=int(self.clock.wall() * 1000),
            over_line=traversal is not None and traversal.server.has(domain),
        )

    async def ask_all(self, caller: Caller, request: control_pb2.CheckReachRequest) -> control_pb2.CheckReachReply:
        """Ask each connected member whether it can dial this home."""
        domains = sorted(self.peers())
        answers = await asyncio.gather(*map(self._ask, domains))
        problem = self.router_problem()
        return control_pb2.CheckReachReply(
            answers=answers,
            router_asked=problem is not None,
            router_problem=problem or "",
            nobody_outside=not self.peer_directory.spans_networks(self.own()),
            own_places=dict.fromkeys(end.grpc for end in self.own()),
        )

    async def _ask(self, domain: str) -> control_pb2.ReachAnswer:
        begun = self.clock.wall()
        try:
            reply = await self.coordinators.call(domain, REACH, control_pb2.ReachRequest(), CALL_SECONDS)
        except CollectiveError as error:
            return control_pb2.ReachAnswer(member=domain, reason=error.message)
        # the answer's clock was read at its end
        ahead = self.clock.wall() - reply.wall_milliseconds / 1000
        return control_pb2.ReachAnswer(
            member=domain,
            places=reply.places,
            over_line=reply.over_line,
            clock_ahead_milliseconds=round(ahead * 1000),
            took_milliseconds=round((self.clock.wall() - begun) * 1000),
        )

    async def _reached(self, domain: str, endpoint: feed_pb2.Endpoint) -> control_pb2.ReachedPlace:
        found = control_pb2.ReachedPlace(endpoint=endpoint)
        ping = self.coordinators.call_at(domain, [endpoint.grpc], PING, control_pb2.PingRequest(), DIAL_SECONDS)
        found.calls_reason = await _why_not(ping)
        found.data_reason = await _why_not(_open_and_close(self.dial, domain, endpoint.lane or endpoint.grpc))
        if found.calls_reason and not found.data_reason:  # gRPC fails where large packets are lost
            found.calls_reason = (
                await _why_not(_open_and_close(self.dial, domain, endpoint.grpc)) and found.calls_reason
            )
        return found


@dataclass(frozen=True)
class PathReportService:
    """For `status --show-connections`, `ping` and `test network`."""

    coordinators: PeerCalls
    dial: Dial

    async def show(self, caller: Caller, request: control_pb2.ShowPathsRequest) -> control_pb2.ShowPathsReply:
        """Every path of one member, or of all; `measure`: each is tried now."""
        domains = [request.member] if request.member else sorted(self.coordinators.peer_directory.domains())
        members = await asyncio.gather(*(self._member(domain, measure=request.measure) for domain in domains))
        return control_pb2.ShowPathsReply(members=members)

    async def _member(self, domain: str, *, measure: bool) -> control_pb2.MemberPaths:
        paths, by_place = self.coordinators.paths, self.coordinators.places(domain)
        peer_paths = paths.to(FederatedAddress("coord", domain))
        usable = peer_paths.order(list(by_place))[:MAX_SHOWN]
        reasons: dict[str, str] = {}
        if measure:
            trying = []
            for place in usable:
                trying.append(asyncio.create_task(self._try(domain, place, by_place[place].grpc)))
                if not peer_paths.in_use:  # the order decides which is used, not the latency
                    await asyncio.wait(trying[-1:], timeout=STAGGER_SECONDS)
            reasons = dict(zip(usable, await asyncio.gather(*trying), strict=True))
        used = self.coordinators.reached_at(domain)
        shown = [
            _shown(view, end, reasons.get(view.path.place, ""), in_use=used in (end.lane, end.grpc))
            for view in peer_paths.view()
            if (end := by_place.get(view.path.place)) is not None
        ]
        blocked = frozenset(paths.blocked(domain))
        for place, end in by_place.items():
            if place not in usable:
                reason = BLOCKED if end.type in blocked else NO_FALLBACK
                shown.append(control_pb2.MemberPath(type=end.type, endpoint=end.grpc, reason=reason))
        return control_pb2.MemberPaths(member=domain, paths=shown)

    async def _try(self, domain: str, place: str, grpc: str) -> str:
        """Why there is no answer, neither over a data connection nor by gRPC; "" when there is one."""

        async def connect() -> None:
            try:
                await _open_and_close(self.dial, domain, place)
            except CollectiveError as error:
                if FORWARDS_NOTHING in error.message:  # gRPC would see only a closed connection
                    raise
                if BLOCKED_NAME in error.message:  # gRPC would dial this machine
                    raise
                await self.coordinators.call_at(domain, [grpc], PING, control_pb2.PingRequest(), MEASURE_SECONDS)

        reason = await _why_not(connect(), MEASURE_SECONDS)
        if reason and (stall := self.coordinators.paths.to(FederatedAddress("coord", domain)).stall(place)):
            return stall.message.split(" ", 3)[-1]  # after "PEER at PLACE"
        return reason.removeprefix(f"coord@{domain} at {grpc} ").partition(": failed to connect")[0]


@dataclass
class PathProbes:
    """Measures the latency of unused paths to the connected `members`, every few minutes.

    The path in use is measured when it is dialled, and an earlier one when it is tried again (net/paths/choice).
    Indirect paths are not probed: that would cost other homes traffic.
    """

    dial: Dial
    paths: PathTable
    members: Callable[[], Iterable[str]]
    clock: Clock

    async def run(self) -> None:
        """Ends by cancellation."""
        due: dict[tuple[FederatedAddress, str], float] = {}
        while True:
            await sleep_about(LOOK_SECONDS)
            now = self.clock.monotonic()
            coordinators = [FederatedAddress("coord", member) for member in self.members()]
            due = {(peer, place): due.get((peer, place), now) for peer in coordinators for place in self._unused(peer)}
            for peer, place in [path for path, at in due.items() if at <= now]:
                due[peer, place] = now + PROBE_SECONDS
                with contextlib.suppress(CollectiveError):
                    await _open_and_close(self.dial, peer.domain, place)

    def _unused(self, peer: FederatedAddress) -> list[str]:
        return [
            view.path.place
            for view in self.paths.to(peer).view()
            if not view.in_use and not view.rests_seconds and view.path.kind not in INDIRECT_KINDS
        ]


def _shown(view: PathView, end: feed_pb2.Endpoint, reason: str, *, in_use: bool) -> control_pb2.MemberPath:
    return control_pb2.MemberPath(
        type=view.path.kind,
        endpoint=end.grpc,
        in_use=in_use,
        latency_seconds=0.0 if reason else view.latency_seconds or 0.0,
        rests_seconds=view.rests_seconds,
        reason=reason,
    )


async def _open_and_close(dial: Dial, domain: str, place: str) -> None:
    await (await dial(FederatedAddress("coord", domain), place)).close()


async def _why_not(attempt: Awaitable[object], timeout_seconds: float = DIAL_SECONDS) -> str:
    """Why it failed; "" when it did not."""
    try:
        async with asyncio.timeout(timeout_seconds):
            await attempt
    except TimeoutError:
        return "no answer"
    except CollectiveError as error:
        return error.message
    return ""
