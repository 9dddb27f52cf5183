"""A member's own nodes at its coordinator: where they are dialled, what a repeated registration changes."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import cast

import pytest
from google.protobuf.message import Message
from support.catalogs import TestFederation, operation_id
from support.clocks import ManualClock
from support.memory import tmp_path as tmp_path

from collective.core.address import FederatedAddress
from collective.core.errors import Full, Refused, Unreachable
from collective.core.observe import SILENT
from collective.net.data.connection import DataConnection
from collective.net.data.requests import DataReply
from collective.net.paths.table import PathTable
from collective.transfer.content.node_client import NodeClient, UploadPlan
from collective.transfer.nodes.absent_nodes import holding_for_certain, holding_lately
from collective.transfer.nodes.directory import NodeDirectory, reachable_addresses
from collective.transfer.nodes.free_space import JournalDisk, StorageSpace, space_of
from collective.transfer.nodes.record import EmbeddedNode
from collective.transfer.peers.connection_pool import PLACES_PER_NODE, ConnectionPool
from collective.wire import control_pb2, feed_pb2, lane_pb2


def endpoint(lane: str, grpc: str = "", kind: str = "lan") -> feed_pb2.Endpoint:
    return feed_pb2.Endpoint(type=kind, lane=lane, grpc=grpc)


async def no_dial(address: FederatedAddress, place: str) -> DataConnection:
    raise Unreachable(f"{place} does not answer")


def test_a_node_that_listens_everywhere_is_where_its_coordinator_is() -> None:
    """Its own words would lead others to themselves; what it says plainly is taken as said."""
    own = [endpoint("", "192.168.1.10:8001"), endpoint("", "[fd00::10]:8001", "vpn")]
    addresses = [(found.type, found.lane) for found in reachable_addresses([endpoint("0.0.0.0:8003")], own)]
    assert addresses == [("lan", "192.168.1.10:8003"), ("vpn", "[fd00::10]:8003")]
    plain = [endpoint("10.0.0.7:8003"), endpoint("127.0.0.1:8003")]
    assert reachable_addresses(plain, own) == plain
    assert reachable_addresses([endpoint("[::]:8003")], []) == [endpoint("[::]:8003")], "nobody told where we are"


def test_registering_again_is_the_same_node() -> None:
    """What was learned of it stays; only another place makes it be dialled and asked anew."""
    directory = NodeDirectory(no_dial, SILENT)

    def register(lane: str, capacity: int = 5) -> object:
        return directory.register(
            control_pb2.RegisterNodeRequest(
                federated_address="node-01@alice.media.collective", capacity=capacity, endpoints=[endpoint(lane)]
            )
        )

    record = register("127.0.0.1:8003")
    (known,) = directory.all()
    known.status = connection_status = object()  # type: ignore[assignment]
    assert register("127.0.0.1:8003", capacity=7) is record
    assert directory.all() == [known]
    assert known.status is connection_status
    assert known.capacity_bytes == 7
    assert register("127.0.0.1:9003") is record
    assert known.status is None
    assert known.location().lane_addresses == ["127.0.0.1:9003"]


def test_another_node_does_not_take_the_name_of_the_coordinators_own() -> None:
    directory = NodeDirectory(no_dial, SILENT)
    directory.embedded = EmbeddedNode("node-01@alice.media.collective", 8003)

    def register(lane: str) -> None:
        request = control_pb2.RegisterNodeRequest(
            federated_address="node-01@alice.media.collective", capacity=5, endpoints=[endpoint(lane)]
        )
        directory.register(request)

    register("127.0.0.1:8003")
    with pytest.raises(Refused, match="another node calls itself so") as refused:
        register("192.168.1.20:9003")
    assert "--as node-02" in refused.value.hint
    assert [node.places for node in directory.all()] == [["127.0.0.1:8003"]]


async def test_a_home_whose_separate_node_has_not_registered_is_not_told_that_it_has_none() -> None:
    """Nor that the node is started by itself: only the coordinator's own is."""
    directory = NodeDirectory(no_dial, SILENT)
    with pytest.raises(Unreachable, match="has no storage node"):
        await directory.all_for_writing(b"key", 1)
    directory.awaited = [feed_pb2.NodeCard(address="node-02@alice.media.collective")]
    with pytest.raises(Unreachable, match=r"no storage node of this home answers\n.*start it"):
        await directory.all_for_writing(b"key", 1)


def test_tickets_for_several_layouts_wait_for_the_last_node_that_knows_them() -> None:
    """An older program may run on another machine of the home, and may not have registered since the start."""
    directory = NodeDirectory(no_dial, SILENT)
    first, second = "node-01@alice.media.collective", "node-02@alice.media.collective"
    directory.awaited = [feed_pb2.NodeCard(address=address) for address in (first, second)]

    def register(address: str, *, knows: bool) -> bool:
        directory.register(control_pb2.RegisterNodeRequest(federated_address=address, reads_many_layouts=knows))
        return directory.all_read_many_layouts()

    assert not register(first, knows=True)
    assert not register(second, knows=False)
    assert register(second, knows=True)


async def test_a_place_that_was_long_silent_is_not_dialled_again_at_once() -> None:
    """A black hole costs three seconds once, not for every read; a refusal that came at once costs nothing."""
    clock = ManualClock()
    dialled = []

    async def slow(address: FederatedAddress, place: str) -> DataConnection:
        dialled.append(place)
        clock.advance(3.0 if place == "black-hole:1" else 0.0)
        raise Unreachable(f"{place} does not answer")

    pool = ConnectionPool(slow, clock, PathTable(clock))
    node = control_pb2.NodeLocation(
        address="node-01@alice.media.collective", lane_addresses=["black-hole:1", "refuses:1"]
    )
    for _ in range(3):
        with pytest.raises(Unreachable):
            await pool.get(node, 0)
    assert dialled == ["black-hole:1", "refuses:1", "refuses:1", "refuses:1"]
    many = control_pb2.NodeLocation(address=node.address, lane_addresses=[f"scanned:{port}" for port in range(1, 500)])
    with pytest.raises(Unreachable):
        await pool.get(many, 1)
    assert sum(place.startswith("scanned") for place in dialled) == PLACES_PER_NODE, "nobody is sent round the network"
    clock.advance(30.1)
    with pytest.raises(Unreachable):
        await pool.get(node, 0)
    assert dialled.count("black-hole:1") == 2


class MemoryNode:
    """A node's data connection that keeps chunks in memory, with so much room."""

    is_closed = False

    def __init__(self, capacity_bytes: int) -> None:
        self.capacity_bytes = capacity_bytes
        self.chunks: dict[bytes, int] = {}
        self.silent = False

    def answers(self, method: int) -> bool:
        return method != lane_pb2.LANE_WRITE_MANY

    async def call(self, method: int, head: bytes, body: memoryview | bytes = b"", **settings: object) -> DataReply:
        if self.silent:
            raise Unreachable("it is silent")
        free = self.capacity_bytes - sum(self.chunks.values())
        if method == lane_pb2.LANE_NODE_STATUS:
            reply: Message = lane_pb2.NodeStatusReply(capacity_bytes=self.capacity_bytes, free_bytes=free)
        elif method == lane_pb2.LANE_HAS:
            asked = lane_pb2.HasRequest.FromString(head)
            reply = lane_pb2.HasReply(present=[id_ in self.chunks for id_ in asked.chunk_ids])
        elif method == lane_pb2.LANE_WRITE:
            if len(body) > free:
                raise Full("the storage is full")
            self.chunks[lane_pb2.WriteRequest.FromString(head).chunk_id] = len(body)
            reply = lane_pb2.WriteReply()
        else:
            reply = lane_pb2.PresentReply(handle=1)
        return DataReply(reply.SerializeToString(), memoryview(b""))

    def abort(self, reason: Exception) -> None: ...

    async def close(self) -> None: ...


@pytest.fixture
def two_nodes() -> dict[str, MemoryNode]:
    return {"node-01": MemoryNode(100), "node-02": MemoryNode(60)}


def dial_to(nodes: dict[str, MemoryNode]) -> Callable[[FederatedAddress, str], Awaitable[DataConnection]]:
    async def dial(address: FederatedAddress, place: str) -> DataConnection:
        return cast(DataConnection, nodes[address.local_part])

    return dial


def directory_of(nodes: dict[str, MemoryNode]) -> NodeDirectory:
    directory = NodeDirectory(dial_to(nodes), SILENT)
    for name in nodes:
        directory.register(
            control_pb2.RegisterNodeRequest(
                federated_address=f"{name}@alice.media.collective", endpoints=[endpoint("127.0.0.1:8003")]
            )
        )
    return directory


async def test_room_is_needed_for_what_no_node_has(two_nodes: dict[str, MemoryNode]) -> None:
    """A content may lie on several nodes; what mounts have promised to bring is free for nobody else."""
    directory = directory_of(two_nodes)
    names = [str(node.address) for node in await directory.all_for_writing(b"key", 90)]
    assert names == ["node-01@alice.media.collective", "node-02@alice.media.collective"]
    assert len(await directory.all_for_writing(b"key", 150)) == 2
    with pytest.raises(Full, match="161 B wanted, 1 B more than is free"):
        await directory.all_for_writing(b"key", 161)
    directory.promised_bytes = lambda: 20
    with pytest.raises(Full, match="150 B wanted, 10 B more than is free"):
        await directory.all_for_writing(b"key", 150)
    with pytest.raises(Full, match="90 B wanted, 10 B more than is free"):
        await directory.for_writing(b"key", 90)
    assert len(await directory.all_for_writing(b"key", 0)) == 2, "what was promised is taken"
    await directory.close()


async def test_a_coordinator_that_has_just_started_does_not_call_chunks_gone(
    two_nodes: dict[str, MemoryNode], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What is on none of the nodes it knows may be on one that has not registered yet."""
    federation = TestFederation(tmp_path)
    catalog = federation.add("alice")
    own = next(iter(catalog.reader.members())).record
    assert own is not None
    own.nodes.extend(feed_pb2.NodeCard(address=f"{name}@alice.media.collective") for name in two_nodes)
    catalog.writer.append_member([feed_pb2.MemberOperation(id=operation_id(), card=own)])
    two_nodes["node-01"].chunks[b"a"] = 1
    two_nodes["node-02"].chunks[b"c"] = 1
    known = {"node-01": two_nodes["node-01"]}
    starting = directory_of(known)
    assert await holding_for_certain(catalog.reader, starting, b"store", [(b"a", 1)])
    with pytest.raises(Unreachable, match="has not registered"):
        await holding_for_certain(catalog.reader, starting, b"store", [(b"c", 1)])
    known |= two_nodes
    late = control_pb2.RegisterNodeRequest(
        federated_address="node-02@alice.media.collective", endpoints=[endpoint("127.0.0.1:8003")]
    )
    asyncio.get_running_loop().call_soon(starting.register, late)
    assert set(await holding_lately(catalog.reader, starting, b"store", [(b"a", 1), (b"c", 1)])) == {b"a", b"c"}
    monkeypatch.setattr("collective.transfer.nodes.directory.REGISTER_SECONDS", 0)
    assert await holding_lately(catalog.reader, directory_of({}), b"store", [(b"a", 1)]) == {}
    assert set(await holding_lately(catalog.reader, directory_of(known), b"store", [(b"a", 1)])) == {b"a"}
    found = await holding_lately(catalog.reader, directory_of(two_nodes), b"store", [(b"a", 1), (b"b", 1)])
    assert set(found) == {b"a"}
    federation.close()


async def test_a_chunk_goes_to_the_first_node_with_room(two_nodes: dict[str, MemoryNode]) -> None:
    """One that any node has is not sent again; a silent node keeps nobody from the others."""
    locations = [record.location() for record in directory_of(two_nodes).all()]
    client = NodeClient(UploadPlan(b"", b"", b"", 8, b"", locations), dial_to(two_nodes))
    first, second = two_nodes.values()
    assert await client.send(b"a", memoryview(bytes(70)))
    assert await client.send(b"b", memoryview(bytes(50)))
    assert (list(first.chunks), list(second.chunks)) == ([b"a"], [b"b"])
    assert await client.present([(b"a", 70), (b"x", 1), (b"b", 50)]) == {b"a", b"b"}
    assert not await client.send(b"b", memoryview(bytes(50)))
    with pytest.raises(Full):
        await client.send(b"c", memoryview(bytes(50)))
    second.silent = True
    client = NodeClient(UploadPlan(b"", b"", b"", 8, b"", locations[::-1]), dial_to(two_nodes))
    assert await client.send(b"d", memoryview(bytes(20)))
    assert list(first.chunks) == [b"a", b"d"]
    await client.aclose()


async def test_a_node_that_is_full_in_the_middle_leaves_the_rest_to_the_next(two_nodes: dict[str, MemoryNode]) -> None:
    """Of chunks that go together each lies at one node; when none has room for one, that is told."""
    locations = [record.location() for record in directory_of(two_nodes).all()]
    client = NodeClient(UploadPlan(b"", b"", b"", 8, b"", locations), dial_to(two_nodes))
    first, second = two_nodes.values()
    assert await client.send_many({b"a": memoryview(bytes(70)), b"b": memoryview(bytes(50))}) == {b"a", b"b"}
    assert (list(first.chunks), list(second.chunks)) == ([b"a"], [b"b"])
    with pytest.raises(Full):
        await client.send_many({b"c": memoryview(bytes(20)), b"d": memoryview(bytes(50))})
    assert await client.send_many({b"b": memoryview(bytes(50)), b"c": memoryview(bytes(20))}) == set()
    await client.aclose()


async def test_an_upload_that_is_given_up_while_it_connects_spoils_no_other(
    two_nodes: dict[str, MemoryNode], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its file was removed before the node had seen the ticket, without which it takes nothing."""
    (record, _) = directory_of(two_nodes).all()
    client = NodeClient(UploadPlan(b"", b"", b"", 8, b"", [record.location()]), dial_to(two_nodes))
    node, shown = two_nodes["node-01"], asyncio.Event()
    answer = node.call

    async def silent(method: int, head: bytes, *rest: object, **settings: object) -> DataReply:
        shown.set()
        return await asyncio.Future()

    monkeypatch.setattr(node, "call", silent)
    first = asyncio.create_task(client.send(b"a", memoryview(bytes(10))))
    await shown.wait()
    first.cancel()
    await asyncio.wait([first])
    monkeypatch.setattr(node, "call", answer)
    assert await client.send(b"b", memoryview(bytes(10)))
    assert client._nodes[0]._handle == 1, "the ticket was shown"


def test_what_journals_take_of_a_node_s_disk_counts_as_free() -> None:
    """They give it back when all is sent; on a disk of their own they take nothing from the node."""
    directory = NodeDirectory(no_dial, SILENT)
    node = directory.register(
        control_pb2.RegisterNodeRequest(federated_address="node-01@alice.media.collective", capacity=1000)
    )
    node.status = lane_pb2.NodeStatusReply(
        capacity_bytes=500, used_bytes=300, free_bytes=200, reserve_bytes=50, file_system=b"same"
    )
    there = JournalDisk(b"same", free_bytes=250, reserve_bytes=10, size_bytes=100)
    assert space_of([node], there, 0.5) == StorageSpace(600, 300, 0.5, 50)
    assert space_of([node], replace(there, file_system=b"other"), 0.5) == StorageSpace(500, 200, 0.5, 0)
    node.capacity_bytes = 400
    assert space_of([node], there, 0.5).free_bytes == 100, "the pledge is less than the disk"
    node.status.lacks_inodes, node.status.free_bytes = True, 0
    assert space_of([node], there, 0.5).free_bytes == 0, "the disk takes no more files"
    node.status = None
    assert space_of([node], there, 0.5) == StorageSpace(0, 0, 0.5, 0)
