"""A file whose content is discarded gets no further name, and the tree ends as the program left it."""

import errno
from collections.abc import AsyncIterator
from contextlib import nullcontext
from unittest.mock import patch

import pytest
from replay_world import ROOT, Mount, World, mounted, replayed, submitted, until

from collective.catalog.commit.preconditions import expectation_of
from collective.core.errors import Full, Unreachable
from collective.mount.writeback.file_flushes import FileFlusher, Settled
from collective.wire import feed_pb2, submit_pb2

LARGE = b"x" * 10_000


@pytest.fixture
async def mount(world: World) -> AsyncIterator[Mount]:
    """Its node is away."""
    async with mounted(world) as mount:
        mount.committer.upload_failure = Unreachable("the node is away")
        yield mount


def link(mount: Mount, number: int, name: bytes, *, promised: bool = False) -> feed_pb2.OperationId:
    operation = mount.operation()
    operation.link.CopyFrom(feed_pb2.Link(inode=number, parent=ROOT, name=name))
    mount.replay.change(mount.world.store_id, operation, promised=promised)
    return operation.id


def remove_backup(mount: Mount, number: int) -> feed_pb2.OperationId:
    operation = mount.operation()
    operation.unlink.CopyFrom(feed_pb2.Unlink(inode=number, parent=ROOT, name=b"backup"))
    operation.expectations.append(expectation_of(number, feed_pb2.Content(inline=b"old")))
    mount.replay.change(mount.world.store_id, operation)
    return operation.id


async def save_expecting(mount: Mount, old: int) -> int:
    new, operation = await mount.put(b"tmp", LARGE), mount.operation()
    names = {"from_parent": ROOT, "from_name": b"tmp", "to_parent": ROOT, "to_name": b"text"}
    operation.rename.CopyFrom(feed_pb2.Rename(inode=new, replaced_inode=old, **names))
    operation.expectations.append(expectation_of(old, feed_pb2.Content(inline=b"old")))
    mount.replay.change(mount.world.store_id, operation)
    return new


async def discard(mount: Mount, number: int) -> None:
    mount.replay.removed(mount.world.ino(number), is_open=False, cancels_upload=True)
    await mount.replay.wait()
    assert not mount.journal.unsettled_count


async def test_a_save_is_undone_from_a_hard_link(world: World, mount: Mount) -> None:
    old = await mount.put(b"text", b"old")
    link(mount, old, b"backup")
    mount.rename(new := await mount.put(b"tmp", LARGE), b"tmp", b"text", old)
    mount.rename(old, b"backup", b"text", new)
    await discard(mount, new)
    assert world.listing() == {b"text": b"old"}


@pytest.mark.parametrize("is_known", [False, True])
async def test_the_id_of_a_reserved_link_reaches_the_owner(world: World, mount: Mount, is_known: bool) -> None:
    new = await mount.put(b"tmp", LARGE)
    reserved = link(mount, new, b"text", promised=is_known)
    mount.unlink(new, b"tmp")
    mount.unlink(new, b"text")
    await discard(mount, new)
    assert world.catalog.reader.has_change(reserved)
    assert {one.outcome for one in world.outcomes} == {submit_pb2.APPLIED}


async def test_the_next_save_expects_what_the_cancelled_one_did(world: World, mount: Mount) -> None:
    old = await mount.put(b"text", b"old")
    await mount.replay.wait()
    first = await save_expecting(mount, old)
    mount.rename(await mount.put(b"tmp", b"second"), b"tmp", b"text", first)
    world.write(old, b"another's")
    await discard(mount, first)
    assert set(world.listing().values()) == {b"another's", b"second"}


async def test_a_rename_that_a_dead_mount_committed_is_not_cancelled(world: World, mount: Mount) -> None:
    """It went before the content, since the file was open."""
    old = await mount.put(b"text", b"old")
    mount.opened(first := mount.create(b"tmp"))
    await submitted(mount.replay)
    await mount.write(first, 0, LARGE)
    mount.rename(first, b"tmp", b"text", old)
    journals = world.killed()
    await until(lambda: b"tmp" not in world.listing())
    async with mounted(world, mount.committer, journals) as again:
        again.rename(await again.put(b"tmp", b"second"), b"tmp", b"text", first)
        await discard(again, first)
    assert world.listing() == {b"text": b"second"}


async def test_the_next_save_expects_what_the_removal_of_a_backup_link_did(world: World, mount: Mount) -> None:
    """Only the removal of a file's last name expects its content, and the next save becomes that removal."""
    old = await mount.put(b"text", b"old")
    link(mount, old, b"backup")
    mount.rename(first := await mount.put(b"tmp", LARGE), b"tmp", b"text", old)
    removal = remove_backup(mount, old)
    mount.rename(await mount.put(b"tmp", LARGE), b"tmp", b"text", first)
    mount.replay.removed(world.ino(first), is_open=False, cancels_upload=True)
    await until(lambda: world.catalog.reader.has_change(removal))
    world.write(old, b"another's")
    mount.committer.upload_failure = None
    await mount.replay.wait()
    assert set(world.listing().values()) == {b"another's", LARGE}


async def test_a_save_expects_what_the_removal_of_a_cancelled_link_did(world: World, mount: Mount) -> None:
    old = await mount.put(b"text", b"old")
    await mount.replay.wait()
    await mount.write(old, 0, LARGE)
    mount.replay.end_deferral(world.ino(old))
    link(mount, old, b"backup")
    mount.rename(await mount.put(b"tmp", b"new"), b"tmp", b"text", old)
    remove_backup(mount, old)
    world.write(old, b"another's")
    await discard(mount, old)
    assert set(world.listing().values()) == {b"another's", b"new"}


@pytest.mark.parametrize("is_created", [False, True])
async def test_saves_whose_contents_an_earlier_release_dropped_are_cancelled(world: World, is_created: bool) -> None:
    committer = world.committer()
    committer.upload_failure = Unreachable("the node is away")
    async with mounted(world, committer) as mount:
        old = await mount.put(b"text", b"old")
        await mount.replay.wait()
        first = mount.create(b"tmp")
        if is_created:
            await mount.replay.wait()
        mount.rename(first, b"tmp", b"text", old)
        mount.rename(second := mount.create(b"tmp"), b"tmp", b"text", first)
        mount.rename(await mount.put(b"tmp", LARGE), b"tmp", b"text", second)
    async with mounted(world, committer) as again:
        await submitted(again.replay)
        assert world.read(b"text") == b"old"
        committer.upload_failure = None
        await again.replay.wait()
        assert again.pending <= set(again.settled)
    assert world.listing() == {b"text": LARGE}


async def test_a_rewrite_is_not_sent_before_a_full_disk_takes_it(world: World, mount: Mount) -> None:
    old = await mount.put(b"text", b"old")
    mount.rename(first := await mount.put(b"tmp", LARGE), b"tmp", b"text", old)
    await submitted(mount.replay)
    mount.rename(await mount.put(b"tmp", b"second"), b"tmp", b"text", first)
    with patch("os.pwritev", side_effect=OSError(errno.ENOSPC, "full")):
        mount.replay.removed(world.ino(first), is_open=False, cancels_upload=True)
        await until(lambda: "journal" in mount.replay.trouble)
        assert world.listing() == {b"text": b"old", b"tmp": b""}
    await mount.replay.wait()
    assert world.listing() == {b"text": b"second"}


@pytest.mark.parametrize(("is_linked", "is_readable"), [(False, True), (True, True), (True, False)])
async def test_a_write_to_another_name_of_a_replaced_file_is_recovered(
    world: World, is_linked: bool, is_readable: bool
) -> None:
    """The second save inherits an expectation, as if it removed the file with that write."""
    async with mounted(world) as mount:
        old = await mount.put(b"text", b"old")
        link(mount, old, b"backup")
        if is_linked:
            await mount.replay.wait()
        first = await save_expecting(mount, old)
        await mount.write(old, 0, b"edited")
        mount.rename(await mount.put(b"tmp", b"second"), b"tmp", b"text", first)
        mount.replay.removed(world.ino(first), is_open=False, cancels_upload=True)
    tree, failure = world.catalog.reader.tree, None if is_readable else Unreachable("the disk fails")
    with patch.object(tree, "get", wraps=tree.get, side_effect=failure):
        await replayed(world, world.killed())
    assert world.listing() == {b"backup": b"edited", b"text": b"second"}


async def edit_backup_behind_two_saves(world: World, mount: Mount) -> int:
    """The first save is cancelled, so the edit can overtake the second. Returns the edited file's number."""
    old = await mount.put(b"text", b"old")
    link(mount, old, b"backup")
    await mount.replay.wait()
    first = await save_expecting(mount, old)
    mount.rename(await mount.put(b"tmp", LARGE), b"tmp", b"text", first)
    mount.replay.removed(world.ino(first), is_open=False, cancels_upload=True)
    await submitted(mount.replay)
    await mount.write(old, 0, b"edited")  # last: the next tick may send it
    return old


@pytest.mark.parametrize("is_answered", [False, True])
@pytest.mark.parametrize("is_changed_elsewhere", [False, True])
async def test_the_next_save_expects_a_write_that_overtook_it(
    world: World, mount: Mount, is_changed_elsewhere: bool, is_answered: bool
) -> None:
    old = await edit_backup_behind_two_saves(world, mount)
    with nullcontext() if is_answered else patch.object(FileFlusher, "answered", return_value=Settled([])):
        mount.replay.end_deferral(world.ino(old))
        await until(lambda: world.read(b"backup") == b"edited")
        await submitted(mount.replay)
    if is_changed_elsewhere:
        world.write(old, b"another's")
    await replayed(world, world.killed())
    assert world.read(b"text") == (b"another's" if is_changed_elsewhere else LARGE)


@pytest.mark.parametrize("is_committed", [False, True])
async def test_the_next_save_expects_a_write_that_is_committed_after_recovery(
    world: World, mount: Mount, is_committed: bool
) -> None:
    async def commit_earlier_call(place: str) -> None:
        if place == "submit" and is_committed:
            await world.committer().submit(*unanswered.call_args.args, compare_and_set=False)

    old = await edit_backup_behind_two_saves(world, mount)
    with patch.object(mount.committer, "submit", side_effect=Unreachable("no answer")) as unanswered:
        mount.replay.end_deferral(world.ino(old))
        await until(lambda: unanswered.called)
        async with mounted(world, world.committer(commit_earlier_call), world.killed()) as again:
            await again.replay.wait()
    assert world.listing() == {b"backup": b"edited", b"text": LARGE}


async def test_a_recovered_save_that_is_replaced_does_not_wait_for_room(world: World) -> None:
    async with mounted(world) as mount:
        mount.rename(first := await mount.put(b"tmp", LARGE), b"tmp", b"text")
        mount.rename(await mount.put(b"tmp", b"second"), b"tmp", b"text", first)
        mount.committer.upload_failure = Full("the node is full")
    async with mounted(world, mount.committer) as again:
        await until(again.replay.failing)
        again.replay.drop_removed()
        await submitted(again.replay)
    assert world.listing() == {b"text": b"second"}


async def test_a_recovered_write_stays_if_others_removed_the_same_link(world: World) -> None:
    async with mounted(world) as mount:
        link(mount, old := await mount.put(b"text", b"old"), b"backup")
        await mount.replay.wait()
        await mount.write(old, 0, b"edited")
        remove_backup(mount, old)
    world.change(feed_pb2.TreeOperation(unlink=feed_pb2.Unlink(inode=old, parent=ROOT, name=b"backup")))
    await replayed(world, world.killed())
    assert world.listing() == {b"text": b"edited"}


async def test_a_rename_waits_until_the_disk_has_room_for_its_flag(world: World, mount: Mount) -> None:
    empty = await mount.put(b"empty", b"")
    await mount.replay.wait()
    mount.rename(empty, b"empty", b"renamed")
    with patch("os.pwritev", side_effect=OSError(errno.ENOSPC, "full")):
        await until(lambda: mount.replay.trouble or b"renamed" in world.listing())
        assert world.listing() == {b"empty": b""}
    await mount.replay.wait()
    assert world.listing() == {b"renamed": b""}
