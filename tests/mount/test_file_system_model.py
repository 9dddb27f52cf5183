"""A program makes the same calls in a mount and in a local folder, in virtual time, while nodes and mounts die.

The mount must show the folder's tree after every call, and the library in the end. Each story uses a random subset of
the calls and faults (swarm testing), which makes long chains of a few of them likely.
"""

import asyncio
import ctypes
import errno
import os
import shutil
import stat
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest
from home_in_memory import (
    ALICE,
    Coordinator,
    MemoryCommitter,
    Mount,
    RealClock,
    coordinator_of,
    make_home,
    mount_in_memory,
)
from simulation.loop import VirtualLoop
from support.memory import tmp_path as tmp_path
from support.seeds import seeds
from test_flush_model import SETTLE_SECONDS
from test_flush_model import small_chunks_and_no_threads as small_chunks_and_no_threads
from test_writing import BOB, BobsCommitter, file, folder, read_all, top

from collective.catalog import DataStore, Reader, datastores
from collective.catalog.commit.preconditions import CommitView, find_present_obstacle
from collective.catalog.models import Node
from collective.core.errors import MissingChunks, Unreachable
from collective.mount.changes.operations import RENAME_EXCHANGE, RENAME_NO_REPLACE, AttributeChange
from collective.mount.changes.view import TreeView
from collective.mount.coordinator_interface import EncryptedContent, PlainContent
from collective.mount.journal.space import JournalSettings, JournalSpace
from collective.mount.writeback import send_queue
from collective.wire import feed_pb2, submit_pb2

LIBC = ctypes.CDLL(None)
PUNCH_HOLE = 3  # with FALLOC_FL_KEEP_SIZE
Tree = dict[str, tuple[int, int, bytes]]  # path -> mode, and a file's link count and content


def walk(names: TreeView, ino: int, above: str = "") -> Iterator[tuple[str, Node]]:
    for name, node in names.list(ino):
        yield above + name.decode(), node
        if stat.S_ISDIR(node.mode):
            yield from walk(names, node.ino, f"{above}{name.decode()}/")


async def tree_of(names: TreeView, ino: int, read: Callable[[Node], Awaitable[bytes]]) -> Tree:
    return {
        path: (node.mode, node.link_count, await read(node)) if stat.S_ISREG(node.mode) else (node.mode, 0, b"")
        for path, node in list(walk(names, ino))
    }


class Program:
    """Makes each call in the folder `local`, and if it succeeds there, in the mount."""

    mount: Mount

    def __init__(self, local: Path, dice: Random) -> None:
        self.local, self.dice = local, dice
        self.handles: list[tuple[int, int]] = []  # of open files: in the folder, in the mount
        self.last_metadata: dict[str, object] = {}
        self.names = "abcd"[: dice.randint(2, 4)]
        self.sizes = dice.choice([[5000], [10, 5000], [0, 10, 5000, 20_000]])
        calls = [self.save, self.put, self.rename, self.link, self.unlink, self.exchange, self.mkdir, self.rmdir]
        calls += [self.open, self.write, self.close, self.fsync, self.truncate, self.chmod]
        calls += [self.move, self.touch, self.fallocate, self.set_xattr]
        self.closed: list[int] = []  # the kernel releases them after close(2) has returned
        self.release_rate = dice.choice([0.3, 1])
        self.calls = [self.save, *(call for call in calls for _ in range(dice.choice([0, 0, 1, 1, 3])))]

    async def step(self) -> None:
        folders = [self.local, *sorted(path for path in self.local.rglob("*") if path.is_dir())]
        paths = [self.dice.choice(folders) / self.dice.choice(self.names) for _ in range(2)]
        await self.dice.choice(self.calls)(*paths)
        self.last_metadata = self.metadata()

    def works(self, call: Callable[..., object], *arguments: object) -> bool:
        try:
            call(*arguments)
        except OSError:
            return False
        print(call.__name__, *(one.relative_to(self.local) if isinstance(one, Path) else one for one in arguments))
        return True

    def entry(self, path: Path) -> tuple[int, bytes]:
        return self.ino(path.parent), path.name.encode()

    def ino(self, path: Path) -> int:
        return top(self.mount) if path == self.local else self.mount.files.lookup(*self.entry(path)).ino

    def tree(self) -> Tree:
        return {
            str(path.relative_to(self.local)): (
                path.stat().st_mode,
                *((path.stat().st_nlink, path.read_bytes()) if path.is_file() else (0, b"")),
            )
            for path in self.local.rglob("*")
        }

    def metadata(self) -> dict[str, object]:
        """What a local folder would have differently. Only the program's calls may change it."""
        view = self.mount.writing.view
        nodes = walk(view, top(self.mount))
        return {
            path: (node.ino, node.is_directory or node.mtime_ns, dict(view.xattrs(node.ino))) for path, node in nodes
        }

    async def compare(self) -> None:
        mount = self.mount
        assert self.metadata() == self.last_metadata
        assert await tree_of(mount.writing.view, top(mount), lambda node: read_all(mount, node.ino)) == self.tree()
        for descriptor, handle in self.handles:
            assert bytes(await mount.files.read(handle, 0, 1 << 20)) == os.pread(descriptor, 1 << 20, 0)

    # ------------------------------------------------------------ contents

    async def open(self, path: Path, *_: Path) -> None:
        if path.is_dir():
            return
        if path.exists():
            flags = os.O_RDWR | self.dice.choice([0, os.O_TRUNC])
            opened = await self.mount.files.open(self.ino(path), flags)
        else:
            flags = os.O_RDWR | os.O_CREAT | self.dice.choice([0, os.O_EXCL])
            opened, _ = await self.mount.files.create(*self.entry(path), file(), flags)
        self.handles.append((os.open(path, flags), opened.handle))
        if flags & os.O_CREAT:
            path.chmod(file().mode)
        print("open", path.relative_to(self.local), oct(flags), "as", self.handles[-1][0])

    async def write(self, *_: Path) -> None:
        if self.handles:
            descriptor, handle = self.handles[-1]
            offset = self.dice.choice([0, os.fstat(descriptor).st_size])
            if data := self.dice.randbytes(self.dice.choice(self.sizes)):
                print("write", descriptor, offset, os.pwrite(descriptor, data, offset))
                await self.mount.files.write(handle, offset, data)

    async def fsync(self, *_: Path) -> None:
        if self.handles:
            print("fsync", self.handles[-1][0])
            await self.mount.files.fsync(self.handles[-1][1])

    async def close(self, *_: Path) -> None:
        if self.handles:
            descriptor, handle = self.handles.pop()
            self.works(os.close, descriptor)
            self.mount.files.flush(handle)
            self.closed.append(handle)
            self.release(self.release_rate)
            self.dice.shuffle(self.handles)

    def release(self, rate: float) -> None:
        while self.closed and self.dice.random() < rate:
            print("release")
            self.mount.files.release(self.closed.pop(0))

    async def fallocate(self, *_: Path) -> None:
        if self.handles:
            descriptor, handle = self.handles[-1]
            mode, offset, length = self.dice.choice([0, PUNCH_HOLE]), self.dice.choice([0, 5, 4500]), 6000
            print("fallocate", descriptor, mode, offset)
            assert not LIBC.fallocate(descriptor, mode, ctypes.c_long(offset), ctypes.c_long(length))
            await self.mount.files.preallocate(
                self.mount.writing.files.handles[handle].opened.ino, mode, offset, length
            )

    async def put(self, path: Path, *_: Path) -> None:
        if not path.is_dir():
            await self.open(path)
            await self.write()
            if self.fsync in self.calls and self.dice.random() < 0.5:
                await self.fsync()
            await self.close()

    async def save(self, path: Path, _: Path) -> None:
        await self.put(draft := path.with_name(self.dice.choice(["new", "tmp"])))
        await self.rename(draft, path)

    async def truncate(self, path: Path, _: Path) -> None:
        if self.works(os.truncate, path, size := self.dice.choice(self.sizes)):
            await self.mount.files.set_attributes(self.ino(path), AttributeChange(size_bytes=size))

    # ------------------------------------------------------------ names and attributes

    async def chmod(self, path: Path, _: Path) -> None:
        if self.works(os.chmod, path, mode := 0o700 | self.dice.randrange(0o100)):
            await self.mount.files.set_attributes(self.ino(path), AttributeChange(mode=mode))

    async def rename(self, old: Path, new: Path) -> None:
        if self.works(os.rename, old, new):
            await self.mount.files.rename(self.entry(old), self.entry(new), 0)

    async def move(self, old: Path, new: Path) -> None:
        if not new.exists() and self.works(os.replace, old, new):
            await self.mount.files.rename(self.entry(old), self.entry(new), RENAME_NO_REPLACE)

    async def touch(self, path: Path, _: Path) -> None:
        if self.works(os.utime, path):
            await self.mount.files.set_attributes(self.ino(path), AttributeChange(mtime_ns=self.dice.randrange(99)))

    async def set_xattr(self, path: Path, _: Path) -> None:
        if path.exists():
            print("set_xattr", path.name)
            await self.mount.files.setxattr(self.ino(path), b"user.tag", self.dice.randbytes(1))

    async def exchange(self, one: Path, other: Path) -> None:
        if self.works(exchange, one, other):
            await self.mount.files.rename(self.entry(one), self.entry(other), RENAME_EXCHANGE)

    async def link(self, old: Path, new: Path) -> None:
        if self.works(os.link, old, new):
            await self.mount.files.link(self.ino(old), *self.entry(new))

    async def unlink(self, path: Path, _: Path) -> None:
        if self.works(os.unlink, path):
            await self.mount.files.unlink(*self.entry(path))

    async def mkdir(self, path: Path, _: Path) -> None:
        if len(self.tree()) < 6 and self.works(os.mkdir, path):
            path.chmod(folder().mode)
            await self.mount.files.make(*self.entry(path), folder())

    async def rmdir(self, path: Path, _: Path) -> None:
        if self.works(os.rmdir, path):
            await self.mount.files.rmdir(*self.entry(path))


def exchange(one: Path, other: Path) -> None:
    if LIBC.renameat2(0, bytes(one), 0, bytes(other), RENAME_EXCHANGE):
        raise OSError


class Story:
    """One to four mounts of the owner or of a friend, each on the journal that the one before left."""

    def __init__(self, folder: Path, coordinator: Coordinator, names: Reader, seed: int) -> None:
        self.folder, self.coordinator, self.names = folder, coordinator, names
        self.dice = dice = Random(seed)
        (folder / "local").mkdir()
        self.program = Program(folder / "local", Random(dice.random()))
        self.domain = dice.choice([ALICE, BOB])
        self.reserves = dice.random() < 0.6
        self.lag_seconds = dice.choice([0.003, 0.03, 0.5])
        self.pause_rate = dice.choice([0.05, 0.2, 0.7])
        self.outage_rate, self.chunk_loss_rate, self.answer_loss_rate = (dice.choice([0, 0.15]) for _ in range(3))
        self.compare_rate = dice.choice([0.1, 1])  # it opens every file, which may hide a fault
        self.away_until = 0.0
        self.lost: set[bytes] = set()
        self.surprises: list[str] = []

    async def play(self) -> None:
        program, kills = self.program, self.dice.choice([0, 0, 1, 3])
        for life in range(kills + 1):
            print("mount of", self.domain)
            journals, committer = self.folder / f"journals-{life}", self.faulty_committer()
            self.coordinator.holders.clear()
            self.coordinator.reachable = True
            async with mount_in_memory(
                self.coordinator, self.names, journals, committer=committer, domain=self.domain
            ) as program.mount:
                await self.run_program()
                if life < kills:
                    await self.crash(journals, self.folder / f"journals-{life + 1}")
                    self.coordinator.reachable = False
                    program.closed.clear()
                    while program.handles:
                        os.close(program.handles.pop()[0])
                else:
                    await self.finish()

    async def crash(self, journals: Path, left: Path) -> None:
        """Copy what a kill would leave, at once or after the disk has been full for a while."""
        if is_full := self.dice.random() < 0.5:
            await asyncio.sleep(self.dice.random() * 4 * self.lag_seconds)
        with patch("os.pwritev", side_effect=OSError(errno.ENOSPC, "full")):
            if is_full:
                await asyncio.sleep(2)
            shutil.copytree(journals, left)

    async def run_program(self) -> None:
        await self.program.compare()
        for _ in range(self.dice.randint(0, 40)):
            async with asyncio.timeout(SETTLE_SECONDS):
                await self.program.step()
            if self.dice.random() < self.outage_rate:
                self.away_until = asyncio.get_running_loop().time() + self.dice.choice([0, 1, 60])
            if self.dice.random() < self.pause_rate:
                self.program.release(1)
                await asyncio.sleep(self.dice.choice([0, 0.001, 0.03, 0.15, 1.1, 6]))
            if self.dice.random() < self.compare_rate:
                await self.program.compare()

    async def finish(self) -> None:
        program, tree, writing = self.program, self.names.tree, self.program.mount.writing
        while program.handles:
            await program.close()
        program.release(1)
        async with asyncio.timeout(SETTLE_SECONDS):
            while writing.journal.unsettled_count or len(writing.write_back.dirty):
                await asyncio.sleep(1)

        async def read(node: Node) -> bytes:
            content = tree.content(node).to_content()
            return self.coordinator.contents.get(content.version_id, content.inline)

        assert not self.surprises
        assert not len(writing.view.overlay)
        assert await tree_of(tree, top(program.mount), read) == program.tree()
        await program.compare()

    def faulty_committer(self) -> MemoryCommitter:
        committer = (MemoryCommitter if self.domain == ALICE else BobsCommitter)(self.coordinator)
        upload, submit = committer.upload, committer.submit

        async def faulty_upload(content: PlainContent) -> EncryptedContent:
            await self.lag()
            if asyncio.get_running_loop().time() < self.away_until:
                raise Unreachable("the node is away")
            return await upload(content)

        async def faulty_submit(
            store_id: bytes, changes: Sequence[submit_pb2.StagedOperation], *, compare_and_set: bool
        ) -> Sequence[submit_pb2.OperationOutcome]:
            await self.lag()
            self.check_chunks(changes)
            outcomes = await submit(store_id, changes, compare_and_set=compare_and_set)
            for change, outcome in zip(changes, outcomes, strict=True):
                print("   ", summary(change.operation), outcome.reason)
            self.surprises += [one.reason for one in outcomes if one.outcome != submit_pb2.APPLIED]
            if self.dice.random() < 0.5:
                self.program.mount.writing.refresh()
            await self.lag()
            if self.dice.random() < self.answer_loss_rate:
                print("    the answer is lost")
                raise Unreachable("the answer is lost")
            return outcomes

        async def reserve_name(store: DataStore, *operations: feed_pb2.TreeOperation) -> bool:
            await self.lag()
            view = CommitView(self.coordinator.catalog.reader, store)
            return self.reserves and not find_present_obstacle(view, *operations)

        committer.reserve_name = reserve_name
        committer.upload, committer.submit = faulty_upload, faulty_submit
        return committer

    async def lag(self) -> None:
        await asyncio.sleep(self.dice.random() * self.lag_seconds)
        self.coordinator.check()

    def check_chunks(self, changes: Sequence[submit_pb2.StagedOperation]) -> None:
        if self.dice.random() < self.chunk_loss_rate:
            self.lost.update(self.coordinator.contents)
        lost = [one.operation.id for one in changes if one.layout.version_id in self.lost and not one.content_discarded]
        if new := [id_.random for id_ in lost if not self.coordinator.catalog.reader.has_change(id_)]:
            print("    chunks are missing")
            raise MissingChunks("the node has died", operation_ids=new)


def summary(operation: feed_pb2.TreeOperation) -> str:
    kind = operation.WhichOneof("change")
    fields = getattr(operation, kind).ListFields()
    named = [value for field, value in fields if field.name.endswith(("name", "inode", "flags"))]
    return f"{kind} {named} expecting {[one.content.inode for one in operation.expectations]}"


@pytest.mark.parametrize("seed", seeds(6, 90))
def test_a_mount_behaves_like_a_local_folder(tmp_path: Path, seed: int) -> None:
    federation = make_home(tmp_path / "home", b"/media", others=["bob"])
    with coordinator_of(federation) as (coordinator, open_reader), asyncio.Runner(loop_factory=VirtualLoop) as runner:
        rights = [feed_pb2.READ, feed_pb2.WRITE, feed_pb2.DELETE]
        datastores.grant(coordinator.catalog.writer, b"/media", rights, f"*@{BOB}", granted_by=f"client@{ALICE}")
        federation.sync()
        story = Story(tmp_path, coordinator, open_reader(), seed)
        settings = partial(JournalSettings, segment_bytes=story.dice.choice([300, 6000, 1 << 20]))
        with (
            patch("home_in_memory.JournalSettings", settings),
            patch.object(
                JournalSpace, "is_worth_compacting", lambda *_: story.dice.random() < 0.3
            ),  # starts a compaction
            patch.object(RealClock, "monotonic", runner.get_loop().time),
            patch.object(send_queue, "BATCH_OPERATIONS", story.dice.choice([1, 4, send_queue.BATCH_OPERATIONS])),
        ):
            runner.run(story.play())
