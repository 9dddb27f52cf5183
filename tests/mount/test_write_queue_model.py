"""The program of test_file_system_model runs at bob's, and its changes take the real way to alice's DataStore."""

import asyncio
import errno
import math
import os
import shutil
from collections.abc import Awaitable, Callable
from contextlib import closing
from itertools import chain
from pathlib import Path
from random import Random
from unittest.mock import AsyncMock, patch

import pytest
from home_in_memory import ALICE, Mount, RealClock, make_home
from simulation.loop import VirtualLoop
from support.memory import tmp_path as tmp_path
from support.seeds import seeds
from test_file_system_model import Program, Tree, tree_of, walk
from test_flush_model import SETTLE_SECONDS
from test_flush_model import small_chunks_and_no_threads as small_chunks_and_no_threads
from test_writing import BOB, file, folder, read_all, top
from virtual_homes import Homes, now

from collective.catalog import Reader, datastores
from collective.catalog.models import Node
from collective.catalog.queries import joined_tree
from collective.core.errors import Full, NotFound, Unreachable
from collective.core.tasks import run_all
from collective.mount import writer
from collective.mount.changes.operations import RENAME_NO_REPLACE, AttributeChange
from collective.mount.journal.space import JournalSpace
from collective.mount.writeback import send_queue
from collective.transfer.writes import outbox_sender
from collective.transfer.writes.name_reservations import RESERVED_SECONDS
from collective.wire import feed_pb2


def play(root: Path, story: Callable[[Homes], Awaitable[None]], seed: int = 0) -> None:
    async def run() -> None:
        async with Homes(federation, Random(seed)).running() as homes:
            await story(homes)
            assert not [event for event in homes.events.seen if event[0].endswith("unexpected")]

    with (
        closing(make_home(root, b"/media", others=["bob"])) as federation,
        asyncio.Runner(loop_factory=VirtualLoop) as runner,
        patch.object(RealClock, "monotonic", runner.get_loop().time),
        patch.object(writer, "DRAIN_SECONDS", 0),
    ):
        rights, owner = [feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE], federation.catalogs["alice"]
        datastores.grant(owner.writer, b"/media", rights, f"*@{BOB}", granted_by=f"client@{ALICE}")
        federation.sync()
        runner.run(run())


async def library(homes: Homes, reader: Reader) -> Tree:
    async def read(node: Node) -> bytes:
        content = reader.tree.content(node).to_content()
        return homes.contents.get(content.version_id, content.inline)

    return await tree_of(reader.tree, reader.tree.resolve(b"/media").ino, read)


def has_unsent(mount: Mount) -> bool:
    return bool(mount.writing.journal.unsettled_count or len(mount.writing.write_back.dirty))


async def drained(homes: Homes, *mounts: Mount) -> None:
    queued = "SELECT 1 FROM staged WHERE state <> 'refused'"
    async with asyncio.timeout(SETTLE_SECONDS):
        while any(map(has_unsent, mounts)) or homes.bob.catalog.database.has(queued) or homes.missing_entries():
            await asyncio.sleep(1)


class Faults:
    """A random subset of the delays and faults."""

    def __init__(self, homes: Homes, monkeypatch: pytest.MonkeyPatch) -> None:
        self.homes, self.dice = homes, Random(homes.dice.random())
        choice = self.dice.choice
        for kind in homes.lag_seconds:
            homes.lag_seconds[kind] = choice([0.001, 0.03, 0.1 if kind == "disk" else 0.7])
        self.rates = {fault: choice([0, 0, 0.05, 0.2]) for fault in [*homes.away_until, "chunks", "alice", "bob"]}
        self.pause_rate = choice([0.05, 0.2, 0.7])
        monkeypatch.setattr(joined_tree, "ROWS_PER_LOOK", choice([1, 3]))
        monkeypatch.setattr(joined_tree, "MAX_ROWS_REAPPLIED", joined_tree.ROWS_PER_LOOK)
        monkeypatch.setattr(joined_tree, "MAX_ROWS_LOADED", -1000 if self.pause_rate > 0.5 else 1000)
        monkeypatch.setattr(send_queue, "BATCH_OPERATIONS", choice([1, 4, 512]))
        monkeypatch.setattr(outbox_sender, "OPERATIONS_PER_CALL", choice([1, 4, 256]))

    async def step(self) -> None:
        homes, dice = self.homes, self.dice
        for fault in [fault for fault, rate in self.rates.items() if dice.random() < rate]:
            if fault in homes.away_until:
                homes.away_until[fault] = now() + dice.choice([0, 1, 10, 70])
                print(f"{now():.3f} no {fault} until {homes.away_until[fault]:.3f}")
            elif fault == "chunks":
                print("chunks are lost")
                homes.lost.update(homes.contents)
            elif (home := getattr(homes, fault)).is_running:
                await home.restart()
        if dice.random() < self.pause_rate:
            await asyncio.sleep(dice.choice([0, 0.001, 0.03, 0.15, 1.1, 6]))


@pytest.mark.parametrize("seed", seeds(2, 16))
def test_a_friends_mount_behaves_like_a_local_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    async def story(homes: Homes) -> None:
        (tmp_path / "local").mkdir()
        faults = Faults(homes, monkeypatch)
        program = Program(tmp_path / "local", dice := Random(faults.dice.random()))
        kills, compare_rate = dice.choice([0, 0, 1, 3]), dice.choice([0.1, 1])
        for life in range(kills + 1):
            print("mount")
            async with homes.bob.mounted(tmp_path / f"journals-{life}") as program.mount:
                for _ in range(dice.randint(0, 40)):
                    async with asyncio.timeout(SETTLE_SECONDS):
                        await program.step()
                    await faults.step()
                    if dice.random() < compare_rate:
                        await compare(homes, program)
                if life < kills:
                    shutil.copytree(tmp_path / f"journals-{life}", tmp_path / f"journals-{life + 1}")
                    program.closed.clear()
                    while program.handles:
                        os.close(program.handles.pop()[0])
                else:
                    await finish(homes, program)

    play(tmp_path, story, seed)


async def compare(homes: Homes, program: Program) -> None:
    await program.compare()
    with homes.bob.reader() as fresh:
        shown = await library(homes, fresh)
    assert shown == await library(homes, homes.bob.catalog.reader)
    if not has_unsent(program.mount) and not len(program.mount.writing.view.overlay):
        assert shown == program.tree()


async def finish(homes: Homes, program: Program) -> None:
    while program.handles:
        await program.close()
    program.release(1)
    await drained(homes, program.mount)
    assert not homes.events.named("submit.conflict") + homes.events.named("submit.refused")
    assert await library(homes, homes.alice.catalog.reader) == program.tree()
    await compare(homes, program)


async def append(mount: Mount, entry: tuple[int, bytes], data: bytes, flags: int = 0) -> Node:
    opened, node = await mount.files.create(*entry, file(), os.O_RDWR | os.O_APPEND | flags)
    try:
        await mount.files.write(opened.handle, node.size_bytes, data)
        mount.files.flush(opened.handle)
    finally:
        mount.files.release(opened.handle)
    return node


async def add_and_move(mount: Mount, faults: Faults) -> list[bytes]:
    """Random calls, of which none destroys data. Returns what was written."""
    dice, files, written = faults.dice, mount.files, []
    calls = ["append", *dice.choices(["append", "move", "link", "mkdir", "rmdir", "chmod"], k=4)]
    for call in dice.choices(calls, k=dice.randint(1, 25)):
        folders = [top(mount), *(node.ino for _, node in walk(mount.writing.view, top(mount)) if node.is_directory)]
        one, other = ((dice.choice(folders), dice.choice([b"a", b"b", b"c"])) for _ in range(2))
        try:
            match call:
                case "append":
                    data = dice.randbytes(dice.choice([10, 5000]))
                    await append(mount, one, data, dice.choice([0, os.O_EXCL]))
                    written.append(data)
                case "move":
                    await files.rename(one, other, RENAME_NO_REPLACE)
                case "link":
                    await files.link(files.lookup(*one).ino, *other)
                case "mkdir":
                    await files.make(*one, folder())
                case "rmdir":
                    await files.rmdir(*one)
                case "chmod":
                    await files.set_attributes(files.lookup(*one).ino, AttributeChange(mode=0o700 | dice.randrange(8)))
            print(f"{now():.3f}", call, one, other)
        except OSError, NotFound:
            pass  # the names are random, and the other writer changes them too
        await faults.step()
    return written


@pytest.mark.parametrize("seed", seeds(1, 10))
def test_owner_and_friend_converge_and_lose_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    async def story(homes: Homes) -> None:
        faults = Faults(homes, monkeypatch)
        async with homes.alice.mounted(tmp_path / "hers") as hers, homes.bob.mounted(tmp_path / "his") as his:
            async with asyncio.timeout(SETTLE_SECONDS):
                written = await run_all(add_and_move(mount, faults) for mount in (hers, his))
            await drained(homes, hers, his)
            await asyncio.sleep(10)  # until the names expire that a kernel would have cached
            tree = await library(homes, homes.alice.catalog.reader)
            for mount in hers, his:
                assert tree == await tree_of(
                    mount.writing.view, top(mount), lambda node, mount=mount: read_all(mount, node.ino)
                )
        kept = b"".join(content for _, _, content in tree.values())
        assert all(data in kept for data in chain(*written))

    play(tmp_path, story, seed)


# ---------------------------------------------------------------- single cases


@pytest.mark.parametrize("first_flags", [0, os.O_EXCL])
def test_a_name_is_made_again_while_its_removal_is_in_the_write_queue(tmp_path: Path, first_flags: int) -> None:
    async def story(homes: Homes) -> None:
        async with homes.bob.mounted(tmp_path / "journals") as mount:
            await append(mount, lock := (top(mount), b"lock"), b"first", first_flags)
            homes.away_until["owner"] = math.inf
            await mount.files.unlink(*lock)
            await mount.settled()
            await asyncio.sleep(1)  # the sender fails, and pauses
            homes.away_until["owner"] = 0
            await append(mount, lock, b"second", os.O_EXCL)
            await drained(homes, mount)
        assert not homes.events.named("submit.conflict")
        assert await library(homes, homes.alice.catalog.reader) == {"lock": (file().mode, 1, b"second")}

    play(tmp_path, story)


def test_links_to_new_files_and_creates_after_an_unlink_wait_for_no_commit(tmp_path: Path) -> None:
    async def story(homes: Homes) -> None:
        async with homes.bob.mounted(tmp_path / "journals") as mount:
            await append(mount, entry := (top(mount), b"a"), b"old")
            await drained(homes, mount)
            async with homes.alice.writer_thread, asyncio.timeout(1):
                await mount.files.unlink(*entry)
                node = await append(mount, entry, b"new", os.O_EXCL)
                await mount.files.link(node.ino, top(mount), b"b")
            await drained(homes, mount)
        assert await library(homes, homes.alice.catalog.reader) == dict.fromkeys("ab", (file().mode, 2, b"new"))

    play(tmp_path, story)


@pytest.mark.parametrize(("call", "seconds"), [("mkdir", RESERVED_SECONDS - 2), ("link", 4), ("create again", 4)])
def test_a_reserved_name_passes_a_stalled_upload(tmp_path: Path, call: str, seconds: float) -> None:
    async def story(homes: Homes) -> None:
        async with homes.bob.mounted(tmp_path / "journals") as mount:
            old = await append(mount, entry := (top(mount), b"old"), b"old")
            await drained(homes, mount)
            homes.lag_seconds["upload"] = 1e6
            await append(mount, (top(mount), b"film"), b"x" * 5000)
            if call == "link":
                await mount.files.link(old.ino, top(mount), b"lock")
            elif call == "mkdir":
                await mount.files.make(top(mount), b"lock", folder())
            else:
                await mount.files.unlink(*entry)
                await append(mount, entry, b"new", os.O_EXCL)
            assert len(homes.alice.commits.reservations) == 1
            await asyncio.sleep(seconds)
            assert not len(homes.alice.commits.reservations)

    play(tmp_path, story)


def test_the_next_holder_of_a_lock_sees_what_the_last_one_wrote(tmp_path: Path) -> None:
    async def story(homes: Homes) -> None:
        async with homes.bob.mounted(tmp_path / "his") as his:
            await homes.bob.writer_thread.acquire()  # no entry is applied
            async with homes.alice.mounted(tmp_path / "hers") as hers:
                await hers.files.make(top(hers), b"lock", folder())
                await append(hers, (top(hers), b"counter"), b"1")
                await hers.files.rmdir(top(hers), b"lock")
                await hers.settled()
            asyncio.get_running_loop().call_later(0.5, homes.bob.writer_thread.release)
            await his.files.make(top(his), b"lock", folder())
            assert await read_all(his, his.files.lookup(top(his), b"counter").ino) == b"1"

    play(tmp_path, story)


def test_a_new_folder_stays_visible_when_an_unsent_file_is_removed(tmp_path: Path) -> None:
    async def story(homes: Homes) -> None:
        homes.away_until["reservations"] = math.inf
        async with homes.bob.mounted(tmp_path / "journals") as mount:
            draft, _ = await mount.files.create(top(mount), b"draft", file(), os.O_RDWR)
            await mount.files.write(draft.handle, 0, b"text")
            async with homes.bob.writer_thread:
                made = await mount.files.make(top(mount), b"folder", folder())
                await mount.files.unlink(top(mount), b"draft")
                mount.files.release(draft.handle)
                assert mount.files.lookup(top(mount), b"folder").ino == made.ino

    play(tmp_path, story)


def test_an_exclusive_create_whose_answer_is_lost_keeps_its_time(tmp_path: Path) -> None:
    async def story(homes: Homes) -> None:
        async with homes.bob.mounted(tmp_path / "journals") as mount:
            homes.away_until["answers"] = homes.away_until["feed"] = now() + 1
            made = await mount.files.make(top(mount), b"folder", folder())
            await drained(homes, mount)
            assert mount.files.getattr(made.ino).mtime_ns == made.mtime_ns

    play(tmp_path, story)


def test_a_request_that_arrives_after_its_operation_reserves_nothing(tmp_path: Path) -> None:
    async def story(homes: Homes) -> None:
        async with homes.bob.mounted(tmp_path / "journals") as mount:
            with patch.object(homes.alice.reservations, "reserve", side_effect=Unreachable("timeout")) as late:
                await mount.files.make(top(mount), b"lock", folder())
            await mount.files.rmdir(top(mount), b"lock")
            await drained(homes, mount)
            homes.alice.reservations.reserve(*late.call_args.args)
            await mount.files.make(top(mount), b"lock", folder())

    play(tmp_path, story)


def test_a_create_ends_if_the_owner_removes_the_file_before_her_answer_arrives(tmp_path: Path) -> None:
    async def story(homes: Homes) -> None:
        async def answer_late(*request: object) -> object:
            reply = await receive(*request)
            await hers.files.unlink(top(hers), b"job")
            await drained(homes, hers)
            return reply

        receive, homes.alice.commits.receive = homes.alice.commits.receive, answer_late
        homes.away_until["reservations"] = math.inf
        async with homes.alice.mounted(tmp_path / "hers") as hers, homes.bob.mounted(tmp_path / "his") as his:
            with pytest.raises(OSError, match="removed") as raised:
                await asyncio.wait_for(his.files.make(top(his), b"job", file()), 10)
        assert raised.value.errno == errno.ESTALE

    play(tmp_path, story)


def test_an_exclusive_create_whose_answer_is_lost_keeps_its_content(tmp_path: Path) -> None:
    async def story(homes: Homes) -> None:
        async with homes.bob.mounted(tmp_path / "journals") as mount:
            homes.away_until["answers"] = homes.away_until["feed"] = now() + 1
            await append(mount, (top(mount), b"note"), b"text", os.O_EXCL)
            await drained(homes, mount)
        assert await library(homes, homes.alice.catalog.reader) == {"note": (file().mode, 1, b"text")}

    play(tmp_path, story)


@pytest.mark.long
@pytest.mark.parametrize("is_noted", [True, False])
def test_the_next_mount_shows_a_compare_and_set_that_the_database_lacks(tmp_path: Path, is_noted: bool) -> None:
    async def story(homes: Homes) -> None:
        homes.away_until["reservations"] = homes.away_until["feed"] = now() + 30
        if not is_noted:
            homes.bob.sender._note_done = AsyncMock()  # as when the coordinator dies after its answer
        async with homes.bob.mounted(tmp_path / "journals") as mount:
            await append(mount, draft := (top(mount), b"draft"), b"text")
            await mount.settled()
            await homes.bob.writer_thread.acquire()
            asyncio.get_running_loop().call_later(15, homes.bob.writer_thread.release)
            made = await mount.files.make(top(mount), b"folder", folder())
            await mount.files.rename(draft, (made.ino, b"text"), 0)
            shutil.copytree(tmp_path / "journals", tmp_path / "killed")
        expected = {"folder": (folder().mode, 0, b""), "folder/text": (file().mode, 1, b"text")}
        async with homes.bob.mounted(tmp_path / "killed") as mount:
            assert await tree_of(mount.writing.view, top(mount), lambda node: read_all(mount, node.ino)) == expected
            await drained(homes, mount)
        assert await library(homes, homes.alice.catalog.reader) == expected

    play(tmp_path, story)


@pytest.mark.long
def test_a_compare_and_set_on_a_full_disk_is_journalled_before_what_builds_on_it(tmp_path: Path) -> None:
    async def story(homes: Homes) -> None:
        homes.away_until["reservations"] = homes.away_until["feed"] = math.inf
        homes.bob.sender._note_done = AsyncMock()
        async with homes.bob.mounted(tmp_path / "journals") as mount:
            with patch("os.pwritev", side_effect=OSError(errno.ENOSPC, "full")):
                made = await mount.files.make(top(mount), b"folder", folder())
            await mount.files.rename((top(mount), b"folder"), (top(mount), b"renamed"), 0)
            shutil.copytree(tmp_path / "journals", tmp_path / "killed")
        async with homes.bob.mounted(tmp_path / "killed") as mount:
            assert mount.files.lookup(top(mount), b"renamed").ino == made.ino

    play(tmp_path, story)


@pytest.mark.long
@pytest.mark.parametrize("what_is_full", ["disk", "journal"])
def test_a_compare_and_set_needs_no_room(tmp_path: Path, what_is_full: str) -> None:
    """`mv` renames with this flag."""
    full = {
        "disk": patch("os.pwritev", side_effect=OSError(errno.ENOSPC, "full")),
        "journal": patch.multiple(JournalSpace, over_hard_limit=True, fits=lambda *_: False),
    }

    async def story(homes: Homes) -> None:
        homes.away_until["reservations"] = homes.away_until["feed"] = math.inf
        homes.bob.sender._note_done = AsyncMock()
        async with homes.bob.mounted(tmp_path / "journals") as mount:
            made = await mount.files.make(top(mount), b"a", folder())
            with full[what_is_full]:
                for old, new in (b"a", b"b"), (b"b", b"c"):
                    await mount.files.rename((top(mount), old), (top(mount), new), RENAME_NO_REPLACE)
            await mount.files.rename((top(mount), b"c"), (top(mount), b"d"), 0)
            shutil.copytree(tmp_path / "journals", tmp_path / "killed")
        async with homes.bob.mounted(tmp_path / "killed") as mount:
            assert mount.files.lookup(top(mount), b"d").ino == made.ino

    play(tmp_path, story)


@pytest.mark.long
def test_a_mount_that_starts_on_a_full_disk_commits_no_compare_and_set(tmp_path: Path) -> None:
    async def story(homes: Homes) -> None:
        homes.away_until["reservations"] = math.inf
        with patch("os.pwritev", side_effect=OSError(errno.ENOSPC, "full")):
            async with homes.bob.mounted(tmp_path / "journals") as mount:
                with pytest.raises(Full):
                    await mount.files.make(top(mount), b"folder", folder())
        assert await library(homes, homes.alice.catalog.reader) == {}

    play(tmp_path, story)


@pytest.mark.long
@pytest.mark.parametrize("is_disk_full", [False, True])
def test_an_unmount_leaves_no_compare_and_set_in_the_journal(tmp_path: Path, is_disk_full: bool) -> None:
    async def story(homes: Homes) -> None:
        homes.away_until["reservations"] = homes.away_until["feed"] = math.inf
        homes.bob.sender._note_done = AsyncMock()
        async with homes.bob.mounted(tmp_path / "journals") as mount:
            with patch("os.pwritev", side_effect=OSError(errno.ENOSPC, "full") if is_disk_full else os.pwritev):
                made = await mount.files.make(top(mount), b"folder", folder())
            assert mount.files.lookup(top(mount), b"folder").ino == made.ino
        assert not has_unsent(mount)

    play(tmp_path, story)


async def remove_or_save(homes: Homes, mount: Mount, saved: bytes | None) -> None:
    """Remove `text`, or rename a file with the content `saved` over it. Nothing else may be left at the owner's."""
    if saved is None:
        await mount.files.unlink(top(mount), b"text")
    else:
        await append(mount, (top(mount), b"next"), saved)
        await mount.files.rename((top(mount), b"next"), (top(mount), b"text"), 0)
    await drained(homes, mount)
    assert await library(homes, homes.alice.catalog.reader) == ({"text": (file().mode, 1, saved)} if saved else {})
    assert not homes.events.named("submit.refused")


@pytest.mark.long
@pytest.mark.parametrize("saved", [None, b"new"])
@pytest.mark.parametrize(("call", "is_killed"), [("link", False), ("rename", False), ("rename", True)])
def test_a_name_whose_answer_is_lost_can_be_removed_before_the_upload(
    tmp_path: Path, call: str, is_killed: bool, saved: bytes | None
) -> None:
    async def story(homes: Homes) -> None:
        async def close_meanwhile(*request: object) -> object:
            homes.alice.commits.receive = receive
            mount.files.release(opened.handle)
            return await receive(*request)

        async with homes.bob.mounted(tmp_path / "journals") as mount:
            draft, text = (top(mount), b"draft"), (top(mount), b"text")
            opened, node = await mount.files.create(*draft, file(), os.O_RDWR)
            await drained(homes, mount)
            await mount.files.write(opened.handle, 0, b"x" * 5000)
            homes.away_until.update(dict.fromkeys(["answers", "feed", "node", "reservations"], now() + 30))
            receive, homes.alice.commits.receive = homes.alice.commits.receive, close_meanwhile
            if call == "link":
                await mount.files.link(node.ino, *text)
                await mount.files.unlink(*draft)
            else:
                await mount.files.rename(draft, text, RENAME_NO_REPLACE)
            if not is_killed:
                await remove_or_save(homes, mount, saved)
                return
        async with homes.bob.mounted(tmp_path / "journals") as mount:
            await remove_or_save(homes, mount, saved)

    play(tmp_path, story)


@pytest.mark.long
@pytest.mark.parametrize("state", ["open", "empty"])
def test_a_name_that_a_dead_mount_has_sent_can_be_removed_before_it_is_committed(tmp_path: Path, state: str) -> None:
    async def story(homes: Homes) -> None:
        async with homes.bob.mounted(tmp_path / "journals") as mount:
            draft, text = (top(mount), b"draft"), (top(mount), b"text")
            await append(mount, text, b"old")
            opened, _ = await mount.files.create(*draft, file(), os.O_RDWR)
            await drained(homes, mount)
            await homes.bob.writer_thread.acquire()
            asyncio.get_running_loop().call_later(15, homes.bob.writer_thread.release)
            if state == "open":
                await mount.files.write(opened.handle, 0, b"x" * 5000)
            await mount.files.rename(draft, text, 0)
            await asyncio.sleep(2)
            homes.away_until["node"] = now() + 30
            if state == "empty":
                await append(mount, draft, b"y" * 5000)
                await mount.files.rename(draft, text, 0)
            shutil.copytree(tmp_path / "journals", tmp_path / "killed")
        async with homes.bob.mounted(tmp_path / "killed") as mount:
            await remove_or_save(homes, mount, None)

    play(tmp_path, story)


@pytest.mark.long
def test_the_owners_rename_waits_for_a_friends_reservations_and_not_for_her_upload(tmp_path: Path) -> None:
    async def story(homes: Homes) -> None:
        homes.lag_seconds["upload"] = 1e6
        async with homes.alice.mounted(tmp_path / "hers") as hers, homes.bob.mounted(tmp_path / "his") as his:
            await append(his, (top(his), b"film"), b"x" * 5000)
            await his.files.make(top(his), b"reserved", folder())  # held behind the film
            await append(hers, draft := (top(hers), b"draft"), b"y" * 5000)
            await asyncio.wait_for(hers.files.rename(draft, (top(hers), b"text"), 0), RESERVED_SECONDS)

    play(tmp_path, story)


@pytest.mark.long
def test_a_rename_without_a_lease_does_not_wait_for_the_upload_of_another_file(tmp_path: Path) -> None:
    async def story(homes: Homes) -> None:
        homes.lag_seconds["upload"] = 1e6
        async with homes.alice.mounted(tmp_path / "hers") as hers:
            await append(hers, (top(hers), b"film"), b"x" * 5000)
            await hers.files.make(top(hers), b"old", folder())  # held behind the film
            with patch("collective.mount.changes.leases.Leases._valid", return_value=None):
                renaming = hers.files.rename((top(hers), b"old"), (top(hers), b"new"), 0)
                await asyncio.wait_for(renaming, send_queue.HOLD_SECONDS * 2 / 3)

    play(tmp_path, story)
