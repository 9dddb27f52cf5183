"""Short reads: one or two segments by the way that is known, and the long way whenever that fails."""

import asyncio
import math
import os
import random
from collections.abc import Sequence
from unittest.mock import Mock

import pytest
from support.nodes import CHUNK, FOREVER, RunningNode, World, copy

from collective.core.errors import Refused
from collective.core.layout import SEGMENT_BYTES
from collective.net.data.responses import DataCaller
from collective.transfer.content import holder, short_reads
from collective.transfer.content.download import VersionSource
from collective.wire import lane_pb2


async def warmed(world: World, content: bytes) -> VersionSource:
    """A source of which the first segment was read, so that a way to the bytes is known."""
    source = await world.fetcher().open(world.reference())
    assert source.read_short(0, 0, memoryview(bytearray(SEGMENT_BYTES))) is None, "nothing was shown yet"
    out = memoryview(bytearray(min(SEGMENT_BYTES, len(content))))
    await source.fill(0, 0, 1, out)
    assert out == content[: len(out)]
    return source


def answer_by(node: RunningNode, handler: object) -> None:
    """Have reads on the connections that are open answered by another handler."""
    for connection in node.server._open:
        connection._incoming._handlers = {lane_pb2.LANE_READ: handler}  # type: ignore[dict-item]


async def close(source: VersionSource) -> None:
    await source._fetcher.close()


@pytest.mark.parametrize("is_old_node", [False, True])
async def test_bytes_from_every_place(world: World, *, is_old_node: bool) -> None:
    """Single segments, pairs, the short last one; also from a node that answers each call by a task."""
    node = await world.node("alice")
    content = random.Random(1).randbytes(2 * CHUNK + 2 * SEGMENT_BYTES + 4711)
    await world.put(node, content)
    if is_old_node:
        node.answer_with({lane_pb2.LANE_READ: node.service.read})
    source = await warmed(world, content)
    for start, size in [(0, 1), (5, 2), (15, 1), (16, 2), (17, 1), (32, 1), (33, 2), (34, 1), (5, 1)]:
        place = start * SEGMENT_BYTES
        out = memoryview(bytearray(min(size * SEGMENT_BYTES, len(content) - place)))
        chunk, inside = divmod(place, CHUNK)
        arriving = source.read_short(chunk, inside // SEGMENT_BYTES, out)
        assert arriving is not None
        assert await arriving
        assert out == content[place : place + len(out)], (start, size)
    await close(source)


async def test_with_a_ticket_at_hand_nothing_is_waited_for(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """The version is open at once, and its bytes are asked for; another holder is asked when this one is gone."""
    monkeypatch.setattr(holder.Holder, "patience_seconds", FOREVER)  # on a busy machine bob would overtake alice
    alice, bob = await world.node("alice"), await world.node("bob")
    content = os.urandom(3 * SEGMENT_BYTES)
    await world.put(alice, content)
    await copy(world, alice, bob)
    fetcher, out = world.fetcher(), memoryview(bytearray(2 * SEGMENT_BYTES))
    assert fetcher.open_at_once(world.reference()) is None
    world.ahead = {"alice"}
    source = fetcher.open_at_once(world.reference())
    assert source is not None
    assert source.read_short(0, 0, out) is None, "no connection is open yet"
    await source.fill(0, 0, 2, out)
    another = fetcher.open_at_once(world.reference())
    assert another is not None
    out[:] = bytes(len(out))
    arriving = another.read_short(0, 0, out)
    assert arriving is not None
    assert await arriving
    assert out == content[: len(out)]
    await alice.stop()
    await another.fill(0, 2, 1, out[:SEGMENT_BYTES])
    assert out[:SEGMENT_BYTES] == content[2 * SEGMENT_BYTES :]
    await close(another)


async def test_a_prefetched_ticket_does_not_put_a_failed_holder_first(world: World) -> None:
    alice, bob = await world.node("alice"), await world.node("bob")
    await world.put(alice, os.urandom(SEGMENT_BYTES))
    fetcher, world.ahead = world.fetcher(), {"alice"}
    fetcher.tracker.backed_off[alice.domain] = math.inf
    source = fetcher.open_at_once(world.reference())
    assert source._holders.best().domain == bob.domain
    await fetcher.close()


async def test_many_at_once(world: World) -> None:
    """As many as the connection takes are under way together; the others are sent the long way."""
    node = await world.node("alice")
    content = os.urandom(CHUNK)
    await world.put(node, content)
    source = await warmed(world, content)
    outs = [memoryview(bytearray(SEGMENT_BYTES)) for _ in range(100)]
    begun = [source.read_short(0, number % 16, out) for number, out in enumerate(outs)]
    assert 0 < sum(future is not None for future in begun) < 100
    for number, (future, out) in enumerate(zip(begun, outs, strict=True)):
        if future is not None:
            assert await future
            assert out == content[number % 16 * SEGMENT_BYTES :][:SEGMENT_BYTES]
    await close(source)


async def test_a_broken_byte_sends_the_reader_the_long_way(world: World) -> None:
    alice = await world.node("alice")
    content = os.urandom(CHUNK)
    await world.put(alice, content)
    source = await warmed(world, content)
    (chunk,) = (path for path in (alice.folder / "chunks").rglob("*-*") if path.is_file())
    with chunk.open("r+b") as file:
        file.seek(3 * 65_552 + 1000)
        file.write(b"broken")
    out = memoryview(bytearray(SEGMENT_BYTES))
    arriving = source.read_short(0, 3, out)
    assert arriving is not None
    assert not await arriving
    await close(source)


async def test_a_silent_holder_is_given_up(world: World) -> None:
    """After a few times its usual answer; what comes later does not touch the reader's memory."""
    alice, bob = await world.node("alice"), await world.node("bob")
    content = os.urandom(CHUNK)
    await world.put(alice, content)
    await copy(world, alice, bob)
    source = await warmed(world, content)
    answer = asyncio.Event()

    async def late(*arguments: object) -> tuple[bytes, list[bytes]]:
        async with asyncio.timeout(FOREVER):
            await answer.wait()
        return await alice.service.read(*arguments)  # type: ignore[arg-type,return-value]

    answer_by(alice, late)
    out = memoryview(bytearray(SEGMENT_BYTES))
    arriving = source.read_short(0, 3, out)
    assert arriving is not None
    assert not await arriving
    answer.set()
    await source.fill(0, 3, 1, out)
    assert out == content[3 * SEGMENT_BYTES : 4 * SEGMENT_BYTES]
    assert source._fetcher.served["bob.media.collective"] == SEGMENT_BYTES
    await close(source)


@pytest.mark.parametrize("moves", [True, False])
async def test_a_long_queue_is_given_up_only_when_it_stands(moves: bool) -> None:
    """Its bytes would come twice."""
    now, sender = Mock(return_value=0.0), Mock(patience_seconds=FOREVER)
    sender.shown.return_value = Mock(handle=1, connection=Mock(heard_at=asyncio.get_running_loop().time()))
    reads = short_reads.ShortReads(now, Mock(), Mock())
    *_, last = [reads.begin(sender, Mock(id=b""), 0, memoryview(b"x"), None) for _ in range(4)]
    for oldest in list(reads.under_way)[:3]:
        now.return_value += 1.0
        reads._look()
        if moves:
            del reads.under_way[oldest]
    assert last.done() != moves
    reads.close()


async def test_an_answer_that_waits_behind_other_bytes_is_waited_for(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a thin line: the holder is not silent, so it is neither left nor asked again."""
    monkeypatch.setattr(holder, "HEDGE_LEAST_SECONDS", 0.05)
    monkeypatch.setattr(short_reads, "LOOK_SECONDS", 0.01)
    node = await world.node("alice")
    content = os.urandom(CHUNK)
    await world.put(node, content)
    source = await warmed(world, content)
    answer = asyncio.Event()

    async def third_is_late(caller: DataCaller, head: bytes, body: memoryview) -> tuple[bytes, Sequence[object]]:
        if lane_pb2.ReadRequest.FromString(head).first_segment == 3:
            await answer.wait()
        return await node.service.read(caller, head, body)

    answer_by(node, third_is_late)
    out, other = memoryview(bytearray(SEGMENT_BYTES)), memoryview(bytearray(SEGMENT_BYTES))
    arriving = source.read_short(0, 3, out)
    assert arriving is not None
    next(iter(source._fetcher.short_reads.under_way)).holder.latency_seconds = 0.0
    until = asyncio.get_running_loop().time() + 0.2
    while asyncio.get_running_loop().time() < until:
        await source.fill(0, 5, 1, other)
    assert not arriving.done()
    answer.set()
    assert await arriving
    assert out == content[3 * SEGMENT_BYTES : 4 * SEGMENT_BYTES]
    assert not source._fetcher.tracker.backed_off
    await close(source)


async def test_a_withdrawn_right_ends_short_reads(world: World) -> None:
    """The node honours no ticket of an older policy, shown or not."""
    node = await world.node("alice")
    content = os.urandom(CHUNK)
    await world.put(node, content)
    source = await warmed(world, content)
    node.policy.policy_epoch = 2
    out = memoryview(bytearray(SEGMENT_BYTES))
    arriving = source.read_short(0, 3, out)
    assert arriving is not None
    assert not await arriving
    assert bytes(out) == bytes(SEGMENT_BYTES)
    world.may_read_here = lambda *_: False  # type: ignore[method-assign]
    with pytest.raises(Refused):
        await source.fill(0, 3, 1, out)
    await close(source)


async def test_a_lost_connection_sends_the_reader_the_long_way(world: World) -> None:
    node = await world.node("alice")
    content = os.urandom(CHUNK)
    await world.put(node, content)
    source = await warmed(world, content)

    async def never(*arguments: object) -> tuple[bytes, list[bytes]]:
        await asyncio.sleep(FOREVER)
        raise AssertionError

    answer_by(node, never)
    out = memoryview(bytearray(SEGMENT_BYTES))
    arriving = source.read_short(0, 3, out)
    assert arriving is not None
    await node.server.stop()
    assert not await arriving
    assert source.read_short(0, 3, out) is None
    await close(source)


async def test_a_holder_whose_nodes_are_away_has_no_short_way(world: World) -> None:
    """Its coordinator names none for now: the long way tells the reader."""
    node = await world.node("alice")
    content = os.urandom(CHUNK)
    await world.put(node, content)
    source = await warmed(world, content)
    holder = source._holders.all()[0]
    assert holder.opened is not None
    del holder.opened.nodes[:]
    holder.use(holder.opened)
    assert source.read_short(0, 3, memoryview(bytearray(SEGMENT_BYTES))) is None
    await close(source)


async def test_ticket_and_page_go_with_the_first_read(world: World) -> None:
    """Where a connection is open already, the first bytes of a version come with one question to its node."""
    node = await world.node("alice")
    first, second = os.urandom(CHUNK), os.urandom(CHUNK)
    await world.put(node, first)
    source = await warmed(world, first)
    await world.put(node, second)
    other = await source._fetcher.open(world.reference())
    for segment in (3, 4):
        out = memoryview(bytearray(SEGMENT_BYTES))
        arriving = other.read_short(0, segment, out)
        assert arriving is not None
        assert await arriving
        assert out == second[segment * SEGMENT_BYTES : (segment + 1) * SEGMENT_BYTES]
    node.policy.policy_epoch = 2
    third = await source._fetcher.open(world.reference())
    arriving = third.read_short(0, 3, out)
    assert arriving is not None
    assert not await arriving, "a ticket that does not count opens nothing in this way either"
    await close(source)
