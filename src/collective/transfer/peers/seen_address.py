"""Exchanges addresses: members tell each other at which address they see the other one.

A home behind a router knows neither the address that others see nor the one that reaches it. The home that it calls
sees the first, the home that calls it knows the second.
"""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from collective.core.clock import Clock
from collective.core.errors import CollectiveError
from collective.core.full_seconds import sleep_about
from collective.net.calls import PING
from collective.transfer.peers.client import PeerCalls
from collective.wire import control_pb2

LOOK_SECONDS = 5.0
ASK_SECONDS = 600.0  # an address that changes breaks connections, and is asked for then; this costs 500 bytes
SKEWED_SECONDS = 30.0  # instead, while the clocks differ: the warning ends soon after the correction
CALL_SECONDS = 5.0


@dataclass
class SeenAddresses:
    """Asks each connected member at which address it sees this home, and again after a reconnect. `tell` takes (member,
    that address).

    `places`: member -> HOST:PORT at which it answered last. `compare_clocks` takes (member, the time in its answer)
    and returns whether the clocks differ.
    """

    coordinators: PeerCalls
    places: Callable[[], Mapping[str, str]]
    tell: Callable[[str, str], None]
    clock: Clock
    compare_clocks: Callable[[str, int], bool]
    _asked: dict[str, tuple[str, float]] = field(default_factory=dict)  # member -> its place then, when to ask again

    def lost(self, member: str) -> None:
        """A connection to the member broke: either home may have another address."""
        self._asked.pop(member, None)

    async def run(self) -> None:
        """Ends by cancellation."""
        while True:
            now, places = self.clock.monotonic(), self.places()
            asked = {member: known for member, known in self._asked.items() if places.get(member) == known[0]}
            due = [member for member in places if member not in asked or asked[member][1] <= now]
            self._asked = asked | {member: (places[member], now + ASK_SECONDS) for member in due}
            await asyncio.gather(*(self._ask(member, places[member]) for member in due))
            await sleep_about(LOOK_SECONDS)

    async def _ask(self, member: str, place: str) -> None:
        request = control_pb2.PingRequest(reached_at=place)
        try:
            reply = await self.coordinators.call(member, PING, request, CALL_SECONDS)
        except CollectiveError:
            return
        if self.compare_clocks(member, reply.wall_milliseconds) and member in self._asked:
            self._asked[member] = place, self.clock.monotonic() + SKEWED_SECONDS
        if reply.seen_address:
            self.tell(member, reply.seen_address)
