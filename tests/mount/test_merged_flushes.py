"""A file that is synced and closed, or changed right after it was made, takes one flush: many share a batch."""

import asyncio
import stat
from contextlib import suppress

import pytest
from replay_world import ROOT, Mount, World, changes, held_uploads, mounted, replayed, until

from collective.core.errors import Refused, Unreachable
from collective.mount.writeback import file_flushes, send_queue

DATA = b"x" * 10_000


@pytest.fixture(autouse=True)
def _slow_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_flushes, "CLOSE_SECONDS", 60.0)


def sent_contents(mount: Mount) -> list[tuple[int, bool]]:
    """Inode, and whether provisional."""
    sent = [one.operation.set_content for batch in mount.committer.batches for one in batch]
    return [(one.inode, one.provisional) for one in sent if one.inode]


async def add_tag(mount: Mount, number: int) -> None:
    mount.opened(number)
    await mount.write(number, 0, b"tag")
    mount.closed(number)


async def test_a_file_that_is_synced_and_closed_is_sent_once_and_complete(world: World) -> None:
    async with mounted(world) as mount:
        number = mount.create(b"file")
        mount.opened(number)
        await mount.write(number, 0, DATA)
        mount.replay.synced(world.ino(number))
        await until(lambda: world.contents)
        mount.rename(number, b"file", b"renamed")
        mount.closed(number)
        await mount.replay.wait()
        assert sent_contents(mount) == [(number, False)]
        assert world.read(b"renamed") == DATA


async def test_a_new_file_that_is_tagged_at_once_is_sent_once(world: World) -> None:
    async with mounted(world) as mount:
        number = await mount.put(b"song", DATA)
        mount.set_mtime(number, 1)
        await add_tag(mount, number)
        await mount.replay.wait()
        assert changes(mount.committer) == ["create", "set_attributes", "set_content"]
        assert world.read(b"song") == b"tag" + DATA[3:]


@pytest.mark.parametrize("is_killed", [False, True])
async def test_a_create_takes_the_newest_small_content(
    world: World, monkeypatch: pytest.MonkeyPatch, is_killed: bool
) -> None:
    """Also if a crash leaves the fill records of both."""
    async with mounted(world) as mount:
        number = await mount.put(b"note", b"no tag")
        if is_killed:
            monkeypatch.setattr(mount.journal, "settle", lambda seqs: None)
        await add_tag(mount, number)
        mount.journal.write_held()
        left = world.killed()
        if not is_killed:
            await mount.replay.wait()
    assert (await replayed(world, left) if is_killed else changes(mount.committer)) == ["create"]
    assert world.read(b"note") == b"tagtag"


async def test_a_second_change_does_not_overtake_a_file_that_was_closed_before_it(world: World) -> None:
    gate, hook = held_uploads()
    async with mounted(world, world.committer(hook)) as mount:
        index, data = await mount.put(b"index", DATA), await mount.put(b"data", DATA)
        await add_tag(mount, index)
        gate.set()
        await mount.replay.wait()
        assert [number for number, _ in sent_contents(mount)] == [index, data, index]


async def test_a_small_index_does_not_overtake_the_files_that_it_lists(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(send_queue, "BATCH_OPERATIONS", 2)
    seen = []

    async def look(place: str) -> None:
        if place == "submitted":
            seen.append(world.listing())

    async with mounted(world, world.committer(look)) as mount:
        index = await mount.put(b"index", b"old")
        for name in (b"a", b"b"):
            await mount.put(name, name)
        await add_tag(mount, index)
        await mount.replay.wait()
    assert {len(files) for files in seen if files[b"index"] == b"tag"} == {3}


@pytest.mark.parametrize("kind", [Unreachable, Refused])
async def test_an_upload_that_fails_while_it_restarts_does_not_send_the_older_content(
    world: World, kind: type[Exception]
) -> None:
    """The failure hides the cancellation. After a refusal the uploader goes on by itself, with a new ticket."""
    attempts = []

    async def fail() -> None:
        raise kind("the node restarts")

    async def hook(place: str) -> None:
        if place == "upload":
            attempts.append(asyncio.current_task())
            if len(attempts) == 1:
                with suppress(Refused):
                    await asyncio.gather(fail(), add_tag(mount, number))
            elif attempts[-1] is not attempts[0]:
                await asyncio.wait(attempts[:1])

    async with mounted(world, world.committer(hook)) as mount:
        number = await mount.put(b"song", DATA)
        await until(lambda: not len(mount.dirty))
        assert world.read(b"song")[:4] == b"tagx"


@pytest.mark.parametrize("is_first", [True, False])
async def test_fsync_waits_for_a_content_that_moves_back_in_the_queue(world: World, is_first: bool) -> None:
    """Another program changes the file and closes it meanwhile."""
    async with mounted(world) as mount:
        number = mount.create(b"file") if is_first else await mount.put(b"file", DATA)
        mount.opened(number)
        await mount.write(number, 0, DATA + b"synced")
        syncing = asyncio.create_task(mount.replay.flush(world.store_id, world.ino(number)))
        await asyncio.sleep(0)
        mount.set_mtime(number, 1)
        await mount.write(number, 0, b"tag")
        mount.closed(number)
        await syncing
        assert world.read(b"file")[-6:] == b"synced"


async def test_a_queue_that_lags_is_not_paced(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each of these files takes a batch of its own."""
    for name, value in {"STREAM_SECONDS": 60.0, "BURST_BATCHES": 1, "LAG_SECONDS": 0.1}.items():
        monkeypatch.setattr(send_queue, name, value)
    async with mounted(world) as mount:
        for name in (b"a", b"b", b"c"):
            number = await mount.put(name, DATA)
            mount.create(name + b".nfo")
            await add_tag(mount, number)
        await until(lambda: not len(mount.dirty))
        assert world.read(b"c").startswith(b"tag")


@pytest.mark.parametrize("strict_for", ["", "few files", "a truncation", "a rename"])
async def test_many_files_that_are_saved_twice_share_batches(world: World, strict_for: str) -> None:
    """Each save is followed by a marker file, from which others conclude that it is complete."""
    names = [b"%d" % number for number in range(file_flushes.SECOND_CONTENTS_IN_ORDER + (strict_for != "few files"))]
    seen = []

    async def look(place: str) -> None:
        if place == "submitted":
            seen.append(world.listing())

    async with mounted(world, world.committer(look)) as mount:
        numbers = [await mount.put(name, b"old") for name in names]
        await mount.replay.wait()
        for name, number in zip(names, numbers, strict=True):
            mount.opened(number)
            mount.truncate(number, 2)
            if strict_for != "a truncation":
                await mount.write(number, 0, b"v1")
            mount.closed(number)
            await add_tag(mount, number)
            mount.set_mtime(number, 1)
            if strict_for == "a rename":
                mount.rename(number, name, name + b".mp3")
            mount.create(name + b".done")
        await mount.replay.wait()
    for files in seen:
        marked = {files.get(name + b".mp3", files.get(name)) for name in names if name + b".done" in files}
        assert marked <= ({b"tag"} if strict_for or names[-1] + b".done" in files else {b"v1", b"tag"})
    assert list(seen[-1].values()).count(b"tag") == len(names)
    assert strict_for or len(seen) < len(names)


async def test_the_rename_of_a_folder_overtakes_no_second_content(world: World) -> None:
    """Programs publish a complete folder by renaming it."""
    tracks = [b"%d" % number for number in range(2 * file_flushes.SECOND_CONTENTS_IN_ORDER)]
    published = set()

    async def look(place: str) -> None:
        for name, _ in world.catalog.reader.tree.list(world.ino(ROOT)):
            if name.endswith(b".done"):
                published.update(world.read(track, albums[name[:1]]) for track in tracks)

    async with mounted(world, world.committer(look)) as mount:
        albums = {name: mount.create(name, mode=stat.S_IFDIR | 0o755) for name in (b"a", b"b")}
        files = {album: [mount.create(track, album) for track in tracks] for album in albums.values()}
        await mount.replay.wait()
        for name, album in albums.items():
            for number in files[album]:
                mount.opened(number)
                await mount.write(number, 0, b"v1")
                mount.closed(number)
                await add_tag(mount, number)
            mount.rename(album, name, name + b".done", of_directory=True)
        await mount.replay.wait()
    assert published == {b"tag"}
    assert len(mount.committer.batches) < len(tracks)
