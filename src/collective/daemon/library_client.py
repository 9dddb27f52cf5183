"""Access to the library for short-lived processes and mounts: names from the database, bytes from the holders.

A reader opens the catalogue read-only, asks the holders' coordinators for tickets with its own certificate and reads
from their nodes; it needs no coordinator of its own.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from collective.catalog import Reader, VersionReference
from collective.core.address import FederatedAddress
from collective.core.clock import Clock
from collective.core.errors import CollectiveError, Unreachable
from collective.core.observe import SILENT, Observer
from collective.daemon.home import Home
from collective.daemon.own_disks import disk_reader
from collective.daemon.path_blocks import PathBlocks
from collective.daemon.saved_addresses import use_saved_addresses
from collective.identity import Credentials, TrustStore
from collective.net.calls import PING
from collective.net.data.connection import DataConnection
from collective.net.data.dial import Dialer
from collective.net.data.responses import DataHandler
from collective.net.paths.table import PathTable
from collective.transfer.content.download import Fetcher
from collective.transfer.content.ticket_client import RpcTicketProvider
from collective.transfer.peers.client import PeerCalls, open_peer_calls
from collective.transfer.peers.connection_pool import ConnectionPool
from collective.transfer.peers.dialing import dial_first
from collective.transfer.peers.directory import PeerDirectory
from collective.wire import control_pb2

DIAL_TIMEOUT_SECONDS = 3.0
PING_SECONDS = 5.0
KEEP_CONNECTED_SECONDS = 100.0  # home routers forget connections that were idle for minutes
MOST_KEPT_CONNECTIONS = 16


@dataclass(frozen=True)
class ReadSide:
    """Names and bytes for one process. `fetcher` is shared by everything that reads."""

    reader: Reader
    peer_directory: PeerDirectory
    trust: TrustStore
    paths: PathTable
    coordinators: PeerCalls
    credentials: Credentials
    fetcher: Fetcher
    provider: RpcTicketProvider
    dial: Dialer
    drain_stamp: Callable[[], object]  # changes when a drain of a node begins or ends

    def refresh_trust(self) -> None:
        """Update the trust store to the present members and revoked machines."""
        self.trust.set_member_list(
            (member.domain, member.ca_certificate, member.removed) for member in self.reader.members()
        )
        self.trust.set_revoked_keys(self.reader.revoked_keys())

    def data_paths(self) -> dict[str, str]:
        """By member that bytes come from: the kind of path in use, and where it leads."""
        return {
            ways.peer.domain: f"{path.kind} {path.place}"
            for ways in self.paths.all()
            if (path := ways.choice.in_use) and ways.peer.domain != self.credentials.identity.member_domain
        }

    def prefetch(self, references: Sequence[VersionReference]) -> list[VersionReference]:
        """Programs will probably open these files of one DataStore soon: ask for their tickets and first bytes, many
        with one question. Returns those that lie where that is not possible, or in the disk cache."""
        store_id = references[0].store_id
        uncached = [reference.version_id for reference in references if not self.fetcher.has_cached(reference)]
        placed = self.reader.placed_holders(store_id, uncached)
        holders = {version_id: self.fetcher.tracker.best_of(domains) for version_id, domains in placed.items()}
        by_holder: dict[str, list[bytes]] = defaultdict(list)
        for version_id, holder in holders.items():
            by_holder[holder].append(version_id)
        asked = {holder for holder, versions in by_holder.items() if self.provider.prefetch(holder, store_id, versions)}
        return [reference for reference in references if holders.get(reference.version_id) not in asked]


async def dial_own_coordinator(side: ReadSide, handlers: Mapping[int, DataHandler] | None = None) -> DataConnection:
    """A data connection to this home's coordinator, at whichever of its endpoints answers. Raises: Unreachable,
    Refused."""
    domain = side.credentials.identity.member_domain
    places = [endpoint.lane for endpoint in side.peer_directory.endpoints(domain) if endpoint.lane]
    if not places:
        raise Unreachable("this home's coordinator was never started")
    return await dial_first(partial(side.dial, handlers=handlers), FederatedAddress("coord", domain), places)


async def stay_connected(side: ReadSide) -> None:
    """Dial the other members before the first read asks for them, and keep the connections. Ends by cancellation."""

    async def connects(component: control_pb2.NodeLocation) -> bool:
        try:
            await side.fetcher.connections.get(component, 0)
        except CollectiveError:  # its data port may be closed
            return False
        return True

    async def greet(domain: str) -> None:
        absences = side.fetcher.tracker.absences
        with contextlib.suppress(CollectiveError):
            addresses = [endpoint.lane for endpoint in side.peer_directory.endpoints(domain) if endpoint.lane]
            await connects(control_pb2.NodeLocation(address=f"coord@{domain}", lane_addresses=addresses))
            try:
                reply = await side.provider.ping(domain)
            except CollectiveError as error:
                absences.failed(domain, error)
                raise
            nodes = [side.coordinators.located(domain, node) for node in reply.nodes[:MOST_KEPT_CONNECTIONS]]
            if nodes and all(await asyncio.gather(*map(connects, nodes))):  # its coordinator alone has no bytes
                absences.answered(domain)
            if side.provider.is_far(domain):  # the first ping may have waited for handshakes
                await side.provider.ping(domain)

    while True:
        members = side.peer_directory.domains()
        await asyncio.gather(*map(greet, members[:MOST_KEPT_CONNECTIONS]))
        await asyncio.sleep(KEEP_CONNECTED_SECONDS)


@contextlib.asynccontextmanager
async def open_read_side(
    home: Home, clock: Clock, observer: Observer = SILENT, *, with_beginnings: bool = False
) -> AsyncIterator[ReadSide]:
    """Everything a reading process needs. `with_beginnings`: files are opened to read their first bytes, not whole.
    Raises: Misconfigured when there is no home."""
    home.check()
    credentials = Credentials.load(home.identity, "client")
    own_domain = credentials.identity.member_domain
    reader = Reader.open(home.database, own_domain)
    trust = TrustStore(credentials.root, own_domain)
    trust.limit_to(home.trusted_domains())
    use_saved_addresses(home.path)
    paths = PathTable(clock, rules=home.path_rules(), blocked=PathBlocks(home.path, clock).kinds)
    saved_since, saved = home.peers_saved_since(), home.saved_peers()
    peer_directory = PeerDirectory(reader, saved, own=home.listening, saved_since=saved_since)
    paths.known, paths.is_current = peer_directory.kinds, peer_directory.is_current
    dial = Dialer(credentials, trust, paths, clock, DIAL_TIMEOUT_SECONDS)
    connections = ConnectionPool(dial, clock, paths)
    coordinators = open_peer_calls(dial, peer_directory, connections)
    provider = RpcTicketProvider(coordinators, own_domain, with_beginnings=with_beginnings)
    fetcher = Fetcher(
        reader=reader,
        provider=provider,
        connections=connections,
        own_domain=own_domain,
        clock=clock,
        observer=observer,
        disks=disk_reader(home),
    )
    side = ReadSide(
        reader, peer_directory, trust, paths, coordinators, credentials, fetcher, provider, dial, home.drain_stamp
    )
    side.refresh_trust()
    try:
        yield side
    finally:
        await provider.ahead.close()
        await fetcher.close()
        await coordinators.close_channels()
        await paths.connector.close()
        reader.close()


async def ping_member(home: Home, domain: str, clock: Clock) -> str:
    """Reach another member's coordinator once; its address. Raises: Unreachable, Refused."""
    async with open_read_side(home, clock) as side:
        if not side.peer_directory.endpoints(domain):
            raise Unreachable(f"the address of {domain} is not known", "is it a member? see `federation members`")
        request = control_pb2.PingRequest(payload=b"ping")
        reply = await side.coordinators.call(domain, PING, request, PING_SECONDS)
        return reply.federated_address
