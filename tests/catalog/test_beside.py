"""Trees made anew in slices: what shows stays until the new one is whole, others' changes go in between."""

import pytest
from support.catalogs import TestFederation, put, state_of, tree_of

from collective.catalog import Catalog, GoesBack, datastores, maintenance
from collective.catalog.retention.pins import pin, pinned
from collective.catalog.snapshots import load, truncate
from collective.catalog.snapshots.create import fold
from collective.catalog.state import shadow_tree
from collective.catalog.state.snapshot_blocks import TREE_TABLES, blocks_here, keep_blocks
from collective.wire import feed_pb2


@pytest.fixture(autouse=True)
def small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shadow_tree, "BLOCKS_PER_SLICE", 1)
    monkeypatch.setattr(shadow_tree, "BYTES_PER_SLICE", 1)
    monkeypatch.setattr(shadow_tree, "SWEPT_PER_SLICE", 1)
    monkeypatch.setattr(truncate, "SWEPT_PER_SLICE", 1)


@pytest.fixture
def two(federation: TestFederation) -> tuple[TestFederation, bytes]:
    """alice's DataStore with a few files, followed by bob and carol; carol has one of her own."""
    federation.add("bob")
    federation.add("carol")
    alice = federation.catalogs["alice"]
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "*@*.collective")
    datastores.create_datastore(federation.catalogs["carol"].writer, b"/own", 0, 0, {})
    for number in range(5):
        put(alice, b"/media/folder/%d" % number)
    federation.exchange("alice", "bob", "carol")
    return federation, alice.reader.store(alice.reader.datastores()[0].feed_id).feed_id


def left_over(catalog: Catalog) -> int:
    """Rows of trees that no feed shows."""
    return sum(
        int(
            str(
                catalog.database.rows(
                    f"SELECT count(*) FROM {table.table} WHERE {table.whose} NOT IN (SELECT tree FROM feeds)"
                )[0][0]
            )
        )
        for table in TREE_TABLES
    )


def swept(catalog: Catalog) -> None:
    while maintenance.sweep(catalog.writer):
        continue


def kept_blocks(federation: TestFederation, name: str, store: bytes) -> int:
    """A snapshot of alice's store as it is, its blocks at another member; the base."""
    alice, other = federation.catalogs["alice"], federation.catalogs[name]
    base = fold(alice.writer, store).seq
    for encrypted in (False, True):
        keep_blocks(
            other.database,
            store,
            base,
            blocks_here(alice.database, store, base, encrypted=encrypted),
            encrypted=encrypted,
        )
    return base


def test_a_snapshot_shows_when_it_is_whole(two: tuple[TestFederation, bytes]) -> None:
    """carol is far behind: until the last slice she lists what she did, and writes in between; then everything."""
    federation, store = two
    alice, carol = federation.catalogs["alice"], federation.catalogs["carol"]
    for number in range(5, 10):
        put(alice, b"/media/folder/%d" % number)
    base = kept_blocks(federation, "carol", store)
    before = {path: node for path, node in tree_of(carol).items() if path.startswith(b"/media")}
    steps = load.start_from(carol.writer, store, alice.own_domain, base, with_encrypted=True)
    taken = 0
    for taken, _ in enumerate(steps, 1):
        assert {path: node for path, node in tree_of(carol).items() if path.startswith(b"/media")} == before
        swept(carol)  # what is in the making is not left over
        put(carol, b"/own/%d" % taken)
    assert taken > len(TREE_TABLES) // 2, "in slices"
    assert {path for path in tree_of(carol) if path.startswith(b"/media")} == {
        path for path in tree_of(alice) if path.startswith(b"/media")
    }
    assert left_over(carol) > 0
    swept(carol)
    assert left_over(carol) == 0
    assert carol.database.rows("SELECT * FROM loose_trees") == []


def test_what_is_interrupted_counts_for_nothing(two: tuple[TestFederation, bytes]) -> None:
    """A snapshot that was loaded in part is swept; every table is as before, and entries are followed as ever."""
    federation, store = two
    alice, carol = federation.catalogs["alice"], federation.catalogs["carol"]
    before = state_of(carol)
    put(alice, b"/media/later")
    base = kept_blocks(federation, "carol", store)
    steps = load.start_from(carol.writer, store, alice.own_domain, base, with_encrypted=True)
    for _ in range(4):
        next(steps)
    assert left_over(carol) > 0
    steps.close()  # type: ignore[attr-defined]  # a generator
    swept(carol)
    assert left_over(carol) == 0
    assert state_of(carol) == before
    federation.exchange("alice", "carol")
    assert tree_of(carol)[b"/media/later"] == tree_of(alice)[b"/media/later"]


def test_going_back_in_slices(two: tuple[TestFederation, bytes]) -> None:
    """alice wakes up on an older database: bob makes the earlier tree beside, then takes her entry; both are level."""
    federation, store = two
    bob = federation.catalogs["bob"]
    old = federation.saved_database("alice")
    put(federation.catalogs["alice"], b"/media/lost-and-found")
    federation.exchange("alice", "bob")
    alice = federation.restart("alice", old, "bob", "carol")
    maintenance.maintain(alice.writer, federation.clock.wall())
    (opening, *_) = alice.writer.entries_beyond(store, bob.reader.heads()[store])
    before = tree_of(bob)
    with pytest.raises(GoesBack) as told:
        bob.receiver.receive(opening, at_once=False)
    shown = [tree_of(bob) == before for _ in bob.receiver.go_back(told.value)]
    assert all(shown)
    assert len(shown) >= 5, "an entry each"
    assert bob.receiver.receive(opening, at_once=False)
    federation.exchange("alice", "bob")
    assert tree_of(bob) == tree_of(alice)
    assert b"/media/lost-and-found" in tree_of(bob)
    for name in ("inodes", "links", "operations", "refused", "epochs"):
        assert state_of(bob)[name] == state_of(alice)[name], name
    swept(bob)
    assert left_over(bob) == 0


def test_entries_whose_key_came_later_are_opened_in_slices(federation: TestFederation) -> None:
    """bob has the entries before the key: each round of care opens some, until all are open."""
    bob = federation.add("bob")
    alice = federation.catalogs["alice"]
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    store = alice.reader.datastores()[0].feed_id
    for number in range(4):
        put(alice, b"/media/%d" % number)
    federation.exchange("alice", "bob")  # bob hosts it, and cannot open it
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "*@bob.media.collective")
    maintenance.maintain(alice.writer, federation.clock.wall())
    federation.pull(alice, bob)
    rounds = 0
    while bob.writer.applier.waits_to_be_opened(store) or not rounds:
        assert maintenance.maintain(bob.writer, federation.clock.wall())
        rounds += 1
    assert rounds > 3
    federation.exchange("alice", "bob")
    assert tree_of(bob) == tree_of(alice)


def test_a_host_goes_back_without_a_tree(federation: TestFederation) -> None:
    """bob hosts what he cannot read, from a snapshot on: he takes entries back like anybody."""
    bob = federation.add("bob")
    alice = federation.catalogs["alice"]
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    store = alice.reader.datastores()[0].feed_id
    federation.exchange("alice", "bob")  # bob hosts it
    put(alice, b"/media/first")
    base = fold(alice.writer, store).seq
    keep_blocks(bob.database, store, base, blocks_here(alice.database, store, base, encrypted=False), encrypted=False)
    for _ in load.start_from(bob.writer, store, alice.own_domain, base, with_encrypted=False):
        continue
    old = federation.saved_database("alice")
    put(federation.catalogs["alice"], b"/media/lost-and-found")
    federation.exchange("alice", "bob")
    alice = federation.restart("alice", old, "bob")
    maintenance.maintain(alice.writer, federation.clock.wall())
    federation.exchange("alice", "bob")
    assert bob.reader.heads()[store] == alice.reader.heads()[store]
    assert b"/media/lost-and-found" in tree_of(alice)
    assert state_of(bob)["epochs"] == state_of(alice)["epochs"]


def test_pins_outlive_a_start_from_a_snapshot(two: tuple[TestFederation, bytes]) -> None:
    federation, store = two
    alice, carol = federation.catalogs["alice"], federation.catalogs["carol"]
    for path in (b"/media/folder", b"/own"):
        pin(carol.writer, carol.reader.tree.resolve(path))
    put(alice, b"/media/later")
    base = kept_blocks(federation, "carol", store)
    list(load.start_from(carol.writer, store, alice.own_domain, base, with_encrypted=True))
    assert {one.path for one in pinned(carol.writer)} == {b"/media/folder", b"/own"}


def test_pins_outlive_a_rollback_of_the_owners_feed(two: tuple[TestFederation, bytes]) -> None:
    federation, _ = two
    bob = federation.catalogs["bob"]
    pin(bob.writer, bob.reader.tree.resolve(b"/media/folder"))
    old = federation.saved_database("alice")
    put(federation.catalogs["alice"], b"/media/lost-and-found")
    federation.exchange("alice", "bob")
    alice = federation.restart("alice", old, "bob", "carol")
    maintenance.maintain(alice.writer, federation.clock.wall())
    federation.exchange("alice", "bob")
    assert [one.path for one in pinned(bob.writer)] == [b"/media/folder"]
