"""Who holds what: only versions that a member named; each home derives the same, whatever came first."""

import os
import random

from support.catalogs import (
    TestFederation,
    below_target,
    check_copies,
    copies_to_send,
    operation_id,
    put_versions,
    rebuild,
    state_of,
)

from collective.catalog import Catalog, datastores, holdings, rights
from collective.catalog.queries.copy_totals import totals_at
from collective.wire import feed_pb2

ALICE, BOB, CAROL = (f"{name}.media.collective" for name in ("alice", "bob", "carol"))


def store_of(federation: TestFederation) -> tuple[Catalog, bytes]:
    alice = federation.catalogs["alice"]
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 2, {})
    federation.sync()
    return alice, store.feed_id


def last_statement(catalog: Catalog, store_id: bytes) -> feed_pb2.Holding:
    """What a member said last of a store."""
    stated = [
        operation.holding
        for entry in catalog.writer.entries_after(catalog.writer.own_member_feed(), 0)
        for operation in feed_pb2.MemberBody.FromString(feed_pb2.Entry.FromString(entry).public_part).operations
        if operation.HasField("holding") and operation.holding.feed_id == store_id
    ]
    return stated[-1]


def test_an_older_version_that_is_placed_on_a_home_does_not_count_before_it_arrived(federation: TestFederation) -> None:
    """carol has followed the feed for long when the files of before are placed on her."""
    federation.add("bob")
    carol = federation.add("carol")
    alice, store_id = store_of(federation)
    old, arrived = put_versions(alice, store_id, 2, [ALICE, BOB])
    federation.sync()
    placed = [feed_pb2.Placement(version_id=version, members=[ALICE, CAROL]) for version in (old, arrived)]
    alice.writer.append_store(store_id, feed_pb2.StorePublic(placements=placed))
    federation.sync()
    assert alice.reader.holders(store_id, old) == carol.reader.holders(store_id, old) == [ALICE]
    assert below_target(alice, store_id) == 2
    holdings.hold(carol.writer, store_id, [arrived])
    federation.sync()
    for catalog in federation.catalogs.values():
        assert catalog.reader.holders(store_id, old) == [ALICE]
        assert catalog.reader.holders(store_id, arrived) == [ALICE, CAROL]
        assert catalog.reader.placed_holders(store_id, [old, arrived, b"?"]) == {old: [ALICE], arrived: [ALICE, CAROL]}
    assert [*alice.reader.held_layouts(store_id, [old, arrived])] == sorted([old, arrived])
    assert [*carol.reader.held_layouts(store_id, [old, arrived])] == [arrived]
    assert copies_to_send(alice) == [(store_id, old, CAROL)]
    assert totals_at(alice.reader, CAROL).held == below_target(alice, store_id) == 1


def test_what_is_held_counts_however_much_is_on_its_way(federation: TestFederation) -> None:
    """The newest of 200 arrives first; the form for members without names stops before the sixty-fifth."""
    bob = federation.add("bob")
    alice, store_id = store_of(federation)
    versions = [put_versions(alice, store_id, 1, [ALICE, BOB])[0] for _ in range(100)]
    federation.sync()
    holdings.hold(bob.writer, store_id, [versions[-1]])
    federation.sync()
    assert alice.reader.holders(store_id, versions[-1]) == [ALICE, BOB]
    assert alice.reader.holders(store_id, versions[0]) == [ALICE]
    statement = last_statement(bob, store_id)
    assert list(statement.gained_versions) == [versions[-1]]
    assert sorted(statement.except_versions) == sorted(versions[:64])
    sixty_fifth = alice.database.row("SELECT seq FROM versions WHERE version_id = ?", versions[64])
    assert sixty_fifth == (statement.head.seq + 1,)
    position = alice.reader.heads()[store_id]
    assert alice.reader.holders_of_entry(store_id, position) == [ALICE, BOB], "its entries are there all the same"


def test_a_statement_without_names_counts_until_the_first_with_names(federation: TestFederation) -> None:
    """bob's home is updated after he held 20 versions; what he says then is the whole of it, once."""
    bob = federation.add("bob")
    alice, store_id = store_of(federation)
    versions = put_versions(alice, store_id, 20, [ALICE, BOB])
    federation.sync()
    with bob.database.change() as connection:  # as the version before did it
        connection.executemany("INSERT INTO held VALUES (?, ?)", [(store_id, version) for version in versions[:19]])
        head = bob.reader.heads()[store_id]
        statement = feed_pb2.Holding(feed_id=store_id, head=head, except_versions=versions[19:])
        bob.writer.append_member([feed_pb2.MemberOperation(id=operation_id(), holding=statement)])
        connection.execute("UPDATE meta SET value = 0 WHERE key = 'statements_compared'")
    federation.pull(bob, alice)
    assert [version for version in versions if alice.reader.holders(store_id, version) == [ALICE, BOB]] == versions[:19]
    check_copies(alice)
    federation.sync()
    assert sorted(last_statement(bob, store_id).gained_versions) == sorted(versions[:19])
    assert [version for version in versions if alice.reader.holders(store_id, version) == [ALICE, BOB]] == versions[:19]
    assert state_of(alice)["missing_copies"] == state_of(bob)["missing_copies"] == [(BOB, store_id, 2, versions[19])]


def test_a_home_on_an_older_database_states_what_it_holds_now(federation: TestFederation) -> None:
    """What it had heard it holds, and has no note of, is offered again; what it states by its note stays."""
    bob = federation.add("bob")
    alice, store_id = store_of(federation)
    early, late = put_versions(alice, store_id, 2, [ALICE, BOB])
    federation.sync()
    holdings.hold(bob.writer, store_id, [early])
    federation.sync()
    saved = federation.saved_database("bob")
    holdings.hold(federation.catalogs["bob"].writer, store_id, [late])
    federation.sync()
    assert copies_to_send(alice) == []
    federation.restart("bob", saved)
    federation.exchange("alice", "bob")
    assert alice.reader.holders(store_id, early) == [ALICE, BOB]
    assert alice.reader.holders(store_id, late) == [ALICE]
    assert copies_to_send(alice) == [(store_id, late, BOB)]


def test_lists_and_totals_follow_from_what_was_said_in_any_order(federation: TestFederation) -> None:
    """Versions, placements, releases, gains and losses at random; both forms; every home and a rebuild agree."""
    names = ("bob", "carol")
    for name in names:
        federation.add(name)
    alice, store_id = store_of(federation)
    rng = random.Random(12)
    versions: list[bytes] = []
    for _ in range(60):
        match rng.randrange(6):
            case 0 | 1:
                members = rng.choice([[ALICE, BOB], [ALICE, CAROL], [ALICE, BOB, CAROL], [BOB, ALICE]])
                versions += put_versions(alice, store_id, rng.randint(1, 4), members, rng.randint(1, 1 << 30))
            case 2 if versions:
                members = rng.sample([ALICE, BOB, CAROL], rng.randint(1, 3))
                placement = feed_pb2.Placement(version_id=rng.choice(versions), members=members)
                alice.writer.append_store(store_id, feed_pb2.StorePublic(placements=[placement]))
            case 3 if versions:
                alice.writer.append_store(
                    store_id, feed_pb2.StorePublic(releases=[feed_pb2.Release(version_id=rng.choice(versions))])
                )
            case 4 if versions:
                catalog = federation.catalogs[rng.choice(names)]
                some = rng.sample(versions, min(len(versions), 5))
                if rng.random() < 0.7:
                    holdings.hold(catalog.writer, store_id, some)
                else:
                    holdings.lose(catalog.writer, [(store_id, version) for version in some])
            case 5 if versions:
                catalog = federation.catalogs[rng.choice(names)]
                head = feed_pb2.Position(epoch_number=1, seq=rng.randint(1, alice.reader.heads()[store_id].seq))
                statement = feed_pb2.Holding(
                    feed_id=store_id, head=head, except_versions=[rng.choice(versions), os.urandom(16)]
                )
                catalog.writer.append_member([feed_pb2.MemberOperation(id=operation_id(), holding=statement)])
        if rng.random() < 0.3:
            federation.pull(*rng.sample(list(federation.catalogs.values()), 2))
            for catalog in federation.catalogs.values():
                check_copies(catalog)
    federation.sync()
    expected = state_of(alice)
    for name in names:
        told = state_of(federation.catalogs[name])
        assert all(
            told[table] == expected[table] for table in ("holdings", "stated_copies", "missing_copies", "placed_totals")
        )
    fresh = rebuild(federation, alice, federation.folder("rebuilt"))
    assert state_of(fresh) == expected
    fresh.close()


def test_not_all_of_many_hosts_state_each_change_at_once(federation: TestFederation) -> None:
    """Each statement is an entry that every home keeps. The others follow when a stream of changes rests."""
    hosts = [federation.add(name) for name in ("bob", "carol", "dave", "erin")]
    alice, store_id = store_of(federation)
    put_versions(alice, store_id, 1, [ALICE])
    for catalog in hosts:
        federation.pull(alice, catalog)
    began = federation.clock.monotonic()

    def stated_after(seconds: float) -> list[bool]:
        return [holdings.restate_holdings(one.writer, {store_id: began - seconds}) for one in hosts]

    assert stated_after(0.5) == [False] * 4
    assert stated_after(2) == [True, True, False, False]
    assert holdings.restate_holdings(hosts[2].writer, {store_id: began - 2}, away={BOB})
    assert stated_after(11) == [False, False, False, True]


def test_repair_begins_with_the_datastore_that_lacks_least(federation: TestFederation) -> None:
    alice = federation.catalogs["alice"]
    stores = [datastores.create_datastore(alice.writer, path, feed_pb2.MEDIA, 2, {}).feed_id for path in (b"/a", b"/b")]
    large, small = sorted(stores)
    for store_id, count in ((large, 2), (small, 1)):
        holdings.lose(alice.writer, [(store_id, one) for one in put_versions(alice, store_id, count, [ALICE])])
    assert [store_id for store_id, _ in holdings.versions_lost(alice.writer)] == [small, large, large]


def test_a_running_backup_does_not_put_off_the_statements_of_other_datastores(federation: TestFederation) -> None:
    bob = federation.add("bob")
    alice, media = store_of(federation)
    backup = datastores.create_datastore(alice.writer, b"/backups", feed_pb2.BACKUP, 2, {}).feed_id
    federation.sync()
    stated_at, behind = {}, []
    for _ in range(5):
        for store_id in (media, backup):
            put_versions(alice, store_id, 1, [ALICE])
        federation.pull(alice, bob)
        assert holdings.restate_holdings(bob.writer, stated_at)
        behind.append(alice.reader.head(media).seq - last_statement(bob, media).followed_seq)
        federation.clock.advance(0.6)
    assert behind == [0, 1, 0, 1, 0]


def test_a_backup_s_entry_is_stated_before_its_copy_arrives(federation: TestFederation) -> None:
    """The entry may also hold an inline file, whose fsync must not wait for a large file's transfer."""
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    store_id = datastores.create_datastore(alice.writer, b"/backups", feed_pb2.BACKUP, 2, {}).feed_id
    federation.sync()
    put_versions(alice, store_id, 1, [ALICE, BOB])
    federation.pull(alice, bob)
    assert holdings.restate_holdings(bob.writer, {store_id: federation.clock.monotonic()})
    assert last_statement(bob, store_id).followed_seq == alice.reader.head(store_id).seq


def test_rights_raise_the_settings_counter_and_an_acknowledged_copy_does_not(federation: TestFederation) -> None:
    """Gossip and key rotation go by that counter, at the owner's and at other homes."""
    bob = federation.add("bob")
    alice, store_id = store_of(federation)
    seen = [home.reader.settings_counter() for home in (alice, bob)]

    def raised() -> list[bool]:
        """Without maintenance, whose keys raise the counter too."""
        for source, target in ((alice, bob), (bob, alice)):
            federation.pull(source, target)
        before, seen[:] = list(seen), [home.reader.settings_counter() for home in (alice, bob)]
        return [new > old for old, new in zip(before, seen, strict=True)]

    versions = put_versions(alice, store_id, 1, [ALICE, BOB])
    assert raised() == [False, False]
    holdings.hold(bob.writer, store_id, versions)
    assert raised() == [False, False]
    assert alice.reader.holders(store_id, versions[0]) == [ALICE, BOB]
    datastores.grant(alice.writer, b"/media", [feed_pb2.WRITE], "bob@media.collective")
    assert raised() == [True, True]
    rights.revoke(alice.writer, b"/media", [], "bob@media.collective", now=federation.clock.wall())
    assert raised() == [True, True]
