"""Whole coordinators in virtual time: what befell one seed or another, told again each by itself."""

from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from random import Random

import pytest
from simulation.bugs import BUGS
from simulation.chance import seeded
from simulation.checkers import Checkers
from simulation.homes import Home, Life
from simulation.hostile import Hostile
from simulation.ledgers import NAMES, Template
from simulation.promises import Promises
from simulation.street import Street
from simulation.world import Network
from support.catalogs import put
from support.seeds import seeds

from collective.catalog import datastores, maintenance
from collective.catalog.commit import inode_numbers
from collective.catalog.recovery import return_entries
from collective.core.address import member_identity
from collective.gossip import anti_entropy
from collective.gossip.membership import SendProbe, State
from collective.wire import submit_pb2
from collective.wire.feed_pb2 import READ, Position
from collective.wire.gossip_pb2 import GossipMessage, Probe, SignedGossip

SEEDS = seeds(1, 4)


@pytest.fixture(params=SEEDS)
def street(request: pytest.FixtureRequest, template: Template, room: Path) -> Iterator[Street]:
    """Five homes that know each other, on lines that lose a tenth of what they carry."""
    seed: int = request.param
    with seeded(seed):
        street = Street(seed, Network(loss=0.1, most_delay=0.1), real_signatures=False)
        for name in NAMES:
            Home(street, name, template, room / name, 0.0)
        street.introduce()
        for home in street.homes.values():
            home.start()
        yield street
        street.close()
    assert street.surprises == []


def named(street: Street, name: str) -> Home:
    return next(one for one in street.homes.values() if one.label == name)


def write(one: Home, name: bytes) -> None:
    put(one.catalog, b"/" + one.label.encode() + b"/" + name)
    assert one.life is not None
    one.life.notifier.notify()


def unlevel(street: Street, feed: bytes) -> str:
    """Whoever has the feed has the same of it, and nothing is kept aside."""
    heads = {
        one.label: one.catalog.reader.heads()[feed]
        for one in street.homes.values()
        if feed in one.catalog.reader.heads()
    }
    if len({head.hash for head in heads.values()}) != 1:
        return f"the heads differ: { {name: head.seq for name, head in heads.items()} }"
    waiting = [one.label for one in street.homes.values() if return_entries.superseded_entries(one.catalog.writer)]
    return f"{waiting} have something to hand back" if waiting else ""


def store_of(one: Home) -> bytes:
    (store,) = [store.feed_id for store in one.catalog.reader.datastores() if store.owner == one.domain]
    return store


def test_a_block_of_numbers_is_told_at_once(street: Street) -> None:
    """carol leases numbers from bob: that is an entry, and nobody lacks it for as long as rights are not looked at.
    Seeds of the stories showed that it waited for the next change.
    """
    bob, carol = named(street, "bob"), named(street, "carol")
    store = store_of(bob)
    street.network.mend()
    street.run(7)
    assert bob.life is not None
    before = bob.catalog.reader.heads()[store].seq
    request = submit_pb2.LeaseNumbersRequest(store_id=store, count=8)
    bob.life.spawn(bob.life.writing.numbers.lease(carol.domain, request), "a lease")
    street.run_until(
        lambda: "no entry" if bob.catalog.reader.heads()[store].seq == before else unlevel(street, store), 1
    )


def test_nothing_old_waits_for_a_silent_peer(street: Street) -> None:
    """While carol does not answer, bob has much to say; when she does again, she hears the newest of it alone. Seeds of
    the stories showed suspicions of long ago that were answered with news, behind which the next ones waited.
    """
    bob, carol = named(street, "bob"), named(street, "carol")
    street.network.mend()
    street.run(5)
    street.network.block([bob.domain], [carol.domain])
    for number in range(10):
        write(bob, b"news-%d" % number)
        street.run(0.25)
    street.network.heal()
    assert bob.life is not None
    healed = bob.life.gossiping._engine.statements.lamport
    carol.listens = True
    street.run(5)
    told = [GossipMessage.FromString(SignedGossip.FromString(raw).message) for raw in carol.overheard]
    stamps = [message.lamport for message in told if message.source.endswith(bob.domain)]
    assert sum(stamp <= healed for stamp in stamps) <= 1 < len(stamps)


@pytest.mark.long
@pytest.mark.parametrize(("street", "round_trip_seconds"), [(1, 0.3), (2, 0.95)], indirect=["street"])
def test_a_stream_of_changes_on_a_slow_line_makes_no_suspects(street: Street, round_trip_seconds: float) -> None:
    """Entries come faster than calls return. If probes queue behind them, suspicions keep the queues full for good."""
    bob = named(street, "bob")
    street.network.mend()
    street.run(7)
    street.network.least_delay = street.network.most_delay = round_trip_seconds / 2

    def incarnations() -> list[int]:
        return [home.life.gossiping._engine.statements.incarnation for home in street.homes.values()]

    before = incarnations()
    for number in range(160):
        write(bob, b"photo-%d" % number)
        street.run(0.125)
    street.run_until(lambda: unlevel(street, store_of(bob)), 5)
    street.run(20)
    assert incarnations() == before
    messages = street.network.messages
    street.run(15)
    assert 0 < street.network.messages - messages < 100


@pytest.mark.long
@pytest.mark.parametrize("street", [1], indirect=True)
def test_idle_homes_on_a_slow_line_send_only_their_probes(street: Street) -> None:
    street.network.mend()
    street.run(7)
    street.network.least_delay = street.network.most_delay = 0.75
    street.run(45)
    messages = street.network.messages
    street.run(30)
    assert 0 < street.network.messages - messages < 80


@pytest.mark.long
@pytest.mark.parametrize("street", [1], indirect=True)
def test_a_leave_outlasts_the_failed_call_before_it(street: Street) -> None:
    """Two probes wait for carol, in two messages. Only the newest message is sent after a failure."""
    bob, carol = named(street, "bob"), named(street, "carol")
    street.network.mend()
    street.run(7)
    street.network.block([carol.domain], street.homes)
    write(bob, b"lost")
    street.run(0.5)
    for _ in range(2):
        bob.life.gossiping._engine._probe(SendProbe(carol.domain, Probe.PING, 1), with_summary=True)
    leaving = bob.life.spawn(bob.life.gossiping.leave(), "leaving")
    street.network.blocked.remove((bob.domain, carol.domain))
    street.run_until(lambda: "" if leaving.done() else "bob is leaving", 6)
    assert carol.life.gossiping.states()[bob.domain].state is State.LEFT


def test_a_lie_about_what_was_sent_keeps_nothing_away(street: Street) -> None:
    """dave sends alice an entry of bob's that she has, and calls it the next one. A seed of the stories showed that she
    took the next one to be on its way for ever.
    """
    alice, bob, dave = (named(street, name) for name in ("alice", "bob", "dave"))
    street.run(5)
    store = store_of(bob)
    street.run_until(lambda: unlevel(street, store), 60)
    hostile = Hostile(dave, street, Random(1))
    assert dave.life is not None
    head = dave.catalog.reader.heads()[store]
    known = dave.catalog.writer.entries_after(store, head.seq - 1)
    head.seq += 1
    street.network.mend()
    hostile._push(dave.life, alice, store, head, known)
    street.run(1)
    write(bob, b"next")
    street.run_until(lambda: unlevel(street, store), 10)


def test_an_entry_of_another_epoch_has_not_arrived(street: Street) -> None:
    """bob is set back, and takes a change of carol's in his new epoch; her chain is longer and has not got there, so
    it is queued. Nor does his new epoch hold what the old one did. Seeds of the stories showed that neither was asked:
    what an owner answered and then lost was lost.
    """
    bob, carol = named(street, "bob"), named(street, "carol")
    street.network.mend()
    street.run(5)
    store = store_of(bob)
    bob.keep_copy()
    for number in range(5):
        write(bob, b"told-%d" % number)
    street.run_until(lambda: unlevel(street, store), 60)
    bob.set_back(bob.copies[0])
    street.network.block([carol.domain], list(street.homes))
    bob.start(*street.homes)
    assert maintenance.maintain(bob.catalog.writer, bob.wall())
    here, there = carol.catalog.reader.heads()[store], bob.catalog.reader.heads()[store]
    assert (there.epoch_number, there.seq) > (here.epoch_number, here.seq)
    assert there.seq < here.seq
    for one, its_own, the_others in ((carol, here, there), (bob, there, here)):
        assert one.catalog.reader.has_entry(store, its_own)
        assert not one.catalog.reader.has_entry(store, the_others)
    assert carol.life is not None
    assert not carol.life.writing.outbox_sender._has(carol.catalog.reader.store(store), there)


def test_an_epoch_based_on_an_old_backup_reaches_everybody(street: Street) -> None:
    """bob is set back by forty entries and goes on without asking anybody: longer chains give way, nothing is lost."""
    bob, carol = named(street, "bob"), named(street, "carol")
    street.run(5)
    store = store_of(bob)
    bob.keep_copy()
    for number in range(40):
        write(bob, b"told-%d" % number)
    street.run_until(lambda: unlevel(street, store), 60)
    longer = bob.catalog.reader.heads()[store]
    assert carol.catalog.reader.heads()[store] == longer

    bob.set_back(bob.copies[0])
    assert store in bob.catalog.writer.unverified_feeds()
    bob.start(*street.homes)
    assert bob.life is not None
    assert maintenance.maintain(bob.catalog.writer, bob.wall())
    write(bob, b"after")
    shorter = bob.catalog.reader.heads()[store]
    assert shorter.seq < longer.seq
    assert shorter.epoch_number > longer.epoch_number
    street.run(5)  # what went with the old epoch is handed back and signed anew meanwhile
    street.run_until(lambda: unlevel(street, store), 60)
    assert carol.witness.counts["catalog.unapplied"] >= 1
    for one in (bob, carol):
        for name in (b"after", *(b"told-%d" % number for number in range(40))):
            assert one.catalog.reader.tree.find(b"/bob/" + name) is not None, f"{one.label} lost {name.decode()}"


@pytest.mark.long
@pytest.mark.parametrize("street", [0], indirect=True)
@pytest.mark.parametrize("has_bug", [False, True])
def test_a_restored_database_repeats_no_inode_number(
    street: Street, monkeypatch: pytest.MonkeyPatch, has_bug: bool
) -> None:
    """bob leases a block after his backup, and another after restoring it. Few random stories do both."""
    if has_bug:
        BUGS["numbers_go_on_from_the_old_copy"](monkeypatch)
    bob = named(street, "bob")
    street.run(5)
    store, lost = store_of(bob), [b"one", b"two", b"three"]
    inode_numbers.take_numbers(bob.catalog.writer, store, inode_numbers.BLOCK_COUNT)
    bob.keep_copy()
    for name in lost:
        write(bob, name)
    street.run_until(lambda: unlevel(street, store), 60)
    bob.set_back(bob.copies[0])
    bob.start(*street.homes)
    assert maintenance.maintain(bob.catalog.writer, bob.wall())
    write(bob, b"after")
    street.run(5)
    street.run_until(lambda: unlevel(street, store), 60)
    with pytest.raises(AssertionError) if has_bug else nullcontext():
        assert all(bob.catalog.reader.tree.find(b"/bob/" + name) for name in (*lost, b"after"))


def test_a_feed_that_nobody_was_told_of_is_given_up_once(street: Street) -> None:
    """dave made a DataStore while he was alone, and lost his database."""
    dave = named(street, "dave")
    street.run(5)
    street.network.block([dave.domain], [domain for domain in street.homes if domain != dave.domain])
    datastores.create_datastore(dave.catalog.writer, b"/alone", 1, 2, {})
    street.run(1)
    dave.set_back(None)
    street.network.heal()
    dave.start()
    street.run_until(lambda: "still in doubt" if dave.catalog.writer.unverified_feeds() else "", 60)
    assert dave.witness.counts["catalog.feed_lost"] == 1


def hand_over(life: Life, victim: Home, feed: bytes, head: Position, entries: list[bytes]) -> None:
    """In place of `Hostile._push`, which may come later than what the others have."""
    assert [victim.catalog.receiver.receive(raw) for raw in entries] == [True]


@pytest.mark.long
def test_a_forked_feed_is_not_pulled_for_ever(street: Street, monkeypatch: pytest.MonkeyPatch) -> None:
    """dave signs two histories; whoever saw both keeps the evidence, and lets nobody send the rest again and again."""
    dave, bob = named(street, "dave"), named(street, "bob")
    street.run(5)
    checkers = Checkers(street, Promises())
    hostile = Hostile(dave, street, Random(1))
    monkeypatch.setattr(hostile, "_push", hand_over)
    assert dave.life is not None
    street.network.mend()
    hostile.fork(dave.life, bob, checkers)
    (feed,) = checkers.forked_on_purpose
    street.run(60)
    knowing = [one for one in street.homes.values() if one.catalog.writer.is_forked(feed)]
    assert knowing
    for one in knowing:
        assert one.catalog.database.row("SELECT 1 FROM forks WHERE feed_id = ?", feed)
    carried = street.network.entry_bytes
    street.run(30)
    assert street.network.entry_bytes == carried


def test_a_fork_that_only_a_removed_member_saw_need_not_be_noticed(
    street: Street, monkeypatch: pytest.MonkeyPatch
) -> None:
    """dave shows another history to erin alone. While she is a member somebody has to notice; once she is removed
    nobody asks her for anything. A seed of the stories showed that the checker wanted it all the same.
    """
    dave, erin = named(street, "dave"), named(street, "erin")
    street.run(5)
    street.network.block([dave.domain, erin.domain], list(street.homes))
    checkers = Checkers(street, Promises())
    checkers.hostile = dave
    hostile = Hostile(dave, street, Random(1))
    monkeypatch.setattr(hostile, "_push", hand_over)
    assert dave.life is not None
    hostile.fork(dave.life, erin, checkers)
    with pytest.raises(AssertionError, match="nobody noticed a fork"):
        checkers._check_forks()
    checkers.removed = erin
    checkers._check_forks()


def test_feeds_arrive_whose_definitions_are_in_a_later_digest(street: Street, monkeypatch: pytest.MonkeyPatch) -> None:
    """While one digest's feeds are pulled, the others' are passed over."""
    monkeypatch.setattr(anti_entropy, "MAX_DIGEST_HEADS", 2)
    street.network.loss = 0.0
    bob, carol = named(street, "bob"), named(street, "carol")
    for home in street.homes.values():
        if home is not bob:
            home.end()
    made = set()
    for number in range(20):
        made.add(datastores.create_datastore(bob.catalog.writer, b"/%d" % number, 0, 1, {}).feed_id)
        datastores.grant(bob.catalog.writer, b"/%d" % number, [READ], member_identity(carol.domain))
    street.run(120)
    carol.start()
    street.run_until(lambda: "" if made <= carol.catalog.reader.heads().keys() else "carol lacks feeds", 30)
