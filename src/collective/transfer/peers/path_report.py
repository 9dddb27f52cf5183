"""The paths to other members as this home sees them: for `status --show-connections`, `ping` and `test network`."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from collective.core.address import FederatedAddress
from collective.core.errors import CollectiveError
from collective.net.calls import PING
from collective.net.methods import Caller
from collective.net.paths.choice import PathView
from collective.net.racing import STAGGER_SECONDS
from collective.transfer.peers.client import PeerCalls
from collective.transfer.peers.dialing import Dial
from collective.wire import control_pb2, feed_pb2

DIAL_SECONDS = 3.0
MAX_PLACES = 16  # of one member
BLOCKED = "out of use for a test"
NO_FALLBACK = "not used: network.fallback_enabled is false"


@dataclass(frozen=True)
class PathReportService:
    """`peers`: the members known of."""

    coordinators: PeerCalls
    dial: Dial
    peers: Callable[[], Iterable[str]]

    async def show(self, caller: Caller, request: control_pb2.ShowPathsRequest) -> control_pb2.ShowPathsReply:
        """Every path of one member, or of all; `measure`: each is tried now."""
        domains = [request.member] if request.member else sorted(self.peers())
        members = await asyncio.gather(*(self._member(domain, measure=request.measure) for domain in domains))
        return control_pb2.ShowPathsReply(members=members)

    async def _member(self, domain: str, *, measure: bool) -> control_pb2.MemberPaths:
        paths, by_place = self.coordinators.paths, self.coordinators.places(domain)
        ways = paths.to(FederatedAddress("coord", domain))
        usable = ways.order(list(by_place))[:MAX_PLACES]
        reasons: dict[str, str] = {}
        if measure:
            trying = []
            for place in usable:
                trying.append(asyncio.create_task(self._try(domain, place, by_place[place].grpc)))
                if not ways.in_use:  # the order decides which is used, not the latency
                    await asyncio.wait(trying[-1:], timeout=STAGGER_SECONDS)
            reasons = dict(zip(usable, await asyncio.gather(*trying), strict=True))
        used = self.coordinators.reached_at(domain)
        shown = [
            _shown(view, end, reasons.get(view.path.place, ""), in_use=used in (end.lane, end.grpc))
            for view in ways.view()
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
        coordinator = FederatedAddress("coord", domain)
        try:
            async with asyncio.timeout(DIAL_SECONDS):
                with contextlib.suppress(CollectiveError):
                    await (await self.dial(coordinator, place)).close()
                    return ""
                await self.coordinators.call_at(domain, [grpc], PING, control_pb2.PingRequest(), DIAL_SECONDS)
        except TimeoutError:
            return "no answer"
        except CollectiveError as error:
            return error.message.removeprefix(f"{coordinator} at {grpc} ").partition(": failed to connect")[0]
        return ""


def _shown(view: PathView, end: feed_pb2.Endpoint, reason: str, *, in_use: bool) -> control_pb2.MemberPath:
    return control_pb2.MemberPath(
        type=view.path.kind,
        endpoint=end.grpc,
        in_use=in_use,
        latency_seconds=0.0 if reason else view.latency_seconds or 0.0,
        rests_seconds=view.rests_seconds,
        reason=reason,
    )
