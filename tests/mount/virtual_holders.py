"""A mount's whole read path in virtual time: real from `ContentReader` down to frames and the checks of tickets.
The lines, the catalogue, and the holders' coordinators and disks are models that a test can break."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cache, partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from memory_library import pattern_bytes

from collective.catalog.models import VersionReference
from collective.chunks.cache_space import CacheSpace
from collective.chunks.encryption import derive_chunk_key, encrypt_chunk
from collective.chunks.pages import compute_layout_hash, encrypt_key_page, page_name
from collective.chunks.read_cache import ReadCache
from collective.core.address import FederatedAddress
from collective.core.buffers import BufferPool
from collective.core.errors import NotFound, Unreachable
from collective.core.layout import CHUNKS_PER_PAGE, ENCRYPTED_SEGMENT_BYTES, ChunkReference, encode_page
from collective.core.observe import Observer
from collective.core.sizes import MIB
from collective.core.tasks import Tasks
from collective.identity import sign_ticket
from collective.mount.library_interface import Sources
from collective.mount.read.reader import ContentReader
from collective.mount.settings import MountSettings
from collective.net import calls
from collective.net.data.connection import ConnectionContext, DataConnection
from collective.net.data.dial import CONNECT_SECONDS, LIMITS
from collective.net.paths.table import PathTable
from collective.transfer.content.disk_cache import DiskCache
from collective.transfer.content.download import Fetcher
from collective.transfer.content.ticket_client import RpcTicketProvider
from collective.transfer.nodes.ticket_sessions import NodePolicy, TicketSessions, no_such_chunk
from collective.transfer.peers.client import PeerCalls
from collective.transfer.peers.connection_pool import ConnectionPool
from collective.wire import control_pb2, feed_pb2, lane_pb2, ticket_pb2

CHUNK_BYTES, HOLE, KEY, READER = 4 * MIB, 0, bytes(32), "reader.media.collective"
SIGNING_KEY = Ed25519PrivateKey.from_private_bytes(KEY)
DRAIN_SECONDS = 1.5
TURN_SECONDS = 0.005  # connections share a line in turns


class Chunk:
    """The number determines content and cipher."""

    def __init__(self, number: int, size_bytes: int) -> None:
        self.plain, self.id, self.key = bytes(size_bytes), None, None
        if number != HOLE:
            self.plain = pattern_bytes(number, size_bytes)
            self.key = derive_chunk_key(KEY, self.plain, 1 + number % 2)
            self.stored = encrypt_chunk(self.key, self.plain)
            self.id = self.stored.id


class File:
    def __init__(self, version_id: bytes, chunks: list[Chunk], holders: list[Home]) -> None:
        self.chunks, self.holders = chunks, holders
        self.size_bytes = sum(len(chunk.plain) for chunk in chunks)
        parts = [chunks[at : at + CHUNKS_PER_PAGE] for at in range(0, len(chunks), CHUNKS_PER_PAGE)]
        self.pages = [encode_page([ChunkReference(one.id, len(one.plain)) for one in part]) for part in parts]
        self.key_pages = [encrypt_key_page(KEY, [one.key for one in part]) for part in parts]
        self.layout = feed_pb2.Layout(
            size_bytes=self.size_bytes, chunk_size_bytes=CHUNK_BYTES, pages=map(page_name, self.pages)
        )
        self.layout.layout_hash = compute_layout_hash(self.layout)
        self.reference = VersionReference(
            b"store", version_id, self.size_bytes, (*map(page_name, self.key_pages),), KEY
        )

    def expected(self, offset: int, length: int) -> bytes:
        index, inside = divmod(offset, CHUNK_BYTES)
        front = self.chunks[index].plain[inside : inside + length] if offset < self.size_bytes else b""
        return front + self.expected(offset + len(front), length - len(front)) if 0 < len(front) < length else front


class Pipe(asyncio.Transport):
    """One direction of a connection."""

    def __init__(self, home: Home, line: asyncio.Lock, sender: DataConnection, receiver: DataConnection) -> None:
        super().__init__({"peername": (home.domain, 1)})
        self.home, self.line, self.sender, self.receiver = home, line, sender, receiver
        self.unsent, self.in_flight = asyncio.Queue(), deque()
        self.sending = home.world.tasks.start(self.send())

    def write(self, data) -> None:
        self.unsent.put_nowait(memoryview(bytes(data)))

    async def send(self) -> None:
        home, rest = self.home, b""
        while rest := rest or await self.unsent.get():
            await home.without("silent")
            rate = 50_000 if home.fault == "slow" else home.bytes_per_second
            size = max(4096, int(rate * TURN_SECONDS))
            piece, rest = rest[:size], rest[size:]
            async with self.line:
                await asyncio.sleep(len(piece) / rate)
            self.in_flight.append(piece)
            home.world.loop.call_later(home.round_trip_seconds / 2, self.arrive)
            if home.fault == "cuts" and home.world.dice.random() < 0.1:
                self.abort()

    def arrive(self) -> None:
        rest = self.in_flight.popleft()
        while rest and not self.receiver.is_closed:
            buffer = self.receiver.get_buffer(-1)
            size = min(len(buffer), len(rest))
            buffer[:size], rest = rest[:size], rest[size:]
            self.receiver.buffer_updated(size)

    def abort(self) -> None:
        for end in self.sender, self.receiver:
            if pipe := self.home.pipes.pop(end, None):
                pipe.sending.cancel()
                self.home.world.loop.call_soon(end.connection_lost, None)

    close = abort

    def is_closing(self) -> bool:
        return self.sender not in self.home.pipes

    def is_reading(self) -> bool:
        return True

    def set_write_buffer_limits(self, high=None, low=None) -> None:
        pass


class Home:
    """A holder with one of the FAULTS, or none. Of its `nodes`, `holding` has the chunks."""

    FAULTS = ("off", "silent", "slow", "cuts", "corrupt", "truncates", "empty", "hung disk", "hung coordinator")

    def __init__(
        self, world: World, round_trip_seconds: float = 0.03, bytes_per_second: float = 100e6, *, is_own: bool = False
    ) -> None:
        self.world, self.round_trip_seconds, self.bytes_per_second = world, round_trip_seconds, bytes_per_second
        self.domain = READER if is_own else f"home{len(world.homes)}.media.collective"
        world.homes[self.domain] = self
        self.fault, self.changed = "", asyncio.Event()
        self.nodes, self.ticket_seconds, self.tickets_issued = ["node0"], 600, 0
        self.holding = self.nodes[0]
        self.policy = NodePolicy(self.domain, SIGNING_KEY.public_key())
        self.sessions = TicketSessions(self.policy, world.clock)
        self.pipes: dict[DataConnection, Pipe] = {}
        self.upstream, self.downstream = asyncio.Lock(), asyncio.Lock()

    def set_fault(self, fault: str) -> None:
        self.world.info("test.fault", home=self.domain, fault=fault)
        self.fault = fault
        self.changed.set()
        self.changed.clear()
        if fault == "off":
            self.disconnect()

    async def without(self, fault: str) -> None:
        while self.fault == fault:
            await self.changed.wait()

    def disconnect(self) -> None:
        for pipe in [*self.pipes.values()]:
            pipe.abort()

    def drain_to_new_node(self) -> None:
        self.nodes.append(f"node{len(self.nodes)}")
        self.world.loop.call_later(DRAIN_SECONDS, setattr, self, "holding", self.nodes[-1])

    def void_tickets(self) -> None:
        self.policy.policy_epoch += 1

    async def accept(self, name: str, client: DataConnection) -> None:
        await self.without("silent")
        await asyncio.sleep(2 * self.round_trip_seconds)
        if self.fault == "off":
            raise ConnectionRefusedError
        handlers = {
            calls.PRESENT.number: self.sessions.present,
            calls.PRESENT_PAGE.number: self.sessions.present_page,
            calls.READ.number: partial(self.read, name),
            calls.OPEN_READ.number: partial(self.sessions.open_read, partial(self.read, name)),
            calls.OPEN_VERSION.number: calls.OPEN_VERSION.answered_by(self.open_version),
            calls.OPEN_VERSIONS.number: calls.OPEN_VERSIONS.answered_by(self.open_versions),
            calls.FETCH_PAGES.number: calls.FETCH_PAGES.answered_by(self.fetch_pages),
        }
        server = DataConnection(self.world.context(FederatedAddress("client", READER), handlers))
        for line, end, other in (self.upstream, server, client), (self.downstream, client, server):
            self.pipes[end] = Pipe(self, line, end, other)
            end.connection_made(self.pipes[end])

    async def read(self, name, caller, head, body):
        request = lane_pb2.ReadRequest.FromString(head)
        self.sessions.chunk_size(caller, request.handle, request.chunk_id)
        await self.without("hung disk")
        if self.fault == "empty" or name not in ("coord", self.holding):
            raise no_such_chunk()
        chunk = self.world.chunks[request.chunk_id]
        hashes = chunk.stored.hashes if request.with_hashes else b""
        segments = self.segments(chunk, request.first_segment, request.segment_count)
        return lane_pb2.ReadReply(hash_bytes=len(hashes)).SerializeToString(), [hashes, segments]

    def segments(self, chunk: Chunk, first: int, count: int):
        data = chunk.stored.encrypted[first * ENCRYPTED_SEGMENT_BYTES :][: count * ENCRYPTED_SEGMENT_BYTES]
        if self.fault == "corrupt":
            data = bytearray(data)
            data[self.world.dice.randrange(len(data))] ^= 1
        return data[: self.world.dice.randrange(len(data))] if self.fault == "truncates" else data

    async def find(self, version_id: bytes) -> File:
        await self.without("hung coordinator")
        if self not in (file := self.world.files[version_id]).holders:
            raise NotFound("no such version")
        return file

    def locations(self) -> list[control_pb2.NodeLocation]:
        return [
            control_pb2.NodeLocation(address=f"{name}@{self.domain}", lane_addresses=[f"{self.domain}:1"])
            for name in (*self.nodes, "coord")
        ]

    def ticket(self, file: File) -> control_pb2.OpenVersionReply:
        self.tickets_issued += 1
        ends = int((self.world.now() + self.ticket_seconds) * 1000)
        ticket = ticket_pb2.Ticket(
            issuer=self.domain, bearer=READER, expires_milliseconds=ends, policy_epoch=self.policy.policy_epoch
        )
        ticket.read.layout_hash = file.layout.layout_hash
        return control_pb2.OpenVersionReply(
            signed_ticket=sign_ticket(SIGNING_KEY, ticket),
            expires_milliseconds=ends,
            layout=file.layout,
            pages=file.pages[:1],
            key_pages=file.key_pages[:1],
        )

    async def open_version(self, caller, request):
        reply = self.ticket(file := await self.find(request.version_id))
        reply.nodes.extend(self.locations())
        if request.with_beginning and (chunk := file.chunks[0]).id and self.fault not in ("empty", "hung disk"):
            reply.hashes, reply.sealed = chunk.stored.hashes, bytes(self.segments(chunk, 0, 2))
        return reply

    async def open_versions(self, caller, request):
        versions = [self.ticket(await self.find(version_id)) for version_id in request.version_ids]
        return control_pb2.OpenVersionsReply(nodes=self.locations(), versions=versions)

    async def fetch_pages(self, caller, request):
        file = await self.find(request.version_id)
        pages = {page_name(page): page for page in (*file.pages, *file.key_pages)}
        return control_pb2.FetchPagesReply(pages=map(pages.get, request.names))


class World(Observer):
    """Holders, their files, and a mount that reads them. Work in a thread begins up to `thread_seconds` late, that of
    the disk cache up to `disk_seconds`."""

    make_chunk = staticmethod(cache(Chunk))

    def __init__(self, folder: Path, seed: int = 0) -> None:
        self.folder, self.dice, self.loop = folder, Random(seed), asyncio.get_running_loop()
        self.now, self.tasks, self.errors = self.loop.time, Tasks(), []
        self.clock = SimpleNamespace(wall=self.now, monotonic=self.now)
        self.homes, self.files, self.chunks = {}, {}, {}
        self.thread_seconds = self.disk_seconds = 0.0
        self.paths = PathTable(self.clock, Random(seed), is_current=lambda domain: True)
        self.loop.set_exception_handler(lambda loop, context: self.errors.append(context))
        self.loop.run_in_executor = self.run_in_executor

    def event(self, name, severity, **fields) -> None:
        print(f"{self.now():8.3f}", name, *fields.values())
        if name in ("mount.unexpected", "lane.handler_failed", "lane.broken"):
            self.errors.append(fields)

    def run_in_executor(self, executor, work, *arguments) -> asyncio.Future:
        async def run():
            await asyncio.sleep(self.dice.random() * (self.disk_seconds if executor else self.thread_seconds))
            return work(*arguments)

        return asyncio.shield(self.tasks.start(run()))  # a thread cannot be cancelled

    def add_file(self, holders: list[Home], size_bytes: int = 400 * MIB, numbers=(1, 2, 3)) -> File:
        sizes = (min(CHUNK_BYTES, size_bytes - at) for at in range(0, size_bytes, CHUNK_BYTES))
        chunks = [self.make_chunk(self.dice.choice(numbers), size) for size in sizes]
        self.chunks.update((chunk.id, chunk) for chunk in chunks)
        version_id = b"%d" % len(self.files)
        return self.files.setdefault(version_id, File(version_id, chunks, holders))

    def context(self, address: FederatedAddress, handlers) -> ConnectionContext:
        peer = SimpleNamespace(address=address, member_domain=address.domain)
        trust = SimpleNamespace(verify=lambda now: peer, subscribe=ignore, unsubscribe=ignore)
        return ConnectionContext(trust, self.clock, LIMITS, self, handlers, BufferPool(0), ignore, ignore)

    async def dial(self, address: FederatedAddress, place: str) -> DataConnection:
        home, connection = self.homes[address.domain], DataConnection(self.context(address, {}), notices_silence=True)
        try:
            async with asyncio.timeout(CONNECT_SECONDS):
                await home.accept(address.local_part, connection)
                await connection.greeted()
        except BaseException as error:
            connection.abort(Unreachable("given up"))
            if isinstance(error, OSError):
                self.paths.to(address).failed(place)
                raise Unreachable(f"{address} does not answer") from None
            raise
        self.paths.to(address).answered(place, home.round_trip_seconds)
        return connection

    @asynccontextmanager
    async def mounted(self, **options) -> AsyncIterator[ContentReader]:
        """Afterwards checks that no task or connection is left, and that no exception went unhandled."""
        settings = MountSettings(self.folder, **options)
        catalog = SimpleNamespace(
            layout=lambda store, version: self.files[version].layout,
            holders=lambda store, version: [home.domain for home in self.files[version].holders],
            partial_holders=lambda store, version: [],
            page=ignore,
            store_key=lambda name: KEY,
            may_read_here=lambda store, now: True,
        )
        pool = ConnectionPool(self.dial, self.clock, self.paths)
        peers = SimpleNamespace(endpoints=lambda domain: [feed_pb2.Endpoint(lane=f"{domain}:1", grpc=f"{domain}:1")])
        provider = RpcTicketProvider(PeerCalls(ignore, peers, self.paths, pool), READER, with_beginnings=True)
        fetcher = self.fetcher = Fetcher(catalog, provider, pool, READER, self.clock, self)
        if folder := settings.cache_folder:
            room = CacheSpace(folder, settings.disk_cache_bytes)
            fetcher.cache = DiskCache(ReadCache(folder, self.now), room, self.clock, self)
        with (
            patch("collective.net.data.connection.peer_chain", lambda _: ()),
            patch.object(CacheSpace, "_spare_bytes", lambda _: 1 << 40),
        ):
            async with ContentReader(Sources(fetcher.open, fetcher.open_at_once), settings, self) as reader:
                yield reader
            await provider.ahead.close()
            await fetcher.close()
            await asyncio.sleep(5)
        assert asyncio.all_tasks() == {asyncio.current_task()}
        assert not self.errors


def ignore(*arguments) -> None:
    pass
