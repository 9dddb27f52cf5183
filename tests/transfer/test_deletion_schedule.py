"""When rounds of deletion take place, also at homes that run for a part of the day."""

from collections.abc import Callable, Set
from contextlib import suppress
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from support.catalogs import put_versions
from support.memory import tmp_path as tmp_path
from transfer.test_surplus_copies import ALICE, BOB, CAROL, EVERYBODY, World
from transfer.test_surplus_copies import instant_disks as instant_disks
from transfer.test_surplus_copies import world as world

from collective.catalog import Catalog
from collective.catalog.limits import DEFAULT_KEEP_SECONDS
from collective.catalog.retention.running_time import DAY_SECONDS, note_running
from collective.catalog.retention.unneeded_chunks import leaving
from collective.transfer.deletion import rounds
from collective.transfer.nodes.chunk_guard import ChunkGuard
from collective.wire import feed_pb2

STEP_SECONDS = 300


async def run_for(
    world: World, catalog: Catalog, hours: float, in_step: Callable[[float], Set[str]] = lambda hour: EVERYBODY
) -> int:
    """Start a home's deletion and stop it after so long; the number of rounds."""
    clock, began = world.federation.clock, catalog.clock.monotonic()

    def hour() -> float:
        return (clock.monotonic() - began) / 3600

    async def step(seconds: float) -> None:
        if hour() >= hours:
            raise InterruptedError
        clock.advance(STEP_SECONDS)

    disk: Any = world.disks[catalog.own_domain]
    each_round = AsyncMock(return_value=frozenset())
    deletion = rounds.Deletion(catalog, disk, ChunkGuard(), frozenset, [], lambda: in_step(hour()), each_round, 0.0)
    with patch.object(rounds, "sleep_about", step), suppress(InterruptedError):
        await deletion.run()
    return each_round.call_count


async def test_earlier_contents_end_on_a_full_node_whose_rounds_come_every_hour(world: World) -> None:
    alice, earlier = world.alice, world.versions[0]
    inode = alice.database.value("SELECT number FROM inodes WHERE version_id = ?", earlier)
    (chunk,) = world.chunks_of(earlier)
    put_versions(alice, world.store, 1, [ALICE], inode=inode)
    note_running(alice.writer, 1)
    note_running(alice.writer, DEFAULT_KEEP_SECONDS - DAY_SECONDS // 2)
    world.disks[ALICE].all()[0].status.free_bytes = 0
    await run_for(world, alice, 11)
    assert chunk in world.disks[ALICE].chunks
    await run_for(world, alice, 14)
    assert chunk not in world.disks[ALICE].chunks


async def test_a_release_that_arrives_at_the_start_does_not_wait_for_a_day_of_running(world: World) -> None:
    await run_for(world, world.bob, 2)
    releases = [feed_pb2.Release(version_id=world.versions[0])]
    world.alice.writer.append_store(world.store, feed_pb2.StorePublic(releases=releases))
    world.federation.sync()
    assert await run_for(world, world.bob, 1 / 12) == 0, "a home that keeps crashing"
    assert await run_for(world, world.bob, 2) == 1
    assert leaving(world.bob.writer).size_bytes == 5000
    assert set(world.disks[BOB].chunks) == world.chunks


@pytest.mark.parametrize("returns", [True, False])
async def test_a_surplus_copy_is_given_up_in_the_half_hour_that_its_holder_runs(world: World, returns: bool) -> None:
    """The daily round comes at the same time each day, when bob's home is off."""
    world.ask_for(2)
    await world.place()
    count = await run_for(world, world.carol, 26, lambda hour: EVERYBODY if returns and 5 <= hour < 5.5 else {ALICE})
    assert (CAROL in world.carol.reader.holders(world.store, world.versions[0])) is not returns
    assert set(world.disks[CAROL].chunks) == world.chunks
    assert count <= 3


@pytest.mark.parametrize("returns", [True, False])
async def test_a_full_home_looks_again_soon_for_a_holder_that_was_behind(world: World, returns: bool) -> None:
    world.ask_for(2)
    await world.place()
    world.disks[CAROL].all()[0].status.free_bytes = 0
    hours = 0.5 if returns else 24
    count = await run_for(world, world.carol, hours, lambda hour: EVERYBODY if returns and hour > 0.2 else {ALICE})
    assert (CAROL in world.carol.reader.holders(world.store, world.versions[0])) is not returns
    assert count <= hours + 10
