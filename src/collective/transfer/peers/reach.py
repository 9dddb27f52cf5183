"""Checks whether others can reach this home: a member is asked to dial the addresses that this home publishes.

Only the asking member's own addresses are dialled: no member can have a third machine called.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

from collective.core.address import FederatedAddress
from collective.core.clock import Clock
from collective.core.errors import CollectiveError
from collective.net.calls import PING, REACH
from collective.net.methods import Caller
from collective.transfer.peers.client import PeerCalls
from collective.transfer.peers.dialing import Dial
from collective.transfer.peers.directory import PeerDirectory
from collective.transfer.peers.nat_traversal import is_indirect
from collective.wire import control_pb2, feed_pb2

MAX_PLACES = 8
DIAL_SECONDS = 4.0
CALL_SECONDS = 10.0
MAX_MEMBERS = 5  # are asked; one that reaches this home is enough


@dataclass(frozen=True)
class ReachService:
    """`dial` opens a data connection; `peers` are the members that are there now.

    `own`: where this home tells others that it is.
    `router_problem`: why this home's router opens no ports, "" when it does, None when it was not asked.
    """

    dial: Dial
    book: PeerDirectory
    coordinators: PeerCalls
    peers: Callable[[], Iterable[str]]
    clock: Clock
    router_problem: Callable[[], str | None] = lambda: None
    own: Callable[[], Iterable[feed_pb2.Endpoint]] = tuple

    async def reach(self, caller: Caller, request: control_pb2.ReachRequest) -> control_pb2.ReachReply:
        """Dial the caller's own places, calls and data."""
        domain = caller.peer.member_domain
        published = self.book.endpoints(domain)
        endpoints = [endpoint for endpoint in published if not is_indirect(endpoint)][:MAX_PLACES]
        places = await asyncio.gather(*(self._reached(domain, endpoint) for endpoint in endpoints))
        traversal = self.book.traversal
        return control_pb2.ReachReply(
            places=places,
            wall_milliseconds=int(self.clock.wall() * 1000),
            over_line=traversal is not None and traversal.server.has(domain),
        )

    async def ask_all(self, caller: Caller, request: control_pb2.CheckReachRequest) -> control_pb2.CheckReachReply:
        """What the members that are there say of this home."""
        domains = sorted(self.peers())[:MAX_MEMBERS]
        answers = await asyncio.gather(*map(self._ask, domains))
        problem = self.router_problem()
        return control_pb2.CheckReachReply(
            answers=answers,
            router_asked=problem is not None,
            router_problem=problem or "",
            nobody_outside=not self._anybody_outside(),
        )

    def _anybody_outside(self) -> bool:
        """Whether this home or another one tells an address that leads there from other networks."""
        known = [end for domain in self.book.members() for end in self.book.endpoints(domain) if not is_indirect(end)]
        return any(endpoint.type != "lan" for endpoint in [*self.own(), *known])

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
        found.calls_reason = await _reason(ping)
        found.data_reason = await _reason(self._open_connection(domain, endpoint.lane or endpoint.grpc))
        return found

    async def _open_connection(self, domain: str, place: str) -> None:
        await (await self.dial(FederatedAddress("coord", domain), place)).close()


async def _reason(attempt: Awaitable[object]) -> str:
    """Why it failed; "" when it did not."""
    try:
        async with asyncio.timeout(DIAL_SECONDS):
            await attempt
    except TimeoutError:
        return "no answer"
    except CollectiveError as error:
        return error.message
    return ""
