"""What all parts of a running coordinator share: the opened home, its trust store, its connections, its own nodes."""

import asyncio
import contextlib
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from collective.admission import HomeKeys, open_home_keys
from collective.admission.member_keys import check_keys
from collective.catalog import Catalog, ChooseMembers
from collective.chunks import derive_store_secret
from collective.core.clock import Clock
from collective.core.file_lookup import exists
from collective.core.observe import Observer
from collective.core.pacing import Waiters
from collective.core.rate_schedule import RateSchedule, parse_schedule
from collective.daemon.config import CoordinatorConfig
from collective.daemon.coordinator.certificates import Certificates
from collective.daemon.coordinator.own_endpoints import own_endpoints
from collective.daemon.home import Home
from collective.daemon.home_folder import EMBEDDED_NODE, bucket_of
from collective.daemon.path_blocks import PathBlocks
from collective.daemon.runtime import WriterThread
from collective.daemon.saved_addresses import use_saved_addresses
from collective.daemon.write_behind import HOME_WRITES
from collective.health.history import HealthHistory
from collective.identity import PeerIdentity, TrustStore, load_certificate
from collective.net.data.dial import Dialer
from collective.net.endpoints import parse_endpoint
from collective.net.paths.table import PathTable
from collective.transfer.nodes.absent_nodes import long_absent_nodes, nodes_on_record
from collective.transfer.nodes.chunk_guard import ChunkGuard
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.head_backup import NodeHeads, compare_heads
from collective.transfer.nodes.ticket_issuer import TicketIssuer
from collective.transfer.peers.client import PeerCalls, open_peer_calls
from collective.transfer.peers.connection_pool import ConnectionPool
from collective.transfer.peers.directory import PeerDirectory
from collective.transfer.peers.nat_traversal import punch_handlers, without_indirect
from collective.transfer.replicas.placement import MemberChooser
from collective.wire import control_pb2, feed_pb2, lane_pb2

ASK_NODES_SECONDS = 6.0


@dataclass(frozen=True)
class CoordinatorSettings:
    """`listen` and `lane` are HOST:PORT (port 0: a free one); `storage_bytes` 0: no embedded node. `http` is where
    metrics and dashboard are served, "" for the default and `none` for nowhere. `without`: members whose answer is not
    awaited while feeds are unverified. `come_back`: start although this home left the federation. `open_ports`: the
    owner agrees that the router opens them. `pledge_bytes`: the most that others may use; None: all storage.
    `start_line`: what was typed after `collective`, for messages that say how to start it again."""

    listen: str = ""
    lane: str = ""
    node_lane: str = ""
    storage_bytes: int = 0
    storage_path: str = ""
    without: tuple[str, ...] = ()
    come_back: bool = False
    http: str = ""
    open_ports: bool = False
    pledge_bytes: int | None = None
    start_line: str = ""
    bwlimit: str = ""


@dataclass(frozen=True)
class HomeContext:
    """An opened home. `node_disk`: the folder of the coordinator's own node, if it has one on a disk."""

    home: Home
    config: CoordinatorConfig
    home_keys: HomeKeys
    root: x509.Certificate  # the first, which names the federation
    certificates: Certificates
    catalog: Catalog
    clock: Clock
    observer: Observer
    settings: CoordinatorSettings
    copy_rate: RateSchedule  # of all copies that leave this home
    trust: TrustStore
    paths: PathTable
    peer_directory: PeerDirectory
    coordinators: PeerCalls  # its connections also lead to own nodes
    dial: Dialer
    nodes: NodeDirectory
    tickets: TicketIssuer
    writer: WriterThread
    choose_members: ChooseMembers
    history: HealthHistory
    endpoints: list[feed_pb2.Endpoint]
    node_disk: Path | None = None
    guard: ChunkGuard = field(default_factory=ChunkGuard)
    copy_waiters: Waiters = field(default_factory=Waiters)  # callers that wait for a second copy

    def pledge(self) -> int:
        """What this home stores for others at most: the configured pledge, or all that its nodes may hold."""
        if self.settings.pledge_bytes is not None:
            return self.settings.pledge_bytes
        return self.settings.storage_bytes or sum(node.capacity_bytes for node in self.nodes.all())

    @property
    def own(self) -> PeerIdentity:
        """The coordinator's identity, by its certificate."""
        return self.home_keys.coordinator.identity

    def store_secret(self, store_id: bytes) -> bytes:
        """The secret from which a DataStore's chunk keys are derived."""
        return derive_store_secret(self.home_keys.chunk_secret, store_id)

    def introduction(self) -> control_pb2.PeerConnectRequest:
        """This home's introduction to a peer: who and where it is."""
        return control_pb2.PeerConnectRequest(
            federated_address=str(self.own.address),
            federation_domain=self.own.federation_domain,
            member_ca_cert=self.home_keys.coordinator.member_ca.public_bytes(Encoding.DER),
            nodes=[
                control_pb2.NodeInfo(
                    federated_address=node.address,
                    capacity=node.capacity_bytes,
                    labels=node.labels,
                    endpoints=node.endpoints,
                )
                for node in self.nodes.descriptions()
            ],
            endpoints=self.endpoints,
        )

    def refresh_trust(self) -> None:
        """Update the trust store to the present members."""
        members, revoked = self.catalog.reader.members(), self.catalog.reader.revoked_keys()
        self.trust.set_member_list((member.domain, member.ca_certificate, member.removed) for member in members)
        self.trust.set_revoked_keys(revoked)
        self.nodes.untrusted = lane_pb2.Untrusted(
            members=[member.domain for member in members if not self.trust.is_trusted(member.domain)],
            machines=[lane_pb2.RevokedMachine(member=member, key_hash=hash_) for member, hash_ in revoked],
        )

    async def after_receive(self) -> None:
        """Call it after entries of others were applied."""
        self.refresh_trust()

    def after_change(self) -> None:
        """Call it after a change made here."""
        self.refresh_trust()
        self.catalog.notifier.notify()

    async def ask_separate_nodes(self) -> None:
        """Ask the separate nodes, at their last addresses, for the heads that they keep; before anything is signed."""
        nodes = NodeDirectory(self.dial, self.observer)
        for node in self.catalog.reader.own_member_record().nodes:
            if node.address.partition("@")[0] != EMBEDDED_NODE:
                nodes.register(
                    control_pb2.RegisterNodeRequest(federated_address=node.address, endpoints=node.endpoints)
                )
        with contextlib.suppress(TimeoutError):  # a node that is away holds up the start no longer than this
            async with asyncio.timeout(ASK_NODES_SECONDS):
                await compare_heads(self.catalog.writer, nodes, self.observer, self.writer)
        await nodes.close()

    async def close(self) -> None:
        """To be closed last of all parts."""
        await self.coordinators.connections.close()
        await self.coordinators.close_channels()
        await self.paths.connector.close()
        await self.nodes.close()
        self.writer.close()
        self.catalog.close()


def open_context(
    home: Home, clock: Clock, observer: Observer, settings: CoordinatorSettings | None = None
) -> HomeContext:
    """Open the home; its lock must be held. `settings`: None in a command, which neither listens nor starts a node.
    Raises: Misconfigured."""
    config, node_disk = home.config(), None
    if settings is None:
        section = config.coordinator
        settings = CoordinatorSettings(storage_bytes=section.storage_capacity, pledge_bytes=section.pledge)
    elif settings.storage_bytes and not bucket_of(settings.storage_path)[0]:
        node_disk = Path(settings.storage_path)  # at the first start the node has not made the folder yet
    home_keys = open_home_keys(home.identity)
    root = load_certificate(home.identity / "root-ca.crt")
    heads = NodeHeads(*home.head_folders(settings.storage_path), observer)
    if not exists(home.database) and not heads.feeds():
        heads.note_recovered()  # only `identity/` was brought back: what it signed is with others alone
    catalog = home.catalog_opener(clock, observer, heads=heads)(home_keys, root)
    check_keys(home.identity, catalog.writer)
    catalog.write = writer = WriterThread()
    own_domain = home_keys.coordinator.identity.member_domain
    trust = TrustStore(home_keys.coordinator.root, own_domain)
    certificates = Certificates(home.identity, catalog, home_keys.coordinator, trust)
    certificates.renew()
    trust.limit_to(config.federation.trusted_domains)
    use_saved_addresses(home.path, saves=True)
    paths = PathTable(clock, rules=config.network.path_rules(), blocked=PathBlocks(home.path, clock).kinds)
    dial = Dialer(home_keys.coordinator, trust, paths, clock)
    nodes = NodeDirectory(dial, observer, clock.wall)
    nodes.awaited = catalog.reader.own_member_record().nodes
    nodes.given_up = long_absent_nodes(catalog.writer) - nodes_on_record(catalog.reader)
    heads.attach(nodes, f"{EMBEDDED_NODE}@{own_domain}" if node_disk else "")
    peer_directory = PeerDirectory(
        catalog.reader,
        without_indirect(home.saved_peers()),
        lambda saved: HOME_WRITES.save("peers", lambda: home.save_peers(saved)),
        configured=partial(_configured_endpoints, config),
    )
    paths.known, paths.is_current = peer_directory.kinds, peer_directory.is_current
    dial_coordinator = partial(dial, handlers=punch_handlers(lambda: peer_directory.traversal))
    history = home.health_history()
    context = HomeContext(
        home=home,
        config=config,
        home_keys=home_keys,
        root=root,
        certificates=certificates,
        catalog=catalog,
        clock=clock,
        observer=observer,
        settings=settings,
        copy_rate=parse_schedule(settings.bwlimit or config.network.bwlimit),
        trust=trust,
        paths=paths,
        peer_directory=peer_directory,
        coordinators=open_peer_calls(dial, peer_directory, ConnectionPool(dial_coordinator, clock, paths)),
        dial=dial,
        nodes=nodes,
        tickets=TicketIssuer(own_domain, home_keys.keys.signing_key, clock, catalog.reader.policy_epoch()),
        writer=writer,
        choose_members=MemberChooser(catalog, nodes, own_domain, peer_directory.present, history.often_away),
        history=history,
        endpoints=own_endpoints(config, catalog.reader, settings.listen, settings.lane),
        node_disk=node_disk,
    )
    context.refresh_trust()
    return context


def _configured_endpoints(config: CoordinatorConfig, domain: str) -> list[feed_pb2.Endpoint]:
    """What `network.peers` names for a member."""
    named = (parse_endpoint(peer.endpoint) for peer in config.network.peers if peer.names(domain))
    return [feed_pb2.Endpoint(type=end.type, grpc=end.address, lane=end.data_address) for end in named]
