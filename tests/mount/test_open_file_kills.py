"""One file that is sent again and again while programs change it, in mounts that are killed one after the other."""

import asyncio
import shutil
from contextlib import nullcontext
from pathlib import Path
from random import Random
from unittest.mock import AsyncMock, patch

import pytest
from replay_world import Mount, World, mounted, replayed
from support.seeds import seeds

from collective.core.errors import Full
from collective.mount.journal.journal import Journal
from collective.mount.writeback import dirty_files, pipeline, send_queue, send_timing, uploads
from collective.wire import submit_pb2

PROGRAMS = 12  # for each seed
TURNS = 25  # of the event loop, in which a flush gets from one held call to the next
STEPS = ["write"] * 3 + ["truncate", "sync", "sync", "close", "utimens", "answer on a full disk"] + ["answer"] * 6


@pytest.fixture(autouse=True)
def small_chunks_and_no_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without threads either, so that a seed determines what happens."""
    monkeypatch.setattr(dirty_files, "MAX_CHUNK_SIZE_BYTES", 8192)
    monkeypatch.setattr(pipeline, "GATHERED_MOST_BYTES", 12_000)
    monkeypatch.setattr(send_queue, "LONGEST_SECONDS", 0)
    monkeypatch.setattr(uploads, "GATHER_SECONDS", 0)
    monkeypatch.setattr(send_timing, "STEP_SECONDS", 0)
    monkeypatch.setattr(Journal, "_in_thread", AsyncMock(side_effect=lambda segments, work: work()))


class Program:
    """Changes the file and `model` alike, and decides when uploads and batches are answered."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.model = bytearray()
        self.number = 0
        self.is_open = False
        self.held: list[asyncio.Event] = []

    async def hold(self, place: str) -> None:
        if place in ("upload", "submitted"):
            self.held.append(asyncio.Event())
            await self.held[-1].wait()

    async def run_until_killed(self, world: World, journals: Path, left: Path) -> None:
        self.is_open, self.held = False, []
        async with mounted(world, world.committer(self.hold), journals) as mount:
            self.number = self.number or mount.create(b"file")
            for step in self.random.choices(STEPS, k=self.random.randint(2, 22)):
                await self.take(mount, step)
                assert mount.pending_content(self.number) in (None, self.model)
            shutil.copytree(journals, left)

    async def take(self, mount: Mount, step: str) -> None:
        random, model, number = self.random, self.model, self.number
        if step in ("write", "truncate") and not self.is_open:
            mount.opened(number)
            self.is_open = True
        match step:
            case "write":
                offset = random.choice([0, len(model), random.randrange(20_000)])
                data = random.randbytes(random.choice([10, 3000, 13_000]))
                await mount.write(number, offset, data)
                model[: offset + len(data)] = model[:offset].ljust(offset, b"\0") + data
            case "truncate":
                size = random.choice([0, 100, len(model) + 50, random.randrange(30_000)])
                mount.truncate(number, size)
                model[:] = model[:size].ljust(size, b"\0")
            case "sync":
                mount.replay.synced(mount.world.ino(number))
            case "close" if self.is_open:
                mount.closed(number)
                self.is_open = False
            case "utimens":
                mount.set_mtime(number, 5)
            case "answer" | "answer on a full disk":
                if self.held:
                    self.held.pop(0).set()
                with nullcontext() if step == "answer" else patch.object(Journal, "hold_base", side_effect=Full("")):
                    for _ in range(TURNS):
                        await asyncio.sleep(0)


@pytest.mark.parametrize("seed", seeds(1, 40))
async def test_the_file_arrives_whole_and_without_a_conflict(world: World, seed: int) -> None:
    random = Random(seed)
    for index in range(PROGRAMS):
        program, folder = Program(random), world.folder / f"program-{index}"
        for life in range(3):
            await program.run_until_killed(world, folder / str(life), folder / str(life + 1))
        await replayed(world, folder / "3")
        assert {one.outcome for one in world.outcomes} == {submit_pb2.APPLIED}
        assert world.listing() == {b"file": program.model}
        world.clear()
