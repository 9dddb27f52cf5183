"""A program saves files by rename again and again, in virtual time, while nodes and mounts die.

After every commit the library must show a whole saved content under each file's name. About one story in 300,
beyond these seeds, meets the exception after a crash that docs/protocol/write-queue.md names under "Missing chunks".
"""

from __future__ import annotations

import asyncio
import shutil
from random import Random

import pytest
from replay_world import Mount, World, mounted
from simulation.loop import VirtualLoop
from support.seeds import seeds
from test_flush_model import STORIES_PER_SEED, all_settled
from test_flush_model import small_chunks_and_no_threads as small_chunks_and_no_threads

from collective.core.errors import Unreachable
from collective.wire import submit_pb2


class Story:
    """One to three mounts, each on the journal that the one before left."""

    def __init__(self, world: World, seed: int) -> None:
        self.world, self.dice = world, Random(seed)
        self.journals = world.folder / f"story-{seed}"
        self.lag_seconds = self.dice.choice([0.003, 0.03, 0.2])
        self.shares_name, self.syncs = self.dice.random() < 0.5, self.dice.random() < 0.5
        self.sizes = self.dice.choice([[5000], [10, 5000], [10, 5000, 40_000]])
        self.saved = {name: [b"old"] for name in [b"a", b"b", b"c"][: self.dice.randint(1, 3)]}
        self.numbers: dict[bytes, int] = {}
        self.torn: set[bytes] = set()
        self.lost: set[bytes] = set()
        self.away_until = 0.0

    async def play(self) -> None:
        async with mounted(self.world) as mount:
            self.numbers = {name: await mount.put(name, b"old") for name in self.saved}
            await mount.replay.wait()
        kills = self.dice.choice([0, 0, 1, 2])
        for life in range(kills + 1):
            committer = self.world.committer(self.lag_or_fail)
            committer.lost, committer.never = self.lost, self.blank_if_discarded
            async with mounted(self.world, committer, self.journals / str(life)) as mount:
                mount.clock.monotonic = asyncio.get_running_loop().time
                for _ in range(self.dice.randint(1, 6)):
                    await self.save(mount, self.dice.choice(list(self.saved)))
                if life < kills:
                    shutil.copytree(self.journals / str(life), self.journals / str(life + 1))
                    committer.submit_failure = Unreachable("the mount is dead")
                else:
                    await all_settled(mount)
        shutil.rmtree(self.journals)

    async def save(self, mount: Mount, target: bytes) -> None:
        replaced = self.numbers[target]
        name, data = b"new" if self.shares_name else b"new-%d" % replaced, b""
        number = self.numbers[target] = mount.create(name)
        mount.opened(number)
        for _ in range(self.dice.randint(1, 2)):
            part = self.dice.randbytes(self.dice.choice(self.sizes))
            await mount.write(number, len(data), part)
            data += part
            if self.syncs:
                mount.replay.synced(self.world.ino(number))
            await self.pause()
        mount.closed(number)
        await self.pause()
        self.saved[target].append(data)
        mount.replay.end_rest(self.world.ino(number))
        mount.rename(number, name, target, replaced)
        mount.replay.removed(self.world.ino(replaced), is_open=False)
        await self.pause()

    def blank_if_discarded(self, change: submit_pb2.StagedOperation) -> bool:
        if change.content_discarded:
            self.world.contents[change.layout.version_id] = bytes(change.layout.size_bytes)
        return False

    async def pause(self) -> None:
        await asyncio.sleep(self.dice.choice([0, 0, 0, 0.001, 0.03, 0.15, 1.1]))

    async def lag_or_fail(self, place: str) -> None:
        if place == "submitted":
            self.torn.update(name for name, saved in self.saved.items() if self.world.read(name) not in saved)
        await asyncio.sleep(self.dice.random() * self.lag_seconds)
        now = asyncio.get_running_loop().time()
        if place == "submit" and self.dice.random() < 0.2:
            self.lost.update(self.world.contents)
            self.away_until = now + self.dice.choice([0, 1, 60])
        if place == "submitted" and self.dice.random() < 0.1:
            raise Unreachable("the answer is lost")
        if place == "upload" and now < self.away_until:
            raise Unreachable("the node is away")


@pytest.mark.parametrize("seed", seeds(2, 25))
def test_a_file_that_is_saved_by_rename_is_always_whole(world: World, seed: int) -> None:
    for number in range(seed * STORIES_PER_SEED, (seed + 1) * STORIES_PER_SEED):
        story = Story(world, number)
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            runner.run(story.play())
        assert not story.torn, f"story {number}"
        assert world.listing() == {name: saved[-1] for name, saved in story.saved.items()}
        assert {one.outcome for one in world.outcomes} == {submit_pb2.APPLIED}
        world.clear()
