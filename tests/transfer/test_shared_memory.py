"""Large chunks go to a node of the same machine in shared memory, and over the connection where that does not work."""

import asyncio
import errno
import os
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest
from support.nodes import CHUNK, SECRET, STORE_ID, Connection, RunningNode, World

from collective.chunks import EncryptedChunk, derive_chunk_key, encrypt_chunk
from collective.core.address import FederatedAddress
from collective.core.errors import Corrupt, NotFound, Refused
from collective.identity import ComponentKind
from collective.transfer.content import node_client, shared_memory
from collective.wire import lane_pb2

NAME = bytes(range(16))


def memory_files() -> int:
    links = []
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            links.append(str(descriptor.readlink()))
    return sum(link.startswith("/memfd:collective-") for link in links)


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The sizes of the chunks that went over the connection."""
    sizes: list[int] = []
    write = node_client.write_bundle

    async def noting(connection, handle, chunks, seconds):
        sizes.extend(map(len, chunks.values()))
        return await write(connection, handle, chunks, seconds)

    monkeypatch.setattr(node_client, "write_bundle", noting)
    return sizes


async def stores_and_reads(world: World) -> None:
    content = os.urandom(9 * CHUNK + 5000)
    assert (await world.put(await world.node("alice"), content)).sent_bytes == len(content)
    fetcher = world.fetcher()
    assert await world.read_all(fetcher) == content
    await fetcher.close()
    assert not memory_files()


async def test_only_small_chunks_go_over_the_connection(world: World, sent: list[int]) -> None:
    await stores_and_reads(world)
    assert sent == [5016]


async def test_a_node_that_does_not_see_the_memory_is_tried_once(
    world: World, sent: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """As on another machine, in another container, or as another user."""
    tries = []
    monkeypatch.setattr(shared_memory, "_read", lambda request, into: tries.append(request))
    await stores_and_reads(world)
    assert len(sent) == 10
    assert 1 <= len(tries) <= shared_memory.AT_ONCE


async def test_a_sender_that_gets_no_such_memory_sends_all(
    world: World, sent: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(name: str) -> int:
        raise OSError(errno.ENOMEM, "no memory")

    monkeypatch.setattr(shared_memory, "memfd_create", refuse)
    await stores_and_reads(world)
    assert len(sent) == 10


async def test_memory_goes_back_when_it_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_memory, "IDLE_SECONDS", 0.0)
    disposed: asyncio.Queue[object] = asyncio.Queue()
    pool = shared_memory._Pool(object, disposed.put_nowait)
    async with pool.lend() as held:
        async with pool.lend() as first:
            pass
        async with pool.lend() as again:
            assert again is first
        assert await disposed.get() is first
    assert await disposed.get() is held


@dataclass
class Sender:
    """A program with an upload ticket for alice's node, and a chunk in a file in memory."""

    world: World
    node: RunningNode
    chunk: EncryptedChunk
    file: int

    async def write(self, member: str = "alice", *, has_ticket: bool = True, **changed: object) -> None:
        client = self.world.parts.credentials(member, "client", ComponentKind.CLIENT)
        address = FederatedAddress("node-01", self.node.domain)
        raw = await self.world.parts.dial_as(client, address, f"127.0.0.1:{self.node.port}")
        try:
            signed, _ = self.node.office.upload(f"{member}.media.collective", STORE_ID, 1 << 20)
            handle = await Connection(raw).present(signed) if has_ticket else 1
            usual = {"process_id": os.getpid(), "file_descriptor": self.file, "name": NAME}
            request = lane_pb2.WriteSharedRequest(
                write=lane_pb2.WriteRequest(handle=handle, chunk_id=self.chunk.id),
                **{**usual, "size_bytes": len(self.chunk.encrypted), **changed},
            )
            await Connection(raw).ask(lane_pb2.LANE_WRITE_SHARED, request)
        finally:
            await raw.close()


@pytest.fixture
async def sender(world: World) -> AsyncIterator[Sender]:
    chunk = encrypt_chunk(derive_chunk_key(SECRET, b"plain"), b"plain")
    file = shared_memory.memfd_create(f"collective-{NAME.hex()}")
    os.write(file, chunk.encrypted)
    yield Sender(world, await world.node("alice"), chunk, file)
    os.close(file)


async def test_the_node_takes_only_the_named_memory_of_its_own_members_programs(sender: Sender, tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(sender.chunk.encrypted)
    os.mkfifo(tmp_path / "pipe")
    for name in ("file", "pipe"):  # the node would wait for the pipe for ever
        other = os.open(tmp_path / name, os.O_PATH)
        with pytest.raises(NotFound):
            await sender.write(file_descriptor=other)
        os.close(other)
    for changed in ({"name": bytes(16)}, {"process_id": 0}, {"file_descriptor": 1 << 30}, {"size_bytes": 1000}):
        with pytest.raises(NotFound):
            await sender.write(**changed)
    for changed in ({"member": "bob"}, {"has_ticket": False}, {"name": b""}, {"size_bytes": 1 << 31}):
        with pytest.raises(Refused):
            await sender.write(**changed)
    assert not sender.node.store.has(sender.chunk.id)
    await sender.write()
    assert sender.node.store.has(sender.chunk.id)


async def test_the_node_verifies_what_it_finds(sender: Sender) -> None:
    os.pwrite(sender.file, b"other", 0)
    with pytest.raises(Corrupt):
        await sender.write()
    assert not sender.node.store.has(sender.chunk.id)
