"""What `status` says of the other members, and of a home without storage."""

from pathlib import Path
from unittest.mock import patch

from support.catalogs import FEDERATION, TestFederation, put_versions
from support.memory import tmp_path as tmp_path

from collective.catalog import datastores, holdings
from collective.catalog.feeds import rollback_check
from collective.gossip import State
from collective.health.node_findings import full_storage_remedy, overflow_notes, storage_note
from collective.health.peer_findings import invited_members, invited_notes, peer_findings
from collective.transfer.feeds.gossip_view import PeerState


def test_a_removed_home_is_told_so_once(tmp_path: Path) -> None:
    """Not that each of the others cannot be reached."""
    alice = TestFederation(tmp_path).add("alice")
    removed = PeerState(State.DEAD, "", None, 0, 0, f"alice.{FEDERATION} was removed from the federation")
    silent = PeerState(State.DEAD, "", None, 0, 0, "no answer")
    names = [f"{name}.{FEDERATION}" for name in ("bob", "carol", "dave")]
    first, second = peer_findings(alice.reader, dict(zip(names, (removed, removed, silent), strict=True)), frozenset())
    assert (first.severity, first.kind) == ("error", "removed")
    assert second.subject == names[2]


def test_who_lost_his_home_is_not_told_to_remove_his_friends(tmp_path: Path) -> None:
    """None of them has connected to the new database yet, and they bring everything back."""
    federation = TestFederation(tmp_path)
    alice, bob = federation.add("alice"), f"bob.{FEDERATION}"
    federation.add("bob")
    federation.sync()
    (note,) = invited_notes(alice.writer, {bob})
    assert "remove" in note.mend
    rollback_check.record_unverified(alice.writer, rollback_check.ALL_FEEDS, rollback_check.LOST)
    assert not list(invited_notes(alice.writer, {bob}))


def test_a_new_home_does_not_take_the_members_for_newcomers(tmp_path: Path) -> None:
    """A bundle has the root feed, and no member's record."""
    federation = TestFederation(tmp_path)
    alice = federation.add("alice")
    with patch.object(alice.reader, "feeds_for", return_value={alice.writer.root_feed_id}):
        bob, carol = federation.add("bob", sync=False), federation.add("carol", sync=False)
    assert invited_members(alice.writer) == {bob.own_domain, carol.own_domain}
    assert not invited_members(carol.writer)
    federation.exchange("alice", "carol")
    assert invited_members(carol.writer) == {bob.own_domain}


def test_a_home_that_was_started_without_storage_is_told_so(tmp_path: Path) -> None:
    """Where it has DataStores. Otherwise the first file that is refused would say it."""
    alice = TestFederation(tmp_path).add("alice")
    assert not list(storage_note(alice.reader, [], ""))
    datastores.create_datastore(alice.writer, b"/media", 0, 0, {})
    (note,) = storage_note(alice.reader, [], "")
    assert "--storage" in note.mend
    assert not list(storage_note(alice.reader, [], "/home/node.log")), "it is just starting"


def test_the_removal_of_a_member_with_a_longer_name_is_not_this_homes(tmp_path: Path) -> None:
    alice, other = TestFederation(tmp_path).add("alice"), f"aunt-alice.{FEDERATION}"
    peers = {other: PeerState(State.DEAD, "", None, 0, 0, f"{other} was removed from the federation")}
    assert "removed" not in [finding.kind for finding in peer_findings(alice.reader, peers, frozenset())]


def test_remedies_are_those_that_work_at_this_home(tmp_path: Path) -> None:
    """alice admits members, and holds nothing but bob's copies."""
    federation = TestFederation(tmp_path)
    alice, bob, carol = map(federation.add, ("alice", "bob", "carol"))
    store = datastores.create_datastore(bob.writer, b"/media", 0, 3, {}).feed_id
    versions = put_versions(bob, store, 1, [home.own_domain for home in (bob, alice, carol)])
    federation.sync()
    for host in (alice, carol):
        holdings.hold(host.writer, store, versions)
    federation.sync()
    assert "trash empty" in full_storage_remedy(bob.reader)
    assert full_storage_remedy(alice.reader).startswith(f"copies for bob@{FEDERATION} take the space: add storage")
    (left,) = peer_findings(bob.reader, {carol.own_domain: PeerState(State.LEFT, "", None, 0, 0, "")}, frozenset())
    assert f"remove {carol.own_domain} at the home that admits members (alice@{FEDERATION})" in left.mend
    assert ["--replicas" in one.mend for n in (1, 2) for one in overflow_notes(bob.reader, {store: n})] == [False, True]
    federation.close()


def test_a_home_that_is_not_trusted_is_not_sent_to_look_for_an_address(tmp_path: Path) -> None:
    bob = f"bob.{FEDERATION}"
    refusing = PeerState(State.DEAD, "", None, 0, 0, f"alice.{FEDERATION} is not among those that {bob} trusts")
    (finding,) = peer_findings(TestFederation(tmp_path).add("alice").reader, {bob: refusing}, frozenset())
    assert "trusted_domains" in finding.mend
