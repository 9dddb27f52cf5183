"""What homes store for each other is told as it is."""

from pathlib import Path

from support.catalogs import TestFederation, put_versions
from support.memory import tmp_path as tmp_path

from collective.catalog import datastores, holdings
from collective.catalog.hosted import counted_here, note_arrived, note_counted
from collective.health.space import pledges_document


def test_given_and_used_are_told_for_each_member(tmp_path: Path) -> None:
    federation = TestFederation(tmp_path)
    alice, bob = federation.add("alice"), federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/media", 0, 2, {}).feed_id
    federation.sync()
    versions = put_versions(alice, store, 3, [alice.own_domain, bob.own_domain], size_bytes=5000)
    federation.sync()
    assert pledges_document(bob.writer, 70)["given_bytes"] == 0  # none of it has arrived
    holdings.hold(bob.writer, store, versions[:2])
    federation.sync()
    (row,) = pledges_document(alice.writer, 0)["members"]  # type: ignore[misc]  # a list
    assert (row["member"], row["given_bytes"], row["used_bytes"]) == ("bob@media.collective", 0, 10_000)
    document = pledges_document(bob.writer, 70)
    assert (document["pledged_bytes"], document["given_bytes"]) == (70, 10_000)
    federation.close()


def test_a_copy_that_arrives_during_a_count_is_counted(tmp_path: Path) -> None:
    """The first one after all others were given up, which the count before still has."""
    federation = TestFederation(tmp_path)
    bob = federation.add("bob").writer
    note_counted(bob, 100, None)
    before = counted_here(bob)
    note_arrived(bob, 10)
    note_counted(bob, 0, before)
    assert counted_here(bob) == 10, "not less than nothing: a pledge would seem larger than it is"
    federation.close()
