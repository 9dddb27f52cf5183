"""Alice refuses changes that bob's mount has acknowledged; bob retries or discards them. In virtual time.

Only the DataStore's feed reaches bob, so his mount never learns of a cause and refuses nothing itself.
"""

import asyncio
import math
import shutil
from collections.abc import Iterable
from contextlib import AsyncExitStack
from itertools import chain
from pathlib import Path
from random import Random

import pytest
from home_in_memory import Mount
from support.catalogs import commit_path, operation_id
from support.memory import tmp_path as tmp_path
from support.seeds import seeds
from test_file_system_model import Program, Tree, summary, tree_of
from test_flush_model import SETTLE_SECONDS
from test_flush_model import small_chunks_and_no_threads as small_chunks_and_no_threads
from test_write_queue_model import Faults, add_and_move, drained, library, play
from test_writing import BOB, read_all, top
from virtual_homes import Homes

from collective.catalog import datastores
from collective.catalog.commit import outbox
from collective.catalog.rights import revoke
from collective.core.tasks import run_all
from collective.wire import control_pb2, feed_pb2, submit_pb2


class Causes:
    """What alice allows."""

    def __init__(self, homes: Homes) -> None:
        self.homes, self.dice = homes, Random(homes.dice.random())
        self.kinds = ["none", *self.dice.choices(["right", "folder", "quota"], k=2)]
        self.writable: bytes | None = b"/media"

    def allow(self, writable: bytes | None = b"/media", quota_bytes: int = 0) -> None:
        print("bob may write in", writable, "with a quota of", quota_bytes)
        writer = self.homes.alice.catalog.writer
        if writable != self.writable:
            if self.writable:
                revoke(writer, self.writable, [feed_pb2.WRITE], f"*@{BOB}", now=0.0)
            if writable:
                datastores.grant(writer, writable, [feed_pb2.WRITE], f"*@{BOB}")
            self.writable = writable
        limits = {"member_quotas": {BOB: quota_bytes}}
        datastores.configure_datastore(writer, control_pb2.CreateDataStoreRequest(path=b"/media", limits=limits))

    def change(self) -> None:
        folder = self.homes.alice.catalog.reader.tree.find(b"/media/a")
        match self.dice.choice(self.kinds):
            case "none":
                self.allow()
            case "quota":
                self.allow(quota_bytes=self.dice.choice([1, 6000, 16_000]))
            case "folder" if folder and folder.is_directory:
                self.allow(b"/media/a")
            case _:
                self.allow(None)

    def change_between_calls(self) -> None:
        async def answer(*call: object) -> object:
            if self.dice.random() < rate:
                self.change()
            return await unchanged(*call)

        rate = self.dice.choice([0.1, 0.5, 1])
        unchanged, self.homes.answer = self.homes.answer, answer
        self.change()

    def end(self) -> None:
        del self.homes.answer
        self.allow()


async def retry(homes: Homes) -> None:
    print("retry of", await homes.bob.catalog.change(outbox.retry_refused))


async def settled_view(homes: Homes, mount: Mount) -> Tree:
    """What bob's mount, his coordinator and a new command all show once nothing waits."""
    await drained(homes, mount)
    await asyncio.sleep(10)  # for the sender's next round
    for raw, reason in homes.bob.catalog.database.rows("SELECT operation, reason FROM staged ORDER BY number"):
        print("   refused:", summary(submit_pb2.StagedOperation.FromString(raw).operation), reason)
    with homes.bob.reader() as fresh:
        tree = await library(homes, fresh)
    assert tree == await library(homes, homes.bob.catalog.reader)
    assert tree == await tree_of(mount.writing.view, top(mount), lambda node: read_all(mount, node.ino))
    return tree


def contents(tree: Tree) -> set[bytes]:
    return {content for _, _, content in tree.values() if content}


def missing(written: Iterable[bytes], *trees: Tree) -> list[bytes]:
    kept = b"".join(content for tree in trees for content in contents(tree))
    return [data[:10] for data in written if data not in kept]


async def run(program: Program, steps: int) -> None:
    async with asyncio.timeout(SETTLE_SECONDS):
        for _ in range(steps):
            await program.step()
            await asyncio.sleep(program.dice.choice([0, 0, 0.03, 1.1]))
        while program.handles:
            await program.close()
    program.release(1)


@pytest.mark.parametrize("seed", seeds(1, 1))
def test_a_retry_ends_with_the_tree_that_the_program_made(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """If alice has removed a part of the tree meanwhile, with all of the program's new contents."""

    async def story(homes: Homes) -> None:
        (tmp_path / "local").mkdir()
        faults, causes, alice = Faults(homes, monkeypatch), Causes(homes), homes.alice.catalog
        program = Program(tmp_path / "local", dice := Random(faults.dice.random()))
        async with AsyncExitStack() as process:
            program.mount = await process.enter_async_context(homes.bob.mounted(tmp_path / "journals"))
            if "folder" in causes.kinds:
                await program.mkdir(program.local / "a", program.local)
            await run(program, dice.randint(0, 10))
            await drained(homes, program.mount)
            print("alice is away")
            homes.away_until["owner"], before = math.inf, program.tree()
            await run(program, dice.randint(1, 40))
            written = contents(program.tree())
            if has_removed := "a" in before and dice.random() < 0.3:
                print("alice removes a")
                commit_path(alice, operation_id(), control_pb2.RemovePath(path=b"/media/a", recursive=True), "")
                written -= contents(before)
            causes.change_between_calls()
            homes.away_until["owner"] = 0
            if dice.random() < 0.3:
                print("the mount dies")
                shutil.copytree(tmp_path / "journals", tmp_path / "left")
                await process.aclose()
                await asyncio.sleep(1)
                program.mount = await process.enter_async_context(homes.bob.mounted(tmp_path / "left"))
            for _ in range(dice.randint(0, 8)):
                await faults.step()
                if dice.random() < 0.2:
                    await retry(homes)
            assert not missing(written, await settled_view(homes, program.mount))
            causes.end()
            await retry(homes)
            await faults.step()
            shown, committed = await settled_view(homes, program.mount), await library(homes, alice.reader)
            assert not missing(written, committed)
            if not has_removed:
                assert shown == committed == program.tree()
                assert not outbox.pending(homes.bob.catalog.writer)

    play(tmp_path, story, seed)


@pytest.mark.parametrize("seed", seeds(1, 1))
def test_nothing_is_lost_while_both_write_and_causes_come_and_go(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Alice also moves and removes the folders that bob writes in."""

    async def story(homes: Homes) -> None:
        faults, causes, bob = Faults(homes, monkeypatch), Causes(homes), homes.bob.catalog
        causes.change_between_calls()
        async with homes.alice.mounted(tmp_path / "hers") as hers, homes.bob.mounted(tmp_path / "his") as his:
            async with asyncio.timeout(SETTLE_SECONDS):
                by_alice, by_bob = await run_all(add_and_move(mount, faults) for mount in (hers, his))
            await drained(homes, hers, his)
            assert not missing(by_bob, await settled_view(homes, his), await library(homes, homes.alice.catalog.reader))
            causes.end()
            if faults.dice.random() < 0.3:
                await bob.change(outbox.discard, [one.number for one in outbox.pending(bob.writer)[::2]])
                by_bob.clear()
            await retry(homes)
            await settled_view(homes, his)
            await bob.change(outbox.discard, [one.number for one in outbox.pending(bob.writer)])
            tree = await settled_view(homes, his)
            assert tree == await library(homes, homes.alice.catalog.reader)
            assert not missing(chain(by_alice, by_bob), tree)

    play(tmp_path, story, seed)
