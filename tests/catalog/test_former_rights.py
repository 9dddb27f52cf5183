"""What a member keeps from earlier is worth nothing later: entries, versions and changes count by today's rights."""

import errno
import shutil
from collections.abc import Callable

import pytest
from support.catalogs import (
    FEDERATION,
    TestFederation,
    commit_path,
    operation_id,
    plan_path,
    put,
    put_versions,
    tree_of,
)

from collective.catalog import Catalog, datastores, maintenance
from collective.catalog.commit import inode_numbers
from collective.catalog.commit.batch import commit_operations
from collective.catalog.deleted_datastores import delete_datastore
from collective.catalog.entries.entry import build_entry
from collective.catalog.invites import withdraw
from collective.catalog.recovery.new_epochs import open_epoch
from collective.catalog.requests.planners import PathChange
from collective.catalog.rights import revoke
from collective.core.errors import CollectiveError
from collective.health.rollback_status import lost_changes_findings, returned_rights_findings
from collective.identity.invite_code import new_invite
from collective.wire import admission_pb2, control_pb2, feed_pb2, submit_pb2

R, W, D = feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE
BOB, BOBS = f"bob.{FEDERATION}", f"bob@{FEDERATION}"


@pytest.fixture
def alice(federation: TestFederation) -> Catalog:
    """Her /media, which bob may read, hosts, and has followed."""
    federation.add("bob")
    alice = federation.catalogs["alice"]
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    datastores.grant(alice.writer, b"/media", [R], BOBS)
    put(alice, b"/media/before")
    federation.exchange("alice", "bob")
    return alice


def rights_of(alice: Catalog, member: str = BOBS) -> list[int]:
    return sorted(
        {
            right
            for grant in alice.reader.grants_of(alice.own_domain)
            if grant.subject == member
            for right in grant.rights
        }
    )


# ---------------------------------------------------------------- entries handed back


def lost_tail(
    federation: TestFederation, alice: Catalog, *changes: Callable[[Catalog], object], feed: bytes = b""
) -> tuple[Catalog, list[bytes]]:
    """alice on yesterday's database, in a new epoch; and the entries of a feed, else her member feed, that she lost."""
    old = federation.saved_database("alice")
    alice = federation.catalogs["alice"]
    feed = feed or alice.writer.own_member_feed()
    seq = alice.reader.heads()[feed].seq
    for change in changes:
        change(alice)
    tail = alice.writer.entries_after(feed, seq)
    alice = federation.restart("alice", old, "bob", "dave")
    maintenance.maintain(alice.writer, federation.clock.wall())
    assert alice.writer.unverified_feeds() == {}
    return alice, tail


def hand_back(federation: TestFederation, alice: Catalog, *entries: bytes) -> None:
    for entry in entries:
        alice.receiver.take_returned(entry)
        while maintenance.maintain(alice.writer, federation.clock.wall()):
            continue


def test_lost_changes_are_reported_until_all_are_returned(federation: TestFederation, alice: Catalog) -> None:
    def reported(days=0):
        return str(list(lost_changes_findings(alice.reader, federation.clock.wall() + days * 86_400)))

    (store,) = alice.reader.own_datastores()
    alice, tail = lost_tail(
        federation, alice, lambda home: put(home, b"/media/a"), lambda home: put(home, b"/media/b"), feed=store.feed_id
    )
    hand_back(federation, alice, *tail[:-1])
    assert "lacks the last changes in /media," in reported()
    assert reported(days=8) == "[]"
    hand_back(federation, alice, tail[-1])
    assert reported() == "[]"


def test_no_loss_is_reported_of_a_deleted_datastore(federation: TestFederation, alice: Catalog) -> None:
    datastores.create_datastore(alice.writer, b"/new", 0, 0, {})
    alice, _ = lost_tail(federation, alice, lambda home: put(home, b"/new/a"))
    assert list(lost_changes_findings(alice.reader, federation.clock.wall()))
    delete_datastore(alice.writer, b"/new")
    assert not list(lost_changes_findings(alice.reader, federation.clock.wall()))


def test_no_loss_is_reported_of_a_datastore_that_came_back_late(federation: TestFederation, alice: Catalog) -> None:
    """bob is excused, and answers before he has returned its definition."""
    old = federation.saved_database("alice")
    datastores.create_datastore(federation.catalogs["alice"].writer, b"/new", 0, 0, {})
    put(federation.catalogs["alice"], b"/new/a")
    federation.exchange("alice", "bob")
    alice = federation.restart("alice", old, "bob")
    maintenance.maintain(alice.writer, federation.clock.wall())
    alice.writer.member_responses.answered.add(BOB)
    maintenance.maintain(alice.writer, federation.clock.wall())
    assert list(lost_changes_findings(alice.reader, federation.clock.wall()))
    federation.exchange("bob", "alice")
    assert not list(lost_changes_findings(alice.reader, federation.clock.wall()))


@pytest.mark.parametrize("heads_are_left", [True, False])
@pytest.mark.parametrize("returned", [1, 2])
def test_the_owner_is_told_when_a_withdrawal_may_be_missing(
    federation: TestFederation, alice: Catalog, returned: int, heads_are_left: bool
) -> None:
    """bob alone has both, and returns the grant: it cannot be told from all that there was, unless alice's home knows
    how far it had signed."""
    bob = federation.catalogs["bob"]
    feed, seq = alice.writer.own_member_feed(), alice.reader.heads()[alice.writer.own_member_feed()].seq
    datastores.grant(alice.writer, b"/media", [W], BOBS)
    revoke(alice.writer, b"/media", [W], BOBS, now=federation.clock.wall())
    federation.exchange("alice", "bob")
    entries = bob.writer.entries_beyond(feed, None)
    assert not list(returned_rights_findings(alice.reader, federation.clock.wall()))
    if not heads_are_left:
        shutil.rmtree(federation.folder("alice") / "heads")
    alice = federation.restart("alice", {}, "bob")
    for root_entry in bob.writer.entries_beyond(alice.writer.root_feed_id, None):
        alice.receiver.receive(root_entry)
    for entry in entries[: seq + returned]:
        alice.receiver.receive(entry)
    while maintenance.maintain(alice.writer, federation.clock.wall()):
        continue
    assert alice.writer.unverified_feeds() == {}
    assert rights_of(alice) == ([R, W] if returned == 1 else [R])
    found = [finding.kind for finding in returned_rights_findings(alice.reader, federation.clock.wall())]
    assert found == ([] if heads_are_left and returned == 2 else ["rights-returned"])
    assert not list(returned_rights_findings(alice.reader, federation.clock.wall() + 8 * 86_400))


@pytest.mark.parametrize("order", [(0, 1), (1, 0), (1, 0, 1)])
def test_a_grant_comes_back_with_its_withdrawal_alone(
    federation: TestFederation, alice: Catalog, order: tuple[int, ...]
) -> None:
    alice, tail = lost_tail(
        federation,
        alice,
        lambda alice: datastores.grant(alice.writer, b"/media", [W], BOBS),
        lambda alice: revoke(alice.writer, b"/media", [W], BOBS, now=federation.clock.wall()),
    )
    hand_back(federation, alice, *(tail[number] for number in order))
    assert rights_of(alice) == [R]


def test_a_grant_that_was_withdrawn_since_stays_so(federation: TestFederation, alice: Catalog) -> None:
    """The lost tail gave it another end."""
    (given,) = alice.reader.grants_of(alice.own_domain)

    def prolong(alice: Catalog) -> None:
        alice.writer.append_member([feed_pb2.MemberOperation(id=operation_id(alice.own_domain), grant=given)])

    alice, tail = lost_tail(federation, alice, prolong)
    revoke(alice.writer, b"/media", [R], BOBS, now=federation.clock.wall())
    hand_back(federation, alice, *tail)
    assert rights_of(alice) == []


@pytest.mark.parametrize("epochs", [1, 2])
def test_a_definition_that_was_changed_since_stays_so(federation: TestFederation, alice: Catalog, epochs: int) -> None:
    """Also its key, which a former reader lacks; and when another epoch was opened since."""
    alice, tail = lost_tail(
        federation, alice, lambda alice: datastores.rename_datastore(alice.writer, b"/media", b"/films")
    )
    datastores.rename_datastore(alice.writer, b"/media", b"/cinema")
    revoke(alice.writer, b"/cinema", [R], BOBS, now=federation.clock.wall())
    maintenance.maintain(alice.writer, federation.clock.wall())
    key = alice.reader.datastores()[0].key_name
    for _ in range(epochs - 1):
        alice.writer.mark_unverified(b"", "a test")
        alice = federation.restart("alice", None, "bob")
        maintenance.maintain(alice.writer, federation.clock.wall())
        assert alice.writer.unverified_feeds() == {}
    hand_back(federation, alice, *tail)
    assert [(store.path, store.key_name) for store in alice.reader.datastores()] == [(b"/cinema", key)]


def test_definitions_come_back_in_their_order(federation: TestFederation, alice: Catalog) -> None:
    alice, tail = lost_tail(
        federation,
        alice,
        lambda alice: datastores.rename_datastore(alice.writer, b"/media", b"/films"),
        lambda alice: datastores.rename_datastore(alice.writer, b"/films", b"/cinema"),
    )
    hand_back(federation, alice, tail[1], tail[0])
    assert alice.reader.datastores()[0].path == b"/cinema"


def test_a_file_comes_back_with_its_removal(federation: TestFederation, alice: Catalog) -> None:
    """Also when that is returned first."""

    def make_and_remove(alice: Catalog) -> None:
        put(alice, b"/media/removed")
        commit_path(alice, operation_id(), control_pb2.RemovePath(path=b"/media/removed"), "")

    store = alice.reader.datastores()[0].feed_id
    alice, tail = lost_tail(federation, alice, make_and_remove, feed=store)
    hand_back(federation, alice, tail[1])
    hand_back(federation, alice, tail[0])
    assert set(tree_of(alice)) == {b"/media", b"/media/before"}


def test_a_member_that_was_removed_stays_so(federation: TestFederation, alice: Catalog) -> None:
    """He was admitted and removed in the lost tail, and a friend of his returns the admission last."""

    def admit_and_remove(alice: Catalog) -> None:
        federation.add("dave")
        removal = feed_pb2.RemoveMember(member_domain=f"dave.{FEDERATION}")
        alice.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])

    alice, tail = lost_tail(federation, alice, admit_and_remove, feed=alice.writer.root_feed_id)
    hand_back(federation, alice, *reversed(tail))
    assert f"dave.{FEDERATION}" not in {member.domain for member in alice.reader.members() if not member.removed}


def test_a_removed_members_key_under_a_new_name_has_no_rights(federation: TestFederation, alice: Catalog) -> None:
    """Somebody let him in again: he is another member, and his old signing key writes nothing in his new feed."""
    removal = feed_pb2.RemoveMember(member_domain=BOB)
    alice.writer.append_root([feed_pb2.RootOperation(id=operation_id(), remove_member=removal)])
    maintenance.maintain(alice.writer, federation.clock.wall())
    put(alice, b"/media/after")
    robert = federation.add("robert", ca_key=federation.ca_keys["bob"])
    for member in (BOBS, f"robert@{FEDERATION}"):
        address = f"coord@{member.partition('@')[0]}.{FEDERATION}"
        assert not alice.reader.may(
            address, R, alice.reader.datastores()[0].feed_id, now=federation.clock.wall()
        ).allowed
    with pytest.raises(CollectiveError):
        robert.reader.tree.resolve(b"/media/after")
    feed = robert.writer.own_member_feed()
    body = feed_pb2.MemberBody(operations=[feed_pb2.MemberOperation(id=operation_id(BOB), card=feed_pb2.Card())])
    forged = build_entry(
        federation.keys["bob"].signing_key,
        alice.reader.heads()[feed],
        feed_id=feed,
        lamport=1 << 20,
        wall_milliseconds=0,
        public_part=body.SerializeToString(),
    )
    with pytest.raises(CollectiveError):
        alice.receiver.receive(forged.raw)


def test_what_stands_on_the_chain_changes_nothing_again(federation: TestFederation, alice: Catalog) -> None:
    """A removed file, a withdrawn grant, an old name; while the feeds are unverified too."""
    put(alice, b"/media/removed")
    commit_path(alice, operation_id(), control_pb2.RemovePath(path=b"/media/removed"), "")
    datastores.grant(alice.writer, b"/media", [W], BOBS)
    revoke(alice.writer, b"/media", [W], BOBS, now=federation.clock.wall())
    datastores.rename_datastore(alice.writer, b"/media", b"/films")
    entries = [
        entry
        for feed in alice.reader.heads()
        for entry in alice.writer.entries_after(feed, 0)
        if alice.writer.is_own(feed)
    ]
    shown = tree_of(alice), rights_of(alice), alice.reader.datastores()[0].path
    with alice.database.change():  # entries of the present epoch are refused
        for feed in filter(alice.writer.is_own, alice.reader.heads()):
            open_epoch(alice.writer, feed)
    while maintenance.maintain(alice.writer, federation.clock.wall()):
        continue
    heads = alice.reader.heads()
    hand_back(federation, alice, *entries)
    assert alice.reader.heads() == heads
    alice.writer.mark_unverified(b"", "a test")
    alice = federation.restart("alice", None, "bob")
    hand_back(federation, alice, *entries)
    assert (tree_of(alice), rights_of(alice), alice.reader.datastores()[0].path) == shown


def test_only_what_the_owner_signed_comes_back(federation: TestFederation, alice: Catalog) -> None:
    """bob signs the next entry of her feed himself, or hands back one of his own."""
    bob = federation.catalogs["bob"]
    feed = alice.writer.own_member_feed()
    grant = feed_pb2.Grant(id=b"g" * 16, path=b"/media", rights=[W], subject=BOBS)
    body = feed_pb2.MemberBody(operations=[feed_pb2.MemberOperation(id=operation_id(alice.own_domain), grant=grant)])
    forged = build_entry(
        federation.keys["bob"].signing_key,
        alice.reader.heads()[feed],
        feed_id=feed,
        lamport=1 << 20,
        wall_milliseconds=0,
        public_part=body.SerializeToString(),
    )
    own = bob.writer.entries_after(bob.writer.own_member_feed(), 0)[0]
    for entry in (forged.raw, own):
        with pytest.raises(CollectiveError):
            alice.receiver.take_returned(entry)
    maintenance.maintain(alice.writer, federation.clock.wall())
    assert rights_of(alice) == [R]
    assert alice.database.row("SELECT count(*) FROM abandoned") == (0,)


# ---------------------------------------------------------------- changes without bytes: restoring and copying


class Bob:
    """He plans by path like anybody, and his program hands in what comes of it whether he may or not."""

    def __init__(self, federation: TestFederation, alice: Catalog, *rights: int, path: bytes = b"/media") -> None:
        self.federation, self.alice, self.catalog = federation, alice, federation.catalogs["bob"]
        if rights:
            datastores.grant(alice.writer, path, list(rights), BOBS)
        self.store = alice.reader.datastores()[0].feed_id
        inode_numbers.add_numbers(
            self.catalog.writer, self.store, inode_numbers.lease_numbers(alice.writer, self.store, BOB, 100)
        )
        federation.sync()

    def ask(self, change: PathChange) -> int:
        """The errno of the first refusal, 0 when all of it is done."""
        self.federation.sync()
        plan = plan_path(self.catalog.writer, operation_id(BOB), change, f"client@{BOB}")
        assert plan.changes
        now = self.federation.clock.wall()
        outcomes, _ = commit_operations(
            self.alice.writer, self.store, plan.changes, actor_domain=BOB, now=now, compare_and_set=False
        )
        return next((outcome.errno for outcome in outcomes if outcome.outcome != submit_pb2.APPLIED), 0)


def limited(alice: Catalog, **limits: object) -> None:
    datastores.configure_datastore(
        alice.writer, control_pb2.CreateDataStoreRequest(path=b"/media", limits=control_pb2.DataStoreLimits(**limits))
    )  # type: ignore[arg-type]


def remove(alice: Catalog, path: bytes) -> None:
    commit_path(alice, operation_id(), control_pb2.RemovePath(path=path, recursive=True), "")


def test_restoring_takes_todays_rights(federation: TestFederation, alice: Catalog) -> None:
    """Not those of the time when bob could write there, nor those that he has in another folder."""
    put(alice, b"/media/his/one")
    put(alice, b"/media/gone", b"old")
    bob = Bob(federation, alice, W, D)
    remove(alice, b"/media/gone")
    put(alice, b"/media/before", b"new")
    restored = control_pb2.RestoreRemoved(path=b"/media/gone")
    version = control_pb2.RestoreVersion(path=b"/media/before")
    revoke(alice.writer, b"/media", [W, D], BOBS, now=federation.clock.wall())
    datastores.grant(alice.writer, b"/media/his", [W], BOBS)
    shown = tree_of(alice)
    assert (bob.ask(restored), bob.ask(version)) == (errno.EACCES, errno.EACCES)
    assert tree_of(alice) == shown
    restored.destination = b"/media/his/gone"
    assert bob.ask(restored) == 0
    assert alice.reader.tree.find(b"/media/his/gone") is not None


def test_copying_takes_a_right_at_both_ends(federation: TestFederation, alice: Catalog) -> None:
    """A version that bob may not read any more is none that he may name, also with the layout that he remembers."""
    put(alice, b"/media/his/one")
    bob = Bob(federation, alice, W, path=b"/media/his")
    (version,) = put_versions(alice, bob.store, 1, [alice.own_domain])
    source = b"/media/" + version.hex().encode()
    assert bob.ask(control_pb2.CopyPath(source=source, destination=b"/media/copy")) == errno.EACCES
    assert bob.ask(control_pb2.CopyPath(source=source, destination=b"/media/his/copy")) == 0
    revoke(alice.writer, b"/media", [R], BOBS, now=federation.clock.wall())
    for number, layout in enumerate((None, alice.reader.committed_layout(bob.store, version))):
        content = alice.reader.tree.content(alice.reader.tree.resolve(source)).to_content()
        create = feed_pb2.Create(
            parent=alice.reader.tree.resolve(b"/media/his").number,
            name=b"%d" % number,
            mode=0o100644,
            content=content,
            inode=inode_numbers.lease_numbers(alice.writer, bob.store, BOB, 1).start,
        )
        staged = submit_pb2.StagedOperation(operation=feed_pb2.TreeOperation(id=operation_id(BOB), create=create))
        if layout is not None:
            staged.layout.CopyFrom(layout)
        now = federation.clock.wall()
        ((outcome,), _) = commit_operations(
            alice.writer, bob.store, [staged], actor_domain=BOB, now=now, compare_and_set=False
        )
        assert outcome.outcome == submit_pb2.REFUSED


def test_what_is_restored_or_copied_counts_like_what_is_sent(federation: TestFederation, alice: Catalog) -> None:
    """Against bob's quota, in full; and a file of an append-only DataStore does not go back to an earlier version."""
    put(alice, b"/media/film", bytes(60))
    put(alice, b"/media/gone", bytes(60))
    remove(alice, b"/media/gone")
    put(alice, b"/media/before", b"new")
    limited(alice, member_quotas={BOB: 100})
    bob = Bob(federation, alice, W)
    copy = control_pb2.CopyPath(source=b"/media/film", destination=b"/media/copy")
    assert bob.ask(copy) == 0
    copy.destination = b"/media/second"
    assert bob.ask(copy) == errno.EDQUOT
    assert bob.ask(control_pb2.RestoreRemoved(path=b"/media/gone")) == errno.EDQUOT
    limited(alice, append_only=True)
    assert bob.ask(control_pb2.RestoreVersion(path=b"/media/before")) == errno.EPERM


@pytest.mark.parametrize("has_joined", [False, True])
def test_the_owner_is_told_of_a_home_that_joined_while_a_withdrawal_was_missing(
    federation: TestFederation, alice: Catalog, has_joined: bool
) -> None:
    _, invite = new_invite(admission_pb2.InviteTerms(inviter=alice.own_domain, max_uses=1))
    alice.writer.publish(invite)
    alice, tail = lost_tail(federation, alice, lambda home: withdraw(home.writer, invite.id))
    alice.database.execute("DELETE FROM meta WHERE key = 'rights_returned'")  # of the recovery itself
    if has_joined:
        used = feed_pb2.Redemption(invite_id=invite.id, inviter=alice.own_domain, member_domain=BOB, csr_hash=bytes(32))
        alice.writer.append_root([feed_pb2.RootOperation(id=operation_id(alice.own_domain), redemption=used)])
    hand_back(federation, alice, *tail)
    assert bool(list(returned_rights_findings(alice.reader, federation.clock.wall()))) == has_joined
