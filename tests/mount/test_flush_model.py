"""Random programs against a model of their files, in virtual time, while calls lag or fail, and nodes and mounts die.

The order in which others see the changes is not checked here.
"""

import asyncio
import shutil
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

import pytest
from replay_world import ROOT, Mount, World, mounted
from simulation.loop import VirtualLoop
from support.seeds import seeds

from collective.catalog import Inline
from collective.core.errors import Unreachable
from collective.mount.journal.journal import Journal
from collective.mount.writeback import dirty_files, file_flushes, pipeline, send_timing
from collective.wire import feed_pb2, submit_pb2

NAMES = (b"a", b"b", b"c")
CHUNK_BYTES = 8192
STORIES_PER_SEED = 10
MOST_STEPS = 35  # of one mount
SETTLE_SECONDS = 600


@dataclass(eq=False)
class File:
    """What programs made of a file. `history` has each of its contents, the present one last."""

    number: int
    ino: int
    mtime_ns: int = 0
    writers: int = 0
    history: list[bytes] = field(default_factory=lambda: [b""])

    @property
    def data(self) -> bytes:
        return self.history[-1]


async def all_settled(mount: Mount) -> None:
    async with asyncio.timeout(SETTLE_SECONDS):
        while mount.journal.unsettled_count or len(mount.dirty):
            await asyncio.sleep(1)


class Programs:
    """Make each change at one mount, with the calls of its file system, and in the model `files`."""

    def __init__(self, mount: Mount, files: dict[bytes, File], dice: Random, group: asyncio.TaskGroup) -> None:
        self.mount, self.write_back, self.world = mount, mount.replay, mount.world
        self.files, self.dice, self.group = files, dice, group
        self.name = NAMES[0]
        self.waiting: list[asyncio.Task[None]] = []

    async def run(self) -> None:
        steps = [self.open, self.truncate, self.set_mtime, self.rename, self.link, self.unlink]
        steps += [self.close_duplicate, self.sync_to_library, self.recall]
        steps += [self.close, self.sync] * 2 + [self.write, self.save, self.pause] * 3
        for _ in range(self.dice.randint(0, MOST_STEPS)):
            if self.dice.random() < 0.25:
                self.name = self.dice.choice(NAMES)
            step = self.dice.choice(steps if self.name in self.files else [self.write, self.save])
            if self.name not in self.files:
                number = self.mount.create(self.name)
                self.files[self.name] = File(number, self.world.ino(number))
            print(step.__name__, self.name)
            await step(self.files[self.name])
            for file in self.files.values():
                assert self.mount.pending_content(file.number) in (None, file.data)

    async def finish(self) -> None:
        """Close all files. The journal must then settle without being asked to."""
        for file in self.files.values():
            await self.close_all(file)
        await all_settled(self.mount)
        async with asyncio.timeout(SETTLE_SECONDS):
            await asyncio.gather(*self.waiting)

    def kill(self) -> None:
        self.mount.committer.submit_failure = Unreachable("the mount is dead")
        for task in self.waiting:
            task.cancel()
        for file in self.files.values():
            file.writers = 0

    # ------------------------------------------------------------ handles

    async def open(self, file: File) -> None:
        self.mount.opened(file.number)
        file.writers += 1

    async def close_duplicate(self, file: File) -> None:
        if file.writers:
            self.write_back.closing(file.ino)

    async def close(self, file: File) -> None:
        if file.writers:
            self.write_back.closing(file.ino)
            self.mount.closed(file.number)
            file.writers -= 1
            if not file.writers:
                self.write_back.released(file.ino)

    async def close_all(self, file: File) -> None:
        while file.writers:
            await self.close(file)

    # ------------------------------------------------------------ contents

    async def write(self, file: File) -> None:
        if not file.writers:
            await self.open(file)
        offset = self.dice.choice([0, len(file.data), len(file.data), self.dice.randrange(500)])
        data = self.dice.randbytes(self.dice.choice([10, 10, 1000, 5000, 13_000]))
        await self.mount.write(file.number, offset, data)
        file.history.append(file.data[:offset].ljust(offset, b"\0") + data + file.data[offset + len(data) :])
        file.mtime_ns = self.mount.now_ns

    async def save(self, file: File) -> None:
        await self.write(file)
        await self.close(file)

    async def truncate(self, file: File) -> None:
        if not file.writers:
            await self.open(file)
        size_bytes = self.dice.choice([0, 100, len(file.data) + 50, 9000])
        self.mount.truncate(file.number, size_bytes)
        file.history.append(file.data[:size_bytes].ljust(size_bytes, b"\0"))
        file.mtime_ns = self.mount.now_ns

    async def set_mtime(self, file: File) -> None:
        file.mtime_ns = self.dice.choice([5, 6])
        self.mount.set_mtime(file.number, file.mtime_ns)

    # ------------------------------------------------------------ names

    async def rename(self, file: File) -> None:
        target = self.dice.choice(NAMES)
        if (replaced := self.files.get(target)) is not file:
            self.write_back.end_deferral(file.ino)
            self.mount.rename(file.number, self.name, target, replaced.number if replaced else 0)
            self.files[target], self.name = self.files.pop(self.name), target
            if replaced:
                await self.lost_name(replaced)

    async def link(self, file: File) -> None:
        if (target := self.dice.choice(NAMES)) not in self.files:
            self.write_back.end_deferral(file.ino)
            operation = self.mount.operation()
            operation.link.CopyFrom(feed_pb2.Link(parent=ROOT, name=target, inode=file.number))
            self.write_back.change(self.world.store_id, operation)
            self.files[target] = file

    async def unlink(self, file: File) -> None:
        self.mount.unlink(file.number, self.name)
        await self.lost_name(self.files.pop(self.name))

    async def lost_name(self, file: File) -> None:
        if file not in self.files.values():
            self.write_back.removed(file.ino, is_open=bool(file.writers))
            await self.close_all(file)

    # ------------------------------------------------------------ waiting

    async def pause(self, file: File) -> None:
        await asyncio.sleep(self.dice.choice([0, 0, 0.001, 0.03, 0.15, 1.1, send_timing.FOLLOWED_SECONDS]))

    async def sync(self, file: File) -> None:
        self.write_back.synced(file.ino)
        await self.mount.journal.sync()

    async def sync_to_library(self, file: File) -> None:
        """fsync in a `backup` DataStore, while other threads go on. No older content is in the library afterwards."""
        present, tree = len(file.history) - 1, self.world.catalog.reader.tree

        async def wait_and_check() -> None:
            await self.write_back.flush(self.world.store_id, file.ino)
            if file in self.files.values():
                content = tree.content(tree.get(file.ino))
                data = content.data if isinstance(content, Inline) else self.world.contents[content.version_id]
                assert data in file.history[present:] or data not in file.history, "fsync returned too early"

        await self.sync(file)
        self.waiting.append(self.group.create_task(wait_and_check()))
        await asyncio.sleep(0)

    async def recall(self, file: File) -> None:
        """Another mount wants the file. Rarely, since that hides a content that would never be sent."""
        if self.dice.random() < 0.3:
            self.waiting.append(self.group.create_task(self.write_back.settle(self.world.store_id, file.number)))


async def play(world: World, story: int) -> dict[bytes, File]:
    """One to four mounts, each on the journal that the one before left. Returns what the library must have."""
    dice, files = Random(story), dict[bytes, File]()
    lag_seconds, failure_rate = dice.choice([0.003, 0.03, 0.2]), dice.choice([0, 0, 0.2])
    kills, journals = dice.choice([0, 0, 1, 3]), world.folder / f"story-{story}"
    lost, loss_rate = set[bytes](), dice.choice([0, 0.3])

    async def lag_or_fail(place: str) -> None:
        await asyncio.sleep(dice.random() * lag_seconds)
        if place == "submit" and dice.random() < loss_rate:
            lost.update(world.contents)
        if dice.random() < failure_rate:
            raise Unreachable(f"no answer at {place}")

    for life in range(kills + 1):
        print(f"story {story}, mount {life}")
        committer = world.committer(lag_or_fail)
        committer.lost = lost
        async with mounted(world, committer, journals / str(life)) as mount, asyncio.TaskGroup() as group:
            mount.now_ns += life * 10**9
            mount.clock.monotonic = asyncio.get_running_loop().time
            programs = Programs(mount, files, dice, group)
            await programs.run()
            if life < kills:
                shutil.copytree(journals / str(life), journals / str(life + 1))
                programs.kill()
            else:
                await programs.finish()
    shutil.rmtree(journals)
    return files


@pytest.fixture(autouse=True)
def small_chunks_and_no_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    async def at_once(journal: Journal, segments: object, work: Callable[[], object]) -> object:
        return work()

    monkeypatch.setattr(Journal, "_in_thread", at_once)
    monkeypatch.setattr(dirty_files, "MAX_CHUNK_SIZE_BYTES", CHUNK_BYTES)
    monkeypatch.setattr(pipeline, "GATHERED_MOST_BYTES", 4 * CHUNK_BYTES)
    monkeypatch.setattr(send_timing, "STREAM_BYTES", 0)
    monkeypatch.setattr(send_timing, "LEAST_BYTES", 1)
    monkeypatch.setattr(file_flushes, "SECOND_CONTENTS_IN_ORDER", 1)


@pytest.mark.parametrize("seed", seeds(2, 25))
def test_the_library_ends_with_what_programs_wrote(world: World, seed: int) -> None:
    reader = world.catalog.reader
    for story in range(seed * STORIES_PER_SEED, (seed + 1) * STORIES_PER_SEED):
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            files = runner.run(play(world, story))
        assert world.listing() == {name: file.data for name, file in files.items()}
        for file in files.values():
            assert reader.tree.get(file.ino).mtime_ns == file.mtime_ns
            assert not reader.database.value("SELECT provisional FROM inodes WHERE number = ?", file.number)
        assert {one.outcome for one in world.outcomes} <= {submit_pb2.APPLIED}
        world.clear()
