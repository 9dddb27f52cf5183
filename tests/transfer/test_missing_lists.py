"""A version whose list of chunks is missing keeps what it may list, and stops no other deletion."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from simulation.disks import Disk
from support.catalogs import TestFederation, a_layout, commit_path, operation_id, put_versions
from support.memory import tmp_path as tmp_path

from collective.catalog import Catalog, datastores, holdings, maintenance
from collective.catalog.adopted_datastores import adopt_datastore
from collective.catalog.holdings import versions_with_chunks
from collective.catalog.hosted import hosted_here
from collective.catalog.recovery import return_entries
from collective.catalog.retention.running_time import DAY_SECONDS, note_running
from collective.catalog.snapshots import create
from collective.cli.report_text import returning_lines
from collective.core.errors import Conflict, NotFound
from collective.core.layout import ChunkReference
from collective.health.finding import Finding
from collective.health.space import ReturningSpace
from collective.transfer.api.trash import TrashService
from collective.transfer.deletion.rounds import Deletion
from collective.transfer.nodes.chunk_guard import ChunkGuard
from collective.wire import control_pb2, feed_pb2

SIZE_BYTES = 5000


class World:
    """Three homes with a DataStore each, all of which bob hosts. The disk and the deletion are his."""

    def __init__(self, folder: Path) -> None:
        self.federation = TestFederation(folder)
        self.alice, self.bob, self.carol = (self.federation.add(name) for name in ("alice", "bob", "carol"))
        self.stores = {
            name: datastores.create_datastore(home.writer, b"/" + name.encode(), feed_pb2.MEDIA, 3, {}).feed_id
            for name, home in self.federation.catalogs.items()
        }
        self.federation.sync()
        self.disk: Any = Disk()
        self.deletion = Deletion(self.bob, self.disk, ChunkGuard(), frozenset, rest_seconds=0.0)

    def store_of(self, owner: Catalog) -> bytes:
        return self.stores[owner.own_domain.split(".")[0]]

    def chunk(self) -> bytes:
        """One more on the disk."""
        self.disk.chunks[id_ := os.urandom(32)] = SIZE_BYTES
        return id_

    def file(self, owner: Catalog, *chunks: bytes, writer: Catalog | None = None) -> feed_pb2.Layout:
        """Placed on bob, who has no page of it yet unless he is its owner."""
        members = [(writer or owner).own_domain, self.bob.own_domain]
        store = self.store_of(owner)
        (version,) = put_versions(owner, store, 1, members, chunks=[ChunkReference(id_, SIZE_BYTES) for id_ in chunks])
        self.federation.sync()
        return owner.reader.layout(store, version)

    def send_pages(self, owner: Catalog, layout: feed_pb2.Layout) -> None:
        holdings.put_pages(self.bob.writer, owner.reader.pages([*layout.pages, *layout.key_pages]))

    def held(self, owner: Catalog, chunk: bytes) -> feed_pb2.Layout:
        """A file that bob holds."""
        layout = self.file(owner, chunk)
        self.send_pages(owner, layout)
        holdings.hold(self.bob.writer, self.store_of(owner), [layout.version_id])
        return layout

    def append(self, owner: Catalog, **parts: Any) -> None:
        owner.writer.append_store(self.store_of(owner), feed_pb2.StorePublic(**parts))
        self.federation.sync()

    def released(self, owner: Catalog, chunk: bytes | None = None) -> bytes:
        """The chunk of a file that bob held, and that its owner released."""
        chunk = chunk or self.chunk()
        self.append(owner, releases=[feed_pb2.Release(version_id=self.held(owner, chunk).version_id)])
        return chunk

    def findings(self) -> list[Finding]:
        return list(ReturningSpace(self.bob, self.deletion).findings())

    async def days_pass(self, days: int) -> None:
        for _ in range(days):
            await self.deletion.sweep()
            note_running(self.bob.writer, DAY_SECONDS)


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    made = World(tmp_path)
    try:
        yield made
    finally:
        made.federation.close()


async def test_an_owner_who_names_a_host_as_writer_stops_no_deletion_of_others(world: World) -> None:
    """The version's pages exist nowhere. The host's own files and a third member's give their space back."""
    world.append(world.alice, layouts=[a_layout(members=[world.bob.own_domain])])
    needed = world.chunk()
    world.held(world.carol, needed)
    world.released(world.bob)
    world.released(world.carol)
    await world.days_pass(2)
    assert set(world.disk.chunks) == {needed}


@pytest.mark.parametrize("is_released", [False, True])
async def test_nor_one_who_names_a_page_that_is_no_list(world: World, is_released: bool) -> None:
    needed = world.chunk()
    layout = a_layout(members=[world.bob.own_domain], pages=world.held(world.alice, needed).key_pages)
    releases = [feed_pb2.Release(version_id=layout.version_id)] if is_released else []
    world.append(world.alice, layouts=[layout], releases=releases)
    world.released(world.bob)
    await world.days_pass(2)
    assert set(world.disk.chunks) == {needed}
    assert versions_with_chunks(world.bob.writer, [needed])[needed], "nor the repair of a broken chunk"


async def test_a_surplus_copy_of_another_member_goes_all_the_same(world: World) -> None:
    world.append(world.alice, layouts=[a_layout(members=[world.bob.own_domain])])
    version = world.held(world.carol, world.chunk()).version_id
    world.append(world.carol, placements=[feed_pb2.Placement(version_id=version, members=[world.carol.own_domain])])
    world.deletion.in_step = lambda: {world.carol.own_domain}
    await world.days_pass(8)
    assert not world.disk.chunks


async def test_what_a_lost_list_may_name_stays_until_the_list_is_back(world: World) -> None:
    """bob did write the file. One of its chunks is listed by nothing, the other by a released version of the same
    owner, and by one of carol's. What stays meanwhile takes room from what he offers to others."""
    alone, shared, left_over = world.chunk(), world.released(world.alice), world.chunk()
    world.released(world.carol, shared)
    lost = world.file(world.alice, alone, shared, writer=world.bob)
    await world.days_pass(9)
    assert set(world.disk.chunks) == {alone, shared, left_over}
    assert hosted_here(world.bob.writer) == 3 * SIZE_BYTES
    (finding,) = world.findings()
    assert world.alice.own_domain in finding.message

    world.send_pages(world.alice, lost)
    await world.days_pass(8)
    assert set(world.disk.chunks) == {alone, shared}
    assert hosted_here(world.bob.writer) == 2 * SIZE_BYTES
    assert not world.findings()


async def test_so_does_what_a_removed_member_released(world: World) -> None:
    """Whoever adopts its DataStore goes on with the same chunks."""
    shared = world.released(world.carol)
    world.alice.writer.publish_root(feed_pb2.RemoveMember(member_domain=world.carol.own_domain))
    world.federation.pull(world.alice, world.bob)
    del world.federation.catalogs["carol"]
    world.carol.close()
    world.file(world.alice, shared, alone := world.chunk(), writer=world.bob)
    await world.days_pass(9)
    assert set(world.disk.chunks) == {shared, alone}


async def test_a_list_missing_in_an_own_datastore_stops_the_round(world: World) -> None:
    """`status` shows the message alone, so that has the remedy."""
    world.append(world.bob, layouts=[a_layout(members=[world.bob.own_domain])])
    with pytest.raises(NotFound, match=r"list of chunks was lost.*collective federation remove"):
        await world.deletion.sweep()


@pytest.mark.parametrize("is_adopted", [True, False])
async def test_status_names_an_own_file_whose_list_is_lost_until_it_is_given_up(world: World, is_adopted: bool) -> None:
    """An adopted one holds back only what it may list, and the adopter's own chunks take nothing of his pledge."""
    bob, alone, others = world.bob, world.chunk(), {world.released(world.bob), world.released(world.alice)}
    if is_adopted:
        datastores.grant(world.carol.writer, b"/carol", [feed_pb2.READ], "bob@media.collective")
        hers, tree = world.released(world.carol), world.carol.reader.tree
        ((name, _),) = tree.list(tree.resolve(b"/carol").ino)
        commit_path(
            world.carol, operation_id(world.carol.own_domain), control_pb2.RemovePath(path=b"/carol/" + name), ""
        )
        lost = world.file(world.carol, alone, hers, his := world.chunk(), moved := world.chunk())
        world.alice.writer.publish_root(feed_pb2.RemoveMember(member_domain=world.carol.own_domain))
        world.federation.catalogs.pop("carol").close()
        world.federation.sync()
        list(adopt_datastore(bob.writer, bob.reader.store(world.stores["carol"]), b"/carol", 0.0))
        world.stores["bob"] = bob.reader.tree.datastore_at(b"/carol")[0].feed_id
        world.released(bob, his)
        adopted = world.stores["bob"]
        world.stores["bob"] = datastores.create_datastore(bob.writer, b"/from-folder", 0, 1, {}).feed_id
        world.released(bob, moved)  # an edited file, after the lists of its adopted version were dropped
        world.stores["bob"] = adopted
        await world.days_pass(9)
        assert set(world.disk.chunks) == {alone, hers, his, moved}
        assert hosted_here(bob.writer) == 2 * SIZE_BYTES
    else:
        lost = world.file(bob, alone)
        bob.database.execute("DELETE FROM pages WHERE name = ?", lost.pages[0])
        with pytest.raises(NotFound):
            await world.deletion.sweep()
        assert not world.findings(), "the search for its list has not ended"
        holdings.lose(bob.writer, [(world.store_of(bob), lost.version_id)])
        with pytest.raises(NotFound):
            await world.deletion.sweep()
        assert set(world.disk.chunks) == {alone, *others}
    path = bob.reader.tree.committed().path_of_version(world.store_of(bob), lost.version_id)
    (finding,) = world.findings()
    assert path.decode() in finding.message
    commit_path(bob, operation_id(bob.own_domain), control_pb2.RemovePath(path=path), "")
    assert world.findings() == [finding]
    caller: Any = None
    await TrashService(bob, world.deletion).empty(caller, control_pb2.EmptyTrashRequest(path=path, with_versions=True))
    assert not world.findings()
    await world.days_pass(8)
    assert not world.disk.chunks


async def test_an_older_snapshot_whose_list_is_lost_is_replaced(world: World) -> None:
    """It stops every round, and no command can give it up."""
    writer, store = world.bob.writer, world.store_of(world.bob)

    def make_snapshot(**fields: Any) -> list[feed_pb2.Layout]:
        layouts = [a_layout(members=[writer.own_domain], **fields) for _ in range(2)]
        create.point_to(writer, store, create.fold(writer, store), *layouts)
        return layouts

    pages = world.held(world.bob, needed := world.chunk()).pages
    older = make_snapshot()
    make_snapshot(pages=pages)
    holdings.lose(writer, [(store, layout.version_id) for layout in older])
    world.released(world.alice)
    with pytest.raises(NotFound):
        await world.deletion.sweep()
    assert create.due_for_snapshot(writer, 1000) == [store]
    make_snapshot(pages=pages)
    assert not create.due_for_snapshot(writer, 1000)
    await world.days_pass(2)
    assert set(world.disk.chunks) == {needed}


def open_epoch(world: World) -> None:
    """alice loses an entry that bob has, and goes on without him. He has not handed it back."""
    old = world.federation.saved_database("alice")
    world.alice = world.federation.catalogs["alice"]
    world.append(world.alice, layouts=[a_layout(members=[world.alice.own_domain])])
    world.alice = world.federation.restart("alice", old, "bob", "carol")
    maintenance.maintain(world.alice.writer, world.federation.clock.wall())
    world.federation.pull(world.alice, world.bob)


async def test_an_owner_who_takes_no_entries_back_stops_no_deletion_of_others(world: World) -> None:
    """What those entries may need stays until the owner has them: its own chunks, and those that nothing lists."""
    hers, unlisted = world.released(world.alice), world.chunk()
    world.released(world.bob)
    world.released(world.carol)
    open_epoch(world)
    await world.days_pass(9)
    assert set(world.disk.chunks) == {hers, unlisted}
    (finding,) = world.findings()
    assert world.alice.own_domain in finding.message

    for superseded in return_entries.superseded_entries(world.bob.writer):
        return_entries.note_returned(world.bob.writer, superseded)
    await world.days_pass(8)
    assert not world.disk.chunks


async def test_a_round_that_a_new_epoch_stops_names_its_owner(world: World) -> None:
    world.released(world.bob)
    await world.days_pass(1)
    list_chunks = world.disk.chunks_after

    async def list_during_an_epoch(node: object, after: bytes) -> object:
        if not after:
            open_epoch(world)
        return await list_chunks(node, after)

    world.disk.chunks_after = list_during_an_epoch
    with pytest.raises(Conflict, match=world.alice.own_domain):
        await world.deletion.sweep()
    assert world.disk.chunks


async def test_chunks_that_another_owner_names_stay_until_it_releases_them(world: World) -> None:
    """alice's version has the pages of a file of bob's, which he has released."""
    chunk = world.chunk()
    his = world.held(world.bob, chunk)
    hers = a_layout(members=[world.alice.own_domain, world.bob.own_domain], pages=his.pages)
    world.append(world.alice, layouts=[hers])
    world.append(world.bob, releases=[feed_pb2.Release(version_id=his.version_id)])
    await world.days_pass(9)
    assert set(world.disk.chunks) == {chunk}
    world.append(world.alice, releases=[feed_pb2.Release(version_id=hers.version_id)])
    await world.days_pass(2)
    assert not world.disk.chunks


async def test_status_names_a_dead_node_and_its_remedy_until_that_is_applied(world: World) -> None:
    """No round has counted what could come back, and the next one is minutes away."""
    space = ReturningSpace(world.bob, world.deletion)

    def lines() -> list[str]:
        return list(returning_lines(space.document()))

    key = world.bob.reader.own_member_record().wrapping_key
    world.bob.writer.publish(feed_pb2.Card(wrapping_key=key, nodes=[{"address": "node-02@bob.media.collective"}]))
    with pytest.raises(Conflict) as stopped:
        await world.deletion.sweep()
    world.deletion.pause(stopped.value, 0.0)
    (line,) = lines()
    assert line.endswith("collective enroll revoke node-02")
    world.bob.writer.publish(feed_pb2.Card(wrapping_key=key))
    assert not lines()
    world.deletion.pause(Conflict("something changed"), 0.0)
    assert "something changed" in lines()[0]


def test_the_remedy_for_a_lost_list_says_how_to_unlock_an_append_only_datastore(world: World) -> None:
    world.deletion.lost_lists = [(world.store_of(world.bob), world.file(world.bob, world.chunk()).version_id)]
    assert "append-only" not in world.findings()[0].mend
    request = control_pb2.CreateDataStoreRequest(path=b"/bob", limits={"append_only": True})
    datastores.configure_datastore(world.bob.writer, request)
    assert "collective datastore set /bob --no-append-only" in world.findings()[0].mend
