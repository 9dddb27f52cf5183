"""Copies beyond those asked for go, and only when enough others are there."""

import asyncio
import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest
from simulation.disks import Disk
from support.catalogs import TestFederation, copies_to_send, operation_id, put_versions
from support.memory import tmp_path as tmp_path

from collective.admission import LeaveService, RemovalService
from collective.catalog import Catalog, datastores, holdings, rights
from collective.catalog.feeds import store_keys
from collective.catalog.hosted import free_bytes_to_publish, hosted_here, note_arrived
from collective.catalog.proofs import ExaminedMember, note_examined
from collective.catalog.recovery.missing_pages import end_search, pages_wanted, want_pages
from collective.catalog.retention import overflow, pins, popular
from collective.catalog.retention.needed_chunks import Garbage, find_unneeded
from collective.catalog.retention.running_time import DAY_SECONDS, note_running
from collective.catalog.retention.surplus_copies import is_surplus_here
from collective.catalog.retention.unneeded_chunks import leaving, note_done
from collective.chunks.index import ChunkIndex
from collective.core.errors import Full, Unreachable
from collective.core.layout import ChunkReference, ids_in_page
from collective.health.lost_files import lost_file_findings
from collective.transfer.api.pins import PinService
from collective.transfer.content.holder import Holder
from collective.transfer.deletion.rounds import Deletion
from collective.transfer.nodes.chunk_guard import ChunkGuard
from collective.transfer.replicas import rebalancing
from collective.transfer.replicas.chunk_repair import ChunkRepair
from collective.transfer.replicas.examiner import Examiner
from collective.transfer.replicas.forwarding import RemoteCopies
from collective.transfer.replicas.kept_copies import KeptCopies
from collective.transfer.replicas.overflow import Overflow
from collective.transfer.replicas.rebalancing import Rebalancer
from collective.transfer.replicas.unconfirmed import unconfirmed_members
from collective.wire import control_pb2, feed_pb2, lane_pb2

NAMES = ("alice", "bob", "carol")
ALICE, BOB, CAROL = (f"{name}.media.collective" for name in NAMES)
EVERYBODY = frozenset({ALICE, BOB, CAROL})


class World:
    """Three homes that hold the same files."""

    def __init__(self, folder: Path) -> None:
        self.federation = TestFederation(folder)
        self.alice, self.bob, self.carol = (self.federation.add(name) for name in NAMES)
        self.store = datastores.create_datastore(self.alice.writer, b"/media", feed_pb2.MEDIA, 3, {}).feed_id
        self.federation.sync()
        self.versions = put_versions(self.alice, self.store, 3, [ALICE, BOB, CAROL])
        self.federation.sync()
        self.disks = {domain: Disk() for domain in EVERYBODY}
        self.chunks = {id_ for version in self.versions for id_ in self.chunks_of(version)}
        for catalog in (self.alice, self.bob, self.carol):
            self.disks[catalog.own_domain].chunks.update(dict.fromkeys(self.chunks, 5000))
            for version in self.versions:
                layout = self.layout(version)
                names = [*layout.pages, *layout.key_pages]
                holdings.put_pages(
                    catalog.writer, {name: page for name in names if (page := self.alice.reader.page(name)) is not None}
                )
        for catalog in (self.bob, self.carol):
            holdings.hold(catalog.writer, self.store, self.versions)
        self.federation.sync()

    def layout(self, version: bytes) -> feed_pb2.Layout:
        return self.alice.reader.layout(self.store, version)

    def chunks_of(self, version: bytes) -> list[bytes]:
        pages = [self.alice.reader.page(name) for name in self.layout(version).pages]
        return [id_ for page in pages if page is not None for id_ in ids_in_page(page)]

    def ask_for(self, replicas: int) -> None:
        datastores.create_datastore(self.alice.writer, b"/media", 0, replicas, {})
        self.federation.sync()

    async def write(self, change: Any) -> Any:
        return change()

    async def place(self, in_step: frozenset[str] = EVERYBODY) -> None:
        again = Rebalancer(self.alice, lambda *wanted: [ALICE], lambda: in_step)
        await again.tick(0.0)
        self.federation.sync()

    async def days_pass(self, catalog: Catalog, days: int, in_step: frozenset[str] = EVERYBODY) -> None:
        disk: Any = self.disks[catalog.own_domain]
        deletion = Deletion(catalog, disk, ChunkGuard(), frozenset, in_step=lambda: in_step, rest_seconds=0.0)
        for _ in range(days):
            await deletion.sweep()
            note_running(catalog.writer, DAY_SECONDS)
            self.federation.sync()

    def placed(self) -> set[tuple[str, ...]]:
        return {tuple(self.alice.reader.placed_members(self.store, version)) for version in self.versions}


@pytest.fixture(autouse=True)
def instant_disks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Their delay is meant for virtual time."""
    monkeypatch.setattr("simulation.disks.CALL_SECONDS", 0)


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    made = World(tmp_path)
    try:
        yield made
    finally:
        made.federation.close()


async def test_a_copy_too_many_goes_a_week_later(world: World) -> None:
    """From the one home that the owner chose; and that home stays a host until it has given everything up."""
    world.ask_for(2)
    await world.place()
    assert world.placed() == {(ALICE, BOB)}
    await world.days_pass(world.carol, 7)
    assert set(world.disks[CAROL].chunks) == world.chunks
    assert world.alice.reader.holders(world.store, world.versions[0]) == [ALICE, BOB]
    await world.days_pass(world.carol, 2)
    await world.days_pass(world.bob, 9)
    assert not world.disks[CAROL].chunks
    assert set(world.disks[BOB].chunks) == world.chunks


@pytest.mark.parametrize("others_hold", [True, False])
async def test_the_owner_checks_its_disks_only_if_another_copy_goes(world: World, *, others_hold: bool) -> None:
    """An overflow that is broken off withdraws copies that never arrived: nothing could be repaired from those."""
    if not others_hold:
        for catalog in (world.bob, world.carol):
            holdings.lose(catalog.writer, [(world.store, version) for version in world.versions])
    world.ask_for(1)
    scrub = Mock()
    await Rebalancer(world.alice, lambda *wanted: [ALICE], lambda: EVERYBODY, on_last_copy=scrub).tick(0.0)
    assert world.placed() == {(ALICE,)}
    assert scrub.called == others_hold


async def test_a_holder_is_asked_to_verify_few_chunks_at_once(world: World) -> None:
    """Each takes one of its node's threads, 8 on a Raspberry Pi, and they share its disk until the call times out."""
    chunks = [ChunkReference(os.urandom(32), 8 << 20) for _ in range(20)]
    (film,) = put_versions(world.alice, world.store, 1, [ALICE, BOB], chunks=chunks)
    under_way, counts = set[bytes](), dict[bytes, int]()

    async def read_verified(id_: bytes, *place: object, check: bool) -> None:
        assert check
        under_way.add(id_)
        counts[id_] = len(under_way)
        await asyncio.sleep(0)
        under_way.remove(id_)

    examiner = Examiner(world.alice, Mock(), Mock(), list, lambda *_: False)
    with patch.object(Holder, "read_verified", staticmethod(read_verified)):
        assert await examiner.shows_every_chunk(BOB, (world.store, film))
    assert counts.keys() == {chunk.id for chunk in chunks}
    assert max(counts.values()) == 2


async def test_what_others_have_here_is_counted_each_day(world: World) -> None:
    """Chunks that two contents of a file share count once."""
    chunks = [ChunkReference(os.urandom(32), 5000) for _ in range(4)]
    (first,) = put_versions(world.alice, world.store, 1, [ALICE, BOB], chunks=chunks[:3])
    (inode,) = world.alice.database.row("SELECT number FROM inodes WHERE version_id = ?", first) or ()
    (second,) = put_versions(world.alice, world.store, 1, [ALICE, BOB], chunks=chunks[1:], inode=inode)
    world.federation.sync()
    world.disks[BOB].chunks.update((chunk.id, 5000) for chunk in chunks if chunk.id is not None)
    for version in (first, second):
        layout = world.layout(version)
        holdings.put_pages(world.bob.writer, world.alice.reader.pages([*layout.pages, *layout.key_pages]))
    holdings.hold(world.bob.writer, world.store, [first, second])
    assert hosted_here(world.bob.writer) == 9 * 5000
    await world.days_pass(world.bob, 1)
    assert hosted_here(world.bob.writer) == 7 * 5000
    note_arrived(world.bob.writer, 5000)
    assert hosted_here(world.bob.writer) == 8 * 5000


def test_a_card_seldom_changes_for_the_room_on_it_and_never_promises_more() -> None:
    free, stated, changes = 10**13, None, 0
    while free > 10**9:
        if (now := free_bytes_to_publish(stated, free, 10**13)) != stated:
            stated, changes = now, changes + 1
        assert stated is not None
        assert free * 0.9 - 10**11 <= stated <= free
        free -= 10**9
    assert changes < 100
    assert free_bytes_to_publish(stated, 10**13, 10**13) > 9 * 10**12


async def test_no_copy_goes_on_a_word_that_may_be_old(world: World) -> None:
    """bob says that he holds the files; but he is away, or has lost them."""
    world.ask_for(2)
    await world.place(in_step=frozenset({CAROL}))
    assert world.placed() == {(ALICE, CAROL)}, "who is there keeps its copy"
    await world.days_pass(world.bob, 9, in_step=frozenset({ALICE}))
    assert set(world.disks[BOB].chunks) == world.chunks
    holdings.lose(world.carol.writer, [(world.store, version) for version in world.versions])
    world.federation.sync()
    await world.days_pass(world.bob, 9)
    assert set(world.disks[BOB].chunks) == world.chunks


async def test_all_stay_while_too_few_are_there(world: World) -> None:
    world.ask_for(2)
    await world.place(in_step=frozenset())
    assert world.placed() == {(ALICE, BOB, CAROL)}


async def test_copies_at_a_home_that_is_gone_are_made_anew(world: World) -> None:
    """Once it is back, one of the copies goes again."""
    world.ask_for(2)
    await world.place()
    assert world.placed() == {(ALICE, BOB)}
    gone: set[str] = {BOB}
    again = Rebalancer(world.alice, lambda *wanted: [ALICE, CAROL], lambda: EVERYBODY - gone, gone=lambda: gone)
    assert await again.tick(0.0)
    assert world.placed() == {(ALICE, BOB, CAROL)}, "its own copy counts again when it is back"
    for hour in range(1, 4):
        assert not await again.tick(hour * 3600.0)
    gone.clear()
    assert await again.tick(4 * 3600.0)
    assert world.placed() == {(ALICE, BOB)}


async def test_what_a_home_without_a_disk_lacks_goes_to_another(world: World) -> None:
    """It keeps what it holds, and is offered nothing more. With nobody else to take them they stay meant for it."""
    world.ask_for(2)
    await world.place()
    assert world.placed() == {(ALICE, BOB)}
    lost, *others = world.versions
    holdings.lose(world.bob.writer, [(world.store, lost)])
    own = next(member for member in world.alice.reader.members() if member.domain == BOB)
    card = own.record or feed_pb2.Card()
    card.pledge_bytes = 0
    world.bob.writer.append_member([feed_pb2.MemberOperation(id=operation_id(), card=card)])
    world.federation.sync()
    alone = Rebalancer(world.alice, lambda *wanted: [ALICE, BOB])
    assert not await alone.tick(0.0)
    again = Rebalancer(world.alice, lambda *wanted: [ALICE, BOB, CAROL])
    assert await again.tick(0.0)
    assert world.alice.reader.placed_members(world.store, lost) == [ALICE, CAROL]
    assert {tuple(world.alice.reader.placed_members(world.store, one)) for one in others} == {(ALICE, BOB)}


async def test_what_a_silent_home_lacks_goes_at_once_to_one_that_answers(world: World) -> None:
    """What it holds stays there alone, and no silent home takes the place of another."""
    world.ask_for(2)
    await world.place()
    (new,) = put_versions(world.alice, world.store, 1, [ALICE, BOB])
    silent: set[str] = set()
    again = Rebalancer(world.alice, lambda *wanted: [ALICE, BOB, CAROL], silent=silent)
    assert not await again.tick(0.0)
    silent |= {BOB, CAROL}
    assert not await again.tick(1.0)
    silent.remove(CAROL)
    assert await again.tick(2.0)
    assert world.alice.reader.placed_members(world.store, new) == [ALICE, CAROL]
    assert world.placed() == {(ALICE, BOB)}
    silent.clear()
    assert not await again.tick(3.0)


@pytest.mark.parametrize("is_compared", [True, False])
async def test_an_unchanged_datastore_is_searched_only_once_an_hour(world: World, is_compared: bool) -> None:
    """A new version, and a copy that a refusing member loses, are found in the next minute."""
    world.ask_for(2)
    await world.place()
    again = Rebalancer(world.alice, lambda *wanted: [ALICE, CAROL], refusing=lambda: {BOB})
    again.own_is_compared = lambda: is_compared
    with patch(
        "collective.transfer.replicas.rebalancing.versions_off_target", wraps=holdings.versions_off_target
    ) as read:
        for minute in range(62):
            assert not await again.tick(minute * 60.0)
    assert read.call_count == 2
    put_versions(world.alice, world.store, 1, [ALICE])
    assert await again.tick(3800.0)
    world.federation.sync()
    assert not await again.tick(3900.0)
    holdings.lose(world.bob.writer, [(world.store, world.versions[0])])
    world.federation.sync()
    assert await again.tick(4000.0)


async def test_a_host_stands_in_while_a_lost_file_does_not_fit_at_its_owner(world: World) -> None:
    world.ask_for(2)
    await world.place()
    lost, *_ = world.versions
    holdings.lose(world.alice.writer, [(world.store, lost)])
    for available_bytes, placed in ((5000, [ALICE, BOB]), (4999, [ALICE, BOB, CAROL]), (5000, [ALICE, BOB, CAROL])):
        room = Mock(return_value=available_bytes)
        again = Rebalancer(world.alice, lambda *wanted: [ALICE, BOB, CAROL], lambda: EVERYBODY, own_free_bytes=room)
        await again.tick(0.0)
        assert world.alice.reader.placed_members(world.store, lost) == placed
    holdings.hold(world.alice.writer, world.store, [lost])
    await world.place()
    assert world.placed() == {(ALICE, BOB)}


async def test_nobody_is_left_to_take_what_lies_at_homes_that_are_gone(world: World) -> None:
    again = Rebalancer(world.alice, lambda *wanted: [ALICE, BOB], frozenset, gone=lambda: frozenset({BOB, CAROL}))
    assert not await again.tick(0.0)
    assert world.placed() == {(ALICE, BOB, CAROL)}


async def test_a_full_disk_takes_no_copy_that_is_still_counted(world: World) -> None:
    """An edited file's earlier version was released and lists the same chunks; while carol's home looks, bob leaves."""
    shared = world.layout(world.versions[0])
    shared.version_id = os.urandom(16)
    world.alice.writer.append_store(world.store, feed_pb2.StorePublic(layouts=[shared]))
    world.alice.writer.append_store(
        world.store, feed_pb2.StorePublic(releases=[feed_pb2.Release(version_id=shared.version_id)])
    )
    world.ask_for(2)
    await world.place()
    seen = iter([EVERYBODY])
    disk: Any = world.disks[CAROL]
    deletion = Deletion(
        world.carol, disk, ChunkGuard(), frozenset, in_step=lambda: next(seen, frozenset()), rest_seconds=0.0
    )
    deletion.request_space()
    await deletion.sweep()
    assert world.carol.database.row("SELECT count(*) FROM held") == (3,)
    assert set(disk.chunks) == world.chunks


class Repair(ChunkRepair):
    """Of a home that reaches no other. Each round looks for losses first."""

    async def tick(self, now: float) -> None:
        await self.losses.tick(now)
        await super().tick(now)

    async def _pull(self, version: Any, lacking: Any, pages: Any) -> None:
        raise Unreachable("nobody answers")


def repair(world: World) -> Repair:
    """Alice's."""
    nothing: Any = None
    disk: Any = world.disks[ALICE]
    return Repair(world.alice, disk, nothing, nothing)


async def test_a_chunk_is_unrepaired_until_any_node_has_it(world: World) -> None:
    """The node that set it aside reports it as missing for ever."""
    disk: Any = world.disks[ALICE]
    id_, size_bytes = disk.chunks.popitem()
    disk.all()[0].missing = frozenset({id_})
    care = repair(world)
    await care.tick(1.0)
    assert disk.unrepaired == {id_}
    disk.chunks[id_] = size_bytes
    for now in (100.0, 101.0):
        await care.tick(now)
    assert disk.unrepaired == set()


async def test_a_chunk_that_was_repaired_onto_another_node_is_looked_at_again_only_after_a_new_loss(
    world: World,
) -> None:
    """It has moved on to a third node by then, and one more file lists it."""
    disk: Any = world.disks[ALICE]
    (id_,), (second,) = world.chunks_of(world.versions[0]), disk.all()
    first = replace(second, address="node-00", missing=frozenset({id_}))
    disk.all = lambda: [first, second]
    care = repair(world)
    await care.tick(1.0)
    (later,) = put_versions(world.alice, world.store, 1, [ALICE], chunks=[ChunkReference(id_, 5000)])
    disk.holding = AsyncMock(wraps=disk.holding)
    await care.tick(100.0)
    calls = disk.holding.call_count
    del disk.chunks[id_]
    disk.all = lambda: [first, second, replace(first, address="node-03")]
    await care.tick(101.0)
    assert (calls, holdings.all_lost_here(world.alice.writer)) == (
        0,
        {(world.store, one) for one in (world.versions[0], later)},
    )


async def test_a_loss_that_the_sender_finds_is_stated_before_the_next_comparison(world: World) -> None:
    care, (lost, whole, _) = repair(world), [(world.store, version) for version in world.versions]
    await care.tick(1.0)
    del world.disks[ALICE].chunks[world.chunks_of(lost[1])[0]]
    await care.tick(2.0)
    assert ALICE in world.alice.reader.holders(*lost)
    care.losses.check_soon(lost)
    care.losses.check_soon(whole)
    await care.tick(3.0)
    assert [ALICE in world.alice.reader.holders(*version) for version in (lost, whole)] == [False, True]


async def test_an_owner_with_a_new_disk_gives_up_no_copy(world: World) -> None:
    """What it wrote counts as held there until its nodes were compared."""
    world.ask_for(1)
    world.disks[ALICE].chunks.clear()
    care = repair(world)
    again = Rebalancer(
        world.alice, lambda *wanted: [ALICE], lambda: EVERYBODY, own_is_compared=care.losses.has_compared
    )
    await again.tick(0.0)
    assert world.placed() == {(ALICE, BOB, CAROL)}
    assert care.losses.unchecked() == {world.store: 3}, "held on its word alone"
    for now in (1.0, 2.0, 3.0):
        await care.tick(now)
    assert care.losses.has_compared()
    assert care.losses.unchecked() == {}
    await again.tick(70.0)
    assert world.placed() == {(ALICE, BOB, CAROL)}, "the others have the only copies"


async def test_files_that_nobody_can_send_hold_up_no_others(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each lost file gets its turn, however many that wait for an absent home stand before it."""
    monkeypatch.setattr(holdings, "LOST_PER_QUERY", 1)
    holdings.lose(world.alice.writer, [(world.store, version) for version in world.versions])
    world.disks[ALICE].chunks.clear()
    care = repair(world)
    for now in (1.0, 1.1, 1.2):
        await care.tick(now)
    assert care.reasons.keys() == {(world.store, version) for version in world.versions}


async def test_what_had_no_list_is_compared_once_it_has(world: World) -> None:
    """After a home was recovered onto a new disk: its lists of chunks come from the others, later than its entries."""
    world.disks[ALICE].chunks.clear()
    pages = world.alice.database.rows("SELECT name, page FROM pages")
    with world.alice.database.change() as connection:
        connection.execute("DELETE FROM pages")
    care = repair(world)
    for now in (1.0, 2.0, 3.0):
        await care.tick(now)
    assert ALICE in world.alice.reader.holders(world.store, world.versions[0])
    assert not care.losses.has_compared()
    assert care.losses.unchecked() == {world.store: 3}
    holdings.put_pages(world.alice.writer, dict(pages))  # type: ignore[arg-type]  # by the columns' types
    end_search(world.alice.writer, pages_wanted(world.alice.reader))
    for now in (4.0, 5.0, 6.0):
        await care.tick(now)
    assert world.alice.reader.holders(world.store, world.versions[0]) == [BOB, CAROL]
    assert care.losses.has_compared()


async def test_a_node_that_goes_while_others_are_compared_is_noticed(world: World) -> None:
    """The answers of a moment ago still name what it had."""
    care = repair(world)
    disk: Any = world.disks[ALICE]
    holding = disk.holding

    async def leaves_then(store: bytes, chunks: Any) -> Any:
        there = await holding(store, chunks)
        disk.holding = holding
        disk.chunks.clear()
        care.losses.compare_soon()
        return there

    disk.holding = leaves_then
    for now in (1.0, 2.0, 3.0):
        await care.tick(now)
    assert world.alice.reader.holders(world.store, world.versions[0]) == [BOB, CAROL]


async def test_a_copy_that_is_still_there_brings_back_the_last_one(world: World) -> None:
    """The owner's disk fails when the others are to give up theirs, and have not yet."""
    world.ask_for(1)
    await world.place()
    assert world.placed() == {(ALICE,)}
    version = world.store, world.versions[0]
    assert world.bob.reader.partial_holders(*version) == [BOB, CAROL], "they are read from when alice is away"
    world.disks[ALICE].chunks.clear()
    holdings.lose(world.alice.writer, [(world.store, one) for one in world.versions])
    world.federation.sync()
    await world.days_pass(world.carol, 9)
    assert set(world.disks[CAROL].chunks) == world.chunks
    nothing: Any = None
    remote = RemoteCopies(world.alice, nothing, nothing, nothing)
    assert remote.sources(version, remote.holders(version)) == [BOB, CAROL]


async def test_a_copy_that_was_given_up_is_asked_for_when_the_last_one_breaks(world: World) -> None:
    """Its chunks stay until the repair is done, however long that takes. It does not count as held meanwhile."""
    world.ask_for(1)
    await world.place()
    for host in (world.bob, world.carol):
        await world.days_pass(host, 1)
    version = world.store, world.versions[0]
    assert world.alice.reader.partial_holders(*version) == []
    holdings.lose(world.alice.writer, [version])
    world.federation.sync()
    for catalog in (world.alice, world.bob):
        assert catalog.reader.partial_holders(*version) == [ALICE, BOB, CAROL]
        assert catalog.reader.holders(*version) == []
    await world.days_pass(world.bob, 9)
    assert set(world.disks[BOB].chunks) == set(world.chunks_of(version[1]))
    holdings.hold(world.alice.writer, world.store, [version[1]])
    world.federation.sync()
    await world.days_pass(world.bob, 9)
    assert not world.disks[BOB].chunks


async def test_a_full_disk_takes_popular_copies_once_others_show_theirs(world: World) -> None:
    """Those read longest ago, until a fifth is free; a copy that is only too many waits its week."""
    world.ask_for(2)
    await world.place()
    first, last, never = world.versions
    datastores.grant(world.alice.writer, b"/media", [feed_pb2.READ], "carol@media.collective")
    world.federation.sync()
    stores = {store.store_number for store in world.carol.reader.datastores()}
    for day in range(2):
        for hour, version in enumerate((first, last)):
            popular.note_read(world.carol.writer, {version: DAY_SECONDS * (day + 100) + 3600 * hour}, stores)
    disk: Any = world.disks[CAROL]
    await world.days_pass(world.carol, 1)
    assert set(disk.chunks) == world.chunks
    disk.all()[0].status = lane_pb2.NodeStatusReply(free_bytes=1000, capacity_bytes=30_000)
    deletion = Deletion(world.carol, disk, ChunkGuard(), frozenset, in_step=lambda: EVERYBODY, rest_seconds=0.0)
    deletion.spot_check = AsyncMock(side_effect=[False, True])
    await deletion.sweep()
    assert set(disk.chunks) == world.chunks
    disk.all()[0].status = lane_pb2.NodeStatusReply(free_bytes=0, capacity_bytes=0)
    deletion.request_space()
    await deletion.sweep()
    assert world.chunks - set(disk.chunks) == set(world.chunks_of(first))
    assert [file.version_id for file in popular.popular_files(world.carol.writer)] == [last]
    assert set(world.chunks_of(never)) <= set(disk.chunks)


def allow_overflow(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Files of any size may leave alice's home; bob has none of them."""
    monkeypatch.setattr(overflow, "LEAST_BYTES", 0)
    datastores.create_datastore(world.alice.writer, b"/media", 0, 2, {overflow.OVERFLOW: "yes"})
    holdings.lose(world.bob.writer, [(world.store, version) for version in world.versions])
    world.federation.sync()


def overflowing(world: World, choose: Any, shows: Any, in_step: Any) -> Overflow:
    """Alice's, whose disk is full."""
    disk: Any = world.disks[ALICE]
    disk._record.status = lane_pb2.NodeStatusReply(free_bytes=0, capacity_bytes=15_000)
    return Overflow(world.alice, disk, choose, shows, in_step, lambda: None)


async def test_files_leave_a_full_home_and_are_fetched_back_when_another_is_lost(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Not before both others have shown them."""
    monkeypatch.setattr(overflow, "LEAST_BYTES", 0)
    datastores.create_datastore(world.alice.writer, b"/media", 0, 2, {overflow.OVERFLOW: "yes"})
    world.federation.sync()
    disk: Any = world.disks[ALICE]
    asked: list[str] = []
    is_there = False

    async def shows(domain: str, version: Any) -> bool:
        asked.append(domain)
        return is_there

    leaving = overflowing(
        world, lambda store, *wanted: [ALICE, BOB, CAROL][: store.replicas], shows, lambda: EVERYBODY - {ALICE}
    )
    for now in (0.0, 1.0):
        await leaving.tick(now)
    assert asked == [BOB, CAROL]
    assert world.placed() == {(ALICE, BOB, CAROL)}
    is_there = True
    for now in (100.0, 101.0):
        await leaving.tick(now)
    world.federation.sync()
    (gone,) = [one for one in world.versions if ALICE not in world.alice.reader.placed_members(world.store, one)]
    assert overflow.elsewhere(world.alice.writer) == {}, "its bytes are still here"
    await world.days_pass(world.alice, 1)
    assert set(disk.chunks) == world.chunks - set(world.chunks_of(gone))
    assert overflow.elsewhere(world.alice.writer) == {world.store: (1, 5000)}
    again = Rebalancer(
        world.alice, lambda *wanted: [ALICE, BOB], lambda: frozenset({CAROL}), gone=lambda: frozenset({BOB})
    )
    assert await again.tick(0.0)
    assert set(world.alice.reader.placed_members(world.store, gone)) == EVERYBODY
    assert [*holdings.versions_lost(world.alice.writer)] == [(world.store, gone)]


async def test_a_sparse_file_leaves_a_full_home_by_its_data(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its holes need no room elsewhere, and free none here."""
    allow_overflow(world, monkeypatch)
    chunks = [*[ChunkReference(None, 8 << 20)] * 9, ChunkReference(os.urandom(32), 100)]
    (image,) = put_versions(world.alice, world.store, 1, [ALICE], chunks=chunks)
    overflow.note_opened(world.alice.writer, dict.fromkeys(world.versions, 2.0**32))

    def choose(store: Any, version_id: bytes, size_bytes: int, writer: str, holes_bytes: int = 0) -> list[str]:
        return [ALICE, BOB, CAROL] if size_bytes - holes_bytes < 10_000 else [ALICE]

    leaving = overflowing(world, choose, None, lambda: EVERYBODY)
    await leaving.tick(0.0)
    assert image in leaving.leaving
    assert len(leaving.leaving) == 2


async def test_no_file_leaves_unasked_while_a_node_is_away(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """As after each start of a home whose first disk is full and whose second one is empty."""
    allow_overflow(world, monkeypatch)
    card = world.alice.reader.own_member_record()
    card.nodes.add(address=f"node-02@{ALICE}")
    world.alice.writer.publish(card)
    leaving = overflowing(world, lambda *wanted: [ALICE], None, lambda: EVERYBODY)
    await leaving.tick(0.0)
    assert not leaving.leaving
    leaving.request_space(1000)
    await leaving.tick(1.0)
    assert len(leaving.leaving) == 1


async def test_a_file_that_left_stays_away_when_another_home_loses_its_copy(world: World) -> None:
    """A broken disk there, not a lost home: the owner's home has the copy to send, from the home that still has it."""
    world.ask_for(2)
    gone, *_ = world.versions
    overflow.leave(world.alice.writer, (world.store, gone), [BOB, CAROL])
    holdings.lose(world.alice.writer, [(world.store, gone)])
    holdings.lose(world.bob.writer, [(world.store, gone)])
    world.federation.sync()
    again = Rebalancer(world.alice, lambda *wanted: [ALICE, BOB], lambda: EVERYBODY)
    await again.tick(0.0)
    assert world.alice.reader.placed_members(world.store, gone) == [BOB, CAROL]
    assert copies_to_send(world.alice) == [(world.store, gone, BOB)]
    nothing: Any = None
    forwarding = RemoteCopies(world.alice, nothing, nothing, nothing)
    assert forwarding.may_send((world.store, gone), BOB)
    assert not forwarding.may_send((world.store, world.versions[1]), BOB), "it is sent from here"


async def test_what_left_goes_to_a_home_with_room_before_it_comes_back(world: World) -> None:
    """While one of its homes is away."""
    dave = world.federation.add("dave").own_domain
    world.ask_for(2)
    gone, *_ = world.versions
    overflow.leave(world.alice.writer, (world.store, gone), [BOB, CAROL])
    world.federation.sync()
    for others, expected in (([BOB, CAROL, dave], {BOB, CAROL, dave}), ([BOB, CAROL], {BOB, CAROL, ALICE})):
        world.alice.writer.append_store(
            world.store, feed_pb2.StorePublic(placements=[feed_pb2.Placement(version_id=gone, members=[BOB, CAROL])])
        )
        again = Rebalancer(
            world.alice,
            lambda store, *_, others=others: [ALICE, *others][: store.replicas],
            lambda: EVERYBODY - {BOB},
            gone=lambda: frozenset({BOB}),
        )
        assert await again.tick(0.0)
        assert set(world.alice.reader.placed_members(world.store, gone)) == expected


async def test_a_file_that_leaves_waits_no_longer_for_a_home_that_went_away(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bob is to take it, with carol, and goes on holiday; a restart is no reason to send it elsewhere."""
    allow_overflow(world, monkeypatch)
    dave = "dave.media.collective"
    there = {BOB, CAROL, dave}

    async def shows(domain: str, version: Any) -> bool:
        return True

    leaving = overflowing(world, lambda *wanted: [ALICE, *({dave} & there)], shows, lambda: frozenset(there))
    there.remove(dave)
    clock = world.federation.clock
    await leaving.tick(clock.monotonic())
    (version,) = leaving.leaving
    there ^= {BOB, dave}
    for seconds in (1.0, 300.0):
        clock.advance(seconds)
        await leaving.tick(clock.monotonic())
        assert dave not in world.alice.reader.placed_members(world.store, version)
    clock.advance(400.0)
    await leaving.tick(clock.monotonic())
    assert world.alice.reader.placed_members(world.store, version) == [ALICE, BOB, CAROL, dave]


async def test_a_file_that_came_back_leaves_the_home_that_is_away_each_weekend(world: World) -> None:
    """Else it would be fetched and sent anew after each of them."""
    datastores.create_datastore(world.alice.writer, b"/media", 0, 2, {})
    back, *_ = world.versions
    overflow.leave(world.alice.writer, (world.store, back), [BOB, CAROL, ALICE])
    world.federation.sync()
    again = Rebalancer(world.alice, lambda *wanted: [ALICE], lambda: EVERYBODY, gone_lately=lambda: {BOB})
    assert await again.tick(0.0)
    assert set(world.alice.reader.placed_members(world.store, back)) == {ALICE, CAROL}


async def test_files_come_back_in_portions(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """A home's statement names each that it is to have and lacks, up to a limit."""
    monkeypatch.setattr(rebalancing, "FETCHED_AT_MOST", 2)
    world.ask_for(2)
    for version in world.versions:
        overflow.leave(world.alice.writer, (world.store, version), [BOB, CAROL])
    holdings.lose(world.alice.writer, [(world.store, version) for version in world.versions])
    again = Rebalancer(world.alice, lambda *wanted: [ALICE, BOB], lambda: EVERYBODY, gone=lambda: frozenset({BOB}))
    assert await again.tick(0.0)
    first = [*holdings.versions_lost(world.alice.writer)]
    assert len(first) == 2
    assert not await again.tick(100.0)
    holdings.hold(world.alice.writer, world.store, [first[0][1]])
    assert await again.tick(200.0)
    assert len([*holdings.versions_lost(world.alice.writer)]) == 2


@pytest.mark.parametrize("is_set_aside", [True, False])
async def test_a_pinned_copy_that_lost_a_chunk_is_missing_again(world: World, is_set_aside: bool) -> None:
    """It is not placed on carol's home. Her node found the chunk broken, or has a new disk."""
    world.ask_for(2)
    await world.place()
    datastores.grant(world.alice.writer, b"/media", [feed_pb2.READ], "carol@media.collective")
    world.federation.sync()
    pins.pin(world.carol.writer, world.carol.reader.tree.resolve(b"/media", ALICE))
    nothing: Any = None
    disk: Any = world.disks[CAROL]
    care = Repair(world.carol, disk, nothing, nothing)
    (broken,) = world.chunks_of(world.versions[0])
    if is_set_aside:
        await care.tick(1.0)
        disk.all()[0].missing = frozenset({broken})
    del disk.chunks[broken]
    await care.tick(2.0)
    (one,) = pins.pinned(world.carol.writer)
    assert list(pins.missing_versions(world.carol.writer, one)) == [(world.versions[0], 5000)]


async def test_a_file_that_is_released_on_its_way_out_makes_way_for_another(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It will never arrive at bob's home."""
    allow_overflow(world, monkeypatch)
    leaving = overflowing(world, lambda *wanted: [ALICE], None, lambda: EVERYBODY)
    await leaving.tick(0.0)
    (first,) = leaving.leaving
    world.alice.writer.append_store(world.store, feed_pb2.StorePublic(releases=[feed_pb2.Release(version_id=first)]))
    await leaving.tick(100.0)
    (second,) = leaving.leaving
    assert second != first


def test_pinned_files_do_not_hide_those_that_may_leave(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """As many of them as are looked at were opened longer ago."""
    monkeypatch.setattr(overflow, "LEAST_BYTES", 0)
    *old, newest = world.versions
    for version in old:
        pins.pin(world.alice.writer, world.alice.reader.tree.resolve(b"/media/" + version.hex().encode()))
    overflow.note_opened(world.alice.writer, {newest: 4e9})
    found = overflow.longest_unopened(world.alice.writer, world.alice.reader.store(world.store), len(old))
    assert [version for _, version, _ in found] == [newest]


def test_what_a_conversion_removed_stays_while_the_new_datastore_has_its_chunks(world: World) -> None:
    """Its leaving would free nothing."""
    alice, chunks = world.alice, [ChunkReference(os.urandom(32), 2 << 20)]
    (old,) = put_versions(alice, world.store, 1, [ALICE], chunks=chunks)
    put_versions(
        alice, world.store, 1, [ALICE], inode=alice.reader.tree.resolve(b"/media/" + old.hex().encode()).number
    )
    new = datastores.create_datastore(
        alice.writer, b"/kids", feed_pb2.MEDIA, 1, {"made_from": f"{world.store.hex()} 2"}
    )
    (twin,) = put_versions(alice, new.feed_id, 1, [ALICE], chunks=chunks)
    assert not list(overflow.longest_unopened(alice.writer, alice.reader.store(world.store)))
    overflow.leave(alice.writer, (new.feed_id, twin), [BOB])
    assert [row[1] for row in overflow.longest_unopened(alice.writer, alice.reader.store(world.store))] == [old]


def test_files_with_the_same_chunks_leave_one_after_the_other(world: World) -> None:
    alice, films = world.alice, [[ChunkReference(os.urandom(32), 2 << 20)] for _ in range(2)]
    a, b, a2, b2 = (put_versions(alice, world.store, 1, [ALICE], chunks=film)[0] for film in films * 2)
    overflow.note_opened(alice.writer, {a: 4e9})
    found = overflow.longest_unopened(alice.writer, alice.reader.store(world.store))
    assert [version for _, version, _ in found] == [b, b2, a2, a]


async def test_a_list_of_holes_stays_when_a_new_file_has_it_too(world: World) -> None:
    """It names no chunk to the guard. The second file is stored while the round is under way."""
    alice, holes = world.alice, [ChunkReference(None, 5000)]
    (first,) = put_versions(alice, world.store, 1, [ALICE], chunks=holes)
    (page,) = world.layout(first).pages
    alice.writer.append_store(world.store, feed_pb2.StorePublic(releases=[feed_pb2.Release(version_id=first)]))
    found = Garbage()
    list(find_unneeded(alice.writer, ChunkIndex(), set(), found, ()))
    (second,) = put_versions(alice, world.store, 1, [ALICE], chunks=holes)
    list(note_done(alice.writer, found, lambda chunk_id: False))
    assert alice.reader.page(page) is not None
    alice.writer.append_store(world.store, feed_pb2.StorePublic(releases=[feed_pb2.Release(version_id=second)]))
    await world.days_pass(alice, 1)
    assert alice.reader.page(page) is None


async def test_an_owner_whose_node_is_away_gives_up_no_copy(world: World) -> None:
    """Its disk may have died since it was compared; nothing is stated as lost while it is silent."""
    care = repair(world)
    for now in (1.0, 2.0, 3.0):
        await care.tick(now)
    (node,) = world.disks[ALICE].all()
    status, node.status = node.status, None
    world.ask_for(1)
    again = Rebalancer(
        world.alice, lambda *wanted: [ALICE], lambda: EVERYBODY, own_is_compared=care.losses.has_compared
    )
    await again.tick(0.0)
    assert world.placed() == {(ALICE, BOB, CAROL)}
    node.status = status
    await again.tick(70.0)
    assert world.placed() == {(ALICE,)}


@pytest.mark.parametrize("is_chosen", [True, False])
async def test_no_copy_goes_in_favour_of_one_on_a_silent_node(world: World, is_chosen: bool) -> None:
    world.ask_for(2)
    if is_chosen:
        await world.place()
    card = world.bob.reader.own_member_record()
    card.nodes.add(address=f"node-02@{BOB}", silent=True)
    world.bob.writer.publish(card)
    world.federation.sync()
    await world.place()
    await world.days_pass(world.carol, 9)
    assert set(world.disks[CAROL].chunks) == world.chunks


async def test_a_chunk_that_another_node_has_again_is_not_looked_for_in_each_round(world: World) -> None:
    disk: Any = world.disks[ALICE]
    disk.all()[0].missing = frozenset(disk.chunks)
    care = repair(world)
    await care.tick(1.0)
    disk.holding = AsyncMock(wraps=disk.holding)
    await care.tick(2.0)
    disk.holding.assert_not_called()


async def test_a_file_that_no_home_has_room_for_keeps_no_other_from_leaving(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    allow_overflow(world, monkeypatch)
    dave, fitting = "dave.media.collective", world.versions[-1]
    overflow.note_opened(world.alice.writer, {fitting: 4e9})
    leaving = overflowing(world, lambda store, id_, *_: [dave] * (id_ == fitting), None, lambda: {CAROL, dave})
    await leaving.tick(0.0)
    assert list(leaving.leaving) == [fitting]
    assert not leaving.stuck


async def test_files_leave_as_soon_as_enough_homes_are_in_step(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    allow_overflow(world, monkeypatch)
    dave, in_step = "dave.media.collective", {CAROL}
    leaving = overflowing(world, lambda *_: [dave], None, lambda: frozenset(in_step))
    await leaving.tick(0.0)
    assert leaving.stuck
    in_step.add(dave)
    await leaving.tick(30.0)
    assert leaving.leaving
    assert not leaving.stuck


@pytest.mark.long
async def test_a_lost_library_is_retried_by_samples_until_a_holder_is_back(world: World) -> None:
    versions = put_versions(world.alice, world.store, 1500, [ALICE, BOB])
    holdings.lose(world.alice.writer, [(world.store, version) for version in versions])
    care = repair(world)
    care._pull = pull = AsyncMock(side_effect=Unreachable("no holder answers"))
    for now in range(200):
        await care.tick(now)
    assert 1500 < pull.call_count < 1650
    pull.side_effect = None
    for now in range(200, 270):
        await care.tick(now)
    assert [*holdings.versions_lost(world.alice.writer)] == []


@pytest.mark.long
async def test_a_holder_that_is_back_ends_the_rest_although_another_stays_away(world: World) -> None:
    """Its files come late in the pass."""
    at_bob = put_versions(world.alice, world.store, 1100, [ALICE, BOB])
    at_carol = put_versions(world.alice, world.store, 400, [ALICE, CAROL])
    world.federation.sync()
    holdings.hold(world.bob.writer, world.store, at_bob)
    holdings.hold(world.carol.writer, world.store, at_carol)
    world.federation.sync()
    holdings.lose(world.alice.writer, [(world.store, version) for version in at_bob + at_carol])
    care, away = repair(world), {*at_bob, *at_carol}

    def pull(version: tuple[bytes, bytes], *unused: object) -> None:
        if version[1] in away:
            raise Unreachable("no holder answers")

    care._pull = AsyncMock(side_effect=pull)
    await care.tick(0)
    away -= set(at_carol)
    for now in range(1, 70):
        await care.tick(now)
    assert len([*holdings.versions_lost(world.alice.writer)]) == len(at_bob)


async def test_the_report_gives_only_reasons_of_files_that_are_being_repaired(world: World) -> None:
    """Not of a file without another copy, nor of one that is whole again."""
    (single,), (waiting, whole, _) = put_versions(world.alice, world.store, 1, [ALICE]), world.versions
    reasons = {single: "no other copy", waiting: "bob is away", whole: "the storage is full"}
    holdings.lose(world.alice.writer, [(world.store, version) for version in reasons])
    care = repair(world)

    def fetch(version: tuple[bytes, bytes], *unused: object) -> None:
        raise Unreachable(reasons[version[1]])

    care.fetch = AsyncMock(side_effect=fetch)
    await care.tick(0)
    holdings.hold(world.alice.writer, world.store, [whole])
    repaired, _ = lost_file_findings(world.alice.writer, care.reasons)
    assert [reason for reason in reasons.values() if reason in str(repaired)] == ["bob is away"]


async def resting(world: World) -> Repair:
    """Alice's at second 70, in a rest of many minutes: no home has a copy of what she lost."""
    versions = put_versions(world.alice, world.store, 20, [ALICE])
    holdings.lose(world.alice.writer, [(world.store, version) for version in versions])
    care = repair(world)
    with patch("collective.transfer.replicas.chunk_repair.REST_PER_FAILURE_SECONDS", 100):
        for now in (0, 1, 3, 7, 15, 31, 70):
            await care.tick(now)
    return care


async def test_a_loss_that_adoption_or_page_recovery_states_ends_the_rest(world: World) -> None:
    care, version = await resting(world), (world.store, world.versions[0])
    holdings.lose(world.alice.writer, [version])
    await care.tick(130)
    assert version not in holdings.versions_lost(world.alice.writer)


async def test_recovered_pages_end_the_rest(world: World) -> None:
    want_pages(world.alice.writer)
    care = await resting(world)
    end_search(world.alice.writer, pages_wanted(world.alice.reader))
    care._pull = pull = AsyncMock(side_effect=Unreachable("no holder answers"))
    await care.tick(130)
    assert pull.call_count == 20


async def test_repair_goes_on_as_soon_as_a_member_is_back(world: World) -> None:
    care = await resting(world)
    care._pull = pull = AsyncMock()
    await care.tick(71)
    pull.assert_not_called()
    care.present = {BOB}
    await care.tick(72)
    assert [*holdings.versions_lost(world.alice.writer)] == []


async def test_samples_that_time_out_hold_up_no_other_sample(world: World) -> None:
    care, asked = await resting(world), set()

    def time_out(version: tuple[bytes, bytes], *unused: object) -> None:
        asked.add(version)
        world.federation.clock.advance(60)
        raise Unreachable("no answer in time")

    care._pull = AsyncMock(side_effect=time_out)
    for minute in range(3, 8):
        await care.tick(60 * minute)
    assert len(asked) == 5


@pytest.mark.parametrize("is_pinned", [False, True])
async def test_lost_and_pinned_files_are_fetched_several_at_once(world: World, is_pinned: bool) -> None:
    versions = put_versions(world.alice, world.store, 6, [ALICE, BOB])
    holdings.lose(world.alice.writer, [(world.store, version) for version in versions])
    care, running = repair(world), [0]

    async def pull(*unused: object) -> None:
        running.append(running[-1] + 1)
        await asyncio.sleep(0)
        running.append(running[-1] - 1)

    care._pull = pull
    if is_pinned:
        await KeptCopies(world.alice, care, AsyncMock()).fetch(world.store, [(one, 5000) for one in versions])
    else:
        await care.tick(0)
    assert max(running) > 1
    assert [*holdings.versions_lost(world.alice.writer)] == []


async def test_a_slow_holder_holds_up_no_repair_from_another(world: World) -> None:
    """What both hold is fetched once."""
    at_bob = put_versions(world.alice, world.store, 2, [ALICE, BOB])
    at_carol = put_versions(world.alice, world.store, 3, [ALICE, CAROL])
    at_both = put_versions(world.alice, world.store, 3, [ALICE, BOB, CAROL])
    world.federation.sync()
    holdings.hold(world.bob.writer, world.store, at_bob + at_both)
    holdings.hold(world.carol.writer, world.store, at_carol + at_both)
    world.federation.sync()
    holdings.lose(world.alice.writer, [(world.store, version) for version in at_bob + at_carol + at_both])
    care, fetched, carol_is_done = repair(world), [], asyncio.Event()

    async def pull(version: tuple[bytes, bytes], *unused: object) -> None:
        if version[1] in at_bob:
            await carol_is_done.wait()
        fetched.append(version[1])
        if {*fetched} == {*at_carol, *at_both}:
            carol_is_done.set()

    care._pull = pull
    await asyncio.wait_for(care.tick(0), 10)
    assert sorted(fetched) == sorted(at_bob + at_carol + at_both)
    assert [*holdings.versions_lost(world.alice.writer)] == []


def lose_files_of_two_holders(world: World, each: int) -> tuple[list[bytes], list[bytes]]:
    """Alice's lost versions that Bob holds, and those that Carol holds."""
    at_bob, at_carol = (put_versions(world.alice, world.store, each, [ALICE, holder]) for holder in (BOB, CAROL))
    world.federation.sync()
    holdings.hold(world.bob.writer, world.store, at_bob)
    holdings.hold(world.carol.writer, world.store, at_carol)
    world.federation.sync()
    holdings.lose(world.alice.writer, [(world.store, version) for version in at_bob + at_carol])
    return at_bob, at_carol


async def test_a_repair_begins_only_files_that_fit_together(world: World) -> None:
    lose_files_of_two_holders(world, 1)
    refused = asyncio.Event()

    async def all_for_writing(key: bytes, needed_bytes: int) -> None:
        await asyncio.sleep(0)
        if needed_bytes > 150:
            refused.set()
            raise Full(f"{needed_bytes} wanted", "add a node")

    async def bring(*unused: object):
        await asyncio.wait_for(refused.wait(), 10)
        yield 100

    tickets = Mock(upload=lambda *_: (b"", None))
    care = ChunkRepair(world.alice, Mock(all_for_writing=all_for_writing), tickets, Mock(bring=bring))
    care.losses.lacking = AsyncMock(return_value=[(b"chunk", 100)])
    await care.tick(0)
    assert [*care.reasons.values()] == ["the storage of this home is full: add a node"]
    await care.tick(100)
    assert [*holdings.versions_lost(world.alice.writer)] == []


async def test_a_host_does_not_recount_its_losses_for_each_copy_that_the_owner_sends_again(world: World) -> None:
    versions, bob = put_versions(world.alice, world.store, 10, [ALICE, BOB]), world.bob
    world.federation.sync()
    care = ChunkRepair(bob, Mock(), Mock(), Mock())

    def count_slowly(*unused: object) -> dict[str, int]:
        world.federation.clock.advance(1)
        return {}

    holdings.lose(bob.writer, [(world.store, version) for version in versions], even_unheld=True)
    with patch.object(holdings, "count_lost_by_holder", side_effect=count_slowly) as count:
        for now, version in enumerate(versions):
            await care.tick(now)
            holdings.hold(bob.writer, world.store, [version])
        assert count.call_count == 1
        await care.tick(100)
        holdings.lose(bob.writer, [(world.store, versions[0])])
        await care.tick(101)
        assert count.call_count == 3, "a home that lacked nothing counts at once"


async def test_a_file_is_checked_if_a_disk_was_replaced_during_its_repair(world: World) -> None:
    (version,) = put_versions(world.alice, world.store, 1, [ALICE, BOB])
    care = repair(world)

    async def pull_onto_the_old_disk(*unused: object) -> None:
        care.losses.compare_soon()
        await care.losses.tick(1)

    care._pull = pull_onto_the_old_disk
    await care.tick(0)
    await care.losses.tick(2)
    assert [*holdings.versions_lost(world.alice.writer)] == [(world.store, version)]


@patch("collective.transfer.replicas.chunk_repair.LOOK_SECONDS", 0.001)
@patch.object(holdings, "LOST_PER_QUERY", 2)
async def test_a_slow_holder_holds_up_neither_the_next_portion_nor_a_new_loss(world: World) -> None:
    at_bob, (late, *at_carol) = lose_files_of_two_holders(world, 5)
    care, carol_is_done = repair(world), asyncio.Event()
    await care.losses.tick(0)
    holdings.hold(world.alice.writer, world.store, [late])

    async def pull(version: tuple[bytes, bytes], *unused: object) -> None:
        if version[1] in at_bob:
            await carol_is_done.wait()
        elif version[1] == late:
            carol_is_done.set()
        elif version[1] == max(at_carol):
            care.losses.check_soon((world.store, late))
            await care.losses.tick(0)

    care._pull = pull
    await asyncio.wait_for(care.tick(0), 10)
    assert [*holdings.versions_lost(world.alice.writer)] == []


@pytest.mark.parametrize("is_known", [True, False])
async def test_a_check_waits_for_a_silent_node(world: World, is_known: bool) -> None:
    care, disk, version = repair(world), world.disks[ALICE], (world.store, world.versions[0])
    await care.tick(1)
    disk.chunks.clear()
    care.losses.check_soon(version)
    timing_out = patch.object(disk, "holding", side_effect=Unreachable("no answer in time"))
    with patch.object(disk.all()[0], "status", None) if is_known else timing_out, suppress(Unreachable):
        await care.tick(2)
    assert ALICE in world.alice.reader.holders(*version)
    await care.tick(3)
    assert ALICE not in world.alice.reader.holders(*version)


async def test_a_file_that_is_reported_during_its_check_is_checked_again(world: World) -> None:
    care, version = repair(world), (world.store, world.versions[0])
    await care.tick(1)
    world.disks[ALICE].chunks.clear()
    care.losses.check_soon(version)
    with patch.object(care.losses, "lacking", side_effect=lambda _: care.losses.check_soon(version)):
        await care.losses.tick(2)
    await care.losses.tick(3)
    assert holdings.all_lost_here(world.alice.writer) == {version}


async def test_a_check_of_a_file_without_pages_holds_up_no_other(world: World) -> None:
    care = repair(world)
    await care.tick(1)
    world.disks[ALICE].chunks.clear()
    with world.alice.database.change() as connection:
        connection.execute("DELETE FROM pages WHERE name = ?", [*world.layout(world.versions[0]).pages])
    for version in world.versions:
        care.losses.check_soon((world.store, version))
    await care.tick(2)
    assert len(holdings.all_lost_here(world.alice.writer)) == 2


@patch("collective.transfer.replicas.chunk_repair.LOOK_SECONDS", 0.001)
async def test_a_holder_that_is_back_does_not_wait_for_the_others(world: World) -> None:
    at_bob, at_carol = lose_files_of_two_holders(world, 3)
    care, reasons_shown, bob_is_done = repair(world), [], asyncio.Event()

    async def pull(version: tuple[bytes, bytes], *unused: object) -> None:
        if version[1] in at_carol:
            await bob_is_done.wait()
            return
        reasons_shown.append(len(care.reasons))
        if len(reasons_shown) <= len(at_bob):
            raise Unreachable("bob restarts")
        if len(reasons_shown) == 2 * len(at_bob):
            bob_is_done.set()

    care._pull = pull
    with patch("collective.transfer.replicas.chunk_repair.Backoff.next", return_value=0.0):
        await asyncio.wait_for(care.tick(0), 10)
    assert [*holdings.versions_lost(world.alice.writer)] == []
    assert (max(reasons_shown), reasons_shown[-1]) == (3, 0)


async def test_a_holder_that_is_away_costs_a_pass_one_timeout(world: World) -> None:
    at_bob, at_carol = lose_files_of_two_holders(world, 3)
    care = repair(world)
    care.away, care.remote = {BOB}, RemoteCopies(world.alice, Mock(), Mock(), Mock())
    care._pull = pull = AsyncMock(side_effect=Unreachable("no answer in time"))
    await care.tick(0)
    asked = {call.args[0][1] for call in pull.call_args_list}
    assert (len(asked.intersection(at_bob)), len(asked.intersection(at_carol))) == (1, 3)


def test_holders_that_answer_are_asked_first() -> None:
    catalog = Mock(reader=Mock(holders=lambda *version: [BOB, CAROL]))
    assert RemoteCopies(catalog, Mock(), Mock(), Mock(), {CAROL}).holders((b"store", b"version")) == [CAROL, BOB]


async def test_a_new_datastore_is_compared_unless_empty(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("collective.transfer.replicas.loss_detection.COMPARED_AT_ONCE", 2)
    care = repair(world)
    await care.tick(1.0)
    with monkeypatch.context() as patch:
        patch.setattr(Disk, "chunks_after", Mock(side_effect=AssertionError("the disk is listed again")))
        datastores.create_datastore(world.alice.writer, b"/empty", feed_pb2.MEDIA, 1, {})
        await care.tick(1.5)
        assert care.losses.has_compared()
    store = datastores.create_datastore(world.alice.writer, b"/new", feed_pb2.MEDIA, 1, {}).feed_id
    not_on_disk = put_versions(world.alice, store, 3, [ALICE])
    assert not care.losses.has_compared()
    await care.tick(2.0)
    assert care.losses.has_compared()
    assert holdings.all_lost_here(world.alice.writer) == {(store, version) for version in not_on_disk}


async def test_an_empty_node_that_holds_up_the_comparison_counts_as_silent(world: World) -> None:
    """Other homes learn from nothing else that they cannot rely on the copies here."""
    care, (node,) = repair(world), world.disks[ALICE].all()
    await care.tick(1.0)
    node.status, node.is_empty = None, True
    await care.tick(2.0)
    assert not node.withholds_chunks
    care.losses.compare_soon()
    await care.tick(3.0)
    assert node.withholds_chunks


@pytest.mark.parametrize("failed", ["home", "node"])
async def test_a_copy_that_was_given_up_stays_while_no_holder_can_be_read(world: World, failed: str) -> None:
    """A dead disk or home states no loss. When the holder is back, the week does not begin anew."""

    def publish(*, silent: bool) -> None:
        record = world.alice.reader.own_member_record()
        del record.nodes[:]
        record.nodes.add(address=f"node-01@{ALICE}", silent=silent)
        world.alice.writer.publish(record)
        world.federation.sync()

    world.ask_for(1)
    await world.place()
    for host in (world.bob, world.carol):
        await world.days_pass(host, 1)
    publish(silent=failed == "node")
    await world.days_pass(world.bob, 12, in_step=EVERYBODY - {ALICE} if failed == "home" else EVERYBODY)
    assert set(world.disks[BOB].chunks) == world.chunks
    left = leaving(world.bob.writer)
    assert (left.size_bytes, left.postponed_bytes) == (0, 3 * 5000)
    publish(silent=False)
    await world.days_pass(world.bob, 1)
    assert not world.disks[BOB].chunks


async def test_one_readable_holder_lets_a_copy_that_was_given_up_go(world: World) -> None:
    world.ask_for(2)
    await world.place()
    await world.days_pass(world.carol, 1)
    await world.days_pass(world.carol, 8, in_step=frozenset({BOB}))
    assert not world.disks[CAROL].chunks


async def test_the_last_copy_outlasts_the_removal_of_its_owner(world: World) -> None:
    """A reader may adopt the DataStore."""
    world.ask_for(1)
    await world.place()
    await world.days_pass(world.bob, 1)
    world.bob.database.execute("UPDATE members SET removed = 1 WHERE domain = ?", ALICE)
    await world.days_pass(world.bob, 9)
    assert set(world.disks[BOB].chunks) == world.chunks


async def test_a_file_comes_back_when_the_only_home_that_it_left_for_is_removed(world: World) -> None:
    """Its chunks are still here."""
    version = world.store, world.versions[0]
    overflow.leave(world.alice.writer, version, [BOB])
    await world.days_pass(world.alice, 1)
    world.alice.writer.publish_root(feed_pb2.RemoveMember(member_domain=BOB))
    await Rebalancer(world.alice, lambda *wanted: [ALICE]).tick(0.0)
    assert [*holdings.versions_lost(world.alice.writer)] == [version]


@pytest.mark.parametrize("cause", ["unchecked", "no answer", "failed"])
async def test_no_copy_is_deleted_for_one_that_is_not_confirmed(world: World, cause: str) -> None:
    """alice is connected and states her copies, as while she recovers her home on a new disk."""
    world.ask_for(1)
    await world.place()
    await world.days_pass(world.bob, 7)
    note_examined(world.bob.writer, ALICE, ExaminedMember(0, failed=cause == "failed"))
    reply = control_pb2.PingReply(copies_unchecked=cause == "unchecked")
    call = AsyncMock(return_value=reply, side_effect=Unreachable("off") if cause == "no answer" else None)
    disk: Any = world.disks[BOB]
    unconfirmed = partial(unconfirmed_members, world.bob, Mock(call=call), EVERYBODY, lambda: True)
    await Deletion(world.bob, disk, ChunkGuard(), frozenset, [], lambda: EVERYBODY, unconfirmed, 0.0).sweep()
    assert set(disk.chunks) == world.chunks
    leave = LeaveService(world.bob, Mock(), Mock(), Mock(), Mock(), int, unconfirmed)
    assert "may be the last ones" in str(await leave.leave(Mock(), control_pb2.LeaveRequest()))


async def test_a_removal_warns_of_files_whose_other_copies_are_not_confirmed(world: World) -> None:
    unconfirmed = AsyncMock(side_effect=[{ALICE}, {ALICE, CAROL}])
    removal = RemovalService(world.alice, Mock(domain_of=str), Mock(), unconfirmed)
    request = control_pb2.RemoveMemberRequest(member=BOB)
    assert "lost" not in str(await removal.remove_member(Mock(), request))
    assert "3 of your files may be lost" in str(await removal.remove_member(Mock(), request))


async def test_a_removal_lists_only_the_files_that_depend_on_the_member(world: World) -> None:
    """One has left for bob, and its chunks are still here. The others are here alone, and are being checked."""
    world.ask_for(1)
    placements = [feed_pb2.Placement(version_id=version, members=[ALICE]) for version in world.versions[1:]]
    world.alice.writer.append_store(world.store, feed_pb2.StorePublic(placements=placements))
    overflow.leave(world.alice.writer, (world.store, world.versions[0]), [BOB])
    removal = RemovalService(world.alice, Mock(domain_of=str), Mock(), AsyncMock(return_value={ALICE}))
    reply = await removal.remove_member(Mock(), control_pb2.RemoveMemberRequest(member=BOB))
    (line,) = (line for line in reply.means if "lost" in line)
    assert "1 of your files" in line
    assert "surplus copy" in line


def pin_at_carol(world: World, path: bytes = b"/media") -> None:
    datastores.grant(world.alice.writer, b"/media", [feed_pb2.READ], "carol@media.collective")
    world.federation.sync()
    pins.pin(world.carol.writer, world.carol.reader.tree.resolve(path))


def revoke_from_carol(world: World) -> None:
    rights.revoke(world.alice.writer, b"/media", [], "carol@media.collective", now=world.federation.clock.wall())
    world.federation.sync()


@pytest.mark.parametrize("is_file", [False, True])
async def test_a_pin_rests_and_can_be_removed_after_the_right_to_read_has_ended(world: World, is_file: bool) -> None:
    path = b"/media" + is_file * f"/{world.versions[0].hex()}".encode()
    pin_at_carol(world, path)
    holdings.lose(world.carol.writer, [(world.store, world.versions[0])])
    revoke_from_carol(world)
    service = PinService(world.carol, KeptCopies(world.carol, repair := Mock(), Mock()))
    await service.kept.tick(0.0)
    repair.fetch.assert_not_called()
    assert "no right to read" in (await service.pin(Mock(), control_pb2.PinRequest())).pins[0].reason
    assert not (await service.pin(Mock(), control_pb2.PinRequest(path=path, undo=True))).pins


@pytest.mark.parametrize("replicas", [1, 2])
async def test_a_member_that_is_gone_keeps_a_surplus_copy_only_while_it_is_needed(world: World, replicas: int) -> None:
    world.ask_for(2)
    await world.place()
    world.ask_for(replicas)
    await world.days_pass(world.carol, 9, frozenset({ALICE}))
    assert bool(world.disks[CAROL].chunks) == (replicas == 2)


async def test_fewer_copies_end_the_wait_for_a_member_that_cannot_take_one(world: World) -> None:
    put_versions(world.alice, world.store, 1, [ALICE, BOB, CAROL])
    world.ask_for(2)
    await Rebalancer(world.alice, lambda *wanted: [ALICE], refusing=lambda: {CAROL}).tick(0.0)
    assert list(holdings.members_lacking_copies(world.alice.writer)) == [BOB]


async def test_a_host_stays_one_until_it_knows_that_its_copies_were_released(world: World) -> None:
    world.alice.writer.choose_hosts = lambda *about: [BOB]
    releases = [feed_pb2.Release(version_id=version) for version in world.versions]
    world.alice.writer.append_store(world.store, feed_pb2.StorePublic(releases=releases))
    world.federation.exchange("alice", "bob")
    await world.days_pass(world.carol, 3)
    assert not world.disks[CAROL].chunks
    assert world.alice.reader.store(world.store).hosts == (BOB,)


async def test_a_revoked_reader_does_not_become_a_host(world: World) -> None:
    world.alice.writer.choose_hosts = lambda *about: [BOB]
    world.ask_for(2)
    await world.place()
    await world.days_pass(world.carol, 1)
    pin_at_carol(world)
    put_versions(world.alice, world.store, 1, [CAROL, ALICE])
    world.federation.sync()
    assert world.alice.reader.store(world.store).hosts == (BOB,)
    revoke_from_carol(world)
    assert world.alice.reader.store(world.store).hosts == (BOB,)


async def test_one_copy_is_enough_of_what_a_removed_member_wrote(world: World) -> None:
    world.versions = put_versions(world.alice, world.store, 1, [CAROL, ALICE, BOB])
    holdings.hold(world.alice.writer, world.store, world.versions)
    removal = feed_pb2.RemoveMember(member_domain=CAROL)
    world.alice.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
    world.ask_for(1)
    await world.place()
    assert world.placed() == {(ALICE,)}


async def test_a_lower_number_of_copies_counts_only_while_the_owner_is_in_step(world: World) -> None:
    world.ask_for(2)
    await world.place()
    world.ask_for(1)
    datastores.create_datastore(world.alice.writer, b"/media", 0, 3, {})
    assert not is_surplus_here(world.carol.writer, (world.store, world.versions[0]), {BOB})


def test_the_owner_keeps_its_copy_until_all_placed_members_hold_it(world: World) -> None:
    world.ask_for(1)
    overflow.leave(world.alice.writer, version := (world.store, world.versions[0]), [BOB, CAROL])
    assert not is_surplus_here(world.alice.writer, version, {ALICE, BOB})


async def test_a_surplus_copy_stays_while_the_owner_lacks_its_own(world: World) -> None:
    world.ask_for(2)
    await world.place()
    holdings.lose(world.alice.writer, [version := (world.store, world.versions[0])])
    world.ask_for(1)
    assert not is_surplus_here(world.carol.writer, version, EVERYBODY)


async def test_stating_a_copy_makes_no_host(world: World) -> None:
    world.alice.writer.choose_hosts = lambda *about: [BOB]
    world.ask_for(2)
    await world.place()
    await world.days_pass(world.carol, 1)
    holdings.hold(world.carol.writer, world.store, world.versions)
    world.federation.sync()
    assert world.alice.reader.store(world.store).hosts == (BOB,)


def test_an_absent_host_that_never_had_a_copy_is_dropped(world: World) -> None:
    store = datastores.create_datastore(world.alice.writer, b"/other", feed_pb2.MEDIA, 2, {}).feed_id
    put_versions(world.alice, store, 1, [ALICE, BOB])
    world.alice.writer.choose_hosts = lambda *about: [BOB]
    datastores.maintain(world.alice.writer, world.federation.clock.wall())
    assert world.alice.reader.store(store).hosts == (BOB,)


async def test_a_pin_that_waits_for_a_new_key_gives_no_advice_to_unpin(world: World) -> None:
    pin_at_carol(world)
    definition = datastores.definition_of(world.alice.writer, world.store)
    definition.key_name = store_keys.keep_key(world.alice.writer, world.store, os.urandom(32))
    world.alice.writer.publish(definition)
    world.federation.pull(world.alice, world.carol)
    assert not world.carol.reader.store(world.store).readable
    assert not (await PinService(world.carol, Mock()).pin(Mock(), control_pb2.PinRequest())).pins[0].reason
