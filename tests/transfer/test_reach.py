"""A member is asked to dial the addresses of this home."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

from support.clocks import ManualClock

from collective.transfer.peers.path_checks import ReachService
from collective.wire import control_pb2, feed_pb2


async def test_a_home_that_was_found_is_dialled_where_it_answered() -> None:
    """mDNS and DNS name no data port."""
    found = feed_pb2.Endpoint(type="lan", grpc="bob.invalid:8001")
    peer_directory: Any = SimpleNamespace(endpoints=lambda domain: [found], traversal=None)
    caller: Any = SimpleNamespace(peer=SimpleNamespace(member_domain="bob.media.collective"))
    dial = AsyncMock()
    await ReachService(dial, peer_directory, AsyncMock(), tuple, ManualClock()).reach(
        caller, control_pb2.ReachRequest()
    )
    assert [call.args[1] for call in dial.await_args_list] == [found.grpc]


async def test_every_connected_member_is_asked() -> None:
    """The one that cannot reach this home, or whose clock is wrong, may be the last."""
    members = [f"home-{number}.media.collective" for number in range(9)]
    coordinators = Mock(call=AsyncMock(return_value=control_pb2.ReachReply()))
    service = ReachService(Mock(), Mock(), coordinators, lambda: members, ManualClock())
    reply = await service.ask_all(Mock(), control_pb2.CheckReachRequest())
    assert [answer.member for answer in reply.answers] == members
