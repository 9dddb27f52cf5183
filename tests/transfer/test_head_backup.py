"""What the coordinator logs about a node that does not keep the heads of its feeds."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest

from collective.core.address import FederatedAddress
from collective.core.errors import Full, Unreachable
from collective.transfer.nodes.head_backup import NodeHeads, compare_heads
from collective.transfer.nodes.record import NodeRecord
from collective.wire import feed_pb2, lane_pb2


async def test_a_node_that_refuses_heads_is_logged_once_for_each_outage() -> None:
    node = NodeRecord(FederatedAddress("node-02", "alice.media.collective"), 0, {}, [], [])
    logged: list[str] = []

    async def call(*arguments: object) -> lane_pb2.HeadsReply:
        if is_full:
            raise Full("the disk is full")
        return lane_pb2.HeadsReply()

    async def write(change: Any) -> Any:
        return change()

    home = cast(
        Any,
        SimpleNamespace(all=lambda: [node], call=call, own_heads=dict, warning=lambda name, **_: logged.append(name)),
    )
    home.client = home
    for is_full in (True, True, True, False, True, True):  # noqa: B007
        await compare_heads(home, home, home, write)
    assert logged == ["heads.node_away"] * 2


@pytest.mark.parametrize(("error", "warnings"), [(Unreachable("no answer within 0.8 s"), 0), (Full("no room"), 1)])
async def test_a_slow_sync_is_no_outage(tmp_path: Path, error: Exception, warnings: int) -> None:
    node = NodeRecord(FederatedAddress("node-02", "alice.media.collective"), 0, {}, [], [], Mock(is_closed=False))
    heads = NodeHeads([tmp_path], lambda: True, observer := Mock())
    heads.attach(Mock(all=lambda: [node], client=Mock(call=AsyncMock(side_effect=error))), "")
    await asyncio.to_thread(heads.keep, bytes(16), feed_pb2.Position(seq=1))
    assert observer.warning.call_count == warnings
