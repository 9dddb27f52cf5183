"""A home in one process: a real catalogue, a coordinator over it, chunks in a dictionary."""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, MutableMapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from memory_library import MemorySource, MemorySources
from support.catalogs import FEDERATION, TestFederation

from collective.catalog import Catalog, DataStore, Reader, VersionReference, datastores
from collective.catalog.commit.batch import commit_operations
from collective.catalog.commit.inode_numbers import take_numbers
from collective.core.errors import Unreachable
from collective.core.layout import CHUNK_SIZE_BYTES, VersionLayout
from collective.core.observe import SILENT, Observer
from collective.mount.coordinator_interface import Author, EncryptedContent, LeaseGrant, PlainContent
from collective.mount.files.file_system import FileSystem
from collective.mount.files.kernel_cache import KernelCache
from collective.mount.journal.directory import JournalFolder
from collective.mount.journal.journal import JournalSettings
from collective.mount.library_interface import Sources, Space
from collective.mount.read.reader import ContentReader
from collective.mount.settings import MountSettings
from collective.mount.writer import Writer
from collective.transfer.writes.validation import implicit_leases
from collective.wire import feed_pb2, submit_pb2

ALICE = f"alice.{FEDERATION}"
READ_BYTES = 1 << 20


@dataclass
class Coordinator:
    """A coordinator: commits to the catalogue, keeps contents, leases directories to one committer at a time."""

    catalog: Catalog
    contents: MutableMapping[bytes, bytes] = field(default_factory=dict)
    holders: dict[tuple[bytes, int], MemoryCommitter] = field(default_factory=dict)
    reachable: bool = True
    submitted: int = 0
    uploads: int = 0
    outcomes: list[submit_pb2.OperationOutcome] = field(default_factory=list)
    locks: dict[tuple[bytes, int], asyncio.Lock] = field(default_factory=dict)

    def check(self) -> None:
        if not self.reachable:
            raise Unreachable("the coordinator is away")

    async def recall(self, directory: tuple[bytes, int]) -> None:
        """Before a change by another member."""
        if (holder := self.holders.pop(directory, None)) is not None:
            await holder.give_up(*directory)

    async def open_source(self, reference: VersionReference) -> MemorySource:
        data = self.contents[reference.version_id]
        return MemorySource(SOURCES, data, VersionLayout(len(data), CHUNK_SIZE_BYTES))


SOURCES = MemorySources(None)  # type: ignore[arg-type]  # counts and gates only


class MemoryCommitter:
    """One mount's connection to the coordinator."""

    give_up: Callable[[bytes, int], Awaitable[None]]  # of that mount

    def __init__(self, coordinator: Coordinator) -> None:
        self.coordinator = coordinator
        self.session = 1

    async def submit(
        self, store_id: bytes, operations: Sequence[submit_pb2.StagedOperation], *, compare_and_set: bool
    ) -> Sequence[submit_pb2.OperationOutcome]:
        self.coordinator.check()
        await asyncio.sleep(0)
        self.coordinator.check()
        for made in implicit_leases(store_id, operations, is_own=True):
            self.coordinator.holders.setdefault(made, self)
        outcomes, _ = commit_operations(
            self.coordinator.catalog.writer,
            store_id,
            operations,
            actor_domain=ALICE,
            now=self.coordinator.catalog.writer.clock.wall(),
            compare_and_set=compare_and_set,
        )
        self.coordinator.submitted += len(operations)
        self.coordinator.outcomes += outcomes
        return outcomes

    async def reserve_name(
        self, store: DataStore, operation: feed_pb2.TreeOperation, removal: feed_pb2.TreeOperation | None
    ) -> bool:
        return False

    async def give_up_name(self, store: DataStore, operation: feed_pb2.TreeOperation) -> None: ...

    async def lease_numbers(self, store_id: bytes, count: int) -> range:
        self.coordinator.check()
        await asyncio.sleep(0)
        numbers = take_numbers(self.coordinator.catalog.writer, store_id, count)
        assert numbers is not None
        return numbers

    async def lease_directory(self, store_id: bytes, inode: int) -> LeaseGrant | None:
        self.coordinator.check()
        key = (store_id, inode)
        async with self.coordinator.locks.setdefault(key, asyncio.Lock()):
            holder = self.coordinator.holders.get(key)
            if holder is not None and holder is not self:
                await holder.give_up(store_id, inode)
            self.coordinator.holders[key] = self
        return LeaseGrant()

    def leases_valid_until(self) -> float:
        return float("inf") if self.coordinator.reachable else 0.0

    def upload_unconfirmed_seconds(self) -> float:
        return float("inf")

    async def upload(self, content: PlainContent) -> EncryptedContent:
        self.coordinator.check()
        data = bytearray(content.size_bytes)
        previous = self.coordinator.contents[content.previous.version_id] if content.previous is not None else b""
        kept = min(len(previous), content.size_bytes)
        data[:kept] = previous[:kept]
        for start, end in content.changed:
            for offset in range(start, end, READ_BYTES):
                with memoryview(data)[offset : min(end, offset + READ_BYTES)] as view:
                    await content.read(offset, view)
        self.coordinator.check()
        version_id = os.urandom(16)
        self.coordinator.contents[version_id] = bytes(data)
        self.coordinator.uploads += 1
        store = self.coordinator.catalog.reader.store(content.store_id)
        layout = feed_pb2.Layout(
            version_id=version_id,
            size_bytes=len(data),
            chunk_size_bytes=CHUNK_SIZE_BYTES,
            members=[ALICE],
            pages=[os.urandom(32)] if data else [],
        )
        encrypted = feed_pb2.Content(size_bytes=len(data), version_id=version_id, key_name=store.key_name)
        return EncryptedContent(encrypted, layout, [b"page"] * len(layout.pages), [])

    async def await_level(self, store_id: bytes, version_id: bytes, level: str, timeout_seconds: float) -> str:
        self.coordinator.check()
        return level

    def may_delete(self, store: object, path: bytes | None) -> bool:
        return True

    def may_write(self, store: DataStore, path: bytes | None) -> bool:
        return store.owner == ALICE

    def space(self) -> Space:
        return Space(1 << 40, 1 << 39)


def make_home(folder: Path, *paths: bytes, others: Sequence[str] = ()) -> TestFederation:
    """Alice's home with DataStores at `paths`, and other members; the catalogues open."""
    federation = TestFederation(folder)
    catalog = federation.add("alice")
    for name in others:
        federation.add(name)
    for path in paths:
        datastores.create_datastore(catalog.writer, path, feed_pb2.MEDIA, 1, {})
    federation.sync()
    return federation


@contextmanager
def home_in_memory(folder: Path, *paths: bytes) -> Iterator[tuple[Coordinator, Callable[[], Reader]]]:
    """A fresh home; a coordinator, and what opens a reader of its database."""
    with coordinator_of(make_home(folder, *paths)) as opened:
        yield opened


@contextmanager
def coordinator_of(
    federation: TestFederation, contents: MutableMapping[bytes, bytes] | None = None
) -> Iterator[tuple[Coordinator, Callable[[], Reader]]]:
    """The coordinator of a home whose catalogue is open; all is closed at the end."""
    readers: list[Reader] = []

    def open_reader() -> Reader:
        readers.append(Reader.open(federation.folder("alice") / "catalog.db", ALICE))
        return readers[-1]

    try:
        yield Coordinator(federation.catalogs["alice"], {} if contents is None else contents), open_reader
    finally:
        for reader in readers:
            reader.close()
        federation.close()


class FolderContents(dict[bytes, bytes]):
    """Contents that outlive their process: a file each."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        folder.mkdir(exist_ok=True)

    def __setitem__(self, version_id: bytes, data: bytes) -> None:
        (self._folder / version_id.hex()).write_bytes(data)

    def __getitem__(self, version_id: bytes) -> bytes:
        return (self._folder / version_id.hex()).read_bytes()


class RealClock:
    """Time as it passes."""

    wall = staticmethod(time.time)
    monotonic = staticmethod(time.monotonic)


@dataclass
class Mount:
    """One mount of the home, without a kernel."""

    files: FileSystem
    writing: Writer
    committer: MemoryCommitter

    async def settled(self) -> None:
        """Everything that was changed is in the catalogue."""
        await self.writing.write_back.wait()


@asynccontextmanager
async def mount_in_memory(
    coordinator: Coordinator,
    names: Reader,
    journals: Path,
    observer: Observer = SILENT,
    committer: MemoryCommitter | None = None,
    domain: str = ALICE,
) -> AsyncIterator[Mount]:
    """A file system over the home; its journal lies in `journals`, and is taken up again by the next one there."""
    journals.mkdir(exist_ok=True)
    folder = JournalFolder(journals, JournalSettings(reserve_bytes=0, reserve_share=0), b"boot" * 4, observer)
    journal = await folder.open(Path("/mnt"))
    committer = committer or MemoryCommitter(coordinator)
    clock = RealClock()
    reader = ContentReader(Sources(coordinator.open_source), MountSettings(journals), observer)
    writing = Writer(names, reader, committer, journal, Author(domain, f"client@{domain}"), clock, observer)
    committer.give_up = writing.give_up
    try:
        async with reader, writing:
            cache = KernelCache(writing.view, 5.0, writing.view.leased.certain_since)
            files = FileSystem(writing.view, writing.files, cache, clock.monotonic, writing.space, writing.changes)
            yield Mount(files, writing, committer)
    finally:
        await journal.close()
        folder.release()
