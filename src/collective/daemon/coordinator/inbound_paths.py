"""How others reach this home: its addresses, the ports that its router opened, and connections through other homes."""

import asyncio
import contextlib
import hashlib
from collections.abc import Callable, Mapping, Sequence

from collective.core.errors import Misconfigured
from collective.daemon.coordinator.context import HomeContext
from collective.daemon.coordinator.own_endpoints import machine_endpoints, own_endpoints
from collective.daemon.router_ports import RouterPorts
from collective.daemon.write_behind import HOME_WRITES
from collective.net.data.arrivals import Arrivals
from collective.net.data.connection import DataConnection
from collective.net.data.server import DataServer
from collective.net.endpoints import parse_host_port
from collective.net.port_mapping.packets import NONCE_BYTES
from collective.transfer.peers.nat_traversal import NatTraversal, is_indirect
from collective.transfer.peers.path_checks import PathProbes
from collective.transfer.peers.reverse_client import ReverseClient
from collective.transfer.peers.reverse_server import RateLimiter, ReverseServer
from collective.transfer.peers.seen_address import SeenAddresses

SAVE_SECONDS = 60.0  # until state files are saved again after a failure, when nothing changes
SAVE_REST_SECONDS = 1.0  # between two looks at it: the catalogue may change dozens of times a second


class InboundPaths:
    """`places`: the connected members, each with the address at which it answered; "" if it dialled this home."""

    def __init__(self, context: HomeContext, places: Callable[[], Mapping[str, str]]) -> None:
        self.context, self.places = context, places
        self._own = list(context.endpoints)  # without what the router opened
        # the same at each start, so that the router recognises renewals; secret, so that no other host can withdraw
        nonce = hashlib.blake2b(
            key=context.home_keys.chunk_secret[:64], digest_size=NONCE_BYTES, person=b"router ports"
        ).digest()
        self.router = RouterPorts(nonce, context.observer, self._publish, context.home, connected=places)
        self.arrivals = Arrivals()
        self._client: ReverseClient | None = None
        pace = RateLimiter(context.config.network.forward_rate, context.clock)
        self.reverse_server = ReverseServer(self.arrivals, pace, context.observer, context.nodes.places_of)

    async def run(self, to_open: Sequence[int], own_ports: Mapping[int, str], server: DataServer) -> None:
        """Keep the paths open until cancelled. `to_open`: the ports that the router is to open, those of calls and data
        first; when empty it opens none. `own_ports`: where indirect connections end that `server` does not adopt."""
        context, clock, notifier = self.context, self.context.clock, self.context.catalog.notifier
        self.router.ports = to_open
        seen = SeenAddresses(
            context.coordinators, self.places, self.router.seen_at, clock, context.certificates.compare_clocks
        )
        client = ReverseClient(context.dial, self._data_ports, own_ports, server.adopt, clock, context.observer)
        self._client = client
        probes = PathProbes(context.dial, context.paths, self.places, clock)
        context.paths.on_lost += [seen.lost, lambda domain: client.check()]

        def opened(member: str) -> list[DataConnection]:
            own = context.coordinators.connections.opened(f"coord@{member}")
            return [one for one in (own, *server.connections_from(member)) if one and not one.is_closed]

        context.peer_directory.traversal = NatTraversal(
            context.paths.connector, self.reverse_server, client, opened, clock
        )
        try:
            async with asyncio.TaskGroup() as group:
                for work in (self.router.run(), seen.run(), client.run(), probes.run()):
                    group.create_task(work)
                await notifier.rounds(self._save_peers, idle_seconds=SAVE_SECONDS, rest_seconds=SAVE_REST_SECONDS)
        finally:
            context.peer_directory.traversal = None
            await self.reverse_server.close()

    def dependants(self) -> list[str]:
        """The members that keep a reverse connection to this home, if this home can dial no other."""
        if self._client is None or self._client.members:
            return []
        return sorted(filter(self.reverse_server.has, self.places()))

    def is_only_relay(self, member: str) -> bool:
        """Whether this home can dial that member alone, and no other one can dial this home."""
        is_dialled = any(self.reverse_server.has(other) for other in self.places() if other != member)
        return self._client is not None and self._client.members == [member] and not is_dialled

    async def _save_peers(self) -> None:
        """Save the peer directory, so that other processes of this home also find members that have just joined."""
        HOME_WRITES.retry()
        self.context.peer_directory.keep()
        removed = self.context.catalog.reader.removed_members()
        self.context.paths.connector.close_proxies(removed)
        if traversal := self.context.peer_directory.traversal:
            traversal.end_forwarded(removed, self.places())

    def _data_ports(self) -> dict[str, list[str]]:
        """Where the connected members take data connections. One that mDNS found finds this home the same way."""
        return {
            member: [
                place
                for place, end in self.context.coordinators.places(member).items()
                if end.lane and not is_indirect(end)
            ]
            for member in self.places()
        }

    def reached_at(self, member: str, place: str) -> None:
        """A member reports at which address it reaches this home."""
        with contextlib.suppress(Misconfigured):
            self.router.seen_at(member, parse_host_port(place)[0])

    def moved(self) -> None:
        """This machine's addresses may have changed. While it has none at all, others keep the last ones."""
        context = self.context
        context.paths.network_changed()
        context.peer_directory.this_machine = machine_endpoints(
            context.config, context.settings.listen, context.settings.lane
        )
        found = own_endpoints(context.config, context.catalog.reader, context.settings.listen, context.settings.lane)
        if found and found != self._own:
            self._own = found
            context.observer.info("endpoints.changed", endpoints=", ".join(f"{end.type}:{end.grpc}" for end in found))
            self._publish()

    def _publish(self) -> None:
        """Update `context.endpoints` in place: all services that advertise endpoints share that list."""
        self.context.endpoints[:] = [*self._own, *(end for end in self.router.endpoints() if end not in self._own)]
        self.context.catalog.notifier.notify()
