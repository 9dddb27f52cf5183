"""Two homes in virtual time: real catalogues, write services and coordinator clients; chunks lie in a dictionary."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, patch

from home_in_memory import ALICE, Coordinator, MemoryCommitter, Mount, RealClock, mount_in_memory
from support.catalogs import TestFederation
from support.writing import Events

from collective.catalog import Reader
from collective.catalog.commit.batch import writer_and_owner
from collective.chunks import compute_layout_hash, page_name
from collective.core.address import FederatedAddress
from collective.core.errors import Unreachable
from collective.core.layout import ChunkReference, encode_page
from collective.core.tasks import Tasks
from collective.daemon.mount import coordinator_client
from collective.mount.coordinator_interface import EncryptedContent, PlainContent
from collective.net.calls import RESERVE_NAME, SUBMIT, BodyMethod
from collective.net.data.responses import DataHandler
from collective.transfer.api.mounts import mount_handlers
from collective.transfer.nodes.free_space import StorageSpace
from collective.transfer.writes.commit_service import CommitService
from collective.transfer.writes.lease_service import LeaseService, lease_handlers
from collective.transfer.writes.number_stock import NumberStock
from collective.transfer.writes.outbox_sender import OutboxSender
from collective.transfer.writes.reservation_service import ReservationService


def now() -> float:
    return asyncio.get_running_loop().time()


async def served(tasks: Tasks, work: Coroutine[Any, Any, Any], timeout_seconds: float) -> Any:
    """Another process does the work: it goes on after the caller's timeout, and ends when that process dies."""
    task = tasks.start(work)
    task.add_done_callback(lambda _: task.cancelled() or task.exception())  # the caller may be gone
    await asyncio.wait([task], timeout=timeout_seconds)
    if not task.done() or task.cancelled():
        raise Unreachable("no answer")
    return task.result()


@contextmanager
def member_of(tasks: set[asyncio.Task[Any]]) -> Iterator[None]:
    """The current task is in the set meanwhile."""
    tasks.add(task := asyncio.current_task())
    try:
        yield
    finally:
        tasks.remove(task)


@dataclass
class Connection:
    """One end of a mount's connection to its coordinator; `handlers` and `caller` are those of the other end."""

    tasks: Tasks
    handlers: Mapping[int, DataHandler]
    closed: asyncio.Event
    caller: SimpleNamespace = field(default_factory=lambda: SimpleNamespace(state={}))
    answering: set[asyncio.Task[Any]] = field(default_factory=set)
    was_closed_by_peer = True

    @property
    def is_closed(self) -> bool:
        return self.closed.is_set()

    async def call(self, number: int, head: bytes, body: bytes, *, timeout_seconds: float, stays: bool) -> object:
        if not self.is_closed:
            head, parts = await served(self.tasks, self.answer(number, head, body), timeout_seconds)
        if self.is_closed:
            raise Unreachable("the connection is closed")
        return SimpleNamespace(head=head, body=b"".join(parts))

    async def answer(self, number: int, head: bytes, body: bytes) -> object:
        if self.is_closed:
            raise Unreachable("the connection is closed")
        with member_of(self.answering):
            return await self.handlers[number](self.caller, head, body)

    def refuse(self, error: Exception) -> None:
        self.closed.set()

    async def close(self) -> None:
        self.closed.set()


class Home:
    """A coordinator with its database."""

    def __init__(self, homes: Homes, name: str) -> None:
        self.homes, self.folder = homes, homes.federation.folder(name)
        self.catalog = catalog = homes.federation.catalogs[name]
        self.domain = catalog.own_domain
        catalog.clock, catalog.observer, catalog.write = RealClock(), homes.events, self.write
        self.node = Coordinator(catalog, homes.contents)
        self.writer_thread, self.tasks = asyncio.Lock(), Tasks()
        self.connections: list[Connection] = []
        self.writing: set[asyncio.Task[Any]] = set()
        self.has_leased = False
        self.start()

    def start(self) -> None:
        async def present(store_id: bytes, chunks: Sequence[tuple[bytes, int]]) -> set[bytes]:
            await self.homes.lag("disk")
            return {id_ for id_, _ in chunks if id_[:16] not in self.homes.lost}

        catalog, homes = self.catalog, self.homes
        leases = LeaseService(
            catalog.clock,
            homes.events,
            out_before=self.has_leased,
            mark=lambda out: setattr(self, "has_leased", out),
            space=lambda: StorageSpace(1 << 40, 1 << 39),
            journals=dict,
        )
        self.sender = OutboxSender(catalog, homes, homes.reachable)
        self.commits = CommitService(catalog, leases, self.sender, writer_and_owner, present, present)
        leases._tasks = self.commits._tasks = self.tasks
        self.reservations = ReservationService(self.commits)
        self.numbers = NumberStock(catalog, homes, FederatedAddress("coord", self.domain), homes.reachable)
        self.handlers = {**mount_handlers(self.commits, self.numbers, None, list), **lease_handlers(leases)}
        self.tasks.start(catalog.notifier.rounds(self.sender.tick, idle_seconds=4, rest_seconds=0.5))
        self.is_running = True

    def disconnect(self) -> None:
        """Handlers end with their connection (net/data/responses), but the writer thread cannot be interrupted."""
        while self.connections:
            connection = self.connections.pop()
            connection.closed.set()
            for task in connection.answering - self.writing:
                task.cancel()

    async def kill(self) -> None:
        """At any point, except between answering a `shown` change and noting it (docs/protocol/write-queue.md)."""
        self.is_running = False
        self.disconnect()
        await asyncio.gather(self.tasks.cancel(), self.sender.close())

    async def restart(self) -> None:
        print("restart of", self.domain)
        await self.kill()
        self.catalog.reader.tree.forget()
        self.homes.meetings += 1
        self.start()

    async def write(self, change: Callable[[], object]) -> object:
        with member_of(self.writing):
            async with self.writer_thread:
                await self.homes.lag("disk")
                result = change()
                await self.homes.lag("disk")
                return result

    def reader(self) -> closing[Reader]:
        return closing(Reader.open(self.folder / "catalog.db", self.domain))

    async def dial(self, handlers: Mapping[int, DataHandler]) -> Connection:
        if not self.is_running:
            raise Unreachable("the coordinator is away")
        near = Connection(self.tasks, self.handlers, asyncio.Event())
        far = Connection(self.tasks, handlers, near.closed)
        near.caller.connection, far.caller.connection = far, near
        self.connections.append(near)
        return near

    async def upload(self, content: PlainContent) -> EncryptedContent:
        await self.homes.lag("upload")
        if self.homes.is_away("node"):
            raise Unreachable("the node is away")
        stored = await MemoryCommitter(self.node).upload(content)
        page = encode_page([ChunkReference(stored.layout.version_id * 2, content.size_bytes)])
        stored.layout.pages[:] = [page_name(page)]
        stored.layout.layout_hash = compute_layout_hash(stored.layout)
        return EncryptedContent(stored.content, stored.layout, [page], [])

    @asynccontextmanager
    async def mounted(self, journals: Path) -> AsyncIterator[Mount]:
        """It ends like a process that is killed: nothing more reaches the coordinator."""

        async def refresh() -> None:
            await self.homes.lag("event")
            mount.writing.refresh()

        with self.reader() as reader:
            reader.tree.load_eagerly()
            identity = SimpleNamespace(identity=SimpleNamespace(address=FederatedAddress("client", self.domain)))
            side = SimpleNamespace(reader=reader, coordinators=self.homes, credentials=identity, dial=self.dial)
            client, tasks = coordinator_client.CoordinatorClient(side, 0, RealClock(), self.homes.events), Tasks()
            client.upload, client.await_level = self.upload, AsyncMock(return_value="two")
            async with mount_in_memory(self.node, reader, journals, self.homes.events, client, self.domain) as mount:
                tasks.start(client.run(mount.writing))
                tasks.start(self.catalog.notifier.rounds(refresh, idle_seconds=4, rest_seconds=0))
                try:
                    await client.first_try()
                    yield mount
                finally:
                    self.disconnect()
                    await tasks.cancel()


class Homes:
    """Alice's, bob's, and the network between them. It has no delay and no fault until a test sets one."""

    def __init__(self, federation: TestFederation, dice: Random) -> None:
        self.federation, self.dice, self.events = federation, dice, Events()
        self.contents: dict[bytes, bytes] = {}
        self.lost: set[bytes] = set()  # versions whose node has died
        self.lag_seconds = dict.fromkeys(["disk", "upload", "event", "network", "feed"], 0.0)
        self.away_until = dict.fromkeys(["owner", "node", "network", "feed", "answers", "reservations"], 0.0)
        self.meetings = 1
        self.alice, self.bob = Home(self, "alice"), Home(self, "bob")

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Homes]:
        tasks = Tasks()
        tasks.start(self.alice.catalog.notifier.rounds(self.gossip, idle_seconds=1, rest_seconds=0))
        try:
            with patch.object(coordinator_client, "dial_own_coordinator", lambda side, handlers: side.dial(handlers)):
                await self.bob.numbers.tick()
                yield self
        finally:
            await asyncio.gather(tasks.cancel(), self.alice.kill(), self.bob.kill())

    async def lag(self, kind: str) -> None:
        await asyncio.sleep(self.dice.random() * self.lag_seconds[kind])

    def is_away(self, part: str) -> bool:
        return now() < self.away_until[part]

    def reachable(self, domain: str) -> int:
        return 0 if self.is_away("owner") or not self.alice.is_running else self.meetings

    def missing_entries(self) -> list[bytes]:
        """At bob's."""
        alice, bob = self.alice.catalog, self.bob.catalog
        (store,) = alice.reader.datastores()
        alice.writer.keep_heads()
        return alice.writer.entries_beyond(store.feed_id, bob.reader.head(store.feed_id))

    async def gossip(self) -> None:
        bob = self.bob.catalog
        for entry in self.missing_entries():
            await self.lag("feed")
            if self.is_away("feed") or self.is_away("owner"):
                return
            await bob.change(lambda _, entry: bob.receiver.receive(entry), entry)

    async def call(self, domain: str, method: BodyMethod[Any, Any], request: Any, timeout_seconds: float) -> Any:
        """From bob's home to alice's. A stalled network delivers the request after its caller has given up."""
        return await served(self.alice.tasks, self.answer(method, request), timeout_seconds)

    async def answer(self, method: BodyMethod[Any, Any], request: Any) -> Any:
        await asyncio.sleep(self.away_until["network"] - now())
        await self.lag("network")
        if not self.reachable(ALICE) or (method is RESERVE_NAME and self.is_away("reservations")):
            raise Unreachable("alice is away")
        if method is RESERVE_NAME:
            reply = self.alice.reservations.reserve(self.bob.domain, request)
        else:
            answer = self.alice.commits.receive if method is SUBMIT else self.alice.numbers.lease
            reply = await answer(self.bob.domain, request)
        await self.lag("network")
        if self.is_away("answers"):
            raise Unreachable("the answer is lost")
        return reply

    call_if_connected = call
