"""A program saves files by rename again and again, in virtual time, while nodes and mounts die.

After every commit the library must show a whole saved content under each file's name.
"""

import asyncio
import shutil
from random import Random
from unittest.mock import patch

import pytest
from replay_world import ROOT, Mount, World, mounted
from simulation.loop import VirtualLoop
from support.seeds import seeds
from test_flush_model import STORIES_PER_SEED, all_settled
from test_flush_model import small_chunks_and_no_threads as small_chunks_and_no_threads

from collective.core.errors import Unreachable
from collective.mount.writeback import send_queue
from collective.wire import feed_pb2, submit_pb2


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
        self.batch_operations = self.dice.choice([1, 4, send_queue.BATCH_OPERATIONS])
        self.backs_up_by = self.dice.choice(["", "", "rename", "link"])

    async def play(self) -> None:
        with patch.object(send_queue, "BATCH_OPERATIONS", self.batch_operations):
            await self.run_mounts()

    @property
    def expected(self) -> dict[bytes, bytes]:
        backups = {name + b"~": saved[-2] for name, saved in self.saved.items() if name + b"~" in self.numbers}
        return backups | {name: saved[-1] for name, saved in self.saved.items()}

    async def run_mounts(self) -> None:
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
        mount.replay.end_deferral(self.world.ino(number))
        if self.backs_up_by:
            self.back_up(mount, target, replaced)
        mount.rename(number, name, target, 0 if self.backs_up_by == "rename" else replaced)
        if self.dice.random() < 0.2:
            mount.set_mtime(number, 1)
        if self.backs_up_by:
            await self.pause()
        else:
            mount.replay.removed(self.world.ino(replaced), is_open=self.dice.random() < 0.2)
            await self.pause()
            mount.replay.released(self.world.ino(replaced))

    def back_up(self, mount: Mount, name: bytes, number: int) -> None:
        backup = name + b"~"
        older, self.numbers[backup] = self.numbers.get(backup, 0), number
        if self.backs_up_by == "rename":
            mount.rename(number, name, backup, older)
        elif older:
            mount.unlink(older, backup)
        if older:
            mount.replay.removed(self.world.ino(older), is_open=False)
        if self.backs_up_by == "link":
            operation = mount.operation()
            operation.link.CopyFrom(feed_pb2.Link(inode=number, parent=ROOT, name=backup))
            mount.replay.change(self.world.store_id, operation)

    def look(self) -> None:
        shown = self.world.listing()
        for name, saved in self.saved.items():
            self.torn.update(one for one in (name, name + b"~") if one in shown and shown[one] not in saved)
            if name not in shown and self.backs_up_by != "rename":
                self.torn.add(name)

    def blank_if_discarded(self, change: submit_pb2.StagedOperation) -> bool:
        if change.content_discarded:
            self.world.contents[change.layout.version_id] = bytes(change.layout.size_bytes)
        return False

    async def pause(self) -> None:
        await asyncio.sleep(self.dice.choice([0, 0, 0, 0.001, 0.03, 0.15, 1.1]))

    async def lag_or_fail(self, place: str) -> None:
        if place == "submitted":
            self.look()
        await asyncio.sleep(self.dice.random() * self.lag_seconds)
        now = asyncio.get_running_loop().time()
        if place == "submit" and self.dice.random() < 0.2:
            self.lost.update(self.world.contents)
            self.away_until = now + self.dice.choice([0, 1, 60])
        if place == "submitted" and self.dice.random() < 0.1:
            raise Unreachable("the answer is lost")
        if place == "upload" and now < self.away_until:
            raise Unreachable("the node is away")


def test_saves_in_an_outage_take_few_batches_and_do_not_pile_up(world: World) -> None:
    async def save_repeatedly() -> None:
        async with mounted(world) as mount:
            mount.committer.upload_failure = Unreachable("the node is away")
            replaced = await mount.put(b"text", b"old")
            for _ in range(100):
                mount.rename(new := await mount.put(b"new", bytes(5000)), b"new", b"text", replaced)
                mount.replay.removed(world.ino(replaced), is_open=False)
                replaced = new
                await asyncio.sleep(0.1)
            assert len(mount.committer.batches) < 40
            assert mount.journal.unsettled_count < 30

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(save_repeatedly())


@pytest.mark.parametrize("seed", seeds(2, 25, [66]))
def test_a_file_that_is_saved_by_rename_is_always_whole(world: World, seed: int) -> None:
    for number in range(seed * STORIES_PER_SEED, (seed + 1) * STORIES_PER_SEED):
        story = Story(world, number)
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            runner.run(story.play())
        assert not story.torn, f"story {number}"
        assert world.listing() == story.expected
        assert {one.outcome for one in world.outcomes} == {submit_pb2.APPLIED}
        world.clear()
