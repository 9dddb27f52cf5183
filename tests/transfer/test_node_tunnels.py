"""Tunnels to the nodes of a home that does not know the method for them."""

from unittest.mock import AsyncMock, Mock

import pytest

from collective.core.errors import Unreachable
from collective.transfer.peers.node_tunnels import tunnel_to

BOB = "bob.media.collective"


async def dialled(node, place):
    """The place that a tunnel to bob's node opens, while he is reached at `place`."""
    calls = Mock(call_by_data=AsyncMock(return_value=None), reached_at=lambda member: place)
    calls.paths.connector = Mock(proxy=lambda connect: connect, open=AsyncMock(side_effect=lambda peer, place: place))
    return await tunnel_to(calls, BOB, f"{node}@{BOB}")()


async def test_an_earlier_release_dials_back_for_its_embedded_node():
    assert await dialled("node-01", "waiting/data") == "line/node"


@pytest.mark.parametrize(("node", "place"), [("node-02", "waiting/data"), ("node-01", "203.0.113.1:8002")])
async def test_it_is_not_asked_for_another_node_or_on_a_direct_path(node, place):
    with pytest.raises(Unreachable):
        await dialled(node, place)
