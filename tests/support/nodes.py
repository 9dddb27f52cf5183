"""Nodes, readers and certificates in one process: the path of a byte without coordinators."""

import asyncio
import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from unittest.mock import Mock

from collective.catalog import VersionReference
from collective.catalog.entries.entry import key_name_of
from collective.chunks import ChunkStore
from collective.core.address import FederatedAddress
from collective.core.errors import Unreachable
from collective.core.observe import SILENT
from collective.daemon.event_loop_monitor import LoopWatch
from collective.daemon.runtime import SystemClock
from collective.identity import (
    ComponentKind,
    Credentials,
    MemberAuthority,
    RootAuthority,
    TrustStore,
    generate_leaf_key,
    generate_signing_key,
)
from collective.net.data.connection import DataConnection
from collective.net.data.dial import Dialer
from collective.net.data.responses import DataHandler
from collective.net.data.server import DataServer
from collective.net.paths.table import PathTable
from collective.transfer.content.download import Fetcher
from collective.transfer.content.ticket_prefetch import PrefetchedTicket
from collective.transfer.content.upload import UploadPlan, UploadResult, upload
from collective.transfer.nodes.chunk_locator import ChunkLocator
from collective.transfer.nodes.service import NodeService, node_handlers
from collective.transfer.nodes.ticket_issuer import TicketIssuer
from collective.transfer.nodes.ticket_sessions import NodePolicy
from collective.transfer.peers.connection_pool import ConnectionPool
from collective.wire import control_pb2, feed_pb2, lane_pb2

STORE_ID, SECRET, STORE_KEY = b"s" * 32, b"x" * 32, b"k" * 32
CHUNK = 1 << 20
CLOCK = SystemClock()
FOREVER = 3600.0


class Parts:
    """A federation of certificates: members' credentials by name, made when first asked for."""

    def __init__(self) -> None:
        self.now = CLOCK.wall()
        self.root = RootAuthority.create("media.collective", self.now)
        self.trust = TrustStore(self.root.certificate, "alice.media.collective")
        self._authorities: dict[str, MemberAuthority] = {}

    def credentials(self, member: str, name: str, kind: ComponentKind) -> Credentials:
        domain = f"{member}.media.collective"
        if member not in self._authorities:
            key, request = MemberAuthority.create_request(domain)
            ca = self.root.sign_member(domain, request, self.now)
            self._authorities[member] = MemberAuthority(ca, key, self.root.certificate)
            self.trust.add_member(ca)
        authority = self._authorities[member]
        leaf = generate_leaf_key()
        certificate = authority.issue(kind, name, leaf.public_key(), self.now)
        return Credentials(certificate, leaf, authority.certificate, self.root.certificate)

    async def dial_as(self, credentials: Credentials, address: FederatedAddress, place: str) -> DataConnection:
        return await Dialer(credentials, self.trust, PathTable(CLOCK), CLOCK)(address, place)


@dataclass
class RunningNode:
    """One member's node on loopback, with the office that signs its tickets."""

    parts: Parts
    member: str
    folder: Path
    name: str = "node-01"
    office: TicketIssuer = field(init=False)

    async def start(self) -> None:
        signing = generate_signing_key()
        self.domain = f"{self.member}.media.collective"
        self.office = TicketIssuer(self.domain, signing, CLOCK)
        self.policy = NodePolicy(self.domain)
        self.policy.update(signing.public_key(), 1)
        self.store = ChunkStore.open(self.folder, capacity_bytes=1 << 30)
        credentials = self.parts.credentials(self.member, self.name, ComponentKind.NODE)

        async def dial(address: FederatedAddress, place: str) -> DataConnection:
            return await self.parts.dial_as(credentials, address, place)

        self.service = NodeService(
            self.store, self.policy, CLOCK, SILENT, dial, str(self.folder), LoopWatch(CLOCK, SILENT).report
        )
        self.server = DataServer(credentials, self.parts.trust, node_handlers(self.service), clock=CLOCK)
        self.port = await self.server.start("127.0.0.1", 0)

    def answer_with(self, handlers: Mapping[int, DataHandler]) -> None:
        """In place of its own, on connections that are opened from now on."""
        self.server._side = replace(self.server._side, handlers={**node_handlers(self.service), **handlers})

    @property
    def location(self) -> control_pb2.NodeLocation:
        return control_pb2.NodeLocation(address=f"{self.name}@{self.domain}", lane_addresses=[f"127.0.0.1:{self.port}"])

    async def stop(self) -> None:
        await self.server.stop()
        await self.service.push_connections.close()
        await self.store.close()


class World:
    """Nodes of alice and bob, a reader's home that knows one version and who holds it."""

    def __init__(self, parts: Parts, folder: Path) -> None:
        self.parts = parts
        self.folder = folder
        self.nodes: dict[str, RunningNode] = {}
        self.silent: set[str] = set()
        self.ahead: set[str] = set()  # members whose tickets were fetched ahead
        self.uploaded: UploadResult | None = None
        self.client = parts.credentials("carol", "client", ComponentKind.CLIENT)

    async def node(self, member: str) -> RunningNode:
        node = self.nodes[member] = RunningNode(self.parts, member, self.folder / member)
        await node.start()
        return node

    async def put(self, node: RunningNode, content: bytes, limit: int = 1 << 30) -> UploadResult:
        source = self.folder / "source"
        source.write_bytes(content)
        owner = self.parts.credentials(node.member, "client", ComponentKind.CLIENT)
        signed, _ = node.office.upload(node.domain, STORE_ID, limit)
        plan = UploadPlan(STORE_ID, SECRET, STORE_KEY, CHUNK, signed, [node.location])

        async def dial(address: FederatedAddress, place: str) -> DataConnection:
            return await self.parts.dial_as(owner, address, place)

        self.uploaded = await upload(source, plan, dial)
        return self.uploaded

    # what the fetcher asks of a catalogue and of coordinators

    def store_key(self, name: bytes) -> bytes | None:
        return STORE_KEY if name == key_name_of(STORE_KEY) else None

    def layout(self, store_id: bytes, version_id: bytes) -> feed_pb2.Layout:
        assert self.uploaded is not None
        return self.uploaded.layout

    def holders(self, store_id: bytes, version_id: bytes) -> list[str]:
        return [node.domain for node in self.nodes.values()]

    def partial_holders(self, store_id: bytes, version_id: bytes) -> list[str]:
        return []

    def may_read_here(self, store_id: bytes, now: float) -> bool:
        return True

    def page(self, name: bytes) -> bytes | None:
        return None

    async def open(
        self, holder: str, store_id: bytes, version_id: bytes, *, with_content: bool = False
    ) -> control_pb2.OpenVersionReply:
        node = self.nodes[holder.split(".")[0]]
        if node.member in self.silent:
            await asyncio.sleep(FOREVER)
        return self.ticket(node)

    def is_far(self, domain: str) -> bool:
        return False

    def take_prefetched(self, version_id: bytes) -> PrefetchedTicket | None:
        node = next((node for node in self.nodes.values() if node.member in self.ahead), None)
        return node and PrefetchedTicket(node.domain, math.inf, self.ticket(node), b"")

    def ticket(self, node: RunningNode) -> control_pb2.OpenVersionReply:
        assert self.uploaded is not None
        signed, expires = node.office.read("carol.media.collective", self.uploaded.layout.layout_hash)
        return control_pb2.OpenVersionReply(
            layout=self.uploaded.layout,
            pages=self.uploaded.pages,
            key_pages=self.uploaded.key_pages,
            signed_ticket=signed,
            nodes=[node.location],
            expires_milliseconds=expires,
        )

    async def read_segments(
        self, holder: str, request: control_pb2.ReadSegmentsRequest, into: memoryview
    ) -> tuple[int, int]:
        raise Unreachable("not asked in these tests")

    async def fetch_pages(self, holder: str, store_id: bytes, version_id: bytes, names: list[bytes]) -> list[bytes]:
        raise Unreachable("not asked in these tests")

    def fetcher(self) -> Fetcher:
        async def dial(address: FederatedAddress, place: str) -> DataConnection:
            return await self.parts.dial_as(self.client, address, place)

        return Fetcher(
            self, self, ConnectionPool(dial, CLOCK, PathTable(CLOCK)), "carol.media.collective", CLOCK, SILENT
        )  # type: ignore[arg-type]

    def reference(self) -> VersionReference:
        assert self.uploaded is not None
        layout = self.uploaded.layout
        return VersionReference(
            STORE_ID, layout.version_id, layout.size_bytes, tuple(layout.key_pages), key_name_of(STORE_KEY)
        )

    async def read_all(self, fetcher: Fetcher) -> bytes:
        source = await fetcher.open(self.reference())
        whole = bytearray()
        for index in range(source.layout.chunk_count):
            out = memoryview(bytearray(source.layout.chunk_size(index)))
            await source.fill(index, 0, -(-len(out) // 65_536), out)
            whole += out
        return bytes(whole)


def relay_of_one_node(read_beginnings: object) -> Mock:
    """For a `FederationService` whose home has no running node."""
    return Mock(locator=ChunkLocator(Mock(all=lambda: [Mock()])), read_beginnings=read_beginnings)


class Connection:
    """One caller's data connection to a node, with short words for its calls."""

    def __init__(self, connection: DataConnection) -> None:
        self.connection = connection

    async def ask(self, method: int, request: object, body: bytes = b"") -> bytes:
        reply = await self.connection.call(method, request.SerializeToString(), body, timeout_seconds=10)  # type: ignore[attr-defined]
        return reply.head

    async def present(self, signed: bytes, layout: feed_pb2.Layout | None = None) -> int:
        request = lane_pb2.PresentRequest(signed_ticket=signed)
        if layout is not None:
            request.size_bytes, request.chunk_size_bytes = layout.size_bytes, layout.chunk_size_bytes
            request.coding_k, request.coding_m = layout.coding.k, layout.coding.m
            request.pages.extend(layout.pages)
        return lane_pb2.PresentReply.FromString(await self.ask(lane_pb2.LANE_PRESENT, request)).handle


async def copy(world: World, source: RunningNode, target: RunningNode) -> None:
    """Every chunk of one disk onto another."""
    at = source.store.chunk_after(b"")
    while at is not None:
        id_, size = at
        encrypted = memoryview(bytearray(size))
        source.store.read_segments(id_, 0, -(-size // 65_552), encrypted)
        await target.store.put(id_, encrypted)
        at = source.store.chunk_after(id_)
