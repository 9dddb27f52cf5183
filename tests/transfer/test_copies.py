"""Copies from the owner's list to what the host states: many at a time, and nobody waits for anybody else."""

import asyncio
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import cycle
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from support.catalogs import (
    TestFederation,
    a_layout,
    below_target,
    check_copies,
    commit_path,
    copies_to_send,
    operation_id,
    put_versions,
    steps,
)
from support.grpc_only import calls_by_grpc
from support.memory import tmp_path as tmp_path
from support.reports import status_service
from support.seeds import seeds

from collective.catalog import Catalog, datastores, holdings, hosted
from collective.catalog.hosted import counted_here, hosted_here, note_counted
from collective.catalog.retention import release, unneeded_chunks
from collective.catalog.retention.needed_chunks import Garbage, find_unneeded
from collective.catalog.retention.running_time import DAY_SECONDS, note_running
from collective.catalog.retention.unneeded_chunks import leaving
from collective.chunks.index import ChunkIndex
from collective.core.address import FederatedAddress
from collective.core.errors import Full, NotFound, Refused, Unreachable
from collective.core.layout import ENCRYPTED_SEGMENT_BYTES, ChunkReference, encrypted_size
from collective.gossip import State
from collective.health.access_document import access_document
from collective.identity import open_ticket
from collective.net.paths.table import PathTable
from collective.transfer.content.holder import Holder
from collective.transfer.content.node_client import NodeClient
from collective.transfer.content.routes import CALL_TIMEOUT_SECONDS
from collective.transfer.feeds.gossip_view import PeerState
from collective.transfer.nodes.chunk_lists import chunks_of_pages
from collective.transfer.nodes.client import PUSH_TIMEOUT_SECONDS
from collective.transfer.nodes.record import EmbeddedNode
from collective.transfer.nodes.ticket_issuer import TicketIssuer
from collective.transfer.replicas import copy_queue, forwarding, sender
from collective.transfer.replicas.forwarding import Forwarded, RemoteCopies
from collective.transfer.replicas.pacing import CopyPacer
from collective.transfer.replicas.rebalancing import Rebalancer
from collective.transfer.replicas.receiver import ReplicaReceiver
from collective.transfer.replicas.sender import ReplicaSender
from collective.transfer.writes.upload_service import UploadService
from collective.wire import control_pb2, feed_pb2, lane_pb2

ALICE, BOB, CAROL = (f"{name}.media.collective" for name in ("alice", "bob", "carol"))


def set_limit(monkeypatch: pytest.MonkeyPatch, name: str, value: int) -> None:
    for module in (copy_queue, sender):
        monkeypatch.setattr(module, name, value)


@dataclass
class Node:
    """A home's chunks, by what it was sent; what one that `holds_all` is asked for was always there."""

    domain: str
    world: World
    holds_all: bool = False
    chunks: set[bytes] = field(default_factory=set)
    broken: set[bytes] = field(default_factory=set)
    sent_by: str = ""  # "": as after a restart
    free_bytes: int = 1 << 50

    @property
    def client(self) -> Node:
        return self

    @property
    def embedded(self) -> EmbeddedNode:
        return EmbeddedNode(self.domain)

    def all(self) -> list[Node]:
        return [self]

    def location(self) -> control_pb2.NodeLocation:
        return control_pb2.NodeLocation(address=self.domain)

    async def for_writing(self, key: bytes, needed_bytes: int) -> Node:
        if not self.has_space(self, needed_bytes):
            raise Full("the storage is full")
        return self

    async def all_for_writing(self, key: bytes, needed_bytes: int) -> list[Node]:
        return [await self.for_writing(key, needed_bytes)]

    def has_space(self, node: Node, needed_bytes: int) -> bool:
        return needed_bytes <= self.free_bytes

    async def holding(self, store_id: bytes, chunks: list[tuple[bytes, int]]) -> dict[bytes, Node]:
        return {id_: self for id_, _ in chunks if (self.holds_all or id_ in self.chunks) and id_ not in self.broken}

    holding_in_reach = holding

    async def senders(self, member: str, chunk_ids: list[bytes]) -> tuple[set[bytes], set[bytes]]:
        return (set(chunk_ids) if member == self.sent_by else set()), set()

    async def push(self, node: Node, request: lane_pb2.PushRequest) -> lane_pb2.PushReply:
        self.world.nodes[request.node_address].chunks.update(request.chunk_ids)
        return lane_pb2.PushReply()


@dataclass
class World:
    """Catalogues joined by calls that arrive at once, or not at all."""

    federation: TestFederation
    nodes: dict[str, Node] = field(default_factory=dict)
    services: dict[str, ReplicaReceiver] = field(default_factory=dict)
    away: set[str] = field(default_factory=set)
    old: set[str] = field(default_factory=set)  # who knows one copy at a time
    pledge_bytes: int = 1 << 40
    calls: int = 0

    def add(self, name: str) -> Catalog:
        catalog = self.federation.catalogs.get(name) or self.federation.add(name)
        domain = catalog.own_domain
        self.nodes[domain] = Node(domain, self, holds_all=name == "alice")
        tickets: Any = Tickets()
        nodes: Any = self.nodes[domain]
        self.services[domain] = ReplicaReceiver(catalog, nodes, tickets, lambda: self.pledge_bytes)
        return catalog

    async def write(self, change: Callable[[], Any]) -> Any:
        return change()

    def maker(self) -> ReplicaSender:
        """alice's."""
        catalog = self.federation.catalogs["alice"]
        nodes: Any = self.nodes[ALICE]
        here: Any = self
        calls = calls_by_grpc(here, here, PathTable(self.federation.clock))
        return ReplicaSender(
            catalog, nodes, calls, RemoteCopies(catalog, here, here, here), CopyPacer(Mock(), catalog.clock)
        )

    def endpoints(self, domain: str) -> list[feed_pb2.Endpoint]:
        return [feed_pb2.Endpoint(grpc=f"{domain}:8001")]

    async def first_place(self, peer: FederatedAddress, places: Sequence[str], seconds: float) -> str:
        return places[0]

    async def unary(
        self, peer: FederatedAddress, place: str, method: str, request: Any, kind: type[Any], seconds: float
    ) -> Any:
        self.calls += 1
        if peer.domain in self.away:
            raise Unreachable(f"{peer} does not answer")
        if peer.domain in self.old:
            request.ClearField("others")
        service = self.services[peer.domain]
        return await (service.offer if method.endswith("OfferCopy") else service.complete)(ALICE, request)

    async def rounds(self, maker: ReplicaSender, count: int = 4) -> None:
        """Let everybody work until they rest, then time pass and news arrive."""
        for _ in range(count):
            await maker.tick(self.federation.clock.monotonic())
            while maker._busy:
                await asyncio.sleep(0)
            self.federation.sync()
            self.federation.clock.advance(1.0)


class Tickets:
    def __init__(self) -> None:
        self.everything: list[bool] = []

    def upload(self, bearer: str, store_id: bytes, byte_limit: int, *, everything: bool) -> tuple[bytes, bytes]:
        self.everything.append(everything)
        return b"ticket", b"id"


@pytest.fixture
def world(federation: TestFederation) -> Iterator[World]:
    """alice owns; bob and carol host."""
    made = World(federation)
    for name in ("alice", "bob", "carol"):
        made.add(name)
    return made


@pytest.fixture
def federation(tmp_path: Path) -> Iterator[TestFederation]:
    made = TestFederation(tmp_path)
    made.add("alice")
    yield made
    made.close()


def store_of(world: World, replicas: int = 2) -> bytes:
    store = datastores.create_datastore(
        world.federation.catalogs["alice"].writer, b"/media", feed_pb2.MEDIA, replicas, {}
    )
    world.federation.sync()
    return store.feed_id


def entries_of(catalog: Catalog) -> int:
    return catalog.reader.heads()[catalog.writer.own_member_feed()].seq


async def test_an_absent_home_holds_up_no_copy_that_is_meant_for_another(world: World) -> None:
    """The oldest 300 wait for carol, who is away; bob has his as if she were not, in one entry for many."""
    store_id = store_of(world)
    alice, bob = world.federation.catalogs["alice"], world.federation.catalogs["bob"]
    world.away.add(CAROL)
    old = put_versions(alice, store_id, 300, [ALICE, CAROL])
    new = put_versions(alice, store_id, 300, [ALICE, BOB])
    world.federation.sync()
    before = entries_of(bob)
    maker = world.maker()
    await world.rounds(maker, 2)
    assert all(alice.reader.holders(store_id, version) == [ALICE, BOB] for version in new)
    assert entries_of(bob) - before <= 4, "copies are stated together"
    assert world.calls < 12
    assert "does not answer" in maker.reasons[CAROL]
    world.away.clear()
    await world.rounds(maker, 4)
    assert all(alice.reader.holders(store_id, version) == [ALICE, CAROL] for version in old)
    assert copies_to_send(alice) == []
    assert maker.reasons == {}


@pytest.mark.parametrize("size_bytes", [5000, 20_000_000])
@pytest.mark.parametrize("was_away", [False, True])
async def test_second_copies_cross_the_uplink_before_third_ones(
    world: World, monkeypatch: pytest.MonkeyPatch, size_bytes: int, was_away: bool
) -> None:
    """Two hosts that are as fast as each other; or carol alone, who was away while bob got the first half."""
    set_limit(monkeypatch, "BATCH_BYTES", 1)
    store_id, alice = store_of(world, 3), world.federation.catalogs["alice"]

    def put_four() -> set[bytes]:
        ids = {os.urandom(32) for _ in range(4)}
        for id_ in ids:
            put_versions(alice, store_id, 1, [ALICE, BOB, CAROL], chunks=[ChunkReference(id_, size_bytes // 4)] * 4)
        world.federation.sync()
        return ids

    alone = put_four()
    if was_away:
        world.away = {CAROL}
        await world.rounds(world.maker(), 1)
        world.away, alone = {BOB}, set()
    alone |= put_four()
    pushed, in_step, push = list[bytes](), asyncio.Barrier(1 if was_away else 2), Node.push

    async def push_in_step(self: Node, node: Node, request: lane_pb2.PushRequest) -> lane_pb2.PushReply:
        pushed.extend(request.chunk_ids)
        await in_step.wait()
        return await push(self, node, request)

    monkeypatch.setattr(Node, "push", push_in_step)
    maker = world.maker()
    maker.reasons = dict.fromkeys(world.away, "it does not answer")
    await world.rounds(maker, 1)
    assert set(pushed[: len(alone)]) == alone
    assert {member for _, _, member in copies_to_send(alice)} == world.away
    assert len(pushed) == (8 if was_away else 16)


def other_store(world: World, strategy: int) -> bytes:
    store = datastores.create_datastore(world.federation.catalogs["alice"].writer, b"/other", strategy, 2, {})
    world.federation.sync()
    return store.feed_id


def put_for_bob(world: World, store_id: bytes, size_bytes: int) -> bytes:
    """A new version; the id of its first chunk."""
    chunks = [ChunkReference(os.urandom(32), size_bytes // 4) for _ in range(4)]
    put_versions(world.federation.catalogs["alice"], store_id, 1, [ALICE, BOB], chunks=chunks)
    world.federation.sync()
    return chunks[0].id


@pytest.mark.parametrize("size_bytes", [16_000_000, 20_000_000])
async def test_a_backup_is_copied_while_films_are_on_their_way(
    world: World, monkeypatch: pytest.MonkeyPatch, size_bytes: int
) -> None:
    media, backup, maker = store_of(world), other_store(world, feed_pb2.BACKUP), world.maker()
    films = {put_for_bob(world, media, size_bytes) for _ in range(12)}
    film_begun, backup_sent, push = asyncio.Event(), asyncio.Event(), Node.push

    async def push_films_last(self: Node, node: Node, request: lane_pb2.PushRequest) -> lane_pb2.PushReply:
        if films.isdisjoint(request.chunk_ids):
            backup_sent.set()
        film_begun.set()
        await backup_sent.wait()
        return await push(self, node, request)

    monkeypatch.setattr(Node, "push", push_films_last)
    await maker.tick(world.federation.clock.monotonic())
    await film_begun.wait()
    put_for_bob(world, backup, size_bytes)
    await asyncio.wait_for(world.rounds(maker, 1), 30)
    assert copies_to_send(maker.catalog) == []


@pytest.mark.parametrize("size_bytes", [16_000_000, 20_000_000])
async def test_datastores_take_turns(world: World, monkeypatch: pytest.MonkeyPatch, size_bytes: int) -> None:
    monkeypatch.setattr(sender, "ROUNDS_AT_ONCE", 1)
    stores = store_of(world), other_store(world, feed_pb2.MEDIA)
    firsts = [[put_for_bob(world, store_id, size_bytes) for _ in range(8)] for store_id in stores]
    pushed, push = [], Node.push
    monkeypatch.setattr(Node, "push", lambda *call: pushed.extend(call[2].chunk_ids) or push(*call))
    await world.rounds(world.maker(), 1)
    assert len(pushed) == len(set(pushed)) == 64
    assert [[id_ for id_ in pushed[:32] if id_ in ids] for ids in firsts] == [ids[:4] for ids in firsts]


async def test_third_copies_are_made_beside_a_stream_of_files(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """A camera saves a picture during each round."""
    photos, camera, maker = store_of(world, 3), other_store(world, feed_pb2.MEDIA), world.maker()
    (photo,) = put_versions(maker.catalog, photos, 1, [ALICE, BOB, CAROL])
    world.federation.sync()
    holdings.hold(world.federation.catalogs["carol"].writer, photos, [photo])
    is_copied, caught_up, push, begin = [], asyncio.Event(), Node.push, maker._begin_round

    async def begin_round(worker: Any, with_deferred: bool) -> Any:
        begun = await begin(worker, with_deferred)
        if worker.queue.small and (not begun or (with_deferred and not worker.queue.deferred)):
            caught_up.set()
        return begun

    async def push_slowly(*call: Any) -> lane_pb2.PushReply:
        if len(is_copied) < 12 and not any(is_copied):
            await caught_up.wait()
            caught_up.clear()
            world.federation.clock.advance(sender.PASS_SECONDS)
            put_for_bob(world, camera, 20_000)
            is_copied.append(BOB in maker.catalog.reader.holders(photos, photo))
        return await push(*call)

    monkeypatch.setattr(Node, "push", push_slowly)
    monkeypatch.setattr(maker, "_begin_round", begin_round)
    put_for_bob(world, camera, 20_000)
    await world.rounds(maker, 3)
    assert any(is_copied)


async def test_datastores_get_equal_shares_of_bytes(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also a backup whose files are too large for its own queue."""
    set_limit(monkeypatch, "SMALL_BYTES", 1000)
    monkeypatch.setattr(copy_queue, "BACKUP_BYTES", 2000)
    media, backup = store_of(world), other_store(world, feed_pb2.BACKUP)
    films = [put_for_bob(world, media, 30_000_000) for _ in range(2)]
    for _ in range(5):
        put_for_bob(world, backup, 4_000_000)
    pushed, push = [], Node.push
    monkeypatch.setattr(Node, "push", lambda *call: pushed.extend(call[2].chunk_ids) or push(*call))
    await world.rounds(world.maker(), 1)
    assert len(pushed) == 28
    assert pushed.index(films[0]) <= 4
    assert pushed.index(films[1]) == 24


async def test_four_queues_share_three_connections(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    for store_id in (store_of(world), other_store(world, feed_pb2.BACKUP)):
        put_for_bob(world, store_id, 20_000)
        put_for_bob(world, store_id, 20_000_000)
    maker, line = world.maker(), asyncio.Event()

    async def deliver(*_: object) -> bool:
        return await line.wait()

    monkeypatch.setattr(maker, "_deliver", delivery := AsyncMock(side_effect=deliver))
    await maker.tick(world.federation.clock.monotonic())
    while not all(worker.under_way for worker in maker._workers.values()):
        await asyncio.sleep(0)
    assert delivery.await_count == 3
    line.set()
    await asyncio.gather(*maker._busy.values())
    assert delivery.await_count == 4


async def test_two_imports_at_once_take_one_offer_each(world: World) -> None:
    for store_id in [store_of(world), other_store(world, feed_pb2.MEDIA)] * 10:
        put_for_bob(world, store_id, 20_000)
    await world.rounds(maker := world.maker(), 1)
    assert (world.calls, copies_to_send(maker.catalog)) == (4, [])


async def test_a_backup_s_offer_leaves_a_film_s_part_of_the_pledge_reserved(world: World) -> None:
    alice, world.pledge_bytes = world.federation.catalogs["alice"], 30_000_000
    offers = []
    for store_id in (store_of(world), other_store(world, feed_pb2.BACKUP)):
        (version,) = put_versions(alice, store_id, 1, [ALICE, BOB])
        offers.append(control_pb2.OfferCopyRequest(store_id=store_id, version_id=version, sealed_bytes=20_000_000))
        offers[-1].layout_hash = alice.reader.layout(store_id, version).layout_hash
    world.federation.sync()
    await world.services[BOB].offer(ALICE, offers[0])
    with pytest.raises(Full):
        await world.services[BOB].offer(ALICE, offers[1])


async def test_a_node_whose_port_is_closed_is_asked_once_what_has_arrived() -> None:
    dial = AsyncMock(side_effect=Unreachable("the port is closed"))
    node = control_pb2.NodeLocation(address=f"node-02@{BOB}", lane_addresses=["closed:8003"])
    remote = RemoteCopies(Mock(), Mock(), Mock(), dial)
    assert await remote.arrived(control_pb2.OfferCopyReply(node=node), [(bytes(32), 5000)]) == set()
    assert dial.call_count == 1


async def test_an_offer_that_fits_costs_no_query_for_other_reservations(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    store_id, alice = store_of(world), world.federation.catalogs["alice"]
    versions = put_versions(alice, store_id, 3, [ALICE, BOB])
    world.federation.sync()
    monkeypatch.setattr(holdings, "is_wanted_at", query := Mock())
    for version in versions:
        request = control_pb2.OfferCopyRequest(store_id=store_id, version_id=version, sealed_bytes=5000)
        request.layout_hash = alice.reader.layout(store_id, version).layout_hash
        assert (await world.services[BOB].offer(ALICE, request)).signed_ticket
    assert not query.called


async def test_a_stream_of_files_shares_rounds_until_a_copy_is_awaited(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sender, "STREAM_SECONDS", 1e6)
    monkeypatch.setattr(sender, "BURST_ROUNDS", 1)
    store_id, alice, maker = store_of(world), world.federation.catalogs["alice"], world.maker()
    put_versions(alice, store_id, 1, [ALICE, BOB])
    world.federation.sync()
    await world.rounds(maker, 1)
    assert world.calls == 2
    for _ in range(3):
        put_versions(alice, store_id, 1, [ALICE, BOB])
        world.federation.sync()
        await maker.tick(world.federation.clock.monotonic())
        while maker._busy and not maker.awaited._waiters:
            await asyncio.sleep(0)
    maker.awaited.set()
    await world.rounds(maker, 1)
    assert (world.calls, copies_to_send(alice)) == (4, [])


async def test_what_is_not_taken_holds_up_nothing_and_is_offered_again(world: World) -> None:
    """A chunk that our node lacks, and a host without room: both are met again when that is over."""
    store_id = store_of(world)
    alice = world.federation.catalogs["alice"]
    versions = put_versions(alice, store_id, 20, [ALICE, BOB])
    large = put_versions(alice, store_id, 1, [ALICE, BOB], size_bytes=1 << 20)
    (chunk,) = alice.reader.layout(store_id, versions[3]).pages
    page = alice.reader.page(chunk)
    assert page is not None
    world.nodes[ALICE].broken = {page[:32]} | {page[start : start + 32] for start in range(len(page) - 31)}
    world.pledge_bytes = 500_000
    world.federation.sync()
    maker = world.maker()
    await world.rounds(maker, 1)
    lacking = {version for _, version, _ in copies_to_send(alice)}
    assert lacking == {versions[3], *large}
    world.nodes[ALICE].broken.clear()
    world.pledge_bytes = 1 << 30
    await world.rounds(maker, 3)
    assert copies_to_send(alice) == []


async def test_what_versions_share_counts_once_against_a_pledge(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """An image of five chunks, of which one is changed each time, and a pledge for eight. Another file has no room."""
    set_limit(monkeypatch, "SMALL_BYTES", 1000)
    store_id = store_of(world)
    alice, bob = world.federation.catalogs["alice"], world.federation.catalogs["bob"]
    chunks = [ChunkReference(os.urandom(32), 1 << 20) for _ in range(5)]
    world.pledge_bytes = 8 * encrypted_size(1 << 20)
    (first,) = put_versions(alice, store_id, 1, [ALICE, BOB], chunks=chunks)
    (inode,) = alice.database.row("SELECT number FROM inodes WHERE version_id = ?", first) or ()
    maker = world.maker()
    for turn in range(3):
        world.federation.sync()
        await world.rounds(maker, 2)
        assert copies_to_send(alice) == []
        chunks[turn] = ChunkReference(os.urandom(32), 1 << 20)
        put_versions(alice, store_id, 1, [ALICE, BOB], chunks=chunks, inode=inode)
    world.federation.sync()
    await world.rounds(maker, 2)
    assert copies_to_send(alice) == []
    assert hosted_here(bob.writer) == world.pledge_bytes
    assert bob.reader.hosted_bytes(BOB) == 20 << 20
    (other,) = put_versions(alice, store_id, 1, [ALICE, BOB])
    world.federation.sync()
    await world.rounds(maker, 2)
    assert [version for _, version, _ in copies_to_send(alice)] == [other]


async def test_a_copy_that_was_given_up_counts_again_when_it_is_taken_back(world: World) -> None:
    """Its chunks are still on the disk, and the round that found them unneeded has not counted them."""
    store_id = store_of(world)
    alice, bob = world.federation.catalogs["alice"], world.federation.catalogs["bob"]
    (version,) = put_versions(alice, store_id, 1, [ALICE, BOB])
    maker = world.maker()
    world.federation.sync()
    await world.rounds(maker, 2)
    holdings.lose(bob.writer, [(store_id, version)])
    note_counted(bob.writer, 0, counted_here(bob.writer))
    for id_ in world.nodes[BOB].chunks:
        bob.database.execute("INSERT INTO unneeded_chunks VALUES (?, 0, 5000, 0, 0)", id_)
    world.federation.sync()
    await world.rounds(maker, 2)
    assert copies_to_send(alice) == []
    assert (hosted_here(bob.writer), leaving(bob.writer).size_bytes) == (5000, 0)


async def test_versions_that_no_file_links_count_once_too(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """As those of an image that stays open, or of a file that is replaced by renaming an edited copy."""
    set_limit(monkeypatch, "SMALL_BYTES", 1000)
    store_id = store_of(world)
    alice, bob = world.federation.catalogs["alice"], world.federation.catalogs["bob"]
    chunks = [ChunkReference(os.urandom(32), 1 << 20) for _ in range(5)]
    world.pledge_bytes = 8 * encrypted_size(1 << 20)
    maker = world.maker()
    for turn in range(4):
        put_versions(alice, store_id, 1, [ALICE, BOB], chunks=chunks)
        world.federation.sync()
        await world.rounds(maker, 2)
        assert copies_to_send(alice) == []
        chunks[turn] = ChunkReference(os.urandom(32), 1 << 20)
    assert hosted_here(bob.writer) == world.pledge_bytes


@pytest.mark.long
async def test_an_edited_image_that_failed_once_is_not_offered_whole_for_ever(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There is room at bob's for what changed alone, and his disk was full for a moment."""
    set_limit(monkeypatch, "SMALL_BYTES", 1000)
    store_id = store_of(world)
    alice = world.federation.catalogs["alice"]
    chunks = [ChunkReference(os.urandom(32), 1 << 20) for _ in range(5)]
    world.pledge_bytes = 6 * encrypted_size(1 << 20)
    (first,) = put_versions(alice, store_id, 1, [ALICE, BOB], chunks=chunks)
    maker = world.maker()
    await world.rounds(maker)
    chunks[0] = ChunkReference(os.urandom(32), 1 << 20)
    inode = alice.database.value("SELECT number FROM inodes WHERE version_id = ?", first)
    put_versions(alice, store_id, 1, [ALICE, BOB], chunks=chunks, inode=inode)
    world.federation.sync()
    world.nodes[BOB].broken = {chunks[0].id or b""}
    await world.rounds(maker, 1)
    assert len(copies_to_send(alice)) == 1
    world.nodes[BOB].broken.clear()
    await world.rounds(maker, 8)
    assert copies_to_send(alice) == []


async def test_what_a_member_lacks_of_a_file_is_found_without_a_look_at_all_others(world: World) -> None:
    store_id = store_of(world)
    alice = world.federation.catalogs["alice"]
    (first,) = put_versions(alice, store_id, 1, [ALICE, BOB])
    inode = alice.database.value("SELECT number FROM inodes WHERE version_id = ?", first)
    (second,) = put_versions(alice, store_id, 1, [ALICE, BOB], inode=inode)
    few = steps(alice, lambda: holdings.earlier_held(alice.writer, store_id, second, ALICE))
    put_versions(alice, store_id, 300, [ALICE, BOB])
    assert steps(alice, lambda: holdings.earlier_held(alice.writer, store_id, second, ALICE)) < few * 1.2
    assert holdings.earlier_held(alice.writer, store_id, second, ALICE) == first
    assert holdings.earlier_held(alice.writer, store_id, second, BOB) is None


async def test_a_home_that_knows_one_copy_at_a_time_is_given_one_at_a_time(world: World) -> None:
    store_id = store_of(world)
    alice = world.federation.catalogs["alice"]
    world.old.add(BOB)
    put_versions(alice, store_id, 10, [ALICE, BOB])
    world.federation.sync()
    await world.rounds(world.maker(), 2)
    assert copies_to_send(alice) == []


async def test_what_a_removed_member_held_is_placed_on_another(world: World) -> None:
    """Those that nobody else can take do not keep the rest from being placed."""
    store_id = store_of(world)
    alice = world.federation.catalogs["alice"]
    versions = put_versions(alice, store_id, 300, [ALICE, BOB])
    removal = feed_pb2.RemoveMember(member_domain=BOB)
    alice.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
    hopeless = set(sorted(versions)[:256])

    def choose(store: object, version_id: bytes, encrypted_bytes: int, writer: str, holes_bytes: int) -> list[str]:
        return [writer] if version_id in hopeless else [writer, CAROL]

    again = Rebalancer(alice, choose)
    assert await again.tick(0.0)
    assert not await again.tick(0.5)
    placed = {version for version in versions if alice.reader.placed_members(store_id, version) == [ALICE, CAROL]}
    assert placed == set(versions) - hopeless


async def test_an_offer_is_answered_from_the_disks(world: World) -> None:
    """A home that states a copy and has lost its bytes takes them again, as if it had said nothing."""
    store_id = store_of(world)
    alice, bob = world.federation.catalogs["alice"], world.federation.catalogs["bob"]
    (version,) = put_versions(alice, store_id, 1, [ALICE, BOB])
    world.federation.sync()
    holdings.hold(bob.writer, store_id, [version])
    head, layout_hash = alice.reader.heads()[store_id], alice.reader.layout(store_id, version).layout_hash
    request = control_pb2.OfferCopyRequest(store_id=store_id, version_id=version, layout_hash=layout_hash, head=head)
    assert not (await world.services[BOB].offer(ALICE, request)).already_held
    pages = alice.reader.pages(alice.reader.layout(store_id, version).pages)
    holdings.put_pages(bob.writer, pages)
    assert not (await world.services[BOB].offer(ALICE, request)).already_held
    world.nodes[BOB].chunks.update(id_ for id_, _ in chunks_of_pages(pages.values()))
    assert (await world.services[BOB].offer(ALICE, request)).already_held


async def test_only_who_may_offers(world: World) -> None:
    store_id = store_of(world)
    alice = world.federation.catalogs["alice"]
    (version,) = put_versions(alice, store_id, 1, [ALICE, BOB])
    world.federation.sync()
    request = control_pb2.OfferCopyRequest(store_id=store_id, version_id=version)
    with pytest.raises(Refused):
        await world.services[BOB].offer(CAROL, request)
    request.others.add(version_id=version)
    answers = (await world.services[BOB].offer(CAROL, request)).answers
    assert ["does not own" in answer.refused for answer in answers] == [True, True]


async def test_who_names_what_is_not_his_sends_it_and_then_it_counts(world: World) -> None:
    """bob has a chunk of carol's that alice's content names, so alice is asked for the bytes: the usual answer for what
    is missing, and a ticket for everything. What an older home does with them is what it always did."""
    alice, bob, carol = (world.federation.catalogs[name] for name in ("alice", "bob", "carol"))
    theirs = datastores.create_datastore(carol.writer, b"/diary", feed_pb2.MEDIA, 2, {})
    world.federation.sync()
    (diary,) = put_versions(carol, theirs.feed_id, 1, [CAROL, BOB])
    store_id = store_of(world)
    world.federation.sync()
    (name,), (key_name,) = (
        carol.reader.layout(theirs.feed_id, diary).pages,
        carol.reader.layout(theirs.feed_id, diary).key_pages,
    )
    pages = {name: carol.reader.page(name) or b"", key_name: carol.reader.page(key_name) or b""}
    holdings.put_pages(bob.writer, pages)
    holdings.hold(bob.writer, theirs.feed_id, [diary])
    layout = carol.reader.layout(theirs.feed_id, diary)
    layout.version_id, layout.members[:] = bytes(16), [ALICE, BOB]
    holdings.put_pages(alice.writer, pages)
    content = feed_pb2.Content(size_bytes=layout.size_bytes, version_id=bytes(16), key_pages=layout.key_pages)
    create = feed_pb2.Create(parent=1, name=b"film", inode=2, mode=0o100644, content=content)
    alice.writer.append_store(
        store_id,
        feed_pb2.StorePublic(layouts=[layout]),
        operations=[feed_pb2.TreeOperation(id=operation_id(ALICE), create=create)],
    )
    world.federation.sync()
    world.nodes[BOB].holds_all = True
    tickets: Any = world.services[BOB].tickets
    maker = world.maker()
    await world.rounds(maker, 1)
    assert alice.reader.holders(store_id, bytes(16)) == [ALICE], maker.reasons
    assert "have not arrived" in maker.reasons[BOB]
    assert tickets.everything == [False]
    world.nodes[BOB].sent_by = ALICE
    await world.rounds(maker, 2)
    assert alice.reader.holders(store_id, bytes(16)) == [ALICE, BOB]
    assert tickets.everything == [False, True]


async def test_a_silent_node_holds_up_no_copy_of_what_lies_on_another(world: World) -> None:
    store_id = store_of(world)
    alice = world.federation.catalogs["alice"]
    stuck, _ = put_versions(alice, store_id, 2, [ALICE, BOB])
    world.federation.sync()
    silent = dict(chunks_of_pages(alice.reader.pages_of(alice.reader.layout(store_id, stuck))))

    class Nodes(Node):
        status = lane_pb2.NodeStatusReply()

        async def holding(self, store_id: bytes, chunks: list[tuple[bytes, int]]) -> dict[bytes, Node]:
            if any(id_ in silent for id_, _ in chunks):
                raise Unreachable("node-02 does not answer")
            return await super().holding(store_id, chunks)

        async def present_on(self, node: Node, store_id: bytes, chunks: list[tuple[bytes, int]]) -> set[bytes]:
            return {id_ for id_, _ in chunks if id_ not in silent}

    world.nodes[ALICE] = Nodes(ALICE, world, holds_all=True)
    maker = world.maker()
    await world.rounds(maker)
    assert copies_to_send(alice) == [(store_id, stuck, BOB)]
    silent.clear()
    await world.rounds(maker, 8)
    assert copies_to_send(alice) == []


async def test_a_file_that_left_for_an_absent_home_holds_up_no_other_copy(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """alice is to send it on from carol to bob."""
    store_id = store_of(world)
    alice, carol = world.federation.catalogs["alice"], world.federation.catalogs["carol"]
    (left,) = put_versions(alice, store_id, 1, [ALICE, CAROL])
    world.federation.sync()
    holdings.hold(carol.writer, store_id, [left])
    alice.writer.append_store(
        store_id, feed_pb2.StorePublic(placements=[feed_pb2.Placement(version_id=left, members=[BOB, CAROL])])
    )
    holdings.lose(alice.writer, [(store_id, left)])
    world.nodes[ALICE].broken = {*dict(chunks_of_pages(alice.reader.pages_of(alice.reader.layout(store_id, left))))}
    put_versions(alice, store_id, 1, [ALICE, BOB])
    world.federation.sync()
    monkeypatch.setattr(NodeClient, "present", AsyncMock(return_value=[False]))
    monkeypatch.setattr(Holder, "ready", AsyncMock(side_effect=Unreachable("it does not answer")))
    await world.rounds(world.maker())
    assert copies_to_send(alice) == [(store_id, left, BOB)]


@pytest.mark.parametrize("end", ["it arrives", "a chunk arrives", "none is due", "down", "full", "refusing"])
async def test_status_warns_while_no_copy_gets_through(world: World, monkeypatch: pytest.MonkeyPatch, end: str) -> None:
    """That the member has the first chunk already is no success."""
    store_id, (alice, bob, _) = store_of(world), world.federation.catalogs.values()
    first, pushed_bytes, push = put_for_bob(world, store_id, 40_000_000), 0, Node.push
    maker, peers = world.maker(), {BOB: PeerState(State.ALIVE, "", 0.0, 0, 0, "")}
    maker.present = {BOB}

    async def cut(self: Node, node: Node, request: lane_pb2.PushRequest) -> lane_pb2.PushReply:
        if request.chunk_ids != [first]:
            raise Unreachable("the connection was lost")
        return lane_pb2.PushReply(pushed_bytes=pushed_bytes)

    async def warnings_after(seconds: int) -> list[dict[str, str]]:
        await world.rounds(maker, seconds)
        findings = replace(status_service(alice), copies=maker).document([], peers)["findings"]
        return [one for one in findings if one["kind"] == "copies-failing"]

    monkeypatch.setattr(Node, "push", cut)
    assert not await warnings_after(100)
    (warning,) = await warnings_after(30)
    assert warning["subject"] == BOB
    assert warning["mend"].startswith("the connection was lost; ")
    match end:
        case "it arrives":
            monkeypatch.setattr(Node, "push", push)
        case "a chunk arrives":
            pushed_bytes = 1
        case "none is due":
            monkeypatch.setattr(holdings, "members_lacking_copies", lambda writer: {})
        case "down":
            peers[BOB] = replace(peers[BOB], state=State.DEAD)
        case "full":
            record = bob.reader.own_member_record()
            record.pledge_bytes = 0
            bob.writer.publish(record)
        case "refusing":
            world.nodes[BOB].free_bytes = 0
            await world.rounds(maker, 70)
    assert not await warnings_after(61)


async def test_the_absence_of_a_member_does_not_count_as_failing_copies(world: World) -> None:
    put_for_bob(world, store_of(world), 5000)
    maker, world.away = world.maker(), {BOB}
    await world.rounds(maker, 130)
    maker.present = {BOB}
    await world.rounds(maker, 5)
    assert not maker.failing()


def in_status(catalog: Catalog) -> dict[str, tuple[int, int]]:
    rows = status_service(catalog).document([], {})["transfers"]
    return {row["member"]: (row["files"], row["left_bytes"]) for row in rows}


def on_dashboard(catalog: Catalog) -> dict[str, tuple[int, int]]:
    rows: Any = access_document(catalog, 0.0, {})["copies"]
    return {row["domain"]: (row["missing"], row["missing_bytes"]) for row in rows if row["missing"]}


def remove(catalog: Catalog, version: bytes) -> None:
    commit_path(catalog, operation_id(), control_pb2.RemovePath(path=b"/media/" + version.hex().encode()), "")


def unnamed_version(catalog: Catalog, store_id: bytes, members: list[str]) -> bytes:
    """As an unfinished content is when the next one has replaced it."""
    layout = a_layout(5000, members=members)
    catalog.writer.append_store(store_id, feed_pb2.StorePublic(layouts=[layout]))
    return layout.version_id


async def test_a_version_that_no_file_has_is_not_awaited(world: World) -> None:
    """bob has no key, and learns it from the owner."""
    store_id, (alice, bob, _) = store_of(world), world.federation.catalogs.values()
    unnamed_version(alice, store_id, [ALICE, BOB])
    (live,) = put_versions(alice, store_id, 1, [ALICE, BOB])
    world.federation.sync()
    assert in_status(alice) == on_dashboard(alice) == {BOB: (1, 5000)}
    assert on_dashboard(bob) == {BOB: (2, 10_000)}
    release.withdraw_unnamed(alice.writer, store_id, [live], BOB)  # as if it was named since the search
    await world.rounds(world.maker(), 1)
    assert in_status(alice) == on_dashboard(alice) == on_dashboard(bob) == {}
    assert alice.reader.hosted_bytes(BOB) == 5000
    assert alice.reader.holders(store_id, live) == [ALICE, BOB]


async def test_a_host_that_lags_is_logged_only_when_it_lasts(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    store_id, alice, logged = store_of(world), world.federation.catalogs["alice"], []
    put_versions(alice, store_id, 1, [ALICE, BOB])
    monkeypatch.setattr("collective.transfer.replicas.receiver.ENTRY_SECONDS", 0.0)
    monkeypatch.setattr(world.federation, "sync", lambda: None)
    monkeypatch.setattr(alice.observer, "event", lambda name, level, **_: level != "warning" or logged.append(name))
    maker = world.maker()
    await world.rounds(maker, 40)
    assert "arrived here yet" in maker.reasons[BOB]
    assert not logged
    await world.rounds(maker, 30)
    assert logged == ["repair.failed"]


async def test_a_version_that_nobody_holds_is_not_on_its_way(world: World) -> None:
    store_id, (alice, bob, _) = store_of(world), world.federation.catalogs.values()
    (version,) = put_versions(alice, store_id, 1, [ALICE, BOB])
    world.nodes[ALICE].holds_all = False
    maker = world.maker()
    await world.rounds(maker, 1)
    assert BOB in maker.reasons
    holdings.lose(alice.writer, [(store_id, version)])
    assert on_dashboard(alice) == {}
    remove(alice, version)
    await world.rounds(maker, 1)
    assert in_status(alice) == on_dashboard(alice) == on_dashboard(bob) == {}
    assert not maker.reasons


async def test_a_version_lost_after_its_chunks_arrived_is_acknowledged_by_the_host(world: World) -> None:
    """The sender was killed before it asked for the statement."""
    store_id, alice = store_of(world), world.federation.catalogs["alice"]
    unsent, arrived = put_versions(alice, store_id, 2, [ALICE, BOB])
    pages = alice.reader.pages_of(alice.reader.layout(store_id, arrived))
    world.nodes[BOB].chunks.update(dict(chunks_of_pages(pages)))
    world.nodes[ALICE].holds_all = False
    holdings.lose(alice.writer, [(store_id, unsent), (store_id, arrived)])
    world.federation.sync()
    maker = world.maker()
    for away in ({BOB}, set(), set()):
        world.away, world.calls = away, 0
        await world.rounds(maker, 1)
        assert not maker.reasons
        world.federation.clock.advance(sender.WITHDRAW_SECONDS)
    assert alice.reader.holders(store_id, arrived) == [BOB]
    assert alice.reader.holders(store_id, unsent) == []
    assert world.calls == 0, "a host that has answered is not asked again"
    assert len(maker._asked_about[BOB]) == 1, "what has a holder again is forgotten"


def test_nothing_is_on_its_way_to_or_from_a_removed_member(world: World) -> None:
    store_id, (alice, bob, _) = store_of(world, 1), world.federation.catalogs.values()
    _, at_bob = put_versions(alice, store_id, 2, [ALICE, BOB])
    world.federation.sync()
    holdings.hold(bob.writer, store_id, [at_bob])
    holdings.lose(alice.writer, [(store_id, at_bob)])
    remove(alice, at_bob)
    world.federation.sync()
    assert on_dashboard(alice) == {ALICE: (1, 5000), BOB: (1, 5000)}
    removal = feed_pb2.RemoveMember(member_domain=BOB)
    alice.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
    assert in_status(alice) == on_dashboard(alice) == {}
    assert below_target(alice, store_id) == 0


@pytest.mark.parametrize("seed", seeds(2, 30))
async def test_what_is_said_to_be_on_its_way_is_what_arrives(world: World, seed: int) -> None:
    random, store_id, alice = Random(seed), store_of(world), world.federation.catalogs["alice"]
    files: list[bytes] = []
    for _ in range(20):
        members = [ALICE, *random.sample([BOB, CAROL], random.randrange(3))]
        match random.randrange(8):
            case 0:
                unnamed_version(alice, store_id, members)
            case 1 if files:
                remove(alice, files.pop(random.randrange(len(files))))
            case 2 if files:
                holdings.lose(alice.writer, [(store_id, random.choice(files))])
            case 3:
                release.release_ended(alice.writer, store_id, release.Rule(release.ALL_OF_THEM), 0)
            case 4:
                store_of(world, random.randint(1, 3))
                await Rebalancer(alice, lambda *wanted: [ALICE, BOB, CAROL]).tick(0.0)
            case _:
                files += put_versions(alice, store_id, 1, members)
        check_copies(alice)
    world.federation.sync()
    announced = in_status(alice)
    await world.rounds(world.maker(), 1)
    arrived = {domain: len(node.chunks) for domain, node in world.nodes.items() if node.chunks}
    assert announced == {domain: (count, 5000 * count) for domain, count in arrived.items()}
    assert not any(map(on_dashboard, world.federation.catalogs.values()))


def a_film(world: World, members: list[str]) -> tuple[bytes, bytes]:
    """Of alice's, with three chunks of 8 MiB."""
    store_id, chunks = store_of(world, len(members)), [ChunkReference(os.urandom(32), 8 << 20) for _ in range(3)]
    (version,) = put_versions(world.federation.catalogs["alice"], store_id, 1, members, chunks=chunks)
    world.federation.sync()
    return store_id, version


async def fetch_film(world: World, monkeypatch: pytest.MonkeyPatch, bytes_per_second: dict[str, float]) -> list[str]:
    """alice repairs it from homes with such lines; whom she asked, for each read."""
    film, (alice, *hosts) = a_film(world, [ALICE, BOB, CAROL]), world.federation.catalogs.values()
    for host in hosts:
        holdings.hold(host.writer, film[0], [film[1]])
    world.federation.sync()
    content, asked, stored = os.urandom(encrypted_size(8 << 20)), [], []

    async def read(holder: Holder, *wanted: Any, hashes: bool) -> tuple[int, int]:
        *_, first, count, into = wanted
        asked.append(holder.domain)
        if len(into) > CALL_TIMEOUT_SECONDS * bytes_per_second.get(holder.domain, 0):
            raise Unreachable("no answer in time")
        world.federation.clock.advance(len(into) / bytes_per_second[holder.domain])
        into[:] = content[first * ENCRYPTED_SEGMENT_BYTES : (first + count) * ENCRYPTED_SEGMENT_BYTES]
        return 0, len(into)

    async def store(id_: bytes, encrypted: memoryview) -> None:
        stored.append(bytes(encrypted) == content)

    monkeypatch.setattr(Holder, "read", read)
    pages = list(alice.reader.pages_of(alice.reader.layout(*film)))
    async for _ in world.maker().remote.bring(film, pages, chunks_of_pages(pages), store):
        pass
    assert stored == [True] * 3
    return asked


@pytest.mark.parametrize("megabits", [0.5, 5])
async def test_a_film_is_repaired_over_a_thin_line(
    world: World, monkeypatch: pytest.MonkeyPatch, megabits: float
) -> None:
    await fetch_film(world, monkeypatch, {BOB: megabits * 125_000})


async def test_repair_waits_for_an_absent_holder_once_for_a_film(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    asked = await fetch_film(world, monkeypatch, {CAROL: 1e8})
    assert asked.count(BOB) == 1
    assert asked.count(CAROL) <= 5, "a fast line carries whole chunks"


async def test_a_film_that_always_fails_on_its_way_holds_up_no_other(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """alice's object store does not give its chunks."""
    alice, push = world.federation.catalogs["alice"], Node.push
    stuck, _ = (a_film(world, [ALICE, BOB]) for _ in range(2))
    unread = dict(chunks_of_pages(alice.reader.pages_of(alice.reader.layout(*stuck))))

    async def fails(self: Node, node: Node, request: lane_pb2.PushRequest) -> lane_pb2.PushReply:
        if request.chunk_ids[0] in unread:
            raise Unreachable("the bucket cannot be read")
        return await push(self, node, request)

    monkeypatch.setattr(Node, "push", fails)
    await world.rounds(world.maker(), 12)
    assert copies_to_send(alice) == [(*stuck, BOB)]


@pytest.mark.parametrize("was_whole", [True, False])
async def test_a_film_that_lacks_one_chunk_needs_room_for_one(world: World, was_whole: bool) -> None:
    """The chunk broke, or both homes were restarted before it arrived. Another film has no room."""
    film, (alice, bob, _) = a_film(world, [ALICE, BOB]), world.federation.catalogs.values()
    pages = alice.reader.pages(alice.reader.layout(*film).pages)
    *arrived, last = dict(chunks_of_pages(pages.values()))
    if was_whole:
        holdings.put_pages(bob.writer, pages)
    else:
        world.nodes[BOB].broken = {last}
        await world.rounds(world.maker(), 1)
        world.add("bob")
    world.nodes[BOB].chunks, world.nodes[BOB].free_bytes = set(arrived), 10 << 20
    other = a_film(world, [ALICE, BOB])
    await world.rounds(world.maker(), 2)
    assert copies_to_send(alice) == [(*other, BOB)]


async def test_an_unfinished_copy_is_remembered_while_many_others_arrive(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also where each begins before the last one ends. Only other unfinished copies displace it."""
    monkeypatch.setattr(hosted, "BEGUN_KEPT", 3)
    bob = world.federation.catalogs["bob"].writer
    hosted.note_begun(bob, b"slow", "node")
    for _ in range(4):
        a_film(world, [ALICE, BOB])
        await world.rounds(world.maker(), 1)
    assert hosted.has_begun(bob, b"slow", "node")
    for number in range(1, 6):
        hosted.note_begun(bob, bytes([number]), "node")
        hosted.forget_begun(bob, [bytes([number - 1])])
    assert hosted.has_begun(bob, b"slow", "node")
    for abandoned in (b"one", b"two"):
        hosted.note_begun(bob, abandoned, "node")
    assert not hosted.has_begun(bob, b"slow", "node")


async def test_a_full_host_gets_few_offers_and_all_copies_soon_after_it_has_room(world: World) -> None:
    store_id, alice = store_of(world), world.federation.catalogs["alice"]
    chunks = [ChunkReference(os.urandom(32), 8 << 20) for _ in range(3)]
    put_versions(alice, store_id, 40, [ALICE, BOB], chunks=chunks)
    world.pledge_bytes = 1
    world.federation.sync()
    maker = world.maker()

    async def calls_in(minutes: int) -> int:
        before = world.calls
        for _ in range(minutes):
            await maker.tick(world.federation.clock.monotonic())
            await asyncio.gather(*maker._busy.values())
            world.federation.clock.advance(60)
        return world.calls - before

    await calls_in(60)
    assert 60 <= await calls_in(60) < 300
    assert "pledged" in maker.reasons[BOB]
    world.pledge_bytes = 1 << 40
    await calls_in(2)
    world.federation.sync()
    assert copies_to_send(alice) == []


@pytest.fixture
def made_up_chunk_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarding, "_verified_copy", lambda id_, encrypted: encrypted)


@pytest.mark.usefixtures("made_up_chunk_ids")
async def test_a_node_that_stores_nothing_is_not_blamed_on_the_holders(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    film, (alice, bob, _) = a_film(world, [ALICE, BOB]), world.federation.catalogs.values()
    holdings.hold(bob.writer, film[0], [film[1]])
    world.federation.sync()
    monkeypatch.setattr(Holder, "read", AsyncMock(side_effect=lambda *wanted, hashes: (0, len(wanted[-1]))))
    pages = list(alice.reader.pages_of(alice.reader.layout(*film)))
    store = AsyncMock(side_effect=Unreachable("node-01 does not answer"))
    with pytest.raises(Unreachable, match=r"^node-01"):
        await anext(world.maker().remote.bring(film, pages, chunks_of_pages(pages), store))
    recipient = AsyncMock(send_many=store, present=AsyncMock(return_value=set()))
    monkeypatch.setattr("collective.transfer.replicas.forwarding.NodeClient", Mock(return_value=recipient))
    forwarded = [Forwarded(film, pages, chunks_of_pages(pages))], control_pb2.OfferCopyReply()
    with pytest.raises(Unreachable, match=r"^node-01"):
        await anext(world.maker().remote.send(*forwarded))
    monkeypatch.setattr(Holder, "read", AsyncMock(side_effect=Unreachable("bob is away")))
    with pytest.raises(NotFound, match="bob is away"):
        await anext(world.maker().remote.send(*forwarded))


@pytest.mark.parametrize(("bytes_per_second", "group_files"), [(10**7, 32), (30_000, 13)])
@pytest.mark.usefixtures("made_up_chunk_ids")
async def test_small_files_are_forwarded_in_groups_over_one_connection(
    world: World, monkeypatch: pytest.MonkeyPatch, bytes_per_second: int, group_files: int
) -> None:
    """Without those that the host has, and each content once."""
    ids, remote = [bytes([number]) * 32 for number in range(70)], world.maker().remote
    files = [Forwarded((b"store", id_), [], [(id_, 20_000)]) for id_ in [*ids, ids[-1]]]
    running, at_once = set(), []

    async def bring(version, pages, chunks, store):
        running.add(version)
        await asyncio.sleep(0)
        at_once.append(len(running))
        world.federation.clock.advance(20_000 / bytes_per_second)
        await store(chunks[0][0], bytes(20_000))
        running.remove(version)
        yield 20_000

    remote.bring = bring
    connect = Mock(return_value=AsyncMock(present=AsyncMock(return_value={ids[0]})))
    monkeypatch.setattr("collective.transfer.replicas.forwarding.NodeClient", connect)
    assert sum([size async for size in remote.send(files, control_pb2.OfferCopyReply())]) == 69 * 20_000
    assert sorted(id_ for call in connect.return_value.send_many.await_args_list for id_ in call.args[0]) == ids[1:]
    assert (connect.call_count, max(at_once)) == (1, group_files)


async def test_a_host_that_is_back_gets_its_copies_at_once(world: World) -> None:
    alice, maker = world.federation.catalogs["alice"], world.maker()
    a_film(world, [ALICE, BOB])
    world.away.add(BOB)
    await world.rounds(maker, 10)
    world.away.clear()
    maker.present = {BOB}
    await world.rounds(maker, 1)
    assert copies_to_send(alice) == []


@pytest.mark.parametrize(
    ("bytes_per_second", "arrived", "most_pushes"), [(125_000, 0, 100), (20_000, 70, 31), (100_000_000, 0, 3)]
)
async def test_no_push_of_a_film_outlasts_its_timeout_or_its_ticket(
    world: World, monkeypatch: pytest.MonkeyPatch, bytes_per_second: int, arrived: int, most_pushes: int
) -> None:
    """Chunks that arrived before pass at once, which says nothing about the line."""
    store_id, alice, clock = store_of(world), world.federation.catalogs["alice"], world.federation.clock
    key, ids, there = Ed25519PrivateKey.generate(), [os.urandom(32) for _ in range(100)], world.nodes[BOB].chunks
    world.services[BOB].tickets = TicketIssuer(BOB, key, clock)
    there.update(ids[:arrived])
    put_versions(alice, store_id, 1, [ALICE, BOB], chunks=[ChunkReference(id_, 8 << 20) for id_ in ids])
    world.federation.sync()

    def push(node: Node, request: lane_pb2.PushRequest) -> lane_pb2.PushReply:
        new = set(request.chunk_ids) - there
        size_bytes = len(new) * encrypted_size(8 << 20)
        clock.advance(size_bytes / bytes_per_second)
        assert size_bytes / bytes_per_second < PUSH_TIMEOUT_SECONDS
        assert clock.wall() * 1000 < open_ticket(request.signed_ticket, key.public_key()).expires_milliseconds
        there.update(new)
        return lane_pb2.PushReply(pushed_bytes=size_bytes, already_there=len(request.chunk_ids) - len(new))

    monkeypatch.setattr(Node, "push", pushes := AsyncMock(side_effect=push))
    monkeypatch.setattr(NodeClient, "present", AsyncMock(side_effect=lambda chunks: there & dict(chunks).keys()))
    alice.observer = log = Mock()
    await world.rounds(world.maker(), 1)
    assert (log.warning.call_args_list, copies_to_send(alice)) == ([], [])
    assert pushes.call_count <= most_pushes


@pytest.mark.parametrize("pledge_bytes", [1 << 40, 9 << 20])
async def test_a_repeated_offer_changes_neither_the_node_nor_the_bytes_allowed(
    world: World, monkeypatch: pytest.MonkeyPatch, pledge_bytes: int
) -> None:
    """Half-way the receiver prefers another node, and its pledge may have room for only some of the files."""
    store_id, alice, push = store_of(world), world.federation.catalogs["alice"], Node.push
    world.services[BOB].tickets = Mock(upload=lambda *asked, everything: (b"%d" % asked[2], b""))
    for _ in range(3):
        put_versions(alice, store_id, 1, [ALICE, BOB], chunks=[ChunkReference(os.urandom(32), 8 << 20)])
    world.federation.sync()
    used = set()

    async def slowly(self: Node, node: Node, request: lane_pb2.PushRequest) -> lane_pb2.PushReply:
        used.add((request.node_address, int(request.signed_ticket)))
        world.federation.clock.advance(200.0)
        world.pledge_bytes, world.nodes[BOB].domain = pledge_bytes, CAROL
        return await push(self, node, request)

    monkeypatch.setattr(Node, "push", slowly)
    await world.rounds(world.maker(), 1)
    assert used == {(BOB, 3 * encrypted_size(8 << 20))}


@pytest.mark.parametrize(
    ("first_seconds", "rounds", "files", "chunks", "chunk_bytes", "most_pushes"),
    [(1.0, 4, 1, 5, 8 << 20, 5), (300.0, 1, 60, 1, 500_000, 4)],
)
async def test_neither_a_rest_nor_one_stall_keeps_pushes_small(
    world: World,
    monkeypatch: pytest.MonkeyPatch,
    first_seconds: float,
    rounds: int,
    files: int,
    chunks: int,
    chunk_bytes: int,
    most_pushes: int,
) -> None:
    """Each push opens a connection, which takes a second or two to reach the speed of a distant line."""
    store_id, alice, maker = store_of(world), world.federation.catalogs["alice"], world.maker()

    def push(node: Node, request: lane_pb2.PushRequest) -> lane_pb2.PushReply:
        world.federation.clock.advance(first_seconds if pushes.call_count == 1 else 1.0)
        world.nodes[BOB].chunks.update(request.chunk_ids)
        return lane_pb2.PushReply(pushed_bytes=len(request.chunk_ids) * chunk_bytes)

    monkeypatch.setattr(Node, "push", pushes := AsyncMock(side_effect=push))
    for _ in range(rounds):
        for _ in range(files):
            listed = [ChunkReference(os.urandom(32), chunk_bytes) for _ in range(chunks)]
            put_versions(alice, store_id, 1, [ALICE, BOB], chunks=listed)
        world.federation.sync()
        await world.rounds(maker, 1)
    assert copies_to_send(alice) == []
    assert pushes.call_count <= most_pushes


@pytest.mark.usefixtures("made_up_chunk_ids")
async def test_a_forwarded_film_does_not_outlast_its_ticket(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    store_id, (alice, _, carol), clock = store_of(world), world.federation.catalogs.values(), world.federation.clock
    key, chunks = Ed25519PrivateKey.generate(), [ChunkReference(os.urandom(32), 8 << 20) for _ in range(30)]
    world.services[BOB].tickets, world.nodes[ALICE].holds_all = TicketIssuer(BOB, key, clock), False
    versions = put_versions(alice, store_id, 1, [CAROL, BOB], chunks=chunks)
    world.federation.sync()
    holdings.hold(carol.writer, store_id, versions)
    world.federation.sync()

    async def send(client: NodeClient, batch: dict[bytes, memoryview]) -> None:
        clock.advance(sum(map(len, batch.values())) / 125_000)
        if clock.wall() * 1000 >= open_ticket(client._nodes[0]._signed_ticket, key.public_key()).expires_milliseconds:
            raise Refused("the ticket has ended")
        world.nodes[BOB].chunks.update(batch)

    monkeypatch.setattr(Holder, "read", AsyncMock(side_effect=lambda *wanted, hashes: (0, len(wanted[-1]))))
    monkeypatch.setattr(NodeClient, "present", AsyncMock(return_value=set()))
    monkeypatch.setattr(NodeClient, "send_many", send)
    await world.rounds(maker := world.maker(), 1)
    assert maker.reasons == {}
    assert BOB in alice.reader.holders(store_id, versions[0])


def run_for_a_day(world: World, host: Catalog) -> None:
    """With a round of deletion at its end."""
    world.federation.clock.advance(DAY_SECONDS)
    note_running(host.writer, DAY_SECONDS)
    there, chunks, found = world.nodes[host.own_domain].chunks, ChunkIndex(), Garbage()
    for id_ in there:
        chunks.add(id_, encrypted_size(8 << 20))
    list(find_unneeded(host.writer, chunks, set(), found, {ALICE, CAROL}))
    list(unneeded_chunks.note_found(host.writer, chunks, found))
    due = unneeded_chunks.due(host.writer, world.federation.clock.wall(), 100, is_full=False)
    unneeded_chunks.note_deleted(host.writer, due, ())
    there.difference_update(due)


@pytest.mark.parametrize("fits_pledge", [True, False])
async def test_an_often_interrupted_copy_keeps_its_chunks_within_the_pledge(
    world: World, monkeypatch: pytest.MonkeyPatch, fits_pledge: bool
) -> None:
    """Each attempt breaks off after one push. The pledge may be used up after the offer."""
    store_id, (alice, bob, _) = store_of(world), world.federation.catalogs.values()
    ids, there = [os.urandom(32) for _ in range(100)], world.nodes[BOB].chunks
    put_versions(alice, store_id, 1, [ALICE, BOB], chunks=[ChunkReference(id_, 8 << 20) for id_ in ids])
    world.federation.sync()
    maker, breaks = world.maker(), cycle([False, True])

    def push(node: Node, request: lane_pb2.PushRequest) -> lane_pb2.PushReply:
        if next(breaks):
            raise Unreachable("the line broke")
        there.add(ids[len(there)])
        world.pledge_bytes *= fits_pledge
        return lane_pb2.PushReply()

    monkeypatch.setattr(Node, "push", AsyncMock(side_effect=push))
    kept = []
    for _ in range(10):
        world.pledge_bytes = 1 << 40
        await world.rounds(maker, 1)
        run_for_a_day(world, bob)
        kept.append(ids[0] in there)
    assert kept[0]
    assert all(kept) == fits_pledge


@pytest.mark.parametrize("days", [10, 20])
async def test_a_copy_that_takes_weeks_keeps_its_first_chunks(
    world: World, monkeypatch: pytest.MonkeyPatch, days: int
) -> None:
    """An abandoned chunk beside them is deleted as ever."""
    store_id, (alice, bob, _), there = store_of(world), world.federation.catalogs.values(), world.nodes[BOB].chunks
    ids, sent = [os.urandom(32) for _ in range(days)], []
    put_versions(alice, store_id, 1, [ALICE, BOB], chunks=[ChunkReference(id_, 8 << 20) for id_ in ids])
    world.federation.sync()
    there.add(os.urandom(32))

    def push(node: Node, request: lane_pb2.PushRequest) -> lane_pb2.PushReply:
        for id_ in set(request.chunk_ids) - there:
            sent.append(id_)
            there.add(id_)
            run_for_a_day(world, bob)
        return lane_pb2.PushReply()

    monkeypatch.setattr(Node, "push", AsyncMock(side_effect=push))
    await world.rounds(world.maker(), 8)
    assert (len(sent), len(there), len(copies_to_send(alice))) == (days, days, 0)


async def test_a_home_that_runs_half_an_hour_a_day_finishes_a_copy(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    store_id, (alice, bob, _), there = store_of(world), world.federation.catalogs.values(), world.nodes[BOB].chunks
    put_versions(alice, store_id, 1, [ALICE, BOB], chunks=[ChunkReference(os.urandom(32), 8 << 20) for _ in range(12)])
    world.federation.sync()
    today = []

    def push(node: Node, request: lane_pb2.PushRequest) -> lane_pb2.PushReply:
        for id_ in set(request.chunk_ids) - there:
            if today:
                raise Unreachable("switched off")
            today.append(id_)
            there.add(id_)
            world.federation.clock.advance(1800)
        return lane_pb2.PushReply()

    monkeypatch.setattr(Node, "push", AsyncMock(side_effect=push))
    for _ in range(12):
        today.clear()
        await world.rounds(world.maker(), 1)
        run_for_a_day(world, bob)
    assert (len(there), copies_to_send(alice)) == (12, [])


@pytest.mark.parametrize("files", [1, 3])
async def test_what_a_host_refuses_for_a_minute_goes_to_another(world: World, files: int) -> None:
    """bob's member record still offers room. When carol refuses too, the copies do not go back and forth."""
    store_id, alice, maker = store_of(world), world.federation.catalogs["alice"], world.maker()
    version, *_ = put_versions(alice, store_id, files, [ALICE, BOB])
    world.federation.sync()
    world.pledge_bytes = 0
    retry = Rebalancer(alice, lambda *wanted: [ALICE, BOB, CAROL], refusing=maker.refusing)
    for host in (BOB, CAROL, CAROL, CAROL):
        await world.rounds(maker, 1)
        await retry.tick(world.federation.clock.monotonic())
        assert alice.reader.placed_members(store_id, version) == [ALICE, host]
        world.federation.sync()
        world.federation.clock.advance(sender.REFUSING_SECONDS)
    world.pledge_bytes = 1 << 30
    await world.rounds(maker, 1)
    assert (copies_to_send(alice), maker.refusing()) == ([], {BOB})


async def test_a_host_that_refuses_a_film_stands_in_for_a_silent_one(world: World) -> None:
    store_id, alice = store_of(world), world.federation.catalogs["alice"]
    (photo,) = put_versions(alice, store_id, 1, [ALICE, CAROL])
    retry = Rebalancer(alice, lambda *wanted: [ALICE, CAROL, BOB], silent={CAROL}, refusing=lambda: {BOB})
    for now in (0.0, 3600.0):
        await retry.tick(now)
        assert alice.reader.placed_members(store_id, photo) == [ALICE, BOB]


async def test_a_copy_that_fits_stays_on_one_node(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also when it is resumed, and another node ranks first by then."""
    store_id, film = a_film(world, [ALICE, BOB])
    world.federation.sync()
    layout, nodes = world.services[BOB].catalog.reader.layout(store_id, film), [world.nodes[BOB], Node("other", world)]
    monkeypatch.setattr(Node, "all_for_writing", AsyncMock(side_effect=[nodes, nodes[::-1]]))
    request = control_pb2.OfferCopyRequest(store_id=store_id, version_id=film, layout_hash=layout.layout_hash)
    request.sealed_bytes, request.several_nodes = layout.size_bytes, True
    for others in (0, 1):
        offer = await world.services[BOB].offer(ALICE, request)
        assert (offer.node.address, len(offer.other_nodes)) == (BOB, others)


async def test_a_file_that_has_grown_is_copied_to_the_node_with_its_beginning(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    store_id, film = a_film(world, [ALICE, BOB])
    world.federation.sync()
    alice, empty = world.federation.catalogs["alice"], world.nodes.setdefault("empty", Node("empty", world))
    (first, _), *_ = chunks_of_pages(alice.reader.pages_of(alice.reader.layout(store_id, film)))
    world.nodes[BOB].chunks.add(first)
    monkeypatch.setattr(Node, "all_for_writing", AsyncMock(return_value=[empty, world.nodes[BOB]]))
    await world.rounds(world.maker())
    assert (copies_to_send(alice), empty.chunks) == ([], set())


@pytest.mark.parametrize("end", ["ticket", "placement", "next offer", "no disk"])
async def test_a_copy_on_its_way_reserves_its_part_of_the_pledge(world: World, end: str) -> None:
    """Two owners offer 20 MB each for a pledge of 25. The second is accepted when the first one's reservation ends."""
    world.pledge_bytes, films = 25_000_000, []
    alice, carol = (world.federation.catalogs[name] for name in ("alice", "carol"))
    for owner in (alice, carol):
        store_id = datastores.create_datastore(owner.writer, b"/media", feed_pb2.MEDIA, 2, {}).feed_id
        films += [(store_id, one) for one in put_versions(owner, store_id, 2, [owner.own_domain, BOB])]
    world.federation.sync()

    async def is_accepted(owner: Catalog, version: tuple[bytes, bytes], size_bytes: int = 20_000_000) -> bool:
        request = control_pb2.OfferCopyRequest(store_id=version[0], version_id=version[1], sealed_bytes=size_bytes)
        request.layout_hash = owner.reader.layout(*version).layout_hash
        request.head.CopyFrom(owner.reader.heads()[version[0]])
        try:
            return bool((await world.services[BOB].offer(owner.own_domain, request)).signed_ticket)
        except Full:
            return False

    assert await asyncio.gather(is_accepted(alice, films[0]), is_accepted(carol, films[2])) == [True, False]
    assert await is_accepted(alice, films[0]), "a repeated offer needs no more room"
    if end == "ticket":
        world.federation.clock.advance(700)
    elif end == "placement":
        placement = feed_pb2.Placement(version_id=films[0][1], members=[ALICE])
        alice.writer.append_store(films[0][0], feed_pb2.StorePublic(placements=[placement]))
        world.federation.sync()
    elif end == "next offer":
        assert not await is_accepted(alice, films[1], 30_000_000)
    else:
        world.nodes[BOB].free_bytes = 20_000_000
        assert not await is_accepted(alice, films[1], 21_000_000)
    assert await is_accepted(carol, films[2])


@pytest.mark.parametrize("count", [1, 2])
async def test_nobody_waits_long_for_a_host_without_room(world: World, count: int) -> None:
    """A single offer is refused by an error, one of several in its answer."""
    store_id, alice, maker = store_of(world), world.federation.catalogs["alice"], world.maker()
    version, *_ = put_versions(alice, store_id, count, [ALICE, BOB])
    world.federation.sync()
    world.pledge_bytes = 1
    request = control_pb2.AwaitLevelRequest(
        store_id=store_id, version_id=version, level="two", timeout_milliseconds=600_000, unless_away=True
    )
    service = UploadService(alice, None, None, None, {CAROL}, full_for=maker.full_for)
    waiting = asyncio.create_task(service.await_level(request))
    await world.rounds(maker, 5)
    put_versions(alice, store_id, 1, [ALICE])
    alice.notifier.notify()
    assert (await waiting).reason == f"there is no room for it at {BOB}"
    assert (await asyncio.wait_for(service.await_level(request), 3)).reason, "the next caller does not wait again"
    world.pledge_bytes = 1 << 30
    await world.rounds(maker, 8)
    assert not maker.full_for(version)


async def test_a_full_host_that_has_a_copy_after_all_is_not_full_for_it(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    maker = world.maker()
    (version,) = put_versions(world.federation.catalogs["alice"], store_of(world), 1, [ALICE, BOB])
    world.federation.sync()
    world.pledge_bytes = 1
    await world.rounds(maker, 5)
    assert maker.full_for(version) == {BOB}
    monkeypatch.setattr(
        world.services[BOB], "offer", AsyncMock(return_value=control_pb2.OfferCopyReply(already_held=True))
    )
    await world.rounds(maker, 8)
    assert not maker.full_for(version)


async def test_rounds_overlap_again_after_the_list_was_empty(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """A `put` commits its first files before the others."""
    set_limit(monkeypatch, "COPIES_PER_CALL", 1)
    monkeypatch.setattr(asyncio, "to_thread", AsyncMock(side_effect=lambda work, *arguments: work(*arguments)))
    store_id, alice = store_of(world), world.federation.catalogs["alice"]
    counts, running, at_once, push = [1, 2], set(), [], Node.push

    def put() -> None:
        put_versions(alice, store_id, counts.pop(0), [ALICE, BOB])
        world.federation.sync()

    async def slow_push(self: Node, node: Node, request: lane_pb2.PushRequest) -> lane_pb2.PushReply:
        running.add(request.chunk_ids[0])
        at_once.append(len(running))
        for _ in range(50):
            await asyncio.sleep(0)
        running.remove(request.chunk_ids[0])
        if counts:
            put()
        return await push(self, node, request)

    monkeypatch.setattr(Node, "push", slow_push)
    put()
    await world.rounds(world.maker(), 1)
    assert at_once == [1, 1, 2]


async def test_a_refused_copy_waits_once_when_its_round_breaks_off(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each entry would be offered and postponed by itself."""
    set_limit(monkeypatch, "BATCH_BYTES", 1)
    put_versions(world.federation.catalogs["alice"], store_of(world), 2, [ALICE, BOB])
    maker = world.maker()
    monkeypatch.setattr(maker, "_offer", AsyncMock(side_effect=cycle([Refused("no"), Unreachable("bob is off")])))
    await world.rounds(maker, 1)
    assert len(maker._workers[BOB, True, False].queue.waiting) == 2


async def test_a_full_host_is_not_offered_each_file_of_a_round(world: World) -> None:
    """Halving would take twice as many offers as there are files."""
    store_id, alice = store_of(world), world.federation.catalogs["alice"]
    large = put_versions(alice, store_id, 31, [ALICE, BOB], chunks=[ChunkReference(os.urandom(32), 9000)])
    (small,) = put_versions(alice, store_id, 1, [ALICE, BOB], chunks=[ChunkReference(os.urandom(32), 5000)])
    world.federation.sync()
    world.nodes[BOB].free_bytes = 6000
    await world.rounds(maker := world.maker(), 1)
    assert alice.reader.holders(store_id, small) == [ALICE, BOB]
    assert all(maker.full_for(version) == {BOB} for version in large)
    assert world.calls <= 8
