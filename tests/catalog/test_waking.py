"""Waking up: clean or in recovery mode, what comes back from the others, what is un-applied, handed back and
replayed."""

import errno
import random
import resource
import shutil
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import Encoding
from support.catalogs import (
    FEDERATION,
    TestFederation,
    a_layout,
    commit_path,
    operation_id,
    put,
    rebuild,
    state_of,
    tree_of,
)
from support.seeds import seeds

from collective.catalog import Catalog, datastores, is_returning, maintenance, member_feed_id
from collective.catalog.commit import inode_numbers
from collective.catalog.entries.entry import build_entry
from collective.catalog.entries.head_files import is_copy, mark_place
from collective.catalog.feeds import rollback_check
from collective.catalog.feeds.contacts import never_connected, note_contact
from collective.catalog.recovery.late_answers import unanswered
from collective.catalog.recovery.reapply import replay
from collective.catalog.recovery.return_entries import superseded_entries
from collective.core.errors import CollectiveError, Conflict, Corrupt, Full, Misconfigured
from collective.health.rollback_status import unverified_findings
from collective.identity import MemberAuthority
from collective.wire import control_pb2, feed_pb2


@pytest.fixture
def three(federation: TestFederation) -> TestFederation:
    """alice's /media, which bob and carol host and read."""
    federation.add("bob")
    federation.add("carol")
    alice = federation.catalogs["alice"]
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "*@*.collective")
    put(alice, b"/media/before")
    federation.exchange("alice", "bob", "carol")
    return federation


def names(catalog: Catalog) -> set[bytes]:
    return {path.removeprefix(b"/media/") for path in tree_of(catalog)} - {b"/media"}


def domain(name: str) -> str:
    return f"{name}.{FEDERATION}"


def assert_level(federation: TestFederation, *who: str) -> None:
    """All have every feed alike, and what stands is what the entries say."""
    homes = [federation.catalogs[name] for name in who]
    for home in homes[1:]:
        assert {f: p.hash for f, p in home.reader.heads().items()} == {
            f: p.hash for f, p in homes[0].reader.heads().items()
        }
        assert tree_of(home) == tree_of(homes[0])
    for number, name in enumerate(who):
        folder = federation.root / f"rebuilt-{name}-{number}-{len(list(federation.root.iterdir()))}"
        fresh = rebuild(federation, federation.catalogs[name], folder)
        assert state_of(fresh) == state_of(federation.catalogs[name])
        fresh.close()


def test_a_clean_start_asks_nobody(three: TestFederation) -> None:
    """Database and heads agree: writing goes on at once, with everybody else away or rebooting too."""
    for name in ("alice", "bob", "carol"):
        catalog = three.restart(name)
        assert catalog.writer.unverified_feeds() == {}
    put(three.catalogs["alice"], b"/media/after")


def test_numbers_in_stock_are_not_handed_out_again(three: TestFederation) -> None:
    """An older database's stock of inode numbers was handed out since, in own DataStores and in others'."""
    alice, bob = three.catalogs["alice"], three.catalogs["bob"]
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ, feed_pb2.WRITE], "bob@media.collective")
    store = alice.reader.datastores()[0].feed_id
    inode_numbers.add_numbers(bob.writer, store, inode_numbers.lease_numbers(alice.writer, store, domain("bob"), 1))
    datastores.create_datastore(bob.writer, b"/bob", 0, 0, {})
    own = next(one.feed_id for one in bob.reader.datastores() if one.path == b"/bob")
    assert inode_numbers.stock_count(bob.writer, own)
    three.exchange("alice", "bob", "carol")
    old = three.saved_database("bob")
    bob = three.catalogs["bob"]
    taken = [inode_numbers.take_numbers(bob.writer, store, 5), inode_numbers.take_numbers(bob.writer, own, 5)]
    put(bob, b"/bob/told")
    bob = three.restart("bob", old)
    assert bob.writer.unverified_feeds()
    assert inode_numbers.take_numbers(bob.writer, store, 1) is None, "its owner is asked for others"
    again = inode_numbers.take_numbers(bob.writer, own, 1)
    assert again is not None
    assert taken[1] is not None
    assert again.start > taken[1].start + (1 << 23), "far above whatever may be lost"


def test_an_answer_before_the_doubt_is_none(three: TestFederation) -> None:
    """A disk of alice's own tells of a newer head while she runs: everybody is asked, also who told all before."""
    alice = three.catalogs["alice"]
    store = alice.reader.datastores()[0].feed_id
    for name in ("bob", "carol"):
        rollback_check.note_answer(alice.writer, domain(name))
    head = alice.reader.heads()[store]
    kept = feed_pb2.Position(epoch_number=1, epoch_id=head.epoch_id, seq=head.seq + 1, hash=b"h" * 32)
    assert rollback_check.compare_head(alice.writer, store, kept)
    assert alice.writer.own_heads().keys() == {alice.writer.root_feed_id, alice.writer.own_member_feed()}
    assert rollback_check.awaited(alice.writer) == [domain("bob"), domain("carol")]
    assert not maintenance.maintain(alice.writer, three.clock.wall())
    for name in ("bob", "carol"):
        assert rollback_check.note_answer(alice.writer, domain(name))
    assert maintenance.maintain(alice.writer, three.clock.wall())
    assert alice.writer.unverified_feeds() == {}
    assert not rollback_check.compare_head(alice.writer, store, kept), "the new epoch is above it"


def test_yesterdays_database_gets_everything_back(three: TestFederation) -> None:
    """alice on an older copy signs nothing, takes her entries back from both, opens an epoch and writes on."""
    old = three.saved_database("alice")
    put(three.catalogs["alice"], b"/media/told")
    three.exchange("alice", "bob", "carol")
    alice = three.restart("alice", old)
    assert alice.writer.unverified_feeds()
    with pytest.raises(Misconfigured, match="older") as caught:
        put(alice, b"/media/other")
    assert "--without bob.media.collective --without carol.media.collective" in str(caught.value.hint)
    three.exchange("alice", "bob")
    assert b"told" in names(alice)
    with pytest.raises(Misconfigured, match="older") as caught:
        put(alice, b"/media/other")
    assert "bob" not in str(caught.value.hint), "he has answered"
    three.exchange("alice", "bob", "carol")
    assert alice.writer.unverified_feeds() == {}
    put(alice, b"/media/after")
    three.exchange("alice", "bob", "carol")
    assert names(alice) == {b"before", b"told", b"after"}
    assert alice.reader.heads()[alice.reader.datastores()[0].feed_id].epoch_number == 2
    assert_level(three, "alice", "bob", "carol")


def test_a_deleted_database_comes_back(three: TestFederation) -> None:
    """Only heads and keys are left; member list, definitions, keys and tree come from the others."""
    store = three.catalogs["alice"].reader.datastores()[0].feed_id
    put(three.catalogs["alice"], b"/media/told")
    three.exchange("alice", "bob", "carol")
    alice = three.restart("alice", {})
    assert alice.writer.own_feed_is_unverified()
    assert maintenance.maintain(alice.writer, 0) is False, "nothing is signed before anybody was heard"
    three.exchange("alice", "bob", "carol")
    assert alice.writer.unverified_feeds() == {}
    assert names(alice) == {b"before", b"told"}
    assert alice.reader.datastores()[0].feed_id == store
    put(alice, b"/media/after")
    three.exchange("alice", "bob", "carol")
    assert_level(three, "alice", "bob", "carol")


@pytest.mark.parametrize("friends", [0, 1])
def test_who_can_bring_a_deleted_database_back(federation: TestFederation, friends: int) -> None:
    """Another home; where there never was one, a backup alone."""
    if friends:
        federation.add("bob")
        federation.exchange("alice", "bob")
    federation.restart("alice")
    assert ("another home" in rollback_check.mend(federation.restart("alice", {}).writer)) == bool(friends)
    assert ("backup" in rollback_check.mend(federation.restart("alice").writer)) == (not friends)


def test_a_library_that_comes_back_is_known_to_be_incomplete(three: TestFederation) -> None:
    """From the loss of the database until every member has sent everything, through restarts; an older one is whole."""
    database = three.folder("alice") / "catalog.db"
    old = three.saved_database("alice")
    put(three.catalogs["alice"], b"/media/told")
    three.exchange("alice", "bob", "carol")
    assert not is_returning(database)
    three.restart("alice", old)
    assert not is_returning(database)
    three.restart("alice", {})
    assert is_returning(database)
    three.exchange("alice", "bob")
    assert names(three.catalogs["alice"]) == {b"before", b"told"}
    assert is_returning(database), "carol may have more"
    three.restart("alice")
    assert is_returning(database)
    three.exchange("alice", "bob", "carol")
    assert not is_returning(database)


def test_entries_past_the_base_are_handed_back(three: TestFederation) -> None:
    """carol alone saw the last entries; alice went on without her; carol's come back, once, and nothing clashes."""
    old = three.saved_database("alice")
    alice = three.catalogs["alice"]
    put(alice, b"/media/seen-by-both")
    three.exchange("alice", "bob", "carol")
    put(alice, b"/media/seen-by-carol")
    put(alice, b"/media/folder/inside")
    three.exchange("alice", "carol")
    alice = three.restart("alice", old, "carol")
    three.exchange("alice", "bob")
    assert alice.writer.unverified_feeds() == {}
    assert names(alice) == {b"before", b"seen-by-both"}
    put(alice, b"/media/meanwhile")
    three.exchange("alice", "bob", "carol")
    everything = {b"before", b"seen-by-both", b"seen-by-carol", b"meanwhile", b"folder", b"folder/inside"}
    assert names(alice) == everything
    (kept,) = three.catalogs["carol"].database.rows("SELECT count(*) FROM abandoned")[0]
    assert kept == 2, "what was un-applied stays as evidence"
    assert_level(three, "alice", "bob", "carol")


def test_a_lost_tail_of_member_and_root_feed_comes_back(three: TestFederation) -> None:
    """A member admitted, a DataStore made and a grant given in the lost tail: all there again, with what lies in it."""
    old = three.saved_database("alice")
    alice = three.catalogs["alice"]
    photos = datastores.create_datastore(alice.writer, b"/photos", 0, 0, {}).feed_id
    given = datastores.grant(alice.writer, b"/photos", [feed_pb2.READ], "carol@media.collective")
    put(alice, b"/photos/one")
    three.exchange("alice", "carol")
    alice = three.restart("alice", old, "carol")
    three.exchange("alice", "bob")
    assert [store.path for store in alice.reader.datastores()] == [b"/media"]
    three.exchange("alice", "bob", "carol")
    assert [store.path for store in alice.reader.datastores()] == [b"/media", b"/photos"]
    assert given in alice.reader.grants(photos)
    assert alice.reader.tree.find(b"/photos/one") is not None
    put(alice, b"/photos/two")
    three.exchange("alice", "bob", "carol")
    assert three.catalogs["carol"].reader.tree.find(b"/photos/two") is not None
    assert alice.writer.unverified_feeds() == {}


def test_a_mistyped_member_excuses_nobody_and_is_named(three: TestFederation) -> None:
    old = three.saved_database("alice")
    datastores.create_datastore(three.catalogs["alice"].writer, b"/later", 0, 1, {})
    three.exchange("alice", "bob", "carol")
    alice = three.restart("alice", old)
    alice.writer.member_responses.excused.update(["bob", "carl"])
    assert rollback_check.awaited(alice.writer) == [domain("carol")]
    assert rollback_check.unknown_excuses(alice.writer) == ["carl"]


def test_an_admission_in_the_lost_tail_comes_back(three: TestFederation) -> None:
    """dave was admitted, alice's database rolled back; he is a member again with the same feed."""
    old = three.saved_database("alice")
    three.add("dave")
    three.exchange("alice", "bob", "carol", "dave")
    alice = three.restart("alice", old, "bob", "carol")
    three.catalogs["alice"].writer.member_responses.excused.add(domain("dave"))
    assert maintenance.maintain(alice.writer, three.clock.wall())
    assert alice.writer.unverified_feeds() == {}
    assert domain("dave") not in {member.domain for member in alice.reader.members()}
    for _ in range(3):
        three.exchange("alice", "bob", "carol")
    assert domain("dave") in {member.domain for member in alice.reader.members()}
    three.exchange("alice", "bob", "carol", "dave")
    assert three.catalogs["dave"].reader.heads() == alice.reader.heads() or names(three.catalogs["dave"]) == names(
        alice
    )


def test_an_owner_rolled_back_again_gets_them_again(three: TestFederation) -> None:
    """Handed back, then lost again before anybody else had the replay: the next epoch brings them once more."""
    old = three.saved_database("alice")
    put(three.catalogs["alice"], b"/media/told")
    three.exchange("alice", "carol")
    maintenance.maintain(three.restart("alice", old, "bob", "carol").writer, three.clock.wall())
    alice, carol = three.catalogs["alice"], three.catalogs["carol"]
    before_replay = three.saved_database("alice")
    alice = three.catalogs["alice"]
    three.pull_from("alice", "carol")
    three.pull_from("alice", "carol")
    assert carol.reader.tree.find(b"/media/told") is None
    maintenance.maintain(alice.writer, three.clock.wall())
    assert alice.reader.tree.find(b"/media/told") is not None
    alice = three.restart("alice", before_replay, "bob")
    three.exchange("alice", "bob", "carol")
    assert alice.reader.tree.find(b"/media/told") is not None
    assert_level(three, "alice", "bob", "carol")


def test_a_home_with_nobody_else_goes_on(federation: TestFederation) -> None:
    """Alone on an older copy: there is nobody to wait for."""
    datastores.create_datastore(federation.catalogs["alice"].writer, b"/media", 0, 0, {})
    old = federation.saved_database("alice")
    put(federation.catalogs["alice"], b"/media/lost")
    alice = federation.restart("alice", old)
    assert alice.writer.unverified_feeds()
    maintenance.maintain(alice.writer, federation.clock.wall())
    assert alice.writer.unverified_feeds() == {}
    put(alice, b"/media/new")
    assert alice.reader.tree.resolve(b"/media/new").number > 1 << 24, (
        "above every number the lost tail can have given out"
    )


def test_a_recovered_database_is_in_doubt_about_everything(three: TestFederation) -> None:
    """The marker beside the heads counts although every head agrees; it goes when the doubt is over."""
    marker = three.folder("alice") / "heads" / "recovered"
    marker.touch()
    alice = three.restart("alice")
    with pytest.raises(Misconfigured, match="brought back from a backup"):
        put(alice, b"/media/new")
    three.exchange("alice", "bob", "carol")
    assert alice.writer.unverified_feeds() == {}
    assert not marker.exists()
    assert {position.epoch_number for feed, position in alice.reader.heads().items() if alice.writer.is_own(feed)} == {
        2
    }
    assert_level(three, "alice", "bob", "carol")


def test_a_whole_home_from_a_backup_is_noticed(three: TestFederation, tmp_path: Path) -> None:
    """Its heads are as old as its database, and nobody touched a marker: the copied folder tells. Nothing is signed in
    the place of what others have, and all of it comes back."""
    three.exchange("alice", "bob", "carol")
    three.catalogs["alice"].close()
    shutil.copytree(three.folder("alice"), tmp_path / "backup")
    alice = three.restart("alice")
    assert not alice.writer.unverified_feeds(), "the home that was copied goes on"
    put(alice, b"/media/later")
    three.exchange("alice", "bob", "carol")
    alice.close()
    shutil.rmtree(three.folder("alice"))
    shutil.copytree(tmp_path / "backup", three.folder("alice"))

    alice = three.restart("alice")
    with pytest.raises(Misconfigured, match="brought back from a backup"):
        put(alice, b"/media/other")
    alice = three.restart("alice")
    assert alice.writer.unverified_feeds(), "also when it starts again"
    three.exchange("alice", "bob", "carol")
    put(alice, b"/media/other")
    three.exchange("alice", "bob", "carol")
    assert alice.reader.tree.find(b"/media/later") is not None
    assert not any(catalog.writer.forked_feeds() for catalog in three.catalogs.values())
    assert not three.restart("alice").writer.unverified_feeds(), "it has its place now"


@pytest.mark.parametrize("whole", [True, False])
def test_a_copy_from_before_the_first_friend_joined(federation: TestFederation, tmp_path: Path, whole: bool) -> None:
    """A whole home knows nobody whom it could ask, so it waits for one that connects; a database alone has the list of
    contacts beside it. Else it would begin a history of its own, without its friends and without all files."""
    federation.catalogs["alice"].close()
    shutil.copytree(federation.folder("alice"), tmp_path / "backup")
    alice = federation.restart("alice")
    bob = federation.add("bob")
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    datastores.grant(alice.writer, b"/media", [feed_pb2.READ], "*@*.collective")
    put(alice, b"/media/film")
    federation.exchange("alice", "bob")
    alice.close()
    if whole:
        shutil.rmtree(federation.folder("alice") / "heads")
    for path in federation.folder("alice").glob("catalog.db*"):
        path.unlink()
    ignored = shutil.ignore_patterns(*([] if whole else ["heads"]))
    shutil.copytree(tmp_path / "backup", federation.folder("alice"), ignore=ignored, dirs_exist_ok=True)

    alice = federation.restart("alice")
    assert not maintenance.maintain(alice.writer, federation.clock.wall())
    assert ("--without others" if whole else "--without bob.media.collective") in rollback_check.mend(alice.writer)
    federation.exchange("alice", "bob")
    assert not alice.writer.unverified_feeds()
    assert_level(federation, "alice", "bob")
    assert bob.reader.tree.find(b"/media/film") is not None
    assert alice.reader.tree.find(b"/media/film") is not None


def test_a_home_that_is_alone_says_so(federation: TestFederation) -> None:
    (federation.folder("alice") / "heads" / "recovered").touch()
    alice = federation.restart("alice", None, "others")
    maintenance.maintain(alice.writer, federation.clock.wall())
    assert not alice.writer.unverified_feeds()


def test_a_crash_in_doubt_stays_in_doubt(three: TestFederation) -> None:
    """All entries are back, carol has not answered, alice stops: she still waits when she starts again."""
    old = three.saved_database("alice")
    put(three.catalogs["alice"], b"/media/told")
    three.exchange("alice", "bob", "carol")
    alice = three.restart("alice", old)
    three.exchange("alice", "bob")
    alice = three.restart("alice")
    assert alice.writer.unverified_feeds()
    three.exchange("alice", "bob", "carol")
    assert alice.writer.unverified_feeds() == {}


def test_a_foreign_entry_stops_signing(three: TestFederation, tmp_path: Path) -> None:
    """A copy that nothing betrayed meets its own later entries: it stops; started again, it wakes up in recovery
    mode."""
    twin = rebuild(three, three.catalogs["alice"], tmp_path / "twin")
    put(three.catalogs["alice"], b"/media/by-the-first")
    three.exchange("alice", "bob", "carol")
    store = twin.reader.datastores()[0].feed_id
    (entry,) = three.catalogs["bob"].writer.entries_beyond(store, twin.reader.heads()[store])
    with pytest.raises(Conflict, match="this home signed"):
        twin.receiver.receive(entry)
    with pytest.raises(Misconfigured, match="this home signed"):
        put(twin, b"/media/by-the-second")
    maintenance.maintain(twin.writer, three.clock.wall())
    assert twin.writer.unverified_feeds(), "it does not mend itself while it runs"
    twin.close()
    again = Catalog(
        tmp_path / "twin" / "catalog.db",
        federation_domain=FEDERATION,
        root_certificate=three.authority.certificate,
        own=twin.writer.own,
        heads=twin.writer.heads_kept,
        clock=three.clock,
    )
    assert again.receiver.receive(entry), "in doubt it takes its entries back"
    again.close()


def test_statements_of_a_left_epoch_do_not_count_past_its_base(three: TestFederation) -> None:
    """bob stated entries that alice lost: after her new epoch they say nothing about what stands at those places."""
    old = three.saved_database("alice")
    put(three.catalogs["alice"], b"/media/told")
    three.exchange("alice", "bob")
    alice = three.restart("alice", old, "bob", "carol")
    maintenance.maintain(alice.writer, three.clock.wall())
    position = put(alice, b"/media/other")
    assert alice.reader.holders_of_entry(alice.reader.datastores()[0].feed_id, position) == [domain("alice")]
    three.exchange("alice", "bob", "carol")
    assert domain("bob") in alice.reader.holders_of_entry(alice.reader.datastores()[0].feed_id, position)
    assert_level(three, "alice", "bob", "carol")


def test_an_opening_that_lies_about_its_base_is_refused(three: TestFederation) -> None:
    """An epoch's first entry must follow the base it names, at a follower that has the base."""
    bob = three.catalogs["bob"]
    alice = three.catalogs["alice"]
    store = alice.reader.datastores()[0].feed_id
    head = alice.reader.heads()[store]
    before = state_of(bob)
    for base, seq, previous in (
        (feed_pb2.Position(epoch_number=1, epoch_id=head.epoch_id, seq=1, hash=b"h" * 32), head.seq, head.hash),
        (feed_pb2.Position(epoch_number=1, epoch_id=b"x" * 16, seq=head.seq, hash=head.hash), head.seq, b"h" * 32),
        (feed_pb2.Position(epoch_number=2, epoch_id=b"x" * 16, seq=head.seq, hash=head.hash), head.seq, head.hash),
    ):
        body = feed_pb2.StorePublic(epoch_start=feed_pb2.EpochStart(base=base))
        lie = build_entry(
            three.keys["alice"].signing_key,
            feed_pb2.Position(epoch_number=2, epoch_id=b"e" * 16, seq=seq, hash=previous),
            feed_id=store,
            lamport=1000,
            wall_milliseconds=0,
            public_part=body.SerializeToString(),
        )
        with pytest.raises(Corrupt):
            bob.receiver.receive(lie.raw)
    assert state_of(bob) == before


def test_a_removed_file_stays_removed(three: TestFederation) -> None:
    """A file made and removed in the lost tail is replayed in order: it is not there afterwards."""
    old = three.saved_database("alice")
    alice = three.catalogs["alice"]
    put(alice, b"/media/short-lived")
    commit_path(alice, operation_id(), control_pb2.RemovePath(path=b"/media/short-lived"), "test")
    put(alice, b"/media/stays")
    three.exchange("alice", "carol")
    maintenance.maintain(three.restart("alice", old, "bob", "carol").writer, three.clock.wall())
    three.exchange("alice", "bob", "carol")
    assert names(three.catalogs["alice"]) == {b"before", b"stays"}
    assert_level(three, "alice", "bob", "carol")


def admit(federation: TestFederation, name: str) -> None:
    """A member that was let in and whose coordinator never started."""
    key, request = MemberAuthority.create_request(domain(name))
    del key
    der = federation.authority.sign_member(domain(name), request, federation.clock.wall()).public_bytes(Encoding.DER)
    admission = feed_pb2.AdmitMember(
        member_domain=domain(name), ca_certificate=der, generation=1, member_feed_id=member_feed_id(der)
    )
    founder = next(iter(federation.catalogs.values()))
    founder.writer.append_root([feed_pb2.RootOperation(id=operation_id(), admit_member=admission)])


def test_nobody_waits_for_a_member_that_never_connected(three: TestFederation) -> None:
    """It has received nothing. Once something was sent to it, it is waited for, whatever an older database says."""
    admit(three, "dave")
    three.exchange("alice", "bob", "carol")
    old = three.saved_database("alice")
    put(three.catalogs["alice"], b"/media/told")
    three.exchange("alice", "bob", "carol")
    alice = three.restart("alice", old)
    assert rollback_check.awaited(alice.writer) == [domain("bob"), domain("carol")]
    three.exchange("alice", "bob", "carol")
    assert alice.writer.unverified_feeds() == {}
    assert unanswered(alice.writer) == []
    assert names(alice) == {b"before", b"told"}

    old = three.saved_database("alice")
    alice = three.catalogs["alice"]
    note_contact(alice.writer, domain("dave"))
    put(alice, b"/media/later")
    alice = three.restart("alice", old)
    three.exchange("alice", "bob", "carol")
    assert rollback_check.awaited(alice.writer) == [domain("dave")]


def test_without_a_list_of_contacts_everybody_is_waited_for(three: TestFederation) -> None:
    """A home of an earlier release that wakes up in recovery mode has none; it begins one when the doubt is over. Who
    was excused may have entries all the same, and is on it."""
    admit(three, "dave")
    old = three.saved_database("alice")
    put(three.catalogs["alice"], b"/media/told")
    contacts = three.folder("alice") / "heads" / "contacts"
    contacts.unlink()
    alice = three.restart("alice", old)
    assert rollback_check.awaited(alice.writer) == [domain("bob"), domain("carol"), domain("dave")]
    assert not contacts.exists()
    alice.writer.member_responses.excused.update([domain("dave")])
    three.exchange("alice", "bob", "carol")
    assert alice.writer.unverified_feeds() == {}
    assert unanswered(alice.writer) == [domain("dave")]
    admit(three, "erin")
    note_contact(alice.writer, domain("erin"))  # before the next start
    alice = three.restart("alice")
    everybody = [domain(name) for name in ("alice", "bob", "carol", "dave", "erin")]
    assert contacts.read_text().split() == everybody
    assert unanswered(alice.writer) == [domain("dave")]


def test_a_home_starts_also_where_its_disk_refuses_the_list(
    three: TestFederation, monkeypatch: pytest.MonkeyPatch
) -> None:
    admit(three, "dave")
    (three.folder("alice") / "heads" / "contacts").unlink()

    def refuse(*what: object) -> None:
        raise Full("the disk is full")

    monkeypatch.setattr(type(three.catalogs["alice"].writer.heads_kept), "keep_contacts", refuse)
    alice = three.restart("alice")
    assert never_connected(alice.writer) == set(), "all are waited for"


def test_a_list_of_contacts_is_replaced_whole_or_not_at_all(three: TestFederation) -> None:
    """Where the disk takes only a part of the new list, as when it is nearly full."""
    keeper = three.catalogs["alice"].writer.heads_kept
    before = keeper.contacts()
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100, hard))
    try:
        with pytest.raises(Misconfigured, match="the list of contacts cannot be kept"):
            keeper.keep_contacts(domain(f"member-{number}") for number in range(10))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert keeper.contacts() == before


def test_a_contact_is_noted_when_the_list_can_be_read_again(
    three: TestFederation, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A list that cannot be read is not taken for one that was never begun."""
    admit(three, "dave")
    alice = three.catalogs["alice"]

    def read_bytes(path: Path) -> bytes:
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patched:
        patched.setattr(Path, "read_bytes", read_bytes)
        with pytest.raises(Misconfigured, match="the list of contacts cannot be read"):
            note_contact(alice.writer, domain("dave"))
        assert never_connected(alice.writer) == set(), "it is not known: other homes are waited for"
    assert never_connected(alice.writer) == {domain("dave")}
    note_contact(alice.writer, domain("dave"))
    assert domain("dave") in (alice.writer.heads_kept.contacts() or ())


def test_a_note_that_a_power_failure_left_empty_is_written_anew(tmp_path: Path) -> None:
    (tmp_path / "home").mkdir()
    mark_place(tmp_path / "home")
    (tmp_path / "home" / "place").write_text("")
    assert not is_copy(tmp_path / "home")
    mark_place(tmp_path / "home")
    shutil.copytree(tmp_path / "home", tmp_path / "copy")
    assert not is_copy(tmp_path / "home")
    assert is_copy(tmp_path / "copy")


def test_signing_a_returned_entry_again_takes_no_longer_in_a_large_datastore(three: TestFederation) -> None:
    """Thousands of entries may come back, and each holds the writer thread."""

    def steps_of_sqlite(name: bytes) -> int:
        old = three.saved_database("alice")
        put(three.catalogs["alice"], name)
        three.exchange("alice", "bob")
        alice = three.restart("alice", old, "bob", "carol")
        maintenance.maintain(alice.writer, three.clock.wall())
        three.pull(alice, three.catalogs["bob"])
        for superseded in superseded_entries(three.catalogs["bob"].writer):
            for raw in superseded.entries:
                alice.receiver.take_returned(raw)
        steps: list[None] = []
        with alice.database.change() as connection:
            connection.set_progress_handler(lambda: steps.append(None), 1)
            assert replay(alice.writer, three.clock.wall())
            connection.set_progress_handler(None, 1)
        return len(steps)

    small = steps_of_sqlite(b"/media/one")
    alice = three.catalogs["alice"]
    alice.writer.append_store(
        alice.reader.datastores()[0].feed_id, feed_pb2.StorePublic(layouts=[a_layout() for _ in range(1000)])
    )
    assert steps_of_sqlite(b"/media/two") < small + 1000


def test_the_files_of_two_copies_that_recovered_at_once_are_merged(three: TestFederation) -> None:
    """Both open an epoch with one number on the same base, and create a file. The one that nobody follows stops, and
    takes the other's file at its next start."""
    three.keys["copy"] = three.keys["alice"]
    copy = three.catalogs["copy"] = three.open("copy")
    alice = three.restart("alice", {})
    for name, machine in (("alice", alice), ("copy", copy)):
        rollback_check.record_unverified(machine.writer, rollback_check.ALL_FEEDS, rollback_check.LOST)
        while machine.writer.unverified_feeds():
            three.pull_from("bob", name)
            three.pull_from("carol", name)
            maintenance.maintain(machine.writer, three.clock.wall())
        put(machine, f"/media/of {name}".encode())
    three.exchange("alice", "bob", "carol")
    for _ in copy.reader.heads():
        three.pull_from("bob", "copy")
    (finding,) = unverified_findings(copy.writer)
    assert (finding.kind, "second copy" in finding.mend) == ("old-database", True)
    copy = three.restart("copy")
    three.pull_from("carol", "copy")
    three.exchange("copy", "bob")
    assert names(three.catalogs["bob"]) == {b"before", b"of alice", b"of copy"}


def test_no_quota_refuses_a_returned_file(three: TestFederation) -> None:
    """It was acknowledged, and its writer has no other copy to send."""
    settings = control_pb2.CreateDataStoreRequest(path=b"/media", limits={"quota_bytes": 100})
    datastores.configure_datastore(three.catalogs["alice"].writer, settings)
    old = three.saved_database("alice")
    put(three.catalogs["alice"], b"/media/returned", bytes(60))
    three.exchange("alice", "carol")
    alice = three.restart("alice", old, "carol")
    three.exchange("alice", "bob")
    put(alice, b"/media/meanwhile", bytes(60))
    three.exchange("alice", "bob", "carol")
    assert names(alice) == {b"before", b"returned", b"meanwhile"}
    with pytest.raises(CollectiveError, match="quota"):
        put(alice, b"/media/more")


def test_returned_entries_that_wait_delay_no_other_feed(three: TestFederation, monkeypatch: pytest.MonkeyPatch) -> None:
    datastores.create_datastore(three.catalogs["alice"].writer, b"/photos", 0, 0, {})
    old = three.saved_database("alice")
    for path in (b"/media/one", b"/media/two", b"/photos/one"):
        put(three.catalogs["alice"], path)
    three.exchange("alice", "carol")
    alice = three.restart("alice", old, "carol")
    three.exchange("alice", "bob")
    media = datastores.own_datastore_at(alice.writer, b"/media").feed_id
    monkeypatch.setattr("collective.catalog.recovery.reapply.ENTRIES_PER_ROUND", 2)
    monkeypatch.setattr(alice.writer, "is_unverified", lambda feed_id: feed_id == media)
    three.exchange("alice", "bob", "carol")
    assert alice.reader.tree.find(b"/photos/one")


DAMAGED_LISTS = [b"b\xffb\n", bytes(40), bytes(8) + b"\nbob.media.collective\n", b"bob.media.coll", b"bob.media\n"]


@pytest.mark.parametrize("content", DAMAGED_LISTS)
def test_with_a_damaged_list_of_contacts_everybody_is_waited_for(three: TestFederation, content: bytes) -> None:
    """The lost part may have named dave."""
    admit(three, "dave")
    old = three.saved_database("alice")
    put(three.catalogs["alice"], b"/media/told")
    (three.folder("alice") / "heads" / "contacts").write_bytes(content)
    alice = three.restart("alice", old)
    assert rollback_check.awaited(alice.writer) == [domain("bob"), domain("carol"), domain("dave")]


@pytest.mark.parametrize("content", DAMAGED_LISTS)
def test_a_damaged_list_of_contacts_is_made_anew(three: TestFederation, content: bytes) -> None:
    contacts = three.folder("alice") / "heads" / "contacts"
    contacts.write_bytes(content)
    three.restart("alice")
    three.exchange("alice", "bob", "carol")
    assert contacts.read_text().split() == [domain(name) for name in ("alice", "bob", "carol")]


@pytest.mark.parametrize("seed", seeds(4, 30))
def test_the_old_machine_of_a_moved_home_forks_nothing(three: TestFederation, seed: int) -> None:
    """Both machines write, and friends follow either. The new one ends with every file that a friend has seen."""
    rng, seen = random.Random(seed), set()
    three.catalogs["alice"].close()
    shutil.copytree(three.folder("alice"), three.folder("new"))
    (three.folder("new") / "heads" / "place").unlink()
    three.keys["new"] = three.keys["alice"]
    three.catalogs |= {name: three.open(name) for name in ("alice", "new")}
    assert maintenance.maintain(three.catalogs["new"].writer, three.clock.wall())
    for step in range(20):
        machine, (friend, other) = rng.choice(["alice", "new"]), rng.sample(["bob", "carol"], 2)
        put(three.catalogs[machine], b"/media/%d" % step)
        three.pull_from(rng.choice([machine, machine, other]), friend)
        seen |= names(three.catalogs[friend])
        maintenance.maintain(three.catalogs["new"].writer, three.clock.wall())
    three.exchange("new", "bob", "carol")
    assert seen <= names(three.catalogs["new"]) == names(three.catalogs["bob"]) == names(three.catalogs["carol"])
    assert not any(catalog.writer.forked_feeds() for catalog in three.catalogs.values())
