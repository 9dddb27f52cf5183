"""Append-only DataStores and quotas in a mount: a program is told at once."""

import asyncio
import errno
import os
import stat
import time
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from home_in_memory import Mount, coordinator_of, make_home, mount_in_memory

from collective.catalog import DataStore, datastores
from collective.catalog.limits import DAY_SECONDS
from collective.catalog.queries import space_used
from collective.mount.changes import store_rules
from collective.mount.changes.operations import AttributeChange, NewInode
from collective.wire import control_pb2

FILE = NewInode(stat.S_IFREG | 0o644, 0, 0)


@pytest.fixture
async def mount(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Mount]:
    """Of a home whose DataStore /media has the limits that the test names."""
    federation = make_home(tmp_path / "home", b"/media")
    federation.clock.advance(time.time() - federation.clock.wall())  # the mount's clock is the real one
    datastores.configure_datastore(
        federation.catalogs["alice"].writer, control_pb2.CreateDataStoreRequest(path=b"/media", limits=request.param)
    )
    with coordinator_of(federation) as (coordinator, open_reader):
        async with mount_in_memory(coordinator, open_reader(), tmp_path / "journals") as made:
            yield made


def top(mount: Mount) -> int:
    return mount.files.lookup(mount.files.root_ino, b"media").ino


async def write(mount: Mount, name: bytes, data: bytes) -> int:
    """As `cat > name` does; the release of the file comes a moment later."""
    opened, node = await mount.files.create(top(mount), name, FILE, os.O_WRONLY)
    try:
        await mount.files.write(opened.handle, 0, data)
    finally:
        mount.files.flush(opened.handle)
        mount.files.release(opened.handle)
    return node.ino


@pytest.mark.parametrize(
    "mount", [control_pb2.DataStoreLimits(append_only=True, keep_seconds=DAY_SECONDS)], indirect=True
)
@pytest.mark.parametrize("committed", [False, True])
async def test_a_complete_file_of_an_append_only_datastore_is_left_alone(mount: Mount, committed: bool) -> None:
    """Whether its content is in the library or still on its way; written in several steps it is complete at the end."""
    opened, node = await mount.files.create(top(mount), b"new-tmp", FILE, os.O_WRONLY)
    for offset in range(3):
        await mount.files.write(opened.handle, offset * 5000, bytes(5000))
        await mount.files.fsync(opened.handle)
    await mount.files.set_attributes(node.ino, AttributeChange(size_bytes=12_000))
    mount.files.flush(opened.handle)
    await mount.files.rename((top(mount), b"new-tmp"), (top(mount), b"new"), 0)
    mount.files.release(opened.handle)
    await write(mount, b"other", b"other")
    if committed:
        await mount.settled()
    attempts = [
        lambda: mount.files.open(node.ino, os.O_WRONLY),
        lambda: mount.files.open(node.ino, os.O_WRONLY | os.O_TRUNC),
        lambda: mount.files.set_attributes(node.ino, AttributeChange(size_bytes=0)),
        lambda: mount.files.unlink(top(mount), b"new"),
        lambda: mount.files.rename((top(mount), b"other"), (top(mount), b"new"), 0),
        lambda: mount.files.rename((top(mount), b"other"), (top(mount), b"index.7"), 0),
        lambda: mount.files.link(node.ino, top(mount), b"index.7"),
    ]
    for attempt in attempts:
        with pytest.raises(PermissionError, match="append-only") as refused:
            await attempt()
        assert refused.value.errno == errno.EPERM
    await mount.settled()
    assert mount.files.getattr(node.ino).size_bytes == 12_000


@pytest.mark.parametrize(
    "mount", [control_pb2.DataStoreLimits(append_only=True, keep_seconds=DAY_SECONDS)], indirect=True
)
@pytest.mark.parametrize("is_synced", [False, True])
async def test_an_open_file_keeps_a_name_that_no_complete_one_may_get(mount: Mount, is_synced: bool) -> None:
    opened, node = await mount.files.create(top(mount), b"tmp", FILE, os.O_WRONLY)
    await mount.files.write(opened.handle, 0, b"data")
    if is_synced:
        await mount.files.fsync(opened.handle)
    await mount.files.rename((top(mount), b"tmp"), (top(mount), b"index.7"), 0)
    mount.files.release(opened.handle)
    await mount.settled()
    assert mount.committer.coordinator.catalog.reader.tree.lookup(top(mount), b"index.7").ino == node.ino


@pytest.mark.parametrize(
    "mount", [control_pb2.DataStoreLimits(append_only=True, keep_seconds=DAY_SECONDS)], indirect=True
)
async def test_an_append_only_datastore_has_no_trash(mount: Mount) -> None:
    """Not for a file that is young enough to be renamed, either. The program can take its note back."""
    await write(mount, b"film", b"film")
    trash = mount.files.lookup(mount.files.root_ino, b".Trash-1000").ino
    files, info = (mount.files.lookup(trash, name).ino for name in (b"files", b"info"))
    opened, _ = await mount.files.create(info, b"film.trashinfo", FILE, os.O_WRONLY | os.O_EXCL)
    await mount.files.write(opened.handle, 0, b"[Trash Info]\n")
    mount.files.release(opened.handle)
    with pytest.raises(PermissionError, match="append-only"):
        await mount.files.rename((top(mount), b"film"), (files, b"film"), 0)
    await mount.files.unlink(info, b"film.trashinfo")
    assert [name for name, _ in mount.writing.view.list(top(mount))] == [b"film"]


@pytest.mark.parametrize("mount", [control_pb2.DataStoreLimits(quota_bytes=100_000)], indirect=True)
async def test_a_quota_counts_extended_attributes(mount: Mount) -> None:
    ino = await write(mount, b"one", b"x" * 70_000)
    await mount.files.setxattr(ino, b"user.small", b"x" * 20_000)
    await mount.settled()
    with pytest.raises(OSError, match="the quota of /media is 100 kB"):
        await mount.files.setxattr(ino, b"user.large", b"x" * 20_000)
    await mount.files.setxattr(ino, b"user.small", b"y" * 20_000)


@pytest.mark.parametrize("mount", [control_pb2.DataStoreLimits(quota_bytes=100_000)], indirect=True)
async def test_a_quota_ends_a_write_and_a_removal_makes_room(mount: Mount) -> None:
    assert (await mount.writing.space()).total_bytes == 100_000
    await write(mount, b"one", bytes(70_000))
    assert (await mount.writing.space()).free_bytes <= 30_000
    with pytest.raises(OSError, match="the quota of /media is 100 kB") as refused:
        await write(mount, b"two", bytes(40_000))
    assert refused.value.errno == errno.EDQUOT
    await mount.files.unlink(top(mount), b"one")
    await write(mount, b"two", bytes(40_000))
    await mount.settled()
    assert mount.files.lookup(top(mount), b"two").size_bytes == 40_000


@pytest.mark.parametrize("mount", [control_pb2.DataStoreLimits(quota_bytes=100_000)], indirect=True)
async def test_a_file_that_is_sent_while_a_write_waits_for_the_quota_keeps_its_end(
    mount: Mount, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another mount recalls its lease, so the library has more of it by then than the handle had seen there."""
    opened, node = await mount.files.create(top(mount), b"file", FILE, os.O_RDWR)
    await mount.files.write(opened.handle, 0, b"1" * 20_000)

    async def wait_for_room(store: DataStore, *_: object) -> None:
        await mount.committer.coordinator.recall((store.feed_id, node.number))

    assert node.store_id is not None
    await mount.committer.lease_directory(node.store_id, node.number)
    monkeypatch.setattr(mount.writing._rules, "check_quota", wait_for_room)
    await mount.files.write(opened.handle, 0, b"2")
    assert await mount.files.read(opened.handle, 0, 1 << 20) == b"2" + b"1" * 19_999


@pytest.mark.parametrize("mount", [control_pb2.DataStoreLimits(quota_bytes=100_000)], indirect=True)
@pytest.mark.parametrize("name", [b"file", b"settings"])
async def test_a_file_stays_whole_when_the_quota_would_refuse_its_new_content(
    mount: Mount, name: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_rules, "WAIT_SECONDS", 0.0)
    await write(mount, b"settings", b"small")
    ino = await write(mount, b"file", b"1" * 70_000)
    for byte in (b"2", b"3"):
        await mount.settled()
        opened = await mount.files.open(ino, os.O_WRONLY | os.O_TRUNC)
        await mount.files.write(opened.handle, 0, byte * 70_000)
        mount.files.release(opened.handle)
    await mount.settled()
    for quota in mount.writing._rules._quotas.values():
        quota.valid_until = 0
    before = mount.files.lookup(top(mount), name)
    with pytest.raises(OSError, match="earlier versions take"):
        await mount.files.open(before.ino, os.O_WRONLY | os.O_TRUNC)
    opened = await mount.files.open(before.ino, os.O_WRONLY)
    with pytest.raises(OSError, match="earlier versions take"):
        await mount.files.write(opened.handle, 0, b"4")
    with pytest.raises(OSError, match="earlier versions take"):
        await mount.files.set_attributes(before.ino, AttributeChange(size_bytes=1))
    mount.files.release(opened.handle)
    assert mount.files.lookup(top(mount), name).size_bytes == before.size_bytes
    await mount.files.unlink(top(mount), name)


@pytest.mark.parametrize("mount", [control_pb2.DataStoreLimits(quota_bytes=100_000)], indirect=True)
@pytest.mark.parametrize("size_bytes", [0, 1000])
async def test_a_shortened_file_regains_its_size_although_the_quota_is_spent_meanwhile(
    mount: Mount, size_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_rules, "WAIT_SECONDS", 0.0)
    ino = await write(mount, b"file", b"1" * 70_000)
    await mount.settled()
    opened = await mount.files.open(ino, os.O_WRONLY)
    await mount.files.set_attributes(ino, AttributeChange(size_bytes=size_bytes))
    await mount.files.write(opened.handle, 0, b"2" * 30_000)
    left = mount.writing._rules._left
    monkeypatch.setattr(mount.writing._rules, "_left", lambda store: left(store)._replace(left_bytes=-1, is_spent=True))
    await mount.files.write(opened.handle, 30_000, b"2" * 40_000)
    with pytest.raises(OSError, match="quota"):
        await mount.files.write(opened.handle, 70_000, b"2")
    mount.files.release(opened.handle)


@pytest.mark.parametrize("mount", [control_pb2.DataStoreLimits(quota_bytes=100_000)], indirect=True)
async def test_a_file_that_is_saved_anew_has_no_empty_version_and_needs_no_quota_twice(mount: Mount) -> None:
    ino = await write(mount, b"file", b"1" * 70_000)
    await mount.settled()
    opened = await mount.files.open(ino, os.O_WRONLY | os.O_TRUNC)
    await mount.files.write(opened.handle, 0, b"2" * 90_000)
    with pytest.raises(OSError, match="the quota of /media is 100 kB"):
        await mount.files.write(opened.handle, 90_000, b"2" * 20_000)
    mount.files.release(opened.handle)
    await mount.settled()
    reader = mount.committer.coordinator.catalog.reader
    assert reader.database.column("SELECT size_bytes FROM history") == [70_000]
    assert reader.tree.get(ino).size_bytes == 90_000


@pytest.mark.parametrize("mount", [control_pb2.DataStoreLimits(quota_bytes=100_000)], indirect=True)
async def test_an_unchanged_datastore_is_counted_once(mount: Mount, monkeypatch: pytest.MonkeyPatch) -> None:
    """Download clients and monitors ask for the free space all day."""
    count = Mock(wraps=space_used.count_used)
    monkeypatch.setattr(space_used, "count_used", count)
    monkeypatch.setattr(store_rules, "COUNTED_SECONDS", 0.0)
    monkeypatch.setattr(store_rules, "COUNT_SHARE", 1.0)
    assert (await mount.writing.space()).free_bytes == (await mount.writing.space()).free_bytes == 100_000
    assert count.call_count == 1


@pytest.mark.parametrize("mount", [control_pb2.DataStoreLimits(quota_bytes=100_000)], indirect=True)
async def test_earlier_contents_are_counted_only_when_they_may_exceed_the_quota(
    mount: Mount, monkeypatch: pytest.MonkeyPatch
) -> None:
    earlier = Mock(wraps=space_used.HistoryUsage)
    monkeypatch.setattr(space_used, "HistoryUsage", earlier)
    monkeypatch.setattr(store_rules, "COUNTED_SECONDS", 0.0)
    monkeypatch.setattr(store_rules, "COUNT_SHARE", 1.0)
    for free_bytes, are_counted in ((100_000, False), (80_000, True)):
        await write(mount, b"file", os.urandom(60_000))
        await mount.settled()
        await mount.files.unlink(top(mount), b"file")
        await mount.settled()
        assert (await mount.writing.space()).free_bytes == free_bytes
        assert earlier.called == are_counted


@pytest.mark.parametrize("mount", [control_pb2.DataStoreLimits(quota_bytes=100_000)], indirect=True)
async def test_the_mount_answers_during_a_count_which_its_callers_share(
    mount: Mount, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    count = Mock(side_effect=lambda *_: asyncio.run_coroutine_threadsafe(asyncio.sleep(0, {}), loop).result(10))
    monkeypatch.setattr(space_used, "count_used", count)
    monkeypatch.setattr(store_rules, "COUNTED_SECONDS", 60.0)
    await asyncio.gather(mount.writing.space(), write(mount, b"one", b"1"), write(mount, b"two", b"2"))
    assert count.call_count == 1
