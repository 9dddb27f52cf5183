"""What a home keeps of others' files: it stays while it is pinned, and goes along when it is renamed."""

import pytest
from support.catalogs import FEDERATION, TestFederation, put_film, put_versions, steps
from support.memory import held_bytes

from collective.catalog import datastores, holdings
from collective.catalog.retention.pins import missing_versions, pin, pinned, pinned_versions, unpin
from collective.catalog.retention.surplus_copies import is_surplus_here
from collective.core import spool
from collective.wire import feed_pb2


def test_a_pinned_copy_of_a_friends_file_stays_until_it_is_unpinned(federation: TestFederation) -> None:
    federation.add("bob")
    alice, bob = federation.catalogs["alice"], federation.catalogs["bob"]
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {}).feed_id
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "bob@media.collective")
    (version,) = put_versions(alice, store, 1, [alice.own_domain])
    federation.sync()
    (media,) = [one for one in bob.reader.datastores() if one.feed_id == store]
    folder = bob.reader.tree.resolve(media.path, alice.own_domain)
    pin(bob.writer, folder)
    pin(bob.writer, folder)
    (one,) = pinned(bob.writer)
    assert one.path == media.path
    assert [found for found, _ in pinned_versions(bob.writer, one)] == [version]
    assert [found for found, _ in missing_versions(bob.writer, one)] == [version]
    holdings.hold(bob.writer, store, [version])
    federation.sync()
    assert bob.own_domain in bob.reader.holders(store, version)
    assert not missing_versions(bob.writer, one)
    assert alice.reader.holders(store, version) == [alice.own_domain], (
        "the owner counts on the copies that it asked for"
    )
    in_step = {alice.own_domain}
    assert not is_surplus_here(bob.writer, (store, version), in_step)
    assert unpin(bob.writer, folder)
    assert not unpin(bob.writer, folder)
    assert pinned(bob.writer) == []
    assert is_surplus_here(bob.writer, (store, version), in_step)


def test_a_pin_covers_the_datastores_of_its_owner_inside_the_folder(federation: TestFederation) -> None:
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    for path in (b"/media", b"/media/kids", b"/media-old"):
        datastores.create_datastore(alice.writer, path, feed_pb2.MEDIA, 1, {})
        datastores.grant(alice.writer, path, [feed_pb2.READ], f"bob@{FEDERATION}")
    datastores.create_datastore(bob.writer, b"/media/own", feed_pb2.MEDIA, 1, {})
    federation.sync()
    pin(bob.writer, bob.reader.tree.resolve(b"/media", alice.own_domain))
    assert {one.path for one in pinned(bob.writer)} == {b"/media", b"/media/kids"}


@pytest.mark.parametrize(
    ("paths", "left"),
    [
        ([b"/media"], set()),
        ([b"/media/kids/old", b"/media"], {b"/media/kids/old"}),
        ([b"/media", b"/media/kids"], {b"/media/kids", b"/media/kids/old"}),
    ],
)
def test_unpinning_a_folder_leaves_only_what_was_pinned_separately(
    federation: TestFederation, paths: list[bytes], left: set[bytes]
) -> None:
    alice = federation.catalogs["alice"]
    for path in (b"/media", b"/media/kids", b"/media/kids/old"):
        datastores.create_datastore(alice.writer, path, feed_pb2.MEDIA, 1, {})
    for path in paths:
        pin(alice.writer, alice.reader.tree.resolve(path))
    assert unpin(alice.writer, alice.reader.tree.resolve(b"/media"))
    assert {one.path for one in pinned(alice.writer)} == left


@pytest.mark.parametrize("ask", [pinned_versions, missing_versions])
def test_a_pin_is_searched_without_reading_the_rest_of_its_datastore(federation: TestFederation, ask) -> None:
    alice = federation.catalogs["alice"]
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {}).feed_id
    put_film(alice, b"/media/films/one.mkv", [alice.own_domain])
    pin(alice.writer, alice.reader.tree.resolve(b"/media/films"))
    (one,) = pinned(alice.writer)
    few = steps(alice, lambda: ask(alice.writer, one))
    put_versions(alice, store, 100, [alice.own_domain])
    assert 0 < steps(alice, lambda: ask(alice.writer, one)) < 2 * few


@pytest.mark.parametrize("ask", [pinned_versions, missing_versions])
def test_the_versions_of_a_large_pin_are_not_held_in_memory(
    federation: TestFederation, monkeypatch: pytest.MonkeyPatch, ask
) -> None:
    monkeypatch.setattr(spool, "PAGE_ITEMS", 20)
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {}).feed_id
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], f"bob@{FEDERATION}")
    versions = put_versions(alice, store, 200, [alice.own_domain])
    federation.sync()
    pin(bob.writer, bob.reader.tree.resolve(b"/media", alice.own_domain))
    found = ask(bob.writer, *pinned(bob.writer))
    assert held_bytes(found) < held_bytes(list(found)) / 3
    assert sorted(found) == sorted((version, 5000) for version in versions)
