"""A coordinator in the place of its nodes: the same bytes, the same refusals, when nobody else can dial the node."""

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import NoReturn

import pytest
from support.memory import tmp_path as tmp_path
from support.nodes import CHUNK, CLOCK, Connection, Parts, RunningNode, World

from collective.chunks import DiskReader
from collective.core.address import FederatedAddress
from collective.core.errors import CollectiveError, Corrupt, NotFound, Refused, Unreachable
from collective.core.layout import SEGMENT_BYTES, decode_page
from collective.core.observe import SILENT
from collective.core.tasks import end_all
from collective.identity import ComponentKind
from collective.net.calls import NODE_STATUS, READ
from collective.net.data.connection import DataConnection
from collective.net.data.server import DataServer
from collective.net.methods import Caller, answered_by_release
from collective.net.paths.table import PathTable
from collective.transfer.content.holder import ConnectionPool, Holder
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.relay import RANGES_PER_MEMBER, ChunkPrefix, RelayService, relay_handlers
from collective.wire import control_pb2, feed_pb2, lane_pb2

BLOCKED = "127.0.0.1:1"  # nothing listens there


class RelayWorld(World):
    """alice's node can be dialled by alice's coordinator alone; carol is told the coordinator's data connection, or
    nothing."""

    lane_is_open = True
    is_local = False  # the node is on the coordinator's machine
    streamed = 0

    async def start(self) -> None:
        node = self.behind = await self.node("alice")
        coordinator = self.parts.credentials("alice", "coord", ComponentKind.COORDINATOR)

        async def dial(address: FederatedAddress, place: str) -> DataConnection:
            return await self.parts.dial_as(coordinator, address, place)

        self.directory = NodeDirectory(dial, SILENT)
        self.register(node)
        disks = DiskReader(list, lambda name: node.folder if self.is_local else None)
        self.service = RelayService(
            self.directory, ConnectionPool(dial, CLOCK, PathTable(CLOCK)), node.policy, CLOCK, disks=disks
        )
        self.server = DataServer(coordinator, self.parts.trust, relay_handlers(self.service), clock=CLOCK)
        self.port = await self.server.start("127.0.0.1", 0)

    def register(self, node: RunningNode) -> None:
        self.directory.register(
            control_pb2.RegisterNodeRequest(
                federated_address=node.location.address,
                endpoints=[feed_pb2.Endpoint(type="lan", lane=node.location.lane_addresses[0])],
            )
        )

    async def stop(self) -> None:
        await self.server.stop()
        await self.service.connections.close()
        await self.directory.close()
        await self.behind.stop()

    async def open(
        self, holder: str, store_id: bytes, version_id: bytes, *, with_content: bool = False
    ) -> control_pb2.OpenVersionReply:
        opened = await super().open(holder, store_id, version_id)
        opened.nodes[0].lane_addresses[:] = [BLOCKED]
        place = f"127.0.0.1:{self.port}" if self.lane_is_open else BLOCKED
        opened.nodes.append(control_pb2.NodeLocation(address="coord@alice.media.collective", lane_addresses=[place]))
        return opened

    async def read_segments(
        self, holder: str, request: control_pb2.ReadSegmentsRequest, into: memoryview
    ) -> tuple[int, int]:
        self.streamed += 1
        got = hash_bytes = 0
        async for reply in self.service.read_segments(self.caller(), request):
            assert len(reply.sealed) <= 1 << 20
            for part in (reply.hashes, reply.sealed):
                into[got : got + len(part)] = part
                got += len(part)
            hash_bytes += len(reply.hashes)
        return hash_bytes, got

    def caller(self, member: str = "carol") -> Caller:
        leaf = self.parts.credentials(member, "client", ComponentKind.CLIENT)
        return Caller(leaf.identity)

    async def connection(self) -> tuple[Connection, DataConnection]:
        raw = await self.parts.dial_as(
            self.client, FederatedAddress("coord", "alice.media.collective"), f"127.0.0.1:{self.port}"
        )
        return Connection(raw), raw


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[RelayWorld]:
    made = RelayWorld(Parts(), tmp_path)
    await made.start()
    yield made
    await made.stop()


@pytest.mark.parametrize("lane_is_open", [True, False])
async def test_a_node_that_cannot_be_dialled_is_read_through_its_coordinator(
    world: RelayWorld, lane_is_open: bool
) -> None:
    """Its data connection first, the stream of the control wire where that is closed too; byte for byte."""
    world.lane_is_open = lane_is_open
    content = os.urandom(3 * CHUNK + 70_001)
    await world.put(world.behind, content)
    fetcher = world.fetcher()
    assert await world.read_all(fetcher) == content
    assert (world.streamed == 0) == lane_is_open
    assert world.service.relayed_bytes >= len(content)
    await fetcher.close()


@pytest.mark.parametrize("damaged", [False, True])
@pytest.mark.parametrize("size_bytes", [SEGMENT_BYTES + 20_001, 2 * CHUNK + 5])
async def test_the_beginning_comes_with_the_ticket(world: RelayWorld, size_bytes: int, damaged: bool) -> None:
    """Of a small file all of it. No data connection is needed for it; what is not the file's is asked for anew."""
    content = os.urandom(size_bytes)
    await world.put(world.behind, content)
    assert world.uploaded is not None
    chunk = decode_page(world.uploaded.pages[0])[0]

    async def beginning(
        holder: str, store_id: bytes, version_id: bytes, *, with_content: bool = False
    ) -> control_pb2.OpenVersionReply:
        assert with_content
        opened = await world.open(holder, store_id, version_id)
        wanted = [ChunkPrefix(*world.directory.all(), chunk, 2)]
        ((opened.hashes, opened.sealed),) = await world.service.read_beginnings("carol.media.collective", wanted)
        if damaged:
            opened.sealed = bytes(len(opened.sealed))
        return opened

    fetcher = world.fetcher()
    fetcher.tracker.provider = SimpleNamespace(open=beginning, is_far=lambda domain: True, read_segments=pytest.fail)
    source = await fetcher.open(world.reference())
    at_hand = source.attached_bytes
    assert at_hand == min(size_bytes, 2 * SEGMENT_BYTES)
    before = world.service.relayed_bytes
    out = memoryview(bytearray(at_hand))
    await source.fill(0, 0, 2, out)
    assert out == content[:at_hand]
    assert (world.service.relayed_bytes > before) == damaged
    assert source.attached_bytes == 0, "the reader has it now"
    await fetcher.close()


async def test_a_node_that_answers_is_not_asked_again_through_its_coordinator(world: RelayWorld) -> None:
    """When the node itself says that it does not have a chunk, that is the answer."""
    await world.put(world.behind, os.urandom(CHUNK))
    chunk = world.behind.store.chunk_after(b"")
    assert chunk is not None
    world.behind.store.delete([chunk[0]])

    async def plainly(
        holder: str, store_id: bytes, version_id: bytes, *, with_content: bool = False
    ) -> control_pb2.OpenVersionReply:
        opened = await world.open(holder, store_id, version_id)
        opened.nodes[0].lane_addresses[:] = world.behind.location.lane_addresses
        return opened

    fetcher = world.fetcher()
    fetcher.tracker.provider = SimpleNamespace(open=plainly, is_far=lambda domain: False, read_segments=pytest.fail)
    with pytest.raises(Corrupt, match=r"the file is damaged.*no such chunk"):
        await world.read_all(fetcher)
    assert world.streamed == 0
    await fetcher.close()


async def test_a_node_that_has_not_started_yet_is_waited_for(world: RelayWorld) -> None:
    """What the nodes that are there do not have may be on the one that is not: nobody is told that it is lost."""
    await world.put(world.behind, os.urandom(CHUNK))
    world.directory._records.clear()  # as after a restart
    world.service.awaits_node = lambda: True
    fetcher = world.fetcher()
    with pytest.raises(Unreachable, match="has not started yet"):
        await world.read_all(fetcher)
    await fetcher.close()


async def test_the_relay_refuses_what_the_node_refuses(world: RelayWorld) -> None:
    """Another member's ticket, a forged one, a page that was not named, a chunk that was not listed, no ticket."""
    uploaded = await world.put(world.behind, os.urandom(CHUNK))
    layout, office = uploaded.layout, world.behind.office
    chunk = world.behind.store.chunk_after(b"")
    assert chunk is not None
    good, _ = office.read("carol.media.collective", layout.layout_hash)
    others, _ = office.read("bob.media.collective", layout.layout_hash)
    upload, _ = office.upload("carol.media.collective", b"s" * 32, 1 << 20)
    other_layout, _ = office.read("carol.media.collective", bytes(32))

    connection, raw = await world.connection()
    for bad in (others, other_layout, good[:-1], b""):
        with pytest.raises(Refused):
            await connection.present(bad, layout)
    with pytest.raises(Refused):  # not as the node's own coordinator, though the relay is one
        await connection.ask(lane_pb2.LANE_READ, lane_pb2.ReadRequest(chunk_id=chunk[0], segment_count=1))
    for method in (lane_pb2.LANE_WRITE, lane_pb2.LANE_HAS, lane_pb2.LANE_HEADS, lane_pb2.LANE_PUSH):
        with pytest.raises(Refused, match="does not answer"):
            await connection.ask(method, lane_pb2.HeadsRequest())
    handle = await connection.present(good, layout)
    read = lane_pb2.ReadRequest(handle=handle, chunk_id=chunk[0], segment_count=1)
    with pytest.raises(NotFound):  # the page was not shown yet
        await connection.ask(lane_pb2.LANE_READ, read)
    await connection.ask(lane_pb2.LANE_PRESENT_PAGE, lane_pb2.PresentPageRequest(handle=handle), uploaded.pages[0])
    await connection.ask(lane_pb2.LANE_READ, read)
    for wrong in (
        lane_pb2.ReadRequest(handle=handle, chunk_id=os.urandom(32), segment_count=1),
        lane_pb2.ReadRequest(handle=handle, chunk_id=chunk[0], first_segment=1 << 20, segment_count=1),
    ):
        with pytest.raises(NotFound):
            await connection.ask(lane_pb2.LANE_READ, wrong)
    await raw.close()

    def request(ticket: bytes, **more: object) -> control_pb2.ReadSegmentsRequest:
        asked = control_pb2.ReadSegmentsRequest(
            signed_ticket=ticket, layout=layout, page=uploaded.pages[0], chunk_id=chunk[0], segment_count=1
        )
        asked.MergeFrom(control_pb2.ReadSegmentsRequest(**more))  # type: ignore[arg-type]
        return asked

    assert [len(reply.sealed) async for reply in world.service.read_segments(world.caller(), request(good))] == [65_552]
    refused: list[tuple[Caller, control_pb2.ReadSegmentsRequest, type[CollectiveError]]] = [
        (world.caller("bob"), request(good), Refused),
        (world.caller(), request(others), Refused),
        (world.caller(), request(upload), Refused),
        (world.caller(), request(other_layout), Refused),
        (world.caller(), request(good, page_index=1), Refused),
        (world.caller(), request(good, page=uploaded.pages[0] + b"x"), Refused),
        (world.caller(), request(good, chunk_id=os.urandom(32)), NotFound),
        (world.caller(), request(good, first_segment=999), NotFound),
        (Caller(None), request(good), Refused),
    ]
    for caller, asked, kind in refused:
        with pytest.raises(kind):
            _ = [reply async for reply in world.service.read_segments(caller, asked)]


async def test_a_dead_node_is_told_as_unreachable(world: RelayWorld) -> None:
    """Not as absent: a reader goes on to the next holder either way, but nobody draws conclusions."""
    await world.put(world.behind, os.urandom(CHUNK))
    await world.behind.server.stop()
    fetcher = world.fetcher()
    with pytest.raises(Unreachable):
        await world.read_all(fetcher)
    await fetcher.close()


async def test_a_node_gives_its_own_coordinator_without_a_ticket_and_nobody_else(world: RelayWorld) -> None:
    """Handle 0 is for the coordinator of the node's own member."""
    node: RunningNode = world.behind
    await world.put(node, os.urandom(CHUNK))
    chunk = node.store.chunk_after(b"")
    assert chunk is not None
    ask = lane_pb2.ReadRequest(chunk_id=chunk[0], segment_count=2)
    address, place = FederatedAddress("node-01", node.domain), node.location.lane_addresses[0]
    callers = [
        ("alice", "coord", ComponentKind.COORDINATOR, True),
        ("alice", "client", ComponentKind.CLIENT, False),
        ("alice", "node-02", ComponentKind.NODE, False),
        ("bob", "coord", ComponentKind.COORDINATOR, False),
    ]
    for member, name, kind, may in callers:
        raw = await world.parts.dial_as(world.parts.credentials(member, name, kind), address, place)
        if may:
            reply = await raw.call(lane_pb2.LANE_READ, ask.SerializeToString(), timeout_seconds=10)
            assert len(reply.body) == 2 * 65_552
        else:
            with pytest.raises(Refused):
                await Connection(raw).ask(lane_pb2.LANE_READ, ask)
        await raw.close()


@pytest.mark.parametrize("lane_is_open", [True, False])
async def test_intact_segments_of_a_broken_chunk_are_read_and_prove_no_copy(
    world: RelayWorld, lane_is_open: bool
) -> None:
    world.lane_is_open, content = lane_is_open, os.urandom(3 * SEGMENT_BYTES - 5)
    await world.put(world.behind, content)
    (path,) = world.behind.folder.glob("chunks/*/*")
    with path.open("r+b") as file:
        file.write(bytes(100))
    id_, _ = world.behind.store.chunk_after(b"")
    world.behind.store.set_aside_broken([id_])
    fetcher, out = world.fetcher(), memoryview(bytearray(len(content)))
    source = await fetcher.open(world.reference())
    await source.fill(0, 1, 2, out[SEGMENT_BYTES:])
    with pytest.raises(Corrupt) as raised:
        await source.fill(0, 0, 3, out)
    assert "conv=noerror,sync" in raised.value.hint
    assert out == bytes(SEGMENT_BYTES) + content[SEGMENT_BYTES:]
    holder = Holder("alice.media.collective", b"", b"", world, fetcher.connections, CLOCK)
    with pytest.raises(NotFound):
        await holder.read_verified(id_, 0, world.uploaded.pages[0], 1)
    await world.put(world.behind, os.urandom(CHUNK))  # the next ticket is for this other file
    holder = Holder("alice.media.collective", b"", b"", world, fetcher.connections, CLOCK)
    with pytest.raises(NotFound):
        await holder.read_verified(id_, 0, world.uploaded.pages[0], 1, salvage=True)
    await fetcher.close()


@pytest.mark.parametrize("lane_is_open", [True, False])
async def test_a_reader_has_a_damaged_chunk_checked_through_the_relay(world: RelayWorld, lane_is_open: bool) -> None:
    world.lane_is_open, world.is_local = lane_is_open, True
    await world.directory.refresh()
    await world.put(world.behind, os.urandom(CHUNK))
    (path,) = world.behind.folder.glob("chunks/*/*")
    with path.open("r+b") as file:
        file.write(bytes(100))
    fetcher = world.fetcher()
    source = await fetcher.open(world.reference())
    with pytest.raises(Corrupt):
        await source.fill(0, 0, 1, memoryview(bytearray(SEGMENT_BYTES)))
    await fetcher.close()
    assert world.behind.store.status().quarantined_count == 1


@pytest.mark.parametrize("has_second_node", [False, True])
async def test_a_disk_of_this_machine_is_read_without_its_node(world: RelayWorld, has_second_node: bool) -> None:
    """Of several nodes, once it is known which has the version. The node counts the bytes all the same."""
    world.is_local, content = True, os.urandom(6 * CHUNK + 70_001)
    await world.put(world.behind, content)
    if has_second_node:
        second = control_pb2.RegisterNodeRequest(federated_address="node-02@alice.media.collective")
        second.endpoints.add(type="lan", lane=BLOCKED)
        world.directory.register(second)
    await world.directory.refresh()
    fetcher, node = world.fetcher(), world.behind.service
    source, out = await fetcher.open(world.reference()), memoryview(bytearray(SEGMENT_BYTES))
    for index in range(6):
        await source.fill(index, 0, 1, out)
        assert out == content[index * CHUNK :][:SEGMENT_BYTES]
    assert node.served_bytes == 65_552 * has_second_node
    assert await world.read_all(fetcher) == content
    for _ in range(2):
        await world.directory.refresh()
        assert node.served_bytes == world.service.relayed_bytes > len(content)
    await fetcher.close()


async def test_the_first_read_of_a_further_file_is_one_short_call(world: RelayWorld) -> None:
    await world.put(world.behind, os.urandom(CHUNK))
    fetcher = world.fetcher()
    await world.read_all(fetcher)
    holder = Holder(world.behind.domain, b"", b"", world, fetcher.connections, CLOCK)
    await holder.ready()
    shown = holder.shown(b"", 0)
    assert shown.connection.peer.kind is ComponentKind.COORDINATOR
    assert shown.opens_by_reading
    await fetcher.close()


def test_released_coordinators_need_three_calls() -> None:
    assert lane_pb2.LANE_OPEN_READ not in answered_by_release(ComponentKind.COORDINATOR, knows_ping=True)


async def relayed_holder(world: RelayWorld, connections: ConnectionPool) -> Holder:
    """One that has read the version's first segment through the coordinator."""
    holder, page = Holder(world.behind.domain, b"", b"", world, connections, CLOCK), world.uploaded.pages[0]
    await holder.read(decode_page(page)[0].id, 0, page, 0, 1, memoryview(bytearray(65_552)), hashes=False)
    assert holder.shown(b"", 0).connection.peer.kind is ComponentKind.COORDINATOR
    return holder


async def test_short_reads_leave_the_relay_when_the_node_is_back(world: RelayWorld) -> None:
    await world.put(world.behind, os.urandom(CHUNK))
    fetcher, node = world.fetcher(), world.behind.location
    holder = await relayed_holder(world, fetcher.connections)
    holder.opened.nodes[0].lane_addresses.extend(node.lane_addresses)
    async with asyncio.timeout(5):
        while (connection := fetcher.connections.opened(node.address)) is None:
            assert holder.shown(b"", 0) is not None
            await asyncio.sleep(0)
    fetcher.connections.answered(node.address, 0, connection)  # as a process's dialer does
    assert holder.shown(b"", 0) is None
    await fetcher.close()


async def test_short_reads_are_not_relayed_while_another_node_may_have_the_file(world: RelayWorld) -> None:
    await world.put(world.behind, os.urandom(CHUNK))
    fetcher = world.fetcher()
    holder = await relayed_holder(world, fetcher.connections)
    opened, second = await holder.ready(), world.behind.location
    second.address = "node-02@alice.media.collective"
    opened.nodes.insert(1, second)
    holder.use(opened)
    assert holder.shown(b"", 0) is None
    await fetcher.close()


@pytest.mark.parametrize("is_silent", [False, True])
async def test_the_relay_spares_a_node_that_lacks_the_version(world: RelayWorld, is_silent: bool) -> None:
    """It may hang. It is asked once for a version, and last while it gives no status."""
    other, asked = RunningNode(world.parts, "alice", world.folder / "other", "node-00"), []
    await other.start()

    async def refuse(*call: object) -> NoReturn:
        raise Unreachable("it hangs")

    async def read(*call: object) -> NoReturn:
        asked.append(call)
        await refuse()

    other.answer_with({READ.number: read} | ({NODE_STATUS.number: refuse} if is_silent else {}))
    world.directory._records.clear()
    for node in (other, world.behind):
        world.register(node)
    await world.directory.refresh()
    await world.put(world.behind, os.urandom(3 * CHUNK))
    fetcher = world.fetcher()
    source = await fetcher.open(world.reference())
    for index in range(3):
        await source.fill(index, 0, 1, memoryview(bytearray(SEGMENT_BYTES)))
    await fetcher.close()
    await other.stop()
    assert len(asked) == (not is_silent)


@pytest.mark.long
async def test_a_silent_node_holds_up_no_read_of_another(world: RelayWorld) -> None:
    """It is asked first, and has as many reads of this member as it may."""
    silent, asked = RunningNode(world.parts, "alice", world.folder / "silent", "node-00"), asyncio.Semaphore(0)
    await silent.start()

    async def hang(*call: object) -> None:
        asked.release()
        await asyncio.Event().wait()

    silent.answer_with({READ.number: hang})
    world.directory._records.clear()
    world.register(silent)
    await world.put(world.behind, content := os.urandom(CHUNK))
    fetcher, out = world.fetcher(), memoryview(bytearray(SEGMENT_BYTES))
    source = await fetcher.open(world.reference())
    stuck = [asyncio.create_task(source.fill(0, 0, 1, out)) for _ in range(RANGES_PER_MEMBER)]
    try:
        async with asyncio.timeout(5):
            for _ in stuck:
                await asked.acquire()
            world.register(world.behind)
            await source.fill(0, 0, 1, out)
        assert out == content[:SEGMENT_BYTES]
    finally:
        await end_all(stuck)
        await fetcher.close()
        await silent.stop()
