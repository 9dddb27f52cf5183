"""Seeded stories in which the owner's whole disk goes back to an image, so that it forks its feeds unawares. Its user
restarts it when it says so. All members converge, and no file is lost that one of them still had."""

import shutil
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from simulation.chance import seeded
from simulation.test_snapshot_stories import Home, Story, domain_of
from support.catalogs import TestFederation, put, tree_of
from support.seeds import seeds

from collective.catalog.commit.inode_numbers import lease_numbers
from collective.catalog.entries.chain_rules import Fork
from collective.catalog.entries.head_files import mark_place
from collective.catalog.snapshots.truncate import drop_entries


@pytest.fixture(autouse=True)
def same_inode_numbers_in_all_branches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("collective.catalog.commit.inode_numbers.LEASE_OFFSETS", 1)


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
        self.go_back()
        self.images.clear()
        self.files &= {content for home in self.homes.values() for content in self._contents_at(home.catalog)}
        for _ in range(self.random.choice((1, 2, 9))):
            await self.random.choice((self.write, self.write, self.grant))("carol")

    def go_back(self, image: int = -1) -> None:
        self.alice.close()
        folder = self.federation.folder("alice")
        shutil.rmtree(folder)
        shutil.copytree(self.images[image], folder)
        mark_place(folder / "heads")
        self._start()

    async def play(self, steps: str) -> None:
        for step in steps.split(", "):
            method, _, name = step.partition(" ")
            await getattr(self, method)(name or "alice")

    async def recover_without_absent(self, _: str) -> None:
        self.alice.writer.heads_kept.note_recovered()
        self._start()
        self.alice.writer.member_responses.excused.update(self.absent)
        await self.play("meet, meet, meet")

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


@pytest.fixture
async def story(room: Path) -> AsyncIterator[ForkStory]:
    with closing(TestFederation(room)) as federation:
        made = ForkStory(federation, Random(0))
        await made.play("grant bob, grant carol, write, meet, meet, back_up")
        yield made


async def test_a_branch_that_returns_after_a_snapshot_keeps_its_folders(story: ForkStory) -> None:
    story.absent = {"bob"}
    put(story.alice, b"/media/mine/first")
    lease_numbers(story.alice.writer, story.store, domain_of("carol"), 1)  # an entry without operations
    put(story.alice, b"/media/mine/second")
    await story.play("meet, meet")
    story.go_back()
    story.absent = {"carol"}
    await story.play("write bob, " * 6 + "snapshot, meet, meet, meet")
    drop_entries(story.alice.writer, story.store, story.alice.reader.head(story.store).seq - 1)
    await story.settle()
    assert {b"/media/mine/first", b"/media/mine/second"} <= tree_of(story.alice).keys()


async def test_evidence_counts_when_the_owner_has_dropped_those_entries(story: ForkStory) -> None:
    put(story.alice, b"/media/clone")
    (other,) = story.alice.writer.entries_after(story.store, story.alice.reader.head(story.store).seq - 1)
    story.go_back()
    await story.play("write, write, write, snapshot")
    for name in ("bob", "carol"):
        await story.homes[name].entries.pull(domain_of("alice"))
    drop_entries(story.alice.writer, story.store, story.alice.reader.head(story.store).seq - 1)
    with pytest.raises(Fork):
        story.homes["carol"].catalog.receiver.receive(other)
    await story.play("write, meet, meet")
    await story.settle()
    story.check()


async def test_a_follower_leaves_a_forked_epoch_that_nobody_else_knows(story: ForkStory) -> None:
    story.absent = {"bob"}
    await story.play("recover_without_absent, " + "write, " * 8 + "meet, back_up, write, meet")
    story.go_back()
    await story.play("write, write")
    await story.homes["carol"].entries.pull(domain_of("alice"))
    assert story.homes["carol"].catalog.writer.forked_feeds()
    story.go_back(0)
    story.absent = {"carol"}
    await story.play("write, " * 9 + "recover_without_absent, recover_without_absent")
    await story.settle()
    assert not story.homes["carol"].catalog.writer.forked_feeds()
