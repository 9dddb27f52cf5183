"""What is not whole any more is stated, by whoever it is missing at, and nobody counts it until it is whole again."""

import os
from functools import partial
from unittest.mock import Mock

import pytest
from support.catalogs import (
    TestFederation,
    a_layout,
    below_target,
    commit_path,
    copies_to_send,
    operation_id,
    put_versions,
    rebuild,
    state_of,
    steps,
)

from collective.catalog import Catalog, HeldHere, datastores, holdings
from collective.catalog.commit import inode_numbers
from collective.catalog.commit.batch import commit_operations
from collective.catalog.queries.copy_totals import totals_at
from collective.catalog.requests.versions import list_versions
from collective.catalog.tree.operations import ROOT_NUMBER
from collective.chunks import compute_layout_hash, page_name
from collective.core.errors import Conflict
from collective.core.layout import ChunkReference, encode_page
from collective.health.lost_files import lost_file_findings, lost_files
from collective.wire import control_pb2, feed_pb2, submit_pb2

ALICE, BOB = "alice.media.collective", "bob.media.collective"


def put_version(catalog: Catalog, path: bytes, chunk_ids: list[bytes]) -> bytes:
    """A file of two members whose version lists these chunks of 1 MiB; the version's id."""
    page = encode_page([ChunkReference(id_, 1 << 20) for id_ in chunk_ids])
    size_bytes = len(chunk_ids) << 20
    key_page = os.urandom(60)
    layout = feed_pb2.Layout(
        version_id=os.urandom(16),
        size_bytes=size_bytes,
        chunk_size_bytes=1 << 20,
        coding=feed_pb2.Coding(k=1, m=0),
        pages=[page_name(page)],
        key_pages=[page_name(key_page)],
        members=[ALICE, BOB],
    )
    layout.layout_hash = compute_layout_hash(layout)
    store, _ = catalog.reader.tree.datastore_at(path, None)
    content = feed_pb2.Content(
        size_bytes=size_bytes, version_id=layout.version_id, key_pages=layout.key_pages, key_name=store.key_name
    )
    request = control_pb2.PutFile(
        path=path, mode=0o644, content=content, layout=layout, pages=[page], key_pages=[key_page]
    )
    holdings.put_pages(catalog.writer, {page_name(page): page, page_name(key_page): key_page})
    commit_path(catalog, operation_id(), request, "client@alice.media.collective")
    return layout.version_id


def test_a_lost_copy_is_not_counted_until_it_is_whole(federation: TestFederation) -> None:
    """The host's is wanted from the owner again, the owner's from the host; every follower sees the same."""
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 2, {})
    federation.sync()
    shared, other = os.urandom(32), os.urandom(32)
    one = put_version(alice, b"/media/one", [shared, other])
    two = put_version(alice, b"/media/two", [shared])
    federation.sync()
    holdings.hold(bob.writer, store.feed_id, [one, two])
    federation.sync()
    assert alice.reader.holders(store.feed_id, one) == [ALICE, BOB]
    assert copies_to_send(alice) == []

    found = holdings.versions_with_chunks(alice.writer, {shared, other, b"x" * 32})
    assert found == {
        shared: {(store.feed_id, one), (store.feed_id, two)},
        other: {(store.feed_id, one)},
        b"x" * 32: set(),
    }

    holdings.lose(bob.writer, [(store.feed_id, one)])
    federation.sync()
    for catalog in (alice, bob):
        assert catalog.reader.holders(store.feed_id, one) == [ALICE]
        assert catalog.reader.holders(store.feed_id, two) == [ALICE, BOB]
        assert catalog.reader.partial_holders(store.feed_id, one) == [], "a host's rest is not asked for"
    assert copies_to_send(alice) == [(store.feed_id, one, BOB)]
    assert below_target(alice, store.feed_id) == 1
    assert [*holdings.versions_lost(bob.writer)] == [], "the owner offers it again"

    holdings.lose(alice.writer, [(store.feed_id, one), (store.feed_id, two)])
    holdings.lose(alice.writer, [(store.feed_id, two)])
    federation.sync()
    for catalog in (alice, bob):
        assert catalog.reader.holders(store.feed_id, one) == []
        assert catalog.reader.holders(store.feed_id, two) == [BOB]
        assert catalog.reader.partial_holders(store.feed_id, one) == [ALICE, BOB], "what is left can still be read"
    assert sorted(holdings.versions_lost(alice.writer)) == sorted([(store.feed_id, one), (store.feed_id, two)])

    put_version(alice, b"/media/three", [os.urandom(32)])
    federation.sync()
    assert len([*holdings.versions_lost(alice.writer)]) == 2, "a later version changes nothing of it"
    for version in (one, two):
        holdings.hold(alice.writer, store.feed_id, [version])
    holdings.hold(bob.writer, store.feed_id, [one])
    federation.sync()
    for catalog in (alice, bob):
        assert catalog.reader.holders(store.feed_id, one) == catalog.reader.holders(store.feed_id, two) == [ALICE, BOB]
        assert catalog.reader.partial_holders(store.feed_id, one) == []
    assert [*holdings.versions_lost(alice.writer)] == []
    heads = alice.reader.heads()
    holdings.hold(alice.writer, store.feed_id, [one])
    assert alice.reader.heads() == heads, "saying it again adds nothing"
    fresh = rebuild(federation, alice, federation.folder("rebuilt"))
    assert state_of(fresh) == state_of(alice)
    fresh.close()


def test_whoever_wrote_into_anothers_datastore_fetches_what_it_lost(federation: TestFederation) -> None:
    """The writer holds by the entry, the owner by its statement; each one's loss is mended accordingly."""
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 2, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ, feed_pb2.WRITE], "bob@media.collective")
    federation.sync()
    page = encode_page([ChunkReference(os.urandom(32), 1 << 20)])
    layout = feed_pb2.Layout(
        version_id=os.urandom(16),
        size_bytes=1 << 20,
        chunk_size_bytes=1 << 20,
        coding=feed_pb2.Coding(k=1, m=0),
        pages=[page_name(page)],
        key_pages=[page_name(b"sealed")],
        members=[BOB],
    )
    layout.layout_hash = compute_layout_hash(layout)
    create = feed_pb2.Create(
        parent=1,
        name=b"film",
        inode=inode_numbers.lease_numbers(alice.writer, store.feed_id, BOB, 1).start,
        mode=0o100644,
        content=feed_pb2.Content(size_bytes=1 << 20, version_id=layout.version_id),
    )
    id_ = feed_pb2.OperationId(writer=BOB, random=os.urandom(16))
    change = feed_pb2.TreeOperation(id=id_, create=create, time_nanoseconds=1)
    staged = submit_pb2.StagedOperation(operation=change, layout=layout, pages=[page], key_pages=[b"sealed"])
    outcomes, _ = commit_operations(
        alice.writer, store.feed_id, [staged], actor_domain=BOB, now=federation.clock.wall(), compare_and_set=False
    )
    assert [outcome.outcome for outcome in outcomes] == [submit_pb2.APPLIED], outcomes
    holdings.hold(alice.writer, store.feed_id, [layout.version_id])
    federation.sync()
    version = (store.feed_id, layout.version_id)
    assert alice.reader.holders(*version) == bob.reader.holders(*version) == [BOB, ALICE]

    holdings.lose(alice.writer, [version])
    federation.sync()
    assert alice.reader.holders(*version) == bob.reader.holders(*version) == [BOB]
    assert alice.reader.partial_holders(*version) == []
    assert [*holdings.versions_lost(alice.writer)] == [], "its writer sends it again"
    assert [*holdings.versions_lost(alice.writer, away={bob.own_domain})] == [version]
    assert version in holdings.versions_needing_pages(alice.writer, (b"", b""), 9), "its pages are wanted"
    assert copies_to_send(bob) == [(*version, ALICE)]
    holdings.hold(alice.writer, store.feed_id, [layout.version_id])

    holdings.lose(bob.writer, [version])
    federation.sync()
    assert alice.reader.holders(*version) == bob.reader.holders(*version) == [ALICE]
    assert alice.reader.partial_holders(*version) == [BOB]
    assert [*holdings.versions_lost(bob.writer)] == [version]
    assert copies_to_send(alice) == [(*version, BOB)], "the owner sends it back, should the writer not ask first"
    holdings.hold(bob.writer, store.feed_id, [layout.version_id])
    federation.sync()
    assert alice.reader.holders(*version) == bob.reader.holders(*version) == [BOB, ALICE]
    assert [*holdings.versions_lost(bob.writer)] == copies_to_send(alice) == []


def test_what_is_held_here_and_nowhere_else(federation: TestFederation) -> None:
    """Before the host stated its copies they lie here alone; at the host they count as another's."""
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 2, {})
    federation.sync()
    one = put_version(alice, b"/media/one", [os.urandom(32)])
    put_version(alice, b"/media/two", [os.urandom(32), os.urandom(32)])
    federation.sync()
    assert holdings.held_here(bob.writer) == []
    assert holdings.held_here(alice.writer) == [HeldHere(b"/media", ALICE, 2, 3 << 20, 2, 3 << 20)]
    holdings.hold(bob.writer, store.feed_id, [one])
    federation.sync()
    assert holdings.held_here(alice.writer) == [HeldHere(b"/media", ALICE, 2, 3 << 20, 1, 2 << 20)]
    assert holdings.held_here(bob.writer) == [HeldHere(b"/media", ALICE, 1, 1 << 20, 0, 0)]
    assert totals_at(alice.reader, BOB).held == 1
    holdings.lose(alice.writer, [(store.feed_id, one)])
    federation.sync()
    assert holdings.held_here(bob.writer) == [HeldHere(b"/media", ALICE, 1, 1 << 20, 1, 1 << 20)]


def test_a_pinned_copy_can_be_the_last_one(federation: TestFederation) -> None:
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 2, {})
    (film,) = put_versions(alice, store.feed_id, 1, [ALICE])
    federation.sync()
    holdings.hold(bob.writer, store.feed_id, [film])
    assert [(one.versions, one.alone) for one in holdings.held_here(bob.writer)] == [(1, 0)]
    assert [(one.versions, one.alone) for one in holdings.held_here(bob.writer, {ALICE})] == [(1, 1)]


def test_a_statement_and_a_portion_cost_the_same_however_much_is_lost(
    federation: TestFederation, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The form without names then claims nothing about the entries that were not searched."""
    for limit in ("MISSING_SEARCHED", "BROKEN_NAMED", "LOST_PER_QUERY"):
        monkeypatch.setattr(holdings, limit, 4)
    alice, steps = federation.catalogs["alice"], []
    store = datastores.create_datastore(alice.writer, b"/photos", feed_pb2.MEDIA, 1, {}).feed_id
    before = alice.reader.head(store).seq
    for count in (10, 200):
        versions = put_versions(alice, store, count, [ALICE])
        holdings.lose(alice.writer, [(store, version) for version in versions])
        with alice.database.change() as connection:
            connection.set_progress_handler(step := Mock(return_value=0), 10)
            holdings.hold(alice.writer, store, [next(holdings.versions_lost(alice.writer))[1]])
            connection.set_progress_handler(None, 0)
        steps.append(step.call_count)
    assert steps[1] < 1.2 * steps[0]
    stated = alice.database.row("SELECT head_seq, followed_seq FROM holdings WHERE feed_id = ?", store)
    assert stated == (before, alice.reader.head(store).seq)


@pytest.mark.parametrize(
    ("name", "members", "are_lost"),
    [("bob", [ALICE, BOB], True), ("alice", [BOB, ALICE], True), ("alice", [BOB, ALICE], False)],
    ids=["lost at a host", "lost at the owner", "on their way to the owner"],
)
def test_a_statement_costs_the_same_however_many_files_of_others_are_missing(
    federation: TestFederation, monkeypatch: pytest.MonkeyPatch, name: str, members: list[str], are_lost: bool
) -> None:
    for limit in ("MISSING_SEARCHED", "EXCEPTIONS_INLINE"):
        monkeypatch.setattr(holdings, limit, 4)
    alice, bob, costs = federation.catalogs["alice"], federation.add("bob"), []
    home, store = federation.catalogs[name], datastores.create_datastore(alice.writer, b"/a", feed_pb2.MEDIA, 2, {})
    for count in (10, 200):
        versions = put_versions(alice, store.feed_id, count, members)
        federation.sync()
        holdings.hold(alice.writer, store.feed_id, [])  # each shows that it reads names
        holdings.hold(bob.writer, store.feed_id, [])
        federation.sync()
        if are_lost:
            holdings.hold(home.writer, store.feed_id, versions)
            holdings.lose(home.writer, [(store.feed_id, version) for version in versions])
        with home.database.change():
            costs.append(steps(home, partial(holdings.hold, home.writer, store.feed_id, versions[:1])))
    assert costs[1] < 1.2 * costs[0]


@pytest.mark.parametrize("are_lost", [True, False], ids=["lost", "on their way"])
def test_a_member_that_reads_no_names_learns_of_a_broken_copy_behind_many_missing_ones(
    federation: TestFederation, monkeypatch: pytest.MonkeyPatch, are_lost: bool
) -> None:
    monkeypatch.setattr(holdings, "MISSING_SEARCHED", 4)
    alice, _ = federation.catalogs["alice"], federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/photos", feed_pb2.MEDIA, 2, {}).feed_id
    first, *missing = put_versions(alice, store, 100, [BOB, ALICE])
    broken, _whole = put_versions(alice, store, 2, [ALICE, BOB])
    holdings.lose(alice.writer, [(store, one) for one in (broken, *(missing if are_lost else ()))], even_unheld=True)
    monkeypatch.setattr(alice.writer, "publish", publish := Mock())
    holdings.hold(alice.writer, store, [first])
    assert publish.call_args.args[0].except_versions == [broken]


def test_many_own_losses_hide_no_later_copy_from_a_member_that_reads_no_names(
    federation: TestFederation, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its writes would never reach level two."""
    monkeypatch.setattr(holdings, "MISSING_SEARCHED", 4)
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/photos", feed_pb2.MEDIA, 2, {}).feed_id
    versions = put_versions(alice, store, 10, [ALICE, BOB])
    federation.sync()
    holdings.lose(alice.writer, [(store, version) for version in versions])
    reaches_head = "SELECT head_seq = followed_seq FROM holdings WHERE domain = ?"
    assert alice.database.value(reaches_head, ALICE)
    holdings.hold(bob.writer, store, versions)
    federation.sync()
    holdings.hold(alice.writer, store, versions[:1])
    assert not alice.database.value(reaches_head, ALICE), "bob has shown that he reads names"


def test_a_member_that_has_not_joined_does_not_lift_the_bound_of_a_statement(
    federation: TestFederation, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An unused bundle would make each statement of a recovered home read all that is still missing."""
    monkeypatch.setattr(holdings, "MISSING_SEARCHED", 4)
    alice, _ = federation.catalogs["alice"], federation.add("bob", sync=False)
    store = datastores.create_datastore(alice.writer, b"/photos", feed_pb2.MEDIA, 1, {}).feed_id
    versions = put_versions(alice, store, 10, [ALICE])
    holdings.lose(alice.writer, [(store, version) for version in versions])
    holdings.hold(alice.writer, store, versions[:1])
    assert alice.database.value("SELECT head_seq < followed_seq FROM holdings WHERE domain = ?", ALICE)


def test_a_lost_disk_writes_little_however_much_was_on_it(federation: TestFederation) -> None:
    """Every follower counts none of it. What each statement repeats for the earliest versions has an end."""
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/photos", feed_pb2.MEDIA, 2, {}).feed_id
    versions = put_versions(alice, store, 1000, [ALICE, BOB])
    federation.sync()
    lost = [(store, version) for version in versions]

    def held(catalog: Catalog) -> int:
        return sum(ALICE in catalog.reader.holders(store, version) for version in versions)

    assert held(bob) == 1000
    holdings.lose(alice.writer, lost[:500])
    holdings.lose(alice.writer, lost[500:])
    federation.sync()
    assert held(bob) == held(alice) == 0
    feed = alice.writer.own_member_feed()
    before = alice.reader.heads()[feed].seq
    holdings.hold(alice.writer, store, versions[:10])
    federation.sync()
    assert held(bob) == held(alice) == 10
    (entry,) = alice.database.column(
        "SELECT length(entry) FROM entries JOIN feeds ON id = feed WHERE feed_id = ? AND entries.seq > ?", feed, before
    )
    assert entry < 16 * holdings.BROKEN_NAMED * 2


def test_the_owner_fetches_a_lost_version_that_its_writer_does_not_send(federation: TestFederation) -> None:
    """No file names it. Hosts without the key cannot know that, and would show it as under way until its release."""
    alice = federation.catalogs["alice"]
    federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 2, {})
    layout = a_layout(5000, members=[BOB, ALICE])
    alice.writer.append_store(store.feed_id, feed_pb2.StorePublic(layouts=[layout]))
    holdings.hold(alice.writer, store.feed_id, [layout.version_id])
    version = store.feed_id, layout.version_id
    holdings.lose(alice.writer, [version])
    assert alice.reader.holders(*version) == [BOB]
    assert [*holdings.versions_lost(alice.writer)] == [version]


def test_all_lost_files_are_counted_and_those_without_a_copy_named(federation: TestFederation) -> None:
    alice, bob = federation.catalogs["alice"], federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 2, {}).feed_id
    versions = put_versions(alice, store, 600, [ALICE, BOB])
    federation.sync()
    holdings.hold(bob.writer, store, versions[:290])
    federation.sync()
    holdings.lose(alice.writer, [(store, version) for version in versions])
    commit_path(alice, operation_id(), control_pb2.RemovePath(path=b"/media/" + versions[-1].hex().encode()), "")
    repaired, gone = map(str, lost_file_findings(alice.writer, {}))
    assert "other copies: 290 files" in repaired
    assert "309 files cannot be read" in gone
    assert "known: /media/" in gone
    assert lost_files(alice.writer) == sorted(f"/media/{version.hex()}" for version in versions[290:-1])


def test_copies_and_hard_links_of_a_lost_file_are_named_whatever_the_library_holds(federation: TestFederation) -> None:
    alice = federation.catalogs["alice"]
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {}).feed_id
    (version,) = put_versions(alice, store, 1, [ALICE])
    path = b"/media/" + version.hex().encode()
    commit_path(alice, operation_id(), control_pb2.CopyPath(source=path, destination=b"/media/x-copy"), "")
    link = feed_pb2.Link(inode=alice.reader.tree.resolve(path).number, parent=ROOT_NUMBER, name=b"x-link")
    alice.writer.append_store(store, operations=[feed_pb2.TreeOperation(id=operation_id(), link=link)])
    holdings.lose(alice.writer, [(store, version)])
    (finding,) = lost_file_findings(alice.writer, {})
    assert finding.message.startswith("3 files cannot be read")
    assert lost_files(alice.writer) == [path.decode(), "/media/x-copy", "/media/x-link"]
    put_versions(alice, store, 1, [ALICE])  # answers are cached until the next change
    few = steps(alice, lambda: lost_files(alice.writer))
    put_versions(alice, store, 300, [ALICE])
    assert steps(alice, lambda: lost_files(alice.writer)) < few + 300


def test_naming_some_lost_files_does_not_read_the_others(
    federation: TestFederation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("collective.health.lost_files.LOST_LISTED", 3)
    alice = federation.catalogs["alice"]
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {}).feed_id

    def cost_after_losing(files: int) -> int:
        holdings.lose(alice.writer, [(store, version) for version in put_versions(alice, store, files, [ALICE])])
        return steps(alice, lambda: lost_files(alice.writer))

    few = cost_after_losing(3)
    assert cost_after_losing(300) < few + 300


def test_a_lost_version_is_marked_and_replaces_no_file(federation: TestFederation) -> None:
    alice = federation.catalogs["alice"]
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {}).feed_id
    (old,) = put_versions(alice, store, 1, [ALICE])
    path = b"/media/" + old.hex().encode()
    (new,) = put_versions(alice, store, 1, [ALICE], inode=alice.reader.tree.resolve(path).number)
    holdings.lose(alice.writer, [(store, old)])
    assert [version.lost for version in list_versions(alice.writer, path)] == [False, True]
    with pytest.raises(Conflict, match="no home is known to hold"):
        commit_path(alice, operation_id(), control_pb2.RestoreVersion(path=path), "")
    assert alice.reader.tree.resolve(path).version_id == new
    commit_path(alice, operation_id(), control_pb2.RestoreVersion(path=path, destination=b"/media/rest"), "")
    assert [version.lost for version in list_versions(alice.writer, b"/media/rest")] == [True]


def test_nobody_is_asked_for_the_rest_of_a_released_version(federation: TestFederation) -> None:
    """Its broken chunks stay in the quarantine."""
    alice = federation.catalogs["alice"]
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 1, {}).feed_id
    (old,) = put_versions(alice, store, 1, [ALICE])
    put_versions(alice, store, 1, [ALICE], inode=alice.reader.tree.resolve(b"/media/" + old.hex().encode()).number)
    holdings.lose(alice.writer, [(store, old)])
    assert alice.reader.partial_holders(store, old) == [ALICE]
    alice.writer.append_store(store, feed_pb2.StorePublic(releases=[feed_pb2.Release(version_id=old)]))
    assert alice.reader.partial_holders(store, old) == []


def test_a_portion_of_missing_copies_is_found_without_reading_the_others(federation: TestFederation) -> None:
    alice = federation.catalogs["alice"]
    federation.add("bob")
    store = datastores.create_datastore(alice.writer, b"/media", feed_pb2.MEDIA, 2, {}).feed_id

    def ask() -> None:
        assert len(holdings.versions_off_target(alice.writer, store, b"", 5, with_surplus=False, full={BOB})) == 5
        assert holdings.missing_copies_numbered(alice.writer, BOB, [1, 2, 3])

    put_versions(alice, store, 20, [ALICE, BOB])
    few = steps(alice, ask)
    put_versions(alice, store, 1000, [ALICE, BOB])
    assert steps(alice, ask) < 2 * few
