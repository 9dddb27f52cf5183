"""One home signs the root feed, also when the founder is gone, comes back, or two deputies could not meet."""

import os
import random
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import Encoding
from support.catalogs import FEDERATION, TestFederation, operation_id

from collective.catalog import Catalog, member_feed_id
from collective.catalog.maintenance import maintain_feeds
from collective.catalog.recovery.root_signing import deputy_for, root_key_of, take_over
from collective.core.errors import Refused
from collective.identity import MemberAuthority, generate_signing_key
from collective.wire import feed_pb2


def make(root: Path, names: tuple[str, ...], deputies: tuple[str, ...]) -> TestFederation:
    federation = TestFederation(root)
    founder = federation.add(names[0])
    for name in names[1:]:
        federation.add(name)
    for name in deputies:
        deputy = deputy_for(founder.writer, f"{name}.{FEDERATION}")
        founder.writer.append_root([feed_pb2.RootOperation(id=operation_id(), deputy=deputy)])
    federation.sync()
    return federation


def admit(federation: TestFederation, name: str, newcomer: str) -> None:
    """At the home that signs; the newcomer's own home is not needed here."""
    domain, key = f"{newcomer}.{FEDERATION}", generate_signing_key()
    _, request = MemberAuthority.create_request(domain, key)
    ca = federation.authority.sign_member(domain, request, federation.clock.wall()).public_bytes(Encoding.DER)
    admission = feed_pb2.AdmitMember(
        member_domain=domain, ca_certificate=ca, generation=1, member_feed_id=member_feed_id(ca)
    )
    federation.catalogs[name].writer.append_root([feed_pb2.RootOperation(id=operation_id(), admit_member=admission)])


def go_on(federation: TestFederation, name: str) -> None:
    """What `federation take-over` does with the catalogue."""
    writer = federation.catalogs[name].writer
    take_over(writer, root_key_of(writer))


def member_list(catalog: Catalog) -> set[str]:
    return {member.domain.partition(".")[0] for member in catalog.reader.members()}


def test_a_returning_founder_follows_his_deputy(tmp_path: Path) -> None:
    """Whom he admitted while he was cut off stays a member, and he admits nobody more."""
    federation = make(tmp_path, ("zoe", "bob", "carol"), ("bob",))
    admit(federation, "zoe", "dave")  # nobody hears of it
    go_on(federation, "bob")
    admit(federation, "bob", "erin")
    federation.exchange("bob", "carol")
    federation.exchange("zoe", "bob", "carol")
    for catalog in federation.catalogs.values():
        assert member_list(catalog) == {"zoe", "bob", "carol", "dave", "erin"}
        assert catalog.reader.root_state().signer == f"bob.{FEDERATION}"
        assert not catalog.writer.unverified_feeds()
        assert not catalog.writer.forked_feeds()
    with pytest.raises(Refused, match="does not admit"):
        admit(federation, "zoe", "fred")
    admit(federation, "bob", "fred")
    federation.exchange("zoe", "bob", "carol")
    assert "fred" in member_list(federation.catalogs["zoe"])


def test_a_founder_of_version_0_1_0_takes_it_back(tmp_path: Path) -> None:
    """His epoch names nobody, since that version knows no deputies. All follow him, and nobody is lost."""
    federation = make(tmp_path, ("zoe", "bob", "carol"), ("bob",))
    go_on(federation, "bob")
    admit(federation, "bob", "erin")
    federation.exchange("zoe", "bob", "carol")
    writer = federation.catalogs["zoe"].writer
    feed = writer.reader.feed(writer.root_feed_id)
    assert feed is not None
    head = feed.head
    opening = feed_pb2.Position(
        epoch_number=head.epoch_number + 1, epoch_id=os.urandom(16), seq=head.seq, hash=head.hash
    )
    writer.append_opening(feed.feed_id, opening, feed_pb2.EpochStart(base=head.position()))
    admit(federation, "zoe", "fred")
    federation.exchange("zoe", "bob", "carol")
    for catalog in federation.catalogs.values():
        assert member_list(catalog) == {"zoe", "bob", "carol", "erin", "fred"}
        assert catalog.reader.root_state().signer == f"zoe.{FEDERATION}"
        assert not catalog.writer.forked_feeds()


def test_only_a_deputy_has_the_key(tmp_path: Path) -> None:
    """Every member has the entry, and one member record opens it."""
    federation = make(tmp_path, ("alice", "bob", "carol"), ("bob",))
    with pytest.raises(Refused, match="no deputy"):
        go_on(federation, "carol")
    state = federation.catalogs["carol"].reader.root_state()
    assert list(state.deputies) == [f"bob.{FEDERATION}"]


@pytest.mark.parametrize("seed", range(12))
def test_separated_deputies_agree(tmp_path: Path, seed: int) -> None:
    """Whoever took over where, in whatever order they meet: one home signs in the end, and no admission is lost."""
    chance = random.Random(seed)
    names = ["alice", "bob", "carol", "dave"]
    federation = make(tmp_path, tuple(names), ("bob", "carol"))
    admitted = set(names)
    for round_ in range(chance.randint(1, 3)):
        chance.shuffle(names)
        cut = chance.randint(1, 3)
        for side in (names[:cut], names[cut:]):
            deputies = [name for name in side if name in ("bob", "carol")]
            if deputies and chance.random() < 0.8:
                go_on(federation, chance.choice(deputies))
            for name in side:
                catalog = federation.catalogs[name]
                if catalog.writer.writes("root", "") and chance.random() < 0.7:
                    newcomer = f"new-{round_}-{name}"
                    admit(federation, name, newcomer)
                    admitted.add(newcomer)
            federation.exchange(*side)
    federation.exchange(*sorted(federation.catalogs))
    signers = {catalog.reader.root_state().signer for catalog in federation.catalogs.values()}
    assert len(signers) == 1
    assert [name for name, one in federation.catalogs.items() if one.writer.writes("root", "")] == [
        signers.pop().partition(".")[0]
    ]
    for catalog in federation.catalogs.values():
        assert member_list(catalog) == admitted
        assert not catalog.writer.unverified_feeds()
        assert not catalog.writer.forked_feeds()
    for catalog in federation.catalogs.values():
        catalog.close()


@pytest.mark.parametrize("name", ["zoe", "bob"])
def test_a_database_is_lost_after_a_deputy_took_over(tmp_path: Path, name: str) -> None:
    """The root feed changes its signer while it is fetched again."""
    federation = make(tmp_path, ("zoe", "bob", "carol"), ("bob",))
    go_on(federation, "bob")
    federation.keys["bob"] = replace(federation.keys["bob"], root_key=federation.authority.key)
    admit(federation, "bob", "erin")
    federation.exchange("zoe", "bob", "carol")
    restarted = federation.restart(name, {})
    federation.exchange("zoe", "bob", "carol")
    assert restarted.writer.unverified_feeds() == {}
    admit(federation, "bob", "fred")
    federation.exchange("zoe", "bob", "carol")
    assert member_list(federation.catalogs["zoe"]) == {"zoe", "bob", "carol", "erin", "fred"}


def remove(federation: TestFederation, name: str, member: str) -> None:
    federation.catalogs[name].writer.publish_root(feed_pb2.RemoveMember(member_domain=f"{member}.{FEDERATION}"))


@pytest.mark.parametrize("others", [("carol",), ("bob", "carol")])
def test_a_take_over_does_not_undo_the_removal_of_the_deputy(tmp_path: Path, others: tuple[str, ...]) -> None:
    """carol missed the removal and passes his epoch on; he may never be there to sign the removal again."""
    federation = make(tmp_path, ("zoe", "bob", "carol"), ("bob",))
    remove(federation, "zoe", "bob")
    go_on(federation, "bob")
    federation.exchange("bob", "carol")
    federation.exchange(*others, "zoe")
    for name in ("zoe", "carol"):
        reader = federation.catalogs[name].reader
        assert reader.removed_members() == {f"bob.{FEDERATION}"}
        assert reader.root_state().signer == f"zoe.{FEDERATION}"


def test_a_founder_who_was_removed_in_turn_takes_nothing_back(tmp_path: Path) -> None:
    federation = make(tmp_path, ("zoe", "bob", "carol"), ("bob",))
    zoe, bob, _ = federation.catalogs.values()
    remove(federation, "zoe", "bob")
    go_on(federation, "bob")
    remove(federation, "bob", "zoe")
    for entry in bob.writer.entries_after(bob.writer.root_feed_id, 0):
        zoe.receiver.receive(entry)
    federation.exchange("zoe")
    assert zoe.reader.root_state().signer == bob.own_domain


def test_two_homes_that_removed_each_other_stop_taking_over(tmp_path: Path) -> None:
    """Each gets the other's epoch through carol, and answers before the removal in the next entry arrives."""
    federation = make(tmp_path, ("zoe", "bob", "carol"), ("bob",))
    zoe, bob, carol = federation.catalogs.values()
    root = zoe.writer.root_feed_id
    remove(federation, "zoe", "bob")
    go_on(federation, "bob")
    remove(federation, "bob", "zoe")
    for source, target in [(bob, carol), (carol, zoe), (zoe, carol), (carol, bob)] * 3:
        for entry in source.writer.entries_beyond(root, target.reader.heads()[root])[:1]:
            target.receiver.receive(entry)
        maintain_feeds(target.writer, federation.clock.wall())
    for home in (zoe, bob, carol):
        assert (home.reader.root_state().signer, home.reader.removed_members()) == (zoe.own_domain, {bob.own_domain})
