"""The background work of a home does not grow with the DataStores of others."""

from contextlib import closing
from pathlib import Path
from unittest.mock import Mock, patch

from support.catalogs import TestFederation, put_versions
from support.memory import tmp_path as tmp_path

from collective.catalog import Catalog, datastores, holdings, maintenance
from collective.catalog.snapshots.offers import droppable
from collective.transfer.writes.number_stock import NumberStock
from collective.wire import feed_pb2


def share(owner: Catalog, path: bytes) -> bytes:
    store = datastores.create_datastore(owner.writer, path, feed_pb2.MEDIA, 2, {})
    datastores.grant(owner.writer, path, [feed_pb2.READ], "*@media.collective")
    return store.feed_id


async def test_an_idle_round_makes_no_query_for_each_datastore_of_a_friend(tmp_path: Path) -> None:
    with closing(TestFederation(tmp_path)) as federation:
        alice, bob = federation.add("alice"), federation.add("bob")
        queries, now = [], federation.clock.wall()
        for path in (b"/one", b"/two"):
            share(bob, path)
            federation.sync()
            with patch.object(alice.database, "rows", wraps=alice.database.rows) as rows:
                maintenance.maintain(alice.writer, now)
                droppable(alice.writer, now)
                alice.writer.own_heads()
                await NumberStock(alice, Mock(), alice.writer.own.coordinator_address, lambda member: 1).tick()
            queries.append(rows.call_count)
        assert queries[0] == queries[1]


def test_the_keys_of_a_datastore_are_checked_without_reading_the_grants_for_each_member(tmp_path: Path) -> None:
    with closing(TestFederation(tmp_path)) as federation:
        alice, readings = federation.add("alice"), []
        share(alice, b"/media")
        for name in ("bob", "carol"):
            federation.add(name)
            federation.sync()
            with patch.object(alice.reader, "grants_of", wraps=alice.reader.grants_of) as grants_of:
                datastores.maintain(alice.writer, federation.clock.wall())
            readings.append(grants_of.call_count)
        assert readings[0] == readings[1]


def test_a_copy_between_two_other_homes_starts_no_worker(tmp_path: Path) -> None:
    with closing(TestFederation(tmp_path)) as federation:
        alice, bob, carol = map(federation.add, ("alice", "bob", "carol"))
        put_versions(alice, share(alice, b"/media"), 1, [alice.own_domain, bob.own_domain])
        federation.sync()
        assert list(holdings.members_lacking_copies(alice.writer)) == [bob.own_domain]
        assert holdings.members_lacking_copies(carol.writer) == {}
