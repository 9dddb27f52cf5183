"""Random readers and failing holders in virtual time. Each seed enables a random subset of the features.

Source: Groce et al., "Swarm Testing", ISSTA 2012.
"""

import asyncio
import os
from contextlib import nullcontext, suppress
from pathlib import Path
from unittest.mock import patch

import pytest
from simulation.loop import in_virtual_time
from virtual_holders import HOLE, File, Home, World

from collective.core.errors import CollectiveError, Corrupt
from collective.core.sizes import GIB, KIB, MIB
from collective.core.tasks import end_all, run_all
from collective.transfer.content.download import VersionSource

FEATURES = (
    *("cancel", "prefetch", "tiny cache", "holes", "late threads", "short tickets", "early unmount"),
    *("disk cache", "damaged cache", "slow cache", "moved", "drain_to_new_node", "void_tickets", "disconnect"),
)
SEEDS = range(1, 4)
SIZES = (5000, 100_000, 4 * MIB + 5000, 20 * MIB, 80 * MIB + 100_000, 5 * GIB)
PROMPT_SECONDS = 6  # for a read of a file that the healthy home holds
MOST_SECONDS = 30  # if probes must show that it is faster, or it fails a call and the others are waited for


class Story(World):
    def __init__(self, folder: Path, seed: int) -> None:
        super().__init__(folder, seed)
        dice = self.dice
        self.features = [one for one in FEATURES if dice.random() < 0.4]
        self.faults = dice.sample(Home.FAULTS, dice.randint(1, 3))
        homes = [Home(self, dice.choice([0.001, 0.03, 0.1]), dice.choice([20e6, 100e6])) for _ in range(4)]
        print(self.features, self.faults, [home.round_trip_seconds for home in homes])
        self.healthy, *self.failing = homes
        for home in homes:
            home.ticket_seconds = 15 if "short tickets" in self.features else 600
        for _ in range(dice.randint(1, 5)):
            numbers = (1, 2, HOLE if "holes" in self.features else 3)
            self.add_file(dice.sample(homes, dice.randint(1, 4)), dice.choice(SIZES), numbers)
        self.most_seconds = MOST_SECONDS if "slow" in self.faults or "disconnect" in self.features else PROMPT_SECONDS
        self.thread_seconds = 0.05 if "late threads" in self.features else 0
        self.disk_seconds = 0.5 if "slow cache" in self.features else self.thread_seconds

    async def play(self) -> None:
        descriptors = set(os.listdir("/proc/self/fd"))
        async with self.mounted(
            cache_size_bytes=(16 if "tiny cache" in self.features else 128) * MIB,
            idle_contents=self.dice.choice([1, 64]),
            cache_folder=self.folder / "cache" if "disk cache" in self.features else None,
            disk_cache_bytes=self.dice.choice([4 * MIB, GIB]),
            away_seconds=20,
        ) as self.reader:
            mishaps = asyncio.create_task(self.mishaps())
            await run_all(self.program() for _ in range(self.dice.randint(1, 6)))
            assert not mishaps.done()
            await end_all([mishaps])
            if "early unmount" not in self.features:
                await self.check_recovery()
        assert set(os.listdir("/proc/self/fd")) <= descriptors

    async def check_recovery(self) -> None:
        for home in self.failing:
            home.set_fault("")
        await asyncio.sleep(5)
        for file in self.files.values():
            content = self.reader.open(file.reference)
            await self.read(file, content, self.dice.randrange(file.size_bytes), 256 * KIB, must_succeed=True)
            self.reader.close(content)
        await asyncio.sleep(60)
        reader, cache = self.reader, self.reader._cache
        assert not any(slot.pins or slot.pending for slot in cache._slots.values())
        spare_bytes = sum(size * len(buffers) for size, buffers in cache._spare.items())
        assert cache.allocated_bytes == spare_bytes + sum(len(slot.buffer) for slot in cache._slots.values())
        assert not any([reader.is_fetching, reader._fetches._ahead_count, reader._fetches._all.size_bytes])
        assert not any([reader._tasks, reader._contents.in_use, reader._retries._waiting, reader._short._fetching])
        assert not any([self.fetcher.short_reads.under_way, self.fetcher.cache and self.fetcher.cache._queued_bytes])
        assert all(end._outgoing.is_idle for home in self.homes.values() for end in home.pipes)

    async def mishaps(self) -> None:
        dice = self.dice
        while True:
            for home in dice.sample(self.failing, dice.randint(1, 3)):
                home.set_fault(dice.choice(["", *self.faults, *self.faults]))
            mishap, home = dice.choice(["", *self.features]), dice.choice([*self.homes.values()])
            if hasattr(home, mishap) and len(home.nodes) < 4:
                self.info(f"test.{mishap}", home=home.domain)
                getattr(home, mishap)()
            elif mishap == "moved":
                file = dice.choice([*self.files.values()])
                file.holders = [*dice.sample(self.failing, dice.randint(1, 2)), *({self.healthy} & {*file.holders})]
            elif mishap == "damaged cache":
                self.damage_cache()
            elif not mishap:
                self.reader._shrink()  # reads may wait for longer than it takes the cache to count as idle
            await asyncio.sleep(dice.random() * dice.choice([0.3, 3, 30]))

    def damage_cache(self) -> None:
        for path in sorted(self.folder.glob("cache/*/*/*")):
            if path.is_file() and (damage := self.dice.choice(["", "cut", "changed", "gone", "full"])):
                with path.open("r+b") as file:
                    file.seek(self.dice.randint(0, path.stat().st_size))
                    file.truncate() if damage == "cut" else file.write(b"damage")
                if damage in ("gone", "full"):
                    path.unlink()
                if damage == "full":  # no write succeeds
                    path.mkdir()

    async def program(self) -> None:
        dice, reader = self.dice, self.reader
        for _ in range(4):
            file = dice.choice([*self.files.values()])
            if "prefetch" in self.features:
                self.fetcher.provider.prefetch(file.holders[0].domain, b"store", [file.reference.version_id])
                dice.choice([reader.fetch_beginning, reader.fetch_edge, reader.open_prefetched])(file.reference)
                reader.read_ahead(file.reference, dice.choice([0, 3 * MIB]))
            await asyncio.sleep(dice.random() * dice.choice([0, 1, 10]))
            reader.prepare(content := reader.open(file.reference))
            is_random, length = dice.random() < 0.4, dice.choice([100, 70_000, 256 * KIB, MIB])
            start, count = dice.choice([0, dice.randrange(file.size_bytes)]), dice.randint(1, 12)
            offsets = (dice.randrange(file.size_bytes) if is_random else start + n * length for n in range(count))
            await run_all(self.read_each(file, content, offsets, length) for _ in range(dice.randint(1, 3)))
            reader.close(content)

    async def read_each(self, file: File, content, offsets, length: int) -> None:
        for offset in offsets:
            seconds = self.dice.choice([0, 0.002, 0.05, 1, 1000]) if "cancel" in self.features else 1000
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds * self.dice.random()):
                    await self.read(file, content, offset, length, must_succeed=self.healthy in file.holders)
            await asyncio.sleep(self.dice.choice([0, 0, 0.3]))

    async def read(self, file: File, content, offset: int, length: int, *, must_succeed: bool) -> None:
        began = self.now()
        what = f"{length} bytes at {offset} from {[home.domain[:5] for home in file.holders]}, begun at {began:.3f}"
        try:
            is_right = bytes(await self.reader.read(content, offset, length)) == file.expected(offset, length)
            assert is_right, f"wrong: {what}"
        except CollectiveError as error:
            if must_succeed:
                raise AssertionError(f"failed: {what}: {error!r}") from error
        assert not must_succeed or self.now() - began < self.most_seconds, f"took {self.now() - began:.1f} s: {what}"


def forbid_late_writes(world: World):
    """Gives each fetch a buffer of its own, which must stay untouched once the fetch has ended. A late write into a
    reused buffer is rarely read."""
    real_fill, real_read_short = VersionSource.fill, VersionSource.read_short

    def release(own: bytearray, out: memoryview | None) -> None:
        if out is not None:
            out[:] = own
        own[::4096] = marks = bytes(len(own[::4096]))
        world.loop.call_later(1, lambda: own[::4096] == marks or world.errors.append("a late write"))

    async def fill(source, index, first, count, out):
        try:
            await real_fill(source, index, first, count, memoryview(own := bytearray(out)))
        finally:
            release(own, out)

    def read_short(source, index, first, out):
        if arriving := real_read_short(source, index, first, memoryview(own := bytearray(out))):
            out[:] = own
            is_done = arriving.done()
            arriving.add_done_callback(lambda _: release(own, None if is_done or arriving.cancelled() else out))
        return arriving

    return patch.multiple(VersionSource, fill=fill, read_short=read_short)


async def read_seconds(reader, file: File, start_mib: int, size_mib: int = 1) -> float:
    now = asyncio.get_running_loop().time
    began, content = now(), reader.open(file.reference)
    for at in range(start_mib, start_mib + size_mib):
        await reader.read(content, at * MIB, MIB)
    return now() - began


@pytest.mark.parametrize("seed", SEEDS)
@in_virtual_time
async def test_reads_are_right_and_prompt_while_one_holder_is_healthy(tmp_path, seed):
    story = Story(tmp_path, seed)
    with forbid_late_writes(story) if seed % 2 else nullcontext():
        await story.play()


@pytest.mark.parametrize("round_trip_seconds", [0.004, 0.03])
@in_virtual_time
async def test_a_silent_home_leaves_others_their_read_ahead(tmp_path, round_trip_seconds):
    world = World(tmp_path)
    silent, healthy = Home(world, round_trip_seconds), Home(world, round_trip_seconds)
    stalled, film = world.add_file([silent]), world.add_file([healthy])
    async with world.mounted(parallel_fetches=2) as reader:
        await read_seconds(reader, stalled, 0, 6)
        silent.set_fault("silent")
        waiting = [asyncio.create_task(read_seconds(reader, stalled, at, 20)) for at in (6, 100)]
        await asyncio.sleep(1.1)
        await read_seconds(reader, film, 0, 4)
        await asyncio.sleep(0.5)
        assert await read_seconds(reader, film, 4, 4) == 0
        await end_all(waiting)


@in_virtual_time
async def test_an_open_file_is_read_from_a_node_that_its_ticket_does_not_name(tmp_path):
    home = Home(world := World(tmp_path))
    film = world.add_file([home])
    async with world.mounted() as reader:
        await read_seconds(reader, film, 0)
        home.drain_to_new_node()
        await asyncio.sleep(10)
        assert await read_seconds(reader, film, 50) < 1
        home.set_fault("empty")
        with pytest.raises(Corrupt):
            await read_seconds(reader, film, 100)
        assert home.tickets_issued == 2, "not one for each missing chunk"


@in_virtual_time
async def test_no_read_waits_for_the_renewal_of_a_valid_ticket(tmp_path):
    home = Home(world := World(tmp_path))
    film = world.add_file([home])
    async with world.mounted() as reader:
        await read_seconds(reader, film, 0)
        await asyncio.sleep(310)
        home.set_fault("hung coordinator")
        assert await read_seconds(reader, film, 50) < 0.1
        home.set_fault("")
        await asyncio.sleep(1)
        assert home.tickets_issued == 2


@pytest.mark.parametrize(
    ("faults", "seconds"), [(["silent"] * 3, 3.5), (["slow", "slow"], 9), (["slow", "hung disk"], 9)], ids=str
)
@in_virtual_time
async def test_the_last_of_several_holders_is_found_soon(tmp_path, faults, seconds):
    world = World(tmp_path)
    film = world.add_file([Home(world) for _ in range(len(faults) + 1)])
    for home, fault in zip(film.holders, faults, strict=False):
        home.set_fault(fault)
    async with world.mounted() as reader:
        assert await read_seconds(reader, film, 0) < seconds


@pytest.mark.parametrize(("round_trip_seconds", "fault"), [(0.001, "slow"), (0.03, "slow"), (0.03, "hung disk")])
@in_virtual_time
async def test_a_holder_that_is_back_overtakes_a_late_one(tmp_path, round_trip_seconds, fault):
    world = World(tmp_path)
    restarting, late = Home(world, round_trip_seconds), Home(world, round_trip_seconds)
    film = world.add_file([restarting, late])
    async with world.mounted() as reader:
        await read_seconds(reader, film, 0)
        restarting.set_fault("off")
        late.set_fault(fault)
        world.loop.call_later(5, restarting.set_fault, "")
        assert await read_seconds(reader, film, 50) < 11


@in_virtual_time
async def test_a_late_page_does_not_move_reads_to_a_slower_holder(tmp_path):
    world = World(tmp_path)
    near, distant = Home(world, 0.001), Home(world, bytes_per_second=200e3)
    film = world.add_file([near, distant], 5 * GIB)
    async with world.mounted() as reader:
        await read_seconds(reader, film, 0)
        near.set_fault("hung coordinator")
        assert await read_seconds(reader, film, 3000) < 1


@pytest.mark.long
@pytest.mark.parametrize("is_own", [False, True])
@pytest.mark.parametrize("mbit", [5, 50])
@in_virtual_time
async def test_a_jump_waits_for_little_on_a_thin_line_to_a_near_holder(tmp_path, mbit, is_own):
    world = World(tmp_path)
    film = world.add_file([Home(world, 0.001, mbit * 125_000, is_own=is_own)])
    async with world.mounted() as reader:
        await read_seconds(reader, film, 100)
        await read_seconds(reader, film, 0, 12)
        assert await read_seconds(reader, film, 50) < 14 / mbit + 0.2


@pytest.mark.long
@pytest.mark.parametrize("is_own", [False, True])
@pytest.mark.parametrize("other_mbit", [5, 200])
@in_virtual_time
async def test_a_near_holder_on_a_thin_line_is_left_only_for_a_faster_one(tmp_path, other_mbit, is_own):
    world = World(tmp_path)
    near, other = Home(world, 0.0005, 10 * 125_000, is_own=is_own), Home(world, 0.03, other_mbit * 125_000)
    async with world.mounted() as reader:
        await read_seconds(reader, world.add_file([near]), 0)
        await read_seconds(reader, world.add_file([near, other]), 0, 12)
        sent_bytes = world.fetcher.connections.received_bytes(other.domain)
        assert sent_bytes > 6 * MIB if other_mbit > 10 else sent_bytes < MIB


@in_virtual_time
async def test_a_line_counts_as_thin_for_a_minute(tmp_path):
    world = World(tmp_path)
    film = world.add_file([Home(world, 0.0005, 10 * 125_000)])
    async with world.mounted():
        source = await world.fetcher.open(film.reference)
        await source.fill(0, 0, 16, memoryview(bytearray(MIB)))
        assert source.distant_home is not None
        await asyncio.sleep(60)
        assert source.distant_home is None


@pytest.mark.long
@in_virtual_time
async def test_a_disk_that_seeks_is_not_taken_for_a_thin_line(tmp_path):
    async def seek_and_read(*request):
        async with disk:
            await asyncio.sleep(0.013)
        return await read(*request)

    home = Home(world := World(tmp_path), 0.001, is_own=True)
    film, disk, read, home.read = world.add_file([home]), asyncio.Lock(), home.read, seek_and_read
    async with world.mounted():
        source = await world.fetcher.open(film.reference)
        await run_all(source.fill(index, 0, 1, memoryview(bytearray(64 * KIB))) for index in range(50))
        assert source.distant_home is None
