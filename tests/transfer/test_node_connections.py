"""A coordinator's connections to its own nodes: one that is given up is closed, when no call uses it any more."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from support.nodes import Parts, RunningNode

from collective.core.address import FederatedAddress
from collective.core.errors import Unreachable
from collective.core.observe import SILENT
from collective.identity import ComponentKind
from collective.net.calls import HEADS, PUSH
from collective.net.data.connection import DataConnection
from collective.net.data.responses import DataCaller
from collective.transfer.nodes.directory import NodeDirectory
from collective.transfer.nodes.record import NodeRecord
from collective.wire import control_pb2, feed_pb2, lane_pb2


class Coordinator:
    """Its node never tells its heads, and ends a push when `pushed` is set."""

    def __init__(self, node: RunningNode) -> None:
        self.node = node
        self.directory = NodeDirectory(self._dial, SILENT)
        self.dialled: list[DataConnection] = []
        self.pushing, self.pushed = asyncio.Event(), asyncio.Event()
        node.answer_with({HEADS.number: HEADS.answered_by(self._never), PUSH.number: PUSH.answered_by(self._push)})

    def register(self, *more_places: str) -> NodeRecord:
        location = self.node.location
        endpoints = [feed_pb2.Endpoint(lane=place) for place in (*location.lane_addresses, *more_places)]
        request = control_pb2.RegisterNodeRequest(federated_address=location.address, endpoints=endpoints)
        return self.directory.register(request)

    async def time_out(self) -> None:
        with pytest.raises(Unreachable, match="did not answer"):
            await self.directory.client.call(self.register(), HEADS, lane_pb2.HeadsRequest(), 0.01)

    async def _dial(self, address: FederatedAddress, place: str) -> DataConnection:
        parts = self.node.parts
        credentials = parts.credentials("alice", "coord", ComponentKind.COORDINATOR)
        self.dialled.append(await parts.dial_as(credentials, address, place))
        return self.dialled[-1]

    async def _never(self, caller: DataCaller, request: lane_pb2.HeadsRequest) -> lane_pb2.HeadsReply:
        return await asyncio.Future()

    async def _push(self, caller: DataCaller, request: lane_pb2.PushRequest) -> lane_pb2.PushReply:
        self.pushing.set()
        await self.pushed.wait()
        return lane_pb2.PushReply(pushed_bytes=7)


@pytest.fixture
async def coordinator(tmp_path: Path) -> AsyncIterator[Coordinator]:
    node = RunningNode(Parts(), "alice", tmp_path)
    await node.start()
    made = Coordinator(node)
    yield made
    await made.directory.close()
    await node.stop()


async def test_late_answers_leave_no_connections_open(coordinator: Coordinator) -> None:
    """They would count against the member's limit at the node, which its mounts share."""
    for _ in range(3):
        await coordinator.time_out()
    assert [connection.is_closed for connection in coordinator.dialled] == [True] * 3


async def test_a_push_outlasts_another_calls_timeout(coordinator: Coordinator) -> None:
    pushing = asyncio.create_task(coordinator.directory.client.push(coordinator.register(), lane_pb2.PushRequest()))
    await coordinator.pushing.wait()
    await coordinator.time_out()
    coordinator.pushed.set()
    assert (await pushing).pushed_bytes == 7
    assert [connection.is_closed for connection in coordinator.dialled] == [True]


async def test_the_connection_to_a_node_that_has_moved_is_closed(coordinator: Coordinator) -> None:
    coordinator.register()
    await coordinator.directory.refresh()
    assert [connection.is_closed for connection in coordinator.dialled] == [False]
    coordinator.register(f"localhost:{coordinator.node.port}")
    assert [connection.is_closed for connection in coordinator.dialled] == [True]
