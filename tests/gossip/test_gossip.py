"""The plan's five cases and the laws of dissemination and failure detection, on the engine in virtual time."""

import math
from dataclasses import replace
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from simulation.world import Member, MemoryFeeds, Network, World, acquainted, memory_world
from support.seeds import seeds

from collective.gossip import LAN, WAN, GossipSettings, State
from collective.gossip.anti_entropy import WAIT_SECONDS, AntiEntropy, feed_head
from collective.gossip.dissemination import Head, Interval, divide
from collective.gossip.engine import MOST_KNOWN
from collective.wire.gossip_pb2 import Digest, GossipMessage, Probe, SignedGossip

FEED = b"F" * 32
SECRET = b"S" * 32


def everybody_has(world: World, feed: bytes = FEED, count: int = 1) -> bool:
    return all(len(member.feeds.feeds.get(feed, ())) == count for member in world.members.values())


def write(world: World, number: int, feed: bytes = FEED, content: bytes = b"news") -> None:
    member = list(world.members.values())[number]
    member.feeds.append(feed, content)
    member.changed()


def all_alive(world: World) -> bool:
    running = [member for member in world.members.values() if member.engine is not None]
    return all(one.thinks(other.name) is State.ALIVE for one in running for other in running if one is not other)


def in_rounds(settings_: GossipSettings = LAN) -> GossipSettings:
    """Every hop takes one round, and nothing but dissemination is at work."""
    return replace(settings_, round_seconds=1.0, heartbeat_seconds=1e6, gossip_seconds=1e6, probe_seconds=1e5)


def rounds_until_everybody_has_it(count: int, loss: float, seed: int) -> tuple[int, World]:
    world = memory_world(seed, count, in_rounds(), Network(loss=loss, least_delay=0.999, most_delay=1.0))
    acquainted(world)
    write(world, seed % count)
    return round(world.run_until(lambda: everybody_has(world), 100, step=1.0)), world


class TestGossip:
    @pytest.mark.parametrize("seed", seeds(3, 10))
    @pytest.mark.parametrize("count", [3, 10, 60])
    def test_messages_propagate_to_all_peers(self, count: int, seed: int) -> None:
        """Without loss everybody has an entry within ceil(log2 n) + 3 rounds, and gets its bytes about once."""
        rounds, world = rounds_until_everybody_has_it(count, 0.0, seed)
        assert rounds <= math.ceil(math.log2(count)) + 3
        assert world.network.entry_bytes == 0, "a push needs no pull"

    @pytest.mark.parametrize("seed", seeds(3, 10))
    @pytest.mark.parametrize("count", [10, 60])
    def test_messages_propagate_although_some_are_lost(self, count: int, seed: int) -> None:
        """At 20 % loss it takes at most twice that."""
        rounds, _ = rounds_until_everybody_has_it(count, 0.2, seed)
        assert rounds <= 2 * (math.ceil(math.log2(count)) + 3)

    @pytest.mark.parametrize("seed", seeds(2, 10))
    def test_a_stream_costs_few_notices_and_passes_a_broken_link(self, seed: int) -> None:
        world = memory_world(seed, 10)
        acquainted(world)
        sent = []
        for _ in range(60):
            before = world.network.messages
            write(world, 0)
            world.run(0.5)
            sent.append(world.network.messages - before)
        assert sum(sent[30:]) / 30 < sum(sent[:4]) / 4 / 2
        names = list(world.members)
        world.network.block(names[:1], names[1:4])
        for count in range(61, 71):
            write(world, 0)
            world.run_until(lambda count=count: everybody_has(world, count=count), 5)

    @pytest.mark.long
    @pytest.mark.parametrize("delay_seconds", [0.025, 0.06])
    def test_a_fast_stream_costs_little_more_than_its_pushes(self, delay_seconds: float) -> None:
        """Answers to notices are outdated when they arrive, and must bring neither entries nor more notices."""
        world = memory_world(1, 4, LAN, Network(least_delay=delay_seconds, most_delay=delay_seconds))
        acquainted(world)
        sent = []
        for _ in range(150):
            write(world, 0)
            world.run(0.07)
            sent.append(world.network.messages)
        assert (sent[-1] - sent[-61]) / 60 < 4.5

    def test_a_push_does_not_return_to_its_writer(self) -> None:
        world = memory_world(1, 5, replace(in_rounds(), round_seconds=1e6))
        acquainted(world)
        before = world.network.messages
        for number in range(5):
            write(world, number)
            world.run(1)
        assert everybody_has(world, count=5)
        assert world.network.messages - before == 5 * 4

    def test_a_lost_probe_between_two_members_is_repeated_once(self) -> None:
        world = memory_world(1, 2)
        acquainted(world)
        world.run(60)
        world.network.loss, before = 1.0, world.network.messages
        world.run_until(lambda: world.network.messages > before, 30)
        world.network.mend()
        world.run(60)
        assert world.network.messages - before < 20

    def test_new_members_are_discovered(self) -> None:
        """Each newcomer knows one member; in seconds all know all, and where they are."""
        world = World(7)
        names = [f"m{number}.media.collective" for number in range(6)]
        for number, name in enumerate(names):
            known = {name, names[0], *([] if number else names[:1])}
            world.add(name, MemoryFeeds(sorted(known))).start()
        for member in world.members.values():
            feeds = member.feeds
            assert isinstance(feeds, MemoryFeeds)
            feeds.secret = {}
        world.run_until(lambda: all(len(m.engine.membership.peers) == 5 for m in world.members.values()), 5)
        world.run_until(lambda: all_alive(world), 5)
        for member in world.members.values():
            assert set(member.learned) == set(names) - {member.name}

    @pytest.mark.parametrize("seed", seeds(2, 5))
    def test_a_partition_is_survived_and_healed(self, seed: int) -> None:
        """Both sides go on, take each other for dead, and are level again soon after it heals."""
        world = memory_world(seed, 6)
        for member in world.members.values():
            member.start()
        world.run_until(lambda: all_alive(world), 5)
        names = list(world.members)
        world.network.block(names[:3], names[3:])
        world.run(40)
        one, other = world.members[names[0]], world.members[names[4]]
        assert one.thinks(other.name) is State.DEAD
        assert one.thinks(names[1]) is State.ALIVE
        for _ in range(50):
            write(world, 0, FEED)
            write(world, 4, b"G" * 32)
        world.run(1)
        world.network.heal()
        took = world.run_until(
            lambda: everybody_has(world, FEED, 50) and everybody_has(world, b"G" * 32, 50) and all_alive(world), 10
        )
        assert took <= 10

    @pytest.mark.parametrize("seed", seeds(2, 5))
    def test_anti_entropy_converges(self, seed: int) -> None:
        """Different halves of many feeds at each member: after a few exchanges all have everything."""
        world = memory_world(seed, 5, network=Network(loss=0.1))
        for number, member in enumerate(world.members.values()):
            for feed in range(40):
                for _ in range(world.random.randrange(30) if feed % 5 == number else 0):
                    member.feeds.append(bytes([feed]) * 32, b"entry")
        for member in world.members.values():
            member.start()
        first, *others = world.members.values()
        world.run_until(lambda: all(other.feeds.feeds == first.feeds.feeds for other in others), 60)

    @pytest.mark.parametrize("seed", seeds(2, 5))
    def test_a_difference_is_looked_at_again_soon(self, seed: int) -> None:
        """What a short cut kept from somebody shows in one heartbeat, and is there before the next."""
        heartbeat_seconds = 60.0
        world = memory_world(seed, 2, replace(LAN, heartbeat_seconds=heartbeat_seconds, gossip_seconds=1e6))
        acquainted(world)
        prober, other = world.members.values()
        assert other.engine is not None
        other.engine.membership._next_heartbeat = math.inf  # so that the next look is the prober's alone
        world.network.block([prober.name], [other.name])
        write(world, 0)
        world.run(5)
        world.network.heal()
        assert not everybody_has(world)
        world.run_until(lambda: everybody_has(world), heartbeat_seconds + 2)

    @pytest.mark.parametrize("seed", seeds(2, 5))
    def test_a_suspect_heard_again_is_compared_with(self, seed: int) -> None:
        """What was missed under suspicion is there as soon as it ends, not after the next heartbeat."""
        world = memory_world(seed, 2, replace(LAN, heartbeat_seconds=30.0))
        acquainted(world)
        first, second = world.members.values()
        world.network.block([first.name], [second.name])
        write(world, 0)
        world.run_until(lambda: first.thinks(second.name) is State.SUSPECT, 40)
        world.run(2)  # until it is told on no longer
        world.network.heal()
        world.run_until(lambda: everybody_has(world), 2 * LAN.second_look_seconds)

    def test_more_than_ten_peers(self) -> None:
        """Twenty members, entries written everywhere at once, some messages lost: all get all."""
        world = memory_world(3, 20, network=Network(loss=0.05, duplication=0.05))
        for member in world.members.values():
            member.start()
        world.run(5)
        for number in range(20):
            write(world, number, bytes([number]) * 32)
        world.run_until(lambda: all(everybody_has(world, bytes([n]) * 32) for n in range(20)), 30)
        assert not any(member.refusals for member in world.members.values())


class TestSecrets:
    def test_a_feed_reaches_only_its_followers(self) -> None:
        """Neither entries nor heads of a feed come to a member that may not follow it; a relay that may, helps."""
        world = memory_world(5, 5)
        names = list(world.members)
        for member in world.members.values():
            member.feeds.secret = {SECRET: frozenset(names[:3])}
        sent: list[tuple[str, bytes]] = []
        carry = world.carry
        world.network.block([names[0]], [names[2]])
        for member in world.members.values():
            member.start()
        original = type(world.members[names[0]])._send

        def spy(self, peer: str, raw: bytes) -> None:
            sent.append((peer, raw))
            original(self, peer, raw)

        type(world.members[names[0]])._send = spy
        try:
            world.run(3)
            write(world, 0, SECRET)
            world.run(60)
        finally:
            type(world.members[names[0]])._send = original
        assert carry is not None
        assert [SECRET in member.feeds.feeds for member in world.members.values()] == [True, True, True, False, False]
        assert not [peer for peer, raw in sent if SECRET in raw and peer in names[3:]]

    def test_a_right_that_comes_later_brings_the_feed(self) -> None:
        """The moment somebody may follow a feed, who has it tells."""
        world = memory_world(6, 3)
        names = list(world.members)
        for member in world.members.values():
            member.feeds.secret = {SECRET: frozenset(names[:1])}
            member.start()
        world.run(3)
        write(world, 0, SECRET)
        world.run(3)
        assert SECRET not in world.members[names[1]].feeds.feeds
        for member in world.members.values():
            assert member.engine is not None
            member._carry_out(member.engine.rights_changed(member._time()))
            member.feeds.secret = {SECRET: frozenset(names[:2])}
            member._carry_out(member.engine.rights_changed(member._time()))
        world.run_until(lambda: SECRET in world.members[names[1]].feeds.feeds, 1)
        world.run(30)
        assert SECRET not in world.members[names[2]].feeds.feeds


class TestDetection:
    @pytest.mark.parametrize("profile", [LAN, WAN], ids=["lan", "wan"])
    @pytest.mark.parametrize("refuses", [True, False], ids=["refused", "silent"])
    @pytest.mark.parametrize("count", [2, 3, 10])
    @pytest.mark.parametrize("seed", seeds(1, 4))
    def test_the_dead_are_known_dead_in_time(
        self, seed: int, count: int, refuses: bool, profile: GossipSettings
    ) -> None:
        """In under 25 s at everybody, whether the host refuses connections or swallows them."""
        world = memory_world(seed, count, profile, Network(refuses=refuses))
        for member in world.members.values():
            member.start()
        world.run_until(lambda: all_alive(world), 8)
        world.run(world.random.uniform(0, 2 * profile.heartbeat_seconds))
        *others, victim = world.members.values()
        victim.crash()
        world.run_until(lambda: all(m.thinks(victim.name) is State.DEAD for m in others), 25)
        world.run(120)
        victim.start()
        world.run_until(lambda: all_alive(world), profile.last_backoff_seconds + 1)

    @pytest.mark.parametrize("seed", seeds(2, 5))
    def test_a_broken_connection_is_looked_at_at_once(self, seed: int) -> None:
        """A death that shows in a connection is known without waiting for the next heartbeat."""
        world = memory_world(seed, 3, replace(LAN, heartbeat_seconds=1e6))
        acquainted(world)
        world.run(5)
        *others, victim = world.members.values()
        victim.crash()
        for member in others:
            assert member.engine is not None
            member._carry_out(member.engine.unreachable(victim.name, member._time()))
        most_seconds = 2.2 * LAN.probe_seconds + LAN.suspicion_most_seconds
        world.run_until(lambda: all(m.thinks(victim.name) is State.DEAD for m in others), most_seconds)

    @pytest.mark.parametrize("count", [2, 4])
    def test_members_with_other_heartbeats_get_along(self, count: int) -> None:
        """As 0.1.0 has them, every 5 s: nobody is taken for dead, and who is dead is noticed by all."""
        world = memory_world(count, count)
        for number, member in enumerate(world.members.values()):
            world.settings = replace(LAN, heartbeat_seconds=5.0) if number % 2 else LAN
            member.start()
        world.run_until(lambda: all_alive(world), 8)
        world.states.clear()
        world.run(1800)
        assert not world.states
        *others, victim = world.members.values()
        victim.crash()
        world.run_until(lambda: all(m.thinks(victim.name) is State.DEAD for m in others), 25)

    @pytest.mark.parametrize("seed", seeds(5, 20))
    def test_two_at_rest_say_little(self, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
        """They take turns to ask, and the answer says all; nobody compares or presents itself again and again."""
        heard: list[tuple[str, GossipMessage]] = []
        receive = Member.receive

        def overheard(member: Member, sender: str, raw: bytes) -> None:
            heard.append((sender, GossipMessage.FromString(SignedGossip.FromString(raw).message)))
            receive(member, sender, raw)

        monkeypatch.setattr(Member, "receive", overheard)
        world = memory_world(seed, 2)
        for member in world.members.values():
            member.start()
        world.run_until(lambda: all_alive(world), 8)
        world.run(60)
        heard.clear()
        world.run(600)
        assert not any(message.certificates or message.compare for _, message in heard)
        asked = [source for source, message in heard if message.HasField("probe") and message.probe.kind == Probe.PING]
        assert len(asked) <= 600 / LAN.heartbeat_seconds + 2
        assert len(set(asked)) == 2, "routers forget a connection that only one of them uses"

    def test_nobody_is_falsely_dead(self) -> None:
        """15 minutes at 10 % loss (a day in the simulation): suspicions come and are answered, nobody dies."""
        world = memory_world(11, 5, network=Network(loss=0.1, duplication=0.02, most_delay=0.3))
        for member in world.members.values():
            member.start()
        world.run_until(lambda: all_alive(world), 20)
        world.states.clear()
        world.run(900)
        assert any(state is State.SUSPECT for *_, state in world.states), "the test must be hard enough"
        assert not [change for change in world.states if change[3] is State.DEAD]

    def test_one_way_links_do_not_kill(self) -> None:
        """A cannot reach B, everybody else can: helpers vouch for B."""
        world = memory_world(12, 5)
        names = list(world.members)
        for member in world.members.values():
            member.start()
        world.run_until(lambda: all_alive(world), 8)
        world.network.block(names[:1], names[1:2], one_way=True)
        world.states.clear()
        world.run(300)
        assert not [change for change in world.states if change[3] is State.DEAD]

    def test_who_doubts_itself_asks_sooner(self) -> None:
        """The answers to its probes end the doubt, and with it the longer wait for others."""
        world = acquainted(memory_world(5, 4))
        member = next(iter(world.members.values()))
        engine = member.engine
        assert engine is not None
        world.run(LAN.heartbeat_seconds + 1)
        for _ in range(LAN.most_health):
            engine.membership.lower_local_health()
        member._set_alarm()
        world.run(LAN.heartbeat_seconds / 2)
        assert engine.membership.health == 0

    def test_leaving_is_not_dying(self) -> None:
        """Who says LEAVE is left at once everywhere, not suspected, and alive again when it comes back."""
        world = memory_world(13, 4)
        for member in world.members.values():
            member.start()
        world.run_until(lambda: all_alive(world), 8)
        *others, leaver = world.members.values()
        assert leaver.engine is not None
        leaver._carry_out(leaver.engine.leave(leaver._time()))
        world.run(1)
        leaver.crash()
        world.states.clear()
        world.run(60)
        assert all(member.thinks(leaver.name) is State.LEFT for member in others)
        assert not world.states
        leaver.start()
        world.run_until(lambda: all_alive(world), 8)

    def test_a_suspect_answers_with_a_higher_incarnation(self) -> None:
        """An accusation makes a new statement, not a death."""
        world = memory_world(14, 4)
        for member in world.members.values():
            member.start()
        world.run_until(lambda: all_alive(world), 8)
        one, suspect = list(world.members.values())[:2]
        assert one.engine is not None
        assert suspect.engine is not None
        before = suspect.engine.statements.incarnation
        actions = one.engine.membership._suspect(one.engine.membership.peers[suspect.name], [one.name], one._time())
        one.engine._carry_out(actions, one._time())
        one._carry_out(one.engine._finish())
        world.run(3)
        assert suspect.engine.statements.incarnation > before
        assert all_alive(world)


def test_a_member_away_for_a_year() -> None:
    """A home comes back after a year on its old state, while others restarted and wrote: level and alive in seconds."""
    day = 86400.0
    unhurried = replace(LAN, heartbeat_seconds=day, gossip_seconds=day, last_backoff_seconds=day)
    world = memory_world(15, 4, unhurried)
    acquainted(world)
    *others, away = world.members.values()
    away.crash()
    for month in range(12):
        write(world, month % 3, content=b"month %d" % month)
        restarted = others[(month + 1) % 3]
        restarted.crash()
        world.run(day)
        restarted.start()
        world.run(29 * day)
    assert all(member.thinks(away.name) is State.DEAD for member in others)
    assert not away.feeds.heads()
    away.start()
    took = world.run_until(lambda: all_alive(world) and everybody_has(world, count=12), 60)
    assert took <= 30, "by what its own first messages bring, not by the others' next round"


def test_who_waits_for_a_pull_that_never_ends_is_pulled_from_beside_it() -> None:
    """After a pull that broke off it waits anew."""
    entropy = AntiEntropy(LAN, lambda member, feed: True, "me")
    assert entropy.begin_pull("slow", [FEED, SECRET], 0.0) == [FEED, SECRET]
    assert entropy.begin_pull("good", [FEED], 1.0) == []
    assert entropy.due() == 1.0 + WAIT_SECONDS
    assert entropy.begin_pull("good", [FEED], WAIT_SECONDS) == []
    assert entropy.begin_pull("good", [FEED], 1.0 + WAIT_SECONDS) == [FEED]
    assert entropy.end_pull("good", 20.0, complete=False) == {FEED}
    assert entropy.begin_pull("good", [FEED], 20.0) == []
    assert entropy.begin_pull("other", [SECRET], 20.0) == []
    assert entropy.begin_pull("good", [FEED], 20.0 + WAIT_SECONDS) == [], "two wait, each for twice as long"
    assert entropy.begin_pull("good", [FEED], 20.0 + 2 * WAIT_SECONDS) == [FEED]


def test_a_pull_that_was_overtaken_delays_no_later_change() -> None:
    entropy = AntiEntropy(LAN, lambda member, feed: True, "me")
    entropy.begin_pull("hanging", [FEED, SECRET], 0.0)
    entropy.begin_pull("good", [FEED], 0.0)
    entropy.begin_pull("good", [FEED], WAIT_SECONDS)
    entropy.end_pull("good", 20.0, complete=True)
    assert entropy.begin_pull("good", [FEED, SECRET], 20.0) == [FEED]
    assert entropy.end_pull("hanging", 240.0, complete=False) == {FEED, SECRET}


def test_who_did_not_send_everything_comes_after_those_who_wait() -> None:
    """Whoever is always the first to offer something would else be asked again and again. Alone it is asked at once."""
    entropy = AntiEntropy(LAN, lambda member, feed: True, "me")
    assert entropy.begin_pull("quick", [FEED], 0.0) == [FEED]
    entropy.end_pull("quick", 1.0, complete=False)
    assert entropy.begin_pull("quick", [FEED], 1.0) == [FEED], "nobody waits"
    assert entropy.begin_pull("good", [FEED], 1.0) == []
    entropy.end_pull("quick", 2.0, complete=False)
    assert entropy.begin_pull("quick", [FEED], 2.0) == []
    assert entropy.begin_pull("good", [FEED], 2.0) == [FEED]
    entropy.end_pull("good", 3.0, complete=True)
    assert entropy.begin_pull("good", [FEED], 3.0) == [FEED]
    assert entropy.begin_pull("quick", [FEED], 3.0) == [], "it is on its way"
    entropy.end_pull("good", 4.0, complete=False)
    assert entropy.begin_pull("quick", [FEED], 4.0) == [FEED], "whose pull ended early waits now"


@pytest.mark.parametrize("theirs", [Head(0, b"e", 3, b"theirs"), Head(0, b"a rival epoch", 2, b"theirs")])
def test_two_entries_for_one_place_are_fetched_until_one_pull_ends_well(theirs: Head) -> None:
    """Once: it is evidence, and nothing more of it is taken. A pull that did not begin, or broke off, was none."""
    mine = Head(0, b"e", 3, b"mine")
    entropy = AntiEntropy(LAN, lambda member, feed: True, "me", {FEED: mine})
    digest = Digest(heads=[feed_head(FEED, theirs)])
    assert entropy.begin_pull("peer", [SECRET], 0.0) == [SECRET]
    assert entropy.compare("peer", digest, complete=True).missing_here == [FEED]
    assert entropy.begin_pull("peer", [FEED], 0.0) == [], "it is pulled from already"
    entropy.end_pull("peer", 1.0, complete=True)
    for complete in (False, True):
        assert entropy.compare("peer", digest, complete=True).missing_here == [FEED]
        assert entropy.begin_pull("peer", [FEED], 2.0) == [FEED]
        entropy.end_pull("peer", 3.0, complete=complete)
    assert entropy.compare("peer", digest, complete=True).missing_here == []


NUMBERS = st.integers(0, 99)


@given(st.sets(NUMBERS, max_size=30), NUMBERS, NUMBERS, st.integers(1, 5), st.integers())
@settings(max_examples=300, deadline=None)
def test_dividing_loses_nobody(members: set[int], after: int, up_to: int, fanout: int, seed: int) -> None:
    """Passing on by parts reaches everybody in the interval exactly once."""
    ring = [f"{number:02d}" for number in sorted(members)]
    whole = Interval(f"{after:02d}", f"{up_to:02d}")
    if after < up_to:
        inside = {name for name in ring if whole.after < name <= whole.up_to}
    else:
        inside = {name for name in ring if name > whole.after or name <= whole.up_to}
    random, told, waiting = Random(seed), [], [(ring, whole)]
    while waiting:
        known, interval = waiting.pop()
        for part in divide(known, interval, fanout, random):
            told.append(part.target)
            waiting.append(([name for name in ring if name not in told], part.interval))
    assert sorted(told) == sorted(inside)


def test_a_member_that_names_feeds_without_end_takes_no_memory() -> None:
    world = acquainted(memory_world(3, 2))
    other, liar = world.members.values()
    assert other.engine is not None
    assert liar.engine is not None
    for batch in range(20):
        heads = [feed_head(b"%032d" % (batch * 1024 + number), Head(1, b"e", 1, b"h")) for number in range(1024)]
        liar.engine._batch.to(other.name, single="digest", answer=True).digest.CopyFrom(Digest(heads=heads))
        for _, raw in liar.engine._batch.take(liar.engine._signed, held=()):
            other.receive(liar.name, raw)
    assert 0 < len(other.engine.membership.peers[liar.name].known) <= MOST_KNOWN + 1024


@pytest.mark.parametrize("heads_per_digest", [2, 1024])
def test_only_feeds_that_a_member_lost_are_forgotten(monkeypatch: pytest.MonkeyPatch, heads_per_digest: int) -> None:
    """Not those that it names in another digest, nor one in which it is behind. It cannot fetch them again."""
    monkeypatch.setattr("collective.gossip.anti_entropy.MAX_DIGEST_HEADS", heads_per_digest)
    world, feeds = acquainted(memory_world(3, 2)), [b"%032d" % number for number in range(8)]
    other, restored = world.members.values()
    for feed in feeds * 2:
        write(world, 0, feed)
    world.run(60)
    peer = other.engine.membership.peers[restored.name]
    assert peer.known == dict.fromkeys(feeds, (1, 2))
    restored.crash()
    for number in (0, 3, 7):
        del restored.feeds.feeds[feeds[number]]
    restored.feeds.feeds[feeds[1]].pop()
    monkeypatch.setattr(restored.feeds, "receive", lambda feed, entries: 0)
    restored.start()
    world.run(60)
    assert peer.known == {feed: head.place for feed, head in restored.feeds.heads().items()}


def test_another_thread_may_count_the_lag_while_feeds_arrive() -> None:
    """Placement asks on the writer thread who is in step. The callbacks stand for a switch to the event loop."""
    head, known = Head(1, b"e", 3, b"h"), {FEED: (1, 1), SECRET: (1, 2)}

    def may_follow(member: str, feed: bytes) -> bool:
        entropy.heads[b"new here"] = head
        return True

    class NoFeeds(frozenset[bytes]):
        def __contains__(self, feed: object) -> bool:
            known[b"new there"] = head.place
            return False

    entropy = AntiEntropy(LAN, may_follow, "me", {FEED: head})
    assert entropy.behind("peer", known, NoFeeds()) == (2, 2)
