"""A way out of a mount that ends in a real catalogue of this process and a dictionary of contents."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence

from collective.catalog import Catalog, DataStore, VersionReference
from collective.catalog.commit import inode_numbers
from collective.catalog.commit.batch import commit_operations, committed_at
from collective.core.errors import CollectiveError, MissingChunks, Refused
from collective.core.layout import CHUNK_SIZE_BYTES, SEGMENT_BYTES, VersionLayout
from collective.mount.coordinator_interface import EncryptedContent, LeaseGrant, PlainContent
from collective.mount.library_interface import Space
from collective.wire import feed_pb2, submit_pb2

Hook = Callable[[str], Awaitable[None]]


async def go_on(place: str) -> None:
    """The hook that does nothing but let others run."""
    await asyncio.sleep(0)


class MemoryCommitter:
    """A `Committer` over `catalog`, which owns all DataStores written to.

    `hook` is awaited at every point where the real one would wait (`submit`, `submitted`, `upload`, `read`, `uploaded`,
    `numbers`, `lease`); what it raises is raised there. `outcomes` collects every answer that was given.
    """

    def __init__(self, catalog: Catalog, contents: dict[bytes, bytes] | None = None, hook: Hook = go_on) -> None:
        self.catalog = catalog
        self.contents = {} if contents is None else contents
        self.hook = hook
        self.batches: list[list[submit_pb2.StagedOperation]] = []
        self.outcomes: list[submit_pb2.OperationOutcome] = []
        self.uploads: list[PlainContent] = []
        self.upload_failure: CollectiveError | None = None
        self.submit_failure: CollectiveError | None = None
        self.never = lambda staged: False  # which operations no call may carry
        self.lost: set[bytes] = set()  # the versions whose node has died

    async def submit(
        self, store_id: bytes, operations: Sequence[submit_pb2.StagedOperation], *, compare_and_set: bool
    ) -> Sequence[submit_pb2.OperationOutcome]:
        await self.hook("submit")
        if self.submit_failure is not None:
            raise self.submit_failure
        if any(map(self.never, operations)):
            raise Refused("not like this")
        lost = [
            one.operation.id for one in operations if one.layout.version_id in self.lost and not one.content_discarded
        ]
        if new := [id_.random for id_ in lost if committed_at(self.catalog.writer, id_) is None]:
            raise MissingChunks("the node has died", operation_ids=new)
        copies = [submit_pb2.StagedOperation.FromString(operation.SerializeToString()) for operation in operations]
        outcomes, _ = commit_operations(
            self.catalog.writer,
            store_id,
            copies,
            actor_domain=self.catalog.own_domain,
            now=self.catalog.writer.clock.wall(),
            compare_and_set=compare_and_set,
        )
        self.batches.append(copies)
        self.outcomes += outcomes
        await self.hook("submitted")
        return outcomes

    async def reserve_name(
        self, store: DataStore, operation: feed_pb2.TreeOperation, removal: feed_pb2.TreeOperation | None
    ) -> bool:
        return False

    async def give_up_name(self, store: DataStore, operation: feed_pb2.TreeOperation) -> None: ...

    async def lease_numbers(self, store_id: bytes, count: int) -> range:
        await self.hook("numbers")
        return inode_numbers.take_numbers(self.catalog.writer, store_id, count) or range(0)

    async def lease_directory(self, store_id: bytes, inode: int) -> LeaseGrant | None:
        await self.hook("lease")
        return LeaseGrant()

    @property
    def session(self) -> int:
        return 1

    def leases_valid_until(self) -> float:
        return float("inf")

    def upload_unconfirmed_seconds(self) -> float:
        return float("inf")

    async def upload(self, content: PlainContent) -> EncryptedContent:
        await self.hook("upload")
        if self.upload_failure is not None:
            raise self.upload_failure
        whole = bytearray(content.size_bytes)
        if content.size_bytes:
            await content.read(0, memoryview(whole))
        self._check_changed(content, whole)
        await self.hook("read")
        version_id = os.urandom(16)
        self.contents[version_id] = bytes(whole)
        self.uploads.append(content)
        await self.hook("uploaded")
        store = self.catalog.reader.store(content.store_id)
        layout = feed_pb2.Layout(
            version_id=version_id,
            size_bytes=len(whole),
            chunk_size_bytes=CHUNK_SIZE_BYTES,
            members=[self.catalog.own_domain],
            pages=[os.urandom(32)] if whole else [],
        )
        encrypted = feed_pb2.Content(size_bytes=len(whole), version_id=version_id, key_name=store.key_name)
        return EncryptedContent(encrypted, layout, [b"page"] * len(layout.pages), [])

    def _check_changed(self, content: PlainContent, whole: bytearray) -> None:
        """That what is said to be unchanged is: an upload that trusts it must come out the same."""
        previous = self.contents[content.previous.version_id] if content.previous is not None else b""
        trusted = bytearray((previous + bytes(max(0, len(whole) - len(previous))))[: len(whole)])
        last = 0
        for start, end in content.changed:
            assert last <= start < end, "ranges are sorted and disjoint"
            trusted[start:end] = whole[start:end]
            last = end
        assert trusted == whole
        assert all(whole[start:end] == bytes(end - start) for start, end in content.zeros)

    async def await_level(self, store_id: bytes, version_id: bytes, level: str, timeout_seconds: float) -> str:
        return "local"

    def may_delete(self, store: object, path: bytes | None) -> bool:
        return True

    def may_write(self, store: DataStore, path: bytes | None) -> bool:
        return store.owner == self.catalog.own_domain

    def space(self) -> Space:
        return Space(1 << 40, 1 << 39)

    async def open_source(self, reference: VersionReference) -> MemorySource:
        """The bytes of a version, as `OpenSource`."""
        return MemorySource(self.contents[reference.version_id], self.hook)


class MemorySource:
    attached_bytes = 0
    ahead_bytes = 1 << 30
    home = distant_home = None
    first_ahead_bytes = 0

    def __init__(self, data: bytes, hook: Hook) -> None:
        self._data = data
        self._hook = hook
        self.layout = VersionLayout(len(data), CHUNK_SIZE_BYTES)

    async def fill(self, chunk_index: int, first_segment: int, segment_count: int, out: memoryview) -> None:
        await self._hook("fill")
        start = chunk_index * self.layout.chunk_size_bytes + first_segment * SEGMENT_BYTES
        end = min(
            start + segment_count * SEGMENT_BYTES,
            (chunk_index + 1) * self.layout.chunk_size_bytes,
            self.layout.size_bytes,
        )
        assert len(out) == end - start
        out[:] = self._data[start:end]

    def read_short(self, chunk_index: int, first_segment: int, out: memoryview) -> asyncio.Future[bool] | None:
        return None
