"""Which chunks that lie at a home a member may name in a content of his own, without sending them."""

import pytest
from support.catalogs import TestFederation, operation_id, put_versions

from collective.catalog import Catalog, datastores, holdings
from collective.catalog.adopted_datastores import adopt_datastore
from collective.catalog.chunk_origins import ChunkOrigins
from collective.catalog.rights import revoke
from collective.core.layout import ids_in_page
from collective.wire import feed_pb2

ALICE, BOB, CAROL, DAVE, ERIN = (f"{name}.media.collective" for name in ("alice", "bob", "carol", "dave", "erin"))


def chunks_of(catalog: Catalog, store_id: bytes, version_id: bytes) -> set[bytes]:
    pages = [catalog.reader.page(name) for name in catalog.reader.layout(store_id, version_id).pages]
    return {id_ for page in pages if page is not None for id_ in ids_in_page(page)}


def foreign(origins: ChunkOrigins, member: str, store_id: bytes, chunks: set[bytes], sent: set[bytes]) -> set[bytes]:
    while origins.read_on():
        pass
    return origins.foreign(member, store_id, chunks, sent)


@pytest.mark.parametrize("before", [True, False], ids=["known before", "read after"])
def test_a_chunk_is_for_those_who_read_it_in_the_same_datastore(federation: TestFederation, before: bool) -> None:
    """Whoever names it elsewhere, or after his right ended, has to have it."""
    alice = federation.catalogs["alice"]
    federation.add("bob")
    media, family = (
        datastores.create_datastore(alice.writer, path, 0, 1, {}).feed_id for path in (b"/media", b"/family")
    )
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "bob@media.collective")
    datastores.grant(alice.writer, b"/family", [feed_pb2.READ, feed_pb2.WRITE], "bob@media.collective")
    origins = ChunkOrigins(alice.writer)
    if before:
        assert foreign(origins, BOB, media, {bytes(32)}, set()) == set()
    film = chunks_of(alice, media, put_versions(alice, media, 600, [ALICE])[-1])
    assert foreign(origins, BOB, media, film, set()) == set()
    assert foreign(origins, BOB, family, film, set()) == film
    for own in (media, family):  # she may have made a folder of one DataStore another
        assert foreign(origins, ALICE, own, film, set()) == set()
    origins.note(family, film)
    assert foreign(origins, BOB, family, film, set()) == film, "whose it is does not change by who names it"
    revoke(alice.writer, b"/media", [feed_pb2.READ], "bob@media.collective", now=federation.clock.wall())
    assert foreign(origins, BOB, media, film, set()) == film


def test_what_nothing_lists_is_for_who_sent_it(federation: TestFederation) -> None:
    """An upload goes on after a node's restart, when nobody knows who sent the first half."""
    alice = federation.catalogs["alice"]
    store = datastores.create_datastore(alice.writer, b"/media", 0, 1, {}).feed_id
    origins, chunks = ChunkOrigins(alice.writer), {b"a" * 32, b"b" * 32}
    assert foreign(origins, CAROL, store, chunks, {b"b" * 32}) == {b"b" * 32}


def test_what_a_removed_member_left_goes_on_in_the_hands_of_another(federation: TestFederation) -> None:
    """With the same chunks, in a DataStore of his own."""
    alice = federation.catalogs["alice"]
    bob, carol = federation.add("bob"), federation.add("carol")
    for name in ("dave", "erin"):
        federation.add(name)
    store = datastores.create_datastore(bob.writer, b"/media", 0, 2, {}).feed_id
    datastores.grant(bob.writer, b"/media", [feed_pb2.READ, feed_pb2.DELETE], "carol@media.collective")
    datastores.grant(bob.writer, b"/media", [feed_pb2.READ], "dave@media.collective")
    federation.sync()
    versions = put_versions(bob, store, 1, [BOB, ALICE])
    film = chunks_of(bob, store, versions[0])
    federation.sync()
    holdings.put_pages(
        alice.writer, {name: bob.reader.page(name) or b"" for name in bob.reader.layout(store, versions[0]).pages}
    )
    holdings.hold(alice.writer, store, versions)
    theirs = datastores.create_datastore(carol.writer, b"/taken-over", 0, 2, {}).feed_id
    federation.sync()
    origins = ChunkOrigins(alice.writer)
    assert foreign(origins, CAROL, theirs, film, set()) == film
    removal = feed_pb2.RemoveMember(member_domain=BOB)
    alice.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
    assert foreign(origins, CAROL, theirs, film, set()) == set()
    assert foreign(origins, ERIN, theirs, film, set()) == film, "she could never read it"
    del federation.catalogs["bob"]
    federation.sync()
    now = federation.clock.wall()
    list(adopt_datastore(carol.writer, carol.reader.store(store), b"/media", now))
    datastores.grant(carol.writer, b"/media", [feed_pb2.READ], "erin@media.collective")
    federation.sync()
    assert [foreign(origins, member, theirs, film, set()) for member in (DAVE, ERIN)] == [set(), set()]
    for name in ("dave", "erin"):
        revoke(carol.writer, b"/media", [], f"{name}@media.collective", now=now)
    federation.sync()
    assert [foreign(origins, member, theirs, film, set()) for member in (DAVE, ERIN)] == [film, film]
