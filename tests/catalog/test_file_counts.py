"""Counting files costs what changed, and says what counting all of them says."""

import random

import pytest
from support.catalogs import TestFederation, check_counts, operation_id, put, put_versions, steps

from collective.catalog import Catalog, datastores, holdings
from collective.catalog.file_counts import LEAST_ONE_BY_ONE
from collective.wire import feed_pb2

ALICE, BOB, CAROL = (f"{name}.media.collective" for name in ("alice", "bob", "carol"))


@pytest.fixture
def alice(federation: TestFederation) -> Catalog:
    for name in ("bob", "carol"):
        federation.add(name)
    alice = federation.catalogs["alice"]
    datastores.create_datastore(alice.writer, b"/media", feed_pb2.BACKUP, 2, {})
    federation.sync()
    return alice


@pytest.mark.parametrize("seed", range(6))
def test_after_any_changes_the_counts_are_right(federation: TestFederation, alice: Catalog, seed: int) -> None:
    """Files come, change and go, and copies of them; each home counts after each change."""
    chance = random.Random(seed)
    (store,) = alice.reader.datastores()
    members = [ALICE, BOB, CAROL]
    versions: list[bytes] = []
    for step in range(12):
        match chance.randrange(6):
            case 0 | 1:
                homes = chance.sample(members, chance.randint(1, 3))
                versions += put_versions(alice, store.feed_id, chance.choice((1, 3)), [ALICE, *(set(homes) - {ALICE})])
            case 2:
                put(alice, b"/media/small %d" % chance.randrange(3), b"%d" % step)
            case 3 if versions:
                member = chance.choice(["bob", "carol"])
                placed = [feed_pb2.Placement(version_id=version, members=members) for version in versions[:2]]
                alice.writer.append_store(store.feed_id, feed_pb2.StorePublic(placements=placed))
                federation.sync()
                holdings.hold(federation.catalogs[member].writer, store.feed_id, chance.sample(versions, 1))
            case 4 if versions:
                holdings.lose(alice.writer, [(store.feed_id, chance.choice(versions))])
            case 5 if versions:
                name = versions.pop(chance.randrange(len(versions))).hex().encode()
                node = alice.reader.tree.find(b"/media/" + name)
                assert node is not None
                unlink = feed_pb2.Unlink(parent=1, name=name, inode=node.number)
                alice.writer.append_store(
                    store.feed_id, operations=[feed_pb2.TreeOperation(id=operation_id(), unlink=unlink)]
                )
        federation.sync()
        for catalog in federation.catalogs.values():
            check_counts(catalog, store.feed_id)


def test_a_change_that_did_not_happen_is_not_counted(alice: Catalog) -> None:
    (store,) = alice.reader.datastores()
    put_versions(alice, store.feed_id, 3, [ALICE])
    check_counts(alice, store.feed_id)

    def fail() -> None:
        with alice.database.change():
            put_versions(alice, store.feed_id, 2, [ALICE])
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail()
    check_counts(alice, store.feed_id)
    assert alice.file_counts.of(store.feed_id).files == 3


def test_a_commit_is_counted_as_soon_as_readers_see_it(alice: Catalog) -> None:
    (store,) = alice.reader.datastores()
    check_counts(alice, store.feed_id)
    counted = []
    alice.database.after_commit.insert(0, lambda: counted.append(alice.file_counts.of(store.feed_id).files))
    put_versions(alice, store.feed_id, 1, [ALICE])
    assert counted[-1] == 1


def test_counting_a_loss_costs_the_same_whatever_the_datastore_holds(alice: Catalog) -> None:
    """After a disk has died, thousands of losses are stated between two reports."""
    (store,) = alice.reader.datastores()

    def cost_after_adding(files: int) -> int:
        version, *_ = put_versions(alice, store.feed_id, files, [ALICE])
        alice.file_counts.of(store.feed_id)
        holdings.lose(alice.writer, [(store.feed_id, version)])
        return steps(alice, lambda: alice.file_counts.of(store.feed_id))

    few = cost_after_adding(1)
    assert cost_after_adding(500) < few + 500


def test_many_changes_are_read_in_one_go(alice: Catalog) -> None:
    (store,) = alice.reader.datastores()
    check_counts(alice, store.feed_id)
    put_versions(alice, store.feed_id, 2 * LEAST_ONE_BY_ONE, [ALICE, BOB])
    check_counts(alice, store.feed_id)


def test_a_lost_file_that_was_removed_lacks_no_copy(alice: Catalog) -> None:
    """Removing it is the remedy that `status` names, so the warning ends with it."""
    (store,) = alice.reader.datastores()
    lost, kept = put_versions(alice, store.feed_id, 2, [ALICE])
    holdings.lose(alice.writer, [(store.feed_id, lost)])
    assert alice.file_counts.of(store.feed_id).versions_with_fewer(1, [ALICE, BOB]) == 1
    for version in (lost, kept):
        node = alice.reader.tree.find(b"/media/" + version.hex().encode())
        assert node is not None
        unlink = feed_pb2.Unlink(parent=1, name=version.hex().encode(), inode=node.number)
        alice.writer.append_store(store.feed_id, operations=[feed_pb2.TreeOperation(id=operation_id(), unlink=unlink)])
    counts = alice.file_counts.of(store.feed_id)
    assert counts.versions_with_fewer(1, [ALICE, BOB]) == 0
    assert counts.versions_with_fewer(2, [ALICE, BOB]) == 1
