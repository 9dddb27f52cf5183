"""Writing in a home with several nodes, of which one may be suspended. In virtual time."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, nullcontext
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest
from simulation.loop import VirtualLoop
from transfer.test_nodes import MemoryNode, directory_of

from collective.core.errors import Misconfigured, Unreachable
from collective.core.layout import ChunkReference, encode_page
from collective.daemon.mount import coordinator_client
from collective.net.data.requests import DataReply
from collective.transfer.content.node_client import DISK_SECONDS, INDEX_SECONDS, NodeClient, UploadPlan
from collective.transfer.content.upload import ChunkSink, UploadResult, upload_whole
from collective.transfer.nodes.absent_nodes import holding_lately
from collective.transfer.nodes.client import CALL_TIMEOUT_SECONDS
from collective.transfer.nodes.directory import START_SECONDS
from collective.transfer.replicas.chunk_repair import ChunkRepair
from collective.transfer.writes.upload_service import UploadService
from collective.wire import control_pb2, feed_pb2, lane_pb2

CHUNK = memoryview(bytes(10))


class SlowNode(MemoryNode):
    """Takes `seconds` for any call, and `disk_seconds` more for those that need its disk."""

    def __init__(self) -> None:
        super().__init__(100)
        self.seconds = self.disk_seconds = 0.0
        self.is_disk_broken = False
        self.calls: list[int] = []

    async def call(self, method: int, head: bytes, body: Any = b"", **settings: Any) -> DataReply:
        self.calls.append(method)
        is_check = method == lane_pb2.LANE_HAS and lane_pb2.HasRequest.FromString(head).check
        seconds = self.seconds + self.disk_seconds * (is_check or method == lane_pb2.LANE_WRITE)
        await asyncio.sleep(min(seconds, settings["timeout_seconds"]))
        if seconds > settings["timeout_seconds"]:
            raise Unreachable("it is late")
        if self.is_disk_broken and (is_check or method in (lane_pb2.LANE_WRITE, lane_pb2.LANE_NODE_STATUS)):
            raise Misconfigured("the disk fails")
        return await super().call(method, head, body)


class Home:
    def __init__(self) -> None:
        self.nodes = [SlowNode() for _ in range(4)]
        named: Any = {f"node-0{number}": node for number, node in enumerate(self.nodes, 1)}

        async def dial(address: Any, place: str) -> Any:
            await named[address.local_part].call(lane_pb2.LANE_PING, b"", timeout_seconds=5)  # the handshake
            return named[address.local_part]

        self.directory = directory_of(named)
        self.directory.client._dial = dial
        self.client = NodeClient(UploadPlan(b"", b"", b"", 8, b"", self.directory.locations()), dial)


def in_a_home(test: Callable[[Home], Awaitable[None]]) -> Callable[[], None]:
    async def scenario() -> None:
        home = Home()
        await test(home)
        await home.client.aclose()
        await home.directory.close()

    def run() -> None:
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            runner.run(scenario())

    return run


@in_a_home
async def test_an_upload_waits_once_for_a_suspended_node(home: Home) -> None:
    await home.client.send(b"a", CHUNK)
    home.nodes[0].seconds = 1000
    async with asyncio.timeout(INDEX_SECONDS + 0.5):
        for id_ in (b"b", b"c"):
            await home.client.send(id_, CHUNK)
    assert list(home.nodes[1].chunks) == [b"b", b"c"]


@in_a_home
async def test_a_sleeping_disk_is_waited_for_and_a_hung_one_is_left(home: Home) -> None:
    home.nodes[0].disk_seconds = 15
    assert [await home.client.send(b"a", CHUNK) for _ in range(2)] == [True, False]
    home.nodes[0].disk_seconds = 1000
    async with asyncio.timeout(DISK_SECONDS + 1):
        await home.client.send(b"b", CHUNK)
    assert [list(node.chunks) for node in home.nodes] == [[b"a"], [b"b"], [], []]


@in_a_home
async def test_a_file_is_whole_without_the_node_that_died_in_its_middle(home: Home) -> None:
    large = memoryview(bytes(300_000))
    home.nodes[0].capacity_bytes = home.nodes[1].capacity_bytes = 1_000_000

    async def send(client: ChunkSink) -> UploadResult:
        await client.send(b"a", large)
        home.nodes[0].silent = True
        await client.send(b"b", large)
        return UploadResult(feed_pb2.Layout(), [], [], 0)

    await upload_whole(home.client, send)
    assert home.nodes[1].chunks.keys() == {b"a", b"b"}


@in_a_home
async def test_a_file_of_small_chunks_is_whole_without_the_disk_that_broke_in_its_middle(home: Home) -> None:
    """Its node lives on, and lists the first chunk."""

    async def send(client: ChunkSink) -> UploadResult:
        await client.send(b"a", CHUNK)
        home.nodes[0].is_disk_broken = True
        await client.send(b"b", CHUNK)
        return UploadResult(feed_pb2.Layout(), [], [], 0)

    await upload_whole(home.client, send)
    assert home.nodes[1].chunks.keys() == {b"a", b"b"}
    for node in home.nodes:
        node.is_disk_broken = True
    with pytest.raises(Misconfigured, match="the disk fails"):
        await home.client.send(b"c", CHUNK)


@in_a_home
async def test_commits_count_no_failed_node_and_wait_once_for_a_suspended_one(home: Home) -> None:
    chunks = [(b"a", 1), (b"b", 1), (b"c", 1)]
    for node, chunk in zip(home.nodes, chunks, strict=False):
        node.chunks.update([chunk])
    home.nodes[1].is_disk_broken = True
    await home.directory.refresh()
    home.nodes[0].seconds = 1000
    async with asyncio.timeout(CALL_TIMEOUT_SECONDS + 1):
        for _ in range(100):
            assert list(await home.directory.holding_now(b"", chunks)) == [b"c"]
    home.nodes[0].seconds = 0
    await home.directory.refresh()
    assert sorted(await home.directory.holding_now(b"", chunks)) == [b"a", b"c"]


@in_a_home
async def test_commits_and_commands_wait_for_a_restart_but_once_only_for_dead_nodes(home: Home) -> None:
    reader = Mock(own_member_record=lambda: Mock(nodes=[]), store_key=lambda name: b"key")
    uploads = UploadService(
        Mock(reader=reader, writer=Mock(key_damage=None)), home.directory, Mock(upload=lambda *_: (b"", b"")), bytes
    )
    store = Mock(feed_id=b"", key_name=b"", chunk_size_bytes=8 << 20, strategy=0)
    request = control_pb2.BeginUploadRequest(path=b"/media/film", size_bytes=10_000, needed_bytes=0)
    home.nodes[0].chunks[b"a"] = 1

    async def stop_nodes(seconds: float) -> None:
        for node in home.nodes:
            node.silent = True
        await home.directory.refresh()
        asyncio.get_running_loop().call_later(seconds, setattr, home.nodes[0], "silent", False)

    await stop_nodes(5)
    assert await holding_lately(reader, home.directory, b"", [(b"a", 1)])
    await stop_nodes(15)
    assert (await uploads.begin(store, request)).nodes
    await stop_nodes(1000)
    async with asyncio.timeout(START_SECONDS + 1):
        for _ in range(3):
            assert not await holding_lately(reader, home.directory, b"", [(b"a", 1)])
            with pytest.raises(Unreachable):
                await uploads.begin(store, request)


@in_a_home
async def test_a_mount_hears_of_suspended_nodes_before_it_gives_up_on_the_coordinator(home: Home) -> None:
    uploads = UploadService(
        Mock(writer=Mock(key_damage=None)), home.directory, Mock(upload=lambda *_: (b"", b"")), bytes
    )
    uploads.catalog.reader.store_key.return_value = b"key"
    store = Mock(feed_id=b"", key_name=b"", chunk_size_bytes=8 << 20, strategy=0)
    request = control_pb2.BeginUploadRequest(size_bytes=10_000, needed_bytes=0)
    for node in home.nodes:
        node.seconds = 1000
    await home.directory.refresh()
    with pytest.raises(Unreachable, match="storage node"):
        await asyncio.wait_for(uploads.begin(store, request), coordinator_client.CALL_TIMEOUT_SECONDS - 1)
    home.nodes[0].seconds = 0
    await home.directory.refresh()
    assert (await uploads.begin(store, request)).nodes


@in_a_home
async def test_a_broken_chunk_is_stated_as_lost_and_repaired_beside_a_dead_node(home: Home) -> None:
    id_, version = b"c" * 32, (b"store", b"version")

    async def bring(version: object, pages: object, lacking: Any, store: Any) -> AsyncIterator[int]:
        await store(lacking[0][0], CHUNK)
        yield len(CHUNK)

    home.nodes[0].silent = True
    await home.directory.refresh()
    home.directory.all()[1].missing = frozenset([id_])
    catalog = Mock(own_domain="alice", change=AsyncMock())
    catalog.reader.holders.return_value = ["alice"]
    catalog.reader.layout.return_value.pages = [b"name"]
    catalog.reader.page.return_value = encode_page([ChunkReference(id_, 10)])
    repair = ChunkRepair(catalog, home.directory, Mock(upload=lambda *_: (b"", b"")), Mock(bring=bring))
    with patch("collective.transfer.replicas.loss_detection.holdings") as holdings:
        holdings.versions_with_chunks.return_value = {id_: {version}}
        await repair.losses._state_losses()
    catalog.change.assert_awaited_once_with(holdings.lose, [version])
    async with AsyncExitStack() as needing:
        await repair.fetch(version, needing)
    assert any(id_ in node.chunks for node in home.nodes[1:])


@in_a_home
async def test_the_only_node_with_room_is_waited_for(home: Home) -> None:
    home.nodes[0].seconds = 5
    for node in home.nodes[1:]:
        node.capacity_bytes = 0
    assert await home.client.send(b"a", CHUNK)


@in_a_home
async def test_a_full_node_is_sent_one_chunk(home: Home) -> None:
    home.nodes[0].capacity_bytes = 0
    for id_ in (b"a", b"b"):
        await home.client.for_content().send(id_, CHUNK)
    assert home.nodes[0].calls.count(lane_pb2.LANE_WRITE) == 1


@in_a_home
async def test_an_edit_goes_to_the_node_with_the_rest_of_its_file(home: Home) -> None:
    """Also when that node is restarting; other files go where they went before."""
    holder, edit = home.nodes[2], home.client.for_content()
    holder.chunks[b"old"], holder.silent = 10, True
    asyncio.get_running_loop().call_later(3, setattr, holder, "silent", False)
    assert await edit.present([(b"old", 10)]) == {b"old"}
    await asyncio.gather(edit.send(b"new", CHUNK), home.client.for_content().send(b"other", CHUNK))
    assert [list(node.chunks) for node in home.nodes] == [[b"other"], [], [b"old", b"new"], []]


@in_a_home
async def test_the_coordinator_does_not_wait_for_a_silent_node_and_notices_its_return(home: Home) -> None:
    home.nodes[0].seconds = 1000
    await home.directory.refresh()
    async with asyncio.timeout(1):
        assert len(await home.directory.all_for_writing(b"key", 1)) == 3
        assert await home.directory.holding_in_reach(b"store", [(b"new", 1)]) == {}
        assert await home.directory.senders("bob", [b"new"]) == (set(), set())
    with pytest.raises(Unreachable):
        await home.directory.holding(b"store", [(b"new", 1)])
    home.nodes[0].seconds = 1
    for _ in range(2):
        await asyncio.sleep(10)
        await home.directory.refresh()
    assert len(await home.directory.all_for_writing(b"key", 1)) == 4


@pytest.mark.parametrize(("away_seconds", "is_sent"), [(18, True), (25, False)])
def test_a_command_follows_its_only_node_to_a_new_address(away_seconds: int, is_sent: bool) -> None:
    node, address = SlowNode(), "node-01@alice.media.collective"

    async def dial(_: object, place: str) -> Any:
        if place != "192.0.2.2:8003":
            raise Unreachable("nothing listens")
        return node

    async def send() -> bool:
        now = asyncio.get_running_loop().time
        back_at = now() + away_seconds

        async def locate() -> list[control_pb2.NodeLocation]:
            if now() < back_at:
                raise Unreachable("no storage node answers")
            return [control_pb2.NodeLocation(address=address, lane_addresses=["192.0.2.2:8003"])]

        old = control_pb2.NodeLocation(address=address, lane_addresses=["192.0.2.1:8003"])
        async with aclosing(NodeClient(UploadPlan(b"", b"", b"", 8, b"", [old]), dial, locate=locate)) as client:
            return await client.send(b"1" * 32, CHUNK)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner, nullcontext() if is_sent else pytest.raises(Unreachable):
        assert runner.run(send())
