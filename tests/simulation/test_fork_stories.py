"""Seeded stories in which the owner's whole disk goes back to an image, so that it forks its feeds unawares. Its user
restarts it when it says so. All members converge, and no file is lost that one of them still had."""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from simulation.chance import seeded
from simulation.test_snapshot_stories import Home, Story
from support.catalogs import TestFederation
from support.seeds import seeds

from collective.catalog.entries.head_files import mark_place


class ForkStory(Story):
    def __init__(self, federation: TestFederation, random: Random) -> None:
        super().__init__(federation, random)
        self.images: list[Path] = []

    async def back_up(self, _: str) -> None:
        self.alice.close()
        self.images.append(self.federation.root / f"image-{self.random.random()}")
        shutil.copytree(self.federation.folder("alice"), self.images[-1])
        self._start()

    async def restore(self, _: str) -> None:
        """One fault at a time: the one before has been repaired."""
        if not self.images:
            return
        await self.settle()
        self.alice.close()
        folder = self.federation.folder("alice")
        shutil.rmtree(folder)
        shutil.copytree(self.images[-1], folder)
        mark_place(folder / "heads")
        self.images.clear()
        self._start()
        self.files &= {content for home in self.homes.values() for content in self._contents_at(home.catalog)}
        for _ in range(self.random.choice((1, 2, 9))):
            await self.random.choice((self.write, self.write, self.grant))("carol")

    async def lose_snapshot(self, _: str) -> None:
        """Not in these stories."""

    async def join(self, name: str) -> None:
        await self.settle()
        await super().join(name)

    async def work(self, name: str) -> None:
        await super().work(name)
        if self.alice.writer.member_responses.stopped:
            self._start()

    def _start(self) -> None:
        self.homes["alice"] = Home(self, self.federation.restart("alice"))


@pytest.mark.parametrize("seed", seeds(1, 10, (61, 117, 121, 122, 144, 220)))
async def test_a_story_with_forks_ends_well(room: Path, seed: int) -> None:
    with seeded(seed), closing(TestFederation(room)) as federation:
        story = ForkStory(federation, Random(seed))
        await story.run()
        await story.settle()
        story.check()
