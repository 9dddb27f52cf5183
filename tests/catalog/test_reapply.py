"""Entries that carol alone had return to alice, who went on without them after her database was restored."""

import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest
from catalog.test_root_signing import admit
from support.catalogs import TestFederation, a_layout, commit_path, operation_id, put, put_film, tree_of

from collective.catalog import Catalog, datastores, holdings, maintenance
from collective.catalog.deleted_datastores import delete_datastore
from collective.catalog.feeds.contacts import known_contacts, note_contact
from collective.catalog.feeds.rollback_check import compare_head, mend
from collective.catalog.key_backups import key_backup
from collective.catalog.recovery.late_answers import note_late_answer
from collective.catalog.recovery.lost_entries import feeds_with_lost_entries
from collective.catalog.recovery.missing_pages import end_search, pages_wanted
from collective.catalog.recovery.return_entries import superseded_entries
from collective.catalog.recovery.returned_rights import rights_returned_at
from collective.catalog.retention import release
from collective.catalog.retention.conditions import deletion_waits_for
from collective.catalog.rights import revoke
from collective.catalog.snapshots.create import fold, point_to
from collective.core.errors import Misconfigured
from collective.transfer.feeds.sync import EntryServer, EntryTaker
from collective.wire import control_pb2, feed_pb2

ALICE, BOB, CAROL = (f"{name}.media.collective" for name in ("alice", "bob", "carol"))


@pytest.fixture(autouse=True)
def media(federation: TestFederation) -> bytes:
    """alice's DataStore, which bob and carol read."""
    writer = federation.catalogs["alice"].writer
    store = datastores.create_datastore(writer, b"/media", 0, 0, {})
    for name in ("bob", "carol"):
        federation.add(name)
        datastores.grant(writer, b"/media", [feed_pb2.READ], f"{name}@media.collective")
    federation.sync()
    return store.feed_id


@contextmanager
def lost(federation: TestFederation) -> Iterator[Catalog]:
    """What alice does inside reaches carol alone, and is then lost with her database."""
    old = federation.saved_database("alice")
    yield federation.catalogs["alice"]
    federation.exchange("alice", "carol")
    federation.restart("alice", old, "carol")


@contextmanager
def meanwhile(federation: TestFederation) -> Iterator[Catalog]:
    """alice has recovered without carol, who returns afterwards."""
    federation.exchange("alice", "bob")
    yield federation.catalogs["alice"]
    federation.exchange("alice", "bob")
    federation.exchange("alice", "bob", "carol")


def test_a_returned_datastore_keeps_its_key(federation: TestFederation) -> None:
    with lost(federation) as alice:
        datastores.create_datastore(alice.writer, b"/photos", 0, 0, {})
        put(alice, b"/photos/one")
    with meanwhile(federation) as alice:
        alice.writer.publish(alice.reader.active_members()[ALICE].record)
    assert alice.reader.tree.find(b"/photos/one")


def test_files_under_a_returned_key_come_back(federation: TestFederation) -> None:
    """The key is replaced on both sides of the loss."""
    for period, path in ((lost, b"/media/returned"), (meanwhile, b"/media/meanwhile")):
        with period(federation) as alice:
            revoke(alice.writer, b"/media", [], "bob@media.collective", now=0)
            maintenance.maintain(alice.writer, federation.clock.wall())
            put(alice, path)
            key_name = alice.reader.datastores()[0].key_name
    assert alice.reader.tree.find(b"/media/returned")
    assert alice.reader.datastores()[0].key_name == key_name


def configure(alice: Catalog, **settings: Any) -> None:
    datastores.configure_datastore(alice.writer, control_pb2.CreateDataStoreRequest(path=b"/media", **settings))


def test_returned_settings_count_unless_they_were_changed_since(federation: TestFederation, media: bytes) -> None:
    configure(federation.catalogs["alice"], metadata={"removed": "later"})
    with lost(federation) as alice:
        configure(alice, replicas=1, limits={"append_only": True, "quota_bytes": 5})
        configure(alice, limits={"keep_seconds": 10**9, "member_quotas": {BOB: 1}})
    with meanwhile(federation) as alice:
        configure(alice, replicas=3, limits={"quota_bytes": 7, "member_quotas": {CAROL: 2}})
        configure(alice, metadata={"removed": ""}, limits={"quota_bytes": 0})
    found = datastores.definition_of(federation.catalogs["bob"].writer, media)
    assert (found.append_only, found.keep_seconds, found.member_quotas) == (True, 10**9, {BOB: 1, CAROL: 2})
    assert (found.replicas, found.quota_bytes, found.metadata) == (3, 0, {})


def test_a_returned_rename_keeps_its_grants(federation: TestFederation, media: bytes) -> None:
    with lost(federation) as alice:
        datastores.rename_datastore(alice.writer, b"/media", b"/films")
    with meanwhile(federation) as alice:
        configure(alice, replicas=3)
    assert alice.reader.may_read(BOB, media, 0)
    assert alice.reader.store(media).path == b"/films"


def test_settings_that_return_out_of_order_end_as_the_last(federation: TestFederation, media: bytes) -> None:
    with lost(federation) as alice:
        configure(alice, limits={"quota_bytes": 5})
        configure(alice, limits={"quota_bytes": 0})
    with meanwhile(federation) as alice:
        configure(alice, replicas=3)
        federation.pull(alice, carol := federation.catalogs["carol"])
        (returned,) = superseded_entries(carol.writer)
        for entry in reversed(returned.entries):
            alice.receiver.take_returned(entry)
            maintenance.maintain(alice.writer, federation.clock.wall())
    assert alice.reader.store(media).limits.quota_bytes == 0


def test_the_pages_of_returned_versions_are_fetched(federation: TestFederation, media: bytes) -> None:
    with lost(federation) as alice:
        version = put_film(alice, b"/media/film", [ALICE, CAROL])
    with meanwhile(federation) as alice:
        requests = pages_wanted(alice.reader)
    end_search(alice.writer, requests)  # it began before carol returned
    assert (media, version) in holdings.versions_needing_pages(alice.writer, (b"", b""), 9)
    assert pages_wanted(alice.reader)


def test_a_returned_release_is_cancelled_without_a_warning(federation: TestFederation, media: bytes) -> None:
    for content in (b"one", b"two"):
        put(federation.catalogs["alice"], b"/media/file", content)
    with lost(federation) as alice:
        assert release.release_ended(alice.writer, media, release.Rule(release.ALL_OF_THEM), 0).contents
    with meanwhile(federation) as alice:
        alice.writer.observer = observer = Mock()
    assert alice.database.has("SELECT 1 FROM history")
    observer.warning.assert_not_called()


def test_the_versions_of_a_returned_snapshot_are_released(federation: TestFederation, media: bytes) -> None:
    layouts = [a_layout(9), a_layout(9)]
    with lost(federation) as alice:
        point_to(alice.writer, media, fold(alice.writer, media), *layouts)
    with meanwhile(federation) as alice:
        alice.database.execute("DELETE FROM unanswered")
    assert release.release_unnamed(alice.writer, media, [one.version_id for one in layouts]).size_bytes == 18


def test_the_search_for_pages_ends_although_a_datastore_is_missing(federation: TestFederation) -> None:
    with lost(federation) as alice:
        datastores.create_datastore(alice.writer, b"/photos", 0, 0, {})
    with meanwhile(federation) as alice:
        end_search(alice.writer, pages_wanted(alice.reader))
        maintenance.maintain(alice.writer, federation.clock.wall())
        assert not pages_wanted(alice.reader)


def test_returned_certificates_deputies_and_notices_replace_no_newer_ones(federation: TestFederation) -> None:
    for number, period in enumerate((lost, meanwhile)):
        deputy = feed_pb2.Deputy(member_domain=BOB, wrapped_key=b"%d" % number)
        notice = feed_pb2.RecoveryNotice(member_domain=BOB, wall_milliseconds=number)
        with period(federation) as alice:
            alice.writer.publish_root(feed_pb2.SuccessorRoot(certificate=b"%d" % number), deputy)
            alice.writer.publish(notice)
    root, notices = alice.reader.root_state(), alice.database.column("SELECT notice FROM recovery_notices")
    assert (root.certificate, root.deputies, notices) == (b"1", {BOB: deputy}, [notice.SerializeToString()])


@pytest.mark.parametrize(("returned", "since", "valid"), [(b"2", b"1", b"2"), (b"2", b"3", b"3"), (b"1", b"2", b"2")])
def test_the_latest_recovery_words_count(federation: TestFederation, returned, since, valid) -> None:
    """A backup for the same words is one that the home has renewed by itself."""

    def publish(alice: Catalog, words: bytes, keys: bytes) -> None:
        alice.writer.publish(feed_pb2.KeyBackup(words_key=words * 32, encrypted=keys, keys_hash=keys * 32))

    publish(federation.catalogs["alice"], b"1", b"a")
    with lost(federation) as alice:
        publish(alice, returned, b"c")
    with meanwhile(federation) as alice:
        publish(alice, since, b"b")
    assert key_backup(alice.reader, ALICE).words_key == valid * 32


def test_a_removed_member_does_not_return_as_a_deputy(federation: TestFederation) -> None:
    with lost(federation) as alice:
        alice.writer.publish_root(feed_pb2.Deputy(member_domain=BOB), feed_pb2.Deputy(member_domain=CAROL))
    with meanwhile(federation) as alice:
        alice.writer.publish_root(feed_pb2.RemoveMember(member_domain=BOB))
    assert set(alice.reader.root_state().deputies) == {CAROL}


def test_a_returned_deletion_takes_nothing_that_was_made_since(federation: TestFederation, media: bytes) -> None:
    put(federation.catalogs["alice"], b"/media/old")
    with lost(federation) as alice:
        commit_path(alice, operation_id(), control_pb2.RemovePath(path=b"/media/old"), "test")
        delete_datastore(alice.writer, b"/media")
    with meanwhile(federation) as alice:
        put(alice, b"/media/new")
        configure(alice, replicas=3)
        alice.writer.observer = observer = Mock()
    assert set(tree_of(alice)) == set(tree_of(federation.catalogs["bob"])) == {b"/media", b"/media/new"}
    assert alice.reader.store(media).replicas == 3
    assert alice.reader.may_read(BOB, media, 0)
    assert observer.warning.call_args_list[0].kwargs["change"] == "deletion"


def test_a_returned_removal_leaves_a_file_that_was_written_since(federation: TestFederation) -> None:
    put(federation.catalogs["alice"], b"/media/folder/changed")
    with lost(federation) as alice:
        put(alice, b"/media/folder/unchanged")
        commit_path(alice, operation_id(), control_pb2.RemovePath(path=b"/media/folder", recursive=True), "test")
    federation.clock.advance(60)
    with meanwhile(federation) as alice:
        put(alice, b"/media/folder/changed", b"new")
    assert set(tree_of(alice)) == {b"/media", b"/media/folder", b"/media/folder/changed"}


@pytest.mark.parametrize(
    "shorter", [{"limits": {"keep_seconds": 1}}, {"limits": {"keep_versions": 1}}, {"strategy": feed_pb2.MEDIA}]
)
def test_returned_settings_shorten_no_retention(federation: TestFederation, media: bytes, shorter: Any) -> None:
    configure(federation.catalogs["alice"], strategy=feed_pb2.BACKUP, limits={"keep_versions": 5})
    with lost(federation) as alice, patch.object(datastores, "limits_of", return_value=Mock(keep_seconds=0)):
        configure(alice, replicas=3, **shorter)  # as version 0.1.0, where another strategy brings its own default
    with meanwhile(federation) as alice:
        limits = alice.reader.store(media).limits
        alice.writer.observer = observer = Mock()
    assert (alice.reader.store(media).limits, alice.reader.store(media).replicas) == (limits, 3)
    assert observer.warning.call_args.kwargs["change"] == "retention"


@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("path", [b"/private", b"/private/folder", b"/private/folder/file/below"])
def test_a_returned_path_hides_nothing(federation: TestFederation, path: bytes, is_new: bool) -> None:
    with lost(federation) as alice:
        if is_new:
            datastores.create_datastore(alice.writer, path, 0, 0, {})
            datastores.grant(alice.writer, path, [feed_pb2.READ], "bob@media.collective")
        else:
            datastores.rename_datastore(alice.writer, b"/media", path)
        put(alice, path + b"/returned")
    with meanwhile(federation) as alice:
        private = datastores.create_datastore(alice.writer, b"/private", 0, 0, {})
        put(alice, b"/private/folder/file")
    assert tree_of(alice)[b"/private/folder/file"][2] == len(b"content")
    assert any(one.endswith(b"/returned") for one in tree_of(alice))
    assert not federation.catalogs["bob"].reader.store(private.feed_id).readable


@pytest.mark.parametrize("first", ["bob", "carol"])
def test_a_returned_datastore_is_not_signed_on_before_its_entries_are_back(
    federation: TestFederation, first: str
) -> None:
    """Both answer before they return its definition, and carol has more of it than bob."""
    with lost(federation) as alice:
        photos = datastores.create_datastore(alice.writer, b"/photos", 0, 0, {}).feed_id
        datastores.grant(alice.writer, b"/photos", [feed_pb2.READ], "*@*.collective")
        put(alice, b"/photos/one")
        federation.exchange("alice", "bob")
        put(alice, b"/photos/two")
    alice = federation.restart("alice", None, "bob", "carol")
    federation.exchange("alice")
    alice.writer.member_responses.answered |= {BOB, CAROL}
    federation.exchange("alice")
    federation.pull_from("alice", first)
    federation.exchange("alice")
    with pytest.raises(Misconfigured, match=f"waiting for {BOB}, {CAROL}"):
        alice.writer.append_store(photos)
    federation.exchange("alice", first)
    put(alice, b"/photos/three")
    federation.exchange("alice", "bob", "carol")
    for home in federation.catalogs.values():
        assert all(home.reader.tree.find(b"/photos/" + name) for name in (b"one", b"two", b"three"))


def test_an_unknown_datastore_holds_up_neither_the_recovery_nor_later_starts(federation: TestFederation) -> None:
    with lost(federation) as alice:
        datastores.create_datastore(alice.writer, b"/photos", 0, 0, {})
    federation.exchange("alice", "bob")
    assert not federation.catalogs["alice"].writer.unverified_feeds()
    writer = federation.restart("alice").writer
    assert not writer.unverified_feeds()
    assert any(CAROL in reason for reason in deletion_waits_for(writer))


@pytest.mark.parametrize("asker", ["alice", "bob"])
async def test_a_member_returns_a_datastore_before_it_has_the_definition_again(
    federation: TestFederation, asker: str
) -> None:
    """To its owner alone. Her request may overtake the definition, and an empty answer would end the recovery."""
    with lost(federation) as alice:
        photos = datastores.create_datastore(alice.writer, b"/photos", 0, 0, {}).feed_id
        put(alice, b"/photos/one")
    federation.exchange("alice", "bob")
    federation.pull_from("alice", "carol")
    federation.exchange("alice", "bob")
    home, carol = federation.catalogs[asker], federation.catalogs["carol"]
    assert carol.reader.find_store(photos) is None
    calls = Mock(
        call_by_data=AsyncMock(return_value=None),
        stream=lambda domain, name, request, *_: EntryServer(carol).follow(home.own_domain, request),
    )
    taker = EntryTaker(home, calls, AsyncMock(), AsyncMock())
    assert (await taker.pull(CAROL, None if asker == "alice" else [photos])).complete
    assert (home.reader.head(photos) == carol.reader.head(photos)) == (asker == "alice")


@pytest.mark.long
def test_a_datastore_that_was_given_up_gets_an_epoch_in_a_later_recovery(federation: TestFederation) -> None:
    """The second backup is from before its return. bob has its definition, and carol alone its entries."""
    with lost(federation) as alice:
        datastores.create_datastore(alice.writer, b"/photos", 0, 0, {})
    federation.exchange("alice", "bob")
    with lost(federation) as alice:
        federation.exchange("alice", "carol")
        federation.pull_from("bob", "alice")
        federation.exchange("alice", "carol")
        put(alice, b"/photos/one")
        bob, feed = federation.catalogs["bob"], alice.writer.own_member_feed()
        for entry in alice.writer.entries_beyond(feed, bob.reader.heads()[feed]):
            bob.receiver.receive(entry)
    with meanwhile(federation) as alice:
        put(alice, b"/photos/two")
    assert {b"/photos/one", b"/photos/two"} <= tree_of(alice).keys()


def test_a_loss_that_only_a_separate_node_shows_is_reported_and_settled(federation: TestFederation, media) -> None:
    """The coordinator's whole disk was restored, with the heads beside the database."""
    alice = federation.catalogs["alice"]
    kept, unknown = alice.reader.head(media).position(), bytes(32)
    kept.seq += 1
    for feed in (media, unknown):
        assert compare_head(alice.writer, feed, kept)
    federation.exchange("alice", "bob", "carol")
    assert set(feeds_with_lost_entries(alice.reader, 0)) == {media, unknown}
    assert not compare_head(federation.restart("alice").writer, unknown, kept)


@pytest.mark.parametrize("returns", [True, False])
def test_deletion_waits_for_an_excused_member_whose_admission_was_lost(
    federation: TestFederation, returns: bool
) -> None:
    old = federation.saved_database("alice")
    dave = federation.add("dave", sync=False).own_domain
    alice = federation.restart("alice", old, "dave")
    federation.exchange("alice", "bob", "carol")
    assert not alice.writer.unverified_feeds()
    (reason,) = deletion_waits_for(alice.writer)
    assert reason.endswith(f"--member {dave} --out FILE, then collective federation remove {dave}")
    if returns:
        note_late_answer(alice.writer, dave)
    else:
        admit(federation, "alice", "dave")
        alice.writer.publish_root(feed_pb2.RemoveMember(member_domain=dave))
    assert not deletion_waits_for(alice.writer)


def test_a_node_that_is_behind_hides_no_loss_that_another_node_shows(federation: TestFederation, media) -> None:
    old = federation.saved_database("alice")
    heads = federation.folder("alice") / "heads"
    shutil.copytree(heads, saved := federation.root / "heads")
    received = put(federation.catalogs["alice"], b"/media/received")
    federation.sync()
    unsent = put(federation.catalogs["alice"], b"/media/unsent")
    federation.catalogs["alice"].close()
    shutil.rmtree(heads)
    saved.rename(heads)
    alice = federation.restart("alice", old)
    for kept in (unsent, received):
        assert compare_head(alice.writer, media, kept)
    federation.exchange("alice", "bob", "carol")
    assert list(feeds_with_lost_entries(alice.reader, 0)) == [media]


def test_a_new_epoch_is_past_one_that_only_a_separate_node_shows(federation: TestFederation, media) -> None:
    """An excused member may follow that one."""
    alice = federation.catalogs["alice"]
    assert compare_head(alice.writer, media, feed_pb2.Position(epoch_number=2, seq=1))
    federation.exchange("alice", "bob", "carol")
    assert alice.reader.head(media).epoch_number == 3


def test_rights_are_in_doubt_when_only_a_separate_node_shows_later_entries(federation: TestFederation) -> None:
    alice = federation.catalogs["alice"]
    kept = alice.reader.head(feed := alice.writer.own_member_feed()).position()
    kept.seq += 1
    assert compare_head(alice.writer, feed, kept)
    federation.exchange("alice", "bob", "carol")
    assert rights_returned_at(alice.reader)


@pytest.mark.parametrize("is_given_up", [False, True])
@pytest.mark.long
def test_a_restart_opens_no_empty_epoch_in_a_returned_datastore(federation: TestFederation, is_given_up: bool) -> None:
    """carol returns its definition and is off again. alice's command line still excuses her."""
    with lost(federation) as alice:
        photos = datastores.create_datastore(alice.writer, b"/photos", 0, 0, {}).feed_id
        put(alice, b"/photos/one")
    federation.exchange("alice", "bob")
    federation.pull_from("alice", "carol")
    federation.exchange("alice")
    alice = federation.restart("alice", None, "carol")
    federation.exchange("alice", "bob")
    assert alice.reader.find_store(photos)
    assert alice.reader.feed(photos) is None
    if is_given_up:
        alice.writer.member_responses.excused = set(mend(alice.writer).split(" --without ")[1:])
    federation.exchange("alice", "bob" if is_given_up else "carol")
    assert not alice.writer.unverified_feeds()
    assert bool(alice.reader.tree.find(b"/photos/one")) != is_given_up


@pytest.mark.long
def test_a_new_contact_does_not_write_an_outdated_list_back(federation: TestFederation, media: bytes) -> None:
    """A node reports a newer head between the reading of the list and its writing."""
    writer = federation.catalogs["alice"].writer
    keep = writer.heads_kept.keep_contacts
    report = threading.Thread(target=compare_head, args=(writer, media, feed_pb2.Position(epoch_number=1, seq=99)))

    def keep_late(domains: set[str]) -> None:
        report.start()
        report.join(0.3)  # it ends only if it takes no lock
        keep(domains)

    with patch.object(writer.heads_kept, "keep_contacts", keep_late):
        note_contact(writer, "dave.media.collective")
    report.join()
    assert known_contacts(writer) is None


def test_a_writer_sends_a_returned_version_before_the_entry_that_names_it(federation: TestFederation, media) -> None:
    """Its sender would pass it over, and come back to it ten minutes later."""
    alice, bob = federation.catalogs["alice"], federation.catalogs["bob"]
    layout = a_layout(5000, members=[BOB, ALICE])
    alice.writer.append_store(media, feed_pb2.StorePublic(layouts=[layout]))
    federation.pull_from("alice", "bob")
    assert [one.version_id for one in holdings.missing_copies(bob.writer, ALICE, media, 0, 9)[0]] == [layout.version_id]
