"""Followers of DataStores that have had several snapshots, while rights and holders changed."""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

import pytest
from support.catalogs import TestFederation, a_layout, operation_id, put, put_film, tree_of
from support.memory import tmp_path as tmp_path

from collective.catalog import OfferedSnapshot, datastores, holdings
from collective.catalog.adopted_datastores import adopt_datastore
from collective.catalog.feeds.missing_snapshots import lacks_snapshot
from collective.catalog.feeds.rollback_check import mend
from collective.catalog.purge import purge
from collective.catalog.recovery.new_epochs import open_epoch
from collective.catalog.retention.needed_chunks import Garbage, find_unneeded
from collective.catalog.rights import revoke
from collective.catalog.snapshots import create, offers, truncate
from collective.catalog.snapshots.kept import hosted_copies, kept_snapshots
from collective.catalog.state.snapshot_blocks import blocks_here, keep_blocks
from collective.chunks import encrypt_key_page, page_name
from collective.chunks.index import ChunkIndex
from collective.core.errors import Conflict, Misconfigured, NotFound, Unreachable
from collective.health.orphaned_datastores import missing_snapshot_findings
from collective.transfer.content.ticket_client import RpcTicketProvider
from collective.transfer.feeds.snapshots import SnapshotMaker, Snapshots, SnapshotTaker
from collective.transfer.feeds.sync import EntryTaker
from collective.wire import control_pb2, feed_pb2

ALICE, BOB = "alice.media.collective", "bob.media.collective"


class Homes(SnapshotTaker):
    """bob hosts alice's DataStores; he fetches snapshots from her database."""

    def __init__(self, folder: Path) -> None:
        self.federation = TestFederation(folder)
        self.alice, self.bob = self.federation.add("alice"), self.federation.add("bob")
        self.alice.writer.choose_hosts = lambda feed, replicas, others: [BOB]
        super().__init__(self.bob, Mock(), Mock(), Mock(), Mock(), Mock(), folder)

    def create(self, path: bytes, keep_seconds: int = 0) -> bytes:
        settings = control_pb2.CreateDataStoreRequest(path=path, replicas=1, limits={"keep_seconds": keep_seconds})
        store = datastores.configure_datastore(self.alice.writer, settings)
        self.federation.sync()
        put(self.alice, path + b"/file")
        return store.feed_id

    def grant(self, path: bytes) -> None:
        datastores.grant(self.alice.writer, path, [feed_pb2.READ], "bob@media.collective")
        self.federation.sync()

    def snapshot(self, store: bytes, *members: str) -> int:
        """Placed on `members`, and held by alice and the first of them; its base."""
        base = create.fold(self.alice.writer, store)
        layouts = a_layout(members=members), a_layout(members=members)
        create.point_to(self.alice.writer, store, base, *layouts)
        holdings.hold(self.alice.writer, store, [layout.version_id for layout in layouts])
        self.bob.writer.member_responses.heads[ALICE, store] = base.seq
        return base.seq

    async def _fetch(self, offer: OfferedSnapshot, peer: str, *, encrypted: bool) -> None:
        place = offer.store_id, offer.base.seq
        blocks = list(blocks_here(self.alice.database, *place, encrypted=encrypted))
        if not blocks or (encrypted and not self.alice.reader.may_read(BOB, offer.store_id, 0)):
            raise NotFound("no such version here for you")
        keep_blocks(self.catalog.database, *place, blocks, encrypted=encrypted)


@pytest.fixture
def homes(tmp_path: Path) -> Iterator[Homes]:
    made = Homes(tmp_path)
    yield made
    made.federation.close()


async def test_a_host_gets_read_after_its_snapshot_was_released(homes: Homes) -> None:
    """It dropped no entries since, as when a follower is away."""
    store = homes.create(b"/media")
    homes.snapshot(store, BOB, ALICE)
    homes.federation.sync()
    await homes.tick(0)
    homes.snapshot(store, BOB, ALICE)
    homes.snapshot(store, BOB, ALICE)
    homes.bob.writer.member_responses.heads.clear()
    homes.grant(b"/media")
    await homes.tick(0)
    homes.federation.sync()
    assert tree_of(homes.bob) == tree_of(homes.alice)


@pytest.mark.parametrize("is_followed", [False, True])
async def test_a_reader_keeps_entries_for_the_trash(homes: Homes, is_followed: bool) -> None:
    """Until the next snapshot, or for as long as removed files."""
    store, now = homes.create(b"/media", keep_seconds=3600), homes.federation.clock.wall()
    homes.grant(b"/media")
    base = homes.snapshot(store, BOB, ALICE)
    homes.federation.sync()
    await homes.tick(now + 3599)
    assert homes.bob.reader.feed(store).dropped_seq == 0
    if is_followed:
        homes.snapshot(store, BOB, ALICE)
        homes.federation.sync()
    await homes.tick(now if is_followed else now + 3601)
    assert homes.bob.reader.feed(store).dropped_seq == base


@pytest.mark.parametrize("snapshots", [1, 2])
async def test_an_owner_that_keeps_entries_knows_that_a_host_needs_the_snapshot(homes: Homes, snapshots: int) -> None:
    store, now = homes.create(b"/media", keep_seconds=3600), homes.federation.clock.wall()
    owner = SnapshotTaker(homes.alice, Mock(), Mock(), Mock(), Mock(), Mock(), homes.folder)
    for _ in range(snapshots):
        homes.alice.writer.member_responses.heads[BOB, store] = homes.snapshot(store, BOB, ALICE)
        homes.federation.sync()
        await homes.tick(now)
        await owner.tick(now)
    assert homes.alice.reader.feed(store).dropped_seq < homes.bob.reader.feed(store).dropped_seq
    assert hosted_copies(homes.alice.reader, store, {BOB}) == 1
    newest = kept_snapshots(homes.alice.reader, store)[-1]
    holdings.lose(homes.bob.writer, [(store, version) for version in newest.holders])
    homes.federation.sync()
    await owner.tick(now)
    assert hosted_copies(homes.alice.reader, store, {BOB}) == 0


async def test_a_host_that_lost_read_does_not_ask_for_the_tree(homes: Homes) -> None:
    store = homes.create(b"/media")
    homes.grant(b"/media")
    revoke(homes.alice.writer, b"/media", [], "bob@media.collective", now=0)
    homes.snapshot(store, BOB, ALICE)
    homes.federation.sync()
    await homes.tick(0)
    assert homes.bob.reader.feed(store).dropped_seq == 0


async def test_a_snapshot_that_cannot_be_fetched_holds_up_no_other(homes: Homes) -> None:
    first, second = homes.create(b"/first"), homes.create(b"/second")
    homes.snapshot(first, BOB, ALICE)
    homes.alice.database.execute("DELETE FROM snapshot_blocks")
    base = homes.snapshot(second, BOB, ALICE)
    homes.federation.sync()
    with pytest.raises(NotFound):
        await homes.tick(0)
    assert homes.bob.reader.feed(second).dropped_seq == base


async def test_a_host_offers_the_snapshot_that_outlives_the_owner(homes: Homes) -> None:
    """The newest had not left the owner's home when that was lost."""
    store = homes.create(b"/media")
    homes.snapshot(store, BOB, ALICE)
    homes.federation.sync()
    await homes.tick(0)
    copied = offers.offer_for(homes.bob.writer, store, None)
    homes.snapshot(store, ALICE, BOB)
    homes.federation.sync()
    assert copied
    assert offers.offer_for(homes.bob.writer, store, None, entries_wanted=True) == copied


@pytest.mark.parametrize("placed", [(ALICE, BOB), (ALICE,)])
def test_entries_stay_until_the_second_copy_of_a_snapshot_is_made(homes: Homes, placed: tuple[str, ...]) -> None:
    """Also in a DataStore with one copy, and while no host has room."""
    homes.snapshot(homes.create(b"/media"), *placed)
    homes.federation.sync()
    assert offers.droppable(homes.bob.writer, 0) == []


def test_a_host_far_behind_is_offered_only_a_snapshot_with_a_copy(
    homes: Homes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(offers, "WORTH_ENTRIES", 1)
    store = homes.create(b"/media")
    homes.snapshot(store, ALICE)
    assert not offers.offer_for(homes.alice.writer, store, None)
    homes.snapshot(store, BOB, ALICE)
    assert offers.offer_for(homes.alice.writer, store, None)


def restore_alice(homes: Homes, database: dict[str, bytes]) -> None:
    """She goes on without bob."""
    homes.alice = homes.federation.restart("alice", database, "bob")
    homes.federation.exchange("alice")


def save_alice(homes: Homes) -> dict[str, bytes]:
    saved = homes.federation.saved_database("alice")
    homes.alice = homes.federation.catalogs["alice"]
    return saved


async def take_new_snapshot(homes: Homes, store: bytes) -> None:
    truncate.drop_entries(homes.alice.writer, store, homes.snapshot(store, ALICE))
    assert await homes.take(ALICE, offers.offer_for(homes.alice.writer, store, homes.bob.reader.head(store).position()))
    homes.federation.exchange("alice", "bob")


async def test_a_follower_with_a_longer_superseded_chain_starts_from_the_snapshot(homes: Homes) -> None:
    store = homes.create(b"/media")
    homes.grant(b"/media")
    old = save_alice(homes)
    for number in range(5):
        put(homes.alice, b"/media/%d" % number)
    homes.federation.sync()
    paths = set(tree_of(homes.alice))
    restore_alice(homes, old)
    await take_new_snapshot(homes, store)
    assert set(tree_of(homes.alice)) == set(tree_of(homes.bob)) == paths


async def test_superseded_entries_of_every_epoch_are_returned_after_a_snapshot(homes: Homes) -> None:
    store = homes.create(b"/media")
    old = save_alice(homes)
    put(homes.alice, b"/media/returned")
    open_epoch(homes.alice.writer, store)
    homes.federation.sync()
    restore_alice(homes, old)
    for number in range(5):
        put(homes.alice, b"/media/%d" % number)
    await take_new_snapshot(homes, store)
    assert b"/media/returned" in tree_of(homes.alice)


async def test_a_host_that_lost_read_starts_from_a_snapshot_whose_key_it_has(homes: Homes) -> None:
    store = homes.create(b"/media")
    homes.grant(b"/media")
    put(homes.alice, b"/media/more")
    truncate.drop_entries(homes.alice.writer, store, homes.snapshot(store, ALICE))
    revoke(homes.alice.writer, b"/media", [], "bob@media.collective", now=0)
    homes.federation.sync()
    assert await homes.take(ALICE, offers.offer_for(homes.alice.writer, store, None))
    homes.federation.sync()
    assert homes.bob.reader.head(store) == homes.alice.reader.head(store)


async def test_blocks_of_a_superseded_snapshot_do_not_stand_for_another_at_its_seq(homes: Homes) -> None:
    """bob had fetched the first one, and was stopped before he dropped entries."""
    store = homes.create(b"/media")
    old = save_alice(homes)
    put(homes.alice, b"/media/returned")
    base = homes.snapshot(store, BOB, ALICE)
    homes.federation.sync()
    await homes._fetch(*offers.droppable(homes.bob.writer, 0), ALICE, encrypted=False)
    restore_alice(homes, old)
    assert homes.snapshot(store, BOB, ALICE) == base
    homes.federation.sync()
    await homes.tick(0)
    his, hers = (list(blocks_here(home.database, store, base, encrypted=False)) for home in (homes.bob, homes.alice))
    assert homes.bob.reader.feed(store).dropped_seq == base
    assert his == hers


async def test_an_owner_whose_snapshot_is_lost_is_told_so_and_can_go_on(homes: Homes) -> None:
    store = homes.create(b"/media")
    homes.create(b"/other")
    homes.grant(b"/media")
    homes.snapshot(store, BOB, ALICE)
    homes.federation.sync()
    await homes.tick(0)
    alice = homes.catalog = homes.alice = homes.federation.restart("alice", {})
    homes.federation.sync()
    with pytest.raises(NotFound):
        await homes.take(BOB, offers.offer_for(homes.bob.writer, store, None))
    assert "waiting for the snapshot of /media:" in mend(alice.writer)
    assert f"--without {BOB}" in mend(alice.writer)
    assert "update those" in mend(alice.writer)
    alice = homes.federation.restart("alice", None, "bob")
    homes.federation.exchange("alice", "bob")
    assert not alice.writer.unverified_feeds()
    assert set(tree_of(alice)) == {b"/media", b"/other", b"/other/file"}
    assert b"/media/file" in tree_of(homes.bob)


async def test_an_unknown_snapshot_of_an_own_feed_stops_signing(homes: Homes) -> None:
    """alice's disk was restored with its kept heads. An entry on top of the snapshot's base would fork the feed."""
    store = homes.create(b"/media")
    homes.grant(b"/media")
    old = save_alice(homes)
    put(homes.alice, b"/media/more")
    homes.snapshot(store, BOB, ALICE)
    homes.federation.sync()
    await homes.tick(0)
    for feed in (store, homes.alice.writer.own_member_feed()):
        (homes.federation.folder("alice") / "heads" / feed.hex()).unlink()
    alice = homes.catalog = homes.federation.restart("alice", old)
    homes.alice = homes.bob  # the snapshot is fetched from his database
    assert not alice.writer.unverified_feeds()
    with pytest.raises(Conflict, match="nothing more is signed"):
        await homes.take(BOB, offers.offer_for(homes.bob.writer, store, None))
    assert alice.writer.is_unverified(store)


def test_files_of_interrupted_snapshots_are_deleted_at_the_start(tmp_path: Path) -> None:
    for name in ("1f3a-7-1", "1f3a-7-1.part"):
        (tmp_path / name).write_bytes(b"names in plaintext")
    Snapshots(Mock(folder=tmp_path), Mock(folder=tmp_path), Mock(), Mock())
    assert not list(tmp_path.iterdir())


async def test_a_home_can_offer_the_snapshot_that_it_just_started_from(homes: Homes) -> None:
    """The owner may lose its database before the next pull."""
    store = homes.create(b"/media")
    truncate.drop_entries(homes.alice.writer, store, homes.snapshot(store, ALICE))
    offer = offers.offer_for(homes.alice.writer, store, None)
    assert await homes.take(ALICE, offer)
    assert offers.offer_for(homes.bob.writer, store, None) == offer


@pytest.mark.parametrize("outcome", ["copied", "lost"])
def test_the_only_snapshot_at_another_home_stays_usable(homes: Homes, outcome: str) -> None:
    """bob has no room for the newest. One that is lost can get no copy, and is released in place of the older."""
    store, writer = homes.create(b"/media"), homes.alice.writer
    homes.snapshot(store, BOB, ALICE)
    older = holdings.snapshot_versions(writer)
    homes.snapshot(store, ALICE)
    homes.federation.sync()
    assert not create.due_for_snapshot(writer, 1)
    assert all(offer.public.version_id in older for offer in offers.droppable(homes.bob.writer, 0))
    newest = holdings.snapshot_versions(writer) - older
    if outcome == "lost":
        holdings.lose(writer, [(store, version) for version in newest])
    else:
        placements = [feed_pb2.Placement(version_id=version, members=[ALICE, BOB]) for version in newest]
        writer.append_store(store, feed_pb2.StorePublic(placements=placements))
        holdings.hold(homes.bob.writer, store, newest)
    homes.federation.sync()
    assert create.due_for_snapshot(writer, 1) == [store]
    homes.snapshot(store, ALICE)
    homes.federation.sync()
    stays, goes = (older, newest) if outcome == "lost" else (newest, older)
    assert stays < holdings.snapshot_versions(homes.bob.writer)
    assert set(homes.bob.database.column("SELECT version_id FROM versions WHERE released")) == goes


def test_a_lost_snapshot_is_replaced_at_once(homes: Homes) -> None:
    """Not at a removed member, whose copies never count: it would make one after the other."""
    store, writer = homes.create(b"/media"), homes.alice.writer
    homes.snapshot(store, ALICE)
    lost = min(holdings.snapshot_versions(writer))
    holdings.lose(writer, [(store, lost)])
    assert create.due_for_snapshot(writer, 1000) == [store]
    create.point_to(writer, store, create.fold(writer, store), a_layout(members=[ALICE]), a_layout(members=[ALICE]))
    assert lost not in holdings.snapshot_versions(writer)
    assert not create.due_for_snapshot(writer, 1000)
    writer.database.execute("UPDATE members SET removed = 1 WHERE domain = ?", ALICE)
    assert not create.due_for_snapshot(writer, 1000)


async def test_a_home_without_a_node_does_not_read_its_tree_for_a_snapshot(homes: Homes) -> None:
    homes.create(b"/media")
    nodes = Mock(for_writing=Mock(side_effect=Unreachable("no node")))
    tickets = Mock(upload=Mock(return_value=(b"", b"")))
    with pytest.raises(Unreachable):
        await SnapshotMaker(homes.alice, nodes, tickets, Mock(), Mock(), Mock(), homes.folder, 1).tick(0)
    assert not homes.alice.database.has("SELECT 1 FROM snapshot_blocks")


async def test_a_snapshot_opens_whose_entry_names_a_later_key() -> None:
    """As a release made it when a right was revoked meanwhile."""
    keys = [bytes([number]) * 32 for number in range(3)]
    page = encrypt_key_page(keys[1], [bytes(32)])
    catalog = Mock(**{"database.column.return_value": keys, "reader.pages.return_value": {}})
    taker = SnapshotTaker(catalog, *[Mock()] * 6)
    answers = [Unreachable("it is off"), [encrypt_key_page(keys[0], [bytes(32)])], [page]]
    with patch.object(RpcTicketProvider, "fetch_pages", side_effect=answers):
        offer = Mock(encrypted=Mock(key_pages=[page_name(page)]))
        assert await taker._key_that_opens(offer, ["absent", "lying", "honest"]) == keys[1]


def remove_alice(homes: Homes) -> None:
    removal = feed_pb2.RemoveMember(member_domain=ALICE)
    homes.alice.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
    homes.federation.sync()


async def test_a_recovery_asks_each_peer_for_entries_before_it_ends_without_a_feed(homes: Homes) -> None:
    """Its mounts would show the DataStore empty, though a peer has all entries."""
    store = homes.create(b"/media")
    remove_alice(homes)

    async def offering(*_: object) -> AsyncIterator[control_pb2.FollowReply]:
        yield control_pb2.FollowReply(feed_id=store, snapshot_entry=b"offer")

    taker = EntryTaker(homes.bob, Mock(), AsyncMock(), AsyncMock(side_effect=NotFound("it is lost")))
    with patch.object(EntryTaker, "_answers", side_effect=offering) as asked:
        for peer in ("carol.media.collective", "dave.media.collective"):
            assert not (await taker.pull(peer)).complete
            assert (await taker.pull(peer)).complete
            assert asked.call_args.args[1].entries_only


async def miss_a_snapshot(homes: Homes) -> tuple[bytes, bytes]:
    """bob's database is set back, he fails to fetch a snapshot, and restarts; the DataStore and the offer."""
    store = homes.create(b"/media")
    homes.grant(b"/media")
    old = homes.federation.saved_database("bob")
    film = put_film(homes.alice, b"/media/film", [ALICE, BOB])
    homes.federation.sync()
    holdings.hold(homes.federation.catalogs["bob"].writer, store, [film])
    homes.federation.sync()
    truncate.drop_entries(homes.alice.writer, store, homes.snapshot(store, BOB, ALICE))
    offer = offers.offer_for(homes.alice.writer, store, None)
    homes.catalog = homes.federation.restart("bob", old)
    with patch.object(homes, "_fetch", side_effect=NotFound("it is lost")), pytest.raises(NotFound):
        await homes.take(ALICE, offer)
    homes.catalog = homes.bob = homes.federation.restart("bob")
    homes.federation.exchange("alice", "bob")
    return store, offer


async def test_a_snapshot_is_known_to_be_missing_until_it_arrives(homes: Homes) -> None:
    store, offer = await miss_a_snapshot(homes)
    assert lacks_snapshot(homes.bob.reader, store)
    await homes.take(ALICE, offer)
    assert not lacks_snapshot(homes.bob.reader, store)


async def test_a_tree_that_lacks_its_snapshot_is_not_adopted(homes: Homes) -> None:
    """It would hide the present tree at every home."""
    store, _ = await miss_a_snapshot(homes)
    remove_alice(homes)
    with pytest.raises(Misconfigured, match="snapshot"):
        list(adopt_datastore(homes.bob.writer, homes.bob.reader.store(store), b"/media", 0))


async def test_unknown_chunks_stay_while_a_snapshot_is_missing_until_a_purge(homes: Homes) -> None:
    """They may be the last copies of a removed member's files."""

    def held_back_bytes() -> int:
        chunks, found = ChunkIndex(), Garbage()
        chunks.add(b"c" * 32, 100)
        list(find_unneeded(homes.bob.writer, chunks, set(), found, ()))
        return found.held_back_bytes

    await miss_a_snapshot(homes)
    remove_alice(homes)
    assert held_back_bytes() == 100
    assert list(missing_snapshot_findings(homes.bob.reader))
    list(purge(homes.bob.writer, ALICE, ()))
    assert held_back_bytes() == 0
    assert not list(missing_snapshot_findings(homes.bob.reader))


async def test_copies_are_not_stated_as_lost_for_want_of_a_snapshot(homes: Homes) -> None:
    await miss_a_snapshot(homes)
    assert not homes.bob.writer.unverified_feeds()
    assert homes.alice.database.column("SELECT held FROM stated_copies WHERE domain = ?", BOB) == [1]
