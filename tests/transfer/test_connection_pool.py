"""Data connections to one node over several paths: a silent one is overtaken, a lost one replaced."""

import asyncio
from collections.abc import Callable
from typing import Any, cast

import pytest
from simulation.loop import VirtualLoop
from support.clocks import ManualClock

from collective.core.address import FederatedAddress
from collective.core.errors import CollectiveError, Unreachable
from collective.net.paths.table import PathTable
from collective.transfer.peers.connection_pool import ConnectionPool
from collective.wire import control_pb2

LAN, VPN = "192.168.1.10:8003", "100.64.0.7:8003"
NODE = control_pb2.NodeLocation(address="node-01@bob.media.collective", lane_addresses=[VPN, LAN])


class Connection:
    """As much of a data connection as a pool needs."""

    round_trip_seconds = 0.01

    def __init__(self, place: str) -> None:
        self.place = place
        self.is_closed = self.is_silent = self.was_probed = False
        self.was_left = self.is_transferring = False

    def let_leave(self) -> None:
        self.was_left = True

    def probe(self) -> None:
        self.was_probed = True

    def abort(self, reason: CollectiveError) -> None:
        self.is_closed = True

    async def close(self) -> None:
        self.is_closed = True


class World:
    """bob's node answers at every place but those that are `cut`."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.paths = PathTable(self.clock)
        self.cut: set[str] = set()
        self.passes = asyncio.Event()  # while it is clear, packets are dropped
        self.passes.set()
        dial: Any = self.dial
        self.pool = ConnectionPool(dial, self.clock, self.paths)

    async def dial(self, address: FederatedAddress, place: str) -> Connection:
        ways = self.paths.to(address)
        await self.passes.wait()
        if place in self.cut:
            ways.failed(place)
            raise Unreachable(f"{place} does not answer")
        ways.answered(place)
        return Connection(place)

    async def connection(self) -> Connection:
        connection: Any = await self.pool.get(NODE, 0)
        return connection  # type: ignore[no-any-return]

    async def until(self, condition: Callable[[Connection], bool]) -> Connection:
        """The first data connection that is as wanted, while data flow."""
        async with asyncio.timeout(5):
            while not condition(connection := await self.connection()):
                await asyncio.sleep(0)
        return connection


async def test_a_silent_path_is_overtaken_and_used_again_when_it_speaks() -> None:
    world = World()
    first = await world.connection()
    assert first.place == LAN
    first.is_silent = True
    assert (await world.connection()).place == VPN
    first.is_silent = False
    assert await world.connection() is first
    first.is_silent = True
    world.cut = {LAN, VPN}
    assert await world.connection() is first, "nobody answers elsewhere: it is waited for"
    await world.pool.close()


async def test_the_only_path_is_dialled_again_while_its_connection_is_silent() -> None:
    """A router that restarts forgets connections, and not all of them say so."""
    world = World()
    node = control_pb2.NodeLocation(address=NODE.address, lane_addresses=[LAN])
    first: Any = await world.pool.get(node, 0)
    first.is_silent = True
    assert await world.pool.get(node, 0) is not first
    await world.pool.close()


async def test_reads_leave_a_silent_connection_only_for_one_that_is_open() -> None:
    """While the whole line stalls they stay: their bytes are on the way."""
    world = World()
    first: Any = await world.pool.get_for_reads(NODE, 0)
    first.is_silent, world.cut = True, {LAN, VPN}
    await first.on_silence()
    assert not first.was_left
    world.cut = set()
    await first.on_silence()
    assert first.was_left
    await world.pool.close()


async def test_another_line_is_dialled_before_another_port_on_the_silent_one() -> None:
    world = World()
    node = control_pb2.NodeLocation(address=NODE.address, lane_addresses=[LAN, "192.168.1.10:8001", VPN])
    first: Any = await world.pool.get(node, 0)
    first.is_silent = True
    second: Any = await world.pool.get(node, 0)
    assert (first.place, second.place) == (LAN, VPN)
    await world.pool.close()


async def test_silence_of_one_connection_has_the_others_to_that_home_probed() -> None:
    world = World()
    others: list[Any] = [
        await world.pool.get(control_pb2.NodeLocation(address=address, lane_addresses=[LAN]), 0)
        for address in ("coord@bob.media.collective", "coord@carol.media.collective")
    ]
    (await world.connection()).is_silent = True
    await world.connection()
    assert [other.was_probed for other in others] == [True, False]
    await world.pool.close()


async def test_a_lost_path_is_replaced_and_returns_after_two_answers() -> None:
    """Nobody waits for it: the old connection serves until the new one stands."""
    world = World()
    first = await world.connection()
    first.is_silent = True
    spare = await world.connection()
    world.cut = {LAN}
    world.paths.to(FederatedAddress("node-01", "bob.media.collective")).failed(LAN)
    first.abort(Unreachable("nothing came any more"))
    assert await world.connection() is spare
    world.cut = set()
    for _ in range(2):
        assert (await world.connection()).place == VPN
        world.clock.advance(17.0)
        await world.connection()
        await asyncio.sleep(0.01)
    assert (await world.until(lambda connection: connection.place == LAN)).place == LAN
    assert not spare.is_closed, "what is asked on it comes to its end"
    await world.pool.close()


async def test_a_silent_line_is_made_anew() -> None:
    """The place is a port of this machine, where its coordinator opens each connection in whatever way works then."""
    world, line = World(), "127.0.0.1:4711"
    world.paths.known = lambda domain: {"127.0.0.1": ("line", 0)}
    node = control_pb2.NodeLocation(address="coord@bob.media.collective", lane_addresses=[line])
    first: Any = await world.pool.get(node, 0)
    first.is_silent = True
    second: Any = await world.pool.get(node, 0)
    assert second is not first
    assert second.place == line
    first.is_silent = False
    assert await world.pool.get(node, 0) is first
    world.clock.advance(61.0)
    assert await world.pool.get(node, 0) is first
    async with asyncio.timeout(5):
        while await world.pool.get(node, 0) is first:  # a third home may forward it, and need not any more
            await asyncio.sleep(0)
    await world.pool.close()


async def test_a_path_put_out_of_use_is_left_at_once() -> None:
    world = World()
    first = await world.connection()
    world.paths.blocked = lambda domain: ["lan"]
    assert (await world.connection()).place == VPN
    assert first.is_closed
    await world.pool.close()


async def test_a_home_that_is_off_is_reported_by_its_own_address() -> None:
    """Also while that address rests, and only other homes are asked for help."""
    clock = ManualClock()

    async def dial(address: FederatedAddress, place: str) -> Any:
        clock.advance(2.0 if place == LAN else 0.0)
        raise Unreachable(f"{place} does not answer")

    pool = ConnectionPool(cast(Any, dial), clock, PathTable(clock))
    for _ in range(2):
        with pytest.raises(Unreachable, match=LAN):
            await pool.get(control_pb2.NodeLocation(address=NODE.address, lane_addresses=[LAN, "both-dial/node"]), 0)
        assert pool.rests(NODE.address, LAN) is not None
    await pool.close()


async def test_a_connection_that_came_while_another_was_dialled_is_closed_too() -> None:
    """An earlier path answers again just when the connection in use has broken."""
    world, opened = World(), list[Connection]()

    async def noting(address: FederatedAddress, place: str) -> Connection:
        opened.append(await world.dial(address, place))
        return opened[-1]

    world.cut = {LAN}
    first = await world.connection()
    world.cut, world.pool._dial = set(), cast(Any, noting)
    world.clock.advance(20)
    world.paths.to(FederatedAddress("node-01", "bob.media.collective")).tried(LAN, 0.01)
    world.clock.advance(20)
    await world.connection()  # begins to try the earlier path
    first.is_closed = True
    await world.connection()
    await world.pool.close()
    assert [connection.is_closed for connection in opened] == [True, True]


def test_a_connection_that_is_no_longer_used_stays_open_while_answers_arrive() -> None:
    async def retire() -> None:
        world = World()
        first = await world.connection()
        first.is_silent = True
        spare = await world.connection()
        first.is_silent, spare.is_transferring = False, True
        assert await world.connection() is first
        await asyncio.sleep(60)
        assert not spare.is_closed
        spare.is_transferring = False
        await asyncio.sleep(11)
        assert spare.is_closed

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(retire())


@pytest.mark.parametrize("relays", [True, False])
async def test_reads_wait_for_a_closed_port_again_only_without_a_coordinator(relays: bool) -> None:
    world = World()
    if relays:
        await world.pool.get(control_pb2.NodeLocation(address="coord@bob.media.collective", lane_addresses=[LAN]), 0)
    world.cut = {LAN, VPN}
    with pytest.raises(Unreachable):
        await world.pool.get_for_reads(NODE, 0)
    world.cut = set()
    if relays:
        with pytest.raises(Unreachable):
            await world.pool.get_for_reads(NODE, 0)
        async with asyncio.timeout(5):
            while world.pool.opened(NODE.address) is None:
                await asyncio.sleep(0)
    assert await world.pool.get_for_reads(NODE, 0) is world.pool.opened(NODE.address)
    await world.pool.close()


async def test_reads_do_not_wait_for_a_port_that_a_router_drops() -> None:
    """The first one waits for a moment, the next not at all; a node that was merely slow is used once it answers."""
    world = World()
    await world.pool.get(control_pb2.NodeLocation(address="coord@bob.media.collective", lane_addresses=[LAN]), 0)
    await world.pool.close()  # a coordinator asks for tickets over another pool
    world.passes.clear()
    for seconds in (5, 0):
        with pytest.raises(Unreachable):
            async with asyncio.timeout(seconds):
                await world.pool.get_for_reads(NODE, 0)
    world.passes.set()
    assert await world.connection() is await world.pool.get_for_reads(NODE, 0)
    assert world.pool.why_relayed(NODE) is None
    await world.pool.close()
