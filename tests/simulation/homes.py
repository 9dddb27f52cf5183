"""Simulated homes: real catalogues under the coordinator's real drivers, in virtual time, on a street of one seed.

What a `Home` has on its disk outlives it: database, kept heads, gossip's state, the peer directory. A `Life` is one
run of its coordinator: gossip, pulls and pushes, queueing and forwarding, waking up, background care, joined as
daemon/coordinator/wiring joins them, over `Wire` instead of TLS. Everything in it is the product's own code; not
simulated: chunks and nodes, mounts, certificates on connections (the wire knows who calls; a removed member is
refused).
"""

import asyncio
import contextlib
import contextvars
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from typing import Any

from blake3 import blake3
from cryptography.hazmat.primitives.serialization import Encoding
from google.protobuf.message import DecodeError, Message
from simulation.disks import Disk
from simulation.ledgers import Template
from simulation.street import LIFE, HomeClock, Killed, Street, Witness, look_at
from simulation.wire import Wire
from simulation.world import stand_in_sign, stand_in_verify

from collective.catalog import Catalog, FolderHeadKeeper, maintenance
from collective.catalog.commit.batch import writer_and_owner
from collective.catalog.database.connection import open_for_reading
from collective.core.address import FederatedAddress
from collective.core.errors import CollectiveError, Corrupt, Full, Misconfigured, Refused
from collective.daemon.coordinator.background import at_changes, guarded
from collective.daemon.coordinator.services import WriteServices
from collective.gossip import LAN, LocalMember, State
from collective.gossip.messages import TAG
from collective.net.methods import Caller
from collective.net.paths.table import PathTable
from collective.transfer.feeds.gossip_driver import GossipDriver, GossipParts
from collective.transfer.feeds.gossip_view import MemberKeys
from collective.transfer.feeds.rollback_recovery import RollbackRecovery, SupersededSender
from collective.transfer.feeds.sync import EntryServer, EntryTaker
from collective.transfer.nodes.chunk_guard import ChunkGuard
from collective.transfer.nodes.free_space import StorageSpace
from collective.transfer.peers.client import PeerCalls
from collective.transfer.peers.directory import PeerDirectory
from collective.transfer.peers.discovery import Discovery
from collective.transfer.writes.commit_service import CommitService
from collective.transfer.writes.lease_service import LeaseService
from collective.transfer.writes.number_stock import NumberStock
from collective.transfer.writes.outbox_sender import OutboxSender
from collective.wire import feed_pb2
from collective.wire.gossip_pb2 import SignedGossip

__all__ = ["Home", "Life"]

TEND_LEAST_SECONDS, TEND_MOST_SECONDS = 0.5, 3.0
OVERHEARD = 100


class CheapKeys(MemberKeys):
    """Gossip's signatures as hashes: unforgeable within one process, at a hundredth of the price."""

    def verify(self, domain: str, data: bytes, signature: bytes, certificates: Sequence[bytes]) -> None:
        if domain in self.view.removed:
            raise Refused(f"{domain} was removed from the federation")
        stand_in_verify(domain, data, signature, certificates)


class Heads:
    """The kept heads of a home: small files, on a disk that may be full, written by a process that may be killed."""

    def __init__(self, home: Home) -> None:
        self._home = home
        self._files = FolderHeadKeeper([home.folder / "heads"])
        self.newest = self._files.newest
        self.feeds = self._files.feeds
        self.recovered = self._files.recovered
        self.is_moved = self._files.is_moved
        self.settle = self._files.settle
        self.contacts = self._files.contacts
        self.keep_contacts = self._files.keep_contacts
        self.forget_contacts = self._files.forget_contacts

    def keep(self, feed_id: bytes, position: feed_pb2.Position) -> None:
        if self._home.dies_before_keeping:
            self._home.dies_before_keeping = False
            self._home.end()
            raise Killed
        if self._home.disk_is_full:
            raise Misconfigured("the head of a feed cannot be kept: No space left on device")
        self._files.keep(feed_id, position)


class Home:
    """One member: its disk, and its coordinator while it runs."""

    def __init__(self, street: Street, label: str, template: Template, folder: Path, skew: float) -> None:
        self.street = street
        self.label = label
        self.template = template
        self.keys = template.federation.keys[label]
        self.domain = self.keys.member_domain
        self.folder = template.copy(label, folder)
        self.skew = skew
        self.place = f"{self.domain}:8001"
        self.gossip_state = b""
        self.saved_peers: dict[str, list[feed_pb2.Endpoint]] = {}
        self.copies: list[bytes] = []  # of the database, as backups would have it
        self.dies_before_keeping = False
        self.disk_is_full = False
        self.listens = False  # keeps what is told here
        self.overheard: list[bytes] = []
        self._said: set[bytes] = set()  # hashes of all that gossip signed
        self.witness = Witness(self)
        self.life: Life | None = None
        self._resting: Catalog | None = None
        self.disk = Disk()
        street.homes[self.domain] = self

    @property
    def catalog(self) -> Catalog:
        """The running coordinator's; of one that is down a copy to look into."""
        if self.life is not None:
            return self.life.catalog
        if self._resting is None:
            self._resting = self.open(HomeClock(self.street, self.skew, 0.0))
        return self._resting

    def wall(self) -> float:
        """Its clock, seconds since 1970."""
        return HomeClock(self.street, self.skew, 0.0).wall()

    def open(self, clock: HomeClock) -> Catalog:
        return self.template.open(self.label, self.folder, Heads(self), clock, self.witness)

    def sign(self, data: bytes) -> bytes:
        """What gossip says in its name."""
        self._said.add(blake3(data).digest())
        return self.keys.signing_key.sign(data) if self.street.real_signatures else stand_in_sign(self.domain)(data)

    def has_said(self, raw: bytes) -> bool:
        """Whether it made this message, in any of its lives."""
        return blake3(TAG + SignedGossip.FromString(raw).message).digest() in self._said

    def start(self, *without: str) -> Home:
        """Begin a life. `without`: members whose answers are not waited for after a doubtful start."""
        self._rest_no_more()
        self.life = Life(self, without)
        self.life.begin()
        return self

    def end(self) -> None:
        """Kill the coordinator, at any point whatsoever. What it had committed outlives it."""
        life, self.life = self.life, None
        if life is not None:
            committed = self._changes()
            life.end()
            assert self._changes() == committed, f"commits of {self.label} ended with its coordinator"
        self.disk_is_full = False
        self._rest_no_more()

    def _changes(self) -> int:
        """How often the database was changed, as any other process sees it."""
        with closing(open_for_reading(self.folder / "catalog.db")) as connection:
            (count,) = connection.execute("SELECT value FROM meta WHERE key = 'changes'").fetchone()
        return int(count)

    def _rest_no_more(self) -> None:
        if self._resting is not None:
            self._resting.close()
            self._resting = None

    def keep_copy(self) -> None:
        """A backup of the database as it is now."""
        self.copies = [*self.copies[-2:], self.catalog.database.connection().serialize()]

    def set_back(self, database: bytes | None) -> None:
        """Kill it and put an older database, or none, in the place of its own; the heads beside it stay."""
        self.end()
        for path in self.folder.glob("catalog.db*"):
            path.unlink()
        if database is not None:
            (self.folder / "catalog.db").write_bytes(database)

    def fill_disk(self, full: bool) -> None:
        """No page more for the database, which a write meets at once, and no head kept; or room again."""
        self.disk_is_full = full
        connection = self.catalog.database._writing
        (pages,) = connection.execute("PRAGMA page_count").fetchone()
        connection.execute(f"PRAGMA max_page_count = {pages if full else (1 << 30)}")
        if full:
            with suppress(Full), self.catalog.database.change() as connection:
                connection.execute("INSERT INTO meta VALUES (hex(zeroblob(1000000)), 0)")

    def answer(self, caller: str, method: str, kind: type[Message], raw: bytes) -> asyncio.Task[Message]:
        """A call arrived. The life that took it may end over it."""
        assert self.life is not None
        return self.life.spawn(self.life.handle(caller, method, kind, raw), f"{method} of {caller}", told=True)


class Life:
    """One run of a home's coordinator."""

    def __init__(self, home: Home, without: Iterable[str]) -> None:
        street = home.street
        self.home = home
        self.ended = False
        self._tasks: set[asyncio.Task[Any]] = set()
        self.clock = clock = HomeClock(street, home.skew, street.random.uniform(0, 1e6))
        self.catalog = catalog = home.open(clock)
        catalog.writer.member_responses.excused.update(without)
        self._removed: set[object] = set()
        self.refresh_trust()
        self.notifier = catalog.notifier
        catalog.write, catalog.observer = self.write, home.witness
        paths = PathTable(clock, is_current=lambda domain: True)
        self.wire: Any = Wire(street, self, paths)
        self.peer_directory = PeerDirectory(catalog.reader, home.saved_peers, self._save_peers)
        address = FederatedAddress("coord", home.domain)
        coordinators = self.coordinators = PeerCalls(lambda: self.wire, self.peer_directory, paths, self.wire)
        taker = EntryTaker(catalog, coordinators, self._after_receive, self._no_snapshot)
        self.gossiping = self._join_gossip(taker, address)
        self.recall = RollbackRecovery(catalog, taker, coordinators)
        self.hand_over = SupersededSender(catalog, coordinators)
        self.entries = EntryServer(catalog)
        self.guard = ChunkGuard()
        self.writing = self._join_writing(address)

    def _join_gossip(self, taker: EntryTaker, address: FederatedAddress) -> GossipDriver:
        home, street = self.home, self.home.street
        keys, template = home.keys, home.template
        judge = MemberKeys if street.real_signatures else CheapKeys
        parts = GossipParts(
            catalog=self.catalog,
            coordinators=self.coordinators,
            finder=Discovery([("direct", self._by_domain)], self.clock),
            own=LocalMember(
                address,
                certificates=(
                    keys.signing_certificate.public_bytes(Encoding.DER),
                    template.authorities[home.label],
                ),
                endpoints=(feed_pb2.Endpoint(type="lan", grpc=home.place, lane=home.place),),
            ),
            sign=home.sign,
            keys=judge(template.root_certificate, template.domain),
            settings=LAN,
            bootstrap=[],
            only=None,
            load=lambda: home.gossip_state,
            save=self._save_gossip,
            taker=taker,
        )
        return GossipDriver(parts, Random(street.random.getrandbits(64)))

    async def _by_domain(self, domain: str) -> list[str]:
        """What DNS says of a member that told nothing: a place where nobody is."""
        return [] if self.peer_directory.endpoints(domain) else [f"{domain}:8001"]

    def _join_writing(self, address: FederatedAddress) -> WriteServices:
        catalog, coordinators, life = self.catalog, self.coordinators, self.gossiping.life
        leases = LeaseService(
            self.clock,
            self.home.witness,
            out_before=False,
            mark=lambda out: None,
            space=lambda: StorageSpace(0, 0),
            journals=dict,
        )
        outbox_sender = OutboxSender(catalog, coordinators, life)
        holding = self.home.disk.holding
        return WriteServices(
            leases=leases,
            outbox_sender=outbox_sender,
            submit=CommitService(catalog, leases, outbox_sender, writer_and_owner, holding, holding, self.guard),
            numbers=NumberStock(catalog, coordinators, address, life),
            uploads=None,  # type: ignore[arg-type]  # there are no chunks here
        )

    def begin(self) -> None:
        for work in (
            self.gossiping.run(),
            at_changes(self.catalog, "rollback recovery", self.recall.tick, 0.25, 1.0),
            at_changes(self.catalog, "hand back", self.hand_over.tick, 0.25, 5.0),
            self.writing.run(),
            self._tend_for_ever(),
        ):
            self.spawn(work, work.__qualname__)

    def end(self) -> None:
        self.ended = True
        for task in self._tasks:
            task.cancel()
        self.catalog.close()

    def spawn[Result](
        self, work: Coroutine[Any, Any, Result], name: str, *, told: bool = False
    ) -> asyncio.Task[Result]:
        """Run in this life and no longer. `told`: a refusal is somebody else's to hear, not a surprise."""
        context = contextvars.copy_context()
        context.run(LIFE.set, self)
        task = self.home.street.loop.create_task(work, name=name, context=context)
        if told:
            task.add_done_callback(lambda done: look_at(done, CollectiveError))
        return task

    def owns(self, task: asyncio.Task[Any]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._over)

    def _over(self, task: asyncio.Task[Any]) -> None:
        """What nobody looks at is a surprise, unless this life was over."""
        self._tasks.discard(task)
        if self.ended:
            look_at(task, BaseException)

    # ------------------------------------------------------------ what is asked of it

    async def handle(self, caller: str, method: str, kind: type[Message], raw: bytes) -> Message:
        self.check_member(caller)
        request: Any = self.read(kind, raw)
        if self.home.listens and method == "Gossip":
            self.home.overheard = [*self.home.overheard[-OVERHEARD:], raw]
        match method:
            case "Gossip":
                return await self.gossiping.handle(caller, request)
            case "Follow":
                async with contextlib.aclosing(self.entries.follow(caller, request)) as answers:
                    return await anext(answers)
            case "HandBack":
                return await self.recall.hand_back(Caller(None), request)
            case "Submit":
                return await self.writing.submit.receive(caller, request)
            case "LeaseNumbers":
                return await self.writing.numbers.lease(caller, request)
        raise NotImplementedError(method)

    def read[Request: Message](self, kind: type[Request], raw: bytes) -> Request:
        """As gRPC does before anybody is asked. Raises: Corrupt."""
        try:
            return kind.FromString(raw)
        except DecodeError as error:
            self.home.witness.info("wire.unreadable", bytes=len(raw))
            raise Corrupt("what came cannot be read") from error

    def refresh_trust(self) -> None:
        """Who was removed, as daemon/coordinator/context tells the trust store whenever entries came or were made."""
        self._removed = {domain for (domain,) in self.catalog.database.rows("SELECT domain FROM members WHERE removed")}

    def check_member(self, domain: str) -> None:
        """What the trust store does on every connection. Raises: Refused."""
        if domain in self._removed:
            raise Refused(f"{domain} was removed from the federation")

    # ------------------------------------------------------------ its work

    async def write[Result](self, change: Callable[[], Result]) -> Result:
        await asyncio.sleep(0)  # as on the writer's thread: others may come in between
        return change()

    async def _after_receive(self) -> None:
        self.refresh_trust()

    async def _no_snapshot(self, peer: str, entry: bytes) -> bool:
        raise Refused("no snapshots here")

    async def _tend_for_ever(self) -> None:
        """Keys, hosts, statements, epochs and replays, as daemon/coordinator/maintenance does at every change."""
        while True:
            with guarded(self.home.witness, "tend"):
                await self._tend()
            counter = self.catalog.reader.change_counter()
            await asyncio.sleep(TEND_LEAST_SECONDS)
            await self.notifier.wait_past(counter, TEND_MOST_SECONDS)

    async def _tend(self) -> None:
        if await self.write(lambda: maintenance.maintain(self.catalog.writer, self.clock.wall())):
            self.notifier.notify()

    def _save_gossip(self, state: bytes) -> None:
        if not self.ended:
            self.home.gossip_state = state

    def _save_peers(self, told: Any) -> None:
        if not self.ended:
            self.home.saved_peers = {domain: list(places) for domain, places in told.items()}

    # ------------------------------------------------------------ what people do

    def state_of(self, domain: str) -> State | None:
        view = self.gossiping.states().get(domain)
        return view.state if view is not None else None

    def leave(self) -> None:
        """Say goodbye to everybody."""
        engine = self.gossiping._engine
        self.gossiping._carry_out(engine.leave(self.clock.monotonic()))
