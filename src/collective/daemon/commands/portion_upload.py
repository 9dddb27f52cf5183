"""Uploads the contents of several files to this home's nodes, with one ticket and one connection."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from pathlib import Path

from collective.catalog import Reader
from collective.chunks import newest_format_in
from collective.core.disk_errors import DAMAGE_ERRNOS, disk_error
from collective.core.errors import CollectiveError, Full, Misconfigured, Refused, Unreachable
from collective.core.layout import INLINE_LIMIT_BYTES
from collective.core.timestamps import storable_ns
from collective.daemon.commands.local_tree import LocalFile
from collective.daemon.coordinator_calls import CoordinatorCalls
from collective.daemon.library_client import ReadSide
from collective.daemon.runtime import first_error
from collective.transfer.content.node_client import NodeClient, UploadPlan
from collective.transfer.content.small_chunks import Chunk
from collective.transfer.content.upload import (
    TICKETS_TRIED,
    UploadResult,
    encrypt_small_file,
    missing_bytes,
    upload_file,
    upload_whole,
)
from collective.wire import control_pb2

ENCRYPTION_BYTES = 64  # what encrypting adds to each file beyond what it adds to their sum
LOCATE_SECONDS = 3.0  # the coordinator may be waiting for the silent node too; it is asked again


@dataclass(frozen=True)
class PortionUpload:
    """One upload ticket and its connection. Several files may be sent at once."""

    plan: UploadPlan
    client: NodeClient
    key_name: bytes
    reader: Reader
    owner: str

    async def send(self, file: LocalFile, put: control_pb2.PutFile, advance: Callable[[int], None]) -> int:
        """Send a file's chunks and note in `put` where they are; how many plain bytes no node had.

        Raises: Conflict (it changed meanwhile), Misconfigured (it cannot be read), Full, Unreachable.
        """
        plan = self.plan
        if stored := put.expected_version_id:
            plan = await asyncio.to_thread(_with_existing_format, plan, self.reader, file, self.owner, stored)
        with _reading(file.source):
            uploaded = await upload_whole(self.client, lambda client: upload_file(file.source, plan, client, advance))
        self._describe(put, uploaded)
        return uploaded.sent_bytes

    def encrypt(self, file: LocalFile, put: control_pb2.PutFile) -> Mapping[bytes, memoryview] | None:
        """Encrypt a small file, describe its content in `put`, and return its chunk by id for a batched upload. None if
        the file needs `send`. Blocks. Raises: as `send`."""
        stored = put.expected_version_id
        plan = _with_existing_format(self.plan, self.reader, file, self.owner, stored) if stored else self.plan
        with _reading(file.source):
            encrypted = encrypt_small_file(file.source, plan)
        if encrypted is None:
            return None
        self._describe(put, encrypted.uploaded)
        return encrypted.chunk

    def _describe(self, put: control_pb2.PutFile, uploaded: UploadResult) -> None:
        put.layout.CopyFrom(uploaded.layout)
        put.pages.extend(uploaded.pages)
        put.key_pages.extend(uploaded.key_pages)
        put.content.size_bytes = uploaded.layout.size_bytes
        put.content.version_id = uploaded.layout.version_id
        put.content.key_pages.extend(uploaded.layout.key_pages)
        put.content.key_name = self.key_name
        put.content.hole_bytes = uploaded.hole_bytes


@contextlib.asynccontextmanager
async def open_upload(
    control: CoordinatorCalls, side: ReadSide, files: Sequence[LocalFile], owner: str
) -> AsyncIterator[PortionUpload]:
    """For files that all go into one DataStore. Raises: Refused, Full, Unreachable."""
    size_bytes = sum(file.size_bytes + ENCRYPTION_BYTES for file in files)
    asked = control_pb2.BeginUploadRequest(path=files[0].path, owner=owner, size_bytes=size_bytes)
    begin = await _begin(control, side, files, asked)
    plan = UploadPlan.of(begin)

    async def locate() -> Sequence[control_pb2.NodeLocation]:
        request = _only_nodes(files[0].path, owner)
        return (await control.call(request, control_pb2.BeginUploadReply, LOCATE_SECONDS)).nodes

    async with aclosing(NodeClient(plan, side.dial, locate=locate)) as client:
        yield PortionUpload(plan, client, begin.key_name, side.reader, owner)


async def nodes_have(
    control: CoordinatorCalls, side: ReadSide, path: bytes, owner: str, chunks: Sequence[Chunk]
) -> bool:
    """Whether each chunk is on a node that answers. `path`: of a file that the caller may write."""
    asked = _only_nodes(path, owner)
    for _ in range(TICKETS_TRIED):
        try:
            plan = UploadPlan.of(await control.call(asked, control_pb2.BeginUploadReply))
            async with aclosing(NodeClient(plan, side.dial)) as client:
                return await client.present(chunks) >= dict(chunks).keys()
        except Refused:
            continue
        except Unreachable:
            break
    return False


def _only_nodes(path: bytes, owner: str) -> control_pb2.BeginUploadRequest:
    """A request that needs no space, and is answered with the nodes."""
    return control_pb2.BeginUploadRequest(path=path, owner=owner, size_bytes=INLINE_LIMIT_BYTES + 1, needed_bytes=0)


async def _begin(
    control: CoordinatorCalls, side: ReadSide, files: Sequence[LocalFile], asked: control_pb2.BeginUploadRequest
) -> control_pb2.BeginUploadReply:
    """Ask the coordinator for an upload ticket. If space is short, ask again for only the bytes that the nodes lack."""
    try:
        return await control.call(asked, control_pb2.BeginUploadReply)
    except Full:
        asked.needed_bytes = 0
        asked.growth_bytes = max(0, sum(growth_bytes(side.reader, file, asked.owner) for file in files))
        plan = UploadPlan.of(await control.call(asked, control_pb2.BeginUploadReply))
        planned = [(file.source, _with_existing_format(plan, side.reader, file, asked.owner)) for file in files]
        with _reading(files[0].source):
            async with aclosing(NodeClient(plan, side.dial)) as client:
                asked.needed_bytes = await missing_bytes(planned, client)
        return await control.call(asked, control_pb2.BeginUploadReply)


def growth_bytes(reader: Reader, file: LocalFile, owner: str) -> int:
    """How much larger a file is than the stored file at its path."""
    try:
        return file.size_bytes - reader.tree.resolve(file.path, owner or None).size_bytes
    except CollectiveError:  # there is none, or this home may not read it
        return file.size_bytes


def _with_existing_format(
    plan: UploadPlan, reader: Reader, file: LocalFile, owner: str, version_id: bytes | None = None
) -> UploadPlan:
    """The plan, with the chunk format of the stored version if the file is unchanged or that format is older. Another
    format defeats deduplication: the whole file would be stored and replicated again. A changed file gets no newer
    format than the plan's, which every home can read. `version_id`: the stored version, if it was looked up."""
    try:
        version_id = version_id or reader.tree.resolve(file.path, owner or None).version_id
        pages = reader.layout(plan.store_id, version_id).key_pages if version_id else None
    except CollectiveError:  # there is no stored file, or this home may not read it
        return plan
    if not pages or (page := reader.page(pages[0])) is None or (before := newest_format_in(page)) == plan.chunk_format:
        return plan
    existing, time_ns = reader.tree.find(file.path, owner or None), storable_ns(file.status.st_mtime_ns)
    is_same = existing and (existing.size_bytes, existing.mtime_ns) == (file.size_bytes, time_ns)
    return replace(plan, chunk_format=before) if is_same or before < plan.chunk_format else plan


@contextlib.contextmanager
def _reading(file: Path) -> Iterator[None]:
    """Raises: Misconfigured when the file cannot be read."""
    try:
        yield
    except* OSError as errors:
        error = first_error(errors)
        hint = disk_error(error, "").hint if isinstance(error, OSError) and error.errno in DAMAGE_ERRNOS else ""
        raise Misconfigured(f"cannot read {file}: {getattr(error, 'strerror', None) or error}", hint) from errors
