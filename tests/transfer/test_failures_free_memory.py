"""A failed read or upload lets go of its buffers at once.

An exception that a local variable refers to keeps the frames it came through, and they it, until the garbage collector
comes by. That counts objects, not bytes: a thousand failures with 8 MiB each fit between two of its rounds.
"""

import asyncio
import gc
import os
import weakref
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import pytest
from support.nodes import CLOCK, World

from collective.core.errors import CollectiveError, Full
from collective.core.layout import decode_page
from collective.net.data.responses import DataCaller
from collective.transfer.content import upload
from collective.transfer.content.holder import Holder
from collective.transfer.content.node_client import UploadPlan
from collective.transfer.content.upload import upload_content
from collective.wire import lane_pb2


class Memory(bytearray):
    """Tells when it is freed."""

    __hash__ = object.__hash__
    __eq__ = object.__eq__


@pytest.fixture(autouse=True)
def no_collector() -> Iterator[None]:
    gc.collect()
    gc.disable()
    yield
    gc.enable()


async def frees(attempt: Callable[[memoryview], Awaitable[object]]) -> bool:
    """Whether the memory is free again after `attempt` has failed."""
    buffer = Memory(1 << 20)
    freed = weakref.ref(buffer)
    with suppress(CollectiveError):
        await attempt(memoryview(buffer))
        raise AssertionError("it did not fail")
    del buffer
    with suppress(TimeoutError):
        async with asyncio.timeout(1):
            while freed() is not None:  # a thread that used it ends when it is done
                await asyncio.sleep(0.001)
    return freed() is None


async def test_reads_that_fail(world: World) -> None:
    """Of a chunk that the node does not have, and of a file that no holder has any more."""
    node, other = await world.node("alice"), await world.node("bob")
    uploaded = await world.put(node, os.urandom(100_000))
    fetcher = world.fetcher()
    try:
        holder = Holder(node.domain, b"s" * 32, b"v", world, fetcher.connections, CLOCK)  # type: ignore[arg-type]
        page = uploaded.pages[0]
        for chunk_id in (b"x" * 32, b"y" * 32):
            assert await frees(lambda into, id_=chunk_id: holder.read(id_, 0, page, 0, 1, into, hashes=False))
        source = await fetcher.open(world.reference())
        node.store.delete([chunk.id for chunk in decode_page(page) if chunk.id is not None])
        for _ in range(2):
            assert await frees(lambda into: source.fill(0, 0, 2, into[:100_000]))
    finally:
        await fetcher.close()
    assert other.domain


async def test_uploads_that_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both buffers of a chunk, 16 MiB, for each attempt to store something in a full home."""

    class Bytes:
        size_bytes = 3 << 20

        async def read(self, offset: int, into: memoryview) -> None:
            into[:3] = b"abc"

    class FullNode:
        async def present(self, chunks: Sequence[tuple[bytes, int]]) -> set[bytes]:
            return set()

        async def send(self, id_: bytes, encrypted: memoryview) -> bool:
            raise Full("the storage is full")

    buffers: weakref.WeakSet[Memory] = weakref.WeakSet()

    def tracked(size_bytes: int) -> Memory:
        buffers.add(memory := Memory(size_bytes))
        return memory

    monkeypatch.setattr(upload, "bytearray", tracked, raising=False)
    plan = UploadPlan(b"s" * 32, b"x" * 32, b"k" * 32, 1 << 20, b"", [])
    with suppress(Full):
        await upload_content(Bytes(), plan, FullNode())  # type: ignore[arg-type]
    async with asyncio.timeout(5):
        while len(buffers):  # a thread that encrypts ends when it is done
            await asyncio.sleep(0.001)


@pytest.mark.parametrize("is_full", [False, True])
async def test_chunks_that_a_disk_does_not_take(world: World, is_full: bool) -> None:
    """Bytes that are not the ones named, and a full disk: a sender tries again and again."""
    node = await world.node("alice")
    if is_full:
        node.store._capacity_bytes = 0
    assert await frees(lambda memory: node.store.put(bytes(32), memory))
    nothing: Any = None
    caller = DataCaller(world.client.identity, nothing, nothing)
    signed, _ = node.office.upload(world.client.identity.member_domain, b"s" * 32, 1 << 30)
    handle = node.service.shown.take_ticket(caller, lane_pb2.PresentRequest(signed_ticket=signed))
    write = lane_pb2.WriteRequest(handle=handle, chunk_id=bytes(32)).SerializeToString()
    assert await frees(lambda memory: node.service.write(caller, write, memory))
