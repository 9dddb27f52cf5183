"""A node whose disk does not answer."""

import asyncio
import os
import threading
from unittest.mock import MagicMock, Mock, patch

import pytest
from support.nodes import World

from collective.chunks import chunk_id, hash_segments
from collective.core.buffers import fresh_buffer
from collective.core.errors import Misconfigured, Unreachable
from collective.core.observe import SILENT
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.relay import ChunkPrefix, RelayService
from collective.wire import control_pb2, feed_pb2, lane_pb2

HEAD = lane_pb2.KeepHeadRequest(feed_id=bytes(32), head=feed_pb2.Position(seq=1).SerializeToString())


@pytest.mark.parametrize("call", ["os.statvfs", "os.fsync"])
async def test_the_status_names_a_hung_disk_until_it_answers(world: World, call: str) -> None:
    service, request = (await world.node("alice")).service, lane_pb2.NodeStatusRequest()
    hangs, answers = threading.Event(), threading.Event()

    def hang(_: object) -> None:
        hangs.set()
        assert answers.wait(5)
        raise OSError

    with patch(call, hang), patch("collective.chunks.disk_watch.HUNG_SECONDS", 0.0):
        asking = service.keep_head(Mock(), HEAD) if call == "os.fsync" else service.status(Mock(), request)
        first = asyncio.create_task(asking)
        await asyncio.to_thread(hangs.wait)
        with pytest.raises(Misconfigured, match="has not answered"):
            await service.status(Mock(), request)
        answers.set()
        await asyncio.gather(first, return_exceptions=True)
    assert (await service.status(Mock(), request)).free_bytes


@pytest.mark.parametrize("call", ["reading", "take_out", "set_aside", "load"])
async def test_the_status_names_a_disk_that_hangs_in_the_background(world: World, call: str) -> None:
    """No client waits for a drain, a scrub, a deletion or a listing."""
    service, loop = (await world.node("alice")).service, asyncio.get_running_loop()
    store, encrypted, refusals = service.store, memoryview(os.urandom(5000)), []
    await store.put(id_ := chunk_id(hash_segments(encrypted)), encrypted)
    work = {
        "reading": lambda: store.check(id_),
        "take_out": lambda: store.delete([id_]),
        "set_aside": lambda: store.quarantine(id_, "a test"),
        "load": store.look,
    }

    def hang(*_: object) -> object:
        status = service.status(Mock(), lane_pb2.NodeStatusRequest())
        refusals.append(asyncio.run_coroutine_threadsafe(status, loop).exception(2))
        return MagicMock()

    with (
        patch.multiple("collective.chunks.disk.Disk", changed_folders=lambda _: [id_[0]], **{call: hang}),
        patch("collective.chunks.disk_watch.HUNG_SECONDS", 0.0),
    ):
        await asyncio.to_thread(work[call])
    assert "has not answered" in str(refusals[0])


@pytest.mark.parametrize("written", ["chunk", "head"])
async def test_a_disk_that_finishes_writes_is_not_hung(world: World, written: str) -> None:
    """At 3 MB/s the last of 24 queued chunks waits for over a minute."""
    service, encrypted = (await world.node("alice")).service, memoryview(os.urandom(5000))

    async def write() -> None:
        if written == "head":
            await service.keep_head(Mock(), HEAD)
        else:
            await service._store(b"upload", "bob", [(chunk_id(hash_segments(encrypted)), encrypted)])

    async def is_hung(waited_seconds: float) -> bool:
        with patch.object(service.store.watch, "_longest_wait_seconds", lambda: waited_seconds):
            (answer,) = await asyncio.gather(
                service.status(Mock(), lane_pb2.NodeStatusRequest()), return_exceptions=True
            )
        return isinstance(answer, Misconfigured)

    with patch("collective.chunks.disk_watch.SLOW_CALL_SECONDS", 0.0):
        await write()
    assert not await is_hung(200)
    assert await is_hung(601), "one disk of a pool"
    service.store.watch._progress_at -= 61
    with patch("collective.chunks.disk_watch.SLOW_CALL_SECONDS", 60.0):
        await write()  # a quick call shows nothing about the disk
    assert await is_hung(61)


async def test_the_coordinator_does_not_wait_behind_readers(world: World) -> None:
    service, answers = (await world.node("alice")).service, threading.Event()
    reads = [asyncio.get_running_loop().run_in_executor(None, answers.wait) for _ in range(32)]
    try:
        async with asyncio.timeout(5):
            await service.keep_head(Mock(), HEAD)
            assert (await service.heads(Mock(), lane_pb2.HeadsRequest())).heads
            await service.chunks(Mock(), b"", memoryview(b""))
    finally:
        answers.set()
        await asyncio.gather(*reads)


async def test_an_upload_is_not_refused_for_one_late_status() -> None:
    nodes = NodeDirectory(Mock(), SILENT)
    node = nodes.register(control_pb2.RegisterNodeRequest(federated_address="node-01@alice.media.collective"))
    with patch.object(
        nodes.client, "call", side_effect=[Unreachable("late"), lane_pb2.NodeStatusReply(free_bytes=1 << 30)]
    ):
        assert await nodes.for_writing(b"key", 1) is node


async def test_reads_of_a_hung_disk_leave_the_shared_threads_free() -> None:
    """A coordinator needs them for its status. Its other disks are read meanwhile."""
    answers = threading.Event()
    relay = RelayService(Mock(), Mock(), Mock(), Mock(monotonic=float), disks=Mock(folder_of=str))
    hung, good = (
        [ChunkPrefix(Mock(address=Mock(local_part=name)), Mock(size_bytes=1), 1)] for name in ("hung", "good")
    )

    def read(folder: str, wanted: object) -> object:
        return (folder == "good" or answers.wait(5)) and [(b"list", b"bytes")]

    async def meanwhile() -> None:
        await relay.read_beginnings("another member", good)
        await asyncio.to_thread(answers.set)

    with patch("collective.transfer.content.own_disk.read_beginnings", read):
        reads = [relay.read_beginnings(f"member {number}", hung) for number in range(32)]
        found = await asyncio.gather(*reads, meanwhile())
    assert found[0] == [(b"list", b"bytes")]


async def test_a_busy_disk_is_not_read_on_the_event_loop(world: World) -> None:
    store, encrypted = (await world.node("alice")).store, memoryview(os.urandom(5000))
    await store.put(id_ := chunk_id(hash_segments(encrypted)), encrypted)
    hashes = store.read_hashes(id_)
    with store.watch.timed(), patch("collective.chunks.disk_watch.SLOW_CALL_SECONDS", 0.0):
        assert store.read_cached_hashes(id_) is None
    assert store.read_cached_hashes(id_) == hashes


async def test_no_chunk_is_written_during_a_slow_commit(world: World) -> None:
    node, syncs, answers = await world.node("alice"), threading.Event(), threading.Event()

    def slow_sync(_: object) -> None:
        syncs.set()
        assert answers.wait(30)

    def put() -> asyncio.Task[bool]:
        encrypted = memoryview(os.urandom(5000))
        return asyncio.create_task(node.store.put(chunk_id(hash_segments(encrypted)), encrypted))

    with patch("os.fsync", slow_sync), patch("collective.chunks.group_commit.SLOW_SECONDS", 0.0):
        first = put()
        assert await asyncio.to_thread(syncs.wait, 30)
        before, second = set(node.folder.rglob("*")), put()
        await asyncio.wait([second], timeout=0.1)
        during = set(node.folder.rglob("*"))
        answers.set()
        await asyncio.gather(first, second)
    assert during == before


async def test_a_long_read_writes_no_access_time(world: World) -> None:
    """It would wait for the journal of a busy disk."""
    node, encrypted = await world.node("alice"), memoryview(os.urandom(1 << 20))
    await node.store.put(id_ := chunk_id(hash_segments(encrypted)), encrypted)
    (path,) = node.folder.glob("chunks/*/*")
    os.utime(path, (1, 1))
    assert node.store.read_segments(id_, 0, 16, memoryview(fresh_buffer(2 << 20))) == encrypted
    assert path.stat().st_atime == 1
