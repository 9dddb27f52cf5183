"""From the journal into a real catalogue: order, merging, flushes, errors."""

import asyncio
import gc
import os
import shutil
import stat
from pathlib import Path
from unittest.mock import patch

import pytest
from replay_world import (
    ALICE,
    MODE,
    ROOT,
    Mount,
    World,
    answered_on_a_full_disk,
    changes,
    held_uploads,
    mounted,
    replayed,
    submitted,
    until,
)

from collective.catalog.commit.batch import commit_operations
from collective.core.errors import Conflict, Full, MissingChunks, Refused, Unreachable
from collective.core.sizes import MIB
from collective.mount.coordinator_interface import Author, EncryptedContent, PlainContent
from collective.mount.journal.records import FlushRecord
from collective.mount.writeback import file_flushes, pipeline
from collective.mount.writeback.unsent import describe
from collective.wire import feed_pb2, submit_pb2

# ---------------------------------------------------------------- order and merging


async def test_a_small_file_is_one_operation(world: World) -> None:
    """Created, written and closed within a batch: one create that carries the content, and its time."""
    async with mounted(world) as mount:
        number = await mount.put(b"small", b"hello")
        await mount.replay.wait()
        assert changes(mount.committer) == ["create"]
        assert world.read(b"small") == b"hello"
        assert world.catalog.reader.tree.get(world.ino(number)).mtime_ns == mount.now_ns
        assert len(mount.dirty) == 0
        assert mount.journal.recovered == ()
    assert list((world.folder / "mounts").glob("*/*.segment")) == [], "all settled, all gone"


async def test_many_small_files_travel_in_batches(world: World) -> None:
    """A thousand files: four batches or so, not thousands of calls."""
    async with mounted(world) as mount:
        for index in range(1000):
            await mount.put(b"%d" % index, b"content %d" % index)
        await mount.replay.wait()
        assert len(mount.committer.batches) <= 10
        assert changes(mount.committer) == ["create"] * 1000
    assert world.read(b"777") == b"content 777"


async def test_a_small_file_leaves_no_cycle_behind(world: World) -> None:
    """What comes and goes by the thousand must go by itself: looking for cycles took a tenth of a busy mount."""
    async with mounted(world) as mount:
        await mount.put(b"first", b"content")
        await mount.replay.wait()
        gc.collect()
        gc.disable()
        try:
            for index in range(300):
                await mount.put(b"%d" % index, b"content %d" % index)
            await mount.replay.wait()
            assert gc.collect() < 300
        finally:
            gc.enable()


async def test_a_create_that_is_sent_already_gets_its_content_later(world: World) -> None:
    """The program takes its time between create and close."""
    async with mounted(world) as mount:
        number = mount.create(b"slow")
        mount.opened(number)
        await until(lambda: mount.committer.batches)
        await mount.write(number, 0, b"later")
        mount.closed(number)
        await mount.replay.wait()
        assert changes(mount.committer) == ["create", "set_content"]
        assert world.read(b"slow") == b"later"


async def test_nobody_sees_the_empty_file_behind_a_rename(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """write tmp, close, rename over: while the upload takes its time the old content stands, neighbours go on after a
    while."""
    monkeypatch.setattr(pipeline, "HOLD_SECONDS", 0.0)
    gate, hook = held_uploads()

    async with mounted(world) as mount:
        old = await mount.put(b"final", b"old")
        await mount.replay.wait()
        mount.committer.hook = hook
        tmp = await mount.put(b"tmp", b"new" * 5000)
        mount.rename(tmp, b"tmp", b"final", old)
        await mount.put(b"neighbour", b"here")
        await mount.replay.tick(0.0)
        await until(lambda: b"neighbour" in world.listing())
        assert world.read(b"final") == b"old"
        gate.set()
        await mount.replay.wait()
        assert world.listing() == {b"final": b"new" * 5000, b"neighbour": b"here"}


@pytest.mark.parametrize("is_open", [False, True])
async def test_nobody_sees_the_empty_file_of_one_that_was_replaced(
    world: World, is_open: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Saved again and again, faster than it can be uploaded: the old content stands until one of the new ones is there,
    also where the file in between was still open."""
    monkeypatch.setattr(pipeline, "REMOVED_SMALL_SECONDS", 0.0)
    monkeypatch.setattr(pipeline, "HOLD_SECONDS", 0.0)
    gate, hook = held_uploads()

    async with mounted(world) as mount:
        replaced = await mount.put(b"final", b"old")
        await mount.replay.wait()
        mount.committer.hook = hook
        for round_ in range(4):
            tmp = await mount.put(b"tmp", b"%d" % round_ * 10_000)
            mount.rename(tmp, b"tmp", b"final", replaced)
            (mount.replay.orphan if is_open else mount.replay.forget)(world.ino(replaced))
            replaced = tmp
        await mount.put(b"neighbour", b"here")
        await mount.replay.tick(0.0)
        await until(lambda: b"neighbour" in world.listing())
        assert world.read(b"final") == b"old"
        gate.set()
        await mount.replay.wait()
        assert world.listing() == {b"final": b"3" * 10_000, b"neighbour": b"here"}
        assert len(mount.committer.uploads) < 4, "what nobody will see is not sent"


@pytest.mark.parametrize("is_killed", [False, True])
async def test_a_name_that_two_files_had_one_after_the_other_holds_up_nothing(
    world: World, is_killed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """final is replaced by a file that is being saved again, from the name that the replaced file had before: the first
    content of the new file goes, though the second waits for it."""
    monkeypatch.setattr(pipeline, "REMOVED_SMALL_SECONDS", 0.0)
    uploads = 0

    async def first_upload_hangs(place: str) -> None:
        nonlocal uploads
        uploads += place == "upload"
        if place == "upload" and uploads == 1:
            await asyncio.Event().wait()

    async with mounted(world, world.committer(first_upload_hangs)) as mount:
        replaced = await mount.put(b"aside", b"old" * 10_000)
        await until(lambda: uploads)
        mount.rename(replaced, b"aside", b"final")
        number = await mount.put(b"aside", b"first" * 10_000)
        await until(lambda: len(mount.committer.uploads) == 1)
        mount.opened(number)
        await mount.write(number, 0, b"again")
        mount.closed(number)
        mount.rename(number, b"aside", b"final", replaced)
        mount.replay.forget(world.ino(replaced))
        mount.journal.write_held()
        journals = world.killed() if is_killed else None
        if not is_killed:
            async with asyncio.timeout(10):
                await mount.replay.wait()
    async with mounted(world, journals=journals) as again, asyncio.timeout(10):
        await again.replay.wait()
    assert world.listing() == {b"final": b"again" + b"first" * 9_999}


async def test_a_time_that_was_set_survives_the_content(world: World) -> None:
    """cp -p: write, utimens, close: the content that goes afterwards carries the time that was set."""
    async with mounted(world) as mount:
        number = mount.create(b"copy")
        mount.opened(number)
        await mount.write(number, 0, b"x" * 10_000)
        mount.set_mtime(number, 42)
        mount.closed(number)
        await mount.replay.wait()
        assert world.catalog.reader.tree.get(world.ino(number)).mtime_ns == 42


# ---------------------------------------------------------------- flushes


@pytest.mark.long
async def test_a_large_file_goes_while_it_is_written(world: World) -> None:
    """Nothing waits for the close: whole chunks go before, each once, provisionally; the close makes it final."""
    async with mounted(world) as mount:
        number = mount.create(b"large")
        mount.opened(number)
        block = os.urandom(MIB)
        for index in range(150):
            await mount.write(number, index * MIB, block)
        mount.closed(number)
        await mount.replay.wait()
        assert world.read(b"large") == block * 150
        contents = [
            one.operation.set_content
            for batch in mount.committer.batches
            for one in batch
            if one.operation.HasField("set_content")
        ]
        assert len(contents) >= 2
        assert [one.provisional for one in contents] == [True] * (len(contents) - 1) + [False]
        sent = sum(end - start for upload in mount.committer.uploads for start, end in upload.changed)
        assert sent == 150 * MIB, "no byte was sent twice"
        await until(lambda: mount.journal.size_bytes < 80 * MIB)  # a sync may hold segments for a moment


async def test_an_open_file_that_is_left_alone_is_sent_and_made_final_by_its_close(world: World) -> None:
    """Five seconds of quiet; the close sends no byte again."""
    async with mounted(world) as mount:
        number = mount.create(b"log")
        mount.opened(number)
        await mount.write(number, 0, b"line\n" * 2000)
        await mount.replay.tick(mount.clock.monotonic())
        mount.clock.advance(6)
        await mount.replay.tick(mount.clock.monotonic())
        await until(lambda: world.listing().get(b"log"))
        assert len(mount.committer.uploads) == 1
        mount.closed(number)
        await mount.replay.wait()
        assert len(mount.committer.uploads) == 1
        last = mount.committer.batches[-1][-1].operation.set_content
        assert not last.provisional
        assert last.content.size_bytes == 10_000
        assert len(mount.dirty) == 0


async def test_what_is_added_to_an_open_file_without_a_pause_is_sent_every_few_seconds(world: World) -> None:
    """A log with a line a second can be followed elsewhere; a file that is changed in its middle is left alone."""
    async with mounted(world) as mount:
        log, image = mount.create(b"log"), await mount.put(b"image", bytes(20_000))
        await mount.replay.wait()
        mount.opened(log)
        mount.opened(image)
        sent = []
        for second in range(18):
            await mount.write(log, second * 1000, b"x" * 1000)
            await mount.write(image, 5000, b"%d" % second)
            await until(lambda: not (file := mount.dirty.get(world.ino(log))) or not file.frozen)
            sent.append(len(world.read(b"log")) // 1000)
            mount.clock.advance(1)
        assert sent == [0] * 5 + [6] * 6 + [12] * 6 + [18]
        assert world.read(b"image") == bytes(20_000)


async def test_changes_during_a_flush_follow_it(world: World) -> None:
    """Written while the first content is on its way: expected on top of it, no conflict, nothing lost."""
    gate = asyncio.Event()

    async def hook(place: str) -> None:
        if place == "uploaded":
            await gate.wait()

    async with mounted(world, world.committer(hook)) as mount:
        number = await mount.put(b"file", b"a" * 10_000)
        await until(lambda: mount.committer.uploads)
        mount.create(b"other")  # else the upload may restart with both changes
        mount.opened(number)
        await mount.write(number, 5_000, b"b" * 10_000)
        mount.closed(number)
        assert mount.pending_content(number) == b"a" * 5_000 + b"b" * 10_000
        gate.set()
        await mount.replay.wait()
        assert world.read(b"file") == b"a" * 5_000 + b"b" * 10_000
        assert mount.committer.uploads[1].changed == [(5_000, 15_000)]
        assert {one.outcome for one in world.outcomes} == {submit_pb2.APPLIED}


async def test_flush_returns_when_the_library_has_it(world: World) -> None:
    """For fsync where two homes shall hold it: the file's changes are in the database, whatever else is not."""
    async with mounted(world) as mount:
        number = mount.create(b"file")
        mount.opened(number)
        await mount.write(number, 0, b"x" * 9_000)
        await mount.replay.flush(world.store_id, world.ino(number))
        assert world.read(b"file") == b"x" * 9_000


async def test_an_exact_call_waits_for_what_it_concerns(world: World) -> None:
    """`before` and `settle` return when the queue has nothing of it left; other things may still wait."""
    gate, hook = held_uploads()

    async with mounted(world, world.committer(hook)) as mount:
        await mount.put(b"waits", b"x" * 10_000)
        folder = mount.create(b"folder", mode=stat.S_IFDIR | 0o755)
        inside = mount.operation()
        inside.create.CopyFrom(feed_pb2.Create(parent=folder, name=b"inside", inode=mount.number(), mode=MODE))
        await mount.replay.before(world.store_id, inside)
        assert world.catalog.reader.tree.lookup(world.ino(ROOT), b"folder").is_directory
        mount.create(b"more", parent=folder)
        await mount.replay.settle(world.store_id, folder)
        assert world.catalog.reader.tree.lookup(world.ino(folder), b"more")
        gate.set()


async def test_a_content_that_others_replaced_meanwhile_is_not_overwritten(world: World) -> None:
    """What was expected to stand there does not: both contents are kept, under two names."""
    async with mounted(world) as mount:
        number = await mount.put(b"shared.txt", b"first")
        await mount.replay.wait()
        mount.opened(number)
        await mount.write(number, 0, b"ours!")
        theirs = Author(ALICE, f"client@{ALICE}").operation(mount.now_ns)
        theirs.set_content.inode = number
        theirs.set_content.content.CopyFrom(feed_pb2.Content(size_bytes=6, inline=b"theirs"))
        staged = [submit_pb2.StagedOperation(operation=theirs)]
        commit_operations(
            world.catalog.writer, world.store_id, staged, actor_domain=ALICE, now=1.0, compare_and_set=True
        )
        mount.closed(number)
        await mount.replay.wait()
        assert world.outcomes[-1].outcome == submit_pb2.CONFLICT
        assert sorted(world.listing().values()) == [b"ours!", b"theirs"]
        assert world.read(b"shared.txt") == b"theirs"


# ---------------------------------------------------------------- gone files


async def test_a_file_removed_before_it_was_sent_is_not_sent(world: World) -> None:
    """Its content is dropped, its journal comes back, the name is made and removed."""
    gate, hook = held_uploads()

    async with mounted(world, world.committer(hook)) as mount:
        number = await mount.put(b"gone", b"x" * 10_000)
        mount.unlink(number, b"gone")
        mount.replay.forget(world.ino(number))
        await mount.replay.wait()
        gate.set()
        assert world.listing() == {}
        assert "set_content" not in changes(mount.committer)
    assert list((world.folder / "mounts").glob("*/*.segment")) == []


async def test_an_orphan_stays_readable_and_is_never_sent(world: World) -> None:
    """Unlinked while open, and written to afterwards: a later mount knows nothing of it."""
    async with mounted(world) as mount:
        number = mount.create(b"temporary")
        mount.opened(number)
        await mount.write(number, 0, b"a" * 10_000)
        mount.unlink(number, b"temporary")
        mount.replay.orphan(world.ino(number))
        await mount.write(number, 10_000, b"b" * 10)
        mount.truncate(number, 10_005)
        assert mount.pending_content(number) == b"a" * 10_000 + b"b" * 5
        copy = Path(shutil.copytree(world.folder / "mounts", world.folder / "killed"))
        mount.closed(number)
        mount.replay.forget(world.ino(number))
        await mount.replay.wait()
        assert mount.committer.uploads == []
        assert mount.journal.unsettled_count == 0
    async with mounted(world, journals=copy) as again:
        await again.replay.wait()
        assert again.committer.uploads == []
    assert world.listing() == {}
    assert {one.outcome for one in world.outcomes} == {submit_pb2.APPLIED}


# ---------------------------------------------------------------- errors


async def test_a_coordinator_that_is_away_costs_time_only(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """The same batch is sent again, in order, until somebody answers."""
    monkeypatch.setattr("collective.mount.writeback.send_queue.FIRST_PAUSE_SECONDS", 0.001)
    async with mounted(world) as mount:
        mount.committer.submit_failure = Unreachable("away")
        number = await mount.put(b"tmp", b"data")
        mount.rename(number, b"tmp", b"final")
        tries = []
        mount.committer.hook = lambda place: _note(tries, place)
        await until(lambda: len(tries) >= 3)
        mount.committer.submit_failure = None
        await mount.replay.wait()
    assert world.listing() == {b"final": b"data"}


async def test_what_no_call_may_carry_is_left_and_all_else_goes_on(world: World) -> None:
    """Of a batch that is refused as a whole one content is about it: the others arrive, it is told at fsync and in the
    trouble, stays readable, and the next mount sends it when it may."""
    async with mounted(world) as mount:
        mount.committer.never = lambda staged: staged.operation.create.name == b"left" or staged.HasField("layout")
        left = await mount.put(b"large", b"x" * 10_000)
        mount.create(b"left")
        others = {b"%d" % index: b"content %d" % index for index in range(30)}
        for name, content in others.items():
            await mount.put(name, content)
        await until(lambda: world.ino(left) in mount.replay._flusher.problems)
        with pytest.raises(Refused, match="not like this"):
            await mount.replay.flush(world.store_id, world.ino(left))
        with pytest.raises(Refused):  # and again, for as long as it is so
            await mount.replay.flush(world.store_id, world.ino(left))
        await mount.replay.wait()
        assert world.listing() == {**others, b"large": b""}
        assert mount.replay.trouble == "not like this"
        assert mount.pending_content(left) == b"x" * 10_000
        assert mount.journal.unsettled_count
    async with mounted(world) as again:
        await again.replay.wait()
        assert again.journal.unsettled_count == 0
    assert world.listing() == {**others, b"large": b"x" * 10_000, b"left": b""}


async def test_a_content_whose_chunks_are_gone_is_uploaded_once_more(world: World) -> None:
    """Between the upload and its commit a chunk that it shares with an older file turned out broken."""
    async with mounted(world) as mount:
        refused: list[bytes] = []

        def never(staged: submit_pb2.StagedOperation) -> bool:
            version = staged.layout.version_id
            if version and version in (refused or [version]):
                refused.append(version)
                raise Conflict("1 chunk is not on this home's nodes any more")
            return False

        mount.committer.never = never
        number = await mount.put(b"large", b"x" * 10_000)
        await mount.replay.flush(world.store_id, world.ino(number))
        await mount.replay.wait()
        assert refused
        assert world.read(b"large") == b"x" * 10_000
        assert mount.replay.trouble == ""
        assert list(mount.replay.unsent()) == []
        assert mount.journal.unsettled_count == 0


def lose_uploads(mount: Mount, count: int = 1) -> list[bytes]:
    """The node dies with the next contents that are submitted, and takes no uploads then; their version ids."""
    lost: list[bytes] = []

    def never(staged: submit_pb2.StagedOperation) -> bool:
        version = staged.layout.version_id
        if version and version not in lost and len(lost) < count:
            lost.append(version)
            mount.committer.upload_failure = Unreachable("the node is away")
        if version in lost and not staged.content_discarded:
            raise MissingChunks("1 chunk is missing", operation_ids=[staged.operation.id.random])
        return False

    mount.committer.never = never
    return lost


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_only_its_own_rename_waits_for_a_content_whose_node_died(
    world: World, monkeypatch: pytest.MonkeyPatch, is_restarted: bool
) -> None:
    """Also when the next node dies too, and when the mount that uploaded it has ended."""
    monkeypatch.setattr(file_flushes, "FIRST_PAUSE_SECONDS", 0.001)

    async def outlast(mount: Mount) -> None:
        lost = lose_uploads(mount, 2)
        for count in (1, 2):
            mount.committer.submit_failure = mount.committer.upload_failure = None
            await until(lambda count=count: len(lost) == count and b"moved" in world.listing())
            assert world.read(b"paper") == b"old"
        mount.committer.upload_failure = None
        await mount.replay.wait()
        assert (mount.replay.trouble, mount.journal.unsettled_count) == ("", 0)

    async with mounted(world) as mount:
        paper, other = await mount.put(b"paper", b"old"), await mount.put(b"other", b"other")
        await mount.replay.wait()
        mount.committer.submit_failure = Unreachable("not yet")
        mount.rename(await mount.put(b"new", b"x" * 10_000), b"new", b"paper", paper)
        mount.rename(other, b"other", b"moved")
        await until(lambda: mount.replay._flusher._journalled)
        if not is_restarted:
            await outlast(mount)
    if is_restarted:
        async with mounted(world) as again:
            await outlast(again)
    assert world.listing() == {b"paper": b"x" * 10_000, b"moved": b"other"}


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("uploaded", [[1], [0, 1], [0]], ids=["second", "both", "first"])
async def test_a_file_that_was_saved_twice_by_rename_stays_readable_when_the_node_dies(
    world: World, monkeypatch: pytest.MonkeyPatch, uploaded: list[int], is_killed: bool
) -> None:
    monkeypatch.setattr(file_flushes, "FIRST_PAUSE_SECONDS", 0.001)

    async def outlast(mount: Mount) -> None:
        await until(lambda: mount.replay.trouble == "the node is away")
        await submitted(mount.replay)
        assert world.read(b"paper") == b"old"

    async with mounted(world) as mount:
        paper = await mount.put(b"paper", b"old")
        await mount.replay.wait()
        mount.committer.submit_failure = Unreachable("not yet")
        mount.create(b"other")
        await until(lambda: mount.replay.trouble)  # the rest gathers for one batch
        for save in range(2):
            mount.committer.upload_failure = None if save in uploaded else Unreachable("the node is away")
            new = await mount.put(b"new", b"%d" % save * 10_000)
            mount.rename(new, b"new", b"paper", paper)
            mount.replay.forget(world.ino(paper))
            paper = new
            await until(lambda: not mount.replay._flusher.is_uploading(mount.replay._queue(world.store_id)))
        lose_uploads(mount, len(uploaded))
        mount.committer.submit_failure = None
        await outlast(mount)
        if is_killed:
            journals = world.killed()
        else:
            mount.committer.upload_failure = None
            await mount.replay.wait()
    if is_killed:
        async with mounted(world, mount.committer, journals) as mount:
            await outlast(mount)
            mount.committer.upload_failure = None
            await mount.replay.wait()
    assert (world.listing(), mount.replay.trouble) == ({b"paper": b"1" * 10_000, b"other": b""}, "")


async def test_nothing_overtakes_a_content_that_goes_to_another_node(world: World) -> None:
    """A backup tool removes the old pack after it has closed the new one."""
    async with mounted(world) as mount:
        old = await mount.put(b"old pack", b"old")
        await mount.replay.wait()
        mount.committer.submit_failure = Unreachable("not yet")
        await mount.put(b"pack", b"x" * 10_000)
        mount.unlink(old, b"old pack")
        await until(lambda: mount.replay._flusher._journalled)
        mount.committer.lost.update(world.contents)
        mount.committer.submit_failure = None
        await mount.replay.wait()
        assert len(mount.committer.uploads) == 2
        assert changes(mount.committer)[-2:] == ["set_content", "unlink"]


async def test_the_close_of_a_synced_file_is_sent_once_after_a_crash(world: World) -> None:
    """A second operation would bring the file back under a conflict name, if it is gone by then."""
    async with mounted(world) as mount:
        number = mount.create(b"file")
        mount.opened(number)
        await mount.write(number, 0, b"x" * 10_000)
        await mount.replay.wait()
        mount.committer.submit_failure = Unreachable("no answer")
        mount.closed(number)
        await until(lambda: mount.replay.trouble)
        journals = world.killed()
    assert await replayed(world, journals) == ["set_content"]


@pytest.mark.parametrize("is_synced", [False, True])
async def test_files_that_share_a_temporary_name_stay_whole_while_the_node_is_away(
    world: World, is_synced: bool
) -> None:
    """The last save needs no node, but waits for the one before it."""
    shown: set[bytes] = set()

    async def look(place: str) -> None:
        shown.update(data for name, data in world.listing().items() if name != b"new")

    saves = [(b"a", b"1" * 10_000), (b"b", b"2" * 10_000), (b"a", b"3")]
    async with mounted(world, world.committer(look)) as mount:
        numbers = {name: await mount.put(name, b"old") for name in (b"a", b"b")}
        await mount.replay.wait()
        mount.committer.upload_failure = Unreachable("the node is away")
        for name, data in saves:
            mount.opened(new := mount.create(b"new"))
            await mount.write(new, 0, data)
            if is_synced:
                mount.replay.synced(world.ino(new))
                await until(lambda: not mount.replay._flusher.is_uploading(mount.replay._queue(world.store_id)))
            mount.closed(new)
            await until(lambda: not mount.replay._flusher.is_uploading(mount.replay._queue(world.store_id)))
            mount.rename(new, b"new", name, numbers[name])
            mount.replay.forget(world.ino(numbers[name]))
            numbers[name] = new
        await submitted(mount.replay)
        mount.committer.upload_failure = None
        await mount.replay.wait()
    assert shown == {b"old", *dict(saves).values()}


async def test_a_removed_file_does_not_wait_for_its_dead_node(world: World) -> None:
    async with mounted(world) as mount:
        mount.committer.submit_failure = Unreachable("not yet")
        number = await mount.put(b"large", b"x" * 10_000)
        await until(lambda: mount.replay._flusher._journalled)
        mount.unlink(number, b"large")
        mount.replay.forget(world.ino(number))
        lose_uploads(mount)
        mount.committer.submit_failure = None
        await mount.replay.wait()
        assert changes(mount.committer) == ["create", "set_content", "unlink"]
        assert (mount.replay.trouble, mount.journal.unsettled_count) == ("", 0)


async def _note(tries: list[str], place: str) -> None:
    tries.append(place)
    await asyncio.sleep(0)


async def test_a_full_node_is_told_and_forgotten_when_it_has_room(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The content stays, the next fsync or close is told once, and others are not held up."""
    monkeypatch.setattr("collective.mount.writeback.file_flushes.FIRST_PAUSE_SECONDS", 0.001)
    async with mounted(world) as mount:
        mount.committer.upload_failure = Full("the node is full")
        numbers = [await mount.put(b"%d" % index, b"x" * 10_000) for index in range(20)]
        with pytest.raises(Full):
            await mount.replay.flush(world.store_id, world.ino(numbers[3]))
        await until(lambda: world.ino(numbers[4]) in mount.replay._flusher.problems)
        with pytest.raises(Full):
            mount.replay.raise_problem(world.ino(numbers[4]))
        await mount.put(b"small", b"goes on")
        await until(lambda: world.listing().get(b"small") == b"goes on")
        mount.committer.upload_failure = None
        await mount.replay.wait()
        assert world.listing() == {**{b"%d" % index: b"x" * 10_000 for index in range(20)}, b"small": b"goes on"}
        assert world.ino(numbers[4]) not in mount.replay._flusher.problems


async def test_failed_uploads_wait_their_turn_unless_a_program_asks(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the queue's own probes only the synced file is retried, and its success releases all others."""
    monkeypatch.setattr(file_flushes, "FIRST_PAUSE_SECONDS", 0.0)
    monkeypatch.setattr("collective.mount.writeback.retry_queues.RetryQueues._probe", lambda *arguments: None)
    steps: list[str] = []

    async def note(step: str) -> None:
        steps.append(step)

    async with mounted(world, world.committer(note)) as mount, asyncio.timeout(30):
        mount.committer.upload_failure = Full("the node is full")
        inos = [world.ino(await mount.put(b"%d" % index, b"x" * 10_000)) for index in range(50)]
        await until(lambda: len(mount.replay.failing()) == 50)
        with pytest.raises(Full):
            mount.replay.raise_problem(inos[-1])
        for _ in range(3):
            with pytest.raises(Full):
                await mount.replay.flush(world.store_id, inos[-1])
        assert steps.count("upload") == 53
        mount.committer.upload_failure = None
        await mount.replay.flush(world.store_id, inos[-1])
        await mount.replay.wait()
        assert steps.count("upload") == 103
    assert list(world.listing().values()) == [b"x" * 10_000] * 50


async def test_a_file_that_fits_does_not_wait_behind_larger_ones(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """One probe of each queue finds it."""
    monkeypatch.setattr(file_flushes, "FIRST_PAUSE_SECONDS", 0.0)
    monkeypatch.setattr("collective.mount.writeback.retry_queues.RetryQueues._probe", lambda *arguments: None)
    async with mounted(world) as mount:
        upload, free_bytes = mount.committer.upload, 0

        async def upload_if_it_fits(content: PlainContent) -> EncryptedContent:
            if content.size_bytes > free_bytes:
                raise Full("the node is full")
            return await upload(content)

        monkeypatch.setattr(mount.committer, "upload", upload_if_it_fits)
        for index in range(20):
            await mount.put(b"%d" % index, b"x" * 100_000)
        await mount.put(b"small", b"x" * 10_000)
        await until(lambda: len(mount.replay.failing()) == 21)
        free_bytes, retries = 50_000, mount.replay._flusher._retries
        for cause in retries._queues:
            retries.release(cause, 1)
        await until(lambda: world.listing().get(b"small") == b"x" * 10_000)


async def test_recalls_share_one_scan_of_the_waiting_uploads(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """A name that was made after the scan is still sent before the lease is given up."""
    monkeypatch.setattr(file_flushes, "SCANNED_PER_SECOND", 0.01)
    async with mounted(world) as mount:
        mount.committer.upload_failure = Full("the node is full")
        mount.rename(await mount.put(b"part", b"x" * 10_000), b"part", b"film")
        await until(mount.replay.failing)
        await submitted(mount.replay)
        schedule = mount.replay._queue(world.store_id).schedule
        with patch.object(schedule, "first_independent", wraps=schedule.first_independent) as scan:
            await asyncio.gather(*(mount.replay.settle(world.store_id, ROOT) for _ in range(100)))
        assert scan.call_count == 1
        folder = mount.create(b"folder", mode=stat.S_IFDIR | 0o755)
        mount.create(b"later", folder)
        await mount.replay.settle(world.store_id, folder)
        assert world.read(b"later", folder) == b""


# ---------------------------------------------------------------- no room


async def test_a_flush_that_could_not_be_written_down_is_sent_whole(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk is full for a moment just when an uploaded content's operation is written down."""
    monkeypatch.setattr(file_flushes, "FIRST_PAUSE_SECONDS", 0.001)
    async with mounted(world) as mount:
        hold, tries = mount.journal.hold_flush, []

        def full_once(record: FlushRecord) -> int:
            tries.append(record)
            if len(tries) == 1:
                raise Full("the disk is full")
            return hold(record)

        monkeypatch.setattr(mount.journal, "hold_flush", full_once)
        await mount.put(b"file", b"x" * 10_000)
        await mount.replay.wait()
        assert len(tries) == 2
    assert world.listing() == {b"file": b"x" * 10_000}


async def test_a_truncation_that_finds_no_room_leaves_nothing_behind(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The program is told, and the file is as clean as before."""
    async with mounted(world) as mount:
        number = await mount.put(b"file", b"content")
        await mount.replay.wait()

        def full(*arguments: object, **more: object) -> int:
            raise Full("the disk is full")

        with monkeypatch.context() as patched:
            patched.setattr(mount.journal, "append_truncate", full)
            with pytest.raises(Full):
                mount.truncate(number, 3)
        assert len(mount.dirty) == 0
        assert mount.journal.unsettled_count == 0


async def test_all_of_a_removed_file_is_settled_though_its_base_found_no_room(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its create was answered while more was written and the disk was full; then the file is removed: whoever shows the
    create as under way is told that it is not."""
    async with mounted(world) as mount:
        create = mount.journal.last_seq + 1
        number = await answered_on_a_full_disk(mount, monkeypatch)
        assert create in mount.journal._live
        mount.unlink(number, b"file")
        mount.closed(number)
        mount.replay.forget(world.ino(number))
        await mount.replay.wait()
        assert create in mount.settled
        assert mount.journal.unsettled_count == 0
    assert world.listing() == {}


async def test_what_is_not_in_the_library_is_told_with_its_path(world: World) -> None:
    """A new folder, a file in it and a rename, while nobody takes them; nothing once they have arrived."""
    away = Unreachable("nobody answers", "start it")

    async def hook(step: str) -> None:
        if step == "submit" and not arrives.is_set():
            raise away

    arrives = asyncio.Event()
    async with mounted(world, world.committer(hook)) as mount:
        folder = mount.create(b"folder", mode=stat.S_IFDIR | 0o755)
        number = mount.create(b"new", folder)
        await mount.write(number, 0, b"content")
        places = {world.ino(folder): (world.ino(ROOT), b"folder"), world.ino(number): (world.ino(folder), b"new")}
        await until(lambda: mount.replay.trouble)
        told = describe(mount.replay.unsent(), world.catalog.reader, world.catalog.reader.store, places.get, {})
        assert [(one.change, one.path, one.size_bytes) for one in told] == [
            ("write", "/media/folder/new", 7),
            ("create", "/media/folder", 0),
            ("create", "/media/folder/new", 0),
        ]
        assert {(one.reason, one.hint) for one in told[1:]} == {("nobody answers", "start it")}
        arrives.set()
        await mount.replay.wait()
        assert list(mount.replay.unsent()) == []


@pytest.mark.parametrize("why", ["full", "left", "left after its removal"])
async def test_nothing_is_remembered_of_a_removed_file_that_could_not_be_sent(world: World, why: str) -> None:
    """Nor does it count as being sent: writers would wait for the room that it is about to make."""

    def never(staged: submit_pb2.StagedOperation) -> bool:
        if staged.HasField("layout") and why == "left after its removal":
            mount.replay.forget(world.ino(number))
        return staged.HasField("layout")

    async with mounted(world) as mount:
        contents = mount.replay._flusher
        mount.committer.never = never
        mount.committer.upload_failure = Full("the node is full") if why == "full" else None
        number = await mount.put(b"large", b"x" * 10_000)
        await until(lambda: mount.replay.trouble)
        mount.replay.forget(world.ino(number))
        assert (contents.problems, contents._under_way, contents.is_sending()) == ({}, {}, False)


@pytest.mark.parametrize("has_name", [True, False])
async def test_many_tiny_writes_do_not_gather(world: World, has_name: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another file stays in the middle of its change."""
    monkeypatch.setattr(pipeline, "GATHERED_RECORDS", 300)
    async with mounted(world) as mount:
        busy, other = mount.create(b"busy"), mount.create(b"other")
        for number in (busy, other):
            mount.opened(number)
            await mount.write(number, 0, b"begun")
        if not has_name:
            mount.unlink(busy, b"busy")
            mount.replay.orphan(world.ino(busy))
        for count in range(400):
            await mount.write(busy, 0, b"%05d" % count)
        await mount.replay.tick(mount.clock.monotonic())
        await until(lambda: mount.journal.unsettled_count < 10 and b"other" in world.listing())
        assert (world.read(b"busy") if has_name else mount.pending_content(busy)) == b"00399"
        assert world.read(b"other") == b""
