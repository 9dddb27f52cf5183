"""How homes elsewhere reach this one: the ports that its router opened, and connections through other homes."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from collective.core.errors import Misconfigured
from collective.daemon.coordinator.context import HomeContext
from collective.daemon.router_ports import RouterPorts
from collective.net.data.arrivals import Arrivals
from collective.net.endpoints import parse_host_port
from collective.net.port_mapping.packets import NONCE_BYTES
from collective.transfer.peers.nat_traversal import NatTraversal, is_indirect
from collective.transfer.peers.path_checks import PathProbes
from collective.transfer.peers.reverse_client import ReverseClient
from collective.transfer.peers.reverse_server import Pace, ReverseServer
from collective.transfer.peers.seen_address import SeenAddresses
from collective.wire import feed_pb2

BOOK_SECONDS = 60.0  # until the peer directory is saved again after a failure, when nothing changes
BOOK_REST_SECONDS = 1.0  # between two looks at it: the catalogue may change dozens of times a second


@dataclass
class InboundPaths:
    """`places`: the members that are there now, each with the place where it answered, "" when it called."""

    context: HomeContext
    places: Callable[[], Mapping[str, str]]
    arrivals: Arrivals = field(default_factory=Arrivals)
    router: RouterPorts = field(init=False)
    waiting: ReverseServer = field(init=False)
    adopt: Callable[[socket.socket, str], None] = field(init=False)  # the data port takes over a connection
    _added: list[feed_pb2.Endpoint] = field(default_factory=list)

    def __post_init__(self) -> None:
        # the same at each start, so that the router takes a renewal for one; no other host can withdraw the ports
        nonce = hashlib.blake2b(
            key=self.context.home_keys.chunk_secret[:64], digest_size=NONCE_BYTES, person=b"router ports"
        ).digest()
        self.router = RouterPorts(nonce, self.context.observer, self._publish, self.context.home, connected=self.places)
        pace = Pace(self.context.config.network.forward_rate, self.context.clock)
        self.waiting = ReverseServer(self.arrivals, pace, self.context.observer)

    async def run(self, to_open: Sequence[int], own_ports: Mapping[int, str]) -> None:
        """Keep the paths open until cancelled. `to_open`: the ports that the router is to open, those of calls and data
        first; when empty it opens none. `own_ports`: where indirect connections end that `adopt` does not take."""
        context = self.context
        self.router.ports = to_open
        seen = SeenAddresses(context.coordinators, self.places, self.router.seen_at, context.clock)
        client = ReverseClient(context.dial, self._data_ports, own_ports, self.adopt, context.clock, context.observer)
        probes = PathProbes(context.dial, context.paths, self.places, context.clock)
        context.paths.on_lost += [seen.lost, lambda domain: client.check()]
        context.book.traversal = NatTraversal(context.paths.connector, self.waiting, client, context.clock)
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self.router.run(), name="router ports")
                group.create_task(seen.run(), name="seen addresses")
                group.create_task(client.run(), name="reverse connections")
                group.create_task(probes.run(), name="path probes")
                group.create_task(
                    context.catalog.notifier.rounds(
                        self._keep_book, idle_seconds=BOOK_SECONDS, rest_seconds=BOOK_REST_SECONDS
                    ),
                    name="peer directory",
                )
        finally:
            context.book.traversal = None
            await self.waiting.close()

    async def _keep_book(self) -> None:
        """Save the peer directory, so that other processes of this home also find members that have just joined."""
        self.context.book.keep()
        self.context.paths.connector.close_proxies(self.context.catalog.reader.removed_members())

    def _data_ports(self) -> dict[str, list[str]]:
        """The data ports of the connected members, as they reported them."""
        return {
            member: [end.lane for end in self.context.book.endpoints(member) if end.lane and not is_indirect(end)]
            for member in self.places()
        }

    def reached_at(self, member: str, place: str) -> None:
        """A member reports at which address it reaches this home."""
        with contextlib.suppress(Misconfigured):
            self.router.seen_at(member, parse_host_port(place)[0])

    def _publish(self) -> None:
        published = self.context.endpoints  # one list, shared with all services that send it to others
        published[:] = [endpoint for endpoint in published if endpoint not in self._added]
        self._added = [endpoint for endpoint in self.router.endpoints() if endpoint not in published]
        published.extend(self._added)
        self.context.catalog.notifier.notify()
