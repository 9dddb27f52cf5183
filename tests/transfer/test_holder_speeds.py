"""Two distant holders: the faster one is found, and no byte is fetched twice because a line is slow."""

import asyncio
import os
from collections import Counter
from itertools import count
from unittest.mock import AsyncMock, Mock

import pytest
from support.memory import tmp_path as tmp_path
from support.nodes import World, copy

from collective.core.errors import Unreachable
from collective.core.layout import SEGMENT_BYTES
from collective.transfer.content import hedging
from collective.transfer.content.holder import Holder
from collective.transfer.content.holder_speeds import PROBE_AGAIN_SECONDS, HolderSpeeds

MBIT = 125_000
WAITED_FOR = ("sending", "sending tickets", "answering later reads slowly", "backed off by another read")


class Lines:
    """Homes that send at so many Mbit/s, in virtual time; 0: it is off."""

    def __init__(self, **mbit: float) -> None:
        self.mbit, self.now, self.sent = mbit, 0.0, Counter()
        self.winners = []
        self.speeds = HolderSpeeds(lambda: self.now, self.sent.__getitem__, self.winners.append)
        self.holders = [self._holder(name) for name in mbit]

    def _holder(self, name: str) -> Mock:
        async def read(*place, hashes):
            if not self.mbit[name]:
                raise Unreachable("it is off")
            self.now += len(place[-1]) / (self.mbit[name] * MBIT)
            self.sent[name] += len(place[-1])
            return 0, len(place[-1])

        return Mock(domain=name, read=read)

    async def read(self, seconds: float, pause_seconds: float = 0.0) -> str:
        """Returns the holder that is asked in the end."""
        chunk = Mock(size_bytes=8 << 20)
        for _ in range(int(seconds * 2)):
            name, since = self.speeds.fastest_first([*self.mbit])[0], self.now + pause_seconds
            self.now = since + 0.5
            self.sent[name] += self.mbit[name] * MBIT / 2
            self.speeds.waited(name, since, lambda: self.holders, chunk)
            await self.speeds.tasks.ended()
        return name


@pytest.mark.parametrize("other_mbit", [0, 1, 10, 11])
async def test_a_holder_that_is_not_clearly_faster_sends_little(other_mbit: float) -> None:
    lines = Lines(alice=10, carol=other_mbit)
    assert await lines.read(60) == "alice"
    assert lines.sent["carol"] <= min(1.5 * 10, 3 * other_mbit) * MBIT


async def test_readers_follow_the_fastest_as_lines_change() -> None:
    lines = Lines(alice=10, carol=2, dave=50)
    assert await lines.read(5) == "dave"
    assert lines.speeds.fastest_first(["erin", "dave"]) == ["erin", "dave"]
    lines.mbit["dave"] = 5
    assert await lines.read(5) == "alice"
    lines.mbit["carol"] = 100
    assert await lines.read(PROBE_AGAIN_SECONDS) == "carol"


async def test_the_faster_copy_is_next_while_the_writer_is_off() -> None:
    lines = Lines(carol=5, dave=50)
    await lines.read(5)
    assert lines.speeds.fastest_first(["alice", "carol", "dave"]) == ["alice", "dave", "carol"]


async def test_a_holder_is_probed_ever_more_rarely_during_each_outage() -> None:
    lines = Lines(alice=10, carol=0)
    read = lines.holders[1].read = AsyncMock(wraps=lines.holders[1].read)
    await lines.read(PROBE_AGAIN_SECONDS)
    assert read.call_count == 6
    lines.mbit["carol"] = 1
    await lines.read(60)
    lines.mbit["carol"] = read.call_count = 0
    await lines.read(PROBE_AGAIN_SECONDS)
    assert read.call_count > 1, "the pauses begin anew"


async def test_a_holder_is_read_again_soon_after_a_dip() -> None:
    lines = Lines(alice=20, carol=2)
    await lines.read(20)
    lines.mbit["alice"] = 1
    assert await lines.read(5) == "carol"
    lines.mbit["alice"] = 20
    assert await lines.read(15) == "alice"


async def test_a_holder_whose_probe_lost_is_probed_again_when_the_speed_halves() -> None:
    lines = Lines(alice=20, carol=1)
    await lines.read(20)
    lines.mbit.update(alice=2, carol=20)
    assert await lines.read(5) == "carol"


async def test_readers_return_soon_after_a_dip() -> None:
    lines = Lines(alice=0.5, carol=2)
    assert await lines.read(3) == "carol"
    lines.mbit["alice"] = 10
    assert await lines.read(5) == "alice"
    assert lines.winners == ["carol", "alice"]


async def test_a_probe_that_waits_behind_readers_does_not_keep_them_from_returning() -> None:
    lines = Lines(alice=10, carol=2)
    lines.holders[1].read = lambda *place, hashes: asyncio.Event().wait()
    for name, mbit in (("alice", 10), ("alice", 0.5), ("carol", 2)):
        lines.speeds.waited(name, lines.now, list, None)
        lines.now += 2
        lines.sent[name] += 2 * mbit * MBIT
        lines.speeds.waited(name, 0, lambda: lines.holders, Mock(size_bytes=8 << 20) if mbit < 10 else None)
    await lines.speeds.tasks.ended(5)
    assert lines.winners == ["carol", "alice"]


async def test_a_line_that_keeps_up_causes_no_probe() -> None:
    lines = Lines(alice=10, carol=100)
    assert await lines.read(60, pause_seconds=1) == "alice"
    assert not lines.sent["carol"]


@pytest.mark.parametrize("alice_is", [*WAITED_FOR, "silent", "answering later reads", "slower"])
async def test_when_a_late_distant_holder_is_overtaken(
    world: World, monkeypatch: pytest.MonkeyPatch, alice_is: str
) -> None:
    alice, bob = await world.node("alice"), await world.node("bob")
    await world.put(alice, content := os.urandom(SEGMENT_BYTES))
    await copy(world, alice, bob)
    fetcher, looks, answers, real_read = world.fetcher(), count(), asyncio.Event(), Holder.read

    def quiet_seconds(peer: str) -> float:
        if next(looks) == 10:
            answers.set()
        if alice_is.startswith("answering later reads"):
            rate, later = fetcher.tracker.rates[alice.domain], fetcher.clock.monotonic() + 10
            rate.answered(rate.asked(later), 1, later + 5 * alice_is.endswith("slowly"))
        if alice_is == "backed off by another read":
            fetcher.tracker.back_off(Mock(domain=alice.domain), "it is silent")
        if alice_is == "sending tickets" and peer == alice.location.address:
            return 1
        if alice_is == "slower":
            fetcher.tracker.speeds._speeds = {alice.domain: 1, bob.domain: 2}
        return 1 if alice_is == "silent" else 0

    async def read(holder: Holder, *place, **options):
        if holder.domain == alice.domain:
            await answers.wait()
        return await real_read(holder, *place, **options)

    world.is_far = lambda domain: True
    monkeypatch.setattr(hedging, "LOOK_SECONDS", 0.001)
    monkeypatch.setattr(Holder, "read", read)
    monkeypatch.setattr(Holder, "patience_seconds", 0.001)
    monkeypatch.setattr(fetcher.connections, "quiet_seconds", quiet_seconds)
    assert await world.read_all(fetcher) == content
    server = alice if alice_is in WAITED_FOR else bob
    monkeypatch.undo()
    assert fetcher.served == {server.domain: len(content)}
    for peer in (server.domain, server.location.address):
        assert fetcher.connections.received_bytes(peer) > len(content)
        assert 0 <= fetcher.connections.quiet_seconds(peer) < 60
    await fetcher.close()


@pytest.mark.parametrize("is_sending", [True, False])
async def test_a_bare_ticket_overtakes_first_bytes_only_if_none_arrive(
    world: World, monkeypatch: pytest.MonkeyPatch, is_sending: bool
) -> None:
    alice, bob = await world.node("alice"), await world.node("bob")
    await world.put(alice, os.urandom(1000))
    await copy(world, alice, bob)
    fetcher, looks, answers = world.fetcher(), count(), asyncio.Event()

    def quiet_seconds(peer: str) -> float:
        if next(looks) == 10 and is_sending:
            answers.set()
        return 0 if is_sending else 1

    async def open_version(domain: str, *version, with_content: bool):
        ticket = world.ticket(alice if domain == alice.domain else bob)
        if with_content:
            await answers.wait()
            ticket.sealed = bytes(1016)
        return ticket

    world.is_far, world.open, fetcher.connections.quiet_seconds = lambda domain: True, open_version, quiet_seconds
    monkeypatch.setattr(hedging, "LOOK_SECONDS", 0.001)
    monkeypatch.setattr(Holder, "patience_seconds", 0.001)
    assert (await fetcher.open(world.reference())).attached_bytes == 1000 * is_sending
    await fetcher.close()
