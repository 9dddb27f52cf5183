"""Two mounts of one home, a coordinator that goes away, DataStores of others: what a change waits for, and what not."""

import asyncio
import errno
import os
import shutil
import stat
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import replace
from math import inf
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from home_in_memory import (
    ALICE,
    SOURCES,
    Coordinator,
    MemoryCommitter,
    Mount,
    coordinator_of,
    make_home,
    mount_in_memory,
)
from kernel_listing import remaining, request
from memory_library import MemorySource, until
from replay_world import SETTINGS, submitted
from support.catalogs import FEDERATION, TestFederation, put
from support.memory import tmp_path as tmp_path
from support.seeds import seeds

from collective.catalog import DataStore, Reader, datastores
from collective.catalog.commit.batch import commit_operations
from collective.catalog.commit.inode_numbers import lease_numbers
from collective.catalog.deleted_datastores import delete_datastore
from collective.catalog.models import Node
from collective.catalog.tree.namespace import located
from collective.core.errors import CollectiveError, Corrupt, Full, NotFound, Refused, Unreachable
from collective.core.layout import SEGMENT_BYTES
from collective.core.observe import SILENT
from collective.mount.changes.operations import RENAME_NO_REPLACE, AttributeChange, NewInode
from collective.mount.changes.store_rules import StoreRules
from collective.mount.coordinator_interface import EncryptedContent, PlainContent
from collective.mount.files.kernel_cache import Invalidation
from collective.mount.files.open_files import KEEP_SIZE, PUNCH_HOLE
from collective.mount.journal.directory import JournalFolder
from collective.mount.journal.journal import THREAD_BYTES
from collective.mount.library_interface import Sources, Space
from collective.mount.writeback import pipeline, send_queue
from collective.transfer.writes.validation import ordering_directories, touched_directories
from collective.wire import control_pb2, feed_pb2, submit_pb2

BOB = f"bob.{FEDERATION}"


class BobsCommitter(MemoryCommitter):
    """Bob's coordinator, and alice's behind it: what is sent exactly reaches alice, or is Unreachable.

    `reserves`: alice's knows how to reserve names, and gives whoever asks first the name; `meanwhile` happens before
    she answers."""

    owner_away = False
    compare_and_set_calls = 0
    reserves = False

    def __init__(self, coordinator: Coordinator) -> None:
        super().__init__(coordinator)
        self.reserved: dict[bytes, bytes] = {}
        self.meanwhile: Callable[[], Awaitable[object]] = lambda: asyncio.sleep(0)

    async def reserve_name(
        self, store: DataStore, operation: feed_pb2.TreeOperation, removal: feed_pb2.TreeOperation | None
    ) -> bool:
        name = operation.create.name or operation.link.name
        free = self.reserves and name not in [
            one for one, _ in self.coordinator.catalog.reader.tree.list(located(store, 1))
        ]
        granted = free and self.reserved.setdefault(name, operation.id.random) == operation.id.random
        await self.meanwhile()
        return granted

    async def give_up_name(self, store: DataStore, operation: feed_pb2.TreeOperation) -> None:
        assert self.reserved.pop(operation.create.name) == operation.id.random

    async def submit(
        self, store_id: bytes, operations: Sequence[submit_pb2.StagedOperation], *, compare_and_set: bool
    ) -> Sequence[submit_pb2.OperationOutcome]:
        await asyncio.sleep(0)
        if self.owner_away:
            raise Unreachable("alice is away")
        self.compare_and_set_calls += compare_and_set
        for directory in touched_directories(store_id, operations) | ordering_directories(store_id, operations):
            if self.coordinator.holders.get(directory) is not self:  # alice knows nothing of leases at bob's
                await self.coordinator.recall(directory)
        outcomes, _ = commit_operations(
            self.coordinator.catalog.writer,
            store_id,
            operations,
            actor_domain=BOB,
            now=self.coordinator.catalog.writer.clock.wall(),
            compare_and_set=compare_and_set,
        )
        return outcomes

    async def lease_numbers(self, store_id: bytes, count: int) -> range:
        return lease_numbers(self.coordinator.catalog.writer, store_id, BOB, count)

    def may_delete(self, store: object, path: bytes | None) -> bool:
        return True

    def may_write(self, store: object, path: bytes | None) -> bool:
        return True


class Home:
    """Alice's home, and mounts of it."""

    def __init__(
        self, folder: Path, federation: TestFederation, coordinator: Coordinator, names: Reader, stack: AsyncExitStack
    ) -> None:
        self.folder = folder
        self.federation = federation
        self.coordinator = coordinator
        self.names = names
        self._stack = stack
        self._count = 0

    async def mount(self, committer: MemoryCommitter | None = None, domain: str = ALICE) -> Mount:
        self._count += 1
        journals = self.folder / f"journals-{self._count}"
        return await self._stack.enter_async_context(
            mount_in_memory(self.coordinator, self.names, journals, committer=committer, domain=domain)
        )


@pytest.fixture
async def home(tmp_path: Path) -> AsyncIterator[Home]:
    federation = make_home(tmp_path / "home", b"/media", others=["bob"])
    with coordinator_of(federation) as (coordinator, open_reader):
        async with AsyncExitStack() as stack:
            yield Home(tmp_path, federation, coordinator, open_reader(), stack)


async def mount_of_bob(home: Home) -> tuple[Mount, BobsCommitter]:
    """One that may do everything in alice's DataStore."""
    rights = [feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE]
    datastores.grant(home.coordinator.catalog.writer, b"/media", rights, f"*@{BOB}", granted_by=f"client@{ALICE}")
    home.federation.sync()
    committer = BobsCommitter(home.coordinator)
    return await home.mount(committer, BOB), committer


def top(mount: Mount) -> int:
    return mount.files.lookup(mount.files.root_ino, b"media").ino


def folder() -> NewInode:
    return NewInode(stat.S_IFDIR | 0o755, 0, 0)


def file() -> NewInode:
    return NewInode(stat.S_IFREG | 0o644, 0, 0)


async def create(mount: Mount, parent: int, name: bytes, data: bytes = b"", flags: int = os.O_EXCL) -> Node:
    opened, node = await mount.files.create(parent, name, file(), os.O_WRONLY | flags)
    if data:
        await mount.files.write(opened.handle, 0, data)
    mount.files.flush(opened.handle)
    mount.files.release(opened.handle)
    return node


def names_in(mount: Mount, ino: int) -> list[bytes]:
    handle = mount.files.opendir(ino)
    found = [name for name, _ in remaining(mount.files, handle)]
    mount.files.listings.releasedir(handle)
    return found[2:]  # without . and ..


# ------------------------------------------------------------ two mounts


async def test_two_mounts_never_both_make_a_name(home: Home) -> None:
    """50 names, both at once, each time: one makes it, the other is told that it is there."""
    mounts = [await home.mount(), await home.mount()]

    async def try_to_make(mount: Mount, name: bytes) -> bool:
        try:
            await create(mount, top(mount), name)
        except FileExistsError:
            return False
        return True

    for number in range(50):
        made = await asyncio.gather(*(try_to_make(mount, b"%d" % number) for mount in mounts))
        assert sorted(made) == [False, True]
    for mount in mounts:
        await mount.settled()
        assert len(names_in(mount, top(mount))) == 50
    assert {outcome.outcome for outcome in home.coordinator.outcomes} == {submit_pb2.APPLIED}


async def test_nothing_is_moved_into_a_folder_that_another_mount_removed(home: Home) -> None:
    """The mount learns of the removal only when it asks for the lease."""
    one, two = await home.mount(), await home.mount()
    gone = await one.files.make(top(one), b"gone", folder())
    await create(one, top(one), b"file")
    await one.settled()
    await one.files.rmdir(top(one), b"gone")
    with pytest.raises(NotFound):
        await two.files.rename((top(two), b"file"), (gone.ino, b"file"), 0)
    await two.settled()
    assert names_in(two, top(two)) == [b"file"]


async def test_a_file_renamed_elsewhere_is_not_written_by_its_old_name(home: Home) -> None:
    """Although the kernel has looked up its new name since."""
    one, two = await home.mount(), await home.mount()
    await create(one, top(one), b"log")
    await one.settled()
    ino = two.files.lookup(top(two), b"log").ino
    await one.files.rename((top(one), b"log"), (top(one), b"log.1"), 0)
    await one.settled()
    assert two.files.lookup(top(two), b"log.1").ino == ino
    with pytest.raises(OSError, match="another file"):
        await two.files.open(ino, os.O_WRONLY | os.O_TRUNC)


async def test_a_file_is_written_after_its_former_folder_was_removed_elsewhere(home: Home) -> None:
    """The kernel tries only once more, so the first refusal must drop the old name."""
    one, two = await home.mount(), await home.mount()
    folder = (await one.files.make(top(one), b"incoming", NewInode(stat.S_IFDIR | 0o755, 0, 0))).ino
    await create(one, folder, b"film")
    await one.settled()
    ino = two.files.lookup(folder, b"film").ino
    await one.files.rename((folder, b"film"), (top(one), b"film"), 0)
    await one.files.rmdir(top(one), b"incoming")
    await one.settled()
    two.files.lookup(top(two), b"film")
    with patch.object(two.writing.files, "invalidate") as invalidate, pytest.raises(OSError, match="another file"):
        await two.files.open(ino, os.O_WRONLY)
    invalidate.assert_awaited_once_with(Invalidation(folder, b"film"))


@pytest.mark.parametrize("opens_first", [True, False])
async def test_an_open_file_keeps_what_was_written_here_when_removed_elsewhere(home: Home, opens_first: bool) -> None:
    """Nothing is read between the upload and the removal, as in a paused player."""
    one, two = await home.mount(), await home.mount()
    data = os.urandom(50_000)
    writer, node = await one.files.create(top(one), b"film", file(), os.O_WRONLY)
    reader = await one.files.open(node.ino, os.O_RDONLY) if opens_first else None
    await one.files.write(writer.handle, 0, data)
    one.files.release(writer.handle)
    reader = reader or await one.files.open(node.ino, os.O_RDONLY)
    await one.settled()
    await two.files.unlink(top(two), b"film")
    await two.settled()
    assert one.files.getattr(node.ino).size_bytes == len(data)
    assert await one.files.read(reader.handle, 0, len(data)) == data
    one.files.release(reader.handle)


async def test_an_open_file_does_not_shrink_when_removed_elsewhere(home: Home) -> None:
    one, two = await home.mount(), await home.mount()
    log, node = await one.files.create(top(one), b"log", file(), os.O_RDWR)
    await one.files.write(log.handle, 0, b"one")
    reader = await one.files.open(node.ino, os.O_RDONLY)
    one.files.release(log.handle)
    await one.settled()
    await create(two, top(two), b"log", b"two", os.O_APPEND)
    await two.settled()
    await until(lambda: one.files.getattr(node.ino).size_bytes == 6)
    await two.files.unlink(top(two), b"log")
    await two.settled()
    assert await one.files.read(reader.handle, 0, 6) == b"onetwo"
    one.files.release(reader.handle)


async def test_a_link_that_has_the_name_meanwhile_is_for_the_kernel_to_follow(home: Home) -> None:
    """It takes an answer that is no file for an input/output error, and looks again after ESTALE."""
    mount = await home.mount()
    await mount.files.make(top(mount), b"log", NewInode(stat.S_IFLNK | 0o777, 0, 0, symlink_target=b"elsewhere"))
    with pytest.raises(OSError) as refused:  # noqa: PT011
        await create(mount, top(mount), b"log", flags=0)
    assert refused.value.errno == errno.ESTALE


async def test_what_one_mount_changed_the_other_sees_when_it_changes_there(home: Home) -> None:
    """A recall brings everything home before the other may change anything: nobody works on an old listing."""
    first, second = await home.mount(), await home.mount()
    await first.files.make(top(first), b"folder", folder())
    for number in range(10):
        await create(first, top(first), b"%d" % number)
    await create(second, top(second), b"mine")
    assert len(names_in(second, top(second))) == 12
    await second.files.rename((top(second), b"3"), (top(second), b"three"), 0)
    await first.files.unlink(top(first), b"three")
    assert b"3" not in names_in(first, top(first))
    await first.settled()
    assert names_in(first, top(first)) == names_in(second, top(second))


async def read_all(mount: Mount, ino: int) -> bytes:
    opened = await mount.files.open(ino, os.O_RDONLY)
    data = bytes(await mount.files.read(opened.handle, 0, 1 << 20))
    mount.files.release(opened.handle)
    return data


async def test_two_mounts_append_to_one_file_and_lose_no_line(home: Home) -> None:
    """Both keep it open, and the kernel's offset is what each saw last: each line comes behind the others."""
    one, two = await home.mount(), await home.mount()
    log = await create(one, top(one), b"log", b"line 0\n")
    await one.settled()
    handles = [(await mount.files.open(log.ino, os.O_WRONLY | os.O_APPEND)).handle for mount in (one, two)]
    for number in range(1, 30):
        turn = number % 3 % 2
        await (one, two)[turn].files.write(handles[turn], 7, f"line {number}\n".encode())
    await one.settled()
    await two.settled()
    lines = "".join(f"line {number}\n" for number in range(30)).encode()
    assert [await read_all(mount, log.ino) for mount in (one, two)] == [lines, lines]
    assert names_in(one, top(one)) == [b"log"], "nothing was kept beside"


async def test_a_file_that_is_written_at_another_mount_from_its_creation_on_is_appended_to(home: Home) -> None:
    one, two = await home.mount(), await home.mount()
    opened, log = await one.files.create(top(one), b"log", file(), os.O_WRONLY | os.O_APPEND)
    await one.files.write(opened.handle, 0, b"one\n")
    await two.files.make(top(two), b"other", folder())  # has the folder's names sent
    there = await two.files.open(two.files.lookup(top(two), b"log").ino, os.O_WRONLY | os.O_APPEND)
    await two.files.write(there.handle, 4, b"two\n")
    await one.files.write(opened.handle, 4, b"three\n")  # its kernel does not know of the second line
    await one.settled()
    await two.settled()
    assert await read_all(two, log.ino) == b"one\ntwo\nthree\n"


async def test_the_first_record_is_not_replaced_when_the_kernel_was_told_that_a_file_grew(home: Home) -> None:
    """It drops the attributes, and yet appends where the file ended before: no page changed in a mapping."""
    one, two = await home.mount(), await home.mount()
    log = await create(one, top(one), b"log", b"")
    await one.settled()
    two.files.lookup(top(two), b"log")
    records = [bytes([number]) * 4096 for number in (1, 2)]
    await one.files.write((await one.files.open(log.ino, os.O_WRONLY)).handle, 0, records[0])
    await one.settled()
    dropped = [stale for stale in two.files._kernel_cache.stale(asyncio.get_running_loop().time()) if stale is not None]
    assert log.ino in {stale.ino for stale in dropped}
    there = await two.files.open(log.ino, os.O_RDWR | os.O_APPEND)
    await two.files.write(there.handle, 0, records[1])
    assert await read_all(two, log.ino) == b"".join(records)


@pytest.mark.parametrize("seed", range(6))
async def test_a_file_changed_at_two_mounts_in_turns_is_one_file(home: Home, seed: int) -> None:
    """Written, appended to, cut, closed, opened, synced and recalled in any order, at either: as in memory."""
    random = Random(seed)
    mounts = [await home.mount(), await home.mount()]
    ino = (await create(mounts[0], top(mounts[0]), b"file")).ino
    await mounts[0].settled()
    model = bytearray()
    handles: list[int | None] = [None, None]
    appending = [False, False]
    for _ in range(120):
        turn = random.randrange(2)
        mount, handle = mounts[turn], handles[turn]
        data, offset = random.randbytes(random.choice([1, 50, 3000])), random.randrange(len(model) + 100)
        if handle is None:
            appending[turn] = random.random() < 0.3
            handle = (await mount.files.open(ino, os.O_RDWR | appending[turn] * os.O_APPEND)).handle
            handles[turn] = handle
        match random.choice(["write", "write", "write", "cut", "close", "sync", "settle", "read"]):
            case "write":
                if appending[turn]:  # the kernel gives the end as it knows it
                    await mount.files.write(handle, random.choice(mount.writing.files.ends._ends[ino]), data)
                    offset = len(model)
                else:
                    await mount.files.write(handle, offset, data)
                model.extend(bytes(max(0, offset - len(model))))
                model[offset : offset + len(data)] = data
                assert await mount.files.read(handle, 0, 1 << 20) == model, "who wrote last has all of it"
            case "cut":
                await mount.files.set_attributes(ino, AttributeChange(size_bytes=offset))
                model.extend(bytes(max(0, offset - len(model))))
                del model[offset:]
            case "close":
                mount.files.flush(handle)
                mount.files.release(handle)
                handles[turn] = None
            case "sync":
                await mount.files.fsync(handle)
            case "settle":
                await mount.settled()
            case "read":
                await mount.files.read(handle, 0, 1 << 20)
    for mount in mounts:
        await mount.settled()
    assert [await read_all(mount, ino) for mount in mounts] == [model, model]
    assert names_in(mounts[0], top(mounts[0])) == [b"file"], "nothing was kept beside"


async def test_a_rename_over_what_another_mount_wrote_before_is_no_conflict(home: Home) -> None:
    one, other = await home.mount(), await home.mount()
    await create(one, top(one), b"film", b"old")
    opened, _ = await other.files.create(top(other), b"film", file(), os.O_WRONLY)
    await other.files.write(opened.handle, 0, b"unsent")
    await create(one, top(one), b"tmp", LOG)
    await one.files.rename((top(one), b"tmp"), (top(one), b"film"), 0)
    await other.settled()
    await one.settled()
    assert stored(home, one) == {b"film": LOG}


async def test_an_open_file_is_read_as_it_is_now(home: Home) -> None:
    one, two = await home.mount(), await home.mount()
    log = await create(one, top(one), b"log", b"a" * 5000)
    await one.settled()
    follower = (await two.files.open(log.ino, os.O_RDONLY)).handle
    assert len(await two.files.read(follower, 0, 1 << 20)) == 5000
    writer = (await one.files.open(log.ino, os.O_WRONLY | os.O_APPEND)).handle
    await one.files.write(writer, 5000, b"b" * 5000)
    await one.settled()
    assert await two.files.read(follower, 5000, 1 << 20) == b"b" * 5000
    assert await read_all(two, log.ino) == b"a" * 5000 + b"b" * 5000
    assert await two.files.read(follower, 0, 5000) == b"a" * 5000


async def test_a_folder_is_not_removed_under_whoever_fills_it(home: Home) -> None:
    first, second = await home.mount(), await home.mount()
    made = await first.files.make(top(first), b"folder", folder())
    await first.settled()
    await create(first, made.ino, b"file")
    assert names_in(second, made.ino) == [], "not told yet"
    with pytest.raises(OSError, match="not empty"):
        await second.files.rmdir(top(second), b"folder")


@pytest.mark.parametrize("members", [1, 2])
async def test_two_folders_moved_into_each_other_at_once_stay_reachable(home: Home, members: int) -> None:
    """`mv x/a y/b/` here, `mv y/b x/a/` there: one of them is done, the other is told at once that it is impossible."""
    first = await home.mount()
    second = await home.mount() if members == 1 else (await mount_of_bob(home))[0]
    above, moved = {}, {}
    for name in (b"a", b"b"):
        above[name] = (await first.files.make(top(first), b"above " + name, folder())).ino
        moved[name] = (await first.files.make(above[name], name, folder())).ino
        await create(first, moved[name], b"film")
    await first.settled()
    moves = await asyncio.gather(
        first.files.rename((above[b"a"], b"a"), (moved[b"b"], b"a"), 0),
        second.files.rename((above[b"b"], b"b"), (moved[b"a"], b"b"), 0),
        return_exceptions=True,
    )
    assert [type(outcome) for outcome in moves].count(OSError) == 1, moves
    outer, inner = (b"a", b"b") if isinstance(moves[0], OSError) else (b"b", b"a")
    for mount in (first, second):
        await mount.settled()
        assert names_in(mount, above[outer]) == [outer]
        assert names_in(mount, moved[outer]) == [inner, b"film"]
        assert names_in(mount, moved[inner]) == [b"film"]
        assert names_in(mount, above[inner]) == []


async def test_a_lease_with_unsent_changes_is_not_idle(home: Home) -> None:
    mount = await home.mount()
    made = await mount.files.make(top(mount), b"folder", folder())
    await create(mount, made.ino, b"file", b"data")
    nodes = made, mount.files.lookup(made.ino, b"file")
    assert not any(mount.writing.give_up_if_idle(node.store_id, node.number) for node in nodes)
    await mount.settled()
    assert all(mount.writing.give_up_if_idle(node.store_id, node.number) for node in nodes)
    home.coordinator.holders.clear()
    await create(mount, made.ino, b"next", b"data")
    assert (made.store_id, made.number) in home.coordinator.holders, "it asked again"


async def test_a_held_lease_costs_no_call(home: Home) -> None:
    mount = await home.mount()
    made = await mount.files.make(top(mount), b"folder", folder())
    await mount.settled()
    home.coordinator.reachable = True
    before = home.coordinator.submitted
    for number in range(100):
        with pytest.raises(NotFound):
            mount.files.lookup(made.ino, b"%d" % number)
        await create(mount, made.ino, b"%d" % number, b"data")
    assert home.coordinator.submitted == before, "nothing waited for the coordinator"
    await mount.settled()
    assert len(names_in(mount, made.ino)) == 100


# ------------------------------------------------------------ the coordinator is away


async def test_names_of_own_datastores_wait_for_the_coordinator_contents_do_not(home: Home) -> None:
    mount = await home.mount()
    made = await create(mount, top(mount), b"file", b"before")
    await mount.settled()
    home.coordinator.reachable = False
    opened = await mount.files.open(made.ino, os.O_WRONLY)
    await mount.files.write(opened.handle, 0, b"after!")
    await mount.files.set_attributes(made.ino, AttributeChange(mode=0o600))
    await mount.files.fsync(opened.handle)
    mount.files.flush(opened.handle)
    mount.files.release(opened.handle)
    reading = await mount.files.open(made.ino, os.O_RDONLY)
    assert await mount.files.read(reading.handle, 0, 100) == b"after!"
    mount.files.release(reading.handle)
    creating = asyncio.create_task(create(mount, top(mount), b"new"))
    for _ in range(100):
        await asyncio.sleep(0)
    assert not creating.done()
    home.coordinator.reachable = True
    await creating
    await mount.settled()
    node = home.names.tree.lookup(top(mount), b"file")
    assert (node.mode & 0o777, node.size_bytes) == (0o600, 6)


async def test_a_datastore_made_inside_a_known_folder_is_found(home: Home) -> None:
    """A mount knows all names of a folder it made; a new DataStore in there is none of its doing."""
    mount = await home.mount()
    made = await mount.files.make(top(mount), b"folder", folder())
    with pytest.raises(NotFound):
        mount.files.lookup(made.ino, b"inner")
    await mount.settled()
    datastores.create_datastore(home.coordinator.catalog.writer, b"/media/folder/inner", feed_pb2.MEDIA, 1, {})
    mount.writing.view.refresh()
    inner = mount.files.lookup(made.ino, b"inner")
    for refused in (
        mount.files.rename((top(mount), b"folder"), (top(mount), b"other"), 0),
        mount.files.rename((made.ino, b"inner"), (top(mount), b"other"), 0),
        mount.files.rmdir(made.ino, b"inner"),
    ):
        with pytest.raises(OSError, match="DataStore stands"):
            await refused
    with pytest.raises(OSError, match="within its DataStore"):
        await mount.files.rename((top(mount), b"folder"), (inner.ino, b"other"), 0)


async def test_what_the_kernel_was_told_under_a_lease_is_not_asked_again(home: Home) -> None:
    first, second = await home.mount(), await home.mount()
    made = await first.files.make(top(first), b"folder", folder())
    await first.settled()
    now = first.files._now()
    assert now - 10 < first.writing.view.leased.certain_since(made.ino) <= now, "before the lease it was anybody's"
    await create(second, made.ino, b"file")
    assert first.writing.view.leased.certain_since(made.ino) == inf


# ------------------------------------------------------------ another member's DataStore


@pytest.fixture
async def bob(home: Home) -> tuple[Mount, BobsCommitter]:
    return await mount_of_bob(home)


async def test_who_may_only_write_replaces_a_content_whole(
    bob: tuple[Mount, BobsCommitter], monkeypatch: pytest.MonkeyPatch
) -> None:
    """`cp` over a file: a refusal would come when the file is empty already."""
    mount, _ = bob
    node = await create(mount, top(mount), b"film", b"old" * 10_000)
    await mount.settled()
    reader = mount.files._files.reader
    monkeypatch.setattr(reader, "sources", Sources(reader.sources.open, may_read=lambda reference: False))
    with pytest.raises(Refused):
        await mount.files.open(node.ino, os.O_WRONLY)
    opened = await mount.files.open(node.ino, os.O_WRONLY | os.O_TRUNC)
    await mount.files.write(opened.handle, 0, b"new")
    mount.files.release(opened.handle)
    assert mount.files.getattr(node.ino).size_bytes == 3


async def test_exclusive_changes_are_asked_of_the_owner(home: Home, bob: tuple[Mount, BobsCommitter]) -> None:
    mount, committer = bob
    await create(mount, top(mount), b"file", b"text")
    assert committer.compare_and_set_calls == 1
    with pytest.raises(FileExistsError):
        await create(mount, top(mount), b"file")
    alice = await home.mount()
    await create(alice, top(alice), b"hers")
    await alice.settled()
    with pytest.raises(FileExistsError):
        await mount.files.make(top(mount), b"hers", folder())
    before = committer.compare_and_set_calls
    await create(mount, top(mount), b"any", flags=0)
    await mount.files.unlink(top(mount), b"any")
    assert committer.compare_and_set_calls == before, "what is not exclusive asks nobody"
    await mount.settled()
    assert names_in(mount, top(mount)) == [b"file", b"hers"]


async def test_a_name_that_was_just_renamed_away_is_reserved(bob: tuple[Mount, BobsCommitter]) -> None:
    mount, committer = bob
    parent = top(mount)
    first, _ = [await create(mount, parent, name, b"text", flags=0) for name in (b"first", b"twin")]
    await mount.settled()
    await mount.files.rename((parent, b"twin"), (parent, b"aside"), 0)
    with patch.object(committer, "reserve_name", return_value=True) as reserve:
        await mount.files.link(first.ino, parent, b"twin")
    await mount.files.unlink(parent, b"aside")
    await mount.settled()
    assert (committer.compare_and_set_calls, reserve.call_args.args[2].rename.to_name) == (0, b"aside")
    assert names_in(mount, parent) == [b"first", b"twin"]
    assert mount.files.lookup(parent, b"twin").ino == first.ino


async def test_a_reserved_name_is_made_from_the_journal(home: Home, bob: tuple[Mount, BobsCommitter]) -> None:
    """The owner is asked for the name alone; what is made then goes to her with all else, in its turn."""
    mount, committer = bob
    committer.reserves = True
    folder_ino = (await mount.files.make(top(mount), b"folder", folder())).ino
    file = await create(mount, top(mount), b"file", b"text")
    await mount.files.link(file.ino, top(mount), b"link")
    assert (committer.compare_and_set_calls, list(committer.reserved)) == (0, [b"folder", b"file", b"link"])
    assert names_in(mount, top(mount)) == [b"file", b"folder", b"link"]
    await mount.files.rmdir(top(mount), b"folder")
    again = await mount.files.make(top(mount), b"folder", folder())
    assert committer.compare_and_set_calls == 1, "its removal is still on the way"
    assert again.ino != folder_ino
    await mount.settled()
    assert [name for name, _ in home.names.tree.list(top(mount))] == [b"file", b"folder", b"link"]


async def test_a_name_that_is_taken_meanwhile_is_given_up(bob: tuple[Mount, BobsCommitter]) -> None:
    """By another program of the same mount, which does not ask for it exclusively."""
    mount, committer = bob
    committer.reserves = True
    committer.meanwhile = lambda: create(mount, top(mount), b"name", flags=0)
    with pytest.raises(FileExistsError):
        await mount.files.make(top(mount), b"name", folder())
    assert not committer.reserved
    await mount.settled()
    assert names_in(mount, top(mount)) == [b"name"]


async def test_what_stands_in_the_way_is_seen_then(home: Home, bob: tuple[Mount, BobsCommitter]) -> None:
    """Another home has made the folder, and its entry is still on the way: `mkdir -p` looks for it when it is told."""
    mount, committer = bob
    alice = await home.mount()
    arriving: list[asyncio.Task[Node]] = []

    async def submit(*operations: object, compare_and_set: bool) -> list[submit_pb2.OperationOutcome]:
        arriving.append(asyncio.create_task(alice.files.make(top(alice), b"metadata", folder())))
        return [submit_pb2.OperationOutcome(outcome=submit_pb2.MISSED, errno=errno.EEXIST)]

    committer.submit = submit  # type: ignore[assignment]
    with pytest.raises(FileExistsError):
        await mount.files.make(top(mount), b"metadata", folder())
    assert arriving[0].done()
    assert names_in(mount, top(mount)) == [b"metadata"]


async def test_with_the_owner_away_everything_goes_on(home: Home, bob: tuple[Mount, BobsCommitter]) -> None:
    mount, committer = bob
    await create(mount, top(mount), b"first", b"1")
    await mount.settled()
    committer.owner_away = True
    made = await mount.files.make(top(mount), b"folder", folder())
    await create(mount, made.ino, b"file", b"text")
    await mount.files.rename((top(mount), b"first"), (made.ino, b"second"), 1)
    assert names_in(mount, made.ino) == [b"file", b"second"]
    with pytest.raises(FileExistsError):
        await create(mount, made.ino, b"file")
    committer.owner_away = False
    await mount.settled()
    assert [name for name, _ in home.names.tree.list(made.ino)] == [b"file", b"second"]


@pytest.mark.parametrize("entry_arrives", [False, True])
@pytest.mark.parametrize("change", ["mkdir", "link", "rename"])
async def test_a_change_whose_answer_is_lost_is_done_once(
    home: Home, bob: tuple[Mount, BobsCommitter], change: str, entry_arrives: bool
) -> None:
    """The owner commits it, and the line breaks. Its entry comes at once, or when the change is sent again."""
    mount, committer = bob
    file = await create(mount, top(mount), b"file")
    await mount.settled()
    submit, lost, outcomes = committer.submit, [], []

    async def losing(store_id, operations, *, compare_and_set):
        if compare_and_set:
            if entry_arrives:
                await submit(store_id, operations, compare_and_set=True)
            else:
                lost.extend(operations)
            raise Unreachable("no answer")
        outcomes.extend(await submit(store_id, [*lost, *operations], compare_and_set=False))
        return outcomes[len(lost) :]

    committer.submit = losing
    if change == "mkdir":
        await mount.files.make(top(mount), b"new", folder())
    elif change == "link":
        await mount.files.link(file.ino, top(mount), b"new")
    else:
        await mount.files.rename((top(mount), b"file"), (top(mount), b"new"), RENAME_NO_REPLACE)
    await mount.settled()
    assert all(one.outcome == submit_pb2.APPLIED for one in outcomes)
    assert names_in(mount, top(mount)) == ([b"new"] if change == "rename" else [b"file", b"new"])


async def test_a_change_without_an_answer_does_not_meet_its_own_entry(bob: tuple[Mount, BobsCommitter]) -> None:
    """The entry reaches the database just after the mount has looked for it."""
    mount, committer = bob
    committed, writer = mount.writing.view.committed, committer.coordinator.catalog.writer
    has_change = committed.has_change

    def look_and_commit(operation_id):
        found = has_change(operation_id)
        commit_operations(writer, *submit.call_args.args, actor_domain=BOB, now=0, compare_and_set=True)
        return found

    with (
        patch.object(committer, "submit", side_effect=Unreachable("no answer")) as submit,
        patch.object(committed, "has_change", look_and_commit),
    ):
        await mount.files.make(top(mount), b"new", folder())
    await mount.settled()
    assert names_in(mount, top(mount)) == [b"new"]


async def test_a_folder_that_was_shown_from_memory_goes_when_a_command_removes_it(
    bob: tuple[Mount, BobsCommitter],
) -> None:
    mount, committer = bob
    applied = [submit_pb2.OperationOutcome(outcome=submit_pb2.APPLIED)]
    with patch.object(committer, "submit", AsyncMock(return_value=applied)) as submit:
        made = await mount.files.make(top(mount), b"folder", folder())
    store_id, (creation,) = submit.call_args.args
    removal = submit_pb2.StagedOperation(
        operation={
            "id": {"writer": BOB, "random": bytes(16)},
            "actor": creation.operation.actor,
            "unlink": {"parent": 1, "name": b"folder", "inode": made.number},
        }
    )
    await committer.submit(store_id, [creation, removal], compare_and_set=False)
    await mount.writing.flush_paths(control_pb2.FlushMountsRequest(changed_names=[b"folder"]))
    assert names_in(mount, top(mount)) == []


async def test_a_folder_that_was_shown_from_memory_keeps_its_files(bob: tuple[Mount, BobsCommitter]) -> None:
    """A file in it reaches the database before the mount looks whether the folder has."""
    mount, committer = bob
    submit, committed = committer.submit, []

    async def ahead_of_the_database(store_id, operations, *, compare_and_set):
        if compare_and_set:
            committed.extend(operations)
            return [submit_pb2.OperationOutcome(outcome=submit_pb2.APPLIED)]
        return (await submit(store_id, [*committed, *operations], compare_and_set=False))[len(committed) :]

    committer.submit = ahead_of_the_database
    made = await mount.files.make(top(mount), b"folder", folder())
    await create(mount, made.ino, b"file", b"text", flags=0)
    await mount.settled()
    assert names_in(mount, made.ino) == [b"file"]


@pytest.mark.parametrize("way", ["removed", "replaced"])
@pytest.mark.parametrize("size", [10, 100_000])
async def test_what_the_owner_changed_is_not_lost_with_what_it_replaced(
    home: Home, bob: tuple[Mount, BobsCommitter], way: str, size: int
) -> None:
    """Bob removes a file, or saves it by renames, while alice is away; she changed it before she hears of that. His
    last version is kept beside hers, once."""
    (mount, committer), alices = bob, await home.mount()
    film = await create(alices, top(alices), b"film", b"1" * size)
    await create(alices, top(alices), b"other", b"1" * size)
    await alices.settled()
    committer.owner_away = True
    for name in (b"film", b"other"):
        for data in (b"bob's first", b"bob's second", b"bob's") if way == "replaced" else ():
            await create(mount, top(mount), b"saving", data)
            await mount.files.rename((top(mount), b"saving"), (top(mount), name), 0)
        if way == "removed":
            await mount.files.unlink(top(mount), name)
    opened = await alices.files.open(film.ino, os.O_WRONLY)
    await alices.files.write(opened.handle, 0, b"2" * size)
    alices.files.flush(opened.handle)
    alices.files.release(opened.handle)
    await alices.settled()
    committer.owner_away = False
    await mount.settled()
    assert await read_all(alices, alices.files.lookup(top(alices), b"film").ino) == b"2" * size
    kept = [name for name in names_in(alices, top(alices)) if name != b"film"]
    contents = [await read_all(alices, alices.files.lookup(top(alices), name).ino) for name in kept]
    assert contents == ([b"bob's"] * 2 if way == "replaced" else [])


async def test_without_write_nothing_is_changed(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    committer = BobsCommitter(home.coordinator)
    monkeypatch.setattr(committer, "may_write", lambda store, path: False)
    mount = await home.mount(committer, BOB)
    for refused in (
        mount.files.make(top(mount), b"folder", folder()),
        mount.files.set_attributes(top(mount), AttributeChange(mode=0o700)),
        mount.files.setxattr(top(mount), b"user.a", b"1"),
    ):
        with pytest.raises(Refused):
            await refused
    with pytest.raises(PermissionError):
        await mount.files.make(mount.files.root_ino, b"folder", folder())


async def test_write_in_one_folder_gives_none_at_the_top(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    """The top of a DataStore has no name in it, like a removed file, for which WRITE anywhere is enough."""
    committer = BobsCommitter(home.coordinator)
    monkeypatch.setattr(committer, "may_write", lambda store, path: path in (None, b"inbox"))
    mount = await home.mount(committer, BOB)
    with pytest.raises(Refused):
        await mount.files.set_attributes(top(mount), AttributeChange(mtime_ns=1))
    with pytest.raises(Refused):
        await create(mount, top(mount), b"file", flags=0)


async def test_a_refused_change_is_taken_back(home: Home, bob: tuple[Mount, BobsCommitter]) -> None:
    """Bob lost WRITE while his change was on its way: the owner refuses, and the tree shows what is."""
    mount, committer = bob
    committer.owner_away = True
    await mount.files.make(top(mount), b"folder", folder())
    assert names_in(mount, top(mount)) == [b"folder"]
    for grant in home.coordinator.catalog.reader.grants(home.coordinator.catalog.reader.datastores()[0].feed_id):
        withdrawal = feed_pb2.MemberOperation(grant_withdrawal=feed_pb2.GrantWithdrawal(grant_id=grant.id))
        withdrawal.id.CopyFrom(feed_pb2.OperationId(writer=ALICE, random=os.urandom(16)))
        home.coordinator.catalog.writer.append_member([withdrawal])
    committer.owner_away = False
    await mount.settled()
    assert names_in(mount, top(mount)) == []
    with pytest.raises(CollectiveError):
        mount.files.lookup(top(mount), b"folder")


async def test_the_first_new_file_waits_for_a_coordinator_that_restarts(home: Home) -> None:
    """A mount that made no file yet has no inode numbers in stock, and asks again until it gets some."""
    mount = await home.mount()
    home.coordinator.reachable = False
    waiting = asyncio.create_task(create(mount, top(mount), b"first"))
    await asyncio.wait({waiting}, timeout=0.1)
    assert not waiting.done()
    home.coordinator.reachable = True
    await waiting
    await mount.settled()
    assert names_in(mount, top(mount)) == [b"first"]


async def test_a_waiting_change_ends_with_its_caller(home: Home) -> None:
    """The coordinator never comes back: the caller's deadline ends the wait, and nothing is left behind."""
    mount = await home.mount()
    await create(mount, top(mount), b"file")
    home.coordinator.reachable = False
    waiting = asyncio.create_task(create(mount, top(mount), b"new"))
    await until(lambda: not waiting.done())
    waiting.cancel()
    await asyncio.wait({waiting})
    home.coordinator.reachable = True
    await mount.settled()
    assert names_in(mount, top(mount)) == [b"file"]


async def test_fsync_of_a_backup_waits_for_the_second_home_and_says_when_there_is_none(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Small and large alike; without a second home, or without one's own coordinator, what survives a power failure is
    enough, at once, and the mount's trouble tells of it until an fsync reaches both again."""
    monkeypatch.setattr("collective.mount.files.file_contents.LEVEL_SECONDS", 1000.0)
    datastores.create_datastore(home.coordinator.catalog.writer, b"/backups", feed_pb2.BACKUP, 2, {})
    mount = await home.mount()
    asked: list[bytes] = []
    level = "two"

    async def await_level(store_id: bytes, version_id: bytes, wanted: str, timeout_seconds: float) -> str:
        asked.append(version_id)
        return level

    monkeypatch.setattr(mount.committer, "await_level", await_level)
    folder = mount.files.lookup(mount.files.root_ino, b"backups").ino

    async def save(name: bytes, size: int) -> None:
        opened, _ = await mount.files.create(folder, name, file(), os.O_WRONLY)
        await mount.files.write(opened.handle, 0, os.urandom(size))
        await mount.files.fsync(opened.handle)
        mount.files.release(opened.handle)

    await save(b"small", 100)
    await save(b"large", 100_000)
    assert [bool(version_id) for version_id in asked] == [False, True]
    assert mount.writing.trouble == ""
    level = "local"
    await save(b"alone", 100)
    assert mount.writing.trouble == "the last fsync in /backups ended without a second copy"
    opened, _ = await mount.files.create(folder, b"away", file(), os.O_WRONLY)
    home.coordinator.reachable = False
    await mount.files.write(opened.handle, 0, b"x")
    await mount.files.fsync(opened.handle)
    home.coordinator.reachable = True
    await mount.settled()
    assert mount.writing.trouble == "the last 2 fsyncs in /backups ended without a second copy"
    level = "two"
    await mount.files.fsync(opened.handle)
    assert mount.writing.trouble == ""


async def test_fsync_waits_for_no_file_of_another_datastore(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each DataStore counts its inodes from the same number on; the film's upload fails, the backup's does not."""
    datastores.create_datastore(home.coordinator.catalog.writer, b"/backups", feed_pb2.BACKUP, 2, {})
    monkeypatch.setattr("collective.mount.files.file_contents.LEVEL_SECONDS", 1.0)
    mount = await home.mount()

    async def upload(content: object) -> None:
        raise Unreachable("the node is away")

    with monkeypatch.context() as patched:
        patched.setattr(mount.committer, "upload", upload)
        film = await create(mount, top(mount), b"film", b"x" * 100_000)
        backups = mount.files.lookup(mount.files.root_ino, b"backups").ino
        opened, saved = await mount.files.create(backups, b"saved", file(), os.O_WRONLY)
        assert saved.number == film.number
        await mount.files.write(opened.handle, 0, b"small")
        await mount.files.fsync(opened.handle)
    await mount.settled()
    assert mount.writing.trouble == ""


async def test_the_trash_lies_in_a_datastore_that_takes_and_removes_files(home: Home) -> None:
    """File managers make a note in the trash first, and remove it when the file is put back: neither a deleted
    DataStore nor an append-only one does for both."""
    limits = control_pb2.DataStoreLimits(append_only=True)
    datastores.configure_datastore(
        home.coordinator.catalog.writer,
        control_pb2.CreateDataStoreRequest(path=b"/kept", strategy=feed_pb2.MEDIA, replicas=1, limits=limits),
    )
    datastores.create_datastore(home.coordinator.catalog.writer, b"/old", feed_pb2.MEDIA, 1, {})
    delete_datastore(home.coordinator.catalog.writer, b"/old")
    mount = await home.mount()
    folder = mount.files.root_ino
    for name in (b".Trash-1000", b"info"):
        folder = mount.files.lookup(folder, name).ino
    opened, _ = await mount.files.create(folder, b"film.trashinfo", file(), os.O_WRONLY)
    await mount.files.write(opened.handle, 0, b"[Trash Info]\n")
    mount.files.release(opened.handle)
    assert names_in(mount, folder) == [b"film.trashinfo"]
    await mount.settled()
    await mount.files.unlink(folder, b"film.trashinfo")
    assert names_in(mount, folder) == []


# ------------------------------------------------------------ a full storage


class SmallCommitter(MemoryCommitter):
    """The home's nodes have so much room."""

    free_bytes = 1 << 39

    def space(self) -> Space:
        return Space(1 << 40, self.free_bytes, time.monotonic())


async def test_an_editor_that_cannot_save_has_not_emptied_the_file(home: Home) -> None:
    """Programs empty a file, then write it: the first is refused where there is no room for the second."""
    committer = SmallCommitter(home.coordinator)
    mount = await home.mount(committer)
    novel, note = [await create(mount, top(mount), name, name * 1000) for name in (b"long novel", b"nb")]
    await mount.settled()
    committer.free_bytes = 15_000
    for flags in (os.O_WRONLY | os.O_TRUNC, os.O_RDWR | os.O_TRUNC):
        with pytest.raises(Full):
            await mount.files.open(novel.ino, flags)
    with pytest.raises(Full):
        await mount.files.set_attributes(novel.ino, AttributeChange(size_bytes=0))
    assert await read_all(mount, novel.ino) == b"long novel" * 1000
    mount.files.release((await mount.files.open(note.ino, os.O_WRONLY | os.O_TRUNC)).handle)  # takes no room
    await mount.files.unlink(top(mount), b"nb")
    committer.free_bytes = 25_000
    opened = await mount.files.open(novel.ino, os.O_WRONLY | os.O_TRUNC)
    await mount.files.write(opened.handle, 0, b"longer novel" * 1000)
    mount.files.release(opened.handle)
    assert await read_all(mount, novel.ino) == b"longer novel" * 1000


async def test_room_is_reserved_without_a_byte_for_each_block(home: Home) -> None:
    """The C library writes a zero into each block of a file that a download manager reserves. The journal keeps one
    record of them, the nodes must have the room, and what is written into the file later stays."""
    committer = SmallCommitter(home.coordinator)
    mount = await home.mount(committer)
    film = await create(mount, top(mount), b"film", b"begin")
    await mount.settled()
    committer.free_bytes = 500_000
    handle = (await mount.files.open(film.ino, os.O_RDWR)).handle
    records = []
    for end in range(4096, 400 * 4096, 4096):
        if end > committer.free_bytes:
            with pytest.raises(Full):
                await mount.files.write(handle, end - 1, b"\0")
            break
        await mount.files.write(handle, end - 1, b"\0")
        records.append(mount.writing.journal.unsettled_count)
    assert max(records) <= 2, "a record of what the file was, one of its size"
    size = mount.files.getattr(film.ino).size_bytes
    assert size == len(records) * 4096
    await mount.files.write(handle, 50_000, b"scene")
    await mount.files.write(handle, 50_001, b"\0")  # no room is reserved where something stands
    await mount.files.write(handle, size + 100_000, b"\0")  # a file with holes needs none …
    await mount.files.write(handle, size + 50_000, b"\0")  # … nor what is written there
    mount.files.release(handle)
    await mount.settled()
    expected = bytearray(size + 100_001)
    expected[:5], expected[50_000:50_005] = b"begin", b"s\0ene"
    assert (await home.mount()).files.getattr(film.ino).size_bytes == len(expected)
    assert await read_all(mount, film.ino) == expected


async def test_zeros_that_find_no_room_leave_the_file_to_others(home: Home) -> None:
    """Nothing was changed here, so what another mount writes then is seen."""
    committer = SmallCommitter(home.coordinator)
    one, two = await home.mount(committer), await home.mount()
    film = await create(one, top(one), b"film", b"begin")
    await one.settled()
    committer.free_bytes = 1000
    handle = (await one.files.open(film.ino, os.O_WRONLY)).handle
    with pytest.raises(Full):
        await one.files.write(handle, 5, bytes(100_000))
    one.files.release(handle)
    async with asyncio.timeout(5):
        await two.files.write((await two.files.open(film.ino, os.O_WRONLY)).handle, 5, b" and end")
    await two.settled()
    assert await read_all(one, film.ino) == b"begin and end"


async def test_who_reads_a_database_elsewhere_takes_no_log_from_who_uses_it(home: Home) -> None:
    """Whoever closes one in WAL mode as the last, as far as he sees, removes its log and the memory beside it."""
    writing, reading = await home.mount(), await home.mount()
    place = top(writing)
    log, memory = b"library.db-wal", b"library.db-shm"
    database = await create(writing, place, b"library.db", b"pages")
    await writing.settled()
    for mount in (writing, reading):
        await mount.files.open(database.ino, os.O_RDONLY)
    open_log = (await writing.files.create(place, log, file(), os.O_RDWR))[0].handle
    await writing.files.write(open_log, 0, b"commits")
    shared = (await writing.files.create(place, memory, file(), os.O_RDWR))[0].handle
    await writing.files.write(shared, 0, b"index")
    await submitted(writing.writing.write_back)
    reading.files._files.is_locked = lambda ino: True
    assert [reading.files.lookup(place, name).size_bytes for name in (log, memory)] == [0, 0]
    own = (await reading.files.open(reading.files.lookup(place, memory).ino, os.O_RDWR)).handle
    await reading.files.write(own, 0, b"another index")
    for name in (log, memory):
        with pytest.raises(OSError) as refused:  # noqa: PT011
            await reading.files.unlink(place, name)
        assert refused.value.errno == errno.EBUSY
    assert bytes(await writing.files.read(open_log, 0, 100)) == b"commits"
    assert bytes(await writing.files.read(shared, 0, 100)) == b"index"
    reading.files.release(own)
    writing.files._files.is_locked = lambda ino: True
    for name, handle in ((log, open_log), (memory, shared)):
        writing.files.release(handle)
        await writing.files.unlink(place, name)
    assert names_in(writing, place) == [b"library.db"]


# ------------------------------------------------------------ what the kernel is made to drop


async def test_a_direct_write_leaves_no_page_that_was_read_before(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    """Databases and virtual machines write past the kernel's pages, which may be of before. A write ends also while the
    kernel still waits for such a page: the request for it may stand behind the write."""
    mount = await home.mount()
    disk = await create(mount, top(mount), b"disk", b"old" * 1000)
    dropped: list[Invalidation] = []
    kernel_answers = asyncio.Event()
    kernel_answers.set()

    async def invalidate(stale: Invalidation) -> None:
        await kernel_answers.wait()
        dropped.append(stale)

    monkeypatch.setattr(mount.writing.files, "invalidate", invalidate)
    machine = (await mount.files.open(disk.ino, os.O_RDWR | os.O_DIRECT)).handle
    copying = (await mount.files.open(disk.ino, os.O_RDONLY)).handle
    await mount.files.read(machine, 0, 4096)
    await mount.files.write(machine, 0, b"new")
    assert not dropped
    await mount.files.read(copying, 0, 4096)
    await mount.files.write(machine, 4096, b"behind what was read")
    assert not dropped
    await mount.files.write(machine, 0, b"new")
    await mount.files.write(machine, 3, b"new")
    assert dropped == [Invalidation(disk.ino)]
    await mount.files.read(copying, 0, 4096)
    kernel_answers.clear()
    await mount.files.write(machine, 0, b"one")
    assert len(dropped) == 1
    kernel_answers.set()
    await until(lambda: len(dropped) == 2)
    for handle in (machine, copying):
        mount.files.release(handle)


async def test_a_name_that_is_being_created_is_not_taken_back(
    home: Home, bob: tuple[Mount, BobsCommitter], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel keeps a folder locked while it creates a name there, so it cannot forget one in it before it has its
    answer: whoever made it wait for that held up the folder for ever."""
    alice, (mount, _) = await home.mount(), bob
    await create(alice, top(alice), b"state", b"first")
    await alice.settled()
    note_invalidated: list[Invalidation] = []

    async def invalidate(stale: Invalidation) -> None:
        note_invalidated.append(stale)

    async def replaced_meanwhile(directory: int) -> None:
        await create(alice, top(alice), b"new", b"second")
        await alice.files.rename((top(alice), b"new"), (top(alice), b"state"), 0)
        await alice.settled()

    monkeypatch.setattr(mount.writing.files, "invalidate", invalidate)
    monkeypatch.setattr(mount.files._changes, "refresh_names", replaced_meanwhile)
    opened, _ = await mount.files.create(top(mount), b"state", file(), os.O_WRONLY)
    mount.files.release(opened.handle)
    assert not note_invalidated


async def test_one_new_lookup_suffices_after_a_known_file_was_moved_over_another(home: Home) -> None:
    one, two = await home.mount(), await home.mount()
    for name in (b"a", b"b"):
        await create(two, top(two), name, name)
    await two.settled()
    moved, replaced = (one.files.lookup(top(one), name).ino for name in (b"a", b"b"))
    await two.files.rename((top(two), b"a"), (top(two), b"b"), 0)

    async def invalidate(stale: Invalidation) -> None:
        one.files._kernel_cache.note_invalidated([stale], one.files._now())

    one.writing.files.invalidate = invalidate
    with pytest.raises(OSError, match="another file"):
        await one.files.open(replaced, os.O_WRONLY | os.O_TRUNC)
    assert one.files.lookup(top(one), b"b").ino == moved
    one.files.release((await one.files.open(moved, os.O_WRONLY | os.O_TRUNC)).handle)


async def test_a_late_request_for_a_rotated_file_does_not_fail_the_retry_of_another(home: Home) -> None:
    """Both have walked the path to the old log. The kernel retries each only once."""
    one, two = await home.mount(), await home.mount()
    await create(two, top(two), b"log", b"old")
    await two.settled()
    old = one.files.lookup(top(one), b"log").ino
    await two.files.rename((top(two), b"log"), (top(two), b"log.1"), 0)
    await create(two, top(two), b"log", b"new")
    await two.settled()

    async def invalidate(stale: Invalidation) -> None:
        one.files._kernel_cache.note_invalidated([stale], one.files._now())

    one.writing.files.invalidate = invalidate
    new = one.files.lookup(top(one), b"log", thread=7).ino
    with pytest.raises(OSError, match="another file"):
        await one.files.check_name(old, os.O_TRUNC, 8)
    await one.files.check_name(new, os.O_TRUNC, 7)


@pytest.mark.parametrize("flags", [os.O_RDONLY, os.O_WRONLY])
@pytest.mark.parametrize("is_open", [False, True])
async def test_a_file_that_is_removed_during_its_open(home: Home, flags: int, is_open: bool) -> None:
    """Only another handle keeps its unsent content. Without one the kernel has to look the name up again."""
    mount = await home.mount()
    node = await create(mount, top(mount), b"log", b"sent, ")
    await mount.settled()
    await create(mount, top(mount), b"log", b"unsent", os.O_APPEND)
    await mount.files.rename((top(mount), b"log"), (top(mount), b"log.1"), 0)  # its upload outlasts the removal
    if is_open:
        await mount.files.open(node.ino, os.O_RDONLY)

    async def removed_meanwhile(node: Node) -> bool:
        del mount.writing.files.wait_for_invalidations
        await mount.files.unlink(top(mount), b"log.1")
        return True

    mount.writing.files.wait_for_invalidations = removed_meanwhile
    if is_open:
        opened = await mount.files.open(node.ino, flags)
        assert await mount.files.read(opened.handle, 0, 99) == b"sent, unsent"
    else:
        with pytest.raises(OSError, match="removed") as refused:
            await mount.files.open(node.ino, flags)
        assert refused.value.errno == errno.ESTALE


async def test_a_file_is_gone_before_its_replacement_is_sent(home: Home) -> None:
    """Else a request for it gets ENOENT, and the kernel does not look the name up again."""
    mount = await home.mount()
    old = await create(mount, top(mount), b"state")
    await create(mount, top(mount), b"new")
    assert not mount.files.is_gone(old.ino)
    await mount.files.rename((top(mount), b"new"), (top(mount), b"state"), 0)
    assert mount.files.is_gone(old.ino)


@pytest.mark.parametrize("appends", [True, False])
async def test_a_file_is_emptied_before_or_after_an_append_or_a_punched_hole(home: Home, appends: bool) -> None:
    mount = await home.mount()
    log = await create(mount, top(mount), b"log", b"old" * (1 << 20))
    opened = await mount.files.open(log.ino, os.O_WRONLY | os.O_APPEND)
    if appends:
        change = mount.files.write(opened.handle, 3 << 20, b"x" * THREAD_BYTES)
    else:
        change = mount.files.preallocate(log.ino, PUNCH_HOLE | KEEP_SIZE, 0, 3 << 20)
    await asyncio.gather(change, mount.files.open(log.ino, os.O_WRONLY | os.O_TRUNC))
    assert mount.files.getattr(log.ino).size_bytes in (0, THREAD_BYTES)


async def test_an_append_that_a_truncation_overtook_is_not_taken_for_a_mapped_page(home: Home) -> None:
    mount = await home.mount()
    log = await create(mount, top(mount), b"log", b"x" * 4096)
    opened = await mount.files.open(log.ino, os.O_RDWR | os.O_APPEND)
    await mount.files.open(log.ino, os.O_WRONLY | os.O_TRUNC)
    await mount.files.write(opened.handle, 4096, b"line", appends=True)
    assert await read_all(mount, log.ino) == b"line"


async def test_the_retry_of_a_stat_gets_the_symbolic_link_that_it_found(home: Home) -> None:
    mount = await home.mount()
    await mount.files.make(top(mount), b"current", NewInode(stat.S_IFLNK | 0o777, 0, 0, 0, b"target"))
    mount.files.again.begin(7)
    link = mount.files.lookup(top(mount), b"current", 7)
    await mount.files.unlink(top(mount), b"current")
    assert mount.files.getattr(link.ino, 7).mode == link.mode
    with pytest.raises(NotFound):
        mount.files.getattr(link.ino, 8)


async def test_a_new_file_that_is_written_again_is_leased(home: Home) -> None:
    """Its first content goes with its create, which therefore brings no lease."""
    one, two = await home.mount(), await home.mount()
    await create(one, top(one), b"log", b"1")
    log = await one.files.open(one.files.lookup(top(one), b"log").ino, os.O_WRONLY)
    await one.files.write(log.handle, 1, b"2")
    await create(two, top(two), b"log", b"3", os.O_APPEND)
    one.files.release(log.handle)
    await two.settled()
    await one.settled()
    assert len(names_in(one, top(one))) == 1
    assert await read_all(one, one.files.lookup(top(one), b"log").ino) == b"123"


@pytest.mark.parametrize("by_descriptor", [False, True])
async def test_a_moved_file_is_not_emptied_by_a_name_that_the_kernel_has_just_dropped(
    home: Home, by_descriptor: bool
) -> None:
    """Two programs have walked the old path, and their requests arrive after the invalidation."""
    one, two = await home.mount(), await home.mount()
    await create(two, top(two), b"log", b"kept")
    await two.settled()
    ino = one.files.lookup(top(one), b"log").ino
    await two.files.rename((top(two), b"log"), (top(two), b"log.old"), 0)
    await two.settled()
    one.files._kernel_cache.note_invalidated([Invalidation(top(one), b"log")], one.files._now())
    for thread in (7, 8):
        with pytest.raises(OSError, match="another file"):
            await one.files.open(ino, os.O_WRONLY | os.O_TRUNC, thread=thread)
    assert await read_all(one, ino) == b"kept"

    if not by_descriptor:
        one.files.lookup(top(one), b"log.old", thread=9)
    opened = await one.files.open(ino, os.O_WRONLY | os.O_TRUNC, thread=7 if by_descriptor else 9)
    one.files.release(opened.handle)
    assert one.files.getattr(ino).size_bytes == 0


# ------------------------------------------------------------ names that never rest


async def test_what_the_kernel_looked_up_a_second_time_can_be_opened(home: Home) -> None:
    """It looks again once. When another mount replaces the file by then as well, the program gets the one in between,
    as on a disk; all others get the present one."""
    reading, writing = await home.mount(), await home.mount()
    folder_ino = top(reading)

    async def replace(number: int) -> None:
        new = await create(writing, folder_ino, b"new", b"state %d" % number)
        await writing.files.setxattr(new.ino, b"user.number", b"%d" % number)
        await writing.files.make(folder_ino, b"new link", NewInode(stat.S_IFLNK | 0o777, 0, 0, 0, b"%d" % number))
        for name in (b"state", b"link"):
            source = b"new" if name == b"state" else b"new link"
            await writing.files.rename((folder_ino, source), (folder_ino, name), 0)
        await writing.settled()

    await replace(1)
    first = reading.files.lookup(folder_ino, b"state")
    await replace(2)
    with pytest.raises((NotFound, OSError)):
        await reading.files.open(first.ino, os.O_RDONLY)
    reading.files.again.begin(thread := 7)
    second, link = (reading.files.lookup(folder_ino, name, thread) for name in (b"state", b"link"))
    await replace(3)
    assert reading.files.getattr(second.ino).size_bytes == 7
    assert reading.files.getxattr(second.ino, b"user.number", thread) == b"2"
    assert reading.files.readlink(link.ino, thread) == b"2"
    with pytest.raises((NotFound, OSError)):
        await reading.files.open(second.ino, os.O_RDONLY, thread=8)
    opened = await reading.files.open(second.ino, os.O_RDONLY, thread=thread)
    assert bytes(await reading.files.read(opened.handle, 0, 100)) == b"state 2"
    reading.files.release(opened.handle)
    with pytest.raises((NotFound, OSError)):
        await reading.files.open(second.ino, os.O_RDONLY, thread=thread)
    assert await read_all(reading, reading.files.lookup(folder_ino, b"state").ino) == b"state 3"


async def test_a_mount_starts_though_its_journal_names_a_datastore_that_is_not_known(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The database came from an older copy. The change waits in the journal until its DataStore is back."""
    unknown = b"u" * 32
    journals = JournalFolder(home.folder / "journals-1", SETTINGS, b"boot", SILENT)
    journal = await journals.open(Path("/mnt"))
    journal.append_operation(unknown, feed_pb2.TreeOperation(unlink=feed_pb2.Unlink(parent=1, name=b"file", inode=2)))
    await journal.close()
    journals.release()
    monkeypatch.setattr("collective.mount.writer.DRAIN_SECONDS", 0.0)
    async with mount_in_memory(home.coordinator, home.names, home.folder / "journals-1") as mount:
        assert names_in(mount, top(mount)) == []
        assert len(mount.writing.unsent(10)) == 1


async def test_the_list_of_unsent_changes_looks_up_each_folder_once(home: Home) -> None:
    """It is made every second, also while `rm -r` climbs out of a deep tree."""
    mount, depth = await home.mount(), 30
    folders = [top(mount)]
    for _ in range(depth):
        folders.append((await mount.writing.changes.make(folders[-1], b"d", NewInode(stat.S_IFDIR | 0o755, 0, 0))).ino)
    await mount.settled()
    for parent in reversed(folders[:-1]):
        await mount.files.rmdir(parent, b"d")
    with patch.object(mount.writing.view, "place_of", wraps=mount.writing.view.place_of) as asked:
        listed = mount.writing.unsent(depth)
    assert [one.path for one in listed] == ["/media" + "/d" * level for level in range(depth, 0, -1)]
    assert asked.call_count < depth


async def test_fsync_works_on_an_open_file_that_another_mount_removed(home: Home) -> None:
    """As on a disk. Editors and databases take an error there for a failing one."""
    one, other = await home.mount(), await home.mount()
    opened, _ = await one.files.create(top(one), b"file", file(), os.O_RDWR)
    await one.files.write(opened.handle, 0, b"kept")
    await one.settled()
    assert await one.files.read(opened.handle, 0, 10) == b"kept"
    await other.files.unlink(top(other), b"file")
    await other.settled()
    await one.files.fsync(opened.handle)
    assert await one.files.read(opened.handle, 0, 10) == b"kept"


# ------------------------------------------------------------ what reaches the library


@pytest.mark.parametrize("neighbour", [b"other", b"test"])
async def test_a_file_that_is_only_named_like_shared_memory_keeps_its_content(home: Home, neighbour: bytes) -> None:
    mount = await home.mount()
    await create(mount, top(mount), neighbour, b"a program")
    await create(mount, top(mount), b"test-shm", b"another one")
    await mount.settled()
    assert stored(home, mount)[b"test-shm"] == b"another one"


async def test_a_change_of_names_fails_when_the_journals_disk_is_full(home: Home) -> None:
    mount = await home.mount()
    failures = [OSError(errno.ENOSPC, "full")] * 100 + [AssertionError("it is retried without end")]
    with patch("os.pwritev", side_effect=failures), pytest.raises(Full):
        await mount.files.make(top(mount), b"folder", folder())
    await mount.files.make(top(mount), b"folder", folder())


async def test_an_append_after_chmod_keeps_what_another_mount_appended(home: Home) -> None:
    one, other = await home.mount(), await home.mount()
    log = await create(one, top(one), b"log", b"one\n")
    await one.settled()
    with patch.object(one.committer, "submit", side_effect=Unreachable("busy")):
        await one.files.set_attributes(log.ino, AttributeChange(mode=0o600))
        await write_log(other, os.O_APPEND, 4, b"two\n")
        await create(one, top(one), b"log", b"three\n", os.O_APPEND)
    await one.settled()
    assert stored(home, one) == {b"log": b"one\ntwo\nthree\n"}


async def test_an_append_after_chmod_keeps_what_another_home_appended(home: Home) -> None:
    (mount, committer), alices = await mount_of_bob(home), await home.mount()
    log = await create(mount, top(mount), b"log", b"one")
    await mount.settled()
    await write_log(mount, os.O_APPEND, 3, b"\n")
    home.coordinator.holders.clear()
    committer.owner_away = True
    await mount.files.set_attributes(log.ino, AttributeChange(mode=0o600))
    await write_log(alices, os.O_APPEND, 4, b"two\n")
    await create(mount, top(mount), b"log", b"three\n", os.O_APPEND)
    committer.owner_away = False
    await mount.settled()
    assert stored(home, alices) == {b"log": b"one\ntwo\nthree\n"}


async def test_a_rename_over_a_file_whose_chmod_is_unsent_is_no_conflict(home: Home) -> None:
    one, other = await home.mount(), await home.mount()
    log = await create(one, top(one), b"log", b"one\n")
    async with held_uploads(one):
        await create(one, top(one), b"tmp", LOG)
        await one.files.set_attributes(log.ino, AttributeChange(mode=0o600))
        await submitted(one.writing.write_back)
        await other.files.set_attributes(log.ino, AttributeChange(size_bytes=2))
        await one.files.rename((top(one), b"tmp"), (top(one), b"log"), 0)
    await one.settled()
    assert stored(home, one) == {b"log": LOG}


@asynccontextmanager
async def held_uploads(mount: Mount) -> AsyncIterator[None]:
    """No upload begins inside."""
    gate, upload = asyncio.Event(), mount.committer.upload

    async def held(content: PlainContent) -> EncryptedContent:
        await gate.wait()
        return await upload(content)

    with patch.object(mount.committer, "upload", held):
        yield
    gate.set()


def published(home: Home, mount: Mount, name: bytes) -> set[bytes | None]:
    """Collects the content that the library has under a name after each batch."""
    seen, submit = set(), mount.committer.submit

    async def watched(*arguments: object, **options: bool) -> Sequence[submit_pb2.OperationOutcome]:
        outcomes = await submit(*arguments, **options)
        seen.add(stored(home, mount).get(name))
        return outcomes

    mount.committer.submit = watched
    return seen


@pytest.mark.parametrize("then", ["touch", "open"])
async def test_a_rename_does_not_overtake_the_end_of_its_file(home: Home, then: str) -> None:
    mount = await home.mount()
    seen = published(home, mount, b"film")
    async with held_uploads(mount):
        node = await create(mount, top(mount), b"part", LOG)
        await create(mount, top(mount), b"part", b"end", os.O_APPEND)
        await mount.files.rename((top(mount), b"part"), (top(mount), b"film"), 0)
        if then == "open":
            await create(mount, top(mount), b"film", flags=0)
        await mount.files.set_attributes(node.ino, AttributeChange(mtime_ns=5))
    await mount.settled()
    assert seen - {None} == {LOG + b"end"}
    assert mount.files.getattr(node.ino).mtime_ns == 5


async def test_a_file_that_is_saved_again_and_again_with_fsync_is_never_empty(home: Home) -> None:
    mount = await home.mount()
    seen = published(home, mount, b"text")
    async with held_uploads(mount):
        for number in range(3):
            opened, _ = await mount.files.create(top(mount), b"tmp", file(), os.O_WRONLY)
            await mount.files.write(opened.handle, 0, LOG + b"%d" % number)
            await mount.files.fsync(opened.handle)
            mount.files.release(opened.handle)
            await mount.files.rename((top(mount), b"tmp"), (top(mount), b"text"), 0)
    await mount.settled()
    assert b"" not in seen
    assert stored(home, mount) == {b"text": LOG + b"2"}


@pytest.mark.parametrize("rewrites", [False, True])
async def test_a_removed_file_that_stays_open_does_not_fill_the_journal(home: Home, rewrites: bool) -> None:
    small = replace(SETTINGS, bound_bytes=2_000_000, segment_bytes=100_000, deadline_seconds=5)
    with patch("home_in_memory.JournalSettings", return_value=small):
        mount = await home.mount()
    opened, _ = await mount.files.create(top(mount), b"scratch", file(), os.O_RDWR | os.O_TRUNC)
    await mount.files.write(opened.handle, 0, b"kept")
    await mount.files.unlink(top(mount), b"scratch")
    for _ in range(30):
        await (mount.files.write(opened.handle, 4, LOG) if rewrites else write_log(mount, 0, 0, LOG))
    assert await mount.files.read(opened.handle, 0, 4) == b"kept"


async def test_a_mount_runs_and_starts_while_the_key_of_a_changed_datastore_is_missing(home: Home) -> None:
    """As after a revocation, until the new key arrives."""
    mount = await home.mount()
    await write_log(mount, 0, 0, b"old")
    opened, node = await mount.files.create(top(mount), b"log", file(), os.O_WRONLY)
    await mount.files.write(opened.handle, 0, b"new")
    await mount.files.set_attributes(node.ino, AttributeChange(mode=0o600))
    shutil.copytree(home.folder / "journals-1", home.folder / "journals-2")
    with patch.multiple(home.names, store_key=lambda name: None, has_store_key=lambda name: False):
        datastores.create_datastore(home.coordinator.catalog.writer, b"/other", feed_pb2.MEDIA, 1, {})
        assert not home.names.store(node.store_id).readable
        assert (await home.mount()).writing.unsent(1)
        await mount.writing.write_back.tick(inf)
        mount.files.release(opened.handle)


# ------------------------------------------------------------ changes to damaged files

LOG = b"x" * 100_000


class WholeChunksCommitter(MemoryCommitter):
    """Reads the unchanged bytes of a chunk too, as encryption does."""

    async def upload(self, content: PlainContent) -> EncryptedContent:
        return await super().upload(replace(content, changed=[(0, content.size_bytes)]))


async def write_log(mount: Mount, flags: int, offset: int, data: bytes) -> None:
    opened, _ = await mount.files.create(top(mount), b"log", file(), os.O_WRONLY | flags)
    await mount.files.write(opened.handle, offset, data)
    mount.files.flush(opened.handle)
    mount.files.release(opened.handle)
    await asyncio.wait_for(mount.settled(), 5)


def stored(home: Home, mount: Mount) -> dict[bytes, bytes]:
    tree = home.names.tree
    contents = {name: tree.content(node).to_content() for name, node in tree.list(top(mount))}
    return {name: home.coordinator.contents.get(one.version_id, one.inline) for name, one in contents.items()}


@pytest.fixture
async def appended(home: Home, monkeypatch: pytest.MonkeyPatch) -> Mount:
    """A mount that has appended to `log`, of which no holder gives a byte."""
    mount = await home.mount(WholeChunksCommitter(home.coordinator))
    await write_log(mount, 0, 0, LOG)
    monkeypatch.setattr(MemorySource, "fill", AsyncMock(side_effect=Corrupt("no holder gave the bytes")))
    await write_log(mount, 0, len(LOG), b"more")
    return mount


async def retry(mount: Mount) -> None:
    await mount.writing.write_back.tick(inf)
    await mount.settled()


async def test_many_small_changes_fetch_each_segment_once_and_none_that_is_overwritten(home: Home) -> None:
    mount = await home.mount(WholeChunksCommitter(home.coordinator))
    content = bytearray(Random(0).randbytes(3 * SEGMENT_BYTES))
    await write_log(mount, 0, 0, bytes(content))
    filled_bytes = SOURCES.filled_bytes
    opened, _ = await mount.files.create(top(mount), b"log", file(), os.O_RDWR)
    for offset, size in [(SEGMENT_BYTES, SEGMENT_BYTES), *((at, 2) for at in range(0, len(content), 10_000))]:
        content[offset : offset + size] = b"x" * size
        await mount.files.write(opened.handle, offset, b"x" * size)
    mount.files.release(opened.handle)
    await retry(mount)
    assert SOURCES.filled_bytes - filled_bytes == 2 * SEGMENT_BYTES
    assert stored(home, mount) == {b"log": content}


async def test_a_file_opened_to_read_and_write_counts_for_prefetching(home: Home) -> None:
    await write_log(await home.mount(), 0, 0, LOG)
    mount = await home.mount()
    with patch.object(mount.writing.files.prefetcher, "opened") as noted:
        opened, _ = await mount.files.create(top(mount), b"log", file(), os.O_RDWR)
        await until(lambda: noted.called)
    mount.files.release(opened.handle)


async def test_overwriting_a_damaged_file_ends_the_wait(home: Home, appended: Mount) -> None:
    (unsent,) = appended.writing.unsent(10)
    assert unsent.path == "/media/log"
    assert "damaged" in unsent.reason
    assert f"--discard {unsent.number}" in unsent.hint
    await write_log(appended, os.O_TRUNC, 0, b"new")
    assert stored(home, appended) == {b"log": b"new"}
    assert not appended.writing.trouble


async def test_a_change_to_a_damaged_file_holds_up_nothing_and_follows_its_repair(
    home: Home, appended: Mount, monkeypatch: pytest.MonkeyPatch
) -> None:
    await appended.files.rename((top(appended), b"log"), (top(appended), b"log.1"), 0)
    await write_log(await home.mount(), 0, 0, b"new")
    assert stored(home, appended) == {b"log": b"new", b"log.1": LOG}
    monkeypatch.undo()
    await retry(appended)
    assert stored(home, appended) == {b"log": b"new", b"log.1": LOG + b"more"}
    assert not appended.writing.trouble


async def test_a_change_to_a_damaged_file_is_not_discarded_under_its_writer(home: Home, appended: Mount) -> None:
    (unsent,) = appended.writing.unsent(10)
    opened, node = await appended.files.create(top(appended), b"log", file(), os.O_WRONLY)
    assert not appended.writing.stuck.discard(unsent.number)
    appended.files.release(opened.handle)
    assert appended.writing.stuck.discard(unsent.number)
    assert not appended.writing.journal.unsettled_count
    assert not (await appended.files.open(node.ino, os.O_RDONLY)).keep_cache
    assert stored(home, appended) == {b"log": LOG}


async def test_a_change_to_a_damaged_file_that_was_replaced_is_hidden_and_kept(
    home: Home, appended: Mount, monkeypatch: pytest.MonkeyPatch
) -> None:
    await write_log(await home.mount(), os.O_TRUNC, 0, b"new")
    appended.writing.refresh()
    opened, _ = await appended.files.create(top(appended), b"log", file(), os.O_RDWR)
    assert await appended.files.read(opened.handle, 0, 10) == b"new"
    with pytest.raises(Corrupt, match="pending"):
        await appended.files.write(opened.handle, 3, b"er")
    appended.files.release(opened.handle)
    monkeypatch.undo()
    await retry(appended)
    await write_log(appended, 0, 3, b"er")
    assert sorted(stored(home, appended).values()) == [b"newer", LOG + b"more"]


async def test_a_change_to_a_version_that_no_home_gives_can_be_discarded_once_the_file_is_removed(
    home: Home, appended: Mount, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(MemorySource, "fill", AsyncMock(side_effect=Unreachable("no copy")))
    await appended.writing.write_back.tick(inf)
    await until(lambda: appended.writing.trouble == "no copy")
    assert not appended.writing.stuck.numbers()
    other = await home.mount()
    await other.files.unlink(top(other), b"log")
    await other.settled()
    (unsent,) = appended.writing.unsent(10)
    assert unsent.path == "/media/log"
    assert appended.writing.stuck.discard(unsent.number)
    assert not appended.writing.journal.unsettled_count


async def test_a_discarded_change_does_not_return_after_a_crash(home: Home, appended: Mount) -> None:
    assert appended.writing.stuck.discard(appended.writing.unsent(1)[0].number)
    shutil.copytree(home.folder / "journals-1", home.folder / "journals-2")
    assert not (await home.mount()).writing.unsent(1)


async def test_a_full_backlog_refuses_changes_and_loses_none(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    """Removals and another DataStore go on."""
    monkeypatch.setattr(pipeline, "BACKLOG_OPERATIONS", 2)
    monkeypatch.setattr(pipeline, "MOST_QUEUED", 6)
    monkeypatch.setattr(send_queue, "FULL_SECONDS", 0.01)
    datastores.create_datastore(home.coordinator.catalog.writer, b"/other", feed_pb2.MEDIA, 1, {})
    mount = await home.mount()
    other = mount.files.lookup(mount.files.root_ino, b"other").ino
    old = await create(mount, top(mount), b"old", b"old")
    await mount.settled()
    with patch.object(mount.committer, "submit", AsyncMock(side_effect=Unreachable("away"))):
        for parent, room in ((top(mount), 6), (other, 4)):
            for number in range(room):
                await create(mount, parent, b"%d" % number)
            with pytest.raises(Full, match="too many changes"):
                await create(mount, parent, b"refused")
        with pytest.raises(Full, match="too many changes"):
            await mount.files.open(old.ino, os.O_WRONLY | os.O_TRUNC)
        await mount.files.unlink(top(mount), b"0")
    await mount.settled()
    await create(mount, top(mount), b"6")
    assert names_in(mount, top(mount)) == [b"1", b"2", b"3", b"4", b"5", b"6", b"old"]
    assert mount.files.getattr(old.ino).size_bytes == 3


async def test_a_file_that_is_removed_while_its_chmod_is_throttled_is_not_found(home: Home) -> None:
    one, two = await home.mount(), await home.mount()
    ino = (await create(two, top(two), b"file")).ino
    await two.settled()

    async def meanwhile(store_id: bytes, *, is_removal: bool) -> None:
        await two.files.unlink(top(two), b"file")
        await two.settled()

    with patch.object(one.writing.write_back, "throttle", meanwhile), pytest.raises(NotFound):
        await one.files.set_attributes(ino, AttributeChange(mode=0o600))
    assert not one.writing.journal.unsettled_count


async def test_mv_does_not_wait_for_a_stalled_upload(
    home: Home, bob: tuple[Mount, BobsCommitter], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The upload of an append needs the file's last chunk, which the absent owner alone may have."""
    mount, _ = bob
    monkeypatch.setattr("collective.mount.writeback.pipeline.UPLOAD_SECONDS", 0.0)
    async with held_uploads(mount), asyncio.timeout(5):
        await create(mount, top(mount), b"log", LOG)
        await mount.files.rename((top(mount), b"log"), (top(mount), b"log.1"), RENAME_NO_REPLACE)
        assert names_in(mount, top(mount)) == [b"log.1"]
    await mount.settled()
    assert stored(home, mount) == {b"log.1": LOG}


async def test_written_pages_are_not_kept_for_a_restored_content(home: Home) -> None:
    one, other = await home.mount(), await home.mount()
    await write_log(one, 0, 0, b"old")
    await write_log(one, 0, 0, b"new")
    await write_log(other, 0, 0, b"old")
    assert not (await one.files.open(one.files.lookup(top(one), b"log").ino, os.O_RDONLY)).keep_cache


@pytest.mark.parametrize("flags", [os.O_APPEND, 0])
async def test_an_open_log_survives_when_another_home_overwrites_it(home: Home, flags: int) -> None:
    """No lease is recalled between homes, and the content of an open file does not become an earlier version."""
    (mount, _), alices = await mount_of_bob(home), await home.mount()
    opened, _ = await mount.files.create(top(mount), b"log", file(), os.O_WRONLY | flags)
    await mount.files.write(opened.handle, 0, b"1")
    await mount.settled()
    home.coordinator.holders.clear()
    await write_log(alices, os.O_TRUNC, 0, b"longer")
    await mount.files.write(opened.handle, 1, b"2")
    mount.files.release(opened.handle)
    await mount.settled()
    assert list(stored(home, alices).values()) == [b"longer", b"12"]


async def test_a_file_that_another_home_removes_keeps_the_size_that_was_written(home: Home) -> None:
    """With an older size the kernel cuts reads short, and SEEK_END leads into the data."""
    (mount, _), alices = await mount_of_bob(home), await home.mount()
    opened, log = await mount.files.create(top(mount), b"log", file(), os.O_RDWR)
    await mount.files.write(opened.handle, 0, b"line")
    await mount.settled()
    home.coordinator.holders.clear()
    await alices.files.unlink(top(alices), b"log")
    await alices.settled()
    assert mount.files.getattr(log.ino).size_bytes == 4


@pytest.mark.parametrize("change", ["future", "link", "rename", "unlink"])
async def test_sending_a_file_does_not_change_its_ctime(home: Home, change: str) -> None:
    """tar would fail with "file changed as we read it"."""
    mount = await home.mount()
    opened, log = await mount.files.create(top(mount), b"log", file(), os.O_WRONLY)
    await mount.files.link(log.ino, top(mount), b"second")
    await mount.files.write(opened.handle, 0, LOG)
    await {
        "future": lambda: mount.files.set_attributes(log.ino, AttributeChange(mtime_ns=2 * time.time_ns())),
        "link": lambda: mount.files.link(log.ino, top(mount), b"third"),
        "rename": lambda: mount.files.rename((top(mount), b"log"), (top(mount), b"third"), 0),
        "unlink": lambda: mount.files.unlink(top(mount), b"second"),
    }[change]()
    mount.files.release(opened.handle)
    before = mount.files.getattr(log.ino).ctime_ns
    await mount.settled()
    assert mount.files.getattr(log.ino).ctime_ns == before


async def test_a_written_file_without_a_name_takes_a_date(home: Home) -> None:
    mount = await home.mount()
    opened, log = await mount.files.create(top(mount), b"log", file(), os.O_WRONLY)
    await mount.files.write(opened.handle, 0, b"line")
    await mount.files.unlink(top(mount), b"log")
    assert (await mount.files.set_attributes(log.ino, AttributeChange(mtime_ns=5))).mtime_ns == 5


async def test_opening_a_file_plans_a_prefetch_unless_it_was_just_written(home: Home) -> None:
    writer, reader = await home.mount(), await home.mount()

    async def plans(mount: Mount) -> bool:
        ino, loop = mount.files.lookup(top(mount), b"photo").ino, asyncio.get_running_loop()
        mount.writing.files.invalidate_pages(ino)
        with patch.object(loop, "call_soon", wraps=loop.call_soon) as later:
            mount.files.release((await mount.files.open(ino, os.O_RDONLY)).handle)
        return any(mount.writing.files.prefetcher.opened in call.args for call in later.call_args_list)

    await create(writer, top(writer), b"photo", os.urandom(2 * SEGMENT_BYTES))
    assert not await plans(writer)
    await writer.settled()
    assert await plans(reader)


async def test_a_listing_has_files_that_are_saved_or_renamed_before_it_reaches_them(home: Home) -> None:
    mount = await home.mount()
    for name in (b"a", b"b", b"c", b"d", b"e"):
        await create(mount, top(mount), name)
    handle = mount.files.opendir(top(mount))
    position = request(mount.files, handle, 0)[-1][0]
    await create(mount, top(mount), b"saving")
    for old, new in ((b"a", b"x"), (b"saving", b"b"), (b"c", b"c~"), (b"d", b"y")):
        await mount.files.rename((top(mount), old), (top(mount), new), 0)
    await mount.files.unlink(top(mount), b"e")
    for name in (b"c", b"e", b"new"):
        await create(mount, top(mount), name)
    assert [name for name, _ in remaining(mount.files, handle, position)] == [b"b", b"c", b"c~", b"e", b"y"]


async def change_a_file(mount: Mount, random: Random) -> None:
    """One call of a program on a few names, or one save."""
    files, parent = mount.files, top(mount)
    name, other = random.sample([b"a", b"b", b"c", b"d"], 2)
    data = random.randbytes(random.choice([0, 10, 5000]))
    try:
        match random.choice(["create", "create", "rename", "rename", "unlink", "link", "cut", os.O_TRUNC, os.O_APPEND]):
            case "create":
                await create(mount, parent, name, data)
            case "rename":
                await files.rename((parent, name), (parent, other), 0)
            case "unlink":
                await files.unlink(parent, name)
            case "link":
                await files.link(files.lookup(parent, name).ino, parent, other)
            case "cut":
                await files.set_attributes(files.lookup(parent, name).ino, AttributeChange(size_bytes=len(data)))
            case flag:
                opened = await files.open(files.lookup(parent, name).ino, os.O_WRONLY | flag)
                await files.write(opened.handle, 0, data)
                if random.random() < 0.3:
                    await files.fsync(opened.handle)
                files.flush(opened.handle)
                files.release(opened.handle)
    except NotFound:
        pass
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.EEXIST, errno.ESTALE):
            raise
    for _ in range(random.randrange(4)):
        await asyncio.sleep(0)


async def shown(mount: Mount) -> dict[bytes, bytes]:
    return {name: await read_all(mount, node.ino) for name, node in mount.writing.view.list(top(mount))}


@pytest.mark.parametrize("seed", seeds(1, 16))
async def test_a_mount_shows_the_same_after_a_crash_that_lost_an_answer(home: Home, seed: int) -> None:
    mount, random, restarted = await home.mount(), Random(seed), asyncio.Event()
    committed, submit = asyncio.Event(), mount.committer.submit

    async def unanswered(*arguments: object, **options: bool) -> Sequence[submit_pb2.OperationOutcome]:
        outcomes = await submit(*arguments, **options)
        committed.set()
        await restarted.wait()
        return outcomes

    for _ in range(10):
        await change_a_file(mount, random)
    await mount.settled()
    mount.committer.submit = unanswered
    await create(mount, top(mount), b"first")
    for _ in range(2):
        for _ in range(random.randrange(30)):
            await change_a_file(mount, random)
        await committed.wait()
    expected = await shown(mount)
    shutil.copytree(home.folder / "journals-1", home.folder / "journals-2")
    try:
        successor = await home.mount()
        with patch.object(successor.committer, "submit", AsyncMock(side_effect=Unreachable("away"))):
            assert await shown(successor) == expected
        await successor.settled()
        assert stored(home, successor) == expected
    finally:
        restarted.set()


@pytest.mark.parametrize("seed", seeds(1, 8, [20]))
async def test_programs_in_one_mount_make_no_conflicts(home: Home, seed: int) -> None:
    mount, random = await home.mount(), Random(seed)

    async def wait_a_little(*_: object, **__: object) -> None:
        for _ in range(random.choice([0, 0, 1, 10])):
            await asyncio.sleep(0)

    async def program() -> None:
        for _ in range(random.randrange(20)):
            await change_a_file(mount, random)

    mount.writing.write_back.throttle = mount.writing.journal.wait_for_space = wait_a_little
    for _ in range(6):
        async with held_uploads(mount):
            await asyncio.gather(*(program() for _ in range(4)))
        expected = await shown(mount)
        await mount.settled()
        assert stored(home, mount) == expected


async def test_contents_that_wait_for_each_other_do_not_stop_the_queue(home: Home) -> None:
    """The replaced file's place waits for its successor, which the second content of `draft` holds. That waits for
    the answer to the first, which needs the name that the replaced file has left."""
    mount, data = await home.mount(), b"x" * 5000
    async with held_uploads(mount):
        await create(mount, top(mount), b"draft", data)
        await mount.files.rename((top(mount), b"draft"), (top(mount), b"state"), 0)
        draft = await create(mount, top(mount), b"draft", b"small")
        opened = await mount.files.open(draft.ino, os.O_WRONLY)
        await mount.files.write(opened.handle, 0, data)
        mount.files.release(opened.handle)
        await create(mount, top(mount), b"new", data * 2)
        with patch.object(pipeline, "REMOVED_SMALL_SECONDS", 0.0):
            await mount.files.rename((top(mount), b"new"), (top(mount), b"state"), 0)
        await mount.writing.write_back.tick(0.0)
    seen = published(home, mount, b"state")
    await asyncio.wait_for(mount.settled(), pipeline.HOLD_SECONDS / 3)
    assert stored(home, mount) == {b"draft": data, b"state": data * 2}
    assert b"" not in seen


@pytest.mark.parametrize("batch_operations", [24, send_queue.BATCH_OPERATIONS])
@pytest.mark.parametrize("seed", seeds(2, 12))
async def test_files_that_are_saved_by_rename_side_by_side_are_never_empty(
    home: Home, seed: int, batch_operations: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(send_queue, "QUIET_SECONDS", 0.0)
    monkeypatch.setattr(send_queue, "BURST_BATCHES", 1000)
    monkeypatch.setattr(send_queue, "BATCH_OPERATIONS", batch_operations)
    mount, random = await home.mount(), Random(seed)
    upload, files = mount.committer.upload, mount.files

    async def pause(*turns: int) -> None:
        for _ in range(random.choice(turns)):
            await asyncio.sleep(0)

    async def slow_upload(content: PlainContent) -> EncryptedContent:
        await pause(0, 50, 500)
        return await upload(content)

    async def save_repeatedly(name: bytes) -> bytes:
        for number in range(8):
            data, temporary = random.randbytes(random.choice([10, 5000, 5000])), name + b"~%d" % (number * (seed % 2))
            node = await create(mount, top(mount), temporary, data)
            await pause(0, 0, 60)
            await files.rename((top(mount), temporary), (top(mount), name), 0)
            if random.random() < 0.3:
                readers[(await files.open(node.ino, os.O_RDONLY)).handle] = data
            if number == 3:
                await pause(0, 60)
                await files.unlink(top(mount), name)
        return data

    mount.committer.upload = slow_upload
    readers: dict[int, bytes] = {}
    seen = {name: published(home, mount, name) for name in (b"a", b"b", b"c")}
    last = await asyncio.gather(*map(save_repeatedly, seen))
    await mount.settled()
    assert not [name for name, contents in seen.items() if b"" in contents]
    assert stored(home, mount) == dict(zip(seen, last, strict=True))
    for handle, data in readers.items():
        assert await files.read(handle, 0, 5000) == data
        files.release(handle)
    assert not mount.writing.journal.unsettled_count


async def test_a_file_stays_replaced_here_while_others_still_see_it(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The saves that replaced it are discarded and settled, and the last one waits for its upload."""
    monkeypatch.setattr(pipeline, "REMOVED_SMALL_SECONDS", 0.0)
    mount = await home.mount()
    old = await create(mount, top(mount), b"text", b"old")
    await mount.settled()
    await mount.files.open(old.ino, os.O_RDONLY)
    async with held_uploads(mount):
        for _ in range(3):
            await create(mount, top(mount), b"tmp", LOG)
            await mount.files.rename((top(mount), b"tmp"), (top(mount), b"text"), 0)
        mount.writing.write_back.drop_removed()
        await until(lambda: len(mount.writing.unsent(10)) == 2)
        assert stored(home, mount) == {b"text": b"old", b"tmp": b""}
        assert mount.writing.view.get(old.ino).link_count == 0
    await mount.settled()
    assert stored(home, mount) == {b"text": LOG}
    assert not len(mount.writing.view.overlay)


@asynccontextmanager
async def two_waiting_saves(mount: Mount) -> AsyncIterator[Node]:
    """They replace a file that has a hard link. Yields that file."""
    old = await create(mount, top(mount), b"text", b"old")
    await mount.files.link(old.ino, top(mount), b"backup")
    await mount.settled()
    async with held_uploads(mount):
        for name in (b"first", b"second"):
            await create(mount, top(mount), name, LOG)
            await mount.files.rename((top(mount), name), (top(mount), b"text"), 0)
        yield old


async def test_compare_and_set_changes_show_beside_a_cancelled_save(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pipeline, "REMOVED_SMALL_SECONDS", 0.0)
    monkeypatch.setattr(pipeline, "UPLOAD_SECONDS", 0.0)
    mount, _ = await mount_of_bob(home)
    async with two_waiting_saves(mount) as old:
        mount.writing.write_back.drop_removed()
        await submitted(mount.writing.write_back)
        await create(mount, top(mount), b"first", b"again")
        assert await shown(mount) == {b"backup": b"old", b"first": b"again", b"text": LOG}
        assert (await mount.files.link(old.ino, top(mount), b"another")).link_count == 2


async def test_a_link_is_counted_if_a_save_is_cancelled_while_it_waits(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pipeline, "REMOVED_SMALL_SECONDS", 0.0)
    mount, _ = await mount_of_bob(home)
    async with two_waiting_saves(mount) as old:
        linking = asyncio.create_task(mount.files.link(old.ino, top(mount), b"another"))
        await until(lambda: mount.writing.write_back._queues[old.store_id]._waiters)
        mount.writing.write_back.drop_removed()
        await submitted(mount.writing.write_back)
    assert (await linking).link_count == 2


async def test_removing_a_waiting_save_shows_another_mounts_file_of_that_name(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pipeline, "REMOVED_SMALL_SECONDS", 0.0)
    monkeypatch.setattr(pipeline, "UPLOAD_SECONDS", 0.0)
    monkeypatch.setattr(send_queue, "PATIENCE_SECONDS", 0.01)
    mount, other = await home.mount(), await home.mount()
    async with held_uploads(mount):
        await create(mount, top(mount), b"tmp", LOG)
        await mount.files.rename((top(mount), b"tmp"), (top(mount), b"text"), 0)
        others = await create(other, top(other), b"text")
        await mount.files.unlink(top(mount), b"text")
        mount.writing.write_back.drop_removed()
    await mount.settled()
    assert mount.files.lookup(top(mount), b"text").ino == others.ino


async def test_a_folder_that_is_sent_after_a_recall_shows_what_others_put_there(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pipeline, "UPLOAD_SECONDS", 0.0)
    monkeypatch.setattr(send_queue, "PATIENCE_SECONDS", 0.01)
    mount, other = await home.mount(), await home.mount()
    async with held_uploads(mount):
        await create(mount, top(mount), b"notes", LOG)
        await mount.files.rename((top(mount), b"notes"), (top(mount), b"notes.old"), 0)
        notes = await mount.files.make(top(mount), b"notes", folder())
        await create(other, top(other), b"recalls")
    await mount.settled()
    today = await create(other, notes.ino, b"today")
    await other.settled()
    assert mount.files.lookup(notes.ino, b"today").ino == today.ino


@pytest.mark.parametrize(("is_own", "saves"), [(True, 1), (True, 2), (False, 2)])
async def test_a_waiting_save_with_a_backup_link_keeps_what_another_mount_wrote(
    home: Home, monkeypatch: pytest.MonkeyPatch, is_own: bool, saves: int
) -> None:
    monkeypatch.setattr(pipeline, "REMOVED_SMALL_SECONDS", 0.0)
    monkeypatch.setattr(pipeline, "UPLOAD_SECONDS", 0.0)
    monkeypatch.setattr(send_queue, "PATIENCE_SECONDS", 0.01)
    mount = await home.mount() if is_own else (await mount_of_bob(home))[0]
    old = await create(mount, top(mount), b"log", b"old")
    await mount.files.link(old.ino, top(mount), b"backup")
    await mount.settled()
    async with held_uploads(mount):
        for _ in range(saves):
            await create(mount, top(mount), b"tmp", LOG)
            await mount.files.rename((top(mount), b"tmp"), (top(mount), b"log"), 0)
        await mount.files.unlink(top(mount), b"backup")
        mount.writing.write_back.drop_removed()
        await mount.writing.write_back.settle(old.store_id, 1)
        await write_log(await home.mount(), 0, 0, b"another's")
    await mount.settled()
    assert set(stored(home, mount).values()) == {b"another's", LOG}


async def test_a_file_that_an_index_names_is_complete_until_its_removal_arrives(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(send_queue, "BATCH_OPERATIONS", 1)
    monkeypatch.setattr(pipeline, "REMOVED_SECONDS", 0.0)
    mount = await home.mount()
    seen = published(home, mount, b"piece")
    async with held_uploads(mount):
        await create(mount, top(mount), b"piece", LOG)
        await create(mount, top(mount), b"index", b"piece")
        await mount.files.unlink(top(mount), b"piece")
        await mount.writing.write_back.tick(0.0)
    await mount.settled()
    assert LOG in seen
    assert stored(home, mount) == {b"index": b"piece"}


@pytest.mark.parametrize("progress", ["earlier files", "its bytes", "later files"])
async def test_a_command_waits_while_what_was_saved_before_it_makes_progress(
    home: Home, monkeypatch: pytest.MonkeyPatch, progress: str
) -> None:
    monkeypatch.setattr(send_queue, "PATIENCE_SECONDS", 0.01)
    mount, loop = await home.mount(), asyncio.get_running_loop()
    real_time, skipped_seconds = loop.time, 0.0
    monkeypatch.setattr(loop, "time", lambda: real_time() + skipped_seconds)
    write_back, upload = mount.writing.write_back, mount.committer.upload
    gates, contents = [asyncio.Event() for _ in range(4)], dict[int, PlainContent]()

    async def held(content: PlainContent) -> EncryptedContent:
        contents[number := content.size_bytes - len(LOG)] = content
        await gates[number].wait()
        return await upload(content)

    monkeypatch.setattr(mount.committer, "upload", held)
    for number in range(4):
        file = await create(mount, top(mount), b"%d" % number, LOG + bytes(number))
    await until(lambda: len(contents) == 4)
    request = control_pb2.FlushMountsRequest(paths=[b"/media/3"], awaits_backlog=True)
    command, queue = asyncio.create_task(write_back.flush_paths(request)), write_back._queues[file.store_id]
    await until(lambda: b"3" in stored(home, mount) and queue._waiters)
    for number in range(3):
        if progress == "earlier files":
            gates[number].set()
            await until(lambda name=b"%d" % number: stored(home, mount)[name])
        elif progress == "its bytes":
            await contents[3].read(number, memoryview(bytearray(1)))
        else:
            await write_back.flush(file.store_id, (await create(mount, top(mount), b"later%d" % number, b"x")).ino)
        skipped_seconds += pipeline.STALL_SECONDS * 0.6
        queue.wake()
        await asyncio.wait([command], timeout=0.01)
    assert command.done() == (progress == "later files")
    for gate in gates:
        gate.set()
    with pytest.raises(Unreachable) if command.done() else nullcontext():
        await command


async def test_only_the_first_command_waits_for_a_hung_upload(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(send_queue, "PATIENCE_SECONDS", 0.01)
    monkeypatch.setattr(pipeline, "UPLOAD_SECONDS", 0.0)
    mount, gate, contents = await home.mount(), asyncio.Event(), list[PlainContent]()
    flush_paths, upload = mount.writing.write_back.flush_paths, mount.committer.upload

    async def held(content: PlainContent) -> EncryptedContent:
        contents.append(content)
        await gate.wait()
        return await upload(content)

    monkeypatch.setattr(mount.committer, "upload", held)
    await create(mount, top(mount), b"file", LOG)
    await until(lambda: contents)
    request = control_pb2.FlushMountsRequest(paths=[b"/media/file"], awaits_backlog=True)
    for stall_seconds in (0.0, inf):
        monkeypatch.setattr(pipeline, "STALL_SECONDS", stall_seconds)
        with pytest.raises(Unreachable):
            await asyncio.wait_for(flush_paths(request), 5)
    await contents[0].read(0, memoryview(bytearray(1)))
    asyncio.get_running_loop().call_later(0.05, gate.set)
    await flush_paths(request)


async def test_an_upload_without_progress_is_listed_as_held_up(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    mount, gate, contents = await home.mount(), asyncio.Event(), list[PlainContent]()
    upload, clock = mount.committer.upload, mount.writing.write_back._clock

    async def held(content: PlainContent) -> EncryptedContent:
        contents.append(content)
        await gate.wait()
        return await upload(content)

    monkeypatch.setattr(mount.committer, "upload", held)
    await create(mount, top(mount), b"file", LOG)
    await until(lambda: contents)
    reasons = [mount.writing.unsent(1)[0].reason]
    monkeypatch.setattr(clock, "monotonic", lambda now=clock.monotonic: now() + 61)
    reasons.append(mount.writing.unsent(1)[0].reason)
    with patch.object(mount.committer, "upload_unconfirmed_seconds", return_value=5):
        reasons.append(mount.writing.unsent(1)[0].reason)
    await contents[0].read(0, memoryview(bytearray(1)))
    reasons.append(mount.writing.unsent(1)[0].reason)
    gate.set()
    assert reasons == ["", "the upload is slow or stalled", "", ""]


async def test_trash_list_waits_for_removals_but_not_for_uploads(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(send_queue, "PATIENCE_SECONDS", 0.01)
    mount = await home.mount()
    write_back, old = mount.writing.write_back, await create(mount, top(mount), b"old", b"x")
    await write_back.flush(old.store_id, old.ino)
    async with held_uploads(mount):
        await create(mount, top(mount), b"large", LOG)
        await mount.files.unlink(top(mount), b"old")
        request = control_pb2.FlushMountsRequest(paths=[b"/"], recursive=True, awaits_backlog=True, names_only=True)
        await asyncio.wait_for(write_back.flush_paths(request), 5)
        assert stored(home, mount) == {b"large": b""}


async def remove_indexed_piece(mount: Mount) -> Node:
    piece = await create(mount, top(mount), b"piece", LOG)
    await create(mount, top(mount), b"index")
    await mount.files.unlink(top(mount), b"piece")
    return piece


@pytest.mark.parametrize("need", ["space", "quota", "folder", "file"])
async def test_the_upload_of_a_removed_file_gives_way(home: Home, need: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(send_queue, "PATIENCE_SECONDS", 0.01 if need == "folder" else 60.0)
    monkeypatch.setattr(pipeline, "TICK_SECONDS", 0.01)
    committer, available_bytes = SmallCommitter(home.coordinator), len(LOG) * 3 // 2
    if need == "space":
        committer.free_bytes = available_bytes
    request = control_pb2.CreateDataStoreRequest(path=b"/media", limits={"quota_bytes": available_bytes})
    datastores.configure_datastore(home.coordinator.catalog.writer, request)
    mount = await home.mount(committer)
    async with held_uploads(mount), asyncio.timeout(pipeline.UPLOAD_SECONDS):
        piece = await remove_indexed_piece(mount)
        if need in ("space", "quota"):
            await create(mount, top(mount), b"next", LOG)
        else:
            recalled = piece if need == "file" else mount.writing.view.get(top(mount))
            await mount.writing.give_up(piece.store_id, recalled.number)
            assert stored(home, mount) == {b"index": b""}
        assert mount.writing.write_back.dirty.get(piece.ino) is None


async def test_the_upload_of_a_removed_file_is_neither_listed_nor_resumed(home: Home) -> None:
    mount = await home.mount()
    async with held_uploads(mount):
        piece = await remove_indexed_piece(mount)
        assert "write" not in [one.change for one in mount.writing.unsent(10)]
        await create(mount, top(mount), b"next")
        shutil.copytree(home.folder / "journals-1", home.folder / "journals-2")
        successor = await home.mount()
        assert successor.writing.write_back.dirty.get(piece.ino) is None
        await successor.settled()
        assert stored(home, successor) == {b"index": b"", b"next": b""}


@pytest.mark.parametrize("is_written_first", [True, False])
async def test_a_file_whose_removal_is_refused_keeps_what_is_saved_in_it(home: Home, is_written_first: bool) -> None:
    """Writes to a removed file are dropped at its close. That must not include those made under its name."""
    (mount, committer), alices = await mount_of_bob(home), await home.mount()
    draft = await create(alices, top(alices), b"draft", b"one\n")
    await alices.settled()
    held = await mount.files.open(draft.ino, os.O_WRONLY)
    committer.owner_away = True
    if is_written_first:
        await mount.files.write(held.handle, 0, b"scratch")
    await mount.files.unlink(top(mount), b"draft")
    await mount.files.write(held.handle, 0, b"scratch")
    await alices.files.rename((top(alices), b"draft"), (top(alices), b"log"), 0)
    await alices.settled()
    committer.owner_away = False
    await mount.settled()
    await create(mount, top(mount), b"log", b"two\n", os.O_APPEND)
    mount.files.release(held.handle)
    await mount.settled()
    assert stored(home, alices) == {b"log": b"one\ntwo\n"}


async def test_a_name_that_arrives_just_after_the_check_makes_a_conflict_and_no_error(home: Home) -> None:
    """No lease keeps another home's entry from arriving between the check of a change and its record."""
    mount, _ = await mount_of_bob(home)
    record = mount.writing.write_back.change

    def record_late(*arguments: Any, **options: Any) -> int:
        put(home.coordinator.catalog, b"/media/poster", b"hers")
        return record(*arguments, **options)

    with patch.object(mount.writing.write_back, "change", record_late):
        await create(mount, top(mount), b"poster", b"his", flags=0)
    await mount.settled()
    assert list(stored(home, mount).values()) == [b"hers", b"his"]


async def test_a_right_counts_as_soon_as_the_database_has_it(home: Home) -> None:
    committer = BobsCommitter(home.coordinator)
    mount = await home.mount(committer, BOB)
    with patch.object(committer, "may_write", return_value=False), pytest.raises(Refused):
        await create(mount, top(mount), b"early")
    await mount_of_bob(home)  # grants it
    await create(mount, top(mount), b"in time")


@pytest.mark.parametrize("data", [b"three\n", bytes(2), b""], ids=["append", "append zeros", "fallocate"])
async def test_growing_a_file_keeps_what_another_home_appends_during_the_call(home: Home, data: bytes) -> None:
    mount, _ = await mount_of_bob(home)
    put(home.coordinator.catalog, b"/media/log", b"one\n")
    opened, log = await mount.files.create(top(mount), b"log", file(), os.O_WRONLY | os.O_APPEND)
    arrival = AsyncMock(side_effect=lambda *_: put(home.coordinator.catalog, b"/media/log", b"one\ntwo\n"))
    with patch.object(StoreRules, "check_quota", arrival):
        await (mount.files.write(opened.handle, 4, data) if data else mount.files.preallocate(log.ino, 0, 0, 5))
    mount.files.release(opened.handle)
    await mount.settled()
    assert stored(home, mount) == {b"log": b"one\ntwo\n" + data}


async def test_nothing_is_kept_of_a_folder_that_the_kernel_forgets_before_its_removal_is_sent(home: Home) -> None:
    mount = await home.mount()
    made = await mount.files.make(top(mount), b"folder", folder())
    await mount.settled()
    await mount.files.rmdir(top(mount), b"folder")
    mount.files.forgotten([made.ino])
    assert not mount.files.generations


async def test_a_save_is_kept_under_a_name_that_another_home_gave_to_a_removed_open_file(home: Home) -> None:
    (mount, committer), alices = await mount_of_bob(home), await home.mount()
    draft = await create(alices, top(alices), b"draft", b"one\n")
    await alices.settled()
    held = await mount.files.open(draft.ino, os.O_RDONLY)
    committer.owner_away = True
    await mount.files.unlink(top(mount), b"draft")
    await alices.files.link(draft.ino, top(alices), b"log")
    await alices.settled()
    await create(mount, top(mount), b"log", b"two\n", os.O_APPEND)
    mount.files.release(held.handle)
    committer.owner_away = False
    await mount.settled()
    assert stored(home, alices) == {b"log": b"one\ntwo\n"}


async def test_a_write_to_a_removed_file_outlasts_the_lookup_that_finds_it_again(home: Home) -> None:
    mount, _ = await mount_of_bob(home)
    put(home.coordinator.catalog, b"/media/log", b"one")
    held, _ = await mount.files.create(top(mount), b"log", file(), os.O_WRONLY)
    await mount.files.unlink(top(mount), b"log")
    await mount.files.write(held.handle, 0, b"scratch")
    put(home.coordinator.catalog, b"/media/log", b"two")
    await mount.settled()
    with patch.object(
        mount.writing.journal, "wait_for_space", AsyncMock(side_effect=lambda _, **__: names_in(mount, top(mount)))
    ):
        await mount.files.write(held.handle, 0, b"scratch")
    mount.files.release(held.handle)
    await mount.settled()
    assert stored(home, mount) == {b"log": b"two"}


@pytest.mark.parametrize("is_saved_by_owner", [True, False])
@pytest.mark.parametrize("by_rename", [True, False])
@pytest.mark.parametrize("stage", ["open", "uploading", "uploaded"])
async def test_removing_a_changed_file_spares_only_a_save_that_was_not_seen(
    home: Home, stage: str, by_rename: bool, is_saved_by_owner: bool
) -> None:
    mount, committer = await mount_of_bob(home)
    put(home.coordinator.catalog, b"/media/log", b"one")
    await create(mount, top(mount), b"tmp", b"his")
    opened, log = await mount.files.create(top(mount), b"log", file(), os.O_WRONLY)
    await mount.files.write(opened.handle, 0, LOG)
    with patch.object(committer, "submit", side_effect=Unreachable("busy")):
        if stage != "open":
            mount.files.release(opened.handle)
        if stage == "uploaded":
            await until(lambda: home.coordinator.uploads)
        await mount.files.set_attributes(log.ino, AttributeChange(mode=0o600))
        if by_rename:
            await mount.files.rename((top(mount), b"tmp"), (top(mount), b"log"), 0)
        else:
            await mount.files.unlink(top(mount), b"log")
        if is_saved_by_owner:
            put(home.coordinator.catalog, b"/media/log", b"hers")
    await mount.settled()
    found = stored(home, mount)
    if is_saved_by_owner:
        assert found.get(b"log") == b"hers"
        assert b"his" in found.values()
    else:
        assert found == {b"log" if by_rename else b"tmp": b"his"}


@pytest.mark.parametrize("by_rename", [True, False])
async def test_a_friends_removal_of_a_changed_file_holds_after_a_crash(home: Home, by_rename: bool) -> None:
    """The removal is the journal's last record, so nothing there says that the file's changes were dropped."""
    mount, committer = await mount_of_bob(home)
    put(home.coordinator.catalog, b"/media/log", b"one")
    await create(mount, top(mount), b"tmp", b"his")
    await mount.settled()
    with patch.object(committer, "submit", side_effect=Unreachable("dead")):
        await create(mount, top(mount), b"log", LOG, flags=0)
        if by_rename:
            await mount.files.rename((top(mount), b"tmp"), (top(mount), b"log"), 0)
        else:
            await mount.files.unlink(top(mount), b"log")
        shutil.copytree(home.folder / "journals-1", home.folder / "journals-2")
        home.coordinator.holders.clear()
        successor = await home.mount(BobsCommitter(home.coordinator), BOB)
        await successor.settled()
        assert stored(home, successor) == {b"log" if by_rename else b"tmp": b"his"}
        assert not successor.writing.journal.unsettled_count


async def test_an_append_that_waits_for_the_quota_comes_after_another_mounts(home: Home) -> None:
    request = control_pb2.CreateDataStoreRequest(path=b"/media", limits={"quota_bytes": 100})
    datastores.configure_datastore(home.coordinator.catalog.writer, request)
    put(home.coordinator.catalog, b"/media/log", b"one")
    put(home.coordinator.catalog, b"/media/old", bytes(90))
    first, second = await home.mount(), await home.mount()
    waiting = asyncio.create_task(create(first, top(first), b"log", b"a longer line", os.O_APPEND))
    await until(lambda: len(home.coordinator.holders) == 2)
    opened, _ = await second.files.create(top(second), b"log", file(), os.O_WRONLY | os.O_APPEND)
    await second.files.write(opened.handle, 3, b"two")
    await second.files.unlink(top(second), b"old")
    await waiting
    second.files.release(opened.handle)
    await asyncio.gather(first.settled(), second.settled())
    assert stored(home, first) == {b"log": b"onetwoa longer line"}


@pytest.mark.parametrize("is_open", [False, True])
async def test_a_save_can_be_had_back_after_a_removal_that_expects_no_content(home: Home, is_open: bool) -> None:
    """Bob removes a file that he has just made. Alice's save is in the trash, or gets a conflict name at its close."""
    (mount, committer), alices = await mount_of_bob(home), await home.mount()
    submit, may_answer = committer.submit, asyncio.Event()

    async def answer_late(*arguments: Any, **options: Any) -> object:
        outcomes = await submit(*arguments, **options)
        await may_answer.wait()
        return outcomes

    with patch.object(committer, "submit", answer_late):
        log = await create(mount, top(mount), b"log", b"his", flags=0)
        await until(lambda: stored(home, alices))
        await mount.files.unlink(top(mount), b"log")
        opened = await alices.files.open(log.ino, os.O_WRONLY)
        await alices.files.write(opened.handle, 0, LOG)
        if not is_open:
            alices.files.release(opened.handle)
        await alices.settled()
        may_answer.set()
        await mount.settled()
    if is_open:
        alices.files.release(opened.handle)
        await alices.settled()
    removed = home.names.database.column("SELECT version_id FROM history")
    assert LOG in [*stored(home, alices).values(), *map(home.coordinator.contents.get, removed)]


async def test_a_write_without_the_right_is_refused_while_the_database_keeps_changing(home: Home) -> None:
    mount = await home.mount()
    mount.committer.may_write = lambda *_: False
    mount.writing.view.change_counter = time.monotonic_ns
    with pytest.raises(Refused, match="has not given WRITE"):
        await create(mount, top(mount), b"new")


@pytest.mark.parametrize("change", ["append", "append zeros", "truncate", "preallocate"])
async def test_a_change_that_waits_for_the_journal_comes_after_another_mounts(home: Home, change: str) -> None:
    put(home.coordinator.catalog, b"/media/log", b"one")
    first, second = await home.mount(), await home.mount()
    is_waiting, has_space = asyncio.Event(), asyncio.Event()

    async def room(size_bytes: int, is_mapped: bool = False) -> None:
        is_waiting.set()
        await has_space.wait()

    mine, log = await first.files.create(top(first), b"log", file(), os.O_WRONLY | os.O_APPEND)
    other = await second.files.open(log.ino, os.O_WRONLY | os.O_APPEND)
    tail = b"three" if change == "append" else bytes(5)
    with patch.multiple(first.writing.journal, wait_for_space=room, fits=lambda size_bytes: has_space.is_set()):
        if change == "truncate":
            changing = first.files.set_attributes(log.ino, AttributeChange(size_bytes=11))
        elif change == "preallocate":
            changing = first.files.preallocate(log.ino, 0, 0, 11)
        else:
            changing = first.files.write(mine.handle, 3, tail)
        waiting = asyncio.create_task(changing)
        await is_waiting.wait()
        await second.files.write(other.handle, 3, b"two")
        has_space.set()
        await waiting
    first.files.release(mine.handle)
    second.files.release(other.handle)
    await asyncio.gather(first.settled(), second.settled())
    assert stored(home, first) == {b"log": b"onetwo" + tail}
