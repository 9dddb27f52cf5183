"""Two copies of one home have signed two branches. After a restart of one, all homes have one chain with both."""

import random
import shutil
from contextlib import suppress

import pytest
from simulation.chance import seeded
from support.catalogs import (
    FEDERATION,
    TestFederation,
    commit_path,
    operation_id,
    put,
    put_film,
    rebuild,
    state_of,
    tree_of,
)
from support.seeds import seeds

from collective.catalog import Catalog, datastores, maintenance, rights
from collective.catalog.commit import inode_numbers, outbox
from collective.catalog.commit.batch import commit_operations
from collective.catalog.deleted_datastores import delete_datastore
from collective.catalog.entries.entry import parse_entry
from collective.catalog.entries.head_files import mark_place
from collective.catalog.feeds.forks import queue_awaits_replay
from collective.catalog.recovery.return_entries import fork_reports
from collective.catalog.recovery.returned_rights import rights_returned_at
from collective.core.errors import CollectiveError, Conflict
from collective.wire import control_pb2, feed_pb2, submit_pb2

FRIENDS = ["bob", "carol"]


@pytest.fixture
def homes(federation: TestFederation, monkeypatch: pytest.MonkeyPatch) -> TestFederation:
    """alice's /media, which bob and carol read; `twin` is an image of her disk, and draws the same inode numbers."""
    monkeypatch.setattr(inode_numbers, "LEASE_OFFSETS", 1)
    for name in FRIENDS:
        federation.add(name)
    alice = federation.catalogs["alice"]
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    for name in FRIENDS:
        datastores.grant(alice.writer, b"/media", [feed_pb2.READ, feed_pb2.WRITE], f"{name}@{FEDERATION}")
    put(alice, b"/media/before")
    federation.exchange("alice", *FRIENDS)
    clone(federation, "twin")
    return federation


def clone(homes: TestFederation, name: str) -> Catalog:
    homes.catalogs["alice"].close()
    shutil.copytree(homes.folder("alice"), homes.folder(name))
    mark_place(homes.folder(name) / "heads")
    homes.keys[name] = homes.keys["alice"]
    homes.catalogs |= {one: homes.open(one) for one in ("alice", name)}
    for one in ("alice", name):  # as if the image included the memory: both go on with the same inode numbers
        homes.catalogs[one].writer.stocked_stores.update(homes.catalogs[one].reader.heads())
    return homes.catalogs[name]


def files(catalog: Catalog) -> dict[bytes, int]:
    """Sizes by path below /media."""
    found = tree_of(catalog).items()
    return {path.removeprefix(b"/media/"): size for path, (_, mode, size, _, _) in found if mode & 0o100000}


def report_forks(homes: TestFederation, owner: str) -> None:
    for friend in FRIENDS:
        for _, _, evidence in fork_reports(homes.catalogs[friend].writer):
            homes.catalogs[owner].receiver.take_evidence(evidence)


def restart_after_report(homes: TestFederation, owner: str = "alice") -> Catalog:
    """What the manual says: the other copy is off, and this one is restarted once it has reported the fault."""
    homes.exchange(owner, *FRIENDS)
    report_forks(homes, owner)
    homes.restart(owner)
    homes.exchange(owner, *FRIENDS)
    return homes.catalogs[owner]


def repair(homes: TestFederation, owner: str = "alice") -> Catalog:
    restart_after_report(homes, owner)
    assert_merged(homes, owner)
    return homes.catalogs[owner]


def assert_merged(homes: TestFederation, owner: str = "alice") -> None:
    catalogs = [homes.catalogs[name] for name in (owner, *FRIENDS)]
    for number, catalog in enumerate(catalogs):
        assert (catalog.writer.forked_feeds(), catalog.writer.unverified_feeds()) == ([], {})
        assert not catalog.database.has("SELECT 1 FROM forks")
        assert catalog.reader.heads() == catalogs[0].reader.heads()
        fresh = rebuild(homes, catalog, homes.root / f"rebuilt-{number}-{len(list(homes.root.iterdir()))}")
        assert state_of(fresh) == state_of(catalog)
        fresh.close()


def put_many(catalog: Catalog, prefix: bytes, count: int) -> dict[bytes, int]:
    made = {b"%s%d" % (prefix, number): len(prefix) + number for number in range(count)}
    for path, size in made.items():
        put(catalog, b"/media/" + path, bytes(size))
    return made


@pytest.mark.parametrize(("here", "there"), [(1, 40), (40, 1), (5, 5)])
def test_a_home_that_went_back_to_a_snapshot_ends_with_both_histories(homes: TestFederation, here, there) -> None:
    lost = put_many(homes.catalogs["twin"], b"lost/", there)
    homes.exchange("twin", *FRIENDS)
    since = put_many(homes.catalogs["alice"], b"since/", here)
    alice = repair(homes)
    assert files(alice) == {b"before": 7} | lost | since
    rolled_back = {name for name, one in homes.catalogs.items() if one.database.has("SELECT 1 FROM abandoned")}
    assert rolled_back == ({"alice"} if there > here else {"alice", *FRIENDS}), "the longer branch stays"
    put(alice, b"/media/after")


def test_later_changes_follow_a_file_to_its_new_number(homes: TestFederation) -> None:
    alice, twin = homes.catalogs["alice"], homes.catalogs["twin"]
    theirs = put_many(twin, b"theirs", 9)
    homes.exchange("twin", *FRIENDS)
    put(alice, b"/media/folder/draft", b"1")
    put(alice, b"/media/folder/draft", b"22")
    put(alice, b"/media/scratch")
    for request in (
        control_pb2.MovePath(source=b"/media/folder/draft", destination=b"/media/folder/final"),
        control_pb2.RemovePath(path=b"/media/scratch"),
    ):
        commit_path(alice, operation_id(), request, "client@alice.media.collective")
    assert alice.reader.tree.find(b"/media/folder/final").number == twin.reader.tree.find(b"/media/theirs1").number
    assert files(repair(homes)) == {b"before": 7, b"folder/final": 2} | theirs


def test_files_of_two_copies_usually_keep_their_numbers(homes: TestFederation, monkeypatch: pytest.MonkeyPatch) -> None:
    """So that open files, working directories and other members' queued changes stay with them."""
    monkeypatch.undo()
    for copy in ("twin", "alice"):
        homes.restart(copy)
    numbers = {}
    with seeded(1):
        for copy in ("twin", "alice"):
            made = put_many(homes.catalogs[copy], copy.encode(), 20)
            numbers |= {path: homes.catalogs[copy].reader.tree.find(b"/media/" + path).number for path in made}
    homes.exchange("twin", *FRIENDS)
    tree = repair(homes).reader.tree
    assert numbers == {path: tree.find(b"/media/" + path).number for path in numbers}


@pytest.mark.parametrize("count", [1, 9])
def test_a_deleted_datastore_comes_back_for_files_of_the_other_branch(homes: TestFederation, count: int) -> None:
    twin = homes.catalogs["twin"]
    put_many(twin, b"theirs", 2)
    for path in files(twin):
        commit_path(twin, operation_id(), control_pb2.RemovePath(path=b"/media/" + path), "client@alice")
    delete_datastore(twin.writer, b"/media")
    homes.exchange("twin", *FRIENDS)
    mine = put_many(homes.catalogs["alice"], b"mine", count)
    assert files(repair(homes)).items() >= mine.items()


def test_a_copy_of_a_content_that_the_other_branch_released_is_listed_as_refused(homes: TestFederation) -> None:
    version = put_film(homes.catalogs["alice"], b"/media/film", [f"alice.{FEDERATION}"])
    third = clone(homes, "third")
    put_many(third, b"theirs", 5)
    store = third.reader.datastores()[0].feed_id
    commit_path(third, operation_id(), control_pb2.RemovePath(path=b"/media/film"), "client@alice")
    third.writer.append_store(store, feed_pb2.StorePublic(releases=[feed_pb2.Release(version_id=version)]))
    homes.exchange("third", *FRIENDS)
    copy = control_pb2.CopyPath(source=b"/media/film", destination=b"/media/copy")
    commit_path(homes.catalogs["alice"], operation_id(), copy, "client@alice")
    (listed,) = outbox.pending(restart_after_report(homes).writer)
    assert (listed.path, listed.reason) == (b"/media/copy", "that version was deleted for good")


def test_a_file_that_both_copies_changed_is_kept_twice(homes: TestFederation) -> None:
    put(homes.catalogs["twin"], b"/media/before", b"1")
    homes.exchange("twin", *FRIENDS)
    put(homes.catalogs["alice"], b"/media/before", b"22")
    assert sorted(files(repair(homes)).values()) == [1, 2]


def test_a_late_tail_of_the_winning_branch_keeps_its_numbers(homes: TestFederation) -> None:
    """The same number names one file in alice's branch, and another in what carol alone has."""
    theirs = put_many(homes.catalogs["twin"], b"theirs", 3)
    homes.exchange("twin", *FRIENDS)
    put(homes.catalogs["twin"], b"/media/theirs0", bytes(99))
    homes.exchange("twin", "carol")
    put(homes.catalogs["alice"], b"/media/mine", b"1")
    homes.exchange("alice", "bob")
    homes.restart("alice", None, "carol")
    homes.exchange("alice", "bob")
    homes.exchange("alice", *FRIENDS)
    assert_merged(homes)
    assert files(homes.catalogs["alice"]) == theirs | {b"before": 7, b"mine": 1, b"theirs0": 99}


def test_the_owner_learns_of_a_fork_that_only_a_friend_saw(homes: TestFederation) -> None:
    alice, twin, bob = (homes.catalogs[name] for name in ("alice", "twin", "bob"))
    store = alice.reader.datastores()[0].feed_id
    seq, mine = alice.reader.head(store).seq, put_many(alice, b"mine", 3)
    homes.exchange("alice", *FRIENDS)
    put(twin, b"/media/other")
    with pytest.raises(Conflict):
        bob.receiver.receive(twin.writer.entries_after(store, seq)[0])
    homes.exchange("alice", *FRIENDS)
    assert not alice.writer.member_responses.rival
    ((_, _, evidence),) = fork_reports(bob.writer)
    alice.receiver.take_evidence(alice.writer.entries_after(store, seq, max_entries=2))
    assert not alice.writer.member_responses.rival, "entries of one chain prove nothing"
    assert files(repair(homes)) == {b"before": 7, b"other": 7} | mine
    homes.catalogs["alice"].receiver.take_evidence(evidence)
    assert not bob.receiver.receive(twin.writer.entries_after(store, seq)[0])
    assert_merged(homes)


@pytest.mark.parametrize("grants_here", [0, 9])
def test_settings_and_rights_of_both_branches_count(homes: TestFederation, grants_here: int) -> None:
    alice, twin = homes.catalogs["alice"], homes.catalogs["twin"]
    for number in range(grants_here):
        datastores.grant(alice.writer, b"/media", [feed_pb2.READ], f"guest{number}@media.collective")
    datastores.create_datastore(twin.writer, b"/photos", 0, 0, {})
    datastores.grant(twin.writer, b"/photos", [feed_pb2.READ], "*@*.collective")
    put(twin, b"/photos/one")
    for catalog, key in ((twin, "there"), (alice, "here")):
        definition = datastores.definition_of(catalog.writer, catalog.reader.datastores()[0].feed_id)
        definition.metadata[key] = "set"
        catalog.writer.publish(definition)
    homes.exchange("twin", *FRIENDS)
    alice = repair(homes)
    assert datastores.own_datastore_at(alice.writer, b"/media").metadata.keys() >= {"here", "there"}
    assert alice.reader.tree.find(b"/photos/one")


def test_members_that_joined_at_either_copy_stay(homes: TestFederation) -> None:
    for copy, newcomer in (("twin", "dave"), ("alice", "erin")):
        homes.catalogs = {copy: homes.catalogs[copy]} | homes.catalogs
        homes.add(newcomer, sync=False)
        homes.exchange(copy, newcomer, "bob" if copy == "twin" else "carol")
    everybody = ["alice", *FRIENDS, "dave", "erin"]
    homes.exchange(*everybody)
    homes.restart("alice")
    homes.exchange(*everybody)
    assert_merged(homes)
    assert {len(homes.catalogs[name].reader.active_members()) for name in everybody} == {5}


def test_a_lease_of_the_losing_branch_is_not_used_again(homes: TestFederation) -> None:
    """The two copies have leased the same numbers to bob and to carol, and both have created a file."""
    store = homes.catalogs["alice"].reader.datastores()[0].feed_id
    for copy, friend in (("twin", "bob"), ("alice", "carol")):
        owner, writer, domain = homes.catalogs[copy].writer, homes.catalogs[friend].writer, f"{friend}.{FEDERATION}"
        inode_numbers.add_numbers(writer, store, inode_numbers.lease_numbers(owner, store, domain, 1))
        (number,) = inode_numbers.take_some(writer, store, 1)
        create = feed_pb2.Create(parent=1, name=friend.encode(), inode=number, mode=0o100644)
        change = submit_pb2.StagedOperation(operation=feed_pb2.TreeOperation(id=operation_id(domain), create=create))
        commit_operations(owner, store, [change], actor_domain=domain, now=owner.clock.wall(), compare_and_set=False)
        homes.exchange(copy, friend)
    assert files(repair(homes)) == {b"before": 7, b"bob": 0, b"carol": 0}
    assert inode_numbers.stock_count(homes.catalogs["bob"].writer, store) == 0


def test_a_fork_that_an_earlier_release_found_is_repaired(homes: TestFederation) -> None:
    """Those marked the feed, and did not enter recovery mode."""
    made = put_many(homes.catalogs["twin"], b"theirs", 2)
    homes.exchange("twin", *FRIENDS)
    made |= put_many(homes.catalogs["alice"], b"mine", 1)
    homes.exchange("alice", *FRIENDS)
    assert homes.catalogs["alice"].database.execute("DELETE FROM doubts")
    assert files(repair(homes)) == {b"before": 7} | made


def test_own_queued_changes_follow_their_folder(homes: TestFederation) -> None:
    alice = homes.catalogs["alice"]
    store = alice.reader.datastores()[0].feed_id
    theirs = put_many(homes.catalogs["twin"], b"theirs/", 9)
    homes.exchange("twin", *FRIENDS)
    put(alice, b"/media/mine/first")
    (number,) = inode_numbers.take_some(alice.writer, store, 1)
    folder = alice.reader.tree.find(b"/media/mine").number
    create = feed_pb2.Create(parent=folder, name=b"queued", inode=number, mode=0o100644)
    operation = feed_pb2.TreeOperation(id=operation_id(alice.own_domain), create=create)
    outbox.enqueue(alice.writer, store, [submit_pb2.StagedOperation(operation=operation)], now=0)
    homes.exchange("alice", *FRIENDS)
    alice = homes.restart("alice")
    while homes.pull_from("bob", "alice"):
        continue
    assert queue_awaits_replay(alice.database, store)
    homes.exchange("alice", *FRIENDS)
    assert not queue_awaits_replay(alice.database, store)
    queued = [row.change for row in outbox.queued_batch(alice.writer, store)]
    commit_operations(alice.writer, store, queued, actor_domain=alice.own_domain, now=0, compare_and_set=False)
    assert files(homes.catalogs["alice"]) == theirs | {b"before": 7, b"mine/first": 7, b"mine/queued": 0}
    assert not outbox.has_work(alice.writer, store, refused=True)


def test_a_branch_that_the_owner_has_collected_needs_its_follower_no_more(homes: TestFederation) -> None:
    put(homes.catalogs["twin"], b"/media/theirs")
    homes.exchange("twin", "bob")
    put_many(homes.catalogs["alice"], b"mine", 3)
    homes.exchange("alice", *FRIENDS)
    report_forks(homes, "alice")
    homes.restart("bob", {})
    assert b"theirs" in files(restart_after_report(homes))


def test_two_losing_branches_with_a_common_beginning_stay_apart(homes: TestFederation) -> None:
    put(homes.catalogs["alice"], b"/media/common")
    clone(homes, "third")
    made = {b"before": 7, b"common": 7} | put_many(homes.catalogs["twin"], b"twin", 12)
    for copy, friend in (("alice", "bob"), ("third", "carol")):
        made |= put_many(homes.catalogs[copy], b"%s/%s" % (copy.encode(), copy.encode()), 2)
        homes.exchange(copy, friend)
    homes.exchange("twin", *FRIENDS)
    report_forks(homes, "twin")
    twin = homes.restart("twin")
    for friend in FRIENDS * 12:
        homes.pull_from(friend, "twin")
    maintenance.maintain(twin.writer, homes.clock.wall())
    for friend in FRIENDS * 12:  # both are returned before either is signed again
        homes.pull_from("twin", friend)
    homes.exchange("twin", *FRIENDS)
    assert files(twin) == made


def lengthen_member_feed(catalog: Catalog, count: int) -> None:
    for _ in range(count):
        catalog.writer.publish(catalog.reader.own_member_record())


def revoke(catalog: Catalog, name: str, *taken: int) -> None:
    rights.revoke(catalog.writer, b"/media", list(taken), f"{name}@{FEDERATION}", now=catalog.clock.wall())
    maintenance.maintain(catalog.writer, catalog.clock.wall())


@pytest.mark.parametrize(("revoking", "other"), [("alice", "twin"), ("twin", "alice")])
@pytest.mark.parametrize("revokes_too", [False, True])
def test_a_reader_revoked_in_the_losing_branch_reads_nothing_new(homes, revoking, other, revokes_too) -> None:
    if revokes_too:
        revoke(homes.catalogs[other], "bob")
    lengthen_member_feed(homes.catalogs[other], 80)
    put_many(homes.catalogs[other], b"open", 3)
    lengthen_member_feed(homes.catalogs[revoking], 70)  # more than one round of signing again
    revoke(homes.catalogs[revoking], "carol")
    put(homes.catalogs[revoking], b"/media/secret")
    homes.exchange("twin", *FRIENDS)
    alice, carol = restart_after_report(homes), homes.catalogs["carol"]
    assert b"secret" in files(alice)
    for raw in alice.database.column("SELECT entry FROM entries UNION SELECT entry FROM abandoned"):
        assert "secret" not in str(carol.reader.decrypted(parse_entry(raw)))


def test_the_owner_is_asked_to_review_a_grant_that_both_branches_changed(homes: TestFederation) -> None:
    revoke(homes.catalogs["twin"], "carol", feed_pb2.WRITE)
    homes.exchange("twin", *FRIENDS)
    revoke(homes.catalogs["alice"], "carol")
    assert rights_returned_at(restart_after_report(homes).reader)


def test_a_member_that_the_losing_branch_removed_is_not_awaited(homes: TestFederation) -> None:
    homes.catalogs = {"twin": homes.catalogs["twin"]} | homes.catalogs
    for name in ("dave", "erin"):
        homes.add(name, sync=False)
    present = ["bob", "dave", "erin"]
    homes.exchange("twin", *present)
    homes.catalogs["alice"].writer.publish_root(feed_pb2.RemoveMember(member_domain=f"carol.{FEDERATION}"))
    homes.exchange("alice", *present)
    alice = homes.restart("alice")
    homes.exchange("alice", *present)
    assert (alice.reader.removed_members(), alice.writer.unverified_feeds()) == ({f"carol.{FEDERATION}"}, {})


@pytest.mark.parametrize("seed", seeds(3, 20))
def test_whatever_a_friend_has_seen_is_in_the_merged_history(homes: TestFederation, seed: int) -> None:
    """Up to three copies write, and friends follow any of them, or each other."""
    rng, copies, seen = random.Random(seed), ["alice", "twin"], {}
    third_at = rng.randrange(60)
    for step in range(30):
        if step == third_at:
            copies.append("third")
            clone(homes, "third")
        copy, (friend, other) = rng.choice(copies), rng.sample(FRIENDS, 2)
        with suppress(CollectiveError):  # it has stopped signing
            put(homes.catalogs[copy], b"/media/%d/file" % step, b"")
            put(homes.catalogs[copy], b"/media/%d/file" % step, bytes(step + 1))
        if rng.random() < 0.2:
            with suppress(CollectiveError):
                datastores.grant(homes.catalogs[copy].writer, b"/media/%d" % step, [feed_pb2.READ], "*@*.collective")
        with suppress(CollectiveError):  # a copy that is replaced refuses returned entries
            homes.pull_from(*rng.choice([(copy, friend), (copy, friend), (other, friend), (friend, copy)]))
        seen |= files(homes.catalogs[friend])
        maintenance.maintain(homes.catalogs[copy].writer, homes.clock.wall())
    survivor = rng.choice(copies)
    seen |= files(homes.catalogs[survivor])
    assert files(repair(homes, survivor)).items() >= seen.items()


@pytest.mark.parametrize("both_got_it", [False, True])
def test_changes_of_the_copy_for_a_link_spare_the_file_that_has_its_number(homes, both_got_it: bool) -> None:
    """bob links a file that only the losing branch has removed, and changes the mode before or after the merge."""
    alice, twin, bob = homes.catalogs["alice"], homes.catalogs["twin"], f"bob.{FEDERATION}"

    def send(home: Catalog, id_: feed_pb2.OperationId, **change: object) -> None:
        staged = [submit_pb2.StagedOperation(operation=feed_pb2.TreeOperation(id=id_, **change))]
        store_id = home.reader.own_datastores()[0].feed_id
        commit_operations(home.writer, store_id, staged, actor_domain=bob, now=home.clock.wall(), compare_and_set=False)

    def chmod(home: Catalog, number: int) -> None:
        send(home, operation_id(bob), set_attributes=feed_pb2.SetAttributes(inode=number, mode=0o666))

    link = feed_pb2.Link(inode=alice.reader.tree.find(b"/media/before").number, parent=1, name=b"linked")
    diaries, link_id = [b"/media/diary%d" % number for number in range(9)], operation_id(bob)
    for path in diaries:
        put(twin, path, b"private", 0o600)
    if both_got_it:
        send(twin, link_id, link=link)
    homes.exchange("twin", *FRIENDS)
    commit_path(alice, operation_id(), control_pb2.RemovePath(path=b"/media/before"), "")
    send(alice, link_id, link=link)
    if both_got_it:
        chmod(alice, alice.reader.tree.find(b"/media/linked").number)
    alice = repair(homes)
    chmod(alice, link.inode)
    assert {alice.reader.tree.find(path).mode for path in diaries} == {0o100600}
