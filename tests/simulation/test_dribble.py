"""A member that has much to offer and hardly sends any of it keeps nobody from pulling the same from others."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest
from simulation.chance import seeded
from simulation.homes import Home
from simulation.hostile import Hostile, sign_a_grant
from simulation.ledgers import NAMES, Template
from simulation.street import Street
from simulation.wire import Wire
from simulation.world import Network
from support.catalogs import operation_id, put
from transfer.test_slow_pulls import append_large

from collective.gossip.anti_entropy import WAIT_SECONDS
from collective.transfer.feeds.sync import SILENCE_SECONDS, EntryServer, EntryTaker
from collective.wire import control_pb2, feed_pb2

LACKING = 40  # entries
PAUSE_SECONDS = 9.0  # between two messages: never silent for long
OFFER_SECONDS = 0.25  # how often it says that it has more than anybody
AHEAD = 1000
MBIT_BYTES = 125_000
LARGE_BYTES = 60_000


@pytest.fixture
def street(template: Template, room: Path) -> Iterator[Street]:
    with seeded(1):
        street = Street(1, Network(), real_signatures=False)
        for name in NAMES:
            Home(street, name, template, room / name, 0.0)
        street.introduce()
        for home in street.homes.values():
            home.start()
        street.run(5)
        yield street
        street.close()
    assert street.surprises == []


def store_of(home: Home) -> bytes:
    (store,) = [store.feed_id for store in home.catalog.reader.datastores() if store.owner == home.domain]
    return store


@dataclass
class Dribbler:
    """Answers pulls of one feed in one of several ways that never come to anything, and always offers more."""

    home: Home
    feed: bytes
    way: str
    honest: EntryServer  # for other feeds
    asked: int = 0

    async def follow(
        self, member_domain: str, request: control_pb2.FollowRequest
    ) -> AsyncIterator[control_pb2.FollowReply]:
        """Sends a little, pauses, and so on for ever."""
        if all(head.feed_id != self.feed for head in request.heads):
            async for reply in self.honest.follow(member_domain, request):
                yield reply
            return
        self.asked += 1
        catalog = self.home.catalog
        seq = next(head.head.seq for head in request.heads if head.feed_id == self.feed)
        if request.HasField("after"):  # each message is asked for
            await asyncio.sleep(PAUSE_SECONDS)
        while True:
            reply = control_pb2.FollowReply(feed_id=self.feed)
            if self.way == "padding":
                reply.feed_id = bytes(200_000)
            elif self.way == "what is known":
                reply.entries[:] = catalog.writer.entries_after(self.feed, 0, max_entries=1)
            elif self.way == "one entry":
                reply.entries[:] = catalog.writer.entries_after(self.feed, seq, max_entries=1)
                seq += 1
            elif self.way == "its own":
                reply.feed_id = catalog.writer.own_member_feed()
                before = catalog.reader.heads()[reply.feed_id].seq
                sign_a_grant(catalog.writer, "alice")
                reply.entries[:] = catalog.writer.entries_after(reply.feed_id, before)
            yield reply
            await asyncio.sleep(PAUSE_SECONDS)
            if self.way == "an end":
                return

    async def offer(self, liar: Hostile, victim: Home) -> None:
        """Be the first to have more than is there."""
        while self.home.life is not None:
            head = self.home.catalog.reader.heads()[self.feed]
            head.seq += AHEAD
            liar._push(self.home.life, victim, self.feed, head, [])
            await asyncio.sleep(OFFER_SECONDS)


@pytest.mark.parametrize(
    ("way", "most_seconds"),
    [
        ("what is known", 5),  # given up at once
        pytest.param("nothing", 2 * SILENCE_SECONDS + 5, marks=pytest.mark.long),  # too little, twice
        pytest.param("padding", 2 * SILENCE_SECONDS + 5, marks=pytest.mark.long),  # many bytes, and no entry
        pytest.param("its own", 2 * SILENCE_SECONDS + 5, marks=pytest.mark.long),
        pytest.param("one entry", 4 * WAIT_SECONDS + 5, marks=pytest.mark.long),  # what three wait for
        pytest.param("an end", 4 * WAIT_SECONDS + 5, marks=pytest.mark.long),
    ],
)
def test_a_dribble_does_not_hold_a_feed(way: str, most_seconds: float, street: Street) -> None:
    """dave, who means harm, is asked first for what alice lacks of bob's; she has it all from others before long."""
    alice, bob, _, dave, _ = street.homes.values()
    feed = store_of(bob)
    others = [home.domain for home in street.homes.values() if home not in (alice, dave)]
    street.network.block([alice.domain], [*others, dave.domain])
    for number in range(LACKING):
        put(bob.catalog, b"/bob/%d" % number)
    assert bob.life is not None
    assert dave.life is not None
    bob.life.notifier.notify()
    street.run(5)
    full = bob.catalog.reader.heads()[feed]
    assert dave.catalog.reader.heads()[feed] == full
    dribbler = Dribbler(dave, feed, way, dave.life.entries)
    dave.life.entries = dribbler  # type: ignore[assignment]  # the one method that is called
    street.network.heal()
    street.network.block([alice.domain], others)
    dave.life.spawn(dribbler.offer(Hostile(dave, street, Random(1)), alice), "offers", told=True)
    street.run(3)
    assert dribbler.asked
    assert alice.catalog.reader.heads()[feed] != full
    street.network.heal()
    took = street.run_until(
        lambda: "" if alice.catalog.reader.heads()[feed] == full else "alice lacks entries", most_seconds
    )
    print(f"{way}: level after {took:.1f} s")


def test_news_arrive_while_somebody_dribbles(street: Street) -> None:
    """dave offers what does not exist, and is asked for it for long, since he always has something else; what bob
    writes meanwhile comes all the same."""
    alice, bob, _, dave, _ = street.homes.values()
    feed = store_of(bob)
    assert bob.life is not None
    assert dave.life is not None
    dribbler = Dribbler(dave, feed, "its own", dave.life.entries)
    dave.life.entries = dribbler  # type: ignore[assignment]
    dave.life.spawn(dribbler.offer(Hostile(dave, street, Random(1)), alice), "offers", told=True)
    street.run(1)
    assert dribbler.asked == 2
    put(bob.catalog, b"/bob/news")
    bob.life.notifier.notify()
    full = bob.catalog.reader.heads()[feed]
    street.run_until(lambda: "" if alice.catalog.reader.heads()[feed] == full else "alice lacks the news", 1)
    assert dribbler.asked == 2, "it is still being asked"


@pytest.mark.long
def test_hanging_pulls_delay_no_pull_of_another_feed(street: Street) -> None:
    alice, bob, *_ = street.homes.values()
    feed, driver = store_of(bob), alice.life.gossiping
    pull = EntryTaker.pull

    async def hang_or_pull(taker, peer, feeds):
        return await (pull(taker, peer, feeds) if peer in street.homes else asyncio.Event().wait())

    with patch.object(EntryTaker, "pull", hang_or_pull):
        for number in range(8):
            alice.life.spawn(driver._pull(f"hanging-{number}", []), "pull", told=True)
        append_large(bob.catalog, feed, 1)
        bob.life.notifier.notify()
        street.run(2)
    assert alice.catalog.reader.heads()[feed] == bob.catalog.reader.heads()[feed]


@pytest.mark.long
def test_homes_stay_alive_and_get_changes_at_a_round_trip_of_five_seconds(street: Street) -> None:
    alice, bob, *_ = street.homes.values()
    street.network.least_delay, street.network.most_delay = 2.0, 2.5
    street.run(40)
    assert "dead" not in [state for *_, state in street.states]
    street.states.clear()
    append_large(bob.catalog, feed := store_of(bob), 1)
    bob.life.notifier.notify()
    street.run(25)
    assert alice.catalog.reader.heads()[feed] == bob.catalog.reader.heads()[feed]
    assert street.states == []
    street.network.block([alice.domain], list(street.homes))
    street.run(15)
    assert "dead" not in [state for *_, state in street.states], "a new connection would take so long"
    street.run(35)
    assert not bob.life.gossiping.life(alice.domain)


def slow_down(wire: Wire, mbit: float) -> None:
    """Answers to pulls share one line. As on a data connection, no timeout ends an answer that is arriving."""
    ask, line = wire.ask, asyncio.Lock()

    async def ask_slowly(peer: str, endpoint: str, method: str, *call: object) -> bytes:
        reply = await ask(peer, endpoint, method, *call)
        if method == "Follow":
            async with line:
                await asyncio.sleep(len(reply) / (mbit * MBIT_BYTES))
        return reply

    wire.ask = ask_slowly


@pytest.mark.long
@pytest.mark.parametrize(("mbit", "entries", "seconds", "times"), [(1, 16, 240, 1.5), (0.3, 4, 240, 2.1)])
def test_a_slow_line_brings_everything(street: Street, mbit: float, entries: int, seconds: float, times: float) -> None:
    """Entries of almost a megabyte, from several who have them: all come, and at 1 Mbit/s hardly one twice."""
    alice, bob, carol, *others = street.homes.values()
    feed = store_of(bob)
    street.network.block([alice.domain], list(street.homes))
    change = feed_pb2.SetXattr(inode=1, name=b"user.large", value=bytes(LARGE_BYTES))
    for _ in range(entries):
        operations = [feed_pb2.TreeOperation(id=operation_id(bob.domain), set_xattr=change) for _ in range(15)]
        bob.catalog.writer.append_store(feed, operations=operations)
    assert bob.life is not None
    bob.life.notifier.notify()
    street.run(10)
    full = bob.catalog.reader.heads()[feed]
    for home in (bob, carol, *others):
        assert home.catalog.reader.heads()[feed] == full
    slow_down(alice.life.wire, mbit)
    carried = street.network.entry_bytes
    street.network.heal()
    took = street.run_until(
        lambda: "" if alice.catalog.reader.heads()[feed] == full else "alice lacks entries", seconds
    )
    size_bytes = sum(len(raw) for raw in bob.catalog.writer.entries_after(feed, 0, max_bytes=1 << 30))
    print(f"level after {took:.1f} s; carried {(street.network.entry_bytes - carried) / size_bytes:.2f} times")
    assert street.network.entry_bytes - carried < times * size_bytes
